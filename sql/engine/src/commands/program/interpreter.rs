//! The interpreter: runs a program's instructions, and activates handlers for the conditions that they raise.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::record_batch::RecordBatch;
use futures::future::BoxFuture;
use rutile_base::Reservation;
use rutile_base::future::boxed;
use rutile_base::memory::measure;
use rutile_error::{Error, Result, WarningLevel};
use rutile_executor::context::{ResultRows, RowCursor, StatementContext};
use rutile_expr::convert::assignment::{AssignTarget, assign};
use rutile_expr::{EvalContext, Expr, Volatility, convert};
use rutile_parser::ast::{BodyKind, ConditionValue, Handler, Operation, Statement};
use rutile_planner::binder::bind_scalar;
use rutile_planner::plan::SchemaRef;
use rutile_types::array::datum_at;
use rutile_types::{Datum, FieldType};

use super::compiled::{BoundScalar, Compiled};
use super::diagnostics::Condition;
use super::environment::ProgramFrame;
use super::{ProcedureResult, ResultSink, diagnostics};
use crate::commands::outcome::status_flags;
use crate::commands::{Caller, QueryResult, dispatch, is_diagnostic};
use crate::plan_cache::program::reserve_cached;
use crate::runner::{Outcome, ResultSet, StatementRequest, StatementState, past_access};
use crate::variables::SessionSettings;

/// Number of instructions after which other tasks get a turn.
const INSTRUCTIONS_PER_YIELD: u32 = 1024;
/// Size from which a variable's value is charged to the memory quota.
const CHARGED_VALUE_BYTES_MIN: usize = 1024;

/// Evaluation contexts for immutable expressions and for conversions.
pub(super) struct ScalarContexts {
    settings: Arc<SessionSettings>,
    lenient: Arc<EvalContext>,
    /// For assigned values, which strict mode does not truncate.
    strict: Arc<EvalContext>,
}

/// An open cursor with its materialized rows.
struct Cursor {
    schema: SchemaRef,
    rows: RowCursor,
}

/// A handler whose body is running.
struct ActiveHandler<'a> {
    handler: &'a Handler,
    /// The instruction at which the program continues afterwards.
    resume: usize,
}

/// One run of a program.
pub(super) struct Activation<'a> {
    compiled: &'a Compiled,
    /// The variables by slot.
    pub values: Vec<Datum>,
    /// The slots of the columns of NEW that have been assigned.
    pub assigned_columns: Vec<usize>,
    cursors: Vec<Option<Cursor>>,
    handlers: Vec<ActiveHandler<'a>>,
    /// Memory of the large values among the variables.
    reservation: Option<Reservation>,
}

/// The effect of an instruction on the flow of control.
enum Flow {
    Next,
    Jump(usize),
    Return(Datum),
}

