//! One optimiser step.
//!
//! On a GPU, everything up to the gradient's norm is only enqueued. Then the host waits, once, and downloads the losses
//! and the norm together. It agrees with the other ranks, and enqueues the update.

use std::time::Instant;

use algorithms::SUMS;
use api::job::Divergence;
use api::protocol::events::{Evaluation, StepMetrics, StepTime};
use api::protocol::session::RankReport;
use api::{Rank, Step};
use collective::ReduceOp;

use super::{Trainer, loss_and_accuracy, stateless};
use crate::error::TrainError;
use crate::parallel::Exchange;
use crate::recovery::held::Held;
use crate::recovery::place::Place;
use crate::train::divergence::BadMicrobatches;
use crate::train::moment::Moment;
use crate::train::norm::{BlockSums, norm};
use crate::train::samples::StepSamples;

impl Trainer {
    /// One optimiser step, and a checkpoint after it when one is due; None if the step is skipped
    /// because its loss or gradient is NaN or infinite. The state changes only when every reduction
    /// has succeeded.
    pub(super) fn step(&mut self, held: &mut Held) -> Result<Option<StepMetrics>, TrainError> {
        let begin = self.updating_since.take().unwrap_or_else(Instant::now);
        let _awake = held.device.gpu().is_none().then(ops::Awake::begin);
        let mut time = StepTime::default();
        let step = held.step().0;
        let global = u64::from(held.spec.batch.global.get());
        let drawn =
            StepSamples { len: held.problem().train.len(), first: step * global, count: global };
        let (sums, norm) = self.sums_and_norm(held, (step, drawn), &mut time)?;
        let (count, loss) = (sums[1].max(1.0), loss_and_accuracy(&sums)[0]);
        let norm = norm / count;

        self.recorder.set_tag(format_args!("step {step} update"));
        // The ledger changes together with the state.
        let mut samples = held.progress.samples;
        drawn.account(&mut samples, &sums[SUMS..]).map_err(TrainError::SampleLedger)?;
        if !loss.is_finite() || !norm.is_finite() {
            let bad = if loss.is_finite() { ("gradient's norm", norm) } else { ("loss", loss) };
            if self.is_first() {
                let values = [("train:loss", loss), ("train:gradient_norm", norm)];
                let metrics = values.map(|(name, value)| (name.to_owned(), value)).into();
                let step = Step(step + 1);
                self.control.report(&RankReport::Points(Evaluation { step, metrics }))?;
            }
            let origin = self.origin_of_divergence(&drawn)?;
            held.progress.samples = samples;
            self.skip(held, bad, origin)?;
            return Ok(None);
        }
        held.progress.samples = samples;
        held.progress.skipped = 0;
        let names = ["train:loss", "train:accuracy"].map(str::to_owned);
        held.progress.metrics.extend(names.into_iter().zip(loss_and_accuracy(&sums)));
        held.apply(Some(held.optimizer.clip_factor(norm) / count as f32));
        held.first_loss.get_or_insert((Step(step + 1), loss));
        let samples = f64::from(held.spec.batch.global.get());
        let mut metrics = StepMetrics {
            step: held.step(),
            last_step: Step(held.last_step),
            epoch: held.step().0 as f64 * samples / held.problem().train.len() as f64,
            loss: Some(loss),
            accuracy: Some(loss_and_accuracy(&sums)[1]),
            learning_rate: Some(held.optimizer.schedule.rate(step)),
            gradient_norm: Some(norm),
            samples_per_second: 0.0,
            tokens_per_second: 0.0,
            time,
            memory_bytes: peak_bytes(),
            slowest: self.slowest,
        };

        let time = &mut metrics.time;
        time.checkpoint = self.checkpoint_if_due(held)?;
        time.total = begin.elapsed().as_secs_f64();
        time.compute = (time.total - time.data - time.communication - time.checkpoint).max(0.0);
        metrics.samples_per_second = sums[2] / metrics.time.total;
        metrics.tokens_per_second = sums[3] / metrics.time.total;
        self.updating_since = held.device.gpu().map(|_| Instant::now());
        Ok(Some(metrics))
    }

