//! Presents the scores in the training job's report.json: how good the model is, how sure that is,
//! and whether it passed its check.

use coordinator_core::kinds::pipeline::to_plain_string;
use serde_json::Value;

use super::report::{TableRows, array_items, warnings};
use crate::output;

/// These metrics have no unit, so four decimals show all that matters.
const UNITLESS_METRICS: [&str; 7] =
    ["auc", "accuracy", "balanced_accuracy", "f1", "precision", "recall", "r2"];
const INTERVAL_HEADING: &str = "95 % interval of the test";

pub(in crate::commands) fn format_score(metric: &str, score: &Value) -> String {
    match score.as_f64() {
        None => "-".to_owned(),
        // Avoids "-0.0000".
        Some(score) if UNITLESS_METRICS.contains(&metric) && score.abs() < 5e-5 => "0.0000".into(),
        Some(score) if UNITLESS_METRICS.contains(&metric) && score.abs() < 1.0 => {
            format!("{score:.4}")
        }
        Some(score) => output::format_metric(score),
    }
}

fn format_interval(metric: &str, interval: &Value) -> String {
    match array_items(interval) {
        [low, high] => format!("{} to {}", format_score(metric, low), format_score(metric, high)),
        _ => "-".to_owned(),
    }
}

/// Builds the table of scores, starting with the metric that the search optimised.
pub(super) fn scores_table(report: &Value) -> TableRows {
    let main_metric = to_plain_string(&report["metric"]);
    let baseline = &report["baseline"];
    let has_intervals = report["intervals"].as_object().is_some_and(|it| !it.is_empty());

    let scores_by_split =
        ["test", "validation"].map(|key| report[key].as_object().filter(|it| !it.is_empty()));
    let other_metrics =
        scores_by_split.into_iter().flatten().take(1).flat_map(|scores| scores.keys());
    let names =
        std::iter::once(&main_metric).chain(other_metrics.filter(|name| **name != main_metric));

    // The interval comes last, because scripts read the three scores by their position.
    let format_row = |name: &String| {
        let mut row = vec![name.clone()];
        for scores in [&report["test"], &report["validation"], &baseline["test"]] {
            row.push(format_score(name, &scores[name]));
        }
        row.extend(has_intervals.then(|| format_interval(name, &report["intervals"][name])));
        row
    };

    let baseline_heading = format!("baseline ({})", to_plain_string(&baseline["name"]));
    let mut header = vec!["metric".into(), "test".into(), "validation".into(), baseline_heading];
    header.extend(has_intervals.then(|| INTERVAL_HEADING.to_owned()));
    std::iter::once(header).chain(names.map(format_row)).collect()
}

/// Builds the table of the stricter tests on which the model scores clearly worse, such as a test on
/// new customers only. It has no rows if there is no such test.
pub(super) fn stricter_tests_table(report: &Value) -> TableRows {
    let metric = to_plain_string(&report["metric"]);
    let format_row = |split: &Value| {
        vec![
            format!("on {}", to_plain_string(&split["name"])),
            format_score(&metric, &split["score"]),
            format_interval(&metric, &split["interval"]),
            split["flag"].as_str().unwrap_or_default().to_owned(),
        ]
    };

    let header = ["stricter test", &metric, "95 % interval", "to train for it"].map(String::from);
    let rows = array_items(&report["other_splits"]).iter().map(format_row);
    std::iter::once(header.into()).chain(rows).collect()
}

/// Returns the sentences that say how to read the scores.
pub(super) fn explanations(report: &Value) -> Vec<String> {
    let class_note = match &report["positive"] {
        Value::Null if report["problem"] == "multiclass" => {
            Some("precision, recall and f1 are means over the classes".to_owned())
        }
        Value::Null => None,
        class => Some(format!(
            "precision, recall and f1 are those of the positive class `{}`; --positive chooses it",
            output::truncate(&to_plain_string(class), 60)
        )),
    };
    let weight_note = report["weight"]
        .as_str()
        .map(|column| format!("all scores weigh the rows by the column `{column}`"));

    [class_note, weight_note, verdict(report)].into_iter().flatten().collect()
}

/// Says whether the model passed the check against the strongest simple baseline, and why. Returns
/// `None` if one of the report's warnings says so.
fn verdict(report: &Value) -> Option<String> {
    let check = &report["check"];
    let outcome = if check["passed"].as_bool()? { "passed" } else { "failed" };
    let reason = check["reason"].as_str()?;

    if outcome == "passed" && check["verdict"] == "tie" {
        return Some(format!(
            "note: the model ties with its baseline, which passes the check: {reason}"
        ));
    }

    let is_in_warning = warnings(report).iter().any(|warning| warning.contains(reason));
    (!is_in_warning).then(|| format!("the model {outcome} its check: {reason}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_interval_follows_the_three_scores() {
        let report = json!({
            "metric": "r2",
            "test": { "mae": 2e-5, "r2": 0.8 },
            "validation": { "r2": 0.75 },
            "baseline": { "name": "the mean", "test": { "r2": -5.4472e-4 } },
            "intervals": { "r2": [0.7, 0.9] },
        });

        let rows = scores_table(&report);
        assert_eq!(rows[1], ["r2", "0.8000", "0.7500", "-0.0005", "0.7000 to 0.9000"]);
        assert_eq!(rows[2], ["mae", "2.0000e-5", "-", "-", "-"]);
    }
}
