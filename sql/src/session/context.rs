//! Builds the `StatementContext` from the session's state.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rutile_expr::{EvalContext, MemoryTracker, OnBadValue};
use tokio_util::sync::CancellationToken;

use super::{Session, StatementRequest};
use crate::instance::now_micros;
use crate::variables::SessionSettings;
use rutile_catalog::model::InfoSchema;
use rutile_planner::context::{Effects, ExecutionSettings, StatementContext, StatementTxn};

impl Session {
    /// Creates the context for one execution of a statement.
    pub(super) fn context(
        &self,
        txn: StatementTxn,
        request: &StatementRequest,
        strict: bool,
        cancel: CancellationToken,
    ) -> StatementContext {
        let settings = self.settings();
        let strict = strict && settings.sql_mode.is_strict();
        let memory = Arc::new(MemoryTracker::with_budget(&self.instance.memory, settings.memory_quota_bytes));
        let eval = EvalContext {
            sql_mode: settings.sql_mode,
            time_zone: settings.time_zone.clone(),
            now_micros: settings.timestamp_micros.unwrap_or_else(now_micros),
            params: request.params.clone(),
            on_bad_value: if strict { OnBadValue::Fail } else { OnBadValue::Warn },
            warnings: Arc::clone(&self.warnings),
            user_vars: Arc::clone(&self.user_vars),
            connection: Arc::clone(&self.info),
            connection_collation: settings.connection_collation,
            client_charset: settings.client_charset,
            last_insert_id: Arc::clone(&self.state.last_insert_id),
            last_insert_id_assigned: Arc::default(),
            found_rows: self.found_rows,
            row_count: self.row_count,
            div_precision_increment: settings.div_precision_increment,
            group_concat_max_len: settings.group_concat_max_len,
            max_allowed_packet: settings.max_allowed_packet,
            default_week_format: settings.default_week_format,
            time_names: settings.plan.time_names,
            cipher_mode: settings.cipher_mode,
            killed: Arc::clone(&self.connection.killed),
            stage: Arc::clone(&self.connection.stage),
            memory: Arc::clone(&memory),
            sequence: AtomicU64::new(0),
            param_embedded: AtomicBool::new(false),
            named_locks: Some(Arc::clone(&self.named_locks) as _),
            server: Some(Arc::clone(&self.state) as _),
            query_attributes: Arc::clone(&request.attributes),
        };
        StatementContext {
            connection_id: self.connection.id,
            client: self.client.clone(),
            catalog: Some(Arc::clone(&self.instance.catalog)),
            temporary: Arc::clone(&self.temporary),
            locks: self.lock_holder(),
            lease_expirations: self.instance.catalog.lease().expirations,
            schema: self.schema(),
            database: self.database.clone(),
            text: request.text.clone(),
            eval: Arc::new(eval),
            txn,
            environment: Arc::clone(&self.state) as _,
            memory,
            settings: self.executor_settings(&settings),
            effects: Effects::default(),
            cancel,
            local_files: request.local_files.clone(),
            statistics: Arc::clone(&self.instance.statistics),
            statistics_override: Mutex::default(),
            write_reservation: Mutex::default(),
            metadata_locks: OnceLock::new(),
            rules: OnceLock::new(),
        }
    }

    /// Returns the schema that the next statement uses, including temporary tables.
    pub(super) fn schema(&self) -> Arc<InfoSchema> {
        let current = self.instance.catalog.snapshot();
        self.temporary.overlay(match &self.open_txn {
            Some(open) => open.schema(current),
            None => current,
        })
    }

    fn executor_settings(&self, settings: &SessionSettings) -> ExecutionSettings {
        ExecutionSettings {
            lock_wait_timeout_ms: settings.lock_wait_timeout_ms,
            table_wait_timeout_ms: settings.table_wait_timeout_ms,
            plan: Arc::clone(&settings.plan),
            auto_increment: settings.auto_increment,
            foreign_key_checks: settings.foreign_key_checks,
            unique_checks: settings.unique_checks,
            coprocessor: settings.coprocessor,
            result_cache: settings.result_cache,
            scan_concurrency: settings.scan_concurrency,
            memory_quota_bytes: settings.memory_quota_bytes,
            recursion_depth_max: settings.recursion_depth_max,
            found_rows: self.client_found_rows,
            secure_file_priv: self.instance.config.secure_file_priv.clone(),
            local_infile: true,
        }
    }
}
