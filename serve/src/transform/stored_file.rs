//! Reads an input file by byte ranges. A file that is read several times is fetched only once, if
//! the host's block cache can hold it.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use api::lock;
use axum::body::Bytes;
use store::{BucketObject, ChannelReader, StoreError};
use tokio::runtime::Handle;

use super::{TransformContext, classify_store_error};
use crate::error::ServeError;

pub(super) const MAX_BLOCK_BYTES: u64 = 4 << 20;
/// The size of the blocks that stay in memory. A file's start is read repeatedly, and a Parquet
/// reader alternates between the columns.
const RECENT_BYTES: u64 = 8 << 20;

/// A file in the store. Its methods block.
pub(super) struct StoredFile {
    pub(super) context: Arc<TransformContext>,
    /// The file's index in the plan.
    pub(super) index: usize,
    pub(super) block_bytes: u64,
    object: BucketObject,
    runtime: Handle,
    /// Absent if nothing would be read from the disk cache.
    caching_reader: Option<Arc<ChannelReader>>,
    /// Block numbers and contents, with the most recently used first.
    recent_blocks: Mutex<VecDeque<(u64, Bytes)>>,
    /// The offset of the latest reader.
    position: AtomicU64,
    /// Stored here because table readers preserve only an error's message.
    store_error: Mutex<Option<StoreError>>,
}

impl StoredFile {
    pub(super) fn open(
        context: &Arc<TransformContext>,
        runtime: &Handle,
        index: usize,
        block_bytes: u64,
        is_read_again: bool,
    ) -> Result<Arc<Self>, ServeError> {
        let object = context.plan.files[index].object();
        let needs_cache = is_read_again && object.bytes > RECENT_BYTES;
        let caching_reader = needs_cache.then(|| context.storage.inputs.stream(&object));
        Ok(Arc::new(Self {
            context: Arc::clone(context),
            index,
            block_bytes,
            object,
            runtime: runtime.clone(),
            caching_reader: caching_reader.transpose().map_err(classify_store_error)?,
            recent_blocks: Mutex::default(),
            position: AtomicU64::new(0),
            store_error: Mutex::new(None),
        }))
    }

    /// Opens a range, which may exceed the file. Blocks are fetched only when they are read.
    pub(super) fn open_range(self: &Arc<Self>, range: Range<u64>) -> Box<dyn Read + Send> {
        let unread = range.start..range.end.min(self.object.bytes);
        Box::new(RangeReader { file: Arc::clone(self), unread })
    }

    /// Returns the offset of the latest reader.
    pub(super) fn position(&self) -> u64 {
        self.position.load(Ordering::Relaxed)
    }

    /// Runs a store operation, and retains its error for [`Self::classify_error`].
    pub(super) fn run_request<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, String> {
        self.block_on(request)?.map_err(|error| self.retain_error(error))
    }

    /// Fails once the transform has ended, so that a waiting thread cannot delay the exit.
    fn block_on<T>(&self, work: impl Future<Output = T>) -> Result<T, String> {
        let output = self.runtime.block_on(self.context.ended.run_until_cancelled(work));
        output.ok_or_else(|| "the transform has ended".into())
    }

    fn retain_error(&self, error: StoreError) -> String {
        lock(&self.store_error).insert(error).to_string()
    }

    /// Fails if any store operation has failed.
    pub(super) fn check_store(&self) -> Result<(), String> {
        lock(&self.store_error).as_ref().map_or(Ok(()), |error| Err(error.to_string()))
    }

    /// Converts a reader's message to an error, or returns the store error that caused it.
    pub(super) fn classify_error(&self, message: String) -> ServeError {
        lock(&self.store_error).take().map_or(ServeError::Transform(message), classify_store_error)
    }

    /// Returns a block from memory, the disk cache or the store.
    pub(super) fn block(&self, number: u64) -> Result<Bytes, String> {
        let mut recent_blocks = lock(&self.recent_blocks);
        let index = recent_blocks.iter().position(|(cached_number, _)| *cached_number == number);
        let content = match index.and_then(|index| recent_blocks.remove(index)) {
            Some((_, content)) => content,
            None => self.fetch_block(number)?,
        };

        recent_blocks.push_front((number, content.clone()));
        recent_blocks.truncate(RECENT_BYTES.div_ceil(self.block_bytes) as usize);
        Ok(content)
    }

    fn fetch_block(&self, number: u64) -> Result<Bytes, String> {
        let start = number * self.block_bytes;
        let range = start..self.object.bytes.min(start + self.block_bytes);
        let Some(reader) = &self.caching_reader else {
            return self.run_request(self.context.storage.inputs.read(&self.object, range));
        };

        let joined = self.block_on(async { reader.start_read(0, range).await })?;
        joined.map_err(|error| error.to_string())?.map_err(|error| self.retain_error(error))
    }
}

struct RangeReader {
    file: Arc<StoredFile>,
    unread: Range<u64>,
}

impl Read for RangeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Range { start, end } = self.unread;
        if start >= end {
            return Ok(0);
        }

        let block = self.file.block(start / self.file.block_bytes).map_err(io::Error::other)?;
        let available = block.get((start % self.file.block_bytes) as usize..);
        let available = available.filter(|bytes| !bytes.is_empty());
        let length =
            available.ok_or(io::ErrorKind::UnexpectedEof)?.take(end - start).read(buffer)?;

        self.unread.start += length as u64;
        self.file.position.store(self.unread.start, Ordering::Relaxed);
        Ok(length)
    }
}
