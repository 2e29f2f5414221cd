//! `information_schema.SCHEMATA`, `SCHEMATA_EXTENSIONS` and `RUTILE_DATABASE_HOMES`.

use rutile_schema::model::replica::is_system_database;
use rutile_types::Datum;

use super::request::TableRequest;
use super::{CATALOG, Row, string, uint, yes_no};

pub fn schemata(request: &TableRequest<'_>) -> Vec<Row> {
    let access = request.ctx.environment.security_context();
    let visible = request.databases.iter().filter(|database| access.can_see_database(&database.name));
    visible
        .map(|database| {
            vec![
                string(CATALOG),
                string(&database.name),
                string(database.collation.charset().name()),
                string(database.collation.name()),
                Datum::Null,
                string("NO"),
            ]
        })
        .collect()
}

/// Returns the rows of `SCHEMATA_EXTENSIONS`. Databases have no options.
pub fn extensions(request: &TableRequest<'_>) -> Vec<Row> {
    let access = request.ctx.environment.security_context();
    let visible = request.databases.iter().filter(|database| access.can_see_database(&database.name));
    visible.map(|database| vec![string(CATALOG), string(&database.name), string("")]).collect()
}

/// Returns the rows of `RUTILE_DATABASE_HOMES`. It is empty unless the server is part of a node.
pub fn homes(request: &TableRequest<'_>) -> Vec<Row> {
    let Some(catalog) = &request.ctx.catalog else { return Vec::new() };
    let access = request.ctx.environment.security_context();
    let names = request.databases.iter().map(|database| &database.name);
    let visible = names.filter(|name| !is_system_database(name) && access.can_see_database(name));
    let row = |name: &String| {
        let home = catalog.home_of(name)?;
        Some(vec![
            string(name),
            uint(home.store.get()),
            string(home.sql_address),
            string(home.reason.name()),
            yes_no(home.is_spread),
        ])
    };
    visible.filter_map(row).collect()
}
