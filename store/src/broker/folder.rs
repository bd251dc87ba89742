//! An `ObjectStore` for a folder-backed store that this process can only access through its broker,
//! a more privileged process that opens files on its behalf.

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

use super::{BrokerRequest, StagedObject, request_value, require_file, send_request};
use crate::blocking::run_blocking;

/// Forwards store operations to the broker.
#[derive(Debug)]
pub(crate) struct BrokeredStore;

/// A multipart upload.
#[derive(Debug)]
struct BrokeredUpload {
    location: Path,
    /// `None` once the upload has completed or been aborted.
    staged_object: Option<Arc<StagedObject>>,
    /// The offset of the next part.
    next_offset: u64,
}

/// Runs blocking `work` on an object's key, mapping errors the way `object_store` does for local
/// folders.
async fn run_for_object<T: Send + 'static>(
    location: Path,
    work: impl FnOnce(String) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let path = location.to_string();
    let key = location.to_string();
    run_blocking(move || work(key)).await.map_err(|error| match error.kind() {
        ErrorKind::NotFound => Error::NotFound { path, source: error.into() },
        ErrorKind::AlreadyExists => Error::AlreadyExists { path, source: error.into() },
        _ => generic_error(error),
    })
}

fn generic_error(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic { store: "broker", source: error.into() }
}

fn write_at(staged_object: &StagedObject, payload: &PutPayload, mut offset: u64) -> io::Result<()> {
    for bytes in payload.iter() {
        staged_object.file.write_all_at(bytes, offset)?;
        offset += bytes.len() as u64;
    }
    Ok(())
}

fn empty_put_result() -> PutResult {
    PutResult { e_tag: None, version: None, extensions: Default::default() }
}

fn object_meta(location: Path, size: u64, e_tag: Option<String>) -> ObjectMeta {
    ObjectMeta { location, last_modified: Default::default(), size, e_tag, version: None }
}

impl fmt::Display for BrokeredStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("broker")
    }
}

#[async_trait]
impl ObjectStore for BrokeredStore {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let may_replace = match options.mode {
            PutMode::Overwrite => true,
            PutMode::Create => false,
            PutMode::Update(_) => {
                return Err(generic_error("a folder store does not support versions"));
            }
        };

        let put = move |key| {
            let staged_object = StagedObject::create(key)?;
            write_at(&staged_object, &payload, 0)?;
            staged_object.commit(None, may_replace)
        };
        run_for_object(location.clone(), put).await.map(|()| empty_put_result())
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let staged_object =
            Some(Arc::new(run_for_object(location.clone(), StagedObject::create).await?));
        Ok(Box::new(BrokeredUpload { location: location.clone(), staged_object, next_offset: 0 }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let open = |key| {
            let file = require_file(send_request(&BrokerRequest::Open(key), &[])?.file)?;
            Ok((file.metadata()?, file))
        };
        let (metadata, file) = run_for_object(location.clone(), open).await?;

        let e_tag = format!("{}-{}-{}", metadata.ino(), metadata.mtime(), metadata.mtime_nsec());
        let meta = object_meta(location.clone(), metadata.len(), Some(e_tag));
        options.check_preconditions(&meta)?;

        let range = match &options.range {
            // `error.rs` matches on this wording, which is copied from `object_store`.
            Some(range) => (range.as_range(meta.size))
                .map_err(|error| generic_error(format!("Requested range was invalid: {error}")))?,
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
            run_for_object(location.clone(), |key| {
                request_value::<()>(&BrokerRequest::Delete(key))
            })
            .await?;
            Ok(location)
        };
        locations.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let list = |key| request_value::<Vec<(String, u64)>>(&BrokerRequest::List(key));
        let to_object_meta = |(key, size): (String, u64)| -> Result<ObjectMeta> {
            Ok(object_meta(Path::parse(key)?, size, None))
        };
        let listing = stream::once(run_for_object(prefix.cloned().unwrap_or_default(), list));
        listing
            .map_ok(move |entries| stream::iter(entries).map(to_object_meta))
            .try_flatten()
            .boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        Err(generic_error("listing a single folder level is not supported in a task"))
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(generic_error("copying objects is not supported in a task"))
    }
}

#[async_trait]
impl MultipartUpload for BrokeredUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let next_offset = self.next_offset + data.content_length() as u64;
        let offset = mem::replace(&mut self.next_offset, next_offset);
        let staged_object = self.staged_object.clone();
        let write = move |_| {
            let staged_object =
                staged_object.ok_or_else(|| io::Error::other("the upload has already finished"))?;
            write_at(&staged_object, &data, offset)
        };
        run_for_object(self.location.clone(), write).boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let staged_object = self.staged_object.take().and_then(Arc::into_inner);
        let staged_object = staged_object.ok_or_else(|| {
            generic_error("the upload has already finished, or a part is still uploading")
        })?;
        run_for_object(self.location.clone(), move |_| staged_object.commit(None, true))
            .await
            .map(|()| empty_put_result())
    }

    async fn abort(&mut self) -> Result<()> {
        self.staged_object = None;
        Ok(())
    }
}
