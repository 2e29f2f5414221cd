//! `rutile migrate cutover`: moves the writes from the *old* side to the *new* one, and turns replication
//! around.
//!
//! Invariants:
//!
//! 1. At most one side is writable. A side is opened only after the other has been observed to be closed.
//! 2. No acknowledged write is lost. The new side is opened only if it equals the old one as of the fence,
//!    and the old one's binary log has no later write.
//! 3. No transaction returns to its origin. One direction is stopped before the other starts, and that starts
//!    after everything which the first has applied.
//! 4. The pause reads only what has changed. The record gets a [baseline](crate::verify::Baseline) before the
//!    fence, and loses it before anything could show a difference that the baseline does not cover. A run
//!    that finds writes paused continues from it, and any other compares all rows again.
//! 5. Every connection that the pause needs has just been tried when the fence is set.
//!
//! | [`Phase`] at a kill | The next run | `--abort` |
//! |---|---|---|
//! | `Begun` | Compares, fences and drains again | Reopens the old side |
//! | `Drained` | Goes on if the fence has held, and otherwise returns to `Begun` | Returns to `Begun` first |
//! | `Opening` | Opens the new side. While that is certainly closed, it acts as in `Drained` | Refused |
//!
//! A named lock admits one command. The record is written on that connection, and a command that loses it
//! restarts, as it does after any lost connection.

mod native;
mod plan;
mod record;
mod revokes;
mod side;
mod writes;

use std::io::IsTerminal;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_replication::probe::check_log;
use rutile_replication::scope::Scope;
use rutile_replication::source::{Flavor, Source, text};
use rutile_schema::model::replica::{BinlogPosition, ReplicaSettings, ReplicaState};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::output::say;
use rutile_transfer::remote::{ServerArgs, error_code, literal};
use tokio::sync::{Mutex, oneshot};

use self::record::{Phase, Record};
use self::side::{ACCOUNT, Goal, Side};
use super::args::{CutoverArgs, SourceArgs};
use super::control::{JobControl, no_job, read_status};
use super::paired::Migration;
use super::verify::{Baseline, Verification, compare_all, compare_changed, compare_unpaired};

const PING_INTERVAL: Duration = Duration::from_secs(1);
const NOT_SUPPORTED: u16 = 1235;
const ATTEMPTS_MAX: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The changed rows are compared before the pause until that takes less than this, or has been done often
/// enough.
const ROUND_TIME: Duration = Duration::from_millis(700);
const ROUNDS_MAX: usize = 5;
/// Interval between comparisons while an administrator is to set the fence. It exceeds the time for which the
/// command's own fence waits for locks.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// Duration of such a comparison from which they end, because one that is under way prolongs the pause.
const REFRESH_TIME_MAX: Duration = Duration::from_secs(5);

/// Runs the command.
pub async fn run(args: &CutoverArgs) -> Result<()> {
    let mut attempts = 0;
    let mut is_confirmed = false;
    loop {
        attempts += 1;
        match Box::pin(attempt(args, &mut is_confirmed)).await {
            Err(Error::Connection(reason)) if is_confirmed && attempts < ATTEMPTS_MAX => {
                say(&format!("retrying: {reason}"));
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) if is_confirmed && !args.abort => {
                let advice = match read_record(&args.to).await {
                    Ok(Some(record)) => unfinished(&record),
                    Ok(None) => None,
                    Err(_) => Some("writes may be paused; run this command again".to_owned()),
                };
                if let Some(advice) = advice {
                    say(&advice);
                }
                return Err(error);
            }
            result => return result,
        }
    }
}

/// Fails if starting the job could make both directions run at once.
pub async fn check_job_may_start(to: &ServerArgs) -> Result<()> {
    let Some(record) = read_record(to).await? else { return Ok(()) };
    match record.phase {
        Phase::Drained | Phase::Opening => Err(Error::Import(format!(
            "a cutover is unfinished; run `{}`. If the source is gone for good, run SET GLOBAL rutile_cutover = DEFAULT",
            record.command()
        ))),
        Phase::Done if record.has_way_back && !record.is_back => Err(Error::Import(format!(
            "since the cutover, {}:{} follows this cluster, and would also apply a DROP DATABASE. To return to it, run \
             `rutile migrate cutover --back`. Otherwise first end its replication, and then run \
             SET GLOBAL rutile_cutover = DEFAULT on the cluster",
            record.address.0, record.address.1
        ))),
        // The cluster has the only current data.
        Phase::Begun if record.is_back => Err(Error::Import(unfinished(&record).unwrap_or_default())),
        Phase::Begun | Phase::Done => Ok(()),
    }
}

