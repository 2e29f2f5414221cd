//! Competition between the plans of a query. See Antoshenkov, "Dynamic Query Optimization in Rdb/VMS", 1993.
//!
//! The chosen plan runs alone for as many rows as its estimate allows, so a right estimate costs nothing. Then
//! it takes turns with its rivals, which together may examine as many rows as it has. The first plan that ends
//! provides the result. A wrong choice therefore costs a small multiple of the best plan. If a long scan was
//! chosen without statistics, the rivals have a short first turn, because the stores finish that scan in one go.
//!
//! No row is returned before the competition has ended, and a rival that does not win leaves no trace:
//!
//! | Event | Consequence |
//! |---|---|
//! | A rival raises an error or a warning | It is dropped |
//! | The chosen plan raises a warning, or has examined [`Rivals::EXAMINED_ROWS_MAX`] rows | It continues alone |
//! | The result is large, or memory is short | The chosen plan continues alone |

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::Result;
use rutile_expr::Warnings;
use rutile_planner::plan::physical::{PhysicalPlan, Rivals};
use rutile_types::array::from_arrays;
use rutile_types::batch_size::{BATCH_BYTES_MAX, BATCH_ROWS_MAX, string_bytes};
use tokio::sync::{Notify, watch};

use super::{ExecContext, RowStream};
use crate::operator;

/// The competitors may take the statement's share of memory divided by this.
const MEMORY_DIVISOR: usize = 4;

/// The permission of one plan to examine rows.
pub(super) struct Turn {
    /// The statement's count of examined rows at which the plan must pause.
    limit: watch::Sender<u64>,
    /// Signals that a scan has paused.
    paused: Notify,
}

impl ExecContext {
    /// Returns the number of rows that the scans may examine before they must wait for another turn.
    pub(super) fn rows_left_in_turn(&self) -> usize {
        let Some(turn) = &self.turn else { return usize::MAX };
        turn.limit.borrow().saturating_sub(self.eval.stage.examined()) as usize
    }

    /// Waits until a scan may read its next page. The caller must hold nothing that other plans need.
    pub(super) async fn wait_for_turn(&self) {
        let Some(turn) = self.turn.as_ref().filter(|_| self.rows_left_in_turn() == 0) else { return };
        Box::pin(async {
            let mut limit = turn.limit.subscribe();
            while self.rows_left_in_turn() == 0 {
                turn.paused.notify_one();
                limit.changed().await.expect("the turn has a sender");
            }
        })
        .await;
    }
}

/// The reason for which a plan has stopped running.
#[derive(PartialEq, Eq)]
enum Stop {
    Paused,
    Ended,
    LargeResult,
}

/// A plan that has been started.
struct Competitor {
    rows: RowStream,
    turn: Arc<Turn>,
    /// The rows that it has produced.
    batches: Vec<RecordBatch>,
    result_rows: usize,
    result_bytes: usize,
    examined: u64,
}

impl Competitor {
    fn open(plan: &PhysicalPlan, ctx: &ExecContext) -> Result<Competitor> {
        let turn = Arc::new(Turn { limit: watch::Sender::new(0), paused: Notify::new() });
        let rows = operator::open(plan, &ExecContext { turn: Some(Arc::clone(&turn)), ..ctx.clone() })?;
        Ok(Competitor { rows, turn, batches: Vec::new(), result_rows: 0, result_bytes: 0, examined: 0 })
    }

    /// Runs the plan until it has examined about `total` rows since its start.
    async fn run(&mut self, total: u64, ctx: &ExecContext) -> Result<Stop> {
        let before = ctx.eval.stage.examined();
        let limit = before + total.saturating_sub(self.examined);
        self.turn.limit.send_replace(limit);
        let stop = loop {
            let batch = tokio::select! {
                biased;
                batch = self.rows.try_next() => batch?,
                () = self.turn.paused.notified() => {
                    // The signal may be left over from an earlier turn.
                    if ctx.eval.stage.examined() < limit { continue } else { break Stop::Paused }
                }
            };
            let Some(batch) = batch else { break Stop::Ended };
            self.result_rows += batch.num_rows();
            self.result_bytes += string_bytes(batch.columns());
            self.batches.push(batch);
            if self.result_rows > BATCH_ROWS_MAX || self.result_bytes > BATCH_BYTES_MAX {
                break Stop::LargeResult;
            }
        };
        self.examined += ctx.eval.stage.examined().saturating_sub(before);
        Ok(stop)
    }

