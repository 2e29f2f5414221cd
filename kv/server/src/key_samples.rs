//! A bounded, uniform sample of the keys that requests access. Whenever the sample is full, half of it is
//! discarded and the sampling rate is halved.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::kvrpcpb::KeySample;
use smallvec::SmallVec;

/// Maximum number of sampled keys.
const SAMPLES_MAX: usize = 4096;
/// Length to which the keys are truncated.
pub const KEY_BYTES_MAX: usize = 256;
/// Length up to which a key needs no allocation.
const INLINE_KEY_BYTES_MAX: usize = 40;
/// Maximum number of keys sampled from one request.
const KEYS_MAX: usize = 4;

/// The kind of access to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum KeyAccess {
    Read,
    Write,
}

/// The sample of one request.
pub struct SampledRequest {
    pub access: KeyAccess,
    /// Number of requests that it stands for.
    pub weight: u64,
    /// Some of its keys; at least one.
    pub keys: Vec<Bytes>,
    /// Number of its keys that each of those stands for.
    pub keys_per_sample: u64,
    /// The smallest and the largest of all keys of a write.
    pub span: Option<(Bytes, Bytes)>,
}

/// A truncated key.
type ShortKey = SmallVec<u8, INLINE_KEY_BYTES_MAX>;

/// A [`SampledRequest`] as it is recorded. A request with one short key allocates nothing.
struct RecordedRequest {
    access: KeyAccess,
    keys: SmallVec<ShortKey, 1>,
    keys_per_sample: u64,
    /// The smallest and the largest key of a write, unless it has only one.
    span: Option<Box<(ShortKey, ShortKey)>>,
}

impl RecordedRequest {
    fn with_weight(self, weight: u64) -> SampledRequest {
        let to_bytes = |key: &ShortKey| Bytes::copy_from_slice(key);
        let keys: Vec<Bytes> = self.keys.iter().map(to_bytes).collect();
        let span = match self.span.as_deref() {
            Some((first, last)) => Some((to_bytes(first), to_bytes(last))),
            None => (self.access == KeyAccess::Write).then(|| (keys[0].clone(), keys[0].clone())),
        };
        SampledRequest { access: self.access, weight, keys, keys_per_sample: self.keys_per_sample, span }
    }
}

#[derive(Default)]
struct Sample {
    /// In the order of their arrival.
    requests: Vec<RecordedRequest>,
    key_count: usize,
}

/// The key sampler of a store.
#[derive(Default)]
pub struct KeySamples {
    /// Number of requests skipped per sampled request; one less than a power of two.
    skip_mask: AtomicU64,
    sample: Mutex<Sample>,
}

fn truncated(key: &[u8]) -> ShortKey {
    ShortKey::from(&key[..key.len().min(KEY_BYTES_MAX)])
}

impl KeySamples {
    /// Records the keys of a request.
    pub fn record<'a>(
        &self,
        access: KeyAccess,
        keys: impl IntoIterator<Item = &'a Bytes, IntoIter: ExactSizeIterator + Clone>,
    ) {
        let all = keys.into_iter();
        let skip_mask = self.skip_mask.load(Ordering::Relaxed);
        if all.len() == 0 || (skip_mask != 0 && rand::random::<u64>() & skip_mask != 0) {
            return;
        }
        let step = all.len().div_ceil(KEYS_MAX);
        let skipped = if step > 1 { rand::random_range(0..step) } else { 0 };
        let mut keys = SmallVec::new();
        for key in all.clone().skip(skipped).step_by(step) {
            keys.push(truncated(key));
        }
        let has_span = access == KeyAccess::Write && all.len() > 1;
        let span = if has_span { all.clone().min().zip(all.max()) } else { None };
        let span = span.map(|(first, last)| Box::new((truncated(first), truncated(last))));
        let mut sample = self.sample.lock();
        sample.key_count += keys.len();
        sample.requests.push(RecordedRequest { access, keys, keys_per_sample: step as u64, span });
        if sample.key_count >= SAMPLES_MAX {
            sample.requests.retain(|_| rand::random());
            sample.key_count = sample.requests.iter().map(|request| request.keys.len()).sum();
            self.skip_mask.store(self.skip_mask.load(Ordering::Relaxed) * 2 + 1, Ordering::Relaxed);
        }
    }

    /// Returns the weighted requests in the order of their arrival, and resets the sampler.
    pub fn take_requests(&self) -> Vec<SampledRequest> {
        let mut sample = self.sample.lock();
        let weight = self.skip_mask.swap(0, Ordering::Relaxed) + 1;
        let requests = std::mem::take(&mut *sample).requests;
        drop(sample);
        requests.into_iter().map(|request| request.with_weight(weight)).collect()
    }

    /// Returns the weighted keys, and resets the sampler.
    pub fn take(&self) -> Vec<KeySample> {
        let mut samples = Vec::new();
        for request in self.take_requests() {
            let count = request.weight * request.keys_per_sample;
            let (reads, writes) = if request.access == KeyAccess::Read { (count, 0) } else { (0, count) };
            samples.extend(request.keys.into_iter().map(|key| KeySample { key, reads, writes }));
        }
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weighted_samples_estimate_request_count() {
        let samples = KeySamples::default();
        let key = Bytes::from("k");
        for _ in 0..100_000 {
            samples.record(KeyAccess::Write, [&key; 10]);
        }
        let drained = samples.take();
        let writes: u64 = drained.iter().map(|sample| sample.writes).sum();
        assert!(drained.len() <= SAMPLES_MAX && (600_000..1_400_000).contains(&writes), "{writes}");
        assert!(samples.take().is_empty());
    }

    #[test]
    fn only_very_long_keys_are_truncated() {
        let samples = KeySamples::default();
        for length in [100, 1000] {
            samples.record(KeyAccess::Read, [&Bytes::from(vec![b'k'; length])]);
        }
        let lengths: Vec<usize> = samples.take().iter().map(|sample| sample.key.len()).collect();
        assert_eq!(lengths, [100, KEY_BYTES_MAX]);
    }
}
