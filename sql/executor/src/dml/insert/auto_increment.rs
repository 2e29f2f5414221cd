//! Generation of AUTO_INCREMENT values within one statement, following MySQL's
//! `handler::update_auto_increment`.
//!
//! INSERT … VALUES allocates one interval for all its rows, so its values are consecutive whatever other
//! sessions do. Drivers compute them from the first one. A statement with an unknown number of rows allocates
//! intervals of 1, 2, 4, … values.
//!
//! A row that is not inserted, because it is a duplicate, passes its value on to the next row.
//!
//! `SET insert_id` replaces the allocation: the next statement that generates values counts from there.
//!
//! For an AUTO_RANDOM column, all of this concerns the counter's part of the values. The statement puts one
//! shard above it, so its values are consecutive too.

use std::collections::BTreeSet;

use rutile_catalog::auto_id;
use rutile_cluster::auto_increment::Series;
use rutile_error::{Error, Result};
use rutile_planner::context::VariableScope;
use rutile_schema::model::{ColumnInfo, TableInfo};
use rutile_types::{Datum, SqlMode};

use crate::context::StatementContext;

/// Largest interval that is allocated for an unknown number of rows.
const INTERVAL_VALUES_MAX: u64 = 65_535;

/// The AUTO_INCREMENT values of one statement.
pub(super) struct IdGenerator<'a> {
    ctx: &'a StatementContext,
    table: &'a TableInfo,
    /// Offset of the AUTO_INCREMENT column.
    pub offset: usize,
    column: &'a ColumnInfo,
    /// The shard of an AUTO_RANDOM column's values, which is chosen with the first of them.
    shard: Option<u64>,
    /// Whether `allow_auto_random_explicit_insert` forbids explicit values.
    refuses_explicit: bool,
    series: Series,
    /// Whether 0 is stored as it is (`NO_AUTO_VALUE_ON_ZERO`).
    keeps_zero: bool,
    /// The minimum of the next generated value. It is above all earlier values of the statement.
    next: u64,
    /// The end of the allocated interval.
    last: u64,
    /// The number of intervals allocated so far.
    intervals: u32,
    /// The size of the next interval if the number of rows is known, otherwise 0.
    rows_left: u64,
    /// Generated values whose rows were not inserted.
    unused: BTreeSet<u64>,
    /// The largest explicit value that was stored since the table's counter was last advanced.
    stored_max: u64,
    /// Whether the maximum value of the column's type has been generated.
    reached_type_max: bool,
}

impl<'a> IdGenerator<'a> {
    /// Creates the generator of a statement that inserts `rows` rows, or an unknown number if that is 0.
    /// Returns `None` if the table has no AUTO_INCREMENT column.
    pub fn new(table: &'a TableInfo, rows: usize, ctx: &'a StatementContext) -> Option<Self> {
        let (offset, column) = table.auto_column()?;
        let (increment, series_offset) = ctx.settings.auto_increment;
        Some(IdGenerator {
            ctx,
            table,
            offset,
            column,
            shard: None,
            refuses_explicit: column.auto_random.is_some() && !allows_explicit_auto_random(ctx),
            series: Series::new(increment, series_offset),
            keeps_zero: ctx.eval.sql_mode.contains(SqlMode::NO_AUTO_VALUE_ON_ZERO),
            next: 1,
            last: 0,
            intervals: 0,
            rows_left: rows as u64,
            unused: BTreeSet::new(),
            stored_max: 0,
            reached_type_max: false,
        })
    }

    /// Generates the row's value if it is NULL or 0, and returns the counter's value. Returns `None` for an
    /// explicit value.
    ///
    /// # Errors
    ///
    /// Fails with `AutoIncrementFailed` if the values are exhausted, with `InvalidAutoRandom` for a forbidden
    /// explicit value, or on a storage error.
    pub async fn assign(&mut self, row: &mut [Datum]) -> Result<Option<u64>> {
        let is_explicit = auto_id::to_number(&row[self.offset]).is_some_and(|id| id != 0 || self.keeps_zero);
        let mut generated = None;
        if is_explicit {
            if self.refuses_explicit {
                let reason = "an explicit value needs allow_auto_random_explicit_insert = ON".to_owned();
                return Err(Error::InvalidAutoRandom { reason });
            }
            let id = auto_id::to_counter(&row[self.offset], self.column);
            self.next = self.next.max(id.saturating_add(1));
            self.discard_unused_up_to(id);
        } else {
            let id = self.generate().await?;
            self.set(row, id)?;
            generated = Some(id);
        }
        if self.intervals > 0 {
            self.rows_left = self.rows_left.saturating_sub(1);
        }
        Ok(generated)
    }

