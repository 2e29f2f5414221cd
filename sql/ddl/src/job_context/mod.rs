//! The execution context of a job. A job has no session, but uses the settings of the session that submitted
//! it. It reports its [`progress`], and fences its writes by its [`ownership`].

pub mod ownership;
pub mod progress;

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rutile_auth::{AccountName, SecurityContext};
use rutile_base::{MemoryBudget, MemoryTracker};
use rutile_catalog::Catalog;
use rutile_catalog::short_uuid::TimestampUuids;
use rutile_catalog::temporary::TemporaryTables;
use rutile_client::TxnMode;
use rutile_error::{Error, Result, Warning};
use rutile_executor::context::SessionContext;
use rutile_executor::context::{Effects, ExecutionSettings, StatementContext, StatementTxn};
use rutile_expr::EvalContext;
use rutile_expr::EvalSession;
use rutile_planner::context::{Environment, PlanSettings, VariableScope};
use rutile_schema::model::job::JobSettings;
use rutile_schema::model::{TableChange, TableId, TableInfo, TableKey};
use rutile_statistics::Statistics;
use rutile_types::{Collation, Datum, FieldType, Locale, SqlMode, SystemZone, TimeZone};
use rutile_vector::VectorIndexes;

use self::progress::ProgressTracker;

/// The server resources that jobs use.
#[derive(Clone)]
pub struct JobHost {
    pub catalog: Arc<Catalog>,
    pub statistics: Arc<Statistics>,
    pub vector_indexes: Arc<VectorIndexes>,
    /// The submitter's memory tracker. Each job gets a sibling with its own quota.
    pub memory: Arc<MemoryTracker>,
}

impl JobHost {
    /// Creates the statement context for a job's next stage.
    pub fn context(&self, settings: &JobSettings, progress: &ProgressTracker) -> StatementContext {
        let collation = Collation::from_id(settings.collation).unwrap_or(Collation::DEFAULT);
        let system_zone = SystemZone::parse(&settings.system_time_zone)
            .unwrap_or_else(|_| self.catalog.snapshot().variables().system_zone());
        let plan = PlanSettings {
            sql_mode: SqlMode(settings.sql_mode),
            collation,
            time_zone: TimeZone::resolve(&settings.time_zone, &system_zone)
                .unwrap_or_else(|_| TimeZone::system(&system_zone)),
            div_precision_increment: settings.div_precision_increment,
            default_week_format: settings.default_week_format,
            time_names: Locale::find(&settings.time_names).unwrap_or_else(Locale::english),
            ..PlanSettings::default()
        };
        let memory = Arc::new(self.memory.sibling(settings.memory_quota_bytes));
        let schema = self.catalog.snapshot();
        let eval_session = EvalSession {
            killed: progress.killed(),
            stage: Arc::clone(progress.stage()),
            short_uuids: Some(Arc::new(TimestampUuids::new(self.catalog.client().clone()))),
            ..EvalSession::default()
        };
        let eval = EvalContext {
            session: Arc::new(eval_session),
            sql_mode: plan.sql_mode,
            time_zone: plan.time_zone.clone(),
            system_zone,
            now_micros: settings.now_micros,
            connection_collation: collation,
            div_precision_increment: plan.div_precision_increment,
            default_week_format: plan.default_week_format,
            time_names: plan.time_names,
            spatial_systems: schema.spatial_systems().clone(),
            memory: Arc::clone(&memory),
            ..EvalContext::default()
        };
        let client = self.catalog.client().clone();
        let session = SessionContext {
            connection_id: 0,
            client: client.clone(),
            catalog: Some(Arc::clone(&self.catalog)),
            database: None,
            temporary: TemporaryTables::new(&client, MemoryBudget::new(0)).1,
            statistics: Arc::clone(&self.statistics),
            vector_indexes: Arc::clone(&self.vector_indexes),
            environment: Arc::new(NoSession),
            settings: ExecutionSettings {
                plan: Arc::new(plan),
                table_wait_timeout_ms: settings.wait_ms,
                foreign_key_checks: settings.foreign_key_checks,
                memory_quota_bytes: settings.memory_quota_bytes,
                ..ExecutionSettings::default()
            },
        };
        StatementContext {
            session: Arc::new(session),
            inserted_rows: Mutex::default(),
            schema,
            lease: self.catalog.membership().lease(),
            text: bytes::Bytes::new(),
            parse_options: rutile_parser::ParseOptions::default(),
            eval: Arc::new(eval),
            txn: StatementTxn::autocommit(client.clone(), TxnMode::Optimistic, false),
            locks: None,
            memory,
            effects: Effects::default(),
            cancel: progress.token(),
            local_files: None,
            past: Default::default(),
            planning_statistics: Mutex::default(),
            definitions: OnceLock::new(),
            rules: OnceLock::new(),
            stopwords: OnceLock::new(),
            date_params: Box::default(),
            variable_types: None,
            programs: None,
            memory_queue: None,
        }
    }
}

/// Returns the tables whose definitions record a running job.
pub(crate) fn tables_with_jobs(catalog: &Catalog) -> Vec<(TableId, TableChange)> {
    let schema = catalog.snapshot();
    let recorded = |table: &TableInfo| table.change.filter(|change| change.recorded);
    schema
        .tables_with(TableKey::Changing)
        .filter_map(|(_, table)| Some((table.id, recorded(table)?)))
        .collect()
}

/// An empty environment. Stored table expressions never read session state.
struct NoSession;

impl Environment for NoSession {
    fn variable(&self, _: Option<VariableScope>, name: &str) -> Result<(Datum, FieldType)> {
        Err(Error::UnknownVariable { name: name.to_owned() })
    }

    fn variables(&self, _: VariableScope) -> Vec<(String, String)> {
        Vec::new()
    }

    fn status(&self, _: VariableScope) -> Vec<(String, String)> {
        Vec::new()
    }

    fn optimizer_trace(&self) -> Option<(String, String)> {
        None
    }

    fn previous_warnings(&self) -> Vec<Warning> {
        Vec::new()
    }

    fn security_context(&self) -> Arc<SecurityContext> {
        Arc::new(SecurityContext::unrestricted())
    }

    fn mandatory_roles(&self) -> Vec<AccountName> {
        Vec::new()
    }

    fn is_client_disconnected(&self) -> bool {
        false
    }
}

/// Captures the settings of a statement's session.
pub fn job_settings(ctx: &StatementContext) -> JobSettings {
    let plan = &ctx.settings.plan;
    JobSettings {
        sql_mode: ctx.eval.sql_mode.0,
        time_zone: ctx.eval.time_zone.portable_name(),
        system_time_zone: ctx.eval.system_zone.to_string(),
        now_micros: ctx.eval.now_micros,
        collation: plan.collation.id(),
        div_precision_increment: plan.div_precision_increment,
        default_week_format: plan.default_week_format,
        time_names: plan.time_names.name.to_owned(),
        foreign_key_checks: ctx.settings.foreign_key_checks,
        wait_ms: ctx.settings.table_wait_timeout_ms,
        memory_quota_bytes: ctx.settings.memory_quota_bytes,
    }
}
