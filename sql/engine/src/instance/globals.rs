//! A server's global variables, and their effects on it.
//!
//! The cluster's values are part of the catalog. A server applies them, with their effects, before the
//! snapshot that contains them becomes current. They therefore hold on every server that has loaded the
//! schema version.

use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use rutile_binlog::service as binlog;
use rutile_catalog::Catalog;
use rutile_catalog::service::definition_limits::{self, DefinitionLimits};
use rutile_catalog::service::system_zone;
use rutile_error::Result;
use rutile_monitor::slow_log::SlowLogSettings;
use rutile_schema::model::variables::{PARTIAL_REVOKES, StoredVariables};
use rutile_types::TimeZone;

use super::{Instance, VERSION, VERSION_COMMENT};
use crate::config::Config;
use crate::variables::layers::{Assignment, Layers, activate_pending, configured_values};
use crate::variables::{VariableValue, VariableValues, system_zone_in, value_by_name};

/// The global variables that restrict writes and logins.
#[derive(Debug, Clone, Copy, Default)]
pub struct Modes {
    /// `read_only`
    pub read_only: bool,
    /// `super_read_only`, which implies `read_only`.
    pub super_read_only: bool,
    /// `offline_mode`
    pub offline: bool,
}

impl Modes {
    /// Extracts the modes from the global variables.
    pub fn of(globals: &VariableValues) -> Modes {
        let is_on = |name| value_by_name(globals, name).is_on();
        Modes {
            read_only: is_on("read_only"),
            super_read_only: is_on("super_read_only"),
            offline: is_on("offline_mode"),
        }
    }
}

/// The global variables of one server.
pub(super) struct Globals {
    /// Locked while the values are computed and applied.
    layers: Mutex<Layers>,
    values: RwLock<Arc<VariableValues>>,
    modes: RwLock<Modes>,
}

impl Globals {
    pub(super) fn new(config: &Config, catalog: &Catalog) -> Globals {
        let stored = Arc::clone(catalog.snapshot().variables());
        let ignored_revision = if config.ignore_stored_variables { stored.revision } else { 0 };
        let layers =
            Layers { configured: configured(config, catalog), stored, ignored_revision, ..Layers::default() };
        Globals {
            values: RwLock::new(Arc::new(layers.resolve())),
            layers: Mutex::new(layers),
            modes: RwLock::default(),
        }
    }
}

impl Instance {
    /// Returns the global variables that differ from their compiled-in defaults.
    pub fn globals(&self) -> Arc<VariableValues> {
        self.globals.values.read().clone()
    }

    /// Returns the current modes.
    pub fn modes(&self) -> Modes {
        *self.globals.modes.read()
    }

    /// Applies the stored variables, now and whenever they change.
    pub(super) fn follow_stored_variables(self: &Arc<Self>) {
        if let Err(error) = self.slow_log.check(&slow_log_settings(&self.globals())) {
            tracing::error!(%error, "cannot write the slow-query log: check slow_query_log_file in the configuration");
        }
        let instance = Arc::downgrade(self);
        self.catalog.observe_variables(move |stored| {
            if let Some(instance) = instance.upgrade() {
                instance.change_layers(|layers| layers.stored = Arc::clone(stored));
            }
        });
    }

    /// Makes the changes to the stored variables that await the start of a server: the values of SET
    /// PERSIST_ONLY, a configured `partial_revokes`, and a missing time zone.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub fn activate_stored_variables(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let stored = Arc::clone(self.catalog.snapshot().variables());
            let activates = !self.config.ignore_stored_variables && !stored.pending.is_empty();
            let is_complete = !self.lacks_partial_revokes(&stored) && !system_zone::is_missing(&stored);
            if !activates && is_complete {
                return Ok(());
            }
            let changed = self.catalog.change_variables(|stored| {
                if activates {
                    if self.catalog.snapshot().accounts().has_restrictions() {
                        stored.pending.retain(|pending| pending.name != PARTIAL_REVOKES);
                    }
                    activate_pending(stored);
                }
                if self.lacks_partial_revokes(stored) {
                    stored.enable_partial_revokes();
                }
                system_zone::initialize(stored);
                Ok(())
            });
            changed.await
        })
    }

    /// Returns whether the configuration turns on `partial_revokes` and no value is stored. It must then be
    /// stored, because all servers have to agree on it.
    pub(crate) fn lacks_partial_revokes(&self, stored: &StoredVariables) -> bool {
        stored.active.iter().all(|active| active.name != PARTIAL_REVOKES)
            && self.globals.layers.lock().configured.get(PARTIAL_REVOKES).is_some_and(VariableValue::is_on)
    }

    /// Returns the global variables that would result from `assignments`.
    pub(crate) fn globals_after(&self, assignments: &[Assignment]) -> VariableValues {
        let mut layers = self.globals.layers.lock().clone();
        let stored = Arc::make_mut(&mut layers.stored);
        stored.revision += 1;
        for assignment in assignments {
            assignment.store(stored);
            assignment.apply_locally(&mut layers.local);
        }
        layers.resolve()
    }

    /// Returns the assignments that give a cluster with the variables `current` the values of one with
    /// `wanted`, if both have this server's configuration.
    pub(crate) fn assignments_between(
        &self,
        current: &Arc<StoredVariables>,
        wanted: &Arc<StoredVariables>,
    ) -> Vec<Assignment> {
        let configured = self.globals.layers.lock().configured.clone();
        Layers { configured, stored: Arc::clone(current), ..Layers::default() }.assignments_to(wanted)
    }

    /// Checks that this server could write the slow-query log under `globals`.
    pub(crate) fn check_slow_log(&self, globals: &VariableValues) -> std::io::Result<()> {
        self.slow_log.check(&slow_log_settings(globals))
    }

    /// Applies the assignments to per-node variables.
    pub(crate) fn assign_locally(&self, assignments: &[Assignment]) {
        self.change_layers(|layers| {
            assignments.iter().for_each(|assignment| assignment.apply_locally(&mut layers.local));
        });
    }

    fn change_layers(&self, change: impl FnOnce(&mut Layers)) {
        let mut layers = self.globals.layers.lock();
        change(&mut layers);
        let values = Arc::new(layers.resolve());
        *self.globals.values.write() = Arc::clone(&values);
        self.slow_log.configure(slow_log_settings(&values));
        self.binlog.configure(binlog::Settings::new(|name| values.get(name).map(VariableValue::as_u64)));
        self.catalog.configure_definition_limits(DefinitionLimits {
            total_bytes: value_by_name(&values, definition_limits::TOTAL_VARIABLE).as_u64() as usize,
            database_bytes: value_by_name(&values, definition_limits::DATABASE_VARIABLE).as_u64() as usize,
        });
        let modes = Modes::of(&values);
        *self.globals.modes.write() = modes;
        // A login marks its connection before it reads the modes, so it is either refused or found here.
        for connection in self.connections.iter().filter(|entry| modes.offline && entry.is_ordinary_client())
        {
            connection.kill();
        }
    }
}

