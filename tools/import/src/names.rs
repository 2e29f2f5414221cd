//! Refuses sources with two names that differ only in letter case. The server takes them for one object, so the second
//! would replace the first, or add its rows to it.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::error::{Error, Result};

/// The qualified names that a source defines, by their lower-case form.
#[derive(Default)]
pub struct SourceNames(Mutex<HashMap<String, String>>);

impl SourceNames {
    /// Checks a name against those that have been added.
    ///
    /// # Errors
    ///
    /// Fails if one of them differs from it only in letter case.
    pub fn check(&self, name: &str) -> Result<()> {
        match self.0.lock().get(&name.to_lowercase()).filter(|earlier| *earlier != name) {
            Some(earlier) => Err(Error::Import(format!(
                "{name} and {earlier} differ only in letter case, so they would be the same object here: rename one of \
                 them in the source"
            ))),
            None => Ok(()),
        }
    }

    /// Adds a name.
    ///
    /// # Errors
    ///
    /// Fails as [`SourceNames::check`] does.
    pub fn add(&self, name: impl std::fmt::Display) -> Result<()> {
        let name = name.to_string();
        self.check(&name)?;
        self.0.lock().insert(name.to_lowercase(), name);
        Ok(())
    }
}
