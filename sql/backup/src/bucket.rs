//! Opens the object store bucket that a backup URL names.
//!
//! The author of a URL is a SQL user, who must not gain the server's access to files or credentials:
//!
//! - Only the listed options are accepted. None of them names a file, a program or a credential service.
//! - A URL with its own endpoint is opened without the server's environment, and its requests are signed with
//!   its own key or not at all.
//! - The other parts of a URL that become part of a host name cannot change its domain.
//! - If the server has an [allowlist](super::policy), redirects are not followed.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::http::{StatusCode, header};
use chrono::{DateTime, Utc};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};
use url::Url;

use super::backup_error;
use rutile_error::Result;

/// Clock offset from which a refusal is attributed to the clock. S3 and Azure tolerate 15 minutes; the margin
/// covers the time that a response takes.
const SUSPECT_OFFSET_MINUTES_MIN: i64 = 14;

/// The time limits of `object_store`'s own HTTP client.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
pub const INVALID_LOCATION: &str =
    "the location must be file:///directory, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix";

/// The options of a URL that decide where its requests go, by their names in the lists below.
pub type Routing = BTreeMap<&'static str, String>;

/// The effect of an option on where requests go and how they are signed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OptionKind {
    /// The server to connect to.
    Endpoint,
    /// A credential that `object_store` prefers to instance metadata and credential files.
    Key,
    /// Whether requests are sent without credentials.
    SkipSignature,
    /// A label of the provider's host name.
    HostLabel,
    /// Whether the bucket is part of the host name or of the path.
    Addressing,
    Other,
}

/// The allow-list of a provider: each option's name in a URL, and its kind. `object_store`'s other spellings
/// of these names are accepted too.
type AllowList = &'static [(&'static str, OptionKind)];

const S3_OPTIONS: AllowList = &[
    ("endpoint", OptionKind::Endpoint),
    ("region", OptionKind::HostLabel),
    ("access-key-id", OptionKind::Key),
    ("secret-access-key", OptionKind::Key),
    ("session-token", OptionKind::Other),
    ("skip-signature", OptionKind::SkipSignature),
    ("virtual-hosted-style-request", OptionKind::Addressing),
    ("server-side-encryption", OptionKind::Other),
    ("sse-kms-key-id", OptionKind::Other),
    ("checksum-algorithm", OptionKind::Other),
    ("allow-http", OptionKind::Other),
];

const GCS_OPTIONS: AllowList = &[
    ("base-url", OptionKind::Endpoint),
    ("service-account-key", OptionKind::Key),
    ("skip-signature", OptionKind::SkipSignature),
    ("allow-http", OptionKind::Other),
];

const AZURE_OPTIONS: AllowList = &[
    ("endpoint", OptionKind::Endpoint),
    ("account-name", OptionKind::HostLabel),
    ("account-key", OptionKind::Key),
    ("sas-token", OptionKind::Key),
    ("bearer-token", OptionKind::Key),
    ("skip-signature", OptionKind::SkipSignature),
    ("allow-http", OptionKind::Other),
];

/// The validated options of a URL, with the provider's option type `K`.
struct BucketOptions<K> {
    values: Vec<(K, String)>,
    routing: Routing,
    has_endpoint: bool,
    /// Whether the URL has an endpoint but no key, so that its requests must not be signed.
    is_anonymous: bool,
    mentions_signature: bool,
}

