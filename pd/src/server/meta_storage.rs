//! Auxiliary services that TiKV requires of PD: meta storage, which maps onto the etcd service, and a
//! resource manager without any resource groups.

use std::future::ready;
use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use rutile_proto::etcdserverpb as etcd;
use rutile_proto::meta_storagepb::meta_storage_server::MetaStorage;
use rutile_proto::meta_storagepb::*;
use rutile_proto::resource_manager::resource_manager_server::ResourceManager;
use rutile_proto::resource_manager::*;
use tonic::{Request, Response, Status, Streaming};

use super::etcd_api::EtcdService;
use super::watch;

/// Implements the meta storage and resource manager gRPC services.
pub struct MetaStorageApi(pub(super) Arc<EtcdService>);

type RpcResult<T> = Result<Response<T>, Status>;

fn header(etcd_header: Option<etcd::ResponseHeader>, error: Option<Error>) -> Option<ResponseHeader> {
    etcd_header.map(|header| ResponseHeader {
        cluster_id: header.cluster_id,
        revision: header.revision,
        error,
    })
}

#[tonic::async_trait]
impl MetaStorage for MetaStorageApi {
    async fn get(&self, request: Request<GetRequest>) -> RpcResult<GetResponse> {
        let GetRequest { key, range_end, limit, revision, .. } = request.into_inner();
        let response = self
            .0
            .range(etcd::RangeRequest { key, range_end, limit, revision, ..Default::default() })
            .await?;
        Ok(Response::new(GetResponse {
            header: header(response.header, None),
            kvs: response.kvs,
            more: response.more,
            count: response.count,
        }))
    }

    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let PutRequest { key, value, lease, prev_kv, .. } = request.into_inner();
        let response =
            self.0.put(etcd::PutRequest { key, value, lease, prev_kv, ..Default::default() }).await?;
        Ok(Response::new(PutResponse { header: header(response.header, None), prev_kv: response.prev_kv }))
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> RpcResult<DeleteResponse> {
        let DeleteRequest { key, range_end, prev_kv, .. } = request.into_inner();
        let response = self.0.delete_range(etcd::DeleteRangeRequest { key, range_end, prev_kv }).await?;
        Ok(Response::new(DeleteResponse {
            header: header(response.header, None),
            deleted: response.deleted,
            prev_kvs: response.prev_kvs,
        }))
    }

    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(&self, request: Request<WatchRequest>) -> RpcResult<Self::WatchStream> {
        let WatchRequest { key, range_end, start_revision, prev_kv, .. } = request.into_inner();
        let create =
            etcd::WatchCreateRequest { key, range_end, start_revision, prev_kv, ..Default::default() };
        let request_union = Some(etcd::watch_request::RequestUnion::CreateRequest(create));
        let requests = stream::once(ready(Ok(etcd::WatchRequest { request_union }))).chain(stream::pending());
        let updates = watch::run(self.0.clone(), requests)
            .try_filter(|update| ready(update.compact_revision > 0 || !update.events.is_empty()));
        let responses = updates.map_ok(|update| {
            let compacted = || Error {
                r#type: ErrorType::DataCompacted.into(),
                message: "the revision is compacted".to_owned(),
            };
            let header = header(update.header, (update.compact_revision > 0).then(compacted));
            WatchResponse { header, compact_revision: update.compact_revision, events: update.events }
        });
        Ok(Response::new(responses.boxed()))
    }
}

#[tonic::async_trait]
impl ResourceManager for MetaStorageApi {
    async fn list_resource_groups(
        &self,
        _: Request<ListResourceGroupsRequest>,
    ) -> RpcResult<ListResourceGroupsResponse> {
        Ok(Response::new(ListResourceGroupsResponse {}))
    }

    type AcquireTokenBucketsStream = BoxStream<'static, Result<TokenBucketsResponse, Status>>;

    async fn acquire_token_buckets(
        &self,
        reports: Request<Streaming<TokenBucketsRequest>>,
    ) -> RpcResult<Self::AcquireTokenBucketsStream> {
        Ok(Response::new(reports.into_inner().map_ok(|_| TokenBucketsResponse {}).boxed()))
    }
}
