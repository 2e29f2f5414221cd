//! The key ranges and the entry filter of a search in a SPATIAL index.

use std::collections::VecDeque;

use bytes::Bytes;
use rutile_client::KvPair;
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_planner::plan::logical::ROW_KEY_OFFSET;
use rutile_planner::plan::physical::TableAccess;
use rutile_planner::plan::range::{AccessConditions, RangeExpr};
use rutile_proto::key::KeyRange;
use rutile_schema::model::{ColumnInfo, HandleKind, IndexInfo, IndexKind};
use rutile_schema::table::index_kind::payload;
use rutile_schema::table::index_kind::spatial::{self, Window};
use rutile_types::Datum;

/// A search for the union of some windows.
pub(crate) struct SpatialSearch {
    windows: Vec<Window>,
    /// The ID of the indexed column, if the reader needs no other column that is stored in the rows.
    only_column: Option<i64>,
}

impl SpatialSearch {
    /// Evaluates the conditions on an index. Returns `None` unless it is a SPATIAL index.
    ///
    /// # Errors
    ///
    /// Fails if an operand cannot be evaluated, or with error 3643 if its SRID is not that of the column.
    pub(crate) fn new(
        access: &TableAccess,
        index: &IndexInfo,
        conditions: &AccessConditions,
        eval: &EvalContext,
    ) -> Result<Option<SpatialSearch>> {
        let IndexKind::Spatial(_) = &index.kind else { return Ok(None) };
        let [part] = index.columns.as_slice() else { return Ok(None) };
        let column = &access.table.columns[part.offset];
        let mut windows = Vec::new();
        collect_windows(conditions.columns.first().map_or(&[][..], Vec::as_slice), eval, &mut windows)?;
        if let Some(expected) = column.srid
            && let Some(found) =
                windows.iter().filter_map(|window| window.srid).find(|srid| *srid != expected)
        {
            return Err(Error::WrongSridForColumn { column: column.name.clone(), found, expected });
        }
        let is_in_entry = |&offset: &usize| {
            offset == part.offset
                || offset == ROW_KEY_OFFSET
                || access.table.handle == HandleKind::Int { offset }
        };
        let only_column = access.offsets.iter().all(is_in_entry).then_some(column.id.0);
        Ok(Some(SpatialSearch { windows, only_column }))
    }

    /// Returns the ranges to scan in the index on `column` whose keys start with `prefix`.
    pub(super) fn ranges(&self, prefix: &[u8], column: &ColumnInfo) -> VecDeque<KeyRange> {
        let key = |token: u128| [prefix, &token.to_be_bytes()[..]].concat();
        let tokens = spatial::token_ranges(&self.windows, column);
        tokens.into_iter().map(|tokens| KeyRange::new(key(tokens.start), key(tokens.end))).collect()
    }

    /// Returns whether the row of an entry may satisfy the predicate.
    pub(crate) fn admits(&self, entry: &KvPair) -> bool {
        self.windows.iter().any(|window| window.admits_entry(&entry.key, &entry.value))
    }

    /// Returns a row value with the columns that the reader needs, if an entry holds them all.
    pub(crate) fn row_of(&self, entry: &KvPair) -> Option<Bytes> {
        let column = self.only_column?;
        let geometry = spatial::stored_geometry(payload(&entry.value))?;
        let mut row = Vec::with_capacity(2 * geometry.len());
        rutile_types::row::encode(&[(column, &Datum::Bytes(geometry.to_vec()))], &mut row);
        Some(row.into())
    }
}

/// Appends the windows of the first of some conditions, all of which a row must satisfy.
fn collect_windows(conditions: &[RangeExpr], eval: &EvalContext, windows: &mut Vec<Window>) -> Result<()> {
    match conditions.first() {
        Some(RangeExpr::Near(proximity)) => {
            windows.extend(proximity.window(eval, |operand| operand.eval_scalar(eval))?);
            Ok(())
        }
        Some(RangeExpr::Or(branches)) => {
            branches.iter().try_for_each(|branch| collect_windows(branch, eval, windows))
        }
        _ => Err(Error::internal("a SPATIAL index is read without a spatial condition")),
    }
}
