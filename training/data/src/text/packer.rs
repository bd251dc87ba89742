//! Builds a pack (a pre-tokenized corpus file) from text files. The output is byte-identical on any
//! machine, and is written atomically.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use api_job::data_report::ChannelReport;
use rayon::prelude::*;
use serde::Serialize;

use crate::error::DataError;
use crate::files::limits::{MAX_CHANNEL_BYTES, MAX_VOCABULARY_SIZE};
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;
use crate::text::layout::{SpecialTokens, TextDocument, TextLayout};
use crate::text::pack::{PackHeader, TokenWidth, TokenWriter};
use crate::text::separator::{NO_SEPARATOR_ERROR, find_separator};
use crate::text::token_rows::check_tokens;
use crate::text::{self, DOCUMENT_SEPARATOR, FileFilter};
use crate::tokenizer::{MAX_TOKENIZER_BYTES, TextTokenizer};

/// Text is tokenized in batches of this size, to keep all CPUs busy.
const BATCH_BYTES: usize = 16 << 20;
/// A rank tokenizes several parts at once, so their batches are smaller.
const PART_BATCH_BYTES: usize = 2 << 20;
const TOKENS_PER_WRITE: usize = 1 << 20;

/// Options for [`pack`].
pub struct PackOptions<'a> {
    /// The files and folders to read, in this order. Folders are walked in name order.
    pub inputs: Vec<PathBuf>,
    /// The pack file to write. An existing file is replaced.
    pub output: PathBuf,
    /// Path to a `tokenizer.json`. If `None`, each byte is a token.
    pub tokenizer: Option<PathBuf>,
    /// Extensions (without the dot) of the files to include from folders. Empty means all.
    pub extensions: Vec<String>,
    /// The encoding of files without a byte order mark. If `None`, it is UTF-8.
    pub encoding: Option<&'a str>,
    /// The key or column that holds each row's text. If `None`, it is detected.
    pub text_column: Option<&'a str>,
    /// The token between documents. If `None`, it is the tokenizer's. If empty, there is none.
    pub end_token: Option<&'a str>,
    /// Whether to skip documents that cannot be read.
    pub allow_skipped: bool,
    /// Called after each file with the processed and total byte counts.
    pub progress: &'a mut dyn FnMut(u64, u64),
}

/// A summary of a finished pack.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PackReport {
    /// File and token counts, and what was skipped.
    #[serde(flatten)]
    pub channel_report: ChannelReport,
    /// Total bytes of input text.
    pub bytes: u64,
    /// The hex BLAKE3 hash of the tokens, which is the dataset's digest.
    pub digest: String,
    /// The vocabulary size.
    pub vocabulary: u32,
    /// Unigram entropy in nats per token. A model with a lower loss has learned more than token
    /// frequencies.
    pub unigram_entropy: f64,
}

/// Tokenizes documents into one file, in the format described in `text/pack.rs`. Documents are
/// separated by a 0 byte in byte-level packs, and otherwise by an end token.
///
/// The output is written to a temporary file in the same folder, synced and renamed.
///
/// # Errors
/// The error names the path and the problem. No partial file is left behind.
pub fn pack(options: PackOptions<'_>) -> Result<PackReport, DataError> {
    pack_with_layout(options, TextLayout::default())
}

/// Works like [`pack`] for source code, in which names such as `license.rs` have no special meaning.
///
/// # Errors
/// See [`pack`].
pub fn pack_sources(options: PackOptions<'_>) -> Result<PackReport, DataError> {
    pack_with_layout(options, TextLayout { reads_all_files: true, ..TextLayout::default() })
}

