//! Generates `docs/reference/errors.md` from the table of errors.

use std::fmt::Write;

use rutile_error::{Entry, Error, Retry};

use super::check_page;

/// MySQL's number for an error that has no number of its own.
const ER_UNKNOWN_ERROR: u16 = 1105;
/// The lowest of the numbers that have no counterpart in MySQL.
const OWN_CODE_MIN: u16 = 8000;

const INTRODUCTION: &str = "\
# Error reference

<!-- Generated. To update: UPDATE_GOLDENFILES=1 scripts/test.sh -p rutile --test integration reference:: -->

An error has a number, a SQLSTATE and a message. Where MySQL has the same error, Rutile uses its number and
SQLSTATE. Warnings and notes use the same numbers. In the messages below, a name in braces stands for a value.

## Errors to retry

The errors in this section can go away without a change to the statement. Tell them apart by their numbers,
because most share the SQLSTATE `HY000`. Wait before each retry, a little longer each time, and limit the
number of attempts. [Connect an application](../start/connect.md) has retry loops for several languages.

It is always safe to send `ROLLBACK` and run the whole transaction again after an error in the first two
tables, so one loop can handle them all. An autocommit statement is a transaction of its own. There are three
exceptions:

- `CALL` and a query of several statements keep the effects of the statements that succeeded before the error.
  With autocommit on, those are already committed.
- A schema change that has become a [job](../guides/schema-changes.md) can go on after its client has received
  an error. Look at `ADMIN SHOW DDL JOBS` before you repeat it.
- An [XA branch](../guides/xa.md) ends only with `XA COMMIT` or `XA ROLLBACK`. If one of these fails for a
  prepared branch, repeat that statement instead of the transaction.
";

/// The heading and the introduction of each class of errors to retry.
const RETRY_SECTIONS: [(Retry, &str); 4] = [
    (
        Retry::Transaction,
        "Run the transaction again

Repeating only the failed statement is wrong. Send `ROLLBACK`, and run the transaction again from its start,
including its reads.",
    ),
    (
        Retry::Statement,
        "Run the statement again

The statement has changed nothing, and an open transaction keeps its earlier changes. If the statement was
`COMMIT`, nothing was committed: send `ROLLBACK`, and run the whole transaction again.",
    ),
    (
        Retry::Connection,
        "Connect again

The server has refused or closed the connection. Connect again later, or to another node.",
    ),
    (
        Retry::UnknownOutcome,
        "The outcome is unknown

**Do not repeat the statement without checking whether it took effect.** Alternatively, make it safe to
repeat, for example by inserting a unique request id in the same transaction. Only the message tells these
errors from the others with the number 1105.

The outcome is also unknown if the connection is lost during a `COMMIT`, an autocommit write or a schema
change. The driver then reports an error of its own, such as 2013, which says that the connection was
lost during the query. If the connection is lost before `COMMIT` is sent, the transaction is rolled back, and
can be run again on a new connection. The [proxy](../operating/proxy.md#what-clients-see) finds out the
outcome of most commits whose node is lost.",
    ),
];

fn is_own(entry: &Entry) -> bool {
    entry.code >= OWN_CODE_MIN || entry.code == ER_UNKNOWN_ERROR
}

/// Returns an entry's message as Markdown code for a table cell, without the formats of its values.
fn message(entry: &Entry) -> String {
    let mut text = String::new();
    let mut rest = entry.template;
    while let Some((before, after)) = rest.split_once('{')
        && let Some((value, after)) = after.split_once('}')
    {
        let name = value.split_once(':').map_or(value, |(name, _)| name);
        write!(text, "{before}{{{name}}}").unwrap();
        rest = after;
    }
    let text = (text + rest).replace("{{", "{").replace("}}", "}").replace('|', "\\|").replace('\n', " ");
    if text.contains('`') { format!("`` {text} ``") } else { format!("`{text}`") }
}

/// Returns the entries that satisfy `is_wanted`, ordered by number.
fn entries(is_wanted: impl Fn(&Entry) -> bool) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Error::ENTRIES.iter().copied().filter(is_wanted).collect();
    entries.sort_by_key(|entry| entry.code);
    entries
}

/// Returns a table of the entries with their descriptions.
fn described_table(is_wanted: impl Fn(&Entry) -> bool) -> String {
    let mut table = "| Number | SQLSTATE | Message | Meaning |\n|---|---|---|---|\n".to_owned();
    for entry in entries(is_wanted) {
        let Entry { name, code, sql_state, description, .. } = entry;
        assert!(!description.is_empty(), "describe Error::{name} for users, in a doc comment");
        writeln!(table, "| {code} | {sql_state} | {} |{description} |", message(&entry)).unwrap();
    }
    table
}

#[test]
fn errors_that_ask_for_a_retry_have_a_class() {
    let asks_for_retry = |entry: &Entry| {
        let message = entry.template.to_lowercase();
        entry.sql_state == "40001"
            || ["retry", "try again later", "try restarting"].iter().any(|words| message.contains(words))
    };
    let unclassified = entries(|entry| entry.retry.is_none() && asks_for_retry(entry));
    assert!(unclassified.is_empty(), "add `retry = …` to {unclassified:#?}");
}

#[test]
fn reference_is_up_to_date() {
    let mut page = INTRODUCTION.to_owned();
    for (retry, text) in RETRY_SECTIONS {
        write!(page, "\n### {text}\n\n{}", described_table(|entry| entry.retry == Some(retry))).unwrap();
    }
    page += "\n## Rutile's errors\n\n\
             These errors and warnings have no counterpart in MySQL, and neither have the errors to retry \
             from 8000 up. Where TiDB has the same error, the number is TiDB's.\n\n";
    page += &described_table(|entry| entry.retry.is_none() && entry.code >= OWN_CODE_MIN);
    page += "\n### Error 1105\n\nAs in MySQL, conditions without a number of their own share this one.\n\n";
    page += &described_table(|entry| entry.retry.is_none() && entry.code == ER_UNKNOWN_ERROR);
    page += "\n## MySQL's errors\n\n\
             The MySQL manual explains these numbers. Some have further messages in Rutile, for more \
             specific causes. Error 4206 is MariaDB's.\n\n| Number | SQLSTATE | Message |\n|---|---|---|\n";
    let mut rows: Vec<String> = entries(|entry| !is_own(entry))
        .iter()
        .map(|entry| format!("| {} | {} | {} |\n", entry.code, entry.sql_state, message(entry)))
        .collect();
    rows.dedup();
    page.extend(rows);
    check_page("errors.md", &page);
}
