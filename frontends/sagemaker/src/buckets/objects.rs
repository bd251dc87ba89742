//! Stores S3 objects as files. All coordinators share the folder, and job results are copied into
//! it directly.
//!
//! An object becomes visible through a rename, after its checksums are verified. Its attributes are
//! in a file named after its path, size and modification time, so they never describe different
//! content.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::http::HeaderMap;
use base64::prelude::{BASE64_STANDARD, Engine};
use s3s::crypto::{Checksum, Md5};
use s3s::dto::{ETag, ETagCondition, StreamingBlob, Timestamp};
use s3s::path::check_bucket_name;
use s3s::{S3Error, S3ErrorCode, S3Request, S3Result, s3_error};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use store::bucket_files::{BucketFileReader, FileEncryptor};
use store::buckets::{
    DEFAULT_BUCKET, KEY_CONFLICT_MESSAGE, find_keys, has_files, is_valid_path, prepare_object_path,
    remove_empty_tree,
};
use store::objects::ATTRIBUTES_FOLDER;
pub(super) use store::objects::UPLOADS_FOLDER;
use tempfile::TempPath;
use tokio::io::AsyncWriteExt;
use tokio_stream::StreamExt;

use super::checksums::{self, Checksums, checksums_in};
use super::tags::{self, Tags};

/// An object whose key ends with a slash is stored under this directory as a `FOLDER_OBJECT_FILE`,
/// where jobs do not see it.
const FOLDER_OBJECTS_DIR: &str = ".folders";
const FOLDER_OBJECT_FILE: &str = ".cohort-folder";
/// The request headers that are stored with an object, in addition to user metadata.
const STORED_HEADERS: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];

/// The root folder that contains the buckets.
#[derive(Clone)]
pub(super) struct LocalBuckets(pub(super) PathBuf);

/// An object's metadata.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct StoredAttributes {
    pub(super) e_tag: String,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) checksums: Checksums,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) tags: Tags,
    /// The multipart upload that created the object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) upload: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) parts: Vec<PartInfo>,
    /// The checksum algorithm of a multipart upload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) algorithm: Option<String>,
    /// Whether an upload's checksum covers the content rather than the parts' checksums.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "is_full")]
    pub(super) is_full_object_checksum: bool,
}

/// The size and checksums of one part of an object.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PartInfo {
    pub(super) bytes: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) checksums: Checksums,
}

/// A write's `If-Match` and `If-None-Match` conditions on the object that it replaces.
#[derive(Default)]
pub(super) struct WritePreconditions {
    pub(super) if_match: Option<ETagCondition>,
    pub(super) if_none_match: Option<ETagCondition>,
}

/// An open object. Its content does not change if the object is replaced.
pub(super) struct OpenObject {
    file: BucketFileReader,
    pub(super) bytes: u64,
    pub(super) modified: Timestamp,
    pub(super) attributes: StoredAttributes,
}

/// An object that is being written and is not visible yet.
pub(super) struct PendingObject {
    file: tokio::fs::File,
    path: TempPath,
    encryptor: FileEncryptor,
    pub(super) attributes: StoredAttributes,
}

impl LocalBuckets {
    pub(super) fn new(folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(folder.join(ATTRIBUTES_FOLDER))?;
        fs::create_dir_all(folder.join(UPLOADS_FOLDER))?;
        fs::create_dir_all(folder.join(DEFAULT_BUCKET))?;
        Ok(Self(folder.to_owned()))
    }

