//! Privilege checks. A planned statement is checked by the tables and columns that its plan uses, and any
//! other statement by the objects that it names. An account with the global privileges passes after a single
//! comparison.

use std::sync::Arc;

use super::Session;
use rutile_catalog::model::InfoSchema;
use rutile_catalog::privilege::{Privileges, SecurityContext};
use rutile_error::{Error, Result};
use rutile_parser::ast::BackupAction;
use rutile_parser::ast::{
    Admin, AlterAction, AlterTable, CreateTable, FlushTarget, LoadConflict, LoadData, LoadTarget,
    MaintenanceOp, ObjectName, PartitionAction, ShowTarget, Statement, TableConstraint, ViewAction,
};
use rutile_planner::plan::{Plan, TableAction, TableUse};

/// Privileges that allow any plan to run when they are granted globally.
const DML_PRIVILEGES: Privileges =
    Privileges::SELECT.or(Privileges::INSERT).or(Privileges::UPDATE).or(Privileges::DELETE);

/// Variables whose session value can only be set by a privileged account.
pub(super) const RESTRICTED_VARIABLES: &[&str] = &[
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
    "sql_generate_invisible_primary_key",
    "sql_log_bin",
    "sql_log_off",
    "sql_require_primary_key",
];

impl Session {
    /// Checks that the account has the privileges for every table that the plan uses.
    pub(super) fn check_plan(&self, plan: &Plan) -> Result<()> {
        let access = self.state.access();
        if access.has_global(DML_PRIVILEGES) {
            return Ok(());
        }
        // The binder has checked the tables behind a view against the view's definer. Temporary tables need
        // no privileges.
        let needs_check =
            |table_use: &&TableUse| table_use.definer.is_none() && !table_use.table.id.is_temporary();
        let mut to_check = plan.uses.iter().filter(needs_check);
        to_check.try_for_each(|table_use| check_table_use(&access, table_use, &plan.uses))
    }

    /// Checks the privileges for a statement that has no plan.
    pub(super) fn check_statement(&self, statement: &Statement) -> Result<()> {
        let access = self.state.access();
        let schema = self.instance.catalog.snapshot();
        let checker = PrivilegeChecker { access: &access, database: self.database(), schema: &schema };
        if let Statement::LoadData(load) = statement
            && !load.local
            && !access.has_global(Privileges::FILE)
        {
            return Err(self.access_denied_error());
        }
        checker.statement(statement)
    }

    /// Returns error 1045 (access denied) for the current, already authenticated account.
    pub(super) fn access_denied_error(&self) -> Error {
        let account = self.state.account.read();
        let schema = self.instance.catalog.snapshot();
        let has_password = schema.accounts().get(&account).is_some_and(|stored| !stored.auth.is_empty());
        Error::AccessDenied {
            user: account.user.clone(),
            host: account.host.clone(),
            using_password: if has_password { "YES" } else { "NO" },
        }
    }
}

