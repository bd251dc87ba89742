//! Turns a streamed channel of raw text into token shards.
//!
//! The listing is divided into *parts*: groups of small files, and byte ranges of large ones. Each
//! part is one [preparation task](crate::StreamedFiles::prepare). Its result holds the tokens, then
//! a [`PartSummary`] as JSON, then that JSON's length as 8 little-endian bytes.
//!
//! Fine-tuning examples are part of the summary. They are packed into samples across the whole
//! channel, so every rank keeps them in memory.

mod blocks;
#[cfg(test)]
mod tests;
mod tokenize;

use std::io::Write;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::examples::ExampleCollector;
use super::layout::TextLayout;
use super::loss_masking::TrainingSequence;
use super::pack::TokenWidth;
use super::shards::{TokenShard, TokenShards, holds_token_shards};
use super::tokens::check_document_count;
use crate::channel::Channel;
use crate::error::DataError;
use crate::files::limits::MAX_CHANNEL_BYTES;
use crate::files::shard_reader::ShardReader;
use crate::files::streamed::{PendingRead, StreamedFiles};
use crate::findings::ChannelFindings;
use crate::tokenizer::TextTokenizer;

/// Starts every task key. Change it whenever the same files would give another result.
const RESULT_FORMAT: &str = "cohort text part 2";
const MAX_FILES_PER_PART: usize = 1_024;
/// This many trailing bytes of a result usually hold its whole summary.
const SUMMARY_READ_BYTES: u64 = 1 << 10;
const TYPICAL_COMPRESSION_RATIO: u64 = 3;

/// The sizes by which text is divided. Tests use smaller ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct TextSizes {
    /// The stored bytes in one part.
    part_bytes: u64,
    /// A file of up to this many decompressed bytes is read at once, exactly as without streaming.
    whole_file_bytes: u64,
    /// Larger files are decoded in blocks of about this size.
    block_bytes: u64,
    /// The in-memory loader's limit on a file, and on all tokens.
    memory_limit: u64,
}

impl TextSizes {
    /// The digest depends on these sizes, so changing them would break resumed jobs.
    pub(super) const DEFAULT: Self = Self {
        part_bytes: 32 << 20,
        whole_file_bytes: 16 << 20,
        block_bytes: 4 << 20,
        memory_limit: MAX_CHANNEL_BYTES,
    };
}

/// A file, or the rows or text that start in a byte range of it.
struct FileSlice {
    file: usize,
    bytes: Range<u64>,
}

/// Describes the tokens of one part.
#[derive(Default, Serialize, Deserialize)]
struct PartSummary {
    token_count: u64,
    document_count: u64,
    /// The hash of the tokens.
    digest: String,
    /// The bytes of tokens from files that are too large for the in-memory loader.
    oversized_bytes: u64,
    findings: ChannelFindings,
    /// Whether the part must be read again, with the job's settings for examples.
    #[serde(default)]
    stopped_at_example: bool,
    /// The sequences of each fine-tuning example.
    #[serde(default)]
    examples: Vec<Vec<TrainingSequence>>,
}

/// Returns whether to open a text channel as a stream: if it holds token shards, or so much text
/// that its tokens may not fit in memory. If they do fit, opening it then fails with
/// [`DataError::NotStreamed`].
///
/// # Errors
/// Fails if a file cannot be read.
pub fn needs_streaming(
    channel: &str,
    stream: &Arc<dyn StreamedFiles>,
    is_single_file: bool,
) -> Result<bool, DataError> {
    if holds_token_shards(channel, stream, is_single_file)? {
        return Ok(true);
    }

    let files = ShardReader::new(channel, stream);
    let estimate_text_bytes = |file: usize| {
        let is_compressed = is_compressed(&files, file) || files.has_extension(file, "parquet");
        files.size(file) * if is_compressed { TYPICAL_COMPRESSION_RATIO } else { 1 }
    };
    let mut data_files = files.data_files(&mut ChannelFindings::default());
    data_files.retain(|file| !files.has_shard_extension(*file));
    let text_bytes: u64 = data_files.into_iter().map(estimate_text_bytes).sum();
    Ok(text_bytes > MAX_CHANNEL_BYTES && !files.is_mostly_shards()?)
}

fn is_compressed(files: &ShardReader, file: usize) -> bool {
    ["gz", "zst", "zstd", "xz"].into_iter().any(|extension| files.has_extension(file, extension))
}

