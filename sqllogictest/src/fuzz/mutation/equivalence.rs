//! Consistency oracles: the result of a query must not depend on how it is executed, and indexes must match
//! their tables.

use anyhow::Result;
use mysql_async::Value;
use rand::RngExt;
use rand::rngs::StdRng;

use super::client::{Cell, Request, Rows};
use super::tokens::Tokens;
use super::watchdog::{Outcome, Watchdog};

/// Session time zones: offsets, and zones with daylight saving time in both hemispheres.
const TIME_ZONES: [&str; 5] =
    ["+00:00", "+05:45", "America/New_York", "Europe/Berlin", "Australia/Lord_Howe"];
/// Functions whose result changes from one execution to the next.
const VOLATILE_WORDS: &str = "RAND RANDOM_BYTES UUID UUID_SHORT NOW SYSDATE CURTIME CURRENT_TIME CURRENT_TIMESTAMP \
    LOCALTIME LOCALTIMESTAMP UTC_TIME UTC_TIMESTAMP FOUND_ROWS ROW_COUNT LAST_INSERT_ID SLEEP GET_LOCK \
    RELEASE_LOCK RELEASE_ALL_LOCKS";
/// Text that names variables or the server's own tables, which statements change as a side effect.
const VOLATILE_TEXT: [&str; 5] =
    ["@", "information_schema", "performance_schema", "sys.", "unix_timestamp()"];
/// Words of queries whose result may depend on the order in which rows are read.
const ORDER_WORDS: &str = "LIMIT OVER GROUP_CONCAT JSON_ARRAYAGG JSON_OBJECTAGG ANY_VALUE";
/// Words of queries that return any one of several strings that are equal in their collation.
const GROUPING_WORDS: &str = "GROUP DISTINCT UNION INTERSECT EXCEPT MIN MAX";
/// Errors that depend on time or load: interrupted, timed out and out of memory.
const TRANSIENT_ERRORS: [u16; 3] = [1317, 3024, 8175];

/// Switches the session to a random time zone, and returns the statement that did so.
///
/// # Errors
///
/// Fails as [`Watchdog::send`] does.
pub async fn change_time_zone(rng: &mut StdRng, watchdog: &mut Watchdog<'_>) -> Result<String> {
    let statement = format!("SET time_zone = '{}'", TIME_ZONES[rng.random_range(0..TIME_ZONES.len())]);
    watchdog.run(&statement).await?;
    Ok(statement)
}

/// Runs a query with and without the plan cache, the binary protocol, fast paths and indexes, and records any
/// difference in its result.
///
/// # Errors
///
/// Fails as [`Watchdog::send`] does.
pub async fn check_query(rng: &mut StdRng, watchdog: &mut Watchdog<'_>, sql: &str) -> Result<()> {
    let tokens = Tokens::new(sql);
    if !tokens.is_query() || is_volatile(sql) {
        return Ok(());
    }
    // Fill the plan cache in another time zone, and with other values.
    let parameters = Parameters::extract(rng, &tokens);
    change_time_zone(rng, watchdog).await?;
    watchdog.run(&parameters.other_text).await?;
    let set_zone = change_time_zone(rng, watchdog).await?;
    let Outcome::Rows(expected) = run_without(watchdog, &["rutile_text_plan_cache"], sql).await? else {
        return Ok(());
    };
    watchdog.run(&parameters.other_text).await?;
    let mut results = vec![
        ("from the plan cache", false, watchdog.run(sql).await?),
        ("in the binary protocol", false, watchdog.send(sql, Request::Prepared(&[Vec::new()])).await?),
    ];
    if !tokens.has(ORDER_WORDS) {
        if parameters.executions.iter().any(|values| !values.is_empty()) && !has_year_column(watchdog).await?
        {
            let request = Request::Prepared(&parameters.executions);
            results.push(("with parameters", true, watchdog.send(&parameters.text, request).await?));
        }
        if let Some(unindexed) = without_indexes(&tokens) {
            let general = run_without(watchdog, &["rutile_coprocessor", "rutile_fast_paths"], sql).await?;
            results.push(("without pushdown and fast paths", true, general));
            results.push(("without indexes", true, watchdog.run(&unindexed).await?));
        }
    }
    for (variant, changes_plan, outcome) in results {
        let ignores_strings = changes_plan && tokens.has(GROUPING_WORDS);
        let difference = match outcome {
            Outcome::Rows(rows) if ignores_strings => {
                first_difference(&blank_strings(&expected), &blank_strings(&rows))
            }
            Outcome::Rows(rows) => first_difference(&expected, &rows),
            // Another plan may evaluate a failing expression that the first one skips.
            Outcome::Error { code, message } if !changes_plan && !TRANSIENT_ERRORS.contains(&code) => {
                Some(format!("error {code}, {message}"))
            }
            _ => None,
        };
        let Some(difference) = difference else { continue };
        let views = view_definitions(watchdog, &tokens).await?;
        let is_exempt = is_volatile(&views)
            || changes_plan
                && (Tokens::new(&views).has(ORDER_WORDS)
                    || zone_dependent_tables(watchdog).await?.iter().any(|table| tokens.has(table))
                    || reads_arbitrary_row(watchdog, sql).await?);
        // The query is repeated, because a nested view can hide a volatile function.
        if !is_exempt
            && run_without(watchdog, &["rutile_text_plan_cache"], sql).await? == Outcome::Rows(expected)
        {
            watchdog.find(format!("different result {variant} after {set_zone}: {difference}"), sql);
        }
        break;
    }
    Ok(())
}

