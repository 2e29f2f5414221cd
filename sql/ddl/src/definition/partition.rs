//! PARTITION BY: builds a table's partitioning from the AST and validates it.

use std::collections::BTreeMap;

use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_expr::OnBadValue;
use rutile_parser::ast::{self, PartitionMethod};
use rutile_planner::binder::{BindContext, bind_constant, bind_router, partition_key};
use rutile_schema::model::partition::router::{PartitionKey, encode_all, to_datum, value_context};
use rutile_schema::model::partition::{
    PartitionDeclaration, PartitionFunctionInfo, PartitionInfo, PartitionInput, PartitionValue,
    PartitionValues, Partitioning,
};
use rutile_schema::model::{ColumnId, TableInfo, engine};
use rutile_types::field_type::Family;
use rutile_types::{Datum, FieldType, MysqlType, SqlMode, format};

use super::comment::{self, warn_once};
use super::{expression, partition_expr};

/// Maximum number of partitions in a table, including subpartitions.
pub const PARTITIONS_MAX: u64 = 8192;
/// Maximum number of columns in a partitioning function.
const COLUMNS_MAX: usize = 16;

/// Sets a table's partitioning from its PARTITION BY clause. The columns and indexes must already be defined.
///
/// # Errors
///
/// Returns a MySQL partitioning error if the function, counts or values are invalid.
pub fn set_partitioning(
    table: &mut TableInfo,
    clause: &ast::PartitionClause,
    ctx: &StatementContext,
) -> Result<()> {
    // The checks are in MySQL's order, which decides the error of a statement with several faults.
    check_tablespaces(&clause.partitions, ctx)?;
    let function = function(table, &clause.function, ctx)?;
    let sub = clause.sub.as_ref().map(|sub| self::function(table, sub, ctx)).transpose()?;
    let by_value = matches!(function.method, PartitionMethod::Range | PartitionMethod::List);
    if sub.is_some() && !by_value {
        return Err(Error::Subpartition);
    }
    let zero = |what| Error::NoParts { what };
    if clause.count == Some(0) {
        return Err(zero("partitions"));
    }
    if clause.sub_count == Some(0) {
        return Err(zero("subpartitions"));
    }
    if by_value && clause.partitions.is_empty() {
        let name = if function.method == PartitionMethod::Range { "RANGE" } else { "LIST" };
        return Err(Error::PartitionsMustBeDefined { method: name });
    }
    let count = clause.count.unwrap_or(clause.partitions.len().max(1) as u64);
    let declared_subs = clause.partitions.first().map_or(0, |partition| partition.subpartitions.len());
    let sub_count = clause.sub_count.unwrap_or(declared_subs.max(1) as u64);
    if count.saturating_mul(sub_count) > PARTITIONS_MAX {
        return Err(too_many());
    }
    let declaration = |is_explicit: bool, count: Option<u64>| match (is_explicit, count) {
        (true, _) => PartitionDeclaration::Explicit,
        (false, Some(_)) => PartitionDeclaration::Count,
        (false, None) => PartitionDeclaration::Implicit,
    };
    let mut partitioning = Partitioning {
        function,
        sub,
        partitions: Vec::with_capacity(count as usize),
        declaration: declaration(!clause.partitions.is_empty(), clause.count),
        sub_declaration: declaration(declared_subs > 0, clause.sub_count),
        router: Default::default(),
    };
    table.partitioning = Some(partitioning.clone());
    partitioning.partitions = match clause.partitions.as_slice() {
        [] => {
            (0..count).map(|number| PartitionInfo::new(format!("p{number}"), PartitionValues::None)).collect()
        }
        defs => defs.iter().map(|def| build_partition(table, def, ctx)).collect::<Result<_>>()?,
    };
    if partitioning.sub.is_some() {
        name_subpartitions(&mut partitioning.partitions, sub_count as usize);
    }
    for function in std::iter::once(&partitioning.function).chain(&partitioning.sub) {
        check_function(table, function, ctx)?;
    }
    table.partitioning = Some(partitioning);
    Ok(())
}

