//! The object store: a folder or a bucket, with the few operations that Cohort needs.
//!
//! [`Store`] wraps the `object_store` library. Keys are relative to the store's root, and reads
//! into memory have a size limit. A retried put-if-absent recognizes the caller's own earlier
//! write. Clones are cheap and share all state.
//!
//! Large futures are boxed. Otherwise, every crate that awaits them would compile them again.

mod mount;
mod retries;

use std::fmt;
use std::ops::Range;
use std::path::Path as FsPath;
use std::sync::Arc;
use std::time::Duration;

use api::config::StoreSection;
use api::spec::buckets::{bucket_and_key, bucket_uri};
use backon::BackoffBuilder;
use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, Error, GetOptions, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMode, PutOptions, PutPayload,
};
use tokio::sync::OnceCell;

use self::mount::MountedFolder;
pub(crate) use self::retries::report_outage;
use self::retries::{BACKOFF, OUTAGE_REPORTER, OutageReporter};
pub use self::retries::{retry_for, with_retries};
use crate::cloud::CloudBucket;
use crate::encryption::encrypted_store::EncryptedStore;
use crate::encryption::keyring::Keyring;
use crate::encryption::sealing::is_encrypted;
use crate::encryption::store_key::StoreKey;
use crate::error::{ErrorContext, StoreError, StoreLocation};
use crate::{broker, local, nfs, s3};

/// Largest object that [`Store::get`] reads into memory. Larger ones are read by ranges.
const MAX_GET_BYTES: u64 = 16 << 30;
/// Objects per delete batch, which is the S3 limit.
pub(crate) const DELETE_BATCH_SIZE: usize = 1_000;
const DELETE_CONCURRENCY: usize = 8;
/// Maximum number of objects in a listing.
pub(crate) const MAX_LISTED_OBJECTS: usize = 1_000_000;
/// Attempts at a put-if-absent whose outcome is unknown. `object_store` also retries within each
/// attempt.
const MAX_CREATE_ATTEMPTS: usize = 4;

/// The store of checkpoints, models and logs.
#[derive(Clone)]
pub struct Store {
    inner: Arc<dyn ObjectStore>,
    /// The prefix in `s3://bucket/prefix`, which is added to every key. Empty for a folder.
    prefix: Path,
    location: Arc<StoreLocation>,
    /// How long a failed checkpoint write is retried. Training continues meanwhile, so an outage of
    /// a few minutes need not fail the job.
    pub retry_window: Duration,
    /// The encryption keys, if the store is encrypted.
    pub(crate) keyring: Option<Arc<Keyring>>,
    /// Set once the configured key has been verified against the store.
    pub(crate) key_checked: Arc<OnceCell<()>>,
    /// The S3 attributes to set on new objects.
    attributes: Attributes,
    /// See [`Store::for_project`].
    pub(crate) project_prefix: String,
    /// See [`Store::for_cluster`].
    pub(crate) cluster_tag: String,
    /// The mount check. Only folder-backed stores have one.
    mount: Option<MountedFolder>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The Debug of `inner` would show credentials.
        write!(f, "Store({}, {})", self.location, self.prefix)
    }
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    /// The key, relative to the store's root.
    pub key: String,
    /// The object's size.
    pub bytes: u64,
}

impl Store {
    /// Opens `file:///absolute/folder` (created if absent) or a bucket URI, with the encryption key
    /// if one is configured. Sends no request: use [`probe`](Self::probe) to test the connection.
    pub fn open(config: &StoreSection, uri: &str) -> Result<Self, StoreError> {
        let store = Self::open_unencrypted(config, uri)?;
        Ok(match StoreKey::load(&config.encryption)? {
            Some(key) => store.with_encryption(&key),
            None => store,
        })
    }

    /// Opens a user bucket, which the cluster does not encrypt.
    pub(crate) fn open_bucket(config: &StoreSection, name: &str) -> Result<Self, StoreError> {
        Self::open_unencrypted(config, &bucket_uri(name))
    }

