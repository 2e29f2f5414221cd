//! Definitions of FULLTEXT, SPATIAL and VECTOR indexes: their options, and the columns and tables that allow
//! them.

use std::sync::Arc;

use rutile_error::{Error, Result, WarningLevel};
use rutile_executor::context::StatementContext;
use rutile_expr::fulltext::{FullTextOptions, FullTextParser, Stopwords};
use rutile_parser::ast::{IndexDef, IndexKeyPart, KeyKind};
use rutile_schema::model::{ColumnInfo, IndexInfo, IndexKind, TableInfo, VectorMetric, VectorOptions};
use rutile_schema::table::index_kind::spatial;
use rutile_types::MysqlType;

/// The values that MariaDB allows for the `M` option.
const VECTOR_M_RANGE: std::ops::RangeInclusive<u64> = 3..=200;

/// Returns the kind of the index that `def` declares. As in MySQL, any key on a geometry column is spatial.
///
/// # Errors
///
/// Fails if an option, a prefix or a sort order is invalid for the kind.
pub fn declared(def: &IndexDef, has_geometry: bool) -> Result<IndexKind> {
    let options = &def.options;
    let kind = match def.kind {
        KeyKind::Fulltext => IndexKind::FullText(FullTextOptions::new(match &options.parser {
            None => FullTextParser::BuiltIn,
            Some(name) if name.eq_ignore_ascii_case("ngram") => FullTextParser::Ngram,
            Some(name) => return Err(Error::FunctionNotDefined { name: name.clone() }),
        })),
        KeyKind::Vector => {
            let invalid =
                |option: &str, value: String| Error::IncorrectValue { kind: option.to_owned(), value };
            let metric = match options.distance.as_deref() {
                None | Some("EUCLIDEAN") => VectorMetric::Euclidean,
                Some("COSINE") => VectorMetric::Cosine,
                Some(other) => return Err(invalid("DISTANCE", other.to_owned())),
            };
            if let Some(m) = options.m.filter(|m| !VECTOR_M_RANGE.contains(m)) {
                return Err(invalid("M", m.to_string()));
            }
            IndexKind::Vector(VectorOptions { metric, m: options.m.map(|m| m as u32) })
        }
        KeyKind::Spatial => IndexKind::Spatial(None),
        _ if has_geometry || options.using.as_deref() == Some("RTREE") => IndexKind::Spatial(None),
        _ => return Ok(IndexKind::BTree),
    };
    if def.columns.iter().any(|part| part.desc.is_some()) {
        let left = "spatial/fulltext/hash index".to_owned();
        let right = "explicit index order".to_owned();
        return Err(Error::WrongUsage { left, right });
    }
    if matches!(kind, IndexKind::Spatial(_)) {
        if let Some(using) = options.using.clone().filter(|using| using != "RTREE") {
            return Err(Error::IndexTypeNotSupportedForSpatialIndex { using });
        }
        let has_prefix = |part: &IndexKeyPart| matches!(part, IndexKeyPart::Column { length: Some(_), .. });
        if has_geometry && def.columns.iter().any(|part| has_prefix(&part.part)) {
            return Err(Error::WrongSubKey);
        }
    }
    Ok(kind)
}

/// Validates the indexes of a definition against its columns, and completes the options of those that `old`
/// does not have.
///
/// # Errors
///
/// Fails if a column is not allowed in one of its indexes, or its SRID attribute changes under a SPATIAL
/// index.
pub fn prepare_new(table: &mut TableInfo, old: Option<&TableInfo>, ctx: &StatementContext) -> Result<()> {
    let columns = &table.columns;
    for index in &mut table.indexes {
        // A column that becomes a geometry column takes its indexes along. The table is rebuilt then.
        if index.kind.is_btree() && index.columns.iter().any(|part| columns[part.offset].ty.is_geometry()) {
            Arc::make_mut(index).kind = IndexKind::Spatial(None);
        }
        check_columns(index, columns)?;
        let column = &columns[index.columns[0].offset];
        let has_index =
            |old: &&TableInfo| old.indexes.iter().any(|i| i.id == index.id && i.kind == index.kind);
        if let Some(old) = old.filter(has_index) {
            if old.columns.iter().any(|before| before.id == column.id && before.srid != column.srid) {
                return Err(Error::CannotAlterSridDueToIndex { column: column.name.clone() });
            }
            continue;
        }
        if let IndexKind::FullText(options) = &mut Arc::make_mut(index).kind {
            apply_text_settings(options, ctx)?;
        }
        if let IndexKind::Spatial(surface) = &mut Arc::make_mut(index).kind {
            match column.srid {
                Some(srid) => *surface = ctx.eval.spatial_systems.get(srid).and_then(spatial::surface_of),
                None => warn_once(&Error::UselessSpatialIndex { column: column.name.clone() }, ctx),
            }
        }
    }
    check_document_id(table)
}

