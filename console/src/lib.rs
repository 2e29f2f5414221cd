//! The console: pages on the status port of every SQL server, made there and without scripts.
//!
//! `recorder` adds what this server has done to the `history` in the cluster; [`survey`] asks all processes how they are, and [`findings`] says
//! what is to be done about it; `login` lets accounts in; `pages` show it all.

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

use parking_lot::Mutex;
use rutile_net::Door;
use rutile_sql::instance::Instance;
use rutile_sql::server::status;
use tokio::net::TcpListener;

/// What pages and recorder share.
struct Console {
    instance: Arc<Instance>,
    /// The last one: it is there when the cluster is not.
    survey: Mutex<Option<Arc<survey::Survey>>>,
    /// Signs sessions; the same on all servers.
    secret: OnceLock<ring::hmac::Key>,
}

/// Serves a status port and records history, until the server stops.
pub async fn serve(instance: Arc<Instance>, listener: TcpListener, metrics_beside: fn() -> String) {
    let console = Arc::new(Console {
        instance: Arc::clone(&instance),
        survey: Mutex::default(),
        secret: OnceLock::new(),
    });
    let router =
        status::router(Arc::clone(&instance), metrics_beside).merge(pages::router(Arc::clone(&console)));
    let serving = rutile_net::serve(listener, router, Door::OPEN, instance.shutdown.cancelled(), drop);
    tokio::join!(serving, recorder::run(&console), servers::keep_entry(&console));
}
