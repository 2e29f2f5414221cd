//! The commands that control the job. Results go to stdout, and progress to stderr.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use mysql_async::Row;
use mysql_async::prelude::Queryable;
use rutile_replication::scope::Scope;
use rutile_replication::source::text;
use rutile_schema::model::replica::{BinlogPosition, ReplicaSettings, ReplicaState, ReplicaStatus};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::output::say;
use rutile_transfer::progress::ImportProgress;
use rutile_transfer::remote::ServerArgs;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::args::{FilterArgs, MigrateCommand, MigrateStartArgs, MigrateStatusArgs, PromoteArgs, SourceArgs};
use super::check::Check;
use super::control::{Counter, JobControl, no_job, not_running};
use super::cutover;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between lines of progress when stderr is redirected.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which `start` waits for a cluster that does not answer.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// Time for which `start` waits for a job that reports errors and has not reached its source.
const UNREACHED_MAX: Duration = Duration::from_secs(3);
/// Time that the job may need to notice that its source is gone or read-only.
const NOTICE_TIME: Duration = Duration::from_secs(5);
/// Time without progress after which `promote` stops waiting for the job to apply what it has received.
const DRAIN_STALL_MAX: Duration = Duration::from_secs(15);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a check on a temporary server.
type Rehearsal = fn(Check) -> LocalBoxFuture<'static, Result<()>>;

/// Runs a command.
pub fn run(command: &MigrateCommand, rehearse: Rehearsal) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        match command {
            MigrateCommand::Check(args) => rehearse(Check::open(args).await?).await,
            MigrateCommand::Start(args) => start(args).await,
            MigrateCommand::Status(args) => status(args).await,
            MigrateCommand::Verify(args) => super::verify::run(args).await,
            MigrateCommand::Repair(args) => super::repair::repair(args).await,
            MigrateCommand::Recopy(args) => super::repair::recopy(args).await,
            MigrateCommand::Replay(args) => super::replay::run(args).await,
            MigrateCommand::Cutover(args) => cutover::run(args).await,
            MigrateCommand::Promote(args) => promote(args).await,
            MigrateCommand::Stop(args) => {
                let control = JobControl::new(args)?;
                control.stop().await?;
                say(&describe(&control.job().await?));
                Ok(())
            }
            MigrateCommand::Discard(args) => {
                let control = JobControl::new(args)?;
                control.stop().await?;
                let status = control.job().await?;
                control.reset().await?;
                let state = if status.is_copied {
                    "writable"
                } else if status.is_recopying {
                    "writable, but the tables that were being copied again are incomplete"
                } else {
                    "incomplete, and should be dropped"
                };
                say(&format!("the job is discarded; its databases are {state}"));
                Ok(())
            }
        }
    })
}

/// Runs `rutile import --follow`.
pub fn follow<'a>(url: &'a str, to: &'a ServerArgs, jobs: usize) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let args = MigrateStartArgs {
            from: SourceArgs { source: Some(url.to_owned()), ..SourceArgs::default() },
            to: to.clone(),
            position: None,
            jobs: Some(jobs as u64),
            range_rows: None,
            rate_limit: None,
            filter: FilterArgs::default(),
            accept_changed_text: false,
            no_accounts: false,
            ignore_lower_case_table_names: false,
            detach: false,
        };
        start(&args).await
    })
}

fn describe(status: &ReplicaStatus) -> String {
    let settings = &status.settings;
    let addresses = match &status.report.source {
        Some(source) => vec![(source.host.clone(), source.port)],
        None => settings.addresses(),
    };
    let addresses: Vec<String> = addresses.iter().map(|(host, port)| format!("{host}:{port}")).collect();
    let databases =
        if settings.databases.is_empty() { "all".to_owned() } else { settings.databases.join(", ") };
    let mut lines = vec![
        format!("state:     {}", status.summary()),
        format!("source:    {}@{}", settings.user, addresses.join(",")),
        format!("databases: {databases}"),
    ];
    for (label, tables) in [("included", &settings.tables.included), ("excluded", &settings.tables.excluded)]
    {
        let names: Vec<String> = tables.iter().map(ToString::to_string).collect();
        if !names.is_empty() {
            lines.push(format!("{label}:  {}", names.join(", ")));
        }
    }
    if let Some(position) = status.position.as_ref().filter(|_| status.is_copied || status.is_recopying) {
        let transactions = status.report.applied_transactions;
        let rows = status.report.applied_rows;
        lines.push(format!("position:  {position}"));
        lines.push(format!("applied:   {transactions} transactions, {rows} rows"));
    }
    lines.extend(status.error().map(|error| format!("error:     {error}")));
    lines.join("\n")
}

