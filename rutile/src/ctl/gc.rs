//! `rutile ctl gc`: the GC safe point and everything that holds it back.

use rutile_client::Client;
use rutile_cluster::peers::Peers;
use rutile_engine::instance::gc_report::GcReport;

use crate::error::{Error, Result};

/// Prints the safe point, and then its holders from the oldest.
pub(super) async fn show(endpoints: &[String]) -> Result<()> {
    let client = Client::connect(endpoints).await;
    let client = client.map_err(|error| Error::pd_unreachable(endpoints, error.to_string()))?;
    client.refresh_release().await.map_err(|error| Error::Ctl(error.to_string()))?;
    // This process only makes calls, so it needs no address.
    let peers = Peers::new(client.clone(), String::new());
    let report = GcReport::read(&client, &peers).await.map_err(|error| Error::Ctl(error.to_string()))?;
    let mut summary = if report.safe_point.is_zero() {
        "no safe point yet".to_owned()
    } else {
        format!("safe point {}\tage {} s", report.safe_point, report.age_s(report.safe_point))
    };
    if report.life_time_s > 0 {
        summary = format!("{summary}\tretention {} s", report.life_time_s);
    }
    say!("{summary}\nKIND\tAGE_S\tEXPIRES_IN_S\tSUBJECT");
    for hold in &report.holds {
        let expires = hold.expires_in_s.map_or_else(|| "-".to_owned(), |seconds| seconds.to_string());
        say!("{}\t{}\t{expires}\t{}", hold.kind.name(), report.age_s(hold.ts), hold.subject);
    }
    if let Some(error) = &report.error {
        say!("The last round failed: {error}");
    }
    if !report.is_complete {
        say!("The stores did not answer in time, so sessions and prepared XA transactions may be missing.");
    }
    if client.is_on_tikv() {
        say!("TiKV's PD does not list its service safe points; see pd-ctl service-gc-safepoint.");
    }
    Ok(())
}
