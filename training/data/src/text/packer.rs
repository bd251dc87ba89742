//! Makes a pack of text files: the same bytes from the same texts on any machine, and never half a
//! file under the final name.

use std::fs::File;
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use api_job::data_report::ChannelReport;
use rayon::prelude::*;
use serde::Serialize;

use crate::error::DataError;
use crate::files::limits::{CHANNEL_BYTES_MAX, VOCABULARY_MAX};
use crate::files::source::Source;
use crate::findings::Findings;
use crate::text::layout::{Marks, Text, TextLayout};
use crate::text::pack::{PackHeader, TokenWriter, Width};
use crate::text::{self, SEPARATOR};
use crate::tokenizer::{TOKENIZER_BYTES_MAX, TextTokenizer};

/// Bytes of text that are collected before they go to the tokenizer, so that all processors have
/// work.
const BATCH_BYTES: usize = 16 << 20;
/// Tokens written at once.
const WRITTEN_TOKENS: usize = 1 << 20;

/// Options of [`pack`].
pub struct PackOptions<'a> {
    /// Files and folders, in this order; folders are walked in order of names.
    pub inputs: Vec<PathBuf>,
    /// The pack; replaced when it exists.
    pub output: PathBuf,
    /// A `tokenizer.json`; absent: tokens are the bytes of the text.
    pub tokenizer: Option<PathBuf>,
    /// Extensions (without the dot) of the files taken from folders; empty: all.
    pub extensions: Vec<String>,
    /// Whether to leave out texts that cannot be read.
    pub allow_skipped: bool,
    /// Called after every file with the bytes done and the bytes in all.
    pub progress: &'a mut dyn FnMut(u64, u64),
}

/// What a pack holds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PackReport {
    /// What was found: files, tokens, and what was left out.
    #[serde(flatten)]
    pub found: ChannelReport,
    /// Bytes of text in the files taken.
    pub bytes: u64,
    /// BLAKE3 of the tokens, hex: the digest of the data set.
    pub digest: String,
    /// Every token is smaller.
    pub vocabulary: u32,
    /// Entropy of the distribution of single tokens, in nats per token: a model that predicts
    /// better has learnt more than frequencies.
    pub unigram_entropy: f64,
}

/// Packs texts into one file of tokens (the format: `data/pack.rs`). In a pack of bytes, a 0 byte
/// is between texts; with a tokenizer, its end-of-text token, if it has one.
///
/// The output is written under a temporary name beside it, synced and renamed.
///
/// # Errors
/// Names the path and what is wrong with it. No file is left then.
pub fn pack(options: PackOptions<'_>) -> Result<PackReport, DataError> {
    let PackOptions { inputs, output, tokenizer, extensions, allow_skipped, progress } = options;
    let tokenizer = match tokenizer {
        Some(path) => open_tokenizer(&path)?,
        None => TextTokenizer::bytes(),
    };
    let target = Source::plain(&output);
    let mut findings = Findings::new(&target);
    let sources: Vec<Source<'_>> = inputs.iter().map(|path| Source::plain(path)).collect();
    let mut files = text::gather(&sources, &extensions, &mut findings)?;
    files.retain(|file| !is_same(&file.path, &output));
    let size = |path: &Path| std::fs::metadata(path).map_or(0, |metadata| metadata.len());
    let total = files.iter().map(|file| size(&file.path)).sum();

    let partial = Partial::create(&output).map_err(|e| target.unwritable(&e))?;
    let vocabulary = tokenizer.vocabulary() as u32;
    let mut header = PackHeader {
        vocabulary,
        width: Width::of(vocabulary),
        tokens: 0,
        digest: blake3::hash(b""),
        tokenizer: tokenizer.json().unwrap_or_default().into(),
    };
    let mut out = BufWriter::with_capacity(1 << 20, &partial.file);
    // This reserves the header's place: its content is known only at the end.
    out.write_all(&header.encode()).map_err(|e| target.unwritable(&e))?;
    let mut packer = Packer::new(&target, &tokenizer, None, TokenWriter::new(out, vocabulary));
    let mut done = 0;
    for file in &files {
        file.read(TextLayout::default(), &mut findings, &mut |text| packer.add(text))?;
        done += size(&file.path);
        progress(done, total);
    }
    packer.finish(&mut findings)?;
    let (texts, bytes) = (packer.texts, packer.bytes);
    let (out, tokens, digest, unigram_entropy) = packer.writer.finish();
    if tokens == 0 {
        let shown: Vec<String> = inputs.iter().map(|p| format!("`{}`", p.display())).collect();
        return Err(DataError::Mismatch(format!(
            "no text in {}{}",
            shown.join(", "),
            findings.describe_left_out()
        )));
    }
    findings.check(sources.first().unwrap_or(&target), texts, allow_skipped)?;
    (header.tokens, header.digest) = (tokens, digest);
    let finish = |mut out: BufWriter<&File>| -> io::Result<()> {
        out.seek(SeekFrom::Start(0))?;
        out.write_all(&header.encode())?;
        out.flush()
    };
    finish(out).and_then(|()| partial.commit(&output)).map_err(|e| target.unwritable(&e))?;
    let digest = digest.to_hex().to_string();
    let found = findings.of_text(tokens, 0);
    Ok(PackReport { found, bytes, digest, vocabulary, unigram_entropy })
}

