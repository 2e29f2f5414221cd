//! The databases and tables that a job follows, and how the source's names map to those of the copy.

use std::collections::BTreeSet;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_parser::NameCase;
use rutile_schema::model::replica::{ReplicaSettings, SourceTable, TableFilter, is_system_database};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::names::SourceNames;
use rutile_transfer::remote::literal;

/// The followed databases and tables, and the `lower_case_table_names` of both sides.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    /// Empty means all.
    databases: Vec<String>,
    /// The table filter, by [`Scope::key`]. Unless `included` is empty, no other tables are followed.
    included: BTreeSet<TableName>,
    excluded: BTreeSet<TableName>,
    pub source_case: u64,
    pub copy_case: u64,
    /// Whether text that Rutile cannot store is [changed](crate::values::change_text) instead of refused.
    pub accepts_changed_text: bool,
}

impl Scope {
    /// Fails if the two sides treat letter case differently, unless the settings allow that.
    pub fn new(settings: &ReplicaSettings, source_case: u64, copy_case: u64) -> Result<Scope> {
        if source_case != copy_case && !settings.ignores_name_case {
            return Err(Error::Import(format!(
                "lower_case_table_names is {source_case} on the source and {copy_case} here: create the cluster \
                 with --lower-case-table-names {source_case}, or add --ignore-lower-case-table-names"
            )));
        }
        let mut scope = Scope {
            databases: settings.databases.clone(),
            source_case,
            copy_case,
            accepts_changed_text: settings.accept_changed_text,
            ..Scope::default()
        };
        scope.included = settings.tables.included.iter().map(|name| scope.key_of(name)).collect();
        scope.excluded = settings.tables.excluded.iter().map(|name| scope.key_of(name)).collect();
        Ok(scope)
    }

    /// Returns the scope that has only some of this one's tables. There must be at least one.
    pub fn narrowed_to(&self, tables: &BTreeSet<TableName>) -> Scope {
        Scope { included: tables.iter().map(|name| self.key(name)).collect(), ..self.clone() }
    }

    /// Returns the scope that lacks some of this one's tables.
    pub fn without(&self, tables: &BTreeSet<TableName>) -> Scope {
        let mut scope = self.clone();
        scope.excluded.extend(tables.iter().map(|name| self.key(name)));
        scope
    }

    /// Returns whether some tables of the followed databases may be left out.
    pub fn filters_tables(&self) -> bool {
        !self.included.is_empty() || !self.excluded.is_empty()
    }

    /// Returns whether the table filter lets a table or view of either side pass.
    pub fn selects(&self, name: &TableName) -> bool {
        if !self.filters_tables() {
            return true;
        }
        let key = self.key(name);
        (self.included.is_empty() || self.included.contains(&key)) && !self.excluded.contains(&key)
    }

    /// Returns whether a table or view of the source is followed.
    pub fn follows_table(&self, name: &TableName) -> bool {
        self.follows(&name.database) && self.selects(name)
    }

    /// Returns whether only some databases are followed.
    pub fn is_filtered(&self) -> bool {
        !self.databases.is_empty()
    }

    /// Returns whether a database of the source is followed.
    pub fn follows(&self, database: &str) -> bool {
        self.includes(database, self.source_case != 0)
    }

    /// Returns whether a database of the copy is followed.
    pub fn covers(&self, database: &str) -> bool {
        self.includes(database, self.source_case != 0 || self.copy_case != 0)
    }

    fn includes(&self, database: &str, ignores_case: bool) -> bool {
        if self.databases.is_empty() {
            // Old servers list any directory, such as lost+found, under this prefix.
            return !is_system_database(database) && !database.starts_with("#mysql50#");
        }
        let is_same = |name: &String| {
            name == database || (ignores_case && name.to_lowercase() == database.to_lowercase())
        };
        self.databases.iter().any(is_same)
    }

    /// Returns whether two objects of the source can have names that are the same on the copy.
    pub fn merges_names(&self) -> bool {
        self.source_case == 0 && self.copy_case != 0
    }

    /// Returns an empty set of names, which compares them as the copy does.
    pub fn names(&self) -> SourceNames {
        SourceNames::new(NameCase::try_from(self.copy_case).unwrap_or_default())
    }

    /// Returns the form of a name that is the same on both sides.
    pub fn fold(&self, name: &str) -> String {
        if self.source_case != 0 || self.copy_case == 1 { name.to_lowercase() } else { name.to_owned() }
    }

    /// Folds both parts of a table's name.
    pub fn key(&self, name: &TableName) -> TableName {
        TableName { database: self.fold(&name.database), table: self.fold(&name.table) }
    }

    /// Like [`Scope::key`], for a name in the job's definition.
    pub fn key_of(&self, name: &SourceTable) -> TableName {
        TableName { database: self.fold(&name.database), table: self.fold(&name.table) }
    }

    /// Lists the followed databases of the source. Fails if all are followed, and one would be taken for a
    /// system database.
    pub async fn source_databases(&self, source: &mut Conn) -> Result<Vec<String>> {
        self.followed(source.query("SHOW DATABASES").await?)
    }

