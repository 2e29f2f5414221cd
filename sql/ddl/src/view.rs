//! CREATE VIEW, ALTER VIEW and DROP VIEW.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use rutile_types::Collation;

use rutile_auth::AccountName;
use rutile_base::checkpoint::checkpoint;
use rutile_catalog::service::{Catalog, now_ms};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{
    CreateView, DropTable, Expr, Ident, ObjectName, ObjectReference, Query, Select, SelectItem, SetExpr,
    Statement, TableFactor, TableRef, ViewAction, ViewAlgorithm,
};
use rutile_planner::binder;
use rutile_planner::binder::ViewQuery;
use rutile_planner::plan::schema::OutputColumn;
use rutile_schema::model::implied_locks::RowChanges;
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::{
    CatalogChange, ColumnDefault, ColumnId, ColumnInfo, Columns, DatabaseId, InfoSchema, NameHash,
    TableEntry, TableId, TableInfo, TableKey, TableKind, ViewInfo, folded_name,
};

use super::definition::{create_table, expression};
use super::drop::report_missing;
use super::{job, logging};
use crate::lookup::{access_denied, database_name, writable_database};

/// Returns whether this is a built-in view, which cannot be changed.
fn is_system_view(view: &TableInfo) -> bool {
    view.id.0 < 0 && view.kind == TableKind::View
}

/// Maximum length of a column name in characters.
const NAME_LENGTH_MAX: usize = 64;
/// Maximum number of columns in a view.
const COLUMNS_MAX: usize = 4096;

/// Executes CREATE [OR REPLACE] VIEW or ALTER VIEW.
///
/// # Errors
///
/// Fails if the name conflicts with an existing object, the view to alter is missing, or the query is invalid
/// in a view.
pub async fn create(create: &CreateView, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let database = database_name(&create.name, ctx)?;
    let name = &create.name.name;
    create_table::check_table_name(name)?;
    if ctx.schema.table(&database, name).is_some_and(|view| is_system_view(view)) {
        // A full dump contains the system views, so they are skipped with a note.
        ctx.eval.note(&access_denied(&database, ctx));
        return Ok(());
    }
    writable_database(&ctx.schema, &database, ctx)?;
    let old = ctx.schema.permanent(&database, name);
    if let Some(existing) = check_existing(old, create, &database)? {
        ctx.eval.note(&existing);
        return Ok(());
    }
    let definition = Arc::new(build(create, old.map(|old| old.id), ctx)?);
    check_replicable(&database, &definition, &ctx.schema)?;
    // Such a view works once the definers have their privileges, but a replica would refuse it and stop.
    if logging::is_enabled(&ctx.schema, ctx) {
        binder::check_view_sources(&database, &definition, ctx.bind_context(&[]))?;
    }
    let mut existed = None;
    catalog
        .change(|schema, ids| {
            let entry = writable_database(schema, &database, ctx)?;
            let old = schema.table(&database, name);
            existed = check_existing(old, create, &database)?;
            if existed.is_some() {
                return Ok(Vec::new());
            }
            let mut view = TableInfo::clone(&definition);
            view.id = old.map_or_else(|| TableId(ids.next_id()), |old| old.id);
            view.collation = entry.info.collation;
            let changes = vec![CatalogChange::PutTable(entry.info.id, Arc::new(view))];
            Ok(job::with_history(changes, "create view", (&database, name), schema, ctx, catalog))
        })
        .await?;
    if let Some(existed) = existed {
        ctx.eval.note(&existed);
    }
    Ok(())
}

/// Checks for a conflicting object. Returns the note to report if IF NOT EXISTS leaves it in place.
fn check_existing(
    old: Option<&Arc<TableInfo>>,
    create: &CreateView,
    database: &str,
) -> Result<Option<Error>> {
    let name = &create.name.name;
    let exists = || Error::TableExists { table: name.clone() };
    match (old, create.action) {
        (None, ViewAction::Alter) => Err(Error::NoSuchTable { db: database.to_owned(), table: name.clone() }),
        (None, _) => Ok(None),
        (Some(_), ViewAction::Create) => Err(exists()),
        (Some(_), ViewAction::CreateIfNotExists) => Ok(Some(exists())),
        (Some(old), ViewAction::CreateOrReplace | ViewAction::Alter) => match old.kind {
            TableKind::View => Ok(None),
            TableKind::Base | TableKind::System => {
                Err(Error::WrongObject { name: format!("{database}.{}", old.name), expected: "VIEW" })
            }
        },
    }
}

