//! Hash join keys: converts both sides of an equality to values that are equal exactly when their bytes are
//! equal.

use rutile_expr::{Expr, registry};
use rutile_types::field_type::Family;
use rutile_types::{Collation, FieldType};

/// Returns both sides as hash keys, or `None` if they must be compared pair by pair.
pub fn hash_keys(left: Expr, right: Expr, collation: Collation) -> Option<(Expr, Expr)> {
    let l = left.field_type().clone();
    let r = right.field_type().clone();
    // An ENUM or SET that the comparison has not converted to text is compared by its number.
    let number = |expr| registry::cast(expr, FieldType::bigint_unsigned());
    match (l.family(), r.family()) {
        (Family::Enum, Family::Enum | Family::Int) => hash_keys(number(left), right, collation),
        (Family::Int, Family::Enum) => hash_keys(left, number(right), collation),
        (Family::Int, Family::Int) if l.unsigned == r.unsigned => Some((left, right)),
        (Family::Int | Family::Decimal, Family::Int | Family::Decimal) => {
            if l.arrow() == r.arrow() {
                return Some((left, right));
            }
            let scale = l.decimal_scale().max(r.decimal_scale());
            let integer_digits =
                |ty: &FieldType| ty.decimal_precision().saturating_sub(u32::from(ty.decimal_scale()));
            let ty = FieldType::wide_decimal(integer_digits(&l).max(integer_digits(&r)), scale);
            Some((registry::cast(left, ty.clone()), registry::cast(right, ty)))
        }
        (Family::String, Family::String) => {
            let keys =
                (registry::sort_key_under(left, collation), registry::sort_key_under(right, collation));
            (keys.0.field_type().arrow() == keys.1.field_type().arrow()).then_some(keys)
        }
        (Family::Time, Family::Time) | (Family::Duration, Family::Duration) => Some((left, right)),
        (Family::Double, Family::Double) => Some((left, right)),
        _ => None,
    }
}
