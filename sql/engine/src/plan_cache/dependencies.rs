//! The dependencies of a cached plan: all inputs of planning except the statement's text and parameters.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use rutile_auth::AccountName;
use rutile_executor::context::StatementContext;
use rutile_parser::ParseOptions;
use rutile_parser::text::hint_transfer::plain_digest;
use rutile_planner::binder::generic::TableLookup;
use rutile_planner::context::Environment;
use rutile_planner::plan::{Plan, RoutineUse};
use rutile_schema::model::{InfoSchema, TableInfo};
use rutile_statistics::{Statistics, StatsSnapshot};
use rutile_types::geometry::SpatialSystems;

use crate::variables::SessionSettings;

/// The conditions of one execution.
pub struct Conditions<'a> {
    /// The current database.
    pub database: Option<&'a str>,
    pub settings: &'a Arc<SessionSettings>,
    /// Whether plain reads take locks.
    pub locks_reads: bool,
    /// The schema, with the session's temporary tables.
    pub schema: &'a InfoSchema,
    pub statistics: &'a Statistics,
    pub environment: &'a dyn Environment,
}

impl<'a> Conditions<'a> {
    pub(super) fn new(settings: &'a Arc<SessionSettings>, ctx: &'a StatementContext) -> Conditions<'a> {
        Conditions {
            database: ctx.database.as_deref(),
            settings,
            locks_reads: ctx.txn.locks_reads(),
            schema: &ctx.schema,
            statistics: &ctx.statistics,
            environment: &*ctx.environment,
        }
    }
}

/// The statement's plan binding, or the fact that it has none.
pub(super) struct BindingDependency {
    digest: [u8; 32],
    /// The binding's statement with hints.
    pub hinted: Option<String>,
}

impl BindingDependency {
    pub(super) fn new(text: &[u8], options: ParseOptions, now: &Conditions<'_>) -> BindingDependency {
        let mut binding = BindingDependency { digest: plain_digest(text, options), hinted: None };
        binding.hinted = binding.with_current(now, |hinted| hinted.map(str::to_owned));
        binding
    }

    fn with_current<T>(&self, now: &Conditions<'_>, read: impl FnOnce(Option<&str>) -> T) -> T {
        let session = now.environment.bindings();
        let database = now.database.unwrap_or_default();
        let case = now.schema.name_case();
        let found = session
            .find(case, database, &self.digest)
            .or_else(|| now.schema.bindings().find(case, database, &self.digest));
        read(found.map(|binding| binding.hinted.as_str()))
    }
}

/// The conditions under which a plan is valid.
pub(super) struct Dependencies {
    database: Option<String>,
    /// All settings, so that none can be forgotten.
    settings: Arc<SessionSettings>,
    locks_reads: bool,
    binding: BindingDependency,
    lookups: Vec<TableLookup>,
    /// The tables that foreign keys connect to those that the plan modifies.
    pub related: Vec<Arc<TableInfo>>,
    /// Constant folding may have used these definitions.
    spatial_systems: SpatialSystems,
    statistics: StatsSnapshot,
    /// The last schema version and statistics generation in which the dependencies were found unchanged.
    schema_version: AtomicI64,
    generation: AtomicU64,
}

fn related_tables(plan: &Plan, schema: &InfoSchema) -> Vec<Arc<TableInfo>> {
    plan.changed_tables().flat_map(|table| schema.related_tables(table)).collect()
}

fn statistics_snapshot(plan: &Plan, statistics: &Statistics) -> StatsSnapshot {
    statistics.snapshot(plan.estimates.iter().map(|estimate| &estimate.table))
}

fn is_same_table(a: &Arc<TableInfo>, b: &Arc<TableInfo>) -> bool {
    Arc::ptr_eq(a, b) || a == b
}

impl Dependencies {
    pub(super) fn new(
        plan: &Plan,
        binding: BindingDependency,
        lookups: Vec<TableLookup>,
        now: &Conditions<'_>,
    ) -> Dependencies {
        Dependencies {
            database: now.database.map(str::to_owned),
            settings: Arc::clone(now.settings),
            locks_reads: now.locks_reads,
            binding,
            lookups,
            related: related_tables(plan, now.schema),
            spatial_systems: now.schema.spatial_systems().clone(),
            schema_version: AtomicI64::new(now.schema.version()),
            generation: AtomicU64::new(now.statistics.generation()),
            statistics: statistics_snapshot(plan, now.statistics),
        }
    }

    /// Returns whether binding and optimization would have the same inputs now.
    pub(super) fn hold(&self, plan: &Plan, now: &Conditions<'_>) -> bool {
        self.locks_reads == now.locks_reads
            && self.database.as_deref() == now.database
            && (Arc::ptr_eq(&self.settings, now.settings) || self.settings == *now.settings)
            && self.is_schema_unchanged(plan, now.schema)
            && self.are_statistics_unchanged(plan, now.statistics)
            && self.binding.with_current(now, |hinted| hinted == self.binding.hinted.as_deref())
            && self.may_resolve_tables(now.environment)
    }

    fn is_schema_unchanged(&self, plan: &Plan, schema: &InfoSchema) -> bool {
        if self.schema_version.load(Ordering::Relaxed) == schema.version() {
            return true;
        }
        let has_definer = |table: &TableInfo| {
            table.view.as_ref().filter(|view| !view.by_invoker).is_none_or(|view| {
                let definer = AccountName::new(&view.definer.0, &view.definer.1);
                schema.accounts().resolve_definer(&definer).is_some()
            })
        };
        let resolves_alike = |lookup: &TableLookup| {
            let db = &lookup.db;
            let name = &lookup.name;
            let table = if lookup.is_in_view { schema.permanent(db, name) } else { schema.table(db, name) };
            table.is_some_and(|table| is_same_table(table, &lookup.table) && has_definer(table))
                && schema.database(db).is_some_and(|entry| entry.info.name == lookup.resolved_db)
        };
        let is_same_routine = |used: &RoutineUse| {
            schema
                .program(&used.db, used.routine.kind(), &used.routine.name)
                .is_some_and(|(_, routine)| *routine == used.routine)
        };
        let is_unchanged = self.spatial_systems == *schema.spatial_systems()
            && self.lookups.iter().all(resolves_alike)
            && !plan.properties.calls_distance
            && plan.routines.iter().all(is_same_routine)
            && {
                let related = related_tables(plan, schema);
                related.len() == self.related.len()
                    && related.iter().zip(&self.related).all(|(a, b)| is_same_table(a, b))
            };
        if is_unchanged {
            self.schema_version.store(schema.version(), Ordering::Relaxed);
        }
        is_unchanged
    }

    fn are_statistics_unchanged(&self, plan: &Plan, statistics: &Statistics) -> bool {
        let generation = statistics.generation();
        if self.generation.load(Ordering::Relaxed) == generation {
            return true;
        }
        let is_unchanged = self.statistics == statistics_snapshot(plan, statistics);
        if is_unchanged {
            self.generation.store(generation, Ordering::Relaxed);
        }
        is_unchanged
    }

    /// Repeats the privilege checks of the binder, so that an account that would fail them gets its error.
    fn may_resolve_tables(&self, environment: &dyn Environment) -> bool {
        let access = environment.security_context();
        self.lookups.iter().all(|TableLookup { db, name, privileges, .. }| {
            privileges.is_empty()
                || privileges.iter().any(|required| access.check_table(*required, db, name).is_ok())
        })
    }
}
