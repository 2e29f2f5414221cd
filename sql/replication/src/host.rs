//! The interface between the replication job and the SQL server that hosts it.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use rutile_schema::model::replica::{
    BinlogPosition, Checkpoint, Hold, ReplicaJob, ReplicaReport, StatementId,
};

/// The inputs of one attempt to run the job. Each attempt has an *epoch* of its own, and can change nothing
/// once another has begun or the job has been stopped.
pub struct AttemptInputs {
    pub job: ReplicaJob,
    pub checkpoint: Checkpoint,
    /// The last schema change that has taken effect beyond the checkpoint's position.
    pub applied_statement: Option<StatementId>,
    /// The private port on which the hosting SQL server accepts the attempt's sessions.
    pub address: SocketAddr,
    /// The secret user name that opens that port.
    pub user: String,
    /// The host publishes it every second.
    pub report: Arc<Mutex<ReplicaReport>>,
}

/// The reason why an attempt has ended.
#[derive(Debug)]
pub struct Failure {
    pub message: String,
    /// Whether the job must stop, because another attempt would fail likewise.
    pub is_final: bool,
}

/// The result of a call to a [`ReplicaHost`]. An error ends the attempt, but not the job.
pub type HostFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send + 'a>>;

/// The services of the SQL server to an attempt.
pub trait ReplicaHost: Send + Sync {
    /// Replaces the checkpoint. No session of the attempt may be in a transaction that is to store a
    /// position.
    fn save(&self, checkpoint: Checkpoint) -> HostFuture<'_, ()>;

    /// Stores a position after transactions that change no row. A transaction that changes rows stores its
    /// position through [`POSITION_VARIABLE`].
    fn advance(&self, position: BinlogPosition) -> HostFuture<'_, ()>;

    /// Names the schema change that is about to run. The name is stored with its effect, until the position
    /// advances.
    fn name_statement(&self, statement: Option<StatementId>);

    /// Reads the hold that is in force, if any.
    fn hold(&self) -> HostFuture<'_, Option<Hold>>;

    /// Tells the operator of something that was skipped or translated. Repetitions are dropped.
    fn note(&self, text: String);
}
