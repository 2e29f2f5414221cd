//! Partition routing: maps a row to its partition.
//!
//! RANGE and LIST partitioning encode the column values, or the value of the expression, in the memcomparable
//! index key format, so that a single byte comparison respects types and collations. HASH and KEY
//! partitioning compute the partition number.

use std::collections::HashMap;

use rutile_error::{Error, Result};
use rutile_expr::convert::assignment;
use rutile_expr::{EvalContext, Expr, OnBadValue};
use rutile_parser::ast::PartitionMethod;
use rutile_types::index_key::{self, KeyPart};
use rutile_types::{Datum, FieldType, SqlMode};

use super::key_hash::KeyHash;
use crate::model::TableInfo;
use crate::model::partition::{PartitionValue, PartitionValues};

/// A byte that sorts after every key with the same prefix.
const MAX_VALUE_BYTE: u8 = 0xFF;

/// The input of a partitioning function, bound to the table's row layout.
#[derive(Debug)]
pub enum PartitionKey {
    /// An integer expression.
    Expr(Expr),
    /// Column offsets and types.
    Columns(Vec<(usize, FieldType)>),
}

/// One level of partitioning: partitions or subpartitions.
#[derive(Debug)]
pub struct PartitionLevel {
    pub key: PartitionKey,
    pub mapping: PartitionMapping,
}

/// The mapping from a partition key to a partition position.
#[derive(Debug)]
pub enum PartitionMapping {
    /// The exclusive upper bound of each partition.
    Range(Vec<Vec<u8>>),
    List(HashMap<Vec<u8>, usize>),
    Hash {
        linear: bool,
        count: usize,
    },
}

/// Routes rows to partitions. Routing is independent of the session.
#[derive(Debug)]
pub struct Router {
    pub top: PartitionLevel,
    pub sub: Option<PartitionLevel>,
    /// Number of subpartitions per partition.
    pub subpartition_count: usize,
    /// Context for evaluating partition expressions. Invalid dates silently evaluate to NULL; the writer has
    /// already received a warning.
    pub eval: EvalContext,
}

impl PartitionKey {
    /// Returns the types of the key parts.
    pub fn types(&self) -> Vec<FieldType> {
        match self {
            PartitionKey::Expr(expr) => vec![integer_type(expr)],
            PartitionKey::Columns(columns) => columns.iter().map(|(_, ty)| ty.clone()).collect(),
        }
    }

    /// Returns the offsets of the columns that the key depends on.
    pub fn offsets(&self) -> Vec<usize> {
        match self {
            PartitionKey::Expr(expr) => expr.columns(),
            PartitionKey::Columns(columns) => columns.iter().map(|(offset, _)| *offset).collect(),
        }
    }

    /// Encodes the partition key of a row.
    fn encode(&self, eval: &EvalContext, row: &[Datum]) -> Result<Vec<u8>> {
        let mut key = Vec::with_capacity(16);
        match self {
            PartitionKey::Expr(expr) => {
                let ty = integer_type(expr);
                index_key::encode(&integer(eval, expr, row)?, &KeyPart::new(&ty), &mut key)?;
            }
            PartitionKey::Columns(columns) => {
                for (offset, ty) in columns {
                    index_key::encode(&row[*offset], &KeyPart::new(ty), &mut key)?;
                }
            }
        }
        Ok(key)
    }

    /// Returns the partition hash of a row.
    fn hash(&self, eval: &EvalContext, row: &[Datum]) -> Result<i64> {
        match self {
            PartitionKey::Expr(expr) => Ok(match integer(eval, expr, row)? {
                Datum::Int(value) => value,
                Datum::UInt(value) => value as i64,
                // MySQL hashes NULL as the minimum integer.
                _ => i64::MIN,
            }),
            PartitionKey::Columns(columns) => {
                let mut hash = KeyHash::default();
                columns.iter().for_each(|(offset, ty)| hash.add(&row[*offset], ty));
                Ok(hash.finish().into())
            }
        }
    }
}

