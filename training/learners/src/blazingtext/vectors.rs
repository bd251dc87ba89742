//! Trains word vectors with negative sampling.
//!
//! A *lane* is a fixed share of a step's work, independent of the number of ranks. Each lane trains
//! on one chunk of text with private copies of the vectors, and the deltas of all lanes are then
//! summed. Every lane moves a frequent word most of the way to its optimum, so a plain sum would
//! overshoot. A word's deltas are therefore damped by how often a lane is expected to update it.

use std::ops::Range;

use api_job::chart::{Figure, ModelChart};
use api_job::data_report::ChannelReport;
use data::{ChannelFindings, excerpt};
use ops::{prefetch, vectorized};
use rayon::prelude::*;

use super::corpus::{self, CorpusStats, SpooledVec, WordCounts, combined_digest};
use super::dictionary::{Dictionary, END_OF_SENTENCE, FeatureRows, NgramConfig, split_tokens};
use super::model::{TextModel, TextModelConfig};
use super::scatter::{
    PREFETCH_DISTANCE, SIMD_WIDTH, add_scaled_blocks, check_table_size, scatter_updates,
    strip_padding,
};
use super::similarity::SimilarityPairs;
use super::windows::{ContextWindows, WordSlots};
use super::{BlazingTextSettings, TrainingMode};
use crate::plane::{PlaneProjection, normalize};
use crate::{
    JobContext, LaneExecutor, LearnError, Learner, Metrics, RandomPermutation, SeededRng,
    StateLayout, StepOutcome, TrainedModel,
};

/// The word ID that marks a line boundary.
const LINE_BREAK: u32 = u32::MAX;
/// Limits the words that one lane trains on per step.
const MAX_CHUNK_WORDS: u64 = 1024;
/// A negative sample is reused for this many windows, because copying its vector costs more than
/// using it.
const WINDOWS_PER_NEGATIVE: usize = 4;
/// For `[input, output]` vectors: how far one update at learning rate 1 moves a vector, as a
/// fraction of the distance to its optimum. Tuned empirically.
const CURVATURES: [f32; 2] = [0.15, 0.06];
/// Caps a subword's total update per step at this many full word updates.
const MAX_SUBWORD_UPDATES: f32 = 4.0;
const PLOTTED_WORDS: usize = 150;

pub(super) struct WordVectorLearner {
    settings: BlazingTextSettings,
    seed: u64,
    dictionary: Dictionary,
    parameters: TextModelConfig,
    word_counts: Vec<u64>,
    feature_rows: FeatureRows,
    /// For each word in turn, the rows whose mean is its vector.
    word_rows: Vec<u32>,
    word_row_offsets: Vec<usize>,
    /// The corpus as word IDs, without unknown words.
    text: SpooledVec<u32>,
    digest: String,
    report: ChannelReport,
    similarity_pairs: Option<SimilarityPairs>,
    /// Each word's probability of surviving subsampling.
    keep_probabilities: Vec<f32>,
    /// The table that negatives are drawn from. Each word appears in proportion to the square root
    /// of its count.
    negative_table: Vec<u32>,
    /// How far one lane moves each word's input and output vector at learning rate 1, relative to
    /// the distance to its optimum.
    update_strengths: Vec<[f32; 2]>,
    /// The damping factor for each input row. It scales the deltas of all words that use the row.
    row_scales: Vec<f32>,
    lane_count: u64,
    chunk_words: u64,
    stride: usize,
    layout: StateLayout,
    input: Range<usize>,
    output: Range<usize>,
}

