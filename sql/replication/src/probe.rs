//! Probes of a source, which change nothing: whether a job could follow it, and whether it follows the
//! cluster after a cutover.

use std::time::Duration;

use rutile_schema::model::replica::ReplicaJob;
use rutile_transfer::error::{Error, Result};

use crate::binlog::cursor::{Cursor, CursorError, Heartbeats};
use crate::channel::Channel;
use crate::source::Source;

/// Time in which the former source must answer [`way_back`].
const WAY_BACK_TIMEOUT: Duration = Duration::from_secs(4);

/// The state of the former source's replication from the cluster. Its texts hold no user data.
#[derive(Debug)]
pub enum WayBack {
    /// It receives and applies. The lag may be unknown for a moment.
    Following { lag_s: Option<u64> },
    /// It does not follow, for this reason.
    Broken(String),
    /// The server is up, but does not tell, for this reason.
    Unknown(String),
}

/// Connects to the server with this [`Source::identity`], at any of the job's addresses.
async fn open(job: &ReplicaJob, identity: &str) -> Result<Source> {
    let attempts = job.settings.addresses().into_iter().map(|(host, port)| {
        Box::pin(async move {
            let source = Source::open(&job.settings, &job.password.0, &host, port).await?;
            if source.identity() == identity {
                Ok(source)
            } else {
                Err(Error::Import(format!("another server answers at {host}:{port}")))
            }
        })
    });
    if attempts.len() == 0 {
        return Err(Error::Import("the job has no address".to_owned()));
    }
    futures::future::select_ok(attempts).await.map(|(source, _)| source)
}

/// Checks that the account may read the server's binary log, by receiving its first event.
pub async fn check_log(server: &Source) -> Result<()> {
    let server = Source { uses_gtids: false, ..server.clone() };
    let end = server.position(&mut server.connect().await?).await?;
    let failure = |reason: &dyn std::fmt::Display| {
        format!("the binary log of {} cannot be read: {reason}", server.server.address())
    };
    match Cursor::open(&server, &end, Heartbeats::Count).await?.next().await {
        Ok(_) => Ok(()),
        Err(CursorError::Closed | CursorError::Silent) => {
            Err(Error::Connection(failure(&"it sends nothing")))
        }
        Err(CursorError::Failed(Error::Connection(reason))) => Err(Error::Connection(failure(&reason))),
        Err(CursorError::Failed(error)) => Err(Error::Import(failure(&error))),
        Err(CursorError::Malformed(error)) => Err(Error::Import(failure(&error))),
    }
}

/// Checks that `job` could follow the server with this [`Source::identity`] from this machine: the route,
/// TLS, the login, the privileges and the settings of its binary log.
pub async fn check_source(job: &ReplicaJob, identity: &str) -> Result<()> {
    let mut source = open(job, identity).await?;
    // It may be a replica now, but a cutover ends that before the job starts.
    source.variables.insert("log_replica_updates".to_owned(), "ON".to_owned());
    source.check(&mut source.connect().await?, &job.settings.databases).await?;
    check_log(&source).await
}

/// Asks the former source of `job`, which has this [`Source::identity`], whether it follows the cluster.
pub async fn way_back(job: &ReplicaJob, identity: &str) -> WayBack {
    let read = async {
        let source = open(job, identity).await?;
        let mut conn = source.connect().await?;
        let channels = Channel::list(&source, &mut conn).await;
        conn.disconnect().await?;
        channels
    };
    let channels = match tokio::time::timeout(WAY_BACK_TIMEOUT, read).await {
        Ok(Ok(channels)) => channels,
        // A refused login quotes the server's error, and the name of the account.
        Ok(Err(Error::Connection(reason))) if reason.contains("Server error") => {
            return WayBack::Unknown("it refuses the login of the migration's account".to_owned());
        }
        Ok(Err(Error::Connection(_))) | Err(_) => return WayBack::Broken("it does not answer".to_owned()),
        Ok(Err(error)) => return WayBack::Unknown(error.to_string()),
    };
    let Some(channel) = channels.iter().find(|channel| channel.is_way_back()) else {
        return WayBack::Broken("its replication has been removed".to_owned());
    };
    if channel.is_running() {
        return WayBack::Following { lag_s: channel.get("Seconds_Behind_Source").parse().ok() };
    }
    WayBack::Broken(match (channel.get("Last_SQL_Errno"), channel.get("Last_IO_Errno")) {
        ("0", "0") if channel.get("Replica_IO_Running") == "Connecting" => "it is connecting".to_owned(),
        ("0", "0") => "its replication is stopped".to_owned(),
        ("0", code) => format!("it cannot read the cluster's binary log, with error {code}"),
        (code, _) => format!("its replication has stopped with error {code}"),
    })
}
