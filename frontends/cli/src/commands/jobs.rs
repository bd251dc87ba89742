//! `cluster jobs`, `job` and `follow`, which inspect workloads, and `cluster status`, which
//! inspects the cluster itself.
//!
//! A workload is a job, a command (a user's own program) or an endpoint's replicas. Each launch of
//! its ranks is a *generation*. `@ID` selects a workload by id instead of by name.

pub(super) mod list;
mod network;

use std::time::Duration;

use api::ExitClass;
use api::records::{Goodput, JobStatus, KIND_JOB, KIND_REPLICAS, Phase, PhaseChange, Workload};
use api::spec::WorkloadSpec;
use api::spec::buckets::PublishOutcome;
use api::spec::command::KIND_COMMAND;
use client::{ClientError, ClusterClient, CoordinatorState, CoordinatorView, WaitReasons};
use coordinator_core::kinds::workload;
use serde_json::json;

pub use self::list::{JobsArgs, list};
use crate::args::GlobalArgs;
use crate::commands::listing::ListEntry;
use crate::commands::{cost, library, record_lookup, results, runs};
use crate::context::connect;
use crate::error::{ErrorContext, Result};
use crate::follow::{follow_job_unless_ended, format_failure, format_status, job_outcome};
use crate::native_algorithms::LinkedAlgorithms;
use crate::output;
use crate::reader::RecordReader;

/// Finds a job, an endpoint or a command by name or id. Among several matches, prefers one that
/// satisfies `prefer`, then a job, then an endpoint.
pub(super) async fn find_workload(
    client: &ClusterClient,
    name: &str,
    prefer: impl Fn(&Workload<WorkloadSpec>) -> bool,
) -> Result<Workload<WorkloadSpec>> {
    let parse_record = |entry: &ListEntry| entry.record();
    let is_preferred = |entry: &ListEntry| parse_record(entry).is_ok_and(|record| prefer(&record));
    let entry = record_lookup::find_record(
        client,
        &[KIND_JOB, KIND_REPLICAS, KIND_COMMAND],
        name,
        is_preferred,
    )
    .await?;
    parse_record(&entry).or_internal(format!("cannot read the record of `{name}`"))
}

/// An endpoint often shares its name with the job that trained its model. If `name` resolved to the
/// endpoint, prints how to select the job instead.
pub(super) async fn note_shadowed_job(
    client: &ClusterClient,
    subcommand: &str,
    name: &str,
    resolved_spec: &WorkloadSpec,
) {
    if name.starts_with('@') || !matches!(resolved_spec, WorkloadSpec::Replicas(_)) {
        return;
    }

    if let Ok(entry) =
        record_lookup::find_record(client, &[KIND_JOB, KIND_COMMAND], name, |_| true).await
    {
        let id = entry.envelope.id;
        eprintln!(
            "note: `{name}` refers to the endpoint; for the job with this name, run `cluster {subcommand} @{id}`"
        );
    }
}

