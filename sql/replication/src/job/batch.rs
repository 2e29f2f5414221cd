//! Turns the row changes of many transactions into a few statements.
//!
//! Changes are *netted* by key: only a row's first image before and its last image after count. Each table
//! then gets its DELETEs, its updates and its INSERTs, without foreign key checks. An update that changes a
//! unique key becomes a DELETE and an INSERT, so no order of rows can cause a duplicate.
//!
//! A change whose cascades the source has not logged is never netted. It runs with foreign key checks, after
//! the netted changes that precede it. [`Order`] says whether later changes may overtake it.
//!
//! Each statement has an expected outcome, by which a missing row is noticed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::load::TableName;

use crate::binlog::rows::Image;
use crate::schema::{Column, Table};

const STATEMENT_ROWS_MAX: usize = 1000;
/// The alias of the new row in ON DUPLICATE KEY UPDATE.
const ALIAS: &str = "`new row`";

/// The insertion, update or deletion of a row.
pub struct RowChange {
    pub table: Arc<Table>,
    pub before: Option<Image>,
    pub after: Option<Image>,
    /// Whether the source has run foreign key actions for it without logging them.
    pub repeats_cascades: bool,
    /// Whether the row may be missing here, or may already have a later image.
    pub is_lenient: bool,
}

impl RowChange {
    fn cascades(&self) -> bool {
        // The tables that cascade from an incomplete one are empty.
        self.repeats_cascades
            && !self.is_lenient
            && match (&self.before, &self.after) {
                (Some(_), None) => self.table.cascades_delete,
                (Some(before), Some(after)) => differ(before, after, &self.table.cascading_columns),
                _ => false,
            }
    }
}

/// The degree to which statements preserve the source's order of changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Cascading deletions wait until the end. Statements fail if a later change depends on one, such as the
    /// insertion of a row with the key of a deleted child.
    Deferred,
    /// Nothing overtakes a cascading change.
    Netted,
    /// Each change is a statement.
    Exact,
}

/// The expected result of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    Anything,
    Affected(usize),
    /// An UPDATE has found its row.
    Match,
    /// ON DUPLICATE KEY UPDATE has inserted no row.
    NoInsertion,
}

/// A statement of a batch.
#[derive(Debug)]
pub struct Step {
    pub sql: String,
    /// The table that it changes, if any.
    pub table: Option<Arc<Table>>,
    expected: Expected,
}

impl Step {
    /// Returns whether the row count and the message of the statement's result are what a faithful copy would
    /// report.
    pub fn is_confirmed(&self, affected: u64, info: &str) -> bool {
        let number = |label: &str| info.split_once(label)?.1.split_whitespace().next()?.parse::<u64>().ok();
        match self.expected {
            Expected::Anything => true,
            Expected::Affected(rows) => affected == rows as u64,
            Expected::Match => number("Rows matched:") == Some(1),
            // A changed row counts twice, and an inserted one once. A statement with one row has no message.
            Expected::NoInsertion => affected == 2 * number("Duplicates:").unwrap_or(affected / 2),
        }
    }
}

/// The net change of the row with some key.
#[derive(Default)]
struct Net {
    before: Option<Image>,
    after: Option<Image>,
    /// The last image of a row that has been inserted and deleted again.
    transient: Option<Image>,
}

/// The changes to one table that have not become statements yet.
struct Pending {
    table: Arc<Table>,
    is_lenient: bool,
    /// By the text of the key.
    rows: BTreeMap<String, Net>,
    /// The keys of cascading deletions.
    deferred: BTreeSet<String>,
    /// For a table without a key: the images before and after, in order.
    unkeyed: Vec<(Option<Image>, Option<Image>)>,
}

/// Collects changes, and produces their statements. The session's `foreign_key_checks` is off before and
/// after them.
pub struct Batch {
    order: Order,
    pending: BTreeMap<TableName, Pending>,
    /// The table of the last deletion that is deferred.
    deferring: Option<Arc<Table>>,
    steps: Vec<Step>,
}

impl Batch {
    pub fn new(order: Order) -> Batch {
        Batch { order, pending: BTreeMap::new(), deferring: None, steps: Vec::new() }
    }

