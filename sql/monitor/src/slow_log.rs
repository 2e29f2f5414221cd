//! The slow query log, in MySQL's format as read by `mysqldumpslow` and `pt-query-digest`.
//!
//! Statements never block on the log. A dedicated thread writes the entries, and drops them if it falls
//! behind or the disk is full. The most recent entries are also held in memory for `mysql.slow_log`.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rutile_types::TimeZone;
use tokio::sync::{mpsc, oneshot};

use super::Execution;

/// Maximum number of entries queued for writing.
const QUEUE_SIZE_MAX: usize = 1024;
/// Limits of the in-memory table.
const TABLE_ROWS_MAX: usize = 1000;
const TABLE_BYTES_MAX: usize = 4 << 20;
/// Backoff after a write error, which also limits how often the error is logged.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);
const MINUTE: Duration = Duration::from_secs(60);

/// The slow log settings, from global system variables.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SlowLogSettings {
    /// `slow_query_log`
    pub enabled: bool,
    /// `slow_query_log_file`
    pub path: String,
    /// Whether `log_output` includes FILE.
    pub to_file: bool,
    /// Whether `log_output` includes TABLE.
    pub to_table: bool,
    /// `log_queries_not_using_indexes`
    pub log_full_scans: bool,
    /// `log_throttle_queries_not_using_indexes`: maximum entries per minute; 0 means unlimited.
    pub full_scans_per_minute_max: u64,
    /// `log_slow_admin_statements`
    pub admin_statements: bool,
    /// `log_slow_extra`
    pub extra: bool,
    /// The `SYSTEM` time zone, if `log_timestamps` is SYSTEM.
    pub local_zone: Option<TimeZone>,
    /// The header written when the file is opened.
    pub header: String,
}

/// A slow log entry.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct SlowLogEntry {
    /// Start time in microseconds since the Unix epoch. `ended` uses the same unit.
    pub started: i64,
    pub ended: i64,
    /// `root[root] @ localhost [127.0.0.1]`
    pub user_host: String,
    pub connection: u64,
    pub execution: Execution,
    pub database: Option<String>,
    /// The generated AUTO_INCREMENT value.
    pub last_insert_id: u64,
    /// The SQL text with passwords redacted.
    pub text: String,
}

enum WriterCommand {
    Write(Box<SlowLogEntry>),
    /// A summary of the entries suppressed by throttling.
    Suppressed {
        scans: u64,
        user_host: String,
        ended: i64,
    },
    Reopen(oneshot::Sender<io::Result<()>>),
}

/// The slow query log of one server.
pub struct SlowLog {
    settings: Mutex<std::sync::Arc<SlowLogSettings>>,
    /// Whether the log is enabled. `log_full_scans` says whether full scans are logged.
    enabled: AtomicBool,
    log_full_scans: AtomicBool,
    /// `Slow_queries`
    pub queries: AtomicU64,
    table: Mutex<VecDeque<SlowLogEntry>>,
    throttle: Mutex<Throttle>,
    writer: Mutex<Option<mpsc::Sender<WriterCommand>>>,
}

struct Throttle {
    since: Instant,
    logged: u64,
    suppressed: u64,
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        SlowLog {
            settings: Mutex::default(),
            enabled: AtomicBool::new(false),
            log_full_scans: AtomicBool::new(false),
            queries: AtomicU64::new(0),
            table: Mutex::default(),
            throttle: Mutex::new(Throttle { since: Instant::now(), logged: 0, suppressed: 0 }),
            writer: Mutex::default(),
        }
    }
}

impl SlowLog {
    /// Applies new settings, without I/O.
    pub fn configure(&self, settings: SlowLogSettings) {
        self.enabled.store(settings.enabled && (settings.to_file || settings.to_table), Ordering::Relaxed);
        self.log_full_scans.store(settings.log_full_scans, Ordering::Relaxed);
        *self.settings.lock() = std::sync::Arc::new(settings);
    }

    /// Checks that the log could switch to `settings`.
    ///
    /// # Errors
    ///
    /// Fails if the log file cannot be written.
    pub fn check(&self, settings: &SlowLogSettings) -> io::Result<()> {
        let current = std::sync::Arc::clone(&self.settings.lock());
        let writes_file = settings.enabled && settings.to_file;
        if writes_file && *current != *settings {
            open(&settings.path).map(drop)
        } else if !writes_file && current.path != settings.path {
            check_path(&settings.path)
        } else {
            Ok(())
        }
    }

