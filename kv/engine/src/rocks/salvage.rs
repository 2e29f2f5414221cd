//! Salvage of a closed RocksDB that has damaged SST files.
//!
//! Removing such a file would lose its readable blocks, and uncover the older versions and deleted keys
//! beneath it. So the salvage makes a copy of hard links without the file, and then makes the copy equal to
//! the original in the file's key range. It reads each piece of that range from both ends, and what lies
//! between the two errors becomes a [gap](super::gaps).
//!
//! Invariant: each key of the copy has its latest value, or lies in a gap. The original's data never changes.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use rocksdb::{ColumnFamily, DB, DBRawIterator, FlushOptions, LiveFile, ReadOptions};
use rutile_encryption::DataKey;

use super::manifest::{self, FilePosition};
use super::{Access, open_lenient};
use crate::config::EngineConfig;
use crate::encryption::PREFIX_BYTES;
use crate::error::sst_numbers;
use crate::{Cf, DataGap, Engine, Error, Result};

/// More damaged files than this mean that the disk is failing.
const BAD_FILES_MAX: usize = 16;
const BATCH_SIZE_BYTES: usize = 4 << 20;

/// The outcome of [`salvage`].
pub enum Salvaged {
    /// No live file is damaged, and there is no copy.
    Intact,
    /// The copy has all that can be read.
    Copied(Engine),
    /// The list of files or a part of the regions' metadata is lost, so the data is unusable. There is no
    /// copy.
    MetadataLost,
}

/// Copies what can be read of the database in `source` to `target`, which is replaced. The files with the
/// numbers `suspects` are left out even if they read well. Others are searched for damage as
/// [`Engine::verify`] does.
///
/// # Errors
///
/// Fails if too many files are damaged, a corruption cannot be attributed to a file, or the copy cannot be
/// written.
pub fn salvage(
    (source, target): (&Path, &Path),
    config: &EngineConfig,
    suspects: &[u64],
    verified_bytes_max: u64,
) -> Result<Salvaged> {
    let key = config.key.as_ref();
    manifest::repair_current(source, key)?;
    let db = match open_lenient(source, key, Access::Salvage) {
        Err(Error::Corruption(_)) => return remove_dir(target).map(|()| Salvaged::MetadataLost),
        opened => opened?,
    };
    let files = db.live_files()?;
    let is_bad = |file: &&LiveFile| {
        suspects.contains(&number(file))
            || match fs::metadata(source.join(file.name.trim_start_matches('/'))) {
                Ok(metadata) => metadata.len() != (file.size + key.map_or(0, |_| PREFIX_BYTES)) as u64,
                Err(e) => e.kind() == ErrorKind::NotFound,
            }
    };
    let bad = files.iter().filter(is_bad).map(number).collect();
    let mut source = Source { db, files, bad };
    while source.bad.len() <= BAD_FILES_MAX {
        let error = match source.copy_to(target, config, verified_bytes_max) {
            Ok(Salvaged::Copied(engine)) => return Ok(Salvaged::Copied(engine)),
            Ok(without_copy) => return remove_dir(target).map(|()| without_copy),
            Err(error) => error,
        };
        let named = source.other_files_in(&error);
        if named.is_empty() {
            return Err(error);
        }
        source.bad.extend(named);
    }
    let reason = "the disk is failing; replace it, and start the node with an empty directory".to_owned();
    Err(Error::Io { path: source.db.path().to_owned(), reason })
}

/// The damaged database.
struct Source {
    db: DB,
    files: Vec<LiveFile>,
    /// The numbers of the files that are known to be damaged.
    bad: BTreeSet<u64>,
}

#[derive(Clone, Copy)]
enum Direction {
    Forward,
    Backward,
}

impl Direction {
    fn start(self, iter: &mut DBRawIterator<'_>) {
        match self {
            Direction::Forward => iter.seek_to_first(),
            Direction::Backward => iter.seek_to_last(),
        }
    }

    fn step(self, iter: &mut DBRawIterator<'_>) {
        match self {
            Direction::Forward => iter.next(),
            Direction::Backward => iter.prev(),
        }
    }

    /// Returns whether a scan reaches `key` before `other`.
    fn is_before(self, key: &[u8], other: &[u8]) -> bool {
        matches!(
            (self, key.cmp(other)),
            (Direction::Forward, Ordering::Less) | (Direction::Backward, Ordering::Greater)
        )
    }
}

