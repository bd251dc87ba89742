//! A dataset of labelled images, independent of the file format.
//!
//! Each format's reader fills an [`ImageStore`], and a dataset is a list of rows in that store.
//! Larger datasets are streamed instead.
//! Validation data takes its shape, labels and scale (the *geometry*) from the training data, and
//! is rejected if it does not match.

pub(crate) mod augment;
pub(crate) mod decoding;
pub(crate) mod encoded_images;
pub(crate) mod geometry;
pub(crate) mod idx;
pub(crate) mod labels;
mod lists;
mod manifests;
pub(crate) mod pixels;
pub(crate) mod store;
pub(crate) mod stream;
pub(crate) mod tables;
pub(crate) mod text_table;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_job::data_report::ChannelReport;
use burn::tensor::{Device, Int, Tensor, TensorData};

use crate::channel::Channel;
use crate::dataset::BlockInput;
use crate::dataset::{Dataset, Microbatch, SampleStream};
use crate::error::DataError;
use crate::files::dataset_files::{Content, is_metadata, remove_unreadable_tables, select_split};
use crate::files::earlier_rules::remove_new_compressions;
use crate::files::limits::MAX_CHANNEL_BYTES;
use crate::files::numbering::record_missing_shards;
use crate::files::source::{DataSource, has_extension};
use crate::files::walk::walk_files;
use crate::findings::ChannelFindings;
use crate::images::augment::AugmentOptions;
use crate::images::geometry::{ImageGeometry, ImageShape};
use crate::images::labels::{LabelTable, count_classes};
use crate::images::pixels::PixelBuffer;
use crate::images::store::ImageStore;
use crate::images::stream::ImageStream;
use crate::manifest::ManifestReader;
use ops::StepKey;

/// The content types that [`open_images`] supports. `image/*` means one subfolder of images per
/// class.
pub const IMAGE_CONTENT_TYPES: [&str; 7] = [
    "text/csv",
    "application/x-parquet",
    "application/jsonlines",
    "application/x-idx",
    "image/*",
    "application/x-tar",
    "application/x-recordio",
];

/// Image preprocessing options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImageOptions {
    /// Training-time augmentation.
    pub augment: AugmentOptions,
    /// The longest side to scale encoded images to. 0 uses their common size, or the largest if
    /// they differ.
    pub size: usize,
}

/// Images with one label each. Cloning and splitting share the pixels.
#[derive(Clone, Debug)]
pub struct ImageDataset {
    samples: ImageSamples,
    geometry: ImageGeometry,
    augment: AugmentOptions,
    digest: String,
    digest_depends_on_decoders: bool,
    report: Arc<ChannelReport>,
}

#[derive(Clone, Debug)]
enum ImageSamples {
    InMemory(LoadedImages),
    Streamed(Arc<ImageStream>),
}

#[derive(Clone, Debug)]
struct LoadedImages {
    pixels: Arc<PixelBuffer>,
    classes: Arc<[u32]>,
    /// The indices of the images in `pixels` and `classes` that belong to this split.
    rows: Arc<[u32]>,
}

/// Opens a channel of labelled images: idx files, tables (CSV and similar, JSON Lines, Parquet),
/// one subfolder of images per class, or an augmented manifest with its files. Without a content
/// type, the format is detected from file names.
///
/// `expected_geometry` comes from the training channel. The images must match its labels and shape
/// (encoded images are scaled to it), and are normalised with its mean and standard deviation.
///
/// # Errors
/// The error names the file, the line or image, what was found and what was expected.
pub fn open_images(
    channel: &Channel<'_>,
    expected_geometry: Option<&ImageGeometry>,
    options: ImageOptions,
) -> Result<ImageDataset, DataError> {
    open_listed_images(channel, None, expected_geometry, options)
}

/// Works like `open_images`. If `lists` is set, its `.lst` files give the paths and classes of the
/// images in `channel`.
///
/// # Errors
/// As for [`open_images`].
pub fn open_listed_images(
    channel: &Channel<'_>,
    lists: Option<&Channel<'_>>,
    expected_geometry: Option<&ImageGeometry>,
    options: ImageOptions,
) -> Result<ImageDataset, DataError> {
    if let Some(files) = channel.stream {
        return stream::open(channel, files, lists, expected_geometry, options);
    }

    let mut result = load_images(channel, lists, expected_geometry, options);
    match (&mut result, unused_shard_hint(&channel.source())) {
        (Ok(dataset), Some(hint)) => Arc::make_mut(&mut dataset.report).warnings.push(hint),
        (Err(DataError::Malformed { message, .. }), Some(hint)) => *message += &format!("; {hint}"),
        _ => {}
    }
    result
}

