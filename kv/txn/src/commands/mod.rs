//! Transactional commands, one file per RPC. Each translates a request into actions and their results into a
//! response.

mod batch_rollback;
mod check_secondary_locks;
mod check_txn_status;
mod cleanup;
mod commit;
mod delete_range;
mod lock_read;
mod pessimistic_lock;
mod pessimistic_rollback;
mod prewrite;
mod read;
mod resolve_lock;
mod txn_heart_beat;
mod update_locks;

use bytes::Bytes;
use rutile_proto::ids::Timestamp;

use super::error::{Error, Result};
use crate::mvcc::key::Key;

fn keys(raw: &[Bytes]) -> Vec<Key> {
    raw.iter().map(Key::from_raw).collect()
}

fn check_commit_ts(start_ts: Timestamp, commit_ts: Timestamp) -> Result<()> {
    if commit_ts > start_ts {
        return Ok(());
    }
    Err(Error::InvalidRequest(format!("commit_ts {commit_ts} is not above start_ts {start_ts}")))
}
