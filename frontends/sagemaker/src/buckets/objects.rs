//! Objects of S3 as files. All coordinators share the folder, and the results of jobs are copied into it directly.
//!
//! An object appears by a rename, after its checksums were verified. Its attributes are in a file that is named after its path,
//! length and time, so they never describe other content.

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
use store::bucket_files::{Reader, Sealer};
use store::buckets::{CONFLICT, find_keys, has_files, is_path, make_room, remove_empty};
use store::objects::ATTRIBUTES;
pub(super) use store::objects::UPLOADS;
use tempfile::TempPath;
use tokio::io::AsyncWriteExt;
use tokio_stream::StreamExt;

use super::checksums::{self, Checksums, checksums_in};

/// Objects whose keys end with a slash are files of the second name below the first, where jobs do not see them.
const FOLDERS: &str = ".folders";
const FOLDER_OBJECT: &str = ".cohort-folder";
/// Headers of a request that are stored with its object, besides the user's metadata.
const STORED: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];

/// The folder with the buckets.
#[derive(Clone)]
pub(super) struct Objects(pub(super) PathBuf);

/// What is known about an object besides its content.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Attributes {
    pub(super) e_tag: String,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) checksums: Checksums,
    /// The multipart upload that has made it, and its parts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) upload: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) parts: Vec<Piece>,
    /// Of an upload: the algorithm of its checksum, and whether that is of the content instead of the parts' checksums.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) algorithm: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_full: bool,
}

/// What an object remembers of a part.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Piece {
    pub(super) bytes: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) checksums: Checksums,
}

/// What a write expects of the object that it replaces: `If-Match` and `If-None-Match`.
#[derive(Default)]
pub(super) struct Conditions {
    pub(super) is: Option<ETagCondition>,
    pub(super) is_not: Option<ETagCondition>,
}

/// An open object. It stays the same if somebody replaces it.
pub(super) struct Object {
    file: Reader,
    pub(super) bytes: u64,
    pub(super) modified: Timestamp,
    pub(super) attributes: Attributes,
}

/// An object that nobody sees yet.
pub(super) struct Draft {
    file: tokio::fs::File,
    path: TempPath,
    sealer: Sealer,
    pub(super) attributes: Attributes,
}

impl Objects {
    pub(super) fn new(folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(folder.join(ATTRIBUTES))?;
        fs::create_dir_all(folder.join(UPLOADS))?;
        Ok(Self(folder.to_owned()))
    }

