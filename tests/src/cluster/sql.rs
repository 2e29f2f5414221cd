//! Connections to the SQL servers as root, who needs a password: clients come from another host than the servers'.

use std::net::SocketAddr;

pub use crate::session::{Failure, Session};

pub const PASSWORD: &str = "fault";

/// A new connection, in `database` when it is not empty.
pub async fn connect(address: SocketAddr, database: &str) -> Result<mysql_async::Conn, String> {
    crate::session::connect(address, Some(PASSWORD), database).await
}

/// A client of the database `test`, at first at server `at`.
pub fn session(servers: &[SocketAddr], at: usize) -> Session {
    Session::new(servers, at).with_password(PASSWORD)
}
