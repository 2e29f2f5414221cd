//! Allocation of the column ids and parameter slots of one statement.

use rutile_types::FieldType;

use crate::plan::schema::{ColumnId, OutputColumn};

/// Hands out column ids and parameter slots, each of which is unique in the statement.
pub(super) struct IdAllocator {
    next_column: ColumnId,
    next_slot: usize,
}

impl IdAllocator {
    /// Creates an allocator for a statement whose `params` parameter markers occupy the first slots.
    pub fn new(params: usize) -> Self {
        IdAllocator { next_column: 0, next_slot: params }
    }

    pub fn new_column(&mut self) -> ColumnId {
        let id = self.next_column;
        self.next_column += 1;
        id
    }

    pub fn new_slot(&mut self) -> usize {
        let slot = self.next_slot;
        self.next_slot += 1;
        slot
    }

    /// Creates a computed output column with a new id.
    pub fn output(&mut self, name: &str, ty: FieldType) -> OutputColumn {
        OutputColumn::computed(self.new_column(), name, ty)
    }

    /// Keeps the column ids below `count` for the caller, which numbers a row's columns by their offsets.
    pub fn reserve_columns(&mut self, count: usize) {
        self.next_column = self.next_column.max(count);
    }

    /// Keeps the slots below `count` for the caller.
    pub fn reserve_slots(&mut self, count: usize) {
        self.next_slot = self.next_slot.max(count);
    }

    /// Returns the first unused column id and the first unused slot.
    pub fn finish(self) -> (ColumnId, usize) {
        (self.next_column, self.next_slot)
    }
}
