//! The privileges that each command needs on the objects that it names. A plan lists its own
//! (`runner::authorize`).

use crate::job_list::{SHOW_DDL_JOBS, SHOW_REPLICATION, SHOW_TASKS};
use crate::runner::Frame;
use rutile_auth::{AccountName, GlobalPrivilege as Global, Privileges, SecurityContext};
use rutile_error::{Error, Result};
use rutile_parser::ast::{
    Admin, AlterAction, AlterTable, Backup, BackupAction, BackupObjects, BinlogStatement, CloneObjects,
    ColumnDef, ColumnOption, CreateTable, DroppedName, FlushTarget, MaintenanceOp, ObjectName,
    PartitionAction, ProgramKind, RecycleBin, Reference, ReplicaStatement, ShowTarget, Statement,
    TableConstraint, TableLockType, Undo, ViewAction,
};
use rutile_planner::plan::privileges::needs_privileges;
use rutile_schema::model::InfoSchema;

/// Variables whose session value can only be set by a privileged account.
const RESTRICTED_VARIABLES: &[&str] = &[
    "binlog_format",
    "binlog_row_image",
    "bulk_insert_buffer_size",
    "character_set_database",
    "character_set_filesystem",
    "gtid_next",
    "innodb_strict_mode",
    "internal_tmp_mem_storage_engine",
    "low_priority_updates",
    "max_error_count",
    "pseudo_thread_id",
    "rutile_triggers",
    "sql_generate_invisible_primary_key",
    "sql_log_bin",
    "sql_log_off",
    "sql_require_primary_key",
];

/// Checks that the account may set the session value of a system variable.
pub(super) fn check_session_variable(frame: &Frame, name: &str) -> Result<()> {
    if RESTRICTED_VARIABLES.contains(&name) {
        frame.identity.security_context().check_restricted_variables()?;
    }
    Ok(())
}

/// Checks the privileges for a command, and that `read_only` allows it.
pub(crate) fn check(frame: &Frame, statement: &Statement) -> Result<()> {
    let access = frame.identity.security_context();
    let schema = frame.temporary.overlay(frame.instance().catalog.snapshot());
    let checker = PrivilegeChecker { access: &access, database: frame.database.as_deref(), schema: &schema };
    if checker.writes(statement) {
        frame.identity.check_writable()?;
    }
    checker.statement(statement)
}

/// Checks the privileges of a statement that has no plan.
struct PrivilegeChecker<'a> {
    access: &'a SecurityContext,
    database: Option<&'a str>,
    schema: &'a InfoSchema,
}

