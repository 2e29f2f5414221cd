//! ADMIN CANCEL, PAUSE, RESUME and ALTER DDL JOBS; ADMIN CHECK TABLE and INDEX; ADMIN SHOW and FINALIZE
//! UPGRADE; BACKUP, RESTORE and EXPORT; KILL.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rutile_catalog::service::upgrade;
use rutile_cluster::background_task::BackgroundTask;
use rutile_ddl::job::control;
use rutile_error::{Error, Result};
use rutile_executor::context::{Output, StatementContext};
use rutile_executor::system_tables::{string, uint};
use rutile_parser::ast::{Admin, Backup, BackupAction, Kill, ObjectName};
use rutile_schema::model::TableKind;
use rutile_types::{Collation, FieldType};

use super::maintenance::check_indexes;
use super::{Caller, QueryResult, history};
use crate::instance::kill::KillRequest;
use crate::runner::Frame;
use crate::show::{self, ShowResult};

const NOTE_CHARS_MAX: usize = 500;

/// Runs an ADMIN statement.
pub(crate) async fn execute_admin(
    caller: &mut Caller<'_>,
    admin: &Admin,
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    match admin {
        Admin::Jobs { action, ids } => {
            control::submit(*action, ids, &caller.frame.instance().catalog).await?;
            let columns = [
                ("JOB_ID", FieldType::bigint_unsigned()),
                ("RESULT", FieldType::varchar(64, Collation::DEFAULT)),
            ];
            let rows = ids.iter().map(|id| vec![uint(*id), string("successful")]).collect();
            Ok(caller.output_to_result(ShowResult::new(columns, rows).output()?, Arc::clone(ctx)))
        }
        Admin::Import { id, subject, done, total, end } => {
            let truncate = |text: &String| text.chars().take(NOTE_CHARS_MAX).collect::<String>();
            let kind = "import".to_owned();
            let subject = truncate(subject);
            let end = end.as_ref().map(truncate);
            BackgroundTask {
                id: *id,
                kind,
                subject,
                done: *done,
                total: *total,
                end,
                ..BackgroundTask::default()
            }
            .save(&caller.frame.client)
            .await?;
            Ok(QueryResult::Ok(caller.ok()))
        }
        Admin::Upgrade { finalize } => {
            let client = caller.frame.instance().client.clone();
            let state = if *finalize {
                Box::pin(upgrade::finalize(&client)).await?
            } else {
                Box::pin(upgrade::status(&client)).await?
            };
            let columns = [
                ("PROCESS", FieldType::varchar(512, Collation::DEFAULT)),
                ("RUNS", FieldType::varchar(64, Collation::DEFAULT)),
                ("ENABLED", FieldType::varchar(64, Collation::DEFAULT)),
            ];
            let mut rows = Vec::new();
            for (name, release) in state.processes {
                rows.push(vec![string(name), string(release.to_string()), string(state.enabled.to_string())]);
            }
            Ok(caller.output_to_result(ShowResult::new(columns, rows).output()?, Arc::clone(ctx)))
        }
        Admin::Check { tables, index } => {
            for name in tables {
                check_table_consistency(name, index.as_deref(), ctx).await?;
            }
            Ok(QueryResult::Ok(caller.ok()))
        }
    }
}

/// Runs BACKUP, RESTORE or EXPORT.
pub(crate) async fn backup(
    caller: &mut Caller<'_>,
    statement: &Backup,
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    let start = std::time::Instant::now();
    super::encryption::warn_of_plain_backup(statement, ctx).await?;
    let instance = Arc::clone(caller.frame.instance());
    let policy = &instance.config.storage_policy();
    let summary = match &statement.action {
        BackupAction::Create(kind) => {
            rutile_backup::back_up(statement, *kind, policy, ctx, &instance.catalog).await?
        }
        BackupAction::Restore { renamed, as_of } => {
            let as_of_ms = match as_of {
                Some(time) => Some(history::wall_ms_of(caller, time, ctx).await?),
                None => None,
            };
            let renamed = renamed.as_ref();
            let restored =
                rutile_backup::restore(statement, renamed, as_of_ms, policy, ctx, &instance.catalog).await?;
            if let Some(settings) = &restored.settings {
                super::globals::warn_of_other_settings(&instance, settings, ctx);
            }
            for warning in &restored.warnings {
                ctx.eval.warn(warning);
            }
            restored.summary
        }
        BackupAction::Export { as_of } => {
            let past = match as_of {
                Some(time) => Some(history::open(caller, time, ctx).await?),
                None => None,
            };
            let ts = past.as_ref().map(|past| past.ts());
            rutile_backup::export_parquet(statement, ts, policy, ctx, &instance.catalog).await?
        }
        BackupAction::List => {
            let items = rutile_backup::list(statement, policy, ctx).await?;
            return Ok(caller.output_to_result(show::tasks::backup_list(items)?, Arc::clone(ctx)));
        }
        BackupAction::Stop => {
            ctx.effects
                .add_affected(rutile_backup::task::stop(&caller.frame.client, &statement.url).await?.into());
            return Ok(caller.output_to_result(Output::Done, Arc::clone(ctx)));
        }
    };
    Ok(caller.output_to_result(show::tasks::backup_result(&summary, start.elapsed())?, Arc::clone(ctx)))
}

/// Checks that the indexes are consistent with the rows. Fails with error 8223 otherwise.
async fn check_table_consistency(
    name: &ObjectName,
    index: Option<&str>,
    ctx: &Arc<StatementContext>,
) -> Result<()> {
    let db = ctx.database_of(name)?.to_owned();
    let missing = || Error::NoSuchTable { db: db.clone(), table: name.name.clone() };
    let table = ctx.schema.table(&db, &name.name).ok_or_else(missing)?;
    if table.kind != TableKind::Base {
        return Err(Error::WrongObject { name: format!("{db}.{}", table.name), expected: "BASE TABLE" });
    }
    if let Some(index) = index
        && !table.index(index).is_some_and(|index| index.state.is_public())
    {
        return Err(Error::KeyDoesNotExist { key: index.to_owned(), table: table.name.clone() });
    }
    match check_indexes(&db, table, index, ctx).await?.into_iter().next() {
        None => Ok(()),
        Some((index, fault)) => {
            let table = &table.name;
            Err(Error::DataInconsistent { table: table.clone(), index, fault })
        }
    }
}

/// Runs `KILL [QUERY | CONNECTION] id`.
pub(crate) async fn kill(caller: &mut Caller<'_>, kill: &Kill, ctx: &StatementContext) -> Result<()> {
    let (datum, ty) = caller.evaluate_one(&kill.id, ctx).await?;
    let id = rutile_expr::convert::to_i64(&ctx.eval, &datum, &ty)? as u64;
    kill_connection(caller.frame, id, kill.query).await
}

/// Kills a connection, or only its running statement if `query_only` is set.
///
/// # Errors
///
/// Fails with `NoSuchThread` if the id is unknown, `KillDenied` if the account may not kill it,
/// `ServerUnreachable` if its server does not answer, or `QueryInterrupted` if the session kills itself.
pub(crate) async fn kill_connection(frame: &Frame, id: u64, query_only: bool) -> Result<()> {
    let access = frame.identity.security_context();
    frame.instance().kill(KillRequest::new(id, query_only, &access, Some(frame.state.connection.id))).await?;
    if id == frame.state.connection.id {
        frame.state.is_released.fetch_or(!query_only, Ordering::Relaxed);
        return Err(Error::QueryInterrupted);
    }
    Ok(())
}
