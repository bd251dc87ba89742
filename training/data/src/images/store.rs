//! Accumulates decoded images while a dataset is read, and warns about suspicious data.

use crate::files::limits::MAX_CHANNEL_BYTES;
use crate::findings::ChannelFindings;
use crate::images::geometry::{ImageGeometry, ImageShape};
use crate::images::labels::{self, LabelTable};
use crate::images::pixels::PixelBuffer;
use crate::rows::columns::ImageColumns;

/// Limits the columns or labels listed in one warning.
const MAX_LISTED_NAMES: usize = 5;
/// In smaller datasets, one or two images per class may be intended.
const MIN_IMAGES_FOR_CLASS_WARNING: usize = 40;

/// The pixels and labels of the images read so far.
#[derive(Debug)]
pub(crate) struct ImageStore {
    pub(crate) shape: ImageShape,
    pub(crate) pixels: PixelBuffer,
    pub(crate) classes: Vec<u32>,
    pub(crate) labels: LabelTable,
    /// The value of white, if the format defines it.
    pub(crate) white_level: Option<f32>,
    /// See [`ImageGeometry::background`]. `None` if no image has transparency or padding.
    pub(crate) background: Option<u8>,
    /// The source table's columns, if it has one column per pixel.
    pub(crate) columns: Option<ImageColumns>,
    /// See [`crate::Dataset::digest_depends_on_decoders`].
    pub(crate) has_jpeg_or_webp: bool,
}

impl ImageStore {
    /// Creates an empty store.
    pub(crate) fn new(shape: ImageShape, expected_geometry: Option<&ImageGeometry>) -> Self {
        let labels = LabelTable::new(expected_geometry.map(|g| g.labels.as_slice()));
        Self {
            shape,
            pixels: PixelBuffer::default(),
            classes: Vec::new(),
            labels,
            white_level: None,
            background: None,
            columns: None,
            has_jpeg_or_webp: false,
        }
    }

    /// Warns about data that a model cannot learn from, and about likely mistakes.
    pub(crate) fn report_warnings(&self, findings: &mut ChannelFindings) {
        let class_sizes = labels::count_classes(&self.classes, self.labels.label_count());
        warn_about_labels(&self.labels, &class_sizes, findings);

        let image_count = self.classes.len();
        let value_count = self.shape.value_count();
        let constant_positions =
            if image_count > 1 { self.pixels.constant_positions(value_count) } else { vec![] };
        if constant_positions.len() == value_count {
            findings.warn("all images are identical");
        } else if let (Some(columns), false) = (&self.columns, constant_positions.is_empty()) {
            // For colour images, the stored values are not in column order, so no names are listed.
            let listed_positions = constant_positions.iter().take(if self.shape.channels == 1 {
                MAX_LISTED_NAMES
            } else {
                0
            });
            let names: Vec<String> =
                listed_positions.map(|position| columns.pixel_column_name(*position)).collect();
            let ellipsis = if constant_positions.len() > MAX_LISTED_NAMES { ", …" } else { "" };
            let constant_count = constant_positions.len();
            let names = names.join(", ");
            findings.warn(format!(
                "{constant_count} of {value_count} columns have the same value in all rows: {names}{ellipsis}"
            ));
        }
    }

    /// Derives the geometry from the stored images.
    pub(crate) fn measure_geometry(&self, labels: Vec<String>) -> ImageGeometry {
        let Self { shape, pixels, .. } = self;
        let rows = Vec::from_iter(0..self.classes.len() as u32);
        let (mean, std) = pixels.mean_and_std(&rows, shape.value_count());

        let white_level = self.white_level.unwrap_or_else(|| pixels.maximum());
        let white_level = if white_level > 0.0 { white_level } else { 255.0 };
        let corner_value = pixels.mean_at_positions(shape.value_count(), &shape.corner_indices());
        let corner_brightness = corner_value / white_level * 255.0;

        ImageGeometry {
            height: shape.height,
            width: shape.width,
            channels: shape.channels,
            labels,
            mean,
            std,
            white_level,
            background: self.background.unwrap_or(corner_brightness.round() as u8),
            columns: self.columns.as_ref().and_then(|it| it.names.clone()).unwrap_or_default(),
        }
    }

    /// Fails unless the store has room for `pending_images` plus one more image.
    pub(crate) fn check_capacity(&self, pending_images: usize) -> Result<(), String> {
        // Assume one byte per value for the pending images, and four (`f32`) for the extra image.
        let projected_bytes = self.pixels.size_bytes()
            + (pending_images as u64 + 4) * self.shape.value_count() as u64;
        if projected_bytes > MAX_CHANNEL_BYTES {
            return Err(format!(
                "the images decode to more than {MAX_CHANNEL_BYTES} bytes, the in-memory limit \
                 per rank"
            ));
        }
        Ok(())
    }
}

/// Warns about labels that look like mistakes. `class_sizes` holds each label's number of images.
pub(crate) fn warn_about_labels(
    table: &LabelTable,
    class_sizes: &[u64],
    findings: &mut ChannelFindings,
) {
    if let Some(label) = table.sole_label(class_sizes) {
        findings.warn(format!("all images are of one class, `{label}`"));
    }

    let similar_groups = table.similar_label_groups();
    for group in similar_groups.iter().take(MAX_LISTED_NAMES) {
        let names: Vec<String> =
            group.iter().take(MAX_LISTED_NAMES).map(|n| labels::excerpt(n)).collect();
        let differs_only_in_case =
            group.iter().all(|name| name.to_uppercase() == group[0].to_uppercase());
        let difference =
            if differs_only_in_case { "case" } else { "case, punctuation or whitespace" };
        findings.warn(format!(
            "the labels `{}` differ only in {difference}, but are treated as different \
                 classes: use one spelling if they mean the same",
            names.join("` and `")
        ));
    }
    if similar_groups.len() > MAX_LISTED_NAMES {
        findings.warn(format!(
            "{} more groups of labels look alike",
            similar_groups.len() - MAX_LISTED_NAMES
        ));
    }

    let singleton_labels = table.singleton_labels(class_sizes);
    if !singleton_labels.is_empty() {
        let names: Vec<String> =
            singleton_labels.iter().take(MAX_LISTED_NAMES).map(|n| labels::excerpt(n)).collect();
        let ellipsis = if singleton_labels.len() > MAX_LISTED_NAMES { ", …" } else { "" };
        let names = names.join("`, `");
        findings
            .warn(format!("only one image has the label `{names}`{ellipsis}: is it a mistake?"));
    }

    let image_count = class_sizes.iter().sum::<u64>() as usize;
    let class_count = class_sizes.iter().filter(|size| **size > 0).count();
    if image_count >= MIN_IMAGES_FOR_CLASS_WARNING && class_count * 2 > image_count {
        findings.warn(format!(
            "{class_count} classes for {image_count} images: is this column the label?"
        ));
    }
}

/// Fails if `shape` differs from the training images' shape.
pub(crate) fn check_shape(
    shape: ImageShape,
    expected_geometry: Option<&ImageGeometry>,
) -> Result<(), String> {
    match expected_geometry.map(ImageShape::from) {
        Some(expected) if expected != shape => Err(format!(
            "images of {shape} (height x width x channels), expected {expected} as in the \
             training channel"
        )),
        _ => Ok(()),
    }
}
