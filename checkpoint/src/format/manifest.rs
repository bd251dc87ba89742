//! The manifest: the table of contents of a complete checkpoint, with checksums.
//!
//! The manifest is written after all shards, with put-if-absent, and never changed. The leader
//! records its digest, which transitively covers every byte of every shard. [`Manifest::parse`]
//! returns only consistent manifests, and readers verify shards against it.
//!
//! An incremental checkpoint *reuses* shards of earlier checkpoints for unchanged tensors. A
//! *generation* is one launch of a job's ranks.

mod compressed;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use api::job::Compression;
use api::protocol::events::CheckpointInfo;
use api::samples::SampleTally;
use api::{Generation, Name, Rank, Step};
use serde::{Deserialize, Serialize};

pub(crate) use self::compressed::is_compressed;
use crate::format::{self, TensorEntry};
use crate::restore::reshard;
use store::upload::max_compressed_bytes;
use store::{StoreError, keys};

/// The newest version: 3, in which tensors may be in shards of earlier checkpoints.
pub const MANIFEST_VERSION: u32 = 3;
/// The version used when no shards are reused, so that the previous release can read the manifest.
/// Unlike version 1, it supports partial tensors and their checksums.
const SELF_CONTAINED_VERSION: u32 = 2;
/// The oldest version that can be read.
const MIN_MANIFEST_VERSION: u32 = 1;
/// The limit on a stored manifest.
pub(crate) const MAX_MANIFEST_BYTES: u64 = 128 << 20;
/// The largest manifest that earlier releases read. Larger ones are compressed.
const MAX_PLAIN_MANIFEST_BYTES: usize = 64 << 20;
/// The limit on an uncompressed shard, far larger than a host's memory.
const MAX_SHARD_BYTES: u64 = 1 << 42;
/// The maximum number of ranks in a job.
const MAX_WORLD_SIZE: u32 = 1 << 16;

/// One rank's part of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardEntry {
    /// The rank that wrote it.
    pub rank: Rank,
    /// The object key in the store.
    pub key: String,
    /// Bytes of the safetensors file, uncompressed.
    pub bytes: u64,
    /// Bytes of the object in the store.
    pub stored_bytes: u64,
    /// BLAKE3 of the object in the store, hex.
    pub blake3: String,
    /// How the object is compressed.
    pub compression: Compression,
    /// The tensors inside, whole or in part, in the file's order.
    pub tensors: Vec<TensorEntry>,
    /// For a reused shard, the indices of the tensors that belong to this checkpoint. `None` means
    /// all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "used")]
    pub used_indices: Option<Vec<u32>>,
    /// Shards of earlier checkpoints with the tensors that this rank did not write again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "former")]
    pub reused_shards: Vec<ShardEntry>,
}

/// Information about a checkpoint besides its tensors.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ManifestInfo {
    /// Describes everything about the ranks that can affect bit-exact results, such as the CPU
    /// type.
    pub fingerprint: String,
    /// Digest of the training data.
    pub data_digest: String,
    /// Digest of the parts of the job's spec that the state depends on.
    pub spec_digest: String,
    /// The number of lanes (fixed slices) in the global batch.
    pub lanes: u32,
    /// Metrics at this step. Infinite values and NaN are left out, since JSON does not have them.
    pub metrics: BTreeMap<String, f64>,
    /// The samples that the state was trained on, if known.
    pub samples: Option<SampleTally>,
}

