//! The binder: resolves names, types and collations, and turns an AST into a logical plan.
//!
//! A query block is bound in MySQL's order: FROM, WHERE, the select list, GROUP BY, HAVING, ORDER BY, LIMIT.
//! Every column that a plan node produces has an id that is unique in the statement, and expressions refer to
//! columns by id. A subquery therefore refers to an outer column as it does to its own, and the optimizer can
//! move nodes freely.
//!
//! Every subquery and common table expression is bound once. `query::subquery_timing` decides when a subquery
//! runs.

mod default;
pub mod dml;
mod expr;
pub mod generic;
pub mod hints;
mod json;
mod metadata;
mod params;
mod partition;
mod query;
mod resolved_names;
mod scope;
mod session_dependence;
mod types;
mod uses;
mod variable_scales;
mod view;

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use rutile_auth::Privileges;
use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_expr::result_metadata::MetadataScope;
use rutile_parser::ast;
use rutile_schema::model::{ColumnInfo, TableId};
use rutile_types::{Charset, Collation, Datum, FieldType, SqlMode};

use crate::optimizer;
use crate::plan::exprs::column_expr;
use crate::plan::logical::{
    BoundStatement, LimitClause, LogicalCte, LogicalPlan, LogicalStatement, LogicalSubquery,
};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};
use crate::plan::{ExplainPlan, Format, PhysicalNode, PhysicalPlan, Plan, PlanBody, PlanProperties};
use scope::{Clause, ScopeChain};

use self::expr::search_key::SearchRole;
use self::query::{aggregate, select, subquery};
use self::variable_scales::VariableScales;
pub use crate::context::BindContext;
pub use default::{bind_all_rules, bind_defaults, bind_over_columns, bind_rules};
pub use expr::stored_function::bind_scalar;
pub use partition::{bind_router, partition_key};
pub use query::as_of::evaluate_time;
pub use session_dependence::session_dependent_columns;
pub use view::{
    ViewQuery, check_view_sources, is_mergeable, preserves_base_rows, resolve_view, view_columns,
};

/// Binds and optimizes a query, a DML statement, or an EXPLAIN of either.
///
/// # Errors
///
/// Fails if binding or optimization fails, with `UpdateWithoutKey` if `sql_safe_updates` forbids a full table
/// scan, with `TooBigSelect` if the plan exceeds `max_join_size`, or if EXPLAIN has an invalid format.
pub fn plan(statement: &ast::Statement, params: usize, ctx: BindContext<'_>) -> Result<Plan> {
    plan_statement(statement, params, ctx, false)
}

/// Returns the largest number of rows that an operator is expected to produce from stored tables.
fn largest_estimate(plan: &PhysicalPlan) -> f64 {
    match plan.inputs().into_iter().map(largest_estimate).reduce(f64::max) {
        Some(0.0) => 0.0,
        None if matches!(plan.node, PhysicalNode::MemTable(_) | PhysicalNode::Values { .. }) => 0.0,
        inputs => inputs.unwrap_or_default().max(plan.rows),
    }
}

fn plan_statement(
    statement: &ast::Statement,
    params: usize,
    ctx: BindContext<'_>,
    is_explained: bool,
) -> Result<Plan> {
    let ast::Statement::Explain(explain) = statement else {
        let plan = ctx
            .eval
            .interruptible(|| optimizer::optimize(bind(statement, params, ctx)?, ctx.eval, ctx.cancel))?;
        let reader = match &plan.body {
            PlanBody::Update(update) => Some(&update.reader),
            PlanBody::Delete(delete) => Some(&delete.reader),
            _ => None,
        };
        if ctx.settings.safe_updates && reader.is_some_and(PhysicalPlan::has_full_scan) {
            return Err(Error::UpdateWithoutKey);
        }
        if let (Some(limit), PlanBody::Query(query)) = (ctx.settings.join_rows_max, &plan.body)
            && !is_explained
            && largest_estimate(query) > limit as f64
        {
            return Err(Error::TooBigSelect);
        }
        return Ok(plan);
    };
    let format = explain_format(explain, ctx)?;
    let (text, target) = match &explain.target {
        ast::ExplainTarget::Statement(target) => {
            let text = ctx.text.get(explain.statement_offset..).unwrap_or_default();
            (String::from_utf8_lossy(text).into_owned(), plan_statement(target, params, ctx, true)?)
        }
        ast::ExplainTarget::Connection(id) => {
            let (text, plan) = ctx.environment.connection_plan(*id)?;
            (text, Plan::clone(&plan))
        }
    };
    let target = Box::new(target);
    let uses = target.uses.clone();
    let routines = target.routines.clone();
    let properties = if explain.analyze { target.properties } else { PlanProperties::default() };
    let columns = format.columns(explain.analyze).into_iter().enumerate();
    let columns = columns.map(|(id, (title, ty))| OutputColumn::computed(id, title, ty));
    let schema = Schema::new(columns.collect());
    let body = PlanBody::Explain(ExplainPlan { analyze: explain.analyze, format, text, target, schema });
    let params = ctx.param_types.to_vec();
    Ok(Plan {
        body,
        ctes: Vec::new(),
        found_rows_limit: None,
        subqueries: Vec::new(),
        params,
        derived_params: Vec::new(),
        estimates: Vec::new(),
        limit_variables: Vec::new(),
        from_binding: false,
        uses,
        routines,
        properties,
    })
}

