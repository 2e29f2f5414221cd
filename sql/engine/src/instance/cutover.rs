//! The server's part in `rutile migrate cutover`. It probes the job's source before a cutover relies on that
//! connection, and the former source's replication afterwards.
//!
//! The cluster cannot tell from a replica's connection whether that applies what it receives, so it must ask
//! the former source. For that it keeps the job that the cutover has deleted, with its password, as
//! [`StoredVariables::former_replica`]. It does so only while the record of the cutover expects a way back.

use std::sync::Arc;
use std::time::Duration;

use rutile_cluster::peers::{PeerError, PeerRequest};
use rutile_error::{Error, Result};
use rutile_health::{Finding, Severity, checks};
use rutile_proto::release::Release;
use rutile_replication::probe::{self, WayBack};
use rutile_schema::model::replica::{ReplicaJob, ReplicaState};
use rutile_schema::model::variables::StoredVariables;
use serde::{Deserialize, Serialize};

use super::Instance;

/// The release that keeps the former job, and has the requests of this module.
const FIRST_RELEASE: Release = Release(0, 6, 0);
/// Time for which a server may probe the job's source.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest lag of replication that is healthy, in either direction.
pub const LAG_S_MAX: u64 = 60;
const UNKNOWN_ADVICE: &str = "Keep the migration's account on the former source, with REPLICATION CLIENT or MariaDB's \
     SLAVE MONITOR. If you no longer need the way back, retire it.";

/// The fields of the command's record that the server reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Record {
    is_back: bool,
    phase: String,
    has_way_back: bool,
    identity: String,
}

impl Record {
    /// Reads the record, if the source follows the cluster according to it, or may do so again.
    fn with_way_back(variables: &StoredVariables) -> Option<Record> {
        let record: Record = serde_json::from_str(variables.cutover()?).ok()?;
        let has_way_back = if record.is_back {
            record.phase != "Done"
        } else {
            record.has_way_back && ["Opening", "Done"].contains(&record.phase.as_str())
        };
        has_way_back.then_some(record)
    }
}

fn is_started(job: &ReplicaJob) -> bool {
    job.state != ReplicaState::New
}

/// Returns whether a former source should follow the cluster now.
#[must_use]
pub fn expects_way_back(variables: &StoredVariables) -> bool {
    let is_following = variables.replica.as_ref().is_some_and(is_started);
    let is_expected = |record: Record| record.phase == if record.is_back { "Begun" } else { "Done" };
    !is_following && Record::with_way_back(variables).is_some_and(is_expected)
}

/// Keeps or forgets the former job, after a change of the job or of a variable. `earlier` is the job before
/// that change.
pub(crate) fn update_former_job(variables: &mut StoredVariables, earlier: Option<&ReplicaJob>) {
    if variables.replica.as_ref().is_some_and(is_started) || Record::with_way_back(variables).is_none() {
        variables.former_replica = None;
    } else if let Some(job) = earlier.filter(|job| is_started(job))
        && Release::enabled() >= FIRST_RELEASE
    {
        variables.former_replica = Some(job.clone());
    }
}

/// Asks a server whether it could run the job, with the source that has this identity.
#[derive(Clone, Serialize, Deserialize)]
struct CheckSource {
    identity: String,
}

impl PeerRequest for CheckSource {
    const METHOD: &'static str = "check_replica_source";
    type Response = std::result::Result<(), String>;
}

/// Asks a server to probe the former source, which takes up to four seconds.
/// The answer is `None` if it has no account for that.
#[derive(Clone, Serialize, Deserialize)]
pub struct CheckWayBack;

impl PeerRequest for CheckWayBack {
    const METHOD: &'static str = "check_way_back";
    type Response = Option<WayBackHealth>;
}

/// The state of the former source's replication from the cluster.
#[derive(Serialize, Deserialize)]
pub struct WayBackHealth {
    pub finding: Finding,
    /// The lag, if the former source follows.
    pub lag_s: Option<u64>,
}

impl From<WayBack> for WayBackHealth {
    fn from(way_back: WayBack) -> WayBackHealth {
        let lag_s = if let WayBack::Following { lag_s } = way_back { lag_s } else { None };
        let problem = |message: String| checks::WAY_BACK.finding(Severity::Problem, message);
        let finding = match way_back {
            WayBack::Following { lag_s: Some(lag_s) } if lag_s > LAG_S_MAX => {
                problem(format!("the way back lags: the former source is {lag_s} s behind"))
            }
            WayBack::Following { .. } => {
                checks::WAY_BACK.finding(Severity::Info, "the way back works: the former source follows")
            }
            WayBack::Broken(reason) => problem(format!(
                "the way back is broken, because the former source does not follow: {reason}"
            )),
            WayBack::Unknown(reason) => {
                let message = format!("the way back to the former source cannot be checked: {reason}");
                checks::WAY_BACK.finding(Severity::Warning, message).with_advice(UNKNOWN_ADVICE)
            }
        };
        WayBackHealth { finding, lag_s }
    }
}

/// Makes this server answer the requests of this module.
pub(crate) fn register_handlers(instance: &Arc<Instance>) {
    let peers = instance.catalog.peers();
    let this = Arc::clone(instance);
    peers.handle(move |CheckSource { identity }| {
        let job = this.catalog.snapshot().replica_job().cloned();
        async move {
            let job = job.ok_or("it has not loaded the job")?;
            Box::pin(probe::check_source(&job, &identity)).await.map_err(|error| error.to_string())
        }
    });
    let this = Arc::clone(instance);
    peers.handle(move |CheckWayBack| {
        let schema = this.catalog.snapshot();
        let job = schema.variables().former_replica.clone();
        let record = Record::with_way_back(schema.variables());
        async move { Some(Box::pin(probe::way_back(&job?, &record?.identity)).await.into()) }
    });
}

/// Runs ADMIN CHECK REPLICA SOURCE: every SQL server probes the job's source, because any may have to run
/// the job. Until the upgrade is finalized, only this server does.
///
/// # Errors
///
/// Fails if there is no job, or with the reasons of the servers that could not follow the source.
pub(crate) async fn check_source(instance: &Instance, identity: &str) -> Result<()> {
    instance.catalog.snapshot().replica_job().ok_or(Error::NotAReplica)?;
    let peers = instance.catalog.peers();
    let mut servers = vec![peers.id()];
    if Release::enabled() >= FIRST_RELEASE {
        servers.extend(peers.others());
    }
    let request = CheckSource { identity: identity.to_owned() };
    let calls = servers.iter().map(|server| peers.call(*server, request.clone(), CHECK_TIMEOUT));
    let mut reasons = Vec::new();
    for (server, answer) in servers.iter().zip(futures::future::join_all(calls).await) {
        let reason = match answer {
            Ok(Err(reason)) => reason,
            Err(error @ PeerError::Timeout) if *server == peers.id() => error.to_string(),
            // A server that is down runs no job.
            Ok(Ok(())) | Err(_) => continue,
        };
        let address = peers.address_of(*server).unwrap_or_default();
        reasons.push(format!("the SQL server at {address} cannot follow the source: {reason}"));
    }
    if reasons.is_empty() { Ok(()) } else { Err(Error::ReplicaRefused { reason: reasons.join("; ") }) }
}
