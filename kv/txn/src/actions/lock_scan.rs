//! One page of a locking scan: reads the newest rows of a range and determines what can be locked.

use std::cmp::Ordering;

use bytes::Bytes;
use rutile_kv_engine::in_unit_tests;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::LockInfo;
use rutile_proto::kvrpcpb::lock_read_request::OnConflict;
use rutile_proto::kvrpcpb::lock_read_response::Entry;

use super::conflict::{Claim, can_be_abandoned, find_conflict};
use super::reader::CommandReader;
use crate::error::Result;
use crate::lock_manager::lock_wait::WaitHandle;
use crate::lock_manager::mode::LockMode;
use crate::lock_manager::span::{KeySpan, successor};
use crate::mvcc::deleted_keys::{DeletedRun, record_run};
use crate::mvcc::key::Key;
use crate::mvcc::lock::LockRef;
use crate::mvcc::newest_scanner::NewestScanner;

/// Maximum number of keys, existing or deleted, that one request reads.
fn keys_max() -> usize {
    if in_unit_tests!() { 16 } else { 2048 }
}

/// Maximum number of keys locked by other transactions that one request examines.
fn locked_keys_max() -> usize {
    if in_unit_tests!() { 4 } else { 256 }
}

/// The parameters of a locking scan.
#[derive(Debug, Clone, Copy)]
pub struct ScanProps<'a> {
    pub start_ts: Timestamp,
    pub reverse: bool,
    pub shared: bool,
    /// Maximum number of entries. With zero, the range is locked and none is returned.
    pub limit: usize,
    pub bytes_max: usize,
    pub key_only: bool,
    pub on_conflict: OnConflict,
    /// The start timestamps of committed transactions, whose locks a scan without entries may pass.
    pub committed_txns: &'a [u64],
}

/// The leading rows of a range.
#[derive(Default)]
pub struct Page {
    rows: Vec<(Key, Bytes)>,
    /// The last key that was read, unless the end of the range was reached.
    pub last: Option<Bytes>,
    newest_ts: Timestamp,
}

/// The outcome of one page of a locking scan.
#[derive(Default)]
pub struct ScanOutcome {
    pub entries: Vec<Entry>,
    /// The raw ranges to lock, in scan order.
    pub locked: Vec<KeySpan>,
    /// The part of the range that was not processed.
    pub rest: Option<KeySpan>,
    /// The key at which the scan stopped, and the obstacle there.
    pub blocked: Option<(Key, LockInfo)>,
    pub skipped_locks: Vec<LockInfo>,
    pub newest_ts: Timestamp,
}

impl ScanProps<'_> {
    /// Splits a raw range next to `key` into the part that is scanned first and the rest.
    #[must_use]
    pub fn split(&self, range: &KeySpan, key: &Bytes, inclusive: bool) -> (Option<KeySpan>, Option<KeySpan>) {
        let boundary = if inclusive == self.reverse { key.clone() } else { successor(key) };
        let (lower, upper) = range.split_at(&boundary);
        if self.reverse { (upper, lower) } else { (lower, upper) }
    }

    /// Returns the part of a raw range up to and including `last`, or all of it.
    #[must_use]
    pub fn through(&self, range: &KeySpan, last: Option<&Bytes>) -> KeySpan {
        last.and_then(|last| self.split(range, last, true).0).unwrap_or_else(|| range.clone())
    }

    fn order(&self, a: &Key, b: &Key) -> Ordering {
        if self.reverse { b.encoded().cmp(a.encoded()) } else { a.encoded().cmp(b.encoded()) }
    }
}

impl ScanOutcome {
    /// Marks the range up to `key` as processed, and returns that part.
    fn advance(&mut self, props: &ScanProps<'_>, key: &Bytes, inclusive: bool) -> Option<KeySpan> {
        let (passed, rest) = props.split(self.rest.as_ref()?, key, inclusive);
        self.rest = rest;
        passed
    }

