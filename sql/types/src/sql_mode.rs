//! The `sql_mode` flags (MySQL manual, "Server SQL Modes").

use rutile_error::Result;

/// The flags of sql_mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct SqlMode(pub u64);

macro_rules! sql_modes {
    ($($name:ident = $bit:literal;)*) => {
        impl SqlMode {
            $(#[doc = stringify!($name)] pub const $name: SqlMode = SqlMode(1 << $bit);)*

            /// Names of the individual modes, in MySQL's order.
            pub const NAMES: &'static [(&'static str, SqlMode)] = &[$((stringify!($name), SqlMode(1 << $bit)),)*];
        }
    };
}

sql_modes! {
    REAL_AS_FLOAT = 0;
    PIPES_AS_CONCAT = 1;
    ANSI_QUOTES = 2;
    IGNORE_SPACE = 3;
    ONLY_FULL_GROUP_BY = 5;
    NO_UNSIGNED_SUBTRACTION = 6;
    NO_DIR_IN_CREATE = 7;
    ANSI = 18;
    NO_AUTO_VALUE_ON_ZERO = 19;
    NO_BACKSLASH_ESCAPES = 20;
    STRICT_TRANS_TABLES = 21;
    STRICT_ALL_TABLES = 22;
    NO_ZERO_IN_DATE = 23;
    NO_ZERO_DATE = 24;
    ALLOW_INVALID_DATES = 25;
    ERROR_FOR_DIVISION_BY_ZERO = 26;
    TRADITIONAL = 27;
    HIGH_NOT_PRECEDENCE = 29;
    NO_ENGINE_SUBSTITUTION = 30;
    PAD_CHAR_TO_FULL_LENGTH = 31;
    TIME_TRUNCATE_FRACTIONAL = 32;
}

impl SqlMode {
    /// MySQL 8.4's default.
    pub const DEFAULT: SqlMode = SqlMode(
        SqlMode::ONLY_FULL_GROUP_BY.0
            | SqlMode::STRICT_TRANS_TABLES.0
            | SqlMode::NO_ZERO_IN_DATE.0
            | SqlMode::NO_ZERO_DATE.0
            | SqlMode::ERROR_FOR_DIVISION_BY_ZERO.0
            | SqlMode::NO_ENGINE_SUBSTITUTION.0,
    );

    /// Returns true if all of `flags` are set.
    #[inline]
    #[must_use]
    pub const fn contains(self, flags: SqlMode) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Returns the mode with `flags` cleared.
    #[inline]
    #[must_use]
    pub const fn without(self, flags: SqlMode) -> SqlMode {
        SqlMode(self.0 & !flags.0)
    }

    /// Returns true if STRICT_TRANS_TABLES or STRICT_ALL_TABLES is set.
    #[inline]
    #[must_use]
    pub const fn is_strict(self) -> bool {
        self.0 & (SqlMode::STRICT_TRANS_TABLES.0 | SqlMode::STRICT_ALL_TABLES.0) != 0
    }

    /// Parses a comma-separated list of mode names.
    ///
    /// # Errors
    ///
    /// Returns the first unknown name.
    pub fn parse(text: &str) -> Result<SqlMode, String> {
        let mut mode = SqlMode::default();
        for name in text.split(',').map(str::trim).filter(|n| !n.is_empty()) {
            let entry = SqlMode::NAMES.iter().find(|(n, _)| n.eq_ignore_ascii_case(name));
            mode.0 |= entry.ok_or_else(|| name.to_string())?.1.0;
        }
        Ok(mode.expanded())
    }

    /// Adds the modes implied by the combination modes ANSI and TRADITIONAL.
    fn expanded(mut self) -> SqlMode {
        if self.contains(SqlMode::ANSI) {
            self.0 |= SqlMode::REAL_AS_FLOAT.0
                | SqlMode::PIPES_AS_CONCAT.0
                | SqlMode::ANSI_QUOTES.0
                | SqlMode::IGNORE_SPACE.0
                | SqlMode::ONLY_FULL_GROUP_BY.0;
        }
        if self.contains(SqlMode::TRADITIONAL) {
            self.0 |= SqlMode::STRICT_TRANS_TABLES.0
                | SqlMode::STRICT_ALL_TABLES.0
                | SqlMode::NO_ZERO_IN_DATE.0
                | SqlMode::NO_ZERO_DATE.0
                | SqlMode::ERROR_FOR_DIVISION_BY_ZERO.0
                | SqlMode::NO_ENGINE_SUBSTITUTION.0;
        }
        self
    }
}

impl std::fmt::Display for SqlMode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let set = SqlMode::NAMES.iter().filter(|(_, flag)| self.contains(*flag)).map(|(name, _)| *name);
        f.write_str(&set.collect::<Vec<_>>().join(","))
    }
}
