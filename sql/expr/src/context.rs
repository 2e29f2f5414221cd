//! What an expression can see of its session and statement, and where its warnings go.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::memory::Memory;
use crate::sql_mode::SqlMode;
use crate::stage::Stage;
use crate::types::cipher::CipherMode;
use crate::types::{Charset, Collation, Datum, FieldType, Locale, TimeZone};

/// How grave a condition is, as SHOW WARNINGS names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    Note,
    Warning,
    Error,
}

/// One line of SHOW WARNINGS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    pub level: Level,
    pub code: u16,
    pub message: String,
}

/// A bounded list of warnings: all are counted, the first `max_error_count` are kept.
#[derive(Debug)]
pub struct Warnings {
    count: AtomicU64,
    kept_max: usize,
    keeps_notes: bool,
    kept: Mutex<Vec<Warning>>,
}

impl Default for Warnings {
    fn default() -> Warnings {
        Warnings::new(1024, true)
    }
}

impl Warnings {
    /// Keeps up to `kept_max` warnings (the variable max_error_count), and notes among them or not (sql_notes).
    #[must_use]
    pub fn new(kept_max: usize, keeps_notes: bool) -> Warnings {
        Warnings { count: AtomicU64::new(0), kept_max, keeps_notes, kept: Mutex::new(Vec::new()) }
    }

    /// Adds one.
    pub fn push(&self, level: Level, code: u16, message: String) {
        if level == Level::Note && !self.keeps_notes {
            return;
        }
        self.count.fetch_add(1, Ordering::Relaxed);
        let mut kept = self.kept.lock().unwrap_or_else(|e| e.into_inner());
        if kept.len() < self.kept_max {
            kept.push(Warning { level, code, message });
        }
    }

    /// Counts warnings whose texts are not known any more.
    pub fn add_unkept(&self, count: u64) {
        self.count.fetch_add(count, Ordering::Relaxed);
    }

    /// How many were raised.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// A copy of those kept.
    #[must_use]
    pub fn list(&self) -> Vec<Warning> {
        self.kept.lock().unwrap_or_else(|e| e.into_inner()).clone()
    }

    /// Forgets all.
    pub fn clear(&self) {
        self.count.store(0, Ordering::Relaxed);
        self.kept.lock().unwrap_or_else(|e| e.into_inner()).clear();
    }
}

/// Who is connected, and to what.
#[derive(Debug, Clone, Default)]
pub struct ConnectionInfo {
    pub connection_id: u64,
    /// `user@host` as the client came: USER().
    pub user: String,
    /// `user@host` of the account that was matched: CURRENT_USER().
    pub current_user: String,
    /// The current database: DATABASE().
    pub database: Option<String>,
    /// VERSION().
    pub version: String,
    /// CURRENT_ROLE().
    pub current_role: Option<String>,
}

/// Session user variables (`@a`); names are case-insensitive and stored in lower case.
#[derive(Debug, Default)]
pub struct UserVars(Mutex<HashMap<String, (Datum, FieldType)>>);

impl UserVars {
    /// The variable's value and type, if it was ever set.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<(Datum, FieldType)> {
        self.0.lock().unwrap_or_else(|e| e.into_inner()).get(&name.to_lowercase()).cloned()
    }

    /// Sets the variable.
    pub fn set(&self, name: &str, value: Datum, field_type: FieldType) {
        self.0.lock().unwrap_or_else(|e| e.into_inner()).insert(name.to_lowercase(), (value, field_type));
    }

    /// Forgets all variables (COM_RESET_CONNECTION).
    pub fn clear(&self) {
        self.0.lock().unwrap_or_else(|e| e.into_inner()).clear();
    }
}

/// Locks with names, which a session holds until it releases them or ends. Calls block their thread.
pub trait NamedLocks: Send + Sync + std::fmt::Debug {
    /// Takes a lock, once more if it is the session's already. `wait`: `None` is for ever. Answers whether it was got in time; `None` if
    /// `killed` came first.
    fn acquire(&self, name: &str, wait: Option<Duration>, killed: &AtomicBool) -> Result<Option<bool>>;
    /// Releases a lock, which may have been taken several times. `None` if nobody has it, `Some(false)` if somebody else.
    fn release(&self, name: &str) -> Result<Option<bool>>;
    /// Releases all of the session's; answers how often they had been taken.
    fn release_all(&self) -> Result<u64>;
    /// The connection that has it.
    fn holder(&self, name: &str) -> Result<Option<u64>>;
}

/// What some functions ask of the server around the session.
pub trait Server: Send + Sync + std::fmt::Debug {
    /// What a file of the server's holds, if the session may read it and it is no longer than `max_bytes`.
    fn file(&self, path: &str, max_bytes: u64) -> Option<Vec<u8>>;
    /// Whether there is a connection of this number.
    fn is_connected(&self, connection: u64) -> bool;
    /// A statement without its values.
    fn digest(&self, statement: &str) -> Result<([u8; 32], String)>;
    /// Accounts and the roles that they have, as a GraphML document.
    fn roles_graph(&self) -> String;
}

/// What a value that does not convert cleanly leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnBadValue {
    /// A warning, and the nearest value (SELECT; INSERT without strict mode; IGNORE).
    Warn,
    /// The statement fails (INSERT, UPDATE and DELETE in strict mode).
    Fail,
}

