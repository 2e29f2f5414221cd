//! Saving a proxied session after each command, and continuing it on another server. See
//! [`runner::checkpoint`](crate::runner::checkpoint) for the entries.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_auth::AccountName;
use rutile_error::{Error, Result};
use rutile_parser::ast::Statement;
use rutile_proto::ids::Timestamp;

use super::{OkInfo, Session};
use crate::commands::created_names::CreatedNames;
use crate::commands::prepared::{self, SavedStatements};
use crate::commands::program::diagnostics::{self, SavedCondition};
use crate::commands::tracking::SessionTracker;
use crate::commands::{SessionObjects, is_diagnostic, set};
use crate::instance::Instance;
use crate::instance::proxied::StateEntry;
use crate::runner::checkpoint::{
    self, Delta, Entries, FrameState, Key, decode, decode_with_bytes, unknown_state,
};
use crate::runner::permits::{CommitRecord, CommitResult};
use crate::transaction::OpenTransaction;

/// Whether a session can move to another server now, and what it would lose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mobility {
    /// The session would lose nothing.
    Free,
    /// The session would lose its open transaction.
    InTransaction,
    /// The session has state whose loss cannot be reported to the client, so it must not move.
    Pinned,
}

/// The state of a session between two commands.
pub struct Checkpoint {
    pub mobility: Mobility,
    /// Whether the next command will ask for a permit before it has a lasting effect.
    pub asks_for_permits: bool,
    /// Whether `changes` has all entries, and not only those that differ from the last checkpoint.
    pub is_complete: bool,
    pub changes: Vec<StateEntry>,
}

/// The state that the proxy holds of a session, apart from that of its frame.
#[derive(Default)]
pub(super) struct SavedSession(Mutex<SavedParts>);

#[derive(Default)]
struct SavedParts {
    has_checkpoint: bool,
    conditions: Vec<SavedCondition>,
    tracker: SessionTracker,
    created_names: CreatedNames,
    prepared: SavedStatements,
    bound_types: HashMap<u32, Vec<u8>>,
    /// The types that have been bound since the last checkpoint that was not pinned.
    new_bound_types: HashMap<u32, Vec<u8>>,
}

/// Finds out whether the commit of a permit has succeeded, and rolls it back if it is undecided. Returns the result
/// of its command in the first case.
///
/// # Errors
///
/// Fails if the outcome remains unknown.
pub async fn decide_commit(instance: &Instance, record: &[u8]) -> Result<Option<CommitResult>> {
    let CommitRecord { start_ts, primary, result } = decode(record)?;
    let primary = Bytes::from(hex::decode(primary).map_err(|_| unknown_state("a primary key"))?);
    Ok(instance.client.decide(Timestamp(start_ts), &primary).await?.map(|_| result))
}

impl Session {
    /// Returns the changes since the last checkpoint, which must be sent to the proxy. `is_pinned` tells whether
    /// the protocol has state that cannot move.
    ///
    /// # Panics
    ///
    /// Panics if the session has no proxy.
    pub fn checkpoint(&self, is_pinned: bool) -> Checkpoint {
        let continuity = self.frame.state.continuity.as_ref().expect("the session has a proxy");
        let saved = if is_pinned { None } else { self.save() };
        let Some((is_complete, changes)) = saved else {
            continuity.set_needs_permits(false);
            let mobility = Mobility::Pinned;
            return Checkpoint { mobility, asks_for_permits: false, is_complete: false, changes: Vec::new() };
        };
        let asks_for_permits = self.settings().proxy_permits;
        continuity.set_needs_permits(asks_for_permits);
        let has_transaction = self.txn.open.as_ref().is_some_and(|open| open.is_visible() && !open.is_lost());
        let mobility = if has_transaction { Mobility::InTransaction } else { Mobility::Free };
        Checkpoint { mobility, asks_for_permits, is_complete, changes }
    }

    /// Returns whether the changes are complete, and the changes. Returns `None` if the session is pinned.
    fn save(&self) -> Option<(bool, Vec<StateEntry>)> {
        let Session {
            frame,
            txn,
            programs,
            objects: SessionObjects { prepared, handlers, created_names },
            tracker,
            exemption,
            saved,
            // The connection counts the named locks.
            named_locks: _,
            // These belong to the login.
            connection_guard: _,
            deprecate_eof: _,
            has_changed_password: _,
            // These belong to the server.
            instance: _,
            connection: _,
            is_console: _,
            permit: _,
            system_zone_version: _,
            // These end with a statement.
            running: _,
            sampling: _,
            params: _,
        } = self;
        if !handlers.is_empty() || exemption.is_unconfirmed() {
            return None;
        }
        let (saved_frame, sizes) = &mut *frame.state.continuity.as_ref()?.saved.lock();
        let saved = &mut *saved.0.lock();
        let frame_state = FrameState::of(frame, txn, saved_frame)?;
        let conditions = diagnostics::save(programs, frame);

        let mut delta = Delta::default();
        frame_state.add_changes(saved_frame, &mut delta);
        delta.put_if_changed(Key::Conditions, &conditions, &saved.conditions);
        delta.put_if_changed(Key::Tracker, tracker, &saved.tracker);
        created_names.add_changes(&saved.created_names, &mut delta);
        let statement_changes = prepared.add_changes(&saved.prepared, &mut delta);
        saved.new_bound_types.retain(|id, _| prepared.peek(*id).is_some());
        for (id, types) in &saved.new_bound_types {
            delta.put_with_bytes(Key::BoundTypes(*id), &(), types);
        }
        for id in statement_changes.removed() {
            delta.remove(Key::BoundTypes(*id));
        }
        if !sizes.has_room_for(&delta) {
            return None;
        }

        sizes.apply(&delta);
        *saved_frame = frame_state;
        saved.conditions = conditions;
        saved.tracker.clone_from(tracker);
        saved.created_names.clone_from(created_names);
        for id in statement_changes.removed() {
            saved.bound_types.remove(id);
        }
        saved.bound_types.extend(saved.new_bound_types.drain());
        saved.prepared.apply(statement_changes);
        Some((!std::mem::replace(&mut saved.has_checkpoint, true), delta.into_entries()))
    }

