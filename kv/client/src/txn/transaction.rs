//! A transaction: own writes in memory, reads merged with them, locks, commit and rollback.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;
use tokio::sync::OnceCell;
use tokio::task::AbortHandle;

use crate::error::{Error, Result};
use crate::read_from::ReadFrom;
use crate::txn::committer::Committer;
use crate::txn::gate::CommitGate;
use crate::txn::membuffer::MemBuffer;
use crate::txn::open::OpenGuard;
use crate::txn::pessimistic;
use crate::txn::reads::{ReadCheck, Reads};
use crate::txn::{KeyRange, ReadView, ScanOptions, Scanner, Snapshot, TxnCore};

/// When conflicts are found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TxnMode {
    /// At commit; [`Transaction::lock_keys`] adds keys to what is checked then.
    #[default]
    Optimistic,
    /// When a key is locked, by [`Transaction::lock_keys`], before it is written.
    Pessimistic,
}

/// How to begin a transaction.
#[derive(Clone, Debug, Default)]
pub struct TxnOptions {
    /// Optimistic or pessimistic.
    pub mode: TxnMode,
    /// Begin at this timestamp instead of a fresh one.
    pub start_ts: Option<Timestamp>,
    /// Ask for the timestamp only when it is first needed.
    pub lazy: bool,
    /// The transaction is one statement: its commit need not be ordered after commits that ended while it ran, which
    /// saves a timestamp.
    pub autocommit: bool,
    /// Which peers serve its reads; never those of locked keys.
    pub read_from: ReadFrom,
    /// Commits only if nobody has changed by then what it has read ([`Error::ReadsChanged`]).
    pub serializable: bool,
    /// How long its commit waits for others' locks, where it has not taken them before; `None`: as long as it asks the stores.
    pub lock_wait_ms: Option<u64>,
    /// Commits also when the stores' disks are nearly full: for small writes that the cluster cannot do without, or that free room.
    pub even_on_full_disk: bool,
}

/// How long to wait for another transaction's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockWait {
    /// Fail at once with `LockNoWait`.
    NoWait,
    /// Fail with `LockWaitTimeout` after so many milliseconds.
    TimeoutMs(u64),
    /// Leave out what others have locked; [`LockedValue::skipped`] tells which keys that were. Optimistic transactions skip nothing.
    SkipLocked,
}

/// How to lock keys.
#[derive(Clone, Copy, Debug)]
pub struct LockOptions {
    /// How long to wait.
    pub wait: LockWait,
    /// Give back the keys' current values.
    pub return_values: bool,
    /// Give back whether the keys exist (implied by `return_values`).
    pub check_existence: bool,
    /// When a key was committed after `for_update_ts`: refresh `for_update_ts` and lock again, so that the answer
    /// is current; otherwise fail with `WriteConflict` so that the caller runs its statement again.
    pub refresh_on_conflict: bool,
    /// Others may share the lock: they keep the key from changing as well. Whoever wants it for itself waits for all of them; a holder
    /// may do so by locking it again.
    pub shared: bool,
    /// A lone key that does not exist is not locked; only with `return_values`, and not by optimistic transactions.
    pub only_existing: bool,
}

impl Default for LockOptions {
    fn default() -> Self {
        LockOptions {
            wait: LockWait::TimeoutMs(50_000),
            return_values: false,
            check_existence: false,
            refresh_on_conflict: true,
            shared: false,
            only_existing: false,
        }
    }
}

/// A locked key's state; own writes come first, then what is committed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockedValue {
    /// Whether the key exists; only with `return_values` or `check_existence`.
    pub exists: bool,
    /// Its value; only with `return_values`.
    pub value: Option<Bytes>,
    /// The `for_update_ts` at which the key was locked: nobody else has committed it since. What was read before may be older.
    pub locked_at: Timestamp,
    /// Another transaction has the key locked, and this one does not; only with [`LockWait::SkipLocked`].
    pub skipped: bool,
}

/// A point to which writes can be undone. Later savepoints vanish when an earlier one is rolled back to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Savepoint(usize);

/// A transaction. Cheap to clone; all clones are the same transaction.
///
/// Dropping the last clone without commit or rollback releases its locks in the background.
#[derive(Clone)]
pub struct Transaction {
    inner: Arc<Inner>,
}

struct Inner {
    core: Arc<TxnCore>,
    options: TxnOptions,
    start_ts: OnceCell<Timestamp>,
    begun: Instant,
    state: Mutex<State>,
    /// From the start timestamp on until the end.
    open: Mutex<Option<OpenGuard>>,
}

