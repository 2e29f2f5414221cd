//! Binding of one SELECT query block.

use std::rc::Rc;

use rutile_expr::Expr;

use super::aggregate::Aggregates;
use super::window::Windows;
use super::{at_ordinal, ordinal, with_limit};
use crate::binder::scope::{Clause, ScopeChain, is_named, names_equal, names_table};
use crate::binder::{Binder, ExprScope, ScanPurpose};
use crate::plan::exprs::{column_expr, same_expr, with_filter};
use crate::plan::logical::{BoundAggregateCall, LimitClause, LogicalPlan, SortKey};
use crate::plan::schema::{OutputColumn, Schema};
use rutile_error::{Error, Result};
use rutile_parser::{NameCase, ast};

/// One bound item of a select list.
#[derive(Debug, Clone)]
pub(crate) struct BoundItem {
    pub title: String,
    /// Whether the item has an explicit alias.
    pub aliased: bool,
    pub expr: Expr,
    /// The column, if the item is a plain column reference.
    pub column: Option<OutputColumn>,
    /// Whether MySQL would pass the item through a temporary table, which changes its result metadata.
    pub buffered: bool,
}

/// The bound clauses of a query block, other than FROM and WHERE.
struct BoundClauses {
    items: Vec<BoundItem>,
    group: Vec<Expr>,
    having: Vec<Expr>,
    order: Vec<SortKey>,
    aggregates: Aggregates,
    applies: Vec<super::subquery::PendingApply>,
    rollup: bool,
}

