//! Linear Learner's *candidates*: models with different hyperparameters that train together, of
//! which the best is selected.

use api_job::schema::HyperparameterValue;
use serde::Serialize;

use super::settings::{LinearSettings, Optimizer, SelectionCriterion};
use crate::metrics::ClassCounts;
use crate::supervised::{PredictionTask, SupervisedData};

/// The hyperparameters in which candidates differ.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Candidate {
    pub learning_rate: f32,
    /// Weight decay (the L2 penalty).
    pub wd: f32,
    pub positive_example_weight_mult: f32,
}

/// Builds the candidates. The first uses the job's values or the default guesses, and the others
/// vary the settings that are `auto`.
pub(super) fn build_candidates(
    settings: &LinearSettings,
    data: &SupervisedData,
    outputs: usize,
) -> Result<Vec<Candidate>, String> {
    let rows = data.train.rows() as f64;
    let features = data.train.features();
    let balanced_weight = || data.train.class_rows()[0] as f64 / data.train.class_rows()[1] as f64;
    // `None` means that each candidate tries a different weight.
    let positive_weight =
        match settings.positive_example_weight_mult.as_ref().map(HyperparameterValue::to_string) {
            _ if data.task != PredictionTask::Binary => Some(1.0),
            // Selection compares the candidates' losses, so they must all weight the classes
            // equally.
            None if settings.binary_classifier_model_selection_criteria
                == SelectionCriterion::LossFunction =>
            {
                Some(1.0)
            }
            None => None,
            Some(text) if text == "balanced" => Some(balanced_weight()),
            Some(text) => {
                Some(text.parse().ok().filter(|it| (1e-9..=1e9).contains(it)).ok_or_else(|| {
                    let problem = format!(
                        "hyperparameter `positive_example_weight_mult` is {}",
                        data::excerpt(&text)
                    );
                    format!("{problem}, expected `balanced`, `auto` or a number from 1e-9 to 1e9")
                })?)
            }
        };

    // Without validation data, the smallest penalty would always win.
    let varies_wd = settings.wd.is_none() && data.validation.is_some();
    let varies_objective = varies_wd || positive_weight.is_none();
    let desired_count = if varies_objective {
        16
    } else if settings.learning_rate.is_none() {
        4
    } else {
        1
    };
    let max_count =
        (if varies_objective { 64 } else { 32 }).min((1 << 22) / features.max(1)) / outputs;
    let count = settings.num_models.unwrap_or(desired_count.min(max_count).max(1));

    let rate = settings.learning_rate.map(f64::from).unwrap_or(match settings.optimizer {
        Optimizer::Sgd => 0.2 / data.mean_nonzeros_per_row(),
        Optimizer::Adam | Optimizer::Rmsprop => 0.1 / data.mean_nonzeros_per_row().sqrt(),
    });
    let wd = settings
        .wd
        .map_or(if data.task == PredictionTask::Regression { 0.01 } else { 1.0 } / rows, f64::from);

    let candidate = |index: usize| {
        // Returns a value in `-offset..1 - offset`, which is 0 for the first candidate. Each `step`
        // approximates an irrational number, whose multiples cover the range evenly for any
        // candidate count.
        let quasi_random = |step: f64, offset: f64| (index as f64 * step + offset).fract() - offset;
        let scale_if = |should_vary: bool, value: f64, decades: f64| {
            if should_vary { value * libm::exp10(decades) } else { value }
        };
        let varies_rate = settings.learning_rate.is_none() || !varies_objective;
        let wd_decades = if data.task == PredictionTask::Regression { 6.0 } else { 4.5 };
        let positive_weight = positive_weight
            .unwrap_or_else(|| libm::pow(balanced_weight(), quasi_random(0.4142, 0.0)));
        Candidate {
            learning_rate: scale_if(varies_rate, rate, 1.4 * quasi_random(0.7549, 0.5)) as f32,
            wd: scale_if(varies_wd, wd, wd_decades * quasi_random(0.5698, 0.25)) as f32,
            positive_example_weight_mult: positive_weight as f32,
        }
    };
    Ok((0..count).map(candidate).collect())
}

/// Scores a threshold by the selection criterion, given the positive class's counts and the
/// accuracy. Among thresholds that miss a target, the closest scores highest.
pub(super) fn threshold_score(settings: &LinearSettings, class: ClassCounts, accuracy: f64) -> f64 {
    let constrained_score = |constrained: f64, target: f64, maximized: f64| {
        if constrained >= target {
            maximized + 1e-9 * constrained
        } else {
            constrained - target - 1.0 + 1e-9 * maximized
        }
    };

    match settings.binary_classifier_model_selection_criteria {
        SelectionCriterion::Accuracy | SelectionCriterion::LossFunction => accuracy,
        SelectionCriterion::F1 => class.f_beta(1.0),
        SelectionCriterion::FBeta => class.f_beta(settings.f_beta),
        SelectionCriterion::PrecisionAtTargetRecall => {
            constrained_score(class.recall(), settings.target_recall, class.precision())
        }
        SelectionCriterion::RecallAtTargetPrecision => {
            constrained_score(class.precision(), settings.target_precision, class.recall())
        }
    }
}
