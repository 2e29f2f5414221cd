//! The join graph: the inputs of a join tree and the conditions between them, independent of the written join
//! order.

use std::collections::{HashMap, HashSet};

use rutile_expr::Expr;
use rutile_types::field_type::Family;

use super::cardinality::Estimates;
use crate::plan::logical::{JoinKind, LogicalJoin, LogicalPlan};
use crate::plan::schema::{ColumnId, Schema};

/// A set of nodes, as a bit mask of their indexes.
pub type Mask = u64;

/// Maximum number of nodes in a graph: the number of bits in a mask.
pub const NODES_MAX: usize = Mask::BITS as usize;

/// One input of the join.
pub struct JoinNode {
    pub plan: LogicalPlan,
    /// `Inner`, or the kind of the outer, semi or anti join whose right side this node is.
    pub kind: JoinKind,
    /// For the right side of an outer, semi or anti join: that join's conditions.
    pub on: Vec<Expr>,
    /// For the right side of an outer, semi or anti join: the nodes that must be joined first.
    pub requires: Mask,
    pub rows: f64,
}

/// The join inputs and the conditions of all inner joins between them.
#[derive(Default)]
pub struct JoinGraph {
    pub nodes: Vec<JoinNode>,
    /// Conditions, each with the nodes it references. Column equalities are in `classes` instead.
    pub conditions: Vec<(Expr, Mask)>,
    /// Equivalence classes of columns that are equal in every result row.
    pub classes: Vec<EquivalenceClass>,
    /// The equalities as they were written.
    pub equalities: Vec<Expr>,
    owners: HashMap<ColumnId, usize>,
}

/// An equivalence class of columns, each with the index of its node.
pub struct EquivalenceClass {
    pub members: Vec<(Expr, usize)>,
    pub mask: Mask,
}

/// Returns whether a join may be reordered with its neighbors.
pub fn is_reorderable(join: &LogicalJoin) -> bool {
    !join.straight && join.kind != JoinKind::Mark
}

/// Returns the number of nodes in the join graph of `plan`.
pub fn count_nodes(plan: &LogicalPlan) -> usize {
    match plan {
        LogicalPlan::Join(join) if is_reorderable(join) && join.kind == JoinKind::Inner => {
            count_nodes(&join.left) + count_nodes(&join.right)
        }
        LogicalPlan::Join(join) if is_reorderable(join) => count_nodes(&join.left) + 1,
        LogicalPlan::Project { input, exprs, schema } if is_transparent(input, exprs, schema) => {
            count_nodes(input)
        }
        _ => 1,
    }
}

/// Returns whether no two nodes in the join graph of `plan` output the same column. Copies of a subquery have
/// the same column ids. Only the projections between the copies keep those ids apart, and a join graph omits
/// such projections.
pub fn has_distinct_columns(plan: &LogicalPlan) -> bool {
    fn collect(plan: &LogicalPlan, seen: &mut HashSet<ColumnId>) -> bool {
        match plan {
            LogicalPlan::Join(join) if is_reorderable(join) => {
                collect(&join.left, seen)
                    && match join.kind {
                        JoinKind::Inner => collect(&join.right, seen),
                        kind => is_semi_or_anti(kind) || join.right.schema().ids().all(|id| seen.insert(id)),
                    }
            }
            LogicalPlan::Project { input, exprs, schema } if is_transparent(input, exprs, schema) => {
                collect(input, seen)
            }
            node => {
                let ids: HashSet<ColumnId> = node.schema().ids().collect();
                ids.into_iter().all(|id| seen.insert(id))
            }
        }
    }
    collect(plan, &mut HashSet::new())
}

/// Returns whether a projection over a join only renames or drops columns, so that the join can be merged
/// with the one above.
fn is_transparent(input: &LogicalPlan, exprs: &[Expr], schema: &Schema) -> bool {
    matches!(input, LogicalPlan::Join(join) if is_reorderable(join))
        && exprs
            .iter()
            .zip(schema.ids())
            .all(|(expr, id)| matches!(expr, Expr::Column { index, .. } if *index == id))
}

impl JoinGraph {
    /// Builds the graph of a join tree. `leaf` is applied to each input.
    pub fn new(plan: LogicalPlan, leaf: &mut dyn FnMut(LogicalPlan) -> LogicalPlan) -> JoinGraph {
        let mut graph = JoinGraph::default();
        let mut conditions = Vec::new();
        graph.flatten(plan, &mut conditions, leaf);
        for condition in conditions {
            match graph.equality(&condition) {
                Some((left, right)) => {
                    graph.equate(left, right);
                    graph.equalities.push(condition);
                }
                None => {
                    let mask = graph.mask_of(&condition);
                    graph.conditions.push((condition, mask));
                }
            }
        }
        graph.push_down_local_conditions();
        graph
    }

