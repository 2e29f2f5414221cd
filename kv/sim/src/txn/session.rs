//! The workload: sessions that run random list-append transactions, using the client as the SQL layer does.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use rutile_client::backoff::Backoff;
use rutile_client::{
    AbsentKey, Client, CommitGate, Error, ExpectedReads, KeyLock, LockOptions, LockScanOptions, LockWait,
    LockedPair, ReadFrom, ReadView, Result, ScanOptions, SpillConfig, Transaction, TxnMode, TxnOptions,
};
use rutile_proto::ids::Timestamp;

use super::checker::{Anomaly, AnomalyKind};
use super::feed::FeedLog;
use super::history::{Interval, LockKind, Observed, Op, Outcome, ReadKind, RowLock, Txn};
use super::network::{Network, sleep_ms};
use super::paths::{Action, Ending, PassingDeadline, Program, long_key};
use super::table::{self, BUCKETS, Element, KeySpace, List, ROWS, Row};
use super::xa::{self, Branch};

/// The state that the sessions share with the simulation.
#[derive(Default)]
pub(super) struct Workload {
    /// The transactions, in the order in which they began.
    pub(super) history: Vec<Txn>,
    /// Locked rows whose regions the simulation should disturb next.
    pub(super) contested_rows: Vec<Row>,
    /// The anomalies that the clients have noticed themselves.
    pub(super) anomalies: Vec<Anomaly>,
    /// The XA branches, by the position of their transactions in the history.
    pub(super) branches: BTreeMap<usize, Branch>,
    /// The output of the change feed, if there is one.
    pub(super) feed: Option<FeedLog>,
    /// Whether faults are injected. Without them, no lock may be lost.
    pub(super) has_faults: bool,
    /// Whether the sessions should start no further transaction.
    pub(super) is_stopping: bool,
    /// For each running session, a lower bound on the timestamps that it reads at. GC stays below all of
    /// them.
    pub(super) read_ts_min: BTreeMap<usize, Timestamp>,
    pub(super) commits: u64,
    clock: u64,
    elements: Element,
}

impl Workload {
    /// Advances the logical clock of the history.
    pub(super) fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(super) fn report(&mut self, kind: AnomalyKind, message: String) {
        self.anomalies.push(Anomaly { kind, message });
    }

    /// Returns the oldest timestamp that a session, a branch or the change feed still needs.
    pub(super) fn oldest_needed_ts(&self) -> Timestamp {
        let branches =
            self.branches.values().filter(|branch| !branch.is_finished).map(|branch| branch.start_ts);
        let feed = self.feed.as_ref().map(|feed| feed.resolved);
        self.read_ts_min.values().copied().chain(branches).chain(feed).min().unwrap_or(Timestamp::MAX)
    }
}

/// Number of rows that a large `UPDATE` locks.
const UPDATED_RANGE_ROWS: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Isolation {
    ReadCommitted,
    RepeatableRead,
    Serializable,
}

#[derive(Clone, Copy)]
enum Statement {
    Random {
        is_read_only: bool,
    },
    SnapshotRead,
    Upsert(Row),
    /// Updates the range that starts at this row.
    UpdateRange(Row),
}

pub(super) struct Session {
    pub(super) id: usize,
    pub(super) client: Client,
    pub(super) network: Arc<Network>,
    pub(super) workload: Arc<Mutex<Workload>>,
    pub(super) rng: StdRng,
}

impl Session {
    /// Returns another session of the same client.
    pub(super) fn fork(&mut self, id: usize) -> Session {
        let network = Arc::clone(&self.network);
        let workload = Arc::clone(&self.workload);
        Session { id, client: self.client.clone(), network, workload, rng: StdRng::from_rng(&mut self.rng) }
    }

    /// Runs transactions until the workload stops.
    pub(super) async fn run(mut self) {
        while !self.workload.lock().is_stopping {
            self.hold_back_gc();
            if (self.workload.lock().commits / 16).is_multiple_of(4) && self.rng.random_bool(0.8) {
                self.update_hot_row().await;
                continue;
            }
            if self.rng.random_bool(0.2) {
                Box::pin(self.read_from_replicas()).await;
                continue;
            }
            if self.runs_large_transactions() && self.rng.random_bool(0.25) {
                Box::pin(self.update_range_twice()).await;
                continue;
            }
            let (mode, autocommit) = match self.rng.random_range(0..20) {
                0..3 => (TxnMode::Optimistic, true),
                3..4 => (TxnMode::Optimistic, false),
                4..7 => (TxnMode::Pessimistic, true),
                _ => (TxnMode::Pessimistic, false),
            };
            let isolation = match self.rng.random_range(0..4) {
                0 if mode == TxnMode::Pessimistic => Isolation::ReadCommitted,
                1 => Isolation::Serializable,
                _ => Isolation::RepeatableRead,
            };
            self.begin(mode, autocommit, isolation).await.run().await;
            sleep_ms(self.rng.random_range(1..20)).await;
        }
        self.workload.lock().read_ts_min.remove(&self.id);
    }

