//! Protection against DNS rebinding.
//!
//! The owner of a web page can point the page's host name at a server that only the browser can reach. The
//! browser then treats that server as the page's own, and lets the page read its responses. Such a request
//! has the page's host name in its `Host` header, so it is recognized by that name. It gets nothing that is
//! granted merely for reaching a port: neither the endpoints that would need a certificate in a cluster with
//! TLS, nor the accounts without a password.
//!
//! Other clients may use any name. A browser is recognized by headers that a page cannot change. `User-Agent`
//! does not qualify, because a script can set it. Neither do `Origin` and `Sec-Fetch-Site`, which are absent
//! from a page's `GET` to its own `http` origin.

use std::collections::BTreeSet;
use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, Request, Uri, Version, header};
use parking_lot::Mutex;

use crate::dial::strip_scheme;

/// The host names that this process listens on or advertises, in lower case.
static OWN_NAMES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Request extension that says whether a request may be the result of DNS rebinding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rebinding {
    /// The client is not a browser, or has addressed an IP address, `localhost` or a name of this process.
    Excluded,
    /// The client may be a browser, and has addressed an unknown name.
    Possible,
}

impl Rebinding {
    /// Classifies a request.
    pub(crate) fn of<B>(request: &Request<B>, has_tls: bool) -> Rebinding {
        let is_own_host = || authority(request.uri(), request.headers()).is_some_and(|to| is_own(to.host()));
        if may_be_from_browser(request, has_tls) && !is_own_host() {
            Rebinding::Possible
        } else {
            Rebinding::Excluded
        }
    }
}

/// Lets browsers address this process by the hosts of `addresses`, each of the form `HOST[:PORT]`. Addresses
/// that are empty or malformed are ignored.
pub fn add_own_names(addresses: &[&str]) {
    let authorities = addresses.iter().filter_map(|address| strip_scheme(address).parse::<Authority>().ok());
    OWN_NAMES.lock().extend(authorities.map(|authority| authority.host().to_ascii_lowercase()));
}

/// Returns the host and port that the client of a request has addressed.
#[must_use]
pub fn authority(uri: &Uri, headers: &HeaderMap) -> Option<Authority> {
    uri.authority().cloned().or_else(|| headers.get(header::HOST)?.to_str().ok()?.parse().ok())
}

fn is_own(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
    host == "localhost" || host.parse::<IpAddr>().is_ok() || OWN_NAMES.lock().contains(&host)
}

fn may_be_from_browser<B>(request: &Request<B>, has_tls: bool) -> bool {
    // Browsers speak HTTP/2 only over TLS, so this admits all gRPC clients.
    if request.version() == Version::HTTP_2 && !has_tls {
        return false;
    }
    // A browser always sends `Accept-Encoding`, and the Fetch standard forbids scripts to change it. The
    // value is a list, or `identity` in a range request. `curl` and Rutile send none, and programs in Go send
    // only `gzip`. `Accept-Language` covers a browser whose `Accept-Encoding` a proxy has rewritten.
    let headers = request.headers();
    headers.get_all(header::ACCEPT_ENCODING).iter().any(|encodings| encodings.as_bytes() != b"gzip")
        || headers.contains_key(header::ACCEPT_LANGUAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROWSER: &[(&str, &str)] = &[("accept-encoding", "gzip, deflate"), ("user-agent", "curl/8")];

    fn classify(host: &str, headers: &[(&str, &str)]) -> Rebinding {
        let mut request = Request::get("/").header(header::HOST, host);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        Rebinding::of(&request.body(()).unwrap(), false)
    }

    #[test]
    fn browser_must_address_a_known_host() {
        add_own_names(&["", "http://Node1.example:2379"]);
        for host in ["127.0.0.1:1", "192.0.2.1", "[::1]:1", "localhost:1", "NODE1.example:1"] {
            assert_eq!(classify(host, BROWSER), Rebinding::Excluded, "{host}");
        }
        for host in ["a.example:1", "localhost.example", "127.0.0.1.example", "a.node1.example", "a b", ""] {
            assert_eq!(classify(host, BROWSER), Rebinding::Possible, "{host}");
        }
        for header in [("accept-encoding", "identity"), ("accept-language", "en")] {
            assert_eq!(classify("a.example", &[header]), Rebinding::Possible, "{header:?}");
        }
    }

    #[test]
    fn other_clients_may_address_any_host() {
        assert_eq!(classify("a.example", &[]), Rebinding::Excluded);
        assert_eq!(classify("a.example", &[("accept-encoding", "gzip")]), Rebinding::Excluded);
        let request = Request::post("http://a.example/pdpb.PD/Tso").version(Version::HTTP_2);
        let request = request.header(header::ACCEPT_ENCODING, "identity,gzip").body(()).unwrap();
        assert_eq!(Rebinding::of(&request, false), Rebinding::Excluded);
        assert_eq!(Rebinding::of(&request, true), Rebinding::Possible);
    }
}