impl<K: FromStr + PartialEq> BucketOptions<K> {
    fn parse(url: &Url, allowed: AllowList) -> Result<BucketOptions<K>> {
        let parse_key = |name: &str| match (url.scheme(), name) {
            // TiDB's name.
            ("s3", "access-key") => "access_key_id".parse::<K>().ok(),
            _ => name.replace('-', "_").parse::<K>().ok(),
        };
        // Form decoding would turn the `+` in a key into a space.
        let query = url.query().unwrap_or_default().replace('+', "%2B");
        let mut values = Vec::new();
        let mut kinds = Vec::new();
        let mut routing = Routing::new();
        for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
            let option = parse_key(&name).and_then(|key| {
                let entry = allowed.iter().find(|(allowed, _)| parse_key(allowed).as_ref() == Some(&key))?;
                Some((key, *entry))
            });
            let Some((key, (listed_name, kind))) = option else {
                let names: Vec<&str> = allowed.iter().map(|(name, _)| *name).collect();
                let names = names.join(", ");
                return Err(backup_error(format!(
                    "the URL option '{name}' is not allowed; use only {names}"
                )));
            };
            let value = validate(kind, &value, url.scheme())
                .ok_or_else(|| backup_error(format!("the URL option '{name}' has an invalid value")))?;
            // The last value of an option counts, as in `object_store`.
            if matches!(kind, OptionKind::Endpoint | OptionKind::HostLabel | OptionKind::Addressing) {
                routing.insert(listed_name, value.clone());
            }
            values.push((key, value));
            kinds.push(kind);
        }
        let has_endpoint = kinds.contains(&OptionKind::Endpoint);
        let is_anonymous = has_endpoint && !kinds.contains(&OptionKind::Key);
        let mentions_signature = kinds.contains(&OptionKind::SkipSignature);
        Ok(BucketOptions { values, routing, has_endpoint, is_anonymous, mentions_signature })
    }
}

/// Returns the options of a bucket URL that decide where its requests go.
///
/// # Errors
///
/// Fails if the scheme, the bucket name or an option is invalid or not allowed.
pub fn routing(url: &Url) -> Result<Routing> {
    let routing = match url.scheme() {
        "s3" => BucketOptions::<AmazonS3ConfigKey>::parse(url, S3_OPTIONS)?.routing,
        "gs" => BucketOptions::<GoogleConfigKey>::parse(url, GCS_OPTIONS)?.routing,
        "az" | "azure" => BucketOptions::<AzureConfigKey>::parse(url, AZURE_OPTIONS)?.routing,
        _ => return Err(backup_error(INVALID_LOCATION)),
    };
    // A name such as `..` would leave the path of an endpoint.
    match url.host_str().unwrap_or_default() {
        name if is_subdomain(name) && !name.trim_matches('.').is_empty() => Ok(routing),
        name => Err(backup_error(format!("'{name}' is not a bucket name"))),
    }
}

/// Returns the values of a URL's keys and tokens, except those so short that they occur in ordinary text.
pub fn secrets(url: &Url) -> Vec<String> {
    let query = url.query().unwrap_or_default().replace('+', "%2B");
    url::form_urlencoded::parse(query.as_bytes())
        .filter(|(name, value)| (name.contains("key") || name.contains("token")) && value.len() >= 8)
        .map(|(_, value)| value.into_owned())
        .collect()
}

/// Returns the normal form of an endpoint, or `None` if it is invalid. Error messages quote endpoints, so
/// they must not contain credentials.
pub fn parse_endpoint(text: &str) -> Option<String> {
    let url = Url::parse(text).ok()?;
    let is_valid = matches!(url.scheme(), "http" | "https")
        && url.username().is_empty()
        && url.password().is_none()
        && url.query().is_none()
        && url.fragment().is_none()
        && url.as_str().parse::<axum::http::Uri>().is_ok();
    is_valid.then(|| url.as_str().trim_end_matches('/').to_owned())
}

/// Returns the value to pass to `object_store`, or `None` if it is invalid.
fn validate(kind: OptionKind, value: &str, scheme: &str) -> Option<String> {
    let is_valid = match kind {
        OptionKind::Endpoint => return parse_endpoint(value),
        OptionKind::HostLabel => is_subdomain(value) && !value.contains('.'),
        // A service account key is a JSON document. It must not name an endpoint, which would not be
        // validated.
        OptionKind::Key if scheme == "gs" => {
            serde_json::from_str::<serde_json::Value>(value).ok()?.get("gcs_base_url").is_none()
        }
        // These values are sent in HTTP headers.
        _ => value.bytes().all(|byte| byte.is_ascii_graphic()),
    };
    is_valid.then(|| value.to_owned())
}

