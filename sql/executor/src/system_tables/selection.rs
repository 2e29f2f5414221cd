//! The databases and tables that a query on a system table has to visit.
//!
//! Conditions that fix a name become lookups in the schema, so their cost does not depend on the number of
//! tables. Invariant: the selection includes every object whose rows satisfy the conditions. It may include
//! others, because the conditions are evaluated again on the rows. The collations ignore accents, which
//! lookups do not, so objects with names that are not [plain](is_plain_name) are always included. Where names
//! are case-sensitive, only a comparison in a binary collation becomes a lookup by name.

use std::sync::Arc;

use rutile_auth::SecurityContext;
use rutile_error::Result;
use rutile_expr::{EvalContext, Expr, Volatility};
use rutile_parser::NameCase;
use rutile_schema::model::{
    ColumnInfo, DatabaseEntry, DatabaseInfo, InfoSchema, NameHash, TableEntry, TableId, TableInfo, TableKey,
    is_plain_name,
};
use rutile_schema::system_schema;
use rutile_types::{Collation, Datum};

use super::monitoring::INDEX_ID_BITS;
use super::{Row, batch, string};

/// The objects that a system table describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Neither databases nor tables.
    Other,
    /// Databases or their programs.
    Databases,
    /// The tables that are visible to the account.
    VisibleTables,
    /// All tables. The system table requires a global privilege, or one on `mysql`.
    AllTables,
}

impl Scope {
    pub(super) fn of(system: &TableInfo) -> Scope {
        match system.name.as_str() {
            "SCHEMATA"
            | "SCHEMATA_EXTENSIONS"
            | "ROUTINES"
            | "PARAMETERS"
            | "EVENTS"
            | "RUTILE_DATABASE_HOMES" => Scope::Databases,
            "TABLES"
            | "COLUMNS"
            | "VIEWS"
            | "VIEW_TABLE_USAGE"
            | "TRIGGERS"
            | "STATISTICS"
            | "COLUMN_STATISTICS"
            | "KEY_COLUMN_USAGE"
            | "REFERENTIAL_CONSTRAINTS"
            | "CHECK_CONSTRAINTS"
            | "TABLE_CONSTRAINTS"
            | "PARTITIONS"
            | "TABLES_EXTENSIONS"
            | "COLUMNS_EXTENSIONS"
            | "TABLE_CONSTRAINTS_EXTENSIONS"
            | "ST_GEOMETRY_COLUMNS"
            | "objects_summary_global_by_type"
            | "table_io_waits_summary_by_table"
            | "table_io_waits_summary_by_index_usage" => Scope::VisibleTables,
            "INNODB_TABLES"
            | "INNODB_INDEXES"
            | "INNODB_COLUMNS"
            | "INNODB_FIELDS"
            | "INNODB_FOREIGN"
            | "INNODB_FOREIGN_COLS"
            | "INNODB_TABLESTATS"
            | "innodb_table_stats"
            | "innodb_index_stats" => Scope::AllTables,
            _ => Scope::Other,
        }
    }
}

/// The name or ID that a column of a system table holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameKind {
    Database,
    Table,
    ParentDatabase,
    ParentTable,
    /// `database/table`
    TablePath,
    /// The `database/table` of a foreign key's parent.
    ParentPath,
    /// `database/name` of a foreign key.
    ForeignKeyPath,
    TableId,
    /// An ID that has the table's ID above its low [`INDEX_ID_BITS`].
    IndexId,
    /// The digest of a statement in hexadecimal.
    Digest,
}

