//! `information_schema.SCHEMATA` and `SCHEMATA_EXTENSIONS`.

use rutile_expr::types::Datum;

use super::{CATALOG, Row, s};
use rutile_planner::context::StatementContext;

pub fn schemata(ctx: &StatementContext) -> Vec<Row> {
    let access = ctx.environment.access();
    ctx.schema
        .databases()
        .filter(|entry| access.sees_database(&entry.info.name))
        .map(|entry| {
            let collation = entry.info.collation;
            vec![
                s(CATALOG),
                s(&entry.info.name),
                s(collation.charset().name()),
                s(collation.name()),
                Datum::Null,
                s("NO"),
            ]
        })
        .collect()
}

/// Returns the rows of `SCHEMATA_EXTENSIONS`. Databases have no options.
pub fn extensions(ctx: &StatementContext) -> Vec<Row> {
    let access = ctx.environment.access();
    let visible = ctx.schema.databases().filter(|entry| access.sees_database(&entry.info.name));
    visible.map(|entry| vec![s(CATALOG), s(&entry.info.name), s("")]).collect()
}
