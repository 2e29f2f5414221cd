//! The data that a server provides to `rutile bug-report`: its recent log, settings and global variables.
//!
//! Invariant: secrets and row data do not leave the process this way. Nothing here searches for them. Instead,
//! every text is withheld unless it is known to be harmless, so a new log field, configuration key or variable
//! is private by default.

mod log;
mod settings;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rutile_cluster::peers::{PeerRequest, Peers};
use rutile_engine::instance::Instance;
use rutile_net::Vitals;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(crate) use self::log::{RecentLog, record_panic};
pub(crate) use self::settings::without_secrets;
use crate::config::Resources;

/// Stands for a text that is not known to be harmless.
pub(crate) const WITHHELD: &str = "…";

static SETTINGS: Mutex<Value> = Mutex::new(Value::Null);
/// The SQL server of this process, and the advertised address of its status port.
static SQL_SERVER: Mutex<Option<(Weak<Instance>, String)>> = Mutex::new(None);

/// The diagnostics of a process.
#[derive(Serialize, Deserialize)]
pub(crate) struct Diagnostics {
    /// Equals [`Vitals::process_id`].
    pub process_id: u64,
    /// The release, and the resources of the machine.
    pub process: Value,
    /// The address of the status port, if the process runs a SQL server.
    pub status_address: Option<String>,
    /// The most recent lines, oldest first.
    pub log: Vec<String>,
    pub settings: Value,
    /// The global variables, if the process runs a SQL server.
    pub variables: Option<BTreeMap<String, String>>,
}

impl Diagnostics {
    fn current() -> Diagnostics {
        let vitals = Vitals::current();
        let (instance, status_address) = SQL_SERVER.lock().clone().unzip();
        let instance = instance.as_ref().and_then(Weak::upgrade);
        Diagnostics {
            process_id: vitals.process_id,
            process: json!({
                "release": vitals.release,
                "architecture": std::env::consts::ARCH,
                "cpus": std::thread::available_parallelism().ok(),
                "memory_limit_bytes": rutile_base::memory::limit_bytes(),
                "open_files_max": vitals.open_files_max,
                "is_encrypted": vitals.master_key_id.is_some(),
                "uses_tls": vitals.certificate_expires_s.is_some(),
            }),
            status_address,
            log: log::lines(),
            settings: SETTINGS.lock().clone(),
            variables: instance.map(|instance| settings::variables(&instance.globals())),
        }
    }
}

/// Asks a SQL server for its [`Diagnostics`]. A separate SQL server has no port with `/diagnostics`.
#[derive(Serialize, Deserialize)]
pub(crate) struct GetDiagnostics;

impl PeerRequest for GetDiagnostics {
    const METHOD: &'static str = "diagnostics";
    type Response = Diagnostics;
}

/// Records the configuration of this process, and starts to answer requests for `/diagnostics`.
pub(crate) fn install(resources: &Resources, config: &impl Serialize) {
    let mut settings = serde_json::Map::new();
    for part in [serde_json::to_value(resources), serde_json::to_value(config)] {
        if let Ok(Value::Object(keys)) = part {
            settings.extend(keys);
        }
    }
    *SETTINGS.lock() = without_secrets(Value::Object(settings));
    rutile_net::diagnostics::install(|| json!(Diagnostics::current()));
}

/// Adds a SQL server's variables to the diagnostics, and makes it answer [`GetDiagnostics`].
pub(crate) fn add_sql_server(instance: &Arc<Instance>, peers: &Peers) {
    *SQL_SERVER.lock() = Some((Arc::downgrade(instance), peers.endpoint().address));
    peers.handle(|GetDiagnostics| std::future::ready(Diagnostics::current()));
}
