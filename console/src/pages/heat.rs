//! Heat map page: key accesses over time.

use maud::{Markup, html};
use rutile_error::Result;

use super::PageRequest;
use crate::history::SLOTS;
use crate::key_samples::Spot;
use crate::{charts, heat, keys, units};

/// A key with at least this share of its table's accesses is labeled.
const HOT_KEY_SHARE_MIN: f64 = 0.1;

/// Renders the heat map page.
///
/// # Errors
///
/// Fails if the history cannot be read.
pub async fn page(request: &PageRequest) -> Result<Markup> {
    let (period, samples) = request.history().await?;
    let instance = &request.console.instance;
    let (access_type, weight): (&str, fn(&Spot) -> u64) = match request.query.show.as_str() {
        "reads" => ("reads", |spot| spot.1),
        "writes" => ("writes", |spot| spot.2),
        _ => ("both", |spot| spot.1 + spot.2),
    };
    let strips = heat::strips(&samples, period, weight);
    let schema = instance.catalog.snapshot();
    let top = strips.iter().flat_map(|strip| strip.bands.as_flattened()).copied().fold(0.0, f64::max);
    Ok(html! {
        .bar {
            (request.periods(period))
            (request.switch("Access type", &["both", "reads", "writes"], access_type, |query| &mut query.show))
            span.quiet { "0 " span.scale {} " " (units::count(top)) " keys per second" }
        }
        @if instance.client.is_on_tikv() {
            p.quiet { "These stores do not report key access samples." }
        } @else if strips.is_empty() {
            p.quiet { "No table was accessed in this period. The map is updated every ten seconds." }
        } @else {
            .card.heat {
                @for strip in &strips {
                    @let name = keys::name(strip.owner, &schema);
                    @let (key, share) = &strip.hottest;
                    p {
                        b { (name) }
                        @if *share >= HOT_KEY_SHARE_MIN {
                            br;
                            span.quiet { ((share * 100.0).round()) " % at " (keys::row_number(key, &schema).unwrap_or_else(|| "one key".to_owned())) }
                        }
                    }
                    (charts::heat(&name, strip, top))
                }
                span {}
                .axis.quiet { @for slot in [0, SLOTS / 3, SLOTS / 3 * 2, SLOTS] { span { (period.label(period.first_slot() + slot)) } } }
            }
            p.quiet { "Keys ascend downwards. A bright line is a hot spot; a diagonal is a key that grows with time. A scan is counted at its start key." }
        }
    })
}