    fn open_unencrypted(config: &StoreSection, uri: &str) -> Result<Self, StoreError> {
        let invalid_uri_error =
            |problem: &str| StoreError::Uri { uri: uri.to_owned(), problem: problem.into() };
        if let Some(path) = uri.strip_prefix("file://").map(FsPath::new) {
            let (inner, folder): (Arc<dyn ObjectStore>, _) =
                match broker::brokered_key(path).as_deref() {
                    // An empty key means the store's root, which this sandboxed process can reach
                    // only through its broker.
                    Some("") => (Arc::new(broker::BrokeredStore), path.to_owned()),
                    _ => local::open(uri, path)?,
                };
            let nfs_root = nfs::is_nfs(&folder).then(|| folder.clone());
            let location = Arc::new(StoreLocation::Folder(folder));
            let marker = config.mark.clone().filter(|_| uri == config.uri);
            let mount = MountedFolder::new(inner, marker, nfs_root);
            let store = Self::from_parts(
                Arc::new(mount.clone()),
                Path::default(),
                location,
                config.patience.0,
            );
            return Ok(Self { mount: Some(mount), ..store });
        }

        let Some((bucket, prefix)) = bucket_and_key(uri) else {
            return Err(invalid_uri_error(
                "expected `file:///folder` or `s3://bucket/prefix` (also `gs://`, `az://`)",
            ));
        };
        if bucket.is_empty() {
            return Err(invalid_uri_error("it specifies no bucket, expected `s3://bucket/prefix`"));
        }

        let prefix = Path::parse(prefix).map_err(|error| invalid_uri_error(&error.to_string()))?;
        let (inner, location, prefix) = match CloudBucket::open(config, bucket)? {
            Some(CloudBucket { store, location, root, .. }) => {
                let prefix: Path = root.parts().chain(prefix.parts()).collect();
                (store as Arc<dyn ObjectStore>, location, prefix)
            }
            None => s3::open(config, bucket).map(|(inner, location)| (inner, location, prefix))?,
        };
        Ok(Self::from_parts(inner, prefix, Arc::new(location), config.patience.0))
    }

    fn from_parts(
        inner: Arc<dyn ObjectStore>,
        prefix: Path,
        location: Arc<StoreLocation>,
        retry_window: Duration,
    ) -> Self {
        let (keyring, key_checked, attributes, project_prefix) = Default::default();
        Self {
            inner,
            prefix,
            location,
            retry_window,
            keyring,
            key_checked,
            attributes,
            project_prefix,
            mount: None,
            cluster_tag: String::new(),
        }
    }

    /// Makes this process retry indefinitely during a store outage, calling `report` every second.
    /// Operations with a zero retry window are not affected. This is for processes that hold the
    /// only copy of their results.
    pub fn wait_out_outages(report: impl Fn() + Send + Sync + 'static) {
        OUTAGE_REPORTER.get_or_init(|| OutageReporter::new(Box::new(report)));
    }

    /// Treats a folder-backed store as unavailable while the object `marker` is missing, which
    /// indicates that it is not mounted. This affects all clones.
    pub fn require_marker(&self, marker: Option<String>) {
        if let Some(mount) = &self.mount {
            mount.set_marker(marker);
        }
    }

    /// Fails if the store is a folder whose marker is missing. Call this before and after writing
    /// to the folder directly. `key` is used in the error.
    pub async fn check_mounted(&self, key: &str) -> Result<(), StoreError> {
        let Some(mount) = &self.mount else { return Ok(()) };
        mount
            .check_mounted()
            .await
            .map_err(|error| self.error_context("write", key).convert_error(error))
    }

    /// Returns a store whose new source folders and imported models get a project's
    /// [prefix](api::spec::prefix).
    #[must_use]
    pub fn for_project(self, prefix: &str) -> Self {
        Self { project_prefix: prefix.to_owned(), ..self }
    }

    /// Returns a store that puts `tag`, a short ID of the cluster, into the keys of newly imported
    /// models.
    #[must_use]
    pub fn for_cluster(self, tag: &str) -> Self {
        Self { cluster_tag: tag.to_owned(), ..self }
    }

