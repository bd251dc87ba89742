//! Trains fastText's classifier. The label scores are a matrix times the mean of the sentence's
//! feature vectors.
//!
//! fastText's threads update shared vectors without locks. Here each lane (a fixed share of a
//! step's work, independent of the number of ranks) computes its gradients, and every rank applies
//! all of them. Each row has its own AdaGrad accumulator, so frequent features take small steps and
//! rare ones take large steps.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use data::ChannelFindings;
use ops::{Matrix, dot, prefetch, product, softmax_in_place, vectorized};

use super::corpus::{CorpusStats, WordCounts, combined_digest};
use super::dictionary::{Dictionary, FeatureRows, LABEL_PREFIX, NgramConfig};
use super::model::{TextModel, TextModelConfig};
use super::scatter::{
    PREFETCH_DISTANCE, SIMD_WIDTH, add_scaled_blocks, check_table_size, scatter_updates,
    strip_padding,
};
use super::sentences::{LabelledSentences, display_label};
use super::{BlazingTextSettings, TrainingMode};
use crate::metrics::{ConfusionMatrix, accumulate_over_rows};
use crate::{
    JobContext, LaneExecutor, LearnError, Learner, Metrics, RandomPermutation, SeededRng,
    StateLayout, StepOutcome, TrainedModel,
};

const MAX_LABELS: usize = 100_000;
/// The maximum number of sentences per step.
const MAX_BATCH_SIZE: u64 = 512;
/// Multiplies the learning rate of the feature vectors. They need a higher rate than the label
/// vectors, because averaging divides each by its sentence's feature count.
const FEATURE_RATE_MULTIPLIER: f32 = 100.0;
/// Limits how much large batches raise the labels' learning rate.
const MAX_LABEL_RATE_MULTIPLIER: u64 = 30;
/// Number of sentences used to measure `train:accuracy`.
const TRAIN_ACCURACY_SAMPLES: u64 = 5000;
/// Approximate limit on the vector bytes read, or multiplications done, by one epoch's validation.
const VALIDATION_WORK_BUDGET: u64 = 20_000_000_000;

pub(super) struct ClassifierLearner {
    settings: BlazingTextSettings,
    seed: u64,
    dictionary: Dictionary,
    parameters: TextModelConfig,
    word_counts: Vec<u64>,
    labels: WordCounts,
    feature_rows: FeatureRows,
    train: LabelledSentences,
    validation: Option<LabelledSentences>,
    /// The vector length. The model is linear, so more dimensions than labels would add nothing.
    width: usize,
    /// The row length. A row holds the vector, zero padding, and finally its AdaGrad accumulator.
    stride: usize,
    batch_size: u64,
    layout: StateLayout,
    /// The state range with the feature rows, followed by the label rows.
    weights: Range<usize>,
    /// The state range with the weights after the best epoch. Empty without early stopping.
    best_weights: Range<usize>,
    /// The state range with `[best accuracy, best epoch, last validated epoch]`. Epochs count
    /// from 1. Empty without early stopping.
    stopping_state: Range<usize>,
}

/// The activations and label scores for a batch of sentences.
#[derive(Default)]
struct ForwardPass {
    labels: Vec<u32>,
    rows: Vec<u32>,
    /// For each sentence: its range in `labels`, its range in `rows`, and 1 / its feature count.
    sentences: Vec<(Range<usize>, Range<usize>, f32)>,
    means: Vec<f32>,
    scores: Vec<f32>,
}