/// Fails with `error`, which is only a warning while `foreign_key_checks` is off. Every dump turns it off,
/// and dumps of earlier releases can contain such definitions.
fn refuse_unless_restoring(error: Error, ctx: &StatementContext) -> Result<()> {
    if ctx.settings.foreign_key_checks {
        return Err(error);
    }
    warn_once(&error, &ctx.eval);
    Ok(())
}

/// Checks that partitions and their subpartitions name only the tablespaces that always exist.
///
/// # Errors
///
/// Returns error 3510 for any other tablespace.
pub fn check_tablespaces(defs: &[ast::PartitionDef], ctx: &StatementContext) -> Result<()> {
    for def in defs {
        for (_, name) in def.options.iter().filter(|(option, _)| option == "TABLESPACE") {
            if !matches!(name.as_str(), "innodb_file_per_table" | "innodb_system") {
                refuse_unless_restoring(Error::TablespaceMissingWithName { name: name.clone() }, ctx)?;
            }
        }
        check_tablespaces(&def.subpartitions, ctx)?;
    }
    Ok(())
}

/// Returns the error for a partitioned temporary table (1562).
pub fn no_temporary() -> Error {
    Error::PartitionNoTemporary
}

/// Returns the error for too many partitions (1499).
pub fn too_many() -> Error {
    Error::TooManyPartitions
}

/// Creates default subpartitions for the partitions that declare none.
pub fn name_subpartitions(partitions: &mut [PartitionInfo], count: usize) {
    for partition in partitions.iter_mut().filter(|partition| partition.subpartitions.is_empty()) {
        let name = |number| format!("{}sp{number}", partition.name);
        partition.subpartitions =
            (0..count).map(|number| PartitionInfo::new(name(number), PartitionValues::None)).collect();
    }
}

/// Builds a partition from its definition. The table's partitioning function must already be set.
///
/// # Errors
///
/// Fails if the name, engine or VALUES clause is invalid.
pub fn build_partition(
    table: &TableInfo,
    def: &ast::PartitionDef,
    ctx: &StatementContext,
) -> Result<PartitionInfo> {
    let mut info = with_options(table, def, ctx)?;
    info.values = values(table, def, ctx)?;
    for sub in &def.subpartitions {
        info.subpartitions.push(with_options(table, sub, ctx)?);
    }
    Ok(info)
}

/// Builds a partition or subpartition with its name and options. The last option of each kind wins.
fn with_options(table: &TableInfo, def: &ast::PartitionDef, ctx: &StatementContext) -> Result<PartitionInfo> {
    if def.name.is_empty() || def.name.ends_with(' ') {
        return Err(Error::WrongPartitionName);
    }
    let mut info = PartitionInfo::new(def.name.clone(), PartitionValues::None);
    for (name, value) in &def.options {
        let mut value = value.clone();
        match name.as_str() {
            "ENGINE" => {
                check_engine(table, &value, ctx)?;
                continue;
            }
            "DATA DIRECTORY" | "INDEX DIRECTORY" if ctx.eval.sql_mode.contains(SqlMode::NO_DIR_IN_CREATE) => {
                warn_once(&Error::DirectoryIgnored { option: name.clone() }, &ctx.eval);
                continue;
            }
            "COMMENT" => comment::enforce_partition_limit(&mut value, &def.name, &ctx.eval)?,
            _ => {}
        }
        info.options.retain(|(other, _)| other != name);
        info.options.push((name.clone(), value));
    }
    Ok(info)
}

/// Checks that a partition has the engine of its table. Without NO_ENGINE_SUBSTITUTION, an unknown engine
/// means that one.
fn check_engine(table: &TableInfo, name: &str, ctx: &StatementContext) -> Result<()> {
    match engine::canonical_name(name) {
        Some(known) if known == table.engine() => Ok(()),
        Some("CSV" | "MRG_MYISAM") => Err(Error::PartitionMerge),
        Some(_) => Err(Error::MixHandler),
        None => {
            let unknown = Error::UnknownStorageEngine { engine: name.to_owned() };
            if ctx.eval.sql_mode.contains(SqlMode::NO_ENGINE_SUBSTITUTION) {
                return Err(unknown);
            }
            warn_once(&unknown, &ctx.eval);
            Ok(())
        }
    }
}

