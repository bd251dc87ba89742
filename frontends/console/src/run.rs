//! The page for one run. The page reads only the record and the store, so it still works after the
//! workers are gone.

mod mesh;
mod overview;
mod timeline;

use api::records::{CheckpointRecord, KIND_JOB, KIND_MODEL, Phase};
use api::tracking::KIND_RUN;
use api::{WorkloadSpec, display};
use axum::extract::Path;
use coordinator_core::kinds::run::Run;
use maud::{Html, html};

use crate::context::RequestContext;
use crate::page::{Page, PageError, Result};
use crate::parts::{self, card, encode_segment, record_path};
use crate::{actions, annotations, artifacts, logs};

/// Each tab's path suffix, its label, and whether it also applies to runs outside the cluster.
const TABS: [(&str, &str, bool); 5] = [
    ("", "Overview", true),
    ("/timeline", "Timeline", false),
    ("/logs", "Logs", false),
    ("/artifacts", "Artifacts", true),
    ("/ranks", "Ranks", false),
];
/// How many of the newest checkpoints are listed.
const MAX_LISTED_CHECKPOINTS: usize = 200;

pub(crate) async fn show_run(context: RequestContext, Path(id): Path<String>) -> Result<Page> {
    render_page(&context, &id, "").await
}

pub(crate) async fn show_tab(
    context: RequestContext,
    Path((id, tab)): Path<(String, String)>,
) -> Result<Page> {
    render_page(&context, &id, &format!("/{tab}")).await
}

async fn render_page(context: &RequestContext, id: &str, tab: &str) -> Result<Page> {
    let mut run = context.client.run(&format!("@{id}")).await?;
    if run.phase == Phase::Queued {
        run.reason =
            annotations::wait_reasons(context).await.display_reason(run.kind, &run.id, &run.reason);
    }

    let id = run.id.as_str();
    let exact_id = format!("@{}", run.id);
    let command_args =
        if run.workload.is_some() { vec!["job", &exact_id] } else { vec!["get", KIND_RUN, id] };
    let mut page = Page::new(&run.name, html! {}).with_section_and_command("/runs", command_args);
    page.is_live = !run.phase.is_terminal();
    page.title_badge = parts::state_badge(run.phase);
    page.actions = html! {
        @if let Some(model) = registered_model_id(&run).filter(|_| context.may_change(run.kind, id)) {
            a.button.primary href={ "/records/" (KIND_MODEL) "/" (encode_segment(&model)) "/deploy" } { "Deploy" }
            a.button href={ "/new/version/" (KIND_MODEL) "/" (encode_segment(&model)) } { "Register" }
        }
        (crate::start::job::rerun_buttons(context, &run))
        (crate::notebook_run::button(&run))
        @if let Some((WorkloadSpec::Command(spec), status)) = &run.workload
            && let Some(engine) = spec.engine.filter(|_| status.app.is_some())
            && context.may_change(run.kind, id) {
            a.button href={ "/apps/" (spec.name) } target="_blank" rel="noopener" { "Open " (engine) " UI" }
        }
        (actions::action_buttons(context, run.kind, id, run.phase))
    };

    match (tab, &run.workload) {
        ("", _) => overview::fill_page(context, &run, &mut page).await?,
        ("/artifacts", _) => fill_artifacts_tab(context, &run, &mut page).await?,
        ("/timeline", Some((_, status))) => {
            let run_timeline =
                timeline::RunTimeline::from_status(status, &read_checkpoints(context, &run).await?);
            page.body = run_timeline.render_tab(id, context.query.get("type"))?;
        }
        ("/logs", Some((_, status))) => logs::add_viewer(context, id, status, &mut page)?,
        ("/ranks", Some((spec, status))) => page.body = mesh::render_tab(id, spec, status),
        (_, workload) => {
            let reason = if workload.is_none() { ": it runs outside the cluster" } else { "" };
            return Err(PageError::not_found(format!("this run has no page `{tab:.40}`{reason}")));
        }
    }

    if !page.assets.contains(&"run.css") {
        page.assets.push("run.css");
    }

    let path = record_path(run.kind, id);
    let ignored_settings = match tab {
        "" => actions::find_record(context, run.kind, id).await?.envelope.ignored_settings,
        _ => Vec::new(),
    };
    page.body = html! {
        p.lead { (parts::render_message(&run.reason)) }
        nav.tabs #tabs aria-label="Run tabs" {
            @for (path_suffix, name, _) in TABS.iter().filter(|(.., is_for_all_runs)| *is_for_all_runs || run.workload.is_some()) {
                a href={ (path) (path_suffix) } aria-current=[(*path_suffix == tab).then_some("page")] { (name) }
            }
        }
        (parts::ignored_settings(&ignored_settings))
        (page.body)
    };
    Ok(page)
}

