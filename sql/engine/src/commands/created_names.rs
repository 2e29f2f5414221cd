//! Refuses scripts that define two objects whose names differ only in letter case.
//!
//! With `lower_case_table_names = 2` such names denote one object, and two on a case-sensitive MySQL server.
//! The `DROP TABLE IF EXISTS users` of its dump would silently remove the table `Users` that the dump has
//! just loaded, and `CREATE … IF NOT EXISTS` would merge the two.

use std::collections::HashSet;
use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_parser::NameCase;
use rutile_parser::ast::{ObjectName, Statement, ViewAction};
use rutile_schema::model::InfoSchema;

use crate::runner::checkpoint::{Delta, Entries, Key};

/// The tables, views and databases that a session has created, as it wrote their names.
#[derive(Clone, Default)]
pub(crate) struct CreatedNames(Arc<HashSet<Name>>);

/// A database in lower case and one of its tables, or `None` and a database.
type Name = (Option<String>, String);

impl CreatedNames {
    /// Adds the changes since `saved` to a checkpoint.
    pub(crate) fn add_changes(&self, saved: &CreatedNames, delta: &mut Delta) {
        if !Arc::ptr_eq(&self.0, &saved.0) {
            let key = |(database, name): &Name| Key::CreatedName(database.clone(), name.clone());
            self.0.difference(&saved.0).for_each(|name| delta.put(key(name), &()));
            saved.0.difference(&self.0).for_each(|name| delta.remove(key(name)));
        }
    }

    pub(crate) fn restore(entries: &mut Entries) -> CreatedNames {
        let names = entries.take_all(|key| match key {
            Key::CreatedName(database, name) => Some((database.clone(), name.clone())),
            _ => None,
        });
        CreatedNames(Arc::new(names.into_iter().map(|(name, _)| name).collect()))
    }

    /// Checks a statement that tolerates an existing or missing object, and records the name that it creates.
    ///
    /// # Errors
    ///
    /// Returns `NamesDifferInCase` if it refers to an object that the session has created in another letter
    /// case.
    pub(super) fn check(
        &mut self,
        statement: &Statement,
        current: Option<&str>,
        schema: &InfoSchema,
    ) -> Result<()> {
        if schema.name_case() != NameCase::Insensitive {
            return Ok(());
        }
        let table = |name: &ObjectName| {
            Some((Some(name.schema.as_deref().or(current)?.to_lowercase()), name.name.clone()))
        };
        let (names, creates, is_conditional): (Vec<Name>, _, _) = match statement {
            Statement::CreateTable(create) if !create.temporary => {
                (table(&create.name).into_iter().collect(), true, create.if_not_exists)
            }
            Statement::CreateView(create) => {
                (table(&create.name).into_iter().collect(), true, create.action != ViewAction::Create)
            }
            Statement::CreateDatabase(create) => {
                (vec![(None, create.name.clone())], true, create.if_not_exists)
            }
            Statement::DropTable(drop) | Statement::DropView(drop) if !drop.temporary => {
                (drop.names.iter().filter_map(table).collect(), false, drop.if_exists)
            }
            Statement::DropDatabase(drop) => (vec![(None, drop.name.clone())], false, drop.if_exists),
            _ => return Ok(()),
        };
        for (database, name) in names {
            let existing = match &database {
                Some(database) => schema.permanent(database, &name).map(|table| &table.name),
                None => schema.database(&name).map(|entry| &entry.info.name),
            };
            if let Some(earlier) = existing.filter(|existing| is_conditional && **existing != name)
                && self.0.contains(&(database.clone(), earlier.clone()))
            {
                return Err(Error::NamesDifferInCase { name, earlier: earlier.clone() });
            }
            if creates {
                Arc::make_mut(&mut self.0).insert((database, name))
            } else {
                Arc::make_mut(&mut self.0).remove(&(database, name))
            };
        }
        Ok(())
    }
}
