//! Non-prepared plan cache. A statement that is sent repeatedly as text with different literals is parsed and
//! planned once.
//!
//! The literals are replaced with parameters (`normalize::parameterize`), and the remaining text is the key
//! of a server-wide cache. The second time a key is seen, the statement is planned with parameters. The plan
//! is cached only if no parameter value could lead to a better one, which holds for point gets and handle
//! ranges. All other statements are planned with their literals every time.

use std::sync::Arc;

use bytes::Bytes;
use rutile_client::TxnMode;
use rutile_expr::Expr;
use rutile_expr::types::{Datum, MysqlType};
use tokio_util::sync::CancellationToken;

use crate::plan_cache::CachedPlan;
use crate::plan_cache::ParameterizedPlan;
use crate::plan_cache::PlanCacheEntry;
use crate::session::{Session, StatementRequest};
use rutile_monitor::statements::Summary;
use rutile_parser::ast::Statement;
use rutile_parser::parse_one;
use rutile_parser::text::normalize;
use rutile_parser::text::normalize::ParameterizedSql;
use rutile_planner::context::StatementTxn;
use rutile_planner::plan::{InsertSource, PhysicalNode, PhysicalPlan, Plan, PlanBody};

/// A cache hit: the entry and the literals extracted from the text. The text need not be parsed.
pub struct PlanCacheHit {
    plan: Arc<PlanCacheEntry>,
    pub params: Vec<Datum>,
}

impl PlanCacheHit {
    fn ready(&self) -> Option<&ParameterizedPlan> {
        match &*self.plan {
            PlanCacheEntry::Ready(ready) => Some(ready),
            PlanCacheEntry::Seen | PlanCacheEntry::Uncacheable { .. } => None,
        }
    }

    /// Returns the parameterized statement.
    pub fn statement(&self) -> Option<Arc<Statement>> {
        self.ready().map(|ready| Arc::clone(&ready.statement))
    }

    /// Returns the cached plan.
    pub fn cached(&self) -> Option<&CachedPlan> {
        self.ready().map(|ready| &ready.cached)
    }

    /// Returns the statement summary that accumulates the executions.
    pub fn summary(&self) -> Option<&Arc<Summary>> {
        self.ready().map(|ready| &ready.summary)
    }

    /// Converts the hit into the request that executes the statement.
    pub fn into_request(self, text: Bytes) -> StatementRequest {
        StatementRequest {
            text,
            params: self.params,
            cache_entry: Some(self.plan),
            ..StatementRequest::default()
        }
    }
}

impl Session {
    /// Looks up SQL text in the non-prepared plan cache. Returns a hit if it can run without being parsed.
    pub fn lookup_plan_cache(&mut self, text: &[u8]) -> Option<PlanCacheHit> {
        let settings = self.settings();
        let is_utf8 = settings.client_charset.is_utf8();
        if !settings.non_prepared_plan_cache || !is_utf8 {
            return None;
        }
        let normalized = normalize::parameterize(text, settings.parse)?;
        // The cache is shared, but temporary tables and session bindings are private to this session.
        if !self.frame.temporary.is_empty() || !self.frame.state.bindings.read().entries.is_empty() {
            return None;
        }
        let key = self.plan_cache_key(&normalized);
        let plan_cache = Arc::clone(&self.instance.plan_cache);
        let schema_version = self.frame.schema(&self.txn).version();
        let statistics = self.instance.statistics.generation();
        let plan = match plan_cache.cache.get(key.as_slice()) {
            None => {
                plan_cache.cache.insert(key, Arc::new(PlanCacheEntry::Seen));
                return None;
            }
            Some(plan) => plan,
        };
        let is_valid = match &*plan {
            PlanCacheEntry::Seen => false,
            PlanCacheEntry::Uncacheable { schema_version: schema, statistics: generation } => {
                if *schema == schema_version && *generation == statistics {
                    return None;
                }
                false
            }
            PlanCacheEntry::Ready(ready) => {
                let (database, in_transaction) = (self.frame.database.as_deref(), self.txn.open.is_some());
                ready.cached.key.matches_parts(
                    (schema_version, statistics),
                    database,
                    &settings.plan,
                    in_transaction,
                )
            }
        };
        if is_valid {
            return Some(PlanCacheHit { plan, params: normalized.values });
        }
        let entry = match self.plan_parameterized(&normalized) {
            Some(ready) => PlanCacheEntry::Ready(ready),
            None => PlanCacheEntry::Uncacheable { schema_version, statistics },
        };
        let is_ready = matches!(entry, PlanCacheEntry::Ready(_));
        let plan = Arc::new(entry);
        plan_cache.cache.insert(key, Arc::clone(&plan));
        is_ready.then_some(PlanCacheHit { plan, params: normalized.values })
    }

