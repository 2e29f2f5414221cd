//! Concurrency, rate limiting and progress reporting of a backup or restore.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::sleep;

use rutile_cluster::background_task::BackgroundTask;
use rutile_cluster::jobs::RateLimiter;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::BackupOptions;

const TICK: Duration = Duration::from_millis(500);
/// Memory reserved for each range in transfer: a data file, and a block before and after its encoding.
pub const TRANSFER_BYTES: usize = 32 << 20;

/// The limits and progress of one backup or restore.
pub struct BackupProgress {
    pub concurrency: usize,
    /// Limits the bytes per second.
    pub limiter: RateLimiter,
    /// Lowers the size of exported blocks and of their files.
    pub file_bytes_max: usize,
    done: AtomicU64,
    total: AtomicU64,
    has_uploaded: AtomicBool,
}

impl BackupProgress {
    /// Lowers the concurrency to what fits into half of the memory quota.
    pub fn new(options: &BackupOptions, quota_bytes: usize) -> BackupProgress {
        let concurrency_max = (quota_bytes / 2 / TRANSFER_BYTES).clamp(1, 64) as u64;
        let limiter = RateLimiter::default();
        limiter.set_limit(options.mb_per_s.unwrap_or(0).saturating_mul(1 << 20));
        BackupProgress {
            concurrency: options.concurrency.unwrap_or(4).clamp(1, concurrency_max) as usize,
            limiter,
            file_bytes_max: usize::MAX,
            done: AtomicU64::new(0),
            total: AtomicU64::new(0),
            has_uploaded: AtomicBool::new(false),
        }
    }

    /// Adds `amount` to the expected total.
    pub fn add_total(&self, amount: u64) {
        self.total.fetch_add(amount, Relaxed);
    }

    /// Records that a checkpoint or a part of the change feed has reached the storage.
    pub fn note_upload(&self) {
        self.has_uploaded.store(true, Relaxed);
    }

    /// Returns whether there has been such an upload since the last call.
    pub fn take_has_uploaded(&self) -> bool {
        self.has_uploaded.swap(false, Relaxed)
    }

    /// Records `amount` of progress, made of `bytes` of keys and values, and sleeps to respect the rate
    /// limit.
    pub async fn advance(&self, amount: u64, bytes: u64) {
        self.done.fetch_add(amount, Relaxed);
        self.limiter.admit(bytes).await;
    }

    /// Runs `work`, reporting its progress as a task and in the process list.
    ///
    /// # Errors
    ///
    /// Returns the error of `work`. Also fails if there is no memory for its buffers.
    pub async fn run_with_progress<T>(
        &self,
        kind: &str,
        subject: String,
        ctx: &StatementContext,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut buffers = ctx.memory.reserve();
        buffers.grow(self.concurrency * TRANSFER_BYTES)?;
        let mut task = BackgroundTask {
            id: rand::random(),
            kind: kind.to_owned(),
            subject,
            ..BackgroundTask::default()
        };
        let (end, ended) = tokio::sync::watch::channel(None);
        let working = async {
            let done = work.await;
            end.send_replace(Some(
                done.as_ref().map_or_else(Error::to_string, |_| BackgroundTask::DONE.to_owned()),
            ));
            done
        };
        let reporting = async {
            let mut ended = ended;
            loop {
                task.done = self.done.load(Relaxed);
                task.total = self.total.load(Relaxed);
                task.end = ended.borrow_and_update().clone();
                let report = task.progress();
                let left =
                    report.seconds_left.map(|seconds| format!(", {seconds} s left")).unwrap_or_default();
                let _stage = ctx.eval.stage.enter(format!("{kind}: {}%{left}", report.percent.unwrap_or(0)));
                if let Err(error) = task.save(&ctx.client).await {
                    tracing::debug!(%error, "failed to save {kind} progress");
                }
                if task.end.is_some() {
                    return;
                }
                tokio::select! {
                    () = sleep(TICK) => {}
                    _ = ended.changed() => {}
                }
            }
        };
        tokio::join!(working, reporting).0
    }
}

/// Runs `work` until it ends or the statement is killed.
///
/// # Errors
///
/// Returns the error of `work`, or `QueryInterrupted`.
pub async fn until_killed<T>(ctx: &StatementContext, work: impl Future<Output = Result<T>>) -> Result<T> {
    ctx.cancel.run_until_cancelled(work).await.unwrap_or(Err(Error::QueryInterrupted))
}