fn pack_with_layout(
    options: PackOptions<'_>,
    layout: TextLayout<'_>,
) -> Result<PackReport, DataError> {
    let PackOptions {
        inputs,
        output,
        tokenizer,
        extensions,
        encoding,
        text_column,
        end_token,
        allow_skipped,
        progress,
    } = options;
    let layout = TextLayout { text_column, ..layout };
    let (tokenizer, separator) = match tokenizer {
        Some(path) => {
            let tokenizer = open_tokenizer(&path)?;
            let separator = find_separator(&tokenizer, &path, end_token)?;
            (tokenizer, separator)
        }
        None => (TextTokenizer::byte_level(), None),
    };
    let lacks_separator = tokenizer.json().is_some() && separator.is_none() && end_token.is_none();

    let target = DataSource::without_channel(&output);
    let mut findings = ChannelFindings::new(&target);
    let sources: Vec<DataSource<'_>> = inputs
        .iter()
        .map(|path| DataSource { charset: encoding, ..DataSource::without_channel(path) })
        .collect();
    let filter = FileFilter {
        extensions: &extensions,
        is_output: &|path: &Path| is_same_file(path, &output),
        reads_all_files: layout.reads_all_files,
        allow_skipped,
    };
    let files = text::collect_text_files(&sources, &filter, &mut findings)?;
    let file_size = |path: &Path| std::fs::metadata(path).map_or(0, |metadata| metadata.len());
    let total_bytes = files.iter().map(|file| file_size(&file.path)).sum();

    let temp_file = PartialFile::create(&output).map_err(|e| target.unwritable(&e))?;
    let vocabulary = tokenizer.vocabulary_size() as u32;
    let mut header = PackHeader {
        vocabulary,
        width: TokenWidth::for_vocabulary(vocabulary),
        token_count: 0,
        digest: blake3::hash(b""),
        tokenizer: tokenizer.json().unwrap_or_default().into(),
    };
    let mut out = BufWriter::with_capacity(1 << 20, &temp_file.file);
    // Write a placeholder header, since the token count and digest are only known at the end.
    out.write_all(&header.encode()).map_err(|e| target.unwritable(&e))?;

    let mut packer =
        DocumentPacker::new(&target, &tokenizer, None, TokenWriter::new(out, vocabulary));
    packer.is_in_memory = false;
    packer.separator = separator;
    let mut processed_bytes = 0;
    for file in &files {
        file.read(layout, &mut findings, &mut |text| {
            if lacks_separator && packer.document_count > 0 {
                return Err(DataError::Mismatch(NO_SEPARATOR_ERROR.into()));
            }
            packer.add(text)
        })?;
        processed_bytes += file_size(&file.path);
        progress(processed_bytes, total_bytes);
    }
    packer.finish(&mut findings)?;
    if let Some(character) = packer.first_unknown_char.filter(|_| !allow_skipped) {
        return Err(DataError::Mismatch(format!(
            "the tokenizer has no token for some characters, such as {character:?}: replace them, \
             use another tokenizer, or pass --allow-skipped to drop them"
        )));
    }

    let document_count = packer.document_count;
    let bytes = packer.bytes;
    let (out, token_count, digest, unigram_entropy) = packer.writer.finish();
    if token_count == 0 {
        let input_names: Vec<String> =
            inputs.iter().map(|p| format!("`{}`", p.display())).collect();
        return Err(DataError::Mismatch(format!(
            "no text in {}{}",
            input_names.join(", "),
            findings.format_skipped()
        )));
    }
    findings.check_skipped(sources.first().unwrap_or(&target), document_count, allow_skipped)?;

    header.token_count = token_count;
    header.digest = digest;
    out.into_inner()
        .map_err(io::IntoInnerError::into_error)
        .and_then(|_| header.complete_file(&temp_file.path))
        .and_then(|()| temp_file.commit(&output))
        .map_err(|e| target.unwritable(&e))?;

    let digest = digest.to_hex().to_string();
    let channel_report = findings.into_text_report(token_count, 0);
    Ok(PackReport { channel_report, bytes, digest, vocabulary, unigram_entropy })
}

