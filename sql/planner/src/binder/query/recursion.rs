//! Binding of WITH RECURSIVE: seed query blocks produce the initial rows, and recursive blocks derive new
//! rows from them.
//!
//! The blocks are bound in order, which reveals the ones that reference the CTE. The CTE's columns are those
//! of the blocks before the first recursive one. MySQL's restrictions on recursive blocks guarantee that each
//! new row can be processed independently.

use std::cell::RefCell;
use std::rc::Rc;

use rutile_error::{Error, Result};
use rutile_expr::result_metadata::Metadata;
use rutile_parser::ast;

use super::cte::CteScope;
use super::set_operation::{build_union, common_types};
use super::with_limit;
use crate::binder::Binder;
use crate::binder::column_facts::ColumnFacts;
use crate::binder::ids::IdAllocator;
use crate::binder::nesting::Nesting;
use crate::binder::scope::ScopeChain;
use crate::plan::exprs::{children, column_expr};
use crate::plan::logical::{CteRows, JoinKind, LogicalCteRead, LogicalPlan, LogicalRecursion};
use crate::plan::schema::{Schema, SchemaRef};

/// Estimated number of new rows per iteration.
const NEW_ROWS_ESTIMATE: f64 = 10.0;

/// State for resolving a common table expression's references to itself.
#[derive(Debug, Default)]
pub(crate) struct RecursionState {
    /// Whether the CTE's blocks are being bound.
    open: bool,
    number: usize,
    /// The CTE's columns, once a seed block has been bound.
    columns: Option<SchemaRef>,
    /// The nesting depth at which a self-reference is allowed; it must not be in a subquery.
    depth: usize,
    is_read: bool,
    is_union: bool,
}

/// One operand of a UNION.
struct UnionBranch<'q> {
    /// Whether this operand is combined with the preceding operands by UNION DISTINCT.
    distinct: bool,
    body: &'q ast::SetExpr,
}

impl CteScope {
    /// Returns whether the CTE's own blocks are being bound.
    pub(crate) fn is_open(&self) -> bool {
        self.recursion.as_ref().is_some_and(|state| state.borrow().open)
    }
}

/// Binds a common table expression that may reference itself.
pub(super) fn bind_recursive(
    binder: &mut Binder<'_>,
    cte: &CteScope,
    query: &ast::Query,
    outer: Option<&Rc<ScopeChain>>,
) -> Result<LogicalPlan> {
    let Some(state) = &cte.recursion else { return binder.bind_query(query, outer) };
    let number = binder.ctes.new_recursion_number();
    *state.borrow_mut() = RecursionState { open: true, number, ..RecursionState::default() };
    let plan = binder.with_query_scope(query, outer, &|binder| bind_blocks(binder, cte, state, query, outer));
    state.borrow_mut().open = false;
    plan
}

fn bind_blocks(
    binder: &mut Binder<'_>,
    cte: &CteScope,
    state: &RefCell<RecursionState>,
    query: &ast::Query,
    outer: Option<&Rc<ScopeChain>>,
) -> Result<LogicalPlan> {
    let mut blocks = Vec::new();
    collect_blocks(&query.body, false, &mut blocks);
    state.borrow_mut().is_union = blocks.len() > 1;
    if blocks.len() == 1 {
        return binder.bind_body(query, outer);
    }
    let mut seed = None;
    let mut steps = Vec::new();
    let mut distinct = false;
    for UnionBranch { distinct: joined_distinct, body } in blocks {
        {
            let mut self_reference = state.borrow_mut();
            self_reference.columns = seed.as_ref().map(|seed: &LogicalPlan| seed.schema().clone());
            self_reference.depth =
                binder.nesting.query_depth() + usize::from(matches!(body, ast::SetExpr::Query(_)));
            self_reference.is_read = false;
        }
        let plan = binder.bind_set_expr(body, outer)?;
        let is_step = state.borrow().is_read;
        if is_step {
            check_step(&cte.name, state.borrow().number, body, &plan)?;
            if distinct && !joined_distinct {
                return Err(Error::not_supported(
                    "recursive query blocks with UNION DISTINCT then UNION ALL, in recursive Common Table Expression",
                ));
            }
            distinct = joined_distinct;
            steps.push(plan);
        } else if !steps.is_empty() {
            return Err(Error::RecursionWithoutSeed { name: cte.name.clone() });
        } else {
            seed = Some(match seed {
                None => plan,
                Some(previous) => {
                    let types = common_types(binder.ctx.eval, &[&previous, &plan])?;
                    build_union(&mut binder.ids, &mut binder.facts, !joined_distinct, previous, plan, &types)?
                }
            });
        }
    }
    let seed = seed.ok_or_else(|| Error::RecursionWithoutSeed { name: cte.name.clone() })?;
    let limit = binder.bind_limit(query.limit.as_ref())?;
    if steps.is_empty() {
        return binder.order_and_limit(seed, &query.order_by, limit, outer);
    }
    if !query.order_by.is_empty() {
        return Err(Error::not_supported("ORDER BY over UNION in recursive Common Table Expression"));
    }
    if steps.iter().any(|step| step.schema().len() != seed.schema().len()) {
        return Err(Error::WrongNumberOfColumns);
    }
    let schema = recursive_cte_schema(&mut binder.ids, &mut binder.facts, cte, seed.schema());
    let number = state.borrow().number;
    let seed = Box::new(seed);
    let recursion = LogicalRecursion { number, seed, steps, distinct, limit: limit.clone(), schema };
    Ok(with_limit(LogicalPlan::Recursion(recursion), limit))
}

