//! Simulated clients: they write unique values to registers, read them, and record the history.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use rand::RngExt;
use rutile_kv_engine::Cf;
use rutile_kv_raftstore::{Modify, RaftKv, WriteData};
use rutile_linear::{NEVER, OPS_MAX, Op, OpKind};

use super::{MS, World};

pub(crate) type SimFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Simulated time after which a client abandons an operation.
const OPERATION_TIMEOUT: u64 = 400 * MS;

/// Registers in use at a time.
pub(crate) const REGISTERS: usize = 8;

/// Maximum number of operations per register, leaving room for a final read.
pub(crate) const OPS_PER_REGISTER: usize = OPS_MAX - 8;

/// The outcome of a client operation.
pub(crate) enum OpOutcome {
    Done(u64),
    /// The operation will never take effect.
    Rejected,
    Unknown,
}

pub(crate) struct PendingOp {
    pub(crate) register: usize,
    pub(crate) write: Option<u64>,
    pub(crate) node: usize,
    pub(crate) start: u64,
    pub(crate) deadline: u64,
    pub(crate) task: SimFuture<OpOutcome>,
}

/// Returns the key of a register.
pub(crate) fn register_key(register: usize) -> Bytes {
    format!("k{register:03}").into_bytes().into()
}

/// Maximum number of registers in a simulation.
pub(crate) const REGISTERS_MAX: usize = 200;

impl World {
    pub(crate) fn poll_all(&mut self) {
        let mut context = Context::from_waker(futures::task::noop_waker_ref());
        let mut tasks = std::mem::take(&mut self.admin);
        tasks.retain_mut(|(i, _, task)| {
            let node = &self.nodes[*i];
            let process = &node.live.as_ref().expect("a crash drops the store's admin requests").process;
            let entered = process.enter();
            let is_pending = task.as_mut().poll(&mut context).is_pending();
            drop(entered);
            if node.paused_until <= self.now {
                process.run();
            }
            is_pending
        });
        tasks.append(&mut self.admin);
        self.admin = tasks;
        let mut i = 0;
        while i < self.pending.len() {
            let pending = &mut self.pending[i];
            let outcome = match pending.task.as_mut().poll(&mut context) {
                Poll::Ready(outcome) => outcome,
                Poll::Pending if pending.deadline <= self.now => OpOutcome::Unknown,
                Poll::Pending => {
                    i += 1;
                    continue;
                }
            };
            let PendingOp { register, write, start, .. } = self.pending.swap_remove(i);
            self.finish(register, write, start, &outcome);
        }
    }

    fn next_stamp(&mut self) -> u64 {
        self.stamp += 1;
        self.stamp
    }

    pub(crate) fn finish(&mut self, register: usize, write: Option<u64>, start: u64, outcome: &OpOutcome) {
        let now = self.next_stamp();
        let (kind, end) = match (write, outcome) {
            (Some(value), OpOutcome::Done(_)) => (OpKind::Write(value), now),
            (Some(value), OpOutcome::Unknown) => (OpKind::Write(value), NEVER),
            (None, OpOutcome::Done(value)) => (OpKind::Read(*value), now),
            (None, OpOutcome::Unknown) | (_, OpOutcome::Rejected) => return,
        };
        let (event, value) = match (write, outcome) {
            (Some(value), _) => ("wrote", value),
            (None, OpOutcome::Done(value)) => ("read", *value),
            (None, _) => return,
        };
        self.record(event, &[register as u64, value, start, end]);
        let history = self.histories.entry(register).or_default();
        history.push(Op { kind, start, end });
        if history.len() == OPS_PER_REGISTER
            && let Some(index) = self.registers.iter().position(|r| *r == register)
        {
            match self.unused_registers.pop() {
                Some(next) => self.registers[index] = next,
                None => drop(self.registers.swap_remove(index)),
            }
        }
    }

    /// Starts a client operation, usually on the leader and sometimes on a random store.
    pub(crate) fn start_operation(&mut self) {
        let running = self.running();
        if running.is_empty() || self.registers.is_empty() {
            return;
        }
        let register = self.registers[self.rng.random_range(0..self.registers.len())];
        let history = self.histories.get(&register).map_or(0, Vec::len);
        let in_flight = self.pending.iter().filter(|p| p.register == register).count();
        if history + in_flight >= OPS_PER_REGISTER {
            return;
        }
        let random_node = running[self.rng.random_range(0..running.len())];
        let node = match self.rng.random_range(0..4) {
            0 => random_node,
            _ => self.leader(&register_key(register)).map_or(random_node, |(i, _)| i),
        };
        let write = self.rng.random_bool(0.45).then_some(self.next_value);
        self.next_value += 1;
        let replica = self.rng.random_bool(0.2);
        let task = self.task(node, register, write, replica);
        let start = self.next_stamp();
        let region = self.store(node).and_then(|s| s.region_by_key(&register_key(register)));
        let id = self.nodes[node].id;
        let region_id = region.map_or(0, |r| r.id);
        self.record(
            "request",
            &[id.get(), region_id, register as u64, write.unwrap_or(0), start, u64::from(replica)],
        );
        let pending =
            PendingOp { register, write, node, start, deadline: self.now + OPERATION_TIMEOUT, task };
        self.pending.push(pending);
    }

    fn task(&self, node: usize, register: usize, write: Option<u64>, replica: bool) -> SimFuture<OpOutcome> {
        let store = Arc::clone(self.store(node).expect("the store is running"));
        let key = register_key(register);
        Box::pin(async move {
            let Some(region) = store.region_by_key(&key) else { return OpOutcome::Rejected };
            let mut ctx = store.context_for(&region);
            let Some(value) = write else {
                ctx.replica_read = replica;
                let Ok(snapshot) = store.snapshot(&ctx).await else { return OpOutcome::Rejected };
                if !snapshot.contains(&key) {
                    return OpOutcome::Rejected;
                }
                let value = snapshot.get(Cf::Default, &key).expect("the engine can be read");
                let value = value.map_or(0, |v| String::from_utf8_lossy(&v).parse().expect("a number"));
                return OpOutcome::Done(value);
            };
            let put = Modify::Put(Cf::Default, key, value.to_string().into());
            match store.write(&ctx, WriteData::new(vec![put])).await {
                Ok(()) => OpOutcome::Done(value),
                Err(error) if error.undetermined_result.is_some() => OpOutcome::Unknown,
                Err(_) => OpOutcome::Rejected,
            }
        })
    }

    /// Sends a read or a write to a node, and runs until no operation on the register is pending.
    pub(crate) fn run_operation(&mut self, node: usize, register: usize, write: Option<u64>) {
        let task = self.task(node, register, write, false);
        let start = self.next_stamp();
        let deadline = self.now + OPERATION_TIMEOUT;
        self.pending.push(PendingOp { register, write, node, start, deadline, task });
        while self.pending.iter().any(|p| p.register == register) {
            self.step();
        }
    }

    /// Performs the final read of a register.
    pub(crate) fn final_read(&mut self, register: usize) {
        let deadline = self.now + 20_000 * MS;
        loop {
            assert!(self.now < deadline, "register {register} cannot be read");
            let Some((node, _)) = self.leader(&register_key(register)) else {
                self.step();
                continue;
            };
            let history = self.histories.get(&register).map_or(0, Vec::len);
            self.run_operation(node, register, None);
            if self.histories.get(&register).map_or(0, Vec::len) > history {
                return;
            }
        }
    }

    /// Returns whether any client or admin operation is pending.
    pub(crate) fn is_busy(&self) -> bool {
        !self.pending.is_empty() || !self.admin.is_empty()
    }
}
