//! The inputs of the planner: a statement's [`BindContext`], the session's settings, and the state of the
//! server.

mod fast_paths;

use std::sync::Arc;

use futures::future::BoxFuture;
use rutile_expr::{EvalContext, Expr};
use rutile_types::{Collation, Datum, FieldType, Locale, SqlMode, TimeZone};
use tokio_util::sync::CancellationToken;

pub use self::fast_paths::{FastPath, FastPaths};
use crate::plan::logical::LockClause;
use crate::plan::{AsOf, Plan};
use rutile_auth::{AccountName, SecurityContext};
use rutile_error::{Error, Result, Warning};
use rutile_parser::ast;
use rutile_schema::model::binding::Bindings;
use rutile_schema::model::partition::router::Router;
use rutile_schema::model::{InfoSchema, TableId, TableInfo};
use rutile_schema::statistics::TableStats;

/// Everything that the planner reads of a statement's context.
#[derive(Clone, Copy)]
pub struct BindContext<'a> {
    /// The snapshot in which names are resolved.
    pub schema: &'a InfoSchema,
    pub statistics: &'a dyn StatisticsSource,
    pub history: &'a dyn HistorySource,
    /// The current database as spelled in USE, if one is selected.
    pub database: Option<&'a str>,
    /// Original SQL text of the statement.
    pub text: &'a [u8],
    pub eval: &'a Arc<EvalContext>,
    pub environment: &'a dyn Environment,
    pub settings: &'a PlanSettings,
    pub cancel: &'a CancellationToken,
    /// Types of the parameter values; empty while a statement is being prepared.
    pub param_types: &'a [FieldType],
    /// In a stored program, the declared types of the variables that the parameters stand for.
    pub variable_types: Option<&'a [FieldType]>,
    /// Whether plain reads take locks implicitly (SERIALIZABLE).
    pub locks_reads: bool,
    /// The strongest lock that the statement may take on a table without a locking clause.
    pub implicit_lock_max: Option<LockClause>,
}

impl<'a> BindContext<'a> {
    pub(crate) fn current_database(&self) -> Result<&'a str> {
        self.database.ok_or(Error::NoDatabase)
    }

    pub(crate) fn allows(&self, path: FastPath) -> bool {
        self.settings.fast_paths.has(path)
    }

    pub(crate) fn check_cancelled(&self) -> Result<()> {
        if self.cancel.is_cancelled() { Err(Error::QueryInterrupted) } else { Ok(()) }
    }
}

/// Provides the statistics that the optimizer uses.
pub trait StatisticsSource: Sync {
    /// Returns a table's statistics, or pseudo statistics if it has none.
    fn table_statistics(&self, table: &TableInfo) -> Arc<TableStats>;
}

/// Provides the times of a statement's `AS OF TIMESTAMP` clauses.
pub trait HistorySource: Sync {
    /// Returns the time that an expression stands for, and its schema. Returns `None`, and notes the
    /// expression, if the time has not been opened.
    fn find(&self, time: &ast::Expr) -> Option<(Arc<AsOf>, Arc<InfoSchema>)>;
}

/// The [`RowRules`] of several tables.
pub type TableRules = Arc<[(TableId, RowRules)]>;

/// Per-row expressions of a table, bound to its row layout (`Expr::Column(offset)`).
#[derive(Debug, Default)]
pub struct RowRules {
    /// Enforced CHECK constraints: name and condition.
    pub checks: Vec<(String, Expr)>,
    /// Generated columns as (offset, expression), in evaluation order.
    pub generated: Vec<(usize, Expr)>,
    /// Partition router, if the table is partitioned.
    pub router: Option<Arc<Router>>,
}

/// Session variables that affect planning.
#[derive(Debug, Clone, PartialEq)]
pub struct PlanSettings {
    /// `sql_mode`
    pub sql_mode: SqlMode,
    /// `collation_connection`: the collation of literals and parameters.
    pub collation: Collation,
    /// `time_zone`, which affects constant folding.
    pub time_zone: TimeZone,
    /// `div_precision_increment`, which affects result types.
    pub div_precision_increment: u8,
    /// `default_week_format`
    pub default_week_format: u8,
    /// `lc_time_names`
    pub time_names: &'static Locale,
    /// `sql_select_limit`
    pub select_limit_rows: u64,
    /// `sql_safe_updates`
    pub safe_updates: bool,
    /// `max_join_size`, unless `sql_big_selects` is on.
    pub join_rows_max: Option<u64>,
    /// `updatable_views_with_limit`
    pub updatable_views_with_limit: bool,
    /// `sql_auto_is_null`
    pub auto_is_null: bool,
    /// `rutile_fast_paths`
    pub fast_paths: FastPaths,
}

impl Default for PlanSettings {
    fn default() -> Self {
        PlanSettings {
            sql_mode: SqlMode::DEFAULT,
            collation: Collation::DEFAULT,
            time_zone: TimeZone::utc(),
            div_precision_increment: 4,
            default_week_format: 0,
            time_names: Locale::english(),
            select_limit_rows: u64::MAX,
            safe_updates: false,
            join_rows_max: None,
            updatable_views_with_limit: true,
            auto_is_null: false,
            fast_paths: FastPaths::default(),
        }
    }
}

/// Scope of a system variable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum VariableScope {
    /// `@@global.x`
    Global,
    /// `@@session.x`, `@@local.x`
    Session,
}

/// Server state visible to a statement, for `@@x`, SHOW and `information_schema`.
pub trait Environment: Send + Sync {
    /// Returns the value and type of `@@[scope.]name`. Without a scope, returns the session value if there is
    /// one, otherwise the global value.
    ///
    /// # Errors
    ///
    /// Fails if the variable is unknown or does not exist in the requested scope.
    fn variable(&self, scope: Option<VariableScope>, name: &str) -> Result<(Datum, FieldType)>;
    /// Returns all variables of a scope, sorted by name and formatted as in SHOW VARIABLES.
    fn variables(&self, scope: VariableScope) -> Vec<(String, String)>;
    /// Loads the status variables that are stored in the cluster. They are empty until this has succeeded.
    fn load_status(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    /// Waits until the statement may have a lasting effect other than through its commit. It fails if the
    /// session's proxy may have sent the statement to another server.
    fn permit_effects(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Ok(()) })
    }
    /// Returns all status counters, sorted by name and formatted as in SHOW STATUS.
    fn status(&self, scope: VariableScope) -> Vec<(String, String)>;
    /// Returns the text and plan of the last statement run with `optimizer_trace` enabled.
    fn optimizer_trace(&self) -> Option<(String, String)>;
    /// Returns the warnings of the previous statement.
    fn previous_warnings(&self) -> Vec<Warning>;
    /// Returns the current account and its privileges.
    fn security_context(&self) -> Arc<SecurityContext>;
    /// Returns the roles granted to every account (`mandatory_roles`).
    fn mandatory_roles(&self) -> Vec<AccountName>;
    /// Returns whether the statement was interrupted because the client disconnected.
    fn is_client_disconnected(&self) -> bool;
    /// Returns the text and plan of the statement running on another connection.
    ///
    /// # Errors
    ///
    /// Returns `NoSuchThread` if the connection does not exist. Also fails if it has no plan.
    fn connection_plan(&self, connection: u64) -> Result<(String, Arc<Plan>)> {
        Err(Error::NoSuchThread { id: connection })
    }
    /// Returns the value of `insert_id` if it is set, and resets it.
    fn take_insert_id(&self) -> Option<u64> {
        None
    }
    /// Returns the session-scoped plan bindings.
    fn bindings(&self) -> Arc<Bindings> {
        Arc::default()
    }
}
