//! Derives the types of `?` parameters from their context when a statement is prepared (MySQL manual,
//! "PREPARE Statement").
//!
//! Plans are built for the types of the values that a client binds. The derived types are reported to the
//! client, and drivers encode values by them: Connector/J marks a number as unsigned only if its parameter is.

use std::cell::RefCell;

use rutile_expr::Expr;
use rutile_expr::types::field_type::{DECIMAL_PRECISION_MAX, DECIMAL_SCALE_MAX, Family, LENGTH_UNSPECIFIED};
use rutile_expr::types::{Collation, FieldType, MysqlType};

use crate::plan::DerivedParam;
use rutile_parser::ast;

/// Collects the derived type of each parameter. The first context that determines a type wins.
pub(super) struct ParamDeriver {
    /// One entry per parameter while a statement is being prepared, and none otherwise.
    params: RefCell<Vec<Option<DerivedParam>>>,
}

impl ParamDeriver {
    pub(super) fn new(params: usize) -> Self {
        ParamDeriver { params: RefCell::new(vec![None; params]) }
    }

    /// Derives the type of `value`, if it is a parameter, from the type of its destination.
    pub(super) fn assign(&self, value: &ast::Expr, to: &FieldType) {
        if let ast::Expr::Param(index) = value
            && let Some(param) = self.params.borrow_mut().get_mut(*index)
        {
            param.get_or_insert_with(|| DerivedParam { ty: widest_type(to), is_assigned: true });
        }
    }

    /// Derives the types of the parameters that INSERT … SELECT selects directly.
    pub(super) fn assign_selected<'t>(&self, query: &ast::Query, to: impl Iterator<Item = &'t FieldType>) {
        let ast::SetExpr::Select(select) = &query.body else { return };
        for (item, ty) in select.items.iter().zip(to) {
            // The positions of the items after a wildcard are not known here.
            let ast::SelectItem::Expr { expr, .. } = item else { return };
            self.assign(expr, ty);
        }
    }

    /// Derives the types of the parameters among the operands of `function` from its other operands.
    pub(super) fn call(&self, function: &str, args: &[Expr]) {
        let mut params = self.params.borrow_mut();
        if params.is_empty() {
            return;
        }
        let (operands, is_arithmetic) = match function {
            "+" | "-" | "*" | "/" | "%" | "div" => (args, true),
            "=" | "<=>" | "<>" | "<" | "<=" | ">" | ">=" | "in" | "between" => (args, false),
            "coalesce" | "ifnull" | "nullif" | "greatest" | "least" => (args, false),
            "if" => (args.get(1..).unwrap_or_default(), false),
            _ => return,
        };
        // Higher indexes are the slots of subqueries.
        let count = params.len();
        let param_index = |operand: &Expr| match operand {
            Expr::Param { index, .. } if *index < count => Some(*index),
            _ => None,
        };
        let others = operands.iter().filter(|operand| param_index(operand).is_none());
        let mut types = others.map(Expr::field_type).filter(|ty| ty.tp != MysqlType::Null);
        let mut ty = match types.next() {
            Some(first) if is_arithmetic && !first.is_numeric() => FieldType::double(),
            Some(first) => widest_type(first),
            None => return,
        };
        ty.unsigned &= types.all(|other| other.unsigned);
        for index in operands.iter().filter_map(param_index) {
            params[index].get_or_insert_with(|| DerivedParam { ty: ty.clone(), is_assigned: false });
        }
    }

    pub(super) fn finish(self) -> Vec<Option<DerivedParam>> {
        self.params.into_inner()
    }
}

/// Returns the type of a parameter that stands for a value of type `ty`.
fn widest_type(ty: &FieldType) -> FieldType {
    match (ty.tp, ty.family()) {
        (MysqlType::Year | MysqlType::Date | MysqlType::Json, _) => FieldType::new(ty.tp),
        (MysqlType::Bit, _) => FieldType::new(ty.tp).with_flen(64),
        (_, Family::Int) => FieldType::bigint().with_unsigned(ty.unsigned).with_flen(21),
        (_, Family::Double) => FieldType::double().with_flen(23),
        (_, Family::Decimal) => FieldType::decimal(DECIMAL_PRECISION_MAX, DECIMAL_SCALE_MAX),
        (_, Family::Time) => FieldType::datetime(6),
        (_, Family::Duration) => FieldType::time(6),
        _ if ty.is_blob() => FieldType::varchar(LENGTH_UNSPECIFIED, ty.collation),
        _ if ty.is_binary_string() => FieldType::varchar(65_535, Collation::Binary),
        _ => DerivedParam::default_type(),
    }
}
