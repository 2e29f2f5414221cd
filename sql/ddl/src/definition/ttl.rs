//! The table options for row expiry: `TTL`, `TTL_ENABLE`, `TTL_JOB_INTERVAL` and `REMOVE TTL`.

use rutile_auth::{Privileges, SecurityContext};
use rutile_error::{Error, Result};
use rutile_parser::ast::TableOption;
use rutile_parser::extension::Extension;
use rutile_schema::model::{ColumnDefault, ColumnInfo, InfoSchema, TableInfo, TtlInfo};

/// Applies the options to a table that has its final columns, and checks its TTL column. `old` is the table
/// before ALTER TABLE.
///
/// # Errors
///
/// Fails if the column is missing or holds no dates, or an option is invalid or needs a TTL.
pub fn apply<'o>(
    table: &mut TableInfo,
    old: Option<&TableInfo>,
    options: impl Iterator<Item = &'o TableOption>,
) -> Result<()> {
    let mut enable = None;
    let mut job_interval = None;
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

/// Checks that the account may make rows expire, if the definition `new` makes rows expire. `old` is the
/// table before ALTER TABLE.
///
/// The expiry job runs without an account and fires no triggers, so the privileges for its deletions are
/// checked here.
///
/// # Errors
///
/// Fails with error 1142.
pub fn authorize(
    access: &SecurityContext,
    database: &str,
    old: Option<&TableInfo>,
    new: &TableInfo,
) -> Result<()> {
    let Some(rule) = &new.ttl else { return Ok(()) };
    let Some(old) = old else {
        // An account that loads a dump may lack DELETE, but can remove the rows with DROP.
        if access.on_table(database, &new.name).has(Privileges::DROP) || !rule.enabled {
            return Ok(());
        }
        return access.check_table(Privileges::DELETE, database, &new.name);
    };
    let keeps_rule = old.ttl.as_ref().is_some_and(|before| {
        let is_turned_on = rule.enabled && !before.enabled;
        before.column == rule.column
            && before.value == rule.value
            && before.unit == rule.unit
            && !is_turned_on
    });
    if keeps_rule && keeps_times(old, new) {
        return Ok(());
    }
    access.check_table(Privileges::DELETE, database, &old.name)?;
    if !old.triggers.is_empty() {
        access.check_skip_triggers(database, &old.name)?;
    }
    Ok(())
}

/// Returns whether the TTL column of `old` certainly has the same values in `new`, for existing and for
/// future rows.
fn keeps_times(old: &TableInfo, new: &TableInfo) -> bool {
    let Some((_, column)) = old.ttl_column() else { return false };
    let is_kept = |before: &ColumnInfo| new.columns.iter().any(|after| after == before);
    if column.generated.is_some() || matches!(column.default, ColumnDefault::Expr(..)) {
        // The expression may use any other column.
        return old.columns.iter().all(is_kept);
    }
    is_kept(column)
}
