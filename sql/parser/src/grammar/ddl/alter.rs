//! Parses ALTER, DROP and RENAME statements.

use rutile_error::Result;

use crate::ast::{
    AlterAction, AlterTable, BindingAction, ColumnPosition, DropDatabase, DropIndex, DropTable, KeyKind,
    ProgramKind, Statement, TableConstraint, TableOption, ViewAction, ViewOptions,
};
use crate::extension::Extension;
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

/// Returns whether an action adds a VECTOR index, or changes an index, whose kind only the catalog knows.
fn may_concern_vector_index(action: &AlterAction) -> bool {
    match action {
        AlterAction::AddConstraint(TableConstraint::Index(index)) => index.kind == KeyKind::Vector,
        AlterAction::DropIndex(_) | AlterAction::RenameIndex { .. } | AlterAction::IndexVisibility { .. } => {
            true
        }
        _ => false,
    }
}

impl Parser<'_> {
    /// Parses any ALTER statement.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or a not-supported error for object types such as PROCEDURE.
    pub fn alter(&mut self) -> Result<Statement> {
        self.expect_kw("ALTER")?;
        if self.eat_kws(&["RESOURCE", "GROUP"]) {
            return self.alter_resource_group();
        }
        if self.eat_kw("TABLE") {
            return self.alter_table();
        }
        if self.eat_kw("DATABASE") || self.eat_kw("SCHEMA") {
            return self.alter_database();
        }
        if self.eat_kws(&["INSTANCE", "ROTATE", "INNODB", "MASTER", "KEY"]) {
            return Ok(Statement::RotateMasterKey);
        }
        if self.is_kw("USER") {
            return self.create_user(false);
        }
        let options = self.view_options()?;
        if self.eat_kw("VIEW") {
            return self.view(ViewAction::Alter, options);
        }
        if options.algorithm.is_none() && options.by_invoker.is_none() && self.eat_kw("EVENT") {
            return self.alter_event(options.definer);
        }
        for kind in [ProgramKind::Procedure, ProgramKind::Function] {
            if options == ViewOptions::default() && self.eat_kw(kind.name()) {
                return self.alter_routine(kind);
            }
        }
        const UNSUPPORTED: &[&str] = &["SERVER", "TABLESPACE", "INSTANCE", "LOGFILE", "UNDO"];
        let word = self.eat_any(UNSUPPORTED).ok_or_else(|| self.error())?;
        self.unsupported(&format!("ALTER {word}"))
    }

    fn alter_table(&mut self) -> Result<Statement> {
        let table = self.object_name()?;
        let mut actions = Vec::new();
        if self.eat_kws(&["SET", "TIFLASH", "REPLICA"]) {
            self.unsigned()?;
            actions.push(AlterAction::TiFlashReplica);
        } else if self.eat_kws(&["DISCARD", "TABLESPACE"]) || self.eat_kws(&["IMPORT", "TABLESPACE"]) {
            actions.push(AlterAction::Tablespace);
        } else if !matches!(self.tok.kind, Tok::Eof | Tok::Semicolon) {
            loop {
                if let Some(action) = self.partition_action()? {
                    actions.push(AlterAction::Partition(action));
                    break;
                }
                let start = self.tok.start;
                let earlier = actions.len();
                self.alter_actions(&mut actions)?;
                if actions[earlier..].iter().all(may_concern_vector_index) {
                    self.record_clause(Extension::VectorIndex, start);
                    // The binary log hides the definition of a VECTOR index up to the next comma.
                    let is_added = matches!(actions.last(), Some(AlterAction::AddConstraint(_)));
                    if is_added && (self.at_table_option() || self.is_kw("REMOVE") && self.next_is("TTL")) {
                        return Err(self.error());
                    }
                }
                if self.at_table_option() && !self.is_kw("INDEX") {
                    continue;
                }
                if self.is_kw("PARTITION")
                    || (self.is_kw("REMOVE") && (self.next_is("PARTITIONING") || self.next_is("TTL")))
                {
                    continue;
                }
                if !self.eat(Tok::Comma) {
                    break;
                }
                if self.is_kw("PARTITION") {
                    return Err(self.error());
                }
            }
        }
        Ok(Statement::AlterTable(AlterTable { table, actions }))
    }

    /// Parses one ALTER TABLE action, or several for `ADD (column, index, …)`.
    fn alter_actions(&mut self, actions: &mut Vec<AlterAction>) -> Result<()> {
        if let Some(action) = self.conditional_action()? {
            actions.extend([AlterAction::Condition, action]);
            return Ok(());
        }
        let mark = self.mark();
        if self.eat_kw("ADD") {
            self.eat_kw("COLUMN");
            if self.eat(Tok::LParen) {
                actions.extend(self.comma_list(Self::alter_add)?);
                self.expect(Tok::RParen)?;
                return Ok(());
            }
            self.reset(mark);
        }
        actions.push(self.alter_action()?);
        Ok(())
    }

    /// Parses `ADD … IF NOT EXISTS` or `DROP … IF EXISTS` of a column or a named index, as MariaDB and TiDB
    /// have them. Consumes nothing if another action follows.
    fn conditional_action(&mut self) -> Result<Option<AlterAction>> {
        let mark = self.mark();
        let Some(verb) = self.eat_any(&["ADD", "DROP"]) else { return Ok(None) };
        let is_add = verb == "ADD";
        let kind = if is_add { self.eat_key_kind() } else { None };
        let kind = kind.or(self.eat_any(&["INDEX", "KEY"]).map(|_| KeyKind::Plain));
        if kind.is_none() {
            self.eat_kw("COLUMN");
        }
        if !self.eat_kws(if is_add { &["IF", "NOT", "EXISTS"] } else { &["IF", "EXISTS"] }) {
            self.reset(mark);
            return Ok(None);
        }
        Ok(Some(match (is_add, kind) {
            (true, Some(_)) if !self.is_ident() => return Err(self.error()),
            (true, Some(kind)) => {
                AlterAction::AddConstraint(TableConstraint::Index(self.index_def(kind, None)?))
            }
            (true, None) => {
                AlterAction::AddColumn { column: self.column_def()?, position: self.column_position()? }
            }
            (false, Some(_)) => AlterAction::DropIndex(self.ident()?),
            (false, None) => AlterAction::DropColumn(self.ident()?),
        }))
    }

    fn alter_action(&mut self) -> Result<AlterAction> {
        let start = self.tok.start;
        if self.eat_kws(&["REMOVE", "TTL"]) {
            self.record_clause(Extension::Ttl, start);
            return Ok(AlterAction::Option(TableOption::RemoveTtl));
        }
        match self.eat_any(&[
            "ADD",
            "DROP",
            "MODIFY",
            "CHANGE",
            "ALTER",
            "RENAME",
            "CONVERT",
            "ORDER",
            "DISABLE",
            "ENABLE",
            "FORCE",
            "ALGORITHM",
            "LOCK",
            "WITH",
            "WITHOUT",
        ]) {
            Some("ADD") => self.alter_add(),
            Some("DROP") => self.alter_drop(),
            Some("MODIFY") => {
                self.eat_kw("COLUMN");
                let column = self.column_def()?;
                let position = self.column_position()?;
                Ok(AlterAction::ModifyColumn { column, position })
            }
            Some("CHANGE") => {
                self.eat_kw("COLUMN");
                let old = self.ident()?;
                let column = self.column_def()?;
                let position = self.column_position()?;
                Ok(AlterAction::ChangeColumn { old, column, position })
            }
            Some("ALTER") => self.alter_alter(),
            Some("RENAME") => self.alter_rename(),
            Some("CONVERT") => {
                self.expect_kw("TO")?;
                if !self.eat_charset_keyword() {
                    return Err(self.error());
                }
                let charset = if self.eat_kw("DEFAULT") { "default".into() } else { self.charset_name()? };
                let collate = if self.eat_kw("COLLATE") {
                    self.eat(Tok::Eq);
                    Some(self.collation_name()?)
                } else {
                    None
                };
                Ok(AlterAction::ConvertCharset { charset, collate })
            }
            Some("ORDER") => {
                self.expect_kw("BY")?;
                let columns = self.comma_list(|p| {
                    let column = p.column_name()?;
                    p.eat_any(&["ASC", "DESC"]);
                    Ok(column)
                })?;
                Ok(AlterAction::OrderBy(columns))
            }
            Some(word @ ("DISABLE" | "ENABLE")) => {
                self.expect_kw("KEYS")?;
                Ok(AlterAction::Keys { enable: word == "ENABLE" })
            }
            Some("FORCE") => Ok(AlterAction::Force),
            Some("ALGORITHM") => Ok(AlterAction::Algorithm(self.algorithm_or_lock_value()?)),
            Some("LOCK") => Ok(AlterAction::Lock(self.algorithm_or_lock_value()?)),
            Some(word) => {
                self.expect_kw("VALIDATION")?;
                Ok(AlterAction::Validation(word == "WITH"))
            }
            None => self.table_option()?.map(AlterAction::Option).ok_or_else(|| self.error()),
        }
    }

    /// Parses the value of `ALGORITHM [=]` or `LOCK [=]`.
    pub fn algorithm_or_lock_value(&mut self) -> Result<String> {
        self.eat(Tok::Eq);
        if self.eat_kw("DEFAULT") { Ok("DEFAULT".to_owned()) } else { self.ident() }
    }

    fn alter_add(&mut self) -> Result<AlterAction> {
        if let Some(constraint) = self.table_constraint()? {
            return Ok(AlterAction::AddConstraint(constraint));
        }
        self.eat_kw("COLUMN");
        let column = self.column_def()?;
        let position = self.column_position()?;
        Ok(AlterAction::AddColumn { column, position })
    }

    fn column_position(&mut self) -> Result<Option<ColumnPosition>> {
        if self.eat_kw("FIRST") {
            return Ok(Some(ColumnPosition::First));
        }
        if self.eat_kw("AFTER") {
            return Ok(Some(ColumnPosition::After(self.ident()?)));
        }
        Ok(None)
    }

    fn alter_drop(&mut self) -> Result<AlterAction> {
        if self.eat_kw("PRIMARY") {
            self.expect_kw("KEY")?;
            return Ok(AlterAction::DropPrimaryKey);
        }
        if self.eat_kw("FOREIGN") {
            self.expect_kw("KEY")?;
            return Ok(AlterAction::DropForeignKey(self.ident()?));
        }
        if self.eat_kw("INDEX") || self.eat_kw("KEY") {
            return Ok(AlterAction::DropIndex(self.ident()?));
        }
        if self.eat_kw("CHECK") {
            return Ok(AlterAction::DropCheck(self.ident()?));
        }
        if self.eat_kw("CONSTRAINT") {
            return Ok(AlterAction::DropConstraint(self.ident()?));
        }
        self.eat_kw("COLUMN");
        let name = self.ident()?;
        self.eat_any(&["RESTRICT", "CASCADE"]);
        Ok(AlterAction::DropColumn(name))
    }

    fn alter_alter(&mut self) -> Result<AlterAction> {
        if self.eat_kw("INDEX") {
            let index = self.ident()?;
            let visible = self.visibility()?;
            return Ok(AlterAction::IndexVisibility { index, visible });
        }
        if self.is_kw("CHECK") || self.is_kw("CONSTRAINT") {
            self.bump();
            let name = self.ident()?;
            let enforced = !self.eat_kw("NOT");
            self.expect_kw("ENFORCED")?;
            return Ok(AlterAction::AlterCheck { name, enforced });
        }
        self.eat_kw("COLUMN");
        let column = self.ident()?;
        if self.eat_kw("DROP") {
            self.expect_kw("DEFAULT")?;
            return Ok(AlterAction::DropDefault(column));
        }
        self.expect_kw("SET")?;
        if self.eat_kw("DEFAULT") {
            let (expr, text, parenthesized) = self.default_value()?;
            return Ok(AlterAction::SetDefault { column, expr, text, parenthesized });
        }
        let visible = self.visibility()?;
        Ok(AlterAction::ColumnVisibility { column, visible })
    }

    fn visibility(&mut self) -> Result<bool> {
        let word = self.eat_any(&["VISIBLE", "INVISIBLE"]).ok_or_else(|| self.error())?;
        Ok(word == "VISIBLE")
    }

    fn alter_rename(&mut self) -> Result<AlterAction> {
        if self.eat_kw("COLUMN") {
            let old = self.ident()?;
            self.expect_kw("TO")?;
            return Ok(AlterAction::RenameColumn { old, new: self.ident()? });
        }
        if self.eat_kw("INDEX") || self.eat_kw("KEY") {
            let old = self.ident()?;
            self.expect_kw("TO")?;
            return Ok(AlterAction::RenameIndex { old, new: self.ident()? });
        }
        let _ = self.eat_kw("TO") || self.eat_kw("AS") || self.eat(Tok::Eq);
        Ok(AlterAction::RenameTable(self.object_name()?))
    }

    /// Parses any DROP statement.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or a not-supported error for object types such as PROCEDURE.
    pub fn drop(&mut self) -> Result<Statement> {
        self.expect_kw("DROP")?;
        if let Some(global) = self.eat_binding() {
            return self.binding_target(global, BindingAction::Drop);
        }
        if self.eat_kw("DATABASE") || self.eat_kw("SCHEMA") {
            let if_exists = self.eat_if_exists()?;
            return Ok(Statement::DropDatabase(DropDatabase { if_exists, name: self.stored_name()? }));
        }
        if self.is_any(&["TABLE", "TABLES", "TEMPORARY", "VIEW"]) {
            let temporary = self.eat_kw("TEMPORARY");
            let view = !temporary && self.eat_kw("VIEW");
            if !view && self.eat_any(&["TABLE", "TABLES"]).is_none() {
                return Err(self.error());
            }
            let if_exists = self.eat_if_exists()?;
            let names = self.object_names()?;
            self.eat_any(&["RESTRICT", "CASCADE"]);
            let drop = DropTable { temporary, if_exists, names };
            return Ok(if view { Statement::DropView(drop) } else { Statement::DropTable(drop) });
        }
        if self.eat_kw("INDEX") {
            let if_exists = self.eat_kws(&["IF", "EXISTS"]);
            let start = self.tok.start;
            let name = if self.eat_kw("PRIMARY") {
                self.record_respelling(start, "`PRIMARY`");
                "PRIMARY".into()
            } else {
                self.ident()?
            };
            self.expect_kw("ON")?;
            let table = self.object_name()?;
            let algorithm_and_lock = self.algorithm_and_lock()?;
            return Ok(Statement::DropIndex(DropIndex {
                if_exists,
                table,
                name,
                online: algorithm_and_lock,
            }));
        }
        if self.eat_kw("PREPARE") {
            return Ok(Statement::Deallocate { name: self.ident()? });
        }
        if self.eat_kw("USER") {
            let if_exists = self.eat_if_exists()?;
            return Ok(Statement::DropUser { if_exists, users: self.comma_list(Self::account)? });
        }
        if self.eat_kw("ROLE") {
            let if_exists = self.eat_if_exists()?;
            return Ok(Statement::DropRole { if_exists, roles: self.comma_list(Self::account)? });
        }
        if let Some(kind) = self.eat_program_kind() {
            return self.drop_program(kind);
        }
        if self.eat_kws(&["RESOURCE", "GROUP"]) {
            return self.drop_resource_group();
        }
        if self.eat_kws(&["SPATIAL", "REFERENCE", "SYSTEM"]) {
            return self.drop_spatial_system();
        }
        const UNSUPPORTED: &[&str] = &["SERVER", "TABLESPACE", "LOGFILE", "UNDO"];
        let word = self.eat_any(UNSUPPORTED).ok_or_else(|| self.error())?;
        self.unsupported(&format!("DROP {word}"))
    }

    /// Parses RENAME TABLE and RENAME USER.
    pub fn rename(&mut self) -> Result<Statement> {
        self.expect_kw("RENAME")?;
        if self.eat_kw("USER") {
            return Ok(Statement::RenameUser(self.comma_list(|p| {
                let from = p.account()?;
                p.expect_kw("TO")?;
                Ok((from, p.account()?))
            })?));
        }
        if self.eat_any(&["TABLE", "TABLES"]).is_none() {
            return Err(self.error());
        }
        Ok(Statement::RenameTable(self.comma_list(|p| {
            let from = p.object_name()?;
            p.expect_kw("TO")?;
            Ok((from, p.object_name()?))
        })?))
    }
}