    fn add(&mut self, plan: LogicalPlan, kind: JoinKind, on: Vec<Expr>, requires: Mask) {
        let index = self.nodes.len();
        if !is_semi_or_anti(kind) {
            self.owners.extend(plan.schema().ids().map(|id| (id, index)));
        }
        let rows = Estimates::default().rows(&plan);
        self.nodes.push(JoinNode { plan, kind, on, requires, rows });
    }

    fn flatten(
        &mut self,
        plan: LogicalPlan,
        conditions: &mut Vec<Expr>,
        leaf: &mut dyn FnMut(LogicalPlan) -> LogicalPlan,
    ) {
        match plan {
            LogicalPlan::Join(join) if is_reorderable(&join) => {
                let LogicalJoin { kind, left, right, filter, .. } = join;
                let first_node = self.nodes.len();
                self.flatten(*left, conditions, leaf);
                if kind == JoinKind::Inner {
                    self.flatten(*right, conditions, leaf);
                    conditions.extend(filter);
                    return;
                }
                let right_columns: HashSet<ColumnId> = right.schema().ids().collect();
                let mut requires = 0;
                for id in filter.iter().flat_map(Expr::columns).filter(|id| !right_columns.contains(id)) {
                    requires |= self.owners.get(&id).map_or(0, |index| 1 << index);
                }
                if requires == 0 {
                    requires = ((1 << self.nodes.len()) - 1) & !((1 << first_node) - 1);
                }
                self.add(leaf(*right), kind, filter, requires);
            }
            LogicalPlan::Project { input, exprs, schema } if is_transparent(&input, &exprs, &schema) => {
                self.flatten(*input, conditions, leaf);
            }
            other => self.add(leaf(other), JoinKind::Inner, Vec::new(), 0),
        }
    }

    /// Returns the nodes whose columns `expr` reads.
    pub fn mask_of(&self, expr: &Expr) -> Mask {
        expr.columns().iter().fold(0, |mask, id| mask | self.owners.get(id).map_or(0, |index| 1 << index))
    }

    /// Returns both columns of an equality if they are interchangeable: same representation and collation.
    fn equality(&self, condition: &Expr) -> Option<(Expr, Expr)> {
        let Expr::Call(call) = condition else { return None };
        let (left @ Expr::Column { .. }, right @ Expr::Column { .. }) =
            (call.args.first()?, call.args.get(1)?)
        else {
            return None;
        };
        let l = left.field_type();
        let r = right.field_type();
        let same_type = l.arrow() == r.arrow() && l.family() == r.family() && l.family() != Family::Double;
        let collation_differs =
            l.is_string() && (l.collation != call.collation || r.collation != call.collation);
        let in_graph = [left, right].iter().all(|column| self.mask_of(column) != 0);
        (call.func.name == "=" && same_type && !collation_differs && in_graph && l.family() != Family::Enum)
            .then(|| (left.clone(), right.clone()))
    }

