//! Binding of INSERT and REPLACE.

use std::collections::HashSet;
use std::rc::Rc;

use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_parser::{NameCase, ast};
use rutile_schema::model::{ColumnDefault, TableInfo, TableKind};

use super::insert_view::bind_insert_view;
use crate::binder::default::{bind_default, defaults_over_row};
use crate::binder::query::table::resolve_table;
use crate::binder::scope::{Clause, Scope, ScopeChain, ScopeColumn, names_equal};
use crate::binder::uses::{ColumnRef, UseRecorder};
use crate::binder::{Binder, ExprScope};
use crate::context::BindContext;
use crate::plan::dml::{Assignment, InsertPlan, InsertSource, InsertTarget, InsertValue, TargetColumn};
use crate::plan::logical::LogicalPlan;
use crate::plan::schema::OutputColumn;

/// Upper bound on the column ids of two rows (the existing row and the new row).
const ROW_IDS_MAX: usize = 4096;

pub(in crate::binder) fn bind_insert(
    binder: &mut Binder<'_>,
    insert: &ast::Insert,
) -> Result<InsertPlan<LogicalPlan>> {
    let mut required = Privileges::INSERT;
    if insert.replace {
        required = required.or(Privileges::DELETE);
    }
    if !insert.on_duplicate.is_empty() {
        required = required.or(Privileges::UPDATE);
    }
    let column_list = insert.has_columns.then_some(&insert.columns[..]);
    let target = insert_target(binder, &insert.table, column_list, required, "INSERT")?;
    let columns = insert_columns(insert, &target)?;
    require_on_target(&mut binder.uses, &target, columns.iter().copied(), Privileges::INSERT);
    let source = match &insert.source {
        ast::InsertSource::Values(rows) => {
            InsertSource::Values(bind_values_rows(binder, rows, insert, &columns, &target)?)
        }
        ast::InsertSource::Query(query) => {
            let extra_columns =
                on_duplicate_source_columns(binder.ctx.schema.name_case(), insert, query, &target);
            let plan = if extra_columns.is_empty() {
                binder.bind_query(query, None)?
            } else {
                binder.bind_query(&with_extra_columns(query, &extra_columns), None)?
            };
            if plan.schema().len() != columns.len() + extra_columns.len() {
                return Err(Error::WrongValueCountOnRow { row: 1 });
            }
            for offset in &columns {
                reject_generated_value(&target.table, *offset)?;
            }
            let types = columns.iter().map(|offset| &target.table.columns[*offset].ty);
            binder.params.deriver().assign_selected(query, types);
            InsertSource::Query(Box::new(plan))
        }
    };
    let on_duplicate = bind_on_duplicate(binder, insert, &target, &columns, &source)?;
    let updated = on_duplicate.iter().map(|assignment| assignment.column);
    require_on_target(&mut binder.uses, &target, updated, Privileges::UPDATE);
    let InsertTarget { db, table, view, .. } = target;
    let defaults = defaults_over_row(binder.ctx, binder.mode, &mut binder.properties, &db, &table)?;
    let partitions = table.named_partitions(&insert.partitions)?;
    Ok(InsertPlan {
        db,
        table,
        defaults,
        columns,
        source,
        on_duplicate,
        ignore: insert.ignore,
        replace: insert.replace,
        partitions,
        view,
    })
}

/// Resolves the target of an insert: a table, or the base table of a view. For a table of n columns, the
/// column ids `0..n` are reserved for the existing row and `n..2n` for the new row, both by offset.
pub(super) fn insert_target(
    binder: &mut Binder<'_>,
    name: &ast::ObjectName,
    column_list: Option<&[String]>,
    required: Privileges,
    statement: &'static str,
) -> Result<InsertTarget<LogicalPlan>> {
    let (db, table) = resolve_table(binder.ctx, &binder.views, &binder.recorder, name, &[required])?;
    if table.kind == TableKind::System {
        return Err(binder.ctx.environment.security_context().denied_database(&db));
    }
    let target = if table.kind == TableKind::View {
        binder.ids.reserve_columns(ROW_IDS_MAX);
        bind_insert_view(binder, name, column_list, required, statement)?
    } else {
        binder.ids.reserve_columns(2 * table.columns.len());
        let reference = binder.uses.add(&db, &table);
        binder.uses.record_write(reference, required);
        InsertTarget::for_table(db, table, reference)
    };
    // Without a column list, or with an empty one, every column is inserted.
    if column_list.is_none_or(|listed| listed.is_empty() && statement == "INSERT") {
        binder.uses.set_wildcard(target.reference, Privileges::INSERT);
        require_on_target(&mut binder.uses, &target, target.default_columns(), Privileges::INSERT);
    }
    Ok(target)
}

