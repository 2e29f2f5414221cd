//! The point get fast path for COM_STMT_EXECUTE and for cached text statements. See
//! `session::point_read`.

use mysql_common::constants::CapabilityFlags;
use rutile_expr::types::{Charset, FieldType};

use super::codec::{PayloadReader, put_lenenc_bytes, put_lenenc_int};
use super::connection::Conn;
use super::params::{Signature, decode_execute};
use super::response::{write_column, write_end, write_eof};
use super::resultset::{NULL_CELL, RowFormat, put_binary_int, put_text};
use rutile_engine::plan_cache::CachedStatement;
use rutile_engine::session::point_read::PointReadResult;
use rutile_executor::operator::scan::point_read::{PointCell, PointRow};

const COM_STMT_EXECUTE: u8 = 23;

impl Conn {
    /// Executes a prepared point get and writes the response to the output buffer. Returns `false`, without
    /// side effects, for any other command.
    pub(super) fn try_point_read(&mut self, payload: &[u8]) -> bool {
        let Some((&COM_STMT_EXECUTE, body)) = payload.split_first() else { return false };
        let Ok(id) = PayloadReader::new(body).u32() else { return false };
        let Some(cached) = self.session.cached_prepared(id).filter(|cached| cached.entry.has_point_read())
        else {
            return false;
        };
        let charset = self.session.settings().client_charset;
        let (Some(state), Ok(prepared)) =
            (self.statements.get_mut(&id), self.session.prepared.get(id, "mysqld_stmt_execute"))
        else {
            return false;
        };
        let has_long_data = state.long_data_error.is_some() || state.long_data.iter().any(Option::is_some);
        if has_long_data || state.cursor.is_some() {
            return false;
        }
        let with_attributes = self.capabilities.contains(CapabilityFlags::CLIENT_QUERY_ATTRIBUTES);
        let (types, long_data) = (&mut state.types, &mut state.long_data);
        let signature = Signature { count: prepared.params, derived: &prepared.derived_params };
        let decoded = decode_execute(&body[4..], signature, types, long_data, charset, with_attributes);
        let Ok(execute) = decoded else { return false };
        if execute.cursor {
            return false;
        }
        let text = prepared.text.clone();
        match self.session.try_point_read(&cached, Some(id), &text, &execute.params) {
            Some(result) => self.write_point_result(&result, RowFormat::Binary),
            None => false,
        }
    }

    /// Executes a point get that was sent as text. Returns `false`, without side effects, for any
    /// other statement.
    pub(super) fn try_text_point_read(&mut self, cached: &CachedStatement, text: &[u8]) -> bool {
        match self.session.try_point_read(cached, None, text, &[]) {
            Some(result) => self.write_point_result(&result, RowFormat::Text),
            None => false,
        }
    }

    fn write_point_result(&mut self, result: &PointReadResult, format: RowFormat) -> bool {
        let charset = self.session.settings().results;
        let columns = &result.read.schema.columns;
        put_lenenc_int(self.io.begin_packet(), columns.len() as u64);
        self.io.end_packet();
        columns.iter().for_each(|column| write_column(&mut self.io, column, charset));
        if !self.capabilities.contains(CapabilityFlags::CLIENT_DEPRECATE_EOF) {
            write_eof(&mut self.io, result.ok.status, 0);
        }
        if let Some(row) = &result.row {
            let charset = charset.map(|(charset, _)| charset);
            match format {
                RowFormat::Binary => self.write_point_row(result, row, charset),
                RowFormat::Text => self.write_point_text(result, row, charset),
            }
        }
        write_end(&mut self.io, self.capabilities, &result.ok);
        true
    }

    fn write_point_text(&mut self, result: &PointReadResult, row: &PointRow, charset: Option<Charset>) {
        let out = self.io.begin_packet();
        let mut digits = itoa::Buffer::new();
        let put = |cell: PointCell<'_>, ty: &FieldType| match cell {
            PointCell::Null => out.push(NULL_CELL),
            PointCell::Int(value) => put_lenenc_bytes(out, digits.format(value).as_bytes()),
            PointCell::UInt(value) => put_lenenc_bytes(out, digits.format(value).as_bytes()),
            PointCell::Bytes(bytes) => put_bytes(out, bytes, ty, charset),
        };
        // The row has already been validated, so decoding cannot fail.
        let decoded = result.read.cells(row, put);
        debug_assert!(decoded.is_ok());
        self.io.end_packet();
    }

    fn write_point_row(&mut self, result: &PointReadResult, row: &PointRow, charset: Option<Charset>) {
        let columns = result.read.schema.len();
        let out = self.io.begin_packet();
        out.push(0);
        let bitmap = out.len();
        out.resize(bitmap + (columns + 9) / 8, 0);
        let mut bit = 2;
        let put = |cell: PointCell<'_>, ty: &FieldType| {
            let column = &result.read.schema.columns[bit - 2];
            match cell {
                PointCell::Null => out[bitmap + bit / 8] |= 1 << (bit % 8),
                PointCell::Int(value) => put_binary_int(out, value as u64, column),
                PointCell::UInt(value) => put_binary_int(out, value, column),
                PointCell::Bytes(bytes) => put_bytes(out, bytes, ty, charset),
            }
            bit += 1;
        };
        // The row has already been validated, so decoding cannot fail.
        let decoded = result.read.cells(row, put);
        debug_assert!(decoded.is_ok());
        self.io.end_packet();
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8], ty: &FieldType, charset: Option<Charset>) {
    match std::str::from_utf8(bytes) {
        Ok(text) if !ty.is_binary_string() => {
            put_text(out, text, charset.unwrap_or_else(|| ty.collation.charset()));
        }
        _ => put_lenenc_bytes(out, bytes),
    }
}
