//! A trained forest, and its answers.

use rayon::prelude::*;
use serde::{Deserialize, Serialize};
use tables::{Answer, Field, Format, Preparation, Refusal, Request};

use super::score::scores;
use super::tree::{Cut, PAD, Tree};
use crate::error::LearnError;
use crate::learner::{Model, Saved};
use crate::random::Random;

/// Most values in the samples of all trees. The boxes take 16 bytes for each.
const VALUES_MAX: usize = 1 << 27;
const WIDTH_MAX: usize = 100_000;
/// Values are cut off here, so that the sum of a box's ranges is finite.
const LARGEST: f32 = 1e30;

/// What `model.json` holds.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Shape {
    pub preparation: Preparation,
    pub trees: usize,
    /// The points that each tree has after training.
    pub samples: usize,
    /// The points that it may have on a stream.
    pub capacity: usize,
    pub shingle: usize,
    pub stream_window: u64,
    /// Each feature is multiplied by one.
    pub factors: Vec<f32>,
    pub seed: u64,
}

impl Shape {
    /// The values of a point, without padding.
    pub fn values(&self) -> usize {
        self.preparation.features().saturating_mul(self.shingle)
    }

    pub fn width(&self) -> usize {
        self.values().next_multiple_of(PAD)
    }

    /// The points that are scored together.
    pub fn block(&self) -> usize {
        ((1 << 16) / self.width()).clamp(256, 2048)
    }

    pub fn check(&self) -> Result<(), String> {
        let (Self { trees, samples, capacity, .. }, values) = (self, self.values());
        if values > WIDTH_MAX {
            return Err(format!(
                "a point has {values} values (features × `shingle_size`), expected at most {WIDTH_MAX}"
            ));
        }
        if trees.saturating_mul(*capacity).saturating_mul(self.width()) > VALUES_MAX {
            return Err(format!(
                "{trees} trees of {capacity} points of {values} values hold more than {VALUES_MAX} values: \
                 lower `num_trees` or `num_samples_per_tree`"
            ));
        }
        let fits = self.factors.len() == self.preparation.features() && samples <= capacity;
        if !fits || [*trees, *samples, values].contains(&0) {
            return Err("model.json: the sizes of the forest do not fit each other".into());
        }
        Ok(())
    }

    /// Scales rows in place.
    pub fn scale(&self, rows: &mut [f32]) {
        for row in rows.chunks_exact_mut(self.factors.len()) {
            for (value, factor) in row.iter_mut().zip(&self.factors) {
                *value = (*value * factor).clamp(-LARGEST, LARGEST);
            }
        }
    }

    /// A padded point for every `stride` values: the number of features for all shingles of some rows.
    pub fn points(&self, values: &[f32], stride: usize) -> Vec<f32> {
        let (windows, width) = (values.windows(self.values()).step_by(stride), self.width());
        let mut points = vec![0.0; windows.len() * width];
        for (point, window) in points.chunks_exact_mut(width).zip(windows) {
            point[..window.len()].copy_from_slice(window);
        }
        points
    }

    /// The trees of the tensors `points` and `cuts`.
    pub fn forest(&self, points: &[f32], cuts: &[f32]) -> Result<Vec<Tree>, LearnError> {
        let trees = points.par_chunks(self.samples * self.values());
        let trees = trees.zip(cuts.par_chunks(2 * self.samples)).map(|(points, cuts)| {
            let mut points = self.points(points, self.values());
            points.iter_mut().for_each(|value| *value = value.clamp(-LARGEST, LARGEST));
            let mut cuts = cuts.chunks_exact(2);
            Tree::grow(&points, self.width(), |_, _| {
                cuts.next().map(|cut| Cut { feature: cut[0] as u32, value: cut[1] })
            })
        });
        let trees: Option<_> = trees.collect();
        Ok(trees.ok_or("model.safetensors: the cuts do not divide the points".to_owned())?)
    }
}

pub(super) struct Forest {
    shape: Shape,
    trees: Vec<Tree>,
    /// On a stream, the rows before the next one in its shingle.
    recent: Vec<f32>,
    /// The rows that it has learned from requests.
    learned: u64,
}

impl Forest {
    pub fn load(saved: &Saved<'_>) -> Result<Self, LearnError> {
        let shape: Shape = saved.parameters()?;
        shape.check()?;
        let points = saved.tensor("points", &[shape.trees, shape.samples, shape.values()])?;
        let trees =
            shape.forest(&points, &saved.tensor("cuts", &[shape.trees, shape.samples, 2])?)?;
        let last = saved.tensor("last", &[shape.shingle, shape.factors.len()])?;
        Ok(Self { recent: last[shape.factors.len()..].to_vec(), shape, trees, learned: 0 })
    }

    /// The rows are a series of their own. Those before the end of the first shingle get its score.
    fn score(&self, rows: &[f32]) -> Result<Vec<f32>, Refusal> {
        let (shape, features) = (&self.shape, self.shape.factors.len());
        let (count, shingle) = (rows.len() / features, shape.shingle);
        if count < shingle {
            return Err(Refusal::Mistake(format!(
                "the request has {count} rows, expected at least {shingle}: the model scores shingles of \
                 {shingle} consecutive rows"
            )));
        }
        let blocks = (0..count + 1 - shingle).into_par_iter().step_by(shape.block());
        let blocks = blocks.flat_map_iter(|first| {
            let end = count.min(first + shape.block() + shingle - 1);
            scores(&self.trees, &shape.points(&rows[first * features..end * features], features))
        });
        let found: Vec<f32> = blocks.collect();
        Ok([vec![found[0]; shingle - 1], found].concat())
    }

    /// Scores each row, and then learns it. The result does not depend on how the rows are divided into requests.
    fn score_and_learn(&mut self, rows: &[f32]) -> Vec<f32> {
        let Self { shape, trees, recent, learned } = self;
        let chance = shape.capacity as f64 / shape.stream_window as f64;
        let each = |row: &[f32]| {
            recent.extend(row);
            let point = shape.points(recent, 1);
            recent.drain(..row.len());
            let score = scores(trees, &point)[0];
            let mut random = Random::new(shape.seed, "stream", &[*learned]);
            for tree in trees.iter_mut() {
                if tree.sample.len() < shape.capacity {
                    tree.insert(&point, &mut random);
                } else if random.unit() < chance {
                    tree.insert(&point, &mut random);
                    tree.delete(random.below(shape.capacity as u64) as usize);
                }
            }
            *learned += 1;
            score
        };
        rows.chunks_exact(shape.factors.len()).map(each).collect()
    }
}

impl Model for Forest {
    fn layout(&self) -> Option<serde_json::Value> {
        Some(
            self.shape.preparation.layout(serde_json::json!({ "kind": "other", "score": "score" })),
        )
    }

    fn answer(&mut self, request: &Request<'_>) -> Result<Answer, Refusal> {
        let mut rows = self.shape.preparation.dense(request)?.values;
        // A request that is refused must teach nothing.
        request.accepted(&[Format::Json, Format::JsonLines, Format::Csv, Format::RecordIo])?;
        self.shape.scale(&mut rows);
        let scores = match self.shape.stream_window {
            0 => self.score(&rows)?,
            _ => self.score_and_learn(&rows),
        };
        request.answer("scores", &[("score", Field::Numbers(&scores))])
    }
}
