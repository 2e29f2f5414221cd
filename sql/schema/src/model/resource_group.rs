//! Resource groups: a weight in the sharing of the CPU, a memory limit, a limit for runaway statements, and
//! the limits of each account.

use std::collections::BTreeMap;

use rutile_auth::{AccountName, AccountSet, GlobalPrivilege as Global};
use rutile_error::{Error, Result};
use rutile_parser::ast::{AccountLimit, GroupAction, GroupOption, QueryLimit, ResourceGroupStatement};
use rutile_proto::release::Release;
use serde::{Deserialize, Serialize};

/// The key of the group of sessions that have no other.
pub const DEFAULT_KEY: &str = "usr_default";
/// The key of the group of background work.
pub const BACKGROUND_KEY: &str = "sys_default";
const GROUPS_MAX: usize = 1024;
const DEFAULT_WEIGHT: u32 = 100;

/// The limits that an administrator has set. A limit that is not set has its built-in default.
pub type AccountLimits = BTreeMap<AccountLimit, u64>;

/// Returns whether accounts have limits, which they do once the upgrade from release 0.5 is finalized.
pub fn are_account_limits_enabled() -> bool {
    Release::enabled() >= Release(0, 6, 0)
}

/// Returns the key that identifies a group. Names ignore case, and `default` is TiDB's name for
/// `USR_default`.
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
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub account_limits: AccountLimits,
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
            account_limits: AccountLimits::new(),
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
                    self.thread_priority = priority;
                    self.weight = weight.round() as u32;
                }
                GroupOption::Weight(weight) => self.weight = weight,
                GroupOption::MemoryLimitBytes(bytes) => self.memory_limit_bytes = bytes,
                GroupOption::QueryLimit(limit) => self.query_limit = limit,
                GroupOption::AccountLimits(ref limits) => {
                    if !are_account_limits_enabled() {
                        return Err(Error::not_supported("ACCOUNT_LIMIT before the upgrade is finalized"));
                    }
                    self.account_limits.clone_from(limits);
                }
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

/// All resource groups, which always include the two built-in groups.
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

    /// Returns the limits of an account: the limits of its own group, completed by the limits of the default
    /// group. Returns `None` if not even the built-in defaults apply. This is the case for an administrator,
    /// unless its own group sets limits.
    pub fn account_limits(&self, name: &AccountName, accounts: &AccountSet) -> Option<AccountLimits> {
        if !are_account_limits_enabled() {
            return None;
        }
        let assigned = accounts.get(name).and_then(|account| account.options.resource_group.as_deref());
        let group = assigned.and_then(|name| self.get(name)).filter(|group| group.is_usable());
        let own = group.map(|group| group.account_limits.clone()).unwrap_or_default();
        if own.is_empty()
            && accounts.security_context(name).has_any_global(&[Global::SUPER, Global::RESOURCE_GROUP_ADMIN])
        {
            return None;
        }
        let mut limits = self.groups[DEFAULT_KEY].account_limits.clone();
        limits.extend(own);
        Some(limits)
    }

    /// Returns the groups after a statement, without regard to its IF EXISTS or IF NOT EXISTS.
    ///
    /// # Errors
    ///
    /// Fails if the group exists or is missing, if it is built in and may not be changed so, or if an option
    /// is invalid.
    pub fn changed_by(&self, statement: &ResourceGroupStatement) -> Result<ResourceGroups> {
        let name = statement.name.clone();
        let key = group_key(&statement.name);
        let is_built_in = key == DEFAULT_KEY || key == BACKGROUND_KEY;
        let is_limit = |option: &GroupOption| {
            matches!(
                option,
                GroupOption::Weight(_)
                    | GroupOption::MemoryLimitBytes(_)
                    | GroupOption::QueryLimit(_)
                    | GroupOption::AccountLimits(_)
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
