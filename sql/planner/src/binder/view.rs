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
use rutile_parser::ast::{self, CheckOption, ViewAlgorithm};
use rutile_schema::model::{TableId, TableInfo, ViewInfo};
use rutile_types::{Charset, Collation};

use super::dml::update::{DmlSource, find_source_column};
use super::dml::view_check::ViewCondition;
use super::query::from::BoundFrom;
use super::query::locking::{LockableTable, for_each_scan};
use super::scope::{Clause, Scope, ScopeChain, ScopeColumn, names_equal, names_table};
use super::{BindContext, Binder, ExprScope, ScanPurpose};
use crate::plan::RoutineUse;
use crate::plan::dml::{InsertTarget, InsertView, RowCheck, TargetColumn};
use crate::plan::logical::{LogicalPlan, LogicalScan};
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
    binder.resolved_names = Some(ast::ResolvedNames::new(ctx.schema.name_case()));
    binder.redefined_view = replaced;
    binder.checks_grouping = false;
    let plan = ctx.eval.interruptible(|| binder.bind_query(query, None))?;
    Ok(ViewQuery {
        columns: plan.schema().columns.clone(),
        resolved_names: binder.resolved_names.take().unwrap_or_default(),
        routines: binder.routines,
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
    binder.allows_missing_definer = true;
    binder.checks_grouping = false;
    let from = ctx.eval.interruptible(|| binder.bind_view(db, table, view, &table.name))?;
    Ok(from.plan.schema().columns.clone())
}

/// Checks a view as MySQL does when it creates one: the definers of the views and functions that it uses must exist and have
/// the privileges that those need. Its own definer is not checked.
///
/// # Errors
///
/// Fails as [`view_columns`] does, or with `NoSuchDefiner`. A missing privilege gives `ViewInvalid` within another view, and
/// otherwise error 1370.
pub fn check_view_sources(db: &str, table: &Arc<TableInfo>, ctx: BindContext<'_>) -> Result<()> {
    let Some(view) = &table.view else { return Ok(()) };
    let mut binder = Binder::new(ctx, 0);
    binder.checks_grouping = false;
    let view = ViewInfo { by_invoker: true, ..ViewInfo::clone(view) };
    ctx.eval.interruptible(|| binder.bind_view(db, table, &view, &table.name))?;
    binder.uses.read_all_view_columns();
    let accounts = ctx.schema.accounts();
    let mut is_allowed = true;
    for used in binder.uses.finish() {
        is_allowed &=
            used.definer.iter().all(|definer| used.check(&definer_access(definer, accounts)).is_ok());
    }
    for RoutineUse { db, routine, definer: caller, .. } in &binder.routines {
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

/// State for a statement that modifies rows through views.
#[derive(Default)]
pub(super) struct ViewTargets {
    /// Row keys of the tables in the FROM clause being bound.
    pub keys: Vec<ColumnId>,
    pub views: Vec<TargetView>,
    /// View columns that are computed rather than base table columns.
    computed: Vec<ColumnId>,
    /// View columns that only add a COLLATE clause to a column, each with that column.
    collated: Vec<(ColumnId, ColumnId)>,
    /// The WHERE and ON conditions of the view being bound.
    pub conditions: Vec<ViewCondition>,
    /// The conditions that modified rows must satisfy.
    checks: Vec<ViewCondition>,
    /// Whether an enclosing view has WITH CASCADED CHECK OPTION.
    cascades: bool,
}

impl ViewTargets {
    /// Returns the column that an assignment to `column` changes.
    pub fn assigned_column(&self, column: ColumnId) -> ColumnId {
        self.collated.iter().find(|(collated, _)| *collated == column).map_or(column, |(_, base)| *base)
    }
}

/// A view among the tables of a DML statement.
pub(super) struct TargetView {
    /// `db.view`
    pub name: String,
    db: String,
    /// Index of the view's entry in `Plan::uses`.
    reference: usize,
    alias: String,
    /// Row key columns of the view's base tables.
    keys: Vec<ColumnId>,
    /// Whether the view joins several tables.
    is_join: bool,
    pub checks: Vec<ViewCondition>,
}

/// Binder state that is saved while a view's query is bound, as the query must not see the enclosing
/// statement.
struct SavedState {
    ctes: Vec<Rc<super::query::CteScope>>,
    literal_collation: Option<Collation>,
    client_charset: Charset,
    resolved_names: Option<ast::ResolvedNames>,
    purpose: ScanPurpose,
}

/// The plan and columns of a bound view.
struct BoundView {
    plan: LogicalPlan,
    columns: Vec<OutputColumn>,
    is_join: bool,
}

impl Binder<'_> {
    /// Binds a view reference in FROM.
    pub(super) fn bind_view(
        &mut self,
        db: &str,
        table: &Arc<TableInfo>,
        view: &ViewInfo,
        alias: &str,
    ) -> Result<BoundFrom> {
        if self.views.contains(&table.id) {
            return Err(Error::ViewRecursion { db: db.to_owned(), view: table.name.clone() });
        }
        let (user, host) = &view.definer;
        let definer = AccountName::new(user, host);
        if !view.by_invoker
            && !self.allows_missing_definer
            && self.ctx.schema.accounts().resolve_definer(&definer).is_none()
        {
            return Err(Error::NoSuchDefiner { user: user.clone(), host: host.clone() });
        }
        let query = parse_view_query(view)?;
        let client_charset = Charset::from_name(&view.client_charset).unwrap_or(Charset::Utf8mb4);
        self.views.push(table.id);
        let saved = SavedState {
            ctes: std::mem::take(&mut self.ctes),
            literal_collation: self.literal_collation.replace(view.collation),
            client_charset: std::mem::replace(&mut self.client_charset, client_charset),
            resolved_names: self.resolved_names.take(),
            purpose: self.purpose,
        };
        let reference = self.uses.add(db, table);
        let is_merged = view.algorithm != ViewAlgorithm::TempTable && is_mergeable(&query);
        let select = match &query.body {
            // ORDER BY can read a column of the view through its alias.
            ast::SetExpr::Select(select)
                if is_merged && (query.order_by.is_empty() || self.purpose == ScanPurpose::Modify) =>
            {
                Some(&**select)
            }
            _ => None,
        };
        self.uses.enter_view(reference, view, select);
        let saved_tables = std::mem::take(&mut self.lockable);
        let bound = match self.purpose {
            ScanPurpose::Read => self.bind_as_derived(&query),
            ScanPurpose::Modify => self.bind_target_view(&query, view, (db, table), alias, reference),
        };
        self.lockable = saved_tables;
        // A locking clause on a view applies to the tables that MySQL would merge into the statement.
        let merged_tables = std::mem::take(&mut self.block_tables).into_iter().filter(|_| is_merged);
        let references = merged_tables.flat_map(|table| table.references).collect();
        self.lockable.push(LockableTable { alias: alias.to_owned(), references });
        (self.ctes, self.purpose, self.client_charset) = (saved.ctes, saved.purpose, saved.client_charset);
        (self.literal_collation, self.resolved_names) = (saved.literal_collation, saved.resolved_names);
        self.uses.leave_view();
        self.views.pop();
        let BoundView { mut plan, columns, .. } = bound.map_err(|error| self.view_error(error, db, table))?;
        if is_merged && self.purpose == ScanPurpose::Read {
            self.mark_merged_query(&mut plan);
        }
        match view.algorithm {
            ViewAlgorithm::TempTable => self.describe_materialized(&plan),
            ViewAlgorithm::Undefined | ViewAlgorithm::Merge => self.describe_derived(&plan, &query),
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
            coercibility: if table.id.0 < 0 {
                rutile_expr::Coercibility::Implicit
            } else {
                column.coercibility
            },
            ..column
        });
        let mut scope = Scope::new(self.ctx.schema.name_case());
        scope.add_table(db, alias, view_columns.map(|column| (column, true)))?;
        self.uses.track(&mut scope, reference, 0..);
        Ok(BoundFrom { plan, scope })
    }

    /// Binds a view whose rows are modified.
    fn bind_target_view(
        &mut self,
        query: &ast::Query,
        view: &ViewInfo,
        (db, table): (&str, &TableInfo),
        alias: &str,
        reference: usize,
    ) -> Result<BoundView> {
        let first_key = self.view_targets.keys.len();
        let conditions = std::mem::take(&mut self.view_targets.conditions);
        let cascades = self.view_targets.cascades;
        self.view_targets.cascades |= view.check == Some(CheckOption::Cascaded);
        let bound = match view.algorithm {
            ViewAlgorithm::TempTable => self.bind_as_derived(query),
            ViewAlgorithm::Undefined | ViewAlgorithm::Merge => self.bind_merged(query),
        };
        self.view_targets.cascades = cascades;
        let view_conditions = std::mem::replace(&mut self.view_targets.conditions, conditions);
        if view.check.is_some() || cascades {
            self.view_targets.checks.extend(view_conditions);
        }
        let bound = bound?;
        if self.views.len() > 1 {
            return Ok(bound);
        }
        let keys = self.view_targets.keys[first_key..].to_vec();
        self.view_targets.views.push(TargetView {
            name: format!("{db}.{}", table.name),
            db: db.to_owned(),
            reference,
            alias: alias.to_owned(),
            keys,
            is_join: bound.is_join,
            checks: std::mem::take(&mut self.view_targets.checks),
        });
        Ok(bound)
    }

    /// Converts a resolution error in a view's query to `ViewInvalid`. A missing table is reported unchanged
    /// while a view is being redefined.
    fn view_error(&self, error: Error, db: &str, table: &TableInfo) -> Error {
        match error {
            Error::NoSuchTable { .. } if self.redefined_view.is_some() => error,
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

    /// Merges a view: binds its tables and condition, and returns its columns, which are base table columns
    /// or computed ones.
    fn bind_merged(&mut self, query: &ast::Query) -> Result<BoundView> {
        let ast::SetExpr::Select(select) = &query.body else { return self.bind_as_derived(query) };
        if !preserves_base_rows(query) {
            return self.bind_as_derived(query);
        }
        let BoundFrom { mut plan, scope } = self.bind_from(&select.from, None)?;
        let is_join = scope.tables.len() > 1;
        let chain = Rc::new(ScopeChain::new(scope, None));
        if let Some(condition) = &select.where_ {
            plan = self.bind_where(plan, condition, &chain)?;
        }
        let mut names = ExprScope::new(&chain, Clause::FieldList);
        let mut columns = Vec::with_capacity(select.items.len());
        let mut computed = Vec::new();
        for item in &select.items {
            let ast::SelectItem::Expr { expr, title, .. } = item else {
                return Err(Error::internal("stored view definition contains an unexpanded *"));
            };
            let position = self.uses.position();
            let mut bound = self.bind_expr(expr, &mut names)?;
            self.mark_merged(&mut bound);
            columns.push(match (&bound, expr) {
                (Expr::Column { .. }, ast::Expr::Column(name)) => chain.resolve(name, names.clause)?.clone(),
                _ => {
                    let column = self.output(title, bound.field_type().clone());
                    let column = self.described_item(column, &bound, false);
                    let base = collated_column(expr, &bound).map(|id| self.view_targets.assigned_column(id));
                    match base.filter(|base| !self.view_targets.computed.contains(base)) {
                        Some(base) => self.view_targets.collated.push((column.id, base)),
                        None => self.view_targets.computed.push(column.id),
                    }
                    computed.push((bound, column.clone()));
                    column
                }
            });
            self.uses.end_select_item(select, position);
        }
        for apply in std::mem::take(&mut names.applies) {
            plan = self.apply(plan, apply)?;
        }
        if !computed.is_empty() {
            plan = crate::plan::exprs::append_columns(plan, computed);
        }
        Ok(BoundView { plan, columns, is_join })
    }

    /// Binds a view's query as a derived table, whose rows cannot be modified.
    fn bind_as_derived(&mut self, query: &ast::Query) -> Result<BoundView> {
        self.purpose = ScanPurpose::Read;
        let plan = self.bind_query(query, None)?;
        let columns = plan.schema().columns.clone();
        Ok(BoundView { plan, columns, is_join: false })
    }

    /// Returns the scans of a DML statement's FROM clause whose rows it can modify.
    pub(super) fn modifiable_scans(&self, plan: &mut LogicalPlan) -> Vec<LogicalScan> {
        let mut scans = Vec::new();
        for_each_scan(plan, &mut |scan| {
            if scan.schema.ids().any(|id| self.view_targets.keys.contains(&id)) {
                scans.push(scan.clone());
            }
        });
        scans
    }

    /// Returns the error for an assignment to a column that is not a base table column.
    pub(super) fn not_updatable(&self, column: &OutputColumn) -> Error {
        if self.view_targets.computed.contains(&column.id) {
            Error::ColumnNotUpdatable { column: column.name.clone() }
        } else {
            Error::NonUpdatableTable { table: column.table.clone(), statement: "UPDATE" }
        }
    }

    /// Returns the index of the scan that a DELETE target names, or `None` if there is no such table.
    pub(super) fn delete_target(
        &self,
        scans: &[LogicalScan],
        name: &ast::ObjectName,
    ) -> Result<Option<usize>> {
        let target = (name.schema.as_deref(), name.name.as_str());
        let is_named = |db: &str, alias: &str| names_table(self.ctx.schema.name_case(), target, (db, alias));
        let views = &self.view_targets.views;
        let Some(view) = views.iter().find(|view| is_named(&view.db, &view.alias)) else {
            let is_target = |scan: &LogicalScan| {
                is_named(&scan.db, &scan.alias) && !views.iter().any(|view| view.has_base_scan(scan))
            };
            return Ok(scans.iter().position(is_target));
        };
        match scans.iter().position(|scan| view.has_base_scan(scan)) {
            None => Err(Error::NonUpdatableTable { table: view.alias.clone(), statement: "DELETE" }),
            Some(_) if view.is_join => Err(Error::DeleteFromJoinView { view: view.name.clone() }),
            position => Ok(position),
        }
    }

    /// Applies `updatable_views_with_limit` to an UPDATE or DELETE with LIMIT that changes the scan `target`. A view
    /// identifies the rows only if it has all columns of the table, or of a unique key that cannot be NULL.
    pub(super) fn check_view_key(
        &self,
        source: &DmlSource,
        target: usize,
        statement: &'static str,
    ) -> Result<()> {
        let Some(view) = self.view_targets.views.first() else { return Ok(()) };
        let table = &source.scans[target].table;
        let mut is_selected = vec![false; table.columns.len()];
        for ScopeColumn { column, .. } in &source.chain.scope.columns {
            let base = find_source_column(&source.scans, self.view_targets.assigned_column(column.id));
            if let Some(flag) =
                base.filter(|base| base.0 == target).and_then(|base| is_selected.get_mut(base.1))
            {
                *flag = true;
            }
        }
        let has_key = table.indexes.iter().filter(|index| index.unique).any(|index| {
            index
                .columns
                .iter()
                .all(|part| is_selected[part.offset] && table.columns[part.offset].ty.not_null)
        });
        if has_key || table.visible_columns().all(|(offset, _)| is_selected[offset]) {
            return Ok(());
        }
        if !self.ctx.settings.updatable_views_with_limit {
            return Err(Error::NonUpdatableTable { table: view.alias.clone(), statement });
        }
        let note = Error::ViewWithoutKey;
        self.ctx.eval.note(&note);
        Ok(())
    }

    /// Resolves the base table of an INSERT into a view. `listed` is the column list; `None` means all
    /// columns.
    pub(super) fn bind_insert_view(
        &mut self,
        name: &ast::ObjectName,
        column_list: Option<&[String]>,
        required: Privileges,
        statement: &'static str,
    ) -> Result<InsertTarget<LogicalPlan>> {
        self.purpose = ScanPurpose::Modify;
        let factor = ast::TableFactor::new(name.clone());
        let subqueries = self.subqueries.len();
        let bound = self.bind_from(&[ast::TableRef::Table(factor)], None);
        self.purpose = ScanPurpose::Read;
        let BoundFrom { mut plan, scope } = bound?;
        let scans = self.modifiable_scans(&mut plan);
        let mut tables = 0;
        count_sources(&plan, &mut tables);
        let view = self
            .view_targets
            .views
            .pop()
            .ok_or_else(|| Error::internal("insert target was not bound as a view"))?;
        if view.is_join && statement == "LOAD" {
            return Err(Error::NonUpdatableTable { table: name.name.clone(), statement });
        }
        if view.is_join && column_list.is_none() {
            return Err(Error::JoinViewWithoutColumns { view: view.name });
        }
        let not_insertable = || Error::NotInsertable { table: name.name.clone(), statement };
        let is_listed = |column: &str| {
            column_list.is_none_or(|listed| listed.iter().any(|name| names_equal(name, column)))
        };
        let mut computed = scope.columns.iter().filter(|c| self.view_targets.computed.contains(&c.column.id));
        if let Some(computed) = computed.find(|c| is_listed(&c.column.name)) {
            return Err(Error::ColumnNotUpdatable { column: computed.column.name.clone() });
        }
        if !self.view_targets.computed.is_empty() || scans.is_empty() || tables != scans.len() {
            return Err(not_insertable());
        }
        let mut columns: Vec<(usize, TargetColumn)> = Vec::with_capacity(scope.columns.len());
        for ScopeColumn { column, .. } in &scope.columns {
            let base = self.view_targets.assigned_column(column.id);
            let owner = find_source_column(&scans, base).ok_or_else(not_insertable)?;
            if columns.iter().any(|(scan, other)| (*scan, other.offset) == owner) {
                return Err(not_insertable());
            }
            let name = column.name.clone();
            let offset = owner.1;
            columns.push((owner.0, TargetColumn { name, offset, in_default_list: true }));
        }
        let mut target_scans: Vec<usize> =
            columns.iter().filter(|(_, column)| is_listed(&column.name)).map(|(scan, _)| *scan).collect();
        target_scans.dedup();
        let target = match target_scans[..] {
            [] => 0,
            [index] => index,
            _ => return Err(Error::ViewMultiUpdate { view: view.name }),
        };
        if view.is_join && required.has(Privileges::DELETE) {
            return Err(Error::DeleteFromJoinView { view: view.name });
        }
        let scan = &scans[target];
        let checks = view.checks.iter().map(|condition| self.inserted_row_check(condition, scan, &scans));
        let checks: Vec<RowCheck<LogicalPlan>> = checks.collect::<Result<_>>()?;
        if checks.is_empty() {
            self.subqueries.truncate(subqueries);
        }
        self.uses.record_write(scan.reference, required);
        let columns: Vec<TargetColumn> =
            columns.into_iter().filter(|(scan, _)| *scan == target).map(|(_, column)| column).collect();
        let has_auto_increment =
            columns.iter().any(|column| scan.table.columns[column.offset].auto_increment);
        Ok(InsertTarget {
            db: scan.db.clone(),
            table: Arc::clone(&scan.table),
            name: name.name.clone(),
            columns,
            view: Some(InsertView { name: view.name, checks, has_auto_increment }),
            reference: view.reference,
        })
    }
}

impl TargetView {
    /// Returns whether `scan` reads one of the view's base tables.
    pub fn has_base_scan(&self, scan: &LogicalScan) -> bool {
        scan.schema.ids().any(|id| self.keys.contains(&id))
    }
}

/// Returns the column of a select list item of the form `column COLLATE name`.
fn collated_column(item: &ast::Expr, bound: &Expr) -> Option<ColumnId> {
    match (item, bound.args()) {
        (ast::Expr::Collate { .. }, [Expr::Column { index, .. }]) => Some(*index),
        _ => None,
    }
}

/// Counts the tables and derived tables that a FROM clause joins.
fn count_sources(plan: &LogicalPlan, count: &mut usize) {
    match plan {
        LogicalPlan::Filter { input, .. } | LogicalPlan::Project { input, .. } => count_sources(input, count),
        LogicalPlan::Join(join) => {
            count_sources(&join.left, count);
            count_sources(&join.right, count);
        }
        LogicalPlan::Apply(apply) => count_sources(&apply.outer, count),
        _ => *count += 1,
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
