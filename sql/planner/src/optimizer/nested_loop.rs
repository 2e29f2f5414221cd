//! Nested loop joins: rewrites a join so that its inner side is read only where an outer row can match.
//!
//! An index join looks up equal keys in batches. Any other join can become an Apply, whose inner plan (the
//! *probe*) has the join conditions as filters and the outer values as parameters. A probe can use every
//! access path of a query with constants: ranges, index merge, `<=>`, and joins of its own. For a semi or
//! anti join it stops at the first match.

use rutile_expr::{EvalContext, Expr, registry};
use rutile_types::FieldType;

use super::rules::pull_up::hashable_key;
use super::rules::push_down::{apply_schema, push_down};
use crate::plan::exprs::{
    any_expr, bind_outer, children, column_expr, first_row, for_each_expr, free_columns, varies, with_filter,
};
use crate::plan::logical::{JoinKind, LogicalApply, LogicalJoin, LogicalPlan, SubqueryJoin};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};
use crate::plan::{ApplyKind, SubqueryKind};

/// Maximum number of operators in an inner side that is also planned for hashing, including the operators of
/// its own fallbacks.
const FALLBACK_OPERATORS_MAX: usize = 48;

/// The inner side of a join as the inner plan of an Apply.
pub struct Probe {
    pub plan: LogicalPlan,
    /// The outer columns, each with the parameter slot that replaces it.
    pub bindings: Vec<(ColumnId, usize)>,
}

/// Builds probes and Apply nodes, and allocates their parameter slots and column ids.
pub struct NestedLoops<'a> {
    eval: &'a EvalContext,
    next_slot: &'a mut usize,
    next_id: ColumnId,
}

impl<'a> NestedLoops<'a> {
    /// Creates a builder for the joins in `plan`.
    pub fn new(plan: &LogicalPlan, eval: &'a EvalContext, next_slot: &'a mut usize) -> NestedLoops<'a> {
        NestedLoops { eval, next_slot, next_id: first_unused_id(plan) }
    }

    /// Returns the probe of a join, without allocating its slots. Returns `None` if the inner side must run
    /// only once.
    pub fn probe(&self, kind: JoinKind, inner: &LogicalPlan, conditions: &[Expr]) -> Option<Probe> {
        if !is_repeatable(inner) || conditions.iter().any(varies) {
            return None;
        }
        let predicates = match (kind, conditions) {
            (JoinKind::NullAwareAnti, [equality]) => vec![self.equal_or_null(equality, inner)?],
            (JoinKind::NullAwareAnti, _) => return None,
            _ => conditions.to_vec(),
        };
        let outer = outer_columns(inner, conditions);
        let bindings: Vec<_> = outer.iter().map(|column| column.id).zip(*self.next_slot..).collect();
        let mut probe = LogicalPlan::Filter { input: Box::new(inner.clone()), predicates };
        bind_outer(&mut probe, &bindings);
        Some(Probe { plan: push_down(probe, self.eval), bindings })
    }

    /// Returns the condition under which a row of `inner` makes `NOT IN` fail, if the outer value is not
    /// NULL.
    fn equal_or_null(&self, equality: &Expr, inner: &LogicalPlan) -> Option<Expr> {
        let key = hashable_key(equality, inner)?;
        if !equality.args().iter().any(|arg| arg != key && arg.field_type().not_null) {
            return None;
        }
        let is_null = registry::resolve(self.eval, "is_null", vec![key.clone()]).ok()?;
        registry::connect(self.eval, "or", vec![equality.clone(), is_null]).ok()
    }

    /// Returns the probe with which `join` becomes an Apply, and allocates its slots. The caller plans the
    /// joins in it and passes it to [`Self::finish_apply`].
    pub fn begin_apply(&mut self, join: &LogicalJoin) -> Option<Probe> {
        let Probe { plan, bindings } = self.probe(join.kind, &join.right, &join.filter)?;
        *self.next_slot += bindings.len();
        Some(Probe { plan: if needs_first_match(join.kind) { first_row(plan) } else { plan }, bindings })
    }

    /// Replaces a join by an Apply of its probe.
    pub fn finish_apply(&mut self, join: LogicalJoin, Probe { plan, bindings }: Probe) -> LogicalPlan {
        let LogicalJoin { kind: join_kind, left: outer, right, filter, schema, .. } = join;
        let fallback = may_hash_instead(join_kind, &right, &filter).then(|| {
            let kind = if needs_first_match(join_kind) { JoinKind::Mark } else { join_kind };
            Box::new(SubqueryJoin { kind, right: *right, conditions: filter, value: None })
        });
        let (kind, exists) = if needs_first_match(join_kind) {
            let exists = match schema.columns.last() {
                Some(mark) if join_kind == JoinKind::Mark => mark.clone(),
                _ => self.new_column(FieldType::boolean().with_not_null(true)),
            };
            (ApplyKind::Value(SubqueryKind::Exists), Some(exists))
        } else {
            (ApplyKind::Rows { optional: join_kind == JoinKind::Left }, None)
        };
        let columns = outer.schema().columns.clone();
        let mut apply = LogicalApply { outer, inner: Box::new(plan), kind, bindings, schema, fallback };
        apply.schema = apply_schema(&apply, exists.clone());
        let Some(exists) = exists.filter(|_| join_kind != JoinKind::Mark) else {
            return LogicalPlan::Apply(apply);
        };
        let mut test = Expr::column(exists.id, "exists", exists.ty);
        if join_kind != JoinKind::Semi {
            test = registry::resolve(self.eval, "not", vec![test]).expect("NOT accepts a boolean");
        }
        project(with_filter(LogicalPlan::Apply(apply), vec![test]), columns)
    }

    /// Returns the context in which constants are evaluated.
    pub fn eval(&self) -> &'a EvalContext {
        self.eval
    }

    /// Allocates a parameter slot.
    pub fn new_slot(&mut self) -> usize {
        *self.next_slot += 1;
        *self.next_slot - 1
    }

    /// Returns a computed column with an unused id.
    pub fn new_column(&mut self, ty: FieldType) -> OutputColumn {
        self.next_id += 1;
        OutputColumn::computed(self.next_id - 1, "", ty)
    }
}