/// Prints the state of the last cutover for `rutile migrate status`. Returns whether there is one.
pub async fn status(to: &ServerArgs, from: &SourceArgs) -> Result<bool> {
    let Some(mut record) = read_record(to).await? else { return Ok(false) };
    if let Some(advice) = unfinished(&record) {
        say(&advice);
    } else if let Some(password) = record.apply(from)? {
        Sides::open(to, &record, &password, false).await?.report(&record).await?;
    } else {
        let side = if record.is_back { "source" } else { "cluster" };
        say(&format!(
            "cutover:   done, the {side} has the writes; give the source's password to check the old side"
        ));
    }
    Ok(true)
}

async fn read_record(to: &ServerArgs) -> Result<Option<Record>> {
    let mut conn = JobControl::new(to)?.connect().await?;
    let is_following = read_status(&mut conn).await?.is_some_and(|job| job.state != ReplicaState::New);
    Record::read(&mut conn, is_following).await
}

/// Says how to go on, unless the cutover is done.
fn unfinished(record: &Record) -> Option<String> {
    let state = if record.paused_at_ms > 0 { "writes may be paused" } else { "it has not paused writes" };
    let abort =
        if record.phase == Phase::Opening { "" } else { ", or add --abort to keep the old side writable" };
    (record.phase != Phase::Done).then(|| {
        format!("the cutover is unfinished, and {state}: run `{}` to go on{abort}", record.command())
    })
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

async fn attempt(args: &CutoverArgs, is_confirmed: &mut bool) -> Result<()> {
    let control = JobControl::new(&args.to)?;
    let lock = Mutex::new(control.lock_commands().await?);
    if !args.abort {
        control.wait_for_recopy().await?;
    }
    tokio::select! {
        result = Box::pin(decide(args, &lock, is_confirmed)) => result,
        error = keep_alive(&lock) => Err(error),
    }
}

/// Returns when the connection is lost.
async fn keep_alive(lock: &Mutex<Conn>) -> Error {
    loop {
        tokio::time::sleep(PING_INTERVAL).await;
        if let Err(error) = lock.lock().await.ping().await {
            return error.into();
        }
    }
}

/// Determines the remaining steps from the cutover record, and runs them.
async fn decide(args: &CutoverArgs, lock: &Mutex<Conn>, is_confirmed: &mut bool) -> Result<()> {
    let refusal = |reason: &str| Error::Import(reason.to_owned());
    let stored = read_record(&args.to).await?;
    let state = stored.as_ref().map(|record| (record.phase, record.is_back));
    let mut record = stored.unwrap_or_default();
    match state {
        None | Some((Phase::Done, _)) if args.abort => return Err(refusal("no cutover is unfinished")),
        _ if args.abort => {}
        None if args.back => return Err(refusal("no cutover to this cluster has been made")),
        // Until the drain, the job may have been repaired, or pointed at another server.
        None | Some((Phase::Done, true) | (Phase::Begun, false)) if !args.back => {
            record = begin(args, &record).await?;
        }
        Some((_, is_back)) if is_back == args.back => {}
        Some((Phase::Done, _)) if record.has_way_back => {}
        Some((Phase::Done, _)) => return Err(refusal("the cutover was made without a way back")),
        _ => return Err(Error::Import(unfinished(&record).unwrap_or_default())),
    }
    let password = record.apply(&args.from)?.unwrap_or_default();
    let waits = args.wait || std::io::stdin().is_terminal();
    let mut sides = Sides::open(&args.to, &record, &password, waits).await?;
    if record.phase == Phase::Done {
        let outcome = sides.report(&record).await;
        if record.is_back == args.back {
            return outcome;
        }
        // The comparison will show whether the later writes matter.
        outcome.unwrap_or_else(|error| say(&format!("warning: {error}")));
        record.is_back = true;
        record.phase = Phase::Begun;
        record.paused_at_ms = 0;
        record.baseline = None;
        sides = Sides { old: sides.new, new: sides.old };
    }
    if args.abort {
        *is_confirmed = true;
        return Cutover { args, lock, record, sides, password }.abort().await;
    }
    record.has_way_back = !args.no_way_back && (record.has_way_back || record.phase == Phase::Begun);
    if !sides.old.is_paused().await? {
        // Comparing all rows again pauses nothing, and also finds the changes that were not logged.
        record.baseline = None;
    }
    if !*is_confirmed {
        if record.phase == Phase::Begun && !record.is_back {
            plan::check_source(&sides.old, record.has_way_back).await?;
        }
        say(&plan::describe(&record, &sides.old, &sides.new, &sides.migration(&record)).await?);
        if record.phase == Phase::Begun {
            sides.check_revokes(args, &record).await?;
        }
        confirm(args)?;
        *is_confirmed = true;
    }
    if record.has_way_back && !record.is_back && sides.new.server.variable("rutile_binlog") != "ON" {
        lock.lock().await.query_drop("SET GLOBAL rutile_binlog = ON").await?;
    }
    Cutover { args, lock, record, sides, password }.run().await
}

/// Returns the record of a cutover to the cluster. It keeps what an `earlier` try knew of the source before
/// its fence.
async fn begin(args: &CutoverArgs, earlier: &Record) -> Result<Record> {
    let Migration { control, source, .. } = Migration::open(&args.to, &args.from).await?;
    let job = control.job().await?;
    let is_resumed = earlier.phase == Phase::Begun && earlier.identity == source.identity();
    let advertised = is_resumed.then(|| earlier.advertised.clone());
    let has_same_rows = earlier.settings.databases == job.settings.databases
        && earlier.settings.tables == job.settings.tables
        && earlier.settings.accept_changed_text == job.settings.accept_changed_text;
    Ok(Record {
        baseline: earlier.baseline.clone().filter(|_| is_resumed && has_same_rows),
        has_borrowed_log: earlier.has_borrowed_log,
        settings: job.settings,
        address: (source.server.0.ip_or_hostname().to_owned(), source.server.0.tcp_port()),
        identity: source.identity().to_owned(),
        is_source_rutile: source.flavor == Flavor::Rutile,
        uses_gtids: !matches!(job.position, Some(BinlogPosition::File(..))),
        has_scheduler: source.variable("event_scheduler") == "ON" || (is_resumed && earlier.has_scheduler),
        advertised: args.advertise.clone().or(advertised).unwrap_or_else(|| control.server.address()),
        paused_at_ms: if is_resumed && !source.was_writable() { earlier.paused_at_ms } else { 0 },
        ..Record::default()
    })
}

fn confirm(args: &CutoverArgs) -> Result<()> {
    let mut answer = String::new();
    if !args.yes && std::io::stdin().is_terminal() {
        say("Go on? Type yes:");
        let _ = std::io::stdin().read_line(&mut answer);
    }
    if args.yes || ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        return Ok(());
    }
    Err(Error::Import("nothing was changed; add --yes to carry out the plan".to_owned()))
}

