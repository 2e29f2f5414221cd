//! AST of administrative statements: transactions, SET, SHOW, account management and other server statements.

use super::{Expr, Ident, ObjectName, ProgramKind, RegionScope, Statement, VarScope};

/// `BEGIN` or `START TRANSACTION`.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Begin {
    /// `READ ONLY` (true) or `READ WRITE` (false)
    pub read_only: Option<bool>,
    pub consistent_snapshot: bool,
    /// `READ ONLY AS OF TIMESTAMP expr`
    pub as_of: Option<Expr>,
}

/// `COMMIT | ROLLBACK [WORK] [AND [NO] CHAIN] [[NO] RELEASE]`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EndTransaction {
    pub chain: Option<bool>,
    pub release: Option<bool>,
}

/// The lock type in `LOCK TABLES`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableLockType {
    Read,
    ReadLocal,
    Write,
}

/// One assignment of SET.
#[derive(Debug, Clone, PartialEq)]
pub enum SetItem {
    /// `@name = expr`
    User { name: String, value: Expr },
    /// `[GLOBAL | SESSION | …] name = expr`. A bare word on the right (`SET sql_mode = ansi`) is a string
    /// literal unless it is a keyword. `DEFAULT` is `None`.
    System { scope: Option<VarScope>, name: String, value: Option<Expr> },
    /// `NAMES charset [COLLATE c]`; `None` is DEFAULT.
    Names { charset: Option<String>, collate: Option<String> },
    /// `CHARACTER SET charset`
    CharacterSet(Option<String>),
}

/// `SET [GLOBAL | SESSION] TRANSACTION …`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetTransaction {
    pub scope: Option<VarScope>,
    pub isolation: Option<IsolationLevelName>,
    pub read_only: Option<bool>,
}

/// A transaction isolation level as written in SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IsolationLevelName {
    ReadUncommitted,
    ReadCommitted,
    RepeatableRead,
    Serializable,
}

impl IsolationLevelName {
    /// Returns the level as the `transaction_isolation` variable spells it.
    pub fn name(self) -> &'static str {
        match self {
            Self::ReadUncommitted => "READ-UNCOMMITTED",
            Self::ReadCommitted => "READ-COMMITTED",
            Self::RepeatableRead => "REPEATABLE-READ",
            Self::Serializable => "SERIALIZABLE",
        }
    }
}

/// `SET PASSWORD`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetPassword {
    /// `None` means the current user.
    pub user: Option<AccountRef>,
    /// `None` means `TO RANDOM`.
    pub password: Option<String>,
    pub replace: Option<String>,
    pub retain_current: bool,
}

/// `ANALYZE TABLE …`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Analyze {
    pub local: bool,
    pub tables: Vec<ObjectName>,
    pub histogram: Option<HistogramClause>,
}

/// `UPDATE HISTOGRAM ON columns WITH n BUCKETS`, `DROP HISTOGRAM ON columns`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistogramClause {
    pub columns: Vec<Ident>,
    /// `None` means `DROP HISTOGRAM`.
    pub buckets: Option<u32>,
}

/// A `SHOW` statement.
#[derive(Debug, Clone, PartialEq)]
pub struct Show {
    pub target: ShowTarget,
    pub filter: Option<ShowFilter>,
}

/// The `LIKE` or `WHERE` clause of `SHOW`.
#[derive(Debug, Clone, PartialEq)]
pub enum ShowFilter {
    Like(Vec<u8>),
    Where(Expr),
}