    /// Appends to the first row in an autocommit statement. All sessions do so at times, which forms
    /// pipelines.
    async fn update_hot_row(&mut self) {
        let mut options = self.random_options(TxnMode::Pessimistic, true);
        // A pipeline needs several small, pipelined transactions in a row.
        if self.rng.random_bool(0.7) {
            options.pipelined = true;
            options.spill = None;
        }
        self.begin_with(options, Isolation::RepeatableRead).await.upsert(0).await;
        sleep_ms(1).await;
    }

    /// Updates a range in two transactions, so that the second finds the committed locks of the first.
    pub(super) async fn update_range_twice(&mut self) {
        let start = self.rng.random_range(0..=ROWS - UPDATED_RANGE_ROWS);
        for _ in 0..2 {
            let mut running = self.begin(TxnMode::Pessimistic, false, Isolation::RepeatableRead).await;
            if running.run_statement(Statement::UpdateRange(start)).await {
                running.end().await;
            } else {
                running.roll_back().await;
            }
        }
        sleep_ms(1).await;
    }

    /// One session of each client runs large transactions.
    fn runs_large_transactions(&self) -> bool {
        self.id % 3 == 2
    }

    /// Runs a transaction with only snapshot reads, of which followers serve many.
    async fn read_from_replicas(&mut self) {
        // A follower is most likely to lag behind a new snapshot. The local one serves only a snapshot's
        // later reads.
        let (read_from, isolation) = if self.rng.random_bool(0.5) {
            (ReadFrom::Follower, Isolation::ReadCommitted)
        } else {
            (ReadFrom::Local, Isolation::RepeatableRead)
        };
        let options = TxnOptions { read_from, ..self.random_options(TxnMode::Pessimistic, false) };
        let mut running = self.begin_with(options, isolation).await;
        for _ in 0..3 {
            if !running.run_statement(Statement::SnapshotRead).await {
                break;
            }
        }
        running.roll_back().await;
        sleep_ms(1).await;
    }

    /// Reads the whole table and its index from a snapshot and returns the rows. Then locks all of it, which
    /// fails if a lock was left behind.
    pub(super) async fn read_final_state(mut self) -> Result<Vec<List>> {
        self.hold_back_gc();
        let mut running = self.begin(TxnMode::Pessimistic, false, Isolation::RepeatableRead).await;
        let mut rows = vec![List::new(); ROWS];
        let (view, kind) = running.snapshot().await?;
        for space in [KeySpace::Index, KeySpace::Rows] {
            let range = space.range(&space.positions());
            let pairs = view.scan(range.clone(), ScanOptions::default()).collect().await?;
            let pairs: Vec<_> = pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
            running.observe_scan(space, &space.positions(), &pairs, kind);
            if space == KeySpace::Rows {
                pairs.iter().for_each(|(key, value)| rows[table::row_of(key)] = table::decode(value));
            }
            let options = LockScanOptions { wait: LockWait::TimeoutMs(2_000), ..LockScanOptions::default() };
            let mut scanner = running.txn.locker().lock_scan(range, options);
            while scanner.next_page(ROWS).await?.is_some() {}
        }
        running.txn.rollback().await?;
        Ok(rows)
    }

    /// Runs a fixed transaction, which waits for each lock as `wait` says.
    pub(super) async fn run_program(&mut self, program: Program, wait: LockWait) {
        let lock_wait_ms = Some(if let LockWait::TimeoutMs(ms) = wait { ms } else { 0 });
        let options = TxnOptions { lock_wait_ms, ..program.options() };
        let mut running = self.begin_with(options, Isolation::RepeatableRead).await;
        for action in program.actions {
            running.txn.begin_statement();
            if let Err(error) = Box::pin(running.act(*action, wait)).await {
                running.log_error(&error);
                return running.roll_back().await;
            }
        }
        match program.ending {
            Ending::Commit => running.commit().await,
            Ending::CommitPastDeadline => {
                running.commit_with_gate(Some(Arc::new(PassingDeadline::default()))).await
            }
            Ending::XaCommit => running.prepare_and_finish(true).await,
            Ending::XaRollback => running.prepare_and_finish(false).await,
        }
    }

    fn hold_back_gc(&self) {
        self.workload.lock().read_ts_min.insert(self.id, Timestamp::compose(self.network.now_ms(), 0));
    }

    fn tick(&self) -> u64 {
        self.workload.lock().tick()
    }

