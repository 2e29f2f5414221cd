//! Import progress reporting, to stderr and to the cluster.

use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;

use crate::error::Result;
use crate::remote::{RemoteServer, literal};

const WIDTH: u64 = 30;
/// Refresh interval when stderr is a terminal.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(250);
/// Reporting interval when stderr is redirected.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Counts {
    bytes: AtomicU64,
    rows: AtomicU64,
    total_bytes: AtomicU64,
    ended: AtomicBool,
}

/// Progress counters, shared by all readers.
#[derive(Clone, Default)]
pub struct ImportProgress(Arc<Counts>);

impl ImportProgress {
    /// Adds to the total number of bytes to read.
    pub fn expect_bytes(&self, bytes: u64) {
        self.0.total_bytes.fetch_add(bytes, Relaxed);
    }

    pub fn add_bytes(&self, bytes: u64) {
        self.0.bytes.fetch_add(bytes, Relaxed);
    }

    pub fn add_rows(&self, rows: u64) {
        self.0.rows.fetch_add(rows, Relaxed);
    }

    /// Returns the number of rows imported so far.
    pub fn rows(&self) -> u64 {
        self.0.rows.load(Relaxed)
    }

    /// Stops the progress display.
    pub fn end(&self) {
        self.0.ended.store(true, Relaxed);
    }

    /// Starts the progress display.
    pub fn show(&self) {
        let counts = Arc::clone(&self.0);
        let to_terminal = std::io::stderr().is_terminal();
        let start = Instant::now();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(if to_terminal { TERMINAL_INTERVAL } else { LOG_INTERVAL }).await;
                if counts.ended.load(Relaxed) {
                    return;
                }
                let line = line(&counts, start.elapsed());
                let _ = if to_terminal {
                    write!(std::io::stderr(), "\r{line}\x1b[K")
                } else {
                    writeln!(std::io::stderr(), "{line}")
                };
            }
        });
    }

    /// Runs `work` while reporting its progress to the cluster, for the console. Servers other than Rutile
    /// reject the reports, which is ignored.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or `work` fails.
    pub async fn run_reported<T>(
        &self,
        server: &RemoteServer,
        subject: &str,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut conn = server.connect("").await?;
        let id = uuid::Uuid::new_v4().as_u64_pair().0 >> 1;
        let (end, mut ended) = tokio::sync::watch::channel(String::new());
        let working = async {
            let result = work.await;
            end.send_replace(literal(
                &result.as_ref().map_or_else(ToString::to_string, |_| "done".to_owned()),
            ));
            result
        };
        let reporting = async {
            loop {
                let done = self.0.bytes.load(Relaxed);
                let total = self.0.total_bytes.load(Relaxed);
                let end = ended.borrow_and_update().clone();
                let note = format!("ADMIN NOTE IMPORT {id} {} {done} OF {total} {end}", literal(subject));
                if conn.query_drop(note).await.is_err() || !end.is_empty() {
                    return;
                }
                let _ = tokio::time::timeout(Duration::from_secs(1), ended.changed()).await;
            }
        };
        tokio::join!(working, reporting).0
    }

    /// Prints a message on its own line, clearing the progress bar.
    pub fn print_line(&self, line: &str) {
        let clear = if std::io::stderr().is_terminal() { "\r\x1b[K" } else { "" };
        eprintln!("{clear}{line}");
    }
}

fn line(counts: &Counts, elapsed: Duration) -> String {
    let bytes = counts.bytes.load(Relaxed);
    let total = counts.total_bytes.load(Relaxed).max(1);
    let done = bytes.min(total);
    let seconds = elapsed.as_secs_f64().max(0.001);
    let bar: String = (0..WIDTH).map(|i| if i * total < done * WIDTH { '#' } else { '.' }).collect();
    let left = match done {
        0 => String::new(),
        done => format!(", {:.0} s left", seconds * (total - done) as f64 / done as f64),
    };
    let megabytes = |bytes: u64| bytes as f64 / 1e6;
    format!(
        "[{bar}] {:3}%  {:.0} of {:.0} MB, {:.1} MB/s{left}",
        done * 100 / total,
        megabytes(done),
        megabytes(total),
        megabytes(done) / seconds
    )
}
