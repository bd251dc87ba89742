//! Prints a search with its trials.

use std::collections::BTreeSet;
use std::time::Duration;

use client::ClusterClient;
use coordinator_core::kinds::tuning::{self, Trial, Tuning, TuningSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use crate::args::Global;
use crate::error::Result;
use crate::{follow, output};

/// Prints a search with its best `max_trials` trials, or with all of them for --json.
pub(super) async fn print(
    global: &Global,
    client: &ClusterClient,
    search: &RecordOf<Tuning>,
    shown: usize,
) -> Result<()> {
    let (spec, status, id) = (&search.spec, &search.status, &search.id);
    let mut trials = client.trials(search).await?;
    let importance = importance(spec, &trials);

    if global.json {
        let parents = status.best_of_parents.as_ref();
        let share_to_json = |(name, share): &(String, f64)| json!({ "parameter": name, "share": share });
        output::json(&json!({
            "tuning": id,
            "state": status.phase,
            "reason": status.reason,
            "warning": status.warning,
            "objective": spec.objective(),
            "direction": spec.direction,
            "strategy": spec.strategy,
            "seed": status.seed,
            "best": status.best.as_ref().map(document),
            "best_of_parents": parents.map(|(id, best)| json!({ "tuning": id, "trial": document(best) })),
            "importance": Vec::from_iter(importance.iter().map(share_to_json)),
            "trials": Vec::from_iter(trials.iter().map(document)),
        }));
        return Ok(());
    }

    tuning::rank(spec, &mut trials);
    table(spec, &trials[..shown.min(trials.len())]);
    if trials.len() > shown {
        let more = output::count(trials.len() - shown, "more trial");
        output::line(&format!("{more}: `cluster tune --show {id}` lists all"));
    }

    let say = |text: String| output::line(&output::cell(&text));
    output::line("");
    // After an unsuccessful search, the caller's error already gives the reason.
    if status.phase == api::records::Phase::Succeeded || shown == usize::MAX {
        say(format!("search `{id}` {}", follow::sentence(status.phase, &status.reason)));
    }
    if status.ended_ms.is_none()
        && let Some(why) = client.waits().await.unwrap_or_default().of(Tuning::NAME, id).as_deref()
    {
        say(why.to_owned());
    }
    if let Some(warning) = status.warning.as_ref().filter(|it| !status.reason.contains(*it)) {
        say(format!("warning: {warning}"));
    }

    if let Some(best) = &status.best {
        say(format!("best: {}", summary(best)));
    }
    if let Some((_, best)) = &status.best_of_parents {
        say(format!("best of the warm start: {}", summary(best)));
    }
    if importance.len() > 1 {
        let share = |(name, share): &(String, f64)| format!("{name} {:.0} %", share * 100.0);
        say(format!("importance: {}", Vec::from_iter(importance.iter().map(share)).join(", ")));
    }
    if let Some(model) = status.best.as_ref().and_then(|best| best.model.as_ref()) {
        say(format!("model: {model}; serve it with: cluster deploy {model}"));
    }
    Ok(())
}

/// Estimates each parameter's importance, for the job or command that produced the best trial.
fn importance(spec: &TuningSpec, trials: &[Trial]) -> Vec<(String, f64)> {
    let best = trials.iter().min_by(|a, b| spec.order(a, b)).map_or(0, |best| best.definition);
    let own = trials.iter().filter(|trial| trial.definition == best);
    let sampled = Vec::from_iter(own.map(|trial| trial.sampled(spec)));
    spec.definitions.get(best).map_or_else(Vec::new, |it| sampler::importance(&it.space, &sampled))
}

fn summary(trial: &Trial) -> String {
    let values = trial.parameters.iter().map(|(name, value)| format!("{name}={value}"));
    let value = trial.value().map(output::metric).unwrap_or_default();
    let note = if trial.is_cut_short { ", when it was stopped" } else { "" };
    format!("{} with {value}{note}: {}", trial.name, Vec::from_iter(values).join(" "))
}

fn document(trial: &Trial) -> Value {
    json!({
        "number": trial.number,
        "name": trial.name,
        "run": trial.run.as_ref().map(|run| &run.id),
        "definition": trial.definition,
        "state": trial.phase,
        "reason": trial.reason,
        "parameters": trial.parameters,
        "value": trial.value(),
        "cut_short": trial.is_cut_short,
        "model": trial.model,
        "started_ms": trial.started_ms,
        "ended_ms": trial.ended_ms,
    })
}

fn table(spec: &TuningSpec, trials: &[Trial]) {
    let names = spec.definitions.iter().flat_map(|it| it.space.ranges().keys());
    let (names, objective) = (BTreeSet::from_iter(names), spec.objective());
    let has_several = spec.definitions.len() > 1;

    let row = |trial: &Trial| {
        let definition = spec.definitions.get(trial.definition).filter(|_| has_several);
        let value = trial.objective.map(|value| output::metric(value.0)).unwrap_or_default();
        let value_of = |name: &&String| trial.parameters.get(*name).map(|it| output::clip(it, 40));
        let took = trial.started_ms.zip(trial.ended_ms);
        let took = took.map(|(start, end)| Duration::from_millis(end.saturating_sub(start)));

        let mut cells = vec![trial.name.clone(), trial.phase.to_string(), value];
        cells.extend(definition.map(|it| it.name.clone()));
        cells.extend(names.iter().map(|name| value_of(name).unwrap_or_default()));
        cells.extend([took.map(output::span).unwrap_or_default(), output::clip(&trial.reason, 80)]);
        cells
    };

    let mut header = vec!["trial", "state", &objective];
    header.extend(has_several.then_some("job"));
    header.extend(names.iter().map(|name| name.as_str()));
    header.extend(["time", "note"]);
    output::table(&header, trials.iter().map(row).collect(), "no trials");
}