/// Both servers, in the direction of a record.
struct Sides {
    old: Side,
    new: Side,
}

impl Sides {
    async fn open(to: &ServerArgs, record: &Record, password: &str, waits: bool) -> Result<Sides> {
        let mut found = Err(Error::Connection("the source has no address".to_owned()));
        for (host, port) in [record.address.clone()].into_iter().chain(record.settings.addresses()) {
            found = match Source::open(&record.settings, password, &host, port).await {
                Ok(source) if source.identity() != record.identity => Err(Error::Import(format!(
                    "{host}:{port} is not the source of the cutover; give its address with --source"
                ))),
                found => found,
            };
            if found.is_ok() {
                break;
            }
        }
        let source = Source { uses_gtids: false, ..found? };
        let control = JobControl::new(to)?;
        let mut conn = control.connect().await?;
        let rows: Vec<Row> = conn.query("SHOW GLOBAL VARIABLES").await?;
        let cluster = Source {
            server: control.server,
            flavor: Flavor::Rutile,
            version: conn.server_version(),
            variables: rows.iter().map(|row| (text(row, 0), text(row, 1))).collect(),
            uses_gtids: false,
        };
        let scope = Scope::new(&record.settings, source.name_case(), cluster.name_case())?;
        let side = |role: &str, server: Source| Side {
            name: format!("the {role} ({})", server.server.address()),
            server,
            scope: scope.clone(),
            waits,
        };
        let source = side("source", source);
        let cluster = side("cluster", cluster);
        Ok(if record.is_back {
            Sides { old: cluster, new: source }
        } else {
            Sides { old: source, new: cluster }
        })
    }

