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
    bind_outer, children, children_mut, column_expr, first_row, for_each_expr, varies, with_filter,
};
use crate::plan::logical::{JoinKind, JoinMethod, LogicalApply, LogicalJoin, LogicalPlan};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};
use crate::plan::{ApplyKind, SubqueryKind};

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
        let LogicalJoin { kind: join_kind, left: outer, schema, .. } = join;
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
        let mut apply = LogicalApply { outer, inner: Box::new(plan), kind, bindings, schema };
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

    /// Returns a computed column with an unused id.
    pub fn new_column(&mut self, ty: FieldType) -> OutputColumn {
        self.next_id += 1;
        OutputColumn::computed(self.next_id - 1, "", ty)
    }
}

/// Returns whether only the existence of a match matters to a join.
pub fn needs_first_match(kind: JoinKind) -> bool {
    !matches!(kind, JoinKind::Inner | JoinKind::Left | JoinKind::Right)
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

/// Marks the table below a chain of operators as the inner side of an index join.
pub fn request_index_join(plan: &mut LogicalPlan) {
    match plan {
        LogicalPlan::Scan(scan) => scan.join_method = Some(JoinMethod::Index),
        _ => children_mut(plan).into_iter().for_each(request_index_join),
    }
}

/// Adds a projection that outputs these columns of `plan`.
pub fn project(plan: LogicalPlan, columns: Vec<OutputColumn>) -> LogicalPlan {
    let exprs = columns.iter().map(column_expr).collect();
    LogicalPlan::Project { input: Box::new(plan), exprs, schema: Schema::new(columns) }
}

/// Returns one more than the highest column id in a plan.
pub fn first_unused_id(plan: &LogicalPlan) -> ColumnId {
    let own = plan.schema().ids().map(|id| id + 1);
    own.chain(children(plan).into_iter().map(first_unused_id)).max().unwrap_or(0)
}

/// Returns whether a plan may run several times instead of once.
fn is_repeatable(plan: &LogicalPlan) -> bool {
    let mut is_stable = !matches!(plan, LogicalPlan::CteRead(_) | LogicalPlan::Recursion(_));
    for_each_expr(plan, &mut |expr| is_stable = is_stable && !varies(expr));
    is_stable && children(plan).into_iter().all(is_repeatable)
}