    async fn begin(&mut self, mode: TxnMode, autocommit: bool, isolation: Isolation) -> RunningTxn<'_> {
        let options = self.random_options(mode, autocommit);
        self.begin_with(options, isolation).await
    }

    fn random_options(&mut self, mode: TxnMode, autocommit: bool) -> TxnOptions {
        let read_from = match self.rng.random_range(0..10) {
            0 => ReadFrom::Follower,
            1 => ReadFrom::Stale,
            2..6 => ReadFrom::Local,
            _ => ReadFrom::Leader,
        };
        let pipelined = autocommit && mode == TxnMode::Pessimistic && self.rng.random_bool(0.7);
        TxnOptions {
            mode,
            autocommit,
            read_from,
            pipelined,
            defers_write_locks: autocommit && self.rng.random_bool(0.4),
            lazy: mode == TxnMode::Optimistic && autocommit,
            pooled_start: mode == TxnMode::Pessimistic && !autocommit && self.id % 3 == 1,
            lock_wait_ms: Some(1_000),
            spill: self.runs_large_transactions().then(SpillConfig::tiny),
            ..TxnOptions::default()
        }
    }

    async fn begin_with(&mut self, options: TxnOptions, isolation: Isolation) -> RunningTxn<'_> {
        let TxnOptions { mode, autocommit, read_from, pipelined, lazy, .. } = options;
        if options.pooled_start {
            // This creates the pool, and fills it with timestamps that the session protects from GC.
            drop(self.client.begin(options.clone()).await);
            self.client.timestamp().await.expect("the simulated PD is always available");
        }
        let start = self.tick();
        let txn = self.client.begin(options).await.expect("the simulated PD is always available");
        let began = Interval { start, end: self.tick() };
        let start_ts = txn.try_start_ts().unwrap_or_default();
        let deferred = txn.locker().defers_write_locks();
        let range_locks = !self.client.is_on_tikv();
        let index = {
            let mut workload = self.workload.lock();
            workload.history.push(Txn::default());
            workload.history.len() - 1
        };
        let mut running = RunningTxn {
            session: self,
            index,
            txn,
            isolation,
            autocommit,
            pipelined,
            lazy,
            began,
            snapshot_taken: (mode == TxnMode::Optimistic && !lazy).then_some(began),
            known: BTreeMap::new(),
            record: Txn { start_ts, ..Txn::default() },
        };
        running.log(&format!(
            "begin {start_ts} {isolation:?} {mode:?} {read_from:?}, autocommit {autocommit}, pipelined {pipelined}, deferred {deferred}, range locks {range_locks}"
        ));
        running
    }
}

/// A transaction in progress. Dropping it adds it to the history, so that a client crash does too.
struct RunningTxn<'a> {
    session: &'a mut Session,
    /// The transaction's position in the history.
    index: usize,
    txn: Transaction,
    isolation: Isolation,
    autocommit: bool,
    pipelined: bool,
    lazy: bool,
    /// The interval in which the start timestamp was allocated, unless the transaction is lazy.
    began: Interval,
    snapshot_taken: Option<Interval>,
    /// The lists that the transaction has read under locks or written. Appends build on these rather than on
    /// a later read, as an application does that computes a new value from the result of
    /// `SELECT … FOR SHARE`.
    known: BTreeMap<Row, List>,
    record: Txn,
}

impl Drop for RunningTxn<'_> {
    fn drop(&mut self) {
        let mut record = std::mem::take(&mut self.record);
        record.start_ts = self.txn.try_start_ts().unwrap_or_default();
        // An early read is known to match the start timestamp only after the commit.
        if self.is_optimistic() && !record.is_writer() && (!self.lazy || record.outcome == Outcome::Committed)
        {
            let end = if self.lazy { record.commit.end } else { self.began.end };
            // There is nothing to check at commit, so the locking reads are only reads at the start
            // timestamp.
            for op in &mut record.ops {
                if let Op::Read(_, _, kind @ ReadKind::Locked) = op {
                    *kind = ReadKind::Snapshot(Interval { end, ..self.began });
                }
            }
        }
        if self.pipelined && record.outcome != Outcome::Committed {
            // The application never sees these reads, which may be of versions that were not committed.
            record.ops.retain(|op| !matches!(op, Op::Read(..)));
        }
        self.session.network.count(&format!("{:?} {:?}", self.isolation, record.outcome));
        self.session.workload.lock().history[self.index] = record;
    }
}

