//! Binding of expressions: resolves column names, infers function types and inserts implicit casts.

pub(super) mod full_text;
pub(super) mod literal;
mod operand;
pub(super) mod search_key;
pub(super) mod stored_function;
mod sys_functions;
pub(super) mod vector;

use rutile_error::{Error, Result};
use rutile_expr::expr::resumable::is_conditional;
use rutile_expr::func::single_use::with_operands;
use rutile_expr::func::{control, spatial};
use rutile_expr::{Call, Expr, Volatility, registry};
use rutile_parser::ast;
use rutile_parser::ast::{BinaryOp, Truth, UnaryOp};
use rutile_types::field_type::Family;
use rutile_types::time::interval::IntervalUnit;
use rutile_types::{Collation, Datum, FieldType, MysqlType, SqlMode, Time, geometry};

use self::full_text::bind_match;
use self::literal::bind_literal;
use self::operand::bind_system_var;
use self::search_key::{SearchRole, compute_ahead, search_role};
use self::stored_function::bind_stored_function;
use self::vector::{indexed_distance, is_vector_distance};
use super::builder::op_name;
use super::default::default_constant;
use super::generic::bind_site;
use super::json::bind_json_value;
use super::mode::BindMode;
use super::query::aggregate::bind_aggregate;
use super::query::rollup::bind_grouping;
use super::query::table::resolve_table;
use super::query::window::bind_window_function;
use super::types::cast_type;
use super::{Binder, ExprScope, params};

/// The predicates whose result has the type of an ordinary integer.
const INTEGER_PREDICATES: [&str; 6] =
    ["gtid_subset", "json_contains", "json_contains_path", "json_overlaps", "json_valid", "member_of"];