    /// Runs disk I/O on a blocking thread.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> S3Result<T> + Send + 'static,
    ) -> S3Result<T> {
        let buckets = self.clone();
        tokio::task::spawn_blocking(move || work(buckets)).await.map_err(S3Error::internal_error)?
    }

    pub(super) fn bucket_path(&self, name: &str) -> S3Result<PathBuf> {
        let path = self.0.join(name);
        (check_bucket_name(name) && path.is_dir())
            .then_some(path)
            .ok_or_else(|| s3_error!(NoSuchBucket, "The specified bucket does not exist"))
    }

    pub(super) fn remove_bucket(&self, name: &str) -> S3Result<()> {
        let folders = [self.0.join(FOLDER_OBJECTS_DIR).join(name), self.bucket_path(name)?];
        if folders.iter().any(|folder| has_files(folder)) {
            return Err(s3_error!(BucketNotEmpty, "The bucket you tried to delete is not empty"));
        }
        folders
            .iter()
            .filter(|it| it.exists())
            .try_for_each(|it| remove_empty_tree(it))
            .map_err(io_to_s3_error)
    }

    /// Returns the path of an object's file.
    pub(super) fn object_path(&self, bucket: &str, key: &str) -> S3Result<PathBuf> {
        let folder = self.bucket_path(bucket)?;
        if !is_valid_path(key.strip_suffix('/').unwrap_or(key)) || key.contains('\0') {
            return Err(s3_error!(
                InvalidRequest,
                "keys cannot have empty segments, `.` or `..` here"
            ));
        }

        Ok(match key.ends_with('/') {
            true => self.0.join(FOLDER_OBJECTS_DIR).join(bucket).join(key).join(FOLDER_OBJECT_FILE),
            false => folder.join(key),
        })
    }

    /// Lists a bucket's keys that start with `prefix`, unsorted.
    pub(super) fn list_keys(&self, bucket: &str, prefix: &str) -> S3Result<Vec<String>> {
        let mut keys = Vec::new();
        let mut folders = Vec::new();
        find_keys(&self.bucket_path(bucket)?, "", prefix, &mut keys).map_err(io_to_s3_error)?;
        find_keys(&self.0.join(FOLDER_OBJECTS_DIR).join(bucket), "", prefix, &mut folders)
            .map_err(io_to_s3_error)?;
        let folders = folders.iter().filter_map(|file| file.strip_suffix(FOLDER_OBJECT_FILE));
        keys.extend(folders.filter(|key| key.starts_with(prefix)).map(str::to_owned));
        Ok(keys)
    }

    /// Locks an object across all coordinators until the returned file is closed. Objects share 256
    /// locks.
    fn lock(&self, path: &Path) -> io::Result<store::LockFile> {
        let path = path.strip_prefix(&self.0).unwrap_or(path).as_os_str();
        let name = format!("lock-{:02x}", Sha256::digest(path.as_encoded_bytes())[0]);
        let file = store::LockFile::open(&self.0.join(ATTRIBUTES_FOLDER).join(name))?;
        file.lock()?;
        Ok(file)
    }

    pub(super) fn open(&self, path: &Path) -> S3Result<OpenObject> {
        let file = BucketFileReader::open(path).map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => s3_error!(NoSuchKey),
            _ => io_to_s3_error(error),
        })?;
        let metadata = file.metadata.clone();
        if !metadata.is_file() {
            return Err(s3_error!(NoSuchKey));
        }

        let version = self.version(path, &metadata);
        let attributes_json =
            fs::read(self.0.join(ATTRIBUTES_FOLDER).join(&version)).unwrap_or_default();
        // Job results have no attributes file. The `-1` suffix makes the ETag look like that of a
        // multipart upload, so clients do not take it for an MD5 of the content.
        let fallback_attributes =
            |_| StoredAttributes { e_tag: format!("{version}-1"), ..StoredAttributes::default() };
        let attributes =
            serde_json::from_slice(&attributes_json).unwrap_or_else(fallback_attributes);
        let modified =
            UNIX_EPOCH + Duration::from_secs(u32::try_from(metadata.mtime()).map_or(0, u64::from));
        Ok(OpenObject { bytes: file.bytes, file, modified: modified.into(), attributes })
    }

    fn version(&self, path: &Path, metadata: &fs::Metadata) -> String {
        store::objects::version_id(&self.0, path, metadata)
    }

    fn attributes_path(&self, path: &Path, metadata: &fs::Metadata) -> PathBuf {
        self.0.join(ATTRIBUTES_FOLDER).join(self.version(path, metadata))
    }

    pub(super) fn create_pending(&self, attributes: StoredAttributes) -> S3Result<PendingObject> {
        // Workers running as other users must be able to read the file, subject to the umask.
        let temp_file = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(self.0.join(UPLOADS_FOLDER));
        let (file, path) = temp_file.map_err(io_to_s3_error)?.into_parts();
        let encryptor = FileEncryptor::new(&self.0.join(UPLOADS_FOLDER)).map_err(io_to_s3_error)?;
        Ok(PendingObject { file: file.into(), path, encryptor, attributes })
    }

    /// Writes a request body and verifies its checksums. `extra_checksum` is the header name of one
    /// more checksum to compute.
    pub(super) async fn receive<T>(
        &self,
        body: Option<StreamingBlob>,
        request: &S3Request<T>,
        extra_checksum: Option<String>,
    ) -> S3Result<PendingObject> {
        let mut headers = request.headers.clone();
        let mut hasher = checksums::new_hasher(|name| {
            headers.contains_key(name)
                || headers.get("x-amz-trailer").is_some_and(|trailer| *trailer == name)
                || extra_checksum.as_deref() == Some(name)
        });

        let mut pending = self.create_pending(StoredAttributes::from_headers(&headers))?;
        let mut md5 = Md5::new();
        let update_hashes = |bytes: &[u8]| {
            md5.update(bytes);
            hasher.update(bytes);
        };
        pending.append(body.ok_or_else(|| s3_error!(IncompleteBody))?, update_hashes).await?;
        headers
            .extend(request.trailing_headers.as_ref().and_then(|it| it.take()).unwrap_or_default());

        let md5 = md5.finalize();
        pending.attributes.e_tag = api::hex(md5);
        pending.attributes.checksums = checksums_in!(hasher.finalize());
        let md5 = ("content-md5".to_owned(), BASE64_STANDARD.encode(md5));
        for (name, sum) in pending.attributes.checksums.clone().into_iter().chain([md5]) {
            if headers.get(&name).is_some_and(|client_sum| *client_sum != sum) {
                return Err(s3_error!(
                    BadDigest,
                    "{name} does not match the content, which has {sum}"
                ));
            }
        }
        Ok(pending)
    }

    /// Makes an object visible.
    pub(super) async fn commit(
        &self,
        pending: PendingObject,
        destination: &Path,
        conditions: WritePreconditions,
    ) -> S3Result<Option<ETag>> {
        let PendingObject { mut file, path, encryptor, attributes } = pending;
        file.write_all(&encryptor.finish().map_err(io_to_s3_error)?)
            .await
            .map_err(io_to_s3_error)?;
        file.flush().await.map_err(io_to_s3_error)?;
        file.sync_all().await.map_err(io_to_s3_error)?;

        let file = file.into_std().await;
        let destination = destination.to_owned();
        self.run_blocking(move |buckets| {
            let _lock = match buckets.lock(&destination) {
                Err(error) if conditions.if_match.is_some() => {
                    return Err(s3_error!(NotImplemented, "If-Match needs file locks: {error}"));
                }
                // Other writes work on a file system without locks, too.
                lock => lock,
            };
            conditions.check(&buckets, &destination)?;

            // The modification time identifies the version, so set it explicitly. The file system's
            // own clock is too coarse to distinguish two quick writes.
            file.set_modified(SystemTime::now()).map_err(io_to_s3_error)?;
            let must_not_exist = conditions.if_none_match.is_some_and(|it| it.is_any());
            buckets.rename(path, &destination, &attributes, must_not_exist)?;
            Ok(Some(ETag::Strong(attributes.e_tag)))
        })
        .await
    }

    /// Moves a finished file into place. With `must_not_exist`, nothing is replaced, not even a job
    /// result, which is written without the lock.
    fn rename(
        &self,
        temp_path: TempPath,
        destination: &Path,
        attributes: &StoredAttributes,
        must_not_exist: bool,
    ) -> S3Result<()> {
        prepare_object_path(destination).map_err(io_to_s3_error)?;
        let old_attributes = destination
            .metadata()
            .ok()
            .map(|metadata| self.attributes_path(destination, &metadata));
        let new_attributes = self.attributes_path(
            destination,
            &File::open(&temp_path).and_then(|it| it.metadata()).map_err(io_to_s3_error)?,
        );
        fs::write(&new_attributes, serde_json::json!(attributes).to_string())
            .map_err(io_to_s3_error)?;

        let result = if must_not_exist {
            temp_path.persist_noclobber(destination)
        } else {
            temp_path.persist(destination)
        };
        if old_attributes.as_ref() != Some(&new_attributes) {
            let stale_attributes =
                if result.is_ok() { old_attributes } else { Some(new_attributes) };
            // Job results have no attributes file, so ignore errors.
            let _ = stale_attributes.map(fs::remove_file);
        }

        result.map_err(|failure| match failure.error.kind() {
            ErrorKind::AlreadyExists => s3_error!(PreconditionFailed),
            _ => io_to_s3_error(failure.error),
        })
    }

    /// Replaces an object's tags, and changes nothing else about it.
    pub(super) fn set_tags(&self, path: &Path, tags: Tags) -> S3Result<()> {
        let _lock = self.lock(path);
        let object = self.open(path)?;
        let attributes_path = self.attributes_path(path, &object.file.metadata);
        let attributes = StoredAttributes { tags, ..object.attributes };

        // Readers do not take the lock, so they must never see a partly written file.
        let temp_file = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(self.0.join(UPLOADS_FOLDER))
            .map_err(io_to_s3_error)?;
        fs::write(&temp_file, serde_json::json!(attributes).to_string()).map_err(io_to_s3_error)?;
        temp_file.as_file().sync_all().map_err(io_to_s3_error)?;
        temp_file.persist(attributes_path).map(drop).map_err(|it| io_to_s3_error(it.error))
    }

    /// Deletes an object if it exists. Its folder stays, because another request may be about to
    /// write there.
    pub(super) fn remove(
        &self,
        path: &Path,
        precondition: impl Fn(&OpenObject) -> bool,
    ) -> S3Result<()> {
        let _lock = self.lock(path);
        if self.open(path).is_ok_and(|object| !precondition(&object)) {
            return Err(s3_error!(PreconditionFailed));
        }

        let Some(metadata) = path.metadata().ok().filter(fs::Metadata::is_file) else {
            return Ok(());
        };
        let _ = fs::remove_file(self.attributes_path(path, &metadata));
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(io_to_s3_error(error)),
            _ => Ok(()),
        }
    }
}

