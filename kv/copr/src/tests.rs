//! Coprocessor tests against a single unreplicated region.

mod histories;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use rutile_expr::{EvalContext, Expr, registry};
use rutile_kv_txn::scheduler::test_kv::{TestKv, test_scheduler};
use rutile_kv_txn::{Scheduler, commands};
use rutile_operators::agg::AggregateCall;
use rutile_operators::store_plan::{StorePlan, StoreStep, wire};
use rutile_proto::kvrpcpb::{CommitRequest, Context, Mutation, Op, PrewriteRequest};
use rutile_proto::{codec, copr, coprocessor};
use rutile_types::scan::{ScanColumn, ScanColumnSource, ScanSource, ScanSpec};
use rutile_types::{Datum, FieldType, row};

use super::Endpoint;
use super::cache::ColumnCache;
use super::spill::SpillFiles;

struct Store {
    endpoint: Endpoint,
    txns: Scheduler,
    kv: Arc<TestKv>,
}

fn key(handle: i64) -> Bytes {
    let mut key = b"t".to_vec();
    codec::encode_i64(&mut key, 7);
    key.extend_from_slice(b"_r");
    codec::encode_i64(&mut key, handle);
    key.into()
}

fn encode_row(v: i64, text: &str) -> Bytes {
    let mut out = Vec::new();
    row::encode(&[(1, &Datum::Int(v)), (2, &Datum::Bytes(text.as_bytes().to_vec()))], &mut out);
    out.into()
}

fn blob() -> FieldType {
    FieldType::varchar(1000, rutile_types::Collation::Binary)
}

/// Returns a scan of the handle, an integer column and a text column.
fn spec() -> Arc<ScanSpec> {
    let stored = |id, field_type| ScanColumn {
        field_type,
        from: ScanColumnSource::Stored { id, missing: Datum::Int(0) },
    };
    let columns = vec![
        ScanColumn { field_type: FieldType::bigint(), from: ScanColumnSource::Handle },
        stored(1, FieldType::bigint()),
        stored(2, blob()),
    ];
    Arc::new(ScanSpec { source: ScanSource::Rows, columns })
}

fn column(index: usize) -> Expr {
    let ty = if index == 2 { blob() } else { FieldType::bigint() };
    Expr::column(index, "x", ty)
}

fn call(name: &str, args: Vec<Expr>) -> Expr {
    registry::resolve(&EvalContext::default(), name, args).unwrap()
}

fn request(steps: Vec<StoreStep>, desc: bool, ts: u64) -> coprocessor::Request {
    request_with_scan(spec(), steps, desc, ts)
}

fn request_with_scan(
    scan: Arc<ScanSpec>,
    steps: Vec<StoreStep>,
    desc: bool,
    ts: u64,
) -> coprocessor::Request {
    let plan = StorePlan { scan, desc, steps };
    coprocessor::Request {
        tp: wire::REQUEST_KIND,
        data: wire::encode_plan(&plan, &EvalContext::default(), 0),
        ranges: vec![coprocessor::KeyRange { start: key(0), end: key(1 << 40) }],
        start_ts: ts,
        ..coprocessor::Request::default()
    }
}

fn endpoint(txns: &Scheduler, in_memory: usize, in_files: u64) -> Endpoint {
    let cache = ColumnCache::new(in_memory, SpillFiles::new(std::env::temp_dir(), in_files));
    Endpoint::start(txns.clone(), 2, cache).unwrap()
}

impl Store {
    fn new() -> Store {
        let (txns, kv) = test_scheduler();
        Store { endpoint: endpoint(&txns, 64 << 20, 0), txns, kv }
    }

    /// Prewrites rows. An empty value is a delete.
    async fn prewrite(&self, start_ts: u64, rows: &[(i64, Bytes)]) {
        let mutation = |(handle, value): &(i64, Bytes)| Mutation {
            op: if value.is_empty() { Op::Del } else { Op::Put } as i32,
            key: key(*handle),
            value: value.clone(),
            ..Mutation::default()
        };
        let request = PrewriteRequest {
            mutations: rows.iter().map(mutation).collect(),
            primary_lock: key(rows[0].0),
            start_version: start_ts,
            lock_ttl: 10_000,
            ..PrewriteRequest::default()
        };
        assert_eq!(commands::prewrite(&self.txns, request).await.unwrap().errors, []);
    }

