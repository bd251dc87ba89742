//! Exposes the files of one backup as a read-only store.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use super::{BackupFile, BackupIndex, BackupRepository, CHUNK_BYTES, ChunkRef};
use crate::error::StoreError;
use crate::store::Store;

/// The files of one backup; cheap to clone.
#[derive(Clone, Debug)]
pub struct BackupSnapshot {
    pub(super) repository: BackupRepository,
    pub(super) index: Arc<BackupIndex>,
}

impl BackupSnapshot {
    /// Returns a read-only store over the files in `folder`, or over all files if `folder` is
    /// empty.
    pub fn as_store(&self, folder: &str) -> Store {
        Store::with_inner(
            Arc::new(SnapshotStore { snapshot: self.clone(), key_prefix: folder_prefix(folder) }),
            "the backup",
        )
    }

    /// Returns the key, size and SHA-256 of each file in `folder`.
    pub fn checksums(&self, folder: &str) -> Vec<(String, u64, String)> {
        let key_prefix = folder_prefix(folder);
        let to_checksum = |(name, entry): (&String, &BackupFile)| {
            (name[key_prefix.len()..].to_owned(), entry.bytes, entry.sha256.clone())
        };
        self.entries_with_prefix(key_prefix.clone()).map(to_checksum).collect()
    }

    fn entries_with_prefix(
        &self,
        key_prefix: String,
    ) -> impl Iterator<Item = (&String, &BackupFile)> {
        self.index
            .range(key_prefix.clone()..)
            .take_while(move |(name, _)| name.starts_with(&key_prefix))
    }
}

/// Returns the prefix of all names in `folder`.
fn folder_prefix(folder: &str) -> String {
    if folder.is_empty() { String::new() } else { format!("{folder}/") }
}

#[derive(Debug)]
struct SnapshotStore {
    snapshot: BackupSnapshot,
    key_prefix: String,
}

impl fmt::Display for SnapshotStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the backup")
    }
}

fn object_meta(location: Path, entry: &BackupFile) -> ObjectMeta {
    let last_modified = Default::default();
    ObjectMeta { location, last_modified, size: entry.bytes, e_tag: None, version: None }
}

fn generic_error(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Generic { store: "backup", source: Box::new(error) }
}

fn unsupported<T>() -> Result<T> {
    Err(Error::NotImplemented { operation: "this".into(), implementer: "a backup".into() })
}

#[async_trait]
impl ObjectStore for SnapshotStore {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let Some(entry) = self.snapshot.index.get(&format!("{}{location}", self.key_prefix)) else {
            return Err(Error::NotFound { path: location.to_string(), source: "absent".into() });
        };
        let range = match &options.range {
            Some(range) => range.as_range(entry.bytes).map_err(generic_error)?,
            None => 0..entry.bytes,
        };

        let range_start = range.start;
        let range_end = if options.head { 0 } else { range.end };
        let chunks = (0..).step_by(CHUNK_BYTES as usize).zip(&entry.chunks);
        let overlapping_chunks =
            chunks.filter(|(offset, _)| *offset < range_end && range_start < offset + CHUNK_BYTES);
        let overlapping_chunks: Vec<(u64, ChunkRef)> =
            overlapping_chunks.map(|(offset, chunk)| (offset, chunk.clone())).collect();

        let repository = self.snapshot.repository.clone();
        let read_chunk = move |(offset, chunk): (u64, ChunkRef)| {
            let repository = repository.clone();
            async move {
                let content = repository.read_decrypted(&chunk.key()).await?;
                let slice_range = range_start.saturating_sub(offset) as usize
                    ..CHUNK_BYTES.min(range_end - offset) as usize;
                match slice_range.end <= content.len() {
                    true => Ok(content.slice(slice_range)),
                    false => Err(StoreError::corrupt(&chunk.key(), "it is too short")),
                }
            }
        };

        let content =
            stream::iter(overlapping_chunks).then(read_chunk).map_err(generic_error).boxed();
        let payload = GetResultPayload::Stream(content);
        let meta = object_meta(location.clone(), entry);
        let (attributes, extensions) = Default::default();
        Ok(GetResult { payload, meta, range, attributes, extensions })
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let folder = folder_prefix(prefix.map_or("", |it| it.as_ref()));
        let entries = self.snapshot.entries_with_prefix(format!("{}{folder}", self.key_prefix));
        let objects = entries.map(|(name, entry)| {
            Ok(object_meta(Path::parse(&name[self.key_prefix.len()..])?, entry))
        });
        stream::iter(Vec::from_iter(objects)).boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        unsupported()
    }

    async fn put_opts(&self, _: &Path, _: PutPayload, _: PutOptions) -> Result<PutResult> {
        unsupported()
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        unsupported()
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        locations.map(|_| unsupported()).boxed()
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unsupported()
    }
}
