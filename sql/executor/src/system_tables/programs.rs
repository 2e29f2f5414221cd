//! `information_schema.ROUTINES`, `PARAMETERS`, `TRIGGERS` and `EVENTS`. The SHOW statements for stored
//! programs list the same rows.

use std::sync::Arc;

use rutile_auth::{GlobalPrivilege as Global, Privileges, SecurityContext};
use rutile_base::Reservation;
use rutile_catalog::display::describe;
use rutile_catalog::display::programs::{body, event_time, trigger_keywords};
use rutile_catalog::meta::event_runs;
use rutile_error::Result;
use rutile_parser::ast::EventStatus;
use rutile_parser::ast::ParameterMode;
use rutile_schema::model::event::Schedule;
use rutile_schema::model::program::RoutineInfo;
use rutile_schema::model::{DatabaseInfo, ProgramKey, StoredProgram, TableInfo};
use rutile_types::{Datum, FieldType, SqlMode, TimeZone};

use super::{CATALOG, Row, datetime_from_ms, opt_string, string, uint, yes_no};
use crate::context::StatementContext;

/// Returns whether an account may read the body of a routine.
pub fn can_read_routine(access: &SecurityContext, database: &str, routine: &StoredProgram) -> bool {
    let (user, host) = &routine.definer;
    let is_definer = access.account.user == *user && access.account.host.eq_ignore_ascii_case(host);
    is_definer
        || access.global_on(database).has(Privileges::SELECT)
        || access.has_any_global(&[Global::SHOW_ROUTINE])
}

/// Returns whether a routine is visible to an account.
pub fn can_see_routine(access: &SecurityContext, database: &str, routine: &StoredProgram) -> bool {
    let one_of = Privileges::EXECUTE.or(Privileges::ALTER_ROUTINE).or(Privileges::CREATE_ROUTINE);
    let granted = access.on_database(database).or(access.on_routine(routine.kind(), database, &routine.name));
    granted.has_any(one_of) || can_read_routine(access, database, routine)
}

/// Returns the `sql_mode` of a program.
pub fn sql_mode(program: &StoredProgram) -> Datum {
    string(SqlMode(program.sql_mode).to_string())
}

/// Returns the client character set, connection collation and database collation of a program.
pub fn creation_context(program: &StoredProgram) -> [Datum; 3] {
    [program.client_charset.as_str(), program.connection_collation.name(), program.database_collation.name()]
        .map(string)
}

/// Returns the creation time of a trigger in `zone`, in hundredths of a second.
pub fn trigger_created(trigger: &StoredProgram, zone: &TimeZone) -> Datum {
    zone.from_unix_micros(trigger.created_ms / 10 * 10_000).into()
}

fn definer(program: &StoredProgram) -> Datum {
    string(format!("{}@{}", program.definer.0, program.definer.1))
}

/// Returns the procedures, functions and events of `databases`, each with its database.
fn programs_of<'a>(
    databases: &'a [Arc<DatabaseInfo>],
    ctx: &'a StatementContext,
) -> impl Iterator<Item = (&'a DatabaseInfo, &'a Arc<StoredProgram>)> {
    databases
        .iter()
        .flat_map(move |database| ctx.schema.programs(database.id).map(move |program| (&**database, program)))
}

/// Returns the routines of `databases` that are visible to the session, with the names of their databases.
fn visible_routines<'a>(
    databases: &'a [Arc<DatabaseInfo>],
    ctx: &'a StatementContext,
) -> impl Iterator<Item = (&'a str, &'a StoredProgram, &'a RoutineInfo)> {
    let access = ctx.environment.security_context();
    programs_of(databases, ctx)
        .filter_map(|(database, program)| Some((database.name.as_str(), &**program, program.routine()?)))
        .filter(move |(database, program, _)| can_see_routine(&access, database, program))
}

