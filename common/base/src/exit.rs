//! Immediate process exit and restart.
#![allow(unsafe_code)]

use std::io::Write;
use std::os::fd::RawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use crate::{encryption, redact, stderr};

/// Maximum time that an exit waits for the queued log lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

fn printable(reason: &str) -> String {
    if encryption::is_enabled() { redact::without_keys(reason) } else { reason.to_owned() }
}

/// Prints the reason as the last line of the process, and exits with status 1.
pub fn with_error(reason: &str) -> ! {
    with_status(1, reason)
}

/// Prints the reason as the last line of the process, and exits with this status.
pub fn with_status(status: u8, reason: &str) -> ! {
    stderr::close(format!("rutile: {}\n", printable(reason)).as_bytes());
    now(status)
}

/// Exits without running the static destructors of the C++ storage library. A thread that is still releasing
/// a database, such as a client's long scan, would find its locks destroyed and abort. All data must already
/// be durable.
pub fn now(code: u8) -> ! {
    let _ = std::io::stdout().flush();
    stderr::close(b"");
    stderr::flush(FLUSH_TIMEOUT);
    // SAFETY: `_exit` takes no pointers, runs no code of this process, and does not return.
    unsafe { libc::_exit(i32::from(code)) }
}

/// Prints the reason, and replaces the process by a new run of the same command. Exits with status 1 if that
/// fails.
pub(crate) fn restart(reason: &str) -> ! {
    let _ = std::io::stdout().flush();
    // The queue stays open for the error below.
    stderr::write(format!("rutile: restarting: {}\n", printable(reason)).as_bytes());
    stderr::flush(FLUSH_TIMEOUT);
    close_files_on_exec();
    ignore_profiling_signal();
    #[cfg(target_os = "linux")]
    parent_death_signal::restore();
    let error = match std::env::current_exe() {
        Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    };
    with_error(&format!("{reason}; start the process again, because it could not restart itself: {error}"))
}

/// Keeps all open files but the standard streams from the next program. The stores' Raft logs are opened
/// without `O_CLOEXEC`, and an inherited descriptor would keep the space of a deleted file.
fn close_files_on_exec() {
    let entries = std::fs::read_dir("/dev/fd").into_iter().flatten().flatten();
    let descriptors = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<RawFd>().ok());
    for descriptor in descriptors.filter(|descriptor| *descriptor > libc::STDERR_FILENO) {
        // SAFETY: The call takes no pointers and closes nothing. It fails if the descriptor is no longer
        // open.
        let _ = unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
}

/// Keeps a CPU profile that is being recorded from killing the next program, which inherits the profiler's
/// timer but not its signal handler. A signal that is ignored stays ignored.
fn ignore_profiling_signal() {
    // SAFETY: The call installs no handler.
    unsafe { libc::signal(libc::SIGPROF, libc::SIG_IGN) };
}

/// The signal that a launcher has requested for its own death. It belongs to the main thread, so a restart
/// from another one would lose it.
#[cfg(target_os = "linux")]
pub(crate) mod parent_death_signal {
    use std::sync::atomic::{AtomicI32, Ordering};

    static SIGNAL: AtomicI32 = AtomicI32::new(0);

    /// Remembers the signal of the calling thread.
    pub(crate) fn save() {
        let mut signal: libc::c_int = 0;
        // SAFETY: The call writes one `int` through the pointer, which is valid.
        let _ = unsafe { libc::prctl(libc::PR_GET_PDEATHSIG, &raw mut signal) };
        SIGNAL.store(signal, Ordering::SeqCst);
    }

    /// Gives the remembered signal to the calling thread.
    pub(super) fn restore() {
        let signal = libc::c_ulong::try_from(SIGNAL.load(Ordering::SeqCst)).unwrap_or(0);
        // SAFETY: The call takes no pointers.
        let _ = unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, signal) };
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn next_program_inherits_no_open_file() {
        let file = tempfile::tempfile().unwrap();
        let descriptor = std::os::fd::AsRawFd::as_raw_fd(&file);
        // SAFETY: The call takes no pointers, and the file is open.
        assert_eq!(unsafe { libc::fcntl(descriptor, libc::F_SETFD, 0) }, 0);
        close_files_on_exec();
        // SAFETY: As above.
        assert_eq!(unsafe { libc::fcntl(descriptor, libc::F_GETFD) }, libc::FD_CLOEXEC);
    }

    #[test]
    fn next_program_survives_the_profiling_signal() {
        ignore_profiling_signal();
        assert!(Command::new("sh").args(["-c", "kill -s PROF $$"]).status().unwrap().success());
    }

    #[test]
    fn parent_death_signal_passes_to_another_thread() {
        // SAFETY: The call takes no pointers. SIGWINCH is ignored by default.
        unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGWINCH as libc::c_ulong) };
        parent_death_signal::save();
        let other = std::thread::spawn(|| {
            parent_death_signal::restore();
            let mut signal: libc::c_int = 0;
            // SAFETY: The call writes one `int` through the pointer, which is valid.
            unsafe { libc::prctl(libc::PR_GET_PDEATHSIG, &raw mut signal) };
            signal
        });
        assert_eq!(other.join().unwrap(), libc::SIGWINCH);
    }
}