/// Reads a `tokenizer.json`.
pub fn open_tokenizer(path: &Path) -> Result<TextTokenizer, DataError> {
    let source = Source::plain(path);
    let tokenizer = TextTokenizer::from_json(&source.text(TOKENIZER_BYTES_MAX)?);
    let tokenizer = tokenizer.map_err(|m| source.malformed(m.to_string()))?;
    if tokenizer.vocabulary() > VOCABULARY_MAX as usize {
        return Err(source.malformed(format!("has more than {VOCABULARY_MAX} tokens")));
    }
    Ok(tokenizer)
}

/// Turns texts into tokens and writes them.
pub(crate) struct Packer<'a, W> {
    target: &'a Source<'a>,
    tokenizer: &'a TextTokenizer,
    marks: Option<Marks<'a>>,
    pub(crate) writer: TokenWriter<W>,
    /// Texts that are not encoded yet, and their length in bytes.
    waiting: Vec<Text>,
    waiting_bytes: usize,
    /// Texts and bytes of text so far.
    pub(crate) texts: u64,
    bytes: u64,
    /// The first character that the tokenizer has left out.
    unknown: Option<char>,
}

impl<'a, W: Write> Packer<'a, W> {
    pub(crate) fn new(
        target: &'a Source<'a>,
        tokenizer: &'a TextTokenizer,
        marks: Option<Marks<'a>>,
        writer: TokenWriter<W>,
    ) -> Self {
        let (waiting, waiting_bytes, texts, bytes) = (Vec::new(), 0, 0, 0);
        Self {
            target,
            tokenizer,
            marks,
            writer,
            waiting,
            waiting_bytes,
            texts,
            bytes,
            unknown: None,
        }
    }

    pub(crate) fn add(&mut self, text: Text) -> Result<(), DataError> {
        self.texts += 1;
        self.bytes += text.content.len() as u64;
        if self.tokenizer.json().is_none() {
            let separator: &[u8] = if self.texts > 1 { &[SEPARATOR] } else { &[] };
            let written = self.writer.write_bytes(separator);
            let written = written.and_then(|()| self.writer.write_bytes(text.content.as_bytes()));
            written.map_err(|e| self.target.unwritable(&e))?;
            return self.check_size();
        }
        self.waiting_bytes += text.content.len();
        self.waiting.push(text);
        if self.waiting_bytes >= BATCH_BYTES { self.write_waiting() } else { Ok(()) }
    }

    /// Writes the last texts.
    pub(crate) fn finish(&mut self, findings: &mut Findings) -> Result<(), DataError> {
        let has_end = self.tokenizer.json().is_none()
            || self.tokenizer.end_of_text().is_some()
            || self.marks.is_some_and(|marks| !marks.ends.is_empty());
        if self.texts > 1 && !has_end {
            findings.warn("nothing separates the texts: the tokenizer has no known end token");
        }
        self.write_waiting()?;
        findings.unknown_character(self.unknown);
        Ok(())
    }

    fn write_waiting(&mut self) -> Result<(), DataError> {
        let first = self.texts - self.waiting.len() as u64;
        let texts = std::mem::take(&mut self.waiting);
        self.waiting_bytes = 0;
        let tokenizer = self.tokenizer;
        if self.unknown.is_none() {
            let all: String = texts.iter().map(|text| &*text.content).collect();
            self.unknown = tokenizer.unknown_character(&all);
        }
        let encode = |text: Text| Ok((tokenizer.encode(&text.content)?, text.is_rendered));
        let encoded: Result<Vec<_>, String> = texts.into_par_iter().map(encode).collect();
        for (at, (tokens, is_rendered)) in (first..).zip(encoded.map_err(DataError::Mismatch)?) {
            self.write(&tokens, is_rendered, at == 0)?;
        }
        self.check_size()
    }

    /// Writes the tokens of a text, and those that belong around it.
    pub(crate) fn write(
        &mut self,
        tokens: &[u32],
        is_rendered: bool,
        is_first: bool,
    ) -> Result<(), DataError> {
        let (before, after) = match self.marks {
            Some(marks) => marks.missing(tokens, is_rendered, self.tokenizer),
            None => (self.tokenizer.end_of_text().filter(|_| !is_first), None),
        };
        let mut written = self.writer.write(before);
        for tokens in tokens.chunks(WRITTEN_TOKENS) {
            written = written.and_then(|()| self.writer.write(tokens.iter().copied()));
        }
        written.and_then(|()| self.writer.write(after)).map_err(|e| self.target.unwritable(&e))
    }

