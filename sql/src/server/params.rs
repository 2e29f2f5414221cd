//! Decodes the parameters of COM_STMT_EXECUTE: the NULL bitmap, the types (reused from the previous execution
//! if omitted), the values and long data. Query attributes use the same format, with names.

use bytes::Bytes;
use mysql_common::constants::ColumnType;
use rutile_expr::types::{Charset, Datum, Duration, Time};

use super::codec::PayloadReader;
use rutile_error::{Error, Result};

/// A parameter's type as the client bound it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ParamType {
    tp: ColumnType,
    unsigned: bool,
}

/// The most recently bound parameter types.
#[derive(Debug, Default)]
pub struct BoundTypes {
    types: Vec<ParamType>,
    /// Attribute names. Parameters have empty names.
    names: Vec<String>,
}

/// Query attributes: named values that the client attaches to a statement.
pub type Attributes = Vec<(String, Datum)>;

/// COM_STMT_EXECUTE's flag for "the number of parameters follows".
const PARAMETER_COUNT_AVAILABLE: u8 = 8;

/// The contents of COM_STMT_EXECUTE after the statement ID.
#[derive(Debug, PartialEq)]
pub struct Execute {
    /// Whether the client requests a cursor.
    pub cursor: bool,
    /// One value per parameter.
    pub params: Vec<Datum>,
    /// The query attributes that follow the parameters.
    pub attributes: Attributes,
}

/// Decodes the payload after the statement ID. `bound` holds the previous types and is updated if new ones
/// are sent. A parameter with long data has no value in the payload. Strings are in `charset`.
/// `with_attributes` means that query attributes may follow the parameters.
///
/// # Errors
///
/// Returns `MalformedPacket` for a truncated or invalid payload, or `WrongArguments` for missing types or
/// invalid values.
pub fn decode_execute(
    payload: &[u8],
    count: usize,
    bound: &mut BoundTypes,
    long_data: &mut [Option<Vec<u8>>],
    charset: Charset,
    with_attributes: bool,
) -> Result<Execute> {
    let mut reader = PayloadReader::new(payload);
    let flags = reader.u8()?;
    let _iterations = reader.u32()?;
    let cursor = flags & 1 != 0;
    let total = match with_attributes && (count > 0 || flags & PARAMETER_COUNT_AVAILABLE != 0) {
        true => usize::try_from(reader.lenenc_int()?).map_err(|_| Error::MalformedPacket)?,
        false => count,
    };
    if total < count {
        return Err(Error::WrongArguments { to: "mysqld_stmt_execute".to_owned() });
    }
    let mut params = read_values(&mut reader, total, bound, long_data, charset, with_attributes)?;
    let attributes = bound.names.iter().skip(count).cloned().zip(params.drain(count..)).collect();
    Ok(Execute { cursor, params, attributes })
}

/// Decodes the query attributes at the start of a COM_QUERY payload and advances `payload` past them.
///
/// # Errors
///
/// Returns `MalformedPacket` or `WrongArguments` for invalid attributes.
pub fn decode_attributes(payload: &mut Bytes, charset: Charset) -> Result<Attributes> {
    let mut reader = PayloadReader::new(payload);
    let count = usize::try_from(reader.lenenc_int()?).map_err(|_| Error::MalformedPacket)?;
    let _sets = reader.lenenc_int()?;
    let mut bound = BoundTypes::default();
    let values = read_values(&mut reader, count, &mut bound, &mut [], charset, true)?;
    let text_offset = payload.len() - reader.rest().len();
    *payload = payload.slice(text_offset..);
    Ok(bound.names.into_iter().zip(values).collect())
}

fn read_values(
    reader: &mut PayloadReader<'_>,
    count: usize,
    bound: &mut BoundTypes,
    long_data: &mut [Option<Vec<u8>>],
    charset: Charset,
    named: bool,
) -> Result<Vec<Datum>> {
    if count == 0 {
        return Ok(Vec::new());
    }
    let nulls = reader.bytes(count.div_ceil(8))?;
    if reader.u8()? == 1 {
        *bound = BoundTypes::default();
        for _ in 0..count {
            let [tp, flag] = reader.array()?;
            let tp = ColumnType::try_from(tp).map_err(|_| Error::MalformedPacket)?;
            bound.types.push(ParamType { tp, unsigned: flag & 0x80 != 0 });
            if named {
                let name = reader.lenenc_bytes()?;
                bound.names.push(charset.decode(name).unwrap_or_default().into_owned());
            }
        }
    }
    if bound.types.len() != count {
        return Err(Error::WrongArguments { to: "mysqld_stmt_execute".to_owned() });
    }
    let value =
        |(index, param_type): (usize, &ParamType)| match long_data.get_mut(index).and_then(Option::take) {
            Some(bytes) => Ok(text_or_bytes(*param_type, &bytes, charset)),
            None if nulls[index / 8] & (1 << (index % 8)) != 0 => Ok(Datum::Null),
            None => read_value(reader, *param_type, charset),
        };
    bound.types.iter().enumerate().map(value).collect()
}

