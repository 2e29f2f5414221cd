//! Finds the privileges that were revoked on the cluster, and that a return to the source would restore.
//!
//! A way back for named databases applies no account statements, and after the return the cluster's accounts
//! follow the source's again. The source may also have privileges that the job could never copy. The cutover
//! therefore records how the accounts differ, and the return looks for new differences.

use std::collections::{BTreeSet, HashMap};

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_parser::ast::quote_name as quoted;
use rutile_replication::scope::is_one_of;
use rutile_replication::source::{Flavor, text};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::output::say;
use rutile_transfer::remote::literal;
use serde::{Deserialize, Serialize};

use super::record::Record;
use super::side::Side;

/// Checksums of the accounts that only the source has, and of the statements by which the others differ.
/// They are not stored as text, because every account can read the record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AccountDifferences(BTreeSet<u64>);

/// A statement that takes something from an account.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Revoke {
    account: String,
    statement: String,
}

/// The privileges that the accounts of the source or the cluster have in the replicated databases.
#[derive(Default)]
struct Access {
    /// The quoted accounts, by their spelling as a `GRANTEE` of `information_schema`.
    accounts: HashMap<String, String>,
    /// For each privilege and role, the statement that revokes it.
    granted: BTreeSet<Revoke>,
    /// For each account that can log in, the statement that locks it.
    logins: BTreeSet<Revoke>,
    /// The partial revokes that are in force.
    restrictions: BTreeSet<Revoke>,
}

/// An entry of `Restrictions` in the column `mysql.user.user_attributes`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Restriction {
    database: String,
    privileges: Vec<String>,
}

/// Quotes an account so that a role of MariaDB, which has no host, is spelled like its copy.
fn account_name(user: &str, host: &str) -> String {
    match host {
        "" | "%" => literal(user),
        _ => format!("{}@{}", literal(user), literal(&host.to_lowercase())),
    }
}

fn revoke(what: &str, account: &str) -> Revoke {
    Revoke { account: account.to_owned(), statement: format!("REVOKE {what} FROM {account}") }
}

fn checksum(text: &str) -> u64 {
    let mut digest = crc64fast::Digest::new();
    digest.write(text.as_bytes());
    digest.sum64()
}

impl Access {
    async fn read(side: &Side) -> Result<Access> {
        let mut conn = side.server.connect().await?;
        let databases = side.scope.copy_databases(&mut conn).await?;
        let mut access = Access::default();
        access.read_accounts(&mut conn, side).await?;
        access.read_privileges(&mut conn, &databases).await?;
        access.read_routine_privileges(&mut conn, &databases).await?;
        let roles = match side.server.flavor {
            Flavor::Mariadb => "SELECT role, '', user, host FROM mysql.roles_mapping",
            Flavor::Mysql if side.server.version < (8, 0, 0) => return Ok(access),
            _ => "SELECT from_user, from_host, to_user, to_host FROM mysql.role_edges",
        };
        for (role, role_host, user, host) in conn.query::<(String, String, String, String), _>(roles).await? {
            access.granted.insert(revoke(&account_name(&role, &role_host), &account_name(&user, &host)));
        }
        Ok(access)
    }

    async fn read_accounts(&mut self, conn: &mut Conn, side: &Side) -> Result<()> {
        let columns = match side.server.flavor {
            Flavor::Mariadb => {
                "host = '' OR JSON_CONTAINS(priv, 'true', '$.account_locked'), NULL FROM mysql.global_priv"
            }
            Flavor::Mysql if side.server.version < (8, 0, 14) => "account_locked = 'Y', NULL FROM mysql.user",
            _ => "account_locked = 'Y', user_attributes -> '$.Restrictions' FROM mysql.user",
        };
        let rows: Vec<Row> = conn.query(format!("SELECT user, host, {columns}")).await?;
        for row in rows {
            let [user, host, is_locked, restrictions] = [0, 1, 2, 3].map(|index| text(&row, index));
            let account = account_name(&user, &host);
            if is_locked != "1" {
                let statement = format!("ALTER USER {account} ACCOUNT LOCK");
                self.logins.insert(Revoke { account: account.clone(), statement });
            }
            let restrictions: Vec<Restriction> = serde_json::from_str(&restrictions).unwrap_or_default();
            for Restriction { database, privileges } in restrictions {
                for privilege in privileges.iter().filter(|_| side.scope.covers(&database)) {
                    let what = format!("{privilege} ON {}.*", quoted(&database));
                    self.restrictions.insert(revoke(&what, &account));
                }
            }
            self.accounts.insert(format!("'{user}'@'{host}'"), account);
        }
        Ok(())
    }

