//! The images that a reader has collected so far, and the warnings about them.

use crate::files::limits::CHANNEL_BYTES_MAX;
use crate::findings::Findings;
use crate::images::geometry::{ImageGeometry, Shape};
use crate::images::labels::{self, LabelTable};
use crate::images::pixels::PixelBuffer;
use crate::rows::columns::Columns;

/// The images that a reader collects.
#[derive(Debug)]
pub(crate) struct ImageStore {
    pub(crate) shape: Shape,
    pub(crate) pixels: PixelBuffer,
    pub(crate) classes: Vec<u32>,
    pub(crate) labels: LabelTable,
    /// The value of white, if the format defines it.
    pub(crate) white: Option<f32>,
    /// See [`ImageGeometry::ground`]; absent if no image of the set has such areas.
    pub(crate) ground: Option<u8>,
    /// A table's columns, if each pixel has one.
    pub(crate) columns: Option<Columns>,
}

impl ImageStore {
    /// A store without images.
    pub(crate) fn new(shape: Shape, expect: Option<&ImageGeometry>) -> Self {
        let labels = LabelTable::new(expect.map(|g| g.labels.as_slice()));
        Self {
            shape,
            pixels: PixelBuffer::default(),
            classes: Vec::new(),
            labels,
            white: None,
            ground: None,
            columns: None,
        }
    }

    /// Warns about data that teach nothing, and about likely mistakes.
    pub(crate) fn warn(&self, findings: &mut Findings) {
        /// Most columns or labels that a warning names.
        const SHOWN: usize = 5;
        /// With fewer images, one or two per class may be right.
        const MANY: usize = 40;
        if let Some(label) = self.labels.only_one(&self.classes) {
            findings.warn(format!("all images are of one class, `{label}`"));
        }
        let similar = self.labels.similar();
        for group in similar.iter().take(SHOWN) {
            let names: Vec<String> = group.iter().take(SHOWN).map(|n| labels::excerpt(n)).collect();
            let is_case = group.iter().all(|name| name.to_uppercase() == group[0].to_uppercase());
            let what = if is_case { "case" } else { "case, punctuation or blanks" };
            findings.warn(format!(
                "the labels `{}` differ only in {what}, and are different classes: use one \
                 spelling if they mean the same",
                names.join("` and `")
            ));
        }
        if similar.len() > SHOWN {
            findings.warn(format!("{} more groups of labels look alike", similar.len() - SHOWN));
        }
        let lonely = self.labels.lonely(&self.classes);
        if !lonely.is_empty() {
            let names: Vec<String> =
                lonely.iter().take(SHOWN).map(|n| labels::excerpt(n)).collect();
            let more = if lonely.len() > SHOWN { ", …" } else { "" };
            let names = names.join("`, `");
            findings
                .warn(format!("only one image has the label `{names}`{more}: is it a mistake?"));
        }
        let (count, classes) = (self.classes.len(), self.labels.count(&self.classes));
        if count >= MANY && classes * 2 > count {
            findings
                .warn(format!("{classes} classes for {count} images: is this column the label?"));
        }
        let values = self.shape.values();
        let constant = if count > 1 { self.pixels.constant(values) } else { vec![] };
        if constant.len() == values {
            findings.warn("all images are equal");
        } else if let (Some(columns), false) = (&self.columns, constant.is_empty()) {
            // In colour images the values have another order than the columns.
            let shown = constant.iter().take(if self.shape.channels == 1 { SHOWN } else { 0 });
            let names: Vec<String> = shown.map(|at| columns.name(*at)).collect();
            let more = if constant.len() > SHOWN { ", …" } else { "" };
            let (constant, names) = (constant.len(), names.join(", "));
            findings.warn(format!(
                "{constant} of {values} columns hold one value in all rows: {names}{more}"
            ));
        }
    }

    /// An error if there would be no room for an image after `ahead` more, which take at least a byte per value.
    pub(crate) fn check_room(&self, ahead: usize) -> Result<(), String> {
        let next = self.pixels.bytes() + (ahead as u64 + 4) * self.shape.values() as u64;
        if next > CHANNEL_BYTES_MAX {
            return Err(format!(
                "the images decode to more than {CHANNEL_BYTES_MAX} bytes, the most that a rank \
                 holds in memory"
            ));
        }
        Ok(())
    }
}

/// An error if the shape is not that of the training images.
pub(crate) fn check_shape(shape: Shape, expect: Option<&ImageGeometry>) -> Result<(), String> {
    match expect.map(Shape::from) {
        Some(expected) if expected != shape => Err(format!(
            "images of {shape} (height x width x channels), expected {expected} as in the \
             training channel"
        )),
        _ => Ok(()),
    }
}
