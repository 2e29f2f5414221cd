//! CREATE and DROP SPATIAL REFERENCE SYSTEM.

use std::ops::RangeInclusive;

use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{SrsAction, SrsStatement};
use rutile_schema::model::{CatalogChange, InfoSchema, TableInfo, TableKey};
use rutile_spatial::Srs;
use rutile_types::geometry::{SpatialSystems, SrsDefinition, sql_error};

use super::logging;

/// The SRIDs that MySQL reserves for predefined systems.
const RESERVED_SRIDS: [RangeInclusive<u32>; 3] =
    [0..=32_767, 60_000_000..=69_999_999, 2_000_000_000..=2_147_483_647];

/// Executes the statement and waits until all SQL servers know its effect.
///
/// # Errors
///
/// Fails if the definition is invalid, the system exists or is missing, or a column depends on it.
pub(super) async fn execute(
    statement: &SrsStatement,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let srid = statement.srid;
    let changed = catalog.change_and_sync(|schema| {
        let changes = vec![CatalogChange::PutSpatialSystems(changed_systems(statement, schema)?)];
        Ok(logging::with_statement(changes, schema, ctx))
    });
    let warning = match changed.await {
        Err(Error::SrsExists { .. }) if statement.is_conditional => Some(Error::SrsExistsWarning { srid }),
        Err(Error::SrsNotFound { .. }) if statement.is_conditional => {
            Some(Error::SrsNotFoundWarning { srid })
        }
        Err(error) => return Err(error),
        Ok(()) => {
            let reserved = RESERVED_SRIDS.into_iter().find(|range| range.contains(&srid));
            reserved.map(|range| Error::ReservedSrid { first: *range.start(), last: *range.end() })
        }
    };
    if let Some(warning) = warning {
        ctx.eval.warn(&warning);
    }
    Ok(())
}

/// Checks that the systems of a new table's columns exist in the schema to which the table is added. They
/// were resolved in the statement's snapshot, and may have been dropped since.
///
/// # Errors
///
/// Returns `SrsNotFound` otherwise.
pub(super) fn check_references(table: &TableInfo, schema: &InfoSchema) -> Result<()> {
    let mut srids = table.columns.iter().filter_map(|column| column.srid);
    let missing = srids.find(|srid| schema.spatial_systems().get(*srid).is_none());
    missing.map_or(Ok(()), |srid| Err(Error::SrsNotFound { srid }))
}

/// Returns the systems of `schema` after the statement.
fn changed_systems(statement: &SrsStatement, schema: &InfoSchema) -> Result<SpatialSystems> {
    let srid = statement.srid;
    let systems = schema.spatial_systems();
    let old = systems.get(srid);
    let is_used = || schema.tables_with(TableKey::Srid(srid)).next().is_some();
    let definition = match &statement.action {
        SrsAction::Drop if old.is_none() => return Err(Error::SrsNotFound { srid }),
        SrsAction::Drop if is_used() => return Err(Error::SrsInUse { srid }),
        SrsAction::Drop => None,
        SrsAction::Create { or_replace: false, .. } if old.is_some() => {
            return Err(Error::SrsExists { srid });
        }
        SrsAction::Create { definition, .. } => {
            let new =
                Srs::parse(srid, &definition.wkt).map_err(|error| sql_error(error, statement.command()))?;
            if old.is_some_and(|old| !old.can_be_replaced_by(&new)) && is_used() {
                return Err(Error::SrsInUse { srid });
            }
            check_unique(srid, definition, systems)?;
            Some(definition.clone())
        }
    };
    Ok(systems.with(srid, definition))
}

/// Checks the unique keys of MySQL's dictionary table: the name, and the organization with its number.
fn check_unique(srid: u32, new: &SrsDefinition, systems: &SpatialSystems) -> Result<()> {
    let duplicate = |entry: String, key: &str| {
        Err(Error::DupEntry {
            entry: format!("1-{entry}"),
            key: format!("st_spatial_reference_systems.{key}"),
        })
    };
    let is_same =
        |a: &str, b: &str| rutile_types::Collation::Utf8mb3GeneralCi.equal(a.as_bytes(), b.as_bytes());
    for (_, other) in systems.definitions().iter().filter(|(other, _)| **other != srid) {
        if is_same(&new.name, &other.name) {
            return duplicate(new.name.clone(), "SRS_NAME");
        }
        if let (Some((organization, id)), Some(taken)) = (&new.organization, &other.organization)
            && *id == taken.1
            && is_same(organization, &taken.0)
        {
            return duplicate(format!("{organization}-{id}"), "ORGANIZATION_AND_ID");
        }
    }
    Ok(())
}
