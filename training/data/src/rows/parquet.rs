//! Images in Parquet files: a column per pixel, a column of (nested) lists, or encoded pictures in a
//! column, as Hugging Face data sets have them.

use std::fs::File;

use parquet::basic::{ConvertedType, Type};
use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
use parquet::record::Field;
use parquet::schema::types::SchemaDescriptor;
use sniff::{ParquetColumn as Column, ParquetFile};

use crate::error::DataError;
use crate::files::source::Source;
use crate::findings::Findings;
use crate::images::geometry::Shape;
use crate::images::labels::excerpt;
use crate::images::pictures::{Content, Picture};
use crate::rows::columns::{Columns, canonical_label};
use crate::rows::{Piece, Rows};

/// Rows decoded at once. Each may hold a large image.
const BATCH_ROWS: usize = 256;

/// Adds the images of one file: to `rows`, or to `pictures` where they are encoded.
pub(crate) fn read(
    source: &Source<'_>,
    rows: &mut Rows<'_>,
    pictures: &mut Vec<Picture>,
    findings: &mut Findings,
) -> Result<(), DataError> {
    let file = File::open(source.path).map_err(|e| source.unreadable(e))?;
    let file = ParquetFile::new(file).map_err(|e| unreadable(source, &e))?;
    let metadata = file.metadata.file_metadata();
    let schema = metadata.schema_descr();
    let names: Vec<&str> = schema.root_schema().get_fields().iter().map(|f| f.name()).collect();
    let columns = Columns::named(&names).map_err(|m| source.malformed(m))?;
    if metadata.num_rows() == 0 {
        findings.not_data("holds no rows", source.path.display().to_string());
        return Ok(());
    }

    // A struct has a column in the file for each of its fields.
    let mut places = vec![Vec::new(); names.len()];
    (0..schema.num_columns()).for_each(|at| places[schema.get_column_root_idx(at)].push(at));
    let column = |at: usize| match places[at][..] {
        [place] => Ok(file.column(place)),
        _ => Err(source.malformed(format!("column `{}` is a struct", excerpt(names[at])))),
    };
    let classes = metadata.key_value_metadata().map_or(&[][..], Vec::as_slice);
    let classes = class_names(classes, names[columns.label]);
    let labels = Labels { column: column(columns.label)?, classes };
    if labels.column.depth() > 0 {
        let name = excerpt(names[columns.label]);
        return Err(source.malformed(format!("column `{name}` holds lists, expected one label")));
    }

    let encoded = encoded_column(schema, &names, &places, &columns);
    if let Some(place) = encoded.map_err(|m| source.malformed(m))? {
        add_pictures(source, labels, file.column(place), pictures, findings)?;
    } else {
        let first = column(columns.pixels[0])?;
        let depth = first.depth();
        let form = first_form(source, first)?;
        let size = columns.pixels.len() * form.len();
        let columns = lengths_of(&form, depth)
            .and_then(|lengths| Shape::of_lists(&lengths))
            .map_err(Into::into)
            .and_then(|shape| rows.begin(columns, size, shape, findings))
            .map_err(|m| source.malformed(m))?;
        let pixels = columns.pixels.iter().map(|at| Ok((names[*at], column(*at)?)));
        let pixels = pixels.collect::<Result<_, DataError>>()?;
        add_images(source, labels, pixels, &form, rows, findings)?;
    }
    findings.used_file();
    Ok(())
}

pub(super) fn unreadable(source: &Source<'_>, error: &ParquetError) -> DataError {
    source.malformed(sniff::parquet::damaged(error))
}

/// The names of the classes, which Hugging Face's `datasets` writes into the metadata of a file.
fn class_names(metadata: &[KeyValue], label: &str) -> Vec<String> {
    let written = metadata.iter().find(|pair| pair.key == "huggingface");
    let document = written.and_then(|pair| pair.value.as_deref()).unwrap_or("null");
    let document: serde_json::Value = serde_json::from_str(document).unwrap_or_default();
    let names = &document["info"]["features"][label]["names"];
    serde_json::from_value(names.clone()).unwrap_or_default()
}

