//! Restores a checkpoint, rejecting any data that differs from what was committed.
//!
//! Tensors are matched by name, so the number of ranks may differ between save and restore. Every
//! byte of every shard is verified before [`CheckpointReader::read_all`] succeeds.

pub(crate) mod decode;
pub(crate) mod fetch;
pub(crate) mod read;
pub(crate) mod reshard;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use api::Rank;
use api::config::StoreSection;
use api::protocol::events::CheckpointInfo;
use bytes::Bytes;
use tokio::runtime::{Builder, Runtime};

use crate::format::manifest::{self, MAX_MANIFEST_BYTES, Manifest};
use crate::format::{TensorEntry, element_count};
use crate::restore::read::{PieceTarget, ReadOptions, ReadStats, read_targets};
use store::{Store, StoreError, with_retries};

/// A failure to restore a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The store failed, or an object is missing or damaged.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The manifest is not damaged but cannot be understood: another release wrote it.
    #[error(transparent)]
    Manifest(Box<StoreError>),
    /// The manifest does not match the record that the leader made when it committed the
    /// checkpoint.
    #[error("manifest `{key}` is not the one that was recorded: {problem}")]
    NotRecorded {
        /// The manifest's key.
        key: String,
        /// The actual and the recorded values.
        problem: String,
    },
    /// The checkpoint does not contain the requested tensors.
    #[error(
        "checkpoint `{key}`: {problem}: was the model or the optimiser changed after it was saved?"
    )]
    Tensors {
        /// The manifest's key.
        key: String,
        /// A description of the mismatch.
        problem: String,
    },
    /// The caller's buffer does not match the tensor.
    #[error("tensor `{name}` cannot be restored: {problem}")]
    Target {
        /// The tensor.
        name: String,
        /// A description of the mismatch.
        problem: String,
    },
    /// No threads could be started.
    #[error("cannot start the restore: {0}")]
    Runtime(String),
}

impl RestoreError {
    /// Returns whether the checkpoint is corrupt or incomplete, in which case an older one may
    /// work.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::NotRecorded { .. } => true,
            Self::Store(error) => matches!(
                error,
                StoreError::NotFound { .. }
                    | StoreError::Corrupt { .. }
                    | StoreError::TooLarge { .. }
            ),
            _ => false,
        }
    }

    /// Returns whether a retry may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Store(error) => error.is_retryable(),
            Self::Runtime(_) => true,
            _ => false,
        }
    }
}

/// An opened checkpoint. Its methods block and must not be called from async code.
pub struct CheckpointReader {
    store: Store,
    manifest: Arc<Manifest>,
    /// The stored manifest, if it is compressed. Each read then parses the entries that it needs.
    compressed_manifest: Option<Bytes>,
    /// Present until dropped.
    runtime: Option<Runtime>,
}

impl CheckpointReader {
    /// Reads a checkpoint's manifest and compares it with its record.
    pub fn open(
        store_config: &StoreSection,
        uri: &str,
        record: &CheckpointInfo,
    ) -> Result<Self, RestoreError> {
        Self::with_store(Store::open(store_config, uri)?, record)
    }

    /// Opens a checkpoint in a store that is already open.
    pub fn with_store(store: Store, record: &CheckpointInfo) -> Result<Self, RestoreError> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("restore")
            .enable_all()
            .build()
            .map_err(|error| RestoreError::Runtime(error.to_string()))?;

        let key = &record.manifest_key;
        let bytes = runtime.block_on(fetch_manifest(&store, record))?;
        let is_compressed = manifest::is_compressed(&bytes);
        let manifest = match is_compressed {
            true => Manifest::parse_needed_shards(key, &bytes, |_| false),
            false => Manifest::parse(key, &bytes),
        };
        let manifest = Arc::new(manifest.map_err(parse_error)?);
        check_step_and_generation(&manifest, record)?;

