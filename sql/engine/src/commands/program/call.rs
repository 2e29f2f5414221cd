//! CALL, and the runs of events. Their statements run in the session's transaction, so each commits and
//! retries on its own.

use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use mysql_common::constants::StatusFlags;
use rutile_error::{Error, Result};
use rutile_executor::context::{ResultRows, StatementContext};
use rutile_expr::Expr;
use rutile_expr::ValueCharge;
use rutile_parser::ast::{self, AssignmentTarget, Call, ParameterMode, ProgramKind};
use rutile_planner::binder::bind_scalar;
use rutile_planner::plan::{OutputColumn, Schema};
use rutile_schema::model::StoredProgram;
use rutile_types::array::array_from_datums;
use rutile_types::{Datum, FieldType};

use super::compiled::Compiled;
use super::interpreter;
use super::interpreter::Activation;
use crate::commands::{Caller, OkInfo, QueryResult};
use crate::runner::{ResultSet, StatementRequest};

/// Returns the procedure that CALL names, if it takes that many arguments.
pub(crate) fn resolve_procedure(caller: &Caller<'_>, call: &Call) -> Result<(String, Arc<StoredProgram>)> {
    let kind = ProgramKind::Procedure;
    let name = &call.name.name;
    let database =
        call.name.schema.as_deref().or(caller.frame.database.as_deref()).ok_or(Error::NoDatabase)?;
    let schema = caller.frame.instance().catalog.snapshot();
    let qualified = || format!("{database}.{name}");
    let (database, procedure) = schema
        .program(database, kind, name)
        .ok_or_else(|| Error::DoesNotExist { kind: kind.name(), name: qualified() })?;
    match (procedure.parameters().len(), call.args.len()) {
        (expected, actual) if expected == actual => Ok((database.name.clone(), Arc::clone(procedure))),
        (expected, actual) => {
            Err(Error::WrongArgumentCount { kind: kind.name(), name: qualified(), expected, actual })
        }
    }
}

/// Runs CALL.
pub(crate) async fn call(
    caller: &mut Caller<'_>,
    call: &Call,
    request: &StatementRequest,
) -> Result<QueryResult> {
    let (database, procedure) = resolve_procedure(caller, call)?;
    let compiled = caller.programs.cache.get(caller.frame, &database, &procedure, None)?;
    let parameters = procedure.parameters();
    // The OUT and INOUT parameters. Those without a target are returned to the client.
    let mut outputs = Vec::new();
    for slot in (0..parameters.len()).filter(|slot| parameters[*slot].mode != ParameterMode::In) {
        let target = match (&call.targets[slot], &call.args[slot]) {
            (Some(target), _) => Some(target.clone()),
            (None, ast::Expr::Param(index)) if request.prepared.is_some() => {
                request.marker_variables.get(*index).cloned().map(AssignmentTarget::User)
            }
            _ => {
                return Err(Error::OutArgumentNotVariable {
                    position: slot + 1,
                    name: compiled.qualified_name(),
                });
            }
        };
        outputs.push((slot, target));
    }
    let inputs: Vec<usize> =
        (0..parameters.len()).filter(|slot| parameters[*slot].mode != ParameterMode::Out).collect();
    let args: Vec<&ast::Expr> = inputs.iter().map(|slot| &call.args[*slot]).collect();
    let ctx = caller.statement_context(request, true);
    let mut activation = Activation::new(&compiled);
    for (slot, (value, ty)) in
        inputs.into_iter().zip(evaluate_arguments(caller, args.into_iter(), &ctx).await?)
    {
        activation.store(&ctx.eval, slot, value, &ty)?;
    }
    drop(ctx);
    interpreter::run_program(caller, &mut activation, None).await?;
    let mut returned = Vec::new();
    for (slot, target) in outputs {
        let value = std::mem::take(&mut activation.values[slot]);
        match target {
            Some(target) => caller.frame.assign(&target, value, compiled.types[slot].clone())?,
            None => returned.push((slot, value)),
        }
    }
    if !returned.is_empty() {
        let ctx = caller.statement_context(request, false);
        return_parameters(caller, &compiled, returned, ctx).await?;
    }
    Ok(QueryResult::Ok(OkInfo { affected_rows: caller.frame.row_count.max(0) as u64, ..caller.ok() }))
}

/// Sends the values of OUT parameters as the result set that the binary protocol has for them.
async fn return_parameters(
    caller: &mut Caller<'_>,
    compiled: &Compiled,
    values: Vec<(usize, Datum)>,
    context: Arc<StatementContext>,
) -> Result<()> {
    let mut columns = Vec::new();
    let mut arrays = Vec::new();
    for (slot, value) in &values {
        let ty = &compiled.types[*slot];
        columns.push(OutputColumn::computed(*slot, &compiled.program.variables[*slot].name, ty.clone()));
        arrays.push(array_from_datums(ty, [value])?);
    }
    let schema = Schema::new(columns);
    let rows = ResultRows::Batches(vec![RecordBatch::try_new(schema.arrow(), arrays)?]);
    let reservation = context.memory.reserve();
    let mut result = interpreter::procedure_result(caller, ResultSet { schema, rows, context }, reservation);
    result.status.insert(StatusFlags::SERVER_PS_OUT_PARAMS);
    interpreter::emit_result(caller, result, compiled).await
}

/// Evaluates the arguments of a statement in order, without a plan where possible.
pub(super) async fn evaluate_arguments<'e>(
    caller: &mut Caller<'_>,
    exprs: impl Iterator<Item = &'e ast::Expr>,
    ctx: &StatementContext,
) -> Result<Vec<(Datum, FieldType)>> {
    let mut values = Vec::new();
    let mut charge = ValueCharge::default();
    for expr in exprs {
        let param = if ctx.variable_types.is_some() { Expr::variable } else { Expr::param };
        let operands =
            ctx.param_types().into_iter().enumerate().map(|(index, ty)| param(index, ty)).collect();
        let (value, field_type) = match bind_scalar(expr, operands, ctx.bind_context(&[])).ok().flatten() {
            Some(bound) => (bound.eval_row(&ctx.eval, &[])?, bound.field_type().clone()),
            None => caller.evaluate_one(expr, ctx).await?,
        };
        charge.add(&value, &ctx.memory)?;
        values.push((value, field_type));
    }
    Ok(values)
}

/// Runs the body of an event as its definer.
pub(crate) async fn run_event(
    caller: &mut Caller<'_>,
    database: &str,
    event: &Arc<StoredProgram>,
) -> Result<()> {
    let compiled = caller.programs.cache.get(caller.frame, database, event, None)?;
    interpreter::run_program(caller, &mut Activation::new(&compiled), None).await.map(drop)
}
