//! The leases of proxies. A proxy's sessions end with its lease, so that one which is dead or cut off holds no locks.

use std::io;
use std::sync::Arc;

use dashmap::DashSet;
use rutile_engine::instance::Instance;
use rutile_engine::instance::drain::Phase;
use rutile_engine::variables::value_by_name;
use rutile_error::Error;
use rutile_proxy::frames::{FrameStream, violation};
use rutile_proxy::protocol::{Availability, HEARTBEAT_INTERVAL, LEASE_TIMEOUT, Status, ToProxy, ToServer};
use tokio::time::{Instant, MissedTickBehavior, sleep_until, timeout, timeout_at};

use super::refuse;
use crate::Shared;
use crate::status::unready_state;

/// Maximum size of a heartbeat.
const HEARTBEAT_BYTES_MAX: usize = 64;
/// Number of sessions that the MySQL port has descriptors for, for each lease.
const SESSIONS_PER_LEASE: usize = 8;

/// The ids of the current leases.
#[derive(Default)]
pub(crate) struct Leases(DashSet<u64>);

impl Leases {
    pub(super) fn contains(&self, lease: u64) -> bool {
        self.0.contains(&lease)
    }
}

/// Exchanges heartbeats with a proxy until either side stops, and then ends the proxy's sessions.
pub(super) async fn hold(shared: Arc<Shared>, mut frames: FrameStream, lease: u64) {
    let instance = &shared.instance;
    let loaded = timeout(LEASE_TIMEOUT, shared.cluster_key.load(&instance.client)).await;
    if let Err(error) = loaded.unwrap_or(Err(Error::SchemaOutOfDate)) {
        return refuse(&mut frames, &error, false).await;
    }
    let leases = &shared.leases.0;
    if leases.len() >= rutile_net::descriptors::for_mysql_port() / SESSIONS_PER_LEASE || !leases.insert(lease)
    {
        return refuse(&mut frames, &Error::TooManyConnections, false).await;
    }
    let ended =
        instance.shutdown.run_until_cancelled(exchange_heartbeats(instance, &mut frames, lease)).await;
    leases.remove(&lease);
    let sessions = instance.connections_of_proxy(lease);
    if let Some(Err(error)) = ended.filter(|_| !sessions.is_empty()) {
        tracing::warn!(%error, sessions = sessions.len(), "closing the sessions of a proxy that is lost");
    }
    sessions.iter().for_each(|connection| connection.abandon());
}

async fn exchange_heartbeats(
    instance: &Instance,
    frames: &mut FrameStream,
    lease: u64,
) -> io::Result<std::convert::Infallible> {
    let mut heartbeats = tokio::time::interval(HEARTBEAT_INTERVAL);
    heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut deadline = Instant::now() + LEASE_TIMEOUT;
    loop {
        tokio::select! {
            // After a stall of this process, a heartbeat that has arrived counts.
            biased;
            frame = frames.receive(HEARTBEAT_BYTES_MAX) => match frame? {
                ToServer::Attach(_) => deadline = Instant::now() + LEASE_TIMEOUT,
                _ => return Err(violation("a lease has got the frame of a session")),
            },
            () = sleep_until(deadline) => return Err(io::ErrorKind::TimedOut.into()),
            _ = heartbeats.tick() => {
                let status = status(instance);
                if status.routes_home {
                    // The homes of their databases may have changed.
                    let sessions = instance.connections_of_proxy(lease);
                    sessions.iter().filter_map(|connection| connection.proxy.get()).for_each(|link| link.refresh());
                }
                timeout_at(deadline, frames.send(ToProxy::Status(status))).await??;
            }
        }
    }
}

fn status(instance: &Instance) -> Status {
    let availability = if !instance.catalog.is_current() {
        Availability::CutOff
    } else if instance.drain.has_reached(Phase::Unready) {
        Availability::Draining
    } else if unready_state().is_some() {
        Availability::Unready
    } else {
        Availability::Ready
    };
    let peers = instance.catalog.peers();
    Status {
        server: peers.id(),
        availability: availability.into(),
        addresses: peers.sql_addresses().into_iter().map(|(_, address)| address).collect(),
        routes_home: value_by_name(&instance.globals(), "rutile_proxy_routing").as_str() == "home",
    }
}
