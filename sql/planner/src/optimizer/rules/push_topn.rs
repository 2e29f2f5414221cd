//! TopN pushdown through unions, outer joins and subqueries.
//!
//! `ORDER BY … LIMIT` over `UNION ALL` is also applied to each input. Over a left join it is also applied to
//! the left side if that has all the sort columns, because every left row appears at least once in the
//! output. The same holds for the rows for which a subquery is evaluated.

use rutile_expr::Expr;

use crate::optimizer::demand::map_order;
use crate::plan::ApplyKind;
use crate::plan::exprs::{children_mut, column_expr, locks_rows, varies};
use crate::plan::logical::{JoinKind, LimitClause, LogicalPlan, SortKey};

/// Applies the rule to a whole tree.
pub fn push_topn(mut plan: LogicalPlan) -> LogicalPlan {
    if let LogicalPlan::Limit { input, limit } = &mut plan
        && let Some(rows) = rows_needed(limit)
    {
        push_into(input, None, &rows);
    }
    for child in children_mut(&mut plan) {
        let input = std::mem::replace(child, LogicalPlan::dual());
        *child = push_topn(input);
    }
    plan
}

/// Returns a limit for all rows that `limit` consumes: `LIMIT 15` for `LIMIT 10 OFFSET 5`. Returns `None` if
/// `limit` has no count or is effectively unlimited.
pub fn rows_needed(limit: &LimitClause) -> Option<LimitClause> {
    limit.without_offset().filter(|needed| needed.count_estimate().is_some_and(|rows| rows < i64::MAX as f64))
}

fn push_into(plan: &mut LogicalPlan, keys: Option<&[SortKey]>, rows: &LimitClause) {
    let push_to_preserved = |side: &mut LogicalPlan| {
        let is_on_side = |key: &SortKey| key.expr.columns().iter().all(|id| side.schema().contains(*id));
        if keys.is_none_or(|keys| keys.iter().all(is_on_side)) {
            add_topn(side, keys.map(<[SortKey]>::to_vec), rows);
        }
    };
    match plan {
        LogicalPlan::Sort { input, keys: own } if keys.is_none() => {
            push_into(input, Some(own.as_slice()), rows)
        }
        LogicalPlan::Project { input, exprs, schema } => {
            let input_keys = keys.map(|keys| map_order(keys, schema, |position| exprs.get(position)));
            let calls_subqueries = exprs.iter().any(Expr::runs_subquery) && !exprs.iter().any(varies);
            match input_keys {
                Some(Some(keys)) if calls_subqueries && !locks_rows(input) => {
                    add_topn(input, Some(keys), rows)
                }
                None => push_into(input, None, rows),
                Some(Some(keys)) => push_into(input, Some(&keys), rows),
                Some(None) => {}
            }
        }
        LogicalPlan::Union { inputs, schema } => {
            for input in inputs {
                let columns: Vec<Expr> = input.schema().columns.iter().map(column_expr).collect();
                match keys.map(|keys| map_order(keys, schema, |position| columns.get(position))) {
                    None => add_topn(input, None, rows),
                    Some(Some(keys)) => add_topn(input, Some(keys), rows),
                    Some(None) => {}
                }
            }
        }
        LogicalPlan::Join(join) if join.kind == JoinKind::Left => push_to_preserved(&mut join.left),
        LogicalPlan::Join(join) if join.kind == JoinKind::Mark && !locks_rows(&join.left) => {
            push_to_preserved(&mut join.left);
        }
        LogicalPlan::Apply(apply)
            if apply.kind != (ApplyKind::Rows { optional: false }) && !locks_rows(&apply.outer) =>
        {
            push_to_preserved(&mut apply.outer);
        }
        _ => {}
    }
}

/// Adds a sort and a limit on top of a plan, unless it already has a limit.
fn add_topn(plan: &mut LogicalPlan, keys: Option<Vec<SortKey>>, rows: &LimitClause) {
    if matches!(plan, LogicalPlan::Limit { .. } | LogicalPlan::Values { .. }) {
        return;
    }
    let mut input = std::mem::replace(plan, LogicalPlan::dual());
    if let Some(keys) = keys.filter(|keys| !keys.is_empty()) {
        input = LogicalPlan::Sort { input: Box::new(input), keys };
    }
    *plan = LogicalPlan::Limit { input: Box::new(input), limit: rows.clone() };
}
