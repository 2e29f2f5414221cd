//! Response packets: OK, ERR, EOF and column definitions.

use mysql_common::constants::{CapabilityFlags, ColumnFlags, ColumnType, StatusFlags};
use rutile_engine::session::{OkInfo, StateChange};
use rutile_error::Error;
use rutile_expr::result_metadata::{
    MEDIUM_TEXT_BYTES_MAX, Metadata, Origin, TEXT_BYTES_MAX, display_bytes, display_chars,
};
use rutile_planner::plan::OutputColumn;
use rutile_planner::plan::Schema;
use rutile_planner::plan::schema::KeyFlags;
use rutile_types::{Charset, Collation, MysqlType};

use super::codec::{put_lenenc_bytes, put_lenenc_int};
use super::packet::PacketIo;
use super::resultset::put_text;

/// The collation ID of non-text columns.
const BINARY_COLLATION_ID: u16 = 63;
/// The length at which error messages are truncated.
const MESSAGE_BYTES_MAX: usize = 511;
/// The length of a computed JSON document.
const JSON_BYTES: u32 = 4_294_967_292;

/// Appends an OK packet. `header` is 0x00, or 0xfe if the packet replaces an EOF.
pub fn write_ok(io: &mut PacketIo, capabilities: CapabilityFlags, header: u8, ok: &OkInfo) {
    let out = io.begin_packet();
    out.push(header);
    put_lenenc_int(out, ok.affected_rows);
    put_lenenc_int(out, ok.insert_id);
    let tracked =
        capabilities.contains(CapabilityFlags::CLIENT_SESSION_TRACK) && !ok.state_changes.is_empty();
    let mut status = ok.status;
    status.set(StatusFlags::SERVER_SESSION_STATE_CHANGED, tracked);
    out.extend_from_slice(&status.bits().to_le_bytes());
    out.extend_from_slice(&ok.warnings.to_le_bytes());
    // Like MySQL, length-encode the info string even without session tracking.
    if tracked || !ok.info.is_empty() {
        put_lenenc_bytes(out, ok.info.as_bytes());
    }
    if tracked {
        let mut changes = Vec::new();
        ok.state_changes.iter().for_each(|change| put_state_change(&mut changes, change));
        put_lenenc_bytes(out, &changes);
    }
    io.end_packet();
}

fn put_state_change(out: &mut Vec<u8>, change: &StateChange) {
    let mut data = Vec::new();
    let kind = match change {
        StateChange::Variable { name, value } => {
            put_lenenc_bytes(&mut data, name.as_bytes());
            put_lenenc_bytes(&mut data, value.as_bytes());
            0
        }
        StateChange::Schema(name) => {
            put_lenenc_bytes(&mut data, name.as_bytes());
            1
        }
        StateChange::Session => {
            data.push(b'1');
            2
        }
        StateChange::Characteristics(text) => {
            put_lenenc_bytes(&mut data, text.as_bytes());
            4
        }
        StateChange::Transaction(letters) => {
            put_lenenc_bytes(&mut data, letters.as_bytes());
            5
        }
    };
    out.push(kind);
    put_lenenc_bytes(out, &data);
}

/// Ends a list of column definitions or rows with an EOF packet, or with an OK packet under
/// `CLIENT_DEPRECATE_EOF`.
pub fn write_end(io: &mut PacketIo, capabilities: CapabilityFlags, ok: &OkInfo) {
    if capabilities.contains(CapabilityFlags::CLIENT_DEPRECATE_EOF) {
        write_ok(io, capabilities, 0xfe, ok);
        return;
    }
    write_eof(io, ok.status, ok.warnings);
}

/// Appends an EOF packet.
pub fn write_eof(io: &mut PacketIo, status: StatusFlags, warnings: u16) {
    let out = io.begin_packet();
    out.push(0xfe);
    out.extend_from_slice(&warnings.to_le_bytes());
    out.extend_from_slice(&status.bits().to_le_bytes());
    io.end_packet();
}

/// Appends an ERR packet whose message is in `charset`.
pub fn write_error(io: &mut PacketIo, error: &Error, charset: Charset) {
    let out = io.begin_packet();
    out.push(0xff);
    out.extend_from_slice(&error.code().to_le_bytes());
    out.push(b'#');
    out.extend_from_slice(error.sql_state().as_bytes());
    put_message(out, &error.to_string(), charset);
    io.end_packet();
}

