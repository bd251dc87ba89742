//! The language model dataset: a token sequence split into windows. Tokens come from text files or
//! from a pack (a pre-tokenized corpus file), or are streamed from shards.
//!
//! Window `i` holds the tokens `i·L ..= i·L + L`, which give L inputs and L next-token targets, so
//! no token is a target twice. Trailing tokens that do not fill a window are dropped.
//!
//! If the layout has fine-tuning options, conversations and completions become whole examples
//! instead of windows.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, Read};
use std::ops::Range;
use std::sync::Arc;

use api_job::data_report::ChannelReport;
use burn::tensor::{Device, Int, Tensor, TensorData};

use crate::channel::Channel;
use crate::dataset::BlockInput;
use crate::dataset::{Dataset, Microbatch, SampleStream};
use crate::error::DataError;
use crate::files::limits::{MAX_CHANNEL_BYTES, MAX_VOCABULARY_SIZE};
use crate::files::shard_reader::ShardReader;
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;
use crate::text::conversation::Conversation;
use crate::text::examples::{ExampleCollector, PackedExamples};
use crate::text::layout::{RenderScope, SpecialTokens, TextDocument, TextLayout};
use crate::text::loss_masking::FineTuningOptions;
use crate::text::pack::{BYTE_VOCABULARY, MAGIC, PackHeader, TokenWidth, TokenWriter};
use crate::text::packer::DocumentPacker;
use crate::text::raw::{RawText, TextSizes};
use crate::text::shards::{MEGATRON_HINT, TokenShards};
use crate::text::token_rows::NO_TOKENIZER_ERROR;
use crate::text::token_stream::TokenStream;
use crate::text::{self, DOCUMENT_SEPARATOR};
use crate::tokenizer::TextTokenizer;
use ops::StepKey;

/// The most tokens that are held out from a stream. A fraction of a large corpus would take days to
/// evaluate.
const MAX_HELD_OUT_STREAM_TOKENS: u64 = 1 << 22;

/// Windows over a sequence of tokens. Cloning and splitting share the tokens.
#[derive(Clone, Debug)]
pub struct TokenDataset {
    sequence: Arc<TokenSequence>,
    sequence_length: usize,
    /// The index of this split's first window.
    first_window: u64,
    sample_count: u64,
    /// If set, the samples are these packed examples instead of windows.
    examples: Option<Arc<PackedExamples>>,
    /// If set, the windows come from this stream, and `sequence` holds no tokens.
    stream: Option<Arc<TokenStream>>,
    report: Arc<ChannelReport>,
}

#[derive(Debug)]
struct TokenSequence {
    bytes: Vec<u8>,
    width: TokenWidth,
    vocabulary: u32,
    tokenizer: Vec<u8>,
    digest: String,
}

/// Opens a text channel: a pack (`cluster data pack`), a text file, or a folder of text files (in
/// name order, separated by a 0 byte). Text files and conversation messages are tokenized as UTF-8
/// bytes.
///
/// `sequence_length` is in tokens. `vocabulary` is the model's vocabulary size, which must be at
/// least the data's.
///
/// # Errors
/// Fails, naming the file, if the data is corrupt, too large, too short for one window, or has a
/// larger vocabulary than the model.
pub fn open_tokens(
    channel: &Channel<'_>,
    sequence_length: usize,
    vocabulary: usize,
) -> Result<TokenDataset, DataError> {
    let render = |conversation: &Conversation, scope| {
        let count = match scope {
            RenderScope::Whole => conversation.messages.len(),
            RenderScope::First(count) | RenderScope::Prompt(count) => count,
        };
        Ok(conversation.messages[..count]
            .iter()
            .flat_map(|message| [&*message.content, "\n"])
            .collect::<String>())
    };

    let tokenizer = &TextTokenizer::byte_level();
    // A newline ends each response.
    let special_tokens = SpecialTokens { start: None, ends: &[0x0a] };
    let tuning = FineTuningOptions {
        tokenizer,
        special_tokens,
        loss_on_prompts: false,
        max_length: 1 << 24,
        overlength_hint: "split it",
    };
    let layout =
        TextLayout { render: Some(&render), tuning: Some(tuning), ..TextLayout::default() };
    open_text(channel, sequence_length, vocabulary, tokenizer, layout)
}

