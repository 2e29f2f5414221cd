//! Coprocessor pushdown: runs filters, projections, aggregates and limits in the stores, so that fewer rows
//! cross the network.
//!
//! A reader that scans many rows is put under a `Gather`. Operators above it that a store can evaluate move
//! below it: filters and projections unchanged, aggregates as a partial stage, and TopN and limits per
//! region. Readers of few rows are left alone, as a coprocessor request would cost more than it saves.

use std::sync::Arc;

use rutile_expr::Expr;
use rutile_expr::store_plan::{can_group_in_store, can_run_in_store};

use crate::plan::logical::{LimitClause, SortKey};
use crate::plan::physical::{AggregateNode, Gather, Lookup, PhysicalNode, PhysicalPlan, Stage};
use rutile_catalog::model::HandleKind;

/// Maximum limit of a TopN in a store.
const HEAP_ROWS_MAX: u64 = 16_384;
/// Maximum length, in characters, of a string that a store computes.
const COMPUTED_LENGTH_MAX: u32 = 1 << 16;
/// Minimum number of scanned rows for pushdown.
const SCANNED_ROWS_MIN: f64 = 500.0;

/// Pushes all eligible operators of a plan down to the stores.
pub fn push(plan: PhysicalPlan) -> PhysicalPlan {
    push_side(plan, false)
}

/// Implements `push`. `is_lookup` is true if the plan is the inner side of an index join.
fn push_side(plan: PhysicalPlan, looks_up: bool) -> PhysicalPlan {
    let PhysicalPlan { node, schema, rows } = plan;
    let whole = |node: PhysicalNode| PhysicalPlan { node, schema: schema.clone(), rows };
    let boxed = |plan: Box<PhysicalPlan>| Box::new(push_side(*plan, looks_up));
    match node {
        PhysicalNode::TableReader(reader) => {
            // Lookups by a complete handle use batch gets instead.
            let points = looks_up && !matches!(reader.access.table.handle, HandleKind::Common);
            let many = (looks_up || reader.scanned >= SCANNED_ROWS_MIN) && !points && all(&reader.filter);
            let gather = Gathered { keep_order: reader.keep_order, looks_up };
            gathered(whole(PhysicalNode::TableReader(reader)), many, gather)
        }
        PhysicalNode::IndexReader(reader) => {
            let many = (looks_up || reader.scanned >= SCANNED_ROWS_MIN) && all(&reader.filter);
            let gather = Gathered { keep_order: reader.keep_order, looks_up };
            gathered(whole(PhysicalNode::IndexReader(reader)), many, gather)
        }
        PhysicalNode::Filter { input, predicates } => {
            let can = all(&predicates);
            below(boxed(input), can, |input| whole(PhysicalNode::Filter { input, predicates }))
        }
        PhysicalNode::Project { input, exprs } => {
            let can = all(&exprs) && exprs.len() <= input.schema.len() && !exprs.iter().any(may_be_long);
            below(boxed(input), can, |input| whole(PhysicalNode::Project { input, exprs }))
        }
        PhysicalNode::Aggregate(node) => aggregate(AggregateNode { input: boxed(node.input), ..node }, whole),
        PhysicalNode::Sort { input, keys, limit } => sort(boxed(input), keys, limit, whole),
        PhysicalNode::Limit { input, limit } => limited(boxed(input), limit, whole),
        PhysicalNode::HashJoin(mut join) => {
            (join.left, join.right) = (boxed(join.left), boxed(join.right));
            join.lookup = join.lookup.map(|lookup| {
                let plan = Box::new(push_side(*lookup.plan, true));
                Lookup { plan, ..lookup }
            });
            whole(PhysicalNode::HashJoin(join))
        }
        PhysicalNode::LoopJoin(mut join) => {
            (join.left, join.right) = (boxed(join.left), boxed(join.right));
            whole(PhysicalNode::LoopJoin(join))
        }
        PhysicalNode::IndexJoin(mut join) => {
            join.outer = boxed(join.outer);
            join.inner = Box::new(push_side(*join.inner, true));
            whole(PhysicalNode::IndexJoin(join))
        }
        PhysicalNode::Apply(mut apply) => {
            (apply.outer, apply.inner) = (boxed(apply.outer), boxed(apply.inner));
            whole(PhysicalNode::Apply(apply))
        }
        PhysicalNode::Lock(mut lock) => {
            lock.input = boxed(lock.input);
            whole(PhysicalNode::Lock(lock))
        }
        PhysicalNode::Window(mut window) => {
            window.input = boxed(window.input);
            whole(PhysicalNode::Window(window))
        }
        PhysicalNode::Union { inputs } => {
            whole(PhysicalNode::Union { inputs: inputs.into_iter().map(push).collect() })
        }
        PhysicalNode::Recursion(recursion) => {
            let mut recursion = Arc::unwrap_or_clone(recursion);
            recursion.seed = push(recursion.seed);
            recursion.steps = recursion.steps.into_iter().map(push).collect();
            whole(PhysicalNode::Recursion(Arc::new(recursion)))
        }
        node => whole(node),
    }
}

/// Returns whether a computed string may be so long that it is better computed in the SQL server.
fn may_be_long(expr: &Expr) -> bool {
    let ty = expr.field_type();
    !matches!(expr, Expr::Column { .. }) && ty.is_string() && ty.flen > COMPUTED_LENGTH_MAX
}

fn all(exprs: &[Expr]) -> bool {
    exprs.iter().all(can_run_in_store)
}

/// The options of a `Gather`.
#[derive(Clone, Copy)]
struct Gathered {
    keep_order: bool,
    looks_up: bool,
}

