//! `rutile migrate recopy` and `rutile migrate repair`: make the copy equal to the source without starting
//! again.
//!
//! The job itself copies whole tables. Single rows are replaced by this command, while the job is stopped at
//! the position of the snapshot from which they are read. Both commands take the lock of the cutover, so
//! that neither a cutover nor a promotion begins meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;

use clap::Args;
use mysql_async::prelude::Queryable;
use rutile_parser::ast::quote_name as quoted;
use rutile_replication::definitions::{self, ObjectKind};
use rutile_replication::load::{Meter, Outcome, Selection, copy_rows};
use rutile_replication::schema::Schema;
use rutile_replication::source::Flavor;
use rutile_replication::values::RowReader;
use rutile_schema::model::replica::SourceTable;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::{TRIGGERS_OFF, TableName};
use rutile_transfer::output::say;
use rutile_transfer::remote::{ServerArgs, error_code};

use crate::args::parse_table;
use crate::commands::watch;
use crate::control::{JobControl, RECOPY_INTERVAL, not_running};
use crate::cutover::check_job_may_start;
use crate::paired::Migration;
use crate::verify::{Verification, VerifyArgs, compare_all, compare_changed};

/// The number of times that differences are repaired. A missing parent row can cause further ones among its
/// children until it is repaired.
const ROUNDS_MAX: usize = 3;
/// The number of lists of keys from which a table is copied again instead.
const CONDITIONS_MAX: usize = 20;
/// The errors for an unknown database and an unknown table.
const ABSENT_TABLE_ERRORS: [u16; 2] = [1049, 1146];

/// Options of `rutile migrate recopy`.
#[derive(Debug, Clone, Args)]
pub struct RecopyArgs {
    /// The tables to copy again. Those that cascade from them are copied too, if the source does not log
    /// cascades.
    #[arg(required = true, value_name = "DATABASE.TABLE", value_parser = parse_table)]
    pub tables: Vec<SourceTable>,
    /// The cluster that runs the job.
    #[command(flatten)]
    pub to: ServerArgs,
    /// Return as soon as the job has reached the source.
    #[arg(long)]
    pub detach: bool,
}

/// Runs `rutile migrate recopy`.
pub async fn recopy(args: &RecopyArgs) -> Result<()> {
    let control = JobControl::new(&args.to)?;
    let lock = control.lock_commands().await?;
    check_job_may_start(&args.to).await?;
    let status = control.job().await?;
    if !status.is_copied && !status.is_recopying {
        return Err(Error::Import(format!("the copy is not complete: {}", status.summary())));
    }
    // The statement at which a job has failed may name a table that neither side has.
    let unknown =
        if status.error().is_some() { Vec::new() } else { absent_tables(&control, &args.tables).await? };
    control.recopy(&args.tables).await?;
    drop(lock);
    wait_for_tables(&control, unknown).await?;
    watch(&control, args.detach).await
}

/// Returns those of the tables that the copy certainly lacks.
async fn absent_tables(control: &JobControl, tables: &[SourceTable]) -> Result<Vec<SourceTable>> {
    let mut conn = control.connect().await?;
    let mut absent = Vec::new();
    for name in tables {
        let query = format!("SELECT 1 FROM {}.{} LIMIT 0", quoted(&name.database), quoted(&name.table));
        if conn.query_drop(query).await.is_err_and(|error| ABSENT_TABLE_ERRORS.contains(&error_code(&error)))
        {
            absent.push(name.clone());
        }
    }
    Ok(absent)
}

/// Waits until the copy has tables that it has lacked, or the job has an error. Fails if the recopy ends
/// without one of them. Only the job can ask the source whether they exist.
async fn wait_for_tables(control: &JobControl, mut absent: Vec<SourceTable>) -> Result<()> {
    while !absent.is_empty() {
        tokio::time::sleep(RECOPY_INTERVAL).await;
        let status = control.job().await?;
        if !status.is_running() || status.error().is_some() {
            break;
        }
        absent = absent_tables(control, &absent).await?;
        if let Some(name) = absent.first().filter(|_| !status.is_recopying) {
            return Err(Error::Import(format!(
                "{name} was not copied: the source has no such table, or the job leaves it out"
            )));
        }
    }
    Ok(())
}

