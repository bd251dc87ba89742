//! Model selection for Linear Learner, which trains several *candidates* with different
//! hyperparameters. Picks each candidate's best epoch, and then the best candidate and its
//! threshold.

use rayon::prelude::*;
use tables::Table;

use super::candidates::threshold_score;
use super::loss::Objective;
use super::scorer::LinearScorer;
use super::settings::{LOSS_METRIC, SelectionCriterion};
use super::training::LinearTrainer;
use crate::error::LearnError;
use crate::lanes::LaneExecutor;
use crate::learner::{Metrics, StepOutcome, Tensor, TrainedModel};
use crate::metrics::{ScoreHistogram, accumulate_over_partitions};
use crate::supervised::{MetricSettings, PredictionHead, PredictionTask, RowSample, ScoredRows};

/// Limits the validation rows evaluated after each epoch.
const MAX_EVALUATION_ROWS: u64 = 200_000;
/// Limits the multiplications per evaluation, so that the step takes a few seconds at worst.
const EVALUATION_WORK_BUDGET: f64 = 2e10;
/// Limits the scores gathered to choose a threshold.
const MAX_CALIBRATION_SCORES: u64 = 1 << 25;
/// Among candidates with the same objective, a loss above this multiple of the lowest counts as not
/// converged.
const CONVERGED_LOSS_RATIO: f32 = 1.1;

impl LinearTrainer {
    fn evaluation_table(&self) -> (&'static str, &Table) {
        self.data.validation.as_ref().map_or(("train", &self.data.train), |it| ("validation", it))
    }

