//! Garbage collection of one key: removes the records that no read at or above the safe point needs.
//!
//! | Records with `commit_ts` at or below the safe point, newest first | Action |
//! |---|---|
//! | Lock, Rollback | removed |
//! | first version, if it is a Put | retained |
//! | first version, if it is a Delete | removed, after all older records |
//! | any older version | removed, with its value |
//!
//! Every transaction that started at or below the safe point has finished, so these records are never needed
//! again.

use rutile_proto::ids::Timestamp;

use super::reader::CommandReader;
use crate::error::Result;
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;
use crate::mvcc::write::WriteType;

/// Removes the garbage of `key` until `txn` holds `modifies_max` changes. Returns whether any remains.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn collect_garbage(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    safe_point: Timestamp,
    modifies_max: usize,
) -> Result<bool> {
    let mut covered = false;
    let mut tombstone = None;
    let mut record = reader.seek_write(key, safe_point)?;
    while let Some((commit_ts, write)) = record {
        if txn.modify_count() >= modifies_max {
            return Ok(true);
        }
        match write.write_type {
            WriteType::Put if !covered => covered = true,
            WriteType::Delete if !covered => {
                covered = true;
                tombstone = Some(commit_ts);
            }
            write_type => {
                txn.delete_write(key, commit_ts);
                if write_type == WriteType::Put && write.short_value.is_none() {
                    txn.delete_value(key, write.start_ts);
                }
            }
        }
        record = reader.next_write(key)?;
    }
    if let Some(commit_ts) = tombstone {
        // Other replicas may still have versions that compaction has dropped here.
        txn.delete_writes_from(key, commit_ts);
    }
    Ok(false)
}
