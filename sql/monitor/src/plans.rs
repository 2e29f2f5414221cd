//! The plans of a statement: their history, regressions, and the binding that restores an earlier plan.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use rutile_parser::ast::quote_name;
use rutile_parser::lexer::Tok;
use rutile_parser::text::editor::TokenEditor;
use rutile_parser::text::hint_transfer::{plain_digest, without_hints};
use rutile_parser::{Digest, ParseOptions, parse_one};
use serde::{Deserialize, Serialize};

/// Number of plans that are kept for a statement.
const PLANS_MAX: usize = 3;
/// Maximum number of reads that are kept for a plan.
const READS_MAX: usize = 20;
/// Number of samples over which the median is taken. A new plan is compared after this many in a row.
pub(crate) const MEDIAN_SAMPLES: usize = 30;
/// Number of samples that an earlier plan needs for a comparison.
const EARLIER_SAMPLES_MIN: usize = 5;
/// Factor by which the median must have grown for a regression.
const REGRESSION_FACTOR: f64 = 2.0;
/// Median below which no regression is reported, because such times vary as much by themselves.
const REGRESSION_MEDIAN_MIN: Duration = Duration::from_millis(1);

/// A plan and the sampled executions that used it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PlanSample {
    pub outline: Arc<str>,
    pub count: u64,
    pub time: Duration,
    /// The times of the first and the last sample, in Unix milliseconds.
    pub first_seen_ms: u64,
    pub seen_ms: u64,
    /// Number of samples since one that had another plan.
    pub streak: u64,
    /// The latencies of the latest samples in microseconds, oldest first.
    recent_us: Vec<u64>,
    /// Their [`SampledExecution::rows_returned`].
    recent_returned: Vec<u64>,
    /// Their [`SampledExecution::rows_matched`], where it is known.
    recent_matched: Vec<u64>,
    /// The first tables in join order.
    pub reads: Arc<[TableRead]>,
}

/// The measurements of an execution whose plan is sampled. The row counts depend on the data and on the
/// values in the statement, but not on the plan.
#[derive(Clone, Copy, Default)]
pub struct SampledExecution {
    pub elapsed: Duration,
    /// The rows that were sent or changed.
    pub rows_returned: u64,
    /// The rows that satisfied the conditions, before they were grouped or sorted. `None` if the plan does
    /// not look for all of them, as under a LIMIT.
    pub rows_matched: Option<u64>,
}

/// The properties of a table access that hints can specify.
#[derive(Clone, Serialize, Deserialize)]
pub struct TableRead {
    pub database: String,
    pub table: String,
    pub alias: String,
    /// The indexes, including `PRIMARY`. There are none for a full scan.
    pub indexes: Vec<String>,
    /// The name of the hint for the method by which the table is joined to earlier ones.
    pub join_hint: Option<String>,
}

impl PlanSample {
    /// Returns the median latency of the latest samples. A record that has none gives its mean.
    pub fn median(&self) -> Duration {
        let mean = || self.time.div_f64(self.count.max(1) as f64);
        median_of(&self.recent_us).map_or_else(mean, Duration::from_micros)
    }

    /// Returns the factor by which the returned or the matched rows of an execution have grown since the
    /// `earlier` plan. It is at least 1.
    fn row_growth(&self, earlier: &PlanSample) -> f64 {
        let growth = |now: &[u64], before: &[u64]| match (median_of(now), median_of(before)) {
            (Some(now), Some(before)) => now as f64 / before.max(1) as f64,
            _ => 1.0,
        };
        let returned = growth(&self.recent_returned, &earlier.recent_returned);
        let matched = growth(&self.recent_matched, &earlier.recent_matched);
        returned.max(matched).max(1.0)
    }

