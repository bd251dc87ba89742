//! The pages for model monitors, their analyses and their HTML reports. Each run of a monitor is
//! one analysis. Its outcome is a *verdict* if the checks either passed or found violations.

use std::collections::BTreeMap;

use api::display;
use api::protocol::query::{Condition, Operator, Query};
use api::records::KIND_ENDPOINT;
use api::spec::command::KIND_COMMAND;
use axum::extract::Path;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use client::ListEntry;
use coordinator_core::kinds::alarm::{Alarm, AlarmState};
use coordinator_core::kinds::analysis::{Analysis, AnalysisOutcome, Findings, Violation};
use coordinator_core::kinds::monitor::{Monitor, MonitorInput};
use coordinator_core::kinds::{Kind, RecordOf};
use maud::{Html, html};
use store::FileTree;

use crate::annotations;
use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result};
use crate::parts::{self, card, encode_segment, record_path, stat_tile};

const MAX_RUNS_CHARTED: u32 = 60;
const MAX_RUNS_LISTED: usize = 15;
const MAX_CHARTS: usize = 12;
const MAX_REPORT_BYTES: u64 = 64 << 20;
/// A report may come from a user's container, so it must not run scripts or load external
/// resources.
const REPORT_CONTENT_SECURITY_POLICY: &str =
    "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'";

type AnalysisRecord = RecordOf<Analysis>;

fn alarm_badge(state: AlarmState) -> Html {
    crate::alarm::state_badge(&state.to_string())
}

/// Returns the CSS class of the run state whose colour an outcome uses.
fn outcome_class(outcome: Option<AnalysisOutcome>) -> &'static str {
    match outcome {
        None => "running",
        Some(AnalysisOutcome::Passed) => "succeeded",
        Some(AnalysisOutcome::Violations) => "failed",
        Some(AnalysisOutcome::Failed) => "queued",
        Some(AnalysisOutcome::NoData | AnalysisOutcome::Described) => "stopped",
    }
}

fn outcome_badge(outcome: Option<AnalysisOutcome>) -> Html {
    html! { span class={ "state " (outcome_class(outcome)) } { (outcome.map_or("running".into(), |it| it.to_string())) } }
}

fn run_time_ms(run: &AnalysisRecord) -> u64 {
    run.spec.window.as_ref().map_or(run.created_ms, |window| window.time_ms)
}

fn report_link(run: &AnalysisRecord, text: &str, is_button: bool) -> Html {
    let has_report = run.status.findings.as_ref().is_some_and(|it| it.report.is_some());
    html! { @if has_report { a.button[is_button] href={ "/reports/" (encode_segment(&run.id)) } { (text) } } }
}

fn checks_table(title: &str, failed_checks: &[Violation]) -> Html {
    let rows = html! {
        @for violation in failed_checks {
            tr { th scope="row" { (parts::render_truncated(&violation.name, 60)) } td { code { (violation.check) } } td.prose { (violation.description) } }
        }
    };
    parts::table(title, ["Of", "Check", "Finding"], rows)
}

fn violations_table(findings: &Findings) -> Html {
    let omitted_count = findings.violation_count.saturating_sub(findings.violations.len() as u64);
    html! {
        (checks_table("Violations", &findings.violations))
        @if omitted_count > 0 { p.muted { "The report has " (omitted_count) " more." } }
    }
}

/// Renders the number of columns that the verdict does not cover.
fn untested_tile(findings: &Findings) -> Html {
    let columns = findings.untested.len() + findings.more_untested;
    html! { @if columns > 0 { (stat_tile("Not tested", columns, &display::truncate(&findings.untested_names(), 80))) } }
}

/// Renders the changes that raised no alarm, and the columns that were not tested.
fn caveat_cards(findings: &Findings) -> Html {
    let rows = html! {
        @for column in &findings.untested {
            tr { th scope="row" { (parts::render_truncated(&column.name, 60)) } td.prose { (parts::render_message(&column.reason)) } }
        }
    };
    html! {
        @if !findings.warnings.is_empty() { (card("Changed without an alarm", checks_table("Warnings", &findings.warnings))) }
        @if !findings.untested.is_empty() {
            (card("Not tested", html! {
                (parts::table("Not tested", ["Column", "Why"], rows))
                @if findings.more_untested > 0 { p.muted { "The report has " (findings.more_untested) " more." } }
            }))
        }
    }
}

