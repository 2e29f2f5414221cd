//! Network faults: a proxy in front of the store cuts connections in the middle of requests and responses. A
//! commit reports the true result, and reads are retried.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use crate::support::*;
use bytes::Bytes;
use rutile::playground::Playground;
use rutile_client::{Client, Error, LockOptions, ScanOptions, TxnOptions};
use rutile_proto::key::KeyRange;
use rutile_proto::pdpb;
use rutile_proto::pdpb::pd_client::PdClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Requests,
    Responses,
}

/// A pending, one-time connection cut.
#[derive(Clone, Copy, Debug)]
struct Cut {
    direction: Direction,
    /// Number of chunks in this direction to forward before cutting.
    chunks_left: usize,
}

#[derive(Default)]
struct ProxyState {
    cut: Option<Cut>,
    cuts: usize,
}

/// A TCP proxy to a store that can be armed to cut a connection.
#[derive(Clone)]
struct Proxy {
    addr: SocketAddr,
    state: Shared,
}

/// State shared by the proxy's tasks and the test.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<ProxyState>>);

impl Shared {
    fn lock(&self) -> std::sync::MutexGuard<'_, ProxyState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Proxy {
    async fn start(store: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Proxy { addr: listener.local_addr().unwrap(), state: Shared::default() };
        let state = proxy.state.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, store, state.clone()));
            }
        });
        proxy
    }

    fn arm(&self, direction: Direction, chunks_left: usize) {
        self.state.lock().cut = Some(Cut { direction, chunks_left });
    }

    /// Disarms the proxy. Returns whether it has cut a connection since it was armed.
    fn disarm(&self) -> bool {
        self.state.lock().cut.take().is_none()
    }

    fn cuts(&self) -> usize {
        self.state.lock().cuts
    }
}

impl ProxyState {
    /// Returns whether to cut the connection instead of forwarding a chunk.
    fn should_cut(&mut self, direction: Direction) -> bool {
        let Some(cut) = self.cut.as_mut().filter(|cut| cut.direction == direction) else { return false };
        if cut.chunks_left > 0 {
            cut.chunks_left -= 1;
            return false;
        }
        self.cut = None;
        self.cuts += 1;
        true
    }
}

async fn forward(mut client: TcpStream, store: SocketAddr, state: Shared) -> std::io::Result<()> {
    let mut store = TcpStream::connect(store).await?;
    client.set_nodelay(true)?;
    store.set_nodelay(true)?;
    let mut requests = vec![0; 1 << 16];
    let mut responses = vec![0; 1 << 16];
    loop {
        tokio::select! {
            read = client.read(&mut requests) => match read? {
                0 => return Ok(()),
                n if !state.lock().should_cut(Direction::Requests) => store.write_all(&requests[..n]).await?,
                _ => return Ok(()),
            },
            read = store.read(&mut responses) => match read? {
                0 => return Ok(()),
                n if !state.lock().should_cut(Direction::Responses) => client.write_all(&responses[..n]).await?,
                _ => return Ok(()),
            },
        }
    }
}

/// Returns a client that is connected to the store through the proxy, at least until the next cut.
///
/// The store registers its own address again every ten seconds, and a client asks for the address after a
/// cut. Each case therefore needs a new client.
async fn client_behind(proxy: &Proxy, playground: &Playground) -> Client {
    loop {
        register(proxy, playground).await;
        let client = grpc_client(playground).await;
        read(&client, &key("connect", 0)).await;
        if client.pd().all_stores().await.unwrap()[0].address == proxy.addr.to_string() {
            return client;
        }
    }
}

/// Registers the proxy's address in PD as the store's.
async fn register(proxy: &Proxy, playground: &Playground) {
    let pd = rutile_net::endpoint(&playground.addresses().pd.to_string()).unwrap();
    let mut pd = PdClient::connect(pd).await.unwrap();
    let header = Some(pdpb::RequestHeader {
        cluster_id: playground.client().cluster_id().get(),
        ..Default::default()
    });
    let mut store = playground.client().pd().all_stores().await.unwrap().remove(0);
    store.address = proxy.addr.to_string();
    let response =
        pd.put_store(pdpb::PutStoreRequest { header, store: Some(store) }).await.unwrap().into_inner();
    assert!(response.header.is_none_or(|h| h.error.is_none()));
}

struct Scenario {
    name: &'static str,
    options: TxnOptions,
    keys: Vec<Bytes>,
}

/// Returns scenarios for 1PC, async commit and 2PC, with and without pessimistic locks.
async fn scenarios(client: &Client) -> Vec<Scenario> {
    let autocommit = TxnOptions { autocommit: true, ..optimistic() };
    let cases = [
        ("one phase", autocommit, 3, false),
        ("async commit", optimistic(), 3, true),
        ("two phases", optimistic(), 300, true),
        ("pessimistic, one phase", pessimistic(), 3, false),
        ("pessimistic, async commit", pessimistic(), 3, true),
    ];
    let mut scenarios = Vec::new();
    for (name, options, count, split) in cases {
        let keys: Vec<Bytes> = (0..count).map(|i| key(name, i)).collect();
        if split {
            client.split_region(&keys[count / 2]).await.unwrap();
        }
        write(client, optimistic(), &keys, "0").await.unwrap();
        scenarios.push(Scenario { name, options, keys });
    }
    scenarios
}

