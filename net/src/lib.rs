//! How the processes of a cluster reach one another, and whom they let in.
//!
//! A process has one identity ([`tls::install`]) or none. With one, everything that it dials and serves is TLS: names are checked against the
//! address dialled, and the [`Role`] in a caller's certificate against the path that is asked for.

mod dial;
pub mod http;
mod serve;
pub mod tls;
mod vitals;

pub use dial::{Dial, bare, endpoint, root_cause, url};
pub use serve::{Caller, Door, serve};
pub use tls::{Certificates, Role};
pub use vitals::{Vitals, now_ms};