/// Returns the format of an EXPLAIN statement.
///
/// # Errors
///
/// Fails if the format is unknown or cannot be used with ANALYZE.
pub fn explain_format(explain: &ast::Explain, ctx: BindContext<'_>) -> Result<Format> {
    let variable = |name| Ok::<_, Error>(ctx.environment.variable(None, name)?.0);
    let format = match &explain.format {
        Some(name) => name.clone(),
        None => variable("explain_format")?.as_str().unwrap_or_default().to_owned(),
    };
    Ok(match Format::parse(&format).ok_or(Error::UnknownExplainFormat { name: format })? {
        // Only version 2 of the JSON format can show execution statistics.
        Format::Json(_) if !explain.analyze => {
            Format::Json(variable("explain_json_format_version")?.as_i64().unwrap_or(1) as u8)
        }
        // The default format cannot show execution statistics.
        Format::Traditional if explain.analyze && explain.format.is_none() => Format::Row,
        Format::Traditional if explain.analyze => {
            return Err(Error::not_supported("EXPLAIN ANALYZE with TRADITIONAL format"));
        }
        format => format,
    })
}

/// Binds a query or a DML statement.
///
/// # Errors
///
/// Fails if a name cannot be resolved, a privilege is missing, or the statement is semantically invalid.
pub fn bind(statement: &ast::Statement, params: usize, ctx: BindContext<'_>) -> Result<BoundStatement> {
    let mut variable_scales = VariableScales::default();
    let mut passes = 0;
    let earlier_warnings = ctx.eval.warnings.count();
    loop {
        let mut binder = Binder::new(ctx, params);
        binder.limit_variables = ctx.variable_types.is_some().then(Vec::new);
        binder.variable_scales = variable_scales;
        let (body, found_rows_limit) = binder.bind_statement(statement)?;
        passes += 1;
        // Each pass carries a scale to one more variable. That of `@a := @a * 0.5` would never settle.
        match binder.variable_scales.for_next_pass() {
            Some(scales) if passes <= binder.assigned_variables.len() => variable_scales = scales,
            _ => return Ok(binder.finish(body, found_rows_limit)),
        }
        ctx.eval.warnings.truncate(earlier_warnings);
    }
}

/// Plans a query of a view for LOCK TABLES, which needs only the tables and routines that it uses.
///
/// # Errors
///
/// Fails if the view's query no longer binds.
pub fn plan_locked_view(view: &ast::ObjectName, ctx: BindContext<'_>) -> Result<Plan> {
    let body = ast::SetExpr::Table(view.clone());
    let query =
        ast::Query { with: None, body, order_by: Vec::new(), limit: None, locking: Vec::new(), into: None };
    ctx.eval.interruptible(|| {
        let mut binder = Binder::new(ctx, 0);
        binder.checks_grouping = false;
        let body = LogicalStatement::Query(binder.bind_query(&query, None)?);
        optimizer::optimize(binder.finish(body, None), ctx.eval, ctx.cancel)
    })
}

