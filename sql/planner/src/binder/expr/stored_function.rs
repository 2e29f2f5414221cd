//! Binding of calls of stored functions, and of the expressions of stored programs.

use std::rc::Rc;
use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_expr::convert::assignment::{AssignTarget, assign};
use rutile_expr::func::{inlined, subquery};
use rutile_expr::{EvalContext, Expr, Volatility, registry};
use rutile_parser::ast;
use rutile_parser::ast::ProgramKind;
use rutile_schema::model::StoredProgram;
use rutile_types::field_type::Family;
use rutile_types::{Charset, FieldType, MysqlType};

use super::search_key::SearchRole;
use crate::binder::scope::{Clause, ScopeChain};
use crate::binder::{BindContext, Binder, ExprScope};
use crate::context::FastPath;
use crate::plan::exprs::varies;
use crate::plan::{RoutineUse, SubqueryTiming};

/// Maximum length of a body that is parsed to find out whether it can be inlined.
const INLINED_BODY_BYTES_MAX: usize = 4096;

/// Binds an expression of a stored program for direct evaluation, with `operands` in place of its parameters.
/// Returns `None` if it needs a plan: it has a subquery, calls a stored function or may block.
///
/// # Errors
///
/// Fails if the expression is invalid.
pub fn bind_scalar(expr: &ast::Expr, operands: Vec<Expr>, ctx: BindContext<'_>) -> Result<Option<Expr>> {
    if !ctx.allows(FastPath::DirectExpressions) || expr.any(&mut ast::Expr::is_subquery) {
        return Ok(None);
    }
    let mut binder = Binder::new(ctx, 0);
    binder.params.set_variable_operands(operands);
    let chain = Rc::new(ScopeChain::default());
    ctx.eval.interruptible(|| {
        let bound = binder.bind_expr(expr, &mut ExprScope::new(&chain, Clause::FieldList))?;
        let is_direct = binder.routines.is_empty() && !binder.properties.may_block;
        Ok(is_direct.then(|| bound.fold(ctx.eval, false)))
    })
}

/// Binds a call of a function that is not built in.
pub(super) fn bind_stored_function(
    binder: &mut Binder<'_>,
    call: &ast::Function,
    names: &mut ExprScope<'_>,
) -> Result<Expr> {
    let (definer, view) = binder.uses.principal();
    let default_database = || binder.uses.view_database().map_or_else(|| binder.ctx.current_database(), Ok);
    let db = call.schema.as_deref().map_or_else(default_database, Ok)?.to_owned();
    if binder.ctx.schema.name_case().same_database(&db, "sys")
        && binder.mode.definition_columns.is_empty()
        && let Some(bound) = super::sys_functions::bind(binder, call, names)?
    {
        return Ok(bound);
    }
    if view.is_none() && binder.mode.definition_columns.is_empty() {
        // An account without the privilege must not learn whether the function exists.
        binder.ctx.environment.security_context().check_routine(
            Privileges::EXECUTE,
            ProgramKind::Function,
            &db,
            &call.name,
        )?;
    }
    let name = format!("{db}.{}", call.name);
    let found = binder.ctx.schema.program(&db, ProgramKind::Function, &call.name);
    let Some((database, routine)) = found.filter(|_| binder.mode.definition_columns.is_empty()) else {
        return Err(Error::DoesNotExist { kind: "FUNCTION", name });
    };
    let expected = routine.parameters().len();
    let actual = call.args.len();
    if expected != actual {
        return Err(Error::WrongArgumentCount { kind: "FUNCTION", name, expected, actual });
    }
    let info = routine.routine().ok_or_else(|| Error::internal("a function has no signature"))?;
    let result = info.returns.clone().unwrap_or_else(FieldType::null);
    let args: Vec<Expr> = call.args.iter().map(|arg| binder.bind_expr(arg, names)).collect::<Result<_>>()?;
    let used =
        RoutineUse { db: database.name.clone(), routine: Arc::clone(routine), slot: None, definer, view };
    if let Some(body) = inline(binder.ctx, routine, &args) {
        binder.routines.add_inlined(used);
        return Ok(inlined::call(body, &routine.name, result));
    }
    // MySQL evaluates a constant call in a condition once and keeps the result, except in the conditions of
    // UPDATE and DELETE themselves, where it evaluates the call for each row.
    let is_kept = matches!(names.clause, Clause::Where | Clause::On | Clause::Having)
        && (!binder.mode.is_dml || binder.nesting.query_depth() > 0 || names.search_role != SearchRole::None);
    let is_constant = info.deterministic && args.iter().all(|arg| arg.columns().is_empty() && !varies(arg));
    let value =
        subquery::stored_function_call(binder.routines.shared_slot(&mut binder.ids, used), args, result);
    Ok(if is_kept && is_constant {
        binder.subqueries.computed_once(
            &mut binder.ids,
            value,
            SubqueryTiming::OnDemand { bindings: Vec::new(), is_batched: false },
        )
    } else {
        value
    })
}

