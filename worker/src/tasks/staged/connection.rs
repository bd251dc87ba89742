//! Answers the requests of one checkpoint connection, one after another.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;

use api::job::Compression;
use api::shown::bytes as shown;
use api::{Generation, Rank, Step, lock};
use bytes::Bytes;
use checkpoint::{Manifest, PlacedShard, SaverOptions, read_placed};
use serde_json::{Value, json};
use store::{nonce, off_runtime};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};

use super::mapping::Mapping;
use super::request::{Ask, Received, Request, receive};
use super::{Refusal, Shared};
use crate::host::cgroup::{TaskGroup, memory_left};
use crate::host::resources::kilobytes;
use crate::tasks::memory;

/// Memory that a buffer must leave free, for its page tables and for the program's next lines.
const SPARE_BYTES: u64 = 32 << 20;
/// An answer of this length does not count against the task's budget.
const FREE_ANSWER_BYTES: usize = 1 << 20;
/// The metrics of a checkpoint become part of its record, which takes no more.
const METRICS_MAX: usize = 256;
const METRIC_NAME_BYTES_MAX: usize = 256;

/// A buffer that the program has handed over.
struct Upload {
    step: Step,
    /// Absent if the step has a checkpoint already. The buffers are still returned in order.
    shard: Option<PlacedShard>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Clone, Default)]
struct Progress {
    pending: usize,
    /// Why the last upload has failed.
    failed: Option<String>,
}

struct Connection {
    task: Arc<Shared>,
    uploads: mpsc::UnboundedSender<Upload>,
    progress: watch::Sender<Progress>,
    /// The newest checkpoint that it has handed over.
    newest: Option<(Generation, Step)>,
    opened: Option<Arc<Manifest>>,
}

pub(super) async fn serve(task: Arc<Shared>, mut stream: UnixStream) {
    // The budget of requests bounds the queue.
    let (uploads, queue) = mpsc::unbounded_channel();
    let progress = watch::Sender::new(Progress::default());
    tokio::spawn(upload_in_order(task.clone(), queue, progress.clone()));
    let budget = task.budget.clone();
    let mut connection = Connection { task, uploads, progress, newest: None, opened: None };
    loop {
        let (answer, is_last) = match receive(&stream, &budget).await {
            Ok(None) => return,
            Ok(Some(received)) => (connection.answer(received).await, false),
            Err(problem) => (Err(problem.into()), true),
        };
        let answer = answer.unwrap_or_else(
            |refusal| json!({ "error": refusal.message, "retryable": refusal.is_retryable }),
        );
        let mut line = format!("{answer}\n");
        drop(answer);
        // The program may never read it.
        let long = line.len().saturating_sub(FREE_ANSWER_BYTES);
        let permit = budget.try_acquire_many(u32::try_from(long).unwrap_or(u32::MAX));
        if permit.is_err() {
            let error = "too many lists of tensors wait for the program to read them";
            line = format!("{}\n", json!({ "error": error, "retryable": false }));
        }
        if stream.write_all(line.as_bytes()).await.is_err() || is_last {
            return;
        }
    }
}

/// Continues after the end of the connection, until nothing is left.
async fn upload_in_order(
    task: Arc<Shared>,
    mut queue: mpsc::UnboundedReceiver<Upload>,
    progress: watch::Sender<Progress>,
) {
    while let Some(Upload { step, shard, _permit }) = queue.recv().await {
        if let Some(shard) = shard {
            // In a task of its own, so that a panic becomes an error and nobody waits forever.
            let own = task.clone();
            let done = tokio::spawn(async move { own.upload(step, shard).await }).await;
            let failed = done.unwrap_or_else(|error| Err(error.to_string())).err();
            progress.send_modify(|progress| progress.failed = failed);
        }
        progress.send_modify(|progress| progress.pending -= 1);
        task.pending.send_modify(|pending| *pending -= 1);
    }
}

impl Connection {
    async fn answer(&mut self, received: Received) -> Result<Value, Refusal> {
        let Received { request, buffer, permit } = received;
        match request.ask {
            Ask::Room => {
                let (pid, limits) = (self.task.pid, self.task.limits.clone());
                Ok(off_runtime(move || async move { room(pid, &limits) }).await)
            }
            Ask::Save => self.save(request, buffer, permit).await,
            Ask::Wait => {
                let Progress { pending, failed } = self.wait(request.pending).await;
                Ok(json!({ "pending": pending, "failed": failed }))
            }
            Ask::Open => {
                self.opened = self.task.open().await?;
                let Some(manifest) = &self.opened else { return Ok(json!({ "step": null })) };
                let tensors: Vec<Value> =
                    manifest.tensors().map(|it| json!([it.name, it.dtype, it.shape])).collect();
                Ok(json!({ "step": manifest.step, "tensors": tensors }))
            }
            Ask::Read => self.read(request, buffer).await,
        }
    }

