//! A run's "Overview" tab: failure cause, model quality, progress, metric charts and recorded
//! details.

use std::time::Duration;

use api::display::{self, truncate};
use api::protocol::events::{JobEvent, StepMetrics};
use api::protocol::query::{Condition, Operator, Query};
use api::records::{Goodput, GpuUse, JobStatus, KIND_JOB, KIND_MODEL, Phase};
use api::rules::RuleState;
use api::tracking::{KIND_EXPERIMENT, KIND_LOGGED_MODEL, KIND_RUN};
use api::{WorkloadSpec, format_count, now_ms};
use coordinator_core::kinds::run::{AttributeSection, Run};
use futures::StreamExt;
use maud::{Html, html};
use tokio::time::{Instant, timeout_at};

use super::timeline::{RunTimeline, collect_incidents, describe_source, incident_log_url};
use super::{read_checkpoints, registered_model_id};
use crate::automl_result::AutoMlResult;
use crate::context::{FormFields, RequestContext};
use crate::page::{Page, Result};
use crate::parts::{self, card, format_duration, record_path, stat_tile};
use crate::quality::top_quality_metrics;
use crate::{charts, logs, pictures};

const PARENT_TAG: &str = "mlflow.parentRunId";
const MAX_NESTED_RUNS: u32 = 20;
const MAX_LISTED_MODELS: usize = 20;
/// A card's rows beyond this count are collapsed.
const MAX_VISIBLE_ROWS: usize = 12;
/// Longer values are collapsed.
const MAX_VALUE_CHARS: usize = 120;
const EXCERPT_LINES: usize = 15;
/// How long to read a running job's event stream.
const EVENT_READ_WINDOW: Duration = Duration::from_millis(80);

