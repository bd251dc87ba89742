//! A trained BlazingText model: saving and loading, word vectors and label probabilities.

use std::io::{self, Write};

use ops::{add_scaled, dot, exp, softmax_in_place, vectorized};
use serde::{Deserialize, Serialize};

use super::dictionary::{Dictionary, FeatureRows, MAX_BUCKETS, MAX_NGRAM_LENGTH, NgramConfig};
use super::similarity::SimilarityEvaluation;
use super::{BlazingTextSettings, TrainingMode};
use crate::{LearnError, SavedModel, Tensor, TrainedModel};

pub(super) const MAX_DIMENSIONS: usize = 2048;

/// Determines how scores become probabilities. Classifiers trained in Cohort use `Softmax`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum LossKind {
    HierarchicalSoftmax,
    NegativeSampling,
    Softmax,
    OneVersusAll,
}

/// The contents of `model.json`, except for the vocabulary.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TextModelConfig {
    pub mode: TrainingMode,
    pub loss: LossKind,
    pub vector_dim: usize,
    /// Number of dimensions actually stored. The rest, up to `vector_dim`, are zero.
    pub width: usize,
    #[serde(flatten)]
    pub grams: NgramConfig,
    /// Each label and its frequency.
    pub labels: Vec<(String, u64)>,
    pub evaluation: Option<SimilarityEvaluation>,
    // The remaining fields are only needed to export fastText files.
    pub tokens: u64,
    pub window_size: u32,
    pub epochs: u32,
    pub min_count: u32,
    pub negative_samples: u32,
    pub sampling_threshold: f64,
}

impl TextModelConfig {
    /// Creates a config with no labels.
    pub fn new(
        settings: &BlazingTextSettings,
        mode: TrainingMode,
        dictionary: &Dictionary,
        min_count: u64,
        tokens: u64,
    ) -> Self {
        Self {
            mode,
            loss: if mode == TrainingMode::Supervised {
                LossKind::Softmax
            } else {
                LossKind::NegativeSampling
            },
            vector_dim: settings.vector_dim,
            width: settings.vector_dim,
            grams: dictionary.grams,
            labels: Vec::new(),
            evaluation: None,
            tokens,
            window_size: settings.window_size as u32,
            epochs: settings.epochs as u32,
            min_count: min_count as u32,
            negative_samples: settings.negative_samples as u32,
            sampling_threshold: settings.sampling_threshold,
        }
    }

    /// Rejects sizes that are out of range.
    pub fn check(&self) -> Result<(), String> {
        let NgramConfig { word_ngrams, max_char, buckets, .. } = self.grams;
        let has_ngrams = max_char > 0 || self.mode == TrainingMode::Supervised && word_ngrams > 1;
        let label_range = if self.mode == TrainingMode::Supervised { 1..=1 << 20 } else { 0..=0 };
        let sizes = [
            ("vector_dim", self.vector_dim, 1..=MAX_DIMENSIONS),
            ("width", self.width, 1..=self.vector_dim),
            ("word_ngrams", word_ngrams, 0..=MAX_NGRAM_LENGTH),
            ("max_char", max_char, 0..=MAX_NGRAM_LENGTH),
            ("buckets", buckets as usize, usize::from(has_ngrams)..=MAX_BUCKETS as usize),
            ("the number of labels", self.labels.len(), label_range),
        ];

        match sizes.into_iter().find(|(_, value, range)| !range.contains(value)) {
            Some((name, value, range)) => {
                Err(format!("{name} is {value}, expected {} to {}", range.start(), range.end()))
            }
            None => Ok(()),
        }
    }

    /// Returns the number of rows in the output matrix.
    pub fn output_rows(&self, word_count: usize) -> usize {
        if self.mode == TrainingMode::Supervised { self.labels.len() } else { word_count }
    }
}

#[derive(Serialize, Deserialize)]
struct StoredMetadata {
    #[serde(flatten)]
    parameters: TextModelConfig,
    used_buckets: usize,
    /// The vocabulary, with a space after each word.
    words: String,
}

pub(super) struct TextModel {
    pub parameters: TextModelConfig,
    pub dictionary: Dictionary,
    pub feature_rows: FeatureRows,
    /// Each word's frequency in the training text.
    pub word_counts: Vec<f32>,
    /// The input matrix, with one vector per feature row.
    pub input: Vec<f32>,
    /// The output matrix, with one vector per label for a classifier, and otherwise per word.
    pub output: Vec<f32>,
}

impl TextModel {
    /// Converts the model to its stored form, with no metrics or charts.
    pub fn into_trained(self) -> TrainedModel {
        let word_count = self.word_counts.len();
        let width = self.parameters.width;
        let buckets = self
            .feature_rows
            .features()
            .skip(word_count)
            .map(|it| (it as usize - word_count) as f32);
        let used_buckets = self.feature_rows.len() - word_count;

        let mut tensors = vec![
            Tensor::new("counts", &[word_count], self.word_counts),
            Tensor::new("input", &[self.feature_rows.len(), width], self.input),
            Tensor::new("output", &[self.parameters.output_rows(word_count), width], self.output),
        ];
        if used_buckets > 0 {
            tensors.push(Tensor::new("buckets", &[used_buckets], Vec::from_iter(buckets)));
        }

        let words = self.dictionary.words.text().into();
        let metadata = StoredMetadata { parameters: self.parameters, used_buckets, words };
        TrainedModel { tensors, parameters: serde_json::json!(metadata), ..TrainedModel::default() }
    }