    /// Adds the next change.
    pub fn add(&mut self, change: RowChange) {
        let table = Arc::clone(&change.table);
        let cascades = change.cascades();
        let key = |image: &Option<Image>| image.as_ref().map(|image| key_text(&table, image));
        let old_key = key(&change.before);
        let new_key = key(&change.after);
        let defers = cascades && change.after.is_none() && !table.key.is_empty();
        let may_overtake = self.deferring.as_ref().is_none_or(|earlier| match self.order {
            // Without the checks, the source may have added an orphan, which the cascade must not find.
            Order::Deferred => change.repeats_cascades && !(defers && table.cascades_to_itself),
            _ => defers && Arc::ptr_eq(earlier, &table) && !table.cascades_to_itself,
        });
        if self.order == Order::Exact || !may_overtake || self.contradicts(&table, &old_key, &new_key) {
            self.flush();
        }
        if cascades && !defers {
            self.flush();
            self.set_checks(true);
            self.change_one(&table, &change.before.unwrap_or_default(), change.after.as_ref());
            self.set_checks(false);
            return;
        }
        if !self.pending.contains_key(&table.name) {
            let pending = Pending {
                table: Arc::clone(&table),
                is_lenient: change.is_lenient,
                rows: BTreeMap::new(),
                deferred: BTreeSet::new(),
                unkeyed: Vec::new(),
            };
            self.pending.insert(table.name.clone(), pending);
        }
        let Some(pending) = self.pending.get_mut(&table.name) else { return };
        if table.key.is_empty() {
            pending.unkeyed.push((change.before, change.after));
        } else if defers {
            pending.deferred.extend(old_key);
            self.deferring = Some(table);
        } else {
            if let Some(key) = old_key {
                let net = pending.rows.entry(key).or_default();
                match net.after.take() {
                    Some(image) => net.transient = Some(image),
                    None => net.before = change.before,
                }
            }
            if let Some(key) = new_key {
                pending.rows.entry(key).or_default().after = change.after;
            }
        }
    }

    /// Returns whether a change is impossible after the pending ones alone. A cascade may have come between.
    fn contradicts(&self, table: &Table, old_key: &Option<String>, new_key: &Option<String>) -> bool {
        let Some(pending) = self.pending.get(&table.name) else { return false };
        let is_impossible = |key: &String, must_exist: bool| {
            pending.deferred.contains(key)
                || pending.rows.get(key).is_some_and(|net| net.after.is_some() != must_exist)
        };
        old_key.as_ref().is_some_and(|key| is_impossible(key, true))
            || (new_key != old_key && new_key.as_ref().is_some_and(|key| is_impossible(key, false)))
    }

    /// Adds a statement that changes no table, after all changes so far.
    pub fn add_statement(&mut self, sql: String) {
        self.flush();
        self.steps.push(Step { sql, table: None, expected: Expected::Anything });
    }

    /// Returns the statements.
    pub fn finish(mut self) -> Vec<Step> {
        self.flush();
        self.steps
    }

    fn flush(&mut self) {
        let mut tables: Vec<Pending> = std::mem::take(&mut self.pending).into_values().collect();
        for pending in &tables {
            self.write_netted(pending);
            self.write_unkeyed(pending);
        }
        if self.deferring.take().is_some() {
            // A child that the source has deleted itself must not be gone by then.
            tables.sort_by_key(|pending| std::cmp::Reverse(pending.table.depth));
            self.set_checks(true);
            for pending in &tables {
                self.delete(&pending.table, &pending.deferred.iter().collect::<Vec<_>>(), true);
            }
            self.set_checks(false);
        }
        for pending in &tables {
            self.raise_counter(pending);
        }
    }