pub(super) async fn fill_page(context: &RequestContext, run: &Run, page: &mut Page) -> Result<()> {
    let is_child = Condition::new(&format!("tags.{PARENT_TAG}"), Operator::Equal, run.id.as_str());
    let filter =
        vec![is_child, Condition::new("discarded", Operator::Equal, serde_json::Value::Null)];
    let child_query =
        Query { filter, descending: true, limit: Some(MAX_NESTED_RUNS), ..Query::default() };
    let status = run.workload.as_ref().map(|(_, status)| status);
    let model_key = status.and_then(|it| it.model.as_ref()).map_or("", |model_key| &model_key.key);

    let (child_result, checkpoint_records, cause, step, details, packages, plots) = tokio::join!(
        context.client.runs(&child_query),
        read_checkpoints(context, run),
        render_first_cause(context, run),
        read_latest_step(context, run),
        detail_rows(context, run),
        store::read_packages(&context.options.store, run.packages_digest()),
        pictures::render_section(context, run.kind, &run.id, model_key),
    );
    let (child_runs, next_page) = child_result?;
    let checkpoint_records = checkpoint_records?;
    let attributes = run.attributes(&packages);

    let cards = |sections: &[AttributeSection], max_visible| {
        let rows = |section| {
            attributes
                .iter()
                .filter(move |attribute| attribute.section == section)
                .map(|it| (it.name.clone(), it.display_value()))
        };
        html! { @for section in sections { (collapsible_card(section.title(), rows(*section).collect(), max_visible)) } }
    };
    let quality_metrics = top_quality_metrics(&run.metrics);
    let training_summary = AutoMlResult::from_run(context, run).await;

    page.body = html! {
        @if run.tracking.is_discarded { p.notice #discarded { "This run or its experiment was deleted with MLflow. Lists hide it until it is restored." } }
        (cause)
        (render_warnings(run))
        @if let Some(training_summary) = &training_summary { (training_summary.render_summary()) }
        @else if !quality_metrics.is_empty() {
            section #quality {
                h2 { "Quality" }
                .figures { @for (name, value) in &quality_metrics { (stat_tile(&truncate(name, 60), display::format_metric(*value), "last value")) } }
            }
        }
        // A search has few curves, so its result comes first. For other runs, the curves do.
        @if let Some(training_summary) = &training_summary { (plots) (training_summary.render_details(context, &run.id)) }
        .figures #figures { (render_stats(run, step.as_ref())) }
        (charts::for_run(context, run))
        @if training_summary.is_none() { (plots) }
        @if let Some((spec, status)) = &run.workload { (render_rules(spec, status)) }
        @if let Some(status) = status { section.card #timeline { h2 { "Timeline" } (RunTimeline::from_status(status, &checkpoint_records).render_chart()) } }
        @if !child_runs.is_empty() { section.card #nested { h2 { "Nested runs" } (render_nested_runs(run, &child_runs, next_page.is_some())) } }
        // Columns are fixed, so that expanding one card does not rearrange the others.
        .columns #facts {
            div {
                (card("Details", parts::definition_list(details)))
                (cards(&[AttributeSection::Parameters], MAX_VISIBLE_ROWS))
            }
            div {
                (cards(&[AttributeSection::Metrics, AttributeSection::Model, AttributeSection::Data, AttributeSection::Source], MAX_VISIBLE_ROWS))
                (collapsible_card("Tags", run.tags.clone().into_iter().collect(), MAX_VISIBLE_ROWS))
            }
            div {
                @if let Some(status) = status.filter(|it| reports_steps(run) && it.goodput.total_ms() > 0) { (render_goodput(&status.goodput)) }
                (cards(&[AttributeSection::Cost, AttributeSection::Settings, AttributeSection::Packages], MAX_VISIBLE_ROWS / 3))
            }
        }
    };
    page.assets.extend(charts::ASSETS.into_iter().chain(pictures::ASSETS));
    Ok(())
}

/// Renders the same warnings as `cluster job`: how a rerun differs from its original, the warning
/// in the job's status, and problems that the job's training rules found.
fn render_warnings(run: &Run) -> Html {
    let status_warning = run.workload.as_ref().and_then(|(_, status)| status.warning.clone());
    let findings = run.workload.iter().flat_map(|(_, status)| status.findings());
    let messages = run
        .changes_from_original()
        .into_iter()
        .chain(status_warning)
        .chain(findings.map(ToString::to_string));
    parts::warnings(messages)
}

fn render_rules(spec: &WorkloadSpec, status: &JobStatus) -> Html {
    let rows = html! {
        @for verdict in &status.rules {
            @let stops_run = spec.rules().get(&verdict.rule).is_some_and(|rule| rule.stop);
            // Reuse the phase colours.
            @let colour = match verdict.state {
                RuleState::Waiting => Phase::Queued,
                RuleState::Unjudged => Phase::Stopped,
                RuleState::Watching => Phase::Running,
                RuleState::Passed => Phase::Succeeded,
                RuleState::Found => Phase::Failed,
            };
            tr {
                th scope="row" { (parts::render_truncated(&verdict.rule, 60)) }
                td { span class={ "state " (colour) } { (verdict.state) } }
                td { (if stops_run { "stop" } else { "report" }) }
                td.prose { (parts::render_message(&verdict.text)) }
                td { (parts::time_ago(verdict.time_ms)) }
            }
        }
    };

    let table = parts::table("Rules", ["Rule", "State", "Action", "Evidence", "Changed"], rows);
    html! { @if !status.rules.is_empty() { section.card #rules { h2 { "Rules" } (table) } } }
}

/// Renders the failure that happened first, as opposed to the failures that it caused in other
/// ranks.
async fn render_first_cause(context: &RequestContext, run: &Run) -> Html {
    let Some((_, status)) = &run.workload else { return html! {} };
    let cause_and_incident = status.first_cause.as_ref().and_then(|cause| {
        Some((cause, collect_incidents(status).into_iter().find(|it| it.matches_failure(cause))?))
    });
    let has_failed = run.phase == Phase::Failed;
    let Some((cause, incident)) = cause_and_incident else {
        return html! { @if has_failed { p.notice.error #first-cause { (parts::render_message(&run.reason)) } } };
    };

    let is_fatal =
        has_failed && (cause.generation == status.generation || status.pending_failure.is_some());
    let has_recovered = status
        .history
        .iter()
        .any(|it| it.phase == Phase::Running && it.generation > cause.generation);
    let excerpt = match incident.process.filter(|_| is_fatal) {
        Some(process) => logs::excerpt(context, &run.id, process, EXCERPT_LINES).await,
        None => html! {},
    };

    html! {
        section.notice.error[is_fatal].warning[!is_fatal] #first-cause {
            h2 { (if has_recovered && !is_fatal { "First cause of a recovered failure" } else { "First cause" }) }
            p { strong { (parts::render_message(&describe_source(&incident))) } ": " (parts::render_message(&cause.cause.to_string())) }
            (excerpt)
            p { a href=(incident_log_url(&run.id, &incident)) { "Show it in the log" } span.muted { " · generation " (cause.generation.0) ", " (parts::time_ago(cause.time_ms)) } }
        }
    }
}

/// Returns whether the run's processes report training steps, as job ranks do.
fn reports_steps(run: &Run) -> bool {
    run.kind == KIND_JOB || run.workload.as_ref().is_some_and(|(_, it)| it.goodput.steps > 0)
}

/// Reads a running job's latest step from its events. The record lags by a few seconds and lacks
/// the final step number.
async fn read_latest_step(context: &RequestContext, run: &Run) -> Option<StepMetrics> {
    if run.kind != KIND_JOB || run.phase != Phase::Running {
        return None;
    }

    let mut events = context.client.watch(format!("@{}", run.id)).await.ok()?;
    // Skip the first event, which is the job's status.
    events.next().await?.ok()?;

    let deadline = Instant::now() + EVENT_READ_WINDOW;
    let mut latest_step = None;
    while let Ok(Some(Ok(event))) = timeout_at(deadline, events.next()).await {
        if let JobEvent::Step(step) = event {
            latest_step = Some(step);
        }
    }
    latest_step
}

fn render_stats(run: &Run, step: Option<&StepMetrics>) -> Html {
    let duration =
        format_duration(run.ended_ms.unwrap_or_else(now_ms).saturating_sub(run.created_ms));
    let Some((spec, status)) = &run.workload else {
        return html! {
            (stat_tile("Time", duration, "outside the cluster"))
            (stat_tile("Parameters", run.parameters.len(), ""))
            (stat_tile("Metrics", run.metrics.len(), ""))
        };
    };

    let cost = status.cost.total();
    let failures = collect_incidents(status).len();
    html! {
        @if let WorkloadSpec::Job(job) = spec { (render_progress(status, step, job.stop.max_steps)) }
        @if let Some(gpu) = step.map_or(&status.gpu, |step| &step.gpu) { (render_gpu_use(gpu)) }
        (stat_tile("Time", duration, &status.started_ms.map_or("not started".to_owned(), |started_ms| format!("started after {}", format_duration(started_ms.saturating_sub(run.created_ms))))))
        (stat_tile("Restarts", status.restarts, &format!("{} on its timeline", format_count(failures, "failure"))))
        @if let Some(fraction) = status.goodput.fraction().filter(|_| reports_steps(run)) {
            (stat_tile("Goodput", format!("{:.1} %", fraction * 100.0), &format!("{} recomputed", format_count(status.goodput.steps_redone, "step"))))
        }
        @if cost.priced_ms == 0 { (stat_tile("Compute time", format_duration(cost.rank_ms), "the sum over its processes")) }
        @else if status.cost.unpriced_ms() == 0 { (stat_tile("Cost", display::format_money(cost.paid), &format!("for {} of compute time", format_duration(cost.rank_ms)))) }
        @else { (stat_tile("Cost", display::format_money(cost.paid), &format!("{} of compute time has no price", format_duration(status.cost.unpriced_ms())))) }
    }
}

fn render_gpu_use(gpu: &GpuUse) -> Html {
    let [used, total] = [gpu.memory_bytes, gpu.total_memory_bytes].map(display::format_bytes);
    let share = gpu.peak_fraction.map(|it| format!("{:.0} % of the GPU's peak", it * 100.0));
    html! {
        @if let Some(tflops) = gpu.tflops { (stat_tile("TFLOP/s per GPU", format!("{tflops:.1}"), &share.unwrap_or_default())) }
        (stat_tile("GPU memory", used, &format!("at its peak, of {total}")))
    }
}

fn render_progress(status: &JobStatus, step: Option<&StepMetrics>, max_steps: Option<u64>) -> Html {
    let checkpoint_step = status.checkpoint.as_ref().map(|checkpoint| checkpoint.step.0);
    let (current_step, final_step, note) = match (step, &status.model) {
        (Some(metrics), _) => (
            metrics.step.0,
            (metrics.last_step.0 > 0).then_some(metrics.last_step.0),
            format!("{:.0} samples per second", metrics.samples_per_second),
        ),
        (None, Some(model)) => (model.step.0, None, "finished".to_owned()),
        (None, None) => {
            let note = checkpoint_step
                .map_or("no checkpoint".to_owned(), |step| format!("checkpoint at step {step}"));
            (status.last_reported_step.0.max(checkpoint_step.unwrap_or(0)), max_steps, note)
        }
    };

    html! {
        .figure {
            span.muted { "Step" }
            strong { (current_step) @if let Some(final_step) = final_step { small.muted { " of " (final_step) } } }
            small.muted { @if let Some(final_step) = final_step { progress max=(final_step) value=(current_step) aria-label="Steps" {} " " } (note) }
        }
    }
}

/// Returns the run's basic facts, with links to its owners and outputs. Deleted records are shown
/// by id.
async fn detail_rows(context: &RequestContext, run: &Run) -> Vec<(&'static str, Html)> {
    let link = |kind, id: &str, name: &str| html! { a href=(record_path(kind, id)) { (truncate(name, MAX_VALUE_CHARS)) } };
    let experiment = context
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
            html! { (parts::time_ago(run.created_ms)) @if !run.user.is_empty() { " by " (run.user) } },
        ),
    ];

    let project = coordinator_core::permissions::project_of_workload(
        &context.authorization.records(),
        &run.id,
    );
    let project = project.filter(|it| it != api::records::DEFAULT_PROJECT);
    rows.extend(project.map(|it| ("Project", html! { (it) })));
    rows.extend(run.ended_ms.map(|ended_ms| ("Ended", parts::time_ago(ended_ms))));

    for (name, id) in
        [("Parent", run.tags.get(PARENT_TAG).map(String::as_str)), ("Repeats", run.original_run())]
    {
        let Some(id) = id else { continue };
        let related_run = context.client.run(&format!("@{id}")).await;
        rows.push((
            name,
            related_run.map_or_else(
                |_| html! { (truncate(id, MAX_VALUE_CHARS)) },
                |it| link(it.kind, id, &it.name),
            ),
        ));
    }

    rows.extend(registered_model_id(run).map(|model| ("Model", link(KIND_MODEL, &model, &model))));
    let models = &run.tracking.models;
    for model in models.iter().rev().take(MAX_LISTED_MODELS) {
        let model_entry =
            crate::actions::find_record(context, KIND_LOGGED_MODEL, &model.model).await;
        let model_link = model_entry.map_or_else(
            |_| html! { (model.model) },
            |it| link(KIND_LOGGED_MODEL, &model.model, &it.format_field("title")),
        );
        rows.push(match model.step {
            Some(step) => {
                ("Logged model", html! { (model_link) span.muted { " at step " (step) } })
            }
            None => ("Uses the model", model_link),
        });
    }
    if models.len() > MAX_LISTED_MODELS {
        rows.push(("Earlier models", html! { (models.len() - MAX_LISTED_MODELS) }));
    }
    rows
}

/// Renders a card of name-value rows, collapsing those after about `max_visible`.
fn collapsible_card(title: &str, rows: Vec<(String, String)>, max_visible: usize) -> Html {
    let row = |(name, value): &(String, String)| {
        let short_value = truncate(value, MAX_VALUE_CHARS);
        (
            name.clone(),
            html! { @if short_value == *value { (value) } @else { details { summary { (truncate(value, 60)) } (value) } } },
        )
    };
    if rows.is_empty() {
        return html! {};
    }

    let (visible_rows, hidden_rows) =
        rows.split_at(if rows.len() > max_visible + 2 { max_visible } else { rows.len() });
    html! {
        section.card id=(title.to_lowercase().replace(' ', "-")) {
            h2 { (title) }
            (parts::definition_list(visible_rows.iter().map(row)))
            @if !hidden_rows.is_empty() { details { summary { (hidden_rows.len()) " more" } (parts::definition_list(hidden_rows.iter().map(row))) } }
        }
    }
}

fn render_goodput(goodput: &Goodput) -> Html {
    let total = goodput.total_ms();
    let rows = goodput.breakdown().map(|(name, ms)| {
        let share = format!("{:.1} %", ms as f64 / total as f64 * 100.0);
        (name, html! { progress max=(total) value=(ms) aria-label=(name) {} " " (share) span.muted { " · " (format_duration(ms)) } })
    });
    html! { section.card #goodput { h2 { "Compute time breakdown" } (parts::definition_list(rows)) } }
}

fn render_nested_runs(parent: &Run, runs: &[Run], has_more: bool) -> Html {
    let rows = html! {
        @for run in runs {
            tr id={ "run-" (run.id) } {
                th scope="row" { a href=(record_path(run.kind, &run.id)) { (truncate(&run.name, 60)) } }
                td { (parts::state_badge(run.phase)) }
                td { (parts::time_ago(run.created_ms)) }
                td.prose { (run.metrics.iter().take(4).map(|(name, value)| format!("{name} {}", display::format_metric(*value))).collect::<Vec<_>>().join(", ")) }
            }
        }
    };

    let all_runs_query =
        FormFields::default().with("filter", Some(&format!("tags.{PARENT_TAG} = '{}'", parent.id)));
    let compare_query =
        FormFields(runs.iter().map(|run| ("run".to_owned(), run.id.clone())).collect());
    html! {
        (parts::table("Nested runs", ["Name", "State", "Created", "Metrics"], rows))
        p.row {
            a href=(all_runs_query.to_url("/runs")) { (if has_more { "Show all" } else { "Show in the table of runs" }) }
            @if runs.len() > 1 { a href=(compare_query.to_url("/compare")) { "Compare these" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn gpu_tiles_show_speed_share_and_memory() {
        let gpu = GpuUse {
            tflops: Some(412.0),
            peak_fraction: Some(0.417),
            memory_bytes: 27 << 30,
            total_memory_bytes: 140 << 30,
        };
        let tiles = render_gpu_use(&gpu).into_string();
        for text in ["412.0", "42 %", "27.0 GiB", "140.0 GiB"] {
            assert!(tiles.contains(text), "{tiles}");
        }
    }

    #[test]
    fn a_rerun_warns_of_what_has_changed() {
        let repeats = json!({"run": "base", "image": "a"});
        let spec =
            json!({"name": "again", "argv": ["true"], "ranks": 1, "origin": {"repeats": repeats}});
        let status = json!({"provenance": {"image": "b"}, "warning": "slow"});
        let record = json!({"id": "again", "name": "again", "spec": spec, "status": status});
        let run = Run::from_json("command", record.to_string().as_bytes()).expect("a command");

        assert_eq!(
            render_warnings(&run).into_string(),
            "<p class=\"notice warning\">the image differs from that of <code>base</code></p><p class=\"notice warning\">slow</p>"
        );
    }
}
