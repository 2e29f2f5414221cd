//! Single-key operations of the raw (non-transactional) key-value API. They use API V1, so keys are not
//! encoded.

use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::kvrpcpb::{RawCasRequest, RawGetRequest, RawPutRequest};

use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::sender::{ClusterHandle, SendOutcome};

/// Options of a raw client.
#[derive(Clone, Debug, Default)]
pub struct RawOptions {
    /// Column family, or empty for the default one.
    pub cf: String,
    /// Whether puts are serialized with compare-and-swap operations.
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

fn check_error(error: String) -> Result<()> {
    if error.is_empty() { Ok(()) } else { Err(Error::Raw(error)) }
}
