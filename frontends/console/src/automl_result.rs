//! Shows the result of an `automl` run: the report and the flow (the data preparation steps) stored
//! in its model. User code can write these files, so their content is not trusted.

use std::collections::BTreeMap;

use api::display::{self, truncate};
use api::protocol::session::ExitCause;
use api::records::{KIND_ENDPOINT, KIND_MODEL, Phase};
use api::spec::command::KIND_COMMAND;
use api::{WorkloadSpec, format_count};
use client::Optional;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::monitor::Monitor;
use coordinator_core::kinds::pipeline::{
    PipelineDefinition, PipelineRunSpec, StepAction, StepNode, StepState, to_plain_string,
};
use coordinator_core::kinds::run::Run;
use maud::{Html, html};
use python::automl::{ALGORITHM, FLOW_FILE, MODULE, REPORT_FILE};
use serde::Deserialize;
use serde_json::{Value, json};
use store::FileTree;

use crate::context::{FormFields, RequestContext};
use crate::page::{Page, Result};
use crate::parts::{self, card, record_path, render_message, render_truncated, stat_tile};
use crate::pictures;

const MAX_FILE_BYTES: u64 = 8 << 20;
/// The limit for lists of warnings, notes and candidates.
const MAX_LIST_ITEMS: usize = 50;
const MAX_CLASSES: usize = 6;
/// The metrics that describe only the positive class of a binary target.
const POSITIVE_CLASS_METRICS: [&str; 3] = ["precision", "recall", "f1"];
/// A step's copy of a warning may be truncated, so only this many characters are compared.
const COMPARED_WARNING_CHARS: usize = 100;

/// Maps the `cluster train` flags that appear in job messages to the form's labels.
const FIELD_LABELS: [(&str, &str); 11] = [
    ("--keep", "Keep"),
    ("--ignore", "Exclude"),
    ("--split-time", "Split by time"),
    ("--split-group", "Split by group"),
    ("--positive", "Positive class"),
    ("--weight", "Weight"),
    ("--known", "Known"),
    ("--horizon", "Horizon"),
    ("--time-column", "Time column"),
    ("--series", "Series"),
    ("--frequency", "Frequency"),
];

type Scores = BTreeMap<String, Option<f64>>;
/// The bounds of a 95 % confidence interval.
type Interval = [Option<f64>; 2];

#[derive(Default, Deserialize)]
#[serde(default)]
struct AutoMlReport {
    problem: String,
    target: String,
    classes: Option<Vec<Value>>,
    /// For binary classification, the class that precision, recall and F1 refer to.
    #[serde(rename = "positive")]
    positive_class: Option<Value>,
    rows: BTreeMap<String, u64>,
    sampling: Sampling,
    metric: String,
    validation: Scores,
    test: Scores,
    /// The confidence intervals of the test scores.
    intervals: BTreeMap<String, Option<Interval>>,
    other_splits: Vec<OtherSplit>,
    check: Option<QualityCheck>,
    #[serde(rename = "weight")]
    weight_column: Option<String>,
    baseline: Baseline,
    warnings: Vec<Warning>,
    notes: Vec<String>,
    #[serde(rename = "needed")]
    required_columns: Vec<String>,
    example: BTreeMap<String, Value>,
    /// For a forecast with known future columns, all the rows of an example request.
    example_rows: Vec<Value>,
    trials: u64,
    seconds: f64,
    candidates: Vec<Candidate>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Baseline {
    name: String,
    test: Scores,
}

/// A clearly worse score on another kind of test set, such as unseen groups.
#[derive(Default, Deserialize)]
#[serde(default)]
struct OtherSplit {
    name: String,
    metric: String,
    score: Option<f64>,
    interval: Option<Interval>,
}

/// The comparison with the strongest simple baseline, which decides about deployment.
#[derive(Default, Deserialize)]
#[serde(default)]
struct QualityCheck {
    passed: bool,
    verdict: String,
    reason: String,
    baseline: Option<StrongestBaseline>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StrongestBaseline {
    name: String,
    score: Option<f64>,
}

/// The sizes of a large table's samples, on which the scores were measured.
#[derive(Default, Deserialize)]
struct Sampling {
    search_rows: Option<u64>,
    test_rows: Option<u64>,
}

#[derive(Deserialize)]
struct Warning {
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Candidate {
    name: String,
    settings: BTreeMap<String, Value>,
    validation: Scores,
    weight: f64,
    seconds: f64,
}

/// The report and flow files of an `automl` model.
pub(crate) struct AutoMlResult {
    /// The model's folder in the store.
    model_key: String,
    report: AutoMlReport,
    flow: String,
}

fn format_score(scores: &Scores, metric: &str) -> String {
    format_optional(scores.get(metric).copied().flatten())
}

fn format_optional(score: Option<f64>) -> String {
    score.map_or("-".into(), display::format_metric)
}

fn format_interval(interval: Option<Interval>) -> Option<String> {
    let [low, high] = interval?;
    Some(format!("{} to {}", display::format_metric(low?), display::format_metric(high?)))
}

/// Adds a confidence interval, if there is one, to the note below a score.
fn note_with_interval(interval: Option<Interval>, note: &str) -> String {
    match format_interval(interval) {
        Some(interval) => format!("95 % interval {interval}, {note}"),
        None => note.to_owned(),
    }
}

impl AutoMlReport {
    fn interval(&self, metric: &str) -> Option<Interval> {
        self.intervals.get(metric).copied().flatten()
    }

