//! Evaluation context: the session and statement state visible to expressions, and the warning list.

mod eval_state;
mod live_results;
pub(crate) mod value_charge;

use std::cell::RefCell;
use std::collections::HashMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub use self::eval_state::EvalState;
pub(crate) use self::eval_state::SeededRand;
use rutile_base::stage::ExecutionStage;
use rutile_base::{MemoryTracker, Reservation};
use rutile_error::{Error, Result, Warning, WarningLevel};
use rutile_types::cipher::CipherMode;
use rutile_types::field_type::Family;
use rutile_types::geometry::SpatialSystems;
use rutile_types::sql_mode::SqlMode;
use rutile_types::{Charset, Collation, Datum, FieldType, Locale, MysqlType, SystemZone, TimeZone, format};

/// A bounded list of warnings. All are counted, but only the first `max_error_count` are stored.
#[derive(Debug)]
pub struct Warnings {
    count: AtomicU64,
    stored_max: usize,
    records_notes: bool,
    stored: Mutex<Vec<Warning>>,
}

thread_local! {
    /// Within [`Warnings::divert`], the address of the diverted list, and the list that takes its warnings.
    static DIVERSION: RefCell<Option<(usize, Arc<Warnings>)>> = const { RefCell::new(None) };
}

impl Default for Warnings {
    fn default() -> Warnings {
        Warnings::new(1024, true)
    }
}

impl Warnings {
    /// Creates a list that stores up to `stored_max` warnings (`max_error_count`) and records notes if
    /// `records_notes` is set (`sql_notes`).
    #[must_use]
    pub fn new(stored_max: usize, records_notes: bool) -> Warnings {
        Warnings { count: AtomicU64::new(0), stored_max, records_notes, stored: Mutex::new(Vec::new()) }
    }

    /// Returns an empty list with the same settings.
    #[must_use]
    pub fn sibling(&self) -> Warnings {
        Warnings::new(self.stored_max, self.records_notes)
    }

    /// Runs `work`. What the calling thread adds to this list meanwhile goes to `target` instead, so that the
    /// warnings of parallel work can be put in order, or discarded with its result.
    pub fn divert<T>(&self, target: &Arc<Warnings>, work: impl FnOnce() -> T) -> T {
        /// Restores the previous diversion, even after a panic.
        struct Restore(Option<(usize, Arc<Warnings>)>);
        impl Drop for Restore {
            fn drop(&mut self) {
                DIVERSION.set(self.0.take());
            }
        }
        let _restore =
            Restore(DIVERSION.replace(Some((std::ptr::from_ref(self).addr(), Arc::clone(target)))));
        work()
    }

    /// Returns the list to which the calling thread has diverted this list's warnings, if any.
    fn diverted(&self) -> Option<Arc<Warnings>> {
        DIVERSION.with_borrow(|diversion| {
            let (address, target) = diversion.as_ref()?;
            (*address == std::ptr::from_ref(self).addr()).then(|| Arc::clone(target))
        })
    }

    /// Adds a warning.
    pub fn push(&self, level: WarningLevel, code: u16, message: String) {
        if let Some(target) = self.diverted() {
            return target.push(level, code, message);
        }
        if level == WarningLevel::Note && !self.records_notes {
            return;
        }
        self.count.fetch_add(1, Ordering::Relaxed);
        let mut stored = self.stored.lock().unwrap_or_else(|e| e.into_inner());
        if stored.len() < self.stored_max {
            stored.push(Warning { level, code, message: Warning::shorten(message) });
        }
    }

    /// Adds `error` as a condition of this level.
    pub fn add(&self, level: WarningLevel, error: &Error) {
        self.push(level, error.code(), error.to_string());
    }

    /// Adds `error` as a warning.
    pub fn warn(&self, error: &Error) {
        self.add(WarningLevel::Warning, error);
    }

    /// Moves all warnings of `other` to this list.
    pub fn take_from(&self, other: &Warnings) {
        if other.count() == 0 {
            return;
        }
        let stored = other.list();
        self.add_count(other.count().saturating_sub(stored.len() as u64));
        stored.into_iter().for_each(|warning| self.push(warning.level, warning.code, warning.message));
        other.clear();
    }

