//! Common table expressions: the names that WITH clauses bring into scope, and the plans of those that are
//! read.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use rutile_error::{Error, Result};
use rutile_parser::ast;

use super::recursion::{RecursionState, bind_recursive, bind_self_reference};
use crate::binder::mode::ScanPurpose;
use crate::binder::resolved_names::NameRecorder;
use crate::binder::scope::ScopeChain;
use crate::binder::{Binder, is_mergeable};
use crate::context::BindContext;
use crate::plan::exprs::{free_columns, height};
use crate::plan::logical::{CteRows, LogicalCte, LogicalCteRead, LogicalPlan};

/// A common table expression in scope.
pub(in crate::binder) struct CteScope {
    pub name: String,
    pub columns: Vec<String>,
    pub(super) query: Rc<ast::Query>,
    /// The scopes of the queries that enclose the defining query.
    outer: Option<Rc<ScopeChain>>,
    /// Number of preceding CTEs that are visible in this one.
    pub(super) visible: usize,
    /// Index in `Ctes::plans`, set by the first reference.
    bound: Cell<Option<usize>>,
    /// State for resolving self-references; `None` without RECURSIVE.
    pub(super) recursion: Option<RefCell<RecursionState>>,
}

/// The common table expressions of one statement.
#[derive(Default)]
pub(in crate::binder) struct Ctes {
    /// The CTEs in scope, outermost first.
    in_scope: Vec<Rc<CteScope>>,
    /// The plans of the CTEs that have been referenced so far. A CTE's number is its index here.
    plans: Vec<LogicalCte>,
    /// The height of each of the `plans`.
    heights: Vec<usize>,
    /// Number of recursive CTEs bound so far.
    recursive_count: usize,
}

impl Ctes {
    pub fn count_in_scope(&self) -> usize {
        self.in_scope.len()
    }

    /// Ends the scope of all but the first `count` CTEs.
    pub fn leave_scope(&mut self, count: usize) {
        self.in_scope.truncate(count);
    }

    /// Takes all but the first `count` CTEs out of scope, until they are passed to [`Ctes::unhide`].
    pub fn hide_after(&mut self, count: usize) -> Vec<Rc<CteScope>> {
        self.in_scope.split_off(count)
    }

    /// Undoes [`Ctes::hide_after`].
    pub fn unhide(&mut self, count: usize, hidden: Vec<Rc<CteScope>>) {
        self.in_scope.truncate(count);
        self.in_scope.extend(hidden);
    }

    pub fn plan(&self, number: usize) -> &LogicalPlan {
        &self.plans[number].plan
    }

    /// Returns the height of a plan, including the CTEs that it reads.
    pub fn height_of(&self, plan: &LogicalPlan) -> usize {
        height(plan, &self.heights)
    }

    /// Returns the number for another recursive CTE. The first number is 1.
    pub fn new_recursion_number(&mut self) -> usize {
        self.recursive_count += 1;
        self.recursive_count
    }

    /// Adds the plan of a CTE, and returns its number.
    fn add_plan(&mut self, name: &str, plan: LogicalPlan) -> usize {
        self.heights.push(self.height_of(&plan));
        self.plans.push(LogicalCte { name: name.to_owned(), plan, is_speculative: false });
        self.plans.len() - 1
    }

    /// Like [`Ctes::read_as_cte`], for a plan whose errors only its first reader gets.
    pub fn read_as_speculative_cte(&mut self, name: &str, plan: LogicalPlan) -> LogicalPlan {
        let number = self.plans.len();
        let read = self.read_as_cte(name, plan);
        self.plans[number].is_speculative = true;
        read
    }

    pub fn finish(self) -> Vec<LogicalCte> {
        self.plans
    }

