//! Reads images from Parquet files. Supports one column per pixel, a column of (nested) lists, and
//! a column of encoded images as in Hugging Face datasets.
//!
//! Parquet stores nested lists flat. Each value has a *repetition level*: 0 starts a new row, and n
//! starts a new element of the list at depth n. A row's levels therefore encode its shape.

use std::fs::File;
use std::ops::Range;

use parquet::basic::{ConvertedType, Type};
use parquet::errors::ParquetError;
use parquet::record::Field;
use parquet::schema::types::SchemaDescriptor;
use rayon::prelude::*;
use table_reader::parquet::{corruption_message, field_to_string};
use table_reader::{ParquetCells, ParquetColumn as ColumnCursor, ParquetFile};

use crate::error::DataError;
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;
use crate::images::encoded_images::{EncodedImage, ImageContent};
use crate::images::geometry::ImageShape;
use crate::images::labels::excerpt;
use crate::rows::columns::{ImageColumns, canonical_label};
use crate::rows::{RowBatch, RowCollector};

/// Rows decoded at once. Each may hold a large image.
const BATCH_ROWS: usize = 256;
/// A batch of small images has more rows, up to about this many pixel values.
const BATCH_VALUES: usize = 1 << 20;
/// Rows that are assembled from the columns at once. Their images fit into the CPU's cache.
const TILE_ROWS: usize = 32;

/// Receives a row's number, its label and its encoded image.
pub(crate) type ImageRowSink<'a> =
    &'a mut dyn FnMut(u64, String, Option<Vec<u8>>) -> Result<(), DataError>;

/// A Parquet file whose label column has been found.
struct LabelledTable<'a> {
    source: &'a DataSource<'a>,
    file: &'a ParquetFile,
    names: Vec<&'a str>,
    columns: ImageColumns,
    /// A struct is stored as one leaf column per member.
    leaves_by_field: Vec<Vec<usize>>,
}

impl<'a> LabelledTable<'a> {
    fn new(source: &'a DataSource<'a>, file: &'a ParquetFile) -> Result<Self, DataError> {
        let names = file.column_names();
        let columns = ImageColumns::from_header(&names).map_err(|m| source.malformed(m))?;
        Ok(Self { source, file, names, columns, leaves_by_field: file.leaves_by_column() })
    }

    fn open_column(&self, index: usize) -> Result<ColumnCursor<'a>, DataError> {
        let [leaf] = self.leaves_by_field[index][..] else {
            let name = excerpt(self.names[index]);
            return Err(self.source.malformed(format!("column `{name}` is a struct")));
        };
        Ok(self.file.column(leaf))
    }

    fn open_labels(&self) -> Result<LabelColumn<'a>, DataError> {
        let name = self.names[self.columns.label];
        let column = self.open_column(self.columns.label)?;
        if column.list_depth() > 0 {
            let problem = format!("column `{}` contains lists, expected one label", excerpt(name));
            return Err(self.source.malformed(problem));
        }

        Ok(LabelColumn { column, classes: class_names(self.file, name) })
    }

    fn open_encoded_images(&self) -> Result<Option<ColumnCursor<'a>>, DataError> {
        let schema = self.file.metadata.file_metadata().schema_descr();
        let leaf =
            find_encoded_image_column(schema, &self.names, &self.leaves_by_field, &self.columns);
        Ok(leaf.map_err(|m| self.source.malformed(m))?.map(|leaf| self.file.column(leaf)))
    }
}

/// Passes each row of a file of encoded images to `sink`.
pub(crate) fn for_each_encoded_image(
    source: &DataSource<'_>,
    file: &ParquetFile,
    sink: ImageRowSink<'_>,
) -> Result<(), DataError> {
    let table = LabelledTable::new(source, file)?;
    let images = table.open_encoded_images()?.ok_or_else(|| {
        source.malformed(
            "has no column of encoded images, such as PNG or JPEG: tables of pixels cannot be \
             streamed, and are read into memory, up to 4 GiB",
        )
    })?;
    read_encoded_images(source, table.open_labels()?, images, sink)
}

