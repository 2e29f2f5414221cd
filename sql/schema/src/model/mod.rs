//! The catalog model: metadata of databases, tables, columns and indexes.
//!
//! A statement resolves all names in one immutable [`InfoSchema`] snapshot, so it never sees a partial schema
//! change. Its [`NameCase`](rutile_parser::NameCase) determines how the names of databases and tables are
//! compared.

mod auto_random;
pub mod binding;
pub mod engine;
pub mod event;
pub mod implied_locks;
mod index;
pub mod job;
pub mod lock;
mod logged_statement;
mod objects;
mod old_form;
pub mod partition;
pub mod program;
pub mod references;
pub mod replica;
pub mod resource_group;
mod schema;
mod shared;
mod size;
mod table_index;
pub mod ttl;
pub mod variables;
pub(crate) mod view;

use std::sync::Arc;

use rutile_expr::convert::assignment::implicit_default;
use rutile_types::{Collation, Datum, FieldType, MysqlType, Time, TimeZone, format};
use serde::{Deserialize, Serialize};

pub use self::auto_random::{AutoRandom, PRE_SPLIT_REGIONS};
pub use self::index::{IndexColumnInfo, IndexInfo, IndexKind, Surface, VectorMetric, VectorOptions};
pub use self::logged_statement::LoggedStatement;
pub use self::objects::{DatabaseEntry, TableEntry};
pub use self::partition::{PartitionInfo, Partitioning};
pub use self::program::{ProgramKey, StoredProgram};
pub use self::references::{ForeignKeyInfo, Referrer};
use self::schema::prefer_public;
pub use self::schema::{CatalogChange, InfoSchema};
pub use self::shared::Columns;
pub use self::table_index::{NameHash, TableKey, collated_name, folded_name, is_plain_name};
pub use self::ttl::TtlInfo;
pub use self::view::ViewInfo;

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
    /// A database ID. Databases and tables share one ID sequence.
    DatabaseId,
    /// A table ID. TRUNCATE assigns a new ID. In-memory system tables have negative IDs.
    TableId,
    /// A column ID, never reused within its table.
    ColumnId,
    /// An index ID, never reused within its table.
    IndexId,
}

impl TableId {
    /// The first ID of session temporary tables.
    pub const FIRST_TEMPORARY: TableId = TableId(1 << 62);

    /// Returns whether this is the ID of a temporary table.
    pub fn is_temporary(self) -> bool {
        self >= Self::FIRST_TEMPORARY
    }
}

/// The state of a column or index in an online schema change (as in F1). Adjacent states can coexist on
/// different servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum SchemaState {
    /// Invisible to every statement.
    Absent,
    /// Deletes and updates remove its entries, but no entries are added.
    DeleteOnly,
    /// Writes maintain it; reads do not see it.
    WriteOnly,
    /// In a job record: existing rows are being backfilled. In a transaction's view of a table: the index is
    /// public, but its entries are newer than the transaction's snapshot, so only reads of current rows may
    /// use it.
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

    /// Returns whether a job is adding or dropping the object, so that it is not a part of the definition
    /// that clients see.
    pub fn is_transitional(self) -> bool {
        !matches!(self, Self::Public | Self::WriteReorganization)
    }

    /// Ranks the indexes that could serve a read of current rows: the lower the result, the more certain it
    /// is that the index has all entries.
    pub fn distance_from_public(self) -> u8 {
        match self {
            Self::Public => 0,
            Self::WriteReorganization => 1,
            Self::WriteOnly => 2,
            Self::DeleteOnly => 3,
            Self::Absent => 4,
        }
    }
}

/// A database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DatabaseInfo {
    pub id: DatabaseId,
    pub name: String,
    pub collation: Collation,
}

/// The kind of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum TableKind {
    #[default]
    Base,
    /// An in-memory table computed on read, as in `information_schema`.
    System,
    /// A view, defined by [`TableInfo::view`].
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

