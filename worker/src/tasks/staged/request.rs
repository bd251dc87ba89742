//! Reads a request from a checkpoint connection: one JSON line, optionally with a buffer's file
//! descriptor.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use api::Step;
use checkpoint::SharedMemoryPiece;
use nix::fcntl::{FcntlArg, fcntl};
use serde::Deserialize;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::snapshot_requests::SnapshotRequest;
use crate::descriptors;

/// The size of each socket read, and the minimum that a request is charged against the budget.
const CHUNK_BYTES: u32 = 32 << 10;

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum RequestKind {
    /// Returns how much more memory the program may allocate.
    #[serde(rename = "room")]
    AvailableMemory,
    /// Uploads the buffer's `pieces` as shard `shard` out of `shards` for `step`. Responds
    /// immediately.
    Save,
    /// Responds once this connection has at most `pending` unfinished uploads.
    Wait,
    /// Returns the step and tensors of the checkpoint to resume from.
    Open,
    /// Fills the buffer with `pieces` from the open checkpoint.
    Read,
    /// Returns the step of the checkpoint that the leader has chosen, without reading the store.
    StoredStep,
    /// Handles the request in `snapshot`.
    Snapshot,
}

#[derive(Deserialize)]
pub(super) struct CheckpointRequest {
    #[serde(rename = "ask")]
    pub(super) kind: RequestKind,
    #[serde(default)]
    pub(super) pieces: Vec<SharedMemoryPiece>,
    #[serde(default)]
    pub(super) step: Step,
    #[serde(default)]
    pub(super) metrics: BTreeMap<String, f64>,
    #[serde(default)]
    pub(super) shard: u32,
    pub(super) shards: Option<u32>,
    /// An ID shared by all shards of one checkpoint.
    pub(super) writer: Option<String>,
    #[serde(default)]
    pub(super) pending: usize,
    pub(super) snapshot: Option<SnapshotRequest>,
}

pub(super) struct ReceivedRequest {
    pub(super) request: CheckpointRequest,
    pub(super) buffer: Option<File>,
    /// The request's share of the task's byte budget, held as long as the worker retains its
    /// contents.
    pub(super) permit: OwnedSemaphorePermit,
}

/// Reads the next request. Returns `None` when the connection closes, even mid-line (the program
/// was killed).
pub(super) async fn receive_request(
    stream: &UnixStream,
    budget: &Arc<Semaphore>,
) -> Result<Option<ReceivedRequest>, String> {
    let reserve_chunk = || {
        let reservation = budget.clone().try_acquire_many_owned(CHUNK_BYTES);
        reservation.map_err(|_| "the checkpoints waiting to be uploaded have too many tensors")
    };

    let mut line = Vec::new();
    let mut buffer = None;
    let mut permit = reserve_chunk()?;
    let mut chunk = vec![0; CHUNK_BYTES as usize];
    while line.last() != Some(&b'\n') {
        let read_result =
            stream.async_io(Interest::READABLE, || descriptors::receive(stream, &mut chunk)).await;
        let Ok((bytes_read @ 1.., mut files)) = read_result else { return Ok(None) };

        if buffer.is_none() {
            // Support for seals identifies a memfd.
            buffer = files.pop_if(|file| fcntl(&*file, FcntlArg::F_GET_SEALS).is_ok());
        }
        if !files.is_empty() {
            // Closing a file other than a memfd can block indefinitely.
            tokio::task::spawn_blocking(move || drop(files));
            return Err("expected at most one file descriptor, for a memfd".into());
        }

        if line.len() + bytes_read > permit.num_permits() {
            permit.merge(reserve_chunk()?);
        }
        line.extend_from_slice(&chunk[..bytes_read]);
    }

    let parse =
        move || serde_json::from_slice::<CheckpointRequest>(&line).map_err(|it| it.to_string());
    let request = tokio::task::spawn_blocking(parse).await.map_err(|error| error.to_string())?;
    let request = request.map_err(|error| format!("this is no request: {error:.300}"))?;
    Ok(Some(ReceivedRequest { request, buffer, permit }))
}
