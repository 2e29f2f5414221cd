//! Coprocessor pushdown: runs filters, projections, aggregates and limits in the stores, so that fewer rows
//! cross the network.
//!
//! A reader that scans many rows is put under a `Gather`. Operators above it that a store can evaluate move
//! below it: filters and projections unchanged, aggregates as a partial stage, and TopN and limits per
//! region. Readers of few rows are left alone, as a coprocessor request would cost more than it saves.

use std::sync::Arc;

use rutile_expr::{Expr, vector};
use rutile_operators::store_plan::aggregate::AggregatePhase;
use rutile_operators::store_plan::{can_push_down, can_push_down_aggregate};
use rutile_schema::model::HandleKind;

use crate::plan::logical::{LimitClause, SortKey};
use crate::plan::physical::{AggregateNode, Gather, PhysicalNode, PhysicalPlan, ProbeLookup};

/// Maximum limit of a TopN in a store.
const HEAP_ROWS_MAX: usize = 16_384;
/// Limit up to which a store runs a TopN however wide the rows are.
const WIDE_HEAP_ROWS_MAX: usize = 1024;
/// Maximum declared size of the rows of a TopN with a higher limit.
const HEAP_BYTES_MAX: usize = 16 << 20;
/// Maximum length, in characters, of a string that a store computes.
const COMPUTED_LENGTH_MAX: u32 = 1 << 16;
/// Minimum number of scanned rows for pushdown.
const SCANNED_ROWS_MIN: f64 = 500.0;

/// Pushes all eligible operators of a plan down to the stores.
pub fn push(plan: PhysicalPlan) -> PhysicalPlan {
    push_side(plan, false)
}

/// Implements `push`. `is_lookup` is true if the plan is the inner side of an index join.
fn push_side(plan: PhysicalPlan, is_lookup: bool) -> PhysicalPlan {
    let PhysicalPlan { node, schema, rows, .. } = plan;
    let make_plan = |node: PhysicalNode| PhysicalPlan::new(node, schema.clone(), rows);
    let push_child = |plan: Box<PhysicalPlan>| Box::new(push_side(*plan, is_lookup));
    match node {
        PhysicalNode::TableReader(reader) => {
            // Lookups by a complete handle use batch gets instead.
            let uses_batch_get = is_lookup && !matches!(reader.access.table.handle, HandleKind::Common);
            let should_push = (is_lookup || reader.scanned >= SCANNED_ROWS_MIN)
                && !uses_batch_get
                && reader.conditions.skip.is_none()
                && all_pushable(&reader.filter);
            let gather = GatherOptions { keep_order: reader.keep_order, is_lookup };
            with_gather(make_plan(PhysicalNode::TableReader(reader)), should_push, gather)
        }
        PhysicalNode::IndexReader(reader) => {
            let should_push = (is_lookup || reader.scanned >= SCANNED_ROWS_MIN)
                && reader.conditions.skip.is_none()
                && all_pushable(&reader.filter);
            let gather = GatherOptions { keep_order: reader.keep_order, is_lookup };
            with_gather(make_plan(PhysicalNode::IndexReader(reader)), should_push, gather)
        }
        PhysicalNode::VectorSearch(mut search) => {
            search.exact = push_child(search.exact);
            make_plan(PhysicalNode::VectorSearch(search))
        }
        PhysicalNode::Filter { input, predicates } => {
            let can_push = all_pushable(&predicates);
            push_below_gather(in_order_for(&predicates, push_child(input)), can_push, |input| {
                make_plan(PhysicalNode::Filter { input, predicates })
            })
        }
        PhysicalNode::Project { input, exprs } => {
            // A vector distance is worth an extra column, because a TopN by it can then follow it to the
            // stores.
            let is_worthwhile = exprs.len() <= input.schema.len() || exprs.iter().any(vector::has_extension);
            let can_push = all_pushable(&exprs) && is_worthwhile && !exprs.iter().any(may_be_long);
            push_below_gather(in_order_for(&exprs, push_child(input)), can_push, |input| {
                make_plan(PhysicalNode::Project { input, exprs })
            })
        }
        PhysicalNode::Aggregate(node) => {
            push_aggregate(AggregateNode { input: push_child(node.input), ..node }, make_plan)
        }
        PhysicalNode::Sort { input, keys, limit } => push_sort(push_child(input), keys, limit, make_plan),
        PhysicalNode::Limit { input, limit } => push_limit(push_child(input), limit, make_plan),
        PhysicalNode::HashJoin(mut join) => {
            join.left = push_child(join.left);
            join.right = push_child(join.right);
            join.lookup = join.lookup.map(|lookup| {
                let plan = Box::new(push_side(*lookup.plan, true));
                ProbeLookup { plan, ..lookup }
            });
            make_plan(PhysicalNode::HashJoin(join))
        }
        PhysicalNode::LoopJoin(mut join) => {
            join.left = push_child(join.left);
            join.right = push_child(join.right);
            make_plan(PhysicalNode::LoopJoin(join))
        }
        PhysicalNode::IndexJoin(mut join) => {
            join.outer = push_child(join.outer);
            join.inner = Box::new(push_side(*join.inner, true));
            make_plan(PhysicalNode::IndexJoin(join))
        }
        PhysicalNode::Apply(mut apply) => {
            apply.outer = push_child(apply.outer);
            apply.inner = push_child(apply.inner);
            make_plan(PhysicalNode::Apply(apply))
        }
        PhysicalNode::Window(mut window) => {
            window.input = push_child(window.input);
            make_plan(PhysicalNode::Window(window))
        }
        PhysicalNode::Union { inputs } => {
            let inputs = inputs.into_iter().map(|input| push_side(input, is_lookup)).collect();
            make_plan(PhysicalNode::Union { inputs })
        }
        PhysicalNode::Recursion(recursion) => {
            let mut recursion = Arc::unwrap_or_clone(recursion);
            recursion.seed = push(recursion.seed);
            recursion.steps = recursion.steps.into_iter().map(push).collect();
            make_plan(PhysicalNode::Recursion(Arc::new(recursion)))
        }
        node => make_plan(node),
    }
}