    /// Returns a metric's name, with the class that it describes.
    fn metric_label(&self, metric: &str) -> String {
        let name = truncate(metric, 30);
        match self.positive_class.as_ref().filter(|_| POSITIVE_CLASS_METRICS.contains(&metric)) {
            Some(class) => format!("{name} of “{}”", truncate(&to_plain_string(class), 40)),
            None => name,
        }
    }

    /// Returns the name and the score of the baseline that the model has to beat.
    fn strongest_baseline(&self) -> (&str, String) {
        match self.check.as_ref().and_then(|check| check.baseline.as_ref()) {
            Some(baseline) => (&baseline.name, format_optional(baseline.score)),
            None => (&self.baseline.name, format_score(&self.baseline.test, &self.metric)),
        }
    }

    /// Returns the warnings, except the one that repeats the check's verdict.
    fn other_warnings(&self) -> impl Iterator<Item = &str> {
        let reason = self.check.as_ref().map(|check| &check.reason).filter(|it| !it.is_empty());
        let messages = self.warnings.iter().map(|warning| warning.message.as_str());
        messages.filter(move |message| reason.is_none_or(|reason| !message.contains(reason)))
    }
}

impl QualityCheck {
    fn render(&self) -> Html {
        let headline = match (self.passed, self.verdict.as_str()) {
            (true, "tie") => "The model ties with the baseline, which passes the check: ",
            (true, _) => "The model passed its check: ",
            (false, _) => "The model failed its check: ",
        };
        html! {
            p.notice.warning[!self.passed] #check { strong { (headline) } (render_message(&replace_flags_with_labels(&self.reason))) "." }
        }
    }
}

/// Replaces CLI flags in a message with form labels. Text in backticks comes from the user and is
/// left alone.
fn replace_flags_with_labels(message: &str) -> String {
    let replace_flag =
        |text: String, (flag, label): &(&str, &str)| text.replace(flag, &format!("“{label}”"));
    let rewrite_part = |(index, text): (usize, &str)| match index % 2 {
        0 => FIELD_LABELS.iter().fold(text.to_owned(), replace_flag),
        _ => text.to_owned(),
    };
    Vec::from_iter(truncate(message, 1_000).split('`').enumerate().map(rewrite_part)).join("`")
}

impl AutoMlResult {
    /// Reads the result from a model's folder in the store. Returns `None` if there is no valid
    /// report.
    pub(crate) async fn read(context: &RequestContext, model_key: &str) -> Option<Self> {
        let store = &context.options.store;
        let tree =
            FileTree::load_model(store, Some(model_key).filter(|it| !it.is_empty())?).await.ok()?;
        let object_key_of =
            |name: &str| tree.files().find(|(path, _)| *path == name).map(|(_, it)| it.key.clone());
        let report_key = object_key_of(REPORT_FILE)?;
        let flow_key = object_key_of(FLOW_FILE);

        let report_bytes = store.get_bounded(&report_key, MAX_FILE_BYTES).await.ok()?;
        let report: AutoMlReport = serde_json::from_slice(&report_bytes).ok()?;
        let flow = match flow_key {
            Some(key) => store.get_bounded(&key, MAX_FILE_BYTES).await.ok()?,
            None => Default::default(),
        };

        let is_complete = !report.metric.is_empty() && !report.candidates.is_empty();
        is_complete.then(|| Self {
            model_key: model_key.to_owned(),
            report,
            flow: String::from_utf8_lossy(&flow).into_owned(),
        })
    }