/// Returns the columns of a recursive CTE, with the types in which its rows are stored. All are nullable,
/// because recursive blocks may produce NULL.
fn recursive_cte_schema(
    ids: &mut IdAllocator,
    facts: &mut ColumnFacts,
    cte: &CteScope,
    seed: &SchemaRef,
) -> SchemaRef {
    let columns = seed.columns.iter().enumerate().map(|(position, column)| {
        let name = cte.columns.get(position).unwrap_or(&column.name);
        let mut ty = column.ty.clone().with_not_null(false);
        if ty.family() == rutile_types::field_type::Family::Null {
            ty = rutile_types::FieldType::varchar(0, rutile_types::Collation::Binary);
        }
        let metadata = Metadata::set_operation([facts.metadata().describe(&column_expr(column))], &ty);
        // The seed limits the length of the strings that the recursive blocks may produce.
        if ty.is_string() && !metadata.ty.is_blob() {
            ty.flen = metadata.ty.flen;
        }
        let output = ids.output(name, ty).derived_from([&column_expr(column)]);
        facts.described(output, metadata.materialized())
    });
    Schema::new(columns.collect())
}

/// Binds a CTE's reference to itself.
pub(super) fn bind_self_reference(
    nesting: &Nesting,
    ids: &mut IdAllocator,
    facts: &mut ColumnFacts,
    cte: &CteScope,
) -> Result<LogicalCteRead> {
    let name = cte.name.clone();
    let Some(state) = &cte.recursion else {
        return Err(Error::internal("self-reference in a non-recursive CTE"));
    };
    let mut state = state.borrow_mut();
    if !state.is_union {
        return Err(Error::RecursionWithoutUnion { name });
    }
    let Some(columns) = state.columns.clone() else { return Err(Error::RecursionWithoutSeed { name }) };
    if state.depth != nesting.query_depth() || state.is_read {
        return Err(Error::CteRecursiveRequiresSingleReference { name });
    }
    state.is_read = true;
    let schema = recursive_cte_schema(ids, facts, cte, &columns);
    let positions = (0..schema.len()).collect();
    let source = CteRows::New(state.number);
    Ok(LogicalCteRead { source, name, positions, schema, outer_columns: Vec::new(), rows: NEW_ROWS_ESTIMATE })
}

/// Collects the operands of a chain of unions, in order.
fn collect_blocks<'q>(body: &'q ast::SetExpr, distinct: bool, blocks: &mut Vec<UnionBranch<'q>>) {
    match body {
        ast::SetExpr::SetOp { op: ast::SetOp::Union, all, left, right } => {
            collect_blocks(left, distinct, blocks);
            match &**right {
                // Parentheses around a UNION ALL can be flattened.
                ast::SetExpr::Query(query) if is_plain(query) && is_union_all(&query.body) => {
                    collect_blocks(&query.body, !all, blocks);
                }
                right => blocks.push(UnionBranch { distinct: !all, body: right }),
            }
        }
        body => blocks.push(UnionBranch { distinct, body }),
    }
}

fn is_plain(query: &ast::Query) -> bool {
    query.with.is_none()
        && query.order_by.is_empty()
        && query.limit.is_none()
        && query.locking.is_empty()
        && query.into.is_none()
}

/// Returns whether `body` has no set operation other than UNION ALL.
fn is_union_all(body: &ast::SetExpr) -> bool {
    match body {
        ast::SetExpr::SetOp { op, all, left, .. } => *op == ast::SetOp::Union && *all && is_union_all(left),
        _ => true,
    }
}

/// Rejects recursive blocks that cannot process new rows one at a time.
fn check_step(name: &str, number: usize, body: &ast::SetExpr, plan: &LogicalPlan) -> Result<()> {
    let has_blocking_clause = match body {
        ast::SetExpr::Query(query) => !query.order_by.is_empty() || query.limit.is_some(),
        ast::SetExpr::Select(select) => select.distinct,
        ast::SetExpr::SetOp { .. } => return Err(Error::RecursionInSetOperation),
        _ => false,
    };
    if has_blocking_clause {
        return Err(Error::not_supported(
            "ORDER BY / LIMIT / SELECT DISTINCT in recursive query block of Common Table Expression",
        ));
    }
    check_recursive_reference(name, number, plan).map(|_| ())
}

/// Returns whether `plan` reads the CTE's new rows. Fails unless all operators above the reference work row
/// by row and the reference is on the outer side of its joins.
fn check_recursive_reference(name: &str, number: usize, plan: &LogicalPlan) -> Result<bool> {
    if let LogicalPlan::CteRead(read) = plan {
        return Ok(read.source == CteRows::New(number));
    }
    let mut child_index = None;
    for (i, child) in children(plan).into_iter().enumerate() {
        if check_recursive_reference(name, number, child)? {
            child_index = Some(i);
        }
    }
    let Some(child_index) = child_index else { return Ok(false) };
    let name = || name.to_owned();
    match plan {
        LogicalPlan::Aggregate(_) | LogicalPlan::Window(_) => {
            Err(Error::RecursionWithAggregate { name: name() })
        }
        LogicalPlan::Join(join) => {
            let is_inner_side = child_index == 1 && (join.kind == JoinKind::Left || join.straight);
            if is_inner_side { Err(Error::CteRecursiveForbiddenJoinOrder { name: name() }) } else { Ok(true) }
        }
        _ => Ok(true),
    }
}
