//! SHOW RECYCLEBIN.

use rutile_catalog::meta::recycle_bin::BinEntry;
use rutile_client::clock::wall_ms;
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_executor::system_tables::{datetime_from_ms, opt_string, string, uint};
use rutile_proto::ids::Timestamp;
use rutile_types::{Datum, FieldType};

use super::result::ShowResult;

const TITLES: &str = "Id:n Db:64 Name:64 Partition_name:64 Kind:16 Operation:32 Dropped Expires Bytes:n";

/// Lists the entries that the account can see, newest first.
///
/// # Errors
///
/// Fails if the recycle bin cannot be read.
pub async fn entries(ctx: &StatementContext) -> Result<ShowResult> {
    let (entries, limits) = rutile_ddl::recover::list(ctx).await?;
    let row = |entry: &BinEntry| {
        let kind = match (&entry.table, &entry.partition) {
            (None, _) => "DATABASE",
            (_, None) => "TABLE",
            _ => "PARTITION",
        };
        let dropped_ms = wall_ms(Timestamp(entry.dropped_ts));
        vec![
            uint(entry.id as u64),
            string(&entry.database),
            string(entry.table.as_ref().unwrap_or(&entry.database)),
            opt_string(entry.partition.clone()),
            string(kind),
            string(entry.operation.name()),
            datetime_from_ms(dropped_ms as i64, ctx),
            datetime_from_ms((dropped_ms + limits.retention_s * 1000) as i64, ctx),
            entry.bytes.filter(|_| entry.table.is_some()).map_or(Datum::Null, uint),
        ]
    };
    let mut result = ShowResult::empty(TITLES).with_rows(entries.iter().map(row).collect());
    for (_, ty) in &mut result.columns[6..8] {
        *ty = FieldType { not_null: ty.not_null, ..FieldType::datetime(0) };
    }
    Ok(result)
}