    /// Adds to the warning count without storing any messages.
    pub fn add_count(&self, count: u64) {
        self.diverted().as_deref().unwrap_or(self).count.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the number of warnings raised, including those not stored.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Returns a copy of the stored warnings.
    #[must_use]
    pub fn list(&self) -> Vec<Warning> {
        self.stored.lock().unwrap_or_else(|e| e.into_inner()).clone()
    }

    /// Removes the warnings that were raised since [`Warnings::count`] returned `count`. Returns whether
    /// there were any.
    pub fn truncate(&self, count: u64) -> bool {
        let has_more = self.count() > count;
        if has_more {
            self.count.store(count, Ordering::Relaxed);
            self.stored.lock().unwrap_or_else(|e| e.into_inner()).truncate(count as usize);
        }
        has_more
    }

    /// Removes all warnings and resets the count.
    pub fn clear(&self) {
        self.count.store(0, Ordering::Relaxed);
        self.stored.lock().unwrap_or_else(|e| e.into_inner()).clear();
    }
}

/// Connection properties reported by the information functions.
#[derive(Debug, Clone, Default)]
pub struct ConnectionInfo {
    pub connection_id: u64,
    /// `user@host` as supplied by the client: USER().
    pub user: String,
    /// `user@host` of the authenticated account: CURRENT_USER().
    pub current_user: String,
    /// The current database: DATABASE().
    pub database: Option<String>,
    /// VERSION().
    pub version: String,
    /// CURRENT_ROLE().
    pub current_role: Option<String>,
    /// CURRENT_RESOURCE_GROUP().
    pub resource_group: Option<String>,
}

/// Memory of a user variable besides its name and a string value.
const VARIABLE_BYTES: usize = 256;

/// The value and type of each user variable, by its name in lower case. Snapshots share the values.
pub type UserVarValues = HashMap<String, Arc<(Datum, FieldType)>>;

fn variable_bytes(name: &str, value: &Datum) -> usize {
    VARIABLE_BYTES + name.len() + value.as_bytes().map_or(0, <[u8]>::len)
}

/// Session user variables (`@a`), whose names are case-insensitive. The default is not charged to any quota.
#[derive(Debug, Default)]
pub struct UserVars(Mutex<(UserVarValues, Option<Reservation>)>);

impl UserVars {
    /// Creates an empty set of variables that are charged to `memory`.
    #[must_use]
    pub fn new(memory: &Arc<MemoryTracker>) -> UserVars {
        UserVars(Mutex::new((UserVarValues::new(), Some(memory.reserve()))))
    }

    fn lock(&self) -> MutexGuard<'_, (UserVarValues, Option<Reservation>)> {
        self.0.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Returns the variable's value and type, or `None` if it has never been set.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<(Datum, FieldType)> {
        self.lock().0.get(&name.to_lowercase()).map(|variable| (**variable).clone())
    }

    /// Sets the variable. As in MySQL, a geometry or a hexadecimal literal becomes a plain binary string, and
    /// a date, a time, a JSON document or a member of an ENUM or SET becomes text.
    ///
    /// # Errors
    ///
    /// Returns `MemoryQuotaExceeded`, and keeps the old value, if the new one is larger and does not fit.
    pub fn set(&self, name: &str, mut value: Datum, mut field_type: FieldType) -> Result<()> {
        let text_collation = match field_type.family() {
            Family::Time | Family::Duration if value.is_null() => Some(Collation::DEFAULT),
            Family::Time | Family::Duration => Some(Collation::Latin1SwedishCi),
            Family::Json => Some(Collation::Utf8mb4Bin),
            Family::Enum if field_type.collation != Collation::Binary => Some(field_type.collation),
            _ => None,
        };
        if let Some(collation) = text_collation {
            if !value.is_null() {
                value = Datum::String(format::to_text(&value, &field_type));
            }
            field_type = format::text_type(&field_type, collation).with_collation(collation);
        }
        if field_type.is_geometry() {
            field_type = FieldType::varchar(FieldType::new(MysqlType::MediumBlob).flen, Collation::Binary);
        }
        field_type.unsigned &= !field_type.is_binary_string();
        let name = name.to_lowercase();
        let mut guard = self.lock();
        let (values, reservation) = &mut *guard;
        let old_bytes = values.get(&name).map_or(0, |old| variable_bytes(&name, &old.0));
        let new_bytes = variable_bytes(&name, &value);
        if let Some(reservation) = reservation.as_mut().filter(|_| new_bytes != old_bytes) {
            reservation.resize(reservation.bytes() - old_bytes + new_bytes)?;
        }
        values.insert(name, Arc::new((value, field_type)));
        Ok(())
    }