/// Plans a filter over constant rows, for the WHERE clause of SHOW. The plan returns the index of each row
/// that satisfies `condition`, in unspecified order.
///
/// # Errors
///
/// Fails if the condition cannot be bound or optimized.
pub fn plan_filter(
    columns: &[(String, FieldType)],
    rows: &[Vec<Datum>],
    condition: &ast::Expr,
    ctx: BindContext<'_>,
) -> Result<Plan> {
    let mut binder = Binder::new(ctx, ctx.param_types.len());
    let mut outputs: Vec<_> = columns.iter().map(|(name, ty)| binder.output(name, ty.clone())).collect();
    let mut scope = scope::Scope::new(ctx.schema.name_case());
    scope.add_table("", "", outputs.iter().map(|column| (column.clone(), true)))?;
    let index = binder.output("", FieldType::bigint());
    outputs.push(index.clone());
    let literals = |(number, row): (usize, &Vec<Datum>)| {
        let values = row.iter().zip(columns).map(|(value, (_, ty))| Expr::literal(value.clone(), ty.clone()));
        values.chain([Expr::int(number as i64)]).collect()
    };
    let values = LogicalPlan::Values {
        rows: rows.iter().enumerate().map(literals).collect(),
        schema: Schema::new(outputs),
    };
    ctx.eval.interruptible(|| {
        let input = Box::new(binder.bind_where(values, condition, &Rc::new(ScopeChain::new(scope, None)))?);
        let query = LogicalPlan::Project {
            input,
            exprs: vec![column_expr(&index)],
            schema: Schema::new(vec![index]),
        };
        let bound = binder.finish(LogicalStatement::Query(query), None);
        optimizer::optimize(bound, ctx.eval, ctx.cancel)
    })
}

/// Binds the conjuncts of the WHERE clause of SHOW, which then refer to `columns` by position, so that rows need not be
/// built if they fail. Returns `None` if the condition is invalid or cannot be evaluated without a plan.
pub fn bind_filter(
    columns: &[(String, FieldType)],
    condition: &ast::Expr,
    ctx: BindContext<'_>,
) -> Option<Vec<Expr>> {
    let mut binder = Binder::new(ctx, ctx.param_types.len());
    let outputs: Vec<_> = columns.iter().map(|(name, ty)| binder.output(name, ty.clone())).collect();
    let mut scope = scope::Scope::new(ctx.schema.name_case());
    scope.add_table("", "", outputs.iter().map(|column| (column.clone(), true))).ok()?;
    let chain = Rc::new(ScopeChain::new(scope, None));
    let mut names = ExprScope::new(&chain, Clause::Where);
    let conjuncts = ctx.eval.interruptible(|| {
        let mut conjuncts = Vec::new();
        for part in expr::conjuncts(condition) {
            conjuncts.push(binder.bind_condition(part, &mut names)?);
        }
        Ok::<_, Error>(conjuncts)
    });
    let conjuncts = conjuncts.ok()?;
    let needs_plan =
        !binder.subqueries.is_empty() || !names.applies.is_empty() || !binder.routines.is_empty();
    (!needs_plan && !binder.properties.has_side_effects()).then_some(conjuncts)
}

/// Binds an expression that cannot reference columns, such as the bound of a partition.
///
/// # Errors
///
/// Fails if the expression is invalid, references a column, contains a subquery or has a side effect.
pub fn bind_constant(expr: &ast::Expr, ctx: BindContext<'_>) -> Result<Expr> {
    let mut binder = Binder::new(ctx, 0);
    let chain = Rc::new(ScopeChain::default());
    let mut names = ExprScope::new(&chain, Clause::Values);
    let bound = binder.bind_expr(expr, &mut names)?;
    if !binder.subqueries.is_empty() {
        return Err(Error::not_supported("a subquery here"));
    }
    if binder.properties.has_side_effects() || !binder.routines.is_empty() {
        return Err(Error::not_supported("a function with side effects here"));
    }
    Ok(bound)
}

