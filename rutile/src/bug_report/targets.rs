//! The list of the processes that a bug report asks.

use rutile_cluster::peers::Peers;
use rutile_net::strip_scheme;
use serde_json::Value;

/// The way in which a process is asked for its diagnostics.
#[derive(Debug, PartialEq)]
pub(super) enum Contact {
    /// The address of a port that has `/diagnostics`.
    Http(String),
    /// The id of a SQL server.
    Peer(u64),
}

/// A process. The roles of a playground are separate targets, until their answers show the same process.
#[derive(Debug, PartialEq)]
pub(super) struct Target {
    /// The directory in the archive, such as `node-10.42.0.1-2379`.
    pub name: String,
    pub contact: Contact,
    /// The address of the port that has `/metrics` and the profiles. A store need not have one.
    pub status_address: Option<String>,
}

impl Target {
    fn new(role: &str, address: &str, contact: Contact, status_address: Option<String>) -> Target {
        let address = address.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
        Target { name: format!("{role}-{address}"), contact, status_address }
    }

    fn with_pd_port(role: &str, address: &str) -> Target {
        Target::new(role, address, Contact::Http(address.to_owned()), Some(address.to_owned()))
    }
}

fn items<'a>(response: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    response[key].as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Lists the nodes, and then the PD members, stores and SQL servers that are not part of a node. The first
/// three arguments are responses of PD's HTTP API, or null if it has failed.
pub(super) fn list(nodes: &Value, members: &Value, stores: &Value, peers: Option<&Peers>) -> Vec<Target> {
    let is_in_node = |key: &str, value: &Value| items(nodes, "nodes").any(|node| node[key] == *value);
    let mut targets = Vec::new();
    for node in items(nodes, "nodes").filter(|node| node["state_name"] != "Removed") {
        targets.push(Target::with_pd_port("node", text(&node["address"])));
    }
    for member in items(members, "members") {
        let address = strip_scheme(text(&member["client_urls"][0]));
        if !is_in_node("address", &address.into()) {
            targets.push(Target::with_pd_port("pd", address));
        }
    }
    for store in items(stores, "stores").map(|entry| &entry["store"]) {
        if !is_in_node("store_id", &store["id"]) {
            let address = text(&store["address"]);
            let status_address = store_status_address(address, text(&store["status_address"]));
            targets.push(Target::new("store", address, Contact::Http(address.to_owned()), status_address));
        }
    }
    let Some(peers) = peers else { return targets };
    let sql_addresses = peers.sql_addresses();
    for server in peers.others() {
        let is_node = sql_addresses
            .iter()
            .any(|(id, address)| *id == server && is_in_node("sql_address", &address.as_str().into()));
        if !is_node && let Some(address) = peers.address_of(server) {
            targets.push(Target::new("sql", &address, Contact::Peer(server), Some(address.clone())));
        }
    }
    targets
}

/// Returns the address of a store's status port. The store reports the address on which it listens, so a
/// wildcard is replaced by the host of its `advertised` address.
fn store_status_address(advertised: &str, listening: &str) -> Option<String> {
    let (host, port) = listening.rsplit_once(':')?;
    let host = if matches!(host, "0.0.0.0" | "[::]") { advertised.rsplit_once(':')?.0 } else { host };
    Some(format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_process_is_listed_once() {
        let nodes = json!({ "nodes": [{ "address": "a:1", "store_id": 1, "state_name": "Up" }] });
        let members =
            json!({ "members": [{ "client_urls": ["https://a:1"] }, { "client_urls": ["../b:1"] }] });
        let stores = json!({ "stores": [
            { "store": { "id": 1, "address": "a:2", "status_address": "" } },
            { "store": { "id": 2, "address": "c:2", "status_address": "0.0.0.0:3" } },
        ] });
        let targets = list(&nodes, &members, &stores, None);
        let names: Vec<&str> = targets.iter().map(|target| target.name.as_str()).collect();
        assert_eq!(names, ["node-a-1", "pd-..-b-1", "store-c-2"]);
        assert_eq!(targets[2].status_address.as_deref(), Some("c:3"));
    }
}
