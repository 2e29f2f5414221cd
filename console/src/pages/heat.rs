//! Heat map page: key accesses over time.

use maud::{Html, html};
use rutile_error::Result;
use rutile_history::key_samples::Spot;
use rutile_history::keys;

use super::PageRequest;
use crate::{charts, heat, units};

/// A key with at least this share of its table's accesses is labeled.
const HOT_KEY_SHARE_MIN: f64 = 0.1;

/// Renders the heat map page.
///
/// # Errors
///
/// Fails if the history cannot be read.
pub async fn page(request: &PageRequest) -> Result<Html> {
    let (window, samples) = request.history().await?;
    let instance = &request.console.instance;
    let (access_type, weight): (&str, fn(&Spot) -> u64) = match request.query.show.as_str() {
        "reads" => ("reads", |spot| spot.1),
        "writes" => ("writes", |spot| spot.2),
        _ => ("both", |spot| spot.1 + spot.2),
    };
    let schema = instance.catalog.snapshot();
    let strips = heat::strips(&samples, window, weight, |owner| keys::exists(owner, &schema));
    let mut hot_keys = Vec::new();
    for (key, share) in strips.iter().map(|strip| &strip.hottest) {
        hot_keys.push(if *share >= HOT_KEY_SHARE_MIN {
            request.key_values(key, &schema).await
        } else {
            None
        });
    }
    let top = strips.iter().flat_map(|strip| strip.bands.as_flattened()).copied().fold(0.0, f64::max);
    Ok(html! {
        .bar {
            (request.periods(window))
            (request.switch("Access type", &["both", "reads", "writes"], access_type, |query| &mut query.show))
            span.quiet { "0 " span.scale {} " " (units::count(top)) " keys per second" }
        }
        @if instance.client.is_on_tikv() {
            p.quiet { "These stores do not report key access samples." }
        } @else if strips.is_empty() {
            p.quiet { "No table was accessed in this period. The map is updated every ten seconds." }
        } @else {
            .card.heat {
                @for (strip, hot_key) in strips.iter().zip(&hot_keys) {
                    @let name = keys::name(strip.owner, &schema);
                    @let (_, share) = &strip.hottest;
                    p {
                        b { (name) }
                        @if *share >= HOT_KEY_SHARE_MIN {
                            br;
                            span.quiet { ((share * 100.0).round()) " % at " (hot_key.as_deref().unwrap_or("one key")) }
                        }
                    }
                    (charts::heat(&name, strip, window, top))
                }
                span {}
                .axis.quiet { @for third in 0..=3 { span { (window.label(window.slots * third / 3)) } } }
            }
            p.quiet { "Keys ascend downwards. A bright line is a hot spot; a diagonal is a key that grows with time. A scan is counted at its start key." }
        }
    })
}
