//! `information_schema.VIEWS` and `VIEW_TABLE_USAGE`.

use super::request::TableRequest;
use super::{CATALOG, Row, s, yes_no};
use rutile_catalog::privilege::Privileges;

pub fn views(request: &TableRequest<'_>) -> Vec<Row> {
    let access = request.ctx.environment.access();
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        let Some(view) = &table.view else { continue };
        let shows_text = access.on_table(&database.name, &table.name).has(Privileges::SHOW_VIEW);
        rows.push(vec![
            s(CATALOG),
            s(&database.name),
            s(&table.name),
            s(if shows_text { view.query.as_str() } else { "" }),
            s(view.check.map_or("NONE", |check| check.name())),
            yes_no(view.updatable),
            s(format!("{}@{}", view.definer.0, view.definer.1)),
            s(if view.by_invoker { "INVOKER" } else { "DEFINER" }),
            s(&view.client_charset),
            s(view.collation.name()),
        ]);
    }
    rows
}

pub fn table_usage(request: &TableRequest<'_>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        for (schema, name) in table.view.iter().flat_map(|view| &view.tables) {
            let view_name = [s(CATALOG), s(&database.name), s(&table.name)];
            rows.push(view_name.into_iter().chain([s(CATALOG), s(schema), s(name)]).collect());
        }
    }
    rows
}
