//! MySQL's `EXPLAIN FORMAT=JSON` version 1: one block per query, which lists its tables in join order.

use rutile_base::checkpoint::checkpoint;
use serde_json::{Map, Value, json};

use super::explain_tree::ExplainStep;

/// The work of building the JSON members for one step, in the units that checkpoints count.
const BLOCK_STEPS: usize = 100;

fn text<'s>(step: &'s ExplainStep, name: &str) -> &'s str {
    step.properties.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Builds the version 1 JSON document.
pub fn document(root: &ExplainStep) -> Value {
    with_member(json!({}), "query_block", block(root, &mut 0))
}

/// Adds a member to an object. Unlike `json!`, it does not copy the member.
fn with_member(mut object: Value, name: &str, member: Value) -> Value {
    object[name] = member;
    object
}

fn block(step: &ExplainStep, selects: &mut u64) -> Value {
    *selects += 1;
    let mut block = Map::new();
    block.insert("select_id".to_owned(), (*selects).into());
    block.extend(content(step, selects));
    Value::Object(block)
}

/// Builds the members of a query block for `step` and its descendants.
fn content(step: &ExplainStep, selects: &mut u64) -> Map<String, Value> {
    checkpoint(BLOCK_STEPS);
    let inputs: Vec<&ExplainStep> = step.inputs.iter().filter(|input| input.heading.is_none()).collect();
    let mut subqueries: Vec<&ExplainStep> =
        step.inputs.iter().filter(|input| input.heading.is_some()).collect();
    let input_members =
        |selects: &mut u64| inputs.first().map_or_else(Map::new, |input| content(input, selects));
    let wrap = |name: &str, properties: Value, inner: Map<String, Value>| {
        let mut operation =
            if let Value::Object(node_properties) = properties { node_properties } else { Map::new() };
        operation.extend(inner);
        Map::from_iter([(name.to_owned(), Value::Object(operation))])
    };
    let mut members = match text(step, "access_type") {
        "sort" => wrap("ordering_operation", json!({ "using_filesort": true }), input_members(selects)),
        "aggregate" if step.properties.get("group_by") == Some(&true.into()) => {
            let properties = json!({ "using_temporary_table": true, "using_filesort": false });
            wrap("grouping_operation", properties, input_members(selects))
        }
        "window" => wrap(
            "windowing",
            json!({ "functions": step.properties.get("functions") }),
            input_members(selects),
        ),
        "append" => {
            // The union itself does not count as a query block.
            *selects -= 1;
            let specification =
                |input: &&ExplainStep| with_member(json!({}), "query_block", block(input, selects));
            let all: Vec<Value> = inputs.iter().map(specification).collect();
            let members = Map::from_iter([("query_specifications".to_owned(), all.into())]);
            wrap("union_result", json!({ "using_temporary_table": false }), members)
        }
        kind @ ("join" | "table" | "index" | "filter") => {
            let mut tables = Vec::new();
            add_tables(step, None, &mut tables, &mut subqueries, selects);
            match tables.as_mut_slice() {
                [Value::Object(table)] if kind != "join" => std::mem::take(table),
                _ => Map::from_iter([("nested_loop".to_owned(), tables.into())]),
            }
        }
        "rows_fetched_before_execution" | "zero_rows" => {
            Map::from_iter([("message".to_owned(), "No tables used".into())])
        }
        verb @ ("insert_values" | "insert_select" | "replace_values" | "replace_select") => {
            let (verb, source) = verb.split_once('_').unwrap_or_default();
            let table = json!({ verb: true, "table_name": text(step, "table_name"), "access_type": "ALL" });
            let mut found = Map::from_iter([("table".to_owned(), table)]);
            if source == "select" {
                found.insert("insert_from".to_owned(), Value::Object(input_members(selects)));
            }
            found
        }
        verb @ ("update" | "delete") => {
            let mut found = input_members(selects);
            if let Some(Value::Object(table)) = found.get_mut("table") {
                table.insert(verb.to_owned(), true.into());
            }
            found
        }
        _ => input_members(selects),
    };
    if !subqueries.is_empty() {
        let subquery = |step: &&ExplainStep| {
            let once = step.heading.as_ref().is_some_and(|heading| heading.contains("once"));
            with_member(json!({ "dependent": !once, "cacheable": once }), "query_block", block(step, selects))
        };
        let blocks: Vec<Value> = subqueries.iter().map(subquery).collect();
        if let Value::Array(attached) = members.entry("attached_subqueries").or_insert_with(|| json!([])) {
            attached.extend(blocks);
        }
    }
    members
}

