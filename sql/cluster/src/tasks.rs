//! The assignment of the cluster's background tasks to SQL servers, by rendezvous hashing over the registry.
//!
//! Every pair of a server and a task has a pseudorandom weight, and the task goes to the server with the
//! highest. Servers that see the same registry therefore agree without a message. A server that leaves gives
//! up only its own tasks, and a server that joins takes an equal share on average, without moving tasks
//! between the other servers.
//!
//! An assignment is not a lock. Two servers can both run a task, so each task is fenced or safe to repeat.
//! The weights must not change between releases, or a task could have no server during a rolling upgrade.

use rutile_base::hash::mix;
use rutile_schema::model::TableId;

/// Background work that one SQL server does for the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterTask {
    /// The sequencer and retention.
    Binlog,
    /// The rounds of garbage collection, and the findings about them.
    GarbageCollection,
    ContinuousBackup,
    /// The jobs of all tables, because they share a rate limit.
    RowExpiry,
    /// The takeover of abandoned DDL jobs, and the pruning of the job history.
    JobFailover,
    /// The full health assessment, and the history of the stores.
    Monitoring,
    AutoAnalyze(TableId),
    /// The job that copies and follows another server.
    Replication,
}

impl ClusterTask {
    fn weight(self, server: u64) -> u64 {
        let (kind, subject): (u64, u64) = match self {
            ClusterTask::Binlog => (1, 0),
            ClusterTask::GarbageCollection => (2, 0),
            ClusterTask::ContinuousBackup => (3, 0),
            ClusterTask::RowExpiry => (4, 0),
            ClusterTask::JobFailover => (5, 0),
            ClusterTask::Monitoring => (6, 0),
            ClusterTask::AutoAnalyze(table) => (7, table.0 as u64),
            ClusterTask::Replication => (8, 0),
        };
        // `mix` is a bijection, so two servers never have the same weight for a task.
        mix(mix(mix(kind) ^ subject) ^ server)
    }
}

/// A server that can run tasks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub id: u64,
    /// Such a server gets tasks only if there is no other kind.
    pub has_wrong_clock: bool,
}

/// The assignment of all tasks, as one server has derived it from one read of the registry.
#[derive(Debug, Clone)]
pub struct TaskAssignment {
    local: u64,
    candidates: Vec<Candidate>,
}

impl TaskAssignment {
    pub(crate) fn new(local: u64, candidates: Vec<Candidate>) -> TaskAssignment {
        TaskAssignment { local, candidates }
    }

    /// Returns whether the task is assigned to this server.
    pub fn is_local(&self, task: ClusterTask) -> bool {
        self.server_of(task) == Some(self.local)
    }

    /// Returns the IDs of the servers among which the tasks are divided.
    pub fn servers(&self) -> impl Iterator<Item = u64> {
        self.candidates.iter().map(|server| server.id)
    }

    /// Returns the ID of the server to which the task is assigned, unless there is no server.
    pub fn server_of(&self, task: ClusterTask) -> Option<u64> {
        let chosen =
            self.candidates.iter().max_by_key(|server| (!server.has_wrong_clock, task.weight(server.id)));
        chosen.map(|server| server.id)
    }
}

/// The time for which a server may miss its renewals before another server takes over its job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailoverDelay {
    /// Until the server is unresponsive, which takes 2 s.
    UntilUnresponsive,
    /// Until the server's lease has expired, which takes 6 s. This suits jobs whose takeover discards much
    /// work.
    UntilLeaseExpires,
}

/// The registry, as one server has read it at one timestamp.
#[derive(Debug, Clone)]
pub struct ServerView {
    /// The assignment among the responsive servers. It is empty if the reader has no lease.
    pub(crate) responsive: TaskAssignment,
    /// The assignment among the servers with a valid lease. It is empty if the reader has no lease.
    pub(crate) leased: TaskAssignment,
    /// The servers with a valid lease, whether or not the reader has a lease.
    pub(crate) live: Vec<u64>,
}

impl ServerView {
    /// Returns the assignment of the cluster's tasks.
    pub fn assignment(&self, delay: FailoverDelay) -> &TaskAssignment {
        match delay {
            FailoverDelay::UntilUnresponsive => &self.responsive,
            FailoverDelay::UntilLeaseExpires => &self.leased,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SINGLETONS: [ClusterTask; 6] = [
        ClusterTask::Binlog,
        ClusterTask::GarbageCollection,
        ClusterTask::ContinuousBackup,
        ClusterTask::RowExpiry,
        ClusterTask::JobFailover,
        ClusterTask::Monitoring,
    ];

    fn among(servers: impl Iterator<Item = u64>) -> TaskAssignment {
        TaskAssignment::new(1, servers.map(|id| Candidate { id, has_wrong_clock: false }).collect())
    }

    fn tasks() -> impl Iterator<Item = ClusterTask> {
        (0..1000).map(|id| ClusterTask::AutoAnalyze(TableId(id))).chain(SINGLETONS)
    }

    #[test]
    fn tasks_are_spread_evenly() {
        let five = among(1..=5);
        for server in 1..=5 {
            let count = tasks().filter(|task| five.server_of(*task) == Some(server)).count();
            assert!((150..250).contains(&count), "server {server} has {count} tasks");
        }
        let many = among(1..=1000);
        let servers: BTreeSet<_> = SINGLETONS.into_iter().map(|task| many.server_of(task)).collect();
        assert_eq!(servers.len(), SINGLETONS.len());
    }

    #[test]
    fn only_the_tasks_of_a_server_that_joins_or_leaves_move() {
        let four = among(1..=4);
        let five = among((1..=5).rev());
        for task in tasks().filter(|task| five.server_of(*task) != Some(5)) {
            assert_eq!(four.server_of(task), five.server_of(task), "{task:?}");
        }
    }

    #[test]
    fn server_with_a_wrong_clock_is_the_last_resort() {
        let wrong = Candidate { id: 1, has_wrong_clock: true };
        let right = Candidate { id: 2, has_wrong_clock: false };
        let local_tasks = |candidates: Vec<Candidate>| {
            let assignment = TaskAssignment::new(1, candidates);
            tasks().filter(|task| assignment.is_local(*task)).count()
        };
        assert_eq!(local_tasks(vec![wrong, right]), 0);
        assert_eq!(local_tasks(vec![wrong]), tasks().count());
        assert_eq!(local_tasks(Vec::new()), 0);
    }

    #[test]
    fn assignment_is_the_same_in_every_release() {
        let assignment = among(1..=1000);
        assert_eq!(SINGLETONS.map(|task| assignment.server_of(task).unwrap()), [173, 195, 76, 412, 990, 902]);
        assert_eq!(assignment.server_of(ClusterTask::AutoAnalyze(TableId(100))), Some(787));
    }
}
