//! CREATE, ALTER and DROP DATABASE.

use std::sync::Arc;

use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{AlterDatabase, CreateDatabase, DatabaseOptions, DropDatabase};
use rutile_schema::model::{CatalogChange, DatabaseId, DatabaseInfo, TableId};
use rutile_schema::types;
use rutile_types::Collation;

use super::definition::{create_table, foreign_key};
use super::{job, program};
use crate::lookup::{access_denied, writable_database};

fn reject_unsupported(options: &DatabaseOptions) -> Result<()> {
    // The session has checked that the cluster is encrypted if the option asks for that.
    if let Some(value) =
        options.encryption.as_deref().filter(|value| !matches!(*value, "Y" | "y" | "N" | "n"))
    {
        return Err(Error::IncorrectValue {
            kind: "argument (should be Y or N)".into(),
            value: value.into(),
        });
    }
    if options.read_only == Some(true) {
        return Err(Error::not_supported("READ ONLY databases"));
    }
    Ok(())
}

/// Checks the name of a new database.
pub(super) fn check_name(name: &str, ctx: &StatementContext) -> Result<()> {
    if name.is_empty() || name.ends_with(' ') {
        return Err(Error::WrongDbName { db: name.to_owned() });
    }
    // MySQL reserves this name in every letter case.
    if name.eq_ignore_ascii_case("performance_schema") && ctx.schema.database(name).is_none() {
        return Err(access_denied(name, ctx));
    }
    create_table::check_name_characters(name)
}

/// Executes CREATE DATABASE.
///
/// # Errors
///
/// Returns `DbCreateExists`, `DbAccessDenied` or `WrongDbName`, or fails if an option is invalid.
pub async fn create(create: &CreateDatabase, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let name = &create.name;
    check_name(name, ctx)?;
    reject_unsupported(&create.options)?;
    let options = &create.options;
    let (server, _) = ctx.environment.variable(None, "collation_server")?;
    let server = Collation::from_name(server.as_str().unwrap_or_default())?;
    let defaults = types::DefaultCollations::new(server, &ctx.eval);
    let collation =
        types::resolve_collation(options.charset.as_deref(), options.collate.as_deref(), defaults)?;
    let mut existed = false;
    catalog
        .change(|schema, ids| {
            existed = schema.database(name).is_some();
            if !existed {
                let id = DatabaseId(ids.next_id());
                let changes =
                    vec![CatalogChange::PutDatabase(DatabaseInfo { id, name: name.clone(), collation })];
                Ok(job::with_history(changes, "create schema", (name, ""), schema, ctx, catalog))
            } else if create.if_not_exists {
                Ok(Vec::new())
            } else {
                Err(Error::DbCreateExists { db: name.clone() })
            }
        })
        .await?;
    if existed {
        ctx.eval.note(&Error::DbCreateExists { db: name.clone() });
    }
    ctx.effects.add_affected(1);
    Ok(())
}

/// Executes ALTER DATABASE.
///
/// # Errors
///
/// Fails if the database is missing or not writable, or an option is invalid.
pub async fn alter(alter: &AlterDatabase, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let name = match &alter.name {
        Some(name) => name.clone(),
        None => ctx.current_database()?.to_string(),
    };
    reject_unsupported(&alter.options)?;
    catalog
        .change(|schema, _| {
            let entry = writable_database(schema, &name, ctx)?;
            let mut info = DatabaseInfo::clone(&entry.info);
            let options = &alter.options;
            info.collation = types::resolve_collation(
                options.charset.as_deref(),
                options.collate.as_deref(),
                types::DefaultCollations::new(info.collation, &ctx.eval),
            )?;
            let changes = vec![CatalogChange::PutDatabase(info)];
            Ok(job::with_history(
                changes,
                "modify schema charset and collate",
                (&name, ""),
                schema,
                ctx,
                catalog,
            ))
        })
        .await?;
    ctx.effects.add_affected(1);
    Ok(())
}

/// Executes DROP DATABASE.
///
/// # Errors
///
/// Fails if the database is missing, is a system database, or has tables referenced from outside.
pub async fn drop(drop: &DropDatabase, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    if ctx.schema.name_case().same_database(&drop.name, "mysql") {
        return Err(Error::NoSystemSchemaAccess);
    }
    let mut tables = None;
    catalog
        .change(|schema, _| {
            tables = None;
            if schema.database(&drop.name).is_none() {
                return if drop.if_exists {
                    Ok(Vec::new())
                } else {
                    Err(Error::DbDropExists { db: drop.name.clone() })
                };
            }
            let entry = writable_database(schema, &drop.name, ctx)?;
            if ctx.settings.foreign_key_checks {
                let ids: Vec<TableId> = entry.tables.values().map(|table| table.id).collect();
                foreign_key::check_unreferenced(&ids, schema)?;
            }
            tables = Some(entry.tables.size() as u64);
            let mut changes =
                program::revoke(schema, &entry.info.name, schema.programs(entry.info.id).map(Arc::as_ref));
            changes.push(CatalogChange::DropDatabase(entry.info.id));
            Ok(job::with_history(changes, "drop schema", (&drop.name, ""), schema, ctx, catalog))
        })
        .await?;
    match tables {
        Some(tables) => ctx.effects.add_affected(tables),
        None => ctx.eval.note(&Error::DbDropExists { db: drop.name.clone() }),
    }
    Ok(())
}
