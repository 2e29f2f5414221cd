//! `rutile ctl gc`: the GC safe point and everything that holds it back.

use rutile_client::Client;
use rutile_cluster::peers::Peers;
use rutile_engine::instance::gc_report::GcReport;
use serde_json::json;

use super::Format;
use crate::error::{Error, Result};

/// Prints the safe point, and then its holders from the oldest.
pub(super) async fn show(endpoints: &[String], format: Format) -> Result<()> {
    let client = match Client::connect(endpoints).await {
        Ok(client) => client,
        Err(error) => return Err(Error::pd_unreachable(endpoints, error.to_string()).await),
    };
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
    let mut lines = vec!["KIND\tAGE_S\tEXPIRES_IN_S\tSUBJECT".to_owned()];
    let mut holds = Vec::new();
    for hold in &report.holds {
        let kind = hold.kind.name();
        let age_s = report.age_s(hold.ts);
        let expires = hold.expires_in_s.map_or_else(|| "-".to_owned(), |seconds| seconds.to_string());
        lines.push(format!("{kind}\t{age_s}\t{expires}\t{}", hold.subject));
        holds.push(json!({
            "kind": kind,
            "age_s": age_s,
            "expires_in_s": hold.expires_in_s,
            "subject": hold.subject,
        }));
    }
    if let Some(error) = &report.error {
        lines.push(format!("The last round failed: {error}"));
    }
    if !report.is_complete {
        let note =
            "The stores did not answer in time, so sessions and prepared XA transactions may be missing.";
        lines.push(note.to_owned());
    }
    if client.is_on_tikv() {
        let note = "TiKV's PD does not list its service safe points; see pd-ctl service-gc-safepoint.";
        lines.push(note.to_owned());
    }
    let safe_point = Some(report.safe_point).filter(|ts| !ts.is_zero());
    let object = json!({
        "safe_point": safe_point.map(|ts| ts.to_string()),
        "age_s": safe_point.map(|ts| report.age_s(ts)),
        "retention_s": (report.life_time_s > 0).then_some(report.life_time_s),
        "holds": holds,
        "error": report.error,
        "is_complete": report.is_complete && !client.is_on_tikv(),
    });
    format.print_text(&summary);
    format.print(&object, &lines.join("\n"));
    Ok(())
}
