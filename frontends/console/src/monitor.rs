//! The pages of monitors and analyses, and the readable report.

use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator, Query};
use api::records::KIND_ENDPOINT;
use api::shown;
use api::spec::command::KIND_COMMAND;
use axum::extract::Path;
use axum::http::header;
use axum::response::{Html, IntoResponse, Response};
use client::Entry;
use coordinator_core::kinds::alarm::{Alarm, State};
use coordinator_core::kinds::analysis::{Analysis, Findings, Outcome, Violation};
use coordinator_core::kinds::monitor::{Input, Monitor};
use coordinator_core::kinds::{Kind, RecordOf};
use maud::{Markup, html};
use store::Tree;

use crate::explained;
use crate::page::{Page, Problem, Result};
use crate::parts::{self, card, figure, path_of, segment};
use crate::visit::{Fields, Visit};

const RUNS_CHARTED: u32 = 60;
const RUNS_LISTED: usize = 15;
const CHARTS_MAX: usize = 12;
const REPORT_BYTES_MAX: u64 = 64 << 20;
/// A user's container can write the report, so it runs nothing and loads nothing.
const REPORT_POLICY: &str =
    "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'";

type Run = RecordOf<Analysis>;

fn alarm(state: State) -> Markup {
    crate::alarm::badge(&state.to_string())
}

/// The class of the state whose colour an outcome has.
fn tone(outcome: Option<Outcome>) -> &'static str {
    match outcome {
        None => "running",
        Some(Outcome::Passed) => "succeeded",
        Some(Outcome::Violations) => "failed",
        Some(Outcome::Failed) => "queued",
        Some(Outcome::NoData | Outcome::Described) => "stopped",
    }
}

fn outcome(outcome: Option<Outcome>) -> Markup {
    html! { span class={ "state " (tone(outcome)) } { (outcome.map_or("running".into(), |it| it.to_string())) } }
}

fn time_of(run: &Run) -> u64 {
    run.spec.window.as_ref().map_or(run.created_ms, |window| window.time_ms)
}

fn report_link(run: &Run, text: &str, is_button: bool) -> Markup {
    let has_report = run.status.findings.as_ref().is_some_and(|it| it.report.is_some());
    html! { @if has_report { a.button[is_button] href={ "/reports/" (segment(&run.id)) } { (text) } } }
}

fn checks(title: &str, all: &[Violation]) -> Markup {
    let rows = html! {
        @for it in all {
            tr { th scope="row" { (parts::clipped(&it.name, 60)) } td { code { (it.check) } } td.prose { (it.description) } }
        }
    };
    parts::table(title, ["Of", "Check", "What was found"], rows)
}

fn violations(found: &Findings) -> Markup {
    let more = found.count.saturating_sub(found.violations.len() as u64);
    html! {
        (checks("Violations", &found.violations))
        @if more > 0 { p.muted { "The report has " (more) " more." } }
    }
}

/// The figure beside the verdict that says what it leaves out.
fn untested(found: &Findings) -> Markup {
    let columns = found.untested.len() + found.more_untested;
    html! { @if columns > 0 { (figure("Not tested", columns, &shown::clip(&found.untested_names(), 80))) } }
}

/// What has changed without an alarm, and what could change unseen.
fn reservations(found: &Findings) -> Markup {
    let rows = html! {
        @for it in &found.untested {
            tr { th scope="row" { (parts::clipped(&it.name, 60)) } td.prose { (parts::sentence(&it.reason)) } }
        }
    };
    html! {
        @if !found.warnings.is_empty() { (card("Changed without an alarm", checks("Warnings", &found.warnings))) }
        @if !found.untested.is_empty() {
            (card("Not tested", html! {
                (parts::table("Not tested", ["Column", "Why"], rows))
                @if found.more_untested > 0 { p.muted { "The report has " (found.more_untested) " more." } }
            }))
        }
    }
}

