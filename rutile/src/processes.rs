//! The long-running commands. Each starts its server, reports that it is ready, waits for a signal and shuts
//! down.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;

use rutile_base::signals::StopSignals;
use rutile_client::Client;
use rutile_kv_raftstore::pd_client::{GrpcPdClient, PdClient};
use rutile_kv_server::node::{Failure, StoreNode};
use rutile_net::rebinding;
use rutile_proto::ids::Timestamp;

use crate::cli::{KvArgs, PdArgs, PlaygroundArgs, SqlArgs};
use crate::config::{self, PlaygroundConfig, Resources};
use crate::error::Result;
use crate::playground::{
    Playground, SqlServer, prepare_dir, restart_or_exit, root_password_notice, store_error,
};
use crate::ports::{self, Port, join_host_port};
use crate::status_port::StatusListeners;
use crate::{encrypt, logging, release, security, waiting};

/// Runs `rutile [playground]`.
///
/// # Errors
///
/// Fails if the configuration is invalid, startup fails or a store fails.
pub async fn playground(args: &PlaygroundArgs) -> Result<()> {
    let resources = Resources::load(&args.common)?;
    let mut config = PlaygroundConfig::load(args)?;
    if args.common.print_config {
        return config::print(&resources, &config);
    }
    crate::diagnostics::install(&resources, &config);
    config.kv.master_key = resources.install_master_key()?;
    config.pd.master_key = config.kv.master_key.clone();
    if !config.ephemeral {
        encrypt::check_data_dir(&config.data_dir, config.kv.master_key.as_ref())?;
    }
    logging::init(&config.log_level)?;
    let data_dir = (!config.ephemeral).then_some(config.data_dir.as_path());
    resources.protect_files(data_dir, Some(&config.sql));
    resources.apply(data_dir);
    resources.start_tracing()?;
    // `sql_host` needs no certificate, because the MySQL port has its own accounts and TLS.
    security::init_server_tls(&args.common, &[&join_host_port(&config.host, config.sql_port)])?;
    rebinding::add_own_names(&[&config.host]);
    let mut signals = StopSignals::install()?;
    // An ephemeral playground would come back empty.
    let can_restart = !config.ephemeral;
    let playground = Playground::start(config).await?;
    println!("{}", playground.banner());
    let failure = tokio::select! {
        _ = signals.wait() => None,
        failure = playground.failed() => {
            Some(Failure { is_repairable: failure.is_repairable && can_restart, ..failure })
        }
    };
    signals.stop(playground.shutdown()).await;
    restart_or_exit(failure)
}

/// Runs `rutile pd`.
///
/// # Errors
///
/// Fails if the configuration is invalid or startup fails.
pub async fn pd(args: &PdArgs) -> Result<()> {
    let resources = Resources::load(&args.common)?;
    let mut config = config::load_pd(args)?;
    if args.common.print_config {
        return config::print(&resources, &config);
    }
    crate::diagnostics::install(&resources, &config);
    config.master_key = resources.install_master_key()?;
    encrypt::check_data_dir(&config.data_dir, config.master_key.as_ref())?;
    logging::init(config::log_level(&args.common))?;
    resources.protect_files(Some(&config.data_dir), None);
    resources.apply(Some(&config.data_dir));
    resources.start_tracing()?;
    let mut signals = StopSignals::install()?;
    security::init_server_tls(
        &args.common,
        &[&config.client_addr, if config.is_multi_member() { &config.peer_addr } else { "" }],
    )?;
    rebinding::add_own_names(&[&config.client_addr, &config.advertise_client_addr]);
    prepare_dir(&config.data_dir)?;
    let port = Port::claim(&config.client_addr, "placement driver", "--client-addr")?;
    let peer_port = if config.is_multi_member() {
        Some(Port::claim(&config.peer_addr, "other placement drivers", "--peer-addr")?)
    } else {
        None
    };
    // A member that has lost its state waits for the others.
    let server = tokio::select! {
        server = rutile_pd::Server::start(config.clone()) => server?,
        _ = signals.wait() => return Ok(()),
    };
    if let Some(peer_port) = peer_port {
        server.serve_peers(peer_port.listen()?).await?;
    }
    let address = server.serve(port.listen()?).await?;
    tracing::info!(%address, cluster = server.service().cluster_id(), "the placement driver is ready");
    release::follow_member(&config.data_dir, &server.service());
    let result = tokio::select! {
        _ = signals.wait() => Ok(()),
        error = release::outdated(server.service()) => Err(error),
    };
    signals.stop(server.shutdown()).await;
    result
}

