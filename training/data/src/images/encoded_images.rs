//! Builds a dataset from encoded images (PNG, JPEG and so on), stored in one folder per class or in
//! table cells.
//!
//! Size, colour and background are chosen once from the properties of all images, so nothing
//! depends on image order. The choices are reported to the user.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::Read;
use std::path::{Component, Path, PathBuf};

use rayon::prelude::*;

use crate::error::DataError;
use crate::files::limits::{MAX_AUTO_RESIZE_SIDE, MAX_CHANNEL_BYTES, MAX_IMAGE_FILE_BYTES};
use crate::files::source::{DataSource, has_extension, message_without_path};
use crate::files::walk::is_hidden;
use crate::findings::ChannelFindings;
use crate::images::decoding::{
    ImageProperties, OpacityStats, TargetFormat, convert_to_pixels, decode,
};
use crate::images::geometry::{ImageGeometry, ImageShape};
use crate::images::pixels::PixelBuffer;
use crate::images::store::ImageStore;

/// Number of images decoded in parallel and then appended in order. This limits the temporary
/// memory for images that are decoded but not yet appended.
const DECODE_BATCH_SIZE: usize = 256;
pub(crate) const SIGNATURE_BYTES: u64 = 64;
pub(crate) const NO_CLASS_FOLDERS: &str =
    "contains images but no class folders: expected one folder of images per class";
const RESIZE_HINT: &str = "set hyperparameters.image_size to resize them";
const SUPPORTED_EXTENSIONS: [&str; 11] =
    ["png", "jpg", "jpeg", "jpe", "jfif", "webp", "gif", "bmp", "dib", "tif", "tiff"];
/// Files with these extensions are recognized as images but cannot be decoded.
const UNSUPPORTED_EXTENSIONS: [&str; 15] = [
    "heic", "heif", "avif", "jxl", "jp2", "svg", "ico", "tga", "psd", "dcm", "cr2", "nef", "arw",
    "dng", "exr",
];
/// Content above this brightness is hard to see on white.
const BRIGHT_THRESHOLD: f64 = 192.0;
/// Content below this brightness is hard to see on black.
const DARK_THRESHOLD: f64 = 64.0;

/// A labelled image that has not been decoded yet.
pub(crate) struct EncodedImage {
    pub(crate) label: String,
    /// Identifies the image in messages: a path relative to the channel, or a table row.
    pub(crate) name: String,
    pub(crate) content: ImageContent,
}

/// The location of an image's encoded bytes.
pub(crate) enum ImageContent {
    File(PathBuf),
    Bytes(Vec<u8>),
}

impl EncodedImage {
    /// Records the image as unusable.
    fn report_unusable(&self, reason: &str, findings: &mut ChannelFindings) {
        match self.content {
            ImageContent::File(_) => findings.record_unusable_file(reason, self.name.as_str()),
            ImageContent::Bytes(_) => findings.record_unusable_sample(reason, self.name.as_str()),
        }
    }

    /// Calls `read` with the encoded bytes.
    fn with_bytes<T>(
        &self,
        source: &DataSource<'_>,
        read: impl FnOnce(&[u8]) -> Result<T, String>,
    ) -> Result<T, String> {
        match &self.content {
            ImageContent::Bytes(bytes) => read(bytes),
            ImageContent::File(path) => {
                let bytes = source
                    .with_path(path)
                    .read(MAX_IMAGE_FILE_BYTES)
                    .map_err(message_without_path)?;
                read(&bytes)
            }
        }
    }
}

/// Detects an image by extension, or else by content, because web scrapers write names such as
/// `1.jpg?w=300`.
pub(crate) fn is_image_file(path: &Path) -> bool {
    if has_image_extension(path) {
        return true;
    }

    let mut leading_bytes = Vec::new();
    let read = |file| Read::read_to_end(&mut Read::take(file, SIGNATURE_BYTES), &mut leading_bytes);
    std::fs::File::open(path).and_then(read).is_ok() && has_image_signature(&leading_bytes)
}

pub(crate) fn has_image_extension(path: &Path) -> bool {
    has_extension(path, &SUPPORTED_EXTENSIONS) || has_extension(path, &UNSUPPORTED_EXTENSIONS)
}

