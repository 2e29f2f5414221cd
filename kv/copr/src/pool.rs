//! The coprocessor thread pool, which prevents large scans from blocking the threads that serve point gets.
//!
//! Each job runs one time-limited page, so queued jobs run between the pages of a large scan. Long work has
//! had its turn from the CPU scheduler before it is queued.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex};
use rutile_base::{faults, supervisor};
use rutile_proto::kvrpcpb::CommandPri;

/// Maximum number of queued jobs. Beyond it, callers get a busy error.
const QUEUE_LEN_MAX: usize = 4096;
/// One in this many dequeues prefers a normal-priority job, to prevent starvation.
const NORMAL_PRIORITY_PERIOD: u64 = 16;
/// Deeply nested expressions are evaluated recursively.
const STACK_BYTES: usize = 8 << 20;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Queues {
    /// The high-priority queue, then the queue of all other jobs.
    waiting: [VecDeque<Job>; 2],
    dequeues: u64,
    stopped: bool,
}

impl Queues {
    fn take(&mut self) -> Option<Job> {
        self.dequeues += 1;
        if self.dequeues.is_multiple_of(NORMAL_PRIORITY_PERIOD) {
            return self.waiting.iter_mut().rev().find_map(VecDeque::pop_front);
        }
        self.waiting.iter_mut().find_map(VecDeque::pop_front)
    }

    fn len(&self) -> usize {
        self.waiting.iter().map(VecDeque::len).sum()
    }
}

#[derive(Default)]
struct Shared {
    queues: Mutex<Queues>,
    ready: Condvar,
}

impl Shared {
    fn add(&self, queue: usize, job: Job) -> Result<(), QueueFull> {
        let mut queues = self.queues.lock();
        if queues.len() >= QUEUE_LEN_MAX {
            return Err(QueueFull);
        }
        queues.waiting[queue].push_back(job);
        drop(queues);
        self.ready.notify_one();
        Ok(())
    }
}

/// A fixed number of threads. Dropping the pool stops them after their current jobs.
pub struct Pool {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

/// The job queue is full.
#[derive(Debug)]
pub struct QueueFull;

impl Pool {
    /// Starts `threads` threads.
    ///
    /// # Errors
    ///
    /// Fails if a thread cannot be spawned.
    pub fn start(threads: usize) -> std::io::Result<Pool> {
        let shared = Arc::<Shared>::default();
        let spawn = |number: usize| {
            let shared = Arc::clone(&shared);
            let run = move || supervisor::run("coprocessor", || run_worker(&shared));
            std::thread::Builder::new().name(format!("copr-{number}")).stack_size(STACK_BYTES).spawn(run)
        };
        let threads = (0..threads).map(spawn).collect::<Result<_, _>>()?;
        Ok(Pool { shared, threads })
    }

    /// Queues a job.
    ///
    /// # Errors
    ///
    /// Fails if the queue is full.
    pub fn run(&self, priority: CommandPri, job: impl FnOnce() + Send + 'static) -> Result<(), QueueFull> {
        self.shared.add(usize::from(priority != CommandPri::High), Box::new(job))
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.shared.queues.lock().stopped = true;
        self.shared.ready.notify_all();
        let current_thread = std::thread::current().id();
        for thread in self.threads.drain(..) {
            // The pool may be dropped by one of its own jobs, and a thread cannot join itself.
            if thread.thread().id() != current_thread {
                let _ = thread.join();
            }
        }
    }
}

fn run_worker(shared: &Shared) {
    loop {
        let mut queues = shared.queues.lock();
        let job = loop {
            if queues.stopped {
                return;
            }
            match queues.take() {
                Some(job) => break job,
                None => shared.ready.wait(&mut queues),
            }
        };
        drop(queues);
        faults::panic_point("coprocessor");
        job();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn high_priority_runs_first_and_all_jobs_run() {
        let pool = Pool::start(1).unwrap();
        let (started, wait_started) = mpsc::sync_channel(8);
        let (release, released) = mpsc::sync_channel::<()>(1);
        let hold = move || {
            started.send(()).unwrap();
            released.recv().unwrap();
        };
        pool.run(CommandPri::Normal, hold).unwrap();
        wait_started.recv().unwrap();
        let (done, order) = mpsc::sync_channel(8);
        for priority in [CommandPri::Normal, CommandPri::High] {
            let done = done.clone();
            pool.run(priority, move || done.send(priority).unwrap()).unwrap();
        }
        release.send(()).unwrap();
        let order: Vec<_> = order.iter().take(2).collect();
        assert_eq!(order, [CommandPri::High, CommandPri::Normal]);
    }

    #[test]
    fn normal_priority_is_not_starved() {
        let mut queues = Queues::default();
        let ran = Arc::new(Mutex::new(Vec::new()));
        for queue in [0, 1] {
            for _ in 0..NORMAL_PRIORITY_PERIOD {
                let ran = Arc::clone(&ran);
                queues.waiting[queue].push_back(Box::new(move || ran.lock().push(queue)));
            }
        }
        for _ in 0..NORMAL_PRIORITY_PERIOD {
            queues.take().unwrap()();
        }
        assert_eq!(ran.lock().iter().filter(|queue| **queue == 1).count(), 1);
    }
}