/// Returns whether `name` followed by a provider's domain is a valid host name within that domain.
fn is_subdomain(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        && url::Host::parse(&format!("{name}.example.com")).is_ok()
}

macro_rules! build {
    ($builder:ty, $key:ident, $allowed:expr, $url:expr, $bucket:expr, $connector:expr) => {{
        let options = BucketOptions::<$key>::parse($url, $allowed)?;
        if options.is_anonymous && !options.mentions_signature {
            return Err(backup_error(
                "a URL with an endpoint never uses the server's credentials: add its own, or skip-signature=true",
            ));
        }
        let mut builder = if options.has_endpoint { <$builder>::new() } else { <$builder>::from_env() };
        for (key, value) in options.values {
            builder = builder.with_config(key, value);
        }
        if options.is_anonymous {
            builder = builder.with_config($key::SkipSignature, "true");
        }
        let store = builder
            // This has no effect unless the endpoint is an `http://` URL.
            .with_config($key::Client(ClientConfigKey::AllowHttp), "true")
            .with_url($bucket)
            .with_retry(RetryConfig { max_retries: 2, ..RetryConfig::default() })
            .with_http_connector($connector)
            .build();
        Arc::new(store.map_err(backup_error)?)
    }};
}

/// Opens the bucket of a URL without any network I/O. Returns `None` if the scheme is not an object store's.
///
/// # Errors
///
/// Fails if the bucket name or an option is invalid or not allowed.
pub fn open(url: &Url, follows_redirects: bool) -> Result<Option<Arc<dyn ObjectStore>>> {
    let name = url.host_str().unwrap_or_default();
    if !is_subdomain(name) {
        return Err(backup_error(format!("'{name}' is not a bucket name")));
    }
    let bucket = format!("{}://{name}", url.scheme());
    let connector = BucketConnector { follows_redirects };
    let store: Arc<dyn ObjectStore> = match url.scheme() {
        "s3" => build!(AmazonS3Builder, AmazonS3ConfigKey, S3_OPTIONS, url, bucket, connector),
        "gs" => build!(GoogleCloudStorageBuilder, GoogleConfigKey, GCS_OPTIONS, url, bucket, connector),
        "az" | "azure" => {
            build!(MicrosoftAzureBuilder, AzureConfigKey, AZURE_OPTIONS, url, bucket, connector)
        }
        _ => return Ok(None),
    };
    Ok(Some(store))
}

/// Creates [`BucketClient`]s.
#[derive(Debug)]
struct BucketConnector {
    follows_redirects: bool,
}

impl HttpConnector for BucketConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client =
            if self.follows_redirects {
                ReqwestConnector::default().connect(options)?
            } else {
                HttpClient::new(client_without_redirects(options).map_err(|error| {
                    object_store::Error::Generic { store: "HTTP", source: Box::new(error) }
                })?)
            };
        Ok(HttpClient::new(BucketClient(client)))
    }
}

/// Builds a client like `object_store`'s, which has no option for redirects.
fn client_without_redirects(options: &ClientOptions) -> reqwest::Result<reqwest::Client> {
    let option = |key: ClientConfigKey| options.get_config_value(&key);
    let is_on = |key: ClientConfigKey| option(key).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let mut builder = reqwest::Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(REQUEST_TIMEOUT)
        .http1_only()
        .https_only(!is_on(ClientConfigKey::AllowHttp))
        .danger_accept_invalid_certs(is_on(ClientConfigKey::AllowInvalidCertificates));
    if let Some(proxy) = option(ClientConfigKey::ProxyUrl) {
        let excludes = option(ClientConfigKey::ProxyExcludes).unwrap_or_default();
        builder =
            builder.proxy(reqwest::Proxy::all(proxy)?.no_proxy(reqwest::NoProxy::from_string(&excludes)));
    }
    if let Some(certificate) = option(ClientConfigKey::ProxyCaCertificate) {
        builder = builder.add_root_certificate(reqwest::Certificate::from_pem(certificate.as_bytes())?);
    }
    builder.build()
}

