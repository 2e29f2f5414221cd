//! Verifies raft-engine's files before they are opened.
//!
//! raft-engine truncates its last file at the first broken record, regardless of what follows, so a bit flip
//! in the middle of that file would silently drop acknowledged entries. This module checks every record and
//! accepts a broken one only if it could be a torn write of the last, unacknowledged append.
//!
//! raft-engine reads a record's entries only when they are needed, except in the last record of a file, which
//! it cuts off if they are broken. A log with other broken entries can therefore be opened, to save what is
//! readable.
//!
//! A record consists of `len << 8 | compression` (u64 BE), the footer offset (u64 BE), the entries with their
//! CRC32 (LE), and the footer with its CRC32 (LE) XOR the file number. A file starts with a magic string, its
//! version (u64 BE) and, in version 2, an alignment of 0 (u64).
//!
//! Source: raft-engine 0.4. It writes version 2, but uses version 1 (without the file number) for a file
//! whose header was lost in a crash.

use std::fs;
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::{Error, Pace, Result};

const VERSION_SIZE_BYTES: usize = 8;
const MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5";
const RECORD_HEADER_SIZE_BYTES: usize = 16;
const CRC_SIZE_BYTES: usize = 4;
/// Disks write a sector atomically.
const SECTOR_SIZE_BYTES: usize = 512;
const MARKER_NAME: &str = "CLEAN";
/// Largest block in which a flipped bit is corrected. Up to this size, CRC-32 cannot mistake two flipped bits
/// for one. It takes other damage for one flipped bit at most once in 65,000 times.
const CORRECTED_BLOCK_BYTES_MAX: usize = 8 << 10;

/// Whether a verification accepts broken entries that raft-engine would not notice when it opens the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BrokenEntries {
    Refuse,
    Accept,
}

/// Names and sizes of all log files at a clean shutdown.
pub(super) struct CleanMarker {
    files: Vec<(String, u64)>,
}

impl CleanMarker {
    /// Reads the marker of the last shutdown, or returns `None` if it was not clean. A damaged marker is
    /// ignored, so that the log is verified as after a crash.
    pub(super) fn read(dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(MARKER_NAME);
        let text = match fs::read(&path) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(Error::io(path, &e)),
        };
        let parse = |line: &str| {
            let (name, size) = line.split_once(' ')?;
            Some((name.to_owned(), size.parse().ok()?))
        };
        let (body, crc) = text.trim_end().rsplit_once('\n').unwrap_or(("", text.trim_end()));
        let files: Option<Vec<_>> = body.lines().map(parse).collect();
        match files {
            Some(files) if format!("{:08x}", crc32fast::hash(body.as_bytes())) == crc => {
                Ok(Some(Self { files }))
            }
            _ => {
                tracing::warn!(path = %path.display(), "ignoring a damaged file");
                Ok(None)
            }
        }
    }

    /// Removes the marker before the log is opened and may change.
    pub(super) fn remove(dir: &Path) -> Result<()> {
        let path = dir.join(MARKER_NAME);
        match fs::remove_file(&path) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(Error::io(path, &e)),
            _ => Ok(()),
        }
    }

    /// Records the current names and sizes of the log files.
    pub(super) fn write(dir: &Path) -> Result<()> {
        let path = dir.join(MARKER_NAME);
        let mut body = String::new();
        for file in log_files(dir)? {
            let size = fs::metadata(&file.path).map_err(|e| Error::io(&file.path, &e))?.len();
            if !body.is_empty() {
                body.push('\n');
            }
            body.push_str(&format!("{} {size}", file.name()));
        }
        let text = format!("{body}\n{:08x}\n", crc32fast::hash(body.as_bytes()));
        // Write, sync and rename, so that the marker is never partial.
        let new = dir.join("CLEAN.new");
        let written = fs::File::create(&new).and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()
        });
        written.and_then(|()| fs::rename(&new, &path)).map_err(|e| Error::io(path, &e))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Queue {
    Append,
    Rewrite,
}

struct LogFile {
    queue: Queue,
    seq: u64,
    path: PathBuf,
}

impl LogFile {
    fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn read(&self) -> Result<Vec<u8>> {
        fs::read(&self.path).map_err(|e| match e.raw_os_error() {
            Some(libc::EIO) => Error::Corruption(format!("{}: {e}", self.path.display())),
            _ => Error::io(&self.path, &e),
        })
    }

    fn corrupt(&self, offset: usize, reason: &str) -> Error {
        Error::Corruption(format!("{} at byte {offset}: {reason}", self.path.display()))
    }
}

