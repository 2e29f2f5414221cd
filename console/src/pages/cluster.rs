//! Cluster page: machines and their processes, their load, the homes of the databases, running operators, and regions.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};
use rutile_catalog::Catalog;
use rutile_error::{Error, Result};
use rutile_history::keys;
use rutile_history::metrics::{HistorySample, ProcessLoad};
use rutile_proto::codec;
use rutile_proto::ids::RegionId;
use rutile_schema::model::InfoSchema;
use rutile_schema::model::replica::is_system_database;

use super::{PageQuery, PageRequest, table};
use crate::assessment::Depth;
use crate::servers::Servers;
use crate::survey::{Store, Topology};
use crate::timeout::with_timeout;
use crate::units;
use crate::window::Window;

const REGIONS_PER_PAGE: i32 = 100;
/// Maximum number of databases whose homes are shown.
const HOMES_MAX: usize = 200;
/// Maximum number of processes whose load is shown.
const LOADS_MAX: usize = 12;
const LOAD_CHARTS: [(&str, fn(&ProcessLoad) -> Option<f64>, fn(f64) -> String); 3] = [
    ("CPU cores", |load| Some(load.millicores as f64 / 1e3), units::count),
    ("Memory", |load| Some(load.memory_bytes as f64), units::bytes),
    ("Disk latency", |load| Some(load.disk_sync_us? as f64 / 1e6), units::seconds),
];

/// Renders the cluster page.
///
/// # Errors
///
/// Fails if PD cannot be queried.
pub async fn page(request: &PageRequest) -> Result<Html> {
    let client = &request.console.instance.client;
    let schema = request.console.instance.catalog.snapshot();
    let from = match request.query.show.parse().ok().and_then(RegionId::if_set) {
        Some(last) => client.pd().region_by_id(last).await?.map(|last| last.region.end_key),
        None => None,
    };
    let (assessment, history, topology, servers, regions) = tokio::join!(
        request.console.recent_assessment(Depth::Light),
        with_timeout(request.history()),
        Topology::read(client),
        Servers::ask(&request.console.instance),
        client.pd().scan_regions(from.unwrap_or_default(), Default::default(), REGIONS_PER_PAGE)
    );
    let topology = topology.map_err(Error::internal)?;
    let regions = regions?;
    let is_down = |address: &str| {
        assessment
            .survey
            .processes
            .iter()
            .any(|process| process.address == address && process.vitals.is_err())
    };
    let down_stores: Vec<_> = topology
        .stores
        .iter()
        .filter(|store| is_down(&store.store.address))
        .map(|store| store.store.id)
        .collect();
    let rows = html! {
        @for info in &regions {
            tr {
                td { (info.region.id) }
                td { (describe_start_key(&info.region.start_key, &schema)) }
                td {
                    @for peer in &info.region.peers {
                        @let leads = info.leader.is_some_and(|leader| leader.id() == peer.id());
                        @let is_down = down_stores.contains(&peer.store_id());
                        span.chip.leads[leads].problem[is_down] { "store " (peer.store_id) @if is_down { ", down" } @else if leads { ", leader" } }
                    }
                }
            }
        }
    };
    let next = regions
        .last()
        .filter(|last| !last.region.end_key.is_empty())
        .map(|last| PageQuery { show: last.region.id.to_string(), ..PageQuery::default() });
    Ok(html! {
        .grid {
            @for (machine, processes) in machines(&topology, &servers, &is_down) {
                section.card { h2 { (machine) } @for process in processes { .process { (process) } } }
            }
        }
        @if let Ok(history) = &history { (loads(request, history)) }
        (homes(&request.console.instance.catalog, &schema))
        h2 { "Running operators" }
        (table("Operators", &["Operator"], &html! { @for operator in &topology.operators { tr { td { (operator) } } } }, "No operators are running."))
        h2 { "Regions" }
        (table("Regions", &["Region", "Start key", "Replicas"], &rows, "None yet."))
        @if let Some(next) = next { p { a href=(next.link("/cluster")) { "More regions" } } }
    })
}

