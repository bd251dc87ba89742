//! The catalog of a streamed channel whose images are in *shards*: tar, RecordIO or Parquet files.
//! The shards' indexes stay in the store, so memory grows only with the shards and their labels.

use std::ops::Range;
use std::sync::Arc;

use super::catalog::{CatalogSummary, ImageCatalog, ImageRequest};
use super::discovery::{ImageFiles, display_name};
use super::shard_index::{INDEX_FORMAT, IndexEntry, IndexSummary, build_index};
use crate::error::DataError;
use crate::files::limits::MAX_LABELS;
use crate::files::shard_reader::ShardReader;
use crate::files::streamed::PendingRead;
use crate::findings::ChannelFindings;
use crate::images::labels::LabelTable;
use crate::images::tables::natural_sort_key;

/// How many summaries are in memory at a time.
const SUMMARY_BATCH_SIZE: usize = 64;
/// Two images share a request if at most this much other data lies between them.
pub(super) const MAX_GAP_BYTES: u64 = 16 << 10;
/// About what a tar file adds to each sample. It is counted for all formats, so that the sample
/// order does not depend on the format.
const SAMPLE_OVERHEAD_BYTES: u64 = 4 << 10;
const DAMAGED_INDEX: &str = "its stored index is damaged: delete it with `cluster store prepared`";

#[derive(Debug)]
struct ShardCatalog {
    reader: ShardReader,
    /// Has one file per shard.
    indexes: ShardReader,
    shards: Vec<IndexedShard>,
    /// Converts from the order in which the labels were found to their final order.
    sorted_classes: Vec<u32>,
}

#[derive(Debug)]
struct IndexedShard {
    /// The position among the channel's files.
    file: usize,
    /// The numbers of the shard's images within the channel.
    images: Range<u64>,
    /// The offset of the first entry in the shard's index.
    entries_offset: u64,
    /// The position of each of the shard's labels in [`ShardCatalog::sorted_classes`].
    classes: Vec<u16>,
}

/// Opens the shards, and indexes those that have no index yet.
pub(super) fn open(
    reader: ShardReader,
    ImageFiles { kind, files }: &ImageFiles,
    mut labels: LabelTable,
    findings: &mut ChannelFindings,
) -> Result<CatalogSummary, DataError> {
    warn_about_gap(&reader, files, findings);

    let key = |file: &usize| format!("{INDEX_FORMAT} {}", reader.stream.cache_key(*file));
    let keys = Vec::from_iter(files.iter().map(key));
    let indexes = reader.stream.prepare("indexing", &keys, &|shard, output| {
        build_index(&reader, files[shard], *kind, output)
    })?;
    let indexes = ShardReader::new(&reader.channel, &indexes);

    let mut catalog =
        ShardCatalog { reader, indexes, shards: Vec::new(), sorted_classes: Vec::new() };
    let mut hasher = blake3::Hasher::new_derive_key("cohort image shards 1");
    let mut unsorted_class_sizes = Vec::new();
    let mut image_bytes = 0;
    for batch in files.chunks(SUMMARY_BATCH_SIZE) {
        let positions = catalog.shards.len()..catalog.shards.len() + batch.len();
        let summaries = IndexSummary::read_all(&catalog.indexes, positions)?;

        for (file, summary) in batch.iter().copied().zip(summaries) {
            let summary = summary.ok_or_else(|| catalog.reader.malformed(file, DAMAGED_INDEX))?;
            let classes = catalog.add_shard(file, &summary, &mut labels)?;
            unsorted_class_sizes.resize(labels.label_count(), 0);
            for (class, count) in classes.iter().zip(&summary.label_counts) {
                unsorted_class_sizes[usize::from(*class)] += count;
            }

            findings.merge(summary.findings);
            match summary.labels.is_empty() {
                true => findings
                    .record_unusable_file("holds no image", display_name(&catalog.reader, file)),
                false => findings.count_used_file(),
            }

            hasher.update(summary.digest.as_bytes());
            image_bytes += summary.image_bytes;
        }
    }

    catalog.sorted_classes = (0..labels.label_count() as u32).collect();
    let labels = labels.finish(&mut catalog.sorted_classes);
    let mut class_sizes = vec![0; labels.len()];
    for (class, size) in catalog.sorted_classes.iter().zip(unsorted_class_sizes) {
        class_sizes[*class as usize] = size;
    }
    Ok(CatalogSummary {
        total_bytes: image_bytes + catalog.image_count() * SAMPLE_OVERHEAD_BYTES,
        catalog: Arc::new(catalog),
        labels,
        class_sizes,
        digest: hasher.finalize().to_hex().to_string(),
    })
}

