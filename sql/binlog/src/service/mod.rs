//! The cluster's binary log. See `docs/internals/binlog.md`.
//!
//! The sequencer on one SQL server turns the change feed into MySQL's binlog events and stores them in
//! the cluster, so every server reads the same bytes. [`Binlog`] is a server's handle to that log.
//!
//! | module | purpose |
//! |---|---|
//! | `storage` | the stored records: head, files and chunks |
//! | `sequencer` | the job that follows the feed |
//! | `retention` | the job that purges old files |
//! | `tables` | the table definitions at the sequencer's position |
//! | `rows` | the order of the row changes within a transaction |
//! | `writer` | GTIDs, positions, files and chunks |
//! | `appender` | compression and fenced appends |
//! | `reader` | reading from a position or a GTID set |

mod appender;
mod reader;
mod retention;
mod rows;
mod sequencer;
mod storage;
mod tables;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::RwLock;
use rutile_catalog::Catalog;
use rutile_client::{Client, Snapshot};
use rutile_error::{Error, Result};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::CatalogChange;
use sha2::{Digest, Sha256};
use tokio::sync::watch;

pub use self::retention::BinlogRetention;
pub use self::sequencer::BinlogSequencer;
use self::storage::{FileRecord, Head};

pub use self::reader::{BinlogReader, EventBatch};
pub use self::storage::Settings;
/// The file names without their number.
pub const BASE_NAME: &str = "binlog";
/// The variables whose values follow `rutile_binlog`.
pub const DERIVED_VARIABLES: [&str; 2] = ["gtid_mode", "enforce_gtid_consistency"];
/// The offset of the first event of a file, after the magic number.
pub const FIRST_OFFSET: u64 = crate::FIRST_EVENT_POSITION;
/// Interval at which a waiting caller reads the head, which another server may have moved.
const POLL_INTERVAL: Duration = Duration::from_millis(30);
/// Maximum time for which a statement waits for the sequencer to open a file.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Service ID of the GC safe point at the checkpoint.
const SAFE_POINT_SERVICE: &str = "rutile-binlog";
/// Time after which the safe point of a log without a sequencer expires.
const SAFE_POINT_TTL_S: i64 = 24 * 3600;

/// A server's handle to the cluster's binary log.
pub struct Binlog {
    catalog: Arc<Catalog>,
    uuid: [u8; 16],
    /// The latest head that this server has read or written.
    head: watch::Sender<Arc<Head>>,
    settings: RwLock<Settings>,
}

/// The state of the log as this server last saw it. While the log is on, it is at most 250 ms old.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BinlogState {
    pub enabled: bool,
    /// Why the log has stopped although it is on.
    pub incident: Option<String>,
    pub gtid_executed: String,
    pub gtid_purged: String,
    /// The number of the last GTID, which is the number of transactions logged.
    pub transactions: u64,
    /// The size of the retained events before compression.
    pub size_bytes: u64,
    /// The age of the checkpoint, or zero while the log is off. An idle log stores it every 2 seconds.
    pub lag: Duration,
}

/// A position between two transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BinlogPosition {
    pub file: String,
    pub offset: u64,
    /// The GTIDs of all transactions before the position.
    pub gtid_executed: String,
}

/// A row of SHOW BINARY LOGS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BinlogFile {
    pub name: String,
    pub size_bytes: u64,
}

/// The files that [`Binlog::purge`] removes.
#[derive(Debug, Clone, Copy)]
pub enum Purge<'a> {
    /// The files before the one with this name.
    To(&'a str),
    /// The files that were closed before this physical time of a timestamp, in milliseconds.
    Before(u64),
}

impl Binlog {
    /// Creates the handle. It knows nothing about the log until [`Binlog::refresh`] or
    /// [`Binlog::follow_head`].
    pub fn new(catalog: Arc<Catalog>) -> Arc<Binlog> {
        let digest = Sha256::digest(catalog.client().cluster_id().get().to_be_bytes());
        let mut uuid: [u8; 16] = std::array::from_fn(|index| digest[index]);
        // The version and variant bits of a random UUID.
        uuid[6] = (uuid[6] & 0x0F) | 0x40;
        uuid[8] = (uuid[8] & 0x3F) | 0x80;
        Arc::new(Binlog { catalog, uuid, head: watch::Sender::default(), settings: RwLock::default() })
    }

    /// Returns the cluster's `server_uuid`, which is derived from the cluster ID.
    pub fn uuid(&self) -> [u8; 16] {
        self.uuid
    }

    /// Returns the cluster's `server_uuid` as text.
    pub fn server_uuid(&self) -> String {
        let text = hex::encode(self.uuid);
        [&text[..8], &text[8..12], &text[12..16], &text[16..20], &text[20..]].join("-")
    }

