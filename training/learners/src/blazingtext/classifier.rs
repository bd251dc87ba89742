//! Trains the classifier: the scores of the labels are a matrix times the mean of the vectors of a sentence's features.
//!
//! fastText's threads update shared vectors without locks. Here the lanes compute the gradients of a batch, and every rank
//! applies all of them. Each row has its own AdaGrad sum, so frequent features take small steps and rare ones large steps.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use data::Findings;
use ops::{Matrix, dot, prefetch, product, softmax_in_place, vectorized};

use super::corpus::{Census, Counted, digest};
use super::dictionary::{Dictionary, Grams, LABEL, Rows};
use super::model::{Parameters, TextModel};
use super::scatter::{AHEAD, BLOCK, add_blocks, check_size, scatter, unpadded};
use super::sentences::{Sentences, short};
use super::{Mode, Settings};
use crate::measures::{Confusion, measure};
use crate::{Job, Lanes, Layout, LearnError, Learner, Metrics, Random, Shuffle, Step, Trained};

const LABELS_MAX: usize = 100_000;
/// Most sentences of a step.
const BATCH_MAX: u64 = 512;
/// Features learn this much faster than labels, because a sentence divides each by their number.
const FEATURE_RATE: f32 = 100.0;
/// Most that large batches speed up the labels.
const PACE_MAX: u64 = 30;
/// Sentences on which `train:accuracy` is measured.
const TRAIN_SAMPLE: u64 = 5000;
/// The validation after an epoch reads about this many bytes of vectors or does as many multiplications, at most.
const VALIDATION_WORK: u64 = 20_000_000_000;

pub(super) struct Classifier {
    settings: Settings,
    seed: u64,
    dictionary: Dictionary,
    parameters: Parameters,
    counts: Vec<u64>,
    labels: Counted,
    rows: Rows,
    train: Sentences,
    validation: Option<Sentences>,
    /// Numbers of a vector. The model is linear, so more than one for each label would add nothing.
    width: usize,
    /// Numbers of a row: the vector, zeros, and last the sum of its squared gradients.
    stride: usize,
    batch: u64,
    layout: Layout,
    /// The rows of the features, and then those of the labels.
    weights: Range<usize>,
    /// With early stopping: the weights after the best epoch.
    best: Range<usize>,
    /// The best accuracy, its epoch counted from 1, and the last epoch that was validated.
    progress: Range<usize>,
}

/// Some sentences and their scores.
#[derive(Default)]
struct Forward {
    labels: Vec<u32>,
    rows: Vec<u32>,
    /// For each sentence: its part of `labels`, its part of `rows`, and 1 / the number of its features.
    sentences: Vec<(Range<usize>, Range<usize>, f32)>,
    means: Vec<f32>,
    scores: Vec<f32>,
}

impl Classifier {
    pub fn open(
        job: &Job<'_>,
        settings: Settings,
        mut census: Census,
        mut findings: Findings,
    ) -> Result<Self, LearnError> {
        let (channel, held_out) = (job.train()?, job.channel("validation"));
        if settings.early_stopping && held_out.is_none() {
            return Err("early_stopping needs the channel `validation`".to_owned().into());
        }
        let labels = census.labels.frequent(1);
        let classes = labels.counts.len();
        if !(2..=LABELS_MAX).contains(&classes) {
            let problem = format!(
                "has {classes} different labels, expected 2 to {LABELS_MAX}, in lines such as `{LABEL}spam win a prize`"
            );
            return Err(channel.source().malformed(problem).into());
        }
        let min_count = settings.min_count.unwrap_or(1);
        let Counted { words, counts } = census.vocabulary((min_count, true), &mut findings)?;
        let dictionary = Dictionary { words, grams: Grams::new(&settings, settings.word_ngrams) };
        let (mut used, known) = (dictionary.no_buckets(), (&dictionary, &labels.words));
        let train = Sentences::read(&channel, known, findings, |it| used.add(it.iter().copied()))?;
        let validation =
            held_out.map(|it| Sentences::read(&it, known, Findings::new(&it.source()), |_| ()));
        let (rows, width) = (used.numbered(), settings.vector_dim.min(classes));
        let (all, stride) = (rows.len() + classes, (width + 1).next_multiple_of(BLOCK));
        check_size(all, stride)?;
        let (mut layout, stops) = (Layout::default(), usize::from(settings.early_stopping));
        let parameters = Parameters {
            width,
            labels: labels.words.iter().map(String::from).zip(labels.counts.clone()).collect(),
            ..Parameters::new((&settings, Mode::Supervised), &dictionary, min_count, census.tokens)
        };
        Ok(Self {
            weights: layout.add("weights", &[all, stride]),
            best: layout.add("best_weights", &[stops * all, stride]),
            progress: layout.add("progress", &[stops * 3]),
            batch: (train.len() / 128).clamp(1, BATCH_MAX),
            validation: validation.transpose()?,
            seed: job.seed(),
            settings,
            dictionary,
            parameters,
            counts,
            labels,
            rows,
            train,
            width,
            stride,
            layout,
        })
    }

