//! Which keys are in use: an even sample of the requests, of bounded size. Whenever it is full, half of it goes and half as many are taken.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::kvrpcpb::KeySample;

const SAMPLES_MAX: usize = 2048;
const KEY_BYTES_MAX: usize = 40;
/// Keys of one request that stand for all of them.
const KEYS_MAX: usize = 4;

/// What a request does with its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Use {
    Read,
    Write,
}

/// The sample of a store.
#[derive(Default)]
pub struct KeySamples {
    /// So many requests are left out for each that is taken; one less than a power of two.
    left_out: AtomicU64,
    samples: Mutex<Vec<KeySample>>,
}

impl KeySamples {
    /// A request has come.
    pub fn note<'a>(
        &self,
        used: Use,
        keys: impl IntoIterator<Item = &'a Bytes, IntoIter: ExactSizeIterator>,
    ) {
        if rand::random::<u64>() & self.left_out.load(Ordering::Relaxed) != 0 {
            return;
        }
        let keys = keys.into_iter();
        let step = keys.len().div_ceil(KEYS_MAX).max(1);
        let (reads, writes) = if used == Use::Read { (step as u64, 0) } else { (0, step as u64) };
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
            self.left_out.store(self.left_out.load(Ordering::Relaxed) * 2 + 1, Ordering::Relaxed);
        }
    }

    /// Gives the sample, and begins anew.
    pub fn take(&self) -> Vec<KeySample> {
        let mut samples = self.samples.lock();
        let each = self.left_out.swap(0, Ordering::Relaxed) + 1;
        samples
            .drain(..)
            .map(|KeySample { key, reads, writes }| KeySample {
                key,
                reads: reads * each,
                writes: writes * each,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_samples_stand_for_many_requests() {
        let (samples, key) = (KeySamples::default(), Bytes::from("k"));
        for _ in 0..100_000 {
            samples.note(Use::Write, [&key; 10]);
        }
        let taken = samples.take();
        let writes: u64 = taken.iter().map(|sample| sample.writes).sum();
        assert!(taken.len() <= SAMPLES_MAX && (600_000..1_400_000).contains(&writes), "{writes}");
        assert!(samples.take().is_empty());
    }
}
