//! Binding of JSON_TABLE and JSON_VALUE.

use std::rc::Rc;
use std::sync::Arc;

use rutile_expr::func::json::value;
use rutile_expr::func::json::value::Returning;
use rutile_expr::json_table::{Column, Otherwise, Table};
use rutile_expr::types::json;
use rutile_expr::types::json::{Path, bad_path, bad_text};
use rutile_expr::types::{Collation, FieldType, MysqlType};
use rutile_expr::{EvalContext, Expr, OnBadValue};

use super::scope::{Clause, ScopeChain};
use super::{Binder, ExprScope};
use crate::plan::logical::{JsonTable, LogicalPlan};
use crate::plan::schema::{OutputColumn, Schema};
use rutile_catalog::types;
use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_parser::ast::{JsonColumn, JsonOtherwise};

/// Length of the VARCHAR that JSON_VALUE returns without RETURNING.
const VALUE_LENGTH: u32 = 512;

fn path(text: &str) -> Result<Path> {
    Ok(Path::parse(text).map_err(bad_path)?)
}

impl Binder<'_> {
    /// Binds JSON_TABLE as a plan with no input table. `lateral_scope` holds the columns that the document
    /// may reference.
    pub(super) fn bind_json_table(
        &mut self,
        table: &ast::JsonTable,
        beside: &Rc<ScopeChain>,
    ) -> Result<LogicalPlan> {
        let mut names = ExprScope::new(beside, Clause::TableFunction);
        let document = self.bind_expr(&table.document, &mut names);
        let document = document.map_err(|error| match (error, &table.document) {
            (Error::BadField { .. }, ast::Expr::Column(ast::ColumnName { table: Some(table), .. })) => {
                let clause = Clause::TableFunction.name().to_owned();
                Error::UnknownTable { table: table.clone(), clause }
            }
            (error, _) => error,
        })?;
        names.reject_applies("a subquery in JSON_TABLE that depends on the row")?;
        let document = self.call("json_table", vec![document])?;
        let mut columns = Vec::new();
        let made =
            Table { path: path(&table.path)?, columns: self.json_columns(&table.columns, &mut columns)? };
        Ok(LogicalPlan::JsonTable(JsonTable {
            input: Box::new(LogicalPlan::dual()),
            document,
            table: Arc::new(made),
            optional: false,
            schema: Schema::new(columns),
        }))
    }

    fn json_columns(
        &mut self,
        defined: &[JsonColumn],
        output: &mut Vec<OutputColumn>,
    ) -> Result<Vec<Column>> {
        let mut columns = Vec::with_capacity(defined.len());
        for column in defined {
            columns.push(match column {
                JsonColumn::Ordinality(name) => {
                    let ty = FieldType::new(MysqlType::Long).with_unsigned(true);
                    output.push(self.output(name, ty));
                    Column::Ordinality
                }
                JsonColumn::Exists { name, ty, path: text } => {
                    let ty = self.json_type(name, ty)?;
                    output.push(self.output(name, ty.clone()));
                    Column::Exists { path: path(text)?, name: name.clone(), ty }
                }
                JsonColumn::Value { name, ty, path: text, on_empty, on_error } => {
                    let ty = self.json_type(name, ty)?;
                    output.push(self.output(name, ty.clone()));
                    Column::Value {
                        path: path(text)?,
                        on_empty: self.json_default(on_empty, name, &ty)?,
                        on_error: self.json_default(on_error, name, &ty)?,
                        name: name.clone(),
                        ty,
                    }
                }
                JsonColumn::Nested { path: text, columns } => {
                    Column::Nested(Table { path: path(text)?, columns: self.json_columns(columns, output)? })
                }
            });
        }
        Ok(columns)
    }

    fn json_type(&self, name: &str, ty: &ast::DataType) -> Result<FieldType> {
        types::field_type(name, ty, ty.collate.as_deref(), Collation::DEFAULT)
    }

    /// Binds an `ON EMPTY` or `ON ERROR` clause. A DEFAULT string is parsed as a JSON document.
    fn json_default(&self, written: &JsonOtherwise, name: &str, ty: &FieldType) -> Result<Otherwise> {
        let literal = match written {
            JsonOtherwise::Null => return Ok(Otherwise::Null),
            JsonOtherwise::Error => return Ok(Otherwise::Error),
            JsonOtherwise::Default(literal) => literal,
        };
        let ast::Expr::Literal(ast::Literal::Str { value, .. }) = literal else {
            return Err(Error::not_supported(
                "non-string DEFAULT value for a column in a JSON_TABLE expression",
            ));
        };
        let text = String::from_utf8_lossy(value);
        let value = json::parse(&text).map_err(|bad| bad_text(bad, 1, "JSON_TABLE"))?;
        rutile_expr::json_table::convert(&self.strict(), &value, name, ty)?;
        Ok(Otherwise::Default(value))
    }

    fn strict(&self) -> EvalContext {
        EvalContext { on_bad_value: OnBadValue::Fail, ..self.ctx.statement.eval.for_folding() }
    }

    pub(super) fn bind_json_value(
        &mut self,
        value: &ast::JsonValue,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let document = self.bind_expr(&value.document, names)?;
        let ty = match &value.returning {
            None => FieldType::varchar(VALUE_LENGTH, Collation::Utf8mb4_0900Bin),
            Some(written) => match self.cast_type(written)? {
                ty if ty.has_charset() && !ty.is_binary_string() && written.charset.is_none() => {
                    ty.with_collation(Collation::Utf8mb4_0900Bin)
                }
                ty => ty,
            },
        };
        let strict = self.strict();
        let mut otherwise = |written: &JsonOtherwise| -> Result<Returning> {
            Ok(match written {
                JsonOtherwise::Null => Returning::Null,
                JsonOtherwise::Error => Returning::Error,
                JsonOtherwise::Default(literal) => {
                    let literal = self.bind_expr(literal, names)?;
                    let cast = rutile_expr::registry::explicit_cast(literal, ty.clone());
                    Returning::Default(cast.eval_scalar(&strict)?)
                }
            })
        };
        let (on_empty, on_error) = (otherwise(&value.on_empty)?, otherwise(&value.on_error)?);
        path(&value.path)?;
        Ok(value::call(document, &value.path, ty, on_empty, on_error))
    }
}
