//! The privileges for effects that several statements can have. They are checked where the effect is decided,
//! whatever the statement.

use rutile_error::{Error, Result};

use crate::{GlobalPrivilege as Global, Privileges, SecurityContext};

impl SecurityContext {
    /// Checks that the account may set restricted session variables, such as `sql_log_bin` and
    /// `rutile_triggers`.
    ///
    /// # Errors
    ///
    /// Returns `SpecificAccessDenied` (1227) otherwise.
    pub fn check_restricted_variables(&self) -> Result<()> {
        self.check_global(&[Global::SUPER, Global::SYSTEM_VARIABLES_ADMIN, Global::SESSION_VARIABLES_ADMIN])
    }

    /// Checks that the account may change the rows of a table without firing its triggers. It must be able to
    /// drop the triggers, or to turn off `rutile_triggers`.
    ///
    /// # Errors
    ///
    /// Returns `SkipTriggersDenied` (1142) otherwise.
    pub fn check_skip_triggers(&self, database: &str, table: &str) -> Result<()> {
        if self.on_table(database, table).has(Privileges::TRIGGER)
            || self.check_restricted_variables().is_ok()
        {
            return Ok(());
        }
        Err(Error::SkipTriggersDenied { account: self.account.to_string(), table: table.to_owned() })
    }
}
