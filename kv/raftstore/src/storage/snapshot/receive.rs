//! Snapshot receiver: verifies each chunk and writes its entries to SST files next to the engine's directory.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, Bytes};
use prost::Message as _;
use raft::eraftpb;
use rutile_kv_engine::{Cf, Engine, Error, Result, SstOptions, SstWriter};
use rutile_proto::ids::RegionId;
use rutile_proto::raft_serverpb::{RaftMessage, RaftSnapshotData};

use super::{END, VERSION};

/// Counter that makes temporary file names unique.
static NEXT_TEMP_ID: AtomicU64 = AtomicU64::new(0);

/// The files of one received snapshot.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotFiles {
    dir: PathBuf,
    stem: String,
}

impl SnapshotFiles {
    /// Names the files of a region's snapshot at `index` and `term`.
    pub(crate) fn new(engine: &Engine, region_id: RegionId, index: u64, term: u64) -> Self {
        Self { dir: dir(engine), stem: format!("{region_id}-{term}-{index}") }
    }

    fn path(&self, cf: &str) -> PathBuf {
        self.dir.join(format!("{}.{cf}.sst", self.stem))
    }

    /// Returns the files of the non-empty column families, or an error if one is missing.
    pub(crate) fn paths(&self, data: &RaftSnapshotData) -> Result<Vec<(Cf, PathBuf)>> {
        let file = |name: &String| {
            let path = self.path(name);
            let cf = Cf::from_name(name).filter(|cf| Cf::DATA.contains(cf));
            match cf {
                Some(cf) if path.is_file() => Ok((cf, path)),
                _ => Err(Error::Corruption(format!("{}: snapshot file is missing", path.display()))),
            }
        };
        data.cfs.iter().map(file).collect()
    }

    /// Removes the files.
    pub(crate) fn remove(&self) {
        for cf in Cf::DATA {
            let path = self.path(cf.name());
            let _ = std::fs::remove_file(path.with_extension("ingest"));
            let _ = std::fs::remove_file(path);
        }
    }

    /// Removes all snapshot files except those of `keep`. Called at startup.
    pub(crate) fn remove_all_except(engine: &Engine, keep: &[SnapshotFiles]) {
        let Ok(entries) = std::fs::read_dir(dir(engine)) else { return };
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_needed = keep.iter().any(|k| name.split_once('.').is_some_and(|(stem, _)| stem == k.stem));
            if !is_needed || !name.ends_with(".sst") {
                let _ = std::fs::remove_file(entry.path());
            }
        }
    }
}

fn dir(engine: &Engine) -> PathBuf {
    engine.dir().with_file_name("snap")
}

/// Receives the chunks of a snapshot and blocks until its files are complete and synced. The message may then
/// be passed to Raft.
///
/// # Errors
///
/// Fails if the snapshot is malformed, truncated or corrupt, or cannot be written. No temporary files are
/// left behind.
pub fn receive(
    engine: &Engine,
    message: &RaftMessage,
    chunks: impl Iterator<Item = Bytes>,
) -> std::result::Result<(), String> {
    let raft = <eraftpb::Message as protobuf::Message>::parse_from_bytes(&message.message)
        .map_err(|e| format!("malformed raft message: {e}"))?;
    let metadata = raft.get_snapshot().get_metadata();
    let data = RaftSnapshotData::decode(&raft.get_snapshot().data[..]).map_err(|e| e.to_string())?;
    if data.version != VERSION {
        return Err(format!("unsupported snapshot version {}, expected {VERSION}", data.version));
    }
    let files = SnapshotFiles::new(engine, message.region_id(), metadata.index, metadata.term);
    std::fs::create_dir_all(&files.dir).map_err(|e| e.to_string())?;
    let unique = NEXT_TEMP_ID.fetch_add(1, Ordering::Relaxed);
    let temporary = |cf: Cf| files.dir.join(format!("{}.{}.{unique}.tmp", files.stem, cf.name()));
    let result = write_files(engine, chunks, &temporary).and_then(|written| {
        let names: Vec<String> = written.iter().map(|cf| cf.name().to_owned()).collect();
        if names != data.cfs {
            return Err(format!("snapshot has column families {names:?}, expected {:?}", data.cfs));
        }
        for cf in written {
            std::fs::rename(temporary(cf), files.path(cf.name())).map_err(|e| e.to_string())?;
        }
        sync_dir(&files.dir)
    });
    if result.is_err() {
        Cf::DATA.iter().for_each(|cf| drop(std::fs::remove_file(temporary(*cf))));
    }
    result
}

fn sync_dir(dir: &Path) -> std::result::Result<(), String> {
    std::fs::File::open(dir).and_then(|d| d.sync_all()).map_err(|e| e.to_string())
}

/// Writes one file per column family and returns the column families written.
fn write_files(
    engine: &Engine,
    chunks: impl Iterator<Item = Bytes>,
    path: &dyn Fn(Cf) -> PathBuf,
) -> std::result::Result<Vec<Cf>, String> {
    let options: Vec<SstOptions> = Cf::DATA.iter().map(|cf| engine.sst_options(*cf)).collect();
    let mut writer: Option<(Cf, SstWriter<'_>)> = None;
    let mut counts = [0u64; 3];
    let mut written = Vec::new();
    for mut chunk in chunks {
        let family = verify_chunk(&mut chunk)?;
        if family == END {
            let expected: Vec<u64> = (0..3).filter_map(|_| chunk.try_get_u64_le().ok()).collect();
            if expected != counts {
                return Err(format!("snapshot has {counts:?} entries, expected {expected:?}"));
            }
            if let Some((_, writer)) = writer.take() {
                writer.finish().map_err(|e| e.to_string())?;
            }
            return Ok(written);
        }
        let cf = Cf::from_u8(family).filter(|cf| Cf::DATA.contains(cf)).ok_or("unknown column family")?;
        if writer.as_ref().is_none_or(|(current, _)| *current != cf) {
            if let Some((_, writer)) = writer.take() {
                writer.finish().map_err(|e| e.to_string())?;
            }
            if written.contains(&cf) {
                return Err("chunks out of order".to_owned());
            }
            written.push(cf);
            let file = SstWriter::create(&options[cf as usize], &path(cf)).map_err(|e| e.to_string())?;
            writer = Some((cf, file));
        }
        let Some((_, file)) = writer.as_mut() else { continue };
        while chunk.has_remaining() {
            let key = take_bytes(&mut chunk)?;
            let value = take_bytes(&mut chunk)?;
            file.put(&key, &value).map_err(|e| e.to_string())?;
            counts[cf as usize] += 1;
        }
    }
    Err("snapshot stream ended prematurely".to_owned())
}

/// Verifies a chunk's checksum and returns its column family byte.
fn verify_chunk(chunk: &mut Bytes) -> std::result::Result<u8, String> {
    if chunk.len() < 5 {
        return Err("snapshot chunk is too short".to_owned());
    }
    let crc = chunk.get_u32_le();
    if crc32fast::hash(chunk) != crc {
        return Err("snapshot chunk checksum mismatch".to_owned());
    }
    Ok(chunk.get_u8())
}

fn take_bytes(chunk: &mut Bytes) -> std::result::Result<Bytes, String> {
    let len = prost::encoding::decode_varint(chunk).map_err(|e| e.to_string())?;
    match usize::try_from(len) {
        Ok(len) if len <= chunk.len() => Ok(chunk.split_to(len)),
        _ => Err("snapshot chunk ends within an entry".to_owned()),
    }
}
