//! Offline table rebuild: copies all rows into a table with a new definition.
//!
//! Rows are copied in key order by small optimistic transactions. Writes to the old table are blocked
//! meanwhile, and the new table is not visible yet.

pub(crate) mod online;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use rutile_client::{KvPair, ScanOptions, Snapshot, Transaction, TxnOptions};
use rutile_expr::convert::assignment;
use rutile_expr::{EvalContext, EvalInput, Expr, OnBadValue, ValueCharge, Volatility, convert};
use rutile_proto::key::KeyRange;
use rutile_types::field_type::Family;
use rutile_types::{Collation, Datum, FieldType, MysqlType, SqlMode, format};

use rutile_catalog::auto_id;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_planner::binder::{bind_defaults, bind_rules};
use rutile_planner::context::RowRules;
use rutile_schema::model::job::DdlAlgorithm;
use rutile_schema::model::{ColumnDefault, ColumnInfo, HandleKind, TableInfo};
use rutile_schema::table::constraint::{ColumnSlot, RowContext};
use rutile_schema::table::{Handle, Row, constraint, index, index_kind, row};

use crate::job_context::progress::ProgressTracker;

/// Rows in the first transaction, before their size is known.
const FIRST_BATCH_ROWS: usize = 32;
/// Maximum number of rows per transaction.
const BATCH_ROWS: usize = 1024;
/// Size of the converted rows at which a batch ends.
const BATCH_BYTES: usize = 4 << 20;

/// The result of a table copy.
pub struct CopyResult {
    pub rows: u64,
    /// The next AUTO_INCREMENT value, 0 without such a column.
    pub next_auto_id: u64,
}

/// Copies all rows.
///
/// # Errors
///
/// Fails if a row violates the new definition, a transaction fails, or the job is cancelled.
pub async fn rows(
    mut copy: Copier,
    ctx: &StatementContext,
    progress: &ProgressTracker,
) -> Result<CopyResult> {
    for id in copy.old.physical_ids_not_in(&copy.new) {
        let mut range = row::row_range(id);
        // A new snapshot for each page lets the copy outlast the GC life time. No row is written meanwhile.
        let mut limit = FIRST_BATCH_ROWS;
        loop {
            let snapshot = ctx.client.snapshot(ctx.client.timestamp().await?);
            let options = ScanOptions { limit: Some(limit), ..ScanOptions::default() };
            let pairs = snapshot.scan(range.clone(), options).collect().await?;
            if pairs.is_empty() {
                break;
            }
            let copied = copy.batch(&pairs, ctx).await?;
            ctx.check_cancelled()?;
            progress.add_rows(copy.row as u64 - progress.rows().0.min(copy.row as u64));
            range.start = KeyRange::point(&pairs[copied - 1].key).end;
            limit = (2 * copied).min(BATCH_ROWS);
        }
    }
    let next_auto_id = copy
        .new
        .auto_column()
        .filter(|_| copy.last_auto_id > 0)
        .map_or(0, |_| copy.last_auto_id.saturating_add(1));
    Ok(CopyResult { rows: copy.row as u64, next_auto_id })
}

/// Unindexed virtual columns, whose values are not validated. Invalid values are adjusted silently.
#[derive(Clone)]
struct UnvalidatedColumns {
    offsets: Vec<usize>,
    eval: Arc<EvalContext>,
}

impl UnvalidatedColumns {
    /// With ALGORITHM=COPY, MySQL validates all virtual columns, so the set is empty.
    fn new(table: &TableInfo, algorithm: DdlAlgorithm, eval: &EvalContext) -> UnvalidatedColumns {
        let is_unvalidated = |(offset, column): &(usize, &ColumnInfo)| {
            algorithm < DdlAlgorithm::Copy
                && column.is_virtual()
                && !table.indexes.iter().any(|index| index.columns.iter().any(|part| part.offset == *offset))
        };
        let offsets =
            table.columns.iter().enumerate().filter(is_unvalidated).map(|(offset, _)| offset).collect();
        let eval = EvalContext { on_bad_value: OnBadValue::Warn, ..eval.for_folding() };
        UnvalidatedColumns { offsets, eval: Arc::new(eval) }
    }
}

