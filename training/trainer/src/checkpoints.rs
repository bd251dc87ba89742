//! Decides when to save the training state, and lets the ranks agree that a checkpoint is complete.
//!
//! Each rank writes its shard of the tensors in the background. After every step, the ranks already
//! run a small all-reduce to decide whether to stop. That all-reduce also counts the finished
//! shards. Once all shards are finished, their entries are gathered and rank 0 writes the manifest.
//! No rank waits for another's upload, and the coordinator is not involved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use algorithms::ParamTable;
use api::job::WhenBehind;
use api::protocol::control::ControlSocket;
use api::protocol::events::CheckpointInfo;
use api::protocol::session::RankReport;
use api::samples::SampleTally;
use api::{JobSpec, Rank, Step};
use checkpoint::{
    CheckpointSaver, Manifest, ManifestInfo, SaveError, SaverOptions, ShardEntry, partition_tensors,
};
use collective::{Communicator, Protocol, ReduceOp};
use store::Store;

use crate::error::TrainError;
use crate::parallel::Mesh;
use crate::recovery::membership::Membership;
use crate::state::{SavedTensor, TrainState};

/// Shorter waits for the store are not reported. They still show in the step times.
const MIN_REPORTED_WAIT: Duration = Duration::from_secs(1);
/// The bounds of the pause between two counts of the written shards.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The data that a checkpoint holds in addition to the training state.
pub struct CheckpointMetadata {
    /// The metrics at the checkpoint's step.
    pub metrics: BTreeMap<String, f64>,
    /// The samples trained on so far.
    pub samples: SampleTally,
}

/// Saves a job's state according to its checkpoint policy.
pub struct Checkpointer {
    /// Present until [`Checkpointer::take_saver`].
    saver: Option<CheckpointSaver>,
    rank: Rank,
    world_size: u32,
    /// This rank's index among the ranks that hold the same part of the state, and their count.
    replica: (u32, u32),
    info: ManifestInfo,
    when_behind: WhenBehind,
    pending: Option<PendingCheckpoint>,
    /// The newest step that is saved or being saved.
    latest_step: Option<Step>,
    /// The steps whose manifest rank 0 has started writing but not yet confirmed.
    committing_steps: BTreeSet<Step>,
    control: ControlSocket,
}

/// A staged checkpoint whose shards are not all written yet. The same on every rank.
struct PendingCheckpoint {
    step: Step,
    local_shard: Option<ShardEntry>,
}

impl Checkpointer {
    /// Starts this rank's saver; `base` is the checkpoint that the job was restored from.
    pub fn start(
        spec: &JobSpec,
        membership: &Membership,
        mesh: &Mesh,
        store: Store,
        info: ManifestInfo,
        base: Option<&Manifest>,
        control: &ControlSocket,
    ) -> Result<Self, TrainError> {
        let options = SaverOptions {
            job: spec.name.clone(),
            generation: membership.generation,
            rank: membership.rank,
            world_size: membership.world_size,
            compression: spec.checkpoint.compression,
            incremental: spec.checkpoint.incremental,
        };
        let mut saver = CheckpointSaver::with_store(store, options)?;
        saver.abandon_when(abandon_condition(control.clone()));
        if let Some(base) = base {
            saver.set_base_checkpoint(base);
        }

        Ok(Self {
            saver: Some(saver),
            rank: membership.rank,
            world_size: membership.world_size,
            replica: mesh.replica(membership.rank.0),
            info,
            when_behind: spec.checkpoint.when_behind,
            pending: None,
            latest_step: membership.restore.as_ref().map(|checkpoint_info| checkpoint_info.step),
            committing_steps: BTreeSet::new(),
            control: control.clone(),
        })
    }

    /// Allocates the memory for the first checkpoint's copy of the state, while the first steps are
    /// computed.
    pub fn reserve(&mut self, table: &ParamTable, state: &TrainState) -> Result<(), TrainError> {
        let local_tensors = self.tensors_to_write(state.tensors(table));
        let elements: usize = local_tensors.iter().map(|tensor| tensor.range.len()).sum();
        let bytes = elements * size_of::<f32>();
        match state.values.gpu() {
            Some(gpu) => gpu.reserve_pinned_memory(bytes),
            None => self.saver()?.reserve(bytes),
        }
        Ok(())
    }

    /// Selects the tensors that this rank writes from all those it holds.
    fn tensors_to_write(&self, mut tensors: Vec<SavedTensor>) -> Vec<SavedTensor> {
        tensors.retain(|tensor| tensor.is_first_holder);
        let lengths: Vec<usize> = tensors.iter().map(|tensor| tensor.range.len()).collect();
        let (index, replicas) = self.replica;
        let local_range = partition_tensors(&lengths, replicas)[index as usize].clone();
        tensors.drain(local_range).collect()
    }

