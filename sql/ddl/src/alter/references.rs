//! Checks the column references of stored expressions when a table is altered.

use super::AlteredTable;
use crate::definition::{default_expr, expression, generated};
use rutile_error::{Error, Result};
use rutile_schema::model::job::DdlAlgorithm;
use rutile_schema::model::{ColumnId, TableInfo};

fn id(table: &TableInfo, name: &str) -> Option<ColumnId> {
    table.column_offset(name).map(|offset| table.columns[offset].id)
}

/// Returns whether a generated column or CHECK constraint uses `DEFAULT(column)` of a column whose default
/// has changed.
fn reads_changed_default(old: &TableInfo, new: &TableInfo) -> Result<bool> {
    let computed = new.columns.iter().filter_map(|column| Some(&column.generated.as_ref()?.expr));
    let checked = new.checks.iter().filter(|check| check.enforced).map(|check| &check.expr);
    let default =
        |table: &TableInfo, name: &str| table.column(name).map(|(_, column)| column.default.clone());
    for text in computed.chain(checked) {
        let names = expression::default_references(&rutile_parser::parse_expr(text)?);
        if names.iter().any(|name| default(old, name) != default(new, name)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Checks that columns referenced by expressions are not dropped or renamed, unless the statement also
/// redefines the expression.
///
/// # Errors
///
/// Returns error 3959 or 3766, `KeyPartNeedsColumn` or `GeneratedNeedsColumn`.
pub fn check_dependencies(altered: &mut AlteredTable) -> Result<()> {
    let old = altered.old.clone();
    let new = &altered.table;
    let moved = |names: Vec<String>| names.into_iter().find(|name| id(&old, name) != id(new, name));
    for check in &old.checks {
        if !new.checks.contains(check) {
            continue;
        }
        if let Some(name) = moved(expression::references(&check.expr)?) {
            return Err(Error::DependentByCheckConstraint { name: check.name.clone(), column: name });
        }
    }
    let mut recomputed = reads_changed_default(&old, new)?;
    for before in &old.columns {
        let Some(column) = new.columns.iter().find(|column| column.id == before.id) else { continue };
        let is_redefined = altered.redefined_columns.contains(&column.id);
        if let Some(name) = moved(generated::references(before)?) {
            match (is_redefined, column.hidden) {
                // The same text may now refer to a different column.
                (true, _) => recomputed = true,
                (false, true) => return Err(Error::KeyPartNeedsColumn { column: name }),
                (false, false) => return Err(Error::GeneratedNeedsColumn { column: name }),
            }
        }
        if let Some(name) = moved(default_expr::references(before)?).filter(|_| !is_redefined) {
            return Err(Error::DependentByDefaultGeneratedValue { column: name, table: old.name.clone() });
        }
    }
    if recomputed {
        altered.require_rebuild(DdlAlgorithm::Copy);
    }
    Ok(())
}