    fn classes(&self) -> usize {
        self.labels.counts.len()
    }

    /// Steps of an epoch that train, and all of its steps.
    fn steps_per_epoch(&self) -> (u64, u64) {
        let batches = self.train.len().div_ceil(self.batch);
        (batches, batches + u64::from(self.validation.is_some()))
    }

    /// The vectors in some rows.
    fn matrix<'a>(&self, rows: &'a [f32]) -> Matrix<'a> {
        Matrix::strided(rows, [rows.len() / self.stride, self.width], [self.stride, 1])
    }

    fn forward(
        &self,
        weights: &[f32],
        sentences: &Sentences,
        numbers: impl Iterator<Item = u64>,
    ) -> Result<Forward, LearnError> {
        let (mut all, mut buffer, stride) = (Forward::default(), Vec::new(), self.stride);
        for number in numbers {
            let (labels, features) = sentences.get(number, &mut buffer)?;
            let starts = (all.labels.len(), all.rows.len());
            all.labels.extend_from_slice(labels);
            vectorized!(for &feature in features {
                if let Some(row) = self.rows.of(feature) {
                    all.rows.push(row);
                }
            });
            let share = 1.0 / features.len() as f32;
            all.sentences.push((starts.0..all.labels.len(), starts.1..all.rows.len(), share));
        }
        all.means = vec![0.0; all.sentences.len() * stride];
        let row = |row: u32| &weights[row as usize * stride..][..stride];
        let means = all.means.chunks_exact_mut(stride).zip(&all.sentences);
        vectorized!(for (mean, (_, rows, share)) in means {
            for at in rows.clone() {
                if let Some(&later) = all.rows.get(at + AHEAD) {
                    prefetch(row(later));
                }
                add_blocks(mean, *share, row(all.rows[at]));
            }
        });
        let output = self.matrix(&weights[self.rows.len() * stride..]);
        all.scores = product(&self.matrix(&all.means), &output.transposed(), None);
        Ok(all)
    }

    /// What some sentences contribute to a step: their loss, the changes of the labels' vectors, and for each sentence the
    /// change of its rows, their number, and the rows. Whole numbers travel as their bits.
    fn backward(&self, weights: &[f32], mut all: Forward) -> Vec<f32> {
        let (classes, mut loss) = (self.classes(), 0.0);
        let scores = all.scores.chunks_exact_mut(classes).zip(&all.sentences);
        vectorized!(for (errors, (labels, ..)) in scores {
            softmax_in_place(errors, 1.0);
            // Tiny probabilities would lead to subnormal numbers, which are slow.
            errors.iter_mut().for_each(|it| *it = if *it < 1e-9 { 0.0 } else { -*it });
            let share = 1.0 / labels.len() as f32;
            for &label in &all.labels[labels.clone()] {
                loss -= share * libm::logf(1e-9 - errors[label as usize]);
                errors[label as usize] += share;
            }
        });
        let errors = Matrix::dense(&all.scores, classes);
        let output = self.matrix(&weights[self.rows.len() * self.stride..]);
        let changes = product(&errors, &output, None);
        let mut list =
            Vec::with_capacity(1 + classes * self.width + 2 * all.means.len() + all.rows.len());
        list.push(loss);
        list.extend(product(&errors.transposed(), &self.matrix(&all.means), None));
        vectorized!(for (change, (_, rows, _)) in changes.chunks(self.width).zip(all.sentences) {
            list.extend_from_slice(change);
            list.extend(std::iter::repeat_n(0.0, self.stride - self.width - 1));
            list.extend([dot(change, change), f32::from_bits(rows.len() as u32)]);
            list.extend(all.rows[rows].iter().map(|&row| f32::from_bits(row)));
        });
        list
    }

    /// Applies what [`Self::backward`] has made in all lanes.
    fn update(&self, weights: &mut [f32], lists: &[Vec<f32>], rate: f32) {
        let (stride, width) = (self.stride, self.width);
        let (input, output) = weights.split_at_mut(self.rows.len() * stride);
        // Fast labels find what they have in common, so rare features need to learn less by heart. Small batches are
        // too noisy for that. The numbers were found by trial, on parts of training sets.
        let pace = (self.batch / 4).clamp(1, PACE_MAX) as f32;
        let (feature_rate, prior) = (rate * FEATURE_RATE / libm::cbrtf(pace), 0.01 * pace * pace);
        let mut change = vec![0.0; stride];
        vectorized!(for (label, row) in output.chunks_exact_mut(stride).enumerate() {
            change.fill(0.0);
            for list in lists {
                ops::add_scaled(&mut change, 1.0, &list[1 + label * width..][..width]);
            }
            change[stride - 1] = dot(&change, &change);
            adagrad(row, &change, rate * pace, 1.0);
        });
        let sentences = lists.iter().flat_map(|list| {
            let mut rest = &list[1 + self.classes() * width..];
            std::iter::from_fn(move || {
                let change = rest.split_off(..stride)?;
                let count = rest.split_off_first()?.to_bits() as usize;
                Some(rest.split_off(..count)?.iter().map(move |row| (row.to_bits(), change)))
            })
        });
        scatter(
            (input, stride),
            sentences.flatten(),
            #[inline(always)]
            |_, row, change| adagrad(row, change, feature_rate, prior),
        );
    }

    /// Classifies at most `most` sentences, evenly spread. A sentence counts for the predicted label if it has that.
    fn confusion(
        &self,
        (weights, lanes): (&[f32], &mut Lanes<'_>),
        sentences: &Sentences,
        most: u64,
    ) -> Result<Confusion, LearnError> {
        let (count, classes) = (sentences.len().min(most), self.classes());
        let spread =
            |at: u64| (u128::from(at) * u128::from(sentences.len()) / u128::from(count)) as u64;
        let empty = Confusion::new(classes + usize::from(sentences.has_unknown_labels));
        measure(lanes, (count, 128), empty, |range, confusion| {
            let all = self.forward(weights, sentences, range.map(spread))?;
            for (scores, (labels, ..)) in all.scores.chunks(classes).zip(all.sentences) {
                let higher =
                    |best: usize, at: usize| if scores[at] > scores[best] { at } else { best };
                let (best, labels) = ((0..classes).fold(0, higher), &all.labels[labels]);
                let is_right = labels.contains(&(best as u32));
                confusion.add(best, if is_right { best } else { labels[0] as usize });
            }
            Ok(())
        })
    }

    /// The step that ends an epoch, counted from 1.
    fn validate(
        &self,
        (state, lanes): (&[f32], &mut Lanes<'_>),
        sentences: &Sentences,
        epoch: u64,
    ) -> Result<Step<'_>, LearnError> {
        let most = VALIDATION_WORK / (self.width * self.classes().max(2000)) as u64;
        let weights = &state[self.weights.clone()];
        let accuracy = self.confusion((weights, lanes), sentences, most.max(1000))?.accuracy();
        let step = Step::new(0, epoch as f64, move |state: &mut [f32]| {
            let [best, best_epoch, last] = &mut state[self.progress.clone()] else { return };
            *last = epoch as f32;
            if accuracy as f32 > *best {
                (*best, *best_epoch) = (accuracy as f32, epoch as f32);
                state.copy_within(self.weights.clone(), self.best.start);
            }
        });
        Ok(Step { metrics: [("validation:accuracy".into(), accuracy)].into(), ..step })
    }
}