    fn check_size(&self) -> Result<(), DataError> {
        if self.writer.bytes() > CHANNEL_BYTES_MAX {
            return Err(self.target.malformed(format!(
                "would hold more than {CHANNEL_BYTES_MAX} bytes of tokens, the most that a rank \
                 holds in memory"
            )));
        }
        Ok(())
    }
}

/// Whether both paths name the same existing file.
fn is_same(a: &Path, b: &Path) -> bool {
    match (a.canonicalize(), b.canonicalize()) {
        (Ok(a), Ok(b)) => a == b,
        _ => false,
    }
}

/// A file under a temporary name, removed unless it is committed.
struct Partial {
    file: File,
    path: PathBuf,
    is_committed: std::cell::Cell<bool>,
}

impl Partial {
    /// The name is hidden and has this process's id, so that no reader takes the file for data.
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

impl Drop for Partial {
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

    fn run(
        inputs: &[&Path],
        output: &Path,
        tokenizer: Option<&Path>,
    ) -> Result<PackReport, String> {
        let mut last = (0, 0);
        let report = pack(PackOptions {
            inputs: inputs.iter().map(|p| p.to_path_buf()).collect(),
            output: output.to_owned(),
            tokenizer: tokenizer.map(Path::to_owned),
            extensions: vec!["rs".into()],
            allow_skipped: false,
            progress: &mut |done, total| last = (done, total),
        });
        assert!(report.is_err() || last.0 == last.1, "progress ended at {last:?}");
        report.map_err(|e| e.to_string())
    }

