//! A k-NN model: the sample with its labels, its files, and its answers.

use serde::{Deserialize, Serialize};
use tables::{Field, Preparation};

use super::index::{Index, Neighbour};
use crate::geometry::{Block, Map, Origin, check_size, too_large};
use crate::{Answer, LearnError, Model, Random, Refusal, Request, Saved, Shuffle, Tensor};

/// Most neighbours in one answer.
const NEIGHBOURS_MAX: usize = 1 << 26;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum Metric {
    L2,
    InnerProduct,
    Cosine,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Parameters {
    /// It has classes unless the model is a regressor.
    pub preparation: Preparation,
    pub k: usize,
    pub index_metric: Metric,
    pub sample_size: usize,
    /// Absent without a reduction.
    pub dimension_reduction_target: Option<usize>,
    /// Whether rows are read as sparse ones, which only a reduction can use.
    pub is_sparse: bool,
}

/// A random matrix with a row for each feature that keeps distances, roughly. With `is_hadamard`, it flips signs and takes
/// some coordinates of the Walsh–Hadamard transform (Ailon and Chazelle, 2009). Otherwise all signs are independent.
pub(super) fn reduction([features, target]: [usize; 2], is_hadamard: bool, seed: u64) -> Vec<f32> {
    let (mut random, size) = (Random::new(seed, "reduction", &[]), 1.0 / (target as f32).sqrt());
    let taken = Shuffle::new(seed, 0, features.next_power_of_two() as u64).items(0..target as u64);
    let mut matrix = Vec::with_capacity(features * target);
    for feature in 0..features as u64 {
        let flip = random.below(2);
        matrix.extend(taken.iter().map(|coordinate| {
            let sign = match is_hadamard {
                true => flip + u64::from((feature & coordinate).count_ones()),
                false => random.below(2),
            };
            if sign % 2 == 0 { size } else { -size }
        }));
    }
    matrix
}

/// Turns rows into the points that are compared.
pub(super) struct Embedding {
    pub parameters: Parameters,
    pub origin: Origin,
    /// Empty without a reduction.
    matrix: Vec<f32>,
}

impl Embedding {
    pub fn new(parameters: Parameters, matrix: Vec<f32>) -> Self {
        let is_sparse = parameters.is_sparse && !matrix.is_empty();
        let origin = Origin::new(vec![0.0; parameters.preparation.features()], is_sparse);
        Self { parameters, origin, matrix }
    }

    /// Values in a point.
    pub fn width(&self) -> usize {
        self.parameters.dimension_reduction_target.unwrap_or(self.origin.values.len())
    }

    /// Returns a function for any number of blocks.
    pub fn points(&self) -> impl Fn(Block) -> Vec<f32> + Sync {
        let width = self.width();
        let map = (!self.matrix.is_empty()).then(|| Map::new(&self.matrix, width, &self.origin));
        move |block| {
            let mut points = match (&map, block) {
                (Some(map), block) => map.of(&block, &vec![0.0; width]),
                (None, Block::Dense(rows)) => rows.values,
                (None, Block::Sparse(_)) => unreachable!("the origin reads dense rows"),
            };
            if self.parameters.index_metric == Metric::Cosine {
                for point in points.chunks_mut(width) {
                    let square: f64 = point.iter().map(|&it| f64::from(it) * f64::from(it)).sum();
                    let scale = if square > 0.0 { 1.0 / square.sqrt() } else { 0.0 };
                    point.iter_mut().for_each(|it| *it = (f64::from(*it) * scale) as f32);
                }
            }
            points
        }
    }
}

/// Predicts the label of rows from those of their neighbours.
pub(super) struct Neighbours {
    pub embedding: Embedding,
    pub index: Index,
    /// Numbers, or the indices of classes.
    pub labels: Vec<f32>,
}

impl Neighbours {
    pub fn new(
        embedding: Embedding,
        points: Vec<f32>,
        labels: Vec<f32>,
    ) -> Result<Self, LearnError> {
        let Parameters { index_metric, k, .. } = embedding.parameters;
        let index = Index::new(points, embedding.width(), index_metric == Metric::L2, k);
        if index.is_finite() {
            Ok(Self { embedding, index, labels })
        } else {
            Err(too_large().into())
        }
    }

    pub fn load(saved: &Saved<'_>) -> Result<Self, LearnError> {
        let parameters: Parameters = saved.parameters()?;
        let Parameters { k, sample_size, .. } = parameters;
        if !(1..=sample_size).contains(&k) {
            return Err(format!("model.json: k is {k}, expected 1 to {sample_size}").into());
        }
        let (features, mut matrix) = (parameters.preparation.features(), Vec::new());
        if let Some(target) = parameters.dimension_reduction_target {
            check_size("model.json: dimension_reduction_target", target, features)?;
            matrix = saved.tensor("reduction", &[features, target])?;
        }
        let labels = saved.tensor("labels", &[sample_size])?;
        let classes = parameters.preparation.classes().len() as f32;
        let is_class = |label: &f32| (0.0..classes).contains(label) && label.fract() == 0.0;
        if classes > 0.0 && !labels.iter().all(is_class) {
            return Err(format!("model.safetensors: a label is none of {classes} classes").into());
        }
        let embedding = Embedding::new(parameters, matrix);
        let points = saved.tensor("points", &[sample_size, embedding.width()])?;
        Self::new(embedding, points, labels)
    }

    /// The contents of its files.
    pub fn save(self) -> (Vec<Tensor>, serde_json::Value) {
        let (Embedding { parameters, origin, matrix }, width) = (self.embedding, self.index.width);
        let mut tensors = vec![
            Tensor::new("points", &[parameters.sample_size, width], self.index.points),
            Tensor::new("labels", &[parameters.sample_size], self.labels),
        ];
        if !matrix.is_empty() {
            tensors.push(Tensor::new("reduction", &[origin.values.len(), width], matrix));
        }
        (tensors, serde_json::json!(parameters))
    }

    /// The mean label, or the most frequent class. Of equally frequent ones, that of the nearest neighbour wins.
    pub fn predict(&self, neighbours: &[Neighbour]) -> f32 {
        let labels = neighbours.iter().map(|neighbour| self.labels[neighbour.point()]);
        if self.embedding.parameters.preparation.classes().is_empty() {
            return (labels.map(f64::from).sum::<f64>() / neighbours.len() as f64) as f32;
        }
        let mut votes: Vec<(u32, usize)> = labels.map(|label| label as u32).zip(0..).collect();
        votes.sort_unstable();
        let classes = votes.chunk_by(|a, b| a.0 == b.0);
        let winner = classes.min_by_key(|votes| (neighbours.len() - votes.len(), votes[0].1));
        winner.map_or(0.0, |votes| votes[0].0 as f32)
    }
}

impl Model for Neighbours {
    fn layout(&self) -> Option<serde_json::Value> {
        let preparation = &self.embedding.parameters.preparation;
        Some(preparation.layout(match preparation.classes() {
            [] => serde_json::json!({ "kind": "regression", "score": "predicted_label" }),
            classes => serde_json::json!({
                "kind": "classification", "class": "predicted_label", "classes": classes,
            }),
        }))
    }

    fn answer(&mut self, request: &Request<'_>) -> Result<Answer, Refusal> {
        let Parameters { ref preparation, k, index_metric, .. } = self.embedding.parameters;
        let block = self.embedding.origin.parse(preparation, request)?;
        let (rows, most) = (block.rows(), NEIGHBOURS_MAX / k);
        if rows > most {
            return Err(format!("the request has {rows} rows, expected at most {most}").into());
        }
        let found = self.index.search(&self.embedding.points()(block), k).ok_or_else(too_large)?;
        let predicted: Vec<f32> = found.chunks(k).map(|nearest| self.predict(nearest)).collect();
        let shown = if request.is_verbose() { &found[..] } else { &[] };
        let labels: Vec<f32> = shown.iter().map(|it| self.labels[it.point()]).collect();
        let distance = |neighbour: &Neighbour| match index_metric {
            Metric::L2 => neighbour.distance().sqrt(),
            Metric::InnerProduct => neighbour.distance(),
            Metric::Cosine => (1.0 + neighbour.distance()).max(0.0),
        };
        let distances: Vec<f32> = shown.iter().map(distance).collect();
        let indices =
            [&predicted, &labels].map(|all| all.iter().map(|&it| it as u32).collect::<Vec<_>>());
        let (predicted, labels) = match preparation.classes() {
            [] => (Field::Numbers(&predicted), Field::Vectors(&labels, k)),
            names => (Field::Classes(&indices[0], names), Field::ClassLists(&indices[1], k, names)),
        };
        let distances = Field::Vectors(&distances, k);
        let fields = [("predicted_label", predicted), ("distances", distances), ("labels", labels)];
        request.answer("predictions", &fields[..if request.is_verbose() { 3 } else { 1 }])
    }
}
