//! AST of DDL statements.

use rutile_spatial::GeometryType;
use rutile_types::geometry::SrsDefinition;
use rutile_types::time::interval::IntervalUnit;
use serde::{Deserialize, Serialize};

use super::{
    ColumnName, Expr, Ident, MaintenanceOp, ObjectName, PartitionAction, PartitionClause, PartitionNames,
    Query,
};

/// A data type as written in a column definition or a CAST.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataType {
    pub name: TypeName,
    /// The first number in parentheses: display width, length in characters or bytes, precision, or
    /// fractional seconds.
    pub length: Option<u64>,
    /// The second number in parentheses.
    pub decimals: Option<u64>,
    pub unsigned: bool,
    pub zerofill: bool,
    /// The `BINARY` attribute: the character set's `_bin` collation.
    pub binary: bool,
    pub charset: Option<String>,
    pub collate: Option<String>,
    /// Members of ENUM and SET.
    pub elems: Vec<Vec<u8>>,
}

impl DataType {
    /// Creates a type with no length or attributes.
    pub fn plain(name: TypeName) -> Self {
        Self {
            name,
            length: None,
            decimals: None,
            unsigned: false,
            zerofill: false,
            binary: false,
            charset: None,
            collate: None,
            elems: Vec::new(),
        }
    }
}

/// The name of a data type. Synonyms are folded: `INTEGER` is `Int`, `DEC` is `Decimal` and `CHARACTER
/// VARYING` is `VarChar`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TypeName {
    TinyInt,
    SmallInt,
    MediumInt,
    Int,
    BigInt,
    /// `BOOL`: TINYINT(1)
    Bool,
    /// `SERIAL`: BIGINT UNSIGNED NOT NULL AUTO_INCREMENT UNIQUE
    Serial,
    Decimal,
    Float,
    Double,
    Bit,
    Date,
    Time,
    DateTime,
    Timestamp,
    Year,
    Char,
    VarChar,
    TinyText,
    Text,
    MediumText,
    LongText,
    Binary,
    VarBinary,
    TinyBlob,
    Blob,
    MediumBlob,
    LongBlob,
    Enum,
    Set,
    Json,
    Vector,
    /// GEOMETRY, or one of its subtypes.
    Geometry(Option<GeometryType>),
    /// `CAST(… AS SIGNED)`
    Signed,
    /// `CAST(… AS UNSIGNED)`
    Unsigned,
}

/// CREATE or DROP SPATIAL REFERENCE SYSTEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SrsStatement {
    pub srid: u32,
    /// IF NOT EXISTS or IF EXISTS.
    pub is_conditional: bool,
    pub action: SrsAction,
}

/// The effect of an [`SrsStatement`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SrsAction {
    Create { or_replace: bool, definition: SrsDefinition },
    Drop,
}

impl SrsStatement {
    pub(crate) const DROP_COMMAND: &'static str = "DROP SPATIAL REFERENCE SYSTEM";

    pub(crate) fn create_command(or_replace: bool) -> &'static str {
        if or_replace {
            "CREATE OR REPLACE SPATIAL REFERENCE SYSTEM"
        } else {
            "CREATE SPATIAL REFERENCE SYSTEM"
        }
    }

    /// Returns the name of the statement in error messages.
    pub fn command(&self) -> &'static str {
        match self.action {
            SrsAction::Create { or_replace, .. } => Self::create_command(or_replace),
            SrsAction::Drop => Self::DROP_COMMAND,
        }
    }
}

/// Options of CREATE and ALTER DATABASE.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DatabaseOptions {
    pub charset: Option<String>,
    pub collate: Option<String>,
    pub encryption: Option<String>,
    pub read_only: Option<bool>,
}

/// `CREATE DATABASE`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateDatabase {
    pub if_not_exists: bool,
    pub name: Ident,
    pub options: DatabaseOptions,
}

/// `ALTER DATABASE`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlterDatabase {
    /// `None` means the current database.
    pub name: Option<Ident>,
    pub options: DatabaseOptions,
}

/// `DROP DATABASE`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DropDatabase {
    pub if_exists: bool,
    pub name: Ident,
}

