//! Index keys that stored functions compute.
//!
//! A call of a stored function is evaluated row by row, above the scans and joins. A deterministic value that
//! is compared with a column is computed earlier, so that it can be looked up:
//!
//! | The value depends on | It is computed |
//! |---|---|
//! | No column | Before the statement, if the column is indexed and no constant decides the condition |
//! | Other tables of a join | In a projection above those tables |
//! | Only enclosing queries | In a table of one row, which is joined to the FROM clause |

use std::collections::BTreeSet;

use rutile_error::Result;
use rutile_expr::func::control::guarded;
use rutile_expr::{EvalContext, Expr, registry};
use rutile_parser::ast;
use rutile_schema::model::TableKind;

use crate::binder::ids::IdAllocator;
use crate::binder::mode::ScanPurpose;
use crate::binder::query::subqueries::Subqueries;
use crate::binder::query::subquery::PendingApply;
use crate::binder::routines::Routines;
use crate::binder::scope::Clause;
use crate::binder::{Binder, ExprScope};
use crate::context::BindContext;
use crate::optimizer::rules::push_down::join_schema;
use crate::plan::exprs::{append_columns, column_expr, varies};
use crate::plan::logical::{JoinKind, LogicalJoin, LogicalPlan};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};
use crate::plan::{SubqueryKind, SubqueryTiming};

/// Maximum number of operands of a comparison whose keys are computed below a join. Each may add a
/// projection.
const JOIN_OPERANDS_MAX: usize = 3;
/// Maximum number of constant conditions that guard a key.
const GUARDS_MAX: usize = 32;

/// The place of an expression in a comparison of an indexed column with something that may call stored
/// functions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::binder) enum SearchRole {
    None,
    Comparison,
    Operand,
    PartOfOperand,
}

impl Binder<'_> {
    /// Binds the left operand of IN, ANY or ALL. If a condition always needs the value of a deterministic
    /// stored function, that value is computed before the subquery, so that the subquery can be joined or
    /// searched by it.
    pub(in crate::binder) fn bind_searched_row(
        &mut self,
        row: &ast::Expr,
        names: &mut ExprScope<'_>,
    ) -> Result<Vec<Expr>> {
        // The condition of a modified view is also a check of single rows, whose subqueries cannot depend on
        // each other.
        if names.clause != Clause::Where
            || names.in_branch
            || names.search_role != SearchRole::None
            || self.mode.purpose == ScanPurpose::Modify
        {
            return self.bind_row(row, names);
        }
        names.search_role = SearchRole::Comparison;
        let values = self.bind_row(row, names);
        names.search_role = SearchRole::None;
        let mut values = values?;
        for value in &mut values {
            if is_computed_key(self.ctx, &self.routines, value) {
                let inner = self.ids.output("", value.field_type().clone());
                let output = self.ids.output("", value.field_type().clone()).derived_from([&*value]);
                let computed = std::mem::replace(value, column_expr(&output));
                let plan = append_columns(LogicalPlan::dual(), vec![(computed, inner)]);
                names.applies.push(PendingApply { plan, kind: SubqueryKind::Scalar, output });
            }
        }
        Ok(values)
    }
}

/// Returns the role of `expr`, whose parent has the role in `names`.
pub(in crate::binder) fn search_role(
    ctx: BindContext<'_>,
    expr: &ast::Expr,
    names: &ExprScope<'_>,
) -> SearchRole {
    match names.search_role {
        SearchRole::None if is_search(ctx, expr, names) => SearchRole::Comparison,
        SearchRole::None => SearchRole::None,
        SearchRole::Comparison => SearchRole::Operand,
        SearchRole::Operand | SearchRole::PartOfOperand => SearchRole::PartOfOperand,
    }
}

fn is_search(ctx: BindContext<'_>, expr: &ast::Expr, names: &ExprScope<'_>) -> bool {
    use ast::Expr as E;
    let is_comparison = match expr {
        E::Binary { op, .. } => op.is_comparison(),
        _ => matches!(expr, E::Between { .. } | E::InList { .. } | E::Like { .. }),
    };
    is_comparison
        && !names.in_case
        && matches!(names.clause, Clause::Where | Clause::On)
        && expr.any(&mut |part| match part {
            E::Function(call) => call.stored_name().is_some(),
            _ => part.is_subquery(),
        })
        && expr.children().into_iter().any(|operand| may_be_indexed(ctx, operand, names))
}

