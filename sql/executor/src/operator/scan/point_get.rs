//! Point get: reads or locks one row by primary or unique key, without an operator tree.
//!
//! The row is decoded, filtered and projected as datums, which costs far less than arrays of one element.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use rutile_base::future::boxed;
use rutile_client::{AbsentKey, KeyLock, LockOptions, ReadView, Transaction};
use rutile_error::Result;
use rutile_expr::convert::to_bool;
use rutile_expr::{EvalContext, Expr, ValueCharge, Volatility};
use rutile_planner::context::FastPath;
use rutile_planner::plan::physical::{PointGet, PointKey};
use rutile_planner::plan::{DmlTarget, PhysicalNode, PhysicalPlan, SchemaRef};
use rutile_schema::model::{HandleKind, IndexInfo, TableInfo};
use rutile_schema::table::index::{handle_of_values, unique_key};
use rutile_schema::table::index_kind::handle_of_entry;
use rutile_schema::table::row::{Handle, Row, decode_column, row_key};
use rutile_types::Datum;
use rutile_types::row::RowView;

use super::stored_row::StoredRow;
use super::{io_counts, key_ranges, locking, partitions};
use crate::context::batch_of_row;
use crate::operator::{ExecContext, RowStream};
use crate::partition_use;

/// Returns whether [`read`] can execute a point get. It keeps every lock that it takes, so a row that must be
/// released if it fails the filter needs the locking reader.
pub(crate) fn is_direct(get: &PointGet, ctx: &ExecContext) -> bool {
    let txn = &ctx.statement.txn;
    // In a query, MySQL reads the row of a point get while it optimizes, and never releases the row's lock.
    get.filter.is_empty() || !ctx.properties.writes || txn.locks_gaps() || txn.is_first_attempt()
}

/// Opens a point get as a node of a larger plan.
pub(crate) fn open(get: &PointGet, schema: &SchemaRef, ctx: &ExecContext) -> RowStream {
    let get = get.clone();
    let schema = Arc::clone(schema);
    let ctx = ctx.clone();
    let batch = || async move {
        let row = read(&get, &ctx, false).await?;
        row.map(|row| batch_of_row(&schema, &row)).transpose()
    };
    futures::stream::once(boxed(batch)).filter_map(|batch| std::future::ready(batch.transpose())).boxed()
}

/// Returns the row, if it exists and passes the filter. If `is_whole_statement` is true, the get may read the
/// latest version without a timestamp.
///
/// # Errors
///
/// Fails if the read or lock fails, or an expression cannot be evaluated.
pub async fn read(get: &PointGet, ctx: &ExecContext, is_whole_statement: bool) -> Result<Option<Row>> {
    let Some(stored) = fetch(get, ctx, is_whole_statement).await? else { return Ok(None) };
    output(get, &stored, &[], &ctx.eval)
}

/// Reads or locks the row, without decoding it. See [`read`].
pub(crate) async fn fetch(
    get: &PointGet,
    ctx: &ExecContext,
    is_whole_statement: bool,
) -> Result<Option<StoredRow>> {
    let Some(values) = key_values(&get.access.table, &get.key, ctx)? else { return Ok(None) };
    let columns = key_columns(&get.access.table, &get.key);
    let Some(table) = partitions::physical_table(&get.access, columns, &values)? else { return Ok(None) };
    io_counts::count_keys(&get.access.table, std::slice::from_ref(&get.key), &ctx.eval);
    partition_use::note(&get.access.table, table.id, 0, &ctx.eval);
    let txn = &ctx.statement.txn;
    let mode = match txn.effective_lock(get.access.lock) {
        Some(clause) => {
            let absent = if txn.locks_gaps() { AbsentKey::Gap } else { AbsentKey::Ignore };
            let options = locking::key_options(clause, absent, true, ctx);
            ReadMode::Locked(txn.transaction_for_lock(table.id, clause).await?, options)
        }
        None => {
            let is_single_read = is_whole_statement && get.key.index.is_none() && get.access.as_of.is_none();
            let newest = if is_single_read { txn.latest_view() } else { None };
            ReadMode::View(match newest {
                Some(view) => view,
                None => ctx.view(get.access.as_of.as_deref()).await?,
            })
        }
    };
    let found = match &get.key.index {
        None => handle_of_values(table, &values)?.map(|handle| (handle, None)),
        Some(index) => Box::pin(find_handle(table, index, &values, &mode, ctx)).await?,
    };
    let Some((handle, value)) = found else { return Ok(None) };
    let key = row_key(table.id, &handle);
    let value = if value.is_some() { value } else { mode.read(&key).await? };
    let Some(value) = value else { return Ok(None) };
    if let (ReadMode::Locked(txn, _), Some(index)) = (&mode, &get.key.index)
        && let Some(entry_key) = stale_entry(table, index, &values, &handle, &value, &ctx.eval)?
    {
        Box::pin(txn.locker().validate_lock(entry_key)).await?;
    }
    ctx.eval.stage.add_fetched(io_counts::target(&get.access.table, get.key.index.as_deref()), 1);
    Ok(Some(StoredRow { key, handle, value }))
}