impl Binder<'_> {
    /// Binds a SELECT with the ORDER BY, LIMIT and FOR UPDATE written after it.
    pub(crate) fn bind_select(
        &mut self,
        select: &ast::Select,
        order_by: &[ast::OrderItem],
        limit: LimitClause,
        locking: &[ast::Locking],
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<LogicalPlan> {
        let ignores_order = std::mem::take(&mut self.ignores_order);
        let ignores_columns = std::mem::take(&mut self.ignores_columns);
        if select.calc_found_rows && self.depth > 1 {
            return Err(Error::WrongPlacement { option: "SQL_CALC_FOUND_ROWS" });
        }
        let saved_purpose = std::mem::replace(&mut self.purpose, ScanPurpose::Read);
        let saved_tables = std::mem::take(&mut self.lockable);
        let from = self.bind_from(&select.from, outer);
        self.purpose = saved_purpose;
        let tables = std::mem::replace(&mut self.lockable, saved_tables);
        let from = from?;
        let warnings = &self.ctx.eval.warnings;
        let mut plan = crate::binder::hints::apply(
            from.plan,
            &select.hints,
            select.straight_join,
            &from.scope,
            warnings,
        );
        self.lock_scans(&mut plan, locking, &tables)?;
        let chain = Rc::new(ScopeChain::new(from.scope, outer.cloned()));
        if let Some(condition) = &select.where_ {
            plan = self.bind_where(plan, condition, &chain)?;
        }
        let mut block = self.bind_block(select, order_by, &chain)?;
        if ignores_order {
            block.order.clear();
        }
        if ignores_columns {
            block.aggregates.any_value.extend(block.items.iter().flat_map(|item| item.expr.columns()));
        }
        self.block_tables = tables;
        self.finish_block(plan, block, select.distinct, limit)
    }

    /// Binds WHERE. Predicates without correlated subqueries are evaluated before those subqueries run.
    pub(crate) fn bind_where(
        &mut self,
        plan: LogicalPlan,
        condition: &ast::Expr,
        chain: &Rc<ScopeChain>,
    ) -> Result<LogicalPlan> {
        let mut predicates = Vec::new();
        let mut names = ExprScope::new(chain, Clause::Where);
        for part in crate::binder::expr::conjuncts(condition) {
            let predicate = self.bind_condition(part, &mut names)?;
            predicates.push(self.apply_auto_is_null(part, predicate, chain)?);
        }
        let applies = std::mem::take(&mut names.applies);
        self.guard_keys(&predicates)?;
        self.record_view_conditions(&predicates, &applies);
        let plan = self.compute_join_keys(plan, &mut predicates, &applies);
        let mut plain = Vec::new();
        let mut on_applies = Vec::new();
        for predicate in predicates {
            let reads_apply = predicate.columns().iter().any(|id| applies.iter().any(|a| a.output.id == *id));
            if reads_apply || (!on_applies.is_empty() && predicate.is_row_wise()) {
                on_applies.push(predicate)
            } else {
                plain.push(predicate)
            }
        }
        let mut plan = with_filter(plan, plain);
        for apply in applies {
            plan = self.apply(plan, apply)?;
        }
        Ok(with_filter(plan, on_applies))
    }

    /// With `sql_auto_is_null`, turns `auto_increment_column IS NULL` into a search for the last generated value.
    fn apply_auto_is_null(&self, source: &ast::Expr, bound: Expr, chain: &Rc<ScopeChain>) -> Result<Expr> {
        if self.ctx.settings.auto_is_null
            && let ast::Expr::IsNull { expr, negated: false } = source
            && let ast::Expr::Column(name) = &**expr
            && let Ok(column) = chain.resolve(name, Clause::Where)
            && column.key.auto_increment
            && column.ty.not_null
        {
            let id = self.call("nullif", vec![self.call("last_insert_id", Vec::new())?, Expr::int(0)])?;
            return self.call("=", vec![column_expr(column), id]);
        }
        Ok(bound)
    }

    fn bind_block(
        &mut self,
        select: &ast::Select,
        order_by: &[ast::OrderItem],
        chain: &Rc<ScopeChain>,
    ) -> Result<BoundClauses> {
        let mut aggregates = Aggregates { windows: Windows::new(&select.windows)?, ..Aggregates::default() };
        let mut applies = Vec::new();
        let mut items = Vec::with_capacity(select.items.len());
        let titles = select.items.iter().filter_map(|item| match item {
            ast::SelectItem::Expr { title, .. } => Some((title.clone(), None)),
            ast::SelectItem::Wildcard | ast::SelectItem::TableWildcard(_) => None,
        });
        chain.items.replace(titles.collect());
        let is_ungrouped = select.group_by.is_empty() && !select.distinct;
        {
            let mut names = ExprScope::new(chain, Clause::FieldList).with_aggregates(&mut aggregates);
            names.is_ungrouped = is_ungrouped;
            let has_sites = self.has_item_sites(select, order_by);
            for item in &select.items {
                let position = self.uses.position();
                self.bind_item(item, has_sites, &mut names, &mut items)?;
                self.uses.end_select_item(select, position);
            }
            self.bind_unused_windows(&select.windows, &mut names)?;
            applies.append(&mut names.applies);
        }
        let group = self.bind_group_by(select, chain, &items, &aggregates, &mut applies)?;
        let mut having = Vec::new();
        if let Some(condition) = &select.having {
            aggregates.group_ids = group.iter().filter_map(plain_column).collect();
            let mut names =
                ExprScope::new(chain, Clause::Having).with_aggregates(&mut aggregates).with_items(&items);
            for part in crate::binder::expr::conjuncts(condition) {
                having.push(self.bind_condition(part, &mut names)?);
            }
            applies.append(&mut names.applies);
        }
        let grouped = !select.group_by.is_empty();
        aggregates.has_group_by = grouped;
        let is_one_row = !grouped && !aggregates.calls.is_empty();
        let mut order = Vec::with_capacity(order_by.len());
        for (i, key) in order_by.iter().enumerate() {
            let mut names =
                ExprScope::new(chain, Clause::OrderBy).with_aggregates(&mut aggregates).with_items(&items);
            names.is_ungrouped = is_ungrouped;
            let expr = self.bind_order_key(&key.expr, &mut names, &items)?;
            let key_applies = std::mem::take(&mut names.applies);
            // A single row needs no sorting, but the keys must still be valid.
            if !is_one_row {
                applies.extend(key_applies);
                order.push(SortKey { expr, desc: key.desc });
            }
            if !grouped && !is_one_row && !aggregates.calls.is_empty() {
                return Err(Error::OrderByAggregate { number: i + 1 });
            }
        }
        if !grouped && !aggregates.groupings.is_empty() {
            return Err(Error::InvalidGroupFunction);
        }
        aggregates.is_grouped = grouped || !aggregates.calls.is_empty();
        aggregates.has_group_by = grouped;
        aggregates.scope = Rc::clone(&chain.scope);
        Ok(BoundClauses { items, group, having, order, aggregates, applies, rollup: select.with_rollup })
    }

    fn bind_item(
        &mut self,
        item: &ast::SelectItem,
        may_be_site: bool,
        names: &mut ExprScope<'_>,
        items: &mut Vec<BoundItem>,
    ) -> Result<()> {
        let scope = Rc::clone(&names.chain.scope);
        let column_item = |column: &OutputColumn| BoundItem {
            title: column.name.clone(),
            aliased: false,
            expr: column_expr(column),
            column: Some(column.clone()),
            buffered: false,
        };
        match item {
            ast::SelectItem::Wildcard => {
                if scope.tables.is_empty() {
                    return Err(Error::NoTablesUsed);
                }
                let expanded = scope.columns.iter().filter(|c| c.visible && !c.coalesced);
                expanded
                    .clone()
                    .flat_map(|c| &c.source)
                    .for_each(|source| self.uses.read_by_wildcard(source));
                self.record_wildcard(item, expanded.clone().map(|c| &c.column));
                items.extend(expanded.map(|c| column_item(&c.column)));
            }
            ast::SelectItem::TableWildcard(table) => {
                if !scope.has_table(table.schema.as_deref(), &table.name) {
                    return Err(Error::BadTable { table: table.to_string() });
                }
                let table_columns = scope.columns.iter().filter(|c| {
                    let name = (table.schema.as_deref(), table.name.as_str());
                    c.visible && names_table(scope.name_case, name, (&c.column.db, &c.column.table))
                });
                let mut table_columns: Vec<_> = table_columns.collect();
                table_columns.sort_by_key(|c| c.position);
                table_columns
                    .iter()
                    .flat_map(|c| &c.source)
                    .for_each(|source| self.uses.read_by_wildcard(source));
                self.record_wildcard(item, table_columns.iter().map(|c| &c.column));
                items.extend(table_columns.into_iter().map(|c| column_item(&c.column)));
            }
            ast::SelectItem::Expr { expr, alias, title } => {
                let site = if may_be_site { self.bind_item_site(expr) } else { None };
                let mut bound = site.map_or_else(|| self.bind_expr(expr, names), Ok)?;
                if bound.runs_subquery() && items.iter().any(|item| item.expr == bound) {
                    bound = self.with_separate_calls(bound);
                }
                let column = match (&bound, expr) {
                    (Expr::Column { .. }, ast::Expr::Column(name)) => {
                        names.chain.resolve(name, names.clause).ok().cloned()
                    }
                    _ => None,
                };
                let view = column.as_ref().filter(|c| alias.is_none() && is_of_dictionary_view(c));
                let title = view.map_or(title, |column| &column.name).clone();
                let mut entries = names.chain.items.borrow_mut();
                let position = entries.partition_point(|(_, bound)| bound.is_some());
                if let Some(entry) = entries.get_mut(position) {
                    entry.1 = Some(bound.clone());
                }
                items.push(BoundItem {
                    title,
                    aliased: alias.is_some(),
                    expr: bound,
                    column,
                    buffered: false,
                });
            }
        }
        Ok(())
    }

    fn bind_group_by(
        &mut self,
        select: &ast::Select,
        chain: &Rc<ScopeChain>,
        items: &[BoundItem],
        aggregates: &Aggregates,
        applies: &mut Vec<super::subquery::PendingApply>,
    ) -> Result<Vec<Expr>> {
        let mut group: Vec<Expr> = Vec::with_capacity(select.group_by.len());
        for key in &select.group_by {
            let mut names = ExprScope::new(chain, Clause::GroupBy);
            let by_item = match (&key.expr, ordinal(&key.expr)) {
                (_, Some(number)) => Some(at_ordinal(items, number, Clause::GroupBy)?),
                (ast::Expr::Column(name), None) => match chain.scope.find(name, Clause::GroupBy) {
                    Ok(Some(_)) => None,
                    Ok(None) => find_item(self.ctx.schema.name_case(), items, name, Clause::GroupBy)?,
                    // The select list may disambiguate the column.
                    Err(error) => Some(
                        find_item(self.ctx.schema.name_case(), items, name, Clause::GroupBy)?.ok_or(error)?,
                    ),
                },
                _ => None,
            };
            let is_call = |id: &usize| {
                aggregates.calls.iter().any(|call| call.output.id == *id) || aggregates.windows.computes(*id)
            };
            let expr = match by_item {
                Some(item) if item.expr.columns().iter().any(is_call) => {
                    return Err(Error::WrongGroupField { column: item.title.clone() });
                }
                Some(item) => {
                    if let ast::Expr::Column(name) = &key.expr {
                        self.record_item(name, item, items, &names);
                    }
                    item.expr.clone()
                }
                None => {
                    names.items = items;
                    let expr = self.bind_expr(&key.expr, &mut names)?;
                    if expr.columns().iter().any(is_call) {
                        return Err(Error::InvalidGroupFunction);
                    }
                    expr
                }
            };
            applies.append(&mut names.applies);
            if !group.iter().any(|other| same_expr(other, &expr)) {
                group.push(expr);
            }
        }
        Ok(group)
    }

    /// Binds an ORDER BY key. A number is a select list ordinal and a name is first looked up in the select
    /// list; anything else is an expression over the tables' columns.
    fn bind_order_key(
        &mut self,
        key: &ast::Expr,
        names: &mut ExprScope<'_>,
        items: &[BoundItem],
    ) -> Result<Expr> {
        if let Some(number) = ordinal(key) {
            return Ok(at_ordinal(items, number, Clause::OrderBy)?.expr.clone());
        }
        if let ast::Expr::Column(name) = key
            && let Some(item) = find_item(self.ctx.schema.name_case(), items, name, Clause::OrderBy)?
        {
            self.record_item(name, item, items, names);
            return Ok(item.expr.clone());
        }
        self.bind_expr(key, names)
    }

    /// Adds aggregation, HAVING, projection, DISTINCT, ORDER BY and LIMIT on top of the plan for FROM and
    /// WHERE.
    fn finish_block(
        &mut self,
        mut plan: LogicalPlan,
        block: BoundClauses,
        distinct: bool,
        limit: LimitClause,
    ) -> Result<LogicalPlan> {
        let BoundClauses { mut items, group, mut having, mut order, mut aggregates, mut applies, rollup } =
            block;
        let mut windows = std::mem::take(&mut aggregates.windows);
        // DISTINCT is redundant if all grouping keys are selected.
        let is_selected = |key: &Expr| items.iter().any(|item| same_expr(&item.expr, key));
        let distinct = distinct && (rollup || group.is_empty() || !group.iter().all(is_selected));
        let is_buffered = distinct || !windows.used.is_empty();
        mark_buffered(&mut items, is_buffered, if rollup { &[] } else { &group[..] }, &aggregates);
        if aggregates.is_grouped {
            let results: Vec<usize> = aggregates.calls.iter().map(|call| call.output.id).collect();
            let argument_subqueries = aggregates.argument_subqueries.clone();
            let group_columns: Vec<usize> = group.iter().flat_map(Expr::columns).collect();
            let (before, after): (Vec<_>, Vec<_>) = applies.into_iter().partition(|apply| {
                argument_subqueries.contains(&apply.output.id) || group_columns.contains(&apply.output.id)
            });
            applies = after;
            for apply in before {
                plan = self.apply(plan, apply)?;
            }
            let groupings = aggregates.groupings.clone();
            let keys = group.clone();
            plan = self.aggregate(
                plan,
                group,
                aggregates,
                &mut windows,
                &mut items,
                &mut having,
                &mut order,
                &mut applies,
            )?;
            // A super-aggregate row, or the row for an empty input, has NULL in place of the input columns.
            if rollup || keys.is_empty() {
                let is_input = |id: usize| plan.schema().contains(id) && !results.contains(&id);
                items.iter_mut().for_each(|item| make_nullable(&mut item.expr, &is_input));
            }
            let mut flags = Vec::new();
            if let (true, LogicalPlan::Aggregate(aggregate)) = (rollup, &plan) {
                let (rolled, flag_exprs, keys) = self.roll_up(aggregate.clone(), keys.len())?;
                (plan, flags) = (rolled, flag_exprs);
                if !windows.used.is_empty() {
                    plan = LogicalPlan::Sort { input: Box::new(plan), keys };
                } else if order.is_empty() && !distinct {
                    order = keys;
                }
            }
            for call in &groupings {
                let value = self.grouping_value(call, &keys, &flags)?;
                let exprs = items.iter_mut().map(|item| &mut item.expr).chain(&mut having);
                let exprs = exprs.chain(order.iter_mut().map(|key| &mut key.expr));
                for expr in exprs.chain(windows.exprs_mut()) {
                    crate::plan::exprs::substitute_column(expr, call.id, &value);
                }
            }
        }
        let depends_on_windows = |apply: &super::subquery::PendingApply| {
            let free = crate::plan::exprs::free_columns(&apply.plan);
            free.iter().flat_map(Expr::columns).any(|id| windows.computes(id))
        };
        let (after, before): (Vec<_>, Vec<_>) = applies.into_iter().partition(depends_on_windows);
        for apply in before {
            plan = self.apply(plan, apply)?;
        }
        plan = self.add_windows(with_filter(plan, having), windows.used);
        for apply in after {
            plan = self.apply(plan, apply)?;
        }
        self.project_and_sort(plan, items, order, distinct, limit)
    }

    fn project_and_sort(
        &mut self,
        plan: LogicalPlan,
        items: Vec<BoundItem>,
        order: Vec<SortKey>,
        distinct: bool,
        limit: LimitClause,
    ) -> Result<LogicalPlan> {
        let plain_order = order.iter().all(|key| key.expr.volatility() < rutile_expr::Volatility::Volatile);
        let is_row_wise = items.iter().any(|item| item.expr.is_row_wise());
        let (plan, order, limit) = if is_row_wise && !distinct && plain_order {
            // Variables are assigned and subqueries are called once per returned row, in output order.
            (with_sort_and_limit(plan, order, limit), Vec::new(), LimitClause::default())
        } else {
            (plan, order, limit)
        };
        let mut exprs = Vec::with_capacity(items.len());
        let mut outputs = Vec::with_capacity(items.len());
        let input_schema = plan.schema().clone();
        for mut item in items {
            let output = match (&item.column, &item.expr) {
                // A selected column of an outer query gets a new id in this query.
                (Some(column), Expr::Column { index, field_type, .. }) => {
                    let id = if input_schema.contains(*index) { *index } else { self.new_id() };
                    OutputColumn { id, name: item.title, ty: field_type.clone(), ..column.clone() }
                }
                (None, Expr::Column { index, field_type, .. }) if input_schema.contains(*index) => {
                    OutputColumn::computed(*index, item.title, field_type.clone())
                }
                (_, expr) => OutputColumn::computed(self.new_id(), item.title, expr.field_type().clone()),
            };
            let mut output = self.described_item(output, &item.expr, item.buffered);
            // To an enclosing query, a condition over a table's rows is a plain integer and not a JSON boolean.
            if !input_schema.is_empty() {
                output.ty.boolean = false;
                clear_boolean(&mut item.expr);
            }
            outputs.push(output);
            exprs.push(item.expr);
        }
        let selected_count = outputs.len();
        let mut keys = Vec::with_capacity(order.len());
        for (number, mut key) in order.into_iter().enumerate() {
            // A constant key does not affect the order.
            if key.expr.is_constant() {
                continue;
            }
            // A key that calls a stored function matches only an identical item.
            if key.expr.runs_subquery() && !input_schema.is_empty() {
                clear_boolean(&mut key.expr);
            }
            let position = match exprs.iter().position(|expr| same_expr(expr, &key.expr) || *expr == key.expr)
            {
                Some(item_index) => item_index,
                None if distinct
                    && self.rewrite_distinct_sort_key(
                        &mut key,
                        number + 1,
                        &plan,
                        &exprs[..selected_count],
                        &outputs,
                    )? =>
                {
                    keys.push(key);
                    continue;
                }
                None => {
                    outputs.push(match &key.expr {
                        Expr::Column { index, field_type, .. } if input_schema.contains(*index) => {
                            OutputColumn::computed(*index, "", field_type.clone())
                        }
                        expr => OutputColumn::computed(self.new_id(), "", expr.field_type().clone()),
                    });
                    exprs.push(key.expr);
                    exprs.len() - 1
                }
            };
            keys.push(SortKey { expr: column_expr(&outputs[position]), desc: key.desc });
        }
        let mut plan =
            LogicalPlan::Project { input: Box::new(plan), exprs, schema: Schema::new(outputs.clone()) };
        if distinct {
            plan = match outputs.split_at(selected_count) {
                (_, []) => LogicalPlan::Distinct { input: Box::new(plan) },
                (selected, extra) => super::distinct::distinct_on(plan, selected, extra),
            };
        }
        if !keys.is_empty() {
            plan = LogicalPlan::Sort { input: Box::new(plan), keys };
        }
        plan = with_limit(plan, limit);
        if outputs.len() > selected_count {
            outputs.truncate(selected_count);
            let exprs = outputs.iter().map(column_expr).collect();
            plan = LogicalPlan::Project { input: Box::new(plan), exprs, schema: Schema::new(outputs) };
        }
        Ok(plan)
    }

    /// Adds the Aggregate node, rewrites the clauses above it to use its output, and enforces
    /// ONLY_FULL_GROUP_BY.
    #[allow(clippy::too_many_arguments)]
    fn aggregate(
        &mut self,
        plan: LogicalPlan,
        group: Vec<Expr>,
        aggregates: Aggregates,
        windows: &mut Windows,
        items: &mut [BoundItem],
        having: &mut [Expr],
        order: &mut [SortKey],
        applies: &mut [super::subquery::PendingApply],
    ) -> Result<LogicalPlan> {
        let mut outputs = Vec::with_capacity(group.len());
        for expr in &group {
            outputs.push(match expr {
                Expr::Column { index, name, field_type, .. } if plan.schema().contains(*index) => {
                    OutputColumn::computed(*index, &**name, field_type.clone()).derived_from([expr])
                }
                expr => {
                    let output = self.output("", expr.field_type().clone());
                    self.described_item(output, expr, false)
                }
            });
        }
        let replace = |expr: &mut Expr| crate::plan::exprs::replace(expr, &group, &outputs);
        items.iter_mut().for_each(|item| replace(&mut item.expr));
        having.iter_mut().for_each(replace);
        order.iter_mut().for_each(|key| replace(&mut key.expr));
        windows.exprs_mut().for_each(replace);
        for apply in &mut *applies {
            crate::plan::exprs::for_all_exprs_mut(&mut apply.plan, &mut |expr| replace(expr));
        }

        let determined = self.checks_grouping.then(|| self.determined_columns(&plan, &group));
        let input = plan.schema().clone();
        let mut calls = aggregates.calls;
        let mut add_first_row_calls = |expr: &Expr, number: usize, list: &str| -> Result<()> {
            for id in expr.columns() {
                let is_output =
                    outputs.iter().any(|c| c.id == id) || calls.iter().any(|call| call.output.id == id);
                let Some(position) = input.position(id).filter(|_| !is_output) else { continue };
                let column = &input.columns[position];
                if determined.as_ref().is_some_and(|ids| !ids.contains(&id))
                    && !aggregates.any_value.contains(&id)
                {
                    // Report the column under its name in the FROM clause.
                    let named = aggregates.scope.columns.iter().find(|named| named.column.id == id);
                    let column = named.map_or(column, |named| &named.column);
                    return Err(not_grouped_error(column, number, list, aggregates.has_group_by));
                }
                let args = vec![column_expr(column)];
                calls.push(BoundAggregateCall::new("first_row", args, column.clone()));
            }
            Ok(())
        };
        for (i, item) in items.iter().enumerate() {
            add_first_row_calls(&item.expr, i + 1, "SELECT list")?;
            windows
                .args_used_by(&item.expr)
                .into_iter()
                .try_for_each(|expr| add_first_row_calls(expr, i + 1, "SELECT list"))?;
        }
        for (i, expr) in having.iter().enumerate() {
            add_first_row_calls(expr, i + 1, "HAVING clause")?;
        }
        for (i, key) in order.iter().enumerate() {
            add_first_row_calls(&key.expr, i + 1, "ORDER BY clause")?;
            windows
                .args_used_by(&key.expr)
                .into_iter()
                .try_for_each(|expr| add_first_row_calls(expr, i + 1, "ORDER BY clause"))?;
        }
        for window in &windows.used {
            let clause = format!("PARTITION BY or ORDER BY clause of window '{}'", window.name);
            window.keys().enumerate().try_for_each(|(i, key)| add_first_row_calls(key, i + 1, &clause))?;
        }
        for apply in &*applies {
            let reads = |expr: &Expr| expr.columns().contains(&apply.output.id);
            let item = items.iter().position(|item| reads(&item.expr));
            let (position, list) = match (item, order.iter().position(|key| reads(&key.expr))) {
                (None, Some(item_index)) => (item_index, "ORDER BY clause"),
                (item_index, _) => (item_index.unwrap_or(0), "SELECT list"),
            };
            for column in crate::plan::exprs::free_columns(&apply.plan) {
                add_first_row_calls(&column, position + 1, list)?;
            }
        }
        outputs.extend(calls.iter().map(|call| call.output.clone()));
        Ok(LogicalPlan::Aggregate(crate::plan::logical::LogicalAggregate {
            input: Box::new(plan),
            group,
            calls,
            schema: Schema::new(outputs),
        }))
    }
}

