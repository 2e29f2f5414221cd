//! Notes which partitions a statement uses, because their homes follow their clients. The operations themselves
//! are counted for the whole table.

use rutile_base::stage::IoTarget;
use rutile_expr::EvalContext;
use rutile_schema::model::{TableId, TableInfo};

/// Number of keys, ranges or rows of an operator whose partitions are noted.
const NOTED_MAX: usize = 16;

/// Notes that the `number`th key, range or row of an operator lies in a partition of `table`.
pub(crate) fn note(table: &TableInfo, partition: TableId, number: usize, eval: &EvalContext) {
    if partition != table.id && number < NOTED_MAX {
        eval.stage.count_io(IoTarget { table: partition.0, index: None }, |_| {});
    }
}
