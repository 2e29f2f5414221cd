//! Row expiry: finding the expired rows of a table, and deleting them.
//!
//! Invariant: a row is deleted only by a transaction that holds its exclusive lock and the table's current
//! definition, and has found the locked value expired under that definition. The result of a scan is only a
//! hint.
//!
//! Rows and indexes hold the value of a virtual column that the writing session computed, possibly in another
//! time zone. That value is never used: the scan and the deletion both compute the column again
//! ([`VirtualTime`]).

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use rutile_client::{AbsentKey, Client, CoprRequest, LockOptions, LockWait, ReadView, ScanOptions, Snapshot};
use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, Expr, registry};
use rutile_operators::store_plan::{StorePlan, StoreStep, wire};
use rutile_planner::plan::dml::ExpiredRows;
use rutile_planner::plan::logical::row_key_type;
use rutile_proto::copr;
use rutile_proto::key::KeyRange;
use rutile_schema::model::ttl::is_expired;
use rutile_schema::model::{ColumnInfo, TableInfo};
use rutile_schema::table::constraint::{self, RowContext};
use rutile_schema::table::row;
use rutile_types::array::DatumReader;
use rutile_types::row::RowView;
use rutile_types::scan::{ScanColumn, ScanColumnSource, ScanSource, ScanSpec};
use rutile_types::{Datum, FieldType, Time};

use crate::operator::ExecContext;
use crate::writer::TableWriter;

/// The number of returned rows after which a scan stops.
const SCAN_ROWS_MAX: usize = 4096;
/// The number of rows that are locked and read together. It bounds the memory for large rows.
const LOCK_ROWS_MAX: usize = 32;

/// The result of scanning a part of a table.
#[derive(Debug, Default)]
pub struct ExpiredKeys {
    /// Row keys in ascending order.
    pub keys: Vec<Vec<u8>>,
    /// The key at which the next scan starts, or `None` at the end of the table.
    pub cursor: Option<Vec<u8>>,
}

/// Computes a TTL column that is virtual.
pub struct VirtualTime {
    eval: Arc<EvalContext>,
    offset: usize,
    /// The column and the virtual columns that it depends on, in evaluation order.
    columns: Vec<(usize, Expr)>,
}

impl VirtualTime {
    /// Returns `None` unless the table's TTL column is virtual. `generated` are the table's generated
    /// columns.
    pub fn new(
        eval: &Arc<EvalContext>,
        table: &TableInfo,
        generated: &[(usize, Expr)],
    ) -> Option<VirtualTime> {
        let (offset, _) = table.ttl_column().filter(|(_, column)| column.is_virtual())?;
        let mut needed = vec![offset];
        let mut columns = Vec::new();
        for (offset, expr) in generated.iter().rev() {
            if needed.contains(offset) && table.columns[*offset].is_virtual() {
                needed.extend(expr.columns());
                columns.push((*offset, expr.clone()));
            }
        }
        columns.reverse();
        Some(VirtualTime { eval: constraint::dml_context(eval, true), offset, columns })
    }

    /// Returns the value for a stored row, or NULL, which never expires, if it cannot be computed.
    fn compute(&self, table: &TableInfo, mut row: Vec<Datum>) -> Datum {
        let generated =
            constraint::generate(&self.eval, table, &self.columns, &mut row, RowContext::for_update(1, true));
        if generated.is_ok() && !self.columns.is_empty() { row.swap_remove(self.offset) } else { Datum::Null }
    }
}

/// Returns the smallest key that is greater than `key`.
pub fn key_after(key: &[u8]) -> Vec<u8> {
    KeyRange::point(key).end.to_vec()
}

