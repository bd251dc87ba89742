//! Finishes a rank's work: saves the final checkpoint and writes the model.

use std::cell::OnceCell;

use algorithms::ShardPlan;
use api::Rank;
use api::job::{OutputConfig, OutputDtype};
use api::protocol::events::ModelArtifact;
use api::protocol::session::{RankReport, StopCause};
use api::samples::SampleTally;
use api::weight_index::INDEX_FILE;
use checkpoint::CheckpointSaver;
use collective::Protocol;
use store::keys::MODEL_WEIGHTS;

use super::progress_reporter::ProgressReporter;
use super::sharded_model::ShardedSave;
use super::{TrainOutcome, Trainer, adapted, archive, missing_state_error};
use crate::error::TrainError;
use crate::parallel::StateLayout;
use crate::recovery::rank_state::RankState;

/// A model whose files are all in the store.
struct StoredModel {
    /// The location, digest and size. The other fields are not set yet.
    artifact: ModelArtifact,
    /// The names of the files other than `model.json`.
    weight_files: Vec<String>,
}

impl StoredModel {
    fn single_file((key, sha256, bytes): (String, String, u64)) -> Self {
        let artifact = ModelArtifact { key, sha256, bytes, ..ModelArtifact::default() };
        Self { artifact, weight_files: vec![MODEL_WEIGHTS.to_owned()] }
    }
}

impl Trainer {
    pub(super) fn save_and_stop(
        &mut self,
        rank_state: &RankState,
        cause: StopCause,
    ) -> Result<TrainOutcome, TrainError> {
        self.save_and_report(rank_state)?;
        let step = rank_state.step();
        if self.is_rank_zero() {
            println!("stopped at step {}/{}", step.0, rank_state.last_step);
            self.control.report(&RankReport::Stopped { step, cause })?;
        }

        self.groups.world.lock().barrier()?;
        self.checkpoints.take_saver()?.finish()?;
        Ok(TrainOutcome::Stopped)
    }

    pub(super) fn finish(
        &mut self,
        rank_state: &mut RankState,
    ) -> Result<TrainOutcome, TrainError> {
        let learner_model = self.finalize_learner(rank_state)?;
        self.save_and_report(rank_state)?;

        self.recorder.set_tag("writing the model");
        // After this barrier rank 0 has written the checkpoint, so the backup is no longer needed.
        self.groups.world.lock().barrier()?;
        rank_state.backup = None;

        // Of the ranks that hold the same part of the state, only the first supplies it.
        let holders = (0..self.mesh.ranks()).filter(|rank| self.mesh.replica(*rank).0 == 0);
        let holders: Vec<_> =
            holders.map(|rank| (Rank(rank), self.mesh.layout(&rank_state.table, rank))).collect();
        let mut saver = self.checkpoints.take_saver()?;
        let progress_reporter = ProgressReporter::for_saving(&self.control, self.is_rank_zero());

        let stored_model = if let Some(plan) = self.plan_shards(rank_state)? {
            self.write_sharded_model(rank_state, &holders, &plan, &saver)?
        } else if !self.is_rank_zero() {
            None
        } else if let Some((tensors, descriptor)) = &learner_model {
            let shapes: Vec<_> =
                tensors.iter().map(|it| (it.name.as_str(), &it.shape[..])).collect();
            let descriptor = serde_json::to_vec(descriptor).map_err(descriptor_error)?;
            let read_tensor = |index: usize| Some(tensors[index].values.clone());
            saver.check_model_absent()?;
            Some(StoredModel::single_file(saver.put_model(&shapes, read_tensor, &descriptor)?))
        } else {
            Some(self.write_single_file(rank_state, &holders, &mut saver)?)
        };

        if let Some(model) = &stored_model
            && !rank_state.spec.outputs().is_empty()
        {
            self.report_busy("packing the model")?;
            let learner_descriptor = learner_model.as_ref().map(|(_, descriptor)| descriptor);
            archive::write(&saver, &model.weight_files, learner_descriptor)?;
        }

        if let Some(model) = stored_model {
            // Only rank 0 is done. The others need their reporters while they wait below.
            drop(progress_reporter);
            self.report_model(rank_state, model.artifact)?;
        }

        // The other ranks serve rank 0's parameter requests here, until rank 0 arrives and requests
        // nothing. All ranks thus wait until the model is written, and all fail if rank 0 fails.
        while self.gather_param(rank_state, &holders, None)?.is_some() {}
        self.groups.world.lock().barrier()?;
        saver.finish()?;
        Ok(TrainOutcome::Finished)
    }