/// Explains how to train on the shards in a folder that is read into memory.
fn unused_shard_hint(source: &DataSource<'_>) -> Option<String> {
    let entries = source.entries().ok()?;
    let shard = entries.iter().find(|path| has_extension(path, &["tar", "tgz", "rec"]))?;
    Some(format!(
        "`{}` is not used, because the folder has other files: to train on such shards, set \
         `stream = true` on the channel",
        source.relative_name(shard)
    ))
}

/// Reads all images into memory.
fn load_images(
    channel: &Channel<'_>,
    lists: Option<&Channel<'_>>,
    expected_geometry: Option<&ImageGeometry>,
    options: ImageOptions,
) -> Result<ImageDataset, DataError> {
    let source = channel.source();
    let mut findings = ChannelFindings::new(&source);
    let manifest = ManifestReader::open(channel)?;
    let (format, files) = match lists.is_some() || manifest.path().is_some() {
        true => (StorageFormat::ImageFiles, Vec::new()),
        false => discover_files(channel, &mut findings)?,
    };
    if format == StorageFormat::Tables && !channel.is_resumed {
        // A file that is itself the channel has an empty name here, and so is in no series.
        let shards = files.iter().filter_map(|path| path.strip_prefix(source.path).ok());
        record_missing_shards(shards, &[], &mut findings);
    }

    let store = match format {
        StorageFormat::Tables => {
            tables::read(&source, files, expected_geometry, options.size, &mut findings)?
        }
        StorageFormat::Idx => idx::read(&source, files, expected_geometry, &mut findings)?,
        StorageFormat::ImageFiles => {
            let images = match (manifest.path(), lists) {
                (Some(path), _) => manifests::read(&source, &manifest, &path, &mut findings)?,
                (None, Some(lists)) => lists::read(&source, &lists.source())?,
                (None, None) => encoded_images::from_class_folders(&source, files, &mut findings)?,
            };
            encoded_images::read(&source, images, expected_geometry, options.size, &mut findings)?
        }
    };

    findings.check_skipped(&source, store.classes.len() as u64, channel.allow_skipped)?;
    if store.classes.is_empty() {
        // Check again with skipping disallowed, to fail with the reason for the first skipped
        // sample. That is more useful than "holds no image".
        findings.check_skipped(&source, 0, false)?;
        let is_table = format == StorageFormat::Tables;
        let message = if is_table { tables::NO_ROWS_MESSAGE } else { "holds no image" };
        return Err(source.malformed(message));
    }

    check_shift(options.augment, store.shape)?;
    store.report_warnings(&mut findings);
    Ok(ImageDataset::new(store, expected_geometry, options.augment, findings))
}

fn check_shift(augment: AugmentOptions, shape: ImageShape) -> Result<(), DataError> {
    let ImageShape { height, width, .. } = shape;
    if augment.shift as usize >= height.min(width) {
        return Err(DataError::Mismatch(format!(
            "images may be shifted by {} pixels, expected less than their {height}x{width}",
            augment.shift
        )));
    }
    Ok(())
}

/// Returns whether the channel's file names indicate images.
///
/// # Errors
/// Fails if the channel cannot be listed.
pub fn holds_images(channel: &Channel<'_>) -> Result<bool, DataError> {
    if let Some(files) = channel.stream {
        return Ok(stream::has_image_names(&**files));
    }

    let source = channel.source();
    let files = match source.is_folder()? {
        true => walk_files(&source, &mut ChannelFindings::new(&source))?,
        false => vec![source.path.to_owned()],
    };

    let has_format = |format: StorageFormat| files.iter().any(|path| format.matches_file(path));
    Ok([StorageFormat::Idx, StorageFormat::Tables, StorageFormat::ImageFiles]
        .into_iter()
        .any(has_format))
}