fn function(
    table: &TableInfo,
    declared: &ast::PartitionFunctionDef,
    ctx: &StatementContext,
) -> Result<PartitionFunctionInfo> {
    let by = match &declared.by {
        ast::PartitionKeyDef::Expr(expr, text) => {
            partition_expr::check_syntax(expr, text)?;
            for column in expr.column_names() {
                let other_table =
                    column.table.as_ref().filter(|name| !name.eq_ignore_ascii_case(&table.name));
                if let Some(other) = other_table {
                    return Err(Error::bad_field(format!("{other}.{}", column.name), "partition function"));
                }
                if table.column_offset(&column.name).is_none() {
                    return Err(Error::bad_field(&column.name, "partition function"));
                }
            }
            let charset = ctx.eval.connection_collation.charset();
            PartitionInput::Expr(
                expr.canonical(charset, ctx.eval.client_charset).unwrap_or_else(|| text.clone()),
            )
        }
        ast::PartitionKeyDef::Columns(columns) => {
            for (position, name) in columns.iter().enumerate() {
                if columns[..position].iter().any(|other| other.eq_ignore_ascii_case(name)) {
                    return Err(Error::SameNamePartitionField { column: name.clone() });
                }
            }
            if columns.len() > COLUMNS_MAX {
                return Err(Error::TooManyPartitionFuncFields);
            }
            PartitionInput::Columns(columns.clone())
        }
    };
    let function = PartitionFunctionInfo { method: declared.method, by };
    // The values are converted to the types of the columns.
    if matches!(function.by, PartitionInput::Columns(_)) {
        check_function(table, &function, ctx)?;
    }
    Ok(function)
}

/// Checks that a partitioning function is allowed for the types of its columns.
pub(crate) fn check_function(
    table: &TableInfo,
    function: &PartitionFunctionInfo,
    ctx: &StatementContext,
) -> Result<()> {
    if let PartitionInput::Expr(text) = &function.by
        && !partition_expr::has_valid_arguments(table, &rutile_parser::parse_expr(text)?)
    {
        refuse_unless_restoring(Error::WrongExprInPartitionFunc, ctx)?;
    }
    match partition_key(table, function, ctx.bind_context(&[]))? {
        PartitionKey::Expr(expr) => partition_expr::check_bound(table, &expr)?,
        PartitionKey::Columns(columns) => {
            let is_range_or_list = matches!(function.method, PartitionMethod::Range | PartitionMethod::List);
            for (offset, ty) in &columns {
                check_column(&table.columns[*offset].name, ty, is_range_or_list)?;
            }
        }
    }
    Ok(())
}

fn not_allowed(column: &str) -> Error {
    Error::FieldTypeNotAllowedAsPartitionField { column: column.to_owned() }
}

fn check_column(name: &str, ty: &FieldType, is_range_or_list: bool) -> Result<()> {
    if ty.is_blob() || matches!(ty.tp, MysqlType::Json | MysqlType::Geometry | MysqlType::Vector) {
        return Err(Error::BlobFieldInPartFunc);
    }
    let by_key_only = matches!(ty.tp, MysqlType::Timestamp | MysqlType::Year | MysqlType::Bit)
        || matches!(ty.family(), Family::Double | Family::Decimal | Family::Enum);
    if is_range_or_list && by_key_only { Err(not_allowed(name)) } else { Ok(()) }
}

