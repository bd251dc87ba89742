//! Which metrics say how good a model is.

use std::collections::BTreeMap;

use maud::{Markup, html};
use serde_json::Value;

use crate::parts;

/// How the fields of metrics begin.
const METRICS: &str = "metrics.";
/// The metrics with which a page begins.
const QUALITY_MAX: usize = 6;

/// The first of [`ranked`].
pub(crate) fn quality(metrics: &BTreeMap<String, f64>) -> Vec<(&str, f64)> {
    let names = ranked(metrics.keys().map(String::as_str)).into_iter().take(QUALITY_MAX);
    names.map(|name| (name, metrics[name])).collect()
}

/// The first such metric among the fields of a record, for a table.
pub(crate) fn cell(fields: &BTreeMap<String, Value>) -> Markup {
    let names = ranked(fields.keys().filter_map(|field| field.strip_prefix(METRICS)));
    let value = |name: &str| fields.get(&format!("{METRICS}{name}"))?.as_f64();
    html! {
        @match names.into_iter().find_map(|name| Some((name, value(name)?))) {
            Some((name, value)) => { (api::shown::metric(value)) " " span.muted { (parts::clipped(name, 32)) } },
            None => span.muted { "–" },
        }
    }
}

/// The metrics whose names say that they measure a model. Those of held-out data come first, and losses after scores.
pub(crate) fn ranked<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    const ENDINGS: [&str; 7] = ["accuracy", "auc", "error", "loss", "mse", "perplexity", "score"];
    const WORDS: [&str; 15] = [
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
    const HELD_OUT: [&str; 5] = ["test", "validation", "valid", "val", "eval"];
    let rank = |name: &str| {
        let lower = name.to_lowercase();
        let words = Vec::from_iter(lower.split(|it: char| !it.is_alphanumeric()));
        let measures =
            |word: &&str| WORDS.contains(word) || ENDINGS.iter().any(|it| word.ends_with(*it));
        // `loss_scale` is a setting of mixed precision, and a baseline is another model.
        let is_quality = words.iter().any(measures)
            && !["system", "scale", "baseline"].iter().any(|it| words.contains(it));
        let data = HELD_OUT.iter().position(|it| words.contains(it)).unwrap_or(HELD_OUT.len());
        is_quality.then_some((data, lower.contains("loss")))
    };
    let mut ranked = Vec::from_iter(names.filter_map(|name| Some((rank(name)?, name))));
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, name)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quality_begins_with_held_out_data_and_has_nothing_of_the_machine() {
        let names = "train:loss validation:logloss validation:auc test_f1 learning_rate system:gpu_error eval_runtime loss_scale";
        let metrics: BTreeMap<_, _> = names.split(' ').map(|name| (name.to_owned(), 1.0)).collect();
        let shown = Vec::from_iter(quality(&metrics).into_iter().map(|(name, _)| name));
        assert_eq!(shown, ["test_f1", "validation:auc", "validation:logloss", "train:loss"]);
    }
}
