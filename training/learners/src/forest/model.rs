//! Loads a trained Random Cut Forest and serves scoring requests. A *point* is one shingle: a
//! window of consecutive rows.

use rayon::prelude::*;
use serde::{Deserialize, Serialize};
use tables::{
    EncodedResponse, Format, InferenceError, InferenceRequest, OutputField, Preprocessor,
};

use super::score::score_points;
use super::tree::{Cut, RandomCutTree, SIMD_WIDTH};
use crate::error::LearnError;
use crate::learner::{Model, SavedModel};
use crate::random::SeededRng;

/// Limits the sampled values across all trees. The bounding boxes take 16 bytes per value.
const MAX_TOTAL_VALUES: usize = 1 << 27;
const MAX_DIMENSIONS: usize = 100_000;
/// Values are clamped to this, so that the sum of a bounding box's ranges is finite.
const MAX_MAGNITUDE: f32 = 1e30;

/// The forest's settings, as stored in `model.json`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ForestConfig {
    pub preparation: Preprocessor,
    pub trees: usize,
    /// Points per tree after training.
    pub samples: usize,
    /// Maximum points per tree when learning from a stream.
    pub capacity: usize,
    /// The number of consecutive rows in a point.
    pub shingle: usize,
    /// Roughly how many recent request rows the trees remember. 0 disables learning from requests.
    pub stream_window: u64,
    /// The multiplier for each feature.
    #[serde(rename = "factors")]
    pub feature_scales: Vec<f32>,
    pub seed: u64,
}

impl ForestConfig {
    /// Returns the number of values in a point, without padding.
    pub fn dimensions(&self) -> usize {
        self.preparation.features().saturating_mul(self.shingle)
    }

    pub fn padded_width(&self) -> usize {
        self.dimensions().next_multiple_of(SIMD_WIDTH)
    }

    /// Returns how many points are scored together.
    pub fn batch_size(&self) -> usize {
        ((1 << 16) / self.padded_width()).clamp(256, 2048)
    }

    pub fn check(&self) -> Result<(), String> {
        let Self { trees, samples, capacity, .. } = self;
        let dimensions = self.dimensions();
        if dimensions > MAX_DIMENSIONS {
            return Err(format!(
                "a point has {dimensions} values (features × `shingle_size`), expected at most {MAX_DIMENSIONS}"
            ));
        }
        if trees.saturating_mul(*capacity).saturating_mul(self.padded_width()) > MAX_TOTAL_VALUES {
            return Err(format!(
                "{trees} trees of {capacity} points of {dimensions} values hold more than {MAX_TOTAL_VALUES} values: \
                 lower `num_trees` or `num_samples_per_tree`"
            ));
        }

        let is_consistent =
            self.feature_scales.len() == self.preparation.features() && samples <= capacity;
        if !is_consistent || [*trees, *samples, dimensions].contains(&0) {
            return Err("model.json: the sizes of the forest are inconsistent".into());
        }
        Ok(())
    }

    /// Scales rows in place.
    pub fn scale_rows(&self, rows: &mut [f32]) {
        for row in rows.chunks_exact_mut(self.feature_scales.len()) {
            for (value, feature_scale) in row.iter_mut().zip(&self.feature_scales) {
                *value = (*value * feature_scale).clamp(-MAX_MAGNITUDE, MAX_MAGNITUDE);
            }
        }
    }

    /// Builds a zero-padded point starting at every `stride`-th value. A stride of one row yields
    /// all shingles.
    pub fn to_padded_points(&self, values: &[f32], stride: usize) -> Vec<f32> {
        let windows = values.windows(self.dimensions()).step_by(stride);
        let width = self.padded_width();
        let mut points = vec![0.0; windows.len() * width];
        for (point, window) in points.chunks_exact_mut(width).zip(windows) {
            point[..window.len()].copy_from_slice(window);
        }
        points
    }

    /// Reconstructs the trees from the stored `points` and `cuts` tensors.
    pub fn rebuild_trees(
        &self,
        points: &[f32],
        cuts: &[f32],
    ) -> Result<Vec<RandomCutTree>, LearnError> {
        let trees = points.par_chunks(self.samples * self.dimensions());
        let trees = trees.zip(cuts.par_chunks(2 * self.samples)).map(|(points, cuts)| {
            let mut points = self.to_padded_points(points, self.dimensions());
            points.iter_mut().for_each(|value| *value = value.clamp(-MAX_MAGNITUDE, MAX_MAGNITUDE));
            let mut cuts = cuts.as_chunks::<2>().0.iter();
            RandomCutTree::grow(&points, self.padded_width(), |_, _| {
                cuts.next().map(|cut| Cut { feature: cut[0] as u32, value: cut[1] })
            })
        });

        let trees: Option<_> = trees.collect();
        Ok(trees.ok_or("model.safetensors: the cuts do not partition the points".to_owned())?)
    }
}

