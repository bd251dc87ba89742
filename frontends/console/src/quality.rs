//! Picks out the metrics that measure model quality, based on their names.

use std::collections::BTreeMap;

use maud::{Html, html};
use serde_json::Value;

use crate::parts;

const METRIC_FIELD_PREFIX: &str = "metrics.";
pub(crate) const GAIN_PREFIX: &str = "gain:";
/// The prefixes of an `automl` job's metrics that qualify a score, such as its confidence interval.
const QUALIFIER_PREFIXES: [&str; 5] =
    [GAIN_PREFIX, "test_low:", "test_high:", "score_low", "score_high"];
/// How many metrics are shown at the top of a page.
const MAX_QUALITY_METRICS: usize = 6;

/// Returns the leading metrics from [`rank_quality_metrics`], with their values.
pub(crate) fn top_quality_metrics(metrics: &BTreeMap<String, f64>) -> Vec<(&str, f64)> {
    let values = metrics.iter().map(|(name, value)| (name.as_str(), *value)).collect();
    rank_with_values(&values).into_iter().take(MAX_QUALITY_METRICS).collect()
}

/// Returns the metrics among a record's list fields, without their prefix.
pub(crate) fn metrics_of_fields(fields: &BTreeMap<String, Value>) -> BTreeMap<&str, f64> {
    let metrics = fields.iter().filter_map(|(field, value)| {
        Some((field.strip_prefix(METRIC_FIELD_PREFIX)?, value.as_f64()?))
    });
    metrics.collect()
}

/// Returns the test metric that an `automl` job has optimized. The job names it in `gain:METRIC`.
pub(crate) fn objective_metric<'a>(metrics: &BTreeMap<&'a str, f64>) -> Option<&'a str> {
    let mut objectives = metrics.keys().filter_map(|name| name.strip_prefix(GAIN_PREFIX));
    objectives.find_map(|name| Some(*metrics.get_key_value(&*format!("test:{name}"))?.0))
}

/// Ranks the quality metrics, with the objective first.
fn rank_with_values<'a>(metrics: &BTreeMap<&'a str, f64>) -> Vec<(&'a str, f64)> {
    let objective = objective_metric(metrics);
    let mut names = rank_quality_metrics(metrics.keys().copied());
    names.retain(|name| Some(*name) != objective);
    objective.into_iter().chain(names).map(|name| (name, metrics[name])).collect()
}

/// Renders a record's top quality metric as a table cell.
pub(crate) fn render_quality_cell(fields: &BTreeMap<String, Value>) -> Html {
    html! {
        @match rank_with_values(&metrics_of_fields(fields)).first().copied() {
            Some((name, value)) => { (api::display::format_metric(value)) " " span.muted { (parts::render_truncated(name, 32)) } },
            None => span.muted { "–" },
        }
    }
}

/// Returns the names that look like quality metrics. Metrics on held-out data come first, and
/// scores come before losses.
pub(crate) fn rank_quality_metrics<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    const QUALITY_SUFFIXES: [&str; 7] =
        ["accuracy", "auc", "error", "loss", "mse", "perplexity", "score"];
    const QUALITY_WORDS: [&str; 15] = [
        "acc",
        "aucpr",
        "bleu",
        "f1",
        "iou",
        "mae",
        "map",
        "mape",
        "miou",
        "ndcg",
        "precision",
        "pwll",
        "r2",
        "recall",
        "wer",
    ];
    const HELD_OUT_SPLITS: [&str; 5] = ["test", "validation", "valid", "val", "eval"];

    let rank = |name: &str| {
        let lowercase_name = name.to_lowercase();
        let words = Vec::from_iter(lowercase_name.split(|it: char| !it.is_alphanumeric()));
        let is_quality_word = |word: &&str| {
            QUALITY_WORDS.contains(word) || QUALITY_SUFFIXES.iter().any(|it| word.ends_with(*it))
        };
        // `loss_scale` is a mixed-precision setting, and a baseline metric describes another model.
        let is_quality = words.iter().any(is_quality_word)
            && !QUALIFIER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            && !["system", "scale", "baseline"].iter().any(|it| words.contains(it));
        let split_rank = HELD_OUT_SPLITS
            .iter()
            .position(|it| words.contains(it))
            .unwrap_or(HELD_OUT_SPLITS.len());
        is_quality.then_some((split_rank, lowercase_name.contains("loss")))
    };

    let mut ranked_names = Vec::from_iter(names.filter_map(|name| Some((rank(name)?, name))));
    ranked_names.sort_by_key(|(rank, _)| *rank);
    ranked_names.into_iter().map(|(_, name)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_objective_of_an_automl_job_leads() {
        let names = "gain:auc test:accuracy test:auc test_high:auc test_low:auc score_low";
        let metrics: BTreeMap<_, _> = names.split(' ').map(|name| (name.to_owned(), 1.0)).collect();
        assert_eq!(top_quality_metrics(&metrics), [("test:auc", 1.0), ("test:accuracy", 1.0)]);
    }

    #[test]
    fn held_out_metrics_rank_first_and_system_metrics_are_excluded() {
        let names = "train:loss validation:logloss validation:auc test_f1 learning_rate system:gpu_error eval_runtime loss_scale";
        let metrics: BTreeMap<_, _> = names.split(' ').map(|name| (name.to_owned(), 1.0)).collect();
        let selected_names =
            Vec::from_iter(top_quality_metrics(&metrics).into_iter().map(|(name, _)| name));
        assert_eq!(
            selected_names,
            ["test_f1", "validation:auc", "validation:logloss", "train:loss"]
        );
    }
}
