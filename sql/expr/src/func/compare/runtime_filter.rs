//! Runtime filter: a set of the join keys of the build side, pushed down to the scan of the probe side.
//!
//! A key is represented by a 64-bit *code*: an integer by its value, and any other key by a hash. Other
//! processes probe the filter, so the hashes must be identical on every machine.
//!
//! | Codes | Filter | Serialized form |
//! |---|---|---|
//! | Close together | An exact bitmap | `BITMAP_TAG`, the lowest code, one bit per code from there |
//! | Otherwise | A blocked Bloom filter | `BLOOM_TAG`, 64-bit blocks |
//!
//! In the Bloom filter, each key sets four bits in one block, and there are 16 bits per key, which gives a
//! false positive rate of about 1%.
//!
//! Source: Putze, Sanders, Singler, "Cache-, Hash- and Space-Efficient Bloom Filters" (WEA '07) §3.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int64Array, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{DataType, Decimal128Type, Int64Type, UInt64Type};
use rutile_base::hash::mix;
use rutile_error::Result;
use rutile_types::array::{ByteArrayView, repeat};
use rutile_types::{Collation, Datum, FieldType};

use crate::expr::dictionary::retain;
use crate::expr::eval::{EvalInput, EvalValue};
use crate::expr::{CallContext, Expr, ScalarFunction};

const KEYS_PER_BLOCK: usize = 4;
const BLOCK_BYTES: usize = size_of::<u64>();
/// Limits on the size of a bitmap, which is sent with every request.
const BITMAP_BITS_PER_KEY_MAX: usize = 256;
const BITMAP_BITS_MAX: usize = 1 << 23;
const BLOOM_TAG: u8 = 0;
const BITMAP_TAG: u8 = 1;

/// Internal function `in_key_set(key, filter)`: tests whether the filter may contain the key. A NULL filter
/// matches all keys.
pub static IN_RUNTIME_FILTER: ScalarFunction = ScalarFunction::with_nulls("in_key_set", scalar)
    .vectorized(vector)
    .lazily(eval_in_place)
    .selecting(select);

/// Builds an expression that tests `key` against the filter that `filter` evaluates to.
#[must_use]
pub fn may_contain(key: Expr, filter: Expr) -> Expr {
    let args = vec![key, filter];
    let field_type = FieldType::boolean();
    Expr::call(&IN_RUNTIME_FILTER, args, field_type, Collation::Binary)
}

/// Returns the field type of a serialized filter.
#[must_use]
pub fn filter_type() -> FieldType {
    FieldType::varchar(u32::MAX, Collation::Binary)
}

/// Collects the codes of keys and builds a runtime filter from them.
#[derive(Debug, Default)]
pub struct RuntimeFilterBuilder {
    codes: Vec<u64>,
}

impl RuntimeFilterBuilder {
    /// Returns true if keys of this type can be hashed by their bytes.
    #[must_use]
    pub fn supports(ty: &DataType) -> bool {
        matches!(
            ty,
            DataType::Int64 | DataType::UInt64 | DataType::Decimal128(..) | DataType::Binary | DataType::Utf8
        )
    }

    /// Adds all non-NULL keys.
    pub fn add(&mut self, keys: &ArrayRef) {
        let codes = &mut self.codes;
        codes.reserve(keys.len());
        for_each_code(keys, |_, code| codes.push(code));
    }

    /// Returns the number of keys added.
    #[must_use]
    pub fn len(&self) -> usize {
        self.codes.len()
    }

    /// Returns true if no keys have been added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.codes.is_empty()
    }

    /// Returns the memory used by the collected codes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.codes.capacity() * size_of::<u64>()
    }

    /// Builds the serialized filter.
    #[must_use]
    pub fn finish(self) -> Datum {
        let codes = self.codes;
        let signed = codes.iter().map(|code| *code as i64);
        let bits_max = (codes.len() * BITMAP_BITS_PER_KEY_MAX).min(BITMAP_BITS_MAX);
        if let (Some(min), Some(max)) = (signed.clone().min(), signed.max())
            && max.abs_diff(min) < bits_max as u64
        {
            let mut bytes = vec![BITMAP_TAG];
            bytes.extend_from_slice(&min.to_le_bytes());
            let start = bytes.len();
            bytes.resize(start + max.abs_diff(min) as usize / 8 + 1, 0);
            for code in &codes {
                let offset = code.wrapping_sub(min as u64) as usize;
                bytes[start + offset / 8] |= 1 << (offset % 8);
            }
            return Datum::Bytes(bytes);
        }
        let mut blocks = vec![0u64; codes.len().div_ceil(KEYS_PER_BLOCK).max(1)];
        let count = blocks.len();
        for hash in codes.into_iter().map(mix) {
            blocks[block_index(hash, count)] |= block_mask(hash);
        }
        let bytes = blocks.iter().flat_map(|block| block.to_le_bytes());
        Datum::Bytes(std::iter::once(BLOOM_TAG).chain(bytes).collect())
    }
}

