//! Jobs page: the list of SHOW JOBS, as the user's account may see it.

use maud::{Html, html};
use rutile_engine::job_list::{self, JobStatus};
use rutile_error::Result;

use super::{PageRequest, table};
use crate::units;

/// Maximum number of rows in each table.
const ROWS_MAX: usize = 200;
const TITLES: [&str; 8] =
    ["Kind", "Target", "State", "Progress", "Time left", "Started (UTC)", "Server", "Details"];
const TIME: &str = "%Y-%m-%d %H:%M:%S";

fn rows(jobs: &[JobStatus]) -> Html {
    html! {
        @for job in jobs.iter().take(ROWS_MAX) {
            tr {
                td { (job.kind.name()) }
                td { (job.subject) }
                td { (job.phase.name()) }
                td.unbroken {
                    @if let Some(percent) = job.percent {
                        label { progress value=(percent) max="100" {} " " (percent) " %" }
                    }
                }
                td { @if let Some(seconds) = job.seconds_left { (units::seconds(seconds.max(1) as f64)) } }
                td.unbroken { @if let Some(started_ms) = job.started_ms { (units::time(started_ms / 1000, TIME)) } }
                td { @if let Some(server) = &job.server { (server) } }
                td { (job.details) @if let Some(error) = &job.error { " " (error) } }
            }
        }
    }
}

/// Renders the jobs page.
///
/// # Errors
///
/// Fails if the jobs cannot be read from the cluster.
pub async fn page(request: &PageRequest) -> Result<Html> {
    let jobs = job_list::list(&request.console.instance, &request.user.access).await?;
    let (ended, current): (Vec<JobStatus>, Vec<JobStatus>) =
        jobs.into_iter().partition(|job| job.phase.has_ended());
    Ok(html! {
        h2 { "Current jobs" }
        (table("Current jobs", &TITLES, &rows(&current), "None that this account may see."))
        @if current.len() > ROWS_MAX {
            p { "SHOW JOBS lists " (current.len() - ROWS_MAX) " more." }
        }
        h2 { "Ended jobs" }
        (table("Ended jobs", &TITLES, &rows(&ended), "None that this account may see."))
    })
}
