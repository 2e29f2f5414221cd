//! System variables: their values, scopes and conversions, and the settings derived from them that every
//! statement reads.

pub mod definitions;
pub mod layers;
mod saved;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ahash::AHashMap;
use rutile_client::ReadFrom;
use rutile_error::{Error, Result};
use rutile_executor::context::IsolationLevel;
use rutile_parser::{NameCase, ParseOptions};
use rutile_planner::context::{FastPaths, PlanSettings, VariableScope};
use rutile_schema::model::engine;
use rutile_schema::model::variables::SYSTEM_TIME_ZONE;
use rutile_types::cipher::CipherMode;
use rutile_types::{Charset, Collation, Datum, FieldType, Locale, SqlMode, SystemZone, TimeZone};

use self::definitions::{Scopes, VARIABLES, Variable, VariableKind, find};

/// A variable's value.
#[derive(Debug, Clone, PartialEq)]
pub enum VariableValue {
    /// Used only by `CharsetOrNull` and `TextOrNull` variables.
    Null,
    /// ON or OFF.
    Bool(bool),
    /// A number.
    UInt(u64),
    /// A floating point number.
    Double(f64),
    /// A value of any other type.
    Text(Arc<str>),
}

impl VariableValue {
    /// Creates a text value.
    pub fn text(text: impl Into<Arc<str>>) -> VariableValue {
        VariableValue::Text(text.into())
    }

    /// Formats the value as in SHOW VARIABLES.
    pub fn show(&self) -> String {
        match self {
            VariableValue::Null => String::new(),
            VariableValue::Bool(on) => if *on { "ON" } else { "OFF" }.to_owned(),
            VariableValue::UInt(number) => number.to_string(),
            VariableValue::Double(number) => format!("{number:.6}"),
            VariableValue::Text(text) => text.to_string(),
        }
    }

    /// Returns the value and type that `SELECT @@x` produces.
    pub fn datum(&self) -> (Datum, FieldType) {
        let text = |text: &str| FieldType::varchar(text.chars().count() as u32, Collation::Utf8mb3GeneralCi);
        match self {
            VariableValue::Null => (Datum::Null, text("")),
            VariableValue::Bool(on) => (Datum::Int(i64::from(*on)), FieldType::bigint().with_flen(1)),
            VariableValue::UInt(number) => (Datum::UInt(*number), FieldType::bigint_unsigned()),
            VariableValue::Double(number) => (Datum::Double(*number), FieldType::double().with_decimals(6)),
            VariableValue::Text(value) => (Datum::String(value.to_string()), text(value)),
        }
    }

    /// Returns the value as an integer: the number of a `UInt`, 0 or 1 for a `Bool`, and 0 otherwise.
    pub fn as_u64(&self) -> u64 {
        match self {
            VariableValue::UInt(number) => *number,
            VariableValue::Bool(on) => u64::from(*on),
            VariableValue::Null | VariableValue::Double(_) | VariableValue::Text(_) => 0,
        }
    }

    /// Returns whether the value is ON.
    pub fn is_on(&self) -> bool {
        matches!(self, VariableValue::Bool(true))
    }

    /// Returns the text, or an empty string for other types.
    pub fn as_str(&self) -> &str {
        if let VariableValue::Text(text) = self { text } else { "" }
    }
}

/// Variable values that override the compiled-in defaults.
pub type VariableValues = AHashMap<&'static str, VariableValue>;

/// Looks up a variable by name.
///
/// # Errors
///
/// Fails with `UnknownVariable` (1193) if there is none.
pub fn lookup(name: &str) -> Result<&'static Variable> {
    find(name).ok_or_else(|| Error::UnknownVariable { name: name.to_owned() })
}

fn default_of(variable: &Variable) -> VariableValue {
    let text = variable.default;
    match variable.kind {
        VariableKind::Bool | VariableKind::FixedBool => VariableValue::Bool(matches!(text, "ON" | "YES")),
        VariableKind::UInt(..) => {
            VariableValue::UInt(text.parse().expect("default of a numeric variable is a number"))
        }
        VariableKind::Double(..) => {
            VariableValue::Double(text.parse().expect("default of a numeric variable is a number"))
        }
        VariableKind::CharsetOrNull | VariableKind::TextOrNull if text == "NULL" => VariableValue::Null,
        _ => VariableValue::text(text),
    }
}

/// Returns the variable's value in `values`, or its default.
pub fn value_in(values: &VariableValues, variable: &'static Variable) -> VariableValue {
    values.get(variable.name).cloned().unwrap_or_else(|| default_of(variable))
}