    /// Returns each candidate's mean loss.
    fn candidate_losses(
        &self,
        state: &[f32],
        weights: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<Vec<f32>, LearnError> {
        let (_, table) = self.evaluation_table();
        let scorer = self.scorer(state, weights);
        let budget_rows = EVALUATION_WORK_BUDGET
            / ((self.data.mean_nonzeros_per_row() + 20.0) * self.columns() as f64);
        let max_train_rows = (table.rows() / 8).clamp(4000, 10_000);
        let max_rows =
            if self.data.validation.is_some() { MAX_EVALUATION_ROWS } else { max_train_rows };
        let sample = RowSample::new(table.partition_rows(), max_rows.min(budget_rows as u64 + 100));

        let zeros = vec![0.0; self.candidates.len()];
        let sums = accumulate_over_partitions(
            lanes,
            &sample.sampled_rows_per_partition,
            self.rows_per_read(),
            zeros,
            |positions, sums| {
                let (mut rows, mut scores) =
                    scorer.read_and_score(table, &sample.rows_at(positions))?;
                let mut losses = vec![0.0; sums.len()];
                self.objective.compute_gradients(
                    &mut scores,
                    self.normalize_labels(state, rows.labels()),
                    &mut losses,
                );
                sums.iter_mut().zip(losses).for_each(|(sum, loss)| *sum += f64::from(loss));
                Ok(())
            },
        )?;
        Ok(sums.into_iter().map(|sum| (sum / sample.rows as f64) as f32).collect())
    }

    /// Adds each candidate's L1 and L2 penalties to its loss.
    fn add_penalties(&self, state: &[f32], losses: &mut [f32]) {
        // The scaler holds `[centre, scale, last update]` for each feature.
        let scales = state[self.ranges.scaler.clone()].chunks(3).map(|it| it[1]);
        let features = scales.map(|scale| [scale, 1.0, self.settings.l1]);
        // Each term is `[scale, weight decay multiplier, L1 penalty]`. The last is the intercept's.
        let penalty_terms = features.chain([[1.0, self.settings.bias_wd_mult, 0.0]]);
        let rows = state[self.ranges.weights.clone()].chunks(self.columns()).zip(penalty_terms);

        let mut sums = vec![0.0; losses.len()];
        for (row, [scale, decay, l1]) in rows.filter(|(_, [scale, ..])| *scale > 0.0) {
            let per_candidate =
                row.chunks(self.head.output_count()).zip(&self.candidates).zip(&mut sums);
            for ((weights, candidate), sum) in per_candidate {
                for magnitude in weights.iter().map(|weight| (weight / scale).abs()) {
                    *sum += f64::from(magnitude * (l1 + 0.5 * decay * candidate.wd * magnitude));
                }
            }
        }
        losses.iter_mut().zip(sums).for_each(|(loss, sum)| *loss += sum as f32);
    }

    /// Evaluates all candidates, and saves the weights of those that improved.
    pub(super) fn evaluate_epoch(
        &self,
        state: &[f32],
        epoch: f64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let state_ranges = &self.ranges;
        let outputs = self.head.output_count();
        let mut losses =
            self.candidate_losses(state, &state[state_ranges.weights.clone()], lanes)?;
        let min_loss =
            |losses: &[f32]| losses.iter().fold(f32::INFINITY, |min, &loss| min.min(loss));
        let metric =
            (format!("{}:{LOSS_METRIC}", self.evaluation_table().0), f64::from(min_loss(&losses)));
        // Training minimizes the loss plus the penalties. Comparing the training loss alone would
        // favour epochs whose weights were too large.
        if self.data.validation.is_none() {
            self.add_penalties(state, &mut losses);
        }

        let loss = min_loss(&losses);
        let previous_best = min_loss(&state[state_ranges.best_losses.clone()]);
        let step = StepOutcome::new(0, epoch, move |state| {
            let is_better = loss < previous_best * (1.0 - self.settings.early_stopping_tolerance);
            state[state_ranges.stale_epochs] =
                if is_better { 0.0 } else { state[state_ranges.stale_epochs] + 1.0 };

            let ranges =
                [&state_ranges.weights, &state_ranges.best_weights, &state_ranges.best_losses]
                    .map(Clone::clone);
            let [weights, best_weights, best_losses] =
                state.get_disjoint_mut(ranges).expect("the ranges are disjoint");
            let pairs = best_weights.chunks_mut(outputs).zip(weights.chunks(outputs));
            for ((best_weights, weights), candidate) in pairs.zip((0..losses.len()).cycle()) {
                if losses[candidate] < best_losses[candidate] {
                    best_weights.copy_from_slice(weights);
                }
            }
            best_losses
                .iter_mut()
                .zip(losses)
                .for_each(|(best_loss, loss)| *best_loss = best_loss.min(loss));
        });
        Ok(StepOutcome { metrics: Metrics::from_iter(loss.is_finite().then_some(metric)), ..step })
    }

    /// Scores at most `max_rows` rows. Each row has every candidate's score, and then its label.
    fn score_calibration_rows(
        &self,
        scorer: &LinearScorer<'_>,
        lanes: &mut LaneExecutor<'_>,
        max_rows: u64,
    ) -> Result<Vec<f32>, LearnError> {
        let (_, table) = self.evaluation_table();
        let sample = RowSample::new(table.partition_rows(), max_rows);
        let lane_results = lanes.gather(|lane| {
            let mut scores_and_labels = Vec::new();
            for row_indices in sample.row_chunks(lane, 0..sample.rows, self.rows_per_read()) {
                let (mut rows, scores) = scorer.read_and_score(table, &row_indices)?;
                for (scores, label) in scores.chunks(self.candidates.len()).zip(rows.labels()) {
                    scores_and_labels.extend(scores.iter().chain([&*label]));
                }
            }
            Ok::<Vec<f32>, _>(scores_and_labels)
        })?;
        Ok(lane_results.concat())
    }

    /// Returns each candidate's best threshold and that threshold's score.
    fn choose_thresholds(
        &self,
        scorer: &LinearScorer<'_>,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<Vec<(f32, f64)>, LearnError> {
        let settings = &self.settings;
        let (name, _) = self.evaluation_table();
        let candidate_count = self.candidates.len();
        let criterion = settings.binary_classifier_model_selection_criteria;
        if self.data.task != PredictionTask::Binary || criterion == SelectionCriterion::LossFunction
        {
            return Ok(vec![(0.0, 0.0); candidate_count]);
        }

        let has_one_class = |scored_rows: &[f32]| {
            let labels = || scored_rows.chunks(candidate_count + 1).map(|row| row[candidate_count]);
            [0.0, 1.0].into_iter().any(|class| labels().all(|label| label == class))
        };

        let row_limit = MAX_CALIBRATION_SCORES / candidate_count as u64;
        let requested_rows = settings.num_calibration_samples.min(row_limit);
        let mut scored_rows = self.score_calibration_rows(scorer, lanes, requested_rows)?;
        if has_one_class(&scored_rows) && requested_rows < row_limit {
            // A threshold needs both classes, which a small sample can miss.
            scored_rows = self.score_calibration_rows(scorer, lanes, row_limit)?;
        }

        let rows = || scored_rows.chunks(candidate_count + 1);
        if has_one_class(&scored_rows) {
            return Err(format!(
                "the {} rows of channel `{name}` used to choose the threshold all have the same \
                 label, expected both classes: add rows, or set \
                 `binary_classifier_model_selection_criteria` to `loss_function`",
                rows().len()
            )
            .into());
        }

        let best_threshold = |candidate: usize| {
            let mut score_histogram = ScoreHistogram::new();
            rows().for_each(|row| score_histogram.add(row[candidate], row[candidate_count] == 1.0));
            score_histogram
                .best_threshold(|class, accuracy| threshold_score(settings, class, accuracy))
        };
        Ok((0..candidate_count).into_par_iter().map(best_threshold).collect())
    }

    /// Selects the best candidate, and converts it to a model of unnormalized features and labels.
    pub(super) fn build_trained_model(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<TrainedModel, LearnError> {
        let state_ranges = &self.ranges;
        let outputs = self.head.output_count();
        let candidate_count = self.candidates.len();
        let mut all_weights = &state[state_ranges.best_weights.clone()];
        let mut losses = state[state_ranges.best_losses.clone()].to_vec();
        // `stop.max_steps` can end training before the first evaluation.
        if losses.iter().all(|loss| *loss == f32::MAX) {
            all_weights = &state[state_ranges.weights.clone()];
            losses = self.candidate_losses(state, all_weights, lanes)?;
        }

        let scorer = self.scorer(state, all_weights);
        let thresholds = self.choose_thresholds(&scorer, lanes)?;
        let by_score_then_loss = |&a: &usize, &b: &usize| {
            thresholds[b].1.total_cmp(&thresholds[a].1).then(losses[a].total_cmp(&losses[b]))
        };

        // Exclude candidates that have not converged. Their probabilities are poor, but they could
        // still win by classifying one more training row correctly by chance.
        let first_weight = self.candidates[0].positive_example_weight_mult;
        let has_one_objective = self.data.validation.is_none()
            && self.candidates.iter().all(|it| it.positive_example_weight_mult == first_weight);
        let best_loss = losses.iter().copied().fold(f32::MAX, f32::min);
        let max_loss = if has_one_objective { CONVERGED_LOSS_RATIO * best_loss } else { f32::MAX };
        let eligible = (0..candidate_count)
            .filter(|&index| losses[index] < f32::MAX && losses[index] <= max_loss);
        let Some(best_candidate) = eligible.min_by(by_score_then_loss) else {
            let advice = "lower the learning rate, or check for huge values in the data";
            return Err(format!(
                "the loss on channel `{}` is not finite: {advice}",
                self.evaluation_table().0
            )
            .into());
        };

        let label_centre_and_scale = &state[state_ranges.label_scaler.clone()];
        let chosen_columns = best_candidate * outputs..(best_candidate + 1) * outputs;
        let rows = all_weights.chunks(self.columns()).take(self.features());
        let weights: Vec<f32> = rows
            .flat_map(|row| &row[chosen_columns.clone()])
            .map(|it| it * label_centre_and_scale[1])
            .collect();
        let bias: Vec<f32> = scorer.bias[chosen_columns]
            .iter()
            .map(|it| it * label_centre_and_scale[1] + label_centre_and_scale[0])
            .collect();
        let head = PredictionHead { threshold: thresholds[best_candidate].0, ..self.head.clone() };

        let class_weights = self
            .objective
            .class_weights
            .iter()
            .skip(best_candidate)
            .step_by(candidate_count)
            .copied()
            .collect();
        let objective = Objective { candidate_count: 1, class_weights, ..self.objective };
        let metric_options = MetricSettings {
            loss_metric: Some(LOSS_METRIC),
            f_beta: self.settings.f_beta,
            top_k: self.settings.accuracy_top_k,
        };
        let scorer = LinearScorer::new(&weights, bias, self.is_dense);
        let trained =
            head.evaluate_all_channels(&self.data, &metric_options, lanes, |table, rows| {
                let (mut rows, scores) = scorer.read_and_score(table, rows)?;
                let labels = rows.labels().to_vec();
                let mut gradients = scores.clone();
                let mut loss = [0.0];
                self.normalize_labels(state, &mut gradients);
                objective.compute_gradients(
                    &mut gradients,
                    self.normalize_labels(state, rows.labels()),
                    &mut loss,
                );
                Ok(ScoredRows { scores, labels, loss_sum: loss[0].into() })
            })?;

        let mut parameters = serde_json::json!(head);
        parameters["candidate"] = serde_json::json!(self.candidates[best_candidate]);
        let bias = Tensor::new("bias", &[outputs], scorer.bias);
        let tensors = vec![Tensor::new("weights", &[self.features(), outputs], weights), bias];
        Ok(TrainedModel { tensors, parameters, ..trained })
    }
}