/// Reads one file, appending raw pixels to `rows` and encoded images to `encoded_images`.
pub(crate) fn read(
    source: &DataSource<'_>,
    rows: &mut RowCollector<'_>,
    encoded_images: &mut Vec<EncodedImage>,
    findings: &mut ChannelFindings,
) -> Result<(), DataError> {
    let file = open_parquet(source)?;
    let table = LabelledTable::new(source, &file)?;
    if file.metadata.file_metadata().num_rows() == 0 {
        findings.record_skipped_file("holds no rows", source.path.display().to_string());
        return Ok(());
    }

    let labels = table.open_labels()?;
    if let Some(images) = table.open_encoded_images()? {
        let file_name = source.path.file_name().unwrap_or_default().to_string_lossy();
        read_encoded_images(source, labels, images, &mut |row, label, content| {
            let name = format!("{file_name} row {row}");
            match (canonical_label(&label), content) {
                (None, _) => findings.record_unusable_sample("the label is missing", name),
                (_, None) => findings.record_unusable_sample("has no image", name),
                (Some(label), Some(content)) => {
                    let label = label.into_owned();
                    let content = ImageContent::Bytes(content);
                    encoded_images.push(EncodedImage { label, name, content });
                }
            }
            Ok(())
        })?;
    } else {
        let columns = table.columns.clone();
        let first_column = table.open_column(columns.pixels[0])?;
        let depth = first_column.list_depth();
        let expected_levels = first_image_levels(source, first_column)?;
        let image_size = columns.pixels.len() * expected_levels.len();
        let columns = list_lengths(&expected_levels, depth)
            .and_then(|lengths| ImageShape::from_nested_lengths(&lengths))
            .map_err(Into::into)
            .and_then(|shape| rows.start_table(columns, image_size, shape, findings))
            .map_err(|m| source.malformed(m))?;

        let pixels = columns
            .pixels
            .iter()
            .map(|index| Ok((table.names[*index], table.open_column(*index)?)));
        let pixels = pixels.collect::<Result<_, DataError>>()?;
        read_pixel_rows(source, labels, pixels, &expected_levels, rows, findings)?;
    }
    findings.count_used_file();
    Ok(())
}

pub(super) fn open_parquet(source: &DataSource<'_>) -> Result<ParquetFile, DataError> {
    let file = File::open(source.path).map_err(|e| source.unreadable(e))?;
    ParquetFile::from_file(file).map_err(|e| parquet_error(source, &e))
}

pub(crate) fn parquet_error(source: &DataSource<'_>, error: &ParquetError) -> DataError {
    source.malformed(corruption_message(error))
}

/// Reads the class names that Hugging Face's `datasets` stores in the file's metadata.
fn class_names(file: &ParquetFile, label: &str) -> Vec<String> {
    let document = file.metadata_value("huggingface").unwrap_or("null");
    let document: serde_json::Value = serde_json::from_str(document).unwrap_or_default();
    let names = &document["info"]["features"][label]["names"];
    serde_json::from_value(names.clone()).unwrap_or_default()
}

/// A reader for the label column.
struct LabelColumn<'a> {
    column: ColumnCursor<'a>,
    /// The class names, if the column holds class IDs.
    classes: Vec<String>,
}

impl LabelColumn<'_> {
    /// Reads up to `rows` labels, with empty strings for missing ones. The batch is empty
    /// after the last row.
    fn read(&mut self, rows: usize) -> Result<Vec<String>, ParquetError> {
        let classes = &self.classes;
        let cells = self.column.read(rows, |field| {
            let label = field_to_string(field);
            if classes.is_empty() {
                return label;
            }
            // Hugging Face writes -1 for a missing label.
            let class_id = label.parse::<usize>().ok();
            class_id.and_then(|class_id| classes.get(class_id)).cloned().unwrap_or_default()
        })?;
        Ok(cells.values)
    }
}

/// Returns the leaf column that holds encoded images, if any. Within a struct, the `bytes` field is
/// preferred.
fn find_encoded_image_column(
    schema: &SchemaDescriptor,
    names: &[&str],
    leaves_by_field: &[Vec<usize>],
    columns: &ImageColumns,
) -> Result<Option<usize>, String> {
    let is_binary = |leaf: &usize| {
        let descriptor = &schema.columns()[*leaf];
        descriptor.physical_type() == Type::BYTE_ARRAY
            && descriptor.converted_type() == ConvertedType::NONE
            && descriptor.max_rep_level() == 0
    };

    let mut candidates = Vec::new();
    for index in &columns.pixels {
        let binary_leaves = leaves_by_field[*index].iter().copied().filter(is_binary);
        let leaf = binary_leaves.min_by_key(|leaf| schema.columns()[*leaf].name() != "bytes");
        candidates.extend(leaf.map(|leaf| (names[*index], leaf)));
    }

    match candidates[..] {
        [] => Ok(None),
        [(_, only_leaf)] => Ok(Some(only_leaf)),
        [(first, _), (second, _), ..] => {
            match candidates.iter().find(|(name, _)| ["image", "img", "picture"].contains(name)) {
                Some((_, leaf)) => Ok(Some(*leaf)),
                None => Err(format!(
                    "has several image columns (`{first}`, `{second}`): rename the one to use to \
                     `image`"
                )),
            }
        }
    }
}

