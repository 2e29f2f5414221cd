//! The event scheduler.
//!
//! Every SQL server has a timer for each enabled event. When a run is due, `event_scheduler` is ON and
//! `super_read_only` is OFF, the servers try to claim it (see [`event_runs`]), and the one that succeeds
//! starts it in a session of its own. A run is not repeated if its server fails. Of the runs that were
//! missed, only the last can still start. A server with `skip-grant-tables` claims no runs, because they
//! would have all privileges there. Nor does a server claim a run while the definer has used up its
//! [share](crate::instance::account_share) there.

mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rutile_auth::AccountName;
use rutile_base::cpu;
use rutile_base::redact::UserData;
use rutile_catalog::meta::event_runs;
use rutile_catalog::service::now_ms;
use rutile_ddl::logging;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_parser::ast::EventStatus;
use rutile_parser::ast::ProgramKind;
use rutile_parser::text::secrets::redact_message;
use rutile_schema::model::event::{EventInfo, Schedule};
use rutile_schema::model::program::ProgramDetail;
use rutile_schema::model::{CatalogChange, InfoSchema, ProgramKey, StoredProgram};
use rutile_types::TimeZone;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::instance::Instance;
use crate::instance::account_share::UsageGuard;
use crate::session::Session;
use crate::variables::{lookup, system_zone_in, value_in};

/// Interval at which the server's copy of the catalog is checked for changed events.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest time for which a timer sleeps without reading the clock, which may be adjusted.
const SLEEP_MS_MAX: i64 = 1000;
/// A run of a recurring event is skipped if it cannot start within this time.
const DELAY_S_MAX: i64 = 300;
/// Time for which the other servers leave the expiration of an event to the server that claimed its last run.
const EXPIRATION_DELAY_S: i64 = 60;

