//! Opens a streamed channel of images.
//!
//! An [`catalog::ImageCatalog`] numbers the images and reads them by number. An [`ImageStream`] fetches and
//! decodes them ahead of the training step.

mod background;
mod catalog;
mod discovery;
mod folders;
mod holdout;
mod loader;
mod record;
mod recordio;
mod shard_index;
mod shards;
#[cfg(test)]
mod tests;
mod webdataset;

use std::sync::Arc;

use api_job::data_report::ChannelReport;

use self::catalog::{CatalogSummary, fetch_in_background};
pub(super) use self::discovery::has_image_names;
pub use self::discovery::holds_only_image_archives;
use self::discovery::{FileKind, ImageFiles};
pub(super) use self::loader::ImageStream;
use super::encoded_images::{self, EncodedImage, ImageContent, has_image_extension};
use super::geometry::{ImageGeometry, ImageShape};
use super::idx::is_idx;
use super::labels::LabelTable;
use super::store::warn_about_labels;
use super::{ImageDataset, ImageOptions, check_shift};
use crate::channel::Channel;
use crate::error::DataError;
use crate::files::limits::{MAX_AUTO_RESIZE_SIDE, MAX_CHANNEL_BYTES};
use crate::files::numbering::record_missing_shards;
use crate::files::shard_reader::ShardReader;
use crate::files::streamed::StreamedFiles;
use crate::findings::ChannelFindings;

// The geometry depends on these three constants, so changing them would break resumed jobs.

/// The geometry is measured on about this many bytes of encoded images.
const PROBE_BYTES: u64 = 16 << 20;
const MIN_PROBED_IMAGES: u64 = 16;
const MAX_PROBED_IMAGES: u64 = 256;

/// Above this estimated size, the in-memory reader is not even tried. The margin covers the error
/// of the estimate.
const CLEARLY_TOO_LARGE_BYTES: u64 = 4 * MAX_CHANNEL_BYTES;

/// Returns whether the in-memory reader would refuse a channel because of its size.
/// Near the limit, this returns `false`, and that reader decides.
pub fn images_clearly_exceed_memory(
    channel: &Channel<'_>,
    stream: &Arc<dyn StreamedFiles>,
    options: ImageOptions,
) -> bool {
    let side = if options.size == 0 { MAX_AUTO_RESIZE_SIDE } else { options.size };
    let max_decoded_bytes = (stream.file_count() * side * side * 3) as u64;
    let stored_bytes: u64 = (0..stream.file_count()).map(|file| stream.file_size(file)).sum();
    if max_decoded_bytes.max(stored_bytes) <= CLEARLY_TOO_LARGE_BYTES {
        return false;
    }

    // The in-memory reader reports any problem itself.
    estimate_memory(channel, ShardReader::new(channel.name, stream), options, side)
        .is_ok_and(|bytes| bytes > CLEARLY_TOO_LARGE_BYTES)
}

/// Estimates the bytes that the in-memory reader would need for images of at most `max_side` pixels.
/// In case of doubt, the estimate is 0.
fn estimate_memory(
    channel: &Channel<'_>,
    reader: ShardReader,
    options: ImageOptions,
    max_side: usize,
) -> Result<u64, DataError> {
    let findings = &mut ChannelFindings::default();
    let ImageFiles { kind, files } = discovery::discover(channel, &reader, findings)?;
    // With several formats, the in-memory reader may choose another one.
    let is_other_data = |file| {
        let path = reader.stream.file_path(file);
        is_idx(&path) || (kind == FileKind::Parquet && has_image_extension(&path))
    };
    if (0..reader.stream.file_count()).any(is_other_data) {
        return Ok(0);
    }

    match kind {
        FileKind::Parquet => Ok(files.iter().map(|file| reader.size(*file)).sum()),
        FileKind::Tar | FileKind::RecordIo => Ok(0),
        FileKind::Image => {
            let summary = folders::open(channel, reader, &files, LabelTable::new(None), findings)?;
            if summary.labels.len() < 2 {
                return Ok(0);
            }

            let shape = ImageShape::from(&measure_geometry(channel, &summary, options, findings)?);
            let scale = (max_side as f64 / shape.height.max(shape.width) as f64).min(1.0);
            Ok(summary.image_count() * (shape.value_count() as f64 * scale * scale) as u64)
        }
    }
}

