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

use crate::instance::Counters;
use crate::plan_cache::baseline::Proof;
use crate::plan_cache::baseline::Verdict;
use crate::plan_cache::baseline::Watched;
use crate::session::execution::plan_apart;
use crate::session::{Request, Session};
use rutile_catalog::model::{TableInfo, TableKind};
use rutile_catalog::statistics::Basis;
use rutile_error::Result;
use rutile_monitor::Execution;
use rutile_parser::ast::Statement;
use rutile_planner::context::{Output, Rows, StatementContext, StatementTxn};
use rutile_planner::plan::explain::{Line, describe};
use rutile_planner::plan::{Plan, PlanBody};

/// Number of times the new statistics must yield the same plan before they replace the baseline statistics.
const AGREEMENTS: u32 = 10;
/// Minimum time given to a verification run. Faster plans need no comparison.
const TRIAL_MIN: Duration = Duration::from_millis(2);

/// A new plan that is waiting to be verified against the accepted one.
pub(crate) struct Trial {
    plan: Arc<Plan>,
    proof: Watched,
    request: Request,
}

impl Session {
    /// Plans a statement with the statistics of its baseline.
    pub(crate) fn proven_plan(
        &mut self,
        statement: &Statement,
        (request, text): (&Request, &[u8]),
        params: usize,
        ctx: &StatementContext,
    ) -> Result<Plan> {
        let explained = match statement {
            Statement::Explain(explain) => Some(explain.at),
            Statement::Query(_) if self.settings().keeps_plans => None,
            _ => return plan_apart(statement, text, params, ctx),
        };
        let own_text = text.get(explained.unwrap_or(0)..).unwrap_or_default();
        if !self.settings().keeps_plans || has_effects(own_text) {
            return plan_apart(statement, text, params, ctx);
        }
        let by = |basis: &Basis| {
            *ctx.earlier_statistics.lock() = Some(ctx.statistics.of_basis(basis));
            let plan = plan_apart(statement, text, params, ctx);
            *ctx.earlier_statistics.lock() = None;
            plan
        };
        let generation = ctx.statistics.generation();
        let key = (self.database.clone(), self.digest_of(own_text));
        let proofs = &self.instance.proofs.by_digest;
        let known = proofs.get(&key);
        let kept = known.as_ref().and_then(|proof| proof.lock().kept(generation));
        if let Some(basis) = kept {
            return by(&basis);
        }
        let newest = plan_apart(statement, text, params, ctx)?;
        // EXPLAIN shows the plan that would run, but does not affect the baseline.
        if explained.is_some() || !has_choice(&newest) {
            return Ok(newest);
        }
        let Some(proof) = known else {
            let proof =
                Proof { basis: ctx.statistics.basis(newest.tables()), generation, verdict: Verdict::Newest };
            proofs.insert(key, Arc::new(Mutex::new(proof)));
            return Ok(newest);
        };
        let judged = proof.lock().judge(&newest, ctx);
        let Some(basis) = judged else { return Ok(newest) };
        let earlier = by(&basis)?;
        let differs = shape(&earlier) != shape(&newest);
        let mut known = proof.lock();
        match known.verdict {
            Verdict::Open(_) if differs => {
                known.verdict = Verdict::Trying;
                let request = Request { params: request.params.clone(), ..Request::default() };
                self.trial = Some(Trial { plan: Arc::new(newest), proof: Arc::clone(&proof), request });
            }
            Verdict::Open(count) if count >= AGREEMENTS => {
                (known.verdict, known.basis) = (Verdict::Newest, ctx.statistics.basis(newest.tables()));
            }
            Verdict::Open(count) => known.verdict = Verdict::Open(count + 1),
            Verdict::Newest | Verdict::Kept | Verdict::Trying => {}
        }
        // Not cacheable, so that the next execution checks the baseline again.
        Ok(Plan { cacheable: false, ..earlier })
    }

    /// Runs the new plan in the background after the statement ran with the accepted plan. The run is limited
    /// to the time that the statement took.
    pub(crate) fn try_beside(&mut self, trial: Trial, execution: &Execution) {
        let Trial { plan, proof, request } = trial;
        if execution.error != 0 {
            proof.lock().verdict = Verdict::Open(0);
            return;
        }
        let txn = StatementTxn::autocommit(self.client.clone(), TxnMode::Optimistic, true);
        let mut ctx = self.context(txn, &request, false, CancellationToken::new());
        if let Some(eval) = Arc::get_mut(&mut ctx.eval) {
            // The run has no effects that the session can see.
            (eval.warnings, eval.killed, eval.stage) = (Arc::default(), Arc::default(), Arc::default());
        }
        let used = self.instance.catalog.begin_transaction(self.connection.id);
        used.touch(plan.tables());
        ctx.uses(used);
        let ctx = Arc::new(ctx);
        let basis = ctx.statistics.basis(plan.tables());
        let instance = Arc::clone(&self.instance);
        let limit = execution.elapsed.max(TRIAL_MIN);
        tokio::spawn(async move {
            let ran = tokio::time::timeout(limit, run(&plan, &ctx)).await;
            ctx.cancel.cancel();
            let mut proof = proof.lock();
            if proof.verdict != Verdict::Trying {
                // Newer statistics have arrived in the meantime.
                return;
            }
            if matches!(ran, Ok(Ok(()))) {
                (proof.verdict, proof.basis) = (Verdict::Newest, basis);
                Counters::count(&instance.proofs.replaced);
            } else {
                proof.verdict = Verdict::Kept;
                Counters::count(&instance.proofs.kept);
            }
        });
    }
}

/// Runs a query to completion and discards its rows.
async fn run(plan: &Plan, ctx: &Arc<StatementContext>) -> Result<()> {
    let Output::Rows { rows, .. } = rutile_executor::execute(plan, ctx).await? else { return Ok(()) };
    if let Rows::Stream(mut rows) = rows {
        while let Some(batch) = rows.next().await {
            batch?;
        }
    }
    Ok(())
}

/// Returns whether statistics can affect the plan: it is a read-only query with a choice of indexes or join
/// orders.
fn has_choice(plan: &Plan) -> bool {
    let is_stored = |table: &Arc<TableInfo>| table.kind == TableKind::Base && !table.id.is_temporary();
    matches!(plan.body, PlanBody::Query(_))
        && !plan.locks
        && !plan.bound
        && plan.tables().all(is_stored)
        && (plan.tables().nth(1).is_some() || plan.tables().any(|table| !table.indexes.is_empty()))
}

/// Returns whether running the query again could have side effects: locks, sleeps or variables.
fn has_effects(text: &[u8]) -> bool {
    let calls: [&[u8]; 5] = [b"sleep", b"benchmark", b"_lock", b"last_insert_id", b"@"];
    let is_in = |word: &&[u8]| text.windows(word.len()).any(|found| found.eq_ignore_ascii_case(word));
    calls.iter().any(is_in)
}

/// Returns the plan's operator tree as text, without estimates.
fn shape(plan: &Plan) -> String {
    fn write(line: &Line, text: &mut String) {
        text.extend([line.name, " ", &line.object, " ", &line.info, "("]);
        line.inputs.iter().for_each(|input| write(input, text));
        text.push(')');
    }
    let mut text = String::new();
    describe(plan, &|_| None, &|_| None).iter().for_each(|line| write(line, &mut text));
    text
}