/// Returns the value in `values`, or the default, of a variable that is known to exist.
pub fn value_by_name(values: &VariableValues, name: &'static str) -> VariableValue {
    value_in(values, lookup(name).expect("variable is defined in the variable table"))
}

/// Returns the value of `system_time_zone` in `values`.
pub fn system_zone_in(values: &VariableValues) -> SystemZone {
    as_system_zone(&value_by_name(values, SYSTEM_TIME_ZONE))
}

fn as_system_zone(value: &VariableValue) -> SystemZone {
    SystemZone::parse(value.as_str()).expect("the value is the name of a parsed zone")
}

fn format_datum(datum: &Datum) -> String {
    match datum {
        Datum::Null => "NULL".to_owned(),
        Datum::Int(number) => number.to_string(),
        Datum::UInt(number) => number.to_string(),
        Datum::Double(number) => number.to_string(),
        Datum::Decimal(number) => number.to_string(),
        Datum::String(text) => text.clone(),
        Datum::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Datum::Time(time) => time.format_datetime(6),
        Datum::Duration(duration) => duration.format(6),
    }
}

/// Converts a SET value to the variable's type. `current` is the value being replaced. Out-of-range numbers
/// are clamped, which sets `truncated`.
///
/// # Errors
///
/// Fails if the value has the wrong type (1232), is invalid (1231) or unsupported (1235), or names an unknown
/// character set, collation, engine, locale or time zone.
pub fn coerce(
    variable: &'static Variable,
    current: &VariableValue,
    datum: &Datum,
    truncated: &mut bool,
) -> Result<VariableValue> {
    let wrong_value =
        || Error::WrongValueForVariable { name: variable.name.to_owned(), value: format_datum(datum) };
    let wrong_type = || Error::WrongTypeForVariable { name: variable.name.to_owned() };
    match variable.kind {
        VariableKind::Bool => as_bool(datum).map(VariableValue::Bool).ok_or_else(wrong_value),
        VariableKind::FixedBool => {
            let on = as_bool(datum).ok_or_else(wrong_value)?;
            require_default(variable, VariableValue::Bool(on))
        }
        VariableKind::FixedText => require_default(variable, VariableValue::text(format_datum(datum))),
        VariableKind::UInt(low, high) => {
            let number = match datum {
                Datum::UInt(number) => *number,
                Datum::Int(number) => u64::try_from(*number).unwrap_or_else(|_| {
                    *truncated = true;
                    low
                }),
                _ => return Err(wrong_type()),
            };
            *truncated |= number < low || number > high;
            Ok(VariableValue::UInt(number.clamp(low, high)))
        }
        VariableKind::Double(low, high) => {
            let number = match datum {
                Datum::UInt(number) => *number as f64,
                Datum::Int(number) => *number as f64,
                Datum::Double(number) => *number,
                Datum::Decimal(number) => number.to_f64(),
                _ => return Err(wrong_type()),
            };
            *truncated |= number < low || number > high;
            Ok(VariableValue::Double(number.clamp(low, high)))
        }
        VariableKind::Enum(words) => as_word(datum, words).map(VariableValue::text).ok_or_else(wrong_value),
        VariableKind::Set(words) => {
            as_word_set(datum, words).map(VariableValue::text).ok_or_else(wrong_value)
        }
        VariableKind::Text | VariableKind::TextOrNull => match datum {
            Datum::Null if variable.kind == VariableKind::TextOrNull => Ok(VariableValue::Null),
            Datum::Null if variable.name == "init_connect" => Ok(VariableValue::text("")),
            Datum::Null => Err(wrong_value()),
            _ if variable.name == "init_connect" && datum.as_bytes().is_none() => Err(wrong_type()),
            _ => {
                // Every session can have its own value. Only an administrator sets the global ones.
                const BYTES_MAX: usize = 64 << 10;
                let text = format_datum(datum);
                if text.len() > BYTES_MAX && variable.scopes != Scopes::Global {
                    let text = text.chars().take(64).collect();
                    return Err(Error::WrongStringLength { text, what: variable.name, max: BYTES_MAX });
                }
                Ok(VariableValue::text(text))
            }
        },
        VariableKind::Flags => with_flags(current.as_str(), variable.default, datum)
            .map(VariableValue::text)
            .ok_or_else(wrong_value),
        VariableKind::Charset | VariableKind::CharsetOrNull => match datum {
            Datum::Null if variable.kind == VariableKind::CharsetOrNull => Ok(VariableValue::Null),
            Datum::Null => Err(wrong_value()),
            _ => {
                let charset = as_charset(datum)?;
                if variable.name == "character_set_client" {
                    check_client_charset(charset)?;
                }
                Ok(VariableValue::text(charset.name()))
            }
        },
        VariableKind::Collation => match datum {
            Datum::Null => Err(wrong_value()),
            _ => {
                let collation = as_collation(datum)?;
                if variable.name == "default_collation_for_utf8mb4"
                    && ![Collation::DEFAULT, Collation::Utf8mb4GeneralCi].contains(&collation)
                {
                    return Err(Error::InvalidDefaultUtf8mb4Collation {
                        collation: collation.name().to_owned(),
                    });
                }
                Ok(VariableValue::text(collation.name()))
            }
        },
        VariableKind::Engine => match datum {
            Datum::String(name) => match engine::canonical_name(name) {
                Some(name) => Ok(VariableValue::text(name)),
                None => Err(Error::UnknownStorageEngine { engine: name.clone() }),
            },
            Datum::Null => Err(wrong_value()),
            _ => Err(wrong_type()),
        },
        VariableKind::SqlMode => {
            as_sql_mode(datum).map(|mode| VariableValue::text(mode.to_string())).ok_or_else(wrong_value)
        }
        VariableKind::Locale => {
            let locale = match datum {
                Datum::Int(number) => usize::try_from(*number).ok().and_then(Locale::from_id),
                other => Locale::find(&format_datum(other)),
            };
            let unknown = || Error::UnknownLocale { locale: format_datum(datum) };
            locale.map(|locale| VariableValue::text(locale.name)).ok_or_else(unknown)
        }
        VariableKind::TimeZone => {
            Ok(VariableValue::text(TimeZone::resolve(&format_datum(datum), &SystemZone::UTC)?.name()))
        }
        VariableKind::SystemZone => {
            Ok(VariableValue::text(SystemZone::parse(&format_datum(datum))?.to_string()))
        }
        VariableKind::Isolation => {
            const LEVELS: &[&str] =
                &["READ-UNCOMMITTED", "READ-COMMITTED", "REPEATABLE-READ", "SERIALIZABLE"];
            as_word(datum, LEVELS).map(VariableValue::text).ok_or_else(wrong_value)
        }
    }
}