/// Returns the bound `expr` of a function whose body is `RETURN expr`, if evaluating `expr` in place of the
/// call gives the same result.
fn inline(ctx: BindContext<'_>, routine: &StoredProgram, args: &[Expr]) -> Option<Expr> {
    if !ctx.allows(FastPath::InlinedFunctions)
        || routine.body.len() > INLINED_BODY_BYTES_MAX
        || routine.sql_mode != ctx.eval.sql_mode.0
    {
        return None;
    }
    let program = routine.parse().ok()?;
    let [ast::Instruction { operation: ast::Operation::Return { fragment }, .. }] = &program.instructions[..]
    else {
        return None;
    };
    let fragment = &program.fragments[*fragment];
    let ast::Statement::Do(body) = &*fragment.statement else { return None };
    let body = body.first().filter(|body| !body.any(&mut |part| !is_pure(part)))?;
    let converted = |(arg, parameter): (&Expr, &rutile_schema::model::program::ParameterInfo)| {
        lossless_argument(ctx.eval, arg, &parameter.ty)
    };
    let values: Vec<Expr> = args.iter().zip(routine.parameters()).map(converted).collect::<Option<_>>()?;
    let operands = fragment.slots.iter().map(|slot| values[*slot].clone()).collect();
    let mut binder = Binder::new(ctx, 0);
    binder.params.set_variable_operands(operands);
    binder.mode.literal_collation = Some(routine.connection_collation);
    binder.mode.client_charset = Charset::from_name(&routine.client_charset).ok()?;
    let chain = Rc::new(ScopeChain::default());
    let bound = binder.bind_expr(body, &mut ExprScope::new(&chain, Clause::FieldList)).ok()?;
    // Numbers become strings in the connection's collation.
    let is_equivalent = routine.connection_collation == ctx.eval.connection_collation || !has_strings(&bound);
    is_equivalent.then_some(bound)
}

/// Returns an argument as a value of type `to`, if it may be evaluated any number of times and converts
/// exactly.
fn lossless_argument(eval: &EvalContext, arg: &Expr, to: &FieldType) -> Option<Expr> {
    let from = arg.field_type();
    match arg {
        // A string literal would not take part in collation coercion as a variable does.
        Expr::Literal { value, .. } if !to.is_string() => {
            let eval = eval.for_folding();
            let stored =
                assign(&eval, value.clone(), from, &AssignTarget { column: "", row: 1, field_type: to })
                    .ok()?;
            (eval.warnings.count() == 0).then(|| Expr::literal(stored, to.clone()))
        }
        // A stored date may be one that the function's `sql_mode` rejects as an argument.
        Expr::Column { .. } | Expr::Param { .. } if from.family() != Family::Time => {
            let is_same = from.clone().with_not_null(false) == *to
                && (!to.is_string() || matches!(arg, Expr::Column { .. }));
            let is_wider = from.family() == Family::Int
                && from.unsigned == to.unsigned
                && matches!((integer_rank(from), integer_rank(to)), (Some(from), Some(to)) if from <= to);
            (is_same || is_wider).then(|| arg.clone())
        }
        _ => None,
    }
}

fn integer_rank(ty: &FieldType) -> Option<usize> {
    use MysqlType as T;
    [T::Tiny, T::Short, T::Int24, T::Long, T::LongLong].iter().position(|other| *other == ty.tp)
}

fn has_strings(expr: &Expr) -> bool {
    expr.field_type().is_string() || expr.args().iter().any(has_strings)
}

/// Returns whether a node of a function's body depends only on its operands.
fn is_pure(expr: &ast::Expr) -> bool {
    use ast::Expr as E;
    match expr {
        E::Function(call) => {
            let entry = registry::lookup_callable(&call.name).filter(|_| call.schema.is_none());
            entry.is_some_and(|entry| entry.function.volatility == Volatility::Immutable)
        }
        E::Column(_)
        | E::UserVar(_)
        | E::SystemVar { .. }
        | E::Assign { .. }
        | E::Default(_)
        | E::Values(_) => false,
        expr => !expr.is_subquery(),
    }
}
