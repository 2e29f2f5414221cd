//! The consistency check of a vector index, which verifies its invariants in one snapshot.

use bytes::Bytes;
use rutile_client::{ReadView, ScanOptions};
use rutile_error::Result;
use rutile_expr::EvalContext;
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::index_kind::vector::Point;
use rutile_schema::table::row;
use rutile_types::scan::PREFIX_LEN;

use super::directory::PartitionId;
use super::keys;
use super::shared::{Layout, VectorIndex};

/// Checks that every row has exactly one entry, and that a search can find it. Returns a description of the
/// first mismatch.
///
/// # Errors
///
/// Fails on cancellation, or if the table cannot be read or decoded.
pub async fn check(
    table: &TableInfo,
    info: &IndexInfo,
    index: &VectorIndex,
    view: &ReadView,
    eval: &EvalContext,
) -> Result<Option<String>> {
    let Layout { directory, markers } = index.layout(view).await?;
    let is_searched = |partition: PartitionId| match partition {
        PartitionId::UNASSIGNED => {
            directory.partitions() == 0 || markers.iter().any(|(id, _)| *id == partition)
        }
        PartitionId(number) => number <= directory.partitions(),
    };
    let mut expected_records = 0;
    let mut rows = view.scan(row::row_range(table.id), ScanOptions::default());
    while let Some(page) = rows.next_page().await? {
        eval.check_killed()?;
        let mut expected: Vec<(&[u8], Bytes)> = Vec::with_capacity(page.len());
        for pair in &page {
            let values =
                row::decode_row(eval, table, &row::handle_of_row_key(table, &pair.key)?, &pair.value)?;
            let point = Point::of_row(table, info, &values)?;
            expected.extend(point.map(|point| (&pair.key[PREFIX_LEN..], point.entry_value())));
        }
        let locator_keys: Vec<Bytes> =
            expected.iter().map(|(handle, _)| index.keys.locator(handle)).collect();
        let locators = view.batch_get(locator_keys.clone()).await?;
        let mut entry_keys = Vec::with_capacity(expected.len());
        for (key, (handle, _)) in locator_keys.iter().zip(&expected) {
            let partition = locators.get(key).and_then(|value| keys::pointer(value));
            expected_records += 1 + usize::from(partition.is_some());
            let partition = partition.unwrap_or(PartitionId::UNASSIGNED);
            if locators.contains_key(key) && !is_searched(partition) {
                return Ok(Some("has entries that no search reads.".to_owned()));
            }
            entry_keys.push(index.keys.entry(partition, handle));
        }
        let entries = view.batch_get(entry_keys.clone()).await?;
        if entry_keys.iter().zip(&expected).any(|(key, (_, value))| entries.get(key) != Some(value)) {
            return Ok(Some("has other values than the rows.".to_owned()));
        }
    }
    let mut records = 0;
    let mut pages =
        view.scan(index.keys.row_records(), ScanOptions { key_only: true, ..ScanOptions::default() });
    while let Some(page) = pages.next_page().await? {
        eval.check_killed()?;
        records += page.len();
    }
    Ok((records != expected_records)
        .then(|| format!("contains {records} entries, should be {expected_records}.")))
}