impl<'a> Activation<'a> {
    pub fn new(compiled: &'a Compiled) -> Activation<'a> {
        Activation {
            compiled,
            values: vec![Datum::Null; compiled.types.len()],
            assigned_columns: Vec::new(),
            cursors: compiled.program.cursors.iter().map(|_| None).collect(),
            handlers: Vec::new(),
            reservation: None,
        }
    }

    pub fn body_kind(&self) -> BodyKind {
        self.compiled.definition.body_kind()
    }

    /// Converts a value to the type of a variable and stores it. As in MySQL, a failure sets the variable to
    /// NULL.
    ///
    /// # Errors
    ///
    /// Fails if the value cannot be converted, or if it exceeds the memory quota.
    pub fn store(&mut self, eval: &EvalContext, slot: usize, value: Datum, from: &FieldType) -> Result<()> {
        let compiled = self.compiled;
        let target = AssignTarget {
            column: &compiled.program.variables[slot].name,
            row: 1,
            field_type: &compiled.types[slot],
        };
        let (value, converted) = match assign(eval, value, from, &target) {
            Ok(value) => (value, Ok(())),
            Err(error) => (Datum::Null, Err(error)),
        };
        let charged =
            |value: &Datum| value.as_bytes().map(<[u8]>::len).filter(|len| *len >= CHARGED_VALUE_BYTES_MIN);
        let is_large = charged(&value).or(charged(&self.values[slot])).is_some();
        self.values[slot] = value;
        if is_large {
            let bytes = self.values.iter().filter_map(charged).sum();
            let resized = self.reservation.get_or_insert_with(|| eval.memory.reserve()).resize(bytes);
            // A handler may continue after the error.
            resized.inspect_err(|_| self.values[slot] = Datum::Null)?;
        }
        if compiled.columns.iter().any(|column| column.slot == slot) && !self.assigned_columns.contains(&slot)
        {
            self.assigned_columns.push(slot);
        }
        converted
    }

    /// Returns the request that runs a fragment with the current values of its variables.
    fn request(&self, index: usize) -> StatementRequest {
        let fragment = &self.compiled.program.fragments[index];
        let compiled = &self.compiled.fragments[index];
        StatementRequest {
            text: compiled.text.clone(),
            parse_options: Some(self.compiled.definition.parse_options()),
            params: fragment.slots.iter().map(|slot| self.values[*slot].clone()).collect(),
            variable_types: Some(Arc::clone(&compiled.types)),
            program_plan: Some(Arc::clone(&compiled.plan)),
            set_vars: Arc::clone(&fragment.set_vars),
            ..StatementRequest::default()
        }
    }

    /// Finds the handler for a condition raised in `scope`: the most specific one of the innermost block that
    /// has one. Returns it with the end of that block.
    fn find_handler(&self, scope: usize, condition: &Condition) -> Option<(&'a Handler, usize)> {
        let class = &condition.state[..2];
        let rank = |value: &ConditionValue| match value {
            ConditionValue::Code(code) if *code == u64::from(condition.code) => Some(0),
            ConditionValue::SqlState(state) if *state == condition.state => Some(1),
            ConditionValue::SqlException
                if !matches!(class, "00" | "01" | "02") && condition.level == WarningLevel::Error =>
            {
                Some(2)
            }
            ConditionValue::NotFound if class == "02" => Some(2),
            ConditionValue::SqlWarning if class == "01" || condition.level == WarningLevel::Warning => {
                Some(2)
            }
            _ => None,
        };
        let scopes = &self.compiled.program.scopes;
        std::iter::successors(Some(&scopes[scope]), |scope| Some(&scopes[scope.parent?])).find_map(|scope| {
            let ranked = scope
                .handlers
                .iter()
                .filter_map(|handler| Some((handler.conditions.iter().filter_map(rank).min()?, handler)));
            ranked.min_by_key(|(rank, _)| *rank).map(|(_, handler)| (handler, scope.end))
        })
    }
}

/// Runs a program in its environment. Returns the value of RETURN, if the program reaches one.
pub(super) fn run_program<'a>(
    caller: &'a mut Caller<'_>,
    activation: &'a mut Activation<'_>,
    invoker: Option<&'a (String, String)>,
) -> BoxFuture<'a, Result<Option<Datum>>> {
    boxed(|| async move {
        let compiled = activation.compiled;
        let mut program = ProgramFrame::push(caller.frame, compiled, invoker)?;
        let runs_as = &program.frame.identity.account;
        past_access::check_program(&compiled.definition, runs_as, caller.frame, caller.txn)?;
        let stacked = caller.programs.diagnostics.depth();
        let result = interpret(&mut caller.in_frame(&mut program.frame), activation).await;
        caller.programs.diagnostics.truncate(stacked);
        program.pop(caller.frame);
        result
    })
}

