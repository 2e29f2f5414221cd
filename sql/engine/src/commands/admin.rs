//! ADMIN CANCEL, PAUSE, RESUME and ALTER DDL JOBS; ADMIN CHECK TABLE and INDEX; BACKUP and RESTORE.

use std::sync::Arc;

use rutile_expr::types::{Collation, FieldType};

use super::maintenance::check_indexes;
use crate::session::{QueryResult, Session};
use crate::show;
use rutile_catalog::meta::task::BackgroundTask;
use rutile_catalog::model::TableKind;
use rutile_ddl::job::control;
use rutile_error::{Error, Result};
use rutile_executor::system_tables::{batch, string, uint};
use rutile_parser::ast::{Admin, Backup, BackupAction, ObjectName};
use rutile_planner::context::{Output, ResultRows, StatementContext};
use rutile_planner::plan::schema::{OutputColumn, Schema};

const NOTE_CHARS_MAX: usize = 500;

impl Session {
    /// Runs an ADMIN statement.
    pub(crate) async fn execute_admin(
        &mut self,
        admin: &Admin,
        ctx: &Arc<StatementContext>,
    ) -> Result<QueryResult> {
        match admin {
            Admin::Jobs { action, ids } => {
                control::submit(*action, ids, &self.instance.catalog).await?;
                let columns = [
                    ("JOB_ID", FieldType::bigint_unsigned()),
                    ("RESULT", FieldType::varchar(64, Collation::DEFAULT)),
                ];
                let types: Vec<(&str, &FieldType)> = columns.iter().map(|(title, ty)| (*title, ty)).collect();
                let rows: Vec<_> = ids.iter().map(|id| vec![uint(*id), string("successful")]).collect();
                let rows = ResultRows::Batches(vec![batch(&types, &rows)?]);
                let column = |(id, (title, ty)): (usize, &(&str, FieldType))| {
                    OutputColumn::computed(id, *title, ty.clone())
                };
                let schema = Schema::new(columns.iter().enumerate().map(column).collect());
                Ok(self.output_to_result(Output::Rows { schema, rows }, Arc::clone(ctx)))
            }
            Admin::Import { id, subject, done, total, end } => {
                let truncate = |text: &String| text.chars().take(NOTE_CHARS_MAX).collect::<String>();
                let (kind, subject, end) =
                    ("import".to_owned(), truncate(subject), end.as_ref().map(truncate));
                BackgroundTask {
                    id: *id,
                    kind,
                    subject,
                    done: *done,
                    total: *total,
                    end,
                    ..BackgroundTask::default()
                }
                .save(&self.frame.client)
                .await?;
                Ok(QueryResult::Ok(self.ok()))
            }
            Admin::Check { tables, index } => {
                for name in tables {
                    self.check_table_consistency(name, index.as_deref(), ctx).await?;
                }
                Ok(QueryResult::Ok(self.ok()))
            }
        }
    }

    /// Runs BACKUP or RESTORE.
    pub(crate) async fn backup(
        &mut self,
        statement: &Backup,
        ctx: &Arc<StatementContext>,
    ) -> Result<QueryResult> {
        let start = std::time::Instant::now();
        let instance = Arc::clone(&self.instance);
        let backup_dir = instance.config.backup_dir.as_deref();
        let summary = match &statement.action {
            BackupAction::Create(kind) => rutile_backup::back_up(statement, *kind, backup_dir, ctx).await?,
            BackupAction::Restore { renamed, as_of } => {
                let as_of = match as_of {
                    Some(time) => Some(self.timestamp_of(time, ctx).await?),
                    None => None,
                };
                rutile_backup::restore(
                    statement,
                    renamed.as_ref(),
                    as_of,
                    backup_dir,
                    ctx,
                    &self.instance.catalog,
                )
                .await?
            }
            BackupAction::Stop => {
                ctx.effects
                    .add_affected(rutile_backup::log::stop(&self.frame.client, &statement.url).await?.into());
                return Ok(self.output_to_result(Output::Done, Arc::clone(ctx)));
            }
        };
        Ok(self.output_to_result(show::tasks::backup_result(&summary, start.elapsed())?, Arc::clone(ctx)))
    }

    /// Checks that the indexes are consistent with the rows. Fails with error 8223 otherwise.
    async fn check_table_consistency(
        &self,
        name: &ObjectName,
        index: Option<&str>,
        ctx: &Arc<StatementContext>,
    ) -> Result<()> {
        let db = name.schema.as_deref().map_or_else(|| ctx.current_database(), Ok)?.to_owned();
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
}
