//! The settings that depend on which part of a statement is being bound.

use rutile_expr::EvalContext;
use rutile_schema::model::ColumnInfo;
use rutile_types::{Charset, Collation, SqlMode};

/// The settings for the text that is being bound. The entry point sets them for the whole statement, and
/// `Binder::with_mode` overrides them for one part, such as a view's query.
#[derive(Clone, Copy)]
pub(super) struct BindMode<'a> {
    /// The purpose for which the tables of the current FROM clause are read.
    pub purpose: ScanPurpose,
    /// The collation of string literals in a view or an inlined function. `None` means
    /// `collation_connection`.
    pub literal_collation: Option<Collation>,
    /// The character set in which the text was sent: the session's, or that of the session that created the
    /// view or function.
    pub client_charset: Charset,
    /// `default_collation_for_utf8mb4`, except in the expressions of a table definition.
    pub utf8mb4_collation: Collation,
    /// Whether a default, a generated column or a CHECK constraint is being bound.
    pub in_table_definition: bool,
    /// The table's columns by offset, while expressions of its definition are bound. The table may not be in
    /// the schema yet.
    pub definition_columns: &'a [ColumnInfo],
    /// Whether the statement is INSERT, REPLACE, UPDATE, DELETE or LOAD DATA.
    pub is_dml: bool,
    /// Whether ONLY_FULL_GROUP_BY is enforced. It applies to a view's query when the view is read, but not
    /// when the view is defined, described or locked.
    pub checks_grouping: bool,
}

impl BindMode<'_> {
    /// Returns the settings for text that the session has sent.
    pub fn new(eval: &EvalContext) -> Self {
        BindMode {
            purpose: ScanPurpose::Read,
            literal_collation: None,
            client_charset: eval.client_charset,
            utf8mb4_collation: eval.utf8mb4_collation,
            in_table_definition: false,
            definition_columns: &[],
            is_dml: false,
            checks_grouping: eval.sql_mode.contains(SqlMode::ONLY_FULL_GROUP_BY),
        }
    }

    pub fn with_purpose(self, purpose: ScanPurpose) -> Self {
        BindMode { purpose, ..self }
    }
}

/// The purpose for which a table's rows are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanPurpose {
    Read,
    /// The rows will be modified, so the scan includes all columns and their keys.
    Modify,
}
