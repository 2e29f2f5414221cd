//! The server's side of `rutile proxy`: admits proxies, holds their leases, and opens the links of their sessions. See
//! `docs/internals/proxy.md`.
//!
//! A proxy asserts the addresses of its clients, so it must be trusted:
//!
//! | The server has | It admits | Which may assert |
//! |---|---|---|
//! | Certificates | Callers with a proxy's certificate | Addresses and client certificates |
//! | No certificates | Callers on the loopback interface, or all with `--insecure` | Addresses |

mod lease;
mod resume;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rutile_engine::instance::connection::ConnectionHandle;
use rutile_engine::instance::proxied::are_proxies_enabled;
use rutile_engine::session::OkInfo;
use rutile_error::{Error, Result};
use rutile_net::tls;
use rutile_proxy::frames::FrameStream;
use rutile_proxy::protocol::{Open, Refusal, SMALL_FRAME_BYTES_MAX, ToProxy, ToServer};
use rutile_types::Charset;

pub(crate) use self::lease::Leases;
pub(crate) use self::resume::resume;
use crate::login::{Caller, connect_timeout, host_name, reject};
use crate::packet::PacketIo;
use crate::proxy_link::login_record::LoginRecord;
use crate::proxy_link::seal::Seal;
use crate::proxy_link::{LINGER_TIMEOUT, Link, refused};
use crate::response::write_ok;
use crate::{Shared, proxy_protocol};

/// Time for which a resumed session waits until its earlier connection to this server has ended.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The link of a session that has yet to log in or to be resumed.
pub(crate) struct Opened {
    pub link: Arc<Link>,
    pub connection: Arc<ConnectionHandle>,
    pub client: SocketAddr,
    /// The session's login on an earlier link.
    pub login: Option<LoginRecord>,
}

fn refusal(error: &Error, is_final: bool) -> ToProxy {
    let sql_state = error.sql_state().to_owned();
    ToProxy::Refused(Refusal { is_final, code: error.code().into(), sql_state, message: error.to_string() })
}

/// Serves a connection on which a proxy has said hello. `greeted` is its entry in the registry, which this removes.
/// Returns the link of a session, if that is what the connection is for.
pub(crate) async fn accept(
    shared: &Arc<Shared>,
    io: PacketIo,
    greeted: &ConnectionHandle,
    caller: Caller,
) -> Option<Opened> {
    let handshake = tokio::time::timeout(connect_timeout(shared), handshake(shared, io, &caller));
    let shaken = greeted.ended.run_until_cancelled(handshake).await;
    shared.instance.disconnect(greeted.id);
    let (mut frames, subject, first) = shaken?.ok()??;
    match first {
        ToServer::Attach(lease) => {
            // A lease must neither delay a drain nor end with it.
            tokio::spawn(lease::hold(Arc::clone(shared), frames, lease));
            None
        }
        ToServer::Open(open) => match register(shared, &open, subject.as_deref(), caller.address).await {
            Ok((connection, client, seal, login)) => {
                let link = Link::new(frames, open.lease, seal, &connection, subject.is_some());
                connection.proxy.get_or_init(|| Arc::clone(&link) as _);
                // The end of the lease may have missed this connection.
                if !shared.leases.contains(open.lease) {
                    connection.abandon();
                }
                Some(Opened { link, connection, client, login })
            }
            Err((error, is_final)) => {
                refuse(&mut frames, &error, is_final).await;
                None
            }
        },
        _ => None,
    }
}

