//! Split key selection and split proposals.

use bytes::Bytes;
use rutile_kv_engine::TS_SIZE_BYTES;
use rutile_proto::{codec, key, metapb};
use tokio::sync::oneshot;

use crate::api::RegionResult;
use crate::command::{self, NewRegion, SplitCommand};
use crate::context::StoreContext;
use crate::messages::{Callback, StoreMsg};
use crate::pd_client::PdClient;
use crate::region_error;
use crate::registry::ReadDelegate;

/// Returns a valid region boundary at or near `pd_key`. Clients decode boundaries as memcomparable strings
/// without a timestamp, so a timestamp is stripped. An arbitrary raw key is reduced to its first 8 bytes and
/// encoded.
#[must_use]
pub fn split_bound(pd_key: &[u8]) -> Bytes {
    let mut rest = pd_key;
    if codec::decode_bytes(&mut rest).is_ok() && (rest.is_empty() || rest.len() == TS_SIZE_BYTES) {
        return Bytes::copy_from_slice(&pd_key[..pd_key.len() - rest.len()]);
    }
    codec::encoded_bytes(&pd_key[..pd_key.len().min(8)]).into()
}

/// Returns the keys that lie strictly inside the region, sorted and deduplicated.
pub(crate) fn valid_split_keys(region: &metapb::Region, mut keys: Vec<Bytes>) -> Vec<Bytes> {
    keys.retain(|k| k > &region.start_key && key::in_range(k, &region.start_key, &region.end_key));
    keys.sort();
    keys.dedup();
    keys
}

/// Allocates IDs from PD, proposes the split and waits until all resulting regions exist.
pub(crate) async fn split(
    ctx: &StoreContext,
    pd: &dyn PdClient,
    delegate: &ReadDelegate,
    keys: Vec<Bytes>,
) -> RegionResult<Vec<metapb::Region>> {
    let region = &delegate.region;
    if !delegate.is_leader {
        return Err(region_error::not_leader(region.id(), delegate.leader));
    }
    let keys = valid_split_keys(region, keys);
    if keys.is_empty() {
        return Ok(vec![(**region).clone()]);
    }
    let ids = pd.ask_batch_split((**region).clone(), keys.len() as u32).await;
    let ids = ids.map_err(|e| region_error::other(e.to_string()))?;
    if ids.len() != keys.len() || ids.iter().any(|id| id.new_peer_ids.len() != region.peers.len()) {
        return Err(region_error::other("the placement driver returned too few IDs"));
    }
    let new_region = |(end_key, id): (Bytes, rutile_proto::pdpb::SplitId)| NewRegion {
        end_key,
        region_id: id.new_region_id,
        peer_ids: id.new_peer_ids,
    };
    let new_regions = keys.into_iter().zip(ids).map(new_region).collect();
    let version = region.region_epoch.unwrap_or_default().version;
    let data = command::encode_split(version, &SplitCommand { new_regions });
    let (tx, rx) = oneshot::channel();
    let callback = Callback::Admin(Box::new(move |result| drop(tx.send(result))));
    let propose = StoreMsg::Propose { region_id: region.id(), term: delegate.term, data, callback };
    let _ = ctx.store_sender(region.id()).send(propose);
    rx.await.unwrap_or_else(|_| Err(region_error::undetermined("the store is stopping")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bounds_are_memcomparable() {
        let mut versioned = codec::encoded_bytes(b"user key");
        let bare = versioned.clone();
        codec::encode_u64_desc(&mut versioned, 42);
        assert_eq!(split_bound(&versioned), bare);
        assert_eq!(split_bound(&bare), bare);
    }

    proptest! {
        #[test]
        fn every_bound_decodes_and_is_close(raw in proptest::collection::vec(any::<u8>(), 0..40)) {
            let bound = split_bound(&raw);
            prop_assert!(codec::decode_bytes_exact(&bound).is_ok());
            prop_assert!(bound.len() <= 18 || raw.starts_with(&bound));
        }
    }

    #[test]
    fn only_interior_keys_are_split_keys() {
        let region = metapb::Region { start_key: "b".into(), end_key: "f".into(), ..Default::default() };
        let keys = ["f", "d", "a", "b", "c", "d", "z"].map(Bytes::from).to_vec();
        assert_eq!(valid_split_keys(&region, keys), ["c", "d"]);
    }
}
