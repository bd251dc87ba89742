//! Finds the *shards* of a streamed text channel: packs, or Megatron's `.bin` files. Together, in
//! name order, they form one sequence of tokens. Only their headers are read here.

use std::io::Read;
use std::ops::Range;
use std::sync::Arc;

use rayon::prelude::*;

use super::DOCUMENT_SEPARATOR;
use super::layout::TextLayout;
use super::megatron::{self, IndexHeader};
use super::pack::{self, PackHeader};
use crate::error::DataError;
use crate::files::dataset_files::is_metadata;
use crate::files::limits::MAX_CHANNEL_BYTES;
use crate::files::shard_reader::ShardReader;
use crate::files::source::DataSource;
use crate::files::streamed::StreamedFiles;
use crate::findings::ChannelFindings;
use crate::tokenizer::{MAX_TOKENIZER_BYTES, TextTokenizer};

/// This many leading bytes of a file contain the header of either format.
const HEAD_BYTES: u64 = pack::HEADER_BYTES as u64;
/// How many files with such an extension are searched for a signature.
const MAX_PROBED_FILES: usize = 16;
/// Text cannot be the source of the shards next to it if they are this many times larger.
const MAX_SHARD_TO_TEXT_RATIO: u64 = 32;

/// Advice for a channel that names only a part of a Megatron dataset.
pub const MEGATRON_HINT: &str = "for Megatron's tokens, give a folder that holds both the .bin and \
                                 the .idx files, not one file or their path prefix";

/// The tokens of one file.
#[derive(Debug)]
pub(super) struct TokenShard {
    /// The position among the channel's files.
    pub(super) file: usize,
    /// The byte offset of the file's first token.
    pub(super) data_offset: u64,
    /// The shard's positions in the channel's token sequence.
    pub(super) tokens: Range<u64>,
}

/// All shards of a channel.
#[derive(Debug)]
pub(super) struct TokenShards {
    pub(super) files: ShardReader,
    pub(super) shards: Vec<TokenShard>,
    pub(super) token_bytes: usize,
    /// The token between two packs, which separates their documents as if they were one pack.
    pub(super) separator: Option<u32>,
    /// Whether the sequence is known to have separators, between or within its shards.
    pub(super) has_separators: bool,
    /// The header of the first pack. Megatron's files record no tokenizer or vocabulary.
    pub(super) pack_header: Option<PackHeader>,
    pub(super) digest: String,
}

/// What a shard's header says about it.
struct ShardInfo {
    file: usize,
    data_offset: u64,
    token_count: u64,
    token_bytes: usize,
    /// Stands for the tokens in the dataset's digest.
    identity: String,
}

/// Returns whether a channel holds tokens that can only be streamed: a folder of shards, or a pack
/// that is too large for memory. The result depends on nothing but the files.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn holds_token_shards(
    channel: &str,
    stream: &Arc<dyn StreamedFiles>,
    is_single_file: bool,
) -> Result<bool, DataError> {
    let files = ShardReader::new(channel, stream);
    if !is_single_file {
        // The in-memory loader decides about a folder of both text and shards.
        return files.is_shard_folder(|_| 0);
    }
    if files.size(0) <= MAX_CHANNEL_BYTES {
        return Ok(false);
    }

    let head = files.read(0, 0..HEAD_BYTES)?;
    let data_offset = PackHeader::declared_data_offset(&head);
    Ok(head.starts_with(&pack::MAGIC) && files.size(0) > data_offset + MAX_CHANNEL_BYTES)
}

/// Returns whether a file starts like a pack or a Megatron index.
pub(super) fn has_shard_signature(content: &[u8]) -> bool {
    content.starts_with(&pack::MAGIC) || content.starts_with(&megatron::MAGIC)
}