    pub fn load(saved: &SavedModel<'_>) -> Result<Self, LearnError> {
        let StoredMetadata { parameters, used_buckets, words } = saved.parameters()?;
        parameters.check().map_err(|problem| format!("model.json: {problem}"))?;

        let dictionary =
            Dictionary { words: words.split_terminator(' ').collect(), grams: parameters.grams };
        let word_count = dictionary.words.len();
        let width = parameters.width;

        let mut used_features = dictionary.word_feature_set();
        if used_buckets > 0 {
            let buckets = saved.tensor("buckets", &[used_buckets])?;
            let is_bucket =
                |it: &f32| it.fract() == 0.0 && (0.0..parameters.grams.buckets as f32).contains(it);
            if !buckets.iter().all(is_bucket) || !buckets.is_sorted_by(|a, b| a < b) {
                let problem =
                    "model.safetensors: tensor `buckets` must list buckets in ascending order";
                return Err(problem.to_owned().into());
            }
            used_features.add(buckets.iter().map(|&bucket| word_count as u32 + bucket as u32));
        }

        Ok(Self {
            word_counts: saved.tensor("counts", &[word_count])?,
            input: saved.tensor("input", &[word_count + used_buckets, width])?,
            output: saved.tensor("output", &[parameters.output_rows(word_count), width])?,
            feature_rows: used_features.assign_rows(),
            parameters,
            dictionary,
        })
    }

    /// Returns a feature's stored vector, if it has one.
    pub fn feature_vector(&self, feature: u32) -> Option<&[f32]> {
        let width = self.parameters.width;
        Some(&self.input[self.feature_rows.row_of(feature)? as usize * width..][..width])
    }

    fn mean_vector(&self, features: &[u32]) -> Vec<f32> {
        let mut mean = vec![0.0; self.parameters.width];
        vectorized!(
            for row in features.iter().filter_map(|&feature| self.feature_vector(feature)) {
                add_scaled(&mut mean, 1.0 / features.len() as f32, row);
            }
        );
        mean
    }

    /// Returns a word's vector, which is zero for an unknown word without subwords.
    pub fn word_vector(&self, word: &str) -> Vec<f32> {
        let mut features = Vec::new();
        self.dictionary.append_word_features(word, &mut features);
        self.mean_vector(&features)
    }

    /// Returns each label's probability. `tree` must come from [`Self::huffman_tree`].
    pub fn label_probabilities(&self, sentence: &str, tree: &[[usize; 2]]) -> Vec<f32> {
        let mut features = Vec::new();
        self.dictionary.append_sentence_features(sentence, &mut features);
        let mean = self.mean_vector(&features);

        let mut scores = vec![0.0; self.parameters.labels.len()];
        vectorized!(for (score, row) in scores.iter_mut().zip(self.output.chunks(mean.len())) {
            *score = dot(row, &mean);
        });

        let sigmoid = |score: f32| 1.0 / (1.0 + exp(-score));
        match self.parameters.loss {
            LossKind::Softmax => softmax_in_place(&mut scores, 1.0),
            LossKind::NegativeSampling | LossKind::OneVersusAll => {
                scores.iter_mut().for_each(|score| *score = sigmoid(*score));
            }
            LossKind::HierarchicalSoftmax => {
                let mut node_probabilities = vec![1.0; scores.len() + tree.len()];
                for (node, &[left, right]) in tree.iter().enumerate().rev() {
                    let probability = node_probabilities[scores.len() + node];
                    let score = scores[node];
                    (node_probabilities[left], node_probabilities[right]) =
                        (probability * sigmoid(-score), probability * sigmoid(score));
                }
                node_probabilities.truncate(scores.len());
                return node_probabilities;
            }
        }
        scores
    }

    /// Builds the labels' Huffman tree for hierarchical softmax, breaking ties as fastText does.
    /// Returns the children of each inner node. Inner nodes are numbered after the labels.
    pub fn huffman_tree(&self) -> Vec<[usize; 2]> {
        if self.parameters.loss != LossKind::HierarchicalSoftmax {
            return Vec::new();
        }

        let mut counts: Vec<u64> = self.parameters.labels.iter().map(|it| it.1).collect();
        // Labels below `remaining_leaves` and nodes from `next_inner` onward have no parent yet.
        let mut remaining_leaves = counts.len();
        let mut next_inner = counts.len();
        let merge_two_smallest = |_| {
            let children = [(); 2].map(|()| {
                if remaining_leaves > 0
                    && counts
                        .get(next_inner)
                        .is_none_or(|count| counts[remaining_leaves - 1] < *count)
                {
                    remaining_leaves -= 1;
                    return remaining_leaves;
                }
                next_inner += 1;
                next_inner - 1
            });
            counts.push(counts[children[0]].saturating_add(counts[children[1]]));
            children
        };

        (1..self.parameters.labels.len()).map(merge_two_smallest).collect()
    }

    /// Writes all word vectors in word2vec's text format.
    pub(super) fn write_vectors(&self, output: &mut dyn Write) -> io::Result<()> {
        writeln!(output, "{} {}", self.word_counts.len(), self.parameters.width)?;
        for word in self.dictionary.words.iter() {
            write!(output, "{word}")?;
            self.word_vector(word).iter().try_for_each(|value| write!(output, " {value}"))?;
            writeln!(output)?;
        }
        Ok(())
    }
}
