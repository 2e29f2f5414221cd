//! Statements page: the top statements by total time, with their plans.

use std::collections::BTreeMap;

use maud::{Markup, html};
use rutile_cluster::records;
use rutile_error::Result;
use rutile_monitor::statements::PlanSample;

use super::PageRequest;
use crate::history::{StatementTotals, costliest};
use crate::recorder::Description;
use crate::units;

const ROWS_MAX: usize = 25;

/// Renders the statements page.
///
/// # Errors
///
/// Fails if the history cannot be read.
pub async fn page(request: &PageRequest) -> Result<Markup> {
    let (period, samples) = request.history().await?;
    let client = &request.console.instance.client;
    let mut costs: BTreeMap<u64, StatementTotals> = BTreeMap::new();
    samples
        .iter()
        .flat_map(|sample| &sample.statements)
        .for_each(|(id, cost)| *costs.entry(*id).or_default() += *cost);
    let costs = costliest(costs, ROWS_MAX);
    let total_micros = samples.iter().map(|sample| sample.all.micros).sum::<u64>().max(1);
    let keys = costs.iter().map(|(id, _)| Description::key(*id).into()).collect();
    let descriptions = client.snapshot(client.timestamp().await?).batch_get(keys).await?;
    let described = costs.iter().filter_map(|(id, cost)| {
        Some((records::decode::<Description>(&[], descriptions.get(&Description::key(*id)[..])?).ok()?, cost))
    });
    Ok(html! {
        .bar { (request.periods(period)) span.quiet { "Sorted by total time across all SQL servers." } }
        @if costs.is_empty() { p.quiet { "No statements ran in this period. The list is updated every ten seconds." } }
        @for (index, (statement, cost)) in described.enumerate() {
            details.card open[index == 0] {
                summary {
                    code { (statement.text) }
                    span.facts {
                        progress aria-label="Share of total time" value=(cost.micros) max=(total_micros) {}
                        span { b { (units::seconds(cost.micros as f64 / 1e6)) } " total" }
                        span { b { (units::count(cost.count as f64)) } " executions" }
                        span { b { (units::seconds(cost.micros as f64 / 1e6 / cost.count as f64)) } " average" }
                        span { b { (units::count(cost.rows as f64 / cost.count as f64)) } " rows read" }
                        @if cost.errors > 0 { span.problem { (cost.errors) " failed" } }
                        @if !statement.database.is_empty() { span { "in " (statement.database) } }
                        @if statement.plans.len() > 1 { span.chip { (statement.plans.len()) " plans" } }
                    }
                }
                (plans(&statement.plans))
            }
        }
    })
}

fn plans(plans: &[PlanSample]) -> Markup {
    let average_s = |plan: &PlanSample| plan.time.as_secs_f64() / plan.count as f64;
    html! {
        @if plans.is_empty() { p.quiet { "No plan." } }
        .grid {
            @for (index, plan) in plans.iter().enumerate() {
                div {
                    p {
                        b { @if index == 0 { "Current plan" } @else if average_s(plan) > average_s(&plans[0]) { "Slower plan" } @else { "Faster plan" } }
                        span.quiet { " " (units::seconds(average_s(plan))) ", seen " (units::time(plan.seen_ms / 1000, "%a %H:%M")) }
                    }
                    pre.scrolls { (plan.outline) }
                }
            }
        }
    }
}
