//! Reads a channel's text, counts its words, and stores the tokenized corpus.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::io::{self, BufRead, Read};
use std::ops::Range;

use bytemuck::Pod;
use data::{Channel, ChannelFindings, ManifestReader};
use serde_json::Value;
use tables::Spool;

use super::dictionary::{END_OF_SENTENCE, LABEL_PREFIX, WordTable, is_space, split_tokens};
use crate::LearnError;

/// Longer lines are read in chunks.
pub(super) const MAX_LINE_BYTES: usize = 4 << 20;
/// Above this many distinct words, the rarest so far are pruned.
const MAX_COUNTED_WORDS: usize = 10_000_000;
/// The vocabulary is stored in `model.json`, which is limited to 64 MiB.
const MAX_VOCABULARY_BYTES: usize = 48 << 20;

/// A non-blank line, or a chunk of a long line that ends at a word boundary.
#[derive(Clone, Copy)]
pub(super) struct LineChunk<'a> {
    pub text: &'a str,
    pub starts_line: bool,
    pub ends_line: bool,
}

/// `Err` holds the reason why a line is unusable.
pub(super) type LineResult = Result<(), String>;

/// Calls `on_chunk` with all text in a channel. A manifest record is passed as its labels followed
/// by its text.
pub(super) fn for_each_line(
    channel: &Channel<'_>,
    findings: &mut ChannelFindings,
    mut on_chunk: impl FnMut(LineChunk<'_>) -> Result<LineResult, LearnError>,
) -> Result<(), LearnError> {
    let source = channel.source();
    let content_type = channel.content_type.unwrap_or_default();
    let manifest = ManifestReader::open(channel)?;
    let paths = match manifest.path() {
        Some(path) => vec![path],
        None => channel.list_files(findings)?,
    };

    for path in paths {
        let file = source.with_path(&path);
        let name = source.relative_name(&path);
        if file.is_parquet() {
            return Err(file.malformed("is Parquet, expected a sentence on each line").into());
        }

        let mut reader = file.utf8_reader()?;
        let has_manifest_extension = path.extension().is_some_and(|it| it == "manifest");
        // If `None`, the first non-blank line decides.
        let mut is_manifest = (has_manifest_extension
            || content_type.starts_with("application/jsonlines"))
        .then_some(true);
        let mut bytes = Vec::new();
        let mut line = 1_u64;
        let mut starts_line = true;

        loop {
            let mut limited_reader = reader.by_ref().take((MAX_LINE_BYTES - bytes.len()) as u64);
            limited_reader.read_until(b'\n', &mut bytes).map_err(|error| file.unreadable(error))?;
            if bytes.is_empty() {
                break;
            }

            let ends_line = bytes.len() < MAX_LINE_BYTES || bytes.ends_with(b"\n");
            let end = match bytes.iter().rposition(|byte| ends_line || is_space(*byte)) {
                Some(last) => last + 1,
                None => {
                    let problem = format!("line {line} has 4 MiB without a space, expected words");
                    return Err(file.malformed(problem).into());
                }
            };

            // Nothing is replaced: the reader yields valid UTF-8, and chunks end at spaces.
            let text = String::from_utf8_lossy(&bytes[..end]);

            if !starts_line || !text.bytes().all(is_space) {
                let is_record =
                    || serde_json::from_str(&text).is_ok_and(|it: Value| it.is_object());
                let text = match *is_manifest.get_or_insert_with(is_record) {
                    true => manifest_record_to_line(&text, &manifest).map(Cow::from),
                    false => Ok(text),
                };
                let line_result = match text {
                    Ok(text) => on_chunk(LineChunk { text: &text, starts_line, ends_line })?,
                    Err(reason) => Err(reason),
                };
                if let (Err(reason), true) = (line_result, starts_line) {
                    findings.record_unusable_sample(&reason, format!("`{name}` line {line}"));
                }
            }

            bytes.drain(..end);
            line += u64::from(ends_line);
            starts_line = ends_line;
        }

        findings.count_used_file();
    }
    Ok(())
}

/// Converts an augmented manifest record to a line in fastText's format.
fn manifest_record_to_line(line: &str, manifest: &ManifestReader<'_>) -> Result<String, String> {
    let record = ManifestReader::parse_line(line)?;
    let labels: &[Value] = match manifest.label(&record)? {
        None => &[],
        Some(Value::Array(labels)) => labels.as_slice(),
        Some(label) => std::slice::from_ref(label),
    };
    let text = manifest.read_text(&record)?;

    let mut line = String::new();
    for label in labels {
        let name = match label {
            Value::String(name) => split_tokens(name).collect::<Vec<_>>().join("_"),
            Value::Number(_) | Value::Bool(_) => label.to_string(),
            _ => return Err("the label must be a number, a string or a list of them".into()),
        };
        if !name.is_empty() {
            line.extend([LABEL_PREFIX, name.strip_prefix(LABEL_PREFIX).unwrap_or(&name), " "]);
        }
    }

    line.extend(
        split_tokens(&text)
            .filter(|word| !word.starts_with(LABEL_PREFIX))
            .flat_map(|word| [word, " "]),
    );
    Ok(line)
}

/// Words or labels, and how often each occurs.
#[derive(Clone, Debug, Default)]
pub(super) struct WordCounts {
    pub words: WordTable,
    pub counts: Vec<u64>,
}

impl WordCounts {
    fn add(&mut self, word: &str, count: u64) {
        match self.words.find(word) {
            Some(id) => self.counts[id as usize] += count,
            None => {
                self.words.push(word);
                self.counts.push(count);
            }
        }
    }

    /// Returns the words that occur at least `min_count` times, most frequent first.
    pub fn filter_by_count(&self, min_count: u64) -> Self {
        let all_words = self.words.iter().zip(self.counts.iter().copied());
        let mut frequent_words: Vec<_> = all_words
            .filter(|&(word, count)| count >= min_count || word == END_OF_SENTENCE)
            .collect();
        frequent_words.sort_by_key(|&(_, count)| Reverse(count));
        let counts = frequent_words.iter().map(|&(_, count)| count).collect();
        Self { words: frequent_words.into_iter().map(|(word, _)| word).collect(), counts }
    }
}

/// Word and label statistics from a first pass over the training text.
#[derive(Debug, Default)]
pub(super) struct CorpusStats {
    words: WordCounts,
    /// The highest minimum count used to prune rare words while counting, or 0 if nothing was
    /// pruned.
    prune_threshold: u64,
    pub labels: WordCounts,
    pub lines: u64,
    pub tokens: u64,
}

impl CorpusStats {
    pub fn scan(channel: &Channel<'_>) -> Result<Self, LearnError> {
        let mut stats = Self::default();
        // Discard the findings, because the second pass reports any problems.
        for_each_line(channel, &mut ChannelFindings::new(&channel.source()), |chunk| {
            stats.lines += u64::from(chunk.starts_line);
            for token in split_tokens(chunk.text).filter(|token| *token != END_OF_SENTENCE) {
                match token.starts_with(LABEL_PREFIX) {
                    true => stats.labels.add(token, 1),
                    false => stats.words.add(token, 1),
                }
                stats.tokens += 1;
            }

            while stats.words.counts.len() > MAX_COUNTED_WORDS {
                stats.prune_threshold = stats.prune_threshold.max(1) + 1;
                stats.words = stats.words.filter_by_count(stats.prune_threshold);
            }
            Ok(Ok(()))
        })?;
        Ok(stats)
    }

    /// Returns whether the text looks like classification data, meaning more than one label per 100
    /// lines. Lines without a label are rejected later.
    pub fn has_labels(&self) -> bool {
        self.labels.counts.iter().sum::<u64>() * 100 > self.lines
    }

    /// Returns the words that get a vector, optionally including the end-of-sentence token.
    pub fn build_vocabulary(
        &mut self,
        min_count: u64,
        include_end_token: bool,
        findings: &mut ChannelFindings,
    ) -> Result<WordCounts, LearnError> {
        let mut all_words = std::mem::take(&mut self.words);
        if include_end_token {
            all_words.add(END_OF_SENTENCE, self.lines);
        }

        let frequent_words = all_words.filter_by_count(min_count);
        let count = frequent_words.counts.len();
        check_vocabulary_size(&frequent_words.words)
            .map_err(|problem| format!("{problem}: raise min_count"))?;

        findings.note(match all_words.counts.len() - count {
            0 => format!("{count} distinct words"),
            rare_count => {
                format!("{count} distinct words, and {rare_count} below min_count = {min_count}")
            }
        });
        if self.prune_threshold > 0 {
            findings.note(format!(
                "with over {MAX_COUNTED_WORDS} distinct words, rare ones were dropped while counting"
            ));
        }
        Ok(frequent_words)
    }
}

/// Rejects a vocabulary that is too large for `model.json`.
pub(super) fn check_vocabulary_size(words: &WordTable) -> Result<(), String> {
    // In JSON, a control character takes up to six bytes, and a quote or backslash two.
    let escaped_length =
        |byte: u8| if byte < b' ' { 6 } else { 1 + usize::from(b"\"\\".contains(&byte)) };
    match words.text().bytes().map(escaped_length).sum::<usize>() {
        0..=MAX_VOCABULARY_BYTES => Ok(()),
        bytes => {
            let count = words.len();
            let size_mib = bytes >> 20;
            let limit_mib = MAX_VOCABULARY_BYTES >> 20;
            Err(format!("the {count} words take {size_mib} MiB, expected at most {limit_mib}"))
        }
    }
}

/// An append-only array that can spill to a temporary file.
#[derive(Default)]
pub(super) struct SpooledVec<T> {
    spool: Spool,
    /// Values not yet written to the spool.
    pending: Vec<T>,
    hasher: blake3::Hasher,
    len: u64,
}

impl<T: Pod> SpooledVec<T> {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn append(&mut self, values: &[T]) -> Result<(), LearnError> {
        self.pending.extend_from_slice(values);
        self.len += values.len() as u64;
        if self.pending.len() < 1 << 16 { Ok(()) } else { self.flush().map(drop) }
    }

    /// Makes all appended values readable, and returns their digest.
    pub fn flush(&mut self) -> Result<blake3::Hash, LearnError> {
        let bytes = bytemuck::cast_slice(&self.pending);
        self.hasher.update(bytes);
        self.spool.append(bytes).map_err(spool_error)?;
        self.pending.clear();
        Ok(self.hasher.finalize())
    }

    /// Fills `buffer` with the values from index `start` onward.
    pub fn read(&self, start: u64, buffer: &mut [T]) -> Result<(), LearnError> {
        self.spool
            .read(start * size_of::<T>() as u64, bytemuck::cast_slice_mut(buffer))
            .map_err(spool_error)
    }

    /// Replaces the contents of `buffer` with the values in `range`.
    pub fn read_range(&self, range: Range<u64>, buffer: &mut Vec<T>) -> Result<(), LearnError> {
        buffer.resize((range.end - range.start) as usize, T::zeroed());
        self.read(range.start, buffer)
    }
}

fn spool_error(error: io::Error) -> LearnError {
    format!("cannot store the text in a temporary file: {error}; set TMPDIR to use another folder")
        .into()
}

/// Hashes several byte strings into one digest.
pub(super) fn combined_digest(parts: &[&[u8]]) -> String {
    let parts: Vec<[u8; 32]> = parts.iter().map(|part| blake3::hash(part).into()).collect();
    blake3::hash(parts.as_flattened()).to_string()
}
