//! Labelled images in memory, whatever file they came from.
//!
//! A reader (`idx`, `tables`, `pictures`) fills an [`ImageStore`]; a data set is a list of its rows.
//! Validation takes shape, labels and scale from training and is refused when it does not fit.

pub(crate) mod augment;
pub(crate) mod geometry;
pub(crate) mod idx;
pub(crate) mod labels;
mod lists;
mod manifests;
pub(crate) mod picture;
pub(crate) mod pictures;
pub(crate) mod pixels;
pub(crate) mod store;
pub(crate) mod table;
pub(crate) mod tables;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_job::data_report::ChannelReport;
use burn::tensor::{Device, Int, Tensor, TensorData};

use crate::channel::Channel;
use crate::dataset::BlockInput;
use crate::dataset::{Dataset, Microbatch};
use crate::error::DataError;
use crate::files::parts;
use crate::files::source::Source;
use crate::files::walk::walk;
use crate::findings::Findings;
use crate::images::augment::AugmentOptions;
use crate::images::geometry::{ImageGeometry, Shape};
use crate::images::pixels::PixelBuffer;
use crate::images::store::ImageStore;
use crate::manifest::Manifest;
use ops::StepKey;

/// Content types that [`open_images`] reads; `image/*` is a folder with a folder of pictures per class.
pub const IMAGE_CONTENT_TYPES: [&str; 5] =
    ["text/csv", "application/x-parquet", "application/jsonlines", "application/x-idx", "image/*"];

/// How images are prepared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImageOptions {
    /// Changes at training time.
    pub augment: AugmentOptions,
    /// Longest side that encoded pictures are scaled to; 0: the size that all have, or the largest.
    pub size: usize,
}

/// Images with one label each. Cloning and splitting share the pixels.
#[derive(Clone, Debug)]
pub struct ImageDataset {
    pixels: Arc<PixelBuffer>,
    classes: Arc<[u32]>,
    rows: Arc<[u32]>,
    geometry: ImageGeometry,
    augment: AugmentOptions,
    digest: String,
    report: Arc<ChannelReport>,
}

/// Opens a channel of labelled images: idx files, tables (CSV and similar files, JSON lines,
/// Parquet), a folder with a folder of pictures per class, or an augmented manifest with its files.
/// Without a content type, file names tell the format.
///
/// `expect` is the geometry of the training channel: the images must have its shape (pictures are
/// scaled to it) and its labels, and are normalised by its mean and deviation.
///
/// # Errors
/// Names the file, the line or image, what was found and what was expected.
pub fn open_images(
    channel: &Channel<'_>,
    expect: Option<&ImageGeometry>,
    options: ImageOptions,
) -> Result<ImageDataset, DataError> {
    open_listed_images(channel, None, expect, options)
}

/// The same, but with `lists` the channel has pictures, and the `.lst` files there name them with their classes.
///
/// # Errors
/// As for [`open_images`].
pub fn open_listed_images(
    channel: &Channel<'_>,
    lists: Option<&Channel<'_>>,
    expect: Option<&ImageGeometry>,
    options: ImageOptions,
) -> Result<ImageDataset, DataError> {
    let source = channel.source();
    let mut findings = Findings::new(&source);
    let manifest = Manifest::open(channel)?;
    let (kind, files) = match lists.is_some() || manifest.path().is_some() {
        true => (Kind::Pictures, Vec::new()),
        false => files(&source, channel.content_type, &mut findings)?,
    };
    let store = match kind {
        Kind::Tables => tables::read(&source, files, expect, options.size, &mut findings)?,
        Kind::Idx => idx::read(&source, files, expect, &mut findings)?,
        Kind::Pictures => {
            let pictures = match (manifest.path(), lists) {
                (Some(path), _) => manifests::read(&source, &manifest, &path, &mut findings)?,
                (None, Some(lists)) => lists::read(&source, &lists.source())?,
                (None, None) => pictures::of_folders(&source, files, &mut findings)?,
            };
            pictures::read(&source, pictures, expect, options.size, &mut findings)?
        }
    };
    findings.check(&source, store.classes.len() as u64, channel.allow_skipped)?;
    if store.classes.is_empty() {
        // The first reason helps more than a message that nothing is left.
        findings.check(&source, 0, false)?;
        return Err(source.malformed("holds no image"));
    }
    let Shape { height, width, .. } = store.shape;
    if options.augment.shift as usize >= height.min(width) {
        return Err(DataError::Mismatch(format!(
            "images may be shifted by {} pixels, expected less than their {height}x{width}",
            options.augment.shift
        )));
    }
    store.warn(&mut findings);
    Ok(ImageDataset::new(store, expect, options.augment, findings))
}