fn require_default(variable: &'static Variable, value: VariableValue) -> Result<VariableValue> {
    let default = default_of(variable);
    let same = value.show().eq_ignore_ascii_case(&default.show());
    if same {
        Ok(default)
    } else {
        Err(Error::not_supported(format!("SET {} = {}", variable.name, value.show())))
    }
}

fn as_bool(datum: &Datum) -> Option<bool> {
    match datum {
        Datum::Int(0) | Datum::UInt(0) => Some(false),
        Datum::Int(1) | Datum::UInt(1) => Some(true),
        Datum::String(text) if ["ON", "TRUE", "1"].iter().any(|w| w.eq_ignore_ascii_case(text)) => Some(true),
        Datum::String(text) if ["OFF", "FALSE", "0"].iter().any(|w| w.eq_ignore_ascii_case(text)) => {
            Some(false)
        }
        _ => None,
    }
}

/// Returns the words selected by a list or bit mask, in definition order. Returns `None` if none is selected
/// or one is unknown.
fn as_word_set(datum: &Datum, words: &'static [&'static str]) -> Option<String> {
    let bits = match datum {
        Datum::String(text) => text.split(',').try_fold(0, |bits, word| {
            let index = words.iter().position(|candidate| candidate.eq_ignore_ascii_case(word.trim()))?;
            Some(bits | 1u64 << index)
        })?,
        other => u64::try_from(other.as_i64()?).ok()?,
    };
    let named = words.iter().enumerate().filter(|(index, _)| bits >> index & 1 == 1).map(|(_, word)| *word);
    (bits != 0 && bits >> words.len() == 0).then(|| named.collect::<Vec<_>>().join(","))
}

fn as_word(datum: &Datum, words: &'static [&'static str]) -> Option<&'static str> {
    match datum {
        Datum::Int(number) => usize::try_from(*number).ok().and_then(|index| words.get(index).copied()),
        Datum::UInt(number) => usize::try_from(*number).ok().and_then(|index| words.get(index).copied()),
        Datum::String(text) => words.iter().copied().find(|word| word.eq_ignore_ascii_case(text)),
        _ => None,
    }
}