    /// Returns the name, value and type of each variable.
    #[must_use]
    pub fn list(&self) -> UserVarValues {
        self.lock().0.clone()
    }

    /// Returns whether no variable has been set since [`UserVars::list`] returned `list`.
    #[must_use]
    pub fn are_unchanged(&self, list: &UserVarValues) -> bool {
        let values = &self.lock().0;
        let is_listed = |(name, value)| list.get(name).is_some_and(|listed| Arc::ptr_eq(listed, value));
        values.len() == list.len() && values.iter().all(is_listed)
    }

    /// Replaces all variables with those that [`UserVars::list`] has returned.
    pub fn restore(&self, list: UserVarValues) {
        let mut guard = self.lock();
        if let Some(reservation) = &mut guard.1 {
            reservation.force_resize(list.iter().map(|(name, value)| variable_bytes(name, &value.0)).sum());
        }
        guard.0 = list;
    }
}

/// User-level locks (GET_LOCK), held until the session releases them or ends. The methods block the calling
/// thread.
pub trait NamedLocks: Send + Sync + std::fmt::Debug {
    /// Acquires a lock; it is reentrant within a session. A `wait` of `None` waits indefinitely. Returns
    /// whether the lock was acquired in time, or `None` if `killed` was set first.
    ///
    /// # Errors
    ///
    /// Fails on a deadlock or if the lock service is unreachable.
    fn acquire(&self, name: &str, wait: Option<Duration>, killed: &AtomicBool) -> Result<Option<bool>>;
    /// Releases one acquisition of a lock. Returns `None` if the lock is not held, and `Some(false)` if
    /// another session holds it.
    ///
    /// # Errors
    ///
    /// Fails if the lock service is unreachable.
    fn release(&self, name: &str) -> Result<Option<bool>>;
    /// Releases all locks of the session and returns the number of acquisitions released.
    ///
    /// # Errors
    ///
    /// Fails if the lock service is unreachable.
    fn release_all(&self) -> Result<u64>;
    /// Returns the id of the connection that holds the lock.
    ///
    /// # Errors
    ///
    /// Fails if the lock service is unreachable.
    fn holder(&self, name: &str) -> Result<Option<u64>>;
    /// Returns the names of the session's locks, each with the number of times that it is held.
    fn held(&self) -> HashMap<String, u64>;
}

/// Server facilities needed by some built-in functions.
pub trait ServerContext: Send + Sync + std::fmt::Debug {
    /// Returns the contents of a file on the server, if the session may read it and it does not exceed
    /// `max_bytes`.
    fn read_file(&self, path: &str, max_bytes: u64) -> Option<Vec<u8>>;
    /// Returns true if a connection with this id exists.
    fn is_connected(&self, connection: u64) -> bool;
    /// Returns the digest and the normalized text of a statement.
    ///
    /// # Errors
    ///
    /// Fails if the statement cannot be parsed.
    fn digest(&self, statement: &str) -> Result<([u8; 32], String)>;
    /// Returns the accounts and their granted roles as a GraphML document.
    fn roles_graph(&self) -> String;
    /// Returns the GTID set of the transactions that this server knows to be in the binary log.
    fn executed_gtids(&self) -> String;
}

/// The source of UUID_SHORT() values.
pub trait ShortUuids: Send + Sync + std::fmt::Debug {
    /// Returns a value that is unique in the cluster and larger than the earlier ones. It may block the
    /// calling thread.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unreachable.
    fn next(&self) -> Result<u64>;
}

