//! A bounded, uniform sample of the keys that requests access. Whenever the sample is full, half of it is
//! discarded and the sampling rate is halved.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::kvrpcpb::KeySample;

const SAMPLES_MAX: usize = 2048;
const KEY_BYTES_MAX: usize = 40;
/// Maximum number of keys sampled from one request.
const KEYS_MAX: usize = 4;

/// The kind of access to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum KeyAccess {
    Read,
    Write,
}

/// The key sampler of a store.
#[derive(Default)]
pub struct KeySamples {
    /// Number of requests skipped per sampled request; one less than a power of two.
    skip_mask: AtomicU64,
    samples: Mutex<Vec<KeySample>>,
}

impl KeySamples {
    /// Records the keys of a request.
    pub fn record<'a>(
        &self,
        access: KeyAccess,
        keys: impl IntoIterator<Item = &'a Bytes, IntoIter: ExactSizeIterator>,
    ) {
        if rand::random::<u64>() & self.skip_mask.load(Ordering::Relaxed) != 0 {
            return;
        }
        let keys = keys.into_iter();
        let step = keys.len().div_ceil(KEYS_MAX).max(1);
        let (reads, writes) = if access == KeyAccess::Read { (step as u64, 0) } else { (0, step as u64) };
        let mut samples = self.samples.lock();
        for key in keys.skip(rand::random_range(0..step)).step_by(step) {
            samples.push(KeySample {
                key: Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]),
                reads,
                writes,
            });
        }
        if samples.len() >= SAMPLES_MAX {
            samples.retain(|_| rand::random());
            self.skip_mask.store(self.skip_mask.load(Ordering::Relaxed) * 2 + 1, Ordering::Relaxed);
        }
    }

    /// Returns the weighted samples and resets the sampler.
    pub fn take(&self) -> Vec<KeySample> {
        let mut samples = self.samples.lock();
        let weight = self.skip_mask.swap(0, Ordering::Relaxed) + 1;
        samples
            .drain(..)
            .map(|KeySample { key, reads, writes }| KeySample {
                key,
                reads: reads * weight,
                writes: writes * weight,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weighted_samples_estimate_request_count() {
        let (samples, key) = (KeySamples::default(), Bytes::from("k"));
        for _ in 0..100_000 {
            samples.record(KeyAccess::Write, [&key; 10]);
        }
        let drained = samples.take();
        let writes: u64 = drained.iter().map(|sample| sample.writes).sum();
        assert!(drained.len() <= SAMPLES_MAX && (600_000..1_400_000).contains(&writes), "{writes}");
        assert!(samples.take().is_empty());
    }
}
