//! Autocommit reads by primary key, which take no timestamp, beside commits whose requests are delayed.
//!
//! The lease of a lock's holder bounds its commit timestamp. A commit that a read has missed must therefore
//! fail if it insists on a timestamp from before that read.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_client::{Client, ScanOptions};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{self, BatchRollbackRequest, CommitRequest, Mutation, Op, PrewriteRequest};
use rutile_proto::reserved::TABLES;
use rutile_proto::tikvpb::tikv_client::TikvClient;
use rutile_tests::process::{Playground, SqlServer, connect};
use tonic::transport::Channel;

const MARKER: &str = "the row that is read";
const READ: &str = "SELECT v FROM t WHERE id = 1";

/// A writer that sends the requests of a transaction one by one. The transaction deletes the row.
struct Writer {
    client: Client,
    store: TikvClient<Channel>,
    key: Bytes,
}

impl Writer {
    /// Creates the table and its row.
    async fn new(db: &Playground) -> Result<Writer> {
        let create =
            format!("CREATE TABLE t (id INT PRIMARY KEY, v TEXT); INSERT INTO t VALUES (1, '{MARKER}')");
        db.connect("test").await?.query_drop(create).await?;
        let client = Client::connect(&[format!("127.0.0.1:{}", db.ports.pd)]).await?;
        let snapshot = client.snapshot(client.timestamp().await?);
        let pairs = snapshot.scan(KeyRange::prefix(TABLES), ScanOptions::default()).collect().await?;
        let has_marker = |value: &[u8]| value.windows(MARKER.len()).any(|bytes| bytes == MARKER.as_bytes());
        let key = pairs.into_iter().find(|pair| has_marker(&pair.value)).context("no row")?.key;
        let store = TikvClient::connect(format!("http://127.0.0.1:{}", db.ports.kv)).await?;
        Ok(Writer { client, store, key })
    }

    async fn context(&self) -> Result<Option<kvrpcpb::Context>> {
        Ok(Some(self.client.regions(&KeyRange::point(&self.key)).await?[0].0.context()))
    }

    /// Begins a transaction, and returns its prewrite request.
    async fn begin(&self) -> Result<PrewriteRequest> {
        let start_version = self.client.timestamp().await?.0;
        Ok(PrewriteRequest {
            context: self.context().await?,
            mutations: vec![Mutation { op: Op::Del as i32, key: self.key.clone(), ..Default::default() }],
            primary_lock: self.key.clone(),
            start_version,
            min_commit_ts: start_version + 1,
            lock_ttl: 600_000,
            ..Default::default()
        })
    }

    /// Sends a prewrite, and returns whether it has committed the transaction.
    async fn prewrite(&mut self, request: PrewriteRequest) -> Result<bool> {
        let response = self.store.kv_prewrite(request).await?.into_inner();
        ensure!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");
        Ok(response.one_pc_commit_ts > 0)
    }

    /// Sends a commit, and returns whether the store has accepted its timestamp.
    async fn commit(&mut self, start_version: u64, commit_version: u64) -> Result<bool> {
        let request = CommitRequest {
            context: self.context().await?,
            start_version,
            keys: vec![self.key.clone()],
            commit_version,
            ..Default::default()
        };
        let response = self.store.kv_commit(request).await?.into_inner();
        let is_expected = response.error.as_ref().is_none_or(|error| error.commit_ts_expired.is_some());
        ensure!(response.region_error.is_none() && is_expected, "{response:?}");
        Ok(response.error.is_none())
    }

    async fn roll_back(&mut self, start_version: u64) -> Result<()> {
        let request = BatchRollbackRequest {
            context: self.context().await?,
            start_version,
            keys: vec![self.key.clone()],
        };
        let response = self.store.kv_batch_rollback(request).await?.into_inner();
        ensure!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
        Ok(())
    }
}

/// Reads the row as text or as a prepared statement. Later executions use the cached plan.
async fn expect_row(conn: &mut Conn, is_prepared: bool) -> Result<()> {
    let value: Option<String> =
        if is_prepared { conn.exec_first(READ, ()).await? } else { conn.query_first(READ).await? };
    ensure!(value.as_deref() == Some(MARKER), "{value:?}");
    Ok(())
}

/// Connects to the SQL server in the store's process and to a separate one.
async fn readers(db: &Playground, server: &SqlServer) -> Result<[Conn; 2]> {
    Ok([db.connect("test").await?, connect(server.port, "test").await?])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_commit_does_not_precede_a_read_that_met_its_primary_lock() -> Result<()> {
    let db = Playground::start()?;
    let mut writer = Writer::new(&db).await?;
    let server = SqlServer::start(&db)?;
    for mut reader in readers(&db, &server).await? {
        for is_prepared in [false, false, false, true, true, true] {
            let prewrite = writer.begin().await?;
            let start_version = prewrite.start_version;
            writer.prewrite(prewrite).await?;
            let commit_ts = writer.client.timestamp().await?;
            expect_row(&mut reader, is_prepared).await?;
            ensure!(!writer.commit(start_version, commit_ts.0).await?, "the read has passed the lock");
            writer.roll_back(start_version).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_one_phase_commit_does_not_precede_a_read_by_the_holder_of_a_lock() -> Result<()> {
    let db = Playground::start()?;
    let mut writer = Writer::new(&db).await?;
    let server = SqlServer::start(&db)?;
    for mut reader in readers(&db, &server).await? {
        for (lock, unlock) in
            [("DO GET_LOCK('job', 100)", "DO RELEASE_LOCK('job')"), ("LOCK TABLES t READ", "UNLOCK TABLES")]
        {
            reader.query_drop(lock).await?;
            for is_prepared in [false, false, false, true, true, true] {
                let prewrite = writer.begin().await?;
                let start_version = prewrite.start_version;
                let max_commit_ts = writer.client.timestamp().await?.0;
                expect_row(&mut reader, is_prepared).await?;
                let has_committed =
                    writer.prewrite(PrewriteRequest { try_one_pc: true, max_commit_ts, ..prewrite }).await?;
                ensure!(!has_committed, "a commit precedes the read after {lock}");
                writer.roll_back(start_version).await?;
            }
            reader.query_drop(unlock).await?;
        }
    }
    Ok(())
}
