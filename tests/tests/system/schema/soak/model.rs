//! A writer's model of its own rows.

use std::collections::BTreeMap;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;

/// The parent table, the child table, and a table that is sometimes partitioned.
pub const TABLES: [&str; 3] = ["parents", "children", "divided"];
pub const PARENTS: usize = 0;
pub const CHILDREN: usize = 1;
/// Maximum number of rows per writer in each table.
pub const ROWS_MAX: [i64; 3] = [40, 1000, 300];
/// The columns that writers use. Other columns are added and dropped.
pub const COLUMNS: &str = "id, u, d, n, s, parent";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelRow {
    /// Unique across all rows.
    pub u: i64,
    /// Rarely equal in two rows.
    pub d: Option<i64>,
    pub n: i64,
    pub s: String,
    pub parent: Option<i64>,
}

/// A row's table and id.
pub type RowKey = (usize, i64);

/// The possible states of each row. There are several after an unknown outcome. `None` means that the row
/// does not exist.
#[derive(Clone, Default)]
pub struct Model(BTreeMap<RowKey, Vec<Option<ModelRow>>>);

impl Model {
    pub fn states(&self, key: RowKey) -> &[Option<ModelRow>] {
        self.0.get(&key).map_or(&[None], Vec::as_slice)
    }

    pub fn set(&mut self, key: RowKey, row: Option<ModelRow>) {
        match row {
            None => self.0.remove(&key),
            Some(row) => self.0.insert(key, vec![Some(row)]),
        };
    }

    /// Merges in the possible states from `other`.
    pub fn union_with(&mut self, other: &Model) {
        let keys: Vec<RowKey> = self.0.keys().chain(other.0.keys()).copied().collect();
        for key in keys {
            let mut states = self.states(key).to_vec();
            let new_states = other.states(key).iter().filter(|state| !states.contains(state));
            let new_states: Vec<_> = new_states.cloned().collect();
            states.extend(new_states);
            self.0.insert(key, states);
        }
    }

    /// Returns a row whose actual state the model rules out, with a description of the mismatch.
    pub fn contradiction(&self, table: usize, actual: &BTreeMap<i64, ModelRow>) -> Option<(i64, String)> {
        let model_ids = self.0.range((table, i64::MIN)..=(table, i64::MAX)).map(|(key, _)| key.1);
        model_ids.chain(actual.keys().copied()).find_map(|id| {
            let row = actual.get(&id).cloned();
            let states = self.states((table, id));
            (!states.contains(&row)).then(|| (id, format!("row {id} is {row:?} and not {states:?}")))
        })
    }
}

pub async fn create(conn: &mut Conn) -> anyhow::Result<()> {
    conn.query_drop("CREATE DATABASE IF NOT EXISTS test").await?;
    for table in TABLES {
        let columns = "id BIGINT NOT NULL PRIMARY KEY, w INT NOT NULL, u BIGINT NOT NULL, d BIGINT, \
                       n BIGINT NOT NULL, s VARCHAR(250) NOT NULL, parent BIGINT";
        conn.query_drop(format!("CREATE TABLE test.{table} ({columns})")).await?;
    }
    Ok(())
}
