//! The manifest: the table of contents of a complete checkpoint, with checksums.
//!
//! It is written after all shards, only if there is none, and never changed. The leader records the
//! digest of its bytes, which thereby covers every byte of every shard. [`Manifest::parse`] returns
//! only consistent manifests. Readers of shards compare them with the manifest.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use api::job::Compression;
use api::protocol::events::CheckpointFact;
use api::samples::SampleTally;
use api::{Generation, Name, Rank, Step};
use serde::{Deserialize, Serialize};

use crate::format::{self, TensorEntry};
use crate::restore::reshard;
use store::upload::stored_bytes_max;
use store::{StoreError, keys};

/// The newest version: 3, in which tensors may be in shards of earlier checkpoints.
pub const MANIFEST_VERSION: u32 = 3;
/// The version of manifests that refer to no former shards, so that the previous release can read them.
/// A shard may hold parts of tensors, and checksums of parts. Version 1 has neither.
const MANIFEST_VERSION_ALONE: u32 = 2;
/// The oldest version that can be read.
const MANIFEST_VERSION_MIN: u32 = 1;
/// Largest manifest, with about half a million tensors.
pub(crate) const MANIFEST_BYTES_MAX: u64 = 64 << 20;
/// Largest uncompressed shard, far larger than a host's memory.
const SHARD_BYTES_MAX: u64 = 1 << 42;
/// Most ranks in a gang.
const WORLD_SIZE_MAX: u32 = 1 << 16;

/// One rank's part of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardEntry {
    /// The rank that wrote it.
    pub rank: Rank,
    /// Its key in the store.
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
    /// Indices of the tensors that belong to the checkpoint. Absent if all do. Only for former shards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<Vec<u32>>,
    /// Shards of earlier checkpoints with the tensors that this rank did not write again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<ShardEntry>,
}

/// Information about a checkpoint besides its tensors.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ManifestInfo {
    /// Numeric fingerprint of the ranks that computed the state.
    pub fingerprint: String,
    /// Digest of the training data.
    pub data_digest: String,
    /// Digest of the parts of the job's spec that the state depends on.
    pub spec_digest: String,
    /// Lanes of the global batch.
    pub lanes: u32,
    /// Metrics at this step. Infinite values and NaN are left out, since JSON does not have them.
    pub metrics: BTreeMap<String, f64>,
    /// The samples that the state was trained on, if known.
    pub samples: Option<SampleTally>,
}

/// A checkpoint's table of contents.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    /// Layout of this document.
    pub version: u32,
    /// The job.
    pub job: Name,
    /// Steps applied.
    pub step: Step,
    /// The generation that wrote it.
    pub generation: Generation,
    /// Ranks that wrote it. Any number can restore it.
    pub world_size: u32,
    /// Lanes of the global batch.
    pub lanes: u32,
    /// Numeric fingerprint of the ranks that computed the state.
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
    /// Unique to the writer, which recognises its own manifest by it.
    pub writer: String,
    /// One per rank, in rank order.
    pub shards: Vec<ShardEntry>,
}

impl Manifest {
    /// Its key.
    pub fn key(&self) -> String {
        keys::manifest(&self.job, self.step, self.generation)
    }

