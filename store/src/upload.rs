//! Uploads a large object in bounded memory, optionally compressed, in one request or as a
//! multipart upload.
//!
//! The hash covers the stored bytes and is computed during the upload. A failed attempt leaves
//! nothing visible, and is retried if the error is transient.

mod tarball;

use std::fs::File;
use std::io::{self, ErrorKind, Read, Take, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::job::Compression;
use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, Stream, StreamExt, TryFutureExt, TryStreamExt, stream};
use object_store::PutPayload;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

pub use self::tarball::pack_objects;
use crate::direct_io;
use crate::error::StoreError;
use crate::store::{Store, retry_for};

/// Minimum part size. S3 requires at least 5 MiB, and larger parts need fewer requests.
pub(crate) const PART_BYTES: u64 = 16 << 20;
/// S3's limit on the number of parts. Larger objects get larger parts.
const MAX_PARTS: u64 = 10_000;
/// Largest object that is uploaded in one request.
const MAX_SINGLE_PUT_BYTES: u64 = 2 * PART_BYTES;
/// The number of parts uploaded at once. This bounds the memory that compressed parts take.
const PARTS_IN_FLIGHT: usize = 4;
/// The maximum number of compressed parts that wait to be uploaded.
const PARTS_QUEUED: usize = 1;
/// zstd's fastest level, because compression must keep up with training on the same CPU.
const ZSTD_LEVEL: i32 = 1;
/// Input per call of zstd. Fixed, because the output depends on it.
const ZSTD_INPUT_BYTES: usize = 1 << 20;
/// The smallest local object written with direct I/O. For smaller ones, waiting for the disk takes
/// longer than copying into the page cache.
const MIN_DIRECT_IO_BYTES: u64 = 1 << 20;

/// The content of an object.
#[derive(Clone)]
pub struct UploadContent {
    /// Everything except the checksums.
    pub chunks: Vec<Bytes>,
    /// Length of the checksums.
    pub checksum_bytes: u64,
    /// The object's trailer, which is computed while the rest is uploaded.
    pub checksums: Shared<BoxFuture<'static, Result<Bytes, StoreError>>>,
    /// Set when the object is no longer needed, which stops the write.
    pub is_cancelled: Arc<AtomicBool>,
}

impl UploadContent {
    /// Creates content without a checksum trailer.
    pub fn from_chunks(chunks: Vec<Bytes>) -> Self {
        let checksums = async { Ok(Bytes::new()) }.boxed().shared();
        Self { chunks, checksum_bytes: 0, checksums, is_cancelled: Arc::default() }
    }

    fn bytes(&self) -> u64 {
        total_len(&self.chunks) + self.checksum_bytes
    }

    async fn await_trailer(&self) -> Result<Bytes, StoreError> {
        self.checksums.clone().await
    }
}

/// The size and hash of an uploaded object.
#[derive(Clone, Debug)]
pub struct StoredObject {
    /// The stored size.
    pub bytes: u64,
    /// The hex hash of the stored bytes.
    pub blake3: String,
}

/// Writes an object, retrying for the duration of the store's retry window.
pub async fn write_object(
    store: &Store,
    key: &str,
    content: &UploadContent,
    compression: Compression,
) -> Result<StoredObject, StoreError> {
    let attempt = || async {
        match compression {
            Compression::None => write_uncompressed(store, key, content).await,
            Compression::Zstd => write_zstd(store, key, content).await,
        }
    };
    retry_for(store.retry_window, attempt).await
}

/// Writes an object of size `total_bytes`, which need not fit in memory. `chunks` is called once
/// per attempt.
pub async fn write_chunks<I: Iterator<Item = Result<Bytes, StoreError>>>(
    store: &Store,
    key: &str,
    total_bytes: u64,
    chunks: impl Fn() -> I,
) -> Result<(), StoreError> {
    write_stream(store, key, total_bytes, || stream::iter(chunks())).await
}