fn name_kind(system: &TableInfo, column: &ColumnInfo) -> Option<NameKind> {
    match (system.name.as_str(), column.name.as_str()) {
        ("innodb_table_stats" | "innodb_index_stats", "database_name") => Some(NameKind::Database),
        ("innodb_table_stats" | "innodb_index_stats", "table_name") => Some(NameKind::Table),
        ("INNODB_TABLES" | "INNODB_TABLESTATS", "NAME") | ("INNODB_FOREIGN", "FOR_NAME") => {
            Some(NameKind::TablePath)
        }
        ("INNODB_FOREIGN", "REF_NAME") => Some(NameKind::ParentPath),
        ("INNODB_FOREIGN" | "INNODB_FOREIGN_COLS", "ID") => Some(NameKind::ForeignKeyPath),
        ("INNODB_TABLES" | "INNODB_COLUMNS" | "INNODB_INDEXES", "TABLE_ID") => Some(NameKind::TableId),
        ("INNODB_INDEXES" | "INNODB_FIELDS", "INDEX_ID") => Some(NameKind::IndexId),
        (_, "VIEW_SCHEMA") => Some(NameKind::Database),
        (_, "VIEW_NAME") => Some(NameKind::Table),
        // The other names are those of the tables that a view reads.
        ("VIEW_TABLE_USAGE", _) => None,
        ("KEY_COLUMN_USAGE", "REFERENCED_TABLE_SCHEMA") => Some(NameKind::ParentDatabase),
        ("KEY_COLUMN_USAGE", "REFERENCED_TABLE_NAME") => Some(NameKind::ParentTable),
        (
            _,
            "TABLE_SCHEMA"
            | "CONSTRAINT_SCHEMA"
            | "SCHEMA_NAME"
            | "INDEX_SCHEMA"
            | "TRIGGER_SCHEMA"
            | "EVENT_OBJECT_SCHEMA"
            | "ROUTINE_SCHEMA"
            | "SPECIFIC_SCHEMA"
            | "EVENT_SCHEMA"
            | "OBJECT_SCHEMA"
            | "Db_name",
        ) => Some(NameKind::Database),
        (_, "TABLE_NAME" | "EVENT_OBJECT_TABLE" | "OBJECT_NAME" | "Table_name") => Some(NameKind::Table),
        (_, "DIGEST") => Some(NameKind::Digest),
        _ => None,
    }
}

/// The conditions of a scan of a system table, as far as they restrict names.
pub(super) struct NameFilter<'a> {
    pub system: &'a TableInfo,
    /// The columns that are read. The conditions refer to them by their positions in this list.
    pub offsets: &'a [usize],
    pub conditions: &'a [Expr],
    /// A context whose warnings are discarded.
    pub eval: &'a EvalContext,
}

