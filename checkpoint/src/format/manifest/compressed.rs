//! The encoding of manifests that are too large for plain JSON.
//!
//! With ZeRO, every rank holds pieces of every layer, so a thousand ranks list a million pieces.
//! Such a manifest is stored as JSON lines in a zstd frame: first the manifest without its shards,
//! then one line per rank. A reader parses one line at a time, and keeps only what it needs.

#[cfg(test)]
mod tests;

use std::io::{self, BufRead, BufReader, Read, Write};

use store::{StoreError, keys};

use super::{MAX_WORLD_SIZE, Manifest, ShardEntry, check_version};

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const ZSTD_LEVEL: i32 = 3;
/// The limit on a decompressed manifest: about four million pieces.
const MAX_JSON_BYTES: u64 = 1 << 30;
/// The limit on one rank's decompressed entry.
const MAX_LINE_BYTES: u64 = 64 << 20;

/// Returns whether a manifest or a shard entry is compressed. JSON never starts with these bytes.
pub(crate) fn is_compressed(bytes: &[u8]) -> bool {
    bytes.starts_with(&ZSTD_MAGIC)
}

impl ShardEntry {
    /// Serializes the entry, to send it to the rank that writes the manifest. Earlier releases
    /// read it only if it is not compressed.
    pub fn to_message(&self, should_compress: bool) -> io::Result<Vec<u8>> {
        let json = serde_json::to_vec(self)?;
        if should_compress { zstd::bulk::compress(&json, ZSTD_LEVEL) } else { Ok(json) }
    }

    /// Parses the result of [`Self::to_message`].
    pub fn from_message(message: &[u8]) -> io::Result<Self> {
        if !is_compressed(message) {
            return Ok(serde_json::from_slice(message)?);
        }
        let json = read_line(&mut decompress(message)?)?;
        Ok(serde_json::from_slice(&json)?)
    }
}

impl Manifest {
    /// Parses a manifest for a caller that needs only the keys and sizes of the shards. The
    /// tensors of a compressed manifest are left out.
    pub(crate) fn parse_outline(key: &str, bytes: &[u8]) -> Result<Self, StoreError> {
        if !is_compressed(bytes) {
            return Self::parse(key, bytes);
        }

        decode(key, bytes, |mut shard| {
            shard.tensors = Vec::new();
            for reused_shard in &mut shard.reused_shards {
                reused_shard.tensors = Vec::new();
            }
            Some(shard)
        })
    }

    /// Parses a compressed manifest, keeping the ranks whose own or reused shards are needed. The
    /// caller must check that these cover what it reads.
    pub(crate) fn parse_needed_shards(
        key: &str,
        bytes: &[u8],
        is_needed: impl Fn(&ShardEntry) -> bool,
    ) -> Result<Self, StoreError> {
        let manifest = decode(key, bytes, |shard| {
            let should_keep = is_needed(&shard) || shard.reused_shards.iter().any(&is_needed);
            should_keep.then_some(shard)
        })?;

        let corrupt = |problem: String| StoreError::corrupt(key, problem);
        let prefix = keys::checkpoint(&manifest.job, manifest.step, manifest.generation);
        manifest.shards.iter().try_for_each(|shard| shard.validate(&prefix)).map_err(corrupt)?;
        manifest.validate_reused_shards().map_err(corrupt)?;
        Ok(manifest)
    }

    fn without_shards(&self) -> Self {
        Self {
            job: self.job.clone(),
            fingerprint: self.fingerprint.clone(),
            data_digest: self.data_digest.clone(),
            spec_digest: self.spec_digest.clone(),
            metrics: self.metrics.clone(),
            writer: self.writer.clone(),
            shards: Vec::new(),
            ..*self
        }
    }
}

/// Encodes a manifest. Fails if readers would reject it as too large.
pub(super) fn encode(manifest: &Manifest) -> io::Result<Vec<u8>> {
    let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), ZSTD_LEVEL)?;
    encoder.include_checksum(true)?;

    let first_line = serde_json::to_vec(&manifest.without_shards());
    let shard_lines = manifest.shards.iter().map(serde_json::to_vec);
    let mut json_bytes = 0;
    for line in std::iter::once(first_line).chain(shard_lines) {
        let mut line = line?;
        line.push(b'\n');
        json_bytes += line.len() as u64;
        if json_bytes >= MAX_JSON_BYTES || line.len() as u64 > MAX_LINE_BYTES {
            return Err(io::Error::other(format!(
                "it lists too many tensors, expected at most {MAX_JSON_BYTES} bytes of JSON and \
                 {MAX_LINE_BYTES} per rank: shard each layer across fewer ranks"
            )));
        }
        encoder.write_all(&line)?;
    }
    encoder.finish()
}

/// Decodes a manifest. `select` returns what to keep of each rank's entry.
pub(super) fn decode(
    key: &str,
    bytes: &[u8],
    select: impl Fn(ShardEntry) -> Option<ShardEntry>,
) -> Result<Manifest, StoreError> {
    let corrupt =
        |error: io::Error| StoreError::corrupt(key, format!("it is not a manifest: {error}"));
    let mut lines = decompress(bytes).map_err(corrupt)?;
    let first_line = read_line(&mut lines).map_err(corrupt)?;
    check_version(key, &first_line)?;

    let manifest = parse_lines(&first_line, lines, select).map_err(corrupt)?;
    manifest.check_key(key)?;
    Ok(manifest)
}

fn parse_lines(
    first_line: &[u8],
    mut shard_lines: impl BufRead,
    select: impl Fn(ShardEntry) -> Option<ShardEntry>,
) -> io::Result<Manifest> {
    let mut manifest: Manifest = serde_json::from_slice(first_line)?;
    for _ in 0..manifest.world_size.min(MAX_WORLD_SIZE) {
        let line = read_line(&mut shard_lines)?;
        manifest.shards.extend(select(serde_json::from_slice(&line)?));
    }

    // Reading to the end also verifies the frame's checksum.
    if !read_line(&mut shard_lines)?.is_empty() {
        return Err(io::Error::other("it lists more shards than ranks"));
    }
    Ok(manifest)
}

fn decompress(bytes: &[u8]) -> io::Result<impl BufRead> {
    let decoder = zstd::stream::read::Decoder::with_buffer(bytes)?;
    Ok(BufReader::new(decoder.take(MAX_JSON_BYTES)))
}

/// Reads a line. One that exceeds the limit is cut off, and then fails to parse.
fn read_line(lines: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    lines.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)?;
    Ok(line)
}
