//! The apply thread's side of a change feed: a bounded buffer of the keys of new write records.
//!
//! A record is added before it becomes visible. The apply thread never waits for the reader. If the buffer is
//! full, it is emptied and marked with a gap, which the reader closes with a scan.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rutile_base::memory;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::LateCommit;
use rutile_proto::{codec, key, reserved};

/// Memory quota of one buffer on a large machine.
const BYTES_MAX: usize = 16 << 20;
/// Approximate memory overhead per key.
const ENTRY_OVERHEAD_BYTES: usize = 48;

static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Returns the memory quota of all buffers in the process.
fn total_bytes_max() -> usize {
    (memory::limit_bytes() / 32).clamp(16 << 20, 256 << 20)
}

/// Splits the key of a write record into the encoded key and the commit timestamp.
pub(super) fn split_version(version: &[u8]) -> Option<(&[u8], Timestamp)> {
    let (key, ts) = version.split_last_chunk::<8>()?;
    Some((key, Timestamp(codec::decode_u64_desc(&mut &ts[..]).ok()?)))
}

/// The keys that a change feed covers.
#[derive(Debug)]
pub struct KeyFilter {
    /// Inclusive lower bound, encoded.
    pub lower: Vec<u8>,
    /// Exclusive upper bound, encoded; empty if unbounded.
    pub upper: Vec<u8>,
    /// Whether to leave out the index entries of SQL tables.
    pub skip_index_entries: bool,
    /// Whether ingested SST files are of no interest.
    pub ignore_ingestions: bool,
}

impl KeyFilter {
    /// Returns the commit timestamp in the key of a write record, unless the filter excludes that key.
    #[must_use]
    pub fn commit_ts(&self, version: &[u8]) -> Option<Timestamp> {
        let (key, ts) = split_version(version)?;
        // An index entry starts with `t`, 8 bytes of table ID and `_i`. The encoding adds a byte after the
        // first 8.
        let is_index_entry = key.starts_with(reserved::TABLES) && key.get(10..12) == Some(b"_i");
        if (self.skip_index_entries && is_index_entry) || !key::in_range(key, &self.lower, &self.upper) {
            return None;
        }
        Some(ts)
    }
}

/// Records that are missing from a buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gap {
    /// A scan finds the records once this log index is applied.
    pub index: u64,
    /// Whether SST files were ingested.
    pub ingested: bool,
}

/// The keys of the write records that one subscriber has not read yet.
#[derive(Debug)]
pub struct CommitBuffer {
    filter: KeyFilter,
    state: Mutex<BufferState>,
    late_commit: OnceLock<LateCommit>,
}

#[derive(Debug)]
struct BufferState {
    /// The commit timestamp, log index and key of each record.
    versions: Vec<(Timestamp, u64, Vec<u8>)>,
    bytes: usize,
    gap: Option<Gap>,
}

impl BufferState {
    fn take(&mut self, until: Timestamp) -> Vec<(Timestamp, u64, Vec<u8>)> {
        let taken: Vec<_> = self.versions.extract_if(.., |(ts, ..)| *ts <= until).collect();
        self.versions.shrink_to(2 * taken.len().max(self.versions.len()));
        let bytes: usize = taken.iter().map(|(.., key)| key.len() + ENTRY_OVERHEAD_BYTES).sum();
        self.bytes -= bytes;
        TOTAL_BYTES.fetch_sub(bytes, Ordering::Relaxed);
        taken
    }

    fn add_gap(&mut self, index: u64, ingested: bool) {
        self.take(Timestamp::MAX);
        let gap = self.gap.get_or_insert_default();
        *gap = Gap { index: gap.index.max(index), ingested: gap.ingested || ingested };
    }
}

