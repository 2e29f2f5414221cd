//! The identity of a span, and the two forms in which it passes between processes.
//!
//! Source: W3C Trace Context, section 3.2, "Traceparent Header".

/// Length of the [binary form](SpanContext::encode).
const ENCODED_BYTES: usize = 24;
/// The bit in the flags of a `traceparent` by which the application says that it records the trace.
const SAMPLED_FLAG: u128 = 1;

/// A span and its trace. Neither id is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanContext {
    pub trace_id: u128,
    pub span_id: u64,
}

impl SpanContext {
    /// Returns the context of a new span in a trace.
    pub(crate) fn in_trace(trace_id: u128) -> SpanContext {
        SpanContext { trace_id, span_id: rand::random::<u64>().max(1) }
    }

    fn new(trace_id: u128, span_id: u64) -> Option<SpanContext> {
        (trace_id != 0 && span_id != 0).then_some(SpanContext { trace_id, span_id })
    }

    /// Returns the form that requests to PD and the stores carry: both ids, in big-endian byte order.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        [&self.trace_id.to_be_bytes()[..], &self.span_id.to_be_bytes()[..]].concat()
    }

    /// Reverses [`SpanContext::encode`]. Returns `None` for any other bytes.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<SpanContext> {
        if bytes.len() != ENCODED_BYTES {
            return None;
        }
        let trace_id = u128::from_be_bytes(*bytes.first_chunk()?);
        let span_id = u64::from_be_bytes(*bytes.last_chunk()?);
        SpanContext::new(trace_id, span_id)
    }
}

/// The tracing state of the statement that a task is running.
pub(crate) struct StatementTrace {
    pub(crate) statement: SpanContext,
    /// The number of children that the statement has asked for, including those beyond the limit.
    pub(crate) spans: u64,
}

/// The application's span in which it has sent a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    pub context: SpanContext,
    /// Whether the application records the trace.
    pub is_sampled: bool,
}

impl TraceParent {
    /// Parses a value such as `00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01`. Returns `None` if it
    /// is malformed.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<TraceParent> {
        let mut fields = text.split(|byte| *byte == b'-');
        let version = parse_hex(fields.next()?, 2)?;
        let trace_id = parse_hex(fields.next()?, 32)?;
        let span_id = parse_hex(fields.next()?, 16)?;
        let flags = parse_hex(fields.next()?, 2)?;
        // Only later versions may have further fields.
        if version == 0xff || (version == 0 && fields.next().is_some()) {
            return None;
        }
        let context = SpanContext::new(trace_id, span_id as u64)?;
        Some(TraceParent { context, is_sampled: flags & SAMPLED_FLAG != 0 })
    }
}

/// Parses exactly `digits` lowercase hexadecimal digits.
fn parse_hex(text: &[u8], digits: usize) -> Option<u128> {
    if text.len() != digits || !text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    u128::from_str_radix(str::from_utf8(text).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
    const SPAN: &str = "b7ad6b7169203331";
    const CONTEXT: SpanContext =
        SpanContext { trace_id: 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c, span_id: 0xb7ad_6b71_6920_3331 };

    #[test]
    fn traceparent_is_parsed_with_its_sampled_flag() {
        for (text, is_sampled) in [
            (format!("00-{TRACE}-{SPAN}-01"), true),
            (format!("00-{TRACE}-{SPAN}-02"), false),
            (format!("01-{TRACE}-{SPAN}-03-later"), true),
        ] {
            let expected = TraceParent { context: CONTEXT, is_sampled };
            assert_eq!(TraceParent::parse(text.as_bytes()), Some(expected), "{text}");
        }
    }

    #[test]
    fn malformed_traceparent_is_rejected() {
        for text in [
            String::new(),
            format!("00-{TRACE}-{SPAN}"),
            format!("00-{TRACE}-{SPAN}-01-later"),
            format!("ff-{TRACE}-{SPAN}-01"),
            format!("00-{TRACE}0-{SPAN}-01"),
            format!("00-{TRACE}-{SPAN}-+1"),
            format!("00-{}-{SPAN}-01", TRACE.to_uppercase()),
            format!("00-{:032}-{SPAN}-01", 0),
            format!("00-{TRACE}-{:016}-01", 0),
        ] {
            assert_eq!(TraceParent::parse(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn only_the_encoded_form_is_decoded() {
        let encoded = CONTEXT.encode();
        assert_eq!(SpanContext::decode(&encoded), Some(CONTEXT));
        assert_eq!(SpanContext::decode(&encoded[1..]), None);
        assert_eq!(SpanContext::decode(&[0; ENCODED_BYTES]), None);
    }
}
