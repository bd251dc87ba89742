//! Streams a data channel (a job's named input): fetches byte ranges of its files on demand,
//! through this host's block cache.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::lock;
use api::protocol::environment::STREAM_CACHE_VARIABLE;
use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::block_cache::{BlockCache, BlockClaim, CacheLookup};
use super::bucket::{BucketObject, BucketReader};
use super::concurrency::MAX_CONCURRENCY;
use super::download::content_id;
use super::listing::ChannelListing;
use super::scratch::scratch_dir;
use super::select::{BucketSource, read_local_range};
use crate::blocking::run_blocking;
use crate::error::StoreError;
use crate::store::report_outage;

/// A read takes one request permit for each of this many bytes. Small reads spend their time
/// waiting for the first byte, so more of them run at once: 256, or 8,500 a second at 30 ms.
const BYTES_PER_PERMIT: u64 = 128 << 10;
const MAX_PERMITS_PER_READ: u64 = 4;
/// A read up to this size, such as an image or a shuffled chunk, costs more CPU time to cache than
/// to fetch.
const MAX_SMALL_READ_BYTES: u64 = 448 << 10;
/// Each access to the cache occupies a thread.
const MAX_CACHE_READERS: usize = 16;
const MAX_CACHE_WRITERS: usize = 2;
/// If this much is waiting for the disk, further blocks are not cached. A slow disk therefore does
/// not slow down the stream.
const MAX_PENDING_WRITE_BYTES: usize = 48 << 20;
/// A pending write counts as at least this large, which bounds the number of open files.
const MIN_WRITE_BYTES: usize = 256 << 10;
/// Once a stream has worked for this long, its permissions and files are known to be good. A failed
/// credential refresh or a file system error is then retried for [`LATE_ERROR_RETRY_WINDOW`].
const ESTABLISHED_AFTER: Duration = Duration::from_secs(60);
const LATE_ERROR_RETRY_WINDOW: Duration = Duration::from_secs(180);
const LATE_ERROR_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for another process that is fetching the same block. It may be suspended.
const MAX_PEER_WAIT: Duration = Duration::from_secs(10);
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The store counts as unavailable if no pending read completes for this long.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);

/// Reads ranges of a channel's files. A read fails if its file has changed since it was listed.
#[derive(Debug)]
pub struct ChannelReader {
    listing: ChannelListing,
    /// `None` for local files, so that decrypted data never reach the disk.
    cache: Option<Arc<BlockCache>>,
    /// False if the channel exceeds the cache, which would evict most blocks before their next use.
    caches_small_reads: bool,
    cache_readers: Semaphore,
    cache_writers: Arc<Semaphore>,
    request_permits: Semaphore,
    write_permits: Arc<Semaphore>,
    bytes_read: AtomicU64,
    created_at: Instant,
    last_read_at: Mutex<Instant>,
}

impl ChannelReader {
    /// Creates a reader. Sends no request.
    pub fn new(listing: ChannelListing) -> Result<Arc<Self>, StoreError> {
        let mut cache = None;
        if let BucketSource::Server(bucket) = &listing.source {
            listing.files.iter().try_for_each(|file| bucket.check_downloadable(&file.object))?;

            let max_bytes = std::env::var(STREAM_CACHE_VARIABLE).ok();
            let max_bytes = max_bytes.and_then(|text| text.parse().ok());
            if max_bytes != Some(0) {
                let opened = BlockCache::open(&scratch_dir(), max_bytes);
                let warn = |error: &_| tracing::warn!(%error, "streamed data are not cached");
                cache = opened.inspect_err(warn).ok().map(Arc::new);
            }
        }

        let caches_small_reads =
            cache.as_ref().is_some_and(|cache| cache.can_hold(listing.file_sizes()));
        Ok(Arc::new(Self {
            listing,
            cache,
            caches_small_reads,
            cache_readers: Semaphore::new(MAX_CACHE_READERS),
            cache_writers: Arc::new(Semaphore::new(MAX_CACHE_WRITERS)),
            request_permits: Semaphore::new(MAX_CONCURRENCY * MAX_PERMITS_PER_READ as usize),
            write_permits: Arc::new(Semaphore::new(MAX_PENDING_WRITE_BYTES)),
            bytes_read: AtomicU64::new(0),
            created_at: Instant::now(),
            last_read_at: Mutex::new(Instant::now()),
        }))
    }

    /// Returns the channel's files.
    pub fn listing(&self) -> &ChannelListing {
        &self.listing
    }

    /// Returns the size of all completed reads.
    pub fn bytes_read(&self) -> u64 {
        self.bytes_read.load(Ordering::Relaxed)
    }

    /// Starts reading a range of the listing's file number `file`, in a task of the current
    /// runtime. Aborting the task cancels the request. The cache only serves a later read of exactly
    /// the same range.
    pub fn start_read(
        self: &Arc<Self>,
        file: usize,
        range: Range<u64>,
    ) -> JoinHandle<Result<Bytes, StoreError>> {
        let reader = Arc::clone(self);
        tokio::spawn(async move { reader.read_and_report_stalls(file, range).await })
    }

