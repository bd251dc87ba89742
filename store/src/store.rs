//! The object store: a folder or a bucket, with the few operations that Cohort needs.
//!
//! [`Store`] wraps the `object_store` library. Keys are relative to the store's root, reads into memory
//! have a size limit, and a repeated put-if-absent recognises the caller's own earlier write. Clones
//! are cheap and share everything. Large futures are boxed, or every crate that awaits them would compile them again.

mod mount;
mod retries;

use std::fmt;
use std::ops::Range;
use std::path::Path as FsPath;
use std::sync::Arc;
use std::time::Duration;

use api::config::StoreSection;
use api::spec::buckets::{bucket_and_key, bucket_uri};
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
use self::retries::{BACKOFF, OUTAGE_REPORTER, OutageReporter};
pub use self::retries::{retry, with_retries};
use crate::cloud::Cloud;
use crate::encryption::keyring::Keyring;
use crate::encryption::sealed_store::SealedStore;
use crate::encryption::sealing::is_encrypted;
use crate::encryption::store_key::StoreKey;
use crate::error::{Attempt, Place, StoreError};
use crate::{broker, local, s3};

/// Largest object that [`Store::get`] reads into memory. Larger ones are read by ranges.
const GET_BYTES_MAX: u64 = 16 << 30;
/// Objects in one batch of deletions, which is the limit of S3, and batches at the same time.
pub(crate) const DELETED_AT_ONCE: usize = 1_000;
const BATCHES_AT_ONCE: usize = 8;
/// Most objects in one listing.
pub(crate) const LIST_MAX: usize = 1_000_000;
/// Attempts at a put-if-absent whose outcome is unknown. The library retries within each.
const CREATE_ATTEMPTS_MAX: u32 = 4;

/// The store of checkpoints, models and logs.
#[derive(Clone)]
pub struct Store {
    inner: Arc<dyn ObjectStore>,
    /// The prefix in `s3://bucket/prefix`, which is added to every key. Empty for a folder.
    prefix: Path,
    place: Arc<Place>,
    /// How long a failed write of a checkpoint is repeated. Training continues meanwhile, so an outage
    /// of some minutes need not end the job.
    pub patience: Duration,
    /// Its keys, if it is encrypted.
    pub(crate) keys: Option<Arc<Keyring>>,
    /// Set once the key was compared with the store's.
    pub(crate) key_checked: Arc<OnceCell<()>>,
    /// What S3 keeps with the objects that are written.
    attributes: Attributes,
    /// See [`Store::for_project`].
    pub(crate) project_prefix: String,
    /// See [`Store::for_cluster`].
    pub(crate) cluster_tag: String,
    /// Given for a folder.
    mount: Option<MountedFolder>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The Debug of `inner` would show credentials.
        write!(f, "Store({}, {})", self.place, self.prefix)
    }
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    /// Its key, relative to the store's root.
    pub key: String,
    /// Its size.
    pub bytes: u64,
}

impl Store {
    /// Opens `file:///absolute/folder` (created if absent) or an address in a bucket, with the encryption
    /// key if one is configured. Sends no request; [`probe`](Self::probe) does.
    pub fn open(section: &StoreSection, uri: &str) -> Result<Self, StoreError> {
        let store = Self::open_plain(section, uri)?;
        Ok(match StoreKey::load(&section.encryption)? {
            Some(key) => store.encrypted(&key),
            None => store,
        })
    }

    /// Opens a bucket of users, which the cluster does not encrypt.
    pub(crate) fn bucket(section: &StoreSection, name: &str) -> Result<Self, StoreError> {
        Self::open_plain(section, &bucket_uri(name))
    }

