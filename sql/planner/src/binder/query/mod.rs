//! Binding of query expressions: WITH, set operations, VALUES, and their ORDER BY and LIMIT.

pub(crate) mod aggregate;
pub(crate) mod as_of;
mod block;
pub(crate) mod cte;
mod dependencies;
pub(crate) mod distinct;
pub(crate) mod from;
mod join;
pub(crate) mod locking;
mod quantified;
pub(crate) mod recursion;
pub(crate) mod rollup;
pub(crate) mod select;
mod set_operation;
pub(crate) mod subqueries;
pub(crate) mod subquery;
pub(crate) mod subquery_timing;
pub(crate) mod table;
pub(crate) mod window;

use std::rc::Rc;

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::ast;

use self::set_operation::{build_union, common_types, unify_sides};
use self::window::number_duplicates;
use super::generic::bind_limit_number;
use super::scope::{Clause, Scope, ScopeChain};
use super::types::{cast, unify};
use super::{Binder, ExprScope};
use crate::plan::exprs::column_expr;
use crate::plan::logical::{JoinKind, LimitClause, LogicalJoin, LogicalPlan, SortKey};
use crate::plan::schema::{OutputColumn, Schema};

/// Maximum height of a query's plan. Lists of subqueries or windows become chains of nodes.
const PLAN_HEIGHT_MAX: usize = 2000;

