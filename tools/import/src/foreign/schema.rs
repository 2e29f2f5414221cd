//! Translates PostgreSQL and SQLite definitions to MySQL.
//!
//! Tables are created with their primary keys and plain indexes, so that rows are bulk loaded in sorted
//! order. Everything else is added after the rows, one statement at a time. Objects that have no MySQL
//! equivalent are skipped with a message.

use std::collections::{BTreeMap, HashMap};

use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::load::TableName;
use sqlparser::ast::{
    AlterColumnOperation, AlterTableOperation, ArrayElemTypeDef, CharacterLength, ColumnDef, ColumnOption,
    CommentObject, DataType, ExactNumberInfo, Expr, ForeignKeyConstraint, Ident, IndexColumn, IndexType,
    ObjectName, OrderByExpr, OrderBySort, Statement, TableConstraint, TimezoneInfo,
    UserDefinedTypeRepresentation, Value,
};
use sqlparser::dialect::{Dialect as Grammar, PostgreSqlDialect, SQLiteDialect};
use sqlparser::parser::Parser;

use super::exprs::{inner, literal, name, to_mysql};
use super::values::ValueConversion;
use crate::args::Dialect;

/// Number of characters that the unbounded text columns of one key share.
const KEY_CHARACTERS: usize = 750;

#[derive(Debug)]
struct ForeignColumn {
    name: String,
    ty: String,
    kind: ValueConversion,
    is_nullable: bool,
    auto_increment: bool,
    default: Option<String>,
    generated: Option<String>,
}

#[derive(Debug, Default)]
struct ForeignIndex {
    name: Option<String>,
    is_unique: bool,
    /// Column names, each with a flag for descending order.
    columns: Vec<(String, bool)>,
}

/// A table to create.
#[derive(Debug, Default)]
pub struct ForeignTable {
    columns: Vec<ForeignColumn>,
    primary: Vec<(String, bool)>,
    keys: Vec<ForeignIndex>,
    comment: Option<String>,
}

/// A statement that runs after the rows are loaded.
#[derive(Debug)]
pub struct DeferredStatement {
    pub description: String,
    pub statement: String,
}

/// All definitions in a dump.
pub struct ForeignSchema {
    dialect: Dialect,
    /// Target database for unqualified tables and those in the `public` schema.
    database: String,
    pub tables: BTreeMap<TableName, ForeignTable>,
    enums: HashMap<String, String>,
    references: Vec<(TableName, ForeignKeyConstraint)>,
    deferred: Vec<DeferredStatement>,
    pub skipped: Vec<String>,
}

fn last(name: &ObjectName) -> String {
    let ident = name.0.last().and_then(|part| part.as_ident());
    ident.map_or_else(String::new, |ident| ident.value.clone())
}

fn is_descending(part: &OrderByExpr) -> bool {
    matches!(part.options.sort, Some(OrderBySort::Desc))
}

fn names(idents: &[Ident]) -> String {
    idents.iter().map(name).collect::<Vec<_>>().join(", ")
}

fn key_columns(columns: &[IndexColumn]) -> Option<Vec<(String, bool)>> {
    let column = |column: &IndexColumn| match inner(&column.column.expr) {
        Expr::Identifier(ident) => Some((ident.value.clone(), is_descending(&column.column))),
        _ => None,
    };
    columns.iter().map(column).collect()
}

impl ForeignSchema {
    pub fn new(dialect: Dialect, database: String) -> ForeignSchema {
        let tables = BTreeMap::new();
        let enums = HashMap::new();
        let references = Vec::new();
        let deferred = Vec::new();
        let skipped = Vec::new();
        ForeignSchema { dialect, database, tables, enums, references, deferred, skipped }
    }

    /// Resolves a qualified name in the dump to a target table.
    pub fn table_name(&self, mut parts: Vec<String>) -> TableName {
        let table = parts.pop().unwrap_or_default();
        let database = parts.pop().filter(|schema| schema != "public" && schema != "main");
        TableName { database: database.unwrap_or_else(|| self.database.clone()), table }
    }

