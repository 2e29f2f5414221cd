//! Cost-based join reordering.
//!
//! Inner joins commute and associate. The right side of an outer, semi or anti join (a dependent node) can be
//! joined as soon as the tables that its conditions reference are present.
//!
//! For up to `EXACT_MAX` nodes, dynamic programming over node sets (DPsub, Moerkotte and Neumann) considers
//! all join trees, including bushy ones, and avoids cross products where possible. For more nodes, a greedy
//! search repeatedly joins the pair with the smallest result. `STRAIGHT_JOIN` and the `JOIN_FIXED_ORDER` hint
//! keep the written order.
//!
//! Average fan-outs often make several orders cost about the same. The search then prefers the order whose
//! intermediate results are smallest if every key is the most common one.
//!
//! Under a LIMIT, the best tree competes with *pipelines*: left-deep nested loops whose first input is read
//! in the required order, or sorted first, so that they stop after the rows that are needed.

use std::collections::HashMap;

use rutile_expr::{EvalContext, Expr};
use rutile_schema::statistics::model::PSEUDO_ROWS;

use super::cardinality::{self, Estimates};
use super::demand::{Demand, input_demand, is_ordered_by, rows_read_for};
use super::index_join::{self, HASH_JOIN_COST, LOOKUP_ROWS_MAX, LookupPath};
use super::join_graph::{
    JoinGraph, JoinNode, Mask, NODES_MAX, count_nodes, has_distinct_columns, is_reorderable,
};
use super::nested_loop::{NestedLoops, Probe, needs_first_match, outer_columns};
use super::{access_path, constant_table};
use crate::optimizer::rules::push_down::join_schema;
use crate::plan::exprs::{self, children, children_mut, locks_rows, with_filter};
use crate::plan::logical::{AssumedFilters, JoinKind, LogicalJoin, LogicalPlan};
use crate::plan::schema::{ColumnId, Schema};

/// Maximum number of nodes for an exhaustive search, which visits at most 3^12 / 2 pairs of sets.
const EXACT_MAX: usize = 12;
/// Cost of inserting a row into a hash table, relative to a probe.
const BUILD_COST: f64 = 1.5;
/// Cost of testing a pair of rows in a join without an equality.
const PAIR_COST: f64 = 0.2;
/// Cost of testing a pair of rows with a spatial function.
const SPATIAL_PAIR_COST: f64 = 5.0;
/// Cost of sorting a row under a limit, which keeps only the first rows.
const SORT_COST: f64 = 0.5;
/// Cost of one comparison in a sort that keeps all rows.
const COMPARISON_COST: f64 = 0.3;
/// Cost of starting to read one table in the inner plan of an Apply.
const APPLY_START_COST: f64 = 300.0;
/// Minimum number of rows per key for which stopping at the first match beats a batch of lookups.
pub const FIRST_MATCH_ROWS_MIN: f64 = 100.0;
/// Factor within which the costs of two trees count as equal, so that their worst cases decide.
const SIMILAR_COST_FACTOR: f64 = 1.05;
/// Maximum number of operators in a plan whose cost is estimated in detail.
const COSTED_OPERATORS_MAX: usize = 32;
/// Maximum number of pairs of nodes that the search for pipelines examines after it has tried the first
/// driver. A driver is the first input of a pipeline.
const PIPELINE_PAIRS_MAX: usize = 1000;

/// Reorders every group of joins in a tree. New parameter slots are allocated from `next_slot`.
pub fn reorder(plan: LogicalPlan, eval: &EvalContext, next_slot: &mut usize) -> LogicalPlan {
    let mut loops = NestedLoops::new(&plan, eval, next_slot);
    visit(plan, None, &mut loops)
}

