//! Exports the [spans](rutile_base::trace) of this process to an OpenTelemetry collector, with OTLP over HTTP.
//!
//! One task sends one batch at a time, and each batch once. Nothing waits for it: spans are lost while the
//! collector is down or too slow, and so are those that are queued when the process exits.

use std::time::{Duration, Instant};

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status, span};
use prost::Message;
use reqwest::Url;
use rutile_base::supervisor;
use rutile_base::trace::{self, Attribute, Sampler, SpanKind, SpanRecord};
use rutile_proto::release::Release;
use tokio::sync::mpsc;

use crate::error::{Error, Result};

/// The share of the statements without a `traceparent` that are traced, unless another is configured.
const DEFAULT_SAMPLE_RATIO: f64 = 0.001;
/// The number of statements per second that are traced at most, unless another is configured.
const DEFAULT_RATE_LIMIT: u32 = 100;
/// Maximum number of spans in one request.
const BATCH_SPANS_MAX: usize = 1024;
/// Time for which spans accumulate after a batch that was not full.
const BATCH_DELAY: Duration = Duration::from_millis(200);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between two warnings about lost spans.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The checked settings of a process that exports traces.
#[derive(Debug, PartialEq)]
pub struct Settings {
    url: Url,
    sample_ratio: f64,
    rate_limit: u32,
}

impl Settings {
    /// Checks the values of `trace-endpoint`, `trace-sample-ratio` and `trace-rate-limit`. Returns `None` if
    /// there is no endpoint.
    ///
    /// # Errors
    ///
    /// Fails with `Config` if a value is invalid.
    pub fn new(
        endpoint: Option<&str>,
        sample_ratio: Option<f64>,
        rate_limit: Option<u32>,
    ) -> Result<Option<Settings>> {
        let sample_ratio = sample_ratio.unwrap_or(DEFAULT_SAMPLE_RATIO);
        if !(0.0..=1.0).contains(&sample_ratio) {
            return Err(Error::Config(format!("trace-sample-ratio must be from 0 to 1, not {sample_ratio}")));
        }
        let Some(endpoint) = endpoint else { return Ok(None) };
        let rate_limit = rate_limit.unwrap_or(DEFAULT_RATE_LIMIT);
        Ok(Some(Settings { url: parse_endpoint(endpoint)?, sample_ratio, rate_limit }))
    }

    /// Turns tracing on, and starts the exporter on the current runtime.
    ///
    /// # Errors
    ///
    /// Fails with `System` if the system's root certificates are needed and cannot be loaded.
    pub fn start(self) -> Result<()> {
        let mut builder = reqwest::Client::builder()
            .timeout(EXPORT_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy();
        if self.url.scheme() == "http" {
            // A machine may have no root certificates.
            builder = builder.tls_certs_only([]);
        }
        let client = builder
            .build()
            .map_err(|error| Error::System(format!("cannot export traces: {}", innermost_message(&error))))?;
        if let Some(finished) = trace::install(Sampler::new(self.sample_ratio, self.rate_limit)) {
            tracing::info!(url = %self.url, sample_ratio = self.sample_ratio, "exporting traces");
            supervisor::spawn("trace-exporter", export(client, self.url, finished));
        }
        Ok(())
    }
}

/// Returns the URL to which spans are posted. An endpoint without a path gets OTLP's.
fn parse_endpoint(endpoint: &str) -> Result<Url> {
    let url = Url::parse(endpoint).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let Some(mut url) = url else {
        return Err(Error::Config(
            "trace-endpoint must be the URL of an OTLP/HTTP receiver, such as http://127.0.0.1:4318".into(),
        ));
    };
    // The URL is logged, and printed with the configuration.
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
        return Err(Error::Config(
            "trace-endpoint must not contain credentials or a query; export to a collector that adds them"
                .into(),
        ));
    }
    if url.path() == "/" {
        url.set_path("/v1/traces");
    }
    Ok(url)
}

/// Sends the finished spans for as long as the process runs.
async fn export(client: reqwest::Client, url: Url, mut finished: mpsc::Receiver<Box<SpanRecord>>) {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let mut losses = Losses::default();
    let mut batch = Vec::new();
    while finished.recv_many(&mut batch, BATCH_SPANS_MAX).await > 0 {
        let count = batch.len();
        let body = to_request(batch.drain(..).map(|record| *record), host.trim()).encode_to_vec();
        let request = client.post(url.clone()).header("content-type", "application/x-protobuf").body(body);
        if let Err(error) = request.send().await.and_then(reqwest::Response::error_for_status) {
            losses.add(count as u64, &innermost_message(&error), &url);
        }
        losses.add(trace::take_dropped_count(), "spans finish faster than the collector takes them", &url);
        if count < BATCH_SPANS_MAX {
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }
}

/// Returns the message of an error's innermost source. Unlike [`rutile_net::root_cause`], it gives no advice
/// about the cluster's certificates, which the exporter does not use.
fn innermost_message(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), innermost_message)
}

