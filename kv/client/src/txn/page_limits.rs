//! Limits on the number of values per request to TiKV, which ignores `max_bytes`.
//!
//! The limit for a table or index starts low, grows while its responses are small, and falls as soon as one
//! is large. A reader also drops the part of a response that exceeds [`RESPONSE_BYTES_MAX`], and reads it
//! again later.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::txn::RESPONSE_BYTES_MAX;

/// Length of the prefix that keys with similar values are assumed to share: `t`, a table ID, and `_r` or
/// `_i`.
const PREFIX_BYTES: usize = 11;
/// The limit before any response is known.
const FIRST_LIMIT: usize = 4;
/// Factor by which a limit may exceed the largest response so far.
const GROWTH: usize = 4;
/// Number of prefixes above which all limits are forgotten.
const PREFIXES_MAX: usize = 16_384;

/// The current limits, by key prefix.
#[derive(Default)]
pub(crate) struct PageLimits(Mutex<HashMap<Vec<u8>, usize>>);

fn prefix(key: &[u8]) -> &[u8] {
    &key[..key.len().min(PREFIX_BYTES)]
}

impl PageLimits {
    pub(super) fn get(&self, key: &[u8]) -> usize {
        self.0.lock().get(prefix(key)).copied().unwrap_or(FIRST_LIMIT)
    }

    pub(super) fn record(&self, key: &[u8], count: usize, bytes: usize) {
        if count == 0 {
            return;
        }
        let fitting = RESPONSE_BYTES_MAX as usize / bytes.div_ceil(count).max(1);
        let limit = self.get(key).max(count * GROWTH).min(fitting).max(1);
        let mut limits = self.0.lock();
        if limits.len() >= PREFIXES_MAX {
            limits.clear();
        }
        limits.insert(prefix(key).to_vec(), limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_grows_gradually_and_falls_at_once() {
        let limits = PageLimits::default();
        let key = b"t12345678_r1";
        // The number and size of the values in a response, and the limit after it.
        for (count, size, limit) in
            [(4, 100, 16), (16, 100, 64), (0, 0, 64), (1, 100, 64), (64, 1 << 20, 4), (4, 8 << 20, 1)]
        {
            limits.record(key, count, count * size);
            assert_eq!(limits.get(b"t12345678_r2"), limit);
        }
        assert_eq!(limits.get(b"t12345678_i1"), FIRST_LIMIT);
    }
}
