//! The `information_schema` tables for geometry columns, spatial reference systems and units of measure.

use rutile_catalog::display::describe;
use rutile_spatial::srs::LENGTH_UNITS;
use rutile_types::Datum;
use rutile_types::geometry::SrsDefinition;

use crate::context::StatementContext;

use super::request::TableRequest;
use super::{CATALOG, Row, column_privileges, opt_string, opt_uint, string, uint};

/// Returns the rows of `ST_GEOMETRY_COLUMNS`.
pub fn geometry_columns(request: &TableRequest<'_>) -> Vec<Row> {
    let access = request.ctx.environment.security_context();
    let systems = request.ctx.schema.spatial_systems();
    let mut rows = Vec::new();
    for (database, table) in request.tables() {
        for (_, column) in table.public_columns().filter(|(_, column)| column.ty.is_geometry()) {
            if column_privileges(&access, &database.name, table, column).is_some() {
                rows.push(vec![
                    string(CATALOG),
                    string(&database.name),
                    string(&table.name),
                    string(&column.name),
                    opt_string(column.srid.and_then(|srid| Some(systems.definition(srid)?.name))),
                    opt_uint(column.srid.map(u64::from)),
                    string(describe::data_type(&column.ty)),
                ]);
            }
        }
    }
    rows
}

/// Returns the rows of `ST_SPATIAL_REFERENCE_SYSTEMS`.
pub fn reference_systems(ctx: &StatementContext) -> Vec<Row> {
    let row = |(srid, definition): (u32, SrsDefinition)| {
        let (organization, organization_id) = definition.organization.unzip();
        vec![
            string(definition.name),
            uint(srid.into()),
            opt_string(organization),
            opt_uint(organization_id.map(u64::from)),
            string(definition.wkt),
            opt_string(definition.description),
        ]
    };
    ctx.schema.spatial_systems().definitions().into_iter().map(row).collect()
}

/// Returns the rows of `ST_UNITS_OF_MEASURE`.
pub fn units() -> Vec<Row> {
    let row = |(name, meters): &(&str, f64)| {
        vec![string(*name), string("LINEAR"), Datum::Double(*meters), string("")]
    };
    LENGTH_UNITS.iter().map(row).collect()
}
