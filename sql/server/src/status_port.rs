//! The status port's listener. It serves the calls of other SQL servers from before this server joins the
//! cluster until it has left, and the HTTP pages once they exist.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use rutile_base::supervisor;
use rutile_cluster::peers::Peers;
use rutile_net::AccessPolicy;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tower::ServiceExt;

/// A status port whose pages do not exist yet. Requests for them wait, but `/ready` and `/preferred` fail at
/// once.
pub struct StatusPort {
    pages: watch::Sender<Option<Router>>,
}

impl StatusPort {
    /// Serves `listeners` in the background until `peers` is closed.
    pub fn open(listeners: Vec<TcpListener>, peers: &Arc<Peers>) -> StatusPort {
        let (pages, installed) = watch::channel(None::<Router>);
        let page = move |request: Request| {
            let mut installed = installed.clone();
            async move {
                if matches!(request.uri().path(), "/ready" | "/preferred") && installed.borrow().is_none() {
                    return StatusCode::SERVICE_UNAVAILABLE.into_response();
                }
                let pages = installed.wait_for(Option::is_some).await.ok().and_then(|pages| pages.clone());
                match pages {
                    Some(pages) => pages.oneshot(request).await.into_response(),
                    None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
                }
            }
        };
        let router = peers.router().fallback(page);
        let peers = Arc::clone(peers);
        supervisor::spawn("status-listener", async move {
            rutile_net::serve_all(listeners, router, AccessPolicy::OPEN, peers.closed(), drop).await;
        });
        StatusPort { pages }
    }

    /// Starts serving the pages.
    pub fn serve(self, pages: Router) {
        self.pages.send_replace(Some(pages));
    }
}
