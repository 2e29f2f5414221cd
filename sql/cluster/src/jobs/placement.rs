//! The rules that say which server starts and which server stops an attempt. They do no I/O.

use crate::tasks::{ClusterTask, FailoverDelay, ServerView};

/// The rule that places a job on a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// The job stays on its owner, where its client waits. If the owner is unresponsive, the server that has
    /// [`ClusterTask::JobFailover`] takes the job over.
    Owned { owner: u64 },
    /// The job follows the assignment of `task`, but moves only when its owner has released it or has lost
    /// its lease. This suits jobs that also write outside the cluster, where no fence reaches.
    HandedOver { task: ClusterTask, owner: Option<u64> },
    /// The job runs while `task` is assigned to the server.
    WhileAssigned { task: ClusterTask, delay: FailoverDelay },
    /// The job starts where `task` is assigned, and runs until it ends or its fence stops it.
    StartedWhereAssigned { task: ClusterTask, delay: FailoverDelay },
    /// The job is addressed to this server, and no other server lists it.
    Local,
}

impl Placement {
    /// Returns the owner that the job's record names.
    pub(super) fn owner(self) -> Option<u64> {
        match self {
            Placement::Owned { owner } => Some(owner),
            Placement::HandedOver { owner, .. } => owner,
            _ => None,
        }
    }

    /// Returns whether the server `local`, which runs no attempt of the job, should start an attempt.
    pub(super) fn should_start(self, local: u64, view: &ServerView) -> bool {
        // A job that names this server has been abandoned here. No other server would take it over.
        if self.owner() == Some(local) {
            return true;
        }
        match self {
            Placement::Owned { owner } => {
                let is_responsive = view.responsive.servers().any(|server| server == owner);
                !is_responsive && view.responsive.is_local(ClusterTask::JobFailover)
            }
            Placement::HandedOver { task, owner } => {
                let is_held = owner.is_some_and(|owner| view.live.contains(&owner));
                !is_held && view.responsive.is_local(task)
            }
            Placement::WhileAssigned { task, delay } | Placement::StartedWhereAssigned { task, delay } => {
                view.assignment(delay).is_local(task)
            }
            Placement::Local => true,
        }
    }

    /// Returns the task whose assignment a running attempt has to follow, if there is one.
    pub(super) fn followed_task(self) -> Option<(ClusterTask, FailoverDelay)> {
        match self {
            Placement::HandedOver { task, .. } => Some((task, FailoverDelay::UntilUnresponsive)),
            Placement::WhileAssigned { task, delay } => Some((task, delay)),
            _ => None,
        }
    }

    /// Returns whether the server that has read `view` should stop its attempt.
    pub(super) fn should_stop(self, view: &ServerView) -> bool {
        self.followed_task().is_some_and(|(task, delay)| !view.assignment(delay).is_local(task))
    }
}
