//! Splits long-running work on a key range into smaller ranges, so that finished ranges survive a job
//! failover.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rutile_client::{Client, KeyRange};

use crate::job::progress::ProgressTracker;
use rutile_error::Result;

/// Number of regions in the first range. Most tables have fewer.
const INITIAL_REGIONS: usize = 16;
/// Number of regions in the first range when extra ranges cost nothing.
const INITIAL_REGIONS_SMALL: usize = 2;
/// Maximum number of regions whose rows are scanned and sorted at once.
const REGIONS_MAX: usize = 64;
/// Target duration of one range, which bounds the work lost in a failover.
const TARGET_DURATION: Duration = Duration::from_secs(20);

/// Yields the unfinished parts of a key range.
pub struct RangeSplitter<'a> {
    range: KeyRange,
    progress: &'a ProgressTracker,
    client: &'a Client,
    regions: usize,
    started_at: Option<Instant>,
}

impl<'a> RangeSplitter<'a> {
    /// Creates a splitter. Each range must be recorded in `progress` before the next one is requested.
    pub fn new(range: KeyRange, progress: &'a ProgressTracker, client: &'a Client) -> RangeSplitter<'a> {
        RangeSplitter { range, progress, client, regions: INITIAL_REGIONS, started_at: None }
    }

    /// Starts with a small range that finishes quickly.
    pub fn begin_small(&mut self) {
        self.regions = INITIAL_REGIONS_SMALL;
    }

    /// Returns the next range, sized by the duration of the previous one.
    ///
    /// # Errors
    ///
    /// Fails if the regions cannot be looked up.
    pub async fn next(&mut self) -> Result<Option<KeyRange>> {
        if let Some(started_at) = self.started_at.replace(Instant::now()) {
            let scale = TARGET_DURATION.as_secs_f64() / started_at.elapsed().as_secs_f64().max(0.001);
            self.regions = ((self.regions as f64 * scale) as usize).clamp(1, REGIONS_MAX);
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
