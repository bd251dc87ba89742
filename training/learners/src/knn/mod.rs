//! k nearest neighbours: a row gets the label of the most similar rows in a sample.

mod index;
mod model;
mod sketch;
mod training;

use api_job::schema::{AlgorithmSchema, Direction, Engine, choice, ignored, integer, metric};
use serde::Deserialize;

use crate::geometry::channels;
use crate::{Job, LearnError, Learner, Method, Model, Saved};

/// The algorithm `knn`.
pub(crate) struct Knn;

#[derive(Deserialize)]
struct Settings {
    k: usize,
    predictor_type: String,
    sample_size: Option<usize>,
    index_metric: model::Metric,
    dimension_reduction_type: String,
    dimension_reduction_target: Option<usize>,
}

impl Method for Knn {
    fn schema(&self) -> AlgorithmSchema {
        const EXACT: &str = "The search is always exact.";
        let own = [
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
                "What makes rows similar: a small distance, a large inner product, or a small angle.",
            ),
            choice(
                "dimension_reduction_type",
                &["none", "sign", "fjlt"],
                "Shortens rows by a matrix of random signs, or by a Johnson-Lindenstrauss \
                 transform with a Hadamard matrix.",
            ),
            integer(
                "dimension_reduction_target",
                1,
                (1, 1_000_000),
                "The length of shortened rows. A reduction needs it.",
            )
            .auto(),
            ignored("index_type", EXACT),
            ignored("faiss_index_ivf_nlists", EXACT),
            ignored("faiss_index_pq_m", EXACT),
            ignored("mini_batch_size", "The sample does not depend on batches."),
        ];
        const OWN: &str = "Without `test`: the same for up to 1,000 rows of the sample, each \
                           predicted from the others.";
        AlgorithmSchema {
            name: "knn".into(),
            description: "Predicts a class or a number from the most similar training rows.".into(),
            hyperparameters: own.into_iter().chain(tables::hyperparameters()).collect(),
            channels: channels("Rows with labels."),
            metrics: vec![
                metric("test:accuracy", Direction::Maximize, "The share of right classes."),
                metric("train:accuracy", Direction::Maximize, OWN),
                metric("test:mse", Direction::Minimize, "The mean squared error of a regressor."),
                metric("train:mse", Direction::Minimize, OWN),
            ],
            request_types: tables::request_types(),
            engine: Engine::Learner,
        }
    }

    fn open(&self, job: &Job<'_>) -> Result<Box<dyn Learner>, LearnError> {
        Ok(Box::new(training::Sampling::new(job)?))
    }

    fn load(&self, saved: &Saved<'_>) -> Result<Box<dyn Model>, LearnError> {
        Ok(Box::new(model::Neighbours::load(saved)?))
    }
}