/// Appends an error message as MySQL does: truncated, and with an escape such as `\65E5` for each character
/// that `charset` lacks.
fn put_message(out: &mut Vec<u8>, message: &str, charset: Charset) {
    // Clients read the message as a C string, which a wide character set would end early.
    let charset = if charset.char_bytes_min() > 1 { Charset::Utf8mb4 } else { charset };
    let end = out.len() + MESSAGE_BYTES_MAX;
    for c in message.chars() {
        let start = out.len();
        match u16::try_from(u32::from(c)) {
            Ok(code) if !charset.can_encode(c) => out.extend_from_slice(format!("\\{code:04X}").as_bytes()),
            _ => charset.encode_char(c, out),
        }
        if out.len() > end {
            return out.truncate(start);
        }
    }
}

/// Appends the number of columns of a result set, and their definitions. See [`write_column`] for `charset`.
pub fn write_columns(io: &mut PacketIo, schema: &Schema, charset: Option<(Charset, u16)>) {
    put_lenenc_int(io.begin_packet(), schema.len() as u64);
    io.end_packet();
    let collation_id = charset.map(|(_, id)| id);
    let encode = |column| {
        let mut definition = Vec::with_capacity(64);
        put_column(&mut definition, column, charset);
        definition
    };
    let (encoded_for, definitions) =
        schema.definitions.0.get_or_init(|| (collation_id, schema.columns.iter().map(encode).collect()));
    if *encoded_for == collation_id {
        definitions.iter().for_each(|definition| io.write(definition));
    } else {
        schema.columns.iter().for_each(|column| write_column(io, column, charset));
    }
}

/// Appends one column definition; `charset` is `character_set_results` with its collation's id.
pub fn write_column(io: &mut PacketIo, column: &OutputColumn, charset: Option<(Charset, u16)>) {
    let out = io.begin_packet();
    put_column(out, column, charset);
    io.end_packet();
}

/// Appends the definition with the default value that COM_FIELD_LIST adds: always NULL.
pub fn write_field_list_column(io: &mut PacketIo, column: &OutputColumn, charset: Option<(Charset, u16)>) {
    let out = io.begin_packet();
    put_column(out, column, charset);
    out.push(0xfb);
    io.end_packet();
}

fn put_column(out: &mut Vec<u8>, column: &OutputColumn, charset: Option<(Charset, u16)>) {
    put_lenenc_bytes(out, b"def");
    let names = charset.map_or(Charset::Utf8mb4, |(charset, _)| charset);
    for name in [&column.db, &column.table, &column.org_table, &column.name, &column.org_name] {
        put_text(out, name, names);
    }
    out.push(0x0c);
    let metadata = column.describe().reported();
    let (collation_id, length) = collation_and_length(&metadata, charset);
    out.extend_from_slice(&collation_id.to_le_bytes());
    out.extend_from_slice(&length.to_le_bytes());
    out.push(reported_type(&metadata) as u8);
    out.extend_from_slice(&column_flags(&metadata, column.key).bits().to_le_bytes());
    out.push(column_decimals(&metadata));
    out.extend_from_slice(&[0, 0]);
}

fn collation_and_length(metadata: &Metadata, charset: Option<(Charset, u16)>) -> (u16, u32) {
    let ty = &metadata.ty;
    if ty.tp == MysqlType::Json && metadata.origin == Origin::Expression {
        return (charset.map_or(Collation::Utf8mb4Bin.id(), |(_, id)| id), JSON_BYTES);
    }
    if !ty.has_charset() || ty.is_binary_string() {
        return (BINARY_COLLATION_ID, display_chars(ty));
    }
    let Some((charset, id)) = charset else { return (ty.collation.id(), display_bytes(ty)) };
    // MySQL counts the bytes of a long string as characters. The length of a table's TEXT column is in bytes.
    let is_long = metadata.origin != Origin::Table && (ty.is_blob() || display_bytes(ty) > TEXT_BYTES_MAX);
    let chars = if is_long { display_bytes(ty) } else { display_chars(ty) };
    (id, chars.saturating_mul(charset.char_bytes_max()))
}

fn column_decimals(metadata: &Metadata) -> u8 {
    const NOT_FIXED: u8 = 31;
    let ty = &metadata.ty;
    let is_text = ty.has_charset() && !ty.unsigned && !ty.is_geometry() || ty.tp == MysqlType::Json;
    if is_text && metadata.origin == Origin::Expression { NOT_FIXED } else { ty.decimals }
}

