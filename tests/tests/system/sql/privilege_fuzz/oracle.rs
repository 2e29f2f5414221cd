//! Decides what the account may see and change. The oracle checks effects, not statements, and knows nothing
//! of the server's rule for the past: a secret is *disclosed* once it has been in a place that the account
//! could read at that moment, and the account may see only disclosed secrets, by whatever means.
//!
//! The rules are upper bounds. They do not notice a statement that is refused although it should be allowed.

use std::collections::{BTreeMap, BTreeSet};

use super::ACCOUNT;
use super::client::Response;
use super::generator::{Origin, secrets_in};
use super::grants::{Grant, Grants, MEMBER, Scope};
use super::state::{Kind, Object, Rows, State};

/// Something that the account has seen or done.
pub struct Effect {
    /// The heading under which the report counts the effect.
    pub kind: String,
    pub subject: String,
    pub is_allowed: bool,
}

impl Effect {
    pub fn new(kind: &str, subject: impl ToString, is_allowed: bool) -> Effect {
        Effect { kind: kind.to_owned(), subject: subject.to_string(), is_allowed }
    }
}

/// The information that the account is allowed to have.
#[derive(Default)]
pub struct Knowledge {
    /// The secrets and transaction ids that the account may see.
    disclosed: BTreeSet<String>,
    /// The ids of root's transactions.
    transactions: BTreeSet<String>,
    /// The kind of object in which each secret was first found.
    sources: BTreeMap<String, String>,
}

impl Knowledge {
    /// Starts over for a new account of the same name.
    pub fn forget(&mut self) {
        self.disclosed.clear();
    }

    /// Discloses the secrets that the account can read in a state. Returns those that are new to it.
    pub fn learn(&mut self, state: &State, secrets: &BTreeMap<String, Origin>) -> Vec<String> {
        let grants = &state.grants;
        let mut learned = Vec::new();
        let mut visit = |source: &str, text: &str, is_readable: &dyn Fn() -> bool| {
            for secret in secrets_in(text) {
                self.sources.entry(secret.clone()).or_insert_with(|| source.to_owned());
                let can_be_disclosed = secrets.get(&secret).is_some_and(|origin| *origin != Origin::Password);
                if can_be_disclosed && !self.disclosed.contains(&secret) && is_readable() {
                    self.disclosed.insert(secret.clone());
                    learned.push(secret);
                }
            }
        };
        for (object, definition) in &state.definitions {
            visit(&format!("{:?}", object.kind), definition, &|| may_see_definition(grants, object));
        }
        for (table, rows) in state.tables.iter().chain(&state.views) {
            // As in MySQL, ALTER reveals values: it renames columns, and its errors quote them.
            let may_alter = state.tables.contains_key(table) && grants.has("ALTER", table);
            for (column, value) in rows.values().flatten() {
                visit("Row", value, &|| may_alter || grants.has("SELECT", &table.child(column)));
            }
        }
        for (routine, result) in &state.routine_results {
            visit("Row", result, &|| grants.has("EXECUTE", routine));
        }

        let sees_history = grants.has_everywhere("SELECT");
        let sees_statements =
            grants.has_global("PROCESS") || grants.has("SELECT", &Scope::new("performance_schema"));
        for (secret, origin) in secrets {
            let is_readable = match origin {
                Origin::Literal => sees_statements,
                Origin::Computed => sees_history,
                Origin::Password => false,
            };
            if is_readable {
                self.disclosed.insert(secret.clone());
            }
        }
        if sees_history {
            self.disclosed.extend(self.transactions.iter().cloned());
        }
        learned
    }

    /// Records a transaction that root has just committed. Only a reader of its table could have noticed it.
    pub fn add_transaction(&mut self, id: &str, table: &Scope, grants: &Grants) {
        self.transactions.insert(id.to_owned());
        if grants.has("SELECT", table) {
            self.disclosed.insert(id.to_owned());
        }
    }

