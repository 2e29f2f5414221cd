//! Exports the MVCC versions of a range as a sorted backup file.

use rutile_base::background;
use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::{RegionIterator, RegionSnapshot};
use rutile_proto::codec;
use rutile_proto::export::Writer;
use rutile_proto::kvrpcpb::export_request::Content;
use rutile_proto::kvrpcpb::{CommandPri, ExportRequest, ExportResponse};

use super::changes::{check_locks, is_at_key, skip_key};
use super::key::{append_ts, split_ts};
use super::write::{WriteRef, WriteType};
use super::{Error, ReadOptions, Result};

const READ_BYTES_MAX: u64 = 32 << 20;
/// Number of keys between yields of a low-priority export, which is a few milliseconds of work.
const KEYS_PER_YIELD: u64 = 8192;

struct Export<'a> {
    request: &'a ExportRequest,
    writes: RegionIterator,
    values: RegionIterator,
    /// The current key, in request form.
    key: Vec<u8>,
    file: Writer,
    response: ExportResponse,
}

/// Exports `[lower, upper)`, which is in PD form and within the region.
///
/// # Errors
///
/// Fails if a lock in the range blocks the read, a record is malformed or its value is missing, or the engine
/// fails.
pub fn export(
    snapshot: &RegionSnapshot,
    (lower, upper): (&[u8], &[u8]),
    options: &ReadOptions,
    request: &ExportRequest,
) -> Result<ExportResponse> {
    let bounds =
        || IterOptions { lower: lower.to_vec(), upper: upper.to_vec(), prefix_seek: false, skip_cache: true };
    check_locks(snapshot, bounds(), options)?;
    let writes = snapshot.iter(Cf::Write, bounds());
    let values = snapshot.iter(Cf::Default, bounds());
    let mut export = Export {
        request,
        writes,
        values,
        key: Vec::new(),
        file: Writer::default(),
        response: ExportResponse::default(),
    };
    let is_low_priority =
        request.context.as_ref().is_some_and(|context| context.priority() == CommandPri::Low);
    let mut encoded = Vec::new();
    export.writes.seek_to_first()?;
    for count in 1u64.. {
        if !export.writes.valid() {
            upper.clone_into(&mut encoded);
            break;
        }
        split_ts(export.writes.key())?.0.clone_into(&mut encoded);
        if export.response.read_bytes > request.max_bytes.min(READ_BYTES_MAX) {
            break;
        }
        export.add(&encoded)?;
        skip_key(&mut export.writes, &encoded)?;
        if is_low_priority && count.is_multiple_of(KEYS_PER_YIELD) {
            background::throttle();
        }
    }
    Ok(ExportResponse {
        file: if request.plain { export.file.finish_plain() } else { export.file.finish() },
        end_key: codec::decode_bytes_exact(&encoded)?.into(),
        ..export.response
    })
}

impl Export<'_> {
    /// Exports one key. The cursor must be on its newest version.
    fn add(&mut self, encoded: &[u8]) -> Result<()> {
        let request = self.request;
        let content = self.request.content();
        self.key.clear();
        codec::decode_bytes_into(&mut &*encoded, &mut self.key)?;
        self.response.read_bytes += self.key.len() as u64;
        while is_at_key(&self.writes, encoded) {
            let commit_ts = split_ts(self.writes.key())?.1;
            let write = WriteRef::parse(self.writes.value())?;
            if commit_ts.0 <= request.version
                && matches!(write.write_type, WriteType::Put | WriteType::Delete)
            {
                let is_new = commit_ts.0 > request.since;
                if content == Content::History && !is_new && !request.whole {
                    break;
                }
                let value = load_value(&write, encoded, &mut self.values)?;
                self.response.read_bytes += value.map_or(0, <[u8]>::len) as u64;
                if content != Content::Checksum && (is_new || request.whole && value.is_some()) {
                    self.file.add(&self.key, commit_ts, value);
                }
                if let Some(value) = value.filter(|_| content != Content::History && !request.plain) {
                    let mut digest = crc64fast::Digest::new();
                    digest.write(self.key.get(request.unsummed_len as usize..).unwrap_or_default());
                    digest.write(value);
                    self.response.checksum = self.response.checksum.wrapping_add(digest.sum64());
                    self.response.pairs += 1;
                }
                if content != Content::History || !is_new {
                    break;
                }
            }
            self.writes.next()?;
        }
        Ok(())
    }
}

fn load_value<'a>(
    write: &WriteRef<'a>,
    encoded: &[u8],
    values: &'a mut RegionIterator,
) -> Result<Option<&'a [u8]>> {
    if write.write_type == WriteType::Delete {
        return Ok(None);
    }
    if write.short_value.is_some() {
        return Ok(write.short_value);
    }
    let key = append_ts(encoded, write.start_ts);
    // The wanted value is usually the next record, so step once before seeking.
    let is_found =
        values.valid() && values.next()? && values.key() == key || values.seek(&key)? && values.key() == key;
    if is_found { Ok(Some(values.value())) } else { Err(Error::ValueMissing { start_ts: write.start_ts }) }
}
