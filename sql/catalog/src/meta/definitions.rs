//! The records of databases, tables and stored programs.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use rutile_base::Reservation;
use rutile_client::{ScanOptions, Snapshot};
use rutile_cluster::records::{decode, encode, id_at, id_key};
use rutile_error::{Error, Result};
use rutile_parser::NameCase;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{DatabaseId, DatabaseInfo, ProgramKey, StoredProgram, TableId, TableInfo};

use super::{
    DATABASE_PREFIX, Meta, OLD_MARKERS, PROGRAM_PREFIX, TABLE_PREFIX, compute, latest_version, name_case,
    records,
};

/// A fully loaded schema version.
pub struct LoadedSchema {
    pub version: i64,
    pub name_case: NameCase,
    pub databases: Vec<(DatabaseInfo, Vec<TableInfo>)>,
}

/// Returns the key of a table's definition.
pub fn table_key(database: DatabaseId, table: TableId) -> Vec<u8> {
    id_key(TABLE_PREFIX, &[database.0, table.0])
}

pub(super) fn decode_table(key: &[u8], value: &[u8]) -> Result<TableInfo> {
    if OLD_MARKERS.iter().any(|marker| value.starts_with(marker)) {
        return Err(Error::OldData { subject: "The definition of a table".to_owned() });
    }
    decode(key, value).map(TableInfo::shared)
}

/// Loads all databases and tables from one snapshot.
///
/// # Errors
///
/// Fails if a read fails, a record is corrupt, or a table has no database.
pub fn load(snapshot: &Snapshot) -> BoxFuture<'_, Result<LoadedSchema>> {
    Box::pin(async move { load_charged(snapshot, &mut Reservation::unlimited()).await })
}

/// Like [`load`], but adds the memory of the tables to `reservation` as they are read.
pub(crate) fn load_charged<'a>(
    snapshot: &'a Snapshot,
    reservation: &'a mut Reservation,
) -> BoxFuture<'a, Result<LoadedSchema>> {
    Box::pin(async move {
        let version = latest_version(snapshot).await?;
        let databases =
            snapshot.scan(KeyRange::prefix(DATABASE_PREFIX), ScanOptions::default()).collect().await?;
        let mut loaded: Vec<(DatabaseInfo, Vec<TableInfo>)> = Vec::with_capacity(databases.len());
        let mut positions: HashMap<i64, usize> = HashMap::new();
        for pair in &databases {
            let info: DatabaseInfo = decode(&pair.key, &pair.value)?;
            positions.insert(info.id.0, loaded.len());
            loaded.push((info, Vec::new()));
        }
        let mut scanner = snapshot.scan(KeyRange::prefix(TABLE_PREFIX), ScanOptions::default());
        while let Some(page) = scanner.next_page().await? {
            let decode_page = move || -> Result<Vec<(i64, TableInfo)>> {
                let mut tables = Vec::with_capacity(page.len());
                for pair in &page {
                    tables
                        .push((id_at(&pair.key, TABLE_PREFIX.len())?, decode_table(&pair.key, &pair.value)?));
                }
                Ok(tables)
            };
            for (database, table) in compute(decode_page).await? {
                reservation.grow(table.definition_bytes())?;
                match positions.get(&database) {
                    Some(position) => loaded[*position].1.push(table),
                    None => {
                        return Err(Error::internal(format!("table {} belongs to no database", table.name)));
                    }
                }
            }
        }
        let name_case = name_case::read(snapshot).await?.unwrap_or_default();
        Ok(LoadedSchema { version, name_case, databases: loaded })
    })
}

/// Reads the records of these databases. A dropped database yields `None`.
pub async fn get_databases(
    snapshot: &Snapshot,
    databases: impl Iterator<Item = DatabaseId>,
) -> Result<Vec<(DatabaseId, Option<DatabaseInfo>)>> {
    records(snapshot, databases.map(|id| (id, id_key(DATABASE_PREFIX, &[id.0])))).await
}

/// Reads the records of these tables. A dropped table yields `None`.
pub async fn get_tables(
    snapshot: &Snapshot,
    tables: Vec<(DatabaseId, TableId)>,
) -> Result<Vec<((DatabaseId, TableId), Option<TableInfo>)>> {
    let key = |(database, table): (DatabaseId, TableId)| id_key(TABLE_PREFIX, &[database.0, table.0]);
    records(snapshot, tables.into_iter().map(|ids| (ids, key(ids)))).await
}

