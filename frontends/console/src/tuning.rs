//! The page for a hyperparameter search: progress, results over time, parallel coordinates,
//! parameter importance and trials.

use std::collections::BTreeSet;

use api::display::{self, truncate};
use api::records::Phase;
use client::ListEntry;
use coordinator_core::kinds::tuning::{self, Trial, Tuning, TuningSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use history::axis::{Axis, AxisScale};
use maud::{Html, html};

use crate::compare::parallel::{self, RunLine};
use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result};
use crate::parts::{self, card, record_path};
use crate::scatter::ScatterPlot;

/// How many of the best finished trials the table lists, in addition to the running ones.
const MAX_TABLE_ROWS: usize = 100;
/// How many trials the parallel coordinates chart draws.
const MAX_CHART_LINES: usize = 300;

pub(crate) async fn fill_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let search: RecordOf<Tuning> = entry.record()?;
    let spec = &search.spec;
    let status = &search.status;
    let mut trials = context.client.trials(&search).await?;
    if status.ended_ms.is_none() {
        let wait_reasons = crate::annotations::wait_reasons(context).await;
        for trial in &mut trials {
            if let Some(run) = &trial.run {
                trial.reason = wait_reasons.display_reason(&run.kind, &run.id, &trial.reason);
            }
        }
    }

    let mut ranked_trials = trials.clone();
    tuning::sort_best_first(spec, &mut ranked_trials);
    let all_runs_query = FormFields::default()
        .with("filter", Some(&format!("parent = '{}/{}'", Tuning::NAME, search.id)));
    let best_runs = ranked_trials.iter().take(10).filter_map(|trial| trial.run.as_ref());
    let compare_query =
        FormFields(best_runs.map(|run| ("run".to_owned(), run.id.clone())).collect());

    let mut parameter_cards = Vec::new();
    for (index, definition) in spec.definitions.iter().enumerate() {
        let definition_trials =
            Vec::from_iter(ranked_trials.iter().filter(|it| it.definition == index));
        let samples =
            Vec::from_iter(definition_trials.iter().map(|trial| trial.to_sampler_trial(spec)));
        let space = definition.space.clone();
        let importances =
            tokio::task::spawn_blocking(move || sampler::importance(&space, &samples));
        let importances =
            importances.await.map_err(|error| PageError::invalid(error.to_string()))?;
        let separator = if definition.name.is_empty() { "" } else { " of " };
        let title =
            |heading: &str| format!("{heading}{separator}{}", truncate(&definition.name, 60));
        parameter_cards.push((
            card(&title("Importance"), render_importance(definition, &importances)),
            render_parallel_coordinates(
                &title("Parameters and result"),
                definition,
                &definition_trials,
            ),
        ));
    }

    page.command = ["tune", "--show", &search.id].map(String::from).into();
    page.assets.extend(["runs.css", "tuning.css"]);
    page.actions = html! {
        @if let Some(model) = status.best.as_ref().and_then(|best| best.model.as_ref()) {
            a.button.primary href=(record_path(api::records::KIND_MODEL, &model.to_string())) { "Best model" }
        }
        a.button href=(all_runs_query.to_url("/runs")) { "All trials as runs" }
        @if compare_query.0.len() > 1 { a.button href=(compare_query.to_url("/compare")) { "Compare the best" } }
        (page.actions)
    };

    page.body = html! {
        @if let Some(warning) = status.warning.as_ref().filter(|it| !status.reason.contains(*it)) {
            p.notice.warning { (parts::render_message(warning)) }
        }
        (render_stats(&search))
        .columns {
            (card("Results", render_results_chart(spec, &trials)))
            @for (importance, _) in &parameter_cards { (importance) }
        }
        @for (_, coordinates) in &parameter_cards { (coordinates) }
        @if !ranked_trials.is_empty() { (card("Trials", render_trials_table(spec, &ranked_trials))) }
    };
    Ok(())
}

fn trial_link(trial: &Trial) -> Html {
    html! {
        @match &trial.run {
            Some(run) => a href=(record_path(&run.kind, &run.id)) { (trial.name) },
            None => (trial.name),
        }
    }
}

