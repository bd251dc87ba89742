//! Picks out the metrics that measure model quality, based on their names.

use std::collections::BTreeMap;

use maud::{Markup, html};
use serde_json::Value;

use crate::parts;

const METRIC_FIELD_PREFIX: &str = "metrics.";
/// How many metrics are shown at the top of a page.
const MAX_QUALITY_METRICS: usize = 6;

/// Returns the leading metrics from [`rank_quality_metrics`], with their values.
pub(crate) fn top_quality_metrics(metrics: &BTreeMap<String, f64>) -> Vec<(&str, f64)> {
    let names = rank_quality_metrics(metrics.keys().map(String::as_str))
        .into_iter()
        .take(MAX_QUALITY_METRICS);
    names.map(|name| (name, metrics[name])).collect()
}

/// Renders a record's top quality metric as a table cell.
pub(crate) fn render_quality_cell(fields: &BTreeMap<String, Value>) -> Markup {
    let names = rank_quality_metrics(
        fields.keys().filter_map(|field| field.strip_prefix(METRIC_FIELD_PREFIX)),
    );
    let value = |name: &str| fields.get(&format!("{METRIC_FIELD_PREFIX}{name}"))?.as_f64();
    html! {
        @match names.into_iter().find_map(|name| Some((name, value(name)?))) {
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
