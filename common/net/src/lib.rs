//! Networking between cluster processes: dialing, serving, TLS and role-based access control.
//!
//! A process has at most one TLS identity ([`tls::install`]). With one, all its outgoing and incoming
//! connections use TLS: server certificates are verified against the dialed address, and the role in a
//! caller's certificate is checked against the requested path.

mod channel;
pub mod client_certificate;
pub mod descriptors;
pub mod diagnostics;
mod dial;
pub mod http;
pub mod logins;
pub mod rebinding;
pub mod relay;
pub mod release;
mod rotation;
mod serve;
pub mod tls;
mod vitals;

pub use channel::{Dial, endpoint};
pub use dial::{Stream, root_cause, secure, strip_scheme, url};
pub use rotation::KeyRotation;
pub use serve::{AccessPolicy, RemoteAddr, serve, serve_all};
pub use tls::{CertRole, ClientAuth};
pub use vitals::Vitals;