/// Finds the select list item that a name in GROUP BY, HAVING or ORDER BY refers to, by title or by column.
/// An expression's alias takes precedence over columns.
pub(crate) fn find_item<'i>(
    case: NameCase,
    items: &'i [BoundItem],
    name: &ast::ColumnName,
    clause: Clause,
) -> Result<Option<&'i BoundItem>> {
    let mut found: Option<&BoundItem> = None;
    for item in items {
        let by_title = name.table.is_none()
            && names_equal(&item.title, &name.name)
            && (item.aliased || item.column.is_some());
        let by_column = !by_title
            && !item.aliased
            && item.column.as_ref().is_some_and(|column| is_named(case, column, name));
        if !by_title && !by_column {
            continue;
        }
        if item.column.is_none() {
            return Ok(Some(item));
        }
        match found {
            Some(other) if !same_expr(&other.expr, &item.expr) => {
                return Err(Error::AmbiguousColumn {
                    column: name.to_string(),
                    clause: clause.name().to_owned(),
                });
            }
            _ => found = Some(item),
        }
    }
    Ok(found)
}

/// Marks the items that MySQL would pass through a temporary table: all of them if `all` is set, and otherwise
/// those that are computed before or by a GROUP BY for which there is no index.
fn mark_buffered(items: &mut [BoundItem], all: bool, group: &[Expr], aggregates: &Aggregates) {
    let is_indexed = |key: &Expr| {
        let mut columns = aggregates.scope.columns.iter().map(|named| &named.column);
        columns.any(|c| plain_column(key) == Some(c.id) && (c.key.primary || c.key.unique || c.key.multiple))
    };
    let groups_in_table = !group.iter().all(is_indexed);
    let is_result = |id: &usize| aggregates.calls.iter().any(|call| call.output.id == *id);
    for item in items {
        let is_stored = || plain_column(&item.expr).is_some() || !item.expr.columns().iter().any(is_result);
        item.buffered = all || (groups_in_table && is_stored());
    }
}

