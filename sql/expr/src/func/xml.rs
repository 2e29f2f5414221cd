//! EXTRACTVALUE and UPDATEXML. As in MySQL, XPath evaluates to lists of nodes, each with its position among
//! the matches under one parent.

use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_types::number::{self, Consumed, format_f64};
use rutile_types::{Datum, FieldType, format};

use super::registry::FunctionEntry;
use super::string::{output, text};
use crate::context::EvalContext;
use crate::expr::{CallContext, Expr as Sql, ScalarFunction};
use crate::xml::{Arithmetic, Axis, Document, NodeSetExpr, XPathExpr, XmlError, XmlNodeKind, parse};

pub(super) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::custom(ScalarFunction::strict("extractvalue", extract), 2, 2, resolve),
    FunctionEntry::custom(ScalarFunction::strict("updatexml", update), 3, 3, resolve),
];

/// The XPath must be constant, and its syntax errors are reported at plan time.
fn resolve(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Sql>) -> Result<Sql> {
    if !args[1].is_constant() {
        return Err(Error::XPathNotConstant);
    }
    let (args, collation) = super::string::unify_strings(ctx, args, entry.function.name)?;
    if let Sql::Literal { value, .. } = &args[1]
        && !value.is_null()
    {
        parse(text(value)).map_err(|message| Error::InvalidXPath { message })?;
    }
    let field_type = FieldType::varchar(rutile_types::field_type::LENGTH_UNSPECIFIED, collation);
    Ok(entry.call(args, field_type, collation))
}

/// A matched node, its position among the matches under its parent, and the size of the node set.
#[derive(Debug, Clone, Copy)]
struct NodeMatch {
    node: usize,
    position: usize,
    count: usize,
}

#[derive(Debug, Clone)]
enum XPathValue {
    Null,
    Bool(bool),
    Number(f64),
    Text(String),
}

struct XPathEvaluator<'a> {
    scope: &'a CallContext<'a>,
    document: &'a Document<'a>,
}

fn document<'a>(scope: &CallContext<'_>, source: &'a str) -> Option<Document<'a>> {
    let warn = |XmlError { line, position, message }: XmlError| {
        let value = format!("parse error at line {line} pos {position}: {message}");
        scope.ctx.warn(&Error::IncorrectValue { kind: "XML".to_owned(), value });
    };
    Document::parse(source).map_err(warn).ok()
}

fn extract(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let expr = parse(text(&args[1])).map_err(|message| Error::InvalidXPath { message })?;
    let Some(document) = document(scope, text(&args[0])) else { return Ok(Datum::Null) };
    let evaluator = XPathEvaluator { scope, document: &document };
    let value = evaluator.value(&expr, None);
    Ok(match value {
        XPathValue::Null => Datum::Null,
        value => output(scope, evaluator.text(value).into_bytes()),
    })
}

/// UPDATEXML: replaces the matched node. The input is returned unchanged unless exactly one node matches.
fn update(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let expr = parse(text(&args[1])).map_err(|message| Error::InvalidXPath { message })?;
    let source = text(&args[0]);
    let new = text(&args[2]);
    let Some(document) = document(scope, source) else { return Ok(Datum::Null) };
    let XPathExpr::Nodes(nodes) = &expr else { return Ok(Datum::Null) };
    let matches = XPathEvaluator { scope, document: &document }.nodes(nodes, None);
    let [NodeMatch { node, .. }] = matches[..] else { return Ok(output(scope, source.into())) };
    let node = document.nodes[node];
    if node.level == 0 {
        return Ok(output(scope, new.into()));
    }
    // An element's offset is that of its name, after the `<`.
    let bracket = usize::from(node.kind == XmlNodeKind::Element);
    let before = &source[..node.start - bracket];
    let after = source.get(node.close_offset + bracket..);
    let len = before.len() + new.len() + after.unwrap_or_default().len();
    super::string::output_within_limit(scope, "updatexml", len, || {
        [before, new, after.unwrap_or_default()].concat().into_bytes()
    })
}

