//! Binding of the FROM clause: tables, derived tables, common table expressions and joins.

use std::collections::HashSet;
use std::rc::Rc;
use std::sync::Arc;

use rutile_expr::expr::resumable::is_conditional;
use rutile_expr::{Coercibility, Expr};

use super::locking::LockableTable;
use crate::binder::generic::TableLookup;
use crate::binder::resolved_names::qualified_name;
use crate::binder::scope::{Clause, Scope, ScopeChain, names_equal};
use crate::binder::{Binder, ExprScope, ScanPurpose, is_mergeable};
use crate::plan::exprs::{
    any_expr, append_columns, column_expr, free_columns, is_volatile_when_merged, varies, with_filter,
};
use crate::plan::logical::{
    IndexHint, JoinKind, LogicalApply, LogicalJoin, LogicalPlan, LogicalScan, LogicalSubquery,
    ROW_KEY_OFFSET, SessionColumn, row_key_type,
};
use crate::plan::physical::PartitionPruning;
use crate::plan::privileges::needs_privileges;
use crate::plan::schema::{KeyFlags, OutputColumn, Schema};
use crate::plan::{ApplyKind, AsOf, SubqueryKind, SubqueryTiming};
use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_parser::{NameCase, ast};
use rutile_schema::model::{ColumnDefault, SchemaState, TableInfo, TableKind};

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
                    self.mark_merged_query(&mut plan);
                }
                self.describe_derived(&plan, query);
                self.pin_titles();
                derived(
                    self.ctx.schema.name_case(),
                    self.materialize_if_volatile(plan, alias, outer.is_some()),
                    alias,
                    columns,
                )
            }
            ast::TableRef::JsonTable(table) => {
                let lateral_scope = Rc::new(ScopeChain::new(left_scope.clone(), outer.cloned()));
                let plan = self.bind_json_table(table, &lateral_scope)?;
                derived(self.ctx.schema.name_case(), plan, &table.alias, &[])
            }
            ast::TableRef::Join(join) => self.bind_join(join, outer, left_scope),
            ast::TableRef::List(refs) => self.bind_list(refs, outer, left_scope),
        }
    }

    /// Turns a derived table into a common table expression if it must be computed completely and only once:
    /// if it assigns user variables, or if it is volatile and part of a subquery.
    fn materialize_if_volatile(&mut self, plan: LogicalPlan, alias: &str, in_subquery: bool) -> LogicalPlan {
        let assigns = !self.assigned_variables.is_empty() && any_expr(&plan, &Expr::may_assign);
        if !(assigns || (in_subquery && is_volatile_when_merged(&plan))) || !free_columns(&plan).is_empty() {
            return plan;
        }
        // MySQL computes a table of one row before all others, which `(SELECT @n := 0) init` relies on.
        let is_first = assigns && (super::subquery::is_single_row(&plan) || has_no_table(&plan));
        let read = self.read_as_cte(alias, plan);
        if is_first {
            let kind = SubqueryKind::Exists;
            let slot = self.new_slot();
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
            && let Some(cte) = self.find_cte(&factor.name.name)
        {
            if factor.as_of.is_some() {
                return Err(Error::not_supported("AS OF TIMESTAMP on a common table expression"));
            }
            let plan = LogicalPlan::CteRead(self.read_cte(&cte)?);
            return derived(self.ctx.schema.name_case(), plan, alias, &cte.columns);
        }
        let one_of = match self.purpose {
            ScanPurpose::Modify => self.target_privileges,
            ScanPurpose::Read => &[Privileges::SELECT],
        };
        let (db, table, as_of) = match &factor.as_of {
            Some(time) => self
                .resolve_past_table(&factor.name, time)
                .map(|(db, table, as_of)| (db, table, Some(as_of)))?,
            None => self.resolve_table(&factor.name, one_of).map(|(db, table)| (db, table, None))?,
        };
        if let Some(resolved) = &mut self.resolved_names {
            let name = table.name.clone();
            resolved.record_table(factor, ast::ObjectName { schema: Some(db.clone()), name });
        }
        if let Some(view) = &table.view {
            if !factor.partitions.is_empty() {
                return Err(Error::PartitionClauseOnNonpartitioned);
            }
            index_hints(factor, &table)?;
            return self.bind_view(&db, &table, view, alias);
        }
        let mut scan = self.scan_table(&db, &table, alias, as_of);
        let named = table.named_partitions(&factor.partitions)?;
        scan.partitions = crate::binder::bind_router(&table, self.ctx)?.map(|router| PartitionPruning {
            router,
            named,
            conditions: Vec::new(),
        });
        let exposes_row_key = factor.exposes_keys && table.primary().is_none();
        // A scan without the row key cannot be the target of a statement.
        let is_modifiable = self.purpose == ScanPurpose::Modify && scan.as_of.is_none();
        if table.kind != TableKind::System && (is_modifiable || exposes_row_key) {
            self.add_row_key(&mut scan);
        }
        self.lockable.push(LockableTable { alias: alias.to_owned(), references: vec![scan.reference] });
        self.record_unique_keys(&scan);
        self.record_searchable_columns(&scan);
        scan.hints = index_hints(factor, &table)?;
        let mut scope = Scope::new(self.ctx.schema.name_case());
        let scope_columns = scan.schema.columns.iter().zip(&scan.offsets).filter_map(|(column, offset)| {
            let info = table.columns.get(*offset).filter(|info| info.state.is_public())?;
            (factor.exposes_keys || !info.hidden)
                .then_some((*offset, (column, !info.invisible && !info.hidden)))
        });
        let columns = scope_columns.clone().map(|(_, (column, visible))| (column.clone(), visible));
        let row_key = scan.schema.columns.last().filter(|_| exposes_row_key).map(|key| {
            (OutputColumn { name: ast::TableFactor::ROW_KEY_COLUMN.to_owned(), ..key.clone() }, false)
        });
        scope.add_table(&db, alias, columns.chain(row_key))?;
        self.uses.track(&mut scope, scan.reference, scope_columns.map(|(offset, _)| offset));
        Ok(BoundFrom { plan: LogicalPlan::Scan(scan), scope })
    }

    /// Resolves a table name to its database name and table; fails with error 1046, 1049 or 1146. Inside a
    /// view, names never refer to temporary tables.
    ///
    /// An account that has none of the privileges in `one_of` gets error 1142 at once, so that binding errors
    /// reveal nothing about the table. This does not authorize the statement: `Plan::uses` lists what it needs.
    pub(crate) fn resolve_table(
        &self,
        name: &ast::ObjectName,
        one_of: &[Privileges],
    ) -> Result<(String, Arc<TableInfo>)> {
        let db = match &name.schema {
            Some(schema) => schema.as_str(),
            None => self.ctx.current_database()?,
        };
        let infoschema = self.ctx.schema;
        let stored = |name: &str| infoschema.name_case().stored(name);
        let in_view = !self.views.is_empty();
        let table =
            if in_view { infoschema.permanent(db, &name.name) } else { infoschema.table(db, &name.name) };
        let is_checked = !in_view && table.is_none_or(|table| needs_privileges(db, table));
        let one_of = if is_checked { one_of } else { &[] };
        if let Some(first) = one_of.first() {
            let access = self.ctx.environment.security_context();
            let table_name = stored(&name.name);
            let check = |required: &Privileges| access.check_table(*required, db, &table_name);
            if !one_of.iter().any(|required| check(required).is_ok()) {
                check(first)?;
            }
        }
        let entry = infoschema.database(db).ok_or_else(|| match name.schema {
            Some(_) => Error::BadDb { db: stored(db) },
            None => Error::NoSuchTable { db: stored(db), table: stored(&name.name) },
        })?;
        let table = table
            .filter(|table| self.redefined_view != Some(table.id))
            .ok_or_else(|| Error::NoSuchTable { db: stored(db), table: stored(&name.name) })?;
        self.record_lookup(|| TableLookup {
            db: db.to_owned(),
            name: name.name.clone(),
            is_in_view: in_view,
            privileges: one_of.to_vec(),
            resolved_db: entry.info.name.clone(),
            table: Arc::clone(table),
        });
        Ok((entry.info.name.clone(), Arc::clone(table)))
    }

    /// Creates a scan of all readable columns.
    fn scan_table(
        &mut self,
        db: &str,
        table: &Arc<TableInfo>,
        alias: &str,
        as_of: Option<Arc<AsOf>>,
    ) -> LogicalScan {
        let offsets: Vec<usize> = table.read_columns().map(|(offset, _)| offset).collect();
        let columns: Vec<OutputColumn> =
            offsets.iter().map(|&offset| self.table_column(db, table, alias, offset)).collect();
        let computed = self.indexed_generated_columns(table, &offsets, &columns);
        let may_write = self.purpose == ScanPurpose::Modify && as_of.is_none();
        let session_columns = self.session_columns(table, &offsets, &columns, may_write);
        let reference = self.uses.add(db, table);
        self.uses.set_as_of(reference, as_of.clone());
        LogicalScan {
            computed,
            session_columns,
            db: db.to_owned(),
            alias: alias.to_owned(),
            table: Arc::clone(table),
            offsets,
            schema: Schema::new(columns),
            filters: Vec::new(),
            search: None,
            lock: if as_of.is_some() { None } else { self.implicit_lock_on(table) },
            as_of,
            partitions: None,
            is_virtual: table.kind == TableKind::System,
            hints: Vec::new(),
            limit: None,
            join_method: None,
            stats: self.ctx.statistics.table_statistics(table),
            eval: Arc::clone(self.ctx.eval),
            reference,
        }
    }

    /// Binds the expressions of indexed generated columns over the columns of a scan.
    fn indexed_generated_columns(
        &mut self,
        table: &TableInfo,
        offsets: &[usize],
        columns: &[OutputColumn],
    ) -> Vec<(crate::binder::ColumnId, Expr)> {
        let in_index = |offset: usize| {
            let mut usable = table.indexes.iter().filter(|index| index.state.is_public() && !index.invisible);
            usable.any(|index| index.columns.iter().any(|part| part.offset == offset))
        };
        let mut computed = Vec::new();
        for (offset, column) in offsets.iter().zip(columns) {
            if let Some(generated) = &table.columns[*offset].generated
                && in_index(*offset)
                // An expression that no longer binds is skipped; it must not fail the query.
                && let Ok(expr) = self.bind_default(&generated.expr, columns.iter().cloned())
            {
                computed.push((column.id, expr));
            }
        }
        computed
    }

    /// Binds the virtual columns that depend on the session over the columns of a scan.
    fn session_columns(
        &mut self,
        table: &TableInfo,
        offsets: &[usize],
        columns: &[OutputColumn],
        may_write: bool,
    ) -> Vec<SessionColumn> {
        let mut dependent: Vec<SessionColumn> = Vec::new();
        for (offset, column) in offsets.iter().zip(columns) {
            let info = &table.columns[*offset];
            let Some(generated) = info.generated.as_ref().filter(|_| info.is_virtual() && !info.hidden)
            else {
                continue;
            };
            let is_key =
                table.indexes.iter().any(|index| index.columns.iter().any(|part| part.offset == *offset))
                    || crate::binder::bind_router(table, self.ctx)
                        .is_ok_and(|router| router.is_some_and(|router| router.offsets().contains(offset)));
            // A write needs the stored value to find the row's partition and index entries.
            if is_key && may_write {
                continue;
            }
            let Ok(mut expr) = self.bind_default(&generated.expr, columns.iter().cloned()) else { continue };
            for earlier in &dependent {
                crate::plan::exprs::substitute_column(&mut expr, earlier.id, &earlier.expr);
            }
            let expr = rutile_expr::registry::cast(expr, info.ty.clone());
            if crate::plan::exprs::depends_on_session(&expr) {
                dependent.push(SessionColumn { id: column.id, expr, is_key });
            }
        }
        dependent
    }

    /// Adds the row key and the non-public columns to a scan, so that it returns complete rows.
    fn add_row_key(&mut self, scan: &mut LogicalScan) {
        let table = Arc::clone(&scan.table);
        let mut columns = scan.schema.columns.clone();
        for offset in (0..table.columns.len()).filter(|offset| !table.columns[*offset].state.is_public()) {
            scan.offsets.insert(offset, offset);
            columns.insert(offset, self.table_column(&scan.db, &table, &scan.alias, offset));
        }
        scan.offsets.push(ROW_KEY_OFFSET);
        let key = self.new_id();
        self.view_targets.keys.push(key);
        columns.push(OutputColumn::computed(key, "", row_key_type()));
        scan.schema = Schema::new(columns);
    }

    /// Records the unique keys of a scan for functional dependency analysis.
    fn record_unique_keys(&mut self, scan: &LogicalScan) {
        let column = |offset: usize| {
            let position = scan.offsets.iter().position(|o| *o == offset)?;
            Some(scan.schema.columns[position].id)
        };
        let table = &scan.table;
        let unique = table.indexes.iter().filter(|index| index.unique && index.state.is_public());
        let not_null_keys = unique.filter(|index| {
            let mut columns = index.columns.iter();
            columns.all(|c| c.prefix.is_none() && table.columns[c.offset].ty.not_null)
        });
        let keys = not_null_keys
            .filter_map(|index| index.columns.iter().map(|c| column(c.offset)).collect())
            .collect();
        self.keys.push(super::aggregate::TableKeys { keys, columns: scan.schema.ids().collect() });
    }

    fn table_column(&mut self, db: &str, table: &TableInfo, alias: &str, offset: usize) -> OutputColumn {
        let column = &table.columns[offset];
        OutputColumn {
            id: self.new_id(),
            name: column.label().to_owned(),
            table: alias.to_owned(),
            db: db.to_owned(),
            org_table: table.name.clone(),
            org_name: column.name.clone(),
            ty: column.ty.clone(),
            coercibility: Coercibility::Implicit,
            key: key_flags(table, offset),
            metadata: None,
        }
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
                self.guard_keys(&filter)?;
                self.record_view_conditions(&filter, &applies);
                self.join_with_subqueries(left, right, kind, filter, straight, applies)
            }
            ast::JoinConstraint::Using(columns) => self.join_using(left, right, kind, columns, node),
            ast::JoinConstraint::Natural => {
                let mut columns = Vec::new();
                for column in left.scope.columns.iter().filter(|c| c.visible && !c.coalesced) {
                    let name = &column.column.name;
                    let is_common = |c: &&crate::binder::scope::ScopeColumn| {
                        c.visible && !c.coalesced && names_equal(&c.column.name, name)
                    };
                    if right.scope.columns.iter().any(|c| is_common(&c)) {
                        columns.push(name.clone());
                    }
                }
                self.join_using(left, right, kind, &columns, node)
            }
        }
    }

    /// Binds a join whose condition has correlated subqueries. Each is evaluated on the side that provides
    /// all of its columns, if there is one.
    fn join_with_subqueries(
        &mut self,
        mut left: BoundFrom,
        mut right: BoundFrom,
        kind: JoinKind,
        filter: Vec<Expr>,
        straight: bool,
        applies: Vec<super::subquery::PendingApply>,
    ) -> Result<BoundFrom> {
        let mut above = Vec::new();
        for apply in applies {
            let needed: Vec<usize> =
                crate::plan::exprs::free_columns(&apply.plan).iter().flat_map(Expr::columns).collect();
            let count_in =
                |from: &BoundFrom| needed.iter().filter(|id| from.plan.schema().contains(**id)).count();
            match (count_in(&left), count_in(&right)) {
                (_, 0) => left.plan = self.apply(left.plan, apply)?,
                (0, _) => right.plan = self.apply(right.plan, apply)?,
                _ if kind == JoinKind::Inner => above.push(apply),
                // The nullable side then depends on the preserved side, like a LATERAL table.
                _ if kind == JoinKind::Right => left.plan = self.apply(left.plan, apply)?,
                _ => right.plan = self.apply(right.plan, apply)?,
            }
        }
        let computed: Vec<usize> = above.iter().map(|apply| apply.output.id).collect();
        let (conditions, mut after): (Vec<_>, Vec<_>) =
            filter.into_iter().partition(|part| part.columns().iter().all(|id| !computed.contains(id)));
        let mut on: Vec<Expr> = Vec::with_capacity(conditions.len());
        for mut condition in conditions {
            if self.hoist_subquery_calls(&mut condition, [&mut left.plan, &mut right.plan], &on) {
                on.push(condition);
                continue;
            }
            let nullable_side = match kind {
                JoinKind::Left => &mut right.plan,
                JoinKind::Right => &mut left.plan,
                _ => {
                    after.push(condition);
                    continue;
                }
            };
            let input = std::mem::replace(nullable_side, LogicalPlan::dual());
            *nullable_side = with_filter(input, vec![condition]);
        }
        let mut joined = join(left, right, kind, on, straight)?;
        for apply in above {
            joined.plan = self.apply(joined.plan, apply)?;
        }
        joined.plan = with_filter(joined.plan, after);
        Ok(joined)
    }

    /// Moves the parts of a join condition that call subqueries to the sides of the join, because joins cannot
    /// call them. A part is computed only for rows that satisfy the `preceding` conditions on its side.
    /// Returns false if a call or its guard needs both sides.
    fn hoist_subquery_calls(
        &mut self,
        expr: &mut Expr,
        [left, right]: [&mut LogicalPlan; 2],
        preceding: &[Expr],
    ) -> bool {
        if !expr.runs_subquery() {
            return true;
        }
        let columns = expr.columns();
        let reads = |side: &LogicalPlan| columns.iter().any(|id| side.schema().contains(*id));
        let side = match (reads(left), reads(right), &mut *expr) {
            (true, true, Expr::Call(call)) => {
                return call.subquery_slot().is_none()
                    && !is_conditional(call.func.name)
                    && call
                        .args
                        .iter_mut()
                        .all(|arg| self.hoist_subquery_calls(arg, [&mut *left, &mut *right], preceding));
            }
            (_, true, _) => right,
            (_, false, _) => left,
        };
        let column = self.output("", expr.field_type().clone().with_not_null(false));
        let mut value = std::mem::replace(expr, column_expr(&column));
        let is_guard = |condition: &&Expr| {
            !varies(condition) && condition.columns().iter().all(|id| side.schema().contains(*id))
        };
        for guard in preceding.iter().filter(is_guard).rev() {
            value = rutile_expr::func::control::guarded(guard.clone(), value);
        }
        *side = append_columns(std::mem::replace(side, LogicalPlan::dual()), vec![(value, column)]);
        true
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
        if let Some(resolved) = &mut self.resolved_names {
            resolved.record_join_columns(node, pairs);
        }
        self.record_view_conditions(&filter, &[]);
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

/// Joins two bound sides; the columns of an outer join's inner side become nullable.
fn join(
    left: BoundFrom,
    right: BoundFrom,
    kind: JoinKind,
    filter: Vec<Expr>,
    straight: bool,
) -> Result<BoundFrom> {
    let mut columns = left.plan.schema().columns.clone();
    let split = columns.len();
    columns.extend(right.plan.schema().columns.iter().cloned());
    let mut scope = left.scope;
    let scope_split = scope.columns.len();
    scope = scope.concat(right.scope)?;
    let (schema_part, scope_part) = match kind {
        JoinKind::Left => (split..columns.len(), scope_split..scope.columns.len()),
        JoinKind::Right => (0..split, 0..scope_split),
        _ => (0..0, 0..0),
    };
    columns[schema_part].iter_mut().for_each(|column| column.ty.not_null = false);
    scope.columns[scope_part].iter_mut().for_each(|column| column.column.ty.not_null = false);
    let schema = Schema::new(columns);
    let left = left.plan;
    let right = right.plan;
    let references = |plan: &LogicalPlan, other: &LogicalPlan| {
        free_columns(plan).iter().flat_map(Expr::columns).any(|id| other.schema().contains(id))
    };
    let is_lateral = match kind {
        JoinKind::Right => references(&left, &right),
        _ => references(&right, &left),
    };
    if is_lateral {
        let (outer, inner) = if kind == JoinKind::Right { (right, left) } else { (left, right) };
        let outer = Box::new(outer);
        let inner = Box::new(with_filter(inner, filter));
        let kind = ApplyKind::Rows { optional: kind != JoinKind::Inner };
        let plan = LogicalPlan::Apply(LogicalApply { outer, inner, kind, bindings: Vec::new(), schema });
        return Ok(BoundFrom { plan, scope });
    }
    let left = Box::new(left);
    let right = Box::new(right);
    Ok(BoundFrom {
        plan: LogicalPlan::Join(LogicalJoin { kind, left, right, filter, schema, straight }),
        scope,
    })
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

/// Returns a column's key flags for the wire protocol. MySQL sets the unique and multiple-key flags only on
/// the first column of an index.
fn key_flags(table: &TableInfo, offset: usize) -> KeyFlags {
    let column = &table.columns[offset];
    let mut flags = KeyFlags {
        auto_increment: column.auto_increment,
        no_default: column.ty.not_null && column.default == ColumnDefault::None && !column.auto_increment,
        on_update_now: column.on_update_now,
        ..KeyFlags::default()
    };
    for index in table.indexes.iter().filter(|index| index.state.is_public()) {
        if index.primary {
            flags.primary |= index.columns.iter().any(|c| c.offset == offset);
        } else if index.columns.first().is_some_and(|c| c.offset == offset) {
            flags.unique |= index.unique && index.columns.len() == 1;
            flags.multiple |= !index.unique || index.columns.len() > 1;
        }
    }
    flags
}
