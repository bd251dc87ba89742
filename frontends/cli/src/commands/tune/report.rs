//! Prints a search with its trials.

use std::collections::BTreeSet;
use std::time::Duration;

use client::ClusterClient;
use coordinator_core::kinds::tuning::{self, Trial, Tuning, TuningSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use crate::args::GlobalArgs;
use crate::error::Result;
use crate::{follow, output};

/// Prints a search with its best `max_trials` trials, or with all of them for --json.
pub(super) async fn print_search(
    global: &GlobalArgs,
    client: &ClusterClient,
    search: &RecordOf<Tuning>,
    max_trials: usize,
) -> Result<()> {
    let spec = &search.spec;
    let status = &search.status;
    let id = &search.id;
    let mut trials = client.trials(search).await?;
    let importance = parameter_importance(spec, &trials);

    if global.json {
        let warm_start_best = status.best_of_parents.as_ref();
        let share_to_json =
            |(name, share): &(String, f64)| json!({ "parameter": name, "share": share });
        output::print_json(&json!({
            "tuning": id,
            "state": status.phase,
            "reason": status.reason,
            "warning": status.warning,
            "objective": spec.objective_name(),
            "direction": spec.direction,
            "strategy": spec.strategy,
            "seed": status.seed,
            "best": status.best.as_ref().map(trial_to_json),
            "best_of_parents": warm_start_best.map(|(id, best)| json!({ "tuning": id, "trial": trial_to_json(best) })),
            "importance": Vec::from_iter(importance.iter().map(share_to_json)),
            "trials": Vec::from_iter(trials.iter().map(trial_to_json)),
        }));
        return Ok(());
    }

    tuning::sort_best_first(spec, &mut trials);
    print_trials(spec, &trials[..max_trials.min(trials.len())]);
    if trials.len() > max_trials {
        let omitted = output::format_count(trials.len() - max_trials, "more trial");
        output::print_line(&format!("{omitted}: `cluster tune --show {id}` lists all"));
    }

    let print_line = |text: String| output::print_line(&output::sanitize(&text));
    output::print_line("");
    // After an unsuccessful search, the caller's error already gives the reason. `--show`, which
    // passes `usize::MAX`, returns no such error.
    if status.phase == api::records::Phase::Succeeded || max_trials == usize::MAX {
        print_line(format!(
            "search `{id}` {}",
            follow::format_status(status.phase, &status.reason)
        ));
    }
    if status.ended_ms.is_none()
        && let Some(wait_reason) =
            client.wait_reasons().await.unwrap_or_default().message_for(Tuning::NAME, id).as_deref()
    {
        print_line(wait_reason.to_owned());
    }
    if let Some(warning) = status.warning.as_ref().filter(|it| !status.reason.contains(*it)) {
        print_line(format!("warning: {warning}"));
    }

    if let Some(best) = &status.best {
        print_line(format!("best: {}", summarize_trial(best)));
    }
    if let Some((_, best)) = &status.best_of_parents {
        print_line(format!("best of the warm start: {}", summarize_trial(best)));
    }
    if importance.len() > 1 {
        let share = |(name, share): &(String, f64)| format!("{name} {:.0} %", share * 100.0);
        print_line(format!(
            "importance: {}",
            Vec::from_iter(importance.iter().map(share)).join(", ")
        ));
    }
    if let Some(model) = status.best.as_ref().and_then(|best| best.model.as_ref()) {
        print_line(format!("model: {model}; serve it with: cluster deploy {model}"));
    }
    Ok(())
}

/// Estimates each parameter's importance, for the job or command that produced the best trial.
fn parameter_importance(spec: &TuningSpec, trials: &[Trial]) -> Vec<(String, f64)> {
    let best_definition = trials
        .iter()
        .min_by(|a, b| spec.compare_trials(a, b))
        .map_or(0, |best_trial| best_trial.definition);
    let matching_trials = trials.iter().filter(|trial| trial.definition == best_definition);
    let samples = Vec::from_iter(matching_trials.map(|trial| trial.to_sampler_trial(spec)));
    spec.definitions
        .get(best_definition)
        .map_or_else(Vec::new, |it| sampler::importance(&it.space, &samples))
}

fn summarize_trial(trial: &Trial) -> String {
    let values = trial.parameters.iter().map(|(name, value)| format!("{name}={value}"));
    let value = trial.value().map(output::format_metric).unwrap_or_default();
    let note = if trial.was_stopped_early { ", when it was stopped" } else { "" };
    format!("{} with {value}{note}: {}", trial.name, Vec::from_iter(values).join(" "))
}

fn trial_to_json(trial: &Trial) -> Value {
    json!({
        "number": trial.number,
        "name": trial.name,
        "run": trial.run.as_ref().map(|run| &run.id),
        "definition": trial.definition,
        "state": trial.phase,
        "reason": trial.reason,
        "parameters": trial.parameters,
        "value": trial.value(),
        "cut_short": trial.was_stopped_early,
        "model": trial.model,
        "started_ms": trial.started_ms,
        "ended_ms": trial.ended_ms,
    })
}

fn print_trials(spec: &TuningSpec, trials: &[Trial]) {
    let parameter_names = spec.definitions.iter().flat_map(|it| it.space.ranges().keys());
    let parameter_names = BTreeSet::from_iter(parameter_names);
    let objective = spec.objective_name();
    let has_several_definitions = spec.definitions.len() > 1;

    let format_row = |trial: &Trial| {
        let definition = spec.definitions.get(trial.definition).filter(|_| has_several_definitions);
        let value = trial.objective.map(|value| output::format_metric(value.0)).unwrap_or_default();
        let value_of =
            |name: &&String| trial.parameters.get(*name).map(|it| output::truncate(it, 40));
        let duration = trial.started_ms.zip(trial.ended_ms);
        let duration =
            duration.map(|(start, end)| Duration::from_millis(end.saturating_sub(start)));

        let mut cells = vec![trial.name.clone(), trial.phase.to_string(), value];
        cells.extend(definition.map(|it| it.name.clone()));
        cells.extend(parameter_names.iter().map(|name| value_of(name).unwrap_or_default()));
        cells.extend([
            duration.map(output::format_duration).unwrap_or_default(),
            output::truncate(&trial.reason, 80),
        ]);
        cells
    };

    let mut header = vec!["trial", "state", &objective];
    header.extend(has_several_definitions.then_some("job"));
    header.extend(parameter_names.iter().map(|name| name.as_str()));
    header.extend(["time", "note"]);
    output::print_table(&header, trials.iter().map(format_row).collect(), "no trials");
}
