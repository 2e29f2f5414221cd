//! SPLIT TABLE, as in TiDB: turns the statement's values into the points at which the regions are split.

use std::sync::Arc;

use rutile_ddl::definition::column::strict_context;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_executor::regions::{self, Points, REGIONS_MAX, Target};
use rutile_executor::system_tables::uint;
use rutile_expr::EvalContext;
use rutile_parser::ast::{SplitPoints, SplitTable};
use rutile_schema::model::{ColumnId, ColumnInfo, HandleKind, IndexColumnInfo, IndexInfo};
use rutile_schema::table::constraint::{self, ColumnSlot};
use rutile_schema::table::{Handle, index};
use rutile_types::{Datum, FieldType};

use super::{Caller, QueryResult};
use crate::show::ShowResult;

/// Runs SPLIT TABLE.
pub(super) async fn split_table(
    caller: &mut Caller<'_>,
    statement: &SplitTable,
    ctx: &Arc<StatementContext>,
) -> Result<QueryResult> {
    let target = Target::resolve(&statement.scope, ctx)?;
    if target.index.is_some_and(|key| !is_ordered_by_values(key)) {
        return Err(invalid("the entries of this index are not ordered by the values of its columns"));
    }
    let points = match &statement.points {
        SplitPoints::By(rows) => {
            let mut points = Points::new();
            for exprs in rows {
                let values = caller.evaluate(exprs.clone(), ctx).await?;
                points.insert(encode(&target, values, &ctx.eval)?);
            }
            points
        }
        SplitPoints::Between { lower, upper, regions: count } => {
            let lower = caller.evaluate(lower.clone(), ctx).await?;
            let upper = caller.evaluate(upper.clone(), ctx).await?;
            let lower = encode(&target, lower, &ctx.eval)?;
            let upper = encode(&target, upper, &ctx.eval)?;
            // A descending column reverses the order of the keys.
            if upper < lower && key_parts(&target).iter().any(|part| part.desc) {
                evenly_between(&upper, &lower, *count)?
            } else {
                evenly_between(&lower, &upper, *count)?
            }
        }
    };
    let prefixes = target.prefixes(target.index);
    let outcome = regions::split(&prefixes, &points, ctx).await?;
    let columns =
        [("TOTAL_SPLIT_REGION", FieldType::bigint_unsigned()), ("SCATTER_FINISH_RATIO", FieldType::double())];
    let row = vec![uint(outcome.splits as u64), Datum::Double(outcome.scattered_ratio)];
    Ok(caller.output_to_result(ShowResult::new(columns, vec![row]).output()?, Arc::clone(ctx)))
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::InvalidSplit { reason: reason.into() }
}

fn is_ordered_by_values(key: &IndexInfo) -> bool {
    key.kind.is_btree() && key.columns.iter().all(|part| !part.multi)
}

/// Returns the columns by which the target is ordered. A hidden row id has none.
fn key_parts<'a>(target: &Target<'a>) -> &'a [IndexColumnInfo] {
    match (target.index, target.table.primary()) {
        (Some(key), _) => &key.columns,
        (None, Some(primary)) => &primary.columns,
        (None, None) => &[],
    }
}

/// Encodes the values of the leading columns of a key as a point.
fn encode(target: &Target<'_>, values: Vec<(Datum, FieldType)>, session: &EvalContext) -> Result<Vec<u8>> {
    let table = target.table;
    let parts = key_parts(target);
    let eval = strict_context(session);
    let columns = parts.len().max(1);
    if values.len() > columns {
        return Err(invalid(format!("a key has {} values, but at most {columns} are allowed", values.len())));
    }
    let row_id = ColumnInfo::new(ColumnId(0), "row id".to_owned(), FieldType::bigint());
    let is_integer_handle = target.index.is_none() && table.handle != HandleKind::Common;
    let mut point = Vec::new();
    for (at, (value, ty)) in values.into_iter().enumerate() {
        let column = parts.get(at).map_or(&row_id, |part| &table.columns[part.offset]);
        let value =
            constraint::convert(&eval, value, &ty, ColumnSlot { table: &table.name, column, row: 1 })?;
        if is_integer_handle {
            Handle::from_datum(&value)
                .ok_or_else(|| invalid("the key of a row cannot be NULL"))?
                .encode(&mut point);
        } else {
            index::encode_value(&mut point, &value, &column.ty, &parts[at])?;
        }
    }
    Ok(point)
}

/// Returns the points that divide the keys from `lower` to `upper` into `count` equal parts, or into fewer if
/// there are not that many keys. The eight bytes after the common prefix are taken as a number.
fn evenly_between(lower: &[u8], upper: &[u8], count: u64) -> Result<Points> {
    if !(1..=REGIONS_MAX as u64).contains(&count) {
        return Err(invalid(format!("the number of regions must be between 1 and {REGIONS_MAX}")));
    }
    if lower >= upper {
        return Err(invalid("the lower bound must be less than the upper bound"));
    }
    let common = lower.iter().zip(upper).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| {
        let bytes: [u8; 8] = std::array::from_fn(|at| key.get(common + at).copied().unwrap_or(0));
        u128::from(u64::from_be_bytes(bytes))
    };
    let low = number(lower);
    let high = number(upper);
    let point = |part: u64| {
        let offset = (high - low) * u128::from(part) / u128::from(count);
        let mut point = lower[..common].to_vec();
        point.extend_from_slice(&((low + offset) as u64).to_be_bytes());
        // With more bytes, the point would follow the key of the value that it stands for.
        point.truncate(lower.len().max(upper.len()));
        point
    };
    Ok((1..count).map(point).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn between(lower: u64, upper: u64, count: u64) -> Result<Vec<u64>> {
        let points = evenly_between(&lower.to_be_bytes(), &upper.to_be_bytes(), count)?;
        Ok(points
            .into_iter()
            .map(|point| u64::from_be_bytes(point.try_into().expect("eight bytes")))
            .collect())
    }

    #[test]
    fn integers_are_divided_evenly() {
        assert_eq!(between(0, 10_000, 4), Ok(vec![2500, 5000, 7500]));
        assert_eq!(between(0, u64::MAX, 3), Ok(vec![u64::MAX / 3, u64::MAX / 3 * 2]));
        assert_eq!(between(5, 7, 100), Ok(vec![5, 6]));
        for (lower, upper, count) in [(1, 1, 2), (2, 1, 2), (0, 9, 0), (0, 9, u64::MAX)] {
            assert_eq!(between(lower, upper, count).map_err(|error| error.code()), Err(8212));
        }
    }

    #[test]
    fn bytes_are_divided_after_their_common_prefix() {
        let points = evenly_between(b"key-a", b"key-d", 3).expect("valid bounds");
        assert_eq!(points, Points::from([b"key-b".to_vec(), b"key-c".to_vec()]));
    }
}
