//! Writes a large object in bounded memory: plain or compressed, in one request or in parts.
//!
//! The checksum is that of the stored bytes and is computed during the upload. A failed attempt leaves
//! nothing visible and is repeated where that can help.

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

use crate::direct;
use crate::error::StoreError;
use crate::store::{Store, retry};

/// Least size of a part. S3 requires at least 5 MiB; larger parts need fewer requests.
pub(crate) const PART_BYTES: u64 = 16 << 20;
/// S3's limit on the number of parts. Larger objects get larger parts.
const PARTS_MAX: u64 = 10_000;
/// Largest object that is uploaded in one request.
const SINGLE_PUT_BYTES_MAX: u64 = 2 * PART_BYTES;
/// Parts uploaded at once. Compressed parts take memory.
const PARTS_IN_FLIGHT: usize = 4;
/// Compressed parts that wait for their upload.
const PARTS_QUEUED: usize = 1;
/// zstd's fastest level: it must keep up with training on the same processor.
const ZSTD_LEVEL: i32 = 1;
/// Input per call of zstd. Fixed, because the output depends on it.
const ZSTD_INPUT_BYTES: usize = 1 << 20;
/// Smallest object that is written to a folder without the system's cache. A smaller one would wait for
/// the disk longer than copying it into the cache takes.
const DIRECT_BYTES_MIN: u64 = 1 << 20;

/// The content of an object.
#[derive(Clone)]
pub struct Content {
    /// Everything except the checksums.
    pub pieces: Vec<Bytes>,
    /// Length of the checksums.
    pub checksum_bytes: u64,
    /// The end of the object, which is computed while the rest is uploaded.
    pub checksums: Shared<BoxFuture<'static, Result<Bytes, StoreError>>>,
    /// Set when the object is no longer needed, which stops the write.
    pub unwanted: Arc<AtomicBool>,
}

impl Content {
    /// Content without checksums.
    pub fn of(pieces: Vec<Bytes>) -> Self {
        let checksums = async { Ok(Bytes::new()) }.boxed().shared();
        Self { pieces, checksum_bytes: 0, checksums, unwanted: Arc::default() }
    }

    fn bytes(&self) -> u64 {
        total(&self.pieces) + self.checksum_bytes
    }

    async fn end(&self) -> Result<Bytes, StoreError> {
        self.checksums.clone().await
    }
}

/// What was written.
#[derive(Clone, Debug)]
pub struct Stored {
    /// Its length in the store.
    pub bytes: u64,
    /// The hash of these bytes, in hex.
    pub blake3: String,
}

/// Writes an object. Repeats failed attempts for as long as the store's patience lasts.
pub async fn write_object(
    store: &Store,
    key: &str,
    content: &Content,
    compression: Compression,
) -> Result<Stored, StoreError> {
    let attempt = || async {
        match compression {
            Compression::None => write_plain(store, key, content).await,
            Compression::Zstd => write_zstd(store, key, content).await,
        }
    };
    retry(store.patience, attempt).await
}

/// Writes an object of so many bytes, which need not fit into memory. `pieces` is called once for each attempt.
pub async fn write_pieces<I: Iterator<Item = Result<Bytes, StoreError>>>(
    store: &Store,
    key: &str,
    bytes: u64,
    pieces: impl Fn() -> I,
) -> Result<(), StoreError> {
    if bytes <= SINGLE_PUT_BYTES_MAX {
        let content = Content::of(pieces().collect::<Result<_, _>>()?);
        return write_object(store, key, &content, Compression::None).await.map(drop);
    }
    let attempt = || {
        let (mut rest, mut seen) = (Vec::new(), 0);
        let parts = stream::iter(pieces()).map_ok(move |piece| {
            seen += piece.len() as u64;
            rest.push(piece);
            let mut parts = cut(std::mem::take(&mut rest), part_bytes(bytes) as usize);
            rest = parts.pop_if(|last| seen < bytes || last.is_empty()).unwrap_or_default();
            stream::iter(parts).map(|part| Ok(PutPayload::from_iter(part)))
        });
        upload(store, key, parts.try_flatten())
    };
    retry(store.patience, attempt).await
}

/// Largest compressed size of so many bytes: zstd's `ZSTD_compressBound`, rounded up.
pub fn stored_bytes_max(raw: u64) -> u64 {
    raw.saturating_add(raw >> 8).saturating_add(1 << 10)
}

fn total(pieces: &[Bytes]) -> u64 {
    pieces.iter().map(|piece| piece.len() as u64).sum()
}

pub(crate) fn part_bytes(total: u64) -> u64 {
    // Encryption adds a 4096th, which must not lead to one part too many.
    let total = total.saturating_add(total >> 10);
    total.div_ceil(PARTS_MAX).next_multiple_of(1 << 20).max(PART_BYTES)
}

