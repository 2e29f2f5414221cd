//! Parquet import: converts record batches to LOAD DATA lines.

use std::fs::File;
use std::path::{Path, PathBuf};

use arrow::array::{Array, ArrayRef, AsArray, LargeBinaryArray};
use arrow::compute::{CastOptions, cast, cast_with_options};
use arrow::datatypes::{DataType, Schema, UInt64Type};
use arrow::error::ArrowError;
use arrow::util::display::FormatOptions;
use mysql_async::prelude::Queryable;
use parquet::arrow::arrow_reader::{ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder};
use rutile_parser::ast::quote_name as quoted;
use rutile_transfer::encoding::{ColumnEncoding, encode_value};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::file::{SourceLocation, unreadable};
use rutile_transfer::load::{CHUNK_BYTES, TableLoad, TableName, statement};
use rutile_transfer::remote::client_error;

use super::{Import, csv};

/// Number of rows per record batch.
const BATCH_ROWS: usize = 4096;

/// Loads a table from its files.
///
/// # Errors
///
/// Fails if a file cannot be read or has nested columns, the table does not exist or the server rejects the
/// rows.
pub async fn load(import: &Import, name: TableName, files: &[PathBuf]) -> Result<()> {
    let columns = names(&open(&files[0])?.1);
    let mut conn = import.server.connect(&name.database).await?;
    // Timestamps are written in UTC.
    conn.query_drop("SET time_zone = '+00:00'").await.map_err(|error| client_error(&error))?;
    let exists: Option<u8> = conn
        .exec_first(
            "SELECT 1 FROM information_schema.tables WHERE table_schema = ? AND table_name = ?",
            (&name.database, &name.table),
        )
        .await
        .map_err(|error| client_error(&error))?;
    if exists.is_none() {
        let definition = definition(&name, &open(&files[0])?.1);
        return Err(Error::Import(format!(
            "there is no table {name}; this definition matches the file:\n{definition}"
        )));
    }
    let (mut load, encodings) = begin(import, conn, name, columns.clone()).await?;
    for path in files {
        let (builder, schema) = open(path)?;
        let indices = column_indices(&columns, &schema, path)?;
        let size = path.metadata().map_or(0, |metadata| metadata.len());
        let file_metadata = builder.metadata().file_metadata();
        let total_rows = file_metadata.num_rows().max(1) as u64;
        let read_error = |error: &dyn std::fmt::Display| unreadable(path, error);
        let reader: ParquetRecordBatchReader =
            builder.with_batch_size(BATCH_ROWS).build().map_err(|error| read_error(&error))?;
        load.mark(SourceLocation { path: path.clone(), line: 1 });
        for batch in reader {
            let batch = batch.map_err(|error| read_error(&error))?;
            let arrays = indices
                .iter()
                .zip(&encodings)
                .map(|(index, encoding)| texts(batch.column(*index), *encoding));
            let arrays =
                arrays.collect::<std::result::Result<Vec<_>, _>>().map_err(|error| read_error(&error))?;
            for row in 0..batch.num_rows() {
                append_line(&arrays, &encodings, row, &mut load.lines);
            }
            load.rows += batch.num_rows() as u64;
            import.progress.add_bytes(size * batch.num_rows() as u64 / total_rows);
            if load.lines.len() >= CHUNK_BYTES && !load.send().await {
                break;
            }
        }
    }
    csv::end(import, load).await
}

async fn begin(
    import: &Import,
    mut conn: mysql_async::Conn,
    name: TableName,
    mut columns: Vec<String>,
) -> Result<(TableLoad, Vec<ColumnEncoding>)> {
    let encodings = csv::begin(import, &mut conn, &name, &mut columns).await?;
    let statement = statement(&name, &columns, &encodings, "utf8mb4", false);
    let load = TableLoad::begin(conn, statement, name, columns, encodings.clone(), !import.args.lenient);
    Ok((load, encodings))
}