/// The on-disk format of an image dataset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StorageFormat {
    Tables,
    Idx,
    ImageFiles,
}

impl StorageFormat {
    fn from_content_type(content_type: &str) -> Result<Self, String> {
        let media_type = content_type.split(';').next().unwrap_or_default().trim();
        match media_type {
            "text/csv" | "application/x-parquet" | "application/jsonlines" => Ok(Self::Tables),
            "application/x-idx" => Ok(Self::Idx),
            _ if media_type.starts_with("image/") => Ok(Self::ImageFiles),
            _ => Err(format!(
                "content type `{media_type}` is not one of {}",
                IMAGE_CONTENT_TYPES.join(", ")
            )),
        }
    }

    fn matches_file(self, path: &Path) -> bool {
        match self {
            Self::Tables => tables::is_table(path),
            Self::Idx => idx::is_idx(path),
            Self::ImageFiles => encoded_images::is_image_file(path),
        }
    }

    fn skip_reason(self) -> &'static str {
        match self {
            Self::Tables => "not a table",
            Self::Idx => "not an idx file",
            Self::ImageFiles => "not an image",
        }
    }
}

/// Detects a channel's format and returns the files in that format. Other files are recorded in
/// `findings`.
fn discover_files(
    channel: &Channel<'_>,
    findings: &mut ChannelFindings,
) -> Result<(StorageFormat, Vec<PathBuf>), DataError> {
    let source = &channel.source();
    let declared_format = channel.content_type.map(StorageFormat::from_content_type).transpose();
    let declared_format = declared_format.map_err(|m| source.malformed(m))?;

    if !source.is_folder()? {
        let formats = [StorageFormat::Idx, StorageFormat::Tables, StorageFormat::ImageFiles];
        let format = declared_format
            .or_else(|| formats.into_iter().find(|format| format.matches_file(source.path)));
        return match format {
            Some(StorageFormat::ImageFiles) => Err(source.malformed(
                "is a single image, expected a folder with one folder of images per class",
            )),
            Some(format) => Ok((format, vec![source.path.to_owned()])),
            None => Err(source.malformed(format!(
                "its format cannot be inferred from its name: set the channel's content_type to one of {}",
                IMAGE_CONTENT_TYPES.join(", ")
            ))),
        };
    }

    let mut files = walk_files(source, findings)?;
    if channel.uses_earlier_rules {
        files = skip_compressed_copies(source, files, findings);
        remove_new_compressions(&mut files);
    }
    let has_format = |format: StorageFormat| files.iter().any(|path| format.matches_file(path));
    let format = declared_format.unwrap_or_else(|| {
        // If there are both tables and images, several image folders suggest classes, with the
        // table as mere metadata. A single image folder more likely holds plots, so the table is
        // the data.
        if has_format(StorageFormat::Idx) {
            StorageFormat::Idx
        } else if has_format(StorageFormat::Tables)
            && !encoded_images::has_multiple_class_folders(source.path, &files)
        {
            StorageFormat::Tables
        } else {
            StorageFormat::ImageFiles
        }
    });

    let has_matching_names = has_format(format);
    let checks_tables = format == StorageFormat::Tables && !channel.uses_earlier_rules;
    if checks_tables {
        remove_unreadable_tables(source, &mut files, findings);
    }
    let (files, other_files): (Vec<_>, Vec<_>) = files.into_iter().partition(|path| {
        if checks_tables && is_metadata(channel.relative_path(path)) {
            return false;
        }
        // With an explicit content type, table shards may have any names.
        format.matches_file(path)
            || (declared_format == Some(StorageFormat::Tables)
                && !has_matching_names
                && !is_empty_file(path))
    });
    for path in other_files {
        findings.record_skipped_file(format.skip_reason(), source.relative_name(&path));
    }

    let content = if format == StorageFormat::ImageFiles { Content::Images } else { Content::Rows };
    let files = select_split(channel, content, files, findings)?;
    if files.is_empty() {
        return Err(source.malformed(
            "holds no images: expected a folder of images per class, tables or idx files",
        ));
    }
    check_compressed_copies(source, &files)?;
    Ok((format, skip_compressed_copies(source, files, findings)))
}