impl ClassifierLearner {
    pub fn open(
        job: &JobContext<'_>,
        settings: BlazingTextSettings,
        mut corpus_stats: CorpusStats,
        mut findings: ChannelFindings,
    ) -> Result<Self, LearnError> {
        let channel = job.train_channel()?;
        let validation_channel = job.channel("validation");
        if settings.early_stopping && validation_channel.is_none() {
            return Err("early_stopping needs the channel `validation`".to_owned().into());
        }

        let labels = corpus_stats.labels.filter_by_count(1);
        let classes = labels.counts.len();
        if !(2..=MAX_LABELS).contains(&classes) {
            let problem = format!(
                "has {classes} different labels, expected 2 to {MAX_LABELS}, in lines such as `{LABEL_PREFIX}spam win a prize`"
            );
            return Err(channel.source().malformed(problem).into());
        }

        let min_count = settings.min_count.unwrap_or(1);
        // `true` adds the end-of-sentence token to the vocabulary.
        let WordCounts { words, counts: word_counts } =
            corpus_stats.build_vocabulary(min_count, true, &mut findings)?;
        let dictionary =
            Dictionary { words, grams: NgramConfig::new(&settings, settings.word_ngrams) };

        let mut used_features = dictionary.word_feature_set();
        let train =
            LabelledSentences::read(&channel, &dictionary, &labels.words, findings, |it| {
                used_features.add(it.iter().copied())
            })?;
        let validation = validation_channel.map(|it| {
            LabelledSentences::read(
                &it,
                &dictionary,
                &labels.words,
                ChannelFindings::new(&it.source()),
                |_| (),
            )
        });

        let feature_rows = used_features.assign_rows();
        let width = settings.vector_dim.min(classes);
        let total_rows = feature_rows.len() + classes;
        let stride = (width + 1).next_multiple_of(SIMD_WIDTH);
        check_table_size(total_rows, stride)?;

        let mut layout = StateLayout::default();
        // 0 without early stopping, which makes the two related state ranges empty.
        let stopping_slots = usize::from(settings.early_stopping);
        let parameters = TextModelConfig {
            width,
            labels: labels.words.iter().map(String::from).zip(labels.counts.clone()).collect(),
            ..TextModelConfig::new(
                &settings,
                TrainingMode::Supervised,
                &dictionary,
                min_count,
                corpus_stats.tokens,
            )
        };
        Ok(Self {
            weights: layout.add("weights", &[total_rows, stride]),
            best_weights: layout.add("best_weights", &[stopping_slots * total_rows, stride]),
            stopping_state: layout.add("progress", &[stopping_slots * 3]),
            batch_size: (train.len() / 128).clamp(1, MAX_BATCH_SIZE),
            validation: validation.transpose()?,
            seed: job.seed(),
            settings,
            dictionary,
            parameters,
            word_counts,
            labels,
            feature_rows,
            train,
            width,
            stride,
            layout,
        })
    }

    fn class_count(&self) -> usize {
        self.labels.counts.len()
    }

    /// Returns the number of training steps per epoch, and the number of steps per epoch including
    /// the validation step.
    fn steps_per_epoch(&self) -> (u64, u64) {
        let batches = self.train.len().div_ceil(self.batch_size);
        (batches, batches + u64::from(self.validation.is_some()))
    }