/// Returns the values that the configuration and the creation of the cluster determine.
fn configured(config: &Config, catalog: &Catalog) -> VariableValues {
    let mut values = VariableValues::default();
    values.insert("version", VariableValue::text(VERSION));
    values.insert("version_comment", VariableValue::text(VERSION_COMMENT));
    values.insert("port", VariableValue::UInt(u64::from(config.addr.port())));
    values.insert("bind_address", VariableValue::text(config.addr.ip().to_string()));
    values.insert("lower_case_table_names", VariableValue::UInt(u64::from(catalog.name_case())));
    values.insert("max_connections", VariableValue::UInt(u64::from(config.max_connections)));
    values.insert("require_secure_transport", VariableValue::Bool(config.tls.require));
    values.insert("rutile_mem_quota_query", VariableValue::UInt(config.query_quota_bytes() as u64));
    values.insert("rutile_history_retention", VariableValue::UInt(config.gc_life_time.0.as_secs()));
    let slow_log = config.slow_query_log_file.as_deref().unwrap_or(Path::new("slow.log"));
    values.insert("slow_query_log", VariableValue::Bool(config.slow_query_log));
    values.insert("slow_query_log_file", VariableValue::text(slow_log.display().to_string()));
    values.insert("long_query_time", VariableValue::Double(config.long_query_time.0.as_secs_f64()));
    if let Some(directory) = &config.secure_file_priv {
        values.insert("secure_file_priv", VariableValue::text(directory.as_str()));
    }
    if let Ok(hostname) = std::fs::read_to_string("/etc/hostname") {
        values.insert("hostname", VariableValue::text(hostname.trim()));
    }
    values.extend(configured_values(&config.variables).expect("the configuration has been validated"));
    values
}

fn slow_log_settings(globals: &VariableValues) -> SlowLogSettings {
    let value = |name| value_by_name(globals, name);
    let output = value("log_output");
    let logs_to = |destination| output.as_str().split(',').any(|word| word == destination);
    let none = logs_to("NONE");
    SlowLogSettings {
        enabled: value("slow_query_log").is_on(),
        path: value("slow_query_log_file").as_str().to_owned(),
        to_file: logs_to("FILE") && !none,
        to_table: logs_to("TABLE") && !none,
        log_full_scans: value("log_queries_not_using_indexes").is_on(),
        full_scans_per_minute_max: value("log_throttle_queries_not_using_indexes").as_u64(),
        admin_statements: value("log_slow_admin_statements").is_on(),
        extra: value("log_slow_extra").is_on(),
        local_zone: (value("log_timestamps").as_str() == "SYSTEM")
            .then(|| TimeZone::system(&system_zone_in(globals))),
        header: header(globals),
    }
}

/// Returns the header of MySQL's slow-query log. Tools skip it only if it starts with the program's path and
/// names a socket.
fn header(globals: &VariableValues) -> String {
    let value = |name| value_by_name(globals, name).show();
    let program = std::env::current_exe().unwrap_or_else(|_| "/rutile".into());
    format!(
        "{}, Version: {} ({}). started with:\nTcp port: {}  Unix socket: none\nTime                 Id Command    Argument\n",
        program.display(),
        value("version"),
        value("version_comment"),
        value("port"),
    )
}
