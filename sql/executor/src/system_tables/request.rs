//! Scans of system tables. A system table that describes tables is computed for a few hundred tables at a
//! time, so that its memory does not depend on the number of tables, and a LIMIT ends the scan early.

use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use rutile_base::Reservation;
use rutile_error::Result;
use rutile_expr::{EvalContext, Expr};
use rutile_planner::plan::physical::MemTable;
use rutile_schema::model::{ColumnId, ColumnInfo, DatabaseInfo, TableEntry, TableId, TableInfo, TableKind};
use rutile_types::{Collation, Datum, FieldType};
use tokio::sync::OnceCell;

use super::monitoring::IoCounts;
use super::selection::{NameFilter, Scope};
use crate::context::StatementContext;

/// Number of tables whose rows are computed together.
const CHUNK_TABLES: usize = 256;
/// Size of the definitions at which a chunk ends early. The texts of a batch are charged as far as they
/// exceed it.
const CHUNK_BYTES: usize = 4 << 20;

/// A scan of a system table.
pub struct SystemScan {
    node: MemTable,
    ctx: Arc<StatementContext>,
    /// The context in which conditions on names are evaluated. Its warnings are discarded.
    eval: EvalContext,
    databases: Vec<Arc<DatabaseInfo>>,
    tables: Vec<TableEntry>,
    /// The position in `tables` of the next chunk.
    position: usize,
    io_counts: OnceCell<IoCounts>,
    /// The memory of the last batch.
    reservation: Reservation,
}

impl SystemScan {
    /// Selects the objects to describe. `eval` has the parameters of the node's conditions.
    ///
    /// # Errors
    ///
    /// Fails if the batch of database names cannot be built.
    pub fn new(node: MemTable, ctx: Arc<StatementContext>, eval: &EvalContext) -> Result<SystemScan> {
        // The deferred warnings of a subquery's result are raised only once, so they must not be raised here.
        let params = if eval.state.has_deferred() { ctx.eval.params.clone() } else { eval.params.clone() };
        let eval = EvalContext { params, ..eval.for_folding() };
        let filter = name_filter(&node, &eval);
        let access = ctx.environment.security_context();
        let (databases, tables) = match Scope::of(filter.system) {
            Scope::Other => (Vec::new(), Vec::new()),
            Scope::Databases => (filter.databases(&ctx.schema)?, Vec::new()),
            Scope::VisibleTables => (Vec::new(), filter.tables(&ctx.schema, Some(&*access))?),
            Scope::AllTables => (Vec::new(), filter.tables(&ctx.schema, None)?),
        };
        let reservation = ctx.memory.reserve();
        Ok(SystemScan {
            node,
            ctx,
            eval,
            databases,
            tables,
            position: 0,
            io_counts: OnceCell::new(),
            reservation,
        })
    }

    /// Returns the plan node.
    pub fn node(&self) -> &MemTable {
        &self.node
    }

    /// Returns whether another batch follows the last one.
    pub fn has_more(&self) -> bool {
        self.position < self.tables.len()
    }

    /// Returns the next rows that may satisfy the conditions, with all columns in definition order. Expensive
    /// values are computed only for the columns that the node reads.
    ///
    /// # Errors
    ///
    /// Fails if a privilege is missing or reading storage fails.
    pub async fn next_batch(&mut self) -> Result<RecordBatch> {
        let start = self.position;
        let mut chunk_bytes = 0;
        while self.has_more() && self.position - start < CHUNK_TABLES && chunk_bytes < CHUNK_BYTES {
            chunk_bytes += self.tables[self.position].1.definition_bytes();
            self.position += 1;
        }
        self.reservation.force_resize(0);
        let request = self.request(&self.tables[start..self.position])?;
        let mut rows = super::rows(&self.node.access.db, &request).await?;
        super::encode_texts(request.system, &mut rows);
        let types: Vec<(&str, &FieldType)> =
            request.system.columns.iter().map(|column| (column.name.as_str(), &column.ty)).collect();
        let text_bytes: usize = rows.iter().flatten().filter_map(Datum::as_bytes).map(<[u8]>::len).sum();
        let charged_bytes = text_bytes.saturating_sub(CHUNK_BYTES);
        let mut reservation = self.ctx.memory.reserve();
        // The rows and their batch exist together for a moment.
        reservation.grow(2 * charged_bytes)?;
        let batch = super::batch(&types, &rows)?;
        reservation.force_resize(charged_bytes);
        self.reservation = reservation;
        Ok(batch)
    }

