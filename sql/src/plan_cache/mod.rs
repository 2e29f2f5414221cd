//! Cached plans and the conditions under which they stay valid, the server-wide non-prepared plan cache, and
//! plan baselines.

pub mod baseline;

use std::sync::Arc;

use quick_cache::sync::Cache;

use rutile_executor::operator::scan::point_read::PointRead;
use rutile_monitor::statements::Summary;
use rutile_parser::ast::Statement;
use rutile_planner::context::PlanSettings;
use rutile_planner::context::StatementContext;
use rutile_planner::plan::Plan;

/// The conditions under which a plan was built. The plan can be reused only under the same conditions.
#[derive(Debug, Clone, PartialEq)]
pub struct PlanKey {
    /// The schema's version.
    pub schema_version: i64,
    /// The generation of the statistics.
    pub statistics: u64,
    /// The current database.
    pub database: Option<String>,
    /// Session variables that affect planning.
    pub settings: Arc<PlanSettings>,
    /// True if a transaction is open, which determines where locks are taken.
    pub in_transaction: bool,
}

impl PlanKey {
    /// Returns the key for a plan built in `ctx`.
    pub fn new(ctx: &StatementContext, in_transaction: bool) -> PlanKey {
        PlanKey {
            schema_version: ctx.schema.version(),
            statistics: ctx.statistics.generation(),
            database: ctx.database.clone(),
            settings: Arc::clone(&ctx.settings.plan),
            in_transaction,
        }
    }

    /// Returns whether a plan built under this key is valid for this execution.
    pub fn matches(&self, ctx: &StatementContext, in_transaction: bool) -> bool {
        let versions = (ctx.schema.version(), ctx.statistics.generation());
        self.matches_parts(versions, ctx.database.as_deref(), &ctx.settings.plan, in_transaction)
    }

    /// Like `matches`, for an execution that has no context. Takes the schema version and statistics
    /// generation directly.
    pub fn matches_parts(
        &self,
        (schema_version, statistics): (i64, u64),
        database: Option<&str>,
        settings: &Arc<PlanSettings>,
        in_transaction: bool,
    ) -> bool {
        self.schema_version == schema_version
            && self.statistics == statistics
            && self.in_transaction == in_transaction
            // The settings pointer stays the same until the session sets a variable.
            && (Arc::ptr_eq(&self.settings, settings) || self.settings == *settings)
            && self.database.as_deref() == database
    }
}

/// A plan cached for later executions.
pub struct CachedPlan {
    /// Conditions under which the plan was built.
    pub key: PlanKey,
    pub plan: Arc<Plan>,
    /// Point-get fast path, if the plan has one.
    pub point: Option<Arc<PointRead>>,
}

impl CachedPlan {
    /// Creates a cache entry for a plan that was just built in `ctx`.
    pub fn new(plan: &Arc<Plan>, ctx: &StatementContext, in_transaction: bool) -> CachedPlan {
        let point = PointRead::from_plan(plan).map(Arc::new);
        CachedPlan { key: PlanKey::new(ctx, in_transaction), plan: Arc::clone(plan), point }
    }
}

/// Maximum number of cache entries.
const ENTRIES_MAX: usize = 2000;

/// The non-prepared plan cache of one server.
pub struct NonPreparedPlanCache {
    pub(crate) cache: Cache<Vec<u8>, Arc<PlanCacheEntry>>,
}

impl Default for NonPreparedPlanCache {
    fn default() -> NonPreparedPlanCache {
        NonPreparedPlanCache { cache: Cache::new(ENTRIES_MAX) }
    }
}

/// The cache entry for one normalized SQL text.
pub enum PlanCacheEntry {
    /// The text has been seen once.
    Seen,
    /// The plan depends on the literals, or the statement has no plan. It is not tried again until the schema
    /// or statistics change.
    Uncacheable {
        schema_version: i64,
        statistics: u64,
    },
    Ready(ParameterizedPlan),
}

/// A parameterized statement and its cached plan.
pub struct ParameterizedPlan {
    pub statement: Arc<Statement>,
    pub cached: CachedPlan,
    /// Statement summary that accumulates the executions.
    pub summary: Arc<Summary>,
}
