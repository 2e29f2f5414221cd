//! Rival plans: what a query would best do if the estimates of its filters were wrong.
//!
//! Nested loops and scans recover from wrong estimates by themselves, but not from starting at the wrong table or
//! from sorting too many rows. The query is therefore also planned under other assumptions:
//!
//! | Assumption | The plan then |
//! |---|---|
//! | Only one table's filters are selective | Starts at that table, and looks up all others |
//! | No filter is selective | Starts at a key in the order of a top-N, and stops early |
//!
//! The executor lets these rivals compete with the chosen plan once that has exceeded its estimate. See "Plans
//! that recover" in `docs/internals/executor.md`.

use super::access_path;
use super::examined_rows::examined_rows;
use crate::plan::exprs::{any_expr, children, children_mut, varies};
use crate::plan::logical::{AssumedFilters, LogicalPlan, LogicalScan};
use crate::plan::physical::{PhysicalNode, PhysicalPlan, Rivals};

/// Maximum number of rivals.
const RIVALS_MAX: usize = 3;
/// Maximum number of tables in a query that has rivals. Each rival repeats the search for a join order.
const TABLES_MAX: usize = 8;
/// Number of rows up to which a scan is short enough to be tried for nothing.
const SCANNED_ROWS_MAX: f64 = 4096.0;
/// The rows that rivals may examine before the chosen plan has started, relative to its estimate.
const FIRST_TRY_FRACTION: f64 = 0.125;
/// Number of rows that are assumed to pass selective filters.
const FEW_ROWS: f64 = 4.0;

/// An assumption about the filters of a query.
#[derive(Debug, Clone)]
pub enum Assumption {
    /// Only the filters of one table are selective.
    Selective {
        /// See [`LogicalScan::reference`].
        reference: usize,
        alias: String,
        /// The estimated number of rows that the table's shortest access path reads.
        rows: f64,
    },
    NoneSelective,
}

/// The assumptions under which a query should also be planned.
pub struct Candidates {
    assumptions: Vec<Assumption>,
    has_statistics: bool,
}

impl Candidates {
    /// Finds the candidates of a query whose joins are about to be ordered. Returns `None` if it has none.
    pub fn of(plan: &LogicalPlan) -> Option<Candidates> {
        let mut survey = Survey::default();
        let is_eligible = survey.visit(plan)
            && (survey.scans.len() > 1 || survey.has_top_n)
            && survey.scans.len() <= TABLES_MAX
            && survey.scans.iter().any(|scan| !scan.filters.is_empty())
            && !survey.scans.iter().all(|scan| access_path::point_keys(scan).is_some())
            && !any_expr(plan, &|expr| varies(expr) || expr.is_row_wise());
        if !is_eligible {
            return None;
        }
        let mut starts: Vec<(f64, &LogicalScan)> = Vec::new();
        // A single table finds its shortest ranges by itself.
        for scan in survey.scans.iter().filter(|scan| !scan.filters.is_empty() && survey.scans.len() > 1) {
            let scanned = Some(scan.stats.rows).filter(|rows| *rows <= SCANNED_ROWS_MAX);
            starts.extend(access_path::shortest_ranges(scan).or(scanned).map(|rows| (rows, *scan)));
        }
        starts.sort_by(|a, b| a.0.total_cmp(&b.0));
        let selective = starts.into_iter().map(|(rows, scan)| Assumption::Selective {
            reference: scan.reference,
            alias: scan.alias.clone(),
            rows,
        });
        let assumptions: Vec<Assumption> =
            survey.has_top_n.then_some(Assumption::NoneSelective).into_iter().chain(selective).collect();
        let has_statistics = survey.scans.iter().all(|scan| !scan.stats.is_pseudo());
        (!assumptions.is_empty()).then_some(Candidates { assumptions, has_statistics })
    }

    /// Returns the rivals of the `chosen` plan. `plan_under` plans the query under an assumption.
    ///
    /// # Errors
    ///
    /// Returns the errors of `plan_under`.
    pub fn plan<E>(
        self,
        chosen: &PhysicalPlan,
        plan_under: &mut dyn FnMut(&Assumption) -> Result<PhysicalPlan, E>,
    ) -> Result<Option<Rivals>, E> {
        if chosen.reads_single_rows() {
            return Ok(None);
        }
        let expected = examined_rows(chosen, 1.0);
        // Without statistics, the estimate is no reason to let the chosen plan begin with a long scan.
        let begins_last = !self.has_statistics && expected > SCANNED_ROWS_MAX;
        let first_budget = match (self.has_statistics, begins_last) {
            (true, _) => access_path::unchecked_keys(expected) as u64,
            (false, false) => access_path::unchecked_keys(0.0) as u64,
            (false, true) => (expected * FIRST_TRY_FRACTION).min(SCANNED_ROWS_MAX) as u64,
        };
        if first_budget > Rivals::EXAMINED_ROWS_MAX {
            return Ok(None);
        }
        let mut outlines = vec![Outline::of(chosen)];
        let is_new = |assumption: &&Assumption| !outlines[0].follows(assumption);
        let assumptions: Vec<&Assumption> = self.assumptions.iter().filter(is_new).collect();
        let mut plans = Vec::new();
        for assumption in assumptions {
            let plan = PhysicalPlan { id: chosen.id, ..plan_under(assumption)? };
            let outline = Outline::of(&plan);
            let is_futile = matches!(assumption, Assumption::NoneSelective) && !outline.is_ordered;
            if !is_futile && !outlines.contains(&outline) {
                plans.push((outline.describe(), plan));
                outlines.push(outline);
            }
            if plans.len() == RIVALS_MAX {
                break;
            }
        }
        Ok((!plans.is_empty()).then_some(Rivals { first_budget, go_first: begins_last, plans }))
    }
}

