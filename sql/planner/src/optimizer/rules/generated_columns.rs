//! Generated column substitution: replaces an expression by an indexed generated column that computes it, so
//! that the index can be used.
//!
//! In conditions, the column only needs the same type family and collation as the expression, as in MySQL.
//! Elsewhere it must have the expression's exact type, so that a value converted to fit the column is never
//! visible. An expression that depends on the time zone is replaced only in conditions, because the column
//! was computed in the time zone of the session that wrote the row.

use rutile_expr::{Call, Expr};
use rutile_types::{Datum, FieldType};

use crate::plan::exprs::{children_mut, for_each_expr_mut};
use crate::plan::logical::{JoinKind, LogicalPlan};
use crate::plan::schema::OutputColumn;

/// A generated column and its expression.
struct IndexedGeneratedColumn {
    column: OutputColumn,
    expr: Expr,
    /// Whether the column backs a multi-valued index. Only `MULTI_VALUED_FUNCTIONS` may read such a column.
    is_multi_valued: bool,
}

/// Functions that can use a multi-valued index.
const MULTI_VALUED_FUNCTIONS: [&str; 3] = ["member_of", "json_contains", "json_overlaps"];

/// Functions whose result depends on the collation of their strings, which may be that of the session.
const COLLATION_FUNCTIONS: &str = "= <=> <> < <= > >= between in greatest least strcmp field find_in_set instr locate \
    like regexp regexp_like regexp_instr regexp_substr regexp_replace upper lower weight_string extractvalue updatexml";

/// Applies the rule to a whole tree.
pub fn substitute_generated_columns(mut plan: LogicalPlan) -> LogicalPlan {
    visit(&mut plan);
    plan
}

/// Rewrites a plan and returns the generated columns that its parents may substitute.
fn visit(plan: &mut LogicalPlan) -> Vec<IndexedGeneratedColumn> {
    let mut available = match plan {
        LogicalPlan::Scan(scan) => {
            let computed = scan.computed.iter().filter_map(|(id, from)| {
                let column = scan.schema.columns[scan.schema.position(*id)?].clone();
                let is_multi_valued = scan.table.columns[scan.offset_of(*id)?].elements.is_some();
                Some(IndexedGeneratedColumn { column, expr: from.clone(), is_multi_valued })
            });
            computed.collect()
        }
        _ => Vec::new(),
    };
    let nullable_side = match plan {
        LogicalPlan::Join(join) => match join.kind {
            JoinKind::Left => Some(1),
            JoinKind::Right => Some(0),
            _ => None,
        },
        LogicalPlan::Apply(_) => Some(1),
        _ => None,
    };
    // In a row that an outer join pads with NULLs, the column is NULL but the expression may not be.
    let mut hidden = Vec::new();
    for (side, child) in children_mut(plan).into_iter().enumerate() {
        let child_columns = visit(child);
        if nullable_side == Some(side) {
            hidden.extend(child_columns)
        } else {
            available.extend(child_columns)
        }
    }
    let is_condition =
        matches!(plan, LogicalPlan::Scan(_) | LogicalPlan::Filter { .. } | LogicalPlan::Join(_));
    if let LogicalPlan::Join(_) = plan {
        // The join's own conditions see the rows before NULL padding.
        let candidates: Vec<&IndexedGeneratedColumn> = available.iter().chain(&hidden).collect();
        for_each_expr_mut(plan, &mut |expr| replace(expr, &candidates, is_condition));
    } else if !available.is_empty() {
        let indexed: Vec<&IndexedGeneratedColumn> = available.iter().collect();
        for_each_expr_mut(plan, &mut |expr| replace(expr, &indexed, is_condition));
    }
    let schema = plan.schema();
    available.retain(|generated| schema.contains(generated.column.id));
    available
}

fn replace(expr: &mut Expr, available: &[&IndexedGeneratedColumn], is_condition: bool) {
    let Expr::Call(call) = &*expr else { return };
    let is_multi_valued_call = is_condition && MULTI_VALUED_FUNCTIONS.contains(&call.func.name);
    let is_match = |generated: &&&IndexedGeneratedColumn| {
        !generated.is_multi_valued
            && (is_condition || !crate::plan::exprs::depends_on_session(&generated.expr))
            && is_type_compatible(&generated.column.ty, &call.field_type, is_condition)
            && is_equivalent(&generated.expr, expr)
    };
    if let Some(generated) = available.iter().find(is_match) {
        *expr = column_ref(generated);
        return;
    }
    let Expr::Call(call) = expr else { return };
    for arg in &mut call.args {
        match available.iter().find(|generated| {
            is_multi_valued_call && generated.is_multi_valued && is_equivalent(&generated.expr, arg)
        }) {
            Some(generated) => *arg = column_ref(generated),
            None => replace(arg, available, is_condition),
        }
    }
}

fn column_ref(generated: &IndexedGeneratedColumn) -> Expr {
    Expr::column(generated.column.id, &generated.column.name, generated.column.ty.clone())
}

fn is_type_compatible(column: &FieldType, expr: &FieldType, is_condition: bool) -> bool {
    let same_kind = column.family() == expr.family()
        && column.is_timestamp() == expr.is_timestamp()
        && (!column.is_string() || column.collation == expr.collation);
    let same_type = column.tp == expr.tp
        && column.unsigned == expr.unsigned
        && column.decimals == expr.decimals
        && column.flen >= expr.flen;
    same_kind && (is_condition || same_type)
}

/// Returns whether two expressions compute the same value. Literals are compared by value only, as their
/// types depend on the session that wrote them.
fn is_equivalent(a: &Expr, b: &Expr) -> bool {
    match (a, b) {
        (Expr::Column { index: a, .. }, Expr::Column { index: b, .. }) => a == b,
        (Expr::Literal { value: a, .. }, Expr::Literal { value: b, .. }) => a == b && *a != Datum::Null,
        (Expr::Call(a), Expr::Call(b)) => {
            a.func.name == b.func.name
                && a.field_type.tp == b.field_type.tp
                && a.field_type.flen == b.field_type.flen
                && a.field_type.decimals == b.field_type.decimals
                && a.args.len() == b.args.len()
                && a.args.iter().zip(&b.args).all(|(a, b)| is_equivalent(a, b))
                && treat_strings_alike(a, b)
        }
        _ => false,
    }
}

/// Returns whether two calls of a function compute their string arguments in the same character sets and, if
/// that matters, use the same collation. `LENGTH(CONCAT(n, 'é'))` and `HEX(n) = 'a'` differ between sessions
/// in these ways.
fn treat_strings_alike(a: &Call, b: &Call) -> bool {
    let charset = |arg: &Expr| arg.function_name().map(|_| arg.field_type().collation.charset());
    let has_same_collation = a.collation == b.collation && a.field_type.collation == b.field_type.collation;
    a.args.iter().map(charset).eq(b.args.iter().map(charset))
        && (has_same_collation || !COLLATION_FUNCTIONS.split(' ').any(|name| name == a.func.name))
}
