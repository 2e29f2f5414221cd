//! The formatting functions of the `sys` schema. Each has one argument, and is expanded to an expression.
//!
//! See the MySQL manual, "sys Schema Stored Functions".

use std::rc::Rc;

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_expr::func::single_use::with_operands;
use rutile_parser::{ParseOptions, ast, parse_one};

use crate::binder::scope::{Clause, ScopeChain};
use crate::binder::{Binder, ExprScope};

/// The units of `format_time` in picoseconds.
const TIME_UNITS: [(&str, &str); 8] = [
    ("6048e14", "w"),
    ("864e14", "d"),
    ("36e14", "h"),
    ("6e13", "m"),
    ("1e12", "s"),
    ("1e9", "ms"),
    ("1e6", "us"),
    ("1e3", "ns"),
];

/// Returns the expression of a function, in which `?` is the argument.
fn definition(name: &str) -> Option<String> {
    let file_part = |position: i8| {
        format!(r"SUBSTRING_INDEX(SUBSTRING_INDEX(REPLACE(?, '\\', '/'), '/', {position}), '/', 1)")
    };
    Some(match name.to_ascii_lowercase().as_str() {
        "format_bytes" => "FORMAT_BYTES(ROUND(? + 0e0))".to_owned(),
        "format_time" => {
            let cases = TIME_UNITS.map(|(picos, unit)| {
                format!("WHEN ? >= {picos} THEN CONCAT(ROUND(? / {picos}, 2) + 0e0, ' {unit}')")
            });
            format!("CASE {} ELSE CONCAT(?, ' ps') END", cases.join(" "))
        }
        "format_statement" => {
            r"REPLACE(IF(CHAR_LENGTH(?) > 64, CONCAT(LEFT(?, 30), ' ... ', RIGHT(?, 30)), ?), '\n', ' ')"
                .to_owned()
        }
        // MySQL abbreviates its own directories, in which no file of Rutile lies.
        "format_path" => "CONCAT(?)".to_owned(),
        "extract_schema_from_file_name" => format!("LEFT({}, 64)", file_part(-2)),
        "extract_table_from_file_name" => {
            format!("LEFT(SUBSTRING_INDEX(REPLACE({}, '@0024', '$'), '.', 1), 64)", file_part(-1))
        }
        "quote_identifier" => "CONCAT('`', REPLACE(?, '`', '``'), '`')".to_owned(),
        _ => return None,
    })
}

/// Binds a call of a function in `sys`, or returns `None` if there is no such function.
pub(super) fn bind(
    binder: &mut Binder<'_>,
    call: &ast::Function,
    names: &mut ExprScope<'_>,
) -> Result<Option<Expr>> {
    let Some(definition) = definition(&call.name) else { return Ok(None) };
    let [argument] = &call.args[..] else {
        let name = format!("sys.{}", call.name);
        return Err(Error::WrongArgumentCount {
            kind: "FUNCTION",
            name,
            expected: 1,
            actual: call.args.len(),
        });
    };
    let argument = binder.bind_expr(argument, names)?;
    let parsed = parse_one(format!("DO {definition}").as_bytes(), ParseOptions::default())?;
    let ast::Statement::Do(body) = &parsed.statement else { return Ok(None) };
    let expanded = with_operands(vec![argument], |operands| {
        let mut own = Binder::new(binder.ctx, 0);
        own.params.set_variable_operands(vec![operands[0].clone(); definition.matches('?').count()]);
        let chain = Rc::new(ScopeChain::default());
        own.bind_expr(&body[0], &mut ExprScope::new(&chain, Clause::FieldList))
    });
    expanded.map(Some)
}
