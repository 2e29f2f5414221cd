//! Cached plans and the conditions under which they stay valid; the server-wide non-prepared plan cache and plan baselines.

pub mod baseline;

use std::sync::Arc;

use quick_cache::sync::Cache;

use rutile_executor::operator::scan::point_read::PointRead;
use rutile_monitor::statements::Summary;
use rutile_parser::ast::Statement;
use rutile_planner::context::PlanSettings;
use rutile_planner::context::StatementContext;
use rutile_planner::plan::Plan;

/// What a plan was made under; it serves only executions under the same.
#[derive(Debug, Clone, PartialEq)]
pub struct PlanKey {
    /// The schema's version.
    pub schema_version: i64,
    /// The generation of the statistics.
    pub statistics: u64,
    /// The current database.
    pub database: Option<String>,
    /// What it takes from the session's variables.
    pub settings: Arc<PlanSettings>,
    /// Whether a transaction is open: it decides where locks are taken.
    pub in_transaction: bool,
}

impl PlanKey {
    /// What a plan made now is made under.
    pub fn of(ctx: &StatementContext, in_transaction: bool) -> PlanKey {
        PlanKey {
            schema_version: ctx.schema.version(),
            statistics: ctx.statistics.generation(),
            database: ctx.database.clone(),
            settings: Arc::clone(&ctx.settings.plan),
            in_transaction,
        }
    }

    /// Whether a plan made under this key serves this execution.
    pub fn holds(&self, ctx: &StatementContext, in_transaction: bool) -> bool {
        let versions = (ctx.schema.version(), ctx.statistics.generation());
        self.holds_under(versions, ctx.database.as_deref(), &ctx.settings.plan, in_transaction)
    }

    /// As [`PlanKey::holds`], for an execution that has no context: under this version of the schema and generation of the
    /// statistics.
    pub fn holds_under(
        &self,
        (schema_version, statistics): (i64, u64),
        database: Option<&str>,
        settings: &Arc<PlanSettings>,
        in_transaction: bool,
    ) -> bool {
        self.schema_version == schema_version
            && self.statistics == statistics
            && self.in_transaction == in_transaction
            // A session's settings are the same as long as it sets no variable.
            && (Arc::ptr_eq(&self.settings, settings) || self.settings == *settings)
            && self.database.as_deref() == database
    }
}

/// A plan kept for the next execution.
pub struct CachedPlan {
    /// What it was made under.
    pub key: PlanKey,
    /// The plan.
    pub plan: Arc<Plan>,
    /// Its short path, if it has one.
    pub point: Option<Arc<PointRead>>,
}

impl CachedPlan {
    /// Of a plan made now.
    pub fn new(plan: &Arc<Plan>, ctx: &StatementContext, in_transaction: bool) -> CachedPlan {
        let point = PointRead::of(plan).map(Arc::new);
        CachedPlan { key: PlanKey::of(ctx, in_transaction), plan: Arc::clone(plan), point }
    }
}

/// Texts remembered at most.
const TEXTS_MAX: usize = 2000;

/// The texts of one server.
pub struct TextPlans {
    pub(crate) cache: Cache<Vec<u8>, Arc<TextPlan>>,
}

impl Default for TextPlans {
    fn default() -> TextPlans {
        TextPlans { cache: Cache::new(TEXTS_MAX) }
    }
}

/// What is remembered of a text.
pub enum TextPlan {
    /// It came once.
    Seen,
    /// Its plan depends on its values, or it has none: not tried again under the same schema and statistics.
    Refused {
        schema_version: i64,
        statistics: u64,
    },
    Ready(ReadyPlan),
}

/// A statement with parameters in place of its values.
pub struct ReadyPlan {
    pub statement: Arc<Statement>,
    pub cached: CachedPlan,
    /// Where its executions are added up.
    pub summary: Arc<Summary>,
}
