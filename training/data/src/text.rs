//! Reads text documents from files and folders, in the same order on every machine. Every file is
//! either used or reported as skipped.

pub(crate) mod conversation;
pub(crate) mod crates;
pub(crate) mod examples;
pub(crate) mod json_rows;
pub(crate) mod layout;
pub(crate) mod loss_masking;
mod megatron;
pub(crate) mod pack;
pub(crate) mod packer;
mod parquet_rows;
pub(crate) mod raw;
pub(crate) mod recipe;
mod separator;
pub(crate) mod shards;
pub(crate) mod text_rows;
mod token_rows;
mod token_stream;
pub(crate) mod tokens;
pub(crate) mod tools;

use std::io::Read;
use std::path::{Path, PathBuf};

use encoding_rs::{Encoding, UTF_8};
use serde_json::value::RawValue;
use table_reader::{DecodedContent, decode_as};

use crate::error::DataError;
use crate::files::dataset_files::{
    ListedFile, SHARD_EXTENSIONS, is_named_like_corpus, select_text_files,
};
use crate::files::limits::MAX_CHANNEL_BYTES;
use crate::files::source::{DataSource, has_extension, message_without_path};
use crate::files::walk::walk_files;
use crate::findings::ChannelFindings;
use crate::text::json_rows::{
    ROW_FORMAT_HINT, RowFormat, TEXT_COLUMN_HINT, TEXT_KEYS, describe_missing_key,
    describe_unrecognized_rows, parse_concatenated_objects, resembles_object,
};
use crate::text::layout::{TextDocument, TextLayout};
use crate::text::text_rows::TextRowReader;

/// Separates documents in byte-level data. Documents never contain this byte.
pub const DOCUMENT_SEPARATOR: u8 = 0;

/// Number of leading rows used to detect a file's row format.
const FORMAT_DETECTION_ROWS: usize = 100;

/// A file that may hold text.
#[derive(Debug)]
pub(crate) struct TextFile {
    pub(crate) path: PathBuf,
    /// The name used in messages.
    name: String,
    /// Whether the file must hold text: the user named it, or it has a name such as `a.jsonl`.
    expects_text: bool,
    /// Applies unless the file has a byte order mark.
    encoding: &'static Encoding,
}

/// Says which files of a folder are read.
pub(crate) struct FileFilter<'a> {
    /// Without the dot. Empty means all.
    pub(crate) extensions: &'a [String],
    /// Recognizes the file that is being written.
    pub(crate) is_output: &'a dyn Fn(&Path) -> bool,
    /// See [`TextLayout::reads_all_files`].
    pub(crate) reads_all_files: bool,
    pub(crate) allow_skipped: bool,
}

