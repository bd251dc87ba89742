//! Shows the steps of a pipeline, and the progress of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use api::ExitClass;
use api::records::{Phase, Record};
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::pipeline::{
    KIND_PIPELINE_RUN, PipelineCopy, PipelineRun, PipelineRunStatus, PipelineSpec, StepAction,
    StepNode, StepState, StepStatus, build_graph, to_plain_string,
};
use indicatif::{ProgressBar, ProgressStyle};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::args::GlobalArgs;
use crate::commands::train::scores;
use crate::error::{CliError, Result};
use crate::{follow, output, waiting};

/// Reports each step as it starts or ends, then prints the result. Fails unless the run succeeds.
pub async fn watch(global: &GlobalArgs, client: &ClusterClient, id: &str) -> Result<()> {
    let (run, outcome) = follow_run(global, client, id, &progress_bar(global), None).await?;
    match (global.json, &outcome) {
        (true, _) => show_run(global, client, &run).await?,
        (false, Ok(())) => output::print_line(&output::sanitize(&describe_outcome(&run))),
        _ => {}
    }
    outcome.map_err(CliError::mark_reported_in_result)
}

fn describe_outcome(RecordOf::<PipelineRun> { id, status, .. }: &RecordOf<PipelineRun>) -> String {
    format!("run `{id}` {}", follow::format_status(status.phase, &status.reason))
}

/// Creates the progress bar for a run.
pub fn progress_bar(global: &GlobalArgs) -> ProgressBar {
    let bar = if global.json { ProgressBar::hidden() } else { ProgressBar::new(0) };
    if let Ok(style) = ProgressStyle::with_template("  [{bar:24}] {elapsed} {wide_msg}") {
        bar.set_style(style.progress_chars("=> "));
    }
    bar.enable_steady_tick(Duration::from_millis(500));
    bar
}

/// Reports each step as it starts or ends. Returns the finished run and its outcome, which is an
/// error unless it succeeded. The warnings of `quiet_step` are left to the caller.
pub async fn follow_run(
    global: &GlobalArgs,
    client: &ClusterClient,
    id: &str,
    bar: &ProgressBar,
    quiet_step: Option<&str>,
) -> Result<(RecordOf<PipelineRun>, Result<()>)> {
    let steps = client.record::<PipelineCopy>(id).await?.spec.definition.steps;
    let order: BTreeMap<&str, usize> = steps.iter().map(|step| &*step.name).zip(0..).collect();
    let bypasses_cache = client.record::<PipelineRun>(id).await?.spec.bypass_cache;

    let mut reported_states = BTreeMap::new();
    let report_and_check_finished = |Record { status, .. }: &Record<
        IgnoredAny,
        PipelineRunStatus,
    >| {
        let mut changed_steps = Vec::from_iter(status.steps.iter().filter(|(name, step)| {
            let has_started = step.state != StepState::Running || step.record.is_some();
            let current_state = (step.state, step.attempts);
            step.state != StepState::Pending
                && has_started
                && reported_states.insert((*name).clone(), current_state) != Some(current_state)
        }));
        // Sort in file order. The elements of an `each` step, named `STEP[…]`, come before that
        // step.
        changed_steps.sort_by_key(|(name, step)| {
            (order.get(name.split('[').next().unwrap_or_default()), step.each_items().is_some())
        });

        for (name, step) in changed_steps {
            let details = match bypasses_cache && !global.json {
                // The user bypassed the cache, so cache misses need no explanation.
                true => step_details(
                    id,
                    name,
                    &StepStatus { cache_note: String::new(), ..step.clone() },
                ),
                false => step_details(id, name, step),
            };
            match global.json {
                true => output::print_json(&json!({
                    "event": "step", "step": name, "state": step.state, "details": details,
                    "warnings": step.warnings,
                })),
                false => {
                    let line =
                        output::sanitize(format!("{name}: {}  {details}", step.state).trim_end());
                    bar.suspend(|| eprintln!("{line}"));

                    if step.state != StepState::Running && quiet_step != Some(name) {
                        warning_lines(name, step).for_each(|it| bar.suspend(|| eprintln!("{it}")));
                    }
                }
            }
        }

        bar.set_length(status.total.max(1) as u64);
        bar.set_position(status.done as u64);
        bar.set_message(output::sanitize(&status.reason));
        status.ended_ms.is_some()
    };

    tokio::select! {
        result = client.wait_until(KIND_PIPELINE_RUN, id, report_and_check_finished) => drop(result?),
        never = print_wait_reasons(client, bar, id, global.json) => match never {},
        never = waiting::print_setup_steps(client, bar, KIND_PIPELINE_RUN, id), if !global.json => match never {},
    }
    bar.finish_and_clear();

    let run = client.record::<PipelineRun>(id).await?;
    let class = match run.status.phase {
        Phase::Succeeded => return Ok((run, Ok(()))),
        Phase::Stopped => ExitClass::JobStopped,
        _ => ExitClass::JobFailed,
    };

    let failed_steps = run.status.steps.values().filter(|step| step.state == StepState::Failed);
    let mut records = failed_steps.filter_map(|step| step.record.as_ref());
    let failed_workload =
        records.find(|record| api::WorkloadSpec::KINDS.contains(&record.kind.as_str()));
    let logs_hint =
        failed_workload.map(|record| format!("`cluster logs @{}` shows its output; ", record.id));
    let has_failed =
        |name| run.status.steps.get(name).is_some_and(|it| it.state == StepState::Failed);
    let retry_hint = match steps.iter().any(|it| matches!(it.action, StepAction::Fail(_)) && has_failed(&it.name)) {
        true => "a retry would reach the same `fail` step: start a new run with other parameters, code or data".into(),
        false => format!("`cluster pipeline retry {id}` continues the run with the same files; after an edit, `cluster pipeline run FILE` starts a new one"),
    };
    let hint = logs_hint.unwrap_or_default() + &retry_hint;
    let error = CliError::new(class, describe_outcome(&run)).with_hint(hint);
    Ok((run, Err(error)))
}