/// `CREATE [TEMPORARY] TABLE`
#[derive(Debug, Clone, PartialEq)]
pub struct CreateTable {
    pub temporary: bool,
    pub if_not_exists: bool,
    pub name: ObjectName,
    pub columns: Vec<ColumnDef>,
    pub constraints: Vec<TableConstraint>,
    /// The position of each CHECK in `constraints` among all CHECK constraints, including those of columns.
    pub check_positions: Vec<usize>,
    pub options: Vec<TableOption>,
    pub partition: Option<Box<PartitionClause>>,
    pub like: Option<ObjectName>,
    pub select: Option<CreateSelect>,
}

/// A CHECK constraint of a column or a table.
#[derive(Clone, Copy)]
pub struct CheckDef<'a> {
    pub name: Option<&'a Ident>,
    pub expr: &'a Expr,
    pub text: &'a str,
    pub enforced: bool,
}

impl CreateTable {
    /// Returns the CHECK constraints of the columns and the table in the order in which they are written.
    pub fn checks(&self) -> Vec<CheckDef<'_>> {
        let mut checks: Vec<_> = self.columns.iter().flat_map(ColumnDef::checks).collect();
        let mut positions = self.check_positions.iter().copied();
        for constraint in &self.constraints {
            if let TableConstraint::Check { name, expr, text, enforced } = constraint {
                let position = positions.next().unwrap_or(usize::MAX).min(checks.len());
                checks.insert(position, CheckDef { name: name.as_ref(), expr, text, enforced: *enforced });
            }
        }
        checks
    }
}

impl ColumnDef {
    /// Returns the column's CHECK constraints.
    pub fn checks(&self) -> impl Iterator<Item = CheckDef<'_>> {
        self.options.iter().filter_map(|option| match option {
            ColumnOption::Check { name, expr, text, enforced } => {
                Some(CheckDef { name: name.as_ref(), expr, text, enforced: *enforced })
            }
            _ => None,
        })
    }
}

/// `[IGNORE | REPLACE] [AS] query`
#[derive(Debug, Clone, PartialEq)]
pub struct CreateSelect {
    pub ignore: bool,
    pub replace: bool,
    pub query: Box<Query>,
}

/// A column definition.
#[derive(Debug, Clone, PartialEq)]
pub struct ColumnDef {
    pub name: Ident,
    pub ty: DataType,
    pub options: Vec<ColumnOption>,
}

/// Attributes of a column in the order written.
#[derive(Debug, Clone, PartialEq)]
pub enum ColumnOption {
    Null,
    NotNull,
    /// `DEFAULT value`; `text` is the source.
    Default {
        expr: Expr,
        text: String,
        parenthesized: bool,
    },
    AutoIncrement,
    /// `AUTO_RANDOM[(shard_bits[, range_bits])]`
    AutoRandom {
        shard_bits: Option<u64>,
        range_bits: Option<u64>,
    },
    PrimaryKey,
    Unique,
    /// `KEY` alone, which means PRIMARY KEY.
    Key,
    Comment(String),
    Collate(String),
    /// `ON UPDATE CURRENT_TIMESTAMP[(n)]`
    OnUpdate(Expr),
    Generated {
        expr: Box<Expr>,
        text: String,
        stored: bool,
    },
    References(Reference),
    Check {
        name: Option<Ident>,
        expr: Box<Expr>,
        text: String,
        enforced: bool,
    },
    Invisible,
    Visible,
    ColumnFormat(String),
    Storage(String),
    EngineAttribute(String),
    Srid(u64),
}

/// The `REFERENCES` clause of a foreign key.
#[derive(Debug, Clone, PartialEq)]
pub struct Reference {
    pub table: ObjectName,
    pub columns: Vec<IndexColumn>,
    pub on_delete: Option<ReferentialAction>,
    pub on_update: Option<ReferentialAction>,
}

/// The action on child rows when their parent is deleted or updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ReferentialAction {
    #[default]
    NoAction,
    Restrict,
    Cascade,
    SetNull,
    /// Treated as RESTRICT, as in InnoDB.
    SetDefault,
}

impl ReferentialAction {
    /// Returns the SQL keywords of the action.
    pub fn name(self) -> &'static str {
        match self {
            ReferentialAction::NoAction => "NO ACTION",
            ReferentialAction::Restrict => "RESTRICT",
            ReferentialAction::Cascade => "CASCADE",
            ReferentialAction::SetNull => "SET NULL",
            ReferentialAction::SetDefault => "SET DEFAULT",
        }
    }
}

