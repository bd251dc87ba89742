//! The first tab of a run: why it has failed, how good it is, how far it is, its curves, and all that is recorded about it.

use std::time::Duration;

use api::protocol::events::{JobEvent, StepMetrics};
use api::protocol::query::{Condition, Operator, Query};
use api::records::{Goodput, JobStatus, KIND_JOB, KIND_MODEL, Phase};
use api::rules::RuleState;
use api::shown::{self, clip};
use api::tracking::{KIND_EXPERIMENT, KIND_LOGGED_MODEL, KIND_RUN};
use api::{Spec, count, now_ms};
use coordinator_core::kinds::run::{Run, Section};
use futures::StreamExt;
use maud::{Markup, html};
use tokio::time::{Instant, timeout_at};

use super::timeline::{Events, incidents, log_of, who};
use super::{checkpoints, model_of};
use crate::page::{Page, Result};
use crate::parts::{self, card, figure, path_of, span};
use crate::quality::quality;
use crate::trained::Trained;
use crate::visit::{Fields, Visit};
use crate::{charts, logs, pictures};

const PARENT_TAG: &str = "mlflow.parentRunId";
const NESTED_MAX: u32 = 20;
const MODELS_MAX: usize = 20;
/// Further rows of a card are folded.
const UNFOLDED_MAX: usize = 12;
/// Longer values are folded.
const VALUE_CHARS_MAX: usize = 120;
const EXCERPT_LINES: usize = 15;
/// How long the events of a running job are read.
const EVENTS_WAIT: Duration = Duration::from_millis(80);

