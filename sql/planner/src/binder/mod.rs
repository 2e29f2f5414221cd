//! Names, types and collations: syntax tree to logical plan.
//!
//! A query block is bound in MySQL's order: FROM, WHERE, the select list, GROUP BY, HAVING, ORDER BY, LIMIT. Every column a node
//! computes has an id unique in the statement, and expressions refer to ids, so that a subquery refers to an outer column like to
//! its own, and the optimizer moves nodes freely. Every subquery and every common table expression is bound once. A subquery that
//! depends on nothing outside is run once, before the statement ([`crate::plan::SubqueryPlan`]); the others are Applies, of which the
//! optimizer makes joins.

mod default;
pub mod dml;
mod expr;
pub mod hints;
mod json;
mod meaning;
mod partition;
mod query;
mod scope;
mod types;
mod uses;
mod view;

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;

use rutile_expr::Expr;
use rutile_expr::types::{Collation, FieldType};

use crate::context::StatementContext;
use crate::optimizer;
use crate::plan::logical::{Bound, LimitClause, LogicalCte, LogicalPlan, LogicalStatement, LogicalSubquery};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};
use crate::plan::{Definer, ExplainPlan, Format, PhysicalPlan, Plan, PlanBody, TableUse};
use rutile_catalog::model::{ColumnInfo, TableId, TableInfo};
use rutile_catalog::privilege::{Access, AccountName, Privileges};
use rutile_error::{Error, Result};
use rutile_parser::ast;
use scope::{Clause, ScopeChain};

pub use self::dml::insert::load_target;
use self::query::aggregate;
use self::query::select;
use self::query::subquery;
pub use default::{bind_defaults, bind_load, bind_over_columns, bind_rules};
pub use partition::{bind_router, partition_key};
pub use view::{ViewQuery, is_mergeable, resolve_view, shows_rows, view_columns};

/// What names and literals are bound against.
#[derive(Clone, Copy)]
pub struct BindContext<'a> {
    pub statement: &'a StatementContext,
    /// Types of the parameters' values; empty while a statement is only prepared.
    pub param_types: &'a [FieldType],
}

/// The types of an execution's parameter values: what a client binds decides, not the place where it is used.
pub fn param_types(eval: &rutile_expr::EvalContext) -> Vec<FieldType> {
    use rutile_expr::types::field_type::LENGTH_UNSPECIFIED;
    use rutile_expr::types::{Datum, MysqlType};
    let ty = |value: &Datum| match value {
        Datum::Null => FieldType::null(),
        Datum::Int(_) => FieldType::bigint(),
        Datum::UInt(_) => FieldType::bigint_unsigned(),
        Datum::Double(_) => FieldType::double(),
        Datum::Decimal(value) => FieldType::decimal(value.precision(), value.scale()),
        Datum::String(_) => FieldType::varchar(LENGTH_UNSPECIFIED, eval.connection_collation),
        Datum::Bytes(_) => FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Binary),
        Datum::Time(_) => FieldType::new(MysqlType::DateTime).with_decimals(6),
        Datum::Duration(_) => FieldType::time(6),
    };
    eval.params.iter().map(ty).collect()
}

