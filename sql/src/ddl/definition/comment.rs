//! Comments that are longer than MySQL keeps them: an error in strict mode, cut off otherwise.

use std::sync::Arc;

use rutile_expr::EvalContext;
use rutile_expr::context::Level;

use rutile_catalog::model::TableInfo;
use rutile_error::{Error, Result};

const TABLE_MAX: usize = 2048;
const PART_MAX: usize = 1024;

/// Looks at all comments of a definition.
pub fn fit(table: &mut TableInfo, eval: &EvalContext) -> Result<()> {
    let name = &table.name;
    let message = || format!("Comment for table '{name}' is too long (max = {TABLE_MAX})");
    fit_one(&mut table.comment, TABLE_MAX, 1628, message, eval)?;
    for column in &mut table.columns {
        let name = &column.name;
        let message = || {
            format!(
                "The maximum supported character limit for the field, '{name}', has been exceeded (max = {PART_MAX})"
            )
        };
        fit_one(&mut column.comment, PART_MAX, 1629, message, eval)?;
    }
    for index in table.indexes.iter_mut().filter(|index| index.comment.len() > PART_MAX) {
        let index = Arc::make_mut(index);
        let name = &index.name;
        let message = || format!("Comment for index '{name}' is too long (max = {PART_MAX})");
        fit_one(&mut index.comment, PART_MAX, 1688, message, eval)?;
    }
    Ok(())
}

fn fit_one(
    comment: &mut String,
    max: usize,
    code: u16,
    message: impl Fn() -> String,
    eval: &EvalContext,
) -> Result<()> {
    let Some((end, _)) = comment.char_indices().nth(max) else { return Ok(()) };
    if eval.sql_mode.is_strict() {
        return Err(Error::Mysql { code, state: "HY000", message: message() });
    }
    comment.truncate(end);
    // A definition may be made more than once for a statement.
    if eval.warnings.list().iter().all(|warning| warning.message != message()) {
        eval.warnings.push(Level::Warning, code, message());
    }
    Ok(())
}
