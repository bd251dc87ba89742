//! A k-NN model: the labelled sample, saving and loading, and prediction.

use serde::{Deserialize, Serialize};
use tables::{OutputField, Preprocessor};

use super::index::{Neighbour, NeighbourIndex};
use crate::geometry::{LinearMap, Origin, RowBlock, check_matrix_size, overflow_message};
use crate::{
    EncodedResponse, InferenceError, InferenceRequest, LearnError, Model, RandomPermutation,
    SavedModel, SeededRng, Tensor,
};

const MAX_NEIGHBOURS_PER_REQUEST: usize = 1 << 26;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum IndexMetric {
    L2,
    InnerProduct,
    Cosine,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct KnnConfig {
    /// Input preprocessing. Includes the class names, unless the model is a regressor.
    pub preparation: Preprocessor,
    pub k: usize,
    pub index_metric: IndexMetric,
    pub sample_size: usize,
    /// `None` without dimension reduction.
    pub dimension_reduction_target: Option<usize>,
    /// Whether rows are read in sparse form. This only applies with dimension reduction.
    pub is_sparse: bool,
}

/// Builds a random `[features, target]` matrix that roughly preserves distances. With
/// `is_hadamard`, it flips signs and subsamples the Walsh–Hadamard transform (Ailon and Chazelle,
/// 2009). Otherwise all signs are independent.
pub(super) fn random_projection(
    features: usize,
    target_width: usize,
    is_hadamard: bool,
    seed: u64,
) -> Vec<f32> {
    let mut rng = SeededRng::new(seed, "reduction", &[]);
    let magnitude = 1.0 / (target_width as f32).sqrt();
    let coordinates = RandomPermutation::new(seed, 0, features.next_power_of_two() as u64)
        .items(0..target_width as u64);

    let mut projection = Vec::with_capacity(features * target_width);
    for feature in 0..features as u64 {
        let flip = rng.below(2);
        projection.extend(coordinates.iter().map(|coordinate| {
            let sign = match is_hadamard {
                true => flip + u64::from((feature & coordinate).count_ones()),
                false => rng.below(2),
            };
            if sign % 2 == 0 { magnitude } else { -magnitude }
        }));
    }
    projection
}

/// Converts rows to the points that the index compares.
pub(super) struct RowEmbedder {
    pub parameters: KnnConfig,
    /// Reads rows in dense or sparse form. It is all zeros, so it does not shift them.
    pub origin: Origin,
    /// Empty without dimension reduction.
    projection: Vec<f32>,
}

impl RowEmbedder {
    pub fn new(parameters: KnnConfig, projection: Vec<f32>) -> Self {
        let is_sparse = parameters.is_sparse && !projection.is_empty();
        let origin = Origin::new(vec![0.0; parameters.preparation.features()], is_sparse);
        Self { parameters, origin, projection }
    }

    /// Returns a point's dimension.
    pub fn width(&self) -> usize {
        self.parameters.dimension_reduction_target.unwrap_or(self.origin.values.len())
    }

    /// Returns a reusable function that converts a block of rows to points.
    pub fn embed_fn(&self) -> impl Fn(RowBlock) -> Vec<f32> + Sync {
        let width = self.width();
        let map = (!self.projection.is_empty())
            .then(|| LinearMap::new(&self.projection, width, &self.origin));
        move |block| {
            let mut points = match (&map, block) {
                (Some(map), block) => map.apply(&block, &vec![0.0; width]),
                (None, RowBlock::Dense(rows)) => rows.values,
                (None, RowBlock::Sparse(_)) => unreachable!("the origin reads dense rows"),
            };
            if self.parameters.index_metric == IndexMetric::Cosine {
                for point in points.chunks_mut(width) {
                    let squared_norm: f64 =
                        point.iter().map(|&it| f64::from(it) * f64::from(it)).sum();
                    let scale = if squared_norm > 0.0 { 1.0 / squared_norm.sqrt() } else { 0.0 };
                    point.iter_mut().for_each(|it| *it = (f64::from(*it) * scale) as f32);
                }
            }
            points
        }
    }
}

/// Predicts a row's label from the labels of its neighbours.
pub(super) struct KnnModel {
    pub embedder: RowEmbedder,
    pub index: NeighbourIndex,
    /// Regression targets, or class indices.
    pub labels: Vec<f32>,
}

impl KnnModel {
    pub fn new(
        embedder: RowEmbedder,
        points: Vec<f32>,
        labels: Vec<f32>,
    ) -> Result<Self, LearnError> {
        let KnnConfig { index_metric, k, .. } = embedder.parameters;
        let index =
            NeighbourIndex::new(points, embedder.width(), index_metric == IndexMetric::L2, k);
        if index.is_finite() {
            Ok(Self { embedder, index, labels })
        } else {
            Err(overflow_message().into())
        }
    }

    pub fn load(saved: &SavedModel<'_>) -> Result<Self, LearnError> {
        let parameters: KnnConfig = saved.parameters()?;
        let KnnConfig { k, sample_size, .. } = parameters;
        if !(1..=sample_size).contains(&k) {
            return Err(format!("model.json: k is {k}, expected 1 to {sample_size}").into());
        }

        let features = parameters.preparation.features();
        let mut projection = Vec::new();
        if let Some(target_width) = parameters.dimension_reduction_target {
            check_matrix_size("model.json: dimension_reduction_target", target_width, features)?;
            projection = saved.tensor("reduction", &[features, target_width])?;
        }

        let labels = saved.tensor("labels", &[sample_size])?;
        let classes = parameters.preparation.classes().len() as f32;
        let is_class = |label: &f32| (0.0..classes).contains(label) && label.fract() == 0.0;
        if classes > 0.0 && !labels.iter().all(is_class) {
            return Err(
                format!("model.safetensors: a label is not one of the {classes} classes").into()
            );
        }

        let embedder = RowEmbedder::new(parameters, projection);
        let points = saved.tensor("points", &[sample_size, embedder.width()])?;
        Self::new(embedder, points, labels)
    }

    /// Returns the contents of `model.safetensors` and `model.json`.
    pub fn into_saved_parts(self) -> (Vec<Tensor>, serde_json::Value) {
        let RowEmbedder { parameters, origin, projection } = self.embedder;
        let width = self.index.width;
        let mut tensors = vec![
            Tensor::new("points", &[parameters.sample_size, width], self.index.points),
            Tensor::new("labels", &[parameters.sample_size], self.labels),
        ];
        if !projection.is_empty() {
            tensors.push(Tensor::new("reduction", &[origin.values.len(), width], projection));
        }
        (tensors, serde_json::json!(parameters))
    }

    /// Returns the mean label, or the most frequent class. Ties go to the class with the nearest
    /// neighbour.
    pub fn predict(&self, neighbours: &[Neighbour]) -> f32 {
        let labels = neighbours.iter().map(|neighbour| self.labels[neighbour.point()]);
        if self.embedder.parameters.preparation.classes().is_empty() {
            return (labels.map(f64::from).sum::<f64>() / neighbours.len() as f64) as f32;
        }

        let mut votes: Vec<(u32, usize)> = labels.map(|label| label as u32).zip(0..).collect();
        votes.sort_unstable();
        let classes = votes.chunk_by(|a, b| a.0 == b.0);
        let winner = classes.min_by_key(|votes| (neighbours.len() - votes.len(), votes[0].1));
        winner.map_or(0.0, |votes| votes[0].0 as f32)
    }
}

impl Model for KnnModel {
    fn layout(&self) -> Option<serde_json::Value> {
        let preparation = &self.embedder.parameters.preparation;
        Some(preparation.layout(match preparation.classes() {
            [] => serde_json::json!({ "kind": "regression", "score": "predicted_label" }),
            classes => serde_json::json!({
                "kind": "classification", "class": "predicted_label", "classes": classes,
            }),
        }))
    }

    fn handle_request(
        &mut self,
        request: &InferenceRequest<'_>,
    ) -> Result<EncodedResponse, InferenceError> {
        let KnnConfig { ref preparation, k, index_metric, .. } = self.embedder.parameters;
        let block = self.embedder.origin.parse_request(preparation, request)?;
        let rows = block.rows();
        let max_rows = MAX_NEIGHBOURS_PER_REQUEST / k;
        if rows > max_rows {
            return Err(format!("the request has {rows} rows, expected at most {max_rows}").into());
        }

        let neighbours =
            self.index.search(&self.embedder.embed_fn()(block), k).ok_or_else(overflow_message)?;
        let predicted: Vec<f32> =
            neighbours.chunks(k).map(|nearest| self.predict(nearest)).collect();

        let reported_neighbours = if request.is_verbose() { &neighbours[..] } else { &[] };
        let labels: Vec<f32> =
            reported_neighbours.iter().map(|it| self.labels[it.point()]).collect();
        let distance = |neighbour: &Neighbour| match index_metric {
            IndexMetric::L2 => neighbour.distance().sqrt(),
            IndexMetric::InnerProduct => neighbour.distance(),
            IndexMetric::Cosine => (1.0 + neighbour.distance()).max(0.0),
        };
        let distances: Vec<f32> = reported_neighbours.iter().map(distance).collect();

        let indices = [&predicted, &labels]
            .map(|values| values.iter().map(|&it| it as u32).collect::<Vec<_>>());
        let (predicted, labels) = match preparation.classes() {
            [] => (OutputField::Numbers(&predicted), OutputField::Vectors(&labels, k)),
            names => (
                OutputField::Classes(&indices[0], names),
                OutputField::ClassLists(&indices[1], k, names),
            ),
        };
        let distances = OutputField::Vectors(&distances, k);
        let fields = [("predicted_label", predicted), ("distances", distances), ("labels", labels)];
        // Only a verbose response includes the neighbours' distances and labels.
        request.build_response("predictions", &fields[..if request.is_verbose() { 3 } else { 1 }])
    }
}
