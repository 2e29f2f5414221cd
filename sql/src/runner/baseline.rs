//! Plan baselines, which prevent plan regressions after ANALYZE.
//!
//! New statistics may give a SELECT a different plan that is not necessarily better. The statement therefore
//! keeps running with the plan from its baseline statistics. The new plan then runs in the background, with
//! its rows discarded, for at most as long as the old plan took. It replaces the accepted plan only if it
//! finishes in that time.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use rutile_client::TxnMode;
use tokio_util::sync::CancellationToken;

use super::planning;
use super::{Frame, Runner, StatementRequest};
use crate::instance::Counters;
use crate::plan_cache::baseline::Baseline;
use crate::plan_cache::baseline::BaselineStatus;
use crate::plan_cache::baseline::SharedBaseline;
use rutile_catalog::model::{TableInfo, TableKind};
use rutile_catalog::statistics::StatsSnapshot;
use rutile_error::Result;
use rutile_monitor::Execution;
use rutile_parser::Digest;
use rutile_parser::ast::Statement;
use rutile_planner::context::{Output, ResultRows, StatementContext, StatementTxn};
use rutile_planner::plan::explain::{ExplainNode, describe};
use rutile_planner::plan::{Plan, PlanBody};

/// Number of times the new statistics must yield the same plan before they replace the baseline statistics.
const MATCHES_TO_ACCEPT: u32 = 10;
/// Minimum time given to a verification run. Faster plans need no comparison.
const VERIFICATION_TIMEOUT_MIN: Duration = Duration::from_millis(2);

/// A new plan that is waiting to be verified against the accepted one.
pub(crate) struct PlanVerification {
    plan: Arc<Plan>,
    baseline: SharedBaseline,
    request: StatementRequest,
}

