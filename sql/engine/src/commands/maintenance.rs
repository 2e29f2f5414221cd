//! CHECK, CHECKSUM, OPTIMIZE and REPAIR TABLE. As with ANALYZE TABLE, the result is a set of message rows,
//! which also report failures.
//!
//! CHECK TABLE scans the rows and then each index, and verifies that they hold the same values. The stores
//! repair and compact data on their own, so REPAIR does nothing and OPTIMIZE only refreshes the statistics.

use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use rutile_client::ScanOptions;
use rutile_error::{Error, Result, WarningLevel};
use rutile_executor::context::{Output, StatementContext};
use rutile_executor::system_tables::string;
use rutile_expr::EvalContext;
use rutile_parser::ast::{
    Admin, AlterTable, MaintenanceOp, ObjectName, PartitionNames, Statement, quote_name,
};
use rutile_parser::{ParseOptions, parse_one};
use rutile_schema::model::{IndexInfo, TableInfo, TableKind};
use rutile_schema::table::index::index_range;
use rutile_schema::table::index_kind::{self, EntryBuffer};
use rutile_schema::table::row;
use rutile_statistics::build::HistogramRequests;
use rutile_types::array::datum_at;
use rutile_types::{Charset, Collation, Datum, FieldType, MysqlType};

use super::analyze::{TableMessages, output};
use super::{Caller, QueryResult, analyze};
use crate::runner::{StatementRequest, planning};
use crate::show::ShowResult;

/// Runs a table maintenance statement other than CHECKSUM TABLE.
pub(crate) async fn maintain(
    caller: &mut Caller<'_>,
    verb: MaintenanceOp,
    tables: &[ObjectName],
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    let mut rows = Vec::new();
    for name in tables {
        let db = ctx.database_of(name)?.to_owned();
        let table = format!("{db}.{}", name.name);
        let mut messages = TableMessages { rows: Vec::new(), table, op: verb.name() };
        match ctx.schema.table(&db, &name.name) {
            None => {
                messages.push("Error", format!("Table '{db}.{}' doesn't exist", name.name));
                messages.push("status", "Operation failed");
            }
            // A system table is computed on read, so it cannot be corrupt.
            Some(table) if table.kind == TableKind::System => {
                if verb == MaintenanceOp::Check && !db.eq_ignore_ascii_case("performance_schema") {
                    messages.push("status", "OK");
                } else {
                    let note = format!("The storage engine for the table doesn't support {}", verb.name());
                    messages.push("note", note);
                }
            }
            Some(view) if view.kind == TableKind::View && verb == MaintenanceOp::Check => {
                match planning::check_view(&db, view, ctx) {
                    Ok(()) => messages.push("status", "OK"),
                    Err(error) => {
                        messages.push("Error", error.to_string());
                        messages.push("error", "Corrupt");
                    }
                }
            }
            Some(view) if view.kind == TableKind::View => messages.reject_view(),
            Some(table) if verb == MaintenanceOp::Optimize => {
                analyze::collect_statistics(caller, table, &HistogramRequests::new(), ctx).await?;
                messages.push("note", "Table does not support optimize, doing analyze instead");
                messages.push("status", "OK");
            }
            Some(table) if verb == MaintenanceOp::Check => {
                check(&db, table, &mut messages, ctx).await?;
            }
            Some(_) => {
                let note = format!("The storage engine for the table doesn't support {}", verb.name());
                messages.push("note", note);
            }
        }
        rows.append(&mut messages.rows);
    }
    Ok(caller.output_to_result(output(rows)?, Arc::clone(ctx)))
}

