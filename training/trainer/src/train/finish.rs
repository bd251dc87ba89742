//! Finishes a rank's work: saves the final checkpoint and writes the model.

use std::cell::OnceCell;

use api::Rank;
use api::protocol::events::ModelArtifact;
use api::protocol::session::{RankReport, StopCause};
use api::samples::SampleTally;

use super::{TrainOutcome, Trainer, adapted, archive, missing_state_error};
use crate::error::TrainError;
use crate::parallel::StateLayout;
use crate::recovery::rank_state::RankState;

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
        if self.is_rank_zero() {
            let Some(state) = &rank_state.state else { return Err(missing_state_error()) };
            let (descriptor, tensors): (_, Vec<_>) = match &learner_model {
                Some((tensors, descriptor)) => {
                    let tensors = tensors.iter().map(|it| (it.name.as_str(), &it.shape[..]));
                    (serde_json::to_vec(descriptor), tensors.collect())
                }
                None => {
                    let specs = rank_state.table.entries.iter().map(|entry| &entry.spec);
                    let tensors = specs.map(|spec| (spec.name.as_str(), &spec.shape[..]));
                    let mut descriptor = rank_state.problem().descriptor.clone();
                    descriptor.visualizations = rank_state.problem().visualizations(|entry| {
                        self.gather_param(rank_state, &holders, Some(entry))?
                            .ok_or_else(missing_state_error)
                    })?;
                    (serde_json::to_vec_pretty(&descriptor), tensors.collect())
                }
            };
            let descriptor = descriptor
                .map_err(|e| TrainError::Job(format!("model.json cannot be written: {e}")))?;
            saver.check_model_absent()?;

            let gather_error = OnceCell::new();
            let read_param = |entry: usize| {
                if let Some((tensors, _)) = &learner_model {
                    return Some(tensors[entry].values.clone());
                }
                self.gather_param(rank_state, &holders, Some(entry)).unwrap_or_else(|error| {
                    gather_error.get_or_init(|| error);
                    None
                })
            };
            let write_result = if rank_state.table.frozen.is_some() {
                self.report_busy("writing the model")?;
                let values: Option<_> = (0..tensors.len()).map(read_param).collect();
                values.ok_or_else(missing_state_error).and_then(|values| {
                    adapted::write(
                        rank_state,
                        self.membership.generation,
                        &saver,
                        values,
                        &descriptor,
                    )
                })
            } else {
                saver.put_model(&tensors, read_param, &descriptor).map_err(TrainError::from)
            };
            let (key, sha256, bytes) =
                write_result.map_err(|error| gather_error.into_inner().unwrap_or(error))?;

            if !rank_state.spec.outputs().is_empty() {
                self.report_busy("packing the model")?;
                archive::write(&saver, &key, &descriptor)?;
            }

            let step = state.step;
            let metrics = rank_state.progress.metrics.clone();
            let samples = learner_model.is_none().then_some(rank_state.progress.samples);
            let artifact = ModelArtifact {
                key,
                sha256,
                bytes,
                step,
                metrics,
                samples,
                ..ModelArtifact::default()
            };
            if let Some(SampleTally { epochs_verified, count, .. }) = samples {
                println!(
                    "samples: {epochs_verified} whole epochs with every sample exactly once, and {count} \
                 of the next"
                );
            }
            self.warn_if_loss_rose(rank_state)?;
            println!("model written: sha256 {} ({} bytes)", artifact.sha256, artifact.bytes);
            self.control.report(&RankReport::Finished(artifact))?;
        }

        // The other ranks serve rank 0's parameter requests here, until rank 0 arrives and requests
        // nothing. All ranks thus wait until the model is written, and all fail if rank 0 fails.
        while self.gather_param(rank_state, &holders, None)?.is_some() {}
        self.groups.world.lock().barrier()?;
        saver.finish()?;
        Ok(TrainOutcome::Finished)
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
        self.stage_checkpoint(rank_state)?;
        for checkpoint_info in self.checkpoints.flush(&mut *self.groups.world.lock())? {
            self.control.report(&RankReport::Checkpoint(checkpoint_info))?;
        }
        Ok(())
    }
}
