//! FULLTEXT indexes: one entry, or *posting*, for each term of a row.
//!
//! The token is the term's key and its frequency in the row, encoded like the key parts of an ordered index
//! on `(VARBINARY, BIGINT)`. The coprocessor therefore reads postings like any other index entries. There are
//! no positions: phrases are verified on the rows.

use std::sync::Arc;

use rutile_error::Result;
use rutile_expr::fulltext::{Analyzer, FullTextOptions, SearchSyntax, Term};
use rutile_proto::codec;
use rutile_proto::key::KeyRange;
use rutile_types::index_key::{self, FLAG_VALUE};
use rutile_types::scan::ScanIndexPart;
use rutile_types::{Collation, Datum, FieldType};

use super::EntrySink;
use crate::model::{IndexInfo, IndexKind, TableInfo};
use crate::table::index::index_prefix;

/// Length of the encoded frequency, with its flag.
const FREQUENCY_LEN: usize = 1 + size_of::<i64>();

/// Returns the first usable FULLTEXT index on exactly the columns at `offsets`, in any order.
pub fn find_index<'t>(table: &'t TableInfo, offsets: &[usize]) -> Option<&'t Arc<IndexInfo>> {
    table.indexes.iter().find(|index| {
        matches!(index.kind, IndexKind::FullText(_))
            && index.state.is_public()
            && !index.invisible
            && index.columns.iter().all(|part| offsets.contains(&part.offset))
            && offsets.iter().all(|offset| index.columns.iter().any(|part| part.offset == *offset))
    })
}

/// Returns whether the engine that a table declares allows a boolean search without an index.
pub fn searches_without_index(table: &TableInfo) -> bool {
    table.engine() == "MyISAM"
}

/// Returns the syntax of search strings in the engine that a table declares.
pub fn search_syntax(table: &TableInfo) -> SearchSyntax {
    if table.engine() == "MyISAM" { SearchSyntax::MyIsam } else { SearchSyntax::InnoDb }
}

pub(super) fn entries(options: &FullTextOptions, row: &[Datum], sink: &mut EntrySink<'_>) -> Result<()> {
    let table = sink.table;
    let index = sink.index;
    let columns = index.columns.iter().filter_map(|part| row[part.offset].as_str());
    let mut token = Vec::new();
    let collation = table.columns[index.columns[0].offset].ty.collation;
    Analyzer::new(options, collation).for_each_term(columns, |key, frequency| {
        token.clear();
        encode_term(&mut token, key);
        token.push(FLAG_VALUE);
        codec::encode_i64(&mut token, frequency.into());
        sink.push(&token, &[])
    })
}

fn encode_term(out: &mut Vec<u8>, key: &[u8]) {
    out.push(FLAG_VALUE);
    codec::encode_bytes(out, key);
}

pub(super) fn token_len(key_after_prefix: &[u8]) -> Result<usize> {
    Ok(index_key::part_len(key_after_prefix, None, false)? + FREQUENCY_LEN)
}

/// Describes the key parts of a posting to a scan: the term, then the frequency.
pub fn scan_parts() -> Vec<ScanIndexPart> {
    let part = |field_type| ScanIndexPart { column_id: 0, field_type, prefix_len: None, descending: false };
    vec![part(FieldType::varchar(u32::from(u16::MAX), Collation::Binary)), part(FieldType::bigint())]
}

/// Returns the key range of the postings of a term, or of all terms with a prefix.
pub fn term_range(table: &TableInfo, index: &IndexInfo, term: &Term) -> KeyRange {
    let bound = |key: &[u8]| {
        let mut bound = index_prefix(table, index);
        encode_term(&mut bound, key);
        bound
    };
    if !term.is_prefix {
        return KeyRange::prefix(&bound(&term.key));
    }
    match term.key.iter().rposition(|byte| *byte != u8::MAX) {
        Some(last) => {
            let successor = [&term.key[..last], &[term.key[last] + 1]].concat();
            KeyRange::new(bound(&term.key), bound(&successor))
        }
        None => KeyRange::new(bound(&term.key), KeyRange::prefix(&index_prefix(table, index)).end),
    }
}