impl RunningTxn<'_> {
    fn chance(&mut self, probability: f64) -> bool {
        self.session.rng.random_bool(probability)
    }

    fn random(&mut self, range: Range<usize>) -> usize {
        self.session.rng.random_range(range)
    }

    fn is_optimistic(&self) -> bool {
        self.txn.mode() == TxnMode::Optimistic
    }

    fn locks_gaps(&self) -> bool {
        self.isolation != Isolation::ReadCommitted
    }

    fn log(&mut self, event: &str) {
        let Session { id, network, .. } = &*self.session;
        network.trace(format_args!("session {id}: {event}"));
        self.record.log.push(format!("{} session {id}: {event}", network.elapsed_ms()));
    }

    fn log_error(&mut self, error: &Error) {
        let text = format!("{error:?}");
        self.log(&text);
        self.session.network.count(text.split([' ', '(']).next().unwrap_or_default());
        let mut workload = self.session.workload.lock();
        let is_expected = match error {
            Error::Protocol(_) | Error::TransactionEnded => false,
            Error::LockLost { .. } | Error::Aborted { .. } => {
                workload.has_faults
                    || self.is_optimistic()
                    || self.pipelined
                    || self.session.client.is_on_tikv()
            }
            _ => true,
        };
        if !is_expected {
            workload.report(AnomalyKind::UnexpectedError, format!("{text} in {}", self.record));
        }
    }

    async fn run(mut self) {
        let statements = if self.autocommit { 1 } else { self.random(1..5) };
        let is_read_only = self.chance(0.25);
        for _ in 0..statements {
            let mut is_running = self.run_statement(Statement::Random { is_read_only }).await;
            if is_running
                && !self.autocommit
                && self.chance(0.2)
                && let Some(row) = self.known.keys().copied().choose(&mut self.session.rng)
            {
                Box::pin(self.contest(row)).await;
                if !is_read_only && self.chance(0.6) {
                    is_running = self.run_statement(Statement::Upsert(row)).await;
                }
            }
            if !is_running {
                return self.roll_back().await;
            }
            if !self.autocommit && self.chance(0.15) {
                sleep_ms(self.random(10..300) as u64).await;
            }
        }
        self.end().await;
    }

    /// Commits or rolls back, at times as an XA transaction.
    async fn end(mut self) {
        let may_prepare = !self.autocommit
            && !self.is_optimistic()
            && self.txn.is_dirty()
            && !self.session.client.is_on_tikv();
        let commits = self.chance(0.95);
        if may_prepare && self.chance(0.15) {
            Box::pin(self.prepare_and_finish(commits)).await
        } else if commits {
            self.commit().await
        } else {
            self.roll_back().await
        }
    }

    /// Has the region of a locked row disturbed, and then lets another transaction try to write the row, or
    /// to lock it and write another. Random faults and rivals alone would rarely coincide like this.
    async fn contest(&mut self, row: Row) {
        self.session.workload.lock().contested_rows.push(row);
        sleep_ms(self.random(20..120) as u64).await;
        let mut session = self.session.fork(self.session.id);
        let autocommit = self.chance(0.7);
        let mut rival = session.begin(TxnMode::Pessimistic, autocommit, Isolation::RepeatableRead).await;
        if autocommit {
            return rival.upsert(row).await;
        }
        let actions = [Action::Lock(row), Action::Share(row), Action::LockRange(row, row + 1)];
        let action = *actions.choose(&mut rival.session.rng).expect("an action");
        if let Err(error) = rival.act(action, LockWait::TimeoutMs(60)).await {
            rival.log_error(&error);
            return rival.roll_back().await;
        }
        let other_row = rival.random(0..ROWS);
        rival.upsert(other_row).await;
    }

    /// Runs a whole transaction that appends to one row.
    async fn upsert(mut self, row: Row) {
        if self.run_statement(Statement::Upsert(row)).await {
            self.commit().await
        } else {
            self.roll_back().await
        }
    }

    async fn roll_back(&mut self) {
        self.log("rollback");
        if let Err(error) = self.txn.rollback().await {
            self.log_error(&error);
        }
    }

    async fn commit(&mut self) {
        self.commit_with_gate(None).await
    }

    async fn commit_with_gate(&mut self, gate: Option<Arc<dyn CommitGate>>) {
        self.record.locks_held_until = self.session.tick();
        let began_ms = self.session.network.elapsed_ms();
        // An autocommit statement need not be ordered after the commits that finished while it ran, and a
        // transaction without writes has no commit timestamp.
        let is_ordered = !self.autocommit && self.txn.is_dirty();
        let start = if is_ordered { self.record.locks_held_until } else { self.began.start };
        self.record.outcome = Outcome::Undetermined;
        self.record.commit = Interval { start, end: u64::MAX };
        self.log("commit");
        match self.txn.commit_with_gate(gate).await {
            Ok(commit_ts) => {
                self.record.outcome = Outcome::Committed;
                self.record.commit.end = self.session.tick();
                self.record.commit_ts = commit_ts;
                self.session.workload.lock().commits += u64::from(commit_ts.is_some());
                if commit_ts.is_some() && self.txn.is_large() {
                    self.session.network.count("large commit");
                }
                self.log(&format!("committed at {commit_ts:?}"));
            }
            Err(error) => {
                self.log_error(&error);
                if !matches!(error, Error::ResultUndetermined(_)) {
                    self.record.outcome = Outcome::Aborted;
                } else if self.session.network.elapsed_ms() - began_ms < Backoff::READ_MS {
                    // No simulated outage lasts as long as a client retries.
                    self.session.workload.lock().report(AnomalyKind::Undetermined, self.record.to_string());
                }
            }
        }
    }

    /// `XA PREPARE`, and then `XA COMMIT` or `XA ROLLBACK`. From the prepare on, the branch has the outcome.
    async fn prepare_and_finish(&mut self, commits: bool) {
        self.record.locks_held_until = self.session.tick();
        self.log("prepare");
        let prepared = match self.txn.prepare(xa::PRIMARY_PREFIX).await {
            Ok((prepared, _)) => prepared.expect("the transaction has writes"),
            Err(error) => {
                self.log_error(&error);
                return self.roll_back().await;
            }
        };
        if self.session.workload.lock().has_faults {
            // A prepared transaction may lose its range locks, so only key locks protect its reads until the
            // commit.
            let keys = self.record.locks().filter(|lock| lock.kind == LockKind::Key).map(|lock| lock.row);
            let rows: Vec<Row> = keys.chain(self.record.appends().map(|(row, _)| row)).collect();
            self.record.ops.retain(|op| match op {
                Op::Read(row, Observed::List(_), ReadKind::Locked) => rows.contains(row),
                Op::Read(_, Observed::NotInBuckets(_), ReadKind::Locked) => false,
                _ => true,
            });
        }
        let result = xa::run_branch(self.session, self.index, self.record.start_ts, prepared, commits).await;
        match result {
            Ok(()) => self.log("the branch is finished"),
            Err(error) => self.log_error(&error),
        }
    }

    /// Runs one statement of a fixed transaction.
    async fn act(&mut self, action: Action, wait: LockWait) -> Result<()> {
        let options = LockOptions { wait, ..LockOptions::default() };
        match action {
            Action::Write(row) => self.upsert_row(row, wait).await?,
            Action::Insert(row) => self.insert_unchecked(row)?,
            Action::Lock(row) => drop(self.select_rows(&[row], false, wait).await?),
            Action::Share(row) => drop(self.select_rows(&[row], true, wait).await?),
            Action::Probe(row) => {
                drop(self.txn.locker().lock_keys(vec![KeySpace::Rows.key(row)], options).await?)
            }
            Action::Release(row) => self.txn.locker().unlock_keys(vec![KeySpace::Rows.key(row)]).await?,
            Action::Predict(first, second) => self.predict([first, second], &[]).await?,
            Action::Mispredict(first, second) => self.predict([first, second], &[Bytes::new()]).await?,
            Action::LockLongKey => drop(self.txn.locker().lock_keys(vec![long_key()], options).await?),
            Action::LockRange(start, end) => self.lock_range(start..end, false, wait).await?,
            Action::ShareRange(start, end) => self.lock_range(start..end, true, wait).await?,
            Action::Read(row) => {
                let (view, kind) = self.snapshot().await?;
                let value = view.get(&KeySpace::Rows.key(row)).await?;
                self.observe(row, value.as_ref(), kind);
            }
        }
        self.txn.locker().lock_writes(wait).await
    }

    async fn predict(&mut self, rows: [Row; 2], guesses: &[Bytes]) -> Result<()> {
        self.log(&format!("predict rows {rows:?}"));
        let locks = rows.map(|row| (KeySpace::Rows.key(row), KeyLock::Read { shared: false }));
        self.txn.locker().lock_predicted(locks.into(), guesses).await
    }

    async fn lock_range(&mut self, rows: Range<Row>, shared: bool, wait: LockWait) -> Result<()> {
        self.log(&format!("lock range {rows:?}, shared {shared}, {wait:?}"));
        let options = LockScanOptions { wait, shared, ..LockScanOptions::default() };
        let mut scanner = self.txn.locker().lock_scan(KeySpace::Rows.range(&rows), options);
        let mut found = Vec::new();
        while let Some(page) = scanner.next_page(ROWS).await? {
            found.extend(page.into_iter().map(|LockedPair { key, value, .. }| (key, value)));
        }
        self.observe_locking_scan(KeySpace::Rows, &rows, &found, shared);
        Ok(())
    }

    /// Runs a statement, and undoes it if it fails or is killed. Returns whether the transaction can
    /// continue.
    async fn run_statement(&mut self, statement: Statement) -> bool {
        let savepoint = self.txn.begin_statement();
        let ops = self.record.ops.len();
        let known = self.known.clone();
        let has_faults = self.session.workload.lock().has_faults;
        let kill_after_ms =
            if has_faults && self.chance(0.02) { self.random(1..100) as u64 } else { 3_600_000 };
        let statement = Box::pin(self.execute(statement));
        let result = tokio::time::timeout(Duration::from_millis(kill_after_ms), statement).await;
        match result {
            Ok(Ok(())) if self.chance(0.95) => return true,
            Ok(Ok(())) => self.log("rollback to savepoint"),
            Ok(Err(error)) => {
                self.log_error(&error);
                if !matches!(error, Error::LockWaitTimeout { .. } | Error::LockNoWait { .. }) {
                    return false;
                }
            }
            Err(_) => self.log("statement killed"),
        }
        self.txn.rollback_to(savepoint);
        self.record.ops.truncate(ops);
        self.known = known;
        if let Err(error) = self.txn.locker().release_undone_locks().await {
            self.log_error(&error);
            return false;
        }
        self.chance(0.5)
    }

    async fn execute(&mut self, statement: Statement) -> Result<()> {
        let is_read_only = match statement {
            Statement::Random { is_read_only } => is_read_only,
            Statement::SnapshotRead => {
                return if self.chance(0.4) { self.snapshot_scan().await } else { self.snapshot_get().await };
            }
            Statement::UpdateRange(start) => {
                let wait = LockWait::TimeoutMs(200);
                self.update_range(start, wait).await?;
                return self.txn.locker().lock_writes(wait).await;
            }
            Statement::Upsert(row) => {
                let wait = LockWait::TimeoutMs(60);
                self.insert(row, wait).await?;
                return self.txn.locker().lock_writes(wait).await;
            }
        };
        let wait = match self.random(0..20) {
            0 => LockWait::NoWait,
            _ => LockWait::TimeoutMs(self.random(50..400) as u64),
        };
        // Optimistic autocommit is only for statements that address rows by key.
        let is_scan = !(self.autocommit && self.is_optimistic()) && self.chance(0.4);
        let has_snapshots = self.isolation != Isolation::Serializable || self.autocommit;
        match self.random(0..if is_read_only { 5 } else { 10 }) {
            0 if self.autocommit && !is_scan => self.read_latest().await?,
            0..2 if has_snapshots && is_scan => self.snapshot_scan().await?,
            0..2 if has_snapshots => self.snapshot_get().await?,
            choice @ 0..5 if is_scan => drop(self.locking_scan(choice < 4, wait).await?),
            choice @ 0..5 => {
                let rows = self.random_rows();
                self.select_rows(&rows, choice < 4, wait).await?;
            }
            _ if is_scan && self.txn.is_large() && self.locks_gaps() && self.chance(0.5) => {
                let start = self.random(0..ROWS - UPDATED_RANGE_ROWS + 1);
                self.update_range(start, wait).await?;
            }
            _ if is_scan => {
                let rows = self.locking_scan(false, wait).await?;
                rows.into_iter().take(2).try_for_each(|row| self.append(row))?;
            }
            5..8 => {
                let row = self.random_row();
                self.insert(row, wait).await?;
            }
            _ => {
                let rows = self.random_rows();
                for row in self.select_rows(&rows, false, wait).await? {
                    self.append(row)?;
                }
            }
        }
        self.txn.locker().lock_writes(wait).await
    }

    /// A large `UPDATE`, which locks its rows as a whole range and postpones the locks of their index
    /// entries.
    async fn update_range(&mut self, start: Row, wait: LockWait) -> Result<()> {
        let rows = start..start + UPDATED_RANGE_ROWS;
        let range = KeySpace::Rows.range(&rows);
        let is_whole = self.txn.locker().try_lock_ranges(vec![range.clone()], false).await?;
        self.log(&format!("update rows {rows:?}, locked as a whole {is_whole}"));
        let is_unwritten = |row| self.txn.buffered_write(&KeySpace::Rows.key(row)).is_none();
        if is_whole && rows.clone().all(is_unwritten) {
            // As the coprocessor does, this reads through the committed locks that the range lock has passed.
            let view = self.txn.view(self.session.client.timestamp().await?).read_from(ReadFrom::Leader);
            let pairs = view.scan(range, ScanOptions::default()).collect().await?;
            let pairs: Vec<_> = pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
            self.observe_locking_scan(KeySpace::Rows, &rows, &pairs, false);
        } else {
            self.lock_range(rows.clone(), false, wait).await?;
        }
        let exists = |row: &Row| self.known.get(row).is_some_and(|list| !list.is_empty());
        let rows: Vec<Row> = rows.filter(exists).take(3).collect();
        for row in rows {
            self.append(row)?;
            self.txn.locker().lock_writes_or_postpone(wait, &|key| key.starts_with(b"i")).await?;
        }
        if self.txn.locker().has_postponed_locks() {
            self.session.network.count("postponed locks");
            // Others may lock the entries meanwhile.
            sleep_ms(self.random(1..30) as u64).await;
        }
        Ok(())
    }

    /// Picks a row, preferring those that the transaction has locked before.
    fn random_row(&mut self) -> Row {
        let rng = &mut self.session.rng;
        let known = self.known.keys().copied().choose(rng).filter(|_| rng.random_bool(0.6));
        known.unwrap_or_else(|| rng.random_range(0..ROWS))
    }

    fn random_rows(&mut self) -> Vec<Row> {
        let first = self.random_row();
        let second = self.random_row();
        if first != second && self.chance(0.4) { vec![first, second] } else { vec![first] }
    }

    fn random_range(&mut self) -> (KeySpace, Range<usize>) {
        let space = if self.chance(0.5) { KeySpace::Rows } else { KeySpace::Index };
        let all = space.positions();
        let start = self.random(all.clone());
        (space, start..all.end.min(start + self.random(1..all.end / 4)))
    }

    fn observe(&mut self, row: Row, value: Option<&Bytes>, kind: ReadKind) {
        let list = value.map_or_else(List::new, |value| table::decode(value));
        self.log(&format!("  row {row}: {} elements, last {:?}", list.len(), list.last()));
        if kind == ReadKind::Locked {
            self.known.entry(row).or_insert_with(|| list.clone());
        }
        self.record.ops.push(Op::Read(row, Observed::List(list), kind));
    }

    /// Records the pairs that a scan returned, and that there are no others at the `scanned` positions.
    fn observe_scan(
        &mut self,
        space: KeySpace,
        scanned: &Range<usize>,
        pairs: &[(Bytes, Bytes)],
        kind: ReadKind,
    ) {
        for (key, value) in pairs {
            self.observe(table::row_of(key), Some(value), kind);
        }
        for row in (0..ROWS).filter(|row| pairs.iter().all(|(key, _)| table::row_of(key) != *row)) {
            if space == KeySpace::Index {
                let buckets: Vec<usize> =
                    (0..BUCKETS).filter(|b| scanned.contains(&(b * ROWS + row))).collect();
                if !buckets.is_empty() && table::is_indexed(row) {
                    self.record.ops.push(Op::Read(row, Observed::NotInBuckets(buckets), kind));
                }
            } else if scanned.contains(&row) {
                self.observe(row, None, kind);
            }
        }
    }

    fn observe_locking_scan(
        &mut self,
        space: KeySpace,
        scanned: &Range<usize>,
        pairs: &[(Bytes, Bytes)],
        shared: bool,
    ) {
        self.observe_scan(space, scanned, pairs, ReadKind::Locked);
        if space == KeySpace::Rows {
            let kind = if self.locks_gaps() { LockKind::Range } else { LockKind::Key };
            pairs.iter().for_each(|(key, _)| self.observe_lock(table::row_of(key), shared, kind));
        }
    }

    fn observe_lock(&mut self, row: Row, is_shared: bool, kind: LockKind) {
        let kind = if self.session.client.is_on_tikv() { LockKind::Foreign } else { kind };
        if !self.is_optimistic() {
            self.record.ops.push(Op::Lock(RowLock { row, is_shared, kind, granted: self.session.tick() }));
        }
    }

    /// Returns the snapshot that the isolation level prescribes for a plain read.
    async fn snapshot(&mut self) -> Result<(ReadView, ReadKind)> {
        let start = self.session.tick();
        let ts = if self.isolation == Isolation::ReadCommitted {
            self.snapshot_taken = None;
            self.session.client.timestamp().await?
        } else {
            self.txn.read_ts().await?
        };
        let taken = *self.snapshot_taken.get_or_insert(Interval { start, end: self.session.tick() });
        self.log(&format!("snapshot at {ts}, taken in {taken:?}"));
        let view = self.txn.view(ts);
        if self.session.id % 3 != 1 {
            view.expect_reads(&[rutile_proto::key::KeyRange::default()], ExpectedReads::Several);
        }
        Ok((view, ReadKind::Snapshot(taken)))
    }

    /// Returns the snapshot, sometimes much later. It then needs old versions, and followers can serve it as
    /// a stale read.
    async fn aged_snapshot(&mut self) -> Result<(ReadView, ReadKind)> {
        let snapshot = self.snapshot().await?;
        if self.chance(0.1) {
            sleep_ms(self.random(100..700) as u64).await;
        }
        Ok(snapshot)
    }

    /// An autocommit point select, which needs no timestamp.
    async fn read_latest(&mut self) -> Result<()> {
        let row = self.random_row();
        let start = self.session.tick();
        self.log("read the latest version");
        let value = self.session.client.snapshot(Timestamp::MAX).get(&KeySpace::Rows.key(row)).await?;
        self.observe(row, value.as_ref(), ReadKind::Latest(Interval { start, end: self.session.tick() }));
        Ok(())
    }

    async fn snapshot_get(&mut self) -> Result<()> {
        let (view, kind) = self.aged_snapshot().await?;
        let row = self.random_row();
        let value = view.get(&KeySpace::Rows.key(row)).await?;
        self.observe(row, value.as_ref(), kind);
        let rows: Vec<Row> = (0..ROWS).filter(|_| self.chance(0.3)).collect();
        let values = view.batch_get(rows.iter().map(|row| KeySpace::Rows.key(*row)).collect()).await?;
        for row in rows {
            self.observe(row, values.get(&KeySpace::Rows.key(row)), kind);
        }
        Ok(())
    }

    async fn snapshot_scan(&mut self) -> Result<()> {
        let (view, kind) = self.aged_snapshot().await?;
        let (space, mut positions) = self.random_range();
        if self.chance(0.5) {
            positions = space.positions();
        }
        let options = ScanOptions { reverse: self.chance(0.3), ..ScanOptions::default() };
        self.log(&format!("scan {space:?} {positions:?}"));
        let pairs = view.scan(space.range(&positions), options).collect().await?;
        // The SQL layer hides the snapshot's index entries for rows that the transaction has written.
        let is_stale = |key: &Bytes| {
            self.txn.buffered_write(key).is_none()
                && self.txn.buffered_write(&KeySpace::Rows.key(table::row_of(key))).is_some()
        };
        let pairs: Vec<_> =
            pairs.into_iter().filter(|p| !is_stale(&p.key)).map(|p| (p.key, p.value)).collect();
        self.observe_scan(space, &positions, &pairs, kind);
        Ok(())
    }

    /// A locking read by key. Returns the rows that exist and match.
    async fn select_rows(&mut self, rows: &[Row], shared: bool, wait: LockWait) -> Result<Vec<Row>> {
        let absent = if self.locks_gaps() { AbsentKey::Gap } else { AbsentKey::Ignore };
        self.log(&format!("lock rows {rows:?}, shared {shared}, {wait:?}"));
        let keys = rows.iter().map(|row| KeySpace::Rows.key(*row)).collect();
        let options = LockOptions { wait, shared, absent, return_values: true, ..LockOptions::default() };
        let start = self.session.tick();
        let values = self.txn.locker().lock_keys(keys, options).await?;
        let latest = ReadKind::Latest(Interval { start, end: self.session.tick() });
        let mut matching = Vec::new();
        for (row, locked) in rows.iter().copied().zip(values) {
            // READ COMMITTED releases a row that does not match the statement's condition.
            let is_released = !self.locks_gaps() && locked.acquired && self.chance(0.2);
            if is_released {
                self.log(&format!("unlock row {row}"));
                self.txn.locker().unlock_keys(vec![KeySpace::Rows.key(row)]).await?;
            }
            let is_locked = !is_released && (locked.exists || self.locks_gaps());
            self.observe(row, locked.value.as_ref(), if is_locked { ReadKind::Locked } else { latest });
            if is_locked && locked.exists {
                self.observe_lock(row, shared, LockKind::Key);
                matching.push(row);
            }
        }
        Ok(matching)
    }

    async fn insert(&mut self, row: Row, wait: LockWait) -> Result<()> {
        if (self.is_optimistic() || self.txn.locker().defers_write_locks())
            && self.autocommit
            && self.chance(0.3)
        {
            self.insert_unchecked(row)
        } else {
            self.upsert_row(row, wait).await
        }
    }

    /// `INSERT … ON DUPLICATE KEY UPDATE`.
    async fn upsert_row(&mut self, row: Row, wait: LockWait) -> Result<()> {
        self.log(&format!("upsert row {row}, {wait:?}"));
        let options = LockOptions { wait, return_values: true, ..LockOptions::default() };
        let locked = self.txn.locker().lock_keys(vec![KeySpace::Rows.key(row)], options).await?;
        self.observe(row, locked[0].value.as_ref(), ReadKind::Locked);
        self.append(row)
    }

    /// A plain `INSERT`, whose commit checks that the row does not exist.
    fn insert_unchecked(&mut self, row: Row) -> Result<()> {
        self.log(&format!("insert row {row}"));
        self.observe(row, None, ReadKind::Locked);
        self.append(row)
    }

    /// A locking scan with a random direction and limit. Returns the rows that it has locked.
    async fn locking_scan(&mut self, shared: bool, wait: LockWait) -> Result<Vec<Row>> {
        let (space, positions) = self.random_range();
        let reverse = self.chance(0.3);
        let limit = *[1, 2, ROWS].choose(&mut self.session.rng).expect("a limit");
        let skips = self.chance(0.1);
        let scan_wait = if skips { LockWait::SkipLocked } else { wait };
        // A shared scan of a covering index does not lock the rows.
        let locks_rows = space == KeySpace::Index && (!shared || self.chance(0.5));
        let options = LockScanOptions { wait: scan_wait, shared, reverse, ..LockScanOptions::default() };
        self.log(&format!(
            "lock {space:?} {positions:?} limit {limit}, shared {shared}, reverse {reverse}, {scan_wait:?}"
        ));
        let mut scanner = self.txn.locker().lock_scan(space.range(&positions), options);
        if !self.locks_gaps() {
            scanner = scanner.without_gaps();
        }
        let mut found: Vec<(Bytes, Bytes)> = Vec::new();
        while found.len() < limit {
            let Some(mut page) = scanner.next_page(self.random(1..6)).await? else { break };
            let mut consumed = page.len().min(limit - found.len());
            let row_options =
                LockOptions { wait, shared, absent: AbsentKey::Ignore, ..LockOptions::default() };
            if locks_rows && !skips {
                let keys =
                    page[..consumed].iter().map(|p| KeySpace::Rows.key(table::row_of(&p.key))).collect();
                consumed = consumed.min(self.txn.locker().try_lock_keys(keys, row_options).await?.len() + 1);
            }
            if consumed < page.len() {
                page.truncate(consumed);
                scanner.rewind_to(&page[consumed - 1].key).await?;
            }
            page.retain(|pair| !pair.skipped && (self.locks_gaps() || self.chance(0.7)));
            if !self.locks_gaps() {
                scanner.release_page(page.iter().map(|pair| pair.key.clone()).collect()).await?;
            }
            if locks_rows && !page.is_empty() {
                let keys = page.iter().map(|pair| KeySpace::Rows.key(table::row_of(&pair.key))).collect();
                self.txn.locker().lock_keys(keys, row_options).await?;
            }
            found.extend(page.into_iter().map(|LockedPair { key, value, .. }| (key, value)));
        }
        let scanned = match found.last().filter(|_| found.len() == limit) {
            _ if skips || !self.locks_gaps() => 0..0,
            Some((last, _)) if reverse => table::position(last)..positions.end,
            Some((last, _)) => positions.start..table::position(last) + 1,
            None => positions,
        };
        self.observe_locking_scan(space, &scanned, &found, shared);
        Ok(found.iter().map(|(key, _)| table::row_of(key)).collect())
    }

    /// Appends a new element to a row that the transaction has locked, and moves the row's index entry.
    fn append(&mut self, row: Row) -> Result<()> {
        let bucket = self.random(0..BUCKETS) as Element;
        let element = {
            let mut workload = self.session.workload.lock();
            workload.elements += 1;
            workload.elements * BUCKETS as Element + bucket
        };
        self.log(&format!("append {element} to row {row}, bucket {bucket}"));
        let list = self.known.get_mut(&row).expect("the row has been read");
        let previous = list.last().copied();
        list.push(element);
        let key = KeySpace::Rows.key(row);
        let value = table::encode(row, list);
        match previous {
            Some(_) => self.txn.overwrite(key, Some(value.clone()))?,
            None => self.txn.insert(key, value.clone())?,
        }
        self.record.ops.push(Op::Append(row, element));
        if table::is_indexed(row) {
            previous.map_or(Ok(()), |previous| self.txn.delete(table::index_key(row, previous)))?;
            self.txn.put(table::index_key(row, element), value)?;
        }
        Ok(())
    }
}