        let compressed_manifest = is_compressed.then_some(bytes);
        Ok(Self { store, manifest, compressed_manifest, runtime: Some(runtime) })
    }

    /// Returns the checkpoint's manifest. One that is large enough to be compressed has no shards
    /// here; [`read_committed_manifest`] returns them all.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Restores the whole checkpoint. `targets` must name every tensor in the checkpoint, and no
    /// others. After an error, the targets' contents are undefined.
    pub fn read_all(&mut self, targets: &mut [PieceTarget<'_>]) -> Result<(), RestoreError> {
        let manifest = match &self.compressed_manifest {
            Some(bytes) => {
                Arc::new(Manifest::parse(&self.manifest.key(), bytes).map_err(parse_error)?)
            }
            None => self.manifest.clone(),
        };

        let target_names: HashSet<&str> = targets.iter().map(|target| target.name).collect();
        if let Some(extra) = manifest.tensors().find(|t| !target_names.contains(t.name.as_str())) {
            let problem =
                format!("it contains tensor `{}`, which this model does not have", extra.name);
            return Err(RestoreError::Tensors { key: self.manifest.key(), problem });
        }
        // `true` reads whole shards, so that every byte is verified.
        self.read_pieces(&manifest, targets, &ReadOptions::for_rank(Rank(0)), true).map(drop)
    }

    /// Restores arbitrary parts of tensors, regardless of how they were sharded when saved. After
    /// an error, the targets' contents are undefined.
    ///
    /// `options` limits the extra bytes fetched. Reads are rounded up to whole tiles (the blocks
    /// that have checksums), so very small parts can exceed that limit. Compressed shards are
    /// always read in full.
    pub fn read(
        &mut self,
        targets: &mut [PieceTarget<'_>],
        options: &ReadOptions,
    ) -> Result<ReadStats, RestoreError> {
        let manifest = self.manifest_for(targets)?;
        self.read_pieces(&manifest, targets, options, false)
    }

    /// Returns a manifest that lists at least the shards that overlap the targets.
    fn manifest_for(&self, targets: &[PieceTarget<'_>]) -> Result<Arc<Manifest>, RestoreError> {
        let Some(bytes) = &self.compressed_manifest else { return Ok(self.manifest.clone()) };

        let mut targets_by_name: HashMap<&str, Vec<&PieceTarget<'_>>> = HashMap::new();
        for target in targets {
            targets_by_name.entry(target.name).or_default().push(target);
        }
        let is_needed = |piece: &TensorEntry| {
            let candidates = targets_by_name.get(piece.name.as_str());
            candidates.into_iter().flatten().any(|target| needs_piece(target, piece))
        };

        let manifest = Manifest::parse_needed_shards(&self.manifest.key(), bytes, |shard| {
            shard.used_tensors().any(|(_, piece)| is_needed(piece))
        });
        manifest.map(Arc::new).map_err(parse_error)
    }

    fn read_pieces(
        &self,
        manifest: &Manifest,
        targets: &mut [PieceTarget<'_>],
        options: &ReadOptions,
        read_whole_shards: bool,
    ) -> Result<ReadStats, RestoreError> {
        for PieceTarget { name, dtype, slice, out, .. } in targets.iter() {
            let bytes =
                element_count(&slice.length).and_then(|count| count.checked_mul(dtype.bytes()));
            if bytes != Some(out.len() as u64) {
                let problem = format!("{} bytes were given for {slice}", out.len());
                return Err(RestoreError::Target { name: (*name).to_owned(), problem });
            }
        }

        let runtime = self.runtime.as_ref().expect("the runtime is present until drop");
        runtime.block_on(read_targets(&self.store, manifest, targets, options, read_whole_shards))
    }
}

impl Drop for CheckpointReader {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Reads a checkpoint's manifest and verifies it against the commit record.
///
/// # Errors
/// Fails if the manifest is unreadable or does not match the record.
pub async fn read_committed_manifest(
    store: &Store,
    record: &CheckpointInfo,
) -> Result<Manifest, RestoreError> {
    let bytes = fetch_manifest(store, record).await?;
    let manifest = Manifest::parse(&record.manifest_key, &bytes).map_err(parse_error)?;
    check_step_and_generation(&manifest, record)?;
    Ok(manifest)
}

/// Downloads a manifest and verifies its digest.
async fn fetch_manifest(store: &Store, record: &CheckpointInfo) -> Result<Bytes, RestoreError> {
    let key = &record.manifest_key;
    let bytes = with_retries(|| store.get_bounded(key, MAX_MANIFEST_BYTES)).await?;
    let digest = manifest::digest(&bytes);
    if digest != record.manifest_digest {
        let problem = format!("found BLAKE3 {digest}, expected {}", record.manifest_digest);
        return Err(RestoreError::NotRecorded { key: key.clone(), problem });
    }
    Ok(bytes)
}

fn check_step_and_generation(
    manifest: &Manifest,
    record: &CheckpointInfo,
) -> Result<(), RestoreError> {
    if (manifest.step, manifest.generation) == (record.step, record.generation) {
        return Ok(());
    }

    let problem = format!(
        "found {} of {}, expected {} of {}",
        manifest.step, manifest.generation, record.step, record.generation
    );
    Err(RestoreError::NotRecorded { key: record.manifest_key.clone(), problem })
}

fn parse_error(error: StoreError) -> RestoreError {
    RestoreError::Manifest(Box::new(error))
}

/// Returns whether a piece of the target's tensor is needed to fill the target, or to report that
/// the two do not match.
fn needs_piece(target: &PieceTarget<'_>, piece: &TensorEntry) -> bool {
    let stored_slice = piece.stored_slice();
    let is_comparable = stored_slice.fits(&target.shape) && target.slice.fits(&piece.shape);
    !is_comparable || target.slice.is_empty() || stored_slice.intersection(&target.slice).is_some()
}
