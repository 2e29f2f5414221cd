//! What the catalog knows of databases, tables, columns and indexes, and one immutable snapshot of it all.
//!
//! A statement takes one [`InfoSchema`] and resolves every name in it, so it never sees half of a schema change. Names
//! keep the case they were created with and are looked up without regard to it.

pub mod binding;
pub mod engine;
pub mod job;
pub mod partition;
pub mod references;
mod schema;
pub mod timestamp;
pub(crate) mod view;

use std::sync::Arc;

use rutile_expr::convert::assignment::implicit_default;
use rutile_expr::types::{Collation, Datum, FieldType, MysqlType, format};
use serde::{Deserialize, Serialize};

pub use self::partition::{PartitionInfo, Partitioning};
pub use self::references::{ForeignKeyInfo, ReferenceAction, Referrer};
use self::schema::preferred;
pub use self::schema::{Change, DatabaseEntry, InfoSchema};
pub use self::view::{CheckOption, ViewAlgorithm, ViewInfo};

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub i64);

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    )*};
}

ids! {
    /// A database. Tables and databases draw from one sequence of ids.
    DatabaseId,
    /// A table; TRUNCATE gives it a new one. Ids of in-memory system tables are negative.
    TableId,
    /// A column, unique within its table for ever.
    ColumnId,
    /// An index, unique within its table for ever.
    IndexId,
}

impl TableId {
    /// From here on ids are of temporary tables, which only one session knows.
    pub const FIRST_TEMPORARY: TableId = TableId(1 << 62);

    /// Whether it is a temporary table's.
    pub fn is_temporary(self) -> bool {
        self >= Self::FIRST_TEMPORARY
    }
}

/// Where a column or index stands in an online change: each state is compatible with its neighbours on other servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum SchemaState {
    /// Invisible to every statement.
    Absent,
    /// Deletes and updates remove its entries; nothing adds any.
    DeleteOnly,
    /// Writes maintain it; reads do not see it.
    WriteOnly,
    /// As write-only, while older rows are being filled in.
    WriteReorganization,
    /// Readable.
    #[default]
    Public,
}

impl SchemaState {
    /// Whether inserts and updates must write it.
    pub fn is_writable(self) -> bool {
        matches!(self, Self::WriteOnly | Self::WriteReorganization | Self::Public)
    }

    /// Whether deletes must remove it.
    pub fn is_deletable(self) -> bool {
        self != Self::Absent
    }

    /// Whether reads may use it.
    pub fn is_public(self) -> bool {
        self == Self::Public
    }
}

/// A database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DatabaseInfo {
    pub id: DatabaseId,
    pub name: String,
    pub collation: Collation,
}

/// What kind of table a name stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum TableKind {
    #[default]
    Base,
    /// Computed when read, such as those of information_schema.
    System,
    /// A query under a name; [`TableInfo::view`] has it.
    View,
}

impl TableKind {
    /// TABLE_TYPE of information_schema.
    pub fn name(self) -> &'static str {
        match self {
            TableKind::Base => "BASE TABLE",
            TableKind::System => "SYSTEM VIEW",
            TableKind::View => "VIEW",
        }
    }
}

/// How the rows of a table are identified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandleKind {
    /// The integer primary key column at this offset is the handle.
    Int { offset: usize },
    /// The encoded values of the primary index are the handle.
    Common,
    /// No primary key: a hidden 64-bit row id.
    Hidden,
}

/// A table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TableInfo {
    pub id: TableId,
    pub name: String,
    pub kind: TableKind,
    /// In the order of definition. An offset always means a position in this list.
    pub columns: Vec<ColumnInfo>,
    /// The primary key first if there is one, also when it is the integer handle.
    pub indexes: Vec<Arc<IndexInfo>>,
    pub handle: HandleKind,
    pub collation: Collation,
    pub comment: String,
    /// What `AUTO_INCREMENT = n` asked for; the next value itself is in the KV store.
    pub auto_increment: u64,
    pub checks: Vec<CheckInfo>,
    pub foreign_keys: Vec<ForeignKeyInfo>,
    /// Options that change nothing here and that SHOW CREATE TABLE repeats, such as `ROW_FORMAT`.
    pub options: Vec<(String, String)>,
    /// What a view shows; its columns are those of that query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub view: Option<Arc<ViewInfo>>,
    /// How its rows are divided; without it they are under the table's own id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partitioning: Option<Partitioning>,
    pub next_column_id: ColumnId,
    pub next_index_id: IndexId,
    /// Milliseconds since 1970, UTC.
    pub create_time_ms: i64,
    /// The schema version that last changed it.
    pub version: i64,
    /// A change of several steps is going on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<TableChange>,
    /// LOCK TABLES of sessions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locks: Vec<TableLock>,
}

/// A session that has locked tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHolder {
    /// The server it is at. When that one's lease is over, others take the lock away.
    pub server: u64,
    /// Tells the holders of one server apart.
    pub job: u64,
}

/// A session's lock of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLock {
    pub holder: LockHolder,
    /// What others may still do.
    pub leaves: Access,
}

