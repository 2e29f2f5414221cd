//! SHOW TABLE … REGIONS, with the first columns of TiDB's.

use std::collections::BTreeSet;

use rutile_client::pd_client::RegionAndLeader;
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_executor::regions::{Target, with_prefix};
use rutile_executor::system_tables::{string, uint};
use rutile_parser::ast::RegionScope;
use rutile_proto::codec;
use rutile_schema::model::{HandleKind, TableId, TableInfo};
use rutile_schema::table::{Handle, row};
use rutile_types::Datum;

use super::result::ShowResult;

/// Lists the regions of an index, or those of a table's rows and then of its indexes.
///
/// # Errors
///
/// Fails if a named object does not exist or PD is unreachable.
pub async fn regions(scope: &RegionScope, ctx: &StatementContext) -> Result<ShowResult> {
    let target = Target::resolve(scope, ctx)?;
    let mut prefixes = target.prefixes(target.index);
    for index in &target.table.indexes {
        if scope.index.is_none() && !target.table.is_clustered(index) {
            prefixes.extend(target.prefixes(Some(&**index)));
        }
    }
    let mut rows = Vec::new();
    let mut listed = BTreeSet::new();
    for prefix in prefixes {
        ctx.check_cancelled()?;
        for found in with_prefix(&prefix, &ctx.client).await? {
            if listed.insert(found.region.id()) {
                rows.push(region_row(&found, target.table));
            }
        }
    }
    Ok(ShowResult::empty("REGION_ID:n START_KEY:text END_KEY:text LEADER_ID:n LEADER_STORE_ID:n PEERS")
        .with_rows(rows))
}

fn region_row(found: &RegionAndLeader, table: &TableInfo) -> Vec<Datum> {
    let peers: Vec<String> = found.region.peers.iter().map(|peer| peer.id().get().to_string()).collect();
    vec![
        uint(found.region.id().get()),
        string(boundary(&found.region.start_key, table).unwrap_or_default()),
        string(boundary(&found.region.end_key, table).unwrap_or_default()),
        found.leader.map_or(Datum::Null, |leader| uint(leader.id().get())),
        found.leader.map_or(Datum::Null, |leader| uint(leader.store_id().get())),
        string(peers.join(", ")),
    ]
}

/// Formats a boundary in PD form as `t_{table}_r_{handle}` or `t_{table}_i_{index}_{values}`. Returns `None`
/// if it is not in any table.
fn boundary(pd_key: &[u8], table: &TableInfo) -> Option<String> {
    let key = codec::decode_bytes_exact(pd_key).ok()?;
    let mut rest = key.strip_prefix(&[row::TABLE_PREFIX][..])?;
    let id = codec::decode_i64(&mut rest).ok()?;
    let suffix = match rest {
        // The account may have no right to the values of another table.
        _ if table.physical_by_id(TableId(id)).is_none() => String::new(),
        [b'_', b'r'] => "r".to_owned(),
        [b'_', b'r', handle @ ..] => format!("r_{}", handle_text(handle, table)),
        [b'_', b'i', entry @ ..] => {
            let mut values = entry;
            let index = codec::decode_i64(&mut values).ok()?;
            format!("i_{index}_{}", hex::encode(values))
        }
        [b'_', b's'] => "s".to_owned(),
        other => hex::encode(other),
    };
    Some(format!("t_{id}_{suffix}"))
}

fn handle_text(handle: &[u8], table: &TableInfo) -> String {
    let is_unsigned = matches!(table.handle, HandleKind::Int { offset } if table.columns[offset].ty.unsigned);
    match Handle::decode(&table.handle, handle).ok().and_then(|decoded| decoded.to_datum(is_unsigned)) {
        Some(Datum::Int(value)) => value.to_string(),
        Some(Datum::UInt(value)) => value.to_string(),
        _ => hex::encode(handle),
    }
}