/// The kind of key that identifies the rows of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandleKind {
    /// The integer primary key column at this offset is the handle.
    Int { offset: usize },
    /// The encoded values of the primary index are the handle.
    Common,
    /// No primary key: a hidden 64-bit row id.
    Hidden,
}

/// The name of the table option with the size of each server's range of AUTO_INCREMENT values. It is stored
/// only if the size is above 1.
pub const AUTO_ID_CACHE: &str = "AUTO_ID_CACHE";

/// A table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TableInfo {
    pub id: TableId,
    /// The ID that the table had before bulk loads gave it new IDs. To clients, a bulk load is an ordinary
    /// write, unlike a rebuild.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_id: Option<TableId>,
    pub name: String,
    pub kind: TableKind,
    /// Columns in definition order. A column offset is a position in this list.
    pub columns: Columns,
    /// Indexes, starting with the primary key if there is one, even if it is the integer handle.
    pub indexes: Vec<Arc<IndexInfo>>,
    pub handle: HandleKind,
    pub collation: Collation,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub comment: String,
    /// The minimum of generated AUTO_INCREMENT values. The counter itself is in the KV store.
    pub auto_increment: u64,
    /// The number of times that the AUTO_INCREMENT counter was restarted. Each epoch has its own counter.
    #[serde(default)]
    pub auto_increment_epoch: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<CheckInfo>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub foreign_keys: Vec<ForeignKeyInfo>,
    /// Options that SHOW CREATE TABLE shows, such as `ROW_FORMAT`. Only `AUTO_ID_CACHE` and
    /// `PRE_SPLIT_REGIONS` have an effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<(String, String)>,
    /// The view definition. The table's columns are those of the view's query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub view: Option<Arc<ViewInfo>>,
    /// The partitioning. Without it, rows are stored under the table's own ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partitioning: Option<Partitioning>,
    /// The rule by which rows expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<TtlInfo>,
    pub next_column_id: ColumnId,
    pub next_index_id: IndexId,
    /// Milliseconds since the Unix epoch.
    pub create_time_ms: i64,
    /// The schema version that last changed the table.
    pub version: i64,
    /// The multi-step change in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<TableChange>,
    /// The triggers. Triggers with the same event and timing fire in this order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub triggers: Vec<Arc<StoredProgram>>,
    /// Marks a table in an old form, which is refused. It is false in every table that is in use,
    /// but must be written nevertheless, because release 0.5.0 takes a missing field for true.
    #[serde(default = "old_form::unrecorded_letter_case")]
    pub has_old_letter_case: bool,
    /// Whether a MySQL replica may have added or dropped columns instantly. It must then rebuild the table
    /// before an EXCHANGE PARTITION.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_instant_columns: bool,
    /// Whether the replication job is loading the table in ranges. Only that job can use it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unpublished: bool,
}

/// A multi-step change of a table. A table has at most one such change at a time, and one server runs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableChange {
    /// The server that runs the change.
    pub server: u64,
    /// The job ID, or a number unique within the server if the change has no job record.
    pub job: u64,
    /// Whether the change has a job record. If its server dies, a recorded change is resumed by another
    /// server; an unrecorded change is rolled back.
    #[serde(default)]
    pub recorded: bool,
    /// The access allowed to new statements.
    pub access: TableAccess,
    /// Whether the change creates the table.
    #[serde(default)]
    pub creates: bool,
    /// The size with which the table counts against the limits on definitions until its job ends: the size of
    /// the old or the new definition, whichever is larger. So the job can always finish or roll back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserved_bytes: Option<usize>,
}

impl TableChange {
    /// Returns whether both are the same change, regardless of the step.
    pub fn is_same_change(&self, other: TableChange) -> bool {
        (self.server, self.job, self.recorded) == (other.server, other.job, other.recorded)
    }
}

/// The access allowed to a table that is being changed. Statements that need more access wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TableAccess {
    All,
    /// Read-only, for example while a change depends on whether the table has rows.
    Read,
    /// No access, for example because the table is still being filled.
    None,
}

