//! Records finished statements in the status counters, the session's events, the statement summary and the
//! slow-query log.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::statement_trace::TracedStatement;
use super::{Session, StatementRequest, plan_samples};
use crate::instance::now_micros;
use crate::runner::StatementState;
use crate::variables::SessionSettings;
use rutile_monitor::events::{Characteristics, SessionStatus};
use rutile_monitor::slow_executions::{self, SlowExecution};
use rutile_monitor::statements::Summary;
use rutile_monitor::status::{Counter, command_counter};
use rutile_monitor::{Execution, slow_log};
use rutile_parser::ParseOptions;
use rutile_parser::ast::Statement;
use rutile_parser::text::secrets;
use rutile_planner::plan::Plan;
use rutile_types::Datum;

/// Information about the running statement that is needed to record it when it ends.
pub(super) struct RunningStatement {
    /// True for the administrative statements that `log_slow_admin_statements` covers.
    is_admin: bool,
    command: Option<Counter>,
    /// The id of the prepared statement that is executed.
    prepared: Option<u32>,
    /// The options with which the text was parsed. The session may have others by now.
    options: ParseOptions,
    /// Whether the parameters were small enough to be kept in the session.
    has_params: bool,
}

/// A statement that has finished, as the session's events describe it.
pub(super) struct FinishedStatement<'a> {
    pub command: Option<Counter>,
    /// The id of the prepared statement that was executed.
    pub prepared: Option<u32>,
    pub text: &'a [u8],
    pub options: ParseOptions,
    pub summary: Arc<Summary>,
    /// Whether the statement has used a table other than a system table, which takes a transaction.
    pub uses_storage: bool,
    /// Whether the transaction that it has ended, if any, has committed.
    pub outcome: Option<bool>,
}

impl Session {
    /// Captures the information needed to record a statement that is starting.
    pub(super) fn begin_record(
        &mut self,
        statement: &Statement,
        request: &StatementRequest,
        options: ParseOptions,
    ) {
        let summary = match (request.prepared, &request.cached) {
            // The statements of the console go to a summary that is not listed.
            _ if self.is_console => Some(Arc::default()),
            (Some(id), _) => self.objects.prepared.peek(id).map(|prepared| Arc::clone(&prepared.summary)),
            // Otherwise the digest can depend on the arguments, so each cached plan has its own summary.
            (None, Some(cached)) if cached.shape.arguments.is_empty() => {
                Some(cached.entry.summary.get(|| self.frame.summary(&request.text)))
            }
            (None, _) => None,
        };
        let is_admin = matches!(
            statement,
            Statement::AlterTable(_)
                | Statement::Analyze(_)
                | Statement::TableMaintenance { .. }
                | Statement::CreateClone(_)
                | Statement::CreateIndex(_)
                | Statement::DropIndex(_)
        );
        self.frame.statement = StatementState::new(request.text.clone(), summary);
        let has_params =
            request.params.iter().map(param_bytes).sum::<usize>() < slow_executions::TEXT_BYTES_MAX;
        if has_params {
            self.params.extend_from_slice(&request.params);
        }
        let command = command_counter(statement);
        let mut running =
            RunningStatement { is_admin, command, prepared: request.prepared, options, has_params };
        if let Statement::Execute { name, using } = statement {
            self.record_as_prepared(name, using, &mut running);
        }
        self.running = Some(running);
    }

    /// Lets `EXECUTE name USING …` be recorded with the text, summary and parameters of its prepared
    /// statement, as in the binary protocol.
    fn record_as_prepared(&mut self, name: &str, using: &[String], running: &mut RunningStatement) {
        let Ok(id) = self.objects.prepared.id_of(name, "EXECUTE") else { return };
        let Some(prepared) = self.objects.prepared.peek(id) else { return };
        self.frame.statement =
            StatementState::new(prepared.text.clone(), Some(Arc::clone(&prepared.summary)));
        running.prepared = Some(id);
        running.options = prepared.parse_options;
        let mut bytes = 0;
        for variable in using {
            let value = self.frame.user_vars.get(variable).map(|(value, _)| value).unwrap_or_default();
            bytes += param_bytes(&value);
            if bytes >= slow_executions::TEXT_BYTES_MAX {
                break;
            }
            self.params.push(value);
        }
        running.has_params = self.params.len() == prepared.params;
    }

