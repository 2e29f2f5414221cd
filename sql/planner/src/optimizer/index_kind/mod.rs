//! Planning for the index kinds that are not ordered by column values.
//!
//! An inverted key part turns a predicate into a condition on its tokens. The range builder combines such
//! conditions through AND and OR like any others. The predicate always remains as a filter, and the executor
//! removes the rows that several tokens lead to.

pub mod full_text;
mod multi_valued;
pub mod vector;

use rutile_expr::{Call, Expr};
use rutile_schema::model::{IndexColumnInfo, IndexInfo, IndexKind};
use rutile_schema::table::index_kind::spatial::Proximity;
use rutile_types::FieldType;

use crate::plan::range::RangeExpr;

/// A key part that holds any number of tokens for each row, instead of the column's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvertedPart {
    /// The elements of a JSON array.
    Elements,
    /// The cells that cover a geometry.
    Cells,
}

impl InvertedPart {
    /// Returns the tokens of a key part, if it is searched by key ranges and a recheck. FULLTEXT and VECTOR
    /// indexes rank their rows, and have operators of their own.
    pub fn of(index: &IndexInfo, part: &IndexColumnInfo) -> Option<InvertedPart> {
        match index.kind {
            IndexKind::BTree => part.multi.then_some(InvertedPart::Elements),
            IndexKind::Spatial(_) => Some(InvertedPart::Cells),
            IndexKind::FullText(_) | IndexKind::Vector(_) => None,
        }
    }

    /// Returns a condition that at least one token of a row satisfies if `predicate` is true. `ty` is the key
    /// type.
    pub fn condition(
        self,
        predicate: &Call,
        is_column: impl Fn(&Expr) -> bool,
        ty: &FieldType,
    ) -> Option<RangeExpr> {
        match self {
            InvertedPart::Elements => multi_valued::condition(predicate, is_column, ty),
            InvertedPart::Cells => {
                let (column, proximity) = Proximity::of(predicate)?;
                is_column(column).then(|| RangeExpr::Near(Box::new(proximity)))
            }
        }
    }
}