/// The state of binding one statement.
pub(crate) struct Binder<'a> {
    ctx: BindContext<'a>,
    next_id: ColumnId,
    next_slot: usize,
    subqueries: Vec<LogicalSubquery>,
    /// The common table expressions in scope.
    ctes: Vec<Rc<query::CteScope>>,
    /// The common table expressions referenced so far.
    bound_ctes: Vec<LogicalCte>,
    /// Number of recursive common table expressions bound so far.
    recursive_cte_count: usize,
    /// Keys of the tables in the statement, for functional dependencies.
    keys: Vec<aggregate::TableKeys>,
    /// The columns that `MATCH` can name.
    searchable_columns: HashMap<ColumnId, expr::full_text::SearchableColumn>,
    /// The result metadata of computed columns and subqueries.
    metadata: MetadataScope,
    /// Set while operands that consist only of parameters are being bound.
    parameter_context: Option<params::ParameterContext>,
    /// Columns that window functions compute.
    window_columns: HashSet<ColumnId>,
    param_deriver: params::ParamDeriver,
    /// Set while a generic plan is being built.
    recorder: Option<generic::Recorder<'a>>,
    /// The operands that the columns stand for, while a site of a generic plan is being bound.
    site_operands: &'a [Expr],
    /// Lower-case names of the user variables that the statement assigns. They are read per row.
    assigned_variables: HashSet<String>,
    /// Volatile values that subqueries take from an enclosing query, by the column id that stands for them.
    volatile_aliases: HashMap<ColumnId, Expr>,
    /// Types of the user variables assigned so far, by lower-case name.
    assigned_types: HashMap<String, FieldType>,
    variable_scales: VariableScales,
    /// User variables that receive LOAD DATA fields, by lower-case name.
    load_variables: HashMap<String, OutputColumn>,
    /// The table's columns by offset, when binding expressions from a table definition. The table may not be
    /// in the schema yet.
    definition_columns: &'a [ColumnInfo],
    /// Whether a default, a generated column or a CHECK constraint is being bound.
    in_table_definition: bool,
    /// The purpose for which the tables of the current FROM clause are read.
    purpose: ScanPurpose,
    /// The account needs at least one of these privileges on each table that the statement may modify.
    target_privileges: &'static [Privileges],
    is_dml: bool,
    /// Whether the ORDER BY of the next query block has no effect, so that its keys only need valid names.
    ignores_order: bool,
    /// Whether the next query block is that of an EXISTS without HAVING, whose select list need not be grouped.
    ignores_columns: bool,
    /// The columns inside ANY_VALUE, which SELECT DISTINCT may sort by.
    any_value_columns: HashSet<ColumnId>,
    /// The tables of the FROM clause being bound that a locking clause can name.
    lockable: Vec<query::locking::LockableTable>,
    /// The `lockable` tables of the query block that was completed last.
    block_tables: Vec<query::locking::LockableTable>,
    depth: usize,
    /// Number of enclosing expressions and set operations, including those outside the view being bound.
    nesting: usize,
    /// The heights of the plans in `bound_ctes`.
    cte_heights: Vec<usize>,
    /// The views being bound, outermost first.
    views: Vec<TableId>,
    /// A view that is being redefined; names do not resolve to it.
    redefined_view: Option<TableId>,
    /// The collation of literals in a view's query.
    literal_collation: Option<Collation>,
    /// The character set in which the text was sent: that of the session, or of the creator of a view or function.
    client_charset: Charset,
    /// `default_collation_for_utf8mb4`, except in the expressions of a table definition.
    utf8mb4_collation: Collation,
    /// Records name resolution results, if the caller requested them.
    resolved_names: Option<ast::ResolvedNames>,
    /// State for modifying rows through views.
    view_targets: view::ViewTargets,
    /// Accepts views whose definer does not exist; set when the result is for internal use.
    allows_missing_definer: bool,
    /// Whether ONLY_FULL_GROUP_BY applies. It does when a view is used, but not when it is defined, described or locked.
    checks_grouping: bool,
    /// The tables referenced so far, with the privileges needed on them.
    uses: uses::UseRecorder,
    /// The calls of stored functions so far.
    routines: Vec<crate::plan::RoutineUse>,
    /// The slots of the index keys that stored functions compute before the statement.
    key_slots: Vec<usize>,
    /// The values that the parameters stand for, in an expression of a stored program that has no plan.
    variable_operands: Option<Vec<Expr>>,
    /// See `Plan::limit_variables`. `None` unless a whole statement of a stored program is bound.
    limit_variables: Option<Vec<(usize, RangeInclusive<u64>)>>,
    properties: PlanProperties,
}

/// The purpose for which a table's rows are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanPurpose {
    Read,
    /// The rows will be modified, so the scan includes all columns and their keys.
    Modify,
}

/// Maximum nesting depth of queries.
const QUERY_DEPTH_MAX: usize = 64;
/// Maximum nesting depth of expressions and set operations. The parser limits each statement and each view, but
/// not their sum.
const NESTING_MAX: usize = 3000;
/// Maximum height of a query's plan. Lists of subqueries or windows become chains of nodes.
const PLAN_HEIGHT_MAX: usize = 2000;