/// Returns the id of the model version that the run registered.
fn registered_model_id(run: &Run) -> Option<String> {
    let (spec, status) = run.workload.as_ref()?;
    Some(format!("{}:{}", spec.name(), status.model_version?))
}

async fn read_checkpoints(context: &RequestContext, run: &Run) -> Result<Vec<CheckpointRecord>> {
    let has_checkpoint =
        run.workload.as_ref().is_some_and(|(_, status)| status.checkpoint.is_some());
    let Some(id) = run.id.parse::<api::Name>().ok().filter(|_| has_checkpoint) else {
        return Ok(Vec::new());
    };
    Ok(context.client.checkpoints(&id).await?.into_iter().map(|(_, record)| record).collect())
}

async fn fill_artifacts_tab(context: &RequestContext, run: &Run, page: &mut Page) -> Result<()> {
    let (browser, checkpoint_records) = tokio::try_join!(
        artifacts::file_browser(context, run.kind, &run.id),
        read_checkpoints(context, run)
    )?;

    // Turn off live updates so that a previewed file is not read repeatedly.
    page.is_live &= context.query.get("file").is_none();
    page.body = html! {
        @if browser.is_none() && checkpoint_records.is_empty() {
            (parts::empty_state(
                "No artifacts yet",
                "A run's saved files and model appear here, along with anything it logs with MLflow:",
                "mlflow.log_artifact(\"confusion.png\")",
            ))
        }
        @if let Some(browser) = browser { (browser) }
        @if !checkpoint_records.is_empty() { (card("Checkpoints", checkpoint_table(&checkpoint_records))) }
    };

    if run.workload.is_some() {
        // Replace the subcommand of the equivalent CLI command.
        page.command[0] = if run.kind == KIND_JOB { "checkpoints" } else { "download" }.to_owned();
    }
    Ok(())
}

fn checkpoint_table(checkpoint_records: &[CheckpointRecord]) -> Html {
    let rows = html! {
        @for CheckpointRecord { fact, committed_ms, damage_reason: damaged, .. } in checkpoint_records.iter().rev().take(MAX_LISTED_CHECKPOINTS) {
            tr id={ "checkpoint-" (fact.step.0) } {
                th scope="row" { (fact.step.0) }
                td { (parts::time_ago(*committed_ms)) }
                td { (display::format_bytes(fact.bytes)) }
                td { (fact.generation.0) }
                td.prose {
                    @if let Some(reason) = damaged { span.state.failed { "damaged" } " " (parts::render_message(reason)) " " }
                    (fact.metrics.iter().map(|(name, value)| format!("{name} {}", display::format_metric(*value))).collect::<Vec<_>>().join(", "))
                }
            }
        }
    };

    html! {
        (parts::table("Checkpoints", ["Step", "Saved", "Size", "Generation", "Metrics"], rows))
        @if checkpoint_records.len() > MAX_LISTED_CHECKPOINTS { p.muted { "These are the newest " (MAX_LISTED_CHECKPOINTS) " of " (checkpoint_records.len()) "." } }
    }
}
