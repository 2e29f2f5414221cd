//! Generated column substitution: replaces an expression by an indexed generated column that computes it, so
//! that the index can be used.
//!
//! In conditions, the column only needs the same type family and collation as the expression, as in MySQL.
//! Elsewhere it must have the expression's exact type, so that a value converted to fit the column is never
//! visible.

use rutile_expr::types::FieldType;
use rutile_expr::{Datum, Expr};

use crate::plan::exprs::{children_mut, for_each_expr_mut};
use crate::plan::logical::{JoinKind, LogicalPlan};
use crate::plan::schema::OutputColumn;

/// A generated column and its expression.
struct Computed {
    column: OutputColumn,
    from: Expr,
    /// Whether the column backs a multi-valued index. Only `MULTI_VALUED_FUNCTIONS` may read such a column.
    elements: bool,
}

/// Functions that can use a multi-valued index.
const OF_ELEMENTS: [&str; 3] = ["member_of", "json_contains", "json_overlaps"];

/// Applies the rule to a whole tree.
pub fn computed_keys(mut plan: LogicalPlan) -> LogicalPlan {
    visit(&mut plan);
    plan
}

/// Rewrites a plan and returns the generated columns that its parents may substitute.
fn visit(plan: &mut LogicalPlan) -> Vec<Computed> {
    let mut known = match plan {
        LogicalPlan::Scan(scan) => {
            let computed = scan.computed.iter().filter_map(|(id, from)| {
                let column = scan.schema.columns[scan.schema.position(*id)?].clone();
                let elements = scan.table.columns[scan.offset_of(*id)?].elements.is_some();
                Some(Computed { column, from: from.clone(), elements })
            });
            computed.collect()
        }
        _ => Vec::new(),
    };
    let made_up = match plan {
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
        let below = visit(child);
        if made_up == Some(side) { hidden.extend(below) } else { known.extend(below) }
    }
    let is_condition =
        matches!(plan, LogicalPlan::Scan(_) | LogicalPlan::Filter { .. } | LogicalPlan::Join(_));
    if let LogicalPlan::Join(_) = plan {
        // The join's own conditions see the rows before NULL padding.
        let both: Vec<&Computed> = known.iter().chain(&hidden).collect();
        for_each_expr_mut(plan, &mut |expr| replace(expr, &both, is_condition));
    } else if !known.is_empty() {
        let known: Vec<&Computed> = known.iter().collect();
        for_each_expr_mut(plan, &mut |expr| replace(expr, &known, is_condition));
    }
    let schema = plan.schema();
    known.retain(|known| schema.contains(known.column.id));
    known
}

fn replace(expr: &mut Expr, known: &[&Computed], is_condition: bool) {
    let Expr::Call(call) = &*expr else { return };
    let of_elements = is_condition && OF_ELEMENTS.contains(&call.func.name);
    let serves = |known: &&&Computed| {
        !known.elements
            && fits(&known.column.ty, &call.field_type, is_condition)
            && is_same(&known.from, expr)
    };
    if let Some(found) = known.iter().find(serves) {
        *expr = column_of(found);
        return;
    }
    let Expr::Call(call) = expr else { return };
    for arg in &mut call.args {
        match known.iter().find(|known| of_elements && known.elements && is_same(&known.from, arg)) {
            Some(found) => *arg = column_of(found),
            None => replace(arg, known, is_condition),
        }
    }
}

fn column_of(known: &Computed) -> Expr {
    Expr::column(known.column.id, &known.column.name, known.column.ty.clone())
}

fn fits(column: &FieldType, expr: &FieldType, is_condition: bool) -> bool {
    let same_kind =
        column.family() == expr.family() && (!column.is_string() || column.collation == expr.collation);
    let same_type = column.tp == expr.tp
        && column.unsigned == expr.unsigned
        && column.decimals == expr.decimals
        && column.flen >= expr.flen;
    same_kind && (is_condition || same_type)
}

/// Returns whether two expressions compute the same value. Literals are compared by value only, as their
/// types depend on the session that wrote them.
fn is_same(a: &Expr, b: &Expr) -> bool {
    match (a, b) {
        (Expr::Column { index: a, .. }, Expr::Column { index: b, .. }) => a == b,
        (Expr::Literal { value: a, .. }, Expr::Literal { value: b, .. }) => a == b && *a != Datum::Null,
        (Expr::Call(a), Expr::Call(b)) => {
            a.func.name == b.func.name
                && a.field_type.tp == b.field_type.tp
                && a.field_type.flen == b.field_type.flen
                && a.field_type.decimals == b.field_type.decimals
                && a.args.len() == b.args.len()
                && a.args.iter().zip(&b.args).all(|(a, b)| is_same(a, b))
        }
        _ => false,
    }
}
