//! The decisions of the CPU scheduler: a token bucket whose rate is what short work leaves, in front of a
//! fair queue. It reads no clock and wakes no task.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::fair_queue::FairQueue;
use super::group::{Group, background_group};

/// The share of the cores that long work keeps beside any amount of short work.
const LONG_SHARE_MIN: f64 = 0.15;
/// Time constant of the moving average of short work.
const AVERAGE_SECONDS: f64 = 0.05;
/// Short work from which long work is limited.
const SHORT_CORES_MIN: f64 = 0.1;
/// Time for which one short statement limits long work. Statements that wait behind long slices use little
/// CPU time, so they would never reach `SHORT_CORES_MIN`.
const STATEMENT_HOLD: Duration = Duration::from_millis(100);
/// Time for which a group counts as active after a charge.
const ACTIVE_HOLD: Duration = Duration::from_secs(1);
/// The bounds of the bucket, as the time in which it gains that much.
const CREDIT_SECONDS_MAX: f64 = 0.02;
const DEBT_SECONDS_MAX: f64 = 0.4;
/// Time after which a turn no longer keeps another from being granted.
const TURN_TIME_MAX: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Free,
    Shared,
    Limited,
}

/// The short work of one round.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ShortWork {
    pub cpu: Duration,
    /// Whether this work includes a statement, which shares the runtime's workers with long statements.
    pub has_statement: bool,
}

/// The state of the scheduler. `T` is a waiter.
pub(super) struct Policy<T> {
    cores: f64,
    mode: Mode,
    advanced_at: Instant,
    short_cores: f64,
    limited_until: Instant,
    shared_until: Instant,
    /// The time until which a group other than that of background work is active.
    statement_until: Instant,
    /// The group of the last charge, and the time until which it is active.
    active: Option<(Arc<Group>, Instant)>,
    /// The CPU time in the bucket. It grows only in [`Policy::advance`].
    balance_seconds: f64,
    /// The ids and grant times of the turns that have neither ended nor expired, oldest first.
    turns: VecDeque<(u64, Instant)>,
    last_id: u64,
    queue: FairQueue<T>,
}

