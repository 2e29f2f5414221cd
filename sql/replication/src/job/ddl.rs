//! Makes a schema change of the source on the copy, exactly once.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_mariadb::{Context, Ignored, Report};
use rutile_parser::ast::{Statement, quote_name as quoted};
use rutile_schema::model::replica::StatementId;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::remote::{error_code, literal};

use super::context::Job;
use super::repeatable;
use crate::binlog::statement::{Changed, LoggedStatement};
use crate::source::{Flavor, text};
use crate::zone::{SYSTEM, ZoneName};

/// The number of ordinals of one logged statement, whose translation can have several. The last of them has
/// the last one.
const PARTS_MAX: u32 = 1024;
const UNKNOWN_DATABASE: u16 = 1049;
const UNKNOWN_TABLE: u16 = 1146;
const UNKNOWN_TRIGGER: u16 = 1360;
const UNKNOWN_EVENT: u16 = 1539;
/// The `lower_case_table_names` that ignores letter case, but keeps it.
const KEEPS_CASE: u64 = 2;
/// The settings that affect computed values, but may not be logged. A session most likely had the global ones.
const UNLOGGED_SETTINGS: [&str; 4] =
    ["block_encryption_mode", "default_week_format", "div_precision_increment", "lc_time_names"];

/// Runs a statement, or the parts of it that have not taken effect yet.
pub async fn apply(
    job: &Job,
    statement: &LoggedStatement,
    changed: &[Changed],
    id: &StatementId,
) -> Result<()> {
    let part_id = |part: u32| StatementId { ordinal: id.ordinal * PARTS_MAX + part, ..id.clone() };
    let applied =
        job.progress.lock().statement.clone().filter(|applied| applied.transaction == id.transaction);
    let is_applied =
        |part: &StatementId| applied.as_ref().is_some_and(|applied| applied.ordinal >= part.ordinal);
    if is_applied(&part_id(PARTS_MAX - 1)) {
        return Ok(());
    }
    let mut conn = job.connect().await?;
    if job.scope.merges_names() {
        check_letter_case(job, &mut conn, changed).await?;
    }
    let mut report = Report::default();
    let mut parts = match job.source.flavor {
        Flavor::Mariadb => translate(&mut conn, statement, &mut report).await?,
        Flavor::Mysql => vec![statement.without(Ignored::by_mysql(job.source.version))],
        Flavor::Rutile => vec![statement.without(Ignored::default())],
    };
    if job.source.flavor != Flavor::Rutile {
        for part in std::mem::take(&mut parts) {
            let stripped = statement.without_file_clauses(&part);
            report.add(&stripped);
            parts.extend(stripped.statements);
        }
    }
    for line in report.translations() {
        job.host.note(line);
    }
    if !statement.database.is_empty() {
        // The database may not be followed, or may be the one that is being created.
        tolerate(conn.query_drop(format!("USE {}", quoted(&statement.database))).await, UNKNOWN_DATABASE)?;
    }
    // The event's own value overrides this. MariaDB's events can only say that it is on.
    let logs_if_on = job.source.flavor == Flavor::Mariadb && job.source.version >= (10, 10, 0);
    if logs_if_on || job.source.variable("explicit_defaults_for_timestamp") == "OFF" {
        conn.query_drop("SET explicit_defaults_for_timestamp = OFF").await?;
    }
    let is_program = matches!(changed, [Changed::Program(_), ..]);
    let system_zone = set_time_zone(job, &mut conn, statement, is_program).await?;
    for name in UNLOGGED_SETTINGS {
        if let Some(value) = job.source.variables.get(name) {
            let value = if value.parse::<u64>().is_ok() { value.clone() } else { literal(value) };
            conn.query_drop(format!("SET {name} = {value}")).await?;
        }
    }
    conn.query_drop(statement.setup(is_program)).await?;
    for (index, part) in parts.iter().enumerate() {
        let name = part_id(if index + 1 == parts.len() { PARTS_MAX - 1 } else { index as u32 });
        if is_applied(&name) {
            continue;
        }
        if let Some(Statement::AlterTable(alter)) = statement.parse_part(part) {
            // The other session has the character set and the `sql_mode` of the statement.
            repeatable::check(
                &alter,
                statement,
                system_zone.as_ref(),
                &job.source,
                &mut job.connect().await?,
            )
            .await?;
        }
        job.host.name_statement(Some(name.clone()));
        let result = conn.query_drop(part.as_slice()).await;
        job.host.name_statement(None);
        // The trigger of a table that is not followed has no place in the copy.
        let may_be_filtered = job.scope.filters_tables() && matches!(changed, [Changed::Program(_)]);
        let is_filtered = |error: &mysql_async::Error| {
            may_be_filtered && [UNKNOWN_TABLE, UNKNOWN_TRIGGER].contains(&error_code(error))
        };
        let result = result.or_else(|error| if is_filtered(&error) { Ok(()) } else { Err(error) });
        // An event that had expired by the time of its creation here was never stored.
        tolerate(result, UNKNOWN_EVENT)?;
        job.progress.lock().statement = Some(name);
    }
    Ok(())
}

