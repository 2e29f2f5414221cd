//! Invariants that the tables must satisfy while no DDL is running.

use std::time::{Duration, Instant};

use super::changes::{definition, unfinished_jobs};
use super::client::SoakClient;
use super::model::{CHILDREN, PARENTS, TABLES};

/// Time allowed for all jobs to finish, including those that fail over from dead servers.
const JOBS_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits until no job is running, then checks all invariants.
pub async fn check(client: &mut SoakClient) {
    let soak = client.soak.clone();
    let _ddl_guard = soak.ddl_lock.write().await;
    let start = Instant::now();
    loop {
        let jobs = unfinished_jobs(client, "%").await;
        if jobs.is_empty() || soak.has_failed() {
            break;
        }
        if start.elapsed() > JOBS_TIMEOUT {
            return soak.report_violation(format!("jobs {jobs:?} did not finish"));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let waited = start.elapsed().as_secs_f64();
    for (table_index, table) in TABLES.iter().enumerate() {
        client.query_with_retry::<mysql_async::Row>(&format!("ADMIN CHECK TABLE {table}")).await;
        let Some(create_table) = definition(client, table).await else { continue };
        for (marker, query) in [
            ("", "SELECT u, COUNT(*) FROM {} GROUP BY u HAVING COUNT(*) > 1"),
            ("", "SELECT id, COUNT(*) FROM {} GROUP BY id HAVING COUNT(*) > 1"),
            ("KEY `ud`", "SELECT d, COUNT(*) FROM {} WHERE d + 0 > 0 GROUP BY d HAVING COUNT(*) > 1"),
            ("`x` int", "SELECT id, x FROM {} WHERE x <> 5"),
            ("`y` varchar", "SELECT id, 0 FROM {} WHERE COALESCE(y, '') <> 'y'"),
            ("`g` bigint", "SELECT id, g FROM {} WHERE COALESCE(g, -1) - n <> w"),
            ("`h` bigint", "SELECT id, h FROM {} WHERE COALESCE(h, -1) - n <> n * 2"),
        ] {
            if !create_table.contains(marker) {
                continue;
            }
            let query = query.replace("{}", table);
            let bad_rows = client.query_with_retry::<(i64, i64)>(&query).await;
            if !bad_rows.is_empty() {
                soak.report_violation(format!("{query}: {bad_rows:?}\n{create_table}"));
            }
        }
        if table_index == CHILDREN && create_table.contains("CONSTRAINT `f`") {
            let parents = TABLES[PARENTS];
            let query = format!(
                "SELECT c.id, c.parent FROM {table} c LEFT JOIN {parents} p ON c.parent = p.id \
                 WHERE c.parent IS NOT NULL AND p.id IS NULL"
            );
            let orphans = client.query_with_retry::<(i64, i64)>(&query).await;
            if !orphans.is_empty() {
                soak.report_violation(format!("children without parents: {orphans:?}"));
            }
        }
    }
    soak.log(&format!(
        "all checked; jobs ended after {waited:.2} s, checks took {:.2} s",
        start.elapsed().as_secs_f64() - waited
    ));
}