type Builder = ParquetRecordBatchReaderBuilder<File>;

fn open(path: &Path) -> Result<(Builder, Schema)> {
    let file = File::open(path).map_err(|error| unreadable(path, &error))?;
    let builder = Builder::try_new(file).map_err(|error| unreadable(path, &error))?;
    let schema = builder.schema().as_ref().clone();
    let nested = schema.fields().iter().find(|field| field.data_type().is_nested());
    match nested {
        None => Ok((builder, schema)),
        Some(field) => Err(Error::Import(format!(
            "{}: column {} has a nested type ({}), which is not supported; export it as JSON text",
            path.display(),
            field.name(),
            field.data_type()
        ))),
    }
}

fn names(schema: &Schema) -> Vec<String> {
    schema.fields().iter().map(|field| field.name().clone()).collect()
}

/// Returns the position of each column in the file's schema.
fn column_indices(columns: &[String], schema: &Schema, path: &Path) -> Result<Vec<usize>> {
    let index_of = |column: &String| {
        schema.index_of(column).map_err(|_| {
            Error::Import(format!("{} has no column {column}, which the first file has", path.display()))
        })
    };
    columns.iter().map(index_of).collect()
}

type Texts = std::result::Result<LargeBinaryArray, ArrowError>;

/// Converts a column's values to the bytes that are written to a line.
fn texts(array: &ArrayRef, encoding: ColumnEncoding) -> Texts {
    let ty = array.data_type();
    if encoding == ColumnEncoding::Bits && (ty.is_integer() || *ty == DataType::Boolean) {
        let numbers = cast(array, &DataType::UInt64)?;
        let numbers = numbers.as_primitive::<UInt64Type>().iter();
        return Ok(numbers.map(|number| number.map(u64::to_be_bytes)).collect());
    }
    if matches!(ty, DataType::Boolean) {
        return texts(&cast(array, &DataType::UInt8)?, encoding);
    }
    let is_binary = matches!(
        ty,
        DataType::Binary | DataType::LargeBinary | DataType::BinaryView | DataType::FixedSizeBinary(_)
    );
    if is_binary {
        return Ok(cast(array, &DataType::LargeBinary)?.as_binary::<i64>().clone());
    }
    let format_options = FormatOptions::new()
        .with_timestamp_format(Some("%Y-%m-%d %H:%M:%S%.f"))
        .with_timestamp_tz_format(Some("%Y-%m-%d %H:%M:%S%.f%:z"))
        .with_datetime_format(Some("%Y-%m-%d %H:%M:%S%.f"))
        .with_time_format(Some("%H:%M:%S%.f"));
    let options = CastOptions { safe: false, format_options };
    let texts = cast_with_options(array, &DataType::LargeUtf8, &options)?;
    Ok(LargeBinaryArray::from(texts.as_string::<i64>().clone()))
}

fn append_line(arrays: &[LargeBinaryArray], encodings: &[ColumnEncoding], row: usize, line: &mut Vec<u8>) {
    for (index, (array, encoding)) in arrays.iter().zip(encodings).enumerate() {
        if index > 0 {
            line.push(b'\t');
        }
        if array.is_null(row) {
            line.extend_from_slice(b"\\N")
        } else {
            encode_value(array.value(row), *encoding, line)
        }
    }
    line.push(b'\n');
}

/// Suggests a CREATE TABLE statement that fits the file's schema.
fn definition(name: &TableName, schema: &Schema) -> String {
    let columns = schema.fields().iter().map(|field| {
        let not_null = if field.is_nullable() { "" } else { " NOT NULL" };
        format!("  {} {}{not_null}", quoted(field.name()), mysql_type(field.data_type()))
    });
    format!("CREATE TABLE {} (\n{}\n);", name.quoted(), columns.collect::<Vec<_>>().join(",\n"))
}

