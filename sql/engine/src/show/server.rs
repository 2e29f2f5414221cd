//! SHOW statements for server state: variables, status, warnings, processes, grants and capabilities.

use rutile_auth::{AccountName, Privileges, SecurityContext};
use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_error::{Error, Result, WarningLevel};
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables::{self, cluster, opt_string, server, string, uint};
use rutile_parser::ast::{AccountRef, LimitUnit, RunawayAction, ShowTarget, quote_name};
use rutile_schema::model::engine::canonical_name;
use rutile_schema::system_schema::text;
use rutile_types::{Datum, FieldType};

use super::result::ShowResult;

/// Maximum statement length in SHOW PROCESSLIST without FULL, in characters.
const INFO_LENGTH_MAX: usize = 100;

/// Builds the name-value result of SHOW VARIABLES and SHOW STATUS.
pub fn pairs(pairs: Vec<(String, String)>) -> ShowResult {
    let rows = pairs.into_iter().map(|(name, value)| vec![string(name), string(value)]).collect();
    ShowResult::empty("Variable_name:64 Value:1024").with_rows(rows)
}

/// Lists or counts the previous statement's warnings, or only its errors.
pub fn warnings(
    count: bool,
    limit: Option<(u64, u64)>,
    errors_only: bool,
    ctx: &StatementContext,
) -> ShowResult {
    let warnings = ctx.environment.previous_warnings();
    let warnings =
        warnings.into_iter().filter(|warning| !errors_only || warning.level == WarningLevel::Error);
    if count {
        let title = if errors_only { "@@session.error_count" } else { "@@session.warning_count" };
        let columns = vec![(title.to_string(), FieldType::bigint_unsigned())];
        return ShowResult { columns, rows: vec![vec![uint(warnings.count() as u64)]] };
    }
    let (offset, limit) = limit.unwrap_or((0, u64::MAX));
    let level = |level| match level {
        WarningLevel::Note => "Note",
        WarningLevel::Warning => "Warning",
        WarningLevel::Error => "Error",
    };
    let rows = warnings
        .skip(usize::try_from(offset).unwrap_or(usize::MAX))
        .take(usize::try_from(limit).unwrap_or(usize::MAX))
        .map(|warning| {
            vec![string(level(warning.level)), uint(u64::from(warning.code)), string(warning.message)]
        })
        .collect();
    ShowResult::empty("Level:7 Code:int Message:512").with_rows(rows)
}

/// Lists the connections, for SHOW PROCESSLIST.
pub async fn process_list(full: bool, ctx: &StatementContext) -> ShowResult {
    let rows = cluster::processes(ctx).await.into_iter().map(|process| {
        let info =
            process.info.map(|info| if full { info } else { info.chars().take(INFO_LENGTH_MAX).collect() });
        vec![
            uint(process.id),
            string(process.user),
            string(process.host),
            opt_string(process.database),
            string(process.command),
            uint(process.seconds),
            string(process.state),
            opt_string(info),
        ]
    });
    ShowResult::empty("Id:n User:32 Host:255 db:64 Command:16 Time:int State:30 Info")
        .with_rows(rows.collect())
}

/// Lists the grants of `user`, or of the current account.
///
/// # Errors
///
/// Fails if access is denied, the account does not exist (1141) or a USING role is not granted to it (3530).
pub fn grants(user: Option<&AccountRef>, using: &[AccountRef], ctx: &StatementContext) -> Result<ShowResult> {
    let access = ctx.environment.security_context();
    let name = resolve_account(user, &access, ctx);
    let is_current_user = name == access.account;
    if !is_current_user && !access.on_table("mysql", "user").has(Privileges::SELECT) {
        return Err(access.denied(Privileges::SELECT, "user"));
    }
    let accounts = ctx.schema.accounts();
    let account = accounts
        .get(&name)
        .ok_or_else(|| Error::NonexistingGrant { user: name.user.clone(), host: name.host.clone() })?;
    let mandatory = ctx.environment.mandatory_roles();
    let using: Vec<AccountName> = if is_current_user && using.is_empty() {
        access.roles.iter().cloned().collect()
    } else {
        using.iter().map(|role| AccountName::new(&role.user, &role.host)).collect()
    };
    let is_missing = |role: &&AccountName| !account.roles.contains_key(role) && !mandatory.contains(role);
    if let Some(role) = using.iter().find(is_missing).filter(|_| !is_current_user) {
        return Err(Error::RoleNotGranted { role: role.quoted(), user: name.quoted() });
    }
    let columns = vec![(format!("Grants for {}@{}", name.user, name.host), text(1024))];
    let lines = account.grant_lines(accounts, &using, if is_current_user { &mandatory } else { &[] });
    let rows = lines.iter().map(|line| super::tables::definition(line, ctx).map(|text| vec![text]));
    Ok(ShowResult { columns, rows: rows.collect::<Result<_>>()? })
}

/// `SHOW CREATE USER`
///
/// # Errors
///
/// Fails if access is denied or the account does not exist.
pub fn create_user(user: Option<&AccountRef>, ctx: &StatementContext) -> Result<ShowResult> {
    let access = ctx.environment.security_context();
    let name = resolve_account(user, &access, ctx);
    let reads_accounts = access.on_table("mysql", "user").has(Privileges::SELECT);
    if name != access.account && !reads_accounts {
        return Err(access.denied_database("mysql"));
    }
    let account = ctx.schema.accounts().get(&name).ok_or_else(|| Error::UserOperationFailed {
        operation: "SHOW CREATE USER",
        users: name.to_string(),
    })?;
    let as_hex = ctx.environment.variable(None, "print_identified_with_as_hex")?.0.as_i64() == Some(1);
    let columns = vec![(format!("CREATE USER for {}@{}", name.user, name.host), text(1024))];
    Ok(ShowResult { columns, rows: vec![vec![string(account.create_statement(reads_accounts, as_hex))]] })
}

