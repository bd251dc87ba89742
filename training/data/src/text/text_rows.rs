//! Reads corpora that have one document per row: under a key in JSON Lines, or in a Parquet column.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use parquet::basic::ConvertedType;
use parquet::record::Field;
use rayon::prelude::*;
use table_reader::ParquetFile;
use table_reader::parquet::corruption_message;

use crate::error::DataError;
use crate::findings::ChannelFindings;
use crate::text::json_rows::{
    CONVERSATION_KEYS, ROW_FORMAT_HINT, RowFormat, TEXT_COLUMN_HINT, TEXT_KEYS,
    may_be_training_data, without_non_finite,
};
use crate::text::layout::{TextDocument, TextLayout};
use crate::text::parquet_rows::ParquetRows;

/// Rows parsed at once.
const BATCH_ROWS: usize = 1024;
/// Limits how many unused keys per file get their own warning.
const MAX_KEY_WARNINGS: usize = 16;
/// The columns that conversations, completions and tokenized rows are made of.
#[rustfmt::skip]
const ROW_COLUMNS: [&str; 14] = [
    "messages", "conversations", "conversation", "prompt", "completion", "system", "tools",
    "functions", "chat_template_kwargs", "input_ids", "attention_mask", "labels", "text", "content",
];

fn open_parquet(path: &Path) -> Result<ParquetFile, String> {
    let file = File::open(path).map_err(corruption_message)?;
    ParquetFile::from_file(file).map_err(corruption_message)
}

/// Returns the position of the text among the leaf columns, and its name.
fn find_text_column<'a>(
    file: &ParquetFile,
    layout: TextLayout<'a>,
) -> Result<(usize, &'a str), String> {
    let names: Vec<&'a str> = layout.text_column.map_or_else(|| TEXT_KEYS.to_vec(), |it| vec![it]);
    let columns = file.metadata.file_metadata().schema_descr().columns();
    let column = names.iter().find_map(|name| {
        let position = columns.iter().position(|column| {
            column.path().parts() == [*name]
                && matches!(column.converted_type(), ConvertedType::UTF8 | ConvertedType::JSON)
        });
        Some((position?, *name))
    });

    column.ok_or_else(|| {
        let mut found = file.column_names();
        found.truncate(8);
        format!(
            "has no column `{}` of strings (found `{:.200}`): {TEXT_COLUMN_HINT}, or \
             {ROW_FORMAT_HINT}",
            names.join("` or `"),
            found.join("`, `")
        )
    })
}

/// Reads the documents in one row-based file.
pub(crate) struct TextRowReader<'a> {
    /// Used in messages.
    pub(crate) file_name: &'a str,
    pub(crate) layout: TextLayout<'a>,
    pub(crate) findings: &'a mut ChannelFindings,
    pub(crate) on_text: &'a mut dyn FnMut(TextDocument) -> Result<(), DataError>,
}

