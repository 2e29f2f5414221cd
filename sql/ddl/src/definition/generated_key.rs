//! Generated invisible primary keys: with `sql_generate_invisible_primary_key`, a table without a primary key
//! gets the invisible column `my_row_id`.

use std::borrow::Cow;

use rutile_types::Datum;

use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{
    AlterAction, ColumnDef, ColumnOption, CreateTable, DataType, KeyKind, TableConstraint, TableOption,
    TypeName,
};
use rutile_planner::context::VariableScope;
use rutile_schema::model::{ColumnInfo, TableInfo, engine};

const NAME: &str = TableInfo::GENERATED_KEY_COLUMN;

/// Returns whether tables without a primary key get a generated one.
pub fn is_enabled(ctx: &StatementContext) -> bool {
    is_on(ctx, "sql_generate_invisible_primary_key")
}

/// Returns whether a Boolean session variable is on.
pub fn is_on(ctx: &StatementContext, variable: &str) -> bool {
    let value = ctx.environment.variable(Some(VariableScope::Session), variable);
    matches!(value, Ok((Datum::Int(1) | Datum::UInt(1), _)))
}

/// Adds the `my_row_id` column to the statement if the feature is on, and the table has no primary key and
/// names no other engine than InnoDB. `selected` holds the columns of its query.
///
/// # Errors
///
/// Returns error 4108 or 4109 if the key cannot be generated, or 3750 if `sql_require_primary_key` is
/// violated.
pub fn with_key<'c>(
    create: &'c CreateTable,
    selected: &[ColumnInfo],
    ctx: &StatementContext,
) -> Result<Cow<'c, CreateTable>> {
    use ColumnOption as O;
    let has = |predicate: &dyn Fn(&O) -> bool| {
        create.columns.iter().any(|column| column.options.iter().any(predicate))
    };
    let is_primary = |constraint: &TableConstraint| matches!(constraint, TableConstraint::Index(index) if index.kind == KeyKind::Primary);
    if has(&|option| matches!(option, O::PrimaryKey | O::Key)) || create.constraints.iter().any(is_primary) {
        return Ok(Cow::Borrowed(create));
    }
    let named_engine = create.options.iter().rev().find_map(|option| match option {
        TableOption::Engine(name) => engine::canonical_name(name),
        _ => None,
    });
    if !is_enabled(ctx) || named_engine.is_some_and(|name| name != engine::INNODB) {
        return if is_on(ctx, "sql_require_primary_key") {
            Err(missing())
        } else {
            Ok(Cow::Borrowed(create))
        };
    }
    let mut names =
        create.columns.iter().map(|def| &def.name).chain(selected.iter().map(|column| &column.name));
    if names.any(|name| name.eq_ignore_ascii_case(NAME)) {
        return Err(Error::GipkColumnExists);
    }
    if has(&|option| matches!(option, O::AutoIncrement))
        || create.columns.iter().any(|column| column.ty.name == TypeName::Serial)
    {
        return Err(Error::GipkFailedAutoincColumnExists);
    }
    let ty = DataType { unsigned: true, ..DataType::plain(TypeName::BigInt) };
    let options = vec![O::NotNull, O::AutoIncrement, O::Invisible, O::PrimaryKey];
    let mut create = create.clone();
    create.columns.insert(0, ColumnDef { name: NAME.to_owned(), ty, options });
    Ok(Cow::Owned(create))
}

/// Checks that the copy that CREATE TABLE … LIKE makes has a primary key if one is required. It gets no
/// generated one.
///
/// # Errors
///
/// Returns error 3750.
pub fn check_copy(table: &TableInfo, ctx: &StatementContext) -> Result<()> {
    if table.primary().is_none() && is_on(ctx, "sql_require_primary_key") { Err(missing()) } else { Ok(()) }
}

/// Returns the error for a violation of `sql_require_primary_key`.
fn missing() -> Error {
    Error::TableWithoutPk
}

/// Checks that ALTER TABLE leaves a generated key unchanged or drops it with its column, and that a required
/// primary key remains.
///
/// # Errors
///
/// Returns error 4110, 4111 or 3750, or a not-supported error.
pub fn check_alter(
    old: &TableInfo,
    new: &TableInfo,
    actions: &[AlterAction],
    ctx: &StatementContext,
) -> Result<()> {
    let loses_key = old.primary().is_some() && new.primary().is_none();
    if loses_key && is_on(ctx, "sql_generate_invisible_primary_key") {
        return Err(Error::not_supported(
            "an operation that leaves the table without a PRIMARY KEY or a UNIQUE NOT NULL key while @@sql_generate_invisible_primary_key=ON.",
        ));
    }
    use AlterAction as A;
    if old.has_generated_key() {
        for action in actions {
            let name = match action {
                A::ModifyColumn { column, .. } => &column.name,
                A::ChangeColumn { old, .. } | A::RenameColumn { old, .. } => old,
                A::SetDefault { column, .. } => column,
                A::DropDefault(name) => name,
                _ => continue,
            };
            if name.eq_ignore_ascii_case(NAME) {
                return Err(Error::GipkColumnAlterNotAllowed);
            }
        }
        let column_id = |table: &TableInfo| table.column(NAME).map(|(_, column)| column.id);
        let key_id = |table: &TableInfo| table.primary().map(|key| key.id);
        if column_id(new) == column_id(old) && key_id(new) != key_id(old) {
            return Err(Error::DropPkColumnToDropGipk);
        }
    }
    if loses_key && is_on(ctx, "sql_require_primary_key") { Err(missing()) } else { Ok(()) }
}