/// A table-level index or constraint definition.
#[derive(Debug, Clone, PartialEq)]
pub enum TableConstraint {
    Index(IndexDef),
    ForeignKey { name: Option<Ident>, index: Option<Ident>, columns: Vec<IndexColumn>, reference: Reference },
    Check { name: Option<Ident>, expr: Expr, text: String, enforced: bool },
}

/// An index in CREATE TABLE, ALTER TABLE or CREATE INDEX.
#[derive(Debug, Clone, PartialEq)]
pub struct IndexDef {
    pub kind: KeyKind,
    /// The index name, or else the `CONSTRAINT` name. If `None`, the index is named after its first column,
    /// as in MySQL. Ignored for PRIMARY KEY.
    pub name: Option<Ident>,
    pub columns: Vec<IndexColumn>,
    pub options: IndexOptions,
}

/// The keyword with which an index is declared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum KeyKind {
    Primary,
    Unique,
    Plain,
    Fulltext,
    Spatial,
    Vector,
}

/// One key part of an index, with its sort direction.
#[derive(Debug, Clone, PartialEq)]
pub struct IndexColumn {
    pub part: IndexKeyPart,
    /// True for `DESC`, false for `ASC`, and `None` if neither is given.
    pub desc: Option<bool>,
}

/// A key part: a column or an expression.
#[derive(Debug, Clone, PartialEq)]
pub enum IndexKeyPart {
    /// `name[(prefix length)]`
    Column { name: Ident, length: Option<u64> },
    /// `(expression)`
    Expr { expr: Box<Expr>, text: String },
}

/// Options of an index definition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IndexOptions {
    /// `BTREE` or `HASH`, in upper case.
    pub using: Option<String>,
    pub comment: Option<String>,
    pub invisible: Option<bool>,
    pub parser: Option<Ident>,
    /// The `M` option of a VECTOR index.
    pub m: Option<u64>,
    /// The `DISTANCE` option of a VECTOR index, in upper case.
    pub distance: Option<String>,
    /// True if the index was not written but added implicitly for a foreign key.
    pub generated: bool,
}

/// A table option of CREATE TABLE or ALTER TABLE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TableOption {
    Engine(String),
    AutoIncrement(u64),
    AutoRandomBase(u64),
    Charset(String),
    Collate(String),
    Comment(String),
    RowFormat(String),
    /// `TTL = column + INTERVAL value unit`
    Ttl {
        column: Ident,
        value: u32,
        unit: IntervalUnit,
    },
    TtlEnable(bool),
    TtlJobInterval(String),
    /// `REMOVE TTL`, in ALTER TABLE only.
    RemoveTtl,
    /// Any other option: the name in upper case and the value as written.
    Other {
        name: String,
        value: String,
    },
}

impl TableOption {
    /// Returns the value at which this option makes the table's counter continue.
    pub fn counter_start(&self) -> Option<u64> {
        match self {
            TableOption::AutoIncrement(value) | TableOption::AutoRandomBase(value) => Some(*value),
            _ => None,
        }
    }

    /// Returns whether this option can make rows expire that would not expire without it.
    pub fn expires_rows(&self) -> bool {
        matches!(self, TableOption::Ttl { .. } | TableOption::TtlEnable(true))
    }
}

/// A statement that takes something out of the recycle bin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecycleBin {
    /// `FLASHBACK object [TO name]`, `RECOVER TABLE table`. Only a table's new name can be qualified.
    Flashback { object: DroppedObject, to: Option<ObjectName> },
    /// `PURGE object`, or `PURGE RECYCLEBIN` for `None`
    Purge(Option<DroppedObject>),
}

/// `{DATABASE name | TABLE table [PARTITION name]} [ID number]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DroppedObject {
    pub name: DroppedName,
    /// Chooses among the entries of this name.
    pub id: Option<u64>,
}

/// The name of something in the recycle bin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DroppedName {
    Database(Ident),
    Table { table: ObjectName, partition: Option<Ident> },
}

/// `CREATE DATABASE | TABLE [IF NOT EXISTS] target CLONE source [AS OF TIMESTAMP time]`
#[derive(Debug, Clone, PartialEq)]
pub struct CreateClone {
    pub if_not_exists: bool,
    pub objects: CloneObjects,
    pub as_of: Option<Expr>,
}

/// The source and the target of a [`CreateClone`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CloneObjects {
    Database { source: Ident, target: Ident },
    Table { source: ObjectName, target: ObjectName },
}

/// `ALTER TABLE`
#[derive(Debug, Clone, PartialEq)]
pub struct AlterTable {
    pub table: ObjectName,
    pub actions: Vec<AlterAction>,
}