/// Works like [`write_chunks`], for chunks that arrive asynchronously.
pub async fn write_stream<S: Stream<Item = Result<Bytes, StoreError>>>(
    store: &Store,
    key: &str,
    total_bytes: u64,
    chunks: impl Fn() -> S,
) -> Result<(), StoreError> {
    if total_bytes <= MAX_SINGLE_PUT_BYTES {
        let content = UploadContent::from_chunks(chunks().try_collect().await?);
        return write_object(store, key, &content, Compression::None).await.map(drop);
    }

    let attempt = || {
        let mut remainder = Vec::new();
        let mut bytes_seen = 0;
        let parts = chunks().map_ok(move |chunk| {
            bytes_seen += chunk.len() as u64;
            remainder.push(chunk);
            let mut parts = split_into_parts(
                std::mem::take(&mut remainder),
                part_size_for(total_bytes) as usize,
            );
            // Carry the incomplete last part over to the next chunk, unless the object ends here.
            remainder = parts
                .pop_if(|last| bytes_seen < total_bytes || last.is_empty())
                .unwrap_or_default();
            stream::iter(parts).map(|part| Ok(PutPayload::from_iter(part)))
        });
        upload_parts(store, key, parts.try_flatten())
    };
    retry_for(store.retry_window, attempt).await
}

/// Returns an upper bound on the compressed size: zstd's `ZSTD_compressBound`, rounded up.
pub fn max_compressed_bytes(raw_bytes: u64) -> u64 {
    raw_bytes.saturating_add(raw_bytes >> 8).saturating_add(1 << 10)
}

fn total_len(chunks: &[Bytes]) -> u64 {
    chunks.iter().map(|chunk| chunk.len() as u64).sum()
}

pub(crate) fn part_size_for(total_bytes: u64) -> u64 {
    // Leave headroom of 1/1024. Encryption grows the object by 1/4096, which must not push the
    // upload over the part limit.
    let total_bytes = total_bytes.saturating_add(total_bytes >> 10);
    total_bytes.div_ceil(MAX_PARTS).next_multiple_of(1 << 20).max(PART_BYTES)
}

async fn write_uncompressed(
    store: &Store,
    key: &str,
    content: &UploadContent,
) -> Result<StoredObject, StoreError> {
    let total_bytes = content.bytes();
    let context = store.error_context("write", key);

    if let Some(folder) = store.unencrypted_folder()
        && total_bytes >= MIN_DIRECT_IO_BYTES
    {
        store.check_mounted(key).await?;
        let root = folder.to_owned();
        let path = folder.join(key);
        let content = content.clone();
        let runtime = Handle::current();
        let write_task = tokio::task::spawn_blocking(move || {
            let check_cancelled = |_| match content.is_cancelled.load(Ordering::Relaxed) {
                true => Err(io::Error::other("the object is no longer needed")),
                false => Ok(()),
            };
            // An error of this kind is not retried: the next attempt would fail in the same way.
            let trailer_error = |error| io::Error::new(ErrorKind::InvalidInput, error);
            let trailer = || runtime.block_on(content.await_trailer()).map_err(trailer_error);
            direct_io::write_file(&root, &path, &content.chunks, trailer, &check_cancelled)
        });

        let result = context.join_task(write_task).await?;
        store.check_mounted(key).await?;
        let blake3 = result.map_err(|error| context.convert_io_error(&error))?;
        return Ok(StoredObject { bytes: total_bytes, blake3 });
    }

    let chunks_to_hash = content.chunks.clone();
    let hash_task = tokio::task::spawn_blocking(move || {
        let mut hasher = blake3::Hasher::new();
        for chunk in &chunks_to_hash {
            hasher.update(chunk);
        }
        hasher
    });

    if total_bytes <= MAX_SINGLE_PUT_BYTES {
        let trailer = content.await_trailer().await?;
        store.put_payload(key, content.chunks.iter().cloned().chain([trailer]).collect()).await?;
    } else {
        write_in_parts(store, key, content).await?;
    }

    let mut hasher = context.join_task(hash_task).await?;
    hasher.update(&content.await_trailer().await?);
    Ok(StoredObject { bytes: total_bytes, blake3: hasher.finalize().to_hex().to_string() })
}

/// Uploads bytes in parts, without a checksum and without retries. For comparison in benchmarks.
///
/// # Errors
/// Fails on a store error, leaving nothing behind.
pub async fn copy_to_store(store: &Store, key: &str, bytes: Bytes) -> Result<(), StoreError> {
    write_in_parts(store, key, &UploadContent::from_chunks(vec![bytes])).await
}

/// Uploads a file without loading all of it into memory. `on_progress` receives the size of each
/// part.
///
/// # Errors
/// Fails on a store error or if the file cannot be read. No object is written in that case.
pub async fn copy_file_to_store(
    store: &Store,
    key: &str,
    path: &Path,
    on_progress: &(dyn Fn(u64) + Sync),
) -> Result<(), StoreError> {
    copy_file_checked(store, key, path, on_progress, || std::future::ready(Ok(()))).await
}

