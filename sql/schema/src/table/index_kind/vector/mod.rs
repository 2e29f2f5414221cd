//! The entries of vector indexes, as a build writes them: not yet assigned to a partition.
//!
//! `rutile_vector` has the whole layout, and maintains and searches the partitions.

pub mod code;

use bytes::Bytes;
use rutile_error::Result;
use rutile_expr::vector::{check_shape, kernel};
use rutile_types::Datum;

use super::EntrySink;
use crate::model::{IndexInfo, IndexKind, TableInfo, VectorMetric};

/// Length of the token in a locator's key.
pub const TOKEN_LEN: usize = 1;
/// The token in a locator's key.
pub const LOCATOR: u8 = 1;
/// The first byte of an entry's value, as in every other kind of index.
pub const CODE_FLAG: u8 = 0;

/// A vector as an index sees it. The Euclidean distances of points have the order of the index's metric.
#[derive(Debug, Clone)]
pub struct Point(Vec<f32>);

impl Point {
    /// Converts a value of the indexed column. Returns `None` if it has no distance from any vector: it is
    /// NULL, or has no direction under the cosine metric.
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
        [&[CODE_FLAG][..], &code::encode(&self.0)].concat().into()
    }

    /// Returns the coordinates.
    pub fn elements(&self) -> &[f32] {
        &self.0
    }
}

/// Adds the unassigned entry of a row.
pub(super) fn entries(row: &[Datum], sink: &mut EntrySink<'_>) -> Result<()> {
    match Point::of_row(sink.table, sink.index, row)? {
        Some(point) => sink.push(&[LOCATOR], &code::encode(&point.0)),
        None => Ok(()),
    }
}