async fn interpret(caller: &mut Caller<'_>, activation: &mut Activation<'_>) -> Result<Option<Datum>> {
    let mut position = 0;
    let mut previous = 0;
    let mut executed = 0_u32;
    loop {
        let Some(instruction) = activation.compiled.program.instructions.get(position) else {
            return Ok(None);
        };
        // Every recursion starts a program, and every loop jumps back.
        if position <= previous {
            caller.frame.state.connection.check_program_runaway();
        }
        previous = position;
        executed = executed.wrapping_add(1);
        let yields = executed.is_multiple_of(INSTRUCTIONS_PER_YIELD);
        if caller.frame.state.connection.killed.load(Ordering::Relaxed)
            || (yields && caller.frame.cancel.is_cancelled())
        {
            return Err(Error::QueryInterrupted);
        }
        if yields {
            rutile_base::cpu::yield_turn().await;
        }
        let mut inherited = None;
        let result = match &instruction.operation {
            Operation::Jump { target } => Ok(Flow::Jump(*target)),
            Operation::EndHandler => Ok(Flow::Jump(end_handler(caller, activation))),
            operation => {
                inherited = Some(begin_instruction(caller, operation, activation.compiled));
                run_operation(caller, operation, activation).await
            }
        };
        let raises = result.is_err() || inherited.is_some_and(|count| caller.frame.warnings.count() > count);
        if raises
            && let Some((handler, block_end)) =
                activate_handler(caller, activation, instruction.scope, &result, inherited)
        {
            let next = match (&instruction.operation, &result) {
                (_, Ok(Flow::Jump(target))) => *target,
                (Operation::JumpUnless { end, .. } | Operation::Switch { end, .. }, Err(_)) => *end,
                _ => position + 1,
            };
            activation
                .handlers
                .push(ActiveHandler { handler, resume: if handler.is_exit { block_end } else { next } });
            position = handler.body.start;
            continue;
        }
        // After KILL no handler runs, but the client must not see an error that one would have caught.
        if let Err(error) = &result
            && caller.frame.cancel.is_cancelled()
            && !caller.txn.is_undetermined
            && activation.find_handler(instruction.scope, &Condition::of_error(error)).is_some()
        {
            return Err(Error::QueryInterrupted);
        }
        position = match result? {
            Flow::Next => position + 1,
            Flow::Jump(target) => target,
            Flow::Return(value) => return Ok(Some(value)),
        };
    }
}

/// Clears the diagnostics area, unless the operation reads it. Returns the number of conditions that remain.
fn begin_instruction(caller: &mut Caller<'_>, operation: &Operation, compiled: &Compiled) -> u64 {
    match operation {
        Operation::Execute { fragment }
            if is_diagnostic(&compiled.program.fragments[*fragment].statement) =>
        {
            *caller.frame.state.previous_warnings.lock() = caller.frame.warnings.list();
        }
        Operation::DeclareCursor { .. } => {}
        _ => diagnostics::clear_conditions(caller),
    }
    caller.frame.warnings.count()
}

/// Finds the handler for an instruction's error or else for its last new warning that has one, and stacks the
/// diagnostics area for it.
fn activate_handler<'a>(
    caller: &mut Caller<'_>,
    activation: &Activation<'a>,
    scope: usize,
    result: &Result<Flow>,
    inherited: Option<u64>,
) -> Option<(&'a Handler, usize)> {
    let conditions = match result {
        _ if scope == 0 => return None,
        Ok(Flow::Return(_)) => return None,
        Err(error) if is_fatal(caller, error) => return None,
        Err(error) => vec![Condition::of_error(error)],
        Ok(_) => diagnostics::conditions(caller).into_iter().skip(inherited.unwrap_or(0) as usize).collect(),
    };
    let handled = |condition: Condition| Some((activation.find_handler(scope, &condition)?, condition));
    let (found, condition) = conditions.into_iter().rev().find_map(handled)?;
    if result.is_err() {
        diagnostics::add_condition(caller, condition.clone());
    }
    diagnostics::stack_diagnostics(caller, condition);
    Some(found)
}

/// Returns whether no handler may catch an error.
fn is_fatal(caller: &Caller<'_>, error: &Error) -> bool {
    let ends_transaction = matches!(error, Error::Deadlock | Error::LockLost);
    caller.frame.cancel.is_cancelled()
        || caller.txn.is_undetermined
        || (ends_transaction && caller.frame.invocation.is_some())
}

/// Ends the innermost handler, and the handlers that it leaves. Returns the next instruction.
fn end_handler(caller: &mut Caller<'_>, activation: &mut Activation<'_>) -> usize {
    let Some(ActiveHandler { resume, .. }) = activation.handlers.pop() else { return usize::MAX };
    diagnostics::unstack_diagnostics(caller);
    while activation.handlers.pop_if(|outer| !outer.handler.body.contains(&resume)).is_some() {
        diagnostics::unstack_diagnostics(caller);
    }
    resume
}