    /// Size of the shards that were written for it.
    pub fn stored_bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.stored_bytes).sum()
    }

    /// All shards that hold its tensors: its own by rank, then former ones by key.
    pub fn objects(&self) -> Vec<ShardEntry> {
        let mut former: BTreeMap<&str, ShardEntry> = BTreeMap::new();
        for shard in self.shards.iter().flat_map(|shard| &shard.former) {
            let merged = former.entry(&shard.key).or_insert_with(|| shard.clone());
            let both = merged.used.iter().chain(&shard.used).flatten().copied();
            merged.used = Some(both.collect::<BTreeSet<u32>>().into_iter().collect());
        }
        let own = |shard: &ShardEntry| ShardEntry { former: Vec::new(), ..shard.clone() };
        self.shards.iter().map(own).chain(former.into_values()).collect()
    }

    /// Keys of the former shards that it refers to.
    pub fn references(&self) -> BTreeSet<&str> {
        let former = self.shards.iter().flat_map(|shard| &shard.former);
        former.map(|shard| shard.key.as_str()).collect()
    }

    /// The oldest version in which these shards can be described.
    pub(crate) fn version_of(shards: &[ShardEntry]) -> u32 {
        match shards.iter().all(|shard| shard.former.is_empty()) {
            true => MANIFEST_VERSION_ALONE,
            false => MANIFEST_VERSION,
        }
    }

    /// Every tensor by name, as described by the first of its pieces.
    pub fn tensors(&self) -> impl Iterator<Item = &TensorEntry> {
        let former = self.shards.iter().flat_map(|shard| &shard.former);
        let pieces = self.shards.iter().chain(former).flat_map(ShardEntry::used_tensors);
        let mut tensors: BTreeMap<&str, &TensorEntry> = BTreeMap::new();
        for (_, piece) in pieces {
            tensors.entry(piece.name.as_str()).or_insert(piece);
        }
        tensors.into_values()
    }

    /// What the leader records about the checkpoint.
    pub(crate) fn fact(&self, manifest_digest: String) -> CheckpointFact {
        CheckpointFact {
            step: self.step,
            generation: self.generation,
            manifest_key: self.key(),
            manifest_digest,
            bytes: self.stored_bytes(),
            metrics: self.metrics.clone(),
        }
    }

    /// Parses the manifest with this key. Refuses one that contradicts itself or the key.
    pub(crate) fn parse(key: &str, bytes: &[u8]) -> Result<Self, StoreError> {
        let corrupt = |problem| StoreError::corrupt(key, problem);
        check_version(key, bytes)?;
        let manifest: Self = serde_json::from_slice(bytes)
            .map_err(|error| corrupt(format!("it is not a manifest: {error}")))?;
        if manifest.key() != key {
            let own = manifest.key();
            return Err(corrupt(format!("it describes `{own}`: the object was moved or copied")));
        }
        manifest.validate().map_err(corrupt)?;
        Ok(manifest)
    }

    /// The document's bytes.
    pub(crate) fn to_bytes(&self) -> Result<Vec<u8>, String> {
        let bytes = serde_json::to_vec(self).map_err(|error| error.to_string())?;
        if bytes.len() as u64 > MANIFEST_BYTES_MAX {
            let length = bytes.len();
            return Err(format!("it has {length} bytes, expected at most {MANIFEST_BYTES_MAX}"));
        }
        Ok(bytes)
    }

    /// Checks everything that does not require reading the shards.
    pub(crate) fn validate(&self) -> Result<(), String> {
        let world_size = self.world_size;
        if world_size == 0 || world_size > WORLD_SIZE_MAX {
            return Err(format!("world size {world_size} is not within 1 to {WORLD_SIZE_MAX}"));
        }
        if self.shards.len() != world_size as usize {
            let found = self.shards.len();
            return Err(format!("it names {found} shards for a world size of {world_size}"));
        }
        let folder = keys::checkpoint(&self.job, self.step, self.generation);
        let mut keys = HashSet::new();
        for (rank, shard) in self.shards.iter().enumerate() {
            if shard.rank != Rank(rank as u32) {
                return Err(format!("its shard {rank} is that of {}", shard.rank));
            }
            shard
                .validate(&folder)
                .map_err(|problem| format!("shard of {} `{}`: {problem}", shard.rank, shard.key))?;
            if !keys.insert(shard.key.as_str()) {
                return Err(format!("`{}` is the key of two shards", shard.key));
            }
        }
        self.validate_former()?;
        reshard::check_whole(&self.objects())
    }

    /// Checks that former shards are older, belong to this job, and are described in the same way by
    /// all ranks that refer to them.
    fn validate_former(&self) -> Result<(), String> {
        let mut known: BTreeMap<&str, &ShardEntry> = BTreeMap::new();
        for former in self.shards.iter().flat_map(|shard| &shard.former) {
            let wrong = |problem| Err(format!("former shard `{}`: {problem}", former.key));
            let written_for = keys::parse_object(&self.job, &former.key);
            if written_for.is_none_or(|(step, ..)| step >= self.step) {
                return wrong(format!("it is not of an earlier checkpoint of `{}`", self.job));
            }
            let used = former.used.as_deref().unwrap_or_default();
            let is_within = |index: &u32| (*index as usize) < former.tensors.len();
            if !used.is_sorted_by(|a, b| a < b) || !used.iter().all(is_within) {
                return wrong(format!("{used:?} are not tensors of it in ascending order"));
            }
            if former.used.is_none() || !former.former.is_empty() {
                return wrong("it has no list of used tensors, or refers to further shards".into());
            }
            former.validate_content().or_else(wrong)?;
            let other = known.entry(&former.key).or_insert(former);
            if !other.is_same_object(former) {
                return wrong("two ranks describe it differently".into());
            }
        }
        Ok(())
    }
}

