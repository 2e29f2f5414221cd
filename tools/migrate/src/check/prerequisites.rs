//! Prerequisites of `start` and `cutover`: the source's binary log, privileges, and unused names.

use std::collections::BTreeMap;

use mysql_async::Row;
use mysql_async::prelude::Queryable;
use rutile_replication::definitions::{self, Object, ObjectKind};
use rutile_replication::grants::has_any;
use rutile_replication::scope::Scope;
use rutile_replication::source::{Flavor, REQUIRED_VARIABLES, Source, text};
use rutile_schema::model::replica::ReplicaSettings;
use rutile_transfer::error::Result;
use rutile_transfer::remote::RemoteServer;

use super::findings::Findings;
use super::findings::Level::{Note, Problem, Warning};
use super::findings::Topic::Prerequisites;

/// Checks the source's binary log, and the privileges of its account.
pub async fn check_source(
    source: &Source,
    settings: &ReplicaSettings,
    findings: &mut Findings,
) -> Result<()> {
    let mut conn = source.connect().await?;
    let mut corrected = source.clone();
    for (name, required) in REQUIRED_VARIABLES {
        let is_implied = name == "log_bin" && source.flavor == Flavor::Rutile;
        if let Some(actual) = corrected.variables.get_mut(name).filter(|actual| actual.as_str() != required) {
            if !is_implied {
                findings.add(
                    Prerequisites,
                    Problem,
                    format!("`start` needs {name} = '{required}' on the source"),
                );
            }
            required.clone_into(actual);
        }
    }
    if source.variable("log_bin") == "ON"
        && let Err(error) = corrected.check(&mut conn, &settings.databases).await
    {
        findings.add(Prerequisites, Problem, error.to_string());
    }
    for line in source.privilege_warnings(&mut conn).await? {
        findings.add_job_note(Prerequisites, &line);
    }

    let rows: Vec<Row> = conn.query("SHOW GRANTS").await?;
    let grants: Vec<String> = rows.iter().map(|row| text(row, 0)).collect();
    if !has_any(&grants, &["REPLICATION SLAVE", "REPLICATION REPLICA"], true) {
        findings.add(Prerequisites, Problem, "`start` needs the REPLICATION SLAVE privilege on the source");
    }
    if source.flavor == Flavor::Mysql && !has_any(&grants, &["LOCK TABLES"], false) {
        let (level, verb) = if source.uses_gtids { (Warning, "may need") } else { (Problem, "needs") };
        findings.add(
            Prerequisites,
            level,
            format!("`start` {verb} the LOCK TABLES privilege for its snapshot"),
        );
    }
    if !source.uses_gtids {
        findings.add(
            Prerequisites,
            Note,
            "without GTIDs, the job cannot follow a failover of the source by itself",
        );
    }
    let (fence, replicate): (&[&str], &[&str]) = match source.flavor {
        Flavor::Mariadb if source.version >= (10, 5, 2) => {
            (&["READ_ONLY ADMIN"], &["REPLICATION SLAVE ADMIN"])
        }
        _ if source.flavor == Flavor::Mariadb || source.version < (8, 0, 0) => (&["SUPER"], &["SUPER"]),
        _ => (&["SYSTEM_VARIABLES_ADMIN", "SUPER"], &["REPLICATION_SLAVE_ADMIN", "SUPER"]),
    };
    let steps: [(&[&str], &str); 4] = [
        (fence, "make it read-only"),
        (replicate, "start replication back"),
        (&["RELOAD"], "remove that replication"),
        (&["ALTER"], "carry the counters back"),
    ];
    let missing =
        steps.iter().filter(|(privileges, _)| !has_any(&grants, privileges, privileges[0] != "ALTER"));
    let missing = missing.map(|(privileges, step)| format!("{} to {step}", privileges[0]));
    let line = "`cutover` will leave steps to you, because the source's account lacks";
    findings.add_list(Prerequisites, Warning, line, missing);

    let status: Option<Row> = conn.query_first("SHOW GLOBAL STATUS LIKE 'Com_xa_prepare'").await?;
    if let Some(count) = status.map(|row| text(&row, 1)).filter(|count| count != "0") {
        let line = format!(
            "the source has run XA PREPARE {count} times; the job stops at a two-phase XA transaction in its databases"
        );
        findings.add(Prerequisites, Warning, line);
    }
    Ok(())
}

/// Looks for names that collide with each other, or with those of the cluster.
pub async fn check_names(
    source: &Source,
    scope: &Scope,
    objects: &[Object],
    cluster: Option<&RemoteServer>,
    findings: &mut Findings,
) -> Result<()> {
    let wanted = source.name_case();
    let mut actual = source.name_case();
    let advice = format!("create the cluster with --lower-case-table-names {wanted}");
    if let Some(cluster) = cluster {
        let mut conn = cluster.connect("").await?;
        let case: Option<u64> = conn.query_first("SELECT @@lower_case_table_names").await?;
        actual = case.unwrap_or_default();
        let databases = scope.copy_databases(&mut conn).await?;
        let existing = definitions::list(&mut conn, &databases).await?;
        let used = existing.into_iter().filter(|object| object.kind != ObjectKind::Database);
        // A job that exists has filled them itself.
        let job: Vec<Row> = conn.query("SHOW REPLICA STATUS").await.unwrap_or_default();
        if job.is_empty() {
            let line = "`start` needs these databases of the cluster to be empty";
            findings.add_list(Prerequisites, Problem, line, used.map(|object| object.name.database));
        }
    }
    if actual != wanted {
        let line =
            format!("lower_case_table_names is {wanted} on the source and {actual} on the cluster: {advice}");
        findings.add(Prerequisites, Problem, line);
    } else if cluster.is_none() && wanted != 0 {
        findings.add(Prerequisites, Warning, advice);
    }
    let mut spellings: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for object in objects {
        let name = match object.kind {
            ObjectKind::Database => object.name.database.clone(),
            ObjectKind::Table | ObjectKind::View => object.name.to_string(),
            _ => continue,
        };
        spellings.entry(name.to_lowercase()).or_default().push(name);
    }
    let colliding = spellings.into_values().filter(|names| names.len() > 1).map(|names| names.join(" and "));
    let line = "these names differ only in letter case, and collide unless lower_case_table_names is 0";
    findings.add_list(Prerequisites, if actual == 0 { Note } else { Problem }, line, colliding);
    Ok(())
}
