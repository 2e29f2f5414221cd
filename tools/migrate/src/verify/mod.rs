//! `rutile migrate verify`: compares the data of the source and the cluster, and names the rows that differ.

mod baseline;
mod changes;
mod report;
mod rows;
mod tables;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use clap::Args;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use parking_lot::Mutex;
use rutile_parser::ast::quote_name as quoted;
use rutile_replication::scope::Scope;
use rutile_replication::snapshot::{BEGIN_SNAPSHOT, REPEATABLE_READ, Snapshot};
use rutile_replication::source::{Flavor, Source, read_error, text};
use rutile_schema::model::replica::{BinlogPosition, ReplicaSettings};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::load::TableName;
use rutile_transfer::output::say;
use rutile_transfer::remote::ServerArgs;
use tokio::task::JoinSet;

pub use self::baseline::{Baseline, StoredBaseline};
pub use self::changes::TABLE_KEYS_MAX;
use self::changes::{Changes, read_log};
use self::report::Report;
use self::rows::{Difference, Values};
use self::tables::{Pair, Tables};
use super::args::SourceArgs;
use super::control::JobControl;
use super::paired::{Migration, PairedSnapshots};

const RANGE_ROWS: u64 = 100_000;
/// The number of times that a comparison begins, if it loses a connection or meets a schema change.
const TRIES_MAX: usize = 3;

/// Options of `rutile migrate verify`.
#[derive(Debug, Clone, Args)]
pub struct VerifyArgs {
    /// The server to compare with.
    #[command(flatten)]
    pub from: SourceArgs,
    /// The cluster.
    #[command(flatten)]
    pub to: ServerArgs,
    /// Number of connections to each side.
    #[arg(long, default_value_t = 4, value_name = "N")]
    pub jobs: usize,
}

/// The result of a comparison. It describes all followed data, even if only a part had to be read.
#[derive(Debug, Clone)]
pub struct Verification {
    /// The position of the source's snapshot.
    pub position: BinlogPosition,
    report: Report,
    /// The state from which the next comparison can continue.
    pub baseline: Baseline,
    /// The baseline without row keys. `None` if that would lose a difference, or the cluster's log is off.
    pub stored_baseline: Option<StoredBaseline>,
    /// Why [`compare_changed`] had to read all rows, if it had to.
    pub unknown_changes: Option<String>,
}

impl Verification {
    pub fn is_equal(&self) -> bool {
        self.report.is_equal()
    }

    /// Returns the tables whose differences cannot be looked up by key, and the conditions that select the
    /// differing rows of the others. Tables are named by [`Scope::key`].
    pub fn differences(&self) -> (Vec<TableName>, HashMap<TableName, Vec<String>>) {
        let recheck = &self.report.recheck;
        (recheck.whole.iter().cloned().collect(), recheck.conditions())
    }

    /// Returns whether a row differs although neither log has changed it since the previous comparison.
    pub fn has_lasting_differences(&self) -> bool {
        self.report.has_lasting_differences
    }

    /// Returns the number of the source's rows that were read.
    pub fn rows(&self) -> u64 {
        self.report.rows
    }
}

/// Names the rows that differ, and ends with a line of totals.
impl fmt::Display for Verification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.report, f)
    }
}

/// Runs the command.
pub async fn run(args: &VerifyArgs) -> Result<()> {
    let control = JobControl::new(&args.to)?;
    let report = if control.status().await?.is_some() {
        compare_all(&Migration::open(&args.to, &args.from).await?, args.jobs).await?.report
    } else {
        compare_without_job(&control, args).await?
    };
    say(&report.to_string());
    if report.is_equal() {
        return Ok(());
    }
    Err(Error::Import(
        "the data differs; while the job runs, `rutile migrate repair` replaces what is named".to_owned(),
    ))
}

/// Compares all followed tables.
pub async fn compare_all(migration: &Migration, jobs: usize) -> Result<Verification> {
    compare(migration, Extent::All, jobs).await
}

/// Compares all followed tables in snapshots that need not match, and needs no job. This is for a source that
/// replicates from the cluster. The rows that it has not applied yet differ, so the result is only a basis
/// for [`compare_changed`].
pub async fn compare_unpaired(migration: &Migration, jobs: usize) -> Result<Verification> {
    compare(migration, Extent::Unpaired, jobs).await
}

