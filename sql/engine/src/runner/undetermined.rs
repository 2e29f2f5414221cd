//! The wait that follows a commit whose result is undetermined.
//!
//! A delayed request may still commit the transaction, at a timestamp up to the end of the schema lease. The
//! session keeps its named locks and metadata locks until cluster time has passed that bound. Their next
//! holder then reads at a later timestamp, so it either sees the commit or prevents it.

use std::time::Duration;

use rutile_proto::ids::Timestamp;

use crate::instance::Instance;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Limits the wait if PD is unavailable. It spans several leases, and cluster time advances during an outage
/// too.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// Waits until no commit that this server has sent so far can take effect above a new timestamp.
pub(super) async fn outlast_commit(instance: &Instance) {
    let bound = instance.catalog.membership().lease().until;
    let client = &instance.client;
    let _ = tokio::time::timeout(WAIT_MAX, outlast(bound, move || client.timestamp())).await;
}

async fn outlast<F>(bound: Timestamp, mut timestamp: impl FnMut() -> F)
where
    F: Future<Output = rutile_client::Result<Timestamp>>,
{
    while !timestamp().await.is_ok_and(|now| now > bound) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waits_for_a_timestamp_beyond_the_bound() {
        let failure = rutile_client::Error::Protocol("no timestamp".to_owned());
        let mut answers = [Err(failure), Ok(Timestamp(7)), Ok(Timestamp(8))].into_iter();
        outlast(Timestamp(7), || std::future::ready(answers.next().unwrap())).await;
        assert!(answers.next().is_none());
    }
}