/// Returns the switches after a SET that names some of them or gives all of them as a bit mask.
fn with_flags(current: &str, defaults: &str, datum: &Datum) -> Option<String> {
    let parse = |text: &'_ str| -> Vec<(String, bool)> {
        let flags = text.split(',').filter_map(|flag| flag.split_once('='));
        flags.map(|(name, state)| (name.to_owned(), state == "on")).collect()
    };
    let defaults = parse(defaults);
    let mut flags = parse(current);
    match datum {
        Datum::String(text) => {
            for word in text.split(',').map(str::trim).filter(|word| !word.is_empty()) {
                if word.eq_ignore_ascii_case("default") {
                    flags.clone_from(&defaults);
                    continue;
                }
                let (name, state) = word.split_once('=')?;
                let index = flags.iter().position(|(flag, _)| flag.eq_ignore_ascii_case(name.trim()))?;
                flags[index].1 = match state.trim().to_ascii_lowercase().as_str() {
                    "on" => true,
                    "off" => false,
                    "default" => defaults[index].1,
                    _ => return None,
                };
            }
        }
        Datum::Int(_) | Datum::UInt(_) => {
            let bits = if let Datum::UInt(bits) = datum { *bits } else { datum.as_i64()? as u64 };
            if bits >> flags.len() != 0 {
                return None;
            }
            flags.iter_mut().enumerate().for_each(|(bit, flag)| flag.1 = bits >> bit & 1 == 1);
        }
        _ => return None,
    }
    let format_flag = |(name, on): &(String, bool)| format!("{name}={}", if *on { "on" } else { "off" });
    Some(flags.iter().map(format_flag).collect::<Vec<_>>().join(","))
}

/// Checks that a character set can be the client character set. Those without single-byte characters cannot.
///
/// # Errors
///
/// Fails with `WrongValueForVariable` (1231) otherwise.
pub fn check_client_charset(charset: Charset) -> Result<()> {
    if charset.char_bytes_min() == 1 {
        return Ok(());
    }
    let name = "character_set_client".to_owned();
    let value = charset.name().to_owned();
    Err(Error::WrongValueForVariable { name, value })
}

fn as_charset(datum: &Datum) -> Result<Charset> {
    match datum {
        Datum::Int(id) => collation_from_id(*id).map(Collation::charset),
        _ => Charset::from_name(&format_datum(datum)),
    }
}

fn as_collation(datum: &Datum) -> Result<Collation> {
    match datum {
        Datum::Int(id) => collation_from_id(*id),
        _ => Collation::from_name(&format_datum(datum)),
    }
}

fn collation_from_id(id: i64) -> Result<Collation> {
    let collation = u16::try_from(id).ok().and_then(Collation::from_id);
    collation.ok_or_else(|| Error::UnknownCollation { collation: id.to_string() })
}

fn as_sql_mode(datum: &Datum) -> Option<SqlMode> {
    match datum {
        Datum::Int(bits) => Some(SqlMode(u64::try_from(*bits).ok()?)),
        Datum::UInt(bits) => Some(SqlMode(*bits)),
        Datum::String(text) => SqlMode::parse(text).ok(),
        _ => None,
    }
}

/// The variables of one session, layered over a snapshot of the globals from when it started.
#[derive(Debug, Clone)]
pub struct SessionVariables {
    globals: Arc<VariableValues>,
    overrides: VariableValues,
    /// Is unique in the process to these values and their copies.
    revision: u64,
    /// Decoded settings that statements read.
    pub derived: Arc<SessionSettings>,
}