impl WordVectorLearner {
    pub fn open(
        job: &JobContext<'_>,
        settings: BlazingTextSettings,
        mode: TrainingMode,
        mut corpus_stats: CorpusStats,
        mut findings: ChannelFindings,
    ) -> Result<Self, LearnError> {
        let channel = job.train_channel()?;
        let min_count = settings.min_count.unwrap_or(5);
        // `false` leaves the end-of-sentence token out of the vocabulary.
        let WordCounts { words, counts } =
            corpus_stats.build_vocabulary(min_count, false, &mut findings)?;

        let mut text = SpooledVec::default();
        let mut word_ids = Vec::new();
        let mut lines = 0;
        let mut previous_id = LINE_BREAK;
        let mut has_neighbours = false;
        corpus::for_each_line(&channel, &mut findings, |chunk| {
            let to_id =
                |word| if word == END_OF_SENTENCE { Some(LINE_BREAK) } else { words.find(word) };
            word_ids.clear();
            word_ids.extend(chunk.starts_line.then_some(LINE_BREAK));
            word_ids.extend(split_tokens(chunk.text).filter_map(to_id));
            for &id in &word_ids {
                has_neighbours |= previous_id != LINE_BREAK && id != LINE_BREAK;
                previous_id = id;
            }
            lines += u64::from(chunk.starts_line);
            text.append(&word_ids).map(Ok)
        })?;

        findings.check_skipped(&channel.source(), lines, channel.allow_skipped)?;
        if words.len() < 2 || !has_neighbours {
            let problem = format!(
                "has no line with two words that occur at least min_count = {min_count} times: \
                 provide more text with spaces between the words, or lower min_count"
            );
            return Err(channel.source().malformed(problem).into());
        }

        if !corpus_stats.labels.counts.is_empty() {
            findings.warn("the labels are ignored: `mode = \"supervised\"` trains on them");
        }
        let similarity_pairs = job.channel("validation").filter(|_| settings.evaluation);
        if similarity_pairs.is_none() && settings.evaluation {
            findings.note("`train:mean_rho` needs word pairs in the channel `validation`");
        }

        // A word n-gram length of 1 disables word n-grams.
        let dictionary = Dictionary { words, grams: NgramConfig::new(&settings, 1) };
        let mut used_features = dictionary.word_feature_set();
        let mut word_rows = Vec::new();
        let mut word_row_offsets = vec![0];
        for word in dictionary.words.iter() {
            dictionary.append_word_features(word, &mut word_rows);
            word_row_offsets.push(word_rows.len());
        }
        used_features.add(word_rows.iter().copied());

        let feature_rows = used_features.assign_rows();
        let stride = settings.vector_dim.next_multiple_of(SIMD_WIDTH);
        check_table_size(feature_rows.len() + counts.len(), stride)?;

        let mut layout = StateLayout::default();
        let lane_count = u64::from(job.lane_count());
        let mut learner = Self {
            parameters: TextModelConfig::new(
                &settings,
                mode,
                &dictionary,
                min_count,
                corpus_stats.tokens,
            ),
            similarity_pairs: similarity_pairs
                .map(|channel| SimilarityPairs::read(&channel, &dictionary))
                .transpose()?,
            word_rows: word_rows
                .into_iter()
                .filter_map(|feature| feature_rows.row_of(feature))
                .collect(),
            input: layout.add("input", &[feature_rows.len(), stride]),
            output: layout.add("output", &[counts.len(), stride]),
            digest: combined_digest(&[
                text.flush()?.as_bytes(),
                dictionary.words.text().as_bytes(),
            ]),
            report: findings.into_report(corpus_stats.tokens, "words"),
            chunk_words: (text.len() / lane_count / 32).clamp(64, MAX_CHUNK_WORDS),
            keep_probabilities: Vec::new(),
            negative_table: Vec::new(),
            update_strengths: Vec::new(),
            row_scales: Vec::new(),
            seed: job.seed(),
            settings,
            dictionary,
            word_counts: counts,
            feature_rows,
            word_row_offsets,
            text,
            lane_count,
            stride,
            layout,
        };
        learner.build_frequency_tables();
        Ok(learner)
    }

    /// Computes the sampling and damping tables from the word counts.
    fn build_frequency_tables(&mut self) {
        let BlazingTextSettings { sampling_threshold, negative_samples, window_size, .. } =
            self.settings;
        let tokens = self.parameters.tokens as f64;
        let lowest_count = self.word_counts[self.word_counts.len() - 1];
        let mut expected_uses = Vec::new();
        let mut table_entries = Vec::new();
        for (word, &count) in self.word_counts.iter().enumerate() {
            let rarity = sampling_threshold * tokens / count as f64;
            let keep_probability = (rarity.sqrt() + rarity).min(1.0);
            self.keep_probabilities.push(keep_probability as f32);
            expected_uses.push(
                (keep_probability * count as f64 * self.chunk_words as f64 / self.text.len() as f64)
                    as f32,
            );
            table_entries
                .push((4.0 * (count as f64 / lowest_count as f64).sqrt()).round() as usize);
            self.negative_table.extend(std::iter::repeat_n(word as u32, table_entries[word]));
        }

        let draws_per_entry = expected_uses.iter().sum::<f32>() * negative_samples as f32
            / self.negative_table.len() as f32;
        // This is the mean context size. In skip-gram each context word updates the outputs; in
        // CBOW only their mean does.
        let context = window_size as f32 + 1.0;
        let updates = if self.parameters.mode == TrainingMode::Cbow { 1.0 } else { context };
        let [input, output] = [context * CURVATURES[0], updates * CURVATURES[1]];
        let strength = |(expected_uses, table_entries): (&f32, usize)| {
            [
                expected_uses * input,
                (expected_uses + draws_per_entry * table_entries as f32) * output,
            ]
        };
        self.update_strengths = expected_uses.iter().zip(table_entries).map(strength).collect();

        // Damp subwords too, since they accumulate the deltas of all words that contain them.
        let mut total_updates = vec![0.0; self.feature_rows.len()];
        for (word, [strength, _]) in self.update_strengths.iter().enumerate() {
            let strength = strength * self.settings.learning_rate * self.lane_count as f32;
            self.rows_of_word(word as u32)
                .iter()
                .for_each(|&row| total_updates[row as usize] += strength / (1.0 + strength));
        }
        self.row_scales = total_updates
            .into_iter()
            .map(|total_updates: f32| MAX_SUBWORD_UPDATES / total_updates.max(MAX_SUBWORD_UPDATES))
            .collect();
    }

