//! Conditions that a multi-valued index serves: MEMBER OF, JSON_CONTAINS and JSON_OVERLAPS.

use rutile_expr::{Call, EvalContext, Expr};
use rutile_schema::table::index_kind::multi_valued::lookup_values;
use rutile_types::field_type::Family;
use rutile_types::json::{self, Json};
use rutile_types::{Datum, FieldType, MysqlType};

use crate::plan::range::{RangeExpr, RangeOp};

/// Derives a condition for a multi-valued index: the array must contain one element, or at least one of
/// several.
pub(super) fn condition(call: &Call, is_column: impl Fn(&Expr) -> bool, ty: &FieldType) -> Option<RangeExpr> {
    let eval = EvalContext::default();
    let literal = |value: Datum| Expr::literal(value, ty.clone());
    match (call.func.name, call.args.as_slice()) {
        ("member_of", [Expr::Literal { value, field_type }, array]) if is_column(array) => {
            let [value] = lookup_values(&eval, &Json::from_datum(value, field_type), ty)?.try_into().ok()?;
            Some(RangeExpr::Cmp { op: RangeOp::Eq, value: literal(value) })
        }
        ("member_of", [value, array]) if is_column(array) && value.is_constant() => {
            let families = (ty.family(), value.field_type().family());
            let comparable = matches!(
                families,
                (Family::Int | Family::Decimal, Family::Int | Family::Decimal)
                    | (Family::String, Family::String)
            );
            comparable.then(|| RangeExpr::Cmp { op: RangeOp::Eq, value: value.clone() })
        }
        ("json_contains", [array, document]) if is_column(array) => {
            // An array that contains all elements contains the first. An empty document gives no condition,
            // as every array contains it.
            let first = lookup_values(&eval, &literal_document(document)?, ty)?.into_iter().next()?;
            Some(RangeExpr::Cmp { op: RangeOp::Eq, value: literal(first) })
        }
        ("json_overlaps", [array, document] | [document, array]) if is_column(array) => {
            let elements = lookup_values(&eval, &literal_document(document)?, ty)?;
            Some(RangeExpr::In(elements.into_iter().map(literal).collect()))
        }
        _ => None,
    }
}

/// Returns the JSON document that a literal represents.
fn literal_document(expr: &Expr) -> Option<Json> {
    match expr {
        Expr::Literal { value: Datum::String(text), .. } => json::parse(text).ok(),
        Expr::Literal { value: Datum::Bytes(stored), field_type } if field_type.tp == MysqlType::Json => {
            Some(json::JsonView::new(stored).to_tree())
        }
        _ => None,
    }
}