    /// Returns the model's files if it is to be sharded. All ranks decide alike.
    fn plan_shards<'a>(
        &self,
        rank_state: &'a RankState,
    ) -> Result<Option<ShardPlan<'a>>, TrainError> {
        let Some(problem) = rank_state.training.network() else { return Ok(None) };
        let output = &rank_state.spec.output;
        let plan = ShardPlan::new(&rank_state.table, problem.base.as_ref(), output)?;

        let is_packed = !rank_state.spec.outputs().is_empty();
        let protocol = self.groups.world.lock().protocol();
        let (should_shard, note) = decide_sharding(output, plan.tensor_bytes, is_packed, protocol);
        if let Some(note) = note.filter(|_| self.is_rank_zero()) {
            println!("{note}");
        }
        Ok(should_shard.then_some(plan))
    }

    /// Writes a network together with all other ranks. Only rank 0 returns the model.
    fn write_sharded_model(
        &self,
        rank_state: &RankState,
        holders: &[(Rank, StateLayout)],
        plan: &ShardPlan<'_>,
        saver: &CheckpointSaver,
    ) -> Result<Option<StoredModel>, TrainError> {
        let RankState { table, state: Some(state), .. } = rank_state else {
            return Err(missing_state_error());
        };

        let mut descriptor = None;
        if self.is_rank_zero() {
            descriptor = Some(self.network_descriptor(rank_state, holders)?);
            saver.check_model_absent()?;
            println!("writing a sharded model (shards: {})", plan.files.len());
            if table.frozen.is_some() && rank_state.spec.output.dtype == OutputDtype::Bf16 {
                println!("output.dtype applies to the adapter: frozen weights keep their format");
            }
        }

        // Supply the parameters for the descriptor, and write nothing before rank 0's check.
        while self.gather_param(rank_state, holders, None)?.is_some() {}
        self.groups.world.lock().barrier()?;

        let save = ShardedSave { plan, mesh: &self.mesh, table, state, saver };
        let index = save.run(&mut *self.groups.world.lock())?;
        let Some(descriptor) = descriptor else { return Ok(None) };

        let artifact = ModelArtifact {
            key: saver.model_folder(),
            sha256: saver.commit_sharded_model(&index, &descriptor)?,
            bytes: index.file_bytes(),
            sharded: true,
            ..ModelArtifact::default()
        };
        let mut weight_files = vec![INDEX_FILE.to_owned()];
        weight_files.extend(index.metadata.shards.into_keys());
        Ok(Some(StoredModel { artifact, weight_files }))
    }

    /// Writes a network as one file. Only rank 0 calls this, while the others supply parameters.
    fn write_single_file(
        &self,
        rank_state: &RankState,
        holders: &[(Rank, StateLayout)],
        saver: &mut CheckpointSaver,
    ) -> Result<StoredModel, TrainError> {
        let descriptor = self.network_descriptor(rank_state, holders)?;
        saver.check_model_absent()?;

        let gather_error = OnceCell::new();
        let read_param = |entry: usize| {
            self.gather_param(rank_state, holders, Some(entry)).unwrap_or_else(|error| {
                gather_error.get_or_init(|| error);
                None
            })
        };

        let specs = rank_state.table.entries.iter().map(|entry| &entry.spec);
        let shapes: Vec<_> = specs.map(|spec| (spec.name.as_str(), &spec.shape[..])).collect();
        let write_result = if rank_state.table.frozen.is_some() {
            self.report_busy("writing the model")?;
            let values: Option<Vec<_>> = (0..shapes.len()).map(read_param).collect();
            values
                .ok_or_else(missing_state_error)
                .and_then(|values| adapted::write(rank_state, saver, &values, &descriptor))
        } else {
            saver.put_model(&shapes, read_param, &descriptor).map_err(TrainError::from)
        };
        write_result
            .map(StoredModel::single_file)
            .map_err(|error| gather_error.into_inner().unwrap_or(error))
    }

    /// Builds `model.json` on rank 0, which may request parameters from the other ranks.
    fn network_descriptor(
        &self,
        rank_state: &RankState,
        holders: &[(Rank, StateLayout)],
    ) -> Result<Vec<u8>, TrainError> {
        let mut descriptor = rank_state.problem().descriptor.clone();
        descriptor.visualizations = rank_state.problem().visualizations(|entry| {
            self.gather_param(rank_state, holders, Some(entry))?.ok_or_else(missing_state_error)
        })?;
        serde_json::to_vec_pretty(&descriptor).map_err(descriptor_error)
    }

    /// Adds the results of training to a stored model, and reports it to the leader.
    fn report_model(
        &self,
        rank_state: &RankState,
        mut artifact: ModelArtifact,
    ) -> Result<(), TrainError> {
        artifact.step = rank_state.step();
        // A job that was restored at its last step has computed no training metrics since.
        if let Some(checkpoint_info) = &self.membership.restore
            && checkpoint_info.step == artifact.step
        {
            artifact.metrics.clone_from(&checkpoint_info.metrics);
        }
        artifact.metrics.extend(rank_state.progress.metrics.clone());

        artifact.samples = rank_state.learner().is_none().then_some(rank_state.progress.samples);
        if let Some(SampleTally { epochs_verified, count, .. }) = artifact.samples {
            println!(
                "samples: {epochs_verified} whole epochs with every sample exactly once, and \
                 {count} of the next"
            );
        }

        self.warn_if_loss_rose(rank_state)?;
        println!("model written: sha256 {} ({} bytes)", artifact.sha256, artifact.bytes);
        Ok(self.control.report(&RankReport::Finished(artifact))?)
    }

    /// Warns if the loss rose sharply. The warning is attached to the data reports, because those
    /// persist in the job record.
    fn warn_if_loss_rose(&self, rank_state: &RankState) -> Result<(), TrainError> {
        let losses = rank_state.first_loss.zip(rank_state.progress.metrics.get("train:loss"));
        // Single-batch losses are noisy, especially near 0.
        let increase = losses.filter(|((_, first), last)| **last > 2.0 * first + 1.0);
        let Some(((step, first), last)) = increase else { return Ok(()) };

        let text = format!(
            "the training loss has risen from {first:.4} at step {} to {last:.4}, so the model has \
             probably become worse: lower hyperparameters.learning_rate",
            step.0
        );
        println!("warning: {text}");
        let mut channels = rank_state.training.reports();
        channels[0].warnings.push(text);
        Ok(self.control.report(&RankReport::Data { channels })?)
    }

    /// Gathers the parameter that rank 0 requests from the `holders` of its shards. Going one
    /// parameter at a time means that no rank needs memory for the whole model. Returns `None` on
    /// every rank once rank 0 requests nothing.
    fn gather_param(
        &self,
        rank_state: &RankState,
        holders: &[(Rank, StateLayout)],
        requested_entry: Option<usize>,
    ) -> Result<Option<Vec<f32>>, TrainError> {
        let RankState { table, state: Some(state), .. } = rank_state else {
            return Err(missing_state_error());
        };
        let mut communicator = self.groups.world.lock();
        // An index past the last entry means that there are no more requests.
        let mut index = [requested_entry.unwrap_or(table.entries.len()) as i64];
        if holders.len() > 1 {
            communicator.broadcast((&mut index).into(), Rank(0))?;
        }
        let Some(entry) = table.entries.get(index[0] as usize) else { return Ok(None) };

        // A whole parameter on rank 0 needs no second copy.
        if let [(_, layout)] = holders
            && let Some(local) = layout.local_range(&entry.range)
            && self.is_rank_zero()
        {
            return Ok(Some(state.values.view(local).read().into_owned()));
        }

        let mut full_values =
            vec![0.0; if self.is_rank_zero() { entry.spec.element_count() } else { 0 }];
        for (rank, layout) in holders.iter().filter(|(_, layout)| layout.is_first_holder(entry)) {
            for (range, local) in layout.intersect(entry.range.clone()) {
                let tensor_rank = layout.tensor_rank as usize;
                let offset = range.start - entry.range.start;
                match (self.is_rank_zero(), *rank == self.membership.rank) {
                    (true, true) => entry.scatter_into(
                        &mut full_values,
                        tensor_rank,
                        offset,
                        &state.values.view(local).read(),
                    ),
                    (true, false) => {
                        let mut received = vec![0.0; range.len()];
                        communicator.recv((&mut received).into(), *rank)?;
                        entry.scatter_into(&mut full_values, tensor_rank, offset, &received);
                    }
                    (false, true) => {
                        communicator.send((&*state.values.view(local).read()).into(), Rank(0))?
                    }
                    (false, false) => {}
                }
            }
        }
        Ok(Some(full_values))
    }

    /// Saves a checkpoint of the current step, and waits until it is complete.
    fn save_and_report(&mut self, rank_state: &RankState) -> Result<(), TrainError> {
        self.report_busy("the last save")?;
        self.checkpoints.raise_priority()?;

        // An earlier checkpoint may still be pending.
        self.checkpoints.wait_for_all_shards(&mut *self.groups.world.lock())?;
        self.stage_checkpoint(rank_state)?;
        self.checkpoints.wait_for_all_shards(&mut *self.groups.world.lock())?;

        for checkpoint_info in self.checkpoints.flush(&mut *self.groups.world.lock())? {
            self.control.report(&RankReport::Checkpoint(checkpoint_info))?;
        }
        Ok(())
    }
}

