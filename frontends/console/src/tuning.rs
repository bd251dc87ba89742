//! The pictures of a search: its progress, the results over time, parallel coordinates, importance and the trials.

use std::collections::BTreeSet;

use api::records::Phase;
use api::shown::{self, clip};
use client::Entry;
use coordinator_core::kinds::tuning::{self, Trial, Tuning, TuningSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use history::axis::{Axis, Scale};
use maud::{Markup, html};

use crate::compare::parallel::{self, Strand};
use crate::page::{Page, Problem, Result};
use crate::parts::{self, card, path_of};
use crate::scatter::Scatter;
use crate::visit::{Fields, Visit};

/// Trials in the table, and lines in the parallel coordinates: the best ones, and those that run.
const ROWS_MAX: usize = 100;
const LINES_MAX: usize = 300;

pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let search: RecordOf<Tuning> = entry.record()?;
    let (spec, status, mut trials) =
        (&search.spec, &search.status, visit.client.trials(&search).await?);
    if status.ended_ms.is_none() {
        let waits = crate::explained::waits(visit).await;
        for trial in &mut trials {
            if let Some(run) = &trial.run {
                trial.reason = waits.reason(&run.kind, &run.id, &trial.reason);
            }
        }
    }
    let mut ranked = trials.clone();
    tuning::rank(spec, &mut ranked);
    let runs = Fields::default()
        .with("filter", Some(&format!("parent = '{}/{}'", Tuning::NAME, search.id)));
    let best = ranked.iter().take(10).filter_map(|trial| trial.run.as_ref());
    let best = Fields(best.map(|run| ("run".to_owned(), run.id.clone())).collect());
    let mut parameters = Vec::new();
    for (index, definition) in spec.definitions.iter().enumerate() {
        let own = Vec::from_iter(ranked.iter().filter(|it| it.definition == index));
        let sampled = Vec::from_iter(own.iter().map(|trial| trial.sampled(spec)));
        let space = definition.space.clone();
        let shares = tokio::task::spawn_blocking(move || sampler::importance(&space, &sampled));
        let shares = shares.await.map_err(|error| Problem::invalid(error.to_string()))?;
        let of = if definition.name.is_empty() { "" } else { " of " };
        let title = |what: &str| format!("{what}{of}{}", clip(&definition.name, 60));
        parameters.push((
            card(&title("Importance"), importance(definition, &shares)),
            coordinates(&title("Parameters and result"), definition, &own),
        ));
    }
    page.command = ["tune", "--show", &search.id].map(String::from).into();
    page.assets.extend(["runs.css", "tuning.css"]);
    page.actions = html! {
        @if let Some(model) = status.best.as_ref().and_then(|best| best.model.as_ref()) {
            a.button.primary href=(path_of(api::records::KIND_MODEL, &model.to_string())) { "Best model" }
        }
        a.button href=(runs.at("/runs")) { "All trials as runs" }
        @if best.0.len() > 1 { a.button href=(best.at("/compare")) { "Compare the best" } }
        (page.actions)
    };
    page.body = html! {
        @if let Some(warning) = status.warning.as_ref().filter(|it| !status.reason.contains(*it)) {
            p.notice.warning { (parts::sentence(warning)) }
        }
        (figures(&search))
        .columns {
            (card("Results", results(spec, &trials)))
            @for (importance, _) in &parameters { (importance) }
        }
        @for (_, coordinates) in &parameters { (coordinates) }
        @if !ranked.is_empty() { (card("Trials", table(spec, &ranked))) }
    };
    Ok(())
}

fn link(trial: &Trial) -> Markup {
    html! {
        @match &trial.run {
            Some(run) => a href=(path_of(&run.kind, &run.id)) { (trial.name) },
            None => (trial.name),
        }
    }
}

