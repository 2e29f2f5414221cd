//! The names that are in scope while the body of a program is parsed, and the instructions emitted so far.

use rutile_error::{Error, Result};

use crate::ast::{
    BodyKind, ColumnName, ConditionValue, DataType, Expr, HandlerScope, Ident, Instruction, Operation,
    Program, TriggerEvent, TriggerTiming, TypeName, Variable, VariableKind,
};
use crate::grammar::cursor::Parser;

/// The declarations of one block, by lower-case name.
#[derive(Default)]
pub(super) struct Declarations {
    pub variables: ahash::AHashMap<String, usize>,
    pub conditions: ahash::AHashMap<String, ConditionValue>,
    pub cursors: ahash::AHashMap<String, usize>,
}

/// A labeled block or loop.
pub(super) struct Label {
    /// The name in lower case.
    pub name: String,
    /// The first instruction, if this is a loop.
    pub loop_start: Option<usize>,
    /// The jumps of LEAVE, whose target is not known yet.
    pub exits: Vec<usize>,
}

/// A program whose body is being parsed.
pub(crate) struct ProgramBuilder {
    pub(super) kind: BodyKind,
    pub(super) program: Program,
    /// The enclosing blocks, outermost first. The first holds the parameters.
    pub(super) blocks: Vec<Declarations>,
    pub(super) labels: Vec<Label>,
    /// The types of the parameters, which only a CREATE statement has.
    pub(super) parameter_types: Vec<DataType>,
    /// The handler scope of the next instruction.
    pub(super) scope: usize,
    /// The variable slot behind each parameter of the current fragment.
    pub(super) slots: Vec<usize>,
}

impl ProgramBuilder {
    pub(super) fn new(kind: BodyKind, parameters: &[&str]) -> ProgramBuilder {
        let variable = |name: &&str| Variable { name: (*name).to_owned(), kind: VariableKind::Parameter };
        let program = Program {
            variables: parameters.iter().map(variable).collect(),
            scopes: vec![HandlerScope::default()],
            ..Program::default()
        };
        let variables =
            parameters.iter().enumerate().map(|(slot, name)| (name.to_lowercase(), slot)).collect();
        let blocks = vec![Declarations { variables, ..Declarations::default() }];
        ProgramBuilder {
            kind,
            program,
            blocks,
            labels: Vec::new(),
            parameter_types: Vec::new(),
            scope: 0,
            slots: Vec::new(),
        }
    }

    /// Returns the position of the next instruction.
    pub(super) fn position(&self) -> usize {
        self.program.instructions.len()
    }

    /// Appends an instruction and returns its position.
    pub(super) fn emit(&mut self, operation: Operation) -> usize {
        self.program.instructions.push(Instruction { operation, scope: self.scope });
        self.position() - 1
    }

    /// Appends a jump whose target is set later by [`ProgramBuilder::resolve_jump`].
    pub(super) fn emit_forward_jump(&mut self) -> usize {
        self.emit(Operation::Jump { target: 0 })
    }

    /// Makes the jump at `position` lead to the next instruction.
    pub(super) fn resolve_jump(&mut self, position: usize) {
        let next = self.position();
        if let Operation::Jump { target } | Operation::JumpUnless { target, .. } =
            &mut self.program.instructions[position].operation
        {
            *target = next;
        }
    }

    /// Records that the statement whose condition is at `position` ends here.
    pub(super) fn resolve_end(&mut self, position: usize) {
        let next = self.position();
        if let Operation::JumpUnless { end, .. } = &mut self.program.instructions[position].operation {
            *end = next;
        }
    }

    pub(super) fn block(&mut self) -> &mut Declarations {
        self.blocks.last_mut().expect("the parameters form a block")
    }

    /// Returns the slot of a parameter or local variable.
    pub(crate) fn find_variable(&self, name: &str) -> Option<usize> {
        let name = name.to_lowercase();
        self.blocks.iter().rev().find_map(|block| block.variables.get(&name).copied())
    }

    pub(super) fn find_condition(&self, name: &str) -> Option<ConditionValue> {
        let name = name.to_lowercase();
        self.blocks.iter().rev().find_map(|block| block.conditions.get(&name).cloned())
    }

    pub(super) fn find_cursor(&self, name: Ident) -> Result<usize> {
        let lower = name.to_lowercase();
        let cursor = self.blocks.iter().rev().find_map(|block| block.cursors.get(&lower).copied());
        cursor.ok_or(Error::UndefinedCursor { name })
    }