impl Source {
    /// Returns the live files that an error reports as damaged, other than the files that are already known
    /// to be damaged.
    fn other_files_in(&self, error: &Error) -> Vec<u64> {
        let mut named = damaged_files_in(error, &self.files);
        named.retain(|file| !self.bad.contains(file));
        named
    }

    /// Makes one attempt, which fails if it meets another damaged file.
    fn copy_to(&self, dir: &Path, config: &EngineConfig, verified_bytes_max: u64) -> Result<Salvaged> {
        let target = self.link_without_bad_files(dir, config.key.as_ref())?;
        let mut gaps = Vec::new();
        for cf in Cf::ALL {
            self.copy_family(&target, cf, &mut gaps)?;
        }
        if gaps.iter().any(|gap| gap.cf == Cf::Raft) {
            return Ok(Salvaged::MetadataLost);
        }
        target.flush_cfs_opt(&Cf::ALL.map(|cf| family(&target, cf)), &FlushOptions::default())?;
        drop(target);

        let engine = Engine::open(dir, config)?;
        engine.verify(verified_bytes_max)?;
        if self.bad.is_empty() {
            return Ok(Salvaged::Intact);
        }
        let mut batch = engine.batch();
        for gap in gaps {
            batch.delete_range(gap.cf, &gap.start, &gap.end);
            batch.add_gap(gap);
        }
        engine.write(batch)?;
        engine.flush()?;
        Ok(Salvaged::Copied(engine))
    }

    fn link_without_bad_files(&self, dir: &Path, key: Option<&DataKey>) -> Result<DB> {
        remove_dir(dir)?;
        fs::create_dir(dir).map_err(|e| Error::io(dir, &e))?;
        for name in manifest::file_names(self.db.path())? {
            let from = self.db.path().join(&name);
            let to = dir.join(&name);
            if name.ends_with(".sst") {
                fs::hard_link(&from, &to).map_err(|e| Error::io(&from, &e))?;
            } else if name == manifest::CURRENT || name.starts_with(manifest::MANIFEST_PREFIX) {
                fs::copy(&from, &to).map_err(|e| Error::io(&from, &e))?;
            }
        }
        // Opening writes a new MANIFEST, which does not end in a torn record.
        let db = open_lenient(dir, key, Access::Write)?;
        let mut removed = Vec::new();
        for file in db.live_files()?.iter().filter(|file| self.bad.contains(&number(file))) {
            let cf = Cf::from_name(&file.column_family_name).expect("only these families are opened");
            removed.push(FilePosition::new(family(&db, cf), file.level, number(file)));
        }
        drop(db);
        manifest::remove_files(dir, key, &removed)?;
        open_lenient(dir, key, Access::Write)
    }

    /// Makes `target` equal to this database wherever a bad file of a column family has keys, and adds the
    /// ranges that cannot be read to `gaps`.
    fn copy_family(&self, target: &DB, cf: Cf, gaps: &mut Vec<DataGap>) -> Result<()> {
        let is_bad =
            |file: &&LiveFile| file.column_family_name == cf.name() && self.bad.contains(&number(file));
        let bad_ranges: Vec<[Vec<u8>; 2]> = self.files.iter().filter(is_bad).map(key_range).collect();
        for [start, end] in pieces(&self.files, cf) {
            if !bad_ranges.iter().any(|[first, after]| *first <= start && end <= *after) {
                continue;
            }
            let mut unread = DataGap { cf, start, end };
            for direction in [Direction::Forward, Direction::Backward] {
                if unread.start < unread.end {
                    self.copy_until_error(target, &mut unread, direction)?;
                }
            }
            match gaps.last_mut() {
                _ if unread.start >= unread.end => {}
                Some(last) if last.cf == cf && last.end == unread.start => last.end = unread.end,
                _ => gaps.push(unread),
            }
        }
        Ok(())
    }