    fn write_netted(&mut self, pending: &Pending) {
        let table = &pending.table;
        let mut deleted: Vec<&String> = Vec::new();
        let mut updated: Vec<&Image> = Vec::new();
        let mut inserted: Vec<&Image> = Vec::new();
        for (key, net) in &pending.rows {
            match (&net.before, &net.after) {
                (Some(before), Some(after))
                    if !pending.is_lenient && !differ(before, after, &table.unique_columns) =>
                {
                    updated.push(after);
                }
                (before, after) => {
                    deleted.extend((before.is_some() || pending.is_lenient).then_some(key));
                    inserted.extend(after);
                }
            }
        }
        self.delete(table, &deleted, !pending.is_lenient);
        for rows in updated.chunks(STATEMENT_ROWS_MAX) {
            // The list must not be empty.
            let has_values = table.key.len() < table.columns.len();
            let assigned = (0..table.columns.len()).filter(|index| !has_values || !table.key.contains(index));
            let assignment = |column: &Column| match (quoted(&column.name), column.data_type.as_str()) {
                // A SET would be assigned as text, which loses an empty member.
                (name, "set") => format!("{name} = CAST({ALIAS}.{name} AS UNSIGNED)"),
                (name, _) => format!("{name} = {ALIAS}.{name}"),
            };
            let list = assigned.map(|index| assignment(&table.columns[index])).collect::<Vec<_>>().join(", ");
            let sql =
                format!("INSERT {} AS {ALIAS} ON DUPLICATE KEY UPDATE {list}", into_values(table, rows));
            self.push(table, sql, Expected::NoInsertion);
        }
        self.insert(table, &inserted);
    }

    fn write_unkeyed(&mut self, pending: &Pending) {
        let mut inserted: Vec<&Image> = Vec::new();
        for (before, after) in &pending.unkeyed {
            match before {
                None => inserted.extend(after),
                Some(before) => {
                    self.insert(&pending.table, &std::mem::take(&mut inserted));
                    self.change_one(&pending.table, before, after.as_ref());
                }
            }
        }
        self.insert(&pending.table, &inserted);
    }

    /// Inserts and deletes the highest row that was netted away, so that a promoted copy does not use its id
    /// again.
    fn raise_counter(&mut self, pending: &Pending) {
        let table = &pending.table;
        let Some(&column) = table.key.iter().find(|index| table.columns[**index].is_auto_increment) else {
            return;
        };
        let gone = pending.rows.values().filter(|net| net.before.is_none() && net.after.is_none());
        let images = gone.filter_map(|net| net.transient.as_ref());
        let id = |image: &Image| image[column].parse::<u64>().ok();
        let Some(image) = images.max_by_key(|image| id(image)) else { return };
        // A remaining row may even have the same key in another spelling, and must not be deleted.
        if pending.rows.values().filter_map(|net| net.after.as_ref()).any(|kept| id(kept) >= id(image)) {
            return;
        }
        self.push(table, format!("INSERT IGNORE {}", into_values(table, &[image])), Expected::Anything);
        self.delete(table, &[&key_text(table, image)], false);
    }

    fn delete(&mut self, table: &Arc<Table>, keys: &[&String], must_exist: bool) {
        for keys in keys.chunks(STATEMENT_ROWS_MAX) {
            let list = keys.iter().map(|key| key.as_str()).collect::<Vec<_>>().join(",");
            let columns = table.column_list(table.key.iter().copied());
            let sql = format!("DELETE FROM {} WHERE ({columns}) IN ({list})", table.name.quoted());
            self.push(
                table,
                sql,
                if must_exist { Expected::Affected(keys.len()) } else { Expected::Anything },
            );
        }
    }

    fn insert(&mut self, table: &Arc<Table>, rows: &[&Image]) {
        for rows in rows.chunks(STATEMENT_ROWS_MAX) {
            self.push(table, format!("INSERT {}", into_values(table, rows)), Expected::Affected(rows.len()));
        }
    }

    /// Updates or deletes one row.
    fn change_one(&mut self, table: &Arc<Table>, before: &Image, after: Option<&Image>) {
        let name = table.name.quoted();
        let condition = condition(table, before);
        let Some(after) = after else {
            self.push(table, format!("DELETE FROM {name} WHERE {condition}"), Expected::Affected(1));
            return;
        };
        let values = table.columns.iter().zip(after);
        let list: Vec<String> =
            values.map(|(column, value)| format!("{} = {value}", quoted(&column.name))).collect();
        self.push(table, format!("UPDATE {name} SET {} WHERE {condition}", list.join(", ")), Expected::Match);
    }

