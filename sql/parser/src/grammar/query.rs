//! Parses queries: SELECT, VALUES, TABLE, set operations and common table expressions.

use rutile_error::{Error, Result};

use super::cursor::Parser;
use crate::ast::{
    Cte, Expr, Ident, IntoClause, Limit, Literal, LockStrength, LockWaitOption, Locking, ObjectName,
    OrderItem, Query, Select, SelectItem, SetExpr, SetOp, UnaryOp, With,
};
use crate::lexer::{Tok, Token};

/// Maximum length in bytes of a generated result column name.
const TITLE_LENGTH_MAX: usize = 255;
/// Additional nesting depth charged for each subquery level.
const QUERY_DEPTH: usize = 2;

impl Parser<'_> {
    /// Returns true if `token` starts a query.
    fn starts_query(&self, token: Token) -> bool {
        ["SELECT", "WITH", "TABLE"].iter().any(|word| self.token_is(token, word))
    }

    /// Returns true if a parenthesized query starts at the current token, based on the first tokens only.
    pub fn at_paren_query(&self) -> bool {
        if !self.is(Tok::LParen) {
            return false;
        }
        let next = self.peek();
        self.starts_query(next) || (self.token_is(next, "VALUES") && self.token_is(self.peek2(), "ROW"))
    }

    /// Returns true if the current token can start a query.
    pub fn at_query(&self) -> bool {
        self.starts_query(self.tok) || self.at_paren_query() || (self.is_kw("VALUES") && self.next_is("ROW"))
    }

    /// `( query )`
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or `TooDeep` if the query is nested too deeply.
    pub fn paren_query(&mut self) -> Result<Query> {
        self.expect(Tok::LParen)?;
        self.depth += QUERY_DEPTH;
        let query = self.nested(Self::query)?;
        self.depth -= QUERY_DEPTH;
        self.expect(Tok::RParen)?;
        Ok(query)
    }

    /// Parses a query with its WITH, ORDER BY, LIMIT, INTO and locking clauses.
    pub fn query(&mut self) -> Result<Query> {
        let with = if self.is_kw("WITH") { Some(self.with_clause()?) } else { None };
        self.query_after_with(with)
    }

    /// Parses a query whose optional WITH clause has been consumed.
    pub fn query_after_with(&mut self, with: Option<With>) -> Result<Query> {
        self.query_rest(with, None)
    }

    /// Returns true if the current token extends a preceding parenthesized query.
    pub(crate) fn continues_query(&self) -> bool {
        self.is_any(&["UNION", "EXCEPT", "INTERSECT", "ORDER", "LIMIT", "FOR", "LOCK", "INTO"])
    }

    /// Parses the rest of a query whose first operand, a parenthesized query, has been parsed.
    pub(crate) fn query_after_operand(&mut self, first: Box<Query>) -> Result<Query> {
        self.increase_height()?;
        self.query_rest(None, Some(SetExpr::Query(first)))
    }

    fn query_rest(&mut self, with: Option<With>, first: Option<SetExpr>) -> Result<Query> {
        let mut query = Query::plain(SetExpr::Values(Vec::new()));
        query.with = with;
        let mut into = None;
        query.body = self.set_expr(1, first, &mut into)?;
        query.into = into;
        // The last operand of a set operation may have the INTO clause inside its parentheses.
        if query.into.is_none()
            && let SetExpr::SetOp { right, .. } = &mut query.body
            && let SetExpr::Query(last) = &mut **right
        {
            query.into = last.into.take();
        }
        query.order_by = self.order_by()?;
        query.limit = self.limit()?;
        self.query_tail(&mut query)?;
        // Unwrap `(SELECT …)` if there are no clauses outside the parentheses.
        if let SetExpr::Query(_) = &query.body
            && query.with.is_none()
            && query.order_by.is_empty()
            && query.limit.is_none()
            && query.locking.is_empty()
            && query.into.is_none()
            && let SetExpr::Query(inner) = query.body
        {
            return Ok(*inner);
        }
        Ok(query)
    }

    /// INTO and locking clauses in any order.
    fn query_tail(&mut self, query: &mut Query) -> Result<()> {
        loop {
            if self.is_kw("INTO") {
                if query.into.is_some() {
                    return Err(Error::MultipleIntoClauses);
                }
                query.into = Some(self.into_clause()?);
            } else if self.is_kw("FOR") && (self.next_is("UPDATE") || self.next_is("SHARE")) {
                self.bump();
                let strength =
                    if self.upper_word()? == "UPDATE" { LockStrength::Update } else { LockStrength::Share };
                let of = if self.eat_kw("OF") { self.object_names()? } else { Vec::new() };
                let wait = if self.eat_kw("NOWAIT") {
                    LockWaitOption::NoWait
                } else if self.eat_kws(&["SKIP", "LOCKED"]) {
                    LockWaitOption::SkipLocked
                } else {
                    LockWaitOption::Wait
                };
                query.locking.push(Locking { strength, of, wait });
            } else if self.is_kw("LOCK") {
                self.expect_kws(&["LOCK", "IN", "SHARE", "MODE"])?;
                query.locking.push(Locking {
                    strength: LockStrength::Share,
                    of: Vec::new(),
                    wait: LockWaitOption::Wait,
                });
            } else {
                return Ok(());
            }
        }
    }

    pub fn with_clause(&mut self) -> Result<With> {
        self.expect_kw("WITH")?;
        let recursive = self.eat_kw("RECURSIVE");
        let ctes = self.comma_list(|p| {
            let name = p.ident()?;
            let columns = if p.is(Tok::LParen) { p.paren_list(Self::ident)? } else { Vec::new() };
            p.expect_kw("AS")?;
            Ok(Cte { name, columns, query: p.paren_query()? })
        })?;
        Ok(With { recursive, ctes })
    }

    /// Set operations: INTERSECT (level 2) binds tighter than UNION and EXCEPT (level 1).
    /// `first` is the first operand, if it has been parsed already.
    fn set_expr(
        &mut self,
        level: u8,
        first: Option<SetExpr>,
        into: &mut Option<IntoClause>,
    ) -> Result<SetExpr> {
        let mut left = match first {
            first if level == 1 => self.set_expr(2, first, into)?,
            Some(first) => first,
            None => self.query_primary(into)?,
        };
        loop {
            let op = match level {
                1 if self.is_kw("UNION") => SetOp::Union,
                1 if self.is_kw("EXCEPT") => SetOp::Except,
                2 if self.is_kw("INTERSECT") => SetOp::Intersect,
                _ => return Ok(left),
            };
            self.increase_height()?;
            self.bump();
            let all = self.eat_kw("ALL");
            if !all {
                self.eat_kw("DISTINCT");
            }
            let right = if level == 1 { self.set_expr(2, None, into)? } else { self.query_primary(into)? };
            left = SetExpr::SetOp { op, all, left: Box::new(left), right: Box::new(right) };
        }
    }

    fn query_primary(&mut self, into: &mut Option<IntoClause>) -> Result<SetExpr> {
        if self.is_kw("SELECT") {
            return Ok(SetExpr::Select(Box::new(self.select(into)?)));
        }
        if self.eat_kw("TABLE") {
            return Ok(SetExpr::Table(self.object_name()?));
        }
        if self.is_kw("VALUES") {
            self.bump();
            return Ok(SetExpr::Values(self.comma_list(|p| {
                p.expect_kw("ROW")?;
                if p.is(Tok::LParen) && p.peek().kind == Tok::RParen {
                    return Err(Error::EmptyValuesRow);
                }
                p.paren_list(Self::expr)
            })?));
        }
        if self.is(Tok::LParen) {
            return Ok(SetExpr::Query(Box::new(self.paren_query()?)));
        }
        Err(self.error())
    }

    fn select(&mut self, into: &mut Option<IntoClause>) -> Result<Select> {
        self.selects += 1;
        let mut select = Select { hints: self.hints(self.selects), ..Select::default() };
        self.expect_kw("SELECT")?;
        self.select_options(&mut select)?;
        select.items = vec![self.select_item()?];
        while self.eat(Tok::Comma) {
            // An unqualified `*` is allowed only as the first item.
            if self.is(Tok::Star) {
                return Err(self.error());
            }
            select.items.push(self.select_item()?);
        }
        if self.is_kw("INTO") {
            *into = Some(self.into_clause()?);
        }
        if self.eat_kw("FROM") {
            if self.eat_kw("DUAL") {
                // DUAL stands for no table.
            } else {
                select.from = self.table_refs()?;
            }
        }
        if self.eat_kw("WHERE") {
            select.where_ = Some(self.expr()?);
        }
        if self.eat_kw("GROUP") {
            self.expect_kw("BY")?;
            if self.is_kw("ROLLUP") && self.peek().kind == Tok::LParen {
                self.bump();
                select.group_by = self.paren_list(Self::group_item)?;
                select.with_rollup = true;
            } else {
                select.group_by = self.comma_list(Self::group_item)?;
                select.with_rollup = self.eat_kws(&["WITH", "ROLLUP"]);
            }
        }
        if self.eat_kw("HAVING") {
            select.having = Some(self.expr()?);
        }
        if self.eat_kw("WINDOW") {
            select.windows = self
                .comma_list(|p| {
                    let name = p.ident()?;
                    p.expect_kw("AS")?;
                    Ok((name, p.window_spec()?))
                })?
                .into();
        }
        if self.is_kw("QUALIFY") {
            return self.unsupported("QUALIFY");
        }
        Ok(select)
    }

    fn group_item(&mut self) -> Result<OrderItem> {
        Ok(OrderItem { expr: self.expr()?, desc: false })
    }

    fn select_options(&mut self, select: &mut Select) -> Result<()> {
        const OPTIONS: &[&str] = &[
            "ALL",
            "DISTINCT",
            "DISTINCTROW",
            "HIGH_PRIORITY",
            "STRAIGHT_JOIN",
            "SQL_SMALL_RESULT",
            "SQL_BIG_RESULT",
            "SQL_BUFFER_RESULT",
            "SQL_NO_CACHE",
            "SQL_CALC_FOUND_ROWS",
        ];
        let mut all = false;
        while self.is(Tok::Word) {
            match self.eat_any(OPTIONS) {
                Some("DISTINCT" | "DISTINCTROW") => select.distinct = true,
                Some("ALL") => all = true,
                Some("STRAIGHT_JOIN") => select.straight_join = true,
                Some("SQL_CALC_FOUND_ROWS") => {
                    select.calc_found_rows = true;
                    self.warn(&Error::DeprecatedSqlCalcFoundRows);
                }
                Some("SQL_NO_CACHE") => self.deprecated_without_replacement("SQL_NO_CACHE"),
                Some(_) => {}
                None => break,
            }
            if all && select.distinct {
                return Err(Error::WrongUsage { left: "ALL".into(), right: "DISTINCT".into() });
            }
        }
        Ok(())
    }

    fn select_item(&mut self) -> Result<SelectItem> {
        if self.eat(Tok::Star) {
            return Ok(SelectItem::Wildcard);
        }
        if matches!(self.tok.kind, Tok::Word | Tok::QuotedIdent)
            && self.peek().kind == Tok::Dot
            && let Some(name) = self.table_wildcard()?
        {
            return Ok(SelectItem::TableWildcard(name));
        }
        let start = self.tok.start;
        let expr = self.expr()?;
        let end = self.prev_end;
        if let Some(alias) = self.select_alias()? {
            let title = alias.trim_start_matches([' ', '\t', '\n', '\r']).to_owned();
            return Ok(SelectItem::Expr { expr, title, alias: Some(alias) });
        }
        if self.positions.is_some() {
            self.titles.push(start..end);
        }
        let title = self.title(&expr, start, end);
        Ok(SelectItem::Expr { expr, alias: None, title })
    }

    /// Parses `[schema.]table.*`. Consumes nothing if there is no match.
    fn table_wildcard(&mut self) -> Result<Option<ObjectName>> {
        let mark = self.mark();
        let first = self.alias_any()?;
        let first_end = self.prev_end;
        self.bump();
        if self.eat(Tok::Star) {
            return Ok(Some(ObjectName { schema: None, name: first }));
        }
        if matches!(self.tok.kind, Tok::Word | Tok::QuotedIdent) {
            let name = self.alias_any()?;
            if self.eat(Tok::Dot) && self.eat(Tok::Star) {
                self.record_database(first_end);
                return Ok(Some(ObjectName { schema: Some(first), name }));
            }
        }
        self.reset(mark);
        Ok(None)
    }

    fn select_alias(&mut self) -> Result<Option<Ident>> {
        if self.eat_kw("AS") {
            return match self.tok.kind {
                Tok::Str => Ok(Some(self.string()?)),
                _ => Ok(Some(self.alias()?)),
            };
        }
        match self.tok.kind {
            Tok::Str => Ok(Some(self.string()?)),
            _ if self.is_ident() => Ok(Some(self.alias_any()?)),
            _ => Ok(None),
        }
    }

    /// Returns the column name that MySQL gives an expression without an alias.
    fn title(&self, expr: &Expr, start: usize, end: usize) -> String {
        if let (Expr::Param(index), Some(builder)) = (expr, &self.program)
            && let Some(name) = builder.column_name(*index)
        {
            return name.to_owned();
        }
        let mut title = match expr {
            Expr::Column(column) => return column.name.clone(),
            // NAME_CONST('name', value)
            Expr::Function(call) if call.name.eq_ignore_ascii_case("name_const") => match call.args.first() {
                Some(Expr::Literal(Literal::Str { value, .. }, _)) => {
                    String::from_utf8_lossy(value).into_owned()
                }
                _ => self.text_from(start),
            },
            Expr::Literal(Literal::Null, _) => return "NULL".into(),
            Expr::Literal(Literal::Bool(value), _) => {
                return if *value { "TRUE".into() } else { "FALSE".into() };
            }
            Expr::Literal(Literal::Str { .. }, _) => {
                // For adjacent literals such as `'a' 'b'`, only the first is used.
                self.first_string(start).trim_start().to_string()
            }
            Expr::Literal(Literal::Int(_) | Literal::Decimal(_) | Literal::Float(_), _) => {
                self.strip_parens(start, end)
            }
            Expr::Unary { op: UnaryOp::Plus, expr }
                if matches!(
                    **expr,
                    Expr::Literal(..) | Expr::Column(_) | Expr::Unary { op: UnaryOp::Plus, .. }
                ) =>
            {
                let text = &self.src[start..end];
                let skip = text.iter().position(|byte| *byte == b'+').map_or(0, |at| at + 1);
                let whitespace_len = text[skip..].len() - text[skip..].trim_ascii_start().len();
                return self.title(expr, start + skip + whitespace_len, end);
            }
            // Each level of nested subqueries has a title, so long text must not be copied.
            _ => {
                String::from_utf8_lossy(&self.src[start..end.min(start + 2 * TITLE_LENGTH_MAX)]).into_owned()
            }
        };
        // Names are in utf8mb3.
        if !title.is_ascii() {
            title = title.replace(|c: char| c.len_utf8() == 4, "?");
        }
        if title.len() > TITLE_LENGTH_MAX {
            title.truncate(title.floor_char_boundary(TITLE_LENGTH_MAX));
            title.shrink_to_fit();
        }
        title
    }

    /// Returns the contents of the first string token at or after `start`.
    fn first_string(&self, start: usize) -> String {
        let mut inner = Parser::new(&self.src[start..], self.options);
        while !matches!(inner.tok.kind, Tok::Str | Tok::NationalStr | Tok::Eof | Tok::Error) {
            inner.bump();
        }
        match inner.tok.kind {
            Tok::Str | Tok::NationalStr => {
                String::from_utf8_lossy(&inner.decode_string(inner.tok)).into_owned()
            }
            _ => String::new(),
        }
    }

    /// Returns a literal's text without enclosing parentheses.
    fn strip_parens(&self, start: usize, end: usize) -> String {
        let mut text = &self.src[start..end];
        while let Some(inner) = text.strip_prefix(b"(").and_then(|inner| inner.strip_suffix(b")")) {
            text = inner.trim_ascii();
        }
        String::from_utf8_lossy(text).into_owned()
    }

    /// Parses an optional `LIMIT [offset,] count` or `LIMIT count OFFSET offset`.
    pub fn limit(&mut self) -> Result<Option<Limit>> {
        if !self.eat_kw("LIMIT") {
            return Ok(None);
        }
        let first = self.limit_value()?;
        if self.eat(Tok::Comma) {
            let count = self.limit_value()?;
            return Ok(Some(Limit { count, offset: Some(first) }));
        }
        let offset = if self.eat_kw("OFFSET") { Some(self.limit_value()?) } else { None };
        Ok(Some(Limit { count: first, offset }))
    }

    fn limit_value(&mut self) -> Result<Expr> {
        if self.is_ident() {
            return self.integer_variable();
        }
        if self.program.is_none() && self.eat(Tok::Param) {
            self.params += 1;
            return Ok(Expr::Param(self.params - 1));
        }
        let start = self.tok.start;
        let value = Expr::literal(Literal::Int(self.unsigned()?));
        Ok(self.with_position(value, start))
    }

    fn into_clause(&mut self) -> Result<IntoClause> {
        self.expect_kw("INTO")?;
        if self.eat_kw("OUTFILE") {
            let path = self.string()?;
            let format = Box::new(self.load_format()?);
            return Ok(IntoClause::Outfile { path, format });
        }
        if self.eat_kw("DUMPFILE") {
            return Ok(IntoClause::Dumpfile(self.string()?));
        }
        Ok(IntoClause::Vars(self.comma_list(Self::assignment_target)?))
    }
}
