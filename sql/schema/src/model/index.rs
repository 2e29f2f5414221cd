//! Index metadata. The entries of each kind of index are defined in `table::index_kind`.

use rutile_expr::fulltext::FullTextOptions;
use serde::{Deserialize, Serialize};

use super::{ColumnId, IndexId, SchemaState};

/// An index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexInfo {
    pub id: IndexId,
    /// `PRIMARY` for the primary key.
    pub name: String,
    #[serde(default, skip_serializing_if = "IndexKind::is_btree")]
    pub kind: IndexKind,
    /// The declared key parts. See [`IndexInfo::ordered_parts`] for the key parts by which the entries are
    /// sorted.
    pub columns: Vec<IndexColumnInfo>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unique: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub primary: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub invisible: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub comment: String,
    /// The declared index type (`USING BTREE` or `USING HASH`), if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub using: Option<String>,
    /// Whether the index was created implicitly for a foreign key. It is dropped once another index can
    /// support the key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub generated: bool,
    /// Whether all columns of a non-integer primary key can be read from the entries. CREATE TABLE and ADD
    /// INDEX set it.
    #[serde(default)]
    pub covers_primary_key: bool,
    pub state: SchemaState,
}

impl IndexInfo {
    /// Returns whether each row has exactly one entry, and the entries are sorted by the key parts. Only such
    /// an index can replace a table scan, provide an order, cover a query or support a foreign key.
    pub fn is_ordered(&self) -> bool {
        self.kind.is_btree() && !self.columns.iter().any(|part| part.multi)
    }

    /// Returns the leading key parts by whose column values the entries are sorted.
    pub fn ordered_parts(&self) -> &[IndexColumnInfo] {
        let is_ordered = |part: &&IndexColumnInfo| self.kind.is_btree() && !part.multi;
        &self.columns[..self.columns.iter().take_while(is_ordered).count()]
    }

    /// Returns the offsets of the leading [`IndexInfo::ordered_parts`] that hold whole values, not prefixes.
    pub fn leading_columns(&self) -> impl Iterator<Item = usize> {
        self.ordered_parts().iter().take_while(|part| part.prefix.is_none()).map(|part| part.offset)
    }

    /// Returns whether the index starts with these columns, in this order and without prefixes.
    pub fn starts_with(&self, columns: &[ColumnId]) -> bool {
        self.columns.len() >= columns.len()
            && self.is_ordered()
            && self
                .columns
                .iter()
                .zip(columns)
                .all(|(part, column)| part.column == *column && part.prefix.is_none())
    }

    /// Returns whether the index can support a foreign key on these columns. Descending key parts cannot.
    pub fn supports_foreign_key(&self, columns: &[ColumnId]) -> bool {
        self.starts_with(columns) && !self.columns[..columns.len()].iter().any(|part| part.desc)
    }
}

/// One column of an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexColumnInfo {
    pub column: ColumnId,
    /// Position in `TableInfo::columns`, updated when columns move.
    pub offset: usize,
    /// Prefix length in characters, or in bytes for a binary column.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<u32>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub desc: bool,
    /// Whether this is a multi-valued key part, with one entry per array element.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub multi: bool,
}

/// The kind of an index, with the options that determine its entries. They are fixed when the index is
/// created.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum IndexKind {
    /// Entries hold the values of the key parts. One part may be multi-valued.
    #[default]
    BTree,
    FullText(FullTextOptions),
    /// Holds the surface of the column's reference system, if the column has an SRID attribute.
    Spatial(Option<Surface>),
    Vector(VectorOptions),
}

impl IndexKind {
    /// Returns whether the entries hold the values of the key parts.
    pub fn is_btree(&self) -> bool {
        matches!(self, IndexKind::BTree)
    }

    /// Returns whether this is a vector index. Its entries move once it is public, so it is written and
    /// checked by code of its own.
    pub fn is_vector(&self) -> bool {
        matches!(self, IndexKind::Vector(_))
    }

    /// Returns INDEX_TYPE of `information_schema.STATISTICS`.
    pub fn name(&self) -> &'static str {
        match self {
            IndexKind::BTree => "BTREE",
            IndexKind::FullText(_) => "FULLTEXT",
            IndexKind::Spatial(_) => "SPATIAL",
            IndexKind::Vector(_) => "VECTOR",
        }
    }
}

/// The options of a VECTOR index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VectorOptions {
    pub metric: VectorMetric,
    /// MariaDB's `M` option, if it was given.
    pub m: Option<u32>,
}

/// The distance by which a VECTOR index finds neighbors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VectorMetric {
    Euclidean,
    Cosine,
}

/// The surface on which the edges of geometries run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Surface {
    Plane,
    /// Edges are geodesics. `half_turn` is 180 degrees in the angular unit of the coordinates.
    Ellipsoid {
        half_turn: u16,
    },
}
