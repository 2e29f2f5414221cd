//! SHOW JOBS, BACKUPS, RESTORES, IMPORTS and EXPORTS, and the result sets of BACKUP, RESTORE and EXPORT.

use std::time::Duration;

use rutile_backup::task::BackupTask;
use rutile_backup::{BackupSummary, ListedItem, format_utc, format_utc_ms};
use rutile_client::clock;
use rutile_cluster::background_task::BackgroundTask;
use rutile_error::Result;
use rutile_executor::context::{Output, StatementContext};
use rutile_executor::system_tables::{opt_string, string, uint};
use rutile_proto::ids::Timestamp;
use rutile_types::Datum;

use super::result::ShowResult;
use crate::job_list::JobStatus;

/// The columns of SHOW JOBS.
pub(super) const JOB_TITLES: &str = "Kind:64 Job_id:n Subject:text State:64 Server:text Percent:n Seconds_left:n \
                                     Begun_UTC:32 Details:text Error:text";

/// Returns the row of SHOW JOBS for a job.
pub(crate) fn job_row(job: JobStatus) -> Vec<Datum> {
    let number = |number: Option<u64>| number.map_or(Datum::Null, uint);
    vec![
        string(job.kind.name()),
        number(job.id),
        string(job.subject),
        string(job.phase.name()),
        opt_string(job.server),
        number(job.percent),
        number(job.seconds_left),
        job.started_ms.map_or(Datum::Null, time),
        string(job.details),
        opt_string(job.error),
    ]
}

/// Lists continuous and scheduled backups, followed by the running and most recent tasks of this kind.
pub(super) async fn tasks(kind: &str, ctx: &StatementContext) -> Result<ShowResult> {
    let mut rows = Vec::new();
    let is_backup = kind == "BACKUP";
    let moment = |ts: Timestamp| time(clock::wall_ms(ts));
    for task in BackupTask::list(&ctx.client).await?.iter().filter(|_| is_backup) {
        rows.push(vec![
            string(task.subject()),
            string(task.status()),
            Datum::Null,
            Datum::Null,
            task.earliest().map_or(Datum::Null, moment),
            moment(task.until()),
            string(task.schedule.to_string()),
            task.schedule.next_run().filter(|_| !task.is_stopped()).map_or(Datum::Null, moment),
            opt_string(task.last_error()),
            opt_string(
                task.gap().map(|(start, end)| format!("{} to {}", format_utc(start), format_utc(end))),
            ),
        ]);
    }
    for task in
        BackgroundTask::list(&ctx.client).await?.iter().filter(|task| task.kind.eq_ignore_ascii_case(kind))
    {
        let progress = task.progress();
        let [started, updated] = [task.started_ms, task.updated_ms].map(time);
        rows.push(vec![
            string(&task.subject),
            string(task.state()),
            progress.percent.map_or(Datum::Null, uint),
            progress.seconds_left.map_or(Datum::Null, uint),
            started,
            updated,
        ]);
    }
    let more = if is_backup { " Schedule:text Next_run_UTC:32 Last_error:text Gap:text" } else { "" };
    let result = ShowResult::empty(&format!(
        "Subject:text State:text Percent:n Seconds_left:n Begun_UTC:32 Until_UTC:32{more}"
    ));
    rows.iter_mut().for_each(|row| row.resize(result.columns.len(), Datum::Null));
    Ok(result.with_rows(rows))
}

/// Builds the single-row result of a finished BACKUP, RESTORE or EXPORT.
///
/// # Errors
///
/// Fails if the row cannot be converted to the column types.
pub fn backup_result(summary: &BackupSummary, elapsed: Duration) -> Result<Output> {
    let checksum = opt_string(summary.checksum.map(|checksum| format!("{checksum:016x}")));
    let row = vec![
        string(&summary.location),
        time(summary.as_of_ms),
        uint(summary.tables as u64),
        uint(summary.bytes),
        checksum,
        string(format!("{:.2}", elapsed.as_secs_f64())),
    ];
    ShowResult::empty("Place:text As_of_UTC:32 Tables:n Bytes:n Checksum:16 Seconds:16")
        .with_rows(vec![row])
        .output()
}

/// Builds the result of BACKUP LIST.
///
/// # Errors
///
/// Fails if the rows cannot be converted to the column types.
pub fn backup_list(items: Vec<ListedItem>) -> Result<Output> {
    let row = |item: ListedItem| {
        let (from_ms, until_ms) = item.period_ms.unzip();
        vec![
            string(item.kind),
            opt_string(item.name),
            from_ms.map_or(Datum::Null, time),
            until_ms.map_or(Datum::Null, time),
            item.bytes.map_or(Datum::Null, uint),
            opt_string(item.details),
        ]
    };
    ShowResult::empty("Kind:16 Name:text From_UTC:32 Until_UTC:32 Bytes:n Details:text")
        .with_rows(items.into_iter().map(row).collect())
        .output()
}

fn time(unix_ms: u64) -> Datum {
    string(format_utc_ms(unix_ms).trim_end_matches(" UTC"))
}
