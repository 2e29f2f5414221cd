//! Mutex workload: a lock guards the rows of another table. Its holder issues the ticket `MAX(n) + 1`, which
//! it reads without a lock, so only the mutex keeps a number from being issued twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use rutile_tests::cluster::sql::StatementFailure;

use super::{Table, WorkloadClient, WorkloadContext, query_with_retry};

pub const TABLES: [Table; 2] = [
    Table {
        name: "guards",
        definition: "(id BIGINT PRIMARY KEY)",
        rows: "(1), (2), (9)",
        split_ids: &[2, 9],
    },
    Table::empty("tickets", "(mutex INT, n BIGINT, id BIGINT, PRIMARY KEY (mutex, n, id))"),
];

/// The kind of lock that serves as a mutex.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MutexKind {
    Range,
    Key,
    Named,
}

impl MutexKind {
    pub const ALL: [MutexKind; 3] = [MutexKind::Range, MutexKind::Key, MutexKind::Named];

    pub fn name(self) -> &'static str {
        match self {
            MutexKind::Range => "range mutex",
            MutexKind::Key => "key mutex",
            MutexKind::Named => "named mutex",
        }
    }

    /// Returns the query that takes the lock. Its first row is positive if it has.
    fn lock_query(self) -> &'static str {
        match self {
            MutexKind::Range => "SELECT id FROM guards WHERE id BETWEEN 1 AND 2 FOR UPDATE",
            MutexKind::Key => "SELECT id FROM guards WHERE id = 9 FOR UPDATE",
            MutexKind::Named => "SELECT COALESCE(GET_LOCK('tickets', 50), 0)",
        }
    }
}

/// Outcomes observed by the mutex clients, as sets of ticket ids.
#[derive(Default)]
pub struct Mutexes {
    acknowledged: Mutex<BTreeSet<i64>>,
    rejected: Mutex<BTreeSet<i64>>,
}

impl Mutexes {
    /// Issues tickets until the workload stops.
    pub async fn issue(self: Arc<Self>, mut client: WorkloadClient, kind: MutexKind) {
        while client.proceed().await {
            let id = client.context.unique_id();
            let work = issue(&mut client, kind, id).await;
            let result = client.session.finish(work).await;
            match result {
                Ok(()) => self.acknowledged.lock().extend([id]),
                Err(StatementFailure::Unknown(_)) => {}
                Err(_) => self.rejected.lock().extend([id]),
            }
            client.record(&result);
            // Dropping the connection also releases its named locks.
            if kind == MutexKind::Named && client.session.change("DO RELEASE_ALL_LOCKS()", ()).await.is_err()
            {
                client.session.fail_over();
            }
        }
    }

    pub async fn check(&self, clients: &WorkloadContext) -> Vec<String> {
        let tickets: Vec<(u8, i64, i64)> =
            query_with_retry(clients, "SELECT mutex, n, id FROM tickets").await;
        let acknowledged = self.acknowledged.lock();
        let mut violations = vec![];
        for kind in MutexKind::ALL {
            let mut by_number: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
            for (_, n, id) in tickets.iter().filter(|ticket| ticket.0 == kind as u8) {
                by_number.entry(*n).or_default().push(*id);
            }
            by_number.retain(|_, ids| ids.len() > 1);
            if !by_number.is_empty() {
                violations.push(format!("{}: tickets were issued twice: {by_number:?}", kind.name()));
            }
        }
        let ids: BTreeSet<i64> = tickets.iter().map(|ticket| ticket.2).collect();
        let lost: Vec<&i64> = acknowledged.difference(&ids).collect();
        if !lost.is_empty() {
            violations.push(format!("acknowledged tickets are lost: {lost:?}"));
        }
        let unexpected: Vec<i64> = self.rejected.lock().intersection(&ids).copied().collect();
        if !unexpected.is_empty() {
            violations.push(format!("rejected tickets exist: {unexpected:?}"));
        }
        violations
    }
}

/// Issues a ticket, up to the commit. Weakened, it takes no lock.
async fn issue(client: &mut WorkloadClient, kind: MutexKind, id: i64) -> Result<(), StatementFailure> {
    client.session.change("BEGIN", ()).await?;
    if !client.context.is_weakened {
        let (rows, _) = client.session.run::<i64>(kind.lock_query(), ()).await?;
        if rows.first().is_none_or(|row| *row == 0) {
            return Err(StatementFailure::Rejected(0, "the lock was not granted".into()));
        }
    }
    // The transaction's snapshot begins with this read.
    let newest = "SELECT n FROM tickets WHERE mutex = ? ORDER BY n DESC LIMIT 1";
    let (rows, _) = client.session.run::<i64>(newest, (kind as u8,)).await?;
    let n = rows.first().map_or(1, |n| n + 1);
    client.linger().await;
    client.session.change("INSERT INTO tickets VALUES (?, ?, ?)", (kind as u8, n, id)).await.map(drop)
}