    async fn generate(&mut self) -> Result<u64> {
        if let Some(id) = self.unused.pop_first() {
            return Ok(id);
        }
        let mut id = self.series.align(self.next);
        if id > self.last {
            let count = match self.rows_left {
                0 => 2u64.saturating_pow(self.intervals).min(INTERVAL_VALUES_MAX),
                rows => rows,
            };
            // An earlier attempt of the statement may have allocated the values.
            let interval = match self.ctx.effects.reserved_ids().filter(|_| self.intervals == 0) {
                Some((table, interval)) if table == self.table.id && *interval.start() >= id => interval,
                _ => match self.ctx.environment.take_insert_id() {
                    Some(first) => first..=u64::MAX,
                    None => {
                        let catalog = self.ctx.server_catalog()?;
                        let txn = self.ctx.txn.startable();
                        auto_id::allocate(catalog, txn, self.table, self.series, id, count).await?
                    }
                },
            };
            match self.ctx.effects.reserved_ids() {
                _ if self.intervals == 0 => self.ctx.effects.reserve_ids(self.table.id, interval.clone()),
                // The next attempt gets all values that are consecutive.
                Some((table, reserved))
                    if self.series.align(reserved.end().saturating_add(1)) == *interval.start() =>
                {
                    self.ctx.effects.reserve_ids(table, *reserved.start()..=*interval.end());
                }
                _ => {}
            }
            (id, self.last) = interval.into_inner();
            self.intervals += 1;
        }
        if self.last == u64::MAX {
            // The values of `insert_id` were not taken from the table's counter.
            self.stored_max = self.stored_max.max(id);
        }
        self.next = id.saturating_add(1);
        let Some(layout) = self.column.auto_random else { return self.capped(id) };
        if self.shard.is_none() {
            // The rows of a transaction share a shard, so that it writes to few regions.
            let start_ts = self.ctx.txn.active_transaction().and_then(|txn| txn.try_start_ts());
            self.shard = Some(layout.shard_for(start_ts.map_or(id, |ts| ts.0)));
        }
        if id > layout.counter_max() { Err(Error::AutoIncrementFailed) } else { Ok(id) }
    }

    /// Returns the column's value for a generated value of the counter.
    pub fn column_value(&self, id: u64) -> u64 {
        self.column.auto_random.zip(self.shard).map_or(id, |(layout, shard)| layout.value(shard, id))
    }

    /// Caps a value at its type's maximum. The maximum is returned again, which is a duplicate in a unique
    /// key. It is an error if the same statement needs it twice or the table's counter was set above it.
    fn capped(&mut self, id: u64) -> Result<u64> {
        let type_max = auto_id::counter_max(self.column);
        if id > type_max && (self.reached_type_max || self.table.auto_increment > type_max) {
            return Err(Error::AutoIncrementFailed);
        }
        self.reached_type_max |= id >= type_max;
        Ok(id.min(type_max))
    }

    fn set(&self, row: &mut [Datum], id: u64) -> Result<()> {
        row[self.offset] = auto_id::to_datum(self.column_value(id), &self.column.ty)?;
        Ok(())
    }

    /// Records that the row with this generated value was not inserted. In a partitioned table the value is
    /// dropped, because the following rows have already been routed with theirs.
    pub fn release(&mut self, id: u64) {
        if self.table.partitioning.is_none() {
            self.unused.insert(id);
        }
    }

    /// Exchanges a row's generated value `id` for a smaller value that an earlier row has released, and
    /// returns the smaller value. Returns `None` if no such value has been released.
    ///
    /// # Errors
    ///
    /// Fails if the value does not fit the column.
    pub fn reassign(&mut self, row: &mut [Datum], id: u64) -> Result<Option<u64>> {
        let Some(released) = self.unused.first().copied().filter(|released| *released < id) else {
            return Ok(None);
        };
        self.unused.remove(&released);
        self.unused.insert(id);
        self.set(row, released)?;
        Ok(Some(released))
    }

    /// Returns whether rows with explicit values may move the counter further than generating their values
    /// would.
    pub fn would_skip_values<'r>(&self, rows: impl Iterator<Item = &'r [Datum]>) -> bool {
        let ids = rows.map(|row| auto_id::to_counter(&row[self.offset], self.column));
        let (count, largest) = ids.fold((0, 0), |(count, largest), id| (count + 1, id.max(largest)));
        largest > count
            && !self
                .ctx
                .server_catalog()
                .is_ok_and(|catalog| auto_id::has_passed(catalog, self.table, largest - count))
    }

    /// Records that a row with an explicit value was inserted.
    pub fn record_explicit(&mut self, row: &[Datum]) {
        let id = auto_id::to_counter(&row[self.offset], self.column);
        self.stored_max = self.stored_max.max(id);
        self.discard_unused_up_to(id);
    }

    fn discard_unused_up_to(&mut self, id: u64) {
        while self.unused.first().is_some_and(|first| *first <= id) {
            self.unused.pop_first();
        }
    }

    /// Moves the table's counter past the explicit values that were inserted.
    ///
    /// # Errors
    ///
    /// Fails if the counter cannot be reached.
    pub async fn advance_counter(&mut self) -> Result<()> {
        match std::mem::take(&mut self.stored_max) {
            0 => Ok(()),
            id => auto_id::rebase(self.ctx.server_catalog()?, self.ctx.txn.startable(), self.table, id).await,
        }
    }
}

fn allows_explicit_auto_random(ctx: &StatementContext) -> bool {
    let value = ctx.environment.variable(Some(VariableScope::Session), "allow_auto_random_explicit_insert");
    !matches!(value, Ok((Datum::Int(0) | Datum::UInt(0), _)))
}