/// Returns whether an operand is a column that may have an index, or a row that contains such a column.
fn may_be_indexed(ctx: BindContext<'_>, operand: &ast::Expr, names: &ExprScope<'_>) -> bool {
    let name = match operand {
        ast::Expr::Row(parts) => return parts.iter().any(|part| may_be_indexed(ctx, part, names)),
        ast::Expr::Column(name) => name,
        _ => return false,
    };
    let Ok(Some(column)) = names.chain.scope.find(name, names.clause) else { return false };
    let table = ctx.schema.table(&column.db, &column.org_table);
    let Some(table) = table.filter(|table| table.kind == TableKind::Base && table.partitioning.is_none())
    else {
        return true;
    };
    table.column(&column.org_name).is_none_or(|(offset, _)| {
        table.indexes.iter().any(|index| index.columns.iter().any(|part| part.offset == offset))
    })
}

/// Replaces a constant that calls stored functions by a parameter, which is computed before the statement. A
/// call in a branch of the constant still runs only if that branch is taken.
pub(super) fn compute_ahead(
    ids: &mut IdAllocator,
    subqueries: &mut Subqueries,
    value: &mut Expr,
    in_branch: bool,
) {
    if value.runs_subquery() && value.columns().is_empty() && !varies(value) {
        let timing = if in_branch { SubqueryTiming::Speculative } else { SubqueryTiming::Eager };
        *value = subqueries.computed_once(ids, std::mem::replace(value, Expr::null()), timing);
        subqueries.mark_last_as_key();
    }
}

/// Prevents early calls of the stored functions in WHERE or ON when a constant makes their value irrelevant.
/// In `? IS NULL OR id = f(?)`, `f` must not run if the parameter is NULL, because it may fail for just that
/// argument.
pub(in crate::binder) fn guard_keys(
    eval: &EvalContext,
    subqueries: &mut Subqueries,
    predicates: &[Expr],
) -> Result<()> {
    if subqueries.key_slots().is_empty() {
        return Ok(());
    }
    let mut keys = Vec::new();
    find_guards(eval, subqueries, "and", predicates, &[], &mut keys)?;
    for subquery in subqueries.iter_mut() {
        // A comparison of rows can repeat a value under different guards.
        let mut uses = keys.iter().filter(|(slot, _)| *slot == subquery.slot);
        if let (Some((_, guards)), None) = (uses.next(), uses.next())
            && let LogicalPlan::Values { rows, .. } = &mut subquery.plan
            && !rows[0][0].field_type().not_null
        {
            let value = std::mem::replace(&mut rows[0][0], Expr::null());
            rows[0][0] = guards.iter().rev().fold(value, |value, guard| guarded(guard.clone(), value));
        }
    }
    Ok(())
}

/// Adds the key slots in the operands of AND or OR to `keys`. Each slot comes with its guards: the constant
/// conditions that must all be true for the key's value to matter.
fn find_guards(
    eval: &EvalContext,
    subqueries: &Subqueries,
    operator: &str,
    operands: &[Expr],
    outer_guards: &[Expr],
    keys: &mut Vec<(usize, Vec<Expr>)>,
) -> Result<()> {
    let mut guards = outer_guards.to_vec();
    let mut others = Vec::new();
    let mut pending: Vec<&Expr> = operands.iter().rev().collect();
    while let Some(operand) = pending.pop() {
        if operand.function_name() == Some(operator) {
            pending.extend(operand.args().iter().rev());
            continue;
        }
        let slots = parameter_slots(operand);
        if !operand.is_constant() || subqueries.iter().any(|subquery| slots.contains(&subquery.slot)) {
            others.push((operand, slots));
        } else if guards.len() < GUARDS_MAX {
            let holds = registry::resolve(eval, "is_true", vec![operand.clone()])?;
            guards.push(if operator == "and" { holds } else { registry::resolve(eval, "not", vec![holds])? });
        }
    }
    for (operand, mut slots) in others {
        slots.retain(|slot| subqueries.key_slots().contains(slot));
        match operand.function_name() {
            Some(inner @ ("and" | "or")) if !slots.is_empty() => {
                find_guards(eval, subqueries, inner, operand.args(), &guards, keys)?
            }
            _ => keys.extend(slots.into_iter().map(|slot| (slot, guards.clone()))),
        }
    }
    Ok(())
}

/// Returns whether a value that stored functions compute from columns may be computed ahead of its
/// comparison.
fn is_computed_key(ctx: BindContext<'_>, routines: &Routines, value: &Expr) -> bool {
    !routines.is_empty()
        && value.runs_subquery()
        && !value.columns().is_empty()
        && routines.is_deterministic(value)
        && !routines.may_write(ctx)
}

