//! `information_schema.SCHEMATA` and `SCHEMATA_EXTENSIONS`.

use rutile_types::Datum;

use super::request::TableRequest;
use super::{CATALOG, Row, string};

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
