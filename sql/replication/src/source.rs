//! The server that is followed: finding it among its addresses, its settings, and its binary log.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use mysql_async::prelude::Queryable;
use mysql_async::{BinlogStream, BinlogStreamRequest, Conn, GnoInterval, OptsBuilder, Row, Sid, SslOpts};
use rutile_schema::model::replica::{BinlogPosition, ReplicaSettings, is_system_database};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::remote::{RemoteServer, client_error, error_code};

use super::grants::has_any;

/// Session settings for all connections. They make values mean the same on both sides, and let the copy store
/// anything that the source holds.
pub const SESSION_SETUP: &str = "SET NAMES utf8mb4, time_zone = '+00:00', \
    sql_mode = 'NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES', foreign_key_checks = 0, autocommit = 1, \
    sql_select_limit = 18446744073709551615, wait_timeout = 28800";
/// The largest value of `max_allowed_packet`.
pub const PACKET_BYTES_MAX: usize = 1 << 30;

/// The last version of MySQL whose comments MariaDB runs. The translation handles the comments with MariaDB's
/// own versions.
const MARIADB_COMMENT_VERSION_MAX: u32 = 50_699;

/// Further session settings, where the source has them.
const SESSION_VARIABLES: [(&str, &str); 6] = [
    ("max_execution_time", "0"),
    ("max_statement_time", "0"),
    ("information_schema_stats_expiry", "0"),
    ("print_identified_with_as_hex", "ON"),
    ("show_gipk_in_create_table_and_information_schema", "ON"),
    ("sql_quote_show_create", "ON"),
];
/// Required values of the source's variables, where it has them.
pub const REQUIRED_VARIABLES: [(&str, &str); 7] = [
    ("rutile_binlog", "ON"),
    ("log_bin", "ON"),
    ("binlog_format", "ROW"),
    ("binlog_row_image", "FULL"),
    ("binlog_row_value_options", ""),
    ("log_bin_compress", "OFF"),
    ("binlog_alter_two_phase", "OFF"),
];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of times that the addresses are tried before their refusal is final. A successor may still be
/// catching up.
const SEARCHES_MAX: usize = 3;
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// The errors for a missing privilege.
const ACCESS_ERRORS: [u16; 4] = [1044, 1045, 1142, 1227];
/// The errors for an object that has just been dropped or changed.
const CHANGED_OBJECT_ERRORS: [u16; 8] = [1049, 1054, 1146, 1305, 1347, 1360, 1412, 1539];

/// The kind of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flavor {
    Mysql,
    Mariadb,
    Rutile,
}

/// The requirements that a source server must meet to continue a job.
#[derive(Debug, Clone, Default)]
pub struct Continuation {
    /// The position of the copy.
    pub position: Option<BinlogPosition>,
    /// The [`Source::identity`] of the server to which a file position belongs, if that is known.
    pub server: String,
    /// The `server_uuid` of the copy.
    pub own_uuid: String,
}

/// One server, with its global variables as of the first connection.
#[derive(Clone)]
pub struct Source {
    pub server: RemoteServer,
    pub flavor: Flavor,
    pub version: (u16, u16, u16),
    pub variables: HashMap<String, String>,
    /// Whether [`Source::position`] returns GTIDs.
    pub uses_gtids: bool,
}

impl Source {
    /// Connects to one address, whether or not that server can be followed.
    pub async fn open(settings: &ReplicaSettings, password: &str, host: &str, port: u16) -> Result<Source> {
        let options = OptsBuilder::default()
            .ip_or_hostname(host)
            .tcp_port(port)
            .user(Some(settings.user.as_str()))
            .pass(Some(password))
            .max_allowed_packet(Some(PACKET_BYTES_MAX))
            .ssl_opts(tls_options(settings));
        let server = RemoteServer(options.into());
        let read = async {
            let mut conn = server.connect("").await?;
            let rows: Vec<Row> = conn.query("SHOW GLOBAL VARIABLES").await?;
            Ok::<_, Error>((conn.server_version(), rows))
        };
        let (version, rows) = in_time(&server, read).await?;
        let variables: HashMap<String, String> =
            rows.iter().map(|row| (text(row, 0), text(row, 1))).collect();
        let flavor = if variables.contains_key("rutile_binlog") {
            Flavor::Rutile
        } else if variables.contains_key("gtid_binlog_pos") {
            Flavor::Mariadb
        } else {
            Flavor::Mysql
        };
        let uses_gtids =
            flavor == Flavor::Mariadb || variables.get("gtid_mode").is_some_and(|mode| mode == "ON");
        Ok(Source { server, flavor, version, variables, uses_gtids })
    }

