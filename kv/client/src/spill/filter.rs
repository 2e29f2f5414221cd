//! The Bloom filters by which a lookup skips the runs that lack its key.

use std::io;
use std::sync::Arc;

use rutile_base::spill::SpillFile;
use rutile_runs::{Run, RunWriter};

use super::SpillConfig;

const FILTER_BITS_PER_KEY: usize = 10;

/// A Bloom filter in which each key sets four bits of one word. The number of words is a power of two.
#[derive(Clone, Debug)]
pub(super) struct Filter {
    words: Arc<Vec<u64>>,
    /// The number of keys for which the filter was sized.
    pub keys: usize,
}

impl Filter {
    pub fn hash(key: &[u8]) -> u64 {
        ahash::RandomState::with_seeds(1, 2, 3, 4).hash_one(key)
    }

    /// Returns the index of the word for a hash, and its bits.
    fn probe(words: &[u64], hash: u64) -> (usize, u64) {
        let bits =
            [40, 46, 52, 58].into_iter().fold(0u64, |bits, shift| bits | (1u64 << ((hash >> shift) & 63)));
        (hash as usize & (words.len() - 1), bits)
    }

    pub fn may_contain(&self, hash: u64) -> bool {
        let (index, bits) = Filter::probe(&self.words, hash);
        self.words[index] & bits == bits
    }

    pub fn size_bytes(&self) -> usize {
        8 * self.words.len()
    }

    /// Halves the size of a filter of several words, at the cost of more false positives.
    pub fn halve(&mut self) {
        let (lower, upper) = self.words.split_at(self.words.len() / 2);
        self.words = Arc::new(lower.iter().zip(upper).map(|(a, b)| a | b).collect());
    }
}

/// Builds a run and its Bloom filter from records that are added in order.
pub(crate) struct FilteredWriter {
    writer: RunWriter,
    words: Vec<u64>,
    filter_keys: usize,
}

impl FilteredWriter {
    /// Starts a run in memory, whose filter is sized for `filter_keys` keys. Zero suits a run that is only
    /// scanned.
    pub fn new(config: &SpillConfig, filter_keys: usize) -> Self {
        FilteredWriter::with_file(config, filter_keys, None)
    }

    /// Like [`FilteredWriter::new`], but the run goes to `file` if that is given.
    pub(super) fn with_file(config: &SpillConfig, filter_keys: usize, file: Option<Arc<SpillFile>>) -> Self {
        let words = (filter_keys * FILTER_BITS_PER_KEY).div_ceil(64).next_power_of_two();
        let words_max = 1usize << (config.filter_bytes_max() / 8).ilog2();
        let writer = RunWriter::new(config.block_bytes, file);
        FilteredWriter { writer, words: vec![0; words.min(words_max)], filter_keys }
    }

    /// Adds a record, whose payload is what `payload` appends to a buffer.
    pub fn add(&mut self, key: &[u8], seq: u64, payload: impl FnOnce(&mut Vec<u8>)) {
        let (index, bits) = Filter::probe(&self.words, Filter::hash(key));
        self.words[index] |= bits;
        self.writer.add(key, seq, payload);
    }

    /// See [`RunWriter::write_blocks`].
    pub(super) fn write_blocks(&mut self) -> io::Result<()> {
        self.writer.write_blocks()
    }

    /// Completes the run. Only a run in a file can fail.
    pub(super) fn finish(self) -> io::Result<(Run, Filter)> {
        let filter = Filter { words: Arc::new(self.words), keys: self.filter_keys };
        Ok((self.writer.finish()?, filter))
    }
}