    /// Records the parameter types that the client has bound to a prepared statement, for the next checkpoint.
    pub fn save_bound_types(&self, id: u32, types: Vec<u8>) {
        let saved = &mut *self.saved.0.lock();
        if saved.bound_types.get(&id) == Some(&types) {
            saved.new_bound_types.remove(&id);
        } else {
            saved.new_bound_types.insert(id, types);
        }
    }

    /// Gives a new session the state of one that ran on another server. Returns the ids of its prepared statements,
    /// each with its bound types, which may be empty.
    ///
    /// # Errors
    ///
    /// Fails if some state cannot be restored exactly, or the account could not establish it now. The session must
    /// then be closed.
    pub fn restore(&mut self, entries: Vec<StateEntry>) -> Result<Vec<(u32, Vec<u8>)>> {
        let mut entries = Entries::new(entries)?;
        checkpoint::restore(&mut self.frame, &mut self.txn, &mut entries)?;
        set::check_assigned_variables(&self.frame)?;
        diagnostics::restore(&mut self.programs, entries.take(&Key::Conditions)?)?;
        self.tracker = entries.take(&Key::Tracker)?;
        self.objects.created_names = CreatedNames::restore(&mut entries);
        let ids = prepared::restore(&self.frame, &mut self.objects.prepared, &mut entries)?;
        let mut bound_types = HashMap::new();
        for (id, value) in
            entries.take_all(|key| if let Key::BoundTypes(id) = key { Some(*id) } else { None })
        {
            let ((), types) = decode_with_bytes(&value)?;
            self.save_bound_types(id, types.to_vec());
            bound_types.insert(id, types.to_vec());
        }
        assert!(entries.is_empty(), "each kind of entry is restored");
        Ok(ids.into_iter().map(|id| (id, bound_types.remove(&id).unwrap_or_default())).collect())
    }

    /// Returns the response to a command that has committed on another server. The session must have been restored
    /// with that command's changes.
    pub fn recovered_ok(&mut self, CommitResult { affected_rows, insert_id, info }: CommitResult) -> OkInfo {
        let state_changes = self.tracker.take_changes(&self.frame, &self.txn);
        OkInfo { affected_rows, insert_id, info, state_changes, ..OkInfo::new(&self.frame, &self.txn) }
    }

    /// Returns whether the session's transaction was left behind on another server, and the client has yet to learn
    /// that.
    pub(super) fn has_lost_transaction(&self) -> bool {
        self.txn.open.as_ref().is_some_and(OpenTransaction::is_lost)
    }

    /// Ends a lost transaction, and returns the error for `statement`. A rollback needs none. Drivers read warnings
    /// by themselves and may ignore an error there, so that leaves the error to the next statement.
    pub(super) async fn report_lost_transaction(&mut self, statement: &Statement) -> Result<()> {
        if matches!(statement, Statement::Rollback(_)) || is_diagnostic(statement) {
            return Ok(());
        }
        self.txn.rollback().await?;
        Err(Error::TransactionLost)
    }

    /// Returns the stored hash of the account's password.
    pub(super) fn password_hash(&self) -> Option<Vec<u8>> {
        let schema = self.instance.catalog.snapshot();
        Some(schema.accounts().get(self.account())?.auth.clone())
    }

    /// Returns the new hash if the session has changed its own password since the last call.
    pub fn take_changed_password(&mut self) -> Option<Vec<u8>> {
        std::mem::take(&mut self.has_changed_password).then(|| self.password_hash())?
    }

    /// Returns the account that has logged in.
    pub fn account(&self) -> &AccountName {
        &self.frame.identity.account
    }

    /// Returns whether the session may only change its password.
    pub fn has_expired_password(&self) -> bool {
        self.frame.state.password_expired.load(Ordering::Relaxed)
    }

    /// Returns whether the result of a commit is unknown, so that the connection must close.
    pub fn has_undetermined_commit(&self) -> bool {
        self.txn.is_undetermined
    }
}
