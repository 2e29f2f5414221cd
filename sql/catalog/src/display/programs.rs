//! SHOW CREATE PROCEDURE, FUNCTION, TRIGGER and EVENT, in MySQL's layout.

use std::fmt::Write;

use rutile_expr::types::{FieldType, Time};
use rutile_expr::{SqlMode, SystemZone, TimeZone};

use super::describe::{column_type, quote};
use crate::model::StoredProgram;
use crate::model::event::{EventInfo, EventStatus, Schedule};
use crate::model::program::{
    DataAccess, ProgramDetail, RoutineInfo, TriggerEvent, TriggerInfo, TriggerTiming,
};
use rutile_parser::ast::quote_name;

/// Returns the CREATE statement of a stored program. `table` is the table of a trigger and is ignored for
/// other programs. Names are quoted according to `quoting`.
pub fn create(program: &StoredProgram, table: &str, quoting: SqlMode, system_zone: &SystemZone) -> String {
    let name = |name: &str| match quoting.contains(SqlMode::ANSI_QUOTES) {
        true => format!("\"{}\"", name.replace('"', "\"\"")),
        false => quote_name(name),
    };
    let clauses = match &program.detail {
        ProgramDetail::Routine(routine) => {
            routine_clauses(routine, &program.comment, SqlMode(program.sql_mode))
        }
        ProgramDetail::Event(event) => {
            for_mode(event_clauses(event, &program.comment, system_zone), SqlMode(program.sql_mode))
        }
        ProgramDetail::Trigger(trigger) => {
            let (timing, event) = trigger_keywords(*trigger);
            format!(" {timing} {event} ON {} FOR EACH ROW ", name(table))
        }
    };
    let (user, host) = &program.definer;
    format!(
        "CREATE DEFINER={}@{} {} {}{clauses}{}",
        name(user),
        name(host),
        program.kind().name(),
        name(&program.name),
        program.body
    )
}

/// Returns the keywords of a trigger's timing and event.
pub fn trigger_keywords(trigger: TriggerInfo) -> (&'static str, &'static str) {
    let timing = match trigger.timing {
        TriggerTiming::Before => "BEFORE",
        TriggerTiming::After => "AFTER",
    };
    let event = match trigger.event {
        TriggerEvent::Insert => "INSERT",
        TriggerEvent::Update => "UPDATE",
        TriggerEvent::Delete => "DELETE",
    };
    (timing, event)
}

/// Converts Unix seconds to a datetime in the time zone of an event.
pub fn event_time(event: &EventInfo, unix_s: i64, system_zone: &SystemZone) -> Option<Time> {
    let zone = TimeZone::resolve(&event.time_zone, system_zone).unwrap_or_else(|_| TimeZone::utc());
    zone.from_unix_micros(unix_s.saturating_mul(1_000_000))
}

/// Returns the text between a routine's name and its body.
fn routine_clauses(routine: &RoutineInfo, comment: &str, mode: SqlMode) -> String {
    let mut sql = format!("({})", routine.parameter_text);
    if let Some(ty) = &routine.returns {
        let _ = write!(sql, " RETURNS {}", for_mode(return_type(ty), mode));
    }
    let comment_clause = format!("COMMENT {}", for_mode(quote(comment), mode));
    let characteristics = [
        (routine.data_access != DataAccess::ContainsSql, routine.data_access.name()),
        (routine.deterministic, "DETERMINISTIC"),
        (routine.by_invoker, "SQL SECURITY INVOKER"),
        (!comment.is_empty(), comment_clause.as_str()),
    ];
    for (_, text) in characteristics.into_iter().filter(|(applies, _)| *applies) {
        let _ = write!(sql, "\n    {text}");
    }
    sql + "\n"
}

/// Removes the escapes of [`quote`] from text that is parsed with `NO_BACKSLASH_ESCAPES`.
fn for_mode(sql: String, mode: SqlMode) -> String {
    if !mode.contains(SqlMode::NO_BACKSLASH_ESCAPES) {
        return sql;
    }
    let unescape = |part: &str| part.replace(r"\0", "\0").replace(r"\n", "\n").replace(r"\r", "\r");
    sql.split(r"\\").map(unescape).collect::<Vec<_>>().join(r"\")
}

fn return_type(ty: &FieldType) -> String {
    let mut sql = column_type(ty);
    if ty.has_charset() && !ty.is_binary_string() {
        let _ = write!(sql, " CHARSET {}", ty.collation.charset().name());
        if !ty.collation.is_default() {
            let _ = write!(sql, " COLLATE {}", ty.collation.name());
        }
    }
    sql
}

/// Returns the text between an event's name and its body.
fn event_clauses(event: &EventInfo, comment: &str, system_zone: &SystemZone) -> String {
    let time = |unix_s: i64| {
        event_time(event, unix_s, system_zone).map(|time| time.format_datetime(0)).unwrap_or_default()
    };
    let schedule = match &event.schedule {
        Schedule::At { time_s } => format!("AT '{}'", time(*time_s)),
        Schedule::Every { value, unit, starts_s, ends_s, .. } => {
            let ends = ends_s.map(|ends_s| format!(" ENDS '{}'", time(ends_s))).unwrap_or_default();
            format!("EVERY {value} {unit} STARTS '{}'{ends}", time(*starts_s))
        }
    };
    let completion = if event.preserve { "PRESERVE" } else { "NOT PRESERVE" };
    let status = match event.status {
        EventStatus::Enabled => "ENABLE",
        EventStatus::Disabled => "DISABLE",
        EventStatus::DisabledOnReplica => "DISABLE ON REPLICA",
    };
    let comment = if comment.is_empty() { String::new() } else { format!(" COMMENT {}", quote(comment)) };
    format!(" ON SCHEDULE {schedule} ON COMPLETION {completion} {status}{comment} DO ")
}