impl Runner<'_> {
    /// Plans a statement with the statistics of its baseline.
    pub(super) fn plan_with_baseline(
        &mut self,
        statement: &Statement,
        request: &StatementRequest,
        ctx: &StatementContext,
    ) -> Result<Plan> {
        let (text, params) = (&request.text[..], request.params.len());
        let explain_offset = match statement {
            Statement::Explain(explain) => Some(explain.statement_offset),
            Statement::Query(_) if self.frame.settings().plan_baselines => None,
            _ => return planning::plan(statement, params, ctx),
        };
        let query_text = text.get(explain_offset.unwrap_or(0)..).unwrap_or_default();
        if !self.frame.settings().plan_baselines {
            return planning::plan(statement, params, ctx);
        }
        let plan_with = |basis: &StatsSnapshot| {
            *ctx.statistics_override.lock() = Some(ctx.statistics.at_snapshot(basis));
            let plan = planning::plan(statement, params, ctx);
            *ctx.statistics_override.lock() = None;
            plan
        };
        let generation = ctx.statistics.generation();
        let key = (self.frame.database.clone(), self.digest_of(query_text));
        let instance = Arc::clone(self.frame.instance());
        let baselines = &instance.baselines.by_digest;
        let existing = baselines.get(&key);
        let pinned = existing.as_ref().and_then(|baseline| baseline.lock().pinned_basis(generation));
        if let Some(basis) = pinned {
            return plan_with(&basis);
        }
        let new_plan = planning::plan(statement, params, ctx)?;
        // EXPLAIN shows the plan that would run, but does not affect the baseline.
        if explain_offset.is_some() || !depends_on_statistics(&new_plan) {
            return Ok(new_plan);
        }
        let Some(baseline) = existing else {
            let entry = Baseline {
                basis: ctx.statistics.snapshot(new_plan.tables()),
                generation,
                status: BaselineStatus::Accepted,
            };
            baselines.insert(key, Arc::new(Mutex::new(entry)));
            return Ok(new_plan);
        };
        let old_basis = baseline.lock().evaluate(&new_plan, ctx);
        let Some(basis) = old_basis else { return Ok(new_plan) };
        let baseline_plan = plan_with(&basis)?;
        let differs = plan_shape(&baseline_plan) != plan_shape(&new_plan);
        let mut guard = baseline.lock();
        match guard.status {
            BaselineStatus::Pending(_) if differs => {
                guard.status = BaselineStatus::Verifying;
                let request =
                    StatementRequest { params: request.params.clone(), ..StatementRequest::default() };
                self.frame.statement.verification = Some(PlanVerification {
                    plan: Arc::new(new_plan),
                    baseline: Arc::clone(&baseline),
                    request,
                });
            }
            BaselineStatus::Pending(count) if count >= MATCHES_TO_ACCEPT => {
                (guard.status, guard.basis) =
                    (BaselineStatus::Accepted, ctx.statistics.snapshot(new_plan.tables()));
            }
            BaselineStatus::Pending(count) => guard.status = BaselineStatus::Pending(count + 1),
            BaselineStatus::Accepted | BaselineStatus::Rejected | BaselineStatus::Verifying => {}
        }
        // Not cacheable, so that the next execution checks the baseline again.
        Ok(Plan { cacheable: false, ..baseline_plan })
    }

    /// Returns the digest of `text`. Reuses the running statement's digest if the text is the same.
    fn digest_of(&mut self, text: &[u8]) -> [u8; 32] {
        let options = self.frame.settings().parse;
        let Frame { statement, state, database, .. } = &mut *self.frame;
        if statement.text == text {
            let statements = &state.instance.statements;
            let summary = statement
                .summary
                .get_or_insert_with(|| statements.summary(text, options, database.as_deref()));
            if let Some((hash, _)) = &summary.digest {
                return *hash;
            }
        }
        Digest::new(text, options).hash()
    }

    /// Runs the new plan in the background after the statement ran with the accepted plan. The run is limited
    /// to the time that the statement took.
    pub(crate) fn spawn_plan_verification(&mut self, verification: PlanVerification, execution: &Execution) {
        let PlanVerification { plan, baseline: shared_baseline, request } = verification;
        if execution.error != 0 {
            shared_baseline.lock().status = BaselineStatus::Pending(0);
            return;
        }
        let txn = StatementTxn::autocommit(self.frame.client.clone(), TxnMode::Optimistic, true);
        let mut ctx = self.frame.context(self.txn, txn, &request, false, CancellationToken::new());
        if let Some(eval) = Arc::get_mut(&mut ctx.eval) {
            // The run has no effects that the session can see.
            (eval.warnings, eval.killed, eval.stage) = (Arc::default(), Arc::default(), Arc::default());
        }
        let txn_schema = self.frame.instance().catalog.begin_transaction(self.frame.state.connection.id);
        txn_schema.touch(plan.tables());
        ctx.hold_metadata_locks(txn_schema);
        let ctx = Arc::new(ctx);
        let basis = ctx.statistics.snapshot(plan.tables());
        let instance = Arc::clone(self.frame.instance());
        let limit = execution.elapsed.max(VERIFICATION_TIMEOUT_MIN);
        tokio::spawn(async move {
            let result = tokio::time::timeout(limit, run(&plan, &ctx)).await;
            ctx.cancel.cancel();
            let mut baseline = shared_baseline.lock();
            if baseline.status != BaselineStatus::Verifying {
                // Newer statistics have arrived in the meantime.
                return;
            }
            if matches!(result, Ok(Ok(()))) {
                (baseline.status, baseline.basis) = (BaselineStatus::Accepted, basis);
                Counters::increment(&instance.baselines.replaced);
            } else {
                baseline.status = BaselineStatus::Rejected;
                Counters::increment(&instance.baselines.rejected);
            }
        });
    }
}

/// Runs a query to completion and discards its rows.
async fn run(plan: &Plan, ctx: &Arc<StatementContext>) -> Result<()> {
    let Output::Rows { rows, .. } = rutile_executor::execute(plan, ctx).await? else { return Ok(()) };
    if let ResultRows::Stream(mut rows) = rows {
        while let Some(batch) = rows.next().await {
            batch?;
        }
    }
    Ok(())
}

/// Returns whether statistics can affect the plan: it is a query without side effects that has a choice of
/// indexes or join orders.
fn depends_on_statistics(plan: &Plan) -> bool {
    let is_base_table = |table: &Arc<TableInfo>| table.kind == TableKind::Base && !table.id.is_temporary();
    matches!(plan.body, PlanBody::Query(_))
        && !plan.properties.has_side_effects()
        && !plan.from_binding
        && plan.tables().all(is_base_table)
        && (plan.tables().nth(1).is_some() || plan.tables().any(|table| !table.indexes.is_empty()))
}

/// Returns the plan's operator tree as text, without estimates.
fn plan_shape(plan: &Plan) -> String {
    fn write(line: &ExplainNode, text: &mut String) {
        text.extend([line.name, " ", &line.object, " ", &line.info, "("]);
        line.inputs.iter().for_each(|input| write(input, text));
        text.push(')');
    }
    let mut text = String::new();
    describe(plan, &|_| None, &|_| None).iter().for_each(|line| write(line, &mut text));
    text
}
