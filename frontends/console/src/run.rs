//! The page of one run. It needs only the record and the store, so it outlasts the workers.

mod mesh;
mod overview;
mod timeline;

use api::records::{CheckpointRecord, KIND_JOB, KIND_MODEL, Phase};
use api::shown;
use api::tracking::KIND_RUN;
use axum::extract::Path;
use coordinator_core::kinds::run::Run;
use maud::{Markup, html};

use crate::page::{Page, Problem, Result};
use crate::parts::{self, card, path_of, segment};
use crate::visit::Visit;
use crate::{actions, artifacts, explained, logs};

/// The end of each path, its name, and whether a run outside the cluster has it.
const TABS: [(&str, &str, bool); 5] = [
    ("", "Overview", true),
    ("/timeline", "Timeline", false),
    ("/logs", "Logs", false),
    ("/artifacts", "Artifacts", true),
    ("/ranks", "Ranks", false),
];
/// The newest checkpoints that are listed.
const CHECKPOINTS_MAX: usize = 200;

pub(crate) async fn show(visit: Visit, Path(id): Path<String>) -> Result<Page> {
    render(&visit, &id, "").await
}

pub(crate) async fn show_tab(
    visit: Visit,
    Path((id, tab)): Path<(String, String)>,
) -> Result<Page> {
    render(&visit, &id, &format!("/{tab}")).await
}

async fn render(visit: &Visit, id: &str, tab: &str) -> Result<Page> {
    let mut run = visit.client.run(&format!("@{id}")).await?;
    if run.phase == Phase::Queued {
        run.reason = explained::waits(visit).await.reason(run.kind, &run.id, &run.reason);
    }
    let (id, exact) = (run.id.as_str(), format!("@{}", run.id));
    let words =
        if run.workload.is_some() { vec!["job", &exact] } else { vec!["get", KIND_RUN, id] };
    let mut page = Page::new(&run.name, html! {}).placed("/runs", words);
    page.is_live = !run.phase.is_terminal();
    page.beside = parts::state(run.phase);
    page.actions = html! {
        @if let Some(model) = model_of(&run).filter(|_| visit.may_change(run.kind, id)) {
            a.button.primary href={ "/records/" (KIND_MODEL) "/" (segment(&model)) "/deploy" } { "Deploy" }
            a.button href={ "/new/version/" (KIND_MODEL) "/" (segment(&model)) } { "Register" }
        }
        (crate::start::job::buttons(visit, &run))
        (crate::notebook_run::button(&run))
        (actions::buttons(visit, run.kind, id, run.phase))
    };
    match (tab, &run.workload) {
        ("", _) => overview::fill(visit, &run, &mut page).await?,
        ("/artifacts", _) => files(visit, &run, &mut page).await?,
        ("/timeline", Some((_, status))) => {
            let events = timeline::Events::of(status, &checkpoints(visit, &run).await?);
            page.body = events.tab(id, visit.query.get("type"))?;
        }
        ("/logs", Some((_, status))) => logs::viewer(visit, id, status, &mut page)?,
        ("/ranks", Some((spec, status))) => page.body = mesh::tab(id, spec, status),
        (_, workload) => {
            let why = if workload.is_none() { ": it runs outside the cluster" } else { "" };
            return Err(Problem::missing(format!("this run has no page `{tab:.40}`{why}")));
        }
    }
    if !page.assets.contains(&"run.css") {
        page.assets.push("run.css");
    }
    let path = path_of(run.kind, id);
    page.body = html! {
        p.lead { (parts::sentence(&run.reason)) }
        nav.tabs #tabs aria-label="Pages of the run" {
            @for (end, name, _) in TABS.iter().filter(|(.., is_for_all)| *is_for_all || run.workload.is_some()) {
                a href={ (path) (end) } aria-current=[(*end == tab).then_some("page")] { (name) }
            }
        }
        (page.body)
    };
    Ok(page)
}

/// The id of the model that it has registered.
fn model_of(run: &Run) -> Option<String> {
    let (spec, status) = run.workload.as_ref()?;
    Some(format!("{}:{}", spec.name(), status.model_version?))
}

async fn checkpoints(visit: &Visit, run: &Run) -> Result<Vec<CheckpointRecord>> {
    let has_some = run.workload.as_ref().is_some_and(|(_, status)| status.checkpoint.is_some());
    let Some(id) = run.id.parse::<api::Name>().ok().filter(|_| has_some) else {
        return Ok(Vec::new());
    };
    Ok(visit.client.checkpoints(&id).await?.into_iter().map(|(_, record)| record).collect())
}

async fn files(visit: &Visit, run: &Run, page: &mut Page) -> Result<()> {
    let (browser, kept) =
        tokio::try_join!(artifacts::browser(visit, run.kind, &run.id), checkpoints(visit, run))?;
    // A preview is not read again and again.
    page.is_live &= visit.query.get("file").is_none();
    page.body = html! {
        @if browser.is_none() && kept.is_empty() {
            (parts::empty(
                "No artifacts yet",
                "The files that a run saves and its model appear here, and what it logs with MLflow:",
                "mlflow.log_artifact(\"confusion.png\")",
            ))
        }
        @if let Some(browser) = browser { (browser) }
        @if !kept.is_empty() { (card("Checkpoints", checkpoint_table(&kept))) }
    };
    if run.workload.is_some() {
        page.command[0] = if run.kind == KIND_JOB { "checkpoints" } else { "download" }.to_owned();
    }
    Ok(())
}

fn checkpoint_table(kept: &[CheckpointRecord]) -> Markup {
    let rows = html! {
        @for CheckpointRecord { fact, committed_ms, damaged, .. } in kept.iter().rev().take(CHECKPOINTS_MAX) {
            tr id={ "checkpoint-" (fact.step.0) } {
                th scope="row" { (fact.step.0) }
                td { (parts::ago(*committed_ms)) }
                td { (shown::bytes(fact.bytes)) }
                td { (fact.generation.0) }
                td.prose {
                    @if let Some(why) = damaged { span.state.failed { "damaged" } " " (parts::sentence(why)) " " }
                    (fact.metrics.iter().map(|(name, value)| format!("{name} {}", shown::metric(*value))).collect::<Vec<_>>().join(", "))
                }
            }
        }
    };
    html! {
        (parts::table("Checkpoints", ["Step", "Saved", "Size", "Generation", "Metrics"], rows))
        @if kept.len() > CHECKPOINTS_MAX { p.muted { "These are the newest " (CHECKPOINTS_MAX) " of " (kept.len()) "." } }
    }
}