async fn run_operation(
    caller: &mut Caller<'_>,
    operation: &Operation,
    activation: &mut Activation<'_>,
) -> Result<Flow> {
    match operation {
        Operation::Set { slot, fragment: None } => activation.values[*slot] = Datum::Null,
        Operation::Set { slot, fragment: Some(fragment) } => {
            let store = |activation: &mut Activation<'_>, eval: &EvalContext, value, ty: &FieldType| {
                activation.store(eval, *slot, value, ty)
            };
            if let Err(error) = with_value(caller, activation, *fragment, true, store).await {
                // MySQL sets the variable to NULL, unless it failed to open the expression's tables.
                if !matches!(error.code(), 1142 | 1146) {
                    let ty = &activation.compiled.types[*slot];
                    activation.store(assignment_context(caller), *slot, Datum::Null, ty)?;
                }
                return Err(error);
            }
        }
        Operation::JumpUnless { fragment, target, .. } => {
            let truth = with_value(caller, activation, *fragment, false, |_, eval, value, ty| {
                convert::to_bool(eval, &value, ty)
            });
            if truth.await? != Some(true) {
                return Ok(Flow::Jump(*target));
            }
        }
        Operation::Switch { fragment, targets, .. } => {
            let branch =
                with_value(caller, activation, *fragment, false, |_, _, value, _| Ok(value.as_u64())).await?;
            return branch.map(|branch| Flow::Jump(targets[branch as usize])).ok_or(Error::CaseNotFound);
        }
        Operation::Return { fragment } => {
            let definition = &activation.compiled.definition;
            let returns = definition.routine().and_then(|routine| routine.returns.as_ref());
            let field_type = returns.ok_or(Error::ReturnOutsideFunction)?;
            let target = AssignTarget { column: &definition.name, row: 1, field_type };
            let value = with_value(caller, activation, *fragment, true, |_, eval, value, ty| {
                assign(eval, value, ty, &target)
            });
            return value.await.map(Flow::Return);
        }
        Operation::Execute { fragment } => boxed(|| execute_fragment(caller, activation, *fragment)).await?,
        Operation::DeclareCursor { cursor } => activation.cursors[*cursor] = None,
        Operation::Open { cursor } => Box::pin(open_program_cursor(caller, activation, *cursor)).await?,
        Operation::Fetch { cursor, slots } => {
            let mut open = activation.cursors[*cursor].take().ok_or(Error::CursorNotOpen)?;
            let fetched = open.fetch(slots, activation, &scalar_contexts(caller).strict);
            activation.cursors[*cursor] = Some(open);
            fetched?;
        }
        Operation::Close { cursor } => drop(activation.cursors[*cursor].take().ok_or(Error::CursorNotOpen)?),
        Operation::Jump { .. } | Operation::EndHandler => {}
    }
    Ok(Flow::Next)
}

/// Returns evaluation contexts that match the current settings.
fn scalar_contexts<'a>(caller: &'a mut Caller<'_>) -> &'a ScalarContexts {
    let is_current = caller.programs.contexts.as_ref().is_some_and(|contexts| {
        Arc::ptr_eq(&contexts.settings, &caller.frame.state.variables.read().derived)
            && Arc::ptr_eq(&contexts.strict.warnings, &caller.frame.warnings)
    });
    if !is_current {
        let eval = |strict| Arc::clone(&bare_context(caller, strict).eval);
        caller.programs.contexts = Some(ScalarContexts {
            settings: caller.frame.settings(),
            lenient: eval(false),
            strict: eval(true),
        });
    }
    caller.programs.contexts.as_ref().expect("the contexts were just created")
}

/// Returns the context in which values are assigned to variables.
pub(super) fn assignment_context<'a>(caller: &'a mut Caller<'_>) -> &'a EvalContext {
    &scalar_contexts(caller).strict
}