/// Reads a `tokenizer.json`.
pub fn open_tokenizer(path: &Path) -> Result<TextTokenizer, DataError> {
    let source = DataSource::without_channel(path);
    let tokenizer = TextTokenizer::from_json(&source.read_text(MAX_TOKENIZER_BYTES)?);
    let tokenizer = tokenizer.map_err(|m| source.malformed(m.to_string()))?;
    if tokenizer.vocabulary_size() > MAX_VOCABULARY_SIZE as usize {
        return Err(source.malformed(format!("has more than {MAX_VOCABULARY_SIZE} tokens")));
    }
    Ok(tokenizer)
}

/// Tokenizes documents in batches and writes their tokens.
pub(crate) struct DocumentPacker<'a, W> {
    target: &'a DataSource<'a>,
    tokenizer: &'a TextTokenizer,
    special_tokens: Option<SpecialTokens<'a>>,
    /// The token between documents, if there are no `special_tokens`.
    separator: Option<u32>,
    pub(crate) writer: TokenWriter<W>,
    /// Documents that have not been tokenized yet.
    pending: Vec<TextDocument>,
    pending_bytes: usize,
    pub(crate) document_count: u64,
    /// Total bytes of text added so far.
    bytes: u64,
    /// The first character that the tokenizer dropped.
    first_unknown_char: Option<char>,
    /// Whether the tokens are written to memory, which limits their size.
    is_in_memory: bool,
    /// Whether other tokens may precede these, so that the first document needs a separator too.
    is_part: bool,
}

impl<'a, W: Write> DocumentPacker<'a, W> {
    pub(crate) fn new(
        target: &'a DataSource<'a>,
        tokenizer: &'a TextTokenizer,
        special_tokens: Option<SpecialTokens<'a>>,
        writer: TokenWriter<W>,
    ) -> Self {
        let pending = Vec::new();
        let pending_bytes = 0;
        let document_count = 0;
        let bytes = 0;
        Self {
            target,
            tokenizer,
            special_tokens,
            separator: tokenizer.end_of_text(),
            writer,
            pending,
            pending_bytes,
            document_count,
            bytes,
            first_unknown_char: None,
            is_in_memory: true,
            is_part: false,
        }
    }

    /// Makes this the packer of one part of a streamed channel.
    pub(super) fn for_part(self) -> Self {
        Self { is_in_memory: false, is_part: true, ..self }
    }

    /// Adds a piece of a document that is too long for memory. Only parts have such pieces.
    pub(super) fn add_fragment(
        &mut self,
        text: &str,
        is_start: bool,
        is_end: bool,
    ) -> Result<(), DataError> {
        self.flush_pending()?;
        self.document_count += u64::from(is_start);
        let tokenizer = self.tokenizer;
        if tokenizer.json().is_none() {
            return self.write_bytes(text, is_start);
        }

        self.first_unknown_char =
            self.first_unknown_char.or_else(|| tokenizer.find_unknown_character(text));
        let tokens =
            tokenizer.encode(text).map_err(|error| DataError::Mismatch(error.to_string()))?;
        let (prefix, suffix) = match self.special_tokens {
            Some(special_tokens) => special_tokens.missing_from(&tokens, false, tokenizer),
            None => (self.separator, None),
        };
        self.write_tokens(prefix.filter(|_| is_start), &tokens, suffix.filter(|_| is_end))
    }

    /// Tokenizes the pending documents, and returns the size of all tokens so far.
    pub(super) fn flushed_bytes(&mut self) -> Result<u64, DataError> {
        self.flush_pending()?;
        Ok(self.writer.bytes_written())
    }

    fn write_bytes(&mut self, text: &str, has_separator: bool) -> Result<(), DataError> {
        let separator: &[u8] = if has_separator { &[DOCUMENT_SEPARATOR] } else { &[] };
        let result = self.writer.write_bytes(separator);
        let result = result.and_then(|()| self.writer.write_bytes(text.as_bytes()));
        result.map_err(|e| self.target.unwritable(&e))?;
        self.check_size()
    }