/// Runs `ALTER TABLE … ANALYZE | CHECK | OPTIMIZE | REPAIR PARTITION`. The operation applies to the whole
/// table.
pub(crate) async fn maintain_partitions(
    caller: &mut Caller<'_>,
    alter: &AlterTable,
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    let (verb, names) = alter.partition_maintenance().ok_or_else(|| Error::internal("no such action"))?;
    let db = ctx.database_of(&alter.table)?.to_owned();
    let missing = || Error::NoSuchTable { db: db.clone(), table: alter.table.name.clone() };
    let table = Arc::clone(ctx.schema.table(&db, &alter.table.name).ok_or_else(missing)?);
    let op = verb.map_or("analyze", MaintenanceOp::name);
    let mut messages = TableMessages { rows: Vec::new(), table: format!("{db}.{}", alter.table.name), op };
    let partitions_exist = |names: &PartitionNames| match names {
        PartitionNames::All => true,
        PartitionNames::Named(names) => table.named_partitions(names).is_ok(),
    };
    if table.partitioning.is_none() {
        messages.push("Error", "Partition management on a not partitioned table is not possible");
        messages.push("status", "Operation failed");
    } else if !partitions_exist(names) {
        messages.push("Error", format!("Error in list of partitions to {db}.{}", alter.table.name));
        messages.push("status", "Operation failed");
    } else if verb == Some(MaintenanceOp::Check) {
        check(&db, &table, &mut messages, ctx).await?;
    } else {
        if verb != Some(MaintenanceOp::Repair) {
            analyze::collect_statistics(caller, &table, &HistogramRequests::new(), ctx).await?;
        }
        if verb == Some(MaintenanceOp::Optimize) {
            let note =
                "Table does not support optimize on partitions. All partitions will be rebuilt and analyzed.";
            messages.push("note", note);
        }
        messages.push("status", "OK");
    }
    Ok(caller.output_to_result(output(messages.rows)?, Arc::clone(ctx)))
}

/// Runs CHECKSUM TABLE in the session's transaction. The checksum depends on the rows but not on their order.
pub(crate) async fn checksums(
    caller: &mut Caller<'_>,
    tables: &[ObjectName],
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    let mut rows = Vec::with_capacity(tables.len());
    for name in tables {
        let db = ctx.database_of(name)?.to_owned();
        let title = string(format!("{db}.{}", name.name));
        let Some(table) = ctx.schema.table(&db, &name.name) else {
            ctx.eval.warnings.add(WarningLevel::Error, &Error::NoSuchTable { db, table: name.name.clone() });
            rows.push(vec![title, Datum::Null]);
            continue;
        };
        if table.kind == TableKind::View {
            let name = format!("{db}.{}", name.name);
            ctx.eval.warnings.add(WarningLevel::Error, &Error::WrongObject { name, expected: "BASE TABLE" });
            rows.push(vec![title, Datum::Null]);
            continue;
        }
        let columns: Vec<usize> = table.public_columns().map(|(offset, _)| offset).collect();
        let query = checksum_query(&db, table, &columns, "")?;
        let QueryResult::Rows(result) = Box::pin(caller.run(&query, &StatementRequest::default())).await?
        else {
            return Err(Error::internal("query returned no result set"));
        };
        let sum = caller.runner().finish_with_rows(result).await?.pop().and_then(|mut row| row.pop());
        rows.push(vec![title, sum.ok_or_else(|| Error::internal("aggregate returned no row"))?]);
    }
    let columns = [("Table", FieldType::varchar(128, Collation::DEFAULT)), ("Checksum", FieldType::bigint())];
    Ok(caller.output_to_result(ShowResult::new(columns, rows).output()?, Arc::clone(ctx)))
}

/// Gives a statement that checks indexes the character sets and collations in which a table's expressions are
/// bound. Its queries repeat those expressions. Other statements keep the session's.
pub(crate) fn prepare_check(statement: &Statement, ctx: &mut Arc<StatementContext>) {
    let is_check = match statement {
        Statement::Admin(admin) => matches!(admin, Admin::Check { .. }),
        Statement::TableMaintenance { verb, .. } => *verb == MaintenanceOp::Check,
        Statement::AlterTable(alter) => {
            matches!(alter.partition_maintenance(), Some((Some(MaintenanceOp::Check), _)))
        }
        _ => false,
    };
    if is_check && let Some(ctx) = Arc::get_mut(ctx) {
        ctx.eval = Arc::new(EvalContext {
            connection_collation: Collation::DEFAULT,
            utf8mb4_collation: Collation::DEFAULT,
            client_charset: Charset::Utf8mb4,
            warnings: Arc::clone(&ctx.eval.warnings),
            ..ctx.eval.for_folding()
        });
    }
}

