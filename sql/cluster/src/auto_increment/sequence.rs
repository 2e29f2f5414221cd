//! The stored upper bounds of each table's AUTO_INCREMENT values and hidden row ids, under
//! `m ‖ auto ‖ table_id (8 B) ‖ kind [‖ epoch (4 B)]`. A bound never falls below a value that was issued. The
//! suffix `s` makes the key of a counter's [seat](super::Seat).

use bytes::Bytes;
use rutile_error::{Error, Result};
use rutile_proto::codec;
use rutile_schema::model::{TableId, TableInfo};

/// Key prefix of all sequences.
pub const KEY_PREFIX: &[u8] = rutile_proto::reserved::AUTO_IDS;

/// One of a table's id sequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Sequence {
    /// The AUTO_INCREMENT column, in an epoch.
    Increment { epoch: u32 },
    /// The hidden row id of a table without a primary key.
    RowId,
}

impl Sequence {
    /// Returns the current AUTO_INCREMENT sequence of a table.
    pub fn increment(table: &TableInfo) -> Sequence {
        Sequence::Increment { epoch: table.auto_increment_epoch }
    }
}

/// Returns the key under which a sequence is stored.
pub fn key(table: TableId, sequence: Sequence) -> Vec<u8> {
    let mut key = KEY_PREFIX.to_vec();
    codec::encode_i64(&mut key, table.0);
    match sequence {
        Sequence::Increment { epoch: 0 } => key.push(b'a'),
        Sequence::Increment { epoch } => {
            key.push(b'a');
            key.extend_from_slice(&epoch.to_be_bytes());
        }
        Sequence::RowId => key.push(b'r'),
    }
    key
}

/// Encodes the stored bound of a sequence.
pub fn encode_bound(bound: u64) -> Vec<u8> {
    let mut value = Vec::with_capacity(8);
    codec::encode_u64(&mut value, bound);
    value
}

/// Decodes the stored bound of a sequence, which is 0 if there is none.
///
/// # Errors
///
/// Fails if the value is corrupt.
pub fn decode_bound(value: Option<&Bytes>) -> Result<u64> {
    let bound = value.map_or(Ok(0), |value| codec::decode_u64(&mut &value[..]));
    bound.map_err(|error| Error::internal(format!("stored AUTO_INCREMENT value: {error}")))
}
