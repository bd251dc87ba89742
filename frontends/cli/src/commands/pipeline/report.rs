//! Shows the steps of a pipeline, and the progress of a run.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use api::ExitClass;
use api::records::{Phase, Record};
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::pipeline::{
    KIND_PIPELINE_RUN, Node, PipelineCopy, PipelineRun, PipelineSpec, RunStatus, StepAction,
    StepState, StepStatus, graph, text,
};
use indicatif::{ProgressBar, ProgressStyle};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::args::Global;
use crate::error::{CliError, Result};
use crate::{follow, output, waiting};

/// Reports each step as it starts or ends, then prints the result. Fails unless the run succeeds.
pub async fn watch(global: &Global, client: &ClusterClient, id: &str) -> Result<()> {
    let (run, outcome) = follow(global, client, id, &bar(global)).await?;
    match (global.json, &outcome) {
        (true, _) => show_run(global, client, &run).await?,
        (false, Ok(())) => output::line(&output::cell(&ending(&run))),
        _ => {}
    }
    outcome.map_err(CliError::told_by_result)
}

fn ending(RecordOf::<PipelineRun> { id, status, .. }: &RecordOf<PipelineRun>) -> String {
    format!("run `{id}` {}", follow::sentence(status.phase, &status.reason))
}

/// Creates the progress bar for a run.
pub fn bar(global: &Global) -> ProgressBar {
    let bar = if global.json { ProgressBar::hidden() } else { ProgressBar::new(0) };
    if let Ok(style) = ProgressStyle::with_template("  [{bar:24}] {elapsed} {wide_msg}") {
        bar.set_style(style.progress_chars("=> "));
    }
    bar.enable_steady_tick(Duration::from_millis(500));
    bar
}

/// Reports each step as it starts or ends. Returns the finished run and its outcome, which is an
/// error unless it succeeded.
pub async fn follow(
    global: &Global,
    client: &ClusterClient,
    id: &str,
    bar: &ProgressBar,
) -> Result<(RecordOf<PipelineRun>, Result<()>)> {
    let steps = client.record::<PipelineCopy>(id).await?.spec.definition.steps;
    let order: BTreeMap<&str, usize> = steps.iter().map(|step| &*step.name).zip(0..).collect();
    let is_fresh = client.record::<PipelineRun>(id).await?.spec.is_fresh;

    let mut told = BTreeMap::new();
    let has_ended = |Record { status, .. }: &Record<IgnoredAny, RunStatus>| {
        let mut news = Vec::from_iter(status.steps.iter().filter(|(name, step)| {
            let has_begun = step.state != StepState::Running || step.record.is_some();
            let now = (step.state, step.attempts);
            step.state != StepState::Pending
                && has_begun
                && told.insert((*name).clone(), now) != Some(now)
        }));
        news.sort_by_key(|(name, step)| {
            (order.get(name.split('[').next().unwrap_or_default()), step.list().is_some())
        });

        for (name, step) in news {
            let details = match is_fresh && !global.json {
                // The user bypassed the cache, so cache misses need no explanation.
                true => details(id, name, &StepStatus { cache: String::new(), ..step.clone() }),
                false => details(id, name, step),
            };
            match global.json {
                true => output::json(
                    &json!({ "event": "step", "step": name, "state": step.state, "details": details }),
                ),
                false => {
                    let line =
                        output::cell(format!("{name}: {}  {details}", step.state).trim_end());
                    bar.suspend(|| eprintln!("{line}"));
                }
            }
        }

        bar.set_length(status.total.max(1) as u64);
        bar.set_position(status.done as u64);
        bar.set_message(output::cell(&status.reason));
        status.ended_ms.is_some()
    };

    tokio::select! {
        ended = client.wait_until(KIND_PIPELINE_RUN, id, has_ended) => drop(ended?),
        never = tell_waits(client, bar, id, global.json) => match never {},
        never = waiting::print_setup_steps(client, bar, KIND_PIPELINE_RUN, id), if !global.json => match never {},
    }
    bar.finish_and_clear();

    let run = client.record::<PipelineRun>(id).await?;
    let class = match run.status.phase {
        Phase::Succeeded => return Ok((run, Ok(()))),
        Phase::Stopped => ExitClass::JobStopped,
        _ => ExitClass::JobFailed,
    };

    let failed = run.status.steps.values().filter(|step| step.state == StepState::Failed);
    let mut records = failed.filter_map(|step| step.record.as_ref());
    let logs = records.find(|record| api::Spec::KINDS.contains(&record.kind.as_str()));
    let logs = logs.map(|record| format!("`cluster logs @{}` shows its output; ", record.id));
    let has_failed =
        |name| run.status.steps.get(name).is_some_and(|it| it.state == StepState::Failed);
    let next = match steps.iter().any(|it| matches!(it.action, StepAction::Fail(_)) && has_failed(&it.name)) {
        true => "a retry would reach the same `fail` step: start a new run with other parameters, code or data".into(),
        false => format!("`cluster pipeline retry {id}` continues the run with the same files; after an edit, `cluster pipeline run FILE` starts a new one"),
    };
    let hint = logs.unwrap_or_default() + &next;
    let error = CliError::new(class, ending(&run)).with_hint(hint);
    Ok((run, Err(error)))
}

