//! Images in JSON lines: an object per line with a label and its pixels, either one number per key or
//! a (nested) list under one key.

use std::collections::HashMap;
use std::io::{self, BufRead, Read};

use rayon::prelude::*;
use serde_json::Value;
use sniff::Decoded;

use crate::error::{DataError, Flaw};
use crate::files::limits::{LINE_BYTES_MAX, TABLE_BYTES_MAX};
use crate::files::source::Source;
use crate::findings::Findings;
use crate::images::geometry::Shape;
use crate::images::labels::excerpt;
use crate::rows::columns::Columns;
use crate::rows::{Piece, Rows};

/// Bytes that are parsed at once.
const BATCH_BYTES: u64 = 16 << 20;

type Row<'a> = sniff::JsonObject<'a, Value>;
/// A line that is not blank, after its number.
type Line = (u64, Vec<u8>);

/// How the objects of a file are read.
struct Form {
    /// The keys of the first line; `columns` holds indices into them.
    keys: Vec<String>,
    columns: Columns,
    /// Lengths of the nested lists, and values of an image.
    lengths: Vec<usize>,
    size: usize,
}

/// Adds the images of one file.
pub(crate) fn read(
    source: &Source<'_>,
    rows: &mut Rows<'_>,
    findings: &mut Findings,
) -> Result<(), DataError> {
    let (mut text, mut done, mut form) = (Decoded::new(source.reader()?), (0, 0), None);
    loop {
        let lines = next_lines(&mut text, &mut done).map_err(|e| source.unreadable(e))?;
        let Some((line, first)) = lines.first() else { break };
        if form.is_none() {
            let found = begin(first, rows, findings);
            form = Some(found.map_err(|flaw| source.malformed(flaw.in_line(*line)))?);
        }
        let Some(form) = &form else { continue };
        let pieces = lines.par_chunks(lines.len().div_ceil(rayon::current_num_threads()));
        let parsed: Vec<Piece> = pieces.map(|lines| form.images(lines)).collect();
        for piece in parsed {
            rows.append(source, "line", piece, findings)?;
        }
    }
    if form.is_none() {
        return Err(source.malformed("is empty"));
    }
    if let Some(encoding) = text.converted_from() {
        let note = format!("the text is not UTF-8, and is converted from {encoding}");
        findings.note_file(&note, &source.path.display().to_string());
    }
    findings.used_file();
    Ok(())
}

/// None at the end of the text. `done`: the lines and bytes so far.
fn next_lines(text: &mut impl BufRead, done: &mut (u64, u64)) -> io::Result<Vec<Line>> {
    let (mut lines, end) = (Vec::new(), done.1 + BATCH_BYTES);
    while done.1 < end || lines.is_empty() {
        let mut line = Vec::new();
        let length = text.by_ref().take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)?;
        *done = (done.0 + 1, done.1 + length as u64);
        if length == 0 {
            break;
        } else if length > LINE_BYTES_MAX {
            return Err(io::Error::other(format!("a line is longer than {LINE_BYTES_MAX} bytes")));
        } else if done.1 > TABLE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "its text is longer than {TABLE_BYTES_MAX} bytes"
            )));
        }
        line.truncate(line.trim_ascii_end().len());
        lines.extend((!line.is_empty()).then_some((done.0, line)));
    }
    Ok(lines)
}

fn parse(text: &[u8]) -> Result<Row<'_>, String> {
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    serde_json::from_slice(text).map_err(|error| format!("is not a JSON object: {error}"))
}

/// The form of a file by its first line.
fn begin(text: &[u8], rows: &mut Rows<'_>, findings: &mut Findings) -> Result<Form, Flaw> {
    let row = parse(text)?;
    let keys: Vec<String> = row.keys.iter().map(|key| key.to_string()).collect();
    let columns = Columns::named(&keys.iter().map(String::as_str).collect::<Vec<_>>())?;
    let mut values = Vec::new();
    let lengths = pixels(&row, &columns, &mut values)?;
    let size = values.len();
    let columns = rows.begin(columns, size, Shape::of_lists(&lengths)?, findings)?;
    Ok(Form { keys, columns, lengths, size })
}

