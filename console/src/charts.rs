//! Charts, rendered as inline SVG. The style sheet colors text and lines, so that they follow dark mode.

use maud::{Html, html};
use plotters::coord::Shift;
use plotters::prelude::*;
use rutile_history::metrics::HistorySample;

use crate::heat::Strip;
use crate::window::Window;

/// Marker colors that the style sheet matches and overrides.
const LINE: RGBColor = RGBColor(0, 0, 1);
const GRID: RGBColor = RGBColor(0, 0, 2);
/// Heat map palette, from cold (dark) to hot (bright).
const HEAT: [(u8, u8, u8); 8] = [
    (40, 22, 78),
    (78, 24, 110),
    (125, 35, 108),
    (172, 50, 92),
    (217, 78, 61),
    (244, 128, 28),
    (250, 190, 45),
    (252, 250, 170),
];

type DrawResult = Result<(), DrawingAreaErrorKind<std::io::Error>>;

fn svg(
    (width, height): (u32, u32),
    label: &str,
    stretches: bool,
    draw: impl FnOnce(DrawingArea<SVGBackend<'_>, Shift>) -> DrawResult,
) -> Html {
    let mut text = String::new();
    if let Err(error) = draw(SVGBackend::with_string(&mut text, (width, height)).into_drawing_area()) {
        return html! { p { (error) } };
    }
    let shapes = text.split_once('>').map_or("", |(_, rest)| rest).trim_end().trim_end_matches("</svg>");
    html! {
        svg role="img" aria-label=(label) viewBox={ "0 0 " (width) " " (height) } preserveAspectRatio=[stretches.then_some("none")] {
            (Html::from_already_escaped(shapes.replace(" opacity=\"1\"", "").replace(" stroke=\"none\"", "")))
        }
    }
}

/// Draws a line chart of a value over time, with gaps where data is missing.
pub fn line(
    label: &str,
    samples: &[HistorySample],
    window: Window,
    value: &dyn Fn(&HistorySample) -> Option<f64>,
    unit: fn(f64) -> String,
) -> Html {
    let points: Vec<(u64, f64)> =
        samples.iter().filter_map(|sample| Some((window.position(sample)?, value(sample)?))).collect();
    let max_value = points.iter().map(|(_, value)| *value).filter(|value| *value > 0.0).reduce(f64::max);
    svg((380, 140), &format!("{label}, at most {}", unit(max_value.unwrap_or(0.0))), false, |area| {
        let mut chart = ChartBuilder::on(&area)
            .margin(8)
            .margin_right(24)
            .x_label_area_size(16)
            .y_label_area_size(56)
            .build_cartesian_2d(0..window.slots, 0.0..max_value.unwrap_or(1.0) * 1.1)?;
        chart
            .configure_mesh()
            .disable_x_mesh()
            // With zero light lines, plotters loops forever while placing them.
            .max_light_lines(1)
            .light_line_style(TRANSPARENT)
            .bold_line_style(GRID)
            .axis_style(GRID)
            .set_all_tick_mark_size(3)
            .x_labels(5)
            .y_labels(5)
            .x_label_formatter(&|slot| window.label(*slot))
            .y_label_formatter(&|value| unit(*value))
            .draw()?;
        for run in points.chunk_by(|a, b| a.0 + 1 == b.0) {
            // Extend the last point to the end of its slot.
            let end = run.last().map(|(slot, value)| (slot + 1, *value));
            chart.draw_series(LineSeries::new(run.iter().copied().chain(end), LINE.stroke_width(2)))?;
        }
        area.present()
    })
}

/// Draws a heat map with time from left to right and keys from top to bottom. `top` accesses per second get
/// the brightest color.
pub fn heat(label: &str, strip: &Strip, window: Window, top: f64) -> Html {
    let level = |rate: &f64| {
        (*rate > 0.0).then(|| (((rate / top).sqrt() * HEAT.len() as f64) as usize).min(HEAT.len() - 1))
    };
    svg((window.slots as u32, strip.bands.len() as u32), label, true, |area| {
        for (y, band) in (0..).zip(&strip.bands) {
            let mut x = 0;
            for run in band.chunk_by(|a, b| level(a) == level(b)) {
                if let Some((r, g, b)) = level(&run[0]).map(|level| HEAT[level]) {
                    area.draw(&Rectangle::new(
                        [(x, y), (x + run.len() as i32, y + 1)],
                        RGBColor(r, g, b).filled(),
                    ))?;
                }
                x += run.len() as i32;
            }
        }
        area.present()
    })
}