/// Returns the key of the unique index entry for `values` if the stored row has other values, as it may after
/// the lock on that entry was lost.
fn stale_entry(
    table: &TableInfo,
    index: &IndexInfo,
    values: &[Datum],
    handle: &Handle,
    value: &[u8],
    eval: &EvalContext,
) -> Result<Option<Bytes>> {
    let stored = RowView::new(value)?;
    let mut current = Vec::with_capacity(values.len());
    for part in &index.columns {
        current.push(decode_column(eval, table, handle, &stored, part.offset)?);
    }
    if current == values {
        return Ok(None);
    }
    let current_key = unique_key(table, index, &current)?;
    Ok(unique_key(table, index, values)?.filter(|key| Some(key) != current_key.as_ref()))
}

/// Returns the output for a stored row, if it passes the filter. See [`StoredRow::decode`] for `unread`.
pub(crate) fn output(
    get: &PointGet,
    stored: &StoredRow,
    unread: &[usize],
    eval: &EvalContext,
) -> Result<Option<Row>> {
    let row = stored.decode(&get.access, unread, eval)?;
    for predicate in &get.filter {
        if to_bool(eval, &predicate.eval_row(eval, &row)?, predicate.field_type())? != Some(true) {
            return Ok(None);
        }
    }
    let Some(exprs) = &get.project else { return Ok(Some(row)) };
    let mut output = Vec::with_capacity(exprs.len());
    let mut charge = ValueCharge::default();
    for expr in exprs {
        let value = expr.eval_row(eval, &row)?;
        charge.add(&value, &eval.memory)?;
        output.push(value);
    }
    Ok(Some(output))
}

/// The probable result of the point get of an UPDATE or DELETE. It serves only to predict the statement's
/// locks.
pub(crate) struct Guess<'c> {
    txn: &'c Transaction,
    /// The keys that the get locks, in order, and their values.
    keys: Vec<Bytes>,
    values: Vec<Bytes>,
    pub handle: Handle,
    pub row: Row,
}

impl<'c> Guess<'c> {
    /// Returns the point get and the only target of an UPDATE or DELETE that may predict its locks.
    pub(crate) fn applies_to<'p>(
        reader: &'p PhysicalPlan,
        targets: &'p [DmlTarget],
        ctx: &ExecContext,
    ) -> Option<(&'p PointGet, &'p DmlTarget)> {
        let PhysicalNode::PointGet(get) = &reader.node else { return None };
        let [target] = targets else { return None };
        if !ctx.statement.txn.is_explicit() || !ctx.statement.client.has_local_store() {
            return None;
        }
        Some((get, target))
    }

    /// Returns `None` unless the row is [guessed](rutile_client::Locker::guess) to exist and to pass the
    /// filter. It leaves no warnings.
    pub(crate) fn new(get: &PointGet, ctx: &'c ExecContext) -> Option<Guess<'c>> {
        let warning_count = ctx.eval.warnings.count();
        let guess = Guess::evaluate(get, ctx);
        ctx.eval.warnings.truncate(warning_count);
        guess
    }

    fn evaluate(get: &PointGet, ctx: &'c ExecContext) -> Option<Guess<'c>> {
        let txn = ctx.statement.txn.active_transaction().filter(|txn| txn.locker().predicts_locks())?;
        let clause = ctx.statement.txn.effective_lock(get.access.lock)?;
        let mut exprs = get.key.values.iter().chain(&get.filter).chain(get.project.iter().flatten());
        if !clause.exclusive
            || ctx.statement.txn.is_read_only()
            || !ctx.statement.allows(FastPath::PredictedLocks)
            || !is_direct(get, ctx)
            // This includes triggers and stored functions.
            || ctx.properties.assigns_variables
            || ctx.properties.may_block
            // The deferred warnings of a subquery are raised only once.
            || ctx.eval.state.has_deferred()
            || !exprs.all(is_repeatable)
        {
            return None;
        }
        let parts = key_values(&get.access.table, &get.key, ctx).ok()??;
        let columns = key_columns(&get.access.table, &get.key);
        let table = partitions::physical_table(&get.access, columns, &parts).ok()??;
        let mut keys = Vec::new();
        let mut values = Vec::new();
        let handle = match &get.key.index {
            None => handle_of_values(table, &parts).ok()??,
            Some(index) => {
                let key = unique_key(table, index, &parts).ok()??;
                let value = txn.locker().guess(&key)?;
                let handle = handle_of_entry(table, index, &key, &value).ok()?;
                keys.push(key);
                values.push(value);
                handle
            }
        };
        let key = row_key(table.id, &handle);
        let value = txn.locker().guess(&key)?;
        let stored = StoredRow { key, handle, value };
        let row = output(get, &stored, &[], &ctx.eval).ok()??;
        let StoredRow { key, handle, value } = stored;
        keys.push(key);
        values.push(value);
        Some(Guess { txn, keys, values, handle, row })
    }

    /// Requests the locks of the get together with `following`, the locks that the statement will need next
    /// if the guess is right.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::lock_predicted`](rutile_client::Locker::lock_predicted) does.
    pub(crate) async fn lock_with(self, following: Vec<(Bytes, KeyLock)>) -> Result<()> {
        let mut locks: Vec<_> =
            self.keys.into_iter().map(|key| (key, KeyLock::Read { shared: false })).collect();
        locks.extend(following);
        Ok(self.txn.locker().lock_predicted(locks, &self.values).await?)
    }
}

/// Returns whether an expression has the same value and no effect if it is evaluated once more.
pub(crate) fn is_repeatable(expr: &Expr) -> bool {
    !expr.is_row_wise() && expr.volatility() != Volatility::Volatile
}

/// The way a key is read.
enum ReadMode<'a> {
    View(ReadView),
    /// The key is locked, and its newest value is read under the lock.
    Locked(&'a Transaction, LockOptions),
}

impl ReadMode<'_> {
    async fn read(&self, key: &Bytes) -> Result<Option<Bytes>> {
        match self {
            ReadMode::Locked(txn, options) => {
                let locked = txn.locker().lock_keys(vec![key.clone()], *options).await?.pop();
                Ok(locked.filter(|locked| !locked.skipped).and_then(|locked| locked.value))
            }
            ReadMode::View(view) => match view.try_get(key) {
                Some(value) => Ok(value),
                None => Ok(view.get(key).await?),
            },
        }
    }
}

