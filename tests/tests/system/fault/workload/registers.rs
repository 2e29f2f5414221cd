//! Register workload over SQL rows, raw keys and transactional keys. The history of each register must be
//! linearizable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::RngExt;
use rutile_client::{Error, RawOptions, TxnMode, TxnOptions};
use rutile_linear::{NEVER, OPS_MAX, Op, OpKind, is_linearizable};
use rutile_proto::ids::Timestamp;
use rutile_tests::cluster::sql::{FailoverClient, StatementFailure};

use super::{Table, WorkloadClient, WorkloadContext};

pub const TABLES: [Table; 1] = [Table::empty("registers", "(id BIGINT PRIMARY KEY, v BIGINT NOT NULL)")];

/// Number of registers in use at a time for each API.
const WINDOW: usize = 4;
/// Number of operations after which a register is retired; longer histories are slow to check.
const OPS_MIN: usize = 90;
/// Number of operations with an unknown outcome after which a register is retired.
const UNKNOWN_MAX: usize = 8;
/// Longer than the clients' own retry budget.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The API through which a register is accessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RegisterApi {
    Sql,
    Raw,
    Txn,
}

/// An operation to run on a register.
#[derive(Clone, Copy)]
enum RegisterOp {
    Write(u64),
    Read,
    /// Compare-and-swap from the first value to the second.
    Swap(u64, u64),
}

#[derive(Default)]
struct History {
    ops: Vec<Op>,
    unknown: usize,
}

/// Operation histories of all registers.
#[derive(Default)]
pub struct Registers {
    histories: Mutex<BTreeMap<(RegisterApi, usize), History>>,
}

struct RegisterClient<'a> {
    api: RegisterApi,
    session: &'a mut FailoverClient,
    clients: &'a WorkloadContext,
}

impl Registers {
    /// Returns the first register in `slot` that is not retired.
    fn choose(&self, api: RegisterApi, slot: usize) -> usize {
        let histories = self.histories.lock();
        let full = |id: &usize| {
            histories.get(&(api, *id)).is_some_and(|h| h.ops.len() >= OPS_MIN || h.unknown >= UNKNOWN_MAX)
        };
        (slot..).step_by(WINDOW).find(|id| !full(id)).expect("the id range is unbounded")
    }

    /// Returns the most recently observed value, so that a compare-and-swap is likely to succeed.
    fn latest(&self, key: (RegisterApi, usize)) -> u64 {
        let histories = self.histories.lock();
        let seen = |op: &Op| match op.kind {
            OpKind::Write(value) | OpKind::Read(value) | OpKind::Swap(_, value) => Some(value),
            OpKind::SwapFailed(_) => None,
        };
        histories.get(&key).and_then(|h| h.ops.iter().rev().find_map(seen)).unwrap_or(0)
    }

    fn record(&self, key: (RegisterApi, usize), kind: OpKind, start: u64, end: u64) {
        let mut histories = self.histories.lock();
        let history = histories.entry(key).or_default();
        history.ops.push(Op { kind, start, end });
        history.unknown += usize::from(end == NEVER);
    }

    /// Stops further use of a register.
    fn retire(&self, key: (RegisterApi, usize)) {
        self.histories.lock().entry(key).or_default().unknown += UNKNOWN_MAX;
    }

    /// Runs random operations until the workload stops. Weakened, it reads transactional keys in a snapshot
    /// that is two seconds old.
    pub async fn operate(self: Arc<Self>, mut client: WorkloadClient, api: RegisterApi) {
        let clients = client.context.clone();
        while client.proceed().await {
            let id = self.choose(api, client.rng.random_range(0..WINDOW));
            let value = clients.unique_id() as u64;
            let roll = client.rng.random_range(0..10);
            let op = choose_op(api, id, client.server, value, roll, || self.latest((api, id)));
            let mut connection = RegisterClient { api, session: &mut client.session, clients: &clients };
            let start = clients.now();
            let result = tokio::time::timeout(OPERATION_TIMEOUT, connection.run(id, op)).await;
            let result = result.unwrap_or_else(|_| Err(StatementFailure::Unknown("timed out".into())));
            match (&result, op) {
                (Ok(kind), _) => self.record((api, id), *kind, start, clients.now()),
                (Err(StatementFailure::Unknown(_)), RegisterOp::Write(new)) => {
                    self.record((api, id), OpKind::Write(new), start, NEVER);
                    if api == RegisterApi::Raw {
                        self.retire((api, id));
                    }
                }
                (Err(StatementFailure::Unknown(_)), RegisterOp::Swap(old, new)) => {
                    self.record((api, id), OpKind::Swap(old, new), start, NEVER);
                }
                (Err(_), _) => {}
            }
            client.record(&result);
        }
    }

    /// Reads every register one last time and checks all histories for linearizability.
    pub async fn check(&self, clients: &WorkloadContext) -> Vec<String> {
        let keys: Vec<(RegisterApi, usize)> = self.histories.lock().keys().copied().collect();
        let mut violations = vec![];
        let mut session = clients.session();
        for (api, id) in keys {
            let mut connection = RegisterClient { api, session: &mut session, clients };
            let start = clients.now();
            match connection.read(id, false).await {
                Ok(value) => self.record((api, id), OpKind::Read(value), start, clients.now()),
                Err(failure) => violations.push(format!("register {id} ({api:?}) cannot be read: {failure}")),
            }
        }
        for ((api, id), history) in self.histories.lock().iter() {
            assert!(history.ops.len() <= OPS_MAX);
            if !is_linearizable(&history.ops) {
                violations
                    .push(format!("non-linearizable history of register {id} ({api:?}): {:?}", history.ops));
            }
        }
        violations
    }
}

