//! Continuously alters tables, and pauses, resumes and cancels the resulting DDL jobs.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rutile_tests::session::StatementFailure;

use super::client::SoakClient;
use super::model::{CHILDREN, PARENTS, TABLES};

/// A schema element that can be added to and removed from a table.
struct SchemaFeature {
    /// Text that SHOW CREATE TABLE contains while the table has the feature.
    marker: &'static str,
    /// Text that SHOW CREATE TABLE must contain for the feature to apply.
    requires: &'static str,
    add: &'static str,
    drop: &'static str,
}

const fn feature(marker: &'static str, add: &'static str, drop: &'static str) -> SchemaFeature {
    SchemaFeature { marker, requires: "", add, drop }
}

const COMMON: [SchemaFeature; 12] = [
    feature("KEY `n`", "ADD INDEX n (n)", "DROP INDEX n"),
    feature("KEY `ws`", "ADD INDEX ws (w, s(20), n)", "DROP INDEX ws"),
    feature("KEY `e`", "ADD INDEX e ((n * 2 + w))", "DROP INDEX e"),
    feature("`x` int", "ADD COLUMN x INT NOT NULL DEFAULT 5", "DROP COLUMN x"),
    feature("`y` varchar", "ADD COLUMN y VARCHAR(20) DEFAULT 'y' FIRST", "DROP COLUMN y"),
    feature("`g` bigint", "ADD COLUMN g BIGINT AS (n + w) VIRTUAL", "DROP COLUMN g"),
    feature("`h` bigint", "ADD COLUMN h BIGINT AS (n * 3) STORED, ADD INDEX h (h)", "DROP COLUMN h"),
    feature("CONSTRAINT `k`", "ADD CONSTRAINT k CHECK (n >= 0)", "DROP CHECK k"),
    feature("`d` int", "MODIFY d INT", "MODIFY d BIGINT"),
    feature("`u` int", "MODIFY u INT NOT NULL", "MODIFY u BIGINT NOT NULL"),
    feature("`s` varchar(300)", "MODIFY s VARCHAR(300) NOT NULL", "MODIFY s VARCHAR(250) NOT NULL"),
    feature(
        "latin1",
        "MODIFY s VARCHAR(250) CHARACTER SET latin1 NOT NULL",
        "MODIFY s VARCHAR(250) NOT NULL",
    ),
];

/// Features for tables that are never partitioned.
const UNPARTITIONED: [SchemaFeature; 3] = [
    feature("KEY `u`", "ADD UNIQUE u (u)", "DROP INDEX u"),
    feature("KEY `ud`", "ADD UNIQUE ud (d)", "DROP INDEX ud"),
    feature(
        "PRIMARY KEY (`u`)",
        "DROP PRIMARY KEY, ADD PRIMARY KEY (u), ADD UNIQUE uid (id)",
        "DROP PRIMARY KEY, ADD PRIMARY KEY (id), DROP INDEX uid",
    ),
];

const FOREIGN: SchemaFeature = feature(
    "CONSTRAINT `f`",
    "ADD CONSTRAINT f FOREIGN KEY (parent) REFERENCES parents (id)",
    "DROP FOREIGN KEY f",
);

/// Partition clauses. Each must be the only clause in its statement.
const PARTITIONS: [SchemaFeature; 7] = [
    feature(
        "PARTITION BY",
        "PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (900), PARTITION top VALUES LESS THAN (1000000))",
        "REMOVE PARTITIONING",
    ),
    feature("PARTITION BY", "PARTITION BY HASH (id) PARTITIONS 4", "PARTITION BY KEY (id) PARTITIONS 3"),
    SchemaFeature {
        marker: "PARTITIONS 6",
        requires: "PARTITION BY HASH",
        add: "ADD PARTITION PARTITIONS 2",
        drop: "COALESCE PARTITION 2",
    },
    SchemaFeature {
        marker: "PARTITION extra",
        requires: "PARTITION BY RANGE",
        add: "ADD PARTITION (PARTITION extra VALUES LESS THAN (2000000))",
        drop: "DROP PARTITION extra",
    },
    SPLIT,
    SPLIT,
    SchemaFeature { marker: "PARTITION extra", requires: "PARTITION extra", add: "", drop: EXCHANGE },
];

