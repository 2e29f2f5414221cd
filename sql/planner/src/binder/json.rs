//! Binding of JSON_TABLE and JSON_VALUE.

use std::rc::Rc;
use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_expr::func::json::value;
use rutile_expr::func::json::value::JsonValueFallback;
use rutile_expr::json_table::{JsonTableColumnSpec, JsonTableFallback, JsonTableSpec};
use rutile_expr::{EvalContext, Expr, OnBadValue};
use rutile_parser::ast;
use rutile_parser::ast::{JsonColumn, JsonFallback};
use rutile_schema::types;
use rutile_types::json::{JsonPath, invalid_json_error, invalid_path_error};
use rutile_types::{Collation, FieldType, geometry, json};

use super::mode::BindMode;
use super::resolved_names::NameRecorder;
use super::scope::{Clause, ScopeChain};
use super::types::cast_type;
use super::view::ViewStack;
use super::{Binder, ExprScope};
use crate::context::BindContext;
use crate::plan::logical::{LogicalJsonTable, LogicalPlan};
use crate::plan::schema::{OutputColumn, Schema};

/// Length of the VARCHAR that JSON_VALUE returns without RETURNING.
const VALUE_LENGTH: u32 = 512;

fn parse_path(text: &str) -> Result<JsonPath> {
    JsonPath::parse(text).map_err(invalid_path_error)
}

/// Binds JSON_TABLE as a plan with no input table. `lateral_scope` holds the columns that the document
/// may reference.
pub(super) fn bind_json_table(
    binder: &mut Binder<'_>,
    table: &ast::JsonTable,
    lateral_scope: &Rc<ScopeChain>,
) -> Result<LogicalPlan> {
    let mut names = ExprScope::new(lateral_scope, Clause::TableFunction);
    names.has_input = false;
    let document = binder.bind_expr(&table.document, &mut names);
    let document = document.map_err(|error| match (error, &table.document) {
        (Error::BadField { .. }, ast::Expr::Column(ast::ColumnName { table: Some(table), .. })) => {
            let clause = Clause::TableFunction.name().to_owned();
            Error::UnknownTable { table: table.clone(), clause }
        }
        (error, _) => error,
    })?;
    let document = binder.call("json_table", vec![document])?;
    let mut columns = Vec::new();
    let definition = JsonTableSpec {
        path: parse_path(&table.path)?,
        columns: json_columns(binder, &table.columns, &mut columns)?,
    };
    Ok(LogicalPlan::JsonTable(LogicalJsonTable {
        input: Box::new(LogicalPlan::dual()),
        document,
        table: Arc::new(definition),
        optional: false,
        schema: Schema::new(columns),
    }))
}

fn json_columns(
    binder: &mut Binder<'_>,
    definitions: &[JsonColumn],
    output: &mut Vec<OutputColumn>,
) -> Result<Vec<JsonTableColumnSpec>> {
    let mut columns = Vec::with_capacity(definitions.len());
    for column in definitions {
        columns.push(match column {
            JsonColumn::Ordinality(name) => {
                output.push(binder.ids.output(name, FieldType::bigint()));
                JsonTableColumnSpec::Ordinality
            }
            JsonColumn::Exists { name, ty, path: text } => {
                let ty =
                    json_type(binder.ctx, binder.mode, &binder.views, &mut binder.resolved_names, name, ty)?;
                output.push(binder.ids.output(name, ty.clone()));
                JsonTableColumnSpec::Exists { path: parse_path(text)?, name: name.clone(), ty }
            }
            JsonColumn::Value { name, ty, path: text, on_empty, on_error } => {
                let ty =
                    json_type(binder.ctx, binder.mode, &binder.views, &mut binder.resolved_names, name, ty)?;
                output.push(binder.ids.output(name, ty.clone()));
                JsonTableColumnSpec::Value {
                    path: parse_path(text)?,
                    on_empty: json_default(binder.ctx.eval, on_empty, name, &ty)?,
                    on_error: json_default(binder.ctx.eval, on_error, name, &ty)?,
                    name: name.clone(),
                    ty,
                }
            }
            JsonColumn::Nested { path: text, columns } => JsonTableColumnSpec::Nested(JsonTableSpec {
                path: parse_path(text)?,
                columns: json_columns(binder, columns, output)?,
            }),
        });
    }
    Ok(columns)
}