impl WritePreconditions {
    pub(super) fn from_headers(headers: &HeaderMap) -> S3Result<Self> {
        let read = |name: &str| {
            let condition =
                headers.get(name).map(|it| ETagCondition::parse_http_header(it.as_bytes()));
            condition
                .transpose()
                .map_err(|_| s3_error!(InvalidArgument, "{name} is not a valid ETag"))
        };
        Ok(Self { if_match: read("if-match")?, if_none_match: read("if-none-match")? })
    }

    pub(super) fn check(&self, buckets: &LocalBuckets, path: &Path) -> S3Result<()> {
        if self.if_match.is_none() && self.if_none_match.is_none() {
            return Ok(());
        }

        let object = match buckets.open(path) {
            Err(error) if *error.code() == S3ErrorCode::NoSuchKey && self.if_match.is_none() => {
                return Ok(());
            }
            object => object?,
        };
        match (
            object.matches_version(&self.if_match, &None),
            object.matches_version(&self.if_none_match, &None),
        ) {
            (Some(false), _) | (_, Some(true)) => Err(s3_error!(PreconditionFailed)),
            _ => Ok(()),
        }
    }
}

impl StoredAttributes {
    /// Extracts an object's attributes from request headers.
    pub(super) fn from_headers(headers: &HeaderMap) -> Self {
        let stored_headers = headers.iter().filter_map(|(name, value)| {
            let name = name.as_str();
            let mut value = str::from_utf8(value.as_bytes()).ok()?.to_owned();
            if name == "content-encoding" {
                // `aws-chunked` describes the request, not the object.
                let encodings =
                    value.split(',').filter(|encoding| encoding.trim() != "aws-chunked");
                value = encodings
                    .map(str::to_owned)
                    .reduce(|joined, encoding| format!("{joined},{encoding}"))?;
                value = value.trim().to_owned();
            }
            (STORED_HEADERS.contains(&name) || name.starts_with("x-amz-meta-"))
                .then(|| (name.to_owned(), value))
        });
        Self {
            headers: stored_headers.collect(),
            tags: tags::from_header(headers),
            ..Self::default()
        }
    }
}