pub(super) async fn fill(visit: &Visit, run: &Run, page: &mut Page) -> Result<()> {
    let nested = Condition::new(&format!("tags.{PARENT_TAG}"), Operator::Equal, run.id.as_str());
    let filter =
        vec![nested, Condition::new("discarded", Operator::Equal, serde_json::Value::Null)];
    let nested = Query { filter, descending: true, limit: Some(NESTED_MAX), ..Query::default() };
    let status = run.workload.as_ref().map(|(_, status)| status);
    let model = status.and_then(|it| it.model.as_ref()).map_or("", |model| &model.key);
    let (nested, kept, cause, step, details, packages, drawn) = tokio::join!(
        visit.client.runs(&nested),
        checkpoints(visit, run),
        first_cause(visit, run),
        last_step(visit, run),
        details(visit, run),
        store::read_packages(&visit.options.store, run.packages_digest()),
        pictures::section(visit, (run.kind, &run.id), model),
    );
    let ((nested, next), kept, facts) = (nested?, kept?, run.facts(&packages));
    let cards = |sections: &[Section], most| {
        let rows = |section| {
            facts
                .iter()
                .filter(move |fact| fact.section == section)
                .map(|it| (it.name.clone(), it.shown()))
        };
        html! { @for section in sections { (folded(section.title(), rows(*section).collect(), most)) } }
    };
    let (best, trained) = (quality(&run.metrics), Trained::of_run(visit, run).await);
    page.body = html! {
        @if run.tracking.is_discarded { p.notice #discarded { "This run or its experiment was deleted with MLflow. Lists hide it until it is restored." } }
        (cause)
        (warnings(run))
        @if let Some(trained) = &trained { (trained.summary()) }
        @else if !best.is_empty() {
            section #quality {
                h2 { "Quality" }
                .figures { @for (name, value) in &best { (figure(&clip(name, 60), shown::metric(*value), "last value")) } }
            }
        }
        (drawn)
        @if let Some(trained) = &trained { (trained.details(visit, &run.id)) }
        .figures #figures { (figures(run, step.as_ref())) }
        (charts::of_run(visit, run))
        @if let Some((spec, status)) = &run.workload { (rules(spec, status)) }
        @if let Some(status) = status { section.card #timeline { h2 { "Timeline" } (Events::of(status, &kept).picture()) } }
        @if !nested.is_empty() { section.card #nested { h2 { "Nested runs" } (nested_runs(run, &nested, next.is_some())) } }
        // Fixed columns: no card moves when another one is unfolded.
        .columns #facts {
            div {
                (card("Details", parts::facts(details)))
                (cards(&[Section::Parameters], UNFOLDED_MAX))
            }
            div {
                (cards(&[Section::Metrics, Section::Model, Section::Data, Section::Source], UNFOLDED_MAX))
                (folded("Tags", run.tags.clone().into_iter().collect(), UNFOLDED_MAX))
            }
            div {
                @if let Some(status) = status.filter(|it| has_steps(run) && it.goodput.total_ms() > 0) { (goodput(&status.goodput)) }
                (cards(&[Section::Cost, Section::Settings, Section::Packages], UNFOLDED_MAX / 3))
            }
        }
    };
    page.assets.extend(charts::ASSETS.into_iter().chain(pictures::ASSETS));
    Ok(())
}

/// Those of `cluster job`: what a rerun has found changed, that of the record, and the findings of rules.
fn warnings(run: &Run) -> Markup {
    let own = run.workload.as_ref().and_then(|(_, status)| status.warning.clone());
    let findings = run.workload.iter().flat_map(|(_, status)| status.findings());
    let all = run.changes().into_iter().chain(own).chain(findings.map(ToString::to_string));
    html! { @for text in all { p.notice.warning { (parts::sentence(&text)) } } }
}

fn rules(spec: &Spec, status: &JobStatus) -> Markup {
    let rows = html! {
        @for verdict in &status.rules {
            @let stops = spec.rules().get(&verdict.rule).is_some_and(|rule| rule.stop);
            // The colours of the phases.
            @let colour = match verdict.state {
                RuleState::Waiting => Phase::Queued,
                RuleState::Unjudged => Phase::Stopped,
                RuleState::Watching => Phase::Running,
                RuleState::Passed => Phase::Succeeded,
                RuleState::Found => Phase::Failed,
            };
            tr {
                th scope="row" { (parts::clipped(&verdict.rule, 60)) }
                td { span class={ "state " (colour) } { (verdict.state) } }
                td { (if stops { "stop" } else { "report" }) }
                td.prose { (parts::sentence(&verdict.text)) }
                td { (parts::ago(verdict.time_ms)) }
            }
        }
    };
    let table = parts::table("Rules", ["Rule", "State", "Action", "Evidence", "Changed"], rows);
    html! { @if !status.rules.is_empty() { section.card #rules { h2 { "Rules" } (table) } } }
}

async fn first_cause(visit: &Visit, run: &Run) -> Markup {
    let Some((_, status)) = &run.workload else { return html! {} };
    let found = status
        .first_cause
        .as_ref()
        .and_then(|cause| Some((cause, incidents(status).into_iter().find(|it| it.is(cause))?)));
    let has_failed = run.phase == Phase::Failed;
    let Some((cause, incident)) = found else {
        return html! { @if has_failed { p.notice.error #first-cause { (parts::sentence(&run.reason)) } } };
    };
    let is_fatal =
        has_failed && (cause.generation == status.generation || status.fails_with.is_some());
    let has_recovered = status
        .history
        .iter()
        .any(|it| it.phase == Phase::Running && it.generation > cause.generation);
    let excerpt = match incident.process.filter(|_| is_fatal) {
        Some(process) => logs::excerpt(visit, &run.id, process, EXCERPT_LINES).await,
        None => html! {},
    };
    html! {
        section.notice.error[is_fatal].warning[!is_fatal] #first-cause {
            h2 { (if has_recovered && !is_fatal { "First cause of a failure from which it recovered" } else { "First cause" }) }
            p { strong { (parts::sentence(&who(&incident))) } ": " (parts::sentence(&cause.cause.to_string())) }
            (excerpt)
            p { a href=(log_of(&run.id, &incident)) { "Show it in the log" } span.muted { " · generation " (cause.generation.0) ", " (parts::ago(cause.time_ms)) } }
        }
    }
}

/// Whether its processes report their steps, as ranks do.
fn has_steps(run: &Run) -> bool {
    run.kind == KIND_JOB || run.workload.as_ref().is_some_and(|(_, it)| it.goodput.steps > 0)
}

/// The newest step of a running job. The record is some seconds behind, and does not know the last step.
async fn last_step(visit: &Visit, run: &Run) -> Option<StepMetrics> {
    if run.kind != KIND_JOB || run.phase != Phase::Running {
        return None;
    }
    let mut events = visit.client.watch(format!("@{}", run.id)).await.ok()?;
    events.next().await?.ok()?;
    let (deadline, mut last) = (Instant::now() + EVENTS_WAIT, None);
    while let Ok(Some(Ok(event))) = timeout_at(deadline, events.next()).await {
        if let JobEvent::Step(step) = event {
            last = Some(step);
        }
    }
    last
}

fn figures(run: &Run, step: Option<&StepMetrics>) -> Markup {
    let took = span(run.ended_ms.unwrap_or_else(now_ms).saturating_sub(run.created_ms));
    let Some((spec, status)) = &run.workload else {
        return html! {
            (figure("Time", took, "outside the cluster"))
            (figure("Parameters", run.parameters.len(), ""))
            (figure("Metrics", run.metrics.len(), ""))
        };
    };
    let (cost, failures) = (status.cost.total(), incidents(status).len());
    html! {
        @if let Spec::Job(job) = spec { (progress(status, step, job.stop.max_steps)) }
        (figure("Time", took, &status.started_ms.map_or("not started".to_owned(), |at| format!("started after {}", span(at.saturating_sub(run.created_ms))))))
        (figure("Restarts", status.restarts, &format!("{} on its timeline", count(failures, "failure"))))
        @if let Some(fraction) = status.goodput.fraction().filter(|_| has_steps(run)) {
            (figure("Goodput", format!("{:.1} %", fraction * 100.0), &format!("{} computed again", count(status.goodput.steps_redone, "step"))))
        }
        @if cost.priced_ms == 0 { (figure("Time of ranks", span(cost.rank_ms), "its workers have no price")) }
        @else if status.cost.unpriced_ms() == 0 { (figure("Cost", shown::amount(cost.paid), &format!("for {} of ranks", span(cost.rank_ms)))) }
        @else { (figure("Cost", shown::amount(cost.paid), &format!("{} of ranks have no price", span(status.cost.unpriced_ms())))) }
    }
}

fn progress(status: &JobStatus, step: Option<&StepMetrics>, max_steps: Option<u64>) -> Markup {
    let saved = status.checkpoint.as_ref().map(|fact| fact.step.0);
    let (done, last, note) = match (step, &status.model) {
        (Some(it), _) => (
            it.step.0,
            Some(it.last_step.0),
            format!("{:.0} samples a second", it.samples_per_second),
        ),
        (None, Some(model)) => (model.step.0, None, "finished".to_owned()),
        (None, None) => {
            let note = saved
                .map_or("no checkpoint".to_owned(), |step| format!("checkpoint at step {step}"));
            (status.reported.0.max(saved.unwrap_or(0)), max_steps, note)
        }
    };
    html! {
        .figure {
            span.muted { "Step" }
            strong { (done) @if let Some(last) = last { small.muted { " of " (last) } } }
            small.muted { @if let Some(last) = last { progress max=(last) value=(done) aria-label="Steps" {} " " } (note) }
        }
    }
}

/// What it is, and links to what it belongs to and has made. What was deleted is named by its id.
async fn details(visit: &Visit, run: &Run) -> Vec<(&'static str, Markup)> {
    let link = |kind, id: &str, name: &str| html! { a href=(path_of(kind, id)) { (clip(name, VALUE_CHARS_MAX)) } };
    let experiment = visit
        .client
        .experiment(&run.experiment)
        .await
        .map_or_else(|_| run.experiment.clone(), |it| it.title);
    let mut rows = vec![
        ("Id", html! { code { (run.id) } }),
        ("Kind", html! { (if run.kind == KIND_RUN { "outside the cluster" } else { run.kind }) }),
        ("Experiment", link(KIND_EXPERIMENT, &run.experiment, &experiment)),
        (
            "Created",
            html! { (parts::ago(run.created_ms)) @if !run.user.is_empty() { " by " (run.user) } },
        ),
    ];
    let project = coordinator_core::rights::project_of_workload(&visit.pass.records(), &run.id);
    let project = project.filter(|it| it != api::records::DEFAULT_PROJECT);
    rows.extend(project.map(|it| ("Project", html! { (it) })));
    rows.extend(run.ended_ms.map(|ended| ("Ended", parts::ago(ended))));
    for (name, id) in
        [("Parent", run.tags.get(PARENT_TAG).map(String::as_str)), ("Repeats", run.repeats())]
    {
        let Some(id) = id else { continue };
        let found = visit.client.run(&format!("@{id}")).await;
        rows.push((
            name,
            found.map_or_else(
                |_| html! { (clip(id, VALUE_CHARS_MAX)) },
                |it| link(it.kind, id, &it.name),
            ),
        ));
    }
    rows.extend(model_of(run).map(|model| ("Model", link(KIND_MODEL, &model, &model))));
    let models = &run.tracking.models;
    for model in models.iter().rev().take(MODELS_MAX) {
        let found = crate::actions::find(visit, KIND_LOGGED_MODEL, &model.model).await;
        let shown = found.map_or_else(
            |_| html! { (model.model) },
            |it| link(KIND_LOGGED_MODEL, &model.model, &it.cell("title")),
        );
        rows.push(match model.step {
            Some(step) => ("Logged model", html! { (shown) span.muted { " at step " (step) } }),
            None => ("Uses the model", shown),
        });
    }
    if models.len() > MODELS_MAX {
        rows.push(("Earlier models", html! { (models.len() - MODELS_MAX) }));
    }
    rows
}

/// A card of facts, of which only the first are shown at once.
fn folded(title: &str, rows: Vec<(String, String)>, most: usize) -> Markup {
    let row = |(name, value): &(String, String)| {
        let short = clip(value, VALUE_CHARS_MAX);
        (
            name.clone(),
            html! { @if short == *value { (value) } @else { details { summary { (clip(value, 60)) } (value) } } },
        )
    };
    if rows.is_empty() {
        return html! {};
    }
    let (first, rest) = rows.split_at(if rows.len() > most + 2 { most } else { rows.len() });
    html! {
        section.card id=(title.to_lowercase().replace(' ', "-")) {
            h2 { (title) }
            (parts::facts(first.iter().map(row)))
            @if !rest.is_empty() { details { summary { (rest.len()) " more" } (parts::facts(rest.iter().map(row))) } }
        }
    }
}

fn goodput(book: &Goodput) -> Markup {
    let total = book.total_ms();
    let rows = book.parts().map(|(name, ms)| {
        let share = format!("{:.1} %", ms as f64 / total as f64 * 100.0);
        (name, html! { progress max=(total) value=(ms) aria-label=(name) {} " " (share) span.muted { " · " (span(ms)) } })
    });
    html! { section.card #goodput { h2 { "How the ranks used their time" } (parts::facts(rows)) } }
}

fn nested_runs(parent: &Run, runs: &[Run], has_more: bool) -> Markup {
    let rows = html! {
        @for run in runs {
            tr id={ "run-" (run.id) } {
                th scope="row" { a href=(path_of(run.kind, &run.id)) { (clip(&run.name, 60)) } }
                td { (parts::state(run.phase)) }
                td { (parts::ago(run.created_ms)) }
                td.prose { (run.metrics.iter().take(4).map(|(name, value)| format!("{name} {}", shown::metric(*value))).collect::<Vec<_>>().join(", ")) }
            }
        }
    };
    let all =
        Fields::default().with("filter", Some(&format!("tags.{PARENT_TAG} = '{}'", parent.id)));
    let compared = Fields(runs.iter().map(|run| ("run".to_owned(), run.id.clone())).collect());
    html! {
        (parts::table("Nested runs", ["Name", "State", "Created", "Metrics"], rows))
        p.row {
            a href=(all.at("/runs")) { (if has_more { "Show all" } else { "Show in the table of runs" }) }
            @if runs.len() > 1 { a href=(compared.at("/compare")) { "Compare these" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rerun_warns_of_what_has_changed() {
        let repeats = json!({"run": "base", "image": "a"});
        let spec =
            json!({"name": "again", "argv": ["true"], "ranks": 1, "origin": {"repeats": repeats}});
        let status = json!({"provenance": {"image": "b"}, "warning": "slow"});
        let record = json!({"id": "again", "name": "again", "spec": spec, "status": status});
        let run = Run::read("command", record.to_string().as_bytes()).expect("a command");
        assert_eq!(
            warnings(&run).into_string(),
            "<p class=\"notice warning\">the image differs from that of <code>base</code></p><p class=\"notice warning\">slow</p>"
        );
    }
}
