//! Restores a checkpoint, and refuses anything that is not exactly what was committed.
//!
//! Any number of ranks can restore what any other number has written: tensors are found by name. Every
//! byte of every shard is checked before [`Restore::read_all`] succeeds.

pub(crate) mod decode;
pub(crate) mod fetch;
pub(crate) mod read;
pub(crate) mod reshard;

use std::collections::HashSet;
use std::sync::Arc;

use api::Rank;
use api::config::StoreSection;
use api::protocol::events::CheckpointFact;
use tokio::runtime::{Builder, Runtime};

use crate::format::elements;
use crate::format::manifest::{self, MANIFEST_BYTES_MAX, Manifest};
use crate::restore::read::{PieceTarget, ReadOptions, ReadStats, read};
use store::{Store, StoreError, with_retries};

/// Why a checkpoint was not restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The store failed, or an object is missing or damaged.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The manifest is not damaged but cannot be understood: another release wrote it.
    #[error(transparent)]
    Manifest(Box<StoreError>),
    /// The manifest is not the one that was recorded.
    #[error("manifest `{key}` is not the one that was recorded: {problem}")]
    NotRecorded {
        /// Its key.
        key: String,
        /// What was found, and what is on record.
        problem: String,
    },
    /// The checkpoint does not hold the tensors that are wanted.
    #[error("checkpoint `{key}`: {problem}: was the model or the optimiser changed since?")]
    Tensors {
        /// The manifest's key.
        key: String,
        /// What is missing or differs.
        problem: String,
    },
    /// The caller's memory does not fit the tensor.
    #[error("tensor `{name}` cannot be restored: {problem}")]
    Target {
        /// The tensor.
        name: String,
        /// What is wrong.
        problem: String,
    },
    /// No threads could be started.
    #[error("restoring cannot start: {0}")]
    Runtime(String),
}

impl RestoreError {
    /// Whether the checkpoint is damaged or incomplete, so that an older one may be better.
    pub fn is_damage(&self) -> bool {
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

    /// Whether restoring again may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Store(error) => error.is_retryable(),
            Self::Runtime(_) => true,
            _ => false,
        }
    }
}

/// An opened checkpoint. Its methods block and must not be called from async code.
pub struct Restore {
    store: Store,
    manifest: Arc<Manifest>,
    /// Present until dropped.
    runtime: Option<Runtime>,
}

impl Restore {
    /// Reads a checkpoint's manifest and compares it with its record.
    pub fn open(
        section: &StoreSection,
        uri: &str,
        fact: &CheckpointFact,
    ) -> Result<Self, RestoreError> {
        Self::with_store(Store::open(section, uri)?, fact)
    }

    /// The same with a store that is open already.
    pub fn with_store(store: Store, fact: &CheckpointFact) -> Result<Self, RestoreError> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("restore")
            .enable_all()
            .build()
            .map_err(|error| RestoreError::Runtime(error.to_string()))?;
        let manifest = Arc::new(runtime.block_on(read_recorded(&store, fact))?);
        Ok(Self { store, manifest, runtime: Some(runtime) })
    }

    /// The checkpoint's table of contents.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Restores all tensors of the checkpoint, which must be exactly the targets. After an error the
    /// targets' contents are undefined.
    pub fn read_all(&mut self, targets: &mut [PieceTarget<'_>]) -> Result<(), RestoreError> {
        let wanted: HashSet<&str> = targets.iter().map(|target| target.name).collect();
        if let Some(extra) = self.manifest.tensors().find(|t| !wanted.contains(t.name.as_str())) {
            let problem = format!("it holds tensor `{}`, which this model lacks", extra.name);
            return Err(RestoreError::Tensors { key: self.manifest.key(), problem });
        }
        self.read_pieces(targets, &ReadOptions::of(Rank(0)), true).map(drop)
    }

    /// Restores any parts of any tensors, whatever mesh wrote them, and reads little more than needed.
    /// After an error the targets' contents are undefined.
    ///
    /// The options limit how much more is read, provided that the parts are large compared to the tiles
    /// that checksums cover. Compressed shards are always read completely.
    pub fn read(
        &mut self,
        targets: &mut [PieceTarget<'_>],
        options: &ReadOptions,
    ) -> Result<ReadStats, RestoreError> {
        self.read_pieces(targets, options, false)
    }

    fn read_pieces(
        &self,
        targets: &mut [PieceTarget<'_>],
        options: &ReadOptions,
        all: bool,
    ) -> Result<ReadStats, RestoreError> {
        for PieceTarget { name, dtype, slice, out, .. } in targets.iter() {
            let bytes = elements(&slice.length).and_then(|count| count.checked_mul(dtype.bytes()));
            if bytes != Some(out.len() as u64) {
                let problem = format!("{} bytes were given for {slice}", out.len());
                return Err(RestoreError::Target { name: (*name).to_owned(), problem });
            }
        }
        let runtime = self.runtime.as_ref().expect("the runtime is present until drop");
        runtime.block_on(read(&self.store, &self.manifest, targets, options, all))
    }
}

impl Drop for Restore {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Reads the manifest of a recorded checkpoint, and refuses any other.
///
/// # Errors
/// As for a restore.
pub async fn read_recorded(store: &Store, fact: &CheckpointFact) -> Result<Manifest, RestoreError> {
    let key = &fact.manifest_key;
    let other = |found: String, expected: String| RestoreError::NotRecorded {
        key: key.clone(),
        problem: format!("found {found}, expected {expected}"),
    };
    let bytes = with_retries(|| store.get_bounded(key, MANIFEST_BYTES_MAX)).await?;
    let digest = manifest::digest(&bytes);
    if digest != fact.manifest_digest {
        return Err(other(format!("BLAKE3 {digest}"), fact.manifest_digest.clone()));
    }
    let unread = |error| RestoreError::Manifest(Box::new(error));
    let manifest = Manifest::parse(key, &bytes).map_err(unread)?;
    if (manifest.step, manifest.generation) != (fact.step, fact.generation) {
        let name = |step, generation| format!("{step} of {generation}");
        let found = name(manifest.step, manifest.generation);
        return Err(other(found, name(fact.step, fact.generation)));
    }
    Ok(manifest)
}