    /// Makes `target` equal to this database from one end of a range up to the first damage, and shrinks the
    /// range to the part that is left.
    fn copy_until_error(&self, target: &DB, unread: &mut DataGap, direction: Direction) -> Result<()> {
        let cf = unread.cf;
        let handle = family(target, unread.cf);
        let mut from = iterate(&self.db, cf, &unread.start, &unread.end);
        let mut to = iterate(target, cf, &unread.start, &unread.end);
        direction.start(&mut from);
        direction.start(&mut to);
        let mut batch = rocksdb::WriteBatch::default();
        loop {
            if batch.size_in_bytes() >= BATCH_SIZE_BYTES {
                target.write_without_wal(std::mem::take(&mut batch))?;
            }
            if !to.valid() {
                to.status()?;
            }
            if !from.valid()
                && let Err(error) = from.status().map_err(Error::from)
            {
                if !matches!(error, Error::Corruption(_)) || !self.other_files_in(&error).is_empty() {
                    return Err(error);
                }
                break;
            }
            let wanted = from.item();
            let present = to.item();
            if let Some((extra, _)) = present
                && wanted.is_none_or(|(key, _)| direction.is_before(extra, key))
            {
                // A bad file has the deletion of this key.
                batch.delete_cf(handle, extra);
                direction.step(&mut to);
                continue;
            }
            let Some((key, value)) = wanted else {
                unread.start.clone_from(&unread.end);
                break;
            };
            if present != wanted {
                batch.put_cf(handle, key, value);
            }
            match direction {
                Direction::Forward => unread.start = successor(key),
                Direction::Backward => key.clone_into(&mut unread.end),
            }
            if present.is_some_and(|(other, _)| other == key) {
                direction.step(&mut to);
            }
            direction.step(&mut from);
        }
        Ok(target.write_without_wal(batch)?)
    }
}

/// Removes a directory, if it exists.
fn remove_dir(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(Error::io(dir, &e)),
        _ => Ok(()),
    }
}

fn family(db: &DB, cf: Cf) -> &ColumnFamily {
    db.cf_handle(cf.name()).expect("every column family is opened")
}

fn number(file: &LiveFile) -> u64 {
    sst_numbers(&format!("/{}", file.name)).first().copied().unwrap_or(0)
}

/// Returns the smallest key after `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0][..]].concat()
}

/// Returns the first key of a file, and the key after its last.
fn key_range(file: &LiveFile) -> [Vec<u8>; 2] {
    [file.start_key.clone().unwrap_or_default(), successor(file.end_key.as_deref().unwrap_or_default())]
}

/// Returns the numbers of those `files` that an error reports as damaged.
pub(super) fn damaged_files_in(error: &Error, files: &[LiveFile]) -> Vec<u64> {
    let Error::Corruption(text) = error else { return Vec::new() };
    let named = sst_numbers(text);
    files.iter().map(number).filter(|file| named.contains(file)).collect()
}

/// Cuts the keys of a column family into half-open ranges, at the bounds of its files.
pub(super) fn pieces(files: &[LiveFile], cf: Cf) -> Vec<[Vec<u8>; 2]> {
    let bounds: BTreeSet<Vec<u8>> =
        files.iter().filter(|file| file.column_family_name == cf.name()).flat_map(key_range).collect();
    bounds.iter().zip(bounds.iter().skip(1)).map(|(start, end)| [start.clone(), end.clone()]).collect()
}