pub(crate) async fn fill_monitor_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let RecordOf::<Monitor> { id, spec, status, .. } = entry.record()?;
    let query = Query::newest(Analysis::NAME, "monitor", id.as_str(), MAX_RUNS_CHARTED);
    let response = context.client.query::<AnalysisRecord>(&query).await?;
    let mut runs = Vec::from_iter(response.records.into_iter().map(|it| it.record));
    let wait_reasons = annotations::wait_reasons(context).await;
    for run in &mut runs {
        run.status.reason =
            wait_reasons.display_reason(Analysis::NAME, &run.id, &run.status.reason);
    }

    // Findings against an earlier baseline no longer apply.
    let current_runs = runs.iter().filter(|it| it.created_ms >= status.baseline_ms);
    let mut runs_with_findings =
        current_runs.filter_map(|run| Some((run, run.status.findings.as_ref()?)));
    let latest_verdict = runs_with_findings.find(|(_, findings)| findings.outcome.is_verdict());

    let input_link = match &spec.input {
        MonitorInput::Endpoint(name) => {
            html! { a href=(record_path(KIND_ENDPOINT, name.as_str())) { (name) } }
        }
        MonitorInput::Batches(uri) => html! { "the batches in " code { (uri) } },
    };
    let alert = spec.alert;
    let mut facts = vec![
        ("Watches", html! { "the " (spec.subject.name()) " of " (input_link) }),
        ("When", html! { (spec.describe_schedule()) }),
        (
            "Window",
            html! { @match spec.offsets { Some(it) => { "from " (it.start) " to " (it.end) " before each run" }, None => "new data since the last run" } },
        ),
        (
            "Alarm",
            html! { a href=(record_path(Alarm::NAME, &id)) { (id) } ", for violations in " (alert.violations) " of the last " (api::format_count(alert.of_last, "run")) },
        ),
    ];
    facts.extend(spec.on_violation.iter().map(|run| {
        ("Then starts", html! { a href=(record_path("trigger", &id)) { (run.name()) } })
    }));
    facts.extend(status.baseline.iter().map(|(baseline_id, _)| {
        ("Baseline", html! { a href=(record_path(Analysis::NAME, baseline_id)) { (baseline_id) } })
    }));
    facts.extend(spec.labels.iter().map(|uri| ("Labels", html! { code { (uri) } })));

    let last_run = status.last_run.as_ref();
    let all_runs_query = FormFields::default().with("filter", Some(&format!("monitor = '{id}'")));
    page.body = html! {
        .figures {
            (stat_tile("Alarm", alarm_badge(status.alarm), &status.drifting_columns))
            (stat_tile("Last run", html! { @if let Some(last) = last_run { (outcome_badge(Some(last.outcome))) } @else { "none" } },
                &last_run.map(|it| display::format_ago(it.ended_ms)).unwrap_or_default()))
            @if let Some((_, findings)) = latest_verdict { (untested_tile(findings)) }
            (stat_tile("Runs", status.runs, &spec.describe_schedule()))
        }
        @if let Some((run, findings)) = latest_verdict.filter(|(_, findings)| !findings.violations.is_empty()) {
            (card(&format!("Violations of {}", display::format_ago(run_time_ms(run))), violations_table(findings)))
        }
        @if let Some((_, findings)) = latest_verdict { (caveat_cards(findings)) }
        @if !runs.is_empty() {
            (card("History", html! { (outcome_strip(&runs)) (trend_charts(&runs)) }))
            (card("Runs", html! {
                (runs_table(&runs[..runs.len().min(MAX_RUNS_LISTED)]))
                @if runs.len() > MAX_RUNS_LISTED { p { a href=(all_runs_query.to_url("/records/analysis")) { "Show all" } } }
            }))
        }
        (card("What it does", parts::definition_list(facts)))
    };

    page.actions = html! {
        @if let Some((run, _)) = latest_verdict { (report_link(run, "Report", true)) }
        @if context.may_change(Monitor::NAME, &id) { a.button.primary href={ (record_path(Monitor::NAME, &id)) "/run" } { "Run now" } }
        (page.actions)
    };
    page.assets.push("monitor.css");
    page.command = ["monitor", "show", &id].map(str::to_owned).into();
    Ok(())
}

