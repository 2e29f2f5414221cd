//! The parts that the gRPC proxies of the tests share.

use anyhow::Result;
use axum::body::Body;
use bytes::{Buf, Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use rutile_net::AccessPolicy;

/// Size of the header of a gRPC message: a compression flag and the length.
const HEADER_BYTES: usize = 5;

/// Serves `router` on a local port, in the current runtime.
pub(crate) fn spawn(port: u16, router: axum::Router) -> Result<()> {
    let listener = std::net::TcpListener::bind(("127.0.0.1", port))?;
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    tokio::spawn(rutile_net::serve(listener, router, AccessPolicy::OPEN, std::future::pending(), drop));
    Ok(())
}

/// Splits a gRPC body into its messages.
pub(crate) fn messages(body: Body) -> impl Stream<Item = Result<Bytes>> + Send {
    stream::try_unfold((body.into_data_stream(), BytesMut::new()), |(mut body, mut read)| async move {
        while read.len() < HEADER_BYTES || read.len() < HEADER_BYTES + (&read[1..]).get_u32() as usize {
            let Some(more) = body.next().await else { return anyhow::Ok(None) };
            read.extend_from_slice(&more?);
        }
        let len = read.split_to(HEADER_BYTES).split_off(1).get_u32() as usize;
        Ok(Some((read.split_to(len).freeze(), (body, read))))
    })
}

/// Puts a message into a gRPC frame.
pub(crate) fn frame(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}