impl<T> Policy<T> {
    pub fn new(cores: usize, now: Instant) -> Self {
        Policy {
            cores: cores as f64,
            mode: Mode::Free,
            advanced_at: now,
            short_cores: 0.0,
            limited_until: now,
            shared_until: now,
            statement_until: now,
            active: None,
            balance_seconds: 0.0,
            turns: VecDeque::new(),
            last_id: 0,
            queue: FairQueue::default(),
        }
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    pub fn short_cores(&self) -> f64 {
        self.short_cores
    }

    /// Returns the cores for long work. Short work counts twice, because Raft, applying and the kernel work
    /// for it too. Up to one more core stays free, so that short work need not wait for a core.
    pub fn allowed_cores(&self) -> f64 {
        let short = 2.0 * self.short_cores;
        (self.cores - short - short.min(1.0)).max(LONG_SHARE_MIN * self.cores)
    }

    pub fn waiters(&self) -> impl Iterator<Item = &T> {
        self.queue.items()
    }

    /// Returns whether there has been no long work lately.
    pub fn is_idle(&self, now: Instant) -> bool {
        self.queue.is_empty() && self.active.as_ref().is_none_or(|(_, until)| *until <= now)
    }

    /// Returns whether a long statement has been charged lately.
    pub fn has_long_statement(&self, now: Instant) -> bool {
        now < self.statement_until
    }

    /// Ends a round: chooses the mode, and fills the bucket.
    pub fn advance(&mut self, short: ShortWork, now: Instant) {
        let seconds = (now - self.advanced_at).as_secs_f64().max(1e-6);
        self.advanced_at = now;
        let cores = (short.cpu.as_secs_f64() / seconds).min(self.cores);
        self.short_cores = cores + (self.short_cores - cores) * (-seconds / AVERAGE_SECONDS).exp();
        if short.has_statement {
            self.limited_until = now + STATEMENT_HOLD;
        }
        self.mode = if self.short_cores >= SHORT_CORES_MIN || now < self.limited_until {
            Mode::Limited
        } else if now < self.shared_until {
            Mode::Shared
        } else {
            Mode::Free
        };
        let allowed = self.allowed_cores();
        self.balance_seconds = match self.mode {
            Mode::Limited => (self.balance_seconds + allowed * seconds)
                .clamp(-allowed * DEBT_SECONDS_MAX, allowed * CREDIT_SECONDS_MAX),
            Mode::Shared | Mode::Free => 0.0,
        };
    }

    pub fn charge(&mut self, group: &Arc<Group>, cpu: Duration, now: Instant) {
        if let Some((previous, until)) = self.active.replace((Arc::clone(group), now + ACTIVE_HOLD))
            && !Arc::ptr_eq(&previous, group)
        {
            self.shared_until = until;
        }
        if !Arc::ptr_eq(group, &background_group()) {
            self.statement_until = now + ACTIVE_HOLD;
        }
        self.queue.charge(group, cpu);
        if self.mode == Mode::Limited {
            self.balance_seconds -= cpu.as_secs_f64();
        }
    }

    pub fn enqueue(&mut self, group: &Arc<Group>, waiter: T) {
        self.queue.push(group, waiter);
    }

    pub fn release(&mut self, id: u64) {
        self.turns.retain(|(other, _)| *other != id);
    }

    fn has_turn(&self) -> bool {
        self.mode == Mode::Free
            || ((self.turns.len() as f64) < self.allowed_cores() && self.balance_seconds >= 0.0)
    }

    /// Removes the waiters whose turn it is, and returns them with the ids of their turns. Waiters that fail
    /// `is_waiting` are discarded.
    pub fn grant(&mut self, now: Instant, is_waiting: impl Fn(&T) -> bool) -> Vec<(u64, Arc<Group>, T)> {
        self.turns.retain(|(_, granted_at)| now - *granted_at < TURN_TIME_MAX);
        let mut grants = Vec::new();
        while self.has_turn()
            && let Some((group, waiter)) = self.queue.pop()
        {
            if is_waiting(&waiter) {
                self.last_id += 1;
                self.turns.push_back((self.last_id, now));
                grants.push((self.last_id, group, waiter));
            }
        }
        grants
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::group::group;

    const TICK: Duration = Duration::from_millis(5);

    /// A machine with two cores. A waiter is the index of its group.
    struct Machine {
        policy: Policy<usize>,
        now: Instant,
    }

    impl Machine {
        /// Starts four long tasks in each group.
        fn new(groups: &[Arc<Group>]) -> Machine {
            let now = Instant::now();
            let mut policy = Policy::new(2, now);
            for (index, group) in groups.iter().enumerate() {
                (0..4).for_each(|_| policy.enqueue(group, index));
            }
            Machine { policy, now }
        }

        /// Lets time pass with this much short work, and returns the grants.
        fn advance(&mut self, time: Duration, short_cores: f64) -> Vec<(u64, Arc<Group>, usize)> {
            self.now += time;
            self.policy.advance(ShortWork { cpu: time.mul_f64(short_cores), has_statement: false }, self.now);
            self.policy.grant(self.now, |_| true)
        }

        /// Runs for 10 s with slices of one tick. Returns the cores that the first two groups have used.
        fn run(&mut self, short_cores: f64) -> [f64; 2] {
            let mut cores = [0.0; 2];
            for _ in 0..2000 {
                for (id, group, index) in self.advance(TICK, short_cores) {
                    self.policy.charge(&group, TICK, self.now);
                    self.policy.release(id);
                    self.policy.enqueue(&group, index);
                    cores[index] += 1.0 / 2000.0;
                }
            }
            cores
        }
    }

    #[test]
    fn long_work_gets_what_short_work_leaves_and_keeps_its_minimum() {
        for (short_cores, expected) in [(0.2, 1.2), (0.3, 0.8), (0.5, 0.3), (2.0, 0.3)] {
            let mut machine = Machine::new(&[group("policy alone", 100)]);
            machine.run(short_cores);
            let [cores, _] = machine.run(short_cores);
            assert!((cores - expected).abs() < 0.02, "{cores} beside {short_cores}");
        }
    }

    #[test]
    fn groups_share_by_weight_with_and_without_short_work() {
        for (short_cores, mode, total) in [(2.0, Mode::Limited, 0.3), (0.0, Mode::Shared, 2.0)] {
            let mut machine = Machine::new(&[group("policy light", 100), group("policy heavy", 400)]);
            machine.run(short_cores);
            let [light, heavy] = machine.run(short_cores);
            assert_eq!(machine.policy.mode(), mode);
            assert!((light + heavy - total).abs() < 0.02, "{light} and {heavy}");
            assert!((3.5..4.5).contains(&(heavy / light)), "{light} and {heavy}");
        }
    }

    #[test]
    fn turn_that_is_never_returned_expires() {
        let mut machine = Machine::new(&[group("policy stuck", 100)]);
        assert_eq!(machine.advance(Duration::from_secs(1), 2.0).len(), 1);
        assert!(machine.advance(TICK, 2.0).is_empty());
        assert_eq!(machine.advance(TURN_TIME_MAX, 2.0).len(), 1);
    }

    #[test]
    fn neither_a_pause_nor_a_long_slice_counts_for_long() {
        let groups = [group("policy paused", 100)];
        let mut machine = Machine::new(&groups);
        machine.run(2.0);
        let granted = machine.advance(Duration::from_secs(60), 2.0);
        granted.into_iter().for_each(|(id, ..)| machine.policy.release(id));
        assert!(machine.run(2.0)[0] < 0.32);
        machine.policy.charge(&groups[0], Duration::from_secs(60), machine.now);
        assert!(machine.run(2.0)[0] > 0.27);
    }

    #[test]
    fn background_work_does_not_count_as_a_long_statement() {
        let Machine { mut policy, now } = Machine::new(&[]);
        policy.charge(&background_group(), TICK, now);
        assert!(!policy.has_long_statement(now));
        policy.charge(&group("policy statement", 100), TICK, now);
        policy.charge(&background_group(), TICK, now + TICK);
        assert!(policy.has_long_statement(now + TICK));
        assert!(!policy.has_long_statement(now + ACTIVE_HOLD));
    }

    #[test]
    fn one_statement_limits_long_work_for_a_moment() {
        let groups = [group("policy free", 100)];
        let mut machine = Machine::new(&groups);
        machine.policy.advance(ShortWork { cpu: Duration::ZERO, has_statement: true }, machine.now);
        machine.policy.charge(&groups[0], Duration::from_secs(60), machine.now);
        assert!(machine.advance(TICK, 0.0).is_empty());
        assert_eq!(machine.advance(STATEMENT_HOLD, 0.0).len(), 4);
        assert_eq!(machine.policy.mode(), Mode::Free);
    }
}