/// Runs `rutile kv`.
///
/// # Errors
///
/// Fails if the configuration is invalid, startup fails or the store fails.
pub async fn kv(args: &KvArgs) -> Result<()> {
    let resources = Resources::load(&args.common)?;
    let mut config = config::load_kv(args)?;
    if args.common.print_config {
        return config::print(&resources, &config);
    }
    crate::diagnostics::install(&resources, &config);
    config.master_key = resources.install_master_key()?;
    encrypt::check_data_dir(&config.data_dir, config.master_key.as_ref())?;
    logging::init(config::log_level(&args.common))?;
    resources.protect_files(Some(&config.data_dir), None);
    resources.apply(Some(&config.data_dir));
    resources.start_tracing()?;
    let mut signals = StopSignals::install()?;
    security::init_server_tls(&args.common, &[&config.addr, &config.status_addr])?;
    rebinding::add_own_names(&[&config.addr, &config.advertise_addr, &config.status_addr]);
    prepare_dir(&config.data_dir)?;
    let port = Port::claim(&config.addr, "store", "--addr")?;
    let status = match config.status_addr.as_str() {
        "" => None,
        address => Some(Port::claim(address, "HTTP status", "--status-addr")?),
    };
    let status = status.map(Port::listen_std).transpose()?;
    let endpoints = endpoints(&args.pd);
    let pd = Arc::new(GrpcPdClient::new(endpoints.clone()));
    let connect = async || pd.cluster_id().await;
    if wait_for_pd(&endpoints, status.as_slice(), &mut signals, connect).await?.is_none() {
        return Ok(());
    }
    let data_dir = config.data_dir.clone();
    let start = async |_| StoreNode::start(config, pd).await;
    let Some(store) = waiting::during("the store", status.as_slice(), &mut signals, start).await? else {
        return Ok(());
    };
    let store = store.map_err(|error| store_error(&error))?;
    release::follow_endpoints(&data_dir, endpoints.clone());
    release::enable_formats_when_stamped(&data_dir, store.raft().engine());
    let address = store.serve_grpc(port.listen()?).map_err(|error| store_error(&error))?;
    if let Some(status) = status {
        store.serve_status(ports::register(status)?).map_err(|error| store_error(&error))?;
    }
    tracing::info!(%address, store = %store.store_id(), cluster = store.cluster_id(), "the store is ready");
    let failure = tokio::select! {
        _ = signals.wait() => None,
        failure = store.failed() => Some(failure),
    };
    let stopping = async {
        if failure.as_ref().is_none_or(|failure| failure.is_repairable) {
            store.transfer_leaders().await;
        }
        store.shutdown().await;
    };
    signals.stop(stopping).await;
    restart_or_exit(failure)
}

/// Retries `connect` until PD answers. Returns `None` if a stop signal arrives first, and fails if a member
/// runs an incompatible release.
async fn wait_for_pd<T, E: std::fmt::Display>(
    endpoints: &[String],
    status: &[std::net::TcpListener],
    signals: &mut StopSignals,
    mut connect: impl AsyncFnMut() -> std::result::Result<T, E>,
) -> Result<Option<T>> {
    let dependency = format!(
        "a placement driver at {}: start one with `rutile pd`, or correct --pd or --certs",
        endpoints.join(",")
    );
    let attempt = async || match rutile_net::release::check_processes(endpoints).await {
        Ok(()) => connect().await.map(Ok),
        Err(incompatible) => Ok(Err(incompatible)),
    };
    Ok(waiting::until(&dependency, status, signals, attempt).await?.transpose()?)
}

