//! Compound statements, declarations and cursors. Each rule emits the instructions of its statement.

use std::sync::Arc;

use rutile_error::{Error, Result};

use super::builder::{Declarations, Label};
use crate::ast::{
    BodyKind, ConditionValue, Expr, Fragment, Handler, HandlerScope, Literal, Operation, ReplicaStatement,
    ShowTarget, Statement, Variable, VariableKind,
};
use crate::extension::Extension;
use crate::grammar::cursor::Parser;
use crate::lexer::{Tok, tokenize};
use crate::options::ParseOptions;

/// The kinds of declarations, in the order that a block must have them in.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DeclarationKind {
    VariableOrCondition,
    Cursor,
    Handler,
}

impl Parser<'_> {
    /// Parses one statement of a program, without its semicolon.
    pub(super) fn program_statement(&mut self) -> Result<()> {
        self.nested(|p| {
            if p.is_ident() && p.peek().kind == Tok::Colon {
                return p.labeled();
            }
            if p.is_any(&["BEGIN", "LOOP", "WHILE", "REPEAT"]) {
                return p.block_or_loop();
            }
            if p.is_kw("SET") && p.is_variable_assignment() {
                return p.set_statement();
            }
            let keywords = ["IF", "CASE", "LEAVE", "ITERATE", "RETURN", "OPEN", "FETCH", "CLOSE"];
            let operation = match p.eat_any(&keywords) {
                Some("IF") => return p.if_statement(),
                Some("CASE") => return p.case_statement(),
                Some(keyword @ ("LEAVE" | "ITERATE")) => return p.jump_to_label(keyword),
                Some("RETURN") => {
                    let fragment = p.expr_fragment()?;
                    if p.builder().kind != BodyKind::Function {
                        return Err(Error::ReturnOutsideFunction);
                    }
                    Operation::Return { fragment }
                }
                Some("OPEN") => Operation::Open { cursor: p.cursor_name()? },
                Some("CLOSE") => Operation::Close { cursor: p.cursor_name()? },
                Some(_) => {
                    let _ = p.eat_kws(&["NEXT", "FROM"]) || p.eat_kw("FROM");
                    let cursor = p.cursor_name()?;
                    p.expect_kw("INTO")?;
                    Operation::Fetch { cursor, slots: p.comma_list(Self::declared_variable)? }
                }
                None => p.execution(Self::statement)?,
            };
            p.builder().emit(operation);
            Ok(())
        })
    }

    /// Parses statements, each followed by a semicolon, up to one of `terminators`. There must be at least
    /// one.
    fn statements(&mut self, terminators: &[&str]) -> Result<()> {
        loop {
            self.program_statement()?;
            self.expect(Tok::Semicolon)?;
            if self.is_any(terminators) && self.peek().kind != Tok::Colon {
                return Ok(());
            }
        }
    }

    /// Parses a fragment with `rule` and returns its index.
    fn fragment(&mut self, rule: impl FnOnce(&mut Self) -> Result<Statement>) -> Result<usize> {
        let start = self.tok.start;
        self.params = 0;
        self.selects = 0;
        let statement = rule(self)?;
        let text = self.text_from(start);
        let set_vars = std::mem::take(&mut self.set_vars).into();
        let count = self.params;
        let builder = self.builder();
        let mut slots = std::mem::take(&mut builder.slots);
        slots.truncate(count);
        builder.program.fragments.push(Fragment { statement: Arc::new(statement), slots, text, set_vars });
        Ok(builder.program.fragments.len() - 1)
    }

    /// Parses an ordinary statement with `rule`, and returns the operation that runs it.
    fn execution(&mut self, rule: impl FnOnce(&mut Self) -> Result<Statement>) -> Result<Operation> {
        let start = self.tok.start;
        let fragment = self.fragment(rule)?;
        let options = self.options;
        let builder = self.builder();
        let Fragment { statement, text, .. } = &builder.program.fragments[fragment];
        statement.check_allowed_in(builder.kind)?;
        if statement.is_extension() || has_removed_keyword(statement, text.as_bytes(), options) {
            self.extensions.statements.push(start..self.prev_end);
            // The comment also holds the start of the branch that MySQL takes.
            if self.is(Tok::Semicolon) && self.next_is("ELSE") {
                let end = self.peek().end;
                self.extensions.clauses.push((Extension::Statement, start..end));
            }
        }
        Ok(Operation::Execute { fragment })
    }

    fn expr_fragment(&mut self) -> Result<usize> {
        self.fragment(|p| Ok(Statement::Do(vec![p.expr()?])))
    }

    fn cursor_name(&mut self) -> Result<usize> {
        let name = self.ident()?;
        self.builder().find_cursor(name)
    }

    /// `label: block_or_loop [label]`
    fn labeled(&mut self) -> Result<()> {
        let label = self.ident()?;
        self.bump();
        let name = label.to_lowercase();
        let is_loop = !self.is_kw("BEGIN");
        let builder = self.builder();
        if builder.labels.iter().any(|other| other.name == name) {
            return Err(Error::RedefinedLabel { name: label });
        }
        let loop_start = is_loop.then(|| builder.position());
        builder.labels.push(Label { name: name.clone(), loop_start, exits: Vec::new() });
        self.block_or_loop()?;
        let builder = self.builder();
        let exits = builder.labels.pop().map(|label| label.exits).unwrap_or_default();
        exits.into_iter().for_each(|jump| builder.resolve_jump(jump));
        if self.is_ident() {
            let end_label = self.ident()?;
            if end_label.to_lowercase() != name {
                return Err(Error::EndLabelMismatch { name: end_label });
            }
        }
        Ok(())
    }

    fn jump_to_label(&mut self, keyword: &'static str) -> Result<()> {
        let name = self.ident()?;
        let builder = self.builder();
        let lower = name.to_lowercase();
        let index = builder.labels.iter().rposition(|label| label.name == lower);
        match index.map(|index| (index, builder.labels[index].loop_start)) {
            Some((index, _)) if keyword == "LEAVE" => {
                let jump = builder.emit_forward_jump();
                builder.labels[index].exits.push(jump);
            }
            Some((_, Some(target))) => drop(builder.emit(Operation::Jump { target })),
            _ => return Err(Error::NoMatchingLabel { keyword, name }),
        }
        Ok(())
    }

    fn block_or_loop(&mut self) -> Result<()> {
        let start = self.builder().position();
        let keyword = self.eat_any(&["BEGIN", "LOOP", "WHILE", "REPEAT"]).ok_or_else(|| self.error())?;
        match keyword {
            "BEGIN" => return self.block(),
            "REPEAT" => {
                self.statements(&["UNTIL"])?;
                self.bump();
                let condition = self.condition(start)?;
                self.builder().resolve_end(condition);
            }
            _ => {
                let condition = if keyword == "WHILE" { Some(self.condition(0)?) } else { None };
                if condition.is_some() {
                    self.expect_kw("DO")?;
                }
                self.statements(&["END"])?;
                let builder = self.builder();
                builder.emit(Operation::Jump { target: start });
                if let Some(condition) = condition {
                    builder.resolve_jump(condition);
                    builder.resolve_end(condition);
                }
            }
        }
        self.expect_kws(&["END", keyword])
    }

    /// Parses a condition, emits a jump to `target` for the case that it is not true, and returns its
    /// position.
    fn condition(&mut self, target: usize) -> Result<usize> {
        let fragment = self.expr_fragment()?;
        Ok(self.builder().emit(Operation::JumpUnless { fragment, target, end: 0 }))
    }

    /// Parses the rest of an IF statement.
    fn if_statement(&mut self) -> Result<()> {
        let mut conditions = Vec::new();
        let mut exits = Vec::new();
        loop {
            let condition = self.condition(0)?;
            self.expect_kw("THEN")?;
            self.statements(&["ELSEIF", "ELSE", "END"])?;
            if !self.is_kw("END") {
                exits.push(self.builder().emit_forward_jump());
            }
            self.builder().resolve_jump(condition);
            conditions.push(condition);
            if !self.eat_kw("ELSEIF") {
                break;
            }
        }
        if self.eat_kw("ELSE") {
            self.statements(&["END"])?;
        }
        let builder = self.builder();
        exits.into_iter().for_each(|jump| builder.resolve_jump(jump));
        conditions.into_iter().for_each(|condition| builder.resolve_end(condition));
        self.expect_kws(&["END", "IF"])
    }

    /// Parses the rest of a CASE statement. Its operand and conditions become one CASE expression, which
    /// yields the number of the branch.
    fn case_statement(&mut self) -> Result<()> {
        let start = self.tok.start;
        let switch = self.builder().emit_forward_jump();
        let mut whens = Vec::new();
        let mut targets = Vec::new();
        let mut exits = Vec::new();
        let branch = |targets: &Vec<usize>| Expr::literal(Literal::Int(targets.len() as u64));
        self.params = 0;
        let operand = if self.is_kw("WHEN") { None } else { Some(Box::new(self.expr()?)) };
        let mut else_ = None;
        let mut text = String::new();
        while else_.is_none() && (whens.is_empty() || !self.is_kw("END")) {
            if !whens.is_empty() && self.eat_kw("ELSE") {
                else_ = Some(Box::new(branch(&targets)));
            } else {
                self.expect_kw("WHEN")?;
                whens.push((self.expr()?, branch(&targets)));
                if text.is_empty() {
                    text = self.text_from(start);
                }
                self.expect_kw("THEN")?;
            }
            // The statements of the branch are fragments of their own.
            let params = self.params;
            let slots = std::mem::take(&mut self.builder().slots);
            targets.push(self.builder().position());
            self.statements(&["WHEN", "ELSE", "END"])?;
            exits.push(self.builder().emit_forward_jump());
            self.params = params;
            self.builder().slots = slots;
        }
        let builder = self.builder();
        let statement = Arc::new(Statement::Do(vec![Expr::Case { operand, whens, else_ }]));
        let fragment = builder.program.fragments.len();
        let slots = std::mem::take(&mut builder.slots);
        builder.program.fragments.push(Fragment { statement, slots, text, set_vars: Arc::default() });
        exits.into_iter().for_each(|jump| builder.resolve_jump(jump));
        let end = builder.position();
        builder.program.instructions[switch].operation = Operation::Switch { fragment, targets, end };
        self.expect_kws(&["END", "CASE"])
    }

    /// Parses the rest of `BEGIN … END`.
    fn block(&mut self) -> Result<()> {
        let builder = self.builder();
        builder.blocks.push(Declarations::default());
        let outer = builder.scope;
        let mut handlers = Vec::new();
        let mut previous = DeclarationKind::VariableOrCondition;
        while self.eat_kw("DECLARE") {
            let kind = self.declaration(&mut handlers)?;
            match kind {
                _ if kind >= previous => previous = kind,
                DeclarationKind::Cursor => return Err(Error::CursorAfterHandler),
                _ => return Err(Error::VariableAfterCursorOrHandler),
            }
            self.expect(Tok::Semicolon)?;
        }
        // A handler applies neither to the declarations nor to the other handlers of its block.
        let builder = self.builder();
        if !handlers.is_empty() {
            builder.scope = builder.program.scopes.len();
            builder.program.scopes.push(HandlerScope { parent: Some(outer), handlers, end: 0 });
        }
        if !self.is_kw("END") {
            self.statements(&["END"])?;
        }
        let builder = self.builder();
        let scope = std::mem::replace(&mut builder.scope, outer);
        if scope != outer {
            builder.program.scopes[scope].end = builder.position();
        }
        builder.blocks.pop();
        self.expect_kw("END")
    }

    /// Parses the rest of a DECLARE statement. `handlers` are the handlers of its block.
    fn declaration(&mut self, handlers: &mut Vec<Handler>) -> Result<DeclarationKind> {
        if let Some(action) = self.eat_any(&["CONTINUE", "EXIT"]) {
            self.expect_kws(&["HANDLER", "FOR"])?;
            let handler = self.handler(action == "EXIT", handlers)?;
            handlers.push(handler);
            return Ok(DeclarationKind::Handler);
        }
        if self.next_is("CURSOR") {
            self.cursor_declaration()?;
            return Ok(DeclarationKind::Cursor);
        }
        if self.next_is("CONDITION") {
            let name = self.ident()?;
            self.expect_kws(&["CONDITION", "FOR"])?;
            let value = self.condition_value()?;
            if self.builder().block().conditions.insert(name.to_lowercase(), value).is_some() {
                return Err(Error::DuplicateCondition { name });
            }
            self.builder().program.cursor_and_condition_names.push(name);
        } else {
            self.variable_declaration()?;
        }
        Ok(DeclarationKind::VariableOrCondition)
    }

    fn variable_declaration(&mut self) -> Result<()> {
        let names = self.comma_list(Self::ident)?;
        let ty = self.variable_type()?;
        let fragment = if self.eat_kw("DEFAULT") { Some(self.expr_fragment()?) } else { None };
        let builder = self.builder();
        for name in names {
            let slot = builder.program.variables.len();
            if builder.block().variables.insert(name.to_lowercase(), slot).is_some() {
                return Err(Error::DuplicateVariable { name });
            }
            builder.program.variables.push(Variable { name, kind: VariableKind::Local(ty.clone()) });
            builder.emit(Operation::Set { slot, fragment });
        }
        Ok(())
    }

    fn cursor_declaration(&mut self) -> Result<()> {
        let name = self.ident()?;
        self.expect_kws(&["CURSOR", "FOR"])?;
        let fragment = self.fragment(|p| {
            let query = p.query()?;
            if query.into.is_some() {
                Err(Error::CursorSelectInto)
            } else {
                Ok(Statement::Query(Box::new(query)))
            }
        })?;
        let builder = self.builder();
        let cursor = builder.program.cursors.len();
        if builder.block().cursors.insert(name.to_lowercase(), cursor).is_some() {
            return Err(Error::DuplicateCursor { name });
        }
        builder.program.cursors.push(fragment);
        builder.program.cursor_and_condition_names.push(name);
        builder.emit(Operation::DeclareCursor { cursor });
        Ok(())
    }

    /// Parses the conditions and the body of a handler. `others` are the earlier handlers of its block.
    fn handler(&mut self, is_exit: bool, others: &[Handler]) -> Result<Handler> {
        let conditions = self.comma_list(Self::handler_condition)?;
        for (index, condition) in conditions.iter().enumerate() {
            if conditions[..index].contains(condition)
                || others.iter().any(|other| other.conditions.contains(condition))
            {
                return Err(Error::DuplicateHandler);
            }
        }
        let builder = self.builder();
        // A handler cannot jump to the labels around it.
        let skip = builder.emit_forward_jump();
        let labels = std::mem::take(&mut builder.labels);
        self.program_statement()?;
        let builder = self.builder();
        builder.emit(Operation::EndHandler);
        builder.resolve_jump(skip);
        builder.labels = labels;
        Ok(Handler { conditions, is_exit, body: skip + 1..builder.position() })
    }

    fn handler_condition(&mut self) -> Result<ConditionValue> {
        if self.eat_kws(&["NOT", "FOUND"]) {
            return Ok(ConditionValue::NotFound);
        }
        match self.eat_any(&["SQLWARNING", "SQLEXCEPTION"]) {
            Some("SQLWARNING") => Ok(ConditionValue::SqlWarning),
            Some(_) => Ok(ConditionValue::SqlException),
            None if self.is_ident() => self.named_condition(),
            None => self.condition_value(),
        }
    }

    /// Returns whether the SET statement at the current token is a list of assignments.
    fn is_variable_assignment(&self) -> bool {
        let first = self.peek();
        let second = self.peek2();
        let is_other_form = ["PASSWORD", "ROLE", "DEFAULT", "TRANSACTION", "RESOURCE", "BINDING"]
            .iter()
            .any(|keyword| self.token_is(first, keyword))
            || (self.token_is(second, "TRANSACTION") && first.kind == Tok::Word);
        let is_variable = || {
            let name = self.decode_ident(first).unwrap_or_default();
            self.program.as_ref().is_some_and(|builder| builder.find_variable(&name).is_some())
        };
        !is_other_form || is_variable()
    }

    /// Parses SET. Each assignment is a statement of its own, so it sees the earlier ones.
    fn set_statement(&mut self) -> Result<()> {
        self.bump();
        let mut scope = None;
        self.comma_list(|p| {
            let operation = match p.assigned_variable()? {
                Some(slot) => {
                    p.assign()?;
                    if p.is_kw("DEFAULT") && p.peek().kind != Tok::LParen {
                        return Err(p.error());
                    }
                    Operation::Set { slot, fragment: Some(p.expr_fragment()?) }
                }
                None => p.execution(|p| Ok(Statement::Set(vec![p.set_item(&mut scope)?])))?,
            };
            p.builder().emit(operation);
            Ok(())
        })?;
        Ok(())
    }

    /// Consumes the left side of an assignment if it is a variable of the program, and returns its slot.
    fn assigned_variable(&mut self) -> Result<Option<usize>> {
        if !self.is_ident() {
            return Ok(None);
        }
        let mark = self.mark();
        let name = self.ident()?;
        let slot = match self.tok.kind {
            Tok::Eq | Tok::Assign => self.builder().find_variable(&name),
            Tok::Dot => {
                self.bump();
                let column = self.ident_any()?;
                self.builder().trigger_column(&name, &column, true)?
            }
            _ => None,
        };
        if slot.is_none() {
            self.reset(mark);
        }
        Ok(slot)
    }
}

/// Returns whether a statement, whose source is `text`, has a keyword with MASTER or SLAVE. MySQL 8.4
/// has removed these, and their replacements are missing from earlier versions.
fn has_removed_keyword(statement: &Statement, text: &[u8], options: ParseOptions) -> bool {
    use ShowTarget as T;
    let concerns_replication = match statement {
        Statement::Binlog(_) => true,
        Statement::Replica(replica) => !matches!(**replica, ReplicaStatement::ChangeFilter(_)),
        Statement::Show(show) => {
            matches!(show.target, T::BinaryLogs | T::BinaryLogStatus | T::Replicas | T::ReplicaStatus { .. })
        }
        _ => false,
    };
    // The expression after BEFORE may contain any name.
    concerns_replication
        && tokenize(text, options)
            .filter(|token| token.kind == Tok::Word)
            .map(|token| &text[token.start..token.end])
            .take_while(|word| !word.eq_ignore_ascii_case(b"BEFORE"))
            .flat_map(|word| word.split(|byte| *byte == b'_'))
            .any(|part| part.eq_ignore_ascii_case(b"MASTER") || part.eq_ignore_ascii_case(b"SLAVE"))
}