    /// Does work that waits for the disk in another thread.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> S3Result<T> + Send + 'static,
    ) -> S3Result<T> {
        let objects = self.clone();
        tokio::task::spawn_blocking(move || work(objects)).await.map_err(S3Error::internal_error)?
    }

    pub(super) fn bucket(&self, name: &str) -> S3Result<PathBuf> {
        let path = self.0.join(name);
        (check_bucket_name(name) && path.is_dir())
            .then_some(path)
            .ok_or_else(|| s3_error!(NoSuchBucket, "The specified bucket does not exist"))
    }

    pub(super) fn remove_bucket(&self, name: &str) -> S3Result<()> {
        let folders = [self.0.join(FOLDERS).join(name), self.bucket(name)?];
        if folders.iter().any(|folder| has_files(folder)) {
            return Err(s3_error!(BucketNotEmpty, "The bucket you tried to delete is not empty"));
        }
        folders.iter().filter(|it| it.exists()).try_for_each(|it| remove_empty(it)).map_err(failed)
    }

    /// The file of an object.
    pub(super) fn path(&self, bucket: &str, key: &str) -> S3Result<PathBuf> {
        let folder = self.bucket(bucket)?;
        if !is_path(key.strip_suffix('/').unwrap_or(key)) || key.contains('\0') {
            return Err(s3_error!(
                InvalidRequest,
                "keys cannot have empty parts, `.` or `..` here"
            ));
        }
        Ok(match key.ends_with('/') {
            true => self.0.join(FOLDERS).join(bucket).join(key).join(FOLDER_OBJECT),
            false => folder.join(key),
        })
    }

    /// The keys of a bucket that begin with a prefix, in any order.
    pub(super) fn keys(&self, bucket: &str, prefix: &str) -> S3Result<Vec<String>> {
        let (mut keys, mut folders) = (Vec::new(), Vec::new());
        find_keys(&self.bucket(bucket)?, "", prefix, &mut keys).map_err(failed)?;
        find_keys(&self.0.join(FOLDERS).join(bucket), "", prefix, &mut folders).map_err(failed)?;
        let folders = folders.iter().filter_map(|file| file.strip_suffix(FOLDER_OBJECT));
        keys.extend(folders.filter(|key| key.starts_with(prefix)).map(str::to_owned));
        Ok(keys)
    }

    /// Keeps all coordinators from changing an object until the file is closed. Objects share 256 locks.
    fn lock(&self, path: &Path) -> io::Result<File> {
        let path = path.strip_prefix(&self.0).unwrap_or(path).as_os_str();
        let name = format!("lock-{:02x}", Sha256::digest(path.as_encoded_bytes())[0]);
        let file =
            File::options().create(true).append(true).open(self.0.join(ATTRIBUTES).join(name))?;
        file.lock()?;
        Ok(file)
    }

    pub(super) fn open(&self, path: &Path) -> S3Result<Object> {
        let file = Reader::open(path).map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => s3_error!(NoSuchKey),
            _ => failed(error),
        })?;
        let found = file.metadata.clone();
        if !found.is_file() {
            return Err(s3_error!(NoSuchKey));
        }
        let version = self.version(path, &found);
        let stored = fs::read(self.0.join(ATTRIBUTES).join(&version)).unwrap_or_default();
        // The suffix tells clients that this is no MD5 of the content.
        let of_job = |_| Attributes { e_tag: format!("{version}-1"), ..Attributes::default() };
        let attributes = serde_json::from_slice(&stored).unwrap_or_else(of_job);
        let modified =
            UNIX_EPOCH + Duration::from_secs(u32::try_from(found.mtime()).map_or(0, u64::from));
        Ok(Object { bytes: file.bytes, file, modified: modified.into(), attributes })
    }

    fn version(&self, path: &Path, found: &fs::Metadata) -> String {
        store::objects::version(&self.0, path, found)
    }

    fn attributes_path(&self, path: &Path, found: &fs::Metadata) -> PathBuf {
        self.0.join(ATTRIBUTES).join(self.version(path, found))
    }

    pub(super) fn draft(&self, attributes: Attributes) -> S3Result<Draft> {
        // Workers of other users read it, as far as the umask allows.
        let created = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(self.0.join(UPLOADS));
        let (file, path) = created.map_err(failed)?.into_parts();
        let sealer = Sealer::new(&self.0.join(UPLOADS)).map_err(failed)?;
        Ok(Draft { file: file.into(), path, sealer, attributes })
    }

    /// Writes the body of a request, and verifies its checksums. `also`: the header of one more that is computed.
    pub(super) async fn receive<T>(
        &self,
        body: Option<StreamingBlob>,
        request: &S3Request<T>,
        also: Option<String>,
    ) -> S3Result<Draft> {
        let mut given = request.headers.clone();
        let mut hasher = checksums::hasher(|name| {
            given.contains_key(name)
                || given.get("x-amz-trailer").is_some_and(|trailer| *trailer == name)
                || also.as_deref() == Some(name)
        });
        let (mut draft, mut md5) = (self.draft(Attributes::of(&given))?, Md5::new());
        let hash = |bytes: &[u8]| {
            md5.update(bytes);
            hasher.update(bytes);
        };
        draft.append(body.ok_or_else(|| s3_error!(IncompleteBody))?, hash).await?;
        given
            .extend(request.trailing_headers.as_ref().and_then(|it| it.take()).unwrap_or_default());
        let md5 = md5.finalize();
        draft.attributes.e_tag = api::hex(md5);
        draft.attributes.checksums = checksums_in!(hasher.finalize());
        let md5 = ("content-md5".to_owned(), BASE64_STANDARD.encode(md5));
        for (name, sum) in draft.attributes.checksums.clone().into_iter().chain([md5]) {
            if given.get(&name).is_some_and(|given| *given != sum) {
                return Err(s3_error!(
                    BadDigest,
                    "{name} does not match the content, which has {sum}"
                ));
            }
        }
        Ok(draft)
    }

    /// Makes an object visible.
    pub(super) async fn commit(
        &self,
        draft: Draft,
        to: &Path,
        conditions: Conditions,
    ) -> S3Result<Option<ETag>> {
        let Draft { mut file, path, sealer, attributes } = draft;
        file.write_all(&sealer.finish().map_err(failed)?).await.map_err(failed)?;
        file.flush().await.map_err(failed)?;
        file.sync_all().await.map_err(failed)?;
        let (file, to) = (file.into_std().await, to.to_owned());
        self.blocking(move |objects| {
            let _lock = match objects.lock(&to) {
                Err(error) if conditions.is.is_some() => {
                    return Err(s3_error!(NotImplemented, "If-Match needs file locks: {error}"));
                }
                // Other writes work on a file system without locks, too.
                lock => lock,
            };
            conditions.check(&objects, &to)?;
            // The clock of the file system is too coarse to tell two versions apart.
            file.set_modified(SystemTime::now()).map_err(failed)?;
            let is_new = conditions.is_not.is_some_and(|it| it.is_any());
            objects.rename(path, &to, &attributes, is_new)?;
            Ok(Some(ETag::Strong(attributes.e_tag)))
        })
        .await
    }

    /// `is_new`: nothing may be replaced, not even the result of a job, which is written without the lock.
    fn rename(
        &self,
        from: TempPath,
        to: &Path,
        attributes: &Attributes,
        is_new: bool,
    ) -> S3Result<()> {
        make_room(to).map_err(failed)?;
        let old = to.metadata().ok().map(|found| self.attributes_path(to, &found));
        let new = self
            .attributes_path(to, &File::open(&from).and_then(|it| it.metadata()).map_err(failed)?);
        fs::write(&new, serde_json::json!(attributes).to_string()).map_err(failed)?;
        let renamed = if is_new { from.persist_noclobber(to) } else { from.persist(to) };
        if old.as_ref() != Some(&new) {
            let unused = if renamed.is_ok() { old } else { Some(new) };
            // The results of jobs have no such file.
            let _ = unused.map(fs::remove_file);
        }
        renamed.map_err(|refused| match refused.error.kind() {
            ErrorKind::AlreadyExists => s3_error!(PreconditionFailed),
            _ => failed(refused.error),
        })
    }

    /// Deletes an object if it is there. Its folder stays, because another request may be about to write there.
    pub(super) fn remove(&self, path: &Path, is_meant: impl Fn(&Object) -> bool) -> S3Result<()> {
        let _lock = self.lock(path);
        if self.open(path).is_ok_and(|object| !is_meant(&object)) {
            return Err(s3_error!(PreconditionFailed));
        }
        let Some(found) = path.metadata().ok().filter(fs::Metadata::is_file) else { return Ok(()) };
        let _ = fs::remove_file(self.attributes_path(path, &found));
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(error)),
            _ => Ok(()),
        }
    }
}

