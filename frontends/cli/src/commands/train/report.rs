//! Presents the training job's report.json in the terminal and as an HTML page.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use client::ClusterClient;
use coordinator_core::kinds::pipeline::{PipelineRun, StepState, text};
use history::curves::Selection;
use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::output;

/// The name of the pipeline's training step.
pub(super) const STEP: &str = "train";
const COLUMNS_SHOWN: usize = 10;
/// With fewer trials than this, some model families are not tried at all.
const TRIALS_MIN: u32 = 4;
const CLASSES_SHOWN: usize = 6;
const BAR_CHARS: f64 = 30.0;
const POLL: Duration = Duration::from_secs(2);
/// How often progress is printed while the best score stays the same.
const QUIET_MAX: Duration = Duration::from_secs(30);

/// A table whose first row is the header.
type Rows = Vec<Vec<String>>;

fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn score(value: &Value) -> String {
    value.as_f64().map_or_else(|| "-".to_owned(), output::metric)
}

/// Describes the target, such as "`churn`: 2 classes (no, yes)".
pub(super) fn problem(report: &Value) -> String {
    let classes = list(&report["classes"]);
    let what = match report["problem"].as_str().unwrap_or_default() {
        "forecast" => "a forecast".to_owned(),
        "regression" => "a number".to_owned(),
        _ => {
            let first = classes.iter().take(CLASSES_SHOWN).map(|it| output::clip(&text(it), 30));
            let more = if classes.len() > CLASSES_SHOWN { ", …" } else { "" };
            format!("{} classes ({}{more})", classes.len(), Vec::from_iter(first).join(", "))
        }
    };
    format!("`{}`: {what}", text(&report["target"]))
}

/// Describes the split, such as "4025 rows: 3200 for training, 800 for the test".
pub(super) fn rows(report: &Value) -> String {
    let rows = &report["rows"];
    let part = |(key, what): (&str, &str)| Some(format!("{} for {what}", rows[key].as_u64()?));
    let parts = [("train", "training"), ("test", "the test")].into_iter().filter_map(part);
    let all = output::count(text(&rows["source"]), "row");
    format!("{all}: {}", Vec::from_iter(parts).join(", ")).trim_end_matches([':', ' ']).to_owned()
}

pub(super) fn warnings(report: &Value) -> Vec<String> {
    list(&report["warnings"]).iter().map(|it| text(&it["message"])).collect()
}

/// Takes the column warnings and notes from the draft run, which saw the columns before the flow
/// dropped or changed them.
pub(super) fn merge(report: &mut Value, draft: &Value) {
    for key in ["warnings", "notes"] {
        let is_general = |it: &&Value| it["column"].as_str().is_none_or(str::is_empty);
        let new = list(&report[key]).iter().filter(is_general);
        let new = new.filter(|it| !list(&draft[key]).contains(it));
        let all: Value = list(&draft[key]).iter().chain(new).cloned().collect();
        report[key] = all;
    }
}

/// Adds a warning to the report if the search ended after very few trials. `max_trials` is the
/// user's limit.
pub(super) fn warn_of_short_search(report: &mut Value, most: Option<u32>) {
    let wanted = u64::from(most.unwrap_or(TRIALS_MIN).min(TRIALS_MIN));
    let trials = report["trials"].as_u64().filter(|trials| *trials < wanted);
    if let Some((trials, warnings)) = trials.zip(report["warnings"].as_array_mut()) {
        let trials = output::count(trials, "trial");
        let text = format!(
            "the search has ended after {trials}: a longer --time may give a much better model"
        );
        warnings.push(json!({ "column": "", "kind": "time", "message": text }));
    }
}

/// Returns the report's opening lines.
fn summary(report: &Value) -> Vec<String> {
    let took = Duration::try_from_secs_f64(report["seconds"].as_f64().unwrap_or_default());
    let (trials, took) =
        (output::count(text(&report["trials"]), "trial"), took.unwrap_or_default());
    vec![
        format!("model `{}` predicts {}", text(&report["model"]), problem(report)),
        format!("{}; {trials} in {}", rows(report), output::span(took)),
    ]
}

/// Builds the table of scores, starting with the metric that the search optimised.
fn scores(report: &Value) -> Rows {
    let (main, baseline) = (text(&report["metric"]), &report["baseline"]);
    let measured =
        ["test", "validation"].map(|key| report[key].as_object().filter(|it| !it.is_empty()));
    let others = measured.into_iter().flatten().take(1).flat_map(|all| all.keys());
    let names = std::iter::once(&main).chain(others.filter(|name| **name != main));

    let row = |name: &String| {
        let values = [&report["test"], &report["validation"], &baseline["test"]];
        std::iter::once(name.clone()).chain(values.map(|all| score(&all[name]))).collect()
    };

    let trivial = format!("baseline ({})", text(&baseline["name"]));
    let header = vec!["metric".into(), "test".into(), "validation".into(), trivial];
    std::iter::once(header).chain(names.map(row)).collect()
}

