//! Resource groups on one server: the group of each connection, their usage, and the watch for runaway
//! statements.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rutile_auth::AccountName;
use rutile_base::{MemoryBudget, cpu};
use rutile_error::{Error, Result};
use rutile_executor::context::MemoryQueue;
use rutile_parser::ast::{AccountLimit, QueryLimit, RunawayAction};
use rutile_schema::model::resource_group::{BACKGROUND_KEY, DEFAULT_KEY, ResourceGroup, group_key};
use serde::{Deserialize, Serialize};

use super::Instance;
use super::account_share::AccountShare;
use super::connection::ConnectionHandle;

/// Interval between the checks for runaway statements.
const TICK: Duration = Duration::from_millis(100);

/// The `group_version` of a connection whose next statement must look its group up.
pub(super) const STALE_VERSION: i64 = -1;

/// The states of the groups, by key.
pub(super) type GroupStates = BTreeMap<String, Arc<GroupState>>;

/// The state that the sessions of a group share on this server.
pub(super) struct GroupState {
    name: String,
    cpu: Arc<cpu::Group>,
    /// Charged only while the group has a memory limit.
    memory: Arc<MemoryBudget>,
    runaways: AtomicU64,
}

/// The group of a connection.
pub(crate) struct Membership {
    /// The name from SET RESOURCE GROUP.
    chosen: Option<String>,
    /// The session does the server's own work, and all its statements yield the CPU.
    pub(crate) is_background: bool,
    state: Option<Arc<GroupState>>,
    query_limit: Option<QueryLimit>,
    has_memory_limit: bool,
    share: Option<Arc<AccountShare>>,
    /// The account's `STATEMENT_TIMEOUT`, which applies in every group.
    account_query_limit: Option<QueryLimit>,
    /// The budget that charges both the account and, if it has a limit, the group.
    pub(super) memory: Arc<MemoryBudget>,
}

impl Membership {
    pub(super) fn new(memory: &Arc<MemoryBudget>) -> Membership {
        let memory = Arc::clone(memory);
        Membership {
            chosen: None,
            is_background: false,
            state: None,
            query_limit: None,
            has_memory_limit: false,
            share: None,
            account_query_limit: None,
            memory,
        }
    }

    /// Returns the name of the group in which the last statement has started.
    pub(crate) fn name(&self) -> Option<String> {
        self.state.as_ref().map(|state| state.name.clone())
    }
}

impl ConnectionHandle {
    /// Returns the budget of the running statement, if its group or its account has a memory limit.
    pub(crate) fn group_budget(&self) -> Option<Arc<MemoryBudget>> {
        let member = self.group.lock();
        let is_limited =
            member.has_memory_limit || member.share.as_ref().is_some_and(|share| share.is_limited());
        is_limited.then(|| Arc::clone(&member.memory))
    }

    /// Returns the share of the session's account, unless the session does the server's own work.
    pub fn share(&self) -> Option<Arc<AccountShare>> {
        self.group.lock().share.clone()
    }

    /// Applies the group's `QUERY_LIMIT` between two instructions of a stored program. The periodic check
    /// skips a program that has had no plan, because it may be running a command that has no limit, such as
    /// DDL or COMMIT.
    pub(crate) fn check_program_runaway(&self) {
        let has_limit = {
            let member = self.group.lock();
            member.query_limit.is_some() || member.account_query_limit.is_some()
        };
        if has_limit {
            check_runaway(self, true);
        }
    }

    /// Returns the group from SET RESOURCE GROUP, if any.
    pub(crate) fn chosen_group(&self) -> Option<String> {
        self.group.lock().chosen.clone()
    }

    /// Chooses the group of the following statements. `None` is that of the account.
    pub(crate) fn choose_group(&self, name: Option<String>) {
        let mut member = self.group.lock();
        member.chosen = name;
        self.group_version.store(STALE_VERSION, Ordering::Relaxed);
    }
}