    /// Views padded rows as a matrix of their vectors.
    fn as_matrix<'a>(&self, rows: &'a [f32]) -> Matrix<'a> {
        Matrix::strided(rows, [rows.len() / self.stride, self.width], [self.stride, 1])
    }

    fn forward(
        &self,
        weights: &[f32],
        sentences: &LabelledSentences,
        indices: impl Iterator<Item = u64>,
    ) -> Result<ForwardPass, LearnError> {
        let mut pass = ForwardPass::default();
        let mut buffer = Vec::new();
        let stride = self.stride;
        for index in indices {
            let (labels, features) = sentences.get(index, &mut buffer)?;
            let starts = (pass.labels.len(), pass.rows.len());
            pass.labels.extend_from_slice(labels);
            vectorized!(for &feature in features {
                if let Some(row) = self.feature_rows.row_of(feature) {
                    pass.rows.push(row);
                }
            });
            let feature_weight = 1.0 / features.len() as f32;
            pass.sentences.push((
                starts.0..pass.labels.len(),
                starts.1..pass.rows.len(),
                feature_weight,
            ));
        }

        pass.means = vec![0.0; pass.sentences.len() * stride];
        let row = |row: u32| &weights[row as usize * stride..][..stride];
        let means = pass.means.chunks_exact_mut(stride).zip(&pass.sentences);
        vectorized!(for (mean, (_, rows, feature_weight)) in means {
            for position in rows.clone() {
                if let Some(&upcoming_row) = pass.rows.get(position + PREFETCH_DISTANCE) {
                    prefetch(row(upcoming_row));
                }
                add_scaled_blocks(mean, *feature_weight, row(pass.rows[position]));
            }
        });

        let output = self.as_matrix(&weights[self.feature_rows.len() * stride..]);
        pass.scores = product(&self.as_matrix(&pass.means), &output.transposed(), None);
        Ok(pass)
    }

    /// Computes one lane's update as a flat buffer: the loss, the label vector deltas, and for each
    /// sentence its delta, row count and row indices. Integers are bit-cast to f32.
    fn backward(&self, weights: &[f32], mut pass: ForwardPass) -> Vec<f32> {
        let classes = self.class_count();
        let mut loss = 0.0;
        let scores = pass.scores.chunks_exact_mut(classes).zip(&pass.sentences);
        vectorized!(for (errors, (labels, ..)) in scores {
            softmax_in_place(errors, 1.0);
            // Tiny probabilities would lead to subnormal numbers, which are slow.
            errors.iter_mut().for_each(|it| *it = if *it < 1e-9 { 0.0 } else { -*it });
            let label_weight = 1.0 / labels.len() as f32;
            for &label in &pass.labels[labels.clone()] {
                loss -= label_weight * libm::logf(1e-9 - errors[label as usize]);
                errors[label as usize] += label_weight;
            }
        });

        let errors = Matrix::dense(&pass.scores, classes);
        let output = self.as_matrix(&weights[self.feature_rows.len() * self.stride..]);
        let deltas = product(&errors, &output, None);

        let mut lane_update =
            Vec::with_capacity(1 + classes * self.width + 2 * pass.means.len() + pass.rows.len());
        lane_update.push(loss);
        lane_update.extend(product(&errors.transposed(), &self.as_matrix(&pass.means), None));
        vectorized!(for (delta, (_, rows, _)) in deltas.chunks(self.width).zip(pass.sentences) {
            lane_update.extend_from_slice(delta);
            lane_update.extend(std::iter::repeat_n(0.0, self.stride - self.width - 1));
            lane_update.extend([dot(delta, delta), f32::from_bits(rows.len() as u32)]);
            lane_update.extend(pass.rows[rows].iter().map(|&row| f32::from_bits(row)));
        });
        lane_update
    }

    /// Applies the output of [`Self::backward`] from every lane.
    fn apply_updates(&self, weights: &mut [f32], lane_updates: &[Vec<f32>], rate: f32) {
        let stride = self.stride;
        let width = self.width;
        let (input, output) = weights.split_at_mut(self.feature_rows.len() * stride);

        // With a higher learning rate, the label vectors learn what labels have in common, so rare
        // features memorize less. Small batches are too noisy for a high rate, so the rate grows
        // with the batch size. The constants were tuned empirically on subsets of training sets.
        let label_rate_multiplier =
            (self.batch_size / 4).clamp(1, MAX_LABEL_RATE_MULTIPLIER) as f32;
        let feature_rate = rate * FEATURE_RATE_MULTIPLIER / libm::cbrtf(label_rate_multiplier);
        let initial_accumulator = 0.01 * label_rate_multiplier * label_rate_multiplier;

        let mut delta = vec![0.0; stride];
        vectorized!(for (label, row) in output.chunks_exact_mut(stride).enumerate() {
            delta.fill(0.0);
            for lane_update in lane_updates {
                ops::add_scaled(&mut delta, 1.0, &lane_update[1 + label * width..][..width]);
            }
            delta[stride - 1] = dot(&delta, &delta);
            adagrad(row, &delta, rate * label_rate_multiplier, 1.0);
        });

        let sentences = lane_updates.iter().flat_map(|lane_update| {
            let mut rest = &lane_update[1 + self.class_count() * width..];
            std::iter::from_fn(move || {
                let delta = rest.split_off(..stride)?;
                let count = rest.split_off_first()?.to_bits() as usize;
                Some(rest.split_off(..count)?.iter().map(move |row| (row.to_bits(), delta)))
            })
        });
        scatter_updates(
            input,
            stride,
            sentences.flatten(),
            #[inline(always)]
            |_, row, delta| adagrad(row, delta, feature_rate, initial_accumulator),
        );
    }

    /// Classifies up to `max_sentences` evenly spaced sentences. A prediction is correct if it is
    /// any of the sentence's labels.
    fn evaluate(
        &self,
        weights: &[f32],
        lanes: &mut LaneExecutor<'_>,
        sentences: &LabelledSentences,
        max_sentences: u64,
    ) -> Result<ConfusionMatrix, LearnError> {
        let count = sentences.len().min(max_sentences);
        let classes = self.class_count();
        let to_sentence_index = |position: u64| {
            (u128::from(position) * u128::from(sentences.len()) / u128::from(count)) as u64
        };
        let empty_confusion =
            ConfusionMatrix::new(classes + usize::from(sentences.has_unknown_labels));

        accumulate_over_rows(lanes, count, 128, empty_confusion, |range, confusion| {
            let pass = self.forward(weights, sentences, range.map(to_sentence_index))?;
            for (scores, (labels, ..)) in pass.scores.chunks(classes).zip(pass.sentences) {
                let higher_scoring = |best: usize, position: usize| {
                    if scores[position] > scores[best] { position } else { best }
                };
                let predicted = (0..classes).fold(0, higher_scoring);
                let labels = &pass.labels[labels];
                let is_correct = labels.contains(&(predicted as u32));
                confusion.add(predicted, if is_correct { predicted } else { labels[0] as usize });
            }
            Ok(())
        })
    }

    /// Runs the validation step that ends `epoch` (1-based).
    fn validate(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
        sentences: &LabelledSentences,
        epoch: u64,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let max_sentences =
            VALIDATION_WORK_BUDGET / (self.width * self.class_count().max(2000)) as u64;
        let weights = &state[self.weights.clone()];
        let accuracy =
            self.evaluate(weights, lanes, sentences, max_sentences.max(1000))?.accuracy();

        let step = StepOutcome::new(0, epoch as f64, move |state: &mut [f32]| {
            let [best_accuracy, best_epoch, last_epoch] = &mut state[self.stopping_state.clone()]
            else {
                return;
            };
            *last_epoch = epoch as f32;
            if accuracy as f32 > *best_accuracy {
                *best_accuracy = accuracy as f32;
                *best_epoch = epoch as f32;
                state.copy_within(self.weights.clone(), self.best_weights.start);
            }
        });
        Ok(StepOutcome { metrics: [("validation:accuracy".into(), accuracy)].into(), ..step })
    }
}

