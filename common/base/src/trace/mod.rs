//! Distributed tracing: the spans of sampled statements, in the data model of OpenTelemetry.
//!
//! ```text
//! the application's span        named by a traceparent in a SQL comment
//!   statement                   StatementSpan, attached to the connection's cpu::Task
//!     planning, a wait          Span::start, in any future or thread of that task
//!     request, in this process  Span::start
//!     request, as it is sent    Span::start; the request carries Span::context
//!       request, as it is served    Span::serve, in the other process
//! ```
//!
//! Until [`install`] is called, starting a span costs one load and a branch, and the span is a null pointer.
//! A finished span goes to a bounded queue, or is dropped if that is full, so nothing waits for the exporter.
//!
//! Spans leave the cluster, and must contain no values, keys or error messages.

mod sampler;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

pub use self::sampler::Sampler;
use crate::span_context::StatementTrace;
pub use crate::span_context::{SpanContext, TraceParent};
use crate::{clock, cpu};

/// Number of finished spans that can wait for the exporter.
const QUEUED_SPANS_MAX: usize = 8192;
/// Number of spans that a statement can start in its own process. Further spans are only counted.
const STATEMENT_SPANS_MAX: u64 = 1000;

static TRACER: OnceLock<Tracer> = OnceLock::new();

struct Tracer {
    sampler: Sampler,
    queue: mpsc::Sender<Box<SpanRecord>>,
    /// The number of spans that have not fitted into the queue.
    dropped: AtomicU64,
}

/// Turns tracing on for the process, and returns the queue of finished spans. Returns `None` if it is on
/// already.
pub fn install(sampler: Sampler) -> Option<mpsc::Receiver<Box<SpanRecord>>> {
    let (queue, finished) = mpsc::channel(QUEUED_SPANS_MAX);
    TRACER.set(Tracer { sampler, queue, dropped: AtomicU64::new(0) }).ok()?;
    Some(finished)
}

/// Returns whether tracing is on.
#[inline]
#[must_use]
pub fn is_enabled() -> bool {
    TRACER.get().is_some()
}

/// Returns the number of spans that have not fitted into the queue since the last call.
pub fn take_dropped_count() -> u64 {
    TRACER.get().map_or(0, |tracer| tracer.dropped.swap(0, Ordering::Relaxed))
}

/// The kind of work that a span measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    /// A statement, from its start until its last row has been written.
    Statement,
    /// A step of a statement, or a wait, in the SQL server.
    Step,
    /// A request to another process, as its sender sees it.
    Call,
    /// A store's work on a request.
    Store,
    /// PD's work on a request.
    Pd,
}

/// The value of an attribute of a span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attribute {
    Number(u64),
    Text(String),
}

impl From<u64> for Attribute {
    fn from(number: u64) -> Attribute {
        Attribute::Number(number)
    }
}

impl From<&str> for Attribute {
    fn from(text: &str) -> Attribute {
        Attribute::Text(text.to_owned())
    }
}

/// The contents of a span.
#[derive(Debug)]
pub struct SpanRecord {
    pub kind: SpanKind,
    pub name: &'static str,
    pub context: SpanContext,
    /// `None` for the root of a trace.
    pub parent_id: Option<u64>,
    /// The start, in Unix microseconds of [cluster time](crate::clock).
    pub start_us: i64,
    pub duration: Duration,
    pub attributes: Vec<(&'static str, Attribute)>,
    pub has_failed: bool,
    started: Instant,
}

/// A span that is running, or nothing if the work is not traced. It ends when it is dropped.
#[derive(Debug, Default)]
#[must_use]
pub struct Span(Option<Box<SpanRecord>>);

impl Span {
    /// Starts a child of the statement that the calling thread is running, if that is traced.
    #[inline]
    pub fn start(kind: SpanKind, name: &'static str) -> Span {
        if is_enabled() { Span::start_in_statement(kind, name) } else { Span(None) }
    }

    /// Starts a child of the span whose [encoded context](SpanContext::encode) a request carries, if any.
    #[inline]
    pub fn serve(kind: SpanKind, name: &'static str, caller: &[u8]) -> Span {
        if caller.is_empty() { Span(None) } else { Span::start_for_caller(kind, name, caller) }
    }

    #[cold]
    fn start_in_statement(kind: SpanKind, name: &'static str) -> Span {
        let mut parent = None;
        cpu::with_current(|task| {
            if let Some(trace) = task.trace.lock().as_mut() {
                trace.spans += 1;
                parent = (trace.spans <= STATEMENT_SPANS_MAX).then_some(trace.statement);
            }
        });
        parent.map_or_else(Span::default, |parent| Span::child_of(parent, kind, name))
    }

    #[cold]
    fn start_for_caller(kind: SpanKind, name: &'static str, caller: &[u8]) -> Span {
        let parent = SpanContext::decode(caller).filter(|_| is_enabled());
        parent.map_or_else(Span::default, |parent| Span::child_of(parent, kind, name))
    }

    fn child_of(parent: SpanContext, kind: SpanKind, name: &'static str) -> Span {
        Span::new(SpanContext::in_trace(parent.trace_id), Some(parent.span_id), kind, name)
    }

