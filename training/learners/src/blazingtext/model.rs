//! A trained model: its stored form, the vector of a word, and the probabilities of a sentence's labels.

use std::io::{self, Write};

use ops::{add_scaled, dot, exp, softmax_in_place, vectorized};
use serde::{Deserialize, Serialize};

use super::dictionary::{BUCKETS_MAX, Dictionary, GRAM_MAX, Grams, Rows};
use super::similarity::Evaluation;
use super::{Mode, Settings};
use crate::{LearnError, Saved, Tensor, Trained};

pub(super) const DIMENSIONS_MAX: usize = 2048;

/// How scores become probabilities. Classifiers that were trained here use `Softmax`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Loss {
    HierarchicalSoftmax,
    NegativeSampling,
    Softmax,
    OneVersusAll,
}

/// The content of `model.json`, without the words.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Parameters {
    pub mode: Mode,
    pub loss: Loss,
    pub vector_dim: usize,
    /// The numbers of a vector that are stored. The others are zeros.
    pub width: usize,
    #[serde(flatten)]
    pub grams: Grams,
    /// Each with its count.
    pub labels: Vec<(String, u64)>,
    pub evaluation: Option<Evaluation>,
    // The rest only goes into fastText's files.
    pub tokens: u64,
    pub window_size: u32,
    pub epochs: u32,
    pub min_count: u32,
    pub negative_samples: u32,
    pub sampling_threshold: f64,
}

impl Parameters {
    /// Without labels.
    pub fn new(
        (settings, mode): (&Settings, Mode),
        dictionary: &Dictionary,
        min_count: u64,
        tokens: u64,
    ) -> Self {
        Self {
            mode,
            loss: if mode == Mode::Supervised { Loss::Softmax } else { Loss::NegativeSampling },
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

    /// Refuses sizes that no model can have.
    pub fn check(&self) -> Result<(), String> {
        let Grams { word_ngrams, max_char, buckets, .. } = self.grams;
        let has_grams = max_char > 0 || self.mode == Mode::Supervised && word_ngrams > 1;
        let labels = if self.mode == Mode::Supervised { 1..=1 << 20 } else { 0..=0 };
        let sizes = [
            ("vector_dim", self.vector_dim, 1..=DIMENSIONS_MAX),
            ("width", self.width, 1..=self.vector_dim),
            ("word_ngrams", word_ngrams, 0..=GRAM_MAX),
            ("max_char", max_char, 0..=GRAM_MAX),
            ("buckets", buckets as usize, usize::from(has_grams)..=BUCKETS_MAX as usize),
            ("the number of labels", self.labels.len(), labels),
        ];
        match sizes.into_iter().find(|(_, found, range)| !range.contains(found)) {
            Some((name, found, range)) => {
                Err(format!("{name} is {found}, expected {} to {}", range.start(), range.end()))
            }
            None => Ok(()),
        }
    }

    /// Rows of the output matrix.
    pub fn outputs(&self, words: usize) -> usize {
        if self.mode == Mode::Supervised { self.labels.len() } else { words }
    }
}

#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(flatten)]
    parameters: Parameters,
    used_buckets: usize,
    /// Each followed by a space.
    words: String,
}

pub(super) struct TextModel {
    pub parameters: Parameters,
    pub dictionary: Dictionary,
    pub rows: Rows,
    /// Of each word.
    pub counts: Vec<f32>,
    /// A vector for each row.
    pub input: Vec<f32>,
    /// A vector for each label, or for each word.
    pub output: Vec<f32>,
}

impl TextModel {
    /// Without metrics and pictures.
    pub fn stored(self) -> Trained {
        let (words, width) = (self.counts.len(), self.parameters.width);
        let buckets = self.rows.features().skip(words).map(|it| (it as usize - words) as f32);
        let used_buckets = self.rows.len() - words;
        let mut tensors = vec![
            Tensor::new("counts", &[words], self.counts),
            Tensor::new("input", &[self.rows.len(), width], self.input),
            Tensor::new("output", &[self.parameters.outputs(words), width], self.output),
        ];
        if used_buckets > 0 {
            tensors.push(Tensor::new("buckets", &[used_buckets], Vec::from_iter(buckets)));
        }
        let words = self.dictionary.words.text().into();
        let stored = Stored { parameters: self.parameters, used_buckets, words };
        Trained { tensors, parameters: serde_json::json!(stored), ..Trained::default() }
    }