/// The column with the labels.
struct Labels<'a> {
    column: Column<'a>,
    /// Names of the classes, where the column has their numbers.
    classes: Vec<String>,
}

impl Labels<'_> {
    /// The labels of the next rows, empty where they are missing. None after the last row.
    fn read(&mut self) -> Result<Vec<String>, ParquetError> {
        let classes = &self.classes;
        let cells = self.column.read(BATCH_ROWS, |field| {
            let label = text(field);
            if classes.is_empty() {
                return label;
            }
            // Hugging Face writes -1 for a missing label.
            let number = label.parse::<usize>().ok();
            number.and_then(|number| classes.get(number)).cloned().unwrap_or_default()
        })?;
        Ok(cells.values)
    }
}

/// Where the encoded pictures stand in the file, if the table has any. In a struct it is the field
/// `bytes`.
fn encoded_column(
    schema: &SchemaDescriptor,
    names: &[&str],
    places: &[Vec<usize>],
    columns: &Columns,
) -> Result<Option<usize>, String> {
    let is_binary = |place: &usize| {
        let kind = &schema.columns()[*place];
        kind.physical_type() == Type::BYTE_ARRAY
            && kind.converted_type() == ConvertedType::NONE
            && kind.max_rep_level() == 0
    };
    let mut found = Vec::new();
    for at in &columns.pixels {
        let binary = places[*at].iter().copied().filter(is_binary);
        let place = binary.min_by_key(|place| schema.columns()[*place].name() != "bytes");
        found.extend(place.map(|place| (names[*at], place)));
    }
    match found[..] {
        [] => Ok(None),
        [(_, only)] => Ok(Some(only)),
        [(first, _), (second, _), ..] => {
            match found.iter().find(|(name, _)| ["image", "img", "picture"].contains(name)) {
                Some((_, place)) => Ok(Some(*place)),
                None => Err(format!(
                    "has several columns with pictures (`{first}`, `{second}`): name the right one \
                     `image`"
                )),
            }
        }
    }
}

fn add_pictures(
    source: &Source<'_>,
    mut labels: Labels<'_>,
    mut column: Column<'_>,
    pictures: &mut Vec<Picture>,
    findings: &mut Findings,
) -> Result<(), DataError> {
    let file = source.path.file_name().unwrap_or_default().to_string_lossy();
    let mut rows = 1u64..;
    loop {
        let labels = labels.read().map_err(|e| unreadable(source, &e))?;
        if labels.is_empty() {
            return Ok(());
        }
        let contents = column.read(BATCH_ROWS, |field| match field {
            Field::Bytes(bytes) => Some(bytes.data().to_vec()),
            _ => None,
        });
        let contents = contents.map_err(|e| unreadable(source, &e))?.values;
        for ((label, content), row) in labels.iter().zip(contents).zip(&mut rows) {
            let name = format!("{file} row {row}");
            match (canonical_label(label), content) {
                (None, _) => findings.unusable_sample("the label is missing", name),
                (_, None) => findings.unusable_sample("has no picture", name),
                (Some(label), Some(content)) => {
                    let (label, content) = (label.into_owned(), Content::Bytes(content));
                    pictures.push(Picture { label, name, content });
                }
            }
        }
    }
}