/// Works like `open_tokens`, but encodes text files with `tokenizer` in the given `layout`.
pub fn open_text(
    channel: &Channel<'_>,
    sequence_length: usize,
    vocabulary: usize,
    tokenizer: &TextTokenizer,
    layout: TextLayout<'_>,
) -> Result<TokenDataset, DataError> {
    let source = channel.source();
    let mut findings = ChannelFindings::new(&source);
    let mut examples = ExampleCollector::new(&source, layout.tuning);

    let mut shards = None;
    let mut sequence = if let Some(stream) = channel.stream {
        let files = ShardReader::new(channel.name, stream);
        let opened = open_stream(channel, files, tokenizer, layout, &mut findings, &mut examples)?;
        match examples.count() {
            0 => {
                TokenSequence::describe_shards(shards.insert(opened), tokenizer, vocabulary as u32)
            }
            _ => TokenSequence::load_plain_text(&source, &opened, tokenizer)?,
        }
    } else if is_pack(&source)? {
        findings.count_used_file();
        let pack = read_pack(&source)?;
        match layout.special_tokens {
            Some(special_tokens) => {
                let separator = pack.find_separator(tokenizer, layout);
                add_special_tokens_to_pack(
                    &source,
                    pack,
                    tokenizer,
                    separator,
                    special_tokens,
                    &mut findings,
                )?
            }
            None => pack,
        }
    } else if tokenizer.json().is_some() {
        tokenize_documents(
            &source,
            channel.allow_skipped,
            tokenizer,
            layout,
            &mut findings,
            &mut examples,
        )?
    } else {
        read_byte_tokens(&source, channel.allow_skipped, layout, &mut findings, &mut examples)?
    };

    if sequence.vocabulary as usize > vocabulary {
        return Err(source.malformed(format!(
            "has a vocabulary of {}, but the model's is {vocabulary}: the model's must be at \
             least as large; for a pack, set hyperparameters.tokenizer to the pack's tokenizer",
            sequence.vocabulary
        )));
    }
    if sequence_length == 0 {
        return Err(DataError::Mismatch("the sequence length is 0, expected at least 1".into()));
    }

    let plain_tokens = sequence.width.decode(&sequence.bytes);
    if let Some(examples) = examples.finish(plain_tokens, sequence_length, &mut findings) {
        sequence.bytes = Vec::new();
        sequence.digest = examples.digest();
        let sequence = Arc::new(sequence);
        let sample_count = examples.sample_count();
        let report = Arc::new(findings.into_text_report(examples.token_count(), sample_count));
        let examples = Some(Arc::new(examples));
        return Ok(TokenDataset {
            sequence,
            sequence_length,
            first_window: 0,
            sample_count,
            examples,
            stream: None,
            report,
        });
    }

    let token_count = shards.as_ref().map_or(sequence.len(), TokenShards::token_count);
    let sample_count = token_count.saturating_sub(1) / sequence_length as u64;
    if sample_count == 0 {
        return Err(source.malformed(format!(
            "has {token_count} tokens, expected at least {} for one window of sequence length \
             {sequence_length} and its last target{}",
            sequence_length as u64 + 1,
            findings.format_skipped()
        )));
    }

    let leftover_tokens = token_count - 1 - sample_count * sequence_length as u64;
    if layout.special_tokens.is_some() && leftover_tokens > 0 {
        findings.note(format!(
            "the last {leftover_tokens} tokens do not fill a sample and are not used"
        ));
    }

    let stream = shards.map(|shards| {
        let length = sequence_length as u64;
        Arc::new(TokenStream::new(Arc::new(shards), 0..sample_count, length, sequence.vocabulary))
    });
    let report = findings.into_text_report(token_count, sample_count);
    let report = Arc::new(ChannelReport { streamed: stream.is_some(), ..report });
    let sequence = Arc::new(sequence);
    Ok(TokenDataset {
        sequence,
        sequence_length,
        first_window: 0,
        sample_count,
        examples: None,
        stream,
        report,
    })
}