/// The usage of a group on one server since its start.
#[derive(Default, Serialize, Deserialize)]
pub struct GroupUsage {
    pub name: String,
    pub weight: u32,
    pub sessions: usize,
    pub cpu_ms: u64,
    pub cpu_wait_ms: u64,
    /// The memory in use, if the group has a limit.
    pub memory_bytes: Option<usize>,
    pub runaways: u64,
}

impl Instance {
    /// Gives a connection the share of an account, or none if it does the server's own work.
    pub(crate) fn assign_share(&self, connection: &ConnectionHandle, share: Option<Arc<AccountShare>>) {
        let mut member = connection.group.lock();
        *member = Membership::new(share.as_ref().map_or(&self.memory, |share| &share.memory));
        member.share = share;
        connection.group_version.store(STALE_VERSION, Ordering::Relaxed);
    }

    /// Returns the queue in which a connection's statements wait for working memory.
    pub(crate) fn memory_queue_of(&self, connection: &ConnectionHandle) -> MemoryQueue {
        match &connection.group.lock().share {
            Some(share) if share.is_limited() => share.memory_queue.clone(),
            _ => self.memory_queue.clone(),
        }
    }

    /// Puts the statement that is starting into its resource group. In order of precedence, this is the group
    /// in its hint, the group that the session has chosen, the account's group, or the default group. Returns
    /// whether the group may have changed.
    pub(crate) fn enter_group(
        &self,
        connection: &ConnectionHandle,
        account: &AccountName,
        hint: Option<&str>,
    ) -> bool {
        if hint.is_none() && connection.group_version.load(Ordering::Relaxed) == self.catalog.version() {
            return false;
        }
        let mut member = connection.group.lock();
        if member.is_background {
            connection.cpu.set_group(cpu::background_group());
            connection.cpu.demote();
            return false;
        }
        // The snapshot is taken under the lock, so that older limits never replace newer ones.
        let mut states = self.groups.lock();
        let schema = self.catalog.snapshot();
        let of_account =
            schema.accounts().get(account).and_then(|account| account.options.resource_group.as_deref());
        let group = schema.resource_groups().resolve([hint.or(member.chosen.as_deref()), of_account]);
        let state = self.group_state(&mut states, group);
        connection.cpu.set_group(Arc::clone(&state.cpu));
        let mut memory = Arc::clone(&self.memory);
        if let Some(share) = member.share.clone() {
            share.refresh(self);
            memory = Arc::clone(&share.memory);
            let timeout_ms = share.limit(AccountLimit::StatementTimeout);
            member.account_query_limit =
                timeout_ms.map(|elapsed_ms| QueryLimit { elapsed_ms, action: RunawayAction::Kill });
        }
        member.has_memory_limit = group.memory_limit_bytes.is_some();
        member.memory = if member.has_memory_limit { state.memory.under(&memory) } else { memory };
        member.state = Some(state);
        member.query_limit = group.query_limit;
        let version = if hint.is_none() { schema.version() } else { STALE_VERSION };
        connection.group_version.store(version, Ordering::Relaxed);
        true
    }

    /// Checks that the connection `id` can run in a group.
    pub(crate) fn check_usable_group(&self, name: &str, id: u64) -> Result<()> {
        let schema = self.catalog.snapshot();
        let name = name.to_owned();
        match schema.resource_groups().get(&name) {
            None => Err(Error::ResourceGroupNotExists { name }),
            Some(group) if group.is_system => Err(Error::SystemResourceGroup { name, id }),
            Some(group) if !group.is_enabled => Err(Error::ResourceGroupDisabled { name }),
            Some(_) => Ok(()),
        }
    }

