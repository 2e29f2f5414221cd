//! Access of client certificates to the SQL layer's keys and to the cluster's clock.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use rutile_proto::kvrpcpb::{self, GetRequest, ScanRequest, ScanResponse};
use rutile_proto::pdpb::{self, GetMembersRequest, GetMembersResponse, GetRegionRequest, GetRegionResponse};
use rutile_proto::tikvpb::batch_commands_request::{Request as BatchRequest, request::Cmd};
use rutile_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use rutile_proto::{coprocessor, key};
use tikv_client::{ColumnFamily, RawClient, TransactionClient, TransactionOptions};

use super::machines::{TlsCluster, expect_contains, numbers, sql};

fn config(cluster: &TlsCluster, cert_dir: &str) -> tikv_client::Config {
    let [ca, cert, key] =
        ["ca.crt", "tls.crt", "tls.key"].map(|file| cluster.shell.path(&format!("{cert_dir}/{file}")));
    tikv_client::Config::default().with_security(ca, cert, key)
}

/// Sends messages to a gRPC method with the certificate in `cert_dir`, and returns the responses.
fn call<R: Message + Default>(
    cluster: &TlsCluster,
    cert_dir: &str,
    method: &str,
    requests: &[impl Message],
) -> Result<Vec<R>> {
    let mut body = Vec::new();
    for request in requests {
        body.push(0);
        body.extend((request.encoded_len() as u32).to_be_bytes());
        request.encode(&mut body)?;
    }
    std::fs::write(cluster.shell.path("request"), body)?;
    let port = if method.starts_with("pdpb") { cluster.pd[0].port } else { cluster.kv[0].port };
    cluster.shell.run(&format!(
        "curl -sS -m 60 --cacert authority/ca.crt --cert {cert_dir}/tls.crt --key {cert_dir}/tls.key \
         -H 'content-type: application/grpc' --data-binary @request https://127.0.0.1:{port}/{method} >response"
    ))?;
    let body = std::fs::read(cluster.shell.path("response"))?;
    let mut responses = Vec::new();
    let mut rest = &body[..];
    while let Some(([_, len @ ..], messages)) = rest.split_first_chunk::<5>() {
        let (message, next) = messages.split_at(u32::from_be_bytes(*len) as usize);
        responses.push(R::decode(message)?);
        rest = next;
    }
    ensure!(!responses.is_empty(), "no response from {method}");
    Ok(responses)
}

fn pd_header(cluster: &TlsCluster) -> Result<Option<pdpb::RequestHeader>> {
    let members: Vec<GetMembersResponse> =
        call(cluster, "client", "pdpb.PD/GetMembers", &[GetMembersRequest::default()])?;
    let cluster_id = members[0].header.as_ref().context("no header")?.cluster_id;
    Ok(Some(pdpb::RequestHeader { cluster_id, ..Default::default() }))
}

