//! The table options for row expiry: `TTL`, `TTL_ENABLE`, `TTL_JOB_INTERVAL` and `REMOVE TTL`.

use rutile_catalog::model::{InfoSchema, TableInfo, TtlInfo};
use rutile_error::{Error, Result};
use rutile_parser::ast::TableOption;
use rutile_parser::extension::Extension;

/// Applies the options to a table that has its final columns, and checks its TTL column. `old` is the table before
/// ALTER TABLE.
///
/// # Errors
///
/// Fails if the column is missing or holds no dates, or an option is invalid or needs a TTL.
pub fn apply<'o>(
    table: &mut TableInfo,
    old: Option<&TableInfo>,
    options: impl Iterator<Item = &'o TableOption>,
) -> Result<()> {
    let (mut enable, mut job_interval) = (None, None);
    for option in options {
        match option {
            TableOption::Ttl { column, value, unit } => {
                let unknown = || Error::BadField { column: column.clone(), clause: "TTL config".to_owned() };
                let column = table.column(column).ok_or_else(unknown)?.1.id;
                let (enabled, job_interval) = match table.ttl.take() {
                    Some(previous) => (previous.enabled, previous.job_interval),
                    None => (true, TtlInfo::DEFAULT_JOB_INTERVAL.to_owned()),
                };
                let unit = unit.name().to_owned();
                table.ttl = Some(TtlInfo { column, value: *value, unit, enabled, job_interval });
            }
            TableOption::RemoveTtl => table.ttl = None,
            TableOption::TtlEnable(enabled) => enable = Some(*enabled),
            TableOption::TtlJobInterval(text) => job_interval = Some(text),
            _ => {}
        }
    }
    if let Some(enabled) = enable {
        table.ttl.as_mut().ok_or(Error::TtlOptionWithoutTtl { option: "TTL_ENABLE" })?.enabled = enabled;
    }
    if let Some(text) = job_interval {
        let ttl = table.ttl.as_mut().ok_or(Error::TtlOptionWithoutTtl { option: "TTL_JOB_INTERVAL" })?;
        ttl.job_interval.clone_from(text);
        if ttl.job_interval_ms().is_none() {
            return Err(Error::IncorrectValue { kind: "TTL_JOB_INTERVAL".to_owned(), value: text.clone() });
        }
    }
    check_column(table, old)
}

fn check_column(table: &TableInfo, old: Option<&TableInfo>) -> Result<()> {
    if table.ttl.is_none() {
        return Ok(());
    }
    let Some((_, column)) = table.ttl_column() else {
        let dropped = old.and_then(TableInfo::ttl_column).map(|(_, column)| column.name.clone());
        return Err(Error::TtlColumnNeeded { column: dropped.unwrap_or_default() });
    };
    if !column.ty.is_temporal_with_date() {
        return Err(Error::TtlColumnType { column: column.name.clone() });
    }
    if Extension::Ttl.comment(&column.name).is_none() {
        return Err(Error::not_supported("a TTL column with */ in its name"));
    }
    Ok(())
}

/// Checks that a table that takes `name` in `database` has no TTL if foreign keys already refer to that name.
///
/// # Errors
///
/// Returns `TtlOnParentTable`.
pub fn check_new_name(table: &TableInfo, database: &str, name: &str, schema: &InfoSchema) -> Result<()> {
    if table.ttl.is_some() && !schema.referrers_by_name(database, name).is_empty() {
        return Err(Error::TtlOnParentTable);
    }
    Ok(())
}
