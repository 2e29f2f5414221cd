//! Starts and ends the [traces](rutile_base::trace) of the client's statements.

use rutile_base::trace::{self, StatementSpan, TraceParent};
use rutile_monitor::Execution;
use rutile_monitor::statements::Summary;
use rutile_monitor::status::{Counter, statement_kind};
use rutile_parser::text::comment_tags;
use rutile_parser::{Digest, ParseOptions};

use super::Session;

/// The sampling decision for the running statement. It is made once, although a point get that cannot
/// complete synchronously starts a second time.
#[derive(Default)]
pub(super) enum Sampling {
    /// No statement is running, or tracing is off.
    #[default]
    Undecided,
    Skipped,
    Sampled(StatementSpan),
}

/// The statement that a span describes.
pub(super) struct TracedStatement<'a> {
    pub command: Option<Counter>,
    pub text: &'a [u8],
    pub options: ParseOptions,
    pub summary: &'a Summary,
}

impl Session {
    /// Decides whether a statement is traced, and starts its span if so. `prepared` is its id, if it is
    /// prepared.
    #[inline]
    pub(super) fn begin_trace(&mut self, text: &[u8], options: ParseOptions, prepared: Option<u32>) {
        if trace::is_enabled() {
            self.sample(text, options, prepared);
        }
    }

    #[cold]
    fn sample(&mut self, text: &[u8], options: ParseOptions, prepared: Option<u32>) {
        if !matches!(self.sampling, Sampling::Undecided) || self.is_console {
            return;
        }
        // A prepared statement can outlive the span that its comment names.
        let is_repeated = prepared.is_some_and(|id| {
            self.connection.status.lock().prepared.get(&id).is_some_and(|used| used.totals.timer.count > 0)
        });
        let tag = if is_repeated { None } else { comment_tags::find(text, options, "traceparent") };
        let span = StatementSpan::sample(&self.connection.cpu, tag.and_then(TraceParent::parse));
        self.sampling = span.map_or(Sampling::Skipped, Sampling::Sampled);
    }

    /// Returns whether [`Session::describe_trace`] has anything to do.
    #[inline]
    pub(super) fn is_traced(&self) -> bool {
        matches!(self.sampling, Sampling::Sampled(_))
    }

    /// Adds a finished statement and its results to its span. The span gets the digest text, never the
    /// statement's own text or the message of its error.
    #[cold]
    pub(super) fn describe_trace(&mut self, statement: &TracedStatement<'_>, execution: &Execution) {
        let Sampling::Sampled(span) = &mut self.sampling else { return };
        let span = span.named(statement_kind(statement.command));
        let (hash, text) = statement.summary.digest.clone().unwrap_or_else(|| {
            let digest = Digest::new(statement.text, statement.options);
            (digest.hash(), digest.text())
        });
        span.set("db.system.name", "mysql");
        if let Some(database) = self.frame.database.as_deref() {
            span.set("db.namespace", database);
        }
        span.set("db.query.text", text.as_str());
        span.set("db.response.returned_rows", execution.rows_sent);
        span.set("rutile.digest", hex::encode(hash).as_str());
        span.set("rutile.connection_id", self.connection.id);
        span.set("rutile.rows_affected", execution.rows_affected);
        span.set("rutile.rows_examined", execution.rows_examined);
        span.set("rutile.round_trips", execution.round_trips);
        span.set("rutile.lock_wait_us", execution.lock_wait_us);
        if execution.error != 0 {
            span.set("db.response.status_code", execution.error.to_string().as_str());
            span.fail_if(true);
        }
    }

    /// Ends the span of the statement, if it has one.
    #[inline]
    pub(super) fn end_trace(&mut self) {
        self.sampling = Sampling::Undecided;
    }
}
