//! Binding of one SELECT query block.

use std::rc::Rc;

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::{NameCase, ast};

use super::aggregate::Aggregates;
use super::block::{BlockPlanner, BoundClauses, plain_column};
use super::locking::lock_scans;
use super::subquery::PendingApply;
use super::window::{Windows, bind_unused_windows};
use super::{at_ordinal, ordinal};
use crate::binder::builder::ExprBuilder;
use crate::binder::expr::search_key::{compute_join_keys, guard_keys};
use crate::binder::mode::ScanPurpose;
use crate::binder::scope::{Clause, ScopeChain, is_named, names_equal, names_table};
use crate::binder::{Binder, ExprScope};
use crate::context::BindContext;
use crate::plan::exprs::{column_expr, same_expr, with_filter};
use crate::plan::logical::{LimitClause, LogicalPlan, SortKey};
use crate::plan::schema::OutputColumn;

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
        let ignored = self.nesting.take_ignored_parts();
        if select.calc_found_rows && self.nesting.query_depth() > 1 {
            return Err(Error::WrongPlacement { option: "SQL_CALC_FOUND_ROWS" });
        }
        let outer_tables = self.nesting.replace_lockable(Vec::new());
        let from = self.with_mode(self.mode.with_purpose(ScanPurpose::Read), |binder| {
            binder.bind_from(&select.from, outer)
        });
        let tables = self.nesting.replace_lockable(outer_tables);
        let from = from?;
        let warnings = &self.ctx.eval.warnings;
        let mut plan = crate::binder::hints::apply(
            from.plan,
            &select.hints,
            select.straight_join,
            &from.scope,
            warnings,
        );
        lock_scans(self.ctx, &mut self.properties, &mut self.uses, &mut plan, locking, &tables)?;
        let chain = Rc::new(ScopeChain::new(from.scope, outer.cloned()));
        if let Some(condition) = &select.where_ {
            plan = self.bind_where(plan, condition, &chain)?;
        }
        let mut block = self.bind_block(select, order_by, &chain)?;
        if ignored.order {
            block.order.clear();
        }
        if ignored.columns {
            block.aggregates.any_value.extend(block.items.iter().flat_map(|item| item.expr.columns()));
        }
        self.nesting.set_last_block_tables(tables);
        BlockPlanner::new(self).finish_block(plan, block, select.distinct, limit)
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
            predicates.push(apply_auto_is_null(self.ctx, self.builder(), part, predicate, chain)?);
        }
        let applies = std::mem::take(&mut names.applies);
        guard_keys(self.ctx.eval, &mut self.subqueries, &predicates)?;
        self.view_targets.record_conditions(self.mode, &self.views, &predicates, &applies);
        let plan =
            compute_join_keys(self.ctx, &self.routines, &mut self.ids, plan, &mut predicates, &applies);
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
            plan = apply.attach_to(plan);
        }
        Ok(with_filter(plan, on_applies))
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
            let has_sites =
                self.recorder.has_item_sites(self.mode, &self.nesting, &self.views, select, order_by);
            for item in &select.items {
                let position = self.uses.position();
                self.bind_item(item, has_sites, &mut names, &mut items)?;
                self.uses.end_select_item(select, position);
            }
            bind_unused_windows(self, &select.windows, &mut names)?;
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
                for source in expanded.clone().flat_map(|c| &c.source) {
                    self.uses.read_by_wildcard(source);
                }
                self.resolved_names.record_wildcard(item, expanded.clone().map(|c| &c.column));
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
                for source in table_columns.iter().flat_map(|c| &c.source) {
                    self.uses.read_by_wildcard(source);
                }
                self.resolved_names.record_wildcard(item, table_columns.iter().map(|c| &c.column));
                items.extend(table_columns.into_iter().map(|c| column_item(&c.column)));
            }
            ast::SelectItem::Expr { expr, alias, title } => {
                let site = if may_be_site {
                    self.recorder.bind_item_site(self.ctx, &mut self.facts, expr)
                } else {
                    None
                };
                let mut bound = match site {
                    Some(slot) => slot,
                    None => self.bind_expr(expr, names)?,
                };
                if bound.runs_subquery() && items.iter().any(|item| item.expr == bound) {
                    bound = self.routines.with_separate_calls(&mut self.ids, bound);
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
        applies: &mut Vec<PendingApply>,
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
                        self.resolved_names.record_item(name, item, items, &names);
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
            self.resolved_names.record_item(name, item, items, names);
            return Ok(item.expr.clone());
        }
        self.bind_expr(key, names)
    }
}

/// With `sql_auto_is_null`, turns `auto_increment_column IS NULL` into a search for the last generated value.
fn apply_auto_is_null(
    ctx: BindContext<'_>,
    builder: ExprBuilder<'_>,
    source: &ast::Expr,
    bound: Expr,
    chain: &Rc<ScopeChain>,
) -> Result<Expr> {
    if ctx.settings.auto_is_null
        && let ast::Expr::IsNull { expr, negated: false } = source
        && let ast::Expr::Column(name) = &**expr
        && let Ok(column) = chain.resolve(name, Clause::Where)
        && column.key.auto_increment
        && column.ty.not_null
    {
        let id = builder.call("nullif", vec![builder.call("last_insert_id", Vec::new())?, Expr::int(0)])?;
        return builder.call("=", vec![column_expr(column), id]);
    }
    Ok(bound)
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

/// Returns whether MySQL implements the column's table as a view in `information_schema`. The title of such a
/// column has the letter case of its definition: `SELECT table_name FROM tables` returns a column named
/// `TABLE_NAME`.
fn is_of_dictionary_view(column: &OutputColumn) -> bool {
    let table = column.org_table.as_str();
    names_equal(&column.db, "information_schema")
        && !table.starts_with("INNODB_")
        && !table.ends_with("_PRIVILEGES")
        && !matches!(table, "ENGINES" | "OPTIMIZER_TRACE" | "PLUGINS" | "PROCESSLIST" | "PROFILING")
}