/// Returns the type of a column of JSON_TABLE. Text has the connection's collation by default, and a new view
/// writes that collation into its definition. In a stored view or program, the default is
/// [`Collation::DEFAULT`].
fn json_type(
    ctx: BindContext<'_>,
    mode: BindMode<'_>,
    views: &ViewStack,
    resolved_names: &mut NameRecorder,
    name: &str,
    ty: &ast::DataType,
) -> Result<FieldType> {
    let is_stored = views.in_view() || ctx.variable_types.is_some();
    let inherited = if is_stored { Collation::DEFAULT } else { ctx.eval.connection_collation };
    let defaults = types::DefaultCollations { inherited, utf8mb4: mode.utf8mb4_collation };
    let field_type = types::field_type(name, ty, ty.collate.as_deref(), defaults)?;
    if let Some(resolved) = resolved_names.get_mut() {
        resolved.record_collation(ty, field_type.collation);
    }
    Ok(field_type)
}

/// Binds an `ON EMPTY` or `ON ERROR` clause. A DEFAULT string is parsed as a JSON document.
fn json_default(
    eval: &EvalContext,
    fallback: &JsonFallback,
    name: &str,
    ty: &FieldType,
) -> Result<JsonTableFallback> {
    let literal = match fallback {
        JsonFallback::Null => return Ok(JsonTableFallback::Null),
        JsonFallback::Error => return Ok(JsonTableFallback::Error),
        JsonFallback::Default(literal) => literal,
    };
    let ast::Expr::Literal(ast::Literal::Str { value, .. }, _) = literal else {
        return Err(Error::not_supported("non-string DEFAULT value for a column in a JSON_TABLE expression"));
    };
    let text = String::from_utf8_lossy(value);
    let value = json::parse(&text).map_err(|error| invalid_json_error(error, 1, "JSON_TABLE"))?;
    match rutile_expr::json_table::convert(&strict_eval_context(eval), &value, name, ty) {
        Err(Error::NoJsonScalar { column }) => Err(Error::InvalidDefault { column }),
        converted => converted.map(|_| JsonTableFallback::Default(value)),
    }
}

fn strict_eval_context(eval: &EvalContext) -> EvalContext {
    EvalContext { on_bad_value: OnBadValue::Fail, ..eval.for_folding() }
}

pub(super) fn bind_json_value(
    binder: &mut Binder<'_>,
    value: &ast::JsonValue,
    names: &mut ExprScope<'_>,
) -> Result<Expr> {
    let document = binder.bind_expr(&value.document, names)?;
    let ty = match &value.returning {
        None => FieldType::varchar(VALUE_LENGTH, Collation::Utf8mb4_0900Bin),
        Some(ast::DataType { name: ast::TypeName::Geometry(Some(target)), .. }) => {
            let to = geometry::cast_name(*target).to_uppercase();
            return Err(Error::InvalidGeometryCast { from: "JSON".to_owned(), to });
        }
        Some(returning) => match cast_type(binder.ctx.eval, binder.in_stored_definition(), returning)? {
            ty if ty.has_charset() && !ty.is_binary_string() && returning.charset.is_none() => {
                ty.with_collation(Collation::Utf8mb4_0900Bin)
            }
            ty => ty,
        },
    };
    let strict = strict_eval_context(binder.ctx.eval);
    let mut bind_fallback = |fallback: &JsonFallback| -> Result<JsonValueFallback> {
        Ok(match fallback {
            JsonFallback::Null => JsonValueFallback::Null,
            JsonFallback::Error => JsonValueFallback::Error,
            JsonFallback::Default(literal) => {
                let literal = binder.bind_expr(literal, names)?;
                if !binder.in_stored_definition() {
                    value::check_default(&strict, &literal, &ty)?;
                }
                let cast = rutile_expr::registry::explicit_cast(literal, ty.clone());
                JsonValueFallback::Default(cast.eval_scalar(&strict)?)
            }
        })
    };
    let on_empty = bind_fallback(&value.on_empty)?;
    let on_error = bind_fallback(&value.on_error)?;
    parse_path(&value.path)?;
    Ok(value::call(document, &value.path, ty, on_empty, on_error))
}