/// Returns the view that ALTER VIEW changes. It keeps the options that the statement omits.
fn altered_view<'a>(create: &CreateView, ctx: &'a StatementContext) -> Option<&'a ViewInfo> {
    let database = database_name(&create.name, ctx).ok().filter(|_| create.action == ViewAction::Alter)?;
    ctx.schema.permanent(&database, &create.name.name)?.view.as_deref()
}

/// Returns the user and host of the definer that the statement gives the view.
pub fn definer(create: &CreateView, ctx: &StatementContext) -> (String, String) {
    match (&create.options.definer, altered_view(create, ctx)) {
        (Some(definer), _) => {
            let current = &ctx.environment.security_context().account;
            let name = crate::account_name::resolve(definer, current, ctx.schema.accounts());
            (name.user, name.host)
        }
        (None, Some(old)) => old.definer.clone(),
        _ => {
            let account = ctx.environment.security_context().account.clone();
            (account.user, account.host)
        }
    }
}

/// Fails if the query, or a function that it calls, uses a temporary table.
fn reject_temporary_tables(resolved: &ViewQuery, schema: &InfoSchema) -> Result<()> {
    let mut tables = resolved.resolved_names.all_tables();
    for called in &resolved.routines {
        for reference in called.routine.parse()?.fragments.iter().flat_map(|part| part.statement.references())
        {
            if let ObjectReference::Table { name, .. } = reference {
                tables.push((name.schema.unwrap_or_else(|| called.db.clone()), name.name));
            }
        }
    }
    match tables.into_iter().find(|(db, table)| schema.temporary(db, table).is_some()) {
        Some((_, table)) => Err(Error::ViewSelectTmptable { table }),
        None => Ok(()),
    }
}

fn is_column_name(name: &str) -> bool {
    !name.is_empty() && !name.ends_with(' ') && name.chars().count() <= NAME_LENGTH_MAX
}

/// Builds the view's catalog definition, without an ID.
fn build(create: &CreateView, replaced_id: Option<TableId>, ctx: &StatementContext) -> Result<TableInfo> {
    let mut query = create.query.clone();
    expand_table_statements(&mut query);
    query.locking.clear();
    let is_variable = |expr: &Expr| {
        matches!(expr, Expr::UserVar(_) | Expr::SystemVar { .. } | Expr::Assign { .. } | Expr::Param(_))
    };
    if query.any_expr(&mut |expr| is_variable(expr)) {
        return Err(Error::ViewSelectVariable);
    }
    let collation = ctx.eval.connection_collation;
    let resolved = binder::resolve_view(&query, replaced_id, ctx.bind_context(&[]))?;
    reject_temporary_tables(&resolved, &ctx.schema)?;
    if resolved.columns.len() > COLUMNS_MAX {
        return Err(Error::TooManyFields);
    }
    let query_names = query_column_names(&query, &resolved, create.columns.is_empty())?;
    let names = if create.columns.is_empty() { &query_names } else { &create.columns };
    if names.len() != resolved.columns.len() {
        return Err(Error::DifferentColumnCounts);
    }
    if let Some(name) = names.iter().find(|name| !is_column_name(name)) {
        return Err(Error::WrongColumnName { column: name.clone() });
    }
    let mut seen = HashSet::new();
    if let Some(name) = names.iter().find(|name| !seen.insert(folded_name(name))) {
        return Err(Error::DupFieldName { column: name.clone() });
    }
    let mut text = query
        .resolved_text(&resolved.resolved_names, &query_names, collation.charset().name())
        .ok_or_else(|| Error::not_supported("such an expression in a view"))?;
    query.any_expr(&mut |part| {
        expression::localize_literal(&mut text, part, &ctx.eval);
        false
    });
    let definer = definer(create, ctx);
    let old = altered_view(create, ctx);
    let definer_name = AccountName::new(&definer.0, &definer.1);
    if ctx.schema.accounts().resolve_definer(&definer_name).is_none() {
        ctx.eval.note(&Error::NoSuchDefiner { user: definer.0.clone(), host: definer.1.clone() });
    }
    let specified = create.options.algorithm.filter(|algorithm| *algorithm != ViewAlgorithm::Undefined);
    let mut algorithm = specified.or(old.map(|old| old.algorithm)).unwrap_or(ViewAlgorithm::Undefined);
    if algorithm == ViewAlgorithm::Merge && !binder::is_mergeable(&query) {
        algorithm = ViewAlgorithm::Undefined;
        ctx.eval.warn(&Error::ViewMerge);
    }
    let updatable = is_updatable(&query, &resolved, &ctx.schema, algorithm);
    if create.check.is_some() && !updatable {
        let view = format!("{}.{}", database_name(&create.name, ctx)?, create.name.name);
        return Err(Error::CheckOptionOnReadOnlyView { view });
    }
    let view = ViewInfo {
        query: text,
        tables: resolved.resolved_names.all_tables(),
        has_column_list: !create.columns.is_empty(),
        algorithm,
        definer,
        by_invoker: create.options.by_invoker.unwrap_or(old.is_some_and(|old| old.by_invoker)),
        check: create.check,
        updatable,
        client_charset: client_charset(ctx)?,
        collation,
    };
    let columns = names.iter().zip(&resolved.columns).enumerate();
    let columns = columns.map(|(position, (name, column))| column_info(position, name, column, &ctx.schema));
    Ok(TableInfo {
        columns: ctx.eval.interruptible(|| Ok::<Columns, Error>(columns.collect()))?,
        view: Some(Arc::new(view)),
        next_column_id: ColumnId(names.len() as i64 + 1),
        create_time_ms: now_ms(),
        ..TableInfo::new(TableId(0), create.name.name.clone(), TableKind::View, Collation::DEFAULT)
    })
}

