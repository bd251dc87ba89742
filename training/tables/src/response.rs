//! Encodes a model's predictions in the format that the request accepts.

use std::io::Write;

use crate::formats::{Format, recordio};
use crate::message::{EncodedResponse, InferenceError, InferenceRequest};

/// One output of a model, for all rows.
#[derive(Clone, Copy, Debug)]
pub enum OutputField<'a> {
    /// A number for each row.
    Numbers(&'a [f32]),
    /// The flattened vectors, and the vector length.
    Vectors(&'a [f32], usize),
    /// A class index per row, and the class names. Names are written as numbers if all are numeric.
    Classes(&'a [u32], &'a [String]),
    /// The flattened class indices, the number of indices per row, and the class names.
    ClassLists(&'a [u32], usize, &'a [String]),
}

/// A uniform representation of all `OutputField` variants.
struct FieldValues<'a> {
    name: &'a str,
    numbers: &'a [f32],
    indices: &'a [u32],
    classes: &'a [String],
    has_string_classes: bool,
    /// The list length per row, or `None` for a scalar.
    width: Option<usize>,
}

impl<'a> FieldValues<'a> {
    fn new(name: &'a str, field: OutputField<'a>) -> Self {
        let (numbers, indices, classes, width): (&[f32], &[u32], &[String], _) = match field {
            OutputField::Numbers(numbers) => (numbers, &[], &[], None),
            OutputField::Vectors(numbers, width) => (numbers, &[], &[], Some(width)),
            OutputField::Classes(indices, classes) => (&[], indices, classes, None),
            OutputField::ClassLists(indices, width, classes) => {
                (&[], indices, classes, Some(width))
            }
        };

        // A client that parses numbers as `f64` would lose digits above about 9e15 (2^53).
        let is_number = |class_name: &String| {
            serde_json::from_str::<f64>(class_name).is_ok_and(|it| it.abs() < 9e15)
        };
        Self {
            name,
            numbers,
            indices,
            classes,
            has_string_classes: !classes.iter().all(is_number),
            width,
        }
    }

    fn row_count(&self) -> usize {
        (self.numbers.len() + self.indices.len()) / self.width.unwrap_or(1).max(1)
    }

    fn row(&self, row: usize) -> (&[f32], impl Iterator<Item = &'a str>) {
        let width = self.width.unwrap_or(1);
        let classes = self.classes;
        let range = row * width..(row + 1) * width;
        let indices = self.indices.get(range.clone()).unwrap_or_default();
        let class_names = indices.iter().map(move |index| classes[*index as usize].as_str());
        (self.numbers.get(range).unwrap_or_default(), class_names)
    }

    /// Writes the values of a row, each followed by a comma.
    fn write_row(&self, row: usize, format: Format, output: &mut Vec<u8>) -> std::io::Result<()> {
        let (numbers, class_names) = self.row(row);
        for number in numbers {
            serde_json::to_writer(&mut *output, number)?;
            output.push(b',');
        }

        for class_name in class_names {
            match format {
                Format::Csv => output.extend(table_reader::quote_cell(class_name).as_bytes()),
                Format::Json | Format::JsonLines if self.has_string_classes => {
                    serde_json::to_writer(&mut *output, class_name)?
                }
                _ => output.extend(class_name.as_bytes()),
            }
            output.push(b',');
        }
        Ok(())
    }
}

/// Replaces a list's trailing comma with `terminator`.
fn close_list(body: &mut Vec<u8>, terminator: &[u8]) {
    body.pop_if(|last| *last == b',');
    body.extend(terminator);
}

impl InferenceRequest<'_> {
    /// Builds a response with these fields for each row. In JSON, the rows are listed under
    /// `list_key`.
    pub fn build_response(
        &self,
        list_key: &str,
        fields: &[(&str, OutputField<'_>)],
    ) -> Result<EncodedResponse, InferenceError> {
        let format = self.negotiate_format(&[
            Format::Json,
            Format::JsonLines,
            Format::Csv,
            Format::RecordIo,
        ])?;
        let fields: Vec<FieldValues<'_>> =
            fields.iter().map(|(name, field)| FieldValues::new(name, *field)).collect();

        for field in &fields {
            if let Some(index) = field.numbers.iter().position(|number| !number.is_finite()) {
                let row = index / field.width.unwrap_or(1) + 1;
                let name = field.name;
                return Err(format!(
                    "row {row}: its numbers are so large that `{name}` is not finite"
                )
                .into());
            }
        }

        let body = encode_body(format, list_key, &fields).expect("writing to memory cannot fail");
        let parse_notes = self.parse_notes.get().cloned().unwrap_or_default();
        Ok(EncodedResponse { parse_notes, ..EncodedResponse::new(format, body) })
    }
}

fn encode_body(
    format: Format,
    list_key: &str,
    fields: &[FieldValues<'_>],
) -> std::io::Result<Vec<u8>> {
    let mut body = Vec::new();
    if format == Format::Json {
        write!(body, "{{\"{list_key}\":[")?;
    }

    for row in 0..fields.first().map_or(0, FieldValues::row_count) {
        match format {
            Format::RecordIo => recordio::write_frame(&mut body, &encode_record(fields, row)),
            Format::Csv => {
                fields.iter().try_for_each(|field| field.write_row(row, format, &mut body))?;
                close_list(&mut body, b"\n");
            }
            _ => {
                body.push(b'{');
                for field in fields {
                    write!(
                        body,
                        "\"{}\":{}",
                        field.name,
                        if field.width.is_some() { "[" } else { "" }
                    )?;
                    field.write_row(row, format, &mut body)?;
                    if field.width.is_some() {
                        close_list(&mut body, b"],");
                    }
                }
                close_list(&mut body, if format == Format::Json { b"}," } else { b"}\n" });
            }
        }
    }

    if format == Format::Json {
        close_list(&mut body, b"]}");
    }
    Ok(body)
}

fn encode_record(fields: &[FieldValues<'_>], row: usize) -> Vec<u8> {
    let mut record = Vec::new();
    for field in fields {
        let (numbers, class_names) = field.row(row);
        let mut numbers = numbers.to_vec();
        let mut class_names = class_names.collect::<Vec<_>>();
        if !field.has_string_classes {
            numbers.extend(
                class_names.drain(..).filter_map(|class_name| class_name.parse::<f32>().ok()),
            );
        }
        recordio::write_label(&mut record, field.name, &numbers, &class_names);
    }
    record
}
