//! Streaming reads and writes of individual objects in user buckets, including their content types.

mod folders;

use std::collections::HashMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use api::config::StoreSection;
use api::lock;
use api::spec::buckets::is_outside_s3;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;

use crate::blocking::run_blocking;
use crate::broker::{self, BrokerRequest};
use crate::buckets::{
    BucketBackend, has_files, key_conflict_error, prepare_object_path, split_uri,
};
use crate::encryption::bucket_files::{BucketFileReader, FileEncryptor};
use crate::error::{ErrorContext, StoreError, StoreLocation};
use crate::store::{Store, with_retries};

/// The folder of object attributes, next to the local buckets. The name cannot clash, because
/// bucket names never start with a period.
pub const ATTRIBUTES_FOLDER: &str = ".attributes";
/// The folder of uploads in progress, next to the local buckets.
pub const UPLOADS_FOLDER: &str = ".uploads";
/// The smallest part size that S3 accepts.
const PART_BYTES: usize = 5 << 20;

/// The content of an object.
pub type ContentStream = BoxStream<'static, Result<Bytes, StoreError>>;

/// Accesses objects in any bucket. Clones share connections.
#[derive(Clone, Debug)]
pub struct ObjectClient {
    backend: BucketBackend,
    config: Arc<StoreSection>,
    /// Open remote buckets, by name.
    remote_buckets: Arc<Mutex<HashMap<String, Store>>>,
}

enum ObjectLocation {
    /// The object's path and the folder that holds all buckets.
    File(PathBuf, PathBuf),
    /// The remote bucket and the object's key.
    Server(Store, String),
}

/// Returns the name of the file in [`ATTRIBUTES_FOLDER`] for this version of an object. Each
/// version gets its own name, so a replaced object never shows its predecessor's attributes.
pub fn version_id(buckets_root: &Path, path: &Path, metadata: &Metadata) -> String {
    let path = path.strip_prefix(buckets_root).unwrap_or(path).display();
    let fingerprint =
        format!("{path} {} {} {}", metadata.len(), metadata.mtime(), metadata.mtime_nsec());
    api::hex(&Sha256::digest(fingerprint)[..16])
}

impl ObjectClient {
    /// Creates a client for a store's buckets.
    pub fn from_config(store: &StoreSection) -> Self {
        Self {
            backend: BucketBackend::from_config(store),
            config: Arc::new(store.clone()),
            remote_buckets: Arc::default(),
        }
    }

    fn locate(&self, uri: &str) -> Result<ObjectLocation, StoreError> {
        let invalid_uri_error =
            || StoreError::InvalidAddress(format!("cannot use `{uri}`: expected s3://BUCKET/KEY"));
        let (name, key) = split_uri(uri)
            .filter(|(name, _)| !name.starts_with('.'))
            .ok_or_else(invalid_uri_error)?;
        if let (BucketBackend::Folder(buckets_root), false) = (&self.backend, is_outside_s3(uri)) {
            return Ok(ObjectLocation::File(
                buckets_root.join(name).join(key),
                buckets_root.clone(),
            ));
        }

        let mut remote_buckets = lock(&self.remote_buckets);
        let bucket = match remote_buckets.get(name) {
            Some(bucket) => bucket.clone(),
            None => Store::open_bucket(&self.config, name)?,
        };
        remote_buckets.insert(name.to_owned(), bucket.clone());
        Ok(ObjectLocation::Server(bucket, key.to_owned()))
    }

    /// Fails if objects clearly cannot be written under `uri`.
    pub async fn check_writable(&self, uri: &str) -> Result<(), StoreError> {
        match self.locate(uri)? {
            ObjectLocation::Server(bucket, key) => {
                with_retries(|| bucket.has_objects(&key)).await.map(drop)
            }
            ObjectLocation::File(path, _) if path.ancestors().any(Path::is_file) => {
                Err(key_conflict_error(uri))
            }
            ObjectLocation::File(..) => Ok(()),
        }
    }

