//! Output formats of EXPLAIN.

use std::fmt::{self, Write as _};

use rutile_base::checkpoint::checkpoint;
use rutile_types::field_type::LENGTH_UNSPECIFIED;
use rutile_types::{Collation, Datum, FieldType};
use serde_json::{Value, json};

use super::explain::{ExplainNode, PartitionsFn, RuntimeStatsFn, describe};
use super::explain_tree::{ExplainStep, build_tree};
use super::{ExplainPlan, PlanBody, explain_table, query_block};

/// `EXPLAIN FORMAT = …`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Format {
    /// One row per plan node.
    Row,
    /// MySQL's tabular format, with one row per table.
    Traditional,
    /// Like `Row`, but without numbers after the operator names, for comparing plans.
    Brief,
    /// MySQL's tree format: one text value that lists the iterators.
    Tree,
    /// MySQL's JSON format, version 1 or 2.
    Json(u8),
    /// TiDB's JSON format: one document of the plan nodes.
    TidbJson,
    /// One graph for Graphviz's `dot`.
    Dot,
    /// Instead of the plan, one row for each index that would improve it.
    Advice,
}

impl Format {
    /// Parses an upper-case format name.
    pub fn parse(name: &str) -> Option<Format> {
        Some(match name {
            "ROW" => Format::Row,
            "TRADITIONAL" | "TRADITIONAL_STRICT" => Format::Traditional,
            "BRIEF" => Format::Brief,
            "TREE" => Format::Tree,
            "JSON" => Format::Json(2),
            "TIDB_JSON" => Format::TidbJson,
            "DOT" => Format::Dot,
            "ADVICE" => Format::Advice,
            _ => return None,
        })
    }

    /// Returns the titles and types of the result columns; `analyze` adds the columns for runtime statistics.
    pub fn columns(self, analyze: bool) -> Vec<(&'static str, FieldType)> {
        // MySQL declares this length, whatever the length of the plan.
        let document = || FieldType::varchar(78, Collation::DEFAULT).with_not_null(true);
        let titles: &[&str] = match self {
            Format::Row | Format::Brief if analyze => {
                &["id", "estRows", "actRows", "task", "access object", "execution info", "operator info"]
            }
            Format::Row | Format::Brief => &["id", "estRows", "task", "access object", "operator info"],
            Format::Traditional => return explain_table::columns(),
            Format::Tree | Format::Json(_) | Format::TidbJson => return vec![("EXPLAIN", document())],
            Format::Dot => return vec![("dot contents", document())],
            Format::Advice => {
                return vec![
                    ("create_index", FieldType::varchar(LENGTH_UNSPECIFIED, Collation::DEFAULT)),
                    ("rows_before", FieldType::bigint_unsigned()),
                    ("rows_after", FieldType::bigint_unsigned()),
                    ("gain", FieldType::bigint_unsigned()),
                ];
            }
        };
        titles
            .iter()
            .map(|title| (*title, FieldType::varchar(LENGTH_UNSPECIFIED, Collation::DEFAULT)))
            .collect()
    }

    /// Returns the result rows, with one cell per column.
    pub fn rows(
        self,
        explain: &ExplainPlan,
        measure: RuntimeStatsFn<'_>,
        partitions: PartitionsFn<'_>,
    ) -> Vec<Vec<Datum>> {
        let single_cell = |text: String| vec![vec![Datum::String(text)]];
        let nodes = || describe(&explain.target, measure, partitions);
        let root = || build_tree(&explain.target, measure);
        match self {
            Format::Row | Format::Brief => {
                let rows = node_rows(&nodes(), explain.analyze, self == Format::Row);
                rows.into_iter().map(|row| row.into_iter().map(Datum::String).collect()).collect()
            }
            Format::Traditional => explain_table::rows(&explain.target, partitions),
            Format::Tree => {
                let mut output = ChargedText::default();
                root().write_tree(0, &mut output);
                single_cell(output.text)
            }
            Format::Json(1) => single_cell(pretty(&query_block::document(&root()))),
            Format::Json(_) => single_cell(pretty(&document(explain, &root()))),
            Format::TidbJson => single_cell(tidb_json(&nodes(), explain.analyze)),
            Format::Advice => {
                let advice = &explain.advice;
                let figures = [advice.rows_before, advice.rows_after, advice.gain()];
                let figures = figures.map(|figure| Datum::UInt(figure.round() as u64));
                let rows = advice.indexes.iter().map(|index| vec![Datum::String(index.statement())]);
                rows.map(|row| [row, figures.to_vec()].concat()).collect()
            }
            Format::Dot => {
                let mut output = ChargedText::default();
                nodes().iter().for_each(|node| dot(node, &mut output));
                single_cell(output.text)
            }
        }
    }
}

/// Output that counts against the memory quota as it grows. Indentation makes it quadratic in a plan's
/// height.
#[derive(Default)]
struct ChargedText {
    text: String,
}

