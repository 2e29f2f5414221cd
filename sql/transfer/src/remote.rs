//! MySQL protocol client that the command-line tools use to reach a SQL server.

use std::path::{Path, PathBuf};

use clap::Args;
use mysql_async::{Conn, Opts, OptsBuilder, SslOpts, Value};
use rutile_net::tls::{AUTHORITY_FILE, certs_dir};

use crate::error::{Error, Result};

/// The errors that depend on the moment and not on the statement: too many connections, a shutdown, an
/// interruption, conflicts, a replaced replication job, and a cluster that is unavailable or busy.
const TRANSIENT_ERRORS: [u16; 14] =
    [1040, 1053, 1205, 1213, 1317, 1927, 3084, 4031, 8027, 8028, 8176, 9001, 9005, 9007];

/// Options for connecting to a SQL server.
#[derive(Debug, Clone, Args)]
pub struct ServerArgs {
    /// MySQL protocol address of the server. Defaults to RUTILE_SERVER.
    #[arg(long, default_value = "127.0.0.1:4000", value_name = "HOST:PORT")]
    pub server: String,
    /// User name. Defaults to RUTILE_USER.
    #[arg(long, default_value = "root")]
    pub user: String,
    /// File with the password. Defaults to RUTILE_PASSWORD.
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Use TLS and trust the ca.crt in this directory. Defaults to RUTILE_CERTS.
    #[arg(long, value_name = "DIR")]
    pub certs: Option<PathBuf>,
}

/// Address and credentials of a SQL server.
#[derive(Clone)]
pub struct RemoteServer(pub Opts);

impl RemoteServer {
    /// Builds the connection options from command-line arguments.
    ///
    /// # Errors
    ///
    /// Fails with `Config` if the port is invalid or the password file cannot be read.
    pub fn from_args(args: &ServerArgs) -> Result<RemoteServer> {
        let (host, port) = args.server.rsplit_once(':').unwrap_or((&args.server, "4000"));
        let port = port.parse().map_err(|_| Error::Config(format!("{}: invalid port", args.server)))?;
        let password = args
            .password_file
            .as_deref()
            .map(read_secret)
            .transpose()?
            .or_else(|| std::env::var("RUTILE_PASSWORD").ok());
        let tls = certs_dir(&args.certs)
            .map(|dir| SslOpts::default().with_root_certs(vec![dir.join(AUTHORITY_FILE).into()]));
        Ok(RemoteServer(
            OptsBuilder::default()
                .ip_or_hostname(host)
                .tcp_port(port)
                .user(Some(&args.user))
                .pass(password)
                .ssl_opts(tls)
                .into(),
        ))
    }

    /// Returns `host:port`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.0.ip_or_hostname(), self.0.tcp_port())
    }

    /// Opens a connection. An empty `database` selects none.
    ///
    /// # Errors
    ///
    /// Fails with `Connection` if the server is unreachable or rejects the login.
    pub async fn connect(&self, database: &str) -> Result<Conn> {
        let options = OptsBuilder::from_opts(self.0.clone())
            .prefer_socket(false)
            // A load waits for its source, and a read for the loads.
            .setup(vec!["SET net_read_timeout = 28800, net_write_timeout = 28800"])
            .db_name((!database.is_empty()).then_some(database));
        Conn::new(options).await.map_err(|error| Error::Connection(format!("{}: {error}", self.address())))
    }
}

/// Reads a secret from a file, without its trailing newline.
///
/// # Errors
///
/// Fails with `Config` if the file cannot be read.
pub fn read_secret(path: &Path) -> Result<String> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| Error::Config(format!("{}: {error}", path.display())))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Converts a MySQL client error to a user-facing error.
pub fn client_error(error: &mysql_async::Error) -> Error {
    match error {
        mysql_async::Error::Server(error) => {
            let message = format!("ERROR {} ({}): {}", error.code, error.state, error.message);
            let is_transient =
                TRANSIENT_ERRORS.contains(&error.code) || message.contains("result undetermined");
            if is_transient { Error::Connection(message) } else { Error::Import(message) }
        }
        other => Error::Connection(other.to_string()),
    }
}

/// Returns the number of a server's error, or 0 for other errors.
pub fn error_code(error: &mysql_async::Error) -> u16 {
    match error {
        mysql_async::Error::Server(error) => error.code,
        _ => 0,
    }
}

impl From<mysql_async::Error> for Error {
    fn from(error: mysql_async::Error) -> Error {
        client_error(&error)
    }
}

/// Quotes a string literal.
pub fn literal(text: &str) -> String {
    Value::from(text).as_sql(false)
}