/// Uploads a file, but completes the upload only if `precondition` succeeds after all parts are
/// sent.
pub(crate) async fn copy_file_checked<Check: Future<Output = Result<(), StoreError>>>(
    store: &Store,
    key: &str,
    path: &Path,
    on_progress: &(dyn Fn(u64) + Sync),
    precondition: impl Fn() -> Check,
) -> Result<(), StoreError> {
    let to_store_error = |error| StoreError::from_local_io(path, &error);
    retry_for(store.retry_window, || async {
        let file = File::open(path).map_err(to_store_error)?;
        let file_bytes = file.metadata().map_err(to_store_error)?.len();
        let part_bytes = part_size_for(file_bytes);

        let parts = stream::try_unfold(file.take(file_bytes), move |file| {
            let path = path.to_owned();
            async move {
                let result = read_part(file, part_bytes).await;
                let (part, file) =
                    result.map_err(|error| StoreError::from_local_io(&path, &error))?;
                on_progress(part.len() as u64);
                Ok((!part.is_empty()).then_some((part, file)))
            }
        });
        upload_parts_checked(
            store,
            key,
            parts.map_ok(|part| Bytes::from(part).into()).boxed(),
            precondition(),
        )
        .await
    })
    .await
}

/// Reads the next part of a file.
pub(crate) async fn read_part(
    mut file: Take<File>,
    max_bytes: u64,
) -> io::Result<(Vec<u8>, Take<File>)> {
    let read_task = tokio::task::spawn_blocking(move || {
        let mut part = Vec::new();
        (&mut file).take(max_bytes).read_to_end(&mut part)?;
        Ok((part, file))
    });
    read_task.await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

async fn write_in_parts(
    store: &Store,
    key: &str,
    content: &UploadContent,
) -> Result<(), StoreError> {
    let part_bytes = part_size_for(content.bytes()) as usize;
    let mut parts = split_into_parts(content.chunks.clone(), part_bytes);
    let remainder = parts.pop().unwrap_or_default();

    // Await the checksums only after the other parts have started uploading.
    let final_parts = content.await_trailer().map_ok(|trailer| {
        let parts = split_into_parts([remainder, vec![trailer]].concat(), part_bytes);
        stream::iter(parts).filter(|part| std::future::ready(!part.is_empty())).map(Ok)
    });
    let parts = stream::iter(parts).map(Ok).chain(stream::once(final_parts).try_flatten());
    upload_parts(store, key, parts.map_ok(PutPayload::from_iter)).await
}

/// Regroups chunks into parts of equal size, as some servers require, without copying. The last
/// part is smaller and may be empty.
fn split_into_parts(chunks: Vec<Bytes>, part_bytes: usize) -> Vec<Vec<Bytes>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut remaining_bytes = part_bytes;
    for mut chunk in chunks {
        while !chunk.is_empty() {
            let slice = chunk.split_to(remaining_bytes.min(chunk.len()));
            remaining_bytes -= slice.len();
            part.push(slice);
            if remaining_bytes == 0 {
                parts.push(std::mem::take(&mut part));
                remaining_bytes = part_bytes;
            }
        }
    }
    parts.push(part);
    parts
}

/// Uploads an object in parts, a few at a time.
pub(crate) async fn upload_parts(
    store: &Store,
    key: &str,
    parts: impl Stream<Item = Result<PutPayload, StoreError>>,
) -> Result<(), StoreError> {
    upload_parts_checked(store, key, parts, std::future::ready(Ok(()))).await
}

async fn upload_parts_checked(
    store: &Store,
    key: &str,
    parts: impl Stream<Item = Result<PutPayload, StoreError>>,
    precondition: impl Future<Output = Result<(), StoreError>>,
) -> Result<(), StoreError> {
    let context = store.error_context("write", key);
    let to_store_error = |error| context.convert_error(error);
    let mut upload = store.put_multipart(key).await?;

    let part_uploads = parts.map_ok(|part| {
        // Apart from the first few, a part starts when another one has been stored.
        api::progress::record_chunk();
        upload.put_part(part).map_err(to_store_error)
    });
    let mut outcome = part_uploads.try_buffer_unordered(PARTS_IN_FLIGHT).try_collect::<()>().await;
    if outcome.is_ok() {
        outcome = precondition.await;
    }
    if outcome.is_ok() {
        outcome = upload.complete().await.map(drop).map_err(to_store_error);
    }

    // If aborting fails, the leftover parts are invisible, and the bucket's lifecycle rules remove
    // them.
    if outcome.is_err()
        && let Err(error) = upload.abort().await
    {
        tracing::debug!(key, %error, "cannot abort an upload");
    }
    outcome
}

