//! The implicit defaults of `TIMESTAMP NOT NULL` columns while `explicit_defaults_for_timestamp` is off. See
//! "Automatic Initialization and Updating for TIMESTAMP and DATETIME" in the MySQL manual.

use rutile_expr::EvalContext;
use rutile_types::SqlMode;

use rutile_error::{Error, Result};
use rutile_schema::model::{ColumnDefault, ColumnInfo};

/// The origin of a column's definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The statement defines the column.
    Declared,
    /// ALTER TABLE keeps the column.
    Kept,
    /// CREATE TABLE … SELECT derives the column from its query.
    Selected,
}

/// Completes the columns that have no default. The table's first TIMESTAMP gets `DEFAULT CURRENT_TIMESTAMP`
/// and `ON UPDATE CURRENT_TIMESTAMP` if it has neither, and the others default to zero. As in MySQL, only
/// declared columns get the default, but a kept column also gets `ON UPDATE`.
///
/// # Errors
///
/// Returns `InvalidDefault` if `NO_ZERO_DATE` forbids the zero.
pub fn add_defaults(
    columns: &mut [ColumnInfo],
    origin: impl Fn(&ColumnInfo) -> Origin,
    eval: &EvalContext,
) -> Result<()> {
    if eval.explicit_defaults_for_timestamp {
        return Ok(());
    }
    let timestamps = columns.iter_mut().filter(|column| column.ty.is_timestamp() && !column.hidden);
    for (position, column) in timestamps.enumerate() {
        if !column.ty.not_null || column.generated.is_some() || column.default != ColumnDefault::None {
            continue;
        }
        match origin(column) {
            Origin::Declared if position == 0 && !column.on_update_now => {
                column.default = ColumnDefault::CurrentTimestamp;
                column.on_update_now = true;
            }
            Origin::Kept if position == 0 => column.on_update_now = true,
            _ if eval.sql_mode.contains(SqlMode::NO_ZERO_DATE) => {
                return Err(Error::InvalidDefault { column: column.name.clone() });
            }
            Origin::Declared => column.default = ColumnDefault::implicit(&column.ty),
            Origin::Kept | Origin::Selected => {}
        }
    }
    Ok(())
}