/// Checks that all indexes are consistent with the rows, and reports the result in `messages`.
async fn check(
    db: &str,
    table: &TableInfo,
    messages: &mut TableMessages,
    ctx: &Arc<StatementContext>,
) -> Result<()> {
    let mismatches = check_indexes(db, table, None, ctx).await?;
    for (index, description) in &mismatches {
        messages.push("Warning", format!("Index '{index}' {description}"));
    }
    if mismatches.is_empty() {
        messages.push("status", "OK")
    } else {
        messages.push("error", "Corrupt")
    }
    Ok(())
}

/// Compares every index, or just `only`, with the table's rows in one snapshot. Returns the name of each
/// inconsistent index with a description of the mismatch. For an ordered index, the stores compute both
/// sides. The entries of any other index are compared with those that the rows produce. An index that is
/// dropped meanwhile is left out.
pub(crate) async fn check_indexes(
    db: &str,
    table: &TableInfo,
    only: Option<&str>,
    ctx: &Arc<StatementContext>,
) -> Result<Vec<(String, String)>> {
    let mut mismatches = Vec::new();
    let is_checked = |index: &&Arc<IndexInfo>| {
        index.state.is_public()
            && !index.primary
            && !index.invisible
            && only.is_none_or(|only| index.name.eq_ignore_ascii_case(only))
    };
    let key = table.primary().into_iter().flat_map(|primary| &primary.columns);
    let key: Vec<usize> = key.filter(|part| part.prefix.is_none()).map(|part| part.offset).collect();
    for index in table.indexes.iter().filter(is_checked) {
        if !index.is_ordered() {
            let mismatch = if index.kind.is_vector() {
                let view = ctx.client.snapshot(ctx.client.timestamp().await?).into();
                let state = ctx.vector_indexes.get(table, index);
                rutile_vector::check(table, index, &state, &view, &ctx.eval).await?
            } else {
                compare_entries(table, index, ctx).await?
            };
            mismatches.extend(mismatch.map(|description| (index, description)));
            continue;
        }
        // Include the primary key columns, which identify the row of each entry.
        let mut columns: Vec<usize> = index.columns.iter().map(|column| column.offset).collect();
        columns.extend(key.iter().filter(|offset| !index.columns.iter().any(|part| part.offset == **offset)));
        let by_rows = count_and_checksum(db, table, &columns, "USE INDEX ()", ctx).await?;
        let hint = format!("FORCE INDEX ({})", quote_name(&index.name));
        let by_index = count_and_checksum(db, table, &columns, &hint, ctx).await?;
        if by_rows[0] != by_index[0] {
            let counts = [&by_index[0], &by_rows[0]].map(|count| count.as_u64().unwrap_or_default());
            let description = format!("contains {} entries, should be {}.", counts[0], counts[1]);
            mismatches.push((index, description));
        } else if by_rows != by_index {
            mismatches.push((index, "has other values than the rows.".to_owned()));
        }
    }
    // Schema changes do not wait for the check, and writers stop maintaining an index that is being dropped.
    if !mismatches.is_empty() && !table.id.is_temporary() {
        let catalog = ctx.server_catalog()?;
        ctx.cancel.run_until_cancelled(catalog.refresh()).await.ok_or(Error::QueryInterrupted)??;
        let schema = catalog.snapshot();
        let latest = schema.table_by_id(table.id).map_or(&[][..], |(_, table)| &table.indexes);
        mismatches.retain(|(index, _)| latest.iter().any(|now| now.id == index.id && now.state.is_public()));
    }
    Ok(mismatches.into_iter().map(|(index, description)| (index.name.clone(), description)).collect())
}