    fn sources(folder: &Path) {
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
    fn the_same_texts_give_the_same_bytes_anywhere() {
        let (one, two) = (tempfile::tempdir().expect("one"), tempfile::tempdir().expect("two"));
        let mut packs = Vec::new();
        for folder in [one.path(), two.path()] {
            sources(&folder.join("src"));
            let output = folder.join("out/text.pack");
            let report = run(&[&folder.join("src")], &output, None).expect("packs");
            assert_eq!((report.found.files, report.bytes, report.found.tokens), (2, 16, Some(17)));
            let again = run(&[&folder.join("src")], &output, None).expect("replaces");
            assert_eq!(report, again);
            packs.push((std::fs::read(&output).expect("reads"), report.digest));
            let left = std::fs::read_dir(folder.join("out")).expect("lists").count();
            assert_eq!(left, 1, "temporary files were left");
        }
        assert_eq!(packs[0], packs[1]);
        let expected = blake3::hash("fn a() {}\n\0// ü\n".as_bytes()).to_hex().to_string();
        assert_eq!(packs[0].1, expected);
        // The folder of texts opened directly is the same data set.
        let direct = open_tokens(&Channel::new("train", &one.path().join("src/b/c.rs")), 2, 256)
            .expect("opens");
        assert_eq!(direct.digest(), blake3::hash("// ü\n".as_bytes()).to_hex().as_str());
    }

    #[test]
    fn nothing_is_left_of_a_pack_that_fails() {
        let folder = tempfile::tempdir().expect("a folder");
        let output = folder.path().join("out/text.pack");
        let missing = folder.path().join("missing");
        let error = run(&[&missing], &output, None).expect_err("missing");
        assert!(error.contains("missing` ") || error.contains("missing`: "), "{error}");
        std::fs::write(folder.path().join("a.md"), "x").expect("writes");
        let error = run(&[folder.path()], &output, None).expect_err("no text");
        assert!(error.contains("no text in") && error.contains("(another extension): a.md"));
        assert_eq!(std::fs::read_dir(folder.path().join("out")).expect("lists").count(), 0);
        let error = run(&[folder.path()], Path::new("/"), None).expect_err("a folder");
        assert!(error.contains("the name of a file"), "{error}");
    }

    #[test]
    fn characters_without_a_token_get_a_warning() {
        let folder = tempfile::tempdir().expect("a folder");
        let [text, json, output] =
            ["a.rs", "t.json", "a.pack"].map(|name| folder.path().join(name));
        std::fs::write(&text, "aüa").expect("writes");
        let letters = r#"{"model": {"type": "BPE", "vocab": {"a": 0}, "merges": []}}"#;
        std::fs::write(&json, letters).expect("writes");
        let found = run(&[&text], &output, Some(&json)).expect("packs").found;
        assert!(found.warnings.concat().ends_with("such as 'ü'"), "{found}");
    }

    #[test]
    fn a_tokenizer_is_embedded_and_separates_files() {
        let folder = tempfile::tempdir().expect("a folder");
        sources(&folder.path().join("src"));
        let json = folder.path().join("tokenizer.json");
        std::fs::write(&json, WORDS).expect("writes");
        let output = folder.path().join("text.pack");
        let report = run(&[&folder.path().join("src")], &output, Some(&json)).expect("packs");
        // fn a()…: two words are known; then the end token (id 300, so two bytes each); then `//`.
        assert_eq!((report.found.tokens, report.vocabulary), (Some(6), 301));
        let set = open_tokens(&Channel::new("train", &output), 5, 301).expect("opens");
        assert_eq!(set.tokenizer(), Some(WORDS.as_bytes()));
        assert_eq!(set.tokens(), 6);
        let tokenizer = TextTokenizer::from_json(WORDS).expect("valid");
        let text = folder.path().join("src/a.rs");
        let direct =
            open_text(&Channel::new("train", &text), 1, 301, &tokenizer, TextLayout::default());
        let direct = direct.expect("opens");
        let packed = run(&[&text], &output, Some(&json)).expect("packs");
        assert_eq!(direct.digest(), packed.digest, "the same tokens without a pack");
        let error = open_tokens(&Channel::new("train", &output), 5, 300)
            .expect_err("too small")
            .to_string();
        assert!(error.contains("vocabulary of 301") && error.contains("300"), "{error}");
        std::fs::write(&json, "{}").expect("writes");
        let error = run(&[folder.path()], &output, Some(&json)).expect_err("no tokenizer");
        assert!(error.contains("not a tokenizer.json"), "{error}");
    }

    #[test]
    fn damaged_texts_are_left_out_only_where_that_is_allowed() {
        let folder = tempfile::tempdir().expect("a folder");
        sources(folder.path());
        let bytes = [b"gr\xc3\xb6\xc3\x9fer \xc3\xbcber ".as_slice(), b"\xc3"].concat();
        std::fs::write(folder.path().join("e.rs"), bytes).expect("writes");
        let output = folder.path().join("text.pack");
        let error = run(&[folder.path()], &output, None).expect_err("damaged");
        assert!(error.contains("`e.rs`: damaged UTF-8") && error.contains("--allow-skipped"));
        assert!(!output.exists());
        let report = pack(PackOptions {
            inputs: vec![folder.path().to_owned()],
            output,
            tokenizer: None,
            extensions: vec!["rs".into()],
            allow_skipped: true,
            progress: &mut |_, _| {},
        });
        assert_eq!(report.expect("packs").found.files, 2);
    }

    #[test]
    fn texts_and_packs_get_the_start_and_the_end_of_a_model() {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |name: &str| folder.path().join(name);
        let talk = r#"{"messages": [{"role": "user", "content": "fn"}]}"#;
        for (name, content) in [
            ("tokenizer.json", WORDS),
            ("a.jsonl", "{\"text\": \"fn fn\"}\n{\"text\": \"a() fn ?\"}"),
            ("b.jsonl", &format!("{talk}\n{talk}")),
        ] {
            std::fs::write(at(name), content).expect("writes");
        }
        run(&[&at("a.jsonl")], &at("a.pack"), Some(&at("tokenizer.json"))).expect("packs");
        let tokenizer = TextTokenizer::from_json(WORDS).expect("valid");
        let render = |talk: &Conversation, _| Ok(format!("{} </s>", talk.messages[0].content));
        let marks = Some(Marks { start: Some(1), ends: &[2, 300] });
        let layout = TextLayout { marks, render: Some(&render), ..TextLayout::default() };
        let texts = [1u16, 0, 0, 2, 1, 0, 2];
        for (name, tokens) in
            [("a.jsonl", &texts[..]), ("a.pack", &texts), ("b.jsonl", &[0, 300, 0, 300])]
        {
            let set = open_text(&Channel::new("train", &at(name)), 1, 301, &tokenizer, layout);
            let bytes: Vec<u8> = tokens.iter().flat_map(|token| token.to_le_bytes()).collect();
            assert_eq!(set.expect(name).digest(), blake3::hash(&bytes).to_hex().as_str(), "{name}");
        }
    }

    /// Words apart by spaces, unknown ones as one token, an end token beyond a gap.
    const WORDS: &str = r#"{
      "version": "1.0", "truncation": null, "padding": null,
      "added_tokens": [{"id": 300, "content": "</s>", "single_word": false, "lstrip": false,
        "rstrip": false, "normalized": false, "special": true}],
      "normalizer": null, "pre_tokenizer": {"type": "WhitespaceSplit"},
      "post_processor": null, "decoder": null,
      "model": {"type": "WordLevel", "vocab": {"fn": 0, "a()": 1, "?": 2, "</s>": 300},
        "unk_token": "?"}
    }"#;
}