    async fn write(&self, start_ts: u64, commit_ts: u64, rows: &[(i64, Bytes)]) {
        self.prewrite(start_ts, rows).await;
        self.commit(start_ts, commit_ts, rows).await;
    }

    async fn commit(&self, start_ts: u64, commit_ts: u64, rows: &[(i64, Bytes)]) {
        let keys = rows.iter().map(|(handle, _)| key(*handle)).collect();
        let commit = CommitRequest {
            keys,
            start_version: start_ts,
            commit_version: commit_ts,
            ..CommitRequest::default()
        };
        assert_eq!(commands::commit(&self.txns, &commit).await.unwrap().error, None);
    }

    /// Returns an endpoint over the same data without a column cache.
    fn without_cache(&self) -> Store {
        self.with_cache_capacity(0, 0)
    }

    /// Returns an endpoint over the same data with the given column cache capacities, in bytes.
    fn with_cache_capacity(&self, in_memory: usize, in_files: u64) -> Store {
        let txns = self.txns.clone();
        let kv = Arc::clone(&self.kv);
        Store { endpoint: endpoint(&txns, in_memory, in_files), txns, kv }
    }

    async fn send(&self, request: coprocessor::Request) -> coprocessor::Response {
        self.endpoint.handle(request).await.expect("the kind is known")
    }

    /// Returns the rows of one page.
    async fn rows(&self, request: coprocessor::Request) -> (Vec<Vec<Datum>>, coprocessor::Response) {
        let response = self.send(request).await;
        (decode_rows(&response), response)
    }
}

fn decode_rows(response: &coprocessor::Response) -> Vec<Vec<Datum>> {
    assert_eq!(response.other_error, "");
    let output = copr::Answer::decode(response.data.clone()).unwrap();
    assert!(output.error.is_none(), "{:?}", output.error);
    let mut rows = Vec::new();
    for batch in wire::decode_batches(output.rows).unwrap() {
        for row in 0..batch.num_rows() {
            let value = |array: &arrow::array::ArrayRef| {
                let is_int = array.data_type() == &arrow::datatypes::DataType::Int64;
                let ty = if is_int { FieldType::bigint() } else { blob() };
                rutile_types::array::datum_at(array, &ty, row)
            };
            rows.push(batch.columns().iter().map(value).collect());
        }
    }
    rows
}

async fn store_with_rows(count: i64) -> Store {
    let store = Store::new();
    let text = |i: i64| match i {
        // Too long to be inlined in its write record.
        3 => "long".repeat(1100),
        _ if i % 3 == 0 => "long".repeat(100),
        _ => format!("text {i}"),
    };
    let rows: Vec<_> = (1..=count).map(|i| (i, encode_row(i % 10, &text(i)))).collect();
    store.write(10, 20, &rows).await;
    store
}

fn ints(rows: &[Vec<Datum>], column_index: usize) -> Vec<i64> {
    rows.iter().filter_map(|row| row[column_index].as_i64()).collect()
}

#[tokio::test]
async fn filter_returns_complete_rows() {
    let store = store_with_rows(1000).await;
    let filter = StoreStep::Filter(vec![call("=", vec![column(1), Expr::int(3)])]);
    let (rows, response) = store.rows(request(vec![filter], false, 30)).await;
    assert_eq!(ints(&rows, 0), (0..100).map(|i| i * 10 + 3).collect::<Vec<_>>());
    assert_eq!(rows[0][2], Datum::Bytes("long".repeat(1100).into_bytes()));
    assert_eq!(rows[1][2], Datum::Bytes(b"text 13".to_vec()));
    assert!(response.range.is_none());
    let (before, _) = store.rows(request(Vec::new(), false, 19)).await;
    assert!(before.is_empty());
}

#[tokio::test]
async fn timestamps_are_converted_to_local_time_once() {
    let store = Store::new();
    let mut value = Vec::new();
    row::encode(&[(1, &Datum::Time(rutile_types::Time::datetime(2024, 5, 1, 2, 0, 0, 0)))], &mut value);
    store.write(10, 20, &[(1, value.into())]).await;
    let ctx =
        EvalContext { time_zone: rutile_types::TimeZone::parse("+09:00").unwrap(), ..EvalContext::default() };
    let field_type = FieldType::timestamp(0);
    let steps = vec![StoreStep::Project(vec![call("hour", vec![Expr::column(0, "at", field_type.clone())])])];
    let columns =
        vec![ScanColumn { field_type, from: ScanColumnSource::Stored { id: 1, missing: Datum::Null } }];
    let plan =
        StorePlan { scan: Arc::new(ScanSpec { source: ScanSource::Rows, columns }), desc: false, steps };
    let data = wire::encode_plan(&plan, &ctx, 0);
    let (rows, _) = store.rows(coprocessor::Request { data, ..request(Vec::new(), false, 30) }).await;
    assert_eq!(ints(&rows, 0), [11]);
}

