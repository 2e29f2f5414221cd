//! `rutile start`: a node, which runs a PD member, a store and a SQL server in one process.
//!
//! The SQL server calls the local store and PD leader directly, and other nodes over gRPC. PD and the store
//! run on a runtime of their own, so that busy statements cannot delay Raft messages or heartbeats.
//!
//! The data directory has the layout of a playground's with one store.

mod address;
mod catch_up;
mod heartbeat;
mod homes;
mod pd_client;

use std::sync::Arc;

use rutile_base::signals::{StopMode, StopSignals};
use rutile_base::supervisor;
use rutile_client::Client;
use rutile_client::grpc::GrpcTransport;
use rutile_kv_server::node::StoreNode;
use rutile_kv_server::salvage;
use rutile_pd::{JoinOptions, PdService};
use rutile_proto::ids::{StoreId, Timestamp};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use self::address::NodeAddresses;
use self::heartbeat::{HeartbeatSender, SqlState};
use self::pd_client::NodePdClient;
use crate::cli::StartArgs;
use crate::config::{self, NodeConfig, Resources};
use crate::error::{Error, Result};
use crate::local_transport::LocalTransport;
use crate::playground::{self, SqlServer, root_password_notice, store_error};
use crate::ports::{self, Port, join_host_port};
use crate::status_port::{self, StatusListeners};
use crate::waiting::{self, WaitReporter};
use crate::{encrypt, logging, release, runtime, security};

/// Runs `rutile start`.
///
/// # Errors
///
/// Fails if the configuration is invalid, startup fails, the store fails or the node has been removed before.
pub async fn run(args: &StartArgs) -> Result<()> {
    let resources = Resources::load(&args.common)?;
    let mut config = NodeConfig::load(args)?;
    if args.common.print_config {
        return config::print(&resources, &config);
    }
    crate::diagnostics::install(&resources, &config);
    config.kv.master_key = resources.install_master_key()?;
    config.pd.master_key = config.kv.master_key.clone();
    encrypt::check_data_dir(&config.data_dir, config.kv.master_key.as_ref())?;
    logging::init(&config.log_level)?;
    resources.protect_files(Some(&config.data_dir), Some(&config.sql));
    resources.apply(Some(&config.data_dir));
    resources.start_tracing()?;
    let addresses = NodeAddresses::resolve(&config)?;
    security::init_server_tls(&args.common, &[&join_host_port(&addresses.host, config.pd_port)])?;
    security::check_advertised_host(&addresses.advertised_host)?;
    rutile_net::rebinding::add_own_names(&[
        &addresses.host,
        &addresses.advertised_host,
        &addresses.listed_as,
    ]);
    let mut signals = StopSignals::install()?;
    let Some(node) = Node::start(&config, &addresses, &mut signals).await? else { return Ok(()) };
    node.serve(signals).await
}

/// A running node.
struct Node {
    pd: rutile_pd::Server,
    store: StoreNode,
    sql: SqlServer,
    sql_state: Arc<SqlState>,
    /// Ends with the reason when the node has been removed from the cluster.
    heartbeats: JoinHandle<rutile_pd::Error>,
    /// Ends when the node has caught up.
    catch_up: JoinHandle<()>,
}