/// Returns whether to shard a model, with a line for the log if its size was the reason to try.
fn decide_sharding(
    output: &OutputConfig,
    bytes: u64,
    is_packed: bool,
    protocol: Protocol,
) -> (bool, Option<String>) {
    let max_bytes = OutputConfig::max_single_file_bytes(is_packed);
    if output.requests_shards() || bytes <= max_bytes {
        return (output.requests_shards(), None);
    }

    let can_shard = protocol != Protocol::Flat;
    let decision = match can_shard {
        true => "so it is sharded",
        false => "but it stays one file, because a GPU ran out of memory",
    };
    (can_shard, Some(format!("the model has {bytes} bytes, more than {max_bytes}, {decision}")))
}

fn descriptor_error(error: serde_json::Error) -> TrainError {
    TrainError::Job(format!("model.json cannot be written: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_above_the_threshold_is_sharded_unless_collectives_are_flat() {
        let output = OutputConfig::default();
        for (is_packed, threshold) in [(false, 5 << 40), (true, 16 << 30)] {
            let decide = |bytes, protocol| decide_sharding(&output, bytes, is_packed, protocol);
            assert_eq!(decide(threshold, Protocol::Hierarchical), (false, None));
            assert!(matches!(decide(threshold + 1, Protocol::Hierarchical), (true, Some(_))));
            assert!(matches!(decide(threshold + 1, Protocol::Flat), (false, Some(_))));
        }
    }
}
