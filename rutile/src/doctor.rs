//! `rutile doctor`: runs the cluster health checks and prints the findings.

use rutile_client::Client;
use rutile_cluster::peers::Peers;
use rutile_console::active_jobs;
use rutile_console::assessment::Assessment;
use rutile_console::hot_spots;
use rutile_health::checks::{self, TOPICS};
use rutile_health::{Finding, Severity};

use crate::cli::DoctorArgs;
use crate::ctl::{Format, damage};
use crate::error::{Error, Result};

/// Runs the checks. Warnings are printed but do not cause a failure.
///
/// # Errors
///
/// Fails if PD is unreachable, any check finds a problem, or a requested verification fails.
pub async fn run(options: &DoctorArgs) -> Result<()> {
    let args = &options.cluster;
    crate::security::init_admin_tls(args)?;
    let client = match Client::connect(&args.pd).await {
        Ok(client) => client,
        Err(error) => {
            let error = Error::pd_unreachable(&args.pd, error.to_string()).await;
            if matches!(error, Error::CertificatesRequired { .. }) {
                return Err(error);
            }
            // The members that were not asked may well have a quorum.
            let message = format!("PD does not answer at {}", args.pd.join(", "));
            let advice = "Give --pd the addresses of the other nodes too. Start the processes that are down.";
            print(&checks::UNREACHABLE.finding(Severity::Problem, message).with_advice(advice));
            return Err(error);
        }
    };
    let verified = if options.verify { damage::verify(&client, None, Format::Tabs).await } else { Ok(()) };
    // This process only makes calls, so it needs no address.
    let peers = Peers::new(client.clone(), String::new());
    let assessment = Assessment::settled(&client, &peers).await;
    let survey = &assessment.survey;
    let mut all_findings = assessment.summarized_findings();
    all_findings.extend(hot_spots::findings(&client, survey).await);
    all_findings.extend(active_jobs::findings(&peers, survey).await);
    say!(
        "cluster {}, release {}, {} processes checked",
        client.cluster_id(),
        survey.topology.cluster.release.as_deref().unwrap_or("unknown"),
        survey.processes.len()
    );
    // A process that reports itself unfit, such as for a stalled disk, is often the cause of the other
    // findings.
    let mut topics = TOPICS.to_vec();
    topics.sort_by_key(|&topic| {
        !all_findings.iter().any(|finding| finding.topic == topic && finding.disqualifies)
    });
    for topic in topics {
        let topic_findings = || all_findings.iter().filter(move |finding| finding.topic == topic);
        // The findings of a topic may be part of that of a process that is down.
        let mut checked =
            topic_findings().chain(assessment.findings.iter().filter(|finding| finding.topic == topic));
        if survey.pd_error.is_none() && checked.all(|finding| finding.severity == Severity::Info) {
            match topic {
                "backups" if survey.backups.is_empty() => {
                    say!("-        backups: no continuous or scheduled backup is running")
                }
                "replicas" if assessment.is_on_tikv() => say!("-        replicas: not checked on TiKV"),
                // Most clusters have no binary log, and hot spots, replication and jobs are only shown.
                "binlog" | "load" | "replication" | "jobs" => {}
                _ => say!("ok       {topic}"),
            }
        }
        topic_findings().for_each(print);
    }
    if all_findings.iter().any(|finding| finding.severity == Severity::Problem) {
        Err(Error::Ctl("the cluster is unhealthy".to_owned()))
    } else {
        verified
    }
}

fn print(Finding { check, topic, severity, message, advice, .. }: &Finding) {
    let level = match severity {
        Severity::Info => "info   ",
        Severity::Warning => "warning",
        Severity::Problem => "PROBLEM",
    };
    say!("{level}  {topic}: {message}");
    if *severity != Severity::Info {
        say!("         {advice}\n         See docs/operating/runbooks.md#{check}");
    }
}
