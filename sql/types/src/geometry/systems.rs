//! The spatial reference systems of a cluster: the predefined ones, overlaid with the effects of CREATE and
//! DROP SPATIAL REFERENCE SYSTEM.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use rutile_spatial::{Srs, srs};
use serde::{Deserialize, Serialize};

/// A row of `information_schema.ST_SPATIAL_REFERENCE_SYSTEMS`, without its SRID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SrsDefinition {
    pub name: String,
    /// The organization that defined the system, and its number for it.
    pub organization: Option<(String, u32)>,
    /// The definition in well-known text.
    pub wkt: String,
    pub description: Option<String>,
}

impl From<srs::Definition> for SrsDefinition {
    fn from(builtin: srs::Definition) -> SrsDefinition {
        SrsDefinition {
            name: builtin.name.to_owned(),
            organization: Some(("EPSG".to_owned(), builtin.id)),
            wkt: builtin.wkt,
            description: None,
        }
    }
}

/// An SRID that a statement has defined or dropped.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
struct Override {
    /// `None` hides a predefined system.
    definition: Option<SrsDefinition>,
    #[serde(skip)]
    parsed: OnceLock<Option<Srs>>,
}

impl PartialEq for Override {
    fn eq(&self, other: &Override) -> bool {
        self.definition == other.definition
    }
}

/// An immutable set of spatial reference systems. The default has only the predefined ones. Clones are cheap.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SpatialSystems {
    overrides: Option<Arc<BTreeMap<u32, Override>>>,
}

impl SpatialSystems {
    /// Returns whether the set has exactly the predefined systems. A store knows only these systems.
    #[must_use]
    pub fn is_predefined(&self) -> bool {
        self.overrides.is_none()
    }

    fn find_override(&self, srid: u32) -> Option<&Override> {
        self.overrides.as_ref()?.get(&srid)
    }

    /// Returns the system with this SRID.
    #[must_use]
    pub fn get(&self, srid: u32) -> Option<&Srs> {
        match self.find_override(srid) {
            None => Srs::builtin(srid),
            Some(Override { definition, parsed }) => {
                parsed.get_or_init(|| Srs::parse(srid, &definition.as_ref()?.wkt).ok()).as_ref()
            }
        }
    }

    /// Like [`SpatialSystems::get`], for a system that must exist.
    ///
    /// # Errors
    ///
    /// Fails if no system has this SRID.
    pub fn require(&self, srid: u32) -> rutile_spatial::Result<&Srs> {
        self.get(srid).ok_or(rutile_spatial::Error::SrsNotFound(srid))
    }

    /// Returns the definition of the system with this SRID.
    #[must_use]
    pub fn definition(&self, srid: u32) -> Option<SrsDefinition> {
        match self.find_override(srid) {
            Some(found) => found.definition.clone(),
            None if srid == 0 => Some(SrsDefinition::default()),
            None => srs::builtin_definition(srid).map(SrsDefinition::from),
        }
    }

    /// Returns the definitions of all systems by SRID. There are several thousand.
    #[must_use]
    pub fn definitions(&self) -> BTreeMap<u32, SrsDefinition> {
        let builtin = srs::builtin_definitions().map(|builtin| (builtin.id, SrsDefinition::from(builtin)));
        let mut all: BTreeMap<_, _> =
            builtin.filter(|(srid, _)| self.find_override(*srid).is_none()).collect();
        all.insert(0, SrsDefinition::default());
        all.extend(self.changes().filter_map(|(srid, definition)| Some((srid, definition?.clone()))));
        all
    }

    /// Returns the differences from the predefined systems: the new definitions, and `None` for dropped
    /// systems.
    pub fn changes(&self) -> impl Iterator<Item = (u32, Option<&SrsDefinition>)> {
        self.overrides
            .iter()
            .flat_map(|all| all.iter())
            .map(|(srid, found)| (*srid, found.definition.as_ref()))
    }

    /// Returns this set with a system defined, or dropped if `definition` is `None`.
    #[must_use]
    pub fn with(&self, srid: u32, definition: Option<SrsDefinition>) -> SpatialSystems {
        let mut overrides = self.overrides.as_deref().cloned().unwrap_or_default();
        if definition == SpatialSystems::default().definition(srid) {
            overrides.remove(&srid);
        } else {
            overrides.insert(srid, Override { definition, parsed: OnceLock::new() });
        }
        SpatialSystems { overrides: (!overrides.is_empty()).then(|| Arc::new(overrides)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_overlay_the_predefined_systems() {
        let predefined = SpatialSystems::default();
        let wgs84 = predefined.definition(4326);
        let changed = predefined.with(1_000_000, wgs84.clone()).with(4326, None);
        assert!(changed.get(1_000_000).unwrap().geographic().is_some());
        assert!(changed.get(4326).is_none() && predefined.get(4326).is_some());
        assert!(changed.with(1_000_000, None).with(4326, wgs84).is_predefined());
    }
}