/// Compares the rows that differed in `since`, and the rows that either side has logged after it. If the logs
/// do not tell, it compares everything.
///
/// `since` may come from another job between the same servers, or from [`compare_unpaired`].
pub async fn compare_changed(migration: &Migration, since: &Baseline, jobs: usize) -> Result<Verification> {
    compare(migration, Extent::Since(since), jobs).await
}

/// The tables that [`compare_changed`] reads entirely.
#[derive(Default)]
pub struct Forecast {
    /// The tables of which any change suffices, because their rows cannot be looked up by a key.
    pub unkeyed: Vec<String>,
    /// The tables that it would read now.
    pub changed: Vec<String>,
    /// Why it would read all tables, if it would.
    pub unknown_changes: Option<String>,
}

/// Tells which tables [`compare_changed`] reads entirely, without reading any rows.
pub async fn forecast(migration: &Migration, since: Option<&Baseline>) -> Result<Forecast> {
    let source = Source { uses_gtids: false, ..migration.source.clone() };
    let mut theirs = source.connect().await?;
    let mut ours = migration.control.connect().await?;
    let tables = Tables::read(&mut theirs, &source, &mut ours, &migration.scope).await?;
    let names = |test: &dyn Fn(&Pair) -> bool| {
        tables.pairs.iter().filter(|pair| test(pair)).map(|pair| pair.copy_name.to_string()).collect()
    };
    // On the way back, rows that are under way differ, and are looked up by the keys that were read.
    let lacks_literal =
        |pair: &Pair| pair.key.iter().any(|index| pair.fields[*index].literal(b"0").is_none());
    let unkeyed = names(&|pair| pair.key.is_empty() || (migration.is_reversed && lacks_literal(pair)));
    let mut forecast = Forecast { unkeyed, ..Forecast::default() };
    if let Some(since) = since {
        let end = log_end(&source, &mut theirs).await?;
        let cluster = cluster_log(&migration.control, &mut ours).await?;
        match find_changes(since, (&source, &end), cluster.as_ref(), &tables).await {
            Ok(logged) => {
                let is_whole = |id| logged.whole.contains(id) || since.recheck.whole.contains(id);
                let changed = tables.pairs.iter().filter(|pair| is_whole(&pair.id));
                forecast.changed = changed.map(|pair| pair.copy_name.to_string()).collect();
            }
            Err(error @ Error::Connection(_)) => return Err(error),
            Err(error) => forecast.unknown_changes = Some(error.to_string()),
        }
    }
    Ok(forecast)
}

#[derive(Clone, Copy)]
enum Extent<'a> {
    All,
    Unpaired,
    Since(&'a Baseline),
}

async fn compare(migration: &Migration, extent: Extent<'_>, jobs: usize) -> Result<Verification> {
    for attempt in 1..TRIES_MAX {
        match Box::pin(compare_once(migration, extent, jobs, attempt == 1)).await {
            Err(Error::Connection(_)) => {}
            result => return result,
        }
    }
    Box::pin(compare_once(migration, extent, jobs, false)).await
}

