//! Generated columns whose values depend on the settings of the session that computes them.
//!
//! Rutile stores a virtual column like any other, with the value that the writing session computed. MySQL
//! computes it when it is read, and when an index on it is built. If the value depends on the session, for
//! example on its time zone, Rutile also computes it again at those two times.

use rutile_error::Result;
use rutile_expr::registry;
use rutile_schema::model::TableInfo;

use super::{BindContext, bind_rules};
use crate::plan::exprs::depends_on_session;

/// Returns the offsets of the virtual columns that depend on the session, directly or through another virtual
/// column.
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
