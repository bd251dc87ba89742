//! Combines the rows of several tables into one image dataset. The CSV, JSON Lines and Parquet
//! readers all feed their rows to this module.

pub(crate) mod columns;
pub(crate) mod json_lines;
pub(crate) mod parquet;
pub(crate) mod parquet_records;
#[cfg(test)]
pub(crate) mod parquet_writing;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::error::{ContentError, DataError};
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;
use crate::images::geometry::{ImageGeometry, ImageShape};
use crate::images::labels::excerpt;
use crate::images::pixels::PixelBuffer;
use crate::images::store::{ImageStore, check_shape};
use crate::rows::columns::{ImageColumns, canonical_label};

/// Rows parsed by one thread.
#[derive(Default)]
pub(crate) struct RowBatch {
    /// Each valid row's line or row number, and the index of its label in `labels`.
    rows: Vec<(u64, usize)>,
    labels: Vec<String>,
    /// Indices into `labels`, keyed by the label as written in the file.
    index_by_raw_label: HashMap<String, usize>,
    /// Indices into `labels`, keyed by the canonical label.
    index_by_canonical_label: HashMap<String, usize>,
    /// Pixels in file order, channels last.
    pixels: PixelBuffer,
    invalid_rows: Vec<InvalidRow>,
}

/// A row that does not hold a usable image.
struct InvalidRow {
    row_number: u64,
    label: Option<String>,
    reason: String,
}

impl RowBatch {
    /// Adds a row, recording it as invalid if `image` is an error or the label is missing.
    pub(crate) fn push(&mut self, row_number: u64, label: &str, image: Result<&[f32], String>) {
        let label_index = self.index_by_raw_label.get(label).copied().or_else(|| {
            let canonical = canonical_label(label)?.into_owned();
            let label_index =
                *self.index_by_canonical_label.entry(canonical).or_insert_with_key(|canonical| {
                    self.labels.push(canonical.clone());
                    self.labels.len() - 1
                });
            self.index_by_raw_label.insert(label.to_owned(), label_index);
            Some(label_index)
        });

        match (image, label_index) {
            (Ok(values), Some(label_index)) => {
                self.rows.push((row_number, label_index));
                self.pixels.extend(values);
            }
            (image, label_index) => self.invalid_rows.push(InvalidRow {
                row_number,
                label: label_index.map(|label_index| self.labels[label_index].clone()),
                reason: image.err().unwrap_or_else(|| "the label is missing".into()),
            }),
        }
    }

    /// Adds a row whose label cannot be read.
    pub(crate) fn push_invalid(&mut self, row_number: u64, reason: String) {
        self.invalid_rows.push(InvalidRow { row_number, label: None, reason });
    }
}

