//! Finds the texts in files and folders, in an order that is the same on every machine. Every file
//! is used or listed in the findings.

pub(crate) mod answers;
pub(crate) mod conversation;
pub(crate) mod crates;
pub(crate) mod examples;
pub(crate) mod json_rows;
pub(crate) mod layout;
pub(crate) mod pack;
pub(crate) mod packer;
pub(crate) mod recipe;
pub(crate) mod text_rows;
pub(crate) mod tokens;
pub(crate) mod tools;

use std::path::{Path, PathBuf};

use encoding_rs::UTF_8;
use serde_json::value::RawValue;
use sniff::{Content, decode};

use crate::error::DataError;
use crate::files::limits::CHANNEL_BYTES_MAX;
use crate::files::source::{Source, has_extension, message_of};
use crate::files::walk::walk;
use crate::findings::Findings;
use crate::text::json_rows::{EXPECTED, Shape, instead_of_rows, loose_objects};
use crate::text::layout::{Text, TextLayout};
use crate::text::text_rows::TextRows;

/// The byte between two texts of byte-level tokens; no text holds it.
pub const SEPARATOR: u8 = 0;

/// The first rows of a file, which show what its rows hold.
const SHAPE_ROWS: usize = 10;

/// A file that may hold text.
#[derive(Debug)]
pub(crate) struct TextFile {
    pub(crate) path: PathBuf,
    /// Its name in messages.
    name: String,
    /// Whether the user named this file, and so expects text in it.
    is_input: bool,
}