    fn resolve_name(&self, name: &ObjectName) -> TableName {
        self.table_name(name.0.iter().filter_map(|part| Some(part.as_ident()?.value.clone())).collect())
    }

    /// Adds a statement of the dump to the schema.
    ///
    /// # Errors
    ///
    /// Returns a message if a CREATE TABLE cannot be parsed or translated.
    pub fn add_statement(&mut self, statement: &[u8]) -> Result<(), String> {
        let text = String::from_utf8_lossy(statement);
        let mut words = text.split_whitespace().map(str::to_ascii_lowercase);
        let first = words.next().unwrap_or_default();
        let second = words.next().unwrap_or_default();
        match (&*first, &*second) {
            ("create", "sequence" | "schema" | "extension") => return Ok(()),
            ("create" | "comment", _) | ("alter", "table") => {}
            _ => return Ok(()),
        }
        // Ignore the options of the underlying sequence.
        let identity = text.find("AS IDENTITY (").filter(|_| first == "alter");
        let text = identity.map_or(&*text, |offset| &text[..offset + "AS IDENTITY".len()]);
        let grammar: &dyn Grammar = match self.dialect {
            Dialect::Sqlite => &SQLiteDialect {},
            _ => &PostgreSqlDialect {},
        };
        match Parser::parse_sql(grammar, text) {
            Ok(statements) => {
                statements.into_iter().try_for_each(|statement| self.add_parsed(statement, text))
            }
            Err(error) if first == "create" && second == "table" => Err(format!("cannot be read: {error}")),
            Err(_) => {
                self.skip(text);
                Ok(())
            }
        }
    }

    fn skip(&mut self, text: &str) {
        let words: Vec<&str> = text.split_whitespace().take(6).collect();
        self.skipped.push(words.join(" "));
    }

    fn add_parsed(&mut self, statement: Statement, text: &str) -> Result<(), String> {
        match statement {
            Statement::CreateType {
                name,
                representation: Some(UserDefinedTypeRepresentation::Enum { labels }),
            } => {
                let labels: Vec<String> = labels.iter().map(|label| literal(&label.value)).collect();
                self.enums.insert(last(&name), format!("ENUM({})", labels.join(", ")));
            }
            Statement::CreateTable(create) if create.query.is_none() => {
                let name = self.resolve_name(&create.name);
                let mut table = ForeignTable::default();
                for column in &create.columns {
                    self.column(&name, &mut table, column)?;
                }
                self.tables.insert(name.clone(), table);
                create.constraints.into_iter().for_each(|constraint| self.constraint(&name, constraint));
            }
            Statement::AlterTable(alter) => {
                let name = self.resolve_name(&alter.name);
                for operation in alter.operations {
                    self.alter(&name, operation, text);
                }
            }
            Statement::CreateIndex(index) => {
                let name = self.resolve_name(&index.table_name);
                let is_tree = matches!(&index.using, None | Some(IndexType::BTree | IndexType::Hash));
                // An IS NOT NULL predicate can be dropped, because NULLs never conflict in a unique index.
                let can_drop_predicate = match index.predicate.as_ref().map(inner) {
                    None => true,
                    Some(Expr::IsNotNull(_)) => true,
                    Some(_) => !index.unique,
                };
                let index_name = index.name.as_ref().map(last);
                let columns = key_columns(&index.columns);
                match (self.tables.get_mut(&name), columns) {
                    (Some(table), Some(columns)) if is_tree && can_drop_predicate => {
                        table.keys.push(ForeignIndex { name: index_name, is_unique: index.unique, columns });
                    }
                    (Some(_), None) if is_tree && can_drop_predicate => {
                        let parts = index.columns.iter().map(|column| {
                            let expr = to_mysql(&column.column.expr)?;
                            Some(format!(
                                "({expr}){}",
                                if is_descending(&column.column) { " DESC" } else { "" }
                            ))
                        });
                        match parts.collect::<Option<Vec<_>>>() {
                            Some(parts) => {
                                let unique = if index.unique { "UNIQUE " } else { "" };
                                let index_name = quoted(index_name.as_deref().unwrap_or("by_expression"));
                                let statement = format!(
                                    "CREATE {unique}INDEX {index_name} ON {} ({})",
                                    name.quoted(),
                                    parts.join(", ")
                                );
                                self.deferred.push(DeferredStatement {
                                    description: format!("index {index_name} of {name}"),
                                    statement,
                                });
                            }
                            None => self.skip(text),
                        }
                    }
                    _ => self.skip(text),
                }
            }
            Statement::Comment { object_type: CommentObject::Table, object_name, comment, .. } => {
                let name = self.resolve_name(&object_name);
                if let Some(table) = self.tables.get_mut(&name) {
                    table.comment = comment;
                }
            }
            Statement::Comment { .. } => {}
            _ => self.skip(text),
        }
        Ok(())
    }