    /// Returns the sides for a comparison, in which MySQL or MariaDB is always the source.
    fn migration(&self, record: &Record) -> Migration {
        let Sides { old, new } = self;
        let is_reversed = !new.is_rutile();
        let (source, copy) = if is_reversed { (new, old) } else { (old, new) };
        let uses_gtids = record.uses_gtids || (record.is_back && !is_reversed);
        Migration {
            control: JobControl { server: copy.server.server.clone() },
            source: Source { uses_gtids, ..source.server.clone() },
            scope: source.scope.clone(),
            is_reversed,
        }
    }

    /// Fails if a return to the source would restore privileges that the cluster has revoked.
    async fn check_revokes(&self, args: &CutoverArgs, record: &Record) -> Result<()> {
        if record.is_back && revokes::are_left_behind(record) && !args.restore_privileges {
            revokes::check(&self.new, &self.old, record).await?;
        }
        Ok(())
    }

    /// Describes the writes that the old side has taken since its fence, if any.
    async fn later_writes(&self, record: &Record) -> Result<Option<String>> {
        let Sides { old, new } = self;
        let Some(since) = &record.fenced_at[usize::from(record.is_back)] else { return Ok(None) };
        // No account bypasses a job. What it applies is logged under the cluster's own server id.
        if old.job().await?.is_some() {
            return Ok(None);
        }
        let leader = new.server.variable("server_id").parse::<u32>().ok().filter(|_| !old.is_rutile());
        // The return asks for the cluster's revokes to be repeated on the source.
        let expects_revokes =
            record.phase == Phase::Done && !record.is_back && revokes::are_left_behind(record);
        let found = writes::find(&old.server, &old.scope, since, leader, expects_revokes).await?;
        Ok(found.map(|found| format!("{} was written to after the fence: {found}", old.name)))
    }

    /// Says what is wrong with the old side's fence, if anything.
    async fn breach(&self, record: &Record) -> Result<Option<String>> {
        let is_fenced = self.old.is(Goal::Fenced).await?;
        let written = self.later_writes(record).await?;
        Ok(written.or_else(|| (!is_fenced).then(|| format!("{} is no longer fenced", self.old.name))))
    }

    /// Reports on a finished cutover. Fails if the old side is open, has been written to, or does not follow.
    async fn report(&self, record: &Record) -> Result<()> {
        let Sides { old, new } = self;
        say(&format!("cutover:   done, {} has the writes", new.name));
        let mut problems = Vec::new();
        if !old.is(Goal::Fenced).await? {
            let variable = old.fence_variable();
            problems.push(format!("{} is no longer fenced: set {variable} and stop its events", old.name));
        }
        match self.later_writes(record).await {
            Ok(None) => say(&format!("old side:  no write on {} since the fence", old.name)),
            Ok(Some(written)) => {
                problems.push(format!("{written}. These writes are missing on {}", new.name))
            }
            Err(error) => say(&format!("warning: cannot tell whether {} was written to: {error}", old.name)),
        }
        if record.has_way_back {
            match old.is(Goal::Following).await {
                Ok(true) => say(&format!("way back:  {} follows", old.name)),
                Ok(false) => problems.push(format!("{} does not follow: see its replica status", old.name)),
                Err(error) => problems.push(error.to_string()),
            }
        }
        if problems.is_empty() { Ok(()) } else { Err(Error::Import(problems.join("; "))) }
    }
}

