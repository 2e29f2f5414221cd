//! Serialization of coprocessor plans and results. See `copr.proto`.

use std::sync::Arc;

use arrow::buffer::Buffer;
use arrow::datatypes::SchemaRef;
use arrow::ipc::reader::StreamDecoder;
use arrow::ipc::writer::StreamWriter;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use prost::Message;
use rutile_error::{Error, Result, WarningLevel};
use rutile_expr::context::{EvalContext, Warnings};
use rutile_expr::expr::Expr;
use rutile_proto::copr;
use rutile_proto::copr::scan_column::Source as WireSource;
use rutile_proto::copr::step::Step as WireStep;
use rutile_types::FieldType;
use rutile_types::scan::{ScanColumn, ScanColumnSource, ScanIndexPart, ScanSource, ScanSpec};

use super::wire_expr::{
    decode_context, decode_datum, decode_expr, decode_type, encode_context, encode_datum, encode_expr,
    encode_type, malformed,
};
use super::{StorePlan, StoreStep, can_push_down};
use crate::agg::AggregateCall;

/// Value of `coprocessor.Request.tp` for these plans.
pub const REQUEST_KIND: i64 = 1001;
/// Version of the plan format. Also increment it when a partial aggregate state changes.
const VERSION: u32 = 2;
const NOON_MICROS: i64 = 12 * 3600 * 1_000_000;

/// Serializes a plan together with its evaluation context.
#[must_use]
pub fn encode_plan(plan: &StorePlan, ctx: &EvalContext, memory_max_bytes: u64) -> Bytes {
    let mut context = encode_context(ctx);
    if let Some(now) = ctx.time_zone.from_unix_micros(ctx.now_micros).filter(|_| plan.is_deterministic()) {
        // A deterministic plan needs only the current date (for TIME conversions). Normalizing the time to
        // noon makes equal plans serialize identically, which the coprocessor cache relies on.
        context.now_micros += NOON_MICROS - now.time_of_day().0;
    }
    let plan = copr::Plan {
        version: VERSION,
        context: Some(context),
        scan: Some(encode_scan(&plan.scan, plan.desc)),
        steps: plan.steps.iter().map(encode_step).collect(),
        memory_max_bytes,
    };
    plan.encode_to_vec().into()
}

/// Deserializes and validates a plan. Also returns its context and its memory limit, which is 0 if
/// unspecified.
///
/// # Errors
///
/// Fails if the plan is malformed, has another version or contains an expression that cannot be pushed down.
pub fn decode_plan(bytes: &[u8]) -> Result<(StorePlan, EvalContext, u64)> {
    let plan = copr::Plan::decode(bytes).map_err(malformed)?;
    if plan.version != VERSION {
        return Err(malformed(format!("version {}, expected {VERSION}", plan.version)));
    }
    let ctx = decode_context(plan.context.ok_or_else(|| malformed("no context"))?)?;
    let (scan, desc) = decode_scan(plan.scan.ok_or_else(|| malformed("no scan"))?)?;
    let mut types: Vec<FieldType> = scan.columns.iter().map(|column| column.field_type.clone()).collect();
    let mut steps = Vec::with_capacity(plan.steps.len());
    for step in plan.steps {
        if matches!(steps.last(), Some(StoreStep::Aggregate { .. })) {
            return Err(malformed("step after partial aggregation"));
        }
        let step = decode_step(step, &types)?;
        if let StoreStep::Project(exprs) = &step {
            types = exprs.iter().map(|expr| expr.field_type().clone()).collect();
        }
        check_step(&step, &ctx)?;
        steps.push(step);
    }
    Ok((StorePlan { scan: Arc::new(scan), desc, steps }, ctx, plan.memory_max_bytes))
}

fn check_step(step: &StoreStep, ctx: &EvalContext) -> Result<()> {
    let check = |expr: &Expr| {
        let mut params_in_range = true;
        expr.visit(&mut |part| {
            params_in_range &= !matches!(part, Expr::Param { index, .. } if *index >= ctx.params.len());
            params_in_range
        });
        if can_push_down(expr) && params_in_range {
            Ok(())
        } else {
            Err(malformed(format!("{expr} cannot be evaluated in a store")))
        }
    };
    match step {
        StoreStep::Sample(rate) if !(0.0..=1.0).contains(rate) => {
            Err(malformed(format!("sample rate {rate}")))
        }
        _ => step.exprs().into_iter().try_for_each(check),
    }
}

