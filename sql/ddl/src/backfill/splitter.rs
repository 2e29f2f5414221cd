//! Splits long-running work on a key range into smaller ranges, so that finished ranges survive a job
//! failover.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rutile_client::Client;
use rutile_proto::key::KeyRange;

use crate::job_context::progress::ProgressTracker;
use rutile_error::Result;

/// Number of regions in the first range. Most tables have fewer.
const INITIAL_REGIONS: usize = 6;
/// Maximum number of regions whose rows are scanned and sorted at once.
const REGIONS_MAX: usize = 32;
/// Target duration of a timed range, which bounds the work lost in a failover.
const TARGET_DURATION: Duration = Duration::from_secs(20);

/// The sizing policy for all ranges but the first.
#[derive(Clone, Copy)]
pub enum RangeSize {
    /// By the duration of the previous range. For work whose cost does not depend on the number of ranges.
    Timed,
    /// As large as possible. For work in which the output of each range overlaps the output of all earlier
    /// ranges, so that the stores must merge them. Timed ranges would shrink when the stores fall behind,
    /// which causes still more merging.
    Largest,
}

impl RangeSize {
    /// Returns the number of regions for the next range, given that the last range had `regions` regions and
    /// took `elapsed`.
    fn next_regions(self, regions: usize, elapsed: Duration) -> usize {
        match self {
            RangeSize::Timed => {
                let scale = TARGET_DURATION.as_secs_f64() / elapsed.as_secs_f64().max(0.001);
                ((regions as f64 * scale) as usize).clamp(1, REGIONS_MAX)
            }
            RangeSize::Largest => REGIONS_MAX,
        }
    }
}

/// Yields the unfinished parts of a key range.
pub struct RangeSplitter<'a> {
    range: KeyRange,
    progress: &'a ProgressTracker,
    client: &'a Client,
    size: RangeSize,
    regions: usize,
    regions_max: usize,
    started_at: Option<Instant>,
}

impl<'a> RangeSplitter<'a> {
    /// Creates a splitter. Each range must be recorded in `progress` before the next range is requested.
    pub fn new(
        range: KeyRange,
        size: RangeSize,
        progress: &'a ProgressTracker,
        client: &'a Client,
    ) -> RangeSplitter<'a> {
        RangeSplitter {
            range,
            progress,
            client,
            size,
            regions: INITIAL_REGIONS,
            regions_max: REGIONS_MAX,
            started_at: None,
        }
    }

    /// Limits all later ranges to half the size of `range`, which was too large. Returns false if `range` has
    /// only one region.
    ///
    /// # Errors
    ///
    /// Fails if the regions cannot be looked up.
    pub async fn shrink(&mut self, range: &KeyRange) -> Result<bool> {
        // Reading the range may have revealed splits that the region cache did not know.
        let regions = self.client.regions(range).await?.len();
        self.regions_max = (regions / 2).clamp(1, self.regions_max);
        Ok(regions > 1)
    }

    /// Returns the next range.
    ///
    /// # Errors
    ///
    /// Fails if the regions cannot be looked up.
    pub async fn next(&mut self) -> Result<Option<KeyRange>> {
        if let Some(started_at) = self.started_at.replace(Instant::now()) {
            self.regions = self.size.next_regions(self.regions, started_at.elapsed()).min(self.regions_max);
        }
        let Some(remaining) = self.progress.remaining_in(&self.range).into_iter().next() else {
            return Ok(None);
        };
        let end = self.range_end(&remaining).await?;
        Ok(Some(KeyRange::new(remaining.start, end)))
    }

    async fn range_end(&self, remaining: &KeyRange) -> Result<Bytes> {
        let regions = self.client.regions(remaining).await?;
        Ok(regions.get(self.regions - 1).map_or_else(|| remaining.end.clone(), |(_, part)| part.end.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_timed_ranges_shrink_after_a_slow_one() {
        let slow = 4 * TARGET_DURATION;
        assert_eq!(RangeSize::Timed.next_regions(16, slow), 4);
        assert_eq!(RangeSize::Largest.next_regions(16, slow), REGIONS_MAX);
    }
}