async fn compare_once(
    migration: &Migration,
    extent: Extent<'_>,
    jobs: usize,
    is_first: bool,
) -> Result<Verification> {
    let source = Source { uses_gtids: false, ..migration.source.clone() };
    // MySQL's snapshots have no file position. They have all that was logged before they were taken.
    let mut earlier = None;
    if source.flavor == Flavor::Mysql {
        earlier = Some(source.position(&mut source.connect().await?).await?);
    }
    let PairedSnapshots { source: mut theirs, copy: mut ours, position } = match extent {
        Extent::Unpaired => {
            let Snapshot { conns, position } =
                Snapshot::take(&migration.source, &migration.scope, jobs).await?;
            let mut copy = Vec::new();
            for _ in 0..conns.len() {
                copy.push(begin(migration.control.connect().await?).await?);
            }
            PairedSnapshots { source: conns, copy, position }
        }
        Extent::All | Extent::Since(_) => migration.snapshots(jobs).await?,
    };
    let tables = Tables::read(&mut theirs[0], &source, &mut ours[0], &migration.scope).await?;
    if is_first && !tables.unpaired.is_empty() {
        // The snapshots do not cover definitions.
        return Err(Error::Connection("a definition may have just changed".to_owned()));
    }
    let end = log_end(&source, &mut theirs[0]).await?;
    let cluster = cluster_log(&migration.control, &mut ours[0]).await?;
    let mut selection = None;
    let mut unknown_changes = None;
    if let Extent::Since(since) = extent {
        match find_changes(since, (&source, &end), cluster.as_ref(), &tables).await {
            Ok(logged) => selection = Some(Selection { logged, recheck: since.recheck.clone() }),
            // The next try can read the logs, which is much shorter than reading everything.
            Err(error @ Error::Connection(_)) => return Err(error),
            Err(error) => unknown_changes = Some(error.to_string()),
        }
    }
    let mut report = compare_tables(theirs, source.flavor, ours, tables, selection).await?;
    if let Some(reason) = &unknown_changes {
        report.notes.insert(format!("all rows were compared, because the changes are unknown: {reason}"));
    }
    let baseline = Baseline {
        source_log: (source.identity().to_owned(), earlier.unwrap_or(end)),
        copy_log: cluster.map(|(cluster, end)| (cluster.identity().to_owned(), end)),
        recheck: report.recheck.clone(),
    };
    let stored_baseline = match extent {
        _ if !report.recheck.has_keys() => StoredBaseline::new(&baseline, &report.recheck),
        // The logs since the previous comparison have the keys of all rows that differ.
        Extent::Since(since) if unknown_changes.is_none() && !report.has_lasting_differences => {
            StoredBaseline::new(since, &report.recheck)
        }
        _ => None,
    };
    Ok(Verification { position, report, baseline, stored_baseline, unknown_changes })
}

async fn begin(mut conn: Conn) -> Result<Conn> {
    conn.query_drop(REPEATABLE_READ).await?;
    conn.query_drop(BEGIN_SNAPSHOT).await?;
    Ok(conn)
}

/// Returns the file position of a connection's snapshot, or on MySQL a later one.
async fn log_end(server: &Source, conn: &mut Conn) -> Result<BinlogPosition> {
    if server.flavor != Flavor::Mariadb {
        return server.position(conn).await;
    }
    let mut values = Vec::new();
    for name in ["file", "position"] {
        let row: Option<Row> = conn.query_first(format!("SHOW STATUS LIKE 'binlog_snapshot_{name}'")).await?;
        values.push(row.map(|row| text(&row, 1)).unwrap_or_default());
    }
    Ok(BinlogPosition::File(values[0].clone(), values[1].parse().unwrap_or_default()))
}

/// Returns the cluster as a server of a binary log, and the position of a connection's snapshot, unless the
/// log is off.
async fn cluster_log(control: &JobControl, conn: &mut Conn) -> Result<Option<(Source, BinlogPosition)>> {
    let settings: Option<(bool, String)> = conn.query_first("SELECT @@log_bin, @@server_uuid").await?;
    let Some((true, uuid)) = settings else { return Ok(None) };
    let cluster = Source {
        server: control.server.clone(),
        flavor: Flavor::Rutile,
        version: conn.server_version(),
        variables: HashMap::from([("server_uuid".to_owned(), uuid)]),
        uses_gtids: false,
    };
    let end = cluster.position(conn).await?;
    Ok(Some((cluster, end)))
}

/// Reads both logs, since each can lack what the other has: cascades, replicated changes, or writes to one
/// side only.
async fn find_changes(
    since: &Baseline,
    (source, end): (&Source, &BinlogPosition),
    cluster: Option<&(Source, BinlogPosition)>,
    tables: &Tables,
) -> Result<Changes> {
    let copy_log = match (&since.copy_log, cluster) {
        (None, _) => None,
        (Some((uuid, from)), Some((cluster, to))) if uuid == cluster.identity() => Some((cluster, from, to)),
        _ => return Err(Error::Import("the cluster's binary log has a gap".to_owned())),
    };
    if since.source_log.0 != source.identity() {
        return Err(Error::Import("the source is another server now".to_owned()));
    }
    let schema = &tables.schema;
    let changes = Mutex::new(Changes::default());
    let reading_copy = async {
        match copy_log {
            Some((cluster, from, to)) => read_log(cluster, from, to, schema, &changes).await,
            None => Ok(()),
        }
    };
    tokio::try_join!(read_log(source, &since.source_log.1, end, schema, &changes), reading_copy)?;
    let mut changes = changes.into_inner();
    for id in &tables.unequal {
        changes.add_table(id);
    }
    if copy_log.is_none() && !source.logs_cascades() {
        changes.add_unlogged_cascades(schema);
    }
    Ok(changes)
}