fn bind_values_rows(
    binder: &mut Binder<'_>,
    rows: &[Vec<ast::Expr>],
    insert: &ast::Insert,
    columns: &[usize],
    target: &InsertTarget<LogicalPlan>,
) -> Result<Vec<Vec<InsertValue>>> {
    let db = &target.db;
    let table = &target.table;
    let chain = Rc::new(ScopeChain::new(target_scope(binder.ctx, &binder.uses, target)?, None));
    let mut names = ExprScope::new(&chain, Clause::FieldList);
    names.has_input = false;
    let ignored = ignored_columns(binder.ctx.eval, rows, columns, table);
    let mut bound = Vec::with_capacity(rows.len());
    for (i, row) in rows.iter().enumerate() {
        // `VALUES ()` is a row of defaults where no columns were listed.
        let all_default = row.is_empty() && !insert.has_columns;
        if row.len() != columns.len() && !all_default {
            return Err(Error::WrongValueCountOnRow { row: i + 1 });
        }
        let mut values = Vec::with_capacity(columns.len());
        for (value, offset) in row.iter().zip(columns) {
            if ignored.contains(offset) {
                values.push(InsertValue::Default);
                continue;
            }
            if !matches!(value, ast::Expr::Default(None)) {
                reject_generated_value(table, *offset)?;
            }
            binder.params.deriver().assign(value, &table.columns[*offset].ty);
            values.push(match (value, &table.columns[*offset].default) {
                (ast::Expr::Default(None), ColumnDefault::Expr(text)) => {
                    let row = row_columns(db, table, &table.name, 0);
                    InsertValue::Expr(bind_default(
                        binder.ctx,
                        binder.mode,
                        &mut binder.properties,
                        text,
                        row.into_iter().map(|(c, _)| c),
                    )?)
                }
                _ => bind_value(binder, value, &table.columns[*offset].ty, &mut names)?,
            });
        }
        values.resize(columns.len(), InsertValue::Default);
        bound.push(values);
    }
    Ok(bound)
}

/// Binds a value that is assigned to a column of type `column`.
pub(super) fn bind_value(
    binder: &mut Binder<'_>,
    value: &ast::Expr,
    column: &rutile_types::FieldType,
    names: &mut ExprScope<'_>,
) -> Result<InsertValue> {
    match value {
        ast::Expr::Default(None) => Ok(InsertValue::Default),
        expr => Ok(InsertValue::Expr(binder.bind_assigned(expr, column, names)?)),
    }
}