impl TokenShards {
    /// Reads and checks the headers of a channel that is mostly shards. `tokenizer` and `layout`
    /// are the job's.
    pub(super) fn open(
        files: ShardReader,
        data_files: &[usize],
        tokenizer: &TextTokenizer,
        layout: TextLayout<'_>,
        findings: &mut ChannelFindings,
    ) -> Result<Self, DataError> {
        let is_megatron = data_files.iter().any(|file| files.has_extension(*file, "idx"));
        let (infos, pack_header) = match is_megatron {
            true => (files.inspect_megatron(data_files)?, None),
            false => files.inspect_packs(data_files).map(|(infos, first)| (infos, Some(first)))?,
        };
        let model_end = layout.special_tokens.and_then(|tokens| tokens.ends.first().copied());
        let separator = pack_header.as_ref().and_then(|header| match header.tokenizer.is_empty() {
            true => Some(DOCUMENT_SEPARATOR.into()),
            // With `reads_all_files`, the tokens must stay those that stored jobs began with.
            false => tokenizer.end_of_text().or(model_end.filter(|_| !layout.reads_all_files)),
        });
        if pack_header.is_some() && infos.len() > 1 && separator.or(model_end).is_none() {
            findings.warn(TextTokenizer::NO_SEPARATOR_WARNING);
        }

        let token_bytes = infos[0].token_bytes;
        let mut hasher = blake3::Hasher::new_derive_key("cohort token stream 1");
        let mut shards = Vec::new();
        let mut next_token = 0;
        for info in infos {
            if info.token_bytes != token_bytes {
                return Err(files.malformed(
                    info.file,
                    format!(
                        "has {} bytes per token, but the first shard has {token_bytes}: create all \
                     shards with the same tokenizer",
                        info.token_bytes
                    ),
                ));
            }

            findings.count_used_file();
            hasher.update(format!("{} {}\n", info.token_count, info.identity).as_bytes());
            let tokens = next_token..next_token + info.token_count;
            next_token = tokens.end + u64::from(separator.is_some());
            shards.push(TokenShard { file: info.file, data_offset: info.data_offset, tokens });
        }

        let digest = hasher.finalize().to_hex().to_string();
        let has_separators = separator.is_some();
        let all =
            Self { files, shards, token_bytes, separator, has_separators, pack_header, digest };
        if all.shards.iter().any(|shard| all.checksums_offset(shard).is_none()) {
            findings.note(
                "only the headers and sizes of Megatron's files and of packs in format 1 are verified",
            );
        }
        Ok(all)
    }

    pub(super) fn token_count(&self) -> u64 {
        self.shards.last().map_or(0, |shard| shard.tokens.end)
    }

    /// Returns the position of a shard's block checksums in its file, if it has any.
    pub(super) fn checksums_offset(&self, shard: &TokenShard) -> Option<u64> {
        // All packs have the same tokenizer.
        let offset = HEAD_BYTES + self.pack_header.as_ref()?.tokenizer.len() as u64;
        (offset < shard.data_offset).then_some(offset)
    }

    /// Returns the shards from the one that holds the token at `position`. A separator counts
    /// towards the shard before it.
    pub(super) fn starting_at(&self, position: u64) -> &[TokenShard] {
        &self.shards[self.shards.partition_point(|shard| shard.tokens.start <= position) - 1..]
    }
}

impl ShardReader {
    /// Returns whether the files are shards, perhaps with stray files, which are then an error.
    /// A folder of text that also holds a pack of that text is not.
    pub(super) fn is_mostly_shards(&self) -> Result<bool, DataError> {
        self.is_shard_folder(|shard_bytes| shard_bytes / MAX_SHARD_TO_TEXT_RATIO)
    }

    /// `max_stray_bytes` limits the size of other files, given that of the shards.
    fn is_shard_folder(&self, max_stray_bytes: fn(u64) -> u64) -> Result<bool, DataError> {
        let mut candidates = self.data_files(&mut ChannelFindings::default());
        candidates
            .retain(|file| self.size(*file) > 0 && !is_metadata(&self.stream.file_path(*file)));
        let (named, unnamed): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|file| self.has_shard_extension(*file));

        let other_bytes: u64 = unnamed.iter().map(|file| self.size(*file)).sum();
        let shard_bytes = self.estimate_token_bytes(named)?;
        if shard_bytes.is_some_and(|bytes| other_bytes <= max_stray_bytes(bytes)) {
            return Ok(true);
        }