    /// Computes the step's gradient. Returns the sums over all ranks, and the gradient's norm.
    fn sums_and_norm(
        &mut self,
        held: &mut Held,
        (step, drawn): (u64, StepSamples),
        time: &mut StepTime,
    ) -> Result<(Vec<f64>, f64), TrainError> {
        let started = Moment::now(held.device);
        let pending = self.compute_lanes(held, (step, drawn), &mut time.data)?;
        let computed = Moment::now(held.device);
        // The device waits for what did not overlap with the backward pass: the last gradients.
        self.recorder.set_tag(format_args!("step {step} reduce"));
        time.communication_total = self.collect_gradients(held)?;
        let collected = Moment::now(held.device);

        let Some(state) = &held.state else { return Err(stateless()) };
        let gradient = &held.update.gradient;
        let blocks = BlockSums::new(&held.table, &state.layout, gradient, self.mesh.tensor);
        let (found, norms) = self.download(held.device, pending, blocks.pending())?;
        time.communication_total += self.groups.gradient_time().as_secs_f64();

        let agreeing = Instant::now();
        let sums = self.sums_of_step(&found, &drawn)?;
        let norm = self.gradient_norm(held, blocks.with(&norms))?;
        time.communication = collected.since(&computed) + agreeing.elapsed().as_secs_f64();
        time.communication_mean = self.waited_mean;
        self.waited_micros = (time.communication * 1e6) as i64;
        // By lane, because ranks may own unequal numbers of them.
        let spent = (computed.since(&started) - time.data).max(0.0);
        self.microbatch_micros = (spent / self.lanes.turns().len() as f64 * 1e6) as i64;
        Ok((sums, norm))
    }

    /// Takes the summed gradient of this rank's part of the state, and of its copy of another part.
    /// Returns the total time of the exchanges.
    fn collect_gradients(&mut self, held: &mut Held) -> Result<f64, TrainError> {
        let (Some(state), update) = (&held.state, &mut held.update) else {
            return Err(stateless());
        };
        let (sums, ran) = self.gradients.collect()?;
        update.gradient =
            state.layout.parts(&held.table).map(|part| sums.get(part.range())).collect();
        let rank = self.place.rank.0;
        if let (Some(to), Some(from), Some(copy)) =
            (self.mesh.keeper(rank), self.mesh.kept_by(rank), &held.copy)
        {
            let lengths = copy.layout.parts(&held.table).map(|part| part.local.len()).collect();
            let swap = Exchange::Swap { to: Rank(to), from: Rank(from), lengths };
            update.copy = self.groups.world.run(swap, update.gradient.clone())?;
        }
        Ok(ran.as_secs_f64())
    }

    /// The norm of the whole gradient, from this rank's block sums. If ranks hold only parts of it, they add their sums. When one of
    /// them has the result, all have complete gradients and can finish the step, even if the group
    /// breaks now.
    fn gradient_norm(&mut self, held: &mut Held, mut sums: Vec<f64>) -> Result<f64, TrainError> {
        if self.mesh.is_divided() {
            if self.mesh.replica(self.place.rank.0).0 > 0 {
                sums.fill(0.0);
            }
            held.update.is_ready = true;
            self.groups.world.turn().all_reduce(sums.as_mut_slice().into(), ReduceOp::Sum)?;
        }
        Ok(norm(&sums))
    }

    /// The microbatches that made the step's loss NaN or infinite.
    fn origin_of_divergence(&mut self, drawn: &StepSamples) -> Result<BadMicrobatches, TrainError> {
        let Place { rank, world_size, .. } = self.place;
        let mut origin = self.losses.compare(self.groups.world.queue(), rank, world_size)?;
        if let Some((_, microbatch)) = origin.first {
            origin.samples = self.draw(drawn, microbatch).1;
        }
        Ok(origin)
    }

    /// Counts a step that changes nothing, if the job allows it. Every rank has the same loss, so all
    /// do the same.
    fn skip(
        &mut self,
        held: &mut Held,
        (what, value): (&'static str, f64),
        origin: BadMicrobatches,
    ) -> Result<(), TrainError> {
        let step = held.step().0 + 1;
        let stop = &held.spec.stop;
        let progress = &mut held.progress;
        if stop.divergence == Divergence::Stop || progress.skipped >= stop.max_skips.get() {
            let (origin, skipped) = (Box::new(origin), progress.skipped);
            return Err(TrainError::Diverged { step, what, value, origin, skipped });
        }
        progress.skipped += 1;
        *progress.metrics.entry("train:skipped_steps".into()).or_default() += 1.0;
        held.apply(None);
        if self.is_first() {
            println!("step {step}/{} skipped: the {what} is {value}{origin}", held.last_step);
        }
        self.checkpoint_if_due(held).map(|_| ())
    }
}

/// The peak of this process's resident memory so far; 0 if it is unknown.
pub(super) fn peak_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    peak.and_then(|kib| kib.trim().parse::<u64>().ok()).unwrap_or(0) << 10
}