/// A change of a table in several steps: one at a time, carried out by one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableChange {
    /// The server that carries it out.
    pub server: u64,
    /// A job's id, or what tells the changes of one server apart.
    pub job: u64,
    /// There is a record of the job: when the server is gone another one goes on with it. Without one others undo the change.
    #[serde(default)]
    pub recorded: bool,
    /// What statements that come now may do with the table.
    pub access: Access,
    /// The table itself is being made.
    #[serde(default)]
    pub creates: bool,
}

impl TableChange {
    /// Whether both are the same change, whatever its step.
    pub fn is(&self, other: TableChange) -> bool {
        (self.server, self.job, self.recorded) == (other.server, other.job, other.recorded)
    }
}

/// What statements may do with a table that is being changed or locked; what is refused waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    All,
    /// Whether the table has rows decides how it is changed.
    Read,
    /// The table is about to go.
    None,
}

impl TableInfo {
    /// What statements of this session may do with the table now.
    pub fn access(&self, session: Option<LockHolder>) -> Access {
        let of_others = self.locks.iter().filter(|lock| Some(lock.holder) != session).map(|lock| lock.leaves);
        let of_change = self.change.map(|change| change.access);
        of_others.chain(of_change).max().unwrap_or(Access::All)
    }

    /// The table without some of its locks.
    #[must_use]
    pub fn without_locks(&self, gone: impl Fn(&TableLock) -> bool) -> TableInfo {
        let mut table = self.clone();
        table.locks.retain(|lock| !gone(lock));
        table
    }

    /// Whether another session has it locked, so that it must not be changed.
    pub fn is_locked_by_others(&self, session: Option<LockHolder>) -> bool {
        self.locks.iter().any(|lock| Some(lock.holder) != session)
    }

    /// The offset of the column with this name: the public one, if a change replaces one by another.
    pub fn column_offset(&self, name: &str) -> Option<usize> {
        let named = self.columns.iter().enumerate().filter(|(_, column)| {
            !column.hidden && (column.name.eq_ignore_ascii_case(name) || lower_eq(&column.name, name))
        });
        preferred(named, |(_, column)| column.state).map(|(offset, _)| offset)
    }

    /// The public column with this name.
    pub fn column(&self, name: &str) -> Option<(usize, &ColumnInfo)> {
        let offset = self.column_offset(name)?;
        let column = &self.columns[offset];
        column.state.is_public().then_some((offset, column))
    }

    /// Columns with values for whoever reads the table, with their offsets: the public ones, and those behind key parts.
    pub fn read_columns(&self) -> impl Iterator<Item = (usize, &ColumnInfo)> {
        self.columns.iter().enumerate().filter(|(_, column)| column.state.is_public())
    }

    /// Columns that statements can name, with their offsets, invisible ones included.
    pub fn public_columns(&self) -> impl Iterator<Item = (usize, &ColumnInfo)> {
        self.read_columns().filter(|(_, column)| !column.hidden)
    }

    /// The columns `SELECT *` and an INSERT without a list mean.
    pub fn visible_columns(&self) -> impl Iterator<Item = (usize, &ColumnInfo)> {
        self.public_columns().filter(|(_, column)| !column.invisible)
    }

    /// The index with this name: the public one, if a change replaces one by another.
    pub fn index(&self, name: &str) -> Option<&Arc<IndexInfo>> {
        let is_named =
            |index: &&Arc<IndexInfo>| index.name.eq_ignore_ascii_case(name) || lower_eq(&index.name, name);
        preferred(self.indexes.iter().filter(is_named), |index| index.state)
    }

    /// The primary key.
    pub fn primary(&self) -> Option<&Arc<IndexInfo>> {
        self.indexes.iter().find(|index| index.primary)
    }

    /// The unique key that has these columns in this order and no others.
    pub fn unique_key_of(&self, columns: &[ColumnId]) -> Option<&Arc<IndexInfo>> {
        let is_it = |index: &&Arc<IndexInfo>| {
            index.unique && index.columns.len() == columns.len() && index.begins_with(columns)
        };
        preferred(self.indexes.iter().filter(is_it), |index| index.state)
    }

    /// Whether this index has no entries of its own because its columns are the handle.
    pub fn is_clustered(&self, index: &IndexInfo) -> bool {
        index.primary && self.handle != HandleKind::Hidden
    }

    /// What undoes a change that left the definition as it was.
    pub fn undo_change(&self, database: DatabaseId) -> Change {
        match self.change.is_some_and(|change| change.creates) {
            true => Change::DropTable(database, self.id),
            false => Change::PutTable(database, Arc::new(TableInfo { change: None, ..self.clone() })),
        }
    }

    /// Whether rows are computed or judged by expressions when they are written.
    pub fn has_row_rules(&self) -> bool {
        self.partitioning.is_some()
            || self.checks.iter().any(|check| check.enforced)
            || self.columns.iter().any(|column| column.generated.is_some())
    }