/// Whether a channel holds images, by the names of its files.
pub(crate) fn holds_images(channel: &Channel<'_>) -> Result<bool, DataError> {
    let source = channel.source();
    let files = match source.is_folder()? {
        true => walk(&source, &mut Findings::new(&source))?,
        false => vec![source.path.to_owned()],
    };
    let holds = |form: Kind| files.iter().any(|path| form.holds(path));
    Ok([Kind::Idx, Kind::Tables, Kind::Pictures].into_iter().any(holds))
}

/// How images are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Tables,
    Idx,
    Pictures,
}

impl Kind {
    fn of_content_type(content_type: &str) -> Result<Self, String> {
        let essence = content_type.split(';').next().unwrap_or_default().trim();
        match essence {
            "text/csv" | "application/x-parquet" | "application/jsonlines" => Ok(Self::Tables),
            "application/x-idx" => Ok(Self::Idx),
            _ if essence.starts_with("image/") => Ok(Self::Pictures),
            _ => Err(format!(
                "content type `{essence}` is not one of {}",
                IMAGE_CONTENT_TYPES.join(", ")
            )),
        }
    }

    fn holds(self, path: &Path) -> bool {
        match self {
            Self::Tables => tables::is_table(path),
            Self::Idx => idx::is_idx(path),
            Self::Pictures => pictures::is_picture(path),
        }
    }

    fn file(self) -> &'static str {
        match self {
            Self::Tables => "not a table",
            Self::Idx => "not an idx file",
            Self::Pictures => "not a picture",
        }
    }
}

/// The format of a channel and the files that have it. Other files are listed in the findings.
fn files(
    source: &Source<'_>,
    content_type: Option<&str>,
    findings: &mut Findings,
) -> Result<(Kind, Vec<PathBuf>), DataError> {
    let given = content_type.map(Kind::of_content_type).transpose();
    let given = given.map_err(|m| source.malformed(m))?;
    if !source.is_folder()? {
        let forms = [Kind::Idx, Kind::Tables, Kind::Pictures];
        let form = given.or_else(|| forms.into_iter().find(|form| form.holds(source.path)));
        return match form {
            Some(Kind::Pictures) => Err(source.malformed(
                "is one picture, expected a folder with one folder of pictures per class",
            )),
            Some(form) => Ok((form, vec![source.path.to_owned()])),
            None => Err(source.malformed(format!(
                "its name does not tell its format: set the channel's content_type to one of {}",
                IMAGE_CONTENT_TYPES.join(", ")
            ))),
        };
    }
    let files = without_copies(source, walk(source, findings)?, findings);
    let has = |kind: Kind| files.iter().any(|path| kind.holds(path));
    let form = given.unwrap_or_else(|| {
        // A table beside class folders only describes the pictures. One folder of plots beside a
        // table is not a class folder.
        if has(Kind::Idx) {
            Kind::Idx
        } else if has(Kind::Tables) && !pictures::have_classes(source.path, &files) {
            Kind::Tables
        } else {
            Kind::Pictures
        }
    });
    let is_named = has(form);
    let (files, others): (Vec<_>, Vec<_>) = files.into_iter().partition(|path| {
        // With a content type set, the parts of a table may have any names.
        form.holds(path) || (given == Some(Kind::Tables) && !is_named && !is_empty(path))
    });
    for path in others {
        findings.not_data(form.file(), source.name_of(&path));
    }
    let files = parts::choose(source, files, findings)?;
    if files.is_empty() {
        return Err(source.malformed(
            "holds no images: expected a folder of pictures per class, tables or idx files",
        ));
    }
    Ok((form, files))
}

