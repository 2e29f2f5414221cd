//! Cost-based join reordering.
//!
//! Inner joins commute and associate. The right side of an outer, semi or anti join (a dependent node) can be
//! joined as soon as the tables that its conditions reference are present.
//!
//! For up to `EXACT_MAX` nodes, dynamic programming over node sets (DPsub, Moerkotte and Neumann) considers
//! all join trees, including bushy ones, and avoids cross products where possible. For more nodes, a greedy
//! search repeatedly joins the pair with the smallest result. `STRAIGHT_JOIN` and the `JOIN_FIXED_ORDER` hint
//! keep the written order.

use std::collections::HashMap;

use rutile_expr::Expr;

use super::cardinality::{self, Estimates};
use super::index_join;
use super::join_graph::{JoinGraph, JoinNode, Mask, NODES_MAX, count_nodes, is_reorderable};
use crate::optimizer::rules::push_down::join_schema;
use crate::plan::exprs::children_mut;
use crate::plan::logical::{JoinKind, LogicalJoin, LogicalPlan};
use crate::plan::schema::{ColumnId, Schema};

/// Maximum number of nodes for an exhaustive search, which visits at most 3^12 / 2 pairs of sets.
const EXACT_MAX: usize = 12;
/// Cost of inserting a row into a hash table, relative to a probe.
const BUILD_COST: f64 = 1.5;

/// Reorders every group of joins in a tree.
pub fn reorder(mut plan: LogicalPlan) -> LogicalPlan {
    if matches!(&plan, LogicalPlan::Join(join) if is_reorderable(join)) && count_nodes(&plan) <= NODES_MAX {
        return build_best_plan(JoinGraph::new(plan, &mut reorder));
    }
    for child in children_mut(&mut plan) {
        let input = std::mem::replace(child, LogicalPlan::dual());
        *child = reorder(input);
    }
    plan
}

/// The best join tree found for a set of nodes.
#[derive(Debug, Clone)]
struct JoinTree {
    rows: f64,
    cost: f64,
    /// The masks of both sides.
    sides: Option<(Mask, Mask)>,
}

fn build_best_plan(mut graph: JoinGraph) -> LogicalPlan {
    let count = graph.nodes.len();
    let all_nodes = Mask::MAX >> (Mask::BITS as usize - count);
    let mut search = Search::new(&graph);
    let trees = if count <= EXACT_MAX { search.exact(all_nodes) } else { search.greedy() };
    let mut nodes: Vec<Option<JoinNode>> = std::mem::take(&mut graph.nodes).into_iter().map(Some).collect();
    let plan = build(all_nodes, &graph, &trees, &mut nodes);
    // Conditions that no join evaluates: they reference no node, or only the graph's single node.
    let remaining: Vec<Expr> = graph
        .conditions
        .iter()
        .filter(|(_, mask)| mask.count_ones() == 0 || (count == 1 && *mask == all_nodes))
        .map(|(condition, _)| condition.clone())
        .collect();
    with_filter(plan, remaining)
}

/// State of the join order search, with precomputed and memoized estimates.
struct Search<'g> {
    graph: &'g JoinGraph,
    estimates: Estimates<'g>,
    /// The neighbors of each node.
    adjacent: Vec<Mask>,
    /// For each node, its column in each equivalence class that it belongs to.
    classes: Vec<Vec<(usize, ColumnId)>>,
    /// For each equivalence class, its columns as (node, column, NDV).
    members: Vec<Vec<(usize, ColumnId, f64)>>,
    /// The other join conditions, each with its nodes and its selectivity.
    conditions: Vec<(Mask, f64)>,
    /// The dependent nodes, each with the factor by which it multiplies the row count.
    dependent: Vec<(Mask, f64)>,
    inner_rows: HashMap<Mask, f64>,
    rows: HashMap<Mask, f64>,
    /// Cost per lookup into a node, keyed by the node and what it is joined on (classes, then conditions).
    lookups: HashMap<(usize, Vec<usize>), Option<f64>>,
}

/// A set of nodes, with its neighbors and the nodes that its members depend on.
#[derive(Debug, Clone, Copy, Default)]
struct NodeSet {
    mask: Mask,
    neighbors: Mask,
    requires: Mask,
}

