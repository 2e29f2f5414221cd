//! `rutile ctl`: inspects and controls a running cluster.

mod admin;
pub(crate) mod damage;
mod format;
mod gc;
pub(crate) mod keys;
mod nodes;
mod show;
mod upgrade;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use rutile_net::{Dial, root_cause, strip_scheme};
use rutile_proto::codec;
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::{Context, MvccGetByKeyRequest};
use rutile_proto::metapb::{Peer, Region};
use rutile_proto::pdpb::pd_client::PdClient;
use rutile_proto::pdpb::{
    GetMembersRequest, GetRegionRequest, GetStoreRequest, Member, RequestHeader, ResponseHeader,
    ScanRegionsRequest, TsoRequest,
};
use rutile_proto::tikvpb::tikv_client::TikvClient;
use serde_json::{Value, json};
use tonic::transport::Channel;

pub(crate) use self::format::Format;
use crate::cli::{CtlArgs, CtlCommand, NodeCommand, RegionBy};
use crate::error::{Error, Result};

/// Time for which a command tolerates that PD has no leader.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between the attempts to find a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A connection to the placement driver.
struct Pd {
    stub: PdClient<Channel>,
    header: Option<RequestHeader>,
    address: String,
    /// Whether the leader could not be reached, so that this member forwards requests to it.
    is_forwarding: bool,
    format: Format,
}