    #[inline(always)]
    fn rows_of_word(&self, word: u32) -> &[u32] {
        &self.word_rows
            [self.word_row_offsets[word as usize]..self.word_row_offsets[word as usize + 1]]
    }

    fn chunk_count(&self) -> u64 {
        self.text.len().div_ceil(self.chunk_words)
    }

    /// Samples the windows and negatives for a chunk. Also returns the words whose input and output
    /// vectors they use.
    fn sample_windows(
        &self,
        text: &[u32],
        rng: &mut SeededRng,
    ) -> (ContextWindows, [WordSlots; 2]) {
        let BlazingTextSettings { negative_samples, window_size, batch_size, .. } = self.settings;
        let max_shared_context =
            if self.parameters.mode == TrainingMode::Cbow { usize::MAX } else { batch_size };
        let [mut inputs, mut outputs] =
            [1, negative_samples].map(|it| WordSlots::new(it * text.len()));
        let mut windows = ContextWindows::default();
        let mut line = Vec::new();
        // Each entry is `(word, slot)`. `LINE_BREAK` means that none has been drawn yet.
        let mut negatives = vec![(LINE_BREAK, 0); negative_samples];

        for words in text.split(|word| *word == LINE_BREAK) {
            line.clear();
            let sampled_words = words
                .iter()
                .filter(|&&word| (rng.uniform() as f32) < self.keep_probabilities[word as usize]);
            line.extend(sampled_words.map(|&word| (word, inputs.slot_of(word))));
            for (index, &(word, _)) in line.iter().enumerate() {
                let radius = 1 + rng.below(window_size as u64) as usize;
                let mut start = windows.inputs.len();
                let context = line[index.saturating_sub(radius)..index]
                    .iter()
                    .chain(line[index + 1..].iter().take(radius));
                windows.inputs.extend(context.map(|&(_, slot)| slot));

                while start < windows.inputs.len() {
                    let end = windows.inputs.len().min(start.saturating_add(max_shared_context));
                    windows.contexts.push(start..end);
                    windows.outputs.push(outputs.slot_of(word));
                    for (index, (negative, slot)) in negatives.iter_mut().enumerate() {
                        // Stagger the resampling of the negatives.
                        let mut needs_resample = *negative == LINE_BREAK
                            || (windows.contexts.len() + index)
                                .is_multiple_of(WINDOWS_PER_NEGATIVE);
                        while needs_resample || *negative == word {
                            *negative = self.negative_table
                                [rng.below(self.negative_table.len() as u64) as usize];
                            *slot = outputs.slot_of(*negative);
                            needs_resample = false;
                        }
                        windows.outputs.push(*slot);
                    }
                    start = end;
                }
            }
        }
        (windows, [inputs, outputs])
    }