/// Adds a change, divided by the root of the sum of the squares of all changes so far and of `prior`. The last number of
/// `row` is that sum, and the last number of `change` is its square.
#[inline(always)]
fn adagrad(row: &mut [f32], change: &[f32], rate: f32, prior: f32) {
    let last = row.len() - 1;
    let squares = row[last] + change[last];
    add_blocks(row, rate / (squares + prior).sqrt(), change);
    row[last] = squares;
}

impl Learner for Classifier {
    fn reports(&self) -> Vec<ChannelReport> {
        [&self.train].into_iter().chain(&self.validation).map(|it| it.report.clone()).collect()
    }

    fn digest(&self) -> String {
        let stopping = self.validation.as_ref().filter(|_| self.settings.early_stopping);
        digest(&[
            self.train.digest.as_bytes(),
            stopping.map_or(&[], |it| it.digest.as_bytes()),
            &self.steps_per_epoch().1.to_le_bytes(),
            self.dictionary.words.text().as_bytes(),
            self.labels.words.text().as_bytes(),
        ])
    }

    fn layout(&self) -> &Layout {
        &self.layout
    }

    fn begin(&self, state: &mut [f32]) -> Result<(), LearnError> {
        let output = &mut state[self.weights.clone()][self.rows.len() * self.stride..];
        let mut random = Random::new(self.seed, "labels", &[]);
        for (label, row) in output.chunks_exact_mut(self.stride).enumerate() {
            if label < self.width {
                row[label] = 1.0;
            } else {
                row[..self.width]
                    .fill_with(|| (random.normal() / (self.width as f64).sqrt()) as f32);
            }
        }
        Ok(())
    }

