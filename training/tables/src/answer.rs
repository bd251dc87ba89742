//! Writes the answers of a model in the format that a request accepts.

use std::io::Write;

use crate::formats::{Format, recordio};
use crate::message::{Answer, Refusal, Request};

/// What a model says about each row.
#[derive(Clone, Copy, Debug)]
pub enum Field<'a> {
    /// A number for each row.
    Numbers(&'a [f32]),
    /// This many numbers for each row.
    Vectors(&'a [f32], usize),
    /// The index of a class for each row, and the classes. They are written as numbers if all are numbers.
    Classes(&'a [u32], &'a [String]),
    /// This many indices of classes for each row, and the classes.
    ClassLists(&'a [u32], usize, &'a [String]),
}

/// A field with one form for all its kinds.
struct Values<'a> {
    name: &'a str,
    numbers: &'a [f32],
    indices: &'a [u32],
    classes: &'a [String],
    are_texts: bool,
    /// Absent if a row has one value, and no list.
    width: Option<usize>,
}

impl<'a> Values<'a> {
    fn new(name: &'a str, field: Field<'a>) -> Self {
        let (numbers, indices, classes, width): (&[f32], &[u32], &[String], _) = match field {
            Field::Numbers(numbers) => (numbers, &[], &[], None),
            Field::Vectors(numbers, width) => (numbers, &[], &[], Some(width)),
            Field::Classes(indices, classes) => (&[], indices, classes, None),
            Field::ClassLists(indices, width, classes) => (&[], indices, classes, Some(width)),
        };
        // Larger numbers would lose digits in a client.
        let is_number =
            |text: &String| serde_json::from_str::<f64>(text).is_ok_and(|it| it.abs() < 9e15);
        Self { name, numbers, indices, classes, are_texts: !classes.iter().all(is_number), width }
    }

    fn rows(&self) -> usize {
        (self.numbers.len() + self.indices.len()) / self.width.unwrap_or(1).max(1)
    }

    fn row(&self, row: usize) -> (&[f32], impl Iterator<Item = &'a str>) {
        let (width, classes) = (self.width.unwrap_or(1), self.classes);
        let range = row * width..(row + 1) * width;
        let indices = self.indices.get(range.clone()).unwrap_or_default();
        let texts = indices.iter().map(move |index| classes[*index as usize].as_str());
        (self.numbers.get(range).unwrap_or_default(), texts)
    }

    /// Writes the values of a row, each followed by a comma.
    fn write(&self, row: usize, format: Format, into: &mut Vec<u8>) -> std::io::Result<()> {
        let (numbers, texts) = self.row(row);
        for number in numbers {
            serde_json::to_writer(&mut *into, number)?;
            into.push(b',');
        }
        for text in texts {
            match format {
                Format::Csv => into.extend(sniff::quoted(text).as_bytes()),
                Format::Json | Format::JsonLines if self.are_texts => {
                    serde_json::to_writer(&mut *into, text)?
                }
                _ => into.extend(text.as_bytes()),
            }
            into.push(b',');
        }
        Ok(())
    }
}

/// Ends a list whose items are each followed by a comma.
fn close(body: &mut Vec<u8>, end: &[u8]) {
    body.pop_if(|last| *last == b',');
    body.extend(end);
}

impl Request<'_> {
    /// The answer with these fields for each row. In JSON, the list of rows is under the key `wrapper`.
    pub fn answer(&self, wrapper: &str, fields: &[(&str, Field<'_>)]) -> Result<Answer, Refusal> {
        let format =
            self.accepted(&[Format::Json, Format::JsonLines, Format::Csv, Format::RecordIo])?;
        let fields: Vec<Values<'_>> =
            fields.iter().map(|(name, it)| Values::new(name, *it)).collect();
        for field in &fields {
            if let Some(at) = field.numbers.iter().position(|number| !number.is_finite()) {
                let (row, name) = (at / field.width.unwrap_or(1) + 1, field.name);
                return Err(format!(
                    "row {row}: its numbers are so large that `{name}` is not finite"
                )
                .into());
            }
        }
        let body = write(format, wrapper, &fields).expect("memory takes all that is written");
        let remarks = self.remarks.get().cloned().unwrap_or_default();
        Ok(Answer { remarks, ..Answer::new(format, body) })
    }
}

fn write(format: Format, wrapper: &str, fields: &[Values<'_>]) -> std::io::Result<Vec<u8>> {
    let mut body = Vec::new();
    if format == Format::Json {
        write!(body, "{{\"{wrapper}\":[")?;
    }
    for row in 0..fields.first().map_or(0, Values::rows) {
        match format {
            Format::RecordIo => recordio::put_frame(&mut body, &record(fields, row)),
            Format::Csv => {
                fields.iter().try_for_each(|field| field.write(row, format, &mut body))?;
                close(&mut body, b"\n");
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
                    field.write(row, format, &mut body)?;
                    if field.width.is_some() {
                        close(&mut body, b"],");
                    }
                }
                close(&mut body, if format == Format::Json { b"}," } else { b"}\n" });
            }
        }
    }
    if format == Format::Json {
        close(&mut body, b"]}");
    }
    Ok(body)
}

fn record(fields: &[Values<'_>], row: usize) -> Vec<u8> {
    let mut record = Vec::new();
    for field in fields {
        let (numbers, texts) = field.row(row);
        let (mut numbers, mut texts) = (numbers.to_vec(), texts.collect::<Vec<_>>());
        if !field.are_texts {
            numbers.extend(texts.drain(..).filter_map(|text| text.parse::<f32>().ok()));
        }
        recordio::put_label(&mut record, field.name, &numbers, &texts);
    }
    record
}