    /// Trains on one chunk. Returns a flat buffer with the input and output deltas, their word IDs,
    /// and an [`UpdateTrailer`].
    fn train_chunk(&self, state: &[f32], text: &[u32], mut rng: SeededRng, rate: f32) -> Vec<f32> {
        let (windows, [input_words, output_words]) = self.sample_windows(text, &mut rng);
        let input_words = input_words.words;
        let output_words = output_words.words;
        let stride = self.stride;
        let input_row = |row: u32| &state[self.input.start + row as usize * stride..][..stride];
        let output_row = |word: u32| &state[self.output.start + word as usize * stride..][..stride];

        let mut lane_update =
            Vec::with_capacity((input_words.len() + output_words.len()) * (stride + 1) + 4);
        lane_update.resize(input_words.len() * stride, 0.0);
        // Adding a delta to all of a word's rows adds it to their mean, so the lane only needs the
        // mean.
        vectorized!(for (index, mean) in lane_update.chunks_exact_mut(stride).enumerate() {
            if let Some(&upcoming_word) = input_words.get(index + 2) {
                self.rows_of_word(upcoming_word).iter().for_each(|&row| prefetch(input_row(row)));
            }
            let word_rows = self.rows_of_word(input_words[index]);
            for &row in word_rows {
                add_scaled_blocks(mean, 1.0 / word_rows.len() as f32, input_row(row));
            }
        });

        let means = lane_update.clone();
        for (index, &word) in output_words.iter().enumerate() {
            output_words
                .get(index + PREFETCH_DISTANCE)
                .inspect(|&&upcoming_word| prefetch(output_row(upcoming_word)));
            lane_update.extend_from_slice(output_row(word));
        }

        let (inputs, outputs) = lane_update.split_at_mut(means.len());
        let averages_context = self.parameters.mode == TrainingMode::Cbow;
        let loss = windows.train(inputs, outputs, stride, rate, averages_context);

        // With update strength p, one lane moves a vector p / (1 + p) of the way to its optimum,
        // and L lanes in sequence would move it Lp / (1 + Lp). Scale each lane's delta so that the
        // L deltas add up to the sequential result. `side` is 0 for input vectors and 1 for output
        // vectors.
        let damping = |word: u32, side: usize| {
            let strength = rate * self.update_strengths[word as usize][side];
            (1.0 + strength) / (1.0 + strength * self.lane_count as f32)
        };
        vectorized!(for (index, row) in lane_update.chunks_exact_mut(stride).enumerate() {
            let (original, damping) = match index.checked_sub(input_words.len()) {
                None => (&means[index * stride..][..stride], damping(input_words[index], 0)),
                Some(index) => {
                    output_words
                        .get(index + PREFETCH_DISTANCE)
                        .inspect(|&&upcoming_word| prefetch(output_row(upcoming_word)));
                    (output_row(output_words[index]), damping(output_words[index], 1))
                }
            };
            for index in 0..stride {
                row[index] = (row[index] - original[index]) * damping;
            }
        });

        lane_update
            .extend(input_words.iter().chain(&output_words).map(|&word| f32::from_bits(word)));
        let trailer = UpdateTrailer {
            counts: [input_words.len(), output_words.len()].map(|it| it as u32),
            loss,
        };
        lane_update.extend(trailer.counts.map(f32::from_bits).into_iter().chain(trailer.loss));
        lane_update
    }

    /// Adds the deltas from all lanes to `state`.
    fn apply_updates(&self, state: &mut [f32], lane_updates: &[Vec<f32>]) {
        // `side` is 0 for input vectors and 1 for output vectors.
        let deltas = |side: usize| {
            lane_updates.iter().flat_map(move |lane_update| {
                let [input_count, output_count] =
                    UpdateTrailer::from_update(lane_update).counts.map(|count| count as usize);
                let (deltas, words) =
                    lane_update.split_at((input_count + output_count) * self.stride);
                let side_range =
                    [0..input_count, input_count..input_count + output_count][side].clone();
                side_range.map(|index| {
                    (words[index].to_bits(), &deltas[index * self.stride..][..self.stride])
                })
            })
        };

        let expand_to_rows =
            |(word, delta)| self.rows_of_word(word).iter().map(move |&row| (row, delta));
        scatter_updates(
            &mut state[self.input.clone()],
            self.stride,
            deltas(0).flat_map(expand_to_rows),
            #[inline(always)]
            |index, row, delta| add_scaled_blocks(row, self.row_scales[index], delta),
        );
        scatter_updates(
            &mut state[self.output.clone()],
            self.stride,
            deltas(1),
            #[inline(always)]
            |_, row, delta| add_scaled_blocks(row, 1.0, delta),
        );
    }
}

/// The last four values of a lane's update buffer.
struct UpdateTrailer {
    /// The input and output vector counts.
    counts: [u32; 2],
    /// The sum and count of the sampled losses.
    loss: [f32; 2],
}

impl UpdateTrailer {
    fn from_update(lane_update: &[f32]) -> Self {
        let [input_count, output_count, sum, count] =
            lane_update.last_chunk().copied().unwrap_or_default();
        Self { counts: [input_count, output_count].map(f32::to_bits), loss: [sum, count] }
    }
}

impl Learner for WordVectorLearner {
    fn reports(&self) -> Vec<ChannelReport> {
        [&self.report]
            .into_iter()
            .chain(self.similarity_pairs.as_ref().map(|it| &it.report))
            .cloned()
            .collect()
    }

