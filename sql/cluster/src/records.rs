//! JSON records in the key-value cluster, the form in which SQL servers store their shared state.
//!
//! `rutile_catalog::meta` lists the keys of all records.

use rutile_client::{Client, ScanOptions, TxnOptions};
use rutile_error::{Error, Result};
use rutile_proto::codec;
use rutile_proto::key::KeyRange;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Number of times that an update of a record is repeated after a conflict.
pub const UPDATE_RETRIES_MAX: u32 = 10;

/// Returns `prefix` followed by `ids`, each in the 8-byte memcomparable form.
pub fn id_key(prefix: &[u8], ids: &[i64]) -> Vec<u8> {
    let mut key = prefix.to_vec();
    for id in ids {
        codec::encode_i64(&mut key, *id);
    }
    key
}

/// Returns the ID that follows the first `offset` bytes of a key.
///
/// # Errors
///
/// Fails if the key is too short.
pub fn id_at(key: &[u8], offset: usize) -> Result<i64> {
    codec::decode_i64(&mut key.get(offset..).unwrap_or_default())
        .map_err(|_| Error::internal(format!("the catalog key {} is corrupt", hex::encode(key))))
}

/// Serializes a catalog record, and reads it back, because one that cannot be decoded would keep every server
/// from starting.
///
/// # Errors
///
/// Fails if either step does, for example because the value is nested too deeply.
pub fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>> {
    let encoded =
        serde_json::to_vec(value).and_then(|bytes| serde_json::from_slice::<T>(&bytes).map(|_| bytes));
    encoded
        .map_err(|error| Error::internal(format!("the definition cannot be stored in the catalog: {error}")))
}

/// Deserializes a catalog record. `key` is used only in the error message.
///
/// # Errors
///
/// Fails if the record is corrupt.
pub fn decode<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T> {
    serde_json::from_slice(value).map_err(|error| {
        Error::internal(format!("the catalog record at {} is corrupt: {error}", hex::encode(key)))
    })
}

/// Reads the latest version of all records with this key prefix.
///
/// # Errors
///
/// Fails if the scan fails or a record is corrupt.
pub async fn scan_records<T: DeserializeOwned>(client: &Client, prefix: &[u8]) -> Result<Vec<T>> {
    let pairs = client
        .snapshot(client.timestamp().await?)
        .scan(KeyRange::prefix(prefix), ScanOptions::default())
        .collect()
        .await?;
    pairs.iter().map(|pair| decode(&pair.key, &pair.value)).collect()
}

/// Atomically updates a record that is not part of the schema. `None` means that the record does not exist.
/// `change` may run several times.
///
/// # Errors
///
/// Fails if the record is corrupt or the transaction still fails after retries.
pub async fn update<T: Serialize + DeserializeOwned>(
    client: &Client,
    key: &[u8],
    mut change: impl FnMut(Option<T>) -> Option<T>,
) -> Result<()> {
    let mut retries = 0;
    loop {
        let txn = client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
        match change(txn.get(key).await?.map(|value| decode(key, &value)).transpose()?) {
            Some(record) => txn.put(key.to_vec(), encode(&record)?)?,
            None => txn.delete(key.to_vec())?,
        }
        match txn.commit().await {
            Err(error) if error.is_retryable_transaction() && retries < UPDATE_RETRIES_MAX => retries += 1,
            result => return Ok(result.map(drop)?),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    #[test]
    fn record_that_cannot_be_read_back_is_refused() {
        let nested = |depth| (0..depth).fold(Value::Null, |inner, _| json!([inner]));
        assert!(super::encode(&nested(100)).is_ok());
        assert!(super::encode(&nested(200)).is_err());
    }
}