impl NameFilter<'_> {
    fn kind_at(&self, position: usize) -> Option<NameKind> {
        name_kind(self.system, &self.system.columns[self.offsets[position]])
    }

    /// Returns the statement digests of which a condition requires one, in any letter case.
    pub(super) fn digests(&self) -> Option<Vec<String>> {
        self.fixed_names(NameKind::Digest)
    }

    /// Returns the databases that may have rows, in the order of the schema.
    pub(super) fn databases(&self, schema: &InfoSchema) -> Result<Vec<Arc<DatabaseInfo>>> {
        Ok(self.database_entries(schema)?.into_iter().map(|entry| Arc::clone(&entry.info)).collect())
    }

    fn database_entries<'s>(&self, schema: &'s InfoSchema) -> Result<Vec<&'s DatabaseEntry>> {
        let mut entries: Vec<&DatabaseEntry> = Vec::new();
        if let Some(names) = self.lookup_names(NameKind::Database, schema) {
            entries.extend(names.iter().filter_map(|name| schema.database(name)));
            entries.extend(schema.unusual_databases());
            entries
                .sort_by_cached_key(|entry| schema.name_case().database_key(&entry.info.name).into_owned());
            entries.dedup_by_key(|entry| entry.info.id);
        } else {
            entries.extend(schema.databases());
        }
        self.retain(&mut entries, &[NameKind::Database], |entry| [entry.info.name.clone(), String::new()])?;
        Ok(entries)
    }

    /// Returns the tables that may have rows, in the order of the schema. The result can include tables that
    /// the user may not see. The tables of a database that `access` hides may be omitted.
    pub(super) fn tables(
        &self,
        schema: &InfoSchema,
        access: Option<&SecurityContext>,
    ) -> Result<Vec<TableEntry>> {
        let by_keys = || Some(tables_with(schema, self.table_keys()?));
        if let Some(mut tables) =
            self.tables_by_id(schema).or_else(|| self.tables_by_path(schema)).or_else(by_keys)
        {
            sort(&mut tables, schema.name_case());
            return Ok(tables);
        }
        let mut tables: Vec<TableEntry> = Vec::new();
        let names = self.lookup_names(NameKind::Table, schema);
        for DatabaseEntry { info, tables: all } in self.database_entries(schema)? {
            if access.is_some_and(|access| !access.can_see_database(&info.name)) {
                continue;
            }
            let entry = |table: &Arc<TableInfo>| (Arc::clone(info), Arc::clone(table));
            let unusual = || schema.tables_with(TableKey::UnusualName);
            match &names {
                // A lookup by name must also visit the tables with unusual names in all databases. It is used
                // only if they do not outnumber the tables of this database.
                Some(names) if unusual().nth(all.size()).is_none() => {
                    let named = names.iter().filter_map(|name| schema.permanent(&info.name, name));
                    let mut found: Vec<TableEntry> = named.map(entry).collect();
                    found.extend(unusual().filter(|(database, _)| database.id == info.id).cloned());
                    sort(&mut found, schema.name_case());
                    tables.append(&mut found);
                }
                _ => tables.extend(all.values().map(entry)),
            }
        }
        Ok(tables)
    }

    /// Returns the keys under which the tables are found, if the conditions fix these keys but not the
    /// database.
    fn table_keys(&self) -> Option<Vec<TableKey>> {
        if self.fixed_names(NameKind::Database).is_some() {
            return None;
        }
        if let Some(names) = self.fixed_names(NameKind::Table) {
            let keys = names.iter().map(|name| TableKey::Name(NameHash::of(&[name.as_str()])));
            return Some(keys.chain([TableKey::UnusualName]).collect());
        }
        let databases = self.fixed_names(NameKind::ParentDatabase)?;
        let [database] = databases.as_slice() else { return None };
        let names = self.fixed_names(NameKind::ParentTable)?;
        let keys =
            names.iter().map(|name| TableKey::Parent(NameHash::of(&[database.as_str(), name.as_str()])));
        Some(keys.chain([TableKey::UnusualParent]).collect())
    }

    /// Returns the tables if the conditions fix the IDs of tables or of indexes.
    fn tables_by_id(&self, schema: &InfoSchema) -> Option<Vec<TableEntry>> {
        let kinds = [(NameKind::TableId, 0), (NameKind::IndexId, INDEX_ID_BITS)];
        let (values, shift) =
            kinds.into_iter().find_map(|(kind, shift)| Some((self.fixed_values(kind, false)?, shift)))?;
        let mut tables = Vec::new();
        for value in values {
            let id = match value {
                Datum::Int(id) => id,
                Datum::UInt(id) => id as i64,
                _ => return None,
            };
            tables.extend(
                schema
                    .table_by_id(TableId(id >> shift))
                    .filter(|(_, table)| !table.id.is_temporary())
                    .cloned(),
            );
        }
        Some(tables)
    }

    /// Returns the tables if the conditions fix a name of the form `database/name`.
    fn tables_by_path(&self, schema: &InfoSchema) -> Option<Vec<TableEntry>> {
        let kinds = [NameKind::TablePath, NameKind::ForeignKeyPath, NameKind::ParentPath];
        let (paths, kind) = kinds.into_iter().find_map(|kind| Some((self.fixed_names(kind)?, kind)))?;
        let mut tables = tables_with(schema, vec![TableKey::UnusualName, TableKey::UnusualParent]);
        for entry in schema.unusual_databases() {
            tables.extend(entry.tables.values().map(|table| (Arc::clone(&entry.info), Arc::clone(table))));
        }
        for path in &paths {
            // Both names may contain slashes.
            for (slash, _) in path.match_indices('/') {
                let database = &path[..slash];
                let name = &path[slash + 1..];
                match kind {
                    NameKind::ForeignKeyPath => {
                        let hash = NameHash::of_collated(database, name);
                        tables.extend(schema.tables_with(TableKey::ForeignKeyName(hash)).cloned())
                    }
                    NameKind::ParentPath => {
                        let hash = NameHash::of(&[database, name]);
                        tables.extend(schema.tables_with(TableKey::Parent(hash)).cloned())
                    }
                    _ => {
                        let namesakes = schema.tables_with(TableKey::Name(NameHash::of(&[name])));
                        tables.extend(
                            namesakes.filter(|(info, _)| info.name.eq_ignore_ascii_case(database)).cloned(),
                        )
                    }
                }
            }
        }
        Some(tables)
    }

    /// Returns the plain names of which a condition requires one, ignoring case.
    fn fixed_names(&self, kind: NameKind) -> Option<Vec<String>> {
        plain_names(&self.fixed_values(kind, false)?)
    }

    /// Like [`NameFilter::fixed_names`], if lookups in `schema` find all that the condition accepts.
    fn lookup_names(&self, kind: NameKind, schema: &InfoSchema) -> Option<Vec<String>> {
        plain_names(&self.fixed_values(kind, schema.name_case() == NameCase::Sensitive)?)
    }

    /// Returns the values of which a condition requires one. With `is_exact`, it must also require their
    /// letter case.
    fn fixed_values(&self, kind: NameKind, is_exact: bool) -> Option<Vec<Datum>> {
        self.conditions
            .iter()
            .filter_map(|condition| self.values_in(condition, kind, is_exact))
            .min_by_key(Vec::len)
    }

    fn values_in(&self, condition: &Expr, kind: NameKind, is_exact: bool) -> Option<Vec<Datum>> {
        let Expr::Call(call) = condition else { return None };
        let is_name =
            |expr: &Expr| matches!(expr, Expr::Column { index, .. } if self.kind_at(*index) == Some(kind));
        let operands = match (call.func.name, call.args.as_slice()) {
            ("or", parts) => {
                let values: Option<Vec<Vec<Datum>>> =
                    parts.iter().map(|part| self.values_in(part, kind, is_exact)).collect();
                return values.map(|values| values.concat());
            }
            ("and", parts) => return parts.iter().find_map(|part| self.values_in(part, kind, is_exact)),
            ("=" | "in", [column, operands @ ..]) if is_name(column) => operands,
            ("=", [operand, column]) if is_name(column) => std::slice::from_ref(operand),
            _ => return None,
        };
        // Other collations may consider different ASCII strings equal.
        let known = [system_schema::COLLATION, Collation::Utf8mb4GeneralCi, Collation::DEFAULT];
        let is_id = matches!(kind, NameKind::TableId | NameKind::IndexId);
        if !is_id && (is_exact || !known.contains(&call.collation)) && !call.collation.is_bin() {
            return None;
        }
        let mut values = Vec::new();
        for operand in operands {
            if !operand.is_constant() {
                return None;
            }
            let value = operand.eval_scalar(self.eval).ok()?;
            if !value.is_null() {
                values.push(value);
            }
        }
        Some(values)
    }

    /// Retains the tables that pass the conditions on the names of databases and tables.
    pub(super) fn retain_tables(&self, tables: &mut Vec<&TableEntry>) -> Result<()> {
        let kinds = [NameKind::Database, NameKind::Table];
        self.retain(tables, &kinds, |(database, table)| [database.name.clone(), table.name.clone()])
    }

    /// Retains the objects that pass the conditions on names of these `kinds`. `names_of` returns the names
    /// of an object's database and table.
    fn retain<T>(
        &self,
        objects: &mut Vec<&T>,
        kinds: &[NameKind],
        names_of: impl Fn(&T) -> [String; 2],
    ) -> Result<()> {
        let is_on_names = |condition: &&Expr| {
            let used = condition.columns();
            let is_name =
                |position: &usize| self.kind_at(*position).is_some_and(|kind| kinds.contains(&kind));
            !used.is_empty() && used.iter().all(is_name) && condition.volatility() < Volatility::Volatile
        };
        let conditions: Vec<&Expr> = self.conditions.iter().filter(is_on_names).collect();
        if conditions.is_empty() || objects.is_empty() {
            return Ok(());
        }
        let column_kinds: Vec<_> = (0..self.offsets.len()).map(|position| self.kind_at(position)).collect();
        let mut rows: Vec<Row> = Vec::with_capacity(objects.len());
        for &object in objects.iter() {
            let [database, table] = names_of(object);
            let value = |kind: &Option<NameKind>| match kind {
                Some(NameKind::Database) => string(&database),
                Some(NameKind::Table) => string(&table),
                _ => Datum::Null,
            };
            rows.push(column_kinds.iter().map(value).collect());
        }
        let columns = self.offsets.iter().map(|offset| &self.system.columns[*offset]);
        let types: Vec<_> = columns.map(|column| (column.name.as_str(), &column.ty)).collect();
        let names = batch(&types, &rows)?;
        let mut selected = vec![true; rows.len()];
        for condition in conditions {
            // The conditions are evaluated again on the full rows, which reports any errors and warnings.
            let Ok(passes) = condition.eval_predicate(self.eval, &names) else { continue };
            selected
                .iter_mut()
                .zip(&passes)
                .for_each(|(is_selected, passes)| *is_selected &= passes == Some(true));
        }
        let mut selected = selected.into_iter();
        objects.retain(|_| selected.next() == Some(true));
        Ok(())
    }
}

