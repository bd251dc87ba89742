//! A store whose operations run on the threads of another runtime. The threads of its caller need no right to use it.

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

/// The store.
#[derive(Debug)]
pub(crate) struct Elsewhere {
    pub(crate) inner: Arc<dyn ObjectStore>,
    pub(crate) runtime: Handle,
}

/// An upload in parts.
#[derive(Debug)]
struct Upload {
    /// Absent while the other runtime has it.
    inner: Option<Box<dyn MultipartUpload>>,
    runtime: Handle,
}

async fn on<T: Send + 'static>(
    runtime: Handle,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let done = runtime.spawn(work).await;
    done.map_err(|error| Error::Generic { store: "runtime", source: Box::new(error) })?
}

/// The items of a stream that is made and read on another runtime.
fn collected<T: Send + 'static>(
    runtime: Handle,
    make: impl FnOnce() -> BoxStream<'static, Result<T>> + Send + 'static,
) -> BoxStream<'static, Result<T>> {
    let all = on(runtime, async move { Ok(make().collect::<Vec<Result<T>>>().await) });
    stream::once(all).map_ok(stream::iter).try_flatten().boxed()
}

fn interrupted() -> Error {
    Error::Generic { store: "runtime", source: "the upload has ended".into() }
}

impl fmt::Display for Elsewhere {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.inner)
    }
}

#[async_trait]
impl ObjectStore for Elsewhere {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let (inner, location) = (self.inner.clone(), location.clone());
        let put = async move { inner.put_opts(&location, payload, options).await };
        on(self.runtime.clone(), put).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let (inner, location) = (self.inner.clone(), location.clone());
        let begin = async move { inner.put_multipart_opts(&location, options).await };
        let inner = Some(on(self.runtime.clone(), begin).await?);
        Ok(Box::new(Upload { inner, runtime: self.runtime.clone() }))
    }

    /// Every thread may read an open file. A stream may have to load a renewed key.
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let (inner, location) = (self.inner.clone(), location.clone());
        let get = async move { inner.get_opts(&location, options).await };
        let mut found = on(self.runtime.clone(), get).await?;
        if let GetResultPayload::Stream(content) = &mut found.payload {
            let all = mem::replace(content, stream::empty().boxed());
            let runtime = self.runtime.clone();
            let next = move |mut rest: BoxStream<'static, Result<Bytes>>| {
                on(runtime.clone(), async move {
                    let bytes = rest.try_next().await?;
                    Ok(bytes.map(|bytes| (bytes, rest)))
                })
            };
            *content = stream::try_unfold(all, next).boxed();
        }
        Ok(found)
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let inner = self.inner.clone();
        collected(self.runtime.clone(), move || inner.delete_stream(locations))
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (inner, prefix) = (self.inner.clone(), prefix.cloned());
        collected(self.runtime.clone(), move || inner.list(prefix.as_ref()))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let (inner, prefix) = (self.inner.clone(), prefix.cloned());
        let list = async move { inner.list_with_delimiter(prefix.as_ref()).await };
        on(self.runtime.clone(), list).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let (inner, from, to) = (self.inner.clone(), from.clone(), to.clone());
        on(self.runtime.clone(), async move { inner.copy_opts(&from, &to, options).await }).await
    }
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let part = self.inner.as_mut().map(|inner| inner.put_part(data));
        on(self.runtime.clone(), async move { part.ok_or_else(interrupted)?.await }).boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let mut inner = self.inner.take().ok_or_else(interrupted)?;
        let complete = async move { Ok((inner.complete().await, inner)) };
        let (completed, inner) = on(self.runtime.clone(), complete).await?;
        self.inner = Some(inner);
        completed
    }

    async fn abort(&mut self) -> Result<()> {
        let mut inner = self.inner.take().ok_or_else(interrupted)?;
        on(self.runtime.clone(), async move { inner.abort().await }).await
    }
}

impl Drop for Upload {
    /// An unfinished upload to a folder deletes its file.
    fn drop(&mut self) {
        let inner = self.inner.take();
        drop(self.runtime.spawn(async move { drop(inner) }));
    }
}
