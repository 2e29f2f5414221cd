//! Ranking functions, which depend on a row's position in its partition and use no frame.

use std::sync::Arc;

use arrow::array::{ArrayRef, Float64Array, UInt64Array};
use rutile_error::Result;

use super::frame::{PartitionProgress, WindowRows};

/// A ranking window function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ranking {
    RowNumber,
    Rank,
    DenseRank,
    PercentRank,
    CumeDist,
}

impl Ranking {
    /// Finds a ranking function by its lowercase SQL name.
    pub fn from_name(name: &str) -> Option<Ranking> {
        Some(match name {
            "row_number" => Ranking::RowNumber,
            "rank" => Ranking::Rank,
            "dense_rank" => Ranking::DenseRank,
            "percent_rank" => Ranking::PercentRank,
            "cume_dist" => Ranking::CumeDist,
            _ => return None,
        })
    }

    /// Returns true if the result is a fraction between 0 and 1.
    pub fn is_fraction(self) -> bool {
        matches!(self, Ranking::PercentRank | Ranking::CumeDist)
    }

    /// Computes the function's value for each row.
    pub fn eval(self, rows: &WindowRows) -> ArrayRef {
        match self {
            Ranking::RowNumber => {
                let before = rows.before.unwrap_or_default().rows as u64;
                let numbers = rows.partitions.iter().flat_map(|partition| {
                    let before = if partition.start == 0 { before } else { 0 };
                    before + 1..=before + partition.len() as u64
                });
                Arc::new(UInt64Array::from_iter_values(numbers))
            }
            Ranking::Rank => Arc::new(UInt64Array::from(by_peers(rows, |group| group.first as u64 + 1))),
            Ranking::DenseRank => Arc::new(UInt64Array::from(by_peers(rows, |group| group.number as u64))),
            Ranking::PercentRank => {
                Arc::new(Float64Array::from(by_peers(rows, |group| match group.partition_len {
                    1 => 0.0,
                    total => group.first as f64 / (total - 1) as f64,
                })))
            }
            Ranking::CumeDist => Arc::new(Float64Array::from(by_peers(rows, |group| {
                group.end as f64 / group.partition_len as f64
            }))),
        }
    }
}

/// The position of a peer group within its partition.
struct PeerGroup {
    first: usize,
    end: usize,
    /// 1-based number of the peer group.
    number: usize,
    /// Number of rows in the partition.
    partition_len: usize,
}

/// Computes one value per peer group and repeats it for each row of the group.
fn by_peers<T: Clone>(rows: &WindowRows, value: impl Fn(&PeerGroup) -> T) -> Vec<T> {
    let mut values = Vec::with_capacity(rows.count);
    let mut peers = rows.peers.iter().peekable();
    for partition in &rows.partitions {
        let PartitionProgress { rows: before, peers: mut number } =
            rows.before.filter(|_| partition.start == 0).unwrap_or_default();
        while let Some(peers) = peers.next_if(|peers| peers.start < partition.end) {
            number += 1;
            let first = before + peers.start - partition.start;
            let end = before + peers.end - partition.start;
            values.resize(
                peers.end,
                value(&PeerGroup { first, end, number, partition_len: before + partition.len() }),
            );
        }
    }
    values
}

/// NTILE: returns the bucket number of each row. If the rows do not divide evenly, the first buckets get one
/// extra row.
///
/// # Errors
///
/// Currently never fails.
pub fn ntile(buckets: usize, rows: &WindowRows) -> Result<ArrayRef> {
    let mut values: Vec<u64> = Vec::with_capacity(rows.count);
    for partition in &rows.partitions {
        let size = partition.len() / buckets;
        let larger = partition.len() % buckets;
        for bucket in 0..buckets.min(partition.len()) {
            values.resize(values.len() + size + usize::from(bucket < larger), bucket as u64 + 1);
        }
    }
    Ok(Arc::new(UInt64Array::from(values)))
}
