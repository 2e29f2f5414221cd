//! Binding of expression leaves: literals, parameters, variables and columns.

use rutile_error::{Error, Result};
use rutile_expr::{Expr, convert};
use rutile_parser::{NameCase, ast};
use rutile_types::decimal::{DECIMAL_PRECISION_MAX, DecimalLiteral};
use rutile_types::{Charset, Collation, Datum, Decimal, FieldType};

use super::hex_prefix;
use crate::binder::query::select::BoundItem;
use crate::binder::scope::{Clause, names_equal};
use crate::binder::{Binder, ExprScope};
use crate::context::VariableScope;
use crate::plan::exprs::column_expr;
use crate::plan::schema::ColumnId;

impl Binder<'_> {
    pub(in crate::binder) fn bind_literal(&self, literal: &ast::Literal) -> Result<Expr> {
        use ast::Literal as L;
        Ok(match literal {
            L::Null => Expr::null(),
            L::Bool(value) => Expr::bool(*value),
            L::Int(value) => match i64::try_from(*value) {
                Ok(value) => Expr::int(value),
                Err(_) => Expr::number(&value.to_string())?,
            },
            L::Decimal(text) => self.bind_decimal(text)?,
            L::Float(text) => Expr::number(text)?,
            L::Str { value, charset: None } => {
                let collation = self.literal_collation.unwrap_or(self.ctx.eval.connection_collation);
                match String::from_utf8(value.clone()) {
                    Ok(text) => Expr::string(&convert::convert_charset(text, collation), collation),
                    Err(error) => Expr::binary(error.into_bytes()),
                }
            }
            L::Str { value, charset: Some(charset) } => {
                // Recover the bytes that the client sent. A table definition holds the characters themselves.
                let client = if !self.in_table_definition {
                    self.client_charset
                } else if value.is_ascii() {
                    Charset::Utf8mb4
                } else {
                    Charset::from_name(charset)?
                };
                match std::str::from_utf8(value) {
                    Ok(text) => self.bind_introduced_string(&client.sent_bytes(text), charset)?,
                    Err(_) => self.bind_introduced_string(value, charset)?,
                }
            }
            L::Hex { value, charset } | L::Bit { value, charset } => match charset {
                None => Expr::bytes(value.clone()),
                Some(charset) => self.bind_introduced_string(value, charset)?,
            },
            L::Temporal { kind, value } => {
                let kind = match kind {
                    ast::TemporalKind::Date => "date_literal",
                    ast::TemporalKind::Time => "time_literal",
                    ast::TemporalKind::Timestamp => "timestamp_literal",
                };
                let text = Expr::string(value, Collation::DEFAULT);
                self.call(kind, vec![text])?.fold(self.ctx.eval, false)
            }
        })
    }

    /// Binds an exact number. If it has too many digits, it loses fractional ones or saturates, with a warning.
    fn bind_decimal(&self, text: &str) -> Result<Expr> {
        let error = match Expr::number(text) {
            Ok(number) => return Ok(number),
            Err(error) => error,
        };
        let literal = DecimalLiteral::new(text);
        let value = match literal.truncated() {
            Some(value) => value,
            None if literal.fits_mysql() => {
                return Err(Error::not_supported(
                    "an unquoted number of more than 76 digits in an expression",
                ));
            }
            None => Decimal::max(DECIMAL_PRECISION_MAX, 0),
        };
        self.ctx.eval.warn(&error);
        Ok(Expr::decimal(value))
    }

    /// Binds `_charset'…'`, interpreting the bytes as text in that character set.
    fn bind_introduced_string(&self, value: &[u8], charset: &str) -> Result<Expr> {
        let charset = Charset::from_name(charset)?;
        let collation = charset.default_collation_with(self.utf8mb4_collation);
        if collation == Collation::Binary {
            return Ok(Expr::binary(value.to_vec()));
        }
        let text = charset.decode(value).ok_or_else(|| Error::InvalidCharacterString {
            charset: charset.name().to_owned(),
            text: hex_prefix(value),
        })?;
        Ok(Expr::string(&text, collation))
    }

    pub(super) fn bind_user_var(&mut self, name: &str) -> Result<Expr> {
        if let Some(field) = self.load_variables.get(&name.to_lowercase()) {
            return Ok(column_expr(field));
        }
        self.ctx.eval.state.mark_execution_dependent();
        let mut args = vec![Expr::string(name, Collation::DEFAULT)];
        if !self.assigned_variables.contains(&name.to_lowercase()) {
            return self.call("getvar", args);
        }
        if let Some(ty) = self.assigned_types.get(&name.to_lowercase()) {
            args.push(Expr::literal(Datum::Null, ty.clone()));
        }
        let mut read = self.call("getvar_now", args)?;
        if let Expr::Call(call) = &mut read {
            self.variable_scales.widen_read(name, &mut call.field_type);
        }
        Ok(read)
    }

    pub(super) fn bind_system_var(&mut self, scope: Option<ast::VarScope>, name: &str) -> Result<Expr> {
        self.ctx.eval.state.mark_execution_dependent();
        let scope = scope.map(|scope| match scope {
            ast::VarScope::Session => VariableScope::Session,
            ast::VarScope::Global | ast::VarScope::Persist | ast::VarScope::PersistOnly => {
                VariableScope::Global
            }
        });
        let (value, ty): (Datum, FieldType) = self.ctx.environment.variable(scope, name)?;
        let is_text = ty.is_string();
        let value = Expr::literal(value, ty);
        // A system constant has weaker coercibility than a column, but stronger than a literal.
        if is_text { self.call("system_value", vec![value]) } else { Ok(value) }
    }

    pub(super) fn bind_column(&mut self, name: &ast::ColumnName, names: &mut ExprScope<'_>) -> Result<Expr> {
        self.record_column(name, names);
        match self.bind_scope_column(name, names) {
            Err(error @ Error::BadField { .. }) if name.table.is_none() => {
                let item = names.chain.outer_item(&name.name)?.ok_or(error)?;
                // A window result that comes through a derived table is an ordinary column.
                let computed =
                    |id: &ColumnId| self.window_columns.contains(id) && !names.chain.has_column(*id);
                if item.columns().iter().any(computed) {
                    Err(Error::MisplacedWindowAlias { name: name.name.clone() })
                } else {
                    self.outer_item_value(item)
                }
            }
            bound => bound,
        }
    }

    fn bind_scope_column(&mut self, name: &ast::ColumnName, names: &mut ExprScope<'_>) -> Result<Expr> {
        if names.clause == Clause::Having && !names.in_aggregate {
            return bind_having_column(name, names);
        }
        match names.chain.resolve(name, names.clause) {
            Ok(column) => Ok(column_expr(column)),
            Err(error @ Error::BadField { .. }) => {
                // HAVING may aggregate a select list item that is computed from the grouping columns.
                let may_be_item = !names.in_aggregate || names.clause == Clause::Having;
                let alias = if name.table.is_none() && may_be_item {
                    find_item_by_title(self.ctx.schema.name_case(), names.items, name, names.clause)?
                } else {
                    None
                };
                let is_call = |id: &usize| {
                    let calls = names.aggregates.iter().flat_map(|aggregates| &aggregates.calls);
                    calls.into_iter().any(|call| call.output.id == *id)
                };
                if names.in_aggregate && alias.is_some_and(|item| item.expr.columns().iter().any(is_call)) {
                    return Err(Error::InvalidGroupFunction);
                }
                alias.map(|item| item.expr.clone()).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }
}

/// Resolves a column in HAVING: first grouping columns, then select list titles, then selected columns. Other
/// columns of this query are unknown.
fn bind_having_column(name: &ast::ColumnName, names: &mut ExprScope<'_>) -> Result<Expr> {
    let scope = &names.chain.scope;
    let group_ids =
        names.aggregates.as_ref().map(|aggregates| aggregates.group_ids.as_slice()).unwrap_or_default();
    if let Some(column) = scope.find_among(name, Clause::Having, |id| group_ids.contains(&id))? {
        return Ok(column_expr(column));
    }
    if name.table.is_none()
        && let Some(item) =
            find_item_by_title(names.chain.scope.name_case, names.items, name, Clause::Having)?
    {
        let is_window_result =
            |id: &ColumnId| names.aggregates.as_ref().is_some_and(|a| a.windows.computes(*id));
        if item.expr.columns().iter().any(is_window_result) {
            return Err(Error::MisplacedWindowAlias { name: name.name.clone() });
        }
        return Ok(item.expr.clone());
    }
    let is_selected = |id| names.items.iter().any(|item| item.column.as_ref().is_some_and(|c| c.id == id));
    if let Some(column) = scope.find_among(name, Clause::Having, is_selected)? {
        return Ok(column_expr(column));
    }
    match scope.find(name, Clause::Having) {
        Ok(None) => names.chain.resolve(name, Clause::Having).map(column_expr),
        Ok(Some(_)) | Err(_) => Err(Error::bad_field(name.to_string(), Clause::Having.name())),
    }
}

/// Finds a select list item by alias or title. The title may be the text of an expression.
fn find_item_by_title<'i>(
    case: NameCase,
    items: &'i [BoundItem],
    name: &ast::ColumnName,
    clause: Clause,
) -> Result<Option<&'i BoundItem>> {
    let by_alias = crate::binder::query::select::find_item(case, items, name, clause)?;
    Ok(by_alias.or_else(|| items.iter().find(|item| names_equal(&item.title, &name.name))))
}