fn check_table_use(access: &SecurityContext, table_use: &TableUse, uses: &[TableUse]) -> Result<()> {
    let (required, table) = (table_use.action.privilege(), &table_use.table);
    if access.on_table(&table_use.db, &table.name).has(required) {
        return Ok(());
    }
    // Finding the rows to modify requires SELECT only on the columns that are read.
    let modifies_table =
        |other: &TableUse| other.action != TableAction::Select && Arc::ptr_eq(&other.table, table);
    if table_use.action != TableAction::Select || !uses.iter().any(modifies_table) {
        access.check_table(required, &table_use.db, &table.name)?;
    }
    let columns = table_use.columns.iter().map(|offset| table.columns[*offset].name.as_str());
    access.check_columns(required, &table_use.db, &table.name, columns)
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

    fn table(&self, required: Privileges, name: &ObjectName) -> Result<()> {
        self.access.check_table(required, self.database_of(name)?, &name.name)
    }

    fn tables(&self, required: Privileges, names: &[ObjectName]) -> Result<()> {
        names.iter().try_for_each(|name| self.table(required, name))
    }

    fn database(&self, required: Privileges, name: Option<&str>) -> Result<()> {
        self.access.check_database(required, name.or(self.database).ok_or(Error::NoDatabase)?)
    }

    /// A rename is checked as a drop of the old name and a create of the new one.
    fn rename(&self, from: &ObjectName, to: &ObjectName) -> Result<()> {
        self.table(Privileges::ALTER.or(Privileges::DROP), from)?;
        self.table(Privileges::CREATE.or(Privileges::INSERT), to)
    }

    fn alter_partitions(&self, alter: &AlterTable) -> Result<()> {
        use Privileges as P;
        let required = match alter.partition_action() {
            Some(PartitionAction::Exchange { table, .. }) => {
                let required = P::ALTER.or(P::DROP).or(P::INSERT).or(P::CREATE);
                self.table(required, table)?;
                required
            }
            Some(PartitionAction::Drop(_)) => P::ALTER.or(P::DROP),
            Some(PartitionAction::Truncate(_)) => P::DROP,
            Some(PartitionAction::Maintain(MaintenanceOp::Check, _)) => P::SELECT,
            Some(PartitionAction::Maintain(..) | PartitionAction::Analyze(_)) => P::SELECT.or(P::INSERT),
            _ => P::ALTER,
        };
        self.table(required, &alter.table)
    }

    fn statement(&self, statement: &Statement) -> Result<()> {
        use Privileges as P;
        match statement {
            Statement::CreateDatabase(create) => self.database(P::CREATE, Some(&create.name)),
            Statement::DropDatabase(drop) => self.database(P::DROP, Some(&drop.name)),
            Statement::AlterDatabase(alter) => self.database(P::ALTER, alter.name.as_deref()),
            Statement::CreateTable(create) => self.create_table(create),
            Statement::AlterTable(alter) if alter.partition_action().is_some() => {
                self.alter_partitions(alter)
            }
            Statement::AlterTable(alter) => {
                let new_name = alter.actions.iter().find_map(|action| match action {
                    AlterAction::RenameTable(name) => Some(name),
                    _ => None,
                });
                match new_name {
                    Some(to) => self.rename(&alter.table, to)?,
                    None => self.table(P::ALTER, &alter.table)?,
                }
                let added = alter.actions.iter().filter_map(|action| match action {
                    AlterAction::AddConstraint(constraint) => Some(constraint),
                    _ => None,
                });
                self.references(added)
            }
            Statement::DropTable(drop) if drop.temporary => Ok(()),
            Statement::DropTable(drop) | Statement::DropView(drop) => self.tables(P::DROP, &drop.names),
            Statement::RenameTable(pairs) => pairs.iter().try_for_each(|(from, to)| self.rename(from, to)),
            Statement::RecoverTable(recover) => self.table(P::CREATE.or(P::DROP), &recover.table),
            Statement::TruncateTable(name) => self.table(P::DROP, name),
            Statement::CreateIndex(create) => self.table(P::INDEX, &create.table),
            Statement::DropIndex(drop) => self.table(P::INDEX, &drop.table),
            Statement::CreateView(create) => match create.action {
                ViewAction::Create => self.table(P::CREATE_VIEW, &create.name),
                _ => self.table(P::CREATE_VIEW.or(P::DROP), &create.name),
            },
            Statement::LoadData(load) => self.load(load),
            Statement::Analyze(analyze) => self.tables(P::SELECT.or(P::INSERT), &analyze.tables),
            Statement::TableMaintenance { verb, tables } => match verb {
                MaintenanceOp::Check | MaintenanceOp::Checksum => self.tables(P::SELECT, tables),
                _ => self.tables(P::SELECT.or(P::INSERT), tables),
            },
            Statement::LockTables(tables) => {
                let required = P::LOCK_TABLES.or(P::SELECT);
                tables
                    .iter()
                    .try_for_each(|(name, ..)| self.database(required, Some(self.database_of(name)?)))
            }
            Statement::Flush { targets, .. } => targets.iter().try_for_each(|target| {
                self.access.check_global(match target {
                    FlushTarget::Privileges => "RELOAD or FLUSH_PRIVILEGES",
                    FlushTarget::Status => "RELOAD or FLUSH_STATUS",
                    FlushTarget::Tables { .. } => "RELOAD or FLUSH_TABLES",
                    FlushTarget::Other(_) => "RELOAD",
                })
            }),
            Statement::Admin(Admin::Check { tables, .. }) => self.tables(P::SELECT, tables),
            Statement::Admin(Admin::Import { .. }) => self.access.check_global("PROCESS"),
            // BACKUP and RESTORE read or create any table they name, and access the server's files and
            // buckets.
            Statement::Backup(backup) => match backup.action {
                BackupAction::Restore { .. } => ["SUPER", "CREATE", "FILE"],
                _ => ["SUPER or BACKUP_ADMIN", "SELECT", "FILE"],
            }
            .into_iter()
            .try_for_each(|required| self.access.check_global(required)),
            Statement::Admin(Admin::Jobs { .. }) => self.access.check_global("SUPER"),
            Statement::Shutdown => self.access.check_global("SHUTDOWN"),
            Statement::Describe { table, .. } => self.check_show_table(table),
            Statement::Bind(bind) if bind.global => {
                self.access.check_global("SUPER or SYSTEM_VARIABLES_ADMIN")
            }
            Statement::Show(show) => self.show(&show.target),
            _ => Ok(()),
        }
    }

    fn create_table(&self, create: &CreateTable) -> Result<()> {
        if create.temporary {
            let database = self.database_of(&create.name)?;
            self.database(Privileges::CREATE_TEMPORARY_TABLES, Some(database))?;
        } else {
            let rows = if create.select.is_some() { Privileges::INSERT } else { Privileges::NONE };
            self.table(Privileges::CREATE.or(rows), &create.name)?;
        }
        if let Some(source) = &create.like {
            self.table(Privileges::SELECT, source)?;
        }
        self.references(&create.constraints)
    }

    /// Checks the REFERENCES privilege on the parent table of each foreign key.
    fn references<'c>(&self, constraints: impl IntoIterator<Item = &'c TableConstraint>) -> Result<()> {
        for constraint in constraints {
            let TableConstraint::ForeignKey { reference, .. } = constraint else { continue };
            let (database, table) = (self.database_of(&reference.table)?, &reference.table.name);
            if self.access.check_table(Privileges::REFERENCES, database, table).is_err() {
                return Err(self.access.denied(Privileges::REFERENCES, &format!("{database}.{table}")));
            }
        }
        Ok(())
    }

    fn load(&self, load: &LoadData) -> Result<()> {
        let required = match load.on_conflict {
            LoadConflict::Replace => Privileges::INSERT.or(Privileges::DELETE),
            _ => Privileges::INSERT,
        };
        self.table(required, &load.table)?;
        let database = self.database_of(&load.table)?;
        let columns: Vec<&str> = match load.columns.is_empty() {
            true => {
                let table = self.schema.table(database, &load.table.name).into_iter();
                table
                    .flat_map(|table| table.public_columns().map(|(_, column)| column.name.as_str()))
                    .collect()
            }
            false => {
                let named = load.columns.iter().filter_map(|target| match target {
                    LoadTarget::Column(name) => Some(name.as_str()),
                    LoadTarget::UserVar(_) => None,
                });
                named.collect()
            }
        };
        self.access.check_columns(Privileges::INSERT, database, &load.table.name, columns)
    }

    /// Any privilege on a table allows its definition to be shown.
    fn check_show_table(&self, name: &ObjectName) -> Result<()> {
        let database = self.database_of(name)?;
        match self.schema.database(database).is_none() || self.access.can_see_structure(database, &name.name)
        {
            true => Ok(()),
            false => Err(self.access.denied(Privileges::SELECT, &name.name)),
        }
    }

    fn check_show_database(&self, name: Option<&String>) -> Result<()> {
        let name = name.map(String::as_str).or(self.database).ok_or(Error::NoDatabase)?;
        match self.schema.database(name).is_none() || self.access.can_see_database(name) {
            true => Ok(()),
            false => Err(self.access.denied_database(name)),
        }
    }

    fn show(&self, target: &ShowTarget) -> Result<()> {
        match target {
            ShowTarget::Tasks { .. } => self.access.check_global("PROCESS or BACKUP_ADMIN"),
            ShowTarget::DdlJobs { .. } => self.access.check_global("SUPER"),
            ShowTarget::Columns { table, .. } | ShowTarget::Index { table, .. } => {
                self.check_show_table(table)
            }
            ShowTarget::CreateTable(table) | ShowTarget::CreateView(table) => {
                let database = self.database_of(table)?;
                if self.schema.table(database, &table.name).is_some_and(|table| table.view.is_some()) {
                    self.table(Privileges::SELECT, table)?;
                    return self.table(Privileges::SHOW_VIEW, table);
                }
                let table_privileges = Privileges::TABLE_LEVEL;
                match self.access.on_table(database, &table.name).has_any(table_privileges) {
                    true => Ok(()),
                    false => Err(self.access.denied_command("SHOW", &table.name)),
                }
            }
            ShowTarget::Tables { schema, .. }
            | ShowTarget::TableStatus { schema }
            | ShowTarget::Triggers { schema } => self.check_show_database(schema.as_ref()),
            ShowTarget::Events { schema } => self.database(Privileges::EVENT, schema.as_deref()),
            ShowTarget::CreateDatabase { name, .. } => match self.access.can_see_database(name) {
                true => Ok(()),
                false => Err(Error::DbAccessDenied {
                    user: self.access.account.user.clone(),
                    host: self.access.client.clone(),
                    db: name.clone(),
                }),
            },
            ShowTarget::Engine { .. } => self.access.check_global("PROCESS"),
            ShowTarget::BinaryLogs | ShowTarget::BinaryLogStatus | ShowTarget::ReplicaStatus => {
                self.access.check_global("SUPER, REPLICATION CLIENT")
            }
            ShowTarget::Replicas | ShowTarget::BinlogEvents => self.access.check_global("REPLICATION SLAVE"),
            _ => Ok(()),
        }
    }
}