/// A key that this transaction locked.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockedKey {
    /// Whether it exists in the store; cannot change while it is locked.
    pub exists: Option<bool>,
    /// Its stored value, once it was asked for (`exists` tells whether there is one).
    pub value: Option<Bytes>,
    /// Whether `value` was asked for.
    pub value_known: bool,
    /// Whether the answer of the store was lost, so that the lock may be missing.
    pub uncertain: bool,
    /// The `for_update_ts` of the lock.
    pub locked_at: Timestamp,
    /// Whether others may share the lock.
    pub shared: bool,
    /// The try of a statement that locked it, and the last one that asked for it.
    pub tries: (u64, u64),
}

#[derive(Default)]
pub(crate) struct State {
    pub buffer: MemBuffer,
    pub locked: BTreeMap<Bytes, LockedKey>,
    pub primary: Option<Bytes>,
    pub for_update_ts: Timestamp,
    pub heartbeat: Option<AbortHandle>,
    /// Numbers the tries of all statements.
    pub try_number: u64,
    /// The first try of the running statement.
    first_try: u64,
    /// The next statement is the same again.
    tries_again: bool,
    /// What was read, if that is checked at the end.
    reads: Vec<Reads>,
    ended: bool,
}

impl Transaction {
    pub(crate) async fn begin(core: Arc<TxnCore>, options: TxnOptions) -> Result<Self> {
        let start_ts = OnceCell::new_with(options.start_ts);
        let lazy = options.lazy;
        let open = Mutex::new(options.start_ts.and_then(|ts| core.open.enter(ts)));
        let inner = Inner { core, options, start_ts, begun: Instant::now(), state: Mutex::default(), open };
        let txn = Transaction { inner: Arc::new(inner) };
        if !lazy {
            txn.start_ts().await?;
        }
        Ok(txn)
    }

    pub(crate) fn core(&self) -> &Arc<TxnCore> {
        &self.inner.core
    }

    pub(crate) fn options(&self) -> &TxnOptions {
        &self.inner.options
    }

