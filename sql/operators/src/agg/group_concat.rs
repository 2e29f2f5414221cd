//! `GROUP_CONCAT([DISTINCT] … ORDER BY … SEPARATOR …)`.

use std::cmp::Ordering;
use std::sync::Arc;
use std::sync::atomic::{self, AtomicU64};

use ahash::AHashSet;
use arrow::array::{Array, ArrayRef};
use datafusion_common::{Result as DfResult, ScalarValue};
use datafusion_expr::Accumulator;
use rutile_error::{Error, Result};
use rutile_expr::context::EvalContext;
use rutile_expr::expr::Expr;
use rutile_expr::func::compare::compare_datums;
use rutile_expr::func::registry;
use rutile_types::array::DatumReader;
use rutile_types::field_type::LENGTH_UNSPECIFIED;
use rutile_types::row::{self, RowView};
use rutile_types::{Datum, FieldType, MysqlType};

use super::udaf::{Udaf, state_bytes};
use super::{AggregateCall, ResolvedAggregate};
use crate::error::to_datafusion;

/// Resolves GROUP_CONCAT. The first resolved argument is the concatenated string, and the sort keys follow.
/// With DISTINCT, the last argument is a key that is equal for duplicates.
///
/// # Errors
///
/// Fails if the arguments have an illegal mix of collations.
pub fn resolve(ctx: &Arc<EvalContext>, call: AggregateCall) -> Result<ResolvedAggregate> {
    // The arguments are compared one by one: ('a', 'bc') is not a duplicate of ('ab', 'c').
    let distinct_key = call.distinct.then(|| {
        let values = call.args.iter().cloned().map(registry::sort_key).collect();
        registry::resolve(ctx, "row_key", values)
    });
    let text = registry::resolve(ctx, "concat", call.args)?;
    let collation = text.field_type().collation;
    let field_type = FieldType::varchar(LENGTH_UNSPECIFIED, collation);
    let mut args = vec![text];
    let mut descending = Vec::new();
    for (key, desc) in call.order_by {
        args.push(if key.field_type().tp == MysqlType::Json { registry::sort_key(key) } else { key });
        descending.push(desc);
    }
    args.extend(distinct_key.transpose()?);
    let spec = GroupConcatSpec {
        types: args.iter().map(|a: &Expr| a.field_type().clone()).collect(),
        descending,
        distinct: call.distinct,
        separator: call.separator.unwrap_or_else(|| ",".to_string()),
        field_type: field_type.clone(),
        ctx: ctx.clone(),
        rows_joined: Arc::default(),
    };
    let new = move || GroupConcatAccumulator {
        spec: spec.clone(),
        seen: AHashSet::new(),
        entries: Vec::new(),
        size: 0,
    };
    let udaf = Udaf::collecting("group_concat", field_type.arrow(), new);
    Ok(ResolvedAggregate { udaf, args, distinct: false, field_type, empty: Datum::Null })
}

#[derive(Debug, Clone)]
struct GroupConcatSpec {
    types: Vec<FieldType>,
    descending: Vec<bool>,
    distinct: bool,
    separator: String,
    field_type: FieldType,
    ctx: Arc<EvalContext>,
    /// Number of values joined so far in all groups, which the warning about a truncated result reports.
    rows_joined: Arc<AtomicU64>,
}

/// The strings of one group with their sort keys, in input order.
#[derive(Debug)]
struct GroupConcatAccumulator {
    spec: GroupConcatSpec,
    seen: AHashSet<Vec<u8>>,
    entries: Vec<Vec<Datum>>,
    size: usize,
}

impl GroupConcatAccumulator {
    fn add(&mut self, entry: Vec<Datum>) {
        let Some(text) = entry[0].as_bytes() else { return };
        let key = entry.last().and_then(Datum::as_bytes).filter(|_| self.spec.distinct);
        if key.is_some_and(|key| !self.seen.insert(key.to_vec())) {
            return;
        }
        self.size += text.len() + 2 * key.map_or(0, <[u8]>::len) + entry.len() * size_of::<Datum>();
        self.entries.push(entry);
    }

