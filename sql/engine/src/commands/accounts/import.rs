//! Imports accounts from a dump of another server's `mysql` database.
//!
//! The tables in `mysql` are virtual. A session that writes to them, for example while loading a dump, writes
//! to temporary shadow tables instead. FLUSH PRIVILEGES then creates accounts from their rows, just as it
//! makes MySQL reload its grant tables.

use std::collections::BTreeMap;

use ahash::AHashMap;
use rutile_auth::{
    Account, AccountName, AccountOptions, AccountSet, AuthPlugin, GlobalPrivilege as Global, Privileges,
    Restrictions, Tls,
};
use rutile_catalog::service::account_changes;
use rutile_ddl::logging;
use rutile_error::{Error, Result};
use rutile_parser::ast::ProgramKind;
use rutile_parser::{NameCase, ParseOptions, parse_one};
use rutile_types::array::datum_at;
use rutile_types::format;
use serde_json::{Map, Value};

use super::grant::check_restrictions;
use crate::commands::{Caller, QueryResult, audit};
use crate::instance::now_micros;
use crate::runner::StatementRequest;

/// A row of a grant table, keyed by lowercase column name. NULL values are omitted.
struct GrantTableRow(AHashMap<String, String>);

impl GrantTableRow {
    fn text(&self, column: &str) -> &str {
        self.0.get(column).map_or("", String::as_str)
    }

    fn number(&self, column: &str) -> Option<u64> {
        self.0.get(column)?.parse().ok()
    }

    fn is_yes(&self, column: &str) -> bool {
        self.text(column) == "Y"
    }

    fn account(&self) -> AccountName {
        AccountName::new(self.text("user"), self.text("host"))
    }

    /// Returns the privileges whose columns are `Y`.
    fn privileges(&self) -> Privileges {
        let granted = Privileges::columns().filter(|(_, column)| self.is_yes(&column.to_lowercase()));
        granted.fold(Privileges::NONE, |union, (privilege, _)| union.or(privilege))
    }

    /// Returns the privileges listed in a SET column.
    fn privilege_list(&self, column: &str) -> Privileges {
        let names =
            self.text(column).split(',').filter_map(|name| Privileges::from_name(&name.to_uppercase()));
        names.fold(Privileges::NONE, Privileges::or)
    }
}

/// Imports the accounts in the session's shadow copies of the grant tables, if it has any.
pub(crate) async fn import_accounts(caller: &mut Caller<'_>) -> Result<()> {
    if caller.frame.schema(caller.txn).temporary("mysql", "user").is_none() {
        return Ok(());
    }
    let access = caller.frame.identity.security_context();
    access.check_global(&[Global::SUPER])?;
    access.check_global(&[Global::CREATE_USER])?;
    // The rows could lift the account's own restrictions.
    let all = Privileges::GLOBAL_LEVEL.or(Privileges::GRANT);
    check_restrictions(caller.frame.name_case(), &access, all, &Restrictions::default())?;
    let mut imported: BTreeMap<AccountName, Account> = BTreeMap::new();
    for row in shadow_rows(caller, "user").await? {
        match account_from_row(caller.frame.name_case(), &row) {
            Ok(account) => {
                imported.insert(account.name.clone(), account);
            }
            Err(Some(reason)) => {
                let warning =
                    Error::AccountSkipped { account: row.account().to_string(), reason: reason.to_string() };
                caller.frame.warnings.warn(&warning);
            }
            Err(None) => {}
        }
    }
    add_grants(caller, &mut imported).await?;
    let change = |accounts: &mut AccountSet| {
        imported.values().for_each(|account| accounts.put(account.clone()));
        Ok(())
    };
    let ctx = caller.statement_context(&Default::default(), false);
    let has_restrictions = imported.values().any(|account| !account.grants.restrictions.is_empty());
    let mut enables_partial_revokes = false;
    let committed = caller.frame.instance().catalog.change_and_sync(|schema| {
        caller.frame.identity.check_writable()?;
        let mut changes = account_changes(schema, change)?;
        let enabling = schema.enabling_partial_revokes().filter(|_| has_restrictions);
        enables_partial_revokes = enabling.is_some();
        changes.extend(enabling);
        Ok(logging::with_definitions(changes, schema, &ctx))
    });
    committed.await?;
    for account in imported.values() {
        audit::record_effect(caller.frame, &format!("CREATE USER {}", account.name.quoted())).await;
        for grant in account.grant_lines(ctx.schema.accounts(), &[], &[]) {
            audit::record_effect(caller.frame, &grant).await;
        }
    }
    if enables_partial_revokes {
        caller.frame.warnings.warn(&Error::PartialRevokesEnabled);
    }
    Ok(())
}

