//! Typed identifiers and cluster timestamps.

use std::fmt;
use std::num::NonZeroU64;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        pub struct $name(pub NonZeroU64);

        impl $name {
            /// Creates an id, or returns `None` for 0, which protobuf uses for "not set".
            #[must_use]
            pub const fn new(id: u64) -> Option<Self> {
                match NonZeroU64::new(id) {
                    Some(id) => Some(Self(id)),
                    None => None,
                }
            }

            /// Returns the raw id, as used on the wire.
            #[must_use]
            pub const fn get(self) -> u64 {
                self.0.get()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }
    };
}

/// Defines an id that, like its protobuf field, uses 0 for "not set".
///
/// Every `u64` is a valid value, so an id received from a client needs no validation: 0 is never allocated
/// and fails lookups like any other unknown id. The id is formatted, parsed and serialized as the plain
/// number.
macro_rules! entity_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// The value of an absent protobuf field.
            pub const UNSET: Self = Self(0);

            /// Returns the id, or `None` if it is [`Self::UNSET`].
            #[must_use]
            pub const fn if_set(self) -> Option<Self> {
                if self.0 == 0 { None } else { Some(self) }
            }

            /// Returns the raw number, for protobuf messages, the Raft libraries and byte encodings.
            #[must_use]
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self)
            }
        }
    };
}

entity_id!(
    /** Id of a region: one Raft group over a key range. */
    RegionId
);
entity_id!(
    /** Id of a peer: one replica of a region. */
    PeerId
);
entity_id!(
    /** Id of a store: a process that hosts peers. */
    StoreId
);
entity_id!(
    /** Id of a liveness lease: a timestamp from the start of its process. */
    LeaseId
);
entity_id!(
    /** Id of one execution of a lock request. A lock that is lost and taken again has another. */
    GrantId
);
id!(
    /** Id of a cluster. Requests that carry a different id are rejected. */
    ClusterId
);

/// Adds to protobuf messages a typed getter named after each raw id field.
macro_rules! id_getters {
    ($($package:ident::$message:ident.$field:ident: $id:ident,)*) => {$(
        impl crate::$package::$message {
            #[doc = concat!("Returns `", stringify!($field), "` as a [`", stringify!($id), "`].")]
            #[must_use]
            pub const fn $field(&self) -> $id {
                $id(self.$field)
            }
        }
    )*};
}

id_getters! {
    metapb::Region.id: RegionId,
    metapb::Peer.id: PeerId,
    metapb::Peer.store_id: StoreId,
    metapb::Store.id: StoreId,
    kvrpcpb::Context.region_id: RegionId,
    kvrpcpb::Context.lease_id: LeaseId,
    kvrpcpb::LockInfo.lease_id: LeaseId,
    kvrpcpb::RangeLock.grant: GrantId,
    kvrpcpb::RegionReadIndex.region_id: RegionId,
    kvrpcpb::LeaderInfo.region_id: RegionId,
    kvrpcpb::LeaderInfo.peer_id: PeerId,
    raft_serverpb::RaftMessage.region_id: RegionId,
    raft_serverpb::StoreIdent.store_id: StoreId,
    import_sstpb::SstMeta.region_id: RegionId,
    pdpb::GetRegionByIdRequest.region_id: RegionId,
    pdpb::GetStoreRequest.store_id: StoreId,
    pdpb::StoreStats.store_id: StoreId,
    pdpb::BrokenPeer.region_id: RegionId,
    pdpb::BrokenPeer.peer_id: PeerId,
    pdpb::RegionHeartbeatResponse.region_id: RegionId,
    pdpb::ScatterRegionRequest.region_id: RegionId,
    pdpb::GetOperatorRequest.region_id: RegionId,
    pdpb::ReportMinResolvedTsRequest.store_id: StoreId,
    pdpb::RenewLeaseRequest.lease_id: LeaseId,
    pdpb::RenewLeaseRequest.predecessor_id: LeaseId,
}

/// Number of bits in the logical part of a timestamp.
pub const LOGICAL_BITS: u32 = 18;

/// A timestamp allocated by PD: `unix_ms << 18 | logical`.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize,
)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// A timestamp smaller than any allocated one.
    pub const ZERO: Timestamp = Timestamp(0);
    /// The largest timestamp. Reading at it returns the latest committed version without a TSO request.
    pub const MAX: Timestamp = Timestamp(u64::MAX);

    /// Builds a timestamp from its physical and logical parts.
    #[must_use]
    pub const fn compose(physical_ms: u64, logical: u64) -> Self {
        Timestamp((physical_ms << LOGICAL_BITS) + logical)
    }

    /// Returns the physical part, in Unix milliseconds.
    #[must_use]
    pub const fn physical_ms(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }

    /// Returns the logical counter within the millisecond.
    #[must_use]
    pub const fn logical(self) -> u64 {
        self.0 & ((1 << LOGICAL_BITS) - 1)
    }

    /// Returns the next timestamp.
    #[must_use]
    pub const fn next(self) -> Self {
        Timestamp(self.0 + 1)
    }

    /// Returns the previous timestamp, saturating at zero.
    #[must_use]
    pub const fn prev(self) -> Self {
        Timestamp(self.0.saturating_sub(1))
    }

    /// Returns whether the timestamp is zero, which means unset.
    #[must_use]
    pub const fn is_zero(self) -> bool {
        self.0 == 0
    }
}

impl From<u64> for Timestamp {
    fn from(ts: u64) -> Self {
        Timestamp(ts)
    }
}

impl From<&crate::pdpb::Timestamp> for Timestamp {
    fn from(ts: &crate::pdpb::Timestamp) -> Self {
        Timestamp::compose(ts.physical as u64, ts.logical as u64)
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ts({})", self.0)
    }
}
