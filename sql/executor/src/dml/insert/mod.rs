//! INSERT, including IGNORE and ON DUPLICATE KEY UPDATE. REPLACE and LOAD DATA share its row construction.

mod auto_increment;
mod bulk_load;

use std::collections::VecDeque;

use rutile_base::cpu;
use rutile_base::future::boxed;
use rutile_catalog::auto_id;
use rutile_error::{Error, Result};
use rutile_expr::convert::assignment::implicit_default;
use rutile_expr::{EvalContext, Expr, ValueCharge};
use rutile_parser::ast::TriggerEvent;
use rutile_planner::plan::dml::InsertView;
use rutile_planner::plan::{InsertPlan, InsertSource, InsertValue, PhysicalPlan};
use rutile_schema::model::{ColumnDefault, ColumnInfo, HandleKind, IndexInfo, TableInfo};
use rutile_schema::table::constraint::{ColumnSlot, RowContext};
use rutile_schema::table::{Handle, Row, constraint, index};
use rutile_types::{Datum, FieldType};

use self::auto_increment::IdGenerator;
use self::bulk_load::BulkLoadState;

use super::insert;
use super::source::{CHUNK_BYTES, CHUNK_ROWS, RowSource};
use crate::context::StatementContext;
use crate::dml;
use crate::dml::triggers;
use crate::operator::ExecContext;
use crate::writer::cascade::RowChange;
use crate::writer::{KeyMode, TableWriter, UniqueConflict, is_unchanged};

/// Runs an INSERT, REPLACE or LOAD DATA and records the outcome in the statement's effects.
///
/// # Errors
///
/// Fails if a value does not fit its column, a constraint is violated (such as `DupEntry`), or a read or
/// write fails.
pub async fn execute(plan: &InsertPlan, ctx: &ExecContext) -> Result<()> {
    let eval = constraint::dml_context(&ctx.eval, plan.ignore);
    let own_rows = ctx.statement.inserted_rows.lock().take();
    let rows = match &plan.source {
        InsertSource::Values(rows) => own_rows.as_deref().unwrap_or(rows),
        InsertSource::File(_) | InsertSource::Query(_) => &[],
    };
    let mut inserter = Inserter::new(plan, rows, ctx, &eval).await?;
    match &plan.source {
        InsertSource::File(file) => {
            // The OK packet of LOAD DATA has no insert ID.
            return Box::pin(super::load_data::load(plan, file, inserter, &ctx.statement)).await;
        }
        InsertSource::Values(_) => {
            for values in rows {
                let new = inserter.row_from_values(values, rows.len() == 1).await?;
                inserter.add(new).await?;
            }
            inserter.finish().await?;
            if rows.len() > 1 {
                inserter.set_info();
            }
        }
        InsertSource::Query(query) => {
            Box::pin(inserter.add_query(query)).await?;
            inserter.finish().await?;
            inserter.set_info();
        }
    }
    ctx.statement.effects.set_insert_id(inserter.insert_id());
    if plan.view.as_ref().is_some_and(|view| !view.has_auto_increment) {
        ctx.statement.effects.discard_generated_id();
    }
    Ok(())
}

/// Returns whether a query reads the table that is inserted into. MySQL then reads all rows first.
fn reads_target(plan: &InsertPlan, query: &PhysicalPlan) -> bool {
    query.access().is_some_and(|access| access.table.id == plan.table.id && access.as_of.is_none())
        || query.inputs().into_iter().any(|input| reads_target(plan, input))
}

/// A complete row that is ready to be written.
pub(crate) struct NewRow {
    pub row: Row,
    pub handle: Handle,
    /// The value that was taken from the table's counter, if any.
    pub generated: Option<u64>,
    /// The source query's columns, for ON DUPLICATE KEY UPDATE.
    source: Row,
}

/// Counters for the info string of the OK packet.
#[derive(Clone, Copy, Default)]
pub(crate) struct InsertCounts {
    pub records: u64,
    pub inserted: u64,
    pub deleted: u64,
    pub updated: u64,
}