impl Binder<'_> {
    /// Binds a query expression, including its WITH, ORDER BY and LIMIT clauses.
    pub(super) fn bind_query(
        &mut self,
        query: &ast::Query,
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<LogicalPlan> {
        if !self.nesting.allows_query() {
            return Err(Error::TooDeep);
        }
        self.ctx.check_cancelled()?;
        // The session handles INTO, which is valid only on the outermost query.
        if query.into.is_some() && (self.nesting.query_depth() > 0 || outer.is_some()) {
            return Err(Error::MisplacedInto);
        }
        self.with_query_scope(query, outer, &|binder| binder.bind_body(query, outer))
    }

    /// Runs `body` one nesting level deeper, with the query's common table expressions in scope.
    pub(super) fn with_query_scope(
        &mut self,
        query: &ast::Query,
        outer: Option<&Rc<ScopeChain>>,
        body: &dyn Fn(&mut Self) -> Result<LogicalPlan>,
    ) -> Result<LogicalPlan> {
        let ctes_before = self.ctes.count_in_scope();
        if let Some(with) = &query.with {
            self.ctes.enter_scope(self.ctx, &mut self.resolved_names, with, outer)?;
        }
        self.nesting.enter_query();
        let plan = self.nested(body);
        self.nesting.leave_query();
        self.ctes.leave_scope(ctes_before);
        let plan = plan?;
        if self.ctes.height_of(&plan) > PLAN_HEIGHT_MAX { Err(Error::TooDeep) } else { Ok(plan) }
    }

    pub(super) fn bind_body(
        &mut self,
        query: &ast::Query,
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<LogicalPlan> {
        let limit = self.bind_limit(query.limit.as_ref())?;
        let plan = match &query.body {
            ast::SetExpr::Select(select) => {
                return self.bind_select(select, &query.order_by, limit, &query.locking, outer);
            }
            ast::SetExpr::Table(name) => {
                return self.bind_select(&select_star(name), &query.order_by, limit, &query.locking, outer);
            }
            body if query.locking.is_empty() => self.bind_set_expr(body, outer)?,
            body => {
                let mut body = body.clone();
                lock_last_select(&mut body, &query.locking);
                self.bind_set_expr(&body, outer)?
            }
        };
        self.order_and_limit(plan, &query.order_by, limit, outer)
    }

    pub(super) fn bind_set_expr(
        &mut self,
        body: &ast::SetExpr,
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<LogicalPlan> {
        match body {
            ast::SetExpr::Select(select) => self.bind_select(select, &[], LimitClause::default(), &[], outer),
            ast::SetExpr::Query(query) => self.bind_query(query, outer),
            ast::SetExpr::Values(rows) => self.bind_values(rows, outer),
            ast::SetExpr::Table(name) => {
                self.bind_select(&select_star(name), &[], LimitClause::default(), &[], outer)
            }
            ast::SetExpr::SetOp { op: ast::SetOp::Union, .. } => {
                self.nested(|binder| binder.bind_union(body, outer))
            }
            ast::SetExpr::SetOp { op, all, left, right } => {
                let kind = if *op == ast::SetOp::Intersect { JoinKind::Semi } else { JoinKind::Anti };
                self.nested(|binder| binder.bind_set_join(kind, *all, left, right, outer))
            }
        }
    }

    /// Binds INTERSECT or EXCEPT as a null-safe semi or anti join of the distinct left rows. With ALL,
    /// duplicate rows are numbered on both sides and matched by number.
    fn bind_set_join(
        &mut self,
        kind: JoinKind,
        all: bool,
        left: &ast::SetExpr,
        right: &ast::SetExpr,
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<LogicalPlan> {
        let left = self.bind_set_expr(left, outer)?;
        let right = self.bind_set_expr(right, outer)?;
        let types = common_types(self.ctx.eval, &[&left, &right])?;
        let (left, right, unified) = unify_sides(&mut self.ids, &mut self.facts, left, right, &types)?;
        let sides = || left.schema().columns.iter().zip(&unified);
        let keeps_coercibility = sides().all(|(own, common)| own.coercibility == common.coercibility);
        let columns =
            sides().map(|(own, common)| OutputColumn { coercibility: common.coercibility, ..own.clone() });
        let columns = Schema::new(columns.collect());
        let (left, right) = if all {
            (
                number_duplicates(self.ctx.eval, &mut self.ids, left)?,
                number_duplicates(self.ctx.eval, &mut self.ids, right)?,
            )
        } else {
            (LogicalPlan::Distinct { input: Box::new(left) }, right)
        };
        let pairs = left.schema().columns.iter().zip(&right.schema().columns);
        let filter = pairs
            .map(|(l, r)| self.call("<=>", vec![column_expr(l), column_expr(r)]))
            .collect::<Result<_>>()?;
        let schema = left.schema().clone();
        let left = Box::new(left);
        let right = Box::new(right);
        let joined = LogicalPlan::Join(LogicalJoin {
            kind,
            left,
            right,
            filter,
            schema,
            straight: false,
            looks_up: false,
        });
        if !all && keeps_coercibility {
            return Ok(joined);
        }
        let exprs = columns.columns.iter().map(column_expr).collect();
        Ok(LogicalPlan::Project { input: Box::new(joined), exprs, schema: columns })
    }

    /// Binds a chain of unions. Each operand is converted once, to the types that all of them have in common.
    fn bind_union(&mut self, body: &ast::SetExpr, outer: Option<&Rc<ScopeChain>>) -> Result<LogicalPlan> {
        let mut first = body;
        let mut operands = Vec::new();
        while let ast::SetExpr::SetOp { op: ast::SetOp::Union, all, left, right } = first {
            if counts_found_rows(right) {
                return Err(Error::WrongPlacement { option: "SQL_CALC_FOUND_ROWS" });
            }
            operands.push((*all, right));
            first = left;
        }
        let first = self.bind_union_operand(first, outer)?;
        let mut rest = Vec::with_capacity(operands.len());
        for (all, operand) in operands.into_iter().rev() {
            rest.push((all, self.bind_union_operand(operand, outer)?));
        }
        let plans: Vec<&LogicalPlan> =
            std::iter::once(&first).chain(rest.iter().map(|(_, plan)| plan)).collect();
        let types = common_types(self.ctx.eval, &plans)?;
        let mut union = first;
        for (all, operand) in rest {
            union = build_union(&mut self.ids, &mut self.facts, all, union, operand, &types)?;
        }
        Ok(union)
    }

    /// Binds an operand of UNION, whose order matters only under a LIMIT.
    fn bind_union_operand(
        &mut self,
        operand: &ast::SetExpr,
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<LogicalPlan> {
        if let ast::SetExpr::Query(query) = operand {
            self.nesting.ignore_order_of(query);
        }
        self.bind_set_expr(operand, outer)
    }

    fn bind_values(
        &mut self,
        rows: &[Vec<ast::Expr>],
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<LogicalPlan> {
        let chain = Rc::new(ScopeChain::new(Scope::default(), outer.cloned()));
        let mut names = ExprScope::new(&chain, Clause::FieldList);
        names.has_input = false;
        let mut bound: Vec<Vec<Expr>> = Vec::with_capacity(rows.len());
        for (i, row) in rows.iter().enumerate() {
            if row.len() != rows[0].len() {
                return Err(Error::WrongValueCountOnRow { row: i + 1 });
            }
            if row.contains(&ast::Expr::Default(None)) {
                return Err(Error::DefaultInValues);
            }
            bound.push(row.iter().map(|expr| self.bind_expr(expr, &mut names)).collect::<Result<_>>()?);
        }
        let mut columns = Vec::new();
        for i in 0..bound[0].len() {
            let ty = match bound.as_slice() {
                [row] => row[i].field_type().clone(),
                rows => unify(self.ctx.eval, &rows.iter().map(|row| &row[i]).collect::<Vec<_>>())?,
            };
            let metadata = self
                .facts
                .metadata()
                .describe_choice(&bound.iter().map(|row| &row[i]).collect::<Vec<_>>(), &ty);
            let column =
                self.ids.output(&format!("column_{i}"), ty).derived_from(bound.iter().map(|row| &row[i]));
            columns.push(self.facts.described(column, metadata));
        }
        for row in &mut bound {
            for (value, column) in row.iter_mut().zip(&columns) {
                *value = cast(value.clone(), &column.ty)?;
            }
        }
        Ok(LogicalPlan::Values { rows: bound, schema: Schema::new(columns) })
    }

    /// Binds the ORDER BY and LIMIT of a set operation. Keys refer to its output columns by name or ordinal.
    pub(super) fn order_and_limit(
        &mut self,
        mut plan: LogicalPlan,
        order_by: &[ast::OrderItem],
        limit: LimitClause,
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<LogicalPlan> {
        if !order_by.is_empty() {
            let schema = plan.schema().clone();
            let mut scope = Scope::new(self.ctx.schema.name_case());
            scope.add_table("", "", schema.columns.iter().cloned().map(|column| (column, true)))?;
            let chain = Rc::new(ScopeChain::new(scope, outer.cloned()));
            let mut names = ExprScope::new(&chain, Clause::OrderBy);
            let mut keys = Vec::with_capacity(order_by.len());
            for (number, item) in order_by.iter().enumerate() {
                if let ast::Expr::Column(ast::ColumnName { table: Some(table), .. }) = &item.expr {
                    return Err(Error::TableNameNotAllowedHere { table: table.clone() });
                }
                let bound = match ordinal(&item.expr) {
                    Some(number) => at_ordinal(&schema.columns, number, Clause::OrderBy).map(column_expr),
                    None => self.bind_expr(&item.expr, &mut names),
                };
                let expr = bound.map_err(|error| match error {
                    Error::InvalidGroupFunction | Error::MisplacedWindowFunction { .. } => {
                        Error::AggregateOrderUnion { number: number + 1 }
                    }
                    other => other,
                })?;
                keys.push(SortKey { expr, desc: item.desc });
            }
            let applies = std::mem::take(&mut names.applies);
            let is_extended = !applies.is_empty();
            for apply in applies {
                plan = apply.attach_to(plan);
            }
            plan = with_limit(LogicalPlan::Sort { input: Box::new(plan), keys }, limit);
            if is_extended {
                let exprs = schema.columns.iter().map(column_expr).collect();
                plan = LogicalPlan::Project { input: Box::new(plan), exprs, schema };
            }
            return Ok(plan);
        }
        Ok(with_limit(plan, limit))
    }

    pub(super) fn bind_limit(&mut self, limit: Option<&ast::Limit>) -> Result<LimitClause> {
        let Some(limit) = limit else { return Ok(LimitClause::default()) };
        let count = Some(bind_limit_number(self, &limit.count, false)?);
        let offset = limit.offset.as_ref().map(|offset| bind_limit_number(self, offset, true)).transpose()?;
        let counts_skipped = offset.is_some() && self.nesting.query_depth() == 1 && !self.mode.is_dml;
        let peek = |number: &Option<Expr>| self.ctx.eval.peek(number.as_ref()?)?.as_u64();
        Ok(LimitClause { peeked: (peek(&offset), peek(&count)), offset, count, counts_skipped })
    }
}

/// Binds `DO expr, …`, which evaluates the expressions and returns no result.
pub(super) fn bind_do(binder: &mut Binder<'_>, exprs: &[ast::Expr]) -> Result<LogicalPlan> {
    let item =
        |expr: &ast::Expr| ast::SelectItem::Expr { expr: expr.clone(), alias: None, title: String::new() };
    let select = ast::Select { items: exprs.iter().map(item).collect(), ..ast::Select::default() };
    binder.bind_select(&select, &[], LimitClause::default(), &[], None)
}

/// `SELECT * FROM name`
fn select_star(name: &ast::ObjectName) -> ast::Select {
    let name = name.clone();
    let factor = ast::TableFactor::new(name);
    ast::Select {
        items: vec![ast::SelectItem::Wildcard],
        from: vec![ast::TableRef::Table(factor)],
        ..ast::Select::default()
    }
}

/// Moves a locking clause that follows a set operation to its last SELECT.
fn lock_last_select(body: &mut ast::SetExpr, clauses: &[ast::Locking]) {
    match body {
        ast::SetExpr::SetOp { right, .. } => lock_last_select(right, clauses),
        ast::SetExpr::Query(query) => query.locking.extend_from_slice(clauses),
        ast::SetExpr::Values(_) => {}
        ast::SetExpr::Select(_) | ast::SetExpr::Table(_) => {
            let last = std::mem::replace(body, ast::SetExpr::Values(Vec::new()));
            let mut query = ast::Query::plain(last);
            query.locking = clauses.to_vec();
            *body = ast::SetExpr::Query(Box::new(query));
        }
    }
}

/// Returns whether the first SELECT has SQL_CALC_FOUND_ROWS, which applies to the whole statement.
pub(super) fn counts_found_rows(body: &ast::SetExpr) -> bool {
    match body {
        ast::SetExpr::Select(select) => select.calc_found_rows,
        ast::SetExpr::SetOp { left, .. } => counts_found_rows(left),
        ast::SetExpr::Query(query) => counts_found_rows(&query.body),
        ast::SetExpr::Values(_) | ast::SetExpr::Table(_) => false,
    }
}

/// Clears SQL_CALC_FOUND_ROWS on the first SELECT. Any remaining occurrence is misplaced.
pub(super) fn clear_calc_found_rows(body: &mut ast::SetExpr) {
    match body {
        ast::SetExpr::Select(select) => select.calc_found_rows = false,
        ast::SetExpr::SetOp { left, .. } => clear_calc_found_rows(left),
        ast::SetExpr::Query(query) => clear_calc_found_rows(&mut query.body),
        ast::SetExpr::Values(_) | ast::SetExpr::Table(_) => {}
    }
}

/// Adds a Limit node on top of `plan`, unless `limit` is empty.
pub(super) fn with_limit(plan: LogicalPlan, limit: LimitClause) -> LogicalPlan {
    if limit.count.is_none() && limit.offset.is_none() {
        return plan;
    }
    LogicalPlan::Limit { input: Box::new(plan), limit }
}

/// Returns the ordinal if `expr` is a bare integer literal, as in `ORDER BY 2`.
pub(super) fn ordinal(expr: &ast::Expr) -> Option<u64> {
    match expr {
        ast::Expr::Literal(ast::Literal::Int(number), _) => Some(*number),
        _ => None,
    }
}

/// Returns the item with the given one-based ordinal.
pub(super) fn at_ordinal<T>(items: &[T], number: u64, clause: Clause) -> Result<&T> {
    usize::try_from(number)
        .ok()
        .and_then(|number| items.get(number.checked_sub(1)?))
        .ok_or_else(|| Error::bad_field(number.to_string(), clause.name()))
}