    /// Returns a store that skips fsync, for objects that need not survive a crash.
    pub(crate) fn without_fsync(&self) -> Self {
        match self.folder().map(LocalFileSystem::new_with_prefix) {
            Some(Ok(inner)) => Self { inner: Arc::new(inner), ..self.clone() },
            _ => self.clone(),
        }
    }

    /// Returns a store whose operations run on `runtime`, for threads that lack permission to
    /// access it.
    pub fn on_runtime(&self, runtime: tokio::runtime::Handle) -> Self {
        let location = match &*self.location {
            // Hide the folder, so that callers do not open its files directly.
            StoreLocation::Folder(_) => Arc::new(StoreLocation::Other(self.location.to_string())),
            _ => self.location.clone(),
        };
        let inner =
            Arc::new(crate::offloaded::OffloadedStore { inner: self.inner.clone(), runtime });
        Self { inner, location, mount: None, ..self.clone() }
    }

    /// Returns a store whose new S3 objects get this content type.
    pub(crate) fn with_content_type(mut self, content_type: Option<&str>) -> Self {
        let attribute = content_type.map(|text| (Attribute::ContentType, text.to_owned()));
        self.attributes = attribute.into_iter().collect();
        self
    }

    /// Returns the content type of an S3 object.
    pub(crate) async fn content_type(&self, key: &str) -> Result<Option<String>, StoreError> {
        let result =
            self.inner.get_opts(&self.key_to_path(key)?, GetOptions::new().with_head(true)).await;
        let result =
            result.map_err(|error| self.error_context("look up", key).convert_error(error))?;
        Ok(result.attributes.get(&Attribute::ContentType).map(|text| text.to_string()))
    }

    /// Wraps any `ObjectStore`, such as an in-memory one for tests. `name` appears in errors.
    pub fn with_inner(inner: Arc<dyn ObjectStore>, name: &str) -> Self {
        let location = Arc::new(StoreLocation::Other(name.to_owned()));
        Self::from_parts(inner, Path::default(), location, Duration::ZERO)
    }

    /// Returns a store that encrypts with `key`.
    pub fn with_encryption(self, key: &StoreKey) -> Self {
        let keyring = Arc::new(Keyring::new(key.clone()));
        let encrypted_store =
            EncryptedStore::new(self.inner, self.prefix.clone(), Arc::clone(&keyring));
        Self {
            inner: Arc::new(encrypted_store),
            keyring: Some(keyring),
            key_checked: Arc::default(),
            ..self
        }
    }

    /// Returns the store's location, for messages.
    pub fn location(&self) -> &StoreLocation {
        &self.location
    }

    /// Returns the root of an unencrypted, folder-backed store, whose files can be used directly. A
    /// rank or replica may be sandboxed, so it must open them with [`broker::open`].
    pub fn unencrypted_folder(&self) -> Option<&FsPath> {
        self.folder().filter(|_| self.keyring.is_none())
    }

    /// Returns the root of a folder-backed store.
    pub fn folder(&self) -> Option<&FsPath> {
        match &*self.location {
            StoreLocation::Folder(path) => Some(path),
            _ => None,
        }
    }

