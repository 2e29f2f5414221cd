//! `rutile doctor`: runs the cluster health checks and prints the findings.

use rutile_catalog::peers::Peers;
use rutile_client::Client;
use rutile_console::findings::{self, Severity, TOPICS};
use rutile_console::survey::Survey;

use crate::cli::ClusterArgs;
use crate::error::{Error, Result};

/// Runs the checks. Warnings are printed but do not cause a failure.
///
/// # Errors
///
/// Fails if PD is unreachable or any check finds a problem.
pub async fn run(args: &ClusterArgs) -> Result<()> {
    crate::security::init_admin_tls(args)?;
    let client = Client::connect(&args.pd)
        .await
        .map_err(|error| Error::pd_unreachable(&args.pd, error.to_string()))?;
    // This process only makes calls, so it needs no address.
    let peers = Peers::new(client.clone(), String::new());
    let survey = Survey::take(&client, &peers).await;
    let all_findings = findings::check(&survey);
    say!(
        "cluster {}, release {}, {} processes checked",
        client.cluster_id(),
        survey.topology.cluster.release.as_deref().unwrap_or("unknown"),
        survey.processes.len()
    );
    for topic in TOPICS {
        let mut topic_findings = all_findings.iter().filter(|finding| finding.topic == topic).peekable();
        match (topic_findings.peek(), topic) {
            (None, _) if survey.pd_error.is_some() => {}
            (None, "backups") if survey.logs.is_empty() => {
                say!("-        backups: no continuous backup is running")
            }
            // Most clusters have no binary log.
            (None, "binlog") => {}
            (None, _) => say!("ok       {topic}"),
            (Some(_), _) => {}
        }
        for finding in topic_findings {
            let level = if finding.level == Severity::Problem { "PROBLEM" } else { "warning" };
            say!("{level}  {topic}: {}\n         {}", finding.message, finding.advice);
        }
    }
    match all_findings.iter().any(|finding| finding.level == Severity::Problem) {
        true => Err(Error::Ctl("the cluster is unhealthy".to_owned())),
        false => Ok(()),
    }
}