pub(super) fn program_key(key: &ProgramKey) -> Vec<u8> {
    [&id_key(PROGRAM_PREFIX, &[key.database.0]), &key.kind.name().as_bytes()[..1], key.name.as_bytes()]
        .concat()
}

/// Returns the database of a procedure, function or event from its key, or `None` for any other key.
pub fn database_of_program(key: &[u8]) -> Option<DatabaseId> {
    key.starts_with(PROGRAM_PREFIX).then(|| program_database(key).ok()).flatten()
}

pub(super) fn program_database(key: &[u8]) -> Result<DatabaseId> {
    id_at(key, PROGRAM_PREFIX.len()).map(DatabaseId)
}

/// Returns the tables and programs of a database.
pub(super) async fn contents(
    snapshot: &Snapshot,
    database: DatabaseId,
) -> Result<(Vec<TableId>, Vec<ProgramKey>)> {
    let mut tables = Vec::new();
    let mut programs = Vec::new();
    let prefix = id_key(TABLE_PREFIX, &[database.0]);
    let options = ScanOptions { key_only: true, ..ScanOptions::default() };
    for pair in snapshot.scan(KeyRange::prefix(&prefix), options).collect().await? {
        tables.push(TableId(id_at(&pair.key, prefix.len())?));
    }
    let prefix = id_key(PROGRAM_PREFIX, &[database.0]);
    for_each_program(snapshot, &prefix, |_, program| {
        programs.push(ProgramKey::new(database, program.kind(), &program.name));
        Ok(())
    })
    .await?;
    Ok((tables, programs))
}

/// Reads the records of these procedures, functions and events. A dropped program yields `None`.
pub async fn get_programs(
    snapshot: &Snapshot,
    keys: Vec<ProgramKey>,
) -> Result<Vec<(ProgramKey, Option<Arc<StoredProgram>>)>> {
    let with_record_key = |key: ProgramKey| (program_key(&key), key);
    records(snapshot, keys.into_iter().map(with_record_key).map(|(record, key)| (key, record))).await
}

/// Loads all procedures, functions and events, with their databases, and adds their memory to `reservation`.
pub(crate) async fn programs(
    snapshot: &Snapshot,
    reservation: &mut Reservation,
) -> Result<Vec<(DatabaseId, Arc<StoredProgram>)>> {
    let mut programs = Vec::new();
    for_each_program(snapshot, PROGRAM_PREFIX, |database, program| {
        reservation.grow(program.definition_bytes())?;
        programs.push((database, Arc::new(program)));
        Ok(())
    })
    .await?;
    Ok(programs)
}

/// Visits the programs whose keys start with `prefix`, holding only one page of them at a time.
pub(super) async fn for_each_program(
    snapshot: &Snapshot,
    prefix: &[u8],
    mut visit: impl FnMut(DatabaseId, StoredProgram) -> Result<()>,
) -> Result<()> {
    let mut scanner = snapshot.scan(KeyRange::prefix(prefix), ScanOptions::default());
    while let Some(page) = scanner.next_page().await? {
        for pair in page {
            visit(program_database(&pair.key)?, decode(&pair.key, &pair.value)?)?;
        }
    }
    Ok(())
}

impl Meta<'_> {
    pub fn put_database(&self, info: &DatabaseInfo) -> Result<()> {
        Ok(self.txn.put(id_key(DATABASE_PREFIX, &[info.id.0]), encode(info)?)?)
    }

    pub fn delete_database(&self, id: DatabaseId) -> Result<()> {
        Ok(self.txn.delete(id_key(DATABASE_PREFIX, &[id.0]))?)
    }

    pub fn put_table(&self, database: DatabaseId, table: &TableInfo) -> Result<()> {
        Ok(self.txn.put(table_key(database, table.id), encode(table)?)?)
    }

    pub fn delete_table(&self, database: DatabaseId, table: TableId) -> Result<()> {
        Ok(self.txn.delete(table_key(database, table))?)
    }

    /// Writes a procedure, function or event.
    pub fn put_program(&self, database: DatabaseId, program: &StoredProgram) -> Result<()> {
        let key = ProgramKey::new(database, program.kind(), &program.name);
        Ok(self.txn.put(program_key(&key), encode(program)?)?)
    }

    /// Deletes a procedure, function or event.
    pub fn delete_program(&self, key: &ProgramKey) -> Result<()> {
        Ok(self.txn.delete(program_key(key))?)
    }
}
