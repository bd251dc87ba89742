//! Images that are rows of tables. The readers of CSV, JSON lines and Parquet give their rows to
//! this code, which makes one data set of several tables.

pub(crate) mod columns;
pub(crate) mod json_lines;
pub(crate) mod parquet;
pub(crate) mod parquet_records;
#[cfg(test)]
pub(crate) mod parquet_writing;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::error::{DataError, Flaw};
use crate::files::source::Source;
use crate::findings::Findings;
use crate::images::geometry::{ImageGeometry, Shape};
use crate::images::labels::excerpt;
use crate::images::pixels::PixelBuffer;
use crate::images::store::{ImageStore, check_shape};
use crate::rows::columns::{Columns, canonical_label};

/// Rows parsed by one thread.
#[derive(Default)]
pub(crate) struct Piece {
    /// The place of each row (its line, or its number in the table), and the index of its label in
    /// `labels`.
    rows: Vec<(u64, usize)>,
    labels: Vec<String>,
    /// Indices into `labels`, by the label as the file has it.
    numbers: HashMap<String, usize>,
    /// The same by the label as `labels` has it.
    canonical_numbers: HashMap<String, usize>,
    /// In the order of the file, channel last.
    pixels: PixelBuffer,
    /// Rows that are not images.
    faults: Vec<Fault>,
}

/// A row that is not an image.
struct Fault {
    place: u64,
    /// Its label, if it has one.
    label: Option<String>,
    reason: String,
}

impl Piece {
    /// Adds an image, or what is wrong with it.
    pub(crate) fn push(&mut self, place: u64, label: &str, image: Result<&[f32], String>) {
        let number = self.numbers.get(label).copied().or_else(|| {
            let canonical = canonical_label(label)?.into_owned();
            let number = *self.canonical_numbers.entry(canonical).or_insert_with_key(|canonical| {
                self.labels.push(canonical.clone());
                self.labels.len() - 1
            });
            self.numbers.insert(label.to_owned(), number);
            Some(number)
        });
        match (image, number) {
            (Ok(values), Some(number)) => {
                self.rows.push((place, number));
                self.pixels.extend(values);
            }
            (image, number) => self.faults.push(Fault {
                place,
                label: number.map(|number| self.labels[number].clone()),
                reason: image.err().unwrap_or_else(|| "the label is missing".into()),
            }),
        }
    }

    /// Adds a row whose label cannot be read.
    pub(crate) fn fault(&mut self, place: u64, reason: String) {
        self.faults.push(Fault { place, label: None, reason });
    }
}

