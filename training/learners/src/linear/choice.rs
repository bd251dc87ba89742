//! Chooses the epoch of each candidate, then the candidate and its threshold.

use rayon::prelude::*;
use tables::Table;

use super::candidates::merit;
use super::loss::Objective;
use super::scorer::Scorer;
use super::settings::{Criterion, LOSS_METRIC};
use super::training::Training;
use crate::error::LearnError;
use crate::lanes::Lanes;
use crate::learner::{Metrics, Step, Tensor, Trained};
use crate::measures::{Ranking, measure};
use crate::supervised::{Grading, Head, Sample, Scored, Task};

/// Most rows of `validation` in a review.
const REVIEWED: u64 = 200_000;
/// Most products of a review, so that the step takes a few seconds at worst.
const REVIEW_WORK: f64 = 2e10;
/// Most scores that are gathered to choose a threshold.
const CALIBRATED_SCORES: u64 = 1 << 25;
/// Of candidates with one objective, those whose loss is above this multiple of the lowest have not converged.
const CONVERGED: f32 = 1.1;

impl Training {
    fn judged(&self) -> (&'static str, &Table) {
        self.data.validation.as_ref().map_or(("train", &self.data.train), |it| ("validation", it))
    }

    /// The mean loss of each candidate.
    fn losses(
        &self,
        state: &[f32],
        weights: &[f32],
        lanes: &mut Lanes<'_>,
    ) -> Result<Vec<f32>, LearnError> {
        let ((_, table), scorer) = (self.judged(), self.scorer(state, weights));
        let affordable = REVIEW_WORK / ((self.data.row_length() + 20.0) * self.columns() as f64);
        let of_train = (table.rows() / 8).clamp(4000, 10_000);
        let most = if self.data.validation.is_some() { REVIEWED } else { of_train };
        let sample = Sample::new(table.rows(), most.min(affordable as u64 + 100));
        let empty = vec![0.0; self.candidates.len()];
        let sums = measure(lanes, (sample.rows, self.piece()), empty, |positions, sums| {
            let (mut rows, mut scores) = scorer.read(table, &sample.at(positions))?;
            let mut losses = vec![0.0; sums.len()];
            self.objective.slopes(&mut scores, self.normalized(state, rows.labels()), &mut losses);
            sums.iter_mut().zip(losses).for_each(|(sum, loss)| *sum += f64::from(loss));
            Ok(())
        })?;
        Ok(sums.into_iter().map(|sum| (sum / sample.rows as f64) as f32).collect())
    }

    fn add_penalties(&self, state: &[f32], losses: &mut [f32]) {
        let scales = state[self.parts.scaler.clone()].chunks(3).map(|it| it[1]);
        let features = scales.map(|scale| [scale, 1.0, self.settings.l1]);
        let all = features.chain([[1.0, self.settings.bias_wd_mult, 0.0]]);
        let rows = state[self.parts.weights.clone()].chunks(self.columns()).zip(all);
        let mut sums = vec![0.0; losses.len()];
        for (row, [scale, decay, l1]) in rows.filter(|(_, [scale, ..])| *scale > 0.0) {
            let own = row.chunks(self.head.outputs()).zip(&self.candidates).zip(&mut sums);
            for ((weights, candidate), sum) in own {
                for size in weights.iter().map(|weight| (weight / scale).abs()) {
                    *sum += f64::from(size * (l1 + 0.5 * decay * candidate.wd * size));
                }
            }
        }
        losses.iter_mut().zip(sums).for_each(|(loss, sum)| *loss += sum as f32);
    }

    /// Keeps the weights of the candidates that have become better.
    pub(super) fn review(
        &self,
        state: &[f32],
        epoch: f64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let (parts, outputs) = (&self.parts, self.head.outputs());
        let mut losses = self.losses(state, &state[parts.weights.clone()], lanes)?;
        let least =
            |losses: &[f32]| losses.iter().fold(f32::INFINITY, |least, &loss| least.min(loss));
        let metric = (format!("{}:{LOSS_METRIC}", self.judged().0), f64::from(least(&losses)));
        // On training rows, the loss alone would prefer weights that have overshot their penalty.
        if self.data.validation.is_none() {
            self.add_penalties(state, &mut losses);
        }
        let (loss, before) = (least(&losses), least(&state[parts.losses.clone()]));
        let step = Step::new(0, epoch, move |state| {
            let is_better = loss < before * (1.0 - self.settings.early_stopping_tolerance);
            state[parts.stale] = if is_better { 0.0 } else { state[parts.stale] + 1.0 };
            let ranges = [&parts.weights, &parts.kept, &parts.losses].map(Clone::clone);
            let [weights, kept, lowest] = state.get_disjoint_mut(ranges).expect("parts are apart");
            let pairs = kept.chunks_mut(outputs).zip(weights.chunks(outputs));
            for ((kept, weights), candidate) in pairs.zip((0..losses.len()).cycle()) {
                if losses[candidate] < lowest[candidate] {
                    kept.copy_from_slice(weights);
                }
            }
            lowest.iter_mut().zip(losses).for_each(|(lowest, loss)| *lowest = lowest.min(loss));
        });
        Ok(Step { metrics: Metrics::from_iter(loss.is_finite().then_some(metric)), ..step })
    }