impl Node {
    /// Starts all components. Returns `None` if a stop signal arrives while they wait for the cluster.
    async fn start(
        config: &NodeConfig,
        addresses: &NodeAddresses,
        signals: &mut StopSignals,
    ) -> Result<Option<Node>> {
        ports::check_host(&addresses.host)?;
        prepare_data_dir(config)?;
        let claim = |port, service, flag| Port::claim(&join_host_port(&addresses.host, port), service, flag);
        let sql_port = claim(config.sql_port, "MySQL protocol", "--sql-port")?;
        let store_port = claim(config.kv_port, "store", "--kv-port")?;
        let pd_port = claim(config.pd_port, "placement driver", "--pd-port")?.listen_std()?;
        let with_former = status_port::is_old_directory(&config.data_dir)? && config.has_default_status_port;
        let mut status =
            StatusListeners::listen(status_port::claim(&addresses.host, config.status_port, with_former)?)?;
        let console_address = status.console_address()?;
        let mut sql_config =
            playground::sql_config(&config.sql, &config.data_dir, sql_port.local_addr()?, console_address);
        let runtime = runtime::spawn_background("rutile-store")?;

        let join = async |reporter| start_pd(&runtime, config, addresses, pd_port, reporter).await;
        let Some(pd) = waiting::during("the other nodes", status.all(), signals, join).await? else {
            return Ok(None);
        };
        let pd = pd?;
        release::follow_member(&config.data_dir, &pd.service());
        let service = Arc::downgrade(&pd.service());
        rutile_net::relay::enable(runtime.clone(), move || {
            service.upgrade().map(|service| service.node_addresses()).unwrap_or_default()
        });
        let mut heartbeat = HeartbeatSender {
            pd: pd.service(),
            others: addresses.others.clone(),
            store_id: StoreId::UNSET,
            sql_address: addresses.advertised(config.sql_port),
            sql: Arc::default(),
        };
        let register = async || heartbeat.send(Default::default(), Vec::new()).await;
        let Some(admitted) =
            waiting::until("a majority of the PD voters", status.all(), signals, register).await?
        else {
            return Ok(None);
        };
        admitted?;
        // A node that does not know the others could not bypass a broken link to the leader.
        let is_listed =
            async || pd.service().knows_own_node().then_some(()).ok_or("PD's leader has not sent it");
        if waiting::until("the list of nodes", status.all(), signals, is_listed).await?.is_none() {
            return Ok(None);
        }

        let mut endpoints = addresses.others.clone();
        endpoints.insert(0, addresses.advertised(config.pd_port));
        let pd_client = NodePdClient::new(pd.service(), endpoints.clone());
        // The salvage of damaged files can take long.
        let open =
            async |_: WaitReporter| start_store(&runtime, config, addresses, pd_client, store_port).await;
        let Some(store) = waiting::during("the store", status.all(), signals, open).await? else {
            return Ok(None);
        };
        let store = store?;
        release::enable_formats_when_stamped(&config.data_dir, store.raft().engine());
        heartbeat.store_id = store.store_id();
        let sql_state = Arc::clone(&heartbeat.sql);
        let heartbeats = runtime.spawn(supervisor::task("node-heartbeats", heartbeat.run()));

        let connect = async || -> rutile_client::Result<Client> {
            let local = LocalTransport::new(pd.service(), [(store.store_id(), store.service())]);
            let local = local.ok_or_else(|| rutile_client::Error::Pd("the cluster has no id".into()))?;
            let remote = GrpcTransport::connect(&endpoints).await?;
            let client = Client::new(Arc::new(local.with_remote(remote)));
            client.snapshot(Timestamp::MAX).get(b"m").await?;
            Ok(client)
        };
        let Some(client) = waiting::until("a majority of the stores", status.all(), signals, connect).await?
        else {
            store.shutdown().await;
            return Ok(None);
        };
        if config.has_default_status_port {
            let Some(listeners) = status.follow_cluster(&client, signals).await? else {
                store.shutdown().await;
                return Ok(None);
            };
            status = listeners;
        }
        sql_config.advertise_status_addr.get_or_insert(addresses.advertised(status.peer_address()?.port()));
        let sql_port = sql_port.listen()?;
        let catch_up =
            catch_up::start(client.clone(), store.store_id(), addresses.advertised(config.pd_port));
        let metrics = playground::store_and_pd_metrics(&pd);
        let start = SqlServer::start(sql_config, client.clone(), sql_port, status, metrics);
        let Some(sql) = waiting::for_pd_leader(&client, start).await? else {
            store.shutdown().await;
            return Ok(None);
        };
        sql_state.attach(sql.sql.instance(), pd.service(), store.store_id());
        print_banner(config, addresses, &pd.service(), &sql);
        Ok(Some(Node { pd, store, sql, sql_state, heartbeats, catch_up }))
    }

    /// Runs until a stop signal, a failure of the store or the node's removal, and then shuts down. After a
    /// repairable failure, it drains its clients like a node that is stopped, and restarts.
    async fn serve(mut self, mut signals: StopSignals) -> Result<()> {
        let (mode, failure) = tokio::select! {
            mode = signals.wait() => (mode, None),
            failure = self.store.failed() => {
                (if failure.is_repairable { StopMode::Drain } else { StopMode::Quick }, Some(failure))
            }
            removed = &mut self.heartbeats => {
                tracing::warn!("stopping: {}", removed.map_or_else(|error| error.to_string(), |error| error.to_string()));
                (StopMode::Drain, None)
            }
        };
        self.sql_state.announce_stop();
        let stopping = async {
            tokio::select! {
                () = self.sql.shutdown(mode) => {}
                never = self.store.step_aside(), if failure.is_some() => match never {},
            }
            self.heartbeats.abort();
            self.catch_up.abort();
            if failure.as_ref().is_none_or(|failure| failure.is_repairable) {
                self.store.transfer_leaders().await;
            }
            self.store.shutdown().await;
            self.pd.shutdown().await;
        };
        signals.stop(stopping).await;
        playground::restart_or_exit(failure)
    }
}