    /// Returns whether to skip a due checkpoint because the previous one is still being written.
    /// All ranks agree, since they count the same shards.
    pub fn should_skip(&self) -> bool {
        self.when_behind == WhenBehind::Skip && self.pending.is_some()
    }

    /// Copies the state into memory, to be written in the background. On a GPU, the copy runs in
    /// the background too.
    ///
    /// At most one checkpoint is pending, so this first waits for the previous shard, and reports a
    /// long wait. A step that is already saved is skipped.
    pub fn stage(
        &mut self,
        communicator: &mut dyn Communicator,
        step: Step,
        table: &ParamTable,
        state: &TrainState,
        metadata: CheckpointMetadata,
    ) -> Result<(), TrainError> {
        if self.latest_step == Some(step) {
            return Ok(());
        }

        let started_at = Instant::now();
        let previous_step = self.pending.as_ref().map(|pending| pending.step);
        self.report_earlier_checkpoints()?;
        self.commit_pending(communicator)?;
        if let Some(previous_step) = previous_step
            && started_at.elapsed() >= MIN_REPORTED_WAIT
            && self.rank == Rank(0)
        {
            println!(
                "step {}: waited {:.1} s until the checkpoint at step {} was written: the store is \
                 too slow for checkpoint.every_steps",
                step.0,
                started_at.elapsed().as_secs_f64(),
                previous_step.0
            );
        }

        self.latest_step = Some(step);
        self.info.metrics = metadata.metrics;
        self.info.samples = Some(metadata.samples);
        let local_tensors = self.tensors_to_write(state.tensors(table));
        let saver = self.saver()?;
        if let Some(gpu) = state.values.gpu() {
            let (pieces, download) = state.start_download(gpu, local_tensors);
            let to_save_error = |error: cuda::Error| SaveError::Background(error.to_string());
            saver
                .stage_when_copied(step, pieces, move || download.wait().map_err(to_save_error))?;
        } else {
            state.with_pieces(&local_tensors, |pieces| saver.stage_pieces(step, pieces))?;
        }
        self.pending = Some(PendingCheckpoint { step, local_shard: None });
        Ok(())
    }

    /// Adds the metrics of a validation to the checkpoint of the same step, if that is not
    /// committed yet.
    pub fn add_validation_metrics(&mut self, step: Step, metrics: &BTreeMap<String, f64>) {
        if self.pending.as_ref().is_some_and(|pending| pending.step == step) {
            self.info.metrics.clone_from(metrics);
        }
    }

    /// Returns 1 if this rank's shard of the pending checkpoint is written, otherwise 0.
    pub fn poll_shard_written(&mut self) -> Result<i64, TrainError> {
        for (step, entry) in self.saver()?.poll_shards()? {
            if let Some(pending) = self.pending.as_mut().filter(|p| p.step == step) {
                pending.local_shard = Some(entry);
            }
        }
        Ok(i64::from(self.pending.as_ref().is_some_and(|p| p.local_shard.is_some())))
    }

    /// Commits the pending checkpoint if `written_shards`, summed over all ranks, shows that every
    /// shard is written.
    pub fn commit_if_all_written(
        &mut self,
        communicator: &mut dyn Communicator,
        written_shards: i64,
    ) -> Result<(), TrainError> {
        if self.pending.is_some() && written_shards == i64::from(self.world_size) {
            self.commit_pending(communicator)?;
        }
        Ok(())
    }

