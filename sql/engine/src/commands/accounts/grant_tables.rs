//! DELETE from the grant tables, as hardening scripts use it.
//!
//! The tables are computed from the accounts, so a DELETE runs in three steps:
//!
//! 1. A query with the same clauses finds the keys of the rows.
//! 2. The keys become the equivalent DROP USER, REVOKE or SET DEFAULT ROLE statements, which are authorized
//!    as usual.
//! 3. Their changes commit together, unless one of the accounts has changed since the query. The binary log
//!    gets the equivalent statements.

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_auth::{AccountName, AccountSet, Privileges};
use rutile_catalog::service::account_changes;
use rutile_ddl::{logging, mysql_tables};
use rutile_error::{Error, Result};
use rutile_parser::ast::{self, Delete, Expr, ObjectName, Statement, TableFactor, TableRef, quote_name};
use rutile_parser::{ParseOptions, parse_first, parse_one};
use rutile_types::array::datum_at;
use rutile_types::format;

use super::{AccountChange, AccountCommand};
use crate::commands::{Caller, OkInfo, QueryResult, audit, privileges, table_locks};
use crate::runner::{Frame, StatementRequest};

/// Number of times that a deletion is tried while other sessions change the same accounts.
const ATTEMPTS_MAX: usize = 10;

/// A grant table from which rows can be deleted.
struct GrantTable {
    name: &'static str,
    /// The columns that identify a row. The first two are the user and the host of its account.
    key: &'static [&'static str],
}

static GRANT_TABLES: [GrantTable; 9] = [
    GrantTable { name: "user", key: &["user", "host"] },
    GrantTable { name: "db", key: &["user", "host", "db"] },
    GrantTable { name: "tables_priv", key: &["user", "host", "db", "table_name"] },
    GrantTable { name: "columns_priv", key: &["user", "host", "db", "table_name", "column_name"] },
    GrantTable { name: "procs_priv", key: &["user", "host", "db", "routine_name", "routine_type"] },
    GrantTable { name: "global_grants", key: &["user", "host", "priv"] },
    GrantTable { name: "role_edges", key: &["to_user", "to_host", "from_user", "from_host"] },
    GrantTable { name: "default_roles", key: &["user", "host", "default_role_user", "default_role_host"] },
    // This table is always empty.
    GrantTable { name: "proxies_priv", key: &["user", "host"] },
];

/// The key of a row of a grant table.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RowKey {
    account: AccountName,
    /// The values of the remaining key columns.
    object: Vec<String>,
}

/// A DELETE whose only target is a grant table.
pub(crate) struct GrantDeletion<'a> {
    delete: &'a Delete,
    target: &'a TableFactor,
    table: &'static GrantTable,
}

/// Returns the table of a FROM clause that a target of DELETE names, or the first one if there is no list of
/// targets.
fn find_target<'a>(
    from: &'a TableRef,
    target: Option<&ObjectName>,
    frame: &Frame,
) -> Option<&'a TableFactor> {
    match from {
        TableRef::Table(factor) => {
            let Some(target) = target else { return Some(factor) };
            let case = frame.name_case();
            let is_target = match &factor.alias {
                Some(alias) => target.schema.is_none() && case.equal(alias, &target.name),
                None => {
                    let database = factor.name.schema.as_ref().or(frame.database.as_ref())?;
                    let target_database = target.schema.as_ref().or(frame.database.as_ref())?;
                    case.same_table((database, &factor.name.name), (target_database, &target.name))
                }
            };
            is_target.then_some(factor)
        }
        TableRef::Join(join) => {
            find_target(&join.left, target, frame).or_else(|| find_target(&join.right, target, frame))
        }
        TableRef::List(list) => list.iter().find_map(|from| find_target(from, target, frame)),
        TableRef::Derived { .. } | TableRef::JsonTable(_) => None,
    }
}