        let Some((first, others)) = unnamed.split_at_checked(1) else { return Ok(false) };
        let are_shards = |files: &[usize]| {
            let heads = self.read_heads(files, HEAD_BYTES)?;
            Ok::<_, DataError>(heads.iter().all(|head| has_shard_signature(head)))
        };
        // The first file is enough to rule out a folder of text files.
        Ok(are_shards(first)? && are_shards(others)?)
    }

    /// Estimates the size of the tokens in files that are named like shards. Returns `None` if they
    /// have no signature.
    fn estimate_token_bytes(&self, mut files: Vec<usize>) -> Result<Option<u64>, DataError> {
        // Megatron's `.bin` files have no signature, so try other files first.
        files.sort_by_cached_key(|file| self.has_extension(*file, "bin"));
        let heads = self.read_heads(&files[..files.len().min(MAX_PROBED_FILES)], HEAD_BYTES)?;
        let Some(position) = heads.iter().position(|head| has_shard_signature(head)) else {
            return Ok(None);
        };

        let packs = heads.iter().filter(|head| head.starts_with(&pack::MAGIC));
        let header_bytes =
            packs.map(|it| HEAD_BYTES + PackHeader::declared_tokenizer_bytes(it)).max();
        if self.has_extension(files[position], "pack") {
            files.retain(|file| self.has_extension(*file, "pack"));
        }
        let token_bytes = |file: &usize| self.size(*file).saturating_sub(header_bytes.unwrap_or(0));
        Ok(Some(files.iter().map(token_bytes).sum()))
    }

    fn check_size(
        &self,
        file: usize,
        expected_bytes: u64,
        declared_by: &str,
    ) -> Result<(), DataError> {
        let bytes = self.size(file);
        if bytes == expected_bytes {
            return Ok(());
        }
        Err(self.malformed(file, format!(
            "has {bytes} bytes, but its {declared_by} declares {expected_bytes}: is the copy complete?"
        )))
    }

    /// Checks all packs, and also returns the first one's header.
    fn inspect_packs(&self, files: &[usize]) -> Result<(Vec<ShardInfo>, PackHeader), DataError> {
        let heads = self.read_heads(files, HEAD_BYTES)?;
        if let Some(position) = heads.iter().position(|head| !head.starts_with(&pack::MAGIC)) {
            return Err(self.malformed(
                files[position],
                "is not a pack, but other files in its folder are: move it elsewhere, or create it \
                 again with `cluster data pack`",
            ));
        }
        let first_header = self.read_pack_header(files[0], &heads[0])?;

        let inspect = |(file, head): (&usize, &Vec<u8>)| {
            // A header's checksum covers its tokenizer. Checking it against the first pack's
            // tokenizer proves that they are equal, without downloading megabytes from each pack.
            let path = self.stream.file_path(*file);
            let source = DataSource::channel(&self.channel, &path);
            let mut with_tokenizer = head.as_slice().chain(first_header.tokenizer.as_slice());
            let header = PackHeader::read(&source, &mut with_tokenizer).ok();
            let Some(header) = header.filter(|it| it.tokenizer == first_header.tokenizer) else {
                // Report damage as such.
                self.read_pack_header(*file, head)?;
                return Err(source.malformed(format!(
                    "has a different tokenizer than `{}`: pack all shards with the same one",
                    self.get(files[0]).path.display()
                )));
            };

            let data_offset = PackHeader::declared_data_offset(head);
            let token_bytes = header.width.bytes();
            self.check_size(
                *file,
                data_offset + header.token_count * token_bytes as u64,
                "header",
            )?;
            Ok(ShardInfo {
                file: *file,
                data_offset,
                token_count: header.token_count,
                token_bytes,
                identity: header.digest.to_hex().to_string(),
            })
        };
        let infos = files.par_iter().zip(&heads).map(inspect).collect::<Result<_, _>>()?;
        Ok((infos, first_header))
    }

    fn read_pack_header(&self, file: usize, head: &[u8]) -> Result<PackHeader, DataError> {
        let tokenizer_bytes = PackHeader::declared_tokenizer_bytes(head).min(MAX_TOKENIZER_BYTES);
        let end = self.size(file).min(HEAD_BYTES + tokenizer_bytes);
        let bytes = self.read(file, 0..end)?;
        let path = self.stream.file_path(file);
        PackHeader::read(&DataSource::channel(&self.channel, &path), &mut bytes.as_slice())
    }

    /// Returns the `.idx` file of a `.bin` file, or the other way round.
    fn megatron_partner(&self, file: usize) -> Result<usize, DataError> {
        let path = self.stream.file_path(file);
        let partner = match path.extension().and_then(|extension| extension.to_str()) {
            Some("bin") => path.with_extension("idx"),
            Some("idx") => path.with_extension("bin"),
            _ => {
                let problem = "expected only Megatron's .bin and .idx files: move it elsewhere";
                return Err(self.malformed(file, problem));
            }
        };

        self.find(&partner).ok_or_else(|| {
            let problem =
                format!("`{}` is missing: give a folder with both files", partner.display());
            self.malformed(file, problem)
        })
    }

    fn inspect_megatron(&self, files: &[usize]) -> Result<Vec<ShardInfo>, DataError> {
        files.iter().try_for_each(|file| self.megatron_partner(*file).map(drop))?;
        let mut indexes = files.to_vec();
        indexes.retain(|file| self.has_extension(*file, "idx"));

        let mut pending = Vec::new();
        for (index, head) in indexes.iter().copied().zip(self.read_heads(&indexes, HEAD_BYTES)?) {
            let header = IndexHeader::parse(&head, self.size(index))
                .map_err(|problem| self.malformed(index, problem))?;
            let reads =
                header.last_sequence_fields().map(|range| self.stream.start_read(index, range));
            pending.push((index, header, reads));
        }

        let mut infos = Vec::new();
        for (index, header, [length, offset]) in pending {
            let file = self.megatron_partner(index)?;
            let bytes = header.data_bytes(
                &self.wait_for_read(index, &length)?,
                &self.wait_for_read(index, &offset)?,
            );
            self.check_size(file, bytes, "index")?;
            infos.push(ShardInfo {
                file,
                data_offset: 0,
                token_count: bytes / header.token_bytes as u64,
                token_bytes: header.token_bytes,
                identity: self.get(file).version,
            });
        }
        Ok(infos)
    }
}