/// Adds `rate * delta / sqrt(accumulator + initial_accumulator)` to `row`. The last element of
/// `row` is the accumulator, and the last element of `delta` is its squared norm.
#[inline(always)]
fn adagrad(row: &mut [f32], delta: &[f32], rate: f32, initial_accumulator: f32) {
    let last = row.len() - 1;
    let accumulator = row[last] + delta[last];
    add_scaled_blocks(row, rate / (accumulator + initial_accumulator).sqrt(), delta);
    row[last] = accumulator;
}

impl Learner for ClassifierLearner {
    fn reports(&self) -> Vec<ChannelReport> {
        [&self.train].into_iter().chain(&self.validation).map(|it| it.report.clone()).collect()
    }

    fn digest(&self) -> String {
        let stopping_set = self.validation.as_ref().filter(|_| self.settings.early_stopping);
        combined_digest(&[
            self.train.digest.as_bytes(),
            stopping_set.map_or(&[], |it| it.digest.as_bytes()),
            &self.steps_per_epoch().1.to_le_bytes(),
            self.dictionary.words.text().as_bytes(),
            self.labels.words.text().as_bytes(),
        ])
    }

    fn layout(&self) -> &StateLayout {
        &self.layout
    }

    fn initialize_state(&self, state: &mut [f32]) -> Result<(), LearnError> {
        let output = &mut state[self.weights.clone()][self.feature_rows.len() * self.stride..];
        let mut rng = SeededRng::new(self.seed, "labels", &[]);
        for (label, row) in output.chunks_exact_mut(self.stride).enumerate() {
            if label < self.width {
                row[label] = 1.0;
            } else {
                row[..self.width].fill_with(|| (rng.normal() / (self.width as f64).sqrt()) as f32);
            }
        }
        Ok(())
    }

