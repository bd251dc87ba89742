//! Reads an object sequentially, prefetching a few chunks ahead of the caller.
//!
//! Chunks from a server are large, because each request costs a round trip. Chunks from a local
//! folder are small enough to stay in the CPU cache while they are read, hashed and copied. The
//! buffers of local chunks are reused, because allocating a buffer takes as long as filling it.

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use api::lock;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::mpsc;

use crate::error::StoreError;
use crate::store::{Store, with_retries};

/// Bytes per request to a server.
const CHUNK_BYTES: u64 = 8 << 20;
/// Bytes per read from a folder.
const FOLDER_CHUNK_BYTES: u64 = 1 << 20;
/// Number of prefetched chunks. Memory use is this many chunks plus the current one.
const PREFETCH_CHUNKS: usize = 4;
/// Number of threads that read a file. A single thread would leave the disk idle while copying.
const FILE_READER_THREADS: usize = 2;

/// Streams an object of size `object_bytes` in order. Chunks that follow an error must not be used.
pub fn read_ahead<'a>(
    store: &'a Store,
    key: &'a str,
    object_bytes: u64,
) -> BoxStream<'a, Result<Bytes, StoreError>> {
    let Some(folder) = store.unencrypted_folder() else {
        return stream::iter(chunk_ranges(object_bytes, CHUNK_BYTES))
            .map(move |range| fetch_range(store, key, range, object_bytes))
            .buffered(PREFETCH_CHUNKS)
            .boxed();
    };

    let path = folder.join(key);
    let readers = (0..FILE_READER_THREADS)
        .map(|reader_index| spawn_file_reader(path.clone(), object_bytes, reader_index));
    let readers: Vec<mpsc::Receiver<Option<Bytes>>> = readers.collect();

    let ranges = chunk_ranges(object_bytes, FOLDER_CHUNK_BYTES).enumerate();
    let state = (readers, ranges);
    stream::unfold(state, move |(mut readers, mut ranges)| async move {
        let (index, range) = ranges.next()?;
        let chunk = match readers[index % FILE_READER_THREADS].recv().await.flatten() {
            Some(chunk) => Ok(chunk),
            // Retry through the store, which either succeeds or produces a proper error.
            None => fetch_range(store, key, range, object_bytes).await,
        };
        Some((chunk, (readers, ranges)))
    })
    .boxed()
}

fn chunk_ranges(object_bytes: u64, chunk_bytes: u64) -> impl Iterator<Item = Range<u64>> + Send {
    (0..object_bytes.div_ceil(chunk_bytes))
        .map(move |i| i * chunk_bytes..object_bytes.min((i + 1) * chunk_bytes))
}

/// Fetches in a separate task, so that chunks arrive while earlier ones are decoded.
async fn fetch_range(
    store: &Store,
    key: &str,
    range: Range<u64>,
    object_bytes: u64,
) -> Result<Bytes, StoreError> {
    let task_store = store.clone();
    let task_key = key.to_owned();
    let task = tokio::spawn(async move {
        with_retries(|| task_store.get_range(&task_key, range.clone(), object_bytes)).await
    });
    store.error_context("read", key).join_task(task).await?
}

/// Spawns a thread that reads every [`FILE_READER_THREADS`]th chunk of a file, starting at
/// `reader_index`. The thread sends `None` for a chunk that it cannot read.
fn spawn_file_reader(
    path: PathBuf,
    object_bytes: u64,
    reader_index: usize,
) -> mpsc::Receiver<Option<Bytes>> {
    let (sender, receiver) = mpsc::channel(PREFETCH_CHUNKS / FILE_READER_THREADS);
    tokio::task::spawn_blocking(move || {
        let Ok(file) = crate::broker::open(&path) else { return };
        let pool = Arc::new(Mutex::new(Vec::new()));
        let assigned_ranges = chunk_ranges(object_bytes, FOLDER_CHUNK_BYTES)
            .skip(reader_index)
            .step_by(FILE_READER_THREADS);

        for Range { start, end } in assigned_ranges {
            let mut buffer: Vec<u8> = lock(&pool).pop().unwrap_or_default();
            buffer.resize((end - start) as usize, 0);
            let chunk = file.read_exact_at(&mut buffer, start).ok();
            let chunk =
                chunk.map(|()| Bytes::from_owner(PooledBuffer { buffer, pool: pool.clone() }));
            if sender.blocking_send(chunk).is_err() {
                return;
            }
        }
    });

    receiver
}

/// A chunk buffer that returns to its reader's pool when dropped.
struct PooledBuffer {
    buffer: Vec<u8>,
    pool: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        lock(&self.pool).push(std::mem::take(&mut self.buffer));
    }
}

#[cfg(test)]
mod tests {
    use api::config::StoreSection;

    use super::*;

    #[tokio::test]
    async fn reads_a_file_in_order_and_fails_if_it_is_truncated() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        let length = 5 * FOLDER_CHUNK_BYTES + 77;
        let content: Vec<u8> = (0..length).map(|i| (i * 31 % 253) as u8).collect();
        store.put("a/b", content.clone().into()).await.expect("written");

        let mut received = Vec::new();
        let mut chunks = read_ahead(&store, "a/b", length);
        while let Some(chunk) = chunks.next().await {
            received.extend_from_slice(&chunk.expect("read"));
        }
        assert!(received == content, "other bytes");

        let outcomes: Vec<bool> =
            read_ahead(&store, "a/b", length + 10).map(|chunk| chunk.is_ok()).collect().await;
        assert_eq!(outcomes, [true, true, true, true, true, false]);

        let missing_results: Vec<_> = read_ahead(&store, "a/c", 10).collect().await;
        assert!(
            matches!(missing_results[..], [Err(StoreError::NotFound { .. })]),
            "{missing_results:?}"
        );
    }
}
