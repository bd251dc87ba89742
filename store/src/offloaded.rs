//! An `ObjectStore` wrapper that runs every operation on another Tokio runtime. Only that runtime's
//! threads need permission to access the store, so the calling threads can be restricted.

use std::sync::Arc;
use std::{fmt, mem};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
    UploadPart,
};
use tokio::runtime::Handle;

/// Runs the operations of `inner` on `runtime`.
#[derive(Debug)]
pub(crate) struct OffloadedStore {
    pub(crate) inner: Arc<dyn ObjectStore>,
    pub(crate) runtime: Handle,
}

/// A multipart upload.
#[derive(Debug)]
struct OffloadedUpload {
    /// `None` while the other runtime owns the upload.
    inner: Option<Box<dyn MultipartUpload>>,
    runtime: Handle,
}

async fn run_on<T: Send + 'static>(
    runtime: Handle,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let result = runtime.spawn(work).await;
    result.map_err(|error| Error::Generic { store: "runtime", source: Box::new(error) })?
}

/// Creates and drains a stream on `runtime`, then yields its items.
fn collect_on<T: Send + 'static>(
    runtime: Handle,
    create_stream: impl FnOnce() -> BoxStream<'static, Result<T>> + Send + 'static,
) -> BoxStream<'static, Result<T>> {
    let items =
        run_on(runtime, async move { Ok(create_stream().collect::<Vec<Result<T>>>().await) });
    stream::once(items).map_ok(stream::iter).try_flatten().boxed()
}

fn upload_closed_error() -> Error {
    Error::Generic { store: "runtime", source: "the upload has already finished".into() }
}

impl fmt::Display for OffloadedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.inner)
    }
}

#[async_trait]
impl ObjectStore for OffloadedStore {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let inner = self.inner.clone();
        let location = location.clone();
        let put = async move { inner.put_opts(&location, payload, options).await };
        run_on(self.runtime.clone(), put).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let inner = self.inner.clone();
        let location = location.clone();
        let start_upload = async move { inner.put_multipart_opts(&location, options).await };
        let inner = Some(run_on(self.runtime.clone(), start_upload).await?);
        Ok(Box::new(OffloadedUpload { inner, runtime: self.runtime.clone() }))
    }

    /// Opens an object. A file payload is already open, so any thread can read it. A stream payload
    /// is polled on the other runtime, because decrypting it may require loading a rotated key.
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let inner = self.inner.clone();
        let location = location.clone();
        let get = async move { inner.get_opts(&location, options).await };
        let mut result = run_on(self.runtime.clone(), get).await?;

        if let GetResultPayload::Stream(content) = &mut result.payload {
            let inner_stream = mem::replace(content, stream::empty().boxed());
            let runtime = self.runtime.clone();
            let next_chunk = move |mut chunks: BoxStream<'static, Result<Bytes>>| {
                run_on(runtime.clone(), async move {
                    let bytes = chunks.try_next().await?;
                    Ok(bytes.map(|bytes| (bytes, chunks)))
                })
            };
            *content = stream::try_unfold(inner_stream, next_chunk).boxed();
        }
        Ok(result)
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let inner = self.inner.clone();
        collect_on(self.runtime.clone(), move || inner.delete_stream(locations))
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let inner = self.inner.clone();
        let prefix = prefix.cloned();
        collect_on(self.runtime.clone(), move || inner.list(prefix.as_ref()))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let inner = self.inner.clone();
        let prefix = prefix.cloned();
        let list = async move { inner.list_with_delimiter(prefix.as_ref()).await };
        run_on(self.runtime.clone(), list).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let inner = self.inner.clone();
        let from = from.clone();
        let to = to.clone();
        run_on(self.runtime.clone(), async move { inner.copy_opts(&from, &to, options).await })
            .await
    }
}

#[async_trait]
impl MultipartUpload for OffloadedUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let part = self.inner.as_mut().map(|inner| inner.put_part(data));
        run_on(self.runtime.clone(), async move { part.ok_or_else(upload_closed_error)?.await })
            .boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let mut inner = self.inner.take().ok_or_else(upload_closed_error)?;
        let complete = async move { Ok((inner.complete().await, inner)) };
        let (result, inner) = run_on(self.runtime.clone(), complete).await?;
        self.inner = Some(inner);
        result
    }

    async fn abort(&mut self) -> Result<()> {
        let mut inner = self.inner.take().ok_or_else(upload_closed_error)?;
        run_on(self.runtime.clone(), async move { inner.abort().await }).await
    }
}

impl Drop for OffloadedUpload {
    /// Drops the upload on the other runtime, because an unfinished local upload deletes its file
    /// on drop.
    fn drop(&mut self) {
        let inner = self.inner.take();
        drop(self.runtime.spawn(async move { drop(inner) }));
    }
}