/// Copies the token sizes and the stopwords that are in effect into the options of a new FULLTEXT index.
fn apply_text_settings(options: &mut FullTextOptions, ctx: &StatementContext) -> Result<()> {
    let number = |name| Ok::<_, Error>(ctx.environment.variable(None, name)?.0.as_u64().unwrap_or(0) as u32);
    let (min, max) = match options.parser {
        FullTextParser::BuiltIn => ("innodb_ft_min_token_size", "innodb_ft_max_token_size"),
        FullTextParser::Ngram => ("ngram_token_size", "ngram_token_size"),
    };
    options.token_chars_min = number(min)?;
    options.token_chars_max = number(max)?;
    options.stopwords = match number("innodb_ft_enable_stopword")? {
        0 => Stopwords::Disabled,
        _ => ctx.stopwords.get().cloned().unwrap_or(Stopwords::Default),
    };
    Ok(())
}

/// Checks the column and the index by which InnoDB would identify the documents of a FULLTEXT index. They
/// have no other meaning here.
fn check_document_id(table: &TableInfo) -> Result<()> {
    const COLUMN: &str = "FTS_DOC_ID";
    let has_full_text = table.indexes.iter().any(|index| matches!(index.kind, IndexKind::FullText(_)));
    if !has_full_text || table.engine() != rutile_schema::model::engine::INNODB {
        return Ok(());
    }
    if let Some((_, ColumnInfo { name, ty, .. })) = table.column(COLUMN)
        && !(name == COLUMN && ty.tp == MysqlType::LongLong && ty.unsigned && ty.not_null)
    {
        return Err(Error::WrongDocumentIdColumn { column: name.clone() });
    }
    match table.index("FTS_DOC_ID_INDEX") {
        Some(index)
            if !index.unique
                || index.columns.iter().any(|part| table.columns[part.offset].name != COLUMN) =>
        {
            Err(Error::WrongDocumentIdIndex { index: index.name.clone() })
        }
        _ => Ok(()),
    }
}

/// Warns about each index that repeats an earlier one, unless `old` has it with the same number of key parts.
pub fn warn_of_duplicates(
    table: &TableInfo,
    old: Option<&TableInfo>,
    database: &str,
    ctx: &StatementContext,
) {
    let parts = |index: &IndexInfo| -> Vec<_> {
        index.columns.iter().map(|part| (part.column, part.prefix, part.desc)).collect()
    };
    let are_alike = |a: &IndexInfo, b: &IndexInfo| {
        (a.kind.name(), a.unique) == (b.kind.name(), b.unique)
            && (!a.kind.is_vector() || a.kind == b.kind)
            && (a.using == b.using || table.engine() == rutile_schema::model::engine::INNODB)
            && parts(a) == parts(b)
    };
    let declared: Vec<_> = table.indexes.iter().filter(|index| !index.primary && !index.generated).collect();
    for (position, index) in declared.iter().enumerate() {
        let is_same =
            |before: &Arc<IndexInfo>| before.id == index.id && before.columns.len() == index.columns.len();
        if !old.is_some_and(|old| old.indexes.iter().any(is_same))
            && declared[..position].iter().any(|earlier| are_alike(earlier, index))
        {
            let table = format!("{database}.{}", table.name);
            warn_once(&Error::DuplicateIndex { index: index.name.clone(), table }, ctx);
        }
    }
}

