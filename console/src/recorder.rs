//! Periodically records this server's statement statistics in the history. The server that is assigned the
//! monitoring also records the load of all processes, store metrics and key access samples.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rutile_base::clock::now_ms;
use rutile_base::usage::ResourceUsage;
use rutile_client::Client;
use rutile_cluster::records;
use rutile_cluster::tasks::ClusterTask;
use rutile_error::Result;
use rutile_error::panic::catch_panic;
use rutile_health::Finding;
use rutile_history::key_samples::Spot;
use rutile_history::metrics::{Description, HistorySample, Latencies, PERIODS, ProcessLoad, StatementTotals};
use rutile_monitor::plans;
use rutile_monitor::statements::{Summary, Totals, statement_id};

use crate::assessment::Depth;
use crate::survey::Survey;
use crate::timeout::with_timeout;
use crate::{Console, regressions};

const TICK_S: u64 = PERIODS[0].slot_s;
/// Interval after which a statement's description is rewritten. It is also rewritten when its plan changes.
const DESCRIBE_INTERVAL_S: u64 = 300;
const SWEEP_INTERVAL_S: u64 = 3600;
/// Time after which a process that has not answered is forgotten.
const READING_AGE_MS_MAX: u64 = 600_000;
const TEXT_BYTES_MAX: usize = 1000;
/// Number of latency buckets that share one in the history of a single statement.
const MERGED_BUCKETS: usize = 5;

/// A statement's totals as of the last tick.
struct StatementSnapshot {
    summary: Arc<Summary>,
    totals: Totals,
    described_s: u64,
}

#[derive(Default)]
struct Recorder {
    snapshots: HashMap<u64, StatementSnapshot>,
    /// The latest reading of each process, by its id.
    readings: HashMap<u64, Reading>,
    /// The plan regressions as of the last tick.
    regressions: Arc<Mutex<Vec<Finding>>>,
    until_s: u64,
    swept_s: u64,
}

/// The latest usage report of a process, and its load since the previous report.
struct Reading {
    /// The address under which the process is recorded. A node has several, of which any may fail to answer.
    address: String,
    at_ms: u64,
    usage: ResourceUsage,
    load: Option<ProcessLoad>,
}

impl Reading {
    fn load_since(&self, earlier: &Reading) -> Option<ProcessLoad> {
        let since =
            |total: fn(&ResourceUsage) -> u64| total(&self.usage).saturating_sub(total(&earlier.usage));
        Some(ProcessLoad {
            millicores: (since(|usage| usage.cpu_ms) * 1000)
                .checked_div(self.at_ms.checked_sub(earlier.at_ms)?)?,
            memory_bytes: self.usage.memory_bytes,
            disk_sync_us: since(|usage| usage.disk_sync_us).checked_div(since(|usage| usage.disk_syncs)),
        })
    }
}

/// Records history until the server stops. Shutdown never interrupts a transaction, because the next start
/// would have to wait for its locks.
pub async fn run(console: &Console) {
    let mut recorder = Recorder { until_s: now_ms() / 1000, swept_s: now_ms() / 1000, ..Recorder::default() };
    let instance = &console.instance;
    let regressions = Arc::clone(&recorder.regressions);
    let _source = rutile_health::register(move |findings| findings.extend_from_slice(&regressions.lock()));
    loop {
        let pause = tokio::time::sleep(Duration::from_millis(TICK_S * 1000 - now_ms() % (TICK_S * 1000) + 1));
        let is_stopping = instance.shutdown.run_until_cancelled(pause).await.is_none();
        if let Err(error) = catch_panic("history", recorder.tick(console, is_stopping)).await {
            tracing::debug!(%error, "failed to record console history");
        }
        if is_stopping {
            return;
        }
    }
}

impl Recorder {
    async fn tick(&mut self, console: &Console, is_stopping: bool) -> Result<()> {
        let instance = &console.instance;
        let client = &console.instance.client;
        let until_s = if is_stopping { now_ms().div_ceil(1000) } else { now_ms() / 1000 / TICK_S * TICK_S };
        if until_s < self.until_s {
            // The cluster time has been set back.
            self.until_s = until_s;
            self.swept_s = until_s;
            return Ok(());
        }
        let mut sample = HistorySample {
            from_s: std::mem::replace(&mut self.until_s, until_s),
            until_s,
            ..HistorySample::default()
        };
        let statements = instance.statements.list();
        let findings = regressions::findings(&statements, &instance.catalog.snapshot());
        *self.regressions.lock() = findings;
        self.add_statements(&mut sample, statements);
        let mut is_assigned = false;
        if !is_stopping {
            crate::login::secret(console).await?;
            is_assigned = instance.catalog.membership().is_assigned(ClusterTask::Monitoring).await?;
            if is_assigned {
                let assessment = console.recent_assessment(Depth::Light).await;
                sample.processes = self.read_loads(&assessment.survey);
                add_stores(&mut sample, &assessment.survey, client).await;
            }
        }
        sample.compact();
        sample.record(client).await?;
        for (id, snapshot) in &mut self.snapshots {
            if sample.statements.contains_key(id) && until_s > snapshot.described_s + DESCRIBE_INTERVAL_S {
                records::update(client, &Description::key(*id), |stored| {
                    Some(snapshot.description(*id, stored))
                })
                .await?;
                snapshot.described_s = until_s;
            }
        }
        if is_assigned && until_s > self.swept_s + SWEEP_INTERVAL_S {
            self.swept_s = until_s;
            sweep(client).await?;
        }
        Ok(())
    }