/// The rows of a channel's tables.
pub(crate) struct Rows<'a> {
    expect: Option<&'a ImageGeometry>,
    columns: Option<Columns>,
    pub(crate) store: Option<ImageStore>,
    /// Labels of rows that are not images.
    lost: BTreeSet<String>,
    /// The spellings of each label in the files.
    spellings: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> Rows<'a> {
    pub(crate) fn new(expect: Option<&'a ImageGeometry>) -> Self {
        Self {
            expect,
            columns: None,
            store: None,
            lost: BTreeSet::new(),
            spellings: BTreeMap::new(),
        }
    }

    /// The columns of a further table without a header, if the first table has one.
    pub(crate) fn continued(&self, count: usize) -> Option<Columns> {
        self.columns.clone().filter(|first| first.names.is_some() && first.count == count)
    }

    /// Begins a table, and returns its columns in the order of the earlier data. `values` is the
    /// number of values in a row.
    pub(crate) fn begin(
        &mut self,
        mut columns: Columns,
        values: usize,
        declared: Option<Shape>,
        findings: &mut Findings,
    ) -> Result<Columns, Flaw> {
        let first = self.columns.as_ref().and_then(|first| first.names.clone());
        let trained = self.expect.map(|geometry| geometry.columns.clone());
        let names = first.or(trained).filter(|names| !names.is_empty());
        if let (Some(names), Some(_)) = (names, &columns.names) {
            columns = columns.arranged(&names)?;
        }
        match &self.store {
            None => {
                let shape = shape_of(values, declared, self.expect)?;
                let mut store = ImageStore::new(shape, self.expect);
                // In lists, a value has no column of its own.
                store.columns = Some(columns.clone()).filter(|c| c.pixels.len() == values);
                self.store = Some(store);
                columns.notes().into_iter().for_each(|note| findings.note(note));
                self.columns = Some(columns.clone());
            }
            Some(store) => {
                let (expected, shape) = (store.shape.values(), store.shape);
                if values != expected {
                    return Err(
                        format!("{values} pixel values, expected {expected} ({shape})").into()
                    );
                }
                if let Some(found) = declared.filter(|found| *found != shape) {
                    return Err(format!(
                        "images of {found}, expected {shape} as in the earlier tables"
                    )
                    .into());
                }
            }
        }
        Ok(columns)
    }

    /// Adds the rows that one thread has parsed. `unit` says what their places are: "line" or
    /// "row".
    pub(crate) fn append(
        &mut self,
        source: &Source<'_>,
        unit: &str,
        piece: Piece,
        findings: &mut Findings,
    ) -> Result<(), DataError> {
        let store = self.store.as_mut().expect("`begin` made it");
        let (size, channels) = (store.shape.values(), store.shape.channels);
        let file = source.path.file_name().unwrap_or_default().to_string_lossy();
        for Fault { place, label, reason } in piece.faults {
            findings.unusable_sample(&reason, format!("{file} {unit} {place}"));
            self.lost.extend(label);
        }
        for (written, number) in &piece.numbers {
            let spellings = self.spellings.entry(piece.labels[*number].clone()).or_default();
            spellings.insert(written.trim().to_owned());
        }
        store.check_room(0).map_err(|m| source.malformed(m))?;
        let numbers: Vec<Result<u32, String>> =
            piece.labels.iter().map(|label| store.labels.number(label)).collect();
        for (at, (place, label)) in piece.rows.iter().enumerate() {
            match &numbers[*label] {
                Ok(class) => {
                    store.classes.push(*class);
                    let image = piece.pixels.slice(at * size..(at + 1) * size);
                    store.pixels.append(image.planar(channels));
                }
                Err(reason) => findings.unusable_sample(reason, format!("{file} {unit} {place}")),
            }
        }
        Ok(())
    }

    /// All images. A class without a usable row is listed in the findings.
    pub(crate) fn finish(self, findings: &mut Findings) -> Option<ImageStore> {
        let store = self.store?;
        for label in self.lost {
            if !store.labels.has_samples(&label, &store.classes) {
                findings.unusable_file("a class without a usable row", label);
            }
        }
        for (label, spellings) in self.spellings.iter().filter(|(_, all)| all.len() > 1) {
            let shown: Vec<String> = spellings.iter().take(4).map(|one| excerpt(one)).collect();
            let shown = format!("`{}` as `{}`", shown.join("` and `"), excerpt(label));
            findings.note_file("labels with the same value are one class", &shown);
        }
        Some(store)
    }
}

/// The shape of images of `values` values.
fn shape_of(
    values: usize,
    declared: Option<Shape>,
    expect: Option<&ImageGeometry>,
) -> Result<Shape, Flaw> {
    if let Some(shape) = declared {
        if shape.values() != values {
            return Err(format!(
                "{values} pixel values, expected {} for the declared shape {shape}",
                shape.values()
            )
            .into());
        }
        check_shape(shape, expect)?;
        return Ok(shape);
    }
    match expect.map(Shape::from) {
        Some(shape) if shape.values() == values => return Ok(shape),
        Some(shape) => {
            return Err(format!(
                "{values} pixel values, expected {} ({shape}) as in the training channel",
                shape.values()
            )
            .into());
        }
        None => {}
    }
    let side = values.isqrt();
    if side * side != values {
        let message = format!(
            "{values} pixel values are not a square image: give the shape in the first line of a CSV \
             file, `# 24x32x1` (height x width x channels), or write nested lists"
        );
        return Err(Flaw { message, has_other_rows: true });
    }
    Ok(Shape::new(side, side, 1)?)
}
