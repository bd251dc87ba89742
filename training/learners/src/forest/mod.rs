//! Random Cut Forest: anomaly scores for rows, for shingles (sliding windows) of a series, and for
//! a stream of requests.

mod model;
mod score;
mod simd;
#[cfg(test)]
mod tests;
mod train;
mod tree;

use api_job::schema::{
    AlgorithmSchema, Engine, MetricDirection, boolean, channel, ignored, integer, metric,
};

use crate::error::LearnError;
use crate::job::JobContext;
use crate::learner::{Learner, LearningAlgorithm, Model, SavedModel};

const METRICS: [(&str, &str); 6] = [
    (
        "test:accuracy",
        "Fraction of rows classified correctly. A score over 3 standard deviations above the mean is an anomaly.",
    ),
    ("test:precision", "Fraction of reported anomalies that are true anomalies."),
    ("test:recall", "Fraction of true anomalies that are reported."),
    ("test:f1", "Harmonic mean of precision and recall."),
    ("test:auc", "Area under the ROC curve of the scores."),
    ("test:best_f1", "F1 at the best threshold for `test`: `best_threshold` in model.json."),
];

pub(crate) struct RandomCutForest;

impl LearningAlgorithm for RandomCutForest {
    fn schema(&self) -> AlgorithmSchema {
        let forest_hyperparameters = [
            integer(
                "num_trees",
                100,
                (1, 1000),
                "Number of trees. More trees give more stable scores.",
            ),
            integer(
                "num_samples_per_tree",
                256,
                (1, 2048),
                "Number of rows sampled for each tree.",
            ),
            integer(
                "shingle_size",
                1,
                (1, 10_000),
                "Consecutive rows that form one point, so that an unusual shape in a series is an anomaly.",
            ),
            boolean(
                "standardize",
                false,
                "Divide each feature by its standard deviation. Otherwise features with large ranges get most cuts.",
            ),
            integer(
                "stream_window",
                0,
                (0, 1 << 40),
                "If above 0, a replica scores each row of a request and then learns from it. The trees remember about this many recent rows.",
            ),
            ignored("eval_metrics", "All metrics are computed."),
            ignored("mini_batch_size", "The trees are grown from samples, not from batches."),
        ];

        AlgorithmSchema {
            name: "randomcutforest".into(),
            description: "Computes anomaly scores for rows or time series segments.".into(),
            hyperparameters: forest_hyperparameters
                .into_iter()
                .chain(tables::hyperparameters())
                .collect(),
            channels: vec![
                channel("train", tables::CONTENT_TYPES, "Rows without labels."),
                channel(
                    "test",
                    tables::CONTENT_TYPES,
                    "Rows with the label 1 for an anomaly, or 0.",
                ),
            ],
            metrics: METRICS
                .map(|(name, text)| metric(name, MetricDirection::Maximize, text))
                .into(),
            request_types: tables::request_content_types(),
            engine: Engine::Learner,
        }
    }

    fn can_stream(&self, channel: &str) -> bool {
        channel == "train"
    }

    fn open(&self, job: &JobContext<'_>) -> Result<Box<dyn Learner>, LearnError> {
        Ok(Box::new(train::ForestLearner::open(job)?))
    }

    fn load(&self, saved: &SavedModel<'_>) -> Result<Box<dyn Model>, LearnError> {
        Ok(Box::new(model::ForestModel::load(saved)?))
    }
}
