//! Wire formats shared by all crates: generated protobuf types and gRPC services, ids, and key codecs.
//!
//! The messages are wire-compatible with kvproto, so that TiKV clients can talk to a Rutile cluster. `bytes`
//! fields are [`bytes::Bytes`]: a decoded message shares its receive buffer.

macro_rules! package {
    ($(#[$doc:meta])* $name:ident, $file:literal) => {
        $(#[$doc])*
        #[allow(clippy::all, clippy::missing_errors_doc, missing_docs)]
        pub mod $name {
            tonic::include_proto!($file);
        }
    };
}

package!(
    /** Regions, peers and stores. */
    metapb,
    "metapb"
);
package!(
    /** Region errors. */
    errorpb,
    "errorpb"
);
package!(
    /** Requests and responses of a store. */
    kvrpcpb,
    "kvrpcpb"
);
package!(
    /** Deadlock detection. */
    deadlock,
    "deadlock"
);
package!(
    /** Coprocessor requests and responses. */
    coprocessor,
    "coprocessor"
);
package!(
    /** Rutile's own plans within `coprocessor` requests. */
    copr,
    "copr"
);
package!(
    /** Raft messages between stores and their local state. */
    raft_serverpb,
    "raft_serverpb"
);
package!(
    /** The service of a store. */
    tikvpb,
    "tikvpb"
);
package!(
    /** The service of the placement driver. */
    pdpb,
    "pdpb"
);
package!(
    /** Messages between PD members. */
    pdpeerpb,
    "pdpeerpb"
);
package!(
    /** Keyspaces. */
    keyspacepb,
    "keyspacepb"
);
package!(
    /** Stored form of the etcd service. */
    mvccpb,
    "mvccpb"
);
package!(
    /** The etcd v3 subset. */
    etcdserverpb,
    "etcdserverpb"
);
package!(
    /** SST file upload and ingestion. */
    import_sstpb,
    "import_sstpb"
);
package!(
    /** PD's meta storage service, used by TiKV. */
    meta_storagepb,
    "meta_storagepb"
);
package!(
    /** The subset of the resource manager service that TiKV calls. */
    resource_manager,
    "resource_manager"
);
package!(
    /** Health checks. */
    health,
    "grpc.health.v1"
);

pub mod clock;
pub mod codec;
pub mod export;
pub mod ids;
pub mod key;
pub mod liveness;
mod load;
pub mod lock;
pub mod release;
pub mod reserved;