fn bind_on_duplicate(
    binder: &mut Binder<'_>,
    insert: &ast::Insert,
    target: &InsertTarget<LogicalPlan>,
    columns: &[usize],
    source: &InsertSource<LogicalPlan>,
) -> Result<Vec<Assignment>> {
    let db = &target.db;
    let table = &target.table;
    if insert.on_duplicate.is_empty() {
        return Ok(Vec::new());
    }
    let width = table.columns.len();
    let mut scope = target_scope(binder.ctx, &binder.uses, target)?;
    if let Some((alias, names)) = &insert.row_alias {
        if !names.is_empty() && names.len() != columns.len() {
            return Err(Error::DifferentColumnCounts);
        }
        let mut new_row = named_columns(target, alias, width);
        for (column, _) in &mut new_row {
            column.db.clear();
            let position = columns.iter().position(|offset| width + offset == column.id);
            if let Some(name) = position.and_then(|position| names.get(position)) {
                column.name.clone_from(name);
            }
        }
        scope.add_table(db, alias, new_row)?;
    }
    if let InsertSource::Query(plan) = source {
        let (listed, extra_columns) = plan.schema().columns.split_at(columns.len());
        let columns_in_scope = scope.columns.iter().map(|c| &c.column).chain(extra_columns);
        let names_in_scope: HashSet<String> =
            columns_in_scope.map(|column| column.name.to_lowercase()).collect();
        let listed = listed.iter().filter(|c| !names_in_scope.contains(&c.name.to_lowercase()));
        let to_scope_column = |column: &OutputColumn| ScopeColumn {
            column: column.clone(),
            visible: true,
            coalesced: false,
            position: 0,
            source: None,
        };
        scope.columns.extend(listed.chain(extra_columns).map(to_scope_column));
    }
    let chain = Rc::new(ScopeChain::new(scope, None));
    let mut names = ExprScope::new(&chain, Clause::FieldList);
    names.values_row = Some(width);
    names.has_input = false;
    let mut assignments = Vec::with_capacity(insert.on_duplicate.len());
    for assignment in &insert.on_duplicate {
        let name = &assignment.column;
        let is_target_column =
            name.table.as_ref().is_none_or(|alias| binder.ctx.schema.name_case().equal(alias, &target.name));
        let column = target
            .offset(&name.name)
            .filter(|_| is_target_column)
            .ok_or_else(|| Error::bad_field(name.to_string(), Clause::FieldList.name()))?;
        if !matches!(assignment.value, ast::Expr::Default(None)) {
            reject_generated_value(table, column)?;
        }
        binder.params.deriver().assign(&assignment.value, &table.columns[column].ty);
        let value = match (&assignment.value, &table.columns[column].default) {
            (ast::Expr::Default(None), ColumnDefault::Expr(text)) => {
                let row = row_columns(db, table, &table.name, 0);
                InsertValue::Expr(bind_default(
                    binder.ctx,
                    binder.mode,
                    &mut binder.properties,
                    text,
                    row.into_iter().map(|(c, _)| c),
                )?)
            }
            (value, _) => bind_value(binder, value, &table.columns[column].ty, &mut names)?,
        };
        assignments.push(Assignment { target: 0, column, value });
    }
    Ok(assignments)
}

/// Returns the offset of a target column in the table or view that the statement names.
fn named_offset(uses: &UseRecorder, target: &InsertTarget<LogicalPlan>, column: &TargetColumn) -> usize {
    let view = target.view.as_ref().map(|_| uses.table(target.reference));
    view.and_then(|view| view.column_offset(&column.name)).unwrap_or(column.offset)
}

/// Requires `privilege` on the target's columns at these offsets of the base table.
pub(super) fn require_on_target(
    uses: &mut UseRecorder,
    target: &InsertTarget<LogicalPlan>,
    offsets: impl Iterator<Item = usize>,
    privilege: Privileges,
) {
    let mut is_listed = vec![false; target.table.columns.len()];
    for offset in offsets {
        is_listed[offset] = true;
    }
    for column in target.columns.iter().filter(|column| is_listed[column.offset]) {
        let offset = named_offset(uses, target, column);
        uses.require_column(ColumnRef { reference: target.reference, offset }, privilege);
    }
}

/// Returns a scope with the target's columns, whose ids are their offsets in the base table.
pub(super) fn target_scope(
    ctx: BindContext<'_>,
    uses: &UseRecorder,
    target: &InsertTarget<LogicalPlan>,
) -> Result<Scope> {
    let mut scope = Scope::new(ctx.schema.name_case());
    scope.add_table(&target.db, &target.name, named_columns(target, &target.name, 0))?;
    let offsets = target.columns.iter().map(|column| named_offset(uses, target, column));
    uses.track(&mut scope, target.reference, offsets);
    Ok(scope)
}

/// Returns the generated columns whose supplied values are ignored, and raises a warning for each. This
/// applies only outside strict mode, so that dumps from MariaDB's mysqldump, which have values for all
/// columns, can be loaded.
fn ignored_columns(
    eval: &EvalContext,
    rows: &[Vec<ast::Expr>],
    columns: &[usize],
    table: &TableInfo,
) -> Vec<usize> {
    if eval.sql_mode.is_strict() {
        return Vec::new();
    }
    let has_explicit_value = |position: usize| {
        rows.iter()
            .any(|row| row.get(position).is_some_and(|value| !matches!(value, ast::Expr::Default(None))))
    };
    let mut ignored = Vec::new();
    for (position, offset) in columns.iter().enumerate() {
        if let Err(error) = reject_generated_value(table, *offset)
            && has_explicit_value(position)
        {
            eval.warn(&error);
            ignored.push(*offset);
        }
    }
    ignored
}