pub(crate) async fn monitor(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<Monitor> { id, spec, status, .. } = entry.record()?;
    let query = Query::newest(Analysis::NAME, "monitor", id.as_str(), RUNS_CHARTED);
    let found = visit.client.query::<Run>(&query).await?;
    let mut runs = Vec::from_iter(found.records.into_iter().map(|it| it.record));
    let waits = explained::waits(visit).await;
    for run in &mut runs {
        run.status.reason = waits.reason(Analysis::NAME, &run.id, &run.status.reason);
    }
    // What was found with an earlier baseline is history.
    let present = runs.iter().filter(|it| it.created_ms >= status.baseline_ms);
    let mut checked = present.filter_map(|run| Some((run, run.status.findings.as_ref()?)));
    let checked = checked.find(|(_, found)| found.outcome.is_verdict());
    let watched = match &spec.input {
        Input::Endpoint(name) => {
            html! { a href=(path_of(KIND_ENDPOINT, name.as_str())) { (name) } }
        }
        Input::Batches(uri) => html! { "the batches in " code { (uri) } },
    };
    let alert = spec.alert;
    let mut facts = vec![
        ("Watches", html! { "the " (spec.subject.name()) " of " (watched) }),
        ("When", html! { (spec.when()) }),
        (
            "Window",
            html! { @match spec.offsets { Some(it) => { "from " (it.start) " to " (it.end) " before each run" }, None => "what is new since the last run" } },
        ),
        (
            "Alarm",
            html! { a href=(path_of(Alarm::NAME, &id)) { (id) } ", for violations in " (alert.violations) " of the last " (api::count(alert.of_last, "run")) },
        ),
    ];
    facts.extend(
        spec.on_violation.iter().map(|run| {
            ("Then starts", html! { a href=(path_of("trigger", &id)) { (run.name()) } })
        }),
    );
    facts.extend(
        status
            .baseline
            .iter()
            .map(|(of, _)| ("Baseline", html! { a href=(path_of(Analysis::NAME, of)) { (of) } })),
    );
    facts.extend(spec.labels.iter().map(|uri| ("Labels", html! { code { (uri) } })));
    let last = status.last.as_ref();
    let all = Fields::default().with("filter", Some(&format!("monitor = '{id}'")));
    page.body = html! {
        .figures {
            (figure("Alarm", alarm(status.alarm), &status.drifting))
            (figure("Last run", html! { @if let Some(last) = last { (outcome(Some(last.outcome))) } @else { "none" } },
                &last.map(|it| shown::ago(it.ended_ms)).unwrap_or_default()))
            @if let Some((_, found)) = checked { (untested(found)) }
            (figure("Runs", status.runs, &spec.when()))
        }
        @if let Some((run, found)) = checked.filter(|(_, found)| !found.violations.is_empty()) {
            (card(&format!("Violations of {}", shown::ago(time_of(run))), violations(found)))
        }
        @if let Some((_, found)) = checked { (reservations(found)) }
        @if !runs.is_empty() {
            (card("History", html! { (strip(&runs)) (charts(&runs)) }))
            (card("Runs", html! {
                (table(&runs[..runs.len().min(RUNS_LISTED)]))
                @if runs.len() > RUNS_LISTED { p { a href=(all.at("/records/analysis")) { "Show all" } } }
            }))
        }
        (card("What it does", parts::facts(facts)))
    };
    page.actions = html! {
        @if let Some((run, _)) = checked { (report_link(run, "Report", true)) }
        @if visit.may_change(Monitor::NAME, &id) { a.button.primary href={ (path_of(Monitor::NAME, &id)) "/run" } { "Run now" } }
        (page.actions)
    };
    page.assets.push("monitor.css");
    page.command = ["monitor", "show", &id].map(str::to_owned).into();
    Ok(())
}