/// Compares two servers as they are now.
async fn compare_without_job(control: &JobControl, args: &VerifyArgs) -> Result<Report> {
    let mut settings = ReplicaSettings { ignores_name_case: true, ..ReplicaSettings::default() };
    let password = args.from.apply(&mut settings)?.unwrap_or_default();
    let Some((host, port)) = settings.addresses().into_iter().next().filter(|_| args.from.source.is_some())
    else {
        return Err(Error::Config("the cluster has no replication job; give --source".to_owned()));
    };
    let source = Source::open(&settings, &password, &host, port).await?;
    let mut theirs: Vec<Conn> = Vec::new();
    let mut ours: Vec<Conn> = Vec::new();
    for _ in 0..args.jobs.max(1) {
        theirs.push(begin(source.connect().await?).await?);
        ours.push(begin(control.connect().await?).await?);
    }
    let copy_case: Option<u64> = ours[0].query_first("SELECT @@lower_case_table_names").await?;
    let scope = Scope::new(&settings, source.name_case(), copy_case.unwrap_or_default())?;
    if let Some(name) = scope.missing_database(&scope.source_databases(&mut theirs[0]).await?) {
        return Err(Error::Import(format!("the source has no database {name} that this account can see")));
    }
    let tables = Tables::read(&mut theirs[0], &source, &mut ours[0], &scope).await?;
    let mut report = compare_tables(theirs, source.flavor, ours, tables, None).await?;
    if !report.is_equal() {
        report
            .notes
            .insert("the cluster has no replication job, so recent writes appear as differences".to_owned());
    }
    Ok(report)
}

/// Rows of a table that are still to be compared.
enum Part {
    /// The rows that meet a condition.
    Selected(String),
    /// Those above a value of the range field, or all.
    Rest(Option<String>),
}

/// State shared by the connections that compare tables.
struct Work {
    queue: tokio::sync::Mutex<VecDeque<(Arc<Pair>, Part)>>,
    report: Mutex<Report>,
    source_flavor: Flavor,
}

/// The rows that [`compare_changed`] reads.
struct Selection {
    /// The rows that either log has changed since the previous comparison.
    logged: Changes,
    /// The rows that differed in it.
    recheck: Changes,
}

/// Returns the parts of `pairs` that `changes` selects, or all.
fn select<'a>(
    pairs: impl Iterator<Item = &'a Arc<Pair>>,
    changes: Option<&Changes>,
) -> VecDeque<(Arc<Pair>, Part)> {
    let mut queue = VecDeque::new();
    let mut conditions = changes.map(Changes::conditions).unwrap_or_default();
    for pair in pairs {
        if changes.is_none_or(|changes| changes.whole.contains(&pair.id)) {
            // A table that cannot be split takes longest, so it begins first.
            let place = if pair.range_field().is_none() { 0 } else { queue.len() };
            queue.insert(place, (Arc::clone(pair), Part::Rest(None)));
        } else if let Some(selected) = conditions.remove(&pair.id) {
            queue.extend(selected.into_iter().map(|condition| (Arc::clone(pair), Part::Selected(condition))));
        }
    }
    queue
}

