//! Detects that a store's folder is not mounted. Otherwise, writes would go to the empty mount
//! point and every object would appear to be missing.
//!
//! The folder counts as mounted while it contains the cluster's marker object. Without the marker,
//! operations fail as they would in an outage.
//!
//! On NFS, this layer also makes sure that the objects which other hosts have written are found.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use api::lock;
use async_trait::async_trait;
use futures::future::ready;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};

use crate::nfs;

/// A folder that is used only while it is mounted. Clones share the marker.
#[derive(Clone, Debug)]
pub(super) struct MountedFolder {
    folder: Arc<dyn ObjectStore>,
    /// The marker's key. `None` disables the check.
    marker: Arc<Mutex<Option<String>>>,
    /// The folder's path, if it is on NFS.
    nfs_root: Option<PathBuf>,
}

#[derive(Debug)]
struct MountCheckedUpload {
    inner: Box<dyn MultipartUpload>,
    mount: MountedFolder,
}

impl MountedFolder {
    pub(super) fn new(
        folder: Arc<dyn ObjectStore>,
        marker: Option<String>,
        nfs_root: Option<PathBuf>,
    ) -> Self {
        Self { folder, marker: Arc::new(Mutex::new(marker)), nfs_root }
    }

    /// Drops what the NFS client has cached about the folders that lead to `location`.
    async fn refresh_lookups(&self, location: Option<&Path>) {
        let Some(root) = self.nfs_root.clone() else { return };
        let path = root.join(location.map_or("", AsRef::as_ref));
        // If this fails, the operation uses the cached state.
        let _ = tokio::task::spawn_blocking(move || nfs::refresh_lookups(&root, &path)).await;
    }

    /// Reads an object, and looks again if NFS may only have remembered that it was missing.
    async fn get_current(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        match self.folder.get_opts(location, options.clone()).await {
            Err(Error::NotFound { .. }) if self.nfs_root.is_some() => {
                self.refresh_lookups(Some(location)).await;
                self.folder.get_opts(location, options).await
            }
            result => result,
        }
    }

    /// Returns whether a listed file is an object, rather than a deleted one that is still open.
    fn is_object(&self, file: &ObjectMeta) -> bool {
        self.nfs_root.is_none() || !file.location.filename().is_some_and(nfs::is_silly_rename)
    }

    pub(super) fn set_marker(&self, marker: Option<String>) {
        *lock(&self.marker) = marker;
    }

    pub(super) async fn check_mounted(&self) -> Result<()> {
        let Some(marker) = lock(&self.marker).clone() else { return Ok(()) };
        let options = GetOptions::new().with_head(true);
        match self.get_current(&Path::from(marker.as_str()), options).await {
            Err(Error::NotFound { .. }) => {
                let problem =
                    format!("it is missing the cluster marker `{marker}`: mount it again");
                Err(Error::Generic { store: "folder", source: io::Error::other(problem).into() })
            }
            // Ignore other errors, because a sandboxed thread may not be allowed to open the
            // marker. If the folder really has a problem, the operation itself reports it.
            _ => Ok(()),
        }
    }

    /// Runs `operation` between two checks. The second catches an unmount during the operation.
    async fn with_mount_checks<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        self.check_mounted().await?;
        let result = operation.await;
        self.check_mounted().await?;
        result
    }

    fn stream_with_mount_checks<T: Send + 'static>(
        &self,
        items: BoxStream<'static, Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        let check = |mount: Self| {
            let no_items =
                async move { mount.check_mounted().await.map(|()| stream::empty::<Result<T>>()) };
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
        self.with_mount_checks(self.folder.put_opts(location, payload, options)).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let inner =
            self.with_mount_checks(self.folder.put_multipart_opts(location, options)).await?;
        Ok(Box::new(MountCheckedUpload { inner, mount: self.clone() }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.with_mount_checks(self.get_current(location, options)).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.stream_with_mount_checks(self.folder.delete_stream(locations))
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let mount = self.clone();
        let prefix = prefix.cloned();
        let objects = async move {
            mount.refresh_lookups(prefix.as_ref()).await;
            let files = mount.folder.list(prefix.as_ref());
            files.try_filter(move |file| ready(mount.is_object(file)))
        };
        self.stream_with_mount_checks(stream::once(objects).flatten().boxed())
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.refresh_lookups(prefix).await;
        let mut listing = self.with_mount_checks(self.folder.list_with_delimiter(prefix)).await?;
        listing.objects.retain(|file| self.is_object(file));
        Ok(listing)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.with_mount_checks(self.folder.copy_opts(from, to, options)).await
    }
}

#[async_trait]
impl MultipartUpload for MountCheckedUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        self.inner.put_part(data)
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.mount.with_mount_checks(self.inner.complete()).await
    }

    async fn abort(&mut self) -> Result<()> {
        self.inner.abort().await
    }
}
