//! Cutover planning: finds obstacles and builds the displayed plan before anything is changed.

use mysql_async::prelude::Queryable;
use rutile_replication::scope::{Scope, is_one_of};
use rutile_replication::source::Flavor;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::remote::literal;

use super::record::Record;
use super::side::{ACCOUNT, Side};

/// Fails if the source follows another server, which no fence would stop, or if it cannot follow the cluster.
pub async fn check_source(source: &Side, has_way_back: bool) -> Result<()> {
    let mut conn = source.server.connect().await?;
    let is_replica = if source.is_rutile() {
        source.job().await?.is_some()
    } else {
        let channels = match source.native().channels(&mut conn).await {
            Err(Error::Import(_)) if !has_way_back => Vec::new(),
            channels => channels?,
        };
        let mut others = channels.iter().filter(|channel| channel.get("Source_User") != ACCOUNT);
        others.any(|channel| has_way_back || channel.is_applying())
    };
    if is_replica {
        return Err(Error::Import(format!(
            "{} is a replica. Point the job at its primary with `rutile migrate start --source`, or, if that is a \
             leftover, run {} on it",
            source.name,
            source.native().spell("RESET REPLICA ALL")
        )));
    }
    if !has_way_back || source.server.flavor != Flavor::Mariadb {
        return Ok(());
    }
    let databases = source.scope.copy_databases(&mut conn).await?;
    let query = format!(
        "SELECT CONCAT_WS('.', table_schema, table_name, column_name) FROM information_schema.columns \
         JOIN information_schema.tables USING (table_schema, table_name) \
         WHERE {} AND table_type <> 'VIEW' AND data_type IN ('uuid', 'inet4', 'inet6')",
        is_one_of("table_schema", &databases)
    );
    let columns: Vec<String> = conn.query(query).await?;
    if columns.is_empty() {
        return Ok(());
    }
    Err(Error::Import(format!(
        "there is no way back, because MariaDB cannot apply text to its UUID and INET columns ({}). Change their \
         types on the source, or add --no-way-back",
        columns.join(", ")
    )))
}

/// Names the accounts that the fence does not stop.
pub async fn bypass(side: &Side) -> Result<String> {
    let privileges = match side.server.flavor {
        Flavor::Mariadb if side.server.version >= (10, 11, 0) => "'READ_ONLY ADMIN'",
        _ => "'SUPER', 'CONNECTION_ADMIN', 'READ_ONLY ADMIN'",
    };
    let mut conn = side.server.connect().await?;
    let query = format!(
        "SELECT DISTINCT grantee FROM information_schema.user_privileges WHERE privilege_type IN ({privileges}) \
         ORDER BY 1"
    );
    let mut accounts: Vec<String> = conn.query(query).await?;
    accounts.retain(|account| !account.starts_with("'mysql."));
    let accounts =
        if accounts.is_empty() { "none that this account can see".to_owned() } else { accounts.join(", ") };
    Ok(match side.server.flavor {
        Flavor::Mariadb => format!("accounts and roles that bypass the fence: {accounts}"),
        _ => format!("accounts and roles that bypass the fence unless super_read_only is on: {accounts}"),
    })
}

/// Lists the name, the definer and whether it is enabled, of each event.
async fn events(side: &Side) -> Result<Vec<(TableName, String, bool)>> {
    let mut conn = side.server.connect().await?;
    let databases = side.scope.copy_databases(&mut conn).await?;
    let query = format!(
        "SELECT event_schema, event_name, definer, status = 'ENABLED' FROM information_schema.events WHERE {}",
        is_one_of("event_schema", &databases)
    );
    let rows: Vec<(String, String, String, bool)> = conn.query(query).await?;
    Ok(rows
        .into_iter()
        .map(|(database, table, definer, is_on)| (TableName { database, table }, definer, is_on))
        .collect())
}

/// Returns the statements that give each event of `new` the status that it has on `old`. A replica disables
/// what it receives.
pub async fn event_changes(old: &Side, new: &Side) -> Result<Vec<String>> {
    let wanted = events(old).await?;
    let mut statements = Vec::new();
    for (name, definer, is_enabled) in events(new).await? {
        let key = new.scope.key(&name);
        if wanted.iter().any(|other| new.scope.key(&other.0) == key && other.2 != is_enabled) {
            // Without the clause, the current account would become the definer.
            let (user, host) = definer.rsplit_once('@').unwrap_or((definer.as_str(), "%"));
            let action = if is_enabled { "DISABLE" } else { "ENABLE" };
            let user = literal(user);
            let host = literal(host);
            statements.push(format!("ALTER DEFINER = {user}@{host} EVENT {} {action}", name.quoted()));
        }
    }
    Ok(statements)
}

