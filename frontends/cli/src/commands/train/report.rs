//! Presents the training job's report.json in the terminal and as an HTML page.

use std::time::{Duration, Instant};

use client::ClusterClient;
use coordinator_core::kinds::pipeline::{PipelineRun, StepState, to_plain_string};
use history::curves::CurveSelection;
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::scores::{self, format_score};
use crate::output;

/// The name of the pipeline's training step.
pub(super) const TRAIN_STEP: &str = "train";
const MAX_COLUMNS_SHOWN: usize = 10;
/// With fewer trials than this, some model families are not tried at all.
const MIN_TRIALS: u32 = 4;
const MAX_CLASSES_SHOWN: usize = 6;
const BAR_CHARS: f64 = 30.0;
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often progress is printed while the best score stays the same.
const MAX_SILENCE: Duration = Duration::from_secs(30);

/// A table whose first row is the header.
pub(super) type TableRows = Vec<Vec<String>>;

pub(super) fn array_items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Describes the target, such as "`churn`: 2 classes (no, yes)".
pub(super) fn describe_target(report: &Value) -> String {
    let classes = array_items(&report["classes"]);
    let description = match report["problem"].as_str().unwrap_or_default() {
        "forecast" => "a forecast".to_owned(),
        "regression" => "a number".to_owned(),
        _ => {
            let class_names = classes
                .iter()
                .take(MAX_CLASSES_SHOWN)
                .map(|it| output::truncate(&to_plain_string(it), 30));
            let ellipsis = if classes.len() > MAX_CLASSES_SHOWN { ", …" } else { "" };
            format!(
                "{} classes ({}{ellipsis})",
                classes.len(),
                Vec::from_iter(class_names).join(", ")
            )
        }
    };
    format!("`{}`: {description}", to_plain_string(&report["target"]))
}

/// Describes the split, such as "4025 rows: 3200 for training, 800 for the test".
pub(super) fn describe_split(report: &Value) -> String {
    let rows = &report["rows"];
    let format_part =
        |(key, purpose): (&str, &str)| Some(format!("{} for {purpose}", rows[key].as_u64()?));
    let parts = [("train", "training"), ("test", "testing")].into_iter().filter_map(format_part);
    let total = output::format_count(to_plain_string(&rows["source"]), "row");
    format!("{total}: {}", Vec::from_iter(parts).join(", ")).trim_end_matches([':', ' ']).to_owned()
}

/// Says how many rows of a large table were used, and why. Empty if nothing was sampled.
pub(super) fn sampling_messages(report: &Value) -> Vec<String> {
    array_items(&report["sampling"]["messages"]).iter().map(to_plain_string).collect()
}

pub(super) fn warnings(report: &Value) -> Vec<String> {
    array_items(&report["warnings"]).iter().map(|it| to_plain_string(&it["message"])).collect()
}

/// Replaces the report's per-column warnings and notes with those of the draft run, the short check
/// before training. That run saw the columns before data preparation dropped or changed them.
pub(super) fn merge_draft_findings(report: &mut Value, draft: &Value) {
    for key in ["warnings", "notes"] {
        let is_about_whole_table = |it: &&Value| it["column"].as_str().is_none_or(str::is_empty);
        let new_findings = array_items(&report[key]).iter().filter(is_about_whole_table);
        let new_findings = new_findings.filter(|it| !array_items(&draft[key]).contains(it));
        let findings: Value =
            array_items(&draft[key]).iter().chain(new_findings).cloned().collect();
        report[key] = findings;
    }
}

/// Adds a warning to the report if the search ended after very few trials. `max_trials` is the
/// user's limit.
pub(super) fn warn_of_short_search(report: &mut Value, max_trials: Option<u32>) {
    let expected_trials = u64::from(max_trials.unwrap_or(MIN_TRIALS).min(MIN_TRIALS));
    let trials = report["trials"].as_u64().filter(|trials| *trials < expected_trials);
    if let Some((trials, warnings)) = trials.zip(report["warnings"].as_array_mut()) {
        let trials = output::format_count(trials, "trial");
        let message = format!(
            "the search finished after {trials}: a longer --time may give a much better model"
        );
        warnings.push(json!({ "column": "", "kind": "time", "message": message }));
    }
}

/// Returns the report's opening lines.
fn summary_lines(report: &Value) -> Vec<String> {
    let duration = Duration::try_from_secs_f64(report["seconds"].as_f64().unwrap_or_default());
    let trials = output::format_count(to_plain_string(&report["trials"]), "trial");
    let duration = duration.unwrap_or_default();
    let mut lines = vec![
        format!(
            "model `{}` predicts {}",
            to_plain_string(&report["model"]),
            describe_target(report)
        ),
        format!("{}; {trials} in {}", describe_split(report), output::format_duration(duration)),
    ];
    lines.extend(sampling_messages(report));
    lines
}

fn ensemble_table(report: &Value) -> TableRows {
    let metric = to_plain_string(&report["metric"]);
    let format_row = |candidate: &Value| {
        let weight = candidate["weight"].as_f64().filter(|weight| *weight > 0.0)?;
        let weight = format!("{:.0} %", weight * 100.0);
        Some(vec![
            to_plain_string(&candidate["name"]),
            weight,
            format_score(&metric, &candidate["validation"][&metric]),
        ])
    };
    let header = vec!["member".into(), "weight".into(), format!("validation {metric}")];
    std::iter::once(header)
        .chain(array_items(&report["candidates"]).iter().filter_map(format_row))
        .collect()
}