    /// Returns a server that can continue a job, preferably a writable one. Its positions are of the job's
    /// kind.
    pub async fn find(settings: &ReplicaSettings, password: &str, job: &Continuation) -> Result<Source> {
        let addresses = settings.addresses();
        let mut reasons = Vec::new();
        for search in 0..SEARCHES_MAX {
            if search > 0 {
                tokio::time::sleep(SEARCH_INTERVAL).await;
            }
            let mut candidates = Vec::new();
            for (host, port) in &addresses {
                candidates.push(Source::admit(settings, password, host, *port, job));
            }
            let mut found = Vec::new();
            let mut may_return = false;
            reasons.clear();
            for outcome in join_all(candidates).await {
                match outcome {
                    Ok(source) => found.push(source),
                    Err(error) => {
                        may_return |= matches!(error, Error::Connection(_));
                        reasons.push(error.to_string());
                    }
                }
            }
            if let Some(source) = found.into_iter().min_by_key(|source| !source.was_writable()) {
                return Ok(source);
            }
            if may_return {
                return Err(Error::Connection(reasons.join("; ")));
            }
        }
        Err(Error::Import(reasons.join("; ")))
    }

    async fn admit(
        settings: &ReplicaSettings,
        password: &str,
        host: &str,
        port: u16,
        job: &Continuation,
    ) -> Result<Source> {
        let mut source = Source::open(settings, password, host, port).await?;
        let mut conn = source.connect().await?;
        source.check(&mut conn, &settings.databases).await?;
        if source.identity() == job.own_uuid {
            return Err(source.refusal("it is this cluster"));
        }
        if let Some(BinlogPosition::File(..)) = &job.position {
            source.uses_gtids = false;
            if !job.server.is_empty() && job.server != source.identity() {
                return Err(source.refusal(
                    "the copy has a file position of another server; give the matching --position of this one",
                ));
            }
        }
        match (&job.position, source.position(&mut conn).await?) {
            (Some(applied), end) if !end.contains(applied) => {
                let reason =
                    format!("it lacks transactions of the copy, which is at {applied}; it is at {end}");
                return Err(source.refusal(&reason));
            }
            // The client library cannot ask for the log after a tagged GTID.
            (None, BinlogPosition::Mysql(set)) if set.iter().any(|(_, tag, _)| !tag.is_empty()) => {
                source.uses_gtids = false;
            }
            _ => {}
        }
        Ok(source)
    }

    fn refusal(&self, reason: &str) -> Error {
        Error::Import(format!("{} cannot be followed: {reason}", self.server.address()))
    }

    /// Checks that the server's binary log has all changes to `databases`, or to all, in a form that can be
    /// applied.
    pub async fn check(&self, conn: &mut Conn, databases: &[String]) -> Result<()> {
        for (name, required) in REQUIRED_VARIABLES {
            if self.variables.get(name).is_some_and(|actual| actual != required) {
                return Err(self.refusal(&format!("set {name} = '{required}' on it")));
            }
        }
        let status = self.log_status(conn).await?;
        if omits_database(&text(&status, 2), &text(&status, 3), databases) {
            return Err(self.refusal("its binlog-do-db or binlog-ignore-db omits a followed database"));
        }
        let relays =
            self.variable("log_replica_updates") == "ON" || self.variable("log_slave_updates") == "ON";
        if self.flavor == Flavor::Rutile || relays {
            return Ok(());
        }
        let is_old = self.flavor == Flavor::Mariadb || self.version < (8, 0, 22);
        let query = if is_old { "SHOW SLAVE STATUS" } else { "SHOW REPLICA STATUS" };
        // MariaDB requires a further privilege for it.
        let channels: Vec<Row> = conn.query(query).await.unwrap_or_default();
        // The column is Replica_SQL_Running.
        if channels.iter().any(|channel| text(channel, 11) == "Yes") {
            return Err(self.refusal("it is a replica without log_replica_updates"));
        }
        Ok(())
    }

    /// Returns a warning for each privilege without which the server hides objects instead of reporting an
    /// error.
    pub async fn privilege_warnings(&self, conn: &mut Conn) -> Result<Vec<String>> {
        let rows: Vec<Row> = conn.query("SHOW GRANTS").await?;
        let grants: Vec<String> = rows.iter().map(|row| text(row, 0)).collect();
        let mut warnings = Vec::new();
        for (privilege, level, objects) in [
            ("SELECT", " ON *.*", "tables and routines"),
            ("TRIGGER", "", "triggers"),
            ("EVENT", "", "events"),
        ] {
            if !has_any(&grants, &[privilege], !level.is_empty()) {
                warnings.push(format!(
                    "warning: the source's account lacks {privilege}{level}, so {objects} that it cannot see are not copied"
                ));
            }
        }
        Ok(warnings)
    }