    /// Returns whether the log is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Relaxed)
    }

    /// Returns whether statements with full table scans are logged.
    pub fn logs_scans(&self) -> bool {
        self.log_full_scans.load(Ordering::Relaxed)
    }

    /// `log_slow_admin_statements`
    pub fn logs_admin_statements(&self) -> bool {
        self.settings.lock().admin_statements
    }

    /// Logs a statement. `slow` means that it exceeded the threshold, rather than being logged only for a
    /// full scan.
    pub fn add(self: &std::sync::Arc<Self>, entry: SlowLogEntry, slow: bool) {
        let settings = std::sync::Arc::clone(&self.settings.lock());
        if !slow && !self.passes_throttle(&settings, &entry) {
            return;
        }
        if settings.to_table {
            let mut table = self.table.lock();
            table.push_back(entry.clone());
            let mut bytes: usize = table.iter().map(|entry| entry.text.len()).sum();
            while table.len() > TABLE_ROWS_MAX || bytes > TABLE_BYTES_MAX && table.len() > 1 {
                bytes -= table.pop_front().map_or(0, |entry| entry.text.len());
            }
        }
        if settings.to_file {
            self.send(WriterCommand::Write(Box::new(entry)));
        }
    }

    /// Applies `log_throttle_queries_not_using_indexes`.
    fn passes_throttle(
        self: &std::sync::Arc<Self>,
        settings: &SlowLogSettings,
        entry: &SlowLogEntry,
    ) -> bool {
        if settings.full_scans_per_minute_max == 0 {
            return true;
        }
        let mut throttle = self.throttle.lock();
        if throttle.since.elapsed() >= MINUTE {
            let scans = throttle.suppressed;
            *throttle = Throttle { since: Instant::now(), logged: 0, suppressed: 0 };
            if scans > 0 && settings.to_file {
                self.send(WriterCommand::Suppressed {
                    scans,
                    user_host: entry.user_host.clone(),
                    ended: entry.ended,
                });
            }
        }
        let passes = throttle.logged < settings.full_scans_per_minute_max;
        if passes {
            throttle.logged += 1;
        } else {
            throttle.suppressed += 1;
        }
        passes
    }

    /// The rows of `mysql.slow_log`.
    pub fn table(&self) -> Vec<SlowLogEntry> {
        self.table.lock().iter().cloned().collect()
    }

    /// `TRUNCATE mysql.slow_log`
    pub fn clear_table(&self) {
        self.table.lock().clear();
    }

    /// Implements `FLUSH SLOW LOGS`: reopens the file, which may have been rotated.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened or the writer does not respond in time.
    pub async fn reopen(self: &std::sync::Arc<Self>) -> io::Result<()> {
        let settings = std::sync::Arc::clone(&self.settings.lock());
        if !settings.enabled || !settings.to_file {
            return Ok(());
        }
        let (reply, response) = oneshot::channel();
        self.send(WriterCommand::Reopen(reply));
        // Do not block indefinitely on an unresponsive disk.
        match tokio::time::timeout(RETRY_BACKOFF, response).await {
            Ok(Ok(opened)) => opened,
            _ => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    fn send(self: &std::sync::Arc<Self>, command: WriterCommand) {
        let mut writer = self.writer.lock();
        // A writer that has died is started again.
        writer.take_if(|sender| sender.is_closed());
        let sender = writer.get_or_insert_with(|| {
            let (sender, commands) = mpsc::channel(QUEUE_SIZE_MAX);
            let log = std::sync::Arc::downgrade(self);
            let run = move || {
                SlowLogWriter { file: None, path: String::new(), database: None, failed_at: None }
                    .run(commands, &log)
            };
            if let Err(error) = std::thread::Builder::new().name("slow-log".to_owned()).spawn(run) {
                tracing::error!(%error, "failed to start the slow query log thread");
            }
            sender
        });
        // Drop the entry rather than block the statement.
        let _ = sender.try_send(command);
    }
}

fn open(path: &str) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).open(path)
}

/// Checks that the path is usable, without creating the file.
fn check_path(path: &str) -> io::Result<()> {
    match OpenOptions::new().append(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let directory = Path::new(path).parent().filter(|dir| !dir.as_os_str().is_empty());
            directory.map_or(Ok(()), |dir| std::fs::metadata(dir).map(drop))
        }
        opened => opened.map(drop),
    }
}

/// The state of the writer thread.
struct SlowLogWriter {
    file: Option<File>,
    path: String,
    /// The database of the last entry written.
    database: Option<String>,
    /// The time of the last write error.
    failed_at: Option<Instant>,
}