    /// Writes or atomically replaces an object. The object is durable once this returns.
    pub async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.put_payload(key, bytes.into()).await
    }

    pub(crate) async fn put_payload(
        &self,
        key: &str,
        payload: PutPayload,
    ) -> Result<(), StoreError> {
        let context = self.error_context("write", key);
        let result = self
            .inner
            .put_opts(&self.key_to_path(key)?, payload, self.attributes.clone().into())
            .await;
        result.map(drop).map_err(|error| context.convert_error(error))
    }

    /// Starts a multipart upload. The object is not visible until the upload completes.
    pub(crate) async fn put_multipart(
        &self,
        key: &str,
    ) -> Result<Box<dyn MultipartUpload>, StoreError> {
        let context = self.error_context("write", key);
        let result = self
            .inner
            .put_multipart_opts(&self.key_to_path(key)?, self.attributes.clone().into())
            .await;
        result.map_err(|error| context.convert_error(error))
    }

    /// Writes an object unless one with this key exists. Returns whether the object in the store is now
    /// the one that this call wrote.
    ///
    /// `bytes` must be unique to the caller, for example by containing a nonce. If a response is
    /// lost, the object is read back and compared, so two callers with equal bytes would both get
    /// `true`.
    pub async fn put_if_absent(&self, key: &str, bytes: Bytes) -> Result<bool, StoreError> {
        let context = self.error_context("create", key);
        let path = self.key_to_path(key)?;

        let mut last_error = context.unavailable_error("it keeps returning conflicts".into(), true);
        let mut delays = BACKOFF.with_max_times(MAX_CREATE_ATTEMPTS - 1).build();
        loop {
            let options = PutOptions::from(PutMode::Create);
            match self.inner.put_opts(&path, bytes.clone().into(), options).await {
                Ok(_) => return Ok(true),
                // The object is from another writer, or from our own earlier attempt whose response
                // was lost. S3 also returns this (409) for two simultaneous writes, after which
                // there may be no object.
                Err(Error::AlreadyExists { .. }) => {
                    match self.get_bounded(key, bytes.len() as u64).await {
                        Ok(existing_content) => return Ok(existing_content == bytes),
                        Err(StoreError::TooLarge { .. }) => return Ok(false),
                        Err(error) if error.is_retryable() => last_error = error,
                        Err(StoreError::NotFound { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
                Err(error) => {
                    let error = context.convert_error(error);
                    if !error.is_retryable() {
                        return Err(error);
                    }
                    last_error = error;
                }
            }

            let Some(delay) = delays.next() else { return Err(last_error) };
            tokio::time::sleep(delay).await;
        }
    }

    /// Reads a whole object of at most 16 GiB.
    pub async fn get(&self, key: &str) -> Result<Bytes, StoreError> {
        self.get_bounded(key, MAX_GET_BYTES).await
    }

    /// Reads a whole object of at most `max_bytes`. A larger object is an error and is not read.
    pub fn get_bounded<'a>(
        &'a self,
        key: &'a str,
        max_bytes: u64,
    ) -> BoxFuture<'a, Result<Bytes, StoreError>> {
        Box::pin(async move {
            let context = self.error_context("read", key);
            let result = self.inner.get(&self.key_to_path(key)?).await;
            let result = result.map_err(|error| context.convert_error(error))?;

            let bytes = result.meta.size;
            if bytes > max_bytes {
                return Err(StoreError::TooLarge { key: key.to_owned(), bytes, max: max_bytes });
            }

            let content = result.bytes().await.map_err(|error| context.convert_error(error))?;
            let content = context.check_complete(content, bytes)?;
            if is_encrypted(&content) {
                return Err(
                    context.encryption_error("it is encrypted, and no key is configured".into())
                );
            }
            Ok(content)
        })
    }

    /// Reads a byte range. The object's total size must be `object_bytes`, which detects truncation
    /// or replacement.
    pub async fn get_range(
        &self,
        key: &str,
        range: Range<u64>,
        object_bytes: u64,
    ) -> Result<Bytes, StoreError> {
        self.get_range_at_version(key, None, range, object_bytes).await
    }

    /// Reads a range like `get_range`, and fails unless the object still has the `version` from
    /// [`Store::head`].
    pub(crate) async fn get_range_at_version(
        &self,
        key: &str,
        version: Option<String>,
        range: Range<u64>,
        object_bytes: u64,
    ) -> Result<Bytes, StoreError> {
        let context = self.error_context("read", key);
        let expected_bytes = range.end.saturating_sub(range.start);
        let options = GetOptions::new().with_range(Some(range)).with_if_match(version);
        let result = self.inner.get_opts(&self.key_to_path(key)?, options).await;
        let result = result.map_err(|error| context.convert_error(error))?;

        if result.meta.size != object_bytes {
            let problem = format!("it has {} bytes, expected {object_bytes}", result.meta.size);
            return Err(StoreError::corrupt(key, problem));
        }

        let content = result.bytes().await.map_err(|error| context.convert_error(error))?;
        context.check_complete(content, expected_bytes)
    }

    /// Returns the size of an object.
    pub async fn size(&self, key: &str) -> Result<u64, StoreError> {
        Ok(self.head(key).await?.0)
    }

    /// Returns an object's size and a version string that changes when it is replaced.
    pub(crate) async fn head(&self, key: &str) -> Result<(u64, Option<String>), StoreError> {
        let context = self.error_context("look up", key);
        let result = self.inner.head(&self.key_to_path(key)?).await;
        result.map(|meta| (meta.size, meta.e_tag)).map_err(|error| context.convert_error(error))
    }

    /// Lists every object under the folder `prefix`, sorted by key. `a/b` does not match `a/bc`. A
    /// missing folder is treated as empty.
    pub async fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        let mut objects = self.collect_listing(prefix, |object, _| object).await?;
        objects.sort_by(|a, b| a.key.cmp(&b.key));
        // A log can briefly exist in both encrypted and unencrypted form.
        objects.dedup_by(|a, b| a.key == b.key);
        Ok(objects)
    }

    /// Lists the keys under `prefix` in any order, each with a version string that changes when the
    /// object is replaced, if the store provides one.
    pub async fn list_versions(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, Option<String>)>, StoreError> {
        let with_version = |object: ObjectInfo, meta: &ObjectMeta| {
            let time = meta.last_modified.timestamp_millis();
            (object.key, meta.e_tag.as_ref().map(|tag| format!("{tag} {time}")))
        };
        self.collect_listing(prefix, with_version).await
    }

    /// Lists the keys under `prefix`, each with its modification time in milliseconds since the
    /// Unix epoch.
    pub async fn list_modified_times(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        let with_time = |object: ObjectInfo, meta: &ObjectMeta| {
            (object.key, meta.last_modified.timestamp_millis().max(0) as u64)
        };
        self.collect_listing(prefix, with_time).await
    }

    async fn collect_listing<T>(
        &self,
        prefix: &str,
        convert: fn(ObjectInfo, &ObjectMeta) -> T,
    ) -> Result<Vec<T>, StoreError> {
        let mut items = Vec::new();
        let listing = self.for_each_object(prefix, |object, meta| {
            if items.len() == MAX_LISTED_OBJECTS {
                let problem =
                    format!("more than {MAX_LISTED_OBJECTS} objects are under this prefix");
                return Err(StoreError::Key { key: prefix.to_owned(), problem });
            }
            items.push(convert(object, meta));
            Ok(())
        });

        listing.await?;
        Ok(items)
    }

    /// Calls `visitor` for every object under a folder, with no limit on their number.
    pub(crate) async fn for_each_object(
        &self,
        prefix: &str,
        mut visitor: impl FnMut(ObjectInfo, &ObjectMeta) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let context = self.error_context("list", prefix);
        let mut stream = self.inner.list(Some(&self.key_to_path(prefix)?));
        while let Some(meta) =
            stream.try_next().await.map_err(|error| context.convert_error(error))?
        {
            if let Some(key) = self.path_to_key(&meta.location) {
                visitor(ObjectInfo { key, bytes: meta.size }, &meta)?;
            }
        }
        Ok(())
    }

    /// Returns whether a folder contains any object.
    pub(crate) async fn has_objects(&self, prefix: &str) -> Result<bool, StoreError> {
        let path = self.key_to_path(prefix)?;
        let first = self.inner.list(Some(&path)).try_next().await;
        let first =
            first.map_err(|error| self.error_context("list", prefix).convert_error(error))?;
        Ok(first.is_some())
    }

    /// Deletes an object. A missing object is not an error.
    pub async fn delete(&self, key: &str) -> Result<(), StoreError> {
        let context = self.error_context("delete", key);
        match self.inner.delete(&self.key_to_path(key)?).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(context.convert_error(error)),
        }
    }

    /// Deletes objects in batches, in any order. Missing objects are ignored.
    pub async fn delete_all(&self, keys: Vec<String>) -> Result<(), StoreError> {
        let paths: Vec<_> = keys.iter().map(|key| self.key_to_path(key)).collect();
        self.delete_paths(stream::iter(paths).boxed()).await
    }

    /// Deletes the objects under a folder, except those that `should_keep` accepts, and then the
    /// folder if it is empty. Returns whether anything was deleted or the folder was already empty.
    ///
    /// Objects are deleted during the listing, so their number is unlimited and an interrupted call
    /// still makes progress.
    pub fn delete_prefix<'a>(
        &'a self,
        prefix: &'a str,
        should_keep: impl Fn(&str) -> bool + Send + 'a,
    ) -> BoxFuture<'a, Result<bool, StoreError>> {
        Box::pin(async move {
            let mut has_kept = false;
            let mut has_deleted = false;
            let any_kept = &mut has_kept;
            let any_deleted = &mut has_deleted;
            let select_for_deletion = move |meta: ObjectMeta| {
                let should_delete =
                    self.path_to_key(&meta.location).is_some_and(|key| !should_keep(&key));
                *any_kept = *any_kept || !should_delete;
                *any_deleted = *any_deleted || should_delete;
                ready(Ok(should_delete.then_some(meta.location)))
            };

            let listing = self.inner.list(Some(&self.key_to_path(prefix)?));
            let listing = listing
                .map_err(move |error| self.error_context("list", prefix).convert_error(error));
            let paths = listing.try_filter_map(select_for_deletion).boxed();
            self.delete_paths(paths).await?;

            if let Some(folder) = self.folder() {
                match broker::brokered_key(&folder.join(prefix)) {
                    // Best effort: an empty folder is harmless.
                    Some(key) => drop(broker::send_request(
                        &broker::BrokerRequest::RemoveEmptyFolder(key),
                        &[],
                    )),
                    None => local::remove_leftovers(&folder.join(prefix)),
                }
            }
            Ok(has_deleted || !has_kept)
        })
    }

    fn delete_paths<'a>(
        &'a self,
        paths: BoxStream<'a, Result<Path, StoreError>>,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        let batches = paths.try_chunks(DELETE_BATCH_SIZE).map_err(|error| error.1);
        let delete = move |paths: Vec<Path>| self.delete_batch(paths);
        Box::pin(batches.try_for_each_concurrent(DELETE_CONCURRENCY, delete))
    }

    async fn delete_batch(&self, paths: Vec<Path>) -> Result<(), StoreError> {
        let mut results = self.inner.delete_stream(stream::iter(paths.clone()).map(Ok).boxed());
        let mut position = 0;
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(Error::NotFound { .. }) => position += 1,
                Err(error) => {
                    let key = paths.get(position).and_then(|path| self.path_to_key(path));
                    return Err(self
                        .error_context("delete", &key.unwrap_or_default())
                        .convert_error(error));
                }
            }
        }
        Ok(())
    }

    /// Removes the empty folders left under `prefix` in a folder-backed store.
    pub fn remove_empty_folders(&self, prefix: &str) {
        if let (Some(folder), Ok(path)) = (self.folder(), Path::parse(prefix)) {
            local::prune_empty_folders(&folder.join(path.as_ref()));
        }
    }

    /// Returns the context for building the errors of an operation on `key`.
    pub fn error_context<'a>(&'a self, operation: &'static str, key: &'a str) -> ErrorContext<'a> {
        ErrorContext { location: &self.location, operation, key }
    }

    fn key_to_path(&self, key: &str) -> Result<Path, StoreError> {
        let relative_path = Path::parse(key).map_err(|error| StoreError::Key {
            key: key.chars().take(200).collect(),
            problem: error.to_string(),
        })?;
        Ok(self.prefix.parts().chain(relative_path.parts()).collect())
    }

    /// Reverses `key_to_path`. Returns `None` for a path outside the prefix.
    fn path_to_key(&self, location: &Path) -> Option<String> {
        let parts = location.prefix_match(&self.prefix)?;
        let path: Path = parts.collect();
        Some(path.to_string())
    }
}
