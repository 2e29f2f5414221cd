//! Benchmark of timestamp throughput. It prints the rates and asserts only that timestamps increase.

use std::time::{Duration, Instant};

use crate::support::*;
use rutile_proto::ids::Timestamp;
use rutile_proto::pdpb::pd_client::PdClient;
use rutile_proto::pdpb::{RequestHeader, TsoRequest};
use tokio_stream::wrappers::ReceiverStream;

const DURATION: Duration = Duration::from_secs(3);
const CALLERS: [usize; 3] = [1, 16, 256];

/// Runs `callers` tasks in a closed loop and prints their combined rate.
async fn measure<F: Future<Output = u64> + Send + 'static>(
    label: &str,
    callers: usize,
    caller: impl Fn(Instant) -> F,
) {
    let start = Instant::now();
    let tasks: Vec<_> = (0..callers).map(|_| tokio::spawn(caller(start + DURATION))).collect();
    let mut count = 0;
    for task in tasks {
        count += task.await.unwrap();
    }
    println!("{label}, {callers} callers: {:.0}/s", count as f64 / start.elapsed().as_secs_f64());
}

#[ignore = "benchmark that takes several seconds"]
#[tokio::test(flavor = "multi_thread")]
async fn timestamps_per_second() {
    let playground = playground(|_| ()).await;
    for callers in CALLERS {
        for (transport, client) in clients(&playground).await {
            measure(&format!("timestamps of the client, {transport}, batched"), callers, |until| {
                let client = client.clone();
                async move {
                    let mut count = 0;
                    let mut last = Timestamp::ZERO;
                    while Instant::now() < until {
                        let next = client.timestamp().await.unwrap();
                        assert!(next > last);
                        count += 1;
                        last = next;
                    }
                    count
                }
            })
            .await;
        }
    }
    let address = format!("http://{}", playground.addresses().pd);
    let cluster_id = playground.client().cluster_id().get();
    for size in [1, 64, 10_000] {
        for callers in CALLERS {
            measure(&format!("requests for {size} on a stream each"), callers, |until| {
                let address = address.clone();
                async move {
                    let mut pd = PdClient::connect(address).await.unwrap();
                    let (tx, rx) = tokio::sync::mpsc::channel(1);
                    let mut responses = pd.tso(ReceiverStream::new(rx)).await.unwrap().into_inner();
                    let mut count = 0;
                    let mut last = Timestamp::ZERO;
                    while Instant::now() < until {
                        let header = Some(RequestHeader { cluster_id, ..Default::default() });
                        tx.send(TsoRequest { header, count: size, ..Default::default() }).await.unwrap();
                        let response = responses.message().await.unwrap().unwrap();
                        let next = Timestamp::from(&response.timestamp.unwrap());
                        assert!(next.0 >= last.0 + u64::from(size) && response.count == size);
                        count += 1;
                        last = next;
                    }
                    count
                }
            })
            .await;
        }
    }
    playground.shutdown().await;
}