impl SlowLogWriter {
    fn run(mut self, mut commands: mpsc::Receiver<WriterCommand>, log: &std::sync::Weak<SlowLog>) {
        while let Some(command) = commands.blocking_recv() {
            let Some(settings) = log.upgrade().map(|log| std::sync::Arc::clone(&log.settings.lock())) else {
                return;
            };
            match command {
                WriterCommand::Reopen(reply) => {
                    self.file = None;
                    self.failed_at = None;
                    let _ = reply.send(self.file(&settings).map(drop));
                }
                WriterCommand::Write(entry) => {
                    self.write(&settings, |writer| writer.format_entry(&entry, &settings))
                }
                WriterCommand::Suppressed { scans, user_host, ended } => {
                    let text = format!(
                        "# Time: {}\n# User@Host: {user_host}  Id:     0\n# Query_time: 0.000000  Lock_time: 0.000000 Rows_sent: 0  Rows_examined: 0\n\
                         SET timestamp={};\nthrottle: {scans:>10} 'index not used' warning(s) suppressed.;\n",
                        format_time(ended, &settings),
                        ended / 1_000_000
                    );
                    self.write(&settings, |_| text);
                }
            }
        }
    }

    fn file(&mut self, settings: &SlowLogSettings) -> io::Result<&mut File> {
        if self.path != settings.path {
            self.file = None;
            self.failed_at = None;
            self.path.clone_from(&settings.path);
        }
        match &mut self.file {
            Some(file) => Ok(file),
            empty => {
                let mut file = open(&settings.path)?;
                file.write_all(settings.header.as_bytes())?;
                self.database = None;
                Ok(empty.insert(file))
            }
        }
    }

    /// Writes the text built by `text`. Writes nothing during the backoff after an error.
    fn write(&mut self, settings: &SlowLogSettings, text: impl FnOnce(&mut Self) -> String) {
        if self.path == settings.path && self.failed_at.is_some_and(|since| since.elapsed() < RETRY_BACKOFF) {
            return;
        }
        let opened = self.file(settings).map(drop);
        let written = opened.and_then(|()| {
            let text = text(self);
            self.file(settings)?.write_all(text.as_bytes())
        });
        self.failed_at = written.is_err().then(Instant::now);
        if let Err(error) = written {
            self.file = None;
            tracing::error!(
                path = settings.path,
                %error,
                "failed to write the slow query log; statements are not affected. Free disk space or choose another file: \
                 SET GLOBAL slow_query_log_file = '…'"
            );
        }
    }

    fn format_entry(&mut self, entry: &SlowLogEntry, settings: &SlowLogSettings) -> String {
        let mut text = String::with_capacity(256 + entry.text.len());
        let Execution { rows_sent, rows_examined, round_trips, error, .. } = entry.execution;
        let seconds = entry.execution.elapsed.as_secs_f64();
        let lock_seconds = entry.execution.lock_wait_us as f64 / 1e6;
        let _ = write!(
            text,
            "# Time: {}\n# User@Host: {}  Id: {:>5}\n# Query_time: {seconds:.6}  Lock_time: {lock_seconds:.6} Rows_sent: {rows_sent}  Rows_examined: {rows_examined}",
            format_time(entry.ended, settings),
            entry.user_host,
            entry.connection,
        );
        if settings.extra {
            let _ = write!(
                text,
                " Thread_id: {} Errno: {error} Killed: {} Start: {} End: {}",
                entry.connection,
                if matches!(error, 1317 | 3024) { error } else { 0 },
                format_time(entry.started, settings),
                format_time(entry.ended, settings),
            );
        }
        if round_trips > 0 || settings.extra {
            let _ = write!(text, " Round_trips: {round_trips}");
        }
        text.push('\n');
        if let Some(database) = entry.database.as_ref().filter(|_| entry.database != self.database) {
            let _ = writeln!(text, "use {database};");
            self.database.clone_from(&entry.database);
        }
        text.push_str("SET ");
        if entry.last_insert_id != 0 {
            let _ = write!(text, "last_insert_id={},", entry.last_insert_id);
        }
        let _ = write!(text, "timestamp={};\n{};\n", entry.started / 1_000_000, entry.text);
        text
    }
}

/// Formats a timestamp such as `2026-12-23T08:28:40.606946Z`.
fn format_time(micros: i64, settings: &SlowLogSettings) -> String {
    let zone = settings.local_zone.as_ref();
    let offset_minutes = zone.map_or(0, |zone| zone.offset_at(micros.div_euclid(1_000_000)) / 60);
    let local = chrono::DateTime::from_timestamp_micros(micros + i64::from(offset_minutes) * 60_000_000);
    let mut text = local.unwrap_or_default().format("%Y-%m-%dT%H:%M:%S%.6f").to_string();
    match zone {
        None => text.push('Z'),
        Some(_) => {
            let sign = if offset_minutes < 0 { '-' } else { '+' };
            let minutes = offset_minutes.abs();
            let _ = write!(text, "{sign}{:02}:{:02}", minutes / 60, minutes % 60);
        }
    }
    text
}
