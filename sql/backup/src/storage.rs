//! Backup storage: a local directory or an object store bucket. Every object of a backup except the
//! metadata file is *sealed* with its name: encrypted, or at least checksummed.

use std::num::NonZeroU32;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::pbkdf2;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use url::Url;

use super::backup_error;
use super::bucket::{self, INVALID_LOCATION};
use super::policy::StoragePolicy;
use crate::scope::BackupScope;
use rutile_client::Client;
use rutile_error::{Error, Result};
use rutile_executor::bulk::Priority;
use rutile_parser::NameCase;

pub const PENDING: &str = "pending";
/// The directories of checkpoints.
pub const NOTES: &str = "notes";
pub const LOG_NOTES: &str = "log-notes";

const METADATA_FILE: &str = "rutile-backup.json";
/// Maximum length of a location URL. `object_store` panics if a request URL exceeds 64 KiB.
const URL_BYTES_MAX: usize = 16 << 10;
const FORMAT: u32 = 1;
/// The prefix of a local file that is being written. `object_store` does not list such names.
const UNFINISHED: &str = "unfinished#";
const PASSWORD_ROUNDS: NonZeroU32 = NonZeroU32::new(600_000).expect("nonzero");
/// Time limit for retrying requests once the storage has responded successfully.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of failures of one request while the bucket serves other requests.
const FAILURES_MAX: u32 = 15;

/// The metadata of a backup location.
#[derive(Serialize, Deserialize)]
pub struct BackupMetadata {
    format: u32,
    pub cluster_id: u64,
    pub scope: BackupScope,
    /// The cluster's `lower_case_table_names`. The lack of this field identifies a backup of a release before
    /// 0.5.0.
    #[serde(rename = "lower_case_table_names")]
    pub name_case: NameCase,
    /// The key derivation salt, if the backup is encrypted.
    salt: Option<[u8; 16]>,
    /// A sealed empty message, which distinguishes a wrong password from corruption.
    #[serde(rename = "proof")]
    password_check: Vec<u8>,
}

impl BackupMetadata {
    /// Returns whether the backups are of the client's cluster, which may have had another ID before a
    /// recovery.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable.
    pub async fn is_of_cluster(&self, client: &Client) -> Result<bool> {
        Ok(self.cluster_id == client.cluster_id().get()
            || client.pd().former_cluster_ids().await?.contains(&self.cluster_id))
    }
}

/// An open backup location.
#[derive(Clone)]
pub struct BackupStorage {
    store: Arc<dyn ObjectStore>,
    root: Path,
    /// For a local location, the directory that its files must be in.
    backup_dir: Option<PathBuf>,
    /// The URL without credentials.
    pub location: String,
    pub key: Option<[u8; 32]>,
    retry_timeout: Duration,
    /// The credentials in the URL, which an object store may quote in its errors.
    secrets: Vec<String>,
}

impl BackupStorage {
    /// Parses a URL. Also returns the location: the URL without credentials and options.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid.
    pub fn parse_location(url: &str) -> Result<(Url, String)> {
        let url = Url::parse(url).map_err(|_| backup_error(INVALID_LOCATION))?;
        if url.as_str().len() > URL_BYTES_MAX {
            return Err(backup_error(format!("the location is longer than {URL_BYTES_MAX} bytes")));
        }
        let location = format!(
            "{}://{}{}",
            url.scheme(),
            url.host_str().unwrap_or_default(),
            url.path().trim_end_matches('/')
        );
        Ok((url, location))
    }

