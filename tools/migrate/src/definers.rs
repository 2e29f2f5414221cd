//! Finds the definers of views and stored programs that one side lacks.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_replication::channel::WAY_BACK_ACCOUNT;
use rutile_replication::source::{Flavor, Source};
use rutile_transfer::error::Result;
use rutile_transfer::remote::literal;

/// The number of accounts that a warning names.
const NAMES_MAX: usize = 20;

/// Returns those of `definers`, as user and host, for which a server has no account. Rutile also accepts the
/// account to which such a client would log in, so `root@%` serves for `root@localhost`.
pub async fn missing(server: &Source, definers: Vec<(String, String)>) -> Result<Vec<(String, String)>> {
    let mut conn = server.connect().await?;
    let accounts: Vec<(String, String)> = conn.query("SELECT user, host FROM mysql.user").await?;
    let mut missing = Vec::new();
    for (user, host) in definers {
        let mut is_found = false;
        for (_, pattern) in accounts.iter().filter(|account| account.0 == user) {
            is_found |= pattern.eq_ignore_ascii_case(&host);
            if !is_found && server.flavor == Flavor::Rutile {
                let query = format!("SELECT {} LIKE {}", literal(&host), literal(pattern));
                is_found = conn.query_first(query).await? == Some(true);
            }
        }
        if !is_found {
            missing.push((user, host));
        }
    }
    Ok(missing)
}

/// Warns of the cluster's accounts that the source lacks. After a cutover, the source cannot apply a view that
/// uses another view or a function of such an account.
pub async fn way_back_warning(source: &Source, cluster: &mut Conn) -> Result<Option<String>> {
    let mut accounts: Vec<(String, String)> =
        cluster.query("SELECT user, host FROM mysql.user WHERE account_locked = 'N' ORDER BY 1, 2").await?;
    accounts.retain(|(user, _)| user != WAY_BACK_ACCOUNT);
    let missing = missing(source, accounts).await?;
    let names: Vec<String> =
        missing.iter().map(|(user, host)| format!("{}@{}", literal(user), literal(host))).collect();
    let Some(first) = names.first() else { return Ok(None) };
    let more = if names.len() > NAMES_MAX { " and others" } else { "" };
    Ok(Some(format!(
        "the source lacks these accounts of the cluster: {}{more}. If they define views or functions after the \
         cutover, a view that uses those stops the way back. Create them on the source beforehand, and grant \
         them their privileges: CREATE USER {first} ACCOUNT LOCK",
        names[..names.len().min(NAMES_MAX)].join(", ")
    )))
}
