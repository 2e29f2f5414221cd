//! Fits the copy of a table into the schema: the names that must be unique in its database, and its *outer* foreign keys,
//! whose parents are not part of the copy.
//!
//! A `copy` argument is the name of what is being created: a database, or a database and a table.

use std::collections::HashSet;
use std::sync::Arc;

use rutile_catalog::model::{
    CatalogChange, ForeignKeyInfo, InfoSchema, NameCase, SchemaState, TableId, TableInfo, TableKind,
};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::IDENT_LENGTH_MAX;

use super::definition::foreign_key::{self, ForeignKeyContext};
use super::job::progress::ProgressTracker;
use super::job::validate::validate_foreign_keys;
use super::spatial_system;

/// Renames the constraints and triggers of a table that is copied into `database` on its own, from a table named `old`.
/// Generated names follow the table, and any other name that is taken gets the table's as a prefix. Rutile accepts equal
/// names of CHECK constraints, but a MySQL replica does not.
pub fn make_names_unique(table: &mut TableInfo, old: &str, database: &str, schema: &InfoSchema) {
    let [mut checks, mut keys, mut triggers] = [(); 3].map(|()| HashSet::<String>::new());
    for other in schema.database(database).iter().flat_map(|entry| entry.tables.values()) {
        checks.extend(other.checks.iter().map(|check| check.name.to_lowercase()));
        keys.extend(other.foreign_keys.iter().map(|key| key.name.to_lowercase()));
        triggers.extend(other.triggers.iter().map(|trigger| trigger.name.to_lowercase()));
    }
    let follow = |name: &str, infix: &str| match name.strip_prefix(&format!("{old}{infix}")) {
        Some(number) => format!("{}{infix}{number}", table.name),
        None => name.to_owned(),
    };
    for check in &mut table.checks {
        check.name = unique_name(&follow(&check.name, "_chk_"), &table.name, &mut checks);
    }
    table.checks.sort_by_key(|check| check.name.to_lowercase());
    for key in &mut table.foreign_keys {
        key.name = unique_name(&follow(&key.name, "_ibfk_"), &table.name, &mut keys);
    }
    for trigger in &mut table.triggers {
        let name = unique_name(&trigger.name, &table.name, &mut triggers);
        Arc::make_mut(trigger).name = name;
    }
}

/// Returns the first of `name`, `table_name`, `table_name_2`, … that is not `taken`, and adds it there in lower case.
fn unique_name(name: &str, table: &str, taken: &mut HashSet<String>) -> String {
    let mut attempt = 0;
    loop {
        let stem = if attempt == 0 { name.to_owned() } else { format!("{table}_{name}") };
        let suffix = if attempt < 2 { String::new() } else { format!("_{attempt}") };
        let candidate: String =
            stem.chars().take(IDENT_LENGTH_MAX - suffix.len()).chain(suffix.chars()).collect();
        if taken.insert(candidate.to_lowercase()) {
            return candidate;
        }
        attempt += 1;
    }
}

/// Returns the outer foreign keys of a table of the copy.
pub fn outer_keys(table: &TableInfo, copy: (&str, Option<&str>), case: NameCase) -> Vec<ForeignKeyInfo> {
    let is_inner = |key: &ForeignKeyInfo| match copy {
        (database, Some(name)) => case.same_table((&key.parent_database, &key.parent), (database, name)),
        (database, None) => case.same_database(&key.parent_database, database),
    };
    table.foreign_keys.iter().filter(|key| !is_inner(key)).cloned().collect()
}

/// Returns whether the parent of an outer key exists and still suits it.
fn has_parent(table: &TableInfo, key: &ForeignKeyInfo, schema: &InfoSchema) -> bool {
    let database = &key.parent_database;
    let context =
        ForeignKeyContext { schema, database, checks: true, needs_unique_key: false, warnings: None };
    schema.permanent(database, &key.parent).is_some_and(|parent| {
        parent.kind == TableKind::Base
            && parent.partitioning.is_none()
            && parent.ttl.is_none()
            && foreign_key::check_parent(table, key, parent, context).is_ok()
    })
}

fn drop_key(table: &mut TableInfo, key: &ForeignKeyInfo) -> Error {
    table.foreign_keys.retain(|other| other.name != key.name);
    let parent = format!("{}.{}", key.parent_database, key.parent);
    Error::ForeignKeyNotCloned { key: format!("'{}' of table '{}'", key.name, table.name), parent }
}

/// Drops the outer keys that the rows of a filled but unpublished table violate, with a warning. Their parents may have lost
/// rows since the time of the copy.
///
/// # Errors
///
/// Fails on cancellation or a storage error.
pub async fn drop_violated_keys(
    table: &mut TableInfo,
    copy: (&str, Option<&str>),
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Result<()> {
    for key in outer_keys(table, copy, schema.name_case()) {
        let Some(entry) = schema.database(&key.parent_database) else { continue };
        if !ctx.settings.foreign_key_checks || !has_parent(table, &key, schema) {
            continue;
        }
        // The validation finds the table in a schema, under any name.
        let foreign_keys = vec![ForeignKeyInfo { state: SchemaState::WriteOnly, ..key.clone() }];
        let child = TableInfo { name: format!("#sql-{:x}", table.id.0), foreign_keys, ..table.clone() };
        let change = CatalogChange::PutTable(entry.info.id, Arc::new(child));
        let with_child = schema.with_changes(schema.version(), &[change]);
        match validate_foreign_keys(table.id, &with_child, &ProgressTracker::default(), ctx).await {
            Ok(_) => {}
            Err(Error::NoReferencedRow { .. }) => ctx.eval.warn(&drop_key(table, &key)),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Completes the changes that create a copy: makes the parents of its outer keys aware of their new children, and drops the
/// keys that have no suitable parent. Both are reported in `warnings`.
///
/// # Errors
///
/// Fails if a column's spatial reference system no longer exists.
pub fn link_to_parents(
    changes: &mut Vec<CatalogChange>,
    copy: (&str, Option<&str>),
    schema: &InfoSchema,
    warnings: &mut Vec<Error>,
) -> Result<()> {
    let mut parents: Vec<TableId> = Vec::new();
    for change in changes.iter_mut() {
        let CatalogChange::PutTable(_, table) = change else { continue };
        spatial_system::check_references(table, schema)?;
        for key in outer_keys(table, copy, schema.name_case()) {
            if !has_parent(table, &key, schema) {
                warnings.push(drop_key(Arc::make_mut(table), &key));
                continue;
            }
            parents.extend(foreign_key::parents(std::slice::from_ref(&key), table.id, schema));
            warnings.push(Error::CopyReachesOutside {
                kind: "FOREIGN KEY",
                name: format!("{} of {}.{}", key.name, copy.0, table.name),
                uses: format!("{}.{}", key.parent_database, key.parent),
            });
        }
    }
    parents.sort_unstable();
    parents.dedup();
    changes.extend(foreign_key::bump_versions(&parents, schema));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_name_gets_a_prefix_and_then_a_number() {
        let (mut taken, long) = (HashSet::new(), "x".repeat(IDENT_LENGTH_MAX));
        assert_eq!(["k", "K", "k"].map(|name| unique_name(name, "t", &mut taken)), ["k", "t_K", "t_k_2"]);
        let names = [(); 3].map(|()| unique_name(&long, "t", &mut taken));
        assert!(names.iter().all(|name| name.len() == IDENT_LENGTH_MAX) && names[2].ends_with("x_2"));
    }
}
