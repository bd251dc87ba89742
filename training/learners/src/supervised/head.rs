//! Turns a model's raw scores into prediction responses and evaluation metrics.

use api_job::chart::ModelChart;
use api_job::schema::MetricDirection::{Maximize, Minimize};
use api_job::schema::{MetricDirection, MetricSchema, metric};
use serde::{Deserialize, Serialize};
use tables::{EncodedResponse, InferenceError, InferenceRequest, OutputField, Preprocessor, Table};

use super::{PredictionTask, RowSample, SupervisedData, logistic_loss};
use crate::error::LearnError;
use crate::lanes::LaneExecutor;
use crate::learner::{Metrics, TrainedModel};
use crate::metrics::{
    ClassCounts, ConfusionMatrix, RegressionErrors, ScoreHistogram, accumulate_over_partitions,
};

/// The metrics `train:…` come from at most this many rows.
const MAX_TRAIN_METRIC_ROWS: u64 = 10_000;

/// Returns a task's metrics, in the order in which [`PredictionHead::evaluate_sample`] computes
/// them.
fn task_metrics(task: PredictionTask) -> &'static [(&'static str, MetricDirection, &'static str)] {
    match task {
        PredictionTask::Regression => &[
            ("mse", Minimize, "Regression: the mean squared error"),
            ("rmse", Minimize, "Regression: the root mean squared error"),
            ("absolute_loss", Minimize, "Regression: the mean absolute error"),
        ],
        PredictionTask::Binary => &[
            ("binary_classification_accuracy", Maximize, "Binary: the accuracy"),
            ("binary_f_beta", Maximize, "Binary: the F score of the positive class"),
            ("precision", Maximize, "Binary: the precision"),
            ("recall", Maximize, "Binary: the recall"),
            ("roc_auc_score", Maximize, "Binary: the area under the ROC curve"),
        ],
        PredictionTask::Multiclass => &[
            ("multiclass_accuracy", Maximize, "Multiclass: the accuracy"),
            ("multiclass_top_k_accuracy", Maximize, "Multiclass: the top-k accuracy"),
            ("dcg", Maximize, "Multiclass: the discounted cumulative gain"),
            ("macro_f_beta", Maximize, "Multiclass: the mean F score of the classes"),
            ("macro_precision", Maximize, "Multiclass: the mean precision of the classes"),
            ("macro_recall", Maximize, "Multiclass: the mean recall of the classes"),
        ],
    }
}

/// Returns the schemas of the loss metric and the tasks' metrics, for every channel.
pub(crate) fn metric_schemas(
    tasks: &[PredictionTask],
    loss: &str,
    description: &str,
) -> Vec<MetricSchema> {
    let mut definitions = vec![(loss, Minimize, description)];
    definitions.extend(tasks.iter().flat_map(|&task| task_metrics(task)));
    let train_description = format!("up to {MAX_TRAIN_METRIC_ROWS} training rows");

    let mut metrics = Vec::new();
    for (channel, rows_description) in
        [("validation", "`validation`"), ("test", "`test`"), ("train", &train_description)]
    {
        metrics.extend(definitions.iter().map(|(name, direction, description)| {
            metric(
                &format!("{channel}:{name}"),
                *direction,
                &format!("{description}, on {rows_description}."),
            )
        }));
    }
    metrics
}

/// A model's output for a batch of rows.
pub(crate) struct ScoredRows {
    /// [`PredictionHead::output_count`] predictions or logits per row.
    pub scores: Vec<f32>,
    pub labels: Vec<f32>,
    /// The loss, summed over the rows.
    pub loss_sum: f64,
}

/// Controls how metrics are computed.
pub(crate) struct MetricSettings {
    /// The metric name under which the mean of [`ScoredRows::loss_sum`] is reported.
    pub loss_metric: Option<&'static str>,
    pub f_beta: f64,
    pub top_k: usize,
}