    fn steps(&self) -> u64 {
        self.settings.epochs * self.steps_per_epoch().1
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let ((batches, steps), count) = (self.steps_per_epoch(), self.train.len());
        let (epoch, batch) = (step / steps, step % steps);
        if let Some(validation) = self.validation.as_ref().filter(|_| batch == batches) {
            return self.validate((state, lanes), validation, epoch + 1);
        }
        let (weights, order) =
            (&state[self.weights.clone()], Shuffle::new(self.seed, epoch, count));
        let positions = batch * self.batch..count.min((batch + 1) * self.batch);
        let mut lists = lanes.gather(|lane| {
            let share = lane.share(positions.clone());
            if share.is_empty() {
                return Ok(Vec::new());
            }
            let all = self.forward(weights, &self.train, share.map(|at| order.at(at)))?;
            Ok(self.backward(weights, all))
        })?;
        lists.retain(|list| !list.is_empty());
        let samples = positions.end - positions.start;
        let loss = lists.iter().map(|list| f64::from(list[0])).sum::<f64>() / samples as f64;
        let epochs = |position: u64| epoch as f64 + position as f64 / count as f64;
        let left = 1.0 - epochs(positions.start) / self.settings.epochs as f64;
        let rate = self.settings.learning_rate * left as f32;
        let update =
            move |state: &mut [f32]| self.update(&mut state[self.weights.clone()], &lists, rate);
        Ok(Step { loss: Some(loss), ..Step::new(samples, epochs(positions.end), update) })
    }

    fn is_done(&self, state: &[f32]) -> bool {
        let [_, best_epoch, last] = state[self.progress.clone()] else { return false };
        last as u64 >= self.settings.min_epochs.max(best_epoch as u64 + self.settings.patience)
    }

    fn finish(&self, state: &[f32], lanes: &mut Lanes<'_>) -> Result<Trained, LearnError> {
        let has_best = state[self.progress.clone()].first().is_some_and(|best| *best > 0.0);
        let weights = &state[if has_best { &self.best } else { &self.weights }.clone()];
        let mut shown = ("train", self.confusion((weights, lanes), &self.train, TRAIN_SAMPLE)?);
        let mut metrics = Metrics::from([("train:accuracy".into(), shown.1.accuracy())]);
        if let Some(validation) = &self.validation {
            shown = ("validation", self.confusion((weights, lanes), validation, u64::MAX)?);
            metrics.insert("validation:accuracy".into(), shown.1.accuracy());
        }
        let name = |label| match label < self.classes() {
            true => short(self.labels.words.get(label)),
            false => "unknown".into(),
        };
        let (input, output) = weights.split_at(self.rows.len() * self.stride);
        let model = TextModel {
            parameters: self.parameters.clone(),
            dictionary: self.dictionary.clone(),
            rows: self.rows.clone(),
            counts: self.counts.iter().map(|&count| count as f32).collect(),
            input: unpadded(input, self.stride, self.width),
            output: unpadded(output, self.stride, self.width),
        };
        Ok(Trained { metrics, pictures: vec![shown.1.picture(shown.0, name)], ..model.stored() })
    }
}