    fn order(&self, a: &[Datum], b: &[Datum]) -> Ordering {
        let keys = self.spec.descending.iter().enumerate();
        let orders = keys.map(|(i, desc)| {
            let order = compare_datums(&a[i + 1], &b[i + 1], self.spec.types[i + 1].collation);
            if *desc { order.reverse() } else { order }
        });
        orders.fold(Ordering::Equal, Ordering::then)
    }

    /// Joins the strings, up to `group_concat_max_len` bytes in their character set.
    fn joined(&self) -> Result<Option<Vec<u8>>> {
        let mut room = usize::try_from(self.spec.ctx.group_concat_max_len).unwrap_or(usize::MAX);
        let mut entries: Vec<&Vec<Datum>> = self.entries.iter().collect();
        entries.sort_by(|a, b| self.order(a, b));
        let mut out = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            let row = self.spec.rows_joined.fetch_add(1, atomic::Ordering::Relaxed) + 1;
            let separator = if index > 0 { self.spec.separator.as_bytes() } else { &[] };
            let parts = [separator, entry[0].as_bytes().unwrap_or_default()];
            if !parts.into_iter().all(|part| self.append(&mut out, part, &mut room)) {
                self.spec.ctx.bad_value(Error::CutByGroupConcat { row })?;
                break;
            }
        }
        Ok((!entries.is_empty()).then_some(out))
    }

    /// Appends the whole characters of `part` that fit in `room` bytes. Returns whether that is all of them.
    fn append(&self, out: &mut Vec<u8>, part: &[u8], room: &mut usize) -> bool {
        let ty = &self.spec.field_type;
        let charset = ty.collation.charset();
        let text = if ty.is_binary_string() { None } else { std::str::from_utf8(part).ok() };
        let size = text.map_or(part.len(), |text| charset.encode(text).len());
        if let Some(rest) = room.checked_sub(size) {
            *room = rest;
            out.extend_from_slice(part);
            return true;
        }
        let end = text.map_or(*room, |text| {
            let mut used = 0;
            let overflows = |(_, character): &(usize, char)| {
                used += charset.encode(character.encode_utf8(&mut [0; 4])).len();
                used > *room
            };
            text.char_indices().find(overflows).map_or(text.len(), |(offset, _)| offset)
        });
        out.extend_from_slice(&part[..end]);
        false
    }
}

impl Accumulator for GroupConcatAccumulator {
    fn update_batch(&mut self, values: &[ArrayRef]) -> DfResult<()> {
        let types = self.spec.types.clone();
        let readers: Vec<DatumReader<'_>> =
            values.iter().zip(&types).map(|(v, t)| DatumReader::new(v, t)).collect();
        for row in 0..values[0].len() {
            self.add(readers.iter().map(|r| r.get(row)).collect());
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> DfResult<()> {
        let types = self.spec.types.clone();
        for mut bytes in state_bytes(states) {
            while let Some((len, rest)) = bytes.split_first_chunk::<4>() {
                let (entry, rest) = rest.split_at(u32::from_le_bytes(*len) as usize);
                bytes = rest;
                let view = RowView::new(entry).map_err(to_datafusion)?;
                let values = types.iter().enumerate().map(|(i, t)| view.datum(i as i64, t, &Datum::Null));
                self.add(values.collect::<Result<Vec<Datum>>>().map_err(to_datafusion)?);
            }
        }
        Ok(())
    }

    fn evaluate(&mut self) -> DfResult<ScalarValue> {
        let joined = self.joined().map_err(to_datafusion)?;
        if self.spec.field_type.is_binary_string() {
            return Ok(ScalarValue::Binary(joined));
        }
        Ok(ScalarValue::Utf8(joined.map(|b| String::from_utf8_lossy(&b).into_owned())))
    }

    fn state(&mut self) -> DfResult<Vec<ScalarValue>> {
        let mut state = Vec::new();
        for entry in &self.entries {
            let columns: Vec<(i64, &Datum)> = entry.iter().enumerate().map(|(i, d)| (i as i64, d)).collect();
            let mut encoded = Vec::new();
            row::encode(&columns, &mut encoded);
            state.extend_from_slice(&(encoded.len() as u32).to_le_bytes());
            state.extend_from_slice(&encoded);
        }
        Ok(vec![ScalarValue::Binary(Some(state))])
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.size
    }
}
