//! The raw (non-transactional) key-value API. It uses API V1, so keys are not encoded.

use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::kvrpcpb::{
    self, RawBatchDeleteRequest, RawBatchGetRequest, RawBatchPutRequest, RawCasRequest,
    RawDeleteRangeRequest, RawDeleteRequest, RawGetKeyTtlRequest, RawGetRequest, RawPutRequest,
    RawScanRequest,
};

use crate::backoff::Backoff;
use crate::batch;
use crate::error::{Error, Result};
use crate::sender::{ClusterHandle, SendOutcome};
use crate::txn::{KeyRange, KvPair, ScanOptions};

/// Maximum number of keys per batch read.
const BATCH_KEYS_MAX: usize = 512;
/// Maximum number of pairs per scan request.
const SCAN_PAGE_SIZE: usize = 1024;

/// Options of a raw client.
#[derive(Clone, Debug, Default)]
pub struct RawOptions {
    /// Column family, or empty for the default one.
    pub cf: String,
    /// Whether puts and deletes are serialized with compare-and-swap operations.
    pub atomic: bool,
}

/// A raw key-value client. Cheap to clone.
#[derive(Clone)]
pub struct RawClient {
    cluster: Arc<ClusterHandle>,
    options: Arc<RawOptions>,
}

impl RawClient {
    pub(crate) fn new(cluster: Arc<ClusterHandle>, options: RawOptions) -> Self {
        RawClient { cluster, options: Arc::new(options) }
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    ///
    /// Fails if the region stays unavailable beyond the backoff budget or the store reports an error.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let request = RawGetRequest { key: Bytes::copy_from_slice(key), cf: self.cf(), ..Default::default() };
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let response = self.cluster.call(key, &request, |_| (), &mut backoff).await?;
        check_error(response.error)?;
        Ok((!response.not_found).then_some(response.value))
    }

    /// Returns the pairs of those `keys` that exist.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable beyond the backoff budget.
    pub async fn batch_get(&self, keys: Vec<Bytes>) -> Result<Vec<KvPair>> {
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let mut pairs = Vec::with_capacity(keys.len());
        let mut pending = keys;
        while !pending.is_empty() {
            let batch = std::mem::take(&mut pending);
            for (region, keys) in self.cluster.group_by_region(batch, append_key, &mut backoff).await? {
                for chunk in keys.chunks(BATCH_KEYS_MAX) {
                    let request =
                        RawBatchGetRequest { keys: chunk.to_vec(), cf: self.cf(), ..Default::default() };
                    match self.cluster.send(&region, request, |_| (), &mut backoff).await? {
                        SendOutcome::Response(response) => {
                            pairs.extend(response.pairs.into_iter().map(from_proto_pair))
                        }
                        SendOutcome::Relocate => pending.extend_from_slice(chunk),
                    }
                }
            }
        }
        Ok(pairs)
    }