fn runs_table(runs: &[AnalysisRecord]) -> Html {
    let rows = html! {
        @for run in runs {
            tr id={ "analysis-" (run.id) } {
                th scope="row" { a href=(record_path(Analysis::NAME, &run.id)) { (run.id) } }
                td { (parts::time_ago(run_time_ms(run))) }
                td { (outcome_badge(run.status.outcome())) }
                td { (report_link(run, "Report", false)) }
                td.prose { (parts::render_message(&display::truncate(&run.status.reason, 200))) }
            }
        }
    };
    parts::table("Runs", ["Analysis", "Time", "Outcome", "Report", "Result"], rows)
}

/// Renders one coloured marker per run, oldest first.
fn outcome_strip(runs: &[AnalysisRecord]) -> Html {
    html! {
        ol.strip aria-label="Outcomes, oldest first" {
            @for run in runs.iter().rev() {
                @let text = format!("{}: {}", parts::timestamp(run_time_ms(run)).strftime("%F %R UTC"), display::truncate(&run.status.reason, 200));
                li { a class={ "state " (outcome_class(run.status.outcome())) } href=(record_path(Analysis::NAME, &run.id)) title=(text) aria-label=(text) {} }
            }
        }
    }
}

/// Renders each metric over time, starting with those that have had a violation.
fn trend_charts(runs: &[AnalysisRecord]) -> Html {
    // For each metric, the points as (run index, value, whether there was a violation).
    let mut curves = BTreeMap::<&str, Vec<(usize, f64, bool)>>::new();
    for (run_index, run) in runs.iter().rev().enumerate() {
        let Some(findings) = &run.status.findings else { continue };
        for (name, value) in &findings.metrics {
            let is_about_column = |column: &str| {
                name == column
                    || name.strip_suffix(column).is_some_and(|start| start.ends_with('_'))
            };
            let is_violated = findings.violations.iter().any(|it| is_about_column(&it.name));
            curves.entry(name).or_default().push((run_index, *value, is_violated));
        }
    }

    // If there are drift metrics, chart only those. Other column statistics are in the reports.
    if curves.keys().any(|name| name.contains("drift")) {
        curves.retain(|name, _| name.contains("drift"));
    }
    let mut curves = Vec::from_iter(curves);
    curves.sort_by_key(|(_, points)| !points.iter().any(|point| point.2));

    html! {
        .trends { @for (name, points) in curves.iter().take(MAX_CHARTS) { (sparkline(name, points, runs.len())) } }
        @if curves.len() > MAX_CHARTS { p.muted { "The reports have " (curves.len() - MAX_CHARTS) " more." } }
    }
}

fn sparkline(name: &str, points: &[(usize, f64, bool)], run_count: usize) -> Html {
    let (low, high) =
        points.iter().fold((0_f64, 0_f64), |(low, high), it| (low.min(it.1), high.max(it.1)));
    // Map the points into the 240 x 64 view box, with a margin of 6.
    let x = |run_index: usize| 6.0 + 228.0 * (run_index as f64 + 0.5) / run_count as f64;
    let y = |value: f64| 58.0 - 52.0 * (value - low) / (high - low).max(f64::MIN_POSITIVE);
    let line = points
        .iter()
        .map(|(run_index, value, _)| format!("{:.1},{:.1} ", x(*run_index), y(*value)));
    let last_value = points.last().map(|it| display::format_metric(it.1)).unwrap_or_default();

    html! {
        figure {
            figcaption { span { (parts::render_truncated(name.trim_start_matches("feature_baseline_"), 32)) } strong { (last_value) } }
            svg viewBox="0 0 240 64" role="img" aria-label={ (name) " between " (display::format_metric(low)) " and " (display::format_metric(high)) } {
                line x1="0" x2="240" y1=(y(0.0)) y2=(y(0.0)) {}
                polyline points=(line.collect::<String>()) {}
                @for (run_index, value, is_violated) in points {
                    circle.violated[*is_violated] cx=(format!("{:.1}", x(*run_index))) cy=(format!("{:.1}", y(*value))) r=(if *is_violated { 3 } else { 2 }) {
                        title { (display::format_metric(*value)) }
                    }
                }
            }
        }
    }
}