/// Compares the stored entries of an index with those that the rows produce, and describes a mismatch.
async fn compare_entries(
    table: &TableInfo,
    index: &IndexInfo,
    ctx: &StatementContext,
) -> Result<Option<String>> {
    let snapshot = ctx.client.snapshot(ctx.client.timestamp().await?);
    let hasher = ahash::RandomState::new();
    let add = |(count, sum): &mut (u64, u64), key: &[u8], value: &[u8]| {
        // The values of a multi-valued index are not compared: they hold restore data that nothing reads.
        let value = if index.kind.is_btree() { &[][..] } else { value };
        *count += 1;
        *sum = sum.wrapping_add(hasher.hash_one((key, value)));
    };
    let mut expected = (0, 0);
    let mut stored = (0, 0);
    let mut buffer = EntryBuffer::default();
    for table in table.physical_tables() {
        let mut rows = snapshot.scan(row::row_range(table.id), ScanOptions::default());
        while let Some(page) = rows.next_page().await? {
            ctx.check_cancelled()?;
            for pair in page {
                let handle = row::handle_of_row_key(table, &pair.key)?;
                let values = row::decode_row(&ctx.eval, table, &handle, &pair.value)?;
                index_kind::for_each_entry(table, index, &values, &handle, &mut buffer, |entry| {
                    add(&mut expected, entry.key, entry.value);
                    Ok(())
                })?;
            }
        }
        let mut entries = snapshot.scan(index_range(table, index), ScanOptions::default());
        while let Some(page) = entries.next_page().await? {
            ctx.check_cancelled()?;
            page.iter().for_each(|pair| add(&mut stored, &pair.key, &pair.value));
        }
    }
    Ok(if stored.0 == expected.0 {
        (stored != expected).then(|| "has other values than the rows.".to_owned())
    } else {
        Some(format!("contains {} entries, should be {}.", stored.0, expected.0))
    })
}

/// Returns a query for the row count and a checksum of `columns`, read with the index hint `hint`.
fn checksum_query(db: &str, table: &TableInfo, columns: &[usize], hint: &str) -> Result<Statement> {
    let value = |offset: &usize| match &table.columns[*offset] {
        column if column.hidden => format!("QUOTE({})", column.label()),
        // An index key does not keep the sign of a zero, which the addition removes.
        column if matches!(column.ty.tp, MysqlType::Float | MysqlType::Double) => {
            format!("QUOTE({} + 0e0)", quote_name(&column.name))
        }
        // QUOTE does not accept a vector.
        column if column.ty.tp == MysqlType::Vector => format!("QUOTE(HEX({}))", quote_name(&column.name)),
        column => format!("QUOTE({})", quote_name(&column.name)),
    };
    let values: Vec<String> = columns.iter().map(value).collect();
    let text = format!(
        "SELECT COUNT(*), CAST(COALESCE(SUM(CRC32(CONCAT_WS(',', {}))), 0) % 4294967296 AS SIGNED) FROM {}.{} {hint} LIMIT 1",
        values.join(", "),
        quote_name(db),
        quote_name(&table.name),
    );
    Ok(parse_one(text.as_bytes(), ParseOptions::default())?.statement)
}

/// Runs [`checksum_query`] on the snapshot of `ctx`.
async fn count_and_checksum(
    db: &str,
    table: &TableInfo,
    columns: &[usize],
    hint: &str,
    ctx: &Arc<StatementContext>,
) -> Result<[Datum; 2]> {
    let plan = planning::plan(&checksum_query(db, table, columns, hint)?, 0, ctx)?;
    let Output::Rows { schema, rows } = rutile_executor::execute(&plan, ctx).await? else {
        return Err(Error::internal("query returned no result set"));
    };
    let (batches, _reservation) = rows.collect(&ctx.memory).await?;
    let batch: &RecordBatch = batches
        .iter()
        .find(|batch| batch.num_rows() > 0)
        .ok_or_else(|| Error::internal("aggregate returned no row"))?;
    Ok([0, 1].map(|index| datum_at(batch.column(index), &schema.columns[index].ty, 0)))
}
