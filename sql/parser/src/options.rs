//! The settings that change how SQL text is parsed.

use rutile_expr::SqlMode;

use crate::name_case::NameCase;

/// The `sql_mode` flags and other settings that affect parsing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
pub struct ParseOptions {
    /// `"x"` is an identifier.
    pub ansi_quotes: bool,
    /// `||` is string concatenation.
    pub pipes_as_concat: bool,
    /// `\` in a string is an ordinary character.
    pub no_backslash_escapes: bool,
    /// `NOT a BETWEEN b AND c` is `(NOT a) BETWEEN b AND c`.
    pub high_not_precedence: bool,
    /// Spaces are allowed between a built-in function's name and its parenthesis.
    pub ignore_space: bool,
    /// Determines whether the names of databases and tables are converted to lower case.
    pub name_case: NameCase,
}

impl ParseOptions {
    /// Returns the options for a session with this `sql_mode`.
    pub fn from_sql_mode(mode: SqlMode) -> ParseOptions {
        ParseOptions {
            ansi_quotes: mode.contains(SqlMode::ANSI_QUOTES),
            pipes_as_concat: mode.contains(SqlMode::PIPES_AS_CONCAT),
            no_backslash_escapes: mode.contains(SqlMode::NO_BACKSLASH_ESCAPES),
            high_not_precedence: mode.contains(SqlMode::HIGH_NOT_PRECEDENCE),
            ignore_space: mode.contains(SqlMode::IGNORE_SPACE),
            name_case: NameCase::default(),
        }
    }

    /// Returns these options for a cluster with this `lower_case_table_names`.
    #[must_use]
    pub fn with_name_case(self, name_case: NameCase) -> ParseOptions {
        ParseOptions { name_case, ..self }
    }
}
