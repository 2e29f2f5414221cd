//! Gaps: the key ranges whose data was lost to a damaged file.
//!
//! Invariant: no read of a snapshot crosses a gap. It fails with [`Error::Lost`] instead, so a lost key never
//! reads as absent, and an older version never reappears. Writes and [`Engine::get`] ignore gaps, so that a
//! damaged replica can go on applying its log.
//!
//! A gap ends when its range is deleted, as it is for a destroyed replica, a snapshot and a dropped table.
//! The list is written in the same batch as the deletion.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rutile_proto::{codec, key};

use super::TS_SIZE_BYTES;
use crate::error::CATALOG_KEYS;
use crate::{Cf, Engine, Error, IterOptions, Result, WriteBatch};

/// Key of the list in the raft column family, next to the store's identity.
const GAPS_KEY: &[u8] = &[0x00, 0x04];

/// The lost data keys of one column family, from `start` up to but not including `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataGap {
    pub cf: Cf,
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

impl DataGap {
    fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        self.start.as_slice().max(start) < self.end.as_slice().min(end)
    }
}

/// Says what a range of data keys holds, such as `data of table id 7`.
#[must_use]
pub fn describe_keys(start: &[u8], end: &[u8]) -> String {
    let overlaps =
        |byte: u8| start < &[key::DATA_PREFIX, byte + 1][..] && end > &[key::DATA_PREFIX, byte][..];
    match (table_id(start), table_id(end)) {
        (Some(first), Some(last)) if first == last => format!("data of table id {first}"),
        (Some(first), Some(last)) => format!("data of table ids {first} to {last}"),
        (Some(first), None) => format!("data of table ids from {first}"),
        _ if overlaps(b'm') => CATALOG_KEYS.to_owned(),
        _ if overlaps(b't') => "data of tables".to_owned(),
        _ => "key-value data".to_owned(),
    }
}

fn table_id(data_key: &[u8]) -> Option<i64> {
    // The memcomparable encoding puts a marker after the first eight bytes.
    let [key::DATA_PREFIX, b't', high @ .., _, low] = *data_key.first_chunk::<11>()? else { return None };
    codec::decode_i64(&mut [&high[..], &[low][..]].concat().as_slice()).ok()
}

/// A change of the gaps that takes effect with its write batch.
pub(super) enum GapChange {
    Add(DataGap),
    Remove(DataGap),
}

impl GapChange {
    fn apply(self, gaps: &mut Vec<DataGap>) {
        let range = match self {
            GapChange::Add(gap) => return gaps.push(gap),
            GapChange::Remove(range) => range,
        };
        for gap in std::mem::take(gaps) {
            if gap.cf == range.cf && gap.overlaps(&range.start, &range.end) {
                let before = DataGap { end: range.start.clone(), ..gap.clone() };
                let after = DataGap { start: range.end.clone(), ..gap };
                gaps.extend([before, after].into_iter().filter(|part| part.start < part.end));
            } else {
                gaps.push(gap);
            }
        }
    }
}

/// The gaps of an engine.
#[derive(Default)]
pub(super) struct Gaps {
    list: Mutex<Arc<[DataGap]>>,
    /// Whether the list has an element, so that an intact engine takes no lock.
    exist: AtomicBool,
    are_final: AtomicBool,
    /// Held from reading the list until its successor is published.
    writer: Mutex<()>,
}

impl Gaps {
    /// Returns the list, unless it is empty.
    pub(super) fn current(&self) -> Option<Arc<[DataGap]>> {
        self.exist.load(Ordering::Acquire).then(|| Arc::clone(&*self.list.lock()))
    }

    /// Returns the error for a read that touches a gap.
    #[cold]
    pub(super) fn lost(&self, gap: &DataGap) -> Error {
        let is_final = self.are_final.load(Ordering::Relaxed);
        Error::Lost { what: describe_keys(&gap.start, &gap.end), is_final }
    }

    fn publish(&self, gaps: Vec<DataGap>) {
        let exist = !gaps.is_empty();
        *self.list.lock() = gaps.into();
        self.exist.store(exist, Ordering::Release);
    }
}