    /// Returns whether the log is on, without I/O.
    pub fn is_enabled(&self) -> bool {
        self.catalog.snapshot().binlog_enabled()
    }

    /// Returns the cached state, without I/O. Call [`Binlog::sync`] first for a state that includes all
    /// commits.
    pub fn state(&self) -> BinlogState {
        let head = self.cached();
        let lag = Duration::from_millis(rutile_client::clock::age_ms(Timestamp(head.checkpoint)));
        BinlogState {
            enabled: self.is_enabled(),
            incident: head.incident.clone(),
            gtid_executed: self.gtids_through(head.last.gtid),
            gtid_purged: self.gtids_through(head.purged_gtid()),
            transactions: head.last.gtid,
            size_bytes: head.end - head.start(),
            lag: if head.enabled { lag } else { Duration::ZERO },
        }
    }

    /// Reloads the cached state.
    ///
    /// # Errors
    ///
    /// Fails if the head cannot be read.
    pub async fn refresh(&self) -> Result<()> {
        self.snapshot().await.map(drop)
    }

    /// Sets the global variables that this server follows while it is the sequencer.
    pub fn configure(&self, settings: Settings) {
        *self.settings.write() = settings;
    }

    /// Turns the log on, unless it is. If it was on before, it continues in a new file, after an INCIDENT
    /// event that stops consumers who have missed the changes in between.
    ///
    /// # Errors
    ///
    /// Fails with a not-supported error on TiKV, or if the sequencer does not start.
    pub fn enable(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let client = self.client();
            if client.is_on_tikv() {
                return Err(Error::not_supported("rutile_binlog on TiKV"));
            }
            if !self.snapshot().await?.1.enabled {
                storage::split_regions(client).await;
            }
            self.set_catalog_flag(true).await?;
            self.start().await?;
            self.wait_until_open().await
        })
    }

    /// Turns the log off after it has received all earlier commits. Its files stay readable.
    ///
    /// # Errors
    ///
    /// Fails if the head or the catalog cannot be written.
    pub async fn disable(&self) -> Result<()> {
        if self.snapshot().await?.1.enabled {
            // A sequencer that is stuck must not prevent this.
            let _ = tokio::time::timeout(Duration::from_secs(10), self.sync()).await;
            self.stop().await?;
        }
        self.set_catalog_flag(false).await
    }

    /// Waits until the log contains all earlier commits, and returns the position after them.
    ///
    /// # Errors
    ///
    /// Fails as [`Binlog::position_at`] does.
    pub async fn sync(&self) -> Result<BinlogPosition> {
        self.position_at(self.client().timestamp().await?).await
    }

    /// Waits until the log has reached `ts`, and returns the position that separates the transactions that a
    /// snapshot at `ts` sees from those that it does not. A large transaction can make the wait arbitrarily
    /// long, so the caller must be cancellable.
    ///
    /// # Errors
    ///
    /// Returns `NoBinaryLogging` if the log is off, and error 1236 if it has stopped or `ts` is before the
    /// retained log.
    pub fn position_at(&self, ts: Timestamp) -> BoxFuture<'_, Result<BinlogPosition>> {
        Box::pin(async move {
            let is_reached = |head: &Head| head.is_open() && head.checkpoint >= ts.0;
            if !is_reached(&self.cached()) {
                let request = |head: &mut Head| {
                    head.check_running()?;
                    if !is_reached(head) {
                        head.wanted_ts = head.wanted_ts.max(ts.0);
                    }
                    Ok(())
                };
                self.update(&[], request).await?;
            }
            let (snapshot, head) = self.wait_until(is_reached).await?;
            let next = storage::first_transaction(&snapshot, &head, |mark| mark.commit_ts > ts.0).await?;
            let (address, gtid) = next.map_or((head.end, head.last.gtid), |next| (next.start, next.gtid - 1));
            if ts.0 < head.since || address < head.start() {
                return Err(read_error("The snapshot is older than the binary log"));
            }
            let file = storage::file_at(&snapshot, &head, address).await?;
            Ok(BinlogPosition {
                file: file_name(file.number),
                offset: file.offset_of(address),
                gtid_executed: self.gtids_through(gtid),
            })
        })
    }

    /// Lists the retained files, oldest first.
    ///
    /// # Errors
    ///
    /// Fails if the records cannot be read.
    pub async fn files(&self) -> Result<Vec<BinlogFile>> {
        let (snapshot, head) = self.snapshot().await?;
        let files = storage::files(&snapshot, &head).await?;
        let ends = files.iter().skip(1).map(|next| next.start).chain([head.end]);
        let row = |(file, end): (&FileRecord, u64)| BinlogFile {
            name: file_name(file.number),
            size_bytes: file.offset_of(end),
        };
        Ok(files.iter().zip(ends).map(row).collect())
    }

    /// Executes FLUSH BINARY LOGS: closes the current file after all earlier commits. Does nothing while the
    /// log is off. Waits as [`Binlog::position_at`] does.
    ///
    /// # Errors
    ///
    /// Fails if the head cannot be written, or the log stops or is turned off meanwhile.
    pub async fn flush(&self) -> Result<()> {
        if !self.snapshot().await?.1.enabled {
            return Ok(());
        }
        self.sync().await?;
        let request = |head: &mut Head| {
            head.rotate_before = head.end;
            Ok(())
        };
        let end = self.update(&[], request).await?.end;
        self.wait_until(|head| head.current.is_some_and(|file| file.start >= end)).await.map(drop)
    }

    /// Executes PURGE BINARY LOGS. The current file always remains. The data is deleted in the background.
    ///
    /// # Errors
    ///
    /// Returns error 1373 if the named file does not exist.
    pub async fn purge(&self, purge: Purge<'_>) -> Result<()> {
        let (snapshot, head) = self.snapshot().await?;
        let files = storage::files(&snapshot, &head).await?;
        let first = match purge {
            Purge::To(name) => Some(find_file(&files, name).ok_or(Error::UnknownTargetBinlog)?),
            // A file is closed when the next one is created.
            Purge::Before(time_ms) => files.iter().rfind(|file| file.created_ms < time_ms).copied(),
        };
        match first {
            Some(first) => self.purge_before(first).await,
            None => Ok(()),
        }
    }

    /// Executes RESET BINARY LOGS AND GTIDS: removes all files and GTIDs. The next file has the number
    /// `first_number`, which is 1 without a TO clause.
    ///
    /// # Errors
    ///
    /// Fails if the head cannot be written or the sequencer does not respond within a minute.
    pub async fn reset(&self, first_number: u32) -> Result<()> {
        let (_, head) = self.snapshot().await?;
        if !head.enabled && head.current.is_none() {
            return Ok(());
        }
        let now = self.client().timestamp().await?;
        let reset = |head: &mut Head| {
            head.reset(first_number, now);
            Ok(())
        };
        if self.update(&[], reset).await?.enabled {
            self.wait_until_open().await?;
        }
        Ok(())
    }

    /// Frees the space of the purged files without waiting for the GC safe point, which a log that lacks
    /// space holds back itself. `freed` is the result of the previous call, or 0.
    ///
    /// # Errors
    ///
    /// Fails if the head cannot be read, or a region is unavailable.
    pub fn free_purged(&self, freed: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let (snapshot, head) = self.snapshot().await?;
            if head.swept <= freed {
                return Ok(freed);
            }
            // A purged chunk may be the primary key of a transaction whose other locks are unresolved.
            self.client().resolve_locks_for_gc(snapshot.ts()).await?;
            self.client().delete_range(&storage::swept_chunks(&head)).await?;
            Ok(head.swept)
        })
    }

    fn client(&self) -> &Client {
        self.catalog.client()
    }

    fn cached(&self) -> Arc<Head> {
        Arc::clone(&self.head.borrow())
    }

    /// Caches a head unless a later head is known, and wakes the tasks that wait for a new head.
    fn observe(&self, head: Head) -> Arc<Head> {
        let head = Arc::new(head);
        self.head.send_if_modified(|cached| {
            let is_newer = head.revision > cached.revision;
            if is_newer {
                *cached = Arc::clone(&head);
            }
            is_newer
        });
        head
    }

    /// Returns a fresh snapshot and the head in it.
    async fn snapshot(&self) -> Result<(Snapshot, Arc<Head>)> {
        let snapshot = self.client().snapshot(self.client().timestamp().await?);
        let head = self.observe(storage::head(&snapshot).await?);
        Ok((snapshot, head))
    }

    /// Returns the latest head with a single request. It may miss a commit that is just finishing.
    async fn poll(&self) -> Result<Arc<Head>> {
        self.observe(storage::head(&self.client().snapshot(Timestamp::MAX)).await?);
        Ok(self.cached())
    }

    /// Changes the head and applies `writes` in one transaction. `change` may run several times.
    async fn update(
        &self,
        writes: &[storage::Write],
        change: impl Fn(&mut Head) -> Result<()>,
    ) -> Result<Arc<Head>> {
        Ok(self.observe(storage::update(self.client(), writes, change).await?))
    }

    /// Waits without a timeout until the cached head meets a condition. Cancel safe.
    async fn watch(&self, condition: impl Fn(&Head) -> bool) -> Result<()> {
        let mut changes = self.head.subscribe();
        while !condition(&self.cached()) {
            if tokio::time::timeout(POLL_INTERVAL, changes.changed()).await.is_err() {
                self.poll().await?;
            }
        }
        Ok(())
    }

    /// Waits until the sequencer has made the head meet a condition, and returns a snapshot in which it does.
    async fn wait_until(&self, condition: impl Fn(&Head) -> bool) -> Result<(Snapshot, Arc<Head>)> {
        loop {
            self.watch(|head| !head.is_running() || condition(head)).await?;
            let (snapshot, head) = self.snapshot().await?;
            head.check_running()?;
            if condition(&head) {
                return Ok((snapshot, head));
            }
        }
    }

    async fn wait_until_open(&self) -> Result<()> {
        let opened = tokio::time::timeout(OPEN_TIMEOUT, self.wait_until(|head| head.is_open())).await;
        opened.map_err(|_| Error::internal("timed out waiting for the binary log to open"))?.map(drop)
    }

    async fn set_catalog_flag(&self, on: bool) -> Result<()> {
        let change = |is_on: bool| (is_on != on).then_some(CatalogChange::SetBinlog(on));
        self.catalog.change_and_sync(|schema| Ok(change(schema.binlog_enabled()).into_iter().collect())).await
    }

    /// Marks the log as on from a fresh timestamp, unless it is. All servers must have loaded the catalog's
    /// flag.
    async fn start(&self) -> Result<()> {
        let now = self.client().timestamp().await?;
        let start = |head: &mut Head| {
            if !head.enabled {
                head.enabled = true;
                head.restart_at(now);
            }
            Ok(())
        };
        self.update(&[], start).await.map(drop)
    }

    /// Marks the log as off, which deposes the sequencer, and releases its GC safe point.
    async fn stop(&self) -> Result<()> {
        let stop = |head: &mut Head| {
            head.enabled = false;
            head.incident = None;
            head.epoch += 1;
            Ok(())
        };
        self.update(&[], stop).await?;
        self.release_safe_point().await
    }

    /// Sets the GC safe point to `ts`. Returns `false` if GC has already passed it.
    async fn hold_safe_point(&self, ts: Timestamp) -> Result<bool> {
        let pd = self.client().pd();
        let oldest = pd.update_service_safe_point(SAFE_POINT_SERVICE, SAFE_POINT_TTL_S, ts).await?;
        Ok(oldest <= ts && pd.gc_safe_point().await? <= ts)
    }

    async fn release_safe_point(&self) -> Result<()> {
        self.client().pd().update_service_safe_point(SAFE_POINT_SERVICE, 0, Timestamp::ZERO).await?;
        Ok(())
    }

    /// Makes `first` the oldest file, unless it has been purged itself.
    async fn purge_before(&self, first: FileRecord) -> Result<()> {
        let purge = |head: &mut Head| {
            if first.start > head.start() {
                head.first = Some(first);
            }
            Ok(())
        };
        self.update(&[], purge).await.map(drop)
    }

    /// Returns the text of the GTID set `1-last`.
    fn gtids_through(&self, last: u64) -> String {
        match last {
            0 => String::new(),
            1 => format!("{}:1", self.server_uuid()),
            _ => format!("{}:1-{last}", self.server_uuid()),
        }
    }
}