fn table(runs: &[Run]) -> Markup {
    let rows = html! {
        @for run in runs {
            tr id={ "analysis-" (run.id) } {
                th scope="row" { a href=(path_of(Analysis::NAME, &run.id)) { (run.id) } }
                td { (parts::ago(time_of(run))) }
                td { (outcome(run.status.outcome())) }
                td { (report_link(run, "Report", false)) }
                td.prose { (parts::sentence(&shown::clip(&run.status.reason, 200))) }
            }
        }
    };
    parts::table("Runs", ["Analysis", "Time", "Outcome", "Report", "Result"], rows)
}

/// One mark for each run, the oldest first.
fn strip(runs: &[Run]) -> Markup {
    html! {
        ol.strip aria-label="The outcomes, the oldest first" {
            @for run in runs.iter().rev() {
                @let text = format!("{}: {}", parts::timestamp(time_of(run)).strftime("%F %R UTC"), shown::clip(&run.status.reason, 200));
                li { a class={ "state " (tone(run.status.outcome())) } href=(path_of(Analysis::NAME, &run.id)) title=(text) aria-label=(text) {} }
            }
        }
    }
}

/// The numbers over time. Those that have had a violation come first.
fn charts(runs: &[Run]) -> Markup {
    let mut curves = BTreeMap::<&str, Vec<(usize, f64, bool)>>::new();
    for (place, run) in runs.iter().rev().enumerate() {
        let Some(found) = &run.status.findings else { continue };
        for (name, value) in &found.metrics {
            let is_of = |it: &str| {
                name == it || name.strip_suffix(it).is_some_and(|start| start.ends_with('_'))
            };
            let is_violated = found.violations.iter().any(|it| is_of(&it.name));
            curves.entry(name).or_default().push((place, *value, is_violated));
        }
    }
    // The other statistics of columns are in the reports.
    if curves.keys().any(|name| name.contains("drift")) {
        curves.retain(|name, _| name.contains("drift"));
    }
    let mut curves = Vec::from_iter(curves);
    curves.sort_by_key(|(_, points)| !points.iter().any(|point| point.2));
    html! {
        .trends { @for (name, points) in curves.iter().take(CHARTS_MAX) { (chart(name, points, runs.len())) } }
        @if curves.len() > CHARTS_MAX { p.muted { "The reports have " (curves.len() - CHARTS_MAX) " more." } }
    }
}

fn chart(name: &str, points: &[(usize, f64, bool)], runs: usize) -> Markup {
    let (low, high) =
        points.iter().fold((0_f64, 0_f64), |(low, high), it| (low.min(it.1), high.max(it.1)));
    let x = |place: usize| 6.0 + 228.0 * (place as f64 + 0.5) / runs as f64;
    let y = |value: f64| 58.0 - 52.0 * (value - low) / (high - low).max(f64::MIN_POSITIVE);
    let line = points.iter().map(|(place, value, _)| format!("{:.1},{:.1} ", x(*place), y(*value)));
    let last = points.last().map(|it| shown::metric(it.1)).unwrap_or_default();
    html! {
        figure {
            figcaption { span { (parts::clipped(name.trim_start_matches("feature_baseline_"), 32)) } strong { (last) } }
            svg viewBox="0 0 240 64" role="img" aria-label={ (name) " between " (shown::metric(low)) " and " (shown::metric(high)) } {
                line x1="0" x2="240" y1=(y(0.0)) y2=(y(0.0)) {}
                polyline points=(line.collect::<String>()) {}
                @for (place, value, is_violated) in points {
                    circle.violated[*is_violated] cx=(format!("{:.1}", x(*place))) cy=(format!("{:.1}", y(*value))) r=(if *is_violated { 3 } else { 2 }) {
                        title { (shown::metric(*value)) }
                    }
                }
            }
        }
    }
}