impl NodeSet {
    fn union_with(self, other: NodeSet) -> NodeSet {
        let mask = self.mask | other.mask;
        NodeSet {
            mask,
            neighbors: (self.neighbors | other.neighbors) & !mask,
            requires: self.requires | other.requires,
        }
    }

    /// Returns whether the set contains all nodes that its members depend on.
    fn is_self_contained(self) -> bool {
        self.requires & !self.mask == 0
    }

    /// Returns whether this is a single dependent node whose requirements `other` satisfies.
    fn depends_on(self, other: NodeSet) -> bool {
        self.mask.is_power_of_two()
            && self.requires != 0
            && self.requires & !other.mask == 0
            && other.is_self_contained()
    }

    /// Returns the (left, right) order in which two sets can be joined, if they can: either both are
    /// self-contained, or one is a single node that depends on the other.
    fn join_sides(self, other: NodeSet) -> Option<(Mask, Mask)> {
        match () {
            () if other.depends_on(self) => Some((self.mask, other.mask)),
            () if self.depends_on(other) => Some((other.mask, self.mask)),
            () if self.is_self_contained() && other.is_self_contained() => Some((self.mask, other.mask)),
            () => None,
        }
    }
}

fn node_indexes(mask: Mask) -> impl Iterator<Item = usize> {
    let mut remaining = mask;
    std::iter::from_fn(move || {
        let index = (remaining != 0).then(|| remaining.trailing_zeros() as usize)?;
        remaining &= remaining - 1;
        Some(index)
    })
}