/// Renders the CPU, memory and disk latency of the first nodes, or other processes.
fn loads(request: &PageRequest, history: &(Window, Vec<HistorySample>)) -> Html {
    let addresses: BTreeSet<&String> = history.1.iter().flat_map(|sample| sample.processes.keys()).collect();
    html! {
        h2 { "Load" }
        .bar { (request.periods(history.0)) span.quiet { "Peak values; times in UTC." } }
        @if addresses.is_empty() { p.quiet { "Nothing has been recorded in this period." } }
        .grid {
            @for address in addresses.iter().take(LOADS_MAX) {
                @for (title, value, unit) in LOAD_CHARTS {
                    (request.chart(&format!("{title} of {address}"), history, &|sample| value(sample.processes.get(*address)?), unit))
                }
            }
        }
        @if addresses.len() > LOADS_MAX { p.quiet { code { "information_schema.RUTILE_NODE_HISTORY" } " has all nodes." } }
    }
}

/// Renders the homes of the first databases, unless this server is not part of a node.
fn homes(catalog: &Catalog, schema: &InfoSchema) -> Html {
    let names =
        schema.databases().map(|database| &database.info.name).filter(|name| !is_system_database(name));
    let homes: Vec<_> =
        names.take(HOMES_MAX).filter_map(|name| Some((name, catalog.home_of(name)?))).collect();
    let rows = html! {
        @for (name, home) in &homes {
            tr {
                td { (name) }
                td { (home.sql_address) " " span.chip { "store " (home.store) } }
                td { (home.reason.name()) @if home.is_spread { " " span.chip { "spread over several nodes" } } }
            }
        }
    };
    html! {
        @if !homes.is_empty() {
            h2 { "Homes of the databases" }
            (table("Homes", &["Database", "Home node", "Reason"], &rows, ""))
        }
        @if homes.len() == HOMES_MAX {
            p.quiet { code { "information_schema.RUTILE_DATABASE_HOMES" } " lists all databases." }
        }
    }
}

fn machines<'a>(
    topology: &'a Topology,
    servers: &'a Servers,
    is_down: &dyn Fn(&str) -> bool,
) -> BTreeMap<&'a str, Vec<Html>> {
    let mut machines: BTreeMap<&str, Vec<Html>> = BTreeMap::new();
    let mut add = |address: &'a str, name: String, state: Html| {
        let (machine, port) = address.rsplit_once(':').unwrap_or(("not seen yet", ""));
        machines
            .entry(machine)
            .or_default()
            .push(html! { b { (name) } span.quiet { " :" (port) " " } (state) });
    };
    for server in &servers.reachable {
        add(
            &server.address,
            "SQL server".to_owned(),
            html! { span.chip { "connections: " (server.connections) } },
        );
    }
    for address in &servers.unreachable {
        add(address, "SQL server".to_owned(), html! { span.chip.problem { "unreachable" } });
    }
    for (index, (name, address)) in topology.members.iter().enumerate() {
        add(
            address,
            format!("Placement driver {name}"),
            html! { @if is_down(address) { span.chip.problem { "unreachable" } } @else if index == 0 { span.chip.leads { "leader" } } },
        );
    }
    for Store { store, status } in &topology.stores {
        let used = status.used_bytes;
        let free = status.available_bytes;
        let state = html! {
            @let state = if is_down(&store.address) { "unreachable" } else { &store.state_name };
            span.chip.(if state == "Up" { "well" } else { "problem" }) { (state) }
            p { "Leader of " (status.leader_count) " of " (status.region_count) " regions" }
            @if free > 0 {
                label.quiet { progress value=(used) max=(used + free) {} " " (units::bytes(used as f64)) " used, " (units::bytes(free as f64)) " free" }
            }
        };
        add(&store.address, format!("Store {}", store.id), state);
    }
    machines
}

fn describe_start_key(pd_key: &[u8], schema: &InfoSchema) -> String {
    let key = codec::decode_bytes_exact(pd_key).unwrap_or_default();
    // A bare table prefix is attributed to the table's rows.
    let owner = keys::split(&[&key[..], b"_r"].concat()).0;
    let row = keys::row_number(&key, schema);
    match row {
        _ if pd_key.is_empty() => "the first key".to_owned(),
        Some(row) => format!("{}, {row}", keys::name(owner, schema)),
        None => keys::name(owner, schema),
    }
}