/// The spans that have been lost since the last warning.
#[derive(Default)]
struct Losses {
    spans: u64,
    warned: Option<Instant>,
}

impl Losses {
    fn add(&mut self, spans: u64, reason: &str, url: &Url) {
        self.spans += spans;
        if spans > 0 && self.warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL) {
            tracing::warn!(%url, spans = self.spans, reason, "spans could not be exported");
            *self = Losses { spans: 0, warned: Some(Instant::now()) };
        }
    }
}

/// Builds the request for a batch. Each role of the process is a service of its own.
fn to_request(records: impl Iterator<Item = SpanRecord>, host: &str) -> ExportTraceServiceRequest {
    let mut sql = Vec::new();
    let mut kv = Vec::new();
    let mut pd = Vec::new();
    for record in records {
        let (spans, kind) = match record.kind {
            SpanKind::Statement => (&mut sql, span::SpanKind::Server),
            SpanKind::Step => (&mut sql, span::SpanKind::Internal),
            SpanKind::Call => (&mut sql, span::SpanKind::Client),
            SpanKind::Store => (&mut kv, span::SpanKind::Server),
            SpanKind::Pd => (&mut pd, span::SpanKind::Server),
        };
        spans.push(to_span(record, kind));
    }
    let resource_spans = [("rutile-sql", sql), ("rutile-kv", kv), ("rutile-pd", pd)]
        .into_iter()
        .filter(|(_, spans)| !spans.is_empty())
        .map(|(service, spans)| to_resource_spans(service, host, spans))
        .collect();
    ExportTraceServiceRequest { resource_spans }
}

fn to_resource_spans(service: &str, host: &str, spans: Vec<Span>) -> ResourceSpans {
    let attributes = vec![
        key_value("service.name", service.into()),
        key_value("service.version", Attribute::Text(Release::current().to_string())),
        key_value("host.name", host.into()),
        key_value("process.pid", Attribute::Number(std::process::id().into())),
    ];
    let scope = InstrumentationScope { name: "rutile".into(), ..Default::default() };
    ResourceSpans {
        resource: Some(Resource { attributes, ..Default::default() }),
        scope_spans: vec![ScopeSpans { scope: Some(scope), spans, ..Default::default() }],
        ..Default::default()
    }
}

fn to_span(record: SpanRecord, kind: span::SpanKind) -> Span {
    let start_ns = u64::try_from(record.start_us).unwrap_or(0).saturating_mul(1000);
    let failure = Status { code: StatusCode::Error.into(), ..Default::default() };
    Span {
        trace_id: record.context.trace_id.to_be_bytes().to_vec(),
        span_id: record.context.span_id.to_be_bytes().to_vec(),
        parent_span_id: record.parent_id.map(|id| id.to_be_bytes().to_vec()).unwrap_or_default(),
        name: record.name.to_owned(),
        kind: kind.into(),
        start_time_unix_nano: start_ns,
        end_time_unix_nano: start_ns.saturating_add(record.duration.as_nanos() as u64),
        attributes: record.attributes.into_iter().map(|(key, value)| key_value(key, value)).collect(),
        status: record.has_failed.then_some(failure),
        ..Default::default()
    }
}

fn key_value(key: &str, value: Attribute) -> KeyValue {
    let value = match value {
        Attribute::Number(number) => any_value::Value::IntValue(i64::try_from(number).unwrap_or(i64::MAX)),
        Attribute::Text(text) => any_value::Value::StringValue(text),
    };
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_without_a_path_gets_that_of_otlp() {
        let url = |endpoint| parse_endpoint(endpoint).unwrap().to_string();
        assert_eq!(url("http://collector:4318"), "http://collector:4318/v1/traces");
        assert_eq!(url("https://collector/otlp/v1/traces"), "https://collector/otlp/v1/traces");
    }

    #[test]
    fn invalid_settings_are_rejected() {
        for (endpoint, ratio, expected) in [
            ("collector:4318", 0.5, "such as http://"),
            ("http://user:secret@collector", 0.5, "credentials"),
            ("http://collector", 1.5, "from 0 to 1"),
            ("http://collector", f64::NAN, "from 0 to 1"),
        ] {
            let error = Settings::new(Some(endpoint), Some(ratio), None).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
        assert_eq!(Settings::new(None, Some(1.0), None).unwrap(), None);
    }
}