    fn followed(&self, mut names: Vec<String>) -> Result<Vec<String>> {
        let is_mistaken = |name: &&String| is_system_database(name) && **name != name.to_lowercase();
        if !self.is_filtered()
            && let Some(name) = names.iter().find(is_mistaken)
        {
            return Err(Error::Import(format!(
                "database {name} cannot be migrated, because its name differs from a system database's only in \
                 letter case: move its tables to another database, or name the other databases in the URL"
            )));
        }
        names.retain(|name| self.follows(name));
        Ok(names)
    }

    /// Lists the followed databases of the copy.
    pub async fn copy_databases(&self, copy: &mut Conn) -> Result<Vec<String>> {
        let mut names: Vec<String> = copy.query("SHOW DATABASES").await?;
        names.retain(|name| self.covers(name));
        Ok(names)
    }

    /// Looks for misspelled names in the table filter, given the source's `tables`. Fails for an included one,
    /// and returns warnings for the excluded ones, which may have yet to be created.
    pub fn check_filter(&self, filter: &TableFilter, tables: &[TableName]) -> Result<Vec<String>> {
        let existing: BTreeSet<TableName> = tables.iter().map(|name| self.key(name)).collect();
        let is_missing = |name: &&SourceTable| !existing.contains(&self.key_of(name));
        if let Some(name) = filter.included.iter().find(is_missing) {
            return Err(Error::Import(format!("the followed databases have no table {name}")));
        }
        let warning =
            |name| format!("warning: {name} is excluded, but the followed databases have no such table");
        Ok(filter.excluded.iter().filter(is_missing).map(warning).collect())
    }

    /// Returns a warning for each foreign key between a followed table and one that the table filter leaves
    /// out.
    pub async fn divided_foreign_keys(&self, source: &mut Conn) -> Result<Vec<String>> {
        if !self.filters_tables() {
            return Ok(Vec::new());
        }
        let query = "SELECT DISTINCT table_schema, table_name, referenced_table_schema, referenced_table_name \
                     FROM information_schema.key_column_usage WHERE referenced_table_name IS NOT NULL";
        let keys: Vec<(String, String, String, String)> = source.query(query).await?;
        let mut lines = Vec::new();
        for (database, table, parent_database, parent) in keys {
            let child = TableName { database, table };
            let parent = TableName { database: parent_database, table: parent };
            let effect = match (self.follows_table(&child), self.follows_table(&parent)) {
                (true, false) => format!("inserts into {child} will fail"),
                (false, true) => format!("changes of {parent} will leave orphans in {child}"),
                _ => continue,
            };
            lines.push(format!(
                "warning: {child} refers to {parent}, and only one of them is followed, so after a cutover {effect}"
            ));
        }
        Ok(lines)
    }

    /// Returns a database that was asked for by name, but is not among `existing`.
    pub fn missing_database(&self, existing: &[String]) -> Option<&str> {
        let exists = |name: &str| existing.iter().any(|other| self.fold(other) == self.fold(name));
        self.databases.iter().map(String::as_str).find(|name| !exists(name))
    }
}

/// Returns the condition that a column of `information_schema` is one of `names`. It may ignore letter case.
pub fn is_one_of(column: &str, names: &[String]) -> String {
    let list: Vec<String> = names.iter().map(|name| literal(name)).collect();
    if list.is_empty() { "FALSE".to_owned() } else { format!("{column} IN ({})", list.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letter_case_is_the_sources() {
        let mut settings =
            ReplicaSettings { databases: vec!["Shop".to_owned()], ..ReplicaSettings::default() };
        let refusal = Scope::new(&settings, 1, 0).unwrap_err().to_string();
        assert!(refusal.contains("--lower-case-table-names 1"), "{refusal}");
        settings.ignores_name_case = true;
        for (source, copy, follows, folded) in [(0, 2, false, "T"), (0, 1, false, "t"), (1, 0, true, "t")] {
            let scope = Scope::new(&settings, source, copy).unwrap();
            assert_eq!((scope.follows("shop"), scope.fold("T").as_str()), (follows, folded));
        }
    }

    #[test]
    fn exclusion_outweighs_inclusion() {
        let table = |name: &str| SourceTable { database: "d".to_owned(), table: name.to_owned() };
        let mut settings = ReplicaSettings::default();
        let followed = |settings: &ReplicaSettings, case| {
            let scope = Scope::new(settings, case, case).unwrap();
            ["a", "b", "B", "c"].map(|name| {
                scope.follows_table(&TableName { database: "d".to_owned(), table: name.to_owned() })
            })
        };
        settings.tables.excluded = vec![table("b")];
        assert_eq!(followed(&settings, 0), [true, false, true, true]);
        assert_eq!(followed(&settings, 1), [true, false, false, true]);
        settings.tables.included = vec![table("a"), table("b")];
        assert_eq!(followed(&settings, 0), [true, false, false, false]);
    }

    #[test]
    fn database_named_like_a_system_one_is_not_skipped_silently() {
        let names = |list: &str| list.split(' ').map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(Scope::default().followed(names("mysql shop sys")).unwrap(), ["shop"]);
        let error = Scope::default().followed(names("SYS shop sys")).unwrap_err();
        assert!(error.to_string().contains("database SYS cannot be migrated"), "{error}");
        let filtered = Scope { databases: names("shop"), ..Scope::default() };
        assert_eq!(filtered.followed(names("SYS shop sys")).unwrap(), ["shop"]);
    }
}