/// Returns a gap of a column family that overlaps `[start, end)`.
pub(super) fn find<'a>(gaps: &'a [DataGap], cf: Cf, start: &[u8], end: &[u8]) -> Option<&'a DataGap> {
    gaps.iter().find(|gap| gap.cf == cf && gap.overlaps(start, end))
}

fn encode(gaps: &[DataGap]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for gap in gaps {
        encoded.push(gap.cf as u8);
        codec::encode_bytes(&mut encoded, &gap.start);
        codec::encode_bytes(&mut encoded, &gap.end);
    }
    encoded
}

fn decode(mut encoded: &[u8]) -> Option<Vec<DataGap>> {
    let mut gaps = Vec::new();
    while let Some((tag, rest)) = encoded.split_first() {
        encoded = rest;
        let start = codec::decode_bytes(&mut encoded).ok()?;
        let end = codec::decode_bytes(&mut encoded).ok()?;
        gaps.push(DataGap { cf: Cf::from_u8(*tag)?, start, end });
    }
    Some(gaps)
}

impl WriteBatch {
    /// Marks a range as lost.
    pub fn add_gap(&mut self, gap: DataGap) {
        self.gap_changes.push(GapChange::Add(gap));
    }

    /// Ends the gaps within `[start, end)`, without changing any data.
    pub fn end_gaps(&mut self, start: &[u8], end: &[u8]) {
        let range = |cf| GapChange::Remove(DataGap { cf, start: start.to_vec(), end: end.to_vec() });
        self.gap_changes.extend(Cf::DATA.map(range));
    }
}

impl Engine {
    pub(super) fn load_gaps(&self) -> Result<()> {
        let stored = self.get(Cf::Raft, GAPS_KEY)?.unwrap_or_default();
        let corrupt = || Error::Corruption(format!("{}: the gaps cannot be decoded", self.dir().display()));
        self.inner.gaps.publish(decode(&stored).ok_or_else(corrupt)?);
        Ok(())
    }

    /// Writes a batch that changes the gaps. A snapshot that no longer has a gap also has the batch.
    pub(super) fn write_with_gaps(&self, mut batch: WriteBatch) -> Result<()> {
        let _writer = self.inner.gaps.writer.lock();
        let mut gaps = self.gaps();
        for change in std::mem::take(&mut batch.gap_changes) {
            change.apply(&mut gaps);
        }
        batch.put(Cf::Raft, GAPS_KEY, &encode(&gaps));
        self.write(batch)?;
        self.inner.gaps.publish(gaps);
        Ok(())
    }

    /// Returns all gaps.
    #[must_use]
    pub fn gaps(&self) -> Vec<DataGap> {
        self.inner.gaps.current().map(|gaps| gaps.to_vec()).unwrap_or_default()
    }

    /// Returns whether there is any gap.
    #[must_use]
    pub fn has_gaps(&self) -> bool {
        self.inner.gaps.exist.load(Ordering::Acquire)
    }

    /// Returns whether a gap overlaps a range of data keys.
    #[must_use]
    pub fn has_gap(&self, start: &[u8], end: &[u8]) -> bool {
        self.inner.gaps.current().is_some_and(|gaps| gaps.iter().any(|gap| gap.overlaps(start, end)))
    }

    /// Returns whether no other store can have the data of the gaps.
    #[must_use]
    pub fn are_gaps_final(&self) -> bool {
        self.inner.gaps.are_final.load(Ordering::Relaxed)
    }

    /// Sets whether no other store can have the data of the gaps, so that clients should not retry.
    pub fn set_gaps_final(&self, are_final: bool) {
        self.inner.gaps.are_final.store(are_final, Ordering::Relaxed);
    }

    /// Durably ends all gaps. The lost keys then read as absent.
    ///
    /// # Errors
    ///
    /// Fails if RocksDB cannot write, which also marks the engine as failed.
    pub fn forget_gaps(&self) -> Result<()> {
        let mut batch = self.batch();
        batch.end_gaps(&[key::DATA_PREFIX], key::DATA_END);
        self.write(batch)?;
        self.flush()
    }
}

