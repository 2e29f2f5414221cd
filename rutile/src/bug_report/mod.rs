//! `rutile bug-report`: collects the state of a cluster in one archive.
//!
//! It asks one process at a time, because a profile slows that process down. Whatever cannot be collected is
//! noted in the archive, and does not fail the command.
//!
//! The archive has no secrets and no row data. The processes filter their own logs and settings (see
//! `crate::diagnostics`), and `health` filters the findings. Regions and operators are left out,
//! because their keys contain the values of rows.

mod health;
mod targets;

use std::collections::HashSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use rutile_client::Client;
use rutile_cluster::peers::{PeerError, Peers};
use rutile_console::active_jobs;
use rutile_console::assessment::Assessment;
use rutile_net::http;
use rutile_profile::http::{CPU_PATH, HEAP_PATH};
use rutile_proto::release::Release;
use rutile_transfer::output::counted;
use serde::Serialize;
use serde_json::Value;

use self::targets::{Contact, Target};
use crate::cli::BugReportArgs;
use crate::diagnostics::{Diagnostics, GetDiagnostics, WITHHELD, without_secrets};
use crate::error::{Error, Result};

/// Time limit for one request, in addition to the duration of a CPU profile.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Time that a process may take to find the function names of a profile.
const SYMBOLS_TIMEOUT: Duration = Duration::from_secs(60);
/// Part of the answer of a playground or a separate PD member to a request for the nodes.
const HAS_NO_NODES: &str = "only `rutile start` runs nodes";
const TOO_OLD: &str = "it has no diagnostics, as releases before 0.6.0 and TiKV have none";

/// Runs the command.
///
/// # Errors
///
/// Fails if no PD member answers, or if the archive exists or cannot be written.
pub async fn run(args: &BugReportArgs) -> Result<()> {
    crate::security::init_admin_tls(&args.cluster)?;
    let now = chrono::DateTime::from_timestamp_micros(rutile_base::clock::now_us()).unwrap_or_default();
    let name = format!("rutile-report-{}", now.format("%Y%m%d-%H%M%S"));
    let path = args.output.clone().unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    check_output(&path)?;

    let mut report = Report::default();
    let (pd, members) = find_pd(&args.cluster.pd).await?;
    report.add_json("cluster/members.json", &members);
    // This comes first, because it waits for an election that is under way.
    let peers = report.add_health(&args.cluster.pd).await;
    let nodes = match call_pd(&pd, "nodes").await {
        Err(http::Error::Rejected(reason)) if reason.contains(HAS_NO_NODES) => Value::Null,
        answer => report.add_answer("cluster/nodes.json", answer),
    };
    let stores = report.add_answer("cluster/stores.json", call_pd(&pd, "stores").await);
    report.add_answer("cluster/summary.json", call_pd(&pd, "cluster").await);
    report.add_answer("cluster/scheduling.json", call_pd(&pd, "config/schedule").await.map(without_secrets));
    for target in targets::list(&nodes, &members, &stores, peers.as_deref()) {
        report.add_process(&target, peers.as_deref(), args.cpu_seconds).await;
    }

    let summary = format!(
        "Rutile bug report of {} UTC, collected by release {}.\n\
         \"{WITHHELD}\" stands for text that is withheld, because it could contain secrets or row data.\n\n\
         Not collected: {}\n{}",
        now.format("%Y-%m-%d %H:%M:%S"),
        Release::current(),
        counted(report.gaps.len(), "item"),
        lines(&report.gaps),
    );
    report.files.insert(0, ("README.txt".to_owned(), summary.into_bytes()));
    report
        .write(&path, &name, now.timestamp().unsigned_abs())
        .map_err(|error| output_error(&path, &error))?;
    say!(
        "Wrote {} (processes: {}, items not collected: {}).",
        path.display(),
        report.process_ids.len(),
        report.gaps.len()
    );
    Ok(())
}

/// Checks that the archive can be created, before minutes are spent on its contents.
fn check_output(path: &Path) -> Result<()> {
    let created = std::fs::File::create_new(path).and_then(|_| std::fs::remove_file(path));
    created.map_err(|error| output_error(path, &error))
}

fn output_error(path: &Path, error: &std::io::Error) -> Error {
    Error::Ctl(format!("cannot write {}: {error}; choose another file with --output", path.display()))
}

async fn call_pd(address: &str, path: &str) -> std::result::Result<Value, http::Error> {
    http::call(address, "GET", &format!("/pd/api/v1/{path}"), None).await
}

/// Returns the first endpoint that answers, and its list of members. It needs no leader.
async fn find_pd(endpoints: &[String]) -> Result<(String, Value)> {
    let mut reason = "no address given".to_owned();
    for endpoint in endpoints {
        match call_pd(endpoint, "members").await {
            Ok(members) if members["members"].is_array() => return Ok((endpoint.clone(), members)),
            Ok(_) => reason = format!("{endpoint} is not a placement driver"),
            Err(error) => reason = error.to_string(),
        }
    }
    Err(Error::pd_unreachable(endpoints, reason).await)
}