fn figures(search: &RecordOf<Tuning>) -> Markup {
    let (spec, status, counts) = (&search.spec, &search.status, search.status.counts);
    let total = if status.end.is_some() { counts.created } else { spec.total() };
    let states =
        [(counts.running(), "running"), (counts.stopped, "stopped"), (counts.failed, "failed")];
    let states =
        states.iter().filter(|it| it.0 > 0).map(|(count, state)| format!("{count} {state}"));
    let ended = html! {
        (counts.ended()) " of " (total) " "
        progress aria-label="Trials that have ended" value=(counts.ended()) max=(total.max(1)) {}
    };
    let value = |trial: &Trial| trial.value().map(shown::metric).unwrap_or_default();
    let goal =
        format!("{} {}", if spec.loss(1.0) > 0.0 { "lowest" } else { "highest" }, spec.objective());
    let took = status.ended_ms.unwrap_or_else(api::now_ms).saturating_sub(search.created_ms);
    html! {
        .figures {
            (parts::figure("Trials", ended, &Vec::from_iter(states).join(", ")))
            (parts::figure("Best value", status.best.as_ref().map_or("none".into(), value), &clip(&goal, 80)))
            @if let Some(best) = &status.best {
                @let number = html! { @match &best.run {
                    Some(run) => a href=(path_of(&run.kind, &run.id)) { (best.number) },
                    None => (best.number),
                } };
                (parts::figure("Best trial", number, &best.name))
            }
            @if let Some((id, best)) = &status.best_of_parents {
                (parts::figure("Best of the warm start", html! { a href=(path_of(Tuning::NAME, id)) { (value(best)) } }, &best.name))
            }
            (parts::figure("Time", parts::span(took), &format!("{}, seed {}", spec.strategy, status.seed)))
        }
    }
}

/// A dot for each trial, and a line for the best value so far.
fn results(spec: &TuningSpec, trials: &[Trial]) -> Markup {
    let valued = Vec::from_iter(trials.iter().filter_map(|trial| Some((trial, trial.value()?))));
    if valued.is_empty() {
        return html! { p.muted { "No trial has a value." } };
    }
    let values = || valued.iter().map(|(_, value)| *value);
    let (low, high) = (values().fold(f64::INFINITY, f64::min), values().fold(0.0, f64::max));
    let is_wide = low > 0.0 && high / low >= 100.0;
    let up = Axis::new(if is_wide { Scale::Logarithmic } else { Scale::Linear }, values()).padded();
    let across = Axis::new(Scale::Whole, trials.iter().map(|it| f64::from(it.number))).padded();
    let scatter = Scatter { across, up, height: 200.0 };
    let place = |trial: &Trial, value| scatter.place(trial.number.into(), value);
    let (mut best, mut steps) = (None, String::new());
    for (trial, value) in valued.iter().filter(|(trial, _)| !trial.is_cut_short) {
        if best.is_none_or(|best| spec.order(trial, best).is_lt()) {
            let (x, y) = place(trial, *value);
            steps += &if best.is_none() { format!("M{x} {y}") } else { format!("H{x}V{y}") };
            best = Some(*trial);
        }
    }
    let marks = html! {
        @if best.is_some() { path d={ (steps) "H" (Scatter::RIGHT) } {} }
        @for (trial, value) in &valued {
            @let (x, y) = place(trial, *value);
            circle.short[trial.is_cut_short] cx=(x) cy=(y) r=(if valued.len() > 200 { 2 } else { 4 }) {
                title { (trial.name) ": " (shown::metric(*value)) }
            }
        }
    };
    html! {
        (scatter.draw("The value of each trial; the table of trials has the same values", "trial", marks))
        p.muted {
            "The line is the best value so far."
            @if valued.iter().any(|(trial, _)| trial.is_cut_short) { " Rings are trials that were stopped early." }
        }
    }
}