    /// Reads the result from a run's model.
    pub(crate) async fn from_run(context: &RequestContext, run: &Run) -> Option<Self> {
        let (WorkloadSpec::Command(command), status) = run.workload.as_ref()? else { return None };
        let model = status.model.as_ref().filter(|_| command.module() == Some(MODULE))?;
        Self::read(context, &model.key).await
    }

    /// Returns a JSON inference request with one raw row of the training table.
    pub(crate) fn example_request(&self) -> Option<String> {
        let AutoMlReport { required_columns, example, example_rows, .. } = &self.report;
        if !example_rows.is_empty() {
            return Some(json!({ "instances": example_rows }).to_string());
        }

        let cell = |name: &String| Some(format!("{}: {}", json!(name), example.get(name)?));
        let cells = required_columns.iter().map(cell).collect::<Option<Vec<_>>>()?.join(", ");
        (!required_columns.is_empty()).then(|| format!(r#"{{"instances": [{{{cells}}}]}}"#))
    }

    /// Returns a JSON list of the classes, in the order of a prediction's probabilities.
    pub(crate) fn classes_as_json(&self) -> Option<String> {
        let classes = self.report.classes.as_ref()?;
        Some(json!(Vec::from_iter(classes.iter().map(to_plain_string))).to_string())
    }

    /// Renders the headline scores and warnings for the top of a page.
    pub(crate) fn render_summary(&self) -> Html {
        let report = &self.report;
        let metric = &report.metric;
        let rows = |split: &str, sample_rows: Option<u64>| {
            let split_rows = report.rows.get(split).copied().unwrap_or_default();
            let all_rows = format_count(split_rows, "row");
            match sample_rows.filter(|count| *count < split_rows) {
                Some(count) => format!("{} sampled from {all_rows}", format_count(count, "row")),
                None => all_rows,
            }
        };
        let ensemble_size = report.candidates.iter().filter(|it| it.weight > 0.0).count();
        let search_time = parts::format_duration((report.seconds * 1e3) as u64);
        let search_note = match ensemble_size {
            _ if report.trials <= 1 && ensemble_size <= 1 => format!("in {search_time}"),
            0 | 1 => format!("in {search_time}; the best one is used"),
            count => format!("in {search_time}; the final model combines {count}"),
        };
        let test_note =
            format!("on {} held out from training", rows("test", report.sampling.test_rows));
        let (baseline_name, baseline_score) = report.strongest_baseline();
        let name = report.metric_label(metric);
        let classes = report.classes.as_deref().unwrap_or_default();

        html! {
            section #report {
                h2 { "Quality" }
                .figures {
                    (stat_tile(&format!("Test {name}"), format_score(&report.test, metric), &note_with_interval(report.interval(metric), &test_note)))
                    @for split in report.other_splits.iter().take(MAX_LIST_ITEMS) {
                        @let title = format!("Test {} on {}", report.metric_label(&split.metric), truncate(&split.name.replace('`', ""), 80));
                        (stat_tile(&title, format_optional(split.score), &note_with_interval(split.interval, "clearly worse than the test score")))
                    }
                    (stat_tile(&format!("Baseline {name}"), baseline_score, &truncate(baseline_name, 80)))
                    (stat_tile(&format!("Validation {name}"), format_score(&report.validation, metric), &format!("on splits of the {} used for training", rows("train", report.sampling.search_rows))))
                    (stat_tile("Models tried", report.trials, &search_note))
                }
                p.muted {
                    @if report.problem == "forecast" { "The model forecasts " } @else { "The model predicts " }
                    code { (truncate(&report.target, 100)) }
                    @if !classes.is_empty() {
                        ", with " (format_count(classes.len(), "class")) ": "
                        @for (index, class) in classes.iter().take(MAX_CLASSES).enumerate() { @if index > 0 { ", " } code { (truncate(&to_plain_string(class), 40)) } }
                        @if classes.len() > MAX_CLASSES { " and more" }
                    }
                    "."
                    @if let Some(class) = &report.positive_class { " The positive class is " code { (truncate(&to_plain_string(class), 40)) } "." }
                    @if let Some(column) = &report.weight_column { " The rows are weighted by " code { (truncate(column, 100)) } "." }
                }
            }
            @if let Some(check) = &report.check { (check.render()) }
            (parts::warnings(report.other_warnings().take(MAX_LIST_ITEMS).map(replace_flags_with_labels)))
            @if report.warnings.len() > MAX_LIST_ITEMS { p.notice.warning { "The log has all " (report.warnings.len()) " warnings." } }
        }
    }

    /// Renders the remaining scores, the candidates and the flow. `flow_name` names the flow in the
    /// editor.
    pub(crate) fn render_details(&self, context: &RequestContext, flow_name: &str) -> Html {
        let AutoMlReport { metric, baseline, candidates, notes, test, validation, .. } =
            &self.report;
        let primary_scores = if test.is_empty() { validation } else { test };
        let has_intervals = !self.report.intervals.is_empty();
        let score_columns =
            [Some("Metric"), Some("Test"), has_intervals.then_some("95 % interval")];
        let score_columns = score_columns.into_iter().flatten().chain(["Baseline", "Validation"]);
        let scores = html! {
            @for name in primary_scores.keys().take(MAX_LIST_ITEMS) {
                tr {
                    th scope="row" { (self.report.metric_label(name)) }
                    td { (format_score(test, name)) }
                    @if has_intervals { td { (format_interval(self.report.interval(name)).unwrap_or("-".into())) } }
                    @for scores in [&baseline.test, validation] { td { (format_score(scores, name)) } }
                }
            }
        };

        let (ensemble, other_candidates): (Vec<_>, Vec<_>) =
            candidates.iter().partition(|it| it.weight > 0.0);
        let table = |label: &str, group: &[&Candidate]| {
            let rows = html! {
                @for candidate in group.iter().take(MAX_LIST_ITEMS) {
                    tr {
                        th scope="row" { (render_truncated(&candidate.name, 40)) }
                        td { (format_score(&candidate.validation, metric)) }
                        td { @if candidate.weight > 0.0 { (format!("{:.0} %", candidate.weight * 100.0)) } @else { "-" } }
                        td { (format!("{:.1} s", candidate.seconds)) }
                        td.prose { @for (index, (key, value)) in candidate.settings.iter().take(MAX_LIST_ITEMS).enumerate() {
                            @if index > 0 { ", " } (truncate(key, 40)) " " (parts::render_rounded(&to_plain_string(value), 40))
                        } }
                    }
                }
            };
            parts::table(
                label,
                [
                    "Name",
                    &format!("Validation {}", truncate(metric, 30)),
                    "Weight",
                    "Took",
                    "Settings",
                ],
                rows,
            )
        };

        html! {
            .columns {
                (card("Scores", parts::table("Scores", score_columns, scores)))
                @if !notes.is_empty() { (card("Notes", html! { @for note in notes.iter().take(MAX_LIST_ITEMS) { p { (render_message(&truncate(note, 1_000))) } } })) }
            }
            section.card #candidates {
                h2 { "Candidates in the ensemble" }
                (table("Candidates in the ensemble", &ensemble))
                @if !other_candidates.is_empty() {
                    details { summary { "The best of the other " (other_candidates.len()) } (table("Other candidates", &other_candidates)) }
                }
            }
            @if !self.flow.is_empty() {
                details.card #flow {
                    summary { "Data preparation flow" }
                    pre tabindex="0" { code { (self.flow) } }
                    @if context.may_create() {
                        form method="post" action="/flows" {
                            input type="hidden" name="name" value=(flow_name);
                            input type="hidden" name="file" value=(self.flow);
                            p { button { "Open in the flow editor" } }
                        }
                    }
                }
            }
        }
    }
}

/// The section above a pipeline run's steps.
#[derive(Default)]
pub(crate) struct PipelineSummary {
    pub(crate) markup: Html,
    /// The report's warnings, which the section shows.
    warnings: Vec<Warning>,
}

impl PipelineSummary {
    /// Returns whether the section already shows this warning of a step.
    pub(crate) fn shows_warning(&self, step_warning: &str) -> bool {
        let start = |text: &str| String::from_iter(text.chars().take(COMPARED_WARNING_CHARS));
        self.warnings.iter().any(|warning| start(&warning.message) == start(step_warning))
    }
}

/// Renders the section above a pipeline run's steps, if one of the steps trains with `automl`.
pub(crate) async fn render_pipeline_summary(
    context: &RequestContext,
    spec: &PipelineRunSpec,
    definition: &PipelineDefinition,
    steps: &[StepNode],
    page: &mut Page,
) -> Result<PipelineSummary> {
    let Some(step) = training_step(definition, steps) else {
        return Ok(PipelineSummary::default());
    };
    // A live page refreshes only its content, so it must load these assets before the plots appear.
    page.assets.extend(["charts.css"].into_iter().chain(pictures::ASSETS));

    let Some(record) = step.status.record.as_ref().filter(|it| it.kind == KIND_COMMAND) else {
        return Ok(PipelineSummary::default());
    };
    let Some(run) = context.client.run(&format!("@{}", record.id)).await.optional()? else {
        return Ok(PipelineSummary::default());
    };
    let Some(result) = AutoMlResult::from_run(context, &run).await else {
        let markup = render_progress_or_error(context, &run, spec);
        return Ok(PipelineSummary { markup, warnings: Vec::new() });
    };

    let plots = pictures::render_section(context, run.kind, &run.id, &result.model_key).await;
    let markup = html! {
        p.row #next {
            @if let Some(path) = created_record_path(steps, KIND_ENDPOINT) { a.button.primary href=(path) { "Try the endpoint" } }
            @if let Some(path) = created_record_path(steps, Monitor::NAME) { a.button href=(path) { "Monitor" } }
            @if let Some(path) = created_record_path(steps, KIND_MODEL) { a.button href=(path) { "Model" } }
            (retrain_button(context, &run, spec))
        }
        (result.render_summary())
        (plots)
        (result.render_details(context, spec.pipeline.as_str()))
    };
    Ok(PipelineSummary { markup, warnings: result.report.warnings })
}

fn training_step<'a>(
    definition: &PipelineDefinition,
    steps: &'a [StepNode],
) -> Option<&'a StepNode> {
    let step = definition.steps.iter().find(|step| match &step.action {
        StepAction::Start { child, .. } => child["tags"]["algorithm"] == ALGORITHM,
        _ => false,
    })?;
    steps.iter().find(|it| it.name == step.name)
}

