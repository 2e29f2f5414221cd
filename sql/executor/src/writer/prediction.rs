//! The locks that changing one row takes once the row is locked, in the writer's order, for
//! [`Locker::lock_predicted`](rutile_client::Locker::lock_predicted).
//!
//! A list ends where the writer does anything else that may wait, such as a search for child rows.

use bytes::Bytes;
use rutile_client::KeyLock;
use rutile_error::Result;
use rutile_schema::table::index_kind::entry_keys;
use rutile_schema::table::row::{Handle, row_key};
use rutile_types::Datum;

use super::{TableWriter, has_same_values};

impl TableWriter<'_> {
    /// Returns the locks of [`TableWriter::update`] for a row that passes [`TableWriter::validate`].
    pub(crate) fn locks_of_update(
        &self,
        (old, old_handle): (&[Datum], &Handle),
        (new, new_handle): (&[Datum], &Handle),
    ) -> Result<Vec<(Bytes, KeyLock)>> {
        let mut parents = Vec::new();
        if !self.push_parents(new, Some(old), &mut parents)? {
            return Ok(Vec::new());
        }
        let mut locks: Vec<_> = parents.into_iter().map(|key| (key, KeyLock::Reference)).collect();
        if self.changes_referenced_key(old, new)
            || old_handle != new_handle
            || self.changes_partition(old, new)?
        {
            return Ok(locks);
        }
        let table = self.physical(new)?;
        for info in self.entry_indexes() {
            let is_outdated = self.restore_data_changed(info, old, new);
            if info.state.is_public() && has_same_values(info, old, new) && !is_outdated {
                continue;
            }
            if !info.state.is_public() || !info.is_ordered() {
                return Ok(locks);
            }
            let old_key = entry_keys(table, info, old, old_handle)?.next();
            let new_key = entry_keys(table, info, new, new_handle)?.next();
            let Some((old_key, _)) = old_key else { return Ok(locks) };
            let Some((new_key, is_distinct)) = new_key else { return Ok(locks) };
            if old_key != new_key {
                locks.push((old_key, KeyLock::Blind));
                locks.push((new_key, if is_distinct { KeyLock::Insert } else { KeyLock::Blind }));
            } else if is_outdated {
                locks.push((new_key, KeyLock::Blind));
            }
        }
        // A row that a scan has found has only a range lock so far.
        locks.push((row_key(table.id, new_handle), KeyLock::Blind));
        Ok(locks)
    }

    /// Returns the locks of deleting a row.
    pub(crate) fn locks_of_delete(&self, row: &[Datum], handle: &Handle) -> Result<Vec<(Bytes, KeyLock)>> {
        let mut locks = Vec::new();
        if !self.has_children() && self.entry_indexes().all(|info| info.is_ordered()) {
            let table = self.physical(row)?;
            for info in self.entry_indexes() {
                locks.extend(entry_keys(table, info, row, handle)?.map(|(key, _)| (key, KeyLock::Blind)));
            }
        }
        Ok(locks)
    }

    /// Locks the new parents, the new unique keys and the index entries of an updated row together. Without
    /// either of the first two, [`TableWriter::finish`] takes all locks in one round anyway.
    pub(super) async fn lock_for_update(
        &mut self,
        old: (&[Datum], &Handle),
        new: (&[Datum], &Handle),
    ) -> Result<()> {
        let has_new_unique_key =
            self.entry_indexes().any(|info| info.unique && !has_same_values(info, old.0, new.0));
        if !has_new_unique_key && !self.references.has_parents() {
            return Ok(());
        }
        // The update itself reports any error, in its turn.
        let locks = self.locks_of_update(old, new).unwrap_or_default();
        Ok(self.txn.locker().lock_predicted(locks, &[]).await?)
    }
}