/// Returns the type used to encode the expression's values.
fn integer_type(expr: &Expr) -> FieldType {
    FieldType { unsigned: expr.field_type().unsigned, ..FieldType::bigint() }
}

/// Evaluates the expression. A non-integer result becomes NULL.
fn integer(eval: &EvalContext, expr: &Expr, row: &[Datum]) -> Result<Datum> {
    let value = expr.eval_row(eval, row)?;
    let unsigned = expr.field_type().unsigned;
    Ok(match value {
        Datum::Int(value) if unsigned => Datum::UInt(value as u64),
        Datum::UInt(value) if !unsigned => Datum::Int(value as i64),
        Datum::Int(_) | Datum::UInt(_) => value,
        _ => Datum::Null,
    })
}

impl PartitionLevel {
    /// Builds one partitioning level. `values` holds the VALUES clause of each partition, in order.
    ///
    /// # Errors
    ///
    /// Fails if a partition value cannot be converted to the key type, or a RANGE partition has no upper
    /// bound.
    pub fn new(
        method: PartitionMethod,
        key: PartitionKey,
        values: &[&PartitionValues],
        count: usize,
        eval: &EvalContext,
    ) -> Result<PartitionLevel> {
        let types = key.types();
        let mapping = match method {
            PartitionMethod::Range => {
                let ends = values.iter().map(|values| match values {
                    PartitionValues::LessThan(end) => encode_all(end, &types, eval),
                    _ => Err(Error::internal("RANGE partition has no upper bound")),
                });
                PartitionMapping::Range(ends.collect::<Result<_>>()?)
            }
            PartitionMethod::List => {
                let mut positions = HashMap::new();
                for (position, values) in values.iter().enumerate() {
                    if let PartitionValues::In(list) = values {
                        for value in list {
                            positions.insert(encode_all(value, &types, eval)?, position);
                        }
                    }
                }
                PartitionMapping::List(positions)
            }
            PartitionMethod::Hash { linear } | PartitionMethod::Key { linear, .. } => {
                PartitionMapping::Hash { linear, count }
            }
        };
        Ok(PartitionLevel { key, mapping })
    }

    /// Returns the position of the row's partition, or `None` if no partition matches.
    ///
    /// # Errors
    ///
    /// Fails if the partition key cannot be evaluated or encoded.
    pub fn locate(&self, eval: &EvalContext, row: &[Datum]) -> Result<Option<usize>> {
        match &self.mapping {
            PartitionMapping::Range(ends) => {
                let key = self.key.encode(eval, row)?;
                let position = ends.partition_point(|end| *end <= key);
                Ok((position < ends.len()).then_some(position))
            }
            PartitionMapping::List(positions) => Ok(positions.get(&self.key.encode(eval, row)?).copied()),
            PartitionMapping::Hash { linear, count } => {
                let hash = self.key.hash(eval, row)?;
                Ok(Some(if *linear {
                    linear_position(hash, *count)
                } else {
                    (hash % *count as i64).unsigned_abs() as usize
                }))
            }
        }
    }
}

/// LINEAR HASH: masks the hash with the next power of two, and folds positions beyond `count` back with half
/// the mask.
fn linear_position(hash: i64, count: usize) -> usize {
    let slots = count.next_power_of_two();
    let position = hash as usize & (slots - 1);
    if position < count { position } else { hash as usize & (slots / 2 - 1) }
}

/// Returns the context in which the values of partition definitions are converted. It allows zeros in dates,
/// whatever the session's `sql_mode`.
pub fn value_context(on_bad_value: OnBadValue) -> EvalContext {
    let sql_mode = SqlMode::DEFAULT.without(SqlMode::NO_ZERO_DATE).without(SqlMode::NO_ZERO_IN_DATE);
    EvalContext { sql_mode, on_bad_value, ..EvalContext::default() }
}