    fn new(context: SpanContext, parent_id: Option<u64>, kind: SpanKind, name: &'static str) -> Span {
        Span(Some(Box::new(SpanRecord {
            kind,
            name,
            context,
            parent_id,
            start_us: clock::now_us(),
            duration: Duration::ZERO,
            attributes: Vec::new(),
            has_failed: false,
            started: Instant::now(),
        })))
    }

    /// Returns the identity of the span, or `None` if the work is not traced.
    #[inline]
    #[must_use]
    pub fn context(&self) -> Option<SpanContext> {
        self.0.as_ref().map(|record| record.context)
    }

    /// Adds an attribute.
    #[inline]
    pub fn set(&mut self, key: &'static str, value: impl Into<Attribute>) {
        if let Some(record) = &mut self.0 {
            record.attributes.push((key, value.into()));
        }
    }

    /// Marks the work as failed, if `has_failed`.
    #[inline]
    pub fn fail_if(&mut self, has_failed: bool) {
        if let Some(record) = &mut self.0 {
            record.has_failed |= has_failed;
        }
    }

    /// Ends the span without exporting it, because the work has not taken place.
    #[inline]
    pub fn discard(mut self) {
        self.0 = None;
    }
}

impl Drop for Span {
    #[inline]
    fn drop(&mut self) {
        if let Some(record) = self.0.take() {
            finish(record);
        }
    }
}

#[cold]
fn finish(mut record: Box<SpanRecord>) {
    record.duration = record.started.elapsed();
    if let Some(tracer) = TRACER.get()
        && tracer.queue.try_send(record).is_err()
    {
        tracer.dropped.fetch_add(1, Ordering::Relaxed);
    }
}

/// The span of a sampled statement. Until it is dropped, it is the parent of the spans that its task starts.
pub struct StatementSpan {
    span: Span,
    task: Arc<cpu::Task>,
}

impl StatementSpan {
    /// Starts the span of a statement that `task` runs. Returns `None` if the statement is not sampled.
    #[must_use]
    pub fn sample(task: &Arc<cpu::Task>, parent: Option<TraceParent>) -> Option<StatementSpan> {
        let sampler = &TRACER.get()?.sampler;
        if !sampler.wants(parent, rand::random()) || !sampler.admit(Instant::now()) {
            return None;
        }
        let parent = parent.map(|parent| parent.context);
        let trace_id = parent.map_or_else(|| rand::random::<u128>().max(1), |parent| parent.trace_id);
        let statement = SpanContext::in_trace(trace_id);
        *task.trace.lock() = Some(StatementTrace { statement, spans: 0 });
        let span = Span::new(statement, parent.map(|parent| parent.span_id), SpanKind::Statement, "other");
        Some(StatementSpan { span, task: Arc::clone(task) })
    }

    /// Names the span, and returns it so that the statement's results can be added.
    pub fn named(&mut self, name: &'static str) -> &mut Span {
        if let Some(record) = &mut self.span.0 {
            record.name = name;
        }
        &mut self.span
    }
}

impl Drop for StatementSpan {
    fn drop(&mut self) {
        let spans = self.task.trace.lock().take().map_or(0, |trace| trace.spans);
        if spans > STATEMENT_SPANS_MAX {
            self.span.set("rutile.omitted_spans", spans - STATEMENT_SPANS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This is one test, because a process has one tracer.
    #[test]
    fn spans_belong_to_the_running_statement_and_are_bounded() {
        let task = cpu::Task::new();
        let step = || cpu::paced(Arc::clone(&task), || drop(Span::start(SpanKind::Step, "step")));
        assert!(StatementSpan::sample(&task, None).is_none(), "tracing is off");
        let mut finished = install(Sampler::new(1.0, u32::MAX)).unwrap();
        step();
        assert!(finished.is_empty(), "no statement runs");

        let statement = StatementSpan::sample(&task, None).unwrap();
        drop(Span::start(SpanKind::Step, "outside of the task"));
        cpu::paced(Arc::clone(&task), || Span::start(SpanKind::Step, "discarded").discard());
        for _ in 0..STATEMENT_SPANS_MAX + 2 {
            step();
        }
        drop(statement);
        step();
        let mut records: Vec<_> = std::iter::from_fn(|| finished.try_recv().ok()).collect();
        let root = records.pop().unwrap();
        assert_eq!(root.parent_id, None);
        assert_eq!(root.attributes, [("rutile.omitted_spans", Attribute::Number(3))]);
        assert_eq!(records.len() as u64, STATEMENT_SPANS_MAX - 1);
        for record in records {
            assert_eq!(record.name, "step");
            assert_eq!(record.context.trace_id, root.context.trace_id);
            assert_eq!(record.parent_id, Some(root.context.span_id));
        }

        for _ in 0..QUEUED_SPANS_MAX + 5 {
            drop(Span::serve(SpanKind::Store, "request", &root.context.encode()));
        }
        assert_eq!(finished.len(), QUEUED_SPANS_MAX);
        assert_eq!(take_dropped_count(), 5);
    }
}