fn log_files(dir: &Path) -> Result<Vec<LogFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(|e| Error::io(dir, &e))? {
        let path = entry.map_err(|e| Error::io(dir, &e))?.path();
        let queue = match path.extension().and_then(|e| e.to_str()) {
            Some("raftlog") => Queue::Append,
            Some("rewrite") => Queue::Rewrite,
            _ => continue,
        };
        let seq = path.file_stem().and_then(|s| s.to_str()).and_then(|s| s.parse().ok());
        if let Some(seq) = seq {
            files.push(LogFile { queue, seq, path });
        }
    }
    files.sort_by_key(|f| (f.queue, f.seq));
    Ok(files)
}

/// Verifies all files in `dir`. With a clean-shutdown marker, also verifies that they are complete.
pub(super) fn verify_dir(dir: &Path, marker: Option<&CleanMarker>, entries: BrokenEntries) -> Result<()> {
    let files = log_files(dir)?;
    if let Some(marker) = marker {
        verify_sizes(dir, &files, marker)?;
    }
    for (i, file) in files.iter().enumerate() {
        let next = files.get(i + 1).filter(|next| next.queue == file.queue);
        if next.is_some_and(|next| next.seq != file.seq + 1) {
            let missing =
                dir.join(file.name().replace(&format!("{:016}", file.seq), &format!("{:016}", file.seq + 1)));
            return Err(Error::Corruption(format!("{}: the log file is missing", missing.display())));
        }
        verify_file(file, &file.read()?, next.is_none() && marker.is_none(), entries)?;
    }
    Ok(())
}

/// Verifies the files of a log that is in use, and returns whether `pace` has let it finish. A read can
/// overlap an append and see only parts of it, so an error counts only if it is repeated after a call of
/// `append`.
pub(super) fn verify_live(dir: &Path, append: &dyn Fn() -> Result<()>, pace: Pace<'_>) -> Result<bool> {
    // The last record so far can then no longer pass for a torn one.
    append()?;
    let files = log_files(dir)?;
    for (i, file) in files.iter().enumerate() {
        let is_last = files.get(i + 1).is_none_or(|next| next.queue != file.queue);
        let verify = || {
            let data = file.read()?;
            verify_file(file, &data, is_last, BrokenEntries::Refuse).map(|()| data.len() as u64)
        };
        let mut result = verify();
        if let Err(first) = result {
            append()?;
            result = match verify() {
                Err(second) if second.to_string() == first.to_string() => Err(second),
                _ => Ok(0),
            };
        }
        match result {
            // The file may have been purged.
            Err(error) if file.path.exists() => return Err(error),
            result if !pace(result.as_ref().map_or(0, |bytes| *bytes)) => return Ok(false),
            _ => {}
        }
    }
    Ok(true)
}

fn verify_sizes(dir: &Path, files: &[LogFile], marker: &CleanMarker) -> Result<()> {
    for (name, size) in &marker.files {
        let path = dir.join(name);
        let actual = fs::metadata(&path).map(|m| m.len());
        match actual {
            Ok(actual) if actual == *size => {}
            Ok(actual) => {
                return Err(Error::Corruption(format!(
                    "{}: {actual} bytes, {size} were written",
                    path.display()
                )));
            }
            Err(e) => return Err(Error::Corruption(format!("{}: {e}", path.display()))),
        }
    }
    match files.iter().find(|f| !marker.files.iter().any(|(name, _)| *name == f.name())) {
        Some(unexpected) => {
            Err(Error::Corruption(format!("{}: not there at the last shutdown", unexpected.path.display())))
        }
        None => Ok(()),
    }
}

fn verify_file(file: &LogFile, data: &[u8], may_be_torn: bool, entries: BrokenEntries) -> Result<()> {
    let Some(Header { mut offset, signature }) = header(data, file.seq) else {
        // A file torn during creation holds only part of the header and zeros.
        let created = data.iter().zip(MAGIC).all(|(actual, expected)| actual == expected || *actual == 0)
            && all_zero(tail(data));
        return if may_be_torn && created {
            Ok(())
        } else {
            Err(file.corrupt(0, "the file header is broken"))
        };
    };
    let skip_entries = |offset: usize| {
        let len = framed_len(&data[offset..], signature).filter(|_| entries == BrokenEntries::Accept)?;
        framed_len(&data[offset + len..], signature).map(|_| len)
    };
    while offset < data.len() {
        match record_len(data, offset, signature).or_else(|| skip_entries(offset)) {
            Some(len) => offset += len,
            None if may_be_torn => return verify_tail(file, data, offset, signature),
            None => return Err(file.corrupt(offset, "the record is broken")),
        }
    }
    Ok(())
}