/// A checkpoint's table of contents.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    /// The manifest format version.
    pub version: u32,
    /// The job.
    pub job: Name,
    /// The number of completed training steps.
    pub step: Step,
    /// The generation that wrote it.
    pub generation: Generation,
    /// The number of ranks that wrote the checkpoint. Any number of ranks can restore it.
    pub world_size: u32,
    /// The number of lanes (fixed slices) in the global batch.
    pub lanes: u32,
    /// Describes everything about the ranks that can affect bit-exact results, such as the CPU
    /// type.
    pub fingerprint: String,
    /// Digest of the training data.
    pub data_digest: String,
    /// Digest of the parts of the job's spec that the state depends on.
    pub spec_digest: String,
    /// Metrics at this step.
    #[serde(default)]
    pub metrics: BTreeMap<String, f64>,
    /// The samples that the state was trained on. Absent in old checkpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub samples: Option<SampleTally>,
    /// A unique token that lets the writer recognise its own manifest.
    pub writer: String,
    /// The shard of each rank, in rank order.
    pub shards: Vec<ShardEntry>,
}

impl Manifest {
    /// Returns the manifest's object key.
    pub fn key(&self) -> String {
        keys::manifest(&self.job, self.step, self.generation)
    }

    /// Returns the stored size of the shards written for this checkpoint.
    pub fn stored_bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.stored_bytes).sum()
    }

    /// Returns the checkpoint's own shards in rank order, then the reused shards in key order.
    pub fn all_shards(&self) -> Vec<ShardEntry> {
        let mut reused_shards: BTreeMap<&str, ShardEntry> = BTreeMap::new();
        for shard in self.shards.iter().flat_map(|shard| &shard.reused_shards) {
            let merged = reused_shards.entry(&shard.key).or_insert_with(|| shard.clone());
            let indices = merged.used_indices.iter().chain(&shard.used_indices).flatten().copied();
            merged.used_indices = Some(indices.collect::<BTreeSet<u32>>().into_iter().collect());
        }

        let without_references =
            |shard: &ShardEntry| ShardEntry { reused_shards: Vec::new(), ..shard.clone() };
        self.shards.iter().map(without_references).chain(reused_shards.into_values()).collect()
    }

    /// Returns the keys of the reused shards.
    pub fn referenced_keys(&self) -> BTreeSet<&str> {
        let reused_shards = self.shards.iter().flat_map(|shard| &shard.reused_shards);
        reused_shards.map(|shard| shard.key.as_str()).collect()
    }

    /// Returns the oldest manifest version that can describe these shards.
    pub(crate) fn required_version(shards: &[ShardEntry]) -> u32 {
        match shards.iter().all(|shard| shard.reused_shards.is_empty()) {
            true => SELF_CONTAINED_VERSION,
            false => MANIFEST_VERSION,
        }
    }

    /// Returns one entry per tensor, sorted by name. If a tensor is stored in several pieces, the
    /// entry is that of its first piece.
    pub fn tensors(&self) -> impl Iterator<Item = &TensorEntry> {
        let reused_shards = self.shards.iter().flat_map(|shard| &shard.reused_shards);
        let pieces = self.shards.iter().chain(reused_shards).flat_map(ShardEntry::used_tensors);
        let mut tensors: BTreeMap<&str, &TensorEntry> = BTreeMap::new();
        for (_, piece) in pieces {
            tensors.entry(piece.name.as_str()).or_insert(piece);
        }
        tensors.into_values()
    }

    /// Returns the summary of the checkpoint that the leader records.
    pub(crate) fn to_record(&self, manifest_digest: String) -> CheckpointInfo {
        CheckpointInfo {
            step: self.step,
            generation: self.generation,
            manifest_key: self.key(),
            manifest_digest,
            bytes: self.stored_bytes(),
            metrics: self.metrics.clone(),
        }
    }

    /// Parses the manifest stored at `key`. Rejects it if it is inconsistent or belongs to another
    /// key.
    pub(crate) fn parse(key: &str, bytes: &[u8]) -> Result<Self, StoreError> {
        let corrupt = |problem| StoreError::corrupt(key, problem);
        let manifest: Self = if is_compressed(bytes) {
            compressed::decode(key, bytes, Some)?
        } else {
            check_version(key, bytes)?;
            serde_json::from_slice(bytes)
                .map_err(|error| corrupt(format!("it is not a manifest: {error}")))?
        };

        manifest.check_key(key)?;
        manifest.validate().map_err(corrupt)?;
        Ok(manifest)
    }

    fn check_key(&self, key: &str) -> Result<(), StoreError> {
        let declared_key = self.key();
        if declared_key == key {
            return Ok(());
        }
        let problem = format!("it describes `{declared_key}`: the object was moved or copied");
        Err(StoreError::corrupt(key, problem))
    }

    /// Serializes the manifest as JSON, which is compressed if it is very large.
    pub(crate) fn to_bytes(&self) -> Result<Vec<u8>, String> {
        let mut bytes = serde_json::to_vec(self).map_err(|error| error.to_string())?;
        if bytes.len() > MAX_PLAIN_MANIFEST_BYTES {
            bytes = compressed::encode(self).map_err(|error| error.to_string())?;
        }
        if bytes.len() as u64 > MAX_MANIFEST_BYTES {
            let length = bytes.len();
            return Err(format!("it has {length} bytes, expected at most {MAX_MANIFEST_BYTES}"));
        }
        Ok(bytes)
    }

    /// Checks everything that does not require reading the shards.
    pub(crate) fn validate(&self) -> Result<(), String> {
        let world_size = self.world_size;
        if world_size == 0 || world_size > MAX_WORLD_SIZE {
            return Err(format!("world size {world_size} is not within 1 to {MAX_WORLD_SIZE}"));
        }
        if self.shards.len() != world_size as usize {
            let shard_count = self.shards.len();
            return Err(format!("it lists {shard_count} shards for a world size of {world_size}"));
        }

        let prefix = keys::checkpoint(&self.job, self.step, self.generation);
        let mut keys = HashSet::new();
        for (rank, shard) in self.shards.iter().enumerate() {
            if shard.rank != Rank(rank as u32) {
                return Err(format!("its shard {rank} belongs to {}", shard.rank));
            }
            shard
                .validate(&prefix)
                .map_err(|problem| format!("shard of {} `{}`: {problem}", shard.rank, shard.key))?;
            if !keys.insert(shard.key.as_str()) {
                return Err(format!("`{}` is the key of two shards", shard.key));
            }
        }

        if self.referenced_keys().is_empty() {
            // Avoid copying the entries, of which there can be a million.
            return reshard::check_coverage(&self.shards);
        }

        self.validate_reused_shards()?;
        reshard::check_coverage(&self.all_shards())
    }

    /// Checks that reused shards are older, belong to this job, and are described identically by
    /// all ranks that reference them.
    fn validate_reused_shards(&self) -> Result<(), String> {
        let mut seen_shards: BTreeMap<&str, &ShardEntry> = BTreeMap::new();
        for shard in self.shards.iter().flat_map(|shard| &shard.reused_shards) {
            let invalid_shard =
                |problem| Err(format!("referenced shard `{}`: {problem}", shard.key));
            let origin = keys::parse_checkpoint_object(&self.job, &shard.key);
            if origin.is_none_or(|(step, ..)| step >= self.step) {
                return invalid_shard(format!(
                    "it does not belong to an earlier checkpoint of `{}`",
                    self.job
                ));
            }

            let used_indices = shard.used_indices.as_deref().unwrap_or_default();
            let is_in_bounds = |index: &u32| (*index as usize) < shard.tensors.len();
            if !used_indices.is_sorted_by(|a, b| a < b) || !used_indices.iter().all(is_in_bounds) {
                return invalid_shard(format!(
                    "{used_indices:?} are not valid tensor indices in ascending order"
                ));
            }
            if shard.used_indices.is_none() || !shard.reused_shards.is_empty() {
                return invalid_shard(
                    "it has no list of used tensors, or refers to further shards".into(),
                );
            }

            shard.validate_content().or_else(invalid_shard)?;
            let first_seen = seen_shards.entry(&shard.key).or_insert(shard);
            if !first_seen.is_same_object(shard) {
                return invalid_shard("two ranks describe it differently".into());
            }
        }
        Ok(())
    }
}

