//! Generated columns whose values depend on the settings of the session that computes them.
//!
//! A virtual column is stored like any other, with the value that its writer has computed. MySQL computes it when it is
//! read, and when an index on it is built. The columns for which that makes a difference are computed again at those times.

use rutile_error::Result;
use rutile_expr::{Datum, Expr, registry, timestamp};
use rutile_schema::model::TableInfo;

use super::{BindContext, bind_rules};

/// The specifiers of `DATE_FORMAT()` that print the name of a month or of a weekday.
const NAME_SPECIFIERS: [&str; 4] = ["%M", "%b", "%W", "%a"];

/// Returns whether a deterministic expression depends on the time zone or on `lc_time_names`.
pub(crate) fn depends_on_session(expr: &Expr) -> bool {
    let mut depends = timestamp::depends_on_time_zone(expr);
    expr.visit(&mut |part| {
        depends |= match (part.function_name(), part.args()) {
            (Some("dayname" | "monthname"), _) => true,
            (Some("date_format"), [_, pattern, ..]) => may_print_names(pattern),
            _ => false,
        };
        !depends
    });
    depends
}

fn may_print_names(pattern: &Expr) -> bool {
    let Expr::Literal { value: Datum::String(text), .. } = pattern else { return true };
    NAME_SPECIFIERS.iter().any(|specifier| text.contains(specifier))
}

/// Returns the offsets of the virtual columns that depend on the session, directly or through another virtual column.
///
/// # Errors
///
/// Fails if a stored expression cannot be parsed or bound.
pub fn session_dependent_columns(table: &TableInfo, ctx: BindContext<'_>) -> Result<Vec<usize>> {
    let mut offsets = Vec::new();
    for (offset, expr) in bind_rules(table, ctx)?.generated {
        let column = &table.columns[offset];
        let has_dependent_input = expr.columns().iter().any(|input| offsets.contains(input));
        let value = registry::cast(expr, column.ty.clone());
        if column.is_virtual() && (has_dependent_input || depends_on_session(&value)) {
            offsets.push(offset);
        }
    }
    Ok(offsets)
}