    /// The best threshold of each candidate, and its merit.
    fn thresholds(
        &self,
        scorer: &Scorer<'_>,
        lanes: &mut Lanes<'_>,
    ) -> Result<Vec<(f32, f64)>, LearnError> {
        let (settings, (name, table), count) =
            (&self.settings, self.judged(), self.candidates.len());
        let criterion = settings.binary_classifier_model_selection_criteria;
        if self.data.task != Task::Binary || criterion == Criterion::LossFunction {
            return Ok(vec![(0.0, 0.0); count]);
        }
        let most = settings.num_calibration_samples.min(CALIBRATED_SCORES / count as u64);
        let sample = Sample::new(table.rows(), most);
        let lists = lanes.gather(|lane| {
            let mut list = Vec::new();
            for piece in sample.pieces(lane.share(0..sample.rows), self.piece()) {
                let (mut rows, scores) = scorer.read(table, &piece)?;
                for (scores, label) in scores.chunks(count).zip(rows.labels()) {
                    list.extend(scores.iter().chain([&*label]));
                }
            }
            Ok::<Vec<f32>, _>(list)
        })?;
        let rows = || lists.iter().flat_map(|list| list.chunks(count + 1));
        if [0.0, 1.0].into_iter().any(|label| rows().all(|row| row[count] == label)) {
            return Err(format!(
                "the {} rows of channel `{name}` that choose the threshold all have the same label, expected both: \
                 add rows, raise `num_calibration_samples`, or set `binary_classifier_model_selection_criteria` to `loss_function`",
                sample.rows
            )
            .into());
        }
        let best = |candidate: usize| {
            let mut ranking = Ranking::new();
            rows().for_each(|row| ranking.add(row[candidate], row[count] == 1.0));
            ranking.best_threshold(|class, accuracy| merit(settings, class, accuracy))
        };
        Ok((0..count).into_par_iter().map(best).collect())
    }

    /// The best candidate as a model of raw rows and labels.
    pub(super) fn conclude(
        &self,
        state: &[f32],
        lanes: &mut Lanes<'_>,
    ) -> Result<Trained, LearnError> {
        let (parts, outputs, count) = (&self.parts, self.head.outputs(), self.candidates.len());
        let (mut all, mut losses) =
            (&state[parts.kept.clone()], state[parts.losses.clone()].to_vec());
        // `stop.max_steps` can end training before the first review.
        if losses.iter().all(|loss| *loss == f32::MAX) {
            all = &state[parts.weights.clone()];
            losses = self.losses(state, all, lanes)?;
        }
        let scorer = self.scorer(state, all);
        let thresholds = self.thresholds(&scorer, lanes)?;
        let order = |&a: &usize, &b: &usize| {
            thresholds[b].1.total_cmp(&thresholds[a].1).then(losses[a].total_cmp(&losses[b]))
        };
        // One lucky training row must not choose a half-trained candidate, whose probabilities are poor.
        let first = self.candidates[0].positive_example_weight_mult;
        let has_one_objective = self.data.validation.is_none()
            && self.candidates.iter().all(|it| it.positive_example_weight_mult == first);
        let lowest = losses.iter().copied().fold(f32::MAX, f32::min);
        let most = if has_one_objective { CONVERGED * lowest } else { f32::MAX };
        let fit = (0..count).filter(|&at| losses[at] < f32::MAX && losses[at] <= most);
        let Some(chosen) = fit.min_by(order) else {
            let advice = "lower the learning rate, or look for huge values in the data";
            return Err(format!(
                "the loss on channel `{}` is not finite: {advice}",
                self.judged().0
            )
            .into());
        };

        let (label, own) = (&state[parts.label.clone()], chosen * outputs..(chosen + 1) * outputs);
        let rows = all.chunks(self.columns()).take(self.features());
        let weights: Vec<f32> =
            rows.flat_map(|row| &row[own.clone()]).map(|it| it * label[1]).collect();
        let bias: Vec<f32> = scorer.bias[own].iter().map(|it| it * label[1] + label[0]).collect();
        let head = Head { threshold: thresholds[chosen].0, ..self.head.clone() };
        let class_weights =
            self.objective.weights.iter().skip(chosen).step_by(count).copied().collect();
        let objective = Objective { candidates: 1, weights: class_weights, ..self.objective };
        let grading = Grading {
            loss: Some(LOSS_METRIC),
            f_beta: self.settings.f_beta,
            top_k: self.settings.accuracy_top_k,
        };
        let scorer = Scorer::new(&weights, bias, self.is_dense);
        let trained = head.conclude((&self.data, &grading), lanes, |table, rows| {
            let (mut rows, scores) = scorer.read(table, rows)?;
            let (labels, mut slopes, mut loss) = (rows.labels().to_vec(), scores.clone(), [0.0]);
            self.normalized(state, &mut slopes);
            objective.slopes(&mut slopes, self.normalized(state, rows.labels()), &mut loss);
            Ok(Scored { scores, labels, loss: loss[0].into() })
        })?;
        let mut parameters = serde_json::json!(head);
        parameters["candidate"] = serde_json::json!(self.candidates[chosen]);
        let bias = Tensor::new("bias", &[outputs], scorer.bias);
        let tensors = vec![Tensor::new("weights", &[self.features(), outputs], weights), bias];
        Ok(Trained { tensors, parameters, ..trained })
    }
}
