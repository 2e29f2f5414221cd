//! Coprocessor plans: a scan followed by a pipeline of steps, executed by a store over its own rows. This is
//! the counterpart of TiKV's DAG request.
//!
//! - [`rutile_types::scan`]: decodes stored rows and index entries into arrays.
//! - `pipeline`: executes the steps. `aggregate`: one-phase and two-phase aggregation.
//! - `wire`: serialization of plans and results. `wire_expr`: serialization of expressions, types and values.
//!
//! A store evaluates expressions with the same code and context as the SQL layer: `sql_mode`, the time zone,
//! the statement time and the parameters are sent with the plan.

pub mod aggregate;
mod groups;
pub mod pipeline;
pub mod wire;
pub mod wire_expr;

use std::sync::Arc;

use rutile_expr::expr::{Expr, Volatility};
use rutile_types::scan::ScanSpec;

use crate::agg::AggregateCall;

/// A coprocessor plan: a scan and the steps applied to its rows.
#[derive(Debug, Clone)]
pub struct StorePlan {
    pub scan: Arc<ScanSpec>,
    /// Scan in descending key order.
    pub desc: bool,
    pub steps: Vec<StoreStep>,
}

/// One operator of a coprocessor plan. Column references are positions in the output of the previous step.
#[derive(Debug, Clone)]
pub enum StoreStep {
    /// Keeps the rows for which all conditions are true.
    Filter(Vec<Expr>),
    Project(Vec<Expr>),
    /// Partial aggregation. The output is the keys followed by the aggregate states (see [`aggregate`]).
    Aggregate {
        group: Vec<Expr>,
        calls: Vec<AggregateCall>,
        /// The input is ordered by the keys, so stream aggregation can be used.
        streaming: bool,
    },
    /// The first `limit` rows in sort order. Each key has a descending flag.
    TopN {
        keys: Vec<(Expr, bool)>,
        limit: usize,
    },
    Limit(usize),
    /// Bernoulli sampling: keeps each row with this probability.
    Sample(f64),
}

impl StoreStep {
    /// Returns true if the step buffers rows until its input ends.
    #[must_use]
    pub fn is_blocking(&self) -> bool {
        matches!(self, StoreStep::Aggregate { streaming: false, .. } | StoreStep::TopN { .. })
    }

    /// Returns all expressions that the step evaluates.
    #[must_use]
    pub fn exprs(&self) -> Vec<&Expr> {
        match self {
            StoreStep::Filter(exprs) | StoreStep::Project(exprs) => exprs.iter().collect(),
            StoreStep::Aggregate { group, calls, .. } => {
                group.iter().chain(calls.iter().flat_map(|call| &call.args)).collect()
            }
            StoreStep::TopN { keys, .. } => keys.iter().map(|(key, _)| key).collect(),
            StoreStep::Limit(_) | StoreStep::Sample(_) => Vec::new(),
        }
    }

    /// Returns the input columns that the step reads, or `None` if it passes all columns through.
    #[must_use]
    pub fn required_columns(&self) -> Option<Vec<usize>> {
        matches!(self, StoreStep::Project(_) | StoreStep::Aggregate { .. })
            .then(|| groups::referenced_columns(self.exprs()))
    }
}

impl StorePlan {
    /// Returns true if the plan always produces the same result for the same rows.
    #[must_use]
    pub fn is_deterministic(&self) -> bool {
        let mut deterministic = !self.steps.iter().any(|step| matches!(step, StoreStep::Sample(_)));
        for expr in self.steps.iter().flat_map(StoreStep::exprs) {
            expr.visit(&mut |part| {
                deterministic &=
                    !matches!(part, Expr::Call(call) if call.func.volatility != Volatility::Immutable);
                deterministic
            });
        }
        deterministic
    }
}

/// Functions that a store of release 0.5 lacks, and that the replication job uses during an upgrade.
const TYPED_JSON_FUNCTIONS: [&str; 2] = ["rutile_from_typed_json", "rutile_to_typed_json"];

/// Functions that belong to subqueries or read session state, which only the SQL server has.
const SESSION_FUNCTIONS: [&str; 17] = [
    "aes_decrypt",
    "aes_encrypt",
    "database",
    "user",
    "current_user",
    "current_role",
    "current_resource_group",
    "version",
    "connection_id",
    "found_rows",
    "last_insert_id",
    "row_count",
    "getvar",
    "match",
    "mysql_query_attribute_string",
    "st_buffer_strategy",
    "subquery",
];

/// Maximum depth of a pushed-down expression. Store threads have small stacks.
pub const DEPTH_MAX: usize = 100;

/// Returns true if the expression can be pushed down: it is not too deep, is not volatile and reads no
/// session state other than that sent with the plan.
#[must_use]
pub fn can_push_down(expr: &Expr) -> bool {
    let mut pushable = true;
    expr.visit(&mut |part| {
        if let Expr::Call(call) = part {
            let name = call.func.name;
            pushable &= call.func.volatility != Volatility::Volatile
                && !SESSION_FUNCTIONS.contains(&name)
                && !TYPED_JSON_FUNCTIONS.contains(&name);
        }
        pushable
    });
    pushable && expr.depth() <= DEPTH_MAX
}

/// Returns true if the partial phase of the aggregate can be pushed down.
#[must_use]
pub fn can_push_down_aggregate(call: &AggregateCall) -> bool {
    // DISTINCT must see all rows of a group. The states of GROUP_CONCAT, ST_Collect and the JSON aggregates
    // hold all values, so pushdown would save nothing.
    !call.distinct
        && !["group_concat", "json_arrayagg", "json_objectagg", "st_collect"]
            .iter()
            .any(|name| call.name.eq_ignore_ascii_case(name))
        && call.order_by.is_empty()
        && call.args.iter().all(can_push_down)
}
