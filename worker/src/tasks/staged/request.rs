//! Reads a request of a checkpoint connection: a line of JSON, perhaps with the descriptor of a buffer.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use api::Step;
use checkpoint::PlacedPiece;
use nix::fcntl::{FcntlArg, fcntl};
use serde::Deserialize;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::descriptors;

/// Bytes that are read at once. Each request counts as at least so many.
const CHUNK_BYTES: u32 = 32 << 10;

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Ask {
    /// How much memory the program may still take.
    Room,
    /// Upload the `pieces` in the buffer, as number `shard` of the `shards` of `step`. The answer comes at once.
    Save,
    /// Answer when at most `pending` uploads of this connection are left.
    Wait,
    /// The step and the tensors of the checkpoint from which the program continues.
    Open,
    /// Fill the buffer with these `pieces` of that checkpoint.
    Read,
}

#[derive(Deserialize)]
pub(super) struct Request {
    pub(super) ask: Ask,
    #[serde(default)]
    pub(super) pieces: Vec<PlacedPiece>,
    #[serde(default)]
    pub(super) step: Step,
    #[serde(default)]
    pub(super) metrics: BTreeMap<String, f64>,
    #[serde(default)]
    pub(super) shard: u32,
    pub(super) shards: Option<u32>,
    /// What the shards of one checkpoint have in common.
    pub(super) writer: Option<String>,
    #[serde(default)]
    pub(super) pending: usize,
}

pub(super) struct Received {
    pub(super) request: Request,
    pub(super) buffer: Option<File>,
    /// Its share of the task's budget, for as long as the worker keeps what it says.
    pub(super) permit: OwnedSemaphorePermit,
}

/// `None` at the end of the connection, also in the middle of a line: the program was killed.
pub(super) async fn receive(
    stream: &UnixStream,
    budget: &Arc<Semaphore>,
) -> Result<Option<Received>, String> {
    let take = || {
        let taken = budget.clone().try_acquire_many_owned(CHUNK_BYTES);
        taken.map_err(|_| "the checkpoints that wait for their upload have too many tensors")
    };
    let (mut line, mut buffer, mut permit) = (Vec::new(), None, take()?);
    let mut chunk = vec![0; CHUNK_BYTES as usize];
    while line.last() != Some(&b'\n') {
        let read =
            stream.async_io(Interest::READABLE, || descriptors::receive(stream, &mut chunk)).await;
        let Ok((bytes @ 1.., mut files)) = read else { return Ok(None) };
        if buffer.is_none() {
            buffer = files.pop_if(|file| fcntl(&*file, FcntlArg::F_GET_SEALS).is_ok());
        }
        if !files.is_empty() {
            // To close another kind of file can take any time.
            tokio::task::spawn_blocking(move || drop(files));
            return Err("expected at most one descriptor, of a memfd".into());
        }
        if line.len() + bytes > permit.num_permits() {
            permit.merge(take()?);
        }
        line.extend_from_slice(&chunk[..bytes]);
    }
    let parse = move || serde_json::from_slice::<Request>(&line).map_err(|it| it.to_string());
    let request = tokio::task::spawn_blocking(parse).await.map_err(|error| error.to_string())?;
    let request = request.map_err(|error| format!("this is no request: {error:.300}"))?;
    Ok(Some(Received { request, buffer, permit }))
}