    /// Returns an object's size and content. The content never mixes two versions.
    pub async fn open(&self, uri: &str) -> Result<(u64, ContentStream), StoreError> {
        let (path, buckets_root) = match self.locate(uri)? {
            ObjectLocation::File(path, buckets_root) => (path, buckets_root),
            ObjectLocation::Server(bucket, key) => {
                let object = bucket.open_object(&key).await?;
                return Ok((object.bytes, object.read(0..object.bytes)));
            }
        };

        let open = move || {
            let file = BucketFileReader::open(&path)?;
            if file.metadata.is_file() { Ok(file) } else { Err(ErrorKind::NotFound.into()) }
        };
        let file = run_blocking(open)
            .await
            .map_err(|error| convert_io_error(&buckets_root, "read", uri, &error))?;

        let bytes = file.bytes;
        let uri = uri.to_owned();
        let chunks = file.stream(0..bytes);
        Ok((
            bytes,
            chunks
                .map_err(move |error| convert_io_error(&buckets_root, "read", &uri, &error))
                .boxed(),
        ))
    }

    /// Returns the content type that an object was written with, if any.
    pub async fn content_type(&self, uri: &str) -> Result<Option<String>, StoreError> {
        let (path, buckets_root) = match self.locate(uri)? {
            ObjectLocation::File(path, buckets_root) => (path, buckets_root),
            ObjectLocation::Server(bucket, key) => {
                return with_retries(|| bucket.content_type(&key)).await;
            }
        };

        let read = move || match broker::brokered_key(&path) {
            Some(key) => broker::request_value(&BrokerRequest::ContentType(key)),
            None => Ok(read_content_type(&buckets_root, &path)),
        };
        Ok(run_blocking(read).await.unwrap_or_default())
    }

    /// Writes or replaces an object. Nothing changes if the content stream fails. A missing local
    /// bucket is created.
    pub fn put<'a>(
        &'a self,
        uri: &'a str,
        content_type: Option<&'a str>,
        content: ContentStream,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        self.write(uri, content_type, content, true)
    }

    /// Writes an object like `put`, but fails if it already exists when the content stream ends.
    pub async fn put_new(&self, uri: &str, content: ContentStream) -> Result<(), StoreError> {
        self.write(uri, None, content, false).await
    }

    fn write<'a>(
        &'a self,
        uri: &'a str,
        content_type: Option<&'a str>,
        mut content: ContentStream,
        may_replace: bool,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let (path, buckets_root) = match self.locate(uri)? {
                ObjectLocation::File(path, _)
                    if has_files(&path) || path.ancestors().skip(1).any(Path::is_file) =>
                {
                    return Err(key_conflict_error(uri));
                }
                ObjectLocation::File(path, buckets_root) => (path, buckets_root),
                ObjectLocation::Server(bucket, key) => {
                    if !may_replace {
                        // Not every server supports conditional multipart uploads, so check just
                        // before completing.
                        let absence_check =
                            check_absent(bucket.clone(), key.clone(), uri.to_owned());
                        content = content.chain(futures::stream::once(absence_check)).boxed();
                    }
                    return bucket
                        .with_content_type(content_type)
                        .put_parts(&key, PART_BYTES, content)
                        .await;
                }
            };

            let root = buckets_root.clone();
            let uploads = buckets_root.join(UPLOADS_FOLDER);
            let write_error = |error: io::Error| convert_io_error(&root, "write", uri, &error);
            let commit_error = |error: io::Error| match error.kind() {
                ErrorKind::AlreadyExists if !may_replace => already_exists_error(uri),
                _ => write_error(error),
            };

            let content_type = content_type.map(str::to_owned);
            if let Some(key) = broker::brokered_key(&path) {
                return broker::file_writer::write_file(
                    &path,
                    key,
                    content_type,
                    may_replace,
                    content,
                    commit_error,
                )
                .await;
            }

            let create_staging_file = move || {
                fs::create_dir_all(&uploads)?;
                // Let other users' processes read the file, subject to the umask.
                tempfile::Builder::new()
                    .permissions(Permissions::from_mode(0o666))
                    .tempfile_in(uploads)
            };
            let mut staging_file = run_blocking(create_staging_file).await.map_err(write_error)?;

            let mut encryptor = FileEncryptor::new(&path).map_err(write_error)?;
            while let Some(bytes) = content.try_next().await? {
                let bytes = encryptor.push(bytes).map_err(write_error)?;
                staging_file =
                    run_blocking(move || staging_file.write_all(&bytes).map(|()| staging_file))
                        .await
                        .map_err(write_error)?;
            }

            let finish = move || {
                staging_file.write_all(&encryptor.finish()?)?;
                commit_staging_file(staging_file, &buckets_root, &path, content_type, may_replace)
            };
            run_blocking(finish).await.map_err(commit_error)
        })
    }
}

