//! Runtime filters: passes the build side's keys of a hash join to the stores that scan the probe side.
//!
//! The build side is complete before the first probe row is read. The set of its keys becomes the value of a
//! parameter, and the probe side's scan drops rows whose keys are not in the set before they are fully
//! decoded, sent or probed. The filter is pushed down to the scan through all operators that preserve the key
//! and its rows.

use rutile_expr::Expr;
use rutile_expr::func::compare::runtime_filter;
use rutile_expr::func::compare::runtime_filter::RuntimeFilterBuilder;
use rutile_operators::store_plan::aggregate::AggregatePhase;
use rutile_operators::store_plan::can_push_down;

use crate::plan::logical::JoinKind;
use crate::plan::physical::{HashJoin, PhysicalNode, PhysicalPlan};

/// Maximum join selectivity for a runtime filter. Above it, testing every row costs more than it saves.
const SELECTIVITY_MAX: f64 = 0.8;

/// Adds runtime filters to all eligible hash joins of a plan. Their parameter slots are allocated from
/// `next_slot`.
pub fn add(plan: &mut PhysicalPlan, next_slot: &mut usize) {
    let rows = plan.rows;
    if let PhysicalNode::HashJoin(join) = &mut plan.node
        && !join.is_merge_join
        && join.discards_unmatched_probe_rows()
        && !join.null_equal
        && rows < join.build_and_probe().1.rows * SELECTIVITY_MAX
    {
        let build_right = join.build_right;
        let probe = if build_right { &mut join.left } else { &mut join.right };
        for (index, (left, right)) in join.on.iter().enumerate() {
            let key = if build_right { left } else { right };
            if RuntimeFilterBuilder::supports(&key.field_type().arrow())
                && push_filter(probe, key.clone(), *next_slot)
            {
                join.runtime_filters.push((index, *next_slot));
                *next_slot += 1;
            }
        }
    }
    plan.inputs_mut().into_iter().for_each(|input| add(input, next_slot));
}

/// Pushes a filter on `key`, an expression over the plan's output, down to the scan. Returns false if that is
/// not possible.
fn push_filter(plan: &mut PhysicalPlan, key: Expr, slot: usize) -> bool {
    match &mut plan.node {
        PhysicalNode::Gather(gather) => push_filter_in_store(&mut gather.input, key, slot),
        PhysicalNode::Filter { input, .. } | PhysicalNode::Sort { input, limit: None, .. } => {
            push_filter(input, key, slot)
        }
        PhysicalNode::Project { input, exprs } => {
            through_projection(key, exprs).is_some_and(|key| push_filter(input, key, slot))
        }
        PhysicalNode::Aggregate(node) => {
            let Some(key) = through_projection(key, &node.group) else { return false };
            match (&mut node.input.node, node.stage) {
                (PhysicalNode::Gather(gather), AggregatePhase::Final) => match &mut gather.input.node {
                    PhysicalNode::Aggregate(partial) => push_filter_in_store(&mut partial.input, key, slot),
                    _ => false,
                },
                _ => push_filter(&mut node.input, key, slot),
            }
        }
        PhysicalNode::HashJoin(join) => {
            let split = join.left.schema.len();
            let columns = key.columns();
            let is_left = join.kind != JoinKind::Right && columns.iter().all(|column| *column < split);
            let is_right = matches!(join.kind, JoinKind::Inner | JoinKind::Right)
                && columns.iter().all(|column| *column >= split);
            let (side, key) = match (is_left, is_right) {
                (true, _) => (&mut join.left, key),
                (false, true) => (&mut join.right, key.map_columns(&|column| column - split)),
                (false, false) => return false,
            };
            let is_pushed = push_filter(side, key.clone(), slot);
            // The probe side may be read by lookups instead.
            if is_pushed
                && is_left == join.build_right
                && let Some(lookup) = &mut join.lookup
                && !lookup.plan.locks_rows()
            {
                push_filter(&mut lookup.plan, key, slot);
            }
            is_pushed
        }
        PhysicalNode::Union { inputs } => {
            let mut is_pushed = false;
            for input in inputs {
                is_pushed |= push_filter(input, key.clone(), slot);
            }
            is_pushed
        }
        PhysicalNode::IndexJoin(join) => {
            let split = join.outer.schema.len();
            key.columns().iter().all(|column| *column < split) && push_filter(&mut join.outer, key, slot)
        }
        _ => false,
    }
}

/// Like `push_filter`, for the part of the plan that runs in the stores.
fn push_filter_in_store(plan: &mut PhysicalPlan, key: Expr, slot: usize) -> bool {
    let (filter, limit) = match &mut plan.node {
        PhysicalNode::Filter { input, .. } => return push_filter_in_store(input, key, slot),
        PhysicalNode::Project { input, exprs } => {
            return through_projection(key, exprs).is_some_and(|key| push_filter_in_store(input, key, slot));
        }
        PhysicalNode::TableReader(reader) => (&mut reader.filter, &reader.limit),
        PhysicalNode::IndexReader(reader) => (&mut reader.filter, &reader.limit),
        _ => return false,
    };
    let test = runtime_filter::may_contain(key, Expr::param(slot, runtime_filter::filter_type()));
    let can_push = limit.is_none() && can_push_down(&test);
    if can_push {
        filter.push(test);
    }
    can_push
}

/// Rewrites an expression over a projection's output in terms of its input.
fn through_projection(key: Expr, exprs: &[Expr]) -> Option<Expr> {
    let in_range = key.columns().iter().all(|column| *column < exprs.len());
    let substitute = |part: Expr| match &part {
        Expr::Column { index, .. } => exprs[*index].clone(),
        _ => part,
    };
    in_range.then(|| key.transform(&mut |part| substitute(part)))
}

impl HashJoin {
    /// Returns whether probe rows without a match are discarded.
    pub fn discards_unmatched_probe_rows(&self) -> bool {
        match self.kind {
            JoinKind::Inner | JoinKind::Semi => true,
            JoinKind::Left | JoinKind::Anti | JoinKind::Mark => !self.build_right,
            JoinKind::Right | JoinKind::NullAwareAnti => false,
        }
    }
}
