//! Resource groups: a weight in the sharing of the CPU, a memory limit and a limit for runaway statements.

use std::collections::BTreeMap;

use rutile_error::{Error, Result};
use rutile_parser::ast::{GroupAction, GroupOption, QueryLimit, ResourceGroupStatement};
use serde::{Deserialize, Serialize};

/// The key of the group of sessions that have no other.
pub const DEFAULT_KEY: &str = "usr_default";
/// The key of the group of background work.
pub const BACKGROUND_KEY: &str = "sys_default";
const GROUPS_MAX: usize = 1024;
const DEFAULT_WEIGHT: u32 = 100;

/// Returns the key that identifies a group. Names ignore case, and `default` is TiDB's name for `USR_default`.
pub fn group_key(name: &str) -> String {
    if name.eq_ignore_ascii_case("default") { DEFAULT_KEY.to_owned() } else { name.to_lowercase() }
}

/// The definition of a resource group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceGroup {
    pub name: String,
    pub is_system: bool,
    pub is_enabled: bool,
    pub thread_priority: i64,
    pub weight: u32,
    /// The limit on each SQL server.
    pub memory_limit_bytes: Option<u64>,
    pub query_limit: Option<QueryLimit>,
}

impl ResourceGroup {
    fn new(name: &str, is_system: bool) -> ResourceGroup {
        ResourceGroup {
            name: name.to_owned(),
            is_system,
            is_enabled: true,
            thread_priority: 0,
            weight: DEFAULT_WEIGHT,
            memory_limit_bytes: None,
            query_limit: None,
        }
    }

    /// Returns whether sessions can run in the group.
    pub fn is_usable(&self) -> bool {
        self.is_enabled && !self.is_system
    }

    fn with_options(mut self, options: &[GroupOption]) -> Result<ResourceGroup> {
        for option in options {
            match *option {
                GroupOption::System(is_system) => self.is_system = is_system,
                GroupOption::Enabled(is_enabled) => self.is_enabled = is_enabled,
                GroupOption::ThreadPriority(priority) => {
                    // The weight of a nice value in Linux.
                    let weight = f64::from(DEFAULT_WEIGHT) / 1.25_f64.powi(priority.clamp(-20, 19) as i32);
                    (self.thread_priority, self.weight) = (priority, weight.round() as u32);
                }
                GroupOption::Weight(weight) => self.weight = weight,
                GroupOption::MemoryLimitBytes(bytes) => self.memory_limit_bytes = bytes,
                GroupOption::QueryLimit(limit) => self.query_limit = limit,
            }
        }
        let (kind, min, max) = if self.is_system { ("System", -20, 0) } else { ("User", 0, 19) };
        let priority = self.thread_priority;
        if !(min..=max).contains(&priority) {
            return Err(Error::InvalidThreadPriority { priority, kind, name: self.name, min, max });
        }
        Ok(self)
    }
}

/// All resource groups, which always include the two built-in ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceGroups {
    groups: BTreeMap<String, ResourceGroup>,
}

impl Default for ResourceGroups {
    fn default() -> ResourceGroups {
        let built_in = [ResourceGroup::new("USR_default", false), ResourceGroup::new("SYS_default", true)];
        ResourceGroups { groups: built_in.into_iter().map(|group| (group_key(&group.name), group)).collect() }
    }
}

impl ResourceGroups {
    pub fn get(&self, name: &str) -> Option<&ResourceGroup> {
        self.groups.get(&group_key(name))
    }

    pub fn iter(&self) -> impl Iterator<Item = &ResourceGroup> {
        self.groups.values()
    }

    /// Returns the first usable group among `names`, or else the default group.
    pub fn resolve(&self, names: [Option<&str>; 2]) -> &ResourceGroup {
        let mut named = names.into_iter().flatten().filter_map(|name| self.get(name));
        named.find(|group| group.is_usable()).unwrap_or_else(|| &self.groups[DEFAULT_KEY])
    }

    /// Returns the groups after a statement, without regard to its IF EXISTS or IF NOT EXISTS.
    ///
    /// # Errors
    ///
    /// Fails if the group exists or is missing, if it is built in and may not be changed so, or if an option is invalid.
    pub fn changed_by(&self, statement: &ResourceGroupStatement) -> Result<ResourceGroups> {
        let (name, key) = (statement.name.clone(), group_key(&statement.name));
        let is_built_in = key == DEFAULT_KEY || key == BACKGROUND_KEY;
        let is_limit = |option: &GroupOption| {
            matches!(
                option,
                GroupOption::Weight(_) | GroupOption::MemoryLimitBytes(_) | GroupOption::QueryLimit(_)
            )
        };
        let mut groups = self.groups.clone();
        let group = match (&statement.action, groups.remove(&key)) {
            (GroupAction::Create(_), Some(_)) => return Err(Error::ResourceGroupExists { name }),
            (GroupAction::Create(_), None) if groups.len() >= GROUPS_MAX => {
                return Err(Error::not_supported(format!("more than {GROUPS_MAX} resource groups")));
            }
            (GroupAction::Create(options), None) => ResourceGroup::new(&name, false).with_options(options)?,
            (_, None) => return Err(Error::ResourceGroupNotExists { name }),
            (GroupAction::Alter(options), Some(group)) => {
                if is_built_in && (group.is_system || !options.iter().all(is_limit)) {
                    return Err(Error::DefaultResourceGroup { operation: "Alter" });
                }
                group.with_options(options)?
            }
            (GroupAction::Drop { .. }, Some(_)) if is_built_in => {
                return Err(Error::DefaultResourceGroup { operation: "Drop" });
            }
            (GroupAction::Drop { .. }, Some(_)) => return Ok(ResourceGroups { groups }),
        };
        groups.insert(key, group);
        Ok(ResourceGroups { groups })
    }
}
