//! Checkpoints in the object store.
//!
//! A checkpoint consists of safetensors shards and a manifest. The manifest is written after all
//! its shards, with put-if-absent, and never changed, so a reader never sees an incomplete
//! checkpoint. This crate does not decide when to save, what to resume from or what to delete.
//!
//! Tensors can be restored with a different sharding than they were saved with. Each part of a
//! tensor is a [`Slice`]. The `reshard` module finds the stored parts that a reader needs, `fetch`
//! plans the reads, and `tiles` computes the checksums that verify partial reads.
//!
//! The functions in `tools` are asynchronous, for the coordinator, the worker and the CLI.
//! [`CheckpointSaver`] and [`CheckpointReader`] are blocking APIs with their own threads, for a
//! rank's training loop. The worker uses [`SharedMemoryShard`] and [`read_into_shared_memory`] to
//! save and restore on behalf of user code.

#![deny(unsafe_code)]

mod copy;
mod diff;
mod export;
mod format;
mod references;
mod restore;
mod save;
mod shared_memory;
mod tools;

pub use copy::copy_checkpoint;
pub use diff::{DiffReport, Difference, TensorDiff, diff};
pub use export::{ExportReport, export_weights};
pub use format::manifest::{MANIFEST_VERSION, Manifest, ManifestInfo, ShardEntry};
pub use format::slice::{Slice, StridedCopy};
pub use format::{Dtype, FormatError, TensorEntry, TensorPiece, TensorRef, TileChecksums};
pub use references::{RetainedManifest, ShardReferences, delete_orphans, find_orphans};
pub use restore::read::{PieceTarget, ReadOptions, ReadStats};
pub use restore::{CheckpointReader, RestoreError, read_committed_manifest};
pub use save::model_shards::{ChunkRequest, ModelShardUpload, UploadEvent};
pub use save::plan::partition_tensors;
pub use save::saver::{CheckpointSaver, SaveError, SaverOptions};
pub use shared_memory::{SharedMemoryPiece, SharedMemoryShard, read_into_shared_memory};
pub use tools::{
    StoredCheckpoint, VerifyReport, delete_checkpoint, find_complete, list_checkpoints, verify,
};