/// Returns the page path of the record of `kind` that a step created.
fn created_record_path(steps: &[StepNode], kind: &str) -> Option<String> {
    let succeeded_steps = steps.iter().filter(|it| it.status.state == StepState::Succeeded);
    let record =
        succeeded_steps.filter_map(|it| it.status.record.as_ref()).find(|it| it.kind == kind);
    record.map(|it| record_path(kind, &it.id))
}

/// Renders the job's progress, or the reason why it failed.
fn render_progress_or_error(context: &RequestContext, run: &Run, spec: &PipelineRunSpec) -> Html {
    let log = html! { a href={ (record_path(run.kind, &run.id)) "/logs" } { "Show the log" } };
    if !run.phase.is_terminal() {
        let best_score = run
            .metrics
            .iter()
            .find_map(|(name, value)| Some((name.strip_prefix("validation:")?, *value)));
        return html! {
            p.notice #progress {
                @match best_score {
                    Some((name, value)) => { "Searching for the best model. The validation " (truncate(name, 30)) " so far is " (display::format_metric(value)) ". " },
                    None if run.phase == Phase::Queued => "The job is waiting for a worker. ",
                    None => "Reading and checking the table. The first job on a worker also installs Python packages. ",
                }
                (log)
            }
        };
    }

    // Prefer the job's own error message, without the process name and exit code.
    let reason = match run
        .workload
        .as_ref()
        .and_then(|(_, status)| status.first_cause.as_ref())
        .map(|it| &it.cause)
    {
        Some(ExitCause::Code { message, .. })
            if !message.is_empty() && run.reason.ends_with(message) =>
        {
            message
        }
        _ => &run.reason,
    };

    html! {
        @if run.phase == Phase::Failed {
            (parts::error_notice(&replace_flags_with_labels(reason)))
            p.row { (retrain_button(context, run, spec)) (log) }
        }
    }
}

/// Renders a link to the training form for the same table.
fn retrain_button(context: &RequestContext, run: &Run, spec: &PipelineRunSpec) -> Html {
    let data = spec.parameters.get("data").and_then(Value::as_str);
    // The form accepts a single file, not a folder.
    let data = data.filter(|uri| uri.starts_with("s3://") && !uri.ends_with('/'));
    let data = data.filter(|_| context.may_change(run.kind, &run.id));
    html! { @if data.is_some() { a.button href=(FormFields::default().with("uri", data).to_url("/train")) { "Train with other settings" } } }
}