/// Scans a bounded part of a table from `cursor` on, with low priority, for the rows that are older than
/// `cutoff`. `virtual_time` is required if the TTL column is virtual.
///
/// # Errors
///
/// Fails if the stores cannot be read.
pub async fn scan(
    client: &Client,
    table: &TableInfo,
    virtual_time: Option<&VirtualTime>,
    cutoff: Time,
    cursor: &[u8],
) -> Result<ExpiredKeys> {
    let (Some((offset, column)), Some(mut range)) = (table.ttl_column(), next_range(table, cursor)) else {
        return Ok(ExpiredKeys::default());
    };
    let snapshot = client.snapshot(client.timestamp().await?).in_background();
    let (rows, is_complete) = if client.is_on_tikv() || virtual_time.is_some() {
        let rows = read_page(&snapshot, range.clone(), table, offset, virtual_time).await?;
        let is_complete = rows.is_empty();
        (rows, is_complete)
    } else {
        let regions = client.regions(&range).await?;
        range = regions.first().map_or(range, |(_, part)| part.clone());
        let rows = filter_in_store(snapshot, range.clone(), column, cutoff).await?;
        let is_complete = rows.len() < SCAN_ROWS_MAX;
        (rows, is_complete)
    };
    let next = match rows.last() {
        Some((key, _)) if !is_complete => key_after(key),
        _ => range.end.to_vec(),
    };
    Ok(ExpiredKeys {
        keys: rows.into_iter().filter(|(_, value)| is_expired(value, cutoff)).map(|(key, _)| key).collect(),
        cursor: next_range(table, &next).map(|_| next),
    })
}

/// Returns the rows from `cursor` on of the first partition that has any there.
fn next_range(table: &TableInfo, cursor: &[u8]) -> Option<KeyRange> {
    let mut ids = table.physical_ids();
    ids.sort_unstable();
    let range = ids.into_iter().map(row::row_range).find(|range| range.end[..] > *cursor)?;
    Some(range.intersection(&Bytes::copy_from_slice(cursor), &Bytes::new()))
}

/// Returns the keys of the first rows of a range, each with the value of the column at `offset`.
async fn read_page(
    snapshot: &Snapshot,
    range: KeyRange,
    table: &TableInfo,
    offset: usize,
    virtual_time: Option<&VirtualTime>,
) -> Result<Vec<(Vec<u8>, Datum)>> {
    let mut scanner = snapshot.scan(range, ScanOptions::default()).with_first_page(SCAN_ROWS_MAX);
    let pairs = scanner.next_page().await?.unwrap_or_default();
    let eval = EvalContext::default();
    let mut rows = Vec::with_capacity(pairs.len());
    for pair in pairs {
        let handle = row::handle_of_row_key(table, &pair.key)?;
        let value = match virtual_time {
            Some(time) => time.compute(table, row::decode_row(&time.eval, table, &handle, &pair.value)?),
            None => row::decode_column(&eval, table, &handle, &RowView::new(&pair.value)?, offset)?,
        };
        rows.push((pair.key.to_vec(), value));
    }
    Ok(rows)
}

/// Like [`read_page`], for the rows whose `column` is below `cutoff`. Returns all of them, or at least
/// [`SCAN_ROWS_MAX`].
async fn filter_in_store(
    snapshot: Snapshot,
    range: KeyRange,
    column: &ColumnInfo,
    cutoff: Time,
) -> Result<Vec<(Vec<u8>, Datum)>> {
    let mut pages = ReadView::from(snapshot).coprocess(vec![range], filter_request(column, cutoff)?);
    let mut rows = Vec::new();
    while rows.len() < SCAN_ROWS_MAX {
        let Some(page) = pages.next_page().await? else { break };
        decode_page(page.data, &column.ty, &mut rows)?;
    }
    Ok(rows)
}

fn filter_request(column: &ColumnInfo, cutoff: Time) -> Result<CoprRequest> {
    let eval = EvalContext::default();
    let missing = constraint::origin_default(&eval, column)?;
    let columns = vec![
        ScanColumn {
            field_type: column.ty.clone(),
            from: ScanColumnSource::Stored { id: column.id.0, missing },
        },
        ScanColumn { field_type: row_key_type(), from: ScanColumnSource::RowKey },
    ];
    let cutoff_type = if column.ty.is_timestamp() { FieldType::timestamp(6) } else { FieldType::datetime(6) };
    let operands = vec![
        Expr::column(0, &column.name, column.ty.clone()),
        Expr::literal(Datum::Time(cutoff), cutoff_type),
    ];
    let filter = StoreStep::Filter(vec![registry::resolve(&eval, "<", operands)?]);
    let plan = StorePlan {
        scan: Arc::new(ScanSpec { source: ScanSource::Rows, columns }),
        desc: false,
        steps: vec![filter, StoreStep::Limit(SCAN_ROWS_MAX)],
    };
    Ok(CoprRequest {
        kind: wire::REQUEST_KIND,
        plan: wire::encode_plan(&plan, &eval, 0),
        desc: false,
        keep_order: true,
        concurrency: 1,
        first_page_rows: 0,
        use_cache: false,
        memory: Arc::clone(&eval.memory),
    })
}