    pub(crate) fn with_state<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        f(&mut self.inner.state.lock())
    }

    /// When the transaction began, by the local clock.
    pub(crate) fn begun(&self) -> Instant {
        self.inner.begun
    }

    /// Milliseconds since then.
    pub(crate) fn elapsed_ms(&self) -> u64 {
        self.inner.begun.elapsed().as_millis() as u64
    }

    /// Optimistic or pessimistic.
    #[must_use]
    pub fn mode(&self) -> TxnMode {
        self.inner.options.mode
    }

    /// The start timestamp, asking for it if the transaction is lazy.
    pub async fn start_ts(&self) -> Result<Timestamp> {
        let ask = || async {
            let ts = self.inner.core.cluster.timestamp().await?;
            *self.inner.open.lock() = self.inner.core.open.enter(ts);
            Ok(ts)
        };
        self.inner.start_ts.get_or_try_init(ask).await.copied()
    }

    /// The start timestamp if there is one yet.
    #[must_use]
    pub fn start_ts_now(&self) -> Option<Timestamp> {
        self.inner.start_ts.get().copied()
    }

    /// Reads at `ts` merged with own writes. Statements at READ COMMITTED and current reads pass a fresh timestamp,
    /// others [`Transaction::start_ts`].
    #[must_use]
    pub fn view(&self, ts: Timestamp) -> ReadView {
        let reads = self.inner.options.serializable.then(|| self.with_state(|state| state.reads_at(ts)));
        let snapshot = Snapshot::new(self.inner.core.clone(), ts).noting(reads);
        ReadView::new(snapshot.read_from(self.inner.options.read_from), self.clone())
    }

    /// The value of `key` at the start timestamp, own writes first.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.view(self.start_ts().await?).get(key).await
    }

    /// The values of those `keys` that exist at the start timestamp, own writes first.
    pub async fn batch_get(&self, keys: Vec<Bytes>) -> Result<HashMap<Bytes, Bytes>> {
        self.view(self.start_ts().await?).batch_get(keys).await
    }

    /// The pairs of a range at the start timestamp, merged with own writes.
    pub async fn scan(&self, range: KeyRange, options: ScanOptions) -> Result<Scanner> {
        Ok(self.view(self.start_ts().await?).scan(range, options))
    }

    /// Own write of `key`: `Some(None)` is a deletion, `None` is no write.
    #[must_use]
    pub fn own_write(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.inner.state.lock().buffer.get(key)
    }

    pub(crate) fn with_buffer<T>(&self, f: impl FnOnce(&MemBuffer) -> T) -> T {
        f(&self.inner.state.lock().buffer)
    }

    /// Writes a value.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        let mut state = self.inner.state.lock();
        state.check_running()?;
        state.buffer.put(key.into(), value.into());
        Ok(())
    }

    /// Writes a value under a key that must not exist; checked at commit unless the key is locked and known absent.
    /// Fails at once with `AlreadyExists` if the key is known to exist: written by this transaction itself, or locked.
    pub fn insert(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        let key = key.into();
        let mut state = self.inner.state.lock();
        state.check_running()?;
        let known = match (self.inner.core.private_of(&key), self.mode()) {
            (Some(private), _) => Some(private.get(&key).is_some()),
            (None, TxnMode::Pessimistic) => state.locked.get(&key).and_then(|l| l.exists),
            (None, TxnMode::Optimistic) => None,
        };
        if known == Some(true) && state.buffer.get(&key).is_none() {
            return Err(Error::AlreadyExists { key });
        }
        state.buffer.insert(key, value.into(), known == Some(false))
    }

    /// Deletes a key.
    pub fn delete(&self, key: impl Into<Bytes>) -> Result<()> {
        let mut state = self.inner.state.lock();
        state.check_running()?;
        state.buffer.delete(key.into());
        Ok(())
    }

    /// Locks keys. Pessimistic: now, answering one [`LockedValue`] per key (all absent unless asked for). Optimistic:
    /// the keys join the conflict check at commit; asked-for values are read at the start timestamp.
    pub async fn lock_keys(&self, keys: Vec<Bytes>, options: LockOptions) -> Result<Vec<LockedValue>> {
        self.inner.state.lock().check_running()?;
        let core = &self.inner.core;
        let options =
            LockOptions { shared: options.shared && core.has(crate::Feature::SharedLocks), ..options };
        let shared: Vec<Bytes> = keys.iter().filter(|key| core.private_of(key).is_none()).cloned().collect();
        let skipped = match self.mode() {
            _ if shared.is_empty() => HashSet::new(),
            TxnMode::Pessimistic => Box::pin(pessimistic::lock_keys(self, &shared, options)).await?,
            TxnMode::Optimistic => {
                Box::pin(self.lock_optimistically(&shared, options)).await?;
                HashSet::new()
            }
        };
        let state = self.inner.state.lock();
        let value = |key: &Bytes| match (skipped.contains(key), core.private_of(key)) {
            (true, _) => LockedValue { skipped: true, ..LockedValue::default() },
            (false, None) => state.locked_value(key),
            (false, Some(private)) => {
                let value = state.buffer.get(key).unwrap_or_else(|| private.get(key));
                LockedValue { exists: value.is_some(), value, ..LockedValue::default() }
            }
        };
        Ok(keys.iter().map(value).collect())
    }

    async fn lock_optimistically(&self, keys: &[Bytes], options: LockOptions) -> Result<()> {
        let mut found = HashMap::new();
        let start_ts = self.start_ts().await?;
        if options.return_values || options.check_existence {
            let view = Snapshot::new(self.inner.core.clone(), start_ts);
            found = view.batch_get(keys.to_vec()).await?;
        }
        let mut state = self.inner.state.lock();
        for key in keys {
            let value = found.remove(key);
            let exists = Some(value.is_some());
            let shared = state.shares(key, options.shared);
            let locked = LockedKey {
                exists,
                value,
                value_known: true,
                shared,
                locked_at: start_ts,
                ..LockedKey::default()
            };
            state.locked.insert(key.clone(), locked);
        }
        Ok(())
    }

    /// The timestamp of current reads and pessimistic locks; never below the start timestamp.
    #[must_use]
    pub fn for_update_ts(&self) -> Timestamp {
        let started = self.start_ts_now().unwrap_or_default();
        self.inner.state.lock().for_update_ts.max(started)
    }

    /// Moves `for_update_ts` to now, at the start of a statement that reads current data.
    pub async fn refresh_for_update_ts(&self) -> Result<Timestamp> {
        if self.start_ts_now().is_none() {
            return self.start_ts().await;
        }
        let now = self.inner.core.cluster.timestamp().await?;
        let mut state = self.inner.state.lock();
        state.for_update_ts = state.for_update_ts.max(now);
        Ok(state.for_update_ts)
    }

    /// Marks this point.
    #[must_use]
    pub fn savepoint(&self) -> Savepoint {
        Savepoint(self.inner.state.lock().buffer.savepoint())
    }

    /// Marks this point as the beginning of a statement, whose views may leave its own writes out
    /// ([`ReadView::before_statement`]).
    pub fn begin_statement(&self) -> Savepoint {
        let mut state = self.inner.state.lock();
        state.buffer.begin_statement();
        state.try_number += 1;
        if std::mem::take(&mut state.tries_again) {
            // Nobody has seen what the earlier tries read.
            let first_try = state.first_try;
            state.reads.retain(|reads| reads.try_number() < first_try);
        } else {
            state.first_try = state.try_number;
        }
        Savepoint(state.buffer.savepoint())
    }

    /// Undoes the writes after the savepoint, which stays valid. Locks stay.
    pub fn rollback_to(&self, savepoint: Savepoint) {
        self.inner.state.lock().buffer.rollback_to(savepoint.0);
    }

    /// Undoes the running statement, which is the next one again. Locks stay.
    pub fn try_again(&self, savepoint: Savepoint) {
        self.rollback_to(savepoint);
        self.inner.state.lock().tries_again = true;
    }

    /// Releases what earlier tries of the running statement have locked and its last one did not ask for.
    pub async fn release_unwanted(&self) -> Result<()> {
        let unwanted: Vec<Bytes> = self.with_state(|state| {
            let (first, last) = (state.first_try, state.try_number);
            if first == last || self.mode() == TxnMode::Optimistic {
                return Vec::new();
            }
            let State { locked, buffer, primary, .. } = state;
            let is_unwanted = |key: &Bytes, lock: &LockedKey| {
                let (locked_in, asked_in) = lock.tries;
                // The other locks refer to the primary.
                locked_in >= first
                    && asked_in < last
                    && primary.as_ref() != Some(key)
                    && buffer.get(key).is_none()
            };
            let found: Vec<Bytes> = locked
                .iter()
                .filter(|(key, lock)| is_unwanted(key, lock))
                .map(|(key, _)| key.clone())
                .collect();
            found.iter().for_each(|key| drop(locked.remove(key)));
            found
        });
        match (self.start_ts_now(), unwanted.is_empty()) {
            (Some(start_ts), false) => pessimistic::release(&self.inner.core, start_ts, unwanted).await,
            _ => Ok(()),
        }
    }

    /// Gives up the locks of keys that were not written. The one that was locked first stays until the end: the others refer to it.
    pub async fn unlock_keys(&self, mut keys: Vec<Bytes>) -> Result<()> {
        self.with_state(|state| {
            let is_shared = |key: &Bytes| self.inner.core.private_of(key).is_none();
            keys.retain(|key| {
                is_shared(key) && state.primary.as_ref() != Some(key) && state.buffer.get(key).is_none()
            });
            keys.iter().for_each(|key| drop(state.locked.remove(key)));
        });
        match (self.start_ts_now(), keys.is_empty() || self.mode() == TxnMode::Optimistic) {
            (Some(start_ts), false) => pessimistic::release(&self.inner.core, start_ts, keys).await,
            _ => Ok(()),
        }
    }

    /// Undoes all writes. Locks stay.
    pub fn undo_writes(&self) {
        self.rollback_to(Savepoint(0));
    }

    /// Whether anything was written.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        !self.inner.state.lock().buffer.is_empty()
    }

    /// Whether a commit has nothing to do: nothing was written or locked.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        let state = self.inner.state.lock();
        state.buffer.is_empty() && state.locked.is_empty()
    }

    /// Whether the transaction was committed or rolled back.
    #[must_use]
    pub fn is_ended(&self) -> bool {
        self.inner.state.lock().ended
    }

    /// Bytes of keys and values written.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.inner.state.lock().buffer.size_bytes()
    }

    /// What the writes take of this process's memory, about.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.inner.state.lock().buffer.memory_bytes()
    }

    /// Commits; answers the commit timestamp, `None` if there was nothing to commit. After an error other than
    /// `ResultUndetermined` nothing was committed. The transaction is over in any case. Not cancel-safe: a dropped
    /// commit has an unknown result.
    pub async fn commit(&self) -> Result<Option<Timestamp>> {
        self.commit_through(None).await
    }

    /// The same, if a gate lets the transaction pass; `CommitRefused` if it does not.
    pub async fn commit_through(&self, gate: Option<Arc<dyn CommitGate>>) -> Result<Option<Timestamp>> {
        let mut state = self.end()?;
        state.buffer.forget_undo();
        let private = self.inner.core.private.as_ref();
        let private = private.map(|private| (private, state.buffer.take(private.range())));
        let result = Box::pin(self.commit_state(state, gate)).await;
        self.inner.open.lock().take();
        if let (Ok(_), Some((private, writes))) = (&result, private) {
            private.apply(writes);
        }
        result
    }

    async fn commit_state(
        &self,
        mut state: State,
        gate: Option<Arc<dyn CommitGate>>,
    ) -> Result<Option<Timestamp>> {
        if state.buffer.is_empty() && state.locked.is_empty() && state.reads.len() < 2 {
            return Ok(None);
        }
        let start_ts = self.start_ts().await?;
        let reads =
            ReadCheck::new(&self.inner.core, start_ts, std::mem::take(&mut state.reads), &state.locked);
        if state.buffer.is_empty() {
            let checked = match reads {
                Some(reads) => reads.run_at_last_read().await,
                None => Ok(()),
            };
            // Nothing was written: locks only have to go.
            if self.mode() == TxnMode::Pessimistic {
                let keys = state.locked.into_keys().collect();
                pessimistic::release(&self.inner.core, start_ts, keys).await?;
            }
            return checked.map(|()| None);
        }
        let result = Committer::new(self, start_ts, &state, reads, gate).run().await;
        if matches!(result, Err(Error::AlreadyExists { .. })) {
            // Who names the duplicate asks what was to be written.
            self.inner.state.lock().buffer = state.buffer;
        }
        result.map(Some)
    }

    /// Gives everything up and releases the locks. Rolling back what has ended is no error.
    pub async fn rollback(&self) -> Result<()> {
        let Ok(state) = self.end() else { return Ok(()) };
        self.inner.open.lock().take();
        match self.start_ts_now() {
            Some(start_ts) if self.mode() == TxnMode::Pessimistic && !state.locked.is_empty() => {
                let keys = state.locked.into_keys().collect();
                Box::pin(pessimistic::release(&self.inner.core, start_ts, keys)).await
            }
            _ => Ok(()),
        }
    }

    /// Takes the state out: the transaction accepts nothing more.
    fn end(&self) -> Result<State> {
        self.inner.end()
    }
}

