//! Permits: how a proxied session keeps its proxy from sending a command again that may have taken effect. See
//! `docs/internals/proxy.md`.
//!
//! **Invariant:** while the proxy would send the running command again, the command has had no lasting effect.
//! Before the first one, the server therefore awaits a permit. A proxy that has left this server grants none.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_catalog::service::commit_gate::SchemaGate;
use rutile_client::CommitGate;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};

use super::Frame;
use super::checkpoint::{Delta, EntrySizes, FrameState, to_json};
use crate::instance::proxied::{Permit, ProxyLink, StateEntry};
use crate::transaction::TransactionState;

/// A session's link to its proxy, and the state that the proxy has been notified of.
pub struct Continuity {
    link: Arc<dyn ProxyLink>,
    /// Whether the proxy would send the running command again, or have its commit looked up.
    needs_permits: AtomicBool,
    /// The state that the proxy holds.
    pub(crate) saved: Mutex<(FrameState, EntrySizes)>,
}

impl Continuity {
    pub fn new(link: Arc<dyn ProxyLink>) -> Continuity {
        Continuity { link, needs_permits: AtomicBool::new(false), saved: Mutex::default() }
    }

    /// Records what a checkpoint has promised the proxy for the next command.
    pub(crate) fn set_needs_permits(&self, needs_permits: bool) {
        self.needs_permits.store(needs_permits, Ordering::Relaxed);
    }

    pub(crate) fn needs_permits(&self) -> bool {
        self.needs_permits.load(Ordering::Relaxed)
    }

    /// Waits until the running command may have any effect. If this server is lost before the command has ended,
    /// the client's connection then closes.
    ///
    /// # Errors
    ///
    /// Fails with `QueryInterrupted` if the proxy has left this server.
    pub async fn permit_effects(&self) -> Result<()> {
        if self.needs_permits() {
            if !self.link.request_permit(Permit::Unrecoverable).await {
                return Err(Error::QueryInterrupted);
            }
            self.set_needs_permits(false);
        }
        Ok(())
    }
}

/// The parts of an OK packet that do not follow from the session's state.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommitResult {
    pub affected_rows: u64,
    pub insert_id: u64,
    pub info: String,
}

/// The transaction of a command, and the command's result if that commits.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CommitRecord {
    pub start_ts: u64,
    /// The primary key, in hexadecimal.
    pub primary: String,
    pub result: CommitResult,
}

/// The gate of a commit that needs a permit.
struct PermitGate {
    schema: Arc<SchemaGate>,
    continuity: Arc<Continuity>,
    /// The result of the command and its changes to the session, if it ends with this commit.
    outcome: Option<(CommitResult, Vec<StateEntry>)>,
}

/// Returns the gate for a commit in `frame`. `ctx` is given for an autocommit statement.
pub(super) fn commit_gate(
    schema: Arc<SchemaGate>,
    frame: &Frame,
    txn: &TransactionState,
    ctx: Option<&StatementContext>,
) -> Arc<dyn CommitGate> {
    match frame.state.awaiting_permit() {
        Some(continuity) => {
            let outcome = expected_outcome(continuity, frame, txn, ctx);
            Arc::new(PermitGate { schema, continuity: Arc::clone(continuity), outcome })
        }
        None => schema,
    }
}

/// Returns the result of a command and its changes to the session, as they will be if the commit succeeds.
#[cold]
fn expected_outcome(
    continuity: &Continuity,
    frame: &Frame,
    txn: &TransactionState,
    ctx: Option<&StatementContext>,
) -> Option<(CommitResult, Vec<StateEntry>)> {
    if !frame.statement.is_whole_command {
        return None;
    }
    let (saved, sizes) = &*continuity.saved.lock();
    let mut state = FrameState::of(frame, txn, saved)?;
    assert!(state.status.transaction.is_none(), "a command that ends with its commit leaves no transaction");
    let mut result = CommitResult::default();
    if let Some(effects) = ctx.map(|ctx| &ctx.effects) {
        result = CommitResult {
            affected_rows: effects.affected_rows(),
            insert_id: effects.insert_id(),
            info: effects.info(),
        };
        if effects.generated_id() != 0 {
            state.status.last_insert_id = effects.generated_id();
        }
        state.status.found_rows = effects.found_rows().unwrap_or(state.status.found_rows);
    }
    state.status.row_count = result.affected_rows as i64;
    let mut delta = Delta::default();
    state.add_changes(saved, &mut delta);
    sizes.has_room_for(&delta).then(|| (result, delta.into_entries()))
}

#[async_trait]
impl CommitGate for PermitGate {
    fn max_commit_ts(&self) -> Timestamp {
        self.schema.max_commit_ts()
    }

    async fn allows_commit(&self, ts: Timestamp) -> bool {
        self.schema.allows_commit(ts).await
    }

    fn is_cancelled(&self) -> bool {
        self.schema.is_cancelled()
    }

    fn permit(&self, start_ts: Timestamp, primary: &Bytes) -> Option<BoxFuture<'_, bool>> {
        let Some((result, changes)) = self.outcome.clone() else {
            return Some(Box::pin(async { self.continuity.permit_effects().await.is_ok() }));
        };
        let record = to_json(&CommitRecord { start_ts: start_ts.0, primary: hex::encode(primary), result });
        Some(self.continuity.link.request_permit(Permit::Commit { record, changes }))
    }
}
