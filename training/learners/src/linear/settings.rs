//! The hyperparameters, channels and metrics of Linear Learner.

use api_job::schema::{
    AlgorithmSchema, Engine, Hyperparameter, HyperparameterValue, boolean, choice, float, integer,
    text,
};
use serde::Deserialize;

use super::loss::LossFunction;
use crate::supervised::{PredictionTask, SupervisedData, metric_schemas};

#[derive(Debug, Deserialize)]
pub(super) struct LinearSettings {
    pub predictor_type: PredictionTask,
    pub num_classes: Option<usize>,
    pub loss: Option<LossFunction>,
    pub epochs: Option<u64>,
    pub mini_batch_size: u64,
    pub num_models: Option<usize>,
    pub optimizer: Optimizer,
    pub learning_rate: Option<f32>,
    pub wd: Option<f32>,
    pub l1: f32,
    pub momentum: f32,
    pub beta_1: f32,
    pub beta_2: f32,
    pub use_lr_scheduler: bool,
    pub lr_scheduler_step: Option<u64>,
    pub lr_scheduler_factor: Option<f64>,
    pub lr_scheduler_minimum_lr: f32,
    pub early_stopping_patience: u32,
    pub early_stopping_tolerance: f32,
    pub use_bias: bool,
    pub bias_lr_mult: f32,
    pub bias_wd_mult: f32,
    pub init_method: Option<InitMethod>,
    pub init_scale: Option<f64>,
    pub init_sigma: Option<f64>,
    pub init_bias: Option<f32>,
    pub normalize_data: bool,
    pub normalize_label: bool,
    pub unbias_data: Option<bool>,
    pub unbias_label: Option<bool>,
    pub num_point_for_scaler: Option<u64>,
    pub positive_example_weight_mult: Option<HyperparameterValue>,
    pub balance_multiclass_weights: bool,
    pub binary_classifier_model_selection_criteria: SelectionCriterion,
    pub target_precision: f64,
    pub target_recall: f64,
    pub num_calibration_samples: u64,
    pub f_beta: f64,
    pub accuracy_top_k: usize,
    pub margin: f32,
    pub quantile: f32,
    pub huber_delta: f32,
    pub loss_insensitivity: f32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Optimizer {
    Adam,
    Sgd,
    Rmsprop,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum InitMethod {
    Uniform,
    Normal,
}

/// The metric that selects a binary classifier's best candidate and threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SelectionCriterion {
    Accuracy,
    F1,
    FBeta,
    PrecisionAtTargetRecall,
    RecallAtTargetPrecision,
    #[serde(alias = "cross_entropy_loss")]
    LossFunction,
}

pub(super) const LOSS_METRIC: &str = "objective_loss";

#[rustfmt::skip]
pub(super) fn schema() -> AlgorithmSchema {
    const COUNT_RANGE: (i64, i64) = (1, 1_000_000_000);
    const DECAY_RANGE: (f64, f64) = (0.0, 0.999_999);

    let tasks = ["binary_classifier", "multiclass_classifier", "regressor"];
    let losses = [
        "logistic", "hinge_loss", "softmax_loss", "squared_loss", "absolute_loss", "huber_loss", "quantile_loss",
        "eps_insensitive_squared_loss", "eps_insensitive_absolute_loss",
    ];
    let criteria = [
        "accuracy", "f1", "f_beta", "precision_at_target_recall", "recall_at_target_precision", "loss_function",
        "cross_entropy_loss",
    ];

    let positive_weight = text("positive_example_weight_mult", "1", "Binary: the weight of a positive row. A number, `balanced`, or `auto`, which tries several values across candidates.");
    let mut hyperparameters = vec![
        choice("predictor_type", &tasks, "The type of prediction task.").required(),
        integer("num_classes", 0, (1, 1_000_000), "Multiclass: the number of classes. `auto`: as many as `train` has.").auto(),
        choice("loss", &losses, "`auto`: `logistic` for two classes, `softmax_loss` for many, `squared_loss` for regression.").auto(),
        integer("epochs", 0, (1, 1_000_000), "Maximum passes over `train`. `auto`: 15, or for a small table enough for about 600 updates.").auto(),
        integer("mini_batch_size", 1000, COUNT_RANGE, "Maximum number of rows per update."),
        integer("num_models", 0, (1, 256), "Number of candidate models trained in parallel. `auto`: up to 16, fewer without `validation` and for large models.").auto(),
        choice("optimizer", &["adam", "sgd", "rmsprop"], "The optimizer."),
        float("learning_rate", 0.0, (1e-9, 1000.0), true, "The initial learning rate. `auto`: derived from the length of the rows, and the candidates try several values.").auto(),
        float("wd", 0.0, (0.0, 1e6), true, "The L2 penalty on the weights of normalised features. `auto`: 1 / rows (a hundredth of it for regression); with `validation`, the candidates try several.").auto(),
        float("l1", 0.0, (0.0, 1e6), true, "The L1 penalty. It makes weights exactly 0."),
        float("momentum", 0.9, DECAY_RANGE, false, "The momentum of `sgd`."),
        float("beta_1", 0.9, DECAY_RANGE, false, "The decay of the first moment of `adam`."),
        float("beta_2", 0.99, DECAY_RANGE, false, "The decay of the second moment of `adam` and `rmsprop`."),
        boolean("use_lr_scheduler", true, "Whether the learning rate decays: to 0 at the last epoch, unless `lr_scheduler_step` or `lr_scheduler_factor` is set."),
        integer("lr_scheduler_step", 0, COUNT_RANGE, "Updates between two reductions of the learning rate; 100 if only the factor is set.").auto(),
        float("lr_scheduler_factor", 0.0, (1e-9, 1.0), false, "Multiplier for the learning rate at each reduction; 0.99 if only the step is set.").auto(),
        float("lr_scheduler_minimum_lr", 0.0, (0.0, 1000.0), true, "The minimum learning rate."),
        integer("early_stopping_patience", 3, (1, 1_000_000), "Training ends after this many epochs without a better loss."),
        float("early_stopping_tolerance", 0.001, (0.0, 1.0), true, "The minimum relative decrease in loss that counts as an improvement."),
        boolean("use_bias", true, "Whether the model has an intercept."),
        float("bias_lr_mult", 1.0, (0.0, 1e6), true, "The intercept's learning rate, as a multiple of `learning_rate`."),
        float("bias_wd_mult", 0.0, (0.0, 1e6), true, "The intercept's penalty, as a multiple of `wd`."),
        choice("init_method", &["uniform", "normal"], "The distribution of the initial weights. `auto`: zeros, unless `init_scale` or `init_sigma` is set.").auto(),
        float("init_scale", 0.0, (0.0, 1e6), true, "The bound of `uniform`. `auto`: 0.07.").auto(),
        float("init_sigma", 0.0, (0.0, 1e6), true, "The standard deviation of `normal`. `auto`: 0.01.").auto(),
        float("init_bias", 0.0, (-1e9, 1e9), false, "The initial intercept. `auto`: derived from the class frequencies.").auto(),
        boolean("normalize_data", true, "Whether features are divided by their standard deviation."),
        boolean("normalize_label", true, "Regression: whether the label is divided by its standard deviation."),
        boolean("unbias_data", true, "Whether the mean of each feature is subtracted. `auto`: same as `use_bias`.").auto(),
        boolean("unbias_label", true, "Regression: whether the mean of the label is subtracted. `auto`: same as `use_bias`.").auto(),
        integer("num_point_for_scaler", 0, COUNT_RANGE, "Number of rows used to compute means and standard deviations. `auto`: all.").auto(),
        Hyperparameter { tunable: true, ..positive_weight },
        boolean("balance_multiclass_weights", false, "Multiclass: whether each class has the same weight in the loss."),
        choice("binary_classifier_model_selection_criteria", &criteria, "Binary: the metric that selects the candidate and its threshold."),
        float("target_precision", 0.8, (0.0, 1.0), false, "The target precision for `recall_at_target_precision`."),
        float("target_recall", 0.8, (0.0, 1.0), false, "The target recall for `precision_at_target_recall`."),
        integer("num_calibration_samples", 100_000, COUNT_RANGE, "Maximum number of rows used to choose the threshold, unless they have only one class."),
        float("f_beta", 1.0, (1e-6, 1e6), false, "The weight of recall in F scores."),
        integer("accuracy_top_k", 3, (1, 1_000_000), "The k of `multiclass_top_k_accuracy`."),
        float("margin", 1.0, (0.0, 1e6), false, "The margin of `hinge_loss`."),
        float("quantile", 0.5, (1e-6, 0.999_999), false, "The fraction of labels that `quantile_loss` puts below the prediction."),
        float("huber_delta", 1.0, (1e-9, 1e9), true, "The error of the normalised label at which `huber_loss` becomes linear."),
        float("loss_insensitivity", 0.01, (0.0, 1e9), true, "The error of the normalised label that the `eps_insensitive` losses ignore."),
    ];
    hyperparameters.extend(tables::hyperparameters());

    AlgorithmSchema {
        name: "linear-learner".into(),
        description: "Linear regression and classification of tables, dense or sparse.".into(),
        hyperparameters,
        channels: SupervisedData::channel_schemas("Rows used to select the epoch, the candidate and the threshold."),
        metrics: metric_schemas(&[PredictionTask::Regression, PredictionTask::Binary, PredictionTask::Multiclass], LOSS_METRIC, "The mean of `loss` without penalties"),
        request_types: tables::request_content_types(),
        engine: Engine::Learner,
    }
}