/// A move of an iterator.
#[derive(Clone, Copy)]
pub(super) enum Move<'a> {
    Seek(&'a [u8]),
    SeekForPrev(&'a [u8]),
    SeekToLast,
    Next,
    Prev,
}

/// Notices when an iterator enters or skips a gap.
pub(super) struct GapCheck {
    /// The parts of the gaps that lie within the iterator's bounds.
    gaps: Vec<DataGap>,
    /// Whether the iterator ends with the versions of the key that was sought.
    ends_with_key: bool,
    /// The key after the last move.
    position: Vec<u8>,
}

impl GapCheck {
    /// Creates the check for an iterator, unless that cannot meet a gap.
    pub(super) fn new(gaps: &[DataGap], cf: Cf, options: &IterOptions) -> Option<Box<GapCheck>> {
        let clip = |gap: &DataGap| {
            let end =
                if options.upper.is_empty() { &gap.end } else { std::cmp::min(&gap.end, &options.upper) };
            DataGap { cf, start: std::cmp::max(&gap.start, &options.lower).clone(), end: end.clone() }
        };
        let gaps: Vec<DataGap> =
            gaps.iter().filter(|gap| gap.cf == cf).map(clip).filter(|gap| gap.start < gap.end).collect();
        let ends_with_key = options.prefix_seek && cf == Cf::Write;
        (!gaps.is_empty()).then(|| Box::new(GapCheck { gaps, ends_with_key, position: Vec::new() }))
    }

    /// Returns a gap that a move has touched on its way to the key `found`, or to the end if there is none.
    pub(super) fn touched(&mut self, last_move: Move<'_>, found: Option<&[u8]>) -> Option<&DataGap> {
        let previous = std::mem::replace(&mut self.position, found.unwrap_or_default().to_vec());
        // Both bounds are inclusive.
        let (low, high) = match last_move {
            Move::Seek(key) => (key, found),
            Move::Next => (previous.as_slice(), found),
            Move::SeekForPrev(key) => (found.unwrap_or_default(), Some(key)),
            Move::Prev => (found.unwrap_or_default(), Some(previous.as_slice())),
            Move::SeekToLast => (found.unwrap_or_default(), None),
        };
        let oldest_version = match (last_move, low.split_last_chunk::<TS_SIZE_BYTES>()) {
            (Move::Seek(_) | Move::Next, Some((key, _))) if self.ends_with_key => {
                Some([key, &[u8::MAX; TS_SIZE_BYTES][..]].concat())
            }
            _ => None,
        };
        let high = high.or(oldest_version.as_deref());
        self.gaps
            .iter()
            .find(|gap| low < gap.end.as_slice() && high.is_none_or(|high| gap.start.as_slice() <= high))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EngineConfig;
    use crate::{EngineIterator, FirstKey};

    fn key_of(number: u8) -> Vec<u8> {
        vec![key::DATA_PREFIX, number]
    }

    /// Opens an engine with the even keys below 20, and a gap from 7 to 11.
    fn engine_with_gap(dir: &std::path::Path) -> Engine {
        let engine = Engine::open(dir, &EngineConfig::default()).unwrap();
        let mut batch = engine.batch();
        for number in [0, 2, 4, 6, 12, 14, 16, 18] {
            batch.put(Cf::Default, &key_of(number), b"value");
        }
        batch.add_gap(DataGap { cf: Cf::Default, start: key_of(7), end: key_of(11) });
        engine.write(batch).unwrap();
        engine
    }

    /// Returns the keys of a scan, and whether it has ended at a gap.
    fn scan(
        mut iter: EngineIterator,
        seek: impl Fn(&mut EngineIterator) -> Result<bool>,
        step: fn(&mut EngineIterator) -> Result<bool>,
    ) -> (Vec<u8>, bool) {
        let mut keys = Vec::new();
        let mut result = seek(&mut iter);
        while matches!(result, Ok(true)) {
            keys.push(iter.key()[1]);
            result = step(&mut iter);
        }
        assert!(!iter.valid());
        (keys, matches!(result, Err(Error::Lost { .. })))
    }

    #[test]
    fn reads_fail_exactly_if_they_touch_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let engine = engine_with_gap(dir.path());
        let snapshot = Arc::new(engine.snapshot());
        for (low, high) in (0..20_u8).flat_map(|low| (low..20).map(move |high| (low, high))) {
            let is_lost = low < 11 && high >= 7;
            let present = || (low..=high).filter(|number| number.is_multiple_of(2));
            let forward = (Vec::from_iter(present().filter(|number| !is_lost || *number < 7)), is_lost);
            let backward =
                (Vec::from_iter(present().rev().filter(|number| !is_lost || *number > 10)), is_lost);
            let iter = |lower: Vec<u8>, upper: Vec<u8>| {
                snapshot.iter(Cf::Default, IterOptions { lower, upper, ..IterOptions::default() })
            };
            let start = key_of(low);
            let last = key_of(high);
            let end = key_of(high + 1);
            let next = EngineIterator::next;
            let prev = EngineIterator::prev;
            assert_eq!(scan(iter(Vec::new(), end.clone()), |iter| iter.seek(&start), next), forward);
            assert_eq!(scan(iter(start.clone(), end.clone()), EngineIterator::seek_to_first, next), forward);
            assert_eq!(
                scan(iter(start.clone(), Vec::new()), |iter| iter.seek_for_prev(&last), prev),
                backward
            );
            assert_eq!(scan(iter(start.clone(), end.clone()), EngineIterator::seek_to_last, prev), backward);
            assert_eq!(snapshot.get(Cf::Default, &start).is_err(), (7..11).contains(&low));
            assert_eq!(
                snapshot.first_key(Cf::Default, &start, &end, 99).unwrap() == FirstKey::Unknown,
                is_lost
            );
            assert!(snapshot.get(Cf::Lock, &start).is_ok());
        }
        assert!(engine.failure().is_none());
    }

    #[test]
    fn lookup_of_a_missing_key_ends_before_the_next_gap() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        let version = |number: u8, ts: u64| [&key_of(number)[..], &(!ts).to_be_bytes()[..]].concat();
        let mut batch = engine.batch();
        batch.put(Cf::Write, &version(5, 30), b"");
        batch.add_gap(DataGap { cf: Cf::Write, start: version(5, 20), end: version(7, 20) });
        engine.write(batch).unwrap();
        let options = IterOptions { prefix_seek: true, ..IterOptions::default() };
        let mut iter = Arc::new(engine.snapshot()).iter(Cf::Write, options);
        assert!(!iter.seek(&version(4, 40)).unwrap());
        assert!(iter.seek(&version(5, 40)).unwrap());
        assert!(iter.next().is_err() && iter.seek(&version(5, 25)).is_err());
        assert_eq!(engine.versions().at_or_before(&version(5, 40)).unwrap().len(), 1);
    }

    #[test]
    fn deleted_ranges_end_gaps_for_later_snapshots() {
        let dir = tempfile::tempdir().unwrap();
        let engine = engine_with_gap(dir.path());
        let earlier = engine.snapshot();
        engine.destroy_range(&key_of(8), &key_of(10)).unwrap();
        assert!(earlier.get(Cf::Default, &key_of(8)).is_err());
        drop((earlier, engine));

        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        let is_lost = |number: u8| engine.snapshot().get(Cf::Default, &key_of(number)).is_err();
        assert_eq!([7, 8, 9, 10].map(is_lost), [true, false, false, true]);
        engine.forget_gaps().unwrap();
        assert!(!engine.has_gaps());
    }

    #[test]
    fn ranges_are_described_by_their_tables() {
        let table = |id: i64| {
            let mut prefix = vec![b't'];
            codec::encode_i64(&mut prefix, id);
            key::data_key(&key::txn_pd_key(&prefix))
        };
        assert_eq!(describe_keys(&table(300), &table(300)), "data of table id 300");
        assert_eq!(describe_keys(&table(7), &table(300)), "data of table ids 7 to 300");
        assert_eq!(describe_keys(b"zm/a", &table(7)), "part of the catalog");
        assert_eq!(describe_keys(b"za", b"zb"), "key-value data");
    }
}