    /// Locks the unprocessed range up to `key`.
    fn lock_to(&mut self, props: &ScanProps<'_>, key: &Bytes, inclusive: bool) {
        let passed = self.advance(props, key, inclusive);
        self.locked.extend(passed);
    }

    /// Locks the unprocessed range up to and including the last entry.
    fn lock_entries(&mut self, props: &ScanProps) {
        if let Some(key) = self.entries.last().map(|entry| entry.key.clone()) {
            self.lock_to(props, &key, true);
        }
    }
}

/// Reads the newest rows at the start of a raw range, ignoring locks.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn read_page(reader: &CommandReader, props: &ScanProps<'_>, range: &KeySpan) -> Result<Page> {
    let KeySpan { start, end } = range.encoded();
    let (snapshot, newest_ts) = reader.snapshot().skipping_empty_ranges(&start, &end, Timestamp::MAX);
    let mut scanner = NewestScanner::new(&snapshot, &start, &end, props.reverse)?;
    let mut page = Page { newest_ts, ..Page::default() };
    let mut bytes = 0;
    let mut run = DeletedRun::default();
    for _ in 0..keys_max() {
        let Some((commit_ts, put)) = scanner.next()? else { return Ok(page) };
        page.newest_ts = page.newest_ts.max(commit_ts);
        if run.push(put.is_none()) {
            record_run(&snapshot, &start, &end, scanner.encoded_key())?;
        }
        let Some(put) = put else { continue };
        let key = scanner.key()?;
        let value = if props.key_only { None } else { reader.load_value(&key, &put)? }.unwrap_or_default();
        bytes += key.raw().len() + value.len();
        page.rows.push((key, value));
        if page.rows.len() == props.limit || bytes >= props.bytes_max {
            break;
        }
    }
    page.last = Some(scanner.key()?.raw().clone());
    Ok(page)
}

/// Like [`read_page`], but tries the version cache first. The caller must hold a range latch on `range`.
fn read_latched_page(reader: &mut CommandReader, props: &ScanProps<'_>, range: &KeySpan) -> Result<Page> {
    if props.reverse {
        return read_page(reader, props, range);
    }
    let KeySpan { start, end } = range.encoded();
    let mut rows = Vec::new();
    let mut last = None;
    let mut bytes = 0;
    let mut add_row = |raw: &Bytes, value: &Bytes| {
        let value = if props.key_only { Bytes::new() } else { value.clone() };
        bytes += raw.len() + value.len();
        rows.push((Key::from_raw(raw), value));
        let is_full = rows.len() == props.limit || rows.len() == keys_max() || bytes >= props.bytes_max;
        if is_full {
            last = Some(raw.clone());
        }
        !is_full
    };
    let cached = reader.scan_cached((&start[..], &end[..]), props.start_ts, &mut add_row);
    match cached {
        Some(newest_ts) => Ok(Page { rows, last, newest_ts }),
        None => read_page(reader, props, range),
    }
}