    /// Returns the slot of `OLD.column` or `NEW.column`, or `None` if `row` is neither or this is not a
    /// trigger.
    pub(super) fn trigger_column(
        &mut self,
        row: &str,
        column: &str,
        is_assignment: bool,
    ) -> Result<Option<usize>> {
        let BodyKind::Trigger(timing, event) = self.kind else { return Ok(None) };
        let is_new = row.eq_ignore_ascii_case("NEW");
        match (is_new, event) {
            (false, _) if !row.eq_ignore_ascii_case("OLD") => return Ok(None),
            (false, _) if is_assignment => {
                return Err(Error::TriggerCannotChangeRow { row: "OLD", timing: "" });
            }
            (false, TriggerEvent::Insert) => {
                return Err(Error::TriggerHasNoRow { row: "OLD", event: "INSERT" });
            }
            (true, TriggerEvent::Delete) => {
                return Err(Error::TriggerHasNoRow { row: "NEW", event: "DELETE" });
            }
            _ if is_assignment && timing == TriggerTiming::After => {
                return Err(Error::TriggerCannotChangeRow { row: "NEW", timing: "after " });
            }
            _ => {}
        }
        let variables = &mut self.program.variables;
        let is_same = |variable: &Variable| match variable.kind {
            VariableKind::OldColumn => !is_new && variable.name.eq_ignore_ascii_case(column),
            VariableKind::NewColumn { .. } => is_new && variable.name.eq_ignore_ascii_case(column),
            _ => false,
        };
        let slot = variables.iter().position(is_same).unwrap_or_else(|| {
            let kind = if is_new {
                VariableKind::NewColumn { is_read: false, is_assigned: false }
            } else {
                VariableKind::OldColumn
            };
            variables.push(Variable { name: column.to_owned(), kind });
            variables.len() - 1
        });
        if let VariableKind::NewColumn { is_read, is_assigned } = &mut variables[slot].kind {
            *(if is_assignment { is_assigned } else { is_read }) = true;
        }
        Ok(Some(slot))
    }

    /// Returns the variable behind a parameter of the current fragment, if it may be assigned.
    pub(super) fn assignable_slot(&self, parameter: usize) -> Option<usize> {
        let slot = *self.slots.get(parameter)?;
        match (&self.program.variables[slot].kind, self.kind) {
            (VariableKind::OldColumn, _) => None,
            (VariableKind::NewColumn { .. }, BodyKind::Trigger(TriggerTiming::After, _)) => None,
            _ => Some(slot),
        }
    }

    /// Returns the column's name if a parameter of the current fragment stands for a column of OLD or NEW.
    pub(crate) fn column_name(&self, parameter: usize) -> Option<&str> {
        let variable = &self.program.variables[*self.slots.get(parameter)?];
        matches!(variable.kind, VariableKind::OldColumn | VariableKind::NewColumn { .. })
            .then_some(&variable.name[..])
    }
}

impl Parser<'_> {
    /// Returns the builder of the program whose body is being parsed.
    pub(super) fn builder(&mut self) -> &mut ProgramBuilder {
        self.program.as_mut().expect("a program is being parsed")
    }

    /// Returns the parameter of the current fragment that stands for a variable.
    pub(crate) fn variable_reference(&mut self, slot: usize) -> Expr {
        let count = self.params;
        let slots = &mut self.builder().slots;
        // The parser may have backtracked.
        slots.truncate(count);
        let index = slots.iter().position(|other| *other == slot).unwrap_or_else(|| {
            slots.push(slot);
            count
        });
        self.params = slots.len();
        Expr::Param(index)
    }

    /// Replaces a column reference by the variable with that name, which takes precedence, if there is one.
    pub(crate) fn resolve_variable(&mut self, expr: Expr) -> Result<Expr> {
        let Some(builder) = &mut self.program else { return Ok(expr) };
        let Expr::Column(ColumnName { schema: None, table, name }) = &expr else { return Ok(expr) };
        let slot = match table {
            None => builder.find_variable(name),
            Some(row) => builder.trigger_column(row, name, false)?,
        };
        Ok(slot.map_or(expr, |slot| self.variable_reference(slot)))
    }

    /// Parses a variable where only an integer is allowed, as in LIMIT.
    pub(crate) fn integer_variable(&mut self) -> Result<Expr> {
        let start = self.tok.start;
        let slot = self.declared_variable()?;
        let builder = self.builder();
        let variable = &builder.program.variables[slot];
        let ty = match &variable.kind {
            VariableKind::Local(ty) => Some(ty),
            _ => builder.parameter_types.get(slot),
        };
        if ty.is_some_and(|ty| !is_integer(ty)) {
            let name = variable.name.clone();
            let Error::Parse { near, line } = self.error_at(start) else { return Err(self.error()) };
            return Err(Error::NonIntegerVariable { name, near, line });
        }
        Ok(self.variable_reference(slot))
    }
}

fn is_integer(ty: &DataType) -> bool {
    use TypeName as T;
    matches!(
        ty.name,
        T::TinyInt | T::SmallInt | T::MediumInt | T::Int | T::BigInt | T::Bool | T::Bit | T::Year
    )
}
