//! The interface between the replication job and the SQL server that hosts it.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use rutile_schema::model::replica::{
    BinlogPosition, Checkpoint, Hold, ReplicaJob, ReplicaReport, SourceTable, StatementId,
};

/// The inputs of one attempt to run the job. Each attempt has an *epoch* of its own, and can change nothing
/// once another has begun or the job has been stopped.
pub struct AttemptInputs {
    pub job: ReplicaJob,
    /// Until the job has stored one, its `state` is that of the last job that has.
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
    /// position through `POSITION_VARIABLE`.
    fn advance(&self, position: BinlogPosition) -> HostFuture<'_, ()>;

    /// Deletes what the unfinished bulk loads of earlier attempts have left in unpublished tables. It must
    /// precede the attempt's first write.
    fn roll_back_ranges(&self) -> HostFuture<'_, ()>;

    /// Names the schema change that is about to run. The name is stored with its effect, until the position
    /// advances.
    fn name_statement(&self, statement: Option<StatementId>);

    /// Asks for tables to be copied again, as ADMIN RECOPY REPLICA TABLE does. That begins a new run of the job.
    /// Returns false, and does nothing, until the upgrade to release 0.6 is finalized.
    fn request_recopy(&self, tables: Vec<SourceTable>) -> HostFuture<'_, bool>;

    /// Reads the hold that is in force, if any.
    fn hold(&self) -> HostFuture<'_, Option<Hold>>;

    /// Tells the operator of something that was skipped or translated. Repetitions are dropped.
    fn note(&self, text: String);
}