const SPLIT: SchemaFeature = SchemaFeature {
    marker: "PARTITION p1",
    requires: "PARTITION BY RANGE",
    add: "REORGANIZE PARTITION p0 INTO (PARTITION p0 VALUES LESS THAN (400), PARTITION p1 VALUES LESS THAN (900))",
    drop: "REORGANIZE PARTITION p0, p1 INTO (PARTITION p0 VALUES LESS THAN (900))",
};
const EXCHANGE: &str = "EXCHANGE PARTITION extra WITH TABLE aside";

/// Alters one table until the DDL phase ends.
pub async fn change(mut client: SoakClient, table: usize, mut rng: StdRng) {
    let soak = client.soak.clone();
    while soak.should_run_ddl() {
        let changing = soak.ddl_lock.read().await;
        let name = TABLES[table];
        let Some(create_table) = definition(&mut client, name).await else { continue };
        let clauses = choose(&create_table, table, &mut rng);
        if clauses == EXCHANGE {
            exchange(&mut client, name, &create_table).await;
        } else if !clauses.is_empty() {
            alter(&mut client, name, &create_table, &clauses).await;
        }
        drop(changing);
        if rng.random_bool(0.1) {
            client.switch_to(rng.random_range(0..3));
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..500))).await;
    }
}

/// Returns the table's SHOW CREATE TABLE output.
pub async fn definition(client: &mut SoakClient, table: &str) -> Option<String> {
    let result = client.query::<(String, String)>(&format!("SHOW CREATE TABLE {table}")).await;
    result.ok().and_then(|(rows, _)| Some(rows.into_iter().next()?.1))
}

/// Chooses one or two clauses for an ALTER TABLE.
fn choose(create_table: &str, table: usize, rng: &mut StdRng) -> String {
    let clause = |feature: &SchemaFeature| match (
        create_table.contains(feature.requires),
        create_table.contains(feature.marker),
    ) {
        (false, _) => "",
        (true, false) => feature.add,
        (true, true) => feature.drop,
    };
    if table != PARENTS && table != CHILDREN && rng.random_bool(0.5) {
        return clause(PARTITIONS.choose(rng).expect("PARTITIONS is not empty")).to_owned();
    }
    let mut features: Vec<&SchemaFeature> = COMMON.iter().collect();
    match table {
        PARENTS => features.extend(&UNPARTITIONED),
        CHILDREN => features.extend(UNPARTITIONED.iter().chain([&FOREIGN, &FOREIGN, &FOREIGN])),
        _ => {}
    }
    let count = if rng.random_bool(0.3) { 2 } else { 1 };
    let chosen: Vec<&str> = features.sample(rng, count).map(|feature| clause(feature)).collect();
    // The same column cannot be changed twice.
    if chosen.iter().filter(|clause| clause.contains(" s VARCHAR")).count() > 1 {
        return String::new();
    }
    let chosen: Vec<&str> = chosen.into_iter().filter(|clause| !clause.is_empty()).collect();
    chosen.join(", ")
}

/// Alters a table whose most recently read definition is `create_table`. Returns whether the ALTER succeeded.
async fn alter(client: &mut SoakClient, table: &str, create_table: &str, clauses: &str) -> bool {
    let soak = client.soak.clone();
    let start = std::time::Instant::now();
    let result = client.run(&format!("ALTER TABLE {table} {clauses}")).await;
    let elapsed = start.elapsed().as_secs_f64();
    let verb = clauses.split([' ', '(']).take(2).collect::<Vec<_>>().join(" ");
    match &result {
        Ok(_) => {
            soak.count(&format!("change done: {verb}"));
            soak.log(&format!("{table}: {clauses}: {elapsed:.2} s"));
        }
        Err(StatementFailure::Rejected(code, message)) => {
            soak.count(&format!("change rejected with {code}: {verb}"));
            soak.log(&format!("{table}: {clauses}: {elapsed:.2} s: {code}: {message}"));
            let is_expected = match code {
                // Timed out or cancelled.
                1205 | 1317 | 8214 => true,
                // The victim of a deadlock with another change, or its server has stalled and lost its
                // metadata locks.
                1213 => true,
                1062 => message.contains(".ud'"),
                1452 => clauses.contains("FOREIGN KEY"),
                // Rows added by an exchange have outlived their partition.
                1526 if clauses.starts_with("PARTITION BY RANGE") && message.contains("value 150000") => {
                    let _ = client.run(&format!("DELETE FROM {table} WHERE w = -1")).await;
                    true
                }
                // The object already exists or is missing, because an earlier job continued after its client
                // lost the connection.
                1060 | 1061 | 1068 | 1091 | 1505..=1520 | 1826 | 3821 | 3822 => true,
                // Also expected if the partitioning has changed since the clauses were chosen.
                1480 | 1492 | 1493 | 1735 | 1736 => {
                    definition(client, table).await.is_none_or(|now| now != create_table)
                }
                _ => false,
            };
            if !is_expected {
                soak.report_violation(format!("ALTER TABLE {table} {clauses}: {code}: {message}"));
            }
        }
        Err(failure) => {
            soak.count(&format!("change unknown: {verb}"));
            soak.log(&format!("{table}: {clauses}: {elapsed:.2} s: {failure}"));
        }
    }
    result.is_ok()
}