fn importance(definition: &tuning::Definition, shares: &[(String, f64)]) -> Markup {
    let ranges = definition.space.ranges();
    let known = shares.iter().map(|(name, share)| (name, Some(*share)));
    let all = known.chain(ranges.keys().filter(|_| shares.is_empty()).map(|name| (name, None)));
    let rows = html! {
        @for (name, share) in all {
            tr {
                th scope="row" { (parts::clipped(name, 32)) }
                td { code { (parts::clipped(&ranges.get(name).map(ToString::to_string).unwrap_or_default(), 32)) } }
                td.share { @if let Some(share) = share {
                    progress aria-label=(name) value=(format!("{share:.3}")) {} " " (format!("{:.0} %", share * 100.0))
                } }
            }
        }
    };
    html! {
        (parts::table("Importance", ["Parameter", "Range", "Share"], rows))
        p.muted { @if shares.is_empty() { "There are too few results to tell." } @else {
            "How much of the differences between the results each parameter explains."
        } }
    }
}

/// `trials`: those of the definition, the best first.
fn coordinates(title: &str, definition: &tuning::Definition, trials: &[&Trial]) -> Markup {
    let ended = Vec::from_iter(trials.iter().filter(|trial| trial.ended_ms.is_some()));
    // From all ranks, and the best on top.
    let mut drawn = Vec::from_iter(ended.iter().step_by(ended.len().div_ceil(LINES_MAX).max(1)));
    drawn.reverse();
    let column =
        |name: &'_ String| Vec::from_iter(drawn.iter().map(|it| it.parameters.get(name).cloned()));
    let columns = Vec::from_iter(definition.space.ranges().keys().map(|name| (name, column(name))));
    let columns = Vec::from_iter(columns.iter().map(|(name, it)| (name.as_str(), it.as_slice())));
    let strands = drawn.iter().map(|trial| Strand {
        label: &trial.name,
        path: trial.run.as_ref().map(|run| path_of(&run.kind, &run.id)),
        value: trial.value(),
        swatch: None,
    });
    let strands = Vec::from_iter(strands);
    html! {
        @if strands.len() > 1 {
            (card(title, html! {
                (parallel::drawing(&columns, &definition.objective, &strands))
                @if drawn.len() < ended.len() { p.muted { "Drawn: " (drawn.len()) " of " (ended.len()) " trials, from the best to the worst." } }
            }))
        }
    }
}

/// `trials`: the best first.
fn table(spec: &TuningSpec, trials: &[Trial]) -> Markup {
    let names = spec.definitions.iter().flat_map(|it| it.space.ranges().keys());
    let (names, has_several) = (BTreeSet::from_iter(names), spec.definitions.len() > 1);
    let (running, ended): (Vec<_>, Vec<_>) = trials.iter().partition(|it| it.ended_ms.is_none());
    let rows = html! {
        @for trial in running.iter().chain(ended.iter().take(ROWS_MAX)) {
            tr id={ "trial-" (trial.number) } {
                th scope="row" { (link(trial)) }
                td { (parts::state(trial.phase)) }
                td { @if let Some(value) = trial.objective { (shown::metric(value.0)) } }
                @if has_several { td { @if let Some(it) = spec.definitions.get(trial.definition) { (clip(&it.name, 40)) } } }
                @for name in &names { td { @if let Some(value) = trial.parameters.get(*name) { (parts::rounded(value, 24)) } } }
                td { @if let Some((start, end)) = trial.started_ms.zip(trial.ended_ms) { (parts::span(end.saturating_sub(start))) } }
                td.prose {
                    @if let Some(model) = trial.model.as_ref().filter(|_| trial.phase == Phase::Succeeded && trial.reason.is_empty()) {
                        "model " a href=(path_of(api::records::KIND_MODEL, &model.to_string())) { (model) }
                    }
                    (parts::sentence(&trial.reason))
                }
            }
        }
    };
    let mut header = vec!["Trial".to_owned(), "State".into(), clip(&spec.objective(), 40)];
    header.extend(has_several.then(|| "Job".into()));
    header.extend(names.iter().map(|name| clip(name, 32)));
    header.extend(["Time".into(), "Note".into()]);
    html! {
        (parts::table("Trials", header, rows))
        @if ended.len() > ROWS_MAX { p.muted { "These are the best " (ROWS_MAX) " of " (ended.len()) "." } }
    }
}