/// Warns if names such as `shard-000007.tar` skip a number. That may be intended, so it is no error.
fn warn_about_gap(reader: &ShardReader, files: &[usize], findings: &mut ChannelFindings) {
    let names = Vec::from_iter(files.iter().map(|file| display_name(reader, *file)));
    let skips_number = |pair: &&[String]| {
        let parts = natural_sort_key(&pair[0]).into_iter().zip(natural_sort_key(&pair[1]));
        match &Vec::from_iter(parts.filter(|(left, right)| left != right))[..] {
            [((text, number), (next_text, next_number))] => {
                text == next_text && next_number.abs_diff(*number) > 1
            }
            _ => false,
        }
    };

    if let Some([before, after]) = names.windows(2).find(skips_number) {
        findings.warn(format!("`{after}` follows `{before}`: is a shard missing?"));
    }
}

impl ShardCatalog {
    fn image_count(&self) -> u64 {
        self.shards.last().map_or(0, |shard| shard.images.end)
    }

    /// Appends a shard, and returns its [`IndexedShard::classes`].
    fn add_shard(
        &mut self,
        file: usize,
        summary: &IndexSummary,
        labels: &mut LabelTable,
    ) -> Result<&[u16], DataError> {
        const { assert!(MAX_LABELS <= 1 << u16::BITS) };
        let mut classes = Vec::with_capacity(summary.labels.len());
        for label in &summary.labels {
            let class = labels.get_or_insert(label);
            classes.push(class.map_err(|problem| self.reader.malformed(file, problem))? as u16);
        }

        let first_image = self.image_count();
        self.shards.push(IndexedShard {
            file,
            images: first_image..first_image + summary.label_counts.iter().sum::<u64>(),
            entries_offset: summary.copied_bytes,
            classes,
        });
        Ok(&self.shards[self.shards.len() - 1].classes)
    }

    /// Returns the position of the shard that holds an image.
    fn find_shard(&self, image: u64) -> usize {
        self.shards.partition_point(|shard| shard.images.end <= image)
    }

    /// Returns the positions of the shards that hold these images.
    fn find_shards(&self, images: &Range<u64>) -> impl Iterator<Item = usize> {
        let positions = self.find_shard(images.start)..=self.find_shard(images.end - 1);
        positions.filter(|position| !self.shards[*position].images.is_empty())
    }

    /// Requests neighbouring images of the shard at `position` together.
    fn request_group(
        &self,
        position: usize,
        group: &[IndexEntry],
    ) -> Result<ImageRequest, DataError> {
        let shard = &self.shards[position];
        let start = group[0].offset;

        let mut images = Vec::with_capacity(group.len());
        for entry in group {
            let class = shard.classes.get(entry.label as usize);
            let class = class.ok_or_else(|| self.reader.malformed(shard.file, DAMAGED_INDEX))?;
            let place = (entry.offset - start) as usize..(entry.end() - start) as usize;
            images.push((self.sorted_classes[usize::from(*class)], place));
        }

        let range = start..group[group.len() - 1].end();
        let read = match group[0].is_copied {
            true => self.indexes.stream.start_read(position, range),
            false => self.reader.stream.start_read(shard.file, range),
        };
        Ok(ImageRequest { file: shard.file, read, images })
    }
}

fn can_share_request(entry: &IndexEntry, next: &IndexEntry) -> bool {
    let gap = next.offset.checked_sub(entry.end());
    entry.is_copied == next.is_copied && gap.is_some_and(|gap| gap <= MAX_GAP_BYTES)
}

impl ImageCatalog for ShardCatalog {
    fn reader(&self) -> &ShardReader {
        &self.reader
    }

    fn is_contiguous(&self) -> bool {
        true
    }

    fn request_locations(&self, images: Range<u64>) -> Vec<PendingRead> {
        let request_entries = |position: usize| {
            let shard = &self.shards[position];
            let offset = |image: u64| {
                let entry = image.clamp(shard.images.start, shard.images.end) - shard.images.start;
                shard.entries_offset + entry * IndexEntry::BYTES as u64
            };
            self.indexes.stream.start_read(position, offset(images.start)..offset(images.end))
        };
        self.find_shards(&images).map(request_entries).collect()
    }

    fn request_images(
        &self,
        images: Range<u64>,
        locations: &[PendingRead],
    ) -> Result<Vec<ImageRequest>, DataError> {
        let mut requests = Vec::new();
        for (position, read) in self.find_shards(&images).zip(locations) {
            let entries = self.indexes.wait_for_read(position, read)?;
            let entries = Vec::from_iter(entries.as_chunks().0.iter().map(IndexEntry::decode));
            for group in entries.chunk_by(can_share_request) {
                requests.push(self.request_group(position, group)?);
            }
        }
        Ok(requests)
    }

    fn malformed(&self, image: u64, problem: &str) -> DataError {
        let shard = &self.shards[self.find_shard(image)];
        let number = image - shard.images.start + 1;
        self.reader.malformed(shard.file, format!("its usable image number {number} {problem}"))
    }
}