/// Decoded values of the session variables that statements read. A cached plan is used only under equal
/// settings.
#[derive(Debug, Clone, PartialEq)]
pub struct SessionSettings {
    /// Settings that affect planning.
    pub plan: Arc<PlanSettings>,
    /// `sql_mode`
    pub sql_mode: SqlMode,
    /// The parts of `sql_mode` that affect parsing.
    pub parse: ParseOptions,
    /// `time_zone`
    pub time_zone: TimeZone,
    /// `system_time_zone`
    pub system_zone: SystemZone,
    /// `timestamp` in microseconds, if it was set.
    pub timestamp_micros: Option<i64>,
    /// `autocommit`
    pub autocommit: bool,
    /// `transaction_isolation`
    pub isolation: IsolationLevel,
    /// `transaction_read_only`
    pub read_only: bool,
    /// `rutile_txn_mode` is optimistic.
    pub optimistic: bool,
    /// `rutile_coprocessor`
    pub coprocessor: bool,
    /// `rutile_proxy_permits`
    pub proxy_permits: bool,
    /// `rutile_result_cache`
    pub result_cache: bool,
    /// `rutile_scan_concurrency`
    pub scan_concurrency: usize,
    /// `rutile_executor_concurrency`
    pub executor_concurrency: usize,
    /// `mhnsw_ef_search`
    pub vector_search_effort: usize,
    /// `rutile_mem_quota_query`
    pub memory_quota_bytes: usize,
    /// `cte_max_recursion_depth`
    pub recursion_depth_max: u64,
    /// `rutile_replica_read`
    pub read_from: ReadFrom,
    /// `rutile_read_staleness`; 0 disables stale reads.
    pub read_staleness_s: u64,
    /// `character_set_client`
    pub client_charset: Charset,
    /// `collation_connection`
    pub connection_collation: Collation,
    /// `default_collation_for_utf8mb4`
    pub utf8mb4_collation: Collation,
    /// `character_set_results` and the collation id for column definitions. `None` disables conversion.
    pub results: Option<(Charset, u16)>,
    /// `max_execution_time`; 0 means no limit.
    pub max_execution_ms: u64,
    /// `max_allowed_packet`
    pub max_allowed_packet: u64,
    /// `group_concat_max_len`
    pub group_concat_max_len: u64,
    /// `max_points_in_geometry`
    pub max_points_in_geometry: u32,
    /// `div_precision_increment`
    pub div_precision_increment: u8,
    /// `default_week_format`
    pub default_week_format: u8,
    /// `explicit_defaults_for_timestamp`
    pub explicit_defaults_for_timestamp: bool,
    /// `block_encryption_mode`
    pub cipher_mode: CipherMode,
    /// `max_error_count`
    pub max_error_count: usize,
    /// `sql_notes`
    pub notes: bool,
    /// `innodb_lock_wait_timeout`
    pub lock_wait_timeout_ms: u64,
    /// `lock_wait_timeout`
    pub table_wait_timeout_ms: u64,
    /// `auto_increment_increment`, `auto_increment_offset`
    pub auto_increment: (u64, u64),
    /// `insert_id`
    pub insert_id: u64,
    /// `foreign_key_checks`
    pub foreign_key_checks: bool,
    /// `unique_checks`
    pub unique_checks: bool,
    /// `sql_log_bin`
    pub log_bin: bool,
    /// `rutile_triggers`
    pub fires_triggers: bool,
    /// `wait_timeout`
    pub wait_timeout_s: u64,
    /// `rutile_idle_transaction_timeout`
    pub idle_transaction_timeout_s: u64,
    /// `net_read_timeout`
    pub read_timeout_s: u64,
    /// `net_write_timeout`
    pub write_timeout_s: u64,
    /// `completion_type`: CHAIN or RELEASE.
    pub completion: (bool, bool),
    /// `rutile_text_plan_cache`
    pub non_prepared_plan_cache: bool,
    /// `optimizer_trace` is enabled.
    pub traces_plans: bool,
    /// The optimizer trace is written without line breaks.
    pub traces_in_one_line: bool,
    /// `rutile_keep_plans`
    pub plan_baselines: bool,
    /// `long_query_time`
    pub long_query_micros: u64,
    /// `min_examined_row_limit`
    pub min_examined_rows: u64,
    /// `session_track_schema`
    pub track_schema: bool,
    /// `session_track_state_change`
    pub track_state_change: bool,
    /// `session_track_transaction_info`
    pub track_transaction: TrackTransaction,
    /// `session_track_system_variables`
    pub track_variables: Arc<str>,
}

impl SessionVariables {
    /// Creates the variables of a new session.
    pub fn new(globals: Arc<VariableValues>) -> SessionVariables {
        let derived = Arc::new(derive_settings(&|name| value_by_name(&globals, name)));
        SessionVariables { globals, overrides: VariableValues::default(), revision: new_revision(), derived }
    }

    /// Returns whether `other` is a copy of these variables, and neither has changed since.
    pub fn is_same_revision(&self, other: &SessionVariables) -> bool {
        self.revision == other.revision
    }

    /// Returns the values that the session has assigned, unless it has inherited the same.
    pub fn assigned(&self) -> impl Iterator<Item = (&'static str, &VariableValue)> {
        let assigned = self.overrides.iter().map(|(name, value)| (*name, value));
        assigned.filter(|(name, value)| value_by_name(&self.globals, name) != **value)
    }

    /// Returns the session value, or the global value from when the session started.
    pub fn get(&self, variable: &'static Variable) -> VariableValue {
        self.overrides.get(variable.name).cloned().unwrap_or_else(|| value_in(&self.globals, variable))
    }