impl TableInfo {
    /// Returns a table without columns, indexes or options.
    pub fn new(id: TableId, name: String, kind: TableKind, collation: Collation) -> TableInfo {
        TableInfo {
            id,
            name,
            kind,
            columns: Columns::default(),
            indexes: Vec::new(),
            handle: HandleKind::Hidden,
            collation,
            comment: String::new(),
            auto_increment: 0,
            auto_increment_epoch: 0,
            original_id: None,
            checks: Vec::new(),
            foreign_keys: Vec::new(),
            options: Vec::new(),
            view: None,
            partitioning: None,
            ttl: None,
            next_column_id: ColumnId(1),
            next_index_id: IndexId(1),
            create_time_ms: 0,
            version: 0,
            change: None,
            triggers: Vec::new(),
            has_old_letter_case: false,
            has_instant_columns: false,
            is_unpublished: false,
        }
    }

    /// Returns the access that the change in progress leaves to statements.
    pub fn access(&self) -> TableAccess {
        self.change.map_or(TableAccess::All, |change| change.access)
    }

    /// Returns the offset of the column with this name. Prefers the public column if a schema change is
    /// replacing it.
    pub fn column_offset(&self, name: &str) -> Option<usize> {
        let candidates = self.columns.iter().enumerate().filter(|(_, column)| {
            !column.hidden && (column.name.eq_ignore_ascii_case(name) || lower_eq(&column.name, name))
        });
        prefer_public(candidates, |(_, column)| column.state).map(|(offset, _)| offset)
    }

    /// The public column with this name.
    pub fn column(&self, name: &str) -> Option<(usize, &ColumnInfo)> {
        let offset = self.column_offset(name)?;
        let column = &self.columns[offset];
        column.state.is_public().then_some((offset, column))
    }

    /// Returns the readable columns and their offsets: all public columns, including the hidden columns of
    /// functional key parts.
    pub fn read_columns(&self) -> impl Iterator<Item = (usize, &ColumnInfo)> {
        self.columns.iter().enumerate().filter(|(_, column)| column.state.is_public())
    }

    /// Returns the columns that statements can reference and their offsets, including invisible columns.
    pub fn public_columns(&self) -> impl Iterator<Item = (usize, &ColumnInfo)> {
        self.read_columns().filter(|(_, column)| !column.hidden)
    }

    /// Returns the columns used by `SELECT *` and by INSERT without a column list.
    pub fn visible_columns(&self) -> impl Iterator<Item = (usize, &ColumnInfo)> {
        self.public_columns().filter(|(_, column)| !column.invisible)
    }

    /// Returns the index with this name. Prefers the public index if a schema change is replacing it.
    pub fn index(&self, name: &str) -> Option<&Arc<IndexInfo>> {
        let is_named =
            |index: &&Arc<IndexInfo>| index.name.eq_ignore_ascii_case(name) || lower_eq(&index.name, name);
        prefer_public(self.indexes.iter().filter(is_named), |index| index.state)
    }

    /// The primary key.
    pub fn primary(&self) -> Option<&Arc<IndexInfo>> {
        self.indexes.iter().find(|index| index.primary)
    }

    /// The name of the column of a generated invisible primary key.
    pub const GENERATED_KEY_COLUMN: &str = "my_row_id";

    /// Returns whether the table has a generated invisible primary key. MySQL recognizes it by its
    /// definition.
    pub fn has_generated_key(&self) -> bool {
        let Some((offset, column)) = self.public_columns().next() else { return false };
        column.name.eq_ignore_ascii_case(Self::GENERATED_KEY_COLUMN)
            && column.ty.tp == MysqlType::LongLong
            && column.ty.unsigned
            && column.invisible
            && column.auto_increment
            && self.primary().is_some_and(|key| key.columns.len() == 1 && key.columns[0].offset == offset)
    }

