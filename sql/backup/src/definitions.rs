//! Catalog backup: selects the catalog records to back up and derives the spans that they define.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rutile_client::{KeyRange, Snapshot};
use rutile_proto::export::{self, ExportedVersion, Writer};
use rutile_proto::kvrpcpb::ExportRequest;
use rutile_proto::kvrpcpb::export_request::Content;
use serde::{Deserialize, Serialize};

use super::backup_error;
use super::segment::{Manifest, Segment, SpanBackup, SpanId};
use rutile_catalog::meta;
use rutile_catalog::model::{CatalogChange, InfoSchema, TableInfo, TableKind};
use rutile_catalog::table::{index, row};
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_parser::ast::BackupObjects;

/// The span ID of the catalog.
pub const CATALOG: &str = "6d";

/// The databases or tables of a backup, in lowercase. An empty scope means everything, including accounts and
/// plan bindings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupScope(BTreeSet<(String, Option<String>)>);

impl BackupScope {
    /// Builds the scope named by a statement.
    ///
    /// # Errors
    ///
    /// Returns `NoDatabase` if a table name is unqualified and no database is selected.
    pub fn from_objects(objects: &BackupObjects, ctx: &StatementContext) -> Result<BackupScope> {
        let mut names = BTreeSet::new();
        match objects {
            BackupObjects::AllDatabases => {}
            BackupObjects::Databases(databases) => {
                names.extend(databases.iter().map(|name| (name.to_lowercase(), None)))
            }
            BackupObjects::Tables(tables) => {
                for table in tables {
                    let database = ctx.database_of(table)?;
                    names.insert((database.to_lowercase(), Some(table.name.to_lowercase())));
                }
            }
        }
        Ok(BackupScope(names))
    }

    pub fn is_everything(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the scope includes the database or any of its tables.
    pub fn has_database(&self, name: &str) -> bool {
        self.is_everything() || self.0.iter().any(|(database, _)| *database == name.to_lowercase())
    }

    /// Returns whether the scope includes the whole database, and thus its routines and events.
    pub fn has_programs(&self, database: &str) -> bool {
        self.is_everything() || self.0.contains(&(database.to_lowercase(), None))
    }

    pub fn has_table(&self, database: &str, table: &TableInfo) -> bool {
        let is_named = |table| self.0.contains(&(database.to_lowercase(), table));
        let exists = table.kind != TableKind::System && !table.change.is_some_and(|change| change.creates);
        exists && (self.is_everything() || is_named(None) || is_named(Some(table.name.to_lowercase())))
    }

    /// Checks that everything in the scope exists.
    ///
    /// # Errors
    ///
    /// Returns `BadDb` or `NoSuchTable` for a missing object.
    pub fn check(&self, schema: &InfoSchema) -> Result<()> {
        self.0.iter().try_for_each(|(db, table)| match table {
            None if schema.database(db).is_none() => Err(rutile_error::Error::BadDb { db: db.clone() }),
            Some(table) if schema.permanent(db, table).is_none() => {
                Err(rutile_error::Error::NoSuchTable { db: db.clone(), table: table.clone() })
            }
            _ => Ok(()),
        })
    }
}

impl std::fmt::Display for BackupScope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<_> = self
            .0
            .iter()
            .map(|(db, table)| table.as_ref().map_or_else(|| db.clone(), |table| format!("{db}.{table}")))
            .collect();
        f.write_str(&if names.is_empty() { "everything".to_owned() } else { names.join(", ") })
    }
}

/// Returns the spans that a table has in use. Each partition's rows come before its indexes.
pub fn table_spans(table: &TableInfo) -> Vec<SpanId> {
    let mut spans = Vec::new();
    for part in table.physical_tables().filter(|_| table.kind == TableKind::Base) {
        spans.push(hex::encode(row::row_prefix(part.id)));
        let indexes =
            table.indexes.iter().filter(|index| index.state.is_public() && !table.is_clustered(index));
        spans.extend(indexes.map(|info| hex::encode(index::index_prefix(part, info))));
    }
    spans
}