/// Leaves out packed files whose unpacked copy is beside them.
fn without_copies(
    source: &Source<'_>,
    files: Vec<PathBuf>,
    findings: &mut Findings,
) -> Vec<PathBuf> {
    let all: HashSet<PathBuf> = files.iter().cloned().collect();
    let is_copy = |path: &PathBuf| {
        path.extension().is_some_and(|e| e == "gz" || e == "zst")
            && all.contains(&path.with_extension(""))
    };
    let (copies, files): (Vec<_>, Vec<_>) = files.into_iter().partition(is_copy);
    for path in copies {
        findings.not_data("a packed copy of another file", source.name_of(&path));
    }
    files
}

fn is_empty(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|file| file.len() == 0)
}

impl ImageDataset {
    fn new(
        store: ImageStore,
        expect: Option<&ImageGeometry>,
        augment: AugmentOptions,
        findings: Findings,
    ) -> Self {
        let ImageStore { shape, pixels, mut classes, labels, white, ground, columns } = store;
        let labels = labels.finish(&mut classes);
        let rows: Arc<[u32]> = (0..classes.len() as u32).collect();
        let geometry = expect.cloned().unwrap_or_else(|| {
            let (mean, std) = pixels.moments(&rows, shape.values());
            let maximum = white.unwrap_or_else(|| pixels.maximum());
            let maximum = if maximum > 0.0 { maximum } else { 255.0 };
            let Shape { height, width, channels } = shape;
            let corners = pixels.mean_of(shape.values(), &shape.corners()) / maximum * 255.0;
            let ground = ground.unwrap_or(corners.round() as u8);
            let columns = columns.and_then(|columns| columns.names).unwrap_or_default();
            ImageGeometry { height, width, channels, labels, mean, std, maximum, ground, columns }
        });
        let digest = digest(shape, &pixels, &classes, &geometry.labels);
        let report = findings.of_images(shape.to_string(), &classes, &geometry.labels);
        let (pixels, classes, report) = (Arc::new(pixels), classes.into(), Arc::new(report));
        Self { pixels, classes, rows, geometry, augment, digest, report }
    }

    /// Shape, labels and scale of the training images.
    pub fn geometry(&self) -> &ImageGeometry {
        &self.geometry
    }

    /// Sets `fraction` of the images aside for validation: the same share of every class, and
    /// always the same images. There is no second part if one of them would be empty. Both parts
    /// keep the digest and the geometry of the whole set. So the mean and deviation include the
    /// held-out images; use a validation channel if that matters.
    pub fn split(self, fraction: f32) -> (Self, Option<Self>) {
        // Sorted by class and then by a hash, every 1/fraction-th image is taken: systematic
        // sampling, which is stratified without rounding per class.
        let order_of = |&row: &u32| {
            let hash = blake3::derive_key("cohort image split 1", &row.to_le_bytes());
            (self.classes[row as usize], hash)
        };
        let mut order = self.rows.to_vec();
        order.sort_by_cached_key(order_of);
        let fraction = f64::from(fraction.clamp(0.0, 1.0));
        let share = |count: usize| (count as f64 * fraction).floor() as usize;
        let (mut train, mut validation) = (Vec::new(), Vec::new());
        for (at, row) in order.into_iter().enumerate() {
            let part = if share(at + 1) > share(at) { &mut validation } else { &mut train };
            part.push(row);
        }
        if train.is_empty() || validation.is_empty() {
            return (self, None);
        }
        train.sort_unstable();
        validation.sort_unstable();
        let part = |rows: Vec<u32>| Self { rows: rows.into(), ..self.clone() };
        (part(train), Some(part(validation)))
    }

    /// The stored image of a sample.
    fn row(&self, index: u64) -> Result<u32, DataError> {
        let row = usize::try_from(index).ok().and_then(|i| self.rows.get(i));
        row.copied().ok_or_else(|| {
            DataError::Mismatch(format!("sample {index} of a set of {} samples", self.rows.len()))
        })
    }
}

