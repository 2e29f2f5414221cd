//! The abstract syntax tree (AST) of one SQL statement, exactly as written: names are not resolved and types
//! are not inferred.
//!
//! Identifiers keep their original case, except that [`NameCase::Lowercase`](crate::NameCase) converts the
//! names of databases and tables outside FROM clauses. Everything derived from the source text (titles of
//! unnamed result columns, text of default expressions) is stored in the tree, so later stages do not need
//! the source.

mod admin;
mod backup;
mod ddl;
mod dml;
mod event;
mod expr;
mod json;
mod partition;
mod print;
mod program;
mod query;
mod regions;
mod replica;
mod resolved_names;
mod resource_group;
mod table_handler;
mod undo;
mod view;
mod walk;
mod xa;

pub use self::resolved_names::*;
pub use admin::*;
pub use backup::*;
pub use ddl::*;
pub use dml::*;
pub use event::*;
pub use expr::*;
pub use json::*;
pub use partition::*;
pub use print::quote_name;
pub use program::*;
pub use query::*;
pub use regions::*;
pub use replica::*;
pub use resource_group::*;
pub use table_handler::*;
pub use undo::*;
pub use view::*;
pub use walk::ObjectReference;
pub use xa::*;

/// An identifier as written, without its quotes.
pub type Ident = String;

/// `[schema.]name` of a table, view or routine.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ObjectName {
    pub schema: Option<Ident>,
    pub name: Ident,
}

impl ObjectName {
    /// A name without a schema.
    pub fn bare(name: impl Into<String>) -> Self {
        Self { schema: None, name: name.into() }
    }
}

impl std::fmt::Display for ObjectName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.schema {
            Some(schema) => write!(f, "{schema}.{}", self.name),
            None => f.write_str(&self.name),
        }
    }
}

/// One statement.
#[derive(Debug, Clone, PartialEq)]
pub enum Statement {
    Query(Box<Query>),
    Insert(Box<Insert>),
    Update(Box<Update>),
    Delete(Box<Delete>),
    LoadData(Box<LoadData>),
    Handler(Box<TableHandler>),
    /// `DO expr, …`
    Do(Vec<Expr>),
    /// A statement that consists only of comments. Clients send these unfiltered.
    Empty,

    CreateDatabase(CreateDatabase),
    AlterDatabase(AlterDatabase),
    DropDatabase(DropDatabase),
    CreateTable(Box<CreateTable>),
    CreateClone(Box<CreateClone>),
    AlterTable(AlterTable),
    DropTable(DropTable),
    RenameTable(Vec<(ObjectName, ObjectName)>),
    TruncateTable(ObjectName),
    RecycleBin(Box<RecycleBin>),
    CreateIndex(CreateIndex),
    DropIndex(DropIndex),
    CreateView(Box<CreateView>),
    DropView(DropTable),
    SpatialSystem(Box<SrsStatement>),

    CreateRoutine(Box<CreateRoutine>),
    AlterRoutine {
        kind: ProgramKind,
        name: ObjectName,
        characteristics: Characteristics,
    },
    CreateTrigger(Box<CreateTrigger>),
    CreateEvent(Box<CreateEvent>),
    AlterEvent(Box<AlterEvent>),
    /// `DROP PROCEDURE | FUNCTION | TRIGGER | EVENT`
    DropProgram {
        kind: ProgramKind,
        if_exists: bool,
        name: ObjectName,
    },
    Call(Box<Call>),
    Signal(Box<Signal>),
    GetDiagnostics(Box<GetDiagnostics>),

    Begin(Begin),
    Commit(EndTransaction),
    Rollback(EndTransaction),
    Savepoint(Ident),
    RollbackTo(Ident),
    ReleaseSavepoint(Ident),
    Xa(Xa),
    LockTables(Vec<(ObjectName, Option<Ident>, TableLockType)>),
    UnlockTables,
    /// `LOCK INSTANCE FOR BACKUP` and `UNLOCK INSTANCE`.
    LockInstance {
        lock: bool,
    },

    Set(Vec<SetItem>),
    SetTransaction(SetTransaction),
    /// `RESET PERSIST [[IF EXISTS] name]`
    ResetPersist {
        if_exists: bool,
        name: Option<Ident>,
    },
    SetPassword(SetPassword),
    Use(Ident),
    Show(Show),
    Explain(Box<Explain>),
    /// `DESCRIBE table [column | 'pattern']`
    Describe {
        table: ObjectName,
        column: Option<String>,
    },
    Help(String),

    Prepare {
        name: Ident,
        source: PrepareSource,
    },
    Execute {
        name: Ident,
        using: Vec<String>,
    },
    Deallocate {
        name: Ident,
    },