    /// Returns the unique index on exactly these columns, in this order.
    pub fn unique_key_on(&self, columns: &[ColumnId]) -> Option<&Arc<IndexInfo>> {
        let is_match = |index: &&Arc<IndexInfo>| {
            index.unique && index.columns.len() == columns.len() && index.starts_with(columns)
        };
        prefer_public(self.indexes.iter().filter(is_match), |index| index.state)
    }

    /// Returns the index that a foreign key on these columns of this table refers to: their unique key, or
    /// else the oldest index that starts with them, or else an [extended one](TableInfo::extended_key). A
    /// public index of any kind comes first, because the others may lack entries.
    pub fn referenced_key(&self, columns: &[ColumnId]) -> Option<&Arc<IndexInfo>> {
        let unique = self.unique_key_on(columns);
        if unique.is_some_and(|index| index.state.is_public()) {
            return unique;
        }
        let leading = self.indexes.iter().filter(|index| index.supports_foreign_key(columns));
        let oldest = leading.min_by_key(|index| (index.state.distance_from_public(), index.id));
        prefer_public([unique, oldest, self.extended_key(columns)].into_iter().flatten(), |index| index.state)
    }

    /// Whether this index has no entries of its own because its columns are the handle.
    pub fn is_clustered(&self, index: &IndexInfo) -> bool {
        index.primary && self.handle != HandleKind::Hidden
    }

    /// Returns whether the table is still being filled by its creator or by the replication job. Its rows may
    /// be incomplete, so backups, the binary log and the recycle bin ignore it.
    pub fn is_being_filled(&self) -> bool {
        self.is_unpublished || self.change.is_some_and(|change| change.creates)
    }

    /// Returns the change that rolls back a table change that has not modified the definition.
    pub fn undo_change(&self, database: DatabaseId) -> CatalogChange {
        if self.change.is_some_and(|change| change.creates) {
            CatalogChange::DropTable(database, self.id)
        } else {
            CatalogChange::PutTable(database, Arc::new(TableInfo { change: None, ..self.clone() }))
        }
    }

    /// Returns whether writes evaluate per-row expressions: partitioning, CHECK constraints or generated
    /// columns.
    pub fn has_row_rules(&self) -> bool {
        self.partitioning.is_some()
            || self.checks.iter().any(|check| check.enforced)
            || self.columns.iter().any(|column| column.generated.is_some())
    }

    /// The AUTO_INCREMENT or AUTO_RANDOM column.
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
    /// The instant of a constant TIMESTAMP `default`, as a packed UTC time. Without it, the constant is local
    /// time in each session that uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub utc_default: Option<u64>,
    /// The instant of a TIMESTAMP `origin_default`, in the form of `utc_default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub utc_origin_default: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto_increment: bool,
    /// The layout of the values of an AUTO_RANDOM column. Such a column also has `auto_increment` set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_random: Option<AutoRandom>,
    /// `ON UPDATE CURRENT_TIMESTAMP`
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub on_update_now: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generated: Option<GeneratedColumn>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub comment: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub invisible: bool,
    /// Whether this is the hidden column of a functional key part, which statements cannot reference.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hidden: bool,
    /// The element type, if the column holds the JSON arrays of a multi-valued key part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elements: Option<FieldType>,
    /// Whether a character set or collation was declared. SHOW CREATE TABLE then shows it even if it matches
    /// the table's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub explicit_collation: bool,
    /// The SRID attribute of a geometry column, which all its values must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub srid: Option<u32>,
    pub state: SchemaState,
}

impl ColumnInfo {
    /// Returns whether every row that is inserted without a value for the column gets the same value.
    pub fn has_constant_default(&self) -> bool {
        matches!(self.default, ColumnDefault::Null | ColumnDefault::Value(_)) && !self.auto_increment
    }