/// Adds the grants and roles from the grant tables other than `user`.
async fn add_grants(caller: &mut Caller<'_>, imported: &mut BTreeMap<AccountName, Account>) -> Result<()> {
    let case = caller.frame.name_case();
    for row in shadow_rows(caller, "db").await? {
        if let Some(account) = imported.get_mut(&row.account()) {
            *account.grants.database_mut(case, row.text("db")) = row.privileges();
        }
    }
    for row in shadow_rows(caller, "tables_priv").await? {
        if let Some(account) = imported.get_mut(&row.account()) {
            let grant = account.grants.table_mut(case, row.text("db"), row.text("table_name"));
            grant.privileges = row.privilege_list("table_priv");
            grant.grantor = row.text("grantor").to_owned();
        }
    }
    for row in shadow_rows(caller, "columns_priv").await? {
        if let Some(account) = imported.get_mut(&row.account()) {
            let grant = account.grants.table_mut(case, row.text("db"), row.text("table_name"));
            *grant.column_mut(row.text("column_name")) = row.privilege_list("column_priv");
        }
    }
    for row in shadow_rows(caller, "procs_priv").await? {
        let kinds = [ProgramKind::Function, ProgramKind::Procedure];
        let kind = kinds.into_iter().find(|kind| kind.name() == row.text("routine_type"));
        if let (Some(account), Some(kind)) = (imported.get_mut(&row.account()), kind) {
            let grant = account.grants.routine_mut(case, kind, row.text("db"), row.text("routine_name"));
            grant.privileges = row.privilege_list("proc_priv");
            grant.grantor = row.text("grantor").to_owned();
        }
    }
    for row in shadow_rows(caller, "global_grants").await? {
        let privilege = rutile_auth::dynamic(row.text("priv"));
        if let (Some(account), Some(name)) = (imported.get_mut(&row.account()), privilege) {
            account.grants.dynamic.insert(name.to_owned(), row.is_yes("with_grant_option"));
        }
    }
    for row in shadow_rows(caller, "role_edges").await? {
        let role = AccountName::new(row.text("from_user"), row.text("from_host"));
        let to = AccountName::new(row.text("to_user"), row.text("to_host"));
        if imported.contains_key(&role)
            && let Some(account) = imported.get_mut(&to)
        {
            account.roles.insert(role, row.is_yes("with_admin_option"));
        }
    }
    for row in shadow_rows(caller, "default_roles").await? {
        let role = AccountName::new(row.text("default_role_user"), row.text("default_role_host"));
        if let Some(account) = imported.get_mut(&row.account())
            && account.roles.contains_key(&role)
        {
            account.default_roles.insert(role);
        }
    }
    Ok(())
}

/// Returns all rows of the session's shadow copy of a `mysql` table, or no rows if there is no copy.
async fn shadow_rows(caller: &mut Caller<'_>, table: &str) -> Result<Vec<GrantTableRow>> {
    if caller.frame.schema(caller.txn).temporary("mysql", table).is_none() {
        return Ok(Vec::new());
    }
    let text = format!("SELECT * FROM mysql.{table}");
    let statement = parse_one(text.as_bytes(), ParseOptions::default())?.statement;
    let outcome = Box::pin(caller.run(&statement, &StatementRequest::default())).await?;
    let QueryResult::Rows(result) = outcome else {
        return Err(Error::internal("SELECT returned no result set"));
    };
    let (batches, _reservation) = result.rows.collect(&result.context.memory).await?;
    caller.runner().finish(&result.context).await?;
    let columns = &result.schema.columns;
    let row = |batch: &arrow::record_batch::RecordBatch, number: usize| {
        let cell = |(column, array): (&rutile_planner::plan::OutputColumn, &arrow::array::ArrayRef)| {
            let value = datum_at(array, &column.ty, number);
            (!value.is_null()).then(|| (column.name.to_lowercase(), format::to_text(&value, &column.ty)))
        };
        GrantTableRow(columns.iter().zip(batch.columns()).filter_map(cell).collect())
    };
    Ok(batches.iter().flat_map(|batch| (0..batch.num_rows()).map(move |number| row(batch, number))).collect())
}

/// Converts a row of `mysql.user` to an account. The error is the reason for skipping it, or `None` for
/// MySQL's built-in accounts, which are skipped silently.
fn account_from_row(case: NameCase, row: &GrantTableRow) -> Result<Account, Option<String>> {
    let name = row.account();
    if name.user.starts_with("mysql.") {
        return Err(None);
    }
    if name.user == "root" {
        return Err(Some("root is never overwritten".to_owned()));
    }
    let mut account = Account::new(name);
    account.plugin = AuthPlugin::from_name(row.text("plugin")).map_err(|error| Some(error.to_string()))?;
    account.auth = row.text("authentication_string").as_bytes().to_vec();
    account.locked = row.is_yes("account_locked");
    account.grants.global = row.privileges();
    let tls_columns =
        ["ssl_type", "ssl_cipher", "x509_issuer", "x509_subject"].map(|column| row.text(column));
    account.options = AccountOptions {
        tls: Tls::from_columns(tls_columns).ok_or_else(|| Some("its ssl_type is unknown".to_owned()))?,
        queries_per_hour: row.number("max_questions").unwrap_or(0),
        updates_per_hour: row.number("max_updates").unwrap_or(0),
        connections_per_hour: row.number("max_connections").unwrap_or(0),
        connections_max: row.number("max_user_connections").unwrap_or(0),
        expired: row.is_yes("password_expired"),
        lifetime_days: row.number("password_lifetime"),
        changed_ms: now_micros() / 1000,
        history: row.number("password_reuse_history"),
        reuse_days: row.number("password_reuse_time"),
        require_current: row.0.get("password_require_current").map(|value| value == "Y"),
        ..AccountOptions::default()
    };
    // Ignoring attributes that cannot be read could drop partial revokes.
    let attributes: Map<String, Value> = match row.text("user_attributes") {
        "" => Map::new(),
        text => serde_json::from_str(text).map_err(|_| Some("its attributes are malformed".to_owned()))?,
    };
    if let Some(restrictions) = attributes.get("Restrictions") {
        account.grants.restrictions = Restrictions::from_json(case, restrictions, account.grants.global)
            .ok_or_else(|| Some("its partial revokes are malformed".to_owned()))?;
    }
    if let Some(old) = attributes.get("additional_password").and_then(Value::as_str) {
        account.old_auth = old.as_bytes().to_vec();
    }
    account.options.attribute = attributes.get("metadata").and_then(Value::as_object).cloned();
    if let Some(locking) = attributes.get("Password_locking") {
        account.options.failed_logins = locking["failed_login_attempts"].as_u64().unwrap_or(0);
        account.options.lock_days = locking["password_lock_time_days"].as_i64().unwrap_or(0);
    }
    Ok(account)
}