/// Policy for a value that cannot be converted without loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnBadValue {
    /// Raise a warning and use the nearest value (SELECT, INSERT without strict mode, IGNORE).
    Warn,
    /// The statement fails (INSERT, UPDATE and DELETE in strict mode).
    Fail,
}

/// All state that an expression can access apart from its input row. Created once per statement execution and
/// shared through an `Arc`.
#[derive(Debug)]
pub struct EvalContext {
    /// The state that the statements of a session share. The context dereferences to it.
    pub session: Arc<EvalSession>,
    pub sql_mode: SqlMode,
    pub time_zone: TimeZone,
    /// `system_time_zone`
    pub system_zone: SystemZone,
    /// Statement start time in microseconds since the Unix epoch. NOW() is constant within a statement.
    pub now_micros: i64,
    /// Values of the `?` parameters of a prepared or parameterized statement.
    pub params: Vec<Datum>,
    pub on_bad_value: OnBadValue,
    pub warnings: Arc<Warnings>,
    pub connection_collation: Collation,
    /// `default_collation_for_utf8mb4`
    pub utf8mb4_collation: Collation,
    /// `character_set_client`: the character set of the statement text.
    pub client_charset: Charset,
    /// FOUND_ROWS() of the previous statement.
    pub found_rows: u64,
    /// ROW_COUNT() of the previous statement.
    pub row_count: i64,
    pub div_precision_increment: u8,
    pub group_concat_max_len: u64,
    pub max_allowed_packet: u64,
    pub default_week_format: u8,
    /// `lc_time_names`: names of days and months.
    pub time_names: &'static Locale,
    /// The spatial reference systems of the statement's schema version. A store has only the predefined ones.
    pub spatial_systems: SpatialSystems,
    /// Memory tracker that results are charged to.
    pub memory: Arc<MemoryTracker>,
    pub state: Arc<EvalState>,
    /// Query attributes sent by the client with the statement, by name.
    pub query_attributes: Arc<[(String, Datum)]>,
}

/// The part of an [`EvalContext`] that stays the same from one statement of a session to the next.
#[derive(Debug, Clone)]
pub struct EvalSession {
    pub user_vars: Arc<UserVars>,
    pub connection: Arc<ConnectionInfo>,
    /// LAST_INSERT_ID() as set by the previous statement. LAST_INSERT_ID(expr) updates it.
    pub last_insert_id: Arc<AtomicU64>,
    pub max_points_in_geometry: u32,
    /// If false, TIMESTAMP columns are NOT NULL by default, and assigning NULL to such a column stores the
    /// current time.
    pub explicit_defaults_for_timestamp: bool,
    /// `block_encryption_mode`
    pub cipher_mode: CipherMode,
    pub killed: Arc<AtomicBool>,
    pub stage: Arc<ExecutionStage>,
    /// For GET_LOCK().
    pub named_locks: Option<Arc<dyn NamedLocks>>,
    /// For UUID_SHORT().
    pub short_uuids: Option<Arc<dyn ShortUuids>>,
    /// `None` in a store, where there is no session.
    pub server: Option<Arc<dyn ServerContext>>,
}

impl Default for EvalSession {
    fn default() -> EvalSession {
        EvalSession {
            user_vars: Arc::default(),
            connection: Arc::default(),
            last_insert_id: Arc::default(),
            max_points_in_geometry: 65_536,
            explicit_defaults_for_timestamp: true,
            cipher_mode: CipherMode::default(),
            killed: Arc::default(),
            stage: Arc::default(),
            named_locks: None,
            short_uuids: None,
            server: None,
        }
    }
}

impl Deref for EvalContext {
    type Target = EvalSession;

    #[inline]
    fn deref(&self) -> &EvalSession {
        &self.session
    }
}

impl Default for EvalContext {
    fn default() -> EvalContext {
        EvalContext {
            session: Arc::default(),
            sql_mode: SqlMode::DEFAULT,
            time_zone: TimeZone::utc(),
            system_zone: SystemZone::UTC,
            now_micros: 0,
            params: Vec::new(),
            on_bad_value: OnBadValue::Warn,
            warnings: Arc::default(),
            connection_collation: Collation::DEFAULT,
            utf8mb4_collation: Collation::DEFAULT,
            client_charset: Charset::Utf8mb4,
            found_rows: 0,
            row_count: -1,
            div_precision_increment: 4,
            group_concat_max_len: 1024,
            max_allowed_packet: 64 << 20,
            default_week_format: 0,
            time_names: Locale::english(),
            spatial_systems: SpatialSystems::default(),
            memory: Arc::default(),
            state: Arc::default(),
            query_attributes: Arc::default(),
        }
    }
}