/// Prints why steps wait, whenever that changes: as events with `json`, or else above the bar.
async fn tell_waits(client: &ClusterClient, bar: &ProgressBar, id: &str, json: bool) -> Infallible {
    let mut said = BTreeMap::new();
    loop {
        let Some(waits) = follow::next_waits(client).await else { continue };
        let Ok(mut run) = client.record::<PipelineRun>(id).await else { continue };

        for name in waits.explain(&mut run.status) {
            let StepStatus { reason, record, .. } = &run.status.steps[&name];
            if said.insert(name.clone(), reason.clone()).as_ref() == Some(reason) {
                continue;
            }

            let bare = record.as_ref().and_then(|it| waits.bare(&it.kind, &it.id));
            match json {
                true => follow::print_waiting(
                    KIND_PIPELINE_RUN,
                    id,
                    bare.unwrap_or(reason),
                    Some(&name),
                ),
                false => {
                    bar.suspend(|| eprintln!("{}", output::cell(&format!("{name}: {reason}"))))
                }
            }
        }
    }
}

/// Formats the score of an `automl` training step, such as "test auc 0.9313, baseline 0.5000".
fn score(step: &StepStatus) -> Option<String> {
    // Skip the step that registers the model, which has the same metrics but no output.
    step.properties.get("output")?;
    let metrics = step.properties["metrics"].as_object()?;
    let name = metrics.keys().find_map(|name| name.strip_prefix("gain:"))?;
    let of = |part: &str| metrics.get(&format!("{part}:{name}"))?.as_f64().map(output::metric);
    Some(format!("test {name} {}, baseline {}", of("test")?, of("baseline")?))
}

/// Formats the details that are shown next to a step's state.
fn details(run: &str, name: &str, step: &StepStatus) -> String {
    let record = step.record.iter().map(|record| format!("{} `{}`", record.kind, record.id));
    let result = |key: &'static str| {
        let is_own = |it: &&Value| key != "model" || step.properties["id"] != **it;
        step.properties.get(key).filter(is_own).map(|value| format!("{key} {}", text(value)))
    };

    let parts: Vec<String> = match step.state {
        StepState::Pending => Vec::new(),
        StepState::Running => {
            let attempt = (step.attempts > 1).then(|| format!("attempt {}", step.attempts));
            let cache = (!step.cache.is_empty()).then(|| format!("not cached: {}", step.cache));
            record.chain(attempt).chain(cache).collect()
        }
        StepState::Waiting => {
            let message = (!step.arguments.is_null()).then(|| text(&step.arguments));
            let name = if name.contains('[') { format!("'{name}'") } else { name.to_owned() };
            message
                .into_iter()
                .chain([format!("`cluster pipeline answer {run} {name}` continues")])
                .collect()
        }
        StepState::Cached => vec![step.cache.clone(), score(step).unwrap_or_default()],
        StepState::Reused => step.from_run.iter().map(|run| format!("from run `{run}`")).collect(),
        StepState::Succeeded => {
            let last = [score(step).unwrap_or_default(), step.unkept.clone()];
            record.chain(["best", "model"].into_iter().filter_map(result)).chain(last).collect()
        }
        _ => Vec::new(),
    };

    let parts = std::iter::once(&step.reason).chain(&parts).filter(|part| !part.is_empty());
    Vec::from_iter(parts.map(String::as_str)).join("; ")
}

/// Yields each step, followed by its `each` elements.
fn flat(nodes: &[Node]) -> impl Iterator<Item = &Node> {
    nodes.iter().flat_map(|node| std::iter::once(node).chain(&node.elements))
}

