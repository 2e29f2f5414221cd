//! Statements that control replication from another server.

use super::Ident;

/// A statement on the replication job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaStatement {
    /// `CHANGE {REPLICATION SOURCE | MASTER} TO option, …`
    ChangeSource(Vec<SourceOption>),
    /// `CHANGE REPLICATION FILTER REPLICATE_DO_DB = (database, …)`
    ChangeFilter(Vec<Ident>),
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
    /// `ADMIN ALLOW REPLICA WRITES`
    AllowWrites,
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
    CopyAccounts(bool),
    IgnoreLowerCaseTableNames(bool),
}
