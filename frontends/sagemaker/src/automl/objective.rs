//! Maps metric names between SageMaker AutoML and the native `automl` algorithm.

use crate::error::{ApiError, Result};

/// (SageMaker name, native name, problem type). `classification` covers both binary and multiclass.
const METRICS: [(&str, &str, &str); 18] = [
    ("Accuracy", "accuracy", "classification"),
    ("BalancedAccuracy", "balanced_accuracy", "classification"),
    ("LogLoss", "log_loss", "classification"),
    ("AUC", "auc", "binary"),
    ("F1", "f1", "binary"),
    ("Precision", "precision", "binary"),
    ("Recall", "recall", "binary"),
    ("F1macro", "f1", "multiclass"),
    ("PrecisionMacro", "precision", "multiclass"),
    ("RecallMacro", "recall", "multiclass"),
    ("MAE", "mae", "regression"),
    ("MSE", "mse", "regression"),
    ("R2", "r2", "regression"),
    ("RMSE", "rmse", "regression"),
    ("AverageWeightedQuantileLoss", "wql", "forecast"),
    ("MAE", "mae", "forecast"),
    ("RMSE", "rmse", "forecast"),
    ("WAPE", "wape", "forecast"),
];
/// (SageMaker `ProblemType`, native name).
const PROBLEM_TYPES: [(&str, &str); 3] = [
    ("BinaryClassification", "binary"),
    ("MulticlassClassification", "multiclass"),
    ("Regression", "regression"),
];
/// A metric that SageMaker reports, but does not take as an objective.
pub(super) const REPORT_ONLY_METRIC: &str = "LogLoss";

/// Returns the SageMaker and native names of a problem type's metrics.
pub(super) fn metrics_for(problem: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let is_classification = matches!(problem, "binary" | "multiclass");
    let applies = move |metric_problem: &str| {
        metric_problem == problem || (is_classification && metric_problem == "classification")
    };
    METRICS
        .into_iter()
        .filter(move |(.., metric_problem)| applies(metric_problem))
        .map(|(name, native_name, _)| (name, native_name))
}

/// Converts a SageMaker `ProblemType` to its native name.
pub(super) fn to_native_problem(name: &str) -> Option<&'static str> {
    PROBLEM_TYPES.iter().find(|it| it.0 == name).map(|it| it.1)
}

/// Converts a native problem name to a SageMaker `ProblemType`.
pub(super) fn to_sagemaker_problem(problem: &str) -> Option<&'static str> {
    PROBLEM_TYPES.iter().find(|it| it.1 == problem).map(|it| it.0)
}

/// Returns the native metric for `objective`, and the problem type, which is inferred from the
/// objective if not given.
pub(super) fn resolve(
    objective: &str,
    problem: Option<&'static str>,
) -> Result<(&'static str, &'static str)> {
    let implied_entry = || METRICS.iter().find(|it| it.0 == objective && it.2 != "forecast");
    let problem = problem.or_else(|| implied_entry().map(|it| it.2)).unwrap_or("regression");
    let metric = metrics_for(problem).find(|(name, _)| *name == objective);

    // The search optimizes MAE in place of these two metrics. WAPE ranks models as MAE does, and
    // the weighted quantile loss at the median equals WAPE.
    let search_metric =
        |native_name| if ["wape", "wql"].contains(&native_name) { "mae" } else { native_name };
    metric.map(|(_, native_name)| (search_metric(native_name), problem)).ok_or_else(|| {
        let valid_objectives =
            metrics_for(problem).map(|(name, _)| name).filter(|it| *it != REPORT_ONLY_METRIC);
        ApiError::validation(format!(
            "AutoMLJobObjective is {objective}, expected one for {}: {}",
            to_sagemaker_problem(problem).unwrap_or("a forecast"),
            Vec::from_iter(valid_objectives).join(", ")
        ))
    })
}

/// Returns an objective's `Type`: `Maximize` or `Minimize`.
pub(super) fn direction(objective: &str) -> &'static str {
    let is_score = objective == "R2"
        || METRICS
            .iter()
            .any(|it| it.0 == objective && !["regression", "forecast"].contains(&it.2));
    if is_score { "Maximize" } else { "Minimize" }
}