async fn status(args: &MigrateStatusArgs) -> Result<()> {
    let Some(status) = JobControl::new(&args.to)?.status().await? else {
        let has_moved = !args.json && cutover::status(&args.to, &args.from).await?;
        return if has_moved { Ok(()) } else { Err(no_job()) };
    };
    if args.json {
        say(&serde_json::to_string_pretty(&status).map_err(|error| Error::Import(error.to_string()))?);
        return Ok(());
    }
    say(&describe(&status));
    for note in &status.notes {
        say(note);
    }
    cutover::status(&args.to, &args.from).await.map(drop)
}

async fn start(args: &MigrateStartArgs) -> Result<()> {
    let control = JobControl::new(&args.to)?;
    cutover::check_job_may_start(&args.to).await?;
    let existing = control.status().await?;
    if existing.is_none() && args.from.source.is_none() {
        return Err(Error::Config("the cluster has no replication job; give --source".to_owned()));
    }
    let mut settings = existing.as_ref().map(|status| status.settings.clone()).unwrap_or_default();
    let password = args.from.apply(&mut settings)?;
    settings.copy_threads = args.jobs.unwrap_or(settings.copy_threads);
    settings.copy_range_rows = args.range_rows.unwrap_or(settings.copy_range_rows);
    settings.copy_rows_per_s = args.rate_limit.or(settings.copy_rows_per_s);
    settings.accept_changed_text |= args.accept_changed_text;
    args.filter.apply(&mut settings);
    settings.copies_accounts &= !args.no_accounts;
    settings.ignores_name_case |= args.ignore_lower_case_table_names;
    let mut position =
        args.position.clone().map(BinlogPosition::try_from).transpose().map_err(Error::Config)?;
    if let Some(status) = existing.as_ref().filter(|status| status.state != ReplicaState::New) {
        if settings.databases != status.settings.databases || settings.tables != status.settings.tables {
            return Err(Error::Import(
                "the cluster's job follows other databases or tables; discard it first".to_owned(),
            ));
        }
        if position.is_some() && !status.is_copied && !status.is_recopying {
            return Err(Error::Import("the copy is not complete, so it cannot take a position".to_owned()));
        }
        position = position.filter(|position| moves(status, &settings, position));
    }
    let is_unchanged = existing.as_ref().is_some_and(|status| {
        status.settings == settings && status.report.source.is_some() && position.is_none()
    });
    if !is_unchanged {
        control.stop().await?;
        if let Err(refusal) = control.configure(&settings, password.as_deref(), position.as_ref()).await {
            match &existing {
                None => control.reset().await?,
                Some(status) if status.is_running() => control.start().await?,
                Some(_) => {}
            }
            return Err(refusal);
        }
    }
    let mut outcome = control.start().await;
    if outcome.is_ok() {
        outcome = watch(&control, args.detach).await;
    }
    // A new job that has achieved nothing should not keep the databases read-only.
    if matches!(outcome, Err(Error::Import(_)))
        && existing.is_none()
        && control.status().await?.is_some_and(|status| status.position.is_none())
    {
        control.stop().await?;
        control.reset().await?;
    }
    outcome
}

/// Returns whether `position` is meant to replace that of a job. A command that is repeated must not set the
/// job back.
fn moves(status: &ReplicaStatus, settings: &ReplicaSettings, position: &BinlogPosition) -> bool {
    let is_same_source = settings.addresses() == status.settings.addresses();
    let is_passed = status.position.as_ref().is_some_and(|applied| applied.contains(position));
    status.settings.start.as_ref() != Some(position) && !(is_same_source && is_passed)
}

/// Shows the job's progress and notes until it has caught up, or with `detaches`, until it has reached the
/// source.
pub(crate) async fn watch(control: &JobControl, detaches: bool) -> Result<()> {
    let output = ImportProgress::default();
    let start = Instant::now();
    let mut answered_at = start;
    let mut logged_at = start;
    let mut notes = 0;
    let mut error = None::<String>;
    let mut has_connected = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let status = match control.status().await {
            Err(Error::Connection(_)) if answered_at.elapsed() < OUTAGE_MAX => continue,
            status => status?.ok_or_else(no_job)?,
        };
        answered_at = Instant::now();
        for note in status.notes.iter().skip(notes) {
            output.print_line(note);
        }
        notes = status.notes.len();
        if !status.is_running() {
            return Err(not_running(&status));
        }
        has_connected |= status.report.source.is_some();
        if (status.is_copied && status.report.lag_s == Some(0)) || (detaches && has_connected) {
            output.print_line("the job goes on in the cluster; see `rutile migrate status`");
            say(&describe(&status));
            return Ok(());
        }
        match status.error() {
            Some(reason) if !has_connected && start.elapsed() > UNREACHED_MAX => {
                return Err(Error::Import(format!("the job cannot reach the source: {reason}")));
            }
            Some(reason) if has_connected && error.as_deref() != Some(reason) => {
                output.print_line(&format!("retrying: {reason}"));
                error = Some(reason.to_owned());
            }
            _ => {}
        }
        if std::io::stderr().is_terminal() {
            eprint!("\r{}\x1b[K", status.summary());
        } else if logged_at.elapsed() >= LOG_INTERVAL {
            output.print_line(&status.summary());
            logged_at = Instant::now();
        }
    }
}