impl Inner {
    fn end(&self) -> Result<State> {
        let mut state = self.state.lock();
        state.check_running()?;
        let taken = std::mem::replace(&mut *state, State { ended: true, ..State::default() });
        if let Some(heartbeat) = &taken.heartbeat {
            heartbeat.abort();
        }
        Ok(taken)
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let Ok(state) = self.end() else { return };
        let (Some(start_ts), TxnMode::Pessimistic) = (self.start_ts.get().copied(), self.options.mode) else {
            return;
        };
        if state.locked.is_empty() {
            return;
        }
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let core = self.core.clone();
            let keys: Vec<Bytes> = state.locked.into_keys().collect();
            runtime.spawn(async move {
                if let Err(error) = pessimistic::release(&core, start_ts, keys).await {
                    tracing::warn!(%error, %start_ts, "locks of an abandoned transaction were not released");
                }
            });
        }
    }
}

impl State {
    /// Where the running statement notes what it reads at a timestamp.
    fn reads_at(&mut self, ts: Timestamp) -> Reads {
        let reads = Reads::new(self.try_number, ts);
        self.reads.push(reads.clone());
        reads
    }

    fn check_running(&self) -> Result<()> {
        if self.ended { Err(Error::TransactionEnded) } else { Ok(()) }
    }

    fn locked_value(&self, key: &Bytes) -> LockedValue {
        let known = self.locked.get(key);
        let locked_at = known.map_or(Timestamp::ZERO, |k| k.locked_at);
        if let Some(own) = self.buffer.get(key) {
            return LockedValue { exists: own.is_some(), value: own, locked_at, skipped: false };
        }
        LockedValue {
            exists: known.is_some_and(|k| k.exists == Some(true)),
            value: known.and_then(|k| k.value.clone()),
            locked_at,
            skipped: false,
        }
    }

    /// Whether a key that is locked now, perhaps again, is shared: a lock of its own is never given up for that.
    pub fn shares(&self, key: &Bytes, wants_shared: bool) -> bool {
        wants_shared && self.locked.get(key).is_none_or(|known| known.shared || known.uncertain)
    }
}
