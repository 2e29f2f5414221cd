//! The binder: resolves names, types and collations, and turns an AST into a logical plan.
//!
//! A query block is bound in MySQL's order: FROM, WHERE, the select list, GROUP BY, HAVING, ORDER BY, LIMIT.
//! Every column that a plan node produces has an id that is unique in the statement, and expressions refer to
//! columns by id. A subquery therefore refers to an outer column as it does to its own, and the optimizer can
//! move nodes freely.
//!
//! Every subquery and common table expression is bound once. `query::subquery_timing` decides when a subquery
//! runs.
//!
//! `Binder` holds the recursion over queries and expressions. Each of its fields owns one concern, such as
//! `ids::IdAllocator` or `uses::UseRecorder`. Statements (`dml`), views, windows and table definitions are
//! bound by functions that call the binder.

mod builder;
mod column_facts;
mod default;
pub mod dml;
mod expr;
pub mod generic;
pub mod hints;
mod ids;
mod json;
mod mode;
mod nesting;
mod params;
mod partition;
mod query;
mod resolved_names;
mod routines;
mod scope;
mod session_dependence;
mod types;
mod uses;
mod variable_scales;
mod variables;
mod view;

use std::rc::Rc;

use rutile_base::checkpoint::checkpoint;
use rutile_base::checkpoint::total_steps;
use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::ast;
use rutile_types::{Datum, FieldType};

use self::builder::ExprBuilder;
use self::column_facts::ColumnFacts;
use self::dml::delete::bind_delete;
use self::dml::insert::bind_insert;
use self::dml::load::bind_load;
use self::dml::update::bind_update;
use self::dml::view_targets::ViewTargets;
use self::expr::search_key::SearchRole;
use self::generic::Recorder;
use self::ids::IdAllocator;
use self::mode::BindMode;
use self::nesting::Nesting;
use self::params::Parameters;
use self::query::aggregate::Aggregates;
use self::query::bind_do;
use self::query::cte::Ctes;
use self::query::select::BoundItem;
use self::query::subqueries::Subqueries;
use self::query::subquery::PendingApply;
use self::resolved_names::NameRecorder;
use self::routines::Routines;
use self::scope::{Clause, ScopeChain};
use self::uses::UseRecorder;
use self::variable_scales::VariableScales;
use self::variables::UserVariables;
use self::view::ViewStack;
use crate::optimizer;
use crate::plan::advice::IndexAdvice;
use crate::plan::exprs::column_expr;
use crate::plan::logical::{BoundStatement, LimitClause, LogicalPlan, LogicalStatement};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};
use crate::plan::{ExplainPlan, Format, PhysicalNode, PhysicalPlan, Plan, PlanBody, PlanProperties};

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

/// Finds the indexes with which a query or a DML statement would examine far fewer rows. Raises no warnings.
///
/// # Errors
///
/// Fails if binding or optimization fails.
pub fn advise(statement: &ast::Statement, params: usize, ctx: BindContext<'_>) -> Result<IndexAdvice> {
    let earlier_warnings = ctx.eval.warnings.count();
    let advice =
        ctx.eval.interruptible(|| optimizer::advise(&bind(statement, params, ctx)?, ctx.eval, ctx.cancel));
    ctx.eval.warnings.truncate(earlier_warnings);
    advice
}