/// Keeps a timer running for each enabled event, until the task is aborted. Runs are spawned on
/// `connections`.
pub fn run(instance: Arc<Instance>, connections: TaskTracker) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut timers: BTreeMap<ProgramKey, (Arc<StoredProgram>, DropGuard)> = BTreeMap::new();
        let mut creation_times = BTreeSet::new();
        let mut last_schema: Option<Arc<InfoSchema>> = None;
        let mut has_dropped = false;
        loop {
            let schema = instance.catalog.snapshot();
            if last_schema.replace(Arc::clone(&schema)).is_none_or(|last| !last.has_same_events(&schema)) {
                let mut previous = std::mem::take(&mut timers);
                for (database, event) in schema.events() {
                    let Some(info) = event.event().filter(|info| info.status == EventStatus::Enabled) else {
                        continue;
                    };
                    let key = ProgramKey::new(database.id, ProgramKind::Event, &event.name);
                    let unchanged = previous.remove(&key).filter(|(old, _)| old == event);
                    let timer = unchanged.unwrap_or_else(|| {
                        let timer = Timer {
                            instance: Arc::clone(&instance),
                            connections: connections.clone(),
                            database: database.name.clone(),
                            key: key.clone(),
                            event: Arc::clone(event),
                            info: info.clone(),
                        };
                        let stop = instance.drain.closing.child_token();
                        tokio::spawn(timer.run(stop.clone()));
                        (Arc::clone(event), stop.drop_guard())
                    });
                    timers.insert(key, timer);
                }
                let current: BTreeSet<i64> = schema.events().map(|(_, event)| event.created_ms).collect();
                has_dropped |= !creation_times.is_subset(&current);
                creation_times = current;
            }
            drop(schema);
            if has_dropped {
                has_dropped = event_runs::remove_dropped(&instance.client).await.is_err();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
}

/// Starts the runs of one definition of an event.
struct Timer {
    instance: Arc<Instance>,
    connections: TaskTracker,
    database: String,
    key: ProgramKey,
    event: Arc<StoredProgram>,
    info: EventInfo,
}

impl Timer {
    /// Runs until the event expires or `stop` is cancelled. A claim in progress is abandoned only at
    /// shutdown.
    async fn run(self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let now_s = now_ms() / 1000;
            let result = tokio::select! {
                () = self.instance.drain.closing.cancelled() => return,
                result = catch_panic("event scheduler", self.start_due_run(now_s)) => result,
            };
            let wake_s = match result {
                Ok(Some(wake_s)) => wake_s,
                Ok(None) => return,
                Err(error) => {
                    // Conflicts with other servers are expected.
                    tracing::debug!(database = %self.database, event = %self.event.name, %error, "cannot schedule the event; retrying");
                    now_s + 1
                }
            };
            while let Ok(wait_ms @ 1..) = u64::try_from((wake_s * 1000 - now_ms()).min(SLEEP_MS_MAX)) {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(Duration::from_millis(wait_ms)) => {}
                }
                if now_ms() / 1000 + event_runs::AHEAD_S_MAX < now_s {
                    // The cluster time has been set back.
                    break;
                }
            }
        }
    }

    /// Starts the run that is due, if any. Returns when to check again, or `None` if the event has expired.
    async fn start_due_run(&self, now_s: i64) -> Result<Option<i64>> {
        if value_in(&self.instance.globals(), lookup("event_scheduler")?).as_str() != "ON"
            || self.instance.modes().super_read_only
            || self.instance.config.skip_grant_tables
            || !self.instance.catalog.is_current()
        {
            return Ok(Some(now_s + 1));
        }
        let zone = TimeZone::resolve(&self.info.time_zone, &system_zone_in(&self.instance.globals()))?;
        let (last_s, next_s) = schedule::runs_around(&self.info.schedule, &zone, now_s);
        let earliest_s = match self.info.schedule {
            Schedule::At { time_s } => time_s,
            Schedule::Every { .. } => (self.event.altered_ms / 1000).max(now_s - DELAY_S_MAX),
        };
        let due_s = last_s.filter(|time_s| *time_s >= earliest_s);
        let is_replicated = self.instance.catalog.snapshot().is_replicated(&self.database);
        if is_replicated {
            // The source runs the event. The claim keeps a promoted copy from repeating that run.
            if let Some(due_s) = due_s {
                event_runs::claim(&self.instance.client, &self.key, &self.event, due_s).await?;
            }
            return Ok(Some(next_s.unwrap_or(now_s + EXPIRATION_DELAY_S)));
        }
        if let Some(due_s) = due_s {
            let (user, host) = &self.event.definer;
            let share = self.instance.share_of(&AccountName::new(user, host));
            let Some(usage) = share.count_event(&self.instance) else { return Ok(Some(now_s + 1)) };
            if event_runs::claim(&self.instance.client, &self.key, &self.event, due_s).await? {
                let run = execute(
                    Arc::clone(&self.instance),
                    self.database.clone(),
                    Arc::clone(&self.event),
                    usage,
                );
                let run = self.connections.spawn(cpu::scheduled(cpu::Task::new(), Box::pin(run)));
                if next_s.is_none() {
                    let _ = run.await;
                }
            } else if next_s.is_none() && now_s < due_s + EXPIRATION_DELAY_S {
                return Ok(Some(due_s + EXPIRATION_DELAY_S));
            }
        }
        if next_s.is_none() {
            self.instance
                .catalog
                .change(|schema, _| {
                    if self.instance.modes().super_read_only {
                        return Err(Error::OptionPreventsStatement {
                            option: "--super-read-only".to_owned(),
                        });
                    }
                    Ok(match self.expiration(schema) {
                        Some(dropped @ CatalogChange::DropProgram(_)) => {
                            logging::with_server_definitions(vec![dropped], schema)
                        }
                        // Events are disabled on a replica anyway.
                        disabled => disabled.into_iter().collect(),
                    })
                })
                .await?;
        }
        Ok(next_s)
    }

    /// Returns the change that drops or disables the expired event, unless it has been altered.
    fn expiration(&self, schema: &InfoSchema) -> Option<CatalogChange> {
        let (database, stored) = schema.program(&self.database, ProgramKind::Event, &self.event.name)?;
        if database.id != self.key.database || *stored != self.event {
            return None;
        }
        if !self.info.preserve {
            return Some(CatalogChange::DropProgram(self.key.clone()));
        }
        let detail = ProgramDetail::Event(EventInfo { status: EventStatus::Disabled, ..self.info.clone() });
        Some(CatalogChange::PutProgram(
            database.id,
            Arc::new(StoredProgram { detail, ..StoredProgram::clone(stored) }),
        ))
    }
}

/// Runs the body of an event in a new session, and logs a failure.
async fn execute(instance: Arc<Instance>, database: String, event: Arc<StoredProgram>, _usage: UsageGuard) {
    let result = match instance.connect(event.definer.1.clone()) {
        Ok(connection) => {
            let mut session = Session::for_event(Arc::clone(&instance), Arc::clone(&connection), &event);
            connection.set_database(Some(&database));
            let cancel =
                connection.begin("Connect", Some((event.body.clone().into(), event.parse_options())));
            let run = catch_panic("event", session.run_event(&database, &event, cancel));
            let result = connection.leased_locks.fence(&instance.catalog, run).await;
            session.close().await;
            result
        }
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        tracing::error!(%database, event = %event.name, code = error.code(), error = %UserData(redact_message(&error.to_string())), "event failed");
    }
}
