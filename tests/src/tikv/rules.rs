//! The request handling of TiKV 8.5, where it differs from Rutile's stores.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use rutile_proto::kvrpcpb::{
    Context, KeyError, Mutation, Op, PessimisticLockResponse, PessimisticLockWakeUpMode, PrewriteRequest,
    PrewriteResponse,
};
use rutile_proto::tikvpb::batch_commands_request::request::Cmd;
use rutile_proto::tikvpb::batch_commands_response::response::Cmd as Reply;
use rutile_proto::{codec, errorpb, metapb, reserved};
use serde_json::Value;

/// Methods that TiKV lacks, or that the SQL server could only call with Rutile's formats.
pub(super) const RUTILE_METHODS: [&str; 11] = [
    "Coprocessor",
    "EventFeed",
    "Export",
    "SampleRows",
    "TakeKeySamples",
    "Write",
    "MultiIngest",
    "KvLockRead",
    "KvUpdateLocks",
    "RenewLease",
    "GetClock",
];

/// The default of `raftstore.raft-entry-max-size`.
const ENTRY_BYTES_MAX: usize = 8 << 20;
/// The default of `storage.max-key-size`, which applies to the encoded key.
const KEY_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a value that is stored inside its lock and its commit record.
const SHORT_VALUE_BYTES_MAX: usize = 255;
/// Size of the timestamps and flags in a record, and of its framing in a Raft entry.
const RECORD_OVERHEAD_BYTES: usize = 48;

/// Returns the context of a request that names a key range, which [`apply`] checks against its region.
pub(super) fn ranged_context(cmd: &Cmd) -> Option<&Context> {
    match cmd {
        Cmd::Scan(scan) => scan.context.as_ref(),
        Cmd::ScanLock(scan) => scan.context.as_ref(),
        Cmd::DeleteRange(delete) => delete.context.as_ref(),
        _ => None,
    }
}

/// Removes the fields that TiKV would ignore from a request. Returns TiKV's response if it refuses the
/// request because of the user's data. `region` is the addressed region, if its bounds are known.
///
/// # Errors
///
/// Fails if the request is a violation.
pub(super) fn apply(cmd: &mut Cmd, region: Option<&metapb::Region>) -> Result<Option<Reply>> {
    let ignore_report_locks = |context: &mut Option<Context>| {
        context.iter_mut().for_each(|context| context.report_locks = false);
    };
    match cmd {
        Cmd::LockRead(_) | Cmd::UpdateLocks(_) => bail!("a range lock request"),
        Cmd::BatchReadIndex(_) => bail!("a request for read indexes"),
        Cmd::Coprocessor(plan) => ensure!(plan.tp < 1000, "unsupported tp {}", plan.tp),
        Cmd::Get(get) => {
            check_has_timestamp(get.version, std::slice::from_ref(&get.key))?;
            ignore_report_locks(&mut get.context);
        }
        Cmd::BatchGet(get) => {
            check_has_timestamp(get.version, &get.keys)?;
            ignore_report_locks(&mut get.context);
            get.max_bytes = 0;
            get.follows_entries = false;
        }
        Cmd::Scan(scan) => {
            ensure!(scan.changed_since == 0, "a scan for changes");
            scan.max_bytes = 0;
            if scan.reverse {
                ensure!(!scan.start_key.is_empty(), "a reverse scan without an upper bound finds nothing");
                check_range(&scan.end_key, &scan.start_key, region)?;
            } else {
                check_range(&scan.start_key, &scan.end_key, region)?;
            }
        }
        Cmd::ScanLock(scan) => check_range(&scan.start_key, &scan.end_key, region)?,
        Cmd::DeleteRange(delete) => check_range(&delete.start_key, &delete.end_key, region)?,
        Cmd::PessimisticLock(lock) => {
            check_no_lease(lock.context.as_ref())?;
            ensure!(lock.mutations.iter().all(|key| key.op() == Op::PessimisticLock), "a shared lock");
            ensure!(lock.return_values || !lock.lock_only_if_exists, "lock_only_if_exists without values");
            let forces = lock.wake_up_mode() == PessimisticLockWakeUpMode::WakeUpModeForceLock;
            ensure!(!forces || lock.mutations.len() == 1, "ForceLock with several keys");
            if let Some(error) = key_too_large(&lock.mutations) {
                let response = PessimisticLockResponse { errors: vec![error], ..Default::default() };
                return Ok(Some(Reply::PessimisticLock(Box::new(response))));
            }
            let locks = lock.mutations.iter().map(|key| record_bytes(&key.key, lock.primary_lock.len()));
            check_entry("lock", locks.sum())?;
        }
        Cmd::Prewrite(prewrite) => return apply_to_prewrite(prewrite),
        Cmd::Commit(commit) => {
            commit.max_commit_version = 0;
            check_entry("commit", unlock_bytes(&commit.keys))?;
        }
        Cmd::BatchRollback(rollback) => check_entry("rollback", unlock_bytes(&rollback.keys))?,
        Cmd::ResolveLock(resolve) => {
            resolve.page_start = None;
            check_entry("resolve", unlock_bytes(&resolve.keys))?;
        }
        Cmd::PessimisticRollback(release) => {
            check_entry("release", release.keys.iter().map(|key| record_bytes(key, 0)).sum())?;
        }
        _ => {}
    }
    Ok(None)
}

/// At the largest timestamp, TiKV passes the primary lock of a two-phase commit without pushing it.
fn check_has_timestamp(version: u64, keys: &[Bytes]) -> Result<()> {
    let reads_table = keys.iter().any(|key| key.starts_with(reserved::TABLES));
    ensure!(version != u64::MAX || !reads_table, "a read of a table without a timestamp");
    Ok(())
}

