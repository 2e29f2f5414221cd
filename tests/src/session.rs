//! A test client that reconnects to another SQL server when its connection breaks, and classifies failures.

use std::net::SocketAddr;
use std::time::Duration;

use mysql_async::prelude::{FromRow, Queryable};
use mysql_async::{Conn, OptsBuilder, Params};

/// Error number with which the server reports that a statement's outcome is unknown.
const UNDETERMINED: u16 = 1105;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Default statement timeout. It is longer than the server's own retries.
const PATIENCE: Duration = Duration::from_secs(60);

/// The way in which a statement failed.
#[derive(Clone, Debug)]
pub enum Failure {
    /// The server rejected the statement, so it had no effect.
    Refused(u16, String),
    /// The outcome is unknown.
    Unknown(String),
    /// The statement was never sent.
    NotConnected(String),
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Failure::Refused(code, text) => write!(f, "refused with {code}: {text}"),
            Failure::Unknown(text) => write!(f, "unknown: {text}"),
            Failure::NotConnected(text) => write!(f, "not connected: {text}"),
        }
    }
}

/// Connects as root. An empty `database` selects none.
///
/// # Errors
///
/// Returns a message if the connection fails or times out.
pub async fn connect(
    address: SocketAddr,
    password: Option<&'static str>,
    database: &str,
) -> Result<Conn, String> {
    let options = OptsBuilder::default()
        .ip_or_hostname(address.ip().to_string())
        .tcp_port(address.port())
        .user(Some("root"))
        .pass(password)
        .prefer_socket(Some(false))
        .db_name((!database.is_empty()).then_some(database));
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, Conn::new(options)).await;
    connected.map_err(|_| "no answer".to_owned())?.map_err(|e| e.to_string())
}

/// A client that fails over to another server when its connection is lost.
pub struct Session {
    servers: Vec<SocketAddr>,
    at: usize,
    password: Option<&'static str>,
    /// Statement timeout.
    patience: Duration,
    /// Statement that runs first on every new connection.
    greeting: Option<&'static str>,
    conn: Option<Conn>,
}

impl Session {
    /// Creates a client for the database `test` that starts with the given server.
    pub fn new(servers: &[SocketAddr], at: usize) -> Self {
        let servers = servers.to_vec();
        Session { servers, at, password: None, patience: PATIENCE, greeting: None, conn: None }
    }

    /// Sets the root password.
    pub fn with_password(self, password: &'static str) -> Self {
        Session { password: Some(password), ..self }
    }

    /// Sets the statement timeout.
    pub fn with_patience(self, patience: Duration) -> Self {
        Session { patience, ..self }
    }

    /// Sets a statement that runs first on every new connection.
    pub fn with_greeting(self, statement: &'static str) -> Self {
        Session { greeting: Some(statement), ..self }
    }

    async fn connected(&mut self) -> Result<&mut Conn, Failure> {
        if self.conn.is_none() {
            let server = self.servers[self.at % self.servers.len()];
            let opened = async {
                let mut conn = connect(server, self.password, "test").await?;
                if let Some(greeting) = self.greeting {
                    conn.query_drop(greeting).await.map_err(|e| e.to_string())?;
                }
                Ok::<Conn, String>(conn)
            };
            match tokio::time::timeout(CONNECT_TIMEOUT, opened)
                .await
                .unwrap_or_else(|_| Err("no answer".into()))
            {
                Ok(conn) => self.conn = Some(conn),
                Err(error) => {
                    self.at += 1;
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    return Err(Failure::NotConnected(format!("{server}: {error}")));
                }
            }
        }
        Ok(self.conn.as_mut().expect("just connected"))
    }

    /// Runs a statement and returns its rows and affected row count. A connection failure closes the
    /// connection.
    ///
    /// # Errors
    ///
    /// Fails if the statement is rejected, its outcome is unknown or no connection can be established.
    pub async fn run<T>(
        &mut self,
        statement: &str,
        params: impl Into<Params>,
    ) -> Result<(Vec<T>, u64), Failure>
    where
        T: FromRow + Send + 'static,
    {
        let (params, patience) = (params.into(), self.patience);
        let conn = self.connected().await?;
        let asked = async {
            let rows: Vec<T> = conn.exec(statement, params).await?;
            Ok((rows, conn.affected_rows()))
        };
        let failure = match tokio::time::timeout(patience, asked).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(mysql_async::Error::Server(e))) if e.code == UNDETERMINED => {
                return Err(Failure::Unknown(e.message));
            }
            Ok(Err(mysql_async::Error::Server(e))) => return Err(Failure::Refused(e.code, e.message)),
            Ok(Err(error)) => Failure::Unknown(error.to_string()),
            Err(_) => Failure::Unknown(format!("no answer within {patience:?}")),
        };
        self.lose();
        Err(failure)
    }

    /// Runs a statement without a result set and returns its affected row count.
    ///
    /// # Errors
    ///
    /// Fails if the statement is rejected, its outcome is unknown or no connection can be established.
    pub async fn change(&mut self, statement: &str, params: impl Into<Params>) -> Result<u64, Failure> {
        self.run::<mysql_async::Row>(statement, params).await.map(|(_, affected)| affected)
    }

    /// Drops the connection. The next one goes to another server.
    pub fn lose(&mut self) {
        self.at += 1;
        self.conn = None;
    }

    /// Returns the index of the server that the client is connected to or tries next.
    pub fn server(&self) -> usize {
        self.at % self.servers.len()
    }

    /// Drops the connection and selects the server for the next one.
    pub fn go_to(&mut self, server: usize) {
        self.at = server;
        self.conn = None;
    }
}
