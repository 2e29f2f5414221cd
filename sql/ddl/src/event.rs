//! CREATE EVENT, ALTER EVENT and DROP EVENT.

use std::sync::Arc;

use rutile_catalog::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_expr::{Expr, registry};
use rutile_parser::ast::{
    self, AlterEvent, CreateEvent, EventSchedule, EventStatus, ObjectName, ProgramKind,
};
use rutile_planner::binder::bind_constant;
use rutile_schema::model::event::{EventInfo, Schedule};
use rutile_schema::model::program::ProgramDetail;
use rutile_schema::model::{CatalogChange, DatabaseId, InfoSchema, ProgramKey, StoredProgram};
use rutile_types::time::interval::{Interval, IntervalUnit};
use rutile_types::time::zone::UNIX_SECONDS_MAX;
use rutile_types::{Collation, Datum, FieldType};

use super::logging;
use super::program::{check_may_change, check_name, check_variable_types, new_program};
use crate::lookup::{database_name, writable_database};

/// The largest interval, counted in the smallest field of its unit.
const QUANTITY_MAX: i128 = 1_000_000_000;
/// The fields of compound units from year to second: the separator that precedes each, and its length in
/// months or seconds.
const FIELDS: [(&str, i128); 6] = [("", 12), ("-", 1), ("", 86_400), (" ", 3600), (":", 60), (":", 1)];

/// Executes CREATE EVENT.
pub(super) async fn create(create: &CreateEvent, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let database = database_name(&create.name, ctx)?;
    let name = &create.name.name;
    check_name(name)?;
    let schedule = evaluate_schedule(&create.schedule, ctx)?;
    let is_past = is_past(&schedule, ctx);
    let disables = is_past && create.status == EventStatus::Enabled;
    let detail = ProgramDetail::Event(EventInfo {
        schedule,
        status: if disables { EventStatus::Disabled } else { create.status },
        preserve: create.preserve,
        time_zone: ctx.eval.time_zone.name().to_owned(),
    });
    let info = &writable_database(&ctx.schema, &database, ctx)?.info;
    check_variable_types(&create.body.program, info, ctx)?;
    let mut event = new_program(name, create.definer.as_ref(), &create.body.text, info, detail, ctx)?;
    event.comment.clone_from(&create.comment);
    event.created_ms = statement_ms(ctx);
    event.altered_ms = statement_ms(ctx);
    if is_past && !create.preserve {
        ctx.eval.note(&Error::EventDroppedInPast);
        return Ok(());
    }
    if disables {
        ctx.eval.note(&Error::EventDisabledInPast);
    }
    let created = catalog.change_and_sync(|schema| {
        let id = writable_database(schema, &database, ctx)?.info.id;
        check_absent(schema, &database, name)?;
        let created_ms = unique_creation_time(schema, event.created_ms, None);
        let event = Arc::new(StoredProgram { created_ms, ..event.clone() });
        Ok(logging::with_statement(vec![CatalogChange::PutProgram(id, event)], schema, ctx))
    });
    match created.await {
        Err(error @ Error::EventExists { .. }) if create.if_not_exists => {
            ctx.eval.note(&error);
            Ok(())
        }
        result => result,
    }
}

