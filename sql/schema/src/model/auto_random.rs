//! AUTO_RANDOM, as in TiDB: an AUTO_INCREMENT column whose generated values have a shard number above the
//! counter, so that concurrent inserts go to different parts of the table.
//!
//! ```text
//! AUTO_RANDOM(S, R):  | zeros: 64 - R | sign: 1, unless UNSIGNED | shard: S | counter: the rest |
//! ```
//!
//! The counter alone makes a generated value unique.

use serde::{Deserialize, Serialize};

use super::TableInfo;

/// The name of the table option `n` that splits a new table with an AUTO_RANDOM column into 2^n regions.
pub const PRE_SPLIT_REGIONS: &str = "PRE_SPLIT_REGIONS";

/// The layout of the values of an AUTO_RANDOM column. The two fields add up to at most 64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoRandom {
    /// At least 1.
    pub shard_bits: u32,
    pub counter_bits: u32,
}

impl AutoRandom {
    /// Returns the largest value of the counter.
    pub fn counter_max(self) -> u64 {
        (1 << self.counter_bits) - 1
    }

    /// Returns the number of shards.
    pub fn shards(self) -> u64 {
        1 << self.shard_bits
    }

    /// Returns the column's value for a shard and a value of the counter.
    pub fn value(self, shard: u64, counter: u64) -> u64 {
        (shard << self.counter_bits) | counter
    }

    /// Returns the counter's part of a value, or 0 if the value is above all that can be generated.
    pub fn counter_of(self, value: u64) -> u64 {
        if (value >> self.counter_bits) < self.shards() { value & self.counter_max() } else { 0 }
    }

    /// Hashes a number to a shard. Numbers with a regular distance are spread too.
    pub fn shard_for(self, seed: u64) -> u64 {
        rutile_base::hash::mix(seed) >> (64 - self.shard_bits)
    }

    /// Returns the column attribute in SQL.
    pub fn attribute(self, is_unsigned: bool) -> String {
        match self.shard_bits + self.counter_bits + u32::from(!is_unsigned) {
            64 => format!("AUTO_RANDOM({})", self.shard_bits),
            range_bits => format!("AUTO_RANDOM({}, {range_bits})", self.shard_bits),
        }
    }
}

impl TableInfo {
    /// Returns the layout of the AUTO_RANDOM column, which is the first column of the primary key.
    pub fn auto_random(&self) -> Option<AutoRandom> {
        self.auto_column()?.1.auto_random
    }

    /// Returns `PRE_SPLIT_REGIONS`, up to the number of shard bits, or `None` if it is not in effect.
    pub fn pre_split_bits(&self) -> Option<u32> {
        let bits: u32 = self.options.iter().find(|(name, _)| name == PRE_SPLIT_REGIONS)?.1.parse().ok()?;
        Some(bits.min(self.auto_random()?.shard_bits))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn values_have_a_shard_and_a_counter() {
        let widest = AutoRandom { shard_bits: 5, counter_bits: 59 };
        assert_eq!(widest.value(31, widest.counter_max()), u64::MAX);
        assert_eq!(widest.counter_of(widest.value(17, 42)), 42);
        let narrow = AutoRandom { shard_bits: 5, counter_bits: 48 };
        assert_eq!([(1 << 53) - 1, (1 << 53) + 1].map(|value| narrow.counter_of(value)), [(1 << 48) - 1, 0]);
        assert_eq!(
            [widest.attribute(true), narrow.attribute(false)],
            ["AUTO_RANDOM(5)", "AUTO_RANDOM(5, 54)"]
        );
    }

    #[test]
    fn regular_seeds_reach_all_shards() {
        let layout = AutoRandom { shard_bits: 5, counter_bits: 58 };
        for step in [1_u64, 1000, 1 << 18] {
            let shards: BTreeSet<u64> = (0..1000).map(|at| layout.shard_for(at * step)).collect();
            assert_eq!(shards, (0..32).collect::<BTreeSet<u64>>(), "{step}");
        }
    }
}
