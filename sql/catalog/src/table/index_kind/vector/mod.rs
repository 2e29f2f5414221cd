//! Vector indexes: approximate nearest-neighbor search over partitions of nearby vectors, after SPFresh (Xu et al.,
//! SOSP 2023) and CockroachDB's C-SPANN.
//!
//! - `keys`: the stored layout. `code`: quantization. `directory`: the centroids. `k_means`: clustering.
//! - `shared`: a server's cached directories and its maintenance backlog.
//! - `maintenance`: moves entries and splits partitions. `check`: CHECK TABLE.
//! - `probes`: chooses the partitions that a search reads. `search`: finds candidates in them.
//!
//! These invariants hold in every snapshot:
//!
//! 1. A row with a vector has one *locator*, whose key depends only on its handle. The locator either is the row's
//!    entry, which is then *unassigned*, or names the partition that holds it. There are no other entries.
//! 2. Every partition that a locator names is in the directory.
//! 3. If there are both partitions and unassigned entries, there is a *marker*, which makes searches read those too.
//!
//! The first holds because a transaction changes an entry only together with its locator, which it has locked and
//! read. The second holds because partitions are never removed. Which partition holds an entry affects only recall.
//!
//! Backfill, bulk load and table rebuilds write unassigned entries without a marker. They finish before the index is
//! public, and so before it can have partitions.

mod check;
mod code;
mod directory;
mod k_means;
mod keys;
mod maintenance;
mod probes;
mod search;
mod shared;

use bytes::Bytes;
use rutile_error::Result;
use rutile_expr::types::Datum;
use rutile_expr::vector::{check_shape, kernel};

pub use self::check::check;
pub use self::directory::{Directory, PartitionId};
pub use self::keys::Keys;
pub use self::probes::Probes;
pub use self::search::{Candidate, Search};
pub use self::shared::{VectorIndex, VectorIndexes};
use super::EntrySink;
use crate::model::{IndexInfo, IndexKind, TableInfo, VectorMetric};

/// Length of the token in a locator's key.
pub const TOKEN_LEN: usize = 1;

/// A vector as an index sees it. The Euclidean distances of points have the order of the index's metric.
#[derive(Debug, Clone)]
pub struct Point(Vec<f32>);

impl Point {
    /// Converts a value of the indexed column. Returns `None` if it has no distance from any vector: it is NULL, or
    /// has no direction under the cosine metric.
    ///
    /// # Errors
    ///
    /// Returns error 6138 unless the vector has the declared number of elements, all of them finite.
    pub fn new(table: &TableInfo, index: &IndexInfo, value: &Datum) -> Result<Option<Point>> {
        let (Some(vector), IndexKind::Vector(options)) = (value.as_bytes(), &index.kind) else {
            return Ok(None);
        };
        check_shape(vector, table.columns[index.columns[0].offset].ty.flen as usize / size_of::<f32>())?;
        let elements = kernel::elements(vector);
        Ok(match options.metric {
            VectorMetric::Euclidean => Some(Point(elements.collect())),
            VectorMetric::Cosine => {
                let elements = elements.map(f64::from);
                let norm = elements.clone().map(|element| element * element).sum::<f64>().sqrt();
                (norm > 0.0).then(|| Point(elements.map(|element| (element / norm) as f32).collect()))
            }
        })
    }

    /// Converts a row's value of the indexed column.
    ///
    /// # Errors
    ///
    /// Fails as [`Point::new`] does.
    pub fn of_row(table: &TableInfo, index: &IndexInfo, row: &[Datum]) -> Result<Option<Point>> {
        Point::new(table, index, &row[index.columns[0].offset])
    }

    /// Returns the value of the point's entry.
    pub fn entry_value(&self) -> Bytes {
        [&[keys::CODE_FLAG][..], &code::encode(&self.0)].concat().into()
    }

    /// Returns the partition in which the point belongs.
    pub fn partition(&self, directory: &Directory) -> PartitionId {
        directory.nearest(&self.0)
    }
}

/// Adds the unassigned entry of a row.
pub(super) fn entries(row: &[Datum], sink: &mut EntrySink<'_>) -> Result<()> {
    match Point::of_row(sink.table, sink.index, row)? {
        Some(point) => sink.push(&[keys::LOCATOR], &code::encode(&point.0)),
        None => Ok(()),
    }
}