/// Checks the first [`SIGNATURE_BYTES`] of a file.
pub(crate) fn has_image_signature(leading_bytes: &[u8]) -> bool {
    // A text file may start with an image's magic bytes (`BM`), but contains no zero byte.
    image::guess_format(leading_bytes).is_ok() && leading_bytes.contains(&0)
}

/// Returns whether the images among `files` are spread over several class folders.
pub(crate) fn has_multiple_class_folders(channel_root: &Path, files: &[PathBuf]) -> bool {
    let images: Vec<PathBuf> = files.iter().filter(|path| is_image_file(path)).cloned().collect();
    let root = find_class_root(channel_root, images.iter());
    let classes: BTreeSet<_> =
        images.iter().filter_map(|path| class_folder_name(&root, path)).collect();
    classes.len() > 1
}

/// Returns the name of the direct subfolder of `root` that contains `path`.
fn class_folder_name<'a>(root: &Path, path: &'a Path) -> Option<&'a OsStr> {
    let mut components = path.strip_prefix(root).ok()?.components();
    components.next().filter(|_| components.next().is_some()).map(Component::as_os_str)
}

/// Returns the label of an image below `root`, or why the image cannot be used.
pub(crate) fn class_label<'a>(root: &Path, path: &'a Path) -> Result<&'a str, &'static str> {
    // Reject by extension, because decoding a camera's raw file could yield just its thumbnail.
    if has_extension(path, &UNSUPPORTED_EXTENSIONS) {
        return Err("this image format is not supported: save it as PNG or JPEG");
    }

    let folder = class_folder_name(root, path).ok_or("is not in a class folder")?;
    folder.to_str().ok_or("the name of its class folder is not UTF-8")
}

/// Labels each image in `files` by the first folder level at which the paths differ.
pub(crate) fn from_class_folders(
    source: &DataSource<'_>,
    files: Vec<PathBuf>,
    findings: &mut ChannelFindings,
) -> Result<Vec<EncodedImage>, DataError> {
    if files.iter().all(|path| path.parent() == Some(source.path)) {
        return Err(source.malformed(NO_CLASS_FOLDERS));
    }

    let root = find_class_root(source.path, files.iter());
    if root != source.path {
        findings.note(format!("the classes are the folders in `{}`", source.relative_name(&root)));
    }

    let mut images = Vec::with_capacity(files.len());
    let mut labels = BTreeSet::new();
    for path in files {
        let name = source.relative_name(&path);
        match class_label(&root, &path) {
            Ok(label) => {
                let label = label.to_owned();
                labels.insert(label.clone());
                images.push(EncodedImage { label, name, content: ImageContent::File(path) });
            }
            Err(problem) => findings.record_unusable_file(problem, name),
        }
    }

    for folder in source.with_path(&root).entries()? {
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        let is_known = labels.is_empty() || labels.contains(&*name);
        if !is_known && folder.is_dir() && !is_hidden(&folder) {
            findings.record_unusable_file("a class without images", source.relative_name(&folder));
        }
    }
    Ok(images)
}

/// Finds the parent of the class folders, descending through folders that only contain one
/// subfolder.
pub(crate) fn find_class_root(
    channel_root: &Path,
    files: impl Iterator<Item = impl AsRef<Path>> + Clone,
) -> PathBuf {
    let mut root = channel_root.to_owned();
    loop {
        let mut folders = files.clone().map(|path| {
            let mut components = path.as_ref().strip_prefix(&root).ok()?.components();
            let first = components.next()?;
            // Only descend if the file is at least two folders deep.
            components.next().and(components.next()).map(|_| first.as_os_str().to_owned())
        });
        let Some(Some(first)) = folders.next() else { return root };
        if !folders.all(|folder| folder.as_ref() == Some(&first)) {
            return root;
        }

        let next = root.join(first);
        drop(folders);
        root = next;
    }
}