    /// Returns the `CREATE GLOBAL BINDING` that asks for this plan, given one text of the statement and the
    /// options with which that was parsed. The binding has none of its literals and comments, and is meant
    /// for a session with the default `sql_mode`.
    ///
    /// Returns `None` if the text takes no hints, if hints cannot describe the plan, or if the binding would
    /// not match the statement.
    pub(crate) fn binding(&self, text: &str, options: ParseOptions) -> Option<String> {
        if !self.has_one_read_per_alias() {
            return None;
        }
        let mut sql = TokenEditor::new(without_hints(text.as_bytes(), options), options);
        hide_literals(&mut sql);
        let has_hints = add_hints(&mut sql, &self.reads);
        let hinted = sql.text(0..sql.end());
        let is_matching = plain_digest(&hinted, ParseOptions::default()) == plain_digest(text, options);
        let binding = format!("CREATE GLOBAL BINDING USING {hinted}");
        let is_valid = parse_one(binding.as_bytes(), ParseOptions::default()).is_ok();
        (has_hints && is_matching && is_valid).then_some(binding)
    }

    /// Returns whether all reads are known, and those with the same alias are alike. A read does not know its
    /// query block, so its hints go to every block that has its alias.
    fn has_one_read_per_alias(&self) -> bool {
        let conflict = |a: &TableRead, b: &TableRead| {
            a.alias.eq_ignore_ascii_case(&b.alias) && (a.indexes != b.indexes || a.join_hint != b.join_hint)
        };
        self.reads.len() < READS_MAX && !self.reads.iter().any(|a| self.reads.iter().any(|b| conflict(a, b)))
    }
}

fn median_of(values: &[u64]) -> Option<u64> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}

/// Appends a value to those of the latest samples.
fn push_recent(recent: &mut Vec<u64>, value: u64) {
    if recent.len() == MEDIAN_SAMPLES {
        recent.remove(0);
    }
    recent.push(value);
}

/// Records a sampled execution among `plans`, which are ordered from the most recent. `reads` is called for a
/// new plan.
pub(crate) fn add_sample(
    plans: &mut Vec<PlanSample>,
    outline: &str,
    execution: SampledExecution,
    reads: impl FnOnce() -> Vec<TableRead>,
) {
    let now_ms = rutile_base::clock::now_ms();
    let existing = plans.extract_if(.., |plan| *plan.outline == *outline).next();
    let mut plan = existing.unwrap_or_else(|| PlanSample {
        outline: outline.into(),
        first_seen_ms: now_ms,
        reads: reads().into_iter().take(READS_MAX).collect(),
        ..PlanSample::default()
    });
    plan.count += 1;
    plan.streak += 1;
    plan.time += execution.elapsed;
    plan.seen_ms = now_ms;
    push_recent(&mut plan.recent_us, execution.elapsed.as_micros() as u64);
    push_recent(&mut plan.recent_returned, execution.rows_returned);
    if let Some(rows) = execution.rows_matched {
        push_recent(&mut plan.recent_matched, rows);
    }
    plans.truncate(PLANS_MAX - 1);
    plans.iter_mut().for_each(|other| other.streak = 0);
    plans.insert(0, plan);
}

/// Adds the plans that another server has sampled.
pub(crate) fn merge(plans: &mut Vec<PlanSample>, others: Vec<PlanSample>) {
    for other in others {
        let Some(plan) = plans.iter_mut().find(|plan| plan.outline == other.outline) else {
            plans.push(other);
            continue;
        };
        plan.count += other.count;
        plan.streak += other.streak;
        plan.time += other.time;
        plan.first_seen_ms = plan.first_seen_ms.min(other.first_seen_ms);
        plan.seen_ms = plan.seen_ms.max(other.seen_ms);
        plan.recent_us.extend(other.recent_us);
        plan.recent_returned.extend(other.recent_returned);
        plan.recent_matched.extend(other.recent_matched);
    }
    keep_latest(plans);
}

/// Adds the stored plans that `plans` lacks, such as those from before a restart.
pub fn add_stored(plans: &mut Vec<PlanSample>, mut stored: Vec<PlanSample>) {
    stored.retain(|other| plans.iter().all(|plan| plan.outline != other.outline));
    plans.extend(stored);
    keep_latest(plans);
}

fn keep_latest(plans: &mut Vec<PlanSample>) {
    plans.sort_by_key(|plan| Reverse(plan.seen_ms));
    plans.truncate(PLANS_MAX);
}