/// Runs `cluster job NAME`.
pub async fn show(global: &GlobalArgs, name: &str) -> Result<()> {
    let client = RecordReader::find(global).await?;
    let mut job = match find_workload(&client, name, |_| true).await {
        Err(not_found) if not_found.class() == ExitClass::NotFound => {
            match client.run(name).await {
                Ok(run) if run.workload.is_none() => {
                    return runs::show_external_run(global, &client, &run).await;
                }
                // The workload's program has renamed its run to `name`.
                Ok(run) => find_workload(&client, &format!("@{}", run.id), |_| true).await?,
                Err(ClientError::NotFound(_)) => return Err(not_found),
                Err(error) => return Err(error.into()),
            }
        }
        result => result?,
    };
    note_shadowed_job(&client, "job", name, &job.spec).await;
    add_queued_time(&mut job.status, output::now_ms());

    let kind = job.spec.kind();
    let id = job.id.as_str();
    let wait_reasons = match job.status.phase {
        Phase::Queued => client.wait_reasons().await.unwrap_or_default(),
        _ => WaitReasons::default(),
    };
    let status = &job.status;
    let algorithm = library::algorithm_name(&job.spec);
    // Jobs always report their training steps. Other workloads may report none.
    let has_steps = matches!(job.spec, WorkloadSpec::Job(_)) || status.goodput.steps > 0;

    if global.json {
        let mut document = json!({
            "id": job.id,
            "owner": job.owner,
            "tags": job.tags,
            "ignored_settings": job.ignored_settings,
            "spec": job.spec,
            "status": status,
            "goodput_fraction": status.goodput.fraction().filter(|_| has_steps),
            "cost": cost::cost_json(status),
        });
        if let Some(model) = status.model.as_ref().filter(|_| algorithm.is_some()) {
            results::add_results(global, &mut document, &model.key, None).await;
        }
        wait_reasons.add_to_json(&mut document, kind, id);
        output::print_json(&document);
        return Ok(());
    }

    let program_field = match &job.spec {
        WorkloadSpec::Job(job) => ("algorithm", job.algorithm.clone()),
        WorkloadSpec::Replicas(replicas) => ("serves", replicas.model.to_string()),
        WorkloadSpec::Command(command) => match algorithm {
            Some(algorithm) => ("algorithm", algorithm),
            None => ("command", workload::format_command_line(command)),
        },
    };
    let mut fields = vec![
        ("name", job.name.to_string()),
        ("id", job.id.to_string()),
        program_field,
        ("state", status.phase.to_string()),
        ("reason", wait_reasons.display_reason(kind, id, &status.reason)),
        ("generation", status.generation.0.to_string()),
        ("restarts", format_restarts(status)),
        ("submitted", output::format_ago(status.submitted_ms)),
    ];
    if let WorkloadSpec::Job(spec) = &job.spec {
        fields.extend(numeric_settings(spec));
    }
    let optional_fields =
        [("user", job.owner.clone()), ("tags", super::tag::format_tags(&job.tags))];
    fields.extend(optional_fields.into_iter().filter(|(_, text)| !text.is_empty()));
    if !status.tracking.is_empty() {
        fields.extend(
            runs::tracking_details(&client, &client.run(&format!("@{}", job.id)).await?).await?,
        );
    }

    if let (Some(started_ms), Some(ended_ms)) = (status.started_ms, status.ended_ms) {
        let duration = Duration::from_millis(ended_ms.saturating_sub(started_ms));
        fields.push(("took", output::format_duration(duration)));
    }
    if !status.gang.is_empty() {
        let placements: Vec<String> = status
            .gang
            .iter()
            .map(|placement| format!("{} on {}", placement.rank.0, placement.worker))
            .collect();
        fields.push(("ranks", placements.join(", ")));
    }
    fields.extend(status.gpu.as_ref().map(|gpu| ("gpu", gpu.to_string())));
    if let Some(checkpoint) = &status.checkpoint {
        let size = output::format_bytes(checkpoint.bytes);
        fields.push(("checkpoint", format!("step {} ({size})", checkpoint.step.0)));
    }

    if let outputs @ [_, ..] = job.spec.outputs() {
        fields.extend(outputs.iter().map(|output| ("output", output.uri.clone())));
        let publish_status = match &status.publish_outcome {
            Some(PublishOutcome { error: Some(error), .. }) => format!("failed: {error}"),
            Some(outcome) => output::format_ago(outcome.time_ms),
            None if status.phase.is_terminal() => "not yet".into(),
            None => "when it finishes".into(),
        };
        fields.push(("published", publish_status));
    }

    if let Some(failure) = &status.first_cause {
        let generation = failure.generation.0;
        let ago = output::format_ago(failure.time_ms);
        let text = format!("{}, {ago} in generation {generation}", format_failure(failure));
        fields.push(("first cause", text));
    }
    if let Some(fingerprint) = &status.fingerprint {
        fields.push(("fingerprint", fingerprint.clone()));
    }

    let mut metrics = workload::latest_metrics(status);
    metrics.extend(status.tracking.metrics.iter().map(|(name, it)| (name.clone(), it.value.0)));
    for (metric, value) in &metrics {
        fields.push((metric, output::format_metric(*value)));
    }

    if let Some(original_run) = job.spec.origin().and_then(|origin| origin.repeats.as_ref()) {
        fields.push(("repeats", original_run.run.clone()));
        let changes = status.provenance.changes_since(original_run, &status.tracking.datasets);
        fields.extend(changes.into_iter().map(|it| ("warning", it)));
    }
    fields.extend(status.warning.clone().map(|warning| ("warning", warning)));
    fields.extend(status.printed_warnings.iter().map(|warning| ("warning", warning.clone())));
    fields.extend(job.ignored_settings.iter().map(|setting| ("ignored", setting.to_string())));
    fields.extend(
        status.rules.iter().map(|it| ("rule", format!("{} ({}): {}", it.rule, it.state, it.text))),
    );

    if let Some(model) = &status.model {
        let version = status.model_version.map(|version| format!("{}:{version}, ", job.name));
        fields.push(("model", format!("{}{}", version.unwrap_or_default(), model.key)));
        fields.push(("sha256", model.sha256.clone()));
        if let Some(samples) = &model.samples {
            let text = format!(
                "every sample exactly once in each of {}, and {} of the next epoch",
                output::format_count(samples.epochs_verified, "epoch"),
                output::format_count(samples.count, "sample")
            );
            fields.push(("trained on", text));
        }
    }

    runs::print_pairs(fields);
    if let WorkloadSpec::Job(spec) = &job.spec {
        output::print_line("");
        for (key, value) in &spec.hyperparameters {
            output::print_line(&format!("{key:<20} {value}"));
        }
    }
    runs::print_parameters(&status.tracking.parameters);
    if !status.data.is_empty() {
        output::print_line("");
        status.data.iter().for_each(|report| output::print_line(&report.to_string()));
    }

    let queue_time_only = Goodput { queued_ms: status.goodput.queued_ms, ..Goodput::default() };
    show_goodput(if has_steps { &status.goodput } else { &queue_time_only });
    if let WorkloadSpec::Job(spec) = &job.spec
        && let Some(advice) = network::bottleneck_advice(spec, &status.goodput)
    {
        output::print_line("");
        advice.lines().for_each(output::print_line);
    }
    cost::print_cost(status);
    show_history(&status.history);
    Ok(())
}

