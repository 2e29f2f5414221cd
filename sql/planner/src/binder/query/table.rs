//! Resolution of table names, and the scans of base tables.

use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_expr::{Coercibility, Expr};
use rutile_parser::ast;
use rutile_schema::model::{ColumnDefault, TableInfo, TableKind};

use super::locking::implicit_lock_on;
use crate::binder::Binder;
use crate::binder::default::bind_default;
use crate::binder::dml::view_targets::ViewTargets;
use crate::binder::generic::{Recorder, TableLookup};
use crate::binder::ids::IdAllocator;
use crate::binder::mode::{BindMode, ScanPurpose};
use crate::binder::view::ViewStack;
use crate::context::BindContext;
use crate::plan::logical::{AssumedFilters, LogicalScan, ROW_KEY_OFFSET, SessionColumn, row_key_type};
use crate::plan::privileges::needs_privileges;
use crate::plan::schema::{ColumnId, KeyFlags, OutputColumn, Schema};
use crate::plan::{AsOf, PlanProperties};

/// Resolves a table name to its database name and table; fails with error 1046, 1049 or 1146. Inside a
/// view, names never refer to temporary tables.
///
/// An account that has none of the privileges in `one_of` gets error 1142 at once, so that binding errors
/// reveal nothing about the table. This does not authorize the statement: `Plan::uses` lists what it needs.
pub(in crate::binder) fn resolve_table(
    ctx: BindContext<'_>,
    views: &ViewStack,
    recorder: &Recorder<'_>,
    name: &ast::ObjectName,
    one_of: &[Privileges],
) -> Result<(String, Arc<TableInfo>)> {
    let db = match &name.schema {
        Some(schema) => schema.as_str(),
        None => ctx.current_database()?,
    };
    let infoschema = ctx.schema;
    let stored = |name: &str| infoschema.name_case().stored(name);
    let in_view = views.in_view();
    let table = if in_view { infoschema.permanent(db, &name.name) } else { infoschema.table(db, &name.name) };
    let is_checked = !in_view && table.is_none_or(|table| needs_privileges(db, table));
    let one_of = if is_checked { one_of } else { &[] };
    if let Some(first) = one_of.first() {
        let access = ctx.environment.security_context();
        let table_name = stored(&name.name);
        let check = |required: &Privileges| access.check_table(*required, db, &table_name);
        if !one_of.iter().any(|required| check(required).is_ok()) {
            check(first)?;
        }
    }
    let entry = infoschema.database(db).ok_or_else(|| match name.schema {
        Some(_) => Error::BadDb { db: stored(db) },
        None => Error::NoSuchTable { db: stored(db), table: stored(&name.name) },
    })?;
    let table = table
        .filter(|table| !views.is_being_redefined(table.id))
        .ok_or_else(|| Error::NoSuchTable { db: stored(db), table: stored(&name.name) })?;
    recorder.record_lookup(|| TableLookup {
        db: db.to_owned(),
        name: name.name.clone(),
        is_in_view: in_view,
        privileges: one_of.to_vec(),
        resolved_db: entry.info.name.clone(),
        table: Arc::clone(table),
    });
    Ok((entry.info.name.clone(), Arc::clone(table)))
}

/// Creates a scan of all readable columns.
pub(super) fn scan_table(
    binder: &mut Binder<'_>,
    db: &str,
    table: &Arc<TableInfo>,
    alias: &str,
    as_of: Option<Arc<AsOf>>,
) -> LogicalScan {
    let offsets: Vec<usize> = table.read_columns().map(|(offset, _)| offset).collect();
    let columns: Vec<OutputColumn> =
        offsets.iter().map(|&offset| table_column(&mut binder.ids, db, table, alias, offset)).collect();
    let computed =
        indexed_generated_columns(binder.ctx, binder.mode, &mut binder.properties, table, &offsets, &columns);
    let may_write = binder.mode.purpose == ScanPurpose::Modify && as_of.is_none();
    let session_columns = session_columns(
        binder.ctx,
        binder.mode,
        &mut binder.properties,
        table,
        &offsets,
        &columns,
        may_write,
    );
    let reference = binder.uses.add(db, table);
    binder.uses.set_as_of(reference, as_of.clone());
    LogicalScan {
        computed,
        session_columns,
        db: db.to_owned(),
        alias: alias.to_owned(),
        table: Arc::clone(table),
        offsets,
        schema: Schema::new(columns),
        filters: Vec::new(),
        search: None,
        lock: if as_of.is_some() {
            None
        } else {
            implicit_lock_on(binder.mode, &mut binder.properties, table)
        },
        as_of,
        partitions: None,
        is_virtual: table.kind == TableKind::System,
        hints: Vec::new(),
        limit: None,
        join_method: None,
        stats: binder.ctx.statistics.table_statistics(table),
        assumed: AssumedFilters::AsEstimated,
        eval: Arc::clone(binder.ctx.eval),
        reference,
    }
}

