//! When state is saved, and how ranks agree that a checkpoint is complete.
//!
//! Each rank writes its share of the tensors behind training. At every step boundary the ranks
//! count, in the same small all-reduce that carries stop votes, who has finished its shard; when
//! all have, the shard entries are gathered and rank 0 writes the manifest, last. So no rank waits
//! for another's upload, and the coordinator is not needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use algorithms::Table;
use api::job::WhenBehind;
use api::protocol::control::Control;
use api::protocol::events::CheckpointFact;
use api::protocol::session::RankReport;
use api::samples::SampleTally;
use api::{JobSpec, Rank, Step};
use checkpoint::{Manifest, ManifestInfo, Saver, SaverOptions, ShardEntry, share_tensors};
use collective::Communicator;
use store::Store;

use crate::error::TrainError;
use crate::parallel::Mesh;
use crate::recovery::place::Place;
use crate::state::{SavedTensor, TrainState};

/// Shortest wait for the store that is reported. Shorter ones show in the step times.
const WAIT_WORTH_TELLING: Duration = Duration::from_secs(1);

/// What a checkpoint holds besides the state.
pub struct Details {
    /// Metrics at its step.
    pub metrics: BTreeMap<String, f64>,
    /// Which samples it was trained on.
    pub samples: SampleTally,
}

/// Saves a job's state as its policy says.
pub struct Checkpoints {
    /// Present until [`Checkpoints::take_saver`].
    saver: Option<Saver>,
    rank: Rank,
    world_size: u32,
    /// Which of the ranks that hold the same part of the state this is, and how many they are.
    replica: (u32, u32),
    info: ManifestInfo,
    when_behind: WhenBehind,
    pending: Option<Pending>,
    /// The newest step that is saved or being saved.
    newest: Option<Step>,
    /// Steps whose manifest rank 0 has begun to write and that are not known to be complete.
    committing: BTreeSet<Step>,
    control: Control,
}

/// A staged checkpoint whose shards are not all written yet. The same on every rank.
struct Pending {
    step: Step,
    own: Option<ShardEntry>,
}

impl Checkpoints {
    /// Starts this rank's saver; `base` is the checkpoint that the job was restored from.
    pub fn start(
        spec: &JobSpec,
        (place, mesh): (&Place, &Mesh),
        store: Store,
        info: ManifestInfo,
        base: Option<&Manifest>,
        control: &Control,
    ) -> Result<Self, TrainError> {
        let options = SaverOptions {
            job: spec.name.clone(),
            generation: place.generation,
            rank: place.rank,
            world_size: place.world_size,
            compression: spec.checkpoint.compression,
            incremental: spec.checkpoint.incremental,
        };
        let mut saver = Saver::with_store(store, options)?;
        saver.abandon_when(patience(control.clone()));
        if let Some(base) = base {
            saver.base_on(base);
        }
        Ok(Self {
            saver: Some(saver),
            rank: place.rank,
            world_size: place.world_size,
            replica: mesh.replica(place.rank.0),
            info,
            when_behind: spec.checkpoint.when_behind,
            pending: None,
            newest: place.restore.as_ref().map(|fact| fact.step),
            committing: BTreeSet::new(),
            control: control.clone(),
        })
    }

    /// Allocates the memory for the first copy while the first steps are computed.
    pub fn reserve(&mut self, table: &Table, state: &TrainState) -> Result<(), TrainError> {
        let own = self.share(state.tensors(table));
        let elements: usize = own.iter().map(|tensor| tensor.range.len()).sum();
        self.saver()?.reserve(elements * size_of::<f32>());
        Ok(())
    }

    /// The tensors that this rank writes, out of all that it holds.
    fn share(&self, mut tensors: Vec<SavedTensor>) -> Vec<SavedTensor> {
        tensors.retain(|tensor| tensor.is_first);
        let lengths: Vec<usize> = tensors.iter().map(|tensor| tensor.range.len()).collect();
        let (index, replicas) = self.replica;
        let own = share_tensors(&lengths, replicas)[index as usize].clone();
        tensors.drain(own).collect()
    }

    /// Whether the job leaves out a checkpoint that is due now, because the one before is still
    /// being written. The same on every rank, since all count the same shards.
    pub fn skips(&self) -> bool {
        self.when_behind == WhenBehind::Skip && self.pending.is_some()
    }

    /// Copies the state into memory; writing goes on behind training. At most one checkpoint is
    /// pending, so an earlier one is completed first: this rank waits for its shard, and reports a
    /// long wait. A step that is already saved is not saved again.
    pub fn stage(
        &mut self,
        communicator: &mut dyn Communicator,
        step: Step,
        table: &Table,
        state: &TrainState,
        details: Details,
    ) -> Result<(), TrainError> {
        if self.newest == Some(step) {
            return Ok(());
        }
        let begun = Instant::now();
        let former = self.pending.as_ref().map(|pending| pending.step);
        self.report_earlier_checkpoints()?;
        self.complete(communicator)?;
        if let Some(former) = former
            && begun.elapsed() >= WAIT_WORTH_TELLING
            && self.rank == Rank(0)
        {
            println!(
                "step {}: waited {:.1} s until the checkpoint at step {} was written: the store is \
                 too slow for checkpoint.every_steps",
                step.0,
                begun.elapsed().as_secs_f64(),
                former.0
            );
        }
        self.newest = Some(step);
        (self.info.metrics, self.info.samples) = (details.metrics, Some(details.samples));
        let own = self.share(state.tensors(table));
        let saver = self.saver()?;
        state.with_pieces(&own, |pieces| saver.stage_pieces(step, pieces))?;
        self.pending = Some(Pending { step, own: None });
        Ok(())
    }