/// Returns the settings of a neural network's job on which the result's bits depend.
fn numeric_settings(spec: &api::JobSpec) -> Vec<(&'static str, String)> {
    let schema = requests::library::schema_for_job(&LinkedAlgorithms, spec);
    if !schema.is_ok_and(|schema| schema.engine == api::schema::Engine::Network) {
        return Vec::new();
    }

    let api::JobSpec { resources, batch, .. } = spec;
    let batch = format!(
        "{} in {}, in microbatches of {}",
        output::format_count(batch.global.get(), "sample"),
        output::format_count(batch.lanes.get(), "lane"),
        batch.microbatch_size()
    );
    vec![("device", format!("{} in {}", resources.device, resources.precision)), ("batch", batch)]
}

/// Formats the restart count, such as "3, 2 of them without restarting the surviving ranks".
pub fn format_restarts(status: &JobStatus) -> String {
    match (status.restarts, status.regroups) {
        (restarts, 0) => restarts.to_string(),
        (restarts, regroups) => {
            format!("{restarts}, {regroups} of them without restarting the surviving ranks")
        }
    }
}

/// Adds the waiting time until now, because the leader does not update the record of a queued job.
fn add_queued_time(status: &mut JobStatus, now_ms: u64) {
    if let (Phase::Queued, Some(accounted_ms)) = (status.phase, status.accounted_ms) {
        status.goodput.queued_ms += now_ms.saturating_sub(accounted_ms);
        status.accounted_ms = Some(now_ms.max(accounted_ms));
    }
}

/// Prints the goodput (the share of rank time spent on useful work) and a breakdown of the time, as
/// of the record's last update.
pub fn show_goodput(goodput: &Goodput) {
    let fraction = goodput.fraction();
    if fraction.is_none() && goodput.queued_ms == 0 {
        return;
    }

    output::print_line("");
    let queued_seconds = goodput.queued_ms as f64 / 1e3;
    let queue_line = format!("  {:<18} {queued_seconds:>10.1} s, without ranks", "in the queue");
    let Some(fraction) = fraction else { return output::print_line(&queue_line) };

    output::print_line(&format!(
        "goodput              {:.1} % of {} rank-seconds; {} steps, {} of them computed again",
        fraction * 100.0,
        goodput.total_ms() / 1000,
        goodput.steps,
        goodput.steps_redone
    ));
    for (category, milliseconds) in goodput.breakdown() {
        let share = milliseconds as f64 / goodput.total_ms() as f64 * 100.0;
        let seconds = milliseconds as f64 / 1e3;
        output::print_line(&format!("  {category:<18} {seconds:>10.1} s {share:>6.1} %"));
    }
    output::print_line(&queue_line);
}

