//! Runs a rank's forward and backward passes over its blocks, for the microbatches in its *lanes*
//! (fixed groups of microbatches), in pipeline schedule order. With a single stage, microbatches
//! run one after another, or block by block together (see `stage/blockwise.rs`).

use std::time::{Duration, Instant};

use algorithms::{LOSS_SUMS_LEN, LossSums, PendingLossSums};
use api::job::{GradientPrecision, PipelineSchedule};
use api::protocol::control::ControlSocket;
use api::protocol::session::RankReport;
use data::{Dataset, Microbatch};
use ops::{Device, FlatBuffer, Mode, StepKey};
use planner::StageAction;

use super::profiler::Profiler;
use super::sampler::{Sampler, prepare_validation, wait_for_samples};
use super::stage::blockwise::{BlockPass, PassGroup};
use super::stage::{StageHost, StagePasses};
use super::sweeps::split_lanes;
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

impl MicrobatchWork {
    /// Returns the lane whose gradient this microbatch completes, if any.
    fn completed_lane(&self) -> Option<AssignedLane> {
        self.ends_lane.then_some(self.assigned_lane)
    }
}

/// Reads the microbatches of a training step or of a validation.
struct BatchLoader<'a> {
    rank_state: &'a RankState,
    samples: &'a dyn Dataset,
    sampler: &'a mut Sampler,
    control: &'a ControlSocket,
    profiler: &'a mut Profiler,
    /// `None` in validation.
    step: Option<u64>,
    /// The time that the device has waited for samples.
    wait_seconds: &'a mut f64,
}

impl BatchLoader<'_> {
    fn step_key(&self, work: &MicrobatchWork) -> Option<StepKey> {
        let seed = self.rank_state.spec.seed;
        self.step.map(|step| StepKey { seed, step, microbatch: work.microbatch })
    }

    fn mode(&self, work: &MicrobatchWork) -> Mode {
        self.step_key(work).map_or(Mode::Evaluate, Mode::Train)
    }

    fn load(&mut self, work: &MicrobatchWork) -> Result<Microbatch, TrainError> {
        self.profiler.enter_phase("load data");
        let started_at = Instant::now();
        let device_idle_at = DeviceInstant::now(self.rank_state.device);
        match self.step {
            Some(step) => self.sampler.prepare_step(self.samples, step),
            None => prepare_validation(self.samples, &work.indices),
        }
        wait_for_samples(self.samples, &work.indices, || self.control.is_interrupted())?;
        let batch = self.samples.microbatch(&work.indices, self.step_key(work))?;

        // The fetch cost no time if the GPU is still busy with earlier passes.
        if device_idle_at.is_reached() {
            *self.wait_seconds += started_at.elapsed().as_secs_f64();
        }
        self.profiler.enter_phase(if self.step.is_some() { "compute" } else { "validation" });
        Ok(batch)
    }
}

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
        let (data_groups, stages, tensor_group) = self.groups.split_mut();
        let host = StageHost {
            weights: &mut self.weights,
            data_groups,
            gradients: &mut *self.gradients,
            source: WeightSource {
                table,
                state,
                frozen: &rank_state.frozen_weights,
                peers: data_groups.peers,
            },
            lanes: &self.lanes,
            tensor_group,
            control: &self.control,
            completed_lanes: None,
            lane_gradients: vec![FlatBuffer::default(); table.entries.len()],
            error: None,
        };
        let mut passes =
            StagePasses::new(rank_state, &self.mesh, stage, host, stages, step.is_some())?;

        let samples = match &problem.validation {
            Some(validation) if step.is_none() => validation,
            _ => &problem.train,
        };
        let mut loader = BatchLoader {
            rank_state,
            samples: &**samples,
            sampler: &mut self.sampler,
            control: &self.control,
            profiler: &mut self.profiler,
            step,
            wait_seconds: data_wait_seconds,
        };

        if let Some(lanes_per_sweep) = self.passes.lanes_per_sweep.filter(|_| step.is_some()) {
            let lanes = self.lanes.assigned_lanes();
            let sweeps =
                split_lanes(lanes, self.lanes.tree(), lanes_per_sweep, self.passes.lanes_per_stack);
            run_sweeps(&mut passes, &mut loader, work_items, &sweeps)?;
        } else {
            let mut reported_at = Instant::now();
            for task in stage_tasks(&pipeline, &self.mesh.tied_params(table), step.is_some(), stage)
            {
                if step.is_none()
                    && rank == 0
                    && reported_at.elapsed() >= VALIDATION_REPORT_INTERVAL
                {
                    reported_at = Instant::now();
                    self.control.report(&RankReport::Busy { activity: "validation".into() })?;
                }

                match task {
                    PipelineTask::Send(message_id) => passes.send(message_id)?,
                    PipelineTask::Receive(message_id, from) => {
                        passes.start_receive(message_id, from)?
                    }
                    PipelineTask::Compute(action) => {
                        let chunk = pipeline.position(stage, action.run);
                        run_action(&mut passes, &mut loader, work_items, action, chunk)?;
                        api::progress::record_chunk();
                    }
                }
            }
        }

        let mut microbatch_sums = passes.finish()?;
        // All tensor-parallel ranks compute the same loss, so count it only on the first.
        microbatch_sums.retain(|_, _| self.mesh.tensor_rank(rank) == 0);
        Ok((0..work_items.len()).map(|work| microbatch_sums.remove(&work)).collect())
    }
}

/// Runs one microbatch's pass through a chunk of blocks.
fn run_action(
    passes: &mut StagePasses<'_>,
    loader: &mut BatchLoader<'_>,
    work_items: &[MicrobatchWork],
    StageAction { pass, microbatch, .. }: StageAction,
    chunk: usize,
) -> Result<(), TrainError> {
    let work = &work_items[microbatch];
    match pass {
        PassKind::Forward => {
            let needs_batch = passes.needs_data(chunk) || loader.samples.is_packed();
            let batch = if needs_batch { Some(loader.load(work)?) } else { None };
            passes.forward(chunk, microbatch, loader.mode(work), batch)
        }
        PassKind::Backward | PassKind::BackwardInput => {
            let defers_weight_gradients = pass == PassKind::BackwardInput;
            passes.backward(chunk, microbatch, work.completed_lane(), defers_weight_gradients)
        }
        PassKind::BackwardWeights => passes.add_deferred_gradients((chunk, microbatch)),
    }
}

/// Runs the microbatches of each sweep through the model together. `sweeps` lists the number of
/// lanes in each stack.
fn run_sweeps(
    passes: &mut StagePasses<'_>,
    loader: &mut BatchLoader<'_>,
    work_items: &[MicrobatchWork],
    sweeps: &[Vec<usize>],
) -> Result<(), TrainError> {
    let spec = &loader.rank_state.spec;
    let microbatches_per_lane = spec.batch.microbatches_per_lane() as usize;
    let sums_in_bf16 = spec.parallel.gradient_precision == GradientPrecision::Bf16;
    let mut remaining_work = work_items.iter().enumerate();

    for stack_lens in sweeps {
        let mut groups = Vec::new();
        for &stack_len in stack_lens {
            let mut group = Vec::new();
            for (index, work) in remaining_work.by_ref().take(stack_len * microbatches_per_lane) {
                let batch = loader.load(work)?;
                group.push(BlockPass::new(index, batch, loader.mode(work), work.completed_lane()));
            }
            groups.push(PassGroup::new(group, sums_in_bf16));
        }
        passes.run_sweep(groups)?;
    }
    Ok(())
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