    /// Opens a location without accessing it.
    ///
    /// # Errors
    ///
    /// Fails if the URL, its scheme or its options are invalid or not allowed, or if the policy excludes the
    /// location.
    pub fn open(url: &str, policy: &StoragePolicy) -> Result<BackupStorage> {
        let (url, location) = BackupStorage::parse_location(url)?;
        let (store, backup_dir): (Arc<dyn ObjectStore>, _) = match url.scheme() {
            "file" if !url.has_host() && url.query().is_none() => {
                let not_set = || backup_error("file:// locations need the SQL server's backup-dir setting");
                (Arc::new(LocalFileSystem::new()), Some(policy.backup_dir.clone().ok_or_else(not_set)?))
            }
            _ => {
                policy.check_bucket(&url)?;
                let store = bucket::open(&url, policy.allowlist.is_none())?;
                (store.ok_or_else(|| backup_error(INVALID_LOCATION))?, None)
            }
        };
        Ok(BackupStorage {
            store,
            backup_dir,
            root: Path::from_url_path(url.path()).map_err(backup_error)?,
            location,
            key: None,
            retry_timeout: Duration::ZERO,
            secrets: bucket::secrets(&url),
        })
    }

    /// Returns a handle whose requests fail without waiting for the storage to recover.
    pub fn without_retries(&self) -> BackupStorage {
        BackupStorage { retry_timeout: Duration::ZERO, ..self.clone() }
    }

    /// Checks that the location still holds the backups of this cluster and scope, under the same key.
    ///
    /// # Errors
    ///
    /// Fails if it does not, or the metadata cannot be read.
    pub async fn check_identity(&self, cluster_id: u64, scope: &BackupScope) -> Result<()> {
        let is_same = self.metadata().await?.is_some_and(|metadata| {
            metadata.cluster_id == cluster_id
                && metadata.scope == *scope
                && self.unseal(METADATA_FILE, &metadata.password_check).is_ok()
        });
        if is_same {
            Ok(())
        } else {
            Err(self.error(format!(
                "is missing its {METADATA_FILE}, or has another one: make it available to all SQL servers, or run BACKUP again"
            )))
        }
    }

    /// Reads the metadata, if there is any.
    ///
    /// # Errors
    ///
    /// Fails if the metadata is unreadable or corrupt, or if a release before 0.5.0 has written it.
    pub async fn metadata(&self) -> Result<Option<BackupMetadata>> {
        let Some(text) = self.get(METADATA_FILE).await? else { return Ok(None) };
        let fields: serde_json::Value =
            serde_json::from_slice(&text).map_err(|_| self.corrupt(METADATA_FILE))?;
        if fields["format"] == 1 && fields.get("lower_case_table_names").is_none() {
            return Err(Error::OldData { subject: format!("The backup at {}", self.location) });
        }
        serde_json::from_value(fields).map(Some).map_err(|_| self.corrupt(METADATA_FILE))
    }

    /// Reads the metadata, if there is any, and verifies the password.
    ///
    /// # Errors
    ///
    /// Fails if the metadata is unreadable, corrupt or from a newer release, or the password is wrong,
    /// missing or unexpected.
    pub async fn unlock(&mut self, password: Option<&str>) -> Result<Option<BackupMetadata>> {
        let Some(metadata) = self.metadata().await? else { return Ok(None) };
        self.key = match (metadata.salt, password) {
            _ if metadata.format > FORMAT => return Err(self.error("was written by a newer release")),
            (Some(salt), Some(password)) => Some(derive_key(password, salt).await?),
            (Some(_), None) => return Err(self.error("is encrypted: specify its ENCRYPTION_PASSWORD")),
            (None, Some(_)) => {
                return Err(self.error("is not encrypted: omit the password or use another location"));
            }
            (None, None) => None,
        };
        self.unseal(METADATA_FILE, &metadata.password_check)
            .map_err(|_| self.error("was encrypted with a different password"))?;
        self.retry_timeout = RETRY_TIMEOUT;
        Ok(Some(metadata))
    }