impl TextRowReader<'_> {
    /// Reads numbered JSON rows. `unit` ("line" or "item") labels the numbers in messages.
    pub(crate) fn read_json<'r>(
        &mut self,
        mut rows: impl Iterator<Item = (u64, &'r str)>,
        unit: &str,
        row_format: RowFormat,
    ) -> Result<(), DataError> {
        let layout = self.layout;
        let mut reported_keys = BTreeSet::<String>::new();
        loop {
            let batch: Vec<(u64, &str)> = rows.by_ref().take(BATCH_ROWS).collect();
            if batch.is_empty() {
                return Ok(());
            }

            let texts = batch.par_iter().map(|(row_number, row)| {
                let row = without_non_finite(row, layout);
                (
                    *row_number,
                    (row_format.read_row(&row, layout), row_format.ignored_keys(&row, layout)),
                )
            });
            for (row_number, (text, ignored_keys)) in texts.collect::<Vec<_>>() {
                for key in ignored_keys {
                    let message =
                        if reported_keys.len() < MAX_KEY_WARNINGS || reported_keys.contains(&key) {
                            let message =
                                format!("the key `{key:.80}` is not used, so it is not trained on");
                            reported_keys.insert(key);
                            message
                        } else {
                            "further keys are not used".to_owned()
                        };
                    self.findings
                        .warn_at(&message, format!("{} {unit} {row_number}", self.file_name));
                }
                self.handle_row(text, &format!("{unit} {row_number}"))?;
            }
        }
    }

    /// Reads a local Parquet file.
    pub(crate) fn read_parquet(&mut self, path: &Path) -> Result<(), DataError> {
        match open_parquet(path) {
            Ok(file) => {
                if self.read_parquet_rows(&file, BATCH_ROWS)? {
                    self.findings.count_used_file();
                }
            }
            Err(reason) => self.findings.record_unusable_file(&reason, self.file_name),
        }
        Ok(())
    }

    /// Reads the rows. Returns `false` after recording that the file is unusable.
    pub(super) fn read_parquet_rows(
        &mut self,
        file: &ParquetFile,
        batch_rows: usize,
    ) -> Result<bool, DataError> {
        let has_structure = file.column_names().into_iter().any(|name| {
            CONVERSATION_KEYS.contains(&name) || ["completion", "input_ids"].contains(&name)
        });
        if !has_structure || self.layout.trusts_names() || self.layout.text_column.is_some() {
            return self.read_text_column(file, batch_rows);
        }

        let mut reader = ParquetRows::new(file, &ROW_COLUMNS);
        let mut rows = match reader.read(batch_rows) {
            Ok(rows) if rows.is_empty() => return Ok(true),
            Ok(rows) => rows,
            Err(error) => return self.reject_file(&corruption_message(error)),
        };
        let row_format = match RowFormat::detect(rows.iter().map(String::as_str), self.layout) {
            Ok(None | Some(RowFormat::Text(_))) => return self.read_text_column(file, batch_rows),
            Ok(Some(row_format)) => row_format,
            Err(reason) => return self.reject_file(&reason),
        };
        self.warn_about_unused_columns(file, &ROW_COLUMNS);

        let mut first_number = 1u64;
        while !rows.is_empty() {
            let numbered_rows = (first_number..).zip(rows.iter().map(String::as_str));
            self.read_json(numbered_rows, "row", row_format)?;
            first_number += rows.len() as u64;
            rows = match reader.read(batch_rows) {
                Ok(rows) => rows,
                Err(error) => return self.reject_file(&corruption_message(error)),
            };
        }
        Ok(true)
    }

    fn reject_file(&mut self, reason: &str) -> Result<bool, DataError> {
        self.findings.record_unusable_file(reason, self.file_name);
        Ok(false)
    }

    fn warn_about_unused_columns(&mut self, file: &ParquetFile, used_names: &[&str]) {
        if self.layout.tuning.is_none() || self.layout.text_column.is_some() {
            return;
        }
        let mut names = file.column_names();
        names.retain(|name| !used_names.contains(name) && may_be_training_data(name));
        for name in names.into_iter().take(MAX_KEY_WARNINGS) {
            let message = format!("the column `{name:.80}` is not used, so it is not trained on");
            self.findings.warn_at(&message, self.file_name.into());
        }
    }

    fn read_text_column(
        &mut self,
        file: &ParquetFile,
        batch_rows: usize,
    ) -> Result<bool, DataError> {
        let (column, name) = match find_text_column(file, self.layout) {
            Ok(column) => column,
            Err(reason) => return self.reject_file(&reason),
        };
        self.warn_about_unused_columns(file, &[name]);

        let mut column = file.column(column);
        let mut row_numbers = 1u64..;
        loop {
            let texts = column.read(batch_rows, |field| match field {
                Field::Str(text) => Some(text),
                _ => None,
            });
            let Ok(texts) = texts.map_err(|e| {
                self.findings.record_unusable_file(&corruption_message(e), self.file_name)
            }) else {
                return Ok(false);
            };
            if texts.values.is_empty() {
                return Ok(true);
            }

            for (text, row) in texts.values.into_iter().zip(&mut row_numbers) {
                let text = text.map(TextDocument::from).ok_or_else(|| "has no text".into());
                self.handle_row(text, &format!("row {row}"))?;
            }
        }
    }

    fn handle_row(
        &mut self,
        text: Result<TextDocument, String>,
        location: &str,
    ) -> Result<(), DataError> {
        let location = || format!("{} {location}", self.file_name);
        match text {
            Err(reason) => self.findings.record_unusable_sample(&reason, location()),
            Ok(text) if text.is_empty() => {
                self.findings.record_skipped_file("an empty text", location())
            }
            // In byte-level data, the zero byte separates documents.
            Ok(text) if text.content.contains('\0') => {
                self.findings.record_unusable_sample("the text contains a NUL byte", location());
            }
            Ok(text) => {
                let length =
                    text.sequences.iter().map(|sequence| sequence.tokens.len()).max().unwrap_or(0);
                let Some(tuning) = self.layout.tuning.filter(|it| length > it.max_length) else {
                    text.warnings
                        .iter()
                        .for_each(|message| self.findings.warn_at(message, location()));
                    return (self.on_text)(text);
                };

                let message = format!("{} has {length} tokens", location());
                self.findings.record_overlong_sample(
                    message,
                    tuning.max_length,
                    tuning.overlength_hint,
                );
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use parquet::data_type::ByteArrayType;

    use super::*;
    use crate::rows::parquet_writing::{parquet_file, required_column};
    use crate::testing::TestFolder;
    use crate::{FineTuningOptions, SpecialTokens, TextTokenizer};

    #[test]
    fn unused_column_is_reported() {
        let names = ["id", "text", "reply"];
        let schema = names.map(|name| format!("required binary {name} (UTF8);")).concat();
        let columns = names.map(|name| required_column::<ByteArrayType>(vec![name.into()]));
        let folder = TestFolder::with_files(&[("a.parquet", &parquet_file(&schema, &columns, ""))]);

        let tokenizer = &TextTokenizer::byte_level();
        let special_tokens = SpecialTokens { start: None, ends: &[0] };
        let tuning = FineTuningOptions {
            tokenizer,
            special_tokens,
            loss_on_prompts: false,
            max_length: 9,
            overlength_hint: "",
        };
        let layout = TextLayout { tuning: Some(tuning), ..TextLayout::default() };

        let mut findings = ChannelFindings::default();
        TextRowReader {
            file_name: "a.parquet",
            layout,
            findings: &mut findings,
            on_text: &mut |_| Ok(()),
        }
        .read_parquet(&folder.path("a.parquet"))
        .expect("reads");

        let report = format!("{findings:?}");
        assert!(report.contains("`reply` is not used") && !report.contains("`id`"), "{report}");
    }
}