/// The part of `model.json` shared by Linear Learner and Factorization Machines.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PredictionHead {
    pub preparation: Preprocessor,
    pub predictor_type: PredictionTask,
    /// In binary classification, a row is positive if its raw score exceeds this value.
    pub threshold: f32,
    /// Whether responses contain raw scores instead of probabilities.
    pub raw_scores: bool,
}

impl PredictionHead {
    /// Creates a head whose decision threshold is a probability of 0.5.
    pub fn new(data: &SupervisedData) -> Self {
        let preparation = data.train.preprocessor().clone();
        Self { preparation, predictor_type: data.task, threshold: 0.0, raw_scores: false }
    }

    /// Rejects a `model.json` whose class count does not match its task.
    pub fn validate(&self) -> Result<(), LearnError> {
        match (self.predictor_type, self.preparation.classes().len()) {
            (PredictionTask::Regression, _)
            | (PredictionTask::Binary, 2)
            | (PredictionTask::Multiclass, 2..) => Ok(()),
            (_, class_count) => {
                Err(format!("model.json: {class_count} classes do not match `predictor_type`")
                    .into())
            }
        }
    }

    /// Returns the number of scores per row.
    pub fn output_count(&self) -> usize {
        if self.predictor_type == PredictionTask::Multiclass {
            self.preparation.classes().len()
        } else {
            1
        }
    }

    fn predict_class(&self, scores: &[f32]) -> usize {
        match scores {
            [score] => usize::from(*score > self.threshold),
            _ => (0..scores.len())
                .fold(0, |best, index| if scores[index] > scores[best] { index } else { best }),
        }
    }

    /// Describes the model's input columns and the fields of [`PredictionHead::build_response`].
    pub fn layout(&self) -> serde_json::Value {
        self.preparation.layout(match self.predictor_type {
            PredictionTask::Regression => {
                serde_json::json!({ "kind": "regression", "score": "score" })
            }
            _ => serde_json::json!({
                "kind": "classification", "class": "predicted_label", "score": "score",
                "classes": self.preparation.classes(),
            }),
        })
    }

    /// Builds the response from the raw scores of the request's rows.
    pub fn build_response(
        &self,
        request: &InferenceRequest<'_>,
        mut scores: Vec<f32>,
    ) -> Result<EncodedResponse, InferenceError> {
        if self.predictor_type == PredictionTask::Regression {
            return request
                .build_response("predictions", &[("score", OutputField::Numbers(&scores))]);
        }

        let outputs = self.output_count();
        let mut classes = Vec::new();
        for row in scores.chunks_mut(outputs) {
            classes.push(self.predict_class(row) as u32);
            match row {
                // Non-finite scores are rejected when the response is encoded.
                _ if self.raw_scores || !row.iter().all(|score| score.is_finite()) => {}
                // With label 0, the gradient of the logistic loss is the sigmoid of the score.
                [score] => *score = logistic_loss(*score, 0.0).1,
                _ => ops::softmax_in_place(row, 1.0),
            }
        }

        let scores = if outputs == 1 {
            OutputField::Numbers(&scores)
        } else {
            OutputField::Vectors(&scores, outputs)
        };
        let classes = OutputField::Classes(&classes, self.preparation.classes());
        // SageMaker puts the label first in CSV responses.
        request.build_response("predictions", &[("predicted_label", classes), ("score", scores)])
    }

    /// Computes metrics for every channel, and a chart for the last one.
    pub fn evaluate_all_channels(
        &self,
        data: &SupervisedData,
        settings: &MetricSettings,
        lanes: &mut LaneExecutor<'_>,
        score_rows: impl Fn(&Table, &[u64]) -> Result<ScoredRows, LearnError> + Sync,
    ) -> Result<TrainedModel, LearnError> {
        let mut trained = TrainedModel::default();
        for (name, table) in data.named_tables() {
            let sample = RowSample::new(
                table.partition_rows(),
                if name == "train" { MAX_TRAIN_METRIC_ROWS } else { u64::MAX },
            );
            let (metrics, chart) =
                self.evaluate_sample(name, &sample, settings, lanes, &|rows| {
                    score_rows(table, rows)
                })?;
            trained.metrics.extend(metrics);
            trained.charts = vec![chart];
        }
        Ok(trained)
    }

