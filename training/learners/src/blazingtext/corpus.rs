//! Reads the text of a channel, counts its words, and keeps it as numbers.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::io::{self, BufRead, Read};
use std::ops::Range;

use bytemuck::Pod;
use data::{Channel, Findings, Manifest};
use serde_json::Value;
use tables::Spool;

use super::dictionary::{END, LABEL, Words, is_space, tokens};
use crate::LearnError;

/// A longer line comes in pieces.
pub(super) const LINE_BYTES_MAX: usize = 4 << 20;
/// With more different words than this, the rarest so far are forgotten.
const COUNTED_MAX: usize = 10_000_000;
/// The words are in `model.json`, which has at most 64 MiB.
const VOCABULARY_BYTES_MAX: usize = 48 << 20;

/// A line that is not blank, or a piece of it that ends between two words.
#[derive(Clone, Copy)]
pub(super) struct Piece<'a> {
    pub text: &'a str,
    pub starts_line: bool,
    pub ends_line: bool,
}

/// Whether a line can be used, or why not.
pub(super) type Verdict = Result<(), String>;

/// Shows all text of a channel. The line of a manifest comes as its labels and its text.
pub(super) fn read(
    channel: &Channel<'_>,
    findings: &mut Findings,
    mut each: impl FnMut(Piece<'_>) -> Result<Verdict, LearnError>,
) -> Result<(), LearnError> {
    let (source, kind) = (channel.source(), channel.content_type.unwrap_or_default());
    let manifest = Manifest::open(channel)?;
    let paths = match manifest.path() {
        Some(path) => vec![path],
        None => channel.files(findings)?,
    };
    for path in paths {
        let (file, name) = (source.at(&path), source.name_of(&path));
        if file.is_parquet() {
            return Err(file.malformed("is Parquet, expected a sentence on each line").into());
        }
        let mut reader = file.decoded()?;
        let is_named = path.extension().is_some_and(|it| it == "manifest");
        let mut is_manifest =
            (is_named || kind.starts_with("application/jsonlines")).then_some(true);
        let (mut bytes, mut line, mut starts_line, mut damaged) = (Vec::new(), 1_u64, true, None);
        loop {
            let mut limited = reader.by_ref().take((LINE_BYTES_MAX - bytes.len()) as u64);
            limited.read_until(b'\n', &mut bytes).map_err(|error| file.unreadable(error))?;
            if bytes.is_empty() {
                break;
            }
            let ends_line = bytes.len() < LINE_BYTES_MAX || bytes.ends_with(b"\n");
            let end = match bytes.iter().rposition(|byte| ends_line || is_space(*byte)) {
                Some(last) => last + 1,
                None => {
                    let problem = format!("line {line} has 4 MiB without a space, expected words");
                    return Err(file.malformed(problem).into());
                }
            };
            let text = str::from_utf8(&bytes[..end]).map(Cow::from).unwrap_or_else(|_| {
                damaged.get_or_insert(line);
                String::from_utf8_lossy(&bytes[..end])
            });
            if !starts_line || !text.bytes().all(is_space) {
                let is_record =
                    || serde_json::from_str(&text).is_ok_and(|it: Value| it.is_object());
                let text = match *is_manifest.get_or_insert_with(is_record) {
                    true => of_manifest(&text, &manifest).map(Cow::from),
                    false => Ok(text),
                };
                let verdict = match text {
                    Ok(text) => each(Piece { text: &text, starts_line, ends_line })?,
                    Err(reason) => Err(reason),
                };
                if let (Err(reason), true) = (verdict, starts_line) {
                    findings.unusable_sample(&reason, format!("`{name}` line {line}"));
                }
            }
            bytes.drain(..end);
            (line, starts_line) = (line + u64::from(ends_line), ends_line);
        }
        if let Some(line) = damaged {
            findings.warn(format!("`{name}` has bytes that are not UTF-8, first in line {line}"));
        }
        findings.used_file();
    }
    Ok(())
}

/// A record of an augmented manifest as a line of text.
fn of_manifest(line: &str, manifest: &Manifest<'_>) -> Result<String, String> {
    let record = Manifest::parse(line)?;
    let labels: &[Value] = match manifest.label(&record)? {
        None => &[],
        Some(Value::Array(labels)) => labels.as_slice(),
        Some(label) => std::slice::from_ref(label),
    };
    let text = manifest.text(&record)?;
    let mut line = String::new();
    for label in labels {
        let name = match label {
            Value::String(name) => tokens(name).collect::<Vec<_>>().join("_"),
            Value::Number(_) | Value::Bool(_) => label.to_string(),
            _ => return Err("the label must be a number, a text or a list of them".into()),
        };
        if !name.is_empty() {
            line.extend([LABEL, name.strip_prefix(LABEL).unwrap_or(&name), " "]);
        }
    }
    line.extend(tokens(&text).filter(|word| !word.starts_with(LABEL)).flat_map(|word| [word, " "]));
    Ok(line)
}

/// Words or labels, and how often each occurs.
#[derive(Clone, Debug, Default)]
pub(super) struct Counted {
    pub words: Words,
    pub counts: Vec<u64>,
}

impl Counted {
    fn add(&mut self, word: &str, count: u64) {
        match self.words.find(word) {
            Some(number) => self.counts[number as usize] += count,
            None => {
                self.words.push(word);
                self.counts.push(count);
            }
        }
    }

    /// Those that occur at least `least` times, the most frequent first.
    pub fn frequent(&self, least: u64) -> Self {
        let all = self.words.iter().zip(self.counts.iter().copied());
        let mut kept: Vec<_> = all.filter(|&(word, count)| count >= least || word == END).collect();
        kept.sort_by_key(|&(_, count)| Reverse(count));
        let counts = kept.iter().map(|&(_, count)| count).collect();
        Self { words: kept.into_iter().map(|(word, _)| word).collect(), counts }
    }
}

/// What a first pass over the training text finds.
#[derive(Debug, Default)]
pub(super) struct Census {
    words: Counted,
    /// Words with fewer occurrences at some point were forgotten.
    forgotten_below: u64,
    pub labels: Counted,
    pub lines: u64,
    pub tokens: u64,
}

impl Census {
    pub fn take(channel: &Channel<'_>) -> Result<Self, LearnError> {
        let mut census = Self::default();
        // The second pass reports what is wrong.
        read(channel, &mut Findings::new(&channel.source()), |piece| {
            census.lines += u64::from(piece.starts_line);
            for token in tokens(piece.text).filter(|token| *token != END) {
                match token.starts_with(LABEL) {
                    true => census.labels.add(token, 1),
                    false => census.words.add(token, 1),
                }
                census.tokens += 1;
            }
            while census.words.counts.len() > COUNTED_MAX {
                census.forgotten_below = census.forgotten_below.max(1) + 1;
                census.words = census.words.frequent(census.forgotten_below);
            }
            Ok(Ok(()))
        })?;
        Ok(census)
    }

    /// Whether the text is meant for a classifier. It is refused later if only some lines have labels.
    pub fn has_labels(&self) -> bool {
        self.labels.counts.iter().sum::<u64>() * 100 > self.lines
    }

    /// The words that get a vector. `with_end`: the end of a sentence is one of them.
    pub fn vocabulary(
        &mut self,
        (min_count, with_end): (u64, bool),
        findings: &mut Findings,
    ) -> Result<Counted, LearnError> {
        let mut all = std::mem::take(&mut self.words);
        if with_end {
            all.add(END, self.lines);
        }
        let kept = all.frequent(min_count);
        let count = kept.counts.len();
        check_vocabulary(&kept.words).map_err(|problem| format!("{problem}: raise min_count"))?;
        findings.note(match all.counts.len() - count {
            0 => format!("{count} different words"),
            rare => format!("{count} different words, and {rare} below min_count = {min_count}"),
        });
        if self.forgotten_below > 0 {
            findings.note(format!(
                "with over {COUNTED_MAX} different words, rare ones were dropped while counting"
            ));
        }
        Ok(kept)
    }
}

/// Refuses words that do not fit into a model.
pub(super) fn check_vocabulary(words: &Words) -> Result<(), String> {
    let in_json = |byte: u8| if byte < b' ' { 6 } else { 1 + usize::from(b"\"\\".contains(&byte)) };
    match words.text().bytes().map(in_json).sum::<usize>() {
        0..=VOCABULARY_BYTES_MAX => Ok(()),
        bytes => {
            let (count, found, most) = (words.len(), bytes >> 20, VOCABULARY_BYTES_MAX >> 20);
            Err(format!("the {count} words have {found} MiB, expected at most {most}"))
        }
    }
}

/// Numbers that may not fit into memory.
#[derive(Default)]
pub(super) struct Tape<T> {
    spool: Spool,
    /// Not yet in the spool.
    pending: Vec<T>,
    hasher: blake3::Hasher,
    len: u64,
}

impl<T: Pod> Tape<T> {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn append(&mut self, values: &[T]) -> Result<(), LearnError> {
        self.pending.extend_from_slice(values);
        self.len += values.len() as u64;
        if self.pending.len() < 1 << 16 { Ok(()) } else { self.flush().map(drop) }
    }

    /// Makes all numbers readable, and returns their digest.
    pub fn flush(&mut self) -> Result<blake3::Hash, LearnError> {
        let bytes = bytemuck::cast_slice(&self.pending);
        self.hasher.update(bytes);
        self.spool.append(bytes).map_err(failed)?;
        self.pending.clear();
        Ok(self.hasher.finalize())
    }

    /// Fills `into` with the numbers from `start` on.
    pub fn read(&self, start: u64, into: &mut [T]) -> Result<(), LearnError> {
        self.spool
            .read(start * size_of::<T>() as u64, bytemuck::cast_slice_mut(into))
            .map_err(failed)
    }

    /// Replaces the content of `into` by some numbers.
    pub fn load(&self, range: Range<u64>, into: &mut Vec<T>) -> Result<(), LearnError> {
        into.resize((range.end - range.start) as usize, T::zeroed());
        self.read(range.start, into)
    }
}

fn failed(error: io::Error) -> LearnError {
    format!("cannot keep the text in a temporary file: {error}; TMPDIR chooses its folder").into()
}

/// One digest of several parts.
pub(super) fn digest(parts: &[&[u8]]) -> String {
    let parts: Vec<[u8; 32]> = parts.iter().map(|part| blake3::hash(part).into()).collect();
    blake3::hash(parts.as_flattened()).to_string()
}
