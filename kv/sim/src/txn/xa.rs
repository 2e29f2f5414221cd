//! XA branches: the steps of the SQL layer's resource manager, with a branch's record kept outside of the
//! cluster.

use bytes::Bytes;
use rutile_client::{PreparedTransaction, Result};
use rutile_proto::ids::Timestamp;

use super::checker::AnomalyKind;
use super::history::{Interval, Outcome, Txn};
use super::recovery::RecoveryBranch;
use super::session::Session;

/// The prefix of the branches' primary keys, which lie after the table.
pub(super) const PRIMARY_PREFIX: &[u8] = b"x";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Preparing,
    Prepared,
    /// Holds the timestamp of the decision.
    Committing(Timestamp),
    RollingBack,
}

/// The durable record of a branch.
pub(super) struct Branch {
    pub(super) start_ts: Timestamp,
    pub(super) is_finished: bool,
    state: State,
    parts: Vec<Bytes>,
    /// From the decision to commit until the first client has done so.
    commit: Interval,
}

impl Branch {
    pub(super) fn set_outcome(&self, txn: &mut Txn) {
        txn.log.push(format!("the branch is {:?}", self.state));
        if let State::Committing(_) = self.state {
            txn.outcome = Outcome::Committed;
            txn.commit = self.commit;
        }
    }
}

/// Records a branch for the transaction at `index` of the history, prepares it, and commits it or rolls it
/// back.
pub(super) async fn run_branch(
    session: &Session,
    index: usize,
    start_ts: Timestamp,
    txn: PreparedTransaction,
    commits: bool,
) -> Result<()> {
    let state = State::Preparing;
    let mut parts = Vec::new();
    let commit = Interval::default();
    for part in 0..txn.part_count() {
        parts.push(txn.part(part).await.expect("the parts are in memory"));
    }
    session
        .workload
        .lock()
        .branches
        .insert(index, Branch { start_ts, is_finished: false, state, parts, commit });
    let prepared = txn.make_permanent().await;
    let was_abandoned = session.workload.lock().branches[&index].state != State::Preparing;
    if prepared.is_ok() {
        advance(session, index, State::Preparing, State::Prepared);
    }
    if !commits {
        advance(session, index, State::Prepared, State::RollingBack);
    }
    finish(session, index).await;
    if was_abandoned { Ok(()) } else { prepared }
}

/// Finishes all branches, as another server does after a crash. Their own sessions may be doing so too.
pub(super) async fn recover(session: &Session) {
    let is_open = |(index, branch): (&usize, &Branch)| (!branch.is_finished).then_some(*index);
    let open: Vec<usize> = session.workload.lock().branches.iter().filter_map(is_open).collect();
    for index in open {
        match finish(session, index).await {
            State::Committing(_) => RecoveryBranch::XaCommit.count(&session.network),
            _ => RecoveryBranch::XaRollback.count(&session.network),
        }
    }
}

/// Changes the state of a branch if it is still `from`.
fn advance(session: &Session, index: usize, from: State, to: State) {
    let mut workload = session.workload.lock();
    let start = workload.tick();
    let branch = workload.branches.get_mut(&index).expect("the branch is recorded");
    if branch.state == from {
        branch.state = to;
        branch.commit = Interval { start, end: u64::MAX };
    }
}

/// Commits a branch that is prepared, or else rolls it back. Neither may fail. Returns the decision.
async fn finish(session: &Session, index: usize) -> State {
    advance(session, index, State::Preparing, State::RollingBack);
    advance(session, index, State::Prepared, State::Committing(session.network.allocate_timestamps(1)));
    let (start_ts, state, parts) = {
        let branch = &session.workload.lock().branches[&index];
        if branch.is_finished {
            return branch.state;
        }
        (branch.start_ts, branch.state, branch.parts.clone())
    };
    let txn = session.client.restore_prepared(parts).expect("the parts are intact");
    let result = match state {
        State::Committing(decided) => txn.commit(decided).await,
        _ => txn.rollback().await,
    };
    let mut workload = session.workload.lock();
    let now = workload.tick();
    let branch = workload.branches.get_mut(&index).expect("the branch is recorded");
    // Once another client has finished the branch, its records may be collected as garbage.
    let was_finished = std::mem::replace(&mut branch.is_finished, true);
    branch.commit.end = branch.commit.end.min(now);
    workload.commits += 1;
    if let Err(error) = result
        && !was_finished
    {
        workload.report(AnomalyKind::StuckBranch, format!("T{index} from {start_ts} is {state:?}: {error}"));
    }
    state
}
