//! The table I/O summaries. They count operations, but do not time them.

use ahash::AHashMap;
use rutile_base::stage::TableIo;
use rutile_schema::model::{DatabaseInfo, TableInfo, TableKind};

use super::NamedRow;
use crate::context::StatementContext;
use crate::system_tables::cluster::{self, IoCount, ListTableIo};
use crate::system_tables::request::TableRequest;
use crate::system_tables::{opt_string, string, uint};

/// The counts of a table's rows (`None`) and of each of its indexes.
type IndexCounts = AHashMap<Option<i64>, TableIo>;

/// The counts of all servers by physical table, each with its index.
pub type IoCounts = AHashMap<i64, Vec<(Option<i64>, TableIo)>>;

async fn fetch_counts(ctx: &StatementContext) -> IoCounts {
    let mut by_table = IoCounts::new();
    for IoCount { target, io } in cluster::list_all(ListTableIo, ctx).await {
        by_table.entry(target.table).or_default().push((target.index, io));
    }
    by_table
}

/// Returns the base tables, each with the sum of the counts of its partitions on all servers.
async fn counted_tables<'a>(
    request: &TableRequest<'a>,
) -> Vec<(&'a DatabaseInfo, &'a TableInfo, IndexCounts)> {
    let ctx = request.ctx;
    let by_table = request.io_counts.get_or_init(move || fetch_counts(ctx)).await;
    let mut tables = Vec::new();
    for (database, table) in request.tables().filter(|(_, table)| table.kind == TableKind::Base) {
        let mut counts = IndexCounts::new();
        let ids = table.physical_ids().into_iter().chain(table.partitioning.is_some().then_some(table.id));
        for (index, io) in ids.filter_map(|id| by_table.get(&id.0)).flatten() {
            *counts.entry(*index).or_default() += *io;
        }
        // A search that finds nothing counts as a fetch, so that an index with no fetches is really unused.
        counts.values_mut().for_each(|io| io.fetches = io.fetches.max(io.searches + io.scans));
        tables.push((database, table, counts));
    }
    tables
}

fn row(database: &DatabaseInfo, table: &TableInfo, io: TableIo) -> NamedRow {
    let writes = io.inserts + io.updates + io.deletes;
    vec![
        ("OBJECT_TYPE", string("TABLE")),
        ("OBJECT_SCHEMA", string(&database.name)),
        ("OBJECT_NAME", string(&table.name)),
        ("COUNT_STAR", uint(io.fetches + writes)),
        ("COUNT_READ", uint(io.fetches)),
        ("COUNT_WRITE", uint(writes)),
        ("COUNT_FETCH", uint(io.fetches)),
        ("COUNT_INSERT", uint(io.inserts)),
        ("COUNT_UPDATE", uint(io.updates)),
        ("COUNT_DELETE", uint(io.deletes)),
    ]
}

/// Returns the rows of `table_io_waits_summary_by_table`.
pub async fn by_table(request: &TableRequest<'_>) -> Vec<NamedRow> {
    let rows = counted_tables(request).await.into_iter().map(|(database, table, counts)| {
        let mut total = TableIo::default();
        counts.values().for_each(|io| total += *io);
        row(database, table, total)
    });
    rows.collect()
}

/// Returns the rows of `objects_summary_global_by_type`.
pub async fn by_object(request: &TableRequest<'_>) -> Vec<NamedRow> {
    let mut rows = by_table(request).await;
    for row in &mut rows {
        row.retain(|(column, _)| column.starts_with("OBJECT_") || *column == "COUNT_STAR");
    }
    rows
}

/// Returns the rows of `table_io_waits_summary_by_index_usage`. As in MySQL, inserts belong to no index. The
/// other operations on rows belong to the clustered index, if there is one.
pub async fn by_index(request: &TableRequest<'_>) -> Vec<NamedRow> {
    let mut rows = Vec::new();
    for (database, table, counts) in counted_tables(request).await {
        let mut push = |name: Option<&str>, io| {
            let mut row = row(database, table, io);
            row.push(("INDEX_NAME", opt_string(name)));
            rows.push(row);
        };
        let mut unindexed = counts.get(&None).copied().unwrap_or_default();
        for index in table.indexes.iter().filter(|index| index.state.is_public()) {
            let mut io = counts.get(&Some(index.id.0)).copied().unwrap_or_default();
            if table.is_clustered(index) {
                io = TableIo { inserts: 0, ..unindexed };
                unindexed = TableIo { inserts: unindexed.inserts, ..TableIo::default() };
            }
            push(Some(index.name.as_str()), io);
        }
        push(None, unindexed);
    }
    rows
}