/// Adds images whose values stand in `pixels`: numbers, or lists of this form.
fn add_images(
    source: &Source<'_>,
    mut labels: Labels<'_>,
    mut pixels: Vec<(&str, Column<'_>)>,
    form: &[i16],
    rows: &mut Rows<'_>,
    findings: &mut Findings,
) -> Result<(), DataError> {
    let size = pixels.len() * form.len();
    let mut places = 1u64..;
    loop {
        let labels = labels.read().map_err(|e| unreadable(source, &e))?;
        if labels.is_empty() {
            return Ok(());
        }
        let mut faults = vec![None; labels.len()];
        let mut images = vec![0.0; labels.len() * size];
        for (at, (name, column)) in pixels.iter_mut().enumerate() {
            let cells = column.read(BATCH_ROWS, number).map_err(|e| unreadable(source, &e))?;
            let mut values = &cells.values[..];
            let images = images.chunks_exact_mut(size).zip(&mut faults);
            let found = cells.continued.chunk_by(|_, next| *next > 0);
            for ((image, fault), continued) in images.zip(found) {
                let (part, rest) = values.split_at(continued.len());
                values = rest;
                match fault_of(part, continued, form) {
                    None => image[at * form.len()..][..form.len()].copy_from_slice(part),
                    Some(reason) => {
                        *fault = Some(format!("column `{}`{reason}", excerpt(name)));
                    }
                }
            }
        }
        let mut piece = Piece::default();
        let images = images.chunks_exact(size).zip(faults).zip(&labels);
        for (((image, fault), label), place) in images.zip(&mut places) {
            piece.push(place, label, fault.map_or(Ok(image), Err));
        }
        rows.append(source, "row", piece, findings)?;
    }
}

/// What is wrong with the values that a row has in a column; `continued` is as in `Cells`, and
/// `form` is that of the first image.
fn fault_of(values: &[f32], continued: &[i16], form: &[i16]) -> Option<String> {
    if values.iter().any(|value| !value.is_finite()) {
        return Some(match (form, values) {
            ([_], _) => " is empty or not a number".into(),
            (_, [_]) => ": is empty".into(),
            _ => ": holds an empty list or what is not a number".into(),
        });
    }
    if continued == form {
        return None;
    }
    let depth = continued.iter().max().map_or(0, |depth| usize::from(depth.unsigned_abs()));
    let reason = lengths_of(continued, depth).err();
    Some(format!(": {}", reason.unwrap_or_else(|| "its lists have other lengths".into())))
}

/// The form of the first image: `continued` of `Cells`.
fn first_form(source: &Source<'_>, mut column: Column<'_>) -> Result<Vec<i16>, DataError> {
    if column.depth() == 0 {
        return Ok(vec![0]);
    }
    loop {
        let row = column.read(1, number).map_err(|e| unreadable(source, &e))?;
        match row.values[..] {
            [] => return Err(source.malformed("holds no image")),
            // The list is empty or missing.
            [value] if value.is_nan() => {}
            _ => return Ok(row.continued),
        }
    }
}

/// The lengths of the nested lists in a row, the outermost first; `continued` is as in `Cells`.
fn lengths_of(continued: &[i16], depth: usize) -> Result<Vec<usize>, String> {
    let (mut lengths, mut counts) = (vec![0; depth], vec![1; depth]);
    // The end of the row ends all lists.
    for continued in continued.iter().skip(1).chain([&0]) {
        let continued = usize::try_from(*continued).unwrap_or(0);
        for (length, count) in lengths.iter_mut().zip(&mut counts).skip(continued) {
            if *length == 0 {
                *length = *count;
            }
            if length != count {
                return Err(format!("lists of {length} and {count} values"));
            }
            *count = 1;
        }
        if let Some(count) = counts[..continued.min(depth)].last_mut() {
            *count += 1;
        }
    }
    Ok(lengths)
}

/// A label as text; empty where it is missing.
pub fn text(field: Field) -> String {
    match field {
        Field::Null => String::new(),
        Field::Str(text) => text,
        Field::Bytes(bytes) => String::from_utf8(bytes.data().to_vec()).unwrap_or_default(),
        Field::TimeMillis(_)
        | Field::TimeMicros(_)
        | Field::TimestampMillis(_)
        | Field::TimestampMicros(_) => {
            // As in ISO 8601, without a time zone and without a fraction of 0.
            let text = field.to_string().replace(" +00:00", "").replace(' ', "T");
            text.trim_end_matches("000").trim_end_matches('.').to_owned()
        }
        other => other.to_string(),
    }
}

/// A number; NaN for any other value. Converted to f64 first, as numbers in text are, so that the
/// same table gives the same data.
pub fn number(field: Field) -> f32 {
    sniff::parquet::number(field) as f32
}
