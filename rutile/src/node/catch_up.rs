//! Keeps a node's `/ready` failing from its start until it has caught up, so that a rolling restart does not
//! go on to the next node too early. A later lag does not make it unready again.

use std::time::{Duration, Instant};

use rutile_base::supervisor;
use rutile_client::Client;
use rutile_console::progress::Progress;
use rutile_console::redundancy::{CatchUp, catch_up};
use rutile_console::survey::Topology;
use rutile_health::{Severity, checks};
use rutile_proto::ids::StoreId;
use tokio::task::JoinHandle;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Time after which a node counts as caught up unless it is reported as behind. Otherwise one region without
/// a majority would keep every restarted node out of the load balancer.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// Reports `catching-up` from now on, until the returned task ends. `member` is the name of the node's PD
/// member.
pub(super) fn start(client: Client, store: StoreId, member: String) -> JoinHandle<()> {
    let registration = rutile_health::register(|findings| {
        findings
            .push(checks::CATCHING_UP.finding(Severity::Warning, "it has not caught up since it started"));
    });
    supervisor::spawn("catch-up", async move {
        let mut behind_at = Instant::now();
        loop {
            match observe(&client, store, &member).await.unwrap_or(CatchUp::Unknown) {
                CatchUp::Done => break,
                CatchUp::Behind => behind_at = Instant::now(),
                CatchUp::Unknown if behind_at.elapsed() > UNKNOWN_TIMEOUT => {
                    tracing::warn!("cannot tell whether the node has caught up: see rutile doctor");
                    break;
                }
                CatchUp::Unknown => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        drop(registration);
    })
}

async fn observe(client: &Client, store: StoreId, member: &str) -> Result<CatchUp, String> {
    let topology = Topology::read(client).await?;
    let progress = Progress::observe(&topology).await?;
    Ok(catch_up(&topology, &progress, store, member))
}