fn text_or_bytes(param_type: ParamType, bytes: &[u8], charset: Charset) -> Datum {
    use ColumnType as C;
    let blob = matches!(
        param_type.tp,
        C::MYSQL_TYPE_TINY_BLOB | C::MYSQL_TYPE_MEDIUM_BLOB | C::MYSQL_TYPE_LONG_BLOB | C::MYSQL_TYPE_BLOB
    );
    match charset.decode(bytes) {
        Some(text) if !blob => Datum::String(text.into_owned()),
        _ => Datum::Bytes(bytes.to_vec()),
    }
}

fn read_value(reader: &mut PayloadReader<'_>, param_type: ParamType, charset: Charset) -> Result<Datum> {
    use ColumnType as C;
    let unsigned = param_type.unsigned;
    let int = |signed: i64, bits: u64| if unsigned { Datum::UInt(bits) } else { Datum::Int(signed) };
    Ok(match param_type.tp {
        C::MYSQL_TYPE_NULL => Datum::Null,
        C::MYSQL_TYPE_TINY => {
            let value = reader.u8()?;
            int(i64::from(value as i8), u64::from(value))
        }
        C::MYSQL_TYPE_SHORT | C::MYSQL_TYPE_YEAR => {
            let value = reader.u16()?;
            int(i64::from(value as i16), u64::from(value))
        }
        C::MYSQL_TYPE_LONG | C::MYSQL_TYPE_INT24 => {
            let value = reader.u32()?;
            int(i64::from(value as i32), u64::from(value))
        }
        C::MYSQL_TYPE_LONGLONG => {
            let value = reader.u64()?;
            int(value as i64, value)
        }
        C::MYSQL_TYPE_FLOAT => {
            // Convert through the shortest decimal text, which is the value that the client meant, rather
            // than widening the binary value.
            let value = f32::from_le_bytes(reader.array()?);
            Datum::Double(ryu::Buffer::new().format(value).parse().unwrap_or(f64::from(value)))
        }
        C::MYSQL_TYPE_DOUBLE => Datum::Double(f64::from_le_bytes(reader.array()?)),
        C::MYSQL_TYPE_DATE | C::MYSQL_TYPE_DATETIME | C::MYSQL_TYPE_TIMESTAMP => {
            Datum::Time(read_datetime(reader)?)
        }
        C::MYSQL_TYPE_TIME => Datum::Duration(read_time(reader)?),
        C::MYSQL_TYPE_DECIMAL
        | C::MYSQL_TYPE_NEWDECIMAL
        | C::MYSQL_TYPE_VARCHAR
        | C::MYSQL_TYPE_BIT
        | C::MYSQL_TYPE_ENUM
        | C::MYSQL_TYPE_SET
        | C::MYSQL_TYPE_TINY_BLOB
        | C::MYSQL_TYPE_MEDIUM_BLOB
        | C::MYSQL_TYPE_LONG_BLOB
        | C::MYSQL_TYPE_BLOB
        | C::MYSQL_TYPE_VAR_STRING
        | C::MYSQL_TYPE_STRING
        | C::MYSQL_TYPE_GEOMETRY
        | C::MYSQL_TYPE_JSON => text_or_bytes(param_type, reader.lenenc_bytes()?, charset),
        _ => return Err(Error::MalformedPacket),
    })
}

fn read_datetime(reader: &mut PayloadReader<'_>) -> Result<Time> {
    let length = reader.u8()?;
    if !matches!(length, 0 | 4 | 7 | 11) {
        return Err(Error::MalformedPacket);
    }
    if length == 0 {
        return Ok(Time(0));
    }
    let (year, month, day) = (reader.u16()?, reader.u8()?, reader.u8()?);
    let (mut hour, mut minute, mut second, mut micros) = (0, 0, 0, 0);
    if length >= 7 {
        (hour, minute, second) = (reader.u8()?, reader.u8()?, reader.u8()?);
    }
    if length == 11 {
        micros = reader.u32()?;
    }
    let in_range = year <= 9999 && month <= 12 && day <= 31 && hour < 24 && minute < 60 && second < 60;
    if !in_range || micros > 999_999 {
        return Err(Error::WrongArguments { to: "mysqld_stmt_execute".to_owned() });
    }
    Ok(Time::datetime(
        u32::from(year),
        u32::from(month),
        u32::from(day),
        u32::from(hour),
        u32::from(minute),
        u32::from(second),
        micros,
    ))
}

fn read_time(reader: &mut PayloadReader<'_>) -> Result<Duration> {
    let length = reader.u8()?;
    if !matches!(length, 0 | 8 | 12) {
        return Err(Error::MalformedPacket);
    }
    if length == 0 {
        return Ok(Duration(0));
    }
    let negative = reader.u8()? != 0;
    let days = reader.u32()?;
    let (hour, minute, second) = (reader.u8()?, reader.u8()?, reader.u8()?);
    let micros = if length == 12 { reader.u32()? } else { 0 };
    let hours = u64::from(days) * 24 + u64::from(hour);
    Duration::from_parts(negative, hours, u32::from(minute), u32::from(second), micros)
        .ok_or_else(|| Error::WrongArguments { to: "mysqld_stmt_execute".to_owned() })
}

