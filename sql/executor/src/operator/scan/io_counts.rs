//! Attribution of reads to tables and indexes, for the `Handler_read_*` counters and the table I/O summaries.

use rutile_base::stage::IoTarget;
use rutile_expr::EvalContext;
use rutile_planner::plan::physical::PointKey;
use rutile_planner::plan::range::AccessConditions;
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::row::table_of_key;

use crate::writer::decode_index_id;

/// Returns the target for an index of a table or, if `index` is `None`, for its rows.
pub(crate) fn target(table: &TableInfo, index: Option<&IndexInfo>) -> IoTarget {
    let index = index.filter(|index| !table.is_clustered(index));
    IoTarget { table: table.id.0, index: index.map(|index| index.id.0) }
}

/// Returns the target that a key belongs to.
pub(super) fn target_of_key(key: &[u8]) -> IoTarget {
    IoTarget { table: table_of_key(key).0, index: decode_index_id(key) }
}

/// Counts the searches for point keys, which all belong to one index.
pub(super) fn count_keys(table: &TableInfo, keys: &[PointKey], eval: &EvalContext) {
    let index = keys.first().and_then(|key| key.index.as_deref());
    eval.stage.count_io(target(table, index), |io| io.searches += keys.len() as u64);
}

/// Counts a full scan, or the searches for the `ranges` ranges that satisfy `conditions`.
pub(super) fn count_ranges(
    target: IoTarget,
    conditions: &AccessConditions,
    ranges: usize,
    eval: &EvalContext,
) {
    eval.stage.count_io(target, |io| {
        if conditions.is_full() {
            io.scans += 1;
        } else {
            io.searches += ranges as u64;
        }
    });
}
