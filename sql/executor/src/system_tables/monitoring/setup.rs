//! System tables for the setup of the instrumentation, which cannot be changed, and of the server.

use rutile_monitor::events::HISTORY_BYTES_MAX;
use rutile_monitor::statements::SUMMARY_BYTES;
use rutile_planner::context::VariableScope;
use rutile_types::Datum;

use super::{MEMORY_INSTRUMENT, NamedRow, THREAD_INSTRUMENT};
use crate::context::StatementContext;
use crate::system_tables::cluster::{self, CountInstruments};
use crate::system_tables::{string, yes_no};

fn text_row<const N: usize>(values: [(&'static str, &str); N]) -> NamedRow {
    values.into_iter().map(|(column, value)| (column, string(value))).collect()
}

/// Returns the rows of `setup_actors`.
pub fn actors() -> Vec<NamedRow> {
    vec![text_row([("HOST", "%"), ("USER", "%"), ("ROLE", "%"), ("ENABLED", "YES"), ("HISTORY", "YES")])]
}

/// Returns the rows of `setup_objects`.
pub fn objects() -> Vec<NamedRow> {
    vec![text_row([
        ("OBJECT_TYPE", "TABLE"),
        ("OBJECT_SCHEMA", "%"),
        ("OBJECT_NAME", "%"),
        ("ENABLED", "YES"),
        ("TIMED", "NO"),
    ])]
}

/// Returns the rows of `setup_threads`.
pub fn threads() -> Vec<NamedRow> {
    vec![text_row([
        ("NAME", THREAD_INSTRUMENT),
        ("ENABLED", "YES"),
        ("HISTORY", "YES"),
        ("PROPERTIES", "user"),
    ])]
}

/// Returns the rows of `setup_instruments`.
pub fn instruments() -> Vec<NamedRow> {
    let instruments = [
        (MEMORY_INSTRUMENT, false),
        ("transaction", true),
        ("wait/io/table/sql/handler", false),
        ("wait/lock/metadata/sql/mdl", true),
    ];
    let row = |(name, is_timed): (&str, bool)| {
        vec![("NAME", string(name)), ("ENABLED", yes_no(true)), ("TIMED", yes_no(is_timed))]
    };
    instruments.map(row).into()
}

/// Returns the rows of `setup_consumers`, which are those of MySQL's default setup.
pub fn consumers() -> Vec<NamedRow> {
    let consumers = [
        ("events_stages_current", false),
        ("events_stages_history", false),
        ("events_stages_history_long", false),
        ("events_statements_cpu", false),
        ("events_statements_current", true),
        ("events_statements_history", true),
        ("events_statements_history_long", false),
        ("events_transactions_current", true),
        ("events_transactions_history", true),
        ("events_transactions_history_long", false),
        ("events_waits_current", false),
        ("events_waits_history", false),
        ("events_waits_history_long", false),
        ("global_instrumentation", true),
        ("thread_instrumentation", true),
        ("statements_digest", true),
    ];
    consumers.map(|(name, is_enabled)| vec![("NAME", string(name)), ("ENABLED", yes_no(is_enabled))]).into()
}

/// Returns the rows of `performance_timers`.
pub fn timers() -> Vec<NamedRow> {
    vec![vec![
        ("TIMER_NAME", string("NANOSECOND")),
        ("TIMER_FREQUENCY", Datum::Int(1_000_000_000)),
        ("TIMER_RESOLUTION", Datum::Int(1)),
    ]]
}

/// Returns the rows of `tls_channel_status`.
pub fn tls_channels(ctx: &StatementContext) -> Vec<NamedRow> {
    let row = |(name, value): (String, String)| {
        let (property, value) = match name.as_str() {
            "have_ssl" => ("Enabled", if value == "YES" { "Yes" } else { "No" }),
            "tls_version" => ("Current_tls_version", value.as_str()),
            _ => return None,
        };
        Some(text_row([("CHANNEL", "mysql_main"), ("PROPERTY", property), ("VALUE", value)]))
    };
    ctx.environment.variables(VariableScope::Global).into_iter().filter_map(row).collect()
}

/// Returns the rows of `variables_info`.
pub fn variable_sources(ctx: &StatementContext) -> Vec<NamedRow> {
    let assigned = &ctx.schema.variables().active;
    let row = |(name, _): (String, String)| {
        let source = if assigned.iter().any(|stored| stored.name == name) { "DYNAMIC" } else { "COMPILED" };
        text_row([("VARIABLE_NAME", name.as_str()), ("VARIABLE_SOURCE", source), ("VARIABLE_PATH", "")])
    };
    ctx.environment.variables(VariableScope::Session).into_iter().map(row).collect()
}

/// Returns the names and values of SHOW ENGINE PERFORMANCE_SCHEMA STATUS: estimates of the instrumentation's
/// memory on all servers, in bytes.
pub async fn performance_schema_status(ctx: &StatementContext) -> Vec<(String, usize)> {
    let mut threads = 0;
    let mut digests = 0;
    for counts in cluster::ask_all(CountInstruments, ctx).await {
        threads += counts.0;
        digests += counts.1;
    }
    let mut rows = Vec::new();
    let mut total = 0;
    for (name, size, count) in [
        ("(pfs_thread)", HISTORY_BYTES_MAX, threads),
        ("events_statements_summary_by_digest", SUMMARY_BYTES, digests),
    ] {
        for (attribute, value) in [("size", size), ("count", count), ("memory", size * count)] {
            rows.push((format!("{name}.{attribute}"), value));
        }
        total += size * count;
    }
    rows.push(("performance_schema.memory".to_owned(), total));
    rows
}
