//! Records finished statements in the status counters, the statement summary and the slow-query log.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::{Session, StatementRequest};
use crate::instance::now_micros;
use crate::runner::StatementState;
use rutile_monitor::{Execution, secrets, slow_log};
use rutile_parser::ast::Statement;
use rutile_planner::plan::Plan;
use rutile_planner::plan::explain::describe;

/// Information about the running statement that is needed to record it when it ends.
pub(super) struct RunningStatement {
    /// True for the administrative statements that `log_slow_admin_statements` covers.
    is_admin: bool,
}

impl Session {
    /// Captures the information needed to record a statement that is starting.
    pub(super) fn begin_record(&mut self, statement: &Statement, request: &StatementRequest) {
        let summary = match (request.prepared, &request.cached) {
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
                | Statement::CreateIndex(_)
                | Statement::DropIndex(_)
        );
        self.frame.statement = StatementState::new(request.text.clone(), summary);
        self.running = Some(RunningStatement { is_admin });
    }

    /// Adds a finished statement to the status counters, and publishes what the session still holds.
    fn count_execution(&self, execution: &Execution, plan: Option<&Plan>) {
        let mut counters = self.connection.status.lock();
        counters.count_execution(execution, plan.is_some_and(|plan| !plan.uses.is_empty()));
        counters.collect(&self.connection.stage);
        drop(counters);
        if self.txn.open.is_some() {
            let changes = self.txn.open.iter().flat_map(|open| open.changes());
            let mut activity = self.connection.activity.lock();
            activity.properties.rows_modified = changes.map(|change| change.modified).sum();
        }
    }

    /// Ends the statement and records it. `execution` holds the values known only from its result.
    pub(super) fn end_statement(&mut self, execution: Execution) {
        self.release_permit();
        let mut statement = std::mem::take(&mut self.frame.statement);
        let now = Instant::now();
        let (elapsed, plan) = self.connection.end(now);
        if let Some(running) = self.running.take() {
            let execution = Execution {
                elapsed,
                rows_examined: self.connection.stage.take_examined(),
                round_trips: self.connection.cpu.round_trips(),
                warnings: self.frame.warnings.count(),
                has_full_scan: plan.as_ref().is_some_and(|plan| plan.has_full_scan()),
                ..execution
            };
            self.count_execution(&execution, plan.as_deref());
            self.record(&statement, running, plan.as_deref(), &execution, now);
            if let Some(verification) = statement.verification.take() {
                self.caller().runner().spawn_plan_verification(verification, &execution);
            }
        }
        statement.restore_variables(&self.frame.state);
    }

    /// Adds the statement to its summary, and writes it to the slow-query log where applicable.
    fn record(
        &self,
        statement: &StatementState,
        running: RunningStatement,
        plan: Option<&Plan>,
        execution: &Execution,
        now: Instant,
    ) {
        let summary = statement.summary.clone().unwrap_or_else(|| self.frame.summary(&statement.text));
        if summary.add(execution, now, &statement.text)
            && let Some(plan) = plan
        {
            summary.add_plan(plan_outline(plan), execution.elapsed);
        }
        self.log_if_slow(execution, &statement.text, running.is_admin);
    }

    pub(super) fn log_if_slow(&self, execution: &Execution, text: &[u8], is_admin: bool) {
        let (log, settings) = (&self.instance.slow_log, self.settings());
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
        let text = secrets::redact(text);
        let text = text.trim_ascii_end().strip_suffix(b";").unwrap_or(&text).trim_ascii();
        let account = &self.frame.identity.account.user;
        let host = self.connection.host();
        let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
        let (host, address) = if host.parse::<IpAddr>().is_ok() { ("", host) } else { (host, "") };
        let entry = slow_log::SlowLogEntry {
            started: end_micros - execution.elapsed.as_micros() as i64,
            ended: end_micros,
            user_host: format!("{account}[{}] @ {host} [{address}]", self.frame.state.user.read()),
            connection: self.connection.id,
            execution: *execution,
            database: self.frame.database.clone(),
            last_insert_id: 0,
            text: String::from_utf8_lossy(text).into_owned(),
        };
        log.add(entry, slow);
    }
}

/// Returns the plan's operators, tables and indexes, which do not depend on parameter values.
fn plan_outline(plan: &Plan) -> String {
    let mut text = String::new();
    let mut lines: Vec<_> =
        describe(plan, &|_| None, &|_| None).into_iter().rev().map(|line| (0, line)).collect();
    while let Some((depth, line)) = lines.pop() {
        let suffix = if line.task == "root" { "" } else { " (in the stores)" };
        text.extend([&"  ".repeat(depth), format!("{} {}", line.name, line.object).trim_end(), suffix, "\n"]);
        lines.extend(line.inputs.into_iter().rev().map(|input| (depth + 1, input)));
    }
    text
}
