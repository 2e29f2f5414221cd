//! The playground: PD, stores and a SQL server in one process, connected by direct calls.
//!
//! Startup binds all ports first, and then starts PD, the stores and the SQL server. A port accepts
//! connections only once its service is ready. Shutdown runs in the opposite order.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::{join_all, select_all};
use rutile_base::signals::StopMode;
use rutile_base::supervisor;
use rutile_client::Client;
use rutile_cluster::peers::Peers;
use rutile_kv_server::node::{Failure, StoreNode};
use rutile_server::status::ExtraMetrics;
use rutile_server::status_port::StatusPort;
use tokio::net::TcpListener;

use crate::config::PlaygroundConfig;
use crate::error::{Error, Result};
use crate::local_pd::LocalPd;
use crate::local_transport::LocalTransport;
use crate::ports::{self, Port, join_host_port};
use crate::release;
use crate::status_port::{self, StatusListeners};

const UNOPTIMIZED_NOTICE: &str =
    "This build is not optimized, and is very slow. `make run` builds the fast one.\n";

/// A running playground.
pub struct Playground {
    pd: rutile_pd::Server,
    stores: Vec<StoreNode>,
    sql: SqlServer,
    client: Client,
    addresses: Addresses,
    data_dir: PathBuf,
    _temporary: Option<tempfile::TempDir>,
}

/// A SQL server with its console.
pub struct SqlServer {
    pub sql: rutile_server::Server,
    pub console_url: String,
    console: tokio::task::JoinHandle<()>,
}

impl SqlServer {
    /// Starts the SQL server on `port` and the console on `status`.
    ///
    /// # Errors
    ///
    /// Fails with `Sql` if the SQL server cannot start.
    pub async fn start(
        config: rutile_engine::config::Config,
        client: Client,
        port: TcpListener,
        status: StatusListeners,
        extra_metrics: ExtraMetrics,
    ) -> Result<SqlServer> {
        let console_url = rutile_net::url(&dial_address(status.console_address()?).to_string());
        let peer_address = dial_address(status.peer_address()?).to_string();
        let peer_address = config.advertise_status_addr.clone().unwrap_or(peer_address);
        let peers = Peers::new(client.clone(), peer_address.clone());
        if let Ok(bound) = port.local_addr() {
            peers.advertise_sql_address(advertised_sql_address(bound, status.peer_address()?, &peer_address));
        }
        let status = StatusPort::open(status.register()?, &peers);
        let sql = rutile_server::Server::start(config, client, Arc::clone(&peers), port)
            .await
            .map_err(|error| Error::Sql(error.to_string()))?;
        crate::diagnostics::add_sql_server(sql.instance(), &peers);
        let console = supervisor::spawn(
            "console",
            rutile_console::serve(Arc::clone(sql.instance()), status, extra_metrics),
        );
        Ok(SqlServer { sql, console_url, console })
    }

    /// Stops the server. Waits up to two seconds for the console to record its last sample, in case the
    /// cluster is already down.
    pub async fn shutdown(mut self, mode: StopMode) {
        match mode {
            StopMode::Drain => self.sql.drain().await,
            StopMode::Quick => self.sql.disconnect().await,
        }
        let _ = tokio::join!(
            self.sql.shutdown(),
            tokio::time::timeout(std::time::Duration::from_secs(2), &mut self.console)
        );
        self.console.abort();
    }
}

/// Returns the address at which proxies reach the MySQL port that is `bound`. It has the host of the `advertised`
/// status port, unless the two ports listen on different interfaces.
fn advertised_sql_address(bound: SocketAddr, status: SocketAddr, advertised: &str) -> String {
    match advertised.rsplit_once(':') {
        Some((host, _)) if bound.ip().is_unspecified() || bound.ip() == status.ip() => {
            format!("{host}:{}", bound.port())
        }
        _ => dial_address(bound).to_string(),
    }
}

/// Returns the metrics that the status port adds in a process that also runs PD and stores.
pub fn store_and_pd_metrics(pd: &rutile_pd::Server) -> ExtraMetrics {
    let service = pd.service();
    Arc::new(move || rutile_kv_server::metrics::render() + &rutile_pd::server::render_metrics(&service))
}

/// The addresses that a playground listens on.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// MySQL protocol.
    pub sql: SocketAddr,
    /// HTTP status.
    pub status: SocketAddr,
    /// Placement driver.
    pub pd: SocketAddr,
    /// Stores.
    pub kv: Vec<SocketAddr>,
}

/// Ports that are bound but do not accept connections yet.
struct Ports {
    sql: Port,
    status: Vec<Port>,
    pd: Port,
    kv: Vec<Port>,
}