async fn write_plain(store: &Store, key: &str, content: &Content) -> Result<Stored, StoreError> {
    let (bytes, attempt) = (content.bytes(), store.attempt("write", key));
    if let Some(folder) = store.plain_folder()
        && bytes >= DIRECT_BYTES_MIN
    {
        store.check_mounted(key).await?;
        let (root, path, content) = (folder.to_owned(), folder.join(key), content.clone());
        let runtime = Handle::current();
        let written = tokio::task::spawn_blocking(move || {
            let before = |_| match content.unwanted.load(Ordering::Relaxed) {
                true => Err(io::Error::other("the object is no longer needed")),
                false => Ok(()),
            };
            // An error of this kind is not retried: the next attempt would fail in the same way.
            let missing = |error| io::Error::new(ErrorKind::InvalidInput, error);
            let end = || runtime.block_on(content.end()).map_err(missing);
            direct::write_file(&root, &path, &content.pieces, end, &before)
        });
        let written = attempt.joined(written).await?;
        store.check_mounted(key).await?;
        let blake3 = written.map_err(|error| attempt.io(&error))?;
        return Ok(Stored { bytes, blake3 });
    }
    let hashed = content.pieces.clone();
    let hash = tokio::task::spawn_blocking(move || {
        let mut hasher = blake3::Hasher::new();
        for piece in &hashed {
            hasher.update(piece);
        }
        hasher
    });
    if bytes <= SINGLE_PUT_BYTES_MAX {
        let end = content.end().await?;
        store.put_payload(key, content.pieces.iter().cloned().chain([end]).collect()).await?;
    } else {
        write_in_parts(store, key, content).await?;
    }
    let mut hasher = attempt.joined(hash).await?;
    hasher.update(&content.end().await?);
    Ok(Stored { bytes, blake3: hasher.finalize().to_hex().to_string() })
}

/// Uploads bytes in parts, without a checksum and without retries. For comparison in benchmarks.
///
/// # Errors
/// Those of the store. Nothing is left in it then.
pub async fn copy_to_store(store: &Store, key: &str, bytes: Bytes) -> Result<(), StoreError> {
    write_in_parts(store, key, &Content::of(vec![bytes])).await
}

/// Writes a file as an object. Large ones are never in memory as a whole. `sent` is told the bytes of each
/// part.
///
/// # Errors
/// Those of the store, and if the file cannot be read. No object is written then.
pub async fn copy_file_to_store(
    store: &Store,
    key: &str,
    path: &Path,
    sent: &(dyn Fn(u64) + Sync),
) -> Result<(), StoreError> {
    copy_file_if(store, key, path, sent, || std::future::ready(Ok(()))).await
}

/// The same. The object appears only if `check` succeeds when all of it has arrived.
pub(crate) async fn copy_file_if<Check: Future<Output = Result<(), StoreError>>>(
    store: &Store,
    key: &str,
    path: &Path,
    sent: &(dyn Fn(u64) + Sync),
    check: impl Fn() -> Check,
) -> Result<(), StoreError> {
    let failed = |error| StoreError::host(path, &error);
    retry(store.patience, || async {
        let file = File::open(path).map_err(failed)?;
        let bytes = file.metadata().map_err(failed)?.len();
        let part_bytes = part_bytes(bytes);
        let parts = stream::try_unfold(file.take(bytes), move |file| {
            let path = path.to_owned();
            async move {
                let read = read_part(file, part_bytes).await;
                let (part, file) = read.map_err(|error| StoreError::host(&path, &error))?;
                sent(part.len() as u64);
                Ok((!part.is_empty()).then_some((part, file)))
            }
        });
        upload_if(store, key, parts.map_ok(|part| Bytes::from(part).into()).boxed(), check()).await
    })
    .await
}

