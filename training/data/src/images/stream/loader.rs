//! Fetches and decodes streamed images ahead of the training step. The shuffle window holds encoded
//! images; only the next few are held as pixels.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::background::{DECODE_THREADS, TaskResult};
use super::catalog::{
    CatalogSummary, FetchedImage, ImageCatalog, PendingChunk, fetch_in_background,
};
use super::holdout::{ImageSelection, spread_evenly};
use super::shards::MAX_GAP_BYTES;
use crate::dataset::{IMAGE_CHUNK_BYTES, SampleStream, samples_per_chunk};
use crate::error::DataError;
use crate::images::decoding::{TargetFormat, convert_to_pixels, decode};
use crate::images::geometry::ImageGeometry;
use crate::images::pixels::PixelBuffer;

/// Limits the images that are decoded before the trainer asks for them.
const DECODE_AHEAD_BYTES: u64 = 64 << 20;
/// Limits prefetching if each image is a chunk of its own, and may thus have any size.
const FETCH_AHEAD_BYTES: u64 = 128 << 20;
/// The most images that are held out. A fraction of a large dataset would take too long to evaluate.
const MAX_HELD_OUT_IMAGES: u64 = 50_000;
/// How many of the following images are tried as a replacement for a damaged one.
const MAX_REPLACEMENTS: u64 = 100;

type PendingImage = Arc<TaskResult<DecodedImage>>;

/// The training or the validation split of a streamed channel.
#[derive(Debug)]
pub(crate) struct ImageStream {
    decoder: Arc<ImageDecoder>,
    chunk_samples: u64,
    mean_image_bytes: u64,
    buffers: Mutex<StreamBuffers>,
}

#[derive(Debug, Default)]
struct StreamBuffers {
    /// Whether the samples are read in order, which changes the size of the chunks.
    is_ordered: bool,
    chunks: HashMap<u64, PendingChunk>,
    images: HashMap<u64, PendingImage>,
    /// The samples to decode as soon as `images` has room.
    upcoming: VecDeque<u64>,
}

/// An image in the dataset's shape.
#[derive(Debug)]
pub(crate) struct DecodedImage {
    pub(crate) class: u32,
    pub(crate) pixels: PixelBuffer,
}

/// Decodes the samples of one split.
#[derive(Clone, Debug)]
struct ImageDecoder {
    catalog: Arc<dyn ImageCatalog>,
    selection: ImageSelection,
    sample_count: u64,
    target: TargetFormat,
    replaces_damaged_images: bool,
}

impl ImageStream {
    pub(super) fn new(
        summary: &CatalogSummary,
        geometry: &ImageGeometry,
        allow_skipped: bool,
    ) -> Self {
        let image_count = summary.image_count();
        let mean_image_bytes = summary.mean_image_bytes();
        // Separate files need a request each, so they can be shuffled one by one at no cost.
        let chunk_samples = match summary.catalog.is_contiguous() {
            true => samples_per_chunk(image_count, mean_image_bytes, IMAGE_CHUNK_BYTES),
            false => 1,
        };

        let decoder = ImageDecoder {
            catalog: Arc::clone(&summary.catalog),
            selection: ImageSelection::AllExcept(Arc::default()),
            sample_count: image_count,
            target: TargetFormat { shape: geometry.into(), background: geometry.background },
            replaces_damaged_images: allow_skipped,
        };
        Self {
            decoder: Arc::new(decoder),
            chunk_samples,
            mean_image_bytes,
            buffers: Mutex::default(),
        }
    }

    pub(crate) fn sample_count(&self) -> u64 {
        self.decoder.sample_count
    }

