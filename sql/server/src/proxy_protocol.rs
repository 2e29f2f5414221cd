//! The [PROXY protocol](https://www.haproxy.org/download/2.6/doc/proxy-protocol.txt), versions 1 and 2, with
//! which a load balancer passes on the address of its client.
//!
//! Only a peer in `proxy_protocol_networks` may send a header, and it need not. The server speaks first in
//! the MySQL protocol, so it sends its greeting, and then tells a header from the client's first packet by
//! the first four bytes.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::io::{AsyncRead, AsyncReadExt};

const V1_SIGNATURE: &[u8] = b"PROXY ";
const V1_BYTES_MAX: usize = 107;
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2 and a command: a connection of the proxy itself, or a client's connection.
const V2_LOCAL: u8 = 0x20;
const V2_PROXY: u8 = 0x21;
/// Address families and transport protocols.
const V2_TCP4: u8 = 0x11;
const V2_TCP6: u8 = 0x21;

/// Returns whether the first bytes of a connection begin a header. The first four bytes of a MySQL packet end
/// with the sequence number 1.
pub(super) fn begins_header(start: &[u8; 4]) -> bool {
    V1_SIGNATURE.starts_with(start) || V2_SIGNATURE.starts_with(start)
}

/// Reads the rest of a header that begins with `start`, and nothing beyond it. Returns the client's address,
/// unless the header has none.
pub(super) async fn read_header(
    start: [u8; 4],
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<SocketAddr>> {
    let mut header = start.to_vec();
    let source = if V1_SIGNATURE.starts_with(&start) {
        while !header.ends_with(b"\r\n") && header.len() < V1_BYTES_MAX {
            header.push(stream.read_u8().await?);
        }
        parse_v1(&header)
    } else {
        header.resize(V2_SIGNATURE.len(), 0);
        stream.read_exact(&mut header[start.len()..]).await?;
        if header != V2_SIGNATURE {
            return Err(malformed());
        }
        let command = stream.read_u8().await?;
        let family = stream.read_u8().await?;
        let mut body = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut body).await?;
        parse_v2(command, family, &body)
    };
    source.ok_or_else(malformed)
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed PROXY protocol header")
}

/// Returns `None` if the line is malformed.
fn parse_v1(line: &[u8]) -> Option<Option<SocketAddr>> {
    let line = std::str::from_utf8(line.strip_prefix(V1_SIGNATURE)?.strip_suffix(b"\r\n")?).ok()?;
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["UNKNOWN", ..] => Some(None),
        ["TCP4", source, _, port, _] => {
            Some(Some((IpAddr::V4(source.parse().ok()?), port.parse().ok()?).into()))
        }
        ["TCP6", source, _, port, _] => {
            Some(Some((IpAddr::V6(source.parse().ok()?), port.parse().ok()?).into()))
        }
        _ => None,
    }
}

/// Returns `None` if the header is malformed.
fn parse_v2(command: u8, family: u8, body: &[u8]) -> Option<Option<SocketAddr>> {
    match (command, family) {
        (V2_PROXY, V2_TCP4) => v2_source::<4>(body).map(Some),
        (V2_PROXY, V2_TCP6) => v2_source::<16>(body).map(Some),
        (V2_PROXY | V2_LOCAL, _) => Some(None),
        _ => None,
    }
}

/// Decodes the source from two addresses of `N` bytes and two ports. Extensions may follow.
fn v2_source<const N: usize>(body: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let ports = body.get(2 * N..2 * N + 4)?;
    Some(SocketAddr::new(IpAddr::from(*body.first_chunk::<N>()?), u16::from_be_bytes([ports[0], ports[1]])))
}

/// Returns the address of a client that `proxy` knows as `source`. The loopback interface of another machine
/// is not ours, so such a client has the proxy's address.
pub(super) fn client_address(proxy: SocketAddr, source: SocketAddr) -> SocketAddr {
    if source.ip().to_canonical().is_loopback() && !proxy.ip().to_canonical().is_loopback() {
        return proxy;
    }
    source
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the header's source, or "none" or "error", and checks that exactly the header is consumed.
    async fn source(header: &[u8]) -> String {
        let input = [header, b"rest"].concat();
        let (start, mut stream) = input.split_first_chunk::<4>().unwrap();
        assert!(begins_header(start));
        let Ok(source) = read_header(*start, &mut stream).await else { return "error".to_owned() };
        assert_eq!(stream, b"rest");
        source.map_or("none".to_owned(), |source| source.to_string())
    }

    fn v2(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
        [V2_SIGNATURE, &[command, family, 0, body.len() as u8], body].concat()
    }

    #[tokio::test]
    async fn version_1() {
        for (header, expected) in [
            ("PROXY TCP4 192.0.2.7 192.0.2.1 5555 4000\r\n", "192.0.2.7:5555"),
            ("PROXY TCP6 2001:db8::7 ::1 5555 4000\r\n", "[2001:db8::7]:5555"),
            ("PROXY UNKNOWN\r\n", "none"),
            ("PROXY TCP4 localhost 192.0.2.1 5555 4000\r\n", "error"),
            ("PROXY TCP6 192.0.2.7 192.0.2.1 5555 4000\r\n", "error"),
            ("PROXY TCP4 192.0.2.7 192.0.2.1 65536 4000\r\n", "error"),
            ("PROXY TCP4 192.0.2.7 192.0.2.1 5555 4000\n", "error"),
            (&format!("PROXY UNKNOWN {}\r\n", "x".repeat(V1_BYTES_MAX)), "error"),
        ] {
            assert_eq!(source(header.as_bytes()).await, expected, "{header}");
        }
    }

    #[tokio::test]
    async fn version_2() {
        let tcp4 = [192, 0, 2, 7, 192, 0, 2, 1, 1, 2, 3, 4];
        let tcp6 = [&[0x20, 1][..], &[0; 13], &[7], &[0; 16], &[1, 2, 3, 4]].concat();
        for (header, expected) in [
            (v2(V2_PROXY, V2_TCP4, &tcp4), "192.0.2.7:258"),
            (v2(V2_PROXY, V2_TCP4, &[&tcp4[..], &[4, 0, 1, 0]].concat()), "192.0.2.7:258"),
            (v2(V2_PROXY, V2_TCP6, &tcp6), "[2001::7]:258"),
            (v2(V2_LOCAL, V2_TCP4, &tcp4), "none"),
            (v2(V2_PROXY, 0, &[]), "none"),
            (v2(V2_PROXY, V2_TCP6, &tcp4), "error"),
            (v2(0x31, V2_TCP4, &tcp4), "error"),
        ] {
            assert_eq!(source(&header).await, expected, "{header:?}");
        }
    }

    #[test]
    fn only_a_local_proxy_has_local_clients() {
        let [local, remote, client] =
            ["127.0.0.1:1", "10.0.0.1:2", "127.0.0.1:3"].map(|a| a.parse().unwrap());
        assert_eq!(client_address(local, client), client);
        assert_eq!(client_address(remote, client), remote);
    }
}
