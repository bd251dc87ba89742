//! Writes the weights of a checkpoint to a safetensors file on this host.
//!
//! The file depends on the weights only: it is the same for any number of ranks that saved the
//! checkpoint, and the same as that of the finished model.

use std::fs::Permissions;
use std::io::{self, Seek};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use api::Rank;
use api::protocol::events::CheckpointFact;
use serde::{Deserialize, Serialize};

use crate::format::{self, TensorEntry};
use crate::restore::decode::read_shard;
use crate::restore::read::scatter;
use crate::restore::reshard;
use crate::restore::{RestoreError, read_recorded};
use store::{Store, StoreError};

/// Names of weights begin with this in a checkpoint, but not in an export.
const WEIGHTS_PREFIX: &str = "model.";

/// What was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportReport {
    /// The file.
    pub path: PathBuf,
    /// SHA-256 of it, hex.
    pub sha256: String,
    /// Its size.
    pub bytes: u64,
}

/// Writes the weights of a recorded checkpoint to the file `to`, whose folder must exist. An existing
/// file is replaced only when everything was read and checked.
pub async fn export(
    store: &Store,
    fact: &CheckpointFact,
    to: &Path,
) -> Result<ExportReport, RestoreError> {
    let manifest = read_recorded(store, fact).await?;
    let weights = manifest.tensors().filter(|tensor| tensor.name.starts_with(WEIGHTS_PREFIX));
    let wants: Vec<TensorEntry> = weights
        .map(|tensor| TensorEntry::new(&tensor.name, tensor.dtype, &tensor.shape, None))
        .collect();
    let key = fact.manifest_key.clone();
    if wants.is_empty() {
        let problem = format!("it has no tensors whose names begin with `{WEIGHTS_PREFIX}`");
        return Err(RestoreError::Tensors { key, problem });
    }
    let mut entries = wants.clone();
    entries.iter_mut().for_each(|entry| drop(entry.name.drain(..WEIGHTS_PREFIX.len())));
    let (header, entries) = format::layout(entries)
        .map_err(|error| RestoreError::Target { name: key.clone(), problem: error.to_string() })?;
    let shards = manifest.objects();
    let mut sources = reshard::sources(&shards, &wants, Rank(0))
        .map_err(|problem| RestoreError::Tensors { key, problem })?;

    let failed = |error: io::Error| StoreError::host(to, &error);
    let parent = to.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    let staged = tempfile::Builder::new().prefix(".export-").tempfile_in(parent).map_err(failed)?;
    staged.as_file().write_all_at(&header, 0).map_err(failed)?;
    // Shards without weights are read too: only a complete checkpoint is exported.
    for (index, shard) in shards.iter().enumerate() {
        let (here, rest): (Vec<_>, Vec<_>) = sources.into_iter().partition(|s| s.shard == index);
        sources = rest;
        let write = |want: usize, at: u64, bytes: &[u8]| {
            staged.as_file().write_all_at(bytes, entries[want].offset + at)
        };
        read_shard(store, shard, &mut scatter(shard, &here, &wants, write)).await?;
    }
    staged.as_file().rewind().map_err(failed)?;
    let (sha256, bytes) = store::sha256_of(staged.as_file()).map_err(failed)?;
    // Temporary files can be read by their owner only.
    staged.as_file().set_permissions(Permissions::from_mode(0o644)).map_err(failed)?;
    staged.as_file().sync_all().map_err(failed)?;
    staged.persist(to).map_err(|error| failed(error.error))?;
    Ok(ExportReport { path: to.to_owned(), sha256, bytes })
}
