//! The layers of values from which a server computes its global variables. Each overrides the earlier ones:
//!
//! 1. The compiled-in defaults.
//! 2. The server's configuration.
//! 3. The values that are stored in the catalog, for all servers.
//! 4. The values that SET GLOBAL has given to the [per-node](Variable::is_per_node) variables of this server.

use std::collections::BTreeMap;
use std::sync::Arc;

use rutile_binlog::service as binlog;
use rutile_error::{Error, Result};
use rutile_schema::model::variables::{PARTIAL_REVOKES, SYSTEM_TIME_ZONE, StoredVariable, StoredVariables};
use rutile_types::{Datum, SystemZone};

use super::definitions::{Scopes, Variable, VariableKind, find};
use super::{
    VariableValue, VariableValues, coerce, default_of, lookup, value_by_name, value_in, with_dependents,
};

/// The sources of one server's global variables.
#[derive(Debug, Clone, Default)]
pub struct Layers {
    pub configured: VariableValues,
    pub stored: Arc<StoredVariables>,
    /// The values that this or an earlier revision has stored are ignored.
    pub ignored_revision: u64,
    pub local: VariableValues,
}

impl Layers {
    /// Returns the resulting values.
    pub fn resolve(&self) -> VariableValues {
        let mut values = self.configured.clone();
        for stored in &self.stored.active {
            // The default retention could purge a binary log that is meant to be kept.
            let governs_binlog = binlog::Settings::VARIABLES.contains(&stored.name.as_str());
            if stored.revision <= self.ignored_revision && !governs_binlog {
                continue;
            }
            match parse(&stored.name, stored.value.as_deref()) {
                Ok((variable, value)) => values.extend(with_dependents(variable.name, value)),
                Err(error) => tracing::warn!(variable = stored.name, %error, "ignoring a stored value"),
            }
        }
        values.extend(self.local.clone());
        values.insert(SYSTEM_TIME_ZONE, VariableValue::text(self.stored.system_zone().to_string()));
        values.remove(PARTIAL_REVOKES);
        values.extend(self.stored.partial_revokes().then_some((PARTIAL_REVOKES, VariableValue::Bool(true))));
        if value_by_name(&values, "super_read_only").is_on() {
            values.insert("read_only", VariableValue::Bool(true));
        }
        values
    }

    /// Returns the assignments that lead to the values which the stored variables `wanted` would give. Their
    /// order matters, because one variable can change another.
    pub fn assignments_to(mut self, wanted: &Arc<StoredVariables>) -> Vec<Assignment> {
        let goal = Layers { stored: Arc::clone(wanted), ..self.clone() }.resolve();
        let current = Arc::clone(&self.stored);
        let mut names: Vec<&str> = Vec::new();
        names.extend(wanted.system_time_zone.as_ref().map(|_| SYSTEM_TIME_ZONE));
        names.extend(current.active.iter().chain(&wanted.active).map(|stored| stored.name.as_str()));
        let mut assignments = Vec::new();
        for variable in names.into_iter().filter_map(find) {
            let value = value_in(&goal, variable);
            if value != value_in(&self.resolve(), variable) {
                let assignment = Assignment { variable, value: Some(value), is_deferred: false };
                let stored = Arc::make_mut(&mut self.stored);
                stored.revision += 1;
                assignment.store(stored);
                assignments.push(assignment);
            }
        }
        for pending in &wanted.pending {
            let is_same = |own: &StoredVariable| own.name == pending.name && own.value == pending.value;
            if !current.pending.iter().any(is_same)
                && let Ok((variable, value)) = parse(&pending.name, pending.value.as_deref())
            {
                assignments.push(Assignment { variable, value: Some(value), is_deferred: true });
            }
        }
        assignments
    }
}

/// An assignment to a global variable.
#[derive(Debug, Clone)]
pub struct Assignment {
    pub variable: &'static Variable,
    /// `None` stands for DEFAULT.
    pub value: Option<VariableValue>,
    /// The value takes effect when a server starts (SET PERSIST_ONLY).
    pub is_deferred: bool,
}

