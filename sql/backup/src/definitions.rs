//! Catalog backup: selects the catalog records to back up and derives the spans that they define.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::export::{ExportedVersion, Writer};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::ExportRequest;
use rutile_proto::kvrpcpb::export_request::Content;
use rutile_proto::{codec, reserved};
use serde::{Deserialize, Serialize};

use super::segment::{Manifest, Segment, SpanBackup, SpanId};
use rutile_catalog::meta;
use rutile_cluster::auto_increment::sequence;
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_parser::NameCase;
use rutile_parser::ast::BackupObjects;
use rutile_schema::model::{CatalogChange, DatabaseId, InfoSchema, TableId, TableInfo, TableKind};
use rutile_schema::table::{index, row};

/// The span ID of the catalog.
pub const CATALOG: &str = "6d";

/// The databases or tables of a backup, by the [keys](NameCase::key) of their names under the rules of the backup. An empty scope means everything, including accounts and
/// plan bindings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupScope(BTreeSet<(String, Option<String>)>);

impl BackupScope {
    /// Builds the scope named by a statement.
    ///
    /// # Errors
    ///
    /// Returns `NoDatabase` if a table name is unqualified and no database is selected.
    pub fn from_objects(
        case: NameCase,
        objects: &BackupObjects,
        ctx: &StatementContext,
    ) -> Result<BackupScope> {
        let mut names = BTreeSet::new();
        match objects {
            BackupObjects::AllDatabases => {}
            BackupObjects::Databases(databases) => {
                names.extend(databases.iter().map(|name| (case.database_key(name).into_owned(), None)))
            }
            BackupObjects::Tables(tables) => {
                for table in tables {
                    let database = ctx.database_of(table)?;
                    let name = case.table_key(database, &table.name).into_owned();
                    names.insert((case.database_key(database).into_owned(), Some(name)));
                }
            }
        }
        Ok(BackupScope(names))
    }

    /// Returns the scope of one database, or of one of its tables.
    pub fn single(case: NameCase, database: &str, table: Option<&str>) -> BackupScope {
        let table = table.map(|table| case.table_key(database, table).into_owned());
        BackupScope(BTreeSet::from([(case.database_key(database).into_owned(), table)]))
    }

    pub fn is_everything(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the scope includes the database or any of its tables.
    pub fn has_database(&self, case: NameCase, name: &str) -> bool {
        self.is_everything() || self.0.iter().any(|(database, _)| case.same_database(database, name))
    }

    /// Returns whether the scope includes the whole database, and thus its routines and events.
    pub fn has_programs(&self, case: NameCase, database: &str) -> bool {
        self.is_everything() || self.0.contains(&(case.database_key(database).into_owned(), None))
    }

    pub fn has_table(&self, case: NameCase, database: &str, table: &TableInfo) -> bool {
        let is_named = |table| self.0.contains(&(case.database_key(database).into_owned(), table));
        let exists = table.kind != TableKind::System && !table.change.is_some_and(|change| change.creates);
        exists
            && (self.is_everything()
                || is_named(None)
                || is_named(Some(case.table_key(database, &table.name).into_owned())))
    }

    /// Returns key ranges that cover the scope's tables in `schema`, in order.
    fn table_ranges(&self, schema: &InfoSchema) -> Vec<KeyRange> {
        if self.is_everything() {
            return vec![KeyRange::prefix(reserved::TABLES)];
        }
        let mut ids: BTreeSet<TableId> = BTreeSet::new();
        for (database, name) in &self.0 {
            let Some(entry) = schema.database(database) else { continue };
            let tables: Vec<&Arc<TableInfo>> = match name {
                Some(name) => entry.tables.get(name).into_iter().collect(),
                None => entry.tables.values().collect(),
            };
            for table in tables.into_iter().filter(|table| table.kind == TableKind::Base) {
                ids.extend(table.physical_ids());
            }
        }
        let mut ranges: Vec<KeyRange> = Vec::new();
        for id in ids {
            let start = table_prefix(id.0);
            let end = table_prefix(id.0 + 1);
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(KeyRange::new(start, end)),
            }
        }
        ranges
    }

