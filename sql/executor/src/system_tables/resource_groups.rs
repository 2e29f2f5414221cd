//! `information_schema.RESOURCE_GROUPS`

use rutile_schema::model::resource_group::ResourceGroup;
use rutile_types::Datum;

use crate::context::StatementContext;

pub(super) fn rows(ctx: &StatementContext) -> Vec<Vec<Datum>> {
    let row = |group: &ResourceGroup| {
        vec![
            Datum::String(group.name.clone()),
            Datum::String(if group.is_system { "SYSTEM" } else { "USER" }.to_owned()),
            Datum::Int(i64::from(group.is_enabled)),
            Datum::Null,
            Datum::Int(group.thread_priority),
        ]
    };
    ctx.schema.resource_groups().iter().map(row).collect()
}
