//! The configuration keys of releases up to 0.4 that have been renamed or removed. Old names remain aliases.

use toml::{Table, Value};

/// The form in which an old key gave its value.
#[derive(Clone, Copy)]
enum Form {
    Same,
    Bytes,
    Seconds,
    Milliseconds,
    Negated,
}

/// The table, the old name and the new name of each renamed key.
const RENAMED: &[(&str, &str, &str, Form)] = &[
    ("sql", "status_addr", "status-addr", Form::Same),
    ("sql", "advertise_status_addr", "advertise-status-addr", Form::Same),
    ("sql", "max_connections", "max-connections", Form::Same),
    ("sql", "secure_file_priv", "secure-file-priv", Form::Same),
    ("sql", "backup_dir", "backup-dir", Form::Same),
    ("sql", "slow_query_log", "slow-query-log", Form::Same),
    ("sql", "slow_query_log_file", "slow-query-log-file", Form::Same),
    ("sql", "audit_log_file", "audit-log-file", Form::Same),
    ("sql", "root_password_file", "root-password-file", Form::Same),
    ("sql", "proxy_protocol_networks", "proxy-protocol-networks", Form::Same),
    ("sql", "skip_grant_tables", "skip-grant-tables", Form::Same),
    ("sql", "ignore_stored_variables", "ignore-stored-variables", Form::Same),
    ("sql", "memory_quota_query_bytes", "memory-quota-query", Form::Bytes),
    ("sql", "memory_quota_total_bytes", "memory-quota-total", Form::Bytes),
    ("sql", "shutdown_delay_seconds", "shutdown-delay", Form::Seconds),
    ("sql", "graceful_shutdown_seconds", "graceful-shutdown", Form::Seconds),
    ("sql", "gc_life_time_seconds", "gc-life-time", Form::Seconds),
    ("sql", "long_query_time_seconds", "long-query-time", Form::Seconds),
    ("sql.tls", "off", "enabled", Form::Negated),
    ("pd", "log-size-bytes-max", "log-size-max", Form::Bytes),
    ("pd", "election-timeout-ms", "election-timeout", Form::Milliseconds),
    ("pd", "tso-window-ms", "tso-window", Form::Milliseconds),
    ("pd", "watch-progress-interval-ms", "watch-progress-interval", Form::Milliseconds),
    ("pd", "store-disconnected-ms", "store-disconnected", Form::Milliseconds),
];

/// The table and the name of each key that no longer has an effect.
const REMOVED: &[(&str, &str)] = &[("kv.raft", "optimizations"), ("kv.raft", "simulated-delay")];

/// Returns the table `path` of a node's file, in a file whose top level stands for the table `root`.
fn table_at<'a>(file: &'a mut Table, root: &str, path: &str) -> Option<&'a mut Table> {
    let mut names = path.strip_prefix(root)?.split('.').filter(|name| !name.is_empty());
    names.try_fold(file, |table, name| table.get_mut(name)?.as_table_mut())
}

/// Deletes the removed keys from a file, and returns their full names. `root` is as for [`rename`].
pub fn remove(file: &mut Table, root: &str) -> Vec<String> {
    let remove = |&(path, name): &(&str, &str)| {
        table_at(file, root, path)?.remove(name).map(|_| format!("{path}.{name}"))
    };
    REMOVED.iter().filter_map(remove).collect()
}

/// Gives the old keys of a file their new names. `root` is the table that the file's top level stands for,
/// such as `sql`, or empty. Returns whether there were any.
///
/// # Errors
///
/// Fails if a key is set under both names, or if an old key has a value of the wrong type.
pub fn rename(file: &mut Table, root: &str) -> Result<bool, String> {
    let mut has_old_keys = false;
    for (path, old, new, form) in RENAMED {
        let table = table_at(file, root, path);
        let Some((value, table)) = table.and_then(|table| Some((table.remove(*old)?, table))) else {
            continue;
        };
        let value = match (form, value) {
            (Form::Same, value) => value,
            (Form::Bytes, Value::Integer(bytes)) => format!("{bytes}B").into(),
            (Form::Seconds, Value::Integer(seconds)) => format!("{seconds}s").into(),
            (Form::Seconds, Value::Float(seconds)) => format!("{:.0}ms", seconds * 1e3).into(),
            (Form::Milliseconds, Value::Integer(ms)) => format!("{ms}ms").into(),
            (Form::Negated, Value::Boolean(is_set)) => (!is_set).into(),
            (_, value) => return Err(format!("{old} cannot be {value}; its new name is {new}")),
        };
        if table.insert((*new).to_owned(), value).is_some() {
            return Err(format!("{old} is the old name of {new}; remove one of them"));
        }
        has_old_keys = true;
    }
    Ok(has_old_keys)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::PlaygroundConfig;

    fn renamed(text: &str, root: &str) -> Result<Table, String> {
        let mut file = text.parse().unwrap();
        rename(&mut file, root).map(|_| file)
    }

    #[test]
    fn old_keys_mean_what_they_did() {
        let old = "pd.tso-window-ms = 500\n[sql]\nbackup_dir = '/b'\nlong_query_time_seconds = 0.25\n\
            gc_life_time_seconds = 60\nmemory_quota_total_bytes = 67108864\ntls.off = true\nvariables.max_connections = 5";
        let new = "pd.tso-window = '500ms'\n[sql]\nbackup-dir = '/b'\nlong-query-time = '250ms'\n\
            gc-life-time = '1m'\nmemory-quota-total = '64MiB'\ntls.enabled = false\nvariables.max_connections = 5";
        let old: PlaygroundConfig = renamed(old, "").unwrap().try_into().unwrap();
        assert_eq!(old, toml::from_str(new).unwrap());
        assert_eq!(renamed("tls.off = false", "sql"), renamed("tls.enabled = true", "sql"));
        assert!(renamed("backup_dir = 'a'\nbackup-dir = 'b'", "sql").unwrap_err().contains("remove one"));
        assert!(renamed("tso-window-ms = '1s'", "pd").unwrap_err().contains("tso-window"));
    }

    #[test]
    fn removed_keys_are_ignored() {
        let text =
            "[raft]\nsimulated-delay = '2ms'\nlog-writer = false\n[raft.optimizations]\nbatching = false";
        let mut file: Table = text.parse().unwrap();
        assert_eq!(remove(&mut file, "kv"), ["kv.raft.optimizations", "kv.raft.simulated-delay"]);
        let config: rutile_kv_server::Config = file.try_into().unwrap();
        assert!(!config.raft.log_writer);
    }
}