    /// Writes a value that expires after `ttl_secs`, or never if it is 0.
    ///
    /// # Errors
    ///
    /// Fails if the region stays unavailable beyond the backoff budget or the store reports an error.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl_secs: u64) -> Result<()> {
        let key = key.into();
        let request = RawPutRequest {
            key: key.clone(),
            value: value.into(),
            cf: self.cf(),
            ttl: ttl_secs,
            for_cas: self.options.atomic,
            ..Default::default()
        };
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        check_error(self.cluster.call(&key, &request, |_| (), &mut backoff).await?.error)
    }

    /// Writes several values. The batch is not atomic.
    ///
    /// # Errors
    ///
    /// Fails if the region stays unavailable beyond the backoff budget or the store reports an error.
    pub async fn batch_put(&self, pairs: Vec<KvPair>, ttl_secs: u64) -> Result<()> {
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let mut pending = pairs;
        let pd_key = |p: &KvPair, out: &mut Vec<u8>| out.extend_from_slice(&p.key);
        while !pending.is_empty() {
            let groups =
                self.cluster.group_by_region(std::mem::take(&mut pending), pd_key, &mut backoff).await?;
            for (region, pairs) in batch::split(groups, |p| batch::entry_bytes(&p.key, p.value.len())) {
                let stored = |p: &KvPair| kvrpcpb::KvPair {
                    key: p.key.clone(),
                    value: p.value.clone(),
                    ..Default::default()
                };
                let request = RawBatchPutRequest {
                    pairs: pairs.iter().map(stored).collect(),
                    cf: self.cf(),
                    for_cas: self.options.atomic,
                    ttls: if ttl_secs == 0 { Vec::new() } else { vec![ttl_secs] },
                    ..Default::default()
                };
                match self.cluster.send(&region, request, |_| (), &mut backoff).await? {
                    SendOutcome::Response(response) => check_error(response.error)?,
                    SendOutcome::Relocate => pending.extend(pairs),
                }
            }
        }
        Ok(())
    }

    /// Deletes a key.
    ///
    /// # Errors
    ///
    /// Fails if the region stays unavailable beyond the backoff budget or the store reports an error.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<()> {
        let key = key.into();
        let request = RawDeleteRequest {
            key: key.clone(),
            cf: self.cf(),
            for_cas: self.options.atomic,
            ..Default::default()
        };
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        check_error(self.cluster.call(&key, &request, |_| (), &mut backoff).await?.error)
    }

    /// Deletes several keys. The batch is not atomic.
    ///
    /// # Errors
    ///
    /// Fails if the region stays unavailable beyond the backoff budget or the store reports an error.
    pub async fn batch_delete(&self, keys: Vec<Bytes>) -> Result<()> {
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let mut pending = keys;
        while !pending.is_empty() {
            let groups =
                self.cluster.group_by_region(std::mem::take(&mut pending), append_key, &mut backoff).await?;
            for (region, keys) in batch::split(groups, |key| batch::entry_bytes(key, 0)) {
                let request = RawBatchDeleteRequest {
                    keys: keys.clone(),
                    cf: self.cf(),
                    for_cas: self.options.atomic,
                    ..Default::default()
                };
                match self.cluster.send(&region, request, |_| (), &mut backoff).await? {
                    SendOutcome::Response(response) => check_error(response.error)?,
                    SendOutcome::Relocate => pending.extend(keys),
                }
            }
        }
        Ok(())
    }

    /// Deletes a range, one region at a time.
    ///
    /// # Errors
    ///
    /// Fails if the region stays unavailable beyond the backoff budget or the store reports an error.
    pub async fn delete_range(&self, range: KeyRange) -> Result<()> {
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let mut rest = range;
        while !rest.is_empty() {
            let region = self.cluster.locate(&rest.start, &mut backoff).await?;
            let end = rest.intersection(region.start_key(), region.end_key()).end;
            let request = RawDeleteRangeRequest {
                start_key: rest.start.clone(),
                end_key: end.clone(),
                cf: self.cf(),
                ..Default::default()
            };
            match self.cluster.send(&region, request, |_| (), &mut backoff).await? {
                SendOutcome::Response(response) => check_error(response.error)?,
                SendOutcome::Relocate => continue,
            }
            if end == rest.end {
                return Ok(());
            }
            rest.start = end;
        }
        Ok(())
    }

    /// Returns the pairs in a range. Callers should set `options.limit`.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable beyond the backoff budget.
    pub async fn scan(&self, range: KeyRange, options: ScanOptions) -> Result<Vec<KvPair>> {
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let limit = options.limit.unwrap_or(usize::MAX);
        let mut rest = range;
        let mut pairs: Vec<KvPair> = Vec::new();
        while pairs.len() < limit && !rest.is_empty() {
            let region = if options.reverse {
                self.cluster.locate_before(&rest.end, &mut backoff).await?
            } else {
                self.cluster.locate(&rest.start, &mut backoff).await?
            };
            let page_limit = (limit - pairs.len()).min(SCAN_PAGE_SIZE);
            let within = rest.intersection(region.start_key(), region.end_key());
            let request = self.scan_request(&within, page_limit, options);
            let response = match self.cluster.send(&region, request, |_| (), &mut backoff).await? {
                SendOutcome::Response(reply) => reply,
                SendOutcome::Relocate => continue,
            };
            let exhausted = response.kvs.len() < page_limit;
            pairs.extend(response.kvs.into_iter().map(from_proto_pair));
            let bound = if options.reverse { region.start_key() } else { region.end_key() };
            let next = match pairs.last() {
                Some(last) if !exhausted && options.reverse => last.key.clone(),
                Some(last) if !exhausted => Bytes::from([&last.key[..], &[0]].concat()),
                _ if bound.is_empty() => break,
                _ => bound.clone(),
            };
            if options.reverse {
                rest.end = next;
            } else {
                rest.start = next;
            }
        }
        Ok(pairs)
    }

    fn scan_request(&self, range: &KeyRange, limit: usize, options: ScanOptions) -> RawScanRequest {
        let (start_key, end_key) = if options.reverse {
            (range.end.clone(), range.start.clone())
        } else {
            (range.start.clone(), range.end.clone())
        };
        RawScanRequest {
            start_key,
            end_key,
            limit: limit as u32,
            key_only: options.key_only,
            reverse: options.reverse,
            cf: self.cf(),
            ..Default::default()
        }
    }

    /// Returns the seconds until `key` expires: `Some(0)` if it has no TTL, and `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the region stays unavailable beyond the backoff budget or the store reports an error.
    pub async fn ttl_secs(&self, key: &[u8]) -> Result<Option<u64>> {
        let request =
            RawGetKeyTtlRequest { key: Bytes::copy_from_slice(key), cf: self.cf(), ..Default::default() };
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let response = self.cluster.call(key, &request, |_| (), &mut backoff).await?;
        check_error(response.error)?;
        Ok((!response.not_found).then_some(response.ttl))
    }

    /// Writes `value` if the current value equals `expected`, where `None` means absent. Returns whether it
    /// was written, and the previous value.
    ///
    /// # Errors
    ///
    /// Returns `Error::ResultUndetermined` if a response was lost, because a retry could compare against its
    /// own write. Also fails on region and store errors.
    pub async fn compare_and_swap(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        value: impl Into<Bytes>,
        ttl_secs: u64,
    ) -> Result<(bool, Option<Bytes>)> {
        let key = key.into();
        let request = RawCasRequest {
            key: key.clone(),
            value: value.into(),
            previous_not_exist: expected.is_none(),
            previous_value: expected.unwrap_or_default(),
            cf: self.cf(),
            ttl: ttl_secs,
            ..Default::default()
        };
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        loop {
            let region = self.cluster.locate(&key, &mut backoff).await?;
            let sent = self.cluster.send(&region, request.clone(), |_| (), &mut backoff).await;
            if backoff.maybe_executed() {
                return Err(Error::ResultUndetermined("the store's response was lost".to_owned()));
            }
            if let SendOutcome::Response(response) = sent? {
                check_error(response.error)?;
                let previous = (!response.previous_not_exist).then_some(response.previous_value);
                return Ok((response.succeed, previous));
            }
        }
    }

    fn cf(&self) -> String {
        self.options.cf.clone()
    }
}

fn append_key(key: &Bytes, out: &mut Vec<u8>) {
    out.extend_from_slice(key);
}

fn from_proto_pair(stored: kvrpcpb::KvPair) -> KvPair {
    KvPair { key: stored.key, value: stored.value }
}

fn check_error(error: String) -> Result<()> {
    if error.is_empty() { Ok(()) } else { Err(Error::Raw(error)) }
}
