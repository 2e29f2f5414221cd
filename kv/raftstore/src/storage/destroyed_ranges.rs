//! Records of the ranges that this store has destroyed outside Raft, in which its replicas may differ from
//! the others.
//!
//! Each store destroys a range at its own time, and a lagging replica may apply more of the range's data
//! afterwards. The SQL layer therefore destroys it once more when the GC safe point has passed the drop. A
//! record lasts until the safe point has passed the destruction itself, so the record of the second one takes
//! over from that of the first.

use std::sync::Arc;

use rutile_kv_engine::{Cf, Engine, EngineIterator, IterOptions, Result};
use rutile_proto::ids::Timestamp;

use crate::keys;

/// Returns an iterator over the records of the destructions in `[from, until)`.
fn records(engine: &Engine, from: Timestamp, until: Timestamp) -> EngineIterator {
    let options = IterOptions {
        lower: keys::destroyed_range(from, &[]),
        upper: keys::destroyed_range(until, &[]),
        ..Default::default()
    };
    Arc::new(engine.snapshot()).iter(Cf::Raft, options)
}

/// Records that the data keys `[start, end)` are about to be destroyed, and deletes the expired records.
pub(crate) fn record(engine: &Engine, start: &[u8], end: &[u8], now: Timestamp) -> Result<()> {
    let mut batch = engine.batch();
    let mut expired = records(engine, Timestamp::ZERO, engine.gc_rule().safe_point);
    let mut valid = expired.seek_to_first()?;
    while valid {
        batch.delete(Cf::Raft, expired.key());
        valid = expired.next()?;
    }
    batch.put(Cf::Raft, &keys::destroyed_range(now, start), end);
    engine.write(batch)
}

/// Returns whether an unexpired record overlaps the data keys `[start, end)`.
pub(crate) fn overlaps(engine: &Engine, start: &[u8], end: &[u8]) -> Result<bool> {
    let mut unexpired = records(engine, engine.gc_rule().safe_point, Timestamp::MAX);
    let mut valid = unexpired.seek_to_first()?;
    while valid {
        if keys::start_of_destroyed_range(unexpired.key()) < end && start < unexpired.value() {
            return Ok(true);
        }
        valid = unexpired.next()?;
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use rutile_kv_engine::GcRule;
    use rutile_kv_engine::config::EngineConfig;

    use super::*;

    #[test]
    fn record_covers_its_range_until_the_safe_point_passes_it() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        let is_covered =
            |start: &str, end: &str| overlaps(&engine, start.as_bytes(), end.as_bytes()).unwrap();
        record(&engine, b"zd", b"zf", Timestamp(10)).unwrap();
        record(&engine, b"zm", b"zp", Timestamp(20)).unwrap();
        assert!(is_covered("za", "ze") && is_covered("ze", "zg") && is_covered("zn", "zo"));
        assert!(!is_covered("za", "zd") && !is_covered("zf", "zm"));

        engine.set_gc_rule(GcRule { safe_point: Timestamp(11), ..GcRule::default() });
        assert!(!is_covered("za", "zm") && is_covered("zn", "zo"));
        record(&engine, b"zx", b"zy", Timestamp(30)).unwrap();
        assert_eq!(engine.get(Cf::Raft, &keys::destroyed_range(Timestamp(10), b"zd")).unwrap(), None);
        assert!(is_covered("zn", "zo"));
    }
}