    /// Returns a global variable, or the empty text if the server has none of that name.
    pub fn variable(&self, name: &str) -> &str {
        self.variables.get(name).map_or("", String::as_str)
    }

    fn identity_variable(&self) -> &'static str {
        if self.flavor == Flavor::Mariadb { "server_id" } else { "server_uuid" }
    }

    /// Returns what tells this server from its replicas, at whatever address.
    pub fn identity(&self) -> &str {
        self.variable(self.identity_variable())
    }

    /// Returns whether `read_only` was off at the first connection.
    pub fn was_writable(&self) -> bool {
        self.variable("read_only") == "OFF"
    }

    /// Returns `lower_case_table_names`.
    pub fn name_case(&self) -> u64 {
        self.variable("lower_case_table_names").parse().unwrap_or_default()
    }

    /// Returns whether the binary log has the effects of foreign key actions. Otherwise the copy must repeat
    /// them.
    pub fn logs_cascades(&self) -> bool {
        self.variable("innodb_native_foreign_keys") == "OFF"
    }

    /// Opens a connection with [`SESSION_SETUP`]. Fails if another server has taken over the address.
    pub async fn connect(&self) -> Result<Conn> {
        let mut setup = SESSION_SETUP.to_owned();
        for (name, value) in SESSION_VARIABLES {
            if self.variables.get(name).is_some_and(|actual| actual != value) {
                setup += &format!(", {name} = {value}");
            }
        }
        let open = async {
            let mut conn = self.server.connect("").await?;
            conn.query_drop(setup).await?;
            let identity: Option<String> =
                conn.query_first(format!("SELECT @@global.{}", self.identity_variable())).await?;
            Ok::<_, Error>((conn, identity))
        };
        let (conn, identity) = in_time(&self.server, open).await?;
        if identity.as_deref() != Some(self.identity()) {
            return Err(Error::Connection(format!("{} is another server now", self.server.address())));
        }
        Ok(conn)
    }

    /// Returns the version with which the source's text is parsed; see
    /// [`rutile_parser::ParseOptions::source_version`].
    pub fn parser_version(&self) -> u32 {
        let (major, minor, patch) = self.version;
        match self.flavor {
            Flavor::Rutile => 0,
            Flavor::Mariadb => MARIADB_COMMENT_VERSION_MAX,
            Flavor::Mysql => u32::from(major) * 10_000 + u32::from(minor) * 100 + u32::from(patch),
        }
    }

    /// Returns the statement that gives a session of the copy the source's rules for new definitions.
    pub async fn definition_setup(&self, conn: &mut Conn) -> Result<String> {
        let collation: Option<String> =
            conn.query_first("SELECT COLLATION(CONVERT('' USING utf8mb4))").await?;
        // SHOW CREATE spells out the defaults of TIMESTAMP columns.
        let mut setup = format!("{}, explicit_defaults_for_timestamp = ON", rutile_mariadb::SESSION_SETUP);
        if self.flavor != Flavor::Rutile {
            setup += &format!(", rutile_source_version = {}", self.parser_version());
        }
        if collation.as_deref() == Some("utf8mb4_general_ci") {
            setup += ", default_collation_for_utf8mb4 = 'utf8mb4_general_ci'";
        }
        Ok(setup)
    }

    async fn log_status(&self, conn: &mut Conn) -> Result<Row> {
        let is_old = self.flavor == Flavor::Mariadb || self.version < (8, 2, 0);
        let query = if is_old { "SHOW MASTER STATUS" } else { "SHOW BINARY LOG STATUS" };
        let row: Option<Row> =
            conn.query_first(query).await.map_err(|error| needs("REPLICATION CLIENT", &error))?;
        row.ok_or_else(|| Error::Connection("the source reports no position in its binary log".to_owned()))
    }

    /// Returns the end of the binary log. Inside a transaction, Rutile returns the position of its snapshot.
    pub async fn position(&self, conn: &mut Conn) -> Result<BinlogPosition> {
        let position = if self.flavor == Flavor::Mariadb && self.uses_gtids {
            let list: Option<String> = conn.query_first("SELECT @@gtid_binlog_pos").await?;
            list.as_deref().and_then(BinlogPosition::parse_mariadb)
        } else {
            let status = self.log_status(conn).await?;
            if self.uses_gtids {
                BinlogPosition::parse(&text(&status, 4))
            } else {
                text(&status, 1).parse().ok().map(|offset| BinlogPosition::File(text(&status, 0), offset))
            }
        };
        position.ok_or_else(|| Error::Import("the source reports an invalid position".to_owned()))
    }

    /// Opens the binary log after `from`, with a heartbeat every second.
    pub async fn binlog(&self, from: &BinlogPosition) -> Result<BinlogStream> {
        let mut conn = self.connect().await?;
        let setup = "SET @master_heartbeat_period = 1000000000, @source_heartbeat_period = 1000000000, \
                     @mariadb_slave_capability = 4";
        conn.query_drop(setup).await?;
        let request = BinlogStreamRequest::new(uuid::Uuid::new_v4().as_fields().0 | (1 << 30)).with_pos(4);
        let request = match from {
            BinlogPosition::File(file, offset) => request.with_filename(file.as_bytes()).with_pos(*offset),
            BinlogPosition::Mysql(set) => {
                let mut servers = Vec::new();
                for (uuid, _, intervals) in set.iter().filter(|(_, tag, _)| tag.is_empty()) {
                    let intervals = intervals.iter().map(|(first, last)| GnoInterval::new(*first, last + 1));
                    servers.push(Sid::new(uuid).with_intervals(intervals.collect()));
                }
                request.with_gtid().with_gtid_set(servers)
            }
            BinlogPosition::Mariadb(domains) => {
                let used = domains.clone().into_iter().filter(|(_, (_, number))| *number > 0).collect();
                let state = BinlogPosition::Mariadb(used);
                conn.query_drop(format!("SET @slave_connect_state = '{state}'")).await?;
                request
            }
        };
        conn.get_binlog_stream(request).await.map_err(|error| needs("REPLICATION SLAVE", &error))
    }
}