/// Returns whether only the existence of a match matters to a join.
pub fn needs_first_match(kind: JoinKind) -> bool {
    !matches!(kind, JoinKind::Inner | JoinKind::Left)
}

/// Returns the columns that the conditions of a join take from the side other than `inner`.
pub fn outer_columns(inner: &LogicalPlan, conditions: &[Expr]) -> Vec<OutputColumn> {
    let mut columns: Vec<OutputColumn> = Vec::new();
    for condition in conditions {
        condition.visit(&mut |part| {
            if let Expr::Column { index, field_type, .. } = part
                && !inner.schema().contains(*index)
                && !columns.iter().any(|column| column.id == *index)
            {
                columns.push(OutputColumn::computed(*index, "", field_type.clone()));
            }
            true
        });
    }
    columns
}

/// Returns whether a nested loop may stop its lookups and hash all of `inner` instead. That must not lock
/// rows, disregard a hint or have any other effect. Errors and warnings of `inner` itself are found when it
/// runs, but those of its hash keys would not be.
pub fn may_hash_instead(kind: JoinKind, inner: &LogicalPlan, conditions: &[Expr]) -> bool {
    let keys: Vec<&Expr> = conditions.iter().filter_map(|condition| hashable_key(condition, inner)).collect();
    let mut operators_left = FALLBACK_OPERATORS_MAX;
    kind != JoinKind::NullAwareAnti
        && !keys.is_empty()
        && !keys.into_iter().any(Expr::may_raise)
        && !conditions.iter().any(|condition| varies(condition) || condition.is_row_wise())
        && is_small_and_unconstrained(inner, &mut operators_left)
        && !any_expr(inner, &|expr| varies(expr) || expr.is_row_wise())
        && free_columns(inner).is_empty()
}

/// Returns whether a plan has neither locks nor hints, and at most `operators_left` operators.
fn is_small_and_unconstrained(plan: &LogicalPlan, operators_left: &mut usize) -> bool {
    let Some(left) = operators_left.checked_sub(1) else { return false };
    *operators_left = left;
    match plan {
        LogicalPlan::Scan(scan) => scan.lock.is_none() && scan.hints.is_empty() && scan.join_method.is_none(),
        _ => all_plans_below(plan).all(|input| is_small_and_unconstrained(input, operators_left)),
    }
}

/// Returns the children of a node, and the right side of its fallback.
fn all_plans_below(plan: &LogicalPlan) -> impl Iterator<Item = &LogicalPlan> {
    let fallback = if let LogicalPlan::Apply(apply) = plan { apply.fallback.as_deref() } else { None };
    children(plan).into_iter().chain(fallback.map(|join| &join.right))
}

/// Adds a projection that outputs these columns of `plan`.
pub fn project(plan: LogicalPlan, columns: Vec<OutputColumn>) -> LogicalPlan {
    let exprs = columns.iter().map(column_expr).collect();
    LogicalPlan::Project { input: Box::new(plan), exprs, schema: Schema::new(columns) }
}

/// Returns one more than the highest column id in a plan.
pub fn first_unused_id(plan: &LogicalPlan) -> ColumnId {
    let own = plan.schema().ids().map(|id| id + 1);
    own.chain(all_plans_below(plan).map(first_unused_id)).max().unwrap_or(0)
}

/// Returns whether a plan may run several times instead of once.
fn is_repeatable(plan: &LogicalPlan) -> bool {
    let mut is_stable = !matches!(plan, LogicalPlan::CteRead(_) | LogicalPlan::Recursion(_));
    for_each_expr(plan, &mut |expr| is_stable = is_stable && !varies(expr));
    is_stable && children(plan).into_iter().all(is_repeatable)
}