/// BLAKE3 over shape, labels, classes and pixels as decoded, so that compression and container do
/// not matter.
fn digest(shape: Shape, pixels: &PixelBuffer, classes: &[u32], labels: &[String]) -> String {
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
        self.rows.len() as u64
    }

    fn microbatch(
        &self,
        indices: &[u64],
        augment: Option<StepKey>,
    ) -> Result<Microbatch, DataError> {
        let geometry = &self.geometry;
        let features = geometry.features();
        let mut values = vec![0.0; indices.len() * features];
        let mut classes = Vec::with_capacity(indices.len());
        let mut scratch = Vec::new();
        for (position, (&index, image)) in
            indices.iter().zip(values.chunks_exact_mut(features)).enumerate()
        {
            let row = self.row(index)? as usize;
            self.pixels.normalised(row * features, geometry.mean, geometry.std, image);
            if let Some(key) = augment
                && !self.augment.is_none()
            {
                let shape = (geometry.channels, geometry.height, geometry.width);
                self.augment.apply(key, position as u64, shape, image, &mut scratch);
            }
            classes.push(self.classes[row] as i32);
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

    fn report(&self) -> &ChannelReport {
        &self.report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten images of class `i % 2` with pixel values that tell them apart.
    fn dataset(augment: AugmentOptions) -> ImageDataset {
        let shape = Shape::new(2, 2, 1).expect("small");
        let mut store = ImageStore::new(shape, None);
        for image in 0..10u8 {
            store.pixels.extend_bytes(&[image, 2 * image, 100, image * image]);
            store
                .classes
                .push(store.labels.number(["b", "a"][usize::from(image % 2)]).expect("ok"));
        }
        ImageDataset::new(store, None, augment, Findings::default())
    }

    fn features(batch: Microbatch) -> (Vec<f32>, Vec<i64>) {
        let classes = batch.targets.into_data().iter::<i64>().collect();
        (batch.input.features().into_data().iter::<f32>().collect(), classes)
    }

    #[test]
    fn a_microbatch_holds_the_asked_samples_normalised() {
        let set = dataset(AugmentOptions::default());
        let geometry = set.geometry().clone();
        assert_eq!(geometry.labels, ["a", "b"]);
        let batch = set.microbatch(&[3, 0, 3], None).expect("in range");
        assert_eq!((batch.samples, batch.tokens), (3, 0));
        let (values, classes) = features(batch);
        assert_eq!(classes, [0, 1, 0]);
        let scale = |v: f32| (v - geometry.mean) / geometry.std;
        let three = [3.0, 6.0, 100.0, 9.0].map(scale);
        assert_eq!([&values[..4], &values[8..]], [three, three]);
        let error = set.microbatch(&[10], None).expect_err("out of range");
        assert_eq!(error.to_string(), "sample 10 of a set of 10 samples");
    }

    #[test]
    fn augmentation_depends_on_key_and_position_only() {
        let set = dataset(AugmentOptions { shift: 1, flip: true });
        let key = StepKey { seed: 7, step: 1, microbatch: 0 };
        let indices: Vec<u64> = (0..10).collect();
        let batch = |set: &ImageDataset, key| {
            features(set.microbatch(&indices, Some(key)).expect("in range"))
        };
        assert_eq!(batch(&set, key), batch(&set.clone(), key));
        assert_ne!(batch(&set, key), batch(&set, StepKey { microbatch: 1, ..key }));
        let plain = features(set.microbatch(&indices, None).expect("in range"));
        assert_ne!(batch(&set, key), plain);
    }

    #[test]
    fn a_split_is_stratified_disjoint_and_repeatable() {
        let whole = dataset(AugmentOptions::default());
        let (train, validation) = whole.clone().split(0.4);
        let validation = validation.expect("four images");
        assert_eq!((train.len(), validation.len()), (6, 4));
        let mut rows = [&*train.rows, &*validation.rows].concat();
        rows.sort_unstable();
        assert_eq!(rows, (0..10).collect::<Vec<u32>>());
        let of_class_a = validation.rows.iter().filter(|&&r| whole.classes[r as usize] == 0);
        assert_eq!(of_class_a.count(), 2);
        assert_eq!(train.geometry(), whole.geometry());
        assert_eq!(validation.geometry(), whole.geometry());
        let again = whole.clone().split(0.4);
        assert_eq!((&again.0.rows, &again.1.expect("four").rows), (&train.rows, &validation.rows));
        assert!(whole.clone().split(0.0).1.is_none());
        assert_eq!(whole.split(1.0).0.len(), 10);
    }
}
