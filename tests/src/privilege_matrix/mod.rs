//! The privilege matrix: runs each statement of a file for each combination of an object and a grant, and
//! compares the outcomes with those recorded from MySQL. `script.rs` describes the file format.
//!
//! A statement must have the same outcome on every execution path: on its first run, from the plan cache
//! after root has run the same text, as a prepared statement, and in a session that ran and prepared it
//! before its privileges were revoked. Only the first run is recorded, because MySQL's own error numbers vary
//! between these paths.

mod script;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder, WhiteListFsHandler};

use script::{OK, Object, Script, Section, Statement};

/// The account that runs the statements. The file creates it.
const INVOKER: &str = "pm_invoker";
/// The grant under which a session runs and prepares the statements before its privileges are revoked.
const FULL_GRANT: &str = "db";
/// The only file that LOAD DATA LOCAL may read.
const EMPTY_FILE: &str = "/dev/null";

/// Compares a server's outcomes with those in the file at `path`.
///
/// # Errors
///
/// Fails with a list of the differences, or if the file is invalid or its setup fails.
pub async fn check(host: &str, port: u16, path: &Path) -> Result<()> {
    let script = Script::parse(&std::fs::read_to_string(path)?)?;
    let mut server = Server::set_up(host, port, &script).await?;
    let mut differences = Vec::new();
    for section in &script.sections {
        for object in &section.objects {
            differences.extend(server.check(section, find_object(&script, object)?).await?);
        }
    }
    run_all(&mut server.root, &script.teardown).await?;
    ensure!(differences.is_empty(), "{} outcomes differ:\n{}", differences.len(), differences.join("\n"));
    Ok(())
}

/// Replaces the outcomes in the file at `path` with those of a server.
///
/// # Errors
///
/// Fails if the file is invalid or its setup fails.
pub async fn record(host: &str, port: u16, path: &Path) -> Result<()> {
    let text = std::fs::read_to_string(path)?;
    let script = Script::parse(&text)?;
    let mut recorded = Script::parse(&text)?;
    let mut server = Server::set_up(host, port, &script).await?;
    for section in &mut recorded.sections {
        section.statements.iter_mut().for_each(|statement| statement.outcomes.clear());
        for object in &section.objects {
            let object = find_object(&script, object)?;
            for grant in &section.grants {
                server.set_grant(object, grant).await?;
                let mut session = server.open_session(object).await?;
                for statement in &mut section.statements {
                    let outcome = run(&mut session, statement, object).await?;
                    statement.outcomes.entry(object.name.clone()).or_default().push(outcome);
                }
                session.disconnect().await?;
            }
        }
    }
    run_all(&mut server.root, &script.teardown).await?;
    Ok(std::fs::write(path, recorded.format())?)
}

/// A server on which the setup of a script has run.
struct Server<'a> {
    script: &'a Script,
    options: OptsBuilder,
    root: Conn,
}