impl Form {
    fn images(&self, lines: &[Line]) -> Piece {
        let mut piece = Piece::default();
        let mut values = Vec::new();
        for &(line, ref text) in lines {
            let row = match self.row(text) {
                Ok(row) => row,
                Err(reason) => {
                    piece.fault(line, reason);
                    continue;
                }
            };
            values.clear();
            let image = match pixels(&row, &self.columns, &mut values) {
                Ok(lengths) if lengths != self.lengths || values.len() != self.size => {
                    Err("its lists have other lengths than those of the first line".into())
                }
                other => other.map(|_| values.as_slice()),
            };
            piece.push(line, &label(&row.values[self.columns.label]), image);
        }
        piece
    }

    /// The object of a line with its keys in the order of the first.
    fn row<'a>(&'a self, text: &'a [u8]) -> Result<Row<'a>, String> {
        let row = parse(text)?;
        if row.keys == self.keys {
            return Ok(row);
        }
        let mut pairs: HashMap<_, _> = row.keys.into_iter().zip(row.values).collect();
        let take =
            |key: &String| pairs.remove(&**key).ok_or_else(|| format!("lacks `{}`", excerpt(key)));
        let values = self.keys.iter().map(take).collect::<Result<_, _>>()?;
        match pairs.keys().next() {
            Some(key) => Err(format!("has `{}`, which the first line lacks", excerpt(key))),
            None => {
                Ok(Row { keys: self.keys.iter().map(|key| key.as_str().into()).collect(), values })
            }
        }
    }
}

/// The label as text; empty if the value cannot be a label.
fn label(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(_) | Value::Bool(_) => value.to_string(),
        _ => String::new(),
    }
}

/// Appends the pixels of a row, and returns the lengths of their lists.
fn pixels(row: &Row<'_>, columns: &Columns, out: &mut Vec<f32>) -> Result<Vec<usize>, String> {
    let mut lengths = Vec::new();
    for &at in &columns.pixels {
        let (key, value) = (&row.keys[at], &row.values[at]);
        lengths.clear();
        flatten(value, 0, &mut lengths, out).map_err(|m| format!("`{}`: {m}", excerpt(key)))?;
    }
    Ok(lengths)
}

/// Numbers of nested lists in their order; `lengths` are those of the first list of each depth.
fn flatten(
    value: &Value,
    depth: usize,
    lengths: &mut Vec<usize>,
    out: &mut Vec<f32>,
) -> Result<(), String> {
    if let Value::Array(items) = value {
        if lengths.len() == depth {
            lengths.push(items.len());
        }
        if lengths[depth] != items.len() {
            return Err(format!("lists of {} and {} values", lengths[depth], items.len()));
        }
        return items.iter().try_for_each(|item| flatten(item, depth + 1, lengths, out));
    }
    let number = value.as_f64().map(|v| v as f32).filter(|v| v.is_finite());
    out.push(number.ok_or_else(|| format!("`{}` is not a number", excerpt(&value.to_string())))?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_stay_whole_and_keep_their_numbers() {
        let long = b"x".repeat(BATCH_BYTES as usize);
        let (all, mut done) = ([b"1\r\n \n", &long[..], b"\n\n3"].concat(), (0, 0));
        let mut text = &all[..];
        for expected in [vec![(1, b"1".to_vec()), (3, long)], vec![(5, b"3".to_vec())], vec![]] {
            assert!(next_lines(&mut text, &mut done).expect("in memory") == expected);
        }
        let endless = next_lines(&mut io::BufReader::new(io::repeat(b'1')), &mut done);
        assert!(endless.is_err_and(|error| error.to_string().contains("a line is longer")));
    }
}
