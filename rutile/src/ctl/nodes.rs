//! The `ctl` commands that list and remove nodes, and check whether one can be stopped.

use std::time::Instant;

use rutile_client::Client;
use rutile_cluster::peers::Peers;
use rutile_console::assessment::Assessment;
use rutile_pd::schedule::preferred_node::Gathering;
use rutile_proto::ids::StoreId;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::admin::PROGRESS_INTERVAL;
use super::{Format, Pd, UNAVAILABLE_TIMEOUT, connect, show};
use crate::error::{Error, Result};

/// A node, as PD's HTTP API lists it.
#[derive(Serialize, Deserialize)]
struct Node {
    id: u64,
    address: String,
    sql_address: String,
    store_id: StoreId,
    pd_role: String,
    state_name: String,
    version: String,
}

/// The preferred node, as PD's HTTP API names it.
#[derive(Deserialize)]
struct PreferredNode {
    id: u64,
    sql_address: String,
    gathering: Gathering,
}

impl Node {
    fn is_named(&self, name: &str) -> bool {
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
        name == self.id.to_string() || name == self.address || name == host
    }
}

impl Pd {
    async fn list_nodes(&self) -> Result<Vec<Node>> {
        let mut response = self.http("GET", "/nodes", None).await?;
        serde_json::from_value(response["nodes"].take()).map_err(|error| Error::Ctl(error.to_string()))
    }

    pub(super) async fn nodes(&self) -> Result<()> {
        let nodes = self.list_nodes().await?;
        let rows = nodes.iter().map(|node| {
            let Node { id, address, sql_address, store_id, pd_role, state_name, version } = node;
            format!("{id}\t{address}\t{sql_address}\t{store_id}\t{pd_role}\t{state_name}\t{version}")
        });
        let table = show::table("id\taddress\tsql\tstore\tpd role\tstate\tversion", rows);
        self.format.print(&json!({ "nodes": nodes }), &table);
        Ok(())
    }

    pub(super) async fn preferred_node(&self) -> Result<()> {
        let response = self.http("GET", "/nodes", None).await?;
        let preferred: Option<PreferredNode> = serde_json::from_value(response["preferred"].clone())
            .map_err(|error| Error::Ctl(error.to_string()))?;
        let PreferredNode { id, sql_address, gathering } =
            preferred.ok_or_else(|| Error::Ctl("no node is ready to be preferred".to_owned()))?;
        let leaders = match gathering {
            Gathering::Off => "The leaders are not gathered on it",
            Gathering::ForLoad => "The leaders are gathered on it, because it runs most statements",
            Gathering::OnRequest => {
                "The leaders are gathered on it, for a load balancer or the preferred zone"
            }
        };
        self.format
            .print(&response["preferred"], &format!("Node {id} at {sql_address} is preferred. {leaders}."));
        Ok(())
    }

    pub(super) async fn remove_node(&self, name: &str, wait: bool) -> Result<()> {
        let nodes = self.list_nodes().await?;
        let named: Vec<&Node> =
            nodes.iter().filter(|node| node.is_named(name) && node.state_name != "Removed").collect();
        let [node] = named[..] else {
            return Err(Error::Ctl(format!(
                "{} nodes match \"{name}\"; pass an id from `rutile ctl nodes`",
                named.len()
            )));
        };
        self.call_and_print("DELETE", &format!("/nodes/{}", node.id), None).await?;
        if !wait {
            return Ok(());
        }
        let others: Vec<String> =
            nodes.iter().filter(|other| other.id != node.id).map(|other| other.address.clone()).collect();
        let mut answered_at = Instant::now();
        loop {
            match has_left(&others, node, self.format).await {
                Ok(true) => {
                    self.format.print_message(&format!("Node {} has left the cluster.", node.id));
                    return Ok(());
                }
                Ok(false) => answered_at = Instant::now(),
                Err(error) if answered_at.elapsed() > UNAVAILABLE_TIMEOUT => return Err(error),
                Err(_) => {}
            }
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    }
}

/// Checks whether a node can be stopped, and prints the reasons if not. With `wait`, repeats that until it
/// can.
pub(super) async fn can_stop(endpoints: &[String], name: &str, wait: bool, format: Format) -> Result<()> {
    // A member has just answered, so only its leader can be missing.
    let client = Client::connect(endpoints).await.map_err(|_| Error::NoPdLeader)?;
    // This process only makes calls, so it needs no address.
    let peers = Peers::new(client.clone(), String::new());
    let mut printed: Vec<String> = Vec::new();
    loop {
        let assessment = Assessment::settled(&client, &peers).await;
        if assessment.is_on_tikv() {
            return Err(Error::Ctl("the replicas of a TiKV cluster cannot be checked".to_owned()));
        }
        let (subject, obstacles) = match assessment.redundancy() {
            Ok(redundancy) => {
                let unknown = || Error::Ctl(format!("no node matches \"{name}\"; see `rutile ctl nodes`"));
                let target = redundancy.target(name).ok_or_else(unknown)?;
                let obstacles = redundancy.obstacles(&target);
                (target.name, obstacles)
            }
            Err(reason) => (name.to_owned(), vec![reason]),
        };
        let object = json!({ "subject": subject, "can_stop": obstacles.is_empty(), "obstacles": obstacles });
        if obstacles.is_empty() {
            format.print(&object, &format!("It is safe to stop {subject} now."));
            return Ok(());
        }
        if obstacles != printed {
            format.print(&object, &obstacles.join("\n"));
            printed = obstacles;
        }
        if !wait {
            return Err(Error::Ctl(format!("stopping {subject} now would interrupt the service")));
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}

/// Asks the remaining nodes whether a node has left, and prints the progress of its store.
async fn has_left(endpoints: &[String], node: &Node, format: Format) -> Result<bool> {
    let pd = connect(endpoints, format).await?;
    if let Some(store) = node.store_id.if_set() {
        pd.show_progress(store).await?;
    }
    Ok(pd.list_nodes().await?.iter().all(|other| other.id != node.id))
}