impl<'a> Server<'a> {
    async fn set_up(host: &str, port: u16, script: &'a Script) -> Result<Server<'a>> {
        let options = OptsBuilder::default()
            .ip_or_hostname(host)
            .tcp_port(port)
            .prefer_socket(Some(false))
            .stmt_cache_size(0)
            .local_infile_handler(Some(WhiteListFsHandler::new([EMPTY_FILE])));
        let mut root = Conn::new(options.clone().user(Some("root"))).await?;
        run_all(&mut root, &script.teardown).await?;
        run_all(&mut root, &script.setup).await?;
        Ok(Server { script, options, root })
    }

    /// Replaces all privileges with the object's fixed grants and the named grant.
    async fn set_grant(&mut self, object: &Object, name: &str) -> Result<()> {
        let grant = self.script.grants.get(name).with_context(|| format!("unknown grant {name}"))?;
        run_all(&mut self.root, &self.script.reset).await?;
        run_all(&mut self.root, &object.fixed_grants).await?;
        if !grant.is_empty() {
            run_all(&mut self.root, &[object.substitute(grant)]).await?;
        }
        Ok(())
    }

    async fn open_session(&self, object: &Object) -> Result<Conn> {
        let mut session = Conn::new(self.options.clone().user(Some(INVOKER))).await?;
        run_all(&mut session, &object.session_setup).await?;
        Ok(session)
    }

    /// Runs a section for one object, and describes the outcomes that differ from the recorded ones.
    async fn check(&mut self, section: &Section, object: &Object) -> Result<Vec<String>> {
        self.set_grant(object, FULL_GRANT).await?;
        let mut old_session = self.open_session(object).await?;
        let mut old_prepared = Vec::new();
        for statement in &section.statements {
            let mut prepared = None;
            if statement.is_cacheable {
                run(&mut old_session, statement, object).await?;
                prepared = old_session.prep(object.substitute(&statement.template)).await.ok();
            }
            if let Some(prepared) = &prepared {
                outcome(old_session.exec_drop(prepared, ()).await)?;
            }
            old_prepared.push(prepared);
        }

        let mut differences = Vec::new();
        for (column, grant) in section.grants.iter().enumerate() {
            self.set_grant(object, grant).await?;
            let mut session = self.open_session(object).await?;
            for (statement, prepared) in section.statements.iter().zip(&old_prepared) {
                let sql = object.substitute(&statement.template);
                let recorded = statement.outcomes.get(&object.name).and_then(|row| row.get(column));
                let recorded = recorded.with_context(|| format!("no outcome is recorded for {sql}"))?;
                let first = run(&mut session, statement, object).await?;
                // Another account's plan or a revoked privilege can only turn a denial into a success.
                let is_denied = first != OK;
                let mut outcomes = vec![("first run", first)];
                if statement.is_cacheable {
                    if is_denied {
                        run(&mut self.root, statement, object).await?;
                    }
                    outcomes.push(("cached", run(&mut session, statement, object).await?));
                    outcomes.push(("prepared", outcome(session.exec_drop(&sql, ()).await)?));
                }
                if is_denied {
                    outcomes.push(("old session", run(&mut old_session, statement, object).await?));
                }
                if is_denied && let Some(prepared) = prepared {
                    outcomes.push(("prepared earlier", outcome(old_session.exec_drop(prepared, ()).await)?));
                }
                outcomes.retain(|(_, actual)| {
                    // An account with every privilege is never denied.
                    let is_deliberate =
                        statement.accepts(recorded, actual) && (grant != FULL_GRANT || recorded != OK);
                    actual != recorded && !is_deliberate
                });
                if !outcomes.is_empty() {
                    let template = &statement.template;
                    let object = &object.name;
                    differences.push(format!("{template} [{object}, {grant}]: {outcomes:?}, not {recorded}"));
                }
            }
            session.disconnect().await?;
        }
        old_session.disconnect().await?;
        Ok(differences)
    }
}

fn find_object<'a>(script: &'a Script, name: &str) -> Result<&'a Object> {
    script.objects.iter().find(|object| object.name == name).with_context(|| format!("unknown object {name}"))
}

/// Runs statements that must succeed.
async fn run_all(conn: &mut Conn, statements: &[String]) -> Result<()> {
    for sql in statements {
        conn.query_drop(sql).await.with_context(|| sql.clone())?;
    }
    Ok(())
}

/// Runs a statement through the text protocol and returns its outcome.
async fn run(conn: &mut Conn, statement: &Statement, object: &Object) -> Result<String> {
    let sql = object.substitute(&statement.template);
    let outcome = outcome(conn.query_drop(&sql).await).context(sql)?;
    run_all(conn, statement.undo.as_slice()).await?;
    Ok(outcome)
}

/// Returns `ok` or the server's error number. A connection error is not an outcome.
fn outcome(result: mysql_async::Result<()>) -> Result<String> {
    match result {
        Ok(()) => Ok(OK.to_owned()),
        Err(mysql_async::Error::Server(error)) => Ok(error.code.to_string()),
        Err(error) => Err(error.into()),
    }
}