/// Processes the start of the raw `range`, at most up to `latched_last`. The caller must hold a range latch
/// on that part, and take the returned locks before releasing it.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn lock_scan(
    reader: &mut CommandReader,
    props: &ScanProps<'_>,
    range: &KeySpan,
    latched_last: Option<Bytes>,
    place: Option<&WaitHandle>,
) -> Result<ScanOutcome> {
    let latched = props.through(range, latched_last.as_ref());
    let meets_ranges = reader.memory().ranges_may_block(props.start_ts, &latched.encoded(), props.shared);
    // A scan that returns nothing needs the rows only to tell whether range locks overlap on one.
    let page = if props.limit > 0 || meets_ranges {
        read_latched_page(reader, props, &latched)?
    } else {
        Page::default()
    };
    let mut last = page.last.or(latched_last);
    // A committed lock may hold a row that has no version yet. It is passed only if that row is neither
    // returned nor decides whether two range locks conflict.
    let passed_txns = if props.limit > 0 || meets_ranges { &[] } else { props.committed_txns };
    let contended = contended_keys(reader, props, range, passed_txns, &mut last)?;
    let extent = props.through(range, last.as_ref());

    let mut outcome =
        ScanOutcome { rest: Some(range.clone()), newest_ts: page.newest_ts, ..ScanOutcome::default() };
    outcome.entries.reserve_exact(page.rows.len().min(props.limit));
    let claim = Claim { start_ts: props.start_ts, mode: LockMode::read(props.shared), place };
    let mut rows = page.rows.into_iter().take_while(|(key, _)| extent.contains(key.raw())).peekable();
    let mut contended = contended.into_iter().peekable();
    loop {
        let is_next = |key: &Key| rows.peek().is_none_or(|(row, _)| props.order(key, row).is_le());
        let (key, value, conflict) = if let Some(key) = contended.next_if(is_next) {
            let value = rows.next_if(|(row, _)| *row == key).map(|(_, value)| value);
            let locks = reader.locks(&key)?;
            let exists = (props.limit > 0).then_some(value.is_some());
            let conflict = find_conflict(reader, &key, &locks, exists, claim)?;
            (key, value, conflict)
        } else if let Some((key, value)) = rows.next() {
            let conflict =
                if meets_ranges { find_conflict(reader, &key, &[], Some(true), claim)? } else { None };
            (key, Some(value), conflict)
        } else {
            break;
        };
        let exists = value.is_some();
        let skipped = conflict.is_some();
        if let Some(info) = conflict {
            outcome.lock_entries(props);
            if props.on_conflict != OnConflict::Skip {
                if props.on_conflict == OnConflict::Wait && outcome.entries.is_empty() {
                    // The victims of the blocker's insert retry at once, and would starve it by locking the
                    // gap again.
                    let gap = outcome.rest.as_ref().and_then(|rest| props.split(rest, key.raw(), false).0);
                    let blocker = Timestamp(info.lock_version);
                    if gap.is_some_and(|gap| !reader.waiters().has_priority_in(blocker, &gap.encoded())) {
                        outcome.lock_to(props, key.raw(), false);
                    }
                }
                outcome.blocked = Some((key, info));
                return Ok(outcome);
            }
            outcome.advance(props, key.raw(), true);
            outcome.skipped_locks.extend(Some(info).filter(can_be_abandoned));
        }
        if props.limit > 0 && (exists || skipped) {
            outcome.entries.push(Entry {
                key: key.raw().clone(),
                value: value.unwrap_or_default(),
                exists,
                skipped,
                ..Entry::default()
            });
            if outcome.entries.len() == props.limit {
                outcome.lock_entries(props);
                return Ok(outcome);
            }
        }
    }
    match last {
        Some(last) => outcome.lock_to(props, &last, true),
        None => outcome.locked.extend(outcome.rest.take()),
    }
    Ok(outcome)
}

/// Returns the keys up to `last` that have waiters or possibly conflicting key locks, in scan order. If there
/// are too many of those or of other locks, `last` is moved to the last key that was examined.
fn contended_keys(
    reader: &CommandReader,
    props: &ScanProps<'_>,
    range: &KeySpan,
    passed_txns: &[u64],
    last: &mut Option<Bytes>,
) -> Result<Vec<Key>> {
    let extent = props.through(range, last.as_ref()).encoded();
    let may_block = |lock: &LockRef<'_>| {
        lock.start_ts != props.start_ts
            && !(lock.shared && props.shared)
            && !passed_txns.contains(&lock.start_ts.0)
    };
    let (mut keys, examined_to) = reader.locked_keys(&extent, props.reverse, locked_keys_max(), may_block)?;
    keys.extend(reader.waiters().keys_in(&extent));
    keys.sort_unstable_by(|a, b| props.order(a, b));
    keys.dedup();
    if let Some(end) = examined_to {
        keys.retain(|key| props.order(key, &end).is_le());
        *last = Some(end.raw().clone());
    }
    if keys.len() >= locked_keys_max() {
        keys.truncate(locked_keys_max());
        *last = keys.last().map(|key| key.raw().clone());
    }
    Ok(keys)
}
