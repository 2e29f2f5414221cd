//! Change feeds: the committed changes of key ranges as one ordered stream. Counterpart of TiCDC's puller and
//! sorter.

mod driver;
mod event;
mod sorter;
mod stalled;

use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use self::driver::Driver;
pub use self::event::{FeedEvent, FeedOptions, KeyChange};
use crate::client::Client;
use crate::error::{Error, Result};

/// The committed changes of key ranges, each exactly once and in commit order. Dropping it ends the
/// subscriptions.
pub struct ChangeFeed {
    events: mpsc::Receiver<Result<FeedEvent>>,
    driver: JoinHandle<()>,
    failure: Option<Error>,
}

impl Client {
    /// Subscribes to the transactional changes in `ranges` that commit after `since`. The caller must keep
    /// the GC safe point at or below the last resolved timestamp that it has received, or at first `since`.
    ///
    /// # Panics
    ///
    /// Panics outside a Tokio runtime.
    #[must_use]
    pub fn change_feed(&self, ranges: Vec<KeyRange>, since: Timestamp, options: FeedOptions) -> ChangeFeed {
        let (sender, events) = mpsc::channel(2);
        let driver = tokio::spawn(Driver::new(self.clone(), since, options, sender).run(ranges));
        ChangeFeed { events, driver, failure: None }
    }
}

impl ChangeFeed {
    /// Waits for the next event. The feed continues across splits, merges, leader changes and store failures.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no event.
    ///
    /// # Errors
    ///
    /// Fails if the cluster does not support change feeds, garbage collection has overtaken the feed, a
    /// temporary file cannot be used, or PD or a region stays unavailable beyond the backoff budget. Later
    /// calls fail too; a new feed can continue from the last resolved timestamp. After [`Error::LateCommit`],
    /// it must not.
    pub async fn next(&mut self) -> Result<FeedEvent> {
        let error = match self.events.recv().await {
            Some(Ok(event)) => return Ok(event),
            Some(Err(error)) => error,
            None => Error::ChangeFeed("its task has stopped".to_owned()),
        };
        Err(self.failure.get_or_insert(error).clone())
    }
}

impl Drop for ChangeFeed {
    fn drop(&mut self) {
        self.driver.abort();
    }
}
