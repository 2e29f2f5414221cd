//! The `Com_*` counter of each kind of statement.

use rutile_parser::ast::{
    BinlogStatement, GroupAction, InsertSource, MaintenanceOp, ProgramKind, ReplicaStatement, ShowTarget,
    Statement, TableHandler, TableRef, Xa,
};

use super::Counter::{self, *};

/// Returns the `Com_*` counter of a statement, or `None` if MySQL has no such statement.
pub fn command_counter(statement: &Statement) -> Option<Counter> {
    use Statement as S;
    let is_join = |from: &[TableRef]| !matches!(from, [TableRef::Table(_)]);
    Some(match statement {
        S::Query(_) | S::Explain(_) => ComSelect,
        S::Insert(insert) => match (insert.replace, &insert.source) {
            (false, InsertSource::Values(_)) => ComInsert,
            (false, InsertSource::Query(_)) => ComInsertSelect,
            (true, InsertSource::Values(_)) => ComReplace,
            (true, InsertSource::Query(_)) => ComReplaceSelect,
        },
        S::Update(update) if is_join(&update.from) => ComUpdateMulti,
        S::Update(_) => ComUpdate,
        S::Delete(delete) if is_join(&delete.from) => ComDeleteMulti,
        S::Delete(_) => ComDelete,
        S::LoadData(_) => ComLoad,
        S::Handler(handler) => match **handler {
            TableHandler::Open { .. } => ComHaOpen,
            TableHandler::Read(_) => ComHaRead,
            TableHandler::Close(_) => ComHaClose,
        },
        S::Do(_) => ComDo,
        S::Empty => ComEmptyQuery,
        S::CreateDatabase(_) => ComCreateDb,
        S::AlterDatabase(_) => ComAlterDb,
        S::DropDatabase(_) => ComDropDb,
        S::CreateTable(_) => ComCreateTable,
        S::CreateClone(create) => match create.objects {
            rutile_parser::ast::CloneObjects::Database { .. } => ComCreateDb,
            rutile_parser::ast::CloneObjects::Table { .. } => ComCreateTable,
        },
        S::AlterTable(_) => ComAlterTable,
        S::DropTable(_) => ComDropTable,
        S::RenameTable(_) => ComRenameTable,
        S::TruncateTable(_) => ComTruncate,
        S::CreateIndex(_) => ComCreateIndex,
        S::DropIndex(_) => ComDropIndex,
        S::CreateView(_) => ComCreateView,
        S::DropView(_) => ComDropView,
        S::SpatialSystem(statement) if statement.action == rutile_parser::ast::SrsAction::Drop => {
            ComDropSpatialReferenceSystem
        }
        S::SpatialSystem(_) => ComCreateSpatialReferenceSystem,
        S::ResourceGroup(statement) => match statement.action {
            GroupAction::Create(_) => ComCreateResourceGroup,
            GroupAction::Alter(_) => ComAlterResourceGroup,
            GroupAction::Drop { .. } => ComDropResourceGroup,
        },
        S::SetResourceGroup { .. } => ComSetResourceGroup,
        S::CreateRoutine(create) if create.kind == ProgramKind::Function => ComCreateFunction,
        S::CreateRoutine(_) => ComCreateProcedure,
        S::AlterRoutine { kind: ProgramKind::Function, .. } => ComAlterFunction,
        S::AlterRoutine { .. } => ComAlterProcedure,
        S::CreateTrigger(_) => ComCreateTrigger,
        S::CreateEvent(_) => ComCreateEvent,
        S::AlterEvent(_) => ComAlterEvent,
        S::DropProgram { kind, .. } => match kind {
            ProgramKind::Function => ComDropFunction,
            ProgramKind::Procedure => ComDropProcedure,
            ProgramKind::Trigger => ComDropTrigger,
            ProgramKind::Event => ComDropEvent,
        },
        S::Call(_) => ComCallProcedure,
        S::Signal(signal) if signal.is_resignal => ComResignal,
        S::Signal(_) => ComSignal,
        S::GetDiagnostics(_) => ComGetDiagnostics,
        S::Begin(_) => ComBegin,
        S::Commit(_) => ComCommit,
        S::Rollback(_) => ComRollback,
        S::Savepoint(_) => ComSavepoint,
        S::RollbackTo(_) => ComRollbackToSavepoint,
        S::ReleaseSavepoint(_) => ComReleaseSavepoint,
        S::Xa(Xa::Start { .. }) => ComXaStart,
        S::Xa(Xa::End { .. }) => ComXaEnd,
        S::Xa(Xa::Prepare(_)) => ComXaPrepare,
        S::Xa(Xa::Commit { .. }) => ComXaCommit,
        S::Xa(Xa::Rollback(_)) => ComXaRollback,
        S::Xa(Xa::Recover { .. }) => ComXaRecover,
        S::LockTables(_) => ComLockTables,
        S::UnlockTables => ComUnlockTables,
        S::Set(_) | S::SetTransaction(_) => ComSetOption,
        S::ResetPersist { .. } => ComReset,
        S::SetPassword(_) => ComSetPassword,
        S::Use(_) => ComChangeDb,
        S::Show(show) => return show_counter(&show.target),
        S::Describe { .. } => ComShowFields,
        S::Help(_) => ComHelp,
        S::Prepare { .. } => ComPrepareSql,
        S::Execute { .. } => ComExecuteSql,
        S::Deallocate { .. } => ComDeallocSql,
        S::Kill(_) => ComKill,
        S::Flush { .. } => ComFlush,
        S::Analyze(_) => ComAnalyze,
        S::TableMaintenance { verb, .. } => match verb {
            MaintenanceOp::Check => ComCheck,
            MaintenanceOp::Checksum => ComChecksum,
            MaintenanceOp::Optimize => ComOptimize,
            MaintenanceOp::Repair => ComRepair,
            MaintenanceOp::AssignToKeyCache | MaintenanceOp::PreloadKeys => return None,
        },
        S::Binlog(binlog) => match **binlog {
            BinlogStatement::PurgeTo(_) => ComPurge,
            BinlogStatement::PurgeBefore(_) => ComPurgeBeforeDate,
            BinlogStatement::Reset { .. } => ComReset,
        },
        S::Replica(replica) => match **replica {
            ReplicaStatement::ChangeSource(_) => ComChangeReplicationSource,
            ReplicaStatement::ChangeFilter(_) => ComChangeReplFilter,
            ReplicaStatement::Start => ComReplicaStart,
            ReplicaStatement::Stop => ComReplicaStop,
            ReplicaStatement::Reset => ComReset,
            ReplicaStatement::Hold { .. }
            | ReplicaStatement::Release
            | ReplicaStatement::CheckSource { .. }
            | ReplicaStatement::AllowWrites
            | ReplicaStatement::Recopy(_)
            | ReplicaStatement::Unpublish(_)
            | ReplicaStatement::Publish(_) => {
                return None;
            }
        },
        S::CreateUser(_) => ComCreateUser,
        S::AlterUser(_) => ComAlterUser,
        S::DropUser { .. } => ComDropUser,
        S::RenameUser(_) => ComRenameUser,
        S::CreateRole { .. } => ComCreateRole,
        S::DropRole { .. } => ComDropRole,
        S::Grant(_) => ComGrant,
        S::Revoke(_) => ComRevoke,
        S::GrantRoles { .. } => ComGrantRoles,
        S::RevokeRoles { .. } => ComRevokeRoles,
        S::SetRole(_) => ComSetRole,
        S::SetDefaultRole { .. } => ComAlterUserDefaultRole,
        _ => return None,
    })
}