/// Appends the tables of a join in read order, and the subqueries of its inputs. `condition` is the filter on
/// the step's rows.
fn add_tables<'s>(
    step: &'s ExplainStep,
    condition: Option<&str>,
    tables: &mut Vec<Value>,
    subqueries: &mut Vec<&'s ExplainStep>,
    selects: &mut u64,
) {
    let mut inputs = step.inputs.iter().filter(|input| input.heading.is_none());
    let table = match text(step, "access_type") {
        kind @ ("join" | "hash" | "limit" | "filter") => {
            let condition = (kind == "filter").then(|| text(step, "condition"));
            for input in inputs {
                if is_listed(input) {
                    subqueries.extend(input.inputs.iter().filter(|step| step.heading.is_some()));
                    add_tables(input, condition, tables, subqueries, selects);
                } else {
                    tables.push(derived_table(input, selects))
                }
            }
            return;
        }
        kind => {
            let access = match (kind, text(step, "index_access_type")) {
                ("table", _) => "ALL",
                (_, "index_scan") => "index",
                (_, "index_range_scan") => "range",
                _ if !step.operation.starts_with("Single-row") => "ref",
                _ if tables.is_empty() => "const",
                _ => "eq_ref",
            };
            let mut table = json!({ "table_name": text(step, "table_name"), "access_type": access });
            if kind == "index" {
                table["possible_keys"] = json!([text(step, "index_name")]);
                table["key"] = text(step, "index_name").into();
                table["used_key_parts"] = step.properties.get("key_columns").cloned().unwrap_or_default();
            }
            if let Some(rows) = step.rows {
                table["rows_examined_per_scan"] = (rows.round() as u64).into();
                table["rows_produced_per_join"] = (rows.round() as u64).into();
            }
            table["filtered"] = "100.00".into();
            if step.properties.get("covering") == Some(&true.into()) {
                table["using_index"] = true.into();
            }
            table["used_columns"] = step.properties.get("used_columns").cloned().unwrap_or_default();
            if let Some(condition) = condition {
                table["attached_condition"] = condition.into();
            }
            // The input of a table is the common table expression that it reads. Its plan is listed only
            // once.
            if let Some(plan) = inputs.next().filter(|cte| !cte.inputs.is_empty()) {
                table["materialized_from_subquery"] = materialization(plan, selects);
            }
            table
        }
    };
    tables.push(with_member(json!({}), "table", table));
}

/// Returns whether [`add_tables`] lists a step as part of a join, rather than as a derived table.
fn is_listed(step: &ExplainStep) -> bool {
    matches!(text(step, "access_type"), "join" | "hash" | "limit" | "filter" | "table" | "index")
}

fn derived_table(step: &ExplainStep, selects: &mut u64) -> Value {
    let inner = materialization(step, selects);
    let table = json!({ "table_name": format!("<derived{selects}>"), "access_type": "ALL" });
    with_member(json!({}), "table", with_member(table, "materialized_from_subquery", inner))
}

fn materialization(step: &ExplainStep, selects: &mut u64) -> Value {
    let properties = json!({ "using_temporary_table": true, "dependent": false, "cacheable": true });
    with_member(properties, "query_block", block(step, selects))
}