/// The plan of a statement that has one: queries, statements that change rows, EXPLAIN of them.
pub fn plan(statement: &ast::Statement, params: usize, ctx: BindContext<'_>) -> Result<Plan> {
    let ast::Statement::Explain(explain) = statement else {
        let bound = bind(statement, params, ctx)?;
        let plan = optimizer::optimize(bound, &ctx.statement.eval, &ctx.statement.cancel)?;
        let reader = match &plan.body {
            PlanBody::Update(update) => Some(&update.reader),
            PlanBody::Delete(delete) => Some(&delete.reader),
            _ => None,
        };
        if ctx.statement.settings.plan.safe_updates && reader.is_some_and(PhysicalPlan::reads_whole_table) {
            return Err(Error::UpdateWithoutKey);
        }
        return Ok(plan);
    };
    let variable = |name| Ok::<_, Error>(ctx.statement.environment.variable(None, name)?.0);
    let format = match &explain.format {
        Some(name) => name.clone(),
        None => variable("explain_format")?.as_str().unwrap_or_default().to_owned(),
    };
    let format = match Format::parse(&format).ok_or(Error::UnknownExplainFormat { name: format })? {
        // Its documents tell of runs in the second version only.
        Format::Json(_) if !explain.analyze => {
            Format::Json(variable("explain_json_format_version")?.as_i64().unwrap_or(1) as u8)
        }
        Format::Traditional if explain.analyze => {
            return Err(Error::not_supported("EXPLAIN ANALYZE with TRADITIONAL format"));
        }
        format => format,
    };
    let (text, target) = match &explain.target {
        ast::ExplainTarget::Statement(target) => {
            let text = ctx.statement.text.get(explain.at..).unwrap_or_default();
            (String::from_utf8_lossy(text).into_owned(), plan(target, params, ctx)?)
        }
        ast::ExplainTarget::Connection(id) => {
            let (text, plan) = ctx.statement.environment.plan_of(*id)?;
            (text, Plan::clone(&plan))
        }
    };
    let target = Box::new(target);
    let uses = target.uses.clone();
    // A plan tells of the tables behind a view: they must be the account's own to see.
    let access = ctx.statement.environment.access();
    let hidden = |used: &TableUse| !access.has_some(Privileges::SELECT, &used.db, &used.table.name);
    if uses.iter().any(|used| used.definer.is_some() && hidden(used)) {
        return Err(Error::ViewNoExplain);
    }
    let cell = || {
        FieldType::varchar(
            rutile_expr::types::field_type::LENGTH_UNSPECIFIED,
            rutile_expr::types::Collation::DEFAULT,
        )
    };
    let columns = format
        .titles(explain.analyze)
        .iter()
        .enumerate()
        .map(|(id, title)| OutputColumn::computed(id, *title, cell()));
    let schema = Schema::new(columns.collect());
    let body = PlanBody::Explain(ExplainPlan { analyze: explain.analyze, format, text, target, schema });
    let params = ctx.param_types.to_vec();
    Ok(Plan {
        body,
        ctes: Vec::new(),
        counted_limit: None,
        subqueries: Vec::new(),
        params,
        cacheable: false,
        bound: false,
        uses,
        locks: false,
    })
}

/// Binds a query or a statement that changes rows.
pub fn bind(statement: &ast::Statement, params: usize, ctx: BindContext<'_>) -> Result<Bound> {
    let mut binder = Binder::new(ctx, params);
    binder.changes_rows = matches!(
        statement,
        ast::Statement::Insert(_) | ast::Statement::Update(_) | ast::Statement::Delete(_)
    );
    let mut counted_limit = None;
    let statement = match statement {
        ast::Statement::Query(query) => {
            let rows_max = ctx.statement.settings.plan.select_limit_rows;
            let limit = (rows_max != u64::MAX && query.limit.is_none()).then(|| Expr::int(rows_max as i64));
            let limit = LimitClause { offset: None, count: limit };
            if query::counts_found_rows(&query.body) {
                let limit =
                    if query.limit.is_some() { binder.bind_limit(query.limit.as_ref())? } else { limit };
                counted_limit = Some(limit);
                binder.cacheable = false;
                let mut whole = ast::Query { limit: None, ..ast::Query::clone(query) };
                query::take_found_rows(&mut whole.body);
                LogicalStatement::Query(binder.bind_query(&whole, None)?)
            } else {
                LogicalStatement::Query(query::limited(binder.bind_query(query, None)?, limit))
            }
        }
        ast::Statement::Insert(insert) => LogicalStatement::Insert(binder.bind_insert(insert)?),
        ast::Statement::Update(update) => LogicalStatement::Update(binder.bind_update(update)?),
        ast::Statement::Delete(delete) => LogicalStatement::Delete(binder.bind_delete(delete)?),
        ast::Statement::Do(exprs) => LogicalStatement::Query(binder.bind_do(exprs)?),
        other => return Err(Error::internal(format!("no plan for {other:?}"))),
    };
    let params = ctx.param_types.to_vec();
    let param_embedded = ctx.statement.eval.param_embedded.load(std::sync::atomic::Ordering::Relaxed);
    let mut bound = Bound {
        statement,
        counted_limit,
        ctes: binder.bound_ctes,
        subqueries: binder.subqueries,
        next_id: binder.next_id,
        next_slot: binder.next_slot,
        params,
        cacheable: binder.cacheable && !param_embedded,
        uses: Vec::new(),
    };
    bound.uses = uses::of(&bound, binder.view_uses);
    Ok(bound)
}

