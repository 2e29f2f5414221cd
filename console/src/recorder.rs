//! Periodically records this server's statement statistics in the history. The server that is assigned the
//! monitoring also records store metrics and key access samples.

use std::collections::{BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use rutile_base::clock::now_ms;
use rutile_client::Client;
use rutile_cluster::records;
use rutile_cluster::tasks::ClusterTask;
use rutile_error::Result;
use rutile_error::panic::catch_panic;
use rutile_monitor::statements::{PlanSample, Summary, Totals};
use serde::{Deserialize, Serialize};

use crate::Console;
use crate::assessment::Depth;
use crate::history::{HistorySample, PERIODS, StatementTotals};
use crate::key_samples::Spot;
use crate::survey::Survey;
use crate::timeout::with_timeout;

const TICK_S: u64 = PERIODS[0].slot_s;
/// Interval after which a statement's description is rewritten. It is also rewritten when its plan changes.
const DESCRIBE_INTERVAL_S: u64 = 300;
const SWEEP_INTERVAL_S: u64 = 3600;
const PLANS_MAX: usize = 3;
const TEXT_BYTES_MAX: usize = 1000;
const DESCRIPTIONS: &str = "mconsole/d";

/// The text and plans of the statement with a given id in the history.
#[derive(Serialize, Deserialize)]
pub struct Description {
    pub id: u64,
    pub database: String,
    /// Normalized SQL text, without literals.
    pub text: String,
    /// Plans, most recently seen first.
    pub plans: Vec<PlanSample>,
}

impl Description {
    pub fn key(id: u64) -> Vec<u8> {
        format!("{DESCRIPTIONS}{id:x}").into_bytes()
    }
}

/// A statement's totals as of the last tick.
struct StatementSnapshot {
    database: String,
    text: String,
    totals: Totals,
    described_s: u64,
}

#[derive(Default)]
struct Recorder {
    snapshots: HashMap<u64, StatementSnapshot>,
    until_s: u64,
    swept_s: u64,
}

/// Records history until the server stops. Shutdown never interrupts a transaction, because the next start
/// would have to wait for its locks.
pub async fn run(console: &Console) {
    let mut recorder = Recorder { until_s: now_ms() / 1000, swept_s: now_ms() / 1000, ..Recorder::default() };
    let instance = &console.instance;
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
        self.add_statements(&mut sample, instance.statements.list());
        let mut is_assigned = false;
        if !is_stopping {
            crate::login::secret(console).await?;
            is_assigned = instance.catalog.membership().is_assigned(ClusterTask::Monitoring).await?;
            if is_assigned {
                let assessment = console.recent_assessment(Depth::Light).await;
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
            let mut hasher = DefaultHasher::new();
            (&summary.database, summary.digest.as_ref().map(|(hash, _)| hash)).hash(&mut hasher);
            let id = hasher.finish();
            // Ignore the previous snapshot if the summary was reset in between.
            let snapshot =
                previous_snapshots.remove(&id).filter(|known| known.totals.first_seen == totals.first_seen);
            let (previous, described_s) =
                snapshot.map(|snapshot| (snapshot.totals, snapshot.described_s)).unwrap_or_default();
            if totals.count > previous.count {
                let cost = StatementTotals {
                    count: totals.count - previous.count,
                    micros: totals.time.wrapping_sub(previous.time) / 1_000_000,
                    errors: totals.errors - previous.errors,
                    rows: totals.rows_examined - previous.rows_examined,
                };
                sample.all += cost;
                sample.statements.insert(id, cost);
                let times = totals.buckets().zip(previous.buckets().chain(std::iter::repeat(0))).enumerate();
                times
                    .filter(|(_, (new, old))| new > old)
                    .for_each(|(bucket, (new, old))| *sample.times.entry(bucket).or_default() += new - old);
            }
            let plan = |totals: &Totals| totals.plans.first().map(|plan| Arc::clone(&plan.outline));
            let described_s = if plan(&totals) == plan(&previous) { described_s } else { 0 };
            self.snapshots.insert(
                id,
                StatementSnapshot {
                    database: summary.database.as_deref().unwrap_or_default().to_owned(),
                    text: summary
                        .digest
                        .as_ref()
                        .map_or("all others", |(_, text)| &text[..text.floor_char_boundary(TEXT_BYTES_MAX)])
                        .to_owned(),
                    totals,
                    described_s,
                },
            );
        }
    }
}

impl StatementSnapshot {
    /// Builds the description, merging in the plans that other servers have recorded.
    fn description(&self, id: u64, stored: Option<Description>) -> Description {
        let mut plans = self.totals.plans.clone();
        let stored_plans = stored.into_iter().flat_map(|stored| stored.plans);
        plans.extend(
            stored_plans.filter(|other| self.totals.plans.iter().all(|local| local.outline != other.outline)),
        );
        plans.sort_by_key(|plan| std::cmp::Reverse(plan.seen_ms));
        plans.truncate(PLANS_MAX);
        Description { id, database: self.database.clone(), text: self.text.clone(), plans }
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
    let descriptions: Vec<Description> = records::scan_records(client, DESCRIPTIONS.as_bytes()).await?;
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
