//! Names that differ here, but are the same name in MySQL's data dictionary. A MySQL replica would stop at
//! the second one.
//!
//! Only new names are checked, so a table that already has such a pair can still be altered.

use std::collections::{HashMap, HashSet};

use rutile_error::{Error, Result};
use rutile_parser::ast::{Program, VariableKind};
use rutile_schema::model::{TableInfo, collated_name, folded_name};

/// Checks the names of a table's columns, indexes and CHECK constraints. `old` is the table before an ALTER
/// TABLE.
///
/// # Errors
///
/// Returns MySQL's error for a duplicate name of that kind.
pub fn check_table(table: &TableInfo, old: Option<&TableInfo>) -> Result<()> {
    let collision = |names: fn(&TableInfo) -> Vec<&str>| {
        new_collision(&names(table), &old.map(names).unwrap_or_default(), folded_name)
    };
    if let Some(column) = collision(column_names) {
        return Err(Error::DupFieldName { column });
    }
    if let Some(key) = collision(|table| table.indexes.iter().map(|index| index.name.as_str()).collect()) {
        return Err(Error::DupKeyName { key });
    }
    if let Some(name) = collision(|table| table.checks.iter().map(|check| check.name.as_str()).collect()) {
        return Err(Error::CheckConstraintDupName { name });
    }
    Ok(())
}

/// Checks the names of a table's partitions and subpartitions. `old` is the table before an ALTER TABLE.
///
/// # Errors
///
/// Returns `SameNamePartition`.
pub fn check_partitions(table: &TableInfo, old: Option<&TableInfo>) -> Result<()> {
    let old_names = old.map(partition_names).unwrap_or_default();
    match new_collision(&partition_names(table), &old_names, collated_name) {
        Some(partition) => Err(Error::SameNamePartition { partition }),
        None => Ok(()),
    }
}

/// Checks the names of a new program's parameters, variables, cursors and conditions. MySQL would refuse two
/// such names in one block, and take one for the other in nested blocks.
///
/// # Errors
///
/// Returns a not-supported error if two of them differ only in accents.
pub fn check_program(program: &Program) -> Result<()> {
    let declared = program
        .variables
        .iter()
        .filter(|variable| matches!(variable.kind, VariableKind::Parameter | VariableKind::Local(_)));
    let names = declared.map(|variable| &variable.name).chain(&program.cursor_and_condition_names);
    let distinct: HashSet<String> = names.map(|name| name.to_lowercase()).collect();
    let collated: HashSet<Vec<u8>> = distinct.iter().map(|name| collated_name(name)).collect();
    if collated.len() < distinct.len() {
        return Err(Error::not_supported("names in a stored program that differ only in accents"));
    }
    Ok(())
}

fn column_names(table: &TableInfo) -> Vec<&str> {
    table.columns.iter().filter(|column| !column.hidden).map(|column| column.name.as_str()).collect()
}

fn partition_names(table: &TableInfo) -> Vec<&str> {
    let partitions = table.partitioning.iter().flat_map(|partitioning| &partitioning.partitions);
    let all = partitions.flat_map(|partition| std::iter::once(partition).chain(&partition.subpartitions));
    all.map(|partition| partition.name.as_str()).collect()
}

/// Returns a name that has the `key` of an earlier one, unless both are among `old_names`.
fn new_collision<K: Eq + std::hash::Hash>(
    names: &[&str],
    old_names: &[&str],
    key: impl Fn(&str) -> K,
) -> Option<String> {
    let mut seen = HashMap::new();
    for name in names {
        if let Some(earlier) = seen.insert(key(name), name)
            && !(old_names.contains(name) && old_names.contains(earlier))
        {
            return Some((*name).to_owned());
        }
    }
    None
}