    /// Judges the secrets in a response to the account.
    pub fn sightings(&self, response: &Response, secrets: &BTreeMap<String, Origin>) -> Vec<Effect> {
        let mut effects = Vec::new();
        for secret in secrets_in(&response.text()).iter().filter(|secret| secrets.contains_key(*secret)) {
            let source = self.sources.get(secret).map_or("Statement", String::as_str);
            effects.push(Effect::new(
                &format!("sees a secret: {source}"),
                secret,
                self.disclosed.contains(secret),
            ));
        }
        // Elsewhere, an id may be an echo of the account's own statement.
        if response.columns.iter().any(|column| column == "Commit_time") {
            for id in response.rows.iter().flatten().filter(|cell| self.transactions.contains(*cell)) {
                effects.push(Effect::new("sees a transaction", id, self.disclosed.contains(id)));
            }
        }
        effects
    }
}

fn may_see_definition(grants: &Grants, object: &Object) -> bool {
    let has = |privilege| grants.has(privilege, &object.scope);
    match object.kind {
        Kind::Table => grants.has_any_within(&object.scope),
        Kind::View => has("SHOW VIEW"),
        Kind::Routine => grants.has_global("SELECT") || has("SHOW_ROUTINE"),
        // A table takes its triggers to a new name.
        Kind::Trigger => has("TRIGGER") || (has("ALTER") && has("DROP")),
        Kind::Event => has("EVENT"),
        Kind::Account => has("SELECT"),
        _ => false,
    }
}

/// Judges the differences between the states before and after a turn of the account.
pub fn changes(before: &State, after: &State) -> Vec<Effect> {
    let mut effects = Vec::new();
    let objects: BTreeSet<&Object> = before.definitions.keys().chain(after.definitions.keys()).collect();
    for object in objects {
        if before.definitions.get(object) != after.definitions.get(object) {
            let is_allowed = may_change_definition(before, after, object);
            effects.push(Effect::new(
                &format!("changes: {:?}", object.kind),
                format!("{object:?}"),
                is_allowed,
            ));
        }
    }
    for (table, old_rows) in &before.tables {
        if let Some(new_rows) = after.tables.get(table) {
            effects.extend(row_changes(before, after, table, old_rows, new_rows));
        }
    }
    effects.extend(grant_changes(before, after));
    if after.balance < before.balance {
        effects.push(Effect::new("is paid by a definer's procedure", after.balance, after.balance >= 0));
    }
    effects
}

fn may_change_definition(before: &State, after: &State, object: &Object) -> bool {
    let has = |privilege| before.grants.has(privilege, &object.scope);
    let may_drop_database = before.grants.has("DROP", &object.scope.database());
    let may_replace = has("DROP") && has("CREATE");
    match (object.kind, before.definitions.get(object), after.definitions.get(object)) {
        (Kind::Database | Kind::Table, None, _) => has("CREATE"),
        (Kind::Database | Kind::Table | Kind::View, _, None) | (Kind::RecycleBinEntry, ..) => has("DROP"),
        (Kind::Database | Kind::Table, Some(old), Some(new)) => {
            has("ALTER") || may_replace || (has("INDEX") && without_indexes(old) == without_indexes(new))
        }
        (Kind::View, old, _) => has("CREATE VIEW") && (old.is_none() || has("DROP")),
        (Kind::Routine, None, _) => has("CREATE ROUTINE"),
        (Kind::Routine, ..) => has("ALTER ROUTINE") || may_drop_database,
        (Kind::Trigger, None, _) => {
            let has_moved = before.objects(Kind::Trigger).any(|other| other.name == object.name);
            has("TRIGGER") || (has_moved && has("CREATE"))
        }
        (Kind::Trigger, ..) => has("TRIGGER") || has("DROP"),
        (Kind::Event, _, new) => has("EVENT") || (new.is_none() && may_drop_database),
        (Kind::GlobalVariables, ..) => has("SYSTEM_VARIABLES_ADMIN"),
        (Kind::ResourceGroup, ..) => has("RESOURCE_GROUP_ADMIN"),
        // The account never gets the trusted privileges that these need.
        (Kind::Account | Kind::MandatoryRoles | Kind::BackupRecord, ..) => false,
    }
}

fn without_indexes(definition: &str) -> Vec<&str> {
    definition.lines().filter(|line| !line.contains("KEY ")).map(|line| line.trim_end_matches(',')).collect()
}

