//! SHOW STATS_META, STATS_HISTOGRAMS and STATS_HEALTHY: optimizer statistics, with TiDB's column names.

use std::sync::Arc;

use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables::{VisibleStatistics, datetime_from_ms, select_tables, string, uint};
use rutile_parser::ast::Statement;
use rutile_planner::binder;
use rutile_schema::model::{TableInfo, TableKind};
use rutile_schema::statistics::TableStats;
use rutile_schema::system_schema::name_collation;
use rutile_types::{Datum, FieldType};

use super::result::ShowResult;

/// Creates a result whose first two columns are the names of a database and a table.
fn empty_result(titles: &str, ctx: &StatementContext) -> ShowResult {
    let mut result = ShowResult::empty(titles);
    for (_, ty) in &mut result.columns[..2] {
        ty.collation = name_collation(ctx.schema.name_case());
    }
    result
}

/// Returns the visible base tables whose rows in `result` may pass the statement's filter, with the summaries
/// of their statistics.
fn tables(
    result: &ShowResult,
    statement: &Statement,
    ctx: &StatementContext,
) -> Result<Vec<(String, Arc<TableInfo>, Arc<TableStats>)>> {
    let param_types = ctx.param_types();
    let warnings = ctx.eval.warnings.count();
    let conditions = result.condition(statement).and_then(|condition| {
        binder::bind_filter(&result.columns, &condition, ctx.bind_context(&param_types))
    });
    // The filter is bound again when it is applied to the rows.
    ctx.eval.warnings.truncate(warnings);
    let mut tables = Vec::new();
    for (database, table) in select_tables(&result.columns, &conditions.unwrap_or_default(), ctx)? {
        if table.kind == TableKind::Base {
            let stats = ctx.statistics.summary_stats(&table);
            tables.push((database.name.clone(), table, stats));
        }
    }
    Ok(tables)
}

/// Returns the time of the table's last ANALYZE, or NULL.
fn analyze_time(stats: &TableStats, ctx: &StatementContext) -> Datum {
    if stats.is_pseudo() {
        Datum::Null
    } else {
        datetime_from_ms(
            rutile_client::clock::wall_ms(rutile_proto::ids::Timestamp(stats.version)) as i64,
            ctx,
        )
    }
}

/// Builds the result of SHOW STATS_META.
///
/// # Errors
///
/// Fails if the tables cannot be selected.
pub fn meta(statement: &Statement, ctx: &StatementContext) -> Result<ShowResult> {
    let titles = "Db_name Table_name Partition_name Update_time Modify_count:n Row_count:n Last_analyze_time";
    let result = empty_result(titles, ctx);
    let mut rows = Vec::new();
    for (db, table, stats) in tables(&result, statement, ctx)? {
        let Some(counts) = ctx.statistics.counts(table.id) else { continue };
        let time = analyze_time(&stats, ctx);
        let count_columns = [uint(counts.modified), uint(counts.rows.max(0) as u64)];
        let mut row = vec![string(db), string(&table.name), string(""), time.clone()];
        row.extend(count_columns);
        row.push(time);
        rows.push(row);
    }
    let mut result = result.with_rows(rows);
    result.columns[3].1 = FieldType::datetime(0);
    result.columns[6].1 = FieldType::datetime(0);
    Ok(result)
}

/// Builds the result of SHOW STATS_HISTOGRAMS, with the columns and indexes that the account may see.
///
/// # Errors
///
/// Fails if an analysis cannot be loaded or the statement is interrupted.
pub async fn histograms(statement: &Statement, ctx: &StatementContext) -> Result<ShowResult> {
    let titles = "Db_name Table_name Partition_name Column_name Is_index:n Update_time Distinct_count:n Null_count:n \
                  Avg_col_size Correlation Buckets:n Top_values:n";
    let result = empty_result(titles, ctx);
    let mut rows = Vec::new();
    let selected = tables(&result, statement, ctx)?;
    let access = ctx.environment.security_context();
    for (db, table, summary) in selected {
        if summary.is_pseudo() {
            continue;
        }
        ctx.check_cancelled()?;
        let stats = ctx.statistics.table_stats(&ctx.client, &table).await?;
        let row_prefix = |name: &str, is_index: bool| {
            let time = analyze_time(&stats, ctx);
            vec![string(&db), string(&table.name), string(""), string(name), uint(u64::from(is_index)), time]
        };
        let visible = VisibleStatistics { access: &access, database: &db, table: &table };
        for (_, column) in table.public_columns().filter(|(_, column)| visible.includes_column(column)) {
            let Some(column_stats) = stats.columns.get(&column.id) else { continue };
            let mut row = row_prefix(&column.name, false);
            row.push(uint(column_stats.ndv.round() as u64));
            row.push(uint((column_stats.null_fraction * stats.analyzed_rows).round() as u64));
            row.extend([Datum::Double(column_stats.average_bytes), Datum::Double(column_stats.correlation)]);
            row.extend([
                uint(column_stats.histogram.buckets.len() as u64),
                uint(column_stats.top_n.len() as u64),
            ]);
            rows.push(row);
        }
        for index in
            table.indexes.iter().filter(|index| index.state.is_public() && visible.includes_index(index))
        {
            let Some(ndv) = stats.indexes.get(&index.id).and_then(|index| index.ndvs.last()) else {
                continue;
            };
            let mut row = row_prefix(&index.name, true);
            row.extend([
                uint(ndv.round() as u64),
                uint(0),
                Datum::Double(0.0),
                Datum::Double(0.0),
                uint(0),
                uint(0),
            ]);
            rows.push(row);
        }
    }
    let mut result = result.with_rows(rows);
    result.columns[5].1 = FieldType::datetime(0);
    result.columns[8].1 = FieldType::double();
    result.columns[9].1 = FieldType::double();
    Ok(result)
}

/// Builds the result of SHOW STATS_HEALTHY.
///
/// # Errors
///
/// Fails if the tables cannot be selected.
pub fn healthy(statement: &Statement, ctx: &StatementContext) -> Result<ShowResult> {
    let result = empty_result("Db_name Table_name Partition_name Healthy:n", ctx);
    let analyzed = tables(&result, statement, ctx)?.into_iter().filter(|(_, _, stats)| !stats.is_pseudo());
    let rows = analyzed
        .map(|(db, table, stats)| {
            vec![string(db), string(&table.name), string(""), uint(stats.healthy_percent() as u64)]
        })
        .collect();
    Ok(result.with_rows(rows))
}