/// If the current plan has at least doubled the median latency, beyond any growth of the rows that the
/// statement asks for, returns the fastest earlier one. Plans that alternate, as for different parameters,
/// are not compared.
pub fn regressed_from(plans: &[PlanSample]) -> Option<&PlanSample> {
    let (current, earlier) = plans.split_first()?;
    if current.streak < MEDIAN_SAMPLES as u64 || current.median() < REGRESSION_MEDIAN_MIN {
        return None;
    }
    let was_faster = |plan: &&PlanSample| {
        let threshold_s = plan.median().as_secs_f64() * REGRESSION_FACTOR * current.row_growth(plan);
        plan.recent_us.len() >= EARLIER_SAMPLES_MIN && current.median().as_secs_f64() >= threshold_s
    };
    earlier.iter().filter(was_faster).min_by_key(|plan| plan.median())
}

/// Replaces each token that the digest hides by a constant of its kind. Names get backticks, so that the
/// result is read in the same way with and without `ANSI_QUOTES`.
fn hide_literals(sql: &mut TokenEditor) {
    let positions = column_positions(sql);
    for at in 0..sql.end() {
        let replacement = match sql.kind(at) {
            Tok::Str | Tok::NationalStr => "''".to_owned(),
            Tok::HexStr | Tok::HexNum | Tok::BitStr | Tok::BitNum => "x''".to_owned(),
            Tok::Int if !positions.contains(&at) => "1".to_owned(),
            Tok::Decimal | Tok::Float => "1.0".to_owned(),
            Tok::UserVar if !sql.bytes(at).starts_with(b"@`") => "@v".to_owned(),
            Tok::QuotedIdent => quote_name(&sql.name(at).unwrap_or_default()),
            _ => continue,
        };
        sql.replace(at..at + 1, &replacement);
    }
}

/// Returns the tokens that refer to a column by its position, as in `ORDER BY 2`. They are the only numbers
/// that a digest keeps, so each integer is replaced by the index of its token, and looked for in the digest
/// text.
fn column_positions(sql: &TokenEditor) -> Vec<usize> {
    let mut numbered = sql.clone();
    for at in 0..sql.end() {
        match sql.kind(at) {
            Tok::Int => numbered.replace(at..at + 1, &at.to_string()),
            // A part of a quoted name could pass for a number.
            Tok::QuotedIdent | Tok::UserVar => numbered.replace(at..at + 1, "`a`"),
            _ => {}
        }
    }
    let text = numbered.text(0..sql.end());
    let digest_text = Digest::new(text.as_bytes(), sql.options()).text();
    digest_text.split(' ').filter_map(|word| word.parse().ok()).collect()
}

/// Adds the hints for `reads` to each query block. Returns whether there are any.
fn add_hints(sql: &mut TokenEditor, reads: &[TableRead]) -> bool {
    let mut has_hints = false;
    for at in 0..sql.end() {
        let is_clause = at > 0 && sql.is_any(at - 1, &["FOR", "KEY"]);
        if !sql.is_any(at, &["SELECT", "UPDATE", "DELETE"]) || is_clause {
            continue;
        }
        let names = table_names(sql, at);
        let mut own: Vec<&TableRead> = Vec::new();
        for read in
            reads.iter().filter(|read| names.iter().any(|name| name.eq_ignore_ascii_case(&read.alias)))
        {
            if own.iter().all(|earlier| earlier.alias != read.alias) {
                own.push(read);
            }
        }
        if !own.is_empty() {
            sql.append(at, &format!(" /*+ {} */", block_hints(&own)));
            has_hints = true;
        }
    }
    has_hints
}

