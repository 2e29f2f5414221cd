//! A queue in front of standard error, so that a log on a hung disk or a full pipe blocks no thread of a
//! server.
//!
//! A thread writes the queued lines. While the queue is full, further lines are dropped and counted. Every
//! [exit](crate::exit) waits a limited time for the queue to drain. Until [`start`] is called, lines are
//! written directly. Errors are ignored, because there is nowhere to report them.

use std::io::Write;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

const QUEUED_BYTES_MAX: usize = 4 << 20;

static QUEUE: Queue = Queue::new();
static HAS_THREAD: OnceLock<bool> = OnceLock::new();

/// Starts the thread that writes the queue.
pub fn start() {
    HAS_THREAD.get_or_init(|| {
        let thread = std::thread::Builder::new().name("rutile-log".to_owned());
        thread.spawn(|| QUEUE.run(std::io::stderr())).is_ok()
    });
}

fn is_queued() -> bool {
    HAS_THREAD.get() == Some(&true)
}

/// Writes whole lines without waiting.
pub fn write(lines: &[u8]) {
    if is_queued() {
        QUEUE.push(lines);
    } else {
        let _ = std::io::stderr().write_all(lines);
    }
}

/// Writes the last line of the process, even if the queue is full. Later lines are discarded.
pub(crate) fn close(last_line: &[u8]) {
    if is_queued() {
        QUEUE.close(last_line);
    } else {
        write(last_line);
    }
}

/// Waits until the queue has been written, but no longer than `timeout`.
pub fn flush(timeout: Duration) {
    QUEUE.flush(timeout);
}

/// Passes each write to [`write()`].
pub struct QueuedStderr;

impl Write for QueuedStderr {
    fn write(&mut self, lines: &[u8]) -> std::io::Result<usize> {
        write(lines);
        Ok(lines.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    bytes: Vec<u8>,
    dropped_lines: u64,
    is_writing: bool,
    is_closed: bool,
}

impl State {
    fn report_dropped_lines(&mut self) {
        let count = std::mem::take(&mut self.dropped_lines);
        if count > 0 {
            self.bytes.extend_from_slice(format!("{count} log lines were dropped\n").as_bytes());
        }
    }
}

impl Queue {
    const fn new() -> Queue {
        let state = State { bytes: Vec::new(), dropped_lines: 0, is_writing: false, is_closed: false };
        Queue { state: Mutex::new(state), changed: Condvar::new() }
    }

    fn push(&self, lines: &[u8]) {
        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }
        if state.bytes.len() < QUEUED_BYTES_MAX {
            state.bytes.extend_from_slice(lines);
            self.changed.notify_all();
        } else {
            state.dropped_lines += 1;
        }
    }

    fn close(&self, last_line: &[u8]) {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.is_closed, true) {
            state.report_dropped_lines();
            state.bytes.extend_from_slice(last_line);
            self.changed.notify_all();
        }
    }

    fn flush(&self, timeout: Duration) {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| state.is_writing || !state.bytes.is_empty(), timeout);
    }

    /// Writes the queue to `output` until it is closed and empty.
    fn run(&self, mut output: impl Write) {
        loop {
            let mut state = self.state.lock();
            state.is_writing = false;
            self.changed.notify_all();
            self.changed.wait_while(&mut state, |state| state.bytes.is_empty() && !state.is_closed);
            if state.bytes.is_empty() {
                return;
            }
            state.report_dropped_lines();
            state.is_writing = true;
            let bytes = std::mem::take(&mut state.bytes);
            drop(state);
            let _ = output.write_all(&bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stuck_output_blocks_nobody_and_keeps_the_last_line() {
        let queue = Queue::new();
        let line = "x".repeat(1023) + "\n";
        let capacity = QUEUED_BYTES_MAX / line.len();
        for _ in 0..capacity + 3 {
            queue.push(line.as_bytes());
        }
        queue.close(b"the reason\n");
        queue.push(b"too late\n");
        queue.flush(Duration::from_millis(1));

        let mut output = Vec::<u8>::new();
        queue.run(&mut output);
        let end = output.strip_prefix(line.repeat(capacity).as_bytes()).unwrap();
        assert_eq!(String::from_utf8_lossy(end), "3 log lines were dropped\nthe reason\n");
    }
}
