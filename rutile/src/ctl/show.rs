//! Tabular output of `rutile ctl`, with one line per item.

use rutile_proto::kvrpcpb::MvccInfo;
use serde_json::{Value, json};

use super::keys::{self, show_bound};

/// Header for the lines from [`region`]. Size is in MiB and flow in bytes per second.
const REGION_HEADING: &str = "ID\tSTART\tEND\tEPOCH\tLEADER\tPEERS\tSIZE\tKEYS\tWRITTEN/S\tREAD/S";

/// Header for the lines from [`store`]. Flow is in bytes per second and includes follower reads.
const STORE_HEADING: &str =
    "ID\tADDRESS\tSTATE\tLEADERS\tREGIONS\tUSED\tAVAILABLE\tCAPACITY\tVERSION\tLABELS\tWRITTEN/S\tREAD/S";

/// Formats a field, or `-` if it is missing, as the flow is with TiKV's PD.
fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        value => value.to_string(),
    }
}

/// Formats a table of stores from their HTTP API representations.
pub fn stores(stores: &[&Value]) -> String {
    table(STORE_HEADING, stores.iter().copied().map(store))
}

/// Formats a table of regions from their HTTP API representations.
pub fn regions(regions: &[&Value]) -> String {
    table(REGION_HEADING, regions.iter().copied().map(region))
}

/// Joins a heading and rows to lines.
pub fn table(heading: &str, rows: impl Iterator<Item = String>) -> String {
    rows.fold(heading.to_owned(), |table, row| table + "\n" + &row)
}

/// Formats a store from its HTTP API representation.
fn store(value: &Value) -> String {
    let store = &value["store"];
    let status = &value["status"];
    let labels: Vec<String> = store["labels"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|label| format!("{}={}", text(&label["key"]), text(&label["value"])))
        .collect();
    [
        text(&store["id"]),
        text(&store["address"]),
        text(&store["state_name"]),
        text(&status["leader_count"]),
        text(&status["region_count"]),
        text(&status["used_size"]),
        text(&status["available"]),
        text(&status["capacity"]),
        text(&store["version"]),
        labels.join(","),
        text(&status["written_bytes_per_s"]),
        text(&status["read_bytes_per_s"]),
    ]
    .join("\t")
}

/// Formats a region from its HTTP API representation.
fn region(value: &Value) -> String {
    let bound = |name: &str, unbounded: &str| {
        let bytes = keys::parse(&format!("0x{}", value[name].as_str().unwrap_or_default()));
        bytes.map_or_else(|_| "?".into(), |bytes| show_bound(&bytes, unbounded))
    };
    let peer = |peer: &Value| {
        let role = match peer["role_name"].as_str() {
            Some("Voter") | None => "",
            Some("Learner") => " learner",
            Some(_) => " joint",
        };
        format!("{}@{}{role}", peer["id"], peer["store_id"])
    };
    let peers: Vec<String> = value["peers"].as_array().into_iter().flatten().map(peer).collect();
    // For a region without a leader, TiKV's PD reports a leader object with no id.
    let leader = Some(&value["leader"]).filter(|leader| leader["id"].as_u64() > Some(0));
    let leader = leader.map_or_else(|| "none".into(), peer);
    format!(
        "{}\t{}\t{}\t{}:{}\t{leader}\t{}\t{}\t{}\t{}\t{}",
        value["id"],
        bound("start_key", "-inf"),
        bound("end_key", "+inf"),
        value["epoch"]["conf_ver"],
        value["epoch"]["version"],
        peers.join(","),
        text(&value["approximate_size"]),
        text(&value["approximate_keys"]),
        text(&value["written_bytes_per_s"]),
        text(&value["read_bytes_per_s"]),
    )
}

/// Formats a key's lock and versions, newest first, as JSON and as text.
pub fn versions(info: &MvccInfo) -> (Value, String) {
    let mut lines = Vec::new();
    let mut lock_object = Value::Null;
    if let Some(lock) = &info.lock {
        let kind = lock.r#type().as_str_name();
        let start = lock.start_ts.to_string();
        lines.push(format!("lock\t{kind}\tstart_ts {start}\tprimary {}", keys::show(&lock.primary)));
        lock_object = json!({ "type": kind, "start_ts": start, "primary": hex::encode_upper(&lock.primary) });
    }
    let mut writes = Vec::new();
    for write in &info.writes {
        let kind = write.r#type().as_str_name();
        let long = info.values.iter().find(|value| value.start_ts == write.start_ts);
        let value = long.map_or(&write.short_value, |value| &value.value);
        let commit = write.commit_ts.to_string();
        let start = write.start_ts.to_string();
        lines.push(format!("write\t{kind}\tcommit_ts {commit}\tstart_ts {start}\t{}", keys::show(value)));
        let value = hex::encode_upper(value);
        writes.push(json!({ "type": kind, "commit_ts": commit, "start_ts": start, "value": value }));
    }
    if lines.is_empty() {
        lines.push("no lock and no version".to_owned());
    }
    (json!({ "lock": lock_object, "writes": writes }), lines.join("\n"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn formats_region_without_leader() {
        for leader in [serde_json::json!({ "role_name": "Voter" }), serde_json::Value::Null] {
            assert!(super::region(&serde_json::json!({ "id": 2, "leader": leader })).contains("\tnone\t"));
        }
    }
}
