//! Leader transfer: lets observers prepare, then asks the peer to transfer leadership.

use rutile_proto::metapb;

use crate::raftstore::context::StoreContext;
use crate::raftstore::messages::StoreMsg;
use crate::raftstore::region::leader_context;

/// Maximum time that a leader transfer waits for observers.
const TRANSFER_PREPARE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Gives the observers a bounded time to prepare, then asks the leader of `region` to transfer leadership to
/// `peer`. Does not wait for the transfer to complete.
pub(in crate::raftstore) async fn transfer_leader_gracefully(
    ctx: &StoreContext,
    region: &metapb::Region,
    peer: metapb::Peer,
) {
    let context = leader_context(region, ctx.store_id);
    let preparing: Vec<_> = ctx
        .observers
        .read()
        .iter()
        .filter_map(|observer| observer.before_leader_transfer(&context))
        .collect();
    let _ = tokio::time::timeout(TRANSFER_PREPARE_TIMEOUT, futures::future::join_all(preparing)).await;
    let _ = ctx.store_sender(region.id()).send(StoreMsg::TransferLeader { region_id: region.id(), peer });
}
