//! `rutile backup`, `rutile restore` and `rutile export`: run the statement of the same name and show its
//! progress.

use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};
use rutile_base::signals::StopSignals;
use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::output::counted;
use rutile_transfer::remote::{RemoteServer, literal, read_secret};
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::{BackupArgs, BackupCommand, ExportArgs, ExportFormat, RestoreArgs, TransferArgs};
use crate::config::PlaygroundConfig;
use crate::error::{Error, Result};
use crate::playground::Playground;

/// Makes times mean UTC, and string literals mean what [`literal`] writes.
const SESSION_SETTINGS: &str = "SET time_zone = '+00:00', sql_mode = ''";
/// Time limit for stopping the statement of an interrupted export.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `rutile backup`.
///
/// # Errors
///
/// Fails if the server is unreachable, the statement fails or verification finds a mismatch.
pub async fn back_up(args: &BackupArgs) -> Result<()> {
    match &args.command {
        Some(BackupCommand::Verify { place, transfer }) => return verify(place, transfer).await,
        Some(BackupCommand::List { place, encryption_password_file, server }) => {
            return list(&RemoteServer::from_args(server)?, place, encryption_password_file.as_deref()).await;
        }
        Some(BackupCommand::Stop { place, server }) => {
            let mut conn = RemoteServer::from_args(server)?.connect("").await?;
            conn.query_drop(format!("BACKUP STOP {}", literal(place))).await?;
            say!(
                "{}",
                if conn.affected_rows() > 0 {
                    "The continuous or scheduled backup was stopped."
                } else {
                    "No continuous or scheduled backup was running to this destination. Any row versions kept for it were released."
                }
            );
            return Ok(());
        }
        None => {}
    }
    let kind = if args.continuous {
        "CONTINUOUS"
    } else if args.incremental {
        "INCREMENTAL"
    } else {
        ""
    };
    let keep = args.keep_versions.map(|hours| format!("KEEP_VERSIONS = {hours} HOUR")).unwrap_or_default();
    let periods = [("EVERY", args.every), ("FULL EVERY", args.full_every), ("RETENTION =", args.retention)];
    let periods = periods
        .map(|(name, period)| period.map(|seconds| format!("{name} {seconds} SECOND")).unwrap_or_default());
    let periods = periods.join(" ");
    let destination = literal(args.place.as_deref().unwrap_or_default());
    let statement = format!(
        "BACKUP {} TO {destination} {kind} {periods} {keep} {}",
        scope(&args.transfer),
        options(&args.transfer)?
    );
    run(&RemoteServer::from_args(&args.server)?, &statement, "Backed up").await?;
    if args.continuous || args.every.is_some() {
        let activity = if args.continuous { "logs every change" } else { "repeats the backup" };
        // Scripts read the summary from standard output.
        eprintln!(
            "The backup continues in the cluster, which {activity} until you run `rutile backup stop` with \
             the same URL. The statement SHOW BACKUPS shows its state."
        );
    }
    Ok(())
}

/// Runs `rutile backup list`.
async fn list(server: &RemoteServer, url: &str, password_file: Option<&Path>) -> Result<()> {
    type Item = (String, Option<String>, Option<String>, Option<String>, Option<u64>, Option<String>);
    let mut conn = server.connect("").await?;
    conn.query_drop(SESSION_SETTINGS).await?;
    let password = password_clause(password_file)?.unwrap_or_default();
    let items: Vec<Item> = conn.query(format!("BACKUP LIST {} {password}", literal(url))).await?;
    let can_restore = items.iter().any(|(_, _, from, ..)| from.is_some());
    for (kind, name, from, until, bytes, details) in items {
        let period = from.zip(until).map(|(from, until)| {
            if from == until { format!("{from} UTC") } else { format!("{from} to {until} UTC") }
        });
        let size = bytes.map(|bytes| format!("{:.1} MB", bytes as f64 / 1e6));
        // Not every time between the first and the last of a location can be restored.
        let parts = [name, period.filter(|_| kind != "location"), size, details];
        say!("{kind:12} {}", parts.into_iter().flatten().collect::<Vec<_>>().join("  "));
    }
    report_warnings(&mut conn).await?;
    if can_restore {
        say!("`rutile restore --as-of TIME` restores the time of a backup, or any time within a log.");
    } else {
        say!("No time can be restored from this location.");
    }
    Ok(())
}

