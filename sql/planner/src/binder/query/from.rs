//! Binding of the FROM clause: tables, derived tables, common table expressions and joins.

use std::collections::HashSet;
use std::rc::Rc;

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::{NameCase, ast};
use rutile_schema::model::{SchemaState, TableInfo, TableKind};

use super::as_of::resolve_past_table;
use super::cte::bind_cte_reference;
use super::join::{join, join_with_subqueries};
use super::locking::LockableTable;
use super::table::{add_row_key, resolve_table, scan_table};
use crate::binder::expr::search_key::guard_keys;
use crate::binder::json::bind_json_table;
use crate::binder::mode::ScanPurpose;
use crate::binder::resolved_names::qualified_name;
use crate::binder::scope::{Clause, Scope, ScopeChain, ScopeColumn, names_equal};
use crate::binder::view::{NamedView, bind_view};
use crate::binder::{Binder, ExprScope, is_mergeable};
use crate::plan::exprs::{any_expr, column_expr, free_columns, is_volatile_when_merged};
use crate::plan::logical::{IndexHint, JoinKind, LogicalPlan, LogicalSubquery};
use crate::plan::physical::PartitionPruning;
use crate::plan::schema::OutputColumn;
use crate::plan::{SubqueryKind, SubqueryTiming};

/// Maximum number of tables in one FROM clause.
const TABLES_MAX: usize = 61;

/// A bound FROM clause: the plan that produces its rows, and the names it brings into scope.
pub(crate) struct BoundFrom {
    pub plan: LogicalPlan,
    pub scope: Scope,
}