    /// Computes the metrics and the chart for a sample of a channel.
    pub fn evaluate_sample(
        &self,
        channel: &str,
        sample: &RowSample,
        settings: &MetricSettings,
        lanes: &mut LaneExecutor<'_>,
        score_rows: &(dyn Fn(&[u64]) -> Result<ScoredRows, LearnError> + Sync),
    ) -> Result<(Metrics, ModelChart), LearnError> {
        let task = self.predictor_type;
        let outputs = self.output_count();
        let classes = self.preparation.classes();
        // This holds one histogram for binary classification, and is empty otherwise.
        let score_histograms =
            Vec::from_iter((task == PredictionTask::Binary).then(ScoreHistogram::new));
        // The three sums are the loss, the top-k hits and the discounted cumulative gain.
        let empty_tally = (
            (RegressionErrors::new(sample.rows), ConfusionMatrix::new(classes.len())),
            (score_histograms, vec![0.0; 3]),
        );
        let chunk_rows = ((1 << 20) / outputs as u64).clamp(1, 128);

        let ((errors, confusion), (score_histograms, sums)) = accumulate_over_partitions(
            lanes,
            &sample.sampled_rows_per_partition,
            chunk_rows,
            empty_tally,
            |positions, tally| {
                let ((errors, confusion), (score_histograms, sums)) = tally;
                let ScoredRows { scores, labels, loss_sum } =
                    score_rows(&sample.rows_at(positions.clone()))?;
                if let Some(invalid_score) = scores.iter().find(|score| !score.is_finite()) {
                    let advice = "check for huge values in it, or lower the learning rate";
                    return Err(format!(
                        "a row of channel `{channel}` has the score {invalid_score}: {advice}"
                    )
                    .into());
                }

                sums[0] += loss_sum;
                for ((position, scores), label) in positions.zip(scores.chunks(outputs)).zip(labels)
                {
                    let class = label as usize;
                    match task {
                        PredictionTask::Regression => errors.add(position, scores[0], label),
                        PredictionTask::Binary => score_histograms[0].add(scores[0], class == 1),
                        PredictionTask::Multiclass => {
                            let ahead_or_tied =
                                scores[..class].iter().filter(|it| **it >= scores[class]).count();
                            let rank = ahead_or_tied
                                + scores[class..].iter().filter(|it| **it > scores[class]).count();
                            sums[1] += f64::from(u8::from(rank < settings.top_k));
                            sums[2] += 1.0 / libm::log2(rank as f64 + 2.0);
                        }
                    }
                    if task != PredictionTask::Regression {
                        confusion.add(self.predict_class(scores), class);
                    }
                }
                Ok(())
            },
        )?;

        let mean = |index: usize| sums[index] / sample.rows as f64;
        let f_beta = |it: ClassCounts| it.f_beta(settings.f_beta);
        let values = match task {
            PredictionTask::Regression => vec![errors.mse(), errors.mse().sqrt(), errors.mae()],
            PredictionTask::Binary => {
                let class = confusion.class(1);
                let values =
                    [confusion.accuracy(), f_beta(class), class.precision(), class.recall()];
                values.into_iter().chain(score_histograms[0].auc()).collect()
            }
            PredictionTask::Multiclass => vec![
                confusion.accuracy(),
                mean(1),
                mean(2),
                confusion.macro_mean(f_beta),
                confusion.macro_mean(ClassCounts::precision),
                confusion.macro_mean(ClassCounts::recall),
            ],
        };

        let named_values = task_metrics(task)
            .iter()
            .map(|it| it.0)
            .zip(values)
            .chain(settings.loss_metric.zip(Some(mean(0))));
        let chart = match task {
            PredictionTask::Regression => errors.chart(channel),
            _ => confusion.chart(channel, |class| classes[class].clone()),
        };
        Ok((
            named_values.map(|(name, value)| (format!("{channel}:{name}"), value)).collect(),
            chart,
        ))
    }
}