    /// Returns the value of a variable that is known to exist.
    pub fn get_by_name(&self, name: &'static str) -> VariableValue {
        self.get(lookup(name).expect("variable is defined in the variable table"))
    }

    /// Sets several values, then recomputes the derived settings.
    pub fn set(&mut self, values: impl IntoIterator<Item = (&'static str, VariableValue)>) {
        self.overrides.extend(values);
        self.revision = new_revision();
        self.derived = Arc::new(derive_settings(&|name| self.get_by_name(name)));
    }

    /// Adopts the `system_time_zone` of `globals`. Unlike other settings, it changes in open sessions too.
    pub fn follow_system_zone(&mut self, globals: &VariableValues) {
        let zone = value_by_name(globals, SYSTEM_TIME_ZONE);
        if zone != self.get_by_name(SYSTEM_TIME_ZONE) {
            self.set([(SYSTEM_TIME_ZONE, zone)]);
        }
    }

    /// Like [`SessionVariables::set`], with the settings that an earlier call derived from the same values.
    pub fn set_derived(
        &mut self,
        values: impl IntoIterator<Item = (&'static str, VariableValue)>,
        derived: Arc<SessionSettings>,
    ) {
        self.overrides.extend(values);
        self.revision = new_revision();
        self.derived = derived;
    }

    /// Returns the value for `SET x = DEFAULT`: the global value if the variable has one.
    pub fn default_value(&self, variable: &'static Variable, globals: &VariableValues) -> VariableValue {
        match variable.scopes {
            Scopes::Both => value_in(globals, variable),
            Scopes::Global | Scopes::Session => default_of(variable),
        }
    }
}

fn new_revision() -> u64 {
    static REVISIONS: AtomicU64 = AtomicU64::new(0);
    REVISIONS.fetch_add(1, Ordering::Relaxed)
}

/// Maps a legacy variable alias to its current name.
pub fn canonical_name(name: &'static str) -> &'static str {
    match name {
        "tx_isolation" => "transaction_isolation",
        "tx_read_only" => "transaction_read_only",
        _ => name,
    }
}

/// Returns the assignment together with those of the variables that change with it.
pub fn with_dependents(name: &'static str, value: VariableValue) -> Vec<(&'static str, VariableValue)> {
    let collation_of =
        |value: &VariableValue| Charset::from_name(value.as_str()).map(Charset::default_collation);
    let charset_of = |value: &VariableValue| Collation::from_name(value.as_str()).map(Collation::charset);
    let mut values = vec![(name, value.clone())];
    match name {
        "transaction_isolation" => values.push(("tx_isolation", value)),
        "tx_isolation" => values.push(("transaction_isolation", value)),
        "transaction_read_only" => values.push(("tx_read_only", value)),
        "tx_read_only" => values.push(("transaction_read_only", value)),
        "max_join_size" => {
            values.push(("sql_big_selects", VariableValue::Bool(value.as_u64() == u64::MAX)));
        }
        "character_set_connection" => {
            values.extend(
                collation_of(&value).map(|c| ("collation_connection", VariableValue::text(c.name()))),
            );
        }
        "collation_connection" => {
            values.extend(
                charset_of(&value).map(|c| ("character_set_connection", VariableValue::text(c.name()))),
            );
        }
        "character_set_server" => {
            values.extend(collation_of(&value).map(|c| ("collation_server", VariableValue::text(c.name()))));
        }
        "collation_server" => {
            values
                .extend(charset_of(&value).map(|c| ("character_set_server", VariableValue::text(c.name()))));
        }
        _ => {}
    }
    values
}

fn derive_settings(get: &dyn Fn(&'static str) -> VariableValue) -> SessionSettings {
    let sql_mode = SqlMode::parse(get("sql_mode").as_str()).unwrap_or(SqlMode::DEFAULT);
    let charset = |name| Charset::from_name(get(name).as_str()).unwrap_or(Charset::Utf8mb4);
    let results = match get("character_set_results") {
        VariableValue::Null => None,
        value => Charset::from_name(value.as_str()).ok().filter(|charset| *charset != Charset::Binary),
    };
    let timestamp = match get("timestamp") {
        // Rounding never reaches the next second.
        VariableValue::Double(seconds) if seconds > 0.0 => {
            Some(seconds as i64 * 1_000_000 + ((seconds.fract() * 1e6).round() as i64).min(999_999))
        }
        _ => None,
    };
    let number = |name| get(name).as_u64();
    let name_case = NameCase::try_from(number("lower_case_table_names")).unwrap_or_default();
    let completion = get("completion_type");
    let connection_collation =
        Collation::from_name(get("collation_connection").as_str()).unwrap_or(Collation::DEFAULT);
    let system_zone = as_system_zone(&get("system_time_zone"));
    let time_zone = TimeZone::resolve(get("time_zone").as_str(), &system_zone)
        .unwrap_or_else(|_| TimeZone::system(&system_zone));
    let plan = PlanSettings {
        sql_mode,
        collation: connection_collation,
        time_zone: time_zone.clone(),
        div_precision_increment: number("div_precision_increment") as u8,
        default_week_format: number("default_week_format") as u8,
        time_names: Locale::find(get("lc_time_names").as_str()).unwrap_or(Locale::english()),
        select_limit_rows: number("sql_select_limit"),
        join_rows_max: (!get("sql_big_selects").is_on()).then(|| number("max_join_size")),
        safe_updates: get("sql_safe_updates").is_on(),
        updatable_views_with_limit: get("updatable_views_with_limit").as_str() == "YES",
        auto_is_null: get("sql_auto_is_null").is_on(),
        fast_paths: FastPaths::parse(get("rutile_fast_paths").as_str()),
    };
    SessionSettings {
        plan: Arc::new(plan),
        sql_mode,
        parse: ParseOptions::from_sql_mode(sql_mode)
            .with_name_case(name_case)
            .with_source_version(number("rutile_source_version") as u32),
        time_zone,
        system_zone,
        timestamp_micros: timestamp,
        autocommit: get("autocommit").is_on(),
        isolation: match get("transaction_isolation").as_str() {
            "READ-COMMITTED" | "READ-UNCOMMITTED" => IsolationLevel::ReadCommitted,
            "SERIALIZABLE" => IsolationLevel::Serializable,
            _ => IsolationLevel::RepeatableRead,
        },
        read_only: get("transaction_read_only").is_on(),
        optimistic: get("rutile_txn_mode").as_str() == "optimistic",
        coprocessor: get("rutile_coprocessor").is_on(),
        proxy_permits: get("rutile_proxy_permits").is_on(),
        result_cache: get("rutile_result_cache").is_on(),
        scan_concurrency: number("rutile_scan_concurrency") as usize,
        executor_concurrency: number("rutile_executor_concurrency") as usize,
        vector_search_effort: number("mhnsw_ef_search") as usize,
        memory_quota_bytes: number("rutile_mem_quota_query") as usize,
        recursion_depth_max: number("cte_max_recursion_depth"),
        read_from: match get("rutile_replica_read").as_str() {
            "local" => ReadFrom::Local,
            "follower" => ReadFrom::Follower,
            "leader-and-follower" => ReadFrom::Any,
            _ => ReadFrom::Leader,
        },
        read_staleness_s: number("rutile_read_staleness"),
        client_charset: charset("character_set_client"),
        connection_collation,
        utf8mb4_collation: Collation::from_name(get("default_collation_for_utf8mb4").as_str())
            .unwrap_or(Collation::DEFAULT),
        results: results.map(|charset| (charset, charset.default_collation().id())),
        max_execution_ms: number("max_execution_time"),
        max_allowed_packet: number("max_allowed_packet"),
        group_concat_max_len: number("group_concat_max_len"),
        max_points_in_geometry: number("max_points_in_geometry") as u32,
        div_precision_increment: number("div_precision_increment") as u8,
        default_week_format: number("default_week_format") as u8,
        max_error_count: number("max_error_count") as usize,
        notes: get("sql_notes").is_on(),
        lock_wait_timeout_ms: number("innodb_lock_wait_timeout").saturating_mul(1000),
        table_wait_timeout_ms: number("lock_wait_timeout").saturating_mul(1000),
        auto_increment: (number("auto_increment_increment"), number("auto_increment_offset")),
        insert_id: number("insert_id"),
        foreign_key_checks: get("foreign_key_checks").is_on(),
        unique_checks: get("unique_checks").is_on(),
        log_bin: get("sql_log_bin").is_on(),
        fires_triggers: get("rutile_triggers").is_on(),
        explicit_defaults_for_timestamp: get("explicit_defaults_for_timestamp").is_on(),
        cipher_mode: CipherMode::parse(get("block_encryption_mode").as_str()).unwrap_or_default(),
        non_prepared_plan_cache: get("rutile_text_plan_cache").is_on(),
        wait_timeout_s: number("wait_timeout"),
        idle_transaction_timeout_s: number("rutile_idle_transaction_timeout"),
        read_timeout_s: number("net_read_timeout"),
        write_timeout_s: number("net_write_timeout"),
        completion: (completion.as_str() == "CHAIN", completion.as_str() == "RELEASE"),
        traces_plans: get("optimizer_trace").as_str().contains("enabled=on"),
        traces_in_one_line: get("optimizer_trace").as_str().contains("one_line=on"),
        plan_baselines: get("rutile_keep_plans").is_on(),
        long_query_micros: match get("long_query_time") {
            VariableValue::Double(seconds) => (seconds * 1e6) as u64,
            other => other.as_u64() * 1_000_000,
        },
        min_examined_rows: number("min_examined_row_limit"),
        track_schema: get("session_track_schema").is_on(),
        track_state_change: get("session_track_state_change").is_on(),
        track_transaction: match get("session_track_transaction_info").as_str() {
            "STATE" => TrackTransaction::State,
            "CHARACTERISTICS" => TrackTransaction::Characteristics,
            _ => TrackTransaction::Off,
        },
        track_variables: get("session_track_system_variables").as_str().into(),
    }
}

/// Lists all variables of a scope by name, formatted as in SHOW VARIABLES.
pub fn list(scope: VariableScope, get: impl Fn(&'static Variable) -> VariableValue) -> Vec<(String, String)> {
    let in_scope =
        |variable: &&Variable| scope == VariableScope::Session || variable.scopes != Scopes::Session;
    VARIABLES
        .iter()
        .filter(in_scope)
        .map(|variable| (variable.name.to_owned(), get(variable).show()))
        .collect()
}

/// Value of `session_track_transaction_info`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrackTransaction {
    Off,
    State,
    /// Also reports the statements that would restart the transaction on another connection.
    Characteristics,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(name: &str, datum: Datum) -> Result<VariableValue> {
        let variable = lookup(name).unwrap();
        coerce(variable, &default_of(variable), &datum, &mut false)
    }

    #[test]
    fn names_are_unique_and_defaults_match_their_types() {
        let names: Vec<_> = VARIABLES.iter().map(|variable| variable.name).collect();
        let mut sorted = names.clone();
        sorted.sort_unstable();
        sorted.dedup();
        assert_eq!(names.len(), sorted.len());
        for name in names {
            assert_eq!(find(&name.to_ascii_uppercase()).map(|variable| variable.name), Some(name));
        }
        VARIABLES.iter().for_each(|variable| drop(default_of(variable)));
        let variables = SessionVariables::new(Arc::default());
        assert!(variables.derived.autocommit);
        assert_eq!(variables.derived.sql_mode, SqlMode::DEFAULT);
    }

    #[test]
    fn values_are_converted_or_rejected_like_mysql() {
        assert_eq!(set("autocommit", Datum::from("off")), Ok(VariableValue::Bool(false)));
        assert_eq!(set("autocommit", Datum::Int(2)).unwrap_err().code(), 1231);
        assert_eq!(set("max_error_count", Datum::from("x")).unwrap_err().code(), 1232);
        let mut truncated = false;
        let variable = lookup("div_precision_increment").unwrap();
        let value = coerce(variable, &VariableValue::Null, &Datum::Int(99), &mut truncated);
        assert_eq!((value, truncated), (Ok(VariableValue::UInt(30)), true));
        assert_eq!(set("sql_mode", Datum::from("nonsense")).unwrap_err().code(), 1231);
        assert_eq!(set("character_set_client", Datum::from("klingon")).unwrap_err().code(), 1115);
        assert_eq!(
            set("transaction_isolation", Datum::from("read-committed")),
            Ok(VariableValue::text("READ-COMMITTED"))
        );
        assert_eq!(set("innodb_deadlock_detect", Datum::Int(1)), Ok(VariableValue::Bool(true)));
        assert_eq!(set("innodb_deadlock_detect", Datum::Int(0)).unwrap_err().code(), 1235);
        let trace = |value| set("optimizer_trace", value).map(|set| set.show());
        assert_eq!(trace(Datum::from("ENABLED=on")).unwrap(), "enabled=on,one_line=off");
        assert_eq!(trace(Datum::from("one_line=on,default")).unwrap(), "enabled=off,one_line=off");
        assert_eq!(trace(Datum::Int(3)).unwrap(), "enabled=on,one_line=on");
        assert_eq!(trace(Datum::from("enabled=1")).unwrap_err().code(), 1231);
        assert_eq!(lookup("no_such_thing").unwrap_err().code(), 1193);
    }
}
