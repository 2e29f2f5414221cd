//! Root connections to the SQL servers. Root needs a password because the clients connect from another host.

use std::net::SocketAddr;

pub use crate::session::{FailoverClient, StatementFailure};

pub const PASSWORD: &str = "fault";

/// Opens a connection and selects `database` unless it is empty.
///
/// # Errors
///
/// Fails if the server cannot be reached, or if it rejects the login or the database.
pub async fn connect(address: SocketAddr, database: &str) -> Result<mysql_async::Conn, String> {
    crate::session::connect(address, Some(PASSWORD), database).await
}

/// Creates a session on the database `test` that first connects to server `server_index`.
pub fn session(servers: &[SocketAddr], server_index: usize) -> FailoverClient {
    FailoverClient::new(servers, server_index).with_password(PASSWORD)
}