impl XPathEvaluator<'_> {
    fn numbered(nodes: impl IntoIterator<Item = usize>) -> Vec<NodeMatch> {
        nodes.into_iter().enumerate().map(|(position, node)| NodeMatch { node, position, count: 0 }).collect()
    }

    fn nodes(&self, nodes: &NodeSetExpr, context: Option<NodeMatch>) -> Vec<NodeMatch> {
        checkpoint(1);
        match nodes {
            NodeSetExpr::Root => Self::numbered([0]),
            NodeSetExpr::Context => context.into_iter().collect(),
            NodeSetExpr::Step { from, axis, name } => self.step(&self.nodes(from, context), *axis, name),
            NodeSetExpr::Union(a, b) => {
                let mut merged: Vec<usize> =
                    [a, b].into_iter().flat_map(|part| self.nodes(part, context)).map(|f| f.node).collect();
                merged.sort_unstable();
                merged.dedup();
                Self::numbered(merged)
            }
            NodeSetExpr::Where(from, condition) => {
                self.filtered(from, context, |candidate| self.truth(condition, Some(candidate)))
            }
            NodeSetExpr::At(from, position) => self.filtered(from, context, |candidate| {
                let target = self.integer(self.value(position, Some(candidate)));
                target == candidate.position as i64 + 1
            }),
        }
    }

    fn filtered(
        &self,
        from: &NodeSetExpr,
        context: Option<NodeMatch>,
        predicate: impl Fn(NodeMatch) -> bool,
    ) -> Vec<NodeMatch> {
        let candidates = self.nodes(from, context);
        let count = candidates.len();
        let matching =
            candidates.into_iter().filter(|candidate| predicate(NodeMatch { count, ..*candidate }));
        Self::numbered(matching.map(|matched| matched.node))
    }

    fn is_named(&self, node: usize, name: &str) -> bool {
        name == "*" || self.document.content(node) == name
    }

    fn step(&self, from: &[NodeMatch], axis: Axis, name: &str) -> Vec<NodeMatch> {
        let nodes = &self.document.nodes;
        let descendants = |node: usize| {
            let level = nodes[node].level;
            (node + 1..nodes.len())
                .take_while(move |inner| nodes[*inner].level > level)
                .inspect(|_| checkpoint(1))
        };
        let is_match = |node: usize, kind: XmlNodeKind| nodes[node].kind == kind && self.is_named(node, name);
        let for_each_source = |find: &dyn Fn(usize) -> Vec<usize>| {
            // Matches keep their duplicates, so each step can multiply them.
            let mut matches = Vec::new();
            for source in from {
                let found = Self::numbered(find(source.node));
                checkpoint(found.len());
                matches.extend(found);
            }
            matches
        };
        match axis {
            Axis::SelfNode => {
                Self::numbered(from.iter().map(|f| f.node).filter(|node| self.is_named(*node, name)))
            }
            Axis::Child => for_each_source(&|node| {
                descendants(node)
                    .filter(|c| nodes[*c].parent == node && is_match(*c, XmlNodeKind::Element))
                    .collect()
            }),
            Axis::Attribute => for_each_source(&|node| {
                descendants(node)
                    .filter(|c| nodes[*c].parent == node && is_match(*c, XmlNodeKind::Attribute))
                    .collect()
            }),
            Axis::Descendant => for_each_source(&|node| {
                descendants(node).filter(|c| is_match(*c, XmlNodeKind::Element)).collect()
            }),
            Axis::DescendantOrSelf => for_each_source(&|node| {
                let self_node = Some(node).filter(|node| self.is_named(*node, name));
                self_node
                    .into_iter()
                    .chain(descendants(node).filter(|c| is_match(*c, XmlNodeKind::Element)))
                    .collect()
            }),
            Axis::Parent | Axis::Ancestor | Axis::AncestorOrSelf => self.ancestors(from, axis, name),
        }
    }

    /// Evaluates the parent and ancestor axes. Results are in document order, but ancestors are numbered from
    /// the innermost.
    fn ancestors(&self, from: &[NodeMatch], axis: Axis, name: &str) -> Vec<NodeMatch> {
        let nodes = &self.document.nodes;
        let mut ancestors = Vec::new();
        let mut listed = std::collections::HashSet::new();
        for start in from.iter().map(|source| source.node) {
            if axis == Axis::AncestorOrSelf {
                ancestors.push(start);
            }
            let mut node = nodes[start].parent;
            if axis == Axis::Parent {
                ancestors.extend((start > 0).then_some(node));
                continue;
            }
            // The ancestors of a node that has been listed are listed too.
            while node > 0 && listed.insert(node) {
                ancestors.push(node);
                node = nodes[node].parent;
            }
        }
        ancestors.retain(|node| self.is_named(*node, name));
        ancestors.sort_unstable();
        ancestors.dedup();
        let count = ancestors.len();
        let mut matches = Self::numbered(ancestors);
        if axis != Axis::Parent {
            matches.iter_mut().for_each(|matched| matched.position = count - 1 - matched.position);
        }
        matches
    }

    /// Returns the text nodes that are direct children of the given nodes, without duplicates.
    fn texts(&self, matches: &[NodeMatch]) -> Vec<&str> {
        checkpoint(self.document.nodes.len());
        let mut parents = vec![false; self.document.nodes.len()];
        matches.iter().for_each(|matched| parents[matched.node] = true);
        let nodes = self.document.nodes.iter().enumerate();
        let children = nodes.filter(|(_, node)| node.kind == XmlNodeKind::Text && parents[node.parent]);
        children.map(|(index, _)| self.document.content(index)).collect()
    }

    fn value(&self, expr: &XPathExpr, context: Option<NodeMatch>) -> XPathValue {
        let number = |expr: &XPathExpr| self.number(self.value(expr, context));
        match expr {
            XPathExpr::Nodes(nodes) => {
                let mut joined = String::new();
                for text in self.texts(&self.nodes(nodes, context)) {
                    joined.push_str(if joined.is_empty() { "" } else { " " });
                    joined.push_str(text);
                }
                XPathValue::Text(joined)
            }
            XPathExpr::Number(value) => XPathValue::Number(*value),
            XPathExpr::Text(value) => XPathValue::Text(value.clone()),
            XPathExpr::Variable(name) => match self.scope.ctx.user_variable(name) {
                None | Some((Datum::Null, _)) => XPathValue::Null,
                Some((Datum::Int(value), _)) => XPathValue::Number(value as f64),
                Some((Datum::Double(value), _)) => XPathValue::Number(value),
                Some((value, ty)) => XPathValue::Text(format::to_text(&value, &ty)),
            },
            XPathExpr::Or(..) | XPathExpr::And(..) | XPathExpr::Compare(..) => {
                XPathValue::Bool(self.truth(expr, context))
            }
            XPathExpr::Negate(value) => {
                number(value).map_or(XPathValue::Null, |value| XPathValue::Number(-value))
            }
            XPathExpr::Calculate(operator, a, b) => {
                let result = number(a).zip(number(b)).and_then(|(a, b)| match operator {
                    Arithmetic::Add => Some(a + b),
                    Arithmetic::Subtract => Some(a - b),
                    Arithmetic::Multiply => Some(a * b),
                    Arithmetic::Divide => (b != 0.0).then(|| (a / b).trunc()),
                    Arithmetic::Modulo => (b != 0.0).then_some(a % b),
                });
                result.map_or(XPathValue::Null, XPathValue::Number)
            }
            XPathExpr::Call(name, args) => self.call(name, args, context),
        }
    }

    fn call(&self, name: &str, args: &[XPathExpr], context: Option<NodeMatch>) -> XPathValue {
        let text = |index: usize| self.text(self.value(&args[index], context));
        let number = |index: usize| self.number(self.value(&args[index], context)).unwrap_or_default();
        let current = context.unwrap_or(NodeMatch { node: 0, position: 0, count: 0 });
        match (name, args) {
            ("true", _) => XPathValue::Bool(true),
            ("false", _) => XPathValue::Bool(false),
            ("not", [arg]) => XPathValue::Bool(!self.truth(arg, context)),
            ("boolean", [arg]) => XPathValue::Bool(self.truth(arg, context)),
            ("contains", _) => XPathValue::Bool(text(0).contains(&text(1))),
            ("position", _) => XPathValue::Number(current.position as f64 + 1.0),
            ("last", _) => XPathValue::Number(current.count as f64),
            ("number", _) => XPathValue::Number(number(0)),
            ("ceiling", _) => XPathValue::Number(number(0).ceil()),
            ("floor", _) => XPathValue::Number(number(0).floor()),
            ("round", _) => XPathValue::Number(number(0).round()),
            ("count", [XPathExpr::Nodes(nodes)]) => {
                XPathValue::Number(self.nodes(nodes, context).len() as f64)
            }
            ("sum", [XPathExpr::Nodes(nodes)]) => {
                let texts = self.nodes(nodes, context);
                let numbers = self.texts(&texts).into_iter().map(|text| number::parse_f64(text).0);
                XPathValue::Number(numbers.sum())
            }
            ("string-length", _) => XPathValue::Number(text(0).chars().count() as f64),
            ("substring", _) => {
                let from = number(1);
                let length = if args.len() > 2 { number(2) } else { f64::MAX };
                let skipped = (from - 1.0).max(0.0) as usize;
                let char_count = if from < 1.0 { 0 } else { length.max(0.0) as usize };
                XPathValue::Text(text(0).chars().skip(skipped).take(char_count).collect())
            }
            _ => XPathValue::Text((0..args.len()).map(text).collect()),
        }
    }

    fn truth(&self, expr: &XPathExpr, context: Option<NodeMatch>) -> bool {
        match expr {
            // A node set is true only if it has exactly one node.
            XPathExpr::Nodes(nodes) => self.nodes(nodes, context).len() == 1,
            XPathExpr::Or(a, b) => self.truth(a, context) || self.truth(b, context),
            XPathExpr::And(a, b) => self.truth(a, context) && self.truth(b, context),
            XPathExpr::Compare(comparison, a, b) => {
                let holds = |a: XPathValue, b: XPathValue| {
                    self.compare(a, b).is_some_and(|order| comparison.holds(order))
                };
                let texts = |nodes: &NodeSetExpr| self.nodes(nodes, context);
                match (&**a, &**b) {
                    (XPathExpr::Nodes(nodes), b) => {
                        let texts = texts(nodes);
                        let other = self.value(b, context);
                        self.texts(&texts)
                            .into_iter()
                            .any(|t| holds(XPathValue::Text(t.to_owned()), other.clone()))
                    }
                    (a, XPathExpr::Nodes(nodes)) => {
                        let texts = texts(nodes);
                        let other = self.value(a, context);
                        self.texts(&texts)
                            .into_iter()
                            .any(|t| holds(other.clone(), XPathValue::Text(t.to_owned())))
                    }
                    (a, b) => holds(self.value(a, context), self.value(b, context)),
                }
            }
            other => self.number(self.value(other, context)).is_some_and(|value| value != 0.0),
        }
    }

    /// Compares two strings by collation, and all other values numerically.
    fn compare(&self, a: XPathValue, b: XPathValue) -> Option<std::cmp::Ordering> {
        match (a, b) {
            (XPathValue::Text(a), XPathValue::Text(b)) => {
                Some(self.scope.collation().compare(a.as_bytes(), b.as_bytes()))
            }
            (a, b) => self.number(a)?.partial_cmp(&self.number(b)?),
        }
    }

    fn text(&self, value: XPathValue) -> String {
        match value {
            XPathValue::Null => String::new(),
            XPathValue::Bool(value) => u8::from(value).to_string(),
            XPathValue::Number(value) => format_f64(value),
            XPathValue::Text(value) => value,
        }
    }

    fn parse_number(&self, text: &str, kind: &'static str) -> f64 {
        let (value, consumed) = number::parse_f64(text);
        if consumed != Consumed::All {
            self.scope.ctx.warn(&Error::TruncatedWrongValue { kind, value: text.to_owned() });
        }
        value
    }

    fn number(&self, value: XPathValue) -> Option<f64> {
        match value {
            XPathValue::Null => None,
            XPathValue::Bool(value) => Some(f64::from(u8::from(value))),
            XPathValue::Number(value) => Some(value),
            XPathValue::Text(text) => Some(self.parse_number(&text, "DOUBLE")),
        }
    }

    fn integer(&self, value: XPathValue) -> i64 {
        match value {
            XPathValue::Text(text) => self.parse_number(&text, "INTEGER") as i64,
            other => self.number(other).map_or(0, |value| value.round() as i64),
        }
    }
}
