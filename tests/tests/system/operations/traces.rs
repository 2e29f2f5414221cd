//! Traces, as an OTLP collector receives them.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use axum::Router;
use axum::routing::post;
use bytes::Bytes;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use parking_lot::Mutex;
use prost::Message;
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{Playground, ServerProcess, SqlServer, connect, words};
use rutile_tests::wait::until_async;
use tokio::net::TcpListener;

/// The application's span in every `traceparent`.
const APPLICATION_SPAN: u64 = 0xb7ad_6b71_6920_3331;
/// A value that no span may contain.
const SECRET: &str = "hunter2";
/// A rate limit that no test reaches.
const NO_LIMIT: &str = "1000000";

/// A received span.
#[derive(Clone, Debug)]
struct Span {
    trace: u128,
    id: u64,
    parent: Option<u64>,
    name: String,
    kind: SpanKind,
    has_failed: bool,
    /// The attributes of the span and of its process.
    attributes: BTreeMap<String, String>,
}

impl Span {
    fn get(&self, key: &str) -> &str {
        self.attributes.get(key).map_or("", String::as_str)
    }

    fn is_statement(&self) -> bool {
        self.get("service.name") == "rutile-sql" && self.kind == SpanKind::Server
    }
}

fn attribute(pair: &KeyValue) -> (String, String) {
    let value = match pair.value.as_ref().and_then(|value| value.value.as_ref()) {
        Some(Value::StringValue(text)) => text.clone(),
        Some(Value::IntValue(number)) => number.to_string(),
        other => format!("{other:?}"),
    };
    (pair.key.clone(), value)
}

fn decode(body: &[u8]) -> Result<Vec<Span>> {
    ensure!(memchr::memmem::find(body, SECRET.as_bytes()).is_none(), "a span contains a value");
    let mut spans = Vec::new();
    for process in ExportTraceServiceRequest::decode(body)?.resource_spans {
        let resource = process.resource.context("no resource")?;
        for span in process.scope_spans.into_iter().flat_map(|scope| scope.spans) {
            ensure!(0 < span.start_time_unix_nano && span.start_time_unix_nano <= span.end_time_unix_nano);
            spans.push(Span {
                trace: u128::from_be_bytes(span.trace_id[..].try_into()?),
                id: u64::from_be_bytes(span.span_id[..].try_into()?),
                parent: span.parent_span_id[..].try_into().ok().map(u64::from_be_bytes),
                kind: span.kind(),
                has_failed: span.status.as_ref().is_some_and(|status| status.code() == StatusCode::Error),
                attributes: resource.attributes.iter().chain(&span.attributes).map(attribute).collect(),
                name: span.name,
            });
        }
    }
    Ok(spans)
}

/// An OTLP/HTTP receiver, which runs until the test ends.
struct Collector {
    url: String,
    requests: Arc<Mutex<Vec<Bytes>>>,
}

impl Collector {
    async fn start() -> Result<Collector> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let requests = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&requests);
        let receive = move |body: Bytes| async move { received.lock().push(body) };
        let router = Router::new().route("/v1/traces", post(receive));
        tokio::spawn(axum::serve(listener, router).into_future());
        Ok(Collector { url, requests })
    }

    /// Returns all spans so far. Fails if any contains [`SECRET`].
    fn spans(&self) -> Result<Vec<Span>> {
        let requests = self.requests.lock().clone();
        Ok(requests.iter().map(|body| decode(body)).collect::<Result<Vec<_>>>()?.concat())
    }

    /// Returns the spans that the process behind `conn` has finished so far. A process exports in order, so
    /// they have all arrived when the span of one more statement has.
    async fn flush(&self, conn: &mut Conn) -> Result<Vec<Span>> {
        let marker = rand::random::<u128>();
        until_async("the last span arrives", async || {
            conn.query_drop(format!("DO 0 {}", comment(marker))).await?;
            Ok(self.spans()?.iter().any(|span| span.trace == marker))
        })
        .await?;
        Ok(self.spans()?.into_iter().filter(|span| span.trace != marker).collect())
    }

    fn flags<'a>(&'a self, ratio: &'a str, rate_limit: &'a str) -> [&'a str; 6] {
        ["--trace-endpoint", &self.url, "--trace-sample-ratio", ratio, "--trace-rate-limit", rate_limit]
    }
}