    /// Ends the statement and records it. `execution` holds the values known only from its result.
    pub(super) fn end_statement(&mut self, execution: Execution) {
        self.release_permit();
        self.publish_snapshot();
        let mut statement = std::mem::take(&mut self.frame.statement);
        let now = Instant::now();
        let (elapsed, plan) = self.connection.end(now);
        if execution.error != 0 {
            self.connection.status.lock().events.add_error(execution.error);
        }
        if let Some(running) = self.running.take() {
            let (lock_waits, lock_wait_us) = self.connection.cpu.lock_waits();
            let mut execution = Execution {
                lock_waits,
                lock_wait_us,
                elapsed,
                rows_examined: self.connection.stage.take_examined(),
                round_trips: self.connection.cpu.round_trips(),
                warnings: self.frame.warnings.count(),
                has_full_scan: plan.as_ref().is_some_and(|plan| plan.has_full_scan()),
                ..execution
            };
            self.record(&mut statement, running, plan.as_deref(), &mut execution, now);
            if let Some(verification) = statement.verification.take() {
                self.caller().runner().spawn_plan_verification(verification, &execution);
            }
        }
        self.end_trace();
        self.params.clear();
        self.connection.stage.clear_operator_rows();
        statement.restore_variables(&self.frame.state);
    }

    /// Adds the statement to the session's status and its summary, and writes it to the slow-query log where
    /// applicable.
    fn record(
        &mut self,
        statement: &mut StatementState,
        running: RunningStatement,
        plan: Option<&Plan>,
        execution: &mut Execution,
        now: Instant,
    ) {
        let summary = statement.summary.take().unwrap_or_else(|| {
            self.instance.statements.summary(&statement.text, running.options, self.database())
        });
        let finished = FinishedStatement {
            command: running.command,
            prepared: running.prepared,
            text: &statement.text,
            options: running.options,
            summary: Arc::clone(&summary),
            uses_storage: plan.is_some_and(|plan| plan.uses.iter().any(|used| used.table.id.0 >= 0)),
            outcome: self.txn.outcome.take(),
        };
        let settings = self.settings();
        let mut status = self.connection.status.lock();
        status.counters.count_execution(execution, plan.is_some_and(|plan| !plan.uses.is_empty()));
        status.counters.collect(&self.connection.stage);
        status.counters.attribute_work(execution);
        self.record_events(&mut status, &settings, finished, execution, now);
        drop(status);
        if self.txn.open.is_some() {
            let changes = self.txn.open.iter().flat_map(|open| open.changes());
            let mut activity = self.connection.activity.lock();
            activity.properties.rows_modified = changes.map(|change| change.modified).sum();
        }
        if self.is_traced() {
            let RunningStatement { command, options, .. } = running;
            let traced = TracedStatement { command, text: &statement.text, options, summary: &summary };
            self.describe_trace(&traced, execution);
        }
        let wanted = summary.add(execution, now, &statement.text, running.options);
        if let Some(plan) = plan.filter(|_| wanted.plan) {
            let measurements = plan_samples::measurements(plan, &self.connection.stage, execution);
            summary.add_plan(&plan_samples::outline(plan), measurements, || plan_samples::reads(plan));
        }
        if wanted.slow_execution {
            let operators =
                plan.map(|plan| plan_samples::operator_rows(plan, &self.connection.stage, execution));
            let params = running.has_params.then_some(&self.params[..]);
            let slow = SlowExecution::new(
                *execution,
                &statement.text,
                params,
                running.options,
                operators.unwrap_or_default(),
            );
            self.instance.statements.add_slow_execution(&summary, slow);
        }
        if execution.lock_waits > 0 {
            let waited = Duration::from_micros(execution.lock_wait_us);
            self.instance.lock_waits.end_statement(self.connection.id, waited, execution.error);
        }
        self.log_if_slow(&settings, execution, &statement.text, running.options, running.is_admin);
    }