/// An HTTP client that adjusts three kinds of response:
///
/// - One with `Content-Range` is partial. `rclone serve s3` answers a range request with the right bytes but
///   status 200 instead of 206, which `object_store` rejects.
/// - A refusal names this machine's clock if that is wrong. `object_store` signs with it, and accepts no
///   other time.
/// - A redirect that was not followed names the reason.
#[derive(Debug)]
struct BucketClient(HttpClient);

#[async_trait]
impl HttpService for BucketClient {
    async fn call(&self, request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        let mut response = self.0.execute(request).await?;
        if response.status().is_redirection() && response.headers().contains_key(header::LOCATION) {
            let reason = "the server sent a redirect, which is not followed if backup-allowlist is set";
            return Err(HttpError::new(HttpErrorKind::Unknown, std::io::Error::other(reason)));
        }
        if response.status() == StatusCode::OK && response.headers().contains_key(header::CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        if response.status() == StatusCode::FORBIDDEN
            && let Some(explanation) = explain_clock_offset(&response)
        {
            // `object_store` quotes the body in its error.
            let (parts, body) = response.into_parts();
            let body = body.bytes().await.unwrap_or_default();
            let text = format!("{explanation} {}", String::from_utf8_lossy(&body));
            return Ok(HttpResponse::from_parts(parts, text.into()));
        }
        Ok(response)
    }
}

/// Returns an explanation for the user if this machine's clock is too far from the `Date` of a response.
fn explain_clock_offset(response: &HttpResponse) -> Option<String> {
    let date = response.headers().get(header::DATE)?.to_str().ok()?;
    let lead_minutes =
        Utc::now().signed_duration_since(DateTime::parse_from_rfc2822(date).ok()?).num_minutes();
    let minutes = lead_minutes.abs();
    let direction = if lead_minutes > 0 { "ahead of" } else { "behind" };
    (minutes >= SUSPECT_OFFSET_MINUTES_MIN).then(|| {
        format!(
            "the clock of this SQL server's machine, which signs the requests, is {minutes} minutes {direction} the \
             object store's; correct it, or run the statement through another server."
        )
    })
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStoreExt;

    use super::*;

    fn error(url: &str) -> String {
        open(&Url::parse(url).unwrap(), true).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn listed_options_are_accepted() {
        for url in [
            "s3://b/p?endpoint=http://h:1/&region=eu-west-1&access-key=a&secret-access-key=b+c&session-token=t",
            "s3://b/p?aws_endpoint=http://h&aws_access_key_id=a&aws_secret_access_key=b&allow_http=true",
            "s3://b/p?virtual-hosted-style-request=true&checksum-algorithm=sha256&skip-signature=false",
            "s3://b/p?server-side-encryption=aws:kms&sse-kms-key-id=k",
            "az://c/p?endpoint=http://h&account-name=a&account-key=YQ==&sas-token=a%3Db&bearer-token=t",
            "gs://b/p?base-url=http://h&skip-signature=true",
        ] {
            assert_eq!(error(url), "", "{url}");
        }
    }

    #[test]
    fn options_that_reach_files_programs_or_credential_services_are_refused() {
        for url in [
            "s3://b?web-identity-token-file=/f",
            "s3://b?aws_container_authorization_token_file=/f",
            "s3://b?container_credentials_full_uri=http://h",
            "s3://b?metadata_endpoint=http://h",
            "s3://b?endpoint_url_sts=http://h",
            "s3://b?aws_endpoint_url_s3=http://h",
            "s3://b?proxy_url=http://h",
            "s3://b?bucket=other",
            "gs://b?service_account=/f",
            "gs://b?application_credentials=/f",
            "az://c?federated_token_file=/f",
            "az://c?authority_host=http://h",
            "az://c?msi_endpoint=http://h",
            "az://c?use_azure_cli=true",
        ] {
            assert!(error(url).contains("is not allowed"), "{url}: {}", error(url));
        }
    }

    #[test]
    fn server_credentials_cannot_be_sent_to_another_host() {
        for (url, message) in [
            ("s3://b?endpoint=http://h", "never uses the server's credentials"),
            ("s3://b?endpoint_url=http://h&session-token=t", "never uses the server's credentials"),
            ("gs://b?base_url=http://h", "never uses the server's credentials"),
            ("az://c?account_name=a&endpoint=http://h", "never uses the server's credentials"),
            ("s3://b?region=example.com/", "invalid value"),
            ("s3://b?region=xn--a", "invalid value"),
            (r#"gs://b?service-account-key={"gcs_base_url":"http://h"}"#, "invalid value"),
            ("az://c?account_name=example.com%23", "invalid value"),
            ("s3://example.com%2F?virtual-hosted-style-request=true", "not a bucket name"),
        ] {
            assert!(error(url).contains(message), "{url}: {}", error(url));
        }
    }

    #[tokio::test]
    async fn anonymous_range_request_accepts_status_200() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = axum::Router::new().fallback(|headers: axum::http::HeaderMap| async move {
            assert!(!headers.contains_key(header::AUTHORIZATION));
            ([(header::CONTENT_RANGE, "bytes 1-2/5")], "el")
        });
        tokio::spawn(async move { axum::serve(listener, router).await });
        // The last value would make `object_store` look for the server's credentials.
        let url = format!("s3://b?endpoint=http://{address}&skip-signature=true&skip-signature=false");
        let store = open(&Url::parse(&url).unwrap(), true).unwrap().unwrap();
        assert_eq!(store.get_range(&"hello".into(), 1..3).await.unwrap(), "el");
    }

    #[tokio::test]
    async fn redirect_is_not_followed_with_an_allowlist() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = axum::Router::new()
            .route(
                "/elsewhere",
                axum::routing::get(|| async { ([(header::CONTENT_RANGE, "bytes 1-2/5")], "el") }),
            )
            .fallback(|| async { axum::response::Redirect::temporary("/elsewhere") });
        tokio::spawn(async move { axum::serve(listener, router).await });
        let url = Url::parse(&format!("s3://b?endpoint=http://{address}&skip-signature=true")).unwrap();
        let [following, restricted] = [true, false].map(|follows| open(&url, follows).unwrap().unwrap());
        assert_eq!(following.get_range(&"hello".into(), 1..3).await.unwrap(), "el");
        let message = restricted.get_range(&"hello".into(), 1..3).await.unwrap_err().to_string();
        assert!(message.contains("backup-allowlist"), "{message}");
    }

    #[tokio::test]
    async fn refusal_names_a_wrong_clock() {
        for (store_lead_minutes, expected) in [
            (-60, Some("minutes ahead of the object store's; correct it")),
            (60, Some("minutes behind the object store's; correct it")),
            (0, None),
        ] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let router = axum::Router::new().fallback(move || async move {
                let now = Utc::now() + chrono::Duration::minutes(store_lead_minutes);
                let date = now.format("%a, %d %b %Y %H:%M:%S GMT").to_string();
                (StatusCode::FORBIDDEN, [(header::DATE, date)], "the store's reason")
            });
            tokio::spawn(async move { axum::serve(listener, router).await });
            let url = format!("s3://b?endpoint=http://{address}&access-key=a&secret-access-key=b");
            let store = open(&Url::parse(&url).unwrap(), true).unwrap().unwrap();
            let message = store.get_range(&"hello".into(), 1..3).await.unwrap_err().to_string();
            assert!(message.contains("the store's reason"), "{message}");
            match expected {
                Some(expected) => assert!(message.contains(expected), "{message}"),
                None => assert!(!message.contains("clock"), "{message}"),
            }
        }
    }
}