/// Returns the offsets of the stored generated columns that keep their values, because neither their
/// definitions nor their inputs change. Computing them again could give other values, in another time zone
/// for example. As in MySQL, only a copy does that.
fn kept_columns(
    old: &TableInfo,
    new: &TableInfo,
    rules: &RowRules,
    algorithm: DdlAlgorithm,
    is_strict: bool,
) -> Vec<usize> {
    if algorithm == DdlAlgorithm::Copy {
        return Vec::new();
    }
    // A column that becomes NOT NULL keeps its values in strict mode. Otherwise its NULLs are replaced.
    let compared_type =
        |column: &ColumnInfo| column.ty.clone().with_not_null(column.ty.not_null && !is_strict);
    let has_old_definition = |column: &ColumnInfo| {
        old.columns.iter().find(|before| before.id == column.id).is_some_and(|before| {
            before.generated == column.generated && compared_type(before) == compared_type(column)
        })
    };
    let mut is_unchanged: Vec<bool> = new.columns.iter().map(has_old_definition).collect();
    let mut kept = Vec::new();
    for (offset, expr) in &rules.generated {
        let has_old_inputs = expr.columns().into_iter().all(|input| is_unchanged[input]);
        is_unchanged[*offset] &= has_old_inputs;
        if is_unchanged[*offset] && !new.columns[*offset].is_virtual() {
            kept.push(*offset);
        }
    }
    kept
}

/// Converts rows from the old table definition to the new one.
#[derive(Clone)]
pub struct Copier {
    pub old: Arc<TableInfo>,
    pub new: Arc<TableInfo>,
    /// For each column of `new`, the offset of the column of `old` from which it gets its values.
    sources: Vec<Option<usize>>,
    /// The algorithm that MySQL would use.
    algorithm: DdlAlgorithm,
    /// Default expressions of the added columns, evaluated per row.
    defaults: Vec<(usize, Expr)>,
    rules: Arc<RowRules>,
    /// The offsets of the generated columns that are not computed again.
    kept: Vec<usize>,
    unvalidated: UnvalidatedColumns,
    pub eval: Arc<EvalContext>,
    /// Number of the last converted row, for error messages.
    row: usize,
    /// Largest AUTO_INCREMENT value so far.
    pub last_auto_id: u64,
    /// Whether an AUTO_INCREMENT value was generated for any row.
    pub generated_auto_id: bool,
}

impl Copier {
    /// Creates a copier from `old` to `new`. `algorithm` is the algorithm that MySQL would use.
    ///
    /// # Errors
    ///
    /// Fails if an expression of the new table cannot be bound.
    pub fn new(
        old: &Arc<TableInfo>,
        new: &Arc<TableInfo>,
        algorithm: DdlAlgorithm,
        ctx: &StatementContext,
    ) -> Result<Copier> {
        let is_new =
            |(offset, _): &(usize, Expr)| old.columns.iter().all(|old| old.id != new.columns[*offset].id);
        let bind_ctx = ctx.bind_context(&[]);
        let mut defaults = bind_defaults("", new, bind_ctx)?;
        defaults.retain(is_new);
        let eval = constraint::dml_context(&ctx.eval, false);
        let rules = bind_rules(new, bind_ctx)?;
        Ok(Copier {
            old: Arc::clone(old),
            new: Arc::clone(new),
            sources: new
                .columns
                .iter()
                .map(|new| old.columns.iter().position(|old| old.id == new.id))
                .collect(),
            algorithm,
            defaults,
            kept: kept_columns(old, new, &rules, algorithm, ctx.eval.sql_mode.is_strict()),
            rules: Arc::new(rules),
            unvalidated: UnvalidatedColumns::new(new, algorithm, &eval),
            eval,
            row: 0,
            last_auto_id: 0,
            generated_auto_id: false,
        })
    }

