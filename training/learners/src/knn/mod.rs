//! k-nearest neighbours: predicts a row's label from the most similar rows in a sample of the
//! training data.

mod index;
mod model;
mod sketch;
mod training;

use api_job::schema::{AlgorithmSchema, Engine, MetricDirection, choice, ignored, integer, metric};
use serde::Deserialize;

use crate::geometry::train_and_test_channels;
use crate::{JobContext, LearnError, Learner, LearningAlgorithm, Model, SavedModel};

/// The `knn` algorithm.
pub(crate) struct Knn;

#[derive(Deserialize)]
struct KnnSettings {
    k: usize,
    predictor_type: String,
    sample_size: Option<usize>,
    index_metric: model::IndexMetric,
    dimension_reduction_type: String,
    dimension_reduction_target: Option<usize>,
}

impl LearningAlgorithm for Knn {
    fn schema(&self) -> AlgorithmSchema {
        const EXACT_SEARCH_NOTE: &str = "The search is always exact.";
        let knn_hyperparameters = [
            choice(
                "predictor_type",
                &["classifier", "regressor"],
                "Whether the neighbours vote on a class, or their labels are averaged.",
            )
            .required(),
            integer("k", 5, (1, 10_000), "The number of neighbours."),
            integer(
                "sample_size",
                1,
                (1, i64::from(i32::MAX)),
                "The number of random rows that the model keeps; auto: all, up to 1 GiB.",
            )
            .auto(),
            choice(
                "index_metric",
                &["L2", "INNER_PRODUCT", "COSINE"],
                "The similarity metric: a small distance, a large inner product, or a small angle.",
            ),
            choice(
                "dimension_reduction_type",
                &["none", "sign", "fjlt"],
                "Reduces the dimension with a matrix of random signs, or with a \
                 Johnson-Lindenstrauss transform with a Hadamard matrix.",
            ),
            integer(
                "dimension_reduction_target",
                1,
                (1, 1_000_000),
                "The target dimension. Required for dimension reduction.",
            )
            .auto(),
            ignored("index_type", EXACT_SEARCH_NOTE),
            ignored("faiss_index_ivf_nlists", EXACT_SEARCH_NOTE),
            ignored("faiss_index_pq_m", EXACT_SEARCH_NOTE),
            ignored("mini_batch_size", "The sample does not depend on batches."),
        ];

        const LEAVE_ONE_OUT_NOTE: &str = "Without `test`: the same metric on up to 1,000 rows of the sample, \
                           each predicted from the others.";
        AlgorithmSchema {
            name: "knn".into(),
            description: "Predicts a class or a number from the most similar training rows.".into(),
            hyperparameters: knn_hyperparameters
                .into_iter()
                .chain(tables::hyperparameters())
                .collect(),
            channels: train_and_test_channels("Rows with labels."),
            metrics: vec![
                metric(
                    "test:accuracy",
                    MetricDirection::Maximize,
                    "The fraction of rows classified correctly.",
                ),
                metric("train:accuracy", MetricDirection::Maximize, LEAVE_ONE_OUT_NOTE),
                metric(
                    "test:mse",
                    MetricDirection::Minimize,
                    "The mean squared error of a regressor.",
                ),
                metric("train:mse", MetricDirection::Minimize, LEAVE_ONE_OUT_NOTE),
            ],
            request_types: tables::request_content_types(),
            engine: Engine::Learner,
        }
    }

    fn can_stream(&self, channel: &str) -> bool {
        channel == "train"
    }

    fn open(&self, job: &JobContext<'_>) -> Result<Box<dyn Learner>, LearnError> {
        Ok(Box::new(training::KnnLearner::new(job)?))
    }

    fn load(&self, saved: &SavedModel<'_>) -> Result<Box<dyn Model>, LearnError> {
        Ok(Box::new(model::KnnModel::load(saved)?))
    }
}