/// Encodes the values of a partition definition as a key.
///
/// # Errors
///
/// Fails if a value cannot be converted to its type or encoded.
pub fn encode_all(values: &[PartitionValue], types: &[FieldType], eval: &EvalContext) -> Result<Vec<u8>> {
    let mut key = Vec::with_capacity(16);
    for (value, ty) in values.iter().zip(types) {
        match to_datum(value, ty, eval)? {
            Some(value) => index_key::encode(&value, &KeyPart::new(ty), &mut key)?,
            None => {
                key.push(MAX_VALUE_BYTE);
                break;
            }
        }
    }
    Ok(key)
}

/// Converts a value of a partition definition to the column's type. Returns `None` for MAXVALUE.
///
/// # Errors
///
/// Fails if the stored value is corrupt or cannot be converted.
pub fn to_datum(value: &PartitionValue, ty: &FieldType, eval: &EvalContext) -> Result<Option<Datum>> {
    let text = match value {
        PartitionValue::MaxValue => return Ok(None),
        PartitionValue::Null => return Ok(Some(Datum::Null)),
        PartitionValue::Number(text) | PartitionValue::Text(text) => text,
        PartitionValue::Bytes(text) => {
            let bytes = hex::decode(text).map_err(|_| Error::internal("corrupt partition value"))?;
            return Ok(Some(Datum::Bytes(bytes)));
        }
    };
    let from = FieldType::varchar(text.len() as u32, rutile_types::Collation::DEFAULT);
    let target = assignment::AssignTarget { column: "", row: 1, field_type: ty };
    Ok(Some(assignment::assign(eval, Datum::String(text.clone()), &from, &target)?))
}

impl Router {
    /// Creates a router from its levels.
    pub fn new(top: PartitionLevel, sub: Option<PartitionLevel>, subpartition_count: usize) -> Router {
        Router { top, sub, subpartition_count, eval: EvalContext::default() }
    }

    /// Returns the offsets of the partitioning columns, without duplicates.
    pub fn offsets(&self) -> Vec<usize> {
        let sub = self.sub.iter().flat_map(|sub| sub.key.offsets());
        let mut offsets: Vec<usize> = self.top.key.offsets().into_iter().chain(sub).collect();
        offsets.sort_unstable();
        offsets.dedup();
        offsets
    }

    /// Returns the physical table of the row's partition.
    ///
    /// # Errors
    ///
    /// Returns `NoPartitionForValue` if no partition matches, or an internal error if the table is not
    /// partitioned.
    pub fn physical_table<'t>(&self, table: &'t TableInfo, row: &[Datum]) -> Result<&'t TableInfo> {
        let position = self.locate(row)?;
        let partitioning = table.partitioning.as_ref().ok_or_else(|| Error::internal("no partitioning"))?;
        Ok(table.physical(partitioning.at(position)))
    }

    /// Returns the position of the physical partition for a row. Only the partitioning columns are read.
    ///
    /// # Errors
    ///
    /// Returns `NoPartitionForValue` if no partition matches.
    pub fn locate(&self, row: &[Datum]) -> Result<usize> {
        let Some(top) = self.top.locate(&self.eval, row)? else { return Err(self.no_partition_error(row)) };
        let sub = match &self.sub {
            Some(sub) => sub.locate(&self.eval, row)?.unwrap_or_default(),
            None => 0,
        };
        Ok(top * self.subpartition_count + sub)
    }

    fn no_partition_error(&self, row: &[Datum]) -> Error {
        let value = match &self.top.key {
            PartitionKey::Expr(expr) => match integer(&self.eval, expr, row) {
                Ok(Datum::Int(value)) => value.to_string(),
                Ok(Datum::UInt(value)) => value.to_string(),
                _ => "NULL".to_owned(),
            },
            PartitionKey::Columns(_) => "from column_list".to_owned(),
        };
        Error::NoPartitionForValue { value }
    }
}