    fn request<'a>(&'a self, chunk: &'a [TableEntry]) -> Result<TableRequest<'a>> {
        let filter = name_filter(&self.node, &self.eval);
        let mut tables: Vec<&TableEntry> = chunk.iter().collect();
        if Scope::of(filter.system) == Scope::VisibleTables {
            let access = self.ctx.environment.security_context();
            tables.retain(|(database, table)| access.can_see_table(&database.name, &table.name));
            filter.retain_tables(&mut tables)?;
        }
        Ok(TableRequest {
            ctx: &self.ctx,
            system: filter.system,
            databases: &self.databases,
            io_counts: &self.io_counts,
            digests: filter.digests(),
            tables: tables.into_iter().map(|(database, table)| (&**database, &**table)).collect(),
            offsets: filter.offsets,
        })
    }
}

/// Returns the visible tables whose rows in a SHOW result with these `columns` may satisfy the conditions,
/// which refer to the columns by position. They are in the order of their lowercase names.
///
/// # Errors
///
/// Fails if a batch of names cannot be built.
pub fn select_tables(
    columns: &[(String, FieldType)],
    conditions: &[Expr],
    ctx: &StatementContext,
) -> Result<Vec<TableEntry>> {
    let mut system = TableInfo::new(TableId(0), String::new(), TableKind::System, Collation::DEFAULT);
    for (name, ty) in columns {
        system.columns.push(ColumnInfo::new(ColumnId(0), name.clone(), ty.clone()));
    }
    let offsets: Vec<usize> = (0..columns.len()).collect();
    let eval = EvalContext { params: ctx.eval.params.clone(), ..ctx.eval.for_folding() };
    let filter = NameFilter { system: &system, offsets: &offsets, conditions, eval: &eval };
    let access = ctx.environment.security_context();
    let mut selected = Vec::new();
    for chunk in filter.tables(&ctx.schema, Some(&*access))?.chunks(CHUNK_TABLES) {
        let mut tables: Vec<&TableEntry> = chunk.iter().collect();
        tables.retain(|(database, table)| access.can_see_table(&database.name, &table.name));
        filter.retain_tables(&mut tables)?;
        selected.extend(tables.into_iter().cloned());
    }
    Ok(selected)
}

fn name_filter<'a>(node: &'a MemTable, eval: &'a EvalContext) -> NameFilter<'a> {
    NameFilter { system: &node.access.table, offsets: &node.access.offsets, conditions: &node.filter, eval }
}

/// The columns and objects for which one batch of a system table is needed.
pub struct TableRequest<'a> {
    pub ctx: &'a StatementContext,
    /// The system table.
    pub system: &'a TableInfo,
    /// The databases to produce rows for, whether or not they are visible.
    pub databases: &'a [Arc<DatabaseInfo>],
    /// The I/O counts of all servers, which a scan fetches once.
    pub io_counts: &'a OnceCell<IoCounts>,
    /// The digests of the statements to produce rows for, or `None` for all.
    digests: Option<Vec<String>>,
    tables: Vec<(&'a DatabaseInfo, &'a TableInfo)>,
    offsets: &'a [usize],
}

impl<'a> TableRequest<'a> {
    /// Returns the tables to produce rows for, with their databases.
    pub fn tables(&self) -> impl Iterator<Item = (&'a DatabaseInfo, &'a TableInfo)> {
        self.tables.iter().copied()
    }

    /// Returns whether the query may need the rows of the statements with a digest.
    pub fn wants_digest(&self, digest: Option<&[u8; 32]>) -> bool {
        let Some(wanted) = &self.digests else { return true };
        digest
            .map(hex::encode)
            .is_some_and(|digest| wanted.iter().any(|other| other.eq_ignore_ascii_case(&digest)))
    }

    /// Returns whether the query reads a column.
    pub fn reads(&self, column: &str) -> bool {
        self.offsets.iter().any(|offset| self.system.columns[*offset].name == column)
    }
}
