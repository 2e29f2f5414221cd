//! Checkpoints: the state of a session as keyed entries, from which another server can continue it. See
//! `docs/internals/proxy.md`.
//!
//! This module has the state that a statement can change while it runs, because a commit must report it in its
//! [permit](super::permits). `session::checkpoint` adds the rest. A missing entry stands for the default value.
//!
//! **New state must not be forgotten.** The functions that take a checkpoint therefore name every field of the
//! session's types, and do not compile until a new field is saved, pins the session, or is explained.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rutile_auth::AccountName;
use rutile_catalog::meta::replica::ReplicaAccess;
use rutile_error::{Error, Result, Warning, WarningLevel};
use rutile_executor::context::IsolationLevel;
use rutile_expr::context::{UserVarValues, Warnings};
use rutile_schema::model::binding::Bindings;
use rutile_types::{Datum, Decimal, Duration, FieldType, Time};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::state::{SessionChanges, SessionState};
use super::{Frame, Identity};
use crate::instance::connection::ConnectionHandle;
use crate::instance::proxied::StateEntry;
use crate::transaction::{OpenTransaction, SavedTransaction, TransactionState};
use crate::variables::{SessionVariables, lookup};

/// Maximum size of a session's entries. A session with more is pinned to its server.
pub const STATE_BYTES_MAX: usize = 16 << 20;
/// The size that an entry has besides its key and its value.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The key of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Key {
    Context,
    Status,
    Warnings,
    UnreportedChanges,
    OptimizerTrace,
    Variables,
    Bindings,
    UserVariable(String),
    Conditions,
    Tracker,
    CreatedName(Option<String>, String),
    LastPreparedId,
    Prepared(u32),
    BoundTypes(u32),
}

/// Changes to the entries of a session. A value is a line of JSON, which raw bytes may follow.
#[derive(Default)]
pub(crate) struct Delta {
    changes: Vec<(Key, Option<Vec<u8>>)>,
    bytes: usize,
}

impl Delta {
    pub fn put(&mut self, key: Key, value: &impl Serialize) {
        self.put_with_bytes(key, value, &[]);
    }

    /// Adds nothing once the changes are too large for a proxy, so that a huge value is not copied.
    pub fn put_with_bytes(&mut self, key: Key, header: &impl Serialize, bytes: &[u8]) {
        self.bytes += bytes.len();
        if !self.is_too_large() {
            let mut value = to_json(header);
            self.bytes += value.len() + ENTRY_OVERHEAD_BYTES;
            value.push(b'\n');
            value.extend_from_slice(bytes);
            self.changes.push((key, Some(value)));
        }
    }

    pub fn put_if_changed<T: Serialize + PartialEq>(&mut self, key: Key, value: &T, saved: &T) {
        if value != saved {
            self.put(key, value);
        }
    }

    pub fn remove(&mut self, key: Key) {
        self.changes.push((key, None));
    }

    fn is_too_large(&self) -> bool {
        self.bytes > STATE_BYTES_MAX
    }

    pub fn into_entries(self) -> Vec<StateEntry> {
        self.changes.into_iter().map(|(key, value)| StateEntry { key: to_json(&key), value }).collect()
    }
}

/// The sizes of the entries that a proxy holds.
#[derive(Default)]
pub(crate) struct EntrySizes {
    by_key: HashMap<Key, usize>,
    total: usize,
}

impl EntrySizes {
    /// Returns whether the entries stay within [`STATE_BYTES_MAX`] after the changes.
    pub fn has_room_for(&self, delta: &Delta) -> bool {
        let replaced: usize = delta.changes.iter().filter_map(|(key, _)| self.by_key.get(key)).sum();
        !delta.is_too_large() && self.total + delta.bytes <= STATE_BYTES_MAX + replaced
    }

    pub fn apply(&mut self, delta: &Delta) {
        for (key, value) in &delta.changes {
            self.total -= self.by_key.remove(key).unwrap_or(0);
            if let Some(value) = value {
                self.total += value.len() + ENTRY_OVERHEAD_BYTES;
                self.by_key.insert(key.clone(), value.len() + ENTRY_OVERHEAD_BYTES);
            }
        }
    }
}

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("session state has only strings as map keys")
}

