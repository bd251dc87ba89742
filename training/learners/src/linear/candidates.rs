//! The models that are trained at once, and the choice of the best.

use api_job::schema::Value;
use serde::Serialize;

use super::settings::{Criterion, Optimizer, Settings};
use crate::measures::Class;
use crate::supervised::{Data, Task};

/// The hyperparameters in which candidates differ.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Candidate {
    pub learning_rate: f32,
    pub wd: f32,
    pub positive_example_weight_mult: f32,
}

/// The first has the job's values, or the best guesses. The others vary what is `auto`.
pub(super) fn candidates(
    settings: &Settings,
    data: &Data,
    outputs: usize,
) -> Result<Vec<Candidate>, String> {
    let (rows, features) = (data.train.rows() as f64, data.train.features());
    let balanced = || data.train.class_rows()[0] as f64 / data.train.class_rows()[1] as f64;
    let weight = match settings.positive_example_weight_mult.as_ref().map(Value::to_string) {
        _ if data.task != Task::Binary => Some(1.0),
        // Losses with different weights cannot be compared.
        None if settings.binary_classifier_model_selection_criteria == Criterion::LossFunction => {
            Some(1.0)
        }
        None => None,
        Some(text) if text == "balanced" => Some(balanced()),
        Some(text) => {
            Some(text.parse().ok().filter(|it| (1e-9..=1e9).contains(it)).ok_or_else(|| {
                let found = format!(
                    "hyperparameter `positive_example_weight_mult` is {}",
                    data::excerpt(&text)
                );
                format!("{found}, expected `balanced`, `auto` or a number from 1e-9 to 1e9")
            })?)
        }
    };
    // On training rows, the smallest penalty would always win.
    let varies_wd = settings.wd.is_none() && data.validation.is_some();
    let varies_more = varies_wd || weight.is_none();
    let wanted = if varies_more {
        16
    } else if settings.learning_rate.is_none() {
        4
    } else {
        1
    };
    let affordable = (if varies_more { 64 } else { 32 }).min((1 << 22) / features.max(1)) / outputs;
    let count = settings.num_models.unwrap_or(wanted.min(affordable).max(1));
    let rate = settings.learning_rate.map(f64::from).unwrap_or(match settings.optimizer {
        Optimizer::Sgd => 0.2 / data.row_length(),
        Optimizer::Adam | Optimizer::Rmsprop => 0.1 / data.row_length().sqrt(),
    });
    let wd = settings
        .wd
        .map_or(if data.task == Task::Regression { 0.01 } else { 1.0 } / rows, f64::from);
    let candidate = |at: usize| {
        // Multiples of irrational numbers fill a range evenly, however many are taken. The first is 0.
        let spread = |step: f64, below: f64| (at as f64 * step + below).fract() - below;
        let varied = |is: bool, value: f64, decades: f64| {
            if is { value * libm::exp10(decades) } else { value }
        };
        let varies_rate = settings.learning_rate.is_none() || !varies_more;
        let wd_decades = if data.task == Task::Regression { 6.0 } else { 4.5 };
        let weight = weight.unwrap_or_else(|| libm::pow(balanced(), spread(0.4142, 0.0)));
        Candidate {
            learning_rate: varied(varies_rate, rate, 1.4 * spread(0.7549, 0.5)) as f32,
            wd: varied(varies_wd, wd, wd_decades * spread(0.5698, 0.25)) as f32,
            positive_example_weight_mult: weight as f32,
        }
    };
    Ok((0..count).map(candidate).collect())
}

/// How good a threshold is, from the positive class and the accuracy. Where a target is missed, nearer is better.
pub(super) fn merit(settings: &Settings, class: Class, accuracy: f64) -> f64 {
    let at_least = |held: f64, target: f64, raised: f64| {
        if held >= target { raised + 1e-9 * held } else { held - target - 1.0 + 1e-9 * raised }
    };
    match settings.binary_classifier_model_selection_criteria {
        Criterion::Accuracy | Criterion::LossFunction => accuracy,
        Criterion::F1 => class.f_beta(1.0),
        Criterion::FBeta => class.f_beta(settings.f_beta),
        Criterion::PrecisionAtTargetRecall => {
            at_least(class.recall(), settings.target_recall, class.precision())
        }
        Criterion::RecallAtTargetPrecision => {
            at_least(class.precision(), settings.target_precision, class.recall())
        }
    }
}