/// A streamed channel of raw text, and how to tokenize it.
pub(super) struct RawText<'a> {
    pub(super) channel: &'a Channel<'a>,
    pub(super) files: &'a ShardReader,
    pub(super) tokenizer: &'a TextTokenizer,
    pub(super) layout: TextLayout<'a>,
    pub(super) sizes: TextSizes,
}

impl RawText<'_> {
    /// Tokenizes the parts that have no stored result yet, and returns the tokens of all plain text.
    /// Fine-tuning examples go to `examples`.
    pub(super) fn open(
        &self,
        findings: &mut ChannelFindings,
        examples: &mut ExampleCollector<'_>,
    ) -> Result<TokenShards, DataError> {
        let data_files =
            self.files.text_files(self.channel, self.layout.reads_all_files, findings)?;
        let is_optional = self.files.stream.is_optional();

        let not_streamed = || DataError::NotStreamed { channel: self.channel.name.to_owned() };
        let mut results = self.tokenize(&data_files, false)?;
        let mut summaries = read_summaries(&results, examples)?;
        if summaries.iter().any(|summary| summary.stopped_at_example) {
            // Examples are kept in memory either way.
            if is_optional {
                return Err(not_streamed());
            }
            results = self.tokenize(&data_files, true)?;
            summaries = read_summaries(&results, examples)?;
        }
        let shards = self.join_parts(results, &summaries);
        if is_optional && self.fits_in_memory(&shards, &summaries) {
            return Err(not_streamed());
        }

        let document_count = summaries.iter().map(|summary| summary.document_count).sum();
        summaries.into_iter().for_each(|summary| findings.merge(summary.findings));
        let source = self.channel.source();
        check_document_count(&source, findings, document_count, self.channel.allow_skipped)?;
        Ok(shards)
    }

    fn tokenize(
        &self,
        data_files: &[usize],
        keeps_examples: bool,
    ) -> Result<ShardReader, DataError> {
        let parts = self.plan_parts(data_files);
        let mut settings = self.hash_settings();
        if let Some(tuning) = self.layout.tuning.filter(|_| keeps_examples) {
            let tokens = tuning.special_tokens;
            let options = (tokens.start, tokens.ends, tuning.loss_on_prompts, tuning.max_length);
            settings.update(format!("{options:?}").as_bytes());
        }
        let keys = Vec::from_iter(parts.iter().map(|slices| {
            let mut hasher = settings.clone();
            for FileSlice { file, bytes } in slices {
                let cache_key = self.files.stream.cache_key(*file);
                hasher.update(format!("{bytes:?} {cache_key}\0").as_bytes());
            }
            hasher.finalize().to_string()
        }));

        let compute = |part: usize, output: &mut dyn Write| {
            let summary =
                tokenize::tokenize_part(self, &parts[part], keeps_examples, &mut *output)?;
            let mut trailer = serde_json::to_vec(&summary).map_err(|error| {
                tokenize::output_name().unwritable(&std::io::Error::from(error))
            })?;
            trailer.extend((trailer.len() as u64).to_le_bytes());
            output.write_all(&trailer).map_err(|error| tokenize::output_name().unwritable(&error))
        };
        let results = self.files.stream.prepare("tokenizing", &keys, &compute)?;
        Ok(ShardReader::new(self.channel.name, &results))
    }

    fn plan_parts(&self, data_files: &[usize]) -> Vec<Vec<FileSlice>> {
        let part_bytes = self.sizes.part_bytes;
        let mut parts = Vec::<Vec<FileSlice>>::new();
        // The room for more small files in the last part.
        let mut free_bytes = 0;

        for &file in data_files {
            let size = self.files.size(file);
            // Only small files share a part, so that adding a shard leaves the others' tokens valid.
            if size >= part_bytes / 32 {
                let step = if is_compressed(self.files, file) { size } else { part_bytes };
                for start in (0..size).step_by(step as usize) {
                    parts.push(vec![FileSlice { file, bytes: start..size.min(start + step) }]);
                }
                free_bytes = 0;
                continue;
            }

            let slice = FileSlice { file, bytes: 0..size };
            match parts.last_mut() {
                Some(part) if size < free_bytes && part.len() < MAX_FILES_PER_PART => {
                    part.push(slice)
                }
                _ => {
                    parts.push(vec![slice]);
                    free_bytes = part_bytes;
                }
            }
            free_bytes -= size;
        }
        parts
    }

    /// Hashes everything but the files that a result depends on.
    fn hash_settings(&self) -> blake3::Hasher {
        let TextLayout {
            texts_only,
            reads_all_files,
            text_column,
            special_tokens,
            render,
            render_key,
            tuning,
        } = self.layout;
        let settings = serde_json::json!([
            self.tokenizer.json(),
            self.channel.source().charset,
            texts_only,
            reads_all_files,
            text_column,
            special_tokens.map(|tokens| (tokens.start, tokens.ends)),
            render.map(|_| render_key),
            tuning.is_some(),
        ]);

        let mut hasher = blake3::Hasher::new_derive_key(RESULT_FORMAT);
        hasher.update(settings.to_string().as_bytes());
        hasher
    }

    fn join_parts(&self, results: ShardReader, summaries: &[PartSummary]) -> TokenShards {
        let token_bytes =
            TokenWidth::for_vocabulary(self.tokenizer.vocabulary_size() as u32).bytes();
        let uses_separators = self.tokenizer.json().is_none()
            || (self.layout.special_tokens.is_none() && self.tokenizer.end_of_text().is_some());

        let mut hasher = blake3::Hasher::new_derive_key("cohort text stream 1");
        let mut shards = Vec::new();
        let mut next_token = 0;
        for (file, summary) in summaries.iter().enumerate().filter(|(_, it)| it.token_count > 0) {
            // A part puts a separator before every document, but the channel's first needs none.
            let skipped_tokens = u64::from(uses_separators && shards.is_empty());
            let tokens = next_token..next_token + summary.token_count - skipped_tokens;
            next_token = tokens.end;

            hasher.update(summary.digest.as_bytes());
            shards.push(TokenShard {
                file,
                data_offset: skipped_tokens * token_bytes as u64,
                tokens,
            });
        }

        let document_count: u64 = summaries.iter().map(|summary| summary.document_count).sum();
        TokenShards {
            files: results,
            shards,
            token_bytes,
            separator: None,
            has_separators: uses_separators && document_count > 1,
            pack_header: None,
            digest: hasher.finalize().to_string(),
        }
    }

    /// Returns whether the in-memory loader accepts data of this size.
    fn fits_in_memory(&self, shards: &TokenShards, summaries: &[PartSummary]) -> bool {
        let oversized_bytes: u64 = summaries.iter().map(|summary| summary.oversized_bytes).sum();
        let total_bytes = shards.token_count() * shards.token_bytes as u64;
        let loadable_bytes = total_bytes.saturating_sub(oversized_bytes);

        // With `allow_skipped`, that loader goes on without the files that are too large.
        let accepts_files =
            oversized_bytes == 0 || (self.channel.allow_skipped && loadable_bytes > 0);
        accepts_files && loadable_bytes <= self.sizes.memory_limit
    }
}