/// Moves the keys that stored functions compute out of the `predicates` of WHERE, into the plan of its FROM
/// clause.
pub(in crate::binder) fn compute_join_keys(
    ctx: BindContext<'_>,
    routines: &Routines,
    ids: &mut IdAllocator,
    mut plan: LogicalPlan,
    predicates: &mut [Expr],
    applies: &[PendingApply],
) -> LogicalPlan {
    if routines.is_empty() {
        return plan;
    }
    let mut outer_keys = Vec::new();
    // A predicate that is not pushed down may guard the calls in the predicates that follow it.
    for predicate in predicates {
        if predicate.columns().iter().any(|id| applies.iter().any(|apply| apply.output.id == *id)) {
            break;
        }
        compute_operands(ctx, routines, ids, predicate, &mut plan, &mut outer_keys);
        if predicate.is_row_wise() {
            break;
        }
    }
    if outer_keys.is_empty() {
        return plan;
    }
    let mut join = LogicalJoin {
        kind: JoinKind::Inner,
        left: Box::new(append_columns(LogicalPlan::dual(), outer_keys)),
        right: Box::new(plan),
        filter: Vec::new(),
        schema: Schema::empty(),
        straight: false,
        looks_up: false,
    };
    join.schema = join_schema(&join);
    LogicalPlan::Join(join)
}

/// Replaces the computed keys of a comparison by new columns of `plan`. A key that reads no column of `plan`
/// is added to `outer_keys` instead.
fn compute_operands(
    ctx: BindContext<'_>,
    routines: &Routines,
    ids: &mut IdAllocator,
    predicate: &mut Expr,
    plan: &mut LogicalPlan,
    outer_keys: &mut Vec<(Expr, OutputColumn)>,
) {
    let Expr::Call(call) = predicate else { return };
    if !matches!(call.func.name, "=" | "<=>" | "<" | "<=" | ">" | ">=" | "between" | "in")
        || !(2..=JOIN_OPERANDS_MAX).contains(&call.args.len())
    {
        return;
    }
    for position in 0..call.args.len() {
        let sources = columns_in(&call.args[position], plan);
        let searched = columns_in(&call.args[usize::from(position == 0)], plan);
        if searched.is_empty() || !is_computed_key(ctx, routines, &call.args[position]) {
            continue;
        }
        let value = call.args[position].clone();
        let column = ids.output("", value.field_type().clone().with_not_null(false));
        let reference = column_expr(&column);
        let key = (value, column);
        if sources.is_empty() {
            outer_keys.push(key);
        } else if !append_to_side(plan, key, &sources, &searched) {
            continue;
        }
        call.args[position] = reference;
    }
}

/// Returns the parameters that an expression reads.
fn parameter_slots(expr: &Expr) -> BTreeSet<usize> {
    let mut slots = BTreeSet::new();
    expr.visit(&mut |part| {
        if let Expr::Param { index, .. } = part {
            slots.insert(*index);
        }
        true
    });
    slots
}

/// Returns the columns of `plan` that an expression reads.
fn columns_in(expr: &Expr, plan: &LogicalPlan) -> Vec<ColumnId> {
    expr.columns().into_iter().filter(|id| plan.schema().contains(*id)).collect()
}

/// Computes `key` above the smallest part of a join that has its `sources` and is not padded with NULLs.
/// Returns false, and does nothing, if that part also has one of the `searched` columns.
fn append_to_side(
    plan: &mut LogicalPlan,
    key: (Expr, OutputColumn),
    sources: &[ColumnId],
    searched: &[ColumnId],
) -> bool {
    if let LogicalPlan::Join(join) = plan {
        let has_sources = |side: &LogicalPlan| sources.iter().all(|id| side.schema().contains(*id));
        let side = match join.kind {
            JoinKind::Inner | JoinKind::Left if has_sources(&join.left) => Some(&mut *join.left),
            JoinKind::Inner if has_sources(&join.right) => Some(&mut *join.right),
            _ => None,
        };
        if let Some(side) = side {
            let is_appended = append_to_side(side, key, sources, searched);
            join.schema = join_schema(join);
            return is_appended;
        }
    }
    if searched.iter().any(|id| plan.schema().contains(*id)) {
        return false;
    }
    *plan = append_columns(std::mem::replace(plan, LogicalPlan::dual()), vec![key]);
    true
}