    /// Initializes an unused location by writing its metadata.
    ///
    /// # Errors
    ///
    /// Fails if the metadata cannot be written.
    pub async fn create(
        &mut self,
        cluster_id: u64,
        scope: BackupScope,
        name_case: NameCase,
        password: Option<&str>,
    ) -> Result<BackupMetadata> {
        let salt = rand::random();
        if let Some(password) = password {
            self.key = Some(derive_key(password, salt).await?);
        }
        let metadata = BackupMetadata {
            format: FORMAT,
            cluster_id,
            scope,
            name_case,
            salt: password.map(|_| salt),
            password_check: self.seal(METADATA_FILE, &[]),
        };
        self.put_metadata(&metadata).await?;
        self.retry_timeout = RETRY_TIMEOUT;
        Ok(metadata)
    }

    /// Claims an empty location by writing an object whose name is unique to the caller. Of several
    /// concurrent callers, at most one succeeds, because each lists the location after its own write.
    ///
    /// # Errors
    ///
    /// Fails if the location is not empty, or cannot be listed or written.
    pub async fn claim(&mut self, marker: &str) -> Result<()> {
        if self.count_first_objects().await? == 0 {
            self.put(marker, Bytes::new()).await?;
            if self.count_first_objects().await? == 1 {
                self.retry_timeout = RETRY_TIMEOUT;
                return Ok(());
            }
            self.discard(marker).await;
        }
        Err(self.error("is not empty: delete its contents or use another location"))
    }

    /// Counts the objects of the location. The result is exact if it is below 2.
    async fn count_first_objects(&self) -> Result<usize> {
        let root = self.path("").await?;
        let objects: Vec<_> =
            self.with_retries(|| self.store.list(Some(&root)).take(3).try_collect()).await?;
        // A bucket may have a placeholder for the directory itself.
        Ok(objects.iter().filter(|object| object.location != root).count())
    }

    /// Writes the metadata.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be written.
    pub async fn put_metadata(&self, metadata: &BackupMetadata) -> Result<()> {
        self.put(METADATA_FILE, serde_json::to_vec(metadata).map_err(backup_error)?.into()).await
    }

    /// Returns an error about this location.
    pub fn error(&self, message: impl std::fmt::Display) -> Error {
        backup_error(format!("{} {message}", self.location))
    }

    fn corrupt(&self, name: &str) -> Error {
        self.error(format!("is corrupt: {name} failed its integrity check"))
    }