impl Gathered {
    fn of(gather: &Gather) -> Gathered {
        Gathered { keep_order: gather.keep_order, looks_up: gather.looks_up }
    }

    fn in_any_order(gather: &Gather) -> Gathered {
        Gathered { keep_order: false, ..Gathered::of(gather) }
    }
}

fn gathered(plan: PhysicalPlan, wanted: bool, how: Gathered) -> PhysicalPlan {
    if !wanted {
        return plan;
    }
    let (schema, rows) = (plan.schema.clone(), plan.rows);
    let Gathered { keep_order, looks_up } = how;
    let gather = Gather { input: Box::new(plan), keep_order, looks_up };
    PhysicalPlan { node: PhysicalNode::Gather(gather), schema, rows }
}

/// Returns whether more operators can be pushed below a gather. They cannot follow an aggregate, sort or
/// limit, whose per-region result is partial.
fn takes_more(gather: &Gather) -> bool {
    match &gather.input.node {
        PhysicalNode::Filter { .. } | PhysicalNode::Project { .. } => true,
        PhysicalNode::TableReader(reader) => reader.limit.is_none(),
        PhysicalNode::IndexReader(reader) => reader.limit.is_none(),
        _ => false,
    }
}

/// Builds a node over `input`. If `input` is a gather and `can_push` is true, the node goes below the gather.
fn below(
    input: Box<PhysicalPlan>,
    can: bool,
    make: impl FnOnce(Box<PhysicalPlan>) -> PhysicalPlan,
) -> PhysicalPlan {
    match input.node {
        PhysicalNode::Gather(gather) if can && takes_more(&gather) => {
            let how = Gathered::of(&gather);
            gathered(make(gather.input), true, how)
        }
        node => make(Box::new(PhysicalPlan { node, ..*input })),
    }
}

fn aggregate(node: AggregateNode, whole: impl Fn(PhysicalNode) -> PhysicalPlan) -> PhysicalPlan {
    let can = all(&node.group)
        && node.calls.iter().all(|call| can_group_in_store(&call.resolvable()))
        && !(node.group.is_empty() && node.calls.is_empty());
    let input = *node.input;
    match input.node {
        PhysicalNode::Gather(gather) if can && takes_more(&gather) => {
            let (group, calls, streams) = (node.group.clone(), node.calls.clone(), node.streams);
            let how = Gathered { keep_order: streams, ..Gathered::of(&gather) };
            let partial = AggregateNode { stage: Stage::Partial, input: gather.input, group, calls, streams };
            let partial = whole(PhysicalNode::Aggregate(partial));
            let input = Box::new(gathered(partial, true, how));
            whole(PhysicalNode::Aggregate(AggregateNode { stage: Stage::Final, input, ..node }))
        }
        mut below => {
            if let PhysicalNode::IndexLookup(lookup) = &mut below {
                lookup.is_summed_up = can;
            }
            let input = Box::new(PhysicalPlan { node: below, ..input });
            whole(PhysicalNode::Aggregate(AggregateNode { input, ..node }))
        }
    }
}

fn sort(
    input: Box<PhysicalPlan>,
    keys: Vec<SortKey>,
    limit: Option<LimitClause>,
    whole: impl Fn(PhysicalNode) -> PhysicalPlan,
) -> PhysicalPlan {
    let can = keys.iter().all(|key| can_run_in_store(&key.expr));
    let share = limit.as_ref().and_then(share_of).filter(is_small);
    let input = match (input.node, share) {
        (PhysicalNode::Gather(gather), Some(share)) if can && takes_more(&gather) => {
            let how = Gathered::in_any_order(&gather);
            let first = PhysicalNode::Sort { input: gather.input, keys: keys.clone(), limit: Some(share) };
            let first = PhysicalPlan { node: first, schema: input.schema.clone(), rows: whole_rows(&whole) };
            gathered(first, true, how)
        }
        (node, _) => PhysicalPlan { node, ..*input },
    };
    whole(PhysicalNode::Sort { input: Box::new(input), keys, limit })
}

fn whole_rows(whole: &impl Fn(PhysicalNode) -> PhysicalPlan) -> f64 {
    whole(PhysicalNode::Values { rows: Vec::new() }).rows
}

fn limited(
    input: Box<PhysicalPlan>,
    limit: LimitClause,
    whole: impl Fn(PhysicalNode) -> PhysicalPlan,
) -> PhysicalPlan {
    let share = share_of(&limit);
    let input = match (input.node, share) {
        (PhysicalNode::Gather(gather), Some(share)) if takes_more(&gather) => {
            let how = Gathered::of(&gather);
            gathered(whole(PhysicalNode::Limit { input: gather.input, limit: share }), true, how)
        }
        (node, _) => PhysicalPlan { node, ..*input },
    };
    whole(PhysicalNode::Limit { input: Box::new(input), limit })
}

/// Returns whether a store can hold this many rows in its TopN heap.
fn is_small(share: &LimitClause) -> bool {
    match &share.count {
        Some(Expr::Literal { value, .. }) => value.as_u64().is_some_and(|rows| rows <= HEAP_ROWS_MAX),
        _ => true,
    }
}

/// Returns the limit for each region: the count plus the offset. Returns `None` if that is not known until
/// execution.
fn share_of(limit: &LimitClause) -> Option<LimitClause> {
    let count = limit.count.clone()?;
    let Some(offset) = &limit.offset else {
        return Some(LimitClause { offset: None, count: Some(count) });
    };
    let number = |expr: &Expr| match expr {
        Expr::Literal { value, .. } => value.as_u64(),
        _ => None,
    };
    let total = number(offset)?.checked_add(number(&count)?)?;
    let total = i64::try_from(total).ok()?;
    Some(LimitClause { offset: None, count: Some(Expr::int(total)) })
}
