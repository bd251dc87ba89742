//! Texts that are rows of a file, as in many corpora for language models: a key in JSON lines, or a
//! column of a Parquet file.

use std::fs::File;
use std::path::Path;

use parquet::basic::ConvertedType;
use parquet::record::Field;
use rayon::prelude::*;
use serde::Deserialize;
use serde_json::Value;

use crate::error::DataError;
use crate::findings::Findings;
use crate::rows::parquet_file::ParquetFile;

/// Names of the key or column with the text; the first one that a file has is used.
const NAMES: [&str; 2] = ["text", "content"];
/// Rows parsed at once.
const BATCH_ROWS: usize = 1024;

/// The keys of an object that may hold its text. Other keys are not parsed.
#[derive(Deserialize)]
struct Line {
    text: Option<Value>,
    content: Option<Value>,
}

impl Line {
    fn take(line: &str, key: &str) -> Option<String> {
        let Self { text, content } = serde_json::from_str(line).ok()?;
        match if key == NAMES[0] { text } else { content } {
            Some(Value::String(text)) => Some(text),
            _ => None,
        }
    }
}

/// The key of the texts in JSON lines; none if the first line is not an object with a text.
pub(crate) fn json_key(file: &str) -> Option<&'static str> {
    let first = file.lines().find(|line| !line.trim().is_empty())?;
    NAMES.into_iter().find(|key| Line::take(first, key).is_some())
}

/// Opens a Parquet file and finds its column of texts. `Err` holds what is wrong with it.
fn open_parquet(path: &Path) -> Result<(ParquetFile, usize), String> {
    let file = File::open(path).map_err(|e| damaged(&e))?;
    let file = ParquetFile::new(file).map_err(|e| damaged(&e))?;
    let columns = file.metadata.file_metadata().schema_descr().columns();
    let column = NAMES.iter().find_map(|name| {
        columns.iter().position(|column| {
            column.path().parts() == [*name]
                && matches!(column.converted_type(), ConvertedType::UTF8 | ConvertedType::JSON)
        })
    });
    let column = column.ok_or("has no column `text` or `content`")?;
    Ok((file, column))
}

fn damaged(error: &dyn std::fmt::Display) -> String {
    format!("not a complete Parquet file: {error}")
}

/// Reads the texts of a file with rows.
pub(crate) struct TextRows<'a> {
    /// The file's name in messages.
    pub(crate) file: &'a str,
    pub(crate) findings: &'a mut Findings,
    pub(crate) each: &'a mut dyn FnMut(String) -> Result<(), DataError>,
}

impl TextRows<'_> {
    /// Reads JSON lines with a text under `key`.
    pub(crate) fn read_json(&mut self, file: &str, key: &str) -> Result<(), DataError> {
        let mut lines = (1u64..).zip(file.lines()).filter(|(_, line)| !line.trim().is_empty());
        loop {
            let batch: Vec<(u64, &str)> = lines.by_ref().take(BATCH_ROWS).collect();
            if batch.is_empty() {
                return Ok(());
            }
            let texts = batch.par_iter().map(|(at, line)| (*at, Line::take(line, key)));
            for (at, text) in texts.collect::<Vec<_>>() {
                self.add(text, &format!("line {at}"))?;
            }
        }
    }

    /// Reads a Parquet file with a column of texts.
    pub(crate) fn read_parquet(&mut self, path: &Path) -> Result<(), DataError> {
        let (file, column) = match open_parquet(path) {
            Ok(found) => found,
            Err(reason) => {
                self.findings.unusable_file(&reason, self.file);
                return Ok(());
            }
        };
        let mut column = file.column(column);
        let mut rows = 1u64..;
        loop {
            let texts = column.read(BATCH_ROWS, |field| match field {
                Field::Str(text) => Some(text),
                _ => None,
            });
            let Ok(texts) = texts.map_err(|e| self.findings.unusable_file(&damaged(&e), self.file))
            else {
                return Ok(());
            };
            if texts.values.is_empty() {
                break;
            }
            for (text, row) in texts.values.into_iter().zip(&mut rows) {
                self.add(text, &format!("row {row}"))?;
            }
        }
        self.findings.used_file();
        Ok(())
    }

    fn add(&mut self, text: Option<String>, place: &str) -> Result<(), DataError> {
        let place = || format!("{} {place}", self.file);
        match text {
            None => self.findings.unusable_sample("has no text", place()),
            Some(text) if text.is_empty() => self.findings.not_data("an empty text", place()),
            // Where tokens are bytes, this byte separates texts.
            Some(text) if text.contains('\0') => {
                self.findings.unusable_sample("the text has a zero byte", place());
            }
            Some(text) => return (self.each)(text),
        }
        Ok(())
    }
}