pub(super) struct ForestModel {
    config: ForestConfig,
    trees: Vec<RandomCutTree>,
    /// The last `shingle - 1` rows of the stream. The next row completes them to a shingle.
    recent_rows: Vec<f32>,
    /// Number of rows learned from requests.
    learned_rows: u64,
}

impl ForestModel {
    pub fn load(saved: &SavedModel<'_>) -> Result<Self, LearnError> {
        let config: ForestConfig = saved.parameters()?;
        config.check()?;

        let points =
            saved.tensor("points", &[config.trees, config.samples, config.dimensions()])?;
        let trees = config
            .rebuild_trees(&points, &saved.tensor("cuts", &[config.trees, config.samples, 2])?)?;
        let last_shingle = saved.tensor("last", &[config.shingle, config.feature_scales.len()])?;
        Ok(Self {
            recent_rows: last_shingle[config.feature_scales.len()..].to_vec(),
            config,
            trees,
            learned_rows: 0,
        })
    }

    /// Scores `rows` as an independent series. Rows before the end of the first shingle get that
    /// shingle's score.
    fn score_series(&self, rows: &[f32]) -> Result<Vec<f32>, InferenceError> {
        let config = &self.config;
        let features = self.config.feature_scales.len();
        let count = rows.len() / features;
        let shingle = config.shingle;
        if count < shingle {
            return Err(InferenceError::BadRequest(format!(
                "the request has {count} rows, expected at least {shingle}: the model scores shingles of \
                 {shingle} consecutive rows"
            )));
        }

        let blocks = (0..count + 1 - shingle).into_par_iter().step_by(config.batch_size());
        let blocks = blocks.flat_map_iter(|first| {
            let end = count.min(first + config.batch_size() + shingle - 1);
            score_points(
                &self.trees,
                &config.to_padded_points(&rows[first * features..end * features], features),
            )
        });
        let shingle_scores: Vec<f32> = blocks.collect();
        Ok([vec![shingle_scores[0]; shingle - 1], shingle_scores].concat())
    }

    /// Scores each row and then learns it. The result does not depend on how the rows are split
    /// into requests.
    fn score_and_learn(&mut self, rows: &[f32]) -> Vec<f32> {
        let Self { config, trees, recent_rows, learned_rows } = self;
        let replace_probability = config.capacity as f64 / config.stream_window as f64;
        let process_row = |row: &[f32]| {
            recent_rows.extend(row);
            let point = config.to_padded_points(recent_rows, 1);
            recent_rows.drain(..row.len());
            let score = score_points(trees, &point)[0];

            let mut rng = SeededRng::new(config.seed, "stream", &[*learned_rows]);
            for tree in trees.iter_mut() {
                if tree.sample_leaves.len() < config.capacity {
                    tree.insert(&point, &mut rng);
                } else if rng.uniform() < replace_probability {
                    tree.insert(&point, &mut rng);
                    tree.delete(rng.below(config.capacity as u64) as usize);
                }
            }

            *learned_rows += 1;
            score
        };
        rows.chunks_exact(config.feature_scales.len()).map(process_row).collect()
    }
}

impl Model for ForestModel {
    fn layout(&self) -> Option<serde_json::Value> {
        Some(
            self.config
                .preparation
                .layout(serde_json::json!({ "kind": "other", "score": "score" })),
        )
    }

    fn handle_request(
        &mut self,
        request: &InferenceRequest<'_>,
    ) -> Result<EncodedResponse, InferenceError> {
        let mut rows = self.config.preparation.parse_dense(request)?.values;
        // Check `Accept` first, so that a rejected request does not update the trees.
        request.negotiate_format(&[
            Format::Json,
            Format::JsonLines,
            Format::Csv,
            Format::RecordIo,
        ])?;

        self.config.scale_rows(&mut rows);
        let scores = match self.config.stream_window {
            0 => self.score_series(&rows)?,
            _ => self.score_and_learn(&rows),
        };
        request.build_response("scores", &[("score", OutputField::Numbers(&scores))])
    }
}