    fn open_plain(section: &StoreSection, uri: &str) -> Result<Self, StoreError> {
        let bad = |problem: &str| StoreError::Uri { uri: uri.to_owned(), problem: problem.into() };
        if let Some(path) = uri.strip_prefix("file://").map(FsPath::new) {
            let (inner, folder): (Arc<dyn ObjectStore>, _) = match broker::key_of(path).as_deref() {
                Some("") => (Arc::new(broker::Folder), path.to_owned()),
                _ => local::open(uri, path)?,
            };
            let place = Arc::new(Place::Folder(folder));
            let mark = section.mark.clone().filter(|_| uri == section.uri);
            let mount = MountedFolder::new(inner, mark);
            let store =
                Self::plain(Arc::new(mount.clone()), Path::default(), place, section.patience.0);
            return Ok(Self { mount: Some(mount), ..store });
        }
        let Some((bucket, prefix)) = bucket_and_key(uri) else {
            return Err(bad(
                "expected `file:///folder` or `s3://bucket/prefix` (also `gs://`, `az://`)",
            ));
        };
        if bucket.is_empty() {
            return Err(bad("it names no bucket, expected `s3://bucket/prefix`"));
        }
        let prefix = Path::parse(prefix).map_err(|error| bad(&error.to_string()))?;
        let (inner, place, prefix) = match Cloud::open(section, bucket)? {
            Some(Cloud { store, place, root, .. }) => {
                let prefix: Path = root.parts().chain(prefix.parts()).collect();
                (store as Arc<dyn ObjectStore>, place, prefix)
            }
            None => s3::open(section, bucket).map(|(inner, place)| (inner, place, prefix))?,
        };
        Ok(Self::plain(inner, prefix, Arc::new(place), section.patience.0))
    }

    fn plain(
        inner: Arc<dyn ObjectStore>,
        prefix: Path,
        place: Arc<Place>,
        patience: Duration,
    ) -> Self {
        let (keys, key_checked, attributes, project_prefix) = Default::default();
        Self {
            inner,
            prefix,
            place,
            patience,
            keys,
            key_checked,
            attributes,
            project_prefix,
            mount: None,
            cluster_tag: String::new(),
        }
    }

    /// From now on, every operation of this process that has any patience waits for as long as its store is unavailable,
    /// and calls `report` every second. This is for processes that hold the only copy of their results.
    pub fn wait_out_outages(report: impl Fn() + Send + Sync + 'static) {
        OUTAGE_REPORTER.get_or_init(|| OutageReporter(Box::new(report)));
    }

    /// Makes a folder count as unavailable while it lacks the object `mark`, also for all clones.
    pub fn require_mark(&self, mark: Option<String>) {
        if let Some(mount) = &self.mount {
            mount.set_mark(mark);
        }
    }

    /// Fails if the store is a folder that lacks its mark. Code that writes to the folder directly calls this before and
    /// after that. The error names `key`.
    pub async fn check_mounted(&self, key: &str) -> Result<(), StoreError> {
        let Some(mount) = &self.mount else { return Ok(()) };
        mount.check().await.map_err(|error| self.attempt("write", key).failed(error))
    }

    /// The same store, whose new source folders and imported models get the [prefix](api::spec::prefix) of a project.
    #[must_use]
    pub fn for_project(self, prefix: &str) -> Self {
        Self { project_prefix: prefix.to_owned(), ..self }
    }

    /// The same store, whose newly imported models get the tag of a cluster.
    #[must_use]
    pub fn for_cluster(self, tag: &str) -> Self {
        Self { cluster_tag: tag.to_owned(), ..self }
    }

    /// The same store, for objects that need not survive a crash: a folder does not wait for the disk.
    pub(crate) fn unsynced(&self) -> Self {
        match self.folder().map(LocalFileSystem::new_with_prefix) {
            Some(Ok(inner)) => Self { inner: Arc::new(inner), ..self.clone() },
            _ => self.clone(),
        }
    }

    /// The same store, for threads that have no right to use it: its operations run on another runtime.
    pub fn on_runtime(&self, runtime: tokio::runtime::Handle) -> Self {
        let place = match &*self.place {
            // Nobody must open its files directly.
            Place::Folder(_) => Arc::new(Place::Other(self.place.to_string())),
            _ => self.place.clone(),
        };
        let inner = Arc::new(crate::elsewhere::Elsewhere { inner: self.inner.clone(), runtime });
        Self { inner, place, mount: None, ..self.clone() }
    }

    /// The same bucket of S3, whose new objects get this content type.
    pub(crate) fn typed(mut self, content_type: Option<&str>) -> Self {
        let typed = content_type.map(|text| (Attribute::ContentType, text.to_owned()));
        self.attributes = typed.into_iter().collect();
        self
    }

    /// The content type of an object of S3.
    pub(crate) async fn content_type(&self, key: &str) -> Result<Option<String>, StoreError> {
        let found = self.inner.get_opts(&self.path(key)?, GetOptions::new().with_head(true)).await;
        let found = found.map_err(|error| self.attempt("look up", key).failed(error))?;
        Ok(found.attributes.get(&Attribute::ContentType).map(|text| text.to_string()))
    }