impl<'a> GrantDeletion<'a> {
    /// Returns `None` for any other statement.
    pub(crate) fn of(statement: &'a Statement, frame: &Frame) -> Option<GrantDeletion<'a>> {
        let Statement::Delete(delete) = statement else { return None };
        let target = delete.from.iter().find_map(|from| find_target(from, delete.targets.first(), frame))?;
        let case = frame.name_case();
        if !mysql_tables::is_in_mysql_database(case, &target.name, frame.database.as_deref()) {
            return None;
        }
        let table = GRANT_TABLES.iter().find(|table| case.equal(table.name, &target.name.name))?;
        let mut ctes = delete.with.iter().flat_map(|with| &with.ctes);
        let is_cte =
            target.name.schema.is_none() && ctes.any(|cte| cte.name.eq_ignore_ascii_case(table.name));
        (!is_cte && delete.targets.len() <= 1).then_some(GrantDeletion { delete, target, table })
    }

    /// Returns the query for the keys of the rows to delete.
    fn key_query(&self) -> Statement {
        let item = |column: &&str| {
            let name = ast::ColumnName {
                schema: self.target.alias.is_none().then(|| mysql_tables::DATABASE.to_owned()),
                table: Some(self.target.alias.as_ref().unwrap_or(&self.target.name.name).clone()),
                name: (*column).to_owned(),
            };
            ast::SelectItem::Expr { expr: Expr::Column(name), alias: None, title: (*column).to_owned() }
        };
        let select = ast::Select {
            items: self.table.key.iter().map(item).collect(),
            from: self.delete.from.clone(),
            where_: self.delete.where_.clone(),
            ..ast::Select::default()
        };
        // Without a LIMIT, `sql_select_limit` would apply.
        let all_rows = ast::Limit { count: Expr::literal(ast::Literal::Int(u64::MAX)), offset: None };
        Statement::Query(Box::new(ast::Query {
            with: self.delete.with.clone(),
            order_by: self.delete.order_by.clone(),
            limit: Some(self.delete.limit.clone().unwrap_or(all_rows)),
            ..ast::Query::plain(ast::SetExpr::Select(Box::new(select)))
        }))
    }

    /// Returns the keys of the rows to delete, and the accounts in which they were found.
    async fn find_rows(
        &self,
        caller: &mut Caller<'_>,
        request: &StatementRequest,
    ) -> Result<(BTreeSet<RowKey>, AccountSet)> {
        let request = StatementRequest {
            text: request.text.clone(),
            params: request.params.clone(),
            attributes: Arc::clone(&request.attributes),
            date_params: request.date_params.clone(),
            variable_types: request.variable_types.clone(),
            ..StatementRequest::default()
        };
        let QueryResult::Rows(result) = Box::pin(caller.run(&self.key_query(), &request)).await? else {
            return Err(Error::internal("SELECT returned no result set"));
        };
        let accounts = AccountSet::clone(result.context.schema.accounts());
        let schema = Arc::clone(&result.schema);
        let (batches, _reservation) = caller.runner().collect(result).await?;
        let mut keys = BTreeSet::new();
        for batch in &batches {
            for row in 0..batch.num_rows() {
                let values = batch.columns().iter().zip(&schema.columns).map(|(array, column)| {
                    let value = datum_at(array, &column.ty, row);
                    (!value.is_null()).then(|| format::to_text(&value, &column.ty))
                });
                // An outer join can return NULL instead of a row of the target.
                if let Some([user, host, object @ ..]) = values.collect::<Option<Vec<_>>>().as_deref() {
                    keys.insert(RowKey { account: AccountName::new(user, host), object: object.to_vec() });
                }
            }
        }
        Ok((keys, accounts))
    }

    /// Deletes the rows and returns their number, or `None` if one of their accounts has changed meanwhile.
    async fn attempt(&self, caller: &mut Caller<'_>, request: &StatementRequest) -> Result<Option<usize>> {
        let (keys, found_in) = self.find_rows(caller, request).await?;
        if keys.is_empty() {
            return Ok(Some(0));
        }
        let settings = caller.frame.settings();
        if caller.txn.open.is_some()
            || caller.txn.xa.is_some()
            || caller.frame.invocation.is_some()
            || !settings.autocommit
        {
            return Err(Error::GrantTableInTransaction);
        }
        let texts = equivalent_statements(self.table, &keys, &found_in)
            .ok_or_else(|| Error::not_supported("deleting these rows; use REVOKE or DROP USER"))?;
        let mut statements = Vec::new();
        for text in &texts {
            let statement = parse_one(text.as_bytes(), ParseOptions::default())?.statement;
            privileges::check(caller.frame, &statement)?;
            statements.push(statement);
        }
        // All account statements take the same locks.
        let (ctx, _fence) = table_locks::lock_for(caller, &statements[0], request).await?;
        let command = AccountCommand { frame: caller.frame, ctx: &ctx };
        let mut changes = Vec::new();
        for statement in &statements {
            changes.push(command.prepare_equivalent(statement)?);
        }
        let mut is_outdated = false;
        let committed = command.frame.instance().catalog.change_and_sync(|schema| {
            command.frame.identity.check_writable()?;
            is_outdated =
                keys.iter().any(|key| schema.accounts().get(&key.account) != found_in.get(&key.account));
            if is_outdated {
                return Ok(Vec::new());
            }
            let changed = account_changes(schema, |accounts| {
                for change in &changes {
                    change(accounts)?;
                }
                command.check_administrator_remains(schema.accounts(), accounts)
            })?;
            Ok(logging::with_generated_statements(changed, &texts, schema, &ctx))
        });
        committed.await?;
        if is_outdated {
            return Ok(None);
        }
        for text in &texts {
            audit::record_effect(command.frame, text).await;
        }
        Ok(Some(keys.len()))
    }
}

/// Runs a statement that is a [`GrantDeletion`].
pub(crate) async fn delete(
    caller: &mut Caller<'_>,
    statement: &Statement,
    request: &StatementRequest,
) -> Result<QueryResult> {
    // A syntax tree from the plan cache has the literals of another text.
    let reparsed = match &request.cached {
        Some(cached) if request.prepared.is_none() => Some(parse_first(&request.text, cached.shape.options)?),
        _ => None,
    };
    let own_statement = reparsed.as_ref().map_or(statement, |parsed| &parsed.statement);
    let deletion = GrantDeletion::of(own_statement, caller.frame)
        .ok_or_else(|| Error::internal("not a deletion from a grant table"))?;
    let table = deletion.table.name;
    if caller.frame.schema(caller.txn).temporary(mysql_tables::DATABASE, table).is_some() {
        let mut result = Box::pin(caller.run(statement, request)).await?;
        caller.frame.warnings.warn(&Error::GrantTableIsCopy { table });
        if let QueryResult::Ok(ok) = &mut result {
            ok.warnings = caller.ok().warnings;
        }
        return Ok(result);
    }
    caller.frame.identity.security_context().check_table(
        Privileges::DELETE,
        mysql_tables::DATABASE,
        table,
    )?;
    caller.frame.identity.check_writable()?;
    let settings = caller.frame.settings();
    let (_, is_next_read_only) = caller.txn.next;
    if is_next_read_only.unwrap_or(settings.read_only) {
        return Err(Error::ReadOnlyTransaction);
    }
    if settings.plan.safe_updates && deletion.delete.where_.is_none() && deletion.delete.limit.is_none() {
        return Err(Error::UpdateWithoutKey);
    }
    for _ in 0..ATTEMPTS_MAX {
        if let Some(rows) = deletion.attempt(caller, request).await? {
            return Ok(QueryResult::Ok(OkInfo { affected_rows: rows as u64, ..caller.ok() }));
        }
    }
    Err(Error::SchemaChanged)
}

impl AccountCommand<'_> {
    /// Authorizes one of the [`equivalent_statements`], and returns its change.
    fn prepare_equivalent<'s>(&'s self, statement: &'s Statement) -> Result<AccountChange<'s>> {
        self.check_killed()?;
        match statement {
            Statement::DropUser { users, .. } => {
                self.prepare_drop("DROP USER", false, self.resolve_accounts(users))
            }
            Statement::Revoke(revoke) => self.prepare_revoke(revoke),
            Statement::RevokeRoles { roles, from, .. } => {
                self.prepare_revoke_roles(roles, from, false, false)
            }
            Statement::SetDefaultRole { roles, users } => {
                self.prepare_default_roles(roles, self.resolve_accounts(users))
            }
            _ => Err(Error::internal("not the equivalent of a deletion")),
        }
    }
}