fn render_stats(search: &RecordOf<Tuning>) -> Html {
    let spec = &search.spec;
    let status = &search.status;
    let counts = search.status.counts;
    let total = if status.end_reason.is_some() { counts.created } else { spec.planned_trials() };
    let states = [
        (counts.running_count(), "running"),
        (counts.stopped, "stopped"),
        (counts.failed, "failed"),
    ];
    let states =
        states.iter().filter(|it| it.0 > 0).map(|(count, state)| format!("{count} {state}"));
    let progress_bar = html! {
        (counts.finished_count()) " of " (total) " "
        progress aria-label="Finished trials" value=(counts.finished_count()) max=(total.max(1)) {}
    };

    let value = |trial: &Trial| trial.value().map(display::format_metric).unwrap_or_default();
    // `to_loss` negates a metric that is maximized, so its sign reveals the direction.
    let goal = format!(
        "{} {}",
        if spec.to_loss(1.0) > 0.0 { "lowest" } else { "highest" },
        spec.objective_name()
    );
    let elapsed_ms = status.ended_ms.unwrap_or_else(api::now_ms).saturating_sub(search.created_ms);
    html! {
        .figures {
            (parts::stat_tile("Trials", progress_bar, &Vec::from_iter(states).join(", ")))
            (parts::stat_tile("Best value", status.best.as_ref().map_or("none".into(), value), &truncate(&goal, 80)))
            @if let Some(best) = &status.best {
                @let number = html! { @match &best.run {
                    Some(run) => a href=(record_path(&run.kind, &run.id)) { (best.number) },
                    None => (best.number),
                } };
                (parts::stat_tile("Best trial", number, &best.name))
            }
            @if let Some((id, best)) = &status.best_of_parents {
                (parts::stat_tile("Best of the warm start", html! { a href=(record_path(Tuning::NAME, id)) { (value(best)) } }, &best.name))
            }
            (parts::stat_tile("Time", parts::format_duration(elapsed_ms), &format!("{}, seed {}", spec.strategy, status.seed)))
        }
    }
}

/// Draws a dot for each trial and a line for the best value so far.
fn render_results_chart(spec: &TuningSpec, trials: &[Trial]) -> Html {
    let scored_trials =
        Vec::from_iter(trials.iter().filter_map(|trial| Some((trial, trial.value()?))));
    if scored_trials.is_empty() {
        return html! { p.muted { "No trial has a value." } };
    }

    let values = || scored_trials.iter().map(|(_, value)| *value);
    let low = values().fold(f64::INFINITY, f64::min);
    let high = values().fold(0.0, f64::max);
    let use_log_scale = low > 0.0 && high / low >= 100.0;
    let y_axis =
        Axis::new(if use_log_scale { AxisScale::Logarithmic } else { AxisScale::Linear }, values())
            .with_padding();
    let x_axis =
        Axis::new(AxisScale::Integer, trials.iter().map(|it| f64::from(it.number))).with_padding();
    let scatter = ScatterPlot { x_axis, y_axis, height: 200.0 };
    let position = |trial: &Trial, value| scatter.to_coordinates(trial.number.into(), value);

    let mut best = None;
    let mut best_so_far_path = String::new();
    for (trial, value) in scored_trials.iter().filter(|(trial, _)| !trial.was_stopped_early) {
        if best.is_none_or(|best| spec.compare_trials(trial, best).is_lt()) {
            let (x, y) = position(trial, *value);
            best_so_far_path +=
                &if best.is_none() { format!("M{x} {y}") } else { format!("H{x}V{y}") };
            best = Some(*trial);
        }
    }

    let marks = html! {
        @if best.is_some() { path d={ (best_so_far_path) "H" (ScatterPlot::RIGHT) } {} }
        @for (trial, value) in &scored_trials {
            @let (x, y) = position(trial, *value);
            circle.short[trial.was_stopped_early] cx=(x) cy=(y) r=(if scored_trials.len() > 200 { 2 } else { 4 }) {
                title { (trial.name) ": " (display::format_metric(*value)) }
            }
        }
    };

    html! {
        (scatter.draw("The value of each trial; the table of trials has the same values", "trial", marks))
        p.muted {
            "The line is the best value so far."
            @if scored_trials.iter().any(|(trial, _)| trial.was_stopped_early) { " Hollow dots are trials that were stopped early." }
        }
    }
}