/// Converts a partition's VALUES clause to the types of the partitioning function.
fn values(table: &TableInfo, def: &ast::PartitionDef, ctx: &StatementContext) -> Result<PartitionValues> {
    let partitioning = table.partitioning.as_ref().ok_or_else(|| Error::internal("no partitioning"))?;
    let bind_ctx = ctx.bind_context(&[]);
    let key = partition_key(table, &partitioning.function, bind_ctx)?;
    let types = key.types();
    let is_column = matches!(key, PartitionKey::Columns(_));
    let only = |name: &str, values: &str| Error::PartitionWrongValues {
        method: name.to_owned(),
        values: values.to_owned(),
    };
    let convert = |list: &[ast::PartitionValueDef]| -> Result<Vec<PartitionValue>> {
        if list.len() != types.len() {
            return Err(Error::PartitionColumnList);
        }
        list.iter().zip(&types).map(|(value, ty)| constant(value, ty, is_column, &def.name, ctx)).collect()
    };
    match (&def.values, partitioning.function.method) {
        (ast::PartitionValuesDef::LessThan(list), PartitionMethod::Range) => {
            let list = convert(list)?;
            if list.contains(&PartitionValue::Null) {
                return Err(Error::NullInValuesLessThan);
            }
            Ok(PartitionValues::LessThan(list))
        }
        (ast::PartitionValuesDef::In(rows), PartitionMethod::List) => {
            let mut rows = rows.iter().map(|row| convert(row)).collect::<Result<Vec<_>>>()?;
            if !is_column {
                // NULL comes first.
                rows.sort_by_key(|row| row[..] != [PartitionValue::Null]);
            }
            Ok(PartitionValues::In(rows))
        }
        (ast::PartitionValuesDef::LessThan(_), _) => Err(only("RANGE", "LESS THAN")),
        (ast::PartitionValuesDef::In(_), _) => Err(only("LIST", "IN")),
        (ast::PartitionValuesDef::None, PartitionMethod::Range) => Err(Error::RangePartitionRequiresValues),
        (ast::PartitionValuesDef::None, PartitionMethod::List) => Err(Error::ListPartitionRequiresValues),
        (ast::PartitionValuesDef::None, _) => Ok(PartitionValues::None),
    }
}

fn constant(
    value: &ast::PartitionValueDef,
    ty: &FieldType,
    is_column: bool,
    partition: &str,
    ctx: &StatementContext,
) -> Result<PartitionValue> {
    let ast::PartitionValueDef::Expr(declared) = value else { return Ok(PartitionValue::MaxValue) };
    if let Some(column) = declared.column_names().first() {
        return Err(Error::bad_field(&column.name, "partition function"));
    }
    if expression::has_subquery(declared) || expression::has_variable(declared) {
        return Err(Error::PartitionFunctionIsNotAllowed);
    }
    let expr = bind_constant(declared, ctx.bind_context(&[]))?;
    let value = expr.eval_scalar(&ctx.eval)?;
    if !is_column {
        return match value {
            Datum::Null => Ok(PartitionValue::Null),
            Datum::Int(number) if number < 0 && ty.unsigned => Err(Error::PartitionConstDomain),
            Datum::Int(number) => Ok(PartitionValue::Number(number.to_string())),
            Datum::UInt(number) if !ty.unsigned && i64::try_from(number).is_err() => {
                Err(Error::PartitionConstDomain)
            }
            Datum::UInt(number) => Ok(PartitionValue::Number(number.to_string())),
            _ => Err(Error::ValuesIsNotIntType { partition: partition.to_string() }),
        };
    }
    let type_error = || Error::WrongTypeColumnValue;
    let value = match value {
        Datum::Null => return Ok(PartitionValue::Null),
        Datum::Int(_) | Datum::UInt(_) if ty.family() == Family::Int => {
            PartitionValue::Number(format::to_text(&value, expr.field_type()))
        }
        Datum::String(_) | Datum::Bytes(_) if ty.is_binary_string() => {
            let bytes = value.as_bytes().unwrap_or_default();
            if bytes.len() > ty.flen as usize {
                return Err(type_error());
            }
            PartitionValue::Bytes(hex::encode_upper(bytes))
        }
        Datum::String(text) if ty.family() != Family::Int => PartitionValue::Text(text),
        Datum::Time(_) | Datum::Duration(_) if ty.family() != Family::Int => {
            PartitionValue::Text(format::to_text(&value, expr.field_type()))
        }
        Datum::Bytes(bytes) if ty.is_string() => {
            PartitionValue::Text(ty.collation.charset().decode(&bytes).ok_or_else(type_error)?.into_owned())
        }
        _ => return Err(type_error()),
    };
    to_datum(&value, ty, &value_context(OnBadValue::Fail)).map_err(|_| type_error())?;
    Ok(value)
}

