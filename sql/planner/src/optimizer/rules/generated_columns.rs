//! Generated column substitution: replaces an expression by an indexed generated column that computes it, so
//! that the index can be used.
//!
//! In conditions, the column only needs the same type family and collation as the expression, as in MySQL.
//! Elsewhere it must have the expression's exact type, so that a value converted to fit the column is never
//! visible. An expression that depends on the time zone is replaced only in conditions, because the column
//! was computed in the time zone of the session that wrote the row.
//!
//! A member of a JSON document has no type of its own. If it is compared with constants, a column that holds
//! it in the type of those constants replaces it, and the comparison then uses the column's type and
//! collation. See "Optimizer Use of Generated Column Indexes" in the MySQL manual.

use rutile_expr::func::cast::EXPLICIT_CAST;
use rutile_expr::{Call, EvalContext, Expr, registry};
use rutile_types::field_type::Family;
use rutile_types::{Charset, Collation, Datum, FieldType, MysqlType};

use crate::optimizer::access_path::visible_indexes;
use crate::plan::exprs::{children_mut, column_expr, for_each_expr_mut};
use crate::plan::logical::{JoinKind, LogicalPlan, LogicalScan};
use crate::plan::schema::{ColumnId, OutputColumn};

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
pub fn substitute_generated_columns(mut plan: LogicalPlan, eval: &EvalContext) -> LogicalPlan {
    visit(&mut plan, eval);
    plan
}

/// Rewrites a plan and returns the generated columns that its parents may substitute.
fn visit(plan: &mut LogicalPlan, eval: &EvalContext) -> Vec<IndexedGeneratedColumn> {
    let mut available = match plan {
        LogicalPlan::Scan(scan) => {
            if !scan.computed.is_empty() {
                let mut filters = std::mem::take(&mut scan.filters);
                filters.iter_mut().for_each(|filter| replace_json_members(filter, scan, eval));
                scan.filters = filters;
            }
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
        LogicalPlan::Join(join) => (join.kind == JoinKind::Left).then_some(1),
        LogicalPlan::Apply(_) => Some(1),
        _ => None,
    };
    // In a row that an outer join pads with NULLs, the column is NULL but the expression may not be.
    let mut hidden = Vec::new();
    for (side, child) in children_mut(plan).into_iter().enumerate() {
        let child_columns = visit(child, eval);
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

/// Rewrites the comparisons of JSON members with constants in a tree of AND and OR.
fn replace_json_members(condition: &mut Expr, scan: &LogicalScan, eval: &EvalContext) {
    let Expr::Call(call) = condition else { return };
    match call.func.name {
        "and" | "or" => call.args.iter_mut().for_each(|arg| replace_json_members(arg, scan, eval)),
        "=" | "<" | "<=" | ">" | ">=" | "in" => {
            let mut columns = scan.computed.iter();
            if let Some(replaced) =
                columns.find_map(|(id, expr)| compare_column(call, scan, (*id, expr), eval))
            {
                *condition = replaced;
            }
        }
        _ => {}
    }
}

/// Returns `comparison` with a generated column in place of its JSON member, if the column holds that member.
fn compare_column(
    comparison: &Call,
    scan: &LogicalScan,
    (id, definition): (ColumnId, &Expr),
    eval: &EvalContext,
) -> Option<Expr> {
    let position = comparison.args.iter().position(|arg| !arg.is_constant())?;
    let member = as_written(&comparison.args[position]);
    let offset = scan.offset_of(id)?;
    let info = &scan.table.columns[offset];
    let held = if info.hidden { without(definition, &["collate", "cast", "convert"]) } else { definition };
    let holds_member = is_equivalent(held, member) || is_equivalent(without(held, &["json_unquote"]), member);
    let is_indexed =
        || visible_indexes(scan).any(|index| index.columns.iter().any(|part| part.offset == offset));
    if without(member, &["json_unquote"]).function_name() != Some("json_extract")
        || (position > 0 && comparison.func.name == "in")
        || !holds_member
        || info.elements.is_some()
        || !is_indexed()
    {
        return None;
    }
    let column = column_expr(&scan.schema.columns[scan.schema.position(id)?]);
    let ty = column.field_type();
    // A string that keeps its quotation marks, an index whose collation the comparison does not name, or a
    // column that lacks the collation that a constant names, would give other results.
    let names_collation = comparison.args.iter().any(|arg| arg.any_call(&|call| call.func.name == "collate"));
    let is_unquoted = held.function_name() == Some("json_unquote");
    let constant_family = match ty.family() {
        Family::String
            if is_unquoted
                && ty.collation.charset() == Charset::Utf8mb4
                && (!info.hidden || ty.collation == Collation::Utf8mb4Bin)
                && (!names_collation || ty.collation == comparison.collation) =>
        {
            Family::String
        }
        Family::Time if is_unquoted && !info.hidden && !names_collation && !ty.is_timestamp() => {
            Family::String
        }
        Family::Double if ty.tp == MysqlType::Double => Family::Double,
        exact @ (Family::Int | Family::Decimal) => exact,
        _ => return None,
    };
    let operand = |(index, arg): (usize, &Expr)| {
        if index == position { Some(column.clone()) } else { written_constant(arg, constant_family) }
    };
    let args: Vec<Expr> = comparison.args.iter().enumerate().map(operand).collect::<Option<_>>()?;
    if matches!(ty.family(), Family::Decimal | Family::Time) {
        return registry::resolve(eval, comparison.func.name, args).ok();
    }
    let collation = if ty.is_string() { ty.collation } else { Collation::Binary };
    Some(Expr::call(comparison.func, args, comparison.field_type.clone(), collation))
}

/// Removes the calls of these functions from around an expression.
fn without<'e>(expr: &'e Expr, functions: &[&str]) -> &'e Expr {
    match (expr.function_name(), expr.args()) {
        (Some(name), [inner]) if functions.contains(&name) => without(inner, functions),
        _ => expr,
    }
}

/// Removes the conversions that a comparison has added to its operand. A CAST of the statement stays.
fn as_written(operand: &Expr) -> &Expr {
    match operand {
        Expr::Call(call)
            if matches!(call.func.name, "json_key" | "to_json" | "cast")
                && !std::ptr::eq(call.func, &raw const EXPLICIT_CAST) =>
        {
            as_written(&call.args[0])
        }
        _ => operand,
    }
}

/// Returns a constant as it was before its conversion for a comparison with JSON, if it was of this family.
fn written_constant(converted: &Expr, family: Family) -> Option<Expr> {
    let constant = match (as_written(converted), family) {
        // A literal that is compared with unquoted text has already become a DOUBLE.
        (Expr::Literal { value: Datum::Double(number), .. }, Family::Int)
            if converted.field_type().family() == Family::Double =>
        {
            Expr::int(number.to_string().parse().ok()?)
        }
        (other, _) => other.clone(),
    };
    let ty = constant.field_type();
    (ty.family() == family && !ty.is_binary_string() && constant.is_constant()).then_some(constant)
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
        (Expr::Literal { value: a, .. }, Expr::Literal { value: b, .. }) => a == b,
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
