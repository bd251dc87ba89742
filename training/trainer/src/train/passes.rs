//! Runs a rank's forward and backward passes over its blocks, for the microbatches in its *lanes*
//! (fixed groups of microbatches), in pipeline schedule order. With a single stage, microbatches
//! run one after another.

use std::time::{Duration, Instant};

use algorithms::{LOSS_SUMS_LEN, LossSums, PendingLossSums};
use api::job::PipelineSchedule;
use api::protocol::session::RankReport;
use ops::{Device, FlatBuffer, Mode, StepKey};

use super::sampler::{prepare_validation, wait_for_samples};
use super::stage::{StageHost, StagePasses};
use super::{Trainer, missing_state_error};
use crate::error::TrainError;
use crate::parallel::{
    AssignedLane, BlockWeights, PassKind, PipelineLayout, PipelineTask, WeightSource, stage_tasks,
};
use crate::recovery::rank_state::RankState;
use crate::train::device_time::DeviceInstant;
use crate::train::samples::StepSamples;

/// How often a long validation reports that it is advancing, so that it does not count as a hang.
const VALIDATION_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// A microbatch assigned to this data-parallel rank.
pub(super) struct MicrobatchWork {
    assigned_lane: AssignedLane,
    /// Numbered over the whole step, or over the validation data.
    microbatch: u64,
    /// The number of the step's samples that precede this microbatch.
    offset: u64,
    /// The sample indices.
    indices: Vec<u64>,
    /// Whether this is the last microbatch of its lane.
    ends_lane: bool,
}

/// The microbatches, with the not yet downloaded sums of those whose loss this rank computes.
pub(super) struct PendingLosses(Vec<MicrobatchWork>, Vec<Option<PendingLossSums>>);

/// The contributing microbatches whose loss this rank computed, with their sums.
pub(super) type MicrobatchSums = Vec<(MicrobatchWork, LossSums)>;

impl Trainer {
    /// Runs the forward and backward passes for this rank's lanes. Reductions start as soon as
    /// gradients are complete. Adds the time that the device waited for samples to
    /// `data_wait_seconds`.
    pub(super) fn compute_lanes(
        &mut self,
        rank_state: &RankState,
        step: u64,
        step_samples: StepSamples,
        data_wait_seconds: &mut f64,
    ) -> Result<PendingLosses, TrainError> {
        let mut work_items = Vec::new();
        for assigned_lane in self.lanes.assigned_lanes().to_vec() {
            let microbatches = self.lanes.microbatches(assigned_lane.lane);
            for microbatch in microbatches.clone() {
                let (offset, indices) = self.draw_samples(&step_samples, microbatch);
                let ends_lane = microbatch + 1 == microbatches.end;
                work_items.push(MicrobatchWork {
                    assigned_lane,
                    microbatch,
                    offset,
                    indices,
                    ends_lane,
                });
            }
        }

        self.recorder.set_tag(format_args!("step {step} forward and backward"));
        let microbatch_sums =
            self.run_passes(rank_state, &work_items, Some(step), data_wait_seconds);
        self.weights.clear();
        Ok(PendingLosses(work_items, microbatch_sums?))
    }

    /// Waits for the device, then downloads the sums and `extra` together. The values may be
    /// invalid if another rank's exchange failed, so they must not be used until the next
    /// all-reduce succeeds.
    pub(super) fn download(
        &mut self,
        device: Device,
        PendingLosses(work_items, sums): PendingLosses,
        extra: FlatBuffer,
    ) -> Result<(MicrobatchSums, Vec<f32>), TrainError> {
        let contributing = |(work, sums): (MicrobatchWork, Option<_>)| {
            sums.filter(|_| work.assigned_lane.contributes).map(|sums| (work, sums))
        };
        let (work_items, sums): (Vec<_>, Vec<_>) =
            work_items.into_iter().zip(sums).filter_map(contributing).unzip();

        let (sums, extra) = PendingLossSums::read(&sums, extra);
        // With nothing to download, the read did not wait for the GPU.
        if sums.is_empty() && extra.is_empty() {
            device.gpu().inspect(|gpu| gpu.wait());
        }
        self.groups.check()?;
        Ok((work_items.into_iter().zip(sums).collect(), extra))
    }