    fn cipher(&self) -> Option<LessSafeKey> {
        self.key.map(|key| LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).expect("32 bytes")))
    }

    /// Seals data: appends a CRC-32 or, with a key, encrypts it and appends the tag and nonce.
    pub fn seal(&self, name: &str, data: &[u8]) -> Vec<u8> {
        let Some(cipher) = self.cipher() else { return [data, &crc(name, data)].concat() };
        let mut sealed = data.to_vec();
        let nonce = rand::random::<[u8; NONCE_LEN]>();
        cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut sealed)
            .expect("less than 64 GiB");
        sealed.extend(nonce);
        sealed
    }

    /// Verifies, and if necessary decrypts, the output of [`Self::seal`].
    ///
    /// # Errors
    ///
    /// Fails if the checksum or authentication tag does not match.
    pub fn unseal(&self, name: &str, sealed: &[u8]) -> Result<Vec<u8>> {
        let opened = match self.cipher() {
            None => sealed
                .split_last_chunk()
                .filter(|(data, sum)| **sum == crc(name, data))
                .map(|(data, _)| data.to_vec()),
            Some(cipher) => sealed.split_last_chunk().and_then(|(data, nonce)| {
                let mut data = data.to_vec();
                let len = cipher
                    .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(name), &mut data)
                    .ok()?
                    .len();
                data.truncate(len);
                Some(data)
            }),
        };
        opened.ok_or_else(|| self.corrupt(name))
    }

    /// Returns the path of an object. Local paths are checked on every access, because any directory or file
    /// of a location may be a symbolic link.
    async fn path(&self, name: &str) -> Result<Path> {
        let path = self.root.parts().chain(Path::from(name).parts()).collect();
        if let Some(backup_dir) = &self.backup_dir
            && !rutile_executor::confinement::contains(backup_dir, &local_file(&path)?)
        {
            return Err(self.error("is outside the SQL server's backup-dir"));
        }
        Ok(path)
    }

    fn is_local(&self) -> bool {
        self.backup_dir.is_some()
    }

    async fn with_retries<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        call: impl Fn() -> F,
    ) -> Result<T> {
        let started_at = Instant::now();
        let mut failures = 0;
        loop {
            match call().await {
                Err(object_store::Error::Generic { .. })
                    if !self.is_local()
                        && started_at.elapsed() < self.retry_timeout
                        && failures < FAILURES_MAX =>
                {
                    failures += u32::from(self.store.head(&self.path(METADATA_FILE).await?).await.is_ok());
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                // The instance metadata service is the last place where `object_store` looks for credentials.
                Err(error) if error.to_string().contains("//169.254.169.254/") => return Err(self.error(
                    "cannot be used: there are no credentials in the URL or in the SQL server's environment",
                )),
                Err(error) => {
                    let text = self
                        .secrets
                        .iter()
                        .fold(error.to_string(), |text, secret| text.replace(secret, "<secret>"));
                    return Err(self.error(format!("cannot be used: {text}")));
                }
                Ok(done) => return Ok(done),
            }
        }
    }

    /// Writes an object atomically and durably.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be written.
    pub async fn put(&self, name: &str, data: Bytes) -> Result<()> {
        let path = self.path(name).await?;
        if !self.is_local() {
            return self.with_retries(|| self.store.put(&path, data.clone().into())).await.map(drop);
        }
        let file = local_file(&path)?;
        Priority::Foreground
            .run(move || {
                write_synced(&file, &data)
                    .map_err(|error| backup_error(format!("{}: {error}", file.display())))
            })
            .await
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        let path = &self.path(name).await?;
        self.with_retries(|| async move {
            match self.store.get(path).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                result => result?.bytes().await.map(Some),
            }
        })
        .await
    }

    /// # Errors
    ///
    /// Fails if the range cannot be read.
    pub async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        let path = self.path(name).await?;
        self.with_retries(|| self.store.get_range(&path, range.clone())).await
    }

    /// Returns whether an object exists.
    ///
    /// # Errors
    ///
    /// Fails if the storage is unavailable.
    pub async fn exists(&self, name: &str) -> Result<bool> {
        let path = &self.path(name).await?;
        self.with_retries(|| async move {
            match self.store.head(path).await {
                Err(object_store::Error::NotFound { .. }) => Ok(false),
                result => result.map(|_| true),
            }
        })
        .await
    }

    /// Lists the names of the files directly in a directory.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be listed.
    pub async fn list(&self, directory: &str) -> Result<Vec<String>> {
        Ok(self.list_with_times(directory).await?.into_iter().map(|(name, _)| name).collect())
    }

    /// Like [`Self::list`], with the Unix time at which each file was written, by the storage's clock.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be listed.
    pub async fn list_with_times(&self, directory: &str) -> Result<Vec<(String, i64)>> {
        let path = self.path(directory).await?;
        let objects: Vec<_> = self.with_retries(|| self.store.list(Some(&path)).try_collect()).await?;
        let children =
            objects.iter().filter(|object| object.location.parts_count() == path.parts_count() + 1);
        Ok(children
            .filter_map(|object| {
                Some((object.location.filename()?.to_owned(), object.last_modified.timestamp()))
            })
            .collect())
    }

    /// Lists the names of the directories in a directory.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be listed.
    pub async fn directories(&self, parent: &str) -> Result<Vec<String>> {
        let path = self.path(parent).await?;
        let listed = self.with_retries(|| self.store.list_with_delimiter(Some(&path))).await?;
        Ok(listed.common_prefixes.iter().filter_map(Path::filename).map(str::to_owned).collect())
    }

    /// Deletes an object durably, if it exists.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be written.
    pub async fn delete(&self, name: &str) -> Result<()> {
        let path = &self.path(name).await?;
        if self.is_local() {
            return delete_local(path, delete_synced).await;
        }
        self.with_retries(|| async move {
            match self.store.delete(path).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                result => result,
            }
        })
        .await
    }

    /// Removes a local directory if it holds nothing but unfinished files. Buckets have no directories.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be written.
    pub async fn remove_directory(&self, name: &str) -> Result<()> {
        if !self.is_local() {
            return Ok(());
        }
        delete_local(&self.path(name).await?, remove_directory).await
    }

    /// Deletes an object, ignoring errors.
    pub async fn discard(&self, name: &str) {
        if let Ok(path) = self.path(name).await {
            let _ = self.store.delete(&path).await;
        }
    }

    /// Writes a record as compressed, sealed JSON.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be serialized or written.
    pub async fn put_record(&self, name: &str, record: &impl Serialize) -> Result<()> {
        let packed = zstd::bulk::compress(&serde_json::to_vec(record).map_err(backup_error)?, 0)
            .map_err(backup_error)?;
        self.put(name, self.seal(name, &packed).into()).await
    }

    /// Reads a record written by [`Self::put_record`], or `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be read or is corrupt.
    pub async fn record<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let Some(sealed) = self.get(name).await? else { return Ok(None) };
        let text = zstd::decode_all(&self.unseal(name, &sealed)?[..]).map_err(|_| self.corrupt(name))?;
        serde_json::from_slice(&text).map_err(|_| self.corrupt(name))
    }
}