fn column_flags(metadata: &Metadata, key: KeyFlags) -> ColumnFlags {
    use ColumnFlags as F;
    let ty = &metadata.ty;
    let is_stored = metadata.origin != Origin::Expression;
    let mut flags = F::empty();
    flags.set(F::NOT_NULL_FLAG, ty.not_null);
    flags.set(F::PRI_KEY_FLAG, key.primary);
    flags.set(F::UNIQUE_KEY_FLAG, key.unique);
    flags.set(F::MULTIPLE_KEY_FLAG, key.multiple);
    flags.set(F::PART_KEY_FLAG, key.primary || key.unique || key.multiple);
    flags.set(F::AUTO_INCREMENT_FLAG, key.auto_increment);
    flags.set(F::NO_DEFAULT_VALUE_FLAG, key.no_default);
    flags.set(F::ON_UPDATE_NOW_FLAG, key.on_update_now);
    let is_blob = ty.is_blob() || ty.tp == MysqlType::Json;
    flags.set(F::BLOB_FLAG, ((is_blob || ty.is_geometry()) && is_stored) || ty.tp == MysqlType::Vector);
    flags.set(F::UNSIGNED_FLAG, ty.unsigned);
    flags.set(F::ZEROFILL_FLAG, is_stored && (ty.zerofill || ty.tp == MysqlType::Year));
    flags.set(F::ENUM_FLAG, is_stored && ty.tp == MysqlType::Enum);
    flags.set(F::SET_FLAG, is_stored && ty.tp == MysqlType::Set);
    flags.set(F::TIMESTAMP_FLAG, ty.tp == MysqlType::Timestamp && key.on_update_now);
    let computed_number =
        !is_stored && (ty.is_numeric() || ty.tp == MysqlType::Null) && ty.tp != MysqlType::Bit;
    let binary_text = ty.has_charset() && ty.collation.is_bin();
    let binary = computed_number || binary_text || ty.is_temporal() || ty.tp == MysqlType::Json;
    flags.set(F::BINARY_FLAG, binary);
    flags
}

/// Returns a column's protocol type. Long computed strings are reported as BLOB types, although they are
/// encoded the same way.
fn reported_type(metadata: &Metadata) -> ColumnType {
    let ty = &metadata.ty;
    match (metadata.origin, ty.tp) {
        (Origin::Expression, MysqlType::LongBlob) => ColumnType::MYSQL_TYPE_LONG_BLOB,
        (Origin::Expression, MysqlType::Varchar) => match display_bytes(ty) {
            ..=TEXT_BYTES_MAX => ColumnType::MYSQL_TYPE_VAR_STRING,
            bytes if bytes <= MEDIUM_TEXT_BYTES_MAX => ColumnType::MYSQL_TYPE_MEDIUM_BLOB,
            _ => ColumnType::MYSQL_TYPE_LONG_BLOB,
        },
        (_, tp) => protocol_type(tp),
    }
}

/// Returns the protocol code of a type.
pub fn protocol_type(tp: MysqlType) -> ColumnType {
    use ColumnType as C;
    match tp {
        MysqlType::Null => C::MYSQL_TYPE_NULL,
        MysqlType::Tiny => C::MYSQL_TYPE_TINY,
        MysqlType::Short => C::MYSQL_TYPE_SHORT,
        MysqlType::Int24 => C::MYSQL_TYPE_INT24,
        MysqlType::Long => C::MYSQL_TYPE_LONG,
        MysqlType::LongLong => C::MYSQL_TYPE_LONGLONG,
        MysqlType::Float => C::MYSQL_TYPE_FLOAT,
        MysqlType::Double => C::MYSQL_TYPE_DOUBLE,
        MysqlType::Decimal => C::MYSQL_TYPE_NEWDECIMAL,
        MysqlType::Year => C::MYSQL_TYPE_YEAR,
        MysqlType::Bit => C::MYSQL_TYPE_BIT,
        MysqlType::Date => C::MYSQL_TYPE_DATE,
        MysqlType::DateTime => C::MYSQL_TYPE_DATETIME,
        MysqlType::Timestamp => C::MYSQL_TYPE_TIMESTAMP,
        MysqlType::Time => C::MYSQL_TYPE_TIME,
        MysqlType::Varchar => C::MYSQL_TYPE_VAR_STRING,
        MysqlType::Char | MysqlType::Enum | MysqlType::Set => C::MYSQL_TYPE_STRING,
        MysqlType::TinyBlob | MysqlType::Blob | MysqlType::MediumBlob | MysqlType::LongBlob => {
            C::MYSQL_TYPE_BLOB
        }
        MysqlType::Json => C::MYSQL_TYPE_JSON,
        MysqlType::Geometry => C::MYSQL_TYPE_GEOMETRY,
        MysqlType::Vector => C::MYSQL_TYPE_VECTOR,
    }
}