fn show_history(history: &[PhaseChange]) {
    if history.is_empty() {
        return;
    }

    output::print_line("");
    let rows = history.iter().map(|event| {
        let generation = event.generation.0.to_string();
        let phase = event.phase.to_string();
        vec![output::format_ago(event.time_ms), phase, generation, event.text.clone()]
    });
    output::print_table(&["when", "state", "generation", "reason"], rows.collect(), "");
}

/// Runs `cluster follow NAME`.
pub async fn watch(global: &GlobalArgs, name: &str) -> Result<()> {
    let client = connect(global).await?;
    if super::transform::find(&client, name).await?.is_some() {
        return super::transform::watch(global, &client, name).await;
    }
    if super::label::find_job(&client, name).await?.is_some() {
        return super::label::watch(global, &client, name).await;
    }
    if super::optimize::is_optimization_name(&client, name).await? {
        return super::optimize::watch(global, &client, name).await;
    }

    // Prefer an unfinished job: the endpoint for its model can have the same name, and never ends.
    let will_end = |record: &Workload<WorkloadSpec>| {
        !matches!(record.spec, WorkloadSpec::Replicas(_)) && !record.status.phase.is_terminal()
    };
    let workload_id =
        record_lookup::none_unless_unavailable(find_workload(&client, name, will_end).await)?
            .map(|record| format!("@{}", record.id));
    let job = workload_id.as_deref().unwrap_or(name);
    let status = match follow_job_unless_ended(&client, job, global.json).await {
        Err(not_found) if not_found.class() == ExitClass::NotFound => {
            let entry = record_lookup::find_other_kind(&client, &WorkloadSpec::KINDS, name).await?;
            // Only records that report progress, in a `done` column, can be followed.
            let entry = entry.filter(|it| it.row.columns.contains_key("done")).ok_or(not_found)?;
            let kind = &entry.kind;
            let id = &entry.envelope.id;
            if kind == coordinator_core::kinds::pipeline::KIND_PIPELINE_RUN {
                return super::pipeline::watch(global, &client, id).await;
            }
            if kind == "recommendation" {
                let target = crate::plot::PlotTarget::from_file(None)?;
                return super::recommend::watch(global, &client, id, &target).await;
            }

            let final_entry = crate::follow::follow_record(&client, kind, id, global.json).await?;
            crate::follow::record_outcome(&final_entry)?;
            if !global.json {
                let row = &final_entry.row;
                output::print_line(&format!(
                    "{kind} `{id}` {}",
                    format_status(row.phase, &row.reason)
                ));
            }
            return Ok(());
        }
        status => status?,
    };

    job_outcome(name, &status)?;
    if !global.json {
        output::print_line(&format!(
            "job `{name}` {}",
            format_status(status.phase, &status.reason)
        ));
    }
    Ok(())
}

/// Runs `cluster status`.
pub async fn status(global: &GlobalArgs) -> Result<()> {
    let status = connect(global).await?.status().await?;
    if global.json {
        let mut document = json!(status);
        document["has_majority"] = status.has_majority().into();
        // `node` is a coordinator that responded.
        let live_node =
            status.coordinators.iter().find(|node| node.state != CoordinatorState::Down);
        document["node"] = json!(status.leader.or(live_node.map(|node| node.node)));
        document["members"] = document["coordinators"].clone();
        document["summary"] = status.to_string().into();
        output::print_json(&document);
        return Ok(());
    }

    let format_row = |node: &CoordinatorView| {
        vec![node.node.to_string(), node.address.clone(), node.state.to_string()]
    };
    let rows = status.coordinators.iter().map(format_row).collect();
    output::print_table(&["coordinator", "address", "state"], rows, "no coordinators");
    output::print_line(&status.to_string());
    Ok(())
}