fn visit(mut plan: LogicalPlan, demand: Option<&Demand>, loops: &mut NestedLoops<'_>) -> LogicalPlan {
    if is_graph(&plan) {
        // The nested loops of locking reads are left to `locking::joins`.
        let is_snapshot = !locks_rows(&plan);
        let order = demand.map_or(&[][..], |demand| &demand.order);
        let schema = plan.schema().clone();
        if is_snapshot && let Some(row) = constant_table::extract(&mut plan, order, loops) {
            let demand = demand.map(|demand| Demand { order: row.remaining_order(order), rows: demand.rows });
            return row.apply(visit(plan, demand.as_ref(), loops), &schema);
        }
        let mut graph = JoinGraph::new(plan, &mut |input| visit(input, None, loops));
        let trees = Search::new(&graph, is_snapshot.then_some(&*loops)).run(demand.filter(|_| is_snapshot));
        for (index, node) in graph.nodes.iter_mut().enumerate() {
            if let (Some(demand), Some(JoinTree { method: Method::Sort, .. })) =
                (demand, trees.get(&(1 << index)))
            {
                let input = Box::new(std::mem::replace(&mut node.plan, LogicalPlan::dual()));
                node.plan = LogicalPlan::Sort { input, keys: demand.order.clone() };
            }
        }
        return build_best_plan(graph, &trees, loops);
    }
    let demand = input_demand(&plan, demand);
    let is_apply = matches!(plan, LogicalPlan::Apply(_));
    for (position, child) in children_mut(&mut plan).into_iter().enumerate() {
        let input = std::mem::replace(child, LogicalPlan::dual());
        *child = match position {
            0 => visit(input, demand.as_ref(), loops),
            _ if is_apply => visit_probe(input, loops),
            _ => visit(input, None, loops),
        };
    }
    plan
}

/// Reorders the joins of a plan that runs for each outer row. A limit without an order does not count: some
/// runs may find no row, and a pipeline that does not start from the outer values would read all its input
/// each time.
fn visit_probe(plan: LogicalPlan, loops: &mut NestedLoops<'_>) -> LogicalPlan {
    match plan {
        LogicalPlan::Limit { input, limit } if !matches!(*input, LogicalPlan::Sort { .. }) => {
            LogicalPlan::Limit { input: Box::new(visit(*input, None, loops)), limit }
        }
        other => visit(other, None, loops),
    }
}

fn is_graph(plan: &LogicalPlan) -> bool {
    matches!(plan, LogicalPlan::Join(join) if is_reorderable(join))
        && count_nodes(plan) <= NODES_MAX
        && has_distinct_columns(plan)
}

fn all_nodes(graph: &JoinGraph) -> Mask {
    Mask::MAX >> (Mask::BITS as usize - graph.nodes.len())
}

/// Estimates the cost of reading the rows of `demand`, or all rows, from a plan with its joins in their best
/// order.
pub fn plan_cost(plan: &LogicalPlan, demand: Option<&Demand>) -> f64 {
    match plan {
        LogicalPlan::Scan(scan) if scan.is_virtual => PSEUDO_ROWS,
        LogicalPlan::Scan(scan) => match (access_path::point_keys(scan), demand) {
            (Some((keys, _)), _) => keys.len() as f64,
            (None, Some(demand)) => {
                access_path::choose(scan, &demand.order, Some(demand.rows)).cost_in_join(scan)
            }
            (None, None) => access_path::choose(scan, &[], None).cost_in_join(scan),
        },
        LogicalPlan::CteRead(read) => read.rows,
        LogicalPlan::Values { rows, .. } => rows.len() as f64,
        LogicalPlan::Apply(apply) => {
            let runs = Estimates::default().rows(&apply.outer);
            plan_cost(&apply.outer, None) + runs * run_cost(&apply.inner, None)
        }
        _ if is_graph(plan) && exprs::count_nodes(plan) <= COSTED_OPERATORS_MAX => {
            let graph = JoinGraph::new(plan.clone(), &mut |input| input);
            let trees = Search::new(&graph, None).run(demand);
            trees.get(&all_nodes(&graph)).map_or(f64::INFINITY, |tree| tree.cost)
        }
        _ => {
            let demand = input_demand(plan, demand);
            let inputs = children(plan).into_iter().enumerate();
            inputs.map(|(position, input)| plan_cost(input, demand.as_ref().filter(|_| position == 0))).sum()
        }
    }
}