/// Returns whether the result of a query can change from one execution to the next.
fn is_volatile(sql: &str) -> bool {
    let text = sql.to_lowercase();
    Tokens::new(sql).has(VOLATILE_WORDS) || VOLATILE_TEXT.iter().any(|part| text.contains(part))
}

/// Returns the concatenated queries of the views that a statement names.
async fn view_definitions(watchdog: &mut Watchdog<'_>, tokens: &Tokens) -> Result<String> {
    let query = "SELECT CONCAT(table_name, ' ', view_definition) FROM information_schema.views \
        WHERE table_schema = 'fuzz'";
    let views = names(watchdog, query).await?;
    let named = views.iter().filter_map(|view| view.split_once(' ')).filter(|(name, _)| tokens.has(name));
    Ok(named.map(|(_, definition)| definition).collect::<Vec<_>>().join(" "))
}

/// Returns whether a query takes a column from an arbitrary row of a group, so that its result is undefined.
/// ONLY_FULL_GROUP_BY rejects exactly such queries.
async fn reads_arbitrary_row(watchdog: &mut Watchdog<'_>, sql: &str) -> Result<bool> {
    const NOT_GROUPED: [u16; 2] = [1055, 1140];
    let strict = "CONCAT_WS(',', NULLIF(@@sql_mode, ''), 'ONLY_FULL_GROUP_BY')";
    watchdog.run(&format!("SET @fuzz_mode = @@sql_mode, sql_mode = {strict}")).await?;
    let outcome = watchdog.run(sql).await?;
    watchdog.run("SET sql_mode = @fuzz_mode").await?;
    Ok(matches!(outcome, Outcome::Error { code, .. } if NOT_GROUPED.contains(&code)))
}

/// Runs a query with all switches of some session variables turned off.
async fn run_without(watchdog: &mut Watchdog<'_>, variables: &[&str], sql: &str) -> Result<Outcome> {
    let set = |value: &str| format!("SET {} = {value}", variables.join(&format!(" = {value}, ")));
    watchdog.run(&set("0")).await?;
    let outcome = watchdog.run(sql).await?;
    watchdog.run(&set("DEFAULT")).await?;
    Ok(outcome)
}

fn first_difference(expected: &Rows, actual: &Rows) -> Option<String> {
    let index =
        (0..expected.len().max(actual.len())).find(|index| expected.get(*index) != actual.get(*index))?;
    let found = actual.get(index);
    let wanted = expected.get(index);
    Some(format!("{} rows for {}, {found:?} for {wanted:?}", actual.len(), expected.len()))
}

fn blank_strings(rows: &Rows) -> Rows {
    let blank =
        |cell: &Cell| if let Cell::String(_) = cell { Cell::String(String::new()) } else { cell.clone() };
    let mut rows: Rows = rows.iter().map(|row| row.iter().map(blank).collect()).collect();
    rows.sort();
    rows
}

/// The integers that a query's WHERE clause compares with, as parameters.
struct Parameters {
    /// The query with parameter markers.
    text: String,
    /// The query with other integers.
    other_text: String,
    /// The parameters of two executions: first the integers of `other_text`, and then the original integers.
    executions: [Vec<Value>; 2],
}

