//! Selects the rows of a batch that an accumulator adds to their groups.

use arrow::array::{Array, BooleanArray};
use arrow::buffer::NullBuffer;

/// Calls `add(row, group)` for each row whose value is not NULL and that passes the filter.
pub fn for_each_value(
    values: &dyn Array,
    groups: &[usize],
    filter: Option<&BooleanArray>,
    mut add: impl FnMut(usize, usize),
) {
    // The array of an untyped NULL has no null buffer, so `nulls` would report its rows as valid.
    let mut included = values.logical_nulls();
    if let Some(filter) = filter {
        included = NullBuffer::union(included.as_ref(), filter.nulls());
        included = NullBuffer::union(included.as_ref(), Some(&NullBuffer::new(filter.values().clone())));
    }
    match included {
        Some(included) => {
            for row in included.valid_indices() {
                add(row, groups[row]);
            }
        }
        None => {
            for (row, group) in groups.iter().enumerate() {
                add(row, *group);
            }
        }
    }
}