    Kill(Kill),
    Flush {
        local: bool,
        targets: Vec<FlushTarget>,
    },
    Analyze(Analyze),
    /// `CHECK | CHECKSUM | OPTIMIZE | REPAIR TABLE …`
    TableMaintenance {
        verb: MaintenanceOp,
        tables: Vec<ObjectName>,
    },
    SplitTable(Box<SplitTable>),
    Undo(Box<Undo>),
    Admin(Admin),
    Backup(Box<Backup>),
    Bind(BindingStatement),
    Binlog(Box<BinlogStatement>),
    Replica(Box<ReplicaStatement>),
    Shutdown,
    /// `ALTER INSTANCE ROTATE INNODB MASTER KEY`
    RotateMasterKey,

    CreateUser(CreateUser),
    AlterUser(CreateUser),
    DropUser {
        if_exists: bool,
        users: Vec<AccountRef>,
    },
    RenameUser(Vec<(AccountRef, AccountRef)>),
    CreateRole {
        if_not_exists: bool,
        roles: Vec<AccountRef>,
    },
    DropRole {
        if_exists: bool,
        roles: Vec<AccountRef>,
    },
    Grant(Grant),
    Revoke(Revoke),
    GrantRoles {
        roles: Vec<AccountRef>,
        to: Vec<AccountRef>,
        with_admin: bool,
    },
    RevokeRoles {
        roles: Vec<AccountRef>,
        from: Vec<AccountRef>,
        if_exists: bool,
        ignore_unknown: bool,
    },
    SetRole(SetRole),
    ResourceGroup(Box<ResourceGroupStatement>),
    SetResourceGroup {
        name: Ident,
        /// The ids after FOR. Without any, the statement applies to its own session.
        connections: Vec<u64>,
    },
    SetDefaultRole {
        roles: SetRole,
        users: Vec<AccountRef>,
    },
}

impl Statement {
    /// Returns true if MySQL commits the open transaction before this statement runs.
    pub fn commits_implicitly(&self) -> bool {
        use Statement as S;
        match self {
            S::CreateTable(create) => !create.temporary,
            S::DropTable(drop) => !drop.temporary,
            S::Undo(undo) => matches!(**undo, Undo::Apply { .. }),
            S::Binlog(binlog) => matches!(**binlog, BinlogStatement::Reset { .. }),
            S::TableMaintenance { verb, .. } => *verb != MaintenanceOp::Checksum,
            S::CreateDatabase(_)
            | S::CreateClone(_)
            | S::AlterDatabase(_)
            | S::DropDatabase(_)
            | S::AlterTable(_)
            | S::RenameTable(_)
            | S::TruncateTable(_)
            | S::RecycleBin(_)
            | S::CreateIndex(_)
            | S::DropIndex(_)
            | S::CreateView(_)
            | S::DropView(_)
            | S::SpatialSystem(_)
            | S::ResourceGroup(_)
            | S::CreateRoutine(_)
            | S::AlterRoutine { .. }
            | S::CreateTrigger(_)
            | S::CreateEvent(_)
            | S::AlterEvent(_)
            | S::DropProgram { .. }
            | S::Begin(_)
            | S::LockTables(_)
            | S::UnlockTables
            | S::SetPassword(_)
            | S::Flush { .. }
            | S::Replica(_)
            | S::RotateMasterKey
            | S::Analyze(_)
            | S::SplitTable(_)
            | S::Admin(_)
            | S::Backup(_)
            | S::CreateUser(_)
            | S::AlterUser(_)
            | S::DropUser { .. }
            | S::RenameUser(_)
            | S::CreateRole { .. }
            | S::DropRole { .. }
            | S::Grant(_)
            | S::Revoke(_)
            | S::GrantRoles { .. }
            | S::RevokeRoles { .. }
            | S::SetDefaultRole { .. } => true,
            S::Query(_)
            | S::Insert(_)
            | S::Update(_)
            | S::Delete(_)
            | S::LoadData(_)
            | S::Handler(_)
            | S::Do(_)
            | S::Empty
            | S::Call(_)
            | S::Signal(_)
            | S::GetDiagnostics(_)
            | S::Bind(_)
            | S::Commit(_)
            | S::Rollback(_)
            | S::Savepoint(_)
            | S::RollbackTo(_)
            | S::ReleaseSavepoint(_)
            | S::Xa(_)
            | S::LockInstance { .. }
            | S::Set(_)
            | S::SetTransaction(_)
            | S::ResetPersist { .. }
            | S::SetResourceGroup { .. }
            | S::Use(_)
            | S::Show(_)
            | S::Explain(_)
            | S::Describe { .. }
            | S::Help(_)
            | S::Prepare { .. }
            | S::Execute { .. }
            | S::Deallocate { .. }
            | S::Kill(_)
            | S::Shutdown
            | S::SetRole(_) => false,
        }
    }
}