    pub fn load(saved: &Saved<'_>) -> Result<Self, LearnError> {
        let Stored { parameters, used_buckets, words } = saved.parameters()?;
        parameters.check().map_err(|problem| format!("model.json: {problem}"))?;
        let dictionary =
            Dictionary { words: words.split_terminator(' ').collect(), grams: parameters.grams };
        let (words, width) = (dictionary.words.len(), parameters.width);
        let mut used = dictionary.no_buckets();
        if used_buckets > 0 {
            let buckets = saved.tensor("buckets", &[used_buckets])?;
            let is_bucket =
                |it: &f32| it.fract() == 0.0 && (0.0..parameters.grams.buckets as f32).contains(it);
            if !buckets.iter().all(is_bucket) || !buckets.is_sorted_by(|a, b| a < b) {
                let problem =
                    "model.safetensors: tensor `buckets` must list buckets in rising order";
                return Err(problem.to_owned().into());
            }
            used.add(buckets.iter().map(|&bucket| words as u32 + bucket as u32));
        }
        Ok(Self {
            counts: saved.tensor("counts", &[words])?,
            input: saved.tensor("input", &[words + used_buckets, width])?,
            output: saved.tensor("output", &[parameters.outputs(words), width])?,
            rows: used.numbered(),
            parameters,
            dictionary,
        })
    }

    /// The stored numbers of a feature's vector.
    pub fn row(&self, feature: u32) -> Option<&[f32]> {
        let width = self.parameters.width;
        Some(&self.input[self.rows.of(feature)? as usize * width..][..width])
    }

    fn mean(&self, features: &[u32]) -> Vec<f32> {
        let mut mean = vec![0.0; self.parameters.width];
        vectorized!(for row in features.iter().filter_map(|&feature| self.row(feature)) {
            add_scaled(&mut mean, 1.0 / features.len() as f32, row);
        });
        mean
    }

    /// Zeros for an unknown word without subwords.
    pub fn vector(&self, word: &str) -> Vec<f32> {
        let mut features = Vec::new();
        self.dictionary.add_word(word, &mut features);
        self.mean(&features)
    }

    /// The probability of each label. `tree` is [`Self::tree`].
    pub fn probabilities(&self, sentence: &str, tree: &[[usize; 2]]) -> Vec<f32> {
        let mut features = Vec::new();
        self.dictionary.add_sentence(sentence, &mut features);
        let mean = self.mean(&features);
        let mut scores = vec![0.0; self.parameters.labels.len()];
        vectorized!(for (score, row) in scores.iter_mut().zip(self.output.chunks(mean.len())) {
            *score = dot(row, &mean);
        });
        let sigmoid = |score: f32| 1.0 / (1.0 + exp(-score));
        match self.parameters.loss {
            Loss::Softmax => softmax_in_place(&mut scores, 1.0),
            Loss::NegativeSampling | Loss::OneVersusAll => {
                scores.iter_mut().for_each(|score| *score = sigmoid(*score));
            }
            Loss::HierarchicalSoftmax => {
                let mut reached = vec![1.0; scores.len() + tree.len()];
                for (node, &[left, right]) in tree.iter().enumerate().rev() {
                    let (own, score) = (reached[scores.len() + node], scores[node]);
                    (reached[left], reached[right]) = (own * sigmoid(-score), own * sigmoid(score));
                }
                reached.truncate(scores.len());
                return reached;
            }
        }
        scores
    }

    /// For the hierarchical softmax: the children of the inner nodes of the labels' Huffman tree, with ties broken as in
    /// fastText. The inner nodes are numbered after the labels.
    pub fn tree(&self) -> Vec<[usize; 2]> {
        if self.parameters.loss != Loss::HierarchicalSoftmax {
            return Vec::new();
        }
        let mut counts: Vec<u64> = self.parameters.labels.iter().map(|it| it.1).collect();
        // The labels below `leaves` and the nodes from `inner` on have no parent yet.
        let (mut leaves, mut inner) = (counts.len(), counts.len());
        let join = |_| {
            let children = [(); 2].map(|()| {
                if leaves > 0 && counts.get(inner).is_none_or(|count| counts[leaves - 1] < *count) {
                    leaves -= 1;
                    return leaves;
                }
                inner += 1;
                inner - 1
            });
            counts.push(counts[children[0]].saturating_add(counts[children[1]]));
            children
        };
        (1..self.parameters.labels.len()).map(join).collect()
    }

    /// The text format of word2vec.
    pub(super) fn write_vectors(&self, output: &mut dyn Write) -> io::Result<()> {
        writeln!(output, "{} {}", self.counts.len(), self.parameters.width)?;
        for word in self.dictionary.words.iter() {
            write!(output, "{word}")?;
            self.vector(word).iter().try_for_each(|value| write!(output, " {value}"))?;
            writeln!(output)?;
        }
        Ok(())
    }
}
