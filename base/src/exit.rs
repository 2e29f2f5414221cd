//! Immediate process exit.
#![allow(unsafe_code)]

use std::io::Write;
use std::time::Duration;

use crate::stderr;

/// Maximum time that an exit waits for the queued log lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Prints the reason as the last line of the process, and exits with status 1.
pub fn with_error(reason: &str) -> ! {
    stderr::close(format!("rutile: {reason}\n").as_bytes());
    now(1)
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