/// Executes ALTER EVENT. As in MySQL, the definer becomes the current user unless the statement names
/// another.
pub(super) async fn alter(alter: &AlterEvent, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let database = database_name(&alter.name, ctx)?;
    let name = &alter.name.name;
    let target = alter.rename.as_ref().unwrap_or(&alter.name);
    check_name(&target.name)?;
    let target_database = database_name(target, ctx)?;
    let schedule = alter.schedule.as_ref().map(|schedule| evaluate_schedule(schedule, ctx)).transpose()?;
    let is_past = schedule.as_ref().is_some_and(|schedule| is_past(schedule, ctx));
    let disables = is_past && matches!(alter.status, None | Some(EventStatus::Enabled));
    let info = &writable_database(&ctx.schema, &target_database, ctx)?.info;
    let detail = find(&ctx.schema, &database, name)?.1.detail.clone();
    alter.body.iter().try_for_each(|body| check_variable_types(&body.program, info, ctx))?;
    let body = alter.body.as_ref().map_or("", |body| body.text.as_str());
    let new = new_program(&target.name, alter.definer.as_ref(), body, info, detail, ctx)?;
    let decide = |schema: &InfoSchema| -> Result<Vec<CatalogChange>> {
        let (id, old, old_info) = find(schema, &database, name)?;
        check_may_change(old, ctx)?;
        let key = ProgramKey::new(id, ProgramKind::Event, name);
        let target_id = writable_database(schema, &target_database, ctx)?.info.id;
        // The settings of the session belong to the body.
        let mut event = if alter.body.is_some() { new.clone() } else { StoredProgram::clone(old) };
        let mut changes = Vec::new();
        event.name.clone_from(&old.name);
        if alter.rename.is_some() {
            if key == ProgramKey::new(target_id, ProgramKind::Event, &target.name) {
                return Err(Error::EventSameName);
            }
            check_absent(schema, &target_database, &target.name)?;
            event.name.clone_from(&target.name);
            changes.push(CatalogChange::DropProgram(key));
        }
        let mut info = old_info.clone();
        if let Some(schedule) = &schedule {
            info.schedule = schedule.clone();
            info.time_zone = ctx.eval.time_zone.name().to_owned();
        }
        info.preserve = alter.preserve.unwrap_or(info.preserve);
        info.status = if disables { EventStatus::Disabled } else { alter.status.unwrap_or(info.status) };
        if is_past && !info.preserve {
            return Err(Error::EventNotAlteredInPast);
        }
        event.detail = ProgramDetail::Event(info);
        event.definer.clone_from(&new.definer);
        event.comment.clone_from(alter.comment.as_ref().unwrap_or(&old.comment));
        event.altered_ms = statement_ms(ctx);
        // A copy restored under another name is disabled, and has the creation time of the original.
        event.created_ms = match old_info.status {
            EventStatus::Enabled => old.created_ms,
            _ => unique_creation_time(schema, old.created_ms, Some(old)),
        };
        changes.push(CatalogChange::PutProgram(target_id, Arc::new(event)));
        Ok(logging::with_statement(changes, schema, ctx))
    };
    catalog.change_and_sync(decide).await?;
    if disables {
        ctx.eval.note(&Error::EventDisabledInPast);
    }
    Ok(())
}

/// Executes DROP EVENT. Runs that have started continue.
pub(super) async fn drop(
    name: &ObjectName,
    if_exists: bool,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let database = database_name(name, ctx)?;
    let dropped = catalog.change_and_sync(|schema| {
        let (id, event, _) = find(schema, &database, &name.name)?;
        check_may_change(event, ctx)?;
        let key = ProgramKey::new(id, ProgramKind::Event, &name.name);
        Ok(logging::with_statement(vec![CatalogChange::DropProgram(key)], schema, ctx))
    });
    match dropped.await {
        Err(Error::EventDoesNotExist { name }) if if_exists => {
            ctx.eval.note(&Error::DoesNotExist { kind: "Event", name });
            Ok(())
        }
        result => result,
    }
}

/// Looks up an event that must exist.
fn find<'a>(
    schema: &'a InfoSchema,
    database: &str,
    name: &str,
) -> Result<(DatabaseId, &'a Arc<StoredProgram>, &'a EventInfo)> {
    let found = schema.program(database, ProgramKind::Event, name);
    let found = found.and_then(|(database, event)| Some((database.id, event, event.event()?)));
    found.ok_or_else(|| Error::EventDoesNotExist { name: name.to_owned() })
}

fn check_absent(schema: &InfoSchema, database: &str, name: &str) -> Result<()> {
    if schema.is_program_name_taken(database, ProgramKind::Event, name) {
        return Err(Error::EventExists { name: name.to_owned() });
    }
    Ok(())
}

/// Returns the first time from `time_ms` on at which no event other than `own` was created. The creation time
/// identifies the record of an event's runs.
fn unique_creation_time(schema: &InfoSchema, mut time_ms: i64, own: Option<&Arc<StoredProgram>>) -> i64 {
    let is_other = |event: &Arc<StoredProgram>| !own.is_some_and(|own| Arc::ptr_eq(own, event));
    while schema.events().any(|(_, event)| event.created_ms == time_ms && is_other(event)) {
        time_ms += 1;
    }
    time_ms
}

/// Returns the time of `NOW()` in milliseconds since the Unix epoch.
fn statement_ms(ctx: &StatementContext) -> i64 {
    ctx.eval.now_micros / 1000
}