impl Ports {
    fn claim(config: &PlaygroundConfig, stores: usize, is_old_directory: bool) -> Result<Self> {
        ports::check_host(&config.host)?;
        let claim =
            |port: u16, service, flag| Port::claim(&join_host_port(&config.host, port), service, flag);
        let kv_port = |i: usize| if config.kv_port == 0 { 0 } else { config.kv_port + i as u16 };
        let (sql_host, sql_flag) = match config.sql_host.as_str() {
            "" => (config.host.as_str(), "--sql-port"),
            host => (host, "--sql-host or --sql-port"),
        };
        Ok(Ports {
            sql: Port::claim(&join_host_port(sql_host, config.sql_port), "MySQL protocol", sql_flag)?,
            status: status_port::claim(
                &config.host,
                config.status_port,
                config.has_default_status_port && is_old_directory,
            )?,
            pd: claim(config.pd_port, "placement driver", "--pd-port")?,
            kv: (0..stores).map(|i| claim(kv_port(i), "store", "--kv-port")).collect::<Result<_>>()?,
        })
    }

    fn addresses(&self) -> Result<Addresses> {
        Ok(Addresses {
            sql: self.sql.local_addr()?,
            status: self.status[0].local_addr()?,
            pd: self.pd.local_addr()?,
            kv: self.kv.iter().map(Port::local_addr).collect::<Result<_>>()?,
        })
    }
}

impl Playground {
    /// Starts all components and returns once they are ready.
    ///
    /// # Errors
    ///
    /// Fails if a port or the data directory is unavailable, or a component fails to start.
    pub async fn start(config: PlaygroundConfig) -> Result<Self> {
        let (data_dir, temporary) = data_dir(&config)?;
        let stores = config.stores.max(stores_on_disk(&data_dir));
        let ports = Ports::claim(&config, stores, status_port::is_old_directory(&data_dir)?)?;
        let addresses = ports.addresses()?;

        let pd_config = rutile_pd::Config {
            data_dir: data_dir.join("pd"),
            client_addr: dial_address(addresses.pd).to_string(),
            replicas_max: config.pd.replicas_max.min(stores as u32),
            ..config.pd.clone()
        };
        let pd = rutile_pd::Server::start(pd_config).await.map_err(|error| pd_error(error, &data_dir))?;
        pd.serve(ports.pd.listen()?).await?;
        release::follow_member(&data_dir, &pd.service());
        let stores = start_stores(&config, &data_dir, &pd, ports.kv).await?;
        for store in &stores {
            release::enable_formats_when_stamped(&data_dir, store.raft().engine());
        }
        let client = local_client(&pd, &stores)?;
        let sql_config = rutile_engine::config::Config {
            backup_dir: config.sql.backup_dir.clone().or_else(|| Some("/".into())),
            ..sql_config(&config.sql, &data_dir, addresses.sql, addresses.status)
        };
        let sql_port = ports.sql.listen()?;
        let status = StatusListeners::listen(ports.status)?;
        let sql =
            SqlServer::start(sql_config, client.clone(), sql_port, status, store_and_pd_metrics(&pd)).await?;
        Ok(Playground { pd, stores, sql, client, addresses, data_dir, _temporary: temporary })
    }

    /// Resolves when a store has failed and the playground must be stopped.
    pub async fn failed(&self) -> Failure {
        let (failure, ..) = select_all(self.stores.iter().map(|store| Box::pin(store.failed()))).await;
        failure
    }

    /// Returns an in-process client of the KV store.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns the listening addresses.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns the startup banner with connection instructions.
    #[must_use]
    pub fn banner(&self) -> String {
        let Addresses { sql, pd, kv, .. } = &self.addresses;
        let console = &self.sql.console_url;
        let sql = dial_address(*sql);
        let password =
            self.sql.sql.root_password().map(|password| format!(" -p\n{}", root_password_notice(password)));
        let kv: Vec<String> = kv.iter().map(|addr| dial_address(*addr).to_string()).collect();
        let notice = if cfg!(debug_assertions) { UNOPTIMIZED_NOTICE } else { "" };
        format!(
            "Rutile {} is ready.\n  SQL      mysql -h {} -P {} -u root{}\n  KV       PD at {}, stores at {}\n  Console  {console}/\n  Status   {console}/status\n  Data     {}\n{notice}Ctrl-C stops it.",
            env!("CARGO_PKG_VERSION"),
            sql.ip(),
            sql.port(),
            password.unwrap_or_default(),
            dial_address(*pd),
            kv.join(", "),
            self.data_dir.display(),
        )
    }

    /// Shuts down all components gracefully. There is no drain, because clients have no other server to move
    /// to.
    pub async fn shutdown(self) {
        self.sql.shutdown(StopMode::Quick).await;
        join_all(self.stores.iter().map(StoreNode::shutdown)).await;
        self.pd.shutdown().await;
    }
}

/// Returns the configuration of a SQL server that has these addresses and, by default, its logs in
/// `data_dir`.
pub(crate) fn sql_config(
    config: &rutile_engine::config::Config,
    data_dir: &Path,
    addr: SocketAddr,
    status_addr: SocketAddr,
) -> rutile_engine::config::Config {
    rutile_engine::config::Config {
        addr,
        status_addr,
        slow_query_log_file: config.slow_query_log_file.clone().or_else(|| Some(data_dir.join("slow.log"))),
        audit_log_file: config.audit_log_file.clone().or_else(|| Some(data_dir.join("audit.log"))),
        lease_file: Some(data_dir.join("sql-lease")),
        ..config.clone()
    }
}