/// Reads why the cluster's binary log has stopped, if it has.
///
/// # Errors
///
/// Fails if the head cannot be read.
pub async fn incident(client: &Client) -> Result<Option<String>> {
    Ok(storage::head(&client.snapshot(client.timestamp().await?)).await?.incident)
}

/// Makes the log continue in the timeline of a recovered cluster, unless it does. This applies to a log that
/// is off too, because it may have been on in the period that was lost.
///
/// # Errors
///
/// Fails if the head cannot be read or written.
pub async fn enter_timeline(client: &Client) -> Result<()> {
    let cluster_id = client.cluster_id().get();
    let now = client.timestamp().await?;
    let enter = |head: &mut Head| {
        head.enter_timeline(cluster_id, now);
        Ok(())
    };
    storage::update(client, &[], enter).await.map(drop)
}

fn file_name(number: u32) -> String {
    format!("{BASE_NAME}.{number:06}")
}

/// Finds a file by name. As in MySQL, a directory in the name is ignored.
fn find_file(files: &[FileRecord], name: &str) -> Option<FileRecord> {
    let name = name.rsplit('/').next()?;
    files.iter().find(|file| file_name(file.number) == name).copied()
}

/// Returns error 1236.
fn read_error(message: impl Into<String>) -> Error {
    Error::BinlogRead { message: message.into() }
}