impl Assignment {
    /// Applies the assignment to the stored values, unless the variable is per node.
    pub fn store(&self, stored: &mut StoredVariables) {
        let name = self.variable.name;
        let text = |value: &VariableValue| (*value != VariableValue::Null).then(|| value.show());
        match &self.value {
            _ if self.variable.is_per_node() => {}
            value if name == SYSTEM_TIME_ZONE => {
                let zone =
                    value.as_ref().map_or_else(|| SystemZone::of_process().to_string(), VariableValue::show);
                stored.system_time_zone = Some(zone);
            }
            Some(value) if self.is_deferred => stored.set_pending(name, text(value)),
            Some(value) => {
                match (name, value.is_on()) {
                    ("super_read_only", true) => stored.set("read_only", text(value)),
                    ("read_only", false) => stored.set("super_read_only", text(value)),
                    _ => {}
                }
                stored.set(name, text(value));
            }
            None if self.is_deferred => stored.set_pending(name, text(&default_of(self.variable))),
            None => {
                for (name, _) in with_dependents(name, default_of(self.variable)) {
                    stored.remove(name);
                }
                if name == "read_only" {
                    stored.remove("super_read_only");
                }
            }
        }
    }

    /// Applies the assignment to a server's own values, if the variable is per node.
    pub fn apply_locally(&self, local: &mut VariableValues) {
        match &self.value {
            Some(value) if self.variable.is_per_node() => local.insert(self.variable.name, value.clone()),
            _ => local.remove(self.variable.name),
        };
    }
}

/// Puts the values of SET PERSIST_ONLY into effect.
pub fn activate_pending(stored: &mut StoredVariables) {
    for pending in std::mem::take(&mut stored.pending) {
        if let Ok((variable, value)) = parse(&pending.name, pending.value.as_deref()) {
            Assignment { variable, value: Some(value), is_deferred: false }.store(stored);
        }
    }
}

/// Converts the `variables` table of the configuration.
///
/// # Errors
///
/// Returns a message that names the invalid key.
pub fn configured_values(table: &BTreeMap<String, toml::Value>) -> Result<VariableValues, String> {
    let mut values = VariableValues::default();
    for (key, value) in table {
        let text = match value {
            toml::Value::String(text) => text.clone(),
            toml::Value::Boolean(on) => VariableValue::Bool(*on).show(),
            toml::Value::Integer(number) => number.to_string(),
            toml::Value::Float(number) => number.to_string(),
            _ => return Err(format!("variables.{key} must be a string, a number or a boolean")),
        };
        let parsed = parse(&key.replace('-', "_"), Some(&text));
        let (variable, value) = parsed.map_err(|error| format!("variables.{key}: {error}"))?;
        if binlog::DERIVED_VARIABLES.contains(&variable.name) {
            return Err(format!("variables.{key} cannot be set: it follows rutile_binlog"));
        }
        if variable.name == SYSTEM_TIME_ZONE {
            return Err(format!(
                "variables.{key} cannot be set: a new cluster takes it from TZ, and SET GLOBAL changes it"
            ));
        }
        values.extend(with_dependents(variable.name, value));
    }
    Ok(values)
}