/// Runs `rutile sql`.
///
/// # Errors
///
/// Fails if the configuration is invalid or startup fails.
pub async fn sql(args: &SqlArgs) -> Result<()> {
    let resources = Resources::load(&args.common)?;
    let mut config = config::load_sql(args)?;
    if args.common.print_config {
        return config::print(&resources, &config);
    }
    crate::diagnostics::install(&resources, &config);
    resources.install_master_key()?;
    logging::init(config::log_level(&args.common))?;
    resources.protect_files(None, Some(&config));
    resources.apply(None);
    resources.start_tracing()?;
    let mut signals = StopSignals::install()?;
    security::init_server_tls(&args.common, &[&config.addr.to_string(), &config.status_addr.to_string()])?;
    let port = Port::claim(&config.addr.to_string(), "MySQL protocol", "--addr")?;
    let status = Port::claim(&config.status_addr.to_string(), "HTTP status", "--status-addr")?;
    let mut status = StatusListeners::listen(vec![status])?;
    let endpoints = endpoints(&args.pd);
    let connect = async || Client::connect(&endpoints).await;
    let client = wait_for_pd(&endpoints, status.all(), &mut signals, connect).await?;
    let Some(client) = client else { return Ok(()) };
    // Any read succeeds once the first store has bootstrapped the first region.
    let read = async || client.snapshot(Timestamp::MAX).get(b"m").await;
    let store = "the first store: start one with `rutile kv`";
    if waiting::until(store, status.all(), &mut signals, read).await?.is_none() {
        return Ok(());
    }
    if config::has_default_status_addr(args) {
        let Some(listeners) = status.follow_cluster(&client, &mut signals).await? else { return Ok(()) };
        status = listeners;
    }
    let status_addr = status.peer_address()?;
    let advertised = || advertised_status_addr(args.status_addr.as_deref(), status_addr, &endpoints);
    let advertised = config.advertise_status_addr.get_or_insert_with(advertised);
    rebinding::add_own_names(&[args.status_addr.as_deref().unwrap_or_default(), advertised.as_str()]);
    let start = SqlServer::start(config, client.clone(), port.listen()?, status, Arc::new(String::new));
    let Some(server) = waiting::for_pd_leader(&client, start).await? else { return Ok(()) };
    if let Some(password) = server.sql.root_password() {
        println!("{}", root_password_notice(password));
    }
    tracing::info!(address = %server.sql.local_addr(), console = %server.console_url, "the SQL server is ready");
    let mode = signals.wait().await;
    signals.stop(server.shutdown(mode)).await;
    Ok(())
}

/// Returns the address at which other SQL servers can reach the status port, which is bound to `bound`. A
/// host name in the `flag` is kept, because certificates may name it. A wildcard becomes the address from
/// which PD is reached.
fn advertised_status_addr(flag: Option<&str>, bound: SocketAddr, pd_endpoints: &[String]) -> String {
    let outgoing = pd_endpoints.iter().find_map(|endpoint| source_ip(endpoint));
    let host = match (flag.and_then(|flag| flag.rsplit_once(':')), outgoing) {
        (_, Some(outgoing)) if bound.ip().is_unspecified() => outgoing.to_string(),
        (Some((host, _)), _) => host.to_owned(),
        (None, _) => bound.ip().to_string(),
    };
    let address = join_host_port(&host, bound.port());
    if bound.ip().is_loopback() && outgoing.is_some_and(|ip| !ip.is_loopback()) {
        tracing::warn!(address, "SQL servers on other machines cannot reach this one: set --status-addr");
    } else if security::check_advertised_host(&host).is_err() {
        tracing::warn!(
            address,
            "other SQL servers cannot reach this one, because its certificate is not valid for this address: set \
             --advertise-status-addr"
        );
    }
    address
}

/// Returns this machine's address on the route to `endpoint`. It sends nothing.
fn source_ip(endpoint: &str) -> Option<IpAddr> {
    let remote = ports::resolve(rutile_net::strip_scheme(endpoint)).ok()?;
    let socket = UdpSocket::bind(if remote.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns the given PD endpoints, or the default if there are none.
#[must_use]
pub fn endpoints(configured: &[String]) -> Vec<String> {
    if configured.is_empty() { vec!["127.0.0.1:2379".into()] } else { configured.to_vec() }
}