fn importance_table(report: &Value) -> TableRows {
    // Each entry is `[column name, share]`.
    let pairs = array_items(&report["importances"]);
    let share = |pair: &Value| pair[1].as_f64().unwrap_or_default().max(0.0);
    let largest = pairs.iter().map(share).fold(f64::MIN_POSITIVE, f64::max);
    let format_row = |pair: &Value| {
        let bar = "█".repeat((share(pair) / largest * BAR_CHARS).round() as usize);
        vec![
            output::truncate(&to_plain_string(&pair[0]), 40),
            format!("{:3.0} % {bar}", share(pair) * 100.0),
        ]
    };

    let header = vec!["column".into(), "importance".into()];
    std::iter::once(header).chain(pairs.iter().take(MAX_COLUMNS_SHOWN).map(format_row)).collect()
}

/// Returns a reminder to check for target leakage, because not every leak is detected. Returns
/// `None` for forecasts, or if a warning already raises the point.
fn leakage_reminder(report: &Value) -> Option<&'static str> {
    let already_warned = warnings(report).iter().any(|it| it.contains("almost perfect"));
    (!already_warned && report["problem"] != "forecast").then_some(
        "Are the most important columns available at prediction time? If not, use --ignore, or drop them in the flow.",
    )
}

/// Prints the report to the terminal.
pub(super) fn print_report(report: &Value) {
    let print_table = |mut rows: TableRows| {
        let header = rows.remove(0);
        if !rows.is_empty() {
            output::print_line("");
            output::print_table(&Vec::from_iter(header.iter().map(String::as_str)), rows, "");
        }
    };

    output::print_line("");
    summary_lines(report).iter().for_each(|line| output::print_line(&output::sanitize(line)));
    print_table(scores::scores_table(report));
    print_table(scores::stricter_tests_table(report));
    for (index, sentence) in scores::explanations(report).iter().enumerate() {
        let gap = if index == 0 { "\n" } else { "" };
        output::print_line(&format!("{gap}{}", output::sanitize(sentence)));
    }
    for (index, warning) in warnings(report).iter().enumerate() {
        let gap = if index == 0 { "\n" } else { "" };
        output::print_line(&format!("{gap}warning: {}", output::sanitize(warning)));
    }

    print_table(importance_table(report));
    if let Some(reminder) = leakage_reminder(report) {
        output::print_line(&format!("\n{reminder}"));
    }
    print_table(ensemble_table(report));
}

/// Renders report.html. `charts_json` is the content of the model's pictures.json.
pub(super) fn render_html(report: &Value, charts_json: &str) -> String {
    let notes_in_summary = sampling_messages(report);
    let stricter_tests = Some(scores::stricter_tests_table(report)).filter(|rows| rows.len() > 1);
    let mut tables = vec![("Scores", scores::scores_table(report))];
    tables.extend(stricter_tests.map(|rows| ("Stricter tests", rows)));
    tables.push(("Ensemble members", ensemble_table(report)));

    let page = console::ModelReport {
        title: to_plain_string(&report["model"]),
        summary: [summary_lines(report), scores::explanations(report)].concat(),
        warnings: warnings(report),
        tables,
        notes: array_items(&report["notes"])
            .iter()
            .map(to_plain_string)
            .filter(|note| !notes_in_summary.contains(note))
            .chain(leakage_reminder(report).map(String::from))
            .collect(),
    };
    page.render_html(charts_json)
}

/// Prints the search's progress above the progress bar.
pub(super) async fn report_trial_progress(
    client: &ClusterClient,
    bar: &ProgressBar,
    run: &str,
) -> ! {
    let mut printed_trials = 0;
    let mut printed_best = String::new();
    let mut printed_at = Instant::now();

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some((trials, best)) = search_progress(client, run).await else { continue };
        if trials > printed_trials && (best != printed_best || printed_at.elapsed() > MAX_SILENCE) {
            let count = output::format_count(trials, "trial");
            bar.suspend(|| eprintln!("{TRAIN_STEP}: {count}, best {best}"));
            printed_trials = trials;
            printed_best = best;
            printed_at = Instant::now();
        }
    }
}

/// Returns the number of trials so far, and the best score formatted with its metric name.
async fn search_progress(client: &ClusterClient, run: &str) -> Option<(i64, String)> {
    let step = client.record::<PipelineRun>(run).await.ok()?.status.steps.remove(TRAIN_STEP)?;
    let record = step.record.filter(|_| step.state == StepState::Running)?;
    let runs = vec![format!("@{}", record.id)];
    let metrics = vec!["validation:*".to_owned()];
    let run_curves = client
        .metrics(&CurveSelection { runs, metrics, ..CurveSelection::default() })
        .await
        .ok()?;

    // There is only one curve during the search. The other metrics are logged when it ends.
    let [curve] = &run_curves.first()?.curves[..] else { return None };
    let last_point = curve.last?;
    let name = output::sanitize(&curve.metric.replace(':', " "));
    // The curve's step is the trial count.
    Some((last_point.step, format!("{name} {}", output::format_metric(last_point.value))))
}
