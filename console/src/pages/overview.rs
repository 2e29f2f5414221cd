//! Overview page: cluster health and key metrics.

use maud::{Html, html};
use rutile_error::Result;
use rutile_health::Severity;
use rutile_history::metrics::HistorySample;

use super::PageRequest;
use crate::assessment::Depth;
use crate::timeout::with_timeout;
use crate::units;

const CHARTS: [(&str, fn(&HistorySample) -> Option<f64>, fn(f64) -> String); 6] = [
    ("Statements per second", |sample| Some(sample.per_second(sample.all.count)), units::count),
    ("Latency, median", |sample| sample.times.quantile(0.5), units::seconds),
    ("Latency, 99th percentile", |sample| sample.times.quantile(0.99), units::seconds),
    ("Errors per second", |sample| Some(sample.per_second(sample.all.errors)), units::count),
    ("Space used", |sample| Some(sample.used_bytes? as f64), units::bytes),
    ("Under-replicated regions", |sample| Some(sample.regions_lacking_replicas? as f64), units::count),
];
const FINDINGS_MAX: usize = 30;

/// Renders the overview page.
///
/// # Errors
///
/// Currently never fails: errors are shown as findings.
pub async fn page(request: &PageRequest) -> Result<Html> {
    // Show the findings even if the history cannot be read.
    let (assessment, history) =
        tokio::join!(request.console.recent_assessment(Depth::Full), with_timeout(request.history()));
    let survey = &assessment.survey;
    let findings = assessment.summarized_findings();
    let stores = &survey.topology.stores;
    let (class, verdict) = match findings.first().map(|worst| worst.severity) {
        None | Some(Severity::Info) => ("well", "Healthy"),
        Some(Severity::Warning) => ("warning", "Needs attention"),
        Some(Severity::Problem) => ("problem", "Unhealthy"),
    };
    let up = stores.iter().filter(|store| store.store.state_name == "Up").count();
    let free_bytes: u64 = stores.iter().map(|store| store.status.available_bytes).sum();
    Ok(html! {
        section.verdict.(class) {
            h2 { (verdict) }
            p {
                "Stores up: " (up) " of " (stores.len())
                @if let Some(regions) = survey.topology.cluster.regions { " · " (regions) " regions · " (units::bytes(free_bytes as f64)) " free" }
            }
            @for finding in findings.iter().take(FINDINGS_MAX) {
                @if finding.severity == Severity::Info { p.quiet { (finding.message) } } @else {
                    p { b { (finding.message) } br; (finding.advice) " " a href={ "/runbook?show=" (finding.check) } { "Runbook" } }
                }
            }
        }
        @if let Ok(history) = &history {
            .bar { (request.periods(history.0)) span.quiet { "All SQL servers; times in UTC." } }
            .grid {
                @for (title, value, unit) in CHARTS { (request.chart(title, history, &value, unit)) }
            }
        }
    })
}