    /// Wraps a store of the `object_store` library, such as one for tests. `name` appears in errors.
    pub fn with_inner(inner: Arc<dyn ObjectStore>, name: &str) -> Self {
        let place = Arc::new(Place::Other(name.to_owned()));
        Self::plain(inner, Path::default(), place, Duration::ZERO)
    }

    /// The same store, encrypted with `key`.
    pub fn encrypted(self, key: &StoreKey) -> Self {
        let keys = Arc::new(Keyring::new(key.clone()));
        let sealed = SealedStore::new(self.inner, self.prefix.clone(), Arc::clone(&keys));
        Self { inner: Arc::new(sealed), keys: Some(keys), key_checked: Arc::default(), ..self }
    }

    /// The store's name for messages.
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// The folder, if the store is one and does not encrypt: its files can be used directly, by way of
    /// [`broker::open`] in a rank or replica.
    pub fn plain_folder(&self) -> Option<&FsPath> {
        self.folder().filter(|_| self.keys.is_none())
    }

    /// The folder, if the store is one.
    pub fn folder(&self) -> Option<&FsPath> {
        match &*self.place {
            Place::Folder(path) => Some(path),
            _ => None,
        }
    }

    /// Writes an object, or replaces it. Readers see the old object or the new one. It is durable when
    /// this returns.
    pub async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.put_payload(key, bytes.into()).await
    }

    pub(crate) async fn put_payload(
        &self,
        key: &str,
        payload: PutPayload,
    ) -> Result<(), StoreError> {
        let attempt = self.attempt("write", key);
        let result =
            self.inner.put_opts(&self.path(key)?, payload, self.attributes.clone().into()).await;
        result.map(drop).map_err(|error| attempt.failed(error))
    }

    /// Begins an upload in parts. The object is not visible until the upload is completed.
    pub(crate) async fn put_multipart(
        &self,
        key: &str,
    ) -> Result<Box<dyn MultipartUpload>, StoreError> {
        let attempt = self.attempt("write", key);
        let result =
            self.inner.put_multipart_opts(&self.path(key)?, self.attributes.clone().into()).await;
        result.map_err(|error| attempt.failed(error))
    }

    /// Writes an object unless one with this key exists. Returns whether the object in the store is now
    /// the one that this call wrote.
    ///
    /// `bytes` must be unique to the caller (contain a nonce): if an answer is lost, the object is read
    /// back and compared, so two callers with equal bytes would both get `true`.
    pub async fn put_if_absent(&self, key: &str, bytes: Bytes) -> Result<bool, StoreError> {
        let attempt = self.attempt("create", key);
        let path = self.path(key)?;
        let mut unknown = attempt.unavailable("it answers conflicts without end".into(), true);
        for tries in 0..CREATE_ATTEMPTS_MAX {
            if tries > 0 {
                tokio::time::sleep(BACKOFF * (1 << tries)).await;
            }
            let options = PutOptions::from(PutMode::Create);
            match self.inner.put_opts(&path, bytes.clone().into(), options).await {
                Ok(_) => return Ok(true),
                // Another writer's object, or that of an earlier attempt here whose answer was lost. S3
                // also answers so (409) to two writes at once, after which there may be no object.
                Err(Error::AlreadyExists { .. }) => {
                    match self.get_bounded(key, bytes.len() as u64).await {
                        Ok(found) => return Ok(found == bytes),
                        Err(StoreError::TooLarge { .. }) => return Ok(false),
                        Err(error) if error.is_retryable() => unknown = error,
                        Err(StoreError::NotFound { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
                Err(error) => {
                    let error = attempt.failed(error);
                    if !error.is_retryable() {
                        return Err(error);
                    }
                    unknown = error;
                }
            }
        }
        Err(unknown)
    }

    /// Reads a whole object of at most 16 GiB.
    pub async fn get(&self, key: &str) -> Result<Bytes, StoreError> {
        self.get_bounded(key, GET_BYTES_MAX).await
    }

    /// Reads a whole object of at most `max` bytes. A larger one is an error and is not read.
    pub fn get_bounded<'a>(
        &'a self,
        key: &'a str,
        max: u64,
    ) -> BoxFuture<'a, Result<Bytes, StoreError>> {
        Box::pin(async move {
            let attempt = self.attempt("read", key);
            let found = self.inner.get(&self.path(key)?).await;
            let found = found.map_err(|error| attempt.failed(error))?;
            let bytes = found.meta.size;
            if bytes > max {
                return Err(StoreError::TooLarge { key: key.to_owned(), bytes, max });
            }
            let content = found.bytes().await.map_err(|error| attempt.failed(error))?;
            let content = attempt.complete(content, bytes)?;
            if is_encrypted(&content) {
                return Err(attempt.encryption("it is encrypted, and no key is configured".into()));
            }
            Ok(content)
        })
    }

    /// Reads a range of an object that must have `bytes` bytes in all, so that one that was cut off or
    /// replaced is noticed.
    pub async fn get_range(
        &self,
        key: &str,
        range: Range<u64>,
        bytes: u64,
    ) -> Result<Bytes, StoreError> {
        self.get_range_of(key, None, range, bytes).await
    }

    /// The same, and the object must still have the `version` from [`Store::head`].
    pub(crate) async fn get_range_of(
        &self,
        key: &str,
        version: Option<String>,
        range: Range<u64>,
        bytes: u64,
    ) -> Result<Bytes, StoreError> {
        let attempt = self.attempt("read", key);
        let expected = range.end.saturating_sub(range.start);
        let options = GetOptions::new().with_range(Some(range)).with_if_match(version);
        let found = self.inner.get_opts(&self.path(key)?, options).await;
        let found = found.map_err(|error| attempt.failed(error))?;
        if found.meta.size != bytes {
            let problem = format!("it has {} bytes, expected {bytes}", found.meta.size);
            return Err(StoreError::corrupt(key, problem));
        }
        let content = found.bytes().await.map_err(|error| attempt.failed(error))?;
        attempt.complete(content, expected)
    }

    /// The size of an object.
    pub async fn size(&self, key: &str) -> Result<u64, StoreError> {
        Ok(self.head(key).await?.0)
    }

    /// Its size, and a text that changes when it is replaced.
    pub(crate) async fn head(&self, key: &str) -> Result<(u64, Option<String>), StoreError> {
        let attempt = self.attempt("look up", key);
        let found = self.inner.head(&self.path(key)?).await;
        found.map(|meta| (meta.size, meta.e_tag)).map_err(|error| attempt.failed(error))
    }

    /// Every object below the folder `prefix`, sorted by key: `a/b` does not list `a/bc`. A folder that
    /// does not exist is empty.
    pub async fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        let mut found = self.collect(prefix, |object, _| object).await?;
        found.sort_by(|a, b| a.key.cmp(&b.key));
        // An encrypted log may have replaced a plain one a moment ago.
        found.dedup_by(|a, b| a.key == b.key);
        Ok(found)
    }

    /// The same keys in any order, each with a text that changes when the object is replaced, if the store has one.
    pub async fn versions(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, Option<String>)>, StoreError> {
        let version = |object: ObjectInfo, meta: &ObjectMeta| {
            let time = meta.last_modified.timestamp_millis();
            (object.key, meta.e_tag.as_ref().map(|tag| format!("{tag} {time}")))
        };
        self.collect(prefix, version).await
    }

    /// The same keys, each with the time at which its object was written, in milliseconds of Unix time.
    pub async fn times(&self, prefix: &str) -> Result<Vec<(String, u64)>, StoreError> {
        let timed = |object: ObjectInfo, meta: &ObjectMeta| {
            (object.key, meta.last_modified.timestamp_millis().max(0) as u64)
        };
        self.collect(prefix, timed).await
    }

    async fn collect<T>(
        &self,
        prefix: &str,
        make: fn(ObjectInfo, &ObjectMeta) -> T,
    ) -> Result<Vec<T>, StoreError> {
        let mut found = Vec::new();
        let listed = self.visit(prefix, |object, meta| {
            if found.len() == LIST_MAX {
                let problem = format!("more than {LIST_MAX} objects lie below it");
                return Err(StoreError::Key { key: prefix.to_owned(), problem });
            }
            found.push(make(object, meta));
            Ok(())
        });
        listed.await?;
        Ok(found)
    }

    /// Calls `each` for every object below a folder, however many there are.
    pub(crate) async fn visit(
        &self,
        prefix: &str,
        mut each: impl FnMut(ObjectInfo, &ObjectMeta) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let attempt = self.attempt("list", prefix);
        let mut stream = self.inner.list(Some(&self.path(prefix)?));
        while let Some(meta) = stream.try_next().await.map_err(|error| attempt.failed(error))? {
            if let Some(key) = self.key(&meta.location) {
                each(ObjectInfo { key, bytes: meta.size }, &meta)?;
            }
        }
        Ok(())
    }

    /// Whether there is an object below a folder.
    pub(crate) async fn list_any(&self, prefix: &str) -> Result<bool, StoreError> {
        let path = self.path(prefix)?;
        let first = self.inner.list(Some(&path)).try_next().await;
        let first = first.map_err(|error| self.attempt("list", prefix).failed(error))?;
        Ok(first.is_some())
    }

    /// Deletes an object. It is no error if there is none.
    pub async fn delete(&self, key: &str) -> Result<(), StoreError> {
        let attempt = self.attempt("delete", key);
        match self.inner.delete(&self.path(key)?).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(attempt.failed(error)),
        }
    }

    /// Deletes objects in batches, in any order. It is no error if some are gone.
    pub async fn delete_all(&self, keys: Vec<String>) -> Result<(), StoreError> {
        let paths: Vec<_> = keys.iter().map(|key| self.path(key)).collect();
        self.delete_paths(stream::iter(paths).boxed()).await
    }

    /// Deletes the objects below a folder except those that `stays` selects, and then the folder if it
    /// is empty. Returns whether anything was deleted or the folder was empty before.
    ///
    /// It deletes while it lists, so there is no limit to their number, and a call that was cut off leaves less for the next.
    pub fn delete_below<'a>(
        &'a self,
        prefix: &'a str,
        stays: impl Fn(&str) -> bool + Send + 'a,
    ) -> BoxFuture<'a, Result<bool, StoreError>> {
        Box::pin(async move {
            let (mut has_kept, mut has_deleted) = (false, false);
            let (kept, deleted) = (&mut has_kept, &mut has_deleted);
            let choose = move |meta: ObjectMeta| {
                let goes = self.key(&meta.location).is_some_and(|key| !stays(&key));
                (*kept, *deleted) = (*kept || !goes, *deleted || goes);
                ready(Ok(goes.then_some(meta.location)))
            };
            let listed = self.inner.list(Some(&self.path(prefix)?));
            let listed = listed.map_err(move |error| self.attempt("list", prefix).failed(error));
            let paths = listed.try_filter_map(choose).boxed();
            self.delete_paths(paths).await?;
            if let Some(folder) = self.folder() {
                match broker::key_of(&folder.join(prefix)) {
                    // An empty folder does no harm.
                    Some(key) => drop(broker::ask(&broker::Request::Tidy(key), &[])),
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
        let batches = paths.try_chunks(DELETED_AT_ONCE).map_err(|error| error.1);
        let delete = move |paths: Vec<Path>| self.delete_batch(paths);
        Box::pin(batches.try_for_each_concurrent(BATCHES_AT_ONCE, delete))
    }

    async fn delete_batch(&self, paths: Vec<Path>) -> Result<(), StoreError> {
        let mut results = self.inner.delete_stream(stream::iter(paths.clone()).map(Ok).boxed());
        let mut position = 0;
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(Error::NotFound { .. }) => position += 1,
                Err(error) => {
                    let key = paths.get(position).and_then(|path| self.key(path));
                    return Err(self.attempt("delete", &key.unwrap_or_default()).failed(error));
                }
            }
        }
        Ok(())
    }

    /// If the store is a folder, removes the folders that deleted objects have left at `prefix`.
    pub fn remove_empty_folders(&self, prefix: &str) {
        if let (Some(folder), Ok(path)) = (self.folder(), Path::parse(prefix)) {
            local::remove_empty(&folder.join(path.as_ref()));
        }
    }

    /// An operation on an object, which its errors name.
    pub fn attempt<'a>(&'a self, operation: &'static str, key: &'a str) -> Attempt<'a> {
        Attempt { place: &self.place, operation, key }
    }

    fn path(&self, key: &str) -> Result<Path, StoreError> {
        let parsed = Path::parse(key).map_err(|error| StoreError::Key {
            key: key.chars().take(200).collect(),
            problem: error.to_string(),
        })?;
        Ok(self.prefix.parts().chain(parsed.parts()).collect())
    }

    /// The reverse of `path`; `None` for a path outside the prefix.
    fn key(&self, location: &Path) -> Option<String> {
        let parts = location.prefix_match(&self.prefix)?;
        let path: Path = parts.collect();
        Some(path.to_string())
    }
}
