//! Jobs page: schema changes, imports, exports, backups, restores and replication.

use maud::{Markup, html};
use rutile_backup::task::BackupTask;
use rutile_catalog::meta;
use rutile_cluster::background_task::BackgroundTask;
use rutile_error::Result;
use rutile_schema::model::job::JobState;

use super::{PageRequest, table};
use crate::units;

const ROWS_MAX: usize = 30;
const TITLES: [&str; 6] = ["Type", "Target", "State", "Progress", "Time left", "Started (UTC)"];
const TIME: &str = "%Y-%m-%d %H:%M:%S";

fn row(
    [kind, subject, state]: [&str; 3],
    percent: Option<u64>,
    remaining_s: Option<u64>,
    started_ms: u64,
) -> Markup {
    html! {
        tr {
            td { (kind) }
            td { (subject) }
            td { (state) }
            td.unbroken { @if let Some(percent) = percent { label { progress value=(percent) max="100" {} " " (percent) " %" } } }
            td { @if let Some(remaining_s) = remaining_s { (units::seconds(remaining_s.max(1) as f64)) } }
            td.unbroken { (units::time(started_ms / 1000, TIME)) }
        }
    }
}

/// Renders the jobs page.
///
/// # Errors
///
/// Fails if the jobs cannot be read from the cluster.
pub async fn page(request: &PageRequest) -> Result<Markup> {
    let client = &request.console.instance.client;
    let snapshot = client.snapshot(client.timestamp().await?);
    let (mut jobs, tasks, logs) =
        tokio::try_join!(meta::jobs(&snapshot), BackgroundTask::list(client), BackupTask::list(client))?;
    jobs.sort_by_key(|job| job.state.is_finished());
    let mut changes = html! {};
    for job in jobs.iter().take(ROWS_MAX) {
        let progress = if job.state.is_finished() { None } else { meta::progress(&snapshot, job.id).await? };
        let report = job.progress_report(progress.as_ref());
        let state = if job.state == JobState::Done { BackgroundTask::DONE } else { job.state.name() };
        let subject = format!("{}.{}", job.database, job.table);
        changes.0 += &row(
            [&job.kind, subject.trim_end_matches('.'), state],
            report.percent,
            report.remaining_s,
            job.created_ms as u64,
        )
        .0;
    }
    let tasks = html! {
        @for task in tasks.iter().take(ROWS_MAX) {
            (row([&task.kind, &task.subject, task.state()], Some(task.percent()), task.seconds_left(), task.started_ms))
        }
    };
    let logs = html! {
        @for log in &logs {
            tr {
                td { (log.subject()) }
                td.unbroken { (units::time(rutile_client::clock::wall_ms(log.until()) / 1000, TIME)) }
                td { (log.schedule.to_string()) }
                td { (log.last_error().unwrap_or(log.status())) }
            }
        }
    };
    let replica = rutile_engine::replica::status(&request.console.instance, None).await?;
    let replication = html! {
        @if let Some(status) = &replica {
            tr {
                td { (status.settings.hosts) }
                td { @if status.settings.databases.is_empty() { "All" } @else { (status.settings.databases.join(", ")) } }
                td { (status.summary()) @if let Some(error) = status.error() { ": " (error) } }
                td.unbroken { label { progress value=(status.copy_percent()) max="100" {} " " (status.copy_percent()) " %" } }
                td { @if let Some(position) = &status.position { (position.to_string()) } }
            }
        }
    };
    let binlog = request.console.instance.binlog.state();
    Ok(html! {
        h2 { "Imports, exports, backups and restores" }
        (table("Imports, exports, backups and restores", &TITLES, &tasks, "None so far."))
        h2 { "Continuous and scheduled backups" }
        (table("Continuous and scheduled backups", &["Target", "Checkpoint (UTC)", "Schedule", "State"], &logs, "None. Start one with BACKUP DATABASE * TO '…' CONTINUOUS."))
        h2 { "Replication" }
        (table("Replication", &["Source", "Databases", "State", "Copy", "Position"], &replication, "None. Start it with rutile migrate start."))
        h2 { "Binary log" }
        p {
            @if let Some(incident) = &binlog.incident { "Stopped. " (incident) ". " }
            @else if binlog.enabled { "On, " (units::seconds(binlog.lag.as_secs_f64())) " behind. " } @else { "Off. " }
            "Its files hold " (units::bytes(binlog.size_bytes as f64)) "."
        }
        h2 { "Schema changes" }
        (table("Schema changes", &TITLES, &changes, "None so far."))
    })
}