    /// Adds the metrics of a validation to the checkpoint of the same step, if that is not
    /// committed yet.
    pub fn evaluated(&mut self, step: Step, metrics: &BTreeMap<String, f64>) {
        if self.pending.as_ref().is_some_and(|pending| pending.step == step) {
            self.info.metrics.clone_from(metrics);
        }
    }

    /// 1 when this rank's shard of the pending checkpoint is written.
    pub fn shards_done(&mut self) -> Result<i64, TrainError> {
        for (step, entry) in self.saver()?.poll_shards()? {
            if let Some(pending) = self.pending.as_mut().filter(|p| p.step == step) {
                pending.own = Some(entry);
            }
        }
        Ok(i64::from(self.pending.as_ref().is_some_and(|p| p.own.is_some())))
    }

    /// Given the number of ranks whose shard is written, as all ranks counted it: gathers the
    /// entries and has rank 0 write the manifest.
    pub fn agree(
        &mut self,
        communicator: &mut dyn Communicator,
        done: i64,
    ) -> Result<(), TrainError> {
        if self.pending.is_some() && done == i64::from(self.world_size) {
            self.complete(communicator)?;
        }
        Ok(())
    }

    /// Finishes and reports the earlier checkpoints before rank 0 waits for the pending one. A spot deadline may
    /// cut that upload off, and the leader would never learn of them.
    fn report_earlier_checkpoints(&mut self) -> Result<(), TrainError> {
        while self.pending.is_some()
            && let Some(step) = self.committing.first().copied()
        {
            let fact = self.saver()?.wait_committed(step)?;
            self.committing.remove(&step);
            self.control.report(&RankReport::Checkpoint(fact))?;
        }
        Ok(())
    }

    /// Waits for this rank's shard of the pending checkpoint, gathers all, and begins the manifest.
    fn complete(&mut self, communicator: &mut dyn Communicator) -> Result<(), TrainError> {
        let Some(pending) = self.pending.take() else { return Ok(()) };
        let own = match pending.own {
            Some(entry) => entry,
            None => self.saver()?.wait_shard(pending.step)?,
        };
        let bytes = serde_json::to_vec(&own).map_err(unreadable)?;
        let all = communicator.gather_bytes(&bytes)?;
        if self.rank == Rank(0) {
            let shards: Result<Vec<ShardEntry>, _> =
                all.iter().map(|bytes| serde_json::from_slice(bytes)).collect();
            let shards = shards.map_err(unreadable)?;
            self.committing.insert(pending.step);
            let info = self.info.clone();
            self.saver()?.commit(pending.step, shards, info);
        }
        Ok(())
    }

    /// Checkpoints whose manifest has been written since the last call (rank 0).
    pub fn committed(&mut self) -> Result<Vec<CheckpointFact>, TrainError> {
        let facts = self.saver()?.poll_committed()?;
        self.committing.retain(|step| facts.iter().all(|fact| fact.step != *step));
        Ok(facts)
    }

    /// The newest checkpoint that is not known to be complete. It is lost if this rank leaves the
    /// group now.
    pub fn unfinished(&self) -> Option<Step> {
        let pending = self.pending.as_ref().map(|pending| pending.step);
        pending.or_else(|| self.committing.last().copied())
    }

    /// Completes the pending checkpoint and waits until every manifest is written (rank 0), of
    /// older checkpoints too. Oldest first: once a newer one is recorded, an older one is refused.
    pub fn flush(
        &mut self,
        communicator: &mut dyn Communicator,
    ) -> Result<Vec<CheckpointFact>, TrainError> {
        self.report_earlier_checkpoints()?;
        self.complete(communicator)?;
        let mut facts = self.committed()?;
        for step in std::mem::take(&mut self.committing) {
            facts.push(self.saver()?.wait_committed(step)?);
        }
        facts.sort_by_key(|fact| fact.step);
        Ok(facts)
    }

    /// The saver, for the model's files at the end. Nothing is staged after that.
    pub fn take_saver(&mut self) -> Result<Saver, TrainError> {
        self.saver.take().ok_or_else(gone)
    }

    /// Says that no step follows, so that saving need not leave the processor to training.
    pub fn hurry(&mut self) -> Result<(), TrainError> {
        Ok(self.saver()?.hurry()?)
    }

    fn saver(&mut self) -> Result<&mut Saver, TrainError> {
        self.saver.as_mut().ok_or_else(gone)
    }
}

/// Says when to stop waiting for the store: when the group is broken off, so that this rank can
/// join the next generation. A long wait is reported, because the leader would take it for a hang.
fn patience(control: Control) -> impl Fn(Duration) -> bool + Send + Sync {
    let last_second = AtomicU64::new(0);
    move |waited| {
        let second = waited.as_secs();
        if last_second.swap(second, Ordering::Relaxed) != second && waited >= WAIT_WORTH_TELLING {
            // If the worker is gone, this process ends too.
            let _ = control.report(&RankReport::waiting_for_store());
        }
        control.is_interrupted()
    }
}

fn gone() -> TrainError {
    checkpoint::SaveError::Background("the saver of this generation has been closed".into()).into()
}

fn unreadable(error: serde_json::Error) -> TrainError {
    api::protocol::control::ControlError(format!("a shard entry: {error}")).into()
}
