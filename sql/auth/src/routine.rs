//! Privileges on individual procedures and functions.

use rutile_parser::NameCase;
use rutile_parser::ast::ProgramKind;
use serde::{Deserialize, Serialize};

use super::privileges::Privileges;
use crate::names::{AccountName, names_equal};

/// The privileges granted on one procedure or function.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutineGrant {
    pub kind: ProgramKind,
    pub database: String,
    pub name: String,
    pub privileges: Privileges,
    /// `user@host` of the most recent grantor.
    pub grantor: String,
    /// Time of the most recent grant, in milliseconds since the Unix epoch.
    pub at_ms: i64,
}

impl RoutineGrant {
    pub(super) fn is_on(&self, case: NameCase, kind: ProgramKind, database: &str, name: &str) -> bool {
        self.kind == kind && names_equal(&self.name, name) && case.same_database(&self.database, database)
    }

    /// Adds privileges, and records who granted them and when.
    pub fn add(&mut self, privileges: Privileges, grantor: &AccountName) {
        self.privileges = self.privileges.or(privileges);
        self.grantor = format!("{}@{}", grantor.user, grantor.host);
        self.at_ms = rutile_base::clock::now_us() / 1000;
    }
}