fn warning_lines<'a>(name: &'a str, step: &'a StepStatus) -> impl Iterator<Item = String> + 'a {
    step.warnings.iter().map(move |text| output::sanitize(&format!("warning: {name}: {text}")))
}

/// Prints why steps wait, whenever a reason changes. Prints JSON events if `json` is set, and
/// otherwise lines above the progress bar.
async fn print_wait_reasons(client: &ClusterClient, bar: &ProgressBar, id: &str, json: bool) -> ! {
    let mut reported_reasons = BTreeMap::new();
    loop {
        let Some(wait_reasons) = follow::poll_wait_reasons(client).await else { continue };
        let Ok(mut run) = client.record::<PipelineRun>(id).await else { continue };

        for name in wait_reasons.annotate_steps(&mut run.status) {
            let StepStatus { reason, record, .. } = &run.status.steps[&name];
            if reported_reasons.insert(name.clone(), reason.clone()).as_ref() == Some(reason) {
                continue;
            }

            let short_reason =
                record.as_ref().and_then(|it| wait_reasons.queue_reason(&it.kind, &it.id));
            match json {
                true => follow::print_waiting(
                    KIND_PIPELINE_RUN,
                    id,
                    short_reason.unwrap_or(reason),
                    Some(&name),
                ),
                false => {
                    bar.suspend(|| eprintln!("{}", output::sanitize(&format!("{name}: {reason}"))))
                }
            }
        }
    }
}

