//! The `ctl` commands that use PD's HTTP API: stores, operators, schedulers and configuration.

use std::time::Duration;

use rutile_net::http;
use rutile_proto::codec;
use rutile_proto::ids::StoreId;
use serde_json::{Value, json};

use super::{Pd, keys, rejection, show, table_id};
use crate::cli::{ConfigCommand, NewOperator, OperatorCommand, SchedulerCommand, StoreCommand};
use crate::error::{Error, Result};

/// Polling interval for decommissioning progress.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl Pd {
    /// Calls the HTTP API. `path` is relative to `/pd/api/v1`.
    pub(super) async fn http(&self, method: &str, path: &str, body: Option<Value>) -> Result<Value> {
        let response = http::call(&self.address, method, &format!("/pd/api/v1{path}"), body.as_ref()).await;
        response.map_err(|error| match error {
            http::Error::Rejected(reason) => rejection(&reason),
            unreachable => Error::Ctl(unreachable.to_string()),
        })
    }

    /// Calls the HTTP API and prints the response.
    pub(super) async fn call_and_print(&self, method: &str, path: &str, body: Option<Value>) -> Result<()> {
        let response = self.http(method, path, body).await?;
        self.format.print_message(&response.as_str().map_or_else(|| response.to_string(), str::to_owned));
        Ok(())
    }

    /// Prints the list of strings that the HTTP API has at `path`. `name` is its key in the JSON output.
    async fn print_list(&self, path: &str, name: &str, if_empty: &str) -> Result<()> {
        let list = self.http("GET", path, None).await?;
        let items = list.as_array().map(Vec::as_slice).unwrap_or_default();
        let lines: Vec<&str> = items.iter().map(|item| item.as_str().unwrap_or_default()).collect();
        let text = if lines.is_empty() { if_empty.to_owned() } else { lines.join("\n") };
        self.format.print(&json!({ name: items }), &text);
        Ok(())
    }

    pub(super) async fn stores(&self) -> Result<()> {
        let response = self.http("GET", "/stores", None).await?;
        let stores: Vec<&Value> = response["stores"].as_array().into_iter().flatten().collect();
        self.format.print(&json!({ "stores": stores }), &show::stores(&stores));
        Ok(())
    }

    pub(super) async fn store(&self, command: &StoreCommand) -> Result<()> {
        match command {
            StoreCommand::Show { id } => {
                let store = self.http("GET", &format!("/store/{id}"), None).await?;
                self.format.print(&store, &show::stores(&[&store]));
                Ok(())
            }
            StoreCommand::Decommission { id, wait } => {
                self.call_and_print("DELETE", &format!("/store/{id}"), None).await?;
                while *wait && !self.show_progress(*id).await? {
                    tokio::time::sleep(PROGRESS_INTERVAL).await;
                }
                Ok(())
            }
            StoreCommand::Progress { id } => self.show_progress(*id).await.map(drop),
            StoreCommand::ForgetDamage { id, force } => self.forget_damage(*id, *force).await,
            StoreCommand::Keep { id } => {
                self.call_and_print("POST", &format!("/store/{id}/state?state=Up"), None).await
            }
        }
    }

    /// Prints what remains on a store. Returns true once it is a tombstone.
    pub(super) async fn show_progress(&self, id: StoreId) -> Result<bool> {
        let progress = self.http("GET", &format!("/store/{id}/progress"), None).await?;
        let state = progress["state_name"].as_str().unwrap_or_default();
        let text = format!(
            "store {id} {state}: {} regions, {} leaders, {} being moved",
            progress["region_count"], progress["leader_count"], progress["operator_count"]
        );
        self.format.print(&progress, &text);
        Ok(state == "Tombstone")
    }

    pub(super) async fn operators(&self, command: Option<&OperatorCommand>) -> Result<()> {
        match command {
            None | Some(OperatorCommand::Show { region: None }) => {
                self.print_list("/operators", "operators", "no running operators").await
            }
            Some(OperatorCommand::Show { region: Some(region) }) => {
                let operator = self.http("GET", &format!("/operators/{region}"), None).await?;
                let text = |name: &str| operator[name].as_str().unwrap_or_default().to_owned();
                self.format.print(&operator, &format!("{}\t{}", text("status"), text("operator")));
                Ok(())
            }
            Some(OperatorCommand::History) => {
                self.print_list("/operators/records", "operators", "no finished operators").await
            }
            Some(OperatorCommand::Cancel { region }) => {
                self.call_and_print("DELETE", &format!("/operators/{region}"), None).await
            }
            Some(OperatorCommand::Add { operator }) => self.add_operator(operator).await,
        }
    }

    async fn add_operator(&self, operator: &NewOperator) -> Result<()> {
        let body = match operator {
            NewOperator::TransferLeader { region, store } => {
                json!({ "name": "transfer-leader", "region_id": region, "to_store_id": store })
            }
            NewOperator::AddPeer { region, store } => {
                json!({ "name": "add-peer", "region_id": region, "store_id": store })
            }
            NewOperator::RemovePeer { region, store } => {
                json!({ "name": "remove-peer", "region_id": region, "store_id": store })
            }
            NewOperator::TransferPeer { region, from, to } => {
                json!({ "name": "transfer-peer", "region_id": region, "from_store_id": from, "to_store_id": to })
            }
            NewOperator::Split { region, keys } => {
                let mut hex = Vec::with_capacity(keys.len());
                for key in keys {
                    let key = match key.strip_prefix("table:") {
                        Some(table) => {
                            keys::table_range(table_id(std::slice::from_ref(&self.address), table).await?).0
                        }
                        None => keys::parse(key)?,
                    };
                    let key = codec::encoded_bytes(&key);
                    hex.push(key.iter().map(|byte| format!("{byte:02X}")).collect::<String>());
                }
                json!({ "name": "split-region", "region_id": region, "keys": hex })
            }
            NewOperator::Merge { region, target } => {
                json!({ "name": "merge-region", "source_region_id": region, "target_region_id": target })
            }
            NewOperator::Scatter { regions } => {
                let group = std::process::id().to_string();
                for region in regions {
                    let body = json!({ "name": "scatter-region", "region_id": region, "group": group });
                    self.http("POST", "/operators", Some(body)).await?;
                }
                self.format.print_message(&format!("{} regions are being scattered.", regions.len()));
                return Ok(());
            }
        };
        self.call_and_print("POST", "/operators", Some(body)).await
    }

    pub(super) async fn scheduler(&self, command: &SchedulerCommand) -> Result<()> {
        match command {
            SchedulerCommand::List => {
                self.print_list("/schedulers", "schedulers", "all schedulers are off").await
            }
            SchedulerCommand::On { name } => {
                self.call_and_print("POST", &format!("/schedulers/{name}"), None).await
            }
            SchedulerCommand::Off { name } => {
                self.call_and_print("DELETE", &format!("/schedulers/{name}"), None).await
            }
        }
    }

    pub(super) async fn config(&self, command: Option<&ConfigCommand>) -> Result<()> {
        if let Some(ConfigCommand::Set { name, value }) = command {
            return self.call_and_print("POST", "/config", Some(json!({ name: value }))).await;
        }
        let config = self.http("GET", "/config", None).await?;
        let text = serde_json::to_string_pretty(&config).map_err(|e| Error::Ctl(e.to_string()))?;
        self.format.print(&config, &text);
        Ok(())
    }
}
