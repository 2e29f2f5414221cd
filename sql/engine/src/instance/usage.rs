//! The recent use of each database and table by this server's sessions, from which PD finds their homes.

use ahash::AHashMap;
use rutile_monitor::status::RecentUses;
use rutile_schema::model::{DatabaseId, InfoSchema, TableId};

/// Number of statements from which a connection counts as busy.
pub const BUSY_STATEMENTS_MIN: u64 = 3;

/// The use of a database or table in some period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UseCount {
    /// The number of statements, each counted once for every index that it has used.
    pub statements: u64,
    /// The number of open connections that have each run `BUSY_STATEMENTS_MIN` of them.
    pub busy_connections: u64,
}

impl UseCount {
    fn add(&mut self, statements: u64, is_one_connection: bool) {
        self.statements += statements;
        self.busy_connections += u64::from(is_one_connection && statements >= BUSY_STATEMENTS_MIN);
    }
}

/// The use of all databases in some period.
#[derive(Debug, Default)]
pub struct UseCounts {
    pub databases: AHashMap<DatabaseId, UseCount>,
    /// The tables and partitions, each with its database.
    pub tables: AHashMap<(DatabaseId, TableId), UseCount>,
}

impl UseCounts {
    /// Adds the uses of one open connection, or else those of all that have ended.
    pub(super) fn add(&mut self, uses: &RecentUses, is_one_connection: bool, schema: &InfoSchema) {
        let mut by_database: AHashMap<DatabaseId, u64> = AHashMap::new();
        for (table, statements) in uses {
            let Some((database, _)) = schema.owner_of(TableId(*table)) else { continue };
            *by_database.entry(database.id).or_default() += statements;
            self.tables
                .entry((database.id, TableId(*table)))
                .or_default()
                .add(*statements, is_one_connection);
        }
        for (database, statements) in by_database {
            self.databases.entry(database).or_default().add(statements, is_one_connection);
        }
    }
}