async fn promote(args: &PromoteArgs) -> Result<()> {
    let control = JobControl::new(&args.to)?;
    let _lock = control.lock_commands().await?;
    control.wait_for_recopy().await?;
    let status = control.job().await?;
    if !status.is_copied {
        return Err(Error::Import(format!("the copy is not complete: {}", status.summary())));
    }
    if !args.force {
        check_source_is_fenced(&control).await?;
    }
    drain(&control).await?;
    control.stop().await?;
    let status = control.job().await?;
    // This is printed first, because the job and its position are about to be deleted.
    say(&format!(
        "last transaction applied: {}",
        status.position.as_ref().map(ToString::to_string).unwrap_or_default()
    ));
    if let Some(error) = status.error() {
        say(&format!("warning: the job had failed: {error}"));
    }
    let mut conn = control.connect_writer().await?;
    let modes: Option<(bool, bool)> = conn.query_first("SELECT @@global.read_only, @@log_bin").await?;
    let (is_read_only, has_log) = modes.unwrap_or_default();
    if is_read_only {
        conn.query_drop("SET GLOBAL read_only = OFF").await?;
    }
    if has_log {
        let row: Option<Row> = conn.query_first("SHOW BINARY LOG STATUS").await?;
        let own = row.map(|row| text(&row, 4)).unwrap_or_default();
        say(&format!("the same data in this cluster's binary log: {}", own.replace('\n', "")));
    }
    if args.auto_increment_gap > 0 {
        // The source's setting is unknown, and only the names of the databases matter.
        let case: Option<u64> = conn.query_first("SELECT @@lower_case_table_names").await?;
        let scope = Scope::new(&status.settings, case.unwrap_or_default(), case.unwrap_or_default())?;
        let databases = scope.copy_databases(&mut conn).await?;
        for mut counter in Counter::read_all(&mut conn, &databases).await? {
            if matches!(counter.data_type.as_str(), "int" | "bigint") {
                counter.next = counter.next.saturating_add(args.auto_increment_gap);
                counter.write(&mut conn).await?;
            }
        }
    }
    control.reset().await?;
    say("promoted: the databases are writable, and their events are enabled as on the source");
    Ok(())
}

/// Fails unless the source is read-only, or none of its addresses answers.
async fn check_source_is_fenced(control: &JobControl) -> Result<()> {
    let start = Instant::now();
    loop {
        let status = control.job().await?;
        let objection = match &status.report.source {
            Some(source) => {
                source.is_writable.then(|| format!("{}:{} answers and is writable", source.host, source.port))
            }
            None => answering_address(&status.settings)
                .await
                .map(|address| format!("{address} answers, and may be writable")),
        };
        let Some(objection) = objection else { return Ok(()) };
        if start.elapsed() > NOTICE_TIME {
            return Err(Error::Import(format!(
                "the source {objection}. Shut it down or make it read-only while the job runs, or add --force"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns an address of the source at which a server greets. Only the job has the password to ask it more.
async fn answering_address(settings: &ReplicaSettings) -> Option<String> {
    for (host, port) in settings.addresses() {
        let greeting = async { TcpStream::connect((host.as_str(), port)).await?.read_u8().await };
        if let Ok(Ok(_)) = tokio::time::timeout(PROBE_TIMEOUT, greeting).await {
            return Some(format!("{host}:{port}"));
        }
    }
    None
}

/// Waits until the job has applied all that it can get.
async fn drain(control: &JobControl) -> Result<()> {
    let mut position = None;
    let mut moved_at = Instant::now();
    loop {
        let status = control.job().await?;
        let is_drained = match &status.report.source {
            // A writable source has no end.
            Some(source) => source.is_writable || status.report.lag_s == Some(0),
            None => !status.is_running() || status.error().is_some(),
        };
        if status.position != position {
            position = status.position;
            moved_at = Instant::now();
        }
        // A source that answers can still have a transaction that takes long to apply.
        if is_drained || (status.report.source.is_none() && moved_at.elapsed() > DRAIN_STALL_MAX) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_position_does_not_set_the_job_back() {
        let at = |offset: u64| BinlogPosition::File("log.1".to_owned(), offset);
        let settings =
            ReplicaSettings { hosts: "a".to_owned(), start: Some(at(100)), ..ReplicaSettings::default() };
        let status =
            ReplicaStatus { settings: settings.clone(), position: Some(at(500)), ..ReplicaStatus::default() };
        assert_eq!(
            [100, 300, 700].map(|offset| moves(&status, &settings, &at(offset))),
            [false, false, true]
        );
        assert!(moves(&status, &ReplicaSettings { hosts: "b".to_owned(), ..settings }, &at(300)));
    }
}