/// Adds a warning unless it exists, since a statement may build its definition several times.
pub(super) fn warn_once(warning: &Error, ctx: &StatementContext) {
    let message = warning.to_string();
    if ctx.eval.warnings.list().iter().all(|other| other.message != message) {
        ctx.eval.warnings.push(WarningLevel::Warning, warning.code(), message);
    }
}

fn check_columns(index: &IndexInfo, columns: &[ColumnInfo]) -> Result<()> {
    let indexed = || index.columns.iter().map(|part| &columns[part.offset]);
    let first = &columns[index.columns[0].offset];
    let on_virtual_column = match index.kind {
        IndexKind::BTree => return Ok(()),
        IndexKind::FullText(_) => {
            indexed().try_for_each(|column| check_text_column(column, first))?;
            "Fulltext index on virtual generated column"
        }
        _ if index.columns.len() > 1 => return Err(Error::TooManyKeyParts { max: 1 }),
        IndexKind::Spatial(_) if !first.ty.is_geometry() => return Err(Error::SpatialMustHaveGeometryColumn),
        IndexKind::Spatial(_) if first.is_virtual() => "Spatial index on virtual generated column",
        IndexKind::Spatial(_) if index.unique => return Err(Error::SpatialUniqueIndex),
        IndexKind::Spatial(_) if index.columns[0].prefix.is_some() => return Err(Error::WrongSubKey),
        IndexKind::Spatial(_) if !first.ty.not_null => return Err(Error::SpatialCantHaveNull),
        IndexKind::Spatial(_) => return Ok(()),
        IndexKind::Vector(_) if first.ty.tp != MysqlType::Vector => return Err(not_a_vector_column()),
        IndexKind::Vector(_) => "Vector index on virtual generated column",
    };
    if indexed().any(ColumnInfo::is_virtual) {
        Err(Error::UnsupportedActionOnGeneratedColumn { what: on_virtual_column })
    } else {
        Ok(())
    }
}

/// Returns MariaDB's error for a VECTOR index on anything but a VECTOR column.
pub fn not_a_vector_column() -> Error {
    Error::WrongArguments { to: "VECTOR INDEX".to_owned() }
}

/// Checks a column of a FULLTEXT index whose first column is `first`.
fn check_text_column(column: &ColumnInfo, first: &ColumnInfo) -> Result<()> {
    let ty = &column.ty;
    if ty.tp == MysqlType::Json {
        return Err(Error::JsonUsedAsKey { column: column.name.clone() });
    }
    let is_text = ty.is_string()
        && !ty.is_binary_string()
        && !matches!(ty.collation.charset().name(), "ucs2" | "utf16" | "utf16le" | "utf32");
    if is_text && ty.collation == first.ty.collation {
        Ok(())
    } else {
        Err(Error::BadFullTextColumn { column: column.name.clone() })
    }
}

/// Checks that a temporary table can have its indexes.
///
/// # Errors
///
/// Fails for a FULLTEXT index, as in InnoDB, or a VECTOR index.
pub fn check_temporary(table: &TableInfo) -> Result<()> {
    table.indexes.iter().try_for_each(|index| match index.kind {
        IndexKind::FullText(_) => Err(Error::NoFullTextOnTemporaryTable),
        IndexKind::Vector(_) => Err(Error::not_supported("VECTOR indexes on temporary tables")),
        IndexKind::BTree | IndexKind::Spatial(_) => Ok(()),
    })
}

/// Checks that a partitioned table can have its indexes. It cannot have geometry columns in the first place.
///
/// # Errors
///
/// Fails for a FULLTEXT index, as in InnoDB, or a VECTOR index.
pub fn check_partitioned(table: &TableInfo) -> Result<()> {
    table.indexes.iter().try_for_each(|index| match index.kind {
        IndexKind::FullText(_) => Err(Error::TableCantHandleFullText),
        IndexKind::Vector(_) => Err(Error::not_supported("VECTOR indexes on partitioned tables")),
        IndexKind::BTree | IndexKind::Spatial(_) => Ok(()),
    })
}