    /// Adds a statement that ended at `now` to the session's events, with the transactions that it has ended
    /// and begun.
    pub(super) fn record_events(
        &self,
        status: &mut SessionStatus,
        settings: &SessionSettings,
        statement: FinishedStatement<'_>,
        execution: &Execution,
        now: Instant,
    ) {
        if let Some(prepared) = statement.prepared.and_then(|id| status.prepared.get_mut(&id)) {
            prepared.totals.add(execution);
        }
        let events = &mut status.events;
        let outcome = statement.outcome;
        let open = self.txn.open.as_ref().filter(|open| open.is_visible());
        let start = now.checked_sub(execution.elapsed).unwrap_or(now);
        events.add_statement(
            statement.command,
            start,
            execution,
            statement.text,
            statement.options,
            statement.summary,
        );
        if !events.is_in_transaction() && (outcome.is_some() || (open.is_none() && statement.uses_storage)) {
            // The statement has both begun and ended a transaction.
            let characteristics = Characteristics {
                isolation: settings.isolation.name().into(),
                is_read_only: settings.read_only,
                is_autocommit: outcome.is_none(),
            };
            events.begin_transaction(start, characteristics);
            events.end_transaction(now, outcome.unwrap_or(execution.error == 0));
        } else if let Some(is_committed) = outcome {
            events.end_transaction(now, is_committed);
        }
        match open {
            Some(open) if !events.is_in_transaction() => {
                let isolation = open.isolation().name().into();
                let is_read_only = open.is_read_only();
                events.begin_transaction(
                    start,
                    Characteristics { isolation, is_read_only, is_autocommit: false },
                );
            }
            Some(_) => {}
            None => events.detach_transaction(),
        }
    }

    /// Records a rollback that no statement has caused.
    pub(super) fn record_rollback(&mut self) {
        self.txn.outcome = None;
        self.connection.status.lock().events.end_transaction(Instant::now(), false);
    }

    pub(super) fn log_if_slow(
        &self,
        settings: &SessionSettings,
        execution: &Execution,
        text: &[u8],
        options: ParseOptions,
        is_admin: bool,
    ) {
        let log = &self.instance.slow_log;
        let slow = execution.elapsed.as_micros() as u64 > settings.long_query_micros;
        let scans = execution.has_full_scan && log.logs_scans();
        if !(slow || scans) || is_admin && !log.logs_admin_statements() {
            return;
        }
        if slow {
            log.queries.fetch_add(1, Ordering::Relaxed);
        }
        if !log.is_enabled() || execution.rows_examined < settings.min_examined_rows {
            return;
        }
        let end_micros = now_micros();
        let text = if rutile_base::encryption::is_enabled() {
            Cow::Owned(without_values(text, options).into_bytes())
        } else {
            secrets::redact(text, options)
        };
        let text = text.trim_ascii_end().strip_suffix(b";").unwrap_or(&text).trim_ascii();
        let account = &self.frame.identity.account.user;
        let host = self.connection.host();
        let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
        let (host, address) = if host.parse::<IpAddr>().is_ok() { ("", host) } else { (host, "") };
        let entry = slow_log::SlowLogEntry {
            started: end_micros - execution.elapsed.as_micros() as i64,
            ended: end_micros,
            user_host: format!("{account}[{}] @ {host} [{address}]", self.frame.state.user),
            connection: self.connection.id,
            execution: *execution,
            database: self.frame.database.clone(),
            last_insert_id: 0,
            text: String::from_utf8_lossy(text).into_owned(),
        };
        log.add(entry, slow);
    }
}

/// Returns the approximate size of a parameter.
fn param_bytes(value: &Datum) -> usize {
    size_of::<Datum>() + value.as_bytes().map_or(0, <[u8]>::len)
}

/// Returns the digest text of a statement. Text that does not parse becomes `?`, because any part of it may
/// be a value.
fn without_values(text: &[u8], options: ParseOptions) -> String {
    rutile_parser::digest(text, options).map_or_else(|_| "?".to_owned(), |(_, text)| text)
}