/// Parsed first, so that manifests of other versions are not reported as damaged.
#[derive(Deserialize)]
struct VersionProbe {
    version: u32,
}

/// Returns whether the bytes look like a manifest. Fails if its version is unsupported.
pub(crate) fn check_version(key: &str, bytes: &[u8]) -> Result<bool, StoreError> {
    let Ok(VersionProbe { version }) = serde_json::from_slice(bytes) else { return Ok(false) };
    if (MIN_MANIFEST_VERSION..=MANIFEST_VERSION).contains(&version) {
        return Ok(true);
    }

    let problem = format!(
        "it has version {version}, expected at most {MANIFEST_VERSION}: it was written by a newer \
         release of Cohort, use that one"
    );
    Err(StoreError::corrupt(key, problem))
}

impl ShardEntry {
    /// Returns the tensors that belong to the checkpoint, with their indices in `tensors`.
    pub(crate) fn used_tensors(&self) -> impl Iterator<Item = (usize, &TensorEntry)> {
        let is_used = |index: usize| match &self.used_indices {
            Some(used_indices) => used_indices.binary_search(&(index as u32)).is_ok(),
            None => true,
        };
        self.tensors.iter().enumerate().filter(move |(index, _)| is_used(*index))
    }

    /// Returns whether both entries describe the same object, regardless of which tensors are used.
    fn is_same_object(&self, other: &Self) -> bool {
        let object_identity = |entry: &Self| Self {
            used_indices: None,
            reused_shards: Vec::new(),
            rank: Rank(0),
            ..entry.clone()
        };
        object_identity(self) == object_identity(other)
    }