    fn add_statements(&mut self, sample: &mut HistorySample, statements: Vec<(Arc<Summary>, Totals)>) {
        let mut previous_snapshots = std::mem::take(&mut self.snapshots);
        for (summary, totals) in statements {
            let id = statement_id(summary.database.as_deref(), summary.digest.as_ref().map(|(hash, _)| hash));
            // Ignore the previous snapshot if the summary was reset in between.
            let snapshot =
                previous_snapshots.remove(&id).filter(|known| known.totals.first_seen == totals.first_seen);
            let (previous, described_s) =
                snapshot.map(|snapshot| (snapshot.totals, snapshot.described_s)).unwrap_or_default();
            if totals.count > previous.count {
                let mut cost = StatementTotals {
                    count: totals.count - previous.count,
                    micros: totals.time.wrapping_sub(previous.time) / 1_000_000,
                    errors: totals.errors - previous.errors,
                    rows: totals.rows_examined - previous.rows_examined,
                    round_trips: totals.round_trips - previous.round_trips,
                    lock_waits: totals.lock_waits - previous.lock_waits,
                    lock_wait_us: totals.lock_wait_us - previous.lock_wait_us,
                    times: Latencies::default(),
                };
                sample.all.add(&cost);
                let times = totals.buckets().zip(previous.buckets().chain(std::iter::repeat(0))).enumerate();
                for (bucket, (new, old)) in times.filter(|(_, (new, old))| new > old) {
                    *sample.times.0.entry(bucket).or_default() += new - old;
                    let middle = bucket / MERGED_BUCKETS * MERGED_BUCKETS + MERGED_BUCKETS / 2;
                    *cost.times.0.entry(middle).or_default() += new - old;
                }
                sample.statements.insert(id, cost);
            }
            let plan = |totals: &Totals| totals.plans.first().map(|plan| Arc::clone(&plan.outline));
            let described_s = if plan(&totals) == plan(&previous) { described_s } else { 0 };
            self.snapshots.insert(id, StatementSnapshot { summary, totals, described_s });
        }
    }

    /// Returns the load of each process by the first address at which it has answered. A survey that has been read before gives the
    /// same loads again.
    fn read_loads(&mut self, survey: &Survey) -> BTreeMap<String, ProcessLoad> {
        let mut loads = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for process in &survey.processes {
            let Ok(vitals) = &process.vitals else { continue };
            let Some(usage) = vitals.usage.filter(|_| seen.insert(vitals.process_id)) else { continue };
            let earlier = self.readings.remove(&vitals.process_id);
            let address = earlier.as_ref().map_or(&process.address, |earlier| &earlier.address).clone();
            let mut reading = Reading { address, at_ms: vitals.now_ms, usage, load: None };
            reading.load = earlier.and_then(|earlier| reading.load_since(&earlier).or(earlier.load));
            loads.extend(reading.load.map(|load| (reading.address.clone(), load)));
            self.readings.insert(vitals.process_id, reading);
        }
        self.readings.retain(|_, reading| reading.at_ms + READING_AGE_MS_MAX > now_ms());
        loads
    }
}

impl StatementSnapshot {
    /// Builds the description, merging in the plans that other servers have recorded.
    fn description(&self, id: u64, stored: Option<Description>) -> Description {
        let mut plans = self.totals.plans.clone();
        plans::add_stored(&mut plans, stored.map(|stored| stored.plans).unwrap_or_default());
        let digest = self.summary.digest.as_ref();
        let text = digest.map_or("all others", |(_, text)| &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]);
        Description {
            id,
            database: self.summary.database.as_deref().unwrap_or_default().to_owned(),
            digest: digest.map(|(hash, _)| hex::encode(hash)),
            text: text.to_owned(),
            plans,
        }
    }
}

async fn add_stores(sample: &mut HistorySample, survey: &Survey, client: &Client) {
    sample.used_bytes =
        survey.topology.stores.iter().map(|store| store.status.used_bytes).reduce(u64::saturating_add);
    sample.regions_lacking_replicas = survey.topology.cluster.regions_lacking_replicas;
    let stores = survey
        .topology
        .stores
        .iter()
        .filter_map(|store| store.store.id.if_set())
        .filter(|_| !client.is_on_tikv());
    let requests: Vec<_> = stores.map(|store| with_timeout(client.take_key_samples(store))).collect();
    let keys = futures::future::join_all(requests).await.into_iter().flatten().flatten();
    sample.spots = keys.map(|key| Spot(hex::encode(key.key), key.reads, key.writes)).collect();
}

/// Deletes the descriptions that no slot references any more.
async fn sweep(client: &Client) -> Result<()> {
    let descriptions = Description::read_all(client).await?;
    let mut referenced = BTreeSet::new();
    for period in PERIODS {
        referenced
            .extend(period.read(client).await?.into_iter().flat_map(|sample| sample.statements.into_keys()));
    }
    for description in descriptions {
        if !referenced.contains(&description.id) {
            records::update(client, &Description::key(description.id), |_| None::<Description>).await?;
        }
    }
    Ok(())
}
