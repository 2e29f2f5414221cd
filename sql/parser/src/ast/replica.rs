//! Statements that control replication from another server.

use super::{Ident, ObjectName};

/// A statement on the replication job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaStatement {
    /// `CHANGE {REPLICATION SOURCE | MASTER} TO option, …`
    ChangeSource(Vec<SourceOption>),
    /// `CHANGE REPLICATION FILTER filter, …`
    ChangeFilter(Vec<ReplicationFilter>),
    Start,
    Stop,
    /// `RESET REPLICA ALL`
    Reset,
    /// `ADMIN HOLD REPLICA [UNTIL 'position']`
    Hold {
        until: Option<String>,
    },
    /// `ADMIN RELEASE REPLICA`
    Release,
    /// `ADMIN CHECK REPLICA SOURCE 'identity'`
    CheckSource {
        /// The `server_uuid` that the source must have, or MariaDB's `server_id`.
        identity: String,
    },
    /// `ADMIN ALLOW REPLICA WRITES`
    AllowWrites,
    /// `ADMIN RECOPY REPLICA TABLE database.table, …`
    Recopy(Vec<ObjectName>),
    /// `ADMIN UNPUBLISH REPLICA TABLE database.table`, which only the job itself can run.
    Unpublish(ObjectName),
    /// `ADMIN PUBLISH REPLICA TABLE database.table`, which only the job itself can run.
    Publish(ObjectName),
}

/// A filter of CHANGE REPLICATION FILTER. The names of its tables are qualified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicationFilter {
    /// `REPLICATE_DO_DB = (database, …)`
    DoDatabases(Vec<Ident>),
    /// `REPLICATE_DO_TABLE = (database.table, …)`
    DoTables(Vec<ObjectName>),
    /// `REPLICATE_IGNORE_TABLE = (database.table, …)`
    IgnoreTables(Vec<ObjectName>),
}

/// An option of CHANGE REPLICATION SOURCE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceOption {
    Host(String),
    Port(u64),
    User(String),
    Password(String),
    Ssl(bool),
    SslCa(String),
    SslVerifyServerCert(bool),
    /// `GET_SOURCE_PUBLIC_KEY`
    GetPublicKey,
    LogFile(String),
    LogPos(u64),
    AutoPosition(bool),
    /// This and the following options are extensions.
    GtidSet(String),
    CopyThreads(u64),
    CopyRangeRows(u64),
    CopyRowsPerSecond(u64),
    CopyAccounts(bool),
    AcceptChangedText(bool),
    IgnoreLowerCaseTableNames(bool),
}
