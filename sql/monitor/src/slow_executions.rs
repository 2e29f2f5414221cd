//! The slowest executions of a statement, with their values and the rows of their operators.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use rutile_parser::ParseOptions;
use rutile_parser::lexer::Tok;
use rutile_parser::text::editor::TokenEditor;
use rutile_parser::text::secrets::redact_start;
use rutile_types::{Datum, FieldType, SqlMode, format};
use serde::{Deserialize, Serialize};

use crate::Execution;

/// Number of executions that are kept for a statement.
const EXECUTIONS_MAX: usize = 3;
/// Age from which an execution is dropped.
const AGE_MAX: Duration = Duration::from_secs(86_400);
/// Maximum length of a text.
pub const TEXT_BYTES_MAX: usize = 8 << 10;
/// Maximum number of operators of an execution.
pub const OPERATORS_MAX: usize = 100;

/// One of the slowest executions of a statement.
#[derive(Clone, Serialize, Deserialize)]
pub struct SlowExecution {
    #[serde(with = "crate::age")]
    pub ended: Instant,
    pub execution: Execution,
    /// The text with the values of its parameters, and without secrets.
    pub text: String,
    /// The flags of `sql_mode` with which the text was parsed.
    sql_mode: u64,
    /// Whether `text` is the whole statement, so that it can be planned again.
    pub is_complete: bool,
    /// The operators in the order of EXPLAIN.
    pub operators: Vec<OperatorRows>,
}

/// The estimated and the actual rows of an operator.
#[derive(Clone, Serialize, Deserialize)]
pub struct OperatorRows {
    /// The name and the access object, indented by the depth in the plan.
    pub operator: String,
    /// The estimate for one run. The inner side of a nested loop runs many times.
    pub estimated: Option<u64>,
    /// The rows of all runs, unless the operator has not run on the SQL server or only passes rows on.
    pub actual: Option<u64>,
}

impl SlowExecution {
    /// Creates the record of an execution that has just ended. `params` are the values of the placeholders in
    /// `text`, or `None` if they were too large to keep.
    pub fn new(
        execution: Execution,
        text: &[u8],
        params: Option<&[Datum]>,
        options: ParseOptions,
        operators: Vec<OperatorRows>,
    ) -> SlowExecution {
        let with_values = params.filter(|params| !params.is_empty() && text.len() < TEXT_BYTES_MAX);
        let with_values = with_values.map(|params| insert_values(text, params, options));
        let text = with_values.as_deref().unwrap_or(text);
        SlowExecution {
            ended: Instant::now(),
            execution,
            is_complete: params.is_some() && text.len() < TEXT_BYTES_MAX,
            text: String::from_utf8_lossy(&redact_start(text, options, TEXT_BYTES_MAX)).into_owned(),
            sql_mode: options.applied_to(SqlMode::default()).0,
            operators,
        }
    }

    /// Returns the options with which `text` must be read. With others, a part of a string may pass for a
    /// name.
    pub fn options(&self) -> ParseOptions {
        ParseOptions::from_sql_mode(SqlMode(self.sql_mode))
    }

    /// Returns the approximate size of the record.
    pub(crate) fn bytes(&self) -> usize {
        let operators = self.operators.iter().map(|rows| size_of::<OperatorRows>() + rows.operator.len());
        size_of::<SlowExecution>() + self.text.len() + operators.sum::<usize>()
    }

    fn is_old(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.ended) > AGE_MAX
    }
}

/// Replaces the placeholders of a statement by literals.
fn insert_values(text: &[u8], params: &[Datum], options: ParseOptions) -> Vec<u8> {
    let mut sql = TokenEditor::new(text, options);
    let placeholders: Vec<usize> = (0..sql.end()).filter(|at| sql.has_kind(*at, Tok::Param)).collect();
    let backslash = if options.no_backslash_escapes { r"\" } else { r"\\" };
    let quoted = |text: &str| format!("'{}'", text.replace('\\', backslash).replace('\'', "''"));
    for (at, value) in placeholders.into_iter().zip(params) {
        let literal = match value {
            Datum::Null => "NULL".to_owned(),
            Datum::Int(number) => number.to_string(),
            Datum::UInt(number) => number.to_string(),
            Datum::Double(number) => format!("{number:e}"),
            Datum::Decimal(number) => number.to_string(),
            Datum::String(text) => quoted(text),
            Datum::Bytes(bytes) => format!("x'{}'", hex::encode(bytes)),
            Datum::Time(_) => quoted(&format::to_text(value, &FieldType::datetime(6))),
            Datum::Duration(_) => quoted(&format::to_text(value, &FieldType::time(6))),
        };
        sql.replace(at..at + 1, &literal);
    }
    sql.statement()
}

/// Returns whether an execution that took `elapsed` belongs among the `slowest`. It must exceed the last of
/// them by an eighth, so that latencies that rise steadily are not all recorded.
#[inline]
pub(crate) fn qualifies(slowest: &[SlowExecution], elapsed: Duration, now: Instant) -> bool {
    slowest.get(EXECUTIONS_MAX - 1).is_none_or(|last| {
        let floor_us = last.execution.elapsed.as_micros() as u64;
        elapsed.as_micros() as u64 > floor_us + floor_us / 8 || last.is_old(now)
    })
}

/// Drops the executions that are older than a day.
pub(crate) fn expire(slowest: &mut Vec<SlowExecution>, now: Instant) {
    slowest.retain(|execution| !execution.is_old(now));
}

/// Adds executions to the `slowest`, which are ordered from the slowest, and drops the rest.
pub(crate) fn add(slowest: &mut Vec<SlowExecution>, executions: impl IntoIterator<Item = SlowExecution>) {
    expire(slowest, Instant::now());
    slowest.extend(executions);
    slowest.sort_by_key(|slow| Reverse(slow.execution.elapsed));
    slowest.truncate(EXECUTIONS_MAX);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_the_parameters_and_no_secrets() {
        let text = |sql: &str, params: &[Datum]| {
            SlowExecution::new(
                Execution::default(),
                sql.as_bytes(),
                Some(params),
                ParseOptions::default(),
                Vec::new(),
            )
            .text
        };
        let params =
            [Datum::Int(-1), Datum::String("it's \\".into()), Datum::Bytes(vec![0, 255]), Datum::Null];
        assert_eq!(text("SELECT ?, '?', ?, ?, ?", &params), r"SELECT -1, '?', 'it''s \\', x'00ff', NULL");
        assert!(!text("SET PASSWORD = ?", &[Datum::String("hunter2".into())]).contains("hunter2"));
    }

    #[test]
    fn text_keeps_its_mode_until_it_expires() {
        let options =
            ParseOptions { ansi_quotes: true, no_backslash_escapes: true, ..ParseOptions::default() };
        let params = [Datum::String(r"C:\".into())];
        let slow = SlowExecution::new(Execution::default(), b"DO ?", Some(&params[..]), options, Vec::new());
        assert_eq!((slow.text.as_str(), slow.options()), (r"DO 'C:\'", options));
        let ended = slow.ended;
        let mut slowest = vec![slow];
        expire(&mut slowest, ended + AGE_MAX);
        assert_eq!(slowest.len(), 1);
        expire(&mut slowest, ended + AGE_MAX + Duration::from_secs(1));
        assert!(slowest.is_empty());
    }
}
