//! Load-based splitting: splits a region that is read heavily, so that PD can give its halves to different leaders.
//!
//! The split key is the median of the sampled reads, as in TiKV. A region is left alone if a split would not help:
//!
//! - It has a single replica, so there is nowhere to move a leader.
//! - It serves no more than a third of the store's reads, so PD can already move the load in small enough parts. This
//!   ends the splitting of an even load at four pieces, however heavy it is.
//! - Its reads concentrate on one key.
//! - It is also written heavily. Transactions that span the halves would lose one-phase commit.

use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::KeySample;
use tokio::sync::watch;

use super::service::Service;
use crate::config::LoadSplitConfig;
use crate::raftstore::region::leader_context;
use crate::raftstore::{RaftKv, RaftStore};

/// A region is not split unless it has this many keys read for each key written.
const READS_PER_WRITE_MIN: u64 = 20;
/// A region is not split unless it serves more than one in this many of the store's reads.
const STORE_SHARE_DIVISOR: u64 = 3;
/// Number of samples of a region below which they say too little.
const SAMPLES_MIN: usize = 20;

/// Checks the regions after each window, until `stop` is set.
pub(super) async fn run(
    service: Service,
    raft: Arc<RaftStore>,
    config: LoadSplitConfig,
    mut stop: watch::Receiver<bool>,
) {
    let window = config.window.0;
    let hot_reads = (config.keys_per_second as f64 * window.as_secs_f64()) as u64;
    while tokio::time::timeout(window, stop.wait_for(|stop| *stop)).await.is_err() {
        let mut samples = service.take_load_samples();
        let Some(reads_min) = reads_min(&samples, hot_reads) else { continue };
        samples.iter_mut().for_each(|sample| sample.key = txn_pd_key(&sample.key).into());
        samples.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        for (region, _) in
            raft.regions().into_iter().filter(|(region, leads)| *leads && region.peers.len() > 1)
        {
            let start = samples.partition_point(|sample| sample.key < region.start_key);
            let end =
                samples.partition_point(|sample| region.end_key.is_empty() || sample.key < region.end_key);
            let Some(key) = split_key(&samples[start..end], reads_min) else { continue };
            match raft.split(&leader_context(&region, raft.store_id()), vec![key]).await {
                Ok(_) => tracing::info!(region_id = %region.id(), "split a region because of its load"),
                Err(error) => tracing::info!(region_id = %region.id(), ?error, "load-based split postponed"),
            }
        }
    }
}

/// Returns the number of reads from which a region is split, given all samples of the store and the configured
/// threshold. Returns `None` if no region can have that many.
fn reads_min(samples: &[KeySample], hot_reads: u64) -> Option<u64> {
    let store_reads: u64 = samples.iter().map(|sample| sample.reads).sum();
    (store_reads >= hot_reads).then(|| hot_reads.max(store_reads / STORE_SHARE_DIVISOR + 1))
}

/// Returns the key that divides the reads of a region most evenly, given its samples in key order. Returns `None` if
/// the region should not be split.
fn split_key(samples: &[KeySample], reads_min: u64) -> Option<Bytes> {
    let (reads, writes) =
        samples.iter().fold((0, 0), |(reads, writes), sample| (reads + sample.reads, writes + sample.writes));
    if samples.len() < SAMPLES_MIN || reads < reads_min || reads < writes * READS_PER_WRITE_MIN {
        return None;
    }
    let mut before = 0;
    let candidates = samples.chunk_by(|a, b| a.key == b.key).map(|equal| {
        let smaller_half = before.min(reads - before);
        before += equal.iter().map(|sample| sample.reads).sum::<u64>();
        (smaller_half, &equal[0].key)
    });
    let (smaller_half, key) = candidates.max_by_key(|(smaller_half, _)| *smaller_half)?;
    (smaller_half >= reads / 4).then(|| key.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one sample for each of the keys 0 to 99.
    fn samples(accesses: impl Fn(u8) -> (u64, u64)) -> Vec<KeySample> {
        let sample =
            |key: u8| KeySample { key: vec![key].into(), reads: accesses(key).0, writes: accesses(key).1 };
        (0..100).map(sample).collect()
    }

    #[test]
    fn split_key_is_the_median_of_the_reads() {
        assert_eq!(split_key(&samples(|_| (10, 0)), 1000), Some(vec![50].into()));
        assert_eq!(
            split_key(&samples(|key| (if key >= 80 { 100 } else { 0 }, 0)), 1000),
            Some(vec![90].into())
        );
    }

    /// Splits one region until nothing changes, and returns the first key of each piece.
    fn split_repeatedly(samples: &[KeySample], hot_reads: u64) -> Vec<u8> {
        let reads_min = reads_min(samples, hot_reads).unwrap();
        let (mut pieces, mut starts) = (vec![samples], Vec::new());
        while let Some(piece) = pieces.pop() {
            match split_key(piece, reads_min) {
                Some(key) => {
                    let (left, right) = piece.split_at(piece.partition_point(|sample| sample.key < key));
                    pieces.extend([right, left]);
                }
                None => starts.push(piece[0].key[0]),
            }
        }
        starts
    }

    #[test]
    fn heavier_load_does_not_make_more_pieces() {
        assert_eq!(split_repeatedly(&samples(|_| (15, 0)), 1000), [0, 50]);
        for reads in [30, 1000, 1_000_000] {
            assert_eq!(split_repeatedly(&samples(|_| (reads, 0)), 1000), [0, 25, 50, 75]);
        }
    }

    #[test]
    fn region_is_not_split_in_vain() {
        assert_eq!(split_key(&samples(|_| (9, 0)), 1000), None, "too few reads");
        assert_eq!(
            split_key(&samples(|key| (if key == 40 { 5000 } else { 1 }, 0)), 1000),
            None,
            "one hot key"
        );
        assert_eq!(split_key(&samples(|_| (100, 10)), 1000), None, "many writes");
    }
}
