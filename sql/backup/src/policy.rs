//! The storage locations that a SQL server may use, as its configuration defines them.
//!
//! The allowlist is compared with the parsed parts of a URL from which requests are built, never with its
//! text.

use std::path::PathBuf;

use object_store::path::Path;
use rutile_error::Result;
use url::Url;

use super::backup_error;
use super::bucket::{self, Routing};

/// The server's `backup-dir` and `backup-allowlist` settings.
#[derive(Clone, Debug)]
pub struct StoragePolicy {
    /// The directory that local locations must be in. `None` allows none.
    pub backup_dir: Option<PathBuf>,
    /// The allowed bucket URLs and endpoints. `None` allows all.
    pub allowlist: Option<Vec<String>>,
}

impl StoragePolicy {
    /// Checks the syntax of the allowlist.
    ///
    /// # Errors
    ///
    /// Returns a message about the first invalid entry. It does not quote the entry, which may contain
    /// credentials.
    pub fn validate(&self) -> std::result::Result<(), String> {
        match self.allowlist.iter().flatten().position(|text| Entry::parse(text).is_none()) {
            None => Ok(()),
            Some(index) => Err(format!(
                "entry {} of backup-allowlist must be an endpoint such as https://host:9000, or a bucket URL without \
                 credentials such as s3://bucket/prefix; backup-dir restricts file:// locations",
                index + 1
            )),
        }
    }

    /// Checks that the allowlist covers a bucket URL.
    pub(super) fn check_bucket(&self, url: &Url) -> Result<()> {
        let Some(allowlist) = &self.allowlist else { return Ok(()) };
        let wanted = Destination::of(url)?;
        if allowlist.iter().filter_map(|text| Entry::parse(text)).any(|entry| entry.covers(&wanted)) {
            return Ok(());
        }
        let options: Vec<_> = wanted.routing.iter().map(|(name, value)| format!("{name}={value}")).collect();
        Err(backup_error(format!(
            "{}://{}/{}{}{} is not allowed by the SQL server's backup-allowlist setting",
            wanted.scheme,
            wanted.bucket,
            wanted.prefix,
            if options.is_empty() { "" } else { "?" },
            options.join("&")
        )))
    }
}

/// The parts of a bucket URL that decide where its requests go.
struct Destination {
    scheme: String,
    bucket: String,
    prefix: Path,
    routing: Routing,
}

impl Destination {
    fn of(url: &Url) -> Result<Destination> {
        Ok(Destination {
            routing: bucket::routing(url)?,
            scheme: url.scheme().replace("azure", "az"),
            bucket: url.host_str().unwrap_or_default().to_owned(),
            prefix: Path::from_url_path(url.path()).map_err(backup_error)?,
        })
    }

    fn option(&self, name: &str) -> Option<&str> {
        self.routing.get(name).map(String::as_str)
    }

    fn endpoint(&self) -> Option<&str> {
        self.option("endpoint").or(self.option("base-url"))
    }
}

/// An entry of the allowlist.
enum Entry {
    /// Every bucket of a server.
    Endpoint(String),
    /// A prefix in one bucket.
    Prefix(Destination),
}

impl Entry {
    fn parse(text: &str) -> Option<Entry> {
        if let Some(endpoint) = bucket::parse_endpoint(text) {
            return Some(Entry::Endpoint(endpoint));
        }
        let url = Url::parse(text).ok()?;
        let destination = Destination::of(&url).ok()?;
        let is_plain = url.authority() == destination.bucket
            && url.fragment().is_none()
            && url.query_pairs().count() == destination.routing.len();
        is_plain.then_some(Entry::Prefix(destination))
    }

