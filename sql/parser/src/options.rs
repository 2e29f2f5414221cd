//! The settings that change how SQL text is parsed.

use std::num::NonZeroU32;

use rutile_types::{Charset, SqlMode};
use serde::{Deserialize, Serialize};

use crate::name_case::NameCase;

/// The `sql_mode` flags and other settings that affect parsing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash, Serialize, Deserialize)]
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
    /// The version of the MySQL server that has run the text before, such as 80036. Its version comments are
    /// then read as that server read them, and extension comments are ignored. `None` for text that is
    /// addressed to Rutile.
    pub source_version: Option<NonZeroU32>,
    /// The character set of text that has not been [converted to UTF-8](crate::text::charset). Such text can
    /// be split into tokens, but must be converted before it is parsed.
    #[serde(skip)]
    pub charset: Option<Charset>,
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
            source_version: None,
            charset: None,
        }
    }

    /// Returns `mode` with the flags of these options, so that a server with that mode parses text in the
    /// same way.
    pub fn applied_to(self, mode: SqlMode) -> SqlMode {
        let flags = [
            (SqlMode::ANSI_QUOTES, self.ansi_quotes),
            (SqlMode::PIPES_AS_CONCAT, self.pipes_as_concat),
            (SqlMode::NO_BACKSLASH_ESCAPES, self.no_backslash_escapes),
            (SqlMode::HIGH_NOT_PRECEDENCE, self.high_not_precedence),
            (SqlMode::IGNORE_SPACE, self.ignore_space),
        ];
        let mut applied = mode;
        for (flag, is_on) in flags {
            applied = if is_on { SqlMode(applied.0 | flag.0) } else { applied.without(flag) };
        }
        // The name ANSI would turn its flags on again.
        if applied == mode { mode } else { applied.without(SqlMode::ANSI) }
    }

    /// Returns these options for text from a MySQL server of this version, or with 0, for text that is
    /// addressed to Rutile.
    #[must_use]
    pub fn with_source_version(self, version: u32) -> ParseOptions {
        ParseOptions { source_version: NonZeroU32::new(version), ..self }
    }

    /// Returns these options for text that is still in the character set of its client.
    #[must_use]
    pub fn with_charset(self, charset: Charset) -> ParseOptions {
        ParseOptions { charset: (!charset.is_utf8()).then_some(charset), ..self }
    }

    /// Returns these options for a cluster with this `lower_case_table_names`.
    #[must_use]
    pub fn with_name_case(self, name_case: NameCase) -> ParseOptions {
        ParseOptions { name_case, ..self }
    }
}
