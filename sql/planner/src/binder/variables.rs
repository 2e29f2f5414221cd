//! User variables (`@name`) that a statement reads or assigns.

use std::collections::{HashMap, HashSet};

use rutile_error::Result;
use rutile_expr::Expr;
use rutile_expr::func::system::info::UNCHANGED_INSERT_ID;
use rutile_parser::ast;
use rutile_types::{Collation, Datum, FieldType};

use super::builder::ExprBuilder;
use super::variable_scales::VariableScales;
use crate::plan::exprs::column_expr;
use crate::plan::schema::OutputColumn;

/// A statement's use of user variables. All names are in lower case.
#[derive(Default)]
pub(super) struct UserVariables {
    /// The variables that the statement assigns anywhere. They are read again for each row.
    assigned: HashSet<String>,
    /// The types of the assignments that have been bound so far.
    assigned_types: HashMap<String, FieldType>,
    scales: VariableScales,
    /// Whether the statement is known not to assign `LAST_INSERT_ID()`.
    keeps_insert_id: bool,
    /// The variables that receive fields of LOAD DATA, with the columns that stand for those fields.
    load_fields: HashMap<String, OutputColumn>,
}

impl UserVariables {
    /// Starts a pass of the binder with the scales that the earlier passes have found.
    pub fn with_scales(scales: VariableScales) -> Self {
        UserVariables { scales, ..UserVariables::default() }
    }

    /// Returns the scales for binding the statement again, if a read would round a value after `passes`
    /// passes.
    pub fn scales_for_next_pass(&self, passes: usize) -> Option<VariableScales> {
        // Each pass carries a scale to one more variable, so there is no need for more passes than variables.
        // Without this bound, the scale in `@a := @a * 0.5` would grow in every pass.
        self.scales.for_next_pass().filter(|_| passes <= self.assigned.len())
    }

    /// Finds the variables that `statement` assigns. This must precede the binding of any read.
    pub fn find_assignments(&mut self, statement: &ast::Statement) {
        statement.for_each_assigned_variable(&mut |name| {
            self.assigned.insert(name.to_lowercase());
        });
        self.keeps_insert_id = !statement.assigns_last_insert_id();
    }

    /// Binds `LAST_INSERT_ID()`. Unless the statement assigns it, it is a constant that keys can be searched
    /// for. The rows that the statement inserts change it only afterwards.
    pub fn bind_insert_id(&self, builder: ExprBuilder<'_>) -> Result<Expr> {
        let mut read = builder.call("last_insert_id", Vec::new())?;
        if let (true, Expr::Call(call)) = (self.keeps_insert_id, &mut read) {
            call.func = &UNCHANGED_INSERT_ID;
        }
        Ok(read)
    }

    pub fn has_assignments(&self) -> bool {
        !self.assigned.is_empty()
    }

    /// Records `@name := value` for a value of type `ty`.
    pub fn record_assignment(&mut self, name: &str, ty: &FieldType) {
        self.scales.record_assignment(name, ty);
        self.assigned_types.insert(name.to_lowercase(), ty.clone().with_not_null(false));
    }

    /// Makes `@name` stand for a field of LOAD DATA.
    pub fn add_load_field(&mut self, name: &str, field: OutputColumn) {
        self.load_fields.insert(name.to_lowercase(), field);
    }

    pub fn bind_read(&mut self, builder: ExprBuilder<'_>, name: &str) -> Result<Expr> {
        if let Some(field) = self.load_fields.get(&name.to_lowercase()) {
            return Ok(column_expr(field));
        }
        builder.eval().state.mark_execution_dependent();
        let mut args = vec![Expr::string(name, Collation::DEFAULT)];
        if !self.assigned.contains(&name.to_lowercase()) {
            return builder.call("getvar", args);
        }
        if let Some(ty) = self.assigned_types.get(&name.to_lowercase()) {
            args.push(Expr::literal(Datum::Null, ty.clone()));
        }
        let mut read = builder.call("getvar_now", args)?;
        if let Expr::Call(call) = &mut read {
            self.scales.widen_read(name, &mut call.field_type);
        }
        Ok(read)
    }
}
