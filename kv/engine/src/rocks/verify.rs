//! Verification of the SST files of a running engine.
//!
//! The engine's block cache would hide damage on the disk, so a second, read-only instance of RocksDB reads
//! the files. Compactions delete files beneath that instance. An error therefore counts as damage only if it
//! names a file that is still live, and a new instance gives it again.

use std::time::{Duration, Instant};

use rocksdb::DB;

use super::salvage::{damaged_files_in, iterate, pieces};
use super::{Access, open_lenient};
use crate::{Cf, Engine, Error, Result};

/// Time after which the second instance is replaced, so that it releases deleted files.
const INSTANCE_AGE_MAX: Duration = Duration::from_secs(60);
/// Maximum number of attempts to read one range.
const ATTEMPTS_MAX: usize = 20;
const STEP_BYTES: u64 = 1 << 20;

/// Called by a verification with the number of bytes that it has just read. It may wait, and returns whether
/// to go on.
pub type Pace<'a> = &'a mut dyn FnMut(u64) -> bool;

/// A read-only instance, and the time at which it was opened.
type Instance = (DB, Instant);

impl Engine {
    /// Reads all data from the SST files, and returns whether `pace` has let it finish. It begins at a random
    /// key, so that a store which restarts often still has all its files verified.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::Corruption`] if a file is damaged, and with another error if the files cannot be
    /// verified. Neither marks the engine as failed.
    pub fn verify_files(&self, pace: Pace<'_>) -> Result<bool> {
        let files = self.inner.db.live_files()?;
        let mut ranges = Vec::new();
        for cf in Cf::ALL {
            ranges.extend(pieces(&files, cf).into_iter().map(|range| (cf, range)));
        }
        let first = rand::random_range(0..=ranges.len());
        ranges.rotate_left(first);
        let mut instance = None;
        for (cf, range) in &ranges {
            if !self.verify_range(&mut instance, *cf, range, pace)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn verify_range(
        &self,
        instance: &mut Option<Instance>,
        cf: Cf,
        range: &[Vec<u8>; 2],
        pace: Pace<'_>,
    ) -> Result<bool> {
        let mut suspects = Vec::new();
        let mut attempts = 0;
        loop {
            let error = match self.read_range(instance, cf, range, pace) {
                Ok(may_continue) => return Ok(may_continue),
                Err(error) => error,
            };
            let damaged = damaged_files_in(&error, &self.inner.db.live_files()?);
            if damaged.iter().any(|file| suspects.contains(file)) {
                return Err(error);
            }
            suspects.extend(damaged);
            attempts += 1;
            if attempts == ATTEMPTS_MAX {
                return Err(Error::Rocks(format!("cannot verify the files: {error}")));
            }
        }
    }

    /// Reads a range once. After an error, there is no instance.
    fn read_range(
        &self,
        instance: &mut Option<Instance>,
        cf: Cf,
        [start, end]: &[Vec<u8>; 2],
        pace: Pace<'_>,
    ) -> Result<bool> {
        let (db, opened_at) =
            match instance.take().filter(|(_, opened_at)| opened_at.elapsed() < INSTANCE_AGE_MAX) {
                Some(recent) => recent,
                None => (open_lenient(self.dir(), self.inner.key.as_ref(), Access::Verify)?, Instant::now()),
            };
        let mut iter = iterate(&db, cf, start, end);
        let mut bytes = 0;
        iter.seek_to_first();
        while let Some((key, value)) = iter.item() {
            bytes += (key.len() + value.len()) as u64;
            if bytes >= STEP_BYTES && !pace(std::mem::take(&mut bytes)) {
                return Ok(false);
            }
            iter.next();
        }
        iter.status()?;
        drop(iter);
        *instance = Some((db, opened_at));
        Ok(pace(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EngineConfig;

    fn write_and_flush(engine: &Engine, value: u8) {
        let mut batch = engine.batch();
        for number in 0..1000 {
            batch.put(Cf::Write, format!("z{number:015}").as_bytes(), &[value; 100]);
        }
        engine.write(batch).unwrap();
        engine.flush().unwrap();
    }

    #[test]
    fn damage_behind_the_block_cache_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        write_and_flush(&engine, 1);
        let first_key = format!("z{:015}", 0);
        assert!(engine.get(Cf::Write, first_key.as_bytes()).unwrap().is_some());
        assert!(engine.verify_files(&mut |_| true).unwrap());
        assert!(!engine.verify_files(&mut |_| false).unwrap());

        let name = engine.inner.db.live_files().unwrap().remove(0).name;
        let path = dir.path().join(name.trim_start_matches('/'));
        let mut data = std::fs::read(&path).unwrap();
        data[50] ^= 1;
        std::fs::write(&path, data).unwrap();
        assert!(engine.get(Cf::Write, first_key.as_bytes()).unwrap().is_some());
        let result = engine.verify_files(&mut |_| true);
        assert!(matches!(&result, Err(Error::Corruption(text)) if text.contains(&name)), "{result:?}");
    }

    #[test]
    fn files_that_are_replaced_meanwhile_are_no_damage() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        write_and_flush(&engine, 0);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for value in 1..6 {
                    write_and_flush(&engine, value);
                    engine.compact_versions();
                    engine.rewrite_manifest().unwrap();
                }
            });
            while !writer.is_finished() {
                let result = engine.verify_files(&mut |_| true);
                assert!(!matches!(result, Err(Error::Corruption(_))), "{result:?}");
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        assert!(engine.verify_files(&mut |_| true).unwrap());
    }
}