fn bare_context(caller: &Caller<'_>, strict: bool) -> Arc<StatementContext> {
    caller.statement_context(&StatementRequest::default(), strict)
}

/// Evaluates the expression of a fragment, and passes its value and type to `consume`. An expression that
/// needs no plan is evaluated directly on the variables.
async fn with_value<T>(
    caller: &mut Caller<'_>,
    activation: &mut Activation<'_>,
    index: usize,
    is_assigned: bool,
    consume: impl FnOnce(&mut Activation<'_>, &EvalContext, Datum, &FieldType) -> Result<T>,
) -> Result<T> {
    // If binding fails, the runner reloads the schema if it must, and reports the error.
    let scalar = bound_scalar(caller, activation.compiled, index).ok();
    let Some((expr, is_immutable)) =
        scalar.as_ref().and_then(|scalar| Some((scalar.expr.as_ref()?, scalar.is_immutable)))
    else {
        let (value, ty) = boxed(|| evaluate_fragment(caller, activation, index, is_assigned)).await?;
        let contexts = scalar_contexts(caller);
        return consume(
            activation,
            if is_assigned { &contexts.strict } else { &contexts.lenient },
            value,
            &ty,
        );
    };
    let fresh;
    let eval = if is_immutable {
        let contexts = scalar_contexts(caller);
        if is_assigned { &contexts.strict } else { &contexts.lenient }
    } else {
        fresh = bare_context(caller, is_assigned);
        &fresh.eval
    };
    let value = expr.eval_row(eval, &activation.values)?;
    consume(activation, eval, value, expr.field_type())
}

fn bound_scalar(caller: &mut Caller<'_>, compiled: &Compiled, index: usize) -> Result<Arc<BoundScalar>> {
    let mut cached = compiled.fragments[index].scalar.lock();
    if let Some(scalar) = &*cached {
        let current = &caller.frame.state.variables.read().derived;
        if Arc::ptr_eq(&scalar.settings, current) {
            return Ok(Arc::clone(scalar));
        }
    }
    let fragment = &compiled.program.fragments[index];
    let Statement::Do(exprs) = &*fragment.statement else {
        return Err(Error::internal("not an expression"));
    };
    let column = |slot: &usize| {
        Expr::column(*slot, &compiled.program.variables[*slot].name, compiled.types[*slot].clone())
    };
    let ctx = bare_context(caller, false);
    let warnings = caller.frame.warnings.count();
    let (expr, bytes) = measure(|| {
        bind_scalar(&exprs[0], fragment.slots.iter().map(column).collect(), ctx.bind_context(&[]))
    });
    let expr = expr?;
    let is_reusable = expr.is_none()
        || !ctx.eval.state.replace_execution_dependent(false) && caller.frame.warnings.count() == warnings;
    let is_immutable = expr.as_ref().is_some_and(|expr| expr.volatility() == Volatility::Immutable);
    let reservation = if is_reusable { reserve_cached(&compiled.memory, bytes) } else { None };
    let scalar = Arc::new(BoundScalar { settings: caller.frame.settings(), expr, is_immutable, reservation });
    *cached = scalar.reservation.is_some().then(|| Arc::clone(&scalar));
    Ok(scalar)
}

async fn evaluate_fragment(
    caller: &mut Caller<'_>,
    activation: &Activation<'_>,
    index: usize,
    is_assigned: bool,
) -> Result<(Datum, FieldType)> {
    let statement = &activation.compiled.program.fragments[index].statement;
    let request = StatementRequest { is_assigned, ..activation.request(index) };
    let value = caller.runner().evaluate_statement(statement, &request).await?.pop();
    value.ok_or_else(|| Error::internal("expression has no value"))
}

/// Runs an ordinary statement as if the client had sent it.
async fn execute_fragment(
    caller: &mut Caller<'_>,
    activation: &mut Activation<'_>,
    index: usize,
) -> Result<()> {
    let statement = &activation.compiled.program.fragments[index].statement;
    if let (Some(invocation), BodyKind::Procedure) =
        (&caller.frame.invocation, activation.compiled.definition.body_kind())
    {
        statement.check_allowed_in(invocation.kind)?;
    }
    let request = activation.request(index);
    caller.frame.statement = StatementState::new(request.text.clone(), None);
    let result = match dispatch::execute(caller, Arc::clone(statement), request).await {
        Ok(QueryResult::Ok(ok)) => Ok(ok.affected_rows as i64),
        Ok(QueryResult::Rows(result)) => send_result(caller, result, activation.compiled).await.map(|()| -1),
        Err(error) => Err(error),
    };
    std::mem::take(&mut caller.frame.statement).restore_variables(&caller.frame.state);
    if !is_diagnostic(statement) {
        caller.frame.row_count = *result.as_ref().unwrap_or(&-1);
    }
    for (slot, value, ty) in std::mem::take(&mut caller.frame.assigned_variables) {
        activation.store(assignment_context(caller), slot, value, &ty)?;
    }
    result.map(drop)
}

/// Ends a statement that has a result set, and passes that to the client.
async fn send_result(caller: &mut Caller<'_>, result: ResultSet, compiled: &Compiled) -> Result<()> {
    let schema = Arc::clone(&result.schema);
    let context = Arc::clone(&result.context);
    let (batches, reservation) = caller.runner().collect(result).await?;
    let rows = batches.iter().map(RecordBatch::num_rows).sum::<usize>() as u64;
    caller.frame.found_rows = context.effects.found_rows().unwrap_or(rows);
    let result = ResultSet { schema, rows: ResultRows::Batches(batches), context };
    let result = procedure_result(caller, result, reservation);
    emit_result(caller, result, compiled).await
}

pub(super) fn procedure_result(
    caller: &Caller<'_>,
    result: ResultSet,
    reservation: Reservation,
) -> ProcedureResult {
    let status = status_flags(caller.frame, caller.txn);
    let warnings = caller.frame.warning_count();
    let charset = caller.frame.settings().results;
    ProcedureResult { result, status, warnings, charset, reservation }
}

pub(super) async fn emit_result(
    caller: &mut Caller<'_>,
    result: ProcedureResult,
    compiled: &Compiled,
) -> Result<()> {
    match &caller.programs.sink {
        ResultSink::Refused => Err(Error::ProcedureCannotReturnResultSet { name: compiled.qualified_name() }),
        ResultSink::Discarded => Ok(()),
        ResultSink::Client(sender) => {
            let cancel = result.result.context.cancel.clone();
            let sent = cancel.run_until_cancelled(sender.send(result)).await;
            sent.and_then(std::result::Result::ok).ok_or(Error::QueryInterrupted)
        }
    }
}

async fn open_program_cursor(
    caller: &mut Caller<'_>,
    activation: &mut Activation<'_>,
    cursor: usize,
) -> Result<()> {
    if activation.cursors[cursor].is_some() {
        return Err(Error::CursorAlreadyOpen);
    }
    let index = activation.compiled.program.cursors[cursor];
    let query = &activation.compiled.program.fragments[index].statement;
    let request = activation.request(index);
    let Outcome::Rows(result) = caller.runner().run(query, &request).await? else {
        return Err(Error::internal("a cursor's query returned no result set"));
    };
    let schema = Arc::clone(&result.schema);
    let context = Arc::clone(&result.context);
    let buffer = caller.runner().buffer(result).await?;
    caller.frame.found_rows = context.effects.found_rows().unwrap_or(buffer.rows());
    activation.cursors[cursor] = Some(Cursor { schema, rows: buffer.into_cursor() });
    Ok(())
}

impl Cursor {
    /// Stores the next row in the variables at `slots`.
    fn fetch(&mut self, slots: &[usize], activation: &mut Activation<'_>, eval: &EvalContext) -> Result<()> {
        if slots.len() != self.schema.len() {
            return Err(Error::WrongFetchVariableCount);
        }
        let (batch, rows) = self.rows.next_rows(1)?.ok_or(Error::SpFetchNoData)?;
        for ((slot, column), array) in slots.iter().zip(&self.schema.columns).zip(batch.columns()) {
            activation.store(eval, *slot, datum_at(array, &column.ty, rows.start), &column.ty)?;
        }
        Ok(())
    }
}
