//! Random schema changes to the tables of the bank, counter and foreign key workloads.

use rand::seq::IndexedRandom;
use rutile_tests::cluster::sql::StatementFailure;

use super::{WorkloadClient, WorkloadContext};

/// The tables, each with a column to index.
const TABLES: [(&str, &str); 6] = [
    ("accounts", "balance"),
    ("ledger", "target"),
    ("counters", "parent"),
    ("parents", "n"),
    ("families", "id"),
    ("members", "family"),
];

/// The new column is invisible, so the statements of the workloads stay valid. Many of these changes fail,
/// because the table has or lacks that column or the index.
const CHANGES: [&str; 10] = [
    "ADD note INT NOT NULL DEFAULT 1 INVISIBLE",
    "MODIFY note VARCHAR(20) NOT NULL DEFAULT '1' INVISIBLE",
    "MODIFY note INT NOT NULL DEFAULT 1 INVISIBLE",
    "DROP note",
    "ADD INDEX extra (COLUMN)",
    "ADD UNIQUE extra (COLUMN, id)",
    "ADD INDEX other (COLUMN), DROP INDEX extra",
    "DROP INDEX other",
    "DROP INDEX extra",
    "ADD CONSTRAINT CHECK (id IS NOT NULL)",
];

/// Changes tables until the workload stops.
pub async fn change(mut client: WorkloadClient) {
    while client.proceed().await {
        let (table, column) = TABLES.choose(&mut client.rng).expect("there are tables");
        let change = CHANGES.choose(&mut client.rng).expect("there are changes").replace("COLUMN", column);
        let result = client.session.change(&format!("ALTER TABLE {table} {change}"), ()).await;
        client.record(&result);
        if result.is_ok() {
            client.pause(0..1000).await;
        }
    }
}

/// Returns the tables whose indexes disagree with their rows.
pub async fn check(clients: &WorkloadContext) -> Vec<String> {
    let mut violations = Vec::new();
    for (table, _) in TABLES {
        if let Err(failure @ StatementFailure::Rejected(..)) =
            clients.session().change(&format!("ADMIN CHECK TABLE {table}"), ()).await
        {
            violations.push(format!("{table}: {failure}"));
        }
    }
    violations
}