impl OpenObject {
    /// Returns whether the file is encrypted. One that somebody copied into the folder is not.
    pub(super) fn is_encrypted(&self) -> bool {
        self.file.metadata.len() != self.bytes
    }

    pub(super) fn e_tag(&self) -> Option<ETag> {
        Some(ETag::Strong(self.attributes.e_tag.clone()))
    }

    /// Returns whether the object matches `e_tag` or, without one, is unmodified since `time`.
    /// Returns `None` if neither is given.
    pub(super) fn matches_version(
        &self,
        e_tag: &Option<ETagCondition>,
        time: &Option<Timestamp>,
    ) -> Option<bool> {
        let is_same = |it: &ETagCondition| {
            it.as_etag().is_none_or(|tag| tag.value() == self.attributes.e_tag)
        };
        e_tag.as_ref().map(is_same).or(time.as_ref().map(|time| self.modified <= *time))
    }

    /// Streams the content, or a range of it.
    pub(super) fn read(self, range: Option<Range<u64>>) -> S3Result<StreamingBlob> {
        let range = range.unwrap_or(0..self.bytes);
        Ok(StreamingBlob::wrap(self.file.stream(range)))
    }
}

impl PendingObject {
    pub(super) async fn append(
        &mut self,
        mut body: StreamingBlob,
        mut update_hashes: impl FnMut(&[u8]),
    ) -> S3Result<()> {
        while let Some(bytes) = body.next().await {
            let bytes = bytes.map_err(|error| s3_error!(IncompleteBody, "{error}"))?;
            update_hashes(&bytes);
            let bytes = self.encryptor.push(bytes).map_err(io_to_s3_error)?;
            self.file.write_all(&bytes).await.map_err(io_to_s3_error)?;
        }
        Ok(())
    }
}

/// Returns the sorted entry names in a folder.
pub(super) fn list_names(folder: &Path) -> S3Result<Vec<String>> {
    let entries = store::nfs::read_dir(folder).map_err(io_to_s3_error)?.flatten();
    let mut names: Vec<_> = entries.filter_map(|it| it.file_name().into_string().ok()).collect();
    names.sort();
    Ok(names)
}

pub(super) fn io_to_s3_error(error: io::Error) -> S3Error {
    match error.kind() {
        ErrorKind::NotADirectory | ErrorKind::IsADirectory | ErrorKind::AlreadyExists => {
            s3_error!(InvalidRequest, "{KEY_CONFLICT_MESSAGE}")
        }
        ErrorKind::InvalidFilename => {
            s3_error!(KeyTooLongError, "each key segment can have at most 255 bytes here")
        }
        _ => s3_error!(ServiceUnavailable, "{error}"),
    }
}
