//! Collation coercibility of view columns.
//!
//! A column normally has implicit coercibility, but a view column that is a string literal or has a COLLATE clause
//! keeps the coercibility of its definition. See "Collation Coercibility in Expressions" in the MySQL manual.

use rutile_expr::func::coercion::derivation;
use rutile_expr::{Coercibility, Expr, registry};

use super::Binder;
use crate::plan::schema::ColumnId;
use rutile_error::Result;

/// The definition of a view column whose coercibility is not implicit.
#[derive(Clone)]
pub(super) enum ViewString {
    Literal(Expr),
    ExplicitCollation,
}

impl Binder<'_> {
    /// Records the coercibility of a select list item, if it belongs to a view that is not built in.
    pub(super) fn record_coercibility(&mut self, column: ColumnId, definition: &Expr) {
        if self.views.last().is_none_or(|view| view.0 < 0) {
            return;
        }
        let string = match (derivation(definition).coercibility, definition) {
            (Coercibility::Explicit, _) => ViewString::ExplicitCollation,
            (Coercibility::Coercible, Expr::Literal { .. }) => ViewString::Literal(definition.clone()),
            _ => return,
        };
        self.view_strings.insert(column, string);
    }

    /// Returns the definition of `operand` if it is a view column whose coercibility is not implicit.
    pub(super) fn view_string(&self, operand: &Expr) -> Option<&ViewString> {
        let Expr::Column { index, .. } = operand else { return None };
        self.view_strings.get(index)
    }

    /// Gives the view columns among a function's arguments their coercibility, if it can affect the result.
    pub(super) fn with_view_coercibility(&self, function: &str, args: Vec<Expr>) -> Result<Vec<Expr>> {
        if self.view_strings.is_empty() || !(function == "coercibility" || has_mixed_collations(&args)) {
            return Ok(args);
        }
        // Parameters and some functions are coercible here but not in MySQL. A literal would
        // conflict with them, so it remains a column.
        let would_conflict = args.iter().any(|arg| {
            !matches!(arg, Expr::Literal { .. }) && derivation(arg).coercibility == Coercibility::Coercible
        });
        let with_own_coercibility = |arg: Expr| match self.view_string(&arg) {
            Some(ViewString::ExplicitCollation) => {
                let collation = arg.field_type().collation;
                registry::collate(arg, collation)
            }
            // An outer join or ROLLUP can make the column NULL.
            Some(ViewString::Literal(literal)) if !would_conflict => {
                self.call("if", vec![self.call("is_null", vec![arg])?, Expr::null(), literal.clone()])
            }
            _ => Ok(arg),
        };
        args.into_iter().map(with_own_coercibility).collect()
    }
}

fn has_mixed_collations(args: &[Expr]) -> bool {
    let mut strings = args.iter().map(Expr::field_type).filter(|ty| ty.has_charset());
    strings.next().is_some_and(|first| strings.any(|other| other.collation != first.collation))
}
