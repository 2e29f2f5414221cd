//! Cutover steps on a single server: MySQL, MariaDB or Rutile.
//!
//! Each step is a list of statements and a [`Goal`] that can be observed. It may be repeated, and it makes no
//! difference whether the command or an administrator runs the statements.

use std::collections::HashMap;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_replication::channel::{Channel, WAY_BACK_ACCOUNT};
use rutile_replication::scope::Scope;
use rutile_replication::source::{Flavor, Source, text};
use rutile_schema::model::replica::{BinlogPosition, ReplicaSettings, ReplicaState, ReplicaStatus};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::output::say;
use rutile_transfer::remote::{error_code, literal};

use super::native::NativeReplica;
use crate::control::{Counter, configuration, has_reached, no_job, not_running, read_status};

/// The cluster's account with which the source follows it.
pub const ACCOUNT: &str = WAY_BACK_ACCOUNT;
/// A log file that does not exist. A replica that points at it can apply nothing, even after a restart.
const PARKED_FILE: &str = "parked.000000";
/// The file for statements that must be run by hand and hold a password.
const SCRIPT_FILE: &str = "rutile-cutover.sql";
/// The errors for a missing privilege, and for an account that `read_only` covers.
const DENIED_ERRORS: [u16; 6] = [1044, 1045, 1142, 1227, 1290, 1401];
/// A fence waits for running writes, and blocks new ones meanwhile.
const LOCK_SETUP: &str = "SET lock_wait_timeout = 10";
/// Raising a counter waits for the table's readers, while writes are paused.
const COUNTER_LOCK_SETUP: &str = "SET lock_wait_timeout = 2";
const SYNTAX_ERROR: u16 = 1064;
const LOCK_WAIT_TIMEOUT: &str = "ERROR 1205 ";
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MANUAL_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which a replica may still show the error of an earlier try.
const STALE_ERROR_TIME: Duration = Duration::from_secs(1);
const GOAL_TIMEOUT: Duration = Duration::from_secs(30);