/// The streamed case of [`super::open_listed_images`].
pub(super) fn open(
    channel: &Channel<'_>,
    stream: &Arc<dyn StreamedFiles>,
    lists: Option<&Channel<'_>>,
    expected_geometry: Option<&ImageGeometry>,
    options: ImageOptions,
) -> Result<ImageDataset, DataError> {
    let source = channel.source();
    let mut findings = ChannelFindings::new(&source);
    let reader = ShardReader::new(channel.name, stream);
    let labels = LabelTable::new(expected_geometry.map(|geometry| geometry.labels.as_slice()));

    let summary = match lists {
        Some(lists) => folders::open_listed(lists, reader, labels, &mut findings)?,
        None => match discovery::discover(channel, &reader, &mut findings)? {
            ImageFiles { kind: FileKind::Image, files } => {
                folders::open(channel, reader, &files, labels, &mut findings)?
            }
            shards => {
                if !channel.is_resumed && !channel.streams_single_file() {
                    let paths = shards.files.iter().map(|file| stream.file_path(*file));
                    record_missing_shards(paths, &[], &mut findings);
                    findings.check_skipped(&source, 0, channel.allow_skipped)?;
                }
                shards::open(reader, &shards, labels, &mut findings)?
            }
        },
    };
    findings.check_skipped(&source, summary.image_count(), channel.allow_skipped)?;
    if summary.image_count() == 0 {
        return Err(source.malformed(format!("holds no image{}", findings.format_skipped())));
    }

    if let ([label], None) = (summary.labels.as_slice(), expected_geometry) {
        return Err(source.malformed(format!(
            "all images have the label {label:?}, expected at least two classes. {}",
            folders::LABEL_TABLE_HINT
        )));
    }

    let labels = LabelTable::with_labels(&summary.labels, expected_geometry.is_some());
    warn_about_labels(&labels, &summary.class_sizes, &mut findings);

    let geometry = match expected_geometry {
        Some(geometry) => geometry.clone(),
        None => measure_geometry(channel, &summary, options, &mut findings)?,
    };
    check_shift(options.augment, (&geometry).into())?;

    let report =
        findings.into_image_report(geometry.to_string(), &summary.class_sizes, &geometry.labels);
    Ok(ImageDataset {
        samples: super::ImageSamples::Streamed(Arc::new(ImageStream::new(
            &summary,
            &geometry,
            channel.allow_skipped,
        ))),
        geometry,
        augment: options.augment,
        digest: summary.digest,
        digest_depends_on_decoders: false,
        report: Arc::new(ChannelReport { streamed: true, ..report }),
    })
}

/// Chooses the size, colour and normalisation, as the in-memory reader would for a sample of the
/// images.
fn measure_geometry(
    channel: &Channel<'_>,
    summary: &CatalogSummary,
    options: ImageOptions,
    findings: &mut ChannelFindings,
) -> Result<ImageGeometry, DataError> {
    let image_count = summary.image_count();
    let affordable_count = PROBE_BYTES / summary.mean_image_bytes();
    let probe_count = affordable_count.clamp(MIN_PROBED_IMAGES, MAX_PROBED_IMAGES).min(image_count);

    let start_fetch =
        |number: u64| (number, fetch_in_background(&summary.catalog, number..number + 1));
    let fetches = Vec::from_iter(holdout::spread_evenly(probe_count, image_count).map(start_fetch));
    let mut images = Vec::new();
    for (number, fetch) in fetches {
        let content = ImageContent::Bytes(fetch.wait()?[0].bytes().to_vec());
        let name = format!("image {}", number + 1);
        images.push(EncodedImage { label: "any".into(), name, content });
    }

    // Training reports a damaged image when it reaches it, so only the notes are kept.
    let mut probe_findings = ChannelFindings::default();
    let store =
        encoded_images::read(&channel.source(), images, None, options.size, &mut probe_findings)?;
    if probe_count < image_count {
        findings.note(format!(
            "the size, colour and normalisation are chosen from a sample of {probe_count} images"
        ));
    }
    probe_findings.into_report(0, "").notes.into_iter().for_each(|note| findings.note(note));
    Ok(store.measure_geometry(summary.labels.clone()))
}