    /// Waits until every rank has written its shard of the pending checkpoint.
    ///
    /// All ranks report the wait, so that a stop does not kill those that have finished first. If a
    /// rank hangs, the others block and stop reporting.
    pub fn wait_for_all_shards(
        &mut self,
        communicator: &mut dyn Communicator,
    ) -> Result<(), TrainError> {
        if self.pending.is_none() || communicator.protocol() == Protocol::Flat {
            return Ok(());
        }
        self.report_earlier_checkpoints()?;

        let should_abandon = abandon_condition(self.control.clone());
        let started_at = Instant::now();
        loop {
            let mut written_shards = [self.poll_shard_written()?];
            communicator.all_reduce((&mut written_shards).into(), ReduceOp::Sum)?;
            if written_shards[0] == i64::from(self.world_size) {
                return Ok(());
            }

            let waited = started_at.elapsed();
            if should_abandon(waited) {
                return Err(SaveError::Abandoned.into());
            }
            std::thread::sleep((waited / 20).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
        }
    }

    /// Finishes the earlier checkpoints and reports them to the leader. Rank 0 does this before it
    /// waits for the pending upload. If a spot host were reclaimed during that wait, the leader
    /// would never learn of the earlier checkpoints.
    fn report_earlier_checkpoints(&mut self) -> Result<(), TrainError> {
        while self.pending.is_some()
            && let Some(step) = self.committing_steps.first().copied()
        {
            let checkpoint_info = self.saver()?.wait_committed(step)?;
            self.committing_steps.remove(&step);
            self.control.report(&RankReport::Checkpoint(checkpoint_info))?;
        }
        Ok(())
    }

    /// Waits for this rank's pending shard, gathers all shard entries, and starts writing the
    /// manifest on rank 0.
    fn commit_pending(&mut self, communicator: &mut dyn Communicator) -> Result<(), TrainError> {
        let Some(pending) = self.pending.take() else { return Ok(()) };
        let local_shard = match pending.local_shard {
            Some(entry) => entry,
            None => self.saver()?.wait_shard(pending.step)?,
        };

        // Uncompressed, the entries of a thousand ranks would exceed the limit of the gather.
        let should_compress = communicator.protocol() != Protocol::Flat;
        let bytes = local_shard.to_message(should_compress).map_err(shard_entry_error)?;
        let gathered_entries = communicator.gather_bytes(&bytes)?;
        if self.rank == Rank(0) {
            let shards: Result<Vec<ShardEntry>, _> =
                gathered_entries.iter().map(|bytes| ShardEntry::from_message(bytes)).collect();
            let shards = shards.map_err(shard_entry_error)?;
            self.committing_steps.insert(pending.step);
            let info = self.info.clone();
            self.saver()?.commit(pending.step, shards, info);
        }
        Ok(())
    }

    /// Returns the checkpoints whose manifest was written since the last call. Only rank 0 has any.
    pub fn poll_committed(&mut self) -> Result<Vec<CheckpointInfo>, TrainError> {
        let committed_checkpoints = self.saver()?.poll_committed()?;
        self.committing_steps.retain(|step| {
            committed_checkpoints.iter().all(|checkpoint_info| checkpoint_info.step != *step)
        });
        Ok(committed_checkpoints)
    }

    /// Returns the step of the newest checkpoint not known to be complete. It is lost if this rank
    /// leaves the group now.
    pub fn unfinished_step(&self) -> Option<Step> {
        let pending = self.pending.as_ref().map(|pending| pending.step);
        pending.or_else(|| self.committing_steps.last().copied())
    }

    /// Commits the pending checkpoint and, on rank 0, waits for all outstanding manifests. Returns
    /// them oldest first, because an older checkpoint is rejected once a newer one is recorded.
    pub fn flush(
        &mut self,
        communicator: &mut dyn Communicator,
    ) -> Result<Vec<CheckpointInfo>, TrainError> {
        self.report_earlier_checkpoints()?;
        self.commit_pending(communicator)?;

        let mut committed_checkpoints = self.poll_committed()?;
        for step in std::mem::take(&mut self.committing_steps) {
            committed_checkpoints.push(self.saver()?.wait_committed(step)?);
        }
        committed_checkpoints.sort_by_key(|checkpoint_info| checkpoint_info.step);
        Ok(committed_checkpoints)
    }

    /// Takes the saver, to write the final model files. Nothing can be staged afterwards.
    pub fn take_saver(&mut self) -> Result<CheckpointSaver, TrainError> {
        self.saver.take().ok_or_else(saver_closed_error)
    }

    /// Signals that no more steps follow, so that saving need not yield the CPU to training.
    pub fn raise_priority(&mut self) -> Result<(), TrainError> {
        Ok(self.saver()?.use_normal_priority()?)
    }

    fn saver(&mut self) -> Result<&mut CheckpointSaver, TrainError> {
        self.saver.as_mut().ok_or_else(saver_closed_error)
    }
}

/// Returns a callback that tells the saver to stop waiting for the store once the process group is
/// interrupted. This frees the rank to join the next group. The callback also reports long waits,
/// which the leader would otherwise treat as a hang.
fn abandon_condition(control: ControlSocket) -> impl Fn(Duration) -> bool + Send + Sync {
    let last_second = AtomicU64::new(0);
    move |waited| {
        let second = waited.as_secs();
        if last_second.swap(second, Ordering::Relaxed) != second && waited >= MIN_REPORTED_WAIT {
            // Ignore the error: reporting fails if the worker is gone, and then this process exits
            // too.
            let _ = control.report(&RankReport::waiting_for_store());
        }
        control.is_interrupted()
    }
}

fn saver_closed_error() -> TrainError {
    SaveError::Background("the saver of this generation has been closed".into()).into()
}

fn shard_entry_error(error: std::io::Error) -> TrainError {
    api::protocol::control::ControlError(format!("a shard entry: {error}")).into()
}
