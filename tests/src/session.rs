//! A test client that reconnects to another SQL server when its connection breaks, and classifies failures.

use std::net::SocketAddr;
use std::time::Duration;

use mysql_async::prelude::{FromRow, Queryable};
use mysql_async::{Conn, OptsBuilder, Params};

/// Error number with which the server reports that a statement's outcome is unknown.
const UNDETERMINED: u16 = 1105;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Default statement timeout. It is longer than the server's own retries.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The way in which a statement failed.
#[derive(Clone, Debug)]
pub enum StatementFailure {
    /// The server rejected the statement, so it had no effect.
    Rejected(u16, String),
    /// The outcome is unknown.
    Unknown(String),
    /// The statement was never sent.
    NotConnected(String),
}

impl std::fmt::Display for StatementFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            StatementFailure::Rejected(code, text) => write!(f, "rejected with {code}: {text}"),
            StatementFailure::Unknown(text) => write!(f, "unknown: {text}"),
            StatementFailure::NotConnected(text) => write!(f, "not connected: {text}"),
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
    connected.map_err(|_| "connection timed out".to_owned())?.map_err(|e| e.to_string())
}

/// A client that fails over to another server when its connection is lost.
pub struct FailoverClient {
    servers: Vec<SocketAddr>,
    server_index: usize,
    password: Option<&'static str>,
    /// Statement timeout.
    timeout: Duration,
    /// Statement that runs first on every new connection.
    init_statement: Option<&'static str>,
    conn: Option<Conn>,
}

impl FailoverClient {
    /// Creates a client for the database `test` that starts with the given server.
    pub fn new(servers: &[SocketAddr], server_index: usize) -> Self {
        let servers = servers.to_vec();
        FailoverClient {
            servers,
            server_index,
            password: None,
            timeout: STATEMENT_TIMEOUT,
            init_statement: None,
            conn: None,
        }
    }

    /// Sets the root password.
    pub fn with_password(self, password: &'static str) -> Self {
        FailoverClient { password: Some(password), ..self }
    }

    /// Sets the statement timeout.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        FailoverClient { timeout, ..self }
    }

    /// Sets a statement that runs first on every new connection.
    pub fn with_init_statement(self, statement: &'static str) -> Self {
        FailoverClient { init_statement: Some(statement), ..self }
    }

    async fn connected(&mut self) -> Result<&mut Conn, StatementFailure> {
        if self.conn.is_none() {
            let server = self.servers[self.server_index % self.servers.len()];
            let opened = async {
                let mut conn = connect(server, self.password, "test").await?;
                if let Some(statement) = self.init_statement {
                    conn.query_drop(statement).await.map_err(|e| e.to_string())?;
                }
                Ok::<Conn, String>(conn)
            };
            match tokio::time::timeout(CONNECT_TIMEOUT, opened)
                .await
                .unwrap_or_else(|_| Err("connection timed out".into()))
            {
                Ok(conn) => self.conn = Some(conn),
                Err(error) => {
                    self.server_index += 1;
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    return Err(StatementFailure::NotConnected(format!("{server}: {error}")));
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
    ) -> Result<(Vec<T>, u64), StatementFailure>
    where
        T: FromRow + Send + 'static,
    {
        let params = params.into();
        let timeout = self.timeout;
        let conn = self.connected().await?;
        let request = async {
            let rows: Vec<T> = conn.exec(statement, params).await?;
            Ok((rows, conn.affected_rows()))
        };
        let failure = match tokio::time::timeout(timeout, request).await {
            Ok(Ok(result)) => return Ok(result),
            Ok(Err(mysql_async::Error::Server(e))) if e.code == UNDETERMINED => {
                return Err(StatementFailure::Unknown(e.message));
            }
            Ok(Err(mysql_async::Error::Server(e))) => {
                return Err(StatementFailure::Rejected(e.code, e.message));
            }
            Ok(Err(error)) => StatementFailure::Unknown(error.to_string()),
            Err(_) => StatementFailure::Unknown(format!("no response within {timeout:?}")),
        };
        self.fail_over();
        Err(failure)
    }

    /// Runs a statement without a result set and returns its affected row count.
    ///
    /// # Errors
    ///
    /// Fails if the statement is rejected, its outcome is unknown or no connection can be established.
    pub async fn change(
        &mut self,
        statement: &str,
        params: impl Into<Params>,
    ) -> Result<u64, StatementFailure> {
        self.run::<mysql_async::Row>(statement, params).await.map(|(_, affected)| affected)
    }

    /// Ends a transaction whose statements, from `BEGIN` on, had the result `work`: commits it if they
    /// succeeded, and otherwise rolls it back.
    ///
    /// # Errors
    ///
    /// Fails if `work` or the commit did. Only the latter can have an unknown outcome.
    pub async fn finish<T>(&mut self, work: Result<T, StatementFailure>) -> Result<T, StatementFailure> {
        match work {
            Ok(value) => self.change("COMMIT", ()).await.map(|_| value),
            Err(failure) => {
                // Dropping the connection also rolls back its transaction.
                if self.conn.is_some() && self.change("ROLLBACK", ()).await.is_err() {
                    self.conn = None;
                }
                match failure {
                    StatementFailure::Unknown(text) => Err(StatementFailure::Rejected(0, text)),
                    definite => Err(definite),
                }
            }
        }
    }

    /// Drops the connection. The next one goes to another server.
    pub fn fail_over(&mut self) {
        self.server_index += 1;
        self.conn = None;
    }

    /// Returns the index of the server that the client is connected to or tries next.
    pub fn server(&self) -> usize {
        self.server_index % self.servers.len()
    }

    /// Drops the connection and selects the server for the next connection.
    pub fn switch_to(&mut self, server: usize) {
        self.server_index = server;
        self.conn = None;
    }
}
