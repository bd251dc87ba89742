//! The names of metrics in SageMaker's AutoML and in the algorithm `automl`.

use crate::error::{ApiError, Result};

/// SageMaker's name, ours, and the problem that has it. `classification` stands for both kinds.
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
/// The values of `ProblemType`, and ours.
const PROBLEMS: [(&str, &str); 3] = [
    ("BinaryClassification", "binary"),
    ("MulticlassClassification", "multiclass"),
    ("Regression", "regression"),
];
/// A metric that SageMaker reports, but does not take as an objective.
pub(super) const ONLY_REPORTED: &str = "LogLoss";

/// SageMaker's and our name of each metric that a problem has.
pub(super) fn metrics(problem: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let has_classes = matches!(problem, "binary" | "multiclass");
    let fits = move |of: &str| of == problem || (has_classes && of == "classification");
    METRICS.into_iter().filter(move |(.., of)| fits(of)).map(|(name, own, _)| (name, own))
}

/// Our problem for a `ProblemType`.
pub(super) fn problem(name: &str) -> Option<&'static str> {
    PROBLEMS.iter().find(|it| it.0 == name).map(|it| it.1)
}

/// The opposite.
pub(super) fn problem_type(problem: &str) -> Option<&'static str> {
    PROBLEMS.iter().find(|it| it.1 == problem).map(|it| it.0)
}

/// Our metric for an objective, and the problem: the one that is given, or else the one that has this objective.
pub(super) fn chosen(
    objective: &str,
    problem: Option<&'static str>,
) -> Result<(&'static str, &'static str)> {
    let implied = || METRICS.iter().find(|it| it.0 == objective && it.2 != "forecast");
    let problem = problem.or_else(|| implied().map(|it| it.2)).unwrap_or("regression");
    let found = metrics(problem).find(|(name, _)| *name == objective);
    // WAPE has the order of MAE, and is the quantile loss of the median.
    let searched = |own| if ["wape", "wql"].contains(&own) { "mae" } else { own };
    found.map(|(_, own)| (searched(own), problem)).ok_or_else(|| {
        let known = metrics(problem).map(|(name, _)| name).filter(|it| *it != ONLY_REPORTED);
        ApiError::validation(format!(
            "AutoMLJobObjective is {objective}, expected one for {}: {}",
            problem_type(problem).unwrap_or("a forecast"),
            Vec::from_iter(known).join(", ")
        ))
    })
}

/// The `Type` of an objective.
pub(super) fn direction(objective: &str) -> &'static str {
    let is_score = objective == "R2"
        || METRICS
            .iter()
            .any(|it| it.0 == objective && !["regression", "forecast"].contains(&it.2));
    if is_score { "Maximize" } else { "Minimize" }
}
