//! Runs the SQL layer against a strict stand-in for TiKV and its PD: Rutile's own servers behind proxies that
//! imitate the differences.
//!
//! Streams send their headers with the first response, versions are checked, and stores report TiKV's
//! version. Any Rutile-specific request aborts the call and fails the test.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, ensure};
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::response::Response;
use bytes::{Buf, BytesMut};
use futures::{StreamExt, stream};
use mysql_async::prelude::Queryable;
use prost::Message;
use rutile_net::{AccessPolicy, Dial};
use rutile_proto::kvrpcpb::Op;
use rutile_proto::release::Release;
use rutile_proto::tikvpb::BatchCommandsRequest;
use rutile_proto::tikvpb::batch_commands_request::request::Cmd;
use rutile_proto::{meta_storagepb as meta, pdpb, resource_manager as resources};
use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::wait::wait_until;
use rutile_tests::{ports, process};
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt;

use super::machines::{Shell, expect_contains, expect_failure, numbers, source, sql, start};

static VIOLATIONS: Mutex<Vec<String>> = Mutex::new(Vec::new());
/// Simulates the network latency of a real cluster.
const STATUS_DELAY: Duration = Duration::from_millis(200);

/// Validates a request, and returns the message to forward.
async fn validate_request(method: &str, message: Bytes) -> Result<Vec<u8>> {
    match method {
        "Bootstrap" | "PutStore" => {
            let mut request = pdpb::BootstrapRequest::decode(message)?;
            let version =
                std::mem::replace(&mut request.store.get_or_insert_default().version, "8.5.3".to_owned());
            ensure!(
                Release::parse(version.split('+').next().unwrap_or_default()) >= Some(Release(5, 0, 0)),
                "no batch split for {version}"
            );
            return Ok(request.encode_to_vec());
        }
        "BatchCommands" => {
            for request in BatchCommandsRequest::decode(message.clone())?.requests {
                match request.cmd {
                    Some(Cmd::Coprocessor(plan)) => ensure!(plan.tp < 1000, "unsupported tp {}", plan.tp),
                    Some(Cmd::Scan(scan)) => ensure!(scan.changed_since == 0, "a scan for changes"),
                    Some(Cmd::PessimisticLock(lock)) => ensure!(
                        lock.mutations.iter().all(|key| key.op() == Op::PessimisticLock),
                        "a shared lock"
                    ),
                    Some(Cmd::CheckTxnStatus(_)) => tokio::time::sleep(STATUS_DELAY).await,
                    _ => {}
                }
            }
        }
        _ => ensure!(
            !["Coprocessor", "Export", "TakeKeySamples", "Write", "MultiIngest"].contains(&method),
            "{method}"
        ),
    }
    Ok(message.into())
}

