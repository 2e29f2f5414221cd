//! The CPU profiler, which is built on the `pprof` crate. A timer sends `SIGPROF` to a running thread, whose
//! signal handler unwinds its stack with `framehop`. Between profiles, the timer is off and the signal is
//! ignored.
//!
//! Invariant: the handler neither allocates nor waits for a lock, because the code that it has interrupted
//! may be inside the allocator or hold that lock. The crate breaks this rule in two places:
//!
//! | The crate's handler | Remedy |
//! |---|---|
//! | Loads the unwind tables when it runs for the first time | `prepare` runs it as an ordinary function |
//! | Calls libgcc, which can take the dynamic loader's lock | `_Unwind_FindEnclosingFunction` is replaced |
//!
//! Otherwise, the handler drops its sample if another thread is in the handler, and lets the kernel check
//! each address before it reads the stack. It is installed with `SA_RESTART`. Check all this again when the
//! crate is upgraded.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use pprof::ProfilerGuard;
use tokio::sync::Semaphore;

use crate::symbols::Symbols;
use crate::{Error, Kind, Profile, Sample};

/// The longest profile. The console's port closes a connection after five minutes.
pub const SECONDS_MAX: u64 = 120;
/// Samples per second of CPU time. It is not 100, so that samples do not keep in step with periodic work.
const FREQUENCY_HZ_MAX: u64 = 99;
/// Bounds the size of a recording, which needs up to 1.1 kB of memory and of disk space for each sample.
const SAMPLES_MAX: u64 = 50_000;

/// A process has only one profiling timer.
static RECORDING: Semaphore = Semaphore::const_new(1);

unsafe extern "C" {
    /// The signal handler of the `pprof` crate.
    fn perf_signal_handler(signal: c_int, info: *mut c_void, context: *mut c_void);
}

/// Replaces libgcc's function of this name, which returns the start of the function that contains an address.
///
/// The signal handler calls it for every frame, only to merge similar stacks. Unless libgcc was built for
/// glibc 2.35 or later, it calls `dl_iterate_phdr`, and so deadlocks if the signal has interrupted a thread
/// that is taking the same lock for a panic or a heap sample. The unwinding of panics and exceptions does not
/// use the function, and backtraces accept this result, which they also get on other platforms.
// SAFETY: the signature is that of libgcc's function.
#[unsafe(no_mangle)]
extern "C" fn _Unwind_FindEnclosingFunction(address: *mut c_void) -> *mut c_void {
    address
}

/// Records the stacks of all threads that use the CPU during the next `seconds`. Dropping the future stops
/// the recording.
///
/// # Errors
///
/// Fails if `seconds` is not from 1 to [`SECONDS_MAX`], another profile is being recorded, or no temporary
/// file can be written.
pub async fn record(seconds: u64) -> Result<Profile, Error> {
    if !(1..=SECONDS_MAX).contains(&seconds) {
        return Err(Error::InvalidDuration);
    }
    let permit = RECORDING.try_acquire().map_err(|_| Error::Busy)?;
    tracing::info!(seconds, "recording a CPU profile");
    let (_is_awaited, cancelled) = mpsc::sync_channel(0);
    let work = move || {
        let _permit = permit;
        record_blocking(seconds, &cancelled)
    };
    tokio::task::spawn_blocking(work).await.map_err(Error::failed)?
}

/// Returns the highest frequency at which busy cores produce at most [`SAMPLES_MAX`] samples.
fn frequency_hz(seconds: u64, cores: u64) -> u64 {
    (SAMPLES_MAX / (seconds * cores)).clamp(1, FREQUENCY_HZ_MAX)
}

/// Makes the signal handler safe to run. No profile may be running.
fn prepare() -> Result<(), Error> {
    // If the crate fails to create its file, it stays unusable until the process ends.
    tempfile::NamedTempFile::new().map_err(Error::TemporaryFile)?;
    // SAFETY: the handler ignores its first two arguments, and records an empty stack if it has no context.
    unsafe { perf_signal_handler(0, std::ptr::null_mut(), std::ptr::null_mut()) };
    // The end of a profile discards that stack. It also replaces the file of the previous profile, which a
    // cleaner of the temporary directory may have deleted since.
    ProfilerGuard::new(1).map(drop).map_err(Error::failed)
}

