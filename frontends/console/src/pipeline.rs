//! The pictures of a pipeline and of its runs: the graph of the steps, their states, and what waits for a person.

use std::collections::BTreeMap;

use api::protocol::command::Command;
use api::protocol::query::Query;
use api::records::Phase;
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::Redirect;
use client::Entry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::pipeline::{
    self, Answer, KIND_PIPELINE, KIND_PIPELINE_RUN, Node, Pipeline, PipelineCopy, PipelineRun,
    StepState, StepStatus,
};
use maud::{Markup, html};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::page::{Page, Problem, Result};
use crate::parts::{self, card, path_of, segment};
use crate::visit::{Fields, Visit};
use crate::{graph, records, start};

/// The newest runs that the page of a pipeline lists.
const RUNS_MAX: u32 = 20;

/// The class that gives a state its colour.
fn tone(state: StepState) -> &'static str {
    match state {
        StepState::Running => "running",
        StepState::Waiting | StepState::Retrying => "queued",
        StepState::Failed => "failed",
        StepState::Skipped => "absent",
        _ if state.is_success() => "succeeded",
        _ => "",
    }
}

fn took(status: &StepStatus) -> Option<String> {
    let start = status.started_ms.filter(|_| status.from_run.is_none())?;
    Some(parts::span(status.ended_ms.unwrap_or_else(api::now_ms).saturating_sub(start)))
}

fn link(status: &StepStatus) -> Option<String> {
    status.record.as_ref().map(|record| path_of(&record.kind, &record.id))
}

fn picture(steps: &[Node], is_run: bool) -> Markup {
    let drawn = |Node { name, kind, status, elements, .. }: &Node| {
        let done = elements.iter().filter(|it| it.status.state.is_over()).count();
        let more = (!elements.is_empty()).then(|| format!("{done} of {}", elements.len()));
        let state = is_run.then(|| status.state.to_string());
        let notes = [state.or(Some(kind.clone())), more.or_else(|| took(status))];
        graph::Node {
            title: name.clone(),
            note: notes.into_iter().flatten().collect::<Vec<_>>().join(" · "),
            detail: format!("{name} ({kind})\n{}", status.reason),
            class: tone(status.state).to_owned(),
            link: link(status),
        }
    };
    let numbers: BTreeMap<_, usize> = steps.iter().map(|it| &it.name).zip(0..).collect();
    let (mut edges, mut ancestors) = (Vec::new(), Vec::<Vec<bool>>::new());
    for (to, step) in steps.iter().enumerate() {
        let direct = step.after.iter().filter_map(|it| Some((it, *numbers.get(it)?)));
        let direct: Vec<_> = direct.filter(|(_, from)| *from < to).collect();
        let is_implied =
            |at| direct.iter().any(|(_, from)| ancestors[*from].get(at) == Some(&true));
        let mut own: Vec<bool> = (0..to).map(is_implied).collect();
        for (before, from) in direct {
            let side = step.branch.as_ref().filter(|it| it.step == *before);
            let label = side.map_or("", |it| if it.outcome { "yes" } else { "no" }).to_owned();
            // An arrow that others imply would only clutter the picture.
            if !std::mem::replace(&mut own[from], true) || side.is_some() {
                edges.push(graph::Edge { from, to, label, is_label_shown: true });
            }
        }
        ancestors.push(own);
    }
    let nodes: Vec<_> = steps.iter().map(drawn).collect();
    card("Graph", graph::draw("The steps and their order", &nodes, &edges))
}

fn shown(value: &Value) -> Markup {
    parts::clipped(&value.as_str().map_or_else(|| value.to_string(), str::to_owned), 200)
}

pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    page.assets.push("graph.css");
    if entry.kind == KIND_PIPELINE_RUN {
        return of_run(visit, entry.record()?, page).await;
    }
    let record: RecordOf<Pipeline> = entry.record()?;
    let query = Query::newest(KIND_PIPELINE_RUN, "pipeline", record.id.as_str(), RUNS_MAX);
    let (runs, older) = crate::explained::entries(visit, &query).await?;
    let all = Fields::default().with("filter", Some(&format!("pipeline = '{}'", record.id)));
    let parameters = record.spec.definition.parameters.iter().map(|it| {
        (&it.name, it.default.as_ref().map_or(html! { span.muted { "no default" } }, shown))
    });
    page.is_live = true;
    page.actions = html! {
        @if visit.may_change(KIND_PIPELINE, &record.id) { a.button.primary href=(start::pipeline::path(&record.id, None)) { "Run" } }
        (page.actions)
    };
    page.body = html! {
        @if !record.spec.description.is_empty() { p { (record.spec.description) } }
        (card("Runs", html! {
            @if runs.is_empty() { p.muted { "None yet." } }
            @else { (records::table(KIND_PIPELINE_RUN, &runs, None)) }
            @if older.is_some() { p { a href=(all.at(&format!("/records/{KIND_PIPELINE_RUN}"))) { "Show all" } } }
        }))
        (picture(&pipeline::graph(&record.spec.definition, None), false))
        @if parameters.len() > 0 { (card("Parameters", parts::facts(parameters))) }
    };
    Ok(())
}