/// Fails if the encoded images in memory exceed the channel size limit.
pub(crate) fn check_encoded_size(images: &[EncodedImage]) -> Result<(), String> {
    let encoded_size = |image: &EncodedImage| match &image.content {
        ImageContent::Bytes(bytes) => bytes.len() as u64,
        ImageContent::File(_) => 0,
    };
    match images.iter().map(encoded_size).sum::<u64>() > MAX_CHANNEL_BYTES {
        true => Err(format!("its images total more than {MAX_CHANNEL_BYTES} bytes")),
        false => Ok(()),
    }
}

/// Decodes all images, scaled to `longest_side`. A value of 0 derives the size from the images.
pub(crate) fn read(
    source: &DataSource<'_>,
    mut images: Vec<EncodedImage>,
    expected_geometry: Option<&ImageGeometry>,
    longest_side: usize,
    findings: &mut ChannelFindings,
) -> Result<ImageStore, DataError> {
    let properties: Vec<Result<ImageProperties, String>> = images
        .par_iter()
        .map(|image| image.with_bytes(source, ImageProperties::from_bytes))
        .collect();
    let mut stats = ImageSetStats::default();
    let mut properties = properties.into_iter();
    images.retain(|image| match properties.next() {
        Some(Ok(properties)) => {
            stats.add(&properties);
            true
        }
        Some(Err(reason)) => {
            image.report_unusable(&reason, findings);
            false
        }
        None => false,
    });

    if images.is_empty() {
        // Check with skipping disallowed, to fail with the reason for the first skipped image. That
        // is more useful than a generic error.
        findings.check_skipped(source, 0, false)?;
        return Err(source.malformed("contains no images: expected one folder of images per class"));
    }

    let target = match expected_geometry {
        Some(geometry) => TargetFormat { shape: geometry.into(), background: geometry.background },
        None => stats.choose_target_format(longest_side).map_err(|m| source.malformed(m))?,
    };
    stats.report_conversions(target, findings);

    let mut store = ImageStore::new(target.shape, expected_geometry);
    store.white_level = Some(255.0);
    store.has_jpeg_or_webp = stats.has_jpeg_or_webp;
    store.background = stats.is_background_visible().then_some(target.background);

    let too_large = |m: String| source.too_large(format!("{m}: {RESIZE_HINT}"));
    // The loop below checks the capacity before each batch. Predict its last check now, so that an
    // oversized dataset fails before gigabytes are decoded. Images with unknown labels will be
    // skipped, so they are not counted.
    let before_last_batch =
        images.iter().take((images.len() - 1) / DECODE_BATCH_SIZE * DECODE_BATCH_SIZE);
    let usable_images = before_last_batch
        .filter(|it| expected_geometry.is_none() || store.labels.get_or_insert(&it.label).is_ok());
    let usable_count = usable_images.count();
    store.check_capacity(usable_count).map_err(too_large)?;

    for chunk in images.chunks(DECODE_BATCH_SIZE) {
        store.check_capacity(0).map_err(too_large)?;
        let decoded: Vec<Result<PixelBuffer, String>> = chunk
            .par_iter()
            .map(|image| {
                image
                    .with_bytes(source, |bytes| {
                        decode(bytes).and_then(|it| convert_to_pixels(it, target))
                    })
                    .map(|pixels| pixels.into_planar(target.shape.channels))
            })
            .collect();

        for (pixels, image) in decoded.into_iter().zip(chunk) {
            let labelled_pixels =
                pixels.and_then(|pixels| Ok((store.labels.get_or_insert(&image.label)?, pixels)));
            match labelled_pixels {
                Ok((class, pixels)) => {
                    store.classes.push(class);
                    store.pixels.append(pixels);
                    if matches!(image.content, ImageContent::File(_)) {
                        findings.count_used_file();
                    }
                }
                Err(reason) => image.report_unusable(&reason, findings),
            }
        }
    }
    Ok(store)
}

/// The aggregated properties of all images.
#[derive(Clone, Debug, Default)]
struct ImageSetStats {
    count: u64,
    colour_count: u64,
    has_jpeg_or_webp: bool,
    sizes: BTreeSet<(u32, u32)>,
    /// The largest width and the largest height.
    max_size: (u32, u32),
    transparent_count: u64,
    /// Number of transparent images whose visible content is nearly white.
    bright_count: u64,
    /// Number of transparent images whose visible content is nearly black.
    dark_count: u64,
}