    /// Returns the step's loss sums across all ranks. They are followed by the sample counts and
    /// hashes with which `samples.rs` verifies each epoch.
    pub(super) fn reduce_step_sums(
        &mut self,
        microbatch_sums: &MicrobatchSums,
        step_samples: &StepSamples,
    ) -> Result<Vec<f64>, TrainError> {
        let width = LOSS_SUMS_LEN + step_samples.sum_count();
        self.losses = Default::default();
        let lanes = sum_lanes(microbatch_sums, width, |work, microbatch_sums, sums| {
            self.losses.record(work.microbatch, microbatch_sums[0]);
            step_samples.add(&mut sums[LOSS_SUMS_LEN..], work.offset, &work.indices);
        });
        Ok(self.lanes.reduce(&mut *self.groups.world.lock(), &lanes, width)?)
    }

    /// Returns the loss sums over the validation set. It is split by lane, so the result is bitwise
    /// identical for any number of ranks.
    pub(super) fn validate(&mut self, rank_state: &RankState) -> Result<Vec<f64>, TrainError> {
        let Some(validation_set) = &rank_state.problem().validation else {
            return Ok(vec![0.0; LOSS_SUMS_LEN]);
        };
        let size = u64::from(rank_state.spec.batch.microbatch_size());
        let total = validation_set.len().div_ceil(size);

        // Ranks that gather weights from each other must all run the same number of passes.
        let max_passes = total.div_ceil(u64::from(rank_state.spec.batch.lanes.get()));
        let mut work_items = Vec::new();
        for assigned_lane in self.lanes.assigned_lanes() {
            let lane_range = self.lanes.item_range(assigned_lane.lane, total);
            let passes =
                if self.mesh.shards() > 1 { max_passes } else { lane_range.end - lane_range.start };
            for microbatch in lane_range.start..lane_range.start + passes {
                let assigned_lane = AssignedLane {
                    contributes: assigned_lane.contributes && microbatch < lane_range.end,
                    ..*assigned_lane
                };
                let microbatch = microbatch.min(total - 1);
                let first = microbatch * size;
                let indices = (first..validation_set.len().min(first + size)).collect();
                work_items.push(MicrobatchWork {
                    assigned_lane,
                    microbatch,
                    offset: 0,
                    indices,
                    ends_lane: false,
                });
            }
        }

        // Use a separate weight cache, so that validation does not disturb training's prefetch
        // order.
        let mut weights = BlockWeights::new(&self.mesh, &rank_state.table, self.membership.rank.0);
        std::mem::swap(&mut weights, &mut self.weights);
        let microbatch_sums = self.run_passes(rank_state, &work_items, None, &mut 0.0);
        self.weights = weights;

        let (microbatch_sums, _) = self.download(
            rank_state.device,
            PendingLosses(work_items, microbatch_sums?),
            FlatBuffer::default(),
        )?;
        let lanes = sum_lanes(&microbatch_sums, LOSS_SUMS_LEN, |_, _, _| {});
        Ok(self.lanes.reduce(&mut *self.groups.world.lock(), &lanes, LOSS_SUMS_LEN)?)
    }