fn clear_boolean(expr: &mut Expr) {
    match expr {
        Expr::Call(call) => call.field_type.boolean = false,
        Expr::Column { field_type, .. }
        | Expr::Literal { field_type, .. }
        | Expr::Param { field_type, .. } => {
            field_type.boolean = false;
        }
    }
}

/// Makes the references to the columns for which `applies` returns true nullable.
fn make_nullable(expr: &mut Expr, applies: &dyn Fn(usize) -> bool) {
    match expr {
        Expr::Column { index, field_type, .. } if applies(*index) => field_type.not_null = false,
        Expr::Call(call) => call.args.iter_mut().for_each(|arg| make_nullable(arg, applies)),
        _ => {}
    }
}

fn plain_column(expr: &Expr) -> Option<usize> {
    match expr {
        Expr::Column { index, .. } => Some(*index),
        _ => None,
    }
}

fn not_grouped_error(column: &OutputColumn, number: usize, list: &str, has_group_by: bool) -> Error {
    let mut name = column.name.clone();
    for prefix in [&column.table, &column.db] {
        if !prefix.is_empty() {
            name = format!("{prefix}.{name}");
        }
    }
    let clause = list.to_owned();
    if has_group_by {
        Error::WrongFieldWithGroup { number, clause, column: name }
    } else {
        Error::MixOfGroupFuncAndFields { number, clause, column: name }
    }
}

/// Adds Sort and Limit nodes on top of `plan`, as needed.
fn with_sort_and_limit(plan: LogicalPlan, mut keys: Vec<SortKey>, limit: LimitClause) -> LogicalPlan {
    keys.retain(|key| !key.expr.is_constant());
    let plan = if keys.is_empty() { plan } else { LogicalPlan::Sort { input: Box::new(plan), keys } };
    with_limit(plan, limit)
}

/// Returns whether MySQL implements the column's table as a view in `information_schema`. The title of such a column
/// has the letter case of its definition, not that of the query.
fn is_of_dictionary_view(column: &OutputColumn) -> bool {
    let table = column.org_table.as_str();
    names_equal(&column.db, "information_schema")
        && !table.starts_with("INNODB_")
        && !table.ends_with("_PRIVILEGES")
        && !matches!(table, "ENGINES" | "OPTIMIZER_TRACE" | "PLUGINS" | "PROCESSLIST" | "PROFILING")
}