impl AlterTable {
    /// Returns the table's name after the statement. Its database is the default for the parents of new
    /// foreign keys.
    pub fn final_name(&self) -> &ObjectName {
        let renamed = self.actions.iter().rev().find_map(|action| match action {
            AlterAction::RenameTable(to) => Some(to),
            _ => None,
        });
        renamed.unwrap_or(&self.table)
    }

    /// Returns the action on existing partitions, if any. PARTITION BY and REMOVE PARTITIONING are excluded,
    /// as they can be combined with other actions.
    pub fn partition_action(&self) -> Option<&PartitionAction> {
        self.actions.iter().find_map(|action| match action {
            AlterAction::Partition(PartitionAction::By(_) | PartitionAction::Remove) => None,
            AlterAction::Partition(action) => Some(action),
            _ => None,
        })
    }

    /// Returns the operation and its partitions if this is a partition maintenance statement, which returns a
    /// result set like CHECK TABLE. An operation of `None` means ANALYZE.
    pub fn partition_maintenance(&self) -> Option<(Option<MaintenanceOp>, &PartitionNames)> {
        match self.partition_action()? {
            PartitionAction::Maintain(verb, names) => Some((Some(*verb), names)),
            PartitionAction::Analyze(names) => Some((None, names)),
            _ => None,
        }
    }
}

/// `FIRST` or `AFTER column`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ColumnPosition {
    First,
    After(Ident),
}

/// One clause of ALTER TABLE.
#[derive(Debug, Clone, PartialEq)]
pub enum AlterAction {
    AddColumn {
        column: ColumnDef,
        position: Option<ColumnPosition>,
    },
    AddConstraint(TableConstraint),
    DropColumn(Ident),
    DropIndex(Ident),
    DropPrimaryKey,
    DropForeignKey(Ident),
    DropCheck(Ident),
    /// `DROP CONSTRAINT name`, for any kind of constraint.
    DropConstraint(Ident),
    AlterCheck {
        name: Ident,
        enforced: bool,
    },
    ModifyColumn {
        column: ColumnDef,
        position: Option<ColumnPosition>,
    },
    ChangeColumn {
        old: Ident,
        column: ColumnDef,
        position: Option<ColumnPosition>,
    },
    RenameColumn {
        old: Ident,
        new: Ident,
    },
    RenameIndex {
        old: Ident,
        new: Ident,
    },
    RenameTable(ObjectName),
    SetDefault {
        column: Ident,
        expr: Expr,
        text: String,
        parenthesized: bool,
    },
    DropDefault(Ident),
    ColumnVisibility {
        column: Ident,
        visible: bool,
    },
    IndexVisibility {
        index: Ident,
        visible: bool,
    },
    ConvertCharset {
        charset: String,
        collate: Option<String>,
    },
    Option(TableOption),
    OrderBy(Vec<ColumnName>),
    /// `DISABLE KEYS` or `ENABLE KEYS`; both are ignored.
    Keys {
        enable: bool,
    },
    Force,
    /// `ALGORITHM = value`, with the value as written.
    Algorithm(String),
    Lock(String),
    Validation(bool),
    Partition(PartitionAction),
    /// The `IF EXISTS` or `IF NOT EXISTS` of the next action, which drops or adds a column or an index.
    Condition,
    /// TiDB's `SET TIFLASH REPLICA count`, which is ignored. It is the only action of its statement.
    TiFlashReplica,
    /// `DISCARD TABLESPACE` or `IMPORT TABLESPACE`, which is refused. It is the only action of its statement.
    Tablespace,
}

/// `DROP TABLE` or `DROP VIEW`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DropTable {
    pub temporary: bool,
    pub if_exists: bool,
    pub names: Vec<ObjectName>,
}

/// `CREATE INDEX`
#[derive(Debug, Clone, PartialEq)]
pub struct CreateIndex {
    pub if_not_exists: bool,
    pub table: ObjectName,
    pub index: IndexDef,
    /// `ALGORITHM` and `LOCK`.
    pub online: Vec<AlterAction>,
}

/// `DROP INDEX`
#[derive(Debug, Clone, PartialEq)]
pub struct DropIndex {
    pub if_exists: bool,
    pub table: ObjectName,
    pub name: Ident,
    /// `ALGORITHM` and `LOCK`.
    pub online: Vec<AlterAction>,
}
