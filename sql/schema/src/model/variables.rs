//! The stored values of global variables. The catalog treats them as text; the SQL server interprets them.

use rutile_types::SystemZone;
use serde::{Deserialize, Serialize};

use super::replica::ReplicaJob;

/// The variable that the catalog itself interprets, because it is part of the meaning of the accounts. Only
/// its stored value counts, and that is on while any account has a partial revoke.
pub const PARTIAL_REVOKES: &str = "partial_revokes";

/// The variable that shows and changes [`StoredVariables::system_zone`].
pub const SYSTEM_TIME_ZONE: &str = "system_time_zone";

/// The variable in which `rutile migrate cutover` keeps its record.
pub const CUTOVER: &str = "rutile_cutover";

/// The value that SET has stored for one variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVariable {
    pub name: String,
    /// The value as in SHOW VARIABLES, or `None` for NULL.
    pub value: Option<String>,
    /// The [revision](StoredVariables::revision) that stored the value.
    pub revision: u64,
}

/// The cluster's values of global variables. Both lists are in the order of assignment, and name a variable
/// once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVariables {
    /// The number of changes so far.
    pub revision: u64,
    /// The values in effect.
    pub active: Vec<StoredVariable>,
    /// The values of SET PERSIST_ONLY, which await the next start of a server.
    pub pending: Vec<StoredVariable>,
    /// The replication job. Like the variables, it is a setting of this cluster, which no backup includes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaJob>,
    /// The job that a cutover has deleted. With its account, the cluster checks that the former source
    /// follows. It is stored once release 0.6 is enabled, and no backup includes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_replica: Option<ReplicaJob>,
    /// The name of the cluster's [`SystemZone`]. It is recorded once release 0.6 is enabled, and never
    /// removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_time_zone: Option<String>,
    /// The last schema version in which a variable may have let any account read more than before. Only the
    /// global SELECT privilege reaches an earlier past. It is first recorded together with the time zone,
    /// when release 0.6 is enabled. From then on, each account has a horizon of its own too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub common_horizon: Option<i64>,
}

impl StoredVariables {
    /// Puts a value into effect.
    pub fn set(&mut self, name: &str, value: Option<String>) {
        self.remove(name);
        self.active.push(StoredVariable { name: name.to_owned(), value, revision: self.revision });
    }

    /// Stores a value without putting it into effect.
    pub fn set_pending(&mut self, name: &str, value: Option<String>) {
        self.pending.retain(|stored| stored.name != name);
        self.pending.push(StoredVariable { name: name.to_owned(), value, revision: self.revision });
    }

    /// Removes the values of a variable.
    pub fn remove(&mut self, name: &str) {
        self.active.retain(|stored| stored.name != name);
        self.pending.retain(|stored| stored.name != name);
    }

    /// Returns the zone that `SYSTEM` stands for. Until the cluster has recorded one, each server has its
    /// own, as in release 0.5.
    pub fn system_zone(&self) -> SystemZone {
        let recorded = self.system_time_zone.as_deref().and_then(|name| SystemZone::parse(name).ok());
        recorded.unwrap_or_else(SystemZone::of_process)
    }

    /// Returns whether `partial_revokes` is on.
    pub fn partial_revokes(&self) -> bool {
        self.active
            .iter()
            .any(|stored| stored.name == PARTIAL_REVOKES && stored.value.as_deref() == Some("ON"))
    }

    /// Returns the record of `rutile migrate cutover`, if there is one.
    pub fn cutover(&self) -> Option<&str> {
        let record = self.active.iter().find(|stored| stored.name == CUTOVER)?.value.as_deref();
        record.filter(|record| !record.is_empty())
    }

    /// Returns the value of `mandatory_roles`, if one is stored.
    pub fn mandatory_roles(&self) -> Option<&str> {
        self.active.iter().find(|stored| stored.name == "mandatory_roles")?.value.as_deref()
    }

    /// Sets the common horizon of the variables that schema version `version` stores in place of `old`.
    pub fn update_horizon(&mut self, old: &StoredVariables, version: i64) {
        if self.system_time_zone.is_none() {
            return;
        }
        let changes_privileges = self.mandatory_roles() != old.mandatory_roles()
            || self.partial_revokes() != old.partial_revokes();
        self.common_horizon = match old.common_horizon {
            Some(horizon) if !changes_privileges => Some(horizon),
            _ => Some(version),
        };
    }

    /// Turns on `partial_revokes`.
    pub fn enable_partial_revokes(&mut self) {
        self.set(PARTIAL_REVOKES, Some("ON".to_owned()));
    }

    /// Returns the values that hold after the next start of a server.
    pub fn persisted(&self) -> impl Iterator<Item = &StoredVariable> {
        let is_kept = |active: &&StoredVariable| self.pending.iter().all(|next| next.name != active.name);
        self.active.iter().filter(is_kept).chain(&self.pending)
    }
}