impl<'g> Search<'g> {
    fn new(graph: &'g JoinGraph) -> Search<'g> {
        let estimates = Estimates::default();
        let mut classes = vec![Vec::new(); graph.nodes.len()];
        let mut members = Vec::with_capacity(graph.classes.len());
        for (number, class) in graph.classes.iter().enumerate() {
            let mut class_members = Vec::with_capacity(class.members.len());
            for (column, index) in &class.members {
                let Some(id) = column.columns().first().copied() else { continue };
                class_members.push((*index, id, estimates.ndv(&graph.nodes[*index].plan, id)));
                if classes[*index].last().is_none_or(|(last_class, _)| *last_class != number) {
                    classes[*index].push((number, id));
                }
            }
            members.push(class_members);
        }
        let joining = graph.conditions.iter().filter(|(_, mask)| mask.count_ones() > 1);
        let conditions = joining.map(|(condition, mask)| {
            let equal = condition.function_name() == Some("=");
            (
                *mask,
                if equal {
                    equality_selectivity(graph, *mask)
                } else {
                    cardinality::OTHER_CONDITION_SELECTIVITY
                },
            )
        });
        let dependent = graph.nodes.iter().enumerate().filter(|(_, node)| node.kind != JoinKind::Inner);
        let dependent =
            dependent.map(|(index, node)| (1 << index, dependent_factor(graph, node, &estimates)));
        Search {
            adjacent: (0..graph.nodes.len()).map(|index| graph.neighbors(1 << index)).collect(),
            conditions: conditions.collect(),
            dependent: dependent.collect(),
            inner_rows: HashMap::new(),
            rows: HashMap::new(),
            lookups: HashMap::new(),
            graph,
            estimates,
            classes,
            members,
        }
    }

    fn single(&self, index: usize) -> (NodeSet, JoinTree) {
        let JoinNode { rows, requires, ref plan, .. } = self.graph.nodes[index];
        let set = NodeSet { mask: 1 << index, neighbors: self.adjacent[index], requires };
        (set, JoinTree { rows, cost: index_join::scan_cost(plan).unwrap_or(rows), sides: None })
    }

    /// Finds the cheapest tree by dynamic programming. Masks are visited in ascending order, so all subsets
    /// of a set are solved before it.
    fn exact(&mut self, all_nodes: Mask) -> HashMap<Mask, JoinTree> {
        let mut sets = vec![NodeSet::default(); all_nodes as usize + 1];
        let mut trees: Vec<Option<JoinTree>> = vec![None; all_nodes as usize + 1];
        let connected = is_connected(all_nodes, &self.adjacent);
        for mask in 1..=all_nodes {
            let (lowest, tree) = self.single(mask.trailing_zeros() as usize);
            let set = sets[(mask & (mask - 1)) as usize].union_with(lowest);
            sets[mask as usize] = set;
            if mask == lowest.mask {
                trees[mask as usize] = Some(tree);
                continue;
            }
            if !set.is_self_contained() {
                continue;
            }
            let rows = self.estimate_rows(mask);
            // Consider cross products only if the set cannot be built otherwise.
            for products in [false, true] {
                let solved = trees[mask as usize].is_some();
                if products && (solved || (mask != all_nodes && set.neighbors != 0 && connected)) {
                    break;
                }
                let mut part = (mask - 1) & mask;
                while part != 0 {
                    let (left, right) = (sets[part as usize], sets[(mask & !part) as usize]);
                    if left.mask & lowest.mask != 0
                        && (products || left.neighbors & right.mask != 0)
                        && let Some(sides) = left.join_sides(right)
                        && let (Some(l), Some(r)) = (&trees[sides.0 as usize], &trees[sides.1 as usize])
                    {
                        let cost = self.join_cost(sides, (l, r), rows);
                        if trees[mask as usize].as_ref().is_none_or(|best| cost < best.cost) {
                            trees[mask as usize] = Some(JoinTree { rows, cost, sides: Some(sides) });
                        }
                    }
                    part = (part - 1) & mask;
                }
            }
        }
        let trees = trees.into_iter().enumerate();
        trees.filter_map(|(mask, tree)| Some((mask as Mask, tree?))).collect()
    }

    /// Repeatedly joins the two trees whose join has the fewest rows.
    fn greedy(&mut self) -> HashMap<Mask, JoinTree> {
        let mut roots = Vec::new();
        let mut trees = HashMap::new();
        for index in 0..self.graph.nodes.len() {
            let (set, tree) = self.single(index);
            trees.insert(set.mask, tree);
            roots.push(set);
        }
        while roots.len() > 1 {
            let mut best: Option<(bool, f64, (Mask, Mask))> = None;
            for (i, left) in roots.iter().enumerate() {
                for right in &roots[i + 1..] {
                    let Some(sides) = left.join_sides(*right) else { continue };
                    let product = left.neighbors & right.mask == 0;
                    if best.as_ref().is_some_and(|previous| product && !previous.0) {
                        continue;
                    }
                    let rows = self.estimate_rows(left.mask | right.mask);
                    if best.as_ref().is_none_or(|previous| (product, rows) < (previous.0, previous.1)) {
                        best = Some((product, rows, sides));
                    }
                }
            }
            let Some((_, rows, sides)) = best else { break };
            let cost = self.join_cost(sides, (&trees[&sides.0], &trees[&sides.1]), rows);
            trees.insert(sides.0 | sides.1, JoinTree { rows, cost, sides: Some(sides) });
            let (joined, rest): (Vec<NodeSet>, Vec<NodeSet>) =
                roots.into_iter().partition(|root| root.mask == sides.0 || root.mask == sides.1);
            roots = rest;
            roots.push(joined.into_iter().fold(NodeSet::default(), NodeSet::union_with));
        }
        trees
    }

    /// Returns the cost of joining two trees into `rows` rows: the cheaper of a hash join that builds on the
    /// smaller side and an index join.
    fn join_cost(&mut self, (l, r): (Mask, Mask), (left, right): (&JoinTree, &JoinTree), rows: f64) -> f64 {
        let (small, large) = (left.rows.min(right.rows), left.rows.max(right.rows));
        let hashed = left.cost + right.cost + small * BUILD_COST + large;
        let forwards = self.lookup_cost(l, r).map(|cost_per_row| left.cost + left.rows * cost_per_row);
        let can_swap = self.graph.nodes[r.trailing_zeros() as usize].kind == JoinKind::Inner;
        let backwards = if can_swap { self.lookup_cost(r, l) } else { None };
        let backwards = backwards.map(|cost_per_row| right.cost + right.rows * cost_per_row);
        [forwards, backwards].into_iter().flatten().fold(hashed, f64::min) + rows
    }

    /// Returns the cost of looking up one row of `from` in the single node `into`, if that is possible.
    fn lookup_cost(&mut self, from: Mask, into: Mask) -> Option<f64> {
        let index = into.trailing_zeros() as usize;
        if !into.is_power_of_two() {
            return None;
        }
        let near = from & self.adjacent[index];
        let has_member =
            |class: &usize| self.members[*class].iter().any(|(owner, ..)| near & 1 << owner != 0);
        let conditions = self.graph.conditions.iter().enumerate();
        let between = conditions.filter(|(_, (_, mask))| mask & into != 0 && mask & !(near | into) == 0);
        let classes = self.classes[index].iter().map(|(class, _)| *class).filter(has_member);
        let joined_on: Vec<usize> =
            classes.chain(between.map(|(number, _)| self.members.len() + number)).collect();
        let key = (index, joined_on);
        if let Some(cached) = self.lookups.get(&key) {
            return *cached;
        }
        let node = &self.graph.nodes[index];
        let is_dependent = node.requires != 0;
        let mut conditions = self.graph.conditions_between(near, into, is_dependent);
        conditions.extend_from_slice(&node.on);
        let columns =
            node_indexes(near).flat_map(|other| self.graph.nodes[other].plan.schema().columns.clone());
        let outer = Schema::new(columns.collect());
        let cost = index_join::find_lookup(&outer, &node.plan, &conditions).map(|lookup| lookup.path.cost);
        self.lookups.insert(key, cost);
        cost
    }

    /// Estimates the row count of the join of a set, which is independent of the join order.
    fn estimate_rows(&mut self, mask: Mask) -> f64 {
        if let Some(rows) = self.rows.get(&mask) {
            return *rows;
        }
        let inner = node_indexes(mask).filter(|index| self.graph.nodes[*index].kind == JoinKind::Inner);
        let inner = inner.fold(0, |inner, index| inner | 1 << index);
        let mut rows = self.estimate_inner_rows(inner);
        for (referenced, factor) in self.conditions.iter().chain(&self.dependent) {
            if referenced & !mask == 0 {
                rows *= factor;
            }
        }
        let rows = rows.max(1.0);
        self.rows.insert(mask, rows);
        rows
    }

    /// Estimates the row count of a set from its equivalence classes alone, by joining its last node to the
    /// others.
    fn estimate_inner_rows(&mut self, mask: Mask) -> f64 {
        if mask == 0 {
            return 1.0;
        }
        if let Some(rows) = self.inner_rows.get(&mask) {
            return *rows;
        }
        let last = (Mask::BITS - 1 - mask.leading_zeros()) as usize;
        let preceding = mask & !(1 << last);
        let rows = self.estimate_inner_rows(preceding)
            * self.graph.nodes[last].rows
            * self.class_selectivity(preceding, last);
        self.inner_rows.insert(mask, rows);
        rows
    }

    /// Estimates the selectivity of joining a node to the nodes in `joined` on their common equivalence
    /// classes.
    fn class_selectivity(&self, joined: Mask, index: usize) -> f64 {
        // Group the column pairs by partner node, so that they count as one composite key.
        let mut by_partner: Vec<(usize, Vec<(ColumnId, ColumnId)>)> = Vec::new();
        for (class, column) in &self.classes[index] {
            // Use the partner with the highest NDV; the earlier joins have already applied the others.
            let partners = self.members[*class].iter().filter(|(owner, ..)| joined & (1 << owner) != 0);
            let Some((owner, other, _)) = partners.max_by(|a, b| a.2.total_cmp(&b.2)) else { continue };
            match by_partner.iter_mut().find(|(partner, _)| partner == owner) {
                Some((_, pairs)) => pairs.push((*other, *column)),
                None => by_partner.push((*owner, vec![(*other, *column)])),
            }
        }
        let plan = &self.graph.nodes[index].plan;
        let parts = by_partner.iter().map(|(owner, pairs)| {
            self.estimates.equi_join_selectivity(&self.graph.nodes[*owner].plan, plan, pairs)
        });
        parts.product()
    }
}

fn is_connected(all_nodes: Mask, adjacent: &[Mask]) -> bool {
    let mut reached: Mask = 1;
    loop {
        let next = node_indexes(reached).fold(reached, |next, index| next | adjacent[index]) & all_nodes;
        if next == reached {
            return reached == all_nodes;
        }
        reached = next;
    }
}

/// Estimates the selectivity of an equality of expressions as if it were on a key of the largest table.
fn equality_selectivity(graph: &JoinGraph, mask: Mask) -> f64 {
    let rows = node_indexes(mask).map(|index| graph.nodes[index].rows).fold(1.0, f64::max);
    1.0 / rows
}

/// Returns the factor by which the right side of an outer, semi or anti join multiplies the row count.
fn dependent_factor<'g>(graph: &'g JoinGraph, node: &'g JoinNode, estimates: &Estimates<'g>) -> f64 {
    let Some(left) = node_indexes(node.requires).next().map(|index| &graph.nodes[index].plan) else {
        return 1.0;
    };
    match node.kind {
        JoinKind::Semi => estimates.semi_join_selectivity(left, &node.plan, &node.on),
        JoinKind::Anti | JoinKind::NullAwareAnti => {
            (1.0 - estimates.semi_join_selectivity(left, &node.plan, &node.on)).max(0.1)
        }
        _ => (node.rows * estimates.selectivity(left, &node.plan, &node.on)).max(1.0),
    }
}