    fn equate(&mut self, left: Expr, right: Expr) {
        let node_of = |expr: &Expr| self.mask_of(expr).trailing_zeros() as usize;
        let mut members = vec![(left.clone(), node_of(&left)), (right.clone(), node_of(&right))];
        let touches = |class: &EquivalenceClass| {
            class.members.iter().any(|(member, _)| {
                *member == left
                    || *member == right
                    || is_same_column(member, &left)
                    || is_same_column(member, &right)
            })
        };
        let (touched, mut rest): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.classes).into_iter().partition(touches);
        for (member, index) in touched.into_iter().flat_map(|class| class.members) {
            if !members.iter().any(|(existing, _)| is_same_column(existing, &member)) {
                members.push((member, index));
            }
        }
        let mask = members.iter().fold(0, |mask, (_, index)| mask | 1 << index);
        rest.push(EquivalenceClass { members, mask });
        self.classes = rest;
    }

    /// Pushes conditions on a single node down to it, including equalities between two of its columns.
    fn push_down_local_conditions(&mut self) {
        for class in &self.classes {
            for index in 0..self.nodes.len() {
                let mut node_columns =
                    class.members.iter().filter(|(_, owner)| *owner == index).map(|(column, _)| column);
                let Some(first) = node_columns.next() else { continue };
                for other in node_columns {
                    let Some(equality) = build_equality(&self.equalities, first, other) else { continue };
                    self.conditions.push((equality, 1 << index));
                }
            }
        }
        let conditions = std::mem::take(&mut self.conditions);
        for (condition, mask) in conditions {
            let index = mask.trailing_zeros() as usize;
            match self.nodes.get_mut(index) {
                // Rows that an outer join pads with NULLs must be tested too, so push down only into inner
                // nodes.
                Some(node) if mask.count_ones() == 1 && node.kind == JoinKind::Inner => {
                    let input = std::mem::replace(&mut node.plan, LogicalPlan::dual());
                    node.plan = add_filter(input, condition);
                    node.rows = Estimates::default().rows(&node.plan);
                }
                _ => self.conditions.push((condition, mask)),
            }
        }
    }

    /// Returns the nodes outside `mask` that a condition or equality connects to it.
    pub fn neighbors(&self, mask: Mask) -> Mask {
        let conditions = self.conditions.iter().map(|(_, referenced)| *referenced);
        let classes = self.classes.iter().map(|class| class.mask);
        let required = self.nodes.iter().enumerate().filter(|(_, node)| node.requires != 0);
        let required = required.map(|(index, node)| node.requires | 1 << index);
        conditions
            .chain(classes)
            .chain(required)
            .filter(|referenced| referenced & mask != 0)
            .fold(0, |union, referenced| union | referenced)
            & !mask
    }

    /// Returns the conditions that become evaluable when `left` and `right` are joined. If `is_dependent`,
    /// `right` is the right side of an outer, semi or anti join, and conditions on it alone are included too,
    /// as they were not pushed down.
    pub fn conditions_between(&self, left: Mask, right: Mask, is_dependent: bool) -> Vec<Expr> {
        let both = left | right;
        let mut conditions = Vec::new();
        for class in &self.classes {
            let members_in =
                |mask: Mask| class.members.iter().filter(move |(_, index)| mask & (1 << index) != 0);
            let pairs = members_in(left).flat_map(|(l, _)| members_in(right).map(move |(r, _)| (l, r)));
            let mut candidates: Vec<(&Expr, &Expr)> = pairs.collect();
            // Prefer an equality that appears in the query.
            candidates.sort_by_key(|(l, r)| !self.equalities.iter().any(|equality| equates(equality, l, r)));
            conditions.extend(candidates.first().and_then(|(l, r)| build_equality(&self.equalities, l, r)));
        }
        let is_evaluable = |referenced: Mask| {
            referenced & !both == 0 && referenced & !left != 0 && (is_dependent || referenced & !right != 0)
        };
        conditions.extend(
            self.conditions
                .iter()
                .filter(|(_, referenced)| is_evaluable(*referenced))
                .map(|(condition, _)| condition.clone()),
        );
        conditions
    }
}

/// Returns whether the join is a semi or anti join, which outputs no columns of its right side.
pub fn is_semi_or_anti(kind: JoinKind) -> bool {
    matches!(kind, JoinKind::Semi | JoinKind::Anti | JoinKind::NullAwareAnti)
}

/// Compares columns by id, as a column's type differs where an outer join makes it nullable.
fn is_same_column(a: &Expr, b: &Expr) -> bool {
    crate::plan::exprs::same_expr(a, b)
}

fn equates(condition: &Expr, left: &Expr, right: &Expr) -> bool {
    let [a, b] = condition.args() else { return false };
    (is_same_column(a, left) && is_same_column(b, right))
        || (is_same_column(a, right) && is_same_column(b, left))
}

/// Builds `left = right`, using an existing equality as the template.
fn build_equality(equalities: &[Expr], left: &Expr, right: &Expr) -> Option<Expr> {
    if let Some(existing) = equalities.iter().find(|equality| equates(equality, left, right)) {
        return Some(existing.clone());
    }
    let template =
        equalities.iter().find(|equality| equality.args().iter().any(|arg| is_same_column(arg, left)))?;
    let Expr::Call(call) = template else { return None };
    let mut call = call.clone();
    call.args = vec![left.clone(), right.clone()];
    Some(Expr::Call(call))
}

/// Adds a filter condition to a plan.
pub fn add_filter(plan: LogicalPlan, condition: Expr) -> LogicalPlan {
    match plan {
        LogicalPlan::Scan(mut scan) => {
            scan.filters.push(condition);
            LogicalPlan::Scan(scan)
        }
        LogicalPlan::Filter { input, mut predicates } => {
            predicates.push(condition);
            LogicalPlan::Filter { input, predicates }
        }
        other => LogicalPlan::Filter { input: Box::new(other), predicates: vec![condition] },
    }
}