/// Returns the largest row estimate of any operator that reads stored tables, directly or through its inputs.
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
        if let Some(limit) = ctx.settings.join_rows_max
            && let PlanBody::Query(query) = &plan.body
            && !is_explained
            && largest_estimate(query) > limit as f64
        {
            return Err(Error::TooBigSelect);
        }
        return Ok(plan);
    };
    let format = explain_format(explain, ctx)?;
    let advice = match &explain.target {
        _ if format != Format::Advice => IndexAdvice::default(),
        ast::ExplainTarget::Statement(target) if !explain.analyze => advise(target, params, ctx)?,
        _ => return Err(Error::not_supported("FORMAT=ADVICE with ANALYZE or FOR CONNECTION")),
    };
    let earlier_steps = total_steps();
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
    let planning_steps = total_steps().wrapping_sub(earlier_steps);
    let target = Box::new(target);
    let uses = target.uses.clone();
    let routines = target.routines.clone();
    let properties = if explain.analyze { target.properties } else { PlanProperties::default() };
    let columns = format.columns(explain.analyze).into_iter().enumerate();
    let columns = columns.map(|(id, (title, ty))| OutputColumn::computed(id, title, ty));
    let schema = Schema::new(columns.collect());
    let analyze = explain.analyze;
    let body =
        PlanBody::Explain(ExplainPlan { analyze, format, text, target, planning_steps, advice, schema });
    let params = ctx.param_types.to_vec();
    Ok(Plan {
        body,
        rivals: None,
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
        if ctx.variable_types.is_some() {
            binder.params.record_limit_variables();
        }
        binder.variables = UserVariables::with_scales(variable_scales);
        let (body, found_rows_limit) = bind_statement(&mut binder, statement)?;
        passes += 1;
        match binder.variables.scales_for_next_pass(passes) {
            Some(scales) => variable_scales = scales,
            None => return Ok(binder.finish(body, found_rows_limit)),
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
        binder.mode.checks_grouping = false;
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
    let mut outputs: Vec<_> = columns.iter().map(|(name, ty)| binder.ids.output(name, ty.clone())).collect();
    let mut scope = scope::Scope::new(ctx.schema.name_case());
    scope.add_table("", "", outputs.iter().map(|column| (column.clone(), true)))?;
    let index = binder.ids.output("", FieldType::bigint());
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

/// Binds the conjuncts of the WHERE clause of SHOW, which refer to `columns` by position. The caller can then
/// skip building the rows that fail them. Returns `None` if the condition is invalid or cannot be evaluated
/// without a plan.
pub fn bind_filter(
    columns: &[(String, FieldType)],
    condition: &ast::Expr,
    ctx: BindContext<'_>,
) -> Option<Vec<Expr>> {
    let mut binder = Binder::new(ctx, ctx.param_types.len());
    let outputs: Vec<_> = columns.iter().map(|(name, ty)| binder.ids.output(name, ty.clone())).collect();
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

/// Binds the queries and expressions of one statement, which are mutually recursive.
///
/// Each field is the state of one concern. Code that binds no further syntax takes only the fields that it
/// needs.
pub(crate) struct Binder<'a> {
    ctx: BindContext<'a>,
    mode: BindMode<'a>,
    nesting: Nesting,
    ids: IdAllocator,
    facts: ColumnFacts,
    params: Parameters<'a>,
    variables: UserVariables,
    ctes: Ctes,
    subqueries: Subqueries,
    views: ViewStack,
    view_targets: ViewTargets,
    uses: UseRecorder,
    routines: Routines,
    recorder: Recorder<'a>,
    resolved_names: NameRecorder,
    properties: PlanProperties,
}

impl<'a> Binder<'a> {
    fn new(ctx: BindContext<'a>, params: usize) -> Self {
        Binder {
            ctx,
            mode: BindMode::new(ctx.eval),
            nesting: Nesting::default(),
            ids: IdAllocator::new(params),
            facts: ColumnFacts::new(ctx.eval),
            params: Parameters::new(ctx, params),
            variables: UserVariables::default(),
            ctes: Ctes::default(),
            subqueries: Subqueries::default(),
            views: ViewStack::default(),
            view_targets: ViewTargets::default(),
            uses: UseRecorder::default(),
            routines: Routines::default(),
            recorder: Recorder::default(),
            resolved_names: NameRecorder::default(),
            properties: PlanProperties::default(),
        }
    }

    /// Combines the statement's body with everything that was collected while it was bound.
    fn finish(self, statement: LogicalStatement, found_rows_limit: Option<LimitClause>) -> BoundStatement {
        let uses = self.uses.finish();
        let routines = self.routines.finish();
        let calls_functions = routines.iter().any(|used| used.slot.is_some());
        let fires_triggers = uses.iter().any(|used| used.writes && !used.table.triggers.is_empty());
        let mut properties = self.properties;
        properties.runs_programs = calls_functions || fires_triggers;
        properties.assigns_variables |= properties.runs_programs;
        let (next_id, next_slot) = self.ids.finish();
        let (derived_params, limit_variables) = self.params.finish();
        BoundStatement {
            statement,
            found_rows_limit,
            ctes: self.ctes.finish(),
            subqueries: self.subqueries.finish(),
            next_id,
            next_slot,
            params: self.ctx.param_types.to_vec(),
            derived_params,
            limit_variables,
            uses,
            routines,
            properties,
        }
    }

    /// Runs `bind` with other settings, and restores the current settings whether or not it succeeds.
    #[inline]
    fn with_mode<T>(&mut self, mode: BindMode<'a>, bind: impl FnOnce(&mut Self) -> T) -> T {
        let outer = std::mem::replace(&mut self.mode, mode);
        let bound = bind(self);
        self.mode = outer;
        bound
    }

    /// Returns the builder of calls whose arguments are already bound.
    fn builder(&self) -> ExprBuilder<'_> {
        self.params.builder(self.ctx.eval)
    }

    /// Runs one level of the binder's recursion, subject to KILL, the memory quota and the nesting limit.
    fn nested<T>(&mut self, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if !self.nesting.try_enter_level() {
            return Err(Error::TooDeep);
        }
        let eval = self.ctx.eval;
        let bound = eval.interruptible(|| {
            checkpoint(1);
            bind(self)
        });
        self.nesting.leave_level();
        bound
    }

    /// Returns whether the text being bound is stored in a table, a view or a program. Some checks apply only
    /// to new statements, so that a stored definition that fails them can still be used and restored.
    fn in_stored_definition(&self) -> bool {
        self.mode.in_table_definition
            || self.views.in_view()
            || self.resolved_names.is_recording()
            || self.ctx.variable_types.is_some()
            || self.params.has_variable_operands()
    }
}

/// Binds the body of a statement. Also returns its `Plan::found_rows_limit`.
fn bind_statement(
    binder: &mut Binder<'_>,
    statement: &ast::Statement,
) -> Result<(LogicalStatement, Option<LimitClause>)> {
    binder.mode.is_dml = matches!(
        statement,
        ast::Statement::Insert(_)
            | ast::Statement::Update(_)
            | ast::Statement::Delete(_)
            | ast::Statement::LoadData(_)
    );
    binder.properties.writes = binder.mode.is_dml;
    binder.properties.implicit_lock = query::locking::implicit_lock(statement, binder.ctx);
    binder.variables.find_assignments(statement);
    let mut counted_limit = None;
    let statement = match statement {
        ast::Statement::Query(query) => {
            binder.properties.accesses_files =
                matches!(query.into, Some(ast::IntoClause::Outfile { .. } | ast::IntoClause::Dumpfile(_)));
            // `sql_select_limit` does not apply in stored programs.
            let rows_max = match binder.ctx.variable_types {
                Some(_) => u64::MAX,
                None => binder.ctx.settings.select_limit_rows,
            };
            let is_limited = rows_max != u64::MAX && query.limit.is_none();
            let count = is_limited.then(|| Expr::int(rows_max as i64));
            let limit = LimitClause { count, ..LimitClause::default() };
            if query::counts_found_rows(&query.body) {
                let limit =
                    if query.limit.is_some() { binder.bind_limit(query.limit.as_ref())? } else { limit };
                counted_limit = Some(limit);
                let mut unlimited = ast::Query { limit: None, ..ast::Query::clone(query) };
                query::clear_calc_found_rows(&mut unlimited.body);
                LogicalStatement::Query(binder.bind_query(&unlimited, None)?)
            } else {
                LogicalStatement::Query(query::with_limit(binder.bind_query(query, None)?, limit))
            }
        }
        ast::Statement::Insert(insert) => LogicalStatement::Insert(bind_insert(binder, insert)?),
        ast::Statement::LoadData(load) => LogicalStatement::Insert(bind_load(binder, load)?),
        ast::Statement::Update(update) => LogicalStatement::Update(bind_update(binder, update)?),
        ast::Statement::Delete(delete) => LogicalStatement::Delete(bind_delete(binder, delete)?),
        ast::Statement::Do(exprs) => LogicalStatement::Query(bind_do(binder, exprs)?),
        other => return Err(Error::internal(format!("cannot plan statement {other:?}"))),
    };
    Ok((statement, counted_limit))
}

/// The name scope of one clause while its expressions are bound. Also collects their aggregates and
/// subqueries for the query block.
pub(crate) struct ExprScope<'s> {
    chain: &'s Rc<ScopeChain>,
    clause: Clause,
    /// The aggregate calls found so far; `None` where aggregates are not allowed.
    aggregates: Option<&'s mut Aggregates>,
    in_aggregate: bool,
    /// Whether the arguments of a window function are being bound.
    in_window: bool,
    /// The select list, for names in HAVING and ORDER BY.
    items: &'s [BoundItem],
    /// Subqueries that depend on the clause's current row.
    applies: Vec<PendingApply>,
    /// Whether the expressions are evaluated over a plan, to which `applies` can be added.
    has_input: bool,
    /// Whether the expression being bound is evaluated only under a condition.
    in_branch: bool,
    /// Whether the expression being bound is a branch of CASE or a similar function, rather than an operand
    /// of AND or OR.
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

    fn with_aggregates(mut self, aggregates: &'s mut Aggregates) -> Self {
        self.aggregates = Some(aggregates);
        self
    }

    fn with_items(mut self, items: &'s [BoundItem]) -> Self {
        self.items = items;
        self
    }
}
