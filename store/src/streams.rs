//! Streams objects of any size through this process, to or from a client.

use std::ops::Range;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use object_store::PutPayload;

use crate::error::StoreError;
use crate::store::{Store, retry_for, with_retries};
use crate::upload::{part_size_for, upload_parts};

/// Bytes that a reader holds in memory at a time.
const READ_CHUNK_BYTES: u64 = 4 << 20;
/// Requests in flight during a download. One at a time would spend most of it waiting.
const CONCURRENT_READS: usize = 8;

/// Reads the version of an object that existed when it was opened.
#[derive(Clone, Debug)]
pub struct ObjectReader {
    /// The object's size.
    pub bytes: u64,
    store: Store,
    key: String,
    version: Option<String>,
}

impl ObjectReader {
    /// Streams a byte range, clamped to the object's size. The stream fails if the object is
    /// replaced.
    pub fn read(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes, StoreError>> {
        self.read_chunks(range, 1)
    }

    /// Streams the whole object with several requests in flight, for a consumer that never pauses.
    pub fn read_concurrently(&self) -> BoxStream<'static, Result<Bytes, StoreError>> {
        self.read_chunks(0..self.bytes, CONCURRENT_READS)
    }

    fn read_chunks(
        &self,
        range: Range<u64>,
        concurrency: usize,
    ) -> BoxStream<'static, Result<Bytes, StoreError>> {
        let object = self.clone();
        let end = range.end.min(self.bytes);
        let read_chunk = move |offset: u64| {
            let Self { bytes, store, key, version } = object.clone();
            let range = offset..end.min(offset + READ_CHUNK_BYTES);
            async move {
                with_retries(|| {
                    store.get_range_at_version(&key, version.clone(), range.clone(), bytes)
                })
                .await
            }
        };
        let offsets = (range.start..end).step_by(READ_CHUNK_BYTES as usize);
        stream::iter(offsets).map(read_chunk).buffered(concurrency).boxed()
    }
}

impl Store {
    /// Opens an object for reading.
    pub async fn open_object(&self, key: &str) -> Result<ObjectReader, StoreError> {
        let (bytes, version) = with_retries(|| self.head(key)).await?;
        Ok(ObjectReader { bytes, store: self.clone(), key: key.to_owned(), version })
    }

    /// Writes or replaces an object. `bytes` is its size, if known. Nothing changes if the content
    /// stream fails.
    pub async fn put_stream(
        &self,
        key: &str,
        bytes: Option<u64>,
        content: impl Stream<Item = Result<Bytes, StoreError>> + Send,
    ) -> Result<(), StoreError> {
        self.put_parts(key, part_size_for(bytes.unwrap_or(0)) as usize, content).await
    }

    /// Copies an object and verifies its BLAKE3 `hash`. `on_progress` receives the size of each
    /// chunk.
    ///
    /// A server-side copy would not work, because an object's encryption key depends on its name.
    /// The content therefore passes through this process.
    pub async fn copy_verified(
        &self,
        source_key: &str,
        destination_key: &str,
        hash: &str,
        on_progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), StoreError> {
        retry_for(self.retry_window, || {
            self.try_copy(source_key, destination_key, hash, on_progress)
        })
        .await
    }

    async fn try_copy(
        &self,
        source_key: &str,
        destination_key: &str,
        hash: &str,
        on_progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), StoreError> {
        let source = self.open_object(source_key).await?;
        let mut hasher = blake3::Hasher::new();
        let content = source.read(0..source.bytes).inspect_ok(|chunk| {
            hasher.update(chunk);
            on_progress(chunk.len() as u64);
        });
        self.put_stream(destination_key, Some(source.bytes), content.boxed()).await?;

        let actual_hash = hasher.finalize().to_hex();
        if actual_hash.as_str() != hash {
            self.delete(destination_key).await?;
            return Err(StoreError::corrupt(
                source_key,
                format!("its BLAKE3 hash is {actual_hash}, expected {hash}"),
            ));
        }
        Ok(())
    }

    /// Writes an object like [`Store::put_stream`], in parts of `part_size` bytes.
    pub(crate) async fn put_parts(
        &self,
        key: &str,
        part_size: usize,
        content: impl Stream<Item = Result<Bytes, StoreError>> + Send,
    ) -> Result<(), StoreError> {
        // All parts but the last have the same size: some servers insist on that.
        let state = (content.fuse().boxed(), Bytes::new());
        let parts = stream::try_unfold(state, move |(mut content, mut pending_bytes)| async move {
            let mut part = Vec::new();
            loop {
                part.extend_from_slice(
                    &pending_bytes.split_to(pending_bytes.len().min(part_size - part.len())),
                );
                if part.len() == part_size {
                    break;
                }
                let Some(chunk) = content.try_next().await? else { break };
                pending_bytes = chunk;
            }
            Ok::<_, StoreError>(
                (!part.is_empty()).then(|| (Bytes::from(part), (content, pending_bytes))),
            )
        });

        let mut parts = parts.boxed();
        let first_part = parts.try_next().await?.unwrap_or_default();
        if first_part.len() < part_size {
            return with_retries(|| self.put(key, first_part.clone())).await;
        }

        let parts = stream::iter([Ok(first_part)]).chain(parts).map_ok(PutPayload::from);
        upload_parts(self, key, parts.boxed()).await
    }
}
