//! Stores a project's container image blobs in one folder of the object store.
//!
//! ```text
//! blobs/HASH         layers, configs and manifests; the hash is verified on write
//! uploads/ID/OFFSET  an upload's chunks; the empty object `start` marks the upload as started
//! pushes/NONCE       a manifest push in progress
//! sweeps/NONCE       a garbage collection in progress; see `sweep.rs`
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::spec::image::{MAX_BLOB_BYTES, MAX_MANIFEST_BYTES, Manifest, check_digest};
use axum::body::Body;
use axum::http::StatusCode;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use sha2::{Digest, Sha256};
use store::{ObjectInfo, ObjectReader, Store, StoreError};
use tokio::sync::Semaphore;

use crate::error::{RegistryError, Result};

const MAX_CHUNKS: usize = 10_000;
/// A request fails if the client sends nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Limits concurrent writes, because each holds several 16 MiB parts in memory.
static WRITE_PERMITS: Semaphore = Semaphore::const_new(8);
/// Prevents one project's slow clients from using up all write permits.
const MAX_WRITES_PER_PROJECT: usize = 4;
static PROJECT_WRITE_PERMITS: Mutex<BTreeMap<String, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

/// A stream of blob data. Errors caused by the client are reported as [`StoreError::InvalidAddress`].
type ByteStream = BoxStream<'static, Result<Bytes, StoreError>>;

#[derive(Clone)]
pub(crate) struct BlobStore {
    pub(crate) store: Store,
    pub(crate) folder: String,
}

/// An upload in progress.
pub(crate) struct BlobUpload {
    pub(crate) id: String,
    chunks: Vec<ObjectInfo>,
}

impl BlobUpload {
    pub(crate) fn bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.bytes).sum()
    }
}

/// The digests of a set of manifests and of everything they reference.
#[derive(Default)]
pub(crate) struct ReachableBlobs {
    pub(crate) digests: BTreeSet<String>,
    visited_manifests: BTreeSet<String>,
}

impl ReachableBlobs {
    /// Adds a manifest's blobs and returns the digests of its child manifests.
    pub(crate) fn add(&mut self, manifest: &Manifest) -> Vec<String> {
        self.digests.extend(manifest.blobs().map(|blob| blob.digest.clone()));
        manifest.children().map(|child| child.digest.clone()).collect()
    }
}

pub(crate) fn digest_of(content: &[u8]) -> String {
    format!("sha256:{}", api::hex(Sha256::digest(content)))
}

/// Streams a request body, failing if it stalls or exceeds `max_bytes`.
pub(crate) fn body_stream(body: Body, max_bytes: u64) -> ByteStream {
    let next = move |(mut body, received_bytes): (axum::body::BodyDataStream, u64)| async move {
        let client_error = |message: String| StoreError::InvalidAddress(message);
        let bytes = tokio::time::timeout(STALL_TIMEOUT, body.try_next()).await;
        let bytes =
            bytes.map_err(|_| client_error(format!("no data received for {STALL_TIMEOUT:?}")))?;
        let bytes =
            bytes.map_err(|error| client_error(format!("the request was cut off: {error}")))?;
        let Some(bytes) = bytes else { return Ok(None) };

        match received_bytes + bytes.len() as u64 {
            received_bytes if received_bytes > max_bytes => Err(client_error(format!(
                "it is too large: a blob can be at most {} GiB, and a manifest {} MiB",
                MAX_BLOB_BYTES >> 30,
                MAX_MANIFEST_BYTES >> 20
            ))),
            received_bytes => Ok(Some((bytes, (body, received_bytes)))),
        }
    };
    stream::try_unfold((body.into_data_stream(), 0), next).boxed()
}

/// Wraps `content` so that the stream ends with an error unless it matches `digest`.
fn verify_digest(content: ByteStream, digest: String) -> ByteStream {
    let next = |(mut content, mut hash, digest): (ByteStream, Sha256, String)| async move {
        if let Some(bytes) = content.try_next().await? {
            hash.update(&bytes);
            return Ok(Some((bytes, (content, hash, digest))));
        }

        match format!("sha256:{}", api::hex(hash.finalize())) {
            actual_digest if actual_digest == digest => Ok(None),
            actual_digest => Err(StoreError::InvalidAddress(format!(
                "the blob has the digest {actual_digest}, expected {digest}: it is damaged, so build or copy the image again"
            ))),
        }
    };
    stream::try_unfold((content, Sha256::new(), digest), next).boxed()
}

pub(crate) fn map_client_error(code: &'static str) -> impl Fn(StoreError) -> RegistryError {
    move |error| match error {
        StoreError::InvalidAddress(message) => RegistryError::invalid(code, message),
        error => error.into(),
    }
}

impl BlobStore {
    pub(crate) fn key(&self, digest: &str) -> Result<String> {
        let hash = check_digest(digest)
            .map_err(|reason| RegistryError::invalid("DIGEST_INVALID", reason))?;
        Ok(format!("{}/blobs/{hash}", self.folder))
    }

    pub(crate) async fn open(&self, digest: &str) -> Result<Option<ObjectReader>> {
        match self.store.open_object(&self.key(digest)?).await {
            Err(StoreError::NotFound { .. }) => Ok(None),
            result => Ok(Some(result?)),
        }
    }