fn show_counter(target: &ShowTarget) -> Option<Counter> {
    use ShowTarget as W;
    Some(match target {
        W::Databases => ComShowDatabases,
        W::Tables { .. } => ComShowTables,
        W::TableStatus { .. } => ComShowTableStatus,
        W::OpenTables { .. } => ComShowOpenTables,
        W::Columns { .. } => ComShowFields,
        W::Index { .. } => ComShowKeys,
        W::CreateTable(_) | W::CreateView(_) => ComShowCreateTable,
        W::CreateDatabase { .. } => ComShowCreateDb,
        W::CreateUser(_) => ComShowCreateUser,
        W::CreateRoutine { kind, .. } => match kind {
            ProgramKind::Function => ComShowCreateFunc,
            ProgramKind::Procedure => ComShowCreateProc,
            ProgramKind::Trigger => ComShowCreateTrigger,
            ProgramKind::Event => ComShowCreateEvent,
        },
        W::Variables { .. } => ComShowVariables,
        W::Status { .. } => ComShowStatus,
        W::Warnings { .. } => ComShowWarnings,
        W::Errors { .. } => ComShowErrors,
        W::ProcessList { .. } => ComShowProcesslist,
        W::Engines => ComShowStorageEngines,
        W::Engine { .. } => ComShowEngineStatus,
        W::CharacterSet => ComShowCharsets,
        W::Collation => ComShowCollations,
        W::Grants { .. } => ComShowGrants,
        W::Privileges => ComShowPrivileges,
        W::Plugins => ComShowPlugins,
        W::Triggers { .. } => ComShowTriggers,
        W::Events { .. } => ComShowEvents,
        W::ProcedureStatus => ComShowProcedureStatus,
        W::FunctionStatus => ComShowFunctionStatus,
        W::BinaryLogStatus => ComShowBinaryLogStatus,
        W::BinaryLogs => ComShowBinlogs,
        W::BinlogEvents { .. } => ComShowBinlogEvents,
        W::Replicas => ComShowReplicas,
        W::ReplicaStatus { .. } => ComShowReplicaStatus,
        W::Profiles => ComShowProfiles,
        W::Profile => ComShowProfile,
        _ => return None,
    })
}