/// Records a profile, unless the sender of `cancelled` is dropped first.
fn record_blocking(seconds: u64, cancelled: &Receiver<()>) -> Result<Profile, Error> {
    prepare()?;
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let frequency_hz = frequency_hz(seconds, cores);
    let profiler = ProfilerGuard::new(frequency_hz as c_int).map_err(Error::failed)?;
    let started_at_ms = rutile_base::clock::now_ms();
    let start = Instant::now();
    // Starting the profiler has loaded the executable's debug information, which nothing here needs.
    backtrace::clear_symbol_cache();
    if cancelled.recv_timeout(Duration::from_secs(seconds)) != Err(RecvTimeoutError::Timeout) {
        return Err(Error::failed("the profile was cancelled"));
    }
    let duration = start.elapsed();
    let report = profiler.report().build_unresolved().map_err(Error::failed)?;
    drop(profiler);

    let period = 1_000_000_000 / frequency_hz;
    let mut symbols = Symbols::of_process().map_err(Error::failed)?;
    let mut samples = Vec::new();
    for (recorded, count) in report.data {
        // All addresses but the first are return addresses, which follow their call.
        let frames = recorded.frames.iter().enumerate();
        let addresses = frames.map(|(depth, frame)| frame.ip.saturating_sub(usize::from(depth > 0)));
        let thread = String::from_utf8_lossy(&recorded.thread_name[..recorded.thread_name_length]);
        samples.push(Sample {
            stack: addresses.map(|address| symbols.name(address)).collect(),
            thread: Some(thread.into_owned()),
            count: count as u64,
            value: count as u64 * period,
        });
    }
    Ok(Profile { kind: Kind::Cpu, started_at_ms, duration, period, samples })
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// Serializes the tests that record.
    static TURN: Semaphore = Semaphore::const_new(1);

    /// Runs `work` in a loop on a thread named `planted`, until `test` has completed.
    async fn while_running(work: fn(), test: impl Future<Output = ()>) {
        let is_done = Arc::new(AtomicBool::new(false));
        let must_stop = Arc::clone(&is_done);
        let run = move || {
            while !must_stop.load(Ordering::Relaxed) {
                work();
            }
        };
        let thread = std::thread::Builder::new().name("planted".to_owned()).spawn(run).unwrap();
        test.await;
        is_done.store(true, Ordering::Relaxed);
        thread.join().unwrap();
    }

    /// Records until the planted thread has 30 samples, and returns the share of them that are in `function`.
    async fn share_of(function: &str) -> f64 {
        let mut total = 0;
        let mut matching = 0;
        for _ in 0..120 {
            for sample in record(1).await.unwrap().samples {
                if sample.thread.as_deref() == Some("planted") {
                    total += sample.count;
                    matching += sample.count * u64::from(sample.stack.iter().any(|name| **name == *function));
                }
            }
            if total >= 30 {
                return matching as f64 / total as f64;
            }
        }
        panic!("the planted thread has only {total} samples");
    }

    #[inline(never)]
    fn planted_hot_function() {
        for number in 0..1_000_000_u64 {
            black_box(number);
        }
    }

    #[tokio::test]
    async fn planted_hot_function_is_found() {
        let _turn = TURN.acquire().await;
        let test = async {
            let share = share_of("rutile_profile::cpu::tests::planted_hot_function").await;
            assert!(share > 0.8, "{share}");
        };
        while_running(planted_hot_function, test).await;
    }

    #[inline(never)]
    fn allocate_and_unwind() {
        for _ in 0..100 {
            drop(black_box(Vec::<u8>::with_capacity(8 << 20)));
            assert!(std::panic::catch_unwind(|| std::panic::resume_unwind(Box::new(()))).is_err());
        }
    }

    #[tokio::test]
    async fn thread_is_sampled_inside_the_allocator_and_the_unwinder() {
        let _turn = TURN.acquire().await;
        let test = async {
            assert!(share_of("rutile_profile::cpu::tests::allocate_and_unwind").await > 0.0);
        };
        while_running(allocate_and_unwind, test).await;
    }

    #[test]
    fn other_crates_call_the_replacement_of_libgcc_s_function() {
        let mut frames = 0;
        backtrace::trace(|frame| {
            assert_eq!(frame.symbol_address(), frame.ip());
            frames += 1;
            true
        });
        assert!(frames > 1);
    }

    #[tokio::test]
    async fn second_profile_is_refused_until_the_first_is_cancelled() {
        let _turn = TURN.acquire().await;
        tokio::select! {
            biased;
            first = record(SECONDS_MAX) => panic!("{first:?}"),
            second = record(1) => assert!(matches!(second, Err(Error::Busy))),
        }
        let ended = tokio::time::timeout(Duration::from_secs(SECONDS_MAX - 1), RECORDING.acquire()).await;
        drop(ended.unwrap());
        record(1).await.unwrap();
    }

    #[test]
    fn long_profiles_of_many_cores_have_a_lower_frequency() {
        assert_eq!(frequency_hz(30, 16), 99);
        assert_eq!(frequency_hz(120, 64), 6);
        assert_eq!(frequency_hz(120, 1024), 1);
    }
}
