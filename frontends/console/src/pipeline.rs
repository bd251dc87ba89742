//! The pages for a pipeline and its runs: the step graph, step states, and steps that are waiting
//! for a person.

use std::collections::BTreeMap;

use api::protocol::command::Command;
use api::protocol::query::Query;
use api::records::Phase;
use axum::body::Bytes;
use axum::extract::Path;
use axum::response::Redirect;
use client::ListEntry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::pipeline::{
    self, CallbackResponse, KIND_PIPELINE, KIND_PIPELINE_RUN, Pipeline, PipelineCopy, PipelineRun,
    StepNode, StepState, StepStatus,
};
use maud::{Html, html};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result};
use crate::parts::{self, card, encode_segment, record_path};
use crate::{graph, records, start};

/// How many of the newest runs a pipeline's page lists.
const MAX_LISTED_RUNS: u32 = 20;

/// Returns the CSS class that colours a step state.
fn state_css_class(state: StepState) -> &'static str {
    match state {
        StepState::Running => "running",
        StepState::Waiting | StepState::Retrying => "queued",
        StepState::Failed => "failed",
        StepState::Skipped => "absent",
        _ if state.is_success() => "succeeded",
        _ => "",
    }
}

fn format_step_duration(status: &StepStatus) -> Option<String> {
    // A step whose result was reused from another run has no duration.
    let start = status.started_ms.filter(|_| status.from_run.is_none())?;
    Some(parts::format_duration(status.ended_ms.unwrap_or_else(api::now_ms).saturating_sub(start)))
}

fn step_link(status: &StepStatus) -> Option<String> {
    status.record.as_ref().map(|record| record_path(&record.kind, &record.id))
}

fn render_graph(steps: &[StepNode], is_run: bool) -> Html {
    let to_graph_node = |StepNode { name, kind, status, elements, .. }: &StepNode| {
        // `elements` holds the per-item steps of a step that runs once for each item of a list.
        let finished_count = elements.iter().filter(|it| it.status.state.is_terminal()).count();
        let progress =
            (!elements.is_empty()).then(|| format!("{finished_count} of {}", elements.len()));
        let state = is_run.then(|| status.state.to_string());
        let notes =
            [state.or(Some(kind.clone())), progress.or_else(|| format_step_duration(status))];
        graph::GraphNode {
            title: name.clone(),
            subtitle: notes.into_iter().flatten().collect::<Vec<_>>().join(" · "),
            tooltip: format!("{name} ({kind})\n{}", status.reason),
            class: state_css_class(status.state).to_owned(),
            link: step_link(status),
        }
    };

    let step_indices: BTreeMap<_, usize> = steps.iter().map(|it| &it.name).zip(0..).collect();
    let mut edges = Vec::new();
    // `ancestors[i][j]` is true if step `i` depends on step `j`, directly or indirectly.
    let mut ancestors = Vec::<Vec<bool>>::new();
    for (to, step) in steps.iter().enumerate() {
        let dependencies = step.after.iter().filter_map(|it| Some((it, *step_indices.get(it)?)));
        let dependencies: Vec<_> = dependencies.filter(|(_, from)| *from < to).collect();
        let is_implied =
            |index| dependencies.iter().any(|(_, from)| ancestors[*from].get(index) == Some(&true));
        let mut step_ancestors: Vec<bool> = (0..to).map(is_implied).collect();
        for (dependency, from) in dependencies {
            let branch = step.branch.as_ref().filter(|it| it.step == *dependency);
            let label = branch.map_or("", |it| if it.outcome { "yes" } else { "no" }).to_owned();
            // Skip transitively implied edges, which would only clutter the graph.
            if !std::mem::replace(&mut step_ancestors[from], true) || branch.is_some() {
                edges.push(graph::GraphEdge { from, to, label, is_label_shown: true });
            }
        }
        ancestors.push(step_ancestors);
    }

    let nodes: Vec<_> = steps.iter().map(to_graph_node).collect();
    card("Graph", graph::draw("The steps and their order", &nodes, &edges))
}

fn render_value(value: &Value) -> Html {
    parts::render_truncated(&value.as_str().map_or_else(|| value.to_string(), str::to_owned), 200)
}

pub(crate) async fn fill_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    page.assets.push("graph.css");
    if entry.kind == KIND_PIPELINE_RUN {
        return fill_run_page(context, entry.record()?, page).await;
    }

    let record: RecordOf<Pipeline> = entry.record()?;
    let query = Query::newest(KIND_PIPELINE_RUN, "pipeline", record.id.as_str(), MAX_LISTED_RUNS);
    let (runs, next_page) = crate::annotations::list_annotated(context, &query).await?;
    let all_runs_query =
        FormFields::default().with("filter", Some(&format!("pipeline = '{}'", record.id)));
    let parameters = record.spec.definition.parameters.iter().map(|parameter| {
        (
            &parameter.name,
            parameter.default.as_ref().map_or(html! { span.muted { "no default" } }, render_value),
        )
    });

    page.is_live = true;
    page.actions = html! {
        @if context.may_change(KIND_PIPELINE, &record.id) { a.button.primary href=(start::pipeline::form_path(&record.id, None)) { "Run" } }
        (page.actions)
    };
    page.body = html! {
        @if !record.spec.description.is_empty() { p { (record.spec.description) } }
        (card("Runs", html! {
            @if runs.is_empty() { p.muted { "None yet." } }
            @else { (records::render_table(KIND_PIPELINE_RUN, &runs, None)) }
            @if next_page.is_some() { p { a href=(all_runs_query.to_url(&format!("/records/{KIND_PIPELINE_RUN}"))) { "Show all" } } }
        }))
        (render_graph(&pipeline::build_graph(&record.spec.definition, None), false))
        @if parameters.len() > 0 { (card("Parameters", parts::definition_list(parameters))) }
    };
    Ok(())
}

