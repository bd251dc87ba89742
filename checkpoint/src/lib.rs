//! Checkpoints in the object store.
//!
//! A checkpoint consists of safetensors shards and a manifest. The manifest is written after all its
//! shards, only if there is none, and never changed, so a reader never sees an incomplete checkpoint.
//! This crate does not decide when to save, what to resume from or what to delete.
//!
//! Tensors can be stored in parts and read in other parts. A part is a [`Slice`]; `reshard` finds the
//! stored parts that a reader needs, `fetch` plans what to read, and `tiles` computes the checksums of
//! parts.
//!
//! The functions in `tools` are asynchronous, for coordinator, worker and command line.
//! [`Saver`] and [`Restore`] block and have their own threads, for a rank's step loop. [`PlacedShard`] and
//! [`read_placed`] are for the worker, which saves and restores for users' programs.

#![deny(unsafe_code)]

mod copy;
mod diff;
mod export;
mod format;
mod placed;
mod references;
mod restore;
mod save;
mod tools;

pub use copy::copy_checkpoint;
pub use diff::{DiffReport, Difference, TensorDiff, diff};
pub use export::{ExportReport, export};
pub use format::manifest::{MANIFEST_VERSION, Manifest, ManifestInfo, ShardEntry};
pub use format::slice::{Runs, Slice};
pub use format::{Checks, Dtype, FormatError, TensorEntry, TensorPiece, TensorSlice};
pub use placed::{PlacedPiece, PlacedShard, read_placed};
pub use references::{References, Stays, delete_orphans, find_orphans};
pub use restore::read::{PieceTarget, ReadOptions, ReadStats};
pub use restore::{Restore, RestoreError, read_recorded};
pub use save::plan::share_tensors;
pub use save::saver::{SaveError, Saver, SaverOptions};
pub use tools::{
    StoredCheckpoint, VerifyReport, delete_checkpoint, find_complete, list_checkpoints, verify,
};