/// Returns the unqualified names in the table references of the query block that starts at `keyword`.
fn table_names(sql: &TokenEditor, keyword: usize) -> Vec<String> {
    const ENDS: [&str; 11] = [
        "WHERE",
        "SET",
        "GROUP",
        "HAVING",
        "WINDOW",
        "ORDER",
        "LIMIT",
        "UNION",
        "EXCEPT",
        "INTERSECT",
        "INTO",
    ];
    let mut names = Vec::new();
    let mut is_in_tables = sql.is(keyword, "UPDATE");
    let mut depth = 0;
    let mut at = keyword + 1;
    while at < sql.end() && depth >= 0 && !(is_in_tables && sql.is_any(at, &ENDS)) {
        match sql.kind(at) {
            Tok::LParen if !is_in_tables || sql.is_any(at + 1, &["SELECT", "WITH"]) => at = sql.after(at) - 1,
            Tok::LParen => depth += 1,
            Tok::RParen => depth -= 1,
            Tok::Word if sql.is(at, "SELECT") => break,
            Tok::Word if sql.is(at, "FROM") => is_in_tables = true,
            Tok::Word | Tok::QuotedIdent if is_in_tables && !sql.has_kind(at + 1, Tok::Dot) => {
                names.extend(sql.name(at))
            }
            _ => {}
        }
        at += 1;
    }
    names
}