/// Chooses the next operation. A raw put is resent if its response is lost, so it may apply twice. Therefore
/// a raw key is either put by a single, sequential writer or modified only by compare-and-swap.
fn choose_op(
    api: RegisterApi,
    id: usize,
    task: usize,
    value: u64,
    roll: u32,
    latest: impl FnOnce() -> u64,
) -> RegisterOp {
    match (api, roll) {
        (RegisterApi::Sql, 0..3) | (RegisterApi::Txn, 0..5) => RegisterOp::Write(value),
        (RegisterApi::Sql, 3..6) => RegisterOp::Swap(latest(), value),
        (RegisterApi::Raw, 0..5) if id % WINDOW >= 2 => RegisterOp::Swap(latest(), value),
        (RegisterApi::Raw, 0..5) if id % 2 == task => RegisterOp::Write(value),
        _ => RegisterOp::Read,
    }
}

impl RegisterClient<'_> {
    async fn run(&mut self, id: usize, op: RegisterOp) -> Result<OpKind, StatementFailure> {
        match op {
            RegisterOp::Read => self.read(id, self.clients.is_weakened).await.map(OpKind::Read),
            RegisterOp::Write(value) => self.write(id, value).await.map(|()| OpKind::Write(value)),
            RegisterOp::Swap(old, new) => {
                let swapped = self.swap(id, old, new).await?;
                Ok(if swapped { OpKind::Swap(old, new) } else { OpKind::SwapFailed(old) })
            }
        }
    }

    async fn read(&mut self, id: usize, stale: bool) -> Result<u64, StatementFailure> {
        let client = &self.clients.client;
        let value = match self.api {
            RegisterApi::Sql => {
                let (rows, _) = self.session.run("SELECT v FROM registers WHERE id = ?", (id,)).await?;
                return Ok(rows.first().copied().unwrap_or(0));
            }
            RegisterApi::Raw => {
                client.raw(RawOptions { atomic: true, ..RawOptions::default() }).get(&key("raw", id)).await
            }
            RegisterApi::Txn => {
                let mut ts = client.timestamp().await.map_err(failure)?;
                if stale {
                    ts = Timestamp(ts.0 - (2000 << 18));
                }
                client.snapshot(ts).get(&key("txn", id)).await
            }
        };
        Ok(value.map_err(failure)?.map_or(0, |v| number(&v)))
    }

    async fn write(&mut self, id: usize, value: u64) -> Result<(), StatementFailure> {
        let client = &self.clients.client;
        let text = value.to_string();
        match self.api {
            RegisterApi::Sql => {
                let statement = "INSERT INTO registers VALUES (?, ?) ON DUPLICATE KEY UPDATE v = VALUES(v)";
                self.session.change(statement, (id, value)).await.map(drop)
            }
            RegisterApi::Raw => {
                let raw = client.raw(RawOptions { atomic: true, ..RawOptions::default() });
                raw.put(key("raw", id), text, 0).await.map_err(maybe_executed)
            }
            RegisterApi::Txn => {
                let options = TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() };
                let txn = client.begin(options).await.map_err(failure)?;
                txn.put(key("txn", id), text).map_err(failure)?;
                txn.commit().await.map(drop).map_err(failure)
            }
        }
    }

    async fn swap(&mut self, id: usize, old: u64, new: u64) -> Result<bool, StatementFailure> {
        match self.api {
            RegisterApi::Sql if old == 0 => {
                match self.session.change("INSERT INTO registers VALUES (?, ?)", (id, new)).await {
                    Err(StatementFailure::Rejected(1062, _)) => Ok(false),
                    other => other.map(|_| true),
                }
            }
            RegisterApi::Sql => {
                let statement = "UPDATE registers SET v = ? WHERE id = ? AND v = ?";
                Ok(self.session.change(statement, (new, id, old)).await? == 1)
            }
            RegisterApi::Raw => {
                let raw = self.clients.client.raw(RawOptions { atomic: true, ..RawOptions::default() });
                let expected = (old != 0).then(|| Bytes::from(old.to_string()));
                let swapped = raw.compare_and_swap(key("raw", id), expected, new.to_string(), 0).await;
                swapped.map(|(swapped, _)| swapped).map_err(maybe_executed)
            }
            RegisterApi::Txn => unreachable!("transactional registers are never swapped"),
        }
    }
}

fn key(kind: &str, id: usize) -> Bytes {
    format!("{kind}-register-{id:06}").into()
}

fn number(value: &[u8]) -> u64 {
    String::from_utf8_lossy(value).parse().expect("registers hold numbers")
}

fn failure(error: Error) -> StatementFailure {
    match error {
        Error::ResultUndetermined(text) => StatementFailure::Unknown(text),
        other => StatementFailure::Rejected(0, other.to_string()),
    }
}

/// The raw API does not report whether a failed request was executed.
fn maybe_executed(error: Error) -> StatementFailure {
    StatementFailure::Unknown(error.to_string())
}