/// Validates the partitioning of a table after any change to its definition.
///
/// # Errors
///
/// Fails if the table has foreign keys, too many partitions, duplicate names or values, or a unique key
/// without all partitioning columns.
pub fn check(table: &TableInfo, ctx: &StatementContext) -> Result<()> {
    let Some(partitioning) = &table.partitioning else { return Ok(()) };
    if !table.foreign_keys.is_empty() {
        return Err(no_foreign_keys());
    }
    if table.columns.iter().any(|column| column.ty.is_geometry()) {
        return Err(Error::EngineDoesNotSupport { what: "GEOMETRY" });
    }
    super::index_kind::check_partitioned(table)?;
    let physical = partitioning.physical().count() as u64;
    if physical > PARTITIONS_MAX {
        return Err(too_many());
    }
    let bind_ctx = ctx.bind_context(&[]);
    check_partitions(partitioning, &partition_key(table, &partitioning.function, bind_ctx)?.types())?;
    super::names::check_partitions(table, ctx.schema.table_by_id(table.id).map(|(_, old)| &**old))?;
    let router = bind_router(table, bind_ctx)?.ok_or_else(|| Error::internal("no partitioning"))?;
    let columns = router.offsets();
    for index in table.indexes.iter().filter(|index| index.unique) {
        let has = |offset: &usize| index.columns.iter().any(|p| p.offset == *offset && p.prefix.is_none());
        if !columns.iter().all(has) {
            let kind = if index.primary { "PRIMARY KEY" } else { "UNIQUE INDEX" };
            return Err(Error::UniqueKeyNeedAllFieldsInPf { kind });
        }
    }
    Ok(())
}

/// Returns the error for a foreign key on a partitioned table (1506).
pub fn no_foreign_keys() -> Error {
    Error::ForeignKeyOnPartitioned
}

/// Checks the names and values of the partitions. `types` are those of the partitioning function.
///
/// # Errors
///
/// Fails if a name or value occurs twice, or if RANGE bounds do not increase.
pub fn check_partitions(partitioning: &Partitioning, types: &[FieldType]) -> Result<()> {
    check_names(partitioning)?;
    check_order(partitioning, types)
}

fn check_names(partitioning: &Partitioning) -> Result<()> {
    let mut names = std::collections::HashSet::new();
    for partition in &partitioning.partitions {
        for info in std::iter::once(partition).chain(&partition.subpartitions) {
            if !names.insert(info.name.to_lowercase()) {
                return Err(Error::SameNamePartition { partition: info.name.clone() });
            }
        }
    }
    Ok(())
}

/// Checks that RANGE bounds are strictly increasing and that LIST values are unique.
fn check_order(partitioning: &Partitioning, types: &[FieldType]) -> Result<()> {
    let eval = value_context(OnBadValue::Warn);
    let mut last = Vec::new();
    let mut seen = std::collections::HashSet::new();
    let count = partitioning.partitions.len();
    for (position, partition) in partitioning.partitions.iter().enumerate() {
        match &partition.values {
            PartitionValues::None => {}
            PartitionValues::LessThan(end) => {
                if position + 1 < count && end.iter().all(|value| *value == PartitionValue::MaxValue) {
                    return Err(Error::PartitionMaxvalue);
                }
                let end = encode_all(end, types, &eval)?;
                if end <= last {
                    return Err(Error::RangeNotIncreasing);
                }
                last = end;
            }
            PartitionValues::In(list) => {
                for value in list {
                    if !seen.insert(encode_all(value, types, &eval)?) {
                        return Err(Error::MultipleDefConstInListPart);
                    }
                }
            }
        }
    }
    Ok(())
}

/// Returns the IDs and types of the columns that decide the partition of a row.
pub(crate) fn input_columns(
    table: &TableInfo,
    ctx: BindContext<'_>,
) -> Result<BTreeMap<ColumnId, FieldType>> {
    let offsets = bind_router(table, ctx)?.into_iter().flat_map(|router| router.offsets());
    let columns = offsets.map(|offset| &table.columns[offset]);
    Ok(columns.map(|column| (column.id, column.ty.clone().with_not_null(false))).collect())
}