/// Runs one command. It starts over if the PD leader changes, which PD also does by itself to follow the
/// load.
///
/// # Errors
///
/// Fails if PD is unreachable, an argument is invalid, or PD or a store rejects the request.
pub async fn run(args: &CtlArgs) -> Result<()> {
    crate::security::init_admin_tls(&args.cluster)?;
    let mut deadline = None;
    loop {
        let started = Instant::now();
        match run_on_leader(args).await {
            Err(Error::NoPdLeader)
                if started < *deadline.get_or_insert(Instant::now() + UNAVAILABLE_TIMEOUT) =>
            {
                // A command that has run for long has had a leader meanwhile.
                deadline = deadline.filter(|_| started.elapsed() < UNAVAILABLE_TIMEOUT);
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

async fn run_on_leader(args: &CtlArgs) -> Result<()> {
    let format = Format::for_stdout(args.json);
    let mut pd = connect(&args.cluster.pd, format).await?;
    // A member goes on naming a failed leader until the election.
    let needs_leader = !matches!(args.command, CtlCommand::Members);
    if pd.is_forwarding && needs_leader && pd.http("GET", "/config", None).await.is_err() {
        return Err(Error::NoPdLeader);
    }
    match &args.command {
        CtlCommand::Nodes => pd.nodes().await,
        CtlCommand::Node { command: NodeCommand::Preferred } => pd.preferred_node().await,
        CtlCommand::Node { command: NodeCommand::Remove { node, wait } } => pd.remove_node(node, *wait).await,
        CtlCommand::Node { command: NodeCommand::CanStop { node, wait } } => {
            nodes::can_stop(&args.cluster.pd, node, *wait, format).await
        }
        CtlCommand::Members => pd.members().await,
        CtlCommand::Stores => pd.stores().await,
        CtlCommand::Store { command } => pd.store(command).await,
        CtlCommand::Regions { limit } => pd.scan(b"", b"", *limit).await,
        CtlCommand::Region { by: RegionBy::Id { id } } => pd.region_by_id(*id).await,
        CtlCommand::Region { by: RegionBy::Key { key } } => pd.region_by_key(&keys::parse(key)?).await,
        CtlCommand::Region { by: RegionBy::Table { table } } => {
            let (start, end) = keys::table_range(table_id(&args.cluster.pd, table).await?);
            pd.scan(&txn_pd_key(&start), &txn_pd_key(&end), 0).await
        }
        CtlCommand::Operators { command } => pd.operators(command.as_ref()).await,
        CtlCommand::Scheduler { command } => pd.scheduler(command).await,
        CtlCommand::Mvcc { key } => pd.mvcc(&keys::parse(key)?).await,
        CtlCommand::Gc => gc::show(&args.cluster.pd, format).await,
        CtlCommand::Verify { store } => {
            // A member has just answered, so only its leader can be missing.
            let client =
                rutile_client::Client::connect(&args.cluster.pd).await.map_err(|_| Error::NoPdLeader)?;
            damage::verify(&client, *store, format).await
        }
        CtlCommand::Upgrade { command } => upgrade::run(&args.cluster.pd, command, format).await,
        CtlCommand::Tso => pd.tso().await,
        CtlCommand::Config { command } => pd.config(command.as_ref()).await,
    }
}

/// Resolves a table id or `database.table` to a table id.
async fn table_id(endpoints: &[String], table: &str) -> Result<i64> {
    if let Ok(id) = table.parse() {
        return Ok(id);
    }
    let Some((database, name)) = table.split_once('.') else {
        return Err(Error::Ctl(format!("\"{table}\" is neither a table's id nor database.table")));
    };
    let catalog_error = |error: String| Error::Ctl(format!("cannot read the catalog: {error}"));
    let client = rutile_client::Client::connect(endpoints).await.map_err(|e| catalog_error(e.to_string()))?;
    let catalog = rutile_catalog::meta::load(&client.snapshot(Timestamp::MAX)).await;
    let catalog = catalog.map_err(|e| catalog_error(e.to_string()))?;
    let same = |a: &str, b: &str| catalog.name_case.equal(a, b);
    let tables = catalog.databases.iter().filter(|(info, _)| same(&info.name, database));
    let matching = tables.flat_map(|(_, tables)| tables).find(|table| same(&table.name, name));
    matching.map(|table| table.id.0).ok_or_else(|| Error::Ctl(format!("there is no table {database}.{name}")))
}

async fn connect(endpoints: &[String], format: Format) -> Result<Pd> {
    let mut reason = "no address given".to_string();
    for endpoint in endpoints {
        let address = strip_scheme(endpoint).to_owned();
        match dial(&address, format).await {
            Ok(pd) => return Ok(pd),
            Err(text) => reason = text,
        }
    }
    Err(Error::pd_unreachable(endpoints, reason).await)
}

/// Connects to the PD leader through any member. Falls back to that member, so that members can be listed
/// without a leader.
async fn dial(address: &str, format: Format) -> std::result::Result<Pd, String> {
    let (pd, leader) = dial_member(address, format).await?;
    match leader {
        Some(leader) if leader != address => {
            Ok(dial_member(&leader, format).await.map_or(Pd { is_forwarding: true, ..pd }, |(pd, _)| pd))
        }
        _ => Ok(pd),
    }
}

/// Connects to a member, and returns the leader address that it reports.
async fn dial_member(address: &str, format: Format) -> std::result::Result<(Pd, Option<String>), String> {
    let endpoint = rutile_net::endpoint(address).map_err(|e| e.to_string())?;
    let timeout = Duration::from_secs(3);
    let channel = endpoint.connect_timeout(timeout).dial().await.map_err(|e| root_cause(&e))?;
    let mut stub = PdClient::new(channel).max_decoding_message_size(256 << 20);
    let members =
        stub.get_members(GetMembersRequest::default()).await.map_err(|e| e.message().to_string())?;
    let members = members.into_inner();
    let cluster_id = members.header.unwrap_or_default().cluster_id;
    let header = Some(RequestHeader { cluster_id, ..Default::default() });
    let leader = members.leader.and_then(|leader| leader.client_urls.into_iter().next());
    let leader = leader.map(|url| strip_scheme(&url).to_owned());
    Ok((Pd { stub, header, address: address.into(), is_forwarding: false, format }, leader))
}

/// Returns the error for a request that PD has rejected.
fn rejection(reason: &str) -> Error {
    match reason {
        "not leader" => Error::NoPdLeader,
        _ => Error::Ctl(format!("the placement driver returned an error: {reason}")),
    }
}

fn status_error(status: tonic::Status) -> Error {
    rejection(status.message())
}

fn check(header: Option<ResponseHeader>) -> Result<()> {
    header.and_then(|header| header.error).map_or(Ok(()), |error| Err(rejection(&error.message)))
}

impl Pd {
    async fn members(&mut self) -> Result<()> {
        let members =
            self.stub.get_members(GetMembersRequest::default()).await.map_err(status_error)?.into_inner();
        let leader = members.leader.map_or(0, |leader| leader.member_id);
        let cluster_id = members.header.unwrap_or_default().cluster_id;
        let mut objects = Vec::new();
        let mut lines = vec![format!("cluster {cluster_id}")];
        for Member { name, member_id, client_urls, .. } in members.members {
            let role = if member_id == leader { "leader" } else { "member" };
            lines.push(format!("{name}\t{member_id}\t{role}\t{}", client_urls.join(",")));
            let id = member_id.to_string();
            objects.push(json!({ "name": name, "id": id, "role": role, "client_urls": client_urls }));
        }
        let object = json!({ "cluster_id": cluster_id.to_string(), "members": objects });
        self.format.print(&object, &lines.join("\n"));
        Ok(())
    }

    async fn scan(&mut self, start: &[u8], end: &[u8], limit: i32) -> Result<()> {
        let request = ScanRegionsRequest {
            header: self.header.clone(),
            start_key: start.to_vec().into(),
            limit,
            end_key: end.to_vec().into(),
        };
        let response = self.stub.scan_regions(request).await.map_err(status_error)?.into_inner();
        check(response.header)?;
        let region_list = self.http("GET", "/regions", None).await?;
        let details = region_list["regions"].as_array().into_iter().flatten();
        let details: HashMap<_, _> = details.map(|region| (region["id"].as_u64(), region)).collect();
        // The scan is in key order, but the list of TiKV's PD is not.
        let scanned = response.regions.iter().filter_map(|region| region.region.as_ref());
        let regions: Vec<&Value> =
            scanned.filter_map(|region| details.get(&Some(region.id)).copied()).collect();
        self.format.print(&json!({ "regions": regions }), &show::regions(&regions));
        Ok(())
    }

    async fn region_by_id(&mut self, id: RegionId) -> Result<()> {
        let region = self.http("GET", &format!("/region/id/{id}"), None).await?;
        self.format.print(&region, &show::regions(&[&region]));
        Ok(())
    }

    async fn region_by_key(&mut self, key: &[u8]) -> Result<()> {
        let hex: String = codec::encoded_bytes(key).iter().map(|byte| format!("{byte:02X}")).collect();
        let region = self.http("GET", &format!("/region/key/{hex}"), None).await?;
        self.format.print(&region, &show::regions(&[&region]));
        Ok(())
    }

    async fn timestamp(&mut self) -> Result<Timestamp> {
        let request = TsoRequest { header: self.header.clone(), count: 1, ..Default::default() };
        let mut responses =
            self.stub.tso(tokio_stream::once(request)).await.map_err(status_error)?.into_inner();
        let response = responses.message().await.map_err(status_error)?;
        let ts = response.and_then(|response| response.timestamp);
        ts.map(|ts| Timestamp::from(&ts))
            .ok_or_else(|| Error::Ctl("the placement driver returned no timestamp".into()))
    }

    async fn tso(&mut self) -> Result<()> {
        let ts = self.timestamp().await?;
        self.format.print(
            &json!({ "timestamp": ts.to_string(), "physical_ms": ts.physical_ms(), "logical": ts.logical() }),
            &format!("{ts}\tphysical {} ms\tlogical {}", ts.physical_ms(), ts.logical()),
        );
        Ok(())
    }
}

impl Pd {
    /// Returns the region that contains `key`, its leader and a connection to the leader's store.
    async fn leader_of(&mut self, key: &[u8]) -> Result<(Region, Peer, TikvClient<Channel>)> {
        let region_key = codec::encoded_bytes(key).into();
        let request = GetRegionRequest { header: self.header.clone(), region_key, need_buckets: false };
        let response = self.stub.get_region(request).await.map_err(status_error)?.into_inner();
        check(response.header)?;
        let region =
            response.region.ok_or_else(|| Error::Ctl("no region holds this key at the moment".into()))?;
        let leader = response.leader.filter(|leader| leader.id != 0);
        let leader = leader.ok_or_else(|| Error::Ctl(format!("region {} has no leader now", region.id)))?;
        let request = GetStoreRequest { header: self.header.clone(), store_id: leader.store_id };
        let response = self.stub.get_store(request).await.map_err(status_error)?.into_inner();
        check(response.header)?;
        let address = response.store.unwrap_or_default().address;
        let unreachable =
            |reason: String| Error::Ctl(format!("store {} at {address}: {reason}", leader.store_id));
        let endpoint = rutile_net::endpoint(&address).map_err(|e| unreachable(e.to_string()))?;
        let channel = endpoint.dial().await.map_err(|e| unreachable(root_cause(&e)))?;
        Ok((region, leader, TikvClient::new(channel).max_decoding_message_size(256 << 20)))
    }

    /// Prints the lock and all versions of a transactional key.
    async fn mvcc(&mut self, key: &[u8]) -> Result<()> {
        let (region, leader, mut store) = self.leader_of(key).await?;
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            ..Default::default()
        };
        let request = MvccGetByKeyRequest { context: Some(context), key: key.to_vec().into() };
        let store_error =
            |text: &str| Error::Ctl(format!("store {} returned an error: {text}", leader.store_id));
        let response =
            store.mvcc_get_by_key(request).await.map_err(|s| store_error(s.message()))?.into_inner();
        if let Some(error) = response.region_error {
            return Err(store_error(&error.message));
        }
        if !response.error.is_empty() {
            return Err(store_error(&response.error));
        }
        let (mut object, versions) = show::versions(&response.info.unwrap_or_default());
        object["region_id"] = region.id.into();
        object["store_id"] = leader.store_id.into();
        self.format.print(&object, &format!("region {} on store {}\n{versions}", region.id, leader.store_id));
        Ok(())
    }
}
