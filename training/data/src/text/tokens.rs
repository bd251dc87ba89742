//! A sequence of tokens cut into windows: what language models train on.
//!
//! Window `i` holds the tokens `i·L ..= i·L + L`: L inputs, and the L tokens that follow each of
//! them. So no token is a target twice. The last tokens are left out if they do not fill a window.
//!
//! A channel with conversations or completions has whole examples instead, if the layout asks for them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, Read};
use std::sync::Arc;

use api_job::data_report::ChannelReport;
use burn::tensor::{Device, Int, Tensor, TensorData};

use crate::channel::Channel;
use crate::dataset::BlockInput;
use crate::dataset::{Dataset, Microbatch};
use crate::error::DataError;
use crate::files::limits::{CHANNEL_BYTES_MAX, VOCABULARY_MAX};
use crate::files::source::Source;
use crate::findings::Findings;
use crate::text::answers::Tuning;
use crate::text::conversation::Conversation;
use crate::text::examples::{Collector, Examples};
use crate::text::layout::{Marks, Part, Text, TextLayout};
use crate::text::pack::{BYTE_VOCABULARY, MAGIC, PackHeader, TokenWriter, Width};
use crate::text::packer::Packer;
use crate::text::{self, SEPARATOR};
use crate::tokenizer::TextTokenizer;
use ops::StepKey;

/// Windows over a sequence of tokens held in memory. Cloning and splitting share the tokens.
#[derive(Clone, Debug)]
pub struct TokenDataset {
    sequence: Arc<Sequence>,
    sequence_length: usize,
    /// The first window of this part, and how many it has.
    first: u64,
    count: u64,
    /// If there are any, they are the samples.
    examples: Option<Arc<Examples>>,
    report: Arc<ChannelReport>,
}

#[derive(Debug)]
struct Sequence {
    bytes: Vec<u8>,
    width: Width,
    vocabulary: u32,
    tokenizer: Vec<u8>,
    digest: String,
}

/// Opens a channel of text: a pack (`cluster data pack`), a text file, or a folder of text files
/// (walked in order of names, one 0 byte between texts); text files give the bytes of their UTF-8
/// text, and conversations those of their messages.
///
/// `sequence_length` is in tokens; `vocabulary` is that of the model, at least that of the data.
///
/// # Errors
/// Names the file and what is wrong with it: damaged, too large, too short for one window, or with
/// a larger vocabulary than the model's.
pub fn open_tokens(
    channel: &Channel<'_>,
    sequence_length: usize,
    vocabulary: usize,
) -> Result<TokenDataset, DataError> {
    let render = |talk: &Conversation, part| {
        let count = match part {
            Part::Whole => talk.messages.len(),
            Part::First(count) | Part::Prompt(count) => count,
        };
        Ok(talk.messages[..count].iter().flat_map(|one| [&*one.content, "\n"]).collect::<String>())
    };
    let (tokenizer, marks) = (&TextTokenizer::bytes(), Marks { start: None, ends: &[0x0a] });
    let tuning =
        Tuning { tokenizer, marks, counts_all: false, length_max: 1 << 24, if_longer: "divide it" };
    let layout =
        TextLayout { render: Some(&render), tuning: Some(tuning), ..TextLayout::default() };
    open_text(channel, sequence_length, vocabulary, tokenizer, layout)
}