async fn missing_definers(side: &Side) -> Result<Vec<String>> {
    let mut conn = side.server.connect().await?;
    let databases = side.scope.copy_databases(&mut conn).await?;
    let queries = [("triggers", "trigger"), ("events", "event"), ("routines", "routine"), ("views", "table")]
        .map(|(table, prefix)| {
            let condition = is_one_of(&format!("{prefix}_schema"), &databases);
            format!("SELECT definer FROM information_schema.{table} WHERE {condition}")
        });
    let mut definers: Vec<String> = conn.query(queries.join(" UNION ")).await?;
    let accounts: Vec<String> = conn.query("SELECT CONCAT(user, '@', host) FROM mysql.user").await?;
    definers.retain(|definer| !accounts.contains(definer));
    Ok(definers)
}

/// Lists the connections whose transactions have been open for a while.
async fn long_transactions(side: &Side) -> Result<Vec<String>> {
    let mut conn = side.server.connect().await?;
    // InnoDB shows the start in this zone, whatever the session's is.
    conn.query_drop("SET time_zone = 'SYSTEM'").await?;
    let query = "SELECT CONCAT(trx_mysql_thread_id) FROM information_schema.innodb_trx \
                 WHERE trx_started < NOW() - INTERVAL 5 SECOND AND trx_mysql_thread_id > 0";
    Ok(conn.query(query).await?)
}

/// Describes a cutover.
pub async fn describe(record: &Record, old: &Side, new: &Side) -> Result<String> {
    let from = &old.name;
    let to = &new.name;
    let names = &record.settings.databases;
    let databases = if names.is_empty() { "all databases".to_owned() } else { names.join(", ") };
    let way_back = match (record.has_way_back, record.is_back) {
        (false, _) => format!("Leave NO WAY BACK: {from} will not receive later writes"),
        (true, true) => format!("Make {from} follow {to} again, as {}", record.settings.user),
        (true, false) => format!(
            "Make {from} follow {to}, whose binary log is turned on, as {ACCOUNT} at {}",
            record.advertised
        ),
    };
    let mut lines = vec![
        format!("plan: move the writes of {databases} from {from} to {to}"),
        "  1. Compare all rows, while writes go on".to_owned(),
        format!("  2. Pause writes: set {} on {from}, and stop its events", old.fence_variable()),
        "  3. Apply the last transactions, and compare the rows that have changed".to_owned(),
        "  4. Carry over the AUTO_INCREMENT counters and the events".to_owned(),
        format!("  5. {way_back}"),
        format!("  6. Open {to} for writes"),
        bypass(old).await?,
    ];
    let mut conn = old.server.connect().await?;
    let mut others: Vec<String> = conn.query("SHOW DATABASES").await?;
    others.retain(|name| Scope::default().follows(name));
    others.retain(|name| !old.scope.follows(name));
    if !others.is_empty() {
        let time = if record.is_back && record.has_way_back { " during the pause" } else { "" };
        lines.push(format!(
            "warning: the fence also stops writes to these databases{time}: {}",
            others.join(", ")
        ));
    }
    if !old.persists() {
        lines.push(format!(
            "warning: a restart lifts the fence; put {} = ON and event_scheduler = OFF into the source's option file",
            old.fence_variable()
        ));
    }
    if record.has_way_back && !old.is_rutile() {
        if old.server.variable("gtid_mode") == "OFF" {
            lines.push(
                "warning: the source gets gtid_mode = OFF_PERMISSIVE; set that on its replicas first"
                    .to_owned(),
            );
        }
        if old.scope.is_filtered() {
            lines.push(
                "warning: a restart removes the source's replicate-wild-do-table filter; put it into the option file"
                    .to_owned(),
            );
        }
    }
    if !record.is_back && !record.has_scheduler && events(old).await?.iter().any(|event| event.2) {
        lines.push(
            "warning: the source's event scheduler is off, but the cluster's will run its enabled events"
                .to_owned(),
        );
    }
    // An account that may not read these tables is not warned.
    let waiting = long_transactions(new).await.unwrap_or_default();
    if !waiting.is_empty() {
        lines.push(format!(
            "warning: the open transactions of these connections to {to} may make step 4 fail: {}",
            waiting.join(", ")
        ));
    }
    let missing = missing_definers(new).await.unwrap_or_default();
    if !missing.is_empty() {
        lines.push(format!(
            "warning: {to} lacks these definers, so their objects will fail: {}",
            missing.join(", ")
        ));
    }
    Ok(lines.join("\n"))
}
