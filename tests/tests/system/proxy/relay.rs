//! A relay between a proxy and its servers, which breaks the links of sessions at chosen frames. Leases stay intact.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::Result;
use rutile_proxy::frames::FrameStream;
use rutile_proxy::protocol::{FRAME_BYTES_MAX, ToProxy, ToServer};
use rutile_tests::proxy::Proxy;
use rutile_tests::wait::until_async;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};

/// The longest time for which a server does not learn that its link has broken. It may hold locks that the session
/// needs on its next server.
const LATENESS: Duration = Duration::from_millis(50);

/// The fault that is applied to a frame. The proxy sees its link break in each case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The frame is lost, and the server sees the link break too.
    Lost,
    /// The frame is the last that arrives, and the server goes on.
    Last,
    /// The server gets the frame after the proxy has left, and goes on. If the frame is for the proxy, it is lost.
    Late,
}

/// A fault, and the number of frames that pass before it.
pub type Trap = (usize, Fault);

#[derive(Default)]
struct State {
    traps: VecDeque<Trap>,
    /// The number of broken links whose servers are still connected.
    lingering: usize,
    /// The server of the link that has carried the latest frame.
    last_server: usize,
}

/// Relays to some servers.
#[derive(Clone)]
pub struct Relay {
    state: Arc<Mutex<State>>,
    /// Changes when all links must break.
    cuts: watch::Sender<()>,
    /// Notified when the lateness is over.
    released: Arc<Notify>,
}

impl Relay {
    /// Starts a relay, and a proxy that reaches `servers` only through it.
    pub async fn with_proxy(servers: &[SocketAddr]) -> Result<(Relay, Proxy)> {
        let relay = Relay { state: Arc::default(), cuts: watch::Sender::new(()), released: Arc::default() };
        let mut addresses = Vec::new();
        for (index, server) in servers.iter().copied().enumerate() {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            addresses.push(listener.local_addr()?);
            let relay = relay.clone();
            tokio::spawn(async move {
                while let Ok((proxy, _)) = listener.accept().await {
                    tokio::spawn(relay.clone().forward(proxy, server, index));
                }
            });
        }
        let proxy = Proxy::start(&addresses, &[])?;
        Ok((relay, proxy))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    /// Injects these faults, one after the other, into the following frames of all links.
    pub fn arm(&self, traps: &[Trap]) {
        self.state().traps = traps.iter().copied().collect();
    }

    /// Returns the number of faults that were not injected, once the servers have lost all broken links.
    pub async fn disarm(&self) -> Result<usize> {
        let unused = std::mem::take(&mut self.state().traps).len();
        self.released.notify_waiters();
        until_async("the broken links end", async || Ok(self.state().lingering == 0)).await?;
        Ok(unused)
    }

    /// Breaks all links. No later frame passes on them.
    pub fn cut(&self) {
        self.cuts.send_replace(());
    }

    /// Returns the position of the server whose link has carried the latest frame.
    pub fn last_server(&self) -> usize {
        self.state().last_server
    }

    /// Counts a frame of a link, and returns its fault.
    fn next_fault(&self, server: usize) -> Option<Fault> {
        let mut state = self.state();
        state.last_server = server;
        let (frames, fault) = state.traps.pop_front()?;
        if frames > 0 {
            state.traps.push_front((frames - 1, fault));
            return None;
        }
        state.lingering += 1;
        Some(fault)
    }

    async fn forward(self, mut proxy: TcpStream, address: SocketAddr, index: usize) -> io::Result<()> {
        let mut cuts = self.cuts.subscribe();
        let mut server = TcpStream::connect(address).await?;
        proxy.set_nodelay(true)?;
        server.set_nodelay(true)?;
        forward_packet(&mut proxy, &mut server).await?;
        forward_packet(&mut server, &mut proxy).await?;
        forward_packet(&mut server, &mut proxy).await?;
        let mut proxy = FrameStream::new(Box::new(proxy));
        let mut server = FrameStream::new(Box::new(server));
        let mut is_lease = false;
        let (fault, late_frame) = loop {
            tokio::select! {
                biased;
                _ = cuts.changed(), if !is_lease => return Ok(()),
                frame = proxy.receive::<ToServer>(FRAME_BYTES_MAX) => {
                    let frame = frame?;
                    is_lease |= matches!(frame, ToServer::Attach(_));
                    match (!is_lease).then(|| self.next_fault(index)).flatten() {
                        Some(fault) => break (fault, Some(frame)),
                        None => server.send(frame).await?,
                    }
                }
                frame = server.receive::<ToProxy>(FRAME_BYTES_MAX) => {
                    let mut frame = frame?;
                    // The proxy would go to the listed addresses directly.
                    if let ToProxy::Status(status) = &mut frame {
                        status.addresses.clear();
                    }
                    match (!is_lease).then(|| self.next_fault(index)).flatten() {
                        Some(Fault::Last) => {
                            drop(proxy.send(frame).await);
                            break (Fault::Last, None);
                        }
                        Some(fault) => break (fault, None),
                        None => proxy.send(frame).await?,
                    }
                }
            }
        };
        let released = self.released.notified();
        drop(proxy);
        if fault == Fault::Late {
            drop(tokio::time::timeout(LATENESS, released).await);
        }
        if fault != Fault::Lost {
            let_server_go_on(&mut server, late_frame).await;
        }
        drop(server.stream.shutdown().await);
        while server.receive::<ToProxy>(FRAME_BYTES_MAX).await.is_ok() {}
        self.state().lingering -= 1;
        Ok(())
    }
}

/// Sends a frame to a server, and gives the server time for its next step.
async fn let_server_go_on(server: &mut FrameStream, frame: Option<ToServer>) {
    if let Some(frame) = frame {
        drop(server.send(frame).await);
    }
    drop(tokio::time::timeout(LATENESS, server.receive::<ToProxy>(FRAME_BYTES_MAX)).await);
}

/// Forwards one of the MySQL packets that precede the frames.
async fn forward_packet(from: &mut TcpStream, to: &mut TcpStream) -> io::Result<()> {
    let header = from.read_u32_le().await?;
    let mut payload = vec![0; (header & 0xff_ffff) as usize];
    from.read_exact(&mut payload).await?;
    to.write_all(&[&header.to_le_bytes()[..], &payload].concat()).await
}