/// Increments the number stored under every key.
async fn add_one(client: &Client, options: TxnOptions, keys: &[Bytes]) -> Result<(), Error> {
    let txn = client.begin(options).await?;
    if txn.mode() == rutile_client::TxnMode::Pessimistic {
        txn.locker().lock_keys(keys.to_vec(), LockOptions::default()).await?;
    }
    let before = txn.get(&keys[0]).await?.unwrap();
    let after: u64 = std::str::from_utf8(&before).unwrap().parse::<u64>().unwrap() + 1;
    for key in keys {
        txn.put(key.clone(), after.to_string())?;
    }
    txn.commit().await.map(drop)
}

/// Returns the number stored under the keys, asserting that all are equal.
async fn number(client: &Client, keys: &[Bytes], case: &str) -> u64 {
    let view = client.snapshot(client.timestamp().await.unwrap());
    let values = view.batch_get(keys.to_vec()).await.unwrap();
    assert_eq!(values.len(), keys.len(), "{case}");
    let first = values[&keys[0]].clone();
    assert!(values.values().all(|value| *value == first), "{case}: half of a transaction is visible");
    std::str::from_utf8(&first).unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_with_lost_response_reports_true_result() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let proxy = Proxy::start(playground.addresses().kv[0]).await;
    for Scenario { name, options, keys } in scenarios(&direct).await {
        for direction in [Direction::Requests, Direction::Responses] {
            let before = proxy.cuts();
            for chunks in 0..10 {
                let case = format!("{name}, {direction:?} cut after {chunks} chunks");
                let old = number(&direct, &keys, &case).await;
                let client = client_behind(&proxy, &playground).await;
                proxy.arm(direction, chunks);
                let result = add_one(&client, options.clone(), &keys).await;
                proxy.disarm();
                let new = number(&direct, &keys, &case).await;
                match result {
                    Ok(()) => assert_eq!(new, old + 1, "{case}: success"),
                    Err(error @ Error::ResultUndetermined(_)) => panic!("{case}: {error}"),
                    Err(error) => assert_eq!(new, old, "{case}: {error}"),
                }
            }
            assert!(proxy.cuts() >= before + 2, "{name}: {} cuts of {direction:?}", proxy.cuts() - before);
        }
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_are_retried() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let keys: Vec<Bytes> = (0..3000).map(|i| key("read", i)).collect();
    write(&direct, optimistic(), &keys, "a value").await.unwrap();
    direct.split_region(&keys[1500]).await.unwrap();
    let proxy = Proxy::start(playground.addresses().kv[0]).await;
    for direction in [Direction::Requests, Direction::Responses] {
        for chunks in 0..6 {
            let client = client_behind(&proxy, &playground).await;
            proxy.arm(direction, chunks);
            let view = client.snapshot(client.timestamp().await.unwrap());
            assert_eq!(view.get(&keys[7]).await.unwrap().as_deref(), Some(&b"a value"[..]));
            let found = view.batch_get(keys[1000..2000].to_vec()).await.unwrap();
            assert_eq!(found.len(), 1000);
            let pairs = view.scan(KeyRange::prefix(b"read"), ScanOptions::default()).collect().await.unwrap();
            assert!(pairs.iter().map(|p| &p.key).eq(&keys), "{} pairs", pairs.len());
            assert!(proxy.disarm(), "the proxy did not cut");
        }
    }
    playground.shutdown().await;
}

/// Many requests share the stream that breaks. Each one completes with a correct result.
#[tokio::test(flavor = "multi_thread")]
async fn all_requests_on_a_broken_stream_complete() {
    let playground = playground(|_| ()).await;
    let proxy = Proxy::start(playground.addresses().kv[0]).await;
    for chunks in 0..2 {
        let name = format!("many{chunks}");
        let client = client_behind(&proxy, &playground).await;
        proxy.arm(Direction::Responses, chunks);
        let writers = (0..200).map(|i| {
            let client = client.clone();
            let k = key(&name, i);
            async move {
                let result = write(&client, optimistic(), std::slice::from_ref(&k), "v").await;
                let seen = read(&client, &k).await;
                match result {
                    Ok(()) => assert_eq!(seen.as_deref(), Some("v")),
                    Err(error @ Error::ResultUndetermined(_)) => panic!("{error}"),
                    Err(error) => assert_eq!(seen, None, "{error}"),
                }
            }
        });
        futures::future::join_all(writers).await;
        assert!(proxy.disarm(), "the proxy did not cut");
    }
    playground.shutdown().await;
}
