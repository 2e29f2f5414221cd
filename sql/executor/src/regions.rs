//! The regions of a table: finding them, and splitting them for SPLIT TABLE and `PRE_SPLIT_REGIONS`.
//!
//! The rows or the entries of an index in one partition are the keys with a common *prefix*. A *point* is the
//! rest of a key at which to split, so the same points serve all partitions. A split changes neither data nor
//! the catalog.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_catalog::auto_id;
use rutile_client::Client;
use rutile_client::pd_client::RegionAndLeader;
use rutile_error::{Error, Result};
use rutile_parser::ast::{AccountLimit, RegionScope};
use rutile_proto::key::{KeyRange, txn_pd_key};
use rutile_schema::model::{IndexInfo, TableInfo, TableKind};
use rutile_schema::table::{index, row};

use crate::context::StatementContext;

/// Maximum number of regions that one statement may ask for, in all partitions together.
pub const REGIONS_MAX: usize = 4096;

/// The default of the account limit `SPLIT_REGIONS`.
pub const DEFAULT_SPLIT_REGIONS: u64 = 10_000;
/// Number of regions that one request to PD counts.
const COUNTED_REGIONS_MAX: i32 = 4096;

/// The total of this process's [`RegionReservation`]s.
static RESERVED_REGIONS: AtomicU64 = AtomicU64::new(0);

/// Counts regions that are being created, so that concurrent statements cannot exceed a limit together.
pub struct RegionReservation {
    count: u64,
}

impl RegionReservation {
    /// Reserves `count` new regions. Returns `None` if the cluster would then have more than `total_max`.
    ///
    /// # Errors
    ///
    /// Fails if PD is unreachable.
    pub async fn new(count: u64, total_max: u64, client: &Client) -> Result<Option<RegionReservation>> {
        let mut total = RESERVED_REGIONS.fetch_add(count, Ordering::Relaxed) + count;
        let reservation = RegionReservation { count };
        let mut start = Bytes::new();
        loop {
            let mut page = client.pd().scan_regions(start, Bytes::new(), COUNTED_REGIONS_MAX).await?;
            total += page.len() as u64;
            if total > total_max {
                return Ok(None);
            }
            start = page.pop().map(|last| last.region.end_key).unwrap_or_default();
            if start.is_empty() {
                return Ok(Some(reservation));
            }
        }
    }
}

impl Drop for RegionReservation {
    fn drop(&mut self) {
        RESERVED_REGIONS.fetch_sub(self.count, Ordering::Relaxed);
    }
}

/// The points at which to split, in key order.
pub type Points = BTreeSet<Vec<u8>>;

/// The part of a table that a statement names.
pub struct Target<'a> {
    pub table: &'a TableInfo,
    /// The index, or `None` for the rows, which are also the entries of the primary key.
    pub index: Option<&'a IndexInfo>,
    partitions: Vec<&'a TableInfo>,
}

impl<'a> Target<'a> {
    /// Resolves the names.
    ///
    /// # Errors
    ///
    /// Fails if the table, a partition or the index does not exist, or the table is not in the stores.
    pub fn resolve(scope: &RegionScope, ctx: &'a StatementContext) -> Result<Target<'a>> {
        let database = ctx.database_of(&scope.table)?;
        let name = &scope.table.name;
        let missing = || Error::NoSuchTable { db: database.to_owned(), table: name.clone() };
        let table = ctx.schema.table(database, name).ok_or_else(missing)?;
        if table.kind != TableKind::Base || table.id.is_temporary() {
            return Err(Error::WrongObject { name: format!("{database}.{name}"), expected: "BASE TABLE" });
        }
        let mut index = None;
        if let Some(key) = &scope.index {
            let missing = || Error::KeyDoesNotExist { key: key.clone(), table: table.name.clone() };
            let found = table.index(key).filter(|found| found.state.is_public()).ok_or_else(missing)?;
            index = (!table.is_clustered(found)).then_some(&**found);
        }
        let positions = table.named_partitions(&scope.partitions)?;
        let partitions = table
            .physical_tables()
            .enumerate()
            .filter(|(at, _)| positions.as_ref().is_none_or(|positions| positions.contains(at)))
            .map(|(_, partition)| partition)
            .collect();
        Ok(Target { table, index, partitions })
    }

    /// Returns the prefix of an index, or of the rows, in each named partition.
    pub fn prefixes(&self, key: Option<&IndexInfo>) -> Vec<Vec<u8>> {
        let mut prefixes = Vec::with_capacity(self.partitions.len());
        for partition in &self.partitions {
            prefixes.push(match key {
                Some(key) => index::index_prefix(partition, key),
                None => row::row_prefix(partition.id),
            });
        }
        prefixes
    }
}

/// Asks PD for the regions that hold keys with a prefix.
///
/// # Errors
///
/// Fails if PD is unreachable.
pub async fn with_prefix(prefix: &[u8], client: &Client) -> Result<Vec<RegionAndLeader>> {
    let range = KeyRange::prefix(prefix);
    let start = Bytes::from(txn_pd_key(&range.start));
    let end = Bytes::from(txn_pd_key(&range.end));
    Ok(client.pd().scan_regions(start, end, 0).await?)
}

/// The result of [`split`].
pub struct SplitOutcome {
    /// The number of points that were not boundaries of regions before.
    pub splits: usize,
    /// The fraction of the regions that have reached their stores.
    pub scattered_ratio: f64,
}

/// Splits the keys of each prefix at the points, separates them from their neighbours, and scatters the
/// parts.
///
/// # Errors
///
/// Returns `InvalidSplit` or `AccountLimitReached` for too many regions, or fails if the statement is
/// interrupted or PD or a region is unavailable. Some splits may have been made.
pub fn split<'a>(
    prefixes: &'a [Vec<u8>],
    points: &'a Points,
    ctx: &'a StatementContext,
) -> BoxFuture<'a, Result<SplitOutcome>> {
    Box::pin(async move {
        let count = prefixes.len() * (points.len() + 1);
        if count > REGIONS_MAX {
            return Err(Error::InvalidSplit {
                reason: format!("{count} regions exceed the limit of {REGIONS_MAX}"),
            });
        }
        let _reservation = reserve_for_account(count as u64, ctx).await?;
        tokio::select! {
            outcome = split_and_scatter(prefixes, points, &ctx.client) => outcome,
            () = ctx.cancel.cancelled() => Err(Error::QueryInterrupted),
        }
    })
}