impl PrivilegeChecker<'_> {
    fn database_of<'n>(&'n self, name: &'n ObjectName) -> Result<&'n str> {
        name.schema.as_deref().or(self.database).ok_or(Error::NoDatabase)
    }

    /// Returns whether the name refers to a temporary table, whose use needs no privileges.
    fn is_temporary(&self, name: &ObjectName) -> bool {
        let Ok(database) = self.database_of(name) else { return false };
        self.schema
            .temporary(database, &name.name)
            .is_some_and(|(_, table)| !needs_privileges(database, table))
    }

    /// Returns whether `read_only` forbids a statement that has no plan.
    fn writes(&self, statement: &Statement) -> bool {
        use Statement as S;
        let is_permanent = |name: &ObjectName| !self.is_temporary(name);
        match statement {
            S::CreateTable(create) => !create.temporary,
            S::DropTable(drop) => !drop.temporary && drop.names.iter().any(is_permanent),
            S::AlterTable(alter) => is_permanent(&alter.table),
            S::TruncateTable(name) => is_permanent(name),
            S::CreateIndex(create) => is_permanent(&create.table),
            S::DropIndex(drop) => is_permanent(&drop.table),
            S::Analyze(analyze) => analyze.tables.iter().any(is_permanent),
            S::TableMaintenance { verb, tables } => {
                matches!(verb, MaintenanceOp::Optimize | MaintenanceOp::Repair)
                    && tables.iter().any(is_permanent)
            }
            S::LockTables(tables) => {
                tables.iter().any(|(name, _, lock)| *lock == TableLockType::Write && is_permanent(name))
            }
            S::Begin(begin) => begin.read_only == Some(false),
            S::Backup(backup) => matches!(backup.action, BackupAction::Restore { .. }),
            S::Bind(bind) => bind.global,
            S::Admin(Admin::Import { .. }) => true,
            S::UnlockTables | S::Flush { .. } | S::Binlog(_) | S::SplitTable(_) | S::Admin(_) => false,
            S::Replica(_) | S::RotateMasterKey => false,
            // The remaining statements that commit implicitly change definitions or accounts.
            _ => statement.commits_implicitly(),
        }
    }

    /// Checks the permanent table or view with this name, even if a temporary table hides it.
    fn permanent(&self, required: Privileges, name: &ObjectName) -> Result<()> {
        self.access.check_table(required, self.database_of(name)?, &name.name)
    }

    fn table(&self, required: Privileges, name: &ObjectName) -> Result<()> {
        if self.is_temporary(name) { Ok(()) } else { self.permanent(required, name) }
    }

    fn tables(&self, required: Privileges, names: &[ObjectName]) -> Result<()> {
        names.iter().try_for_each(|name| self.table(required, name))
    }

    fn database(&self, required: Privileges, name: Option<&str>) -> Result<()> {
        self.access.check_database(required, name.or(self.database).ok_or(Error::NoDatabase)?)
    }

    /// A rename is checked as a drop of the old name and a create of the new one.
    fn rename(&self, from: &ObjectName, to: &ObjectName) -> Result<()> {
        self.permanent(Privileges::ALTER.or(Privileges::DROP), from)?;
        self.permanent(Privileges::CREATE.or(Privileges::INSERT), to)
    }

    /// Checks every action of an ALTER TABLE.
    fn alter_table(&self, alter: &AlterTable) -> Result<()> {
        use Privileges as P;
        let table = &alter.table;
        if self.is_temporary(table) && alter.partition_action().is_none() {
            return alter.actions.iter().try_for_each(|action| match action {
                AlterAction::RenameTable(to) => self.permanent(P::CREATE.or(P::INSERT), to),
                _ => Ok(()),
            });
        }
        if alter.actions.is_empty() {
            return self.permanent(P::ALTER, table);
        }
        let child = alter.final_name();
        for action in &alter.actions {
            let required = match action {
                AlterAction::Partition(PartitionAction::Exchange { .. }) => {
                    P::ALTER.or(P::DROP).or(P::INSERT).or(P::CREATE)
                }
                AlterAction::Partition(PartitionAction::Drop(_)) | AlterAction::RenameTable(_) => {
                    P::ALTER.or(P::DROP)
                }
                AlterAction::Partition(PartitionAction::Truncate(_)) => P::DROP,
                AlterAction::Partition(PartitionAction::Maintain(MaintenanceOp::Check, _)) => P::SELECT,
                AlterAction::Partition(PartitionAction::Maintain(..) | PartitionAction::Analyze(_)) => {
                    P::SELECT.or(P::INSERT)
                }
                _ => P::ALTER,
            };
            self.permanent(required, table)?;
            match action {
                AlterAction::Partition(PartitionAction::Exchange { table: other, .. }) => {
                    self.permanent(required, other)?
                }
                AlterAction::RenameTable(to) => self.rename(table, to)?,
                AlterAction::AddConstraint(constraint) => self.constraint(child, constraint)?,
                AlterAction::AddColumn { column, .. }
                | AlterAction::ModifyColumn { column, .. }
                | AlterAction::ChangeColumn { column, .. } => self.column(child, column)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Has no default arm, so that a new statement does not compile until its privileges are declared.
    fn statement(&self, statement: &Statement) -> Result<()> {
        use Privileges as P;
        match statement {
            Statement::CreateDatabase(create) => self.database(P::CREATE, Some(&create.name)),
            Statement::DropDatabase(drop) => self.database(P::DROP, Some(&drop.name)),
            Statement::AlterDatabase(alter) => self.database(P::ALTER, alter.name.as_deref()),
            Statement::CreateTable(create) => self.create_table(create),
            // The command checks each object that it copies.
            Statement::CreateClone(create) => match &create.objects {
                CloneObjects::Database { source, target } if self.access.can_access_database(source) => {
                    self.database(P::CREATE, Some(target))
                }
                CloneObjects::Database { source, .. } => Err(self.access.denied_database(source)),
                CloneObjects::Table { source, target } => {
                    self.permanent(P::CREATE.or(P::INSERT), target)?;
                    self.permanent(P::SELECT, source)
                }
            },
            Statement::AlterTable(alter) => self.alter_table(alter),
            Statement::DropTable(drop) if drop.temporary => Ok(()),
            Statement::DropTable(drop) => self.tables(P::DROP, &drop.names),
            Statement::DropView(drop) => drop.names.iter().try_for_each(|name| self.permanent(P::DROP, name)),
            Statement::SpatialSystem(statement) => {
                let allowed =
                    self.access.check_global(&[Global::SUPER, Global::CREATE_SPATIAL_REFERENCE_SYSTEM]);
                allowed.map_err(|_| Error::SrsAccessDenied { command: statement.command() })
            }
            Statement::RenameTable(pairs) => pairs.iter().try_for_each(|(from, to)| self.rename(from, to)),
            Statement::RecycleBin(statement) => self.recycle_bin(statement),
            Statement::TruncateTable(name) => self.table(P::DROP, name),
            Statement::CreateIndex(create) => self.table(P::INDEX, &create.table),
            Statement::DropIndex(drop) => self.table(P::INDEX, &drop.table),
            Statement::CreateView(create) => match create.action {
                ViewAction::Create => self.permanent(P::CREATE_VIEW, &create.name),
                _ => self.permanent(P::CREATE_VIEW.or(P::DROP), &create.name),
            },
            Statement::CreateRoutine(create) => {
                self.database(P::CREATE_ROUTINE, create.name.schema.as_deref())
            }
            Statement::CreateTrigger(create) => {
                // An unqualified table is in the database of the trigger.
                let database =
                    create.table.schema.as_deref().map_or_else(|| self.database_of(&create.name), Ok)?;
                self.access.check_table(P::TRIGGER, database, &create.table.name)
            }
            Statement::CreateEvent(create) => self.database(P::EVENT, create.name.schema.as_deref()),
            Statement::AlterEvent(alter) => {
                alter.rename.iter().try_for_each(|to| self.database(P::EVENT, to.schema.as_deref()))?;
                self.change_program(ProgramKind::Event, &alter.name)
            }
            Statement::AlterRoutine { kind, name, .. } | Statement::DropProgram { kind, name, .. } => {
                self.change_program(*kind, name)
            }
            Statement::Analyze(analyze) => self.tables(P::SELECT.or(P::INSERT), &analyze.tables),
            Statement::TableMaintenance { verb, tables } => match verb {
                MaintenanceOp::Check => tables.iter().try_for_each(|table| self.check_show_table(table)),
                MaintenanceOp::Checksum => self.tables(P::SELECT, tables),
                _ => self.tables(P::SELECT.or(P::INSERT), tables),
            },
            Statement::LockTables(tables) => tables.iter().try_for_each(|(name, ..)| self.lock_table(name)),
            Statement::Flush { targets, .. } => targets.iter().try_for_each(|target| {
                self.access.check_global(match target {
                    FlushTarget::Privileges => &[Global::RELOAD, Global::FLUSH_PRIVILEGES],
                    FlushTarget::Status => &[Global::RELOAD, Global::FLUSH_STATUS],
                    FlushTarget::Tables { .. } => &[Global::RELOAD, Global::FLUSH_TABLES],
                    FlushTarget::Other(_) => &[Global::RELOAD],
                })?;
                match target {
                    FlushTarget::Tables { names, read_lock: true } => {
                        names.iter().try_for_each(|name| self.lock_table(name))
                    }
                    _ => Ok(()),
                }
            }),
            Statement::Undo(undo) => match &**undo {
                Undo::List { table, .. } if self.is_temporary(table) => Ok(()),
                // A privilege on some columns must not reveal when the others have changed.
                Undo::List { table, .. } => {
                    if self.access.on_table(self.database_of(table)?, &table.name).has(P::SELECT) {
                        Ok(())
                    } else {
                        Err(self.access.denied(P::SELECT, &table.name))
                    }
                }
                // Checked once the transaction's tables are known.
                Undo::Preview { .. } | Undo::Apply { .. } => Ok(()),
            },
            Statement::SplitTable(split) => self.table(P::ALTER, &split.scope.table),
            Statement::Admin(Admin::Check { tables, .. }) => self.tables(P::SELECT, tables),
            Statement::Admin(Admin::Import { .. }) => {
                self.access.check_global(&[Global::SUPER, Global::BACKUP_ADMIN])
            }
            Statement::Admin(Admin::Upgrade { finalize: false }) => {
                self.access.check_global(&[Global::PROCESS])
            }
            Statement::Backup(backup) => self.backup(backup),
            Statement::Admin(Admin::Jobs { .. } | Admin::Upgrade { finalize: true }) => {
                self.access.check_global(&[Global::SUPER])
            }
            Statement::Binlog(binlog) => self.access.check_global(match **binlog {
                BinlogStatement::Reset { .. } => &[Global::RELOAD],
                _ => &[Global::SUPER, Global::BINLOG_ADMIN],
            }),
            Statement::Replica(replica) => self.access.check_global(match **replica {
                ReplicaStatement::Reset => &[Global::RELOAD],
                ReplicaStatement::CheckSource { .. } => {
                    &[Global::SUPER, Global::REPLICATION_SLAVE_ADMIN, Global::REPLICATION_CLIENT]
                }
                _ => &[Global::SUPER, Global::REPLICATION_SLAVE_ADMIN],
            }),
            Statement::LockInstance { lock: true } => self.access.check_global(&[Global::BACKUP_ADMIN]),
            Statement::SetResourceGroup { connections, .. } if connections.is_empty() => {
                self.access.check_global(&[Global::RESOURCE_GROUP_ADMIN, Global::RESOURCE_GROUP_USER])
            }
            Statement::ResourceGroup(_) | Statement::SetResourceGroup { .. } => {
                self.access.check_global(&[Global::RESOURCE_GROUP_ADMIN])
            }
            Statement::RotateMasterKey => {
                self.access.check_global(&[Global::SUPER, Global::ENCRYPTION_KEY_ADMIN])
            }
            Statement::Shutdown => self.access.check_global(&[Global::SHUTDOWN]),
            Statement::Describe { table, .. } => self.check_show_table(table),
            Statement::Bind(bind) if bind.global => {
                self.access.check_global(&[Global::SUPER, Global::SYSTEM_VARIABLES_ADMIN])
            }
            Statement::ResetPersist { .. } => {
                self.access.check_global(&[Global::SUPER, Global::SYSTEM_VARIABLES_ADMIN])
            }
            Statement::Show(show) => self.show(&show.target),
            Statement::Call(call) => {
                let database = self.database_of(&call.name)?;
                self.access.check_routine(P::EXECUTE, ProgramKind::Procedure, database, &call.name.name)
            }
            Statement::CreateUser(_) | Statement::DropUser { .. } | Statement::RenameUser(_) => {
                self.access.check_global(&[Global::CREATE_USER])
            }
            Statement::CreateRole { .. } => self
                .access
                .check_global_as(&[Global::CREATE_USER, Global::CREATE_ROLE], "CREATE USER, CREATE ROLE"),
            Statement::DropRole { .. } => self
                .access
                .check_global_as(&[Global::CREATE_USER, Global::DROP_ROLE], "CREATE USER, DROP ROLE"),
            Statement::Query(_)
            | Statement::Insert(_)
            | Statement::Update(_)
            | Statement::Delete(_)
            | Statement::LoadData(_)
            | Statement::Do(_)
            | Statement::Explain(_) => Err(Error::internal("statement must be authorized by its plan")),
            // Checked as they run, by the variable, connection, statement, table or accounts that they
            // resolve to.
            Statement::Set(_)
            | Statement::SetTransaction(_)
            | Statement::Use(_)
            | Statement::Prepare { .. }
            | Statement::Execute { .. }
            | Statement::Kill(_)
            | Statement::Handler(_)
            | Statement::Xa(_)
            | Statement::SetPassword(_)
            | Statement::AlterUser(_)
            | Statement::Grant(_)
            | Statement::Revoke(_)
            | Statement::GrantRoles { .. }
            | Statement::RevokeRoles { .. }
            | Statement::SetRole(_)
            | Statement::SetDefaultRole { .. } => Ok(()),
            // These concern only the session.
            Statement::Empty
            | Statement::Help(_)
            | Statement::Signal(_)
            | Statement::GetDiagnostics(_)
            | Statement::Begin(_)
            | Statement::Commit(_)
            | Statement::Rollback(_)
            | Statement::Savepoint(_)
            | Statement::RollbackTo(_)
            | Statement::ReleaseSavepoint(_)
            | Statement::UnlockTables
            | Statement::LockInstance { lock: false }
            | Statement::Deallocate { .. }
            | Statement::Bind(_) => Ok(()),
        }
    }

    /// FLASHBACK needs the privileges to drop and create the object, and to read and insert all its rows.
    /// The privileges for the object's stored programs and foreign keys are checked once these are known.
    fn recycle_bin(&self, statement: &RecycleBin) -> Result<()> {
        use Privileges as P;
        let (object, required, to) = match statement {
            RecycleBin::Purge(None) => {
                self.access.check_global(&[Global::SUPER])?;
                let restrictions = &self.access.grants.restrictions;
                let case = self.schema.name_case();
                return match restrictions.iter().find(|(name, _)| restrictions.on(case, name).has(P::DROP)) {
                    Some((name, _)) => Err(self.access.denied_database(name)),
                    None if self.access.grants.global.has(P::DROP) => Ok(()),
                    None => Err(Error::SpecificAccessDenied { privilege: P::DROP.to_string() }),
                };
            }
            RecycleBin::Purge(Some(object)) => (object, P::DROP, None),
            RecycleBin::Flashback { object, to } => {
                (object, P::CREATE.or(P::DROP).or(P::SELECT).or(P::INSERT), to.as_ref())
            }
        };
        match (&object.name, to) {
            (DroppedName::Database(name), None) => self.access.check_database(required, name),
            (DroppedName::Database(name), Some(to)) => {
                self.access.check_database(required, name)?;
                self.access.check_database(P::CREATE.or(P::INSERT), &to.name)
            }
            (DroppedName::Table { table, .. }, to) => {
                // Privileges on single columns are not enough.
                let missing = required.without(self.access.on_table(self.database_of(table)?, &table.name));
                if !missing.is_none() {
                    return Err(self.access.denied(missing, &table.name));
                }
                let Some(to) = to else { return Ok(()) };
                self.rename(table, &ObjectName { name: to.name.clone(), ..table.clone() })
            }
        }
    }

    /// BACKUP, RESTORE and EXPORT read or create any table they name, and access the server's files and
    /// buckets. They need a global privilege that is not restricted on the databases which they read or
    /// write.
    fn backup(&self, backup: &Backup) -> Result<()> {
        let (role, data, renamed): (&[Global], _, _) = match &backup.action {
            BackupAction::Restore { renamed, .. } => (&[Global::SUPER], Privileges::CREATE, renamed.as_ref()),
            // An account that may restore a location may list it too.
            BackupAction::List if self.access.grants.global.has(Privileges::CREATE) => {
                (&[Global::SUPER, Global::BACKUP_ADMIN], Privileges::CREATE, None)
            }
            _ => (&[Global::SUPER, Global::BACKUP_ADMIN], Privileges::SELECT, None),
        };
        self.access.check_global(role)?;
        if !self.access.grants.global.has(data) {
            return Err(Error::SpecificAccessDenied { privilege: data.to_string() });
        }
        self.access.check_global(&[Global::FILE])?;
        // A restore writes rows, and under another name it reveals them.
        let used = if data == Privileges::SELECT {
            data
        } else {
            data.or(Privileges::INSERT).or(Privileges::SELECT)
        };
        let restrictions = &self.access.grants.restrictions;
        let case = self.schema.name_case();
        if !restrictions.total().has_any(used) {
            return Ok(());
        }
        let mut databases: Vec<&str> = match &backup.objects {
            BackupObjects::AllDatabases => restrictions.iter().map(|(name, _)| name).collect(),
            BackupObjects::Databases(names) => names.iter().map(String::as_str).collect(),
            BackupObjects::Tables(names) => {
                names.iter().map(|name| self.database_of(name)).collect::<Result<_>>()?
            }
        };
        // A table without a new database stays in its own.
        databases.extend(renamed.and_then(|name| match backup.objects {
            BackupObjects::Tables(_) => name.schema.as_deref(),
            _ => Some(name.name.as_str()),
        }));
        match databases.into_iter().find(|database| restrictions.on(case, database).has_any(used)) {
            Some(database) => Err(self.access.denied_database(database)),
            None => Ok(()),
        }
    }

    /// Checks the privilege to alter or drop a stored program. SYSTEM_USER protects the programs of the
    /// accounts that have it.
    fn change_program(&self, kind: ProgramKind, name: &ObjectName) -> Result<()> {
        // The statement itself reports that no database is selected.
        let Ok(database) = self.database_of(name) else { return Ok(()) };
        match kind {
            ProgramKind::Function | ProgramKind::Procedure => {
                self.access.check_routine(Privileges::ALTER_ROUTINE, kind, database, &name.name)?
            }
            ProgramKind::Event => self.access.check_database(Privileges::EVENT, database)?,
            ProgramKind::Trigger => {
                let table = rutile_ddl::lookup::table_of_trigger(self.schema, database, &name.name);
                return table.map_or(Ok(()), |table| {
                    self.access.check_table(Privileges::TRIGGER, database, &table.name)
                });
            }
        }
        let Some((_, program)) = self.schema.program(database, kind, &name.name) else { return Ok(()) };
        let (user, host) = &program.definer;
        let definer = self.schema.accounts().resolve_definer(&AccountName::new(user, host));
        definer.map_or(Ok(()), |definer| self.access.check_system_user(definer))
    }

    fn create_table(&self, create: &CreateTable) -> Result<()> {
        if create.temporary {
            let database = self.database_of(&create.name)?;
            self.database(Privileges::CREATE_TEMPORARY_TABLES, Some(database))?;
        } else {
            let rows = if create.select.is_some() { Privileges::INSERT } else { Privileges::NONE };
            self.permanent(Privileges::CREATE.or(rows), &create.name)?;
        }
        if let Some(source) = &create.like {
            self.table(Privileges::SELECT, source)?;
        }
        create.columns.iter().try_for_each(|column| self.column(&create.name, column))?;
        create.constraints.iter().try_for_each(|constraint| self.constraint(&create.name, constraint))
    }

    fn column(&self, table: &ObjectName, column: &ColumnDef) -> Result<()> {
        column.options.iter().try_for_each(|option| match option {
            ColumnOption::References(reference) => self.reference(table, reference),
            _ => Ok(()),
        })
    }

    fn constraint(&self, table: &ObjectName, constraint: &TableConstraint) -> Result<()> {
        match constraint {
            TableConstraint::ForeignKey { reference, .. } => self.reference(table, reference),
            _ => Ok(()),
        }
    }

    /// Checks the REFERENCES privilege on the parent of a foreign key. An unqualified parent is in the
    /// database of the child.
    fn reference(&self, child: &ObjectName, reference: &Reference) -> Result<()> {
        let parent = &reference.table;
        let database = parent.schema.as_deref().map_or_else(|| self.database_of(child), Ok)?;
        if self.access.on_table(database, &parent.name).has(Privileges::REFERENCES) {
            Ok(())
        } else {
            Err(self.access.denied(Privileges::REFERENCES, &format!("{database}.{}", parent.name)))
        }
    }

    fn lock_table(&self, name: &ObjectName) -> Result<()> {
        if self.is_temporary(name) {
            return Ok(());
        }
        self.database(Privileges::LOCK_TABLES, Some(self.database_of(name)?))?;
        self.permanent(Privileges::SELECT, name)
    }

    /// Any privilege on a table allows its definition to be shown, and the table to be checked.
    fn check_show_table(&self, name: &ObjectName) -> Result<()> {
        if self.is_temporary(name) {
            return Ok(());
        }
        let database = self.database_of(name)?;
        if self.schema.database(database).is_none() || self.access.can_see_structure(database, &name.name) {
            Ok(())
        } else {
            Err(self.access.denied(Privileges::SELECT, &name.name))
        }
    }

    fn check_show_database(&self, name: Option<&String>) -> Result<()> {
        let name = name.map(String::as_str).or(self.database).ok_or(Error::NoDatabase)?;
        if self.schema.database(name).is_none() || self.access.can_access_database(name) {
            Ok(())
        } else {
            Err(self.access.denied_database(name))
        }
    }

    fn show(&self, target: &ShowTarget) -> Result<()> {
        match target {
            ShowTarget::Tasks { .. } => self.access.check_global(SHOW_TASKS),
            // A binding holds a statement with its literals, which may be on any table.
            ShowTarget::Bindings { global: true } => {
                self.access.check_global(&[Global::SUPER, Global::SYSTEM_VARIABLES_ADMIN, Global::SELECT])
            }
            ShowTarget::DdlJobs { .. } => self.access.check_global(SHOW_DDL_JOBS),
            ShowTarget::Columns { table, .. } | ShowTarget::Index { table, .. } => {
                self.check_show_table(table)
            }
            // The boundaries of regions are values of the indexed columns, so a grant on other columns is not
            // enough.
            ShowTarget::Regions(scope) => {
                let database = self.database_of(&scope.table)?;
                let name = &scope.table.name;
                let may_select = self.access.on_table(database, name).has(Privileges::SELECT);
                if may_select || self.is_temporary(&scope.table) {
                    Ok(())
                } else {
                    Err(self.access.denied_command("SELECT", name))
                }
            }
            ShowTarget::CreateTable(table) if self.is_temporary(table) => Ok(()),
            ShowTarget::CreateTable(table) | ShowTarget::CreateView(table) => {
                let database = self.database_of(table)?;
                let names_view = matches!(target, ShowTarget::CreateView(_));
                if names_view {
                    self.permanent(Privileges::SELECT, table)?;
                }
                if self.schema.permanent(database, &table.name).is_some_and(|table| table.view.is_some()) {
                    return self.permanent(Privileges::SHOW_VIEW, table);
                }
                if names_view || self.access.on_table(database, &table.name).has_any(Privileges::TABLE_LEVEL)
                {
                    Ok(())
                } else {
                    Err(self.access.denied_command("SHOW", &table.name))
                }
            }
            ShowTarget::Tables { schema, .. }
            | ShowTarget::TableStatus { schema }
            | ShowTarget::Triggers { schema } => self.check_show_database(schema.as_ref()),
            ShowTarget::Events { schema } => self.database(Privileges::EVENT, schema.as_deref()),
            ShowTarget::CreateDatabase { name, .. } => {
                if self.access.can_access_database(name) {
                    Ok(())
                } else {
                    Err(Error::DbAccessDenied {
                        user: self.access.account.user.clone(),
                        host: self.access.client.clone(),
                        db: name.clone(),
                    })
                }
            }
            ShowTarget::Engine { .. } => self.access.check_global(&[Global::PROCESS]),
            ShowTarget::BinaryLogs
            | ShowTarget::BinaryLogStatus
            | ShowTarget::ReplicaStatus { .. }
            | ShowTarget::ReplicaJob => {
                self.access.check_global_as(SHOW_REPLICATION, "SUPER, REPLICATION CLIENT")
            }
            ShowTarget::Replicas | ShowTarget::BinlogEvents { .. } => {
                self.access.check_global(&[Global::REPLICATION_SLAVE])
            }
            // These show only the objects, accounts or connections that the account may see.
            ShowTarget::Databases
            | ShowTarget::OpenTables { .. }
            | ShowTarget::CreateUser(_)
            | ShowTarget::CreateRoutine { .. }
            | ShowTarget::ProcessList { .. }
            | ShowTarget::Grants { .. }
            | ShowTarget::ProcedureStatus
            | ShowTarget::FunctionStatus
            | ShowTarget::Jobs
            | ShowTarget::RecycleBin
            | ShowTarget::StatsMeta
            | ShowTarget::StatsHistograms
            | ShowTarget::StatsHealthy => Ok(()),
            // These describe the server or the session, and are public.
            ShowTarget::Bindings { global: false }
            | ShowTarget::Variables { .. }
            | ShowTarget::Status { .. }
            | ShowTarget::Warnings { .. }
            | ShowTarget::Errors { .. }
            | ShowTarget::Engines
            | ShowTarget::CharacterSet
            | ShowTarget::Collation
            | ShowTarget::Privileges
            | ShowTarget::CreateResourceGroup(_)
            | ShowTarget::Plugins
            | ShowTarget::Profiles
            | ShowTarget::Profile => Ok(()),
        }
    }
}