    async fn read_and_report_stalls(
        &self,
        file: usize,
        range: Range<u64>,
    ) -> Result<Bytes, StoreError> {
        let _permits = self.request_permits.acquire_many(self.permits_for(&range)).await;
        let started_at = Instant::now();

        // The box keeps the tasks that still wait for permits small.
        let object = self.listing.file(file).object;
        let mut read = Box::pin(self.read_with_retries(&object, range));
        let content = loop {
            if let Ok(result) = timeout(Duration::from_secs(1), &mut read).await {
                break result?;
            }
            // A frozen server causes no error until the request times out.
            if started_at.max(*lock(&self.last_read_at)).elapsed() >= STALL_THRESHOLD {
                report_outage();
            }
        };

        *lock(&self.last_read_at) = Instant::now();
        self.bytes_read.fetch_add(content.len() as u64, Ordering::Relaxed);
        Ok(content)
    }

    fn permits_for(&self, range: &Range<u64>) -> u32 {
        let permits = match self.listing.source {
            BucketSource::Server(_) => {
                range.end.saturating_sub(range.start).div_ceil(BYTES_PER_PERMIT)
            }
            // A local read of any size occupies a thread.
            BucketSource::Folder(_) => MAX_PERMITS_PER_READ,
        };
        permits.min(MAX_PERMITS_PER_READ) as u32
    }

    async fn read_with_retries(
        &self,
        object: &BucketObject,
        range: Range<u64>,
    ) -> Result<Bytes, StoreError> {
        let is_established =
            self.bytes_read() > 0 && self.created_at.elapsed() >= ESTABLISHED_AFTER;
        let started_at = Instant::now();
        loop {
            match self.read(object, range.clone()).await {
                Err(StoreError::Denied { .. } | StoreError::Host { .. })
                    if is_established && started_at.elapsed() < LATE_ERROR_RETRY_WINDOW =>
                {
                    sleep(LATE_ERROR_RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    async fn read(&self, object: &BucketObject, range: Range<u64>) -> Result<Bytes, StoreError> {
        match &self.listing.source {
            _ if range.is_empty() => Ok(Bytes::new()),
            BucketSource::Server(bucket) => self.read_through_cache(bucket, object, range).await,
            BucketSource::Folder(folder) => {
                let owned_folder = folder.clone();
                let object = object.clone();
                run_blocking(move || Ok(read_local_range(&owned_folder, &object, range)))
                    .await
                    .map_err(|error| StoreError::from_local_io(folder, &error))?
            }
        }
    }

    /// Reads a range from the cache or else the server. A failing cache is only a cache miss.
    async fn read_through_cache(
        &self,
        bucket: &BucketReader,
        object: &BucketObject,
        range: Range<u64>,
    ) -> Result<Bytes, StoreError> {
        let length = range.end - range.start;
        let is_worth_caching = self.caches_small_reads || length > MAX_SMALL_READ_BYTES;
        let Some(cache) = self.cache.as_ref().filter(|_| is_worth_caching) else {
            return bucket.read(object, range).await;
        };
        let block_name = format!("{} {} {range:?}", bucket.url(), content_id(object));

        let started_at = Instant::now();
        let claim = loop {
            let cache = Arc::clone(cache);
            let block_name = block_name.clone();
            let permit = self.cache_readers.acquire().await;
            let lookup = run_blocking(move || cache.look_up(&block_name, length)).await;
            drop(permit);

            match lookup {
                Ok(CacheLookup::Hit(content)) => return Ok(content),
                Ok(CacheLookup::Miss(claim)) => break Some(claim),
                Ok(CacheLookup::Busy) if started_at.elapsed() < MAX_PEER_WAIT => {
                    sleep(PEER_POLL_INTERVAL).await;
                }
                Ok(CacheLookup::Busy) | Err(_) => break None,
            }
        };

        let content = bucket.read(object, range).await?;
        if let Some(claim) = claim {
            self.cache_in_background(Arc::clone(cache), claim, content.clone());
        }
        Ok(content)
    }

    fn cache_in_background(&self, cache: Arc<BlockCache>, claim: BlockClaim, content: Bytes) {
        let bytes = content.len().clamp(MIN_WRITE_BYTES, MAX_PENDING_WRITE_BYTES) as u32;
        let Ok(permit) = Arc::clone(&self.write_permits).try_acquire_many_owned(bytes) else {
            return;
        };
        let writers = Arc::clone(&self.cache_writers);
        tokio::spawn(async move {
            let _writer_permit = writers.acquire().await;
            if let Err(error) = run_blocking(move || cache.insert(claim, &content)).await {
                tracing::debug!(%error, "a block of streamed data is not cached");
            }
            drop(permit);
        });
    }
}