fn prepare_data_dir(config: &NodeConfig) -> Result<()> {
    playground::prepare_dir(&config.data_dir)?;
    match playground::stores_on_disk(&config.data_dir) {
        0 | 1 => Ok(()),
        stores => Err(Error::Config(format!(
            "{} belongs to a playground with {stores} stores, but a node has one; move its data with `rutile backup` and \
             `rutile restore`",
            config.data_dir.display()
        ))),
    }
}

/// Runs `work` on another runtime.
async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    runtime.spawn(work).await.map_err(|error| Error::System(error.to_string()))?
}

/// Starts the PD member, once it has joined or created a cluster.
async fn start_pd(
    runtime: &Handle,
    config: &NodeConfig,
    addresses: &NodeAddresses,
    listener: std::net::TcpListener,
    reporter: WaitReporter,
) -> Result<rutile_pd::Server> {
    let address = addresses.advertised(config.pd_port);
    let data_dir = config.data_dir.clone();
    let pd_config = rutile_pd::Config {
        name: address.clone(),
        data_dir: data_dir.join("pd"),
        client_addr: join_host_port(&addresses.host, config.pd_port),
        advertise_client_addr: address.clone(),
        peer_addr: address,
        initial_cluster: String::new(),
        ..config.pd.clone()
    };
    let has_list = config.join.iter().any(|entry| !entry.trim().is_empty());
    let store_dir = playground::store_dir(&data_dir, 1);
    let on_old_copy = move || {
        salvage::mark_outdated(&store_dir, "its PD member lacks log entries that it has acknowledged")
            .map_err(|source| rutile_pd::Error::Io { path: store_dir.clone(), source })
    };
    let options = JoinOptions {
        addresses: addresses.others.clone(),
        listed_as: addresses.listed_as.clone(),
        lists_only_itself: addresses.others.is_empty() && has_list,
        has_store: playground::stores_on_disk(&data_dir) > 0,
        on_waiting: Box::new(move |reason| reporter.report(reason)),
        on_old_copy: Box::new(on_old_copy),
    };
    let start = rutile_pd::Server::start_node(pd_config, options, listener);
    run_on(runtime, async move { start.await.map_err(|error| playground::pd_error(error, &data_dir)) }).await
}

async fn start_store(
    runtime: &Handle,
    config: &NodeConfig,
    addresses: &NodeAddresses,
    pd: NodePdClient,
    port: Port,
) -> Result<StoreNode> {
    let store_config = rutile_kv_server::Config {
        data_dir: playground::store_dir(&config.data_dir, 1),
        addr: port.local_addr()?.to_string(),
        advertise_addr: addresses.advertised(config.kv_port),
        status_addr: String::new(),
        ..config.kv.clone()
    };
    run_on(runtime, async move {
        let store =
            StoreNode::start(store_config, Arc::new(pd)).await.map_err(|error| store_error(&error))?;
        store.serve_grpc(port.listen()?).map_err(|error| store_error(&error))?;
        Ok(store)
    })
    .await
}

fn print_banner(config: &NodeConfig, addresses: &NodeAddresses, pd: &PdService, sql: &SqlServer) {
    let password = sql.sql.root_password().map(|password| format!(" -p\n{}", root_password_notice(password)));
    // A node that has just joined may not have received the records of the others yet.
    let mut nodes =
        Some(pd.node_addresses()).filter(|nodes| !nodes.is_empty()).unwrap_or(addresses.others.clone());
    nodes.push(addresses.advertised(config.pd_port));
    nodes.sort();
    nodes.dedup();
    println!(
        "Rutile {} is ready.\n  SQL      mysql -h {} -P {} -u root{}\n  Console  {}/\n  Join     rutile start --join {}\n  Data     {}",
        env!("CARGO_PKG_VERSION"),
        addresses.advertised_host,
        config.sql_port,
        password.unwrap_or_default(),
        rutile_net::url(&addresses.advertised(sql.sql.instance().config.status_addr.port())),
        nodes.join(","),
        config.data_dir.display(),
    );
}