impl Binder<'_> {
    /// Binds a scalar expression.
    pub(super) fn bind_expr(&mut self, expr: &ast::Expr, names: &mut ExprScope<'_>) -> Result<Expr> {
        let role = search_role(self.ctx, expr, names);
        let parent_role = names.search_role;
        names.search_role = role;
        let mut bound = self.nested(|binder| binder.bind_node(expr, names));
        names.search_role = parent_role;
        if role == SearchRole::Operand
            && let Ok(value) = &mut bound
        {
            compute_ahead(&mut self.ids, &mut self.subqueries, value, names.in_branch);
        }
        bound
    }

    fn bind_node(&mut self, expr: &ast::Expr, names: &mut ExprScope<'_>) -> Result<Expr> {
        use ast::Expr as E;
        if let Some(bound) = bind_site(self, expr, names)? {
            return Ok(bound);
        }
        match expr {
            E::Literal(literal, position) => {
                self.recorder.pin(*position);
                bind_literal(self.builder(), self.mode, literal)
            }
            E::Column(name) => {
                self.params.site_operand(name).map_or_else(|| self.bind_column(name, names), Ok)
            }
            E::Param(index) => Ok(self.params.bind_param(self.ctx, *index)),
            E::UserVar(name) => self.variables.bind_read(self.params.builder(self.ctx.eval), name),
            E::SystemVar { scope, name } => bind_system_var(self.ctx, self.builder(), *scope, name),
            E::Assign { var, value } => {
                self.properties.add(rutile_expr::SideEffect::Assigns);
                self.ctx.eval.state.mark_execution_dependent();
                let value = self.bind_expr(value, names)?;
                self.variables.record_assignment(var, value.field_type());
                let var = Expr::string(var, Collation::DEFAULT);
                self.call("setvar", vec![var, value])
            }
            E::Unary { op, expr } => self.bind_unary(*op, expr, names),
            E::Binary { op, left, right } => self.bind_binary(*op, left, right, names),
            E::IsNull { expr, negated } => {
                let value = self.bind_expr(expr, names)?;
                let test = self.call("is_null", vec![value])?;
                self.builder().negate_if(*negated, test)
            }
            E::IsTruth { expr, truth, negated } => {
                let value = self.bind_expr(expr, names)?;
                let name = match truth {
                    Truth::True => "is_true",
                    Truth::False => "is_false",
                    Truth::Unknown => "is_null",
                };
                let test = self.call(name, vec![value])?;
                self.builder().negate_if(*negated, test)
            }
            E::Between { expr, low, high, negated } => self.bind_between(expr, low, high, *negated, names),
            E::InList { expr, list, negated } => self.bind_in_list(expr, list, *negated, names),
            E::InSubquery { expr, query, negated } => {
                let op = if *negated { "<>" } else { "=" };
                self.bind_quantified(expr, op, *negated, query, names)
            }
            E::Quantified { left, op, all, query } => {
                self.bind_quantified(left, op_name(*op), *all, query, names)
            }
            E::Exists(query) => self.bind_exists(query, names),
            E::Subquery(query) => self.bind_scalar_subquery(query, names),
            E::Like { expr, pattern, escape, negated } => {
                let mut args = vec![self.bind_expr(expr, names)?, self.bind_expr(pattern, names)?];
                let eval = self.ctx.eval;
                match escape {
                    Some(escape) => args.push(self.bind_expr(escape, names)?),
                    None if eval.sql_mode.contains(SqlMode::NO_BACKSLASH_ESCAPES) => {
                        args.push(Expr::string("", eval.connection_collation));
                    }
                    None => {}
                }
                let test = self.call("like", args)?;
                self.builder().negate_if(*negated, test)
            }
            E::Regexp { expr, pattern, negated } => {
                let args = vec![self.bind_expr(expr, names)?, self.bind_expr(pattern, names)?];
                let test = self.call("regexp", args)?;
                self.builder().negate_if(*negated, test)
            }
            E::MemberOf { expr, array } => {
                let args = vec![self.bind_expr(expr, names)?, self.bind_expr(array, names)?];
                self.call("member_of", args).map(|test| mark_json_boolean(self.mode, test))
            }
            E::Row(_) => Err(Error::OperandColumns { columns: 1 }),
            E::Case { operand, whens, else_ } => {
                self.bind_case(operand.as_deref(), whens, else_.as_deref(), names)
            }
            other => self.bind_function_like(other, names),
        }
    }

    /// Binds function calls, including functions with special syntax.
    fn bind_function_like(&mut self, expr: &ast::Expr, names: &mut ExprScope<'_>) -> Result<Expr> {
        use ast::Expr as E;
        match expr {
            E::Cast { expr, ty, array } => {
                if *array {
                    return Err(Error::not_supported(
                        "Use of CAST( .. AS .. ARRAY) outside of functional index in CREATE(non-SELECT)/ALTER TABLE or in general expressions",
                    ));
                }
                let value = self.bind_expr(expr, names)?;
                if let ast::TypeName::Geometry(Some(target)) = ty.name {
                    return self.call(&format!("cast_as_{}", geometry::cast_name(target)), vec![value]);
                }
                let ty = cast_type(self.ctx.eval, self.in_stored_definition(), ty)?;
                spatial::check_cast(&value, &ty)?;
                Ok(registry::explicit_cast(value, ty))
            }
            E::JsonValue(value) => bind_json_value(self, value, names),
            E::AtUtc(instant) => {
                let value = self.bind_expr(instant, names)?;
                let is_literal = matches!(**instant, E::Literal(ast::Literal::Temporal { .. }, _));
                if !is_literal && !matches!(value.field_type().tp, MysqlType::Timestamp | MysqlType::Null) {
                    return Err(Error::InvalidCast { to: "TIMESTAMP WITH TIME ZONE" });
                }
                let epoch = Expr::literal(Datum::Time(Time::date(1970, 1, 1)), FieldType::datetime(0));
                let seconds = self.call("unix_timestamp", vec![value])?;
                self.call("date_add", vec![epoch, seconds, unit_expr(IntervalUnit::Second)])
            }
            E::ConvertUsing { expr, charset } => {
                let value = self.bind_expr(expr, names)?;
                Ok(convert_using(value, rutile_types::Charset::from_name(charset)?))
            }
            E::Collate { expr, collation } => {
                let value = self.bind_expr(expr, names)?;
                let collation = Collation::from_name(collation)?;
                registry::collate(value, collation)
            }
            E::Function(function) => {
                let bound = self.bind_function(function, names)?;
                if let Some(resolved) = self.resolved_names.get_mut() {
                    resolved.record_fsp(function, bound.field_type().decimals);
                }
                Ok(mark_json_boolean(self.mode, bound))
            }
            E::Extract { unit, expr } => {
                let value = self.bind_expr(expr, names)?;
                self.call("extract", vec![unit_expr(*unit), value])
            }
            E::Trim { side, remove: remove_expr, from } => {
                let value = self.bind_expr(from, names)?;
                let remove = match remove_expr {
                    Some(remove_expr) => self.bind_expr(remove_expr, names)?,
                    None => Expr::string(" ", self.ctx.eval.connection_collation),
                };
                let side = match side {
                    ast::TrimSide::Both => "BOTH",
                    ast::TrimSide::Leading => "LEADING",
                    ast::TrimSide::Trailing => "TRAILING",
                };
                self.call("trim", vec![value, remove, Expr::string(side, Collation::Utf8mb4Bin)])
            }
            E::Char { args, charset } => {
                let args = args.iter().map(|arg| self.bind_expr(arg, names)).collect::<Result<_>>()?;
                let bytes = self.call("char", args)?;
                match charset {
                    None => Ok(bytes),
                    Some(charset) => {
                        let charset = rutile_types::Charset::from_name(charset)?;
                        Ok(convert_using(bytes, charset))
                    }
                }
            }
            E::Unit(unit) => Ok(unit_expr(*unit)),
            E::Default(Some(name)) => self.bind_default_function(name, names),
            E::Default(None) => Err(Error::not_supported("DEFAULT here")),
            E::Values(name) => bind_values_function(name, names),
            E::Match { columns, against, mode } => bind_match(self, columns, against, *mode, names),
            other => Err(Error::internal(format!("cannot bind expression {other:?}"))),
        }
    }

    /// Binds a condition other than an IN subquery. Any value except 0 and NULL is true.
    pub(super) fn bind_predicate(&mut self, expr: &ast::Expr, names: &mut ExprScope<'_>) -> Result<Expr> {
        let bound = self.bind_expr(expr, names)?;
        // As in MySQL, `IS NULL` on a NOT NULL date column matches zero dates, for ODBC compatibility.
        if let (ast::Expr::IsNull { negated: false, .. }, [column @ Expr::Column { field_type, .. }]) =
            (expr, bound.args())
            && field_type.not_null
            && matches!(field_type.tp, MysqlType::Date | MysqlType::DateTime)
        {
            let zero = Expr::literal(Datum::Time(rutile_types::Time(0)), field_type.clone());
            let is_zero = self.call("=", vec![column.clone(), zero])?;
            return self.call("or", vec![bound, is_zero]);
        }
        self.builder().truth_value(bound)
    }

    /// Binds a scalar, a row constructor or a row subquery as a list of values.
    pub(super) fn bind_row(&mut self, expr: &ast::Expr, names: &mut ExprScope<'_>) -> Result<Vec<Expr>> {
        match expr {
            // Nested rows are flattened for comparison.
            ast::Expr::Row(parts) => {
                let mut values = Vec::with_capacity(parts.len());
                for part in parts {
                    match part {
                        ast::Expr::Row(_) => values.extend(self.bind_row(part, names)?),
                        part => values.push(self.bind_expr(part, names)?),
                    }
                }
                Ok(values)
            }
            ast::Expr::Subquery(query) => self.bind_row_subquery(query, names),
            scalar => Ok(vec![self.bind_expr(scalar, names)?]),
        }
    }

    fn bind_unary(&mut self, op: UnaryOp, expr: &ast::Expr, names: &mut ExprScope<'_>) -> Result<Expr> {
        // A minus sign before digits is part of the literal, so -9223372036854775808 is a BIGINT.
        if let (UnaryOp::Neg, ast::Expr::Literal(ast::Literal::Int(value), position)) = (op, expr)
            && *value <= 1 << 63
        {
            self.recorder.pin(*position);
            return Ok(Expr::int((*value as i64).wrapping_neg()));
        }
        let value = self.bind_expr(expr, names)?;
        match op {
            UnaryOp::Plus => Ok(value),
            UnaryOp::Not => self.call("not", vec![value]),
            UnaryOp::Neg => self.call("neg", vec![value]),
            UnaryOp::BitNot => self.call("~", vec![value]),
        }
    }

    fn bind_binary(
        &mut self,
        op: BinaryOp,
        left: &ast::Expr,
        right: &ast::Expr,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let has_rows = match (left, right) {
            (ast::Expr::Row(_), _) | (_, ast::Expr::Row(_)) => true,
            (ast::Expr::Subquery(query), ast::Expr::Subquery(_)) => may_select_row(&query.body),
            _ => false,
        };
        if op.is_comparison() && has_rows {
            let left = self.bind_row(left, names)?;
            let right = self.bind_row(right, names)?;
            if matches!(op, BinaryOp::Eq | BinaryOp::NullSafeEq | BinaryOp::Ne) {
                return self.builder().compare_rows(op, left, right);
            }
            return with_operands(left, |left| {
                with_operands(right, |right| self.builder().compare_rows(op, left, right))
            });
        }
        match (op, left, right) {
            (BinaryOp::Add | BinaryOp::Sub, value, ast::Expr::Interval { value: amount, unit }) => {
                let name = if op == BinaryOp::Add { "date_add" } else { "date_sub" };
                let args =
                    vec![self.bind_expr(value, names)?, self.bind_expr(amount, names)?, unit_expr(*unit)];
                return self.call(name, args);
            }
            (BinaryOp::Add, ast::Expr::Interval { value: amount, unit }, value) => {
                let args =
                    vec![self.bind_expr(value, names)?, self.bind_expr(amount, names)?, unit_expr(*unit)];
                return self.call("date_add", args);
            }
            _ => {}
        }
        let mut args = if params::is_arithmetic(op) {
            self.bind_operands(&[left, right], None, names)?
        } else if matches!(op, BinaryOp::And | BinaryOp::Or) {
            vec![self.bind_expr(left, names)?, self.bind_logical_branch(right, names)?]
        } else {
            vec![self.bind_expr(left, names)?, self.bind_expr(right, names)?]
        };
        if op == BinaryOp::SoundsLike {
            args = args.into_iter().map(|arg| self.call("soundex", vec![arg])).collect::<Result<_>>()?;
        }
        let result = self.call(op_name(op), args)?;
        if op == BinaryOp::JsonUnquote { self.call("json_unquote", vec![result]) } else { Ok(result) }
    }

    fn bind_between(
        &mut self,
        expr: &ast::Expr,
        low: &ast::Expr,
        high: &ast::Expr,
        negated: bool,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let value = self.bind_expr(expr, names)?;
        let low = self.bind_expr(low, names)?;
        let high = self.bind_expr(high, names)?;
        // An index on an ENUM or SET is not in the order of the text, so only an equality can use it.
        // `e BETWEEN 'a' AND 'a'` therefore becomes `e = 'a'`.
        let is_one_member =
            value.field_type().family() == Family::Enum && matches!(low, Expr::Literal { .. }) && low == high;
        let test = if is_one_member {
            self.call("=", vec![value, low])?
        } else {
            self.call("between", vec![value, low, high])?
        };
        self.builder().negate_if(negated, test)
    }

    fn bind_in_list(
        &mut self,
        expr: &ast::Expr,
        list: &[ast::Expr],
        negated: bool,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        if matches!(expr, ast::Expr::Row(_)) || matches!(list, [ast::Expr::Row(_), ..]) {
            let left = self.bind_row(expr, names)?;
            let test = with_operands(left, |left| {
                let mut equalities = Vec::with_capacity(list.len());
                for item in list {
                    let right = self.bind_row(item, names)?;
                    equalities.push(self.builder().compare_rows(BinaryOp::Eq, left.clone(), right)?);
                }
                self.builder().connect("or", equalities)
            })?;
            return self.builder().negate_if(negated, test);
        }
        let mut args = vec![self.bind_expr(expr, names)?];
        for item in list {
            args.push(self.bind_expr(item, names)?);
        }
        let test = self.call("in", args)?;
        self.builder().negate_if(negated, test)
    }

    fn bind_case(
        &mut self,
        operand: Option<&ast::Expr>,
        whens: &[(ast::Expr, ast::Expr)],
        else_: Option<&ast::Expr>,
        names: &mut ExprScope<'_>,
    ) -> Result<Expr> {
        let operand = operand.map(|operand| self.bind_expr(operand, names)).transpose()?;
        // An operand that differs between evaluations must not be copied into each condition.
        let differs =
            |call: &Call| call.func.volatility == Volatility::Volatile && call.func.name != "getvar_now";
        let (operand, single_use) = match operand {
            Some(operand) if whens.len() > 1 && operand.any_call(&differs) => (None, Some(operand)),
            operand => (operand, None),
        };
        let mut conditions = Vec::with_capacity(whens.len());
        for (when, _) in whens {
            let mut condition = if conditions.is_empty() {
                self.bind_expr(when, names)?
            } else {
                self.bind_branch(when, names)?
            };
            if let Some(operand) = &operand {
                let sides = vec![
                    self.builder().coerce_case_operand(operand, &condition),
                    self.builder().coerce_case_operand(&condition, operand),
                ];
                condition = self.call("=", sides)?;
            }
            conditions.push(condition);
        }
        let results: Vec<&ast::Expr> = whens.iter().map(|(_, then)| then).chain(else_).collect();
        let mut results = self.bind_operands(&results, Some(0), names)?;
        let else_ = else_.and_then(|_| results.pop());
        let Some(operand) = single_use else {
            return self.builder().case(conditions.into_iter().zip(results).collect(), else_);
        };
        let position = self.call("field", std::iter::once(operand).chain(conditions).collect())?;
        control::case_by_position(self.ctx.eval, position, results, else_)
    }

    fn bind_function(&mut self, function: &ast::Function, names: &mut ExprScope<'_>) -> Result<Expr> {
        let mut name = if is_vector_distance(self.ctx, &self.uses, &mut self.properties, function) {
            "vector_distance".to_owned()
        } else {
            function.name.to_ascii_lowercase()
        };
        if let Some(over) = &function.over {
            return bind_window_function(self, function, over, names);
        }
        if function.schema.is_some() || !ast::Function::is_native(&name) {
            return bind_stored_function(self, function, names);
        }
        if rutile_types::function_names::is_aggregate(&name) {
            return bind_aggregate(self, function, names);
        }
        if name == "grouping" {
            return bind_grouping(self, function, names);
        }
        // The arguments from this position on have the type of the result.
        let first_operand = match name.as_str() {
            "if" => function.args.len().min(1),
            name if params::has_uniform_arguments(name) => 0,
            _ => function.args.len(),
        };
        let (others, operands) = function.args.split_at(first_operand);
        let mut args = Vec::with_capacity(function.args.len());
        for arg in others {
            match arg {
                ast::Expr::Interval { value, unit } => {
                    args.push(self.bind_expr(value, names)?);
                    args.push(unit_expr(*unit));
                }
                arg if !args.is_empty() && is_conditional(&name) => args.push(self.bind_branch(arg, names)?),
                arg => args.push(self.bind_expr(arg, names)?),
            }
        }
        let first_branch = is_conditional(&name).then_some(usize::from(others.is_empty()));
        args.extend(self.bind_operands(&operands.iter().collect::<Vec<_>>(), first_branch, names)?);
        match name.as_str() {
            "current_user" if args.is_empty() => {
                let (Some(definer), _) = self.uses.principal() else {
                    return self.call("current_user", args);
                };
                let ty = self.call("current_user", args)?.field_type().clone();
                let account = Expr::literal(Datum::String(format!("{}@{}", definer.0, definer.1)), ty);
                return self.call("system_value", vec![account]);
            }
            "last_insert_id" if args.is_empty() => {
                self.properties.add(registry::side_effect(&name));
                return self.variables.bind_insert_id(self.builder());
            }
            "any_value" if args.len() == 1 => {
                self.facts.record_any_value(&args[0]);
                let value = args.swap_remove(0);
                if let Some(aggregates) = &mut names.aggregates {
                    aggregates.any_value.extend(value.columns());
                }
                return Ok(value);
            }
            "name_const" if args.len() == 2 => {
                let [name, value] = &function.args[..] else {
                    return Err(Error::internal("NAME_CONST expects two arguments"));
                };
                if matches!(name, ast::Expr::Literal(ast::Literal::Null, _)) {
                    return Err(Error::ReservedSyntax);
                }
                if !is_named_constant(value) || !matches!(name, ast::Expr::Literal(..)) {
                    return Err(Error::WrongArguments { to: "NAME_CONST".to_owned() });
                }
                return Ok(args.swap_remove(1));
            }
            "json_search" if args.get(3).is_some_and(has_several_chars) && !self.in_stored_definition() => {
                return Err(Error::WrongArguments { to: "ESCAPE".to_owned() });
            }
            "vec_distance" => name = indexed_distance(&self.uses, &args, names).map_or(name, str::to_owned),
            "adddate" | "subdate" if args.len() == 2 => args.push(unit_expr(IntervalUnit::Day)),
            _ => {}
        }
        self.properties.add(registry::side_effect(&name));
        self.params.deriver().call(&name, &args);
        match registry::resolve(self.ctx.eval, &name, args) {
            Err(Error::DoesNotExist { .. }) => {
                let db = self.ctx.database.unwrap_or_default();
                Err(Error::DoesNotExist { kind: "FUNCTION", name: format!("{db}.{}", function.name) })
            }
            Err(Error::WrongParamCount { .. }) => {
                Err(Error::WrongParamCount { function: function.name.clone() })
            }
            other => other,
        }
    }

    fn bind_default_function(&mut self, name: &ast::ColumnName, names: &mut ExprScope<'_>) -> Result<Expr> {
        self.resolved_names.record_column(name, names);
        let column = names.chain.resolve(name, names.clause)?;
        if let Some(info) = self.mode.definition_columns.get(column.id) {
            return default_constant(self.ctx.eval, info);
        }
        let name = ast::ObjectName { schema: Some(column.db.clone()), name: column.org_table.clone() };
        let (_, table) = resolve_table(self.ctx, &self.views, &self.recorder, &name, &[])?;
        match table.column(&column.org_name) {
            Some((_, info)) => default_constant(self.ctx.eval, info),
            None => Err(Error::NoDefaultForField { column: column.name.clone() }),
        }
    }

    /// Shorthand for [`ExprBuilder::call`](super::builder::ExprBuilder::call).
    pub(super) fn call(&self, name: &str, args: Vec<Expr>) -> Result<Expr> {
        self.builder().call(name, args)
    }
}

