//! SHOW statements for procedures, functions, triggers and events.

use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_catalog::display::programs::create;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables::{opt_string, programs, string};
use rutile_parser::ast::{ObjectName, ProgramKind};
use rutile_schema::model::StoredProgram;
use rutile_types::{Datum, FieldType, SqlMode, TimeZone};

use super::tables::shown_charset;
use super::{ShowResult, resolve_database};

/// The last columns of every listing, in the notation of [`listing`].
const CREATION_CONTEXT: &str =
    "character_set_client collation_connection Database~Collation=DATABASE_COLLATION";

/// Builds the result of SHOW PROCEDURE STATUS or SHOW FUNCTION STATUS.
///
/// # Errors
///
/// Fails if the result exceeds the memory quota.
pub fn routine_status(kind: ProgramKind, ctx: &StatementContext) -> Result<ShowResult> {
    let columns = "Db=ROUTINE_SCHEMA Name=ROUTINE_NAME Type=ROUTINE_TYPE Language=EXTERNAL_LANGUAGE Definer \
                   Modified=LAST_ALTERED Created Security_type Comment=ROUTINE_COMMENT";
    let databases: Vec<_> = ctx.schema.databases().map(|entry| Arc::clone(&entry.info)).collect();
    listing(
        "ROUTINES",
        &programs::routines(&databases, false, ctx)?,
        ("ROUTINE_TYPE", kind.name()),
        columns,
        ctx,
    )
}

/// Builds the result of SHOW TRIGGERS.
///
/// # Errors
///
/// Fails if the database does not exist or none is selected.
pub fn triggers(database: Option<&String>, ctx: &StatementContext) -> Result<ShowResult> {
    let database = resolve_database(database, ctx)?;
    let columns = "Trigger=TRIGGER_NAME Event=EVENT_MANIPULATION Table=EVENT_OBJECT_TABLE \
                   Statement=ACTION_STATEMENT Timing=ACTION_TIMING Created sql_mode Definer";
    let entry = ctx.schema.database(&database).ok_or_else(|| Error::BadDb { db: database.clone() })?;
    let rows = programs::triggers(entry.tables.values().map(|table| (&*entry.info, &**table)), ctx)?;
    listing("TRIGGERS", &rows, ("TRIGGER_SCHEMA", &database), columns, ctx)
}

/// Builds the result of SHOW EVENTS, which is empty for a database that does not exist.
///
/// # Errors
///
/// Fails if no database is selected or the metadata cannot be read.
pub async fn events(database: Option<&String>, ctx: &StatementContext) -> Result<ShowResult> {
    let database = match resolve_database(database, ctx) {
        Err(Error::BadDb { .. }) => String::new(),
        resolved => resolved?,
    };
    let columns = "Db=EVENT_SCHEMA Name=EVENT_NAME Definer Time~zone=TIME_ZONE Type=EVENT_TYPE \
                   Execute~at=EXECUTE_AT Interval~value=INTERVAL_VALUE Interval~field=INTERVAL_FIELD Starts Ends \
                   Status Originator";
    let info = ctx.schema.database(&database).map(|entry| Arc::clone(&entry.info));
    let rows = programs::events(info.as_slice(), false, ctx).await?;
    listing("EVENTS", &rows, ("EVENT_SCHEMA", &database), columns, ctx)
}

/// Selects from the rows of an `information_schema` table those that have `value` in the column `key`.
/// `columns` lists the result's columns as `title[=source]`. A `~` in a title stands for a space.
fn listing(
    table: &str,
    rows: &[Vec<Datum>],
    (key, value): (&str, &str),
    columns: &str,
    ctx: &StatementContext,
) -> Result<ShowResult> {
    let missing = || Error::internal(format!("information_schema.{table} lacks a column of SHOW"));
    let sources = &ctx.schema.permanent("information_schema", table).ok_or_else(missing)?.columns;
    let offset_of = |name: &str| {
        sources.iter().position(|column| column.name.eq_ignore_ascii_case(name)).ok_or_else(missing)
    };
    let mut offsets = Vec::new();
    let mut titled = Vec::new();
    for word in columns.split(' ').chain(CREATION_CONTEXT.split(' ')) {
        let (title, source) = word.split_once('=').unwrap_or((word, word));
        let offset = offset_of(source)?;
        offsets.push(offset);
        titled.push((title.replace('~', " "), sources[offset].ty.clone()));
    }
    let key = offset_of(key)?;
    let value = string(value);
    let selected = rows.iter().filter(|row| row[key] == value);
    // The result is a second copy of the texts, which lasts until the statement ends.
    ctx.memory
        .grow(2 * selected.clone().flatten().filter_map(Datum::as_bytes).map(<[u8]>::len).sum::<usize>())?;
    let rows = selected.map(|row| offsets.iter().map(|offset| row[*offset].clone()).collect()).collect();
    Ok(ShowResult { columns: titled, rows })
}