    fn alter(&mut self, name: &TableName, operation: AlterTableOperation, text: &str) {
        match operation {
            AlterTableOperation::AddConstraint { constraint, .. } => self.constraint(name, constraint),
            AlterTableOperation::AlterColumn { column_name, op } => {
                let column = self.tables.get_mut(name).and_then(|table| {
                    table.columns.iter_mut().find(|column| column.name == column_name.value)
                });
                match (column, op) {
                    (Some(column), AlterColumnOperation::AddGenerated { .. }) => column.auto_increment = true,
                    (Some(column), AlterColumnOperation::SetDefault { value }) => set_default(column, &value),
                    _ => self.skip(text),
                }
            }
            AlterTableOperation::OwnerTo { .. } | AlterTableOperation::ReplicaIdentity { .. } => {}
            _ => self.skip(text),
        }
    }

    fn constraint(&mut self, name: &TableName, constraint: TableConstraint) {
        let Some(table) = self.tables.get_mut(name) else { return };
        match constraint {
            TableConstraint::PrimaryKey(key) => table.primary = key_columns(&key.columns).unwrap_or_default(),
            TableConstraint::Unique(key) => {
                let index_name = key.name.map(|name| name.value);
                let columns = key_columns(&key.columns).unwrap_or_default();
                table.keys.push(ForeignIndex { name: index_name, is_unique: true, columns });
            }
            TableConstraint::ForeignKey(key) => self.references.push((name.clone(), key)),
            TableConstraint::Check(check) => {
                let description = format!("CHECK ({}) of {name}", check.expr);
                let title = check
                    .name
                    .as_ref()
                    .map_or_else(String::new, |title| format!("CONSTRAINT {} ", quoted(&title.value)));
                match to_mysql(&check.expr) {
                    Some(expr) => {
                        let statement = format!("ALTER TABLE {} ADD {title}CHECK ({expr})", name.quoted());
                        self.deferred.push(DeferredStatement { description, statement });
                    }
                    None => self.skipped.push(description),
                }
            }
            other => self.skipped.push(format!("{other} of {name}")),
        }
    }

