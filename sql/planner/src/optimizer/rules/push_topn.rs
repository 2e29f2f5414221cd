//! TopN pushdown through unions and outer joins.
//!
//! `ORDER BY … LIMIT` over `UNION ALL` is also applied to each input. Over a left join it is also applied to
//! the left side if that has all the sort columns, because every left row appears at least once in the
//! output.

use rutile_expr::Expr;

use crate::plan::exprs::children_mut;
use crate::plan::logical::{JoinKind, LimitClause, LogicalPlan, SortKey};
use crate::plan::schema::SchemaRef;

/// Applies the rule to a whole tree.
pub fn push_topn(mut plan: LogicalPlan) -> LogicalPlan {
    if let LogicalPlan::Limit { input, limit } = &mut plan
        && let Some(rows) = rows_needed(limit)
    {
        match &mut **input {
            LogicalPlan::Sort { input, keys } => push_into(input, Some(keys), rows),
            other => push_into(other, None, rows),
        }
    }
    for child in children_mut(&mut plan) {
        let input = std::mem::replace(child, LogicalPlan::dual());
        *child = push_topn(input);
    }
    plan
}

/// Returns the offset plus the count of a limit, if both are constants.
fn rows_needed(limit: &LimitClause) -> Option<i64> {
    let number = |expr: &Option<Expr>| match expr {
        None => Some(0),
        Some(Expr::Literal { value, .. }) => value.as_u64(),
        Some(_) => None,
    };
    limit.count.as_ref()?;
    i64::try_from(number(&limit.offset)?.checked_add(number(&limit.count)?)?).ok()
}

fn push_into(plan: &mut LogicalPlan, keys: Option<&[SortKey]>, rows: i64) {
    match plan {
        LogicalPlan::Project { input, exprs, schema } => {
            let input_keys = keys.map(|keys| map_keys(keys, schema, exprs));
            match input_keys {
                None => push_into(input, None, rows),
                Some(Some(keys)) => push_into(input, Some(&keys), rows),
                Some(None) => {}
            }
        }
        LogicalPlan::Union { inputs, schema } => {
            for input in inputs {
                let columns: Vec<Expr> = input
                    .schema()
                    .columns
                    .iter()
                    .map(|column| Expr::column(column.id, &column.name, column.ty.clone()))
                    .collect();
                match keys.map(|keys| map_keys(keys, schema, &columns)) {
                    None => add_topn(input, None, rows),
                    Some(Some(keys)) => add_topn(input, Some(keys), rows),
                    Some(None) => {}
                }
            }
        }
        LogicalPlan::Join(join) if join.kind == JoinKind::Left => {
            let left = join.left.schema().clone();
            let is_on_left = |key: &SortKey| key.expr.columns().iter().all(|id| left.contains(*id));
            if keys.is_none_or(|keys| keys.iter().all(is_on_left)) {
                add_topn(&mut join.left, keys.map(<[SortKey]>::to_vec), rows);
            }
        }
        _ => {}
    }
}

/// Rewrites sort keys through `exprs`. Returns `None` unless every key is a bare column before and after.
fn map_keys(keys: &[SortKey], schema: &SchemaRef, exprs: &[Expr]) -> Option<Vec<SortKey>> {
    let map_key = |key: &SortKey| {
        let Expr::Column { index, .. } = &key.expr else { return None };
        let expr = exprs.get(schema.position(*index)?)?;
        matches!(expr, Expr::Column { .. }).then(|| SortKey { expr: expr.clone(), desc: key.desc })
    };
    keys.iter().map(map_key).collect()
}

/// Adds a sort and a limit on top of a plan, unless it already has a limit.
fn add_topn(plan: &mut LogicalPlan, keys: Option<Vec<SortKey>>, rows: i64) {
    if matches!(plan, LogicalPlan::Limit { .. } | LogicalPlan::Values { .. }) {
        return;
    }
    let mut input = std::mem::replace(plan, LogicalPlan::dual());
    if let Some(keys) = keys.filter(|keys| !keys.is_empty()) {
        input = LogicalPlan::Sort { input: Box::new(input), keys };
    }
    let limit = LimitClause::first(Expr::int(rows));
    *plan = LogicalPlan::Limit { input: Box::new(input), limit };
}