    /// Returns the training and the validation split, unless one of them would be empty.
    pub(crate) fn split(&self, fraction: f64) -> Option<[Self; 2]> {
        let total = self.sample_count();
        let held_out_count = ((total as f64 * fraction) as u64).min(MAX_HELD_OUT_IMAGES);
        if held_out_count == 0 || held_out_count == total {
            return None;
        }

        let select = |selection, sample_count, chunk_samples| Self {
            decoder: Arc::new(ImageDecoder { selection, sample_count, ..(*self.decoder).clone() }),
            chunk_samples,
            mean_image_bytes: self.mean_image_bytes,
            buffers: Mutex::default(),
        };
        let held_out: Arc<[u64]> = spread_evenly(held_out_count, total).collect();
        let others = ImageSelection::AllExcept(Arc::clone(&held_out));
        // The held-out images are far apart, so each is a chunk of its own.
        Some([
            select(others, total - held_out_count, self.chunk_samples),
            select(ImageSelection::Only(held_out), held_out_count, 1),
        ])
    }

    /// Waits for a sample, passes it to `consume`, and frees it.
    pub(crate) fn take<T>(
        &self,
        index: u64,
        consume: impl FnOnce(&DecodedImage) -> T,
    ) -> Result<T, DataError> {
        let mut buffers = self.lock_buffers();
        let image = self.request_image(&mut buffers, index);
        buffers.images.remove(&index);
        self.decode_upcoming(&mut buffers);
        drop(buffers);

        image.wait().map(consume)
    }

    fn lock_buffers(&self) -> MutexGuard<'_, StreamBuffers> {
        self.buffers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of samples per chunk. Samples that are read in order share a chunk as far
    /// as it stays small, counting the other split's images between them.
    fn held_chunk_samples(&self, is_ordered: bool) -> u64 {
        if !is_ordered || !self.decoder.catalog.is_contiguous() {
            return self.chunk_samples;
        }
        let spanned_images = self.decoder.selection.channel_image(self.sample_count() - 1) + 1;
        let sample_bytes = (self.mean_image_bytes * spanned_images).div_ceil(self.sample_count());
        // Fetching across wider gaps would read most of the training data for each validation.
        if sample_bytes > self.mean_image_bytes + MAX_GAP_BYTES {
            return self.chunk_samples;
        }
        self.chunk_samples.max(IMAGE_CHUNK_BYTES / sample_bytes)
    }

    /// Returns the catalog's numbers for a chunk's images, including the other split's between them.
    fn chunk_images(&self, chunk: u64, chunk_samples: u64) -> Range<u64> {
        let first = chunk * chunk_samples;
        let last = self.sample_count().min(first + chunk_samples) - 1;
        let selection = &self.decoder.selection;
        selection.channel_image(first)..selection.channel_image(last) + 1
    }

    fn start_fetch(&self, chunk: u64, chunk_samples: u64) -> PendingChunk {
        fetch_in_background(&self.decoder.catalog, self.chunk_images(chunk, chunk_samples))
    }

    fn hold(&self, numbers: &[u64], is_ordered: bool) {
        let chunk_samples = self.held_chunk_samples(is_ordered);
        let mut buffers = self.lock_buffers();
        let mut previous = std::mem::take(&mut buffers.chunks);
        if buffers.is_ordered != is_ordered {
            buffers.is_ordered = is_ordered;
            previous.clear();
        }

        // Chunks of several images are small and are used repeatedly, but single images can be too
        // large to fetch a whole shuffle window. They are then fetched when queued for decoding.
        let may_fetch =
            chunk_samples > 1 || numbers.len() as u64 * self.mean_image_bytes <= FETCH_AHEAD_BYTES;
        for number in numbers {
            if let Some(chunk) = previous.remove(number) {
                buffers.chunks.insert(*number, chunk);
            } else if may_fetch {
                let start = || self.start_fetch(*number, chunk_samples);
                buffers.chunks.entry(*number).or_insert_with(start);
            }
        }
    }

