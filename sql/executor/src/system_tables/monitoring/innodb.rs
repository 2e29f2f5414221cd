//! `INNODB_TABLES`, `INNODB_INDEXES` and `INNODB_METRICS`.

use rutile_expr::types::Datum;

use super::NamedRow;
use crate::system_tables::{string, uint};
use rutile_catalog::model::TableKind;
use rutile_planner::context::{StatementContext, VariableScope};

/// InnoDB counts the columns `DB_ROW_ID`, `DB_TRX_ID` and `DB_ROLL_PTR` in `N_COLS`.
const HIDDEN_COLUMNS: usize = 3;

/// The name, subsystem and type of each metric, and the status variable that holds its value.
const METRICS: [(&str, &str, &str, &str); 10] = [
    ("lock_deadlocks", "lock", "counter", "Rutile_deadlocks"),
    ("lock_timeouts", "lock", "counter", "Rutile_lock_wait_timeouts"),
    ("lock_row_lock_current_waits", "lock", "value", "Innodb_row_lock_current_waits"),
    ("lock_row_lock_time", "lock", "status_counter", "Innodb_row_lock_time"),
    ("lock_row_lock_time_max", "lock", "value", "Innodb_row_lock_time_max"),
    ("lock_row_lock_waits", "lock", "status_counter", "Innodb_row_lock_waits"),
    ("dml_reads", "dml", "status_counter", "Innodb_rows_read"),
    ("dml_inserts", "dml", "status_counter", "Innodb_rows_inserted"),
    ("dml_deletes", "dml", "status_counter", "Innodb_rows_deleted"),
    ("dml_updates", "dml", "status_counter", "Innodb_rows_updated"),
];

/// Returns the rows of `INNODB_TABLES`.
pub fn tables(ctx: &StatementContext) -> Vec<NamedRow> {
    let tables = ctx.schema.all_tables().filter(|(_, table)| table.kind == TableKind::Base);
    let rows = tables.map(|(database, table)| {
        vec![
            ("TABLE_ID", uint(table.id.0 as u64)),
            ("NAME", string(format!("{}/{}", database.name, table.name))),
            ("N_COLS", Datum::Int((table.columns.len() + HIDDEN_COLUMNS) as i64)),
            ("ROW_FORMAT", string("Dynamic")),
        ]
    });
    rows.collect()
}

/// Returns the rows of `INNODB_INDEXES`. An index id is unique only within its table.
pub fn indexes(ctx: &StatementContext) -> Vec<NamedRow> {
    let mut rows = Vec::new();
    for (_, table) in ctx.schema.all_tables() {
        for index in table.indexes.iter().filter(|index| index.state.is_public()) {
            rows.push(vec![
                ("INDEX_ID", uint(index.id.0 as u64)),
                ("NAME", string(&index.name)),
                ("TABLE_ID", uint(table.id.0 as u64)),
                ("TYPE", Datum::Int(i64::from(table.is_clustered(index)) + 2 * i64::from(index.unique))),
                ("N_FIELDS", Datum::Int(index.columns.len() as i64)),
            ]);
        }
    }
    rows
}

/// Returns the rows of `INNODB_METRICS`.
pub fn metrics(ctx: &StatementContext) -> Vec<NamedRow> {
    let status = ctx.environment.status(VariableScope::Global);
    let rows = METRICS.into_iter().filter_map(|(name, subsystem, kind, variable)| {
        let count: i64 = status.iter().find(|(other, _)| other == variable)?.1.parse().ok()?;
        Some(vec![
            ("NAME", string(name)),
            ("SUBSYSTEM", string(subsystem)),
            ("COUNT", Datum::Int(count)),
            ("COUNT_RESET", Datum::Int(count)),
            ("STATUS", string("enabled")),
            ("TYPE", string(kind)),
            ("COMMENT", string(format!("The value of the status variable {variable}"))),
        ])
    });
    rows.collect()
}