/// The same, but text files give the tokens of `tokenizer`, in the layout that a model needs.
pub fn open_text(
    channel: &Channel<'_>,
    sequence_length: usize,
    vocabulary: usize,
    tokenizer: &TextTokenizer,
    layout: TextLayout<'_>,
) -> Result<TokenDataset, DataError> {
    let source = channel.source();
    let mut findings = Findings::new(&source);
    let mut examples = Collector::new(&source, layout.tuning);
    let mut sequence = if is_pack(&source)? {
        findings.used_file();
        let pack = read_pack(&source)?;
        match layout.marks {
            Some(marks) => mark_pack(&source, pack, tokenizer, marks, &mut findings)?,
            None => pack,
        }
    } else if tokenizer.json().is_some() {
        encode_texts(
            &source,
            channel.allow_skipped,
            tokenizer,
            layout,
            (&mut findings, &mut examples),
        )?
    } else {
        read_texts(&source, channel.allow_skipped, layout, (&mut findings, &mut examples))?
    };
    if sequence.vocabulary as usize > vocabulary {
        return Err(source.malformed(format!(
            "has a vocabulary of {}, but the model's is {vocabulary}: they must be equal, or the \
             model's larger",
            sequence.vocabulary
        )));
    }
    if sequence_length == 0 {
        return Err(DataError::Mismatch("the sequence length is 0, expected at least 1".into()));
    }
    let texts = sequence.width.decode(&sequence.bytes);
    if let Some(examples) = examples.finish(texts, sequence_length, &mut findings) {
        (sequence.bytes, sequence.digest) = (Vec::new(), examples.digest());
        let (sequence, count) = (Arc::new(sequence), examples.samples());
        let report = Arc::new(findings.of_text(examples.tokens(), count));
        let examples = Some(Arc::new(examples));
        return Ok(TokenDataset { sequence, sequence_length, first: 0, count, examples, report });
    }
    let tokens = sequence.len();
    let count = tokens.saturating_sub(1) / sequence_length as u64;
    if count == 0 {
        return Err(source.malformed(format!(
            "has {tokens} tokens, expected at least {} for one window of sequence length \
             {sequence_length} and its last target",
            sequence_length as u64 + 1
        )));
    }
    let rest = tokens - 1 - count * sequence_length as u64;
    if layout.marks.is_some() && rest > 0 {
        findings.note(format!("the last {rest} tokens fill no sample and are not used"));
    }
    let report = Arc::new(findings.of_text(tokens, count));
    let sequence = Arc::new(sequence);
    Ok(TokenDataset { sequence, sequence_length, first: 0, count, examples: None, report })
}

impl Sequence {
    fn of_bytes(bytes: Vec<u8>) -> Self {
        let digest = blake3::hash(&bytes).to_hex().to_string();
        let (vocabulary, width) = (BYTE_VOCABULARY, Width::One);
        Self { bytes, width, vocabulary, tokenizer: Vec::new(), digest }
    }

    fn len(&self) -> u64 {
        (self.bytes.len() / self.width.bytes()) as u64
    }
}

fn is_pack(source: &Source<'_>) -> Result<bool, DataError> {
    if source.is_folder()? {
        return Ok(false);
    }
    let file = File::open(source.path).map_err(|e| source.unreadable(e))?;
    let mut begin = Vec::new();
    file.take(MAGIC.len() as u64).read_to_end(&mut begin).map_err(|e| source.unreadable(e))?;
    Ok(begin == MAGIC)
}

fn read_pack(source: &Source<'_>) -> Result<Sequence, DataError> {
    let file = File::open(source.path).map_err(|e| source.unreadable(e))?;
    let mut reader = BufReader::new(file);
    let PackHeader { vocabulary, width, tokens, digest, tokenizer } =
        PackHeader::read(source, &mut reader)?;
    // The header's check has bounded it, and the vector grows with the real content.
    let expected = tokens * width.bytes() as u64;
    let mut bytes = Vec::new();
    reader.take(expected + 1).read_to_end(&mut bytes).map_err(|e| source.unreadable(e))?;
    if bytes.len() as u64 != expected {
        let found = if bytes.len() as u64 > expected { "more" } else { "fewer" };
        return Err(source.malformed(format!(
            "holds {found} than the {expected} bytes of tokens that its header promises: is the \
             copy complete?"
        )));
    }
    if blake3::hash(&bytes) != digest {
        return Err(source.malformed(
            "the tokens are damaged: their checksum is wrong; copy or pack them again",
        ));
    }
    // No byte is outside a vocabulary of 256, and looking at millions of them takes time.
    let can_be_outside = u64::from(vocabulary) >> (8 * width.bytes()) == 0;
    if can_be_outside && let Some(token) = width.decode(&bytes).find(|it| *it >= vocabulary) {
        return Err(
            source.malformed(format!("token {token} is outside the vocabulary of {vocabulary}"))
        );
    }
    let digest = digest.to_hex().to_string();
    Ok(Sequence { bytes, width, vocabulary, tokenizer, digest })
}