impl ImageSetStats {
    fn add(&mut self, properties: &ImageProperties) {
        self.count += 1;
        self.colour_count += u64::from(properties.has_colour);
        self.has_jpeg_or_webp |= properties.is_jpeg_or_webp;
        self.sizes.insert((properties.width, properties.height));
        self.max_size.0 = self.max_size.0.max(properties.width);
        self.max_size.1 = self.max_size.1.max(properties.height);

        if let Some(OpacityStats { total_opacity, weighted_brightness }) = properties.transparency {
            self.transparent_count += 1;
            self.bright_count += u64::from(weighted_brightness > BRIGHT_THRESHOLD * total_opacity);
            self.dark_count += u64::from(weighted_brightness < DARK_THRESHOLD * total_opacity);
        }
    }

    /// Returns whether any image needs a background, for transparency or padding.
    fn is_background_visible(&self) -> bool {
        self.transparent_count > 0 || self.sizes.len() > 1
    }

    /// Chooses the format that all images are converted to.
    ///
    /// Uses colour if any image has it. If all images have the same size, uses that size. Otherwise
    /// uses the largest height and width, scaled down to [`MAX_AUTO_RESIZE_SIDE`]. A nonzero
    /// `longest_side` sets the longer side explicitly. The background is chosen to contrast with
    /// all transparent images.
    fn choose_target_format(&self, longest_side: usize) -> Result<TargetFormat, String> {
        let width = self.max_size.0 as usize;
        let height = self.max_size.1 as usize;
        let source_side = width.max(height).max(1);
        let target_side = match longest_side {
            0 if self.sizes.len() == 1 => source_side,
            0 => source_side.min(MAX_AUTO_RESIZE_SIDE),
            longest_side => longest_side,
        };

        let scale = |length: usize| (length * target_side + source_side / 2) / source_side;
        let channels = if self.colour_count > 0 { 3 } else { 1 };
        let shape = ImageShape::new(scale(height).max(1), scale(width).max(1), channels)
            .map_err(|m| format!("{m}: {RESIZE_HINT}"))?;

        let background = match (self.bright_count, self.dark_count) {
            (0, _) => 255,
            (_, 0) => 0,
            _ => 128,
        };
        Ok(TargetFormat { shape, background })
    }

