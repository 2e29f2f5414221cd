//! The output schema of a plan node: its columns, with their types and the names that the client sees.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use rutile_base::checkpoint::{STEP_BYTES, checkpoint};
use rutile_expr::func::coercion::common_coercibility;
use rutile_expr::result_metadata::{Metadata, Origin};
use rutile_expr::{Coercibility, Expr};
use rutile_types::FieldType;
use rutile_types::field_type::Family;

/// Identifies a column within one statement. In a logical plan, `Expr::Column` holds this id regardless of
/// which node computes the column. Physical planning replaces it by the position in the input batch.
pub type ColumnId = usize;

/// One column of a node's output.
#[derive(Debug, Clone)]
pub struct OutputColumn {
    pub id: ColumnId,
    /// The title: an alias, the column's name, or the text of the expression.
    pub name: String,
    /// The table's alias, empty for computed columns.
    pub table: String,
    pub db: String,
    /// The original table and column names, ignoring aliases; empty for computed columns.
    pub org_table: String,
    pub org_name: String,
    pub ty: FieldType,
    /// The collation coercibility of a string column.
    pub coercibility: Coercibility,
    pub key: KeyFlags,
    /// The description of a computed result column, where `ty` is only the type it is evaluated in.
    pub metadata: Option<Arc<Metadata>>,
}

/// Key-related flags of a column definition in the wire protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyFlags {
    pub primary: bool,
    pub unique: bool,
    pub multiple: bool,
    pub auto_increment: bool,
    /// The column is NOT NULL and has no default value.
    pub no_default: bool,
    pub on_update_now: bool,
}

/// The output columns of a plan node.
#[derive(Debug, Clone, Default)]
pub struct Schema {
    pub columns: Vec<OutputColumn>,
    /// The Arrow schema, built on first use.
    arrow: OnceLock<arrow::datatypes::SchemaRef>,
    /// Positions by column id, built on first use for wide schemas.
    positions: OnceLock<HashMap<ColumnId, usize>>,
    /// Set when the schema is first sent to a client.
    pub definitions: EncodedDefinitions,
}

/// The column definitions of a result set in the form in which the server sends them, with the id of the
/// collation that they were encoded for. A cached plan keeps them for its later executions.
#[derive(Debug, Default)]
pub struct EncodedDefinitions(pub OnceLock<(Option<u16>, Vec<Vec<u8>>)>);

/// A schema is copied in order to be changed, so the copy has no definitions.
impl Clone for EncodedDefinitions {
    fn clone(&self) -> Self {
        EncodedDefinitions::default()
    }
}

/// Maximum number of columns for a linear search; wider schemas use a map.
const LINEAR_SEARCH_COLUMNS_MAX: usize = 16;

/// Maximum declared length of a row's strings that is useful as an estimate. A longer declaration says too
/// little about their actual size.
const DECLARED_BYTES_MAX: usize = 256 << 10;

/// A shared reference to a [`Schema`].
pub type SchemaRef = Arc<Schema>;

impl OutputColumn {
    /// A computed column without a table.
    pub fn computed(id: ColumnId, name: impl Into<String>, ty: FieldType) -> Self {
        OutputColumn {
            id,
            name: name.into(),
            table: String::new(),
            db: String::new(),
            org_table: String::new(),
            org_name: String::new(),
            ty,
            coercibility: Coercibility::Implicit,
            key: KeyFlags::default(),
            metadata: None,
        }
    }

    /// Gives a string column the coercibility of the expressions that its values come from.
    pub fn derived_from<'e>(mut self, sources: impl IntoIterator<Item = &'e Expr>) -> Self {
        if self.ty.has_charset() {
            self.coercibility = common_coercibility(sources);
        }
        self
    }

    /// Returns the column's result metadata.
    pub fn describe(&self) -> Metadata {
        match &self.metadata {
            Some(metadata) => {
                let mut metadata = Metadata::clone(metadata);
                metadata.ty.not_null = self.ty.not_null;
                metadata
            }
            None if self.org_name.is_empty() => Metadata::new(self.ty.clone(), Origin::Expression),
            None => Metadata::new(self.ty.clone(), Origin::Table),
        }
    }
}

impl Schema {
    /// Estimates the memory of the [encoded definitions](Schema::definitions).
    pub fn definition_bytes(&self) -> usize {
        let names = self.columns.iter().flat_map(|c| [&c.db, &c.table, &c.org_table, &c.name, &c.org_name]);
        64 * self.columns.len() + names.map(String::len).sum::<usize>()
    }

    pub fn new(columns: Vec<OutputColumn>) -> SchemaRef {
        checkpoint(size_of_val(columns.as_slice()) / STEP_BYTES);
        Arc::new(Schema { columns, ..Schema::default() })
    }

    pub fn empty() -> SchemaRef {
        Arc::new(Schema::default())
    }

    /// Returns the declared length of a row's strings, or `None` if rows can be very wide, as with LONGTEXT
    /// or JSON. The merge join needs it, because it fixes the number of rows per batch before it has seen
    /// any.
    pub fn declared_row_bytes(&self) -> Option<usize> {
        let bytes = |column: &OutputColumn| match column.ty.family() {
            Family::String => Some(column.ty.flen as usize),
            Family::Json => None,
            _ => Some(0),
        };
        self.columns.iter().map(bytes).sum::<Option<usize>>().filter(|bytes| *bytes <= DECLARED_BYTES_MAX)
    }

    /// Returns the Arrow schema of this node's batches. Every field is nullable, because outer joins produce
    /// NULLs in NOT NULL columns.
    pub fn arrow(&self) -> arrow::datatypes::SchemaRef {
        let make = || {
            let fields =
                self.columns.iter().map(|c| arrow::datatypes::Field::new(&c.name, c.ty.arrow(), true));
            Arc::new(arrow::datatypes::Schema::new(fields.collect::<Vec<_>>()))
        };
        Arc::clone(self.arrow.get_or_init(make))
    }

    pub fn len(&self) -> usize {
        self.columns.len()
    }

    pub fn is_empty(&self) -> bool {
        self.columns.is_empty()
    }

    /// Returns the position of the column with this id in a batch.
    pub fn position(&self, id: ColumnId) -> Option<usize> {
        if self.columns.len() <= LINEAR_SEARCH_COLUMNS_MAX {
            return self.columns.iter().position(|column| column.id == id);
        }
        // If an id occurs twice, the first position wins.
        let build = || self.ids().enumerate().map(|(position, id)| (id, position)).rev().collect();
        self.positions.get_or_init(build).get(&id).copied()
    }

    pub fn contains(&self, id: ColumnId) -> bool {
        self.position(id).is_some()
    }

    pub fn ids(&self) -> impl DoubleEndedIterator<Item = ColumnId> + ExactSizeIterator + '_ {
        self.columns.iter().map(|column| column.id)
    }
}
