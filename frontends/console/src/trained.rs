//! What `automl` has found: the report and the flow in its model. Any program can write such files, so nothing in them is trusted.

use std::collections::BTreeMap;

use api::protocol::session::ExitCause;
use api::records::{KIND_ENDPOINT, KIND_MODEL, Phase};
use api::shown::{self, clip};
use api::spec::command::KIND_COMMAND;
use api::{Spec, count};
use client::Optional;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::monitor::Monitor;
use coordinator_core::kinds::pipeline::{Definition, Node, RunSpec, StepAction, StepState, text};
use coordinator_core::kinds::run::Run;
use maud::{Markup, html};
use python::automl::{ALGORITHM, FLOW_FILE, MODULE, REPORT_FILE};
use serde::Deserialize;
use serde_json::{Value, json};
use store::Tree;

use crate::page::{Page, Result};
use crate::parts::{self, card, clipped, figure, path_of, sentence};
use crate::pictures;
use crate::visit::{Fields, Visit};

const BYTES_MAX: u64 = 8 << 20;
/// Of warnings, notes and candidates.
const LINES_MAX: usize = 50;
const CLASSES_MAX: usize = 6;

/// The options of `cluster train` that the job's messages name, and their fields in the form.
const TITLES: [(&str, &str); 7] = [
    ("--keep", "Keep"),
    ("--ignore", "Leave out"),
    ("--split-time", "Split by time"),
    ("--horizon", "Horizon"),
    ("--time-column", "Time column"),
    ("--series", "Series"),
    ("--frequency", "Frequency"),
];