fn encode_scan(scan: &ScanSpec, desc: bool) -> copr::Scan {
    let column = |column: &ScanColumn| copr::ScanColumn {
        r#type: Some(encode_type(&column.field_type)),
        source: Some(match &column.from {
            ScanColumnSource::Stored { id, missing } => {
                WireSource::Stored(copr::StoredColumn { id: *id, missing: Some(encode_datum(missing)) })
            }
            ScanColumnSource::Handle => WireSource::Handle(true),
            ScanColumnSource::Part(part) => WireSource::IndexPart(*part as u32),
            ScanColumnSource::RowKey => WireSource::RowKey(true),
        }),
    };
    let part = |part: &ScanIndexPart| copr::IndexPart {
        column_id: part.column_id,
        r#type: Some(encode_type(&part.field_type)),
        prefix_len: part.prefix_len,
        descending: part.descending,
    };
    let (is_index, parts) = match &scan.source {
        ScanSource::Rows => (false, Vec::new()),
        ScanSource::Entries(parts) => (true, parts.iter().map(part).collect()),
    };
    copr::Scan { columns: scan.columns.iter().map(column).collect(), desc, is_index, parts }
}

fn decode_scan(scan: copr::Scan) -> Result<(ScanSpec, bool)> {
    let column = |column: copr::ScanColumn| -> Result<ScanColumn> {
        let from = match column.source.ok_or_else(|| malformed("column has no source"))? {
            WireSource::Stored(stored) => {
                ScanColumnSource::Stored { id: stored.id, missing: decode_datum(stored.missing)? }
            }
            WireSource::IndexPart(part) => ScanColumnSource::Part(part as usize),
            WireSource::Handle(_) => ScanColumnSource::Handle,
            WireSource::RowKey(_) => ScanColumnSource::RowKey,
        };
        Ok(ScanColumn { field_type: decode_type(column.r#type)?, from })
    };
    let part = |part: copr::IndexPart| -> Result<ScanIndexPart> {
        let field_type = decode_type(part.r#type)?;
        let column_id = part.column_id;
        let prefix_len = part.prefix_len;
        Ok(ScanIndexPart { column_id, field_type, prefix_len, descending: part.descending })
    };
    let source = if scan.is_index {
        ScanSource::Entries(scan.parts.into_iter().map(part).collect::<Result<_>>()?)
    } else {
        ScanSource::Rows
    };
    let spec = ScanSpec { source, columns: scan.columns.into_iter().map(column).collect::<Result<_>>()? };
    spec.check()?;
    Ok((spec, scan.desc))
}

fn encode_exprs(exprs: &[Expr]) -> Vec<copr::Expr> {
    exprs.iter().map(encode_expr).collect()
}

fn encode_keys(keys: &[(Expr, bool)]) -> Vec<copr::SortKey> {
    keys.iter().map(|(expr, desc)| copr::SortKey { expr: Some(encode_expr(expr)), desc: *desc }).collect()
}

fn encode_step(step: &StoreStep) -> copr::Step {
    let step = match step {
        StoreStep::Filter(predicates) => {
            WireStep::Filter(copr::Filter { predicates: encode_exprs(predicates) })
        }
        StoreStep::Project(exprs) => WireStep::Project(copr::Project { exprs: encode_exprs(exprs) }),
        StoreStep::Aggregate { group, calls, streaming } => {
            let call = |call: &AggregateCall| copr::AggregateCall {
                name: call.name.clone(),
                args: encode_exprs(&call.args),
                distinct: call.distinct,
                order_by: encode_keys(&call.order_by),
                separator: call.separator.clone(),
            };
            let calls = calls.iter().map(call).collect();
            WireStep::Aggregate(copr::Aggregate { group: encode_exprs(group), calls, streams: *streaming })
        }
        StoreStep::TopN { keys, limit } => {
            WireStep::TopN(copr::TopN { keys: encode_keys(keys), limit: *limit as u64 })
        }
        StoreStep::Limit(limit) => WireStep::Limit(*limit as u64),
        StoreStep::Sample(rate) => WireStep::Sample(copr::Sample { rate: *rate }),
    };
    copr::Step { step: Some(step) }
}

fn decode_exprs(exprs: Vec<copr::Expr>, input: &[FieldType]) -> Result<Vec<Expr>> {
    exprs.into_iter().map(|expr| decode_expr(expr, input)).collect()
}

fn decode_keys(keys: Vec<copr::SortKey>, input: &[FieldType]) -> Result<Vec<(Expr, bool)>> {
    let key = |key: copr::SortKey| {
        let expr = key.expr.ok_or_else(|| malformed("sort key has no expression"))?;
        Ok((decode_expr(expr, input)?, key.desc))
    };
    keys.into_iter().map(key).collect()
}

fn decode_step(step: copr::Step, input: &[FieldType]) -> Result<StoreStep> {
    let limit = |limit: u64| usize::try_from(limit).unwrap_or(usize::MAX);
    Ok(match step.step.ok_or_else(|| malformed("unknown step"))? {
        WireStep::Filter(filter) => StoreStep::Filter(decode_exprs(filter.predicates, input)?),
        WireStep::Project(project) => StoreStep::Project(decode_exprs(project.exprs, input)?),
        WireStep::Aggregate(aggregate) => {
            let call = |call: copr::AggregateCall| -> Result<AggregateCall> {
                if call.distinct {
                    return Err(malformed("a DISTINCT aggregate has no partial phase"));
                }
                Ok(AggregateCall {
                    name: call.name,
                    args: decode_exprs(call.args, input)?,
                    distinct: call.distinct,
                    order_by: decode_keys(call.order_by, input)?,
                    separator: call.separator,
                })
            };
            let calls = aggregate.calls.into_iter().map(call).collect::<Result<Vec<_>>>()?;
            let group = decode_exprs(aggregate.group, input)?;
            if group.is_empty() && calls.is_empty() {
                return Err(malformed("aggregation has no keys and no calls"));
            }
            StoreStep::Aggregate { group, calls, streaming: aggregate.streams }
        }
        WireStep::TopN(top) => {
            let keys = decode_keys(top.keys, input)?;
            if keys.is_empty() {
                return Err(malformed("TopN has no sort keys"));
            }
            StoreStep::TopN { keys, limit: limit(top.limit) }
        }
        WireStep::Limit(count) => StoreStep::Limit(limit(count)),
        WireStep::Sample(sample) => StoreStep::Sample(sample.rate),
    })
}

/// Encodes batches as an Arrow IPC stream. No batches yield an empty buffer.
///
/// # Errors
///
/// Returns `Internal` if Arrow fails to write the stream.
pub fn encode_batches(schema: &SchemaRef, batches: &[RecordBatch]) -> Result<Bytes> {
    if batches.is_empty() {
        return Ok(Bytes::new());
    }
    let size: usize = batches.iter().map(RecordBatch::get_array_memory_size).sum();
    // Each batch also has a header, and each of its columns a validity bitmap and padding.
    let capacity = size + size / 32 + (batches.len() + 1) * (schema.fields().len() + 1) * 256;
    let mut writer = StreamWriter::try_new(Vec::with_capacity(capacity), schema)?;
    for batch in batches {
        writer.write(batch)?;
    }
    writer.finish()?;
    Ok(writer.into_inner()?.into())
}

/// Decodes an Arrow IPC stream, without copying where alignment allows.
///
/// # Errors
///
/// Returns `Internal` if the stream is malformed.
pub fn decode_batches(bytes: Bytes) -> Result<Vec<RecordBatch>> {
    let mut batches = Vec::new();
    let mut buffer = Buffer::from(bytes);
    let mut decoder = StreamDecoder::new();
    while !buffer.is_empty() {
        if let Some(batch) = decoder.decode(&mut buffer)? {
            batches.push(batch);
        }
    }
    Ok(batches)
}

/// Serializes the stored warnings, and returns them with the total count.
#[must_use]
pub fn encode_warnings(warnings: &Warnings) -> (Vec<copr::Warning>, u64) {
    let level = |level: WarningLevel| match level {
        WarningLevel::Note => 0,
        WarningLevel::Warning => 1,
        WarningLevel::Error => 2,
    };
    let stored = warnings.list().into_iter().map(|warning| copr::Warning {
        level: level(warning.level),
        code: u32::from(warning.code),
        message: warning.message,
    });
    (stored.collect(), warnings.count())
}

/// Adds the warnings returned by a store. `count` includes the warnings whose messages the store did not
/// keep.
pub fn add_warnings(warnings: &Warnings, from_store: Vec<copr::Warning>, count: u64) {
    let mut remaining = count;
    for warning in from_store {
        let level = match warning.level {
            0 => WarningLevel::Note,
            1 => WarningLevel::Warning,
            _ => WarningLevel::Error,
        };
        warnings.push(level, u16::try_from(warning.code).unwrap_or(1105), warning.message);
        remaining = remaining.saturating_sub(1);
    }
    warnings.add_count(remaining);
}

/// Serializes an error.
#[must_use]
pub fn encode_error(error: &Error) -> copr::Error {
    copr::Error {
        code: u32::from(error.code()),
        sqlstate: error.sql_state().to_owned(),
        message: error.to_string(),
    }
}

/// Deserializes an error returned by a store.
#[must_use]
pub fn decode_error(error: copr::Error) -> Error {
    let code = u16::try_from(error.code).unwrap_or(1105);
    Error::Relayed { code, state: error.sqlstate, message: error.message }
}