    /// The AUTO_INCREMENT column.
    pub fn auto_column(&self) -> Option<(usize, &ColumnInfo)> {
        self.columns.iter().enumerate().find(|(_, column)| column.auto_increment)
    }
}

/// A column.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ColumnInfo {
    pub id: ColumnId,
    pub name: String,
    pub ty: FieldType,
    pub default: ColumnDefault,
    /// The value of rows written before the column existed: `Null` or `Value`.
    pub origin_default: ColumnDefault,
    pub auto_increment: bool,
    /// `ON UPDATE CURRENT_TIMESTAMP`
    pub on_update_now: bool,
    pub generated: Option<GeneratedColumn>,
    pub comment: String,
    pub invisible: bool,
    /// It has the values of an index's key part that is an expression, and no name for statements.
    #[serde(default)]
    pub hidden: bool,
    /// It holds JSON arrays of such values, for a key part that has an entry for each element.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elements: Option<FieldType>,
    /// A character set or collation was written for it: SHOW CREATE TABLE repeats it even if it is the table's.
    #[serde(default)]
    pub explicit_collation: bool,
    pub state: SchemaState,
}

impl ColumnInfo {
    /// What plans call it: its name, or the expression of a key part.
    pub fn label(&self) -> &str {
        match &self.generated {
            Some(generated) if self.hidden => &generated.expr,
            _ => &self.name,
        }
    }

    /// The type of its values in an index.
    pub fn key_type(&self) -> &FieldType {
        self.elements.as_ref().unwrap_or(&self.ty)
    }

    /// Whether it is a generated column without STORED. Its values are stored all the same.
    pub fn is_virtual(&self) -> bool {
        self.generated.as_ref().is_some_and(|generated| !generated.stored)
    }
}

/// What a column gets when an INSERT does not name it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ColumnDefault {
    /// No default: an error in strict mode, the type's implicit default otherwise. A column that may be NULL gets there by
    /// DROP DEFAULT only.
    None,
    Null,
    /// A constant in the form SELECT would print it: UTF-8, whatever the column's character set is, but bytes for BIT and binary types.
    /// Convert it to the column's type.
    Value(Vec<u8>),
    /// `CURRENT_TIMESTAMP` with the column's own fractional digits.
    CurrentTimestamp,
    /// `DEFAULT (expression)`: its source text without the outer parentheses.
    Expr(String),
}

impl ColumnDefault {
    /// A value of the column's type.
    pub fn constant(value: &Datum, ty: &FieldType) -> ColumnDefault {
        ColumnDefault::Value(match ty.tp == MysqlType::Bit || ty.is_binary_string() {
            true => format::to_bytes(value, ty),
            false => format::to_text(value, ty).into_bytes(),
        })
    }

    /// What a column gets that must have a value where none is given.
    pub fn implicit(ty: &FieldType) -> ColumnDefault {
        ColumnDefault::constant(&implicit_default(ty), ty)
    }
}

/// How a generated column is computed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GeneratedColumn {
    /// The expression's source text.
    pub expr: String,
    pub stored: bool,
}

/// An index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexInfo {
    pub id: IndexId,
    /// `PRIMARY` for the primary key.
    pub name: String,
    pub columns: Vec<IndexColumnInfo>,
    pub unique: bool,
    pub primary: bool,
    pub invisible: bool,
    pub comment: String,
    /// `USING …` was written: BTREE or HASH.
    pub using: Option<String>,
    /// Nobody asked for it but a foreign key: it goes when another index serves that as well.
    #[serde(default)]
    pub generated: bool,
    pub state: SchemaState,
}

impl IndexInfo {
    /// Whether rows have several entries, or none.
    pub fn is_multi_valued(&self) -> bool {
        self.columns.iter().any(|part| part.multi)
    }

    /// Whether its first columns are these, in this order.
    pub fn begins_with(&self, columns: &[ColumnId]) -> bool {
        self.columns.len() >= columns.len()
            && !self.is_multi_valued()
            && self
                .columns
                .iter()
                .zip(columns)
                .all(|(part, column)| part.column == *column && part.prefix.is_none())
    }

    /// Whether a foreign key of these columns needs no other index: one that descends does not count.
    pub fn serves_foreign_key(&self, columns: &[ColumnId]) -> bool {
        self.begins_with(columns) && !self.columns[..columns.len()].iter().any(|part| part.desc)
    }
}

/// One column of an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexColumnInfo {
    pub column: ColumnId,
    /// Position in `TableInfo::columns`, kept in step when columns move.
    pub offset: usize,
    /// Only so many characters (bytes of a binary column) are indexed.
    pub prefix: Option<u32>,
    pub desc: bool,
    /// The column holds arrays: a row has an entry for each element, and none if there is none.
    #[serde(default)]
    pub multi: bool,
}

/// A CHECK constraint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckInfo {
    pub name: String,
    /// The expression's source text.
    pub expr: String,
    pub enforced: bool,
}

/// Whether two names are the same without regard to case beyond ASCII.
fn lower_eq(a: &str, b: &str) -> bool {
    (!a.is_ascii() || !b.is_ascii()) && a.to_lowercase() == b.to_lowercase()
}