async fn of_run(visit: &Visit, mut run: RecordOf<PipelineRun>, page: &mut Page) -> Result<()> {
    if run.status.ended_ms.is_none() {
        crate::explained::waits(visit).await.explain(&mut run.status);
    }
    let copy = visit.client.record::<PipelineCopy>(&run.id).await?;
    let steps = pipeline::graph(&copy.spec.definition, Some(&run.status));
    let trained =
        crate::trained::of_pipeline(visit, (&run.spec, &copy.spec.definition), &steps, page)
            .await?;
    let all = || steps.iter().flat_map(|step| std::iter::once(step).chain(&step.elements));
    let target = format!("/pipeline-runs/{}", segment(&run.id));
    let rows = html! {
        @for Node { name, status, .. } in all() {
            tr id={ "step-" (name) } {
                th scope="row" { @match link(status) { Some(link) => a href=(link) { (name) }, None => (name) } }
                td { span class={ "state " (tone(status.state)) } { (status.state) } }
                td { (took(status).unwrap_or_default()) @if status.attempts > 1 { ", " (status.attempts) " attempts" } }
                td.prose {
                    @if !status.reason.is_empty() || status.cache.is_empty() { (parts::sentence(&status.reason)) }
                    @else { @if status.from_run.is_none() { "not cached: " } (parts::sentence(&status.cache)) }
                }
            }
        }
    };
    let waiting = all().filter(|it| it.status.state == StepState::Waiting);
    let may_change = visit.may_change(KIND_PIPELINE_RUN, &run.id);
    let parameters = run.spec.parameters.iter().map(|(name, value)| (name, shown(value)));
    page.section = format!("/records/{KIND_PIPELINE}");
    page.command = ["pipeline", "show", &run.id].map(str::to_owned).into();
    page.actions = html! {
        @if may_change && matches!(run.status.phase, Phase::Failed | Phase::Stopped) {
            form method="post" action=(target) { (parts::once()) button.primary { "Retry" } }
        }
        @if run.status.ended_ms.is_some() && visit.may_change(KIND_PIPELINE, run.spec.pipeline.as_str()) {
            a.button href=(start::pipeline::path(run.spec.pipeline.as_str(), Some(&run.id))) { "Run again" }
        }
        a.button href=(path_of(KIND_PIPELINE, run.spec.pipeline.as_str())) { "Pipeline" }
        (page.actions)
    };
    page.body = html! {
        @for (step, token) in waiting.filter_map(|it| Some((it, it.status.token.as_ref()?))) {
            form.notice.warning.row method="post" action=(target) {
                span.grow { "The step " code { (step.name) } " waits for an answer. " @if !step.status.arguments.is_null() { (shown(&step.status.arguments)) } }
                (parts::once())
                input type="hidden" name="token" value=(token);
                @if may_change {
                    input name="note" aria-label="Why" placeholder="Why";
                    button.primary name="answer" value="continue" { "Continue" }
                    button name="answer" value="fail" { "Fail" }
                }
            }
        }
        (trained)
        .columns #steps {
            (picture(&steps, true))
            (card("Steps", html! { .stacked { (parts::table("Steps", ["Step", "State", "Took", "Why"], rows)) } }))
        }
        @if parameters.len() > 0 { (card("Parameters", parts::facts(parameters))) }
    };
    Ok(())
}

/// Answers a step that waits, or else retries the run.
pub(crate) async fn change(visit: Visit, Path(id): Path<String>, form: Bytes) -> Result<Redirect> {
    let (form, name) = (Fields::parse(&form), |text: &str| text.parse::<api::Name>());
    let invalid = |error: api::ids::NameError| Problem::invalid(error.to_string());
    let apply = match form.get("token") {
        Some(token) => {
            let note = form.get("note").unwrap_or_default().to_owned();
            let why = if note.is_empty() { "no reason was given" } else { &note };
            let failure = (form.get("answer") != Some("continue")).then(|| why.to_owned());
            Answer { failure, note, ..Answer::default() }.to(name(token).map_err(invalid)?)
        }
        None => {
            let run = visit.client.record::<PipelineRun>(&id).await?;
            run.spec.retry(name(&run.id).map_err(invalid)?, run.revision)
        }
    };
    visit.once(&form, &id).execute::<IgnoredAny>(&Command::Apply(apply)).await?;
    Ok(Redirect::to(&path_of(KIND_PIPELINE_RUN, &id)))
}