/// Returns the request context for the region of a key.
fn context(cluster: &TlsCluster, key: &[u8]) -> Result<Option<kvrpcpb::Context>> {
    let region_key = key::txn_pd_key(key).into();
    let request = GetRegionRequest { header: pd_header(cluster)?, region_key, ..Default::default() };
    let found: GetRegionResponse = call(cluster, "client", "pdpb.PD/GetRegion", &[request])?.remove(0);
    let region = found.region.context("no region")?;
    Ok(Some(kvrpcpb::Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: region.peers.first().copied(),
        ..Default::default()
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn tikv_client_sees_and_changes_only_its_own_keys() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    let port = cluster.sql[0].port;
    let pd = vec![cluster.pd_endpoints.clone()];
    // Write every kind of record, so that the scan below finds any whose prefix is not reserved.
    let backup = format!("file://{}", cluster.shell.path("backups/shop"));
    sql(
        port,
        &format!(
            "CREATE DATABASE shop; USE shop; CREATE USER clerk IDENTIFIED BY 'secret';
             CREATE TABLE item (id SERIAL PRIMARY KEY, n INT, name TEXT, KEY (n));
             INSERT INTO item (n, name) SELECT id, REPEAT('x', 400) FROM {}; ANALYZE TABLE item;
             BACKUP DATABASE shop TO '{backup}' CONTINUOUS; RESTORE DATABASE shop AS copy FROM '{backup}'",
            numbers(100)
        ),
    )?;

    let client = TransactionClient::new_with_config(pd.clone(), config(&cluster, "client")).await?;
    let own_keys = ["a", "mykey", "table", "zebra"];
    let mut txn = client.begin_pessimistic().await?;
    for key in own_keys {
        txn.put(key.to_owned(), "v").await?;
    }
    txn.commit().await?;
    let now = client.current_timestamp().await?;
    let mut snapshot = client.snapshot(now.clone(), TransactionOptions::new_optimistic());
    let keys: Vec<Vec<u8>> = snapshot.scan_keys(.., 10_000).await?.map(Vec::from).collect();
    ensure!(keys == own_keys.map(str::as_bytes), "{keys:?}");
    expect_contains(&format!("{:?}", snapshot.get("m/v".to_owned()).await), "reserved for SQL")?;
    client.cleanup_locks(.., &now, Default::default()).await?;

    let admin = TransactionClient::new_with_config(pd.clone(), config(&cluster, "admin")).await?;
    let mut snapshot = admin.snapshot(admin.current_timestamp().await?, TransactionOptions::new_optimistic());
    ensure!(snapshot.get("m/v".to_owned()).await?.is_some());

    let raw = RawClient::new_with_config(pd, config(&cluster, "client")).await?;
    raw.put("mykey".to_owned(), "raw").await?;
    ensure!(raw.get("mykey".to_owned()).await? == Some(b"raw".to_vec()));
    for cf in [ColumnFamily::Default, ColumnFamily::Lock, ColumnFamily::Write] {
        let raw = raw.with_cf(cf);
        expect_contains(&format!("{:?}", raw.delete(key::txn_pd_key(b"m/v")).await), "reserved for SQL")?;
        raw.delete_range("a".to_owned().."zz".to_owned()).await?;
    }
    ensure!(raw.get("mykey".to_owned()).await?.is_none());
    let check =
        "ADMIN CHECK TABLE shop.item; CREATE TABLE shop.t (n INT); SELECT SUM(LENGTH(name)) FROM shop.item";
    ensure!(sql(port, check)? == "40000");
    Ok(())
}

#[test]
fn batch_commands_and_the_coprocessor_are_restricted() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    sql(cluster.sql[0].port, "CREATE USER clerk")?;
    let context = context(&cluster, b"m_account/")?;
    let get =
        GetRequest { context: context.clone(), key: "m/v".into(), version: u64::MAX, ..Default::default() };
    let scan = ScanRequest {
        context: context.clone(),
        start_key: Bytes::from_static(b"m_"),
        end_key: Bytes::from_static(b"ma"),
        version: u64::MAX,
        limit: 10,
        ..Default::default()
    };
    let plan = coprocessor::Request { context, ..Default::default() };
    let commands =
        [Cmd::Get(Box::new(get)), Cmd::Coprocessor(Box::new(plan)), Cmd::Scan(Box::new(scan.clone()))];
    let batch = [BatchCommandsRequest {
        requests: commands.map(|cmd| BatchRequest { cmd: Some(cmd) }).into(),
        request_ids: vec![1, 2, 3],
        ..Default::default()
    }];
    let scan = [scan];
    for (cert_dir, refusals) in [("client", 2), ("admin", 0)] {
        let responses: Vec<BatchCommandsResponse> =
            call(&cluster, cert_dir, "tikvpb.Tikv/BatchCommands", &batch)?;
        ensure!(responses.iter().map(|message| message.responses.len()).sum::<usize>() == 3);
        let unary: Vec<ScanResponse> = call(&cluster, cert_dir, "tikvpb.Tikv/KvScan", &scan)?;
        let responses = format!("{responses:?}");
        let unary = format!("{unary:?}");
        ensure!(responses.matches("reserved for SQL").count() == refusals, "{cert_dir}: {responses}");
        for text in [responses, unary] {
            ensure!(text.contains("m_account/clerk") == (cert_dir == "admin"), "{cert_dir}: {text}");
        }
    }
    Ok(())
}

#[test]
fn large_timestamp_requests_do_not_push_the_clock_ahead() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    let request =
        pdpb::TsoRequest { header: pd_header(&cluster)?, count: (1 << 18) - 1, ..Default::default() };
    let responses: Vec<pdpb::TsoResponse> = call(&cluster, "client", "pdpb.PD/Tso", &vec![request; 3000])?;
    ensure!(responses.len() == 3000);
    let last_ms = responses[2999].timestamp.as_ref().context("no timestamp")?.physical as u64;
    ensure!(
        last_ms <= rutile_base::clock::now_ms() + 100,
        "{} ms ahead",
        last_ms - rutile_base::clock::now_ms()
    );
    Ok(())
}