    /// Returns a public, visible column without a default value or other attributes.
    pub fn new(id: ColumnId, name: String, ty: FieldType) -> ColumnInfo {
        ColumnInfo {
            id,
            name,
            ty,
            default: ColumnDefault::None,
            origin_default: ColumnDefault::Null,
            utc_default: None,
            utc_origin_default: None,
            auto_increment: false,
            auto_random: None,
            on_update_now: false,
            generated: None,
            comment: String::new(),
            invisible: false,
            hidden: false,
            elements: None,
            explicit_collation: false,
            srid: None,
            state: SchemaState::Public,
        }
    }

    /// Returns the name used in plans: the column name, or the expression of a functional key part.
    pub fn label(&self) -> &str {
        match &self.generated {
            Some(generated) if self.hidden => &generated.expr,
            _ => &self.name,
        }
    }

    /// Returns a value of the column's type as a constant default, and the instant that it denotes, if any.
    /// The constant is in local time.
    pub fn constant_default(&self, value: Datum, zone: &TimeZone) -> (ColumnDefault, Option<u64>) {
        let instant = match &value {
            Datum::Time(utc) if self.ty.is_timestamp() && !utc.is_zero_date() => Some(utc.0),
            _ => None,
        };
        let (local, _) = rutile_expr::timestamp::local_value(zone, value, &self.ty);
        (ColumnDefault::constant(&local, &self.ty), instant)
    }

    /// Returns the default as a session in `zone` sees it.
    pub fn default_in(&self, zone: &TimeZone) -> ColumnDefault {
        match (&self.default, self.utc_default) {
            (ColumnDefault::Value(_), Some(utc)) => self.constant_default(Datum::Time(Time(utc)), zone).0,
            (default, _) => default.clone(),
        }
    }

    /// Returns the type of the column's values in an index.
    pub fn key_type(&self) -> &FieldType {
        self.elements.as_ref().unwrap_or(&self.ty)
    }

    /// Returns whether this is a VIRTUAL generated column. Its values are stored nevertheless.
    pub fn is_virtual(&self) -> bool {
        self.generated.as_ref().is_some_and(|generated| !generated.stored)
    }
}

/// The default value of a column.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ColumnDefault {
    /// No default: an error in strict mode, otherwise NULL or the type's implicit default. A nullable column
    /// reaches this state only through DROP DEFAULT.
    None,
    Null,
    /// A constant as SELECT would print it: UTF-8 regardless of the column's character set, or raw bytes for
    /// BIT and binary types. It must be converted to the column's type before use.
    Value(Vec<u8>),
    /// `CURRENT_TIMESTAMP` with the column's fractional-second precision.
    CurrentTimestamp,
    /// `DEFAULT (expression)`: its source text without the outer parentheses.
    Expr(String),
}

impl ColumnDefault {
    /// Creates a constant default from a value of the column's type.
    pub fn constant(value: &Datum, ty: &FieldType) -> ColumnDefault {
        ColumnDefault::Value(if ty.tp == MysqlType::Bit || ty.is_binary_string() {
            format::to_bytes(value, ty)
        } else {
            format::to_text(value, ty).into_bytes()
        })
    }

    /// Returns the implicit default of a type.
    pub fn implicit(ty: &FieldType) -> ColumnDefault {
        ColumnDefault::constant(&implicit_default(ty), ty)
    }
}

/// The definition of a generated column.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GeneratedColumn {
    /// The expression's source text.
    pub expr: String,
    pub stored: bool,
}

/// The change that a statement made to a table's counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableDelta {
    pub table: TableId,
    /// Rows inserted minus rows deleted.
    pub rows: i64,
    /// Rows inserted, updated and deleted.
    pub modified: u64,
}

/// A CHECK constraint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckInfo {
    pub name: String,
    /// The expression's source text.
    pub expr: String,
    pub enforced: bool,
}

/// Compares names case-insensitively when at least one is not ASCII.
fn lower_eq(a: &str, b: &str) -> bool {
    (!a.is_ascii() || !b.is_ascii()) && a.to_lowercase() == b.to_lowercase()
}