/// Compares the rows of `selection`, or all, on each pair of connections at once.
async fn compare_tables(
    source: Vec<Conn>,
    source_flavor: Flavor,
    copy: Vec<Conn>,
    tables: Tables,
    selection: Option<Selection>,
) -> Result<Report> {
    let mut report = Report::default();
    let queue = select(tables.pairs.iter(), selection.as_ref().map(|selection| &selection.logged));
    let rechecked = selection.map_or_else(VecDeque::new, |Selection { logged, recheck }| {
        select(tables.pairs.iter().filter(|pair| !logged.whole.contains(&pair.id)), Some(&recheck))
    });
    report.tables = queue.iter().chain(&rechecked).map(|(pair, _)| &pair.id).collect::<HashSet<_>>().len();
    for id in &tables.unequal {
        report.recheck.add_table(id);
    }
    report.unpaired = tables.unpaired;
    let work =
        Arc::new(Work { queue: tokio::sync::Mutex::new(queue), report: Mutex::new(report), source_flavor });
    let mut conns = run_workers(&work, source.into_iter().zip(copy).collect()).await?;
    let logged_differences = work.report.lock().recheck.clone();
    *work.queue.lock().await = rechecked;
    // The logs were read up to the first pair's snapshots. On the way back, the others may be later.
    let mut others = conns.split_off(1);
    others.append(&mut run_workers(&work, conns).await?);
    for (mut source, mut copy) in others {
        // The transactions must have ended before a caller changes definitions.
        source.query_drop("ROLLBACK").await?;
        copy.query_drop("ROLLBACK").await?;
    }
    let mut report = std::mem::take(&mut *work.report.lock());
    report.has_lasting_differences = report.recheck != logged_differences;
    report.notes.extend(tables.pairs.iter().flat_map(|pair| pair.notes()));
    Ok(report)
}

/// Empties the queue on connections to the source and the copy, and returns those in the same order.
async fn run_workers(work: &Arc<Work>, conns: Vec<(Conn, Conn)>) -> Result<Vec<(Conn, Conn)>> {
    let mut workers = JoinSet::new();
    for (index, (source, copy)) in conns.into_iter().enumerate() {
        let worker = run_worker(Arc::clone(work), source, copy);
        workers.spawn(async move { (index, worker.await) });
    }
    let mut conns = BTreeMap::new();
    while let Some(joined) = workers.join_next().await {
        let (index, result) =
            joined.map_err(|error| Error::Import(format!("the comparison has failed: {error}")))?;
        conns.insert(index, result?);
    }
    Ok(conns.into_values().collect())
}

async fn run_worker(work: Arc<Work>, mut source: Conn, mut copy: Conn) -> Result<(Conn, Conn)> {
    let releases_locks = work.source_flavor != Flavor::Rutile;
    if releases_locks {
        source.query_drop("SAVEPOINT unlocked").await?;
    }
    while let Some((pair, condition)) = next_part(&work, &mut source).await? {
        let report = |row: &Values, difference: Difference| work.report.lock().add(&pair, row, &difference);
        let count = match rows::compare(&mut source, &mut copy, &pair, &condition, report).await {
            Err(Error::Import(reason)) => return Err(Error::Import(format!("{}: {reason}", pair.copy_name))),
            result => result?,
        };
        work.report.lock().rows += count;
        if releases_locks {
            // The table's metadata lock would keep its DDL waiting, and with that its users.
            source.query_drop("ROLLBACK TO unlocked").await?;
        }
    }
    Ok((source, copy))
}

/// Takes the next rows off the queue, and returns their condition.
async fn next_part(work: &Work, source: &mut Conn) -> Result<Option<(Arc<Pair>, String)>> {
    let mut queue = work.queue.lock().await;
    let (pair, lower) = match queue.pop_front() {
        None => return Ok(None),
        Some((pair, Part::Selected(condition))) => return Ok(Some((pair, condition))),
        Some((pair, Part::Rest(lower))) => (pair, lower),
    };
    let mut condition = "TRUE".to_owned();
    if let Some(field) = pair.range_field() {
        let column = quoted(&field.name);
        let table = pair.source_name.quoted();
        if let Some(lower) = &lower {
            condition = format!("{column} > {lower}");
        }
        let query =
            format!("SELECT {column} FROM {table} WHERE {condition} ORDER BY {column} LIMIT {RANGE_ROWS}, 1");
        let last: Option<Vec<u8>> = source.query_first(query).await.map_err(read_error)?;
        let upper = last.and_then(|value| field.literal(&value));
        if let Some(upper) = upper.filter(|upper| lower.as_ref() != Some(upper)) {
            condition += &format!(" AND {column} <= {upper}");
            queue.push_front((Arc::clone(&pair), Part::Rest(Some(upper))));
        }
    }
    Ok(Some((pair, condition)))
}
