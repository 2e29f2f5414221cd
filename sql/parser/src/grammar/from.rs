//! Parses table references and joins.

use rutile_error::{Error, Result};

use super::cursor::Parser;
use crate::ast::{
    Expr, Ident, IndexHint, IndexHintKind, IndexHintScope, Join, JoinConstraint, JoinKind, Query,
    TableFactor, TableRef,
};
use crate::extension::Extension;
use crate::lexer::Tok;

/// A parsed join operator.
struct JoinOperator {
    kind: JoinKind,
    natural: bool,
}

/// The contents of parentheses in a FROM clause.
enum Parenthesized {
    Query(Box<Query>),
    Tables(Vec<TableRef>),
}

impl Parser<'_> {
    pub fn table_refs(&mut self) -> Result<Vec<TableRef>> {
        self.comma_list(Self::table_ref)
    }

    /// Parses a table factor and the joins that follow it.
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or `TooDeep` if the join chain is too long.
    pub fn table_ref(&mut self) -> Result<TableRef> {
        let first = self.table_factor()?;
        self.joins(first)
    }

    /// Parses the joins that follow `left`.
    fn joins(&mut self, mut left: TableRef) -> Result<TableRef> {
        let mut chain = 0;
        while let Some(operator) = self.join_operator()? {
            chain += 1;
            if chain > super::cursor::JOINS_MAX {
                return Err(Error::TooDeep);
            }
            left = self.join_rest(left, operator)?;
            self.increase_height()?;
        }
        Ok(left)
    }

    /// Parses a join operator. Consumes nothing if there is none.
    fn join_operator(&mut self) -> Result<Option<JoinOperator>> {
        if !self.is(Tok::Word) {
            return Ok(None);
        }
        let natural = self.eat_kw("NATURAL");
        let kind = if self.eat_kw("JOIN") {
            JoinKind::Inner
        } else if !natural && self.eat_kw("STRAIGHT_JOIN") {
            JoinKind::Straight
        } else if self.is_kw("INNER") || (!natural && self.is_kw("CROSS")) {
            self.bump();
            self.expect_kw("JOIN")?;
            JoinKind::Inner
        } else if let Some(side) = self.eat_any(&["LEFT", "RIGHT"]) {
            self.eat_kw("OUTER");
            self.expect_kw("JOIN")?;
            if side == "LEFT" { JoinKind::Left } else { JoinKind::Right }
        } else if natural {
            return Err(self.error());
        } else {
            return Ok(None);
        };
        Ok(Some(JoinOperator { kind, natural }))
    }

    /// Parses the right side and the condition of a join. As in MySQL, `a JOIN b JOIN c ON x ON y` nests, and
    /// a join without a condition attaches to the leftmost table, so that `x` in `a JOIN b JOIN c ON x` can
    /// refer to `a`.
    fn join_rest(&mut self, left: TableRef, operator: JoinOperator) -> Result<TableRef> {
        let JoinOperator { kind, natural } = operator;
        let mut right = self.table_factor()?;
        if natural {
            return Ok(TableRef::Join(Box::new(Join {
                kind,
                left,
                right,
                constraint: JoinConstraint::Natural,
            })));
        }
        loop {
            if self.eat_kw("ON") {
                let constraint = JoinConstraint::On(self.expr()?);
                return Ok(TableRef::Join(Box::new(Join { kind, left, right, constraint })));
            }
            if self.eat_kw("USING") {
                let constraint = JoinConstraint::Using(self.paren_list(Self::ident)?);
                return Ok(TableRef::Join(Box::new(Join { kind, left, right, constraint })));
            }
            match self.join_operator()? {
                Some(inner) => {
                    right = self.nested(|p| p.join_rest(right, inner))?;
                    self.increase_height()?;
                }
                None if matches!(kind, JoinKind::Inner | JoinKind::Straight) => {
                    return Ok(cross_join(left, right, kind));
                }
                None => return Err(self.error()),
            }
        }
    }

    fn table_factor(&mut self) -> Result<TableRef> {
        if self.is(Tok::LParen) {
            return match self.nested(Self::parenthesized)? {
                Parenthesized::Query(query) => self.derived(query, false),
                Parenthesized::Tables(tables) => Ok(TableRef::List(tables)),
            };
        }
        if self.is_kw("LATERAL") {
            self.bump();
            let query = Box::new(self.paren_query()?);
            return self.derived(query, true);
        }
        if self.is_kw("JSON_TABLE") {
            return self.json_table();
        }
        if self.eat(Tok::LBrace) {
            self.ident_any()?;
            let table = self.nested(Self::table_ref)?;
            self.expect(Tok::RBrace)?;
            return Ok(table);
        }
        // The name is also the default alias, which keeps its case.
        let name = self.written_name()?;
        let partitions = self.partition_names()?;
        let mut as_of = self.table_as_of()?;
        let alias = self.table_alias()?;
        if as_of.is_none() {
            as_of = self.table_as_of()?;
        }
        let index_hints = self.index_hints()?;
        if self.is_kw("TABLESAMPLE") {
            return self.unsupported("TABLESAMPLE");
        }
        Ok(TableRef::Table(TableFactor { alias, partitions, index_hints, as_of, ..TableFactor::new(name) }))
    }

    /// Parses an optional `AS OF TIMESTAMP expr`, or MariaDB's `FOR SYSTEM_TIME AS OF [TIMESTAMP] expr`.
    fn table_as_of(&mut self) -> Result<Option<Box<Expr>>> {
        let start = self.tok.start;
        if self.is_kw("FOR") && self.eat_kws(&["FOR", "SYSTEM_TIME", "AS", "OF"]) {
            self.eat_kw("TIMESTAMP");
        } else if !(self.is_kw("AS") && self.eat_kws(&["AS", "OF", "TIMESTAMP"])) {
            return Ok(None);
        }
        let time = self.expr()?;
        self.record_clause(Extension::AsOf, start);
        Ok(Some(Box::new(time)))
    }

    /// Parses a query or table references in parentheses. After `((SELECT …)`, the next token decides which.
    fn parenthesized(&mut self) -> Result<Parenthesized> {
        if self.at_paren_query() {
            return Ok(Parenthesized::Query(Box::new(self.paren_query()?)));
        }
        self.expect(Tok::LParen)?;
        let first = if self.is(Tok::LParen) {
            match self.nested(Self::parenthesized)? {
                Parenthesized::Query(first) if self.is(Tok::RParen) || self.continues_query() => {
                    let query = Box::new(self.query_after_operand(first)?);
                    self.expect(Tok::RParen)?;
                    return Ok(Parenthesized::Query(query));
                }
                Parenthesized::Query(query) => self.derived(query, false)?,
                Parenthesized::Tables(tables) => TableRef::List(tables),
            }
        } else {
            self.table_factor()?
        };
        let mut tables = vec![self.joins(first)?];
        while self.eat(Tok::Comma) {
            tables.push(self.table_ref()?);
        }
        self.expect(Tok::RParen)?;
        Ok(Parenthesized::Tables(tables))
    }

    /// Parses the alias and the column names that follow the query of a derived table.
    fn derived(&mut self, query: Box<Query>, lateral: bool) -> Result<TableRef> {
        let Some(alias) = self.table_alias()? else {
            return Err(Error::DerivedMustHaveAlias);
        };
        let columns = if self.is(Tok::LParen) { self.paren_list(Self::ident)? } else { Vec::new() };
        Ok(TableRef::Derived { query, alias, columns, lateral })
    }

    /// Parses an optional `PARTITION (p, …)` clause.
    pub fn partition_names(&mut self) -> Result<Vec<Ident>> {
        if self.eat_kw("PARTITION") { self.paren_list(Self::ident) } else { Ok(Vec::new()) }
    }

    pub fn table_alias(&mut self) -> Result<Option<Ident>> {
        if self.eat_kw("AS") {
            return Ok(Some(self.alias()?));
        }
        if self.is_ident() { Ok(Some(self.alias_any()?)) } else { Ok(None) }
    }

    fn index_hints(&mut self) -> Result<Vec<IndexHint>> {
        let mut hints = Vec::new();
        while let Some(word) = self.eat_any(&["USE", "IGNORE", "FORCE"]) {
            let kind = match word {
                "USE" => IndexHintKind::Use,
                "IGNORE" => IndexHintKind::Ignore,
                _ => IndexHintKind::Force,
            };
            if self.eat_any(&["INDEX", "KEY"]).is_none() {
                return Err(self.error());
            }
            let scope = if self.eat_kw("FOR") {
                match self.eat_any(&["JOIN", "ORDER", "GROUP"]) {
                    Some("JOIN") => IndexHintScope::Join,
                    Some(word) => {
                        self.expect_kw("BY")?;
                        if word == "ORDER" { IndexHintScope::OrderBy } else { IndexHintScope::GroupBy }
                    }
                    None => return Err(self.error()),
                }
            } else {
                IndexHintScope::All
            };
            self.expect(Tok::LParen)?;
            let indexes = if self.is(Tok::RParen) && kind == IndexHintKind::Use {
                Vec::new()
            } else {
                self.comma_list(|p| if p.eat_kw("PRIMARY") { Ok("PRIMARY".into()) } else { p.ident() })?
            };
            self.expect(Tok::RParen)?;
            hints.push(IndexHint { kind, scope, indexes });
        }
        let has = |kind| hints.iter().any(|hint| hint.kind == kind);
        if has(IndexHintKind::Use) && has(IndexHintKind::Force) {
            return Err(Error::WrongUsage { left: "USE INDEX".into(), right: "FORCE INDEX".into() });
        }
        Ok(hints)
    }
}

/// Joins `left` without a condition to the leftmost table of `right`.
fn cross_join(left: TableRef, right: TableRef, kind: JoinKind) -> TableRef {
    match right {
        TableRef::Join(mut join) => {
            join.left = cross_join(left, join.left, kind);
            TableRef::Join(join)
        }
        right => TableRef::Join(Box::new(Join { kind, left, right, constraint: JoinConstraint::None })),
    }
}
