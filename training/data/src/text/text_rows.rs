//! Texts that are rows of a file, as in many corpora for language models: a key in JSON lines, or a
//! column of a Parquet file.

use std::fs::File;
use std::path::Path;

use parquet::basic::ConvertedType;
use parquet::record::Field;
use rayon::prelude::*;
use sniff::ParquetFile;

use crate::error::DataError;
use crate::findings::Findings;
use crate::text::json_rows::{EXPECTED, NAMES, Shape};
use crate::text::layout::{Text, TextLayout};

/// Rows parsed at once.
const BATCH_ROWS: usize = 1024;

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
    let column = column
        .ok_or_else(|| format!("has no column `text` or `content`: add one, or {EXPECTED}"))?;
    Ok((file, column))
}

fn damaged(error: &dyn std::fmt::Display) -> String {
    format!("not a complete Parquet file: {error}")
}

/// Reads the texts of a file with rows.
pub(crate) struct TextRows<'a> {
    /// The file's name in messages.
    pub(crate) file: &'a str,
    pub(crate) layout: TextLayout<'a>,
    pub(crate) findings: &'a mut Findings,
    pub(crate) each: &'a mut dyn FnMut(Text) -> Result<(), DataError>,
}

impl TextRows<'_> {
    /// Reads numbered rows of JSON, which messages call `unit`.
    pub(crate) fn read_json<'r>(
        &mut self,
        mut rows: impl Iterator<Item = (u64, &'r str)>,
        unit: &str,
        shape: Shape,
    ) -> Result<(), DataError> {
        let layout = self.layout;
        loop {
            let batch: Vec<(u64, &str)> = rows.by_ref().take(BATCH_ROWS).collect();
            if batch.is_empty() {
                return Ok(());
            }
            let texts = batch
                .par_iter()
                .map(|(at, row)| (*at, (shape.read(row, layout), shape.unused(row, layout))));
            for (at, (text, unused)) in texts.collect::<Vec<_>>() {
                for key in unused {
                    let what = format!("the key `{key}` is not used, so its text is not learnt");
                    self.findings.warn_at(&what, format!("{} {unit} {at}", self.file));
                }
                self.add(text, &format!("{unit} {at}"))?;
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
                let text = text.map(Text::from).ok_or_else(|| "has no text".into());
                self.add(text, &format!("row {row}"))?;
            }
        }
        self.findings.used_file();
        Ok(())
    }

    fn add(&mut self, text: Result<Text, String>, place: &str) -> Result<(), DataError> {
        let place = || format!("{} {place}", self.file);
        match text {
            Err(reason) => self.findings.unusable_sample(&reason, place()),
            Ok(text) if text.content.is_empty() => self.findings.not_data("an empty text", place()),
            // Where tokens are bytes, this byte separates texts.
            Ok(text) if text.content.contains('\0') => {
                self.findings.unusable_sample("the text has a zero byte", place());
            }
            Ok(text) => {
                let length = text.passages.iter().map(|one| one.tokens.len()).max().unwrap_or(0);
                let Some(tuning) = self.layout.tuning.filter(|it| length > it.length_max) else {
                    text.lost.iter().for_each(|what| self.findings.warn_at(what, place()));
                    return (self.each)(text);
                };
                let what = format!("{} has {length} tokens", place());
                self.findings.long_sample(what, tuning.length_max, tuning.if_longer);
            }
        }
        Ok(())
    }
}
