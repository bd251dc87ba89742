//! Images in JSON lines: an object per line with a label and its pixels, either one number per key or
//! a (nested) list under one key.

use std::collections::HashMap;
use std::fmt;

use rayon::prelude::*;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::error::{DataError, Flaw};
use crate::files::source::Source;
use crate::findings::Findings;
use crate::images::geometry::Shape;
use crate::images::labels::excerpt;
use crate::rows::columns::Columns;
use crate::rows::{Piece, Rows};
use crate::text::blocks::Blocks;

/// An object with its keys in the order of the text.
struct Row(Vec<(String, Value)>);

impl<'de> Deserialize<'de> for Row {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Pairs;
        impl<'de> Visitor<'de> for Pairs {
            type Value = Row;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(
                    "an object per line (pandas: `to_json(…, orient=\"records\", lines=True)`)",
                )
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Row, A::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = map.next_entry()? {
                    pairs.push(pair);
                }
                Ok(Row(pairs))
            }
        }
        deserializer.deserialize_map(Pairs)
    }
}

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
    let mut blocks = Blocks::new(source.reader()?);
    let mut form = None;
    while let Some(block) = blocks.next().map_err(|e| source.unreadable(e))? {
        let mut lines = (block.line..).zip(block.text.split(|b| *b == b'\n'));
        let Some((line, text)) = lines.find(|(_, text)| !is_blank(text)) else { continue };
        if form.is_none() {
            let found = begin(text, rows, findings);
            form = Some(found.map_err(|flaw| source.malformed(flaw.in_line(line)))?);
        }
        let Some(form) = &form else { continue };
        let pieces = block.pieces(rayon::current_num_threads());
        let parsed: Vec<Piece> =
            pieces.into_par_iter().map(|(line, text)| form.images(line, text)).collect();
        for piece in parsed {
            rows.append(source, "line", piece, findings)?;
        }
    }
    if form.is_none() {
        return Err(source.malformed("is empty"));
    }
    findings.used_file();
    Ok(())
}

fn is_blank(text: &[u8]) -> bool {
    text.trim_ascii().is_empty()
}

fn parse(text: &[u8]) -> Result<Row, String> {
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    serde_json::from_slice(text).map_err(|error| format!("is not a JSON object: {error}"))
}

/// The form of a file by its first line.
fn begin(text: &[u8], rows: &mut Rows<'_>, findings: &mut Findings) -> Result<Form, Flaw> {
    let row = parse(text)?;
    let keys: Vec<String> = row.0.iter().map(|(key, _)| key.clone()).collect();
    let columns = Columns::named(&keys.iter().map(String::as_str).collect::<Vec<_>>())?;
    let mut values = Vec::new();
    let lengths = pixels(&row, &columns, &mut values)?;
    let size = values.len();
    let columns = rows.begin(columns, size, Shape::of_lists(&lengths)?, findings)?;
    Ok(Form { keys, columns, lengths, size })
}

impl Form {
    fn images(&self, line: u64, text: &[u8]) -> Piece {
        let mut piece = Piece::default();
        let mut values = Vec::new();
        let lines = (line..).zip(text.split(|b| *b == b'\n'));
        for (line, text) in lines.filter(|(_, text)| !is_blank(text)) {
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
            piece.push(line, &label(&row.0[self.columns.label].1), image);
        }
        piece
    }

    /// The object of a line with its keys in the order of the first.
    fn row(&self, text: &[u8]) -> Result<Row, String> {
        let row = parse(text)?;
        if row.0.iter().map(|(key, _)| key).eq(&self.keys) {
            return Ok(row);
        }
        let mut pairs: HashMap<String, Value> = row.0.into_iter().collect();
        let found = self.keys.iter().map(|key| {
            let value = pairs.remove(key).ok_or_else(|| format!("lacks `{}`", excerpt(key)))?;
            Ok((key.clone(), value))
        });
        let found = found.collect::<Result<_, String>>()?;
        match pairs.keys().next() {
            Some(key) => Err(format!("has `{}`, which the first line lacks", excerpt(key))),
            None => Ok(Row(found)),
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
fn pixels(row: &Row, columns: &Columns, out: &mut Vec<f32>) -> Result<Vec<usize>, String> {
    let mut lengths = Vec::new();
    for &at in &columns.pixels {
        let (key, value) = &row.0[at];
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