    /// Creates a copier between two tables whose columns differ only in their IDs.
    ///
    /// # Errors
    ///
    /// Fails if an expression of the tables cannot be bound.
    pub fn for_layout(old: &Arc<TableInfo>, new: &Arc<TableInfo>, ctx: &StatementContext) -> Result<Copier> {
        Ok(Copier { old: Arc::clone(old), ..Copier::new(new, new, DdlAlgorithm::Inplace, ctx)? })
    }

    /// Returns whether converting a row always gives the same result.
    pub fn is_deterministic(&self) -> bool {
        let mut exprs = self.defaults.iter().chain(&self.rules.generated).map(|(_, expr)| expr);
        exprs.all(|expr| expr.volatility() < Volatility::Volatile)
    }

    /// Returns a clone with a separate warning list.
    #[must_use]
    pub fn with_private_warnings(&self) -> Copier {
        let eval = EvalContext { on_bad_value: self.eval.on_bad_value, ..self.eval.for_folding() };
        Copier { eval: Arc::new(eval), ..self.clone() }
    }

    /// Converts all rows in the snapshot without writing them.
    ///
    /// # Errors
    ///
    /// Returns the error of the first row that cannot be converted, or a storage error.
    pub async fn validate(&self, snapshot: &Snapshot, ctx: &StatementContext) -> Result<()> {
        let mut copy = self.clone();
        for id in self.old.physical_ids_not_in(&self.new) {
            let mut pages = snapshot.scan(row::row_range(id), ScanOptions::default());
            while let Some(page) = pages.next_page().await? {
                ctx.check_cancelled()?;
                page.iter().try_for_each(|pair| copy.row(&pair.key, &pair.value).map(drop))?;
            }
        }
        Ok(())
    }

    /// Converts a stored row and returns it with its new handle. A hidden row ID is preserved.
    ///
    /// # Errors
    ///
    /// Fails if the row cannot be decoded or violates the new definition.
    pub fn row(&mut self, key: &Bytes, value: &Bytes) -> Result<(Row, Handle)> {
        let old = row::handle_of_row_key(&self.old, key)?;
        let stored = row::decode_row(&self.eval, &self.old, &old, value)?;
        let row = self.convert_row(&stored)?;
        let handle = match self.new.handle {
            HandleKind::Hidden => old,
            HandleKind::Int { .. } | HandleKind::Common => index::handle_of_row(&self.new, &row)?
                .ok_or_else(|| Error::internal("a row has no primary key"))?,
        };
        Ok((row, handle))
    }

    /// Copies as many of these rows as fit in a batch, and returns their number.
    async fn batch(&mut self, pairs: &[KvPair], ctx: &StatementContext) -> Result<usize> {
        let mut entries = Vec::with_capacity(pairs.len());
        let mut memory = ctx.memory.reserve();
        let mut copied = 0;
        while let Some(pair) = pairs.get(copied).filter(|_| memory.bytes() < BATCH_BYTES) {
            let (row, mut handle) = self.row(&pair.key, &pair.value)?;
            if self.new.handle == HandleKind::Hidden {
                handle = Handle::from_i64(auto_id::next_row_id(&ctx.client, self.new.id).await?);
            }
            memory.grow(self.write(row, &handle, &mut entries)?)?;
            copied += 1;
        }
        let txn = ctx.client.begin(TxnOptions::default()).await?;
        self.put(entries, &txn).await?;
        txn.commit().await?;
        Ok(copied)
    }

    /// Writes the pairs of new rows and enforces unique keys.
    ///
    /// # Errors
    ///
    /// Returns `DupEntry` if a unique key already exists, or a storage error.
    pub async fn put(&self, entries: Vec<EncodedPair>, txn: &Transaction) -> Result<()> {
        let distinct = entries.iter().filter(|entry| entry.unique.is_some()).map(|entry| entry.key.clone());
        let mut existing: HashMap<Bytes, Bytes> = txn.batch_get(distinct.collect()).await?;
        for EncodedPair { key, value, unique } in entries {
            if let Some((index, row)) = unique
                && existing.insert(key.clone(), Bytes::new()).is_some()
            {
                return Err(index::duplicate_entry_error(
                    &self.eval,
                    &self.new,
                    &self.new.indexes[index],
                    &row,
                ));
            }
            txn.put(key, value)?;
        }
        Ok(())
    }