/// Fails unless every `a.gz` next to `a` has the same content, as in torchvision's MNIST folder.
fn check_compressed_copies(source: &DataSource<'_>, files: &[PathBuf]) -> Result<(), DataError> {
    let all_paths: HashSet<PathBuf> = files.iter().cloned().collect();
    let hash = |path: &Path| {
        source.with_path(path).read(MAX_CHANNEL_BYTES).map(|content| blake3::hash(&content))
    };
    for path in files.iter().filter(|path| is_compressed_copy(path, &all_paths)) {
        let unpacked = path.with_extension("");
        if hash(path)? != hash(&unpacked)? {
            return Err(source.malformed(format!(
                "holds both `{}` and `{}`, whose contents differ: remove or rename one of them",
                source.relative_name(&unpacked),
                source.relative_name(path)
            )));
        }
    }
    Ok(())
}

/// Skips compressed files that have an uncompressed copy in the same folder.
fn skip_compressed_copies(
    source: &DataSource<'_>,
    files: Vec<PathBuf>,
    findings: &mut ChannelFindings,
) -> Vec<PathBuf> {
    let all_paths: HashSet<PathBuf> = files.iter().cloned().collect();
    let is_copy = |path: &PathBuf| is_compressed_copy(path, &all_paths);

    let (copies, files): (Vec<_>, Vec<_>) = files.into_iter().partition(is_copy);
    for path in copies {
        findings
            .record_skipped_file("a compressed copy of another file", source.relative_name(&path));
    }
    files
}

fn is_compressed_copy(path: &Path, all_paths: &HashSet<PathBuf>) -> bool {
    path.extension().is_some_and(|it| it == "gz" || it == "zst" || it == "zstd" || it == "xz")
        && all_paths.contains(&path.with_extension(""))
}

fn is_empty_file(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|file| file.len() == 0)
}

impl ImageDataset {
    fn new(
        mut store: ImageStore,
        expected_geometry: Option<&ImageGeometry>,
        augment: AugmentOptions,
        findings: ChannelFindings,
    ) -> Self {
        let labels = std::mem::replace(&mut store.labels, LabelTable::new(None));
        let labels = labels.finish(&mut store.classes);
        let geometry = expected_geometry.cloned().unwrap_or_else(|| store.measure_geometry(labels));

        let ImageStore { shape, pixels, classes, has_jpeg_or_webp, .. } = store;
        let digest = compute_digest(shape, &pixels, &classes, &geometry.labels);
        let class_sizes = count_classes(&classes, geometry.labels.len());
        let report = findings.into_image_report(shape.to_string(), &class_sizes, &geometry.labels);

        let samples = ImageSamples::InMemory(LoadedImages {
            rows: (0..classes.len() as u32).collect(),
            pixels: Arc::new(pixels),
            classes: classes.into(),
        });
        Self {
            samples,
            geometry,
            augment,
            digest,
            digest_depends_on_decoders: has_jpeg_or_webp,
            report: Arc::new(report),
        }
    }

    /// Returns the shape, labels and scale of the training images.
    pub fn geometry(&self) -> &ImageGeometry {
        &self.geometry
    }

    /// Holds out `fraction` of the images for validation, deterministically and stratified by
    /// class (by position in a stream). Returns no validation set if either split would be empty.
    ///
    /// Both splits retain the full dataset's digest and geometry, so the mean and standard
    /// deviation include the held-out images. Use a validation channel if that matters.
    pub fn split(self, fraction: f32) -> (Self, Option<Self>) {
        let fraction = f64::from(fraction.clamp(0.0, 1.0));
        let splits = match &self.samples {
            ImageSamples::InMemory(images) => {
                images.split(fraction).map(|splits| splits.map(ImageSamples::InMemory))
            }
            ImageSamples::Streamed(stream) => stream
                .split(fraction)
                .map(|splits| splits.map(Arc::new).map(ImageSamples::Streamed)),
        };

        let Some([train, validation]) = splits else { return (self, None) };
        (Self { samples: train, ..self.clone() }, Some(Self { samples: validation, ..self }))
    }

