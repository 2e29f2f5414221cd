//! PD's listening ports and their access policies.

use std::sync::Arc;

use axum::Router;
use rutile_net::{Certificates, Door, Role};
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
        let door = Door { certificates: Certificates::Optional, role_for };
        Listener::spawn(listener, router, door, move |count| service.metrics.connections.set(count as i64))
    }

    /// Serves the peer port, used by the other members.
    pub fn for_members(listener: TcpListener, router: Router) -> Self {
        Listener::spawn(
            listener,
            router,
            Door { certificates: Certificates::Required, role_for: |_| Role::Node },
            drop,
        )
    }

    fn spawn(
        listener: TcpListener,
        router: Router,
        door: Door,
        count: impl Fn(usize) + Send + 'static,
    ) -> Self {
        let (stop, stopped) = oneshot::channel();
        let stopped = async { stopped.await.unwrap_or_default() };
        Listener { stop, task: tokio::spawn(rutile_net::serve(listener, router, door, stopped, count)) }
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
fn role_for(path: &str) -> Role {
    match path.rsplit_once('/').unwrap_or_default() {
        ("", "status" | "health" | "metrics") => Role::Anybody,
        ("/pdpb.PD", "Bootstrap" | "PutStore" | "StoreHeartbeat" | "RegionHeartbeat")
        | ("/pdpb.PD", "AskBatchSplit" | "ReportBatchSplit" | "ReportMinResolvedTS") => Role::Node,
        ("/pdpb.PD", method) if method.starts_with("Get") => Role::Client,
        ("/pdpb.PD", "Tso" | "ScanRegions" | "BatchScanRegions" | "IsBootstrapped")
        | ("/keyspacepb.Keyspace" | "/grpc.health.v1.Health" | "/etcdserverpb.Watch", _)
        | ("/etcdserverpb.KV", "Range")
        | ("/etcdserverpb.Cluster", "MemberList")
        | ("/meta_storagepb.MetaStorage", "Get" | "Watch")
        | ("/pd/api/v1", "members" | "leader" | "health" | "version") => Role::Client,
        _ => Role::Admin,
    }
}