    /// Returns the physical table of a converted row.
    ///
    /// # Errors
    ///
    /// Returns `NoPartitionForValue` if no partition matches.
    pub fn table_of(&self, row: &Row) -> Result<&TableInfo> {
        match &self.rules.router {
            Some(router) => router.physical_table(&self.new, row),
            None => Ok(&self.new),
        }
    }

    /// Appends the pairs of a row: the row itself and its index entries. Returns their size in bytes.
    ///
    /// # Errors
    ///
    /// Fails if no partition matches or a key cannot be encoded.
    pub fn write(&self, row: Row, handle: &Handle, pairs: &mut Vec<EncodedPair>) -> Result<usize> {
        let row = Arc::new(row);
        let first = pairs.len();
        let table = self.table_of(&row)?;
        let value = row::encode_row(&self.new, &row)?;
        let clustered = self.new.indexes.iter().position(|index| self.new.is_clustered(index));
        let unique = clustered.map(|index| (index, Arc::clone(&row)));
        pairs.push(EncodedPair { key: row::row_key(table.id, handle), value, unique });
        for (position, index) in self.new.indexes.iter().enumerate() {
            if Some(position) != clustered {
                for entry in index_kind::entries(table, index, &row, handle)? {
                    let unique = entry.distinct.then(|| (position, Arc::clone(&row)));
                    pairs.push(EncodedPair { key: entry.key, value: entry.value, unique });
                }
            }
        }
        Ok(pairs[first..].iter().map(|pair| pair.key.len() + pair.value.len()).sum())
    }

    /// Converts a row to the new definition.
    fn convert_row(&mut self, stored: &[Datum]) -> Result<Row> {
        self.row += 1;
        let mut row = Vec::with_capacity(self.new.columns.len());
        let new = Arc::clone(&self.new);
        for (new_offset, column) in new.columns.iter().enumerate() {
            let value = match self.sources[new_offset] {
                Some(offset) if self.kept.contains(&new_offset) => stored[offset].clone(),
                _ if column.generated.is_some() => Datum::Null,
                Some(offset) => self.value(stored[offset].clone(), &self.old.columns[offset], column)?,
                None if column.ty.is_geometry() && column.default == ColumnDefault::None => {
                    self.value(Datum::Null, column, column)?
                }
                None => constraint::origin_default(&self.eval, column)?,
            };
            row.push(if column.auto_increment {
                self.assign_auto_id(value, new_offset, column)?
            } else {
                value
            });
        }
        let mut charge = ValueCharge::default();
        for (offset, expr) in &self.defaults {
            let value = expr.eval_value(&self.eval, &EvalInput::Row(&row))?.get(expr.field_type(), 0);
            charge.add(&value, &self.eval.memory)?;
            let slot =
                ColumnSlot { table: &self.new.name, column: &self.new.columns[*offset], row: self.row };
            row[*offset] = constraint::convert(&self.eval, value, expr.field_type(), slot)?;
        }
        for generated in self.rules.generated.iter().filter(|(offset, _)| !self.kept.contains(offset)) {
            let is_unvalidated = self.unvalidated.offsets.contains(&generated.0);
            let eval = if is_unvalidated { &self.unvalidated.eval } else { &self.eval };
            let row_ctx = RowContext::for_update(self.row, is_unvalidated);
            constraint::generate(eval, &self.new, std::slice::from_ref(generated), &mut row, row_ctx)?;
        }
        constraint::validate_row(&self.eval, &self.new, &self.rules.checks, &row)?;
        Ok(row)
    }

