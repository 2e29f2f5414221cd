//! Validation of the column references in `DEFAULT (expression)`.

use rutile_error::{Error, Result};
use rutile_schema::model::{ColumnDefault, ColumnInfo, TableInfo};

/// Returns the columns referenced by a column's default expression.
///
/// # Errors
///
/// Fails if the stored expression cannot be parsed.
pub fn references(column: &ColumnInfo) -> Result<Vec<String>> {
    let ColumnDefault::Expr(text) = &column.default else { return Ok(Vec::new()) };
    Ok(rutile_parser::parse_expr(text)?.column_names().into_iter().map(|name| name.name.clone()).collect())
}

/// Checks that default expressions reference only existing columns that are computed earlier and are not
/// AUTO_INCREMENT.
///
/// # Errors
///
/// Returns error 1054, 3767 or 3768 for an invalid reference.
pub fn check(table: &TableInfo) -> Result<()> {
    for (offset, column) in table.columns.iter().enumerate() {
        for name in references(column)? {
            let other = table
                .column_offset(&name)
                .ok_or_else(|| Error::bad_field(name.clone(), "default value expression"))?;
            let target = &table.columns[other];
            let computed = target.generated.is_some() || matches!(target.default, ColumnDefault::Expr(_));
            if target.auto_increment {
                return Err(Error::DefaultValGeneratedRefAutoInc { column: column.name.clone() });
            }
            if other >= offset && computed {
                return Err(Error::DefaultValGeneratedNonPrior { column: column.name.clone() });
            }
        }
    }
    Ok(())
}
