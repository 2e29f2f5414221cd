//! Foreign key workload: clients add and delete parents, and add children to them. No child may outlive its
//! parent.

use rand::RngExt;
use rutile_tests::cluster::sql::StatementFailure;

use super::{Table, WorkloadClient, WorkloadContext, query_with_retry};

/// Few parents, so that the clients often meet at the same one.
const FAMILIES: i64 = 6;

pub const TABLES: [Table; 2] = [
    Table::empty("families", "(id BIGINT PRIMARY KEY)"),
    Table::empty(
        "members",
        "(id BIGINT PRIMARY KEY, family BIGINT NOT NULL, FOREIGN KEY (family) REFERENCES test.families (id) ON DELETE CASCADE)",
    ),
];

/// Runs transactions until the workload stops.
pub async fn change(mut client: WorkloadClient) {
    while client.proceed().await {
        let work = transact(&mut client).await;
        let result = client.session.finish(work).await;
        client.record(&result);
    }
}

/// Runs a random transaction up to its commit.
async fn transact(client: &mut WorkloadClient) -> Result<(), StatementFailure> {
    // The ID of a deleted family is not used for long, because a new parent would adopt its orphans.
    let generation = client.context.epoch.elapsed().as_secs() as i64;
    let family = generation * FAMILIES + client.rng.random_range(0..FAMILIES);
    client.session.change("START TRANSACTION WITH CONSISTENT SNAPSHOT", ()).await?;
    client.pause(0..20).await;
    match client.rng.random_range(0..4) {
        0 => client.session.change("INSERT IGNORE INTO families VALUES (?)", (family,)).await?,
        1 => client.session.change("DELETE FROM families WHERE id = ?", (family,)).await?,
        _ => {
            let member = client.context.unique_id();
            client.session.change("INSERT IGNORE INTO members VALUES (?, ?)", (member, family)).await?
        }
    };
    client.linger().await;
    Ok(())
}

pub async fn check(clients: &WorkloadContext) -> Option<String> {
    let query = "SELECT id FROM members WHERE family NOT IN (SELECT id FROM families)";
    let orphans: Vec<i64> = query_with_retry(clients, query).await;
    (!orphans.is_empty()).then(|| format!("members have lost their family: {orphans:?}"))
}