/// Binds an expression that sees no column: the value of SET, of a DEFAULT, of a LIMIT.
pub fn bind_constant(expr: &ast::Expr, ctx: BindContext<'_>) -> Result<Expr> {
    let mut binder = Binder::new(ctx, 0);
    let chain = Rc::new(ScopeChain::default());
    let mut names = ExprScope::new(&chain, Clause::Values);
    let bound = binder.bind_expr(expr, &mut names)?;
    if !binder.subqueries.is_empty() {
        return Err(Error::not_supported("a subquery here"));
    }
    Ok(bound)
}

/// Binds an expression over the columns of one table: `Expr::Column(offset)`. For generated columns and checks.
pub fn bind_over_table(
    expr: &ast::Expr,
    db: &str,
    table: &Arc<TableInfo>,
    ctx: BindContext<'_>,
) -> Result<Expr> {
    let mut binder = Binder::new(ctx, 0);
    let scan = binder.scan_table(db, table, &table.name);
    let mut scope = scope::Scope::default();
    scope.add_table(db, &table.name, scan.schema.columns.iter().cloned().map(|column| (column, true)))?;
    let chain = Rc::new(ScopeChain::new(scope, None));
    binder.bind_expr(expr, &mut ExprScope::new(&chain, Clause::FieldList))
}

/// The state of binding one statement.
pub(crate) struct Binder<'a> {
    ctx: BindContext<'a>,
    next_id: ColumnId,
    next_slot: usize,
    subqueries: Vec<LogicalSubquery>,
    /// The common table expressions that names can mean here.
    ctes: Vec<Rc<query::CteScope>>,
    /// Those that were read so far.
    bound_ctes: Vec<LogicalCte>,
    /// Recursive ones so far.
    recursions: usize,
    /// Keys of the tables in the statement, for functional dependencies.
    keys: Vec<aggregate::TableKeys>,
    /// Columns that window functions compute.
    windowed: HashSet<ColumnId>,
    cacheable: bool,
    /// The block being bound assigns user variables: reading one gives its value as of that row.
    assigning: bool,
    /// Types of the variables assigned so far, by name in lower case.
    assigned: HashMap<String, FieldType>,
    /// Variables that LOAD DATA reads fields into, by name in lower case.
    fields: HashMap<String, OutputColumn>,
    /// Where the expressions are a table's own: its columns by offset. No schema may have that table yet.
    own_columns: &'a [ColumnInfo],
    /// What the tables of the FROM clause being bound are read for.
    purpose: Purpose,
    /// One of these the account must be allowed on tables whose rows may be changed.
    asked: &'static [Privileges],
    /// The statement changes rows: whatever it reads is current.
    changes_rows: bool,
    depth: usize,
    /// The views being bound, from the outermost.
    views: Vec<TableId>,
    /// A view that is being made again: no name means it.
    absent: Option<TableId>,
    /// The collation of literals in a view's query.
    literals: Option<Collation>,
    /// Where somebody wants to know what the names mean.
    meanings: Option<ast::Meanings>,
    /// What the statement changes through views.
    changes: view::Changes,
    /// In whose name the view being bound reads.
    definer: Option<Definer>,
    /// What it finds is not for the session's account: nobody's privileges are asked.
    trusted: bool,
    /// What is done with views, and the columns that they show.
    view_uses: Vec<(TableUse, Vec<ColumnId>)>,
}