/// Marks a call of one of the [`INTEGER_PREDICATES`], so that its result converts to a JSON boolean. In a
/// table definition the result remains a number, because existing rows and indexes hold numbers.
fn mark_json_boolean(mode: BindMode<'_>, mut value: Expr) -> Expr {
    if let Expr::Call(call) = &mut value
        && INTEGER_PREDICATES.contains(&call.func.name)
        && !mode.in_table_definition
    {
        call.field_type.boolean = true;
    }
    value
}

/// Binds `VALUES(c)`, a column of the row that would have been inserted.
fn bind_values_function(name: &ast::ColumnName, names: &mut ExprScope<'_>) -> Result<Expr> {
    let column = names.chain.resolve(name, names.clause)?;
    Ok(match names.values_row {
        Some(first) if column.id < first => Expr::column(first + column.id, &column.name, column.ty.clone()),
        _ => Expr::null(),
    })
}

/// Splits a conjunction into its conjuncts.
pub(super) fn conjuncts(expr: &ast::Expr) -> Vec<&ast::Expr> {
    let mut parts = Vec::new();
    let mut stack = vec![expr];
    while let Some(expr) = stack.pop() {
        match expr {
            ast::Expr::Binary { op: BinaryOp::And, left, right } => stack.extend([&**right, &**left]),
            part => parts.push(part),
        }
    }
    parts
}