/// Gives a session the time zone of a statement. If that is the source's `SYSTEM`, returns its name on the copy.
async fn set_time_zone(
    job: &Job,
    copy: &mut Conn,
    statement: &LoggedStatement,
    is_program: bool,
) -> Result<Option<ZoneName>> {
    // An event keeps the zone of its session, even if its definition has not used it.
    let default = is_program.then(|| job.source.variable("time_zone"));
    let Some(logged) = statement.status.time_zone.as_deref().or(default) else { return Ok(None) };
    let mut system_zone = None;
    if logged.eq_ignore_ascii_case(SYSTEM) {
        system_zone = Some(job.source_zone.name_on(copy).await?);
    }
    if let Some(warning) = system_zone.as_ref().and_then(ZoneName::warning) {
        job.host.note(warning);
    }
    let name = system_zone.as_ref().map_or(logged, |zone| &zone.name);
    copy.query_drop(format!("SET time_zone = {}", literal(name))).await?;
    Ok(system_zone)
}

fn tolerate(result: mysql_async::Result<()>, code: u16) -> Result<()> {
    match result {
        Err(error) if error_code(&error) != code => Err(error.into()),
        _ => Ok(()),
    }
}

/// Translates a statement of MariaDB, and reports what that changes.
async fn translate(
    copy: &mut Conn,
    statement: &LoggedStatement,
    report: &mut Report,
) -> Result<Vec<Vec<u8>>> {
    let mut collation = String::new();
    let mut table = None;
    if let Some(subject) = rutile_mariadb::subject(&statement.text, statement.context()) {
        let database = if subject.kind == "database" { &subject.name } else { &subject.database };
        let query = format!(
            "SELECT default_collation_name FROM information_schema.schemata WHERE schema_name = {}",
            literal(database)
        );
        collation = copy.query_first::<String, _>(query).await?.unwrap_or_default();
        if subject.kind == "table" && !collation.is_empty() {
            let name = TableName { database: subject.database, table: subject.name };
            match copy.query_first::<Row, _>(format!("SHOW CREATE TABLE {}", name.quoted())).await {
                Ok(row) => table = row.map(|row| text(&row, 1)),
                Err(error) => tolerate(Err(error), UNKNOWN_TABLE)?,
            }
        }
    }
    let context = Context {
        database_collation: &collation,
        table: table.as_deref().map(str::as_bytes),
        ..statement.context()
    };
    let translation = rutile_mariadb::translate(&statement.text, context)
        .map_err(|refusal| Error::Import(refusal.reason))?;
    report.add(&translation);
    Ok(translation.statements)
}

/// Refuses a name that exists in another letter case. With `IF [NOT] EXISTS` or `OR REPLACE`, the copy would
/// take one for the other without an error.
async fn check_letter_case(job: &Job, copy: &mut Conn, changed: &[Changed]) -> Result<()> {
    const NAMES: &str = "SELECT schema_name FROM information_schema.schemata UNION ALL \
                         SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.tables";
    let existing: Vec<String> = if job.scope.copy_case == KEEPS_CASE {
        copy.query(NAMES).await?
    } else {
        let mut source = job.source.connect().await?;
        source.query(NAMES).await?
    };
    for object in changed {
        let name = match object {
            Changed::Database(name) => name.clone(),
            Changed::Table(name) => name.to_string(),
            Changed::Program(_) => continue,
        };
        let names = job.scope.names();
        names.add(name)?;
        existing.iter().try_for_each(|other| names.check(other))?;
    }
    Ok(())
}
