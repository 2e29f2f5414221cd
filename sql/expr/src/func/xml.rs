//! EXTRACTVALUE and UPDATEXML. As in MySQL, XPath evaluates to lists of nodes, each with its position among
//! the matches under one parent.

use super::registry::Entry;
use super::string::{output, text};
use crate::context::EvalContext;
use crate::error::{Error, Result};
use crate::expr::{Expr as Sql, Function, Scope};
use crate::types::number::{self, Used, format_f64};
use crate::types::{Datum, FieldType, format};
use crate::xml::{Arithmetic, Axis, BadXml, Document, Expr, Kind, Nodes, parse};

pub(super) const ENTRIES: &[Entry] = &[
    Entry::custom(Function::strict("extractvalue", extract), 2, 2, resolve),
    Entry::custom(Function::strict("updatexml", update), 3, 3, resolve),
];

fn unreadable(message: String) -> Error {
    Error::refused(1105, message)
}

/// The XPath must be constant, and its syntax errors are reported at plan time.
fn resolve(ctx: &EvalContext, entry: &'static Entry, args: Vec<Sql>) -> Result<Sql> {
    if !args[1].is_constant() {
        return Err(unreadable("Only constant XPATH queries are supported".to_owned()));
    }
    let (args, collation) = super::string::agree(ctx, args, entry.function.name)?;
    if let Sql::Literal { value, .. } = &args[1]
        && !value.is_null()
    {
        parse(text(value)).map_err(unreadable)?;
    }
    let field_type = FieldType::varchar(crate::types::field_type::LENGTH_UNSPECIFIED, collation);
    Ok(entry.call(args, field_type, collation))
}

/// A matched node, its position among the matches under its parent, and the size of the node set.
#[derive(Debug, Clone, Copy)]
struct Found {
    node: usize,
    place: usize,
    count: usize,
}

#[derive(Debug, Clone)]
enum Value {
    Null,
    Truth(bool),
    Number(f64),
    Text(String),
}

struct Finder<'a> {
    scope: &'a Scope<'a>,
    document: &'a Document<'a>,
}

fn document<'a>(scope: &Scope<'_>, source: &'a str) -> Option<Document<'a>> {
    let warn = |BadXml { line, position, message }: BadXml| {
        let value = format!("parse error at line {line} pos {position}: {message}");
        scope.ctx.warn(&Error::WrongLiteral { kind: "XML", value });
    };
    Document::parse(source).map_err(warn).ok()
}

fn extract(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    let expr = parse(text(&args[1])).map_err(unreadable)?;
    let Some(document) = document(scope, text(&args[0])) else { return Ok(Datum::Null) };
    let finder = Finder { scope, document: &document };
    let value = finder.value(&expr, None);
    Ok(match value {
        Value::Null => Datum::Null,
        value => output(scope, finder.text(value).into_bytes()),
    })
}

/// UPDATEXML: replaces the matched node. The input is returned unchanged unless exactly one node matches.
fn update(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    let expr = parse(text(&args[1])).map_err(unreadable)?;
    let (source, new) = (text(&args[0]), text(&args[2]));
    let Some(document) = document(scope, source) else { return Ok(Datum::Null) };
    let Expr::Nodes(nodes) = &expr else { return Ok(Datum::Null) };
    let found = Finder { scope, document: &document }.nodes(nodes, None);
    let [Found { node, .. }] = found[..] else { return Ok(output(scope, source.into())) };
    let node = document.nodes[node];
    if node.level == 0 {
        return Ok(output(scope, new.into()));
    }
    // An element's offset is that of its name, after the `<`.
    let bracket = usize::from(node.kind == Kind::Element);
    let (before, after) = (&source[..node.start - bracket], source.get(node.closed + bracket..));
    let len = before.len() + new.len() + after.unwrap_or_default().len();
    super::string::limited(scope, "updatexml", len, || {
        [before, new, after.unwrap_or_default()].concat().into_bytes()
    })
}

