//! Tables page: the largest tables that the account can see.

use maud::{Html, html};
use rutile_engine::session::console::ConsoleQuery;
use rutile_error::Result;

use super::{PageRequest, number, or_error, table};
use crate::units;

/// Renders the tables page.
///
/// # Errors
///
/// Never fails: the error of the statement is a part of the page.
pub async fn page(request: &PageRequest) -> Result<Html> {
    let list = |tables: &[Vec<String>]| {
        let size = |row: &Vec<String>| row.iter().rev().take(2).map(|bytes| number(bytes)).sum::<f64>();
        let largest = tables.first().map_or(0.0, size).max(1.0);
        let rows = html! {
            @for row in tables {
                @if let [database, name, rows, data, indexes] = &row[..] {
                    tr {
                        td { (database) "." b { (name) } }
                        td { (units::count(number(rows))) }
                        td.unbroken { (units::bytes(number(data))) }
                        td.unbroken { (units::bytes(number(indexes))) }
                        td { progress aria-label="Size relative to the largest table" value=(size(row)) max=(largest) {} }
                    }
                }
            }
        };
        table(
            "Tables",
            &["Table", "Rows", "Data", "Indexes", "Size"],
            &rows,
            "This account can see no table.",
        )
    };
    Ok(html! {
        p.quiet { "The largest tables that this account can see. The figures are estimates for one replica, before compression." }
        (or_error(request.run(ConsoleQuery::Tables).await, list))
    })
}