/// Returns whether `information_schema` reports the view as updatable: its rows map to table rows, and at
/// least one column is a table column.
fn is_updatable(query: &Query, resolved: &ViewQuery, schema: &InfoSchema, algorithm: ViewAlgorithm) -> bool {
    algorithm != ViewAlgorithm::TempTable
        && binder::preserves_base_rows(query)
        && has_table_column(&resolved.columns, schema)
}

/// Returns whether any column of a view's query is that of a base table or an updatable view.
pub(super) fn has_table_column(columns: &[OutputColumn], schema: &InfoSchema) -> bool {
    let is_table_column = |column: &OutputColumn| {
        let table = schema.table(&column.db, &column.org_table);
        table.is_some_and(|table| match &table.view {
            Some(view) => view.updatable,
            None => table.kind == TableKind::Base,
        })
    };
    columns.iter().any(is_table_column)
}

/// Rejects the views that could be evaluated, but that MySQL does not create, so that a replica would stop at
/// them.
pub(super) fn check_replicable(database: &str, table: &TableInfo, schema: &InfoSchema) -> Result<()> {
    let Some(view) = &table.view else { return Ok(()) };
    if matches!(view.parse()?, Statement::Query(query) if selects_default(&query.body)) {
        return Err(Error::not_supported("DEFAULT(column) as a column of a view"));
    }
    if view.check.is_none() {
        return Ok(());
    }
    // A view over a single other view is updatable only if the other view is updatable.
    let mut current = Some((database.to_owned(), view));
    let mut visited = HashSet::new();
    while let Some((view_database, view)) = current {
        let statement = view.parse()?;
        let Some(source) = single_source(&statement) else { break };
        let source_database = source.schema.clone().unwrap_or_else(|| view_database.clone());
        if uses_table_again(&statement, &view_database, (&source_database, &source.name), schema) {
            return Err(Error::CheckOptionOnReadOnlyView { view: format!("{database}.{}", table.name) });
        }
        let inner = schema.permanent(&source_database, &source.name).filter(|inner| visited.insert(inner.id));
        current = inner.and_then(|inner| inner.view.as_ref()).map(|inner| (source_database, inner));
    }
    Ok(())
}

/// Returns whether an item of the outermost select lists is `DEFAULT(column)`, with or without `COLLATE`.
fn selects_default(body: &SetExpr) -> bool {
    fn is_default(expr: &Expr) -> bool {
        match expr {
            Expr::Collate { expr, .. } => is_default(expr),
            _ => matches!(expr, Expr::Default(_)),
        }
    }
    match body {
        SetExpr::Select(select) => {
            select.items.iter().any(|item| matches!(item, SelectItem::Expr { expr, .. } if is_default(expr)))
        }
        SetExpr::Query(query) => selects_default(&query.body),
        SetExpr::SetOp { left, right, .. } => selects_default(left) || selects_default(right),
        SetExpr::Values(_) | SetExpr::Table(_) => false,
    }
}

