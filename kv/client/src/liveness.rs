//! The client's side of [liveness leases](rutile_proto::liveness): it renews its own, and learns from each
//! response which others have ended.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::RwLock;
use rutile_proto::ids::LeaseId;
use rutile_proto::liveness::{RENEW_INTERVAL, STALL};
use rutile_proto::pdpb::{RenewLeaseRequest, RenewLeaseResponse, RequestHeader};
use tokio::time::{Instant, MissedTickBehavior};

use crate::backoff::retry_pd;
use crate::error::{Error, Result, TransportError};
use crate::transport::{PdRequest, PdResponse, Transport};

/// Age from which a report is ignored, because the leases that it lists as ended may have resumed.
const REPORT_AGE_MAX: Duration = Duration::from_secs(1);
/// Time without a response after which renewals also look for another PD leader.
const SILENCE_MAX: Duration = Duration::from_millis(400);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

/// A client's cache of lease states.
#[derive(Default)]
pub(crate) struct Liveness {
    own: OnceLock<LeaseId>,
    /// The newest response, and the time at which its request was sent.
    report: RwLock<Option<(Instant, RenewLeaseResponse)>>,
}

impl Liveness {
    /// Returns the client's lease, which is unset if it has none.
    pub fn own(&self) -> LeaseId {
        self.own.get().copied().unwrap_or_default()
    }

    /// Returns whether PD has just reported that another client's lease has ended.
    pub fn has_ended(&self, lease: LeaseId) -> bool {
        let reports_end = |(sent, report): &(Instant, RenewLeaseResponse)| {
            report.has_ended(lease) && sent.elapsed() < REPORT_AGE_MAX
        };
        lease != LeaseId::UNSET && lease != self.own() && self.report.read().as_ref().is_some_and(reports_end)
    }
}

/// The liveness lease of a client, with which its locks end. See
/// [`Client::take_lease`](crate::Client::take_lease).
pub struct Lease {
    liveness: Arc<Liveness>,
    transport: Arc<dyn Transport>,
    request: RenewLeaseRequest,
}

impl Lease {
    /// Registers the lease `id` with PD, and makes it the client's own.
    pub(crate) async fn take(
        liveness: Arc<Liveness>,
        transport: Arc<dyn Transport>,
        id: LeaseId,
        predecessor: Option<LeaseId>,
    ) -> Result<Lease> {
        let request = RenewLeaseRequest {
            header: Some(RequestHeader { cluster_id: transport.cluster_id().get(), ..Default::default() }),
            lease_id: id.get(),
            predecessor_id: predecessor.unwrap_or_default().get(),
        };
        let lease = Lease { liveness, transport, request };
        retry_pd(&*lease.transport, || lease.renew(&*lease.transport))
            .await
            .map_err(|error| Error::Pd(error.message))?;
        assert!(lease.liveness.own.set(id).is_ok(), "a client has only one lease");
        Ok(lease)
    }

    /// Returns the lease's id.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.request.lease_id()
    }

    /// Renews the lease until the future is dropped. The future opens its own connections, so that no other
    /// work can delay it if it also runs on its own thread.
    ///
    /// A request to a PD leader that is cut off takes seconds to fail, while the next leader is already
    /// counting. Renewals therefore overlap: if a renewal gets no response, the following renewals use new
    /// connections.
    ///
    /// A node whose disk has stalled sends no renewals, so that other nodes can take its locks.
    pub async fn keep_alive(self) -> Infallible {
        let connect =
            || self.transport.with_dedicated_connections().unwrap_or_else(|| self.transport.clone());
        let attempt = async |transport: Arc<dyn Transport>| {
            let renewal = tokio::time::timeout(RENEWAL_TIMEOUT, self.renew(&*transport)).await;
            (matches!(renewal, Ok(Ok(()))), transport)
        };
        let mut current = connect();
        let mut unanswered_since = None::<Instant>;
        let mut attempts = FuturesUnordered::new();
        let mut ticks = tokio::time::interval(RENEW_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                Some((is_renewed, transport)) = attempts.next() => {
                    if is_renewed || Arc::ptr_eq(&transport, &current) {
                        current = transport;
                        unanswered_since = None;
                    }
                }
                _ = ticks.tick() => match unanswered_since {
                    _ if self.transport.local_stall() >= STALL => {}
                    None => {
                        unanswered_since = Some(Instant::now());
                        attempts.push(attempt(Arc::clone(&current)));
                    }
                    Some(since) if since.elapsed() > SILENCE_MAX => attempts.push(attempt(connect())),
                    Some(_) => {}
                },
            }
        }
    }

    async fn renew(&self, transport: &dyn Transport) -> Result<(), TransportError> {
        let sent = Instant::now();
        let PdResponse::RenewLease(response) =
            transport.pd(PdRequest::RenewLease(self.request.clone())).await?
        else {
            return Err(TransportError::not_sent("mismatched response to RenewLease"));
        };
        let mut report = self.liveness.report.write();
        if report.as_ref().is_none_or(|(previous, _)| *previous <= sent) {
            *report = Some((sent, response));
        }
        Ok(())
    }
}