/// A serialized filter, read in place.
#[derive(Clone, Copy)]
enum KeyFilter<'a> {
    Bitmap { min: u64, bits: &'a [u8] },
    Bloom(&'a [[u8; BLOCK_BYTES]]),
}

impl<'a> KeyFilter<'a> {
    fn parse(filter: &'a Datum) -> Option<KeyFilter<'a>> {
        let (tag, rest) = filter.as_bytes()?.split_first()?;
        if *tag == BLOOM_TAG {
            return Some(KeyFilter::Bloom(rest.as_chunks::<BLOCK_BYTES>().0));
        }
        let (min, bits) = rest.split_first_chunk::<8>()?;
        Some(KeyFilter::Bitmap { min: u64::from_le_bytes(*min), bits })
    }

    #[inline]
    fn may_contain(self, code: u64) -> bool {
        match self {
            KeyFilter::Bitmap { min, bits } => {
                let offset = code.wrapping_sub(min);
                bits.get((offset / 8) as usize).is_some_and(|byte| (*byte >> (offset % 8)) & 1 == 1)
            }
            KeyFilter::Bloom(blocks) => {
                let hash = mix(code);
                let block =
                    blocks.get(block_index(hash, blocks.len())).map_or(0, |block| u64::from_le_bytes(*block));
                block & block_mask(hash) == block_mask(hash)
            }
        }
    }
}

fn block_index(hash: u64, blocks: usize) -> usize {
    ((u128::from(hash) * blocks as u128) >> 64) as usize
}

/// Selects four bits using the low end of the hash; the high end selects the block.
fn block_mask(hash: u64) -> u64 {
    1 << (hash & 63) | 1 << (hash >> 6 & 63) | 1 << (hash >> 12 & 63) | 1 << (hash >> 18 & 63)
}

fn hash_bytes(bytes: &[u8]) -> u64 {
    let mut hash = bytes.len() as u64;
    for chunk in bytes.chunks(8) {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        hash = mix(hash.rotate_left(5) ^ u64::from_le_bytes(word)).wrapping_add(0x9E37_79B9_7F4A_7C15);
    }
    hash
}

/// Calls `visit` with the row and code of each non-NULL key. Returns `None` for an unsupported type.
fn for_each_code(keys: &ArrayRef, mut visit: impl FnMut(usize, u64)) -> Option<()> {
    let nulls = keys.nulls();
    let rows = (0..keys.len()).filter(|row| nulls.is_none_or(|nulls| nulls.is_valid(*row)));
    match keys.data_type() {
        DataType::Int64 => {
            let values = keys.as_primitive::<Int64Type>().values();
            rows.for_each(|row| visit(row, values[row] as u64));
        }
        DataType::UInt64 => {
            let values = keys.as_primitive::<UInt64Type>().values();
            rows.for_each(|row| visit(row, values[row]));
        }
        DataType::Decimal128(..) => {
            let values = keys.as_primitive::<Decimal128Type>().values();
            rows.for_each(|row| visit(row, hash_bytes(&values[row].to_le_bytes())));
        }
        _ => {
            let values = ByteArrayView::new(keys)?;
            rows.for_each(|row| visit(row, hash_bytes(values.get(row))));
        }
    }
    Some(())
}

/// Evaluates the filter directly from the parameter list, to avoid copying what may be megabytes.
fn eval_in_place(scope: &CallContext<'_>, input: &EvalInput<'_>) -> Result<EvalValue> {
    let CallContext { ctx, call } = scope;
    let key = call.args[0].eval_value(ctx, input)?;
    if let (EvalValue::Array(keys), Expr::Param { index, .. }) = (&key, &call.args[1])
        && let Some(result) = ctx.params.get(*index).and_then(|set| probe(keys, set, input.rows()))
    {
        return result;
    }
    call.apply(ctx, &[key, call.args[1].eval_value(ctx, input)?], input.rows())
}

/// Selects rows by an integer column.
fn select(scope: &CallContext<'_>, rows: &RecordBatch, selection: &BooleanBuffer) -> Option<BooleanBuffer> {
    let [Expr::Column { index, .. }, Expr::Param { index: slot, .. }] = &scope.call.args[..] else {
        return None;
    };
    let keys = rows.columns().get(*index)?;
    let filter = KeyFilter::parse(scope.ctx.params.get(*slot)?)?;
    let codes: &[u64] = match keys.data_type() {
        DataType::Int64 => keys.as_primitive::<Int64Type>().values().inner().typed_data(),
        DataType::UInt64 => keys.as_primitive::<UInt64Type>().values().inner().typed_data(),
        _ => return None,
    };
    Some(retain(selection, keys.nulls(), |row| filter.may_contain(codes[row])))
}

fn vector(_: &CallContext<'_>, args: &[EvalValue], rows: usize) -> Option<Result<EvalValue>> {
    let EvalValue::Array(keys) = &args[0] else { return None };
    let EvalValue::Scalar(set) = &args[1] else { return None };
    probe(keys, set, rows)
}

fn probe(keys: &ArrayRef, filter: &Datum, rows: usize) -> Option<Result<EvalValue>> {
    if filter.is_null() {
        return Some(Ok(EvalValue::Scalar(Datum::bool(true))));
    }
    let filter = KeyFilter::parse(filter)?;
    let mut matches = vec![0i64; rows];
    for_each_code(keys, |row, code| matches[row] = i64::from(filter.may_contain(code)))?;
    Some(Ok(EvalValue::Array(Arc::new(Int64Array::from(matches)))))
}

fn scalar(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let key = EvalValue::Array(repeat(scope.arg_type(0), &args[0], 1)?);
    let is_match = match vector(scope, &[key, EvalValue::Scalar(args[1].clone())], 1) {
        Some(Ok(EvalValue::Array(matches))) => matches.as_primitive::<Int64Type>().value(0) != 0,
        // An unsupported key type always matches.
        _ => true,
    };
    Ok(Datum::bool(is_match))
}

#[cfg(test)]
mod tests {
    use arrow::array::{BinaryArray, UInt64Array};
    use arrow::datatypes::{Field, Schema};

    use super::*;
    use crate::EvalContext;
    use crate::expr::dictionary::filter_mask;

    /// Returns how many of `keys` pass a filter built from `set`.
    fn count_matches(set: ArrayRef, keys: ArrayRef, ty: FieldType) -> usize {
        let mut builder = RuntimeFilterBuilder::default();
        builder.add(&set);
        let mut ctx = EvalContext::default();
        ctx.params.push(builder.finish());
        let predicate = may_contain(Expr::column(0, "k", ty), Expr::param(0, filter_type()));
        let schema = Schema::new(vec![Field::new("k", keys.data_type().clone(), true)]);
        let batch = RecordBatch::try_new(Arc::new(schema), vec![keys]).expect("batch is valid");
        let results = predicate.eval_predicate(&ctx, &batch).expect("predicate evaluates");
        let selected = filter_mask(&batch, &[&predicate], &ctx).expect("predicate evaluates");
        assert_eq!(&selected, results.values());
        selected.count_set_bits()
    }

    #[test]
    fn close_integers_have_no_false_positives() {
        let set: ArrayRef = Arc::new(Int64Array::from_iter_values((-1000..1000).map(|n| n * 7)));
        let keys = Int64Array::from_iter_values((-50_000..50_000).chain([i64::MIN, i64::MAX]));
        assert_eq!(count_matches(set, Arc::new(keys.slice(3, 99_999)), FieldType::bigint()), 2000);
    }

    #[test]
    fn no_false_negatives_and_few_false_positives() {
        let ints = |range: std::ops::Range<i64>| -> ArrayRef {
            Arc::new(Int64Array::from_iter_values(range.map(|n| n * 1000)))
        };
        assert_eq!(count_matches(ints(0..5000), ints(0..5000), FieldType::bigint()), 5000);
        let false_positives = count_matches(ints(0..5000), ints(5000..105_000), FieldType::bigint());
        assert!(false_positives < 3000, "{false_positives} of 100000");
        let texts = |range: std::ops::Range<u64>| -> ArrayRef {
            let text = |n: u64| format!("customer number {n}").into_bytes();
            Arc::new(BinaryArray::from_iter_values(range.map(text)))
        };
        assert_eq!(
            count_matches(texts(0..999), texts(0..999), FieldType::varchar(40, Collation::Binary)),
            999
        );
        assert!(
            count_matches(texts(0..999), texts(1000..11_000), FieldType::varchar(40, Collation::Binary))
                < 300
        );
    }

    #[test]
    fn empty_filter_and_null_keys_never_match() {
        let keys = || -> ArrayRef { Arc::new(UInt64Array::from(vec![Some(1), None, Some(u64::MAX)])) };
        let empty: ArrayRef = Arc::new(UInt64Array::from(Vec::<u64>::new()));
        assert_eq!(count_matches(empty, keys(), FieldType::bigint_unsigned()), 0);
        assert_eq!(count_matches(keys(), keys(), FieldType::bigint_unsigned()), 2);
    }
}