    fn column(
        &mut self,
        table_name: &TableName,
        table: &mut ForeignTable,
        definition: &ColumnDef,
    ) -> Result<(), String> {
        let column_name = definition.name.value.clone();
        let (ty, kind) = self.mysql_type(&definition.data_type).ok_or_else(|| {
            format!(
                "column {column_name} of {table_name}: MySQL has no equivalent of type {}",
                definition.data_type
            )
        })?;
        let mut column = ForeignColumn {
            name: column_name.clone(),
            ty,
            kind,
            is_nullable: true,
            auto_increment: false,
            default: None,
            generated: None,
        };
        for option in &definition.options {
            match &option.option {
                ColumnOption::NotNull => column.is_nullable = false,
                ColumnOption::Default(value) => set_default(&mut column, value),
                ColumnOption::PrimaryKey(_) => {
                    table.primary = vec![(column_name.clone(), false)];
                    // An INTEGER PRIMARY KEY is SQLite's auto-assigned rowid.
                    column.auto_increment = self.dialect == Dialect::Sqlite && column.ty == "BIGINT";
                }
                ColumnOption::Unique(_) => {
                    table.keys.push(ForeignIndex {
                        name: None,
                        is_unique: true,
                        columns: vec![(column_name.clone(), false)],
                    });
                }
                ColumnOption::ForeignKey(key) => {
                    let key = ForeignKeyConstraint { columns: vec![definition.name.clone()], ..key.clone() };
                    self.references.push((table_name.clone(), key));
                }
                ColumnOption::Check(check) => match to_mysql(&check.expr) {
                    Some(expr) => self.deferred.push(DeferredStatement {
                        description: format!("CHECK ({}) of {table_name}", check.expr),
                        statement: format!("ALTER TABLE {} ADD CHECK ({expr})", table_name.quoted()),
                    }),
                    None => self.skipped.push(format!("CHECK ({}) of {table_name}", check.expr)),
                },
                ColumnOption::Generated { generation_expr: None, .. } => column.auto_increment = true,
                ColumnOption::Generated { generation_expr: Some(expr), .. } => {
                    column.generated = to_mysql(expr);
                    if column.generated.is_none() {
                        return Err(format!(
                            "column {column_name} of {table_name}: cannot translate the expression {expr}"
                        ));
                    }
                }
                _ => {}
            }
        }
        table.columns.push(column);
        Ok(())
    }

    fn mysql_type(&self, ty: &DataType) -> Option<(String, ValueConversion)> {
        let precision = |digits: Option<u64>| digits.map_or(6, |digits| digits.min(6));
        let length = |length: &Option<CharacterLength>| match length {
            Some(CharacterLength::IntegerLength { length, .. }) if *length <= 16_000 => Some(*length),
            _ => None,
        };
        let decimal = |info: &ExactNumberInfo| match info {
            ExactNumberInfo::None => "DECIMAL(65, 30)".to_owned(),
            ExactNumberInfo::Precision(digits) => format!("DECIMAL({})", digits.min(&65)),
            ExactNumberInfo::PrecisionAndScale(digits, scale) => {
                format!("DECIMAL({}, {})", digits.min(&65), (*scale).clamp(0, 30))
            }
        };
        let is_sqlite = self.dialect == Dialect::Sqlite;
        let name = match ty {
            // All SQLite integers are 64-bit.
            DataType::SmallInt(_) | DataType::Int2(_) | DataType::TinyInt(_) if !is_sqlite => {
                "SMALLINT".to_owned()
            }
            DataType::Int(_) | DataType::Integer(_) | DataType::Int4(_) | DataType::MediumInt(_)
                if !is_sqlite =>
            {
                "INT".to_owned()
            }
            DataType::SmallInt(_)
            | DataType::Int2(_)
            | DataType::TinyInt(_)
            | DataType::Int(_)
            | DataType::Integer(_)
            | DataType::Int4(_)
            | DataType::MediumInt(_)
            | DataType::BigInt(_)
            | DataType::Int8(_)
            | DataType::Int64 => "BIGINT".to_owned(),
            DataType::Real | DataType::Float4 if !is_sqlite => "FLOAT".to_owned(),
            DataType::Real
            | DataType::Float4
            | DataType::Float8
            | DataType::Float(_)
            | DataType::Double(_)
            | DataType::DoublePrecision => "DOUBLE".to_owned(),
            DataType::Numeric(info) | DataType::Decimal(info) | DataType::Dec(info) => decimal(info),
            DataType::Boolean | DataType::Bool => return Some(("BOOLEAN".to_owned(), ValueConversion::Bool)),
            DataType::Character(n) | DataType::Char(n) if length(n).is_none_or(|n| n <= 255) => {
                format!("CHAR({})", length(n).unwrap_or(1))
            }
            DataType::Character(n)
            | DataType::Char(n)
            | DataType::CharacterVarying(n)
            | DataType::CharVarying(n)
            | DataType::Varchar(n)
            | DataType::Nvarchar(n) => match length(n) {
                Some(length) => format!("VARCHAR({length})"),
                None => "LONGTEXT".to_owned(),
            },
            DataType::Bytea | DataType::Blob(_) => {
                return Some(("LONGBLOB".to_owned(), ValueConversion::Bytes));
            }
            DataType::Date => "DATE".to_owned(),
            DataType::Time(digits, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone) => {
                format!("TIME({})", precision(*digits))
            }
            // Stored as DATETIME in UTC, because MySQL's TIMESTAMP ends in 2038.
            DataType::Timestamp(digits, _) | DataType::Datetime(digits) => {
                return Some((format!("DATETIME({})", precision(*digits)), ValueConversion::Timestamp));
            }
            DataType::JSON | DataType::JSONB => "JSON".to_owned(),
            DataType::Uuid => "CHAR(36)".to_owned(),
            DataType::Bit(_) | DataType::BitVarying(_) | DataType::VarBit(_) | DataType::Interval { .. } => {
                "VARCHAR(255)".to_owned()
            }
            DataType::Array(ArrayElemTypeDef::SquareBracket(member, _)) => {
                let (member, _) = self.mysql_type(member)?;
                let has_strings = !["INT", "SMALL", "BIG", "FLOAT", "DOUBLE", "DEC", "BOOL"]
                    .iter()
                    .any(|name| member.starts_with(name));
                return Some(("JSON".to_owned(), ValueConversion::Array { has_strings }));
            }
            DataType::Custom(name, _) => match &*last(name).to_ascii_lowercase() {
                "inet" | "cidr" | "macaddr" | "macaddr8" | "name" | "money" => "VARCHAR(64)".to_owned(),
                "citext" | "xml" | "tsvector" | "hstore" => "LONGTEXT".to_owned(),
                "serial" | "serial4" => "INT".to_owned(),
                "bigserial" | "serial8" => "BIGINT".to_owned(),
                other => match self.enums.get(&last(name)) {
                    Some(enum_type) => enum_type.clone(),
                    None if is_sqlite && other.contains("int") => "BIGINT".to_owned(),
                    None if is_sqlite => "LONGTEXT".to_owned(),
                    None => return None,
                },
            },
            DataType::Text | DataType::Clob(_) | DataType::String(_) | DataType::Unspecified => {
                "LONGTEXT".to_owned()
            }
            _ if is_sqlite => "LONGTEXT".to_owned(),
            _ => return None,
        };
        Some((name, ValueConversion::Plain))
    }

