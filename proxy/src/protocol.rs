//! The messages between a proxy and a SQL server. See `docs/internals/proxy.md`.
//!
//! A proxy connects to the MySQL port, and answers the greeting with a [`Hello`]. If the server accepts that with an
//! OK packet, TLS starts where the cluster has certificates. Both sides then exchange [frames](crate::frames), of
//! which the proxy's first decides the purpose of the connection:
//!
//! | First frame | The connection is | It then carries |
//! |---|---|---|
//! | [`ToServer::Attach`] | The proxy's *lease* on this server | Heartbeats, and the server's [`Status`] |
//! | [`ToServer::Open`] | The *link* of one session, which ends with that lease | Input, responses, checkpoints and permits |
//!
//! Input offsets count the bytes that the client has sent, from the start of the link.

use std::time::Duration;

use bytes::Bytes;
use prost::{Enumeration, Message, Oneof};

/// Interval between the heartbeats of each side of a lease.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a heartbeat after which either side ends the lease and its links.
pub const LEASE_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum amount of input that a proxy sends beyond what the server has read. The server can therefore always read
/// on, so a grant never waits behind pipelined commands.
pub const INPUT_WINDOW_BYTES: usize = 256 << 10;
/// Maximum amount of input or response in one frame.
pub const DATA_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a frame without session state.
pub const SMALL_FRAME_BYTES_MAX: usize = 512 << 10;
/// Maximum size of the entries of a session, and of those of a permit. Servers pin a session well below it.
pub const STATE_BYTES_MAX: usize = 32 << 20;
/// Maximum size of any frame.
pub const FRAME_BYTES_MAX: usize = 2 * STATE_BYTES_MAX + SMALL_FRAME_BYTES_MAX;
/// The key of the entry that proves the session's login.
pub const LOGIN_KEY: &[u8] = b"login";

/// The packet with which a proxy answers the greeting. It begins with an empty set of capabilities, so a server that
/// knows no proxies refuses it as a bad handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    pub has_certificate: bool,
}

impl Hello {
    const PREFIX: &[u8] = b"\0\0\0\0rutile proxy 1 ";

    /// Returns the packet's payload.
    pub fn encode(self) -> Vec<u8> {
        [Hello::PREFIX, &[u8::from(self.has_certificate)]].concat()
    }

    /// Returns `None` for any other payload.
    pub fn decode(payload: &[u8]) -> Option<Hello> {
        match payload.strip_prefix(Hello::PREFIX)? {
            [flag] => Some(Hello { has_certificate: *flag != 0 }),
            _ => None,
        }
    }
}

/// A frame from a proxy.
#[derive(Clone, PartialEq, Oneof)]
pub enum ToServer {
    /// Begins the lease with this random id, or renews it.
    #[prost(uint64, tag = "1")]
    Attach(u64),
    #[prost(message, tag = "2")]
    Open(Open),
    /// Follows [`Open`] if that has a login.
    #[prost(message, tag = "3")]
    Resume(Resume),
    /// The client has started TLS. This precedes its first input.
    #[prost(message, tag = "4")]
    Secured(ClientTls),
    #[prost(bytes = "bytes", tag = "5")]
    Input(Bytes),
    /// The client has closed its side. The proxy still grants permits.
    #[prost(message, tag = "6")]
    EndOfInput(()),
    /// Acknowledges the oldest unanswered [`ToProxy::Permit`] or [`ToProxy::Pin`].
    #[prost(message, tag = "7")]
    Grant(()),
}

/// A frame from a server.
#[derive(Clone, PartialEq, Oneof)]
pub enum ToProxy {
    #[prost(message, tag = "1")]
    Status(Status),
    /// Answers [`ToServer::Attach`] or [`ToServer::Open`], and ends the connection.
    #[prost(message, tag = "2")]
    Refused(Refusal),
    /// Accepts [`ToServer::Open`]. The proxy may now send the unanswered input.
    #[prost(message, tag = "3")]
    Opened(()),
    /// A part of a response that is not its last, or of the login exchange.
    #[prost(bytes = "bytes", tag = "4")]
    Output(Bytes),
    #[prost(message, tag = "5")]
    Checkpoint(Checkpoint),
    /// The server has read the input up to this offset.
    #[prost(uint64, tag = "6")]
    Read(u64),
    #[prost(message, tag = "7")]
    Permit(Permit),
    /// The session is being killed, and must never be resumed.
    #[prost(message, tag = "8")]
    Pin(()),
    /// The id of the server that is the home of the session's database, or 0 if there is none.
    #[prost(uint64, tag = "9")]
    Home(u64),
    /// The server is stopping, and has begun no command since the last checkpoint.
    #[prost(message, tag = "10")]
    Leave(()),
    /// The session has ended.
    #[prost(message, tag = "11")]
    Close(()),
}