impl Parameters {
    fn extract(rng: &mut StdRng, tokens: &Tokens) -> Parameters {
        let mut marked = tokens.words.clone();
        let mut varied = tokens.words.clone();
        let mut executions = [Vec::new(), Vec::new()];
        let conditions = (0..tokens.words.len()).skip_while(|index| !tokens.is(*index, "WHERE"));
        for index in
            conditions.filter(|index| tokens.is_integer(*index) && tokens.is(index - 1, "= < > BETWEEN"))
        {
            let other: i64 = rng.random_range(0..300);
            marked[index] = "? ".to_owned();
            varied[index] = format!("{other} ");
            executions[0].push(Value::Int(other));
            executions[1].push(Value::Int(tokens.word(index).parse().unwrap_or_default()));
        }
        Parameters { text: marked.concat(), other_text: varied.concat(), executions }
    }
}

/// Returns the query with `USE INDEX ()` after its tables, or `None` if it reads no table.
fn without_indexes(tokens: &Tokens) -> Option<String> {
    let mut words = tokens.words.clone();
    let mut reads_table = false;
    for table in (1..words.len()).filter(|index| tokens.is(index - 1, "FROM JOIN") && tokens.is_name(*index))
    {
        let mut last = table + usize::from(tokens.is(table + 1, "AS"));
        last += usize::from(tokens.is_name(last + 1));
        reads_table = true;
        if !tokens.is(last + 1, "( USE FORCE IGNORE PARTITION") {
            words[last].push_str(" USE INDEX () ");
        }
    }
    reads_table.then(|| words.concat())
}

/// Returns the first column of a query's result.
async fn names(watchdog: &mut Watchdog<'_>, sql: &str) -> Result<Vec<String>> {
    let Outcome::Rows(rows) = watchdog.run(sql).await? else { return Ok(Vec::new()) };
    let name = |row: Vec<Cell>| match row.into_iter().next() {
        Some(Cell::String(name)) => Some(name),
        _ => None,
    };
    Ok(rows.into_iter().filter_map(name).collect())
}

/// Returns the tables that have a generated column or an index on an expression that depends on the time
/// zone. As in MySQL, the index entries of such a table depend on the session that wrote them.
async fn zone_dependent_tables(watchdog: &mut Watchdog<'_>) -> Result<Vec<String>> {
    let query = "SELECT e.table_name FROM (\
            SELECT table_name, generation_expression AS text FROM information_schema.columns \
            WHERE table_schema = 'fuzz' AND generation_expression <> '' UNION ALL \
            SELECT table_name, expression FROM information_schema.statistics \
            WHERE table_schema = 'fuzz' AND expression IS NOT NULL) e \
        JOIN information_schema.columns c ON c.table_schema = 'fuzz' AND c.table_name = e.table_name \
        WHERE LOWER(e.text) REGEXP 'unix|time_zone' \
            OR c.data_type = 'timestamp' AND INSTR(LOWER(e.text), LOWER(c.column_name))";
    names(watchdog, query).await
}

/// Returns whether a table has a YEAR column. As in MySQL, the literal 17 equals the year 2017, but a
/// parameter with that value does not.
async fn has_year_column(watchdog: &mut Watchdog<'_>) -> Result<bool> {
    let query = "SELECT column_name FROM information_schema.columns WHERE table_schema = 'fuzz' AND data_type = 'year'";
    Ok(!names(watchdog, query).await?.is_empty())
}

/// Runs ADMIN CHECK TABLE on every table, and records any inconsistency.
///
/// # Errors
///
/// Fails as [`Watchdog::send`] does.
pub async fn check_tables(watchdog: &mut Watchdog<'_>) -> Result<()> {
    const INCONSISTENT: u16 = 8223;
    let query = "SELECT table_name FROM information_schema.tables \
        WHERE table_schema = 'fuzz' AND table_type = 'BASE TABLE'";
    for table in names(watchdog, query).await? {
        let check = format!("ADMIN CHECK TABLE fuzz.`{}`", table.replace('`', "``"));
        if let Outcome::Error { code: INCONSISTENT, message } = watchdog.run(&check).await?
            && !zone_dependent_tables(watchdog).await?.contains(&table)
        {
            watchdog.find(message, &check);
        }
    }
    Ok(())
}
