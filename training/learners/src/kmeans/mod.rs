//! K-Means clustering: finds `k` centres that minimize each row's distance to its nearest one.

mod centres;
mod model;
mod plan;
mod seeding;
mod training;

use api_job::schema::{
    AlgorithmSchema, Engine, MetricDirection, choice, float, ignored, integer, metric,
};
use serde::Deserialize;

use crate::geometry::train_and_test_channels;
use crate::{JobContext, LearnError, Learner, LearningAlgorithm, Model, SavedModel};

/// The `kmeans` algorithm.
pub(crate) struct KMeans;

#[derive(Deserialize)]
struct KMeansSettings {
    k: usize,
    init_method: String,
    epochs: Option<u64>,
    mini_batch_size: u64,
    half_life_time_size: u64,
    local_lloyd_max_iter: u64,
    local_lloyd_tol: f32,
    local_lloyd_num_trials: Option<u64>,
}

impl LearningAlgorithm for KMeans {
    fn schema(&self) -> AlgorithmSchema {
        let kmeans_hyperparameters = [
            integer("k", 2, (1, 1_000_000), "The number of clusters.").required(),
            choice(
                "init_method",
                &["kmeans++", "random"],
                "How the initial centres are chosen. SageMaker's default is `random`.",
            ),
            integer(
                "epochs",
                1,
                (1, 10_000),
                "Passes in mini-batches; auto: enough for 3,000 rows per centre and for 60 \
                 batches, but at most 30. SageMaker's default is 1.",
            )
            .auto(),
            integer("mini_batch_size", 5000, (1, 1_000_000), "Rows in a mini-batch."),
            integer(
                "half_life_time_size",
                0,
                (0, i64::from(i32::MAX)),
                "A row's weight in its centre halves after this many more rows; 0: the half-life \
                 grows with the rows seen.",
            ),
            integer(
                "local_lloyd_max_iter",
                300,
                (1, 100_000),
                "Maximum iterations of Lloyd's algorithm on the sample.",
            ),
            float(
                "local_lloyd_tol",
                1e-4,
                (0.0, 1.0),
                false,
                "Lloyd's algorithm stops when an iteration lowers the loss by at most this fraction.",
            ),
            integer(
                "local_lloyd_num_trials",
                1,
                (1, 100),
                "Restarts on the sample, of which the best is kept; auto: 10 for small problems, \
                 down to 1 for large ones.",
            )
            .auto(),
            ignored("local_lloyd_init_method", "`init_method` chooses the initial centres."),
            ignored("extra_center_factor", "Training keeps exactly `k` centres."),
            ignored("eval_metrics", "Both msd and ssd are always reported."),
        ];

        let metrics = ["train", "test"].into_iter().flat_map(|channel| {
            [("msd", "mean"), ("ssd", "sum")].map(|(name, aggregate)| {
                let description =
                    format!("The {aggregate} of the squared distances to the centres.");
                metric(&format!("{channel}:{name}"), MetricDirection::Minimize, &description)
            })
        });

        AlgorithmSchema {
            name: "kmeans".into(),
            description: "Groups similar rows into clusters.".into(),
            hyperparameters: kmeans_hyperparameters
                .into_iter()
                .chain(tables::hyperparameters())
                .collect(),
            channels: train_and_test_channels("Rows without labels."),
            metrics: metrics.collect(),
            request_types: tables::request_content_types(),
            engine: Engine::Learner,
        }
    }

    fn can_stream(&self, _channel: &str) -> bool {
        true
    }

    fn open(&self, job: &JobContext<'_>) -> Result<Box<dyn Learner>, LearnError> {
        Ok(Box::new(training::KMeansLearner::new(plan::KMeansPlan::new(job)?)))
    }

    fn load(&self, saved: &SavedModel<'_>) -> Result<Box<dyn Model>, LearnError> {
        Ok(Box::new(model::KMeansModel::load(saved)?))
    }
}
