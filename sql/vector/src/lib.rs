//! Vector indexes: approximate nearest-neighbor search over partitions of nearby vectors, after SPFresh (Xu
//! et al., SOSP 2023) and CockroachDB's C-SPANN.
//!
//! - `keys`: the stored layout. `directory`: the centroids. `k_means`: clustering.
//! - `shared`: a server's cached directories and its maintenance backlog. `scheduler`: starts the
//!   maintenance.
//! - `maintenance`: moves entries and splits partitions. `check`: CHECK TABLE.
//! - `probes`: chooses the partitions that a search reads. `search`: finds candidates in them.
//!
//! These invariants hold in every snapshot:
//!
//! 1. A row with a vector has one *locator*, whose key depends only on its handle. The locator either is the
//!    row's entry, which is then *unassigned*, or names the partition that holds it. There are no other
//!    entries.
//! 2. Every partition that a locator names is in the directory.
//! 3. If there are both partitions and unassigned entries, there is a *marker*, which makes searches read
//!    those too.
//!
//! The first holds because a transaction changes an entry only together with its locator, which it has locked
//! and read. The second holds because partitions are never removed. Which partition holds an entry affects
//! only recall.
//!
//! Backfill, bulk load and table rebuilds write unassigned entries without a marker. They finish before the
//! index is public, and so before it can have partitions.

mod check;
mod directory;
mod k_means;
mod keys;
mod maintenance;
mod probes;
mod scheduler;
mod search;
mod shared;

pub use self::check::check;
pub use self::directory::{Directory, PartitionId};
pub use self::keys::Keys;
pub use self::probes::Probes;
pub use self::scheduler::VectorIndexes;
pub use self::search::{Candidate, Search};
pub use self::shared::VectorIndex;