impl Conditions {
    pub(super) fn of(headers: &HeaderMap) -> S3Result<Self> {
        let read = |name: &str| {
            let found = headers.get(name).map(|it| ETagCondition::parse_http_header(it.as_bytes()));
            found.transpose().map_err(|_| s3_error!(InvalidArgument, "{name} is no ETag"))
        };
        Ok(Self { is: read("if-match")?, is_not: read("if-none-match")? })
    }

    pub(super) fn check(&self, objects: &Objects, path: &Path) -> S3Result<()> {
        if self.is.is_none() && self.is_not.is_none() {
            return Ok(());
        }
        let object = match objects.open(path) {
            Err(error) if *error.code() == S3ErrorCode::NoSuchKey && self.is.is_none() => {
                return Ok(());
            }
            object => object?,
        };
        match (object.is(&self.is, &None), object.is(&self.is_not, &None)) {
            (Some(false), _) | (_, Some(true)) => Err(s3_error!(PreconditionFailed)),
            _ => Ok(()),
        }
    }
}

impl Attributes {
    /// Those that the headers of a request give to an object.
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let stored = headers.iter().filter_map(|(name, value)| {
            let (name, mut value) =
                (name.as_str(), str::from_utf8(value.as_bytes()).ok()?.to_owned());
            if name == "content-encoding" {
                // This one only describes the request.
                let others = value.split(',').filter(|one| one.trim() != "aws-chunked");
                value = others.map(str::to_owned).reduce(|all, one| format!("{all},{one}"))?;
                value = value.trim().to_owned();
            }
            (STORED.contains(&name) || name.starts_with("x-amz-meta-"))
                .then(|| (name.to_owned(), value))
        });
        Self { headers: stored.collect(), ..Self::default() }
    }
}

impl Object {
    pub(super) fn e_tag(&self) -> Option<ETag> {
        Some(ETag::Strong(self.attributes.e_tag.clone()))
    }

    /// Whether it is the version that a request names by its tag, or else by a time. `None`: it names none.
    pub(super) fn is(
        &self,
        e_tag: &Option<ETagCondition>,
        time: &Option<Timestamp>,
    ) -> Option<bool> {
        let is_same = |it: &ETagCondition| {
            it.as_etag().is_none_or(|tag| tag.value() == self.attributes.e_tag)
        };
        e_tag.as_ref().map(is_same).or(time.as_ref().map(|time| self.modified <= *time))
    }

    /// Its content, or a part of it.
    pub(super) fn read(self, range: Option<Range<u64>>) -> S3Result<StreamingBlob> {
        let range = range.unwrap_or(0..self.bytes);
        Ok(StreamingBlob::wrap(self.file.stream(range)))
    }
}

impl Draft {
    pub(super) async fn append(
        &mut self,
        mut body: StreamingBlob,
        mut hash: impl FnMut(&[u8]),
    ) -> S3Result<()> {
        while let Some(bytes) = body.next().await {
            let bytes = bytes.map_err(|error| s3_error!(IncompleteBody, "{error}"))?;
            hash(&bytes);
            let bytes = self.sealer.push(bytes).map_err(failed)?;
            self.file.write_all(&bytes).await.map_err(failed)?;
        }
        Ok(())
    }
}

/// The sorted names in a folder.
pub(super) fn names(folder: &Path) -> S3Result<Vec<String>> {
    let entries = fs::read_dir(folder).map_err(failed)?.flatten();
    let mut names: Vec<_> = entries.filter_map(|it| it.file_name().into_string().ok()).collect();
    names.sort();
    Ok(names)
}

pub(super) fn failed(error: io::Error) -> S3Error {
    match error.kind() {
        ErrorKind::NotADirectory | ErrorKind::IsADirectory | ErrorKind::AlreadyExists => {
            s3_error!(InvalidRequest, "{CONFLICT}")
        }
        ErrorKind::InvalidFilename => {
            s3_error!(KeyTooLongError, "each part of a key has at most 255 bytes here")
        }
        _ => s3_error!(ServiceUnavailable, "{error}"),
    }
}