    /// Reads the views of `information_schema`, in which ALL PRIVILEGES is spelled out.
    async fn read_privileges(&mut self, conn: &mut Conn, databases: &[String]) -> Result<()> {
        let is_followed = is_one_of("table_schema", databases);
        // The database of a grant can be a pattern.
        let matches: String =
            databases.iter().map(|name| format!(" OR {} LIKE table_schema", literal(name))).collect();
        for (view, names, condition) in [
            ("user", "'', '', ''", "TRUE".to_owned()),
            ("schema", "table_schema, '', ''", format!("{is_followed}{matches}")),
            ("table", "table_schema, table_name, ''", is_followed.clone()),
            ("column", "table_schema, table_name, column_name", is_followed.clone()),
        ] {
            let query = format!(
                "SELECT grantee, privilege_type, is_grantable, {names} \
                 FROM information_schema.{view}_privileges WHERE {condition}"
            );
            for row in conn.query::<Row, _>(query).await? {
                let [grantee, privilege, is_grantable, database, table, column] =
                    [0, 1, 2, 3, 4, 5].map(|index| text(&row, index));
                let Some(account) = self.accounts.get(&grantee) else { continue };
                let [database, table] = [database, table]
                    .map(|name| if name.is_empty() { "*".to_owned() } else { quoted(&name) });
                let columns = if column.is_empty() { column } else { format!(" ({})", quoted(&column)) };
                if privilege != "USAGE" {
                    self.granted
                        .insert(revoke(&format!("{privilege}{columns} ON {database}.{table}"), account));
                }
                if is_grantable == "YES" {
                    self.granted.insert(revoke(&format!("GRANT OPTION ON {database}.{table}"), account));
                }
            }
        }
        Ok(())
    }

    async fn read_routine_privileges(&mut self, conn: &mut Conn, databases: &[String]) -> Result<()> {
        let query = format!(
            "SELECT user, host, UPPER(proc_priv), routine_type, db, LOWER(routine_name) FROM mysql.procs_priv WHERE {}",
            is_one_of("db", databases)
        );
        for row in conn.query::<Row, _>(query).await? {
            let [user, host, privileges, kind, database, name] =
                [0, 1, 2, 3, 4, 5].map(|index| text(&row, index));
            for privilege in privileges.split_terminator(',') {
                let privilege = if privilege == "GRANT" { "GRANT OPTION" } else { privilege };
                let what = format!("{privilege} ON {kind} {}.{}", quoted(&database), quoted(&name));
                self.granted.insert(revoke(&what, &account_name(&user, &host)));
            }
        }
        Ok(())
    }

    /// Returns the statements after which this side allows no more than `other`.
    fn excess_over(&self, other: &Access) -> BTreeSet<Revoke> {
        let privileged: BTreeSet<&String> = self.granted.iter().map(|revoke| &revoke.account).collect();
        let logins = self.logins.difference(&other.logins).filter(|lock| privileged.contains(&lock.account));
        let restrictions = other.restrictions.difference(&self.restrictions);
        let restrictions = restrictions.filter(|revoke| privileged.contains(&revoke.account));
        self.granted.difference(&other.granted).chain(logins).chain(restrictions).cloned().collect()
    }
}

/// Returns whether the job copies accounts whose later changes the way back does not apply.
pub fn are_left_behind(record: &Record) -> bool {
    record.settings.copies_accounts && !record.settings.databases.is_empty()
}

/// Compares the accounts for a cutover to the cluster. Returns `None` if they may not be read.
pub async fn compare(source: &Side, cluster: &Side) -> Result<Option<AccountDifferences>> {
    let (original, copy) = match tokio::try_join!(Access::read(source), Access::read(cluster)) {
        Err(Error::Import(_)) => return Ok(None),
        both => both?,
    };
    let copied: BTreeSet<&String> = copy.accounts.values().collect();
    let excess = original.excess_over(&copy).into_iter();
    let texts = excess
        .map(|Revoke { account, statement }| if copied.contains(&account) { statement } else { account });
    Ok(Some(AccountDifferences(texts.map(|text| checksum(&text)).collect())))
}

/// Fails, with the statements to run, if the source allows something that the cluster has revoked since the
/// cutover.
pub async fn check(source: &Side, cluster: &Side, record: &Record) -> Result<()> {
    let both = match tokio::try_join!(Access::read(source), Access::read(cluster)) {
        Err(Error::Import(_)) => None,
        both => Some(both?),
    };
    let (Some((original, copy)), Some(AccountDifferences(known))) = (both, &record.account_differences)
    else {
        say(
            "warning: the accounts cannot be compared with those at the cutover, so repeat your revokes on the source",
        );
        return Ok(());
    };
    // The job needs its own account on the source only.
    let mover: Option<String> = source.server.connect().await?.query_first("SELECT CURRENT_USER()").await?;
    let mover =
        mover.as_deref().and_then(|name| name.rsplit_once('@')).map(|(user, host)| account_name(user, host));
    let mut statements = Vec::new();
    for Revoke { account, statement } in original.excess_over(&copy) {
        let is_known = known.contains(&checksum(&account)) || known.contains(&checksum(&statement));
        if !is_known && mover != Some(account) {
            statements.push(statement);
        }
    }
    if statements.is_empty() {
        return Ok(());
    }
    if source.server.variable("super_read_only") == "ON" {
        statements.insert(0, "SET GLOBAL super_read_only = OFF".to_owned());
        statements.push("SET GLOBAL super_read_only = ON".to_owned());
    }
    let script: String = statements.iter().map(|statement| format!("  {statement};\n")).collect();
    say(&format!(
        "accounts have lost privileges on the cluster, and would regain them. Run this on {} as an administrator:\n{script}",
        source.name
    ));
    Err(Error::Import(
        "run the statements above, and then this command again, or add --restore-privileges".to_owned(),
    ))
}