    /// Reports how the target format changes the images.
    fn report_conversions(
        &self,
        TargetFormat { shape, background }: TargetFormat,
        findings: &mut ChannelFindings,
    ) {
        let background = match background {
            0 => "black",
            255 => "white",
            _ => "grey",
        };

        let ImageShape { height, width, channels } = shape;
        let target_size = (width as u32, height as u32);
        if let (Some(first), Some(last)) = (self.sizes.first(), self.sizes.last())
            && (self.sizes.len() > 1 || *first != target_size)
        {
            let sizes = match self.sizes.len() {
                1 => format!("{}x{}", first.0, first.1),
                count => {
                    format!("{count} sizes from {}x{} to {}x{}", first.0, first.1, last.0, last.1)
                }
            };
            findings.note(format!(
                "images of {sizes} pixels (width x height) are scaled to fit {width}x{height} and \
                 padded with {background}"
            ));
        }

        let total = self.count;
        let colour_count = self.colour_count;
        match channels {
            3 if (1..total).contains(&colour_count) => {
                findings.note(format!(
                    "{colour_count} of {total} images are in colour: all are read in colour"
                ));
            }
            1 if colour_count > 0 => {
                findings.note(format!("{colour_count} colour images are read as greyscale"));
            }
            _ => {}
        }

        if self.transparent_count > 0 {
            let count = self.transparent_count;
            findings
                .note(format!("transparent parts of {count} images are rendered on {background}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use image::{DynamicImage, GrayAlphaImage, GrayImage, ImageFormat, RgbImage};

    use super::*;
    use crate::dataset::Dataset;
    use crate::testing::TestFolder;
    use crate::{Channel, ImageDataset, ImageOptions, open_images};

    fn encode_png(image: impl Into<DynamicImage>) -> Vec<u8> {
        let mut bytes = std::io::Cursor::new(Vec::new());
        image.into().write_to(&mut bytes, ImageFormat::Png).expect("encodes");
        bytes.into_inner()
    }

    /// Encodes a 2x2 image of one grey level.
    fn grey_png(value: u8) -> Vec<u8> {
        encode_png(GrayImage::from_pixel(2, 2, image::Luma([value])))
    }

    fn skipped_names(dataset: &ImageDataset) -> Vec<&str> {
        dataset.report().left_out.iter().flat_map(|l| &l.names).map(String::as_str).collect()
    }

    #[test]
    fn class_folders_are_found_at_any_depth_and_other_files_are_reported() {
        let folder = TestFolder::with_files(&[
            ("images/cat/2023/a.png", &grey_png(1)),
            ("images/cat/b.png", &grey_png(2)),
            ("images/dog/c.JPG", &grey_png(3)),
            ("images/metadata.csv", b"file_name,label\n"),
            ("images/cat/.DS_Store", b"x"),
            ("__MACOSX/._a.png", b"x"),
            ("images/.ipynb_checkpoints/a.png", b"x"),
        ]);

        let dataset = folder.open_image_dataset("", "train", None).expect("reads");
        assert_eq!((dataset.len(), dataset.geometry().labels.join(" ")), (3, "cat dog".into()));
        let hidden_paths = ["__MACOSX", "images/.ipynb_checkpoints", "images/cat/.DS_Store"];
        assert_eq!(skipped_names(&dataset), [&hidden_paths[..], &["images/metadata.csv"]].concat());
        assert_eq!(dataset.report().notes, ["the classes are the folders in `images`"]);

        // The folder holds two splits.
        let cat = grey_png(1);
        let dog = grey_png(9);
        let files = ["train/cat/1.png", "val/cat/1.png"].map(|name| (name, cat.as_slice()));
        let folder = TestFolder::with_files(&[files[0], ("train/dog/1.png", &dog), files[1]]);
        let dataset = folder.open_image_dataset("", "train", None).expect("reads");
        assert_eq!((dataset.len(), skipped_names(&dataset)), (2, vec!["val/cat/1.png"]));
    }

    #[test]
    fn only_jpeg_and_webp_make_the_digest_depend_on_decoders() {
        for (format, expected) in
            [(ImageFormat::Png, false), (ImageFormat::Jpeg, true), (ImageFormat::WebP, true)]
        {
            let mut bytes = std::io::Cursor::new(Vec::new());
            RgbImage::new(2, 2).write_to(&mut bytes, format).expect("encodes");
            let image = bytes.into_inner();
            let folder =
                TestFolder::with_files(&[("cat/1.png", &grey_png(1)), ("dog/1.png", &image)]);

            let dataset = folder.open_image_dataset("", "train", None).expect("reads");
            assert_eq!(dataset.digest_depends_on_decoders(), expected, "{format:?}");
        }
    }

    #[test]
    fn size_and_colour_do_not_depend_on_image_order() {
        let red = RgbImage::from_pixel(4, 2, image::Rgb([200, 0, 0]));
        let folder = TestFolder::with_files(&[
            ("cat/1.png", &grey_png(10)),
            ("dog/1.png", &encode_png(red)),
        ]);
        let dataset = folder.open_image_dataset("", "train", None).expect("reads");
        assert_eq!(dataset.geometry().to_string(), "2x4x3");
        let notes = dataset.report().notes.join("; ");
        assert!(
            notes.contains("2 sizes from 2x2 to 4x2") && notes.contains("1 of 2 images"),
            "{notes}"
        );

        // The target is twice as wide as the image, which is padded with white instead of
        // stretched.
        let geometry =
            ImageGeometry { mean: 0.0, std: 1.0, channels: 1, ..dataset.geometry().clone() };
        let row = [255.0, 10.0, 10.0, 255.0];
        assert_eq!(
            geometry.preprocess_encoded_image(&grey_png(10)).expect("fits"),
            [row, row].concat()
        );

        let path = folder.path("");
        let options = ImageOptions { size: 2, ..Default::default() };
        let dataset = open_images(&Channel::new("train", &path), None, options).expect("reads");
        assert_eq!(dataset.geometry().to_string(), "1x2x3");

        let cat_only_geometry =
            ImageGeometry { labels: vec!["cat".into()], ..dataset.geometry().clone() };
        let error = folder
            .open_image_dataset("", "train", Some(&cat_only_geometry))
            .expect_err("unknown label");
        assert!(error.contains("dog/1.png") && error.contains("label `dog`"), "{error}");
    }

    #[test]
    fn oversized_dataset_is_rejected_with_a_resize_hint() {
        let names = Vec::from_iter((0..1025).map(|it| format!("a/{it}.png")));
        let image = grey_png(1);
        let folder =
            TestFolder::with_files(&Vec::from_iter(names.iter().map(|it| (&it[..], &image[..]))));
        let path = folder.path("");
        let options = ImageOptions { size: 2048, ..Default::default() };

        let error = open_images(&Channel::new("train", &path), None, options).expect_err("4 GiB");
        let error = error.to_string();
        assert!(error.contains("4294967296 bytes") && error.contains(RESIZE_HINT), "{error}");
    }

    #[test]
    fn transparent_images_get_a_contrasting_background() {
        for (foreground, background, expected_note) in
            [(0, 255.0, "on white"), (250, 0.0, "on black")]
        {
            let half_transparent =
                GrayAlphaImage::from_fn(2, 1, |x, _| image::LumaA([foreground, 255 * x as u8]));
            let opaque_image = GrayAlphaImage::from_pixel(2, 1, image::LumaA([foreground, 255]));
            let folder = TestFolder::with_files(&[
                ("a/1.png", &encode_png(half_transparent)),
                ("b/1.png", &encode_png(opaque_image)),
            ]);
            let dataset = folder.open_image_dataset("", "train", None).expect("reads");
            assert_eq!(dataset.geometry().mean, (background + 3.0 * f32::from(foreground)) / 4.0);
            assert!(
                dataset.report().notes.concat().contains(expected_note),
                "{:?}",
                dataset.report()
            );
        }
    }

    #[test]
    fn unusable_files_are_rejected_by_name_unless_skipping_is_allowed() {
        let lfs = b"version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 1\n";
        for (name, content, message) in [
            ("cat/bad.png", &b""[..], "`cat/bad.png`: is empty"),
            ("cat/bad.jpg", b"<html>404", "is not an image that can be read"),
            ("cat/bad.jpg", lfs, "is a Git LFS pointer"),
            ("cat/bad.heic", b"ftypheic", "this image format is not supported: save it as PNG"),
            ("bad.png", b"x", "is not in a class folder"),
            ("cat/raw.nef", b"II*\0", "this image format is not supported"),
            ("bird/notes.txt", b"x", "`bird`: a class without images"),
        ] {
            let folder =
                TestFolder::with_files(&[("cat/1.png", &grey_png(1)), ("dog/1.png", &grey_png(2))]);
            folder.write(name, content);
            let error = folder.open_image_dataset("", "train", None).expect_err(message);
            assert!(error.contains(message), "found `{error}`, expected `{message}`");

            let path = folder.path("");
            let channel = Channel { allow_skipped: true, ..Channel::new("train", &path) };
            let dataset = open_images(&channel, None, ImageOptions::default()).expect("allowed");
            assert_eq!((dataset.len(), dataset.report().left_out.is_empty()), (2, false));
        }

        let error =
            TestFolder::with_files(&[]).open_image_dataset("", "train", None).expect_err("empty");
        assert!(
            error.contains("holds no images: expected a folder of images per class"),
            "{error}"
        );
    }

    #[test]
    fn single_class_and_identical_images_produce_warnings() {
        let folder =
            TestFolder::with_files(&[("cat/1.png", &grey_png(7)), ("cat/2.png", &grey_png(7))]);
        let dataset = folder.open_image_dataset("", "train", None).expect("reads");
        let warnings = ["all images are of one class, `cat`", "all images are identical"];
        assert_eq!(dataset.report().warnings, warnings);
    }
}
