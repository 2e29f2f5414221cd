//! `information_schema.SCHEMATA` and `SCHEMATA_EXTENSIONS`.

use rutile_expr::types::Datum;

use super::{CATALOG, Row, string};
use crate::context::StatementContext;

pub fn schemata(ctx: &StatementContext) -> Vec<Row> {
    let access = ctx.environment.security_context();
    ctx.schema
        .databases()
        .filter(|entry| access.can_see_database(&entry.info.name))
        .map(|entry| {
            let collation = entry.info.collation;
            vec![
                string(CATALOG),
                string(&entry.info.name),
                string(collation.charset().name()),
                string(collation.name()),
                Datum::Null,
                string("NO"),
            ]
        })
        .collect()
}

/// Returns the rows of `SCHEMATA_EXTENSIONS`. Databases have no options.
pub fn extensions(ctx: &StatementContext) -> Vec<Row> {
    let access = ctx.environment.security_context();
    let visible = ctx.schema.databases().filter(|entry| access.can_see_database(&entry.info.name));
    visible.map(|entry| vec![string(CATALOG), string(&entry.info.name), string("")]).collect()
}