fn build(
    mask: Mask,
    graph: &JoinGraph,
    trees: &HashMap<Mask, JoinTree>,
    nodes: &mut [Option<JoinNode>],
) -> LogicalPlan {
    let Some((left_mask, right_mask)) = trees.get(&mask).and_then(|tree| tree.sides) else {
        return match nodes.get_mut(mask.trailing_zeros() as usize).and_then(Option::take) {
            Some(node) if mask.count_ones() == 1 => node.plan,
            Some(node) => join_in_written_order(mask, node, graph, nodes),
            None => LogicalPlan::dual(),
        };
    };
    let dependent = nodes[right_mask.trailing_zeros() as usize]
        .as_mut()
        .filter(|node| node.requires != 0 && right_mask.count_ones() == 1)
        .map(|node| (node.kind, std::mem::take(&mut node.on)));
    let left = build(left_mask, graph, trees, nodes);
    let right = build(right_mask, graph, trees, nodes);
    let conditions = graph.conditions_between(left_mask, right_mask, dependent.is_some());
    join(left, right, dependent, conditions)
}

fn join(
    left: LogicalPlan,
    right: LogicalPlan,
    dependent: Option<(JoinKind, Vec<Expr>)>,
    conditions: Vec<Expr>,
) -> LogicalPlan {
    let (kind, filter, above) = match dependent {
        None => (JoinKind::Inner, conditions, Vec::new()),
        Some((kind, on)) => (kind, on, conditions),
    };
    let schema = left.schema().clone();
    let mut join =
        LogicalJoin { kind, left: Box::new(left), right: Box::new(right), filter, schema, straight: false };
    join.schema = join_schema(&join);
    with_filter(LogicalPlan::Join(join), above)
}

/// Joins the nodes in written order. This is the fallback for sets for which the search found no tree.
fn join_in_written_order(
    mask: Mask,
    first: JoinNode,
    graph: &JoinGraph,
    nodes: &mut [Option<JoinNode>],
) -> LogicalPlan {
    let mut joined: Mask = mask & mask.wrapping_neg();
    let mut plan = first.plan;
    for index in node_indexes(mask & !joined) {
        let Some(node) = nodes[index].take() else { continue };
        let dependent = (node.requires != 0).then_some((node.kind, node.on));
        let conditions = graph.conditions_between(joined, 1 << index, dependent.is_some());
        plan = join(plan, node.plan, dependent, conditions);
        joined |= 1 << index;
    }
    plan
}

fn with_filter(plan: LogicalPlan, predicates: Vec<Expr>) -> LogicalPlan {
    if predicates.is_empty() { plan } else { LogicalPlan::Filter { input: Box::new(plan), predicates } }
}
