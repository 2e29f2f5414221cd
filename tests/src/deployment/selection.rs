//! The tests that `make test` runs on three nodes, in addition to a playground.
//!
//! A test belongs here if its result depends on something that a playground keeps in one process or one
//! region. The lists are fixed, so that a failure is caused by the commit under test. With
//! `CLUSTER_SHARE=all`, as in `make soak`, all tests run on three nodes.

use anyhow::{Result, bail, ensure};

/// Files in `sqllogictest/cases`. Each new connection goes to another node, and every table and index is
/// split.
pub const SQL_CASES: &[&str] = &[
    // Grants and revokes apply to the logins and open sessions of other nodes.
    "accounts/privileges.slt",
    // Aggregates combine the partial results of several regions.
    "aggregation/group_by.slt",
    // Parents and their children are in different regions.
    "ddl/foreign_keys_deleted_parents.slt",
    // Schema changes copy rows out of several regions.
    "ddl/table_rebuild.slt",
    // One node leads the counters of the cluster.
    "dml/auto_increment.slt",
    // Unique keys are checked in other regions than those of their rows.
    "indexes/keys.slt",
    // Joins look rows up in several regions.
    "optimizer/joins_looked_up.slt",
    // Ordered scans with a limit cross region boundaries.
    "queries/pagination.slt",
    // Global variables are shared by the nodes.
    "server/persisted_variables.slt",
    // Table locks are held for the whole cluster, and a second connection reads beside schema changes.
    "transactions/table_locks.slt",
    // Commits, rollbacks and savepoints span regions.
    "transactions/transactions.slt",
    // A prepared branch is finished through another node.
    "transactions/xa_prepare.slt",
];

/// Files in `sqllogictest/schedules`, or titles of single schedules. Their sessions are on different nodes.
pub const SCHEDULES: &[&str] = &[
    // The nodes must agree on every metadata lock.
    "metadata_ddl.txt",
    "metadata_table_locks.txt",
    // The waiters for a row lock keep their order.
    "autocommit statements that wait for one row resume in their order of arrival",
    // Deadlocks between nodes are detected, over rows and over gaps.
    "P4 under SERIALIZABLE: two transactions read a row and then write it",
    "two transactions lock one gap and deadlock when both insert",
    // Foreign key checks wait for the transactions of other nodes.
    "a child waits for its parent's INSERT; a parent for its child's DELETE",
    // A snapshot includes what another node has just committed.
    "the snapshot is that of the first read, not of BEGIN",
    // A schema change reaches a transaction that is open on another node.
    "a transaction that began earlier uses a table after its change",
    // KILL QUERY ends a lock wait.
    "a cancelled statement keeps the locks that it has taken",
];

/// System tests of the module `clients`. Each starts three nodes behind a load balancer.
pub const CLIENT_TESTS: &[&str] = &[
    // Sixteen connections write to the same tables while those are split.
    "clients::drivers::sysbench_read_write",
    // Migrations alternate with writes and with queries of the schema.
    "clients::frameworks::django",
    // A new account logs in on every node, and the process list and KILL reach another node.
    "clients::protocol::authentication_initial_database_and_kill_query",
];

/// Returns the tests to run on three nodes: those that `list` names, or all of them with `CLUSTER_SHARE=all`.
///
/// # Errors
///
/// Fails like [`select_listed`], or if `CLUSTER_SHARE` has another value.
pub fn select_for_cluster<T>(
    tests: Vec<T>,
    list: &[&str],
    has_name: impl Fn(&T, &str) -> bool,
) -> Result<Vec<T>> {
    match std::env::var("CLUSTER_SHARE").as_deref() {
        Ok("all") => Ok(tests),
        Ok(other) => bail!("CLUSTER_SHARE is `{other}`, but its only value is `all`"),
        Err(_) => select_listed(tests, list, has_name),
    }
}

/// Returns the tests that `list` names, in their original order.
///
/// # Errors
///
/// Fails if an entry of `list` names no test, so that renaming a test cannot remove it from the selection.
pub fn select_listed<T>(
    mut tests: Vec<T>,
    list: &[&str],
    has_name: impl Fn(&T, &str) -> bool,
) -> Result<Vec<T>> {
    for name in list {
        ensure!(
            tests.iter().any(|test| has_name(test, name)),
            "`{name}` is listed, but there is no such test"
        );
    }
    tests.retain(|test| list.iter().any(|name| has_name(test, name)));
    Ok(tests)
}