/// The public columns of a row of the table, with ids by offset from `first`.
pub(in crate::binder) fn row_columns(
    db: &str,
    table: &TableInfo,
    alias: &str,
    first: usize,
) -> Vec<(OutputColumn, bool)> {
    let columns = table.public_columns().map(|(offset, column)| {
        let mut output = OutputColumn::computed(first + offset, &column.name, column.ty.clone());
        output.table = alias.to_owned();
        output.db = db.to_owned();
        output.org_table = table.name.clone();
        output.org_name = column.name.clone();
        (output, true)
    });
    columns.collect()
}

/// Returns the target's columns under their names in the statement, with ids by offset from `first`.
fn named_columns(target: &InsertTarget<LogicalPlan>, alias: &str, first: usize) -> Vec<(OutputColumn, bool)> {
    let columns = target.columns.iter().map(|column| {
        let info = &target.table.columns[column.offset];
        let mut output = OutputColumn::computed(first + column.offset, &column.name, info.ty.clone());
        output.table = alias.to_owned();
        output.db = target.db.clone();
        output.org_table = target.table.name.clone();
        output.org_name = info.name.clone();
        (output, true)
    });
    columns.collect()
}

/// Fails if the column is generated, as generated columns accept only DEFAULT.
pub(crate) fn reject_generated_value(table: &TableInfo, offset: usize) -> Result<()> {
    let column = &table.columns[offset];
    match column.generated {
        Some(_) => Err(Error::ValueForGenerated { column: column.name.clone(), table: table.name.clone() }),
        None => Ok(()),
    }
}

/// Returns the columns of the source query's tables that ON DUPLICATE KEY UPDATE references. There are none
/// if the query uses GROUP BY, DISTINCT or a set operation.
fn on_duplicate_source_columns(
    case: NameCase,
    insert: &ast::Insert,
    query: &ast::Query,
    target: &InsertTarget<LogicalPlan>,
) -> Vec<ast::ColumnName> {
    let ast::SetExpr::Select(select) = &query.body else { return Vec::new() };
    if select.distinct || !select.group_by.is_empty() {
        return Vec::new();
    }
    let is_title = |name: &str| {
        select
            .items
            .iter()
            .any(|item| matches!(item, ast::SelectItem::Expr { title, .. } if names_equal(title, name)))
    };
    let is_source_column = |name: &&ast::ColumnName| match &name.table {
        Some(alias) => !case.equal(alias, &target.name),
        None => target.offset(&name.name).is_none() && !is_title(&name.name),
    };
    let mut columns: Vec<ast::ColumnName> = Vec::new();
    for name in insert
        .on_duplicate
        .iter()
        .flat_map(|assignment| assignment.value.column_names())
        .filter(is_source_column)
    {
        if !columns.contains(name) {
            columns.push(name.clone());
        }
    }
    columns
}

/// Returns `query` with `extra_columns` appended to its select list.
fn with_extra_columns(query: &ast::Query, extra_columns: &[ast::ColumnName]) -> ast::Query {
    let mut query = query.clone();
    if let ast::SetExpr::Select(select) = &mut query.body {
        let item = |name: &ast::ColumnName| ast::SelectItem::Expr {
            expr: ast::Expr::Column(name.clone()),
            alias: None,
            title: name.name.clone(),
        };
        select.items.extend(extra_columns.iter().map(item));
    }
    query
}

fn insert_columns(insert: &ast::Insert, target: &InsertTarget<LogicalPlan>) -> Result<Vec<usize>> {
    if !insert.has_columns {
        return Ok(target.default_columns().collect());
    }
    let mut columns: Vec<usize> = Vec::with_capacity(insert.columns.len());
    for name in &insert.columns {
        let offset =
            target.offset(name).ok_or_else(|| Error::bad_field(name.clone(), Clause::FieldList.name()))?;
        if columns.contains(&offset) {
            return Err(Error::FieldSpecifiedTwice { column: name.clone() });
        }
        columns.push(offset);
    }
    Ok(columns)
}
