//! CREATE TABLE: builds a `TableInfo` from the AST, without any I/O.

use std::sync::Arc;

use rutile_types::{Collation, MysqlType};

use rutile_catalog::service::now_ms;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{
    CreateTable, IndexColumn, IndexDef, IndexKeyPart, IndexOptions, KeyKind, TableConstraint,
};
use rutile_schema::model::{
    ColumnId, ColumnInfo, IndexId, IndexInfo, SchemaState, TableId, TableInfo, TableKind,
};
use rutile_schema::types::{self, DefaultCollations};

use super::column::{self, BuiltColumn};
use super::foreign_key::{self, ForeignKeyContext, ForeignKeyDef};
use super::timestamp::{self, Origin};
use super::{
    auto_random, check, comment, generated_key, index, index_kind, key_expr, partition, table_options, ttl,
};

pub(crate) const COLUMNS_MAX: usize = 1017;
const ROW_BYTES_MAX: usize = 65_535;

/// Builds the table definition. `database` is the database's collation. The caller assigns the ID.
///
/// # Errors
///
/// Returns the MySQL error for an invalid column, index, constraint, option or partition clause.
pub fn build(create: &CreateTable, database: Collation, ctx: &StatementContext) -> Result<TableInfo> {
    build_with(create, &[], database, ctx)
}

/// Like [`build`], for CREATE TABLE … SELECT. The `selected` columns come last; one that the statement also
/// declares uses the declared definition.
///
/// # Errors
///
/// Returns the MySQL error for an invalid column, index, constraint, option or partition clause.
pub fn build_with(
    create: &CreateTable,
    selected: &[ColumnInfo],
    database: Collation,
    ctx: &StatementContext,
) -> Result<TableInfo> {
    let create = &*generated_key::with_key(create, selected, ctx)?;
    check_table_name(&create.name.name)?;
    check::validate(create, selected)?;
    let mut option_list = vec![table_options::default_engine(create.temporary, ctx)?];
    option_list.extend_from_slice(&create.options);
    let options = table_options::read(&option_list, &create.name.name)?;
    let defaults = DefaultCollations::new(database, &ctx.eval);
    let collation =
        types::resolve_collation(options.charset.as_deref(), options.collate.as_deref(), defaults)?;
    if create.columns.len().max(selected.len()) > COLUMNS_MAX {
        return Err(Error::TooManyFields);
    }
    let mut columns: Vec<BuiltColumn> = Vec::with_capacity(create.columns.len() + selected.len());
    for def in &create.columns {
        check_new_name(&columns, &def.name)?;
        columns.push(column::build(def, ColumnId(0), collation, &ctx.eval)?);
    }
    let declared = columns.len();
    let mut moved = 0;
    for column in selected {
        column::check_name(&column.name)?;
        check_new_name(&columns[declared - moved..], &column.name)?;
        let same = |other: &BuiltColumn| other.info.name.to_lowercase() == column.name.to_lowercase();
        let placed = match columns[..declared - moved].iter().position(same) {
            Some(position) => {
                moved += 1;
                columns.remove(position)
            }
            None => BuiltColumn::plain(column.clone()),
        };
        columns.push(placed);
    }
    for (position, column) in columns.iter_mut().enumerate() {
        column.info.id = ColumnId(position as i64 + 1);
    }
    if columns.is_empty() {
        return Err(Error::TableMustHaveVisibleColumn);
    }
    if columns.len() > COLUMNS_MAX {
        return Err(Error::TooManyFields);
    }
    let defs = index_defs(create, &columns)?;
    make_primary_not_null(&mut columns, &defs)?;
    let mut next_column_id = ColumnId(columns.len() as i64 + 1);
    let mut columns: Vec<_> = columns.into_iter().map(|column| column.info).collect();
    let origin = |column: &ColumnInfo| {
        if create.columns.iter().any(|def| def.name == column.name) {
            Origin::Declared
        } else {
            Origin::Selected
        }
    };
    timestamp::add_defaults(&mut columns, origin, &ctx.eval)?;
    if columns.iter().all(|column| column.invisible) {
        return Err(Error::TableMustHaveVisibleColumn);
    }
    let with_columns = |def: &IndexDef| key_expr::with_columns(def, &mut columns, &mut next_column_id, ctx);
    let mut defs = defs.iter().map(with_columns).collect::<Result<Vec<_>>>()?;
    defs.iter_mut().for_each(|def| index::shorten_parts(def, &columns, ctx));
    let indexes = build_indexes(&defs, &columns)?;
    let mut table = TableInfo {
        next_column_id,
        next_index_id: IndexId(indexes.len() as i64 + 1),
        columns: columns.into(),
        indexes,
        comment: options.comment.clone().unwrap_or_default(),
        auto_increment: options.auto_increment.unwrap_or(0),
        create_time_ms: now_ms(),
        ..TableInfo::new(TableId(0), create.name.name.clone(), TableKind::Base, collation)
    };
    options.merge_into(&mut table.options);
    table.options.extend(table_options::default_row_format(ctx));
    table.handle = index::handle_kind(table.primary().map(|primary| &**primary), &table.columns);
    for def in create.checks() {
        check::add(&mut table, def, &ctx.eval)?;
    }
    index_kind::prepare_new(&mut table, None, ctx)?;
    let schema = create.name.schema.as_deref().or(ctx.database.as_deref());
    index_kind::warn_of_duplicates(&table, None, schema.unwrap_or_default(), ctx);
    comment::enforce_limits(&mut table, &ctx.eval)?;
    ttl::apply(&mut table, None, create.options.iter())?;
    auto_random::check(&table, None, create.options.iter())?;
    check_table(&table)?;
    super::names::check_table(&table, None)?;
    if let Some(clause) = &create.partition {
        if create.temporary {
            return Err(partition::no_temporary());
        }
        partition::set_partitioning(&mut table, clause, ctx)?;
    }
    Ok(table)
}