/// Everything an expression may look at besides its row. One per statement execution, shared by `Arc`.
#[derive(Debug)]
pub struct EvalContext {
    pub sql_mode: SqlMode,
    pub time_zone: TimeZone,
    /// The statement's start in microseconds since 1970 UTC: NOW() is the same all through a statement.
    pub now_micros: i64,
    /// Values of the `?` of a prepared statement or normalized text.
    pub params: Vec<Datum>,
    pub on_bad_value: OnBadValue,
    pub warnings: Arc<Warnings>,
    pub user_vars: Arc<UserVars>,
    pub connection: Arc<ConnectionInfo>,
    pub connection_collation: Collation,
    /// `character_set_client`: what the statement was written in.
    pub client_charset: Charset,
    /// LAST_INSERT_ID(): as the previous statement left it. LAST_INSERT_ID(expr) stores into it.
    pub last_insert_id: Arc<AtomicU64>,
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
    /// `block_encryption_mode`
    pub cipher_mode: CipherMode,
    pub killed: Arc<AtomicBool>,
    pub stage: Arc<Stage>,
    /// What results are charged to.
    pub memory: Arc<Memory>,
    /// State of RAND() with a constant seed and of UUID_SHORT(): a counter per statement.
    pub sequence: AtomicU64,
    /// A parameter's value became part of an expression, which therefore serves this execution only.
    pub param_embedded: AtomicBool,
    /// For GET_LOCK().
    pub named_locks: Option<Arc<dyn NamedLocks>>,
    /// `None` where there is no session: in a store.
    pub server: Option<Arc<dyn Server>>,
    /// What the client has sent along with the statement, by name.
    pub query_attributes: Arc<[(String, Datum)]>,
}

impl Default for EvalContext {
    fn default() -> EvalContext {
        EvalContext {
            sql_mode: SqlMode::DEFAULT,
            time_zone: TimeZone::utc(),
            now_micros: 0,
            params: Vec::new(),
            on_bad_value: OnBadValue::Warn,
            warnings: Arc::default(),
            user_vars: Arc::default(),
            connection: Arc::default(),
            connection_collation: Collation::DEFAULT,
            client_charset: Charset::Utf8mb4,
            last_insert_id: Arc::default(),
            found_rows: 0,
            row_count: -1,
            div_precision_increment: 4,
            group_concat_max_len: 1024,
            max_allowed_packet: 64 << 20,
            default_week_format: 0,
            time_names: Locale::english(),
            cipher_mode: CipherMode::default(),
            killed: Arc::default(),
            stage: Arc::default(),
            memory: Arc::default(),
            sequence: AtomicU64::new(0),
            param_embedded: AtomicBool::new(false),
            named_locks: None,
            server: None,
            query_attributes: Arc::default(),
        }
    }
}

impl EvalContext {
    /// Raises `error` as a warning.
    pub fn warn(&self, error: &Error) {
        self.warnings.push(Level::Warning, error.code(), error.to_string());
    }

    /// Raises `error` as a note.
    pub fn note(&self, error: &Error) {
        self.warnings.push(Level::Note, error.code(), error.to_string());
    }

    /// A value did not convert cleanly: an error in a strict DML statement, else a warning.
    pub fn bad_value(&self, error: Error) -> Result<()> {
        match self.on_bad_value {
            OnBadValue::Fail => Err(error),
            OnBadValue::Warn => {
                self.warn(&error);
                Ok(())
            }
        }
    }

    /// A division by zero: NULL, with a warning or (in strict DML) an error when sql_mode says so.
    pub fn division_by_zero(&self) -> Result<()> {
        if self.sql_mode.contains(SqlMode::ERROR_FOR_DIVISION_BY_ZERO) {
            return self.bad_value(Error::DivisionByZero);
        }
        Ok(())
    }

    /// Fails when the statement was killed.
    pub fn check_killed(&self) -> Result<()> {
        if self.killed.load(Ordering::Relaxed) { Err(Error::Interrupted) } else { Ok(()) }
    }
}

impl EvalContext {
    /// A copy without the parameters and with its own warnings, for evaluating constants aside.
    #[must_use]
    pub fn for_folding(&self) -> EvalContext {
        EvalContext {
            sql_mode: self.sql_mode,
            time_zone: self.time_zone.clone(),
            now_micros: self.now_micros,
            params: Vec::new(),
            on_bad_value: self.on_bad_value,
            warnings: Arc::default(),
            user_vars: self.user_vars.clone(),
            connection: self.connection.clone(),
            connection_collation: self.connection_collation,
            client_charset: self.client_charset,
            last_insert_id: self.last_insert_id.clone(),
            found_rows: self.found_rows,
            row_count: self.row_count,
            div_precision_increment: self.div_precision_increment,
            group_concat_max_len: self.group_concat_max_len,
            max_allowed_packet: self.max_allowed_packet,
            default_week_format: self.default_week_format,
            time_names: self.time_names,
            cipher_mode: self.cipher_mode,
            killed: self.killed.clone(),
            stage: self.stage.clone(),
            memory: self.memory.clone(),
            sequence: AtomicU64::new(0),
            param_embedded: AtomicBool::new(false),
            named_locks: self.named_locks.clone(),
            server: self.server.clone(),
            query_attributes: self.query_attributes.clone(),
        }
    }
}
