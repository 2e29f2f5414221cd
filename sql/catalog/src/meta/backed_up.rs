//! The records that a backup includes.

use std::sync::Arc;

use rutile_auth::Account;
use rutile_cluster::records::decode;
use rutile_error::Result;
use rutile_proto::codec;
use rutile_schema::model::{CatalogChange, DatabaseId};

use super::binlog::ENABLED_KEY;
use super::definitions::{decode_table, program_database};
use super::{
    ACCOUNT_PREFIX, BINDINGS_KEY, DATABASE_PREFIX, PROGRAM_PREFIX, RESOURCE_GROUPS_KEY, SPATIAL_SYSTEMS_KEY,
    TABLE_PREFIX, VARIABLES_KEY,
};

/// Key prefixes of the records included in a backup. Databases come before programs and tables.
pub const BACKUP_PREFIXES: [&[u8]; 9] = [
    RESOURCE_GROUPS_KEY,
    BINDINGS_KEY,
    DATABASE_PREFIX,
    VARIABLES_KEY,
    ENABLED_KEY,
    SPATIAL_SYSTEMS_KEY,
    PROGRAM_PREFIX,
    TABLE_PREFIX,
    ACCOUNT_PREFIX,
];

/// Key prefixes of the records of databases and tables.
pub const DEFINITION_PREFIXES: [&[u8]; 2] = [DATABASE_PREFIX, TABLE_PREFIX];

/// Returns the change that recreates a backed-up record, or `None` for any other key.
pub fn change_from_record(key: &[u8], value: &[u8]) -> Result<Option<CatalogChange>> {
    Ok(Some(match key.strip_prefix(TABLE_PREFIX).and_then(|mut ids| codec::decode_i64(&mut ids).ok()) {
        Some(database) => CatalogChange::PutTable(DatabaseId(database), Arc::new(decode_table(key, value)?)),
        None if key.starts_with(DATABASE_PREFIX) => CatalogChange::PutDatabase(decode(key, value)?),
        None if key.starts_with(PROGRAM_PREFIX) => {
            CatalogChange::PutProgram(program_database(key)?, decode(key, value)?)
        }
        None if key.starts_with(ACCOUNT_PREFIX) => {
            CatalogChange::PutAccount(Arc::new(Account::decode(value)?))
        }
        None if key == BINDINGS_KEY => CatalogChange::PutBindings(decode(key, value)?),
        None if key == RESOURCE_GROUPS_KEY => CatalogChange::PutResourceGroups(decode(key, value)?),
        None if key == VARIABLES_KEY => CatalogChange::PutVariables(decode(key, value)?),
        None if key == ENABLED_KEY => CatalogChange::SetBinlog(true),
        None if key == SPATIAL_SYSTEMS_KEY => CatalogChange::PutSpatialSystems(decode(key, value)?),
        None => return Ok(None),
    }))
}
