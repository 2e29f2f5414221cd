//! Parses administrative statements. This file covers ADMIN (DDL jobs, consistency checks) and the recycle
//! bin. The submodules cover accounts, backups, plan bindings and replication.

pub(crate) mod account;
pub(crate) mod backup;
pub(crate) mod binding;
mod replica;
mod undo;

use super::cursor::Parser;
use crate::ast::{
    Admin, DroppedName, DroppedObject, JobAction, ObjectName, RecycleBin, Show, ShowTarget, Statement,
};
use crate::lexer::Tok;
use rutile_error::Result;

impl Parser<'_> {
    /// `RECOVER TABLE table`, `FLASHBACK object [TO name | TO BEFORE DROP [RENAME TO name]]`
    pub fn recover_table(&mut self, allows_rename: bool) -> Result<Statement> {
        self.bump();
        let object = self.dropped_object()?;
        let is_renamed = if allows_rename && self.eat_kws(&["TO", "BEFORE", "DROP"]) {
            self.eat_kws(&["RENAME", "TO"])
        } else {
            allows_rename && self.eat_kw("TO")
        };
        let to = match object.name {
            _ if !is_renamed => None,
            DroppedName::Database(_) => Some(ObjectName::bare(self.stored_name()?)),
            DroppedName::Table { .. } => Some(self.object_name()?),
        };
        Ok(Statement::RecycleBin(Box::new(RecycleBin::Flashback { object, to })))
    }

    /// `PURGE {RECYCLEBIN | object}`
    pub fn purge_recycle_bin(&mut self) -> Result<Statement> {
        self.bump();
        let object = if self.eat_kw("RECYCLEBIN") { None } else { Some(self.dropped_object()?) };
        Ok(Statement::RecycleBin(Box::new(RecycleBin::Purge(object))))
    }

    /// `{{DATABASE | SCHEMA} name | TABLE table [PARTITION name]} [ID number]`
    fn dropped_object(&mut self) -> Result<DroppedObject> {
        let name = if self.eat_any(&["DATABASE", "SCHEMA"]).is_some() {
            DroppedName::Database(self.stored_name()?)
        } else {
            self.expect_kw("TABLE")?;
            let table = self.object_name()?;
            let partition = if self.eat_kw("PARTITION") { Some(self.ident()?) } else { None };
            DroppedName::Table { table, partition }
        };
        let id = if self.eat_kw("ID") { Some(self.unsigned()?) } else { None };
        Ok(DroppedObject { name, id })
    }

    /// Parses an ADMIN statement.
    pub fn admin(&mut self) -> Result<Statement> {
        self.bump();
        if let Some(statement) = self.admin_replica()? {
            return Ok(statement);
        }
        if self.eat_kws(&["SHOW", "REPLICA"]) {
            return Ok(Statement::Show(Show { target: ShowTarget::ReplicaJob, filter: None }));
        }
        let finalize = self.eat_kws(&["FINALIZE", "UPGRADE"]);
        if finalize || self.eat_kws(&["SHOW", "UPGRADE"]) {
            return Ok(Statement::Admin(Admin::Upgrade { finalize }));
        }
        if self.eat_kw("SHOW") {
            self.expect_kws(&["DDL", "JOBS"])?;
            let limit = if self.is(Tok::Int) { Some(self.unsigned()?) } else { None };
            let filter = self.show_filter()?;
            return Ok(Statement::Show(Show { target: ShowTarget::DdlJobs { limit }, filter }));
        }
        if self.eat_kws(&["NOTE", "IMPORT"]) {
            let id = self.unsigned()?;
            let subject = self.string()?;
            let done = self.unsigned()?;
            self.expect_kw("OF")?;
            let total = self.unsigned()?;
            let end = if self.is(Tok::Str) { Some(self.string()?) } else { None };
            return Ok(Statement::Admin(Admin::Import { id, subject, done, total, end }));
        }
        if self.eat_kw("CHECK") {
            if self.eat_kw("INDEX") {
                let tables = vec![self.object_name()?];
                return Ok(Statement::Admin(Admin::Check { tables, index: Some(self.ident()?) }));
            }
            self.expect_kw("TABLE")?;
            return Ok(Statement::Admin(Admin::Check { tables: self.object_names()?, index: None }));
        }
        let Some(keyword) = self.eat_any(&["CANCEL", "PAUSE", "RESUME", "ALTER"]) else {
            return Err(self.error());
        };
        self.expect_kws(&["DDL", "JOBS"])?;
        let ids = self.comma_list(|parser| parser.unsigned())?;
        let action = match keyword {
            "CANCEL" => JobAction::Cancel,
            "PAUSE" => JobAction::Pause,
            "RESUME" => JobAction::Resume,
            _ => {
                self.expect_kw("MAX_ROWS_PER_SECOND")?;
                self.eat(Tok::Eq);
                JobAction::Limit(self.unsigned()?)
            }
        };
        Ok(Statement::Admin(Admin::Jobs { action, ids }))
    }
}