/// Sends a refusal, and waits until the proxy has closed the connection. Unread input would reset that, and discard
/// the refusal.
async fn refuse(frames: &mut FrameStream, error: &Error, is_final: bool) {
    let exchange = async {
        frames.send(refusal(error, is_final)).await?;
        tokio::io::copy(&mut frames.stream, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(LINGER_TIMEOUT, exchange).await;
}

/// Answers the hello and authenticates the proxy. Returns the subject of its certificate, if any, and its first frame.
async fn handshake(
    shared: &Shared,
    mut io: PacketIo,
    caller: &Caller,
) -> Option<(FrameStream, Option<Vec<u8>>, ToServer)> {
    if let Err(error) = check_caller(shared, caller).await {
        reject(&mut io, &error, Charset::Utf8mb4).await;
        return None;
    }
    write_ok(&mut io, Default::default(), 0, &OkInfo::default());
    io.flush().await.ok()?;
    let socket = io.into_socket()?;
    let (mut frames, subject) = match tls::identity() {
        Some(identity) => {
            let (stream, subject) = identity.accept_proxy(socket).await.ok()?;
            (FrameStream::new(Box::new(stream)), subject)
        }
        None => (FrameStream::new(Box::new(socket)), None),
    };
    if tls::is_enabled() && subject.is_none() {
        refuse(&mut frames, &refused("this needs a certificate from `rutile cert proxy`"), true).await;
        return None;
    }
    let first = frames.receive(SMALL_FRAME_BYTES_MAX).await.ok()?;
    Some((frames, subject, first))
}

async fn check_caller(shared: &Shared, caller: &Caller) -> Result<()> {
    let is_local = caller.address.ip().to_canonical().is_loopback();
    if caller.is_forwarded {
        return Err(refused("a proxy must reach the nodes directly, and not through a load balancer"));
    }
    match (tls::is_enabled(), caller.hello.has_certificate) {
        (true, false) => {
            return Err(refused(
                "the cluster has certificates: pass --certs, with one from `rutile cert proxy`",
            ));
        }
        (false, true) => {
            return Err(refused("the cluster has no certificates: omit --certs and RUTILE_CERTS"));
        }
        (false, false) if !is_local && !tls::is_network_trusted() => {
            return Err(refused(
                "without --certs or --insecure, a server accepts only proxies on its own machine",
            ));
        }
        _ => {}
    }
    if !are_proxies_enabled() {
        // The upgrade may just have been finalized.
        let _ = rutile_catalog::service::upgrade::refresh(&shared.instance.client).await;
    }
    if !are_proxies_enabled() {
        return Err(refused(
            "proxies work only after the upgrade to 0.6.0 is finalized: run `rutile ctl upgrade finalize`",
        ));
    }
    Ok(())
}

/// Registers the connection of a session, with a new id or with the one from its login. An error comes with whether
/// it is final.
async fn register(
    shared: &Shared,
    open: &Open,
    subject: Option<&[u8]>,
    proxy: SocketAddr,
) -> std::result::Result<(Arc<ConnectionHandle>, SocketAddr, Seal, Option<LoginRecord>), (Error, bool)> {
    let instance = &shared.instance;
    let temporary = |error| (error, false);
    let Some(key) = shared.cluster_key.get().filter(|_| shared.leases.contains(open.lease)) else {
        return Err(temporary(refused("the proxy has no lease on this server")));
    };
    let subject = subject.unwrap_or_default();
    let Some(sealed) = &open.login else {
        let source = open.client.parse().map_err(|_| (refused("the client's address is malformed"), true))?;
        let client = proxy_protocol::client_address(proxy, source);
        let id = instance.new_proxied_id().await.map_err(temporary)?;
        let connection = instance.connect_proxied(id, host_and_port(client)).map_err(temporary)?;
        return Ok((
            connection.ok_or(temporary(Error::TooManyConnections))?,
            client,
            Seal::new(key, subject),
            None,
        ));
    };
    let (seal, login) = Seal::open_login(key, subject, sealed).map_err(|error| (error, true))?;
    if login.client.ip().to_canonical().is_loopback() && !proxy.ip().to_canonical().is_loopback() {
        return Err(temporary(refused(
            "the session has logged in from localhost, and this server is on another machine",
        )));
    }
    let take_over = async {
        loop {
            if let Some(connection) = instance.connect_proxied(login.id, host_and_port(login.client))? {
                return Ok(connection);
            }
            let is_same_session = |earlier: &Arc<ConnectionHandle>| {
                earlier.proxy.get().is_some_and(|link| link.session() == seal.session())
            };
            if let Some(earlier) = instance.connection(login.id).filter(is_same_session) {
                earlier.abandon();
            }
            tokio::time::sleep(TAKEOVER_POLL_INTERVAL).await;
        }
    };
    let busy = || Err(refused("the session's id is in use on this server"));
    let connection = tokio::time::timeout(TAKEOVER_TIMEOUT, take_over)
        .await
        .unwrap_or_else(|_| busy())
        .map_err(temporary)?;
    let client = login.client;
    Ok((connection, client, seal, Some(login)))
}

fn host_and_port(client: SocketAddr) -> String {
    format!("{}:{}", host_name(client), client.port())
}
