//! SHOW BINDINGS, with TiDB's columns.

use rutile_executor::context::StatementContext;
use rutile_executor::system_tables::{datetime_from_ms, string};
use rutile_schema::model::binding::Binding;
use rutile_types::Collation;

use super::result::ShowResult;

const TITLES: &str = "Original_sql:text Bind_sql:text Default_db:64 Status:16 Create_time Update_time Charset:64 Collation:64 Source:16 \
                      Sql_digest:64";

/// Lists the global or session bindings.
pub fn bindings(global: bool, ctx: &StatementContext) -> ShowResult {
    let session_bindings = ctx.environment.bindings();
    let bindings = if global { ctx.schema.bindings() } else { &session_bindings };
    let row = |binding: &Binding| {
        vec![
            string(&binding.original),
            string(&binding.hinted),
            string(&binding.database),
            string(if binding.enabled { "enabled" } else { "disabled" }),
            datetime_from_ms(binding.created_ms, ctx),
            datetime_from_ms(binding.updated_ms, ctx),
            string(Collation::DEFAULT.charset().name()),
            string(Collation::DEFAULT.name()),
            string("manual"),
            string(hex::encode(binding.digest)),
        ]
    };
    let mut result = ShowResult::empty(TITLES).with_rows(bindings.entries.iter().map(row).collect());
    for (_, ty) in &mut result.columns[4..6] {
        *ty = rutile_types::FieldType::datetime(0);
    }
    result
}
