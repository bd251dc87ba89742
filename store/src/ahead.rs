//! Reads an object from beginning to end, a few chunks ahead of the caller.
//!
//! Chunks from a server are large, because each request costs a round trip. Chunks from a folder are
//! small enough to stay in the processor's cache while they are read, hashed and copied, and their
//! memory is reused: allocating new memory for every chunk would take as long as reading it.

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
/// Chunks fetched ahead. With the current one they are the memory that reading takes.
const CHUNKS_AHEAD: usize = 4;
/// Threads that read a file. With a single one the disk would be idle while it copies.
const FOLDER_READERS: usize = 2;

/// The object's `bytes` bytes, in order. What follows an error must not be used.
pub fn read_ahead<'a>(
    store: &'a Store,
    key: &'a str,
    bytes: u64,
) -> BoxStream<'a, Result<Bytes, StoreError>> {
    let Some(folder) = store.plain_folder() else {
        return stream::iter(chunks(bytes, CHUNK_BYTES))
            .map(move |range| fetch(store, key, range, bytes))
            .buffered(CHUNKS_AHEAD)
            .boxed();
    };
    let path = folder.join(key);
    let readers = (0..FOLDER_READERS).map(|reader| read_file(path.clone(), bytes, reader));
    let readers: Vec<mpsc::Receiver<Option<Bytes>>> = readers.collect();
    let all = chunks(bytes, FOLDER_CHUNK_BYTES).enumerate();
    let state = (readers, all);
    stream::unfold(state, move |(mut readers, mut all)| async move {
        let (index, range) = all.next()?;
        let chunk = match readers[index % FOLDER_READERS].recv().await.flatten() {
            Some(chunk) => Ok(chunk),
            // The store either reads it on the second attempt or returns the error.
            None => fetch(store, key, range, bytes).await,
        };
        Some((chunk, (readers, all)))
    })
    .boxed()
}

fn chunks(bytes: u64, of: u64) -> impl Iterator<Item = Range<u64>> + Send {
    (0..bytes.div_ceil(of)).map(move |i| i * of..bytes.min((i + 1) * of))
}

/// Fetches in a separate task, so that chunks arrive while earlier ones are decoded.
async fn fetch(
    store: &Store,
    key: &str,
    range: Range<u64>,
    bytes: u64,
) -> Result<Bytes, StoreError> {
    let (task_store, task_key) = (store.clone(), key.to_owned());
    let task = tokio::spawn(async move {
        with_retries(|| task_store.get_range(&task_key, range.clone(), bytes)).await
    });
    store.attempt("read", key).joined(task).await?
}

/// Every [`FOLDER_READERS`]th chunk of a file, beginning with number `reader`. `None` for a chunk that
/// cannot be read.
fn read_file(path: PathBuf, bytes: u64, reader: usize) -> mpsc::Receiver<Option<Bytes>> {
    let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD / FOLDER_READERS);
    tokio::task::spawn_blocking(move || {
        let Ok(file) = crate::broker::open(&path) else { return };
        let free = Arc::new(Mutex::new(Vec::new()));
        let own = chunks(bytes, FOLDER_CHUNK_BYTES).skip(reader).step_by(FOLDER_READERS);
        for Range { start, end } in own {
            let mut memory: Vec<u8> = lock(&free).pop().unwrap_or_default();
            memory.resize((end - start) as usize, 0);
            let chunk = file.read_exact_at(&mut memory, start).ok();
            let chunk = chunk.map(|()| Bytes::from_owner(Lent { memory, free: free.clone() }));
            if sender.blocking_send(chunk).is_err() {
                return;
            }
        }
    });
    receiver
}

/// A chunk's memory, which returns to the reader when it is dropped.
struct Lent {
    memory: Vec<u8>,
    free: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.memory
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        lock(&self.free).push(std::mem::take(&mut self.memory));
    }
}

#[cfg(test)]
mod tests {
    use api::config::StoreSection;

    use super::*;

    #[tokio::test]
    async fn a_file_is_read_in_order_to_its_end_and_a_short_one_is_an_error() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        let length = 5 * FOLDER_CHUNK_BYTES + 77;
        let content: Vec<u8> = (0..length).map(|i| (i * 31 % 253) as u8).collect();
        store.put("a/b", content.clone().into()).await.expect("written");
        let mut found = Vec::new();
        let mut chunks = read_ahead(&store, "a/b", length);
        while let Some(chunk) = chunks.next().await {
            found.extend_from_slice(&chunk.expect("read"));
        }
        assert!(found == content, "other bytes");
        let outcomes: Vec<bool> =
            read_ahead(&store, "a/b", length + 10).map(|chunk| chunk.is_ok()).collect().await;
        assert_eq!(outcomes, [true, true, true, true, true, false]);
        let missing: Vec<_> = read_ahead(&store, "a/c", 10).collect().await;
        assert!(matches!(missing[..], [Err(StoreError::NotFound { .. })]), "{missing:?}");
    }
}
