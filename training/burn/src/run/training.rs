//! Computes one step. The state changes only after the last exchange, so an interrupted step
//! leaves nothing to roll back.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use burn::module::Module;
use collective::{LaneFold, LaneTree, Subtree};
use nix::sys::resource::{UsageWho, getrusage};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Phase, Run};
use crate::error::{BoxError, Error, Result};
use crate::gradients::{self, FlatTensors, Reduction};
use crate::order::{Purpose, derive_seed};
use crate::parameters::{Role, tie_shared};
use crate::step::{Batch, Loss, Step};

/// What a rank tells the others about its microbatches.
#[derive(Default, Serialize, Deserialize)]
struct Totals {
    /// One sum per microbatch, so that the order of addition is the same for any number of ranks.
    losses: Vec<f64>,
    count: u64,
    samples: u64,
    /// The parameters that have a gradient, and the running states.
    positions: BTreeSet<usize>,
}

impl<M: Module, S: Serialize + DeserializeOwned> Run<M, S> {
    pub(super) fn train_step<L: Into<Loss>>(
        &mut self,
        loss: &mut impl FnMut(&M, &Batch<'_, S>) -> Result<L, BoxError>,
        checkpoint_time: Duration,
    ) -> Result<Step> {
        let started_at = Instant::now();
        let number = self.completed() + 1;
        let learning_rate = self.advance_schedule(number)?;

        // Surplus ranks get empty lanes at the end, which leave the other lanes' sums unchanged.
        let tree = LaneTree::new(self.settings.microbatches.max(self.world_size()));
        let (own_totals, partial_sums) = self.compute_lanes(tree, number, loss)?;

        let exchange_started_at = Instant::now();
        let activity = format!("in step {number} with the learning rate {learning_rate:.6e}");
        let totals = self.group.gather(&activity, own_totals)?;
        let count: u64 = totals.iter().map(|totals| totals.count).sum();
        let samples: u64 = totals.iter().map(|totals| totals.samples).sum();
        let loss_sum: f64 = totals.iter().flat_map(|totals| &totals.losses).sum();
        if !loss_sum.is_finite() {
            return Err(Error::usage(format!(
                "the loss of step {number} is {loss_sum}; check the data, or lower the learning rate"
            )));
        }

        let positions = totals.into_iter().flat_map(|totals| totals.positions).collect();
        let parameters = &self.state.parameters;
        let sums =
            Reduction { parameters, tree, positions, partial_sums }.run(self.group.peers())?;
        let exchange_time = exchange_started_at.elapsed();

        let steps_per_epoch = self.settings.steps_per_epoch();
        let step = Step {
            number,
            epoch: (number - 1) / steps_per_epoch,
            ends_epoch: number.is_multiple_of(steps_per_epoch),
            loss: if count == 0 { 0.0 } else { loss_sum / count as f64 },
            count,
            learning_rate,
        };
        self.apply(&step, samples, sums);

        let compute_time = started_at.elapsed().saturating_sub(exchange_time);
        self.report_step(&step, samples, [compute_time, exchange_time, checkpoint_time]);
        self.phase = Phase::InLoop;
        self.enter_user_code();
        Ok(step)
    }

    /// Calls the schedule for every step up to `number`, and returns that step's base rate.
    fn advance_schedule(&mut self, number: u64) -> Result<f64> {
        for step in self.scheduled_rate.0 + 1..=number {
            self.scheduled_rate = (step, (self.schedule)(step, &self.state.user));
        }

        let rate = self.scheduled_rate.1.base();
        if !rate.is_finite() || rate < 0.0 {
            return Err(Error::usage(format!(
                "the learning rate of step {number} is {rate}; expected a finite number of at least 0"
            )));
        }
        Ok(rate)
    }

    /// Runs this rank's microbatches. Each contributes its gradients and its changes to the running
    /// states, as shares of the mean over the global batch.
    fn compute_lanes<L: Into<Loss>>(
        &mut self,
        tree: LaneTree,
        step: u64,
        loss: &mut impl FnMut(&M, &Batch<'_, S>) -> Result<L, BoxError>,
    ) -> Result<(Totals, Vec<(Subtree, FlatTensors)>)> {
        let Self { state, settings, device, order, group, .. } = self;
        let microbatches = order.microbatches(settings, step);
        let global_samples = microbatches.iter().map(|it| it.len()).sum::<usize>() as f64;
        let initial_states = gradients::running_states(&state.module, &state.parameters);

        let mut totals = Totals::default();
        let mut fold = LaneFold::new(tree, gradients::add);
        for lane in tree.lanes_of(group.rank, group.size) {
            let mut tensors = FlatTensors::new();
            let Some(indices) = microbatches.get(lane as usize).copied() else {
                fold.push(lane, tensors);
                continue;
            };

            let seed = derive_seed(settings.seed, Purpose::Training, step, u64::from(lane));
            device.seed(seed);
            // The program's seed differs, or its generator could repeat Burn's numbers.
            let batch = Batch { indices, device, step, seed: !seed, state: &state.user };
            let output: Loss = loss(&state.module, &batch)
                .map_err(|error| Error::retryable(format!("step {step} failed: {error}")))?
                .into();

            let count = output.count.unwrap_or(indices.len());
            if count > 0 {
                check_loss(&output)?;
                let weight = if output.count.is_some() { 1.0 } else { count as f64 };
                let raw_gradients =
                    output.value.clone().mul_scalar(weight / global_samples).backward();
                tensors =
                    gradients::take_gradients(&state.module, &state.parameters, raw_gradients);
                totals.losses.push(output.value.into_scalar::<f64>() * weight);
            }

            // Every microbatch starts from the same running states, whichever rank computes it.
            for (position, updated) in gradients::running_states(&state.module, &state.parameters) {
                let change = updated - initial_states[&position].clone();
                tensors.insert(position, change.mul_scalar(indices.len() as f64 / global_samples));
            }
            gradients::distribute(&mut state.module, &state.parameters, initial_states.clone());

            totals.count += count as u64;
            totals.samples += indices.len() as u64;
            totals.positions.extend(tensors.keys());
            fold.push(lane, tensors);
        }
        Ok((totals, fold.finish()))
    }

    fn apply(&mut self, step: &Step, samples: u64, mut sums: FlatTensors) {
        let state = &mut self.state;
        if step.count != samples {
            // The gradients were divided by the number of samples, before the count was known.
            for (position, sum) in &mut sums {
                if state.parameters[*position].role == Role::Trainable {
                    *sum = sum.clone().mul_scalar(samples as f64 / step.count as f64);
                }
            }
        }
        gradients::add(&mut sums, gradients::running_states(&state.module, &state.parameters));
        let mean_gradients = gradients::distribute(&mut state.module, &state.parameters, sums);

        // The optimizer, and the program's code after the step, draw equal numbers on all ranks.
        self.device.seed(derive_seed(self.settings.seed, Purpose::Update, step.number, 0));
        let rate = self.scheduled_rate.1.clone();
        let module = state.optimizer.step(rate, state.module.clone(), mean_gradients);
        state.module = tie_shared(module, &state.parameters);

        state.progress.completed = step.number;
        state.progress.microbatches = self.settings.microbatches;
        state.progress.loss = step.loss;
        state.progress.metrics.clear();
    }

    fn report_step(&self, step: &Step, samples: u64, times: [Duration; 3]) {
        if self.rank() != 0 {
            return;
        }

        let [compute, communication, checkpoint] = times.map(|time| time.as_secs_f64());
        let total = (compute + communication + checkpoint).max(1e-9);
        let peak_kibibytes = getrusage(UsageWho::RUSAGE_SELF).map_or(0, |usage| usage.max_rss());
        let fields = json!({
            "step": step.number,
            "last_step": self.settings.last_step(),
            "epoch": step.number as f64 / self.settings.steps_per_epoch() as f64,
            "loss": step.loss,
            "learning_rate": step.learning_rate,
            "samples_per_second": samples as f64 / total,
            "tokens_per_second": 0.0,
            "memory_bytes": peak_kibibytes * 1024,
            "time": {
                "total": total,
                "data": 0.0,
                "compute": compute,
                "communication": communication,
                "communication_total": communication,
                "checkpoint": checkpoint,
            },
        });
        self.link.report("step", fields);
    }
}

fn check_loss(loss: &Loss) -> Result<()> {
    let [length] = loss.value.dims();
    if length != 1 {
        return Err(Error::usage(format!(
            "the loss has {length} elements; expected one, such as their mean()"
        )));
    }
    if !loss.value.is_tracked() {
        return Err(Error::usage(
            "the loss does not depend on a trainable parameter; compute it with the model that \
             the closure receives",
        ));
    }
    Ok(())
}