fn mysql_type(ty: &DataType) -> String {
    let name = match ty {
        DataType::Boolean => "BOOLEAN",
        DataType::Int8 => "TINYINT",
        DataType::Int16 => "SMALLINT",
        DataType::Int32 => "INT",
        DataType::Int64 => "BIGINT",
        DataType::UInt8 => "TINYINT UNSIGNED",
        DataType::UInt16 => "SMALLINT UNSIGNED",
        DataType::UInt32 => "INT UNSIGNED",
        DataType::UInt64 => "BIGINT UNSIGNED",
        DataType::Float16 | DataType::Float32 => "FLOAT",
        DataType::Float64 => "DOUBLE",
        DataType::Date32 | DataType::Date64 => "DATE",
        DataType::Time32(_) | DataType::Time64(_) => "TIME(6)",
        DataType::Timestamp(_, None) => "DATETIME(6)",
        DataType::Timestamp(_, Some(_)) => "TIMESTAMP(6)",
        DataType::Binary | DataType::LargeBinary | DataType::BinaryView => "LONGBLOB",
        DataType::FixedSizeBinary(bytes) => return format!("BINARY({bytes})"),
        DataType::Decimal32(digits, scale)
        | DataType::Decimal64(digits, scale)
        | DataType::Decimal128(digits, scale)
        | DataType::Decimal256(digits, scale) => return format!("DECIMAL({digits}, {scale})"),
        DataType::Dictionary(_, value) => return mysql_type(value),
        _ => "LONGTEXT",
    };
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{
        BinaryArray, BooleanArray, Date32Array, Decimal128Array, DictionaryArray, Float64Array, Int64Array,
        StringArray, TimestampMicrosecondArray,
    };
    use arrow::datatypes::Int8Type;

    use super::*;

    fn encoded(array: impl Array + 'static, encoding: ColumnEncoding) -> String {
        let array: ArrayRef = Arc::new(array);
        let arrays = [texts(&array, encoding).expect("texts")];
        let mut lines = Vec::new();
        (0..array.len()).for_each(|row| append_line(&arrays, &[encoding], row, &mut lines));
        String::from_utf8(lines).expect("text")
    }

    #[test]
    fn values_are_encoded_for_load_data() {
        assert_eq!(
            encoded(BooleanArray::from(vec![Some(true), None, Some(false)]), ColumnEncoding::Text),
            "1\n\\N\n0\n"
        );
        assert_eq!(
            encoded(StringArray::from(vec!["a\tb", "c\\\n", ""]), ColumnEncoding::Text),
            "a\\tb\nc\\\\\\n\n\n"
        );
        assert_eq!(encoded(BinaryArray::from(vec![&[0u8, 255][..]]), ColumnEncoding::Bytes), "00FF\n");
        assert_eq!(encoded(Int64Array::from(vec![5]), ColumnEncoding::Bits), "05\n");
        assert_eq!(encoded(Float64Array::from(vec![1.5, 1e300]), ColumnEncoding::Text), "1.5\n1e300\n");
        assert_eq!(encoded(Date32Array::from(vec![-1]), ColumnEncoding::Text), "1969-12-31\n");
        let timestamps = TimestampMicrosecondArray::from(vec![1_000_000, 1_500_000]);
        let texts = "1970-01-01 00:00:01\n1970-01-01 00:00:01.500\n";
        assert_eq!(encoded(timestamps.clone(), ColumnEncoding::Text), texts);
        let texts = "1970-01-01 00:00:01+00:00\n1970-01-01 00:00:01.500+00:00\n";
        assert_eq!(encoded(timestamps.with_timezone("UTC"), ColumnEncoding::Text), texts);
        let amounts = Decimal128Array::from(vec![-105]).with_precision_and_scale(5, 2).expect("decimals");
        assert_eq!(encoded(amounts, ColumnEncoding::Text), "-1.05\n");
        let words: DictionaryArray<Int8Type> = vec!["x", "y", "x"].into_iter().collect();
        assert_eq!(encoded(words, ColumnEncoding::Text), "x\ny\nx\n");
    }
}
