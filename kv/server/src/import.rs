//! gRPC bindings for SST import (`ImportSST`).

use rutile_proto::import_sstpb::import_sst_server::ImportSst;
use rutile_proto::import_sstpb::write_request::Chunk;
use rutile_proto::import_sstpb::{
    IngestRequest, IngestResponse, MultiIngestRequest, WriteRequest, WriteResponse,
};
use rutile_proto::kvrpcpb::{CommandPri, Context};
use tonic::{Request, Response, Status, Streaming};

use super::cluster_id::check_cluster;
use super::service::Service;

/// Maximum number of received batches waiting to be written.
const QUEUED_BATCHES_MAX: usize = 4;

/// The import RPCs of [`Service`] as a tonic service.
#[derive(Clone)]
pub struct ImportService(pub(super) Service);

#[tonic::async_trait]
impl ImportSst for ImportService {
    async fn write(
        &self,
        request: Request<Streaming<WriteRequest>>,
    ) -> Result<Response<WriteResponse>, Status> {
        let mut chunks = request.into_inner();
        let head = chunks.message().await?.unwrap_or_default();
        check_cluster(&self.0, head.context.as_ref())?;
        let priority = head.context.as_ref().map_or(CommandPri::Normal, Context::priority);
        let Some(Chunk::Meta(meta)) = head.chunk else {
            return Err(Status::invalid_argument("the first message must contain the SST metadata"));
        };
        let (tx, mut rx) = tokio::sync::mpsc::channel(QUEUED_BATCHES_MAX);
        let service = self.0.clone();
        let writer = tokio::spawn(async move {
            service.write_files(priority, meta, std::iter::from_fn(move || rx.blocking_recv())).await
        });
        let mut complete = false;
        loop {
            match chunks.message().await {
                Ok(Some(WriteRequest { chunk: Some(Chunk::Batch(batch)), .. })) => {
                    let is_queued = tokio::select! {
                        biased;
                        sent = tx.send(batch) => sent.is_ok(),
                        () = self.0.until_stalled() => false,
                    };
                    if !is_queued {
                        break;
                    }
                }
                Ok(Some(_)) => break,
                Ok(None) => {
                    complete = true;
                    break;
                }
                // The files written so far will never be referenced and are cleaned up later.
                Err(_) => break,
            }
        }
        drop(tx);
        let response = writer.await.map_err(|e| Status::internal(e.to_string()))?;
        if complete || response.error.is_some() {
            Ok(Response::new(response))
        } else {
            Err(Status::invalid_argument("the write stream ended prematurely"))
        }
    }

    async fn ingest(&self, request: Request<IngestRequest>) -> Result<Response<IngestResponse>, Status> {
        let IngestRequest { context, sst } = request.into_inner();
        let request = MultiIngestRequest { context, ssts: sst.into_iter().collect() };
        self.multi_ingest(Request::new(request)).await
    }

    async fn multi_ingest(
        &self,
        request: Request<MultiIngestRequest>,
    ) -> Result<Response<IngestResponse>, Status> {
        let request = request.into_inner();
        check_cluster(&self.0, request.context.as_ref())?;
        Ok(Response::new(self.0.ingest(request).await))
    }
}