/// Decodes COM_STMT_SEND_LONG_DATA into the statement ID, the parameter index and a chunk of the value.
///
/// # Errors
///
/// Returns `MalformedPacket` if the payload is truncated.
pub fn decode_long_data(payload: &Bytes) -> Result<(u32, usize, &[u8])> {
    let mut reader = PayloadReader::new(payload);
    let statement = reader.u32()?;
    let parameter = usize::from(reader.u16()?);
    Ok((statement, parameter, reader.rest()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `EXECUTE` with a BIGINT of 7, a NULL and a string `ab`, types bound or not.
    fn payload(bound: bool) -> Vec<u8> {
        let mut payload = vec![0, 1, 0, 0, 0, 0b010, u8::from(bound)];
        if bound {
            payload.extend_from_slice(&[8, 0, 6, 0, 253, 0]);
        }
        payload.extend_from_slice(&[7, 0, 0, 0, 0, 0, 0, 0, 2, b'a', b'b']);
        payload
    }

    #[test]
    fn omitted_types_are_reused() {
        let mut types = BoundTypes::default();
        let unbound = decode_execute(&payload(false), 3, &mut types, &mut [], Charset::Utf8mb4, false);
        assert_eq!(unbound, Err(Error::WrongArguments { to: "mysqld_stmt_execute".to_owned() }));
        let expected = vec![Datum::Int(7), Datum::Null, Datum::String("ab".to_owned())];
        for bound in [true, false, false] {
            let execute =
                decode_execute(&payload(bound), 3, &mut types, &mut [], Charset::Utf8mb4, false).unwrap();
            assert_eq!(execute, Execute { cursor: false, params: expected.clone(), attributes: vec![] });
        }
    }

    #[test]
    fn long_data_replaces_parameter_value() {
        let mut payload = vec![1, 1, 0, 0, 0, 0, 1, 252, 0, 1, 0x80];
        payload.push(200);
        let mut long = [Some(vec![1, 0xff]), None];
        let execute =
            decode_execute(&payload, 2, &mut BoundTypes::default(), &mut long, Charset::Utf8mb4, false)
                .unwrap();
        assert_eq!(execute.params, [Datum::Bytes(vec![1, 0xff]), Datum::UInt(200)]);
        assert!(execute.cursor);
    }

    #[test]
    fn truncated_payload_is_rejected() {
        let payload = payload(true);
        for length in 0..payload.len() {
            let mut bound = BoundTypes::default();
            let execute = decode_execute(&payload[..length], 3, &mut bound, &mut [], Charset::Utf8mb4, false);
            assert!(execute.is_err(), "{length}");
        }
    }

    #[test]
    fn attributes_precede_query_text_and_follow_parameters() {
        let text = b"\x02\x01\x02\x01\xfd\x00\x02n1\x08\x00\x02n2\x02v1SELECT 1";
        let mut payload = Bytes::from_static(text);
        let attributes = decode_attributes(&mut payload, Charset::Utf8mb4).unwrap();
        let expected =
            vec![("n1".to_owned(), Datum::String("v1".to_owned())), ("n2".to_owned(), Datum::Null)];
        assert_eq!((attributes, &payload[..]), (expected, &b"SELECT 1"[..]));
        for length in 0..text.len() - 8 {
            assert!(decode_attributes(&mut Bytes::from_static(&text[..length]), Charset::Utf8mb4).is_err());
        }
        let payload = b"\x08\x01\0\0\0\x02\0\x01\x01\x00\0\x01\x00\x01a\x05\x06";
        let execute = decode_execute(payload, 1, &mut BoundTypes::default(), &mut [], Charset::Utf8mb4, true);
        let execute = execute.unwrap();
        assert_eq!(execute.params, [Datum::Int(5)]);
        assert_eq!(execute.attributes, [("a".to_owned(), Datum::Int(6))]);
    }

    #[test]
    fn dates_and_times_are_checked() {
        let mut reader = PayloadReader::new(&[4, 0xea, 7, 11, 23]);
        assert_eq!(read_datetime(&mut reader).unwrap(), Time::datetime(2026, 11, 23, 0, 0, 0, 0));
        assert!(read_datetime(&mut PayloadReader::new(&[4, 0xea, 7, 13, 23])).is_err());
        assert_eq!(
            read_time(&mut PayloadReader::new(&[8, 1, 1, 0, 0, 0, 1, 1, 1])).unwrap().0,
            -(25 * 3600 + 61) * 1_000_000
        );
        assert!(read_time(&mut PayloadReader::new(&[8, 0, 255, 255, 0, 0, 1, 1, 1])).is_err());
    }
}