impl<'a> Binder<'a> {
    fn new(ctx: BindContext<'a>, params: usize) -> Self {
        Binder {
            ctx,
            next_id: 0,
            next_slot: params,
            subqueries: Vec::new(),
            ctes: Vec::new(),
            bound_ctes: Vec::new(),
            recursive_cte_count: 0,
            keys: Vec::new(),
            searchable_columns: HashMap::new(),
            metadata: MetadataScope::new(ctx.eval.sql_mode.is_strict()),
            parameter_context: None,
            window_columns: HashSet::new(),
            param_deriver: params::ParamDeriver::new(if ctx.param_types.is_empty() { params } else { 0 }),
            recorder: None,
            site_operands: &[],
            assigned_variables: HashSet::new(),
            volatile_aliases: HashMap::new(),
            assigned_types: HashMap::new(),
            variable_scales: VariableScales::default(),
            load_variables: HashMap::new(),
            definition_columns: &[],
            in_table_definition: false,
            purpose: ScanPurpose::Read,
            target_privileges: &[],
            is_dml: false,
            ignores_order: false,
            ignores_columns: false,
            any_value_columns: HashSet::new(),
            lockable: Vec::new(),
            block_tables: Vec::new(),
            depth: 0,
            nesting: 0,
            cte_heights: Vec::new(),
            views: Vec::new(),
            redefined_view: None,
            literal_collation: None,
            client_charset: ctx.eval.client_charset,
            utf8mb4_collation: ctx.eval.utf8mb4_collation,
            resolved_names: None,
            view_targets: view::ViewTargets::default(),
            allows_missing_definer: false,
            checks_grouping: ctx.eval.sql_mode.contains(SqlMode::ONLY_FULL_GROUP_BY),
            uses: uses::UseRecorder::default(),
            routines: Vec::new(),
            key_slots: Vec::new(),
            variable_operands: None,
            limit_variables: None,
            properties: PlanProperties::default(),
        }
    }

    /// Binds the body of a statement. Also returns its `Plan::found_rows_limit`.
    fn bind_statement(
        &mut self,
        statement: &ast::Statement,
    ) -> Result<(LogicalStatement, Option<LimitClause>)> {
        self.is_dml = matches!(
            statement,
            ast::Statement::Insert(_)
                | ast::Statement::Update(_)
                | ast::Statement::Delete(_)
                | ast::Statement::LoadData(_)
        );
        self.properties.writes = self.is_dml;
        self.properties.implicit_lock = query::locking::implicit_lock(statement, self.ctx);
        statement.for_each_assigned_variable(&mut |name| {
            self.assigned_variables.insert(name.to_lowercase());
        });
        let mut counted_limit = None;
        let statement = match statement {
            ast::Statement::Query(query) => {
                self.properties.accesses_files = matches!(
                    query.into,
                    Some(ast::IntoClause::Outfile { .. } | ast::IntoClause::Dumpfile(_))
                );
                // `sql_select_limit` does not apply in stored programs.
                let rows_max = match self.ctx.variable_types {
                    Some(_) => u64::MAX,
                    None => self.ctx.settings.select_limit_rows,
                };
                let limit =
                    (rows_max != u64::MAX && query.limit.is_none()).then(|| Expr::int(rows_max as i64));
                let limit = LimitClause { count: limit, ..LimitClause::default() };
                if query::counts_found_rows(&query.body) {
                    let limit =
                        if query.limit.is_some() { self.bind_limit(query.limit.as_ref())? } else { limit };
                    counted_limit = Some(limit);
                    let mut unlimited = ast::Query { limit: None, ..ast::Query::clone(query) };
                    query::clear_calc_found_rows(&mut unlimited.body);
                    LogicalStatement::Query(self.bind_query(&unlimited, None)?)
                } else {
                    LogicalStatement::Query(query::with_limit(self.bind_query(query, None)?, limit))
                }
            }
            ast::Statement::Insert(insert) => LogicalStatement::Insert(self.bind_insert(insert)?),
            ast::Statement::LoadData(load) => LogicalStatement::Insert(self.bind_load(load)?),
            ast::Statement::Update(update) => LogicalStatement::Update(self.bind_update(update)?),
            ast::Statement::Delete(delete) => LogicalStatement::Delete(self.bind_delete(delete)?),
            ast::Statement::Do(exprs) => LogicalStatement::Query(self.bind_do(exprs)?),
            other => return Err(Error::internal(format!("cannot plan statement {other:?}"))),
        };
        Ok((statement, counted_limit))
    }