/// Estimates the cost of one run of the inner plan of an Apply. A join is not assumed to stop early.
pub fn run_cost(plan: &LogicalPlan, demand: Option<&Demand>) -> f64 {
    start_cost(plan) + plan_cost(plan, demand.filter(|_| index_join::base_scan(plan).is_some()))
}

/// Estimates the cost of reading all rows of a plan into a hash table.
pub fn hashing_cost<'p>(plan: &'p LogicalPlan, estimates: &Estimates<'p>) -> f64 {
    HASH_JOIN_COST + start_cost(plan) + plan_cost(plan, None) + estimates.rows(plan) * BUILD_COST
}

/// Returns the cost of starting to read the tables of a plan.
pub fn start_cost(plan: &LogicalPlan) -> f64 {
    match plan {
        LogicalPlan::Scan(scan) => APPLY_START_COST * access_path::seek_penalty(scan).max(1.0),
        _ => children(plan).into_iter().map(start_cost).sum(),
    }
}

/// Returns the cost of reading the rows of `demand` from a table, if it can be read in their order.
pub fn streamed_cost(plan: &LogicalPlan, demand: &Demand) -> Option<f64> {
    match plan {
        LogicalPlan::Scan(scan) if !scan.is_virtual => {
            let path = access_path::choose(scan, &demand.order, Some(demand.rows));
            (path.ordered || demand.order.is_empty()).then(|| path.cost_in_join(scan))
        }
        LogicalPlan::Filter { input, .. } | LogicalPlan::Project { input, .. } => {
            streamed_cost(input, &input_demand(plan, Some(demand))?)
        }
        _ => None,
    }
}

/// The way in which the right side of a join, or the first input of a pipeline, is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    /// As physical planning decides.
    Any,
    /// By an index join.
    Lookup,
    /// Once for each left row.
    Apply,
    /// Whole, and then sorted in the required order.
    Sort,
}

/// The best join tree found for a set of nodes.
#[derive(Debug, Clone)]
struct JoinTree {
    rows: f64,
    cost: f64,
    worst: WorstCase,
    /// The masks of both sides.
    sides: Option<(Mask, Mask)>,
    method: Method,
}

impl JoinTree {
    fn leaf(rows: f64, cost: f64, method: Method) -> JoinTree {
        JoinTree { rows, cost, worst: WorstCase { rows, joined_rows: 0.0 }, sides: None, method }
    }

    fn is_better_than(&self, other: &JoinTree) -> bool {
        let is_similar = self.cost.max(other.cost) <= self.cost.min(other.cost) * SIMILAR_COST_FACTOR;
        if is_similar {
            (self.worst.joined_rows, self.cost) < (other.worst.joined_rows, other.cost)
        } else {
            self.cost < other.cost
        }
    }
}

/// The size of a join tree if every row finds as many matches as the most common key has.
#[derive(Debug, Clone, Copy)]
struct WorstCase {
    rows: f64,
    /// The sum of the rows that enter the tree's joins from other joins.
    joined_rows: f64,
}

fn build_best_plan(
    mut graph: JoinGraph,
    trees: &HashMap<Mask, JoinTree>,
    loops: &mut NestedLoops<'_>,
) -> LogicalPlan {
    let count = graph.nodes.len();
    let all_nodes = all_nodes(&graph);
    let mut nodes: Vec<Option<JoinNode>> = std::mem::take(&mut graph.nodes).into_iter().map(Some).collect();
    let plan = build(all_nodes, &graph, trees, &mut nodes, loops);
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
    /// The builder of probes, if joins may become Apply nodes.
    loops: Option<&'g NestedLoops<'g>>,
    estimates: Estimates<'g>,
    /// The cost of reading all rows of each node.
    costs: Vec<f64>,
    /// The neighbors of each node.
    adjacent: Vec<Mask>,
    /// The neighbors of each node to which an equality connects it.
    equated: Vec<Mask>,
    /// The neighbors of each node to which a condition with a spatial function connects it.
    spatially_joined: Vec<Mask>,
    /// For each node, its column in each equivalence class that it belongs to.
    classes: Vec<Vec<(usize, ColumnId)>>,
    /// For each node, the other nodes of each of its classes, and how many of its rows share one value at most.
    frequencies: Vec<Vec<(Mask, f64)>>,
    /// For each equivalence class, its columns as (node, column, NDV).
    members: Vec<Vec<(usize, ColumnId, f64)>>,
    /// The other join conditions, each with its nodes and its selectivity.
    conditions: Vec<(Mask, f64)>,
    /// The dependent nodes, each with the factor by which it multiplies the row count.
    dependent: Vec<(Mask, f64)>,
    inner_rows: HashMap<Mask, f64>,
    rows: HashMap<Mask, f64>,
    /// Cost per lookup into a node.
    lookups: HashMap<JoinedOn, Option<f64>>,
    /// Cost per run of the probe of a node.
    probes: HashMap<JoinedOn, Option<f64>>,
    /// Cost per lookup into the first node by a row of the second, the subquery of a semi join.
    reverse_lookups: HashMap<(usize, usize), Option<f64>>,
}