/// Runs `rutile migrate repair`.
pub async fn repair(args: &VerifyArgs) -> Result<()> {
    let control = JobControl::new(&args.to)?;
    let _lock = control.lock_for_repair().await?;
    check_job_may_start(&args.to).await?;
    control.wait_for_recopy().await?;
    let status = control.job().await?;
    if !status.is_running() {
        return Err(Error::Import(format!(
            "{}. A repair needs a job that runs: use `rutile migrate start`, or `rutile migrate recopy` for a \
             table at which it stops",
            not_running(&status)
        )));
    }
    let migration = Migration::open(&args.to, &args.from).await?;
    let mut verification = compare_all(&migration, args.jobs).await?;
    let mut recopied = BTreeSet::new();
    for _ in 0..ROUNDS_MAX {
        if verification.is_equal() {
            break;
        }
        say(&verification.to_string());
        let mut tables = replace_rows(&migration, &verification).await?;
        tables.retain(|name| recopied.insert(name.clone()));
        if !tables.is_empty() {
            let mut names = Vec::new();
            for TableName { database, table } in tables {
                say(&format!("copying {database}.{table} again"));
                names.push(SourceTable { database, table });
            }
            control.recopy(&names).await?;
            control.wait_for_recopy().await?;
        }
        verification = compare_changed(&migration, &verification.baseline, args.jobs).await?;
    }
    say(&verification.to_string());
    if verification.is_equal() {
        return Ok(());
    }
    Err(Error::Import("the data still differs; change it on the source, or leave its table out".to_owned()))
}

/// Replaces the rows that differ with the source's. Returns the tables that must be copied again instead.
async fn replace_rows(migration: &Migration, verification: &Verification) -> Result<Vec<TableName>> {
    let (mut whole, conditions) = verification.differences();
    let mut selected = Vec::new();
    for (id, conditions) in conditions {
        if conditions.len() > CONDITIONS_MAX {
            whole.push(id);
        } else {
            selected.push((id, conditions.join(" OR ")));
        }
    }
    if selected.is_empty() {
        return Ok(whole);
    }
    let replaced = replace_while_stopped(migration, selected).await;
    let started = migration.control.start().await;
    whole.extend(replaced?);
    started.map(|()| whole)
}

/// Stops the job, and replaces the rows that meet a condition, in one transaction for each table. Returns
/// the tables that the source's snapshot does not cover.
async fn replace_while_stopped(
    migration: &Migration,
    selected: Vec<(TableName, String)>,
) -> Result<Vec<TableName>> {
    let Migration { control, scope, .. } = migration;
    let mut source = migration.stop_at_snapshot().await?;
    let schema = Schema::read(&mut control.connect().await?, scope).await?;
    let databases = scope.source_databases(&mut source).await?;
    let mut objects = definitions::list(&mut source, &databases).await?;
    let has_snapshots = migration.source.flavor == Flavor::Rutile;
    objects.retain(|object| {
        object.kind == ObjectKind::Table && (has_snapshots || object.engine.eq_ignore_ascii_case("InnoDB"))
    });
    let mut uncovered = Vec::new();
    for (id, condition) in selected {
        let object = objects.iter().find(|object| scope.key(&object.name) == id);
        let (Some(object), Some(table)) = (object, schema.get(&id)) else {
            uncovered.push(id);
            continue;
        };
        // Without foreign key checks, the deletion does not cascade.
        let mut copy = control.connect_writer().await?;
        copy.query_drop(TRIGGERS_OFF).await?;
        copy.query_drop("BEGIN").await?;
        copy.query_drop(format!("DELETE FROM {} WHERE {condition}", table.name.quoted())).await?;
        let deleted = copy.affected_rows();
        let selection = Selection { source_name: &object.name, table, condition: &condition };
        let reader = RowReader::new(Arc::clone(table), &migration.source, scope);
        let outcome = copy_rows(&mut source, copy, selection, &reader, &Meter::default(), async {})
            .await
            .map_err(|error| match error {
                Error::Import(reason) if reason.contains("Duplicate entry") => Error::Import(format!(
                    "{reason}. Copy the table again with `rutile migrate recopy {}`",
                    table.name
                )),
                other => other,
            });
        match outcome? {
            Outcome::Copied { rows, warnings } => {
                say(&format!("repaired {}: {deleted} deleted, {rows} copied", table.name));
                for warning in warnings {
                    say(&format!("warning: {warning}"));
                }
            }
            Outcome::Changed(_) => uncovered.push(id),
        }
    }
    Ok(uncovered)
}