/// Returns the header of an entry's value, and the bytes that follow it.
pub(crate) fn decode_with_bytes<T: DeserializeOwned>(value: &[u8]) -> Result<(T, &[u8])> {
    let (header, bytes) = value.split_at(memchr::memchr(b'\n', value).unwrap_or(value.len()));
    let header =
        serde_json::from_slice(header).map_err(|error| unknown_state(&format!("{:?}", error.classify())))?;
    Ok((header, bytes.get(1..).unwrap_or_default()))
}

pub(crate) fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T> {
    Ok(decode_with_bytes(value)?.0)
}

/// Returns the error for state that another release has saved.
pub(crate) fn unknown_state(what: &str) -> Error {
    Error::ProxyRefused { reason: format!("the session has state that this server cannot restore ({what})") }
}

/// The state that rarely changes.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Context {
    database: Option<String>,
    roles: BTreeSet<AccountName>,
    resource_group: Option<String>,
}

/// The state that most statements change.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Status {
    pub last_insert_id: u64,
    pub found_rows: u64,
    pub row_count: i64,
    plan_from_cache: bool,
    plan_from_binding: bool,
    pub transaction: Option<SavedTransaction>,
    next_transaction: (Option<IsolationLevel>, Option<bool>),
}

/// The serialized form of [`WarningLevel`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "WarningLevel")]
pub(crate) enum SavedLevel {
    Note,
    Warning,
    Error,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedWarning {
    #[serde(with = "SavedLevel")]
    level: WarningLevel,
    code: u16,
    message: String,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedWarnings {
    listed: Vec<SavedWarning>,
    count: u64,
    inherited: u64,
}

/// The serialized form of [`SessionChanges`].
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct UnreportedChanges {
    variables: Vec<String>,
    database: Option<String>,
    has_changed: bool,
}

/// The value of a user variable. The contents of a string follow the header of its entry.
#[derive(Serialize, Deserialize)]
enum SavedDatum {
    Null,
    Int(i64),
    UInt(u64),
    DoubleBits(u64),
    Decimal(String),
    String,
    Bytes,
    Time(u64),
    Duration(i64),
}

impl SavedDatum {
    fn of(datum: &Datum) -> SavedDatum {
        match datum {
            Datum::Null => SavedDatum::Null,
            Datum::Int(value) => SavedDatum::Int(*value),
            Datum::UInt(value) => SavedDatum::UInt(*value),
            Datum::Double(value) => SavedDatum::DoubleBits(value.to_bits()),
            Datum::Decimal(value) => SavedDatum::Decimal(value.to_string()),
            Datum::String(_) => SavedDatum::String,
            Datum::Bytes(_) => SavedDatum::Bytes,
            Datum::Time(value) => SavedDatum::Time(value.0),
            Datum::Duration(value) => SavedDatum::Duration(value.0),
        }
    }

    fn into_datum(self, bytes: &[u8]) -> Option<Datum> {
        Some(match self {
            SavedDatum::Null => Datum::Null,
            SavedDatum::Int(value) => Datum::Int(value),
            SavedDatum::UInt(value) => Datum::UInt(value),
            SavedDatum::DoubleBits(bits) => Datum::Double(f64::from_bits(bits)),
            SavedDatum::Decimal(text) => Datum::Decimal(Decimal::parse_exact(&text)?),
            SavedDatum::String => Datum::String(String::from_utf8(bytes.to_vec()).ok()?),
            SavedDatum::Bytes => Datum::Bytes(bytes.to_vec()),
            SavedDatum::Time(value) => Datum::Time(Time(value)),
            SavedDatum::Duration(value) => Datum::Duration(Duration(value)),
        })
    }
}

/// The state of a client's frame and of its transaction at one time. Large parts are shared with the session.
#[derive(Default)]
pub(crate) struct FrameState {
    /// `None` before the first checkpoint, like `variables`.
    context: Option<Context>,
    pub(super) status: Status,
    warnings: SavedWarnings,
    unreported: UnreportedChanges,
    optimizer_trace: Option<(String, String)>,
    variables: Option<Arc<SessionVariables>>,
    bindings: Arc<Bindings>,
    user_variables: Arc<UserVarValues>,
}

impl FrameState {
    /// Returns the state that a client's frame has once its statement has ended, or `None` if the session holds
    /// something that cannot move. Unchanged parts are shared with `saved`.
    pub fn of(frame: &Frame, txn: &TransactionState, saved: &FrameState) -> Option<FrameState> {
        let Frame {
            state,
            identity,
            database,
            user_vars,
            temporary,
            warnings,
            inherited_warnings,
            found_rows,
            row_count,
            statement,
            // The connection counts both kinds of locks, unless they belong to a transaction or a handler.
            named_locks: _,
            locks: _,
            // These follow from the login and from the other fields.
            info: _,
            client: _,
            client_found_rows: _,
            shared_contexts: _,
            programs: _,
            // This only chooses between equivalent ways to run a statement.
            writes_hot_row: _,
            // These end with a statement or a stored program.
            cancel: _,
            call_stack: _,
            hides_statements: _,
            has_switched_account: _,
            invocation: _,
            assigned_variables: _,
        } = frame;
        let SessionState {
            connection,
            variables,
            last_insert_id,
            plan_from_cache,
            plan_from_binding,
            bindings,
            optimizer_trace,
            changes,
            is_released,
            // These belong to the login.
            user: _,
            host: _,
            tls: _,
            password_expired: _,
            // These belong to the server.
            instance: _,
            memory: _,
            bindings_reservation: _,
            continuity: _,
            // The next statement sets these when it begins.
            short_uuids: _,
            gtid_executed: _,
            last_plan_from_cache: _,
            last_plan_from_binding: _,
            previous_warnings: _,
            dropped_warnings: _,
        } = &**state;
        let TransactionState {
            open,
            next,
            xa,
            locked_tables,
            global_read_lock,
            backup_lock,
            is_undetermined,
            // Only stored programs and the monitoring use these.
            inherits_table_locks: _,
            outcome: _,
        } = txn;
        let holds_locks = locked_tables.is_some() || global_read_lock.is_some() || backup_lock.is_some();
        let is_ending = *is_undetermined || is_released.load(Ordering::Relaxed);
        if holds_locks || is_ending || xa.is_some() || !temporary.is_empty() || is_pinned(connection) {
            return None;
        }

        let current = variables.read();
        // The statement's hints end with it.
        let variables = statement.saved_variables.as_deref().unwrap_or(&current);
        let saved_variables = saved.variables.clone().filter(|saved| saved.is_same_revision(variables));
        let user_variables = if user_vars.are_unchanged(&saved.user_variables) {
            Arc::clone(&saved.user_variables)
        } else {
            Arc::new(user_vars.list())
        };
        let save_warning = |Warning { level, code, message }| SavedWarning { level, code, message };
        let changes = changes.lock();
        let SessionChanges { variables: assigned, database: selected, has_changed } = &*changes;
        Some(FrameState {
            context: Some(Context {
                database: database.clone(),
                roles: identity.roles.clone(),
                resource_group: connection.chosen_group(),
            }),
            status: Status {
                last_insert_id: last_insert_id.load(Ordering::Relaxed),
                found_rows: *found_rows,
                row_count: *row_count,
                plan_from_cache: plan_from_cache.load(Ordering::Relaxed),
                plan_from_binding: plan_from_binding.load(Ordering::Relaxed),
                transaction: open.as_ref().map(OpenTransaction::save),
                next_transaction: *next,
            },
            warnings: SavedWarnings {
                listed: warnings.list().into_iter().map(save_warning).collect(),
                count: warnings.count(),
                inherited: *inherited_warnings,
            },
            unreported: UnreportedChanges {
                variables: assigned.iter().map(|name| (*name).to_owned()).collect(),
                database: selected.clone(),
                has_changed: *has_changed,
            },
            optimizer_trace: optimizer_trace.lock().clone(),
            variables: Some(saved_variables.unwrap_or_else(|| Arc::new(variables.clone()))),
            bindings: Arc::clone(&bindings.read()),
            user_variables,
        })
    }

    /// Adds the changes since `saved`.
    pub fn add_changes(&self, saved: &FrameState, delta: &mut Delta) {
        let FrameState {
            context,
            status,
            warnings,
            unreported,
            optimizer_trace,
            variables,
            bindings,
            user_variables,
        } = self;
        delta.put_if_changed(Key::Context, context, &saved.context);
        delta.put_if_changed(Key::Status, status, &saved.status);
        delta.put_if_changed(Key::Warnings, warnings, &saved.warnings);
        delta.put_if_changed(Key::UnreportedChanges, unreported, &saved.unreported);
        delta.put_if_changed(Key::OptimizerTrace, optimizer_trace, &saved.optimizer_trace);
        delta.put_if_changed(Key::Bindings, bindings, &saved.bindings);
        if let Some(variables) = variables
            && !saved.variables.as_ref().is_some_and(|saved| Arc::ptr_eq(saved, variables))
        {
            delta.put(Key::Variables, &variables.save());
        }
        if Arc::ptr_eq(user_variables, &saved.user_variables) {
            return;
        }
        for (name, variable) in user_variables.iter() {
            if !saved.user_variables.get(name).is_some_and(|saved| Arc::ptr_eq(saved, variable)) {
                let (value, ty) = &**variable;
                let bytes = value.as_bytes().unwrap_or_default();
                delta.put_with_bytes(Key::UserVariable(name.clone()), &(SavedDatum::of(value), ty), bytes);
            }
        }
        for name in saved.user_variables.keys().filter(|name| !user_variables.contains_key(*name)) {
            delta.remove(Key::UserVariable(name.clone()));
        }
    }
}

/// Returns whether a connection has a named lock or a table lock, or a role in replication.
fn is_pinned(connection: &ConnectionHandle) -> bool {
    connection.leased_locks.generation().is_some()
        || !matches!(connection.leased_locks.replica_access(), ReplicaAccess::Read)
        || connection.replica.lock().is_registered()
}

/// The entries of a session that is being restored. Each part of the session takes its own.
pub(crate) struct Entries(HashMap<Key, Vec<u8>>);

impl Entries {
    /// Applies `changes` in order.
    pub fn new(changes: Vec<StateEntry>) -> Result<Entries> {
        let mut entries = HashMap::with_capacity(changes.len());
        for StateEntry { key, value } in changes {
            let key = decode(&key)?;
            match value {
                Some(value) => entries.insert(key, value),
                None => entries.remove(&key),
            };
        }
        Ok(Entries(entries))
    }

    pub fn take<T: DeserializeOwned + Default>(&mut self, key: &Key) -> Result<T> {
        self.0.remove(key).map_or_else(|| Ok(T::default()), |value| decode(&value))
    }

    /// Removes the entries for whose keys `select` returns something.
    pub fn take_all<T>(&mut self, select: impl Fn(&Key) -> Option<T>) -> Vec<(T, Vec<u8>)> {
        let selected = self.0.extract_if(|key, _| select(key).is_some());
        selected.filter_map(|(key, value)| Some((select(&key)?, value))).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Restores what [`FrameState`] has saved into the frame of a new session.
///
/// # Errors
///
/// Fails if an entry cannot be understood, or does not fit into the session's memory.
pub(crate) fn restore(frame: &mut Frame, txn: &mut TransactionState, entries: &mut Entries) -> Result<()> {
    let state = Arc::clone(&frame.state);
    let missing = || unknown_state("an entry is missing");
    let variables = entries.take::<Option<_>>(&Key::Variables)?.ok_or_else(missing)?;
    *state.variables.write() = SessionVariables::restore(variables, &state.instance.globals())?;
    let settings = frame.settings();

    let Context { database, roles, resource_group } =
        entries.take::<Option<_>>(&Key::Context)?.ok_or_else(missing)?;
    // A role that has been revoked stays active without its privileges, as in any other session.
    frame.set_identity(Identity::new(&state, frame.identity.account.clone(), roles));
    frame.set_database(database);
    state.connection.choose_group(resource_group);

    let Status {
        last_insert_id,
        found_rows,
        row_count,
        plan_from_cache,
        plan_from_binding,
        transaction,
        next_transaction,
    } = entries.take(&Key::Status)?;
    state.last_insert_id.store(last_insert_id, Ordering::Relaxed);
    state.plan_from_cache.store(plan_from_cache, Ordering::Relaxed);
    state.plan_from_binding.store(plan_from_binding, Ordering::Relaxed);
    frame.found_rows = found_rows;
    frame.row_count = row_count;
    txn.open = transaction.map(|saved| OpenTransaction::restore(saved, &settings));
    txn.next = next_transaction;

    let SavedWarnings { listed, count, inherited } = entries.take(&Key::Warnings)?;
    let warnings = Warnings::new(settings.max_error_count.max(listed.len()), true);
    warnings.add_count(count.saturating_sub(listed.len() as u64));
    for SavedWarning { level, code, message } in listed {
        warnings.push(level, code, message);
    }
    frame.warnings = Arc::new(warnings);
    frame.inherited_warnings = inherited;

    let UnreportedChanges { variables, database, has_changed } = entries.take(&Key::UnreportedChanges)?;
    let variables = variables.iter().map(|name| Ok(lookup(name)?.name)).collect::<Result<_>>()?;
    *state.changes.lock() = SessionChanges { variables, database, has_changed };
    *state.optimizer_trace.lock() = entries.take(&Key::OptimizerTrace)?;

    let bindings: Bindings = entries.take(&Key::Bindings)?;
    if !bindings.entries.is_empty() {
        state.bindings_reservation.lock().resize(bindings.definition_bytes())?;
        *state.bindings.write() = Arc::new(bindings);
    }

    let name_of = |key: &Key| if let Key::UserVariable(name) = key { Some(name.clone()) } else { None };
    for (name, value) in entries.take_all(name_of) {
        let ((datum, ty), bytes): ((SavedDatum, FieldType), _) = decode_with_bytes(&value)?;
        let datum = datum.into_datum(bytes).ok_or_else(|| unknown_state("a user variable"))?;
        frame.user_vars.set(&name, datum, ty)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_user_variables_are_restored_exactly() {
        let decimal = |text| Datum::Decimal(Decimal::parse_exact(text).unwrap());
        let values = [
            Datum::Null,
            Datum::Int(i64::MIN),
            Datum::UInt(u64::MAX),
            Datum::Double(0.1 + 0.2),
            Datum::Double(-0.0),
            decimal("1.500"),
            decimal(&format!("-{}.{}", "9".repeat(35), "1".repeat(30))),
            Datum::String("a\n\"日".to_owned()),
            Datum::Bytes(vec![b'\n', 0xff, 0]),
        ];
        for value in values {
            let mut delta = Delta::default();
            delta.put_with_bytes(Key::Status, &SavedDatum::of(&value), value.as_bytes().unwrap_or_default());
            let entry = delta.into_entries().remove(0).value.unwrap();
            let (saved, bytes) = decode_with_bytes::<SavedDatum>(&entry).unwrap();
            assert_eq!(format!("{:?}", saved.into_datum(bytes).unwrap()), format!("{value:?}"));
        }
    }

    #[test]
    fn size_limit_counts_replaced_entries_once() {
        let half = vec![0; STATE_BYTES_MAX / 2];
        let delta = |name: &str| {
            let mut delta = Delta::default();
            delta.put_with_bytes(Key::UserVariable(name.to_owned()), &(), &half);
            delta
        };
        let mut sizes = EntrySizes::default();
        sizes.apply(&delta("a"));
        assert!(sizes.has_room_for(&delta("a")));
        assert!(!sizes.has_room_for(&delta("b")));
        let mut replacement = delta("b");
        replacement.remove(Key::UserVariable("a".to_owned()));
        assert!(sizes.has_room_for(&replacement));
    }

    #[test]
    fn unknown_entry_is_refused() {
        assert!(
            Entries::new(vec![StateEntry { key: b"\"Future\"".to_vec(), value: Some(Vec::new()) }]).is_err()
        );
    }
}