    /// Starts decoding a sample, unless that has already happened.
    fn request_image(&self, buffers: &mut StreamBuffers, index: u64) -> PendingImage {
        if buffers.upcoming.front() == Some(&index) {
            buffers.upcoming.pop_front();
        }

        let chunk_samples = self.held_chunk_samples(buffers.is_ordered);
        let image = buffers.images.entry(index).or_insert_with(|| {
            let chunk_number = index / chunk_samples;
            let held_chunk = buffers.chunks.get(&chunk_number).cloned();
            let chunk = held_chunk.unwrap_or_else(|| self.start_fetch(chunk_number, chunk_samples));

            let number = self.decoder.selection.channel_image(index);
            let offset = number - self.chunk_images(chunk_number, chunk_samples).start;
            let decoder = Arc::clone(&self.decoder);
            DECODE_THREADS
                .spawn(move || decoder.decode_or_replace(index, &chunk.wait()?[offset as usize]))
        });
        Arc::clone(image)
    }

    fn decode_upcoming(&self, buffers: &mut StreamBuffers) {
        let image_bytes = self.decoder.target.shape.value_count() as u64 + self.mean_image_bytes;
        let max_images = DECODE_AHEAD_BYTES.div_ceil(image_bytes) as usize;
        while buffers.images.len() < max_images
            && let Some(index) = buffers.upcoming.front().copied()
        {
            self.request_image(buffers, index);
        }
    }
}

impl SampleStream for ImageStream {
    fn chunk_samples(&self) -> u64 {
        self.chunk_samples
    }

    fn hold_chunks(&self, numbers: &[u64]) {
        self.hold(numbers, false);
    }

    fn hold_range(&self, samples: Range<u64>) {
        let size = self.held_chunk_samples(true);
        self.hold(&Vec::from_iter(samples.start / size..samples.end.div_ceil(size)), true);
    }

    fn decode_ahead(&self, indices: &mut dyn Iterator<Item = u64>) {
        let mut buffers = self.lock_buffers();
        let mut previous = std::mem::take(&mut buffers.images);
        buffers.upcoming.clear();

        for index in indices {
            match previous.remove(&index) {
                Some(image) => drop(buffers.images.insert(index, image)),
                None => buffers.upcoming.push_back(index),
            }
        }
        self.decode_upcoming(&mut buffers);
    }

    fn wait_for(&self, indices: &[u64], timeout: Duration) -> Result<bool, DataError> {
        let mut buffers = self.lock_buffers();
        let images = Vec::from_iter(indices.iter().map(|it| self.request_image(&mut buffers, *it)));
        drop(buffers);

        // Waiting for the last image first saves waking up for each one.
        Ok(images.iter().rev().all(|image| image.finishes_within(timeout)))
    }
}

impl ImageDecoder {
    fn decode(&self, image: &FetchedImage) -> Result<DecodedImage, String> {
        let pixels = convert_to_pixels(decode(image.bytes())?, self.target)?;
        let pixels = pixels.into_planar(self.target.shape.channels);
        Ok(DecodedImage { class: image.class, pixels })
    }

    /// Decodes sample `index`. A damaged image cannot be left out, because the sample order is
    /// already fixed. If the job allows it, the next intact image takes its place.
    fn decode_or_replace(
        &self,
        index: u64,
        image: &FetchedImage,
    ) -> Result<DecodedImage, DataError> {
        let problem = match self.decode(image) {
            Ok(decoded) => return Ok(decoded),
            Err(problem) => problem,
        };
        let number = self.selection.channel_image(index);
        if !self.replaces_damaged_images {
            let advice = "to use the next image in its place, resume or submit the job with \
                `--set allow_skipped=true` (a job cannot resume on changed training data)";
            return Err(self.catalog.malformed(number, &format!("{problem}; {advice}")));
        }

        for distance in 1..=MAX_REPLACEMENTS {
            let next = self.selection.channel_image((index + distance) % self.sample_count);
            let replacement = fetch_in_background(&self.catalog, next..next + 1);
            if let Ok(decoded) = self.decode(&replacement.wait()?[0]) {
                let error = self.catalog.malformed(number, &problem);
                eprintln!("warning: {error}; the next image is used in its place");
                return Ok(decoded);
            }
        }
        let problem = format!("{problem}; the next {MAX_REPLACEMENTS} images are damaged too");
        Err(self.catalog.malformed(number, &problem))
    }
}