    /// Adds a document that is already tokenized.
    fn add_tokens(&mut self, tokens: &[u32]) -> Result<(), DataError> {
        check_tokens(tokens, self.tokenizer).map_err(DataError::Mismatch)?;
        self.flush_pending()?;
        self.document_count += 1;

        // A row that ends with the separator must not get a second one.
        let separator = self.separator.filter(|_| self.special_tokens.is_none());
        let has_separator = separator.is_some() && tokens.last().copied() == separator;
        let tokens = &tokens[..tokens.len() - usize::from(has_separator)];
        self.write_document(tokens, true, self.document_count == 1 && !self.is_part)?;
        self.check_size()
    }

    pub(crate) fn add(&mut self, text: TextDocument) -> Result<(), DataError> {
        if !text.tokens.is_empty() {
            return self.add_tokens(&text.tokens);
        }
        self.document_count += 1;
        self.bytes += text.content.len() as u64;

        if self.tokenizer.json().is_none() {
            return self.write_bytes(&text.content, self.is_part || self.document_count > 1);
        }

        self.pending_bytes += text.content.len();
        self.pending.push(text);
        let batch_bytes = if self.is_part { PART_BATCH_BYTES } else { BATCH_BYTES };
        if self.pending_bytes >= batch_bytes { self.flush_pending() } else { Ok(()) }
    }

    /// Flushes the pending documents and records any warnings.
    pub(crate) fn finish(&mut self, findings: &mut ChannelFindings) -> Result<(), DataError> {
        let has_end = self.tokenizer.json().is_none()
            || self.separator.is_some()
            || self.special_tokens.is_some_and(|special_tokens| !special_tokens.ends.is_empty());
        if self.document_count > 1 && !has_end {
            findings.warn(TextTokenizer::NO_SEPARATOR_WARNING);
        }

        self.flush_pending()?;
        findings.warn_unknown_character(self.first_unknown_char);
        Ok(())
    }

    fn flush_pending(&mut self) -> Result<(), DataError> {
        let first_index = self.document_count - self.pending.len() as u64;
        let documents = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;

        let tokenizer = self.tokenizer;
        if self.first_unknown_char.is_none() {
            let combined_text: String = documents.iter().map(|text| &*text.content).collect();
            self.first_unknown_char = tokenizer.find_unknown_character(&combined_text);
        }

        let encode = |text: TextDocument| Ok((tokenizer.encode(&text.content)?, text.is_rendered));
        let encoded: Result<Vec<_>, String> = documents.into_par_iter().map(encode).collect();
        for (index, (tokens, is_rendered)) in
            (first_index..).zip(encoded.map_err(DataError::Mismatch)?)
        {
            self.write_document(&tokens, is_rendered, index == 0 && !self.is_part)?;
        }
        self.check_size()
    }

    /// Writes one document's tokens, with its separator or its start and end tokens.
    pub(crate) fn write_document(
        &mut self,
        tokens: &[u32],
        is_rendered: bool,
        is_first: bool,
    ) -> Result<(), DataError> {
        let (prefix, suffix) = match self.special_tokens {
            Some(special_tokens) => {
                special_tokens.missing_from(tokens, is_rendered, self.tokenizer)
            }
            None => (self.separator.filter(|_| !is_first), None),
        };
        self.write_tokens(prefix, tokens, suffix)
    }

    fn write_tokens(
        &mut self,
        prefix: Option<u32>,
        tokens: &[u32],
        suffix: Option<u32>,
    ) -> Result<(), DataError> {
        let mut result = self.writer.write(prefix);
        for tokens in tokens.chunks(TOKENS_PER_WRITE) {
            result = result.and_then(|()| self.writer.write(tokens.iter().copied()));
        }
        result.and_then(|()| self.writer.write(suffix)).map_err(|e| self.target.unwritable(&e))
    }