/// Returns the values as names, if all are plain.
fn plain_names(values: &[Datum]) -> Option<Vec<String>> {
    let plain_name = |value: &Datum| {
        let name = value.as_str()?.trim_end_matches(' ');
        is_plain_name(name).then(|| name.to_owned())
    };
    values.iter().map(plain_name).collect()
}

fn tables_with(schema: &InfoSchema, keys: Vec<TableKey>) -> Vec<TableEntry> {
    keys.into_iter().flat_map(|key| schema.tables_with(key)).cloned().collect()
}

/// Sorts tables in the order of the schema, and removes duplicates.
fn sort(tables: &mut Vec<TableEntry>, case: NameCase) {
    tables.sort_by_cached_key(|(database, table)| {
        (
            case.database_key(&database.name).into_owned(),
            case.table_key(&database.name, &table.name).into_owned(),
        )
    });
    tables.dedup_by_key(|(_, table)| table.id);
}

#[cfg(test)]
mod tests {
    use rutile_expr::registry;
    use rutile_schema::model::{DatabaseId, TableKind};

    use super::*;

    /// The positions of `TABLE_SCHEMA` and `TABLE_NAME` in `TABLES`.
    const OFFSETS: [usize; 2] = [1, 2];

    /// Returns a schema in which each of `databases` has all of `tables`.
    fn schema(databases: &[String], tables: &[&str]) -> InfoSchema {
        schema_with(NameCase::Insensitive, databases, tables)
    }

