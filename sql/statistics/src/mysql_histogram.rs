//! Histograms in MySQL's JSON format, for `information_schema.COLUMN_STATISTICS`.

use base64::Engine;
use rutile_types::field_type::Family;
use rutile_types::{Datum, FieldType, MysqlType};
use serde_json::{Value, json};

use super::sample::RowSample;

/// Builds the JSON document from sorted values and their row fractions. It is a singleton histogram if every
/// value fits in its own bucket, and equi-height otherwise.
pub fn document(
    ty: &FieldType,
    values: &[(Datum, f64)],
    null_fraction: f64,
    sample: &RowSample,
    buckets_max: u32,
) -> String {
    let is_singleton = values.len() <= buckets_max as usize;
    let buckets = if is_singleton {
        singleton_buckets(ty, values)
    } else {
        equi_height_buckets(ty, values, buckets_max)
    };
    let seconds = (rutile_client::clock::wall_ms(sample.ts) / 1000) as i64;
    let updated = chrono::DateTime::from_timestamp(seconds, 0).unwrap_or_default();
    json!({
        "buckets": buckets,
        "data-type": data_type(ty),
        "auto-update": false,
        "null-values": null_fraction,
        "collation-id": ty.collation.id(),
        "last-updated": updated.format("%Y-%m-%d %H:%M:%S.000000").to_string(),
        "sampling-rate": sample.sample_rate(),
        "histogram-type": if is_singleton { "singleton" } else { "equi-height" },
        "number-of-buckets-specified": buckets_max,
    })
    .to_string()
}

fn singleton_buckets(ty: &FieldType, values: &[(Datum, f64)]) -> Vec<Value> {
    let mut sum = 0.0;
    let bucket = |(value, fraction): &(Datum, f64)| {
        sum += fraction;
        json!([json_value(value, ty), sum.min(1.0)])
    };
    values.iter().map(bucket).collect()
}

fn equi_height_buckets(ty: &FieldType, values: &[(Datum, f64)], buckets_max: u32) -> Vec<Value> {
    let total: f64 = values.iter().map(|(_, fraction)| fraction).sum();
    let depth = total / f64::from(buckets_max);
    let mut buckets = Vec::new();
    let mut first = 0;
    let mut sum = 0.0;
    let mut filled = 0.0;
    for (index, (value, fraction)) in values.iter().enumerate() {
        sum += fraction;
        filled += fraction;
        if filled + 1e-9 >= depth || index + 1 == values.len() {
            let low = json_value(&values[first].0, ty);
            buckets.push(json!([low, json_value(value, ty), sum.min(1.0), index + 1 - first]));
            first = index + 1;
            filled = 0.0;
        }
    }
    buckets
}

fn data_type(ty: &FieldType) -> &'static str {
    match ty.family() {
        Family::Int if ty.unsigned => "uint",
        Family::Int => "int",
        Family::Double => "double",
        Family::Decimal => "decimal",
        Family::Time if ty.tp == MysqlType::Date => "date",
        Family::Time => "datetime",
        Family::Duration => "time",
        Family::Enum if ty.tp == MysqlType::Enum => "enum",
        Family::Enum => "set",
        Family::String | Family::Json | Family::Null => "string",
    }
}

fn json_value(value: &Datum, ty: &FieldType) -> Value {
    match value {
        Datum::Null => Value::Null,
        Datum::Int(number) => json!(number),
        Datum::UInt(number) => json!(number),
        Datum::Double(number) => json!(number),
        Datum::Decimal(number) => {
            // A JSON number with all digits preserved.
            serde_json::from_str(&number.to_string()).unwrap_or(Value::Null)
        }
        Datum::String(text) => base64(text.as_bytes()),
        Datum::Bytes(bytes) => base64(bytes),
        Datum::Time(time) if ty.tp == MysqlType::Date => json!(time.format_date()),
        Datum::Time(time) => json!(time.format_datetime(6)),
        Datum::Duration(duration) => json!(duration.format(6)),
    }
}

fn base64(bytes: &[u8]) -> Value {
    json!(format!("base64:type254:{}", base64::engine::general_purpose::STANDARD.encode(bytes)))
}