/// Formats the score of an `automl` training step, such as "test auc 0.9313, baseline 0.5000
/// (gain 0.8626: it removes 86 % of the baseline's error)". The pipeline's quality check compares
/// the gain.
fn format_score(step: &StepStatus) -> Option<String> {
    // Skip the step that registers the model, which has the same metrics but no output.
    step.properties.get("output")?;
    let metrics = step.properties["metrics"].as_object()?;
    let name = metrics.keys().find_map(|name| name.strip_prefix("gain:"))?;
    let metric_for = |part: &str| metrics.get(&format!("{part}:{name}"));

    let test_score = scores::format_score(name, metric_for("test")?);
    // A forecast's `baseline` is always the last season, which another simple forecast may beat.
    let baseline = metric_for("strongest_baseline").or_else(|| metric_for("baseline"))?;
    let baseline_score = scores::format_score(name, baseline);
    let gain = metric_for("strongest_gain").or_else(|| metric_for("gain"))?.as_f64()?;
    let meaning = match gain >= 0.005 {
        true => format!(": it removes {:.0} % of the baseline's error", gain * 100.0),
        false => String::new(),
    };
    Some(format!("test {name} {test_score}, baseline {baseline_score} (gain {gain:.4}{meaning})"))
}

/// Formats the details that are shown next to a step's state.
fn step_details(run: &str, name: &str, step: &StepStatus) -> String {
    let record = step.record.iter().map(|record| format!("{} `{}`", record.kind, record.id));
    let format_property = |key: &'static str| {
        let is_distinct = |it: &&Value| key != "model" || step.properties["id"] != **it;
        step.properties
            .get(key)
            .filter(is_distinct)
            .map(|value| format!("{key} {}", to_plain_string(value)))
    };

    let parts: Vec<String> = match step.state {
        StepState::Pending => Vec::new(),
        StepState::Running => {
            let attempt = (step.attempts > 1).then(|| format!("attempt {}", step.attempts));
            let cache =
                (!step.cache_note.is_empty()).then(|| format!("not cached: {}", step.cache_note));
            record.chain(attempt).chain(cache).collect()
        }
        StepState::Waiting => {
            let message = (!step.arguments.is_null()).then(|| to_plain_string(&step.arguments));
            let name = if name.contains('[') { format!("'{name}'") } else { name.to_owned() };
            message
                .into_iter()
                .chain([format!("`cluster pipeline answer {run} {name}` continues")])
                .collect()
        }
        StepState::Cached => vec![step.cache_note.clone(), format_score(step).unwrap_or_default()],
        StepState::Reused => step.from_run.iter().map(|run| format!("from run `{run}`")).collect(),
        StepState::Succeeded => {
            let trailing_parts =
                [format_score(step).unwrap_or_default(), step.not_cached_reason.clone()];
            record
                .chain(["best", "model"].into_iter().filter_map(format_property))
                .chain(trailing_parts)
                .collect()
        }
        _ => Vec::new(),
    };

    let parts = std::iter::once(&step.reason).chain(&parts).filter(|part| !part.is_empty());
    Vec::from_iter(parts.map(String::as_str)).join("; ")
}

/// Yields each step, followed by its elements: one for every item of its `each` list.
fn flatten_nodes(nodes: &[StepNode]) -> impl Iterator<Item = &StepNode> {
    nodes.iter().flat_map(|node| std::iter::once(node).chain(&node.elements))
}