    /// Returns all rows of a plan that has not ended.
    fn continue_alone(self) -> RowStream {
        self.turn.limit.send_replace(u64::MAX);
        futures::stream::iter(self.batches).map(Ok).chain(self.rows).boxed()
    }

    /// Returns the rows of a plan that has ended.
    fn into_result(self, schema: SchemaRef) -> RowStream {
        let renamed =
            move |batch: RecordBatch| from_arrays(&schema, batch.columns().to_vec(), batch.num_rows());
        futures::stream::iter(self.batches).map(renamed).boxed()
    }
}

/// A rival that has been started.
struct Rival<'p> {
    description: &'p str,
    competitor: Competitor,
    warnings: Arc<Warnings>,
}

/// Opens the plan of a query, which competes with its `rivals` if it exceeds its estimate.
///
/// # Errors
///
/// Fails if the plan cannot be opened.
pub(crate) fn open(
    plan: &PhysicalPlan,
    rivals: Option<&Arc<Rivals>>,
    ctx: &ExecContext,
) -> Result<RowStream> {
    // The warnings of a deferred subquery go to whatever reads its value first.
    let Some(rivals) = rivals.filter(|_| ctx.may_switch && !ctx.eval.state.has_deferred()) else {
        return operator::open(plan, ctx);
    };
    let chosen = Competitor::open(plan, ctx)?;
    let winner = compete(chosen, Arc::clone(rivals), plan.schema.arrow(), plan.id, ctx.clone());
    Ok(futures::stream::once(winner).try_flatten().boxed())
}

/// Returns the rows of the plan that wins. `node` is the id of the plans' roots.
async fn compete(
    mut chosen: Competitor,
    rivals: Arc<Rivals>,
    schema: SchemaRef,
    node: usize,
    ctx: ExecContext,
) -> Result<RowStream> {
    let earlier_warnings = ctx.eval.warnings.count();
    let memory = &ctx.statement.memory;
    let is_memory_short = || memory.used_bytes() > memory.share_bytes() / MEMORY_DIVISOR;
    let mut started = None;
    let mut budget = rivals.first_budget;
    let mut skips_chosen = rivals.go_first;
    'competition: while budget <= Rivals::EXAMINED_ROWS_MAX {
        if !std::mem::take(&mut skips_chosen) {
            match chosen.run(budget, &ctx).await? {
                Stop::Ended => return Ok(chosen.into_result(schema)),
                Stop::Paused if ctx.eval.warnings.count() == earlier_warnings => {}
                Stop::Paused | Stop::LargeResult => break,
            }
        }
        budget = budget.max(chosen.examined);
        let running: Vec<Rival<'_>> = started.take().unwrap_or_else(|| start_rivals(&rivals, &ctx));
        let share = budget / running.len().max(1) as u64;
        let mut remaining = Vec::with_capacity(running.len());
        for mut rival in running {
            match rival.competitor.run(share, &ctx).await {
                Ok(Stop::LargeResult) => break 'competition,
                _ if rival.warnings.count() > 0 => {}
                Ok(Stop::Ended) => {
                    ctx.note_switch(node, || rival.description.to_owned());
                    return Ok(rival.competitor.into_result(schema));
                }
                Ok(Stop::Paused) => remaining.push(rival),
                // The chosen plan will meet the error too, unless only the rival has caused it.
                Err(_) => {}
            }
        }
        if remaining.is_empty() || is_memory_short() {
            break;
        }
        started = Some(remaining);
        budget *= 2;
    }
    Ok(chosen.continue_alone())
}

fn start_rivals<'p>(rivals: &'p Rivals, ctx: &ExecContext) -> Vec<Rival<'p>> {
    let start = |(description, plan): &'p (String, PhysicalPlan)| {
        let (ctx, warnings) = ctx.with_private_warnings();
        let competitor = Competitor::open(plan, &ExecContext { is_serial: true, ..ctx }).ok()?;
        Some(Rival { description, competitor, warnings })
    };
    rivals.plans.iter().filter_map(start).collect()
}