fn members(report: &Value) -> Rows {
    let metric = text(&report["metric"]);
    let row = |it: &Value| {
        let weight = it["weight"].as_f64().filter(|weight| *weight > 0.0)?;
        let weight = format!("{:.0} %", weight * 100.0);
        Some(vec![text(&it["name"]), weight, score(&it["validation"][&metric])])
    };
    let header = vec!["member".into(), "weight".into(), format!("validation {metric}")];
    std::iter::once(header).chain(list(&report["candidates"]).iter().filter_map(row)).collect()
}

fn importances(report: &Value) -> Rows {
    let all = list(&report["importances"]);
    let share = |pair: &Value| pair[1].as_f64().unwrap_or_default().max(0.0);
    let largest = all.iter().map(share).fold(f64::MIN_POSITIVE, f64::max);
    let row = |pair: &Value| {
        let bar = "█".repeat((share(pair) / largest * BAR_CHARS).round() as usize);
        vec![output::clip(&text(&pair[0]), 40), format!("{:3.0} % {bar}", share(pair) * 100.0)]
    };

    let header = vec!["column".into(), "importance".into()];
    std::iter::once(header).chain(all.iter().take(COLUMNS_SHOWN).map(row)).collect()
}

/// Returns a reminder to check for target leakage, because not every leak is detected. Returns
/// `None` for forecasts, or if a warning already raises the point.
fn question(report: &Value) -> Option<&'static str> {
    let is_asked = warnings(report).iter().any(|it| it.contains("almost perfect"));
    (!is_asked && report["problem"] != "forecast").then_some(
        "Are the most important columns known when you predict? If not, use --ignore, or drop them in the flow.",
    )
}

/// Prints the report to the terminal.
pub(super) fn show(report: &Value) {
    let table = |mut rows: Rows| {
        let header = rows.remove(0);
        if !rows.is_empty() {
            output::line("");
            output::table(&Vec::from_iter(header.iter().map(String::as_str)), rows, "");
        }
    };

    output::line("");
    summary(report).iter().for_each(|line| output::line(&output::cell(line)));
    table(scores(report));
    for (at, warning) in warnings(report).iter().enumerate() {
        let gap = if at == 0 { "\n" } else { "" };
        output::line(&format!("{gap}warning: {}", output::cell(warning)));
    }

    table(importances(report));
    if let Some(question) = question(report) {
        output::line(&format!("\n{question}"));
    }
    table(members(report));
}

/// Renders report.html. `charts_json` is the content of the model's pictures.json.
pub(super) fn page(report: &Value, pictures: &str) -> String {
    let page = console::Report {
        title: text(&report["model"]),
        summary: summary(report),
        warnings: warnings(report),
        tables: vec![("Scores", scores(report)), ("Members of the model", members(report))],
        notes: list(&report["notes"])
            .iter()
            .map(text)
            .chain(question(report).map(String::from))
            .collect(),
    };
    page.html(pictures)
}

/// Prints the search's progress above the progress bar.
pub(super) async fn tell_trials(
    client: &ClusterClient,
    bar: &ProgressBar,
    run: &str,
) -> Infallible {
    let mut printed_trials = 0;
    let mut printed_best = String::new();
    let mut printed_at = Instant::now();

    loop {
        tokio::time::sleep(POLL).await;
        let Some((trials, best)) = progress(client, run).await else { continue };
        if trials > printed_trials && (best != printed_best || printed_at.elapsed() > QUIET_MAX) {
            let count = output::count(trials, "trial");
            bar.suspend(|| eprintln!("{STEP}: {count}, best {best}"));
            printed_trials = trials;
            printed_best = best;
            printed_at = Instant::now();
        }
    }
}

/// Returns the number of trials so far, and the best score formatted with its metric name.
async fn progress(client: &ClusterClient, run: &str) -> Option<(i64, String)> {
    let step = client.record::<PipelineRun>(run).await.ok()?.status.steps.remove(STEP)?;
    let record = step.record.filter(|_| step.state == StepState::Running)?;
    let (runs, metrics) = (vec![format!("@{}", record.id)], vec!["validation:*".to_owned()]);
    let found = client.metrics(&Selection { runs, metrics, ..Selection::default() }).await.ok()?;

    // There is only one curve during the search. The other metrics are logged when it ends.
    let [curve] = &found.first()?.curves[..] else { return None };
    let (last, name) = (curve.last?, output::cell(&curve.metric.replace(':', " ")));
    Some((last.step, format!("{name} {}", output::metric(last.value))))
}
