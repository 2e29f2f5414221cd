//! Ranking functions, which depend on a row's position in its partition and use no frame.

use std::sync::Arc;

use arrow::array::{ArrayRef, Float64Array, UInt64Array};

use super::frame::{Before, Rows};
use crate::error::Result;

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
    pub fn is_share(self) -> bool {
        matches!(self, Ranking::PercentRank | Ranking::CumeDist)
    }

    pub fn eval(self, rows: &Rows) -> ArrayRef {
        match self {
            Ranking::RowNumber => {
                let before = rows.before.unwrap_or_default().rows as u64;
                let numbers = rows.partitions.iter().flat_map(|all| {
                    let before = if all.start == 0 { before } else { 0 };
                    before + 1..=before + all.len() as u64
                });
                Arc::new(UInt64Array::from_iter_values(numbers))
            }
            Ranking::Rank => Arc::new(UInt64Array::from(by_peers(rows, |place| place.first as u64 + 1))),
            Ranking::DenseRank => Arc::new(UInt64Array::from(by_peers(rows, |place| place.number as u64))),
            Ranking::PercentRank => Arc::new(Float64Array::from(by_peers(rows, |place| match place.all {
                1 => 0.0,
                all => place.first as f64 / (all - 1) as f64,
            }))),
            Ranking::CumeDist => {
                Arc::new(Float64Array::from(by_peers(rows, |place| place.end as f64 / place.all as f64)))
            }
        }
    }
}

/// The position of a peer group within its partition.
struct Place {
    first: usize,
    end: usize,
    /// 1-based number of the peer group.
    number: usize,
    /// Number of rows in the partition.
    all: usize,
}

/// Computes one value per peer group and repeats it for each row of the group.
fn by_peers<T: Clone>(rows: &Rows, value: impl Fn(&Place) -> T) -> Vec<T> {
    let mut values = Vec::with_capacity(rows.count);
    let mut peers = rows.peers.iter().peekable();
    for all in &rows.partitions {
        let Before { rows: before, peers: mut number } =
            rows.before.filter(|_| all.start == 0).unwrap_or_default();
        while let Some(peers) = peers.next_if(|peers| peers.start < all.end) {
            number += 1;
            let (first, end) = (before + peers.start - all.start, before + peers.end - all.start);
            values.resize(peers.end, value(&Place { first, end, number, all: before + all.len() }));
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
pub fn ntile(groups: usize, rows: &Rows) -> Result<ArrayRef> {
    let mut values: Vec<u64> = Vec::with_capacity(rows.count);
    for all in &rows.partitions {
        let (size, larger) = (all.len() / groups, all.len() % groups);
        for group in 0..groups.min(all.len()) {
            values.resize(values.len() + size + usize::from(group < larger), group as u64 + 1);
        }
    }
    Ok(Arc::new(UInt64Array::from(values)))
}