pub(crate) async fn analysis(_: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let run: Run = entry.record()?;
    let (spec, status) = (&run.spec, &run.status);
    let mut places =
        Vec::from_iter(spec.output.iter().map(|uri| ("Results", html! { code { (uri) } })));
    places.extend(spec.window.iter().map(|it| {
        let [start, end] = [it.start_ms, it.end_ms].map(|time| parts::timestamp(time).strftime("%F %T").to_string());
        ("Window", html! { (start) " to " (end) " UTC" @if let Some(files) = status.files { ", " (api::count(files, "file")) } })
    }));
    places.extend(
        spec.model.iter().map(|id| ("Model", html! { a href=(path_of("model", id)) { (id) } })),
    );
    page.body = html! {
        @if let Some(found) = &status.findings {
            .figures {
                (figure("Outcome", outcome(status.outcome()), &found.names()))
                @if let Some(rows) = found.rows { (figure("Rows", rows, &format!("{} could not be read", found.unreadable))) }
                @if found.outcome.is_verdict() { (figure("Violations", found.count, "")) }
                (untested(found))
            }
            @for note in &found.notes { p.notice { (parts::sentence(note)) } }
            @if !found.violations.is_empty() { (card("Violations", violations(found))) }
            (reservations(found))
            @if !found.metrics.is_empty() {
                details.card open[found.metrics.len() <= 40] {
                    summary { "Numbers" }
                    (parts::facts(found.metrics.iter().map(|(name, value)| (name, shown::metric(*value)))))
                }
            }
        }
        @if !places.is_empty() { (card("Files", parts::facts(places))) }
    };
    page.actions = html! {
        (report_link(&run, "Report", true))
        @if let Some(command) = &status.command { a.button href=(path_of(KIND_COMMAND, command.as_str())) { "Processes" } }
        (page.actions)
    };
    Ok(())
}

/// The monitors of an endpoint, for its page.
pub(crate) async fn of_endpoint(visit: &Visit, endpoint: &str) -> Result<Markup> {
    let filter = vec![Condition::new("endpoint", Operator::Equal, endpoint)];
    let query = Query { kinds: vec![Monitor::NAME.into()], filter, ..Query::default() };
    let all = visit.client.query::<RecordOf<Monitor>>(&query).await?.records;
    let waits =
        if all.is_empty() { client::Waits::default() } else { explained::waits(visit).await };
    let rows = html! {
        @for RecordOf::<Monitor> { id, spec, status, .. } in all.iter().map(|it| &it.record) {
            tr {
                th scope="row" { a href=(path_of(Monitor::NAME, id)) { (id) } }
                td { (spec.subject.name()) }
                td { (alarm(status.alarm)) }
                td.prose { (parts::sentence(&shown::clip(&waits.reason(Monitor::NAME, id, &status.reason), 300))) }
            }
        }
    };
    Ok(
        html! { @if !all.is_empty() { (card("Monitors", parts::table("Monitors", ["Name", "Watches", "Alarm", "State"], rows))) } },
    )
}

/// The page that the program of an analysis has written.
pub(crate) async fn report(visit: Visit, Path(id): Path<String>) -> Result<Response> {
    let status = visit.client.record::<Analysis>(&id).await?.status;
    let missing = || Problem::missing(format!("the analysis `{id:.80}` has no report"));
    let (path, command) =
        status.findings.and_then(|it| it.report).zip(status.command).ok_or_else(missing)?;
    saved_page(&visit, &command, &path).await?.ok_or_else(missing)
}

/// A page among the files that a command has saved, in a sandbox.
pub(crate) async fn saved_page(
    visit: &Visit,
    command: &api::Name,
    path: &str,
) -> Result<Option<Response>> {
    let store = &visit.options.store;
    let saved = Tree::of_saved(store, command).await?;
    let Some((_, file)) = saved.files().find(|(known, _)| *known == path) else { return Ok(None) };
    let page = store.get_bounded(&file.key, REPORT_BYTES_MAX).await?;
    Ok(Some(([(header::CONTENT_SECURITY_POLICY, REPORT_POLICY)], Html(page)).into_response()))
}
