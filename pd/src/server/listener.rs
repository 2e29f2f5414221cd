//! PD's listening ports and their access policies.

use std::sync::Arc;

use axum::Router;
use rutile_base::supervisor;
use rutile_net::{AccessPolicy, CertRole, ClientAuth};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::PdService;

/// A listening port.
pub struct Listener {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Listener {
    /// Serves the client port, used by clients, stores and administrators.
    pub fn for_clients(listener: TcpListener, router: Router, service: Arc<PdService>) -> Self {
        let policy = AccessPolicy { client_auth: ClientAuth::Optional, required_role };
        Listener::spawn(listener, router, policy, move |count| service.metrics.connections.set(count as i64))
    }

    /// Serves the peer port, used by the other members, or the port of a node that has not joined a cluster
    /// yet.
    pub fn for_members(listener: TcpListener, router: Router) -> Self {
        Listener::spawn(
            listener,
            router,
            AccessPolicy { client_auth: ClientAuth::Required, required_role: |_| CertRole::Node },
            drop,
        )
    }

    fn spawn(
        listener: TcpListener,
        router: Router,
        policy: AccessPolicy,
        count: impl Fn(usize) + Send + 'static,
    ) -> Self {
        let (stop, stopped) = oneshot::channel();
        let stopped = async { stopped.await.unwrap_or_default() };
        Listener {
            stop,
            task: supervisor::spawn(
                "pd-listener",
                rutile_net::serve(listener, router, policy, stopped, count),
            ),
        }
    }

    /// Stops accepting connections, briefly waits for running requests and closes the port.
    pub async fn shutdown(self) {
        drop(self.stop);
        if self.task.await.is_err() {
            tracing::error!("the task that accepts connections panicked");
        }
    }
}

/// Returns the role required for a path. Unlisted paths require the admin role.
///
/// A client can change nothing, not even a GC safe point, which also applies to SQL tables. It may read the
/// etcd key space, where TiKV clients look for the safe point; neither PD nor the SQL layer stores data
/// there.
pub(super) fn required_role(path: &str) -> CertRole {
    match path.rsplit_once('/').unwrap_or_default() {
        ("", "status" | "health" | "metrics") => CertRole::Anonymous,
        ("/pdpeerpb.Peer", _)
        | ("", "relay")
        | ("/pd/api/v1", "node")
        | ("/pd/api/v1/nodes", "join" | "heartbeat") => CertRole::Node,
        ("/pdpb.PD", "Bootstrap" | "PutStore" | "StoreHeartbeat" | "RegionHeartbeat" | "RenewLease")
        | ("/pdpb.PD", "AskBatchSplit" | "ReportBatchSplit" | "ReportMinResolvedTS") => CertRole::Node,
        ("/pdpb.PD", "Tso" | "GetClock" | "GetMembers" | "GetClusterInfo" | "IsBootstrapped")
        | ("/pdpb.PD", "GetStore" | "GetAllStores" | "GetOperator" | "GetGCSafePoint" | "GetGCState")
        | (
            "/pdpb.PD",
            "GetRegion" | "GetPrevRegion" | "GetRegionByID" | "ScanRegions" | "BatchScanRegions",
        )
        | ("/keyspacepb.Keyspace", "LoadKeyspace")
        | ("/grpc.health.v1.Health", "Check" | "Watch")
        | ("/etcdserverpb.Watch", "Watch")
        | ("/etcdserverpb.KV", "Range")
        | ("/etcdserverpb.Cluster", "MemberList")
        | ("/meta_storagepb.MetaStorage", "Get" | "Watch")
        | ("/pd/api/v1", "members" | "leader" | "health" | "version") => CertRole::Client,
        _ => CertRole::Admin,
    }
}