fn block_hints(reads: &[&TableRead]) -> String {
    // A name must not end the comment.
    let quote = |name: &String| quote_name(&name.replace("*/", ""));
    let mut hints = Vec::new();
    if reads.len() > 1 {
        let aliases: Vec<String> = reads.iter().map(|read| quote(&read.alias)).collect();
        hints.push(format!("JOIN_ORDER({})", aliases.join(", ")));
    }
    for read in reads {
        let alias = quote(&read.alias);
        let indexes = read.indexes.iter().map(quote).collect::<Vec<_>>().join(", ");
        hints.push(if indexes.is_empty() {
            format!("NO_INDEX({alias})")
        } else {
            format!("INDEX({alias} {indexes})")
        });
        hints.extend(read.join_hint.iter().map(|hint| format!("{hint}({alias})")));
    }
    hints.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(plans: &mut Vec<PlanSample>, outline: &str, millis: u64, count: usize) {
        let execution =
            SampledExecution { elapsed: Duration::from_millis(millis), ..SampledExecution::default() };
        (0..count).for_each(|_| add_sample(plans, outline, execution, Vec::new));
    }

    fn read(alias: &str, indexes: &[&str], join_hint: Option<&str>) -> TableRead {
        TableRead {
            database: "d".into(),
            table: alias.into(),
            alias: alias.into(),
            indexes: indexes.iter().map(|name| name.to_string()).collect(),
            join_hint: join_hint.map(str::to_owned),
        }
    }

    /// Returns the hinted statement of the binding for a plan with these reads.
    fn hinted_with(reads: &[TableRead], text: &str, options: ParseOptions) -> Option<String> {
        let plan = PlanSample { reads: reads.into(), ..PlanSample::default() };
        plan.binding(text, options).map(|binding| binding.replace("CREATE GLOBAL BINDING USING ", ""))
    }

    #[test]
    fn regression_needs_a_lasting_change_that_doubles_the_median() {
        let earlier = |plans: &[PlanSample]| regressed_from(plans).map(|plan| plan.outline.to_string());
        let mut plans = Vec::new();
        run(&mut plans, "index", 2, 10);
        run(&mut plans, "other index", 3, MEDIAN_SAMPLES);
        assert_eq!(earlier(&plans), None);
        run(&mut plans, "scan", 4, MEDIAN_SAMPLES - 1);
        assert_eq!(earlier(&plans), None);
        run(&mut plans, "scan", 4, 1);
        assert_eq!(earlier(&plans).as_deref(), Some("index"));
        run(&mut plans, "index", 2, 1);
        run(&mut plans, "scan", 4, 1);
        assert_eq!(earlier(&plans), None);
    }

    #[test]
    fn binding_has_the_hints_of_each_block_and_no_literals() {
        let reads =
            [read("b", &["k"], None), read("a", &["PRIMARY"], Some("INL_JOIN")), read("c", &[], None)];
        let hinted = |text: &str| hinted_with(&reads, text, ParseOptions::default());
        assert_eq!(
            hinted("SELECT c FROM a JOIN u b ON a.x = b.x WHERE b.y = 'secret' AND a.z IN (SELECT z FROM c) FOR UPDATE").unwrap(),
            "SELECT /*+ JOIN_ORDER(`b`, `a`) INDEX(`b` `k`) INDEX(`a` `PRIMARY`) INL_JOIN(`a`) */ c FROM a JOIN u b ON a.x = \
             b.x WHERE b.y = '' AND a.z IN (SELECT /*+ NO_INDEX(`c`) */ z FROM c) FOR UPDATE"
        );
        assert_eq!(
            hinted("UPDATE b USE INDEX (j) SET n = 7 WHERE doc->>'$.secret' = 8").unwrap(),
            "UPDATE /*+ INDEX(`b` `k`) */ b SET n = 1 WHERE doc->>'' = 1"
        );
        assert_eq!(hinted("SELECT * FROM some_view"), None);
    }

    #[test]
    fn binding_has_only_what_the_digest_has() {
        let plain = ParseOptions::default();
        let ansi = ParseOptions { ansi_quotes: true, ..plain };
        let unescaped = ParseOptions { no_backslash_escapes: true, ..plain };
        for (options, text, expected) in [
            (plain, "SELECT s /* secret */ FROM t /*!99999 WHERE s = 'secret' */ -- secret\n", "s FROM t"),
            (plain, "SELECT s FROM t /*!50000 WHERE s = @secret */ # secret", "s FROM t WHERE s = @v"),
            (
                plain,
                "SELECT a, b FROM t WHERE a IN (2, 3) GROUP BY 1, 2 ORDER BY 2 DESC, a + 2 LIMIT 2, 3",
                "a, b FROM t WHERE a IN (1, 1) GROUP BY 1, 2 ORDER BY 2 DESC, a + 1 LIMIT 1, 1",
            ),
            (plain, "SELECT 77 AS `top 1 row` FROM t", "1 AS `top 1 row` FROM t"),
            (ansi, r#"SELECT "s" FROM "t" WHERE "a" = 5"#, "`s` FROM `t` WHERE `a` = 1"),
            (
                unescaped,
                r"SELECT s FROM t WHERE s <> 'C:\' AND s <> 'secret'",
                "s FROM t WHERE s <> '' AND s <> ''",
            ),
        ] {
            let hinted = hinted_with(&[read("t", &["k"], None)], text, options);
            assert_eq!(hinted, Some(format!("SELECT /*+ INDEX(`t` `k`) */ {expected}")), "{text}");
        }
        // Only this mode takes `MAX` for a function here, so a binding would get another digest.
        let spaced = ParseOptions { ignore_space: true, ..plain };
        assert_eq!(hinted_with(&[read("t", &["k"], None)], "SELECT MAX (a) FROM t", spaced), None);
    }

    #[test]
    fn alias_with_different_reads_gets_no_binding() {
        let hinted = |second_index: &str| {
            let reads = [read("t", &["k"], None), read("t", &[second_index], None)];
            hinted_with(&reads, "SELECT a FROM t UNION ALL SELECT b FROM t", ParseOptions::default())
        };
        assert!(hinted("k").is_some());
        assert_eq!(hinted("PRIMARY"), None);
    }

    #[test]
    fn more_rows_explain_a_slower_plan() {
        // The earlier plan took 1 ms to return one row from five.
        let is_regression = |millis: u64, rows_returned: u64, rows_matched: Option<u64>| {
            let before = SampledExecution {
                elapsed: Duration::from_millis(1),
                rows_returned: 1,
                rows_matched: Some(5),
            };
            let after =
                SampledExecution { elapsed: Duration::from_millis(millis), rows_returned, rows_matched };
            let mut plans = Vec::new();
            for (outline, execution) in [("index", before), ("scan", after)] {
                (0..MEDIAN_SAMPLES).for_each(|_| add_sample(&mut plans, outline, execution, Vec::new));
            }
            regressed_from(&plans).is_some()
        };
        assert!(is_regression(20, 1, Some(5)));
        assert!(is_regression(20, 2, Some(10)));
        assert!(is_regression(20, 1, None));
        assert!(!is_regression(20, 1, Some(5000)));
        assert!(!is_regression(20, 1000, None));
    }
}