    fn schema_with(case: NameCase, databases: &[String], tables: &[&str]) -> InfoSchema {
        let mut entries = Vec::new();
        let mut id = 0;
        for database in databases {
            let mut infos = Vec::new();
            for name in tables {
                id += 1;
                let table =
                    TableInfo::new(TableId(id), (*name).to_owned(), TableKind::Base, Collation::DEFAULT);
                infos.push(Arc::new(table));
            }
            let info =
                DatabaseInfo { id: DatabaseId(id), name: database.clone(), collation: Collation::DEFAULT };
            entries.push((info, infos));
        }
        InfoSchema::with_name_case(case, 1, entries)
    }

    fn call(function: &str, args: Vec<Expr>) -> Expr {
        registry::resolve(&EvalContext::default(), function, args).expect("valid arguments")
    }

    /// Compares the column at `position` of [`OFFSETS`] with `values`.
    fn compare(function: &str, position: usize, values: &[&str]) -> Expr {
        let mut args = vec![Expr::column(position, "name", system_schema::text(64))];
        args.extend(values.iter().map(|value| Expr::string(value, Collation::DEFAULT)));
        call(function, args)
    }

    /// Checks that the selection loses no table and keeps the order, and returns its size.
    fn check(schema: &InfoSchema, conditions: &[Expr]) -> usize {
        let mut system_tables = system_schema::databases().flat_map(|(_, tables)| tables);
        let system = system_tables.find(|table| table.name == "TABLES").expect("a system table");
        let eval = EvalContext::default();
        let filter = NameFilter { system: &system, offsets: &OFFSETS, conditions, eval: &eval };
        let all = NameFilter { conditions: &[], ..filter }.tables(schema, None).expect("all tables");
        let selected = filter.tables(schema, None).expect("a selection");
        let passing = |tables: &[TableEntry]| -> Vec<TableId> {
            let mut tables: Vec<&TableEntry> = tables.iter().collect();
            filter.retain_tables(&mut tables).expect("a batch of names");
            tables.iter().map(|(_, table)| table.id).collect()
        };
        assert_eq!(passing(&selected), passing(&all), "{conditions:?}");
        selected.len()
    }