    /// Returns the CREATE TABLE statement for a table.
    pub fn definition(&self, name: &TableName, table: &ForeignTable) -> String {
        let keys = || std::iter::once(&table.primary).chain(table.keys.iter().map(|key| &key.columns));
        let has_text = |part_name: &String| {
            table.columns.iter().any(|column| column.name == *part_name && column.ty.starts_with("LONG"))
        };
        let mut lines = Vec::new();
        for column in &table.columns {
            let containing_keys = keys().filter(|key| key.iter().any(|(part, _)| *part == column.name));
            let texts =
                containing_keys.map(|key| key.iter().filter(|(part, _)| has_text(part)).count()).max();
            let ty = match (&*column.ty, texts) {
                ("LONGTEXT", Some(texts)) => format!("VARCHAR({})", KEY_CHARACTERS / texts.max(1)),
                ("LONGBLOB", Some(texts)) => format!("VARBINARY({})", 4 * KEY_CHARACTERS / texts.max(1)),
                (ty, _) => ty.to_owned(),
            };
            let mut line = format!("{} {ty}", quoted(&column.name));
            if let Some(expr) = &column.generated {
                line += &format!(" AS ({expr}) STORED");
            }
            let is_primary = table.primary.iter().any(|(part, _)| *part == column.name);
            if !column.is_nullable || is_primary {
                line += " NOT NULL";
            }
            // MySQL allows AUTO_INCREMENT only on the first column of a key.
            if column.auto_increment
                && keys().any(|key| key.first().is_some_and(|(first, _)| *first == column.name))
            {
                line += " AUTO_INCREMENT";
            } else if let Some(default) = &column.default {
                line += &format!(" DEFAULT {default}");
            }
            lines.push(line);
        }
        let columns = |columns: &[(String, bool)]| {
            let column = |(name, descending): &(String, bool)| {
                format!("{}{}", quoted(name), if *descending { " DESC" } else { "" })
            };
            columns.iter().map(column).collect::<Vec<_>>().join(", ")
        };
        if !table.primary.is_empty() {
            lines.push(format!("PRIMARY KEY ({})", columns(&table.primary)));
        }
        for key in &table.keys {
            let kind = if key.is_unique { "UNIQUE KEY" } else { "KEY" };
            let index_name = key.name.as_deref().map(quoted).unwrap_or_default();
            lines.push(format!("{kind} {index_name} ({})", columns(&key.columns)));
        }
        let comment =
            table.comment.as_deref().map(|text| format!(" COMMENT={}", literal(text))).unwrap_or_default();
        // PostgreSQL and SQLite compare strings bytewise for equality.
        let options = "DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_0900_bin";
        format!(
            "CREATE TABLE IF NOT EXISTS {} (\n  {}\n) {options}{comment}",
            name.quoted(),
            lines.join(",\n  ")
        )
    }