/// Reserves new regions within the account's `SPLIT_REGIONS`. Returns `None` if the account has no limits.
async fn reserve_for_account(count: u64, ctx: &StatementContext) -> Result<Option<RegionReservation>> {
    let access = ctx.environment.security_context();
    let Some(limits) = ctx.schema.resource_groups().account_limits(&access.account, ctx.schema.accounts())
    else {
        return Ok(None);
    };
    let limit = AccountLimit::SplitRegions;
    let max = limits.get(&limit).copied().unwrap_or(DEFAULT_SPLIT_REGIONS);
    let reservation = RegionReservation::new(count, max, &ctx.client).await?;
    reservation.map(Some).ok_or(Error::AccountLimitReached { limit: limit.name(), max })
}

async fn split_and_scatter(prefixes: &[Vec<u8>], points: &Points, client: &Client) -> Result<SplitOutcome> {
    let mut starts = Vec::new();
    let mut splits = 0;
    for prefix in prefixes {
        let range = KeyRange::prefix(prefix);
        let mut keys = vec![range.start.clone()];
        keys.extend(points.iter().map(|point| Bytes::from([&prefix[..], &point[..]].concat())));
        starts.extend_from_slice(&keys);
        keys.push(range.end.clone());
        let existing = boundaries(with_prefix(prefix, client).await?);
        keys.retain(|key| !existing.contains(&txn_pd_key(key)[..]));
        splits += keys.iter().filter(|key| **key != range.start && **key != range.end).count();
        client.split_regions(&keys).await?;
    }
    let scattered = client.scatter_regions(&starts).await?;
    Ok(SplitOutcome { splits, scattered_ratio: scattered as f64 / starts.len().max(1) as f64 })
}

/// Returns the start and end keys of regions, in PD form.
fn boundaries(regions: Vec<RegionAndLeader>) -> BTreeSet<Bytes> {
    regions.into_iter().flat_map(|found| [found.region.start_key, found.region.end_key]).collect()
}

/// Applies `PRE_SPLIT_REGIONS` to the partitions of a table that are new since its definition `old`, or to
/// all if the option has changed. A failure is only a warning, because the table works without the splits.
pub async fn pre_split(table: &TableInfo, old: Option<&TableInfo>, ctx: &StatementContext) {
    let Some(bits) = table.pre_split_bits() else { return };
    let ids = match old {
        Some(old) if old.pre_split_bits() == Some(bits) => table.physical_ids_not_in(old),
        _ => table.physical_ids(),
    };
    let prefixes: Vec<Vec<u8>> = ids.into_iter().map(row::row_prefix).collect();
    if prefixes.is_empty() {
        return;
    }
    let outcome = match shard_points(table, bits) {
        Ok(points) => split(&prefixes, &points, ctx).await,
        Err(error) => Err(error),
    };
    if let Err(error) = outcome {
        ctx.eval.warn(&error);
    }
}

/// Returns the points that divide the shards of an AUTO_RANDOM column into `2^bits` equal groups.
fn shard_points(table: &TableInfo, bits: u32) -> Result<Points> {
    let mut points = Points::new();
    if let Some(((_, column), layout)) = table.auto_column().zip(table.auto_random()) {
        for group in 1..(1_u64 << bits) {
            let value = layout.value(group << (layout.shard_bits - bits), 0);
            let mut point = Vec::new();
            auto_id::to_handle(value, table, column)?.encode(&mut point);
            points.insert(point);
        }
    }
    Ok(points)
}