fn is_past(schedule: &Schedule, ctx: &StatementContext) -> bool {
    schedule.end_s().is_some_and(|end_s| end_s < statement_ms(ctx) / 1000)
}

fn evaluate_schedule(schedule: &EventSchedule, ctx: &StatementContext) -> Result<Schedule> {
    let time = |clause: &str, expr: &ast::Expr| -> Result<i64> {
        let expr = bind(expr, ctx)?;
        match unix_seconds(expr.clone(), ctx) {
            Some(time_s) => Ok(time_s),
            None if clause == "ENDS" => Err(Error::EventEndsBeforeStarts),
            None => Err(incorrect_value(clause, text(expr, ctx)?)),
        }
    };
    match schedule {
        EventSchedule::At(at) => Ok(Schedule::At { time_s: time("AT", at)? }),
        EventSchedule::Every { quantity, unit, starts, ends } => {
            let (value, interval) = evaluate_interval(bind(quantity, ctx)?, *unit, ctx)?;
            let starts_s =
                starts.as_deref().map_or(Ok(statement_ms(ctx) / 1000), |starts| time("STARTS", starts))?;
            let ends_s = ends.as_deref().map(|ends| time("ENDS", ends)).transpose()?;
            if ends_s.is_some_and(|ends_s| ends_s <= starts_s) {
                return Err(Error::EventEndsBeforeStarts);
            }
            Ok(Schedule::Every {
                value,
                unit: unit.name().to_owned(),
                months: u32::try_from(interval.months).unwrap_or(u32::MAX),
                seconds: u64::try_from(interval.micros / 1_000_000).unwrap_or(u64::MAX),
                starts_s,
                ends_s,
            })
        }
    }
}

/// Returns the normalized quantity and the length of an interval.
fn evaluate_interval(
    quantity: Expr,
    unit: IntervalUnit,
    ctx: &StatementContext,
) -> Result<(String, Interval)> {
    if unit.has_micros() {
        return Err(Error::not_supported("MICROSECOND"));
    }
    let quantity = if unit.fields().is_some() { quantity } else { registry::to_int(quantity) };
    let quantity = text(quantity, ctx)?.ok_or_else(|| incorrect_value("INTERVAL", None))?;
    let check = |count: i128| match count {
        1..=QUANTITY_MAX => Ok(()),
        _ => Err(Error::EventIntervalOutOfRange),
    };
    let Some(fields) = unit.fields() else {
        let count = quantity.parse::<i64>().unwrap_or(0);
        check(count.into())?;
        return Ok((count.to_string(), Interval::new(count, unit)));
    };
    let interval = Interval::parse(&quantity, fields.clone());
    let mut rest = i128::from(interval.months) + interval.micros / 1_000_000;
    check(rest / FIELDS[*fields.end()].1)?;
    let mut value = String::new();
    for &(separator, length) in &FIELDS[fields] {
        if !value.is_empty() {
            value.push_str(separator);
        }
        value.push_str(&(rest / length).to_string());
        rest %= length;
    }
    Ok((format!("'{value}'"), interval))
}

fn bind(expr: &ast::Expr, ctx: &StatementContext) -> Result<Expr> {
    bind_constant(expr, ctx.bind_context(&ctx.param_types()))
}

/// Evaluates a time in the session's time zone. Returns `None` if it is invalid or out of range.
fn unix_seconds(expr: Expr, ctx: &StatementContext) -> Option<i64> {
    match registry::cast(expr, FieldType::datetime(6)).eval_scalar(&ctx.eval) {
        Ok(Datum::Time(time)) if !time.has_zero_in_date() => {
            let time_s = ctx.eval.time_zone.to_unix_micros(time) / 1_000_000;
            (1..=UNIX_SECONDS_MAX).contains(&time_s).then_some(time_s)
        }
        _ => None,
    }
}

/// Evaluates an expression as text. Returns `None` for NULL.
fn text(expr: Expr, ctx: &StatementContext) -> Result<Option<String>> {
    let value = registry::to_string(&ctx.eval, expr, Some(Collation::DEFAULT)).eval_scalar(&ctx.eval)?;
    Ok(value.as_str().map(str::to_owned))
}

fn incorrect_value(clause: &str, value: Option<String>) -> Error {
    Error::IncorrectValue { kind: clause.to_owned(), value: value.unwrap_or_else(|| "NULL".to_owned()) }
}