pub(crate) struct Inserter<'a> {
    plan: &'a InsertPlan,
    pub exec: &'a ExecContext,
    ctx: &'a StatementContext,
    pub eval: &'a EvalContext,
    pub writer: TableWriter<'a>,
    /// For each column, whether the statement names it.
    is_named: Vec<bool>,
    /// Defaults of columns that the statement does not name, computed once.
    defaults: Vec<Option<Datum>>,
    /// The values that expressions see for columns that are not assigned yet; empty if no expression reads a
    /// column.
    unassigned: Row,
    /// The columns of the current row that have neither a value nor a default, but that a trigger may still
    /// assign.
    without_default: Vec<usize>,
    pub counts: InsertCounts,
    row_number: usize,
    /// Whether the source is a VALUES list of several rows.
    has_several_rows: bool,
    load: BulkLoadState,
    /// `None` if the table has no AUTO_INCREMENT column.
    ids: Option<IdGenerator<'a>>,
    /// The AUTO_INCREMENT value of the last processed row. A negative value is in two's complement.
    last_row_id: u64,
    /// The rows of the next chunk, and their approximate size.
    pending: Vec<NewRow>,
    pending_bytes: usize,
}

/// Returns the columns' defaults if a VALUES expression reads columns. A missing default is not an error
/// here.
fn unassigned(plan: &InsertPlan, rows: &[Vec<InsertValue>], eval: &EvalContext) -> Row {
    let reads = |value: &InsertValue| match value {
        InsertValue::Expr(Expr::Literal { .. } | Expr::Param { .. }) | InsertValue::Default => false,
        InsertValue::Expr(expr) => !expr.columns().is_empty(),
    };
    if !rows.iter().flatten().any(reads) {
        return Row::new();
    }
    let default = |column: &ColumnInfo| match &column.default {
        _ if column.generated.is_some() && !column.ty.not_null => Datum::Null,
        ColumnDefault::None => implicit_default(&column.ty),
        _ => constraint::default_value(eval, column).unwrap_or_default(),
    };
    plan.table.columns.iter().map(default).collect()
}

impl<'a> Inserter<'a> {
    /// Creates an inserter. `rows` is empty unless the source is a VALUES list.
    async fn new(
        plan: &'a InsertPlan,
        rows: &[Vec<InsertValue>],
        exec: &'a ExecContext,
        eval: &'a EvalContext,
    ) -> Result<Self> {
        let ctx = &exec.statement;
        if matches!(plan.source, InsertSource::Values(_)) && plan.table.auto_column().is_some() {
            // The timestamp is then requested together with the AUTO_INCREMENT values.
            ctx.txn.begin_lazily().await?;
        }
        let writer =
            TableWriter::new(ctx, eval, &plan.table).await?.with_partitions(plan.partitions.as_deref());
        let defaults = vec![None; plan.table.columns.len()];
        let mut is_named = vec![false; plan.table.columns.len()];
        for offset in &plan.columns {
            is_named[*offset] = true;
        }
        Ok(Inserter {
            plan,
            exec,
            ctx,
            eval,
            writer,
            is_named,
            defaults,
            unassigned: unassigned(plan, rows, eval),
            without_default: Vec::new(),
            counts: InsertCounts::default(),
            row_number: 0,
            load: BulkLoadState::for_plan(plan),
            ids: IdGenerator::new(&plan.table, rows.len(), ctx),
            has_several_rows: rows.len() > 1,
            last_row_id: 0,
            pending: Vec::with_capacity(rows.len().min(CHUNK_ROWS)),
            pending_bytes: 0,
        })
    }