    /// Returns whether the scope names a system database or a built-in table or view, which have no stored rows.
    pub fn names_system_object(&self, schema: &InfoSchema) -> bool {
        self.0.iter().any(|(database, table)| match table {
            Some(table) => schema.permanent(database, table).is_some_and(|table| table.id.0 < 0),
            None => schema.database(database).is_some_and(|entry| {
                entry.info.id.0 < 0 || entry.tables.values().any(|table| table.id.0 < 0)
            }),
        })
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

fn table_prefix(id: i64) -> Bytes {
    let mut key = vec![b't'];
    codec::encode_i64(&mut key, id);
    key.into()
}

/// Returns the key ranges of the catalog records in a backup, in order. Databases come before programs and tables.
pub fn catalog_ranges() -> Vec<KeyRange> {
    meta::BACKUP_PREFIXES.into_iter().chain([sequence::KEY_PREFIX]).map(KeyRange::prefix).collect()
}

/// Selects the catalog records of a segment, and derives its spans from them.
pub struct SegmentPlan<'a> {
    scope: &'a BackupScope,
    segment: Segment,
    /// The schema at the start of the segment, which is empty for a full backup.
    before: InfoSchema,
    /// The names of the databases whose records have been added.
    databases: BTreeMap<DatabaseId, String>,
}

impl<'a> SegmentPlan<'a> {
    pub fn new(scope: &'a BackupScope, segment: Segment, before: InfoSchema) -> SegmentPlan<'a> {
        SegmentPlan { scope, segment, before, databases: BTreeMap::new() }
    }

    /// Returns key ranges that cover the catalog and all spans that are in use at the start of the segment, in order.
    pub fn feed_ranges(&self) -> Vec<KeyRange> {
        let mut ranges = catalog_ranges();
        ranges.extend(self.scope.table_ranges(&self.before));
        ranges
    }

    /// Returns the spans of a table or partition that are in use at the start of the segment. The earlier segments
    /// have their data up to then.
    pub fn continued_spans(&self, physical: TableId) -> Vec<SpanId> {
        let owner = self.before.owner_of(physical);
        let owner = owner
            .filter(|(database, table)| self.scope.has_table(self.before.name_case(), &database.name, table));
        owner.and_then(|(_, table)| table.physical_by_id(physical)).map(table_spans).unwrap_or_default()
    }

    fn database_name(&self, id: DatabaseId) -> Option<&str> {
        let name = self.databases.get(&id).or_else(|| Some(&self.before.database_by_id(id)?.info.name));
        name.map(String::as_str)
    }

    /// Adds the spans that these versions of catalog records define to the manifest, and returns the file of the
    /// versions that belong in the segment. They must be in file order, and follow the records of their databases
    /// unless those are older than the segment.
    ///
    /// # Errors
    ///
    /// Fails if a record cannot be decoded.
    pub fn add(&mut self, versions: Vec<ExportedVersion>, manifest: &mut Manifest) -> Result<Bytes> {
        let case = self.before.name_case();
        let scope = self.scope;
        let mut file = Writer::default();
        for ExportedVersion { key, commit_ts, value } in versions {
            let record = value.as_ref().map(|value| meta::change_from_record(&key, value)).transpose()?;
            let belongs = match record.flatten() {
                Some(CatalogChange::PutDatabase(info)) => {
                    scope.has_database(case, self.databases.entry(info.id).or_insert(info.name))
                }
                Some(CatalogChange::PutTable(database, table)) => {
                    let belongs =
                        self.database_name(database).is_some_and(|name| scope.has_table(case, name, &table));
                    for id in table_spans(&table).into_iter().filter(|_| belongs) {
                        let is_full =
                            !self.continued_spans(row::table_of_key(&span_range(&id).start)).contains(&id);
                        manifest.entry(id).or_insert(SpanBackup { is_full, ..SpanBackup::default() });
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
                    Some(id) => self.database_name(id).is_some_and(|name| scope.has_programs(case, name)),
                    None => !key.starts_with(meta::ACCOUNT_PREFIX),
                };
            if is_included && commit_ts.0 > self.segment.from {
                file.add(&key, commit_ts, value.as_deref().filter(|_| belongs));
            }
        }
        Ok(file.finish())
    }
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
