//! Scheduling configuration. It is stored in the replicated state and can be changed at runtime.

use std::collections::{BTreeMap, BTreeSet};

use rutile_base::units::{ByteSize, ReadableDuration};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Names of the schedulers that can be paused.
pub const SCHEDULERS: [&str; 6] =
    [BALANCE_LEADER, BALANCE_REGION, HOT_REGION, LEADER_AFFINITY, MERGE, REPLICA];
/// Balances leader counts.
pub const BALANCE_LEADER: &str = "balance-leader";
/// Balances the size of the stores' data.
pub const BALANCE_REGION: &str = "balance-region";
/// The splits and moves of the locality scheduler that even out the load.
pub const HOT_REGION: &str = "balance-hot-region";
/// The moves of the locality scheduler to the homes of placement groups, and to the preferred node.
pub const LEADER_AFFINITY: &str = "leader-affinity";
/// Merges small adjacent regions.
pub const MERGE: &str = "merge-checker";
/// Maintains the number and placement of replicas.
pub const REPLICA: &str = "replica-checker";

/// The old name, the new name and the unit of each setting that was a plain number up to release 0.4.
const RENAMED: [(&str, &str, &str); 4] = [
    ("max-merge-region-size-bytes", "max-merge-region-size", "B"),
    ("split-merge-interval-s", "split-merge-interval", "s"),
    ("store-disconnected-s", "store-disconnected", "s"),
    ("max-store-down-time-s", "max-store-down-time", "s"),
];
/// The settings that a stored configuration may still have, and that no longer have an effect.
const REMOVED: [&str; 2] = ["hot-region-bytes-per-s", "hot-region-rate"];

/// Scheduling limits and thresholds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct ScheduleConfig {
    /// Number of replicas per region, capped by the number of stores.
    pub max_replicas: u32,
    /// Store labels that describe the topology, from the widest (zone) to the narrowest (host). If empty, all
    /// labels of the stores are used.
    pub location_labels: Vec<String>,
    /// The value of the `zone` label, or any `label=value`, of the nodes from which the preferred node is
    /// chosen as long as one of them works. Unless it is empty, the leaders are gathered on the preferred
    /// node.
    pub preferred_zone: String,
    /// Maximum number of concurrent leader-balancing operators.
    pub leader_schedule_limit: usize,
    /// Maximum number of concurrent region-balancing operators.
    pub region_schedule_limit: usize,
    /// Maximum number of concurrent replica-repair operators.
    pub replica_schedule_limit: usize,
    /// Maximum number of concurrent hot-region operators.
    pub hot_region_schedule_limit: usize,
    /// Maximum number of concurrent merge operators.
    pub merge_schedule_limit: usize,
    /// Maximum number of peers concurrently added to, or removed from, one store.
    pub store_limit: usize,
    /// A store that is sending, receiving or applying this many snapshots gets no new peers.
    pub max_snapshot_count: u32,
    /// Larger regions are not merged.
    pub max_merge_region_size: ByteSize,
    /// Regions with more keys are not merged.
    pub max_merge_region_keys: u64,
    /// Minimum time between a region's split and its merge. After a split by load, it is at most two minutes.
    pub split_merge_interval: ReadableDuration,
    /// Time without a heartbeat after which a store gets no new peers or leaders.
    pub store_disconnected: ReadableDuration,
    /// Time without a heartbeat after which a store's replicas are replaced.
    pub max_store_down_time: ReadableDuration,
    /// Percentage of free space below which a store gets no new peers. Below half of it, peers are moved
    /// away. 8 GiB of free space is always sufficient.
    pub low_space_percent: u32,
    /// Stores are considered balanced if they differ by less than this percentage of the average.
    pub tolerance_percent: u32,
    /// Load of all hot regions together, in reads per second, from which they are balanced by load. A written
    /// key counts as several reads.
    pub hot_load_min: u64,
    /// Number of consecutive reports of its load after which a hot region may be moved or split.
    pub hot_region_heartbeats: u32,
    /// Names of the paused schedulers.
    pub paused_schedulers: BTreeSet<String>,
}

impl Default for ScheduleConfig {
    fn default() -> Self {
        ScheduleConfig {
            max_replicas: 3,
            location_labels: Vec::new(),
            preferred_zone: String::new(),
            leader_schedule_limit: 16,
            region_schedule_limit: 64,
            replica_schedule_limit: 64,
            hot_region_schedule_limit: 8,
            merge_schedule_limit: 8,
            store_limit: 8,
            max_snapshot_count: 64,
            max_merge_region_size: ByteSize::mib(20),
            max_merge_region_keys: 200_000,
            split_merge_interval: ReadableDuration::ms(3_600_000),
            store_disconnected: ReadableDuration::ms(20_000),
            max_store_down_time: ReadableDuration::ms(1_800_000),
            low_space_percent: 10,
            tolerance_percent: 4,
            hot_load_min: 5000,
            hot_region_heartbeats: 2,
            paused_schedulers: BTreeSet::new(),
        }
    }
}