/// Accumulates the rows of all of a channel's tables.
pub(crate) struct RowCollector<'a> {
    expected_geometry: Option<&'a ImageGeometry>,
    columns: Option<ImageColumns>,
    pub(crate) store: Option<ImageStore>,
    /// The labels of invalid rows, used to detect classes that have no valid row.
    invalid_row_labels: BTreeSet<String>,
    /// The spellings of each label in the files.
    spellings: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> RowCollector<'a> {
    pub(crate) fn new(expected_geometry: Option<&'a ImageGeometry>) -> Self {
        Self {
            expected_geometry,
            columns: None,
            store: None,
            invalid_row_labels: BTreeSet::new(),
            spellings: BTreeMap::new(),
        }
    }

    /// Returns the first table's named columns for a later table without a header, if the column
    /// counts match.
    pub(crate) fn inherited_columns(&self, count: usize) -> Option<ImageColumns> {
        self.columns
            .clone()
            .filter(|first_table| first_table.names.is_some() && first_table.count == count)
    }

    /// Starts a table with `value_count` values per row, and returns its columns reordered to match
    /// the earlier data.
    pub(crate) fn start_table(
        &mut self,
        mut columns: ImageColumns,
        value_count: usize,
        declared_shape: Option<ImageShape>,
        findings: &mut ChannelFindings,
    ) -> Result<ImageColumns, ContentError> {
        let first_table_names =
            self.columns.as_ref().and_then(|first_table_names| first_table_names.names.clone());
        let training_names = self.expected_geometry.map(|geometry| geometry.columns.clone());
        let names = first_table_names.or(training_names).filter(|names| !names.is_empty());
        if let (Some(names), Some(_)) = (names, &columns.names) {
            columns = columns.reorder_to_match(&names)?;
        }

        match &self.store {
            None => {
                let shape = infer_shape(value_count, declared_shape, self.expected_geometry)?;
                let mut store = ImageStore::new(shape, self.expected_geometry);
                // Pixels stored in lists have no column of their own.
                store.columns = Some(columns.clone()).filter(|c| c.pixels.len() == value_count);
                self.store = Some(store);
                columns.notes().into_iter().for_each(|note| findings.note(note));
                self.columns = Some(columns.clone());
            }
            Some(store) => {
                let expected = store.shape.value_count();
                let shape = store.shape;
                if value_count != expected {
                    return Err(format!(
                        "{value_count} pixel values, expected {expected} ({shape})"
                    )
                    .into());
                }
                if let Some(table_shape) =
                    declared_shape.filter(|table_shape| *table_shape != shape)
                {
                    return Err(format!(
                        "images of {table_shape}, expected {shape} as in the earlier tables"
                    )
                    .into());
                }
            }
        }
        Ok(columns)
    }

    /// Appends a parsed batch. `unit` is "line" or "row", and labels the row numbers in messages.
    pub(crate) fn append(
        &mut self,
        source: &DataSource<'_>,
        unit: &str,
        batch: RowBatch,
        findings: &mut ChannelFindings,
    ) -> Result<(), DataError> {
        let store = self.store.as_mut().expect("`start_table` created it");
        let image_size = store.shape.value_count();
        let channels = store.shape.channels;
        let file_name = source.path.file_name().unwrap_or_default().to_string_lossy();

        for InvalidRow { row_number, label, reason } in batch.invalid_rows {
            findings.record_unusable_sample(&reason, format!("{file_name} {unit} {row_number}"));
            self.invalid_row_labels.extend(label);
        }
        for (raw_label, label_index) in &batch.index_by_raw_label {
            let spellings = self.spellings.entry(batch.labels[*label_index].clone()).or_default();
            spellings.insert(raw_label.trim().to_owned());
        }

        store.check_capacity(0).map_err(|m| source.malformed(m))?;
        let class_ids: Vec<Result<u32, String>> =
            batch.labels.iter().map(|label| store.labels.get_or_insert(label)).collect();
        for (index, (row_number, label)) in batch.rows.iter().enumerate() {
            match &class_ids[*label] {
                Ok(class) => {
                    store.classes.push(*class);
                    let image = batch.pixels.slice(index * image_size..(index + 1) * image_size);
                    store.pixels.append(image.into_planar(channels));
                }
                Err(reason) => findings
                    .record_unusable_sample(reason, format!("{file_name} {unit} {row_number}")),
            }
        }
        Ok(())
    }

    /// Returns the collected images. Classes without a usable row are recorded in `findings`.
    pub(crate) fn finish(self, findings: &mut ChannelFindings) -> Option<ImageStore> {
        let store = self.store?;
        for label in self.invalid_row_labels {
            if !store.labels.has_samples(&label, &store.classes) {
                findings.record_unusable_file("a class without a usable row", label);
            }
        }

        for (label, spellings) in self.spellings.iter().filter(|(_, variants)| variants.len() > 1) {
            let listed_spellings: Vec<String> =
                spellings.iter().take(4).map(|spelling| excerpt(spelling)).collect();
            let listed_spellings =
                format!("`{}` as `{}`", listed_spellings.join("` and `"), excerpt(label));
            findings.note_file("labels with the same value are one class", &listed_spellings);
        }
        Some(store)
    }
}

/// Returns the declared shape, or else the training shape, or else a greyscale square of
/// `value_count` pixels.
fn infer_shape(
    value_count: usize,
    declared_shape: Option<ImageShape>,
    expected_geometry: Option<&ImageGeometry>,
) -> Result<ImageShape, ContentError> {
    if let Some(shape) = declared_shape {
        if shape.value_count() != value_count {
            return Err(format!(
                "{value_count} pixel values, expected {} for the declared shape {shape}",
                shape.value_count()
            )
            .into());
        }
        check_shape(shape, expected_geometry)?;
        return Ok(shape);
    }

    match expected_geometry.map(ImageShape::from) {
        Some(shape) if shape.value_count() == value_count => return Ok(shape),
        Some(shape) => {
            return Err(format!(
                "{value_count} pixel values, expected {} ({shape}) as in the training channel",
                shape.value_count()
            )
            .into());
        }
        None => {}
    }

    let side = value_count.isqrt();
    if side * side != value_count {
        let message = format!(
            "{value_count} pixel values are not a square image: specify the shape in the first \
             line of a CSV file, `# 24x32x1` (height x width x channels), or write nested lists"
        );
        return Err(ContentError { message, is_non_image_table: true });
    }
    Ok(ImageShape::new(side, side, 1)?)
}
