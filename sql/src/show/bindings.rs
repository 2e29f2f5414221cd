//! SHOW BINDINGS, with TiDB's columns.

use rutile_expr::types::Collation;

use super::result::ShowResult;
use rutile_catalog::model::binding::Binding;
use rutile_executor::system_tables::{s, time_of};
use rutile_planner::context::StatementContext;

const TITLES: &str = "Original_sql:text Bind_sql:text Default_db:64 Status:16 Create_time Update_time Charset:64 Collation:64 Source:16 \
                      Sql_digest:64";

/// Lists the global or session bindings.
pub fn bindings(global: bool, ctx: &StatementContext) -> ShowResult {
    let session_bindings = ctx.environment.bindings();
    let bindings = if global { ctx.schema.bindings() } else { &session_bindings };
    let row = |binding: &Binding| {
        vec![
            s(&binding.original),
            s(&binding.hinted),
            s(&binding.database),
            s(if binding.enabled { "enabled" } else { "disabled" }),
            time_of(binding.created_ms, ctx),
            time_of(binding.updated_ms, ctx),
            s(Collation::DEFAULT.charset().name()),
            s(Collation::DEFAULT.name()),
            s("manual"),
            s(hex::encode(binding.digest)),
        ]
    };
    let mut result = ShowResult::empty(TITLES).with_rows(bindings.all.iter().map(row).collect());
    for (_, ty) in &mut result.columns[4..6] {
        *ty = rutile_expr::types::FieldType::datetime(0);
    }
    result
}
