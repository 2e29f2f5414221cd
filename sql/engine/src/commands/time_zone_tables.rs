//! The statements that load the time zone tables, such as the output of `mysql_tzinfo_to_sql`.
//!
//! Time zones are built in, so these statements are authorized and then skipped with a note.

use rutile_auth::Privileges;
use rutile_ddl::mysql_tables;
use rutile_error::{Error, Result, WarningLevel};
use rutile_parser::ast::{Statement, TableRef};

use crate::runner::Frame;

const TABLES: [&str; 5] = [
    "time_zone",
    "time_zone_leap_second",
    "time_zone_name",
    "time_zone_transition",
    "time_zone_transition_type",
];

/// A statement that empties or fills a time zone table.
pub(super) struct TimeZoneLoad {
    table: &'static str,
    privilege: Privileges,
}

impl TimeZoneLoad {
    /// Returns `None` for any other statement.
    pub(super) fn of(statement: &Statement, frame: &Frame) -> Option<TimeZoneLoad> {
        let (name, privilege) = match statement {
            Statement::Insert(insert) => (&insert.table, Privileges::INSERT),
            Statement::TruncateTable(name) => (name, Privileges::DROP),
            Statement::Delete(delete) if let [TableRef::Table(table)] = delete.from.as_slice() => {
                (&table.name, Privileges::DELETE)
            }
            _ => return None,
        };
        let case = frame.name_case();
        if !mysql_tables::is_in_mysql_database(case, name, frame.database.as_deref()) {
            return None;
        }
        let table = TABLES.into_iter().find(|table| case.equal(table, &name.name))?;
        Some(TimeZoneLoad { table, privilege })
    }

    /// Authorizes the statement, and notes that it has no effect.
    pub(super) fn skip(&self, frame: &Frame) -> Result<()> {
        frame.identity.security_context().check_table(self.privilege, mysql_tables::DATABASE, self.table)?;
        frame.identity.check_writable()?;
        frame.warnings.add(WarningLevel::Note, &Error::TimeZonesBuiltIn);
        Ok(())
    }
}
