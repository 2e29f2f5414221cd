//! Splits long-running work on a key range into smaller ranges, so that finished ranges survive a job
//! failover.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rutile_client::{Client, KeyRange};

use crate::ddl::job::progress::Progress;
use rutile_error::Result;

/// Number of regions in the first range. Most tables have fewer.
const REGIONS: usize = 16;
/// Number of regions in the first range when extra ranges cost nothing.
const REGIONS_FEW: usize = 2;
/// Maximum number of regions whose rows are scanned and sorted at once.
const REGIONS_MAX: usize = 64;
/// Target duration of one range, which bounds the work lost in a failover.
const PIECE: Duration = Duration::from_secs(20);

/// Yields the unfinished parts of a key range.
pub struct Pieces<'a> {
    all: KeyRange,
    progress: &'a Progress,
    client: &'a Client,
    regions: usize,
    begun: Option<Instant>,
}

impl<'a> Pieces<'a> {
    /// Creates a splitter. Each range must be recorded in `progress` before the next one is requested.
    pub fn new(all: KeyRange, progress: &'a Progress, client: &'a Client) -> Pieces<'a> {
        Pieces { all, progress, client, regions: REGIONS, begun: None }
    }

    /// Starts with a small range that finishes quickly.
    pub fn begin_small(&mut self) {
        self.regions = REGIONS_FEW;
    }

    /// Returns the next range, sized by the duration of the previous one.
    ///
    /// # Errors
    ///
    /// Fails if the regions cannot be looked up.
    pub async fn next(&mut self) -> Result<Option<KeyRange>> {
        if let Some(begun) = self.begun.replace(Instant::now()) {
            let wanted = PIECE.as_secs_f64() / begun.elapsed().as_secs_f64().max(0.001);
            self.regions = ((self.regions as f64 * wanted) as usize).clamp(1, REGIONS_MAX);
        }
        let Some(left) = self.progress.left_of(&self.all).into_iter().next() else { return Ok(None) };
        let end = self.end_of_piece(&left).await?;
        Ok(Some(KeyRange::new(left.start, end)))
    }

    async fn end_of_piece(&self, left: &KeyRange) -> Result<Bytes> {
        let regions = self.client.regions(left).await?;
        Ok(regions.get(self.regions - 1).map_or_else(|| left.end.clone(), |(_, part)| part.end.clone()))
    }
}