fn read_encoded_images(
    source: &DataSource<'_>,
    mut labels: LabelColumn<'_>,
    mut column: ColumnCursor<'_>,
    sink: ImageRowSink<'_>,
) -> Result<(), DataError> {
    let mut row_numbers = 1u64..;
    loop {
        let labels = labels.read(BATCH_ROWS).map_err(|e| parquet_error(source, &e))?;
        if labels.is_empty() {
            return Ok(());
        }

        let contents = column.read(BATCH_ROWS, |field| match field {
            Field::Bytes(bytes) => Some(bytes.data().to_vec()),
            _ => None,
        });
        let contents = contents.map_err(|e| parquet_error(source, &e))?.values;

        for ((label, content), row) in labels.into_iter().zip(contents).zip(&mut row_numbers) {
            sink(row, label, content)?;
        }
    }
}

/// Appends the images in the `pixels` columns, which hold numbers or lists with the repetition
/// levels `expected_levels`.
fn read_pixel_rows(
    source: &DataSource<'_>,
    mut labels: LabelColumn<'_>,
    mut pixels: Vec<(&str, ColumnCursor<'_>)>,
    expected_levels: &[i16],
    rows: &mut RowCollector<'_>,
    findings: &mut ChannelFindings,
) -> Result<(), DataError> {
    let image_size = pixels.len() * expected_levels.len();
    let batch_rows = (BATCH_VALUES / image_size).clamp(BATCH_ROWS, 16 * BATCH_ROWS);
    let mut first_row_number = 1;
    loop {
        let labels = labels.read(batch_rows).map_err(|e| parquet_error(source, &e))?;
        if labels.is_empty() {
            return Ok(());
        }

        // Collect every result first, so that the reported error does not depend on the threads.
        let columns: Vec<_> = pixels
            .par_iter_mut()
            .map(|(name, column)| Ok(PixelCells::new(name, column.read_f32(batch_rows)?)))
            .collect();
        let columns = columns.into_iter().collect::<Result<_, ParquetError>>();
        let columns = columns.map_err(|e| parquet_error(source, &e))?;

        let table = PixelTable { columns, expected_levels, labels: &labels, first_row_number };
        let batches: Vec<RowBatch> = (0..labels.len())
            .into_par_iter()
            .step_by(BATCH_ROWS)
            .map(|start| table.assemble_rows(start..labels.len().min(start + BATCH_ROWS)))
            .collect();
        for batch in batches {
            rows.append(source, "row", batch, findings)?;
        }
        first_row_number += labels.len() as u64;
    }
}

/// One pixel column's values for a batch of rows.
struct PixelCells<'a> {
    name: &'a str,
    cells: ParquetCells<f32>,
    /// The index of each row's first value, followed by the number of values. `None` if every row
    /// is a single finite number.
    row_starts: Option<Vec<usize>>,
}

impl<'a> PixelCells<'a> {
    fn new(name: &'a str, cells: ParquetCells<f32>) -> Self {
        // Unlike `all`, `fold` is vectorised.
        let levels = &cells.repetition_levels;
        let is_flat = levels.iter().fold(true, |is_flat, level| is_flat & (*level == 0));
        let is_finite = cells.values.iter().fold(true, |is_finite, it| is_finite & it.is_finite());

        let row_starts = (!is_flat || !is_finite).then(|| {
            let starts = (0..levels.len()).filter(|index| *index == 0 || levels[*index] <= 0);
            starts.chain([levels.len()]).collect()
        });
        Self { name, cells, row_starts }
    }

    /// Returns a row's values and their repetition levels.
    fn row(&self, row: usize) -> (&[f32], &[i16]) {
        let range = match &self.row_starts {
            Some(starts) => starts.get(row..row + 2).map_or(0..0, |bounds| bounds[0]..bounds[1]),
            None => row..row + 1,
        };
        let values = self.cells.values.get(range.clone()).unwrap_or_default();
        (values, self.cells.repetition_levels.get(range).unwrap_or_default())
    }
}

