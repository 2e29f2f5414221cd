//! Reads below the GC safe point. TiKV serves them, but a key that was written between the read's timestamp
//! and the safe point has lost its earlier versions, and appears not to exist.
//!
//! The store behind the proxy never learns the safe point, so it refuses nothing and can tell which keys
//! these are.

use std::collections::HashSet;

use anyhow::Result;
use bytes::Bytes;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{Context, GetResponse, ScanRequest};
use rutile_proto::tikvpb::batch_commands_request::request::Cmd;
use rutile_proto::tikvpb::batch_commands_response::response::Cmd as Reply;
use rutile_proto::tikvpb::tikv_client::TikvClient;
use tonic::transport::Channel;

/// Hides the collected keys from a read. Returns its response, unless the store can answer the changed
/// request.
///
/// # Errors
///
/// Fails if the store is unreachable.
pub(super) async fn hide(cmd: &mut Cmd, safe_point: u64, store: &Channel) -> Result<Option<Reply>> {
    let client = || TikvClient::new(store.clone()).max_decoding_message_size(usize::MAX);
    let collected = |context: &Option<Context>, ts, KeyRange { start, end }| {
        let request = ScanRequest {
            context: context.clone(),
            start_key: start,
            end_key: end,
            limit: u32::MAX,
            changed_since: ts,
            version: safe_point,
            ..Default::default()
        };
        async move {
            let pairs = client().kv_scan(request).await?.into_inner().pairs;
            anyhow::Ok(pairs.into_iter().map(|pair| pair.key).collect::<HashSet<Bytes>>())
        }
    };
    match cmd {
        Cmd::Get(get) if get.version < safe_point => {
            let exists = collected(&get.context, get.version, KeyRange::point(&get.key)).await?.is_empty();
            Ok((!exists).then(|| Reply::Get(Box::new(GetResponse { not_found: true, ..Default::default() }))))
        }
        Cmd::BatchGet(get) if get.version < safe_point => {
            for key in std::mem::take(&mut get.keys) {
                if collected(&get.context, get.version, KeyRange::point(&key)).await?.is_empty() {
                    get.keys.push(key);
                }
            }
            Ok(None)
        }
        Cmd::Scan(scan) if scan.version < safe_point => {
            let start = scan.start_key.clone();
            let end = scan.end_key.clone();
            let range = if scan.reverse { KeyRange::new(end, start) } else { KeyRange::new(start, end) };
            let collected = collected(&scan.context, scan.version, range).await?;
            let limit = scan.limit + collected.len() as u32;
            let mut response =
                client().kv_scan(ScanRequest { limit, ..(**scan).clone() }).await?.into_inner();
            response.pairs.retain(|pair| !collected.contains(&pair.key));
            response.pairs.truncate(scan.limit as usize);
            Ok(Some(Reply::Scan(Box::new(response))))
        }
        _ => Ok(None),
    }
}