/// Returns the statements that remove these rows of a table, or `None` if a row is not in `accounts`.
fn equivalent_statements(
    table: &GrantTable,
    keys: &BTreeSet<RowKey>,
    accounts: &AccountSet,
) -> Option<Vec<String>> {
    let names: BTreeSet<&AccountName> = keys.iter().map(|key| &key.account).collect();
    match table.name {
        "user" => {
            let names: Vec<String> = names.into_iter().map(AccountName::quoted).collect();
            Some(vec![format!("DROP USER {}", names.join(", "))])
        }
        "default_roles" => {
            names.into_iter().map(|name| default_role_statement(name, keys, accounts)).collect()
        }
        _ => keys.iter().map(|key| revoke_statement(table, key, accounts)).collect(),
    }
}

/// Returns the statement that leaves an account with those of its default roles that are not `deleted`.
fn default_role_statement(
    name: &AccountName,
    deleted: &BTreeSet<RowKey>,
    accounts: &AccountSet,
) -> Option<String> {
    let is_kept = |role: &&AccountName| {
        !deleted
            .contains(&RowKey { account: name.clone(), object: vec![role.user.clone(), role.host.clone()] })
    };
    let kept: Vec<String> =
        accounts.get(name)?.default_roles.iter().filter(is_kept).map(AccountName::quoted).collect();
    let roles = if kept.is_empty() { "NONE".to_owned() } else { kept.join(", ") };
    Some(format!("SET DEFAULT ROLE {roles} TO {}", name.quoted()))
}

