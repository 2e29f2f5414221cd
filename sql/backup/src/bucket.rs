//! Opens the object store bucket that a backup URL names.
//!
//! The author of a URL is a SQL user, who must not gain the server's access to files or credentials:
//!
//! - Only the listed options are accepted. None of them names a file, a program or a credential service.
//! - A URL with its own endpoint is opened without the server's environment, and its requests are signed with
//!   its own key or not at all.
//! - The other parts of a URL that become part of a host name cannot change its domain.

use std::str::FromStr;
use std::sync::Arc;

use async_trait::async_trait;
use axum::http::{StatusCode, header};
use chrono::{DateTime, Utc};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};
use url::Url;

use super::backup_error;
use rutile_error::Result;

/// Clock offset from which a refusal is attributed to the clock. S3 and Azure tolerate 15 minutes; the margin covers
/// the time that a response takes.
const SUSPECT_OFFSET_MINUTES_MIN: i64 = 14;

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
    ("virtual-hosted-style-request", OptionKind::Other),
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
    has_endpoint: bool,
    /// Whether the URL has an endpoint but no key, so that its requests must not be signed.
    is_anonymous: bool,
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
        let (mut values, mut kinds) = (Vec::new(), Vec::new());
        for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
            let option = parse_key(&name).and_then(|key| {
                let entry = allowed.iter().find(|(allowed, _)| parse_key(allowed).as_ref() == Some(&key))?;
                Some((key, entry.1))
            });
            let Some((key, kind)) = option else {
                let names: Vec<&str> = allowed.iter().map(|(name, _)| *name).collect();
                let names = names.join(", ");
                return Err(backup_error(format!(
                    "the URL option '{name}' is not allowed; use only {names}"
                )));
            };
            let value = validate(kind, &value, url.scheme())
                .ok_or_else(|| backup_error(format!("the URL option '{name}' has an invalid value")))?;
            values.push((key, value));
            kinds.push(kind);
        }
        let has_endpoint = kinds.contains(&OptionKind::Endpoint);
        let is_anonymous = has_endpoint && !kinds.contains(&OptionKind::Key);
        if is_anonymous && !kinds.contains(&OptionKind::SkipSignature) {
            return Err(backup_error(
                "a URL with an endpoint never uses the server's credentials: add its own, or skip-signature=true",
            ));
        }
        Ok(BucketOptions { values, has_endpoint, is_anonymous })
    }
}

/// Returns the value to pass to `object_store`, or `None` if it is invalid.
fn validate(kind: OptionKind, value: &str, scheme: &str) -> Option<String> {
    let is_valid = match kind {
        OptionKind::Endpoint => {
            let url = Url::parse(value).ok()?;
            let is_valid = matches!(url.scheme(), "http" | "https")
                && url.query().is_none()
                && url.fragment().is_none()
                && url.as_str().parse::<axum::http::Uri>().is_ok();
            return is_valid.then(|| url.as_str().trim_end_matches('/').to_owned());
        }
        OptionKind::HostLabel => is_subdomain(value) && !value.contains('.'),
        // A service account key is a JSON document. It must not name an endpoint, which would not be validated.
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
    ($builder:ty, $key:ident, $allowed:expr, $url:expr, $bucket:expr) => {{
        let options = BucketOptions::<$key>::parse($url, $allowed)?;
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
            .with_http_connector(BucketConnector)
            .build();
        Arc::new(store.map_err(backup_error)?)
    }};
}

/// Opens the bucket of a URL without any network I/O. Returns `None` if the scheme is not an object store's.
///
/// # Errors
///
/// Fails if the bucket name or an option is invalid or not allowed.
pub fn open(url: &Url) -> Result<Option<Arc<dyn ObjectStore>>> {
    let name = url.host_str().unwrap_or_default();
    if !is_subdomain(name) {
        return Err(backup_error(format!("'{name}' is not a bucket name")));
    }
    let bucket = format!("{}://{name}", url.scheme());
    let store: Arc<dyn ObjectStore> = match url.scheme() {
        "s3" => build!(AmazonS3Builder, AmazonS3ConfigKey, S3_OPTIONS, url, bucket),
        "gs" => build!(GoogleCloudStorageBuilder, GoogleConfigKey, GCS_OPTIONS, url, bucket),
        "az" | "azure" => build!(MicrosoftAzureBuilder, AzureConfigKey, AZURE_OPTIONS, url, bucket),
        _ => return Ok(None),
    };
    Ok(Some(store))
}

/// Creates [`BucketClient`]s.
#[derive(Debug)]
struct BucketConnector;

impl HttpConnector for BucketConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(BucketClient(ReqwestConnector::default().connect(options)?)))
    }
}

/// An HTTP client that adjusts two kinds of response:
///
/// - One with `Content-Range` is partial. `rclone serve s3` answers a range request with the right bytes but status
///   200 instead of 206, which `object_store` rejects.
/// - A refusal names this machine's clock if that is wrong. `object_store` signs with it, and accepts no other time.
#[derive(Debug)]
struct BucketClient(HttpClient);

#[async_trait]
impl HttpService for BucketClient {
    async fn call(&self, request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        let mut response = self.0.execute(request).await?;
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
    let (minutes, direction) = (lead_minutes.abs(), if lead_minutes > 0 { "ahead of" } else { "behind" });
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
        open(&Url::parse(url).unwrap()).err().map(|error| error.to_string()).unwrap_or_default()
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
        let store = open(&Url::parse(&url).unwrap()).unwrap().unwrap();
        assert_eq!(store.get_range(&"hello".into(), 1..3).await.unwrap(), "el");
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
            let store = open(&Url::parse(&url).unwrap()).unwrap().unwrap();
            let message = store.get_range(&"hello".into(), 1..3).await.unwrap_err().to_string();
            assert!(message.contains("the store's reason"), "{message}");
            match expected {
                Some(expected) => assert!(message.contains(expected), "{message}"),
                None => assert!(!message.contains("clock"), "{message}"),
            }
        }
    }
}
