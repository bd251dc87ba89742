//! Writes the weights of a checkpoint to a safetensors file on this host.
//!
//! The file depends only on the weights. It is identical to the finished model's file, regardless
//! of how many ranks saved the checkpoint.

use std::fs::Permissions;
use std::io::{self, Seek};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use api::Rank;
use api::protocol::events::CheckpointInfo;
use serde::{Deserialize, Serialize};

use crate::format::{self, TensorEntry};
use crate::restore::decode::read_shard;
use crate::restore::read::scatter;
use crate::restore::reshard;
use crate::restore::{RestoreError, read_committed_manifest};
use store::{Store, StoreError};

/// The prefix of weight names in a checkpoint. The export strips it.
const WEIGHTS_PREFIX: &str = "model.";

/// Describes an exported file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportReport {
    /// The path of the file.
    pub path: PathBuf,
    /// The file's SHA-256, in hex.
    pub sha256: String,
    /// The file's size.
    pub bytes: u64,
}

/// Writes a committed checkpoint's weights to `destination`, whose directory must exist. An
/// existing file is replaced only after all data has been read and verified.
pub async fn export_weights(
    store: &Store,
    checkpoint: &CheckpointInfo,
    destination: &Path,
) -> Result<ExportReport, RestoreError> {
    let manifest = read_committed_manifest(store, checkpoint).await?;
    let weights = manifest.tensors().filter(|tensor| tensor.name.starts_with(WEIGHTS_PREFIX));
    let requested_tensors: Vec<TensorEntry> = weights
        .map(|tensor| TensorEntry::new(&tensor.name, tensor.dtype, &tensor.shape, None))
        .collect();
    let key = checkpoint.manifest_key.clone();
    if requested_tensors.is_empty() {
        let problem = format!("it has no tensors whose names begin with `{WEIGHTS_PREFIX}`");
        return Err(RestoreError::Tensors { key, problem });
    }

    let mut entries = requested_tensors.clone();
    entries.iter_mut().for_each(|entry| drop(entry.name.drain(..WEIGHTS_PREFIX.len())));
    let (header, entries) = format::compute_layout(entries)
        .map_err(|error| RestoreError::Target { name: key.clone(), problem: error.to_string() })?;
    let shards = manifest.all_shards();
    let mut sources = reshard::find_sources(&shards, &requested_tensors, Rank(0))
        .map_err(|problem| RestoreError::Tensors { key, problem })?;

    let io_error = |error: io::Error| StoreError::from_local_io(destination, &error);
    let parent = destination.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    let temp_file =
        tempfile::Builder::new().prefix(".export-").tempfile_in(parent).map_err(io_error)?;
    temp_file.as_file().write_all_at(&header, 0).map_err(io_error)?;

    // Read shards without weights too. Reading verifies them, and only an intact checkpoint is
    // exported.
    for (index, shard) in shards.iter().enumerate() {
        let (shard_sources, remaining_sources): (Vec<_>, Vec<_>) =
            sources.into_iter().partition(|s| s.shard == index);
        sources = remaining_sources;
        let write = |tensor_index: usize, offset: u64, bytes: &[u8]| {
            temp_file.as_file().write_all_at(bytes, entries[tensor_index].offset + offset)
        };
        read_shard(store, shard, &mut scatter(shard, &shard_sources, &requested_tensors, write))
            .await?;
    }

    temp_file.as_file().rewind().map_err(io_error)?;
    let (sha256, bytes) = store::sha256_of(temp_file.as_file()).map_err(io_error)?;
    // Temporary files are readable only by their owner, so switch to normal file permissions.
    temp_file.as_file().set_permissions(Permissions::from_mode(0o644)).map_err(io_error)?;
    temp_file.as_file().sync_all().map_err(io_error)?;
    temp_file.persist(destination).map_err(|error| io_error(error.error))?;
    Ok(ExportReport { path: destination.to_owned(), sha256, bytes })
}
