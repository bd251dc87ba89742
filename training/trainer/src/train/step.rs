//! One optimiser step.
//!
//! On a GPU, all work up to the gradient norm is enqueued without waiting. The host then waits
//! once, and downloads the losses and the norm together. It combines these with the other ranks'
//! values, and enqueues the update.

use std::time::Instant;

use algorithms::LOSS_SUMS_LEN;
use api::job::DivergencePolicy;
use api::protocol::events::{Evaluation, StepMetrics, StepTime};
use api::protocol::session::RankReport;
use api::{Rank, Step};
use collective::{Protocol, ReduceOp};

use super::{Trainer, loss_and_accuracy, missing_state_error};
use crate::error::TrainError;
use crate::parallel::{Exchange, blocked_time};
use crate::recovery::membership::Membership;
use crate::recovery::rank_state::RankState;
use crate::train::device_time::DeviceInstant;
use crate::train::divergence::BadMicrobatches;
use crate::train::norm::{BlockSums, norm};
use crate::train::samples::StepSamples;

impl Trainer {
    /// Runs one optimiser step, then a checkpoint if due. Returns `None` if the step is skipped
    /// because its loss or gradient is not finite. The state changes only after every reduction has
    /// succeeded.
    pub(super) fn network_step(
        &mut self,
        rank_state: &mut RankState,
    ) -> Result<Option<StepMetrics>, TrainError> {
        let started_at = self.update_enqueued_at.take().unwrap_or_else(Instant::now);
        let _awake = rank_state.device.gpu().is_none().then(ops::KeepAwakeGuard::start);
        let mut time = StepTime::default();

        let step = rank_state.step().0;
        let global_batch = u64::from(rank_state.spec.batch.global.get());
        let step_samples = StepSamples {
            dataset_len: rank_state.problem().train.len(),
            first: step * global_batch,
            count: global_batch,
            is_mixture: !rank_state.problem().train.mixed_sources().is_empty(),
        };
        let (sums, norm) = self.compute_sums_and_norm(rank_state, step, step_samples, &mut time)?;
        // The sums are: 0 loss, 1 targets, 2 samples, 3 tokens, 4 correct predictions.
        let target_count = sums[1].max(1.0);
        let loss = loss_and_accuracy(&sums)[0];
        let norm = norm / target_count;

        self.profiler.enter_phase("update");
        self.recorder.set_tag(format_args!("step {step} update"));
        // Update a copy, because the sample tally must change only together with the state.
        let mut tally = rank_state.progress.samples;
        step_samples
            .update_tally(&mut tally, &sums[LOSS_SUMS_LEN..])
            .map_err(TrainError::SampleLedger)?;

        if !loss.is_finite() || !norm.is_finite() {
            let (quantity, bad_value) =
                if loss.is_finite() { ("gradient's norm", norm) } else { ("loss", loss) };
            if self.is_rank_zero() {
                let values = [("train:loss", loss), ("train:gradient_norm", norm)];
                let metrics = values.map(|(name, value)| (name.to_owned(), value)).into();
                let step = Step(step + 1);
                self.control.report(&RankReport::Points(Evaluation { step, metrics }))?;
            }
            let bad_microbatches = self.find_bad_microbatches(&step_samples)?;
            rank_state.progress.samples = tally;
            self.skip_step(rank_state, quantity, bad_value, bad_microbatches)?;
            return Ok(None);
        }

        rank_state.progress.samples = tally;
        rank_state.progress.skipped_steps = 0;
        let names = ["train:loss", "train:accuracy"].map(str::to_owned);
        rank_state.progress.metrics.extend(names.into_iter().zip(loss_and_accuracy(&sums)));
        rank_state.apply_update(Some(rank_state.optimizer.clip_factor(norm) / target_count as f32));
        rank_state.first_loss.get_or_insert((Step(step + 1), loss));

        let batch_size = f64::from(rank_state.spec.batch.global.get());
        let mut metrics = StepMetrics {
            step: rank_state.step(),
            last_step: Step(rank_state.last_step),
            epoch: rank_state.step().0 as f64 * batch_size
                / rank_state.problem().train.len() as f64,
            loss: Some(loss),
            accuracy: Some(loss_and_accuracy(&sums)[1]),
            learning_rate: Some(rank_state.optimizer.schedule.rate(step)),
            gradient_norm: Some(norm),
            samples_per_second: 0.0,
            tokens_per_second: 0.0,
            time,
            memory_bytes: peak_memory_bytes(),
            slowest: self.slowest,
            gpu: None,
        };

        let time = &mut metrics.time;
        time.checkpoint = self.checkpoint_if_due(rank_state)?;
        time.total = started_at.elapsed().as_secs_f64();
        time.compute = (time.total - time.data - time.communication - time.checkpoint).max(0.0);
        metrics.samples_per_second = sums[2] / metrics.time.total;
        metrics.tokens_per_second = sums[3] / metrics.time.total;
        let gpu_meter = self.gpu_meter.as_ref().filter(|_| self.is_rank_zero());
        metrics.gpu = gpu_meter.map(|meter| Box::new(meter.measure(metrics.tokens_per_second)));
        self.update_enqueued_at = rank_state.device.gpu().map(|_| Instant::now());
        Ok(Some(metrics))
    }

