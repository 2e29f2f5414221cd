//! Length limits for table, column, index and partition comments. An overlong comment is an error in strict
//! mode and is truncated otherwise.

use std::sync::Arc;

use rutile_expr::EvalContext;

use rutile_error::{Error, Result};
use rutile_schema::model::TableInfo;

const TABLE_COMMENT_CHARS_MAX: usize = 2048;
const COLUMN_OR_INDEX_COMMENT_CHARS_MAX: usize = 1024;
const PARTITION_COMMENT_CHARS_MAX: usize = 1024;

/// Enforces the length limits on all comments of a definition.
///
/// # Errors
///
/// Returns error 1628, 1629 or 1688 for an overlong comment in strict mode.
pub fn enforce_limits(table: &mut TableInfo, eval: &EvalContext) -> Result<()> {
    let name = &table.name;
    let error = || Error::TooLongTableComment { table: name.clone(), max: TABLE_COMMENT_CHARS_MAX };
    enforce_limit(&mut table.comment, TABLE_COMMENT_CHARS_MAX, error, eval)?;
    for column in &mut table.columns {
        let name = &column.name;
        let error =
            || Error::TooLongFieldComment { column: name.clone(), max: COLUMN_OR_INDEX_COMMENT_CHARS_MAX };
        enforce_limit(&mut column.comment, COLUMN_OR_INDEX_COMMENT_CHARS_MAX, error, eval)?;
    }
    for index in
        table.indexes.iter_mut().filter(|index| index.comment.len() > COLUMN_OR_INDEX_COMMENT_CHARS_MAX)
    {
        let index = Arc::make_mut(index);
        let name = &index.name;
        let error =
            || Error::TooLongIndexComment { index: name.clone(), max: COLUMN_OR_INDEX_COMMENT_CHARS_MAX };
        enforce_limit(&mut index.comment, COLUMN_OR_INDEX_COMMENT_CHARS_MAX, error, eval)?;
    }
    Ok(())
}

/// Enforces the length limit on the comment of a partition.
///
/// # Errors
///
/// Returns error 1793 for an overlong comment in strict mode.
pub fn enforce_partition_limit(comment: &mut String, partition: &str, eval: &EvalContext) -> Result<()> {
    let error = || Error::TooLongPartitionComment {
        partition: partition.to_owned(),
        max: PARTITION_COMMENT_CHARS_MAX,
    };
    enforce_limit(comment, PARTITION_COMMENT_CHARS_MAX, error, eval)
}

fn enforce_limit(
    comment: &mut String,
    max: usize,
    error: impl FnOnce() -> Error,
    eval: &EvalContext,
) -> Result<()> {
    let Some((end, _)) = comment.char_indices().nth(max) else { return Ok(()) };
    let error = error();
    if eval.sql_mode.is_strict() {
        return Err(error);
    }
    comment.truncate(end);
    warn_once(&error, eval);
    Ok(())
}

/// Raises a warning unless it has been raised, because a statement may build its definition several times.
pub fn warn_once(error: &Error, eval: &EvalContext) {
    let message = error.to_string();
    if eval.warnings.list().iter().all(|warning| warning.message != message) {
        eval.warn(error);
    }
}
