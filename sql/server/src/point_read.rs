//! The point get fast path for COM_STMT_EXECUTE and for cached text statements. See
//! `session::point_read`.

use mysql_common::constants::CapabilityFlags;

use super::codec::PayloadReader;
use super::params::{Signature, decode_execute};
use super::response::{write_columns, write_end, write_eof};
use super::resultset::{RowFormat, write_point_row};
use crate::connection_state::Conn;
use rutile_engine::plan_cache::CachedStatement;
use rutile_engine::session::point_read::PointReadResult;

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
            (self.statements.get_mut(&id), self.session.prepared().get(id, "mysqld_stmt_execute"))
        else {
            return false;
        };
        let has_long_data = state.long_data_error.is_some() || state.long_data.iter().any(Option::is_some);
        if has_long_data || state.cursor.is_some() {
            return false;
        }
        let with_attributes = self.capabilities.contains(CapabilityFlags::CLIENT_QUERY_ATTRIBUTES);
        let types = &mut state.types;
        let long_data = &mut state.long_data;
        let signature = Signature { count: prepared.params, derived: &prepared.derived_params };
        let decoded = decode_execute(&body[4..], signature, types, long_data, charset, with_attributes);
        let Ok(execute) = decoded else { return false };
        if execute.cursor || !execute.dates.is_empty() {
            return false;
        }
        let text = prepared.text.clone();
        let result = self.session.try_point_read(&cached, Some(id), &text, &execute.params);
        result.is_some_and(|result| self.write_point_result(&result, RowFormat::Binary))
    }

    /// Executes a point get that was sent as text. Returns `false`, without side effects, for any
    /// other statement.
    pub(super) fn try_text_point_read(&mut self, cached: &CachedStatement, text: &[u8]) -> bool {
        let result = self.session.try_point_read(cached, None, text, &[]);
        result.is_some_and(|result| self.write_point_result(&result, RowFormat::Text))
    }

    fn write_point_result(&mut self, result: &PointReadResult, format: RowFormat) -> bool {
        let charset = self.session.settings().results;
        write_columns(&mut self.io, &result.read.schema, charset);
        if !self.capabilities.contains(CapabilityFlags::CLIENT_DEPRECATE_EOF) {
            write_eof(&mut self.io, result.ok.status, 0);
        }
        if let Some(row) = &result.row {
            let charset = charset.map(|(charset, _)| charset);
            write_point_row(&result.read, row, format, charset, self.io.begin_packet());
            self.io.end_packet();
        }
        write_end(&mut self.io, self.capabilities, &result.ok);
        true
    }
}
