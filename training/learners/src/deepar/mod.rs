//! DeepAR (Salinas, Flunkert and Gasthaus, 2017): probabilistic forecasts for many time series from
//! a single LSTM.

mod calendar;
mod dataset;
mod evaluate;
mod forecast;
mod likelihood;
mod model;
mod network;
mod series;
mod setup;
#[cfg(test)]
mod tests;
mod train;
mod window;

use api_job::schema::{
    AUTO, AlgorithmSchema, Engine, MetricDirection, channel, choice, float, integer, metric, text,
};

use crate::error::LearnError;
use crate::job::JobContext;
use crate::learner::{Learner, LearningAlgorithm, Model, SavedModel};

/// The format is detected from each file's content. `json`, `json.gz` and `parquet` are SageMaker's
/// names.
const CONTENT_TYPES: &[&str] = &[
    "application/jsonlines",
    "application/json",
    "application/x-parquet",
    "json",
    "json.gz",
    "parquet",
];

fn quantile_metric_name(level: f64) -> String {
    format!("test:wQuantileLoss[{level}]")
}

pub(crate) struct DeepAr;

impl LearningAlgorithm for DeepAr {
    fn schema(&self) -> AlgorithmSchema {
        let likelihoods =
            ["student-T", "gaussian", "negative-binomial", "beta", "deterministic-L1"];
        let hyperparameters = vec![
            text("time_freq", "", "Time between two values: s, min, H, D, W, M, Q or Y, or a multiple such as `5min`.").required(),
            integer("prediction_length", 1, (1, 10_000), "Number of time steps to forecast.").required(),
            integer("context_length", 1, (1, 10_000), "Time steps that the network reads before it forecasts; `auto`: `prediction_length`. Lags reach further back.").auto(),
            choice("likelihood", &likelihoods, "Distribution of a value: `negative-binomial` for counts, `beta` for proportions, `deterministic-L1` for one path without uncertainty."),
            integer("epochs", 50, (1, 100_000), "Maximum number of epochs. SageMaker has no default."),
            integer("num_batches_per_epoch", 1, (1, 1_000_000), "Batches in an epoch; `auto`: one window for each series, and at least 25 batches.").auto(),
            integer("mini_batch_size", 128, (1, 10_000), "Random windows in a batch."),
            float("learning_rate", 1e-3, (1e-7, 1.0), true, "Learning rate for Adam."),
            integer("early_stopping_patience", 1, (1, 100_000), "Stop after this many epochs without a lower loss, and keep the best epoch; `auto`: never.").auto(),
            integer("num_cells", 40, (1, 1024), "Cells in each layer."),
            integer("num_layers", 2, (1, 16), "Layers of the LSTM."),
            float("dropout_rate", 0.1, (0.0, 0.9), false, "Dropout probability between layers."),
            text("cardinality", AUTO, "Number of categories for each entry of `cat`, such as `[2, 30]`; `auto`: as in the data; `ignore`: `cat` is not used."),
            integer("embedding_dimension", 10, (1, 1000), "Size of the embedding learned for each category."),
            text("num_dynamic_feat", AUTO, "Number of features in `dynamic_feat`; `auto`: as in the data; `ignore`: they are not used."),
            integer("num_eval_samples", 100, (1, model::MAX_SAMPLES as i64), "Number of sample paths drawn for each series in `test`."),
            text("test_quantiles", "[0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9]", "Quantiles whose loss is measured."),
        ];

        let metrics = [
            (
                "test:mean_wQuantileLoss",
                "Mean of the weighted quantile losses of `test_quantiles`.",
            ),
            ("test:RMSE", "Root mean squared error of the mean forecast."),
            (
                "test:seasonal_naive_wQuantileLoss",
                "Mean weighted quantile loss of repeating the last day, week or year.",
            ),
            (
                "train:epoch_loss",
                "Mean loss of an epoch: the negative log-likelihood of the scaled values.",
            ),
            ("train:final_loss", "Mean loss of the epoch that produced the model."),
        ];
        let quantile_metrics = (1..10).map(|tenth| {
            let description = "Twice the pinball loss of this quantile, divided by the sum of the absolute true values.";
            metric(&quantile_metric_name(f64::from(tenth) / 10.0), MetricDirection::Minimize, description)
        });
        let metrics =
            metrics.map(|(name, description)| metric(name, MetricDirection::Minimize, description));

        AlgorithmSchema {
            name: "forecasting-deepar".into(),
            description: "Forecasts many related time series, with quantiles.".into(),
            hyperparameters,
            channels: vec![
                channel(
                    "train",
                    CONTENT_TYPES,
                    "Series with `start` and `target`, and optionally `cat` and `dynamic_feat`.",
                ),
                channel(
                    "test",
                    CONTENT_TYPES,
                    "Series whose last `prediction_length` values are forecast and evaluated.",
                ),
            ],
            metrics: metrics.into_iter().chain(quantile_metrics).collect(),
            request_types: vec!["application/json".into(), "application/jsonlines".into()],
            engine: Engine::Learner,
        }
    }

    fn open(&self, job: &JobContext<'_>) -> Result<Box<dyn Learner>, LearnError> {
        Ok(Box::new(train::DeepArLearner::open(job)?))
    }

    fn load(&self, saved: &SavedModel<'_>) -> Result<Box<dyn Model>, LearnError> {
        Ok(Box::new(model::DeepArModel::load(saved)?))
    }
}