    fn value(&self, value: Datum, old: &ColumnInfo, column: &ColumnInfo) -> Result<Datum> {
        if value.is_null() {
            let is_strict = self.eval.sql_mode.is_strict();
            return if !column.ty.not_null || column.auto_increment {
                Ok(value)
            } else if column.ty.is_timestamp() && (self.algorithm == DdlAlgorithm::Copy || !is_strict) {
                // MySQL's copy does this regardless of `explicit_defaults_for_timestamp`. It always copies
                // without strict mode.
                constraint::now(&self.eval, &column.ty)
            } else if is_strict || column.ty.is_geometry() {
                Err(Error::InvalidUseOfNull)
            } else if column.ty.tp == MysqlType::Enum {
                // The error value, not the first member.
                Ok(Datum::UInt(0))
            } else {
                Ok(assignment::implicit_default(&column.ty))
            };
        }
        // MySQL neither rounds nor checks the values that it leaves in place, or copies in the same
        // floating-point format.
        let is_in_place = self.algorithm < DdlAlgorithm::Copy;
        let number_format = |ty: &FieldType| (ty.tp, ty.decimals, ty.unsigned);
        match column.ty.family() {
            Family::Double | Family::Enum if is_in_place => return Ok(value),
            Family::Time if is_in_place && number_format(&old.ty) == number_format(&column.ty) => {
                return Ok(value);
            }
            // The text of a value does not determine it if a member is the empty string.
            Family::Enum
                if (old.ty.tp, old.ty.collation, &old.ty.elems)
                    == (column.ty.tp, column.ty.collation, &column.ty.elems) =>
            {
                return Ok(value);
            }
            Family::Double if number_format(&old.ty) == number_format(&column.ty) => return Ok(value),
            _ => {}
        }
        // The implicit default of a VECTOR is empty, which an assignment would reject.
        if [old, column].iter().all(|c| c.ty.tp == MysqlType::Vector) && value.as_bytes() == Some(&[]) {
            return Ok(value);
        }
        // Unlike an assignment, ALTER TABLE reads a string as a number for BIT, and a date as a number for
        // YEAR. A number is read as its displayed text for the types that are written as strings.
        let is_from_text =
            matches!(column.ty.family(), Family::String | Family::Enum | Family::Time | Family::Json);
        let (value, from) = if old.ty.is_string() && column.ty.tp == MysqlType::Bit
            || old.ty.is_temporal_with_date() && column.ty.tp == MysqlType::Year
        {
            (Datum::Int(convert::to_i64(&self.eval, &value, &old.ty)?), Cow::Owned(FieldType::bigint()))
        } else if old.ty.is_numeric() && old.ty.tp != MysqlType::Bit && is_from_text {
            let text_type = format::text_type(&old.ty, Collation::DEFAULT);
            (Datum::String(format::to_text(&value, &old.ty)), Cow::Owned(text_type))
        } else {
            (value, Cow::Borrowed(&old.ty))
        };
        match constraint::convert(
            &self.eval,
            value,
            &from,
            ColumnSlot { table: &self.new.name, column, row: self.row },
        ) {
            Err(Error::DataTooLong { .. }) => {
                Err(Error::DataTruncated { column: column.name.clone(), row: self.row as u64 })
            }
            result => result,
        }
    }

    /// Tracks the AUTO_INCREMENT value of a row, generating the next value if it is NULL or 0. A stored 0 is
    /// kept if the column already was AUTO_INCREMENT, or with `NO_AUTO_VALUE_ON_ZERO`.
    fn assign_auto_id(&mut self, value: Datum, offset: usize, column: &ColumnInfo) -> Result<Datum> {
        let keeps_zero = self.sources[offset].is_some_and(|source| {
            self.old.columns[source].auto_increment
                || self.eval.sql_mode.contains(SqlMode::NO_AUTO_VALUE_ON_ZERO)
        });
        if auto_id::to_number(&value).is_some_and(|number| number != 0 || keeps_zero) {
            self.last_auto_id = self.last_auto_id.max(auto_id::to_counter(&value, column));
            return Ok(value);
        }
        self.generated_auto_id = true;
        self.last_auto_id = self.last_auto_id.saturating_add(1).max(self.new.auto_increment);
        auto_id::to_datum(self.last_auto_id, &column.ty)
    }
}

/// A key-value pair of the new table. For a unique key, `unique` holds the index position and the row, for
/// the duplicate entry error.
pub struct EncodedPair {
    pub key: Bytes,
    pub value: Bytes,
    pub unique: Option<(usize, Arc<Row>)>,
}