/// Opens a streamed channel of token shards or raw text.
fn open_stream(
    channel: &Channel<'_>,
    files: ShardReader,
    tokenizer: &TextTokenizer,
    layout: TextLayout<'_>,
    findings: &mut ChannelFindings,
    examples: &mut ExampleCollector<'_>,
) -> Result<TokenShards, DataError> {
    if !files.is_mostly_shards()? {
        let sizes = TextSizes::DEFAULT;
        return RawText { channel, files: &files, tokenizer, layout, sizes }
            .open(findings, examples);
    }

    let data_files = files.text_files(channel, layout.reads_all_files, findings)?;
    let shards = TokenShards::open(files, &data_files, tokenizer, layout, findings)?;
    if layout.special_tokens.is_some() {
        findings.warn(
            "streamed tokens get no start or end tokens, and are not checked for tokens that the \
             base model has never seen; give a validation channel as shards too, so that both match",
        );
    }
    Ok(shards)
}

impl TokenSequence {
    fn from_bytes(bytes: Vec<u8>) -> Self {
        let digest = blake3::hash(&bytes).to_hex().to_string();
        let vocabulary = BYTE_VOCABULARY;
        let width = TokenWidth::One;
        Self { bytes, width, vocabulary, tokenizer: Vec::new(), digest }
    }

    /// Describes streamed tokens. Megatron's files are assumed to match the job's tokenizer.
    fn describe_shards(shards: &TokenShards, tokenizer: &TextTokenizer, vocabulary: u32) -> Self {
        let header = shards.pack_header.as_ref();
        let vocabulary = header.map_or(vocabulary, |header| header.vocabulary);
        let job_tokenizer = tokenizer.json().unwrap_or_default().as_bytes();
        Self {
            bytes: Vec::new(),
            width: TokenWidth::for_vocabulary(vocabulary),
            vocabulary,
            tokenizer: header.map_or(job_tokenizer, |header| &header.tokenizer).to_vec(),
            digest: shards.digest.clone(),
        }
    }

    /// Reads the tokenized plain text of a streamed channel that also has examples, with which it
    /// is packed.
    fn load_plain_text(
        source: &DataSource<'_>,
        shards: &TokenShards,
        tokenizer: &TextTokenizer,
    ) -> Result<Self, DataError> {
        let token_bytes = shards.token_bytes as u64;
        if shards.token_count() * token_bytes > MAX_CHANNEL_BYTES {
            return Err(source.malformed(format!(
                "has whole examples and more than {MAX_CHANNEL_BYTES} bytes of other tokens, the \
                 in-memory limit per rank: set hyperparameters.loss_on = \"windows\""
            )));
        }

        let mut bytes = Vec::new();
        for shard in shards.shards.iter().filter(|shard| !shard.tokens.is_empty()) {
            let end = shard.data_offset + (shard.tokens.end - shard.tokens.start) * token_bytes;
            bytes.extend(shards.files.read(shard.file, shard.data_offset..end)?);
        }
        let vocabulary = tokenizer.vocabulary_size() as u32;
        Ok(Self { bytes, ..Self::describe_shards(shards, tokenizer, vocabulary) })
    }

    /// Returns the token between a pack's documents: the tokenizer's usual one, or the model's end
    /// token if the pack was made with that instead.
    fn find_separator(&self, tokenizer: &TextTokenizer, layout: TextLayout<'_>) -> Option<u32> {
        let usual = tokenizer.end_of_text();
        // With `reads_all_files`, the documents must stay those that stored jobs began with.
        let special_tokens = layout.special_tokens.filter(|_| !layout.reads_all_files);
        let model_end = special_tokens.and_then(|tokens| tokens.ends.first().copied());
        let occurs = |token: &u32| self.width.decode(&self.bytes).any(|it| it == *token);
        usual.into_iter().chain(model_end).find(occurs).or(usual)
    }

    fn len(&self) -> u64 {
        (self.bytes.len() / self.width.bytes()) as u64
    }
}

