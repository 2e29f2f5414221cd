//! Decodes the parameters of COM_STMT_EXECUTE: the NULL bitmap, the types (reused from the previous execution
//! if omitted), the values and long data. Query attributes use the same format, with names.

use bytes::Bytes;
use mysql_common::constants::ColumnType;
use rutile_error::{Error, Result};
use rutile_planner::plan::DerivedParam;
use rutile_types::field_type::Family;
use rutile_types::{Charset, Datum, Decimal, Duration, Time};

use super::codec::PayloadReader;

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

impl BoundTypes {
    /// Returns the serialized form, for a checkpoint.
    pub fn save(&self) -> Vec<u8> {
        let BoundTypes { types, names } = self;
        let types: Vec<(u8, bool)> =
            types.iter().map(|ParamType { tp, unsigned }| (*tp as u8, *unsigned)).collect();
        serde_json::to_vec(&(types, names)).expect("the types have no maps")
    }

    /// Decodes what [`BoundTypes::save`] has returned. Nothing stands for no types.
    pub fn restore(saved: &[u8]) -> Option<BoundTypes> {
        if saved.is_empty() {
            return Some(BoundTypes::default());
        }
        let (types, names): (Vec<(u8, bool)>, _) = serde_json::from_slice(saved).ok()?;
        let restore = |(tp, unsigned)| Some(ParamType { tp: ColumnType::try_from(tp).ok()?, unsigned });
        Some(BoundTypes { types: types.into_iter().map(restore).collect::<Option<_>>()?, names })
    }

    fn is_date(&self, index: usize) -> bool {
        self.types.get(index).is_some_and(|ty| ty.tp == ColumnType::MYSQL_TYPE_DATE)
    }
}

/// The parameters that a statement takes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Signature<'a> {
    /// The number of `?` placeholders.
    pub count: usize,
    /// The types derived at prepare time, if any.
    pub derived: &'a [Option<DerivedParam>],
}

/// Query attributes: named values that the client attaches to a statement.
pub type Attributes = Vec<(String, Datum)>;

/// Size up to which the names of attributes are kept for the next execution. Longer names must be sent again.
const KEPT_NAME_BYTES_MAX: usize = 1024;

/// COM_STMT_EXECUTE's flag for "the number of parameters follows".
const PARAMETER_COUNT_AVAILABLE: u8 = 8;

/// The contents of COM_STMT_EXECUTE after the statement ID.
#[derive(Debug, PartialEq)]
pub struct Execute {
    /// Whether the client requests a cursor.
    pub cursor: bool,
    /// One value per parameter.
    pub params: Vec<Datum>,
    /// The positions of the parameters that are DATEs. Their values look like those of DATETIMEs.
    pub dates: Vec<usize>,
    /// The query attributes that follow the parameters.
    pub attributes: Attributes,
}

/// Decodes the payload after the statement ID. `bound` holds the previous types and is updated if new types
/// are sent. A parameter with long data has no value in the payload. Strings are in `charset`.
/// `with_attributes` means that query attributes may follow the parameters.
///
/// # Errors
///
/// Returns `MalformedPacket` for a truncated or invalid payload, `WrongArguments` for a missing or unknown
/// type, or `ValueOutOfRange` for an invalid date or time.
pub fn decode_execute(
    payload: &[u8],
    signature: Signature<'_>,
    bound: &mut BoundTypes,
    long_data: &mut [Option<Vec<u8>>],
    charset: Charset,
    with_attributes: bool,
) -> Result<Execute> {
    let mut reader = PayloadReader::new(payload);
    let flags = reader.u8()?;
    let _iterations = reader.u32()?;
    let cursor = flags & 1 != 0;
    let count = signature.count;
    let total = if with_attributes && (count > 0 || flags & PARAMETER_COUNT_AVAILABLE != 0) {
        usize::try_from(reader.lenenc_int()?).map_err(|_| Error::MalformedPacket)?
    } else {
        count
    };
    if total < count {
        return Err(wrong_arguments());
    }
    let values = read_values(&mut reader, total, signature, bound, long_data, charset, with_attributes);
    let execute = values.map(|mut params| {
        let attributes = bound.names.iter().skip(count).cloned().zip(params.drain(count..)).collect();
        let is_date = |index: &usize| matches!(params[*index], Datum::Time(_)) && bound.is_date(*index);
        let dates = (0..count).filter(is_date).collect();
        Execute { cursor, params, dates, attributes }
    });
    if bound.types.len().saturating_sub(count) + bound.names.iter().map(String::len).sum::<usize>()
        > KEPT_NAME_BYTES_MAX
    {
        *bound = BoundTypes { types: bound.types.iter().take(count).copied().collect(), names: Vec::new() };
    }
    execute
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
    let values = read_values(&mut reader, count, Signature::default(), &mut bound, &mut [], charset, true)?;
    let text_offset = payload.len() - reader.rest().len();
    *payload = payload.slice(text_offset..);
    Ok(bound.names.into_iter().zip(values).collect())
}