/// Returns `input`, with its rows in scan order if the results of `exprs` depend on the order.
fn in_order_for(exprs: &[Expr], mut input: Box<PhysicalPlan>) -> Box<PhysicalPlan> {
    if exprs.iter().any(Expr::depends_on_row_order) {
        keep_scan_order(&mut input);
    }
    input
}

/// Makes the scans whose rows stream through `plan` return them in key order, not as the regions respond.
pub fn keep_scan_order(plan: &mut PhysicalPlan) {
    match &mut plan.node {
        PhysicalNode::Gather(gather) => {
            gather.keep_order |=
                !matches!(gather.input.node, PhysicalNode::Aggregate(_) | PhysicalNode::Sort { .. });
        }
        PhysicalNode::Aggregate(_) | PhysicalNode::Sort { .. } => {}
        PhysicalNode::IndexJoin(join) => keep_scan_order(&mut join.outer),
        _ => plan.inputs_mut().into_iter().for_each(keep_scan_order),
    }
}

/// Returns whether a computed string may be so long that it is better computed in the SQL server.
fn may_be_long(expr: &Expr) -> bool {
    let ty = expr.field_type();
    !matches!(expr, Expr::Column { .. }) && ty.is_string() && ty.flen > COMPUTED_LENGTH_MAX
}

fn all_pushable(exprs: &[Expr]) -> bool {
    exprs.iter().all(can_push_down)
}

/// The options of a `Gather`.
#[derive(Clone, Copy)]
struct GatherOptions {
    keep_order: bool,
    is_lookup: bool,
}

impl GatherOptions {
    fn from_gather(gather: &Gather) -> GatherOptions {
        GatherOptions { keep_order: gather.keep_order, is_lookup: gather.is_lookup }
    }

    fn unordered(gather: &Gather) -> GatherOptions {
        GatherOptions { keep_order: false, ..GatherOptions::from_gather(gather) }
    }
}

fn with_gather(plan: PhysicalPlan, enabled: bool, options: GatherOptions) -> PhysicalPlan {
    if !enabled {
        return plan;
    }
    let schema = plan.schema.clone();
    let rows = plan.rows;
    let GatherOptions { keep_order, is_lookup } = options;
    let gather = Gather { input: Box::new(plan), keep_order, is_lookup };
    PhysicalPlan::new(PhysicalNode::Gather(gather), schema, rows)
}

/// Returns whether more operators can be pushed below a gather. They cannot follow an aggregate, sort or
/// limit, whose per-region result is partial.
fn can_extend(gather: &Gather) -> bool {
    match &gather.input.node {
        PhysicalNode::Filter { .. } | PhysicalNode::Project { .. } => true,
        PhysicalNode::TableReader(reader) => reader.limit.is_none(),
        PhysicalNode::IndexReader(reader) => reader.limit.is_none(),
        _ => false,
    }
}

