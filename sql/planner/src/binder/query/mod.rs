//! Binding of query expressions: WITH, set operations, VALUES, and their ORDER BY and LIMIT.

pub(crate) mod aggregate;
pub(crate) mod as_of;
pub(crate) mod distinct;
pub(crate) mod from;
pub(crate) mod locking;
pub(crate) mod recursion;
pub(crate) mod rollup;
pub(crate) mod select;
pub(crate) mod subquery;
mod subquery_timing;
pub(crate) mod window;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_expr::result_metadata::Metadata;
use rutile_parser::ast;
use rutile_types::FieldType;

use self::aggregate::TableKeys;
use self::recursion::RecursionState;
use super::scope::{Clause, Scope, ScopeChain};
use super::{Binder, ExprScope, PLAN_HEIGHT_MAX, QUERY_DEPTH_MAX, ScanPurpose, is_mergeable};
use crate::plan::exprs::{column_expr, free_columns, height};
use crate::plan::logical::{
    CteRows, JoinKind, LimitClause, LogicalCte, LogicalCteRead, LogicalJoin, LogicalPlan, SortKey,
};
use crate::plan::schema::{ColumnId, OutputColumn, Schema, SchemaRef};

/// A common table expression in scope.
pub(super) struct CteScope {
    pub name: String,
    pub columns: Vec<String>,
    pub(super) query: Rc<ast::Query>,
    /// The scopes of the queries that enclose the defining query.
    outer: Option<Rc<ScopeChain>>,
    /// Number of preceding CTEs that are visible in this one.
    pub(super) visible: usize,
    /// Index in `bound_ctes`, set by the first reference.
    bound: Cell<Option<usize>>,
    /// State for resolving self-references; `None` without RECURSIVE.
    pub(super) recursion: Option<RefCell<RecursionState>>,
}