fn wrong_arguments() -> Error {
    Error::WrongArguments { to: "mysqld_stmt_execute".to_owned() }
}

fn out_of_range(kind: &'static str) -> Error {
    Error::ValueOutOfRange { kind, expression: "set_parameter_value".to_owned() }
}

/// Reads `count` values: the parameters of `signature`, then the attributes.
fn read_values(
    reader: &mut PayloadReader<'_>,
    count: usize,
    signature: Signature<'_>,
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
            let tp = ColumnType::try_from(tp).map_err(|_| wrong_arguments())?;
            bound.types.push(ParamType { tp, unsigned: flag & 0x80 != 0 });
            if named {
                let name = reader.lenenc_bytes()?;
                bound.names.push(charset.decode(name).unwrap_or_default().into_owned());
            }
        }
    }
    // A NULL parameter needs no type. Connector/J sends no types as long as all values have been NULL.
    if count > bound.types.len().max(signature.count) {
        return Err(wrong_arguments());
    }
    let value = |index: usize| {
        let param_type = bound.types.get(index).copied().ok_or_else(wrong_arguments);
        match long_data.get_mut(index).and_then(Option::take) {
            Some(bytes) => Ok(text_or_bytes(param_type?, &bytes, charset)),
            None if nulls[index / 8] & (1 << (index % 8)) != 0 => Ok(Datum::Null),
            // An attribute has no type but that of its value.
            None if index >= signature.count && bound.is_date(index) => {
                Ok(Datum::String(read_datetime(reader, "DATE")?.0.format_date()))
            }
            None => read_value(
                reader,
                param_type?,
                signature.derived.get(index).and_then(Option::as_ref),
                charset,
            ),
        }
    };
    (0..count).map(value).collect()
}

fn text_or_bytes(param_type: ParamType, bytes: &[u8], charset: Charset) -> Datum {
    use ColumnType as C;
    let blob = matches!(
        param_type.tp,
        C::MYSQL_TYPE_TINY_BLOB
            | C::MYSQL_TYPE_MEDIUM_BLOB
            | C::MYSQL_TYPE_LONG_BLOB
            | C::MYSQL_TYPE_BLOB
            | C::MYSQL_TYPE_VECTOR
            | C::MYSQL_TYPE_GEOMETRY
    );
    match if blob { None } else { charset.decode(bytes) } {
        Some(text) => Datum::String(text.into_owned()),
        None => Datum::Bytes(bytes.to_vec()),
    }
}

fn read_value(
    reader: &mut PayloadReader<'_>,
    param_type: ParamType,
    derived: Option<&DerivedParam>,
    charset: Charset,
) -> Result<Datum> {
    use ColumnType as C;
    let assigned_to = derived.filter(|derived| derived.is_assigned).map(|derived| derived.ty.family());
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
        C::MYSQL_TYPE_FLOAT => Datum::Double(f64::from(f32::from_le_bytes(reader.array()?))),
        C::MYSQL_TYPE_DOUBLE => Datum::Double(f64::from_le_bytes(reader.array()?)),
        C::MYSQL_TYPE_DATE => Datum::Time(read_datetime(reader, "DATE")?.0.to_date()),
        // The value of a parameter has six fractional digits, but a whole second is stored in a string
        // without them.
        C::MYSQL_TYPE_DATETIME | C::MYSQL_TYPE_TIMESTAMP => match read_datetime(reader, "DATETIME")? {
            (time, Some(offset_minutes)) => Datum::String(format_with_offset(time, offset_minutes)),
            (time, None) if assigned_to == Some(Family::String) && time.micros() == 0 => {
                Datum::String(time.format_datetime(0))
            }
            (time, None) => Datum::Time(time),
        },
        C::MYSQL_TYPE_TIME => match read_time(reader)? {
            time if assigned_to == Some(Family::String) && time.micros() == 0 => {
                Datum::String(time.format(0))
            }
            time => Datum::Duration(time),
        },
        C::MYSQL_TYPE_DECIMAL | C::MYSQL_TYPE_NEWDECIMAL => {
            let text = String::from_utf8_lossy(reader.lenenc_bytes()?);
            match assigned_to {
                // A plan is built for one precision and scale, but takes any text, and these columns store
                // the same value from both.
                Some(Family::Decimal | Family::Double) => Datum::String(text.into_owned()),
                _ => {
                    let prefix = Decimal::parse_prefix(text.trim_start());
                    Datum::Decimal(prefix.map_or(Decimal::from_i128(0, 0), |(value, _)| value))
                }
            }
        }
        C::MYSQL_TYPE_VARCHAR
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
        | C::MYSQL_TYPE_VECTOR
        | C::MYSQL_TYPE_JSON => text_or_bytes(param_type, reader.lenenc_bytes()?, charset),
        _ => return Err(wrong_arguments()),
    })
}

