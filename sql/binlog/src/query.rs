//! The body of a QUERY event: a statement and the session state in which a replica must run it.

use rutile_types::Collation;

use crate::encoding::{put_le, put_short, short};

/// Codes of status variables.
mod status {
    pub const FLAGS2: u8 = 0;
    pub const SQL_MODE: u8 = 1;
    pub const AUTO_INCREMENT: u8 = 3;
    pub const CHARSET: u8 = 4;
    pub const TIME_ZONE: u8 = 5;
    pub const CATALOG: u8 = 6;
    pub const INVOKER: u8 = 11;
    pub const MICROSECONDS: u8 = 13;
    pub const EXPLICIT_DEFAULTS_FOR_TIMESTAMP: u8 = 16;
    pub const DEFAULT_COLLATION_FOR_UTF8MB4: u8 = 18;
}

/// Bits of the `FLAGS2` status variable.
const NO_FOREIGN_KEY_CHECKS: u32 = 1 << 26;
const RELAXED_UNIQUE_CHECKS: u32 = 1 << 27;

/// The ID of `utf8mb4_general_ci`, which every replica knows.
const PORTABLE_COLLATION: u16 = 45;

/// A statement with its session state. Collations are given by ID, and `None` leaves a variable out.
#[derive(Debug, Clone)]
pub struct Query<'a> {
    /// The statement, in the character set of `client_collation`.
    pub text: &'a [u8],
    /// The default database, or an empty string.
    pub database: &'a str,
    pub connection_id: u32,
    /// The bits of `sql_mode`.
    pub sql_mode: u64,
    /// A collation of `character_set_client`.
    pub client_collation: u16,
    pub connection_collation: u16,
    pub server_collation: u16,
    pub default_collation_for_utf8mb4: u16,
    /// The value of `time_zone`.
    pub time_zone: Option<&'a str>,
    /// The fractional part of the statement's time.
    pub microseconds: Option<u32>,
    /// The user and host that CURRENT_USER() returns.
    pub invoker: Option<(&'a str, &'a str)>,
    pub foreign_key_checks: bool,
    pub unique_checks: bool,
    pub explicit_defaults_for_timestamp: Option<bool>,
    pub auto_increment_increment: u16,
    pub auto_increment_offset: u16,
}

impl<'a> Query<'a> {
    /// Returns a UTF-8 statement with no default database, an empty `sql_mode` and all checks enabled.
    #[must_use]
    pub fn new(text: &'a str) -> Query<'a> {
        Query {
            text: text.as_bytes(),
            database: "",
            connection_id: 0,
            sql_mode: 0,
            client_collation: PORTABLE_COLLATION,
            connection_collation: PORTABLE_COLLATION,
            server_collation: PORTABLE_COLLATION,
            default_collation_for_utf8mb4: Collation::DEFAULT.id(),
            time_zone: None,
            microseconds: None,
            invoker: None,
            foreign_key_checks: true,
            unique_checks: true,
            explicit_defaults_for_timestamp: None,
            auto_increment_increment: 1,
            auto_increment_offset: 1,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let variables = self.status_variables();
        let database = short(self.database);
        let mut out = Vec::with_capacity(14 + variables.len() + database.len() + self.text.len());
        out.extend(self.connection_id.to_le_bytes());
        // The execution time.
        put_le(&mut out, 0, 4);
        out.push(database.len() as u8);
        // The error number.
        put_le(&mut out, 0, 2);
        put_le(&mut out, variables.len() as u64, 2);
        out.extend(variables);
        out.extend(database);
        out.push(0);
        out.extend(self.text);
        out
    }

    /// Encodes the status variables in MySQL's order, because a reader stops at the first unknown one.
    fn status_variables(&self) -> Vec<u8> {
        let flags = if self.foreign_key_checks { 0 } else { NO_FOREIGN_KEY_CHECKS }
            | if self.unique_checks { 0 } else { RELAXED_UNIQUE_CHECKS };
        let mut out = Vec::with_capacity(64);
        out.push(status::FLAGS2);
        out.extend(flags.to_le_bytes());
        out.push(status::SQL_MODE);
        out.extend(self.sql_mode.to_le_bytes());
        out.push(status::CATALOG);
        put_short(&mut out, "std");
        let auto_increment = [self.auto_increment_increment, self.auto_increment_offset];
        if auto_increment != [1, 1] {
            out.push(status::AUTO_INCREMENT);
            out.extend(auto_increment.into_iter().flat_map(u16::to_le_bytes));
        }
        out.push(status::CHARSET);
        let collations = [self.client_collation, self.connection_collation, self.server_collation];
        out.extend(collations.into_iter().flat_map(u16::to_le_bytes));
        if let Some(zone) = self.time_zone {
            out.push(status::TIME_ZONE);
            put_short(&mut out, zone);
        }
        if let Some((user, host)) = self.invoker {
            out.push(status::INVOKER);
            put_short(&mut out, user);
            put_short(&mut out, host);
        }
        if let Some(microseconds) = self.microseconds {
            out.push(status::MICROSECONDS);
            put_le(&mut out, microseconds.into(), 3);
        }
        if let Some(is_explicit) = self.explicit_defaults_for_timestamp {
            out.extend([status::EXPLICIT_DEFAULTS_FOR_TIMESTAMP, u8::from(is_explicit)]);
        }
        out.push(status::DEFAULT_COLLATION_FOR_UTF8MB4);
        out.extend(self.default_collation_for_utf8mb4.to_le_bytes());
        out
    }
}