    /// Appends a sample's normalised pixels to `output`, and returns its class.
    fn append_sample(&self, index: u64, output: &mut Vec<f32>) -> Result<u32, DataError> {
        let sample_count = self.len();
        if index >= sample_count {
            let message = format!("sample {index} of a set of {sample_count} samples");
            return Err(DataError::Mismatch(message));
        }

        let ImageGeometry { mean, std, .. } = self.geometry;
        let features = self.geometry.feature_count();
        match &self.samples {
            ImageSamples::InMemory(images) => {
                let row = images.rows[index as usize] as usize;
                images.pixels.append_normalised(
                    row * features..(row + 1) * features,
                    mean,
                    std,
                    output,
                );
                Ok(images.classes[row])
            }
            ImageSamples::Streamed(stream) => stream.take(index, |image| {
                image.pixels.append_normalised(0..features, mean, std, output);
                image.class
            }),
        }
    }
}

impl LoadedImages {
    /// Returns the training and the validation split, unless one of them would be empty.
    fn split(&self, fraction: f64) -> Option<[Self; 2]> {
        // Sort by class and then by hash, and take every (1 / fraction)-th image. This systematic
        // sampling is stratified without rounding per class.
        let sort_key = |&row: &u32| {
            let hash = blake3::derive_key("cohort image split 1", &row.to_le_bytes());
            (self.classes[row as usize], hash)
        };
        let mut order = self.rows.to_vec();
        order.sort_by_cached_key(sort_key);

        let held_out_count = |count: usize| (count as f64 * fraction).floor() as usize;
        let mut train = Vec::new();
        let mut validation = Vec::new();
        for (index, row) in order.into_iter().enumerate() {
            let subset = if held_out_count(index + 1) > held_out_count(index) {
                &mut validation
            } else {
                &mut train
            };
            subset.push(row);
        }

        if train.is_empty() || validation.is_empty() {
            return None;
        }

        train.sort_unstable();
        validation.sort_unstable();
        let with_rows = |rows: Vec<u32>| Self { rows: rows.into(), ..self.clone() };
        Some([train, validation].map(with_rows))
    }
}

/// Hashes the shape, labels, classes and decoded pixels, so that the digest does not depend on the
/// file format or compression.
fn compute_digest(
    shape: ImageShape,
    pixels: &PixelBuffer,
    classes: &[u32],
    labels: &[String],
) -> String {
    let mut hasher = blake3::Hasher::new_derive_key("cohort images 1");
    for number in [shape.height, shape.width, shape.channels, classes.len(), labels.len()] {
        hasher.update(&(number as u64).to_le_bytes());
    }
    for label in labels {
        hasher.update(&(label.len() as u64).to_le_bytes()).update(label.as_bytes());
    }
    for class in classes {
        hasher.update(&class.to_le_bytes());
    }
    pixels.hash(&mut hasher);
    hasher.finalize().to_hex().to_string()
}

impl Dataset for ImageDataset {
    fn len(&self) -> u64 {
        match &self.samples {
            ImageSamples::InMemory(images) => images.rows.len() as u64,
            ImageSamples::Streamed(stream) => stream.sample_count(),
        }
    }

    fn stream(&self) -> Option<&dyn SampleStream> {
        match &self.samples {
            ImageSamples::InMemory(_) => None,
            ImageSamples::Streamed(stream) => Some(&**stream),
        }
    }

    fn microbatch(
        &self,
        indices: &[u64],
        augment: Option<StepKey>,
    ) -> Result<Microbatch, DataError> {
        let geometry = &self.geometry;
        let features = geometry.feature_count();
        let mut values = Vec::with_capacity(indices.len() * features);
        let mut classes = Vec::with_capacity(indices.len());
        let mut scratch = Vec::new();

        for (position, &index) in indices.iter().enumerate() {
            classes.push(self.append_sample(index, &mut values)? as i32);
            let image = &mut values[position * features..];
            if let Some(key) = augment
                && !self.augment.is_disabled()
            {
                let shape = ImageShape {
                    height: geometry.height,
                    width: geometry.width,
                    channels: geometry.channels,
                };
                self.augment.apply(key, position as u64, shape, image, &mut scratch);
            }
        }

        let input = TensorData::new(values, [indices.len(), features]);
        let targets = TensorData::new(classes, [indices.len()]);
        Ok(Microbatch {
            input: BlockInput::Features(Tensor::<2>::from_data(input, &Device::flex())),
            targets: Tensor::<1, Int>::from_data(targets, &Device::flex()),
            samples: indices.len() as u64,
            tokens: 0,
            packing: None,
        })
    }