impl EvalContext {
    /// Runs `work` so that KILL and the statement's memory quota can stop it at its checkpoints.
    ///
    /// # Errors
    ///
    /// Fails as [`rutile_base::checkpoint::interruptible`] does.
    pub fn interruptible<T, E: From<rutile_base::Error>>(
        &self,
        work: impl FnOnce() -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        rutile_base::checkpoint::interruptible(&self.killed, &self.memory, work)
    }

    /// Returns a user variable's value and type, or `None` if it has never been set.
    #[must_use]
    pub fn user_variable(&self, name: &str) -> Option<(Datum, FieldType)> {
        self.state.mark_execution_dependent();
        self.user_vars.get(name)
    }

    /// Raises `error` as a warning.
    pub fn warn(&self, error: &Error) {
        self.warnings.warn(error);
    }

    /// Raises `error` as a note.
    pub fn note(&self, error: &Error) {
        self.warnings.add(WarningLevel::Note, error);
    }

    /// Reports a lossy conversion as an error in strict DML and as a warning otherwise.
    ///
    /// # Errors
    ///
    /// Returns `error` if `on_bad_value` is [`OnBadValue::Fail`].
    pub fn bad_value(&self, error: Error) -> Result<()> {
        match self.on_bad_value {
            OnBadValue::Fail => Err(error),
            OnBadValue::Warn => {
                self.warn(&error);
                Ok(())
            }
        }
    }

    /// Reports a division by zero according to `sql_mode`. If this returns `Ok`, the result is NULL.
    ///
    /// # Errors
    ///
    /// Returns `DivisionByZero` in strict DML when ERROR_FOR_DIVISION_BY_ZERO is set.
    pub fn division_by_zero(&self) -> Result<()> {
        if self.sql_mode.contains(SqlMode::ERROR_FOR_DIVISION_BY_ZERO) {
            return self.bad_value(Error::DivisionByZero);
        }
        Ok(())
    }

    /// Returns the value that this statement has passed to LAST_INSERT_ID(expr), if any.
    #[must_use]
    pub fn assigned_insert_id(&self) -> Option<u64> {
        self.state
            .has_assigned_insert_id
            .load(Ordering::Relaxed)
            .then(|| self.last_insert_id.load(Ordering::Relaxed))
    }

    /// Checks whether the statement has been killed.
    ///
    /// # Errors
    ///
    /// Returns `QueryInterrupted` if it has.
    #[inline]
    pub fn check_killed(&self) -> Result<()> {
        if self.killed.load(Ordering::Relaxed) { Err(Error::QueryInterrupted) } else { Ok(()) }
    }
}

impl EvalContext {
    /// Returns a copy for constant folding, with no parameters and a separate warning list.
    #[must_use]
    pub fn for_folding(&self) -> EvalContext {
        EvalContext {
            session: Arc::clone(&self.session),
            sql_mode: self.sql_mode,
            time_zone: self.time_zone.clone(),
            system_zone: self.system_zone.clone(),
            now_micros: self.now_micros,
            params: Vec::new(),
            on_bad_value: self.on_bad_value,
            warnings: Arc::default(),
            connection_collation: self.connection_collation,
            utf8mb4_collation: self.utf8mb4_collation,
            client_charset: self.client_charset,
            found_rows: self.found_rows,
            row_count: self.row_count,
            div_precision_increment: self.div_precision_increment,
            group_concat_max_len: self.group_concat_max_len,
            max_allowed_packet: self.max_allowed_packet,
            default_week_format: self.default_week_format,
            time_names: self.time_names,
            spatial_systems: self.spatial_systems.clone(),
            memory: self.memory.clone(),
            state: self.state.clone(),
            query_attributes: self.query_attributes.clone(),
        }
    }
}
