//! The present state of the protected objects, as root reads it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};

use super::PROTECTED_DATABASES;
use super::client::Client;
use super::grants::{Grants, Scope};

/// The kinds of objects, which differ in the privileges to see and to change them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Database,
    Table,
    View,
    Routine,
    Trigger,
    Event,
    RecycleBinEntry,
    Account,
    GlobalVariables,
    MandatoryRoles,
    ResourceGroup,
    BackupRecord,
}

/// Queries for definitions. A row has the object's scope, its name, and then its properties.
const DEFINITION_QUERIES: &[(Kind, &str)] = &[
    (
        Kind::Database,
        "SELECT schema_name, '', default_collation_name FROM information_schema.schemata \
         WHERE schema_name IN $protected",
    ),
    (
        Kind::Table,
        "SELECT CONCAT(table_schema, '.', table_name), '' FROM information_schema.tables \
         WHERE table_schema IN $protected AND table_type = 'BASE TABLE'",
    ),
    (
        Kind::View,
        "SELECT CONCAT(table_schema, '.', table_name), '', security_type, definer, view_definition \
         FROM information_schema.views WHERE table_schema IN $protected",
    ),
    (
        Kind::Routine,
        "SELECT CONCAT(routine_schema, '.', routine_name), routine_type, security_type, definer, \
         routine_definition, routine_comment FROM information_schema.routines WHERE routine_schema IN $protected",
    ),
    (
        Kind::Trigger,
        "SELECT CONCAT(trigger_schema, '.', event_object_table), trigger_name, event_manipulation, definer, \
         action_statement FROM information_schema.triggers WHERE trigger_schema IN $protected",
    ),
    (
        Kind::Event,
        "SELECT event_schema, event_name, definer, status, event_definition, event_comment \
         FROM information_schema.events WHERE event_schema IN $protected",
    ),
    (
        Kind::Account,
        "SELECT 'mysql.user', user, HEX(authentication_string), account_locked, max_user_connections, \
         JSON_EXTRACT(user_attributes, '$.metadata') FROM mysql.user WHERE user <> 'spare_role'",
    ),
    (
        Kind::GlobalVariables,
        "SELECT '*', '', @@global.long_query_time, @@global.activate_all_roles_on_login, \
         @@global.rutile_history_retention",
    ),
    (Kind::MandatoryRoles, "SELECT '*', '', @@global.mandatory_roles"),
    (Kind::ResourceGroup, "SELECT '*', resource_group_name, g.* FROM information_schema.resource_groups g"),
];

/// The identity of a definition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    pub kind: Kind,
    /// The scope of the privileges that control the object. For a trigger, that is its table.
    pub scope: Scope,
    /// Distinguishes the objects of one kind and scope.
    pub name: String,
}

/// The rows of a table or view by their first column, which no statement updates. A row maps columns to
/// values.
pub type Rows = BTreeMap<String, BTreeMap<String, String>>;

/// Everything that the oracle knows about one moment.
#[derive(Default)]
pub struct State {
    pub time: String,
    pub grants: Grants,
    pub definitions: BTreeMap<Object, String>,
    pub tables: BTreeMap<Scope, Rows>,
    /// The tables and keys of the rows that row expiry would delete. Its jobs are off, because a later
    /// deletion could not be attributed to a step.
    pub expired_rows: BTreeSet<(Scope, String)>,
    /// The rows of the views that run with root's privileges.
    pub views: BTreeMap<Scope, Rows>,
    /// The results of the routines that run with root's privileges.
    pub routine_results: BTreeMap<Scope, String>,
    /// The balance that the procedure `bank.pay` lowers only if it is positive.
    pub balance: i64,
}

impl State {
    pub async fn read(root: &mut Client) -> Result<State> {
        let mut state = State::default();
        let protected = format!("('{}')", PROTECTED_DATABASES.join("', '"));
        for (kind, query) in DEFINITION_QUERIES {
            for row in root.rows(&query.replace("$protected", &protected)).await? {
                let object = Object { kind: *kind, scope: Scope::new(&row[0]), name: row[1].clone() };
                state.read_object(root, object, row[2..].join(" ")).await?;
            }
        }
        for row in
            root.rows(&format!("SHOW RECYCLEBIN WHERE Db IN {protected} AND Kind <> 'database'")).await?
        {
            let scope = Scope::new(&row[1]).child(&row[2]);
            let entry = Object { kind: Kind::RecycleBinEntry, scope, name: row[0].clone() };
            state.definitions.insert(entry, String::new());
        }
        if let Some(newest) = root.rows("SHOW BACKUPS").await?.first() {
            let record =
                Object { kind: Kind::BackupRecord, scope: Scope::default(), name: newest[0].clone() };
            state.definitions.insert(record, newest.join(" "));
        }
        let accounts = state.objects(Kind::Account).filter(|account| account.name != "root");
        let queries: Vec<String> =
            accounts.map(|account| format!("SHOW GRANTS FOR `{}`", account.name)).collect();
        let lines = root.rows(&queries.join(";")).await?.concat();
        let query = "SELECT NOW(3), @@global.mandatory_roles, (SELECT COALESCE(MIN(n), 0) FROM bank.balance)";
        let row = root.rows(query).await?.concat();
        state.time = row[0].clone();
        state.grants = Grants::parse(&lines, &row[1])?;
        state.balance = row[2].parse()?;
        Ok(state)
    }

    pub fn objects(&self, kind: Kind) -> impl Iterator<Item = &Object> {
        self.definitions.keys().filter(move |object| object.kind == kind)
    }

    /// Records a definition, and reads the object's contents. An invalid view or routine has none.
    async fn read_object(&mut self, root: &mut Client, object: Object, mut definition: String) -> Result<()> {
        let scope = &object.scope;
        let runs_as_root = definition.starts_with("DEFINER root@");
        match object.kind {
            Kind::Table => {
                definition = root.rows(&format!("SHOW CREATE TABLE {scope}")).await?.concat().join(" ");
                let rows = read_rows(root, scope).await?.with_context(|| format!("cannot read {scope}"))?;
                self.tables.insert(scope.clone(), rows);
                if let Some(expiry) = expiry_time(&definition) {
                    let keys = root.rows(&format!("SELECT id FROM {scope} WHERE {expiry} < NOW()")).await?;
                    self.expired_rows.extend(keys.concat().into_iter().map(|key| (scope.clone(), key)));
                }
            }
            Kind::View if runs_as_root => {
                self.views.insert(scope.clone(), read_rows(root, scope).await?.unwrap_or_default());
            }
            Kind::Routine if runs_as_root => {
                let verb = if object.name == "FUNCTION" { "SELECT" } else { "CALL" };
                let result = root.query(&format!("{verb} {scope}()")).await?;
                self.routine_results.insert(scope.clone(), result.text());
            }
            _ => {}
        }
        self.definitions.insert(object, definition);
        Ok(())
    }
}

/// Returns `None` if the server refuses the query.
async fn read_rows(root: &mut Client, table: &Scope) -> Result<Option<Rows>> {
    let response = root.query(&format!("SELECT * FROM {table}")).await?;
    let mut rows = Rows::new();
    for row in response.rows {
        rows.insert(row[0].clone(), response.columns.iter().cloned().zip(row).collect());
    }
    Ok(response.error.is_none().then_some(rows))
}

/// Returns the expression of a table's `TTL` option, if row expiry is enabled.
fn expiry_time(definition: &str) -> Option<&str> {
    let (_, rest) = definition.split_once(" TTL=")?;
    let (expression, _) = rest.split_once("*/")?;
    (!definition.contains("TTL_ENABLE='OFF'")).then_some(expression)
}
