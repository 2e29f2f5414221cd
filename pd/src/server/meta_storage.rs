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

use super::{PdService, watch};

/// Implements the meta storage and resource manager gRPC services.
pub struct Api(pub Arc<PdService>);

type Answer<T> = Result<Response<T>, Status>;

fn header(of: Option<etcd::ResponseHeader>, error: Option<Error>) -> Option<ResponseHeader> {
    of.map(|of| ResponseHeader { cluster_id: of.cluster_id, revision: of.revision, error })
}

#[tonic::async_trait]
impl MetaStorage for Api {
    async fn get(&self, request: Request<GetRequest>) -> Answer<GetResponse> {
        let GetRequest { key, range_end, limit, revision, .. } = request.into_inner();
        let found = self
            .0
            .etcd_range(etcd::RangeRequest { key, range_end, limit, revision, ..Default::default() })
            .await?;
        Ok(Response::new(GetResponse {
            header: header(found.header, None),
            kvs: found.kvs,
            more: found.more,
            count: found.count,
        }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Answer<PutResponse> {
        let PutRequest { key, value, lease, prev_kv, .. } = request.into_inner();
        let done =
            self.0.etcd_put(etcd::PutRequest { key, value, lease, prev_kv, ..Default::default() }).await?;
        Ok(Response::new(PutResponse { header: header(done.header, None), prev_kv: done.prev_kv }))
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Answer<DeleteResponse> {
        let DeleteRequest { key, range_end, prev_kv, .. } = request.into_inner();
        let done = self.0.etcd_delete_range(etcd::DeleteRangeRequest { key, range_end, prev_kv }).await?;
        Ok(Response::new(DeleteResponse {
            header: header(done.header, None),
            deleted: done.deleted,
            prev_kvs: done.prev_kvs,
        }))
    }

    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(&self, request: Request<WatchRequest>) -> Answer<Self::WatchStream> {
        let WatchRequest { key, range_end, start_revision, prev_kv, .. } = request.into_inner();
        let create =
            etcd::WatchCreateRequest { key, range_end, start_revision, prev_kv, ..Default::default() };
        let request_union = Some(etcd::watch_request::RequestUnion::CreateRequest(create));
        let requests = stream::once(ready(Ok(etcd::WatchRequest { request_union }))).chain(stream::pending());
        let news = watch::run(self.0.clone(), requests)
            .try_filter(|told| ready(told.compact_revision > 0 || !told.events.is_empty()));
        let answers = news.map_ok(|told| {
            let compacted = || Error {
                r#type: ErrorType::DataCompacted.into(),
                message: "the revision is compacted".to_owned(),
            };
            let header = header(told.header, (told.compact_revision > 0).then(compacted));
            WatchResponse { header, compact_revision: told.compact_revision, events: told.events }
        });
        Ok(Response::new(answers.boxed()))
    }
}

#[tonic::async_trait]
impl ResourceManager for Api {
    async fn list_resource_groups(
        &self,
        _: Request<ListResourceGroupsRequest>,
    ) -> Answer<ListResourceGroupsResponse> {
        Ok(Response::new(ListResourceGroupsResponse {}))
    }

    type AcquireTokenBucketsStream = BoxStream<'static, Result<TokenBucketsResponse, Status>>;

    async fn acquire_token_buckets(
        &self,
        reports: Request<Streaming<TokenBucketsRequest>>,
    ) -> Answer<Self::AcquireTokenBucketsStream> {
        Ok(Response::new(reports.into_inner().map_ok(|_| TokenBucketsResponse {}).boxed()))
    }
}
