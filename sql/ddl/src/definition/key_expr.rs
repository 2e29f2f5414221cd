//! Functional key parts. Each is stored as a hidden virtual column that the index references like any other
//! column.

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_expr::result_metadata::MetadataScope;
use rutile_parser::ast;
use rutile_parser::ast::{IndexDef, IndexKeyPart, KeyKind};
use rutile_planner::binder::bind_over_columns;
use rutile_schema::model::{ColumnId, ColumnInfo, GeneratedColumn, IndexInfo};
use rutile_types::{Collation, FieldType, MysqlType};

use super::expression::{self, ExprOwner};
use super::index::FUNCTIONAL;

/// Maximum length of a utf8mb4 VARCHAR in characters. Longer strings are TEXT.
const CHARS_MAX: u32 = 16_383;

/// Returns whether an index definition has functional key parts.
pub fn has_any(def: &IndexDef) -> bool {
    def.columns.iter().any(|part| matches!(part.part, IndexKeyPart::Expr { .. }))
}

/// Checks that the index kind allows functional key parts.
///
/// # Errors
///
/// Returns error 3756, 3759, 3760 or 1210 for a primary, fulltext, spatial or vector index.
pub fn check_kind(def: &IndexDef) -> Result<()> {
    match def.kind {
        _ if !has_any(def) => Ok(()),
        KeyKind::Primary => Err(Error::FunctionalIndexPrimaryKey),
        KeyKind::Fulltext => Err(Error::FulltextFunctionalIndex),
        KeyKind::Spatial => Err(Error::SpatialFunctionalIndex),
        KeyKind::Vector => Err(super::index_kind::not_a_vector_column()),
        KeyKind::Unique | KeyKind::Plain => Ok(()),
    }
}

/// Returns the definition with each expression replaced by a hidden column, which is appended to `columns`.
///
/// # Errors
///
/// Fails if an expression is not allowed in an index.
pub fn with_columns(
    def: &IndexDef,
    columns: &mut Vec<ColumnInfo>,
    next_id: &mut ColumnId,
    ctx: &StatementContext,
) -> Result<IndexDef> {
    let mut def = def.clone();
    if !has_any(&def) {
        return Ok(def);
    }
    check_kind(&def)?;
    let index = def.name.clone().unwrap_or_else(|| FUNCTIONAL.to_owned());
    let mut multi = false;
    for (position, part) in def.columns.iter_mut().enumerate() {
        let IndexKeyPart::Expr { expr, text } = &part.part else { continue };
        let values = validate(&index, expr, text, columns, ctx)?;
        if values.elements.is_some() {
            if part.desc.is_some() {
                let left = "multi-valued index".to_owned();
                let right = "explicit index order".to_owned();
                return Err(Error::WrongUsage { left, right });
            }
            if std::mem::replace(&mut multi, true) {
                return Err(Error::not_supported("more than one multi-valued key part per index"));
            }
        }
        let is_free = |name: &String| columns.iter().all(|column| !column.name.eq_ignore_ascii_case(name));
        let mut names = (0..).map(|number| format!("!hidden!{index}!{position}!{number}"));
        let name = names.find(is_free).unwrap_or_default();
        columns.push(hidden(*next_id, name.clone(), values));
        *next_id = ColumnId(next_id.0 + 1);
        part.part = IndexKeyPart::Column { name, length: None };
    }
    Ok(def)
}

/// The expression and type of a functional key part.
struct KeyPartExpr {
    /// The stored text of the expression.
    expr: String,
    ty: FieldType,
    /// The element type of a multi-valued key part.
    elements: Option<FieldType>,
}

/// Validates the expression of a key part and derives its type.
fn validate(
    index: &str,
    expr: &ast::Expr,
    text: &str,
    columns: &[ColumnInfo],
    ctx: &StatementContext,
) -> Result<KeyPartExpr> {
    if matches!(expr, ast::Expr::Column(_)) {
        return Err(Error::FunctionalIndexOnField);
    }
    let stored = expression::stored(ExprOwner::KeyPart(index), expr, text, &ctx.eval)?;
    for name in expr.column_names() {
        let column = columns.iter().find(|c| !c.hidden && c.name.eq_ignore_ascii_case(&name.name));
        let column = column.ok_or_else(|| Error::bad_field(&name.name, "functional index"))?;
        if column.auto_increment {
            return Err(Error::FunctionalIndexRefAutoIncrement { index: index.to_string() });
        }
    }
    let context = ctx.bind_context(&[]);
    if let ast::Expr::Cast { expr, ty, array: true } = expr {
        let element_cast = ast::Expr::Cast { expr: expr.clone(), ty: ty.clone(), array: false };
        let element_cast = expression::stored(ExprOwner::KeyPart(index), &element_cast, text, &ctx.eval)?;
        let elements = element_type(bind_over_columns(&element_cast, columns, context)?.field_type(), ty)?;
        let ty = FieldType::new(MysqlType::Json);
        return Ok(KeyPartExpr { expr: stored, ty, elements: Some(elements) });
    }
    let bound = bind_over_columns(&stored, columns, context)?;
    let mut ty = bound.field_type().clone().with_not_null(false);
    if ty.is_string() {
        ty.flen = MetadataScope::default().describe(&bound).ty.flen;
    }
    match ty.tp {
        MysqlType::Geometry => Err(Error::SpatialFunctionalIndex),
        MysqlType::Json => Err(Error::FunctionalIndexOnJsonOrGeometryFunction),
        // A string expression counts as TEXT based on its length alone.
        _ if ty.is_blob() || (ty.is_string() && ty.flen > CHARS_MAX) => Err(Error::FunctionalIndexOnLob),
        _ => Ok(KeyPartExpr { expr: stored, ty, elements: None }),
    }
}

/// Returns the index type of array elements. Strings use the binary collation of JSON documents.
fn element_type(cast: &FieldType, declared: &ast::DataType) -> Result<FieldType> {
    let unsupported =
        |type_name: &str| Err(Error::not_supported(format!("CAST-ing data to array of {type_name}")));
    match cast.tp {
        MysqlType::Json => unsupported("JSON"),
        MysqlType::Double | MysqlType::Float => unsupported("DOUBLE"),
        _ if cast.is_string() && declared.length.is_none() => unsupported("char/binary BLOBs"),
        _ if cast.is_string() && !cast.is_binary_string() => {
            Ok(FieldType::varchar(cast.flen, Collation::Utf8mb4Bin))
        }
        _ => Ok(cast.clone().with_not_null(false)),
    }
}

fn hidden(id: ColumnId, name: String, values: KeyPartExpr) -> ColumnInfo {
    let KeyPartExpr { expr, ty, elements } = values;
    ColumnInfo {
        generated: Some(GeneratedColumn { expr, stored: false }),
        invisible: true,
        hidden: true,
        elements,
        ..ColumnInfo::new(id, name, ty)
    }
}

/// Returns the hidden columns that no index references.
pub fn orphans(columns: &[ColumnInfo], indexes: &[Arc<IndexInfo>]) -> Vec<ColumnId> {
    let named = |id: ColumnId| indexes.iter().any(|index| index.columns.iter().any(|part| part.column == id));
    columns.iter().filter(|column| column.hidden && !named(column.id)).map(|column| column.id).collect()
}
