//! ADMIN SHOW DDL JOBS: running DDL jobs and the most recently finished ones. The leading columns match
//! TiDB's.

use rutile_catalog::meta;
use rutile_cluster::jobs::ProgressReport;
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables::{datetime_from_ms, opt_string, string, uint};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::SchemaState;
use rutile_schema::model::job::{DdlJob, JobProgress};
use rutile_types::{Datum, FieldType};

use super::result::ShowResult;

/// Default number of finished jobs to show.
const FINISHED_JOBS_DEFAULT: u64 = 10;
const TITLES: &str = "JOB_ID:n DB_NAME:64 TABLE_NAME:64 JOB_TYPE:64 SCHEMA_STATE:64 SCHEMA_ID:n TABLE_ID:n ROW_COUNT:n \
                      CREATE_TIME START_TIME END_TIME STATE:64 PERCENT:n ROWS_PER_SECOND:n SECONDS_LEFT:n ERROR:text \
                      QUERY:text";

/// Lists all running jobs and up to `finished_limit` finished ones.
///
/// # Errors
///
/// Fails if the jobs cannot be read from the cluster.
pub async fn jobs(finished_limit: Option<u64>, ctx: &StatementContext) -> Result<ShowResult> {
    let snapshot = ctx.client.snapshot(Timestamp::MAX);
    let (finished, running): (Vec<DdlJob>, Vec<DdlJob>) =
        meta::jobs(&snapshot).await?.into_iter().partition(|job| job.state.is_finished());
    let mut rows = Vec::new();
    for job in &running {
        let progress = meta::progress(&snapshot, job.id).await?;
        rows.push(row(job, progress.as_ref(), ctx));
    }
    let limit = usize::try_from(finished_limit.unwrap_or(FINISHED_JOBS_DEFAULT)).unwrap_or(usize::MAX);
    rows.extend(finished.iter().take(limit).map(|job| row(job, None, ctx)));
    let mut result = ShowResult::empty(TITLES).with_rows(rows);
    for (_, ty) in &mut result.columns[8..11] {
        *ty = FieldType { not_null: ty.not_null, ..FieldType::datetime(0) };
    }
    Ok(result)
}

fn row(job: &DdlJob, progress: Option<&JobProgress>, ctx: &StatementContext) -> Vec<Datum> {
    let ProgressReport { done, percent, units_per_s, seconds_left } =
        ProgressReport::of_ddl_job(job, progress);
    let number = |number: Option<u64>| number.map_or(Datum::Null, uint);
    vec![
        uint(job.id.0 as u64),
        string(&job.database),
        string(&job.table),
        string(&job.kind),
        string(state_name(job.schema_state)),
        uint(job.database_id as u64),
        uint(job.table_id.0 as u64),
        uint(done),
        datetime_from_ms(job.created_ms, ctx),
        datetime_from_ms(job.created_ms, ctx),
        job.ended_ms.map_or(Datum::Null, |ended_ms| datetime_from_ms(ended_ms, ctx)),
        string(job.state.name()),
        number(percent),
        number(units_per_s.map(|rate| rate as u64)),
        number(seconds_left),
        opt_string(job.error.as_ref().map(|error| format!("{}: {}", error.code, error.message))),
        string(&job.statement),
    ]
}

fn state_name(state: SchemaState) -> &'static str {
    match state {
        SchemaState::Absent => "none",
        SchemaState::DeleteOnly => "delete only",
        SchemaState::WriteOnly => "write only",
        SchemaState::WriteReorganization => "write reorganization",
        SchemaState::Public => "public",
    }
}
