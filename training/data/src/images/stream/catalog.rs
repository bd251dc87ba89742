//! Fetches a channel's images by number, in two rounds of requests: first their locations, and then
//! their bytes.

use std::fmt::Debug;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use super::background::{LOOKUP_THREAD, RECEIVE_THREAD, TaskResult};
use crate::error::DataError;
use crate::files::shard_reader::ShardReader;
use crate::files::streamed::PendingRead;

/// Knows where a channel's images are.
pub(super) trait ImageCatalog: Debug + Send + Sync {
    /// Returns the channel's files.
    fn reader(&self) -> &ShardReader;

    /// Returns whether consecutive images can be fetched with one request.
    fn is_contiguous(&self) -> bool;

    /// Requests the locations of consecutive images, unless they are in memory.
    fn request_locations(&self, _images: Range<u64>) -> Vec<PendingRead> {
        Vec::new()
    }

    /// Waits for the images' locations, and requests their bytes.
    fn request_images(
        &self,
        images: Range<u64>,
        locations: &[PendingRead],
    ) -> Result<Vec<ImageRequest>, DataError>;

    /// Builds an error that says where an image is stored.
    fn malformed(&self, image: u64, problem: &str) -> DataError;
}

/// A pending read of one or more images.
pub(super) struct ImageRequest {
    /// The file to name if the read fails.
    pub(super) file: usize,
    pub(super) read: PendingRead,
    /// Each image's class, and its place in the response.
    pub(super) images: Vec<(u32, Range<usize>)>,
}

pub(super) type PendingChunk = Arc<TaskResult<Vec<FetchedImage>>>;

/// Starts fetching consecutive images.
pub(super) fn fetch_in_background(
    catalog: &Arc<dyn ImageCatalog>,
    images: Range<u64>,
) -> PendingChunk {
    let locations = catalog.request_locations(images.clone());
    let lookup_catalog = Arc::clone(catalog);
    // The mutex only serves to pass the requests to another thread.
    let lookup = LOOKUP_THREAD
        .spawn(move || lookup_catalog.request_images(images, &locations).map(Mutex::new));

    let catalog = Arc::clone(catalog);
    RECEIVE_THREAD.spawn(move || {
        let requests = lookup.wait()?.lock().unwrap_or_else(PoisonError::into_inner);
        let mut fetched = Vec::new();
        for request in requests.iter() {
            let buffer = Arc::new(catalog.reader().wait_for_read(request.file, &request.read)?);
            for (class, range) in request.images.iter().cloned() {
                fetched.push(FetchedImage { class, buffer: Arc::clone(&buffer), range });
            }
        }
        Ok(fetched)
    })
}

/// An encoded image and its class.
#[derive(Debug)]
pub(super) struct FetchedImage {
    pub(super) class: u32,
    /// The response that contains the image. Neighbouring images share it.
    buffer: Arc<Vec<u8>>,
    range: Range<usize>,
}

impl FetchedImage {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.buffer[self.range.clone()]
    }
}

/// A catalog, and what is known about its images without fetching them.
pub(super) struct CatalogSummary {
    pub(super) catalog: Arc<dyn ImageCatalog>,
    pub(super) labels: Vec<String>,
    /// The number of images with each label.
    pub(super) class_sizes: Vec<u64>,
    /// How much is fetched to read all images.
    pub(super) total_bytes: u64,
    pub(super) digest: String,
}

impl CatalogSummary {
    pub(super) fn image_count(&self) -> u64 {
        self.class_sizes.iter().sum()
    }

    pub(super) fn mean_image_bytes(&self) -> u64 {
        (self.total_bytes / self.image_count()).max(1)
    }
}