async fn forward(to: Channel, request: Request) -> Result<Response> {
    let (mut head, body) = request.into_parts();
    let method = head.uri.path().rsplit('/').next().unwrap_or_default().to_owned();
    let messages = stream::try_unfold(
        (body.into_data_stream(), BytesMut::new(), method),
        async |(mut body, mut read, method)| {
            while read.len() < 5 || read.len() < 5 + (&read[1..]).get_u32() as usize {
                let Some(more) = body.next().await else { return anyhow::Ok(None) };
                read.extend(more?);
            }
            let len = read.split_to(5).split_off(1).get_u32() as usize;
            let message = validate_request(&method, read.split_to(len).freeze())
                .await
                .inspect_err(|violation| VIOLATIONS.lock().unwrap().push(violation.to_string()))?;
            Ok(Some((
                [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat(),
                (body, read, method),
            )))
        },
    );
    head.version = axum::http::Version::HTTP_2;
    let response =
        to.oneshot(Request::from_parts(head, tonic::body::Body::new(Body::from_stream(messages)))).await?;
    let (head, body) = response.into_parts();
    let (first, rest) = http_body_util::BodyStream::new(body).into_future().await;
    Ok(Response::from_parts(
        head,
        Body::new(http_body_util::StreamBody::new(stream::iter(first).chain(rest))),
    ))
}

async fn proxy(port: u16, to: u16) -> Result<()> {
    let to = rutile_net::endpoint(&format!("127.0.0.1:{to}"))?.dial_lazy();
    let router = axum::Router::new().fallback(async move |request| {
        forward(to, request).await.unwrap_or_else(|error| Status::unavailable(error.to_string()).into_http())
    });
    tokio::spawn(rutile_net::serve(
        tokio::net::TcpListener::bind(("127.0.0.1", port)).await?,
        router,
        AccessPolicy::OPEN,
        std::future::pending(),
        drop,
    ));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_layer_runs_on_tikv() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let (shell, [pd, backend_pd, kv, backend_kv, port]) = (Shell::new()?, ports::free()?);
    proxy(pd, backend_pd).await?;
    proxy(kv, backend_kv).await?;
    let (dir, pd_flag) = (shell.dir().display(), format!("--pd 127.0.0.1:{pd}"));
    let _processes = [
        start(
            &shell,
            "pd",
            backend_pd,
            &format!(
                "pd --data-dir {dir}/pd --client-addr 127.0.0.1:{backend_pd} --advertise-client-addr 127.0.0.1:{pd}"
            ),
        )?,
        start(
            &shell,
            "kv",
            backend_kv,
            &format!(
                "kv --data-dir {dir}/kv --addr 127.0.0.1:{backend_kv} --advertise-addr 127.0.0.1:{kv} {pd_flag}"
            ),
        )?,
        start(
            &shell,
            "sql",
            port,
            &format!("sql --addr 127.0.0.1:{port} --status-addr 127.0.0.1:0 {pd_flag}"),
        )?,
    ];
    let shop = |statements: &str| sql(port, &format!("USE shop; {statements}"));
    sql(port, &format!("source {}", source("tests/releases/shop.sql").display()))?;
    shop(&format!(
        "CREATE TABLE big (id INT PRIMARY KEY, v BIGINT); INSERT INTO big SELECT id, id FROM {}",
        numbers(20_000)
    ))?;
    shop(
        "ALTER TABLE big ADD UNIQUE (v); ALTER TABLE big MODIFY v INT; ANALYZE TABLE big; ADMIN CHECK TABLE big, item",
    )?;
    ensure!(shop("SELECT COUNT(*), SUM(v) FROM big WHERE v % 2 GROUP BY v > 0")? == "10000\t100000000");
    expect_failure(shop(&format!("BACKUP DATABASE shop TO 'file://{dir}/backup'")), "mysqldump")?;
    wait_until("heartbeats come", || {
        Ok(!shell
            .run(&format!("curl -s 127.0.0.1:{backend_pd}/metrics"))?
            .contains("region_heartbeats_total 0"))
    })?;

    let mut other = process::connect(port, "shop").await?;
    let serializable = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; BEGIN; SELECT * FROM big WHERE id > 19990; UPDATE item SET stock = stock + 1 WHERE id = 1";
    other.query_drop(format!("{serializable}; COMMIT; {serializable}")).await?;
    for begin in ["DO 0", "BEGIN"] {
        let started = std::time::Instant::now();
        expect_failure(
            shop(&format!(
                "SET innodb_lock_wait_timeout = 1; {begin}; UPDATE item SET stock = 0 WHERE id = 1"
            )),
            "1205",
        )?;
        println!("the lock wait took {:?}", started.elapsed());
    }
    shop("INSERT INTO big VALUES (30000, 0)")?;
    expect_contains(&format!("{:?}", other.query_drop("COMMIT").await), "1213")?;
    assert_eq!(*VIOLATIONS.lock().unwrap(), [""; 0]);
    Ok(())
}

#[tokio::test]
async fn pd_serves_requests_that_tikv_sends() -> Result<()> {
    let cluster = Cluster::start()?;
    let channel = rutile_net::endpoint(&format!("127.0.0.1:{}", cluster.pds[0].port))?.dial().await?;
    let mut pd = pdpb::pd_client::PdClient::new(channel.clone());
    let cluster_id = pd
        .get_members(pdpb::GetMembersRequest::default())
        .await?
        .into_inner()
        .header
        .unwrap_or_default()
        .cluster_id;
    let header = || Some(pdpb::RequestHeader { cluster_id, ..Default::default() });
    ensure!(
        !pd.is_snapshot_recovering(pdpb::IsSnapshotRecoveringRequest { header: header() })
            .await?
            .into_inner()
            .marked
    );
    pd.report_min_resolved_ts(pdpb::ReportMinResolvedTsRequest {
        header: header(),
        store_id: 1,
        min_resolved_ts: 2,
    })
    .await?;

    let (mut storage, key) = (meta::meta_storage_client::MetaStorageClient::new(channel.clone()), || {
        Bytes::from("resource_group/settings")
    });
    let response = storage.get(meta::GetRequest { key: key(), ..Default::default() }).await?.into_inner();
    let start_revision = response.header.unwrap_or_default().revision + 1;
    let mut watch = storage
        .watch(meta::WatchRequest { key: key(), start_revision, ..Default::default() })
        .await?
        .into_inner();
    storage.put(meta::PutRequest { key: key(), value: "v".into(), ..Default::default() }).await?;
    ensure!(watch.message().await?.is_some_and(|response| response.events.len() == 1));
    ensure!(
        storage.delete(meta::DeleteRequest { key: key(), ..Default::default() }).await?.into_inner().deleted
            == 1
    );

    let mut manager = resources::resource_manager_client::ResourceManagerClient::new(channel);
    ensure!(
        manager
            .acquire_token_buckets(stream::iter([resources::TokenBucketsRequest {}]))
            .await?
            .into_inner()
            .message()
            .await?
            .is_some()
    );
    Ok(())
}