/// Returns the comment with which sqlcommenter marks a statement of a sampled trace.
fn comment(trace: u128) -> String {
    format!("/*route='%2F{SECRET}',traceparent='00-{trace:032x}-{APPLICATION_SPAN:016x}-01'*/")
}

async fn create_table(conn: &mut Conn) -> Result<()> {
    conn.query_drop("CREATE DATABASE shop").await?;
    conn.query_drop("CREATE TABLE shop.item (id INT PRIMARY KEY, name VARCHAR(20) UNIQUE, stock INT)")
        .await?;
    conn.query_drop(format!("INSERT INTO shop.item VALUES (1, '{SECRET}', 0)")).await?;
    Ok(())
}

/// Returns whether a span of `service`, in another process than its statement, descends from the application's
/// span through a statement and a call.
fn has_remote_span(spans: &[Span], service: &str, name: &str) -> bool {
    let parent_of =
        |child: &Span| spans.iter().find(|span| span.trace == child.trace && Some(span.id) == child.parent);
    spans.iter().filter(|span| span.get("service.name") == service && span.name == name).any(|served| {
        let Some(call) = parent_of(served) else { return false };
        let Some(statement) = parent_of(call) else { return false };
        call.kind == SpanKind::Client
            && call.name == name
            && statement.is_statement()
            && statement.parent == Some(APPLICATION_SPAN)
            && statement.get("process.pid") != served.get("process.pid")
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace_of_an_application_reaches_the_store_and_pd_of_other_nodes() -> Result<()> {
    let collector = Collector::start().await?;
    let mut cluster = Cluster::of_nodes(3, "")?;
    for node in &mut cluster.nodes {
        node.args.extend(words(&collector.flags("0", NO_LIMIT)));
        node.spawn()?;
    }
    cluster.nodes.iter().try_for_each(ServerProcess::wait_ready)?;
    let mut conns = Vec::new();
    for address in cluster.sql_addresses() {
        let mut conn = None;
        until_async("the SQL server accepts connections", async || {
            conn = connect(address.port(), "").await.ok();
            Ok(conn.is_some())
        })
        .await?;
        conns.extend(conn);
    }
    create_table(&mut conns[0]).await?;

    let statements = [
        format!("UPDATE shop.item SET stock = stock + 1 WHERE name = '{SECRET}'"),
        "SELECT SUM(stock) FROM shop.item".to_owned(),
        "SHOW TABLE shop.item REGIONS".to_owned(),
    ];
    let expected = [("rutile-kv", "kv_prewrite"), ("rutile-pd", "tso"), ("rutile-pd", "scan_regions")];
    let mut trace = 0;
    // The leaders may follow the clients, and a SQL server may not know the cluster's release yet.
    until_async("spans of other nodes arrive", async || {
        for conn in &mut conns {
            for statement in &statements {
                trace += 1;
                conn.query_drop(format!("{statement} {}", comment(trace))).await?;
            }
        }
        let spans = collector.flush(&mut conns[0]).await?;
        Ok(expected.iter().all(|(service, name)| has_remote_span(&spans, service, name)))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_describe_statements_without_their_values() -> Result<()> {
    let collector = Collector::start().await?;
    let settings = format!(
        "trace-endpoint = '{}'\ntrace-sample-ratio = 1\ntrace-rate-limit = {NO_LIMIT}\n",
        collector.url
    );
    let server = Playground::start_configured(&settings)?;
    let mut conn = server.connect("").await?;
    create_table(&mut conn).await?;
    conn.query_drop("USE shop").await?;
    conn.query_drop(format!("CREATE USER u IDENTIFIED BY '{SECRET}'")).await?;
    let duplicate = format!("INSERT INTO item VALUES (2, '{SECRET}', 0) {}", comment(1));
    ensure!(conn.query_drop(duplicate).await.unwrap_err().to_string().contains(SECRET));
    // The later executions take the synchronous path.
    let point_gets = 10..20;
    for trace in point_gets.clone() {
        conn.query_drop(format!("SELECT name FROM item WHERE id = 1 {}", comment(trace))).await?;
    }
    assert_eq!(conn.query_first("SELECT @@last_plan_from_cache").await?, Some(1));
    let prepared = conn.prep(format!("SELECT stock FROM item WHERE id = ? {}", comment(2))).await?;
    for _ in 0..5 {
        conn.exec_drop(&prepared, (1,)).await?;
    }
    conn.query_drop(format!("DO SLEEP(0.01) {}", comment(3))).await?;

    let spans = collector.flush(&mut conn).await?;
    let statements = || spans.iter().filter(|span| span.is_statement());
    let statement = |trace| statements().find(|span| span.trace == trace).context("no statement");
    let has_child = |parent: &Span, service: &str, name: &str| {
        let mut children = spans.iter().filter(|span| span.parent == Some(parent.id));
        children.any(|span| {
            span.trace == parent.trace && span.get("service.name") == service && span.name == name
        })
    };
    ensure!(statements().any(|span| span.name == "create_user" && span.parent.is_none()));
    let failed = statement(1)?;
    ensure!(failed.has_failed && failed.get("db.response.status_code") == "1062", "{failed:?}");
    ensure!(has_child(failed, "rutile-sql", "plan") && has_child(failed, "rutile-pd", "tso"), "{spans:#?}");
    for trace in point_gets {
        let span = statement(trace)?;
        assert_eq!(span.name, "select");
        assert_eq!(span.parent, Some(APPLICATION_SPAN));
        assert_eq!(span.get("db.namespace"), "shop");
        assert_eq!(span.get("db.query.text"), "SELECT NAME FROM `item` WHERE `id` = ?");
        assert_eq!(span.get("db.response.returned_rows"), "1");
        ensure!(!span.has_failed && has_child(span, "rutile-kv", "kv_get"), "{spans:#?}");
    }
    let executions = statements().filter(|span| span.get("db.query.text").contains("`stock` FROM"));
    let has_joined: Vec<bool> = executions.map(|span| span.trace == 2).collect();
    assert_eq!(has_joined, [true, false, false, false, false]);
    ensure!(has_child(statement(3)?, "rutile-sql", "User sleep"), "{spans:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statements_that_are_not_sampled_have_no_spans() -> Result<()> {
    let collector = Collector::start().await?;
    let server = Playground::start_with(&collector.flags("0", NO_LIMIT))?;
    let mut conn = server.connect("").await?;
    create_table(&mut conn).await?;
    for suffix in [
        String::new(),
        comment(1).replace("-01'", "-00'"),
        comment(1).replace("-01'", "'"),
        format!("WHERE name <> \"{}\"", comment(1)),
    ] {
        conn.query_drop(format!("UPDATE shop.item SET stock = stock + 1 {suffix}")).await?;
    }
    // Tracing is off in this SQL server, although it is on in the store and in PD.
    let other = SqlServer::start(&server)?;
    let update = format!("UPDATE shop.item SET stock = 0 {}", comment(1));
    connect(other.port, "").await?.query_drop(update).await?;

    let spans = collector.flush(&mut conn).await?;
    ensure!(spans.is_empty(), "{spans:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_cannot_exceed_the_rate_limit() -> Result<()> {
    let collector = Collector::start().await?;
    let server = Playground::start_with(&collector.flags("0", "1"))?;
    let mut conn = server.connect("").await?;
    let start = std::time::Instant::now();
    for trace in 1..=200 {
        conn.query_drop(format!("DO 1 {}", comment(trace))).await?;
    }
    let windows = start.elapsed().as_secs() as usize + 2;
    let traced = collector.flush(&mut conn).await?.iter().filter(|span| span.is_statement()).count();
    ensure!((1..=windows).contains(&traced), "{traced} statements were traced in {windows} seconds");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collector_that_hangs_only_loses_spans() -> Result<()> {
    let silent = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", silent.local_addr()?);
    let flags = ["--trace-endpoint", &url, "--trace-sample-ratio", "1", "--trace-rate-limit", NO_LIMIT];
    let mut server = Playground::start_with(&flags)?;
    let mut conn = server.connect("").await?;
    // These have more spans than fit into the queue.
    for _ in 0..100 {
        conn.query_drop("DO 1;".repeat(60)).await?;
    }
    until_async("the loss is logged", async || Ok(server.log().contains("spans could not be exported")))
        .await?;
    conn.disconnect().await?;
    server.stop()
}
