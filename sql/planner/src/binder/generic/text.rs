//! The literals of one execution, and their substitution into syntax trees.

use std::ops::Range;

use rutile_expr::{Volatility, registry};
use rutile_parser::ast;
use rutile_parser::ast::LiteralPosition;
use rutile_parser::text::shape::{ArgumentKind, Shape};

/// The text of one execution.
#[derive(Clone, Copy)]
pub struct ShapedText<'a> {
    pub shape: &'a Shape,
    pub text: &'a [u8],
}

impl<'a> ShapedText<'a> {
    /// Returns the text of an argument.
    pub fn argument(self, argument: usize) -> &'a [u8] {
        &self.text[self.shape.arguments[argument].span.clone()]
    }

    pub(super) fn kind(self, position: LiteralPosition) -> ArgumentKind {
        self.shape.arguments[usize::from(position.argument)].kind
    }

    /// Returns `template` with the literals of this text. `skipped` counts the literals of earlier rows.
    pub(super) fn instantiate(self, template: &ast::Expr, skipped: usize) -> Option<ast::Expr> {
        if let Some(LiteralPosition { argument, element, .. }) = position(template) {
            return self.shape.literal(self.text, argument.into(), skipped + usize::from(element));
        }
        let mut expr = template.clone();
        self.replace_literals(&mut expr, skipped)?;
        Some(expr)
    }

    fn replace_literals(self, expr: &mut ast::Expr, skipped: usize) -> Option<()> {
        use ast::Expr as E;
        let replace = |part: &mut ast::Expr| self.replace_literals(part, skipped);
        if position(expr).is_some() {
            *expr = self.instantiate(expr, skipped)?;
            return Some(());
        }
        match expr {
            E::Literal(..)
            | E::Column(_)
            | E::Param(_)
            | E::UserVar(_)
            | E::SystemVar { .. }
            | E::Unit(_) => Some(()),
            E::Unary { expr, .. }
            | E::Cast { expr, .. }
            | E::Collate { expr, .. }
            | E::ConvertUsing { expr, .. }
            | E::Interval { value: expr, .. } => replace(expr),
            E::Binary { left, right, .. } => replace(left).and(replace(right)),
            E::Function(function) => function.args.iter_mut().try_for_each(replace),
            E::Row(items) => items.iter_mut().try_for_each(replace),
            E::Case { operand, whens, else_ } => {
                let whens = whens.iter_mut().flat_map(|(when, then)| [when, then]);
                operand
                    .as_deref_mut()
                    .into_iter()
                    .chain(whens)
                    .chain(else_.as_deref_mut())
                    .try_for_each(replace)
            }
            E::Between { expr, low, high, .. } => replace(expr).and(replace(low)).and(replace(high)),
            E::Like { expr, pattern, escape, .. } => {
                replace(expr).and(replace(pattern)).and(escape.as_deref_mut().map_or(Some(()), replace))
            }
            E::InList { expr, list, .. } => {
                replace(expr)?;
                let Some(argument) = self.list_argument(list) else {
                    return list.iter_mut().try_for_each(replace);
                };
                *list = self.list(argument)?;
                Some(())
            }
            _ => None,
        }
    }

    /// Returns the argument that holds all elements of an IN list, if one does.
    pub(super) fn list_argument(self, list: &[ast::Expr]) -> Option<usize> {
        let first = match list.first()? {
            ast::Expr::Row(items) => position(items.first()?)?,
            scalar => position(scalar)?,
        };
        let is_list = matches!(self.kind(first), ArgumentKind::List | ArgumentKind::RowList { .. });
        is_list.then_some(first.argument.into())
    }

    /// Parses the elements of an IN list that is one argument.
    fn list(self, argument: usize) -> Option<Vec<ast::Expr>> {
        let literals = |elements: Range<usize>| -> Option<Vec<ast::Expr>> {
            elements.map(|element| self.shape.literal(self.text, argument, element)).collect()
        };
        let count = self.shape.arguments[argument].literal_count();
        let ArgumentKind::RowList { width } = self.shape.arguments[argument].kind else {
            return literals(0..count);
        };
        (0..count).step_by(width).map(|start| literals(start..start + width).map(ast::Expr::Row)).collect()
    }
}

/// Returns the position of a literal. For a negated literal such as `-5`, returns it only if the sign is part
/// of the same argument.
pub(in crate::binder) fn position(expr: &ast::Expr) -> Option<LiteralPosition> {
    match expr {
        ast::Expr::Literal(_, position) => position.filter(|position| !position.is_signed),
        ast::Expr::Unary { op: ast::UnaryOp::Neg, expr } => match **expr {
            ast::Expr::Literal(_, position) => position.filter(|position| position.is_signed),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the positions of all literals in an expression.
pub(in crate::binder) fn positions(expr: &ast::Expr) -> Vec<LiteralPosition> {
    let mut positions = Vec::new();
    expr.any(&mut |part| {
        if let ast::Expr::Literal(_, Some(position)) = part {
            positions.push(*position);
        }
        false
    });
    positions
}

/// Returns whether an expression can be bound outside its statement, and calls no function that is more
/// volatile than `volatility_max`.
pub(super) fn is_standalone(expr: &ast::Expr, volatility_max: Volatility) -> bool {
    use ast::Expr as E;
    !expr.any(&mut |part| match part {
        E::Function(call) => {
            let entry = registry::lookup_callable(&call.name).filter(|_| call.schema.is_none());
            call.over.is_some() || entry.is_none_or(|entry| entry.function.volatility > volatility_max)
        }
        E::Literal(..) | E::Param(_) | E::UserVar(_) | E::SystemVar { .. } | E::Unit(_) => false,
        E::Unary { .. } | E::Binary { .. } | E::Interval { .. } | E::Row(_) => false,
        E::Cast { .. } | E::Collate { .. } | E::ConvertUsing { .. } => false,
        _ => true,
    })
}

/// Returns whether an expression has a part that can differ between executions.
pub(in crate::binder) fn has_input(expr: &ast::Expr) -> bool {
    use ast::Expr as E;
    expr.any(&mut |part| {
        matches!(part, E::Literal(_, Some(_)) | E::Param(_) | E::UserVar(_) | E::SystemVar { .. })
    })
}
