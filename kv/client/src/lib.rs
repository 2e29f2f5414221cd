//! The key-value client of a Rutile cluster, used by the SQL layer and by low-level applications. Its
//! counterpart is TiKV's client-go.
//!
//! Each layer imports only the layers listed before it:
//!
//! 1. `transport` (traits), `grpc` (most requests share one stream per store), `error`, `random` and `spill`
//!    (maps on local disk)
//! 2. `pd_client`, `tso` (timestamp batching) and `liveness` (leases)
//! 3. `region_cache`, `read_from`, `sender` (retries on region errors), `batch` and `backoff`
//! 4. `txn` (transactions, snapshots and lock resolution) and `raw`
//! 5. `client` (the entry point), `clock` (cluster time), `ingest` (bulk load through SST files), `split`
//!    (of regions) and `feed` (change feeds)
//!
//! ```no_run
//! # async fn example() -> rutile_client::Result<()> {
//! use rutile_client::{Client, TxnOptions};
//! let client = Client::connect(&["127.0.0.1:2379".to_owned()]).await?;
//! let txn = client.begin(TxnOptions::default()).await?;
//! txn.put(&b"key"[..], &b"value"[..])?;
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```

pub mod backoff;
mod batch;
mod batch_stream;
pub mod client;
pub mod clock;
pub mod error;
mod feed;
pub mod grpc;
mod ingest;
mod liveness;
pub mod pd_client;
pub mod random;
pub mod raw;
pub mod read_from;
pub mod region_cache;
pub mod sender;
pub mod spill;
mod split;
pub mod transport;
pub mod tso;
pub mod txn;

pub use client::Client;
pub use error::{Error, Result, TransportError};
pub use feed::{ChangeFeed, FeedEvent, FeedOptions, KeyChange};
pub use liveness::Lease;
pub use raw::{RawClient, RawOptions};
pub use read_from::ReadFrom;
pub use spill::SpillConfig;
pub use transport::{
    FeedResponses, LocalStore, PdRequest, PdResponse, StoreRequest, StoreResponse, Transport,
};
pub use txn::{
    AbsentKey, CommitGate, CoprPage, CoprRequest, CoprStats, CoprStream, ExpectedReads, KeyLock, KvPair,
    LockOptions, LockScanOptions, LockScanner, LockWait, LockedPair, LockedRanges, LockedValue, Locker,
    Overlay, PreparedTransaction, PrivateKeys, PrivateWrites, RangeSlot, ReadView, Savepoint, ScanFilter,
    ScanOptions, Snapshot, Transaction, TxnMode, TxnOptions, TxnPhase, TxnProgress, TxnScanner,
};