    pub(crate) fn table(&self) -> &'a TableInfo {
        &self.plan.table
    }

    /// Sets the info string of the OK packet, for example `Records: 3  Duplicates: 0  Warnings: 0`.
    pub(crate) fn set_info(&self) {
        let InsertCounts { records, inserted, deleted, updated } = self.counts;
        let duplicates = if self.plan.ignore { records - inserted } else { deleted + updated };
        let warnings = self.eval.warnings.count();
        self.ctx.effects.set_info(&[
            ("Records", records),
            ("Duplicates", duplicates),
            ("Warnings", warnings),
        ]);
    }

    /// Returns the insert ID of the OK packet: the first generated value that was inserted, or else the
    /// argument of `LAST_INSERT_ID(expr)`, or else the value of the last row, provided that any row was
    /// written.
    fn insert_id(&self) -> u64 {
        let has_written = self.counts.inserted + self.counts.updated > 0;
        match self.ctx.effects.generated_id() {
            0 => self.eval.assigned_insert_id().unwrap_or(if has_written { self.last_row_id } else { 0 }),
            id => id,
        }
    }

    /// Records the AUTO_INCREMENT value of the row that is being processed.
    fn track_row_id(&mut self, row: &[Datum]) {
        if let Some(ids) = &self.ids {
            self.last_row_id = auto_id::to_number(&row[ids.offset]).unwrap_or(0) as u64;
        }
    }

    /// Builds the row for one VALUES list.
    async fn row_from_values(&mut self, values: &[InsertValue], single: bool) -> Result<NewRow> {
        self.row_number += 1;
        let mut row = self.default_row()?;
        let mut deferred = Vec::new();
        let mut charge = ValueCharge::default();
        for (offset, value) in self.plan.columns.iter().zip(values) {
            let slot = ColumnSlot {
                table: &self.table().name,
                column: &self.table().columns[*offset],
                row: self.row_number,
            };
            let InsertValue::Expr(expr) = value else {
                if self.has_default_expr(*offset) {
                    deferred.push(*offset);
                    continue;
                }
                row[*offset] = self.initial_value(*offset)?;
                continue;
            };
            let value = match expr {
                Expr::Literal { value, .. } => value.clone(),
                _ => self.exec.eval_row(self.eval, expr, &row).await?,
            };
            charge.add(&value, &self.eval.memory)?;
            row[*offset] = self.convert_value(value, expr.field_type(), slot, single)?;
        }
        self.compute_defaults(&mut row, &deferred, single)?;
        self.complete_row(row, single, Vec::new()).await
    }

    /// Returns whether the column's default is an expression.
    fn has_default_expr(&self, offset: usize) -> bool {
        self.plan.defaults.iter().any(|(other, _)| *other == offset)
    }

    /// Evaluates, in table order, the expression defaults of the columns that the statement omits or that are
    /// in `deferred`.
    fn compute_defaults(&self, row: &mut Row, deferred: &[usize], single: bool) -> Result<()> {
        let mut charge = ValueCharge::default();
        for (offset, expr) in &self.plan.defaults {
            if self.is_named[*offset] && !deferred.contains(offset) {
                continue;
            }
            let slot = ColumnSlot {
                table: &self.table().name,
                column: &self.table().columns[*offset],
                row: self.row_number,
            };
            let value = dml::eval_row_expr(self.eval, expr, row)?;
            charge.add(&value, &self.eval.memory)?;
            row[*offset] = self.convert_value(value, expr.field_type(), slot, single)?;
        }
        Ok(())
    }

    /// Gives omitted columns without a default their type's implicit default, as LOAD DATA requires.
    pub(crate) fn supply_defaults(&mut self) {
        for (column, default) in self.plan.table.columns.iter().zip(&mut self.defaults) {
            if column.default == ColumnDefault::None && column.state.is_public() {
                *default = Some(implicit_default(&column.ty));
            }
        }
    }

    /// Builds the row for one line of LOAD DATA. The values already have their columns' types.
    pub(crate) async fn row_from_line(&mut self, values: Row) -> Result<NewRow> {
        self.row_number += 1;
        let mut row = self.default_row()?;
        for (offset, value) in self.plan.columns.iter().zip(values) {
            row[*offset] = value;
        }
        self.compute_defaults(&mut row, &[], false)?;
        self.complete_row(row, false, Vec::new()).await
    }

    /// Builds the row for one row of the source query.
    pub(crate) async fn row_from_source(&mut self, mut source: Row, types: &[FieldType]) -> Result<NewRow> {
        self.row_number += 1;
        let mut row = self.default_row()?;
        let keeps_source = !self.plan.on_duplicate.is_empty();
        for ((offset, value), ty) in self.plan.columns.iter().zip(&mut source).zip(types) {
            let slot = ColumnSlot {
                table: &self.table().name,
                column: &self.table().columns[*offset],
                row: self.row_number,
            };
            let value = if keeps_source { value.clone() } else { std::mem::take(value) };
            row[*offset] = self.convert_value(value, ty, slot, false)?;
        }
        self.compute_defaults(&mut row, &[], false)?;
        let source = if keeps_source { source } else { Vec::new() };
        self.complete_row(row, false, source).await
    }

    /// Converts a value for its column. NULL for the AUTO_INCREMENT column requests a generated value, and a
    /// BEFORE INSERT trigger may still replace any NULL.
    pub(crate) fn convert_value(
        &self,
        value: Datum,
        from: &FieldType,
        slot: ColumnSlot<'_>,
        single: bool,
    ) -> Result<Datum> {
        if value.is_null()
            && !constraint::null_means_now(self.eval, slot.column)
            && (slot.column.auto_increment || triggers::exist_before(self.table(), TriggerEvent::Insert))
        {
            return Ok(Datum::Null);
        }
        let value = constraint::convert(self.eval, value, from, slot)?;
        constraint::check_null(self.eval, value, slot, single, self.plan.ignore)
    }

    /// Returns a row of defaults. Columns that the statement names hold a placeholder until they are
    /// assigned.
    pub(crate) fn default_row(&mut self) -> Result<Row> {
        self.without_default.clear();
        let mut row = Vec::with_capacity(self.table().columns.len());
        for offset in 0..self.table().columns.len() {
            let named = self.is_named[offset];
            let is_auto_increment = self.table().columns[offset].auto_increment;
            row.push(if is_auto_increment || self.has_default_expr(offset) {
                Datum::Null
            } else if named {
                self.unassigned.get(offset).cloned().unwrap_or_default()
            } else {
                self.initial_value(offset)?
            });
        }
        Ok(row)
    }

    /// Returns a column's default for a new row. A missing default is not an error while a trigger may assign
    /// the column.
    fn initial_value(&mut self, offset: usize) -> Result<Datum> {
        let column = &self.table().columns[offset];
        let awaits_trigger = triggers::exist_before(self.table(), TriggerEvent::Insert)
            && column.default == ColumnDefault::None
            && column.state.is_public()
            && !column.auto_increment
            && column.generated.is_none();
        if !awaits_trigger {
            return self.column_default(offset);
        }
        self.without_default.push(offset);
        Ok(implicit_default(&column.ty))
    }

    /// Fires the BEFORE INSERT triggers, and then applies the postponed default and NOT NULL checks.
    async fn before_insert(&mut self, row: &mut Row, single: bool) -> Result<()> {
        let table = self.table();
        // The triggers see a value that is yet to be generated as zero.
        let generated = table.auto_column().filter(|(offset, _)| row[*offset].is_null());
        if let Some((offset, column)) = generated {
            row[offset] = implicit_default(&column.ty);
        }
        let assigned = triggers::before(self.ctx, table, TriggerEvent::Insert, &[], row).await?;
        if let Some((offset, _)) = generated.filter(|(offset, _)| !assigned.contains(offset)) {
            row[offset] = Datum::Null;
        }
        for (offset, column) in table.columns.iter().enumerate() {
            if self.without_default.contains(&offset) && !assigned.contains(&offset) {
                row[offset] = self.column_default(offset)?;
            } else if row[offset].is_null()
                && !column.auto_increment
                && column.generated.is_none()
                && column.state.is_public()
            {
                let slot = ColumnSlot { table: &table.name, column, row: self.row_number };
                row[offset] = constraint::check_null(self.eval, Datum::Null, slot, single, self.plan.ignore)?;
            }
        }
        Ok(())
    }

    fn column_default(&mut self, offset: usize) -> Result<Datum> {
        let column = &self.table().columns[offset];
        if column.auto_increment || column.generated.is_some() {
            // These are computed in `finish`.
            return Ok(Datum::Null);
        }
        if let Some(value) = &self.defaults[offset] {
            return Ok(value.clone());
        }
        let value = if column.state.is_public() {
            match (&column.default, &self.plan.view) {
                (ColumnDefault::None, Some(view)) if !self.is_named[offset] => {
                    self.no_default(view, column)?
                }
                _ => constraint::default_value(self.eval, column)?,
            }
        } else if column.has_constant_default() {
            // Transactions that still see a column which is being dropped find the value that they expect.
            constraint::default_value(self.eval, column)?
        } else {
            constraint::origin_default(self.eval, column)?
        };
        self.defaults[offset] = Some(value.clone());
        Ok(value)
    }

    /// Returns the value of an omitted column without a default when inserting through a view.
    fn no_default(&self, view: &InsertView, column: &ColumnInfo) -> Result<Datum> {
        self.eval.bad_value(Error::ViewColumnWithoutDefault { view: view.name.clone() })?;
        Ok(implicit_default(&column.ty))
    }

    /// Returns whether a row satisfies the view's check option. Under IGNORE, a violating row is skipped with
    /// a warning.
    async fn check_view(&self, row: &[Datum]) -> Result<bool> {
        let Some(view) = &self.plan.view else { return Ok(true) };
        dml::check_view_conditions(self.exec, self.eval, &view.checks, &view.name, row, self.plan.ignore)
            .await
    }

    /// Computes the row's AUTO_INCREMENT value, generated columns and handle.
    async fn complete_row(&mut self, mut row: Row, single: bool, source: Row) -> Result<NewRow> {
        let table = self.table();
        if triggers::exist_before(table, TriggerEvent::Insert) {
            Box::pin(self.before_insert(&mut row, single)).await?;
        }
        let generated = match &mut self.ids {
            Some(ids) => ids.assign(&mut row).await?,
            None => None,
        };
        let row_ctx = RowContext { number: self.row_number, single_row: single, ignore: self.plan.ignore };
        constraint::generate(self.eval, table, self.ctx.generated_columns(table.id), &mut row, row_ctx)?;
        let handle = match table.handle {
            HandleKind::Hidden => Handle::from_i64(auto_id::next_row_id(&self.ctx.client, table.id).await?),
            HandleKind::Int { .. } | HandleKind::Common => index::handle_of_row(table, &row)?
                .ok_or_else(|| Error::internal("a row has no primary key"))?,
        };
        Ok(NewRow { row, handle, generated, source })
    }

    /// Writes the rows of a query. Each chunk is written before the query locks the next.
    async fn add_query(&mut self, query: &PhysicalPlan) -> Result<()> {
        let types: Vec<FieldType> = query.schema.columns.iter().map(|column| column.ty.clone()).collect();
        let mut source = RowSource::open(query, reads_target(self.plan, query), self.exec)?;
        loop {
            let rows = source.next().await?;
            self.writer.set_lock_wait(source.lock_wait());
            if rows.is_empty() {
                return Ok(());
            }
            let counts = self.counts;
            let row_number = self.row_number;
            let mut generated = Vec::new();
            let result = self.write_source_rows(rows, &types, &mut generated).await;
            if result.is_err() && matches!(self.load, BulkLoadState::Active(_)) {
                // The rows of a bulk load cannot be undone.
                return result;
            }
            if source.finish_chunk(result).await? {
                continue;
            }
            self.counts = counts;
            self.row_number = row_number;
            self.pending_bytes = 0;
            self.pending.clear();
            if let Some(ids) = &mut self.ids {
                generated.into_iter().for_each(|id| ids.release(id));
            }
        }
    }

    /// Writes rows of the source query, and appends their generated AUTO_INCREMENT values to `generated`.
    async fn write_source_rows(
        &mut self,
        rows: Vec<Row>,
        types: &[FieldType],
        generated: &mut Vec<u64>,
    ) -> Result<()> {
        for row in rows {
            let new = self.row_from_source(row, types).await?;
            generated.extend(new.generated);
            self.add(new).await?;
        }
        self.write_pending().await
    }

    /// Adds a row to the current chunk, and writes the chunk if it is full.
    pub(crate) async fn add(&mut self, new: NewRow) -> Result<()> {
        self.pending_bytes += dml::row_bytes(&new.row) + dml::row_bytes(&new.source);
        self.pending.push(new);
        let is_full = self.pending.len() >= CHUNK_ROWS || self.pending_bytes >= CHUNK_BYTES;
        // Triggers and stored functions must see all earlier rows of the statement.
        if self.ctx.programs.is_none() && !is_full {
            return Ok(());
        }
        // A file or a list of values passes through no operator, which would have a yield point.
        if is_full || (self.counts.records + 1).is_multiple_of(CHUNK_ROWS as u64) {
            cpu::yield_turn().await;
        }
        self.ctx.check_cancelled()?;
        Box::pin(self.write_pending()).await
    }

    /// Writes the remaining rows. It must be called after the last [`Inserter::add`].
    pub(crate) async fn finish(&mut self) -> Result<()> {
        self.write_pending().await?;
        self.finish_load().await
    }

    async fn write_pending(&mut self) -> Result<()> {
        let new_rows = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;
        if new_rows.is_empty() {
            return Ok(());
        }
        if self.plan.table.is_unpublished {
            self.begin_load().await?;
        }
        if let BulkLoadState::Active(_) = self.load {
            Box::pin(self.load_rows(new_rows)).await?;
        } else {
            self.write_in_transaction(new_rows).await?;
            self.begin_load().await?;
        }
        match &mut self.ids {
            Some(ids) => ids.advance_counter().await,
            None => Ok(()),
        }
    }

    async fn write_in_transaction(&mut self, mut new_rows: Vec<NewRow>) -> Result<()> {
        self.ctx.spill_writes().await?;
        self.writer.references.begin_chunk();
        if self.plan.ignore {
            for new in std::mem::take(&mut new_rows) {
                if dml::ignore_violation(self.eval, self.writer.check_partition(&new.row))? {
                    new_rows.push(new)
                } else {
                    self.counts.records += 1;
                }
            }
        }
        // The counter is raised before the commit, and a row that is rejected then must not have exhausted
        // it.
        if let Some(ids) = &self.ids
            && ids.would_skip_values(
                new_rows.iter().filter(|new| new.generated.is_none()).map(|new| &new.row[..]),
            )
        {
            self.writer.disable_lazy_check();
        }
        let written = self.write_rows(new_rows.into()).await;
        self.writer.finish_with(written).await
    }

    /// Returns the lock that the statement takes on a duplicate.
    fn key_mode(&self) -> KeyMode {
        if self.plan.replace || !self.plan.on_duplicate.is_empty() {
            KeyMode::Overwrite
        } else {
            KeyMode::Insert
        }
    }

    async fn write_rows(&mut self, mut rows: VecDeque<NewRow>) -> Result<()> {
        let mode = self.key_mode();
        let handles_duplicates = self.plan.ignore || mode == KeyMode::Overwrite;
        if handles_duplicates {
            self.writer.disable_lazy_check();
        }
        if mode == KeyMode::Overwrite {
            self.writer.lock_duplicates_exclusively();
        }
        loop {
            if self.writer.needs_prefetch() && !rows.is_empty() {
                let next: Vec<(&Row, &Handle)> = rows.iter().map(|new| (&new.row, &new.handle)).collect();
                boxed(|| self.writer.prefetch(&next, mode)).await?;
            }
            let Some(mut new) = rows.pop_front() else { return Ok(()) };
            self.counts.records += 1;
            if handles_duplicates {
                self.reassign_id(&mut new)?;
            }
            self.track_row_id(&new.row);
            let inserted_before = self.counts.inserted;
            let conflict = self.write_row(&new).await?;
            if self.counts.inserted == inserted_before {
                self.release_id(&new, conflict);
            } else if !self.table().triggers.is_empty() {
                Box::pin(triggers::after(self.ctx, self.table(), TriggerEvent::Insert, &[], &new.row))
                    .await?;
            }
        }
    }

    /// Passes the generated value of a row that was not inserted on to the next row, unless that value itself
    /// is the duplicate in the index `conflict`.
    fn release_id(&mut self, new: &NewRow, conflict: Option<&IndexInfo>) {
        let Some(ids) = &mut self.ids else { return };
        let Some(id) = new.generated else { return };
        if conflict.is_none_or(|index| index.columns[0].offset != ids.offset) {
            ids.release(id);
        }
    }

    /// Gives a row the generated value of an earlier row that was not inserted, if there is one.
    fn reassign_id(&mut self, new: &mut NewRow) -> Result<()> {
        let Some(ids) = &mut self.ids else { return Ok(()) };
        let Some(id) = new.generated else { return Ok(()) };
        let Some(id) = ids.reassign(&mut new.row, id)? else { return Ok(()) };
        new.generated = Some(id);
        new.handle = self.writer.updated_handle(&new.row, &new.handle)?;
        Ok(())
    }

    /// Inserts a row, or resolves its duplicate key as the statement requires. Returns the index in which a
    /// duplicate kept the row from being inserted.
    async fn write_row(&mut self, new: &NewRow) -> Result<Option<&'a IndexInfo>> {
        if !self.check_view(&new.row).await? {
            return Ok(None);
        }
        let mode = self.key_mode();
        if !self.plan.ignore && mode == KeyMode::Insert {
            return self.insert(new).await.map(|()| None);
        }
        // MySQL checks the parents of a row even if it turns out to be a duplicate.
        if self.writer.references.has_parents() {
            let checked = self.writer.check_new_row(&new.row).await;
            if !self.passed_check(checked)? {
                return Ok(None);
            }
        }
        if self.plan.replace {
            return Box::pin(insert::replace_row(self, new)).await.map(|()| None);
        }
        let Some(conflict) = self.writer.conflict(&new.row, &new.handle, mode).await? else {
            let savepoint = self.writer.txn.savepoint();
            let inserted = self.insert(new).await;
            if !self.passed_check(inserted)? {
                self.writer.undo_row(savepoint);
            }
            return Ok(None);
        };
        let index = conflict.index;
        if self.plan.on_duplicate.is_empty() {
            let duplicate = index::duplicate_entry_error(self.eval, self.table(), index, &new.row);
            dml::ignore_violation(self.eval, Err(duplicate))?;
        } else {
            Box::pin(self.update_existing(new, conflict)).await?;
        }
        Ok(Some(index))
    }

    /// Inserts a row that is not expected to be a duplicate.
    async fn insert(&mut self, new: &NewRow) -> Result<()> {
        self.writer.insert(&new.row, &new.handle).await?;
        self.count_inserted(new);
        Ok(())
    }

    fn count_inserted(&mut self, new: &NewRow) {
        self.counts.inserted += 1;
        self.ctx.effects.add_affected(1);
        match (&mut self.ids, new.generated) {
            (Some(ids), Some(id)) => self.ctx.effects.set_generated_id(ids.column_value(id)),
            (Some(ids), None) => ids.record_explicit(&new.row),
            (None, _) => {}
        }
    }

    /// Counts rows that were deleted or updated instead of inserted.
    pub(crate) fn add_affected(&self, rows: u64) {
        self.ctx.effects.add_affected(rows);
    }

    /// Returns whether ON DUPLICATE KEY UPDATE fails in any mode if it assigns NULL to this column, and the
    /// column is NOT NULL. As in MySQL, only a VALUES list of several rows and IGNORE store the implicit
    /// default instead.
    fn refuses_null_in_update(&self, column: &ColumnInfo) -> bool {
        let may_be_replaced =
            column.auto_increment || triggers::exist_before(self.table(), TriggerEvent::Update);
        !(self.has_several_rows || self.plan.ignore || may_be_replaced)
    }

    /// Applies ON DUPLICATE KEY UPDATE to the conflicting row. Counts 2 affected rows if it changes, and
    /// otherwise 0 (1 with `CLIENT_FOUND_ROWS`).
    async fn update_existing(&mut self, new: &NewRow, conflict: UniqueConflict<'a>) -> Result<()> {
        let table = self.table();
        let old = self.writer.conflicting_row(&conflict, &new.row).await?;
        let columns = table.columns.len();
        let mut input: Row = old.iter().chain(&new.row).chain(&new.source).cloned().collect();
        let mut charge = ValueCharge::default();
        for assignment in &self.plan.on_duplicate {
            let slot = ColumnSlot {
                table: &table.name,
                column: &table.columns[assignment.column],
                row: self.row_number,
            };
            if slot.column.generated.is_some() {
                continue;
            }
            input[assignment.column] = match &assignment.value {
                InsertValue::Default => self.column_default(assignment.column)?,
                InsertValue::Expr(expr) => {
                    let value = self.exec.eval_row(self.eval, expr, &input).await?;
                    charge.add(&value, &self.eval.memory)?;
                    if value.is_null() && self.refuses_null_in_update(slot.column) {
                        constraint::check_null(self.eval, Datum::Null, slot, true, false)?;
                    }
                    dml::convert_updated(
                        self.eval,
                        table,
                        (value, expr.field_type()),
                        slot,
                        self.plan.ignore,
                    )?
                }
            };
        }
        let mut changed = input;
        changed.truncate(columns);
        let row_ctx = RowContext::for_update(self.row_number, self.plan.ignore);
        let is_assigned = |offset| self.plan.on_duplicate.iter().any(|a| a.column == offset);
        let set_by_triggers =
            dml::before_update(self.ctx, self.eval, table, (&old, &mut changed), is_assigned, row_ctx)
                .await?;
        match self.plan.source {
            InsertSource::Values(_) => self.track_row_id(&changed),
            // MySQL does not report the value of a row that INSERT … SELECT updates.
            _ => self.last_row_id = 0,
        }
        if is_unchanged(&old, &changed) {
            self.add_affected(u64::from(self.ctx.settings.found_rows));
            return triggers::after(self.ctx, table, TriggerEvent::Update, &old, &old).await;
        }
        let assigned = |offset| set_by_triggers.contains(&offset) || is_assigned(offset);
        dml::fill_automatic_columns(self.ctx, self.eval, table, &mut changed, assigned, row_ctx)?;
        if !self.check_view(&changed).await? {
            return Ok(());
        }
        let new_handle = self.writer.updated_handle(&changed, &conflict.handle)?;
        let mut change =
            RowChange { old, old_handle: conflict.handle, new: changed, new_handle, stored_row: None };
        change.new_handle = self.writer.handle_after_update(&change).await?;
        self.writer.prefetch_changes(std::slice::from_ref(&change)).await?;
        let savepoint = self.writer.txn.savepoint();
        let mut result = self.writer.update(&change).await;
        if result.is_ok() {
            result = self.writer.apply_referential_actions().await;
        }
        if self.plan.ignore {
            if !dml::ignore_violation(self.eval, result)? {
                self.writer.undo_row(savepoint);
                return Ok(());
            }
        } else {
            result?;
        }
        self.counts.updated += 1;
        self.add_affected(2);
        triggers::after(self.ctx, table, TriggerEvent::Update, &change.old, &change.new).await
    }
}