type Scores = BTreeMap<String, Option<f64>>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Report {
    problem: String,
    target: String,
    classes: Option<Vec<Value>>,
    /// Of two classes, the one that precision, recall and f1 are about.
    positive: Option<Value>,
    rows: BTreeMap<String, u64>,
    metric: String,
    validation: Scores,
    test: Scores,
    baseline: Baseline,
    warnings: Vec<Warning>,
    notes: Vec<String>,
    needed: Vec<String>,
    example: BTreeMap<String, Value>,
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

/// The files of a model that describe it.
pub(crate) struct Trained {
    /// Its folder in the store.
    model: String,
    report: Report,
    flow: String,
}

fn score(scores: &Scores, metric: &str) -> String {
    scores.get(metric).copied().flatten().map_or("-".into(), shown::metric)
}

/// Texts between backticks are the user's, and stay.
fn for_form(message: &str) -> String {
    let retitle =
        |text: String, (option, title): &(&str, &str)| text.replace(option, &format!("“{title}”"));
    let part = |(at, text): (usize, &str)| match at % 2 {
        0 => TITLES.iter().fold(text.to_owned(), retitle),
        _ => text.to_owned(),
    };
    Vec::from_iter(clip(message, 1_000).split('`').enumerate().map(part)).join("`")
}

impl Trained {
    /// `model`: its folder in the store. `None` if it has no such report.
    pub(crate) async fn read(visit: &Visit, model: &str) -> Option<Self> {
        let store = &visit.options.store;
        let tree = Tree::of_model(store, Some(model).filter(|it| !it.is_empty())?).await.ok()?;
        let key =
            |name: &str| tree.files().find(|(path, _)| *path == name).map(|(_, it)| it.key.clone());
        let (report, flow) = (key(REPORT_FILE)?, key(FLOW_FILE));
        let report = store.get_bounded(&report, BYTES_MAX).await.ok()?;
        let report: Report = serde_json::from_slice(&report).ok()?;
        let flow = match flow {
            Some(key) => store.get_bounded(&key, BYTES_MAX).await.ok()?,
            None => Default::default(),
        };
        let is_whole = !report.metric.is_empty() && !report.candidates.is_empty();
        is_whole.then(|| Self {
            model: model.to_owned(),
            report,
            flow: String::from_utf8_lossy(&flow).into_owned(),
        })
    }

    /// That of the model of a run.
    pub(crate) async fn of_run(visit: &Visit, run: &Run) -> Option<Self> {
        let (Spec::Command(command), status) = run.workload.as_ref()? else { return None };
        let model = status.model.as_ref().filter(|_| command.module() == Some(MODULE))?;
        Self::read(visit, &model.key).await
    }

    /// A request in JSON with one raw row of the table.
    pub(crate) fn request(&self) -> Option<String> {
        let Report { needed, example, .. } = &self.report;
        let cell = |name: &String| Some(format!("{}: {}", json!(name), example.get(name)?));
        let cells = needed.iter().map(cell).collect::<Option<Vec<_>>>()?.join(", ");
        (!needed.is_empty()).then(|| format!(r#"{{"instances": [{{{cells}}}]}}"#))
    }

    /// The scores and the warnings, with which a page begins.
    pub(crate) fn summary(&self) -> Markup {
        let Report { metric, baseline, .. } = &self.report;
        let report = &self.report;
        let rows = |part: &str| count(report.rows.get(part).copied().unwrap_or_default(), "row");
        let members = report.candidates.iter().filter(|it| it.weight > 0.0).count();
        let (name, classes) = (clip(metric, 30), report.classes.as_deref().unwrap_or_default());
        html! {
            section #report {
                h2 { "Quality" }
                .figures {
                    (figure(&format!("Test {name}"), score(&report.test, metric), &format!("on {} that it has not seen", rows("test"))))
                    (figure(&format!("Baseline {name}"), score(&baseline.test, metric), &clip(&baseline.name, 80)))
                    (figure(&format!("Validation {name}"), score(&report.validation, metric), &format!("on parts of the {} for training", rows("train"))))
                    (figure("Candidates", report.trials, &format!("in {}; the model has {members}", parts::span((report.seconds * 1e3) as u64))))
                }
                p.muted {
                    @if report.problem == "forecast" { "The model forecasts " } @else { "The model predicts " }
                    code { (clip(&report.target, 100)) }
                    @if !classes.is_empty() {
                        ", with " (count(classes.len(), "class")) ": "
                        @for (at, class) in classes.iter().take(CLASSES_MAX).enumerate() { @if at > 0 { ", " } code { (clip(&text(class), 40)) } }
                        @if classes.len() > CLASSES_MAX { " and more" }
                    }
                    "."
                    @if let Some(class) = &report.positive { " Precision, recall and f1 are those of " code { (clip(&text(class), 40)) } "." }
                }
            }
            @for warning in report.warnings.iter().take(LINES_MAX) { p.notice.warning { (sentence(&for_form(&warning.message))) } }
            @if report.warnings.len() > LINES_MAX { p.notice.warning { "The log has all " (report.warnings.len()) " warnings." } }
        }
    }

    /// The other scores, the candidates and the flow. `name`: that of the flow in the editor.
    pub(crate) fn details(&self, visit: &Visit, name: &str) -> Markup {
        let Report { metric, baseline, candidates, notes, test, validation, .. } = &self.report;
        let measured = if test.is_empty() { validation } else { test };
        let scores = html! {
            @for name in measured.keys().take(LINES_MAX) {
                tr { th scope="row" { (clipped(name, 30)) } @for scores in [test, &baseline.test, validation] { td { (score(scores, name)) } } }
            }
        };
        let (members, others): (Vec<_>, Vec<_>) = candidates.iter().partition(|it| it.weight > 0.0);
        let table = |label: &str, all: &[&Candidate]| {
            let rows = html! {
                @for it in all.iter().take(LINES_MAX) {
                    tr {
                        th scope="row" { (clipped(&it.name, 40)) }
                        td { (score(&it.validation, metric)) }
                        td { @if it.weight > 0.0 { (format!("{:.0} %", it.weight * 100.0)) } @else { "-" } }
                        td { (format!("{:.1} s", it.seconds)) }
                        td.prose { @for (at, (key, value)) in it.settings.iter().take(LINES_MAX).enumerate() {
                            @if at > 0 { ", " } (clip(key, 40)) " " (parts::rounded(&text(value), 40))
                        } }
                    }
                }
            };
            parts::table(
                label,
                ["Name", &format!("Validation {}", clip(metric, 30)), "Weight", "Took", "Settings"],
                rows,
            )
        };
        html! {
            .columns {
                (card("Scores", parts::table("Scores", ["Metric", "Test", "Baseline", "Validation"], scores)))
                @if !notes.is_empty() { (card("Notes", html! { @for note in notes.iter().take(LINES_MAX) { p { (sentence(&clip(note, 1_000))) } } })) }
            }
            section.card #candidates {
                h2 { "Candidates in the model" }
                (table("Candidates in the model", &members))
                @if !others.is_empty() {
                    details { summary { "The best of the other " (others.len()) } (table("Other candidates", &others)) }
                }
            }
            @if !self.flow.is_empty() {
                details.card #flow {
                    summary { "The flow that prepares the table" }
                    pre tabindex="0" { code { (self.flow) } }
                    @if visit.may_create() {
                        form method="post" action="/flows" {
                            input type="hidden" name="name" value=(name);
                            input type="hidden" name="file" value=(self.flow);
                            p { button { "Open in the flow editor" } }
                        }
                    }
                }
            }
        }
    }
}