fn is_pack(source: &DataSource<'_>) -> Result<bool, DataError> {
    if !source.path.exists() && source.path.with_added_extension("idx").exists() {
        return Err(source.malformed(format!("does not exist; {MEGATRON_HINT}")));
    }
    if source.is_folder()? {
        return Ok(false);
    }

    let file = File::open(source.path).map_err(|e| source.unreadable(e))?;
    let mut leading_bytes = Vec::new();
    file.take(MAGIC.len() as u64)
        .read_to_end(&mut leading_bytes)
        .map_err(|e| source.unreadable(e))?;
    Ok(leading_bytes == MAGIC)
}

fn read_pack(source: &DataSource<'_>) -> Result<TokenSequence, DataError> {
    let file = File::open(source.path).map_err(|e| source.unreadable(e))?;
    let mut reader = BufReader::new(file);
    let PackHeader { vocabulary, width, token_count, digest, tokenizer } =
        PackHeader::read(source, &mut reader)?;

    // The buffer only grows with the actual content. A file too large for memory is streamed.
    let expected_bytes = token_count * width.bytes() as u64;
    let read_limit = expected_bytes.min(MAX_CHANNEL_BYTES) + 1;
    let mut bytes = Vec::new();
    reader.take(read_limit).read_to_end(&mut bytes).map_err(|e| source.unreadable(e))?;
    if bytes.len() as u64 != expected_bytes {
        let comparison = if bytes.len() as u64 > expected_bytes { "more" } else { "fewer" };
        return Err(source.malformed(format!(
            "contains {comparison} than the {expected_bytes} bytes of tokens that its header \
             declares: is the copy complete?"
        )));
    }
    if blake3::hash(&bytes) != digest {
        return Err(source.malformed(
            "the tokens are damaged: their checksum is wrong; copy or pack them again",
        ));
    }

    // Skip the slow scan if the vocabulary covers every value of the width, as 256 does for bytes.
    let needs_range_check = u64::from(vocabulary) >> (8 * width.bytes()) == 0;
    if needs_range_check && let Some(token) = width.decode(&bytes).find(|it| *it >= vocabulary) {
        return Err(
            source.malformed(format!("token {token} is outside the vocabulary of {vocabulary}"))
        );
    }

    let digest = digest.to_hex().to_string();
    Ok(TokenSequence { bytes, width, vocabulary, tokenizer, digest })
}

/// Replaces a pack's document separators with the model's start and end tokens.
fn add_special_tokens_to_pack(
    source: &DataSource<'_>,
    pack: TokenSequence,
    tokenizer: &TextTokenizer,
    separator: Option<u32>,
    special_tokens: SpecialTokens<'_>,
    findings: &mut ChannelFindings,
) -> Result<TokenSequence, DataError> {
    // Return a pack from a different tokenizer unchanged. The caller rejects it later.
    if !tokenizer.encodes_like(&pack.tokenizer) {
        return Ok(pack);
    }

    if separator.is_none() {
        findings.warn(
            "this pack does not record where its texts end: pass the text files to the job instead",
        );
    }

    let writer = TokenWriter::new(Vec::new(), pack.vocabulary);
    let mut packer = DocumentPacker::new(source, tokenizer, Some(special_tokens), writer);
    let mut tokens = pack.width.decode(&pack.bytes).peekable();
    while tokens.peek().is_some() {
        let document_tokens: Vec<u32> =
            tokens.by_ref().take_while(|token| Some(*token) != separator).collect();
        if !document_tokens.is_empty() {
            packer.write_document(&document_tokens, false, false)?;
        }
    }
    drop(tokens);

    let (bytes, _, digest, _) = packer.writer.finish();
    Ok(TokenSequence { bytes, digest: digest.to_hex().to_string(), ..pack })
}