fn render_importance(definition: &tuning::TrialDefinition, importances: &[(String, f64)]) -> Html {
    let ranges = definition.space.ranges();
    let estimates = importances.iter().map(|(name, share)| (name, Some(*share)));
    let entries =
        estimates.chain(ranges.keys().filter(|_| importances.is_empty()).map(|name| (name, None)));

    let rows = html! {
        @for (name, share) in entries {
            tr {
                th scope="row" { (parts::render_truncated(name, 32)) }
                td { code { (parts::render_truncated(&ranges.get(name).map(ToString::to_string).unwrap_or_default(), 32)) } }
                td.share { @if let Some(share) = share {
                    progress aria-label=(name) value=(format!("{share:.3}")) {} " " (format!("{:.0} %", share * 100.0))
                } }
            }
        }
    };
    html! {
        (parts::table("Importance", ["Parameter", "Range", "Share"], rows))
        p.muted { @if importances.is_empty() { "There are too few results to tell." } @else {
            "How much of the variation in results each parameter explains."
        } }
    }
}

/// Draws the parallel coordinates chart. `trials` belong to `definition` and are sorted best first.
fn render_parallel_coordinates(
    title: &str,
    definition: &tuning::TrialDefinition,
    trials: &[&Trial],
) -> Html {
    let finished_trials = Vec::from_iter(trials.iter().filter(|trial| trial.ended_ms.is_some()));
    // Sample evenly across the ranking, and draw the best last so that they end up on top.
    let mut plotted_trials = Vec::from_iter(
        finished_trials.iter().step_by(finished_trials.len().div_ceil(MAX_CHART_LINES).max(1)),
    );
    plotted_trials.reverse();

    let column = |name: &'_ String| {
        Vec::from_iter(plotted_trials.iter().map(|it| it.parameters.get(name).cloned()))
    };
    let columns = Vec::from_iter(definition.space.ranges().keys().map(|name| (name, column(name))));
    let columns = Vec::from_iter(columns.iter().map(|(name, it)| (name.as_str(), it.as_slice())));
    let lines = plotted_trials.iter().map(|trial| RunLine {
        label: &trial.name,
        path: trial.run.as_ref().map(|run| record_path(&run.kind, &run.id)),
        value: trial.value(),
        swatch: None,
    });
    let lines = Vec::from_iter(lines);

    html! {
        @if lines.len() > 1 {
            (card(title, html! {
                (parallel::render_plot(&columns, &definition.objective, &lines))
                @if plotted_trials.len() < finished_trials.len() { p.muted { "Drawn: " (plotted_trials.len()) " of " (finished_trials.len()) " trials, from the best to the worst." } }
            }))
        }
    }
}

/// Renders the table of `trials`, which are sorted best first.
fn render_trials_table(spec: &TuningSpec, trials: &[Trial]) -> Html {
    let names = spec.definitions.iter().flat_map(|it| it.space.ranges().keys());
    let names = BTreeSet::from_iter(names);
    let has_multiple_definitions = spec.definitions.len() > 1;
    let (running_trials, finished_trials): (Vec<_>, Vec<_>) =
        trials.iter().partition(|it| it.ended_ms.is_none());

    let rows = html! {
        @for trial in running_trials.iter().chain(finished_trials.iter().take(MAX_TABLE_ROWS)) {
            tr id={ "trial-" (trial.number) } {
                th scope="row" { (trial_link(trial)) }
                td { (parts::state_badge(trial.phase)) }
                td { @if let Some(value) = trial.objective { (display::format_metric(value.0)) } }
                @if has_multiple_definitions { td { @if let Some(it) = spec.definitions.get(trial.definition) { (truncate(&it.name, 40)) } } }
                @for name in &names { td { @if let Some(value) = trial.parameters.get(*name) { (parts::render_rounded(value, 24)) } } }
                td { @if let Some((start, end)) = trial.started_ms.zip(trial.ended_ms) { (parts::format_duration(end.saturating_sub(start))) } }
                td.prose {
                    @if let Some(model) = trial.model.as_ref().filter(|_| trial.phase == Phase::Succeeded && trial.reason.is_empty()) {
                        "model " a href=(record_path(api::records::KIND_MODEL, &model.to_string())) { (model) }
                    }
                    (parts::render_message(&trial.reason))
                }
            }
        }
    };

    let mut header = vec!["Trial".to_owned(), "State".into(), truncate(&spec.objective_name(), 40)];
    header.extend(has_multiple_definitions.then(|| "Job".into()));
    header.extend(names.iter().map(|name| truncate(name, 32)));
    header.extend(["Time".into(), "Note".into()]);
    html! {
        (parts::table("Trials", header, rows))
        @if finished_trials.len() > MAX_TABLE_ROWS { p.muted { "These are the best " (MAX_TABLE_ROWS) " of " (finished_trials.len()) "." } }
    }
}
