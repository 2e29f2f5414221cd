//! Tests of the `SampleRows` command, against the rows that exist.

use std::collections::BTreeSet;

use bytes::Bytes;
use rutile_proto::kvrpcpb::*;

use super::{TxnHarness, b, mutation, prewrite_request, put};
use crate::commands;

/// Writes 3,000 keys in two distant clusters, deletes a third, and returns the others.
async fn fill(harness: &TxnHarness) -> BTreeSet<Bytes> {
    let key = |index: usize| format!("{}{index:05}", if index < 1000 { "b-0000" } else { "x-9999" });
    harness.write(10, 11, (0..3000).map(|index| put(&key(index), "value")).collect()).await;
    harness
        .write(20, 21, (0..3000).step_by(3).map(|index| mutation(Op::Del, &key(index), "")).collect())
        .await;
    (0..3000_usize).filter(|index| !index.is_multiple_of(3)).map(|index| b(&key(index))).collect()
}

fn request(cell_rate: f64, row_rate: f64) -> SampleRowsRequest {
    SampleRowsRequest {
        start_key: b("a"),
        end_key: b("z"),
        version: 100,
        cell_rate,
        row_rate,
        max_bytes: 1 << 20,
        ..Default::default()
    }
}

#[tokio::test]
async fn pages_of_a_full_read_have_each_row_once() {
    let harness = TxnHarness::new();
    let expected = fill(&harness).await;
    let mut request = SampleRowsRequest { max_bytes: 5000, ..request(1.0, 1.0) };
    let mut keys = Vec::<Bytes>::new();
    let mut pages = 0;
    while request.start_key < request.end_key {
        let response = commands::sample_rows(&harness.scheduler, &request).await.unwrap();
        assert_eq!(
            (response.rows, response.scanned_rows),
            (response.pairs.len() as f64, response.pairs.len() as u64)
        );
        keys.extend(response.pairs.into_iter().map(|pair| pair.key));
        request.start_key = response.end_key;
        pages += 1;
    }
    assert!(pages > 2 && keys.iter().eq(&expected), "{} keys in {pages} pages", keys.len());
}

#[tokio::test]
async fn cells_give_an_unbiased_sample_of_the_existing_rows() {
    const SEEDS: u64 = 20;
    let harness = TxnHarness::new();
    let existing = fill(&harness).await;
    let mut rows = 0.0;
    let mut keys = Vec::<Bytes>::new();
    for seed in 0..SEEDS {
        let request = SampleRowsRequest { seed, ..request(0.1, 0.02) };
        let response = commands::sample_rows(&harness.scheduler, &request).await.unwrap();
        assert!(response.end_key == request.end_key && response.scanned_rows < 1000, "seed {seed}");
        assert!(response.cell_starts.is_sorted() && response.cell_starts.len() <= response.pairs.len());
        rows += response.rows / SEEDS as f64;
        keys.extend(response.pairs.into_iter().map(|pair| pair.key));
    }
    assert!((1600.0..2400.0).contains(&rows), "{rows} rows instead of 2,000");
    assert!(keys.iter().all(|key| existing.contains(key)));
    let in_first_cluster = keys.iter().filter(|key| key.starts_with(b"b")).count() as f64 / keys.len() as f64;
    assert!((0.2..0.5).contains(&in_first_cluster), "{in_first_cluster} instead of a third");
}

#[tokio::test]
async fn locks_and_invalid_rates_are_reported() {
    let harness = TxnHarness::new();
    harness.prewrite(prewrite_request(30, vec![put("k", "v")])).await.unwrap();
    let error =
        commands::sample_rows(&harness.scheduler, &request(1.0, 1.0)).await.unwrap_err().split().unwrap();
    assert_eq!(error.locked.map(|lock| lock.lock_version), Some(30));
    harness.commit(30, 31, &["k"]).await.unwrap();
    assert_eq!(commands::sample_rows(&harness.scheduler, &request(0.0, 0.0)).await.unwrap().scanned_rows, 1);
    for rate in [-0.5, 1.5, f64::NAN] {
        assert!(commands::sample_rows(&harness.scheduler, &request(rate, 0.0)).await.is_err(), "{rate}");
    }
}