    fn digest(&self) -> &str {
        &self.digest
    }

    fn digest_depends_on_decoders(&self) -> bool {
        self.digest_depends_on_decoders
    }

    fn report(&self) -> &ChannelReport {
        &self.report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds ten distinct images that alternate between two classes.
    fn test_dataset(augment: AugmentOptions) -> ImageDataset {
        let shape = ImageShape::new(2, 2, 1).expect("small");
        let mut store = ImageStore::new(shape, None);
        for image in 0..10u8 {
            store.pixels.extend_bytes(&[image, 2 * image, 100, image * image]);
            store
                .classes
                .push(store.labels.get_or_insert(["b", "a"][usize::from(image % 2)]).expect("ok"));
        }
        ImageDataset::new(store, None, augment, ChannelFindings::default())
    }

    fn loaded(dataset: &ImageDataset) -> &LoadedImages {
        let ImageSamples::InMemory(images) = &dataset.samples else { panic!("not in memory") };
        images
    }

    fn features_and_classes(batch: Microbatch) -> (Vec<f32>, Vec<i64>) {
        let classes = batch.targets.into_data().iter::<i64>().collect();
        (batch.input.features().into_data().iter::<f32>().collect(), classes)
    }

    #[test]
    fn microbatch_holds_the_requested_samples_normalised() {
        let dataset = test_dataset(AugmentOptions::default());
        let geometry = dataset.geometry().clone();
        assert_eq!(geometry.labels, ["a", "b"]);

        let batch = dataset.microbatch(&[3, 0, 3], None).expect("in range");
        assert_eq!((batch.samples, batch.tokens), (3, 0));
        let (values, classes) = features_and_classes(batch);
        assert_eq!(classes, [0, 1, 0]);

        let scale = |v: f32| (v - geometry.mean) / geometry.std;
        let expected_image = [3.0, 6.0, 100.0, 9.0].map(scale);
        assert_eq!([&values[..4], &values[8..]], [expected_image, expected_image]);

        let error = dataset.microbatch(&[10], None).expect_err("out of range");
        assert_eq!(error.to_string(), "sample 10 of a set of 10 samples");
    }

    #[test]
    fn augmentation_depends_on_key_and_position_only() {
        let dataset = test_dataset(AugmentOptions { shift: 1, flip: true });
        let key = StepKey { seed: 7, step: 1, microbatch: 0 };
        let indices: Vec<u64> = (0..10).collect();
        let batch = |dataset: &ImageDataset, key| {
            features_and_classes(dataset.microbatch(&indices, Some(key)).expect("in range"))
        };

        assert_eq!(batch(&dataset, key), batch(&dataset.clone(), key));
        assert_ne!(batch(&dataset, key), batch(&dataset, StepKey { microbatch: 1, ..key }));
        let unaugmented =
            features_and_classes(dataset.microbatch(&indices, None).expect("in range"));
        assert_ne!(batch(&dataset, key), unaugmented);
    }

    #[test]
    fn a_split_is_stratified_disjoint_and_repeatable() {
        let full_dataset = test_dataset(AugmentOptions::default());
        let (train, validation) = full_dataset.clone().split(0.4);
        let validation = validation.expect("four images");
        assert_eq!((train.len(), validation.len()), (6, 4));

        let mut rows = [&*loaded(&train).rows, &*loaded(&validation).rows].concat();
        rows.sort_unstable();
        assert_eq!(rows, (0..10).collect::<Vec<u32>>());

        let class_a_rows = loaded(&validation)
            .rows
            .iter()
            .filter(|&&r| loaded(&full_dataset).classes[r as usize] == 0);
        assert_eq!(class_a_rows.count(), 2);
        assert_eq!(train.geometry(), full_dataset.geometry());
        assert_eq!(validation.geometry(), full_dataset.geometry());

        let second_split = full_dataset.clone().split(0.4);
        assert_eq!(
            (&loaded(&second_split.0).rows, &loaded(&second_split.1.expect("four")).rows),
            (&loaded(&train).rows, &loaded(&validation).rows)
        );
        assert!(full_dataset.clone().split(0.0).1.is_none());
        assert_eq!(full_dataset.split(1.0).0.len(), 10);
    }
}