pub fn span_range(span: &SpanId) -> KeyRange {
    KeyRange::prefix(&hex::decode(span).expect("span IDs are hexadecimal"))
}

/// Returns the manifest of a segment, still without blocks, and its catalog file. `previous` is the manifest
/// of the previous segment.
///
/// # Errors
///
/// Fails if the catalog cannot be exported or decoded.
pub async fn plan(
    snapshot: &Snapshot,
    scope: &BackupScope,
    segment: Segment,
    previous: &Manifest,
) -> Result<(Manifest, Bytes)> {
    let is_full = segment.from == 0;
    let mut manifest =
        Manifest::from([(CATALOG.to_owned(), SpanBackup { is_full, ..SpanBackup::default() })]);
    let (mut file, mut databases, mut last_key) = (Writer::default(), BTreeMap::new(), Bytes::new());
    for ExportedVersion { key, commit_ts, value } in versions(snapshot, segment).await? {
        let is_newest = std::mem::replace(&mut last_key, key.clone()) != key;
        let belongs =
            match value.as_ref().map(|value| meta::change_from_record(&key, value)).transpose()?.flatten() {
                Some(CatalogChange::PutDatabase(info)) => {
                    scope.has_database(databases.entry(info.id).or_insert(info.name))
                }
                Some(CatalogChange::PutTable(database, table)) => {
                    let belongs =
                        databases.get(&database).is_some_and(|database| scope.has_table(database, &table));
                    for id in table_spans(&table).into_iter().filter(|_| belongs) {
                        let is_whole = !previous.get(&id).is_some_and(|span| span.is_in_use);
                        manifest
                            .entry(id)
                            .or_insert(SpanBackup { is_full: is_whole, ..SpanBackup::default() })
                            .is_in_use |= is_newest;
                    }
                    belongs
                }
                Some(CatalogChange::PutProgram(..) | CatalogChange::PutSpatialSystems(_)) | None => true,
                Some(_) => scope.is_everything(),
            };
        // The key of an account or program contains its name, so omit those outside the scope. A table renamed
        // out of the scope is recorded as dropped.
        let is_included = scope.is_everything()
            || match meta::database_of_program(&key) {
                Some(id) => databases.get(&id).is_some_and(|database| scope.has_programs(database)),
                None => !key.starts_with(meta::ACCOUNT_PREFIX),
            };
        if is_included && commit_ts.0 > segment.from {
            file.add(&key, commit_ts, value.as_deref().filter(|_| belongs));
        }
    }
    Ok((manifest, file.finish()))
}

/// Exports the catalog records as of the start of the segment, and their later versions.
async fn versions(snapshot: &Snapshot, segment: Segment) -> Result<Vec<ExportedVersion>> {
    let mut versions = Vec::new();
    for prefix in meta::BACKUP_PREFIXES.into_iter().chain([meta::sequence::KEY_PREFIX]) {
        let mut rest = KeyRange::prefix(prefix);
        while !rest.is_empty() {
            let response = snapshot.export(ExportRequest { whole: true, ..request(segment, &rest) }).await?;
            versions.extend(export::read(&response.file).map_err(backup_error)?);
            rest.start = response.end_key;
        }
    }
    Ok(versions)
}

/// Builds the export request for a segment's data in a key range.
pub fn request(segment: Segment, range: &KeyRange) -> ExportRequest {
    /// Length of `t` plus the table ID.
    const TABLE_PREFIX_LEN: u32 = 9;
    const BLOCK_BYTES: u64 = 8 << 20;
    ExportRequest {
        start_key: range.start.clone(),
        end_key: range.end.clone(),
        since: segment.since().0,
        content: if segment.is_log { Content::History } else { Content::Newest }.into(),
        unsummed_len: TABLE_PREFIX_LEN,
        max_bytes: BLOCK_BYTES,
        ..ExportRequest::default()
    }
}
