//! Plain literals: literals that are copied from a statement's text to the slots of a [generic plan](super)
//! without being bound.
//!
//! An integer or an ASCII string needs no conversion if it is assigned, or compared with a column of its own
//! kind.

use rutile_base::checkpoint::checkpoint;
use rutile_expr::{EvalContext, Expr};
use rutile_parser::ast;
use rutile_parser::text::shape::{Shape, list_capacity};
use rutile_types::field_type::Family;
use rutile_types::{Collation, Datum, MysqlType};

use super::ShapedText;

/// The arguments that fill the slots of a site, in the order of the slots.
pub(super) struct PlainLiterals {
    arguments: Vec<usize>,
    /// Whether the literals must be strings rather than integers.
    are_strings: bool,
}

impl PlainLiterals {
    /// Returns the arguments of a site that is one literal, or that compares its only operand with literals.
    /// `argument_of` returns the argument of a literal.
    pub fn find(
        template: &ast::Expr,
        operands: &[Expr],
        eval: &EvalContext,
        argument_of: impl Fn(&ast::Expr) -> Option<usize>,
    ) -> Option<PlainLiterals> {
        let keeps_ascii = |collation: Collation| collation.charset().is_ascii_compatible();
        let (arguments, are_strings) = match (template, operands) {
            (ast::Expr::Literal(literal, _), []) => {
                (vec![argument_of(template)?], matches!(literal, ast::Literal::Str { .. }))
            }
            (_, [Expr::Column { field_type, .. }]) if is_comparison(template) => {
                let are_strings = match field_type.family() {
                    Family::Int if !matches!(field_type.tp, MysqlType::Year | MysqlType::Bit) => false,
                    Family::String if keeps_ascii(field_type.collation) => true,
                    _ => return None,
                };
                let children = template.children();
                let arguments: Vec<usize> = children.iter().copied().filter_map(argument_of).collect();
                (arguments.len() + 1 == children.len()).then_some((arguments, are_strings))?
            }
            _ => return None,
        };
        (!are_strings || keeps_ascii(eval.connection_collation))
            .then_some(PlainLiterals { arguments, are_strings })
    }

    /// Appends the contents of the slots for `text`. Returns `None` at a literal that is not plain.
    pub fn copy(&self, shape: &Shape, text: &[u8], values: &mut Vec<Datum>) -> Option<()> {
        for &argument in &self.arguments {
            let count = shape.arguments[argument].literal_count();
            for element in (0..list_capacity(count)).map(|element| element.min(count - 1)) {
                values.push(if self.are_strings {
                    Datum::String(shape.ascii_string(text, argument, element)?.to_owned())
                } else {
                    Datum::Int(shape.integer(text, argument, element)?)
                });
            }
        }
        Some(())
    }
}

/// Binds one literal of an argument without parsing it, if it is an unsigned number, an ASCII string or NULL.
pub(super) fn bind(
    text: ShapedText<'_>,
    argument: usize,
    element: usize,
    eval: &EvalContext,
) -> Option<Expr> {
    checkpoint(1);
    let ShapedText { shape, text } = text;
    if let Some(string) = shape.ascii_string(text, argument, element) {
        return Some(Expr::string(string, eval.connection_collation));
    }
    match shape.integer(text, argument, element) {
        Some(number) => Some(Expr::int(number)),
        None if shape.is_null(text, argument, element) => Some(Expr::null()),
        None => Expr::number(shape.decimal(text, argument, element)?).ok(),
    }
}

fn is_comparison(expr: &ast::Expr) -> bool {
    match expr {
        ast::Expr::Binary { op, .. } => op.is_comparison(),
        _ => matches!(expr, ast::Expr::Between { .. } | ast::Expr::InList { .. }),
    }
}