/// Builds the result of SHOW CREATE PROCEDURE, FUNCTION, TRIGGER or EVENT.
///
/// # Errors
///
/// Fails if the program does not exist or access is denied.
pub fn create_program(kind: ProgramKind, name: &ObjectName, ctx: &StatementContext) -> Result<ShowResult> {
    let database = ctx.database_of(name)?;
    match kind {
        ProgramKind::Trigger => create_trigger(database, &name.name, ctx),
        ProgramKind::Event => create_event(database, &name.name, ctx),
        ProgramKind::Procedure | ProgramKind::Function => create_routine(kind, database, &name.name, ctx),
    }
}

fn create_routine(
    kind: ProgramKind,
    database: &str,
    name: &str,
    ctx: &StatementContext,
) -> Result<ShowResult> {
    let access = ctx.environment.security_context();
    let (_, routine) = ctx
        .schema
        .program(database, kind, name)
        .filter(|(database, routine)| programs::can_see_routine(&access, &database.name, routine))
        .ok_or_else(|| Error::DoesNotExist { kind: kind.name(), name: name.into() })?;
    // A routine is quoted for its own `sql_mode`; a trigger or an event for that of the session.
    let text = programs::can_read_routine(&access, database, routine)
        .then(|| create(routine, "", SqlMode(routine.sql_mode), &ctx.eval.system_zone));
    let title = if kind == ProgramKind::Function { "Function" } else { "Procedure" };
    Ok(definition(routine, &format!("{title}:64 sql_mode Create~{title}"), None, text))
}

fn create_trigger(database: &str, name: &str, ctx: &StatementContext) -> Result<ShowResult> {
    let entry = ctx.schema.database(database).ok_or_else(|| Error::BadDb { db: database.into() })?;
    let name = name.to_lowercase();
    let (table, trigger) = entry
        .tables
        .values()
        .flat_map(|table| table.triggers.iter().map(move |trigger| (table, trigger)))
        .find(|(_, trigger)| trigger.name.to_lowercase() == name)
        .ok_or(Error::TrgDoesNotExist)?;
    if !ctx.environment.security_context().on_table(&entry.info.name, &table.name).has(Privileges::TRIGGER) {
        return Err(Error::SpecificAccessDenied { privilege: "TRIGGER".into() });
    }
    let text = create(trigger, &table.name, ctx.eval.sql_mode, &ctx.eval.system_zone);
    let mut result = definition(trigger, "Trigger:192 sql_mode SQL~Original~Statement", None, Some(text));
    result.columns.push(("Created".into(), FieldType::datetime(2)));
    result.rows[0].push(programs::trigger_created(trigger, &TimeZone::system(&ctx.eval.system_zone)));
    Ok(result)
}

fn create_event(database: &str, name: &str, ctx: &StatementContext) -> Result<ShowResult> {
    ctx.environment.security_context().check_database(Privileges::EVENT, database)?;
    let (_, program) = ctx
        .schema
        .program(database, ProgramKind::Event, name)
        .ok_or_else(|| Error::EventDoesNotExist { name: name.into() })?;
    let zone = program.event().map(|event| string(&event.time_zone));
    let text = create(program, "", ctx.eval.sql_mode, &ctx.eval.system_zone);
    Ok(definition(program, "Event:64 sql_mode time_zone:64 Create~Event", zone, Some(text)))
}

/// Builds the row of SHOW CREATE. `titles` are those of the columns up to the CREATE statement.
fn definition(
    program: &StoredProgram,
    titles: &str,
    zone: Option<Datum>,
    text: Option<String>,
) -> ShowResult {
    let mut result = ShowResult::empty(&format!(
        "{titles} character_set_client:32 collation_connection:32 Database~Collation:32"
    ));
    let mut row = vec![string(&program.name), programs::sql_mode(program)];
    row.extend(zone);
    let charset =
        shown_charset(text.as_deref().unwrap_or_default(), &program.client_charset, program.parse_options());
    result.columns[row.len()].1.collation = charset.default_collation();
    let [_, connection_collation, database_collation] = programs::creation_context(program);
    row.extend([opt_string(text), string(charset.name()), connection_collation, database_collation]);
    result.with_rows(vec![row])
}