    async fn wait(&self, most: usize) -> Progress {
        let mut changes = self.progress.subscribe();
        // Cannot fail: the sender is here.
        let found = changes.wait_for(|progress| progress.pending <= most).await;
        found.map(|progress| progress.clone()).unwrap_or_default()
    }

    async fn save(
        &mut self,
        request: Request,
        buffer: Option<File>,
        _permit: OwnedSemaphorePermit,
    ) -> Result<Value, Refusal> {
        let Request { pieces, step, metrics, shard, shards, writer, .. } = request;
        let refused = move |problem: String| format!("cannot save step {}: {problem}", step.0);
        let world_size = shards.unwrap_or(1);
        if shard >= world_size {
            return Err(refused(format!("found shard {shard} of {world_size}")).into());
        }
        let short = metrics.into_iter().filter(|(name, _)| name.len() <= METRIC_NAME_BYTES_MAX);
        let metrics = short.take(METRICS_MAX).collect();
        let (generation, restored) = {
            let state = lock(&self.task.state);
            (state.generation, state.restore.as_ref().map(|fact| fact.step))
        };
        let options = SaverOptions {
            job: self.task.id.workload.clone(),
            generation,
            rank: Rank(shard),
            world_size,
            compression: Compression::None,
            incremental: false,
        };
        let placed = off_runtime(move || async move {
            let memory = Bytes::from_owner(map(buffer, false)?);
            let writer = writer.unwrap_or_else(nonce);
            PlacedShard::new((&pieces[..], memory), options, step, &writer, metrics)
                .map_err(|error| error.to_string())
        });
        let mut shard = Some(placed.await.map_err(refused)?);

        let own = self.newest.filter(|(of, _)| *of == generation).map(|(_, step)| step);
        // After a failure, the program may try the same step again. Of several shards, another one may have failed.
        let may_repeat = shards.is_some() || self.progress.borrow().failed.is_some();
        let own = own.filter(|own| *own != step || !may_repeat);
        match own.max(restored).filter(|newest| step <= *newest) {
            // `Run` saves at its end, whether or not that step has a regular checkpoint.
            Some(newest) if newest == step && shards.is_none() => shard = None,
            Some(newest) if newest == step => {
                shard = None;
                self.task.kept(step.0);
            }
            Some(newest) => {
                shard = None;
                self.task.lost(format!(
                    "step {} is not saved, because step {} has a checkpoint already: steps must increase",
                    step.0, newest.0
                ));
            }
            None => self.newest = Some((generation, step)),
        }
        // With the lock, so that the end of the process either counts this upload or prevents it.
        let state = lock(&self.task.state);
        if state.has_ended {
            return Err(refused("the command's process has ended".into()).into());
        }
        self.task.pending.send_modify(|pending| *pending += 1);
        self.progress.send_modify(|progress| progress.pending += 1);
        // Cannot fail: the receiver outlives this sender.
        let _ = self.uploads.send(Upload { step, shard, _permit });
        Ok(json!({}))
    }

    async fn read(&self, request: Request, buffer: Option<File>) -> Result<Value, Refusal> {
        let manifest = self.opened.clone().ok_or_else(|| "no checkpoint is open".to_owned())?;
        let (store, step) = (self.task.store.clone(), manifest.step);
        let _turn = self.task.reads.acquire().await;
        let read = off_runtime(move || async move {
            let mut memory = map(buffer, true)?;
            let read = read_placed(&store, &manifest, &request.pieces, memory.writable()).await;
            Ok::<_, String>(read)
        });
        read.await?.map_err(|error| self.task.unread(Some(step), &error))?;
        Ok(json!({}))
    }
}

fn map(buffer: Option<File>, is_writable: bool) -> Result<Mapping, String> {
    let buffer = buffer.ok_or("the request has no buffer")?;
    Mapping::of(&buffer, is_writable).map_err(|error| format!("cannot use the buffer: {error}"))
}

/// The memory that a task can still take, what limits it, and how to get more.
fn room(pid: u32, limits: &TaskGroup) -> Value {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let free = kilobytes(&meminfo, "MemAvailable:").map_or(u64::MAX, |size| size.0);
    let more_ranks = "or shard the state over more hosts";
    let mut least = (free, "on this host".to_owned(), format!("free memory, {more_ranks}"));
    if let Some(left) = memory_left(Path::new("/")).filter(|left| *left < least.0) {
        let place = "within the limit of the worker's container or service".to_owned();
        least = (left, place, format!("raise that limit, {more_ranks}"));
    }
    let own = limits.memory_used().or_else(|| Some((limits.watched?, memory::used(pid))));
    if let Some((limit, used)) = own
        && limit.0.saturating_sub(used) < least.0
    {
        let place = format!("within the memory limit of {}", shown(limit.0));
        least = (limit.0.saturating_sub(used), place, "raise --memory".to_owned());
    }
    let (bytes, place, advice) = least;
    json!({ "bytes": bytes.saturating_sub(SPARE_BYTES), "place": place, "advice": advice })
}