    /// Brings the CTEs of a WITH clause into scope. Their queries are bound when they are first referenced.
    pub fn enter_scope(
        &mut self,
        ctx: BindContext<'_>,
        resolved_names: &mut NameRecorder,
        with: &ast::With,
        outer: Option<&Rc<ScopeChain>>,
    ) -> Result<()> {
        let first = self.in_scope.len();
        for cte in &with.ctes {
            if self.in_scope[first..].iter().any(|other| ctx.schema.name_case().equal(&other.name, &cte.name))
            {
                return Err(Error::NonUniqTable { table: cte.name.clone() });
            }
            let visible = self.in_scope.len();
            let query = Rc::new(cte.query.clone());
            if let Some(resolved) = resolved_names.get_mut() {
                resolved.record_copy(&cte.query, Rc::clone(&query));
            }
            self.in_scope.push(Rc::new(CteScope {
                name: cte.name.clone(),
                columns: cte.columns.clone(),
                query,
                outer: outer.cloned(),
                visible,
                bound: Cell::new(None),
                recursion: with.recursive.then(RefCell::default),
            }));
        }
        Ok(())
    }

    pub fn find(&self, ctx: BindContext<'_>, name: &str) -> Option<Rc<CteScope>> {
        self.in_scope.iter().rev().find(|cte| ctx.schema.name_case().equal(&cte.name, name)).cloned()
    }

    /// Turns an uncorrelated plan into a common table expression, and returns a read of it with the same
    /// columns.
    pub fn read_as_cte(&mut self, name: &str, plan: LogicalPlan) -> LogicalPlan {
        let read = LogicalPlan::CteRead(LogicalCteRead {
            source: CteRows::All(self.plans.len()),
            name: name.to_owned(),
            positions: (0..plan.schema().len()).collect(),
            schema: plan.schema().clone(),
            outer_columns: Vec::new(),
            rows: 1.0,
        });
        self.add_plan(name, plan);
        read
    }
}

/// Binds a reference to a common table expression. The first reference also binds the CTE's query.
pub(super) fn bind_cte_reference(binder: &mut Binder<'_>, cte: &CteScope) -> Result<LogicalCteRead> {
    let (number, schema) = match cte.bound.get() {
        Some(number) => {
            (number, binder.facts.copy_columns(&mut binder.ids, binder.ctes.plan(number).schema()))
        }
        None if cte.is_open() => {
            return bind_self_reference(&binder.nesting, &mut binder.ids, &mut binder.facts, cte);
        }
        None => {
            let plan = bind_cte_query(binder, cte)?;
            let schema = plan.schema().clone();
            let number = binder.ctes.add_plan(&cte.name, plan);
            cte.bound.set(Some(number));
            (number, schema)
        }
    };
    let outer_columns = free_columns(binder.ctes.plan(number));
    let positions = (0..schema.len()).collect();
    let source = CteRows::All(number);
    Ok(LogicalCteRead { source, name: cte.name.clone(), positions, schema, outer_columns, rows: 1.0 })
}

/// Binds a CTE's query, which sees only the preceding CTEs and, if it is recursive, itself.
fn bind_cte_query(binder: &mut Binder<'_>, cte: &CteScope) -> Result<LogicalPlan> {
    if let Some(resolved) = binder.resolved_names.get_mut() {
        resolved.record_use(&cte.query);
    }
    let visible = cte.visible + usize::from(cte.recursion.is_some());
    let hidden = binder.ctes.hide_after(visible);
    let plan = binder.with_mode(binder.mode.with_purpose(ScanPurpose::Read), |binder| match cte.recursion {
        Some(_) => bind_recursive(binder, cte, &cte.query, cte.outer.as_ref()),
        None => binder.bind_query(&cte.query, cte.outer.as_ref()),
    });
    binder.ctes.unhide(visible, hidden);
    let mut plan = plan?;
    if is_mergeable(&cte.query) {
        binder.routines.mark_merged_query(&binder.variables, &mut plan);
    }
    binder.facts.describe_derived(&plan, &cte.query);
    binder.recorder.pin_titles(&binder.views);
    Ok(plan)
}
