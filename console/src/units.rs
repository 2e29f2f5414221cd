//! Human-readable formatting of counts, sizes, durations and times.

/// Formats a value with three significant digits and a suitable unit. Each unit is `step` times the previous
/// one.
fn scaled(mut value: f64, step: f64, units: &[&str]) -> String {
    let mut unit_index = 0;
    while value >= step && unit_index + 1 < units.len() {
        value /= step;
        unit_index += 1;
    }
    let digits = if value >= 100.0 {
        1.0
    } else if value >= 10.0 {
        10.0
    } else {
        100.0
    };
    format!("{}{}", (value * digits).round() / digits, units[unit_index])
}

pub fn count(value: f64) -> String {
    scaled(value, 1e3, &["", " k", " M", " G"])
}

pub fn bytes(value: f64) -> String {
    bytesize::ByteSize(value as u64).display().iec().to_string()
}

pub fn seconds(value: f64) -> String {
    if value < 120.0 {
        scaled(value * 1e6, 1e3, &[" µs", " ms", " s"])
    } else {
        scaled(value / 60.0, 60.0, &[" min", " h"])
    }
}

/// Formats a Unix time in UTC.
pub fn time(unix_s: u64, format: &str) -> String {
    chrono::DateTime::from_timestamp(unix_s as i64, 0).unwrap_or_default().format(format).to_string()
}