    fn total_steps(&self) -> u64 {
        self.settings.epochs * self.steps_per_epoch().1
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let (batches, steps) = self.steps_per_epoch();
        let count = self.train.len();
        let epoch = step / steps;
        let batch = step % steps;
        if let Some(validation) = self.validation.as_ref().filter(|_| batch == batches) {
            return self.validate(state, lanes, validation, epoch + 1);
        }

        let weights = &state[self.weights.clone()];
        let order = RandomPermutation::new(self.seed, epoch, count);
        let positions = batch * self.batch_size..count.min((batch + 1) * self.batch_size);
        let mut lane_updates = lanes.gather(|lane| {
            let lane_positions = lane.share(positions.clone());
            if lane_positions.is_empty() {
                return Ok(Vec::new());
            }
            let pass = self.forward(
                weights,
                &self.train,
                lane_positions.map(|position| order.item_at(position)),
            )?;
            Ok(self.backward(weights, pass))
        })?;
        lane_updates.retain(|lane_update| !lane_update.is_empty());

        let samples = positions.end - positions.start;
        let loss = lane_updates.iter().map(|lane_update| f64::from(lane_update[0])).sum::<f64>()
            / samples as f64;
        let epochs_at = |position: u64| epoch as f64 + position as f64 / count as f64;
        let remaining_fraction = 1.0 - epochs_at(positions.start) / self.settings.epochs as f64;
        let rate = self.settings.learning_rate * remaining_fraction as f32;
        let update = move |state: &mut [f32]| {
            self.apply_updates(&mut state[self.weights.clone()], &lane_updates, rate)
        };
        Ok(StepOutcome {
            loss: Some(loss),
            ..StepOutcome::new(samples, epochs_at(positions.end), update)
        })
    }

    fn is_done(&self, state: &[f32]) -> bool {
        let [_, best_epoch, last_epoch] = state[self.stopping_state.clone()] else { return false };
        last_epoch as u64
            >= self.settings.min_epochs.max(best_epoch as u64 + self.settings.patience)
    }

    fn finish(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<TrainedModel, LearnError> {
        let has_best = state[self.stopping_state.clone()].first().is_some_and(|best| *best > 0.0);
        let weights = &state[if has_best { &self.best_weights } else { &self.weights }.clone()];

        let mut plotted_channel = "train";
        let mut plotted_confusion =
            self.evaluate(weights, lanes, &self.train, TRAIN_ACCURACY_SAMPLES)?;
        let mut metrics = Metrics::from([("train:accuracy".into(), plotted_confusion.accuracy())]);
        if let Some(validation) = &self.validation {
            plotted_channel = "validation";
            plotted_confusion = self.evaluate(weights, lanes, validation, u64::MAX)?;
            metrics.insert("validation:accuracy".into(), plotted_confusion.accuracy());
        }

        let label_name = |label| match label < self.class_count() {
            true => display_label(self.labels.words.get(label)),
            false => "unknown".into(),
        };

        let (input, output) = weights.split_at(self.feature_rows.len() * self.stride);
        let model = TextModel {
            parameters: self.parameters.clone(),
            dictionary: self.dictionary.clone(),
            feature_rows: self.feature_rows.clone(),
            word_counts: self.word_counts.iter().map(|&count| count as f32).collect(),
            input: strip_padding(input, self.stride, self.width),
            output: strip_padding(output, self.stride, self.width),
        };
        Ok(TrainedModel {
            metrics,
            charts: vec![plotted_confusion.chart(plotted_channel, label_name)],
            ..model.into_trained()
        })
    }
}