/// Replaces one row. Each deleted row and the inserted row count as affected; replacing an identical row
/// counts once if MySQL would update it in place: the conflict is in the last unique key, and no foreign key
/// references the table.
pub(crate) async fn replace_row(inserter: &mut Inserter<'_>, new: &NewRow) -> Result<()> {
    while let Some(conflict) = inserter.writer.conflict(&new.row, &new.handle, KeyMode::Overwrite).await? {
        let generated = inserter
            .table()
            .auto_column()
            .is_some_and(|(offset, _)| new.generated.is_some() && conflict.index.columns[0].offset == offset);
        if generated {
            // An exhausted AUTO_INCREMENT counter must not replace an existing row.
            return Err(index::duplicate_entry_error(
                inserter.eval,
                inserter.table(),
                conflict.index,
                &new.row,
            ));
        }
        let old = inserter.writer.conflicting_row(&conflict, &new.row).await?;
        let ctx = inserter.ctx;
        let table = inserter.table();
        let last_unique = inserter.table().indexes.iter().rfind(|index| index.unique);
        let is_in_place = last_unique.is_some_and(|index| index.id == conflict.index.id)
            && !inserter.writer.has_children()
            && !table
                .triggers
                .iter()
                .any(|trigger| trigger.trigger().is_some_and(|on| on.event == TriggerEvent::Delete));
        if !is_in_place || !is_unchanged(&old, &new.row) {
            inserter.counts.deleted += 1;
            inserter.add_affected(1);
        }
        if is_in_place && conflict.handle != new.handle {
            // Another transaction may have inserted the primary key during a wait. MySQL's update then fails,
            // but only under READ COMMITTED, because otherwise a gap lock keeps that insert out.
            let duplicate = inserter.writer.lock_new_handle(&new.row, &new.handle).await?;
            if let Some(duplicate) = duplicate.filter(|_| !inserter.ctx.txn.locks_gaps()) {
                return Err(duplicate);
            }
        } else if is_in_place && inserter.table().indexes.iter().filter(|index| index.unique).count() == 1 {
            // The index entries that stay the same are neither locked nor written.
            let change = RowChange {
                old,
                old_handle: new.handle.clone(),
                new: new.row.clone(),
                new_handle: new.handle.clone(),
                stored_row: None,
            };
            inserter.writer.update(&change).await?;
            inserter.count_inserted(new);
            return Ok(());
        }
        triggers::before(ctx, table, TriggerEvent::Delete, &old, &mut []).await?;
        inserter.writer.delete_one(&old, &conflict.handle).await?;
        triggers::after(ctx, table, TriggerEvent::Delete, &old, &[]).await?;
    }
    inserter.insert(new).await
}
