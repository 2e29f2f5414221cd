//! Transactional commands, one file per RPC. Each translates a request into actions and their results into a
//! response.
//!
//! A command that writes returns a boxed future, so that its code is compiled, and its helpers are inlined, in
//! this crate. Reads and locking reads seldom wait, so they return a
//! [`MaybeReady`](rutile_base::future::MaybeReady).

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

use std::sync::LazyLock;

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::Context;

pub use self::batch_rollback::batch_rollback;
pub use self::check_secondary_locks::check_secondary_locks;
pub use self::check_txn_status::check_txn_status;
pub use self::cleanup::cleanup;
pub use self::commit::commit;
pub use self::delete_range::delete_range;
pub use self::lock_read::lock_read;
pub use self::pessimistic_lock::pessimistic_lock;
pub use self::pessimistic_rollback::{pessimistic_rollback, pessimistic_rollback_where};
pub use self::prewrite::prewrite;
pub use self::read::batch_get::batch_get;
pub use self::read::export::export;
pub use self::read::get::get;
pub use self::read::mvcc_get_by_key::mvcc_get_by_key;
pub use self::read::row_lookup::RowKeyDecoder;
pub use self::read::sample_rows::sample_rows;
pub use self::read::scan::scan;
pub use self::read::scan_lock::scan_lock;
pub use self::resolve_lock::{resolve_lock, resolve_lock_where};
pub use self::txn_heart_beat::txn_heart_beat;
pub use self::update_locks::update_locks;
use super::error::{Error, Result};
use crate::mvcc::key::Key;

/// Returns the context of a request, or the default if it has none.
fn context_of(context: &Option<Context>) -> &Context {
    static NO_CONTEXT: LazyLock<Context> = LazyLock::new(Context::default);
    context.as_ref().unwrap_or_else(|| &NO_CONTEXT)
}

fn keys(raw: &[Bytes]) -> Vec<Key> {
    raw.iter().map(Key::from_raw).collect()
}

fn check_commit_ts(start_ts: Timestamp, commit_ts: Timestamp) -> Result<()> {
    if commit_ts > start_ts {
        return Ok(());
    }
    Err(Error::InvalidRequest(format!("commit_ts {commit_ts} is not above start_ts {start_ts}")))
}
