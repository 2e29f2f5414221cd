//! Parses CREATE statements for databases, tables and indexes, including column and constraint definitions.

use rutile_error::{Error, Result};

use crate::ast::{
    AlterAction, AlterDatabase, CloneObjects, ColumnDef, ColumnOption, CreateClone, CreateDatabase,
    CreateSelect, CreateTable, DatabaseOptions, Expr, Function, Ident, KeyKind, Literal, ProgramKind,
    Reference, ReferentialAction, Statement, TableConstraint, UnaryOp,
};
use crate::extension::Extension;
use crate::grammar::cursor::Parser;
use crate::lexer::Tok;

impl Parser<'_> {
    /// Parses any CREATE statement.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or a not-supported error for object types such as PROCEDURE.
    pub fn create(&mut self) -> Result<Statement> {
        self.expect_kw("CREATE")?;
        if self.eat_kws(&["RESOURCE", "GROUP"]) {
            return self.create_resource_group();
        }
        if self.eat_kw("DATABASE") || self.eat_kw("SCHEMA") {
            return self.create_database();
        }
        if let Some(global) = self.eat_binding() {
            return self.create_binding(global);
        }
        if self.is_kw("USER") {
            return self.create_user(true);
        }
        if self.eat_kw("ROLE") {
            return self.create_role();
        }
        if self.is_kw("TABLE") || (self.is_kw("TEMPORARY") && self.next_is("TABLE")) {
            let temporary = self.eat_kw("TEMPORARY");
            self.bump();
            return self.create_table(temporary);
        }
        let or_replace = self.eat_kws(&["OR", "REPLACE"]);
        if self.eat_kws(&["SPATIAL", "REFERENCE", "SYSTEM"]) {
            return self.create_spatial_system(or_replace);
        }
        if !or_replace && self.is_any(&["INDEX", "UNIQUE", "FULLTEXT", "SPATIAL", "VECTOR"]) {
            return self.create_index();
        }
        let options = self.view_options()?;
        if self.eat_kw("VIEW") {
            return self.create_view(or_replace, options);
        }
        if !or_replace && options.algorithm.is_none() && options.by_invoker.is_none() {
            match self.eat_program_kind() {
                Some(ProgramKind::Trigger) => return self.create_trigger(options.definer),
                Some(ProgramKind::Event) => return self.create_event(options.definer),
                Some(kind) => return self.create_routine(kind, options.definer),
                None => {}
            }
        }
        const UNSUPPORTED: &[&str] = &["AGGREGATE", "SERVER", "TABLESPACE", "LOGFILE", "UNDO"];
        let word = self.eat_any(UNSUPPORTED).ok_or_else(|| self.error())?;
        self.unsupported(&format!("CREATE {word}"))
    }

    /// Parses the rest of CREATE DATABASE.
    fn create_database(&mut self) -> Result<Statement> {
        let if_not_exists = self.eat_if_not_exists()?;
        let name = self.stored_name()?;
        if self.eat_kw("CLONE") {
            let objects = CloneObjects::Database { source: self.stored_name()?, target: name };
            return self.create_clone(if_not_exists, objects);
        }
        let options = self.database_options()?;
        Ok(Statement::CreateDatabase(CreateDatabase { if_not_exists, name, options }))
    }

    /// Parses the rest of `CREATE … CLONE`, after the source.
    fn create_clone(&mut self, if_not_exists: bool, objects: CloneObjects) -> Result<Statement> {
        let as_of = if self.eat_kws(&["AS", "OF", "TIMESTAMP"]) { Some(self.expr()?) } else { None };
        Ok(Statement::CreateClone(Box::new(CreateClone { if_not_exists, objects, as_of })))
    }

    /// Parses the rest of ALTER DATABASE.
    pub fn alter_database(&mut self) -> Result<Statement> {
        let options_next =
            self.is_kw("DEFAULT") || self.is_kw("CHARACTER") || self.is_kw("COLLATE") || self.is_kw("READ");
        let name = if self.is_ident() && !(self.is_any(&["CHARSET", "ENCRYPTION"]) || options_next) {
            Some(self.stored_name()?)
        } else {
            None
        };
        let offset = self.tok.start;
        let options = self.database_options()?;
        if options == DatabaseOptions::default() {
            return Err(self.error_at(offset));
        }
        Ok(Statement::AlterDatabase(AlterDatabase { name, options }))
    }

    fn database_options(&mut self) -> Result<DatabaseOptions> {
        let mut options = DatabaseOptions::default();
        loop {
            let default = self.eat_kw("DEFAULT");
            if self.eat_charset_keyword() {
                self.eat(Tok::Eq);
                options.charset = Some(self.charset_name()?);
            } else if self.eat_kw("COLLATE") {
                self.eat(Tok::Eq);
                options.collate = Some(self.collation_name()?);
            } else if self.eat_kw("ENCRYPTION") {
                self.eat(Tok::Eq);
                options.encryption = Some(self.string()?);
            } else if !default && self.eat_kws(&["READ", "ONLY"]) {
                self.eat(Tok::Eq);
                options.read_only = Some(!self.eat_kw("DEFAULT") && self.unsigned()? != 0);
            } else if default {
                return Err(self.error());
            } else {
                return Ok(options);
            }
        }
    }

    fn create_table(&mut self, temporary: bool) -> Result<Statement> {
        let if_not_exists = self.eat_if_not_exists()?;
        let mut table = CreateTable {
            temporary,
            if_not_exists,
            name: self.object_name()?,
            columns: Vec::new(),
            constraints: Vec::new(),
            check_positions: Vec::new(),
            options: Vec::new(),
            partition: None,
            like: None,
            select: None,
        };
        if self.eat_kw("CLONE") {
            if temporary {
                return self.unsupported("CREATE TEMPORARY TABLE ... CLONE");
            }
            let objects = CloneObjects::Table { source: self.object_name()?, target: table.name };
            return self.create_clone(if_not_exists, objects);
        }
        if self.eat_kw("LIKE") {
            table.like = Some(self.object_name()?);
            return Ok(Statement::CreateTable(Box::new(table)));
        }
        if self.is(Tok::LParen) && !self.at_paren_query() {
            self.bump();
            if self.eat_kw("LIKE") {
                table.like = Some(self.object_name()?);
                self.expect(Tok::RParen)?;
                return Ok(Statement::CreateTable(Box::new(table)));
            }
            self.table_elements(&mut table)?;
            self.expect(Tok::RParen)?;
        }
        table.options = self.table_options()?;
        if self.is_kw("PARTITION") {
            table.partition = Some(Box::new(self.partition_clause()?));
        }
        let ignore = self.eat_kw("IGNORE");
        let replace = !ignore && self.eat_kw("REPLACE");
        let as_ = self.eat_kw("AS");
        if self.at_query() {
            table.select = Some(CreateSelect { ignore, replace, query: Box::new(self.query()?) });
        } else if ignore || replace || as_ {
            return Err(self.error());
        }
        Ok(Statement::CreateTable(Box::new(table)))
    }

    fn table_elements(&mut self, table: &mut CreateTable) -> Result<()> {
        let mut column_checks = 0;
        loop {
            if let Some(constraint) = self.table_constraint()? {
                if matches!(constraint, TableConstraint::Check { .. }) {
                    table.check_positions.push(column_checks + table.check_positions.len());
                }
                table.constraints.push(constraint);
            } else {
                let column = self.column_def()?;
                column_checks += column.checks().count();
                table.columns.push(column);
            }
            if !self.eat(Tok::Comma) {
                return Ok(());
            }
        }
    }

    /// Parses a column definition.
    pub fn column_def(&mut self) -> Result<ColumnDef> {
        let mut name = self.ident()?;
        // A column name may be qualified with its table.
        while self.eat(Tok::Dot) {
            name = self.ident_any()?;
        }
        self.column_def_after(name)
    }

    /// Parses the type and options of a column whose name has been consumed.
    pub fn column_def_after(&mut self, name: Ident) -> Result<ColumnDef> {
        let ty = self.data_type()?;
        let mut options = Vec::new();
        if self.is_kw("COLLATE") {
            options.extend(self.column_option()?);
        }
        if self.is_any(&["GENERATED", "AS"]) {
            options.push(self.generated()?);
        }
        while let Some(option) = self.column_option()? {
            options.push(option);
        }
        Ok(ColumnDef { name, ty, options })
    }

    fn column_option(&mut self) -> Result<Option<ColumnOption>> {
        if !self.is(Tok::Word) {
            return Ok(None);
        }
        let word = String::from_utf8_lossy(self.bytes(self.tok)).to_ascii_uppercase();
        let option = match word.as_str() {
            "NULL" => self.word_option(ColumnOption::Null),
            "NOT" => {
                self.bump();
                if self.eat_kw("SECONDARY") {
                    return self.column_option();
                }
                self.expect_kw("NULL")?;
                ColumnOption::NotNull
            }
            "DEFAULT" => {
                self.bump();
                let (expr, text, parenthesized) = self.default_value()?;
                ColumnOption::Default { expr, text, parenthesized }
            }
            "AUTO_INCREMENT" => self.word_option(ColumnOption::AutoIncrement),
            "AUTO_RANDOM" => {
                let start = self.tok.start;
                let option = self.auto_random()?;
                self.record_clause(Extension::AutoRandom, start);
                option
            }
            "SERIAL" => {
                self.bump();
                self.expect_kws(&["DEFAULT", "VALUE"])?;
                ColumnOption::AutoIncrement
            }
            "PRIMARY" => {
                self.bump();
                self.eat_kw("KEY");
                self.eat_clustering()?;
                ColumnOption::PrimaryKey
            }
            "KEY" => {
                self.bump();
                self.eat_clustering()?;
                ColumnOption::Key
            }
            "UNIQUE" => {
                self.bump();
                self.eat_kw("KEY");
                ColumnOption::Unique
            }
            "COMMENT" => {
                self.bump();
                ColumnOption::Comment(self.catalog_string()?)
            }
            "COLLATE" => {
                self.bump();
                ColumnOption::Collate(self.collation_name()?)
            }
            "ON" => {
                self.bump();
                self.expect_kw("UPDATE")?;
                ColumnOption::OnUpdate(self.now_function()?)
            }
            "REFERENCES" => ColumnOption::References(self.reference()?),
            "CONSTRAINT" | "CHECK" => {
                let name = if self.eat_kw("CONSTRAINT") {
                    if self.is_kw("CHECK") { None } else { Some(self.ident()?) }
                } else {
                    None
                };
                let (expr, text, enforced) = self.check()?;
                ColumnOption::Check { name, expr: Box::new(expr), text, enforced }
            }
            "INVISIBLE" => self.word_option(ColumnOption::Invisible),
            "VISIBLE" => self.word_option(ColumnOption::Visible),
            "COLUMN_FORMAT" => {
                self.bump();
                ColumnOption::ColumnFormat(self.upper_word()?)
            }
            "STORAGE" => {
                self.bump();
                ColumnOption::Storage(self.upper_word()?)
            }
            "ENGINE_ATTRIBUTE" | "SECONDARY_ENGINE_ATTRIBUTE" => {
                self.bump();
                self.eat(Tok::Eq);
                ColumnOption::EngineAttribute(self.string()?)
            }
            "SRID" => {
                self.bump();
                ColumnOption::Srid(self.unsigned()?)
            }
            _ => return Ok(None),
        };
        Ok(Some(option))
    }

    fn auto_random(&mut self) -> Result<ColumnOption> {
        self.bump();
        if !self.eat(Tok::LParen) {
            return Ok(ColumnOption::AutoRandom { shard_bits: None, range_bits: None });
        }
        let shard_bits = Some(self.unsigned()?);
        let range_bits = if self.eat(Tok::Comma) { Some(self.unsigned()?) } else { None };
        self.expect(Tok::RParen)?;
        Ok(ColumnOption::AutoRandom { shard_bits, range_bits })
    }

    fn word_option(&mut self, option: ColumnOption) -> ColumnOption {
        self.bump();
        option
    }

    /// Parses a column default: a literal, a synonym of NOW, or a parenthesized expression. Returns the
    /// expression, its text and whether it was parenthesized.
    pub fn default_value(&mut self) -> Result<(Expr, String, bool)> {
        if self.eat(Tok::LParen) {
            let start = self.tok.start;
            let expr = self.expr()?;
            let text = self.text_from(start);
            self.expect(Tok::RParen)?;
            return Ok((expr, text, true));
        }
        let start = self.tok.start;
        let expr = match self.tok.kind {
            Tok::Minus | Tok::Plus => {
                let op = if self.bump().kind == Tok::Minus { UnaryOp::Neg } else { UnaryOp::Plus };
                if !matches!(self.tok.kind, Tok::Int | Tok::Decimal | Tok::Float) {
                    return Err(self.error());
                }
                Expr::Unary { op, expr: Box::new(Expr::literal(self.literal(None)?)) }
            }
            Tok::Word => match self.eat_any(&["NULL", "TRUE", "FALSE"]) {
                Some("NULL") => Expr::literal(Literal::Null),
                Some(word) => Expr::literal(Literal::Bool(word == "TRUE")),
                None if self.is_any(&["DATE", "TIME", "TIMESTAMP"]) || self.bytes(self.tok)[0] == b'_' => {
                    self.simple_expr()?
                }
                None => self.now_function()?,
            },
            _ => Expr::literal(self.literal(None)?),
        };
        Ok((expr, self.text_from(start), false))
    }

    /// `CURRENT_TIMESTAMP[(n)]` and its synonyms.
    fn now_function(&mut self) -> Result<Expr> {
        let names = ["CURRENT_TIMESTAMP", "NOW", "LOCALTIME", "LOCALTIMESTAMP"];
        let Some(name) = self.eat_any(&names) else { return Err(self.error()) };
        let mut args = Vec::new();
        if name == "NOW" || self.is(Tok::LParen) {
            self.expect(Tok::LParen)?;
            if !self.is(Tok::RParen) {
                args.push(Expr::literal(Literal::Int(self.unsigned()?)));
            }
            self.expect(Tok::RParen)?;
        }
        Ok(Function::call("CURRENT_TIMESTAMP", args))
    }

    fn generated(&mut self) -> Result<ColumnOption> {
        if self.eat_kw("GENERATED") {
            self.expect_kw("ALWAYS")?;
        }
        self.expect_kw("AS")?;
        self.expect(Tok::LParen)?;
        let start = self.tok.start;
        let expr = Box::new(self.expr()?);
        let text = self.text_from(start);
        self.expect(Tok::RParen)?;
        let stored = self.eat_any(&["STORED", "VIRTUAL"]) == Some("STORED");
        Ok(ColumnOption::Generated { expr, text, stored })
    }

    /// `CHECK (expr) [[NOT] ENFORCED]`
    fn check(&mut self) -> Result<(Expr, String, bool)> {
        self.expect_kw("CHECK")?;
        self.expect(Tok::LParen)?;
        let start = self.tok.start;
        let expr = self.expr()?;
        let text = self.text_from(start);
        self.expect(Tok::RParen)?;
        let enforced = if self.is_kw("NOT") && self.next_is("ENFORCED") {
            self.bump();
            self.bump();
            false
        } else {
            self.eat_kw("ENFORCED");
            true
        };
        Ok((expr, text, enforced))
    }

    fn reference(&mut self) -> Result<Reference> {
        self.expect_kw("REFERENCES")?;
        let table = match self.object_name() {
            Err(Error::TooLongIdent { name }) if !self.is(Tok::Dot) => {
                return Err(Error::WrongTableName { table: name });
            }
            table => table?,
        };
        let columns = match self.is(Tok::LParen).then(|| self.paren_list(Self::index_column)) {
            Some(Err(Error::TooLongIdent { name })) => return Err(Error::WrongColumnName { column: name }),
            Some(columns) => columns?,
            None => Vec::new(),
        };
        if self.eat_kw("MATCH") {
            self.upper_word()?;
        }
        let mut reference = Reference { table, columns, on_delete: None, on_update: None };
        while self.is_kw("ON") && (self.next_is("DELETE") || self.next_is("UPDATE")) {
            self.bump();
            let delete = self.is_kw("DELETE");
            let earlier = if delete { reference.on_delete } else { reference.on_update };
            if earlier.is_some() {
                return Err(self.error());
            }
            self.bump();
            let action = match self.eat_any(&["RESTRICT", "CASCADE", "SET", "NO"]) {
                Some("RESTRICT") => ReferentialAction::Restrict,
                Some("CASCADE") => ReferentialAction::Cascade,
                Some("SET") if self.eat_kw("NULL") => ReferentialAction::SetNull,
                Some("SET") if self.eat_kw("DEFAULT") => ReferentialAction::SetDefault,
                Some("NO") if self.eat_kw("ACTION") => ReferentialAction::NoAction,
                _ => return Err(self.error()),
            };
            if delete {
                reference.on_delete = Some(action);
            } else {
                reference.on_update = Some(action);
            }
        }
        Ok(reference)
    }

    /// Parses an index or table constraint. Consumes nothing if a column definition follows.
    pub fn table_constraint(&mut self) -> Result<Option<TableConstraint>> {
        if !self.is(Tok::Word) {
            return Ok(None);
        }
        let start = self.tok.start;
        if self.eat_vector_key() {
            let index = self.index_def(KeyKind::Vector, None)?;
            self.record_clause(Extension::VectorIndex, start);
            return Ok(Some(TableConstraint::Index(index)));
        }
        let mut name = None;
        if self.eat_kw("CONSTRAINT") && !self.is_any(&["PRIMARY", "UNIQUE", "FOREIGN", "CHECK"]) {
            name = Some(self.ident()?);
        }
        match self.eat_any(&["PRIMARY", "UNIQUE", "FOREIGN", "FULLTEXT", "SPATIAL", "INDEX", "KEY"]) {
            Some("PRIMARY") => {
                self.expect_kw("KEY")?;
                self.index_def(KeyKind::Primary, name).map(|index| Some(TableConstraint::Index(index)))
            }
            Some("FOREIGN") => {
                self.expect_kw("KEY")?;
                let index = if self.is(Tok::LParen) { None } else { Some(self.ident()?) };
                let columns = self.paren_list(Self::index_column)?;
                let reference = self.reference()?;
                Ok(Some(TableConstraint::ForeignKey { name, index, columns, reference }))
            }
            Some(word) => {
                let kind = match word {
                    "UNIQUE" => KeyKind::Unique,
                    "FULLTEXT" => KeyKind::Fulltext,
                    "SPATIAL" => KeyKind::Spatial,
                    _ => KeyKind::Plain,
                };
                if !matches!(word, "INDEX" | "KEY") {
                    self.eat_any(&["INDEX", "KEY"]);
                }
                self.index_def(kind, name).map(|index| Some(TableConstraint::Index(index)))
            }
            None if self.is_kw("CHECK") => {
                let (expr, text, enforced) = self.check()?;
                Ok(Some(TableConstraint::Check { name, expr, text, enforced }))
            }
            None if name.is_some() => Err(self.error()),
            None => Ok(None),
        }
    }

    /// `ALGORITHM = …` and `LOCK = …` after CREATE and DROP INDEX.
    pub fn algorithm_and_lock(&mut self) -> Result<Vec<AlterAction>> {
        let mut actions = Vec::new();
        while let Some(word) = self.eat_any(&["ALGORITHM", "LOCK"]) {
            let value = self.algorithm_or_lock_value()?;
            actions.push(if word == "LOCK" {
                AlterAction::Lock(value)
            } else {
                AlterAction::Algorithm(value)
            });
        }
        Ok(actions)
    }
}