/// Runs `rutile restore`.
///
/// # Errors
///
/// Fails if the server is unreachable or the statement fails.
pub async fn restore(args: &RestoreArgs) -> Result<()> {
    let renamed =
        args.renamed.as_ref().map(|name| format!("AS {}", quote_qualified(name))).unwrap_or_default();
    let as_of = as_of_clause(args.as_of.as_deref());
    let ignore = if args.ignore_lower_case_table_names { "IGNORE_LOWER_CASE_TABLE_NAMES" } else { "" };
    let events = if args.keep_events_enabled { "KEEP_EVENTS_ENABLED" } else { "" };
    let statement = format!(
        "RESTORE {} {renamed} FROM {} {as_of} {ignore} {events} {}",
        scope(&args.transfer),
        literal(&args.place),
        options(&args.transfer)?
    );
    let settings = run(&RemoteServer::from_args(&args.server)?, &statement, "Restored").await?.settings;
    match settings {
        OtherSettings::Unknown(message) => eprintln!("warning: {message}"),
        OtherSettings::Statements(statements) if statements.is_empty() => {}
        OtherSettings::Statements(statements) => {
            say!(
                "The backup's cluster had other global settings, which are not restored. To adopt them, run:"
            );
            for statement in statements {
                say!("{statement};");
            }
        }
    }
    Ok(())
}

/// Runs `rutile export`.
///
/// # Errors
///
/// Fails if the server is unreachable or the statement fails, or on SIGINT or SIGTERM.
pub async fn export(args: &ExportArgs) -> Result<()> {
    let transfer = TransferArgs {
        database: args.database.clone(),
        table: args.table.clone(),
        rate_limit: args.rate_limit,
        jobs: args.jobs,
        encryption_password_file: None,
    };
    let format = match args.format {
        ExportFormat::Parquet => "PARQUET",
    };
    let dates = if args.dates_as_text { "DATES_AS_TEXT" } else { "" };
    let statement = format!(
        "EXPORT {} TO {} FORMAT = {format} {dates} {} {}",
        scope(&transfer),
        literal(&args.place),
        options(&transfer)?,
        as_of_clause(args.as_of.as_deref())
    );
    let server = RemoteServer::from_args(&args.server)?;
    let conn = server.connect("").await?;
    let id = conn.id();
    // Unlike `StopSignals`, this lets the export go on if the terminal closes.
    let mut terminate = signal(SignalKind::terminate()).map_err(|error| Error::System(error.to_string()))?;
    tokio::select! {
        result = run_on(conn, &server, &statement, "Exported") => return result.map(drop),
        Ok(()) = tokio::signal::ctrl_c() => {}
        Some(()) = terminate.recv() => {}
    }
    // A statement goes on when its client disconnects.
    let outcome = match tokio::time::timeout(KILL_TIMEOUT, kill_query(&server, id)).await {
        Ok(Ok(())) => "delete the files of the incomplete export",
        _ => "the export may still be running, see SHOW EXPORTS",
    };
    Err(Error::Ctl(format!("interrupted; {outcome}")))
}

async fn kill_query(server: &RemoteServer, id: u32) -> Result<()> {
    let mut conn = server.connect("").await?;
    conn.query_drop(format!("KILL QUERY {id}")).await?;
    Ok(())
}

/// Returns the clause for `--as-of`, whose time may end in " UTC", as those that the commands print do.
fn as_of_clause(time: Option<&str>) -> String {
    let time = time.map(|time| time.trim().trim_end_matches(" UTC"));
    time.map(|time| format!("AS OF TIMESTAMP {}", literal(time))).unwrap_or_default()
}

fn quote_qualified(name: &str) -> String {
    name.splitn(2, '.').map(quoted).collect::<Vec<_>>().join(".")
}

fn scope(args: &TransferArgs) -> String {
    let list = |names: &[String], quote: fn(&str) -> String| {
        names.iter().map(|name| quote(name)).collect::<Vec<_>>().join(", ")
    };
    match (&args.database[..], &args.table[..]) {
        ([], []) => "DATABASE *".to_owned(),
        (databases, []) => format!("DATABASE {}", list(databases, quoted)),
        (_, tables) => format!("TABLE {}", list(tables, quote_qualified)),
    }
}

fn options(args: &TransferArgs) -> Result<String> {
    let clauses = [
        args.rate_limit.map(|rate| format!("RATE_LIMIT = {rate} MB/SECOND")),
        args.jobs.map(|jobs| format!("CONCURRENCY = {jobs}")),
        password_clause(args.encryption_password_file.as_deref())?,
    ];
    Ok(clauses.into_iter().flatten().collect::<Vec<_>>().join(" "))
}

fn password_clause(file: Option<&Path>) -> Result<Option<String>> {
    let password = file.map(read_secret).transpose()?;
    Ok(password.map(|password| format!("ENCRYPTION_PASSWORD = {}", literal(&password))))
}

/// The global settings in which the cluster of a restored backup differed.
enum OtherSettings {
    /// The SET statements that adopt them.
    Statements(Vec<String>),
    /// The warning that the backup does not record them.
    Unknown(String),
}

/// The parts of a statement's result that [`run`] does not print.
struct Finished {
    has_checksum: bool,
    settings: OtherSettings,
}