/// Prints a run with its steps.
pub(super) async fn show_run(
    global: &GlobalArgs,
    client: &ClusterClient,
    run: &RecordOf<PipelineRun>,
) -> Result<()> {
    let mut status = run.status.clone();
    if status.ended_ms.is_none() {
        // A stopped cluster has records but no queue, so ignore errors.
        client.wait_reasons().await.unwrap_or_default().annotate_steps(&mut status);
    }
    let id = &run.id;
    let status = &status;
    let nodes =
        build_graph(&client.record::<PipelineCopy>(id).await?.spec.definition, Some(status));

    if global.json {
        let step_to_json = |StepNode { name, kind, after, status, .. }: &StepNode| {
            json!({
                "name": name, "kind": kind, "after": after, "state": status.state, "reason": status.reason,
                "cache": status.cache_note, "attempts": status.attempts, "record": status.record,
                "from_run": status.from_run, "token": status.token, "arguments": status.arguments,
                "properties": status.properties, "started_ms": status.started_ms, "ended_ms": status.ended_ms,
                "warnings": status.warnings,
            })
        };
        output::print_json(&json!({
            "run": id, "pipeline": run.spec.pipeline, "state": status.phase, "reason": status.reason,
            "parameters": run.spec.parameters, "steps": Vec::from_iter(flatten_nodes(&nodes).map(step_to_json)),
        }));
        return Ok(());
    }

    let print_line = |text: String| output::print_line(&output::sanitize(&text));
    print_line(format!("run `{id}` {}", follow::format_status(status.phase, &status.reason)));
    if !run.spec.parameters.is_empty() {
        let pairs =
            run.spec.parameters.iter().map(|(name, it)| format!("{name}={}", to_plain_string(it)));
        print_line(format!("parameters: {}", Vec::from_iter(pairs).join(" ")));
    }

    let format_row = |StepNode { name, kind, status, .. }: &StepNode| {
        let end_ms = status.ended_ms.unwrap_or_else(output::now_ms);
        let duration =
            status.started_ms.map(|start| Duration::from_millis(end_ms.saturating_sub(start)));
        let mut details = step_details(id, name, status);
        if status.state == StepState::Succeeded && !status.cache_note.is_empty() {
            details += &format!("; not cached: {}", status.cache_note);
        }
        let duration = duration.map(output::format_duration).unwrap_or_default();
        vec![name.clone(), kind.clone(), status.state.to_string(), duration, details]
    };
    output::print_line("");
    output::print_table(
        &["step", "kind", "state", "time", "details"],
        flatten_nodes(&nodes).map(format_row).collect(),
        "no steps",
    );

    let warnings = flatten_nodes(&nodes).flat_map(|node| warning_lines(&node.name, &node.status));
    for (index, warning) in warnings.enumerate() {
        let gap = if index == 0 { "\n" } else { "" };
        output::print_line(&format!("{gap}{warning}"));
    }

    let outputs = flatten_nodes(&nodes)
        .filter_map(|node| Some((&node.name, node.status.properties["output"].as_str()?)));
    let exists =
        |uri: &str| uri.strip_prefix("file://").is_none_or(|it| std::path::Path::new(it).exists());
    let outputs = outputs.filter(|(_, uri)| exists(uri));
    let outputs = Vec::from_iter(
        outputs.map(|(name, uri)| vec![name.clone(), uri.trim_start_matches("file://").into()]),
    );
    if !outputs.is_empty() {
        output::print_line("");
        output::print_table(&["step", "output"], outputs, "");
    }
    Ok(())
}

/// Prints the parameters and the steps of a pipeline.
pub(super) fn show_pipeline(global: &GlobalArgs, name: &str, spec: &PipelineSpec) {
    let parameters = &spec.definition.parameters;
    let nodes = build_graph(&spec.definition, None);
    if global.json {
        let step_to_json = |node: &StepNode| json!({ "name": node.name, "kind": node.kind, "after": node.after, "branch": node.branch });
        let steps = Vec::from_iter(nodes.iter().map(step_to_json));
        return output::print_json(&json!({
            "pipeline": name, "description": spec.description, "parameters": parameters, "steps": steps,
        }));
    }

    let steps = output::format_count(nodes.len(), "step");
    output::print_line(&output::sanitize(
        format!("pipeline `{name}` has {steps}. {}", spec.description).trim_end(),
    ));

    let parameters = Vec::from_iter(parameters.iter().map(|parameter| {
        vec![
            parameter.name.clone(),
            to_plain_string(&json!(parameter.value_type)),
            parameter.default.as_ref().map(to_plain_string).unwrap_or_default(),
        ]
    }));
    if !parameters.is_empty() {
        output::print_line("");
        output::print_table(&["parameter", "type", "default"], parameters, "");
    }

    let format_row = |StepNode { name, kind, after, branch, .. }: StepNode| {
        let condition =
            branch.map(|it| format!("{} {}", if it.outcome { "if" } else { "unless" }, it.step));
        vec![name, kind, output::truncate(&after.join(", "), 80), condition.unwrap_or_default()]
    };
    output::print_line("");
    output::print_table(
        &["step", "kind", "after", "when"],
        nodes.into_iter().map(format_row).collect(),
        "no steps",
    );
}