/// The kind of `SHOW` statement.
#[derive(Debug, Clone, PartialEq)]
pub enum ShowTarget {
    /// `SHOW [GLOBAL | SESSION] BINDINGS`
    Bindings {
        global: bool,
    },
    Databases,
    Tables {
        full: bool,
        extended: bool,
        schema: Option<Ident>,
    },
    TableStatus {
        schema: Option<Ident>,
    },
    /// `SHOW TABLE scope REGIONS`
    Regions(Box<RegionScope>),
    OpenTables {
        schema: Option<Ident>,
    },
    Columns {
        full: bool,
        extended: bool,
        table: ObjectName,
    },
    Index {
        extended: bool,
        table: ObjectName,
    },
    CreateTable(ObjectName),
    CreateView(ObjectName),
    CreateDatabase {
        if_not_exists: bool,
        name: Ident,
    },
    CreateUser(Option<AccountRef>),
    CreateResourceGroup(Ident),
    /// `SHOW CREATE PROCEDURE | FUNCTION | TRIGGER | EVENT name`.
    CreateRoutine {
        kind: ProgramKind,
        name: ObjectName,
    },
    Variables {
        scope: Option<VarScope>,
    },
    Status {
        scope: Option<VarScope>,
    },
    Warnings {
        count: bool,
        limit: Option<(u64, u64)>,
    },
    Errors {
        count: bool,
        limit: Option<(u64, u64)>,
    },
    ProcessList {
        full: bool,
    },
    Engines,
    /// `SHOW ENGINE {name | ALL} {STATUS | MUTEX | LOGS}`
    Engine {
        name: Ident,
        option: String,
    },
    CharacterSet,
    Collation,
    /// `SHOW GRANTS`; a `user` of `None` means the current user.
    Grants {
        user: Option<AccountRef>,
        using: Vec<AccountRef>,
    },
    Privileges,
    Plugins,
    Triggers {
        schema: Option<Ident>,
    },
    Events {
        schema: Option<Ident>,
    },
    ProcedureStatus,
    FunctionStatus,
    /// `SHOW MASTER STATUS` and `SHOW BINARY LOG STATUS`
    BinaryLogStatus,
    BinaryLogs,
    /// `SHOW BINLOG EVENTS [IN 'file'] [FROM position] [LIMIT [offset,] count]`
    BinlogEvents {
        file: Option<String>,
        position: Option<u64>,
        limit: Option<(u64, u64)>,
    },
    Replicas,
    ReplicaStatus {
        /// `SHOW SLAVE STATUS`
        has_old_names: bool,
    },
    /// `SHOW JOBS`
    Jobs,
    /// `SHOW RECYCLEBIN`
    RecycleBin,
    /// `ADMIN SHOW REPLICA`
    ReplicaJob,
    Profiles,
    Profile,
    /// `ADMIN SHOW DDL JOBS [n]`; `limit` is the number of finished jobs to list.
    DdlJobs {
        limit: Option<u64>,
    },
    /// `BACKUPS`, `RESTORES`, `IMPORTS`, `EXPORTS`
    Tasks {
        kind: &'static str,
    },
    /// `STATS_META`: row count and modified row count per table.
    StatsMeta,
    /// `STATS_HISTOGRAMS`: column statistics.
    StatsHistograms,
    /// `STATS_HEALTHY`: how up to date each table's statistics are.
    StatsHealthy,
}

/// An `EXPLAIN` statement.
#[derive(Debug, Clone, PartialEq)]
pub struct Explain {
    pub analyze: bool,
    /// Format name in upper case: TRADITIONAL, JSON, TREE, …
    pub format: Option<String>,
    /// `INTO @variable`
    pub into: Option<super::IntoClause>,
    /// Byte offset of the explained statement in the SQL text.
    pub statement_offset: usize,
    pub target: ExplainTarget,
}

/// The subject of `EXPLAIN`: a statement, or `FOR CONNECTION id`.
#[derive(Debug, Clone, PartialEq)]
pub enum ExplainTarget {
    Statement(Statement),
    Connection(u64),
}

/// The source of the SQL text in `PREPARE … FROM`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrepareSource {
    Text(Vec<u8>),
    UserVar(String),
}

/// `KILL [CONNECTION | QUERY] id`
#[derive(Debug, Clone, PartialEq)]
pub struct Kill {
    /// True for `KILL QUERY`, false for `KILL CONNECTION`.
    pub query: bool,
    pub id: Expr,
}

/// One option of `FLUSH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FlushTarget {
    Privileges,
    Status,
    /// `FLUSH TABLES [names] [WITH READ LOCK | FOR EXPORT]`
    Tables {
        names: Vec<ObjectName>,
        read_lock: bool,
    },
    /// `[kind] LOGS` and options that have no effect in Rutile, as upper-case text.
    Other(String),
}

/// A statement that deletes binary log files.
#[derive(Debug, Clone, PartialEq)]
pub enum BinlogStatement {
    /// `PURGE BINARY LOGS TO 'file'`
    PurgeTo(String),
    /// `PURGE BINARY LOGS BEFORE datetime`
    PurgeBefore(Expr),
    /// `RESET BINARY LOGS AND GTIDS [TO first_number]`
    Reset { first_number: u32 },
}

/// A statement that creates, drops, enables or disables a plan binding. The bound statements are stored as
/// written.
#[derive(Debug, Clone, PartialEq)]
pub struct BindingStatement {
    pub global: bool,
    pub action: BindingAction,
    pub original: Option<String>,
    pub hinted: Option<String>,
    pub digest: Option<String>,
}

/// The operation of a plan binding statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BindingAction {
    Create,
    Drop,
    /// `SET BINDING ENABLED | DISABLED`
    Enable(bool),
}

/// The operation of a table maintenance statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MaintenanceOp {
    Check,
    Checksum,
    Optimize,
    Repair,
    /// `CACHE INDEX`
    AssignToKeyCache,
    /// `LOAD INDEX INTO CACHE`
    PreloadKeys,
}

impl MaintenanceOp {
    /// Returns the lower-case name shown in the `Op` result column.
    pub fn name(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Checksum => "checksum",
            Self::Optimize => "optimize",
            Self::Repair => "repair",
            Self::AssignToKeyCache => "assign_to_keycache",
            Self::PreloadKeys => "preload_keys",
        }
    }
}

