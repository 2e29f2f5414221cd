//! Checks of the privileges on the tables that a plan uses.

use std::collections::HashSet;

use rutile_auth::{AccountName, AccountSet, Privileges, SecurityContext};
use rutile_error::Result;
use rutile_schema::model::{ColumnInfo, InfoSchema, TableEntry, TableInfo, TableKind};

use super::TableUse;

/// `FOR UPDATE` needs one of these privileges.
const LOCK_PRIVILEGES: Privileges = Privileges::UPDATE.or(Privileges::DELETE).or(Privileges::LOCK_TABLES);

/// Returns whether access to a table needs privileges. A session's temporary tables need none. The exception
/// is the session's private copies of the `mysql` tables, because it gets those copies without creating them.
pub fn needs_privileges(db: &str, table: &TableInfo) -> bool {
    !table.id.is_temporary() || db.eq_ignore_ascii_case("mysql")
}

/// Returns the privileges of the definer of a view or program. A definer that does not exist has no
/// privileges.
pub fn definer_access((user, host): &(String, String), accounts: &AccountSet) -> SecurityContext {
    let name = AccountName::new(user, host);
    accounts.security_context(accounts.resolve_definer(&name).map_or(&name, |account| &account.name))
}

/// Returns the tables of `schema` that have the ID of an earlier definition, or hold any of its rows. After
/// EXCHANGE PARTITION there can be several such tables. A table may be returned more than once.
fn present_tables<'a>(
    earlier: &TableInfo,
    schema: &'a InfoSchema,
) -> impl Iterator<Item = &'a TableEntry> + use<'a> {
    std::iter::once(earlier.id).chain(earlier.physical_ids()).filter_map(|id| schema.owner_of(id))
}

/// Checks that the account may read `columns` of an earlier definition of a table under the current names of
/// the table and its columns, if the table still exists. Without this check, an account with SELECT on `t`
/// could still read the old rows after `RENAME TABLE t TO secret`.
///
/// # Errors
///
/// Fails with error 1142, which does not reveal the new names.
pub fn check_present_names<'a>(
    access: &SecurityContext,
    earlier: &TableInfo,
    columns: impl Iterator<Item = &'a ColumnInfo>,
    schema: &InfoSchema,
) -> Result<()> {
    if access.reads_all_history() {
        return Ok(());
    }
    let columns = Vec::from_iter(columns);
    let mut checked = HashSet::new();
    for (database, current) in present_tables(earlier, schema).filter(|(_, table)| checked.insert(table.id)) {
        let names: Vec<&str> = if current.id == earlier.id {
            let name = |column: &&'a ColumnInfo| {
                let kept = current.columns.iter().find(|kept| kept.id == column.id);
                kept.filter(|_| current.kind == TableKind::Base).unwrap_or(column).name.as_str()
            };
            columns.iter().map(name).collect()
        } else {
            // The column IDs of two tables are unrelated.
            current.public_columns().map(|(_, column)| column.name.as_str()).collect()
        };
        access
            .check_table(Privileges::SELECT, &database.name, &current.name)
            .and_then(|()| access.check_columns(Privileges::SELECT, &database.name, &current.name, names))
            .map_err(|_| access.denied(Privileges::SELECT, &earlier.name))?;
    }
    Ok(())
}

impl TableUse {
    /// Checks the privileges on the table and on its columns.
    ///
    /// # Errors
    ///
    /// Fails with error 1142 or 1143.
    pub fn check(&self, access: &SecurityContext) -> Result<()> {
        self.check_table(access).and_then(|()| self.check_columns(access))
    }

    /// The part of [`TableUse::check`] that MySQL does for all tables first.
    ///
    /// # Errors
    ///
    /// Fails with error 1142.
    pub fn check_table(&self, access: &SecurityContext) -> Result<()> {
        let db = &self.db;
        let table = &self.table;
        if !needs_privileges(db, table) {
            return Ok(());
        }
        access.check_table(self.privileges, db, &table.name)?;
        if self.locks_exclusively && !access.has_any_on_table(LOCK_PRIVILEGES, db, &table.name) {
            return Err(access.denied_command("SELECT with locking clause", &table.name));
        }
        Ok(())
    }

    /// The part of [`TableUse::check`] that concerns single columns.
    ///
    /// # Errors
    ///
    /// Fails with error 1143, or with 1142 for a column that the statement does not name.
    pub fn check_columns(&self, access: &SecurityContext) -> Result<()> {
        let db = &self.db;
        let table = &self.table;
        if !needs_privileges(db, table) {
            return Ok(());
        }
        let on_any_column = self.column_privileges.iter().copied().fold(Privileges::NONE, Privileges::or);
        for privilege in [Privileges::INSERT, Privileges::UPDATE, Privileges::SELECT] {
            if !on_any_column.has(privilege) {
                continue;
            }
            let columns = table.columns.iter().zip(&self.column_privileges);
            let columns =
                columns.filter(|(_, needed)| needed.has(privilege)).map(|(column, _)| column.name.as_str());
            match access.check_columns(privilege, db, &table.name, columns) {
                Err(_) if self.wildcard_privileges.has(privilege) => {
                    return Err(access.denied(privilege, &table.name));
                }
                checked => checked?,
            }
        }
        Ok(())
    }
}