fn tls_options(settings: &ReplicaSettings) -> Option<SslOpts> {
    let options = SslOpts::default().with_danger_skip_domain_validation(!settings.verifies_host);
    let authority = &settings.tls_ca;
    let options = if authority.is_empty() {
        options.with_danger_accept_invalid_certs(!settings.verifies_host)
    } else if authority.contains("-----BEGIN") {
        options.with_root_certs(vec![authority.clone().into_bytes().into()]).with_disable_built_in_roots(true)
    } else {
        options.with_root_certs(vec![PathBuf::from(authority).into()]).with_disable_built_in_roots(true)
    };
    settings.uses_tls.then_some(options)
}

async fn in_time<T>(server: &RemoteServer, work: impl Future<Output = Result<T>>) -> Result<T> {
    let result = tokio::time::timeout(CONNECT_TIMEOUT, work).await;
    result.unwrap_or_else(|_| Err(Error::Connection(format!("{} does not answer", server.address()))))
}

/// Returns whether the filters of a binary log, as lists with commas, omit any of `databases`. Empty means
/// all.
fn omits_database(logged: &str, ignored: &str, databases: &[String]) -> bool {
    let lists = |list: &str, name: &str| list.split(',').any(|other| other == name);
    if databases.is_empty() {
        return !logged.is_empty()
            || ignored.split(',').any(|name| !name.is_empty() && !is_system_database(name));
    }
    databases.iter().any(|name| if logged.is_empty() { lists(ignored, name) } else { !lists(logged, name) })
}

/// Returns a column of a row as text. NULL and a missing column are empty.
pub fn text(row: &Row, index: usize) -> String {
    String::from_utf8_lossy(&row.get::<Option<Vec<u8>>, _>(index).flatten().unwrap_or_default()).into_owned()
}

/// Converts an error, and names the privilege if a missing privilege has caused the error.
pub fn needs(privilege: &str, error: &mysql_async::Error) -> Error {
    let converted = client_error(error);
    if ACCESS_ERRORS.contains(&error_code(error)) {
        return Error::Import(format!("the source's account needs the {privilege} privilege: {converted}"));
    }
    converted
}

/// Returns whether an error says that an object has just been dropped or changed.
pub fn is_changed_object(error: &mysql_async::Error) -> bool {
    CHANGED_OBJECT_ERRORS.contains(&error_code(error))
}

/// Converts the error of reading an object. If that has just changed, another try may succeed.
pub fn read_error(error: mysql_async::Error) -> Error {
    let converted = client_error(&error);
    if is_changed_object(&error) {
        return Error::Connection(format!("a definition has changed on the source: {converted}"));
    }
    converted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_filters_must_pass_the_followed_databases() {
        let shop = ["shop".to_owned()];
        assert!(!omits_database("", "", &[]) && !omits_database("", "mysql", &[]));
        assert!(omits_database("shop", "", &[]) && omits_database("", "blog", &[]));
        assert!(!omits_database("blog,shop", "", &shop) && !omits_database("", "blog", &shop));
        assert!(omits_database("blog", "", &shop) && omits_database("", "shop", &shop));
    }
}