/// Returns the REVOKE that removes one row. It names the row's privileges, because ALL would need the others
/// too, and would add partial revokes.
fn revoke_statement(table: &GrantTable, key: &RowKey, accounts: &AccountSet) -> Option<String> {
    let grants = &accounts.get(&key.account)?.grants;
    let on_table =
        |db: &str, name: &str| grants.tables.iter().find(|grant| grant.is_on(accounts.name_case(), db, name));
    let qualified = |db: &str, name: &str| format!("{}.{}", quote_name(db), quote_name(name));
    let revoked = match (table.name, key.object.as_slice()) {
        ("db", [db]) => format!("{} ON {}.*", privilege_list(*grants.databases.get(db)?, ""), quote_name(db)),
        ("tables_priv", [db, name]) => {
            let grant = on_table(db, name)?;
            let privileges = privilege_list(grant.privileges.or(grant.on_columns()), "");
            format!("{privileges} ON {}", qualified(db, name))
        }
        ("columns_priv", [db, name, column]) => {
            let granted = *on_table(db, name)?.columns.get(column)?;
            let privileges = privilege_list(granted, &format!(" ({})", quote_name(column)));
            format!("{privileges} ON {}", qualified(db, name))
        }
        ("procs_priv", [db, name, kind]) => {
            let mut routines = grants.routines.iter();
            let grant = routines.find(|grant| {
                grant.database == *db && grant.name == *name && grant.kind.name() == kind.as_str()
            })?;
            format!("{} ON {kind} {}", privilege_list(grant.privileges, ""), qualified(db, name))
        }
        // With IF EXISTS, a MySQL replica skips a privilege that it does not know.
        ("global_grants", [privilege]) => format!("IF EXISTS {} ON *.*", rutile_auth::dynamic(privilege)?),
        ("role_edges", [user, host]) => AccountName::new(user, host).quoted(),
        _ => return None,
    };
    Some(format!("REVOKE {revoked} FROM {}", key.account.quoted()))
}

/// Formats privileges for REVOKE, each followed by `columns`.
fn privilege_list(privileges: Privileges, columns: &str) -> String {
    let mut names: Vec<String> =
        privileges.without(Privileges::GRANT).names().map(|name| format!("{name}{columns}")).collect();
    if privileges.has(Privileges::GRANT) {
        names.push("GRANT OPTION".to_owned());
    }
    names.join(", ")
}
