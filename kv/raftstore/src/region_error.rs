//! Constructors for the region errors returned to clients (kvproto `errorpb`).

use rutile_proto::errorpb::{self, Error};
use rutile_proto::ids::{PeerId, RegionId, StoreId};
use rutile_proto::metapb;

/// This store has no such region.
pub fn region_not_found(region_id: RegionId) -> Error {
    Error {
        message: format!("region {region_id} not found"),
        region_not_found: Some(errorpb::RegionNotFound { region_id: region_id.get() }),
        ..Default::default()
    }
}

/// This peer is not the leader. `leader` is the current leader, if known.
pub fn not_leader(region_id: RegionId, leader: Option<metapb::Peer>) -> Error {
    Error {
        message: format!("peer is not leader of region {region_id}"),
        not_leader: Some(errorpb::NotLeader { region_id: region_id.get(), leader }),
        ..Default::default()
    }
}

/// The request was addressed to another store.
pub fn store_not_match(request_store_id: StoreId, actual_store_id: StoreId) -> Error {
    Error {
        message: format!("request for store {request_store_id} at store {actual_store_id}"),
        store_not_match: Some(errorpb::StoreNotMatch {
            request_store_id: request_store_id.get(),
            actual_store_id: actual_store_id.get(),
        }),
        ..Default::default()
    }
}

/// The request was addressed to another peer of the region.
pub fn mismatch_peer_id(request_peer_id: PeerId, store_peer_id: PeerId) -> Error {
    Error {
        message: format!("request for peer {request_peer_id} at peer {store_peer_id}"),
        mismatch_peer_id: Some(errorpb::MismatchPeerId {
            request_peer_id: request_peer_id.get(),
            store_peer_id: store_peer_id.get(),
        }),
        ..Default::default()
    }
}

/// The request is from an earlier term, or its proposal was overwritten by another leader.
pub fn stale_command() -> Error {
    Error {
        message: "stale command".to_owned(),
        stale_command: Some(errorpb::StaleCommand {}),
        ..Default::default()
    }
}

/// The region has been split or merged. `current_regions` lists it and the regions split off it.
pub fn epoch_not_match(region_id: RegionId, current_regions: Vec<metapb::Region>) -> Error {
    Error {
        message: format!("epoch of region {region_id} does not match"),
        epoch_not_match: Some(errorpb::EpochNotMatch { current_regions }),
        ..Default::default()
    }
}

/// The key lies outside the region.
pub fn key_not_in_region(key: &bytes::Bytes, region: &metapb::Region) -> Error {
    Error {
        message: format!("key is not in region {}", region.id()),
        key_not_in_region: Some(errorpb::KeyNotInRegion {
            key: key.clone(),
            region_id: region.id,
            start_key: region.start_key.clone(),
            end_key: region.end_key.clone(),
        }),
        ..Default::default()
    }
}

/// The store is overloaded; the client should back off.
pub fn server_is_busy(reason: &str) -> Error {
    Error {
        message: format!("server is busy: {reason}"),
        server_is_busy: Some(errorpb::ServerIsBusy {
            reason: reason.to_owned(),
            backoff_ms: 10,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// The region is waiting to be merged into another.
pub fn merging(region_id: RegionId) -> Error {
    Error {
        message: format!("region {region_id} is being merged"),
        proposal_in_merging_mode: Some(errorpb::ProposalInMergingMode { region_id: region_id.get() }),
        ..Default::default()
    }
}

/// The disk is too full for writes. Reads are still served.
pub fn disk_full(store_id: StoreId) -> Error {
    Error {
        message: format!("the disk of store {store_id} is full: writes are rejected until space is freed"),
        disk_full: Some(errorpb::DiskFull {
            store_id: vec![store_id.get()],
            reason: "not enough free disk space".to_owned(),
        }),
        ..Default::default()
    }
}

/// The leader's disk is too full for the write, but a majority has space. Clients retry as during any leader
/// transfer.
pub fn leader_disk_full(region_id: RegionId, store_id: StoreId) -> Error {
    Error {
        message: format!("the disk of store {store_id} is full: region {region_id} waits for another leader"),
        ..not_leader(region_id, None)
    }
}

/// The write does not fit into one raft log entry.
pub fn raft_entry_too_large(region_id: RegionId, entry_size: u64) -> Error {
    Error {
        message: format!("raft entry of {entry_size} bytes is too large"),
        raft_entry_too_large: Some(errorpb::RaftEntryTooLarge { region_id: region_id.get(), entry_size }),
        ..Default::default()
    }
}

/// The write may or may not take effect.
pub fn undetermined(reason: &str) -> Error {
    Error {
        message: reason.to_owned(),
        undetermined_result: Some(errorpb::UndeterminedResult { message: reason.to_owned() }),
        ..Default::default()
    }
}

/// An error without a specific field. Clients reload the region and retry.
pub fn other(message: impl Into<String>) -> Error {
    Error { message: message.into(), ..Default::default() }
}

/// This replica cannot read its data. Clients retry until another one leads, unless no other has the data.
pub fn from_engine(error: &rutile_kv_engine::Error) -> Error {
    let data_lost = matches!(error, rutile_kv_engine::Error::Lost { is_final: true, .. });
    Error { data_lost, ..other(error.to_string()) }
}