/// Exchanges a partition with another table whose rows belong to no writer.
async fn exchange(client: &mut SoakClient, table: &str, create_table: &str) {
    const ROWS: i64 = 5;
    if !alter(client, table, create_table, "TRUNCATE PARTITION extra").await {
        return;
    }
    let values: Vec<String> = (0..ROWS).map(|id| format!("({0}, -1, {0}, 1, 's')", 1_500_000 + id)).collect();
    for statement in [
        "DROP TABLE IF EXISTS aside".to_owned(),
        format!("CREATE TABLE aside LIKE {table}"),
        "ALTER TABLE aside REMOVE PARTITIONING".to_owned(),
        format!("INSERT INTO aside (id, w, u, n, s) VALUES {}", values.join(", ")),
    ] {
        match client.run(&statement).await {
            Ok(_) => {}
            Err(StatementFailure::Rejected(code, text)) => {
                return client.soak.report_violation(format!("{statement}: {code}: {text}"));
            }
            Err(_) => return,
        }
    }
    if !alter(client, table, create_table, EXCHANGE).await {
        return;
    }
    for (table, rows) in [(table, ROWS), ("aside", 0)] {
        let query = format!("SELECT COUNT(*) FROM {table} WHERE w = -1");
        if let Ok((counts, _)) = client.query::<i64>(&query).await
            && counts != [rows]
        {
            client.soak.report_violation(format!("{query}: {counts:?} and not {rows}"));
        }
    }
}

/// Pauses, resumes and cancels jobs until the DDL phase ends.
pub async fn interfere(mut client: SoakClient, mut rng: StdRng) {
    let soak = client.soak.clone();
    while soak.should_run_ddl() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..5000))).await;
        let jobs = unfinished_jobs(&mut client, "%").await;
        let Some(id) = jobs.choose(&mut rng) else { continue };
        if rng.random_bool(0.2) {
            control_job(&mut client, "CANCEL", *id).await;
        } else if control_job(&mut client, "PAUSE", *id).await {
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..3000))).await;
            while !control_job(&mut client, "RESUME", *id).await
                && unfinished_jobs(&mut client, "%").await.contains(id)
            {}
        }
    }
}

/// Returns the ids of unfinished jobs on tables whose name matches the LIKE pattern `table`.
pub async fn unfinished_jobs(client: &mut SoakClient, table: &str) -> Vec<u64> {
    let query = format!("ADMIN SHOW DDL JOBS WHERE TABLE_NAME LIKE '{table}'");
    let rows = client.query_with_retry::<mysql_async::Row>(&query).await;
    let is_finished = |state: &str| matches!(state, "synced" | "cancelled" | "rollback done");
    let job = |row: mysql_async::Row| Some((row.get::<u64, _>("JOB_ID")?, row.get::<String, _>("STATE")?));
    rows.into_iter().filter_map(job).filter(|(_, state)| !is_finished(state)).map(|(id, _)| id).collect()
}

async fn control_job(client: &mut SoakClient, verb: &str, job: u64) -> bool {
    let statement = format!("ADMIN {verb} DDL JOBS {job}");
    match client.run(&statement).await {
        Ok(_) => {
            client.soak.count(&format!("job control: {verb}"));
            client.soak.log(&statement);
            true
        }
        Err(StatementFailure::Rejected(code, text)) => {
            // The job has finished, is too far along, or was not paused.
            if !matches!(code, 8224..=8226 | 8260 | 8261) {
                client.soak.report_violation(format!("{statement}: {code}: {text}"));
            }
            false
        }
        Err(_) => false,
    }
}