/// Reads the next part of a file.
pub(crate) async fn read_part(
    mut file: Take<File>,
    bytes: u64,
) -> io::Result<(Vec<u8>, Take<File>)> {
    let read = tokio::task::spawn_blocking(move || {
        let mut part = Vec::new();
        (&mut file).take(bytes).read_to_end(&mut part)?;
        Ok((part, file))
    });
    read.await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

async fn write_in_parts(store: &Store, key: &str, content: &Content) -> Result<(), StoreError> {
    let part_bytes = part_bytes(content.bytes()) as usize;
    let mut parts = cut(content.pieces.clone(), part_bytes);
    let rest = parts.pop().unwrap_or_default();
    // The checksums are not awaited before the other parts are on their way.
    let last = content.end().map_ok(|end| {
        let parts = cut([rest, vec![end]].concat(), part_bytes);
        stream::iter(parts).filter(|part| std::future::ready(!part.is_empty())).map(Ok)
    });
    let parts = stream::iter(parts).map(Ok).chain(stream::once(last).try_flatten());
    upload(store, key, parts.map_ok(PutPayload::from_iter)).await
}

/// Cuts pieces into parts of equal size (some servers insist on that) without copying. The last part is
/// smaller and may be empty.
fn cut(pieces: Vec<Bytes>, part_bytes: usize) -> Vec<Vec<Bytes>> {
    let (mut parts, mut part, mut room) = (Vec::new(), Vec::new(), part_bytes);
    for mut piece in pieces {
        while !piece.is_empty() {
            let slice = piece.split_to(room.min(piece.len()));
            room -= slice.len();
            part.push(slice);
            if room == 0 {
                parts.push(std::mem::take(&mut part));
                room = part_bytes;
            }
        }
    }
    parts.push(part);
    parts
}

/// Uploads an object in parts, a few at a time.
pub(crate) async fn upload(
    store: &Store,
    key: &str,
    parts: impl Stream<Item = Result<PutPayload, StoreError>>,
) -> Result<(), StoreError> {
    upload_if(store, key, parts, std::future::ready(Ok(()))).await
}

async fn upload_if(
    store: &Store,
    key: &str,
    parts: impl Stream<Item = Result<PutPayload, StoreError>>,
    check: impl Future<Output = Result<(), StoreError>>,
) -> Result<(), StoreError> {
    let attempt = store.attempt("write", key);
    let failed = |error| attempt.failed(error);
    let mut upload = store.put_multipart(key).await?;
    let sent = parts.map_ok(|part| upload.put_part(part).map_err(failed));
    let mut outcome = sent.try_buffer_unordered(PARTS_IN_FLIGHT).try_collect::<()>().await;
    if outcome.is_ok() {
        outcome = check.await;
    }
    if outcome.is_ok() {
        outcome = upload.complete().await.map(drop).map_err(failed);
    }
    // Parts that stay after a failure are invisible, and the bucket's lifecycle rules remove them.
    if outcome.is_err()
        && let Err(error) = upload.abort().await
    {
        tracing::debug!(key, %error, "cannot abort an upload");
    }
    outcome
}

async fn write_zstd(store: &Store, key: &str, content: &Content) -> Result<Stored, StoreError> {
    let (sender, mut receiver) = mpsc::channel(PARTS_QUEUED);
    let input = [content.pieces.clone(), vec![content.end().await?]].concat();
    let part_bytes = part_bytes(stored_bytes_max(content.bytes())) as usize;
    let compressor = tokio::task::spawn_blocking(move || compress(&input, part_bytes, sender));
    let first: Bytes = receiver.recv().await.unwrap_or_default();
    let sent = match receiver.recv().await {
        None => store.put(key, first).await,
        Some(second) => {
            let others = stream::poll_fn(|context| receiver.poll_recv(context));
            let parts = stream::iter([first, second]).chain(others);
            upload(store, key, parts.map(|part| Ok(part.into()))).await
        }
    };
    // Stops the compressor if the upload has failed.
    drop(receiver);
    let compressed = store.attempt("write", key).joined(compressor).await?;
    sent?;
    compressed.map_err(|error| StoreError::host(Path::new(key), &error))
}

fn compress(input: &[Bytes], part_bytes: usize, sender: mpsc::Sender<Bytes>) -> io::Result<Stored> {
    let sink =
        PartSink { sender, part_bytes, part: BytesMut::new(), hasher: blake3::Hasher::new() };
    let mut encoder = zstd::stream::write::Encoder::new(sink, ZSTD_LEVEL)?;
    encoder.set_pledged_src_size(Some(total(input)))?;
    encoder.include_contentsize(true)?;
    for piece in input {
        for chunk in piece.chunks(ZSTD_INPUT_BYTES) {
            encoder.write_all(chunk)?;
        }
    }
    let mut sink = encoder.finish()?;
    sink.flush_part()?;
    let bytes = sink.hasher.count();
    Ok(Stored { bytes, blake3: sink.hasher.finalize().to_hex().to_string() })
}

/// Collects compressed bytes into parts and passes them to the upload. Waits while that is slower.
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
        let gone = |_| io::Error::new(ErrorKind::BrokenPipe, "the upload has failed");
        self.sender.blocking_send(part).map_err(gone)
    }
}

impl Write for PartSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(self.part_bytes - self.part.len());
        self.hasher.update(&bytes[..taken]);
        self.part.extend_from_slice(&bytes[..taken]);
        if self.part.len() == self.part_bytes {
            self.flush_part()?;
        }
        Ok(taken)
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
        assert_eq!(part_bytes(0), PART_BYTES);
        assert_eq!(part_bytes(100 << 30), PART_BYTES);
        for total in [200 << 30, (1 << 40) + 1, 5 << 40] {
            assert!(part_bytes(total) * PARTS_MAX >= total);
            assert!(part_bytes(total) <= 5 << 30);
        }
    }

    #[test]
    fn compression_is_a_function_of_the_content() {
        let content: Vec<u8> = (0..5_000_000u32).flat_map(|i| (i / 7).to_le_bytes()).collect();
        let whole = vec![Bytes::from(content.clone())];
        let cut = vec![Bytes::from(content[..32].to_vec()), Bytes::from(content[32..].to_vec())];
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
        let first = run(whole.clone());
        assert_eq!(first, run(whole));
        let back = zstd::stream::decode_all(&run(cut)[..]).expect("decompresses");
        assert_eq!(back, content);
    }
}