impl Drop for BufferState {
    fn drop(&mut self) {
        TOTAL_BYTES.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl CommitBuffer {
    /// Creates a buffer for the commands after `index`.
    pub(super) fn new(filter: KeyFilter, index: u64) -> Self {
        let gap = Some(Gap { index, ingested: false });
        let state = Mutex::new(BufferState { versions: Vec::new(), bytes: 0, gap });
        Self { filter, state, late_commit: OnceLock::new() }
    }

    /// Returns the keys that the buffer covers.
    #[must_use]
    pub fn filter(&self) -> &KeyFilter {
        &self.filter
    }

    /// Adds the key of a write record that the command at `index`, or an earlier command, writes.
    pub fn add(&self, version: &[u8], index: u64) {
        let Some(commit_ts) = self.filter.commit_ts(version) else { return };
        let mut state = self.state.lock();
        let bytes = version.len() + ENTRY_OVERHEAD_BYTES;
        let total_max = total_bytes_max();
        // One large commit must not leave gaps in the buffers of other regions.
        let is_full =
            state.bytes >= BYTES_MAX.min(total_max / 4) || TOTAL_BYTES.load(Ordering::Relaxed) >= total_max;
        if is_full || state.gap.is_some() {
            state.add_gap(index, false);
        } else {
            state.versions.push((commit_ts, index, version.to_vec()));
            state.bytes += bytes;
            TOTAL_BYTES.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Returns whether the buffer has nothing to report.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let state = self.state.lock();
        state.versions.is_empty() && state.gap.is_none() && self.late_commit.get().is_none()
    }

    /// Returns the first late commit (see `late_commits`) that the subscriber may have missed.
    #[must_use]
    pub fn late_commit(&self) -> Option<LateCommit> {
        self.late_commit.get().copied()
    }

    pub(super) fn set_late_commit(&self, late: LateCommit) {
        self.late_commit.get_or_init(|| late);
    }

    /// Records that the command at `index` ingests SST files.
    pub(super) fn add_ingestion(&self, index: u64) {
        if !self.filter.ignore_ingestions {
            self.state.lock().add_gap(index, true);
        }
    }

    /// Removes the keys up to `until`, and returns those after `since`, sorted and without duplicates, with
    /// the log index at which all of them are visible.
    ///
    /// # Errors
    ///
    /// Returns the gap instead if there is one, and starts to buffer again.
    pub fn take(&self, since: Timestamp, until: Timestamp) -> Result<(Vec<Vec<u8>>, u64), Gap> {
        let mut taken = {
            let mut state = self.state.lock();
            state.gap.take().map_or_else(|| Ok(state.take(until)), Err)?
        };
        // The subscriber has the earlier records, unless one is a late commit, which is reported separately.
        taken.retain(|(ts, ..)| *ts > since);
        let index = taken.iter().map(|(_, index, _)| *index).max().unwrap_or(0);
        let mut versions: Vec<_> = taken.into_iter().map(|(.., key)| key).collect();
        versions.sort_unstable();
        versions.dedup();
        Ok((versions, index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(key: &[u8], ts: u64) -> Vec<u8> {
        let mut version = codec::encoded_bytes(key);
        codec::encode_u64_desc(&mut version, ts);
        version
    }

    #[test]
    fn buffer_reports_keys_or_a_gap() {
        let filter = KeyFilter {
            lower: codec::encoded_bytes(b"b"),
            upper: Vec::new(),
            skip_index_entries: true,
            ignore_ingestions: true,
        };
        let buffer = CommitBuffer::new(filter, 3);
        let take = |since, until| buffer.take(Timestamp(since), Timestamp(until));
        assert_eq!(take(0, 1), Err(Gap { index: 3, ingested: false }));
        let row = b"t\x80\0\0\0\0\0\0\x01_r1";
        let entry = b"t\x80\0\0\0\0\0\0\x01_i1";
        for (key, ts) in [(&b"a"[..], 5), (b"c", 5), (b"c", 5), (b"c", 1), (b"b", 9), (row, 5), (entry, 5)] {
            buffer.add(&version(key, ts), 4);
        }
        assert_eq!(take(1, 5), Ok((vec![version(b"c", 5), version(row, 5)], 4)));
        buffer.add_ingestion(5);
        assert_eq!(take(5, 9), Ok((vec![version(b"b", 9)], 4)));
        let large = version(&[b'x'; 1 << 20], 10);
        (0..20).for_each(|i| buffer.add(&large, 10 + i));
        assert_eq!(take(9, 10), Err(Gap { index: 29, ingested: false }));
        assert_eq!(take(9, 10), Ok((Vec::new(), 0)));
    }
}