    /// Takes the statements to run after the rows are loaded, including foreign keys.
    pub fn take_deferred(&mut self) -> Vec<DeferredStatement> {
        let mut deferred = std::mem::take(&mut self.deferred);
        for (child, key) in &self.references {
            let parent = self.resolve_name(&key.foreign_table);
            let columns = match (&key.referred_columns[..], self.tables.get(&parent)) {
                ([], Some(table)) => {
                    table.primary.iter().map(|(name, _)| quoted(name)).collect::<Vec<_>>().join(", ")
                }
                (columns, _) => names(columns),
            };
            let title =
                key.name.as_ref().map_or_else(String::new, |title| format!("CONSTRAINT {} ", name(title)));
            let mut statement = format!(
                "ALTER TABLE {} ADD {title}FOREIGN KEY ({}) REFERENCES {} ({columns})",
                child.quoted(),
                names(&key.columns),
                parent.quoted()
            );
            for (event, action) in [("DELETE", &key.on_delete), ("UPDATE", &key.on_update)] {
                if let Some(action) = action {
                    statement += &format!(" ON {event} {action}");
                }
            }
            deferred.push(DeferredStatement {
                description: format!("foreign key of {child} to {parent}"),
                statement,
            });
        }
        deferred
    }

    /// Returns the conversion for each column. An empty `columns` is filled with the table's stored columns.
    pub fn kinds(&self, name: &TableName, columns: &mut Vec<String>) -> Option<Vec<ValueConversion>> {
        let table = self.tables.get(name)?;
        if columns.is_empty() {
            let stored = table.columns.iter().filter(|column| column.generated.is_none());
            columns.extend(stored.map(|column| column.name.clone()));
        }
        let kind = |name: &String| Some(table.columns.iter().find(|column| column.name == *name)?.kind);
        columns.iter().map(kind).collect()
    }
}

fn set_default(column: &mut ForeignColumn, value: &Expr) {
    let value = inner(value);
    let text = value.to_string().to_ascii_lowercase();
    column.default = match value {
        Expr::Function(_) if text.starts_with("nextval(") => {
            column.auto_increment = true;
            None
        }
        Expr::Function(_) if text.starts_with("gen_random_uuid") || text.starts_with("uuid_generate") => {
            Some("(UUID())".into())
        }
        _ if matches!(&*text, "now()" | "current_timestamp" | "current_timestamp()") => {
            let is_datetime = column.ty.starts_with("DATETIME");
            is_datetime.then(|| column.ty.replace("DATETIME", "CURRENT_TIMESTAMP"))
        }
        Expr::Value(constant) if matches!(constant.value, Value::Null) => None,
        value => to_mysql(value).map(|text| match &*column.ty {
            // These types allow only expression defaults.
            "LONGTEXT" | "LONGBLOB" | "JSON" => format!("({text})"),
            _ => text,
        }),
    };
}