#[tokio::test]
async fn pages_resume_where_they_stopped() {
    let store = store_with_rows(1000).await;
    for desc in [false, true] {
        let mut got = Vec::new();
        let mut next = request(Vec::new(), desc, 30);
        next.paging_size = 100;
        loop {
            let (rows, response) = store.rows(next.clone()).await;
            assert!(rows.len() < 600, "a page of {} rows", rows.len());
            got.extend(ints(&rows, 0));
            let Some(covered) = response.range else { break };
            if desc {
                next.ranges[0].end = covered.start;
            } else {
                next.ranges[0].start = covered.end;
            }
        }
        let mut expected: Vec<i64> = (1..=1000).collect();
        if desc {
            expected.reverse();
        }
        assert_eq!(got, expected);
    }
}

#[tokio::test]
async fn pages_end_at_the_size_for_which_the_caller_has_memory() {
    let store = store_with_rows(5000).await;
    let count = AggregateCall { name: "count".into(), args: Vec::new(), ..AggregateCall::default() };
    let grouped = StoreStep::Aggregate { group: vec![column(0)], calls: vec![count], streaming: false };
    for steps in [Vec::new(), vec![grouped]] {
        let mut next = coprocessor::Request { page_bytes_max: 1000, ..request(steps, false, 30) };
        let mut handles = Vec::new();
        loop {
            let (rows, response) = store.rows(next.clone()).await;
            assert!(rows.len() < 5000, "a page of all rows");
            handles.extend(ints(&rows, 0));
            let Some(covered) = response.range else { break };
            next.ranges[0].start = covered.end;
        }
        handles.sort_unstable();
        assert_eq!(handles, (1..=5000).collect::<Vec<i64>>());
    }
}

#[tokio::test]
async fn aggregate_top_n_and_limit() {
    let store = store_with_rows(1000).await;
    let count = AggregateCall { name: "count".into(), args: Vec::new(), ..AggregateCall::default() };
    let step = StoreStep::Aggregate { group: vec![column(1)], calls: vec![count], streaming: false };
    let (mut groups, _) = store.rows(request(vec![step], false, 30)).await;
    groups.sort_by_key(|row| row[0].as_i64());
    assert_eq!(ints(&groups, 0), (0..10).collect::<Vec<_>>());
    assert_eq!(ints(&groups, 1), vec![100; 10]);
    let top = StoreStep::TopN { keys: vec![(column(1), true), (column(0), false)], limit: 2 };
    let (first, _) = store.rows(request(vec![top], false, 30)).await;
    assert_eq!(ints(&first, 0), [9, 19]);
    let (limited, _) = store.rows(request(vec![StoreStep::Limit(3)], true, 30)).await;
    assert_eq!(ints(&limited, 0), [1000, 999, 998]);
}

#[tokio::test]
async fn versions_and_locks() {
    let store = store_with_rows(10).await;
    store.write(40, 50, &[(5, encode_row(77, "new"))]).await;
    let value = |rows: &[Vec<Datum>]| ints(rows, 1)[4];
    assert_eq!(value(&store.rows(request(Vec::new(), false, 45)).await.0), 5);
    assert_eq!(value(&store.rows(request(Vec::new(), false, 55)).await.0), 77);
    store.prewrite(60, &[(6, encode_row(88, "locked"))]).await;
    assert_eq!(store.rows(request(Vec::new(), false, 55)).await.0.len(), 10);
    let response = store.send(request(Vec::new(), false, 65)).await;
    assert_eq!(response.locked.expect("a blocking lock").lock_version, 60);
    // The lock's transaction is known to commit after the read.
    let mut bypassing = request(Vec::new(), false, 65);
    bypassing.context = Some(Context { resolved_locks: vec![60], ..Context::default() });
    assert_eq!(store.rows(bypassing).await.0.len(), 10);
}

