//! Binding of views: expands a view's query in place of a table.
//!
//! A view that is only read is bound as a derived table, which the optimizer's rules can rewrite through. A
//! view whose rows are modified is merged: its base tables appear directly in the FROM clause,
//! under its condition, and its columns are their columns.

use std::rc::Rc;
use std::sync::Arc;

use rutile_auth::{AccountName, Privileges};
use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::ast;
use rutile_parser::ast::ViewAlgorithm;
use rutile_schema::model::{TableId, TableInfo, ViewInfo};
use rutile_types::Charset;

use super::mode::{BindMode, ScanPurpose};
use super::query::from::BoundFrom;
use super::query::locking::LockableTable;
use super::resolved_names::NameRecorder;
use super::scope::{Clause, Scope, ScopeChain};
use super::{BindContext, Binder, ExprScope};
use crate::binder::query::subquery::PendingApply;
use crate::plan::RoutineUse;
use crate::plan::logical::LogicalPlan;
use crate::plan::privileges::definer_access;
use crate::plan::schema::{ColumnId, OutputColumn};

/// A view's query after name resolution.
pub struct ViewQuery {
    /// The output columns, named as in the query.
    pub columns: Vec<OutputColumn>,
    pub resolved_names: ast::ResolvedNames,
    /// The stored functions that the query calls.
    pub routines: Vec<RoutineUse>,
}

/// Resolves the query of a view that is being created. `replaced` is the view it replaces, which the query
/// must not reference.
///
/// # Errors
///
/// Fails if the query does not bind, for example because a table, column or privilege is missing.
pub fn resolve_view(
    query: &ast::Query,
    replaced: Option<TableId>,
    ctx: BindContext<'_>,
) -> Result<ViewQuery> {
    let mut binder = Binder::new(ctx, 0);
    binder.resolved_names = NameRecorder::start(ctx.schema.name_case());
    binder.views.redefined = replaced;
    binder.mode.checks_grouping = false;
    let plan = ctx.eval.interruptible(|| binder.bind_query(query, None))?;
    Ok(ViewQuery {
        columns: plan.schema().columns.clone(),
        resolved_names: binder.resolved_names.finish(),
        routines: binder.routines.finish(),
    })
}

/// Returns the current output columns of a view's query.
///
/// # Errors
///
/// Fails with `ViewInvalid` if the query no longer binds, or `ViewRecursion` if the view references itself.
pub fn view_columns(db: &str, table: &Arc<TableInfo>, ctx: BindContext<'_>) -> Result<Vec<OutputColumn>> {
    let Some(view) = &table.view else { return Ok(Vec::new()) };
    let mut binder = Binder::new(ctx, 0);
    binder.views.allows_missing_definer = true;
    binder.mode.checks_grouping = false;
    let from = ctx
        .eval
        .interruptible(|| bind_view(&mut binder, NamedView { db, table, view, alias: &table.name }))?;
    Ok(from.plan.schema().columns.clone())
}

/// Checks a new view as MySQL does. For each view and function that the new view uses, the definer must exist
/// and have the privileges that this view or function needs. The definer of the new view itself is not
/// checked.
///
/// # Errors
///
/// Fails as [`view_columns`] does, or with `NoSuchDefiner`. A missing privilege gives `ViewInvalid` within
/// another view, and otherwise error 1370.
pub fn check_view_sources(db: &str, table: &Arc<TableInfo>, ctx: BindContext<'_>) -> Result<()> {
    let Some(view) = &table.view else { return Ok(()) };
    let mut binder = Binder::new(ctx, 0);
    binder.mode.checks_grouping = false;
    let view = ViewInfo { by_invoker: true, ..ViewInfo::clone(view) };
    ctx.eval
        .interruptible(|| bind_view(&mut binder, NamedView { db, table, view: &view, alias: &table.name }))?;
    binder.uses.read_all_view_columns();
    let accounts = ctx.schema.accounts();
    let mut is_allowed = true;
    for used in binder.uses.finish() {
        is_allowed &=
            used.definer.iter().all(|definer| used.check(&definer_access(definer, accounts)).is_ok());
    }
    for RoutineUse { db, routine, definer: caller, .. } in &binder.routines.finish() {
        let definer = routine.routine().filter(|info| !info.by_invoker).map(|_| &routine.definer);
        for account @ (user, host) in caller.as_deref().into_iter().chain(definer) {
            if accounts.resolve_definer(&AccountName::new(user, host)).is_none() {
                return Err(Error::NoSuchDefiner { user: user.clone(), host: host.clone() });
            }
            let access = definer_access(account, accounts);
            match access.check_routine(Privileges::EXECUTE, routine.kind(), db, &routine.name) {
                Err(error) if caller.is_none() => return Err(error),
                checked => is_allowed &= checked.is_ok(),
            }
        }
    }
    if is_allowed { Ok(()) } else { Err(Error::ViewInvalid { view: format!("{db}.{}", table.name) }) }
}