    fn set_checks(&mut self, are_on: bool) {
        let sql = format!("SET foreign_key_checks = {}", u8::from(are_on));
        self.steps.push(Step { sql, table: None, expected: Expected::Anything });
    }

    fn push(&mut self, table: &Arc<Table>, sql: String, expected: Expected) {
        self.steps.push(Step { sql, table: Some(Arc::clone(table)), expected });
    }
}

fn differ(before: &Image, after: &Image, columns: &[usize]) -> bool {
    columns.iter().any(|index| before[*index] != after[*index])
}

/// Returns a row's key as an element of an IN list.
fn key_text(table: &Table, image: &Image) -> String {
    match table.key[..] {
        [index] => image[index].clone(),
        _ => format!(
            "({})",
            table.key.iter().map(|index| image[*index].as_str()).collect::<Vec<_>>().join(",")
        ),
    }
}

/// Returns `INTO table (columns) VALUES (row), …`.
fn into_values(table: &Table, rows: &[&Image]) -> String {
    let rows: Vec<String> = rows.iter().map(|row| row.join(",")).collect();
    format!(
        "INTO {} ({}) VALUES ({})",
        table.name.quoted(),
        table.column_list(0..table.columns.len()),
        rows.join("),(")
    )
}

/// Returns a condition that finds a row by its key. Without one, it finds any single identical row.
fn condition(table: &Table, image: &Image) -> String {
    if !table.key.is_empty() {
        return format!("({}) = {}", table.column_list(table.key.iter().copied()), key_text(table, image));
    }
    let mut parts = Vec::new();
    // Values can be equal without being identical, such as 0 and -0, or 1 and 1.0 in JSON.
    let mut identical = Vec::new();
    for (column, value) in table.columns.iter().zip(image) {
        let name = quoted(&column.name);
        match (column.data_type.as_str(), value.parse::<f64>()) {
            ("json", _) => {
                identical.push(format!("RUTILE_TO_TYPED_JSON({name}) <=> RUTILE_TO_TYPED_JSON({value})"))
            }
            ("float" | "double", Ok(0.0)) => {
                identical.push(format!("(CONCAT({name}) LIKE '-%') = {}", value.starts_with('-')));
            }
            _ => {}
        }
        parts.push(match &column.charset {
            Some(charset) if !matches!(column.data_type.as_str(), "enum" | "set") => {
                format!("BINARY {name} <=> BINARY CONVERT({value} USING {charset})")
            }
            _ => format!("{name} <=> {value}"),
        });
    }
    if identical.is_empty() {
        return parts.join(" AND ") + " LIMIT 1";
    }
    // The copy may lack an identical row, because MySQL 5.7 reveals some types only in its log.
    format!("{} ORDER BY ({}) DESC LIMIT 1", parts.join(" AND "), identical.join(" AND "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::tests::{name, schema};

    /// Plans changes of the form `table before>after`, where an image is its digits. A `?` makes them
    /// lenient.
    fn plan(order: Order, changes: &[&str]) -> Vec<String> {
        let schema = schema();
        let mut batch = Batch::new(order);
        for change in changes {
            let (table, images) = change.trim_start_matches('?').split_once(' ').unwrap();
            let (before, after) = images.split_once('>').unwrap();
            let image = |digits: &str| {
                (!digits.is_empty()).then(|| digits.chars().map(String::from).collect::<Image>())
            };
            batch.add(RowChange {
                table: Arc::clone(schema.get(&name(table)).unwrap()),
                before: image(before),
                after: image(after),
                repeats_cascades: true,
                is_lenient: change.starts_with('?'),
            });
        }
        let shorten = |step: &Step| {
            let sql = step.sql.replace('`', "").replace(" (id,u,v) VALUES", "").replace("foreign_key_", "");
            sql.split(" AS new").next().unwrap().replace("d.", "")
                + if sql.contains("DUPLICATE") { " update" } else { "" }
        };
        batch.finish().iter().map(shorten).collect()
    }

    #[test]
    fn changes_are_netted_by_key() {
        let changes = [
            "plain 110>111",
            "plain >220",
            "plain 111>112",
            "plain 220>221",
            "plain 330>",
            "plain >440",
            "plain 440>",
        ];
        let expected = [
            "DELETE FROM plain WHERE (id) IN (3)",
            "INSERT INTO plain (1,1,2) update",
            "INSERT INTO plain (2,2,1)",
        ];
        assert_eq!(plan(Order::Deferred, &changes), expected);
        assert_eq!(plan(Order::Exact, &changes).len(), changes.len());
    }

    #[test]
    fn swapped_unique_values_are_deleted_first() {
        let expected = ["DELETE FROM plain WHERE (id) IN (1,2)", "INSERT INTO plain (1,2,0),(2,1,0)"];
        assert_eq!(plan(Order::Deferred, &["plain 110>190", "plain 220>210", "plain 190>120"]), expected);
    }

    #[test]
    fn parent_that_is_deleted_and_inserted_again_loses_its_children() {
        let expected = [
            "INSERT INTO child (5,5,1)",
            "SET checks = 1",
            "DELETE FROM parent WHERE (id) IN (1)",
            "SET checks = 0",
            "INSERT INTO parent (1,1,0)",
        ];
        for order in [Order::Deferred, Order::Netted] {
            assert_eq!(plan(order, &["child >551", "parent 110>", "parent >110"]), expected);
        }
    }

    #[test]
    fn only_deferred_deletions_are_overtaken() {
        let changes = ["parent 110>", "plain >110", "parent 220>"];
        let expected = [
            "INSERT INTO plain (1,1,0)",
            "SET checks = 1",
            "DELETE FROM parent WHERE (id) IN (1,2)",
            "SET checks = 0",
        ];
        assert_eq!(plan(Order::Deferred, &changes), expected);
        assert_eq!(plan(Order::Netted, &changes)[1], "DELETE FROM parent WHERE (id) IN (1)");
        assert_eq!(
            plan(Order::Deferred, &["tree 221>", "tree 110>"])[1],
            "DELETE FROM tree WHERE (id) IN (2)"
        );
        let update = "UPDATE parent SET id = 2, u = 1, v = 0 WHERE (id) = 1";
        assert_eq!(plan(Order::Deferred, &["parent 110>210", "child >552"])[1], update);
    }

    #[test]
    fn impossible_change_is_not_netted_away() {
        assert_eq!(plan(Order::Deferred, &["plain >110", "plain >120"]).len(), 2);
        assert_eq!(plan(Order::Deferred, &["plain >110", "plain 110>", "plain 110>"]).len(), 1);
    }

    #[test]
    fn special_tables() {
        let expected = ["DELETE FROM plain WHERE (id) IN (1,2)", "INSERT INTO plain (1,1,1),(2,2,0)"];
        assert_eq!(plan(Order::Deferred, &["?plain 110>111", "?plain >220"]), expected);
        let expected = [
            "INSERT INTO log (1,1,0),(1,1,0)",
            "DELETE FROM log WHERE id <=> 1 AND u <=> 1 AND v <=> 0 LIMIT 1",
        ];
        assert_eq!(plan(Order::Deferred, &["log >110", "log >110", "log 110>"]), expected);
        let expected = ["INSERT IGNORE INTO queue (8,8,0)", "DELETE FROM queue WHERE (id) IN (8)"];
        assert_eq!(
            plan(Order::Deferred, &["queue >770", "queue >880", "queue 880>", "queue 770>"]),
            expected
        );
        let changes = ["queue >770", "queue >880", "queue 770>"];
        assert_eq!(plan(Order::Deferred, &changes), ["INSERT INTO queue (8,8,0)"]);
    }

    #[test]
    fn update_of_a_missing_row_is_noticed() {
        let step = Step { sql: String::new(), table: None, expected: Expected::NoInsertion };
        assert!(step.is_confirmed(4, "Records: 3  Duplicates: 2  Warnings: 0") && step.is_confirmed(2, ""));
        assert!(!step.is_confirmed(4, "Records: 3  Duplicates: 1  Warnings: 0") && !step.is_confirmed(1, ""));
    }
}
