//! Undo page: the recent transactions on a table, and the preview of a reversal. Both are statements of the
//! logged-in account, which therefore sees only what it may read. The page changes nothing.

use maud::{Html, html};
use rutile_engine::session::console::ConsoleQuery;
use rutile_error::Result;

use super::{PageRequest, is_empty, table};

/// Renders the undo page.
///
/// # Errors
///
/// Never fails: the error of a statement is a part of the page.
pub async fn page(request: &PageRequest) -> Result<Html> {
    let query = &request.query;
    let content = match query.transaction.parse::<u64>() {
        Ok(id) => request.run(ConsoleQuery::Preview { id }).await.map(|rows| preview(id, &rows)),
        Err(_) if query.database.is_empty() || query.table.is_empty() => {
            Ok(html! { p.quiet { "Name a table to list the transactions that have recently changed it." } })
        }
        Err(_) => {
            let statement = ConsoleQuery::Transactions { database: &query.database, table: &query.table };
            request.run(statement).await.map(|rows| list(request, &rows))
        }
    };
    Ok(html! {
        form.bar method="get" action="/undo" {
            label { "Database " input name="database" value=(query.database) autocapitalize="none" required; }
            label { "Table " input name="table" value=(query.table) autocapitalize="none" required; }
            button { "List transactions" }
        }
        @match content {
            Ok(content) => (content),
            Err(reason) => p.verdict.problem role="alert" { (reason) },
        }
    })
}

fn list(request: &PageRequest, transactions: &[Vec<String>]) -> Html {
    let rows = html! {
        @for transaction in transactions {
            tr {
                @if let Some((statement, others)) = transaction.split_last() {
                    @for value in others { td.unbroken { (value) } }
                    td { code { (statement) } }
                }
                td {
                    form method="get" action="/undo" {
                        input type="hidden" name="database" value=(request.query.database);
                        input type="hidden" name="table" value=(request.query.table);
                        button name="transaction" value=(transaction[0]) { "Preview undo" }
                    }
                }
            }
        }
    };
    let titles =
        ["Transaction", "Commit time", "Inserted", "Updated", "Deleted", "Account", "Statement", "Reversal"];
    table(
        "Transactions",
        &titles,
        &rows,
        "No transaction has changed this table within the history retention.",
    )
}

/// Renders the rows of DRY RUN, whose columns are the kind, table, action, row count, key and details.
fn preview(id: u64, rows: &[Vec<String>]) -> Html {
    let section = |kind: &str, columns: &[usize]| {
        html! {
            @for row in rows.iter().filter(|row| row[0] == kind) {
                tr { @for column in columns { td { (row[*column]) } } }
            }
        }
    };
    let obstacles = section("obstacle", &[1, 4, 5]);
    html! {
        @if is_empty(&obstacles) {
            p.verdict.well { "This transaction can be undone with " code { "FLASHBACK TRANSACTION " (id) } }
        } @else {
            p.verdict.problem { "Transaction " (id) " cannot be undone." }
            p.quiet {
                "Rows that have changed since can be left out. Preview that with "
                code { "FLASHBACK TRANSACTION " (id) " SKIP CONFLICTS DRY RUN" }
            }
            h2 { "Obstacles" }
            (table("Obstacles", &["Table", "Key", "Reason"], &obstacles, ""))
        }
        h2 { "Tables" }
        (table("Tables", &["Table", "Action", "Rows"], &section("table", &[1, 2, 3]), "No tables are shown."))
        h2 { "First rows of each table" }
        (table("Rows", &["Table", "Action", "Key", "Values"], &section("row", &[1, 2, 4, 5]), "No rows are shown."))
    }
}
