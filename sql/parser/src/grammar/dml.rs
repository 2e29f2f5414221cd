//! Parses INSERT, REPLACE, UPDATE, DELETE and LOAD DATA.

use rutile_error::{Error, Result};

use super::cursor::Parser;
use crate::ast::{
    Assignment, ColumnName, Delete, Expr, Ident, Insert, InsertSource, LoadConflict, LoadData, LoadFormat,
    LoadTarget, ObjectName, Statement, Update, With,
};
use crate::lexer::Tok;

impl Parser<'_> {
    /// Parses INSERT or REPLACE.
    pub fn insert(&mut self) -> Result<Statement> {
        self.hints(1);
        let replace = self.upper_word()? == "REPLACE";
        if self.eat_any(&["LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED"]) == Some("DELAYED") {
            let verb = if replace { "REPLACE" } else { "INSERT" };
            self.warn(&Error::LegacySyntaxConverted { verb });
        }
        let ignore = !replace && self.eat_kw("IGNORE");
        self.eat_kw("INTO");
        let table = self.object_name()?;
        let partitions = self.partition_names()?;
        let mut insert = Insert {
            replace,
            ignore,
            table,
            partitions,
            columns: Vec::new(),
            has_columns: false,
            source: InsertSource::Values(Vec::new()),
            row_alias: None,
            on_duplicate: Vec::new(),
        };
        if self.is(Tok::LParen) && !self.at_paren_query() && self.peek().kind != Tok::LParen {
            self.bump();
            // An empty column list is equivalent to none.
            if !self.is(Tok::RParen) {
                insert.has_columns = true;
                insert.columns = self.comma_list(|p| Ok(p.column_name()?.name))?;
            }
            self.expect(Tok::RParen)?;
        }
        self.insert_source(&mut insert)?;
        if !insert.replace {
            if self.eat_kw("AS") {
                let name = self.ident()?;
                let columns = if self.is(Tok::LParen) { self.paren_list(Self::ident)? } else { Vec::new() };
                insert.row_alias = Some((name, columns));
            }
            if self.eat_kw("ON") {
                self.expect_kws(&["DUPLICATE", "KEY", "UPDATE"])?;
                self.on_duplicate = true;
                insert.on_duplicate = self.assignments()?;
                self.on_duplicate = false;
            }
        }
        Ok(Statement::Insert(Box::new(insert)))
    }

    fn insert_source(&mut self, insert: &mut Insert) -> Result<()> {
        if self.is_kw("VALUES") || self.is_kw("VALUE") {
            let mark = self.mark();
            self.bump();
            let is_constructor = self.is_kw("ROW");
            insert.source = InsertSource::Values(self.value_rows()?);
            if is_constructor && self.continues_query() {
                self.reset(mark);
                insert.source = InsertSource::Query(Box::new(self.query()?));
            }
        } else if !insert.has_columns && self.eat_kw("SET") {
            let mut row = Vec::new();
            for Assignment { column, value } in self.assignments()? {
                insert.columns.push(column.name);
                row.push(value);
            }
            insert.has_columns = true;
            insert.source = InsertSource::Values(vec![row]);
        } else {
            insert.source = InsertSource::Query(Box::new(self.query()?));
        }
        Ok(())
    }

    /// Parses the rows of VALUES. Each row is allocated with the length of the previous row, because spare
    /// capacity counts against the memory quota.
    fn value_rows(&mut self) -> Result<Vec<Vec<Expr>>> {
        let mut width = 0;
        self.comma_list(|parser| {
            let row = parser.value_row(width)?;
            width = row.len();
            Ok(row)
        })
    }

    /// `(a, b)` or `ROW(a, b)`; it may be empty.
    fn value_row(&mut self, capacity: usize) -> Result<Vec<Expr>> {
        self.eat_kw("ROW");
        self.expect(Tok::LParen)?;
        let mut row = Vec::with_capacity(capacity);
        if !self.is(Tok::RParen) {
            row.push(self.expr()?);
            while self.eat(Tok::Comma) {
                row.push(self.expr()?);
            }
        }
        self.expect(Tok::RParen)?;
        Ok(row)
    }

    /// Parses a comma-separated list of `column = value` assignments.
    pub fn assignments(&mut self) -> Result<Vec<Assignment>> {
        self.comma_list(|p| {
            let column = p.column_name()?;
            if !p.eat(Tok::Eq) {
                p.expect(Tok::Assign)?;
            }
            Ok(Assignment { column, value: p.expr()? })
        })
    }

    /// Parses UPDATE.
    pub fn update(&mut self, with: Option<With>) -> Result<Statement> {
        let hints = self.hints(1);
        self.expect_kw("UPDATE")?;
        self.eat_kw("LOW_PRIORITY");
        let ignore = self.eat_kw("IGNORE");
        let from = self.table_refs()?;
        self.expect_kw("SET")?;
        let assignments = self.assignments()?;
        let where_ = if self.eat_kw("WHERE") { Some(self.expr()?) } else { None };
        let order_by = self.order_by()?;
        let limit = self.delete_limit()?;
        Ok(Statement::Update(Box::new(Update {
            with,
            hints,
            ignore,
            from,
            assignments,
            where_,
            order_by,
            limit,
        })))
    }

    /// `LIMIT n`, without an offset.
    fn delete_limit(&mut self) -> Result<Option<crate::ast::Limit>> {
        if !self.is_kw("LIMIT") {
            return Ok(None);
        }
        let limit = self.limit()?;
        if limit.as_ref().is_some_and(|limit| limit.offset.is_some()) {
            return Err(self.error());
        }
        Ok(limit)
    }

    /// Parses DELETE.
    pub fn delete(&mut self, with: Option<With>) -> Result<Statement> {
        let hints = self.hints(1);
        self.expect_kw("DELETE")?;
        let mut delete = Delete {
            with,
            hints,
            ignore: false,
            targets: Vec::new(),
            from: Vec::new(),
            where_: None,
            order_by: Vec::new(),
            limit: None,
        };
        loop {
            let is_quick = self.is_kw("QUICK") && !matches!(self.peek().kind, Tok::Comma | Tok::Dot);
            if is_quick || self.is_kw("LOW_PRIORITY") {
                self.bump();
            } else if self.eat_kw("IGNORE") {
                delete.ignore = true;
            } else {
                break;
            }
        }
        if !self.eat_kw("FROM") {
            delete.targets = self.delete_targets()?;
            self.expect_kw("FROM")?;
            delete.from = self.table_refs()?;
        } else if self.multi_delete_ahead() {
            delete.targets = self.delete_targets()?;
            self.expect_kw("USING")?;
            delete.from = self.table_refs()?;
        } else {
            delete.from = vec![self.table_ref()?];
        }
        if self.eat_kw("WHERE") {
            delete.where_ = Some(self.expr()?);
        }
        if delete.targets.is_empty() {
            delete.order_by = self.order_by()?;
            delete.limit = self.delete_limit()?;
        }
        Ok(Statement::Delete(Box::new(delete)))
    }

    /// Returns true if `DELETE FROM` is followed by `t[.*], … USING`.
    fn multi_delete_ahead(&mut self) -> bool {
        let mark = self.mark();
        let is_multi_table = self.delete_targets().is_ok() && self.is_kw("USING");
        self.reset(mark);
        is_multi_table
    }

    /// `[schema.]table[.*], …`
    fn delete_targets(&mut self) -> Result<Vec<ObjectName>> {
        self.comma_list(|p| {
            let mut name = ObjectName { schema: None, name: p.ident()? };
            let first_end = p.prev_end;
            while p.eat(Tok::Dot) {
                if p.eat(Tok::Star) {
                    break;
                }
                let next = p.ident_any()?;
                p.record_database(first_end);
                name.schema = Some(std::mem::replace(&mut name.name, next));
            }
            Ok(name)
        })
    }

    /// Parses LOAD DATA or LOAD XML.
    pub fn load_data(&mut self) -> Result<Statement> {
        self.expect_kw("LOAD")?;
        let is_xml = self.eat_any(&["DATA", "XML"]).ok_or_else(|| self.error())? == "XML";
        let _ = self.eat_kw("LOW_PRIORITY") || self.eat_kw("CONCURRENT");
        self.eat_kw("FROM");
        let local = self.eat_kw("LOCAL");
        self.expect_kw("INFILE")?;
        let path = self.string()?;
        self.eat_kws(&["IN", "PRIMARY", "KEY", "ORDER"]);
        let on_conflict = match self.eat_any(&["REPLACE", "IGNORE"]) {
            Some("REPLACE") => LoadConflict::Replace,
            Some(_) => LoadConflict::Ignore,
            None => LoadConflict::Error,
        };
        self.expect_kws(&["INTO", "TABLE"])?;
        let table = self.object_name()?;
        let partitions = self.partition_names()?;
        let charset = if self.eat_charset_keyword() { Some(self.charset_name()?) } else { None };
        let row_tag =
            if self.eat_kws(&["ROWS", "IDENTIFIED", "BY"]) { Some(self.string_bytes()?) } else { None };
        let mut format = self.load_format()?;
        format.charset = charset.or(format.charset);
        if is_xml {
            format.lines_terminated = row_tag.unwrap_or_else(|| b"<row>".to_vec());
        }
        let mut skip_lines = 0;
        if self.eat_kw("IGNORE") {
            skip_lines = self.unsigned()?;
            if self.eat_any(&["LINES", "ROWS"]).is_none() {
                return Err(self.error());
            }
        }
        let columns = if self.is(Tok::LParen) { self.load_columns()? } else { Vec::new() };
        let assignments = if self.eat_kw("SET") { self.assignments()? } else { Vec::new() };
        Ok(Statement::LoadData(Box::new(LoadData {
            is_xml,
            local,
            path,
            on_conflict,
            table,
            partitions,
            format,
            skip_lines,
            columns,
            assignments,
        })))
    }

    fn load_columns(&mut self) -> Result<Vec<LoadTarget>> {
        self.expect(Tok::LParen)?;
        if self.eat(Tok::RParen) {
            return Ok(Vec::new());
        }
        let columns = self.comma_list(|p| {
            if p.is(Tok::UserVar) {
                let token = p.bump();
                Ok(LoadTarget::UserVar(p.user_var_name(token)?))
            } else {
                let ColumnName { name, .. } = p.column_name()?;
                Ok(LoadTarget::Column(name as Ident))
            }
        })?;
        self.expect(Tok::RParen)?;
        Ok(columns)
    }

    /// `[CHARACTER SET c] [FIELDS …] [LINES …]`
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or error 1083 if the enclosure or escape is longer than one byte.
    pub fn load_format(&mut self) -> Result<LoadFormat> {
        let mut format = LoadFormat::default();
        if self.options.no_backslash_escapes {
            format.escaped.clear();
        }
        if self.eat_charset_keyword() {
            format.charset = Some(self.charset_name()?);
        }
        if self.eat_any(&["FIELDS", "COLUMNS"]).is_some() {
            let start = self.prev_end;
            loop {
                if self.eat_kw("TERMINATED") {
                    self.expect_kw("BY")?;
                    format.fields_terminated = self.string_bytes()?;
                } else if self.is_kw("OPTIONALLY") || self.is_kw("ENCLOSED") {
                    format.optionally_enclosed = self.eat_kw("OPTIONALLY");
                    self.expect_kws(&["ENCLOSED", "BY"])?;
                    format.enclosed = self.string_bytes()?;
                } else if self.eat_kw("ESCAPED") {
                    self.expect_kw("BY")?;
                    format.escaped = self.string_bytes()?;
                } else if self.prev_end == start {
                    return Err(self.error());
                } else {
                    break;
                }
            }
            if format.enclosed.len() > 1 || format.escaped.len() > 1 {
                return Err(Error::WrongFieldTerminators);
            }
        }
        if self.eat_kw("LINES") {
            let start = self.prev_end;
            loop {
                if self.eat_kw("TERMINATED") {
                    self.expect_kw("BY")?;
                    format.lines_terminated = self.string_bytes()?;
                } else if self.eat_kw("STARTING") {
                    self.expect_kw("BY")?;
                    format.lines_starting = self.string_bytes()?;
                } else if self.prev_end == start {
                    return Err(self.error());
                } else {
                    break;
                }
            }
        }
        Ok(format)
    }
}