/// A node and what it is joined on: the numbers of its equivalence classes, followed by the numbers of its
/// other conditions. The conditions are numbered after the graph's last class.
type JoinedOn = (usize, Vec<usize>);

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
        if other.depends_on(self) {
            Some((self.mask, other.mask))
        } else if self.depends_on(other) {
            Some((other.mask, self.mask))
        } else if self.is_self_contained() && other.is_self_contained() {
            Some((self.mask, other.mask))
        } else {
            None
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
    fn new(graph: &'g JoinGraph, loops: Option<&'g NestedLoops<'g>>) -> Search<'g> {
        let estimates = Estimates::default();
        let mut classes = vec![Vec::new(); graph.nodes.len()];
        let mut frequencies = vec![Vec::new(); graph.nodes.len()];
        let mut members = Vec::with_capacity(graph.classes.len());
        for (number, class) in graph.classes.iter().enumerate() {
            let mut class_members = Vec::with_capacity(class.members.len());
            for (column, index) in &class.members {
                let Some(id) = column.columns().first().copied() else { continue };
                let plan = &graph.nodes[*index].plan;
                class_members.push((*index, id, estimates.ndv(plan, id)));
                frequencies[*index]
                    .extend(cardinality::frequency_max(plan, id).map(|rows| (class.mask, rows)));
                if classes[*index].last().is_none_or(|(last_class, _)| *last_class != number) {
                    classes[*index].push((number, id));
                }
            }
            members.push(class_members);
        }
        let joining = graph.conditions.iter().filter(|(_, mask)| mask.count_ones() > 1);
        let conditions = joining.map(|(condition, mask)| {
            let is_equality = condition.function_name() == Some("=");
            let selectivity = if is_equality {
                equality_selectivity(graph, *mask)
            } else {
                cardinality::OTHER_CONDITION_SELECTIVITY
            };
            (*mask, selectivity)
        });
        let dependent = graph.nodes.iter().enumerate().filter(|(_, node)| node.kind != JoinKind::Inner);
        let dependent =
            dependent.map(|(index, node)| (1 << index, dependent_factor(graph, node, &estimates)));
        let cost = |node: &JoinNode| {
            if exprs::count_nodes(&node.plan) <= COSTED_OPERATORS_MAX {
                plan_cost(&node.plan, None)
            } else {
                node.rows
            }
        };
        Search {
            costs: graph.nodes.iter().map(cost).collect(),
            equated: nodes_joined_by(graph, graph.classes.iter().map(|class| class.mask), is_equality),
            spatially_joined: nodes_joined_by(
                graph,
                std::iter::empty(),
                rutile_expr::func::spatial::has_call,
            ),
            adjacent: (0..graph.nodes.len()).map(|index| graph.neighbors(1 << index)).collect(),
            conditions: conditions.collect(),
            dependent: dependent.collect(),
            inner_rows: HashMap::new(),
            rows: HashMap::new(),
            lookups: HashMap::new(),
            probes: HashMap::new(),
            reverse_lookups: HashMap::new(),
            graph,
            loops,
            estimates,
            classes,
            frequencies,
            members,
        }
    }

    /// Returns join trees by their sets of nodes. The tree of all nodes is the cheapest plan for `demand`.
    /// The map also holds its subtrees, and trees that it does not use.
    fn run(mut self, demand: Option<&Demand>) -> HashMap<Mask, JoinTree> {
        let count = self.graph.nodes.len();
        let all_nodes = all_nodes(self.graph);
        let mut trees = if count <= EXACT_MAX { self.exact(all_nodes) } else { self.greedy() };
        let is_start = |node: &JoinNode| node.kind == JoinKind::Inner && is_assumed_selective(&node.plan);
        if let Some(driver) = self.graph.nodes.iter().position(is_start)
            && let Some(steps) = self.pipeline(driver, self.costs[driver], 1.0)
        {
            trees.extend(steps);
            return trees;
        }
        let Some(demand) = demand else { return trees };
        let Some(best) = trees.get(&all_nodes) else { return trees };
        let mut best_cost = best.cost + if demand.order.is_empty() { 0.0 } else { best.rows * SORT_COST };
        let graph = self.graph;
        let rows = best.rows;
        let as_driver = |(index, (node, full_cost)): (usize, (&JoinNode, f64))| {
            let read = rows_read_for(demand.rows, node.rows, rows);
            if node.kind != JoinKind::Inner || read >= node.rows {
                return None;
            }
            let driver_demand = Demand { order: demand.order.clone(), rows: read };
            let (cost, method) = match streamed_cost(&node.plan, &driver_demand) {
                Some(cost) => (cost, Method::Any),
                None if !demand.order.is_empty() && is_ordered_by(&demand.order, node.plan.schema()) => {
                    let sort_cost = node.rows * node.rows.log2() * COMPARISON_COST;
                    (full_cost + sort_cost, Method::Sort)
                }
                None => return None,
            };
            let fraction_read = read / node.rows;
            Some((index, JoinTree::leaf(node.rows, cost, method), fraction_read))
        };
        let drivers = graph.nodes.iter().zip(self.costs.clone()).enumerate().filter_map(as_driver);
        let mut best_steps = Vec::new();
        for (driver, first, fraction) in drivers.take(1 + PIPELINE_PAIRS_MAX / count.pow(2)) {
            if let Some(mut steps) = self.pipeline(driver, first.cost, fraction)
                && let Some(cost) = steps.last().map(|(_, tree)| tree.cost).filter(|cost| *cost < best_cost)
            {
                steps.push((1 << driver, first));
                best_cost = cost;
                best_steps = steps;
            }
        }
        trees.extend(best_steps);
        trees
    }

    /// Joins the other nodes to a `fraction` of the rows of `driver`, which are read at this `cost`. Each
    /// step adds the node that leaves the fewest rows. Returns `None` if a node cannot be read by a nested
    /// loop.
    fn pipeline(&mut self, driver: usize, mut cost: f64, fraction: f64) -> Option<Vec<(Mask, JoinTree)>> {
        let graph = self.graph;
        let all_nodes = all_nodes(self.graph);
        let mut joined: Mask = 1 << driver;
        let mut rows: f64 = graph.nodes[driver].rows;
        let mut steps = Vec::new();
        while joined != all_nodes {
            let outer_rows = (rows * fraction).max(1.0);
            let mut best: Option<JoinTree> = None;
            for index in node_indexes(all_nodes & !joined) {
                let node: &JoinNode = &graph.nodes[index];
                let added: Mask = 1 << index;
                if node.requires & !joined != 0 || self.adjacent[index] & joined == 0 {
                    continue;
                }
                let lookup = self.lookup_cost(joined, added).filter(|_| node.kind != JoinKind::NullAwareAnti);
                let (each, method) = match (lookup, self.apply_cost(joined, added)) {
                    (Some(lookup), apply) if apply.is_none_or(|apply| lookup <= apply) => {
                        (lookup, Method::Lookup)
                    }
                    (_, Some(apply)) => (apply, Method::Apply),
                    _ => continue,
                };
                let rows = self.estimate_rows(joined | added);
                let cost = cost + outer_rows * each;
                let worst = WorstCase { rows: self.matches_max(joined, added), joined_rows: 0.0 };
                let rank = (rows, worst.rows, cost);
                if best.as_ref().is_none_or(|best| rank < (best.rows, best.worst.rows, best.cost)) {
                    best = Some(JoinTree { rows, cost, worst, sides: Some((joined, added)), method });
                }
            }
            let tree = best?;
            let (_, added) = tree.sides?;
            joined |= added;
            rows = tree.rows;
            cost = tree.cost;
            steps.push((joined, tree));
        }
        Some(steps)
    }

    fn single(&self, index: usize) -> (NodeSet, JoinTree) {
        let JoinNode { rows, requires, .. } = self.graph.nodes[index];
        let set = NodeSet { mask: 1 << index, neighbors: self.adjacent[index], requires };
        (set, JoinTree::leaf(rows, self.costs[index], Method::Any))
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
                    let left = sets[part as usize];
                    let right = sets[(mask & !part) as usize];
                    if left.mask & lowest.mask != 0
                        && (products || left.neighbors & right.mask != 0)
                        && let Some(sides) = left.join_sides(right)
                        && let Some(l) = &trees[sides.0 as usize]
                        && let Some(r) = &trees[sides.1 as usize]
                    {
                        let tree = self.join(sides, (l, r), rows);
                        if trees[mask as usize].as_ref().is_none_or(|best| tree.is_better_than(best)) {
                            trees[mask as usize] = Some(tree);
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
            let tree = self.join(sides, (&trees[&sides.0], &trees[&sides.1]), rows);
            trees.insert(sides.0 | sides.1, tree);
            let (joined, rest): (Vec<NodeSet>, Vec<NodeSet>) =
                roots.into_iter().partition(|root| root.mask == sides.0 || root.mask == sides.1);
            roots = rest;
            roots.push(joined.into_iter().fold(NodeSet::default(), NodeSet::union_with));
        }
        trees
    }

    /// Joins two trees into `rows` rows by the cheapest method: a hash join that builds on the smaller side,
    /// an index join or an Apply.
    fn join(&mut self, (l, r): (Mask, Mask), (left, right): (&JoinTree, &JoinTree), rows: f64) -> JoinTree {
        let small = left.rows.min(right.rows);
        let large = left.rows.max(right.rows);
        let is_hashed = node_indexes(l).any(|index| self.equated[index] & r != 0);
        let pairs = if is_hashed {
            0.0
        } else if node_indexes(l).any(|index| self.spatially_joined[index] & r != 0) {
            small * large * SPATIAL_PAIR_COST
        } else {
            small * large * PAIR_COST
        };
        let mut cost = left.cost + right.cost + HASH_JOIN_COST + small * BUILD_COST + large + pairs;
        let kind = self.graph.nodes[r.trailing_zeros() as usize].kind;
        if kind == JoinKind::Semi
            && right.rows <= LOOKUP_ROWS_MAX
            && let Some(each) = self.reverse_lookup_cost(l, r)
        {
            cost = cost.min(right.cost + HASH_JOIN_COST + right.rows * (BUILD_COST + each));
        }
        let both = [(l, r, left), (r, l, right)];
        let directions = &both[..if kind == JoinKind::Inner { 2 } else { 1 }];
        for &(from, into, outer) in directions {
            if let Some(each) = self.lookup_cost(from, into).filter(|_| kind != JoinKind::NullAwareAnti) {
                cost = cost.min(outer.cost + outer.rows * each);
            }
        }
        let mut sides = (l, r);
        let mut method = Method::Any;
        for &(from, into, outer) in directions {
            if outer.cost + outer.rows * APPLY_START_COST < cost
                && let Some(each) = self.apply_cost(from, into)
                && outer.cost + outer.rows * each < cost
            {
                cost = outer.cost + outer.rows * each;
                sides = (from, into);
                method = Method::Apply;
            }
        }
        let worst_rows = directions.iter().map(|&(from, into, outer)| {
            let inner_rows = if into == r { right.worst.rows } else { left.worst.rows };
            outer.worst.rows * if into.is_power_of_two() { self.matches_max(from, into) } else { inner_rows }
        });
        let joined_rows =
            |tree: &JoinTree| tree.sides.map_or(0.0, |_| tree.worst.joined_rows + tree.worst.rows);
        let worst = WorstCase {
            rows: worst_rows.fold(f64::MAX, f64::min).max(rows),
            joined_rows: joined_rows(left) + joined_rows(right),
        };
        JoinTree { rows, cost: cost + rows, worst, sides: Some(sides), method }
    }

    /// Returns the number of rows into which the single node `into` multiplies a row of `from` at most.
    fn matches_max(&self, from: Mask, into: Mask) -> f64 {
        let index = into.trailing_zeros() as usize;
        let node = &self.graph.nodes[index];
        if node.kind != JoinKind::Inner {
            return self
                .dependent
                .iter()
                .find(|(mask, _)| *mask == into)
                .map_or(1.0, |(_, factor)| factor.max(1.0));
        }
        let shared = self.frequencies[index].iter().filter(|(class, _)| class & from != 0);
        shared.map(|(_, rows)| *rows).fold(node.rows, f64::min)
    }

    /// Returns what the node `into` is joined on with the nodes in `from`, or `None` if it is not a single
    /// node.
    fn joined_on(&self, from: Mask, into: Mask) -> Option<JoinedOn> {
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
        Some((index, classes.chain(between.map(|(number, _)| self.members.len() + number)).collect()))
    }

    /// Returns the conditions for joining the node `index` to the nodes in `from`.
    fn join_conditions(&self, from: Mask, index: usize) -> Vec<Expr> {
        match self.graph.nodes[index].kind {
            JoinKind::Inner => self.graph.conditions_between(from & self.adjacent[index], 1 << index, false),
            _ => self.graph.nodes[index].on.clone(),
        }
    }

    /// Returns the cost of looking up one row of `from` in the single node `into`, if that is possible.
    fn lookup_cost(&mut self, from: Mask, into: Mask) -> Option<f64> {
        let key = self.joined_on(from, into)?;
        if let Some(cached) = self.lookups.get(&key) {
            return *cached;
        }
        let lookup = find_lookup(&self.graph.nodes[key.0].plan, &self.join_conditions(from, key.0));
        *self.lookups.entry(key).or_insert(lookup.map(|lookup| lookup.cost))
    }

    /// Returns the cost of looking up one row of the subquery of a semi join in its `left` side. A hash join
    /// does that if the subquery has few rows.
    fn reverse_lookup_cost(&mut self, left: Mask, subquery: Mask) -> Option<f64> {
        if !left.is_power_of_two() {
            return None;
        }
        let nodes = &self.graph.nodes;
        let key = (left.trailing_zeros() as usize, subquery.trailing_zeros() as usize);
        let cost = || find_lookup(&nodes[key.0].plan, &nodes[key.1].on).map(|lookup| lookup.cost);
        *self.reverse_lookups.entry(key).or_insert_with(cost)
    }

    /// Returns the cost of probing the single node `into` for one row of `from`, if an Apply is a candidate.
    fn apply_cost(&mut self, from: Mask, into: Mask) -> Option<f64> {
        let key = self.joined_on(from, into)?;
        if let Some(cached) = self.probes.get(&key) {
            return *cached;
        }
        let probe = self.estimate_probe(key.0, &self.join_conditions(from, key.0));
        *self.probes.entry(key).or_insert(probe)
    }

    /// Returns the cost of one run of a node's probe. Returns `None` if the conditions do not narrow what the
    /// probe reads, or if an index join reads as little.
    fn estimate_probe(&self, index: usize, conditions: &[Expr]) -> Option<f64> {
        let loops = self.loops?;
        let JoinNode { plan, kind, .. } = &self.graph.nodes[index];
        if exprs::count_nodes(plan) > COSTED_OPERATORS_MAX || index_join::hinted_method(plan).is_some() {
            return None;
        }
        let lookup = find_lookup(plan, conditions).filter(|_| *kind != JoinKind::NullAwareAnti);
        if lookup
            .as_ref()
            .is_some_and(|lookup| !needs_first_match(*kind) || lookup.rows < FIRST_MATCH_ROWS_MIN)
        {
            return None;
        }
        let probe = loops.probe(*kind, plan, conditions)?.plan;
        if lookup.is_none() && plan_cost(&probe, None) >= self.costs[index] {
            return None;
        }
        let demand = needs_first_match(*kind).then_some(Demand::ANY_ROW);
        Some(run_cost(&probe, demand.as_ref()))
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

/// Returns whether a plan has the table at which a rival plan must start.
fn is_assumed_selective(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Scan(scan) => matches!(scan.assumed, AssumedFilters::Selective { .. }),
        _ => children(plan).into_iter().any(is_assumed_selective),
    }
}

/// Finds the best way to look up rows in `inner` by the other columns in `conditions`.
fn find_lookup(inner: &LogicalPlan, conditions: &[Expr]) -> Option<LookupPath> {
    index_join::find_lookup(&Schema::new(outer_columns(inner, conditions)), inner, conditions)
}

/// Returns, for each node, the nodes with which it shares one of `classes`, or a condition that satisfies
/// `test`.
fn nodes_joined_by(
    graph: &JoinGraph,
    classes: impl Iterator<Item = Mask>,
    test: fn(&Expr) -> bool,
) -> Vec<Mask> {
    let conditions = graph.conditions.iter().filter(|(condition, _)| test(condition)).map(|(_, mask)| *mask);
    let dependent = graph.nodes.iter().enumerate().filter(|(_, node)| node.on.iter().any(test));
    let dependent = dependent.map(|(index, node)| node.requires | 1 << index);
    let mut joined = vec![0; graph.nodes.len()];
    for mask in classes.chain(conditions).chain(dependent) {
        node_indexes(mask).for_each(|index| joined[index] |= mask);
    }
    joined
}

fn is_equality(condition: &Expr) -> bool {
    matches!(condition.function_name(), Some("=" | "<=>"))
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
    loops: &mut NestedLoops<'_>,
) -> LogicalPlan {
    let Some(&JoinTree { sides: Some((left_mask, right_mask)), method, .. }) = trees.get(&mask) else {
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
    let left = build(left_mask, graph, trees, nodes, loops);
    let right = build(right_mask, graph, trees, nodes, loops);
    let conditions = graph.conditions_between(left_mask, right_mask, dependent.is_some());
    let (mut join, above) = join(left, right, dependent, conditions);
    if method == Method::Apply
        && let Some(Probe { plan, bindings }) = loops.begin_apply(&join)
    {
        let plan = visit_probe(plan, loops);
        return with_filter(loops.finish_apply(join, Probe { plan, bindings }), above);
    }
    if method == Method::Lookup {
        join.looks_up = true;
        join.straight = true;
    }
    with_filter(LogicalPlan::Join(join), above)
}

/// Builds a join. Also returns the conditions on its result.
fn join(
    left: LogicalPlan,
    right: LogicalPlan,
    dependent: Option<(JoinKind, Vec<Expr>)>,
    conditions: Vec<Expr>,
) -> (LogicalJoin, Vec<Expr>) {
    let (kind, filter, above) = match dependent {
        None => (JoinKind::Inner, conditions, Vec::new()),
        Some((kind, on)) => (kind, on, conditions),
    };
    let schema = left.schema().clone();
    let mut join = LogicalJoin {
        kind,
        left: Box::new(left),
        right: Box::new(right),
        filter,
        schema,
        straight: false,
        looks_up: false,
    };
    join.schema = join_schema(&join);
    (join, above)
}

/// Joins the nodes in written order. This is the fallback for sets for which the search found no tree.
fn join_in_written_order(
    mask: Mask,
    first: JoinNode,
    graph: &JoinGraph,
    nodes: &mut [Option<JoinNode>],
) -> LogicalPlan {
    let mut joined: Mask = mask.isolate_lowest_one();
    let mut plan = first.plan;
    for index in node_indexes(mask & !joined) {
        let Some(node) = nodes[index].take() else { continue };
        let dependent = (node.requires != 0).then_some((node.kind, node.on));
        let conditions = graph.conditions_between(joined, 1 << index, dependent.is_some());
        let (join, above) = join(plan, node.plan, dependent, conditions);
        plan = with_filter(LogicalPlan::Join(join), above);
        joined |= 1 << index;
    }
    plan
}
