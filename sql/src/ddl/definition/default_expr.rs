//! `DEFAULT (expression)`: what such an expression may refer to.

use rutile_catalog::model::{ColumnDefault, ColumnInfo, TableInfo};
use rutile_error::{Error, Result};

/// The columns that a column's default refers to.
pub fn references(column: &ColumnInfo) -> Result<Vec<String>> {
    let ColumnDefault::Expr(text) = &column.default else { return Ok(Vec::new()) };
    Ok(rutile_parser::parse_expr(text)?.column_names().into_iter().map(|name| name.name.clone()).collect())
}

/// Checks what the expressions of a table refer to: columns that exist, are computed before, and count nothing themselves.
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
