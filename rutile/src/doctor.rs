//! `rutile doctor`: runs the cluster health checks and prints the findings.

use rutile_client::Client;
use rutile_console::findings::{self, Level, TOPICS};
use rutile_console::survey::Survey;

use crate::cli::ClusterArgs;
use crate::error::{Error, Result};

/// Runs the checks. Warnings are printed but do not cause a failure.
///
/// # Errors
///
/// Fails if PD is unreachable or any check finds a problem.
pub async fn run(args: &ClusterArgs) -> Result<()> {
    crate::security::of_operator(args)?;
    let client = Client::connect(&args.pd)
        .await
        .map_err(|error| Error::PdMissing { endpoints: args.pd.join(","), reason: error.to_string() })?;
    let survey = Survey::take(&client).await;
    let found = findings::of(&survey);
    say!(
        "cluster {}, release {}, {} processes checked",
        client.cluster_id(),
        survey.map.cluster.release.as_deref().unwrap_or("unknown"),
        survey.processes.len()
    );
    for topic in TOPICS {
        let mut of_topic = found.iter().filter(|finding| finding.topic == topic).peekable();
        match (of_topic.peek(), topic) {
            (None, _) if survey.no_driver.is_some() => {}
            (None, "backups") if survey.logs.is_empty() => say!("-        backups: no continuous backup is running"),
            (None, _) => say!("ok       {topic}"),
            (Some(_), _) => {}
        }
        for finding in of_topic {
            let level = if finding.level == Level::Problem { "PROBLEM" } else { "warning" };
            say!("{level}  {topic}: {}\n         {}", finding.what, finding.advice);
        }
    }
    match found.iter().any(|finding| finding.level == Level::Problem) {
        true => Err(Error::Ctl("the cluster is unhealthy".to_owned())),
        false => Ok(()),
    }
}
