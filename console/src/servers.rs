//! The status and the active sessions of the SQL servers, which they report to each other.

use std::sync::Arc;

use rutile_client::clock;
use rutile_cluster::peers::{PeerError, PeerRequest};
use rutile_engine::instance::Instance;
use rutile_engine::instance::resource_groups::GroupUsage;
use rutile_net::Vitals;
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};

use crate::timeout::TIMEOUT;

const SESSIONS_MAX: usize = 100;
const TEXT_BYTES_MAX: usize = 500;

/// A connection that is running a statement or has an open transaction.
#[derive(Serialize, Deserialize)]
pub struct ActiveSession {
    pub id: u64,
    pub user_host: String,
    pub seconds: u64,
    pub state: String,
    pub statement: Option<String>,
    pub transaction: Option<u64>,
    pub group: Option<String>,
}

/// The status of one SQL server.
#[derive(Serialize, Deserialize)]
pub struct ServerStatus {
    /// The address on which MySQL clients connect.
    pub address: String,
    pub vitals: Vitals,
    pub connections: usize,
    /// Active sessions, longest-running first.
    pub sessions: Vec<ActiveSession>,
    #[serde(default)]
    pub groups: Vec<GroupUsage>,
}

/// Asks a server for its [`ServerStatus`].
#[derive(Clone, Serialize, Deserialize)]
pub struct GetStatus;

impl PeerRequest for GetStatus {
    const METHOD: &'static str = "console_status";
    type Response = ServerStatus;
}

/// Makes this server report its status.
pub(crate) fn register_handler(instance: &Arc<Instance>) {
    let this = Arc::clone(instance);
    instance.catalog.peers().handle(move |GetStatus| std::future::ready(ServerStatus::local(&this)));
}

fn active_sessions(instance: &Instance) -> Vec<ActiveSession> {
    let busy = instance
        .processes()
        .into_iter()
        .filter(|process| process.info.is_some() || process.transaction.is_some());
    let mut sessions: Vec<ActiveSession> = busy
        .map(|process| ActiveSession {
            id: process.id,
            user_host: format!("{}@{}", process.user, process.host),
            seconds: process
                .transaction
                .map_or(0, |ts| clock::age_ms(Timestamp(ts)) / 1000)
                .max(process.seconds),
            state: process.state.into_owned(),
            statement: process.info.map(|text| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()),
            transaction: process.transaction,
            group: instance.group_of(process.id),
        })
        .collect();
    sessions.sort_by_key(|session| std::cmp::Reverse(session.seconds));
    sessions.truncate(SESSIONS_MAX);
    sessions
}

impl ServerStatus {
    fn local(instance: &Instance) -> ServerStatus {
        let addr = instance.config.addr;
        let named = instance
            .globals()
            .get("hostname")
            .filter(|_| addr.ip().is_unspecified())
            .map(|name| format!("{}:{}", name.as_str(), addr.port()));
        ServerStatus {
            address: named.unwrap_or_else(|| addr.to_string()),
            vitals: Vitals::current(),
            connections: instance.connection_count(),
            sessions: active_sessions(instance),
            groups: instance.group_usage(),
        }
    }
}

/// The answers of all servers, this one first.
pub struct Servers {
    pub reachable: Vec<ServerStatus>,
    /// The addresses of the status ports that have not answered.
    pub unreachable: Vec<String>,
}

impl Servers {
    pub(crate) async fn ask(instance: &Instance) -> Servers {
        let peers = instance.catalog.peers();
        let mut servers = Servers { reachable: vec![ServerStatus::local(instance)], unreachable: Vec::new() };
        for (server, answer) in peers.call_others(GetStatus, TIMEOUT).await {
            match answer {
                Ok(status) => servers.reachable.push(status),
                Err(PeerError::NotRegistered | PeerError::NotServing) => {}
                Err(_) => servers.unreachable.extend(peers.address_of(server)),
            }
        }
        servers
    }
}