/// What the page of a pipeline's run has above its steps, if one of them trains with `automl`.
pub(crate) async fn of_pipeline(
    visit: &Visit,
    (spec, definition): (&RunSpec, &Definition),
    steps: &[Node],
    page: &mut Page,
) -> Result<Markup> {
    let Some(step) = training_step(definition, steps) else { return Ok(html! {}) };
    // A live page needs them before it has pictures.
    page.assets.extend(["charts.css"].into_iter().chain(pictures::ASSETS));
    let Some(record) = step.status.record.as_ref().filter(|it| it.kind == KIND_COMMAND) else {
        return Ok(html! {});
    };
    let Some(run) = visit.client.run(&format!("@{}", record.id)).await.optional()? else {
        return Ok(html! {});
    };
    let Some(trained) = Trained::of_run(visit, &run).await else {
        return Ok(unfinished(visit, &run, spec));
    };
    let drawn = pictures::section(visit, (run.kind, &run.id), &trained.model).await;
    Ok(html! {
        p.row #next {
            @if let Some(path) = made(steps, KIND_ENDPOINT) { a.button.primary href=(path) { "Try the endpoint" } }
            @if let Some(path) = made(steps, Monitor::NAME) { a.button href=(path) { "Monitor" } }
            @if let Some(path) = made(steps, KIND_MODEL) { a.button href=(path) { "Model" } }
            (again(visit, &run, spec))
        }
        (trained.summary())
        (drawn)
        (trained.details(visit, spec.pipeline.as_str()))
    })
}

fn training_step<'a>(definition: &Definition, steps: &'a [Node]) -> Option<&'a Node> {
    let step = definition.steps.iter().find(|step| match &step.action {
        StepAction::Start { child, .. } => child["tags"]["algorithm"] == ALGORITHM,
        _ => false,
    })?;
    steps.iter().find(|it| it.name == step.name)
}

/// The page of the record of this kind that a step has made.
fn made(steps: &[Node], kind: &str) -> Option<String> {
    let done = steps.iter().filter(|it| it.status.state == StepState::Succeeded);
    let found = done.filter_map(|it| it.status.record.as_ref()).find(|it| it.kind == kind);
    found.map(|it| path_of(kind, &it.id))
}

/// How far the job is, or why it has failed.
fn unfinished(visit: &Visit, run: &Run, spec: &RunSpec) -> Markup {
    let log = html! { a href={ (path_of(run.kind, &run.id)) "/logs" } { "Show the log" } };
    if !run.phase.is_terminal() {
        let best = run
            .metrics
            .iter()
            .find_map(|(name, value)| Some((name.strip_prefix("validation:")?, *value)));
        return html! {
            p.notice #progress {
                @match best {
                    Some((name, value)) => { "It searches for the best model. The validation " (clip(name, 30)) " so far is " (shown::metric(value)) ". " },
                    None if run.phase == Phase::Queued => "The job waits for a worker. ",
                    None => "It reads and checks the table. The first job on a worker also installs Python packages. ",
                }
                (log)
            }
        };
    }
    // The job's own line, without the process and its exit code.
    let why = match run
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
            (parts::mistake(&for_form(why)))
            p.row { (again(visit, run, spec)) (log) }
        }
    }
}

/// Leads to the form for the same table.
fn again(visit: &Visit, run: &Run, spec: &RunSpec) -> Markup {
    let data = spec.parameters.get("data").and_then(Value::as_str);
    // The form takes one file.
    let data = data.filter(|uri| uri.starts_with("s3://") && !uri.ends_with('/'));
    let data = data.filter(|_| visit.may_change(run.kind, &run.id));
    html! { @if data.is_some() { a.button href=(Fields::default().with("uri", data).at("/train")) { "Train with other settings" } } }
}
