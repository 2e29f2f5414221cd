//! Errors of the `rutile` command. Each is a single line that says what is wrong and what to do.

/// Result type of the `rutile` command.
pub type Result<T> = std::result::Result<T, Error>;

/// The exit status of a node that is no longer a member of its cluster, and must not be restarted. It is
/// `EX_CONFIG`.
pub const REMOVED_EXIT_STATUS: u8 = 78;

/// An error that is reported to the user, with exit status 1 unless it is the node's removal.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The port is already in use.
    #[error(
        "port {address} ({service}) is already in use; stop the process that uses it or choose another with {flag}"
    )]
    PortInUse {
        /// `host:port`.
        address: String,
        /// The service that the port is for.
        service: &'static str,
        /// The flag that changes it.
        flag: &'static str,
    },
    /// The address cannot be listened on for another reason.
    #[error("cannot listen on {address} ({service}): {reason}; choose another with {flag}")]
    Address {
        /// `host:port`.
        address: String,
        /// The service that the port is for.
        service: &'static str,
        /// The operating system's error message.
        reason: String,
        /// The flag that changes it.
        flag: &'static str,
    },
    /// The data directory cannot be used.
    #[error("data directory {path} cannot be used: {reason}; choose another with --data-dir")]
    DataDir {
        /// The directory.
        path: String,
        /// The reason why it cannot be used.
        reason: String,
    },
    /// A configuration file or flag is invalid.
    #[error("{0}")]
    Config(String),
    /// The master key cannot be read, or does not fit the data directory.
    #[error(transparent)]
    Encryption(#[from] rutile_encryption::Error),
    /// PD is unreachable.
    #[error(
        "cannot reach the placement driver at {endpoints}: {reason}; start one with `rutile start` or `rutile pd`, or correct --pd or --certs"
    )]
    PdUnreachable {
        /// The endpoints that were tried.
        endpoints: String,
        /// The last failure.
        reason: String,
    },
    /// The cluster uses TLS, and the command has no certificate.
    #[error(
        "the cluster at {endpoints} requires certificates; pass --certs with a directory from `rutile cert admin`, or set RUTILE_CERTS"
    )]
    CertificatesRequired {
        /// The endpoints that were tried.
        endpoints: String,
    },
    /// Another process of the cluster runs an incompatible release.
    #[error(transparent)]
    Incompatible(#[from] rutile_proto::release::IncompatibleRelease),
    /// PD failed to start.
    #[error("placement driver: {0}")]
    Pd(#[from] rutile_pd::Error),
    /// The store failed to start or had to stop.
    #[error("store: {0}")]
    Kv(String),
    /// The SQL server failed to start.
    #[error("SQL server: {0}")]
    Sql(String),
    /// A command of one of the tools failed.
    #[error("{0}")]
    Ctl(String),
    /// The placement driver's member rejected a request of `rutile ctl` because it does not lead.
    #[error("the placement driver has no leader; check that a majority of its members is running")]
    NoPdLeader,
    /// `rutile import` failed, or a tool's request to a SQL server did.
    #[error(transparent)]
    Import(#[from] rutile_transfer::error::Error),
    /// A signal handler cannot be installed.
    #[error(transparent)]
    Signal(#[from] rutile_base::signals::SignalError),
    /// A basic operating system call failed.
    #[error("{0}")]
    System(String),
}

impl From<mysql_async::Error> for Error {
    fn from(error: mysql_async::Error) -> Error {
        Error::Import(error.into())
    }
}

impl Error {
    /// Describes a failure to connect to PD at `endpoints`, after asking them whether they require TLS.
    pub(crate) async fn pd_unreachable(endpoints: &[String], reason: String) -> Error {
        let probes = endpoints.iter().map(|endpoint| rutile_net::http::is_refused_without_tls(endpoint));
        let requires_tls = futures::future::join_all(probes).await.contains(&true);
        let endpoints = endpoints.join(",");
        if requires_tls {
            return Error::CertificatesRequired { endpoints };
        }
        // A node that waits for a cluster does not serve PD's gRPC service.
        if reason.contains("HTTP status code 404") {
            return Error::Ctl(format!(
                "no placement driver answers at {endpoints}; if the nodes are still starting, their logs say what \
                 they are waiting for, otherwise correct --pd"
            ));
        }
        Error::PdUnreachable { endpoints, reason }
    }
}

/// Formats an error as a single line, joining multi-line causes.
#[must_use]
pub fn one_line(error: &Error) -> String {
    error.to_string().lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}