impl Binder<'_> {
    /// Binds a FROM clause as the cross join of its table references.
    pub(crate) fn bind_from(
        &mut self,
        refs: &[ast::TableRef],
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<BoundFrom> {
        let from = self.bind_list(refs, outer, &Scope::default())?;
        if from.scope.tables.len() > TABLES_MAX { Err(Error::TooManyTables) } else { Ok(from) }
    }

    /// Binds a list of table references. `left_scope` holds the columns of the tables to their left, for
    /// LATERAL references.
    fn bind_list(
        &mut self,
        refs: &[ast::TableRef],
        outer: Option<&Rc<ScopeChain>>,
        left_scope: &Scope,
    ) -> Result<BoundFrom> {
        let mut joined: Option<BoundFrom> = None;
        for table_ref in refs {
            joined = Some(match joined {
                None => self.bind_table_ref(table_ref, outer, left_scope)?,
                Some(left) => {
                    let right = self.bind_right(&left, table_ref, outer, left_scope)?;
                    join(left, right, JoinKind::Inner, Vec::new(), false)?
                }
            });
        }
        Ok(joined.unwrap_or_else(|| BoundFrom { plan: LogicalPlan::dual(), scope: Scope::default() }))
    }

    fn bind_table_ref(
        &mut self,
        table_ref: &ast::TableRef,
        outer: Option<&Rc<ScopeChain>>,
        left_scope: &Scope,
    ) -> Result<BoundFrom> {
        match table_ref {
            ast::TableRef::Table(factor) => self.bind_table(factor),
            ast::TableRef::Derived { query, alias, columns, lateral } => {
                let lateral_scope = || Rc::new(ScopeChain::new(left_scope.clone(), outer.cloned()));
                // Without LATERAL, a derived table sees the enclosing queries but not the tables in the same
                // FROM clause.
                let chain = if *lateral { Some(lateral_scope()) } else { outer.cloned() };
                let mut plan = self.bind_query(query, chain.as_ref())?;
                if is_mergeable(query) {
                    self.routines.mark_merged_query(&self.variables, &mut plan);
                }
                self.facts.describe_derived(&plan, query);
                self.recorder.pin_titles(&self.views);
                let plan = self.materialize_if_volatile(plan, alias, outer.is_some());
                derived(self.ctx.schema.name_case(), plan, alias, columns)
            }
            ast::TableRef::JsonTable(table) => {
                let lateral_scope = Rc::new(ScopeChain::new(left_scope.clone(), outer.cloned()));
                let plan = bind_json_table(self, table, &lateral_scope)?;
                derived(self.ctx.schema.name_case(), plan, &table.alias, &[])
            }
            ast::TableRef::Join(join) => self.bind_join(join, outer, left_scope),
            ast::TableRef::List(refs) => self.bind_list(refs, outer, left_scope),
        }
    }

    /// Turns a derived table into a common table expression if it must be computed completely and only once:
    /// if it assigns user variables, or if it is volatile and part of a subquery.
    fn materialize_if_volatile(&mut self, plan: LogicalPlan, alias: &str, in_subquery: bool) -> LogicalPlan {
        let assigns = self.variables.has_assignments() && any_expr(&plan, &Expr::may_assign);
        let must_run_once = assigns || (in_subquery && is_volatile_when_merged(&plan));
        if !must_run_once || !free_columns(&plan).is_empty() {
            return plan;
        }
        // MySQL computes a table of one row before all others, which `(SELECT @n := 0) init` relies on.
        let is_first = assigns && (super::subquery::is_single_row(&plan) || has_no_table(&plan));
        let read = self.ctes.read_as_cte(alias, plan);
        if is_first {
            let kind = SubqueryKind::Exists;
            let slot = self.ids.new_slot();
            let timing = SubqueryTiming::Eager;
            self.subqueries.push(LogicalSubquery { kind, plan: read.clone(), slot, timing });
        }
        read
    }

    /// Binds the right side of a join with `left`.
    fn bind_right(
        &mut self,
        left: &BoundFrom,
        right: &ast::TableRef,
        outer: Option<&Rc<ScopeChain>>,
        left_scope: &Scope,
    ) -> Result<BoundFrom> {
        if !has_lateral(right) {
            return self.bind_table_ref(right, outer, &Scope::default());
        }
        self.bind_table_ref(right, outer, &left_scope.clone().concat(left.scope.clone())?)
    }

    fn bind_table(&mut self, factor: &ast::TableFactor) -> Result<BoundFrom> {
        let alias = factor.alias.as_deref().unwrap_or(&factor.name.name);
        if factor.name.schema.is_none()
            && let Some(cte) = self.ctes.find(self.ctx, &factor.name.name)
        {
            if factor.as_of.is_some() {
                return Err(Error::not_supported("AS OF TIMESTAMP on a common table expression"));
            }
            let plan = LogicalPlan::CteRead(bind_cte_reference(self, &cte)?);
            return derived(self.ctx.schema.name_case(), plan, alias, &cte.columns);
        }
        let one_of = self.uses.privileges_to_resolve(self.mode.purpose);
        let (db, table, as_of) = match &factor.as_of {
            Some(time) => resolve_past_table(self.ctx, &factor.name, time)
                .map(|(db, table, as_of)| (db, table, Some(as_of)))?,
            None => resolve_table(self.ctx, &self.views, &self.recorder, &factor.name, one_of)
                .map(|(db, table)| (db, table, None))?,
        };
        if let Some(resolved) = self.resolved_names.get_mut() {
            let name = table.name.clone();
            resolved.record_table(factor, ast::ObjectName { schema: Some(db.clone()), name });
        }
        if let Some(view) = &table.view {
            if !factor.partitions.is_empty() {
                return Err(Error::PartitionClauseOnNonpartitioned);
            }
            index_hints(factor, &table)?;
            return bind_view(self, NamedView { db: &db, table: &table, view, alias });
        }
        let mut scan = scan_table(self, &db, &table, alias, as_of);
        let named = table.named_partitions(&factor.partitions)?;
        scan.partitions = crate::binder::bind_router(&table, self.ctx)?.map(|router| PartitionPruning {
            router,
            named,
            conditions: Vec::new(),
        });
        let exposes_row_key = factor.exposes_keys && table.primary().is_none();
        // A scan without the row key cannot be the target of a statement.
        let is_modifiable = self.mode.purpose == ScanPurpose::Modify && scan.as_of.is_none();
        if table.kind != TableKind::System && (is_modifiable || exposes_row_key) {
            add_row_key(&mut self.ids, &mut self.view_targets, &mut scan);
        }
        self.nesting
            .add_lockable(LockableTable { alias: alias.to_owned(), references: vec![scan.reference] });
        self.facts.record_unique_keys(&scan);
        self.facts.record_searchable_columns(&scan);
        scan.hints = index_hints(factor, &table)?;
        let mut scope = Scope::new(self.ctx.schema.name_case());
        // Each column that a name can refer to, with its offset and whether `*` includes it.
        let nameable = scan.schema.columns.iter().zip(&scan.offsets).filter_map(|(column, offset)| {
            let info = table.columns.get(*offset).filter(|info| info.state.is_public())?;
            let is_visible = !info.invisible && !info.hidden;
            (factor.exposes_keys || !info.hidden).then_some((*offset, column, is_visible))
        });
        let columns = nameable.clone().map(|(_, column, is_visible)| (column.clone(), is_visible));
        let row_key = scan.schema.columns.last().filter(|_| exposes_row_key).map(|key| {
            (OutputColumn { name: ast::TableFactor::ROW_KEY_COLUMN.to_owned(), ..key.clone() }, false)
        });
        scope.add_table(&db, alias, columns.chain(row_key))?;
        self.uses.track(&mut scope, scan.reference, nameable.map(|(offset, ..)| offset));
        Ok(BoundFrom { plan: LogicalPlan::Scan(scan), scope })
    }

    fn bind_join(
        &mut self,
        node: &ast::Join,
        outer: Option<&Rc<ScopeChain>>,
        left_scope: &Scope,
    ) -> Result<BoundFrom> {
        let left = self.bind_table_ref(&node.left, outer, left_scope)?;
        let right = match node.kind {
            // The preserved side of a right join cannot depend on the nullable side.
            ast::JoinKind::Right => self.bind_table_ref(&node.right, outer, left_scope)?,
            _ => self.bind_right(&left, &node.right, outer, left_scope)?,
        };
        let (kind, straight) = match node.kind {
            ast::JoinKind::Inner => (JoinKind::Inner, false),
            ast::JoinKind::Straight => (JoinKind::Inner, true),
            ast::JoinKind::Left => (JoinKind::Left, false),
            ast::JoinKind::Right => (JoinKind::Right, false),
        };
        match &node.constraint {
            ast::JoinConstraint::None => join(left, right, kind, Vec::new(), straight),
            ast::JoinConstraint::On(condition) => {
                let scope = left.scope.clone().concat(right.scope.clone())?;
                let chain = Rc::new(ScopeChain::new(scope, outer.cloned()));
                let mut names = ExprScope::new(&chain, Clause::On);
                let mut filter = Vec::new();
                for part in crate::binder::expr::conjuncts(condition) {
                    filter.push(self.bind_condition(part, &mut names)?);
                    // The conditions of an outer join cannot be pushed below an Apply on its preserved side.
                    names.in_branch = kind != JoinKind::Inner;
                }
                let applies = std::mem::take(&mut names.applies);
                guard_keys(self.ctx.eval, &mut self.subqueries, &filter)?;
                self.view_targets.record_conditions(self.mode, &self.views, &filter, &applies);
                join_with_subqueries(&mut self.ids, left, right, kind, filter, straight, applies)
            }
            ast::JoinConstraint::Using(columns) => self.join_using(left, right, kind, columns, node),
            ast::JoinConstraint::Natural => {
                let mut columns = Vec::new();
                for column in left.scope.columns.iter().filter(|c| c.visible && !c.coalesced) {
                    let name = &column.column.name;
                    let is_common =
                        |c: &&ScopeColumn| c.visible && !c.coalesced && names_equal(&c.column.name, name);
                    if right.scope.columns.iter().any(|c| is_common(&c)) {
                        columns.push(name.clone());
                    }
                }
                self.join_using(left, right, kind, &columns, node)
            }
        }
    }

    /// Binds a USING or NATURAL join: an equi-join on the named columns, which `*` lists once and first.
    fn join_using(
        &mut self,
        left: BoundFrom,
        right: BoundFrom,
        kind: JoinKind,
        names: &[String],
        node: &ast::Join,
    ) -> Result<BoundFrom> {
        let mut filter = Vec::new();
        let mut merged = Vec::new();
        let mut pairs = Vec::new();
        // The join columns are ordered as in the left table (the right table for a right join).
        let first = if kind == JoinKind::Right { &right.scope } else { &left.scope };
        let mut names = names.to_vec();
        names.sort_by_key(|name| {
            first.columns.iter().position(|column| names_equal(&column.column.name, name))
        });
        for name in &names {
            let bare = ast::ColumnName::bare(name.clone());
            let missing = || Error::bad_field(name.clone(), "from clause");
            let find = |scope: &Scope| match scope.find(&bare, Clause::On) {
                Err(Error::AmbiguousColumn { column, .. }) => {
                    Err(Error::AmbiguousColumn { column, clause: "from clause".to_owned() })
                }
                other => other?.cloned().ok_or_else(missing),
            };
            let l = find(&left.scope)?;
            let r = find(&right.scope)?;
            filter.push(self.call("=", vec![column_expr(&l), column_expr(&r)])?);
            merged.push((l.id, r.id));
            let case = self.ctx.schema.name_case();
            pairs.push((qualified_name(case, &l), qualified_name(case, &r)));
        }
        if let Some(resolved) = self.resolved_names.get_mut() {
            resolved.record_join_columns(node, pairs);
        }
        self.view_targets.record_conditions(self.mode, &self.views, &filter, &[]);
        let left_ids: Vec<_> = left.scope.columns.iter().map(|column| column.column.id).collect();
        let BoundFrom { plan, mut scope } = join(left, right, kind, filter, false)?;
        let mut first = Vec::new();
        let mut rest = Vec::new();
        for &(l, r) in &merged {
            let visible_id = if kind == JoinKind::Right { r } else { l };
            first.extend(scope.columns.iter().filter(|c| c.column.id == visible_id).cloned());
        }
        for mut column in scope.columns {
            let id = column.column.id;
            if first.iter().any(|c| c.column.id == id) {
                continue;
            }
            column.coalesced |= merged.iter().any(|&(l, r)| l == id || r == id);
            rest.push(column);
        }
        if kind == JoinKind::Right {
            // Order the columns as in the equivalent left join.
            rest.sort_by_key(|column| left_ids.contains(&column.column.id));
        }
        first.append(&mut rest);
        scope.columns = first;
        Ok(BoundFrom { plan, scope })
    }
}