    fn check_size(&self) -> Result<(), DataError> {
        if self.is_in_memory && self.writer.bytes_written() > MAX_CHANNEL_BYTES {
            return Err(self.target.too_large(format!(
                "would contain more than {MAX_CHANNEL_BYTES} bytes of tokens, the in-memory limit \
                 per rank: tokenize the text with `cluster data pack`, and train on the pack"
            )));
        }
        Ok(())
    }
}

/// Returns whether both paths refer to the same existing file.
fn is_same_file(a: &Path, b: &Path) -> bool {
    match (a.canonicalize(), b.canonicalize()) {
        (Ok(a), Ok(b)) => a == b,
        _ => false,
    }
}

/// A file under a temporary name, removed unless it is committed.
struct PartialFile {
    file: File,
    path: PathBuf,
    is_committed: std::cell::Cell<bool>,
}

impl PartialFile {
    /// Creates a hidden file named with this process's ID, so that no reader mistakes it for data.
    fn create(output: &Path) -> io::Result<Self> {
        let name = output.file_name().ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidInput, "expected the name of a file")
        })?;
        let folder = output.parent().filter(|p| !p.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new("."));
        std::fs::create_dir_all(folder)?;

        let name = format!(".{}.{}.partial", name.to_string_lossy(), std::process::id());
        let path = folder.join(name);
        Ok(Self { file: File::create(&path)?, path, is_committed: false.into() })
    }

    fn commit(&self, output: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        std::fs::rename(&self.path, output)?;
        self.is_committed.set(true);
        Ok(())
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.is_committed.get() {
            // A file that cannot be removed is replaced by the next attempt.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dataset::Dataset;
    use crate::{Channel, Conversation, open_text, open_tokens};

    fn run_pack(
        inputs: &[&Path],
        output: &Path,
        tokenizer: Option<&Path>,
    ) -> Result<PackReport, String> {
        let mut last_progress = (0, 0);
        let report = pack(PackOptions {
            inputs: inputs.iter().map(|p| p.to_path_buf()).collect(),
            output: output.to_owned(),
            tokenizer: tokenizer.map(Path::to_owned),
            extensions: vec!["rs".into()],
            encoding: None,
            text_column: None,
            end_token: None,
            allow_skipped: false,
            progress: &mut |processed_bytes, total_bytes| {
                last_progress = (processed_bytes, total_bytes)
            },
        });
        assert!(
            report.is_err() || last_progress.0 == last_progress.1,
            "progress ended at {last_progress:?}"
        );
        report.map_err(|e| e.to_string())
    }

    fn write_sources(folder: &Path) {
        std::fs::create_dir_all(folder.join("b")).expect("creates");
        for (name, text) in [
            ("a.rs", b"fn a() {}\n".as_slice()),
            ("b/c.rs", "// ü\n".as_bytes()),
            ("b/binary.rs", &[0, 1]),
            ("b/empty.rs", b""),
            ("notes.md", b"no"),
        ] {
            std::fs::write(folder.join(name), text).expect("writes");
        }
    }

    #[test]
    fn pack_bytes_do_not_depend_on_the_folder() {
        let first_folder = tempfile::tempdir().expect("one");
        let second_folder = tempfile::tempdir().expect("two");
        let mut packs = Vec::new();
        for folder in [first_folder.path(), second_folder.path()] {
            write_sources(&folder.join("src"));
            let output = folder.join("out/text.pack");
            let report = run_pack(&[&folder.join("src")], &output, None).expect("packs");
            assert_eq!(
                (report.channel_report.files, report.bytes, report.channel_report.tokens),
                (2, 16, Some(17))
            );
            let second_report = run_pack(&[&folder.join("src")], &output, None).expect("replaces");
            assert_eq!(report, second_report);
            packs.push((std::fs::read(&output).expect("reads"), report.digest));
            let file_count = std::fs::read_dir(folder.join("out")).expect("lists").count();
            assert_eq!(file_count, 1, "temporary files were left");
        }

        assert_eq!(packs[0], packs[1]);
        let expected = blake3::hash("fn a() {}\n\0// ü\n".as_bytes()).to_hex().to_string();
        assert_eq!(packs[0].1, expected);

        // Opening text directly also uses the hash of its bytes as the digest.
        let unpacked_dataset =
            open_tokens(&Channel::new("train", &first_folder.path().join("src/b/c.rs")), 2, 256)
                .expect("opens");
        assert_eq!(unpacked_dataset.digest(), blake3::hash("// ü\n".as_bytes()).to_hex().as_str());
    }

    #[test]
    fn failed_pack_leaves_no_files() {
        let folder = tempfile::tempdir().expect("a folder");
        let output = folder.path().join("out/text.pack");
        let missing = folder.path().join("missing");

        let error = run_pack(&[&missing], &output, None).expect_err("missing");
        assert!(error.contains("missing` ") || error.contains("missing`: "), "{error}");

        std::fs::write(folder.path().join("a.md"), "x").expect("writes");
        let error = run_pack(&[folder.path()], &output, None).expect_err("no text");
        assert!(
            error.contains("no text in") && error.contains("(a different file extension): a.md")
        );
        assert_eq!(std::fs::read_dir(folder.path().join("out")).expect("lists").count(), 0);

        let error = run_pack(&[folder.path()], Path::new("/"), None).expect_err("a folder");
        assert!(error.contains("the name of a file"), "{error}");
    }

    #[test]
    fn characters_without_a_token_are_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let [text, json, output] =
            ["a.rs", "t.json", "a.pack"].map(|name| folder.path().join(name));
        std::fs::write(&text, "aüa").expect("writes");
        let tokenizer_json = r#"{"model": {"type": "BPE", "vocab": {"a": 0}, "merges": []}}"#;
        std::fs::write(&json, tokenizer_json).expect("writes");

        let error = run_pack(&[&text], &output, Some(&json)).expect_err("refused");
        assert!(error.contains("such as 'ü'") && !output.exists(), "{error}");
    }

    #[test]
    fn a_tokenizer_is_embedded_and_separates_files() {
        let folder = tempfile::tempdir().expect("a folder");
        write_sources(&folder.path().join("src"));
        let json = folder.path().join("tokenizer.json");
        std::fs::write(&json, WORD_LEVEL_TOKENIZER).expect("writes");
        let output = folder.path().join("text.pack");

        let report = run_pack(&[&folder.path().join("src")], &output, Some(&json)).expect("packs");
        // The tokens are the three words of `a.rs`, the end token (ID 300), and the two words of
        // `c.rs`.
        assert_eq!((report.channel_report.tokens, report.vocabulary), (Some(6), 301));
        let dataset = open_tokens(&Channel::new("train", &output), 5, 301).expect("opens");
        assert_eq!(dataset.tokenizer(), Some(WORD_LEVEL_TOKENIZER.as_bytes()));
        assert_eq!(dataset.token_count(), 6);

        let tokenizer = TextTokenizer::from_json(WORD_LEVEL_TOKENIZER).expect("valid");
        let text = folder.path().join("src/a.rs");
        let unpacked_dataset =
            open_text(&Channel::new("train", &text), 1, 301, &tokenizer, TextLayout::default());
        let unpacked_dataset = unpacked_dataset.expect("opens");
        let pack_report = run_pack(&[&text], &output, Some(&json)).expect("packs");
        assert_eq!(unpacked_dataset.digest(), pack_report.digest, "the same tokens without a pack");

        let error = open_tokens(&Channel::new("train", &output), 5, 300)
            .expect_err("too small")
            .to_string();
        assert!(error.contains("vocabulary of 301") && error.contains("300"), "{error}");

        std::fs::write(&json, "{}").expect("writes");
        let error = run_pack(&[folder.path()], &output, Some(&json)).expect_err("no tokenizer");
        assert!(error.contains("not a tokenizer.json"), "{error}");
    }

    #[test]
    fn corrupt_files_are_skipped_only_if_allowed() {
        let folder = tempfile::tempdir().expect("a folder");
        write_sources(folder.path());
        let bytes = [b"gr\xc3\xb6\xc3\x9fer \xc3\xbcber ".as_slice(), b"\xc3"].concat();
        std::fs::write(folder.path().join("e.rs"), bytes).expect("writes");
        let output = folder.path().join("text.pack");

        let error = run_pack(&[folder.path()], &output, None).expect_err("damaged");
        assert!(error.contains("`e.rs`: damaged UTF-8") && error.contains("--allow-skipped"));
        assert!(!output.exists());

        let report = pack(PackOptions {
            inputs: vec![folder.path().to_owned()],
            output,
            tokenizer: None,
            extensions: vec!["rs".into()],
            encoding: None,
            text_column: None,
            end_token: None,
            allow_skipped: true,
            progress: &mut |_, _| {},
        });
        assert_eq!(report.expect("packs").channel_report.files, 2);
    }

    #[test]
    fn documents_and_packs_get_the_model_start_and_end_tokens() {
        let folder = tempfile::tempdir().expect("a folder");
        let path_of = |name: &str| folder.path().join(name);
        let conversation = r#"{"messages": [{"role": "user", "content": "fn"}]}"#;
        for (name, content) in [
            ("tokenizer.json", WORD_LEVEL_TOKENIZER),
            ("a.jsonl", "{\"text\": \"fn fn\"}\n{\"text\": \"a() fn ?\"}"),
            ("b.jsonl", &format!("{conversation}\n{conversation}")),
        ] {
            std::fs::write(path_of(name), content).expect("writes");
        }
        run_pack(&[&path_of("a.jsonl")], &path_of("a.pack"), Some(&path_of("tokenizer.json")))
            .expect("packs");

        let tokenizer = TextTokenizer::from_json(WORD_LEVEL_TOKENIZER).expect("valid");
        let render = |conversation: &Conversation, _| {
            Ok(format!("{} </s>", conversation.messages[0].content))
        };
        let special_tokens = Some(SpecialTokens { start: Some(1), ends: &[2, 300] });
        let layout = TextLayout { special_tokens, render: Some(&render), ..TextLayout::default() };

        let expected_tokens = [1u16, 0, 0, 2, 1, 0, 2];
        for (name, tokens) in [
            ("a.jsonl", &expected_tokens[..]),
            ("a.pack", &expected_tokens),
            ("b.jsonl", &[0, 300, 0, 300]),
        ] {
            let dataset =
                open_text(&Channel::new("train", &path_of(name)), 1, 301, &tokenizer, layout);
            let bytes: Vec<u8> = tokens.iter().flat_map(|token| token.to_le_bytes()).collect();
            assert_eq!(
                dataset.expect(name).digest(),
                blake3::hash(&bytes).to_hex().as_str(),
                "{name}"
            );
        }
    }

    /// A whitespace tokenizer with an unknown token, and a gap in the IDs before its end token.
    const WORD_LEVEL_TOKENIZER: &str = r#"{
      "version": "1.0", "truncation": null, "padding": null,
      "added_tokens": [{"id": 300, "content": "</s>", "single_word": false, "lstrip": false,
        "rstrip": false, "normalized": false, "special": true}],
      "normalizer": null, "pre_tokenizer": {"type": "WhitespaceSplit"},
      "post_processor": null, "decoder": null,
      "model": {"type": "WordLevel", "vocab": {"fn": 0, "a()": 1, "?": 2, "</s>": 300},
        "unk_token": "?"}
    }"#;
}