/// Begins the link of a session.
#[derive(Clone, PartialEq, Message)]
pub struct Open {
    #[prost(uint64, tag = "1")]
    pub lease: u64,
    /// The client's address as the proxy sees it, such as `127.0.0.1:50000`.
    #[prost(string, tag = "2")]
    pub client: String,
    /// The value of [`LOGIN_KEY`], if the session has logged in on an earlier link.
    #[prost(bytes = "vec", optional, tag = "3")]
    pub login: Option<Vec<u8>>,
}

/// The saved state of a session, apart from its login.
#[derive(Clone, PartialEq, Message)]
pub struct Resume {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<Entry>,
    /// The permit of the first unanswered command, if it has one.
    #[prost(message, optional, tag = "2")]
    pub commit: Option<Commit>,
}

/// The outcome of a client's TLS handshake with its proxy.
#[derive(Clone, PartialEq, Message)]
pub struct ClientTls {
    #[prost(string, tag = "1")]
    pub version: String,
    #[prost(string, tag = "2")]
    pub cipher: String,
    /// The client's certificates. It has proved that it has the key of the first.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub chain: Vec<Vec<u8>>,
}

/// A part of a session's state, which the proxy does not understand. Servers sign each value.
#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    /// `None` removes the entry.
    #[prost(bytes = "vec", optional, tag = "2")]
    pub value: Option<Vec<u8>>,
}

/// Whether a session can move to another server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub enum Mobility {
    /// The session has state that cannot move, such as a named lock. This also stands for unknown values.
    Pinned = 0,
    /// A move would roll back the open transaction.
    InTransaction = 1,
    /// A move loses nothing.
    Free = 2,
}

/// The end of a response, and the state of the session after it.
#[derive(Clone, PartialEq, Message)]
pub struct Checkpoint {
    #[prost(bytes = "bytes", tag = "1")]
    pub output: Bytes,
    /// The input offset of the next command.
    #[prost(uint64, tag = "2")]
    pub answered: u64,
    #[prost(enumeration = "Mobility", tag = "3")]
    pub mobility: i32,
    /// Whether the next command will ask for a permit before it has a lasting effect.
    #[prost(bool, tag = "4")]
    pub asks_for_permits: bool,
    /// Whether `changes` replaces all entries.
    #[prost(bool, tag = "5")]
    pub is_complete: bool,
    #[prost(message, repeated, tag = "6")]
    pub changes: Vec<Entry>,
    /// The session's `net_write_timeout`.
    #[prost(uint64, tag = "7")]
    pub write_timeout_s: u64,
}

/// Announces a lasting effect of the running command, which waits for [`ToServer::Grant`].
#[derive(Clone, PartialEq, Message)]
pub struct Permit {
    /// `None` if no other server could find out whether the command has taken effect. A commit replaces an earlier
    /// one of the same command, which has failed.
    #[prost(message, optional, tag = "1")]
    pub commit: Option<Commit>,
}

/// The transaction with which a command takes effect.
#[derive(Clone, PartialEq, Message)]
pub struct Commit {
    /// Identifies the transaction, and has the command's result.
    #[prost(bytes = "vec", tag = "1")]
    pub record: Vec<u8>,
    /// The changes to the session if it commits.
    #[prost(message, repeated, tag = "2")]
    pub changes: Vec<Entry>,
}

/// The reason why a server does not accept a lease or a session.
#[derive(Clone, PartialEq, Message)]
pub struct Refusal {
    /// Whether another attempt cannot succeed either, until an administrator changes something.
    #[prost(bool, tag = "1")]
    pub is_final: bool,
    /// The MySQL error.
    #[prost(uint32, tag = "2")]
    pub code: u32,
    #[prost(string, tag = "3")]
    pub sql_state: String,
    #[prost(string, tag = "4")]
    pub message: String,
}

/// The readiness of a server, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub enum Availability {
    /// It has lost contact with the cluster, so statements wait. This also stands for unknown values.
    CutOff = 0,
    /// It is stopping.
    Draining = 1,
    /// It works, but `/ready` fails.
    Unready = 2,
    Ready = 3,
}

/// A server's heartbeat.
#[derive(Clone, PartialEq, Message)]
pub struct Status {
    /// The id of the server's process.
    #[prost(uint64, tag = "1")]
    pub server: u64,
    #[prost(enumeration = "Availability", tag = "2")]
    pub availability: i32,
    /// The MySQL ports of the cluster's servers, as `host:port`.
    #[prost(string, repeated, tag = "3")]
    pub addresses: Vec<String>,
    /// Whether `rutile_proxy_routing` is `home`.
    #[prost(bool, tag = "4")]
    pub routes_home: bool,
}