    fn covers(&self, wanted: &Destination) -> bool {
        let allowed = match self {
            Entry::Endpoint(endpoint) => return wanted.endpoint() == Some(endpoint.as_str()),
            Entry::Prefix(allowed) => allowed,
        };
        let is_same = |name: &str| allowed.option(name) == wanted.option(name);
        // Without an endpoint, the region is part of the host name, where `s3-eu-west-1` would name another
        // bucket.
        let is_region_allowed = is_same("region")
            || allowed.option("region").is_none()
                && (wanted.endpoint().is_some() || wanted.option("region").is_some_and(is_aws_region));
        (&allowed.scheme, &allowed.bucket) == (&wanted.scheme, &wanted.bucket)
            && wanted.prefix.prefix_matches(&allowed.prefix)
            && allowed.endpoint() == wanted.endpoint()
            && is_same("account-name")
            // With an endpoint, this leaves the bucket out of requests, so the prefix would be taken for the
            // bucket.
            && is_same("virtual-hosted-style-request")
            && is_region_allowed
    }
}

/// Returns whether a name has the form of `eu-west-1`.
fn is_aws_region(name: &str) -> bool {
    name.split_once('-').is_some_and(|(area, rest)| {
        area.len() == 2
            && area.bytes().all(|byte| byte.is_ascii_lowercase())
            && rest.ends_with(|last: char| last.is_ascii_digit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(entries: &[&str]) -> StoragePolicy {
        let allowlist = entries.iter().map(|entry| (*entry).to_owned()).collect();
        StoragePolicy { backup_dir: None, allowlist: Some(allowlist) }
    }

    #[test]
    fn only_listed_destinations_are_allowed() {
        let listed = policy(&[
            "s3://aws/prod",
            "s3://own/prod?endpoint=http://minio:9000",
            "https://any.example",
            "az://box?account-name=ours",
        ]);
        assert_eq!(listed.validate(), Ok(()));
        let is_allowed = |url: &str| listed.check_bucket(&Url::parse(url).unwrap()).is_ok();
        for url in [
            "s3://aws/prod",
            "S3://aws/prod/shop/?region=eu-west-1&access-key=a&secret-access-key=b",
            "s3://own/prod/a?aws_endpoint=HTTP://MINIO:9000/&region=auto",
            "s3://other/a?endpoint=https://any.example:443",
            "gs://other?base-url=https://any.example",
            "azure://box/a?account_name=ours",
        ] {
            assert!(is_allowed(url), "{url}");
        }
        for url in [
            "s3://aws",
            "s3://aws/production",
            "s3://aws/prod/../test",
            "s3://aws/prod/%2e%2e/test",
            "s3://aws/prod/..%2Ftest",
            "s3://aws.evil/prod",
            "s3://aws@evil/prod",
            "gs://aws/prod",
            "s3://aws/prod?endpoint=http://evil",
            "s3://aws/prod?endpoint_url=http://evil",
            "s3://aws/prod?region=s3-eu-west-1",
            "s3://own/prod",
            "s3://own/prod?endpoint=http://minio:9001",
            "s3://own/prod?endpoint=https://minio:9000",
            "s3://own/prod?endpoint=http://minio:9000/other",
            "s3://own/prod?endpoint=http://minio:9000@evil",
            "s3://own/prod?endpoint=http://minio:9000&aws_endpoint=http://evil",
            "s3://own/prod?endpoint=http://minio:9000&virtual-hosted-style-request=true",
            "s3://other?endpoint=https://any.example.evil",
            "s3://../a?endpoint=https://any.example",
            "az://box",
            "az://box?account-name=theirs",
        ] {
            assert!(!is_allowed(url), "{url}");
        }
        let error = policy(&[]).check_bucket(&Url::parse("s3://b?secret-access-key=hidden").unwrap());
        let error = error.unwrap_err().to_string();
        assert!(error.contains("backup-allowlist") && !error.contains("hidden"), "{error}");
    }

    #[test]
    fn invalid_entries_are_refused() {
        for entry in ["host:9000", "file:///b", "s3://", "s3://b:1", "s3://b?access-key=a", "http://u:p@host"]
        {
            assert!(policy(&[entry]).validate().is_err(), "{entry}");
        }
    }
}