/// A batch of rows, decoded column by column.
struct PixelTable<'a> {
    columns: Vec<PixelCells<'a>>,
    expected_levels: &'a [i16],
    labels: &'a [String],
    first_row_number: u64,
}

impl PixelTable<'_> {
    fn assemble_rows(&self, rows: Range<usize>) -> RowBatch {
        let image_size = self.columns.len() * self.expected_levels.len();
        let mut images = vec![0.0; TILE_ROWS.min(rows.len()) * image_size];
        let mut batch = RowBatch::default();
        for start in rows.clone().step_by(TILE_ROWS) {
            let tile = start..rows.end.min(start + TILE_ROWS);
            let row_errors = self.copy_tile(tile.clone(), &mut images);

            for ((row, image), row_error) in
                tile.zip(images.chunks_exact(image_size)).zip(row_errors)
            {
                let row_number = self.first_row_number + row as u64;
                batch.push(row_number, &self.labels[row], row_error.map_or(Ok(image), Err));
            }
        }
        batch
    }

    /// Writes the images of some rows to `images`, and returns what is wrong with each row.
    fn copy_tile(&self, rows: Range<usize>, images: &mut [f32]) -> Vec<Option<String>> {
        let cell_size = self.expected_levels.len();
        let image_size = self.columns.len() * cell_size;
        let mut row_errors = vec![None; rows.len()];
        for (index, column) in self.columns.iter().enumerate() {
            // A column with one valid pixel per row needs no further checks.
            if cell_size == 1
                && column.row_starts.is_none()
                && let Some(values) = column.cells.values.get(rows.clone())
            {
                for (tile_row, value) in values.iter().enumerate() {
                    images[tile_row * image_size + index] = *value;
                }
                continue;
            }

            for (tile_row, row) in rows.clone().enumerate() {
                let (values, repetition_levels) = column.row(row);
                match find_row_error(values, repetition_levels, self.expected_levels) {
                    None => images[tile_row * image_size + index * cell_size..][..cell_size]
                        .copy_from_slice(values),
                    Some(reason) => {
                        let name = excerpt(column.name);
                        row_errors[tile_row] = Some(format!("column `{name}`{reason}"));
                    }
                }
            }
        }
        row_errors
    }
}

/// Describes what is wrong with one row's values in a column, if anything. `expected_levels` are
/// the first image's repetition levels.
fn find_row_error(
    values: &[f32],
    repetition_levels: &[i16],
    expected_levels: &[i16],
) -> Option<String> {
    if values.iter().any(|value| !value.is_finite()) {
        return Some(match (expected_levels, values) {
            ([_], _) => " is empty or not a number".into(),
            (_, [_]) => ": is empty".into(),
            _ => ": contains an empty list or a value that is not a number".into(),
        });
    }
    if repetition_levels == expected_levels {
        return None;
    }

    let depth = repetition_levels.iter().max().map_or(0, |depth| usize::from(depth.unsigned_abs()));
    let reason = list_lengths(repetition_levels, depth).err();
    Some(format!(": {}", reason.unwrap_or_else(|| "its lists have other lengths".into())))
}

/// Returns the first image's Parquet repetition levels, which encode its shape.
fn first_image_levels(
    source: &DataSource<'_>,
    mut column: ColumnCursor<'_>,
) -> Result<Vec<i16>, DataError> {
    if column.list_depth() == 0 {
        return Ok(vec![0]);
    }

    loop {
        let row = column.read_f32(1).map_err(|e| parquet_error(source, &e))?;
        match row.values[..] {
            [] => return Err(source.malformed("holds no image")),
            // The list is empty or missing.
            [value] if value.is_nan() => {}
            _ => return Ok(row.repetition_levels),
        }
    }
}

/// Computes the lengths of a row's nested lists from its repetition levels, outermost first.
fn list_lengths(repetition_levels: &[i16], depth: usize) -> Result<Vec<usize>, String> {
    let mut lengths = vec![0; depth];
    let mut counts = vec![1; depth];
    // Append level 0, as if another row followed, to close all open lists.
    for level in repetition_levels.iter().skip(1).chain([&0]) {
        let level = usize::try_from(*level).unwrap_or(0);
        for (length, count) in lengths.iter_mut().zip(&mut counts).skip(level) {
            if *length == 0 {
                *length = *count;
            }
            if length != count {
                return Err(format!("lists of {length} and {count} values"));
            }
            *count = 1;
        }
        if let Some(count) = counts[..level.min(depth)].last_mut() {
            *count += 1;
        }
    }
    Ok(lengths)
}
