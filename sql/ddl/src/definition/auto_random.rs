//! The rules for [AUTO_RANDOM](AutoRandom) columns and their table options, which are TiDB's.
//!
//! No generated value may be stored already. A change of the layout must therefore leave the counter above
//! the counter's part of all stored values: it may take high bits that the counter has not reached, but not
//! give it any.

use rutile_error::{Error, Result};
use rutile_parser::ast::{ColumnDef, ColumnOption, TableOption};
use rutile_schema::model::{AutoRandom, ColumnDefault, ColumnInfo, PRE_SPLIT_REGIONS, TableInfo};
use rutile_types::MysqlType;

const SHARD_BITS_DEFAULT: u64 = 5;
const SHARD_BITS_MAX: u64 = 15;
const RANGE_BITS_MIN: u64 = 32;
const COUNTER_BITS_MIN: u64 = 27;

fn invalid<T>(reason: impl Into<String>) -> Result<T> {
    Err(Error::InvalidAutoRandom { reason: reason.into() })
}

/// Applies a column's AUTO_RANDOM attribute, if it has one. All other attributes must have been applied.
///
/// # Errors
///
/// Returns `InvalidAutoRandom` for invalid numbers of bits, or a type or attribute that excludes it.
pub fn apply_attribute(def: &ColumnDef, column: &mut ColumnInfo) -> Result<()> {
    let bits = def.options.iter().rev().find_map(|option| match option {
        ColumnOption::AutoRandom { shard_bits, range_bits } => {
            Some((shard_bits.unwrap_or(SHARD_BITS_DEFAULT), range_bits.unwrap_or(64)))
        }
        _ => None,
    });
    let Some((shard_bits, range_bits)) = bits else { return Ok(()) };
    if column.ty.tp != MysqlType::LongLong {
        return invalid(format!("column '{}' must be a BIGINT", column.name));
    }
    if column.auto_increment {
        return invalid("AUTO_RANDOM cannot be combined with AUTO_INCREMENT");
    }
    if def.options.iter().any(|option| matches!(option, ColumnOption::Default { .. })) {
        return invalid("AUTO_RANDOM cannot be combined with DEFAULT");
    }
    if !(1..=SHARD_BITS_MAX).contains(&shard_bits) {
        return invalid(format!("the number of shard bits must be between 1 and {SHARD_BITS_MAX}"));
    }
    if !(RANGE_BITS_MIN..=64).contains(&range_bits) {
        return invalid(format!("the number of range bits must be between {RANGE_BITS_MIN} and 64"));
    }
    let counter_bits = range_bits - shard_bits - u64::from(!column.ty.unsigned);
    if counter_bits < COUNTER_BITS_MIN {
        return invalid(format!(
            "the counter needs {COUNTER_BITS_MIN} bits, but only {counter_bits} are left"
        ));
    }
    column.auto_random =
        Some(AutoRandom { shard_bits: shard_bits as u32, counter_bits: counter_bits as u32 });
    column.auto_increment = true;
    column.ty.not_null = true;
    Ok(())
}

/// Checks a new or altered table with its statement's options. `old` is the definition before ALTER TABLE.
///
/// # Errors
///
/// Returns `InvalidAutoRandom` if the column is misplaced or may not change in this way, or an option does
/// not apply.
pub fn check<'o>(
    table: &TableInfo,
    old: Option<&TableInfo>,
    options: impl Iterator<Item = &'o TableOption>,
) -> Result<()> {
    let first_key_column = table.primary().and_then(|key| key.columns.first()).map(|part| part.column);
    for column in table.columns.iter() {
        if let Some(old) = old {
            check_change(old.columns.iter().find(|before| before.id == column.id), column)?;
        }
        if column.auto_random.is_some() && first_key_column != Some(column.id) {
            return invalid(format!("column '{}' must be the first column of the primary key", column.name));
        }
        if column.auto_random.is_some() && column.default != ColumnDefault::None {
            return invalid("AUTO_RANDOM cannot be combined with DEFAULT");
        }
    }
    for option in options {
        match (table.auto_random(), option) {
            (Some(layout), _) => check_counter(layout, option.counter_start().unwrap_or(0))?,
            (None, TableOption::AutoRandomBase(_)) => {
                return invalid("AUTO_RANDOM_BASE needs an AUTO_RANDOM column");
            }
            (None, TableOption::Other { name, value }) if name == PRE_SPLIT_REGIONS && value != "0" => {
                return invalid(
                    "PRE_SPLIT_REGIONS needs an AUTO_RANDOM column; use SPLIT TABLE for other tables",
                );
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks the change of a column. `before` is `None` if the column is added.
fn check_change(before: Option<&ColumnInfo>, column: &ColumnInfo) -> Result<()> {
    let name = &column.name;
    let width = |layout: AutoRandom| layout.shard_bits + layout.counter_bits;
    match (before.and_then(|before| before.auto_random), column.auto_random) {
        (Some(_), None) => invalid(format!("AUTO_RANDOM cannot be removed from column '{name}'")),
        // Existing rows would get values that a replica cannot compute.
        (None, Some(_)) if !before.is_some_and(|before| before.auto_increment) => {
            invalid(format!("column '{name}' can become AUTO_RANDOM only if it is AUTO_INCREMENT"))
        }
        (Some(from), Some(to))
            if width(from) != width(to)
                || before.is_some_and(|before| before.ty.unsigned != column.ty.unsigned) =>
        {
            invalid(format!("the sign and the range bits of column '{name}' cannot be changed"))
        }
        (Some(from), Some(to)) if to.shard_bits < from.shard_bits => {
            invalid(format!("the shard bits of column '{name}' cannot be decreased"))
        }
        _ => Ok(()),
    }
}

/// Checks that a counter can continue at `next`.
///
/// # Errors
///
/// Returns `InvalidAutoRandom` if that does not fit the counter's bits.
pub fn check_counter(layout: AutoRandom, next: u64) -> Result<()> {
    if next > layout.counter_max() {
        return invalid(format!("the counter's value {next} does not fit its {} bits", layout.counter_bits));
    }
    Ok(())
}
