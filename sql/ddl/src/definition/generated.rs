//! Validation of generated column definitions and their column references.

use rutile_expr::EvalContext;

use super::expression::{self, ExprOwner};
use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_schema::model::{ColumnInfo, GeneratedColumn, TableInfo};

/// Builds the generated column definition of a column, if it has one.
///
/// # Errors
///
/// Returns `WrongUsage` for a conflicting attribute such as DEFAULT, or fails if the expression is not
/// allowed.
pub fn from_column_def(def: &ast::ColumnDef, ctx: &EvalContext) -> Result<Option<GeneratedColumn>> {
    use ast::ColumnOption as O;
    let generated = def.options.iter().find_map(|option| match option {
        O::Generated { expr, text, stored } => Some((expr, text, *stored)),
        _ => None,
    });
    let Some((expr, text, stored)) = generated else { return Ok(None) };
    for option in &def.options {
        let attribute = match option {
            O::Default { .. } => "DEFAULT",
            O::AutoIncrement => "AUTO_INCREMENT",
            O::AutoRandom { .. } => "AUTO_RANDOM",
            O::OnUpdate(_) => "ON UPDATE",
            O::ColumnFormat(_) => "COLUMN_FORMAT",
            O::Storage(_) => "STORAGE",
            _ => continue,
        };
        return Err(Error::WrongUsage { left: attribute.into(), right: "generated column".into() });
    }
    Ok(Some(GeneratedColumn {
        expr: expression::stored(ExprOwner::Generated(&def.name), expr, text, ctx)?,
        stored,
    }))
}

/// Returns the columns referenced by a generated column's expression.
///
/// # Errors
///
/// Fails if the stored expression cannot be parsed.
pub fn references(column: &ColumnInfo) -> Result<Vec<String>> {
    column.generated.as_ref().map_or(Ok(Vec::new()), |generated| expression::references(&generated.expr))
}

/// Checks that generated columns reference only existing columns that are computed earlier.
///
/// # Errors
///
/// Fails for a reference to a missing, AUTO_INCREMENT or later generated column, or a virtual column in the
/// primary key.
pub fn check(table: &TableInfo) -> Result<()> {
    for (offset, column) in table.columns.iter().enumerate() {
        for name in references(column)? {
            let other = table
                .column_offset(&name)
                .ok_or_else(|| Error::bad_field(name.clone(), "generated column function"))?;
            let target = &table.columns[other];
            if target.auto_increment {
                return Err(Error::GeneratedRefersToAutoIncrement { column: column.name.clone() });
            }
            if other >= offset && target.generated.is_some() {
                return Err(Error::GeneratedColumnNonPrior);
            }
        }
    }
    let mut key = table.primary().into_iter().flat_map(|primary| &primary.columns);
    if key.any(|part| table.columns[part.offset].is_virtual()) {
        Err(Error::UnsupportedActionOnGeneratedColumn {
            what: "Defining a virtual generated column as primary key",
        })
    } else {
        Ok(())
    }
}