pub(crate) async fn fill_analysis_page(
    _: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let run: AnalysisRecord = entry.record()?;
    let spec = &run.spec;
    let status = &run.status;
    let mut facts =
        Vec::from_iter(spec.output.iter().map(|uri| ("Results", html! { code { (uri) } })));
    facts.extend(spec.window.iter().map(|window| {
        let [start, end] = [window.start_ms, window.end_ms].map(|time| parts::timestamp(time).strftime("%F %T").to_string());
        ("Window", html! { (start) " to " (end) " UTC" @if let Some(files) = status.files { ", " (api::format_count(files, "file")) } })
    }));
    facts.extend(
        spec.model.iter().map(|id| ("Model", html! { a href=(record_path("model", id)) { (id) } })),
    );

    page.body = html! {
        @if let Some(findings) = &status.findings {
            .figures {
                (stat_tile("Outcome", outcome_badge(status.outcome()), &findings.violation_names()))
                @if let Some(rows) = findings.rows { (stat_tile("Rows", rows, &format!("{} could not be read", findings.unreadable_rows))) }
                @if findings.outcome.is_verdict() { (stat_tile("Violations", findings.violation_count, "")) }
                (untested_tile(findings))
            }
            @for note in &findings.notes { p.notice { (parts::render_message(note)) } }
            @if !findings.violations.is_empty() { (card("Violations", violations_table(findings))) }
            (caveat_cards(findings))
            @if !findings.metrics.is_empty() {
                details.card open[findings.metrics.len() <= 40] {
                    summary { "Numbers" }
                    (parts::definition_list(findings.metrics.iter().map(|(name, value)| (name, display::format_metric(*value)))))
                }
            }
        }
        @if !facts.is_empty() { (card("Files", parts::definition_list(facts))) }
    };

    page.actions = html! {
        (report_link(&run, "Report", true))
        @if let Some(command) = &status.command { a.button href=(record_path(KIND_COMMAND, command.as_str())) { "Processes" } }
        (page.actions)
    };
    Ok(())
}

/// Renders an endpoint's monitors, for the endpoint page.
pub(crate) async fn endpoint_monitors(context: &RequestContext, endpoint: &str) -> Result<Html> {
    let filter = vec![Condition::new("endpoint", Operator::Equal, endpoint)];
    let query = Query { kinds: vec![Monitor::NAME.into()], filter, ..Query::default() };
    let monitors = context.client.query::<RecordOf<Monitor>>(&query).await?.records;
    let wait_reasons = if monitors.is_empty() {
        client::WaitReasons::default()
    } else {
        annotations::wait_reasons(context).await
    };

    let rows = html! {
        @for RecordOf::<Monitor> { id, spec, status, .. } in monitors.iter().map(|it| &it.record) {
            tr {
                th scope="row" { a href=(record_path(Monitor::NAME, id)) { (id) } }
                td { (spec.subject.name()) }
                td { (alarm_badge(status.alarm)) }
                td.prose { (parts::render_message(&display::truncate(&wait_reasons.display_reason(Monitor::NAME, id, &status.reason), 300))) }
            }
        }
    };
    Ok(
        html! { @if !monitors.is_empty() { (card("Monitors", parts::table("Monitors", ["Name", "Watches", "Alarm", "State"], rows))) } },
    )
}

/// Serves the HTML report that an analysis wrote.
pub(crate) async fn report(context: RequestContext, Path(id): Path<String>) -> Result<Response> {
    let status = context.client.record::<Analysis>(&id).await?.status;
    let not_found_error = || PageError::not_found(format!("the analysis `{id:.80}` has no report"));
    let (path, command) =
        status.findings.and_then(|it| it.report).zip(status.command).ok_or_else(not_found_error)?;
    serve_saved_html(&context, &command, &path).await?.ok_or_else(not_found_error)
}

/// Serves an HTML file that a command saved, in a CSP sandbox.
pub(crate) async fn serve_saved_html(
    context: &RequestContext,
    command: &api::Name,
    path: &str,
) -> Result<Option<Response>> {
    let store = &context.options.store;
    let saved_tree = FileTree::load_saved(store, command).await?;
    let Some((_, file)) = saved_tree.files().find(|(file_path, _)| *file_path == path) else {
        return Ok(None);
    };
    let page = store.get_bounded(&file.key, MAX_REPORT_BYTES).await?;
    Ok(Some(
        (
            [(header::CONTENT_SECURITY_POLICY, REPORT_CONTENT_SECURITY_POLICY)],
            axum::response::Html(page),
        )
            .into_response(),
    ))
}