    /// Computes the step's gradient. Returns the sums over all ranks, and the gradient's norm.
    fn compute_sums_and_norm(
        &mut self,
        rank_state: &mut RankState,
        step: u64,
        step_samples: StepSamples,
        time: &mut StepTime,
    ) -> Result<(Vec<f64>, f64), TrainError> {
        let compute_start = DeviceInstant::now(rank_state.device);
        let blocked_before = blocked_time();
        let pending = self.compute_lanes(rank_state, step, step_samples, &mut time.data)?;
        // ZeRO, tensor parallelism and pipelines also wait for other ranks between their blocks.
        let blocked_seconds = (blocked_time().total - blocked_before.total).as_secs_f64();
        let compute_end = DeviceInstant::now(rank_state.device);

        // The device now waits for the last gradients, whose reduction did not overlap with the
        // backward pass.
        self.profiler.enter_phase("sum the gradients");
        self.recorder.set_tag(format_args!("step {step} reduce"));
        time.communication_total = self.collect_gradients(rank_state)?;
        let reduce_end = DeviceInstant::now(rank_state.device);

        let Some(state) = &rank_state.state else { return Err(missing_state_error()) };
        let gradient = &rank_state.update.gradient;
        let blocks = BlockSums::new(&rank_state.table, &state.layout, gradient, &self.mesh);
        self.profiler.enter_phase("wait for the losses and the norm");
        let (microbatch_sums, norms) =
            self.download(rank_state.device, pending, blocks.pending_download())?;
        time.communication_total += self.groups.gradient_time().as_secs_f64();

        self.profiler.enter_phase("sum the losses");
        let all_reduce_start = Instant::now();
        let sums = self.reduce_step_sums(&microbatch_sums, &step_samples)?;
        let norm = self.gradient_norm(rank_state, blocks.finish(&norms))?;
        time.communication = blocked_seconds
            + reduce_end.seconds_since(&compute_end)
            + all_reduce_start.elapsed().as_secs_f64();
        time.communication_mean = self.mean_wait_seconds;
        time.network = self.network_wait_seconds;
        self.wait_micros = (time.communication * 1e6) as i64;
        let network_seconds = match rank_state.device.gpu() {
            // In a pipeline, every stage also waits for the others' computation.
            _ if self.mesh.stages > 1 || !self.groups.world.spans_hosts() => 0.0,
            Some(_) => time.communication,
            None => (blocked_time().between_hosts - blocked_before.between_hosts).as_secs_f64(),
        };
        self.network_wait_micros = (network_seconds * 1e6) as i64;

        // Report the time per lane (fixed group of microbatches), because ranks may have different
        // numbers of lanes.
        let compute_seconds =
            (compute_end.seconds_since(&compute_start) - time.data - blocked_seconds).max(0.0);
        self.lane_compute_micros =
            (compute_seconds / self.lanes.assigned_lanes().len() as f64 * 1e6) as i64;
        Ok((sums, norm))
    }