#[tokio::test]
async fn unchanged_region_hits_the_coprocessor_cache() {
    let store = store_with_rows(10).await;
    let mut cacheable = request(Vec::new(), false, 30);
    cacheable.is_cache_enabled = true;
    let first = store.send(cacheable.clone()).await;
    assert!(first.can_be_cached);
    cacheable.cache_if_match_version = first.cache_last_version;
    assert!(store.send(cacheable.clone()).await.is_cache_hit);
    store.write(40, 50, &[(5, encode_row(77, "new"))]).await;
    let again = store.send(cacheable).await;
    assert!(!again.is_cache_hit);
    // A later snapshot would see more than this one.
    assert!(!again.can_be_cached);
}

#[tokio::test]
async fn bad_requests_are_rejected_with_a_reason() {
    let store = store_with_rows(10).await;
    let error_for = async |change: &dyn Fn(&mut coprocessor::Request)| {
        let mut request = request(Vec::new(), false, 30);
        change(&mut request);
        let response = store.send(request).await;
        assert!(response.data.is_empty());
        response.other_error
    };
    assert!(
        error_for(&|r| r.data = Bytes::from_static(b"\xff\xff garbage")).await.contains("malformed plan")
    );
    assert!(error_for(&|r| r.data = Bytes::new()).await.contains("version"));
    assert!(error_for(&|r| r.ranges.clear()).await.contains("no ranges"));
    assert!(error_for(&|r| r.ranges[0].end = Bytes::new()).await.contains("without bounds"));
    assert!(error_for(&|r| r.ranges[0].end = key(-5)).await.contains("cross"));
    assert!(error_for(&|r| r.ranges.push(r.ranges[0].clone())).await.contains("not in order"));
    let changed = |change: &dyn Fn(&mut copr::Plan)| {
        let filter = StoreStep::Filter(vec![call("=", vec![column(1), Expr::int(3)])]);
        let mut plan = copr::Plan::decode(request(vec![filter], false, 30).data).unwrap();
        change(&mut plan);
        Bytes::from(plan.encode_to_vec())
    };
    let filter = |plan: &mut copr::Plan, change: &dyn Fn(&mut copr::Expr)| {
        if let Some(copr::step::Step::Filter(filter)) = &mut plan.steps[0].step {
            change(&mut filter.predicates[0]);
        }
    };
    let unknown = changed(&|plan| {
        filter(plan, &|expr| {
            let Some(copr::node::Node::Call(call)) = &mut expr.nodes[2].node else { panic!("a call") };
            call.function = "no_such_function".into();
        });
    });
    assert!(error_for(&|r| r.data = unknown.clone()).await.contains("unknown function no_such_function"));
    let missing_argument = changed(&|plan| filter(plan, &|expr| drop(expr.nodes.remove(0))));
    assert!(error_for(&|r| r.data = missing_argument.clone()).await.contains("too few arguments"));
    let outside = changed(&|plan| {
        filter(plan, &|expr| {
            let Some(copr::node::Node::Column(column)) = &mut expr.nodes[0].node else { panic!("a column") };
            column.index = 99;
        });
    });
    assert!(error_for(&|r| r.data = outside.clone()).await.contains("no column 99"));
    let newer = changed(&|plan| plan.version = 99);
    assert!(error_for(&|r| r.data = newer.clone()).await.contains("version 99"));
    // A call with too few arguments fails only its request, not the store.
    let short = changed(&|plan| {
        filter(plan, &|expr| {
            expr.nodes.remove(0);
            let Some(copr::node::Node::Call(call)) = &mut expr.nodes[1].node else { panic!("a call") };
            call.args = 1;
        });
    });
    let _ = error_for(&|r| r.data = short.clone()).await;
    assert_eq!(store.rows(request(Vec::new(), false, 30)).await.0.len(), 10);
}

#[tokio::test]
async fn ranges_outside_the_region_are_a_region_error() {
    let store = store_with_rows(10).await;
    store.kv.set_end(b"a");
    let response = store.send(request(Vec::new(), false, 30)).await;
    assert!(response.region_error.is_some_and(|error| error.key_not_in_region.is_some()));
}

#[tokio::test]
async fn evaluation_errors_keep_their_number() {
    let store = store_with_rows(10).await;
    let overflow = call("*", vec![call("+", vec![column(1), Expr::int(i64::MAX)]), Expr::int(2)]);
    let response = store.send(request(vec![StoreStep::Project(vec![overflow])], false, 30)).await;
    let output = copr::Answer::decode(response.data).unwrap();
    assert_eq!(output.error.expect("an overflow").code, 1690);
}