/// Information from a file header.
struct Header {
    /// Offset of the first record.
    offset: usize,
    /// Value that is XORed into the footer checksum of each record.
    signature: u32,
}

fn header(data: &[u8], seq: u64) -> Option<Header> {
    let rest = data.strip_prefix(MAGIC)?;
    let end = MAGIC.len() + VERSION_SIZE_BYTES;
    match u64::from_be_bytes(*rest.first_chunk()?) {
        1 => Some(Header { offset: end, signature: 0 }),
        2 if data.get(end..end + 8).is_some_and(all_zero) => {
            Some(Header { offset: end + 8, signature: seq as u32 })
        }
        _ => None,
    }
}

fn tail(data: &[u8]) -> &[u8] {
    data.get(MAGIC.len() + 2 * VERSION_SIZE_BYTES..).unwrap_or_default()
}

fn all_zero(data: &[u8]) -> bool {
    data.iter().all(|b| *b == 0)
}

/// Returns the positions of the entries and the footer of the first record in `rest`, if its header is
/// plausible.
fn blocks(rest: &[u8]) -> Option<(Range<usize>, Range<usize>)> {
    let word = |at: usize| rest.get(at..at + 8)?.try_into().ok().map(u64::from_be_bytes);
    let head = word(0)?;
    let footer = usize::try_from(word(8)?).ok()?;
    let len = usize::try_from(head >> 8).ok()?;
    if (head & 0xFF) > 1 || footer < RECORD_HEADER_SIZE_BYTES || footer > len || len > rest.len() {
        return None;
    }
    Some((RECORD_HEADER_SIZE_BYTES..footer, footer..len))
}

/// Returns the length of the first record in `rest`, if its header and its footer are intact.
fn framed_len(rest: &[u8], signature: u32) -> Option<usize> {
    let (_, footer) = blocks(rest)?;
    let len = footer.end;
    crc_ok(&rest[footer], signature).then_some(len)
}

/// Returns the length of the record at `offset`, if it is intact.
fn record_len(data: &[u8], offset: usize, signature: u32) -> Option<usize> {
    let rest = &data[offset..];
    let (entries, _) = blocks(rest)?;
    framed_len(rest, signature).filter(|_| entries.is_empty() || crc_ok(&rest[entries], 0))
}

fn crc_ok(block: &[u8], signature: u32) -> bool {
    let Some((content, crc)) = block.split_last_chunk::<CRC_SIZE_BYTES>() else { return false };
    !content.is_empty() && crc32fast::hash(content) == u32::from_le_bytes(*crc) ^ signature
}

/// Checks that the broken data at `offset` of the last file can be a torn append.
fn verify_tail(file: &LogFile, data: &[u8], offset: usize, signature: u32) -> Result<()> {
    let rest = &data[offset..];
    let end = rest.iter().rposition(|b| *b != 0).map_or(0, |last| last + 1);
    if end == 0 {
        return Ok(());
    }
    // Each append waits until the previous one is synced, so no record can follow a torn one. The rewrite
    // queue is synced less often, so a hole of zeros there may be followed by records.
    let follows = (1..end).any(|skip| {
        rest.len() - skip > RECORD_HEADER_SIZE_BYTES && record_len(rest, skip, signature).is_some()
    });
    let hole = has_zero_sector(data, offset, offset + end);
    match (follows, file.queue) {
        (true, Queue::Append) => Err(file.corrupt(offset, "the record is broken but others follow it")),
        (true, Queue::Rewrite) if hole => Ok(()),
        (true, Queue::Rewrite) => Err(file.corrupt(offset, "the record is broken but others follow it")),
        (false, _) if hole || (is_truncated(rest) && !header_flipped(rest, signature)) => Ok(()),
        (false, _) if is_last_sector_lost(data, offset) => Ok(()),
        (false, _) => Err(file.corrupt(offset, "the last record is complete but its checksum is wrong")),
    }
}

/// Returns whether the first record claims more bytes than exist, ignoring trailing zeros.
fn is_truncated(rest: &[u8]) -> bool {
    let end = rest.iter().rposition(|b| *b != 0).map_or(0, |last| last + 1);
    let Some(head) = rest.first_chunk::<8>() else { return true };
    let len = (u64::from_be_bytes(*head) >> 8) as usize;
    // The last byte of an intact record is zero in 1 of 256 cases, but its last four bytes practically never
    // are.
    end < RECORD_HEADER_SIZE_BYTES || len > end + CRC_SIZE_BYTES
}

