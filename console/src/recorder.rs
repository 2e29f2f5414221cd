//! Periodically records this server's statement statistics in the history. The leader also records store
//! metrics and key access samples.

use std::collections::{BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use rutile_catalog::meta;
use rutile_client::{Client, Feature};
use rutile_error::Result;
use rutile_error::panic::contained;
use rutile_monitor::statements::{PlanSample, Summary, Totals};
use rutile_net::now_ms;
use serde::{Deserialize, Serialize};

use crate::Console;
use crate::history::{Cost, PERIODS, Sample};
use crate::key_samples::Spot;
use crate::survey::Survey;
use crate::timeout::briefly;

const TICK_S: u64 = PERIODS[0].slot_s;
/// Interval after which a statement's description is rewritten. It is also rewritten when its plan changes.
const DESCRIBE_S: u64 = 300;
const SWEEP_S: u64 = 3600;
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
struct Known {
    database: String,
    text: String,
    totals: Totals,
    described_s: u64,
}

#[derive(Default)]
struct Recorder {
    known: HashMap<u64, Known>,
    until_s: u64,
    swept_s: u64,
}

/// Records history until the server stops. Shutdown never interrupts a transaction, because the next start
/// would have to wait for its locks.
pub async fn run(console: &Console) {
    let (mut recorder, instance) = (
        Recorder { until_s: now_ms() / 1000, swept_s: now_ms() / 1000, ..Recorder::default() },
        &console.instance,
    );
    loop {
        let pause = tokio::time::sleep(Duration::from_millis(TICK_S * 1000 - now_ms() % (TICK_S * 1000) + 1));
        let stops = instance.shutdown.run_until_cancelled(pause).await.is_none();
        if let Err(error) = contained("history", recorder.turn(console, stops)).await {
            tracing::debug!(%error, "failed to record console history");
        }
        if stops {
            return;
        }
    }
}

impl Recorder {
    async fn turn(&mut self, console: &Console, stops: bool) -> Result<()> {
        let (instance, client) = (&console.instance, &console.instance.client);
        let until_s = if stops { now_ms().div_ceil(1000) } else { now_ms() / 1000 / TICK_S * TICK_S };
        let mut sample =
            Sample { from_s: std::mem::replace(&mut self.until_s, until_s), until_s, ..Sample::default() };
        self.add_statements(&mut sample, instance.statements.list());
        let mut leads = false;
        if !stops {
            let survey = console.survey_anew().await;
            crate::login::secret(console).await?;
            leads = instance.catalog.leads().await?;
            if leads {
                add_stores(&mut sample, &survey, client).await;
            }
        }
        sample.bound();
        sample.record(client).await?;
        for (id, known) in &mut self.known {
            if sample.statements.contains_key(id) && until_s > known.described_s + DESCRIBE_S {
                meta::update(client, &Description::key(*id), |before| Some(known.description(*id, before)))
                    .await?;
                known.described_s = until_s;
            }
        }
        if leads && until_s > self.swept_s + SWEEP_S {
            self.swept_s = until_s;
            sweep(client).await?;
        }
        Ok(())
    }

    fn add_statements(&mut self, sample: &mut Sample, statements: Vec<(Arc<Summary>, Totals)>) {
        let mut before = std::mem::take(&mut self.known);
        for (summary, totals) in statements {
            let mut hasher = DefaultHasher::new();
            (&summary.database, summary.digest.as_ref().map(|(hash, _)| hash)).hash(&mut hasher);
            let id = hasher.finish();
            // Ignore the previous snapshot if the summary was reset in between.
            let known = before.remove(&id).filter(|known| known.totals.first_seen == totals.first_seen);
            let (was, described_s) = known.map(|known| (known.totals, known.described_s)).unwrap_or_default();
            if totals.count > was.count {
                let cost = Cost {
                    count: totals.count - was.count,
                    micros: totals.time.wrapping_sub(was.time) / 1_000_000,
                    errors: totals.errors - was.errors,
                    rows: totals.rows_examined - was.rows_examined,
                };
                sample.all += cost;
                sample.statements.insert(id, cost);
                let times = totals.buckets().zip(was.buckets().chain(std::iter::repeat(0))).enumerate();
                times
                    .filter(|(_, (is, was))| is > was)
                    .for_each(|(bucket, (is, was))| *sample.times.entry(bucket).or_default() += is - was);
            }
            let plan = |totals: &Totals| totals.plans.first().map(|plan| Arc::clone(&plan.outline));
            let described_s = if plan(&totals) == plan(&was) { described_s } else { 0 };
            self.known.insert(
                id,
                Known {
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

impl Known {
    /// Builds the description, merging in the plans that other servers have recorded.
    fn description(&self, id: u64, before: Option<Description>) -> Description {
        let mut plans = self.totals.plans.clone();
        let others = before.into_iter().flat_map(|before| before.plans);
        plans.extend(others.filter(|other| self.totals.plans.iter().all(|own| own.outline != other.outline)));
        plans.sort_by_key(|plan| std::cmp::Reverse(plan.seen_ms));
        plans.truncate(PLANS_MAX);
        Description { id, database: self.database.clone(), text: self.text.clone(), plans }
    }
}

async fn add_stores(sample: &mut Sample, survey: &Survey, client: &Client) {
    sample.used_bytes =
        survey.map.stores.iter().map(|store| store.status.used_bytes).reduce(u64::saturating_add);
    sample.regions_lacking_replicas = survey.map.cluster.regions_lacking_replicas;
    let stores = survey
        .map
        .stores
        .iter()
        .filter_map(|store| store.store.id.if_set())
        .filter(|_| client.has(Feature::KeySamples));
    let asked: Vec<_> = stores.map(|store| briefly(client.take_key_samples(store))).collect();
    let keys = futures::future::join_all(asked).await.into_iter().flatten().flatten();
    sample.spots = keys.map(|key| Spot(hex::encode(key.key), key.reads, key.writes)).collect();
}

/// Deletes the descriptions that no slot references any more.
async fn sweep(client: &Client) -> Result<()> {
    let described: Vec<Description> = meta::all(client, DESCRIPTIONS.as_bytes()).await?;
    let mut named = BTreeSet::new();
    for period in PERIODS {
        named.extend(period.read(client).await?.into_iter().flat_map(|sample| sample.statements.into_keys()));
    }
    for description in described {
        if !named.contains(&description.id) {
            meta::update(client, &Description::key(description.id), |_| None::<Description>).await?;
        }
    }
    Ok(())
}