/// Looks up a row's handle in a unique index. Also returns the stored row if that came with the entry.
async fn find_handle(
    table: &TableInfo,
    index: &IndexInfo,
    values: &[Datum],
    mode: &ReadMode<'_>,
    ctx: &ExecContext,
) -> Result<Option<(Handle, Option<Bytes>)>> {
    let Some(key) = unique_key(table, index, values)? else { return Ok(None) };
    // UPDATE and DELETE predict these locks together with the locks of their writes.
    if let ReadMode::Locked(txn, options) = mode
        && !ctx.properties.writes
        && ctx.statement.allows(FastPath::PredictedLocks)
        && let Some(guess) = txn.locker().guess(&key)
        && let Ok(handle) = handle_of_entry(table, index, &key, &guess)
    {
        let lock = KeyLock::Read { shared: options.shared };
        let guesses = [guess];
        txn.locker()
            .lock_predicted(vec![(key.clone(), lock), (row_key(table.id, &handle), lock)], &guesses)
            .await?;
    }
    let (value, mut rows) = match mode {
        ReadMode::View(view) if ctx.statement.allows(FastPath::RowLookups) => match view.try_get(&key) {
            Some(value) => (value, HashMap::new()),
            None => {
                let mut found = view.batch_get_with_rows(vec![key.clone()]).await?;
                (found.remove(&key), found)
            }
        },
        _ => (mode.read(&key).await?, HashMap::new()),
    };
    let Some(value) = value else { return Ok(None) };
    let handle = handle_of_entry(table, index, &key, &value)?;
    if let ReadMode::Locked(txn, _) = mode
        && ctx.statement.txn.is_first_attempt()
    {
        // The commit checks the row, which covers its entry.
        txn.locker().unlock_keys(vec![key]).await?;
    }
    let row = if rows.is_empty() { None } else { rows.remove(&row_key(table.id, &handle)) };
    Ok(Some((handle, row)))
}

/// Returns the offsets of a key's columns.
pub(crate) fn key_columns<'t>(table: &'t TableInfo, key: &'t PointKey) -> impl Iterator<Item = usize> + 't {
    let handle = match table.handle {
        HandleKind::Int { offset } if key.index.is_none() => Some(offset),
        _ => None,
    };
    let index = key.index.as_ref().or_else(|| table.primary()).filter(|_| handle.is_none());
    handle.into_iter().chain(index.into_iter().flat_map(|index| &index.columns).map(|part| part.offset))
}

/// Returns a key's values in storage form, or `None` if no row can have them.
pub(crate) fn key_values(table: &TableInfo, key: &PointKey, ctx: &ExecContext) -> Result<Option<Vec<Datum>>> {
    let mut values = Vec::with_capacity(key.values.len());
    for (offset, value) in key_columns(table, key).zip(&key.values) {
        let value = value.eval_scalar(&ctx.eval)?;
        match key_ranges::point_value(value, &table.columns[offset].ty) {
            Some(value) => values.push(value),
            None => return Ok(None),
        }
    }
    Ok(Some(values))
}