/// Returns whether the last sector of the record at `offset` was never written. The record may occupy only a
/// few bytes of it.
fn is_last_sector_lost(data: &[u8], offset: usize) -> bool {
    let Some(head) = data[offset..].first_chunk::<8>() else { return false };
    let end = offset.saturating_add((u64::from_be_bytes(*head) >> 8) as usize);
    let sector = end.saturating_sub(1) / SECTOR_SIZE_BYTES * SECTOR_SIZE_BYTES;
    sector > offset && data.get(sector..end).is_some_and(all_zero)
}

/// Returns whether a single flipped header bit explains the broken record.
fn header_flipped(rest: &[u8], signature: u32) -> bool {
    correct_header(&mut rest.to_vec(), signature).is_some()
}

/// Corrects, in all files of a log that is not open, each header and small block that has a single flipped
/// bit.
pub(super) fn correct_flipped_bits(dir: &Path) -> Result<()> {
    for file in log_files(dir)? {
        let mut data = file.read()?;
        for offset in correct_file(&mut data, file.seq) {
            tracing::warn!(path = %file.path.display(), offset, "correcting a flipped bit in the Raft log");
            let written = fs::File::options().write(true).open(&file.path).and_then(|opened| {
                opened.write_all_at(&data[offset..=offset], offset as u64)?;
                opened.sync_all()
            });
            written.map_err(|e| Error::io(&file.path, &e))?;
        }
    }
    Ok(())
}

/// Corrects the contents of a file as far as its records can be followed. Returns the offsets of the changed
/// bytes.
fn correct_file(data: &mut [u8], seq: u64) -> Vec<usize> {
    let mut changed = Vec::new();
    if header(data, seq).is_none() {
        // Only the first record tells the versions apart.
        let is_intact = |data: &[u8]| {
            header(data, seq).is_some_and(|Header { offset, signature }| {
                offset == data.len() || framed_len(&data[offset..], signature).is_some()
            })
        };
        changed.extend(correct_bit(data, 0..MAGIC.len() + 2 * VERSION_SIZE_BYTES, is_intact));
    }
    let Some(Header { mut offset, signature }) = header(data, seq) else { return changed };
    loop {
        let rest = &mut data[offset..];
        if record_len(rest, 0, signature).is_none() {
            let corrected = correct_header(rest, signature).or_else(|| correct_block(rest, signature));
            changed.extend(corrected.map(|byte| offset + byte));
        }
        let Some(len) = framed_len(rest, signature) else { return changed };
        offset += len;
    }
}

fn correct_header(rest: &mut [u8], signature: u32) -> Option<usize> {
    correct_bit(rest, 0..RECORD_HEADER_SIZE_BYTES, |rest| record_len(rest, 0, signature).is_some())
}

/// Corrects the footer of the first record in `rest`, or else its entries.
fn correct_block(rest: &mut [u8], signature: u32) -> Option<usize> {
    let (entries, footer) = blocks(rest)?;
    let (block, signature) =
        if framed_len(rest, signature).is_none() { (footer, signature) } else { (entries, 0) };
    if block.len() > CORRECTED_BLOCK_BYTES_MAX {
        return None;
    }
    correct_bit(rest, block.clone(), |rest| crc_ok(&rest[block.clone()], signature))
}

/// Flips the first bit within `bytes` that makes the data intact, and returns the offset of its byte.
fn correct_bit(data: &mut [u8], bytes: Range<usize>, is_intact: impl Fn(&[u8]) -> bool) -> Option<usize> {
    let end = bytes.end.min(data.len());
    for bit in bytes.start * 8..end * 8 {
        let mask = 1_u8 << (bit % 8);
        data[bit / 8] ^= mask;
        if is_intact(data) {
            return Some(bit / 8);
        }
        data[bit / 8] ^= mask;
    }
    None
}

fn has_zero_sector(data: &[u8], from: usize, to: usize) -> bool {
    let mut start = from;
    while start < to {
        let end = std::cmp::min((start / SECTOR_SIZE_BYTES + 1) * SECTOR_SIZE_BYTES, data.len());
        if end - start >= RECORD_HEADER_SIZE_BYTES && all_zero(&data[start..end]) {
            return true;
        }
        start = end;
    }
    false
}
