//! A value of up to 4 KiB is stored in its write record.

use std::cell::Cell;

use bytes::Bytes;
use rutile_client::grpc::GrpcTransport;
use rutile_client::{Client, KvPair, StoreRequest, StoreResponse, Transport};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{CommandPri, MvccGetByKeyRequest};

use crate::support::*;

/// Returns whether the only version of a key is stored in its write record rather than in the `default`
/// family.
async fn is_inline(transport: &GrpcTransport, client: &Client, key: &Bytes) -> bool {
    let is_inline = Cell::new(None);
    until("the key has a write record", || async {
        // The read refreshes the client's region cache.
        read(client, key).await;
        let (region, _) = client.regions(&KeyRange::point(key)).await.unwrap().remove(0);
        let request = MvccGetByKeyRequest { context: Some(region.context()), key: key.clone() };
        let response =
            transport.store(region.leader_store().unwrap(), StoreRequest::MvccGetByKey(request)).await;
        let Ok(StoreResponse::MvccGetByKey(response)) = response else { panic!("{response:?}") };
        let info = response.info.unwrap_or_default();
        is_inline.set((!info.writes.is_empty()).then_some(info.values.is_empty()));
        is_inline.get().is_some()
    })
    .await;
    is_inline.get().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn values_of_up_to_4_kib_are_inline() {
    let playground = playground(|_| ()).await;
    let transport = GrpcTransport::connect(&[playground.addresses().pd.to_string()]).await.unwrap();
    let client = grpc_client(&playground).await;
    for len in [255, 256, 4096, 4097] {
        let value = "v".repeat(len);
        let committed = key("committed", len);
        let ingested = key("ingested", len);
        write(&client, optimistic(), std::slice::from_ref(&committed), &value).await.unwrap();
        let pairs = vec![KvPair { key: ingested.clone(), value: value.clone().into() }];
        client.ingest(client.ingest_timestamp().await.unwrap(), pairs, CommandPri::Normal).await.unwrap();

        for key in [&committed, &ingested] {
            assert_eq!(is_inline(&transport, &client, key).await, len <= 4096, "{key:?}");
            assert_eq!(read(&client, key).await.as_ref(), Some(&value), "{key:?}");
        }
    }
    playground.shutdown().await;
}
