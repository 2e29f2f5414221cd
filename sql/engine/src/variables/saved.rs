//! The serialized form of a session's system variables, with which it moves to another server.

use std::collections::BTreeMap;
use std::sync::Arc;

use rutile_error::Result;
use serde::{Deserialize, Serialize};

use super::definitions::Scopes;
use super::{SessionVariables, VariableValue, VariableValues, lookup};

#[derive(Serialize, Deserialize)]
enum SavedValue {
    Null,
    Bool(bool),
    UInt(u64),
    DoubleBits(u64),
    Text(Arc<str>),
}

/// The variables that have a session scope and may differ from their defaults.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedVariables {
    /// The global values from when the session started.
    inherited: BTreeMap<String, SavedValue>,
    assigned: BTreeMap<String, SavedValue>,
}

fn has_session_scope(name: &str) -> bool {
    lookup(name).is_ok_and(|variable| variable.scopes != Scopes::Global)
}

fn save(values: &VariableValues) -> BTreeMap<String, SavedValue> {
    let save = |value: &VariableValue| match value {
        VariableValue::Null => SavedValue::Null,
        VariableValue::Bool(on) => SavedValue::Bool(*on),
        VariableValue::UInt(number) => SavedValue::UInt(*number),
        VariableValue::Double(number) => SavedValue::DoubleBits(number.to_bits()),
        VariableValue::Text(text) => SavedValue::Text(Arc::clone(text)),
    };
    let of_session = values.iter().filter(|(name, _)| has_session_scope(name));
    of_session.map(|(name, value)| ((*name).to_owned(), save(value))).collect()
}

fn restore(values: BTreeMap<String, SavedValue>) -> Result<VariableValues> {
    let restore = |value| match value {
        SavedValue::Null => VariableValue::Null,
        SavedValue::Bool(on) => VariableValue::Bool(on),
        SavedValue::UInt(number) => VariableValue::UInt(number),
        SavedValue::DoubleBits(bits) => VariableValue::Double(f64::from_bits(bits)),
        SavedValue::Text(text) => VariableValue::Text(text),
    };
    values.into_iter().map(|(name, value)| Ok((lookup(&name)?.name, restore(value)))).collect()
}

impl SessionVariables {
    /// Returns the serialized form.
    pub fn save(&self) -> SavedVariables {
        let SessionVariables { globals, overrides, revision: _, derived: _ } = self;
        SavedVariables { inherited: save(globals), assigned: save(overrides) }
    }

    /// Restores saved variables. Those without a session scope come from this server's `globals`.
    ///
    /// # Errors
    ///
    /// Fails with `UnknownVariable` if this release lacks one of the variables.
    pub fn restore(saved: SavedVariables, globals: &VariableValues) -> Result<SessionVariables> {
        let mut inherited = restore(saved.inherited)?;
        let of_server = globals.iter().filter(|(name, _)| !has_session_scope(name));
        inherited.extend(of_server.map(|(name, value)| (*name, value.clone())));
        let mut variables = SessionVariables::new(Arc::new(inherited));
        variables.set(restore(saved.assigned)?);
        Ok(variables)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_keeps_the_globals_that_it_has_inherited() {
        let number = VariableValue::UInt;
        let old_globals = [("wait_timeout", number(5)), ("server_id", number(1))];
        let mut variables = SessionVariables::new(Arc::new(old_globals.into_iter().collect()));
        variables.set([("timestamp", VariableValue::Double(1_700_000_000.123_456_7))]);
        let text = serde_json::to_string(&variables.save()).unwrap();
        let new_globals =
            [("wait_timeout", number(6)), ("net_read_timeout", number(7)), ("server_id", number(2))];
        let restored = SessionVariables::restore(
            serde_json::from_str(&text).unwrap(),
            &new_globals.into_iter().collect(),
        )
        .unwrap();
        assert_eq!(restored.derived, variables.derived);
        assert_eq!(restored.get_by_name("server_id"), number(2));

        let of_other_release = serde_json::from_str(&text.replace("timestamp", "time_travel")).unwrap();
        assert!(SessionVariables::restore(of_other_release, &VariableValues::default()).is_err());
    }
}
