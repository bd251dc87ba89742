//! The folder of the store as an object store whose files the broker opens.

use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::{fmt, mem};

use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult,
    Result, UploadPart,
};

use super::{Draft, Request, ask, file_of, value};
use crate::blocking::blocking;

/// The store.
#[derive(Debug)]
pub(crate) struct Folder;

/// An upload in parts.
#[derive(Debug)]
struct Upload {
    location: Path,
    /// Absent when it has ended.
    draft: Option<Arc<Draft>>,
    /// Where the next part begins.
    end: u64,
}

/// Runs something that blocks for an object, with the errors that the library has for a folder.
async fn on<T: Send + 'static>(
    location: Path,
    work: impl FnOnce(String) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let (path, key) = (location.to_string(), location.to_string());
    blocking(move || work(key)).await.map_err(|error| match error.kind() {
        ErrorKind::NotFound => Error::NotFound { path, source: error.into() },
        ErrorKind::AlreadyExists => Error::AlreadyExists { path, source: error.into() },
        _ => generic(error),
    })
}

fn generic(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic { store: "broker", source: error.into() }
}

fn write_at(draft: &Draft, payload: &PutPayload, mut at: u64) -> io::Result<()> {
    for bytes in payload.iter() {
        draft.file.write_all_at(bytes, at)?;
        at += bytes.len() as u64;
    }
    Ok(())
}

fn written() -> PutResult {
    PutResult { e_tag: None, version: None, extensions: Default::default() }
}

fn described(location: Path, size: u64, e_tag: Option<String>) -> ObjectMeta {
    ObjectMeta { location, last_modified: Default::default(), size, e_tag, version: None }
}

impl fmt::Display for Folder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("broker")
    }
}

#[async_trait]
impl ObjectStore for Folder {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let may_replace = match options.mode {
            PutMode::Overwrite => true,
            PutMode::Create => false,
            PutMode::Update(_) => return Err(generic("a folder has no versions")),
        };
        let put = move |key| {
            let draft = Draft::create(key)?;
            write_at(&draft, &payload, 0)?;
            draft.commit(None, may_replace)
        };
        on(location.clone(), put).await.map(|()| written())
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let draft = Some(Arc::new(on(location.clone(), Draft::create).await?));
        Ok(Box::new(Upload { location: location.clone(), draft, end: 0 }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let open = |key| {
            let file = file_of(ask(&Request::Open(key), &[])?.file)?;
            Ok((file.metadata()?, file))
        };
        let (found, file) = on(location.clone(), open).await?;
        let e_tag = format!("{}-{}-{}", found.ino(), found.mtime(), found.mtime_nsec());
        let meta = described(location.clone(), found.len(), Some(e_tag));
        options.check_preconditions(&meta)?;
        let range = match &options.range {
            // `error.rs` knows the library's words for it.
            Some(range) => (range.as_range(meta.size))
                .map_err(|error| generic(format!("Requested range was invalid: {error}")))?,
            None => 0..meta.size,
        };
        let payload = GetResultPayload::File(file, location.to_string().into());
        let (attributes, extensions) = Default::default();
        Ok(GetResult { payload, meta, range, attributes, extensions })
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let delete = |location: Path| async move {
            on(location.clone(), |key| value::<()>(&Request::Delete(key))).await?;
            Ok(location)
        };
        locations.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let list = |key| value::<Vec<(String, u64)>>(&Request::List(key));
        let object = |(key, size): (String, u64)| -> Result<ObjectMeta> {
            Ok(described(Path::parse(key)?, size, None))
        };
        let listed = stream::once(on(prefix.cloned().unwrap_or_default(), list));
        listed.map_ok(move |all| stream::iter(all).map(object)).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        Err(generic("a task lists no single folders"))
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(generic("a task copies no objects"))
    }
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let end = self.end + data.content_length() as u64;
        let (at, draft) = (mem::replace(&mut self.end, end), self.draft.clone());
        let write = move |_| {
            let draft = draft.ok_or_else(|| io::Error::other("the upload has ended"))?;
            write_at(&draft, &data, at)
        };
        on(self.location.clone(), write).boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let draft = self.draft.take().and_then(Arc::into_inner);
        let draft = draft.ok_or_else(|| generic("the upload has ended, or a part has not"))?;
        on(self.location.clone(), move |_| draft.commit(None, true)).await.map(|()| written())
    }

    async fn abort(&mut self) -> Result<()> {
        self.draft = None;
        Ok(())
    }
}