/// What the rows of a table are read for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Read,
    /// To be locked: with their keys.
    Lock,
    /// To be changed: whole, with their keys.
    Change,
}

/// How deep queries may nest.
const QUERY_DEPTH_MAX: usize = 61;

impl<'a> Binder<'a> {
    fn new(ctx: BindContext<'a>, params: usize) -> Self {
        Binder {
            ctx,
            next_id: 0,
            next_slot: params,
            subqueries: Vec::new(),
            ctes: Vec::new(),
            bound_ctes: Vec::new(),
            recursions: 0,
            keys: Vec::new(),
            windowed: HashSet::new(),
            cacheable: true,
            assigning: false,
            assigned: HashMap::new(),
            fields: HashMap::new(),
            own_columns: &[],
            purpose: Purpose::Read,
            asked: &[],
            changes_rows: false,
            depth: 0,
            views: Vec::new(),
            absent: None,
            literals: None,
            meanings: None,
            changes: view::Changes::default(),
            definer: None,
            trusted: false,
            view_uses: Vec::new(),
        }
    }

    /// What may be done where the binder is: by the session's account, or by whoever made the view being bound.
    fn access(&self) -> Arc<Access> {
        match &self.definer {
            _ if self.trusted => Arc::new(Access::everything()),
            None => self.ctx.statement.environment.access(),
            Some(definer) => {
                let accounts = self.ctx.statement.schema.accounts();
                let name = AccountName::new(&definer.0, &definer.1);
                let name = accounts.speaker(&name).map_or(name, |account| account.name.clone());
                Arc::new(accounts.access_of(&name))
            }
        }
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

    /// A computed output column.
    fn output(&mut self, name: &str, ty: FieldType) -> OutputColumn {
        OutputColumn::computed(self.new_id(), name, ty)
    }
}

/// What the names of one clause mean while its expressions are bound, and what binding them asks of the query block.
pub(crate) struct ExprScope<'s> {
    chain: &'s Rc<ScopeChain>,
    clause: Clause,
    /// Aggregate calls met; `None` where they are an error.
    aggregates: Option<&'s mut aggregate::Aggregates>,
    in_aggregate: bool,
    /// Among the arguments of a window function.
    in_window: bool,
    /// The select list, for names in HAVING and ORDER BY.
    items: &'s [select::Item],
    /// Subqueries that need the clause's row.
    applies: Vec<subquery::PendingApply>,
    /// The expressions are evaluated for one row.
    once: bool,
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
            once: false,
            values_row: None,
        }
    }

    fn with_aggregates(mut self, aggregates: &'s mut aggregate::Aggregates) -> Self {
        self.aggregates = Some(aggregates);
        self
    }

    fn with_items(mut self, items: &'s [select::Item]) -> Self {
        self.items = items;
        self
    }

    /// For places where a subquery depending on the row has nowhere to run.
    fn reject_applies(self, place: &str) -> Result<()> {
        if self.applies.is_empty() { Ok(()) } else { Err(Error::not_supported(place)) }
    }
}

/// A reference to a column.
fn column_expr(column: &OutputColumn) -> Expr {
    Expr::column(column.id, &column.name, column.ty.clone())
}

/// Puts a filter on a plan, unless there is nothing to filter by.
fn filtered(plan: LogicalPlan, predicates: Vec<Expr>) -> LogicalPlan {
    if predicates.is_empty() { plan } else { LogicalPlan::Filter { input: Box::new(plan), predicates } }
}