/// Moves each summary's examples to `examples`, which limits their size.
fn read_summaries(
    results: &ShardReader,
    examples: &mut ExampleCollector<'_>,
) -> Result<Vec<PartSummary>, DataError> {
    let reads = Vec::from_iter((0..results.stream.file_count()).map(|part| {
        let size = results.size(part);
        results.stream.start_read(part, size.saturating_sub(SUMMARY_READ_BYTES)..size)
    }));

    let mut summaries = Vec::with_capacity(reads.len());
    for (part, read) in reads.iter().enumerate() {
        let mut summary = read_summary(results, part, read)?;
        for sequences in std::mem::take(&mut summary.examples) {
            examples.add(sequences)?;
        }
        summaries.push(summary);
    }
    Ok(summaries)
}

fn read_summary(
    results: &ShardReader,
    part: usize,
    read: &PendingRead,
) -> Result<PartSummary, DataError> {
    let damaged =
        || results.malformed(part, "are damaged: delete them with `cluster store prepared`");
    let tail = results.wait_for_read(part, read)?;
    let (rest, length) = tail.split_last_chunk().ok_or_else(damaged)?;
    let length = u64::from_le_bytes(*length);
    let end = results.size(part) - size_of::<u64>() as u64;

    let json = match rest.len().checked_sub(length as usize) {
        Some(start) => rest[start..].to_vec(),
        None => results.read(part, end.checked_sub(length).ok_or_else(damaged)?..end)?,
    };
    serde_json::from_slice(&json).map_err(|_| damaged())
}
