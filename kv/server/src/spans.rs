//! The [spans](rutile_base::trace) of the requests that a store serves for traced statements.

use rutile_base::trace::{Span, SpanKind};
use rutile_proto::kvrpcpb::Context;

/// Starts the span of a request from another process, if the request names the span of its caller. The span
/// of a key-value client is ignored, because no limit applies to its sampling.
#[inline]
pub(crate) fn of_remote_request(name: &'static str, context: Option<&Context>, is_client: bool) -> Span {
    match context {
        Some(context) if !is_client => {
            let mut span = Span::serve(SpanKind::Store, name, &context.trace_id);
            describe(&mut span, context);
            span
        }
        _ => Span::default(),
    }
}

/// Starts the span of a request from this process, if the calling thread is running a traced statement.
#[inline]
pub fn of_local_request(name: &'static str, context: Option<&Context>) -> Span {
    let mut span = Span::start(SpanKind::Store, name);
    if let Some(context) = context {
        describe(&mut span, context);
    }
    span
}

#[inline]
fn describe(span: &mut Span, context: &Context) {
    if span.context().is_some()
        && let Some(peer) = &context.peer
    {
        span.set("rutile.store_id", peer.store_id);
        span.set("rutile.region_id", context.region_id);
    }
}