impl ScheduleConfig {
    /// Reads the configuration from a JSON object, in which settings may have their old names.
    ///
    /// # Errors
    ///
    /// Fails if a setting is unknown or has a value of the wrong type.
    pub fn from_json(mut fields: Map<String, Value>) -> serde_json::Result<Self> {
        fields.retain(|name, _| !REMOVED.contains(&name.as_str()));
        for (old, new, unit) in RENAMED {
            if let Some(number) = fields.get(old).and_then(Value::as_u64) {
                fields.remove(old);
                // A duration must fit in 64 bits as milliseconds.
                fields.insert(new.into(), format!("{}{unit}", number.min(u64::MAX / 1000)).into());
            }
        }
        serde_json::from_value(fields.into())
    }

    /// Validates the configuration.
    ///
    /// # Errors
    ///
    /// Returns a message for the user if a value is out of range or a label or scheduler name is invalid.
    pub fn validate(&self) -> Result<(), String> {
        if self.max_replicas == 0 || self.max_replicas > 15 {
            return Err("max-replicas must be between 1 and 15".into());
        }
        if self.low_space_percent > 100 || self.tolerance_percent > 100 {
            return Err("a percentage must be between 0 and 100".into());
        }
        if self.store_disconnected.as_ms() < 1000 || self.max_store_down_time < self.store_disconnected {
            return Err("store-disconnected must be between 1s and max-store-down-time".into());
        }
        if self.location_labels.iter().any(|label| label.is_empty() || label.contains(',')) {
            return Err("location-labels must be names of labels".into());
        }
        match self.paused_schedulers.iter().find(|name| !SCHEDULERS.contains(&name.as_str())) {
            Some(name) => {
                Err(format!("there is no scheduler \"{name}\"; there are {}", SCHEDULERS.join(", ")))
            }
            None => Ok(()),
        }
    }

    /// Returns whether a scheduler is enabled.
    #[must_use]
    pub fn is_enabled(&self, scheduler: &str) -> bool {
        !self.paused_schedulers.contains(scheduler)
    }

    /// Returns whether there is a preferred zone, and a store with these labels is in it.
    #[must_use]
    pub fn is_in_preferred_zone(&self, labels: &BTreeMap<String, String>) -> bool {
        let (label, value) =
            self.preferred_zone.split_once('=').unwrap_or(("zone", self.preferred_zone.as_str()));
        !value.is_empty() && labels.get(label).is_some_and(|actual| actual == value)
    }

    /// Returns a copy with one setting parsed from `text`. Lists are comma-separated.
    ///
    /// # Errors
    ///
    /// Returns a message for the user if the setting is unknown or the value is invalid.
    pub fn with_setting(&self, name: &str, text: &str) -> Result<Self, String> {
        let mut fields: Map<String, Value> =
            serde_json::to_value(self).and_then(serde_json::from_value).map_err(|e| e.to_string())?;
        let value: Value = match fields.get(name) {
            None if RENAMED.iter().all(|(old, ..)| *old != name) => {
                return Err(format!("there is no setting \"{name}\""));
            }
            Some(Value::String(_)) => text.into(),
            Some(Value::Array(_)) => {
                let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
                items.map(Value::from).collect()
            }
            _ => text
                .trim()
                .parse::<u64>()
                .map_err(|_| format!("{name} must be a number, not \"{text}\""))?
                .into(),
        };
        fields.insert(name.into(), value);
        let changed = Self::from_json(fields).map_err(|e| format!("{name}: {e}"))?;
        changed.validate()?;
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_checked_by_name_and_type() {
        let config = ScheduleConfig::default();
        assert_eq!(config.with_setting("max-replicas", "5").unwrap().max_replicas, 5);
        assert_eq!(
            config.with_setting("location-labels", "zone, host").unwrap().location_labels,
            ["zone", "host"]
        );
        assert!(
            !config.with_setting("paused-schedulers", "balance-region").unwrap().is_enabled(BALANCE_REGION)
        );
        for (name, text, word) in [
            ("max-replicas", "0", "between 1 and 15"),
            ("max-replicas", "many", "must be a number"),
            ("max-replica", "3", "no setting"),
            ("split-merge-interval", "60", "not a duration"),
            ("split-merge-interval-s", "1m", "must be a number"),
            ("store-disconnected", "1h", "between 1s and"),
            ("paused-schedulers", "balance", "no scheduler"),
        ] {
            assert!(config.with_setting(name, text).unwrap_err().contains(word), "{name} {text}");
        }
    }

    #[test]
    fn old_names_mean_what_they_did() {
        let stored = r#"{"max-replicas":5,"max-merge-region-size-bytes":1024,"store-disconnected-s":3,
            "split-merge-interval-s":18446744073709551615,"max-store-down-time-s":60,"hot-region-bytes-per-s":7}"#;
        let config = ScheduleConfig::from_json(serde_json::from_str(stored).unwrap()).unwrap();
        let expected = ScheduleConfig {
            max_replicas: 5,
            max_merge_region_size: ByteSize(1024),
            store_disconnected: ReadableDuration::ms(3000),
            split_merge_interval: ReadableDuration::ms(u64::MAX / 1000 * 1000),
            max_store_down_time: ReadableDuration::ms(60_000),
            ..ScheduleConfig::default()
        };
        assert_eq!(config, expected);
        let changed = config.with_setting("max-store-down-time-s", "120").unwrap();
        assert_eq!(changed, config.with_setting("max-store-down-time", "2m").unwrap());
    }
}
