//! Notices that the folder of a store is not mounted. Otherwise writes would succeed in the empty mount point, and reads
//! would take every object for absent.
//!
//! The folder counts as mounted while it has the cluster's mark. Without it, operations fail as in an outage.

use std::sync::{Arc, Mutex};
use std::{fmt, io};

use api::lock;
use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
    UploadPart,
};

/// A folder that is used only while it is mounted. Clones share the mark.
#[derive(Clone, Debug)]
pub(super) struct MountedFolder {
    folder: Arc<dyn ObjectStore>,
    /// The key of the mark. `None`: nothing is checked.
    mark: Arc<Mutex<Option<String>>>,
}

#[derive(Debug)]
struct Upload {
    parts: Box<dyn MultipartUpload>,
    mount: MountedFolder,
}

impl MountedFolder {
    pub(super) fn new(folder: Arc<dyn ObjectStore>, mark: Option<String>) -> Self {
        Self { folder, mark: Arc::new(Mutex::new(mark)) }
    }

    pub(super) fn set_mark(&self, mark: Option<String>) {
        *lock(&self.mark) = mark;
    }

    pub(super) async fn check(&self) -> Result<()> {
        let Some(mark) = lock(&self.mark).clone() else { return Ok(()) };
        match self.folder.head(&Path::from(mark.as_str())).await {
            Err(Error::NotFound { .. }) => {
                let problem = format!("it lacks the cluster's mark `{mark}`: mount it again");
                Err(Error::Generic { store: "folder", source: io::Error::other(problem).into() })
            }
            // A confined thread may not open the mark. The operation itself reports any other fault.
            _ => Ok(()),
        }
    }

    /// The second check catches a mount that vanishes during the operation.
    async fn checked<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        self.check().await?;
        let result = operation.await;
        self.check().await?;
        result
    }

    fn checked_stream<T: Send + 'static>(
        &self,
        items: BoxStream<'static, Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        let check = |mount: Self| {
            let no_items =
                async move { mount.check().await.map(|()| stream::empty::<Result<T>>()) };
            stream::once(no_items).try_flatten()
        };
        check(self.clone()).chain(items).chain(check(self.clone())).boxed()
    }
}

impl fmt::Display for MountedFolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.folder)
    }
}

#[async_trait]
impl ObjectStore for MountedFolder {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.checked(self.folder.put_opts(location, payload, options)).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let parts = self.checked(self.folder.put_multipart_opts(location, options)).await?;
        Ok(Box::new(Upload { parts, mount: self.clone() }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.checked(self.folder.get_opts(location, options)).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.checked_stream(self.folder.delete_stream(locations))
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.checked_stream(self.folder.list(prefix))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.checked(self.folder.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.checked(self.folder.copy_opts(from, to, options)).await
    }
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        self.parts.put_part(data)
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.mount.checked(self.parts.complete()).await
    }

    async fn abort(&mut self) -> Result<()> {
        self.parts.abort().await
    }
}
