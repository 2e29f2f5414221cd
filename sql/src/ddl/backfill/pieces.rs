//! Cuts long work over a range of keys into pieces: what is done of it stays done when its server goes.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rutile_client::{Client, KeyRange};

use crate::ddl::job::progress::Progress;
use rutile_error::Result;

/// Regions of the first piece: most tables have fewer.
const REGIONS: usize = 16;
/// The same where more pieces cost nothing.
const REGIONS_FEW: usize = 2;
/// At a time so many regions' rows are gathered and sorted.
const REGIONS_MAX: usize = 64;
/// How long a piece is to take, about: so much can be lost.
const PIECE: Duration = Duration::from_secs(20);

/// The pieces of a range that are not finished.
pub struct Pieces<'a> {
    all: KeyRange,
    progress: &'a Progress,
    client: &'a Client,
    regions: usize,
    begun: Option<Instant>,
}

impl<'a> Pieces<'a> {
    /// Each piece has to be noted in `progress` before the next one is asked for.
    pub fn new(all: KeyRange, progress: &'a Progress, client: &'a Client) -> Pieces<'a> {
        Pieces { all, progress, client, regions: REGIONS, begun: None }
    }

    /// The first piece is one that is finished soon.
    pub fn begin_small(&mut self) {
        self.regions = REGIONS_FEW;
    }

    /// The next one.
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
