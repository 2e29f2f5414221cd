//! Converts columns from their representation in batches to the Arrow types that are written to Parquet.
//!
//! A type becomes text if Parquet or its common readers cannot hold all its values. Only dates can lose
//! anything: a date that is not in the calendar, such as `0000-00-00`, becomes NULL unless dates are written
//! as text.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, Date32Array, ListArray, StringArray, TimestampMicrosecondArray,
};
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Float32Type, TimeUnit, UInt64Type};
use chrono::{NaiveDate, NaiveTime};
use rutile_error::Result;
use rutile_types::array::DatumReader;
use rutile_types::{Datum, FieldType, MysqlType, Time, format};

/// Maximum precision of the decimals of DuckDB and Spark. DuckDB reads wider decimals as `DOUBLE`.
const DECIMAL_PRECISION_MAX: u32 = 38;
const DAY_MICROS: i64 = 86_400_000_000;

/// Returns the type in which a column is written.
pub(super) fn output_type(ty: &FieldType, dates_as_text: bool) -> DataType {
    use MysqlType as T;
    let integer = |signed: DataType, unsigned: DataType| if ty.unsigned { unsigned } else { signed };
    match ty.tp {
        T::Tiny => integer(DataType::Int8, DataType::UInt8),
        T::Short | T::Year => integer(DataType::Int16, DataType::UInt16),
        T::Int24 | T::Long => integer(DataType::Int32, DataType::UInt32),
        T::Float => DataType::Float32,
        T::Decimal if ty.decimal_precision() > DECIMAL_PRECISION_MAX => DataType::Utf8,
        T::Date | T::DateTime | T::Timestamp if dates_as_text => DataType::Utf8,
        T::Date => DataType::Date32,
        T::DateTime => DataType::Timestamp(TimeUnit::Microsecond, None),
        T::Timestamp => DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
        // Parquet's TIME is a time of day, whereas MySQL's can be negative or exceed a day.
        T::Time | T::Enum | T::Set | T::Json => DataType::Utf8,
        T::Vector => DataType::new_list(DataType::Float32, true),
        T::Null | T::LongLong | T::Bit | T::Double | T::Decimal | T::Geometry => ty.arrow(),
        T::Char | T::Varchar | T::TinyBlob | T::Blob | T::MediumBlob | T::LongBlob => ty.arrow(),
    }
}

/// Converts the values of a column to its [`output_type`]. Fails if an integer is outside the range of its
/// type.
pub(super) fn convert(array: &ArrayRef, ty: &FieldType, output: &DataType) -> Result<ArrayRef> {
    let reader = DatumReader::new(array.as_ref(), ty);
    let datums = (0..array.len()).map(|row| Some(reader.get(row)).filter(|datum| !datum.is_null()));
    let converted: ArrayRef = match output {
        _ if array.data_type() == output => Arc::clone(array),
        DataType::Utf8 => {
            let unpadded = FieldType { zerofill: false, ..ty.clone() };
            let texts = datums.map(|datum| datum.map(|datum| format::to_text(&datum, &unpadded)));
            Arc::new(texts.collect::<StringArray>())
        }
        DataType::Date32 => {
            let days = unix_micros(array).into_iter();
            let days = days.map(|micros| micros.map(|micros| micros.div_euclid(DAY_MICROS) as i32));
            Arc::new(days.collect::<Date32Array>())
        }
        DataType::Timestamp(_, zone) => {
            Arc::new(TimestampMicrosecondArray::from(unix_micros(array)).with_timezone_opt(zone.clone()))
        }
        DataType::List(_) => {
            let vectors = datums.map(|datum| datum.as_ref().map(vector_elements));
            Arc::new(ListArray::from_iter_primitive::<Float32Type, _, _>(vectors))
        }
        _ => {
            cast_with_options(array.as_ref(), output, &CastOptions { safe: false, ..CastOptions::default() })?
        }
    };
    Ok(converted)
}

/// Converts packed times to microseconds since 1970 in the proleptic Gregorian calendar, or to `None` if it
/// has no such date.
fn unix_micros(array: &ArrayRef) -> Vec<Option<i64>> {
    let unpack = |packed: Option<u64>| -> Option<i64> {
        let time = Time(packed?);
        let date = NaiveDate::from_ymd_opt(time.year() as i32, time.month(), time.day())?;
        Some(date.and_time(NaiveTime::MIN).and_utc().timestamp_micros() + time.time_of_day().0)
    };
    array.as_primitive::<UInt64Type>().iter().map(unpack).collect()
}

fn vector_elements(vector: &Datum) -> Vec<Option<f32>> {
    let (elements, _) = vector.as_bytes().unwrap_or_default().as_chunks::<4>();
    elements.iter().map(|element| Some(f32::from_le_bytes(*element))).collect()
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::{Date32Type, TimestampMicrosecondType};
    use rutile_types::array::array_from_datums;

    use super::*;

    fn converted(ty: &FieldType, values: &[Datum], dates_as_text: bool) -> ArrayRef {
        let output = output_type(ty, dates_as_text);
        let array = convert(&array_from_datums(ty, values).unwrap(), ty, &output).unwrap();
        assert_eq!(array.data_type(), &output);
        array
    }

    #[test]
    fn dates_outside_the_calendar_become_null_unless_written_as_text() {
        let dates = [(1969, 12, 31), (0, 1, 1), (0, 0, 0), (2024, 0, 5), (2023, 2, 29)];
        let dates = dates.map(|(year, month, day)| Datum::Time(Time::date(year, month, day)));
        let days = converted(&FieldType::date(), &dates, false);
        let days: Vec<Option<i32>> = days.as_primitive::<Date32Type>().iter().collect();
        assert_eq!(days, [Some(-1), Some(-719_528), None, None, None]);
        let texts = converted(&FieldType::date(), &dates, true);
        let texts: Vec<&str> = texts.as_string::<i32>().iter().flatten().collect();
        assert_eq!(texts, ["1969-12-31", "0000-01-01", "0000-00-00", "2024-00-05", "2023-02-29"]);
    }

    #[test]
    fn times_before_1970_keep_their_fraction() {
        let time = [Datum::Time(Time::datetime(1969, 12, 31, 23, 59, 59, 999_999))];
        let micros = converted(&FieldType::datetime(6), &time, false);
        assert_eq!(micros.as_primitive::<TimestampMicrosecondType>().value(0), -1);
    }
}
