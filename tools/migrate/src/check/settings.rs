//! Compares the global variables that applications notice.

use std::collections::HashMap;

use mysql_async::Row;
use mysql_async::prelude::Queryable;
use rutile_replication::accounts::try_statement;
use rutile_replication::source::{Source, text};
use rutile_transfer::error::Result;
use rutile_transfer::remote::{RemoteServer, literal};
use rutile_types::SqlMode;

use super::findings::Findings;
use super::findings::Level::{Note, Problem, Warning};
use super::findings::Topic::{Settings, WayBack};

/// The variables that should be equal.
const COMPARED: &str = "sql_mode time_zone collation_server default_collation_for_utf8mb4 transaction_isolation \
    autocommit explicit_defaults_for_timestamp auto_increment_increment auto_increment_offset div_precision_increment \
    default_week_format lc_time_names block_encryption_mode foreign_key_checks sql_auto_is_null sql_safe_updates \
    sql_require_primary_key sql_generate_invisible_primary_key innodb_lock_wait_timeout innodb_rollback_on_timeout \
    max_execution_time wait_timeout event_scheduler local_infile partial_revokes activate_all_roles_on_login \
    mandatory_roles init_connect require_secure_transport innodb_ft_min_token_size innodb_ft_enable_stopword \
    ngram_token_size";
/// The limits that should be no lower than the source's.
const LIMITS: &str = "max_allowed_packet max_connections group_concat_max_len max_sp_recursion_depth \
    cte_max_recursion_depth max_prepared_stmt_count";
/// The variables that would run code on the temporary server, or lock the check out of it.
const UNTRIED: [&str; 3] = ["event_scheduler", "init_connect", "require_secure_transport"];
/// MariaDB's modes that change what statements mean.
const ESSENTIAL_MODES: [&str; 3] = ["ORACLE", "EMPTY_STRING_IS_NULL", "SIMULTANEOUS_ASSIGNMENT"];

/// Returns the name that a collation of `utf8` has now.
pub fn modern_name(collation: &str) -> String {
    collation.replace("utf8_", "utf8mb3_")
}

/// Splits a `sql_mode` into the modes that Rutile has, and the others.
pub fn split_modes(modes: &str) -> (Vec<&str>, Vec<&str>) {
    modes.split(',').filter(|mode| !mode.is_empty()).partition(|mode| SqlMode::parse(mode).is_ok())
}

/// Returns the value that gives Rutile the source's behaviour, if the source has the variable.
fn wanted_value(source: &Source, name: &str) -> Option<String> {
    let old_name = if name == "transaction_isolation" { "tx_isolation" } else { name };
    let value = source.variables.get(name).or_else(|| source.variables.get(old_name))?;
    Some(match name {
        "sql_mode" => split_modes(value).0.join(","),
        "collation_server" => modern_name(
            &rutile_mariadb::collation(value).map_or_else(|| value.clone(), |known| known.name().to_owned()),
        ),
        "event_scheduler" if value == "DISABLED" => "OFF".to_owned(),
        _ => value.clone(),
    })
}

/// Returns whether a variable is a limit, and `actual` is no lower than `wanted`.
fn is_sufficient_limit(name: &str, wanted: &str, actual: &str) -> bool {
    LIMITS.split(' ').any(|limit| limit == name) && wanted.parse::<u64>().ok() <= actual.parse::<u64>().ok()
}

/// Lists the variables whose difference applications would notice if they moved from `old` to `new`, each
/// with both values. The event scheduler is left out, because a cutover sets it.
pub fn differences(old: &Source, new: &Source) -> Vec<(&'static str, String, String)> {
    let mut differences = Vec::new();
    for name in COMPARED.split(' ').chain(LIMITS.split(' ')).filter(|name| *name != "event_scheduler") {
        let value = |server: &Source| {
            let value = wanted_value(server, name)?;
            let modes = server.variable("sql_mode");
            Some(match name {
                "time_zone" if value == "SYSTEM" => {
                    format!("SYSTEM ({})", server.variable("system_time_zone"))
                }
                "sql_mode" if modes.split(',').any(|mode| ESSENTIAL_MODES.contains(&mode)) => {
                    modes.to_owned()
                }
                _ => value,
            })
        };
        if let Some((wanted, actual)) = value(old).zip(value(new))
            && !wanted.eq_ignore_ascii_case(&actual)
            && !is_sufficient_limit(name, &wanted, &actual)
        {
            differences.push((name, wanted, actual));
        }
    }
    differences
}

/// Reports the differences from the cluster, or from a new one, and gives the temporary server the source's
/// values.
pub async fn compare(
    source: &Source,
    temporary: &RemoteServer,
    cluster: Option<&RemoteServer>,
    findings: &mut Findings,
) -> Result<()> {
    let rows: Vec<Row> =
        cluster.unwrap_or(temporary).connect("").await?.query("SHOW GLOBAL VARIABLES").await?;
    let mut values: HashMap<String, String> = rows.iter().map(|row| (text(row, 0), text(row, 1))).collect();
    if cluster.is_none() {
        // The check has turned it off.
        values.insert("event_scheduler".to_owned(), "ON".to_owned());
    }
    let mut copy = temporary.connect("").await?;
    for name in COMPARED.split(' ').chain(LIMITS.split(' ')) {
        let Some(wanted) = wanted_value(source, name) else { continue };
        let Some(actual) = values.get(name) else { continue };
        let number = wanted.parse::<u64>().ok();
        // The source's SYSTEM is not the cluster's, and is compared below.
        if is_sufficient_limit(name, &wanted, actual) || (name == "time_zone" && wanted == "SYSTEM") {
            continue;
        }
        let value = if number.is_some() { wanted.clone() } else { literal(&wanted) };
        let statement = format!("SET GLOBAL {name} = {value}");
        let mut failure = None;
        if !UNTRIED.contains(&name) {
            failure = try_statement(&mut copy, statement.as_bytes()).await?;
        }
        if wanted.eq_ignore_ascii_case(actual) {
            continue;
        }
        let advice = match failure {
            Some((_, reason)) => format!("it cannot be set: {reason}"),
            None => format!("{statement};"),
        };
        let original = source.variables.get(name).unwrap_or(&wanted);
        findings.add(
            Settings,
            Warning,
            format!("{name} is '{original}' on the source and '{actual}' on Rutile\n{advice}"),
        );
    }
    for mode in split_modes(source.variable("sql_mode")).1 {
        let level = if ESSENTIAL_MODES.contains(&mode) { Problem } else { Note };
        findings.add(Settings, level, format!("Rutile has no sql_mode {mode}"));
    }
    let own = |name: &str| values.get(name).map_or("", String::as_str);
    let zones = super::zones::compare(source, own("time_zone"), own("system_time_zone")).await?;
    if let Some(line) = zones.difference {
        findings.add(Settings, Warning, line);
    }
    if let Some(line) = zones.way_back_obstacle {
        findings.add(WayBack, Warning, line);
    }
    if cluster.is_some() && own("server_id") == source.variable("server_id") {
        findings.add(WayBack, Problem, "both sides have the same server_id; change one");
    }
    if cluster.is_some() && own("rutile_binlog") != "ON" {
        findings.add(WayBack, Note, "it needs the cluster's binary log\nSET GLOBAL rutile_binlog = ON;");
    }
    Ok(())
}