    /// Returns the state of a group, with the weight and the memory limit of this definition.
    fn group_state(&self, states: &mut GroupStates, group: &ResourceGroup) -> Arc<GroupState> {
        let key = group_key(&group.name);
        let cpu = match key.as_str() {
            DEFAULT_KEY => cpu::group("", group.weight),
            BACKGROUND_KEY => cpu::background_group(),
            name => cpu::group(name, group.weight),
        };
        if !states.contains_key(&key) {
            let schema = self.catalog.snapshot();
            states.retain(|key, _| schema.resource_groups().get(key).is_some());
        }
        let state = states.entry(key).or_insert_with(|| {
            let memory = MemoryBudget::child(&self.memory, usize::MAX);
            Arc::new(GroupState { name: group.name.clone(), cpu, memory, runaways: AtomicU64::new(0) })
        });
        state.memory.set_limit_bytes(group.memory_limit_bytes.map_or(usize::MAX, |bytes| bytes as usize));
        Arc::clone(state)
    }

    /// Returns the name of the group in which a connection has started its last statement.
    pub fn group_of(&self, connection: u64) -> Option<String> {
        self.connection(connection)?.group.lock().name()
    }

    /// Returns the usage of every group.
    pub fn group_usage(&self) -> Vec<GroupUsage> {
        let members: Vec<Arc<GroupState>> =
            self.connections.iter().filter_map(|entry| entry.group.lock().state.clone()).collect();
        let mut states = self.groups.lock();
        let schema = self.catalog.snapshot();
        let mut usage = Vec::new();
        for group in schema.resource_groups().iter() {
            let state = self.group_state(&mut states, group);
            usage.push(GroupUsage {
                name: group.name.clone(),
                weight: group.weight,
                sessions: members.iter().filter(|member| Arc::ptr_eq(member, &state)).count(),
                cpu_ms: state.cpu.cpu().as_millis() as u64,
                cpu_wait_ms: state.cpu.waited().as_millis() as u64,
                memory_bytes: group.memory_limit_bytes.map(|_| state.memory.used_bytes()),
                runaways: state.runaways.load(Ordering::Relaxed),
            });
        }
        usage
    }

    /// Applies the `QUERY_LIMIT` of each group and the `STATEMENT_TIMEOUT` of each account, until the task is
    /// aborted.
    pub async fn watch_runaways(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TICK).await;
            let has_limits = self.catalog.snapshot().resource_groups().iter().any(|group| {
                group.query_limit.is_some()
                    || group.account_limits.contains_key(&AccountLimit::StatementTimeout)
            });
            if has_limits {
                for connection in &self.connections {
                    check_runaway(&connection, false);
                }
            }
        }
    }
}

/// Acts once on a statement that has exceeded its limit, if it has a plan or is between two instructions of a
/// stored program. The wait for admission does not count.
fn check_runaway(connection: &ConnectionHandle, is_between_instructions: bool) {
    let mut activity = connection.activity.lock();
    let is_limited = is_between_instructions || activity.plan.is_some();
    if !is_limited || activity.command == "Sleep" || activity.runaway == Some(RunawayAction::Kill) {
        return;
    }
    let member = connection.group.lock();
    let elapsed = activity.since.elapsed().saturating_sub(activity.admission_wait);
    let limits = [member.account_query_limit, member.query_limit.filter(|_| activity.runaway.is_none())];
    let exceeded =
        limits.into_iter().flatten().find(|limit| elapsed >= Duration::from_millis(limit.elapsed_ms));
    let Some(limit) = exceeded else { return };
    let Some(state) = member.state.clone() else { return };
    activity.runaway = Some(limit.action);
    state.runaways.fetch_add(1, Ordering::Relaxed);
    match limit.action {
        RunawayAction::Kill => {
            connection.killed.store(true, Ordering::Relaxed);
            activity.cancel.cancel();
            connection.cpu.set_urgent();
        }
        RunawayAction::Cooldown => {
            // No group has an uppercase key. The next statement returns to its own group.
            connection.cpu.set_group(cpu::group("COOLDOWN", 1));
            connection.cpu.demote();
            connection.group_version.store(STALE_VERSION, Ordering::Relaxed);
        }
        RunawayAction::DryRun => {}
    }
    drop((member, activity));
    tracing::warn!(connection = connection.id, group = %state.name, action = ?limit.action, "runaway statement");
}