fn check_new_name(columns: &[BuiltColumn], name: &str) -> Result<()> {
    let same = |other: &BuiltColumn| other.info.name.to_lowercase() == name.to_lowercase();
    if columns.iter().any(same) { Err(Error::DupFieldName { column: name.into() }) } else { Ok(()) }
}

/// Returns whether the statement declares a foreign key.
pub fn has_foreign_keys(create: &CreateTable) -> bool {
    let is_key = |constraint: &TableConstraint| matches!(constraint, TableConstraint::ForeignKey { .. });
    create.constraints.iter().any(is_key)
        || create.columns.iter().flat_map(ForeignKeyDef::from_column_def).next().is_some()
}

/// Adds the statement's foreign keys and the indexes that they need.
///
/// # Errors
///
/// Fails if a foreign key or its index is invalid.
pub fn add_foreign_keys(
    table: &mut TableInfo,
    create: &CreateTable,
    fk_context: ForeignKeyContext<'_>,
) -> Result<()> {
    let mut definitions: Vec<ForeignKeyDef> =
        create.columns.iter().flat_map(ForeignKeyDef::from_column_def).collect();
    for constraint in &create.constraints {
        if let TableConstraint::ForeignKey { name, index, columns, reference } = constraint {
            definitions.push(ForeignKeyDef::from_constraint(
                name.as_ref(),
                index.as_ref(),
                columns,
                reference,
            )?);
        }
    }
    foreign_key::add(&definitions, table, SchemaState::Public, fk_context)
}

/// Checks that a table name is not empty, has no trailing space and contains no NUL.
///
/// # Errors
///
/// Returns `WrongTableName` for an invalid name, or fails if it has a character beyond U+FFFF.
pub fn check_table_name(name: &str) -> Result<()> {
    if name.is_empty() || name.ends_with(' ') || name.contains('\0') {
        return Err(Error::WrongTableName { table: name.into() });
    }
    check_name_characters(name)
}

/// Checks that MySQL can store the name of a database, table or view. A replica would replace a character
/// beyond U+FFFF with `?`, and stop at the first event that names the object.
pub(crate) fn check_name_characters(name: &str) -> Result<()> {
    if name.chars().any(|character| character > '\u{FFFF}') {
        return Err(Error::not_supported(
            "a character beyond U+FFFF in the name of a database, table or view",
        ));
    }
    Ok(())
}