/// Prints a run with its steps.
pub(super) async fn show_run(
    global: &Global,
    client: &ClusterClient,
    run: &RecordOf<PipelineRun>,
) -> Result<()> {
    let mut status = run.status.clone();
    if status.ended_ms.is_none() {
        // A stopped cluster has records but no queue, so ignore errors.
        client.waits().await.unwrap_or_default().explain(&mut status);
    }
    let (id, status) = (&run.id, &status);
    let nodes = graph(&client.record::<PipelineCopy>(id).await?.spec.definition, Some(status));

    if global.json {
        let step = |Node { name, kind, after, status, .. }: &Node| {
            json!({
                "name": name, "kind": kind, "after": after, "state": status.state, "reason": status.reason,
                "cache": status.cache, "attempts": status.attempts, "record": status.record,
                "from_run": status.from_run, "token": status.token, "arguments": status.arguments,
                "properties": status.properties, "started_ms": status.started_ms, "ended_ms": status.ended_ms,
            })
        };
        output::json(&json!({
            "run": id, "pipeline": run.spec.pipeline, "state": status.phase, "reason": status.reason,
            "parameters": run.spec.parameters, "steps": Vec::from_iter(flat(&nodes).map(step)),
        }));
        return Ok(());
    }

    let say = |text: String| output::line(&output::cell(&text));
    say(format!("run `{id}` {}", follow::sentence(status.phase, &status.reason)));
    if !run.spec.parameters.is_empty() {
        let pairs = run.spec.parameters.iter().map(|(name, it)| format!("{name}={}", text(it)));
        say(format!("parameters: {}", Vec::from_iter(pairs).join(" ")));
    }

    let row = |Node { name, kind, status, .. }: &Node| {
        let end = status.ended_ms.unwrap_or_else(output::now_ms);
        let took = status.started_ms.map(|start| Duration::from_millis(end.saturating_sub(start)));
        let mut details = details(id, name, status);
        if status.state == StepState::Succeeded && !status.cache.is_empty() {
            details += &format!("; not cached: {}", status.cache);
        }
        let took = took.map(output::span).unwrap_or_default();
        vec![name.clone(), kind.clone(), status.state.to_string(), took, details]
    };
    output::line("");
    output::table(
        &["step", "kind", "state", "time", "details"],
        flat(&nodes).map(row).collect(),
        "no steps",
    );

    let outputs = flat(&nodes)
        .filter_map(|node| Some((&node.name, node.status.properties["output"].as_str()?)));
    let exists =
        |uri: &str| uri.strip_prefix("file://").is_none_or(|it| std::path::Path::new(it).exists());
    let outputs = outputs.filter(|(_, uri)| exists(uri));
    let outputs = Vec::from_iter(
        outputs.map(|(name, uri)| vec![name.clone(), uri.trim_start_matches("file://").into()]),
    );
    if !outputs.is_empty() {
        output::line("");
        output::table(&["step", "output"], outputs, "");
    }
    Ok(())
}

/// Prints the parameters and the steps of a pipeline.
pub(super) fn show_pipeline(global: &Global, name: &str, spec: &PipelineSpec) {
    let (parameters, nodes) = (&spec.definition.parameters, graph(&spec.definition, None));
    if global.json {
        let step = |node: &Node| json!({ "name": node.name, "kind": node.kind, "after": node.after, "branch": node.branch });
        let steps = Vec::from_iter(nodes.iter().map(step));
        return output::json(&json!({
            "pipeline": name, "description": spec.description, "parameters": parameters, "steps": steps,
        }));
    }

    let steps = output::count(nodes.len(), "step");
    output::line(&output::cell(
        format!("pipeline `{name}` has {steps}. {}", spec.description).trim_end(),
    ));

    let parameters = Vec::from_iter(parameters.iter().map(|it| {
        vec![
            it.name.clone(),
            text(&json!(it.of)),
            it.default.as_ref().map(text).unwrap_or_default(),
        ]
    }));
    if !parameters.is_empty() {
        output::line("");
        output::table(&["parameter", "type", "default"], parameters, "");
    }

    let row = |Node { name, kind, after, branch, .. }: Node| {
        let when =
            branch.map(|it| format!("{} {}", if it.outcome { "if" } else { "unless" }, it.step));
        vec![name, kind, output::clip(&after.join(", "), 80), when.unwrap_or_default()]
    };
    output::line("");
    output::table(
        &["step", "kind", "after", "when"],
        nodes.into_iter().map(row).collect(),
        "no steps",
    );
}