/// Prints the warnings of the last statement, except for those about the settings, which it returns.
async fn report_warnings(conn: &mut Conn) -> Result<OtherSettings> {
    const SETTING_DIFFERS: u16 = 9145;
    const SETTINGS_UNKNOWN: u16 = 9146;
    let mut statements = Vec::new();
    let mut unknown = None;
    for (_, code, message) in conn.query::<(String, u16, String), _>("SHOW WARNINGS").await? {
        match (code, message.split_once(": ")) {
            (SETTING_DIFFERS, Some((_, statement))) => statements.push(statement.to_owned()),
            (SETTINGS_UNKNOWN, _) => unknown = Some(message),
            _ => eprintln!("warning: {message}"),
        }
    }
    Ok(unknown.map_or(OtherSettings::Statements(statements), OtherSettings::Unknown))
}

/// Runs the statement, showing its progress, and prints a summary.
async fn run(server: &RemoteServer, statement: &str, verb: &str) -> Result<Finished> {
    run_on(server.connect("").await?, server, statement, verb).await
}

/// Like [`run`], on an open connection to `server`.
async fn run_on(mut conn: Conn, server: &RemoteServer, statement: &str, verb: &str) -> Result<Finished> {
    let mut watcher = server.connect("").await?;
    conn.query_drop(SESSION_SETTINGS).await?;
    let progress_query = format!("SELECT state FROM information_schema.processlist WHERE id = {}", conn.id());
    let (clear, end, interval_ms) =
        if std::io::stderr().is_terminal() { ("\r\x1b[K", "", 250) } else { ("", "\n", 10_000) };
    let show_progress = async {
        loop {
            tokio::time::sleep(Duration::from_millis(interval_ms)).await;
            if let Ok(Some(Some(state))) = watcher.query_first::<Option<String>, _>(&progress_query).await {
                eprint!("{clear}{state}{end}");
            }
        }
    };
    let result = tokio::select! {
        result = conn.query_first(statement) => result,
        never = show_progress => never,
    };
    eprint!("{clear}");
    let (location, as_of, tables, bytes, checksum, seconds): (
        String,
        String,
        u64,
        u64,
        Option<String>,
        String,
    ) = result?.unwrap_or_default();
    let settings = report_warnings(&mut conn).await?;
    let checksum_text =
        checksum.as_ref().map(|checksum| format!(", checksum {checksum}")).unwrap_or_default();
    say!(
        "{verb} {} as of {as_of} UTC: {location}, {:.1} MB in {seconds} s{checksum_text}",
        counted(tables as usize, "table"),
        bytes as f64 / 1e6
    );
    Ok(Finished { has_checksum: checksum.is_some(), settings })
}

/// Verifies a backup by restoring its latest point into a temporary playground. If that point comes from the
/// log and has no checksum, also restores the last snapshot that has one. RESTORE compares the checksums.
async fn verify(url: &str, args: &TransferArgs) -> Result<()> {
    let policy = rutile_backup::StoragePolicy { backup_dir: Some("/".into()), allowlist: None };
    let name_case = rutile_backup::name_case_of(url, &policy).await;
    let name_case = name_case.map_err(|error| Error::Ctl(error.to_string()))?;
    let mut signals = StopSignals::install()?;
    for until in ["", "WITHOUT LOG"] {
        let statement = format!(
            "RESTORE {} FROM {} {until} KEEP_EVENTS_ENABLED {}",
            scope(args),
            literal(url),
            options(args)?
        );
        let mut config = PlaygroundConfig::disposable();
        // The backup may be of an encrypted cluster, whose data must not reach this disk unencrypted.
        rutile_base::encryption::install(rutile_encryption::MasterKey::throwaway());
        config.kv.master_key = Some(rutile_encryption::MasterKey::throwaway());
        config.pd.master_key = config.kv.master_key.clone();
        // The backup brings its own accounts.
        config.sql.skip_grant_tables = true;
        config.sql.lower_case_table_names = name_case;
        let playground = Playground::start(config).await?;
        let server = RemoteServer(
            OptsBuilder::default()
                .ip_or_hostname("127.0.0.1")
                .tcp_port(playground.addresses().sql.port())
                .user(Some("root"))
                .into(),
        );
        let has_checksum = tokio::select! {
            checked = restore_and_check(&server, &statement) => checked,
            _ = signals.wait() => Err(Error::Ctl("interrupted".to_owned())),
        };
        playground.shutdown().await;
        if has_checksum? {
            break;
        }
    }
    say!("The backup is good: its checksums match the cluster's, and all indexes are consistent.");
    Ok(())
}

async fn restore_and_check(server: &RemoteServer, statement: &str) -> Result<bool> {
    // Restored events must not change the data that is being checked.
    server.connect("").await?.query_drop("SET GLOBAL event_scheduler = OFF").await?;
    let has_checksum = run(server, statement, "Restored").await?.has_checksum;
    let mut conn = server.connect("").await?;
    let tables_query = "SELECT table_schema, table_name FROM information_schema.tables \
                 WHERE table_type = 'BASE TABLE' AND table_schema NOT IN ('mysql', 'performance_schema', 'sys')";
    for (database, table) in conn.query::<(String, String), _>(tables_query).await? {
        conn.query_drop(format!("ADMIN CHECK TABLE {}.{}", quoted(&database), quoted(&table))).await?;
    }
    Ok(has_checksum)
}
