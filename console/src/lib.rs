//! Web console: server-rendered pages without JavaScript, served on the status port of every SQL server.
//!
//! - `recorder` writes this server's activity to the history that is stored in the cluster.
//! - [`survey`] collects the status of all processes, and [`findings`] derives problems and advice from it.
//! - [`progress`] observes the voters, and [`redundancy`] decides from that which processes can be stopped.
//! - [`assessment`] combines these for the console, the metrics and `rutile doctor`.
//! - [`hot_spots`] names the tables and indexes whose load stays on one store.
//! - `regressions` reports the statements that a new plan has slowed down.
//! - [`replication`] checks the replication job, and the way back after a cutover.
//! - `login` authenticates accounts.
//! - `pages` renders the results.

pub mod active_jobs;
pub mod assessment;
mod charts;
mod damage;
mod encryption;
pub mod findings;
mod flame_graph;
mod heat;
pub mod hot_spots;
mod login;
mod pages;
pub mod progress;
mod recorder;
pub mod redundancy;
mod regressions;
pub mod replication;
mod servers;
pub mod survey;
mod timeout;
mod units;
mod window;

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_engine::instance::Instance;
use rutile_server::status::{self, ExtraMetrics};
use rutile_server::status_port::StatusPort;

/// State shared by the pages and the recorder.
struct Console {
    instance: Arc<Instance>,
    started_at: Instant,
    /// The latest periodic assessment, which remains available when the cluster is not.
    assessment: Mutex<Option<Arc<assessment::Assessment>>>,
    /// Key that signs login sessions. All servers use the same key.
    secret: OnceLock<ring::hmac::Key>,
    ended_sessions: Mutex<login::EndedSessions>,
    /// The latest profile that was taken on the profiles page.
    profile: Mutex<Option<Arc<rutile_profile::Profile>>>,
}

/// Serves the pages of the status port, and records history and assesses the cluster until the server stops.
pub fn serve(
    instance: Arc<Instance>,
    port: StatusPort,
    extra_metrics: ExtraMetrics,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let console = Arc::new(Console {
            instance: Arc::clone(&instance),
            started_at: Instant::now(),
            assessment: Mutex::default(),
            secret: OnceLock::new(),
            ended_sessions: Mutex::default(),
            profile: Mutex::default(),
        });
        let assessed = Arc::clone(&console);
        let metrics: ExtraMetrics = Arc::new(move || extra_metrics() + &assessed.health_metrics());
        let router =
            status::router(Arc::clone(&instance), metrics).merge(pages::router(Arc::clone(&console)));
        servers::register_handler(&instance);
        port.serve(router);
        tokio::join!(
            recorder::run(&console),
            instance.shutdown.run_until_cancelled(console.run_assessments())
        );
    })
}
