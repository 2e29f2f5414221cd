//! The parts of the configuration and of the global variables that a bug report may show.

use std::collections::BTreeMap;

use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_engine::variables::definitions::{Scopes, VARIABLES, VariableKind};
use rutile_engine::variables::{VariableValues, value_in};
use serde_json::Value;

use super::WITHHELD;

/// The configuration keys whose text is shown.
const SHOWN_KEYS: &[&str] = &[
    "addr",
    "advertise-addr",
    "advertise-client-addr",
    "advertise-host",
    "advertise-status-addr",
    "client-addr",
    "host",
    "initial-cluster",
    "join",
    "location-labels",
    "log-level",
    "paused-schedulers",
    "peer-addr",
    "preferred-zone",
    "sql-host",
    "status-addr",
];

/// Withholds all texts of a configuration, except for sizes, durations and those of [`SHOWN_KEYS`]. Numbers and
/// booleans stay.
pub(crate) fn without_secrets(value: Value) -> Value {
    match value {
        Value::Object(table) => {
            let entries = table.into_iter().map(|(key, value)| {
                let value = if SHOWN_KEYS.contains(&key.as_str()) { value } else { without_secrets(value) };
                (key, value)
            });
            Value::Object(entries.collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(without_secrets).collect()),
        Value::String(text) if !text.is_empty() && !is_quantity(&text) => WITHHELD.into(),
        other => other,
    }
}

fn is_quantity(text: &str) -> bool {
    (text.ends_with('B') && text.parse::<ByteSize>().is_ok()) || text.parse::<ReadableDuration>().is_ok()
}

/// Returns all global variables. Those that take any text, such as `init_connect`, are shown only while they
/// have their default.
pub(super) fn variables(globals: &VariableValues) -> BTreeMap<String, String> {
    let mut shown = BTreeMap::new();
    for variable in VARIABLES.iter().filter(|variable| variable.scopes != Scopes::Session) {
        let value = value_in(globals, variable).show();
        let is_shown = is_validated(variable.kind) || value.is_empty() || value == variable.default;
        shown.insert(variable.name.to_owned(), if is_shown { value } else { WITHHELD.to_owned() });
    }
    shown
}

/// Returns whether the values of a kind are numbers, or words that the server knows.
fn is_validated(kind: VariableKind) -> bool {
    use VariableKind as Kind;
    matches!(
        kind,
        Kind::Bool
            | Kind::UInt(..)
            | Kind::Double(..)
            | Kind::Enum(_)
            | Kind::Set(_)
            | Kind::Flags
            | Kind::Charset
            | Kind::CharsetOrNull
            | Kind::Collation
            | Kind::Engine
            | Kind::SqlMode
            | Kind::Locale
            | Kind::TimeZone
            | Kind::SystemZone
            | Kind::Isolation
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_known_texts_are_shown() {
        let config = |text: &str| {
            json!({
                "join": ["a:1"],
                "encryption-key": text,
                "sql": { "new-key": [text], "limit": 7, "delay": "5s", "quota": "1GiB", "file": null },
            })
        };
        for secret in ["command:echo key", "123456"] {
            assert_eq!(without_secrets(config(secret)), config(WITHHELD));
        }
    }
}