/// Parsed first, so that manifests of other versions are not reported as damaged.
#[derive(Deserialize)]
struct Version {
    version: u32,
}

/// Whether these bytes are a manifest. An error if they are one of an unknown version.
pub(crate) fn check_version(key: &str, bytes: &[u8]) -> Result<bool, StoreError> {
    let Ok(Version { version }) = serde_json::from_slice(bytes) else { return Ok(false) };
    if (MANIFEST_VERSION_MIN..=MANIFEST_VERSION).contains(&version) {
        return Ok(true);
    }
    let problem = format!(
        "it has version {version}, expected at most {MANIFEST_VERSION}: it was written by a newer \
         release of Cohort, use that one"
    );
    Err(StoreError::corrupt(key, problem))
}

impl ShardEntry {
    /// The tensors that belong to the checkpoint, with their index in `tensors`.
    pub(crate) fn used_tensors(&self) -> impl Iterator<Item = (usize, &TensorEntry)> {
        let is_used = |index: usize| match &self.used {
            Some(used) => used.binary_search(&(index as u32)).is_ok(),
            None => true,
        };
        self.tensors.iter().enumerate().filter(move |(index, _)| is_used(*index))
    }

    /// Whether both describe the same object in the store, whatever tensors of it are used.
    fn is_same_object(&self, other: &Self) -> bool {
        let bare =
            |entry: &Self| Self { used: None, former: Vec::new(), rank: Rank(0), ..entry.clone() };
        bare(self) == bare(other)
    }

    /// The bytes before the first tensor, computed from the entries.
    pub(crate) fn header(&self) -> Result<Vec<u8>, String> {
        let entries = self.tensors.clone();
        let (header, entries) = format::layout(entries).map_err(|error| error.to_string())?;
        if entries != self.tensors {
            return Err("its tensors do not follow one after another".into());
        }
        Ok(header)
    }

    fn validate(&self, folder: &str) -> Result<(), String> {
        let file = self.key.strip_prefix(folder).and_then(|rest| rest.strip_prefix('/'));
        if file.is_none_or(|file| file.is_empty() || file.contains('/')) {
            return Err(format!("it does not lie in `{folder}`"));
        }
        if self.used.is_some() {
            return Err("it has a list of used tensors, which only former shards have".into());
        }
        self.validate_content()
    }

    fn validate_content(&self) -> Result<(), String> {
        if self.bytes > SHARD_BYTES_MAX || self.stored_bytes > stored_bytes_max(self.bytes) {
            let (raw, stored) = (self.bytes, self.stored_bytes);
            return Err(format!("its sizes are not possible: {raw} bytes, {stored} stored"));
        }
        if self.compression == Compression::None && self.bytes != self.stored_bytes {
            return Err(format!("{} bytes, {} stored uncompressed", self.bytes, self.stored_bytes));
        }
        let hashes = self.tensors.iter().filter_map(|tensor| tensor.blake3.as_ref());
        if !hashes.chain([&self.blake3]).all(|hash| is_hash(hash)) {
            return Err("a checksum of it is not 64 hexadecimal digits".into());
        }
        let header = self.header()?.len() as u64;
        let tensors = self.tensors.last().map_or(header, |last| last.offset + last.bytes);
        let end = tensors + self.tensors.iter().map(TensorEntry::check_bytes).sum::<u64>();
        if end != self.bytes {
            return Err(format!("its tensors end at byte {end} of {}", self.bytes));
        }
        Ok(())
    }
}

fn is_hash(hash: &str) -> bool {
    hash.len() == 64 && hash.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}

/// BLAKE3 in hex.
pub(crate) fn digest(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex().to_string()
}