/// Formats a DATETIME with a time zone offset, which conversions to a temporal type apply.
fn format_with_offset(time: Time, offset_minutes: i16) -> String {
    let sign = if offset_minutes < 0 { '-' } else { '+' };
    let minutes = offset_minutes.unsigned_abs();
    let text = time.format_datetime(if time.micros() == 0 { 0 } else { 6 });
    format!("{text}{sign}{:02}:{:02}", minutes / 60, minutes % 60)
}

/// Reads a DATE or DATETIME, as named by `kind`, and its time zone offset in minutes if it has one.
fn read_datetime(reader: &mut PayloadReader<'_>, kind: &'static str) -> Result<(Time, Option<i16>)> {
    let length = reader.u8()?;
    if !matches!(length, 0 | 4 | 7 | 11 | 13) {
        return Err(Error::MalformedPacket);
    }
    if length == 0 {
        return Ok((Time(0), None));
    }
    let year = reader.u16()?;
    let month = reader.u8()?;
    let day = reader.u8()?;
    let mut hour = 0;
    let mut minute = 0;
    let mut second = 0;
    let mut micros = 0;
    if length >= 7 {
        hour = reader.u8()?;
        minute = reader.u8()?;
        second = reader.u8()?;
    }
    if length >= 11 {
        micros = reader.u32()?;
    }
    let offset_minutes = if length == 13 { Some(reader.u16()? as i16) } else { None };
    let in_range = year <= 9999 && month <= 12 && day <= 31 && hour < 24 && minute < 60 && second < 60;
    if !in_range || micros > 999_999 {
        return Err(out_of_range(kind));
    }
    let time = Time::datetime(
        year.into(),
        month.into(),
        day.into(),
        hour.into(),
        minute.into(),
        second.into(),
        micros,
    );
    Ok((time, offset_minutes))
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
    let hour = reader.u8()?;
    let minute = reader.u8()?;
    let second = reader.u8()?;
    let micros = if length == 12 { reader.u32()? } else { 0 };
    let hours = u64::from(days) * 24 + u64::from(hour);
    Duration::from_parts(negative, hours, u32::from(minute), u32::from(second), micros)
        .ok_or_else(|| out_of_range("TIME"))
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
    use rutile_types::FieldType;

    fn params(count: usize) -> Signature<'static> {
        Signature { count, derived: &[] }
    }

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
        let unbound =
            decode_execute(&payload(false), params(3), &mut types, &mut [], Charset::Utf8mb4, false);
        assert_eq!(unbound, Err(Error::WrongArguments { to: "mysqld_stmt_execute".to_owned() }));
        let expected = vec![Datum::Int(7), Datum::Null, Datum::String("ab".to_owned())];
        for bound in [true, false, false] {
            let execute =
                decode_execute(&payload(bound), params(3), &mut types, &mut [], Charset::Utf8mb4, false)
                    .unwrap();
            assert_eq!(
                execute,
                Execute { cursor: false, params: expected.clone(), dates: vec![], attributes: vec![] }
            );
        }
    }

    #[test]
    fn long_attribute_names_are_not_kept() {
        // One NULL attribute with a name of 2,048 bytes.
        let mut payload = vec![PARAMETER_COUNT_AVAILABLE, 1, 0, 0, 0, 1, 1, 1, 6, 0, 0xfc, 0, 8];
        payload.extend([b'a'; 2048]);
        let mut bound = BoundTypes::default();
        let execute = decode_execute(&payload, params(0), &mut bound, &mut [], Charset::Utf8mb4, true);
        assert_eq!(execute.unwrap().attributes, [("a".repeat(2048), Datum::Null)]);
        assert!(bound.names.is_empty());
    }

    #[test]
    fn null_needs_no_type() {
        let payload = [0, 1, 0, 0, 0, 0b11, 0];
        let execute =
            decode_execute(&payload, params(2), &mut BoundTypes::default(), &mut [], Charset::Utf8mb4, false);
        assert_eq!(execute.unwrap().params, [Datum::Null, Datum::Null]);
    }

    #[test]
    fn values_take_the_form_of_their_destination() {
        use ColumnType as C;
        let read = |tp, bytes: &[u8], to: Option<FieldType>| {
            let derived = to.map(|ty| DerivedParam { ty, is_assigned: true });
            let param_type = ParamType { tp, unsigned: false };
            read_value(&mut PayloadReader::new(bytes), param_type, derived.as_ref(), Charset::Utf8mb4)
                .unwrap()
        };
        let text = || Some(DerivedParam::default_type());
        let date = [4, 0xe4, 7, 1, 2];
        assert_eq!(
            read(C::MYSQL_TYPE_DATE, &date, text()),
            Datum::Time(Time::datetime(2020, 1, 2, 0, 0, 0, 0))
        );
        assert_eq!(read(C::MYSQL_TYPE_DATETIME, &date, text()), Datum::from("2020-01-02 00:00:00"));
        let with_offset = [13, 0xe4, 7, 1, 2, 3, 4, 5, 0, 0, 0, 0, 0xa6, 0xff];
        assert_eq!(
            read(C::MYSQL_TYPE_DATETIME, &with_offset, None),
            Datum::from("2020-01-02 03:04:05-01:30")
        );
        assert_eq!(
            read(C::MYSQL_TYPE_NEWDECIMAL, b"\x041.50", None),
            Datum::Decimal(Decimal::from_i128(150, 2))
        );
    }

    #[test]
    fn long_data_replaces_parameter_value() {
        let mut payload = vec![1, 1, 0, 0, 0, 0, 1, 252, 0, 1, 0x80];
        payload.push(200);
        let mut long = [Some(vec![1, 0xff]), None];
        let execute = decode_execute(
            &payload,
            params(2),
            &mut BoundTypes::default(),
            &mut long,
            Charset::Utf8mb4,
            false,
        )
        .unwrap();
        assert_eq!(execute.params, [Datum::Bytes(vec![1, 0xff]), Datum::UInt(200)]);
        assert!(execute.cursor);
    }

    #[test]
    fn truncated_payload_is_rejected() {
        let payload = payload(true);
        for length in 0..payload.len() {
            let mut bound = BoundTypes::default();
            let execute =
                decode_execute(&payload[..length], params(3), &mut bound, &mut [], Charset::Utf8mb4, false);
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
        let execute =
            decode_execute(payload, params(1), &mut BoundTypes::default(), &mut [], Charset::Utf8mb4, true);
        let execute = execute.unwrap();
        assert_eq!(execute.params, [Datum::Int(5)]);
        assert_eq!(execute.attributes, [("a".to_owned(), Datum::Int(6))]);
    }

    #[test]
    fn dates_and_times_are_checked() {
        let mut reader = PayloadReader::new(&[4, 0xea, 7, 11, 23]);
        assert_eq!(read_datetime(&mut reader, "DATE").unwrap().0, Time::datetime(2026, 11, 23, 0, 0, 0, 0));
        assert!(read_datetime(&mut PayloadReader::new(&[4, 0xea, 7, 13, 23]), "DATE").is_err());
        assert_eq!(
            read_time(&mut PayloadReader::new(&[8, 1, 1, 0, 0, 0, 1, 1, 1])).unwrap().0,
            -(25 * 3600 + 61) * 1_000_000
        );
        assert!(read_time(&mut PayloadReader::new(&[8, 0, 255, 255, 0, 0, 1, 1, 1])).is_err());
    }
}