    /// Combines the statement's body with everything that was collected while it was bound.
    fn finish(self, statement: LogicalStatement, found_rows_limit: Option<LimitClause>) -> BoundStatement {
        let uses = self.uses.finish();
        let mut properties = self.properties;
        properties.runs_programs = self.routines.iter().any(|used| used.slot.is_some())
            || uses.iter().any(|used| used.writes && !used.table.triggers.is_empty());
        properties.assigns_variables |= properties.runs_programs;
        BoundStatement {
            statement,
            found_rows_limit,
            ctes: self.bound_ctes,
            subqueries: self.subqueries,
            next_id: self.next_id,
            next_slot: self.next_slot,
            params: self.ctx.param_types.to_vec(),
            derived_params: self.param_deriver.finish(),
            limit_variables: self.limit_variables.unwrap_or_default(),
            uses,
            routines: self.routines,
            properties,
        }
    }

    /// Runs one level of the binder's recursion, subject to KILL, the memory quota and the nesting limit.
    fn nested<T>(&mut self, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.nesting >= NESTING_MAX {
            return Err(Error::TooDeep);
        }
        let eval = self.ctx.eval;
        self.nesting += 1;
        let bound = eval.interruptible(|| {
            checkpoint(1);
            bind(self)
        });
        self.nesting -= 1;
        bound
    }

    /// Returns whether the text being bound is stored in a table, a view or a program. Checks that earlier releases
    /// did not make skip it, so that their definitions can still be used and restored.
    fn in_stored_definition(&self) -> bool {
        self.in_table_definition
            || !self.views.is_empty()
            || self.resolved_names.is_some()
            || self.ctx.variable_types.is_some()
            || self.variable_operands.is_some()
    }

    fn new_id(&mut self) -> ColumnId {
        let id = self.next_id;
        self.next_id += 1;
        id
    }

    fn new_slot(&mut self) -> usize {
        let slot = self.next_slot;
        self.next_slot += 1;
        slot
    }

    /// Creates a computed output column with a new id.
    fn output(&mut self, name: &str, ty: FieldType) -> OutputColumn {
        OutputColumn::computed(self.new_id(), name, ty)
    }
}

/// The name scope of one clause while its expressions are bound. Also collects their aggregates and
/// subqueries for the query block.
pub(crate) struct ExprScope<'s> {
    chain: &'s Rc<ScopeChain>,
    clause: Clause,
    /// The aggregate calls found so far; `None` where aggregates are not allowed.
    aggregates: Option<&'s mut aggregate::Aggregates>,
    in_aggregate: bool,
    /// Whether the arguments of a window function are being bound.
    in_window: bool,
    /// The select list, for names in HAVING and ORDER BY.
    items: &'s [select::BoundItem],
    /// Subqueries that depend on the clause's current row.
    applies: Vec<subquery::PendingApply>,
    /// Whether the expressions are evaluated over a plan, to which `applies` can be added.
    has_input: bool,
    /// Whether the expression being bound is evaluated only under a condition.
    in_branch: bool,
    /// Whether that condition is one of CASE or a similar function, rather than an operand of AND or OR.
    in_case: bool,
    /// Whether the expression being bound is part of an assigned value.
    in_assignment: bool,
    /// The place of the expression being bound in a comparison with an indexed column.
    search_role: SearchRole,
    /// Whether this is the select list or ORDER BY of a query block without GROUP BY and DISTINCT.
    is_ungrouped: bool,
    /// In UPDATE: the columns that earlier assignments have changed, so that the plan's values are outdated.
    assigned_columns: Vec<ColumnId>,
    /// In ON DUPLICATE KEY UPDATE: the id of the new row's first column, for `VALUES(c)`.
    values_row: Option<ColumnId>,
}

impl<'s> ExprScope<'s> {
    fn new(chain: &'s Rc<ScopeChain>, clause: Clause) -> Self {
        ExprScope {
            chain,
            clause,
            aggregates: None,
            in_aggregate: false,
            in_window: false,
            items: &[],
            applies: Vec::new(),
            has_input: true,
            in_branch: false,
            in_case: false,
            in_assignment: false,
            search_role: SearchRole::None,
            is_ungrouped: false,
            assigned_columns: Vec::new(),
            values_row: None,
        }
    }

    fn with_aggregates(mut self, aggregates: &'s mut aggregate::Aggregates) -> Self {
        self.aggregates = Some(aggregates);
        self
    }

    fn with_items(mut self, items: &'s [select::BoundItem]) -> Self {
        self.items = items;
        self
    }
}
