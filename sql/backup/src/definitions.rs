//! Catalog backup: selects the catalog records to back up and derives the spans that they define.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use rutile_catalog::meta;
use rutile_cluster::auto_increment::sequence;
use rutile_cluster::records;
use rutile_error::Result;
use rutile_proto::export::{ExportedVersion, Writer};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::ExportRequest;
use rutile_proto::kvrpcpb::export_request::Content;
use rutile_schema::model::variables::StoredVariables;
use rutile_schema::model::{CatalogChange, DatabaseId, InfoSchema, TableId, TableInfo, TableKind};
use rutile_schema::table::{index, row};

use super::scope::BackupScope;
use super::segment::{Manifest, Segment, SpanBackup, SpanId};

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

/// Returns the key ranges of the catalog records in a backup, in order. Databases come before programs and
/// tables.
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

    /// Returns key ranges that cover the catalog and all spans that are in use at the start of the segment,
    /// in order.
    pub fn feed_ranges(&self) -> Vec<KeyRange> {
        let mut ranges = catalog_ranges();
        ranges.extend(self.scope.table_ranges(&self.before));
        ranges
    }

    /// Returns the spans of a table or partition that are in use at the start of the segment. The earlier
    /// segments have their data up to then.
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

    /// Adds the spans that these versions of catalog records define to the manifest, and returns the file of
    /// the versions that belong in the segment. They must be in file order, and follow the records of their
    /// databases unless the database records are older than the segment.
    ///
    /// # Errors
    ///
    /// Fails if a record cannot be decoded.
    pub fn add(&mut self, versions: Vec<ExportedVersion>, manifest: &mut Manifest) -> Result<Bytes> {
        let case = self.before.name_case();
        let scope = self.scope;
        let mut file = Writer::default();
        for ExportedVersion { key, commit_ts, mut value } in versions {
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
                // A restore of any scope compares the settings. The rest of the record stays out, because
                // a replication job has the password of its source.
                Some(CatalogChange::PutVariables(variables)) => {
                    let StoredVariables { active, pending, system_time_zone, .. } =
                        Arc::unwrap_or_clone(variables);
                    let settings =
                        StoredVariables { active, pending, system_time_zone, ..StoredVariables::default() };
                    value = Some(records::encode(&settings)?.into());
                    true
                }
                Some(CatalogChange::SetBinlog(_)) => true,
                Some(CatalogChange::PutProgram(..) | CatalogChange::PutSpatialSystems(_)) | None => true,
                Some(_) => scope.is_everything(),
            };
            // The key of an account or program contains its name, so omit those outside the scope. A table
            // renamed out of the scope is recorded as dropped.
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

#[cfg(test)]
mod tests {
    use rutile_parser::NameCase;
    use rutile_proto::export;
    use rutile_proto::ids::Timestamp;
    use rutile_schema::model::replica::{Password, ReplicaJob};

    use super::*;

    #[test]
    fn backup_has_the_settings_without_the_password_of_a_source() {
        let job = ReplicaJob { password: Password("hunter2".to_owned()), ..ReplicaJob::default() };
        let mut variables = StoredVariables { replica: Some(job), ..StoredVariables::default() };
        variables.set("time_zone", Some("+05:45".to_owned()));
        let value = Some(records::encode(&variables).unwrap().into());
        let version = ExportedVersion { key: Bytes::from_static(b"m/f"), commit_ts: Timestamp(1), value };
        let case = NameCase::Insensitive;
        let scope = BackupScope::single(case, "shop", None);
        let segment = Segment { from: 0, to: 2, is_log: false };
        let mut plan = SegmentPlan::new(&scope, segment, InfoSchema::empty(case));
        let file = plan.add(vec![version], &mut Manifest::new()).unwrap();
        let stored = export::read(&file).unwrap().remove(0).value.unwrap();
        let stored = String::from_utf8_lossy(&stored);
        assert!(stored.contains("+05:45") && !stored.contains("hunter2"), "{stored}");
    }
}