    /// Runs the passes for all microbatches: training passes if `step` is set, otherwise forward
    /// only. Returns the sums of each microbatch whose loss this rank computed.
    fn run_passes(
        &mut self,
        rank_state: &RankState,
        work_items: &[MicrobatchWork],
        step: Option<u64>,
        data_wait_seconds: &mut f64,
    ) -> Result<Vec<Option<PendingLossSums>>, TrainError> {
        let RankState { spec, table, state, .. } = rank_state;
        let problem = rank_state.problem();
        let Some(state) = state else { return Err(missing_state_error()) };
        let rank = self.membership.rank.0;

        let pipeline = PipelineLayout {
            schedule: match step {
                None => PipelineSchedule::Gpipe,
                // A single stage never waits, so only one microbatch needs to be in memory.
                Some(_) if self.mesh.stages == 1 => PipelineSchedule::OneForwardOneBackward,
                Some(_) => spec.parallel.schedule,
            },
            stages: self.mesh.stages as usize,
            microbatches: work_items.len(),
            runs: self.mesh.chunks.len() / self.mesh.stages as usize,
        };

        let stage = self.mesh.data_rank_and_stage(rank).1 as usize;
        let (peers, stages, tensor_group) = self.groups.split_mut();
        let host = StageHost {
            weights: &mut self.weights,
            frozen: &rank_state.frozen_weights,
            gradients: &mut *self.gradients,
            source: WeightSource { table, state, peers },
            lanes: &self.lanes,
            tensor_group,
            control: &self.control,
            completed_lane: None,
            lane_gradients: vec![FlatBuffer::default(); table.entries.len()],
            error: None,
        };
        let mut passes =
            StagePasses::new(rank_state, &self.mesh, stage, host, stages, step.is_some())?;

        let mut reported_at = Instant::now();
        for task in stage_tasks(&pipeline, &self.mesh.tied_params(table), step.is_some(), stage) {
            if step.is_none() && rank == 0 && reported_at.elapsed() >= VALIDATION_REPORT_INTERVAL {
                reported_at = Instant::now();
                self.control.report(&RankReport::Busy { activity: "validation".into() })?;
            }

            let action = match task {
                PipelineTask::Compute(action) => action,
                PipelineTask::Send(message_id) => {
                    passes.send(message_id)?;
                    continue;
                }
                PipelineTask::Receive(message_id, from) => {
                    passes.start_receive(message_id, from)?;
                    continue;
                }
            };

            let microbatch = action.microbatch;
            let work = &work_items[action.microbatch];
            let chunk = pipeline.position(stage, action.run);
            match action.pass {
                PassKind::Forward => {
                    let key = step.map(|step| StepKey {
                        seed: spec.seed,
                        step,
                        microbatch: work.microbatch,
                    });
                    let mut batch = None;
                    let samples = match &problem.validation {
                        Some(validation) if step.is_none() => validation,
                        _ => &problem.train,
                    };
                    if passes.needs_data(chunk) || samples.is_packed() {
                        let fetch_started_at = Instant::now();
                        let device_idle_at = DeviceInstant::now(rank_state.device);
                        match step {
                            Some(step) => self.sampler.prepare_step(&**samples, step),
                            None => prepare_validation(&**samples, &work.indices),
                        }
                        wait_for_samples(&**samples, &work.indices, || {
                            self.control.is_interrupted()
                        })?;
                        batch = Some(samples.microbatch(&work.indices, key)?);
                        // The fetch cost no time if the GPU is still busy with earlier passes.
                        if device_idle_at.is_reached() {
                            *data_wait_seconds += fetch_started_at.elapsed().as_secs_f64();
                        }
                    }
                    passes.forward(
                        chunk,
                        microbatch,
                        key.map_or(Mode::Evaluate, Mode::Train),
                        batch,
                    )?;
                }
                pass @ (PassKind::Backward | PassKind::BackwardInput) => {
                    let assigned_lane = work.ends_lane.then_some(work.assigned_lane);
                    passes.backward(
                        chunk,
                        microbatch,
                        assigned_lane,
                        pass == PassKind::BackwardInput,
                    )?;
                }
                PassKind::BackwardWeights => passes.add_deferred_gradients((chunk, microbatch))?,
            }
        }

        let mut microbatch_sums = passes.finish()?;
        // All tensor-parallel ranks compute the same loss, so count it only on the first.
        microbatch_sums.retain(|_, _| self.mesh.tensor_rank(rank) == 0);
        Ok((0..work_items.len()).map(|work| microbatch_sums.remove(&work)).collect())
    }
}

/// Adds up the microbatch sums within each lane, in order. `add_extra` is called for each
/// microbatch, to fill the lane's slots after the loss sums.
fn sum_lanes(
    microbatch_sums: &MicrobatchSums,
    width: usize,
    mut add_extra: impl FnMut(&MicrobatchWork, &LossSums, &mut [f64]),
) -> Vec<(u32, Vec<f64>)> {
    let mut lanes: Vec<(u32, Vec<f64>)> = Vec::new();
    for (work, microbatch_sums) in microbatch_sums {
        if lanes.last().is_none_or(|(lane, _)| *lane != work.assigned_lane.lane) {
            lanes.push((work.assigned_lane.lane, vec![0.0; width]));
        }
        if let Some((_, sums)) = lanes.last_mut() {
            sums.iter_mut().zip(microbatch_sums).for_each(|(sum, value)| *sum += value);
            add_extra(work, microbatch_sums, sums);
        }
    }
    lanes
}