impl Assumption {
    /// Changes the estimates of all scans in `plan`.
    pub fn apply(&self, plan: &mut LogicalPlan) {
        let LogicalPlan::Scan(scan) = plan else {
            return children_mut(plan).into_iter().for_each(|child| self.apply(child));
        };
        scan.assumed = match self {
            Assumption::Selective { reference, rows, .. } if *reference == scan.reference => {
                AssumedFilters::Selective { factor: (FEW_ROWS / rows).min(1.0) }
            }
            _ if access_path::point_keys(scan).is_some() => AssumedFilters::AsEstimated,
            _ => AssumedFilters::Unselective,
        };
    }
}

/// The parts of a query that decide on its rivals.
#[derive(Default)]
struct Survey<'p> {
    scans: Vec<&'p LogicalScan>,
    has_top_n: bool,
}

impl<'p> Survey<'p> {
    /// Returns false if `plan` must have no rivals.
    fn visit(&mut self, plan: &'p LogicalPlan) -> bool {
        let is_free = match plan {
            LogicalPlan::Scan(scan) => {
                self.scans.push(scan);
                !scan.is_virtual
                    && scan.search.is_none()
                    && scan.hints.is_empty()
                    && scan.join_method.is_none()
            }
            LogicalPlan::Join(join) => !join.straight,
            // Applications page through results with LIMIT and OFFSET alone, and need one plan for all pages.
            LogicalPlan::Limit { input, limit } => {
                let is_top_n = is_sorted(input);
                self.has_top_n |= is_top_n;
                is_top_n || input.schema().is_empty() || limit.count.is_none()
            }
            // A plan that waits for its turn must not be the one that computes shared rows.
            LogicalPlan::CteRead(_) | LogicalPlan::Recursion(_) => false,
            _ => true,
        };
        is_free && children(plan).into_iter().all(|child| self.visit(child))
    }
}

fn is_sorted(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Project { input, .. } => is_sorted(input),
        other => matches!(other, LogicalPlan::Sort { .. }),
    }
}

/// The features in which rivals differ.
#[derive(Default, PartialEq, Eq)]
struct Outline {
    /// The aliases of the tables, in the order in which they are read.
    tables: Vec<String>,
    /// Whether the plan relies on the order of a key.
    is_ordered: bool,
    /// Whether a join reads both of its sides by their own filters.
    reads_both_sides: bool,
}

impl Outline {
    fn of(plan: &PhysicalPlan) -> Outline {
        let mut outline = Outline::default();
        outline.add(plan);
        outline
    }

    fn add(&mut self, plan: &PhysicalPlan) {
        self.tables.extend(plan.access().map(|access| access.alias.clone()));
        let mut inputs = plan.inputs();
        match &plan.node {
            PhysicalNode::TableReader(reader) => self.is_ordered |= reader.keep_order,
            PhysicalNode::IndexReader(reader) => self.is_ordered |= reader.keep_order,
            PhysicalNode::IndexLookup(reader) => self.is_ordered |= reader.keep_order,
            PhysicalNode::LoopJoin(_) => self.reads_both_sides = true,
            PhysicalNode::HashJoin(join) => {
                self.reads_both_sides = true;
                inputs = <[_; 2]>::from(join.build_and_probe()).into();
            }
            _ => {}
        }
        inputs.into_iter().for_each(|input| self.add(input));
    }

    /// Returns whether the plan already does what `assumption` would make it do.
    fn follows(&self, assumption: &Assumption) -> bool {
        match assumption {
            Assumption::NoneSelective => self.is_ordered,
            Assumption::Selective { alias, .. } => {
                self.tables.first() == Some(alias) && !self.is_ordered && !self.reads_both_sides
            }
        }
    }

    fn describe(&self) -> String {
        format!(
            "reading {}{}",
            self.tables.join(" then "),
            if self.is_ordered { " in key order" } else { "" }
        )
    }
}