fn decode_page(page: Bytes, ty: &FieldType, rows: &mut Vec<(Vec<u8>, Datum)>) -> Result<()> {
    let answer = copr::Answer::decode(page)
        .map_err(|error| Error::internal(format!("failed to decode a coprocessor response: {error}")))?;
    if let Some(error) = answer.error {
        return Err(wire::decode_error(error));
    }
    let key_type = row_key_type();
    for batch in wire::decode_batches(answer.rows)? {
        let values = DatumReader::new(&**batch.column(0), ty);
        let keys = DatumReader::new(&**batch.column(1), &key_type);
        for at in 0..batch.num_rows() {
            let Datum::Bytes(key) = keys.get(at) else {
                return Err(Error::internal("a scanned row has no key"));
            };
            rows.push((key, values.get(at)));
        }
    }
    Ok(())
}

/// Deletes those of `rows` that are not locked and are still expired, without waiting for any lock. No
/// triggers fire.
///
/// # Errors
///
/// Returns `SchemaChanged` if the table or the time zone has changed since the scan, `TtlOnParentTable` if a
/// foreign key refers to it, and `LockNowait` if an index entry is locked.
pub(super) async fn delete(table: &TableInfo, rows: &ExpiredRows, ctx: &ExecContext) -> Result<()> {
    let is_unchanged =
        (table.id, table.version) == (rows.table, rows.version) && ctx.eval.time_zone == rows.time_zone;
    let (offset, _) = table.ttl_column().filter(|_| is_unchanged).ok_or(Error::SchemaChanged)?;
    // DDL refuses this, but RENAME TABLE can give a table the name of a missing parent.
    if !ctx.statement.schema.referrers(table.id).is_empty() {
        return Err(Error::TtlOnParentTable);
    }
    let eval = constraint::dml_context(&ctx.eval, false);
    let virtual_time = VirtualTime::new(&eval, table, ctx.statement.generated_columns(table.id));
    let mut writer = TableWriter::new(&ctx.statement, &eval, table).await?;
    writer.set_lock_wait(LockWait::NoWait);
    let options = LockOptions {
        wait: LockWait::SkipLocked,
        absent: AbsentKey::Ignore,
        return_values: true,
        ..LockOptions::default()
    };
    for keys in rows.keys.chunks(LOCK_ROWS_MAX) {
        let requested: Vec<Bytes> = keys.iter().cloned().map(Bytes::from).collect();
        let results = writer.txn.locker().lock_keys(requested, options).await?;
        let mut expired = Vec::new();
        for (key, locked) in keys.iter().zip(results) {
            let Some(value) = locked.value.filter(|_| locked.exists && !locked.skipped) else { continue };
            let handle = row::handle_of_row_key(table, key)?;
            let values = row::decode_row(&eval, table, &handle, &value)?;
            // After EXCHANGE PARTITION … WITHOUT VALIDATION, a row can be in the wrong partition. The writer
            // would then delete the row with the same handle in the partition that the values belong to.
            let is_in_place =
                writer.physical(&values).is_ok_and(|physical| physical.id == row::table_of_key(key));
            let time = match &virtual_time {
                Some(time) => time.compute(table, values.clone()),
                None => values[offset].clone(),
            };
            if is_in_place && is_expired(&time, rows.cutoff) {
                expired.push((handle, values));
            }
        }
        writer.prefetch_locators(|_| expired.iter().map(|(handle, _)| handle.clone()).collect()).await?;
        for (handle, values) in &expired {
            writer.delete(values, handle).await?;
            ctx.statement.effects.add_affected(1);
        }
    }
    writer.finish().await
}
