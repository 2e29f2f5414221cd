//! ANALYZE TABLE: collects table statistics and maintains user-visible histograms. As in MySQL, the result is
//! a set of message rows, which also report failures.

use std::sync::Arc;

use rutile_error::Result;
use rutile_executor::context::{Output, StatementContext};
use rutile_executor::system_tables::string;
use rutile_parser::ast::{Analyze, HistogramClause, ObjectName};
use rutile_schema::model::{ColumnId, TableInfo, TableKind};
use rutile_statistics::build::HistogramRequests;
use rutile_statistics::worker;
use rutile_types::{Collation, Datum, FieldType};

use crate::show::ShowResult;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use super::{Caller, QueryResult};

/// Number of tables that one statement analyzes at a time, so that scanning overlaps with sorting.
const CONCURRENT_TABLES: usize = 3;

/// Result rows of a maintenance statement for one table.
pub(crate) struct TableMessages {
    pub rows: Vec<Vec<Datum>>,
    pub table: String,
    pub op: &'static str,
}

impl TableMessages {
    pub fn push(&mut self, kind: &str, text: impl Into<String>) {
        self.rows.push(vec![string(&self.table), string(self.op), string(kind), string(text.into())]);
    }

    /// Reports that the name refers to a view instead of a base table.
    pub fn reject_view(&mut self) {
        self.push("Error", format!("'{}' is not BASE TABLE", self.table));
        self.push("status", "Operation failed");
    }
}

/// Runs ANALYZE TABLE.
pub(crate) async fn analyze(
    caller: &mut Caller<'_>,
    analyze: &Analyze,
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    let rows = match (&analyze.histogram, analyze.tables.as_slice()) {
        (Some(clause), [name]) => {
            let db = ctx.database_of(name)?.to_owned();
            let table = format!("{db}.{}", name.name);
            let mut messages = TableMessages { rows: Vec::new(), table, op: "histogram" };
            histogram(caller, name, &db, clause, &mut messages, ctx).await?;
            messages.rows
        }
        (Some(_), _) => {
            let mut messages = TableMessages { rows: Vec::new(), table: String::new(), op: "histogram" };
            messages.push("Error", "Only one table can be specified while modifying histogram statistics.");
            messages.rows
        }
        (None, names) => {
            let mut analyses = Vec::new();
            for name in names {
                analyses.push(analyze_table(caller, name, ctx.database_of(name)?.to_owned(), ctx).boxed());
            }
            stream::iter(analyses).buffered(CONCURRENT_TABLES).try_concat().await?
        }
    };
    Ok(caller.output_to_result(output(rows)?, Arc::clone(ctx)))
}

fn base_table(name: &ObjectName, db: &str, ctx: &StatementContext) -> Option<Arc<TableInfo>> {
    ctx.schema.table(db, &name.name).filter(|table| table.kind == TableKind::Base).cloned()
}

/// Analyzes one table and returns its message rows.
async fn analyze_table(
    caller: &Caller<'_>,
    name: &ObjectName,
    db: String,
    ctx: &Arc<StatementContext>,
) -> Result<Vec<Vec<Datum>>> {
    let mut messages =
        TableMessages { rows: Vec::new(), table: format!("{db}.{}", name.name), op: "analyze" };
    if ctx.schema.table(&db, &name.name).is_some_and(|table| table.kind == TableKind::View) {
        messages.reject_view();
    } else if let Some(table) = base_table(name, &db, ctx) {
        collect_statistics(caller, &table, &HistogramRequests::new(), ctx).await?;
        messages.push("status", "OK");
    } else {
        messages.push("Error", format!("Table '{}' doesn't exist", messages.table));
        messages.push("status", "Operation failed");
    }
    Ok(messages.rows)
}

pub(crate) async fn collect_statistics(
    caller: &Caller<'_>,
    table: &Arc<TableInfo>,
    histograms: &HistogramRequests,
    ctx: &Arc<StatementContext>,
) -> Result<()> {
    let statistics = &caller.frame.instance().statistics;
    tokio::select! {
        done = worker::analyze(&caller.frame.instance().client, statistics, table, histograms, &ctx.memory, false) => done?,
        () = ctx.cancel.cancelled() => return Err(rutile_error::Error::QueryInterrupted),
    }
    worker::announce(&caller.frame.instance().catalog, table.id).await;
    Ok(())
}

async fn histogram(
    caller: &mut Caller<'_>,
    name: &ObjectName,
    db: &str,
    clause: &HistogramClause,
    messages: &mut TableMessages,
    ctx: &Arc<StatementContext>,
) -> Result<()> {
    let Some(table) = base_table(name, db, ctx) else {
        messages.push("Error", format!("Table '{db}.{}' doesn't exist", name.name));
        return Ok(());
    };
    let mut columns: Vec<(String, ColumnId)> = Vec::new();
    for column in &clause.columns {
        match table.column(column) {
            None => messages.push("Error", format!("The column '{column}' does not exist.")),
            Some((_, info)) if clause.buckets.is_some() && info.ty.is_geometry() => {
                messages.push("Error", format!("The column '{}' has an unsupported data type.", info.name));
            }
            Some((offset, info))
                if clause.buckets.is_some() && has_single_column_unique_index(&table, offset) =>
            {
                let text = format!("The column '{}' is covered by a single-part unique index.", info.name);
                messages.push("Error", text);
            }
            Some((_, info)) => columns.push((info.name.clone(), info.id)),
        }
    }
    let ids: Vec<ColumnId> = columns.iter().map(|(_, id)| *id).collect();
    match clause.buckets {
        Some(_) if columns.is_empty() => {}
        Some(buckets) => {
            let histograms: HistogramRequests = ids.iter().map(|id| (*id, buckets)).collect();
            collect_statistics(caller, &table, &histograms, ctx).await?;
            for (name, _) in &columns {
                messages.push("status", format!("Histogram statistics created for column '{name}'."));
            }
        }
        None => {
            let statistics = &caller.frame.instance().statistics;
            let dropped =
                worker::drop_histograms(&caller.frame.instance().client, statistics, &table, &ids).await?;
            worker::announce(&caller.frame.instance().catalog, table.id).await;
            for (name, id) in &columns {
                if dropped.contains(id) {
                    messages.push("status", format!("Histogram statistics removed for column '{name}'."))
                } else {
                    messages.push("Error", format!("No histogram statistics found for column '{name}'."))
                }
            }
        }
    }
    Ok(())
}

fn has_single_column_unique_index(table: &TableInfo, offset: usize) -> bool {
    table
        .indexes
        .iter()
        .any(|index| index.unique && index.columns.len() == 1 && index.columns[0].offset == offset)
}

/// Builds the result set from the message rows.
pub(crate) fn output(rows: Vec<Vec<Datum>>) -> Result<Output> {
    let text = |length| FieldType::varchar(length, Collation::DEFAULT);
    let columns = [("Table", text(128)), ("Op", text(10)), ("Msg_type", text(10)), ("Msg_text", text(512))];
    ShowResult::new(columns, rows).output()
}
