//! Validation, which the ranks share, and the program's own metrics.

use std::collections::BTreeMap;
use std::ops::Range;

use burn::module::Module;
use collective::LaneTree;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{Phase, Run};
use crate::error::{BoxError, Error, Result};
use crate::order::{Purpose, derive_seed};
use crate::step::Batch;

impl<M: Module, S: Serialize + DeserializeOwned> Run<M, S> {
    /// Evaluates the current model, in inference mode, on the indices `0..samples`.
    ///
    /// `evaluate` returns one batch's mean for each of `names`. The ranks share the batches, and
    /// all get the same overall means, even if a rank is lost. Each mean is logged as
    /// `validation:NAME`, or as `NAME` if that has a colon. See [`Run::join_with_state`] for an
    /// example.
    ///
    /// # Errors
    /// If `evaluate` fails, `samples` is 0, or another rank does not make the same call.
    pub fn validate<const N: usize>(
        &mut self,
        names: [&str; N],
        samples: usize,
        mut evaluate: impl FnMut(&M, &Batch<'_, S>) -> Result<[f64; N], BoxError>,
    ) -> Result<[f64; N], Error> {
        let activity = format!("validating {names:?} on {samples} samples");
        let lane_sums = self
            .evaluate_all_lanes(&activity, samples, &mut evaluate)
            .map_err(|error| self.fail(error))?;
        // Each rank has drawn different random numbers, so their generators must be aligned again.
        self.device.seed(derive_seed(self.settings.seed, Purpose::Update, self.completed(), 1));

        let means: [f64; N] = std::array::from_fn(|metric| {
            lane_sums.iter().map(|sums| sums[metric]).sum::<f64>() / samples as f64
        });
        let full_names = names.map(|name| {
            if name.contains(':') { name.to_owned() } else { format!("validation:{name}") }
        });
        self.record_metrics(full_names.into_iter().zip(means).collect());
        self.enter_user_code();
        Ok(means)
    }

    /// Records rank 0's `value` for `cluster metrics`, and for the checkpoint of the current step.
    pub fn log(&mut self, name: &str, value: f64) {
        self.record_metrics(BTreeMap::from([(name.to_owned(), value)]));
        // A report of metrics ends the leader's "busy" state.
        self.enter_user_code();
    }

    pub(super) fn record_metrics(&mut self, metrics: BTreeMap<String, f64>) {
        if self.rank() == 0 && !metrics.is_empty() {
            let mut fields = json!({ "step": self.completed(), "metrics": {}, "not_finite": {} });
            for (name, value) in &metrics {
                if value.is_finite() {
                    fields["metrics"][name] = json!(value);
                } else {
                    fields["not_finite"][name] = json!(value.to_string());
                }
            }
            self.link.report("evaluation", fields);
            self.reported_step = Some(self.completed());
        }
        self.state.progress.metrics.extend(metrics);
    }

    fn evaluate_all_lanes<const N: usize>(
        &mut self,
        activity: &str,
        samples: usize,
        evaluate: &mut impl FnMut(&M, &Batch<'_, S>) -> Result<[f64; N], BoxError>,
    ) -> Result<Vec<Vec<f64>>> {
        if samples == 0 {
            return Err(Error::usage("a validation has 0 samples; expected at least 1"));
        }

        let lane_count = self.settings.microbatches;
        if !matches!(self.phase, Phase::InLoop) {
            // Outside the loop, the other ranks may be anywhere in the program.
            return self.evaluate_lanes(0..lane_count, samples, evaluate);
        }

        let own_lanes = LaneTree::new(lane_count).lanes_of(self.rank(), self.world_size());
        let own_sums = self.evaluate_lanes(own_lanes.clone(), samples, evaluate)?;
        match self.group.gather(activity, own_sums.clone()) {
            Ok(sums_by_rank) => Ok(sums_by_rank.concat()),
            // A new rank cannot enter the program at this point, so the survivors finish the work
            // alone. They regroup in the next step, where the group fails again.
            Err(error) if error.is_interruption() => {
                let before = self.evaluate_lanes(0..own_lanes.start, samples, evaluate)?;
                let after = self.evaluate_lanes(own_lanes.end..lane_count, samples, evaluate)?;
                Ok([before, own_sums, after].concat())
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the weighted sums of the metrics in each of `lanes`. The lanes take batches in turn.
    fn evaluate_lanes<const N: usize>(
        &self,
        lanes: Range<u32>,
        samples: usize,
        evaluate: &mut impl FnMut(&M, &Batch<'_, S>) -> Result<[f64; N], BoxError>,
    ) -> Result<Vec<Vec<f64>>> {
        let model = self.model();
        let device = &self.device.clone().without_autodiff();
        let step = self.completed();
        let lane_count = self.settings.microbatches as usize;
        let batch_size = self.settings.global_batch.div_ceil(lane_count);

        let mut lane_sums = Vec::new();
        for lane in lanes {
            let mut sums = vec![0.0; N];
            for start in (lane as usize * batch_size..samples).step_by(lane_count * batch_size) {
                let indices = Vec::from_iter(start..samples.min(start + batch_size));
                // The seed ignores the step, so that successive validations are comparable.
                let seed = derive_seed(self.settings.seed, Purpose::Validation, 0, start as u64);
                device.seed(seed);

                let batch =
                    Batch { indices: &indices, device, step, seed: !seed, state: self.state() };
                let means = evaluate(&model, &batch).map_err(|error| {
                    Error::retryable(format!("the validation after step {step} failed: {error}"))
                })?;
                for (sum, mean) in sums.iter_mut().zip(means) {
                    *sum += mean * indices.len() as f64;
                }
            }
            lane_sums.push(sums);
        }
        Ok(lane_sums)
    }
}
