//! Grammar of stored programs: the statements that define and call them. `body` parses their bodies.

mod body;
pub(crate) mod builder;
pub(crate) mod database_names;
mod diagnostics;
mod event;
mod restrictions;

use rutile_error::{Error, Result};

use self::builder::ProgramBuilder;
use super::cursor::Parser;
use crate::ast::{
    AccountRef, AssignmentTarget, BodyKind, Call, Characteristics, CreateRoutine, CreateTrigger, DataAccess,
    DataType, Expr, Ident, Parameter, ParameterMode, Program, ProgramBody, ProgramKind, Statement,
    TriggerEvent, TriggerOrder, TriggerTiming,
};
use crate::lexer::Tok;
use crate::options::ParseOptions;

/// Parses the stored body of a program that has these parameters.
///
/// # Errors
///
/// Fails as the program's CREATE statement would.
pub fn parse_program(
    body: &str,
    kind: BodyKind,
    parameters: &[&str],
    options: ParseOptions,
) -> Result<Program> {
    let mut parser = Parser::new(body.as_bytes(), options);
    let program = parser.body_with(ProgramBuilder::new(kind, parameters))?.program;
    if parser.is(Tok::Eof) { Ok(program) } else { Err(parser.error()) }
}

impl Parser<'_> {
    /// Parses the body of a program that has no parameters.
    pub(crate) fn program_body(&mut self, kind: BodyKind) -> Result<ProgramBody> {
        self.body_with(ProgramBuilder::new(kind, &[]))
    }

    fn body_with(&mut self, builder: ProgramBuilder) -> Result<ProgramBody> {
        let start = self.tok.start;
        let enclosing = self.program.replace(Box::new(builder));
        let params = self.params;
        let parsed = self.program_statement();
        let builder = std::mem::replace(&mut self.program, enclosing).expect("the builder was just set");
        self.params = params;
        parsed?;
        Ok(ProgramBody { text: self.text_from(start), program: builder.program })
    }

    /// Parses the rest of `CREATE PROCEDURE` or `CREATE FUNCTION`, after the keyword.
    pub(crate) fn create_routine(
        &mut self,
        kind: ProgramKind,
        definer: Option<AccountRef>,
    ) -> Result<Statement> {
        if self.program.is_some() {
            return Err(Error::CreateInsideProgram { kind: kind.name() });
        }
        let if_not_exists = self.eat_if_not_exists()?;
        let name = self.program_name()?;
        if kind == ProgramKind::Function && self.is_kw("RETURNS") {
            return self.unsupported("loadable functions");
        }
        let start = self.expect(Tok::LParen)?.end;
        let parameters =
            if self.is(Tok::RParen) { Vec::new() } else { self.comma_list(|p| p.parameter(kind))? };
        let end = self.expect(Tok::RParen)?.start;
        let parameter_text = self.text(start..end);
        let names: Vec<&str> = parameters.iter().map(|parameter| parameter.name.as_str()).collect();
        let mut seen = std::collections::HashSet::new();
        if let Some(name) = names.iter().find(|name| !seen.insert(name.to_lowercase())) {
            return Err(Error::DuplicateParameter { name: (*name).to_owned() });
        }
        let (returns, body_kind) = match kind {
            ProgramKind::Function => {
                self.expect_kw("RETURNS")?;
                (Some(self.variable_type()?), BodyKind::Function)
            }
            _ => (None, BodyKind::Procedure),
        };
        let characteristics = self.characteristics(true)?;
        let parameter_types = parameters.iter().map(|parameter| parameter.ty.clone()).collect();
        let body =
            self.body_with(ProgramBuilder { parameter_types, ..ProgramBuilder::new(body_kind, &names) })?;
        Ok(Statement::CreateRoutine(Box::new(CreateRoutine {
            kind,
            definer,
            if_not_exists,
            name,
            parameters,
            parameter_text,
            returns,
            characteristics,
            body,
        })))
    }

    fn parameter(&mut self, kind: ProgramKind) -> Result<Parameter> {
        let keyword =
            if kind == ProgramKind::Procedure { self.eat_any(&["IN", "OUT", "INOUT"]) } else { None };
        let mode = match keyword {
            Some("OUT") => ParameterMode::Out,
            Some("INOUT") => ParameterMode::InOut,
            _ => ParameterMode::In,
        };
        Ok(Parameter { name: self.ident()?, mode, ty: self.variable_type()? })
    }

    /// `type [COLLATE name]`
    fn variable_type(&mut self) -> Result<DataType> {
        let mut ty = self.data_type()?;
        if self.eat_kw("COLLATE") {
            ty.collate = Some(self.collation_name()?);
        }
        Ok(ty)
    }

    fn characteristics(&mut self, allows_deterministic: bool) -> Result<Characteristics> {
        const DATA_ACCESS: [(&[&str], DataAccess); 4] = [
            (&["CONTAINS", "SQL"], DataAccess::ContainsSql),
            (&["NO", "SQL"], DataAccess::NoSql),
            (&["READS", "SQL", "DATA"], DataAccess::ReadsSqlData),
            (&["MODIFIES", "SQL", "DATA"], DataAccess::ModifiesSqlData),
        ];
        let mut found = Characteristics::default();
        loop {
            if self.eat_kw("COMMENT") {
                found.comment = Some(self.catalog_string()?);
            } else if self.eat_kw("LANGUAGE") {
                if !self.eat_kw("SQL") {
                    return self.unsupported("stored programs in languages other than SQL");
                }
            } else if allows_deterministic && self.eat_kw("DETERMINISTIC") {
                found.deterministic = Some(true);
            } else if allows_deterministic && self.eat_kws(&["NOT", "DETERMINISTIC"]) {
                found.deterministic = Some(false);
            } else if self.eat_kws(&["SQL", "SECURITY"]) {
                let security = self.eat_any(&["DEFINER", "INVOKER"]).ok_or_else(|| self.error())?;
                found.by_invoker = Some(security == "INVOKER");
            } else if let Some((_, access)) = DATA_ACCESS.iter().find(|(words, _)| self.eat_kws(words)) {
                found.data_access = Some(*access);
            } else {
                return Ok(found);
            }
        }
    }

    /// Parses the rest of `ALTER PROCEDURE` or `ALTER FUNCTION`, after the keyword.
    pub(crate) fn alter_routine(&mut self, kind: ProgramKind) -> Result<Statement> {
        self.check_outside_program(kind)?;
        Ok(Statement::AlterRoutine {
            kind,
            name: self.program_name()?,
            characteristics: self.characteristics(false)?,
        })
    }

    /// Parses the rest of `DROP PROCEDURE`, `FUNCTION`, `TRIGGER` or `EVENT`, after the keyword.
    pub(crate) fn drop_program(&mut self, kind: ProgramKind) -> Result<Statement> {
        if matches!(kind, ProgramKind::Procedure | ProgramKind::Function) {
            self.check_outside_program(kind)?;
        }
        Ok(Statement::DropProgram { kind, if_exists: self.eat_if_exists()?, name: self.program_name()? })
    }

    fn check_outside_program(&self, kind: ProgramKind) -> Result<()> {
        if self.program.is_some() { Err(Error::DropInsideProgram { kind: kind.name() }) } else { Ok(()) }
    }

    /// Consumes `PROCEDURE`, `FUNCTION`, `TRIGGER` or `EVENT`.
    pub(crate) fn eat_program_kind(&mut self) -> Option<ProgramKind> {
        let kinds = [ProgramKind::Procedure, ProgramKind::Function, ProgramKind::Trigger, ProgramKind::Event];
        kinds.into_iter().find(|kind| self.eat_kw(kind.name()))
    }

    /// Parses the rest of `CREATE TRIGGER`, after the keyword.
    pub(crate) fn create_trigger(&mut self, definer: Option<AccountRef>) -> Result<Statement> {
        let if_not_exists = self.eat_if_not_exists()?;
        let name = self.program_name()?;
        let timing = match self.eat_any(&["BEFORE", "AFTER"]).ok_or_else(|| self.error())? {
            "BEFORE" => TriggerTiming::Before,
            _ => TriggerTiming::After,
        };
        let event = match self.eat_any(&["INSERT", "UPDATE", "DELETE"]).ok_or_else(|| self.error())? {
            "INSERT" => TriggerEvent::Insert,
            "UPDATE" => TriggerEvent::Update,
            _ => TriggerEvent::Delete,
        };
        self.expect_kw("ON")?;
        let table = self.object_name()?;
        self.expect_kws(&["FOR", "EACH", "ROW"])?;
        let mut order = None;
        if self.peek().kind != Tok::Colon
            && let Some(keyword) = self.eat_any(&["FOLLOWS", "PRECEDES"])
        {
            order = Some(TriggerOrder { follows: keyword == "FOLLOWS", other: self.ident_or_string()? });
        }
        if self.program.is_some() {
            return Err(Error::CreateInsideProgram { kind: "TRIGGER" });
        }
        let body = self.program_body(BodyKind::Trigger(timing, event))?;
        let trigger = CreateTrigger { definer, if_not_exists, name, timing, event, table, order, body };
        Ok(Statement::CreateTrigger(Box::new(trigger)))
    }

    /// `CALL name [([args])]`
    pub(crate) fn call_statement(&mut self) -> Result<Statement> {
        self.bump();
        let name = self.program_name()?;
        let mut args = Vec::new();
        if self.eat(Tok::LParen) && !self.eat(Tok::RParen) {
            args = self.expr_list()?;
            self.expect(Tok::RParen)?;
        }
        let target = |arg: &Expr| match (arg, &self.program) {
            (Expr::UserVar(name), _) => Some(AssignmentTarget::User(name.clone())),
            (Expr::Param(index), Some(builder)) => {
                builder.assignable_slot(*index).map(AssignmentTarget::Local)
            }
            _ => None,
        };
        let targets = args.iter().map(target).collect();
        Ok(Statement::Call(Box::new(Call { name, args, targets })))
    }

    /// Parses a user variable, or a variable of the enclosing program.
    pub(crate) fn assignment_target(&mut self) -> Result<AssignmentTarget> {
        if self.is(Tok::UserVar) {
            let token = self.bump();
            return Ok(AssignmentTarget::User(self.user_var_name(token)?));
        }
        self.declared_variable().map(AssignmentTarget::Local)
    }

    /// Parses the name of a parameter or local variable, and returns its slot.
    pub(crate) fn declared_variable(&mut self) -> Result<usize> {
        let name: Ident = self.ident_or_string()?;
        let slot = self.program.as_ref().and_then(|builder| builder.find_variable(&name));
        slot.ok_or(Error::UndeclaredVariable { name })
    }
}