    #[test]
    fn lookups_visit_only_the_named_objects() {
        let databases: Vec<String> = (0..1000).map(|number| format!("tenant{number}")).collect();
        let schema = schema(&databases, &["a", "b", "c"]);
        assert_eq!(check(&schema, &[compare("=", 0, &["Tenant7"]), compare("=", 1, &["b"])]), 1);
        assert_eq!(check(&schema, &[compare("in", 0, &["tenant7", "tenant8", "none"])]), 6);
        assert_eq!(check(&schema, &[compare("=", 1, &["b"])]), 1000);
        assert_eq!(check(&schema, &[compare("<", 0, &["tenant1"])]), 3);
        let either = call("or", vec![compare("=", 1, &["a"]), compare("=", 1, &["c"])]);
        assert_eq!(check(&schema, &[compare("=", 0, &["tenant7"]), either]), 2);
    }

    #[test]
    fn case_sensitive_names_are_looked_up_only_for_binary_comparisons() {
        let databases = ["Shop", "other", "shop"].map(str::to_owned);
        let schema = schema_with(NameCase::Sensitive, &databases, &["Users", "t", "users"]);
        let exactly = |position: usize, value: &str| {
            let ty = rutile_types::FieldType::varchar(64, system_schema::name_collation(NameCase::Sensitive));
            call("=", vec![Expr::column(position, "name", ty), Expr::string(value, Collation::DEFAULT)])
        };
        assert_eq!(check(&schema, &[exactly(0, "Shop"), exactly(1, "users")]), 1);
        assert_eq!(check(&schema, &[compare("=", 0, &["SHOP"]), compare("=", 1, &["USERS"])]), 6);
        assert_eq!(check(&schema, &[compare("=", 1, &["USERS"])]), 6);
    }

    #[test]
    fn innodb_lookups_visit_only_the_named_tables() {
        let databases = ["x", "x/y", "z"].map(str::to_owned);
        let schema = schema(&databases, &["a", "y/a", "c"]);
        let selected = |system: &str, column: &str, value: Expr| -> Vec<i64> {
            let mut system_tables = system_schema::databases().flat_map(|(_, tables)| tables);
            let system = system_tables.find(|table| table.name == system).expect("a system table");
            let (offset, column) = system.column(column).expect("a column");
            let conditions = [call("=", vec![Expr::column(0, "name", column.ty.clone()), value])];
            let offsets = [offset];
            let eval = EvalContext::default();
            let filter =
                NameFilter { system: &system, offsets: &offsets, conditions: &conditions, eval: &eval };
            filter.tables(&schema, None).expect("a selection").iter().map(|(_, table)| table.id.0).collect()
        };
        let path = |path: &str| Expr::string(path, Collation::DEFAULT);
        assert_eq!(selected("INNODB_TABLES", "NAME", path("Z/c")), [9]);
        assert_eq!(selected("INNODB_TABLES", "NAME", path("x/y/a")), [2, 4]);
        assert_eq!(selected("INNODB_FOREIGN", "FOR_NAME", path("x/a")), [1]);
        assert!(selected("INNODB_FOREIGN_COLS", "ID", path("x/a")).is_empty());
        assert_eq!(selected("INNODB_COLUMNS", "TABLE_ID", Expr::int(5)), [5]);
        assert_eq!(selected("INNODB_FIELDS", "INDEX_ID", Expr::int((5 << INDEX_ID_BITS) + 1)), [5]);
    }

    #[test]
    fn lookups_find_every_name_that_the_collation_considers_equal() {
        let values = ["cafe", "CAFE", "cafe ", "café", "CAFÉ", "b", ""];
        // With one database, the unusual names are fewer than its tables.
        for databases in [vec!["Cafe"], vec!["b", "Cafe", "café", "cafè", "x", "y"]] {
            let databases: Vec<String> = databases.into_iter().map(str::to_owned).collect();
            let schema = schema(&databases, &["b", "Cafe", "café"]);
            for database in values {
                check(&schema, &[compare("=", 0, &[database])]);
                check(&schema, &[compare("in", 1, &[database, "B"])]);
                for table in values {
                    let both = [compare("=", 0, &[database]), compare("=", 1, &[table])];
                    check(&schema, &both);
                    check(&schema, &[call("or", both.to_vec())]);
                }
            }
        }
    }
}