/// Rewrites a response of the HTTP API as TiKV's PD would send it. That PD reports no flow per second and
/// does not sort regions.
pub(super) fn apply_to_http_response(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(apply_to_http_response),
        Value::Object(fields) => {
            fields.retain(|name, _| !name.ends_with("_per_s"));
            if let Some(Value::Array(regions)) = fields.get_mut("regions") {
                regions.reverse();
            }
            fields.values_mut().for_each(apply_to_http_response);
        }
        _ => {}
    }
}

fn apply_to_prewrite(prewrite: &PrewriteRequest) -> Result<Option<Reply>> {
    ensure!(prewrite.range_locks.is_empty(), "a prewrite with range locks");
    ensure!(prewrite.grants.is_empty(), "a prewrite with grants");
    ensure!(prewrite.read_versions.is_empty(), "a prewrite with read versions");
    check_no_lease(prewrite.context.as_ref())?;
    ensure!(prewrite.mutations.iter().all(|key| key.op() != Op::SharedLock), "a shared lock");
    let refuse = |response| Ok(Some(Reply::Prewrite(Box::new(response))));
    if let Some(error) = key_too_large(&prewrite.mutations) {
        return refuse(PrewriteResponse { errors: vec![error], ..Default::default() });
    }
    let mutation_bytes = |Mutation { key, value, .. }: &Mutation| {
        let long_value = if value.len() > SHORT_VALUE_BYTES_MAX { record_bytes(key, 0) } else { 0 };
        record_bytes(key, prewrite.primary_lock.len() + value.len()) + long_value
    };
    let secondaries = prewrite.secondaries.iter().map(Bytes::len);
    let size = prewrite.mutations.iter().map(mutation_bytes).chain(secondaries).sum();
    if size > ENTRY_BYTES_MAX && prewrite.mutations.len() == 1 {
        let region_id = prewrite.context.as_ref().map_or(0, |context| context.region_id);
        let error = errorpb::Error {
            message: format!("raft entry is too large, region {region_id}, entry size {size}"),
            raft_entry_too_large: Some(errorpb::RaftEntryTooLarge { region_id, entry_size: size as u64 }),
            ..Default::default()
        };
        return refuse(PrewriteResponse { region_error: Some(Box::new(error)), ..Default::default() });
    }
    check_entry("prewrite", size).map(|()| None)
}

/// Fails if a request relies on a liveness lease, which TiKV would not store in its locks.
fn check_no_lease(context: Option<&Context>) -> Result<()> {
    ensure!(context.is_none_or(|context| context.lease_id == 0), "a lock with a lease");
    Ok(())
}

fn check_range(start: &[u8], end: &[u8], region: Option<&metapb::Region>) -> Result<()> {
    let Some(region) = region else { return Ok(()) };
    let starts_inside = codec::encoded_bytes(start)[..] >= region.start_key[..];
    let ends_inside =
        region.end_key.is_empty() || (!end.is_empty() && codec::encoded_bytes(end)[..] <= region.end_key[..]);
    ensure!(
        starts_inside && ends_inside,
        "InvalidReqRange: {start:02x?}..{end:02x?} in region {}",
        region.id
    );
    Ok(())
}

fn key_too_large(mutations: &[Mutation]) -> Option<KeyError> {
    let size = mutations.iter().map(|key| encoded_len(&key.key)).find(|size| *size > KEY_BYTES_MAX)?;
    let abort = format!("Error(KeyTooLarge {{ size: {size}, limit: {KEY_BYTES_MAX} }})");
    Some(KeyError { abort, ..Default::default() })
}

fn check_entry(request: &str, size: usize) -> Result<()> {
    ensure!(size <= ENTRY_BYTES_MAX, "RaftEntryTooLarge: a {request} request of {size} bytes");
    Ok(())
}

fn encoded_len(key: &[u8]) -> usize {
    (key.len() / 8 + 1) * 9
}

fn record_bytes(key: &[u8], value_bytes: usize) -> usize {
    encoded_len(key) + value_bytes + RECORD_OVERHEAD_BYTES
}

/// Returns the size of replacing locks with commit or rollback records, assuming the largest inline values.
fn unlock_bytes(keys: &[Bytes]) -> usize {
    keys.iter().map(|key| record_bytes(key, 0) + record_bytes(key, SHORT_VALUE_BYTES_MAX)).sum()
}

#[cfg(test)]
mod tests {
    use rutile_proto::kvrpcpb::{CommitRequest, ScanRequest};

    use super::*;

    #[test]
    fn scans_must_stay_inside_their_region() {
        let bound = |key: &[u8]| Bytes::from(codec::encoded_bytes(key));
        let region = metapb::Region { start_key: bound(b"c"), end_key: bound(b"m"), ..Default::default() };
        let accepts = |start: &'static str, end: &'static str, reverse| {
            let scan =
                ScanRequest { start_key: start.into(), end_key: end.into(), reverse, ..Default::default() };
            apply(&mut Cmd::Scan(Box::new(scan)), Some(&region)).is_ok()
        };
        assert!(accepts("c", "m", false) && accepts("m", "c", true));
        assert!(!accepts("c", "n", false) && !accepts("c", "", false) && !accepts("m", "b", true));
    }

    #[test]
    fn raft_entries_are_limited() {
        let keys = vec![Bytes::from_static(&[0; 19]); 100_000];
        assert!(
            apply(&mut Cmd::Commit(Box::new(CommitRequest { keys, ..Default::default() })), None).is_err()
        );
        let mutations = vec![Mutation { key: "k".into(), ..Default::default() }; 3000];
        let prewrite =
            PrewriteRequest { mutations, primary_lock: vec![0; 3000].into(), ..Default::default() };
        assert!(apply(&mut Cmd::Prewrite(Box::new(prewrite)), None).is_err());
    }
}