/// Returns the table or view in the FROM clause of a view's query, if there is exactly one.
fn single_source(statement: &Statement) -> Option<&ObjectName> {
    let Statement::Query(query) = statement else { return None };
    let SetExpr::Select(select) = &query.body else { return None };
    let mut from = &select.from[..];
    loop {
        match from {
            [TableRef::Table(factor)] => return Some(&factor.name),
            [TableRef::List(tables)] => from = tables,
            _ => return None,
        }
    }
}

/// Returns whether the query of a view in `database` also reaches its `source` through a subquery, a view or
/// a stored function. MySQL does not count such a view as updatable.
fn uses_table_again(
    statement: &Statement,
    database: &str,
    source: (&str, &str),
    schema: &InfoSchema,
) -> bool {
    let case = schema.name_case();
    let source_locks = [LockMode::SharedRead, LockMode::SharedWrite]
        .map(|mode| LockRequest::table(case, source.0, source.1, mode));
    let mut direct_uses = 0;
    for reference in statement.references() {
        let implied = match reference {
            // The stored query qualifies all names except the names of common table expressions.
            ObjectReference::Table { name: ObjectName { schema: Some(db), name }, .. } => {
                direct_uses += usize::from(case.same_table((&db, &name), source));
                let table = schema.permanent(&db, &name);
                table.and_then(|table| schema.locks_implied_by_table(&db, table, RowChanges::NONE, false))
            }
            ObjectReference::Routine(_, name) => {
                let db = name.schema.as_deref().unwrap_or(database);
                Some(schema.locks_implied_by_function(db, &name.name, false))
            }
            ObjectReference::Table { .. } | ObjectReference::PastTable => None,
        };
        if implied.is_some_and(|locks| locks.iter().any(|lock| source_locks.contains(lock))) {
            return true;
        }
    }
    direct_uses > 1
}

/// Returns the session's `character_set_client`.
pub(super) fn client_charset(ctx: &StatementContext) -> Result<String> {
    let (charset, _) = ctx.environment.variable(None, "character_set_client")?;
    Ok(charset.as_str().unwrap_or("utf8mb4").to_owned())
}

/// Builds a view column, inheriting the default and comment of the underlying table column.
fn column_info(position: usize, name: &str, column: &OutputColumn, schema: &InfoSchema) -> ColumnInfo {
    checkpoint(1);
    let source = schema.table(&column.db, &column.org_table);
    let source = source.and_then(|table| Some(table.column(&column.org_name)?.1));
    let default = match source {
        Some(source) if !source.auto_increment => source.default.clone(),
        _ if column.ty.not_null && column.ty.is_geometry() => ColumnDefault::None,
        _ if column.ty.not_null => ColumnDefault::implicit(&column.ty),
        _ => ColumnDefault::Null,
    };
    let id = ColumnId(position as i64 + 1);
    ColumnInfo {
        default,
        utc_default: source.and_then(|source| source.utc_default),
        on_update_now: source.is_some_and(|source| source.on_update_now),
        comment: source.map(|source| source.comment.clone()).unwrap_or_default(),
        srid: source.and_then(|source| source.srid),
        ..ColumnInfo::new(id, name.to_owned(), column.describe().view_column_type())
    }
}

/// Rewrites `TABLE t` as `SELECT * FROM t`.
fn expand_table_statements(query: &mut Query) {
    fn in_body(body: &mut SetExpr) {
        match body {
            SetExpr::Table(name) => {
                let table = TableFactor::new(ObjectName::clone(name));
                *body = SetExpr::Select(Box::new(Select {
                    items: vec![SelectItem::Wildcard],
                    from: vec![TableRef::Table(table)],
                    ..Select::default()
                }));
            }
            SetExpr::Query(query) => expand_table_statements(query),
            SetExpr::SetOp { left, right, .. } => {
                in_body(left);
                in_body(right);
            }
            SetExpr::Select(_) | SetExpr::Values(_) => {}
        }
    }
    in_body(&mut query.body);
}

