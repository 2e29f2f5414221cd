//! The filter with which a commit on TiKV tells whether a row that was inserted into a scanned range is a
//! phantom.
//!
//! It outlives its statement, so it is kept as a coprocessor plan, which includes the parameters and the
//! session's settings.

use std::sync::Arc;

use rutile_client::{KvPair, ScanFilter};
use rutile_expr::{EvalContext, Expr, batch};
use rutile_operators::store_plan::{StorePlan, StoreStep, can_push_down, wire};
use rutile_types::scan::{ScanDecoder, ScanSpec};

use rutile_error::Result;
use rutile_types::array;

/// Returns a filter of those `predicates` that depend only on the row, if there are any.
pub(super) fn build(scan: Arc<ScanSpec>, predicates: &[Expr], eval: &EvalContext) -> Option<ScanFilter> {
    let predicates: Vec<Expr> = predicates.iter().filter(|expr| can_push_down(expr)).cloned().collect();
    // A plan does not include user-defined spatial reference systems.
    if predicates.is_empty() || !eval.spatial_systems.is_predefined() {
        return None;
    }
    let plan = StorePlan { scan, desc: false, steps: vec![StoreStep::Filter(predicates)] };
    let plan = wire::encode_plan(&plan, eval, 0);
    // A row on which the filter fails might have failed the statement.
    Some(Arc::new(move |pair: &KvPair| passes(&plan, pair).unwrap_or(true)))
}

fn passes(plan: &[u8], pair: &KvPair) -> Result<bool> {
    let (plan, eval, _) = wire::decode_plan(plan)?;
    let mut decoder = ScanDecoder::new(Arc::clone(&plan.scan), 1);
    decoder.push(&pair.key, &pair.value)?;
    let row = array::from_arrays(&plan.scan.arrow(), decoder.finish(), 1)?;
    let predicates: Vec<Expr> = plan.steps.iter().flat_map(StoreStep::exprs).cloned().collect();
    Ok(batch::filter(row, &predicates, &eval)?.num_rows() > 0)
}