/// A control request for DDL jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobAction {
    Cancel,
    Pause,
    Resume,
    /// Limits the jobs to this many rows per second; 0 means unlimited.
    Limit(u64),
}

/// `ADMIN …` statements, other than those on the replication job and `ADMIN SHOW DDL JOBS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admin {
    /// `CANCEL | PAUSE | RESUME DDL JOBS id, …`, `ALTER DDL JOBS id, … MAX_ROWS_PER_SECOND = n`
    Jobs { action: JobAction, ids: Vec<u64> },
    /// `CHECK TABLE table, …`, `CHECK INDEX table index`
    Check { tables: Vec<ObjectName>, index: Option<Ident> },
    /// `NOTE IMPORT id subject done OF total [end]`: a client reports the progress of an import.
    Import { id: u64, subject: String, done: u64, total: u64, end: Option<String> },
    /// `SHOW UPGRADE`, `FINALIZE UPGRADE`
    Upgrade { finalize: bool },
}

/// `'user'@'host'`; without a host, `%`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct AccountRef {
    pub user: String,
    pub host: String,
    /// True if `CURRENT_USER[()]` was written; `user` and `host` are then empty.
    pub current: bool,
}

impl std::fmt::Display for AccountRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "'{}'@'{}'", self.user, self.host)
    }
}

/// The authentication clause of an account (`IDENTIFIED …`).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuthOption {
    pub plugin: Option<String>,
    /// `BY 'password'`
    pub password: Option<String>,
    /// `AS 'hash'`
    pub hash: Option<Vec<u8>>,
    pub random_password: bool,
    pub replace: Option<String>,
    pub retain_current: bool,
    pub discard_old: bool,
}

/// CREATE USER and ALTER USER.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CreateUser {
    /// IF NOT EXISTS for CREATE, IF EXISTS for ALTER.
    pub if_clause: bool,
    pub users: Vec<(AccountRef, AuthOption)>,
    pub default_roles: Option<SetRole>,
    /// The REQUIRE clause, if present.
    pub require: Option<Vec<TlsRequirement>>,
    pub limits: Vec<(UserLimit, u64)>,
    pub password_options: Vec<PasswordOption>,
    pub account_locked: Option<bool>,
    pub comment: Option<String>,
    pub attribute: Option<String>,
    pub resource_group: Option<String>,
}

/// One TLS option of REQUIRE. An empty list means `REQUIRE NONE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TlsRequirement {
    Ssl,
    X509,
    Cipher(String),
    Issuer(String),
    Subject(String),
}

/// A per-account resource limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserLimit {
    QueriesPerHour,
    UpdatesPerHour,
    ConnectionsPerHour,
    Connections,
}

/// A password expiration, reuse or account locking option. `None` means DEFAULT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PasswordOption {
    /// PASSWORD EXPIRE
    Expired,
    /// `PASSWORD EXPIRE DEFAULT | NEVER (0) | INTERVAL n DAY`
    ExpireDays(Option<u64>),
    /// PASSWORD HISTORY
    History(Option<u64>),
    /// PASSWORD REUSE INTERVAL
    ReuseDays(Option<u64>),
    /// PASSWORD REQUIRE CURRENT
    RequireCurrent(Option<bool>),
    /// FAILED_LOGIN_ATTEMPTS
    FailedLogins(u64),
    /// PASSWORD_LOCK_TIME; `None` is UNBOUNDED.
    LockDays(Option<u64>),
}

/// The privilege level of GRANT or REVOKE (the ON clause).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GrantLevel {
    /// `*.*`
    Global,
    /// `*`
    CurrentDatabase,
    /// `db.*`
    Database(Ident),
    Table(ObjectName),
    /// PROCEDURE or FUNCTION
    Routine {
        kind: ProgramKind,
        name: ObjectName,
    },
}

/// One privilege: its name in upper case (`SELECT`, `ALL`, `CREATE TEMPORARY TABLES` or a dynamic privilege)
/// and its columns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Privilege {
    pub name: String,
    pub columns: Vec<Ident>,
}

/// `GRANT privileges ON level TO accounts`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    pub privileges: Vec<Privilege>,
    pub level: GrantLevel,
    pub to: Vec<AccountRef>,
    pub with_grant_option: bool,
    /// `AS user [WITH ROLE …]`
    pub as_user: Option<(AccountRef, Option<SetRole>)>,
}

/// `REVOKE privileges [ON level] FROM accounts`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revoke {
    pub if_exists: bool,
    /// `ALL` with `GRANT OPTION` and no level revokes all privileges at all levels.
    pub privileges: Vec<Privilege>,
    pub level: Option<GrantLevel>,
    pub from: Vec<AccountRef>,
    pub ignore_unknown: bool,
}

/// The role list of `SET ROLE` and `SET DEFAULT ROLE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SetRole {
    Default,
    None,
    All,
    AllExcept(Vec<AccountRef>),
    Roles(Vec<AccountRef>),
}