async fn fill_run_page(
    context: &RequestContext,
    mut run: RecordOf<PipelineRun>,
    page: &mut Page,
) -> Result<()> {
    if run.status.ended_ms.is_none() {
        crate::annotations::wait_reasons(context).await.annotate_steps(&mut run.status);
    }

    // Use the copy of the definition that was saved for this run.
    let snapshot = context.client.record::<PipelineCopy>(&run.id).await?;
    let steps = pipeline::build_graph(&snapshot.spec.definition, Some(&run.status));
    let training_summary = crate::automl_result::render_pipeline_summary(
        context,
        &run.spec,
        &snapshot.spec.definition,
        &steps,
        page,
    )
    .await?;

    let all_steps = || steps.iter().flat_map(|step| std::iter::once(step).chain(&step.elements));
    let form_action = format!("/pipeline-runs/{}", encode_segment(&run.id));
    let rows = html! {
        @for StepNode { name, status, .. } in all_steps() {
            tr id={ "step-" (name) } {
                th scope="row" { @match step_link(status) { Some(link) => a href=(link) { (name) }, None => (name) } }
                td { span class={ "state " (state_css_class(status.state)) } { (status.state) }
                    @if !status.warnings.is_empty() { br; span.state.warning { (api::format_count(status.warnings.len(), "warning")) } }
                }
                td { (format_step_duration(status).unwrap_or_default()) @if status.attempts > 1 { ", " (status.attempts) " attempts" } }
                td.prose {
                    // A run that bypasses the cache has no cache miss to explain.
                    @if !status.reason.is_empty() || status.cache_note.is_empty() || run.spec.bypass_cache { (parts::render_message(&status.reason)) }
                    @else { @if status.from_run.is_none() { "not cached: " } (parts::render_message(&status.cache_note)) }
                }
            }
        }
    };

    let waiting_steps = all_steps().filter(|it| it.status.state == StepState::Waiting);
    let may_change = context.may_change(KIND_PIPELINE_RUN, &run.id);
    let parameters = run.spec.parameters.iter().map(|(name, value)| (name, render_value(value)));

    page.section = format!("/records/{KIND_PIPELINE}");
    page.command = ["pipeline", "show", &run.id].map(str::to_owned).into();
    page.actions = html! {
        @if may_change && matches!(run.status.phase, Phase::Failed | Phase::Stopped) {
            form method="post" action=(form_action) { (parts::idempotency_field()) button.primary { "Retry" } }
        }
        @if run.status.ended_ms.is_some() && context.may_change(KIND_PIPELINE, run.spec.pipeline.as_str()) {
            a.button href=(start::pipeline::form_path(run.spec.pipeline.as_str(), Some(&run.id))) { "Run again" }
        }
        a.button href=(record_path(KIND_PIPELINE, run.spec.pipeline.as_str())) { "Pipeline" }
        (page.actions)
    };

    page.body = html! {
        @for (step, token) in waiting_steps.filter_map(|it| Some((it, it.status.token.as_ref()?))) {
            form.notice.warning.row method="post" action=(form_action) {
                span.grow { "The step " code { (step.name) } " is waiting for an answer. " @if !step.status.arguments.is_null() { (render_value(&step.status.arguments)) } }
                (parts::idempotency_field())
                input type="hidden" name="token" value=(token);
                @if may_change {
                    input name="note" aria-label="Why" placeholder="Why";
                    button.primary name="answer" value="continue" { "Continue" }
                    button name="answer" value="fail" { "Fail" }
                }
            }
        }
        @for step in all_steps() {
            @for warning in step.status.warnings.iter().filter(|it| !training_summary.shows_warning(it)) {
                p.notice.warning.step-warning { a href={ "#step-" (step.name) } { "Step " code { (step.name) } } ": " (parts::render_message(warning)) }
            }
        }
        (training_summary.markup)
        .columns #steps {
            (render_graph(&steps, true))
            (card("Steps", html! { .stacked { (parts::table("Steps", ["Step", "State", "Took", "Why"], rows)) } }))
        }
        @if parameters.len() > 0 { (card("Parameters", parts::definition_list(parameters))) }
    };
    Ok(())
}

/// Responds to a waiting step if the form has a token; otherwise retries the run.
pub(crate) async fn respond_or_retry(
    context: RequestContext,
    Path(id): Path<String>,
    form: Bytes,
) -> Result<Redirect> {
    let form = FormFields::parse(&form);
    let parse_name = |text: &str| text.parse::<api::Name>();
    let name_error = |error: api::ids::NameError| PageError::invalid(error.to_string());

    let apply = match form.get("token") {
        Some(token) => {
            let note = form.get("note").unwrap_or_default().to_owned();
            let reason = if note.is_empty() { "no reason was given" } else { &note };
            let failure = (form.get("answer") != Some("continue")).then(|| reason.to_owned());
            CallbackResponse { failure, note, ..CallbackResponse::default() }
                .to_request(parse_name(token).map_err(name_error)?)
        }
        None => {
            let run = context.client.record::<PipelineRun>(&id).await?;
            run.spec.retry_request(parse_name(&run.id).map_err(name_error)?, run.revision)
        }
    };

    context.idempotent_client(&form, &id).execute::<IgnoredAny>(&Command::Apply(apply)).await?;
    Ok(Redirect::to(&record_path(KIND_PIPELINE_RUN, &id)))
}