    /// Builds the cache key from the normalized text, the parameter types and the session state that affects
    /// the plan.
    fn plan_cache_key(&self, normalized: &ParameterizedSql) -> Vec<u8> {
        let settings = self.settings();
        let mut key = normalized.text.clone();
        key.push(0);
        for value in &normalized.values {
            match value {
                Datum::Decimal(value) => key.extend([b'.', value.precision() as u8, value.scale()]),
                value => key.push(u8::from(matches!(value, Datum::Int(_)))),
            }
        }
        key.push(2 + u8::from(self.txn.open.is_some()));
        key.extend_from_slice(&settings.connection_collation.id().to_le_bytes());
        let parse = settings.parse;
        key.extend(
            [parse.ansi_quotes, parse.no_backslash_escapes, parse.pipes_as_concat, parse.high_not_precedence]
                .map(u8::from),
        );
        key.push(u8::from(parse.ignore_space));
        key.extend_from_slice(self.frame.database.as_deref().unwrap_or_default().as_bytes());
        key
    }

    /// Parses and plans the parameterized text. Returns `None` if the plan cannot be cached, for example
    /// because it depends on the literals.
    fn plan_parameterized(&mut self, normalized: &ParameterizedSql) -> Option<ParameterizedPlan> {
        let parsed = parse_one(&normalized.text, self.settings().parse).ok()?;
        let is_plannable = matches!(
            parsed.statement,
            Statement::Query(_) | Statement::Insert(_) | Statement::Update(_) | Statement::Delete(_)
        );
        let into = matches!(&parsed.statement, Statement::Query(query) if query.into.is_some());
        let is_plain = parsed.warnings.is_empty() && parsed.set_vars.is_empty();
        if !is_plannable || into || !is_plain || parsed.params != normalized.values.len() {
            return None;
        }
        let txn = StatementTxn::autocommit(self.frame.client.clone(), TxnMode::Optimistic, true);
        let text = Bytes::copy_from_slice(&normalized.text);
        let request =
            StatementRequest { text, params: normalized.values.clone(), ..StatementRequest::default() };
        let ctx = self.frame.context(&self.txn, txn, &request, false, CancellationToken::new());
        let plan = Arc::new(crate::runner::planning::plan(&parsed.statement, parsed.params, &ctx).ok()?);
        if !plan.cacheable || !is_generic_plan(&plan) {
            return None;
        }
        let cached = CachedPlan::new(&plan, &ctx, self.txn.open.is_some());
        let statements = &self.instance.statements;
        let summary =
            statements.summary(&normalized.text, self.settings().parse, self.frame.database.as_deref());
        Some(ParameterizedPlan { statement: Arc::new(parsed.statement), cached, summary })
    }
}

/// Returns whether the plan is the best one for all parameter values.
fn is_generic_plan(plan: &Plan) -> bool {
    plan.subqueries.is_empty()
        && match &plan.body {
            PlanBody::Query(query) => reads_by_handle(query),
            PlanBody::Insert(insert) => matches!(insert.source, InsertSource::Values(_)),
            PlanBody::Update(update) => update.targets.len() == 1 && reads_by_handle(&update.reader),
            PlanBody::Delete(delete) => delete.targets.len() == 1 && reads_by_handle(&delete.reader),
            PlanBody::Explain(_) => false,
        }
}

/// Returns whether all rows come from point gets or a handle range, and the predicates behave the same with
/// parameters as with literals.
fn reads_by_handle(plan: &PhysicalPlan) -> bool {
    match &plan.node {
        PhysicalNode::PointGet(get) => get.filter.iter().all(has_matching_param_types),
        PhysicalNode::BatchPointGet(get) => get.filter.iter().all(has_matching_param_types),
        PhysicalNode::TableReader(reader) => !reader.conditions.is_full() && reader.filter.is_empty(),
        PhysicalNode::Filter { input, predicates } => {
            predicates.iter().all(has_matching_param_types) && reads_by_handle(input)
        }
        PhysicalNode::Project { input, .. }
        | PhysicalNode::Sort { input, .. }
        | PhysicalNode::Limit { input, .. } => reads_by_handle(input),
        PhysicalNode::Aggregate(aggregate) => reads_by_handle(&aggregate.input),
        _ => false,
    }
}

/// Returns whether every parameter is used only with values of its own type family. A literal of another
/// family is converted or rejected at planning time (`day = 'x'`), which a parameter would skip.
fn has_matching_param_types(predicate: &Expr) -> bool {
    let mut all_match = true;
    predicate.visit(&mut |expr| {
        let args = expr.args();
        if let Some(param) = args.iter().find(|arg| matches!(arg, Expr::Param { .. })) {
            let family = param.field_type().family();
            let is_same_family =
                |arg: &Expr| arg.field_type().family() == family && arg.field_type().tp != MysqlType::Year;
            all_match &= args.len() > 1 && args.iter().all(is_same_family);
        }
        all_match
    });
    all_match
}