/// Returns whether a query can be merged into the statement that references it: it has no grouping, DISTINCT,
/// LIMIT or window functions.
pub fn is_mergeable(query: &ast::Query) -> bool {
    matches!(&query.body, ast::SetExpr::Select(select) if is_row_by_row(query, select))
}

/// Returns whether each output row corresponds to exactly one row of each of the query's tables.
pub fn preserves_base_rows(query: &ast::Query) -> bool {
    match &query.body {
        ast::SetExpr::Select(select) => {
            is_row_by_row(query, select) && !select.from.iter().any(has_outer_join)
        }
        _ => false,
    }
}

/// Parses a view's stored query.
fn parse_view_query(view: &ViewInfo) -> Result<ast::Query> {
    match view.parse()? {
        ast::Statement::Query(query) => Ok(*query),
        _ => Err(Error::internal("stored view definition is not a query")),
    }
}

/// The views whose queries are being bound. `UseRecorder` tracks whose privileges apply inside them.
#[derive(Default)]
pub(super) struct ViewStack {
    /// The views being bound, outermost first.
    open: Vec<TableId>,
    /// A view that is being redefined; names do not resolve to it.
    redefined: Option<TableId>,
    /// Whether views whose definer does not exist are accepted. Set when the result is for internal use.
    allows_missing_definer: bool,
}

impl ViewStack {
    /// Returns whether the text being bound belongs to a view.
    pub fn in_view(&self) -> bool {
        !self.open.is_empty()
    }

    pub fn is_being_redefined(&self, table: TableId) -> bool {
        self.redefined == Some(table)
    }

    /// Fails if a view references itself, or if it runs with the privileges of a definer that does not exist.
    fn check_can_enter(&self, ctx: BindContext<'_>, named: NamedView<'_>) -> Result<()> {
        let NamedView { db, table, view, .. } = named;
        if self.open.contains(&table.id) {
            return Err(Error::ViewRecursion { db: db.to_owned(), view: table.name.clone() });
        }
        let (user, host) = &view.definer;
        let needs_definer = !view.by_invoker && !self.allows_missing_definer;
        if needs_definer && ctx.schema.accounts().resolve_definer(&AccountName::new(user, host)).is_none() {
            return Err(Error::NoSuchDefiner { user: user.clone(), host: host.clone() });
        }
        Ok(())
    }

    /// Converts a resolution error in a view's query to `ViewInvalid`. A missing table is reported unchanged
    /// while a view is being redefined.
    fn view_error(&self, error: Error, db: &str, table: &TableInfo) -> Error {
        match error {
            Error::NoSuchTable { .. } if self.redefined.is_some() => error,
            Error::NoSuchTable { .. }
            | Error::BadDb { .. }
            | Error::BadField { .. }
            | Error::AmbiguousColumn { .. }
            | Error::BadTable { .. }
            | Error::UnknownTable { .. }
            | Error::DoesNotExist { .. }
            | Error::KeyDoesNotExist { .. }
            | Error::ViewInvalid { .. } => Error::ViewInvalid { view: format!("{db}.{}", table.name) },
            other => other,
        }
    }
}

/// A view as a FROM clause names it.
#[derive(Clone, Copy)]
pub(super) struct NamedView<'v> {
    pub db: &'v str,
    pub table: &'v Arc<TableInfo>,
    pub view: &'v ViewInfo,
    pub alias: &'v str,
}

