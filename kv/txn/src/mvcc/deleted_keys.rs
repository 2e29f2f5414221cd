//! Finds long runs of deleted keys during scans, and records them as the region's empty ranges, which later
//! scans skip. Garbage collection removes such keys only after the GC life time.

use bytes::Bytes;
use rutile_kv_engine::{Cf, IterOptions, in_unit_tests};
use rutile_kv_raftstore::{RegionSnapshot, after_versions};
use rutile_proto::ids::Timestamp;

use super::Result;
use super::newest_scanner::NewestScanner;

/// Number of consecutive deleted keys at which a scan first records their run.
fn run_keys_min() -> usize {
    if in_unit_tests!() { 2 } else { 48 }
}

/// Maximum number of keys that are verified at a time in each direction.
fn verified_keys_max() -> usize {
    if in_unit_tests!() { 8 } else { 1 << 15 }
}

/// Counts the consecutive deleted keys that a scan passes.
pub struct DeletedRun {
    /// Number of further deleted keys after which the run is reported.
    keys_left: usize,
    /// Length at which the next run is reported. It doubles with each report, which bounds the scan's extra
    /// work.
    run_keys_min: usize,
}

impl Default for DeletedRun {
    fn default() -> Self {
        DeletedRun { keys_left: run_keys_min(), run_keys_min: run_keys_min() }
    }
}

impl DeletedRun {
    /// Counts a key, and returns whether it should be passed to [`record_run`].
    #[inline]
    pub fn push(&mut self, is_deleted: bool) -> bool {
        self.keys_left = if is_deleted { self.keys_left - 1 } else { self.run_keys_min };
        if self.keys_left > 0 {
            return false;
        }
        // A long run is reported again where its verified part ends.
        self.keys_left = verified_keys_max();
        self.run_keys_min = (2 * self.run_keys_min).min(verified_keys_max());
        true
    }
}

/// Records the run of deleted keys around `key`, within `[lower, upper)`. All keys are encoded, and an empty
/// `upper` is unbounded.
///
/// # Errors
///
/// Fails if storage cannot be read or a record is corrupt.
pub fn record_run(snapshot: &RegionSnapshot, lower: &[u8], upper: &[u8], key: &[u8]) -> Result<()> {
    let Some(probe) = snapshot.probe_empty_range(key)? else { return Ok(()) };
    let (lower, upper) = snapshot.clamp(lower, upper);
    let (mut deleted, start) = walk(snapshot, lower, key, true)?;
    deleted.reverse();
    let (above, end) = walk(snapshot, key, upper, false)?;
    deleted.extend(above);
    probe.finish(start..end, &deleted);
    Ok(())
}

/// Reads the deleted keys at one end of `[lower, upper)`, up to the first key that exists or is locked.
/// Returns them in scan order with their newest timestamps, and the bound up to which the range was verified.
fn walk(
    snapshot: &RegionSnapshot,
    lower: &[u8],
    upper: &[u8],
    reverse: bool,
) -> Result<(Vec<(Bytes, Timestamp)>, Bytes)> {
    let (snapshot, _) = snapshot.skipping_empty_ranges(lower, upper, Timestamp::MAX);
    let bound_at = |key: &[u8]| if reverse { after_versions(key) } else { Bytes::copy_from_slice(key) };
    let mut scanner = NewestScanner::new(&snapshot, lower, upper, reverse)?;
    let mut deleted: Vec<(Bytes, Timestamp)> = Vec::new();
    let bound = loop {
        match scanner.next()? {
            Some((ts, None)) if deleted.len() < verified_keys_max() => {
                deleted.push((Bytes::copy_from_slice(scanner.encoded_key()), ts));
            }
            Some(_) => break bound_at(scanner.encoded_key()),
            None if reverse => break Bytes::copy_from_slice(lower),
            None if upper.is_empty() => {
                break deleted.last().map_or_else(|| bound_at(lower), |(key, _)| after_versions(key));
            }
            None => break Bytes::copy_from_slice(upper),
        }
    };
    let (lower, upper) = if reverse { (&bound[..], upper) } else { (lower, &bound[..]) };
    let bounds = IterOptions { lower: lower.to_vec(), upper: upper.to_vec(), ..IterOptions::default() };
    let mut locks = snapshot.iter(Cf::Lock, bounds);
    let is_locked = if reverse { locks.seek_to_last()? } else { locks.seek_to_first()? };
    Ok((deleted, if is_locked { bound_at(locks.key()) } else { bound }))
}