/// Builds a node over `input`. If `input` is a gather and `can_push` is true, the node goes below the gather.
fn push_below_gather(
    input: Box<PhysicalPlan>,
    can_push: bool,
    make: impl FnOnce(Box<PhysicalPlan>) -> PhysicalPlan,
) -> PhysicalPlan {
    match input.node {
        PhysicalNode::Gather(gather) if can_push && can_extend(&gather) => {
            let options = GatherOptions::from_gather(&gather);
            with_gather(make(gather.input), true, options)
        }
        node => make(Box::new(PhysicalPlan { node, ..*input })),
    }
}

fn push_aggregate(node: AggregateNode, make_plan: impl Fn(PhysicalNode) -> PhysicalPlan) -> PhysicalPlan {
    let can_push = all_pushable(&node.group)
        && node.calls.iter().all(|call| can_push_down_aggregate(&call.to_agg_call()))
        && !(node.group.is_empty() && node.calls.is_empty());
    let input = *node.input;
    match input.node {
        PhysicalNode::Gather(gather) if can_push && can_extend(&gather) => {
            let group = node.group.clone();
            let calls = node.calls.clone();
            let is_streaming = node.is_streaming;
            let options = GatherOptions { keep_order: is_streaming, ..GatherOptions::from_gather(&gather) };
            let partial = AggregateNode {
                stage: AggregatePhase::Partial,
                input: gather.input,
                group,
                calls,
                is_streaming,
            };
            let partial = make_plan(PhysicalNode::Aggregate(partial));
            let input = Box::new(with_gather(partial, true, options));
            make_plan(PhysicalNode::Aggregate(AggregateNode { stage: AggregatePhase::Final, input, ..node }))
        }
        mut child => {
            if let PhysicalNode::IndexLookup(lookup) = &mut child {
                lookup.feeds_aggregate = can_push;
            }
            let input = Box::new(PhysicalPlan { node: child, ..input });
            make_plan(PhysicalNode::Aggregate(AggregateNode { input, ..node }))
        }
    }
}

fn push_sort(
    input: Box<PhysicalPlan>,
    keys: Vec<SortKey>,
    limit: Option<LimitClause>,
    make_plan: impl Fn(PhysicalNode) -> PhysicalPlan,
) -> PhysicalPlan {
    let can_push = keys.iter().all(|key| can_push_down(&key.expr));
    let region_limit =
        limit.as_ref().and_then(LimitClause::without_offset).filter(|limit| fits_in_heap(limit, &input));
    let input = match (input.node, region_limit) {
        (PhysicalNode::Gather(gather), Some(region_limit)) if can_push && can_extend(&gather) => {
            let options = GatherOptions::unordered(&gather);
            let partial_sort =
                PhysicalNode::Sort { input: gather.input, keys: keys.clone(), limit: Some(region_limit) };
            let partial_sort = PhysicalPlan::new(partial_sort, input.schema.clone(), output_rows(&make_plan));
            with_gather(partial_sort, true, options)
        }
        (node, _) => PhysicalPlan { node, ..*input },
    };
    make_plan(PhysicalNode::Sort { input: Box::new(input), keys, limit })
}

fn output_rows(make_plan: &impl Fn(PhysicalNode) -> PhysicalPlan) -> f64 {
    make_plan(PhysicalNode::Values { rows: Vec::new() }).rows
}

fn push_limit(
    input: Box<PhysicalPlan>,
    limit: LimitClause,
    make_plan: impl Fn(PhysicalNode) -> PhysicalPlan,
) -> PhysicalPlan {
    let region_limit = limit.without_offset();
    let input = match (input.node, region_limit) {
        (PhysicalNode::Gather(gather), Some(region_limit)) if can_extend(&gather) => {
            let options = GatherOptions::from_gather(&gather);
            with_gather(
                make_plan(PhysicalNode::Limit { input: gather.input, limit: region_limit }),
                true,
                options,
            )
        }
        (node, _) => PhysicalPlan { node, ..*input },
    };
    make_plan(PhysicalNode::Limit { input: Box::new(input), limit })
}

/// Returns whether a store can hold this many rows of `input` in its TopN heap, which cannot spill.
fn fits_in_heap(limit: &LimitClause, input: &PhysicalPlan) -> bool {
    let fitting_rows = input.schema.declared_row_bytes().map_or(0, |bytes| HEAP_BYTES_MAX / bytes.max(1));
    let rows_max = fitting_rows.clamp(WIDE_HEAP_ROWS_MAX, HEAP_ROWS_MAX);
    limit.count_estimate().is_none_or(|rows| rows <= rows_max as f64)
}
