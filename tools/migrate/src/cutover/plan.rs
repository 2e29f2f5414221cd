//! Cutover planning: finds obstacles and builds the displayed plan before anything is changed.

use mysql_async::prelude::Queryable;
use rutile_replication::channel::Channel;
use rutile_replication::scope::{Scope, is_one_of};
use rutile_replication::source::Flavor;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::remote::literal;

use super::record::{Phase, Record};
use super::side::{ACCOUNT, Side};
use crate::check::{settings, zones};
use crate::definers;
use crate::paired::Migration;
use crate::verify::{self, Forecast, StoredBaseline, TABLE_KEYS_MAX};

/// Fails if the source follows another server, which no fence would stop, or if it cannot follow the cluster.
pub async fn check_source(source: &Side, has_way_back: bool) -> Result<()> {
    let mut conn = source.server.connect().await?;
    let is_replica = if source.is_rutile() {
        source.job().await?.is_some()
    } else {
        let channels = match Channel::list(&source.server, &mut conn).await {
            Err(Error::Import(_)) if !has_way_back => Vec::new(),
            channels => channels?,
        };
        let mut others = channels.iter().filter(|channel| !channel.is_way_back());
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
    let names: Vec<String> = conn.query(queries.join(" UNION ")).await?;
    let parts = names.iter().filter_map(|name| name.rsplit_once('@'));
    let accounts = parts.map(|(user, host)| (user.to_owned(), host.to_owned())).collect();
    let missing = definers::missing(&side.server, accounts).await?;
    Ok(missing.into_iter().map(|(user, host)| format!("{user}@{host}")).collect())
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

/// Returns the first step of the plan, and warnings of all that makes the pause read whole tables.
async fn comparisons(
    record: &Record,
    old: &Side,
    migration: &Migration,
) -> Result<(&'static str, Vec<String>)> {
    if record.phase != Phase::Begun {
        return Ok(("Nothing is left to compare, unless the fence has been broken", Vec::new()));
    }
    let baseline = record.baseline.as_ref().map(StoredBaseline::load);
    let Forecast { mut unkeyed, changed, unknown_changes } =
        verify::forecast(migration, baseline.as_ref()).await?;
    let reason =
        if baseline.is_some() { unknown_changes } else { Some("no earlier comparison holds".to_owned()) };
    let mut warnings = Vec::new();
    let step = match reason {
        _ if !old.is_paused().await? => "Compare all rows, while writes go on",
        Some(reason) => {
            let abort = if record.paused_at_ms > 0 { ", which --abort does" } else { "" };
            warnings.push(format!(
                "warning: all rows must be compared while writes are paused, because {reason}. For a shorter \
                 pause, first make {} writable{abort}",
                old.name
            ));
            "Compare all rows, although writes are already paused"
        }
        None => "Continue from the last run's comparison, because writes are already paused",
    };
    if !changed.is_empty() {
        warnings.push(format!(
            "warning: these whole tables must be compared while writes are paused: {}",
            changed.join(", ")
        ));
    }
    unkeyed.retain(|table| !changed.contains(table));
    if !unkeyed.is_empty() {
        warnings.push(format!(
            "warning: these whole tables are compared while writes are paused if they have just been written \
             to, because they have no key to look up rows: {}",
            unkeyed.join(", ")
        ));
    }
    Ok((step, warnings))
}

/// Describes a cutover.
pub async fn describe(record: &Record, old: &Side, new: &Side, migration: &Migration) -> Result<String> {
    let (first_step, whole_tables) = comparisons(record, old, migration).await?;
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
        format!("  1. {first_step}"),
        format!("  2. Pause writes: set {} on {from}, and stop its events", old.fence_variable()),
        "  3. Apply the last transactions, and compare the rows that have changed since step 1".to_owned(),
        format!(
            "     A schema change or more than {TABLE_KEYS_MAX} changed rows count for every row of a table"
        ),
        "  4. Carry over the AUTO_INCREMENT counters and the events".to_owned(),
        format!("  5. {way_back}"),
        format!("  6. Open {to} for writes"),
        bypass(old).await?,
    ];
    lines.extend(whole_tables);
    let (source, cluster) =
        if record.is_back { (&new.server, &old.server) } else { (&old.server, &new.server) };
    let zones =
        zones::compare(source, cluster.variable("time_zone"), cluster.variable("system_time_zone")).await?;
    if record.has_way_back && !record.is_back {
        lines.extend(zones.way_back_obstacle.map(|obstacle| format!("warning: {obstacle}")));
    }
    let mut differences = settings::differences(&old.server, &new.server);
    differences.retain(|(name, ..)| *name != "time_zone" || !zones.is_same_as_system);
    if !differences.is_empty() {
        lines.push("warning: these settings differ, and the cutover does not change them:".to_owned());
    }
    let [old_role, new_role] = if record.is_back { ["cluster", "source"] } else { ["source", "cluster"] };
    for (name, old_value, new_value) in differences {
        lines
            .push(format!("  {name} is '{old_value}' on the {old_role} and '{new_value}' on the {new_role}"));
    }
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
    if !record.is_back && old.scope.filters_tables() {
        lines.push(
            "warning: the tables that the job leaves out stay behind, and the fence also stops writes to them. \
             Triggers and routines that use them will fail".to_owned(),
        );
        lines.extend(old.scope.divided_foreign_keys(&mut conn).await?);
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
    if record.has_way_back && !record.is_back {
        let warning = definers::way_back_warning(&old.server, &mut new.server.connect().await?).await;
        lines.extend(warning.unwrap_or_default().map(|warning| format!("warning: {warning}")));
    }
    Ok(lines.join("\n"))
}
