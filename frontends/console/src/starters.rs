//! The pages of schedules and triggers.

use api::protocol::query::Query;
use client::Entry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::schedule::{SCHEDULE_TAG, Schedule, TIME_TAG};
use coordinator_core::kinds::starter::{Overlap, Pass};
use coordinator_core::kinds::trigger::{EVENT_TAG, Source, TRIGGER_TAG, Target, Trigger};
use maud::{Markup, html};

use crate::page::{Page, Result};
use crate::parts::{self, card, figure, path_of};
use crate::visit::{Fields, Visit};

const RUNS_SHOWN: u32 = 20;
const TIMES_SHOWN: usize = 5;

pub(crate) async fn schedule(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<Schedule> { id, spec, status, .. } = entry.record()?;
    let mut rules = vec![("When", html! { (spec.timing()) })];
    rules.extend(about(&spec.run, &spec.pass, spec.overlap));
    rules.push(("Missed times", html! { (format!("{:?}", spec.missed).to_lowercase()) }));
    let times = spec.times().ok();
    let next = times.iter().flat_map(|times| {
        let all = std::iter::successors(status.next_ms, |time| times.after(*time));
        all.take(TIMES_SHOWN).map(|time| times.show(time))
    });
    page.body = html! {
        .figures {
            (figure("Runs", status.runs.started, &format!("{} running", status.runs.running.len())))
            (figure("Missed", status.missed, "the cluster did not run"))
            (figure("Left out", status.runs.overlapped, "the last run had not ended"))
            (figure("Refused", status.runs.refused, "the run could not start"))
        }
        @if let Some(last) = status.runs.last.as_ref().filter(|last| last.id.is_none()) { (parts::mistake(&last.reason)) }
        .columns {
            (card("What it does", parts::facts(rules)))
            @if status.next_ms.is_some() { (card("Next times", html! { ul { @for time in next { li { code { (time) } } } } })) }
        }
        (runs(visit, &spec.run, (SCHEDULE_TAG, &id), ("Scheduled for", TIME_TAG)).await?)
    };
    Ok(())
}

pub(crate) async fn trigger(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<Trigger> { id, spec, status, .. } = entry.record()?;
    let mut rules = vec![("Waits for", parts::sentence(&spec.source.shown()))];
    if let Source::Objects(it) = &spec.source {
        rules.push(("Looks", html! { "every " (it.every) ", for up to " (api::count(it.batch, "object")) " unchanged for " (it.settle) }));
    }
    let (done, started) = match &spec.target {
        Target::Start { run, pass, overlap } => {
            rules.extend(about(run, pass, *overlap));
            ("Runs", runs(visit, run, (TRIGGER_TAG, &id), ("Event", EVENT_TAG)).await?)
        }
        webhook => {
            rules.push(("Action", parts::sentence(&webhook.shown())));
            ("Delivered", html! {})
        }
    };
    let last = status
        .runs
        .last
        .as_ref()
        .map(|it| format!("the last {} {}", it.phase, api::shown::ago(it.ended_ms)));
    let retries = status.retries.values().map(|retry| ("tried again", retry));
    let failures = html! {
        @for (state, it) in retries.chain(status.failures.iter().map(|it| ("given up", it))) {
            tr { th scope="row" { (parts::clipped(&it.event, 80)) } td { (it.attempts) } td { (state) } td.prose { (parts::sentence(&it.reason)) } }
        }
    };
    page.body = html! {
        @if let Source::Topic(_) = spec.source {
            p.muted { "The page of each endpoint shows its notifications that are not delivered yet." }
        } @else {
            .figures {
                (figure(done, status.runs.started, &last.unwrap_or_default()))
                (figure("Waiting", status.waiting, "events"))
                (figure("Left out", status.runs.overlapped, "the last run had not ended"))
                (figure("Failed", status.runs.refused + status.lost, "given up or lost"))
            }
        }
        (card("What it does", parts::facts(rules)))
        @if status.retries.len() + status.failures.len() > 0 {
            (card("Failures", parts::table("Failures", ["Event", "Attempts", "State", "Failure"], failures)))
        }
        (started)
    };
    Ok(())
}

fn about(run: &Child, pass: &Pass, overlap: Overlap) -> Vec<(&'static str, Markup)> {
    let passed = html! { @for (name, fact) in pass { code { (name) "=" (fact) } " " } };
    let mut facts = vec![("Starts", html! { "the " (run.kind()) " " code { (run.name()) } })];
    facts.extend((!pass.is_empty()).then_some(("Passes", passed)));
    facts.push(("Overlap", html! { (format!("{overlap:?}").to_lowercase()) }));
    facts
}

/// The last runs, which have the id of their owner in a tag. `cause`: the heading and the tag that say why each has started.
async fn runs(
    visit: &Visit,
    run: &Child,
    (tag, id): (&str, &str),
    cause: (&str, &str),
) -> Result<Markup> {
    let (kind, field) = (run.kind(), format!("tags.{tag}"));
    let query = Query::newest(kind, &field, id, RUNS_SHOWN);
    let (entries, next) = crate::explained::entries(visit, &query).await?;
    let rows = html! {
        @for entry in &entries {
            @let (own, row) = (&entry.envelope.id, &entry.row);
            tr id={ (kind) "-" (own) } {
                th scope="row" { a href=(path_of(kind, own)) { (own) } }
                td { (parts::clipped(&entry.cell(&format!("tags.{}", cause.1)), 60)) }
                td { (parts::state(row.phase)) }
                td { (parts::ago(row.created_ms)) }
                td { @if let Some(ended) = row.ended_ms { (parts::span(ended.saturating_sub(row.created_ms))) } }
                td.prose { (parts::sentence(&api::shown::clip(&row.reason, 200))) }
            }
        }
    };
    let all = Fields::default().with("filter", Some(&format!("{field} = '{id}'")));
    Ok(card(
        "Runs",
        html! {
            @if entries.is_empty() { p.muted { "No runs yet." } }
            @else { (parts::table("Runs", ["Run", cause.0, "State", "Started", "Took", "Reason"], rows)) }
            @if next.is_some() { p { a href=(all.at(&format!("/records/{kind}"))) { "Show all" } } }
        },
    ))
}