    /// Collects the summed gradients for this rank's state and for its backup. Returns the total
    /// exchange time in seconds.
    fn collect_gradients(&mut self, rank_state: &mut RankState) -> Result<f64, TrainError> {
        let (Some(state), update) = (&rank_state.state, &mut rank_state.update) else {
            return Err(missing_state_error());
        };
        let (data_groups, ..) = self.groups.split_mut();
        let (sums, exchange_time) = self.gradients.collect(data_groups)?;
        update.gradient = state
            .layout
            .param_slices(&rank_state.table)
            .map(|part| sums.get(part.global_range()))
            .collect();

        let rank = self.membership.rank.0;
        if let (Some(to), Some(from), Some(backup)) =
            (self.mesh.backup_rank(rank), self.mesh.backed_up_rank(rank), &rank_state.backup)
        {
            let lengths = backup
                .layout
                .param_slices(&rank_state.table)
                .map(|part| part.local_range.len())
                .collect();
            let swap = Exchange::Swap { to: Rank(to), from: Rank(from), lengths };
            update.backup_gradient = self.groups.world.run(swap, update.gradient.clone())?;
        }
        Ok(exchange_time.as_secs_f64())
    }

    /// Computes the full gradient's norm from this rank's block sums, all-reducing them if the
    /// state is sharded. Once any rank has the result, all ranks have complete gradients and can
    /// finish the step even if the group breaks.
    fn gradient_norm(
        &mut self,
        rank_state: &mut RankState,
        mut sums: Vec<f64>,
    ) -> Result<f64, TrainError> {
        if !self.mesh.is_sharded() {
            return Ok(norm(&sums));
        }

        let sends_subtrees = self.mesh.protocol != Protocol::Flat;
        if sends_subtrees {
            sums = self.norm_subtrees.own_sums(&sums);
        }
        // Several ranks may hold the same shard. Count it only on the first.
        if self.mesh.replica(self.membership.rank.0).0 > 0 {
            sums.fill(0.0);
        }

        rank_state.update.is_ready = true;
        self.groups.world.lock().all_reduce(sums.as_mut_slice().into(), ReduceOp::Sum)?;
        Ok(if sends_subtrees { self.norm_subtrees.norm(&sums) } else { norm(&sums) })
    }

    /// Returns the microbatches that made the step's loss NaN or infinite.
    fn find_bad_microbatches(
        &mut self,
        step_samples: &StepSamples,
    ) -> Result<BadMicrobatches, TrainError> {
        let Membership { rank, world_size, .. } = self.membership;
        let mut bad_microbatches =
            self.losses.gather_bad_microbatches(self.groups.world.queue(), rank, world_size)?;
        if let Some((_, microbatch)) = bad_microbatches.first_bad {
            bad_microbatches.samples = self.draw_samples(step_samples, microbatch).1;
        }
        Ok(bad_microbatches)
    }

    /// Skips the step's update if the job allows it, and fails otherwise. Every rank has the same
    /// loss, so all decide alike.
    fn skip_step(
        &mut self,
        rank_state: &mut RankState,
        quantity: &'static str,
        value: f64,
        bad_microbatches: BadMicrobatches,
    ) -> Result<(), TrainError> {
        let step = rank_state.step().0 + 1;
        let stop = &rank_state.spec.stop;
        let progress = &mut rank_state.progress;
        if stop.divergence == DivergencePolicy::Stop
            || progress.skipped_steps >= stop.max_skips.get()
        {
            let bad_microbatches = Box::new(bad_microbatches);
            let skipped = progress.skipped_steps;
            return Err(TrainError::Diverged {
                step,
                what: quantity,
                value,
                origin: bad_microbatches,
                skipped,
            });
        }

        progress.skipped_steps += 1;
        *progress.metrics.entry("train:skipped_steps".into()).or_default() += 1.0;
        rank_state.apply_update(None);
        if self.is_rank_zero() {
            println!(
                "step {step}/{} skipped: the {quantity} is {value}{bad_microbatches}",
                rank_state.last_step
            );
        }
        self.checkpoint_if_due(rank_state).map(|_| ())
    }
}

/// Returns this process's peak resident memory, or 0 if unknown.
pub(super) fn peak_memory_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    peak.and_then(|kib| kib.trim().parse::<u64>().ok()).unwrap_or(0) << 10
}