/// A state of a server.
#[derive(Debug, Clone, Copy)]
pub enum Goal<'a> {
    /// Neither ordinary accounts nor events can write.
    Fenced,
    Open {
        has_scheduler: bool,
    },
    /// The server knows how to reach this leader, but applies nothing. MySQL and MariaDB have also logged in
    /// there.
    Prepared(&'a ReplicaSettings),
    /// The server's replication is started.
    Started,
    /// The server's replication is connected, and has no error.
    Following,
    Applied(&'a BinlogPosition),
    /// The server applies nothing, even after a restart.
    Stopped,
    /// The server's replication is deleted.
    Detached,
    /// No AUTO_INCREMENT counter is below these.
    Counters(&'a [Counter]),
}

/// One of the two servers.
pub struct Side {
    /// The server, whose binary log positions are file positions.
    pub server: Source,
    /// The name of the server in messages.
    pub name: String,
    pub scope: Scope,
    /// Whether to wait for statements that must be run by hand.
    pub waits: bool,
}

impl Side {
    pub fn is_rutile(&self) -> bool {
        self.server.flavor == Flavor::Rutile
    }

    pub fn native(&self) -> NativeReplica<'_> {
        NativeReplica(&self.server)
    }

    /// Returns whether a restart keeps what [`Side::set`] has set.
    pub fn persists(&self) -> bool {
        self.server.flavor != Flavor::Mariadb && self.server.version >= (8, 0, 0)
    }

    fn set(&self, assignment: &str) -> String {
        format!("SET {} {assignment}", if self.persists() { "PERSIST" } else { "GLOBAL" })
    }

    /// Returns the strongest variable that stops writes.
    pub fn fence_variable(&self) -> &'static str {
        if self.server.flavor == Flavor::Mariadb { "read_only" } else { "super_read_only" }
    }

    /// Returns the end of the binary log, as GTIDs or as a file position.
    pub async fn end(&self, uses_gtids: bool) -> Result<BinlogPosition> {
        let mut conn = self.server.connect().await?;
        Source { uses_gtids, ..self.server.clone() }.position(&mut conn).await
    }

    /// Returns the job of a Rutile cluster, if it has been started and therefore keeps its databases
    /// read-only.
    pub async fn job(&self) -> Result<Option<ReplicaStatus>> {
        if !self.is_rutile() {
            return Ok(None);
        }
        let mut conn = self.server.connect().await?;
        Ok(read_status(&mut conn).await?.filter(|job| job.state != ReplicaState::New))
    }

    /// Returns whether the side is still a read-only copy.
    pub async fn is_closed(&self) -> Result<bool> {
        if self.is_rutile() {
            return Ok(self.job().await?.is_some());
        }
        Ok(!self.is(Goal::Open { has_scheduler: false }).await?)
    }

    /// Returns whether ordinary accounts could not write when this side was opened, fenced or not.
    pub async fn is_paused(&self) -> Result<bool> {
        Ok(!self.server.was_writable() || self.job().await?.is_some())
    }

    pub async fn counters(&self) -> Result<Vec<Counter>> {
        let mut conn = self.server.connect().await?;
        let databases = self.scope.copy_databases(&mut conn).await?;
        Counter::read_all(&mut conn, &databases).await
    }

    /// Returns this side's counters that are below `wanted`, with the values that they need.
    async fn low_counters(&self, wanted: &[Counter]) -> Result<Vec<Counter>> {
        let wanted: HashMap<_, _> =
            wanted.iter().map(|counter| (self.scope.key(&counter.table), counter.next)).collect();
        let mut low = Vec::new();
        for own in self.counters().await? {
            if let Some(&next) = wanted.get(&self.scope.key(&own.table)).filter(|next| **next > own.next) {
                low.push(Counter { next, ..own });
            }
        }
        Ok(low)
    }

    /// Returns the statements that raise this side's counters to `wanted`.
    async fn raises(&self, wanted: &[Counter]) -> Result<Vec<String>> {
        let raise =
            |low: &Counter| format!("ALTER TABLE {} AUTO_INCREMENT = {}", low.table.quoted(), low.next);
        Ok(self.low_counters(wanted).await?.iter().map(raise).collect())
    }

    /// Returns whether the server is in a state. Fails if its replication has an error that keeps it from
    /// reaching the state.
    pub async fn is(&self, goal: Goal<'_>) -> Result<bool> {
        let mut conn = self.server.connect().await?;
        self.observe(&mut conn, goal).await
    }

    async fn observe(&self, conn: &mut Conn, goal: Goal<'_>) -> Result<bool> {
        match goal {
            Goal::Counters(wanted) => Ok(self.raises(wanted).await?.is_empty()),
            Goal::Fenced | Goal::Open { .. } => {
                let query = format!(
                    "SELECT @@global.read_only, @@global.{}, @@global.event_scheduler",
                    self.fence_variable()
                );
                let row: Option<Row> = conn.query_first(query).await?;
                let [is_read_only, is_strict, runs_events] = [0, 1, 2].map(|index| {
                    row.as_ref()
                        .is_some_and(|row| !["0", "OFF", "DISABLED"].contains(&text(row, index).as_str()))
                });
                let has_job = self.job().await?.is_some();
                Ok(match (goal, self.server.flavor) {
                    (Goal::Open { has_scheduler }, _) => {
                        !is_read_only && !has_job && (runs_events || !has_scheduler)
                    }
                    (_, Flavor::Rutile) => is_strict || has_job,
                    (_, Flavor::Mysql) => is_strict || (is_read_only && !runs_events),
                    (_, Flavor::Mariadb) => is_read_only && !runs_events,
                })
            }
            _ if self.is_rutile() => job_is(read_status(conn).await?.as_ref(), goal),
            Goal::Applied(position) => self.native().has_applied(conn, position).await,
            _ => {
                let channels = Channel::list(&self.server, conn).await?;
                channel_is(channels.iter().find(|channel| channel.is_way_back()), goal)
            }
        }
    }

    /// Waits for a state that the server reaches by itself.
    pub async fn wait_for(&self, goal: Goal<'_>) -> Result<()> {
        let mut conn = self.server.connect().await?;
        let start = Instant::now();
        loop {
            match self.observe(&mut conn, goal).await {
                Ok(true) => return Ok(()),
                Err(error) if start.elapsed() > STALE_ERROR_TIME => return Err(error),
                _ if start.elapsed() > GOAL_TIMEOUT => {
                    let what =
                        if matches!(goal, Goal::Applied(_)) { "caught up" } else { "finished the step" };
                    return Err(Error::Import(format!(
                        "{} has not {what} after {GOAL_TIMEOUT:?}; see SHOW REPLICA STATUS on it",
                        self.name
                    )));
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Runs statements, of which no message shows the `password`, and confirms their goal.
    async fn run(&self, statements: &[String], password: Option<&str>, goal: Goal<'_>) -> Result<()> {
        let mut conn = self.server.connect().await?;
        conn.query_drop(LOCK_SETUP).await?;
        for (index, statement) in statements.iter().enumerate() {
            let Err(error) = conn.query_drop(statement.as_str()).await else { continue };
            if DENIED_ERRORS.contains(&error_code(&error)) {
                // The statement that opens a session for writes is needed again in the administrator's.
                let index = if matches!(goal, Goal::Counters(_)) { 0 } else { index };
                return self.ask(&statements[index..], password, goal).await;
            }
            let explain = |reason: String| masked(&format!("{}: {statement}: {reason}", self.name), password);
            return Err(match Error::from(error) {
                Error::Connection(reason) => Error::Connection(explain(reason)),
                other => Error::Import(explain(other.to_string())),
            });
        }
        self.wait_for(goal).await
    }

    /// Has an administrator run statements, unless their goal has been reached.
    async fn ask(&self, statements: &[String], password: Option<&str>, goal: Goal<'_>) -> Result<()> {
        if self.is(goal).await.unwrap_or(false) {
            return Ok(());
        }
        let script: String = statements.iter().map(|statement| format!("  {statement};\n")).collect();
        let shown = masked(&script, password);
        say(&format!(
            "the account lacks a privilege. Run this on {} as an administrator:\n{shown}",
            self.name
        ));
        if shown != script {
            let _ = std::fs::remove_file(SCRIPT_FILE);
            let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(SCRIPT_FILE);
            file.and_then(|mut file| file.write_all(script.as_bytes()))
                .map_err(|error| Error::Import(format!("{SCRIPT_FILE}: {error}")))?;
            say(&format!("{SCRIPT_FILE} has these statements with the password; delete it afterwards"));
        }
        if self.server.variable("basedir").contains("rdsdbbin") {
            say("on RDS and Aurora, set variables in the parameter group, and pass the other values to the \
                 mysql.rds_* procedures for replication");
        }
        if !self.waits {
            return Err(Error::Import("run the statements above, and then this command again".to_owned()));
        }
        say("waiting for that");
        let mut reported = String::new();
        loop {
            match self.is(goal).await {
                Ok(true) => return Ok(()),
                Err(error) if error.to_string() != reported => {
                    reported = error.to_string();
                    say(&format!("still waiting: {reported}"));
                }
                _ => tokio::time::sleep(MANUAL_INTERVAL).await,
            }
        }
    }

    /// Stops writes and events. Commits that are under way end before it returns.
    pub async fn fence(&self) -> Result<()> {
        let mut statements = Vec::new();
        if !self.is_rutile() && self.server.variable("event_scheduler") == "ON" {
            statements.push(self.set("event_scheduler = OFF"));
        }
        statements.push(self.set(&format!("{} = ON", self.fence_variable())));
        self.run(&statements, None, Goal::Fenced).await
    }

    /// Fails if an XA transaction is prepared, because MySQL and MariaDB would commit it in spite of the
    /// fence.
    pub async fn check_no_xa(&self) -> Result<()> {
        let mut conn = self.server.connect().await?;
        match conn.query::<Row, _>("XA RECOVER").await {
            Ok(rows) if rows.is_empty() => Ok(()),
            Ok(_) => Err(Error::Import(format!(
                "{} has prepared XA transactions; end those that XA RECOVER lists",
                self.name
            ))),
            Err(error) if DENIED_ERRORS.contains(&error_code(&error)) => {
                say(&format!("warning: make sure that XA RECOVER lists nothing on {}", self.name));
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Tells the server how to reach `leader`, without applying anything. MySQL and MariaDB ask it for a file
    /// that it does not have. Its refusal proves the route, the login, the privilege and the GTID mode.
    pub async fn prepare(&self, leader: &ReplicaSettings, password: &str) -> Result<()> {
        if self.is_rutile() {
            let statements = configuration(leader, Some(password), None);
            return self.run(&statements, Some(password), Goal::Prepared(leader)).await;
        }
        let native = self.native();
        let (host, port) = leader.addresses().pop().unwrap_or_default();
        let mut options = vec![
            ("SOURCE_HOST", literal(&host)),
            ("SOURCE_PORT", port.to_string()),
            ("SOURCE_USER", literal(&leader.user)),
            ("SOURCE_PASSWORD", literal(password)),
            ("SOURCE_SSL", u8::from(leader.uses_tls).to_string()),
            ("SOURCE_SSL_VERIFY_SERVER_CERT", "0".to_owned()),
            ("SOURCE_CONNECT_RETRY", "2".to_owned()),
        ];
        options.extend(parked());
        if self.server.flavor == Flavor::Mariadb {
            options.push(("MASTER_USE_GTID", "no".to_owned()));
        } else {
            options.push(("SOURCE_AUTO_POSITION", "0".to_owned()));
            options.push(("SOURCE_RETRY_COUNT", "1000000".to_owned()));
            options.extend(self.persists().then(|| ("GET_SOURCE_PUBLIC_KEY", "1".to_owned())));
        }
        let mut statements = Vec::new();
        if self.server.variable("gtid_mode") == "OFF" {
            statements.push(self.set("gtid_mode = OFF_PERMISSIVE"));
        }
        if !self.is(Goal::Detached).await? {
            statements.push(native.spell("STOP REPLICA"));
        }
        statements.push(native.change(&options));
        statements.extend(self.filter(&leader.databases));
        statements.push(native.spell("START REPLICA IO_THREAD"));
        self.run(&statements, Some(password), Goal::Prepared(leader)).await
    }

    /// Makes a server that has been [prepared](Side::prepare) for `leader` connect to it now, without
    /// applying anything. `identity` is that of the leader.
    pub async fn try_leader(&self, leader: &ReplicaSettings, identity: &str) -> Result<()> {
        let statement = if self.is_rutile() {
            format!("ADMIN CHECK REPLICA SOURCE {}", literal(identity))
        } else {
            self.native().spell("START REPLICA IO_THREAD")
        };
        match self.server.connect().await?.query_drop(statement).await {
            Ok(()) => self.wait_for(Goal::Prepared(leader)).await,
            // The statements that an administrator has run have made the connection.
            Err(error) if !self.is_rutile() && DENIED_ERRORS.contains(&error_code(&error)) => Ok(()),
            Err(error) if error_code(&error) == SYNTAX_ERROR => {
                say(&format!("warning: the release of {} cannot test its connection beforehand", self.name));
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the statement that limits MySQL's or MariaDB's replication to `databases`, if only some are
    /// migrated.
    fn filter(&self, databases: &[String]) -> Option<String> {
        let pattern = |name: &String| format!("{}.%", name.replace('_', "\\_").replace('%', "\\%"));
        let patterns: Vec<String> = databases.iter().map(pattern).collect();
        let literals: Vec<String> = patterns.iter().map(|pattern| literal(pattern)).collect();
        (self.scope.is_filtered() && !self.is_rutile()).then(|| match self.server.flavor {
            Flavor::Mariadb => {
                format!("SET GLOBAL replicate_wild_do_table = {}", literal(&patterns.join(",")))
            }
            _ => format!("CHANGE REPLICATION FILTER REPLICATE_WILD_DO_TABLE = ({})", literals.join(", ")),
        })
    }

    /// Makes a prepared server follow from `position`. Its leader must have been closed since then.
    pub async fn follow(&self, position: &BinlogPosition) -> Result<()> {
        let native = self.native();
        let change = if self.is_rutile() {
            native.change(&[("SOURCE_GTID_SET", literal(&position.to_string()))])
        } else {
            native.change(&NativeReplica::options_at(position))
        };
        let mut statements = vec![change, native.spell("START REPLICA")];
        if self.is(Goal::Following).await.unwrap_or(false) {
            return Ok(());
        }
        if !self.is_rutile() || self.is(Goal::Started).await? {
            statements.insert(0, native.spell("STOP REPLICA"));
        }
        self.run(&statements, None, Goal::Following).await
    }

    /// Lets replication go on where it is.
    pub async fn resume(&self) -> Result<()> {
        self.run(&[self.native().spell("START REPLICA")], None, Goal::Started).await
    }

    /// Stops replication, but keeps its account.
    pub async fn stop(&self) -> Result<()> {
        let mut statements = vec![self.native().spell("STOP REPLICA")];
        if !self.is_rutile() {
            statements.push(self.native().change(&parked()));
        }
        self.run(&statements, None, Goal::Stopped).await
    }

    async fn removal(&self) -> Result<Vec<String>> {
        // Without the privilege to see it, no cutover can have set it up.
        match self.is(Goal::Detached).await {
            Ok(true) | Err(Error::Import(_)) => return Ok(Vec::new()),
            other => other?,
        };
        let mut statements = vec![self.native().spell("STOP REPLICA")];
        statements.extend(self.filter(&[]));
        statements.push(self.native().spell("RESET REPLICA ALL"));
        Ok(statements)
    }

    /// Deletes the replication that a cutover has set up, if any.
    pub async fn detach(&self) -> Result<()> {
        let statements = self.removal().await?;
        if !statements.is_empty() {
            self.run(&statements, None, Goal::Detached).await?;
        }
        Ok(())
    }

    /// Raises the counters of a closed server, which stays closed. The job of a Rutile cluster must be
    /// stopped. Returns `false` if an open transaction prevents it.
    pub async fn raise_counters(&self, wanted: &[Counter]) -> Result<bool> {
        let low = self.low_counters(wanted).await?;
        if low.is_empty() {
            return Ok(true);
        }
        // In the source's binary log, these statements would count as writes after its fence.
        let access = if self.is_rutile() { "ADMIN ALLOW REPLICA WRITES" } else { "SET sql_log_bin = 0" };
        let mut statements = vec![access.to_owned(), COUNTER_LOCK_SETUP.to_owned()];
        if self.server.flavor == Flavor::Mysql || self.server.variable("super_read_only") == "ON" {
            statements.push(self.set("super_read_only = OFF"));
        }
        if self.is_rutile() {
            let mut conn = self.server.connect().await?;
            let mut is_allowed = true;
            for statement in &statements {
                is_allowed = is_allowed && conn.query_drop(statement.as_str()).await.is_ok();
            }
            if is_allowed {
                for counter in &low {
                    counter.try_raise(&mut conn).await?;
                }
            }
        }
        statements.extend(self.raises(wanted).await?);
        let outcome = self.run(&statements, None, Goal::Counters(wanted)).await;
        if self.server.flavor == Flavor::Mysql {
            self.fence().await?;
        }
        match outcome {
            Err(error) if error.to_string().contains(LOCK_WAIT_TIMEOUT) => {
                say(&error.to_string());
                Ok(false)
            }
            outcome => outcome.map(|()| true),
        }
    }

    /// Ends replication, and allows writes and events. MySQL and MariaDB first run `events`, which their
    /// fence would have prevented, and get the `counters` that a restart has lowered.
    pub async fn open(&self, counters: &[Counter], events: &[String], has_scheduler: bool) -> Result<()> {
        let mut statements = self.removal().await?;
        let has_scheduler =
            has_scheduler && !self.is_rutile() && self.server.variable("event_scheduler") != "DISABLED";
        // A server that still has its replication has not been opened, even if a restart has lifted its
        // fence.
        if !self.is_rutile() && (!statements.is_empty() || self.is_closed().await?) {
            if self.server.flavor == Flavor::Mysql {
                statements.push(self.set("super_read_only = OFF"));
            }
            statements.extend(self.raises(counters).await?);
            statements.extend_from_slice(events);
        }
        statements.push(self.set("read_only = OFF"));
        statements.extend(has_scheduler.then(|| self.set("event_scheduler = ON")));
        self.run(&statements, None, Goal::Open { has_scheduler }).await
    }
}

fn parked() -> Vec<(&'static str, String)> {
    NativeReplica::options_at(&BinlogPosition::File(PARKED_FILE.to_owned(), 4))
}

fn masked(text: &str, password: Option<&str>) -> String {
    match password.filter(|password| !password.is_empty()) {
        Some(password) => text.replace(&format!("PASSWORD = {}", literal(password)), "PASSWORD = <hidden>"),
        None => text.to_owned(),
    }
}

fn job_is(job: Option<&ReplicaStatus>, goal: Goal<'_>) -> Result<bool> {
    let Some(job) = job else {
        return match goal {
            Goal::Applied(_) => Err(no_job()),
            _ => Ok(matches!(goal, Goal::Detached | Goal::Stopped)),
        };
    };
    match goal {
        Goal::Prepared(leader) => Ok(job.state == ReplicaState::New
            && job.settings.user == leader.user
            && job.settings.addresses() == leader.addresses()),
        Goal::Started => Ok(job.is_running()),
        Goal::Following if job.error().is_some() => Err(not_running(job)),
        Goal::Following => Ok(job.is_running() && job.report.source.is_some()),
        Goal::Applied(position) => has_reached(job, position),
        Goal::Stopped => Ok(!job.is_running()),
        _ => Ok(false),
    }
}

fn channel_is(channel: Option<&Channel>, goal: Goal<'_>) -> Result<bool> {
    let Some(channel) = channel else { return Ok(matches!(goal, Goal::Detached | Goal::Stopped)) };
    let is_parked = channel.get("Source_Log_File") == PARKED_FILE;
    let address =
        (channel.get("Source_Host").to_owned(), channel.get("Source_Port").parse().unwrap_or(0_u16));
    match (goal, channel.error()) {
        (Goal::Prepared(leader), _) if !is_parked || !leader.addresses().contains(&address) => Ok(false),
        (Goal::Prepared(_), _) if channel.lacks_log() => Ok(true),
        (Goal::Following, _) if is_parked => Ok(false),
        (Goal::Prepared(_) | Goal::Following, Some(error)) => Err(Error::Import(format!(
            "the source cannot follow the cluster at {}:{}: {error}. Correct that, give another address with \
             --advertise, or add --no-way-back",
            address.0, address.1
        ))),
        (Goal::Following, None) => Ok(channel.is_running()),
        (Goal::Started, Some(error)) if !channel.is_applying() => {
            Err(Error::Import(format!("the source's replication does not run: {error}")))
        }
        (Goal::Started, _) => Ok(channel.is_running()),
        (Goal::Stopped, _) => Ok(is_parked),
        _ => Ok(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_masked() {
        let statements = configuration(&ReplicaSettings::default(), Some("it's"), None).join(";");
        let shown = masked(&statements, Some("it's"));
        assert!(shown.ends_with("SOURCE_PASSWORD = <hidden>"), "{shown}");
    }
}