/// Files under `inputs`: inputs in the given order, folders walked in order of names. `extensions`
/// (without the dot; empty: all) choose among the files of folders; a file that is itself an input
/// is always taken.
pub(crate) fn gather(
    inputs: &[Source<'_>],
    extensions: &[String],
    findings: &mut Findings,
) -> Result<Vec<TextFile>, DataError> {
    let mut files = Vec::new();
    for input in inputs {
        // Names in two folders may be the same.
        let name_of = |path: &Path| match inputs {
            [_] => input.name_of(path),
            _ => path.display().to_string(),
        };
        if !input.is_folder()? {
            let (path, name) = (input.path.to_owned(), name_of(input.path));
            files.push(TextFile { path, name, is_input: true });
            continue;
        }
        for path in walk(input, findings)? {
            let name = name_of(&path);
            if is_chosen(&path, extensions) {
                files.push(TextFile { path, name, is_input: false });
            } else {
                findings.not_data("another extension", name);
            }
        }
    }
    Ok(files)
}

fn is_chosen(path: &Path, extensions: &[String]) -> bool {
    extensions.is_empty()
        || path.extension().is_some_and(|found| extensions.iter().any(|e| found == e.as_str()))
}

impl TextFile {
    /// Calls `each` with the texts of the file: one, or one per row of JSON lines and Parquet
    /// files.
    ///
    /// # Errors
    /// Only those of `each`. Errors in the file are listed in the findings.
    pub(crate) fn read(
        &self,
        layout: TextLayout<'_>,
        findings: &mut Findings,
        each: &mut dyn FnMut(Text) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let name = self.name.as_str();
        if has_extension(&self.path, &["parquet"]) {
            return TextRows { file: name, layout, findings, each }.read_parquet(&self.path);
        }
        let source = Source::channel(name, &self.path);
        let content = match source.read(CHANNEL_BYTES_MAX) {
            Ok(bytes) => decode(bytes),
            Err(_) if !self.is_input && source.is_archive() => Content::NotText,
            Err(error) => Content::Damaged(message_of(error)),
        };
        match content {
            Content::Text(text, _) if text.is_empty() => findings.not_data("empty", name),
            Content::Text(text, encoding) => {
                findings.used_file();
                if encoding != UTF_8 {
                    findings.note_file(&format!("read as {}", encoding.name()), name);
                }
                return self.read_text(text, layout, findings, each);
            }
            Content::NotText if self.is_input => findings.unusable_file("not text", name),
            Content::NotText => findings.not_data("not text", name),
            Content::Damaged(reason) => findings.unusable_file(&reason, name),
        }
        Ok(())
    }

    fn looks_like_rows(&self, text: &str, layout: TextLayout<'_>) -> bool {
        let shape = Shape::of_rows(text.trim_start().lines().take(1), layout);
        has_extension(&self.path, &["csv", "tsv"]) || shape != Ok(None)
    }

    fn read_text(
        &self,
        text: String,
        layout: TextLayout<'_>,
        findings: &mut Findings,
        each: &mut dyn FnMut(Text) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let name = self.name.as_str();
        let is_lines = has_extension(&self.path, &["jsonl", "ndjson"]);
        if !is_lines && !has_extension(&self.path, &["json"]) {
            if layout.marks.is_some() && self.looks_like_rows(&text, layout) {
                let what =
                    format!("read as plain text, not as rows ({EXPECTED}, in a .jsonl file)");
                match self.is_input {
                    true => findings.warn(format!("{name} is {what}")),
                    false => findings.note_file(&what, name),
                }
            }
            return each(text.into());
        }
        let is_list = !layout.texts_only && text.trim_start().starts_with('[');
        let list = match is_list {
            true => serde_json::from_str::<Vec<&RawValue>>(&text).ok(),
            // Jobs of earlier releases, which have no tuning, have left such files out.
            false => layout.marks.and(layout.tuning).and_then(|_| loose_objects(&text)),
        };
        let (unit, mut rows): (_, Box<dyn Iterator<Item = (u64, &str)>>) = match &list {
            Some(list) => ("item", Box::new((1..).zip(list.iter().map(|item| item.get())))),
            None => {
                let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
                ("line", Box::new(lines))
            }
        };
        let first: Vec<_> = rows.by_ref().take(SHAPE_ROWS).collect();
        match Shape::of_rows(first.iter().map(|(_, row)| *row), layout) {
            Ok(Some(shape)) => {
                findings.note_file(&shape.note(), name);
                let mut reader = TextRows { file: name, layout, findings, each };
                return reader.read_json(first.into_iter().chain(rows), unit, shape);
            }
            Err(reason) => findings.unusable_file(&reason, name),
            // Who trains a model further hardly wants it to learn the brackets.
            Ok(None) if layout.marks.is_some() => {
                let found = instead_of_rows(&text, first.first().map_or("", |(_, row)| row));
                let reason = format!(
                    "has no known rows{found}: {EXPECTED}, or rename it to .txt to learn it as plain text"
                );
                findings.unusable_file(&reason, name);
            }
            Ok(None) => {
                if is_lines {
                    findings.warn(format!(
                        "{name} is read as plain text, since its lines have no `text` or `content`"
                    ));
                }
                drop(rows);
                return each(text.into());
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
    use crate::rows::parquet_writing::{file, levels, values};
    use crate::testing::{Folder, gzip};

    /// The texts, what was found, and the error unless skipping is allowed.
    fn read(folder: &Folder, file: &str) -> (Vec<String>, ChannelReport, Option<String>) {
        let path = folder.path(file);
        let source = Source::channel("train", &path);
        let (mut findings, mut texts) = (Findings::new(&source), Vec::new());
        for file in gather(&[source], &[], &mut findings).expect("lists") {
            let mut add = |text: Text| {
                texts.push(text.content);
                Ok(())
            };
            file.read(TextLayout::default(), &mut findings, &mut add).expect("reads");
        }
        let count = texts.len() as u64;
        let error = findings.check(&source, count, false).err().map(|e| e.to_string());
        (texts, findings.of_text(count, count), error)
    }

    #[test]
    fn rows_for_a_model_are_read_or_their_fault_is_named() {
        let row = r#"{"prompt": "a", "completion": "b"}"#;
        let indented = "{\n  \"prompt\": \"a\",\n  \"completion\": \"b\"\n}\n";
        let (tokenizer, marks) =
            (&crate::TextTokenizer::bytes(), crate::Marks { start: None, ends: &[0] });
        let tuning =
            crate::Tuning { tokenizer, marks, counts_all: false, length_max: 9, if_longer: "" };
        let layout =
            TextLayout { marks: Some(marks), tuning: Some(tuning), ..TextLayout::default() };
        for (name, content, count, expected) in [
            ("a.jsonl", indented.repeat(2), 2, "is a separate text"),
            ("a.jsonl", format!("{row}\r{row}\r"), 2, "is a separate text"),
            ("a.jsonl", format!("{row}\n{{\"text\": \"a\"}}"), 1, "line 2: has no `prompt`"),
            ("a.json", format!("[\n{indented},]"), 0, "at line 6 column 2"),
            ("a.json", format!("{{\"data\": [{row}]}}"), 0, "the keys of the first: `data`"),
            ("a.txt", row.into(), 1, "read as plain text, not as rows"),
            ("a.csv", "prompt,completion\na,b".into(), 1, "read as plain text, not as rows"),
        ] {
            let folder = Folder::of(&[(name, content.as_bytes())]);
            let file = TextFile { path: folder.path(name), name: name.into(), is_input: true };
            let (mut findings, mut found) = (Findings::default(), 0);
            let mut add = |_| {
                found += 1;
                Ok(())
            };
            file.read(layout, &mut findings, &mut add).expect("reads");
            let report = format!("{findings:?}");
            assert!(found == count && report.contains(expected), "{content}: {report}");
        }
    }

    #[test]
    fn every_file_is_used_or_named() {
        let folder = Folder::of(&[
            ("a.txt", "\u{feff}plain\r\n".as_bytes()),
            ("b.txt", &b"M\xe4dchen h\xf6ren sch\xf6ne B\xfccher \xfcber K\xf6nige ".repeat(4)),
            ("c.md", b"\xff\xfeh\0i\0"),
            ("d.txt", &gzip(b"packed")),
            ("e.txt", b""),
            ("f.png", b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR"),
            ("g.zip", b"PK\x03\x04and so on"),
            ("h.txt", &b"k\xf6nnen sp\xe4ter gr\xf6\xdfere Stra\xdfen ".repeat(4)),
            ("i.csv", b"a,b\n1,2\n"),
        ]);
        let (texts, report, error) = read(&folder, "");
        let german = ["Mädchen hören schöne Bücher über Könige ", "können später größere Straßen "];
        let german = german.map(|text| text.repeat(4));
        let expected = ["plain\r\n", &german[0], "hi", "packed", &german[1], "a,b\n1,2\n"];
        assert_eq!((texts, error), (expected.map(str::to_owned).to_vec(), None));
        assert_eq!(
            report.to_string(),
            "train: 6 tokens in 6 samples, from 6 files\n  \
             note: read as windows-1252: b.txt, h.txt\n  \
             note: read as UTF-16LE: c.md\n  \
             left out: 1 (empty): e.txt\n  \
             left out: 2 (not text): f.png, g.zip"
        );
        // The user expects text in a file that he names.
        let (texts, _, error) = read(&folder, "f.png");
        assert!(texts.is_empty() && error.expect("refused").contains("not text"));
        let error = read(&folder, "g.zip").2.expect("refused");
        assert!(error.contains("a zip archive: unpack it first"), "{error}");
    }

    #[test]
    fn damaged_texts_are_an_error() {
        let pointer = b"version https://git-lfs.github.com/spec/v1\noid sha256:0\n";
        let broken = "größer über ".repeat(9).replacen('b', "\u{1}", 1).into_bytes();
        let broken: Vec<u8> = broken.iter().map(|b| if *b == 1 { 0xff } else { *b }).collect();
        let cut = gzip(b"packed".repeat(99));
        let files: [(&str, &[u8], &str); 3] = [
            ("a.txt", &broken, "`a.txt`: damaged UTF-8 text at byte 11"),
            ("b.txt", pointer, "Git LFS pointer"),
            ("c.txt.gz", &cut[..cut.len() - 9], "`c.txt.gz`: cannot be read"),
        ];
        for (name, content, message) in files {
            let folder = Folder::of(&[(name, content), ("z.txt", b"text")]);
            let (texts, report, error) = read(&folder, "");
            let error = error.expect("refused");
            assert!(error.contains(message) && error.contains("allow_skipped"), "{error}");
            assert_eq!((texts.concat(), report.left_out[0].count), ("text".to_owned(), 1));
        }
    }

    #[test]
    fn rows_of_json_lines_are_texts() {
        let lines = "\u{feff}{\"id\": 1, \"text\": \"one\\nline\"}\n\n{\"text\": \"two\"}\r\n";
        let document = b"{\n  \"text\": \"a document\"\n}\n";
        let folder = Folder::of(&[
            ("a.jsonl", lines.as_bytes()),
            ("b.json.gz", &gzip(b"{\"content\": \"three\", \"text\": null}\n{\"content\": \"\"}")),
            ("c.json", document),
            ("d.jsonl", b"{\"words\": []}\n"),
            ("e.txt", b"{\"text\": \"four\"}\n"),
        ]);
        let (texts, report, error) = read(&folder, "");
        let document = std::str::from_utf8(document).expect("ASCII");
        let plain = ["{\"words\": []}\n", "{\"text\": \"four\"}\n"];
        assert_eq!(texts, ["one\nline", "two", "three", document, plain[0], plain[1]]);
        assert_eq!(report.notes[0], "each `text` is a separate text: a.jsonl");
        assert_eq!(report.notes[1], "each `content` is a separate text: b.json.gz");
        assert!(report.warnings[0].starts_with("d.jsonl is read as plain text"), "{report}");
        assert_eq!(report.left_out[0].to_string(), "1 (an empty text): b.json.gz line 2");
        assert_eq!(error, None);

        let lines =
            [lines, "{\"text\": 3}\n{\"text\": \"cut o", "\n{\"text\": \"\\u0000\"}"].concat();
        let (texts, report, error) = read(&Folder::of(&[("a.jsonl", lines.as_bytes())]), "");
        assert_eq!(texts, ["one\nline", "two"]);
        let lost = [
            "a.jsonl line 4: has no text",
            "a.jsonl line 5: has no text",
            "a.jsonl line 6: the text has a zero byte",
        ];
        assert_eq!(report.left_out[0].names, lost);
        let error = error.expect("refused");
        assert!(error.contains("3 of 5 samples") && error.contains("line 4"), "{error}");
    }

    #[test]
    fn exchanges_are_used_or_refused() {
        let pair = br#"{"prompt": "a", "completion": "b"}"#;
        let list = b"[\n {\"text\": \"c\"},\n {\"text\": \"d\"}\n]";
        let (texts, _, error) = read(&Folder::of(&[("a.jsonl", pair), ("b.json", list)]), "");
        assert_eq!((texts.join("|").as_str(), error), ("ab|c|d", None));
        for (content, expected) in [
            (r#"{"messages": [{"role": "user", "content": "a"}]}"#, "need a chat template"),
            (r#"[{"instruction": "a", "output": "b"}]"#, "rows of `instruction` and `output`"),
            (r#"{"role": "user", "content": "a"}"#, "rows of `role` and `content`"),
        ] {
            let error = read(&Folder::of(&[("a.json", content.as_bytes())]), "").2.expect(content);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn rows_of_parquet_files_are_texts() {
        let write = |name: &str, texts: Vec<Option<&str>>| {
            let ids = values::<Int32Type>((0..texts.len() as i32).collect());
            let definitions = texts.iter().map(|text| i16::from(text.is_some())).collect();
            let texts = texts.into_iter().flatten().map(Into::into).collect();
            let texts = levels::<ByteArrayType>(texts, definitions, Vec::new());
            let schema = format!("required int32 id; optional binary {name} (UTF8);");
            file(&schema, &[ids, texts], "")
        };
        let many: Vec<Option<&str>> = (0..1500).map(|_| Some("ö")).collect();
        let folder = Folder::of(&[
            ("a.parquet", &write("text", vec![Some("one"), None, Some("two")])),
            ("b.parquet", &write("content", many)),
        ]);
        let (texts, report, error) = read(&folder, "");
        assert_eq!((texts.len(), texts[..3].concat()), (1502, "onetwoö".to_owned()));
        assert_eq!((report.files, error), (2, None));
        assert_eq!(
            report.left_out[0].to_string(),
            "1 (cannot be used): a.parquet row 2: has no text"
        );

        let other = write("label", vec![Some("one")]);
        let whole = write("text", vec![Some("one")]);
        for (content, message) in [
            (other.as_slice(), "has no column `text`"),
            (&whole[..whole.len() - 9], "not a complete Parquet file"),
        ] {
            let error = read(&Folder::of(&[("a.parquet", content)]), "").2.expect("refused");
            assert!(error.contains(message), "{error}");
        }
    }
}
