//! The results of a replay by digest, as text and as HTML.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of digests in a report. All further digests are counted together.
const DIGESTS_MAX: usize = 20_000;
/// The number of digests without a difference in the text.
const TEXT_DIGESTS_MAX: usize = 30;
const EXAMPLE_CHARS_MAX: usize = 2000;
/// The ratio between neighboring buckets of latency.
const BUCKET_RATIO: f64 = 1.02;
const HEADINGS: [&str; 7] =
    ["count", "source median", "source p99", "Rutile median", "Rutile p99", "result", "digest"];
const PAGE_START: &str = "<!DOCTYPE html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>Replay report</title>\n\
    <style>body{font:14px system-ui,sans-serif;margin:2em}table{border-collapse:collapse}\
    td,th{border:1px solid #ccc;padding:4px 8px;text-align:left;vertical-align:top}\
    td:last-child{font-family:monospace;white-space:pre-wrap;overflow-wrap:anywhere}\
    .different{background:#fdd}</style>\n<h1>Replay report</h1>\n";

/// The outcome of replaying a statement.
#[derive(Debug)]
pub enum Verdict {
    Equal,
    /// Why statements are not compared, as a predicate in the plural.
    SetAside(&'static str),
    /// The kind of difference, and details that may hold user data.
    Different(String, String),
}

/// A histogram of microseconds.
#[derive(Default)]
struct Latency(BTreeMap<i32, u64>);

impl Latency {
    fn add(&mut self, time: Duration) {
        *self.0.entry((time.as_secs_f64() * 1e6).max(1.0).log(BUCKET_RATIO).round() as i32).or_default() += 1;
    }

    fn percentile(&self, percent: u64) -> String {
        let rank = (self.0.values().sum::<u64>() * percent).div_ceil(100);
        let mut seen = 0u64;
        for (bucket, count) in &self.0 {
            seen += count;
            if seen >= rank {
                return format!("{:.2} ms", BUCKET_RATIO.powi(*bucket) / 1000.0);
            }
        }
        "-".to_owned()
    }
}

#[derive(Default)]
struct DigestResults {
    count: u64,
    equal: u64,
    set_aside: u64,
    differences: BTreeMap<String, u64>,
    latencies: [Latency; 2],
    example: Option<String>,
}

#[derive(Default)]
pub struct Report {
    /// Whether to show a statement and its details for each digest with a difference.
    pub shows_data: bool,
    pub equal: u64,
    pub different: u64,
    set_aside: BTreeMap<&'static str, u64>,
    digests: BTreeMap<String, DigestResults>,
}

impl Report {
    pub fn new(shows_data: bool) -> Report {
        Report { shows_data, ..Report::default() }
    }

    /// Counts a statement that is not compared.
    pub fn set_aside(&mut self, reason: &'static str) {
        *self.set_aside.entry(reason).or_default() += 1;
    }

    pub fn has_difference(&self, digest: &str) -> bool {
        self.digests.get(digest).is_some_and(|results| !results.differences.is_empty())
    }

    /// Adds a read, with its latency on the source and on the copy if both have answered.
    pub fn add(&mut self, digest: String, sql: &[u8], verdict: Verdict, times: Option<[Duration; 2]>) {
        match &verdict {
            Verdict::Equal => self.equal += 1,
            Verdict::SetAside(reason) => self.set_aside(reason),
            Verdict::Different(..) => self.different += 1,
        }
        let limit = if matches!(verdict, Verdict::Different(..)) { 2 * DIGESTS_MAX } else { DIGESTS_MAX };
        let has_room = self.digests.len() < limit || self.digests.contains_key(&digest);
        let results = self.digests.entry(if has_room { digest } else { "(others)".to_owned() }).or_default();
        results.count += 1;
        for (latency, time) in results.latencies.iter_mut().zip(times.into_iter().flatten()) {
            latency.add(time);
        }
        match verdict {
            Verdict::Equal => results.equal += 1,
            Verdict::SetAside(_) => results.set_aside += 1,
            Verdict::Different(kind, detail) => {
                *results.differences.entry(kind).or_default() += 1;
                if self.shows_data && results.example.is_none() {
                    let sql: String = String::from_utf8_lossy(sql).chars().take(EXAMPLE_CHARS_MAX).collect();
                    results.example = Some(format!("example: {sql} -- {detail}"));
                }
            }
        }
    }

    fn summary(&self) -> Vec<String> {
        let compared = self.equal + self.different;
        let different = self.different;
        let mut lines = vec![format!("{compared} reads compared, {different} different")];
        lines.extend(
            self.set_aside.iter().map(|(reason, count)| format!("not compared: {count} that {reason}")),
        );
        lines
    }

    /// Returns whether each digest differs, and its cells. Digests that differ come first, and then the most
    /// frequent.
    fn rows(&self) -> Vec<(bool, [String; 7])> {
        let mut digests: Vec<_> = self.digests.iter().collect();
        digests.sort_by_key(|(_, results)| (results.differences.is_empty(), Reverse(results.count)));
        let printable = |text: &str| text.replace(char::is_control, " ");
        let mut rows = Vec::new();
        for (digest, results) in digests {
            let mut counts: Vec<(&str, u64)> =
                results.differences.iter().map(|(kind, count)| (kind.as_str(), *count)).collect();
            counts.extend([("equal", results.equal), ("not compared", results.set_aside)]);
            counts.retain(|(_, count)| *count > 0);
            let counts: Vec<String> = counts.iter().map(|(kind, count)| format!("{kind}: {count}")).collect();
            let example = results.example.as_ref().map(|example| format!("\n    {}", printable(example)));
            let [source, copy] = &results.latencies;
            let cells = [
                results.count.to_string(),
                source.percentile(50),
                source.percentile(99),
                copy.percentile(50),
                copy.percentile(99),
                counts.join(", "),
                format!("{}{}", printable(digest), example.unwrap_or_default()),
            ];
            rows.push((!results.differences.is_empty(), cells));
        }
        rows
    }

    pub fn text(&self) -> String {
        let line = |[a, b, c, d, e, result, digest]: [String; 7]| {
            format!("{a:>8} {b:>14} {c:>11} {d:>14} {e:>11}  {result:<16}  {digest}")
        };
        let rows = self.rows();
        let shown = rows.iter().filter(|(differs, _)| *differs).count() + TEXT_DIGESTS_MAX;
        let omitted = rows.len().saturating_sub(shown);
        let mut lines = vec![line(HEADINGS.map(str::to_owned))];
        lines.extend(rows.into_iter().take(shown).map(|(_, cells)| line(cells)));
        lines.extend(
            (omitted > 0).then(|| format!("{omitted} more digests without a difference; --html lists all")),
        );
        lines.extend(self.summary());
        lines.join("\n")
    }

    pub fn html(&self) -> String {
        let element = |tag: &str, text: &str| {
            format!("<{tag}>{}</{tag}>", text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"))
        };
        let mut lines: Vec<String> = self.summary().iter().map(|line| element("p", line)).collect();
        lines.push(format!("<table><tr>{}</tr>", HEADINGS.map(|heading| element("th", heading)).concat()));
        for (differs, cells) in self.rows() {
            let class = if differs { " class=\"different\"" } else { "" };
            lines.push(format!("<tr{class}>{}</tr>", cells.map(|cell| element("td", &cell)).concat()));
        }
        format!("{PAGE_START}{}\n</table></html>\n", lines.join("\n"))
    }
}