/// `SHOW CREATE RESOURCE GROUP`
///
/// # Errors
///
/// Fails if the group does not exist.
pub fn create_resource_group(name: &str, ctx: &StatementContext) -> Result<ShowResult> {
    let group = ctx.schema.resource_groups().get(name);
    let group = group.ok_or_else(|| Error::ResourceGroupNotExists { name: name.to_owned() })?;
    let mut words = vec![
        format!("CREATE RESOURCE GROUP {}", quote_name(&group.name)),
        format!("TYPE = {}", if group.is_system { "SYSTEM" } else { "USER" }),
        format!("THREAD_PRIORITY = {} WEIGHT = {}", group.thread_priority, group.weight),
    ];
    words.extend(group.memory_limit_bytes.map(|bytes| format!("MEMORY_LIMIT = '{}'", ByteSize(bytes))));
    if let Some(limit) = group.query_limit {
        let action = match limit.action {
            RunawayAction::Kill => "KILL",
            RunawayAction::Cooldown => "COOLDOWN",
            RunawayAction::DryRun => "DRYRUN",
        };
        let elapsed = ReadableDuration::ms(limit.elapsed_ms);
        words.push(format!("QUERY_LIMIT = (EXEC_ELAPSED = '{elapsed}', ACTION = {action})"));
    }
    if !group.account_limits.is_empty() {
        let mut items = Vec::new();
        for (limit, &value) in &group.account_limits {
            let name = limit.name();
            items.push(match limit.unit() {
                LimitUnit::Bytes => format!("{name} = '{}'", ByteSize(value)),
                LimitUnit::Milliseconds => format!("{name} = '{}'", ReadableDuration::ms(value)),
                LimitUnit::Count => format!("{name} = {value}"),
            });
        }
        words.push(format!("ACCOUNT_LIMIT = ({})", items.join(", ")));
    }
    if !group.is_enabled {
        words.push("DISABLE".to_owned());
    }
    let row = vec![string(group.name.clone()), string(words.join(" "))];
    Ok(ShowResult::empty("Resource_Group:64 Create~Resource~Group").with_rows(vec![row]))
}

fn resolve_account(
    user: Option<&AccountRef>,
    access: &SecurityContext,
    ctx: &StatementContext,
) -> AccountName {
    match user {
        Some(user) => rutile_ddl::account_name::resolve(user, &access.account, ctx.schema.accounts()),
        None => access.account.clone(),
    }
}

/// `SHOW ENGINE {name | ALL} {STATUS | MUTEX | LOGS}`. Only the status of InnoDB and of the Performance
/// Schema has rows.
///
/// # Errors
///
/// Fails with `UnknownStorageEngine` for an engine that MySQL does not have.
pub async fn engine(name: &str, option: &str, ctx: &StatementContext) -> Result<ShowResult> {
    let (is_innodb, is_performance_schema) = match name.to_ascii_uppercase().as_str() {
        "ALL" => (true, true),
        "INNODB" | "INNOBASE" => (true, false),
        "PERFORMANCE_SCHEMA" => (false, true),
        _ if canonical_name(name).is_some() => (false, false),
        _ => return Err(Error::UnknownStorageEngine { engine: name.into() }),
    };
    let mut rows = Vec::new();
    if is_innodb && option == "STATUS" {
        let status = system_tables::engine_status(ctx).await;
        rows.push(vec![string("InnoDB"), string(""), string(status)]);
    }
    if is_performance_schema && option == "STATUS" {
        for (name, value) in system_tables::performance_schema_status(ctx).await {
            rows.push(vec![string("performance_schema"), string(name), string(value.to_string())]);
        }
    }
    Ok(ShowResult::empty("Type:10 Name:512 Status").with_rows(rows))
}

/// Lists the supported character sets, collations, engines, plugins or privileges. Some reuse the
/// `information_schema` rows with the columns reordered.
pub fn list(target: &ShowTarget, ctx: &StatementContext) -> ShowResult {
    match target {
        ShowTarget::CharacterSet => {
            let rows = sorted_by_name(server::character_sets(ctx.eval.utf8mb4_collation));
            let rows = rows.into_iter().map(|row| project(&row, &[0, 2, 1, 3])).collect();
            ShowResult::empty("Charset:64 Description:2048 Default~collation:64 Maxlen:int").with_rows(rows)
        }
        ShowTarget::Collation => {
            ShowResult::empty("Collation:64 Charset:64 Id:n Default:3 Compiled:3 Sortlen:int Pad_attribute:9")
                .with_rows(sorted_by_name(server::collations(ctx.eval.utf8mb4_collation)))
        }
        ShowTarget::Engines => {
            ShowResult::empty("Engine:64 Support:8 Comment:80 Transactions:3 XA:3 Savepoints:3")
                .with_rows(server::engines())
        }
        ShowTarget::Plugins => {
            let rows = server::plugins().into_iter().map(|row| project(&row, &[0, 2, 3, 5, 9])).collect();
            ShowResult::empty("Name:64 Status:10 Type:80 Library:64 License:80").with_rows(rows)
        }
        _ => super::privileges::privileges(),
    }
}

/// Sorts rows by the name in their first column.
fn sorted_by_name(mut rows: Vec<Vec<Datum>>) -> Vec<Vec<Datum>> {
    rows.sort_by_cached_key(|row| row[0].as_str().unwrap_or_default().to_ascii_uppercase());
    rows
}

fn project(row: &[Datum], positions: &[usize]) -> Vec<Datum> {
    positions.iter().map(|position| row[*position].clone()).collect()
}
