//! Single objects of users' buckets, with their content types, read and written in little memory.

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

use crate::blocking::blocking;
use crate::broker::{self, Request};
use crate::buckets::{Buckets, conflict, has_files, make_room, split};
use crate::encryption::bucket_files::{Reader, Sealer};
use crate::error::{Attempt, Place, StoreError};
use crate::store::{Store, with_retries};

/// Folders beside the buckets, if these are folders. The name of a bucket cannot begin with a period.
pub const ATTRIBUTES: &str = ".attributes";
/// Objects that nobody sees yet.
pub const UPLOADS: &str = ".uploads";
/// The smallest part that S3 takes.
const PART_BYTES: usize = 5 << 20;

/// The content of an object.
pub type Content = BoxStream<'static, Result<Bytes, StoreError>>;

/// The objects of all buckets. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Objects {
    buckets: Buckets,
    section: Arc<StoreSection>,
    /// By the names of buckets.
    servers: Arc<Mutex<HashMap<String, Store>>>,
}

enum Found {
    /// With the folder of all buckets.
    File(PathBuf, PathBuf),
    Server(Store, String),
}

/// The name of the file in [`ATTRIBUTES`] for this version of an object, so that it never describes other content.
pub fn version(buckets: &Path, path: &Path, found: &Metadata) -> String {
    let path = path.strip_prefix(buckets).unwrap_or(path).display();
    let text = format!("{path} {} {} {}", found.len(), found.mtime(), found.mtime_nsec());
    api::hex(&Sha256::digest(text)[..16])
}

impl Objects {
    /// Those that belong to a store.
    pub fn of(store: &StoreSection) -> Self {
        Self {
            buckets: Buckets::of(store),
            section: Arc::new(store.clone()),
            servers: Arc::default(),
        }
    }

    fn find(&self, uri: &str) -> Result<Found, StoreError> {
        let wrong = || StoreError::Address(format!("cannot use `{uri}`: expected s3://BUCKET/KEY"));
        let (name, key) =
            split(uri).filter(|(name, _)| !name.starts_with('.')).ok_or_else(wrong)?;
        if let (Buckets::Folder(all), false) = (&self.buckets, is_outside_s3(uri)) {
            return Ok(Found::File(all.join(name).join(key), all.clone()));
        }
        let mut servers = lock(&self.servers);
        let bucket = match servers.get(name) {
            Some(bucket) => bucket.clone(),
            None => Store::bucket(&self.section, name)?,
        };
        servers.insert(name.to_owned(), bucket.clone());
        Ok(Found::Server(bucket, key.to_owned()))
    }

    /// Fails if it is clear that no objects can be written below an address.
    pub async fn check(&self, uri: &str) -> Result<(), StoreError> {
        match self.find(uri)? {
            Found::Server(bucket, key) => with_retries(|| bucket.list_any(&key)).await.map(drop),
            Found::File(path, _) if path.ancestors().any(Path::is_file) => Err(conflict(uri)),
            Found::File(..) => Ok(()),
        }
    }

    /// The size and the content of an object. The content is never a mix of two versions.
    pub async fn open(&self, uri: &str) -> Result<(u64, Content), StoreError> {
        let (path, all) = match self.find(uri)? {
            Found::File(path, all) => (path, all),
            Found::Server(bucket, key) => {
                let opened = bucket.open_object(&key).await?;
                return Ok((opened.bytes, opened.read(0..opened.bytes)));
            }
        };
        let open = move || {
            let file = Reader::open(&path)?;
            if file.metadata.is_file() { Ok(file) } else { Err(ErrorKind::NotFound.into()) }
        };
        let file = blocking(open).await.map_err(|error| failed(&all, "read", uri, &error))?;
        let (bytes, uri) = (file.bytes, uri.to_owned());
        let parts = file.stream(0..bytes);
        Ok((bytes, parts.map_err(move |error| failed(&all, "read", &uri, &error)).boxed()))
    }

    /// The content type with which an object was written, if any.
    pub async fn content_type(&self, uri: &str) -> Result<Option<String>, StoreError> {
        let (path, all) = match self.find(uri)? {
            Found::File(path, all) => (path, all),
            Found::Server(bucket, key) => return with_retries(|| bucket.content_type(&key)).await,
        };
        let read = move || match broker::key_of(&path) {
            Some(key) => broker::value(&Request::ContentType(key)),
            None => Ok(content_type_of(&all, &path)),
        };
        Ok(blocking(read).await.unwrap_or_default())
    }

