//! Opens the link of a session: on one server, or on the best one that accepts it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::balance;
use crate::frames::{FrameStream, violation};
use crate::protocol::{Availability, Open, Resume, SMALL_FRAME_BYTES_MAX, ToProxy, ToServer};
use crate::registry::load_of;
use crate::servers::{self, ConnectError, Server, Servers};

/// Time after which a session gives up if no server has resumed it.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a new client waits for a server.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which one server is given to resume a session. It may have to wait for a region's new leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// Pause after all servers have been tried.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The login entry of a session, and its other state.
pub type Resumption = (Vec<u8>, Resume);

/// Counts a session on a server until it is dropped.
pub struct Seat(pub Arc<Server>);

impl Seat {
    fn take(server: &Arc<Server>) -> Seat {
        server.sessions.fetch_add(1, Ordering::Relaxed);
        Seat(Arc::clone(server))
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.0.sessions.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The connection of a session to its server.
pub struct Link {
    pub seat: Seat,
    pub frames: FrameStream,
}

impl Link {
    /// Opens a link on `server`, for a login or with the state of an earlier link.
    pub async fn open(
        server: &Arc<Server>,
        client: SocketAddr,
        resumption: Option<&Resumption>,
        timeout: Duration,
    ) -> Result<Link, ConnectError> {
        let seat = Seat::take(server);
        let open = async {
            let (mut frames, _) = servers::connect(&server.address).await?;
            let login = resumption.map(|(login, _)| login.clone());
            frames.outbox.push_frame(ToServer::Open(Open {
                lease: server.lease,
                client: client.to_string(),
                login,
            }));
            if let Some((_, resume)) = resumption {
                frames.outbox.push_frame(ToServer::Resume(resume.clone()));
            }
            frames.outbox.flush(&mut frames.stream).await?;
            match frames.receive(SMALL_FRAME_BYTES_MAX).await? {
                ToProxy::Opened(()) => Ok(frames),
                ToProxy::Refused(refusal) => Err(ConnectError::Refused(refusal)),
                _ => Err(violation("the server has not opened the link").into()),
            }
        };
        match server.lost.run_until_cancelled(tokio::time::timeout(timeout, open)).await {
            Some(Ok(frames)) => Ok(Link { seat, frames: frames? }),
            Some(Err(_)) | None => Err(io::Error::new(io::ErrorKind::TimedOut, "no answer in time").into()),
        }
    }

    /// Opens a link on the best server that accepts it. The server with the id `suspect` is tried last.
    ///
    /// # Errors
    ///
    /// Returns the last failure, or `None` if no server was available.
    pub async fn open_anywhere(
        servers: &Servers,
        client: SocketAddr,
        resumption: Option<&Resumption>,
        home: Option<u64>,
        suspect: Option<u64>,
    ) -> Result<Link, Option<ConnectError>> {
        // An administrator can log in to a server that is cut off.
        let (timeout, availability_min) = match resumption {
            Some(_) => (RESUME_TIMEOUT, Availability::Unready),
            None => (LOGIN_TIMEOUT, Availability::CutOff),
        };
        let deadline = Instant::now() + timeout;
        let mut tried: Vec<u64> = suspect.into_iter().collect();
        let mut failure: Option<ConnectError> = None;
        while Instant::now() < deadline {
            let mut candidates = servers.leased();
            let home = home.filter(|_| Servers::routes_home(&candidates));
            candidates
                .retain(|server| server.availability() >= availability_min && !tried.contains(&server.id));
            let loads: Vec<_> = candidates.iter().map(|server| load_of(server)).collect();
            let Some(chosen) = balance::choose(&loads, home) else {
                // A new client learns at once that all servers are full.
                if resumption.is_none() && matches!(failure, Some(ConnectError::Refused(_))) {
                    break;
                }
                tried.clear();
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            };
            tried.push(candidates[chosen].id);
            let timeout = if resumption.is_some() { ATTEMPT_TIMEOUT } else { LOGIN_TIMEOUT / 2 };
            match Link::open(&candidates[chosen], client, resumption, timeout).await {
                Ok(link) => return Ok(link),
                Err(error) if error.is_final() => return Err(Some(error)),
                Err(error) => failure = Some(error),
            }
        }
        Err(failure)
    }
}
