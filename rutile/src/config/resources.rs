//! The settings that belong to the process as a whole, whatever roles it runs: its memory limit, its spill
//! files, its master key and the export of its traces.
//!
//! The defaults of other settings derive from the memory limit, so these are read before the rest of the
//! file.

use std::path::{Path, PathBuf};

use rutile_base::units::ByteSize;
use rutile_base::{memory, spill, system_memory};
use rutile_encryption::{KeySource, MasterKey};
use serde::{Deserialize, Serialize};

use super::set_option;
use crate::cli::CommonArgs;
use crate::error::{Error, Result};
use crate::{permissions, traces};

/// The keys of [`Resources`], at the top level of every kind of file.
pub(super) const KEYS: [&str; 7] = [
    "memory-limit",
    "spill-limit",
    "spill-dir",
    "encryption-key",
    "trace-endpoint",
    "trace-sample-ratio",
    "trace-rate-limit",
];
/// Below this limit, the executable and the fixed buffers would leave no memory for work.
const MEMORY_LIMIT_MIN: ByteSize = ByteSize::mib(512);

/// The settings of a server process. The flags of the same names describe them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct Resources {
    memory_limit: Option<ByteSize>,
    spill_limit: Option<ByteSize>,
    spill_dir: Option<PathBuf>,
    encryption_key: Option<String>,
    trace_endpoint: Option<String>,
    trace_sample_ratio: Option<f64>,
    trace_rate_limit: Option<u32>,
}

impl Resources {
    /// Loads the settings from a file and flags, and sets the memory limit of the process. Call it before
    /// loading the rest of the configuration.
    ///
    /// # Errors
    ///
    /// Fails with `Config` if a value is invalid.
    pub fn load(args: &CommonArgs) -> Result<Resources> {
        let resources = Resources::parse(args)?;
        if let Some(limit) = resources.memory_limit {
            let available = ByteSize(system_memory::memory_bytes() as u64);
            if limit > available {
                // Logging starts only once the configuration is known.
                eprintln!("rutile: warning: memory-limit is lowered to the size of the machine or container");
            }
            memory::set_limit_bytes(limit.min(available).bytes() as usize);
        }
        Ok(resources)
    }

    fn parse(args: &CommonArgs) -> Result<Resources> {
        let mut resources = Resources::default();
        // A file that cannot be read, or is not TOML, is reported when the rest of it is loaded.
        if let Some(path) = &args.config
            && let Ok(text) = std::fs::read_to_string(path)
            && text.parse::<toml::Table>().is_ok()
        {
            resources = toml::from_str(&text).map_err(|error| {
                Error::Config(format!("configuration file {}: {}", path.display(), error.message()))
            })?;
        }
        set_option(&mut resources.memory_limit, &args.memory_limit);
        set_option(&mut resources.spill_limit, &args.spill_limit);
        set_option(&mut resources.spill_dir, &args.spill_dir);
        set_option(&mut resources.encryption_key, &args.encryption_key);
        set_option(&mut resources.trace_endpoint, &args.trace_endpoint);
        set_option(&mut resources.trace_sample_ratio, &args.trace_sample_ratio);
        set_option(&mut resources.trace_rate_limit, &args.trace_rate_limit);
        resources.trace_settings()?;
        if resources.memory_limit.is_some_and(|limit| limit < MEMORY_LIMIT_MIN) {
            return Err(Error::Config(format!("memory-limit must be at least {MEMORY_LIMIT_MIN}")));
        }
        Ok(resources)
    }

    fn trace_settings(&self) -> Result<Option<traces::Settings>> {
        traces::Settings::new(self.trace_endpoint.as_deref(), self.trace_sample_ratio, self.trace_rate_limit)
    }

    /// Starts to export traces, if a collector is configured.
    ///
    /// # Errors
    ///
    /// Fails if the exporter cannot start.
    pub fn start_tracing(&self) -> Result<()> {
        self.trace_settings()?.map_or(Ok(()), traces::Settings::start)
    }

    /// Reads the master key, if one is configured, and makes it that of the process.
    ///
    /// # Errors
    ///
    /// Fails if the key cannot be read.
    pub fn install_master_key(&self) -> Result<Option<MasterKey>> {
        install_master_key(self.encryption_key.as_deref())
    }

    /// Closes an empty data directory to other users, and starts to report the configured paths that are open
    /// to them.
    pub fn protect_files(&self, data_dir: Option<&Path>, sql: Option<&rutile_engine::config::Config>) {
        let mut paths = Vec::new();
        if let Some(dir) = data_dir {
            permissions::close_if_empty(dir);
            paths.push(dir.to_owned());
        }
        if let Some(KeySource::File(path)) = self.encryption_key.as_deref().map(KeySource::parse) {
            paths.push(path);
        }
        if let Some(sql) = sql {
            paths.extend(
                [&sql.backup_dir, &sql.audit_log_file, &sql.slow_query_log_file]
                    .into_iter()
                    .flatten()
                    .cloned(),
            );
        }
        permissions::watch(paths);
    }

    /// Places the spill files, and starts to enforce the memory limit.
    pub fn apply(&self, data_dir: Option<&Path>) {
        let dir = self.spill_dir.clone().or_else(|| data_dir.map(|dir| dir.join("tmp")));
        spill::configure(dir.unwrap_or_else(system_spill_dir), self.spill_limit.map(ByteSize::bytes));
        crate::memory::enable_monitor();
    }
}

/// Reads the master key that the value of `--encryption-key` names, and makes it that of the process.
pub(crate) fn install_master_key(option: Option<&str>) -> Result<Option<MasterKey>> {
    let Some(option) = option else { return Ok(None) };
    let key = MasterKey::load(KeySource::parse(option))?;
    rutile_base::encryption::install(key.clone());
    Ok(Some(key))
}

/// Returns the spill directory of a process without a data directory. `/tmp` comes last, because it is often
/// in memory.
fn system_spill_dir() -> PathBuf {
    let on_disk = Path::new("/var/tmp");
    if std::env::var_os("TMPDIR").is_none() && tempfile::tempfile_in(on_disk).is_ok() {
        return on_disk.to_owned();
    }
    std::env::temp_dir()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{NodeConfig, read};

    #[test]
    fn resources_are_set_at_the_top_of_any_file_or_by_flags() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rutile.toml");
        let text = "memory-limit = '2GiB'\nspill-limit = '1GiB'\nspill-dir = '/a'\ndata-dir = '/b'\n";
        std::fs::write(&path, text).unwrap();
        assert_eq!(read::<NodeConfig>(Some(&path), "").unwrap().data_dir, Path::new("/b"));
        assert_eq!(read::<rutile_kv_server::Config>(Some(&path), "kv").unwrap().data_dir, Path::new("/b"));

        let mut args = CommonArgs { config: Some(path), ..CommonArgs::default() };
        args.spill_limit = Some(ByteSize::mib(5));
        let printed = toml::to_string(&Resources::parse(&args).unwrap()).unwrap();
        assert_eq!(printed, "memory-limit = \"2GiB\"\nspill-limit = \"5MiB\"\nspill-dir = \"/a\"\n");
        args.memory_limit = Some(ByteSize::mib(100));
        assert!(Resources::parse(&args).unwrap_err().to_string().contains("at least 512MiB"));
    }
}