/// The plan and columns of a bound view.
struct BoundView {
    plan: LogicalPlan,
    columns: Vec<OutputColumn>,
    is_join: bool,
}

/// Binds a view reference in FROM.
pub(super) fn bind_view(binder: &mut Binder<'_>, named: NamedView<'_>) -> Result<BoundFrom> {
    binder.views.check_can_enter(binder.ctx, named)?;
    let NamedView { db, table, view, alias } = named;
    let query = parse_view_query(view)?;
    let view_mode = BindMode {
        literal_collation: Some(view.collation),
        client_charset: Charset::from_name(&view.client_charset).unwrap_or(Charset::Utf8mb4),
        ..binder.mode
    };
    // The view's query must not see the enclosing statement.
    binder.views.open.push(table.id);
    let outer_ctes = binder.ctes.hide_after(0);
    let outer_names = std::mem::take(&mut binder.resolved_names);
    let reference = binder.uses.add(db, table);
    let is_merged = view.algorithm != ViewAlgorithm::TempTable && is_mergeable(&query);
    let select = match &query.body {
        // ORDER BY can read a column of the view through its alias.
        ast::SetExpr::Select(select)
            if is_merged && (query.order_by.is_empty() || binder.mode.purpose == ScanPurpose::Modify) =>
        {
            Some(&**select)
        }
        _ => None,
    };
    binder.uses.enter_view(reference, view, select);
    let outer_tables = binder.nesting.replace_lockable(Vec::new());
    let bound = binder.with_mode(view_mode, |binder| match binder.mode.purpose {
        ScanPurpose::Read => bind_as_derived(binder, &query),
        ScanPurpose::Modify => bind_target_view(binder, &query, named, reference),
    });
    binder.nesting.replace_lockable(outer_tables);
    // A locking clause on a view applies to the tables that MySQL would merge into the statement.
    let merged_tables = binder.nesting.take_last_block_tables().into_iter().filter(|_| is_merged);
    let references = merged_tables.flat_map(|table| table.references).collect();
    binder.nesting.add_lockable(LockableTable { alias: alias.to_owned(), references });
    binder.ctes.unhide(0, outer_ctes);
    binder.resolved_names = outer_names;
    binder.uses.leave_view();
    binder.views.open.pop();
    let BoundView { mut plan, columns, .. } =
        bound.map_err(|error| binder.views.view_error(error, db, table))?;
    if is_merged && binder.mode.purpose == ScanPurpose::Read {
        binder.routines.mark_merged_query(&binder.variables, &mut plan);
    }
    match view.algorithm {
        ViewAlgorithm::TempTable => binder.facts.describe_materialized(&plan),
        ViewAlgorithm::Undefined | ViewAlgorithm::Merge => binder.facts.describe_derived(&plan, &query),
    }
    if columns.len() != table.columns.len() {
        return Err(Error::ViewInvalid { view: format!("{db}.{}", table.name) });
    }
    let view_columns = table.columns.iter().zip(columns).map(|(info, column)| OutputColumn {
        name: info.name.clone(),
        table: alias.to_owned(),
        db: db.to_owned(),
        org_table: table.name.clone(),
        org_name: info.name.clone(),
        // A built-in view stands for a table.
        coercibility: if table.id.0 < 0 { rutile_expr::Coercibility::Implicit } else { column.coercibility },
        ..column
    });
    let mut scope = Scope::new(binder.ctx.schema.name_case());
    scope.add_table(db, alias, view_columns.map(|column| (column, true)))?;
    binder.uses.track(&mut scope, reference, 0..);
    Ok(BoundFrom { plan, scope })
}

/// Binds a view whose rows are modified.
fn bind_target_view(
    binder: &mut Binder<'_>,
    query: &ast::Query,
    named: NamedView<'_>,
    reference: usize,
) -> Result<BoundView> {
    let outer = binder.view_targets.enter_view(named.view);
    let bound = match named.view.algorithm {
        ViewAlgorithm::TempTable => bind_as_derived(binder, query),
        ViewAlgorithm::Undefined | ViewAlgorithm::Merge => bind_merged(binder, query),
    };
    let keys = binder.view_targets.leave_view(named.view, outer);
    let bound = bound?;
    let is_named_by_statement = binder.views.open.len() == 1;
    if is_named_by_statement {
        binder.view_targets.add_view(named, reference, keys, bound.is_join);
    }
    Ok(bound)
}