    /// Computes the file header from the entries.
    pub(crate) fn header(&self) -> Result<Vec<u8>, String> {
        let entries = self.tensors.clone();
        let (header, entries) =
            format::compute_layout(entries).map_err(|error| error.to_string())?;
        if entries != self.tensors {
            return Err("its tensors do not follow one after another".into());
        }
        Ok(header)
    }

    fn validate(&self, prefix: &str) -> Result<(), String> {
        let file = self.key.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('/'));
        if file.is_none_or(|file| file.is_empty() || file.contains('/')) {
            return Err(format!("it does not lie in `{prefix}`"));
        }
        if self.used_indices.is_some() {
            return Err(
                "it has a list of used tensors, which only shards of earlier checkpoints have"
                    .into(),
            );
        }
        self.validate_content()
    }

    fn validate_content(&self) -> Result<(), String> {
        if self.bytes > MAX_SHARD_BYTES || self.stored_bytes > max_compressed_bytes(self.bytes) {
            let uncompressed_bytes = self.bytes;
            let stored = self.stored_bytes;
            return Err(format!(
                "its sizes are invalid: {uncompressed_bytes} bytes, {stored} stored"
            ));
        }
        if self.compression == Compression::None && self.bytes != self.stored_bytes {
            return Err(format!("{} bytes, {} stored uncompressed", self.bytes, self.stored_bytes));
        }

        let hashes = self.tensors.iter().filter_map(|tensor| tensor.blake3.as_ref());
        if !hashes.chain([&self.blake3]).all(|hash| is_hash(hash)) {
            return Err("one of its checksums is not 64 hexadecimal digits".into());
        }

        let header_len = self.header()?.len() as u64;
        let tensors_end = self.tensors.last().map_or(header_len, |last| last.offset + last.bytes);
        let end = tensors_end + self.tensors.iter().map(TensorEntry::checksum_bytes).sum::<u64>();
        if end != self.bytes {
            return Err(format!("its tensors end at byte {end} of {}", self.bytes));
        }
        Ok(())
    }
}

fn is_hash(hash: &str) -> bool {
    hash.len() == 64 && hash.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}

/// Returns the BLAKE3 hash in hex.
pub(crate) fn digest(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex().to_string()
}