fn read_byte_tokens(
    source: &DataSource<'_>,
    allow_skipped: bool,
    layout: TextLayout<'_>,
    findings: &mut ChannelFindings,
    examples: &mut ExampleCollector<'_>,
) -> Result<TokenSequence, DataError> {
    let mut bytes = Vec::new();
    let mut document_count = 0;
    for file in text::collect_channel_files(source, layout, allow_skipped, findings)? {
        file.read(layout, findings, &mut |text| {
            let Some(TextDocument { content: text, tokens, .. }) = examples.add_if_example(text)? else {
                return Ok(());
            };
            if !tokens.is_empty() {
                return Err(source.malformed(NO_TOKENIZER_ERROR));
            }
            document_count += 1;
            if bytes.is_empty() {
                bytes = text.into_bytes();
            } else {
                bytes.push(DOCUMENT_SEPARATOR);
                bytes.extend_from_slice(text.as_bytes());
            }
            if bytes.len() as u64 > MAX_CHANNEL_BYTES {
                return Err(source.too_large(format!(
                    "contains more than {MAX_CHANNEL_BYTES} bytes of text, which is the size limit: \
                     tokenize it with `cluster data pack`, and train on the pack"
                )));
            }
            Ok(())
        })?;
    }

    check_document_count(source, findings, document_count + examples.count(), allow_skipped)?;
    Ok(TokenSequence::from_bytes(bytes))
}

/// Fails if there are no documents, or if too many were skipped.
pub(super) fn check_document_count(
    source: &DataSource<'_>,
    findings: &ChannelFindings,
    document_count: u64,
    allow_skipped: bool,
) -> Result<(), DataError> {
    if findings.has_oversized_file && (document_count == 0 || !allow_skipped) {
        let problem = format!("a file is too large for memory{}", findings.format_skipped());
        return Err(source.too_large(problem));
    }
    if document_count == 0 && (allow_skipped || !findings.has_unusable_samples()) {
        let mut problem = format!("contains no text{}", findings.format_skipped());
        if findings.has_skipped_bin_or_idx {
            problem = format!("{problem}; {MEGATRON_HINT}");
        }
        return Err(source.malformed(problem));
    }
    findings.check_skipped(source, document_count, allow_skipped)
}

/// Tokenizes text files in memory, producing the same tokens as a pack of them would.
fn tokenize_documents(
    source: &DataSource<'_>,
    allow_skipped: bool,
    tokenizer: &TextTokenizer,
    layout: TextLayout<'_>,
    findings: &mut ChannelFindings,
    examples: &mut ExampleCollector<'_>,
) -> Result<TokenSequence, DataError> {
    let vocabulary = tokenizer.vocabulary_size() as u32;
    let mut packer = DocumentPacker::new(
        source,
        tokenizer,
        layout.special_tokens,
        TokenWriter::new(Vec::new(), vocabulary),
    );
    for file in text::collect_channel_files(source, layout, allow_skipped, findings)? {
        file.read(layout, findings, &mut |text| {
            examples.add_if_example(text)?.map_or(Ok(()), |text| packer.add(text))
        })?;
    }
    packer.finish(findings)?;
    check_document_count(
        source,
        findings,
        packer.document_count + examples.count(),
        allow_skipped,
    )?;

    let (bytes, _, digest, _) = packer.writer.finish();
    let digest = digest.to_hex().to_string();
    let width = TokenWidth::for_vocabulary(vocabulary);
    let tokenizer = tokenizer.json().unwrap_or_default().into();
    Ok(TokenSequence { bytes, width, vocabulary, tokenizer, digest })
}

impl TokenDataset {
    /// Returns the data's vocabulary size.
    pub fn vocabulary(&self) -> usize {
        self.sequence.vocabulary as usize
    }

    /// Returns the `tokenizer.json` that produced the tokens, or `None` for byte-level data.
    pub fn tokenizer(&self) -> Option<&[u8]> {
        Some(self.sequence.tokenizer.as_slice()).filter(|json| !json.is_empty())
    }

    /// Returns the document separator, if the data is byte-level and has several documents.
    pub fn separator_token(&self) -> Option<u32> {
        let has_separator = self.is_packed()
            || self.sequence.bytes.contains(&DOCUMENT_SEPARATOR)
            || self.stream.as_ref().is_some_and(|stream| stream.has_separators());
        (has_separator && self.tokenizer().is_none()).then_some(DOCUMENT_SEPARATOR.into())
    }

    /// Returns the number of tokens before any split.
    pub fn token_count(&self) -> u64 {
        self.report.tokens.unwrap_or_default()
    }