/// Returns the index definitions in MySQL's naming order: column attributes first, then table constraints.
fn index_defs(create: &CreateTable, columns: &[BuiltColumn]) -> Result<Vec<IndexDef>> {
    let column_index = |kind, name: &str| IndexDef {
        kind,
        name: None,
        columns: vec![IndexColumn {
            part: IndexKeyPart::Column { name: name.into(), length: None },
            desc: None,
        }],
        options: IndexOptions::default(),
    };
    let mut defs = Vec::new();
    for column in columns {
        if column.primary {
            defs.push(column_index(KeyKind::Primary, &column.info.name));
        }
        if column.unique {
            defs.push(column_index(KeyKind::Unique, &column.info.name));
        }
    }
    for constraint in &create.constraints {
        if let TableConstraint::Index(def) = constraint {
            defs.push(def.clone());
        }
    }
    if defs.iter().filter(|def| def.kind == KeyKind::Primary).count() > 1 {
        return Err(Error::MultiplePrimaryKey);
    }
    if defs.len() > index::KEYS_MAX {
        return Err(Error::TooManyKeys { max: index::KEYS_MAX });
    }
    Ok(defs)
}

/// Makes the primary key columns NOT NULL.
fn make_primary_not_null(columns: &mut [BuiltColumn], defs: &[IndexDef]) -> Result<()> {
    let Some(primary) = defs.iter().find(|def| def.kind == KeyKind::Primary) else { return Ok(()) };
    for part in &primary.columns {
        let IndexKeyPart::Column { name, .. } = &part.part else { continue };
        let Some(column) = columns.iter_mut().find(|c| c.info.name.to_lowercase() == name.to_lowercase())
        else {
            continue;
        };
        if column.explicit_null {
            return Err(Error::PrimaryCantHaveNull);
        }
        column.info.ty.not_null = true;
        if column.info.default == rutile_schema::model::ColumnDefault::Null {
            column.info.default = rutile_schema::model::ColumnDefault::None;
        }
    }
    Ok(())
}

fn build_indexes(
    defs: &[IndexDef],
    columns: &[rutile_schema::model::ColumnInfo],
) -> Result<Vec<Arc<IndexInfo>>> {
    let mut indexes: Vec<Arc<IndexInfo>> = Vec::with_capacity(defs.len());
    // Collect the explicit names first, so that generated names avoid them.
    let explicit_names: Vec<&str> = defs.iter().filter_map(|def| def.name.as_deref()).collect();
    for (position, def) in defs.iter().enumerate() {
        let named = def.name.is_some();
        let name_in_use = |name: &str| {
            indexes.iter().any(|index: &Arc<IndexInfo>| index.name.eq_ignore_ascii_case(name))
                || (!named && explicit_names.iter().any(|other| other.eq_ignore_ascii_case(name)))
        };
        let index = index::build(def, IndexId(position as i64 + 1), columns, name_in_use)?;
        indexes.push(Arc::new(index));
    }
    index::sort(&mut indexes, columns);
    Ok(indexes)
}

/// Validates table-level rules: default expressions, generated columns, AUTO_INCREMENT and row size.
///
/// # Errors
///
/// Returns `WrongAutoKey` or `TooBigRowSize`, or fails if an expression references an invalid column.
pub fn check_table(table: &TableInfo) -> Result<()> {
    super::default_expr::check(table)?;
    super::generated::check(table)?;
    let mut autos = table.columns.iter().enumerate().filter(|(_, column)| column.auto_increment);
    if let Some((offset, _)) = autos.next() {
        let keyed = table.indexes.iter().any(|index| {
            index.state == SchemaState::Public
                && index.columns.first().is_some_and(|part| part.offset == offset)
        });
        if autos.next().is_some() || !keyed {
            return Err(Error::WrongAutoKey);
        }
    }
    let bytes: usize = table
        .columns
        .iter()
        .filter(|column| {
            !column.ty.is_blob() && !column.ty.is_geometry() && column.ty.tp != MysqlType::Vector
        })
        .map(|column| {
            let bytes = index::part_bytes(column, None);
            bytes + if column.ty.is_string() { if bytes > 255 { 2 } else { 1 } } else { 0 }
        })
        .sum();
    if bytes > ROW_BYTES_MAX {
        return Err(Error::TooBigRowSize { max: ROW_BYTES_MAX });
    }
    Ok(())
}