/// Returns the names of the query's columns. With `unique`, duplicate generated names are renamed.
fn query_column_names(query: &Query, resolved: &ViewQuery, unique: bool) -> Result<Vec<Ident>> {
    let declared = select_list_names(&query.body, resolved);
    let derived = |position: usize| declared.get(position).is_some_and(|(_, derived)| *derived);
    let title = |(position, column): (usize, &OutputColumn)| match declared.get(position) {
        Some((title, _)) => title.clone(),
        None => column.name.clone(),
    };
    let mut column_names: Vec<Ident> = resolved.columns.iter().enumerate().map(title).collect();
    for (position, title) in column_names.iter_mut().enumerate() {
        match (is_column_name(title), derived(position)) {
            (true, _) => {}
            (false, true) => *title = format!("Name_exp_{}", position + 1),
            (false, false) => return Err(Error::WrongColumnName { column: title.clone() }),
        }
    }
    if !unique {
        return Ok(column_names);
    }
    let titles = column_names.clone();
    // By lowercase name: the position of the column, and the number of new names that were derived from it.
    let mut positions: HashMap<String, usize> = HashMap::new();
    let mut attempts: HashMap<String, usize> = HashMap::new();
    for position in 0..column_names.len() {
        let key = column_names[position].to_lowercase();
        let other = *positions.entry(key.clone()).or_insert(position);
        let (changed, kept) = match (derived(position), derived(other)) {
            _ if other == position => continue,
            (true, _) => (position, other),
            (false, true) => (other, position),
            (false, false) => return Err(Error::DupFieldName { column: column_names[position].clone() }),
        };
        positions.insert(key, kept);
        let attempt = attempts.entry(titles[changed].to_lowercase()).or_default();
        column_names[changed] = loop {
            let name = match *attempt {
                0 => format!("Name_exp_{}", titles[changed]),
                number => format!("Name_exp_{number}_{}", titles[changed]),
            };
            *attempt += 1;
            if *positions.entry(name.to_lowercase()).or_insert(changed) == changed {
                break name;
            }
        };
    }
    Ok(column_names)
}

/// Returns the column names of a select list, and whether each was generated from an expression's text.
fn select_list_names(body: &SetExpr, resolved: &ViewQuery) -> Vec<(Ident, bool)> {
    match body {
        SetExpr::Select(select) => {
            let mut names = Vec::with_capacity(select.items.len());
            for item in &select.items {
                match item {
                    SelectItem::Expr { expr, alias, title } => {
                        names.push((title.clone(), alias.is_none() && !matches!(expr, Expr::Column(_))));
                    }
                    list => {
                        let columns = resolved.resolved_names.wildcard(list).iter();
                        names.extend(columns.map(|column| (column.name.clone(), false)));
                    }
                }
            }
            names
        }
        SetExpr::SetOp { left, .. } => self::select_list_names(left, resolved),
        SetExpr::Query(query) => self::select_list_names(&query.body, resolved),
        SetExpr::Values(_) | SetExpr::Table(_) => Vec::new(),
    }
}

/// Returns the views that read a table or view which has changed after `version`, and possibly others.
fn views_on_changed_tables(schema: &InfoSchema, version: i64) -> Vec<&TableEntry> {
    // The views may be far fewer than the changes, as on a server that has just started.
    let all_views = || schema.tables_with(TableKey::View);
    let shorter = all_views().zip(schema.tables_changed_since(version)).count();
    if all_views().nth(shorter).is_none() {
        let has_changed = |(database, name): &(String, String)| {
            schema.permanent(database, name).is_some_and(|source| source.version > version)
        };
        return all_views()
            .filter(|(_, table)| table.view.iter().flat_map(|view| &view.tables).any(has_changed))
            .collect();
    }
    let mut views: BTreeMap<TableId, &TableEntry> = BTreeMap::new();
    for (database, table) in schema.tables_changed_since(version) {
        let source = TableKey::ViewSource(NameHash::of(&[&database.name, &table.name]));
        views.extend(schema.tables_with(source).map(|entry| (entry.1.id, entry)));
    }
    views.into_values().collect()
}

/// Returns whether a view and its sources are the same in both schemas.
fn is_unchanged(view: &TableInfo, old: &InfoSchema, new: &InfoSchema) -> bool {
    let is_same = |(database, name): &(String, String)| {
        let identity =
            |schema: &InfoSchema| schema.permanent(database, name).map(|table| (table.id, table.version));
        identity(old) == identity(new)
    };
    new.table_by_id(view.id).is_some_and(|(_, latest)| latest.version == view.version)
        && view.view.iter().flat_map(|info| &info.tables).all(is_same)
}