/// Creates an iterator over all keys in `[start, end)` that does not fill the block cache.
pub(super) fn iterate<'a>(db: &'a DB, cf: Cf, start: &[u8], end: &[u8]) -> DBRawIterator<'a> {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(start);
    options.set_iterate_upper_bound(end);
    options.set_total_order_seek(true);
    options.fill_cache(false);
    db.raw_iterator_cf_opt(family(db, cf), options)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::PathBuf;

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    const KEYS: u32 = 3000;

    fn key_of(number: u32) -> Vec<u8> {
        format!("z{number:015}").into_bytes()
    }

    /// Without compactions.
    fn config() -> EngineConfig {
        EngineConfig { background_jobs: 0, ..EngineConfig::default() }
    }

    /// Writes three files, of which the second overwrites and deletes keys of the first. Returns that file,
    /// and the first byte of each key's value.
    fn write_files(dir: &Path, config: &EngineConfig, cf: Cf) -> (PathBuf, BTreeMap<u32, u8>) {
        let engine = Engine::open(dir, config).unwrap();
        let mut expected = BTreeMap::new();
        let mut rng = StdRng::seed_from_u64(1);
        for step in [1_u8, 2, 10] {
            let mut batch = engine.batch();
            for number in (0..KEYS).step_by(step.into()) {
                // The values cannot be compressed, so they take up most of a file.
                let mut value = [step; 100];
                rng.fill_bytes(&mut value[1..]);
                batch.put(cf, &key_of(number), &value);
                expected.insert(number, step);
            }
            if step == 2 {
                for number in (0..KEYS).step_by(7) {
                    batch.delete(cf, &key_of(number));
                }
                batch.delete_range(cf, &key_of(100), &key_of(200));
                expected.retain(|number, _| !number.is_multiple_of(7) && !(100..200).contains(number));
            }
            engine.write(batch).unwrap();
            engine.flush().unwrap();
        }
        let mut names = manifest::file_names(dir).unwrap();
        names.retain(|name| name.ends_with(".sst"));
        names.sort();
        (dir.join(&names[1]), expected)
    }

    fn flip(path: &Path, offset: fn(usize) -> usize) {
        let mut data = fs::read(path).unwrap();
        let offset = offset(data.len());
        data[offset] ^= 1;
        fs::write(path, data).unwrap();
    }

    /// Damages the second file, salvages the database, checks the result, and returns the number of lost
    /// keys.
    fn lost_keys(is_suspected: bool, damage: impl Fn(&Path)) -> usize {
        lost_keys_with(&config(), is_suspected, damage)
    }

    fn lost_keys_with(config: &EngineConfig, is_suspected: bool, damage: impl Fn(&Path)) -> usize {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("db");
        let target = dir.path().join("db.new");
        let (file, expected) = write_files(&source, config, Cf::Write);
        damage(&file);
        let suspects = if is_suspected { sst_numbers(&file.to_string_lossy()) } else { Vec::new() };
        let Salvaged::Copied(engine) = salvage((&source, &target), config, &suspects, u64::MAX).unwrap()
        else {
            panic!("there is no copy");
        };
        engine.compact_versions();
        engine.flush().unwrap();
        let snapshot = engine.snapshot();
        let mut lost = 0;
        for number in 0..KEYS {
            if let Ok(value) = snapshot.get(Cf::Write, &key_of(number)) {
                assert_eq!(value.map(|value| value[0]), expected.get(&number).copied(), "key {number}");
            } else {
                assert!(
                    engine.get(Cf::Write, &key_of(number)).unwrap().is_none(),
                    "key {number} has reappeared"
                );
                lost += 1;
            }
        }
        assert!(engine.failure().is_none());
        lost
    }

    #[test]
    fn only_the_keys_of_a_bad_block_are_lost() {
        let lost = lost_keys(false, |file| flip(file, |size| size / 3));
        assert!((1..1000).contains(&lost), "{lost} keys");
        assert_eq!(lost_keys(true, |_| ()), 0);
    }

    #[test]
    fn encrypted_files_are_salvaged_alike() {
        let config = EngineConfig { key: Some(DataKey::throwaway()), ..config() };
        let lost = lost_keys_with(&config, false, |file| flip(file, |size| size / 3));
        assert!((1..1000).contains(&lost), "{lost} keys");
        assert_eq!(lost_keys_with(&config, true, |file| flip(file, |_| PREFIX_BYTES - 1)), 0);
        assert_eq!(
            lost_keys_with(&config, false, |file| fs::write(file, b"short").unwrap()),
            KEYS as usize - 1
        );
    }

    #[test]
    fn bad_filter_loses_no_keys() {
        let damage_filter = |file: &Path| {
            // The filter follows the data blocks, whose size is the property `rocksdb.data.size`. Its entry
            // shares 13 bytes with the previous name, adds 4, and has a varint of 3.
            let mut data = fs::read(file).unwrap();
            let name = b"\x0d\x04\x03size";
            let value_at = data.windows(name.len()).rposition(|bytes| bytes == name).unwrap() + name.len();
            let data_size = prost::encoding::decode_varint(&mut &data[value_at..]).unwrap();
            data[data_size as usize + 10] ^= 1;
            fs::write(file, data).unwrap();
        };
        assert_eq!(lost_keys(true, damage_filter), 0);
    }

    #[test]
    fn older_versions_stay_hidden_beneath_an_unreadable_file() {
        let truncate = |file: &Path| fs::write(file, &fs::read(file).unwrap()[..5000]).unwrap();
        // The file's last key is the one before the last.
        let all = KEYS as usize - 1;
        assert_eq!(lost_keys(true, |file| flip(file, |size| size - 3)), all);
        assert_eq!(lost_keys(false, truncate), all);
        assert_eq!(lost_keys(false, |file| fs::remove_file(file).unwrap()), all);
    }

    #[test]
    fn intact_database_and_lost_metadata_leave_no_copy() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("db");
        let target = dir.path().join("db.new");
        let (file, _) = write_files(&source, &config(), Cf::Raft);
        let run = || salvage((&source, &target), &config(), &[], u64::MAX).unwrap();
        assert!(matches!(run(), Salvaged::Intact) && !target.exists());
        flip(&file, |size| size / 3);
        assert!(matches!(run(), Salvaged::MetadataLost) && !target.exists());
    }
}
