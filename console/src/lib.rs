//! Web console: server-rendered pages without JavaScript, served on the status port of every SQL server.
//!
//! - `recorder` writes this server's activity to the `history` that is stored in the cluster.
//! - [`survey`] collects the status of all processes, and [`findings`] derives problems and advice from it.
//! - `login` authenticates accounts.
//! - `pages` renders the results.

mod charts;
pub mod findings;
mod heat;
mod history;
mod key_samples;
mod keys;
mod login;
mod pages;
mod recorder;
mod servers;
pub mod survey;
mod timeout;
mod units;

use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_engine::instance::Instance;
use rutile_server::status;
use rutile_server::status_port::StatusPort;

/// State shared by the pages and the recorder.
struct Console {
    instance: Arc<Instance>,
    /// The latest survey, which remains available when the cluster is not.
    survey: Mutex<Option<Arc<survey::Survey>>>,
    /// Key that signs login sessions. All servers use the same key.
    secret: OnceLock<ring::hmac::Key>,
    ended_sessions: Mutex<login::EndedSessions>,
}

/// Serves the pages of the status port, and records history until the server stops.
pub fn serve(
    instance: Arc<Instance>,
    port: StatusPort,
    extra_metrics: fn() -> String,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let console = Arc::new(Console {
            instance: Arc::clone(&instance),
            survey: Mutex::default(),
            secret: OnceLock::new(),
            ended_sessions: Mutex::default(),
        });
        let router =
            status::router(Arc::clone(&instance), extra_metrics).merge(pages::router(Arc::clone(&console)));
        servers::register_handler(&instance);
        port.serve(router);
        recorder::run(&console).await;
    })
}