impl Finder<'_> {
    fn numbered(found: impl IntoIterator<Item = usize>) -> Vec<Found> {
        found.into_iter().enumerate().map(|(place, node)| Found { node, place, count: 0 }).collect()
    }

    fn nodes(&self, nodes: &Nodes, context: Option<Found>) -> Vec<Found> {
        match nodes {
            Nodes::Root => Self::numbered([0]),
            Nodes::Context => context.into_iter().collect(),
            Nodes::Step { from, axis, name } => self.step(&self.nodes(from, context), *axis, name),
            Nodes::Union(a, b) => {
                let mut all: Vec<usize> =
                    [a, b].into_iter().flat_map(|part| self.nodes(part, context)).map(|f| f.node).collect();
                all.sort_unstable();
                all.dedup();
                Self::numbered(all)
            }
            Nodes::Where(from, condition) => {
                self.filtered(from, context, |found| self.truth(condition, Some(found)))
            }
            Nodes::At(from, place) => self.filtered(from, context, |found| {
                let wanted = self.integer(self.value(place, Some(found)));
                wanted == found.place as i64 + 1
            }),
        }
    }

    fn filtered(&self, from: &Nodes, context: Option<Found>, keeps: impl Fn(Found) -> bool) -> Vec<Found> {
        let all = self.nodes(from, context);
        let count = all.len();
        let kept = all.into_iter().filter(|found| keeps(Found { count, ..*found }));
        Self::numbered(kept.map(|found| found.node))
    }

    fn is_named(&self, node: usize, name: &str) -> bool {
        name == "*" || self.document.content(node) == name
    }

    fn step(&self, from: &[Found], axis: Axis, name: &str) -> Vec<Found> {
        let nodes = &self.document.nodes;
        let within = |node: usize| {
            let level = nodes[node].level;
            (node + 1..nodes.len()).take_while(move |inner| nodes[*inner].level > level)
        };
        let is = |node: usize, kind: Kind| nodes[node].kind == kind && self.is_named(node, name);
        let each = |find: &dyn Fn(usize) -> Vec<usize>| {
            from.iter().flat_map(|found| Self::numbered(find(found.node))).collect::<Vec<Found>>()
        };
        match axis {
            Axis::Itself => {
                Self::numbered(from.iter().map(|f| f.node).filter(|node| self.is_named(*node, name)))
            }
            Axis::Child => each(&|node| {
                within(node).filter(|c| nodes[*c].parent == node && is(*c, Kind::Element)).collect()
            }),
            Axis::Attribute => each(&|node| {
                within(node).filter(|c| nodes[*c].parent == node && is(*c, Kind::Attribute)).collect()
            }),
            Axis::Descendant => each(&|node| within(node).filter(|c| is(*c, Kind::Element)).collect()),
            Axis::DescendantOrSelf => each(&|node| {
                let own = Some(node).filter(|node| self.is_named(*node, name));
                own.into_iter().chain(within(node).filter(|c| is(*c, Kind::Element))).collect()
            }),
            Axis::Parent | Axis::Ancestor | Axis::AncestorOrSelf => self.above(from, axis, name),
        }
    }

    /// Evaluates the parent and ancestor axes. Results are in document order, but ancestors are numbered from
    /// the innermost.
    fn above(&self, from: &[Found], axis: Axis, name: &str) -> Vec<Found> {
        let nodes = &self.document.nodes;
        let mut found = Vec::new();
        for start in from.iter().map(|found| found.node) {
            if axis == Axis::AncestorOrSelf {
                found.push(start);
            }
            let mut node = nodes[start].parent;
            if axis == Axis::Parent {
                found.extend((start > 0).then_some(node));
                continue;
            }
            while node > 0 {
                found.push(node);
                node = nodes[node].parent;
            }
        }
        found.retain(|node| self.is_named(*node, name));
        found.sort_unstable();
        found.dedup();
        let count = found.len();
        let mut found = Self::numbered(found);
        if axis != Axis::Parent {
            found.iter_mut().for_each(|found| found.place = count - 1 - found.place);
        }
        found
    }

    /// Returns the text nodes that are direct children of the given nodes, without duplicates.
    fn texts(&self, found: &[Found]) -> Vec<&str> {
        let mut parents = vec![false; self.document.nodes.len()];
        found.iter().for_each(|found| parents[found.node] = true);
        let nodes = self.document.nodes.iter().enumerate();
        let own = nodes.filter(|(_, node)| node.kind == Kind::Text && parents[node.parent]);
        own.map(|(place, _)| self.document.content(place)).collect()
    }

    fn value(&self, expr: &Expr, context: Option<Found>) -> Value {
        let number = |expr: &Expr| self.number(self.value(expr, context));
        match expr {
            Expr::Nodes(nodes) => {
                let mut joined = String::new();
                for text in self.texts(&self.nodes(nodes, context)) {
                    joined.push_str(if joined.is_empty() { "" } else { " " });
                    joined.push_str(text);
                }
                Value::Text(joined)
            }
            Expr::Number(value) => Value::Number(*value),
            Expr::Text(value) => Value::Text(value.clone()),
            Expr::Variable(name) => match self.scope.ctx.user_vars.get(name) {
                None | Some((Datum::Null, _)) => Value::Null,
                Some((Datum::Int(value), _)) => Value::Number(value as f64),
                Some((Datum::Double(value), _)) => Value::Number(value),
                Some((value, ty)) => Value::Text(format::to_text(&value, &ty)),
            },
            Expr::Or(..) | Expr::And(..) | Expr::Compare(..) => Value::Truth(self.truth(expr, context)),
            Expr::Negate(value) => number(value).map_or(Value::Null, |value| Value::Number(-value)),
            Expr::Calculate(operator, a, b) => {
                let result = number(a).zip(number(b)).and_then(|(a, b)| match operator {
                    Arithmetic::Add => Some(a + b),
                    Arithmetic::Subtract => Some(a - b),
                    Arithmetic::Multiply => Some(a * b),
                    Arithmetic::Divide => (b != 0.0).then(|| (a / b).trunc()),
                    Arithmetic::Modulo => (b != 0.0).then_some(a % b),
                });
                result.map_or(Value::Null, Value::Number)
            }
            Expr::Call(name, args) => self.call(name, args, context),
        }
    }

    fn call(&self, name: &str, args: &[Expr], context: Option<Found>) -> Value {
        let text = |at: usize| self.text(self.value(&args[at], context));
        let number = |at: usize| self.number(self.value(&args[at], context)).unwrap_or_default();
        let place = context.unwrap_or(Found { node: 0, place: 0, count: 0 });
        match (name, args) {
            ("true", _) => Value::Truth(true),
            ("false", _) => Value::Truth(false),
            ("not", [arg]) => Value::Truth(!self.truth(arg, context)),
            ("boolean", [arg]) => Value::Truth(self.truth(arg, context)),
            ("contains", _) => Value::Truth(text(0).contains(&text(1))),
            ("position", _) => Value::Number(place.place as f64 + 1.0),
            ("last", _) => Value::Number(place.count as f64),
            ("number", _) => Value::Number(number(0)),
            ("ceiling", _) => Value::Number(number(0).ceil()),
            ("floor", _) => Value::Number(number(0).floor()),
            ("round", _) => Value::Number(number(0).round()),
            ("count", [Expr::Nodes(nodes)]) => Value::Number(self.nodes(nodes, context).len() as f64),
            ("sum", [Expr::Nodes(nodes)]) => {
                let texts = self.nodes(nodes, context);
                let numbers = self.texts(&texts).into_iter().map(|text| number::parse_f64(text).0);
                Value::Number(numbers.sum())
            }
            ("string-length", _) => Value::Number(text(0).chars().count() as f64),
            ("substring", _) => {
                let (from, length) = (number(1), if args.len() > 2 { number(2) } else { f64::MAX });
                let skipped = (from - 1.0).max(0.0) as usize;
                let taken = if from < 1.0 { 0 } else { length.max(0.0) as usize };
                Value::Text(text(0).chars().skip(skipped).take(taken).collect())
            }
            _ => Value::Text((0..args.len()).map(text).collect()),
        }
    }

    fn truth(&self, expr: &Expr, context: Option<Found>) -> bool {
        match expr {
            // A node set is true only if it has exactly one node.
            Expr::Nodes(nodes) => self.nodes(nodes, context).len() == 1,
            Expr::Or(a, b) => self.truth(a, context) || self.truth(b, context),
            Expr::And(a, b) => self.truth(a, context) && self.truth(b, context),
            Expr::Compare(comparison, a, b) => {
                let holds =
                    |a: Value, b: Value| self.compare(a, b).is_some_and(|order| comparison.holds(order));
                let texts = |nodes: &Nodes| self.nodes(nodes, context);
                match (&**a, &**b) {
                    (Expr::Nodes(nodes), b) => {
                        let texts = texts(nodes);
                        let wanted = self.value(b, context);
                        self.texts(&texts)
                            .into_iter()
                            .any(|t| holds(Value::Text(t.to_owned()), wanted.clone()))
                    }
                    (a, Expr::Nodes(nodes)) => {
                        let texts = texts(nodes);
                        let wanted = self.value(a, context);
                        self.texts(&texts)
                            .into_iter()
                            .any(|t| holds(wanted.clone(), Value::Text(t.to_owned())))
                    }
                    (a, b) => holds(self.value(a, context), self.value(b, context)),
                }
            }
            other => self.number(self.value(other, context)).is_some_and(|value| value != 0.0),
        }
    }

    /// Compares two strings by collation, and all other values numerically.
    fn compare(&self, a: Value, b: Value) -> Option<std::cmp::Ordering> {
        match (a, b) {
            (Value::Text(a), Value::Text(b)) => {
                Some(self.scope.collation().compare(a.as_bytes(), b.as_bytes()))
            }
            (a, b) => self.number(a)?.partial_cmp(&self.number(b)?),
        }
    }

    fn text(&self, value: Value) -> String {
        match value {
            Value::Null => String::new(),
            Value::Truth(value) => u8::from(value).to_string(),
            Value::Number(value) => format_f64(value),
            Value::Text(value) => value,
        }
    }

    fn parsed(&self, text: &str, kind: &'static str) -> f64 {
        let (value, used) = number::parse_f64(text);
        if used != Used::All {
            self.scope.ctx.warn(&Error::TruncatedWrong { kind, value: text.to_owned() });
        }
        value
    }

    fn number(&self, value: Value) -> Option<f64> {
        match value {
            Value::Null => None,
            Value::Truth(value) => Some(f64::from(u8::from(value))),
            Value::Number(value) => Some(value),
            Value::Text(text) => Some(self.parsed(&text, "DOUBLE")),
        }
    }

    fn integer(&self, value: Value) -> i64 {
        match value {
            Value::Text(text) => self.parsed(&text, "INTEGER") as i64,
            other => self.number(other).map_or(0, |value| value.round() as i64),
        }
    }
}