/// Returns the columns from `DATA_TYPE` to `DTD_IDENTIFIER`.
fn type_columns(ty: &FieldType) -> [Datum; 9] {
    let mut columns = super::tables::type_columns(ty);
    // Unlike a column, a BIT parameter has a scale.
    if describe::data_type(ty) == "bit" {
        let [_, _, _, _, scale, ..] = &mut columns;
        *scale = uint(0);
    }
    columns
}

/// Charges the texts of a program's row, and returns its body if `with_body` is set.
fn charged_body(
    program: &StoredProgram,
    with_body: bool,
    reservation: &mut Reservation,
    ctx: &StatementContext,
) -> Result<Datum> {
    reservation.grow(program.comment.len() + if with_body { program.body.len() } else { 0 })?;
    ctx.eval.interruptible(|| Ok(opt_string(with_body.then(|| body(program)))))
}

/// Returns the rows of `ROUTINES`. The bodies are NULL unless `with_bodies` is set.
///
/// # Errors
///
/// Fails if the texts exceed the memory quota.
pub fn routines(
    databases: &[Arc<DatabaseInfo>],
    with_bodies: bool,
    ctx: &StatementContext,
) -> Result<Vec<Row>> {
    let mut reservation = ctx.memory.reserve();
    let access = ctx.environment.security_context();
    let mut rows = Vec::new();
    for (database, program, routine) in visible_routines(databases, ctx) {
        let name = program.name.as_str();
        let mut row = Vec::from([name, CATALOG, database, name, program.kind().name()].map(string));
        match &routine.returns {
            Some(ty) => row.extend(type_columns(ty)),
            None => row.extend(std::iter::once(string("")).chain(vec![Datum::Null; 8])),
        }
        row.extend([
            string("SQL"),
            charged_body(
                program,
                with_bodies && can_read_routine(&access, database, program),
                &mut reservation,
                ctx,
            )?,
            Datum::Null,
            string("SQL"),
            string("SQL"),
            yes_no(routine.deterministic),
            string(routine.data_access.name()),
            Datum::Null,
            string(if routine.by_invoker { "INVOKER" } else { "DEFINER" }),
            datetime_from_ms(program.created_ms, ctx),
            datetime_from_ms(program.altered_ms, ctx),
            sql_mode(program),
            string(&program.comment),
            definer(program),
        ]);
        row.extend(creation_context(program));
        rows.push(row);
    }
    Ok(rows)
}

/// Returns the rows of `PARAMETERS`. The result of a function has position 0.
pub fn parameters(databases: &[Arc<DatabaseInfo>], ctx: &StatementContext) -> Vec<Row> {
    let mut rows = Vec::new();
    for (database, program, routine) in visible_routines(databases, ctx) {
        let mut add = |position: u64, mode: Datum, name: Datum, ty: &FieldType| {
            let mut row =
                vec![string(CATALOG), string(database), string(&program.name), uint(position), mode, name];
            row.extend(type_columns(ty));
            row.push(string(program.kind().name()));
            rows.push(row);
        };
        if let Some(ty) = &routine.returns {
            add(0, Datum::Null, Datum::Null, ty);
        }
        for (position, parameter) in (1..).zip(&routine.parameters) {
            let mode = match parameter.mode {
                ParameterMode::In => "IN",
                ParameterMode::Out => "OUT",
                ParameterMode::InOut => "INOUT",
            };
            add(position, string(mode), string(&parameter.name), &parameter.ty);
        }
    }
    rows
}