/// Returns the content type of the object at `path`.
pub(crate) fn read_content_type(buckets_root: &Path, path: &Path) -> Option<String> {
    let attributes_json = fs::read(buckets_root.join(ATTRIBUTES_FOLDER).join(version_id(
        buckets_root,
        path,
        &path.metadata().ok()?,
    )));
    let attributes: Value = serde_json::from_slice(&attributes_json.ok()?).ok()?;
    attributes["headers"]["content-type"].as_str().map(str::to_owned)
}

fn already_exists_error(uri: &str) -> StoreError {
    StoreError::InvalidAddress(format!("`{uri}` was created concurrently, and was not overwritten"))
}

/// Returns an empty final chunk for an upload, or an error if the object exists.
async fn check_absent(bucket: Store, key: String, uri: String) -> Result<Bytes, StoreError> {
    match with_retries(|| bucket.size(&key)).await {
        Err(error) if error.is_not_found() => Ok(Bytes::new()),
        result => Err(result.err().unwrap_or_else(|| already_exists_error(&uri))),
    }
}

/// Records the content type, and durably renames a finished staging file to `path`.
pub(crate) fn commit_staging_file(
    staging_file: NamedTempFile,
    buckets_root: &Path,
    path: &Path,
    content_type: Option<String>,
    may_replace: bool,
) -> io::Result<()> {
    // Set a precise modification time, on which `version_id` depends. The file system's own
    // timestamps are too coarse to distinguish two versions.
    staging_file.as_file().set_modified(SystemTime::now())?;
    if let Some(content_type) = content_type {
        let version = version_id(buckets_root, path, &staging_file.as_file().metadata()?);
        // The suffix signals to clients that this ETag is not an MD5 of the content.
        let e_tag = format!("{version}-1");
        let headers = json!({ "content-type": content_type });
        let attributes = json!({ "e_tag": e_tag, "headers": headers, "checksums": {} });
        fs::create_dir_all(buckets_root.join(ATTRIBUTES_FOLDER))?;
        fs::write(buckets_root.join(ATTRIBUTES_FOLDER).join(version), attributes.to_string())?;
    }

    staging_file.as_file().sync_all()?;
    let created_folder_count =
        path.ancestors().skip(1).take_while(|folder| !folder.is_dir()).count();
    prepare_object_path(path)?;
    if may_replace { staging_file.persist(path) } else { staging_file.persist_noclobber(path) }?;
    // Sync the object's folder, and the parent of each folder that was just created.
    path.ancestors()
        .skip(1)
        .take(created_folder_count + 1)
        .try_for_each(|it| File::open(it)?.sync_all())
}

fn convert_io_error(
    buckets_root: &Path,
    operation: &'static str,
    uri: &str,
    error: &io::Error,
) -> StoreError {
    let location = StoreLocation::Folder(buckets_root.to_owned());
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory if operation == "read" => {
            StoreError::NotFound { key: uri.to_owned(), location }
        }
        _ => ErrorContext { location: &location, operation, key: uri }.convert_io_error(error),
    }
}