    fn digest(&self) -> String {
        self.digest.clone()
    }

    fn layout(&self) -> &StateLayout {
        &self.layout
    }

    fn initialize_state(&self, state: &mut [f32]) -> Result<(), LearnError> {
        let rows = state[self.input.clone()].par_chunks_mut(self.stride);
        let width = self.settings.vector_dim;
        // Averaging a context's vectors shrinks their norm, so CBOW learns very slowly from
        // fastText's initial scale. Use larger initial values for it.
        let is_cbow = self.parameters.mode == TrainingMode::Cbow;
        let divisor = if is_cbow { 2.0 * (width as f32).sqrt() } else { width as f32 };

        rows.enumerate().for_each(|(index, row)| {
            let mut rng = SeededRng::new(self.seed, "input", &[index as u64]);
            row[..width].fill_with(|| (2.0 * rng.uniform() as f32 - 1.0) / divisor);
        });
        Ok(())
    }

    fn total_steps(&self) -> u64 {
        (self.settings.epochs * self.chunk_count()).div_ceil(self.lane_count)
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let chunk_count = self.chunk_count();
        let first_chunk = step * self.lane_count;
        let end = (first_chunk + self.lane_count).min(self.settings.epochs * chunk_count);
        let rate =
            self.settings.learning_rate * (1.0 - step as f64 / self.total_steps() as f64) as f32;

        let lane_updates = lanes.gather(|lane| {
            let position = first_chunk + u64::from(lane.index);
            let mut text = Vec::new();
            if position < end {
                let start = RandomPermutation::new(self.seed, position / chunk_count, chunk_count)
                    .item_at(position % chunk_count)
                    * self.chunk_words;
                self.text
                    .read_range(start..self.text.len().min(start + self.chunk_words), &mut text)?;
            }
            Ok(self.train_chunk(
                state,
                &text,
                SeededRng::new(self.seed, "windows", &[position]),
                rate,
            ))
        })?;

        let sum_over_lanes = |index: usize| {
            lane_updates
                .iter()
                .map(|it| f64::from(UpdateTrailer::from_update(it).loss[index]))
                .sum::<f64>()
        };
        // Index 0 is the sum of the losses, and index 1 their count.
        let loss = (sum_over_lanes(1) > 0.0).then(|| sum_over_lanes(0) / sum_over_lanes(1));
        let samples = (end - first_chunk) * self.chunk_words;
        let epoch = end as f64 / chunk_count as f64;
        Ok(StepOutcome {
            loss,
            ..StepOutcome::new(samples, epoch, move |state| {
                self.apply_updates(state, &lane_updates)
            })
        })
    }

    fn finish(&self, state: &[f32], _: &mut LaneExecutor<'_>) -> Result<TrainedModel, LearnError> {
        let extract_vectors = |part: &Range<usize>| {
            strip_padding(&state[part.clone()], self.stride, self.settings.vector_dim)
        };
        let mut model = TextModel {
            parameters: self.parameters.clone(),
            dictionary: self.dictionary.clone(),
            feature_rows: self.feature_rows.clone(),
            word_counts: self.word_counts.iter().map(|&count| count as f32).collect(),
            input: extract_vectors(&self.input),
            output: extract_vectors(&self.output),
        };

        let evaluation = self
            .similarity_pairs
            .as_ref()
            .map(|similarity_pairs| similarity_pairs.evaluate(&model));
        let metrics = evaluation.iter().map(|it| ("train:mean_rho".into(), it.spearmans_rho));
        let metrics = Metrics::from_iter(metrics);
        let charts = vec![plot_frequent_words(&model)];
        model.parameters.evaluation = evaluation;
        Ok(TrainedModel { metrics, charts, ..model.into_trained() })
    }
}

/// Plots frequent words in 2D. The most frequent are skipped, because they are mostly function
/// words.
fn plot_frequent_words(model: &TextModel) -> ModelChart {
    let words = &model.dictionary.words;
    let plotted_words: Vec<&str> =
        words.iter().skip((words.len() / 20).min(100)).take(PLOTTED_WORDS).collect();
    let mut vectors: Vec<f32> =
        plotted_words.iter().flat_map(|word| model.word_vector(word)).collect();
    vectors.chunks_mut(model.parameters.width).for_each(normalize);

    let figure = Figure::Clusters {
        points: PlaneProjection::fit(&vectors, model.parameters.width).project(&vectors),
        names: plotted_words.into_iter().map(excerpt).collect(),
        groups: Vec::new(),
        centres: Vec::new(),
    };
    ModelChart { title: "Vectors of frequent words".into(), figure }
}
