//! Creates the source's definitions and accounts on the temporary server as the job would, but goes on after
//! a failure.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_replication::accounts::{export, try_statement};
use rutile_replication::definitions::{self, DefinitionReader, Object};
use rutile_replication::grants::{is_administrative, without_grantees};
use rutile_replication::schema::Schema;
use rutile_replication::scope::Scope;
use rutile_replication::source::{Flavor, SESSION_SETUP, Source};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::output::counted;
use rutile_transfer::remote::RemoteServer;

use super::findings::Findings;
use super::findings::Level::{Note, Problem, Warning};
use super::findings::Topic::{Accounts, Definitions};

/// The errors for a grant on a database, column, table or routine that is not there.
const MISSING_OBJECT_ERRORS: [u16; 4] = [1049, 1054, 1146, 1305];

/// Creates the objects, and returns the tables that result.
pub async fn create_definitions(
    source: &Source,
    scope: &Scope,
    objects: &[Object],
    temporary: &RemoteServer,
    findings: &mut Findings,
) -> Result<Schema> {
    let mut conn = source.connect().await?;
    let mut copy = temporary.connect("").await?;
    let setup = source.definition_setup(&mut conn).await?;
    copy.query_drop(format!("{SESSION_SETUP}; {setup}")).await?;
    for statement in definitions::spatial_systems(source, &mut conn).await? {
        if let Some((_, reason)) = try_statement(&mut copy, statement.as_bytes()).await? {
            findings.add(Definitions, Problem, format!("cannot create a spatial reference system: {reason}"));
        }
    }
    let mut reader = DefinitionReader::open(source).await?;
    let mut pending = Vec::new();
    for object in objects {
        match reader.read(object).await {
            Ok(definition) => pending.extend(definition),
            Err(Error::Import(reason)) => findings.add(Definitions, Problem, reason),
            Err(error) => return Err(error),
        }
    }
    for line in reader.report.refusals() {
        findings.add(Definitions, Problem, line);
    }
    for line in reader.report.translations() {
        findings.add_job_note(Definitions, &line);
    }
    // Views may use each other.
    let skipped = loop {
        let count = pending.len();
        let mut skipped = Vec::new();
        for definition in std::mem::take(&mut pending) {
            match definitions::create_all(&mut copy, vec![definition.clone()]).await {
                Ok(lines) if lines.is_empty() => {}
                Ok(lines) => {
                    skipped.extend(lines);
                    pending.push(definition);
                }
                Err(Error::Import(reason)) => findings.add(Definitions, Problem, reason),
                Err(error) => return Err(error),
            }
        }
        if pending.len() == count {
            break skipped;
        }
    };
    for (view, line) in pending.iter().zip(skipped) {
        if conn.prep(format!("SELECT * FROM {}", view.object.name.quoted())).await.is_ok() {
            findings.add(
                Definitions,
                Problem,
                format!("{line}; include the databases and tables that it uses"),
            );
        } else {
            findings.add(Definitions, Warning, format!("{line}; it does not work on the source either"));
        }
    }
    findings.add(Definitions, Note, format!("tried {}", counted(objects.len(), "definition")));

    let schema = Schema::read(&mut temporary.connect("").await?, scope).await?;
    for table in schema.tables() {
        for key in table.foreign_keys.iter().filter(|key| !scope.covers(&key.parent.database)) {
            let level = if key.cascades() && !source.logs_cascades() { Problem } else { Warning };
            let line = format!("{} has a foreign key to {}; include that database", table.name, key.parent);
            findings.add(Definitions, level, line);
        }
        for key in &table.foreign_keys {
            if key.cascades() && scope.covers(&key.parent.database) && !scope.selects(&key.parent) {
                let line = format!(
                    "{} has a cascading foreign key to {}, so follow both tables or neither",
                    table.name, key.parent
                );
                findings.add(Definitions, Problem, line);
            }
        }
    }
    Ok(schema)
}

/// Returns the users whose names the job leaves to a server's own accounts.
async fn protected_users(conn: &mut Conn, scope: &Scope) -> Result<Vec<String>> {
    let condition = if scope.is_filtered() { "TRUE" } else { "super_priv = 'Y' OR create_user_priv = 'Y'" };
    Ok(conn.query(format!("SELECT user FROM mysql.user WHERE {condition}")).await?)
}

/// Creates the accounts, and gives them their privileges.
pub async fn create_accounts(
    source: &Source,
    scope: &Scope,
    temporary: &RemoteServer,
    cluster: Option<&RemoteServer>,
    findings: &mut Findings,
) -> Result<()> {
    let (mut accounts, notes) = match export(source).await {
        Err(Error::Import(reason)) => {
            findings.add(
                Accounts,
                Warning,
                format!("none will be copied without SELECT on mysql.*: {reason}"),
            );
            return Ok(());
        }
        exported => exported?,
    };
    for line in notes {
        findings.add_job_note(Accounts, &line);
    }
    let mut copy = temporary.connect("").await?;
    copy.query_drop(SESSION_SETUP).await?;
    let own = protected_users(&mut copy, scope).await?;
    let mut protected = own.clone();
    if let Some(cluster) = cluster {
        protected.extend(protected_users(&mut cluster.connect("").await?, scope).await?);
    }
    let kept = accounts.iter().filter(|account| protected.contains(&account.user));
    let line = "not copied, because the cluster has a user of that name";
    findings.add_list(Accounts, Note, line, kept.map(|account| account.name.clone()));
    accounts.retain(|account| !own.contains(&account.user));
    findings.add(Accounts, Note, format!("tried {}", counted(accounts.len(), "account")));

    let mut created = Vec::new();
    for account in &accounts {
        let mut failure = account.create.is_empty().then(|| "it cannot be read or translated".to_owned());
        for statement in &account.create {
            if failure.is_none() {
                failure = try_statement(&mut copy, statement).await?.map(|(_, reason)| reason);
            }
        }
        // MariaDB's installer creates an account for the system user that runs the server.
        let is_installed = source.flavor == Flavor::Mariadb && account.name == "'mysql'@'localhost'";
        match failure {
            Some(reason) => {
                let level = if is_installed { Note } else { Problem };
                findings.add(Accounts, level, format!("cannot create account {}: {reason}", account.name));
            }
            None => created.push(account),
        }
    }
    for account in created {
        for grant in &account.grants {
            let Some((code, reason)) = try_statement(&mut copy, grant).await? else { continue };
            let subject = without_grantees(grant);
            // Administrators have privileges for features that only their server has.
            let level = if is_administrative(grant) || MISSING_OBJECT_ERRORS.contains(&code) {
                Warning
            } else {
                Problem
            };
            findings.add(Accounts, level, format!("{} will lack {subject}: {reason}", account.name));
        }
    }
    Ok(())
}
