//! The pages for schedules and triggers, the two kinds of record that start runs automatically.

use api::protocol::query::Query;
use client::ListEntry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::schedule::{SCHEDULE_TAG, Schedule, TIME_TAG};
use coordinator_core::kinds::starter::{OverlapPolicy, ParameterBindings};
use coordinator_core::kinds::trigger::{
    EVENT_TAG, TRIGGER_TAG, Trigger, TriggerSource, TriggerTarget,
};
use maud::{Html, html};

use crate::context::{FormFields, RequestContext};
use crate::page::{Page, Result};
use crate::parts::{self, card, record_path, stat_tile};

const MAX_LISTED_RUNS: u32 = 20;
const MAX_UPCOMING_TIMES: usize = 5;

pub(crate) async fn fill_schedule_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let RecordOf::<Schedule> { id, spec, status, .. } = entry.record()?;
    let mut settings = vec![("When", html! { (spec.timing()) })];
    settings.extend(describe_target(&spec.run, &spec.bindings, spec.overlap));
    settings.push(("Missed runs", html! { (format!("{:?}", spec.missed).to_lowercase()) }));

    let timetable = spec.parse_schedule().ok();
    let upcoming_times = timetable.iter().flat_map(|timetable| {
        let future_times =
            std::iter::successors(status.next_ms, |time| timetable.next_after(*time));
        future_times.take(MAX_UPCOMING_TIMES).map(|time| timetable.format_local(time))
    });

    page.body = html! {
        .figures {
            (stat_tile("Runs", status.runs.started_count, &format!("{} running", status.runs.running.len())))
            (stat_tile("Missed", status.missed_count, "the cluster was not running"))
            (stat_tile("Skipped", status.runs.overlap_skips, "the previous run had not finished"))
            (stat_tile("Refused", status.runs.rejected_count, "the run could not start"))
        }
        @if let Some(last_run) = status.runs.last.as_ref().filter(|last_run| last_run.id.is_none()) { (parts::error_notice(&last_run.reason)) }
        .columns {
            (card("What it does", parts::definition_list(settings)))
            @if status.next_ms.is_some() { (card("Next runs", html! { ul { @for time in upcoming_times { li { code { (time) } } } } })) }
        }
        (render_recent_runs(context, &spec.run, SCHEDULE_TAG, &id, ("Scheduled for", TIME_TAG)).await?)
    };
    Ok(())
}

pub(crate) async fn fill_trigger_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let RecordOf::<Trigger> { id, spec, status, .. } = entry.record()?;
    let mut settings = vec![("Waits for", parts::render_message(&spec.source.describe()))];
    if let TriggerSource::Objects(watch) = &spec.source {
        settings.push(("Looks", html! { "every " (watch.scan_interval) ", for up to " (api::format_count(watch.batch_size, "object")) " unchanged for " (watch.settle_time) }));
    }

    let (count_label, runs_card) = match &spec.target {
        TriggerTarget::Start { run, bindings, overlap } => {
            settings.extend(describe_target(run, bindings, *overlap));
            (
                "Runs",
                render_recent_runs(context, run, TRIGGER_TAG, &id, ("Event", EVENT_TAG)).await?,
            )
        }
        webhook => {
            settings.push(("Action", parts::render_message(&webhook.describe())));
            ("Delivered", html! {})
        }
    };

    let last_run_note = status
        .runs
        .last
        .as_ref()
        .map(|it| format!("the last {} {}", it.phase, api::display::format_ago(it.ended_ms)));
    let retries = status.retries.values().map(|retry| ("retried", retry));
    let failures = html! {
        @for (state, failure) in retries.chain(status.failures.iter().map(|failure| ("given up", failure))) {
            tr { th scope="row" { (parts::render_truncated(&failure.event, 80)) } td { (failure.attempts) } td { (state) } td.prose { (parts::render_message(&failure.reason)) } }
        }
    };

    page.body = html! {
        @if let TriggerSource::Topic(_) = spec.source {
            p.muted { "Each endpoint's page shows its undelivered notifications." }
        } @else {
            .figures {
                (stat_tile(count_label, status.runs.started_count, &last_run_note.unwrap_or_default()))
                (stat_tile("Waiting", status.queued_events, "events"))
                (stat_tile("Skipped", status.runs.overlap_skips, "the previous run had not finished"))
                (stat_tile("Failed", status.runs.rejected_count + status.dropped_events, "given up or lost"))
            }
        }
        (card("What it does", parts::definition_list(settings)))
        @if status.retries.len() + status.failures.len() > 0 {
            (card("Failures", parts::table("Failures", ["Event", "Attempts", "State", "Failure"], failures)))
        }
        (runs_card)
    };
    Ok(())
}

fn describe_target(
    run: &ChildSpec,
    bindings: &ParameterBindings,
    overlap: OverlapPolicy,
) -> Vec<(&'static str, Html)> {
    let passed_values =
        html! { @for (name, bound_value) in bindings { code { (name) "=" (bound_value) } " " } };
    let mut facts = vec![("Starts", html! { "the " (run.kind()) " " code { (run.name()) } })];
    facts.extend((!bindings.is_empty()).then_some(("Passes", passed_values)));
    facts.push(("Overlap", html! { (format!("{overlap:?}").to_lowercase()) }));
    facts
}

/// Renders the latest runs whose `tag` is `id`. `cause_column` is the heading and tag of the column
/// that shows why each run started.
async fn render_recent_runs(
    context: &RequestContext,
    run: &ChildSpec,
    tag: &str,
    id: &str,
    cause_column: (&str, &str),
) -> Result<Html> {
    let kind = run.kind();
    let field = format!("tags.{tag}");
    let query = Query::newest(kind, &field, id, MAX_LISTED_RUNS);
    let (entries, next_page) = crate::annotations::list_annotated(context, &query).await?;

    let rows = html! {
        @for entry in &entries {
            @let (run_id, row) = (&entry.envelope.id, &entry.row);
            tr id={ (kind) "-" (run_id) } {
                th scope="row" { a href=(record_path(kind, run_id)) { (run_id) } }
                td { (parts::render_truncated(&entry.format_field(&format!("tags.{}", cause_column.1)), 60)) }
                td { (parts::state_badge(row.phase)) }
                td { (parts::time_ago(row.created_ms)) }
                td { @if let Some(ended_ms) = row.ended_ms { (parts::format_duration(ended_ms.saturating_sub(row.created_ms))) } }
                td.prose { (parts::render_message(&api::display::truncate(&row.reason, 200))) }
            }
        }
    };

    let all_runs_query = FormFields::default().with("filter", Some(&format!("{field} = '{id}'")));
    Ok(card(
        "Runs",
        html! {
            @if entries.is_empty() { p.muted { "No runs yet." } }
            @else { (parts::table("Runs", ["Run", cause_column.0, "State", "Started", "Took", "Reason"], rows)) }
            @if next_page.is_some() { p { a href=(all_runs_query.to_url(&format!("/records/{kind}"))) { "Show all" } } }
        },
    ))
}