impl fmt::Write for ChargedText {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.text.push_str(text);
        checkpoint(1);
        Ok(())
    }
}

/// Formats a JSON document with indentation.
fn pretty(document: &Value) -> String {
    let mut output = ChargedText::default();
    let _ = write!(output, "{document:#}");
    output.text
}

/// Formats a plan with one row per node.
pub fn node_rows(nodes: &[ExplainNode], analyze: bool, numbered: bool) -> Vec<Vec<String>> {
    let mut table = RowFormatter { rows: Vec::new(), analyze, numbered };
    nodes.iter().for_each(|node| table.add(node, "", ""));
    table.rows
}

/// Formats a plan as a `TIDB_JSON` document.
pub fn tidb_json(nodes: &[ExplainNode], analyze: bool) -> String {
    let document = Value::Array(nodes.iter().map(|node| json(node, analyze)).collect());
    pretty(&document)
}

/// Builds the top-level document of MySQL's JSON format, version 2.
fn document(explain: &ExplainPlan, root: &ExplainStep) -> Value {
    let kind = match &explain.target.body {
        PlanBody::Query(_) | PlanBody::Explain(_) => "select",
        PlanBody::Insert(insert) if insert.replace => "replace",
        PlanBody::Insert(_) => "insert",
        PlanBody::Update(_) => "update",
        PlanBody::Delete(_) => "delete",
    };
    json!({
        "query": explain.text,
        "query_plan": root.to_json(),
        "query_type": kind,
        "json_schema_version": "2.0",
    })
}

fn id(node: &ExplainNode) -> String {
    format!("{}_{}", node.name, node.serial)
}

fn estimate(node: &ExplainNode) -> String {
    node.rows.map_or_else(|| "N/A".to_owned(), |rows| format!("{rows:.2}"))
}

/// Returns the actual row count and execution info of a node.
fn actual(node: &ExplainNode) -> (String, &str) {
    match &node.runtime_stats {
        Some(stats) => (stats.rows.to_string(), &stats.text),
        None => ("N/A".to_owned(), ""),
    }
}

struct RowFormatter {
    rows: Vec<Vec<String>>,
    analyze: bool,
    numbered: bool,
}

impl RowFormatter {
    /// Adds the rows for `node` and its descendants, with their tree-drawing prefixes.
    fn add(&mut self, node: &ExplainNode, branch: &str, indent: &str) {
        let id = if self.numbered { id(node) } else { node.name.to_owned() };
        let mut row = vec![format!("{branch}{id}"), estimate(node), node.task.into(), node.object.clone()];
        if self.analyze {
            let (rows, execution_info) = actual(node);
            row.insert(2, rows);
            row.push(execution_info.to_owned());
        }
        row.push(node.info.clone());
        checkpoint(row.len());
        self.rows.push(row);
        for (i, input) in node.inputs.iter().enumerate() {
            let last = i + 1 == node.inputs.len();
            let branch = format!("{indent}{}", if last { "└─" } else { "├─" });
            let child_indent = format!("{indent}{}", if last { "  " } else { "│ " });
            self.add(input, &branch, &child_indent);
        }
    }
}

fn json(node: &ExplainNode, analyze: bool) -> Value {
    let mut object = json!({
        "id": id(node),
        "estRows": estimate(node),
        "taskType": node.task,
        "accessObject": node.object,
        "operatorInfo": node.info,
    });
    // `json!` would copy the subtree at every level.
    object["subOperators"] = node.inputs.iter().map(|input| json(input, analyze)).collect();
    if analyze {
        let (rows, execution_info) = actual(node);
        object["actRows"] = rows.into();
        object["executeInfo"] = execution_info.into();
    }
    object
}

fn dot(root: &ExplainNode, text: &mut ChargedText) {
    let _ = writeln!(text, "digraph {} {{\n  node [shape=box];", id(root));
    let mut stack = vec![root];
    while let Some(node) = stack.pop() {
        let parts = [id(node), node.object.clone(), node.info.clone(), actual_label(node)];
        let label: Vec<_> =
            parts.into_iter().filter(|part| !part.is_empty()).map(|part| escape_dot(&part)).collect();
        let style = if node.task == "store" { ", style=filled, fillcolor=lightgrey" } else { "" };
        let _ = writeln!(text, "  \"{}\" [label=\"{}\"{style}];", id(node), label.join("\\n"));
        for input in &node.inputs {
            let _ = writeln!(text, "  \"{}\" -> \"{}\";", id(node), id(input));
        }
        stack.extend(node.inputs.iter().rev());
    }
    let _ = text.write_str("}\n");
}

fn actual_label(node: &ExplainNode) -> String {
    match (&node.runtime_stats, node.rows) {
        (Some(stats), _) => format!("rows:{}, {}", stats.rows, stats.text),
        (None, Some(_)) => format!("rows:{}", estimate(node)),
        (None, None) => String::new(),
    }
}

fn escape_dot(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"")
}
