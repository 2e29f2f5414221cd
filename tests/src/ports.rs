//! Port allocation for test servers.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Result, ensure};
use tokio::net::TcpSocket;

/// Ports to allocate from. They are below the ephemeral range, so no outgoing connection can take one between
/// allocation and use.
const RANGE: Range<u32> = 10_000..32_000;
/// Distance between the starting ports of different processes.
const PROCESS_STRIDE: u32 = 211;

static NEXT_OFFSET: AtomicU32 = AtomicU32::new(0);

/// Returns consecutive loopback ports that are free now and that no other call in this process returns.
///
/// # Errors
///
/// Fails if the port range is exhausted.
pub fn free<const N: usize>() -> Result<[u16; N]> {
    let begin = std::process::id().wrapping_mul(PROCESS_STRIDE);
    let count = u32::try_from(N)?;
    loop {
        let chosen = NEXT_OFFSET.fetch_add(count, Ordering::Relaxed);
        ensure!(chosen + count <= RANGE.end - RANGE.start, "no port is free for a test");
        let first = RANGE.start + begin.wrapping_add(chosen) % (RANGE.end - RANGE.start);
        let ports = std::array::from_fn(|index| (first as usize + index) as u16);
        if first + count <= RANGE.end && ports.iter().all(|port| is_free(([127, 0, 0, 1], *port).into())) {
            return Ok(ports);
        }
    }
}

/// Returns whether an address can be bound. It does not listen, because a child that another thread is
/// spawning briefly inherits the socket and would be mistaken for the server.
#[must_use]
pub fn is_free(address: SocketAddr) -> bool {
    TcpSocket::new_v4()
        .and_then(|socket| socket.set_reuseaddr(true).and_then(|()| socket.bind(address)))
        .is_ok()
}