/// Formats the one-time notice of a generated root password.
#[must_use]
pub fn root_password_notice(password: &str) -> String {
    format!("  Root password (shown only once): {password}")
}

/// Starts the stores sequentially. The first store of an empty cluster bootstraps it.
async fn start_stores(
    config: &PlaygroundConfig,
    data_dir: &Path,
    pd: &rutile_pd::Server,
    ports: Vec<Port>,
) -> Result<Vec<StoreNode>> {
    let mut stores = Vec::with_capacity(ports.len());
    for (i, port) in ports.into_iter().enumerate() {
        let kv_config = rutile_kv_server::Config {
            data_dir: store_dir(data_dir, i + 1),
            addr: port.local_addr()?.to_string(),
            advertise_addr: dial_address(port.local_addr()?).to_string(),
            status_addr: String::new(),
            ..config.kv.clone()
        };
        let client = Arc::new(LocalPd::new(pd.service()));
        let store = StoreNode::start(kv_config, client).await.map_err(|error| store_error(&error))?;
        store.serve_grpc(port.listen()?).map_err(|error| store_error(&error))?;
        stores.push(store);
    }
    Ok(stores)
}

/// Creates a client that calls this process's PD and stores directly.
fn local_client(pd: &rutile_pd::Server, stores: &[StoreNode]) -> Result<Client> {
    let services = stores.iter().filter_map(|store| Some((store.store_id().if_set()?, store.service())));
    let transport = LocalTransport::new(pd.service(), services);
    let transport = transport.ok_or_else(|| Error::Sql("the cluster has no id".into()))?;
    Ok(Client::new(Arc::new(transport)))
}

/// Converts a store's startup error to a user-facing error.
pub fn store_error(error: &rutile_kv_server::Error) -> Error {
    match error {
        rutile_kv_server::Error::Engine(rutile_kv_engine::Error::Locked { dir }) => {
            data_dir_error(dir, "another rutile process is using it")
        }
        other => Error::Kv(other.to_string()),
    }
}

/// Restarts a process that has shut down after a repairable failure of its store. Otherwise returns its
/// result.
pub(crate) fn restart_or_exit(failure: Option<Failure>) -> Result<()> {
    let Some(Failure { reason, is_repairable }) = failure else { return Ok(()) };
    if is_repairable {
        supervisor::restart(&reason);
    }
    Err(Error::Kv(reason))
}

/// Returns the data directory, creating it if necessary.
fn data_dir(config: &PlaygroundConfig) -> Result<(PathBuf, Option<tempfile::TempDir>)> {
    if config.ephemeral {
        let temporary = tempfile::Builder::new().prefix("rutile-").tempdir();
        let temporary = temporary.map_err(|e| data_dir_error(&std::env::temp_dir(), &e.to_string()))?;
        return Ok((temporary.path().to_path_buf(), Some(temporary)));
    }
    prepare_dir(&config.data_dir)?;
    Ok((config.data_dir.clone(), None))
}

/// Creates a data directory if necessary, and checks that it is writable and that this release can read it.
///
/// # Errors
///
/// Fails with `DataDir` if it cannot be created or written.
pub fn prepare_dir(dir: &Path) -> Result<()> {
    release::check_directory(dir)?;
    std::fs::create_dir_all(dir).map_err(|e| data_dir_error(dir, &e.to_string()))?;
    let probe = dir.join(format!(".probe-{}", std::process::id()));
    std::fs::write(&probe, b"").map_err(|e| data_dir_error(dir, &e.to_string()))?;
    std::fs::remove_file(&probe).map_err(|e| data_dir_error(dir, &e.to_string()))
}

fn data_dir_error(dir: &Path, reason: &str) -> Error {
    Error::DataDir { path: dir.display().to_string(), reason: reason.to_string() }
}

/// Converts PD's startup error to a user-facing error.
pub(crate) fn pd_error(error: rutile_pd::Error, data_dir: &Path) -> Error {
    match error {
        rutile_pd::Error::Locked { .. } => data_dir_error(data_dir, "another rutile process is using it"),
        other => Error::Pd(other),
    }
}

/// Returns the number of stores left by an earlier playground. All of them must be started again.
pub(crate) fn stores_on_disk(data_dir: &Path) -> usize {
    (1..).take_while(|i| store_dir(data_dir, *i).is_dir()).count()
}

/// Returns the data directory of store `i`, counted from 1.
pub(crate) fn store_dir(data_dir: &Path, i: usize) -> PathBuf {
    data_dir.join(format!("kv-{i}"))
}

/// Returns the address to dial for a listening address, replacing a wildcard with loopback.
fn dial_address(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            SocketAddr::V4(_) => std::net::Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => std::net::Ipv6Addr::LOCALHOST.into(),
        });
    }
    address
}