/// A cutover that has been confirmed.
struct Cutover<'a> {
    args: &'a CutoverArgs,
    lock: &'a Mutex<Conn>,
    record: Record,
    sides: Sides,
    /// The password for the source.
    password: String,
}

impl Cutover<'_> {
    async fn save(&mut self, phase: Phase) -> Result<()> {
        self.record.phase = phase;
        self.record.write(&mut *self.lock.lock().await).await
    }

    async fn run(mut self) -> Result<()> {
        if self.record.phase == Phase::Drained && !self.sides.new.is_rutile() {
            // A restart may have lifted its fence. What it has taken since then follows `start` in its binary
            // log.
            self.sides.new.fence().await?;
        }
        if self.record.phase != Phase::Begun {
            if !self.sides.new.is_closed().await? {
                self.record.phase = Phase::Opening;
            } else if self.record.phase == Phase::Drained || self.sides.new.is_rutile() {
                self.record.phase = Phase::Drained;
                if let Some(breach) = self.sides.breach(&self.record).await? {
                    say(&format!("{breach}; beginning again"));
                    self.turn_back().await?;
                }
            }
        }
        if self.record.phase == Phase::Begun && !Box::pin(self.drain()).await? {
            let reason = format!(
                "an open transaction on {} keeps a counter from being raised, so nothing was switched; end it, and \
                 run this command again",
                self.sides.new.name
            );
            Box::pin(self.abort()).await?;
            return Err(Error::Import(reason));
        }
        if self.record.phase == Phase::Drained {
            self.turn_around().await?;
            self.check_fence().await?;
            self.save(Phase::Opening).await?;
        }
        let Sides { old, new } = &self.sides;
        if !old.is(Goal::Fenced).await? {
            old.fence().await?;
        }
        let counters = if new.is_rutile() { Vec::new() } else { old.counters().await? };
        new.open(&counters, &self.record.events, self.record.has_scheduler).await?;
        let pause_s = now_ms().saturating_sub(self.record.paused_at_ms) as f64 / 1000.0;
        say(&format!(
            "{} is open: point the applications at it. Writes were paused for {pause_s:.2} s",
            new.name
        ));
        if self.record.is_back && old.job().await?.is_some() {
            // The job keeps its databases read-only, so the others need not be.
            self.lock.lock().await.query_drop("SET GLOBAL read_only = OFF").await?;
        }
        self.return_log().await?;
        self.record.baseline = None;
        self.save(Phase::Done).await?;
        self.sides.report(&self.record).await
    }

    async fn check_fence(&self) -> Result<()> {
        let Some(breach) = self.sides.breach(&self.record).await? else { return Ok(()) };
        let bypass = plan::bypass(&self.sides.old).await?;
        Err(Error::Import(format!("{breach}. Nothing is lost, but stop that client ({bypass})")))
    }

    /// Does all that is slow, and then fences the old side and makes the new one equal to it. Returns `false`
    /// if a transaction on the new side is in the way.
    async fn drain(&mut self) -> Result<bool> {
        self.save(Phase::Begun).await?;
        self.sides.old.check_no_xa().await?;
        if !self.record.has_way_back {
            self.sides.old.detach().await?;
            self.borrow_log().await?;
        }
        self.try_connections().await?;
        let migration = self.sides.migration(&self.record);
        let uses_gtids = migration.source.uses_gtids && !migration.is_reversed;
        self.resume(uses_gtids).await?;
        let mut baseline = match &self.record.baseline {
            Some(stored) if self.sides.old.is(Goal::Fenced).await? => stored.load(),
            _ => self.compare_before_fence(&migration, uses_gtids).await?,
        };
        if !self.record.is_back && self.record.has_way_back && revokes::are_left_behind(&self.record) {
            self.record.account_differences = revokes::compare(&self.sides.old, &self.sides.new).await?;
        }

        if self.record.paused_at_ms == 0 {
            // Comparing all rows may have taken hours.
            self.sides.check_revokes(self.args, &self.record).await?;
            self.record.paused_at_ms = now_ms();
        }
        self.save(Phase::Begun).await?;
        let Sides { old, new } = &self.sides;
        say(&format!("fencing {}", old.name));
        self.fence(&migration, &mut baseline).await?;
        old.check_no_xa().await?;
        self.record.fenced_at[usize::from(self.record.is_back)] = Some(old.end(false).await?);
        new.wait_for(Goal::Applied(&old.end(uses_gtids).await?)).await?;
        let found = self.compare_changed(&migration, &baseline).await?;
        say(&format!("both sides are equal; rows compared in the pause: {}", equal(found)?.rows()));
        let Sides { old, new } = &self.sides;
        if new.is_rutile() {
            new.stop().await?;
        } else {
            self.record.events = plan::event_changes(old, new).await?;
            self.record.has_scheduler |= self.record.events.iter().any(|change| change.ends_with("ENABLE"));
        }
        if !new.raise_counters(&old.counters().await?).await? {
            return Ok(false);
        }
        if self.record.has_way_back {
            let uses_gtids = if self.record.is_back { self.record.uses_gtids } else { old.is_rutile() };
            self.record.start = Some(new.end(uses_gtids).await?);
        }
        self.check_fence().await?;
        self.save(Phase::Drained).await.map(|()| true)
    }

    /// Brings the comparison up to date while writes go on, and puts its baseline into the record.
    async fn compare_before_fence(&mut self, migration: &Migration, uses_gtids: bool) -> Result<Baseline> {
        let mut baseline = if let Some(stored) = &self.record.baseline {
            stored.load()
        } else {
            say("comparing all rows");
            if migration.is_reversed {
                // Snapshots that do not match leave differences, which the next comparison reads again.
                compare_unpaired(migration, self.args.jobs).await?.baseline
            } else {
                equal(compare_all(migration, self.args.jobs).await?)?.baseline
            }
        };
        for round in 1..=ROUNDS_MAX {
            if migration.is_reversed {
                // A row that still differs after this, and has not been changed again, is not just under way.
                self.catch_up(uses_gtids).await?;
            }
            let start = Instant::now();
            let mut found = self.compare_changed(migration, &baseline).await?;
            let is_last = round == ROUNDS_MAX;
            if !migration.is_reversed || (is_last && found.has_lasting_differences()) {
                found = equal(found)?;
            }
            if let Some(reason) = found.unknown_changes.as_ref().filter(|_| is_last) {
                return Err(Error::Import(format!(
                    "the pause would have to compare all rows, because the changes are unknown: {reason}. End \
                     what causes that, and run this command again"
                )));
            }
            let is_conclusive = found.unknown_changes.is_none() && !found.has_lasting_differences();
            baseline = found.baseline;
            if !is_conclusive {
                continue;
            }
            self.record.baseline = found.stored_baseline;
            if start.elapsed() < ROUND_TIME {
                break;
            }
        }
        // Comparing all rows may have taken hours.
        self.try_connections().await?;
        self.catch_up(uses_gtids).await?;
        Ok(baseline)
    }

    /// Waits until the new side has applied what the old one has logged so far.
    async fn catch_up(&self, uses_gtids: bool) -> Result<()> {
        let Sides { old, new } = &self.sides;
        new.wait_for(Goal::Applied(&old.end(uses_gtids).await?)).await
    }

    /// Compares the rows that have changed since `baseline`. If that has to read all rows, it can find
    /// differences that the stored baseline does not cover, so it replaces that at once.
    async fn compare_changed(&mut self, migration: &Migration, baseline: &Baseline) -> Result<Verification> {
        let found = compare_changed(migration, baseline, self.args.jobs).await?;
        if found.unknown_changes.is_some() {
            self.record.baseline.clone_from(&found.stored_baseline);
            self.save(Phase::Begun).await?;
        }
        Ok(found)
    }

    /// Fences the old side. While an administrator is to do that, it keeps `baseline` recent.
    async fn fence(&self, migration: &Migration, baseline: &mut Baseline) -> Result<()> {
        let (done, mut is_done) = oneshot::channel::<()>();
        let fencing = async {
            let fenced = self.sides.old.fence().await;
            drop(done);
            fenced
        };
        let refreshing = async {
            while tokio::time::timeout(REFRESH_INTERVAL, &mut is_done).await.is_err() {
                let start = Instant::now();
                // The earlier baseline stays true, and the new one names the rows that differ.
                let Ok(found) = compare_changed(migration, baseline, self.args.jobs).await else { continue };
                *baseline = found.baseline;
                if start.elapsed() > REFRESH_TIME_MAX {
                    break;
                }
            }
        };
        tokio::join!(fencing, refreshing).0
    }

    /// Turns on the cluster's binary log for a cutover without a way back. Only that log shows the cascades,
    /// and the changes that are made to the copy between two runs.
    async fn borrow_log(&mut self) -> Result<()> {
        if self.record.is_back || self.sides.new.server.variable("rutile_binlog") == "ON" {
            return Ok(());
        }
        self.record.has_borrowed_log = true;
        self.save(Phase::Begun).await?;
        let outcome = self.lock.lock().await.query_drop("SET GLOBAL rutile_binlog = ON").await;
        match outcome {
            Err(error) if error_code(&error) == NOT_SUPPORTED => {
                say(
                    "warning: the cluster has no binary log. The pause compares the tables that cascades reach \
                     over two levels entirely, and all rows if this command must be run again",
                );
                self.record.has_borrowed_log = false;
                Ok(())
            }
            outcome => Ok(outcome?),
        }
    }

    /// Undoes [`Cutover::borrow_log`], unless a later run has chosen a way back.
    async fn return_log(&mut self) -> Result<()> {
        if std::mem::take(&mut self.record.has_borrowed_log) && !self.record.has_way_back {
            self.lock.lock().await.query_drop("SET GLOBAL rutile_binlog = OFF").await?;
        }
        Ok(())
    }

    /// Tries the connections that only the pause would use: those of this command to both binary logs, and
    /// that of the old side to the new one.
    async fn try_connections(&self) -> Result<()> {
        if self.record.has_way_back {
            self.prepare_way_back().await?;
        }
        for side in [&self.sides.old, &self.sides.new] {
            let has_log: Option<bool> = side.server.connect().await?.query_first("SELECT @@log_bin").await?;
            if has_log == Some(true) {
                check_log(&side.server).await?;
            }
        }
        Ok(())
    }

    /// Makes sure that the new side is closed, and follows unless it has everything.
    async fn resume(&self, uses_gtids: bool) -> Result<()> {
        let Sides { old, new } = &self.sides;
        if !new.is_rutile() {
            new.fence().await?;
            return new.resume().await;
        }
        let job = new.job().await?.ok_or_else(no_job)?;
        if !job.is_running() {
            let end = old.end(uses_gtids).await?;
            if !old.is(Goal::Fenced).await? || !job.position.is_some_and(|applied| applied.contains(&end)) {
                new.resume().await?;
            }
        }
        Ok(())
    }

    /// Tells the old side how to reach the new one, for which the cluster gets an account, and has it try
    /// that.
    async fn prepare_way_back(&self) -> Result<()> {
        let Sides { old, new } = &self.sides;
        let identity = new.server.identity();
        let explain = |option: &str, error: Error| match error {
            Error::Import(reason) => Error::Import(format!(
                "{} cannot follow {}: {reason}. Correct that, give another address with {option}, or add \
                 --no-way-back",
                old.name, new.name
            )),
            other => other,
        };
        if self.record.is_back {
            let settings = &self.record.settings;
            old.prepare(settings, &self.password).await?;
            return old.try_leader(settings, identity).await.map_err(|error| explain("--source", error));
        }
        let leader = ReplicaSettings {
            hosts: self.record.advertised.clone(),
            port: new.server.server.0.tcp_port(),
            user: ACCOUNT.to_owned(),
            uses_tls: new.server.server.0.ssl_opts().is_some(),
            tls_ca: String::new(),
            verifies_host: false,
            ..self.record.settings.clone()
        };
        // A new password would void what has been run by hand.
        if old.is(Goal::Prepared(&leader)).await.unwrap_or(false)
            && old.try_leader(&leader, identity).await.is_ok()
        {
            return Ok(());
        }
        // MySQL takes at most 32 characters, and a password policy may want all classes of them.
        let password = format!("Rw1-{}", &uuid::Uuid::new_v4().simple().to_string()[..28]);
        let plugin = if old.persists() { "caching_sha2_password" } else { "mysql_native_password" };
        let reading =
            if old.is_rutile() { ", REPLICATION CLIENT, SELECT, SHOW VIEW, TRIGGER, EVENT" } else { "" };
        let mut conn = new.server.connect().await?;
        if new.server.variable("super_read_only") == "ON" {
            conn.query_drop("SET GLOBAL super_read_only = OFF").await?;
        }
        for statement in [
            format!("DROP USER IF EXISTS {ACCOUNT}"),
            format!(
                "CREATE USER {ACCOUNT} IDENTIFIED WITH {plugin} BY {} PASSWORD EXPIRE NEVER",
                literal(&password)
            ),
            format!("GRANT REPLICATION SLAVE{reading} ON *.* TO {ACCOUNT}"),
        ] {
            conn.query_drop(statement).await?;
        }
        old.prepare(&leader, &password).await?;
        if old.is_rutile() {
            old.try_leader(&leader, identity).await.map_err(|error| explain("--advertise", error))?;
        }
        Ok(())
    }

    /// Ends the replication to the new side, starts that to the old one, and confirms that it works.
    async fn turn_around(&self) -> Result<()> {
        let Sides { old, new } = &self.sides;
        if !new.is(Goal::Stopped).await? {
            new.stop().await?;
        }
        let Some(start) = self.record.start.as_ref().filter(|_| self.record.has_way_back) else {
            return old.detach().await;
        };
        old.follow(start).await?;
        if !old.is_rutile() {
            // The change of the log file must be received and applied, and changes no data.
            self.lock.lock().await.query_drop("FLUSH BINARY LOGS").await?;
            if let BinlogPosition::File(file, _) = new.end(false).await? {
                old.wait_for(Goal::Applied(&BinlogPosition::File(file, 4))).await?;
            }
        }
        say(&format!("{} follows from {start}", old.name));
        Ok(())
    }

    /// Undoes [`Cutover::turn_around`].
    async fn turn_back(&mut self) -> Result<()> {
        let Sides { old, new } = &self.sides;
        let has_followed = old.job().await?.is_some();
        if has_followed {
            // The job must not be all that keeps it closed.
            old.fence().await?;
        }
        old.detach().await?;
        if !new.is_rutile() {
            // What the cluster's job has logged is the source's own.
            let fenced_at = self.record.fenced_at[1].clone().filter(|_| !has_followed);
            let end = old.end(false).await?;
            new.follow(&fenced_at.unwrap_or(end)).await?;
        }
        self.save(Phase::Begun).await
    }

    async fn abort(mut self) -> Result<()> {
        if self.record.phase == Phase::Opening || !self.sides.new.is_closed().await? {
            return Err(Error::Import(format!(
                "{} may have taken writes. Finish with `{}`, and then cut over in the other direction",
                self.sides.new.name,
                self.record.command()
            )));
        }
        if self.record.phase == Phase::Drained {
            self.turn_back().await?;
        }
        let Sides { old, new } = &self.sides;
        // The old side must not apply anything from the new side once the new side follows it again.
        old.detach().await?;
        let mut following = "follows it".to_owned();
        if let Err(error) = new.resume().await {
            // A broken way back must not keep the cluster closed.
            match new.is(Goal::Started).await {
                Err(Error::Import(reason)) if self.record.is_back => {
                    following = format!("does not follow it: {reason}")
                }
                _ => return Err(error),
            }
        }
        old.open(&[], &[], self.record.has_scheduler).await?;
        say(&format!("aborted: {} is writable, and {} {following}", old.name, new.name));
        self.return_log().await?;
        if self.record.is_back {
            self.record.is_back = false;
            self.record.has_way_back = true;
            return self.save(Phase::Done).await;
        }
        Ok(self.lock.lock().await.query_drop("SET GLOBAL rutile_cutover = DEFAULT").await?)
    }
}

fn equal(verification: Verification) -> Result<Verification> {
    if verification.is_equal() {
        return Ok(verification);
    }
    say(&verification.to_string());
    Err(Error::Import("the two sides differ, so nothing was switched; repair the rows above".to_owned()))
}