fn local_file(path: &Path) -> Result<PathBuf> {
    LocalFileSystem::new().path_to_filesystem(path).map_err(backup_error)
}

/// Deletes something on a thread that may block. It is no error if it is already gone.
async fn delete_local(path: &Path, delete: fn(&std::path::Path) -> std::io::Result<()>) -> Result<()> {
    let file = local_file(path)?;
    Priority::Foreground
        .run(move || match delete(&file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(backup_error(format!("{}: {error}", file.display())))
            }
            _ => Ok(()),
        })
        .await
}

fn delete_synced(file: &std::path::Path) -> std::io::Result<()> {
    std::fs::remove_file(file)?;
    std::fs::File::open(file.parent().unwrap_or(file))?.sync_all()
}

fn remove_directory(directory: &std::path::Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(UNFINISHED) {
            std::fs::remove_file(entry.path())?;
        }
    }
    // This fails if the directory holds other files.
    let _ = std::fs::remove_dir(directory);
    Ok(())
}

fn crc(name: &str, data: &[u8]) -> [u8; 4] {
    (crc32fast::hash(name.as_bytes()) ^ crc32fast::hash(data)).to_le_bytes()
}

async fn derive_key(password: &str, salt: [u8; 16]) -> Result<[u8; 32]> {
    let password = password.to_owned();
    let mut key = [0; 32];
    Priority::Foreground
        .run(move || {
            pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, PASSWORD_ROUNDS, &salt, password.as_bytes(), &mut key);
            Ok(key)
        })
        .await
}

/// Writes a local file atomically and durably. `object_store` does not fsync.
fn write_synced(file: &std::path::Path, data: &[u8]) -> std::io::Result<()> {
    let directory = file.parent().unwrap_or(file);
    let created = directory.ancestors().take_while(|dir| !dir.exists()).count();
    std::fs::create_dir_all(directory)?;
    let unfinished = directory.join(format!("{UNFINISHED}{}", rand::random::<u32>()));
    std::fs::write(&unfinished, data)?;
    std::fs::File::open(&unfinished)?.sync_all()?;
    std::fs::rename(unfinished, file)?;
    directory.ancestors().take(created + 1).try_for_each(|dir| std::fs::File::open(dir)?.sync_all())
}