    /// Reads a manifest-sized object. Returns `None` if it is missing or too large.
    pub(crate) async fn read(&self, key: &str) -> Result<Option<Bytes>> {
        match self.store.get_bounded(key, MAX_MANIFEST_BYTES as u64).await {
            Err(StoreError::NotFound { .. } | StoreError::TooLarge { .. }) => Ok(None),
            result => Ok(Some(result?)),
        }
    }

    /// Adds the `pending` manifests, and everything they reference, to `reachable`.
    pub(crate) async fn collect_reachable(
        &self,
        mut pending: Vec<String>,
        reachable: &mut ReachableBlobs,
    ) -> Result<()> {
        while let Some(digest) = pending.pop() {
            reachable.digests.insert(digest.clone());
            if !reachable.visited_manifests.contains(&digest)
                && let Ok(key) = self.key(&digest)
                && let Some(manifest_bytes) = self.read(&key).await?
            {
                reachable.visited_manifests.insert(digest);
                pending.extend(
                    serde_json::from_slice::<Manifest>(&manifest_bytes)
                        .iter()
                        .flat_map(|it| reachable.add(it)),
                );
            }
        }
        Ok(())
    }

    pub(crate) async fn start_upload(&self) -> Result<BlobUpload> {
        let upload = BlobUpload { id: store::nonce(), chunks: Vec::new() };
        self.store.put(&format!("{}/start", self.upload_folder(&upload.id)), Bytes::new()).await?;
        Ok(upload)
    }

    fn upload_folder(&self, upload_id: &str) -> String {
        format!("{}/uploads/{upload_id}", self.folder)
    }

    pub(crate) async fn find_upload(&self, id: &str) -> Result<BlobUpload> {
        let unknown_upload =
            || RegistryError::not_found("BLOB_UPLOAD_UNKNOWN", "no such upload: push again");
        let is_valid_id = id.len() == 16 && id.bytes().all(|it| it.is_ascii_hexdigit());
        let folder = is_valid_id.then(|| self.upload_folder(id)).ok_or_else(unknown_upload)?;
        let mut chunks = self.store.list(&folder).await?;
        // The `start` marker sorts after the chunks, whose names are digits.
        chunks.pop().filter(|last| last.key.ends_with("/start")).ok_or_else(unknown_upload)?;
        Ok(BlobUpload { id: id.to_owned(), chunks })
    }

    /// Appends a chunk atomically.
    pub(crate) async fn append(&self, upload: BlobUpload, body: Body) -> Result<BlobUpload> {
        if upload.chunks.len() >= MAX_CHUNKS {
            let message =
                format!("an upload can have at most {MAX_CHUNKS} chunks: send larger ones");
            return Err(RegistryError::new(StatusCode::PAYLOAD_TOO_LARGE, "SIZE_INVALID", message));
        }

        let key = format!("{}/{:020}", self.upload_folder(&upload.id), upload.bytes());
        let content = body_stream(body, MAX_BLOB_BYTES.saturating_sub(upload.bytes()));
        self.write(&key, content).await.map_err(map_client_error("BLOB_UPLOAD_INVALID"))?;
        self.find_upload(&upload.id).await
    }

    /// Assembles a blob from the upload's chunks and the final chunk in `body`.
    pub(crate) async fn finish(
        &self,
        upload: Option<BlobUpload>,
        body: Body,
        digest: &str,
    ) -> Result<()> {
        let key = self.key(digest)?;
        let store = self.store.clone();
        let open_chunk = move |chunk: ObjectInfo| {
            let store = store.clone();
            async move { store.open_object(&chunk.key).await.map(|it| it.read(0..it.bytes)) }
        };
        let chunks = upload.as_ref().map(|it| it.chunks.clone()).unwrap_or_default();
        let last_chunk = body_stream(
            body,
            MAX_BLOB_BYTES.saturating_sub(upload.as_ref().map_or(0, BlobUpload::bytes)),
        );
        let blob_stream = stream::iter(chunks).then(open_chunk).try_flatten().chain(last_chunk);
        let blob_stream = verify_digest(blob_stream.boxed(), digest.to_owned());

        let result = match self.open(digest).await? {
            // The blob already exists, so only verify the uploaded data. Replacing the blob would
            // break pulls in progress.
            Some(_) => blob_stream.try_for_each(|_| std::future::ready(Ok(()))).await,
            None => self.write(&key, blob_stream).await,
        };

        if let Some(upload) = upload.filter(|_| result.is_ok()) {
            // If this fails, garbage collection removes the chunks.
            let _ = self.cancel(&upload).await;
        }
        result.map_err(map_client_error("DIGEST_INVALID"))
    }

    pub(crate) async fn cancel(&self, upload: &BlobUpload) -> Result<()> {
        self.store.delete_prefix(&self.upload_folder(&upload.id), |_| false).await?;
        Ok(())
    }

    async fn write(&self, key: &str, content: ByteStream) -> Result<(), StoreError> {
        let project_permits = {
            let mut by_project =
                PROJECT_WRITE_PERMITS.lock().unwrap_or_else(PoisonError::into_inner);
            let new_semaphore = || Arc::new(Semaphore::new(MAX_WRITES_PER_PROJECT));
            Arc::clone(by_project.entry(self.folder.clone()).or_insert_with(new_semaphore))
        };
        let _permits = (project_permits.acquire().await, WRITE_PERMITS.acquire().await);
        self.store.put_stream(key, None, content).await
    }
}