/// The texts of a pack with a model's tokens around them, in place of the separators.
fn mark_pack(
    source: &Source<'_>,
    pack: Sequence,
    tokenizer: &TextTokenizer,
    marks: Marks<'_>,
    findings: &mut Findings,
) -> Result<Sequence, DataError> {
    // The caller refuses such a pack.
    if tokenizer.json().map(str::as_bytes) != Some(pack.tokenizer.as_slice()) {
        return Ok(pack);
    }
    let separator = tokenizer.end_of_text();
    if separator.is_none() {
        findings.warn("this pack does not show where its texts end: give the job the texts");
    }
    let writer = TokenWriter::new(Vec::new(), pack.vocabulary);
    let mut packer = Packer::new(source, tokenizer, Some(marks), writer);
    let mut tokens = pack.width.decode(&pack.bytes).peekable();
    while tokens.peek().is_some() {
        let text: Vec<u32> =
            tokens.by_ref().take_while(|token| Some(*token) != separator).collect();
        if !text.is_empty() {
            packer.write(&text, false, false)?;
        }
    }
    drop(tokens);
    let (bytes, _, digest, _) = packer.writer.finish();
    Ok(Sequence { bytes, digest: digest.to_hex().to_string(), ..pack })
}

fn read_texts(
    source: &Source<'_>,
    allow_skipped: bool,
    layout: TextLayout<'_>,
    (findings, examples): (&mut Findings, &mut Collector<'_>),
) -> Result<Sequence, DataError> {
    let (mut bytes, mut texts) = (Vec::new(), 0);
    for file in text::gather(&[*source], &[], findings)? {
        file.read(layout, findings, &mut |text| {
            let Some(Text { content: text, .. }) = examples.take(text)? else { return Ok(()) };
            texts += 1;
            if bytes.is_empty() {
                bytes = text.into_bytes();
            } else {
                bytes.push(SEPARATOR);
                bytes.extend_from_slice(text.as_bytes());
            }
            if bytes.len() as u64 > CHANNEL_BYTES_MAX {
                return Err(source.malformed(format!(
                    "holds more than {CHANNEL_BYTES_MAX} bytes of text, the most that is read"
                )));
            }
            Ok(())
        })?;
    }
    check_texts(source, findings, texts + examples.count(), allow_skipped)?;
    Ok(Sequence::of_bytes(bytes))
}

/// An error if there are no texts, or if too much was left out.
fn check_texts(
    source: &Source<'_>,
    findings: &Findings,
    texts: u64,
    allow_skipped: bool,
) -> Result<(), DataError> {
    if texts == 0 && (allow_skipped || !findings.lacks_samples()) {
        return Err(source.malformed(format!("holds no text{}", findings.describe_left_out())));
    }
    findings.check(source, texts, allow_skipped)
}

/// The tokens that a pack of the same texts has.
fn encode_texts(
    source: &Source<'_>,
    allow_skipped: bool,
    tokenizer: &TextTokenizer,
    layout: TextLayout<'_>,
    (findings, examples): (&mut Findings, &mut Collector<'_>),
) -> Result<Sequence, DataError> {
    let vocabulary = tokenizer.vocabulary() as u32;
    let mut packer =
        Packer::new(source, tokenizer, layout.marks, TokenWriter::new(Vec::new(), vocabulary));
    for file in text::gather(&[*source], &[], findings)? {
        file.read(layout, findings, &mut |text| {
            examples.take(text)?.map_or(Ok(()), |text| packer.add(text))
        })?;
    }
    packer.finish(findings)?;
    check_texts(source, findings, packer.texts + examples.count(), allow_skipped)?;
    let (bytes, _, digest, _) = packer.writer.finish();
    let digest = digest.to_hex().to_string();
    let (width, tokenizer) = (Width::of(vocabulary), tokenizer.json().unwrap_or_default().into());
    Ok(Sequence { bytes, width, vocabulary, tokenizer, digest })
}

impl TokenDataset {
    /// Vocabulary of the data: every token is smaller.
    pub fn vocabulary(&self) -> usize {
        self.sequence.vocabulary as usize
    }

    /// The `tokenizer.json` the tokens were made with; none when they are bytes.
    pub fn tokenizer(&self) -> Option<&[u8]> {
        Some(self.sequence.tokenizer.as_slice()).filter(|json| !json.is_empty())
    }

    /// The byte between texts, if the tokens are bytes of several texts.
    pub fn separating_byte(&self) -> Option<u32> {
        let is_there = self.is_packed() || self.sequence.bytes.contains(&SEPARATOR);
        (is_there && self.tokenizer().is_none()).then_some(SEPARATOR.into())
    }

    /// Tokens in the whole sequence, before any split.
    pub fn tokens(&self) -> u64 {
        self.report.tokens.unwrap_or_default()
    }

    /// Which of the `tokens` the model is to learn to write.
    pub fn targets_among(&self, tokens: &BTreeSet<u32>) -> BTreeSet<u32> {
        let Sequence { width, bytes, .. } = &*self.sequence;
        match &self.examples {
            Some(examples) => &examples.targets() & tokens,
            None => width.decode(bytes).skip(1).filter(|token| tokens.contains(token)).collect(),
        }
    }

    /// Adds a warning to its report.
    pub fn warn(&mut self, text: String) {
        Arc::make_mut(&mut self.report).warnings.push(text);
    }

    /// Adds a note to its report.
    pub fn note(&mut self, text: String) {
        Arc::make_mut(&mut self.report).notes.push(text);
    }

    /// Sets the last `fraction` of the windows aside for validation, or that share of the examples. No second part when either
    /// would be empty. Both keep the digest of the whole.
    pub fn split(self, fraction: f32) -> (Self, Option<Self>) {
        if let Some(examples) = &self.examples {
            let part = |examples: Examples| Self {
                count: examples.samples(),
                examples: Some(Arc::new(examples)),
                ..self.clone()
            };
            return match examples.split(fraction.clamp(0.0, 1.0).into()) {
                Some([train, validation]) => (part(train), Some(part(validation))),
                None => (self, None),
            };
        }
        let share = f64::from(fraction.clamp(0.0, 1.0)) * self.count as f64;
        let held_out = share.round() as u64;
        if held_out == 0 || held_out >= self.count {
            return (self, None);
        }
        let count = self.count - held_out;
        let validation = Self { first: self.first + count, count: held_out, ..self.clone() };
        (Self { count, ..self }, Some(validation))
    }
}

impl Dataset for TokenDataset {
    fn len(&self) -> u64 {
        self.count
    }

    fn microbatch(
        &self,
        indices: &[u64],
        _augment: Option<StepKey>,
    ) -> Result<Microbatch, DataError> {
        let count = self.count;
        if let Some(index) = indices.iter().find(|index| **index >= count) {
            return Err(DataError::Mismatch(format!("sample {index} of a set of {count} samples")));
        }
        if let Some(examples) = &self.examples {
            return Ok(examples.microbatch(indices));
        }
        let (length, width) = (self.sequence_length, self.sequence.width);
        let size = indices.len() * length;
        let (mut inputs, mut targets) = (Vec::with_capacity(size), Vec::with_capacity(size));
        for &index in indices {
            let from = (self.first + index) as usize * length * width.bytes();
            let window = &self.sequence.bytes[from..from + (length + 1) * width.bytes()];
            let (head, tail) = (&window[..length * width.bytes()], &window[width.bytes()..]);
            inputs.extend(width.decode(head).map(|token| token as i32));
            targets.extend(width.decode(tail).map(|token| token as i32));
        }
        let inputs = TensorData::new(inputs, [indices.len(), length]);
        let targets = TensorData::new(targets, [size]);
        Ok(Microbatch {
            input: BlockInput::Tokens(Tensor::<2, Int>::from_data(inputs, &Device::flex())),
            targets: Tensor::<1, Int>::from_data(targets, &Device::flex()),
            samples: indices.len() as u64,
            tokens: size as u64,
            packing: None,
        })
    }

    fn is_packed(&self) -> bool {
        self.examples.is_some()
    }

    fn digest(&self) -> &str {
        &self.sequence.digest
    }

    fn report(&self) -> &ChannelReport {
        &self.report
    }
}

// Tokens reach the device as i32.
const _: () = assert!(VOCABULARY_MAX <= i32::MAX as u32);

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::text::pack::TokenWriter;

    fn open(path: &Path, length: usize, vocabulary: usize) -> Result<TokenDataset, DataError> {
        open_tokens(&Channel::new("train", path), length, vocabulary)
    }

    fn write_pack(path: &Path, vocabulary: u32, tokens: &[u32]) {
        let mut writer = TokenWriter::new(Vec::new(), vocabulary);
        writer.write(tokens.iter().copied()).expect("in memory");
        let (bytes, tokens, digest, _) = writer.finish();
        let width = Width::of(vocabulary);
        let header = PackHeader { vocabulary, width, tokens, digest, tokenizer: Vec::new() };
        std::fs::write(path, [header.encode(), bytes].concat()).expect("writes");
    }

    fn windows(set: &TokenDataset, indices: &[u64]) -> (Vec<i64>, Vec<i64>) {
        let batch = set.microbatch(indices, None).expect("in range");
        assert_eq!(batch.tokens, (indices.len() * set.sequence_length) as u64);
        let BlockInput::Tokens(input) = batch.input else { panic!("text is tokens") };
        assert_eq!(input.dims(), [indices.len(), set.sequence_length]);
        (input.into_data().iter().collect(), batch.targets.into_data().iter().collect())
    }

    #[test]
    fn windows_do_not_overlap_in_targets_for_any_width() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("a.pack");
        for (vocabulary, base) in [(256, 200), (60_000, 50_000), (1 << 20, 1 << 19)] {
            let tokens: Vec<u32> = (0..8).map(|i| base + i).collect();
            write_pack(&path, vocabulary, &tokens);
            let set = open(&path, 3, 1 << 20).expect("opens");
            // Seven targets: two windows, one token is left out.
            assert_eq!((set.len(), set.tokens(), set.vocabulary()), (2, 8, vocabulary as usize));
            let at = |offsets: [i64; 6]| offsets.map(|o| i64::from(base) + o).to_vec();
            let expected = (at([3, 4, 5, 0, 1, 2]), at([4, 5, 6, 1, 2, 3]));
            assert_eq!(windows(&set, &[1, 0]), expected);
            assert!(set.microbatch(&[2], None).is_err());
        }
    }

    #[test]
    fn a_split_takes_the_last_windows() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("a.txt");
        std::fs::write(&path, "0123456789").expect("writes");
        let set = open(&path, 1, 256).expect("opens");
        let (train, validation) = set.clone().split(0.33);
        let validation = validation.expect("three windows");
        assert_eq!((train.len(), validation.len()), (6, 3));
        assert_eq!(windows(&validation, &[0]).0, [i64::from(b'6')]);
        assert!(train.microbatch(&[6], None).is_err());
        assert!(set.clone().split(0.01).1.is_none() && set.split(1.0).1.is_none());
    }

    #[test]
    fn folders_of_text_are_bytes_with_separators() {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::write(folder.path().join("b.txt"), "yz").expect("writes");
        std::fs::write(folder.path().join("a.txt"), "x").expect("writes");
        std::fs::write(folder.path().join("c.bin"), [0xff, 0xfe]).expect("writes");
        let set = open(folder.path(), 3, 256).expect("opens");
        assert_eq!(windows(&set, &[0]), (vec![120, 0, 121], vec![0, 121, 122]));
        assert_eq!(
            (set.digest(), set.tokenizer()),
            (blake3::hash(b"x\0yz").to_hex().as_str(), None)
        );
    }

    #[test]
    fn damaged_packs_and_unfit_data_are_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("a.pack");
        let error = |sequence_length, vocabulary| {
            let opened = open(&path, sequence_length, vocabulary);
            opened.expect_err("unfit").to_string()
        };
        write_pack(&path, 300, &[1, 2, 3, 4]);
        let whole = std::fs::read(&path).expect("reads");
        assert!(error(4, 300).contains("has 4 tokens, expected at least 5"), "{}", error(4, 300));
        assert!(error(2, 299).contains("vocabulary of 300, but the model's is 299"));
        assert!(error(0, 300).contains("sequence length is 0"));
        for (content, message) in [
            (whole[..whole.len() - 1].to_vec(), "fewer than the 8 bytes"),
            ([whole.as_slice(), &[0]].concat(), "more than the 8 bytes"),
            ([&whole[..whole.len() - 1], &[1]].concat(), "tokens are damaged"),
            (whole[..50].to_vec(), "the header ends after 50 of 96 bytes"),
            (vec![0; 10], "not text"),
            (Vec::new(), "holds no text; left out: 1 (empty)"),
        ] {
            std::fs::write(&path, content).expect("writes");
            assert!(error(2, 300).contains(message), "found `{}`, not `{message}`", error(2, 300));
        }
        // A header that was sealed over a token outside the vocabulary.
        let tokens = [299u16, 300].map(u16::to_le_bytes).concat();
        let (width, digest) = (Width::Two, blake3::hash(&tokens));
        let header =
            PackHeader { vocabulary: 300, width, tokens: 2, digest, tokenizer: Vec::new() };
        std::fs::write(&path, [header.encode(), tokens].concat()).expect("writes");
        assert!(error(1, 300).contains("token 300 is outside"), "{}", error(1, 300));
    }
}