/// Merges a view: binds its tables and condition, and returns its columns, which are base table columns
/// or computed ones.
fn bind_merged(binder: &mut Binder<'_>, query: &ast::Query) -> Result<BoundView> {
    let ast::SetExpr::Select(select) = &query.body else { return bind_as_derived(binder, query) };
    if !preserves_base_rows(query) {
        return bind_as_derived(binder, query);
    }
    let BoundFrom { mut plan, scope } = binder.bind_from(&select.from, None)?;
    let is_join = scope.tables.len() > 1;
    let chain = Rc::new(ScopeChain::new(scope, None));
    if let Some(condition) = &select.where_ {
        plan = binder.bind_where(plan, condition, &chain)?;
    }
    let mut names = ExprScope::new(&chain, Clause::FieldList);
    let mut columns = Vec::with_capacity(select.items.len());
    let mut computed = Vec::new();
    for item in &select.items {
        let ast::SelectItem::Expr { expr, title, .. } = item else {
            return Err(Error::internal("stored view definition contains an unexpanded *"));
        };
        let position = binder.uses.position();
        let mut bound = binder.bind_expr(expr, &mut names)?;
        binder.routines.mark_merged(&binder.variables, &mut bound);
        columns.push(match (&bound, expr) {
            (Expr::Column { .. }, ast::Expr::Column(name)) => chain.resolve(name, names.clause)?.clone(),
            _ => {
                let column = binder.ids.output(title, bound.field_type().clone());
                let column = binder.facts.described_item(column, &bound, false);
                binder.view_targets.add_expression_column(column.id, collated_column(expr, &bound));
                computed.push((bound, column.clone()));
                column
            }
        });
        binder.uses.end_select_item(select, position);
    }
    plan = PendingApply::attach_all(std::mem::take(&mut names.applies), plan);
    if !computed.is_empty() {
        plan = crate::plan::exprs::append_columns(plan, computed);
    }
    Ok(BoundView { plan, columns, is_join })
}

/// Binds a view's query as a derived table, whose rows cannot be modified.
fn bind_as_derived(binder: &mut Binder<'_>, query: &ast::Query) -> Result<BoundView> {
    let plan = binder
        .with_mode(binder.mode.with_purpose(ScanPurpose::Read), |binder| binder.bind_query(query, None))?;
    let columns = plan.schema().columns.clone();
    Ok(BoundView { plan, columns, is_join: false })
}

/// Returns the column of a select list item of the form `column COLLATE name`.
fn collated_column(item: &ast::Expr, bound: &Expr) -> Option<ColumnId> {
    match (item, bound.args()) {
        (ast::Expr::Collate { .. }, [Expr::Column { index, .. }]) => Some(*index),
        _ => None,
    }
}

fn is_row_by_row(query: &ast::Query, select: &ast::Select) -> bool {
    let is_aggregate_or_window = |expr: &ast::Expr| match expr {
        ast::Expr::Function(function) => {
            function.over.is_some() || rutile_types::function_names::is_aggregate(&function.name)
        }
        _ => false,
    };
    let is_grouped = select.items.iter().any(|item| match item {
        ast::SelectItem::Expr { expr, .. } => expr.any(&mut |part| is_aggregate_or_window(part)),
        ast::SelectItem::Wildcard | ast::SelectItem::TableWildcard(_) => false,
    });
    query.with.is_none()
        && query.limit.is_none()
        && !select.distinct
        && select.group_by.is_empty()
        && select.having.is_none()
        && !select.from.is_empty()
        && !is_grouped
}

fn has_outer_join(table: &ast::TableRef) -> bool {
    match table {
        ast::TableRef::Table(_) | ast::TableRef::Derived { .. } | ast::TableRef::JsonTable(_) => false,
        ast::TableRef::Join(join) => {
            matches!(join.kind, ast::JoinKind::Left | ast::JoinKind::Right)
                || has_outer_join(&join.left)
                || has_outer_join(&join.right)
        }
        ast::TableRef::List(refs) => refs.iter().any(has_outer_join),
    }
}
