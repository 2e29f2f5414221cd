//! Fits copies into the schema, for clones, flashbacks and restores: the names that must be unique in a
//! database, the definers, and the *outer* foreign keys, whose parents are not part of the copy.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use rutile_auth::{AccountName, Privileges};
use rutile_catalog::Catalog;
use rutile_cluster::metadata_lock::LockSet;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::Statement;
use rutile_parser::{IDENT_LENGTH_MAX, NameCase};
use rutile_planner::binder;
use rutile_planner::context::BindContext;
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::{
    CatalogChange, DatabaseId, ForeignKeyInfo, InfoSchema, StoredProgram, TableInfo, collated_name,
};
use rutile_schema::table::foreign_key::ParentKey;

use super::definition::foreign_key::{self, ForeignKeyContext};
use super::definition::ttl;
use super::job::validate;
use super::{logging, program, spatial_system};

/// Renames the constraints and triggers of a table that is copied into `database`, from a table named `old`.
/// Generated names follow the table, and any other name that is taken gets the table's name as a prefix.
/// Rutile accepts equal names of CHECK constraints, but a MySQL replica does not.
pub fn make_names_unique(table: &mut TableInfo, old: &str, database: &str, schema: &InfoSchema) {
    let [mut checks, mut keys, mut triggers] = [(); 3].map(|()| HashSet::<Vec<u8>>::new());
    for other in schema.database(database).iter().flat_map(|entry| entry.tables.values()) {
        checks.extend(other.checks.iter().map(|check| collated_name(&check.name)));
        keys.extend(other.foreign_keys.iter().map(|key| collated_name(&key.name)));
        triggers.extend(other.triggers.iter().map(|trigger| collated_name(&trigger.name)));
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
    table.foreign_keys.sort_by_key(|key| key.name.to_lowercase());
    for trigger in &mut table.triggers {
        let name = unique_name(&trigger.name, &table.name, &mut triggers);
        Arc::make_mut(trigger).name = name;
    }
}

/// Returns the first of `name`, `table_name`, `table_name_2`, … that is not `taken`, and adds its collated
/// name there.
fn unique_name(name: &str, table: &str, taken: &mut HashSet<Vec<u8>>) -> String {
    let mut attempt = 0;
    loop {
        let stem = if attempt == 0 { name.to_owned() } else { format!("{table}_{name}") };
        let suffix = if attempt < 2 { String::new() } else { format!("_{attempt}") };
        let candidate: String =
            stem.chars().take(IDENT_LENGTH_MAX - suffix.len()).chain(suffix.chars()).collect();
        if taken.insert(collated_name(&candidate)) {
            return candidate;
        }
        attempt += 1;
    }
}

/// Returns the outer foreign keys of a table of `copy`, which is a database, or a database and a table.
pub fn outer_keys(table: &TableInfo, copy: (&str, Option<&str>), case: NameCase) -> Vec<ForeignKeyInfo> {
    let is_inner = |key: &ForeignKeyInfo| match copy {
        (database, Some(name)) => case.same_table((&key.parent_database, &key.parent), (database, name)),
        (database, None) => case.same_database(&key.parent_database, database),
    };
    table.foreign_keys.iter().filter(|key| !is_inner(key)).cloned().collect()
}

/// Returns a context that accepts every key that could have been created.
fn key_context<'a>(schema: &'a InfoSchema, database: &'a str) -> ForeignKeyContext<'a> {
    ForeignKeyContext { schema, database, checks: false, needs_unique_key: false, warnings: None }
}

/// Removes a foreign key from a table, and returns the warning about it.
pub(super) fn remove_key(table: &mut TableInfo, key: &ForeignKeyInfo, reason: String) -> Error {
    table.foreign_keys.retain(|other| other.name != key.name);
    Error::ObjectLeftOut { object: format!("Foreign key '{}' of table '{}'", key.name, table.name), reason }
}

/// Removes the outer keys that no longer hold, and returns the warnings about them. Each of `tables` is
/// filled but not published, and comes with its outer keys. The parents cannot be written from the start of
/// the check, and cannot be used from its end, until the caller has published the tables and releases
/// `locks`.
///
/// # Errors
///
/// Fails if a lock is not granted, on cancellation, or on a storage error.
pub async fn remove_broken_keys(
    tables: Vec<(&mut TableInfo, Vec<ForeignKeyInfo>)>,
    locks: &LockSet,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<Vec<Error>> {
    let case = catalog.name_case();
    let mut warnings = Vec::new();
    let mut readable = Vec::<LockRequest>::new();
    let mut exclusive = Vec::<LockRequest>::new();
    for (_, keys) in &tables {
        for key in keys {
            let database = &key.parent_database;
            let parent = &key.parent;
            readable.push(LockRequest::table(case, database, parent, LockMode::SharedNoWrite));
            exclusive.push(LockRequest::table(case, database, parent, LockMode::Exclusive));
        }
    }
    if readable.is_empty() {
        return Ok(warnings);
    }
    for requests in [&mut readable, &mut exclusive] {
        requests.sort();
        requests.dedup();
    }
    locks.acquire(&readable, ctx.lock_wait()).await?;
    let schema = catalog.snapshot();
    for (table, keys) in tables {
        for key in keys {
            let context = key_context(&schema, &key.parent_database);
            if let Err(error) = foreign_key::check_outer(table, &key, context) {
                warnings.push(remove_key(table, &key, format!("its parent has changed: {error}")));
            } else if ctx.settings.foreign_key_checks && !has_parents(table, &key, &schema, ctx).await? {
                warnings.push(remove_key(table, &key, "a row has lost its parent".to_owned()));
            }
        }
    }
    locks.acquire(&exclusive, ctx.lock_wait()).await?;
    Ok(warnings)
}

/// Returns whether every row of a table has its parent for `key`.
async fn has_parents(
    table: &TableInfo,
    key: &ForeignKeyInfo,
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Result<bool> {
    let keys = [ParentKey::new(table, key, schema)];
    match validate::check_rows(&key.parent_database, table, &keys, ctx, |_| {}).await {
        Err(Error::NoReferencedRow { .. }) => Ok(false),
        checked => checked.map(|_| true),
    }
}

/// Returns the changes that add a table or view to a database, and make it known to its parents and children.
///
/// # Errors
///
/// Fails if a column's spatial reference system no longer exists, or if the table does not suit a foreign key
/// that already refers to its name.
pub fn add_table(
    table: TableInfo,
    (id, database): (DatabaseId, &str),
    schema: &InfoSchema,
) -> Result<Vec<CatalogChange>> {
    spatial_system::check_references(&table, schema)?;
    ttl::check_new_name(&table, database, &table.name, schema)?;
    foreign_key::for_new_table(table, id, key_context(schema, database))
}

/// Removes the invalid views from the changes that publish a copy, and returns the warnings about them. A
/// replica would refuse to create them, and stop.
pub fn remove_invalid_views(
    changes: &mut Vec<CatalogChange>,
    schema: &InfoSchema,
    ctx: &StatementContext,
) -> Vec<Error> {
    let logged: Vec<CatalogChange> = changes.iter().map(logging::without_definer_rights).collect();
    let published = schema.with_changes(schema.version(), &logged);
    let bind_ctx = BindContext { schema: &published, ..ctx.bind_context(&[]) };
    let mut warnings = Vec::new();
    changes.retain(|change| {
        let CatalogChange::PutTable(id, table) = change else { return true };
        let Some(view) = &table.view else { return true };
        let Some(entry) = published.database_by_id(*id) else { return true };
        let bound = binder::check_view_sources(&entry.info.name, table, bind_ctx);
        let is_invalid = matches!(
            bound,
            Err(Error::ViewInvalid { .. }
                | Error::NoSuchDefiner { .. }
                | Error::RoutineAccessDenied { .. }
                | Error::ViewRecursion { .. }
                | Error::WrongArgumentCount { .. }
                | Error::UnknownPartition { .. }
                | Error::PartitionClauseOnNonpartitioned
                | Error::FullTextIndexNotFound
                | Error::RangeFrameOrder { .. }
                | Error::WindowRangeFrameTemporalType { .. }
                | Error::WrongArguments { .. }
                | Error::IllegalMix { .. }
                | Error::IllegalMix2 { .. }
                | Error::IllegalMix3 { .. }
                | Error::CollationCharsetMismatch { .. })
        ) || (view.check.is_some() && !is_writable(&entry.info.name, table, bind_ctx))
            || super::view::check_replicable(&entry.info.name, table, &published).is_err();
        if is_invalid {
            let mut reason = "it is invalid, so that a replica could not create it".to_owned();
            let access = ctx.environment.security_context();
            if access
                .on_table(&entry.info.name, &table.name)
                .has(Privileges::SELECT.or(Privileges::SHOW_VIEW))
            {
                reason = format!("{reason}: {}", view.query);
            }
            warnings.push(Error::ObjectLeftOut { object: format!("View '{}'", table.name), reason });
        }
        !is_invalid
    });
    warnings
}

/// Returns false if a view is known to have no column that can be written, so that it cannot have a CHECK
/// OPTION.
fn is_writable(database: &str, view: &Arc<TableInfo>, ctx: BindContext<'_>) -> bool {
    let Some(Ok(Statement::Query(query))) = view.view.as_ref().map(|view| view.parse()) else { return true };
    let resolved = binder::resolve_view(&query, None, BindContext { database: Some(database), ..ctx });
    resolved.map_or(true, |resolved| super::view::has_table_column(&resolved.columns, ctx.schema))
}

/// Checks that the session may name the definers of these views, of the tables' triggers, and of these
/// programs.
///
/// # Errors
///
/// Returns the error that a DEFINER clause would.
pub fn check_definers<'a>(
    tables: impl Iterator<Item = &'a TableInfo>,
    programs: impl Iterator<Item = &'a StoredProgram>,
    ctx: &StatementContext,
) -> Result<()> {
    let mut definers: BTreeSet<&(String, String)> = programs.map(|program| &program.definer).collect();
    for table in tables {
        definers.extend(table.view.iter().map(|view| &view.definer));
        definers.extend(table.triggers.iter().map(|trigger| &trigger.definer));
    }
    for (user, host) in definers {
        program::check_definer(&AccountName::new(user, host), ctx)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_name_gets_a_prefix_and_then_a_number() {
        let mut taken = HashSet::new();
        let long = "x".repeat(IDENT_LENGTH_MAX);
        assert_eq!(["k", "K", "k"].map(|name| unique_name(name, "t", &mut taken)), ["k", "t_K", "t_k_2"]);
        let names = [(); 3].map(|()| unique_name(&long, "t", &mut taken));
        assert!(names.iter().all(|name| name.len() == IDENT_LENGTH_MAX) && names[2].ends_with("x_2"));
    }
}
