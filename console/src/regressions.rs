//! Reports the statements whose median latency a new plan has doubled.

use std::sync::Arc;
use std::time::Duration;

use rutile_executor::system_tables::diagnosis::missing_index;
use rutile_health::checks::PLAN_REGRESSION;
use rutile_health::{Finding, Severity};
use rutile_monitor::plans::{PlanSample, regressed_from};
use rutile_monitor::statements::{Summary, Totals};
use rutile_schema::model::InfoSchema;

use crate::units;

const FINDINGS_MAX: usize = 5;
/// Maximum length of the statement in a message.
const TEXT_BYTES_MAX: usize = 200;
/// Time after its last execution for which a statement is reported.
const IDLE_MAX: Duration = Duration::from_secs(3600);
/// Growth of the median from which a regression is a warning. A growing table can explain less.
const WARNING_FACTOR: f64 = 10.0;
const WARNING_MEDIAN_MIN: Duration = Duration::from_millis(50);

/// Returns the findings for this server's statements, those with the slowest plans first.
pub fn findings(statements: &[(Arc<Summary>, Totals)], schema: &InfoSchema) -> Vec<Finding> {
    let active = statements.iter().filter(|(_, totals)| totals.last_seen.elapsed() < IDLE_MAX);
    let mut regressed: Vec<_> = active
        .filter_map(|(summary, totals)| {
            Some((summary, totals.plans.first()?, regressed_from(&totals.plans)?))
        })
        .collect();
    regressed.sort_by_key(|(_, current, _)| std::cmp::Reverse(current.median()));
    let findings = regressed
        .into_iter()
        .filter_map(|(summary, current, earlier)| describe(summary, current, earlier, schema));
    findings.take(FINDINGS_MAX).collect()
}

fn describe(
    summary: &Summary,
    current: &PlanSample,
    earlier: &PlanSample,
    schema: &InfoSchema,
) -> Option<Finding> {
    let (_, text) = summary.digest.as_ref()?;
    if current.reads.iter().any(|read| schema.permanent(&read.database, &read.table).is_none()) {
        return None;
    }
    let remedy = match missing_index(earlier, schema) {
        Some(index) => format!("The earlier plan used the index {index}, which is gone or invisible."),
        None => match summary.report(true).and_then(|report| report.binding(earlier)) {
            Some(binding) => format!("To restore the earlier plan, run in that database: {binding}"),
            None => "No binding can restore the earlier plan.".to_owned(),
        },
    };
    let [before, after] = [earlier, current].map(|plan| plan.median().as_secs_f64());
    let message = format!(
        "a new plan has raised the median from {} to {} for {} in {}. {remedy}",
        units::seconds(before),
        units::seconds(after),
        &text[..text.floor_char_boundary(TEXT_BYTES_MAX)],
        summary.database.as_deref().unwrap_or("no database"),
    );
    let is_severe = after >= before * WARNING_FACTOR && current.median() >= WARNING_MEDIAN_MIN;
    Some(PLAN_REGRESSION.finding(if is_severe { Severity::Warning } else { Severity::Info }, message))
}