    /// Returns the subset of `tokens` that occur as training targets. Finds none in a stream.
    pub fn targets_among(&self, tokens: &BTreeSet<u32>) -> BTreeSet<u32> {
        let TokenSequence { width, bytes, .. } = &*self.sequence;
        match &self.examples {
            Some(examples) => &examples.target_tokens() & tokens,
            None => width.decode(bytes).skip(1).filter(|token| tokens.contains(token)).collect(),
        }
    }

    /// Adds a warning to the channel report.
    pub fn warn(&mut self, text: String) {
        Arc::make_mut(&mut self.report).warnings.push(text);
    }

    /// Adds a note to the channel report.
    pub fn note(&mut self, text: String) {
        Arc::make_mut(&mut self.report).notes.push(text);
    }

    /// Holds out the last `fraction` of the windows, or that fraction of the examples, for
    /// validation. Returns no validation set if either split would be empty. Both splits retain the
    /// full dataset's digest.
    pub fn split(mut self, fraction: f32) -> (Self, Option<Self>) {
        if let Some(examples) = &self.examples {
            let with_examples = |examples: PackedExamples| Self {
                sample_count: examples.sample_count(),
                examples: Some(Arc::new(examples)),
                ..self.clone()
            };
            return match examples.split(fraction.clamp(0.0, 1.0).into()) {
                Some([train, validation]) => {
                    (with_examples(train), Some(with_examples(validation)))
                }
                None => (self, None),
            };
        }

        let share = f64::from(fraction.clamp(0.0, 1.0)) * self.sample_count as f64;
        let mut held_out_count = share.round() as u64;
        let stream_limit = MAX_HELD_OUT_STREAM_TOKENS.div_ceil(self.sequence_length as u64);
        if self.stream.is_some() && held_out_count > stream_limit {
            held_out_count = stream_limit;
            self.note(format!(
                "only the last {held_out_count} samples are held out; a validation channel can have more"
            ));
        }
        if held_out_count == 0 || held_out_count >= self.sample_count {
            return (self, None);
        }

        let with_windows = |windows: Range<u64>| Self {
            first_window: windows.start,
            sample_count: windows.end - windows.start,
            stream: self.stream.as_ref().map(|stream| Arc::new(stream.with_samples(windows))),
            ..self.clone()
        };
        let end = self.first_window + self.sample_count;
        let boundary = end - held_out_count;
        (with_windows(self.first_window..boundary), Some(with_windows(boundary..end)))
    }
}

impl Dataset for TokenDataset {
    fn len(&self) -> u64 {
        self.sample_count
    }

    fn microbatch(
        &self,
        indices: &[u64],
        _augment: Option<StepKey>,
    ) -> Result<Microbatch, DataError> {
        let sample_count = self.sample_count;
        if let Some(index) = indices.iter().find(|index| **index >= sample_count) {
            return Err(DataError::Mismatch(format!(
                "sample {index} of a set of {sample_count} samples"
            )));
        }
        if let Some(examples) = &self.examples {
            return Ok(examples.microbatch(indices));
        }

        let length = self.sequence_length;
        let width = self.sequence.width;
        let size = indices.len() * length;
        // The extra place briefly holds the last target of a streamed sample.
        let mut inputs = Vec::with_capacity(size + 1);
        let mut targets = Vec::with_capacity(size);
        for &index in indices {
            if let Some(stream) = &self.stream {
                stream.append_sample(index, &mut inputs)?;
                targets.extend_from_slice(&inputs[inputs.len() - length..]);
                inputs.pop();
                continue;
            }

            let start = (self.first_window + index) as usize * length * width.bytes();
            let window = &self.sequence.bytes[start..start + (length + 1) * width.bytes()];
            let input_bytes = &window[..length * width.bytes()];
            let target_bytes = &window[width.bytes()..];
            inputs.extend(width.decode(input_bytes).map(|token| token as i32));
            targets.extend(width.decode(target_bytes).map(|token| token as i32));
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

    fn stream(&self) -> Option<&dyn SampleStream> {
        Some(self.stream.as_deref()?)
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
const _: () = assert!(MAX_VOCABULARY_SIZE <= i32::MAX as u32);

#[cfg(test)]
mod tests;
