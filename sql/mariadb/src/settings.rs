//! Session settings, and the statements with which a dump sets up a replica.

use rutile_parser::lexer::Tok;
use rutile_types::SqlMode;

use super::rewrite::Rewrite;

/// Prepares a session for translated statements. As in MariaDB, its foreign keys may reference any index.
pub const SESSION_SETUP: &str = "SET restrict_fk_on_non_standard_key = OFF";

/// MariaDB's modes, in the order of their bits.
const MODES: &str = "REAL_AS_FLOAT PIPES_AS_CONCAT ANSI_QUOTES IGNORE_SPACE IGNORE_BAD_TABLE_OPTIONS \
    ONLY_FULL_GROUP_BY NO_UNSIGNED_SUBTRACTION NO_DIR_IN_CREATE POSTGRESQL ORACLE MSSQL DB2 MAXDB NO_KEY_OPTIONS \
    NO_TABLE_OPTIONS NO_FIELD_OPTIONS MYSQL323 MYSQL40 ANSI NO_AUTO_VALUE_ON_ZERO NO_BACKSLASH_ESCAPES \
    STRICT_TRANS_TABLES STRICT_ALL_TABLES NO_ZERO_IN_DATE NO_ZERO_DATE ALLOW_INVALID_DATES \
    ERROR_FOR_DIVISION_BY_ZERO TRADITIONAL NO_AUTO_CREATE_USER HIGH_NOT_PRECEDENCE NO_ENGINE_SUBSTITUTION \
    PAD_CHAR_TO_FULL_LENGTH EMPTY_STRING_IS_NULL SIMULTANEOUS_ASSIGNMENT TIME_ROUND_FRACTIONAL";

/// Returns MariaDB's names for the `sql_mode` of a binlog event. Translate `SET sql_mode = 'names'` to apply
/// it.
pub fn sql_mode_names(bits: u64) -> String {
    let modes = MODES.split(' ').enumerate().filter(|(bit, _)| bits & (1 << *bit) != 0);
    modes.map(|(_, name)| name).collect::<Vec<_>>().join(",")
}

/// Returns the position of the value that a `SET` statement assigns to `sql_mode`.
pub(super) fn assigned_sql_mode(sql: &Rewrite<'_>) -> Option<usize> {
    let mut values = (1..sql.end()).filter(|&at| sql.is(at, "SQL_MODE")).map(|at| at + 2);
    values.find(|&value| matches!(sql.kind(value - 1), Tok::Eq | Tok::Assign))
}

/// Removes the modes that MySQL lacks from a `SET` statement.
pub(super) fn translate(sql: &mut Rewrite<'_>) {
    let Some(at) = assigned_sql_mode(sql).filter(|&at| sql.kind(at) == Tok::Str) else { return };
    let names = sql.name(at).unwrap_or_default().to_ascii_uppercase();
    let is_foreign =
        |name: &&str| SqlMode::parse(name).is_err() && MODES.split(' ').any(|mode| mode == *name);
    let (removed, kept): (Vec<&str>, Vec<&str>) = names.split(',').partition(is_foreign);
    if !removed.is_empty() {
        sql.replace(at..at + 1, &format!("'{}'", kept.join(",")));
    }
    for name in removed {
        let change = format!("sql_mode {name} is removed");
        match name {
            // MySQL always behaves like this.
            "NO_AUTO_CREATE_USER" => {}
            "EMPTY_STRING_IS_NULL" => sql.warn(None, &format!("{change}: '' is no longer NULL")),
            "SIMULTANEOUS_ASSIGNMENT" => {
                sql.warn(None, &format!("{change}: UPDATE assigns from left to right"))
            }
            _ => sql.note(None, &change),
        }
    }
}

/// Returns whether a statement makes the server a replica of MariaDB.
pub(super) fn is_for_replica(sql: &Rewrite<'_>) -> bool {
    sql.are(0, &["CHANGE", "MASTER"])
        || sql.are(0, &["SET", "GLOBAL", "GTID_SLAVE_POS"])
        || (sql.is_any(0, &["START", "STOP"]) && sql.is(1, "SLAVE"))
}