/// Lists the files under `inputs`, in input order and then by name. A file that is itself an input
/// is included whatever its name.
pub(crate) fn collect_text_files(
    inputs: &[DataSource<'_>],
    filter: &FileFilter<'_>,
    findings: &mut ChannelFindings,
) -> Result<Vec<TextFile>, DataError> {
    let mut files = Vec::new();
    for input in inputs.iter().filter(|input| !(filter.is_output)(input.path)) {
        // With several inputs, relative names could be ambiguous.
        let display_name = |path: &Path| match inputs {
            [_] => input.relative_name(path),
            _ => path.display().to_string(),
        };

        let encoding = input.encoding()?;
        if !input.is_folder()? {
            let path = input.path.to_owned();
            let name = display_name(input.path);
            files.push(TextFile { path, name, expects_text: true, encoding });
            continue;
        }

        let mut listing = Vec::new();
        for path in walk_files(input, findings)? {
            if !matches_extensions(&path, filter.extensions) {
                findings.record_skipped_file("a different file extension", display_name(&path));
            } else if !(filter.is_output)(&path) {
                let bytes = path.metadata().map_or(0, |metadata| metadata.len());
                let path = path.strip_prefix(input.path).unwrap_or(&path).to_owned();
                listing.push(ListedFile { path, bytes });
            }
        }

        let selected = match filter.reads_all_files {
            true => Vec::from_iter(0..listing.len()),
            false => select_text_files(input, &listing, filter.allow_skipped, findings)?,
        };
        for file in selected {
            let path = input.path.join(&listing[file].path);
            let name = display_name(&path);
            let expects_text = !filter.reads_all_files && is_named_like_corpus(&path);
            files.push(TextFile { path, name, expects_text, encoding });
        }
    }
    Ok(files)
}

/// Lists the files of a channel that is loaded into memory.
pub(crate) fn collect_channel_files(
    source: &DataSource<'_>,
    layout: TextLayout<'_>,
    allow_skipped: bool,
    findings: &mut ChannelFindings,
) -> Result<Vec<TextFile>, DataError> {
    let reads_all_files = layout.reads_all_files;
    let filter = FileFilter {
        extensions: &[],
        is_output: &|_: &Path| false,
        reads_all_files,
        allow_skipped,
    };
    let files = collect_text_files(&[*source], &filter, findings)?;

    // Even `allow_skipped` must not turn a folder of shards into its log file.
    let is_named_like_shard = |file: &TextFile| has_extension(&file.path, &SHARD_EXTENSIONS);
    if !reads_all_files
        && let Some(other) = files.iter().find(|file| !is_named_like_shard(file))
        && let Some(shard) = files.iter().find(|file| is_named_like_shard(file) && file.is_shard())
    {
        return Err(source.malformed(format!(
            "holds tokenized data, such as `{}`, but also `{}`; expected either tokens or text: \
             move the files that you do not want to train on elsewhere",
            shard.name, other.name
        )));
    }
    Ok(files)
}

fn matches_extensions(path: &Path, extensions: &[String]) -> bool {
    extensions.is_empty()
        || path
            .extension()
            .is_some_and(|extension| extensions.iter().any(|e| extension == e.as_str()))
}

impl TextFile {
    fn is_shard(&self) -> bool {
        let Ok(file) = std::fs::File::open(&self.path) else { return false };
        let mut head = Vec::new();
        file.take(pack::HEADER_BYTES as u64).read_to_end(&mut head).is_ok()
            && shards::has_shard_signature(&head)
    }

    /// Calls `on_text` with the file's content, or once per row for JSON Lines and Parquet files.
    ///
    /// # Errors
    /// Fails only if `on_text` does. Problems with the file are recorded in `findings`.
    pub(crate) fn read(
        &self,
        layout: TextLayout<'_>,
        findings: &mut ChannelFindings,
        on_text: &mut dyn FnMut(TextDocument) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let name = self.name.as_str();
        let source = DataSource::channel(name, &self.path);
        // With `reads_all_files`, the documents must stay those that stored jobs began with.
        if layout.reads_all_files && !self.expects_text && source.is_archive_or_xz() {
            self.record_not_text(findings);
            return Ok(());
        }
        if has_extension(&self.path, &["parquet"])
            || (!layout.trusts_names() && source.is_parquet())
        {
            return TextRowReader { file_name: name, layout, findings, on_text }
                .read_parquet(&self.path);
        }

        let content = match source.read(MAX_CHANNEL_BYTES) {
            Ok(bytes) if !layout.reads_all_files && shards::has_shard_signature(&bytes) => {
                findings.has_skipped_bin_or_idx |= has_extension(&self.path, &["bin", "idx"]);
                DecodedContent::Damaged("holds tokens, expected text".into())
            }
            Ok(bytes) => decode_as(bytes, self.encoding),
            Err(error) => {
                findings.has_oversized_file |= matches!(error, DataError::TooLarge { .. });
                DecodedContent::Damaged(message_without_path(error))
            }
        };
        self.read_decoded(content, layout, findings, on_text)
    }

    fn read_decoded(
        &self,
        content: DecodedContent,
        layout: TextLayout<'_>,
        findings: &mut ChannelFindings,
        on_text: &mut dyn FnMut(TextDocument) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let name = self.name.as_str();
        match content {
            DecodedContent::Text(text, _) if text.is_empty() => {
                findings.record_skipped_file("empty", name)
            }
            DecodedContent::Text(text, encoding) => {
                findings.count_used_file();
                if encoding != UTF_8 {
                    findings.note_file(&format!("read as {}", encoding.name()), name);
                }
                return self.read_text(text, layout, findings, on_text);
            }
            DecodedContent::NotText => self.record_not_text(findings),
            DecodedContent::Damaged(reason) => findings.record_unusable_file(&reason, name),
        }
        Ok(())
    }

    fn record_not_text(&self, findings: &mut ChannelFindings) {
        findings.has_skipped_bin_or_idx |= has_extension(&self.path, &["bin", "idx"]);
        match self.expects_text {
            true => findings.record_unusable_file("not text", &self.name),
            false => findings.record_skipped_file("not text", &self.name),
        }
    }

    fn is_named_like_json(&self, layout: TextLayout<'_>) -> bool {
        // With `reads_all_files`, the documents must stay those that stored jobs began with.
        let is_zstd = self.path.extension().is_some_and(|extension| extension == "zstd");
        has_extension(&self.path, &["json", "jsonl", "ndjson"])
            && !(is_zstd && layout.trusts_names())
    }

    /// Returns whether the file, which starts with `text`, must be read as JSON rows.
    fn holds_rows(&self, text: &str, layout: TextLayout<'_>) -> bool {
        if self.is_named_like_json(layout) || layout.trusts_names() {
            return self.is_named_like_json(layout);
        }

        let lines = text.lines().filter(|line| !line.trim().is_empty());
        let lines: Vec<&str> = lines.take(FORMAT_DETECTION_ROWS).collect();
        let object_count = lines.iter().filter(|line| resembles_object(line)).count();
        let is_known = |rows: &[&str]| RowFormat::detect(rows.iter().copied(), layout) != Ok(None);
        if 2 * object_count > lines.len() {
            // A mistyped key must not turn the rows into plain text.
            if layout.text_column.is_some() {
                return true;
            }
            // The name `.txt` asks for unknown JSON to be plain text.
            return (object_count > 1 && !has_extension(&self.path, &["txt"])) || is_known(&lines);
        }

        let list = text
            .trim_start()
            .starts_with('[')
            .then(|| serde_json::from_str::<Vec<&RawValue>>(text));
        let Some(Ok(items)) = list else { return false };
        let items: Vec<&str> =
            items.into_iter().take(FORMAT_DETECTION_ROWS).map(RawValue::get).collect();
        is_known(&items)
            || (layout.text_column.is_some() && items.iter().any(|item| resembles_object(item)))
    }

    /// Rejects a table of texts, whose separators and other columns a model would learn.
    fn check_not_table(&self, text: &str, layout: TextLayout<'_>) -> Result<(), String> {
        if layout.trusts_names() || !has_extension(&self.path, &["csv", "tsv"]) {
            return Ok(());
        }

        let header = text.lines().next().unwrap_or_default().to_lowercase();
        let mut names = header.split([',', ';', '\t']).map(|name| name.trim_matches(['"', ' ']));
        let has_text_column =
            names.any(|name| TEXT_KEYS.contains(&name) || ["prompt", "messages"].contains(&name));
        if has_text_column || layout.text_column.is_some() || layout.special_tokens.is_some() {
            return Err(format!(
                "is a table, expected text, JSON lines or Parquet: {ROW_FORMAT_HINT}, or rename it \
                 to .txt to train on it as plain text"
            ));
        }
        Ok(())
    }

    fn read_text(
        &self,
        text: String,
        layout: TextLayout<'_>,
        findings: &mut ChannelFindings,
        on_text: &mut dyn FnMut(TextDocument) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let name = self.name.as_str();
        if !self.holds_rows(&text, layout) {
            if let Err(reason) = self.check_not_table(&text, layout) {
                findings.record_unusable_file(&reason, name);
                return Ok(());
            }
            return on_text(text.into());
        }

        let is_list = !layout.texts_only && text.trim_start().starts_with('[');
        let list = match is_list {
            true => serde_json::from_str::<Vec<&RawValue>>(&text).ok(),
            // Stored jobs accept concatenated JSON objects only if they fine-tune, and must resume on
            // the same data.
            false
                if layout.trusts_names() && layout.special_tokens.and(layout.tuning).is_none() =>
            {
                None
            }
            false => parse_concatenated_objects(&text),
        };
        let (unit, mut rows): (_, Box<dyn Iterator<Item = (u64, &str)>>) = match &list {
            Some(list) => ("item", Box::new((1..).zip(list.iter().map(|item| item.get())))),
            None => {
                let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
                ("line", Box::new(lines))
            }
        };

        let first_rows: Vec<_> = rows.by_ref().take(FORMAT_DETECTION_ROWS).collect();
        match RowFormat::detect(first_rows.iter().map(|(_, row)| *row), layout) {
            Ok(Some(row_format)) => {
                findings.note_file(&row_format.description(layout), name);
                let mut reader = TextRowReader { file_name: name, layout, findings, on_text };
                return reader.read_json(first_rows.into_iter().chain(rows), unit, row_format);
            }
            Err(reason) => findings.record_unusable_file(&reason, name),
            Ok(None) if first_rows.is_empty() && !layout.trusts_names() => {
                findings.record_skipped_file("empty", name)
            }
            // Training on raw JSON syntax is almost certainly a mistake.
            Ok(None) if layout.special_tokens.is_some() || !layout.trusts_names() => {
                let detail = describe_unrecognized_rows(
                    &text,
                    first_rows.first().map_or("", |(_, row)| row),
                );
                let reason = match layout.text_column {
                    Some(key) => describe_missing_key(key, &detail),
                    None => format!(
                        "has no rows in a known format{detail}: {TEXT_COLUMN_HINT}, {ROW_FORMAT_HINT}, or rename it to .txt to train on it as plain text"
                    ),
                };
                findings.record_unusable_file(&reason, name);
            }
            Ok(None) => {
                drop(rows);
                return on_text(text.into());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use api_job::data_report::ChannelReport;
    use parquet::data_type::{ByteArrayType, Int32Type};

    use super::*;
    use crate::rows::parquet_writing::{column_with_levels, parquet_file, required_column};
    use crate::testing::{TestFolder, gzip};

    /// The line `{"text": "some text"}`, compressed with xz.
    const XZ_ROW: &[u8] = b"\
        \xfd\x37\x7a\x58\x5a\x00\x00\x01\x69\x22\xde\x36\x02\x00\x21\x01\x0c\x00\x00\x00\
        \x8f\x98\x41\x9c\x01\x00\x15\x7b\x22\x74\x65\x78\x74\x22\x3a\x20\x22\x73\x6f\x6d\
        \x65\x20\x74\x65\x78\x74\x22\x7d\x0a\x00\x00\x00\x58\x07\xea\xff\x00\x01\x2a\x16\
        \x52\xcc\x39\xbb\x90\x42\x99\x0d\x01\x00\x00\x00\x00\x01\x59\x5a";

    /// Returns the documents, the report, and the error that a job without `allow_skipped` would
    /// get.
    fn read_texts(folder: &TestFolder, file: &str) -> (Vec<String>, ChannelReport, Option<String>) {
        let path = folder.path(file);
        let source = DataSource::channel("train", &path);
        let mut findings = ChannelFindings::new(&source);
        let mut texts = Vec::new();
        for file in collect_channel_files(&source, TextLayout::default(), true, &mut findings)
            .expect("lists")
        {
            let mut collect = |text: TextDocument| {
                texts.push(text.content);
                Ok(())
            };
            file.read(TextLayout::default(), &mut findings, &mut collect).expect("reads");
        }

        let count = texts.len() as u64;
        let error = findings.check_skipped(&source, count, false).err().map(|e| e.to_string());
        (texts, findings.into_text_report(count, count), error)
    }

    #[test]
    fn fine_tuning_rows_are_read_or_reported() {
        let row = r#"{"prompt": "a", "completion": "b"}"#;
        let pretty_json = "{\n  \"prompt\": \"a\",\n  \"completion\": \"b\"\n}\n";
        let tokenizer = &crate::TextTokenizer::byte_level();
        let special_tokens = crate::SpecialTokens { start: None, ends: &[0] };
        let tuning = crate::FineTuningOptions {
            tokenizer,
            special_tokens,
            loss_on_prompts: false,
            max_length: 9,
            overlength_hint: "",
        };
        let layout = TextLayout {
            special_tokens: Some(special_tokens),
            tuning: Some(tuning),
            ..TextLayout::default()
        };

        for (name, content, expected_count, expected) in [
            ("a.jsonl", pretty_json.repeat(2), 2, "is a separate text"),
            ("a.jsonl", format!("{row}\r{row}\r"), 2, "is a separate text"),
            ("a.jsonl", format!("{row}\n{{\"text\": \"a\"}}"), 1, "line 2: has no `prompt`"),
            ("a.json", format!("[\n{pretty_json},]"), 0, "at line 6 column 2"),
            ("a.json", format!("{{\"data\": [{row}]}}"), 0, "keys of the first row: `data`"),
            ("a.txt", row.into(), 1, "is a separate text"),
            ("a.csv", "prompt,completion\na,b".into(), 0, "is a table"),
        ] {
            let folder = TestFolder::with_files(&[(name, content.as_bytes())]);
            let file = TextFile {
                path: folder.path(name),
                name: name.into(),
                expects_text: true,
                encoding: UTF_8,
            };
            let mut findings = ChannelFindings::default();
            let mut text_count = 0;
            let mut collect = |_| {
                text_count += 1;
                Ok(())
            };
            file.read(layout, &mut findings, &mut collect).expect("reads");

            let report = format!("{findings:?}");
            assert!(
                text_count == expected_count && report.contains(expected),
                "{content}: {report}"
            );
        }
    }

    #[test]
    fn every_file_is_used_or_reported() {
        let folder = TestFolder::with_files(&[
            ("a.txt", "\u{feff}plain\r\n".as_bytes()),
            ("c.md", b"\xff\xfeh\0i\0"),
            ("d.txt", &gzip(b"packed")),
            ("e.txt", b""),
            ("f.png", b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR"),
            ("i.csv", b"a,b\n1,2\n"),
        ]);

        let (texts, report, error) = read_texts(&folder, "");
        let expected = ["plain\r\n", "hi", "packed", "a,b\n1,2\n"];
        assert_eq!((texts, error), (expected.map(str::to_owned).to_vec(), None));
        assert_eq!(
            report.to_string(),
            "train: 4 tokens in 4 samples, from 4 files\n  \
             note: read as UTF-16LE: c.md\n  \
             left out: 1 (empty): e.txt\n  \
             left out: 1 (not text): f.png"
        );

        // An explicitly named file must contain text.
        let (texts, _, error) = read_texts(&folder, "f.png");
        assert!(texts.is_empty() && error.expect("refused").contains("not text"));

        // An archive may hold data, so it is not skipped.
        folder.write("g.zip", b"PK\x03\x04and so on");
        let error = read_texts(&folder, "").2.expect("refused");
        assert!(error.contains("a zip archive: unpack it first"), "{error}");
    }

    #[test]
    fn corrupt_text_files_are_rejected() {
        let pointer = b"version https://git-lfs.github.com/spec/v1\noid sha256:0\n";
        let invalid_utf8 = "größer über ".repeat(9).replacen('b', "\u{1}", 1).into_bytes();
        let invalid_utf8: Vec<u8> =
            invalid_utf8.iter().map(|b| if *b == 1 { 0xff } else { *b }).collect();
        let gzipped = gzip(b"packed".repeat(99));
        let files: [(&str, &[u8], &str); 3] = [
            ("a.txt", &invalid_utf8, "`a.txt`: damaged UTF-8 text at byte 11"),
            ("b.txt", pointer, "Git LFS pointer"),
            ("c.txt.gz", &gzipped[..gzipped.len() - 9], "`c.txt.gz`: cannot be read"),
        ];

        for (name, content, message) in files {
            let folder = TestFolder::with_files(&[(name, content), ("z.txt", b"text")]);
            let (texts, report, error) = read_texts(&folder, "");
            let error = error.expect("refused");
            assert!(error.contains(message) && error.contains("allow_skipped"), "{error}");
            assert_eq!((texts.concat(), report.left_out[0].count), ("text".to_owned(), 1));
        }
    }

    #[test]
    fn rows_of_json_lines_are_texts() {
        let lines = "\u{feff}{\"id\": 1, \"text\": \"one\\nline\"}\n\n{\"text\": \"two\"}\r\n";
        let document = b"{\n  \"text\": \"a document\"\n}\n";
        let folder = TestFolder::with_files(&[
            ("a.jsonl", lines.as_bytes()),
            ("b.json.gz", &gzip(b"{\"content\": \"three\", \"text\": null}\n{\"content\": \"\"}")),
            ("c.json", document),
            ("d.txt", b"{\"words\": []}\n"),
            ("e.txt", b"{\"text\": \"four\"}\n"),
        ]);

        let (texts, report, error) = read_texts(&folder, "");
        assert_eq!(texts, ["one\nline", "two", "three", "a document", "{\"words\": []}\n", "four"]);
        assert!(report.notes[0].starts_with("each `text` is a separate text: a.jsonl"), "{report}");
        assert_eq!(report.notes[1], "each `content` is a separate text: b.json.gz");
        assert_eq!(report.left_out[0].to_string(), "1 (an empty text): b.json.gz line 2");
        assert_eq!(error, None);

        let lines =
            [lines, "{\"text\": 3}\n{\"text\": \"cut o", "\n{\"text\": \"\\u0000\"}"].concat();
        let (texts, report, error) =
            read_texts(&TestFolder::with_files(&[("a.jsonl", lines.as_bytes())]), "");
        assert_eq!(texts, ["one\nline", "two"]);
        let expected_skipped = [
            "a.jsonl line 4: has no text",
            "a.jsonl line 5: has no text",
            "a.jsonl line 6: the text contains a NUL byte",
        ];
        assert_eq!(report.left_out[0].names, expected_skipped);
        let error = error.expect("refused");
        assert!(error.contains("3 of 5 samples") && error.contains("line 4"), "{error}");
    }

    #[test]
    fn rows_are_recognized_by_their_content() {
        let rows = r#"{"score": NaN, "text": "a \" NaN"}
            {"text": "b", "low": -Infinity}"#;
        let after_bad_row = format!("{{\"text\": null}}\n{rows}");
        let pzstd =
            [b"\x50\x2a\x4d\x18\0\0\0\0".to_vec(), zstd::encode_all(rows.as_bytes(), 1).unwrap()]
                .concat();

        for (name, content) in [
            ("part-1", rows.as_bytes()),
            ("a.jsonl.1", rows.as_bytes()),
            ("a.jsonl", after_bad_row.as_bytes()),
            ("a.jsonl.zstd", pzstd.as_slice()),
        ] {
            let texts = read_texts(&TestFolder::with_files(&[(name, content)]), "").0;
            assert_eq!(texts, ["a \" NaN", "b"], "{name}");
        }
    }

    #[test]
    fn xz_files_are_loaded_and_streamed() {
        let folder = TestFolder::with_files(&[("a.jsonl.xz", XZ_ROW)]);
        let stream = crate::InMemoryFiles::shared([("a.jsonl.xz", XZ_ROW.to_vec())]);
        let path = folder.path("");
        let loaded = crate::Channel::new("train", &path);

        for channel in [loaded, crate::Channel { stream: Some(&stream), ..loaded }] {
            let dataset = crate::open_tokens(&channel, 1, 256).expect("opens");
            assert_eq!(crate::Dataset::report(&dataset).tokens, Some(9));
        }
    }

    #[test]
    fn text_under_another_key_needs_text_column() {
        let rows = br#"{"id": 1, "raw_content": "some text"}"#;
        let folder = TestFolder::with_files(&[("a.json.gz", &gzip(rows))]);
        let error = read_texts(&folder, "").2.expect("refused");
        assert!(error.contains("`raw_content`") && error.contains("text_column"), "{error}");

        let layout = TextLayout { text_column: Some("raw_content"), ..TextLayout::default() };
        let tokenizer = crate::TextTokenizer::byte_level();
        let path = folder.path("");
        let channel = crate::Channel::new("train", &path);
        let dataset = crate::open_text(&channel, 1, 256, &tokenizer, layout).expect("opens");
        assert_eq!(crate::Dataset::report(&dataset).tokens, Some(9));
    }

    #[test]
    fn prompt_and_chat_rows_are_read_or_rejected() {
        let pair = br#"{"prompt": "a", "completion": "b"}"#;
        let list = b"[\n {\"text\": \"c\"},\n {\"text\": \"d\"}\n]";
        let (texts, _, error) =
            read_texts(&TestFolder::with_files(&[("a.jsonl", pair), ("b.json", list)]), "");
        assert_eq!((texts.join("|").as_str(), error), ("ab|c|d", None));

        for (content, expected) in [
            (r#"{"messages": [{"role": "user", "content": "a"}]}"#, "need a chat template"),
            (r#"[{"instruction": "a", "output": "b"}]"#, "rows of `instruction` and `output`"),
            (r#"{"role": "user", "content": "a"}"#, "rows of `role` and `content`"),
        ] {
            let error = read_texts(&TestFolder::with_files(&[("a.json", content.as_bytes())]), "")
                .2
                .expect(content);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn rows_of_parquet_files_are_texts() {
        let write = |name: &str, texts: Vec<Option<&str>>| {
            let ids = required_column::<Int32Type>((0..texts.len() as i32).collect());
            let definitions = texts.iter().map(|text| i16::from(text.is_some())).collect();
            let texts = texts.into_iter().flatten().map(Into::into).collect();
            let texts = column_with_levels::<ByteArrayType>(texts, definitions, Vec::new());
            let schema = format!("required int32 id; optional binary {name} (UTF8);");
            parquet_file(&schema, &[ids, texts], "")
        };

        let many_rows: Vec<Option<&str>> = (0..1500).map(|_| Some("ö")).collect();
        let folder = TestFolder::with_files(&[
            ("a.parquet", &write("text", vec![Some("one"), None, Some("two")])),
            ("b.parquet", &write("content", many_rows)),
        ]);

        let (texts, report, error) = read_texts(&folder, "");
        assert_eq!((texts.len(), texts[..3].concat()), (1502, "onetwoö".to_owned()));
        assert_eq!((report.files, error), (2, None));
        assert_eq!(
            report.left_out[0].to_string(),
            "1 (cannot be used): a.parquet row 2: has no text"
        );

        let without_text_column = write("label", vec![Some("one")]);
        let intact_file = write("text", vec![Some("one")]);
        for (content, message) in [
            (without_text_column.as_slice(), "has no column `text`"),
            (&intact_file[..intact_file.len() - 9], "cannot be read as Parquet"),
        ] {
            let error = read_texts(&TestFolder::with_files(&[("a.parquet", content)]), "")
                .2
                .expect("refused");
            assert!(error.contains(message), "{error}");
        }
    }
}