/// Returns the rows of `TRIGGERS`, ordered by table, event, timing and order of firing.
///
/// # Errors
///
/// Fails if the texts exceed the memory quota.
pub fn triggers<'a>(
    tables: impl Iterator<Item = (&'a DatabaseInfo, &'a TableInfo)>,
    ctx: &StatementContext,
) -> Result<Vec<Row>> {
    let mut reservation = ctx.memory.reserve();
    let access = ctx.environment.security_context();
    let mut rows = Vec::new();
    for (database, table) in tables {
        if table.triggers.is_empty() || !access.on_table(&database.name, &table.name).has(Privileges::TRIGGER)
        {
            continue;
        }
        let mut triggers: Vec<_> =
            table.triggers.iter().filter_map(|program| Some((program.trigger()?, program))).collect();
        triggers.sort_by_key(|(trigger, _)| (trigger.event, trigger.timing));
        let occasions = triggers.chunk_by(|a, b| a.0 == b.0);
        for (order, (trigger, program)) in occasions.flat_map(|occasion| (1..).zip(occasion)) {
            let (timing, event) = trigger_keywords(*trigger);
            let mut row = vec![
                string(CATALOG),
                string(&database.name),
                string(&program.name),
                string(event),
                string(CATALOG),
                string(&database.name),
                string(&table.name),
                uint(order),
                Datum::Null,
                charged_body(program, true, &mut reservation, ctx)?,
                string("ROW"),
                string(timing),
                Datum::Null,
                Datum::Null,
                string("OLD"),
                string("NEW"),
                trigger_created(program, &ctx.eval.time_zone),
                sql_mode(program),
                definer(program),
            ];
            row.extend(creation_context(program));
            rows.push(row);
        }
    }
    Ok(rows)
}

/// Returns the rows of `EVENTS`. The bodies are NULL unless `with_bodies` is set.
///
/// # Errors
///
/// Fails if the times of the last runs cannot be read, or the texts exceed the memory quota.
pub async fn events(
    databases: &[Arc<DatabaseInfo>],
    with_bodies: bool,
    ctx: &StatementContext,
) -> Result<Vec<Row>> {
    let mut reservation = ctx.memory.reserve();
    let last_runs = event_runs::last_runs(&ctx.client).await?;
    let (server_id, _) = ctx.environment.variable(None, "server_id")?;
    let access = ctx.environment.security_context();
    let mut rows = Vec::new();
    for (database, program) in programs_of(databases, ctx) {
        let Some(event) = program.event() else { continue };
        if !access.on_database(&database.name).has(Privileges::EVENT) {
            continue;
        }
        let time = |unix_s: Option<i64>| {
            Datum::from(unix_s.and_then(|unix_s| event_time(event, unix_s, &ctx.eval.system_zone)))
        };
        let (at_s, interval, starts_s, ends_s) = match &event.schedule {
            Schedule::At { time_s } => (Some(*time_s), None, None, None),
            Schedule::Every { value, unit, starts_s, ends_s, .. } => {
                (None, Some((value, unit)), Some(*starts_s), *ends_s)
            }
        };
        let mut row = vec![
            string(CATALOG),
            string(&database.name),
            string(&program.name),
            definer(program),
            string(&event.time_zone),
            string("SQL"),
            charged_body(program, with_bodies, &mut reservation, ctx)?,
            string(if interval.is_some() { "RECURRING" } else { "ONE TIME" }),
            time(at_s),
            opt_string(interval.map(|(value, _)| value)),
            opt_string(interval.map(|(_, unit)| unit)),
            sql_mode(program),
            time(starts_s),
            time(ends_s),
            string(match event.status {
                EventStatus::Enabled if ctx.schema.is_replicated(&database.name) => "REPLICA_SIDE_DISABLED",
                EventStatus::Enabled => "ENABLED",
                EventStatus::Disabled => "DISABLED",
                EventStatus::DisabledOnReplica => "REPLICA_SIDE_DISABLED",
            }),
            string(if event.preserve { "PRESERVE" } else { "NOT PRESERVE" }),
            datetime_from_ms(program.created_ms, ctx),
            datetime_from_ms(program.altered_ms, ctx),
            time(last_runs.get(&ProgramKey::new(database.id, program.kind(), &program.name)).copied()),
            string(&program.comment),
            server_id.clone(),
        ];
        row.extend(creation_context(program));
        rows.push(row);
    }
    Ok(rows)
}
