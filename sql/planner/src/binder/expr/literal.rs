//! Binding of literals: their types, character sets and collations.

use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, Expr, convert};
use rutile_parser::ast;
use rutile_types::decimal::{DECIMAL_PRECISION_MAX, DecimalLiteral};
use rutile_types::{Charset, Collation, Decimal};

use crate::binder::builder::ExprBuilder;
use crate::binder::mode::BindMode;

pub(in crate::binder) fn bind_literal(
    builder: ExprBuilder<'_>,
    mode: BindMode<'_>,
    literal: &ast::Literal,
) -> Result<Expr> {
    use ast::Literal as L;
    Ok(match literal {
        L::Null => Expr::null(),
        L::Bool(value) => Expr::bool(*value),
        L::Int(value) => match i64::try_from(*value) {
            Ok(value) => Expr::int(value),
            Err(_) => Expr::number(&value.to_string())?,
        },
        L::Decimal(text) => bind_decimal(builder.eval(), text)?,
        L::Float(text) => Expr::number(text)?,
        L::Str { value, charset: None } => {
            let collation = mode.literal_collation.unwrap_or(builder.eval().connection_collation);
            match String::from_utf8(value.clone()) {
                Ok(text) => Expr::string(&convert::convert_charset(text, collation), collation),
                Err(error) => Expr::binary(error.into_bytes()),
            }
        }
        L::Str { value, charset: Some(charset) } => {
            // Recover the bytes that the client sent. A table definition holds the characters themselves.
            let client = if !mode.in_table_definition {
                mode.client_charset
            } else if value.is_ascii() {
                Charset::Utf8mb4
            } else {
                Charset::from_name(charset)?
            };
            match std::str::from_utf8(value) {
                Ok(text) => bind_introduced_string(mode, &client.sent_bytes(text), charset)?,
                Err(_) => bind_introduced_string(mode, value, charset)?,
            }
        }
        L::Hex { value, charset } | L::Bit { value, charset } => match charset {
            None => Expr::bytes(value.clone()),
            Some(charset) => bind_introduced_string(mode, value, charset)?,
        },
        L::Temporal { kind, value } => {
            let kind = match kind {
                ast::TemporalKind::Date => "date_literal",
                ast::TemporalKind::Time => "time_literal",
                ast::TemporalKind::Timestamp => "timestamp_literal",
            };
            let text = Expr::string(value, Collation::DEFAULT);
            builder.call(kind, vec![text])?.fold(builder.eval(), false)
        }
    })
}

/// Binds an exact number. If it has too many digits, it loses fractional ones or saturates, with a warning.
fn bind_decimal(eval: &EvalContext, text: &str) -> Result<Expr> {
    let error = match Expr::number(text) {
        Ok(number) => return Ok(number),
        Err(error) => error,
    };
    let literal = DecimalLiteral::new(text);
    let value = match literal.truncated() {
        Some(value) => value,
        None if literal.fits_mysql() => {
            return Err(Error::not_supported("an unquoted number of more than 76 digits in an expression"));
        }
        None => Decimal::max(DECIMAL_PRECISION_MAX, 0),
    };
    eval.warn(&error);
    Ok(Expr::decimal(value))
}

/// Binds `_charset'…'`, interpreting the bytes as text in that character set.
fn bind_introduced_string(mode: BindMode<'_>, value: &[u8], charset: &str) -> Result<Expr> {
    let charset = Charset::from_name(charset)?;
    let collation = charset.default_collation_with(mode.utf8mb4_collation);
    if collation == Collation::Binary {
        return Ok(Expr::binary(value.to_vec()));
    }
    let text = charset.decode(value).ok_or_else(|| Error::InvalidCharacterString {
        charset: charset.name().to_owned(),
        text: hex_prefix(value),
    })?;
    Ok(Expr::string(&text, collation))
}

/// Formats the first six bytes in hexadecimal for an error message.
fn hex_prefix(value: &[u8]) -> String {
    value.iter().take(6).map(|byte| format!("{byte:02X}")).collect()
}
