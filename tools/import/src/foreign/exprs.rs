//! Translates the expressions in table definitions to MySQL, where it has an equivalent.

use rutile_parser::ast::quote_name as quoted;
use sqlparser::ast::{
    BinaryOperator as Binary, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, InTarget,
    UnaryOperator, Value,
};

/// Quotes a string literal.
pub fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Strips the casts and parentheses around an expression.
pub fn inner(expr: &Expr) -> &Expr {
    match expr {
        Expr::Cast { expr, .. } | Expr::Nested(expr) => inner(expr),
        expr => expr,
    }
}

pub fn name(name: &Ident) -> String {
    quoted(&name.value)
}

/// Translates an expression to MySQL syntax. Casts are dropped, because the columns have their own types.
/// Returns `None` if MySQL may have no equivalent.
pub fn to_mysql(expr: &Expr) -> Option<String> {
    let list =
        |exprs: &[Expr]| exprs.iter().map(to_mysql).collect::<Option<Vec<_>>>().map(|texts| texts.join(", "));
    let not = |negated: &bool| if *negated { "NOT " } else { "" };
    Some(match expr {
        Expr::Identifier(ident) => name(ident),
        Expr::CompoundIdentifier(idents) => name(idents.last()?),
        Expr::Cast { expr, .. } => to_mysql(expr)?,
        Expr::Nested(expr) => format!("({})", to_mysql(expr)?),
        Expr::Value(value) => match &value.value {
            Value::Number(number, _) => number.clone(),
            Value::SingleQuotedString(text) | Value::EscapedStringLiteral(text) => literal(text),
            Value::Boolean(true) => "TRUE".into(),
            Value::Boolean(false) => "FALSE".into(),
            Value::Null => "NULL".into(),
            _ => return None,
        },
        Expr::IsNull(expr) => format!("{} IS NULL", to_mysql(expr)?),
        Expr::IsNotNull(expr) => format!("{} IS NOT NULL", to_mysql(expr)?),
        Expr::In { expr, target: InTarget::List(members), negated, .. } => {
            format!("{} {}IN ({})", to_mysql(expr)?, not(negated), list(members)?)
        }
        // PostgreSQL rewrites IN as `= ANY (ARRAY[…])`.
        Expr::AnyOp { left, compare_op: Binary::Eq, right, .. } => {
            let Expr::Array(members) = inner(right) else { return None };
            format!("{} IN ({})", to_mysql(left)?, list(&members.elem)?)
        }
        Expr::Between { expr, negated, low, high } => {
            format!("{} {}BETWEEN {} AND {}", to_mysql(expr)?, not(negated), to_mysql(low)?, to_mysql(high)?)
        }
        Expr::BinaryOp { left, op: Binary::StringConcat, right } => {
            format!("CONCAT({}, {})", to_mysql(left)?, to_mysql(right)?)
        }
        Expr::BinaryOp { left, op, right } => {
            let is_supported = matches!(
                op,
                Binary::Plus
                    | Binary::Minus
                    | Binary::Multiply
                    | Binary::Modulo
                    | Binary::Gt
                    | Binary::Lt
                    | Binary::GtEq
                    | Binary::LtEq
                    | Binary::Eq
                    | Binary::NotEq
                    | Binary::And
                    | Binary::Or
            );
            is_supported.then_some(())?;
            format!("{} {op} {}", to_mysql(left)?, to_mysql(right)?)
        }
        Expr::UnaryOp { op: UnaryOperator::Not, expr } => format!("NOT {}", to_mysql(expr)?),
        Expr::UnaryOp { op: UnaryOperator::Minus, expr } => format!("-{}", to_mysql(expr)?),
        Expr::Function(function) => {
            let function_name = function.name.0.last()?.as_ident()?.value.to_ascii_lowercase();
            let FunctionArguments::List(arguments) = &function.args else { return None };
            let arguments = arguments.args.iter().map(|argument| match argument {
                FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => to_mysql(expr),
                _ => None,
            });
            let arguments = arguments.collect::<Option<Vec<_>>>()?.join(", ");
            let mysql_name = match &*function_name {
                "length" | "char_length" | "character_length" => "CHAR_LENGTH",
                "lower" => "LOWER",
                "upper" => "UPPER",
                "abs" => "ABS",
                "coalesce" => "COALESCE",
                "round" => "ROUND",
                "btrim" | "trim" => "TRIM",
                _ => return None,
            };
            format!("{mysql_name}({arguments})")
        }
        _ => return None,
    })
}
