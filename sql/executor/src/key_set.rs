//! A set of keys of any size, such as those of the rows that a statement has already found.

use bytes::Bytes;
use rutile_client::spill::{SpillConfig, SpillMap};

use rutile_error::Result;

/// A set of keys that spills to local disk. It is charged to the memory budget of the process, not to a
/// statement.
///
/// The methods fail if a spill file cannot be written or read.
#[derive(Default)]
pub(crate) struct KeySet(SpillMap);

impl KeySet {
    pub fn contains(&self, key: &[u8]) -> Result<bool> {
        let is_present = self.0.get(key).is_some();
        self.0.check()?;
        Ok(is_present)
    }

    /// Adds a key, and returns whether it is new. The key is copied, because it may share the buffer of a
    /// whole response.
    pub fn insert(&mut self, key: &[u8]) -> Result<bool> {
        let is_new = !self.contains(key)?;
        if is_new {
            self.0.put(Bytes::copy_from_slice(key), Bytes::new());
        }
        Ok(is_new)
    }

    /// Spills the set if it is too large. The owner calls this after each page of keys.
    pub async fn spill_if_needed(&mut self) -> Result<()> {
        Ok(self.0.spill_if_needed(&SpillConfig::default()).await?)
    }

    /// Like [`KeySet::spill_if_needed`], for a thread that may block.
    pub fn spill_blocking(&mut self, config: &SpillConfig) -> Result<()> {
        Ok(self.0.spill_blocking(config)?)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn spilled_set_knows_its_keys() {
        let mut set = KeySet::default();
        let mut model = HashSet::new();
        for step in 0..300_u32 {
            let key = (step * step % 101).to_be_bytes();
            assert_eq!(set.contains(&key), Ok(model.contains(&key)));
            assert_eq!(set.insert(&key), Ok(model.insert(key)));
            if step.is_multiple_of(7) {
                set.spill_blocking(&SpillConfig::tiny()).unwrap();
            }
        }
        assert!(set.0.is_spilled());
    }
}