    /// Writes or replaces an object. Nothing changes if the content fails. A bucket that is a folder is created.
    pub fn put<'a>(
        &'a self,
        uri: &'a str,
        content_type: Option<&'a str>,
        content: Content,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        self.write(uri, content_type, content, true)
    }

    /// The same, but it fails if there is such an object when the content has ended.
    pub async fn put_new(&self, uri: &str, content: Content) -> Result<(), StoreError> {
        self.write(uri, None, content, false).await
    }

    fn write<'a>(
        &'a self,
        uri: &'a str,
        content_type: Option<&'a str>,
        mut content: Content,
        may_replace: bool,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let (path, all) = match self.find(uri)? {
                Found::File(path, _)
                    if has_files(&path) || path.ancestors().skip(1).any(Path::is_file) =>
                {
                    return Err(conflict(uri));
                }
                Found::File(path, all) => (path, all),
                Found::Server(bucket, key) => {
                    if !may_replace {
                        // Not every server has conditions for an upload in parts.
                        let check = check_absent(bucket.clone(), key.clone(), uri.to_owned());
                        content = content.chain(futures::stream::once(check)).boxed();
                    }
                    return bucket.typed(content_type).put_parts(&key, PART_BYTES, content).await;
                }
            };
            let (root, uploads) = (all.clone(), all.join(UPLOADS));
            let failed = |error: io::Error| failed(&root, "write", uri, &error);
            let refused = |error: io::Error| match error.kind() {
                ErrorKind::AlreadyExists if !may_replace => taken(uri),
                _ => failed(error),
            };
            let content_type = content_type.map(str::to_owned);
            if let Some(key) = broker::key_of(&path) {
                let how = (content_type, may_replace);
                return broker::written::write((&path, key), how, content, refused).await;
            }
            let begin = move || {
                fs::create_dir_all(&uploads)?;
                // Processes of other users read it, as far as the umask allows.
                tempfile::Builder::new()
                    .permissions(Permissions::from_mode(0o666))
                    .tempfile_in(uploads)
            };
            let mut draft = blocking(begin).await.map_err(failed)?;
            let mut sealer = Sealer::new(&path).map_err(failed)?;
            while let Some(bytes) = content.try_next().await? {
                let bytes = sealer.push(bytes).map_err(failed)?;
                draft = blocking(move || draft.write_all(&bytes).map(|()| draft))
                    .await
                    .map_err(failed)?;
            }
            let end = move || {
                draft.write_all(&sealer.finish()?)?;
                commit(draft, &all, &path, content_type, may_replace)
            };
            blocking(end).await.map_err(refused)
        })
    }
}

/// The content type of the object at `path`. `all`: the folder of all buckets.
pub(crate) fn content_type_of(all: &Path, path: &Path) -> Option<String> {
    let stored = fs::read(all.join(ATTRIBUTES).join(version(all, path, &path.metadata().ok()?)));
    let stored: Value = serde_json::from_slice(&stored.ok()?).ok()?;
    stored["headers"]["content-type"].as_str().map(str::to_owned)
}

fn taken(uri: &str) -> StoreError {
    StoreError::Address(format!("`{uri}` was created meanwhile, and is not replaced"))
}

/// The empty end of a content, unless the object exists.
async fn check_absent(bucket: Store, key: String, uri: String) -> Result<Bytes, StoreError> {
    match with_retries(|| bucket.size(&key)).await {
        Err(error) if error.is_not_found() => Ok(Bytes::new()),
        found => Err(found.err().unwrap_or_else(|| taken(&uri))),
    }
}

pub(crate) fn commit(
    draft: NamedTempFile,
    all: &Path,
    path: &Path,
    content_type: Option<String>,
    may_replace: bool,
) -> io::Result<()> {
    // The clock of the file system is too coarse to tell two versions apart.
    draft.as_file().set_modified(SystemTime::now())?;
    if let Some(content_type) = content_type {
        let version = version(all, path, &draft.as_file().metadata()?);
        // The suffix tells clients that this is no MD5 of the content.
        let (e_tag, headers) = (format!("{version}-1"), json!({ "content-type": content_type }));
        let attributes = json!({ "e_tag": e_tag, "headers": headers, "checksums": {} });
        fs::create_dir_all(all.join(ATTRIBUTES))?;
        fs::write(all.join(ATTRIBUTES).join(version), attributes.to_string())?;
    }
    draft.as_file().sync_all()?;
    let new_folders = path.ancestors().skip(1).take_while(|folder| !folder.is_dir()).count();
    make_room(path)?;
    if may_replace { draft.persist(path) } else { draft.persist_noclobber(path) }?;
    path.ancestors().skip(1).take(new_folders + 1).try_for_each(|it| File::open(it)?.sync_all())
}

fn failed(all: &Path, operation: &'static str, uri: &str, error: &io::Error) -> StoreError {
    let place = Place::Folder(all.to_owned());
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory if operation == "read" => {
            StoreError::NotFound { key: uri.to_owned(), place }
        }
        _ => Attempt { place: &place, operation, key: uri }.io(error),
    }
}