/// Binds the expressions of indexed generated columns over the columns of a scan.
fn indexed_generated_columns(
    ctx: BindContext<'_>,
    mode: BindMode<'_>,
    properties: &mut PlanProperties,
    table: &TableInfo,
    offsets: &[usize],
    columns: &[OutputColumn],
) -> Vec<(ColumnId, Expr)> {
    let in_index = |offset: usize| {
        let mut usable = table.indexes.iter().filter(|index| index.state.is_public() && !index.invisible);
        usable.any(|index| index.columns.iter().any(|part| part.offset == offset))
    };
    let mut computed = Vec::new();
    for (offset, column) in offsets.iter().zip(columns) {
        if let Some(generated) = &table.columns[*offset].generated
            && in_index(*offset)
            // An expression that no longer binds is skipped; it must not fail the query.
            && let Ok(expr) = bind_default(ctx, mode, properties, &generated.expr, columns.iter().cloned())
        {
            computed.push((column.id, expr));
        }
    }
    computed
}

/// Binds the virtual columns that depend on the session over the columns of a scan.
fn session_columns(
    ctx: BindContext<'_>,
    mode: BindMode<'_>,
    properties: &mut PlanProperties,
    table: &TableInfo,
    offsets: &[usize],
    columns: &[OutputColumn],
    may_write: bool,
) -> Vec<SessionColumn> {
    let mut dependent: Vec<SessionColumn> = Vec::new();
    for (offset, column) in offsets.iter().zip(columns) {
        let info = &table.columns[*offset];
        let Some(generated) = info.generated.as_ref().filter(|_| info.is_virtual() && !info.hidden) else {
            continue;
        };
        let is_key =
            table.indexes.iter().any(|index| index.columns.iter().any(|part| part.offset == *offset))
                || crate::binder::bind_router(table, ctx)
                    .is_ok_and(|router| router.is_some_and(|router| router.offsets().contains(offset)));
        // A write needs the stored value to find the row's partition and index entries.
        if is_key && may_write {
            continue;
        }
        let Ok(mut expr) = bind_default(ctx, mode, properties, &generated.expr, columns.iter().cloned())
        else {
            continue;
        };
        for earlier in &dependent {
            crate::plan::exprs::substitute_column(&mut expr, earlier.id, &earlier.expr);
        }
        let expr = rutile_expr::registry::cast(expr, info.ty.clone());
        if crate::plan::exprs::depends_on_session(&expr) {
            dependent.push(SessionColumn { id: column.id, expr, is_key });
        }
    }
    dependent
}

/// Adds the row key and the non-public columns to a scan, so that it returns complete rows.
pub(in crate::binder) fn add_row_key(
    ids: &mut IdAllocator,
    view_targets: &mut ViewTargets,
    scan: &mut LogicalScan,
) {
    let table = Arc::clone(&scan.table);
    let mut columns = scan.schema.columns.clone();
    for offset in (0..table.columns.len()).filter(|offset| !table.columns[*offset].state.is_public()) {
        scan.offsets.insert(offset, offset);
        columns.insert(offset, table_column(ids, &scan.db, &table, &scan.alias, offset));
    }
    scan.offsets.push(ROW_KEY_OFFSET);
    let key = ids.new_column();
    view_targets.add_row_key(key);
    columns.push(OutputColumn::computed(key, "", row_key_type()));
    scan.schema = Schema::new(columns);
}

fn table_column(
    ids: &mut IdAllocator,
    db: &str,
    table: &TableInfo,
    alias: &str,
    offset: usize,
) -> OutputColumn {
    let column = &table.columns[offset];
    OutputColumn {
        id: ids.new_column(),
        name: column.label().to_owned(),
        table: alias.to_owned(),
        db: db.to_owned(),
        org_table: table.name.clone(),
        org_name: column.name.clone(),
        ty: column.ty.clone(),
        coercibility: Coercibility::Implicit,
        key: key_flags(table, offset),
        metadata: None,
    }
}

/// Returns a column's key flags for the wire protocol. MySQL sets the unique and multiple-key flags only on
/// the first column of an index.
fn key_flags(table: &TableInfo, offset: usize) -> KeyFlags {
    let column = &table.columns[offset];
    let mut flags = KeyFlags {
        auto_increment: column.auto_increment,
        no_default: column.ty.not_null && column.default == ColumnDefault::None && !column.auto_increment,
        on_update_now: column.on_update_now,
        ..KeyFlags::default()
    };
    for index in table.indexes.iter().filter(|index| index.state.is_public()) {
        if index.primary {
            flags.primary |= index.columns.iter().any(|c| c.offset == offset);
        } else if index.columns.first().is_some_and(|c| c.offset == offset) {
            flags.unique |= index.unique && index.columns.len() == 1;
            flags.multiple |= !index.unique || index.columns.len() > 1;
        }
    }
    flags
}