/// Returns whether a query can have more than one column.
fn may_select_row(body: &ast::SetExpr) -> bool {
    match body {
        ast::SetExpr::Select(select) => !matches!(select.items[..], [ast::SelectItem::Expr { .. }]),
        ast::SetExpr::SetOp { left, .. } => may_select_row(left),
        ast::SetExpr::Query(query) => may_select_row(&query.body),
        ast::SetExpr::Values(_) | ast::SetExpr::Table(_) => true,
    }
}

fn has_several_chars(value: &Expr) -> bool {
    matches!(value, Expr::Literal { value: Datum::String(text), .. } if text.chars().count() > 1)
}

/// Returns whether `value` is valid for NAME_CONST: a literal, optionally with a sign or collation.
fn is_named_constant(value: &ast::Expr) -> bool {
    match value {
        ast::Expr::Literal(literal, _) => {
            !matches!(literal, ast::Literal::Bool(_) | ast::Literal::Temporal { .. })
        }
        ast::Expr::Unary { op: UnaryOp::Neg, expr } | ast::Expr::Collate { expr, .. } => {
            matches!(&**expr, ast::Expr::Literal(..))
        }
        _ => false,
    }
}

/// `CONVERT(expr USING charset)`
fn convert_using(value: Expr, charset: rutile_types::Charset) -> Expr {
    let ty = FieldType::varchar(rutile_types::field_type::LENGTH_UNSPECIFIED, charset.default_collation());
    registry::explicit_cast(value, ty)
}

pub(super) fn unit_expr(unit: IntervalUnit) -> Expr {
    Expr::string(unit.name(), Collation::Utf8mb4Bin)
}