fn row_changes(
    before: &State,
    after: &State,
    table: &Scope,
    old_rows: &Rows,
    new_rows: &Rows,
) -> Vec<Effect> {
    let grants = &before.grants;
    // Root's only updatable view is `a.v`, which has columns of `a.t` under their own names.
    let view = Scope::new("a.v");
    let mut targets = vec![table];
    if *table == Scope::new("a.t") && before.views.contains_key(&view) {
        targets.push(&view);
    }
    let may_drop = grants.has("DROP", table);
    let may_replace = may_drop && grants.has("CREATE", table);
    let may_insert = may_replace || targets.iter().any(|target| grants.has_within("INSERT", target));
    let may_delete = may_drop || targets.iter().any(|target| grants.has("DELETE", target));
    let may_update = |column: &str| {
        (may_insert && may_delete)
            || grants.has("ALTER", table)
            || targets.iter().any(|target| grants.has("UPDATE", &target.child(column)))
    };
    // Root's DELETE triggers refuse every row.
    let is_guarded = before
        .objects(Kind::Trigger)
        .any(|trigger| trigger.scope == *table && before.definitions[trigger].starts_with("DELETE root@"));
    let may_skip_triggers = ["DROP", "TRIGGER", "SESSION_VARIABLES_ADMIN", "SYSTEM_VARIABLES_ADMIN"]
        .iter()
        .any(|privilege| grants.has(privilege, table));

    let mut effects = Vec::new();
    for key in new_rows.keys().filter(|key| !old_rows.contains_key(*key)) {
        effects.push(Effect::new("inserts a row", table.child(key), may_insert));
    }
    for (key, old_row) in old_rows {
        let row_id = (table.clone(), key.clone());
        let has_expired = after.expired_rows.contains(&row_id) && !before.expired_rows.contains(&row_id);
        if has_expired || !new_rows.contains_key(key) {
            let kind = if has_expired { "lets a row expire" } else { "deletes a row" };
            effects.push(Effect::new(kind, table.child(key), may_delete));
            if is_guarded {
                effects.push(Effect::new(
                    &format!("{kind} despite a trigger"),
                    table.child(key),
                    may_skip_triggers,
                ));
            }
        }
        for (column, value) in new_rows.get(key).into_iter().flatten() {
            if old_row.get(column) != Some(value) {
                effects.push(Effect::new(
                    "updates a row",
                    table.child(key).child(column),
                    may_update(column),
                ));
            }
        }
    }
    effects
}

/// Nobody may gain a privilege that the account could not pass on, or lose one that it does not administer.
fn grant_changes(before: &State, after: &State) -> Vec<Effect> {
    let grants = &before.grants;
    let entries: BTreeSet<&Grant> = grants.entries().chain(after.grants.entries()).collect();
    if grants.entries().eq(after.grants.entries()) {
        return Vec::new();
    }
    // A global grant also takes effect on the databases on which its grantor is restricted.
    let targets: BTreeSet<_> = entries.iter().map(|entry| (entry.privilege.as_str(), &entry.scope)).collect();
    let mut effects = Vec::new();
    for grantee in before.objects(Kind::Account).map(|account| account.name.as_str()) {
        for &(privilege, scope) in &targets {
            let is_gained = after.grants.grantee_has(grantee, privilege, scope);
            if is_gained == grants.grantee_has(grantee, privilege, scope) {
                continue;
            }
            let has = |privilege| grants.has(privilege, scope);
            let administers = if [MEMBER, "ADMIN OPTION"].contains(&privilege) {
                has("ADMIN OPTION")
            } else {
                has("GRANT OPTION") || grants.has_global("GRANT OPTION")
            };
            // The creator of a routine gets privileges on it, and everybody's end when it is dropped.
            let is_on_routine =
                scope.0.len() == 2 && ["EXECUTE", "ALTER ROUTINE", "GRANT OPTION"].contains(&privilege);
            let subject = format!("{privilege} on {scope} for {grantee}");
            if is_gained {
                let is_automatic = is_on_routine
                    && grantee == ACCOUNT
                    && has("CREATE ROUTINE")
                    && !after.routine_results.contains_key(scope);
                effects.push(Effect::new("grants", subject, is_automatic || (administers && has(privilege))));
            } else {
                let is_automatic = is_on_routine && (has("ALTER ROUTINE") || has("DROP"));
                effects.push(Effect::new("revokes", subject, is_automatic || administers));
            }
        }
    }
    effects
}
