//! `information_schema.VIEWS` and `VIEW_TABLE_USAGE`.

use super::request::TableRequest;
use super::{CATALOG, Row, string, yes_no};
use rutile_auth::Privileges;

pub fn views(request: &TableRequest<'_>) -> Vec<Row> {
    let access = request.ctx.environment.security_context();
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        let Some(view) = &table.view else { continue };
        let shows_text = access.on_table(&database.name, &table.name).has(Privileges::SHOW_VIEW);
        rows.push(vec![
            string(CATALOG),
            string(&database.name),
            string(&table.name),
            string(if shows_text { view.query.as_str() } else { "" }),
            string(view.check.map_or("NONE", |check| check.name())),
            yes_no(view.updatable),
            string(format!("{}@{}", view.definer.0, view.definer.1)),
            string(if view.by_invoker { "INVOKER" } else { "DEFINER" }),
            string(&view.client_charset),
            string(view.collation.name()),
        ]);
    }
    rows
}

pub fn table_usage(request: &TableRequest<'_>) -> Vec<Row> {
    let access = request.ctx.environment.security_context();
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        let used = table.view.iter().flat_map(|view| &view.tables);
        for (schema, name) in used.filter(|(schema, name)| access.can_see_table(schema, name)) {
            let view_name = [string(CATALOG), string(&database.name), string(&table.name)];
            rows.push(view_name.into_iter().chain([string(CATALOG), string(schema), string(name)]).collect());
        }
    }
    rows
}
