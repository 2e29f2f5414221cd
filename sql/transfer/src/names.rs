//! Refuses sources with two names that differ only in letter case, unless the server tells them apart. The
//! second would replace the first, or add its rows to it.

use std::collections::{HashMap, HashSet};

use mysql_async::prelude::Queryable;
use parking_lot::Mutex;
use rutile_parser::NameCase;

use crate::error::{Error, Result};
use crate::load::TableName;
use crate::remote::RemoteServer;

/// The qualified names that a source uses.
pub struct SourceNames {
    /// The `lower_case_table_names` of the target.
    pub case: NameCase,
    by_key: Mutex<HashMap<String, String>>,
    /// The tables of a target that stores names in lower case, and the databases that have any.
    lowered: HashSet<String>,
}

impl SourceNames {
    pub fn new(case: NameCase) -> SourceNames {
        SourceNames { case, by_key: Mutex::default(), lowered: HashSet::new() }
    }

    /// Creates a set for this target. If it ignores letter case but keeps it, the set starts with its
    /// databases and tables.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be queried.
    pub async fn of_target(server: &RemoteServer) -> Result<SourceNames> {
        const EXISTING: &str = "SELECT schema_name FROM information_schema.schemata UNION ALL \
                                SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.tables";
        let mut conn = server.connect("").await?;
        let value: Option<u64> = conn.query_first("SELECT @@lower_case_table_names").await?;
        let case =
            NameCase::try_from(value.unwrap_or_default()).map_err(|error| Error::Import(error.to_owned()))?;
        let mut names = SourceNames::new(case);
        if case == NameCase::Lowercase {
            let tables: Vec<(String, String)> =
                conn.query("SELECT table_schema, table_name FROM information_schema.tables").await?;
            for (database, table) in tables {
                names.lowered.extend([format!("{database}.{table}"), database]);
            }
        }
        if case == NameCase::Insensitive {
            let existing: Vec<String> = conn.query(EXISTING).await?;
            names
                .by_key
                .lock()
                .extend(existing.iter().map(|name| (case.key(name).into_owned(), name.clone())));
        }
        let _ = conn.disconnect().await;
        Ok(names)
    }

    /// Checks a name against the names that have been added.
    ///
    /// # Errors
    ///
    /// Fails if one of them is the same on the target, but differs from it in letter case.
    pub fn check(&self, name: &str) -> Result<()> {
        match self.by_key.lock().get(&*self.case.key(name)).filter(|earlier| *earlier != name) {
            Some(earlier) => Err(Error::Import(format!(
                "{name} and {earlier} differ only in letter case, so they would be the same object here: rename one of \
                 them, or import into a cluster created with --lower-case-table-names 0"
            ))),
            None => Ok(()),
        }
    }

    /// Returns whether the target stores a name in lower case, and thereby loses its spelling.
    pub fn loses_spelling(&self, name: &str) -> bool {
        self.case == NameCase::Lowercase && self.case.key(name) != name
    }

    /// Checks that the target has no object with the lower-case form of a name.
    ///
    /// # Errors
    ///
    /// Fails if it has such an object, which may have been created with another spelling.
    pub fn check_unused(&self, name: &str) -> Result<()> {
        let stored = self.case.key(name);
        if self.lowered.contains(&*stored) {
            return Err(Error::Import(format!(
                "{name} and the existing {stored} differ only in letter case, and this cluster does not record \
                 whether they are the same: drop {stored} first to replace it, rename one of them, or import \
                 into a cluster created with --lower-case-table-names 0"
            )));
        }
        Ok(())
    }

    /// Adds a name.
    ///
    /// # Errors
    ///
    /// Fails as [`SourceNames::check`] does.
    pub fn add(&self, name: impl std::fmt::Display) -> Result<()> {
        let name = name.to_string();
        self.check(&name)?;
        let key = self.case.key(&name).into_owned();
        self.by_key.lock().insert(key, name);
        Ok(())
    }

    /// Adds the name of a table and that of its database.
    ///
    /// # Errors
    ///
    /// Fails as [`SourceNames::check`] does.
    pub fn add_table(&self, name: &TableName) -> Result<()> {
        self.add(&name.database)?;
        self.add(name)
    }
}
