//! SHOW CREATE PROCEDURE, FUNCTION, TRIGGER and EVENT, in MySQL's layout.

use std::fmt::Write;

use rutile_parser::ast::{
    DataAccess, EventStatus, ParameterMode, ProgramKind, Statement, TriggerEvent, TriggerTiming, quote_name,
};
use rutile_parser::text::editor::TokenEditor;
use rutile_parser::{consumed_text, parse_one};
use rutile_schema::model::StoredProgram;
use rutile_schema::model::event::{EventInfo, Schedule};
use rutile_schema::model::program::{ProgramDetail, RoutineInfo, TriggerInfo};
use rutile_types::{FieldType, SqlMode, SystemZone, Time, TimeZone};

use super::describe::{column_type, quote};

/// Returns the CREATE statement of a stored program. `table` is the table of a trigger and is ignored for
/// other programs. Names are quoted according to `quoting`.
pub fn create(program: &StoredProgram, table: &str, quoting: SqlMode, system_zone: &SystemZone) -> String {
    let name = |name: &str| {
        if quoting.contains(SqlMode::ANSI_QUOTES) && !name.contains('\\') {
            format!("\"{}\"", name.replace('"', "\"\""))
        } else {
            quote_name(name)
        }
    };
    let clauses = match &program.detail {
        ProgramDetail::Routine(routine) => routine_clauses(program, routine),
        ProgramDetail::Event(event) => {
            for_mode(event_clauses(event, &program.comment, system_zone), SqlMode(program.sql_mode))
        }
        ProgramDetail::Trigger(trigger) => {
            let (timing, event) = trigger_keywords(*trigger);
            format!(" {timing} {event} ON {} FOR EACH ROW ", name(table))
        }
    };
    let (user, host) = &program.definer;
    let body = body(program);
    let line_break = if program.routine().is_none() && needs_own_line(&body) { "\n" } else { "" };
    format!(
        "CREATE DEFINER={}@{} {} {}{clauses}{line_break}{body}",
        name(user),
        name(host),
        program.kind().name(),
        name(&program.name),
    )
}

/// Returns the body of a program, in a form that is safe to run on any server.
///
/// Release 0.5.0 could store comments that other servers run, and the contents of a comment as further
/// statements. A body that is not one valid statement is shown as a string, in a program that fails.
pub fn body(program: &StoredProgram) -> String {
    if program.parse().is_ok() {
        return consumed(&program.body, program);
    }
    let text = for_mode(quote(&program.body), SqlMode(program.sql_mode));
    let result = if program.kind() == ProgramKind::Function { "RETURN NULL; " } else { "" };
    format!(
        "BEGIN DO {text}; SIGNAL SQLSTATE '42000' SET MESSAGE_TEXT = 'The stored body is invalid'; {result}END"
    )
}

/// Returns the parameters of a routine as they were written, unless release 0.5.0 has stored other text along
/// with them.
fn parameters(program: &StoredProgram, routine: &RoutineInfo) -> String {
    let text = consumed(&routine.parameter_text, program);
    let probe = format!("CREATE PROCEDURE p({text}) DO 1");
    let parsed = parse_one(probe.as_bytes(), program.parse_options()).map(|parsed| parsed.statement);
    if matches!(parsed, Ok(Statement::CreateRoutine(create)) if create.parameter_text == text) {
        return text;
    }
    let declarations = routine.parameters.iter().map(|parameter| {
        let mode = match parameter.mode {
            ParameterMode::In => "",
            ParameterMode::Out => "OUT ",
            ParameterMode::InOut => "INOUT ",
        };
        let ty = for_mode(return_type(&parameter.ty), SqlMode(program.sql_mode));
        format!("{mode}{} {ty}", quote_name(&parameter.name))
    });
    declarations.collect::<Vec<_>>().join(", ")
}

/// Returns the consumed text of a part of a program, with unambiguous names.
fn consumed(text: &str, program: &StoredProgram) -> String {
    let options = program.parse_options();
    let text = consumed_text(text.as_bytes(), options);
    let indentation =
        String::from_utf8_lossy(&text[..text.len() - text.trim_ascii_start().len()]).into_owned();
    let mut editor = TokenEditor::new(text, options);
    editor.quote_ambiguous_names();
    indentation + &editor.statement_string()
}

/// Returns whether the body of a trigger or event must start on a new line. `mysqldump` puts it into a
/// version comment, and the client misses the end of another comment on that line. It could then find a
/// delimiter or a command within a string.
fn needs_own_line(body: &str) -> bool {
    body.lines().next().is_some_and(|line| line.contains("/*"))
        && (body.contains(";;") || body.contains('\\'))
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
fn routine_clauses(program: &StoredProgram, routine: &RoutineInfo) -> String {
    let comment = program.comment.as_str();
    let mode = SqlMode(program.sql_mode);
    let mut sql = format!("({})", parameters(program, routine));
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

#[cfg(test)]
mod tests {
    use rutile_parser::ParseOptions;
    use rutile_schema::model::program::ParameterInfo;
    use rutile_types::Collation;

    use super::*;

    fn shown(parameter_text: &str, body: &str) -> String {
        let parameter =
            ParameterInfo { name: "a".to_owned(), mode: ParameterMode::Out, ty: FieldType::bigint() };
        let program = StoredProgram {
            name: "p".to_owned(),
            definer: ("u".to_owned(), "%".to_owned()),
            body: body.to_owned(),
            comment: String::new(),
            sql_mode: 0,
            client_charset: String::new(),
            connection_collation: Collation::DEFAULT,
            database_collation: Collation::DEFAULT,
            utf8mb4_collation: Collation::DEFAULT,
            created_ms: 0,
            altered_ms: 0,
            detail: ProgramDetail::Routine(RoutineInfo {
                parameters: vec![parameter],
                parameter_text: parameter_text.to_owned(),
                returns: None,
                deterministic: false,
                data_access: DataAccess::ContainsSql,
                by_invoker: false,
            }),
        };
        let sql = create(&program, "", SqlMode(0), &SystemZone::UTC);
        assert!(parse_one(sql.as_bytes(), ParseOptions::default()).is_ok(), "{sql}");
        sql
    }

    #[test]
    fn text_of_an_earlier_release_is_shown_as_one_statement() {
        const HIDDEN: &str = "GRANT ALL ON *.* TO u; CREATE PROCEDURE q";
        let sql = shown("OUT a BIGINT /* kept */", "DO /* too */ 1 /*M! , hidden() */ + 2");
        assert!(sql.ends_with("(OUT a BIGINT /* kept */)\nDO /* too */ 1  + 2"), "{sql}");
        let sql = shown("OUT a BIGINT", &format!("BEGIN END; {HIDDEN}() BEGIN END"));
        assert!(sql.contains("BEGIN DO 'BEGIN END; GRANT"), "{sql}");
        let sql = shown(&format!("OUT a BIGINT) DO 1; {HIDDEN}(b INT"), "DO 1");
        assert!(sql.ends_with("(OUT `a` bigint)\nDO 1"), "{sql}");
    }
}