/// Returns whether the table reference contains a derived table that may reference columns to its left.
fn has_lateral(table_ref: &ast::TableRef) -> bool {
    match table_ref {
        ast::TableRef::Table(_) => false,
        ast::TableRef::Derived { lateral, .. } => *lateral,
        ast::TableRef::JsonTable(_) => true,
        ast::TableRef::Join(join) => has_lateral(&join.left) || has_lateral(&join.right),
        ast::TableRef::List(refs) => refs.iter().any(has_lateral),
    }
}

/// Returns whether a plan is a SELECT without FROM.
pub(super) fn has_no_table(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Project { input, .. } | LogicalPlan::Filter { input, .. } => has_no_table(input),
        LogicalPlan::Apply(apply) => has_no_table(&apply.outer),
        LogicalPlan::Values { rows, .. } => rows.len() == 1,
        _ => false,
    }
}

/// Wraps a query as a derived table, giving its columns new names.
fn derived(case: NameCase, plan: LogicalPlan, alias: &str, names: &[String]) -> Result<BoundFrom> {
    let schema = plan.schema();
    if !names.is_empty() && names.len() != schema.len() {
        return Err(Error::DifferentColumnCounts);
    }
    let mut columns: Vec<OutputColumn> = Vec::with_capacity(schema.len());
    let mut seen = HashSet::new();
    for (i, column) in schema.columns.iter().enumerate() {
        let name = names.get(i).unwrap_or(&column.name).clone();
        if !seen.insert(name.to_lowercase()) {
            return Err(Error::DupFieldName { column: name });
        }
        columns.push(OutputColumn { name, table: alias.to_owned(), db: String::new(), ..column.clone() });
    }
    let mut scope = Scope::new(case);
    scope.add_table("", alias, columns.into_iter().map(|column| (column, true)))?;
    Ok(BoundFrom { plan, scope })
}

fn index_hints(factor: &ast::TableFactor, table: &TableInfo) -> Result<Vec<IndexHint>> {
    let mut hints = Vec::new();
    // An index that is newer than the transaction's snapshot cannot be read, but clients know it.
    let is_known = |state| matches!(state, SchemaState::Public | SchemaState::WriteReorganization);
    for hint in &factor.index_hints {
        for name in &hint.indexes {
            if table.index(name).is_none_or(|index| index.invisible || !is_known(index.state)) {
                return Err(Error::KeyDoesNotExist { key: name.clone(), table: table.name.clone() });
            }
        }
        // A hint that is only FOR ORDER BY or FOR GROUP BY does not restrict the access path.
        if matches!(hint.scope, ast::IndexHintScope::All | ast::IndexHintScope::Join) {
            hints.push(IndexHint { kind: hint.kind, indexes: hint.indexes.clone() });
        }
    }
    Ok(hints)
}