/// Updates the columns of views whose underlying tables or views have changed. The schema of `ctx` must be a
/// snapshot of the catalog, without the session's overlays. Returns whether all views were up to date in it.
///
/// # Errors
///
/// Fails if the catalog change cannot be committed.
pub fn refresh<'a>(ctx: &'a StatementContext, catalog: &'a Catalog) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let mut changed: Vec<(DatabaseId, Arc<TableInfo>)> = Vec::new();
        let mut added_bytes = 0;
        let checked = catalog.views_checked.load(Ordering::Relaxed);
        for (database, table) in views_on_changed_tables(&ctx.schema, checked) {
            let Some(view) = &table.view else { continue };
            let is_newer = |(db, name): &(String, String)| {
                ctx.schema.table(db, name).is_some_and(|source| source.version > table.version)
            };
            if !view.tables.iter().any(is_newer) {
                continue;
            }
            // A view with a missing dependency is left unchanged; the error is reported when it is read.
            let bind_ctx = ctx.bind_context(&[]);
            let Ok(columns) = binder::view_columns(&database.name, table, bind_ctx) else { continue };
            let columns = table.columns.iter().zip(&columns).enumerate();
            let columns = columns
                .map(|(position, (old, current))| column_info(position, &old.name, current, &ctx.schema));
            let Ok(columns) = ctx.eval.interruptible(|| Ok::<Columns, Error>(columns.collect())) else {
                continue;
            };
            if columns == table.columns {
                continue;
            }
            // A view for which there is no room keeps its old description. Queries do not depend on that.
            let refreshed = TableInfo { columns, ..TableInfo::clone(table) };
            let bytes = refreshed.definition_bytes().saturating_sub(table.definition_bytes());
            if bytes == 0 || catalog.check_room(&ctx.schema, &database.name, added_bytes + bytes).is_ok() {
                added_bytes += bytes;
                changed.push((database.id, Arc::new(refreshed)));
            }
        }
        if changed.is_empty() {
            catalog.views_checked.fetch_max(ctx.schema.version(), Ordering::Relaxed);
            return Ok(true);
        }
        let committed = catalog
            .change(|schema, _| {
                let valid = changed.iter().filter(|(_, view)| is_unchanged(view, &ctx.schema, schema));
                Ok(valid
                    .map(|(database, view)| CatalogChange::PutTable(*database, Arc::clone(view)))
                    .collect())
            })
            .await;
        match committed {
            Ok(_) | Err(Error::DefinitionLimitReached { .. } | Error::OldDefinitionsInUse { .. }) => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    })
}

/// Executes DROP VIEW atomically: if any view is missing, none is dropped.
///
/// # Errors
///
/// Returns `BadDb`, `BadTable` or `WrongObject` without IF EXISTS, or fails for a system table.
pub async fn drop(drop: &DropTable, ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let names = drop.names.iter().map(|name| Ok((database_name(name, ctx)?, name.name.clone())));
    let names: Vec<(String, String)> = names.collect::<Result<_>>()?;
    let mut absent = Vec::new();
    let mut notes = Vec::new();
    catalog
        .change(|schema, _| {
            absent = Vec::new();
            notes = Vec::new();
            let mut changes = Vec::new();
            for (database, name) in &names {
                let entry = schema.database(database);
                if entry.is_none() && !drop.if_exists {
                    return Err(Error::BadDb { db: database.clone() });
                }
                match (entry, schema.table(database, name)) {
                    (Some(_), Some(view)) if is_system_view(view) && drop.if_exists => {
                        notes.push(access_denied(database, ctx));
                    }
                    (Some(_), Some(view)) if view.id.0 < 0 => return Err(access_denied(database, ctx)),
                    (Some(entry), Some(view)) if view.kind == TableKind::View => {
                        changes.push(CatalogChange::DetachTable(entry.info.id, view.id));
                    }
                    (Some(_), Some(_)) => {
                        let name = format!("{database}.{name}");
                        let error = Error::WrongObject { name, expected: "VIEW" };
                        if !drop.if_exists {
                            return Err(error);
                        }
                        notes.push(error);
                    }
                    _ => absent.push(format!("{database}.{name}")),
                }
            }
            let Some((database, name)) = names.first() else { return Ok(changes) };
            if absent.is_empty() || drop.if_exists {
                Ok(job::with_history(changes, "drop view", (database, name), schema, ctx, catalog))
            } else {
                Err(Error::BadTable { table: absent.join(",") })
            }
        })
        .await?;
    report_missing(drop, absent, ctx)?;
    notes.iter().for_each(|error| ctx.eval.note(error));
    Ok(())
}
