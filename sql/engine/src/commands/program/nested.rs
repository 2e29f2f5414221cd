//! Stored functions and triggers. They share the variables, the temporary tables and the transaction of the
//! statement that invokes them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_error::{Error, Result};
use rutile_executor::context::{Programs, StatementContext};
use rutile_expr::{Call, Warnings};
use rutile_parser::ast::TriggerTiming;
use rutile_planner::plan::Plan;
use rutile_schema::model::TableInfo;
use rutile_schema::model::program::TriggerInfo;
use rutile_types::Datum;

use super::compiled::ProgramCache;
use super::interpreter::Activation;
use super::{ProgramState, diagnostics, environment, interpreter};
use crate::commands::Caller;
use crate::runner::{Frame, ProgramHost};
use crate::transaction::TransactionState;

/// The programs of one execution of a plan.
struct NestedPrograms {
    invoker: tokio::sync::Mutex<Invoker>,
    plan: Arc<Plan>,
}

/// The invoking statement, as the caller of programs.
struct Invoker {
    frame: Frame,
    txn: TransactionState,
    programs: ProgramState,
}

impl Invoker {
    fn caller(&mut self) -> Caller<'_> {
        Caller { frame: &mut self.frame, txn: &mut self.txn, programs: &mut self.programs, objects: None }
    }
}

impl ProgramHost for ProgramCache {
    fn nest(
        self: Arc<Self>,
        frame: &Frame,
        txn: &TransactionState,
        plan: &Arc<Plan>,
        ctx: &StatementContext,
    ) -> Arc<dyn Programs> {
        let invoker = Invoker {
            frame: frame.nested(plan, ctx),
            txn: txn.nested(&ctx.txn),
            programs: ProgramState::new(self),
        };
        Arc::new(NestedPrograms { invoker: invoker.into(), plan: Arc::clone(plan) })
    }
}

/// Runs a function or trigger. Afterwards the invoking statement again ignores its own writes, and has its
/// own `LAST_INSERT_ID()`.
async fn run_nested(
    caller: &mut Caller<'_>,
    activation: &mut Activation<'_>,
    invoker: Option<&(String, String)>,
) -> Result<Option<Datum>> {
    let kind = activation.body_kind();
    if let Some(invocation) = &mut caller.frame.invocation {
        invocation.kind = kind;
    }
    let statement_start =
        |txn: &TransactionState| Some(txn.open.as_ref()?.started_transaction()?.statement_start());
    let start = statement_start(caller.txn);
    let insert_id = caller.frame.state.last_insert_id.load(Ordering::Relaxed);
    let result = interpreter::run_program(caller, activation, invoker).await;
    caller.frame.state.last_insert_id.store(insert_id, Ordering::Relaxed);
    if let Some(open) = &mut caller.txn.open {
        open.end_nested_program(start);
    }
    result
}

impl Programs for NestedPrograms {
    fn call<'a>(
        &'a self,
        call: &'a Call,
        args: Vec<Datum>,
        warnings: &'a Warnings,
    ) -> BoxFuture<'a, Result<Datum>> {
        boxed(|| async move {
            let used = self.plan.routines.iter().find(|used| used.slot == call.subquery_slot());
            let used = used.ok_or_else(|| Error::internal("a called function is not in the plan"))?;
            let mut invoker = self.invoker.lock().await;
            let caller = &mut invoker.caller();
            let compiled = caller.programs.cache.get(caller.frame, &used.db, &used.routine, None)?;
            let mut activation = Activation::new(&compiled);
            let result = async {
                for (slot, (value, arg)) in args.into_iter().zip(&call.args[1..]).enumerate() {
                    activation.store(
                        interpreter::assignment_context(caller),
                        slot,
                        value,
                        arg.field_type(),
                    )?;
                }
                warnings.take_from(&caller.frame.warnings);
                run_nested(caller, &mut activation, used.definer.as_deref()).await
            }
            .await;
            warnings.take_from(&caller.frame.warnings);
            // An error must not reveal what a view refers to.
            let result =
                result.map_err(|error| match (used.view.map(|index| &self.plan.uses[index]), error.code()) {
                    (Some(view), 1054 | 1142 | 1143 | 1146 | 1305 | 1370) => {
                        Error::ViewInvalid { view: format!("{}.{}", view.db, view.table.name) }
                    }
                    _ => error,
                });
            result?.ok_or_else(|| Error::FunctionEndedWithoutReturn { name: used.routine.name.clone() })
        })
    }

    fn fire<'a>(
        &'a self,
        table: &'a TableInfo,
        occasion: TriggerInfo,
        old: &'a [Datum],
        new: &'a mut [Datum],
    ) -> BoxFuture<'a, Result<Vec<usize>>> {
        boxed(|| async move {
            let used = self.plan.present_uses().find(|used| used.table.id == table.id);
            let used = used.ok_or_else(|| Error::internal("a changed table is not in the plan"))?;
            let mut invoker = self.invoker.lock().await;
            let caller = &mut invoker.caller();
            let mut assigned = Vec::new();
            if !caller.frame.settings().fires_triggers {
                return Ok(assigned);
            }
            for trigger in table.triggers_for(occasion.timing, occasion.event) {
                let compiled = caller.programs.cache.get(caller.frame, &used.db, trigger, Some(table))?;
                let mut activation = Activation::new(&compiled);
                for column in &compiled.columns {
                    activation.values[column.slot] =
                        if column.is_new { &new[column.offset] } else { &old[column.offset] }.clone();
                }
                run_nested(caller, &mut activation, None).await?;
                for column in compiled.columns.iter().filter(|_| occasion.timing == TriggerTiming::Before) {
                    if activation.assigned_columns.contains(&column.slot) {
                        environment::check_assigned_column(caller.frame, &compiled, column.slot)?;
                        new[column.offset] = std::mem::take(&mut activation.values[column.slot]);
                        assigned.push(column.offset);
                    }
                }
            }
            // As in MySQL, the warnings of a trigger that succeeds are discarded.
            diagnostics::clear_conditions(caller);
            Ok(assigned)
        })
    }
}
