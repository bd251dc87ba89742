//! Texts that are rows of a file, as in many corpora for language models: a key in JSON lines, or a
//! column of a Parquet file.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use parquet::basic::ConvertedType;
use parquet::record::Field;
use rayon::prelude::*;
use sniff::ParquetFile;

use crate::error::DataError;
use crate::findings::Findings;
use crate::text::json_rows::{EXPECTED, NAMES, Shape, may_matter};
use crate::text::layout::{Text, TextLayout};

/// Rows parsed at once.
const BATCH_ROWS: usize = 1024;
/// Most unused keys of a file that get a warning of their own.
const KEYS_MAX: usize = 16;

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
        let (layout, mut named) = (self.layout, BTreeSet::<String>::new());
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
                    let what = if named.len() < KEYS_MAX || named.contains(&key) {
                        let what = format!("the key `{key:.80}` is not used, so it is not learnt");
                        named.insert(key);
                        what
                    } else {
                        "further keys are not used".to_owned()
                    };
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
        if self.layout.tuning.is_some() {
            let columns = file.metadata.file_metadata().schema_descr().columns();
            let others = columns.iter().enumerate().filter(|(at, _)| *at != column);
            let names: BTreeSet<_> =
                others.filter_map(|(_, it)| it.path().parts().first()).collect();
            for name in names.into_iter().filter(|name| may_matter(name)).take(KEYS_MAX) {
                let what = format!("the column `{name:.80}` is not used, so it is not learnt");
                self.findings.warn_at(&what, self.file.into());
            }
        }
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

#[cfg(test)]
mod tests {
    use parquet::data_type::ByteArrayType;

    use super::*;
    use crate::rows::parquet_writing::{file, values};
    use crate::testing::Folder;
    use crate::{Marks, TextTokenizer, Tuning};

    #[test]
    fn a_column_that_is_not_learnt_is_named() {
        let names = ["id", "text", "reply"];
        let schema = names.map(|name| format!("required binary {name} (UTF8);")).concat();
        let columns = names.map(|name| values::<ByteArrayType>(vec![name.into()]));
        let folder = Folder::of(&[("a.parquet", &file(&schema, &columns, ""))]);
        let (tokenizer, marks) = (&TextTokenizer::bytes(), Marks { start: None, ends: &[0] });
        let tuning = Tuning { tokenizer, marks, counts_all: false, length_max: 9, if_longer: "" };
        let layout = TextLayout { tuning: Some(tuning), ..TextLayout::default() };
        let mut findings = Findings::default();
        TextRows { file: "a.parquet", layout, findings: &mut findings, each: &mut |_| Ok(()) }
            .read_parquet(&folder.path("a.parquet"))
            .expect("reads");
        let report = format!("{findings:?}");
        assert!(report.contains("`reply` is not used") && !report.contains("`id`"), "{report}");
    }
}