/// Converts the text of a value, or NULL, for a variable that SET GLOBAL can change.
fn parse(name: &str, text: Option<&str>) -> Result<(&'static Variable, VariableValue)> {
    let variable = lookup(name)?;
    let name = name.to_owned();
    if variable.read_only {
        return Err(Error::IncorrectVariableScope { name, scope: "read only" });
    }
    if variable.scopes == Scopes::Session {
        return Err(Error::SessionVariable { name });
    }
    let datum = text.map_or(Some(Datum::Null), |text| match variable.kind {
        VariableKind::UInt(..) => text.parse().ok().map(Datum::UInt),
        VariableKind::Double(..) => {
            text.parse().ok().filter(|number: &f64| number.is_finite()).map(Datum::Double)
        }
        _ => Some(Datum::from(text)),
    });
    let mut is_out_of_range = false;
    match datum.map(|datum| coerce(variable, &default_of(variable), &datum, &mut is_out_of_range)) {
        Some(value) if !is_out_of_range => Ok((variable, value?)),
        _ => Err(Error::WrongValueForVariable { name, value: text.unwrap_or_default().to_owned() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variables::definitions::VARIABLES;

    fn assign(layers: &mut Layers, name: &str, text: Option<&str>) {
        let value = text.map(|text| parse(name, Some(text)).unwrap().1);
        let assignment = Assignment { variable: lookup(name).unwrap(), value, is_deferred: false };
        let stored = Arc::make_mut(&mut layers.stored);
        stored.revision += 1;
        assignment.store(stored);
        assignment.apply_locally(&mut layers.local);
    }

    fn show<const N: usize>(layers: &Layers, names: [&'static str; N]) -> [String; N] {
        names.map(|name| value_by_name(&layers.resolve(), name).show())
    }

    fn configured(text: &str) -> Result<VariableValues, String> {
        configured_values(&toml::from_str(text).unwrap())
    }

    #[test]
    fn every_default_survives_being_stored() {
        for variable in VARIABLES.iter().filter(|v| !v.read_only && v.scopes != Scopes::Session) {
            let value = default_of(variable);
            let text = (value != VariableValue::Null).then(|| value.show());
            assert_eq!(parse(variable.name, text.as_deref()).unwrap().1, value, "{}", variable.name);
        }
    }

    #[test]
    fn later_layers_override_earlier_ones() {
        let configured = configured("wait-timeout = 5\nsort_buffer_size = 6").unwrap();
        let mut layers = Layers { configured, ..Layers::default() };
        let names = ["wait_timeout", "sort_buffer_size", "server_id"];
        for name in names {
            assign(&mut layers, name, Some("7"));
        }
        assert_eq!(layers.stored.active.len(), 2);
        assert_eq!(show(&layers, names), ["7", "7", "7"]);
        layers.ignored_revision = layers.stored.revision;
        assert_eq!(show(&layers, names), ["5", "7", "7"]);
        assign(&mut layers, "wait_timeout", Some("7"));
        assign(&mut layers, "sort_buffer_size", None);
        assert_eq!(show(&layers, names), ["7", "6", "7"]);
    }

    #[test]
    fn related_variables_change_together() {
        let mut layers = Layers::default();
        for (name, value, expected) in [
            ("super_read_only", Some("ON"), ["ON", "ON"]),
            ("super_read_only", Some("OFF"), ["ON", "OFF"]),
            ("super_read_only", Some("ON"), ["ON", "ON"]),
            ("read_only", Some("OFF"), ["OFF", "OFF"]),
            ("read_only", Some("ON"), ["ON", "OFF"]),
            ("super_read_only", Some("ON"), ["ON", "ON"]),
            ("read_only", None, ["OFF", "OFF"]),
        ] {
            assign(&mut layers, name, value);
            assert_eq!(show(&layers, ["read_only", "super_read_only"]), expected, "{name} = {value:?}");
        }
        let names = ["character_set_server", "collation_server"];
        assign(&mut layers, "collation_server", Some("utf8mb4_bin"));
        assign(&mut layers, "character_set_server", Some("latin1"));
        assert_eq!(show(&layers, names), ["latin1", "latin1_swedish_ci"]);
        assign(&mut layers, "character_set_server", None);
        assert_eq!(show(&layers, names), ["utf8mb4", "utf8mb4_0900_ai_ci"]);
    }

    #[test]
    fn invalid_configuration_names_the_key() {
        for key_and_value in ["nope = 1", "port = 1", "insert_id = 1", "wait_timeout = 0", "gtid_mode = 'ON'"]
        {
            let key = key_and_value.split(' ').next().unwrap();
            assert!(configured(key_and_value).unwrap_err().starts_with(&format!("variables.{key}")));
        }
    }
}