async fn write_zstd(
    store: &Store,
    key: &str,
    content: &UploadContent,
) -> Result<StoredObject, StoreError> {
    let (sender, mut receiver) = mpsc::channel(PARTS_QUEUED);
    let input = [content.chunks.clone(), vec![content.await_trailer().await?]].concat();
    let part_bytes = part_size_for(max_compressed_bytes(content.bytes())) as usize;
    let compressor = tokio::task::spawn_blocking(move || compress(&input, part_bytes, sender));

    // Output that fits in one part needs no multipart upload.
    let first: Bytes = receiver.recv().await.unwrap_or_default();
    let upload_result = match receiver.recv().await {
        None => store.put(key, first).await,
        Some(second) => {
            let later_parts = stream::poll_fn(|context| receiver.poll_recv(context));
            let parts = stream::iter([first, second]).chain(later_parts);
            upload_parts(store, key, parts.map(|part| Ok(part.into()))).await
        }
    };

    // Stops the compressor if the upload has failed.
    drop(receiver);
    let compress_result = store.error_context("write", key).join_task(compressor).await?;
    upload_result?;
    compress_result.map_err(|error| StoreError::from_local_io(Path::new(key), &error))
}

fn compress(
    input: &[Bytes],
    part_bytes: usize,
    sender: mpsc::Sender<Bytes>,
) -> io::Result<StoredObject> {
    let sink =
        PartSink { sender, part_bytes, part: BytesMut::new(), hasher: blake3::Hasher::new() };
    let mut encoder = zstd::stream::write::Encoder::new(sink, ZSTD_LEVEL)?;
    encoder.set_pledged_src_size(Some(total_len(input)))?;
    encoder.include_contentsize(true)?;

    for buffer in input {
        for chunk in buffer.chunks(ZSTD_INPUT_BYTES) {
            encoder.write_all(chunk)?;
        }
    }

    let mut sink = encoder.finish()?;
    sink.flush_part()?;
    let bytes = sink.hasher.count();
    Ok(StoredObject { bytes, blake3: sink.hasher.finalize().to_hex().to_string() })
}

/// Collects compressed bytes into parts and passes them to the upload, blocking when the upload
/// falls behind.
struct PartSink {
    sender: mpsc::Sender<Bytes>,
    part_bytes: usize,
    part: BytesMut,
    hasher: blake3::Hasher,
}

impl PartSink {
    fn flush_part(&mut self) -> io::Result<()> {
        if self.part.is_empty() {
            return Ok(());
        }
        let part = self.part.split().freeze();
        let upload_failed_error =
            |_| io::Error::new(ErrorKind::BrokenPipe, "the upload has failed");
        self.sender.blocking_send(part).map_err(upload_failed_error)
    }
}

impl Write for PartSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(self.part_bytes - self.part.len());
        self.hasher.update(&bytes[..count]);
        self.part.extend_from_slice(&bytes[..count]);
        if self.part.len() == self.part_bytes {
            self.flush_part()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_fit_the_limits_of_s3() {
        assert_eq!(part_size_for(0), PART_BYTES);
        assert_eq!(part_size_for(100 << 30), PART_BYTES);
        for total_bytes in [200 << 30, (1 << 40) + 1, 5 << 40] {
            assert!(part_size_for(total_bytes) * MAX_PARTS >= total_bytes);
            assert!(part_size_for(total_bytes) <= 5 << 30);
        }
    }

    #[test]
    fn compression_is_deterministic_and_round_trips() {
        let content: Vec<u8> = (0..5_000_000u32).flat_map(|i| (i / 7).to_le_bytes()).collect();
        let whole_input = vec![Bytes::from(content.clone())];
        let split_input =
            vec![Bytes::from(content[..32].to_vec()), Bytes::from(content[32..].to_vec())];
        let run = |input: Vec<Bytes>| {
            let (sender, mut receiver) = mpsc::channel(1000);
            let stored = compress(&input, 1 << 20, sender).expect("compresses");
            let mut bytes = Vec::new();
            while let Ok(part) = receiver.try_recv() {
                bytes.extend_from_slice(&part);
            }
            assert_eq!(stored.bytes, bytes.len() as u64);
            assert_eq!(stored.blake3, blake3::hash(&bytes).to_hex().as_str());
            bytes
        };

        let first = run(whole_input.clone());
        assert_eq!(first, run(whole_input));
        let decompressed = zstd::stream::decode_all(&run(split_input)[..]).expect("decompresses");
        assert_eq!(decompressed, content);
    }
}