async fn ask(contact: &Contact, peers: Option<&Peers>) -> std::result::Result<Diagnostics, String> {
    match contact {
        Contact::Http(address) => {
            match http::call_within(TIMEOUT, address, "GET", rutile_net::diagnostics::PATH, None).await {
                Ok(response) => serde_json::from_value(response).map_err(|_| TOO_OLD.to_owned()),
                // The response to an unknown path has no body.
                Err(http::Error::Rejected(reason)) if reason.is_empty() => Err(TOO_OLD.to_owned()),
                Err(http::Error::Rejected(reason)) => Err(reason),
                Err(http::Error::Unreachable { reason, .. }) => Err(format!("it is unreachable: {reason}")),
            }
        }
        Contact::Peer(server) => {
            let peers = peers.expect("SQL servers are listed only with their registry");
            peers.call(*server, GetDiagnostics, TIMEOUT).await.map_err(|error| match error {
                PeerError::NotServing => format!("{error}, or {TOO_OLD}"),
                _ => format!("it is unreachable: {error}"),
            })
        }
    }
}

fn lines(lines: &[String]) -> String {
    lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect()
}

/// The contents of the archive.
#[derive(Default)]
struct Report {
    /// The path and the contents of each file.
    files: Vec<(String, Vec<u8>)>,
    /// The items that could not be collected, each with the reason.
    gaps: Vec<String>,
    /// The processes that have been collected.
    process_ids: HashSet<u64>,
}

impl Report {
    fn note_gap(&mut self, item: &str, reason: &str) {
        eprintln!("warning: {item}: {reason}");
        self.gaps.push(format!("{item}: {reason}"));
    }

    fn add_json(&mut self, path: &str, value: &impl Serialize) {
        let text = serde_json::to_string_pretty(value).expect("all keys are strings") + "\n";
        self.files.push((path.to_owned(), text.into_bytes()));
    }

    /// Adds an answer of PD and returns it, or notes the failure and returns null.
    fn add_answer(&mut self, path: &str, answer: std::result::Result<Value, http::Error>) -> Value {
        match &answer {
            Ok(value) => self.add_json(path, value),
            Err(error) => self.note_gap(path, &error.to_string()),
        }
        answer.unwrap_or_default()
    }

    /// Adds the findings of the health checks. Returns the SQL servers, which the checks have read from the
    /// registry, or `None` if PD has no leader.
    async fn add_health(&mut self, endpoints: &[String]) -> Option<Arc<Peers>> {
        const PATH: &str = "cluster/health.json";
        let Ok(Ok(client)) = tokio::time::timeout(http::TIMEOUT, Client::connect(endpoints)).await else {
            self.note_gap(PATH, "PD has no leader, so only its voting members are asked");
            return None;
        };
        // This process only makes calls, so it needs no address.
        let peers = Peers::new(client.clone(), String::new());
        let assessment = Assessment::settled(&client, &peers).await;
        let jobs = active_jobs::findings(&peers, &assessment.survey).await;
        let findings: Vec<Value> = assessment.findings.iter().chain(&jobs).map(health::describe).collect();
        self.add_json(PATH, &findings);
        if assessment.survey.pd_error.is_some() || assessment.survey.catalog_error.is_some() {
            self.note_gap("separate SQL servers", "the catalog cannot be read, so they may be missing");
        }
        Some(peers)
    }

    async fn add_process(&mut self, target: &Target, peers: Option<&Peers>, cpu_seconds: u64) {
        let name = &target.name;
        let diagnostics = match ask(&target.contact, peers).await {
            Ok(diagnostics) => diagnostics,
            Err(reason) => return self.note_gap(name, &reason),
        };
        if !self.process_ids.insert(diagnostics.process_id) {
            return;
        }
        eprintln!("Collecting {name}.");
        self.add_json(&format!("{name}/process.json"), &diagnostics.process);
        self.add_json(&format!("{name}/settings.json"), &diagnostics.settings);
        if let Some(variables) = &diagnostics.variables {
            self.add_json(&format!("{name}/variables.json"), variables);
        }
        self.files.push((format!("{name}/log.txt"), lines(&diagnostics.log).into_bytes()));

        let Some(address) = &target.status_address else {
            return self.note_gap(name, "it has no metrics and profiles without --status-addr");
        };
        // Only the SQL server's port has the metrics of all roles of a node.
        let metrics_address = diagnostics.status_address.as_ref().unwrap_or(address);
        self.download(format!("{name}/metrics.txt"), metrics_address, "/metrics", TIMEOUT).await;
        if cpu_seconds > 0 {
            let request = format!("{CPU_PATH}?seconds={cpu_seconds}");
            let timeout = Duration::from_secs(cpu_seconds) + TIMEOUT + SYMBOLS_TIMEOUT;
            self.download(format!("{name}/cpu.pb.gz"), address, &request, timeout).await;
        }
        self.download(format!("{name}/heap.pb.gz"), address, HEAP_PATH, TIMEOUT + SYMBOLS_TIMEOUT).await;
    }

    async fn download(&mut self, path: String, address: &str, request: &str, timeout: Duration) {
        match http::download(timeout, address, request).await {
            Ok(contents) => self.files.push((path, contents)),
            Err(error) => self.note_gap(&path, &error.to_string()),
        }
    }

    /// Writes the files to a new archive, in the directory `root`.
    fn write(&self, path: &Path, root: &str, modified_s: u64) -> std::io::Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (name, contents) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(contents.len() as u64);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(modified_s);
            archive.append_data(&mut header, format!("{root}/{name}"), contents.as_slice())?;
        }
        let bytes = archive.into_inner()?.finish()?;
        std::fs::File::create_new(path)?.write_all(&bytes)
    }
}
