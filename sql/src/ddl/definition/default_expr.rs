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
            let (code, rest) = match () {
                () if target.auto_increment => (3768, "an auto-increment column."),
                () if other >= offset && computed => (
                    3767,
                    "a column defined after it if that column is a generated column or has an expression as \
                     default value.",
                ),
                () => continue,
            };
            let message =
                format!("Default value expression of column '{}' cannot refer to {rest}", column.name);
            return Err(Error::Mysql { code, state: "HY000", message });
        }
    }
    Ok(())
}
