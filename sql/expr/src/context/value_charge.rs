//! Charges values that are computed one at a time and held together, such as the columns of a new row.

use std::sync::Arc;

use rutile_base::{MemoryTracker, Reservation};
use rutile_error::Result;
use rutile_types::Datum;

/// Total size of the values from which they are charged.
const CHARGED_BYTES_MIN: usize = 1 << 20;

/// The memory of a list of values, each of which may be another copy of one long string. Short lists cost no
/// atomic operation.
#[derive(Debug, Default)]
pub struct ValueCharge {
    bytes: usize,
    /// The longest value is not charged, so that a stored value of any length can be read and written.
    longest_bytes: usize,
    reservation: Option<Reservation>,
}

impl ValueCharge {
    /// Adds a value until this charge is dropped.
    ///
    /// # Errors
    ///
    /// Returns `MemoryQuotaExceeded` if the values do not fit in `memory`.
    #[inline]
    pub fn add(&mut self, value: &Datum, memory: &Arc<MemoryTracker>) -> Result<()> {
        let Some(value) = value.as_bytes() else { return Ok(()) };
        self.bytes += value.len();
        self.longest_bytes = self.longest_bytes.max(value.len());
        if self.bytes >= CHARGED_BYTES_MIN {
            self.reservation
                .get_or_insert_with(|| memory.reserve())
                .resize(self.bytes - self.longest_bytes)?;
        }
        Ok(())
    }
}
