//! The files of one backup as a store that can only be read.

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

use super::{Entry, Index, PIECE_BYTES, Piece, Repository};
use crate::error::StoreError;
use crate::store::Store;

/// The files of one backup; cheap to clone.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(super) repository: Repository,
    pub(super) index: Arc<Index>,
}

impl Snapshot {
    /// Those in a folder, or all if it is empty.
    pub fn store(&self, folder: &str) -> Store {
        Store::with_inner(
            Arc::new(View { files: self.clone(), start: start(folder) }),
            "the backup",
        )
    }

    /// The key, the size and the SHA-256 of each one in a folder.
    pub fn sums(&self, folder: &str) -> Vec<(String, u64, String)> {
        let start = start(folder);
        let sum = |(name, it): (&String, &Entry)| {
            (name[start.len()..].to_owned(), it.bytes, it.sha256.clone())
        };
        self.below(start.clone()).map(sum).collect()
    }

    fn below(&self, start: String) -> impl Iterator<Item = (&String, &Entry)> {
        self.index.range(start.clone()..).take_while(move |(name, _)| name.starts_with(&start))
    }
}

/// How the names in a folder begin.
fn start(folder: &str) -> String {
    if folder.is_empty() { String::new() } else { format!("{folder}/") }
}

#[derive(Debug)]
struct View {
    files: Snapshot,
    start: String,
}

impl fmt::Display for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the backup")
    }
}

fn meta(location: Path, entry: &Entry) -> ObjectMeta {
    let last_modified = Default::default();
    ObjectMeta { location, last_modified, size: entry.bytes, e_tag: None, version: None }
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Generic { store: "backup", source: Box::new(error) }
}

fn unsupported<T>() -> Result<T> {
    Err(Error::NotImplemented { operation: "this".into(), implementer: "a backup".into() })
}

#[async_trait]
impl ObjectStore for View {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let Some(entry) = self.files.index.get(&format!("{}{location}", self.start)) else {
            return Err(Error::NotFound { path: location.to_string(), source: "absent".into() });
        };
        let range = match &options.range {
            Some(range) => range.as_range(entry.bytes).map_err(failed)?,
            None => 0..entry.bytes,
        };
        let (first, end) = (range.start, if options.head { 0 } else { range.end });
        let all = (0..).step_by(PIECE_BYTES as usize).zip(&entry.pieces);
        let wanted = all.filter(|(at, _)| *at < end && first < at + PIECE_BYTES);
        let wanted: Vec<(u64, Piece)> = wanted.map(|(at, piece)| (at, piece.clone())).collect();
        let repository = self.files.repository.clone();
        let read = move |(at, piece): (u64, Piece)| {
            let repository = repository.clone();
            async move {
                let content = repository.read(&piece.key()).await?;
                let part = first.saturating_sub(at) as usize..PIECE_BYTES.min(end - at) as usize;
                match part.end <= content.len() {
                    true => Ok(content.slice(part)),
                    false => Err(StoreError::corrupt(&piece.key(), "it is too short")),
                }
            }
        };
        let content = stream::iter(wanted).then(read).map_err(failed).boxed();
        let (payload, meta) = (GetResultPayload::Stream(content), meta(location.clone(), entry));
        let (attributes, extensions) = Default::default();
        Ok(GetResult { payload, meta, range, attributes, extensions })
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let folder = start(prefix.map_or("", |it| it.as_ref()));
        let found = self.files.below(format!("{}{folder}", self.start));
        let found = found.map(|(name, it)| Ok(meta(Path::parse(&name[self.start.len()..])?, it)));
        stream::iter(Vec::from_iter(found)).boxed()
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