impl Binder<'_> {
    /// Binds a query expression, including its WITH, ORDER BY and LIMIT clauses.
    pub(super) fn bind_query(
        &mut self,
        query: &ast::Query,
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<LogicalPlan> {
        if self.depth >= QUERY_DEPTH_MAX {
            return Err(Error::TooDeep);
        }
        self.ctx.check_cancelled()?;
        // The session handles INTO, which is valid only on the outermost query.
        if query.into.is_some() && (self.depth > 0 || outer.is_some()) {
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
        let ctes_before = self.ctes.len();
        if let Some(with) = &query.with {
            self.add_ctes(with, outer)?;
        }
        self.depth += 1;
        let plan = self.nested(body);
        self.depth -= 1;
        self.ctes.truncate(ctes_before);
        let plan = plan?;
        if height(&plan, &self.cte_heights) > PLAN_HEIGHT_MAX { Err(Error::TooDeep) } else { Ok(plan) }
    }

    pub(super) fn add_ctes(&mut self, with: &ast::With, outer: Option<&Rc<ScopeChain>>) -> Result<()> {
        let first = self.ctes.len();
        for cte in &with.ctes {
            if self.ctes[first..]
                .iter()
                .any(|other| self.ctx.schema.name_case().equal(&other.name, &cte.name))
            {
                return Err(Error::NonUniqTable { table: cte.name.clone() });
            }
            let visible = self.ctes.len();
            let query = Rc::new(cte.query.clone());
            if let Some(resolved) = &mut self.resolved_names {
                resolved.record_copy(&cte.query, Rc::clone(&query));
            }
            self.ctes.push(Rc::new(CteScope {
                name: cte.name.clone(),
                columns: cte.columns.clone(),
                query,
                outer: outer.cloned(),
                visible,
                bound: Cell::new(None),
                recursion: with.recursive.then(RefCell::default),
            }));
        }
        Ok(())
    }

    pub(super) fn find_cte(&self, name: &str) -> Option<Rc<CteScope>> {
        self.ctes.iter().rev().find(|cte| self.ctx.schema.name_case().equal(&cte.name, name)).cloned()
    }

    /// Binds a reference to a common table expression. The first reference also binds the CTE's query.
    pub(super) fn read_cte(&mut self, cte: &CteScope) -> Result<LogicalCteRead> {
        let (number, schema) = match cte.bound.get() {
            Some(number) => (number, self.clone_cte_columns(number)),
            None if cte.is_open() => return self.bind_self_reference(cte),
            None => {
                if let Some(resolved) = &mut self.resolved_names {
                    resolved.record_use(&cte.query);
                }
                let visible = cte.visible + usize::from(cte.recursion.is_some());
                let hidden = self.ctes.split_off(visible);
                let purpose = std::mem::replace(&mut self.purpose, ScanPurpose::Read);
                let plan = match cte.recursion {
                    Some(_) => self.bind_recursive(cte, &cte.query, cte.outer.as_ref()),
                    None => self.bind_query(&cte.query, cte.outer.as_ref()),
                };
                self.purpose = purpose;
                self.ctes.truncate(visible);
                self.ctes.extend(hidden);
                let mut plan = plan?;
                if is_mergeable(&cte.query) {
                    self.mark_merged_query(&mut plan);
                }
                self.describe_derived(&plan, &cte.query);
                self.pin_titles();
                let schema = plan.schema().clone();
                self.add_bound_cte(&cte.name, plan);
                cte.bound.set(Some(self.bound_ctes.len() - 1));
                (self.bound_ctes.len() - 1, schema)
            }
        };
        let outer_columns = free_columns(&self.bound_ctes[number].plan);
        let positions = (0..schema.len()).collect();
        let source = CteRows::All(number);
        Ok(LogicalCteRead { source, name: cte.name.clone(), positions, schema, outer_columns, rows: 1.0 })
    }

    /// Appends a plan to `bound_ctes`.
    fn add_bound_cte(&mut self, name: &str, plan: LogicalPlan) {
        self.cte_heights.push(height(&plan, &self.cte_heights));
        self.bound_ctes.push(LogicalCte { name: name.to_owned(), plan, is_speculative: false });
    }

    /// Turns an uncorrelated plan into a common table expression, and returns a read of it with the same columns.
    fn read_as_cte(&mut self, name: &str, plan: LogicalPlan) -> LogicalPlan {
        let read = LogicalPlan::CteRead(LogicalCteRead {
            source: CteRows::All(self.bound_ctes.len()),
            name: name.to_owned(),
            positions: (0..plan.schema().len()).collect(),
            schema: plan.schema().clone(),
            outer_columns: Vec::new(),
            rows: 1.0,
        });
        self.add_bound_cte(name, plan);
        read
    }

    /// Returns the columns of a CTE under new ids, for a further reference, and records its keys under those
    /// ids.
    fn clone_cte_columns(&mut self, number: usize) -> SchemaRef {
        let original = self.bound_ctes[number].plan.schema().clone();
        let mut ids: HashMap<ColumnId, ColumnId> = HashMap::new();
        for id in original.ids() {
            ids.entry(id).or_insert_with(|| self.new_id());
        }
        let new = |id: &ColumnId| ids.get(id).copied();
        let cloned_keys = self.keys.iter().map(|table| TableKeys {
            keys: table.keys.iter().filter_map(|key| key.iter().map(new).collect()).collect(),
            columns: table.columns.iter().filter_map(new).collect(),
        });
        let cloned_keys: Vec<TableKeys> = cloned_keys.filter(|table| !table.keys.is_empty()).collect();
        self.keys.extend(cloned_keys);
        for (old, new) in &ids {
            let searchable = self.searchable_columns.get(old).cloned();
            self.searchable_columns.extend(searchable.map(|column| (*new, column)));
        }
        let renamed = |column: &OutputColumn| OutputColumn { id: ids[&column.id], ..column.clone() };
        let copies: Vec<OutputColumn> = original.columns.iter().map(renamed).collect();
        original.columns.iter().zip(&copies).for_each(|(column, copy)| self.copy_metadata(column, copy));
        Schema::new(copies)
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
        let types = self.common_types(&[&left, &right])?;
        let (left, right, unified) = self.unify_sides(left, right, &types)?;
        let sides = || left.schema().columns.iter().zip(&unified);
        let keeps_coercibility = sides().all(|(own, common)| own.coercibility == common.coercibility);
        let columns =
            sides().map(|(own, common)| OutputColumn { coercibility: common.coercibility, ..own.clone() });
        let columns = Schema::new(columns.collect());
        let (left, right) = if all {
            (self.number_duplicates(left)?, self.number_duplicates(right)?)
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
        let joined = LogicalPlan::Join(LogicalJoin { kind, left, right, filter, schema, straight: false });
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
        let types = self.common_types(&plans)?;
        rest.into_iter().try_fold(first, |left, (all, right)| self.build_union(all, left, right, &types))
    }

    /// Binds an operand of UNION, whose order matters only under a LIMIT.
    fn bind_union_operand(
        &mut self,
        operand: &ast::SetExpr,
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<LogicalPlan> {
        if let ast::SetExpr::Query(query) = operand {
            self.ignores_order = query.limit.is_none() && matches!(query.body, ast::SetExpr::Select(_));
        }
        self.bind_set_expr(operand, outer)
    }

    /// Builds the UNION of two plans, with columns of `types`. A chain of unions becomes one node.
    pub(super) fn build_union(
        &mut self,
        all: bool,
        left: LogicalPlan,
        right: LogicalPlan,
        types: &[FieldType],
    ) -> Result<LogicalPlan> {
        let (left, right, columns) = self.unify_sides(left, right, types)?;
        let left = match left {
            LogicalPlan::Distinct { input } if !all && matches!(*input, LogicalPlan::Union { .. }) => *input,
            left => left,
        };
        let mut inputs = match left {
            LogicalPlan::Union { inputs, .. } => inputs,
            left => vec![left],
        };
        inputs.push(right);
        let union = LogicalPlan::Union { inputs, schema: Schema::new(columns) };
        Ok(if all { union } else { LogicalPlan::Distinct { input: Box::new(union) } })
    }

    /// Returns the column types of a set operation over `operands`.
    pub(super) fn common_types(&self, operands: &[&LogicalPlan]) -> Result<Vec<FieldType>> {
        let width = operands[0].schema().len();
        if operands.iter().any(|operand| operand.schema().len() != width) {
            return Err(Error::WrongNumberOfColumns);
        }
        let unify = |position: usize| {
            let sources: Vec<Expr> =
                operands.iter().map(|operand| column_source(operand, position)).collect();
            self.unify(&sources.iter().collect::<Vec<_>>())
        };
        (0..width).map(unify).collect()
    }

    /// Casts both sides of a set operation to `types`. Also returns the result columns.
    fn unify_sides(
        &mut self,
        left: LogicalPlan,
        right: LogicalPlan,
        types: &[FieldType],
    ) -> Result<(LogicalPlan, LogicalPlan, Vec<OutputColumn>)> {
        let mut columns = Vec::with_capacity(types.len());
        for (position, ty) in types.iter().enumerate() {
            let sources = [&left, &right].map(|side| column_source(side, position));
            let sides = [&left.schema().columns[position], &right.schema().columns[position]];
            let not_null = sides.iter().all(|side| side.ty.not_null);
            let ty = FieldType { not_null, boolean: false, ..ty.clone() };
            let metadata =
                Metadata::set_operation(sides.map(|side| self.metadata.describe(&column_expr(side))), &ty);
            let column = self.output(&sides[0].name, ty).derived_from(&sources);
            columns.push(self.described(column, metadata));
        }
        Ok((self.cast_to(left, &columns)?, self.cast_to(right, &columns)?, columns))
    }

    /// Casts a plan's columns to the types of `columns`.
    fn cast_to(&mut self, plan: LogicalPlan, columns: &[OutputColumn]) -> Result<LogicalPlan> {
        let schema = plan.schema().clone();
        let same_types = schema
            .columns
            .iter()
            .zip(columns)
            .all(|(actual, expected)| super::types::same_representation(&actual.ty, &expected.ty));
        if same_types {
            return Ok(plan);
        }
        let mut exprs = Vec::new();
        let mut outputs = Vec::new();
        for (actual, expected) in schema.columns.iter().zip(columns) {
            let cast = self.cast(column_expr(actual), &expected.ty)?;
            let output =
                self.output(&expected.name, expected.ty.clone()).derived_from([&column_expr(expected)]);
            outputs.push(self.described(output, expected.describe()));
            exprs.push(cast);
        }
        Ok(LogicalPlan::Project { input: Box::new(plan), exprs, schema: Schema::new(outputs) })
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
                rows => self.unify(&rows.iter().map(|row| &row[i]).collect::<Vec<_>>())?,
            };
            let metadata =
                self.metadata.describe_choice(&bound.iter().map(|row| &row[i]).collect::<Vec<_>>(), &ty);
            let column =
                self.output(&format!("column_{i}"), ty).derived_from(bound.iter().map(|row| &row[i]));
            columns.push(self.described(column, metadata));
        }
        for row in &mut bound {
            for (value, column) in row.iter_mut().zip(&columns) {
                *value = self.cast(value.clone(), &column.ty)?;
            }
        }
        Ok(LogicalPlan::Values { rows: bound, schema: Schema::new(columns) })
    }

    /// Binds `DO expr, …`, which evaluates the expressions and returns no result.
    pub(super) fn bind_do(&mut self, exprs: &[ast::Expr]) -> Result<LogicalPlan> {
        let item = |expr: &ast::Expr| ast::SelectItem::Expr {
            expr: expr.clone(),
            alias: None,
            title: String::new(),
        };
        let select = ast::Select { items: exprs.iter().map(item).collect(), ..ast::Select::default() };
        self.bind_select(&select, &[], LimitClause::default(), &[], None)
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
                plan = self.apply(plan, apply)?;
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
        let count = Some(self.bind_limit_number(&limit.count, false)?);
        let offset = limit.offset.as_ref().map(|offset| self.bind_limit_number(offset, true)).transpose()?;
        let counts_skipped = offset.is_some() && self.depth == 1 && !self.is_dml;
        let peek = |number: &Option<Expr>| self.ctx.eval.peek(number.as_ref()?)?.as_u64();
        Ok(LimitClause { peeked: (peek(&offset), peek(&count)), offset, count, counts_skipped })
    }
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

/// Returns the expression that computes a column of a plan. Its coercibility determines the collation of a
/// UNION column.
fn column_source(plan: &LogicalPlan, position: usize) -> Expr {
    match plan {
        LogicalPlan::Project { exprs, .. } => exprs[position].clone(),
        LogicalPlan::Values { rows, .. } if !rows.is_empty() => rows[0][position].clone(),
        LogicalPlan::Distinct { input }
        | LogicalPlan::Sort { input, .. }
        | LogicalPlan::Limit { input, .. } => column_source(input, position),
        other => column_expr(&other.schema().columns[position]),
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
