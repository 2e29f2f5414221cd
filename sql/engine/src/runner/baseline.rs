//! Plan baselines, which prevent plan regressions after ANALYZE.
//!
//! New statistics may give a SELECT a different plan that is not necessarily better. The statement therefore
//! keeps running with the plan from its baseline statistics. The new plan then runs in the background, with
//! its rows discarded, for at most as long as the old plan took. It replaces the accepted plan only if it
//! finishes in that time. A rejected plan is verified again later (`Baseline::begin_verification`).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use rutile_client::TxnMode;
use tokio_util::sync::CancellationToken;

use super::{Frame, Runner, StatementRequest, planning};
use crate::instance::Counters;
use crate::plan_cache::baseline::{Baseline, BaselineStatus, SharedBaseline};
use rutile_error::{Error, Result};
use rutile_executor::context::{Output, ResultRows, StatementContext, StatementTxn};
use rutile_monitor::Execution;
use rutile_parser::Digest;
use rutile_parser::ast::Statement;
use rutile_planner::plan::explain::{ExplainNode, describe};
use rutile_planner::plan::{Plan, PlanBody};
use rutile_schema::model::{TableInfo, TableKind};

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
    /// Plans a statement with the statistics of its baseline. Also returns whether these statistics are the
    /// latest. If they are not, the plan must not be cached, so that the next execution checks the baseline
    /// again.
    pub(super) fn plan_with_baseline(
        &mut self,
        statement: &Statement,
        request: &StatementRequest,
        ctx: &StatementContext,
    ) -> Result<(Plan, bool)> {
        let text = &request.text[..];
        let params = request.params.len();
        let warnings = ctx.eval.warnings.count();
        let new_plan = planning::plan(statement, params, ctx)?;
        if ctx.lacks_statistics() {
            return Ok((new_plan, false));
        }
        let (query, explain_offset) = match (statement, &new_plan.body) {
            (Statement::Explain(explain), PlanBody::Explain(body)) => {
                (&*body.target, Some(explain.statement_offset))
            }
            _ => (&new_plan, None),
        };
        if !self.frame.settings().plan_baselines || !depends_on_statistics(query) {
            return Ok((new_plan, true));
        }
        let query_text = text.get(explain_offset.unwrap_or(0)..).unwrap_or_default();
        let key = (self.frame.database.clone(), self.digest_of(query_text));
        let latest = ctx.statistics.snapshot(query.tables());
        let baselines = &self.frame.instance().baselines.by_digest;
        let Some(baseline) = baselines.get(&key) else {
            if explain_offset.is_none() {
                let entry = Baseline { basis: latest.clone(), latest, status: BaselineStatus::Accepted };
                baselines.insert(key, Arc::new(Mutex::new(entry)));
            }
            return Ok((new_plan, true));
        };
        let Some(basis) = baseline.lock().evaluate(latest) else { return Ok((new_plan, true)) };
        let Some(earlier) = ctx.statistics.at_snapshot(&basis, query.tables()) else {
            baseline.lock().accept();
            return Ok((new_plan, true));
        };
        ctx.eval.warnings.truncate(warnings);
        ctx.planning_statistics.lock().baseline = earlier;
        let baseline_plan = planning::plan(statement, params, ctx);
        ctx.planning_statistics.lock().baseline.clear();
        let baseline_plan = baseline_plan?;
        if plan_shape(&baseline_plan) == plan_shape(&new_plan) {
            let mut baseline = baseline.lock();
            match baseline.status {
                _ if explain_offset.is_some() => {}
                BaselineStatus::Pending(count) if count >= MATCHES_TO_ACCEPT => baseline.accept(),
                BaselineStatus::Pending(count) => baseline.status = BaselineStatus::Pending(count + 1),
                BaselineStatus::Accepted | BaselineStatus::Rejected { .. } | BaselineStatus::Verifying => {}
            }
            return Ok((new_plan, false));
        }
        if explain_offset.is_some() {
            ctx.eval.note(&Error::ExplainsBaseline);
        } else {
            let request = StatementRequest { params: request.params.clone(), ..StatementRequest::default() };
            self.frame.statement.verification =
                Some(PlanVerification { plan: Arc::new(new_plan), baseline, request });
        }
        Ok((baseline_plan, false))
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
        // An execution that was killed or timed out counts too: the accepted plan is then most in need of
        // replacement.
        let is_comparable =
            [0, Error::QueryInterrupted.code(), Error::QueryTimeout.code()].contains(&execution.error);
        if !is_comparable || !shared_baseline.lock().begin_verification(execution.elapsed) {
            return;
        }
        let txn = StatementTxn::autocommit(self.frame.client.clone(), TxnMode::Optimistic, true);
        let mut ctx = self.frame.context(self.txn, txn, &request, false);
        ctx.cancel = CancellationToken::new();
        if let Some(eval) = Arc::get_mut(&mut ctx.eval) {
            // The run has no effects that the session can see.
            eval.warnings = Arc::default();
            let session = Arc::make_mut(&mut eval.session);
            session.killed = Arc::default();
            session.stage = Arc::default();
        }
        let txn_schema = self.frame.instance().catalog.begin_transaction(self.frame.state.connection.id);
        txn_schema.touch(plan.tables().map(|table| (table, false)));
        ctx.hold_definitions(txn_schema);
        let ctx = Arc::new(ctx);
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
                baseline.accept();
                Counters::increment(&instance.baselines.replaced);
            } else {
                baseline.status = BaselineStatus::Rejected { timeout: limit, executions: 0 };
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
        && !plan.reads_past()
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
