//! `cluster jobs`, `job` and `follow`, which inspect workloads (jobs, commands and endpoint
//! replicas), and `cluster status`, which inspects the cluster itself.

pub(super) mod list;

use std::time::Duration;

use api::records::{Goodput, JobStatus, KIND_JOB, KIND_REPLICAS, Moment, Phase, Workload};
use api::spec::Spec;
use api::spec::buckets::Published;
use api::spec::command::KIND_COMMAND;
use api::{ExitClass, retired};
use client::{ClientError, ClusterClient, CoordinatorState, CoordinatorView, Waits};
use coordinator_core::kinds::workload;
use serde_json::json;

pub use self::list::{Jobs, list};
use crate::args::Global;
use crate::commands::listing::Entry;
use crate::commands::{cost, library, named, results, runs};
use crate::context::connect;
use crate::error::{Context, Result};
use crate::follow::{first_failure, follow, outcome, sentence};
use crate::output;
use crate::reader::Reader;

/// Finds a job, an endpoint or a command by name or id. Among several matches, prefers one that
/// satisfies `prefer`, then a job, then an endpoint.
pub(super) async fn find(
    client: &ClusterClient,
    name: &str,
    wanted: impl Fn(&Workload<Spec>) -> bool,
) -> Result<Workload<Spec>> {
    let read = |entry: &Entry| entry.record();
    let is_wanted = |entry: &Entry| read(entry).is_ok_and(|one| wanted(&one));
    let found =
        named::find(client, &[KIND_JOB, KIND_REPLICAS, KIND_COMMAND], name, is_wanted).await?;
    read(&found).or_internal(format!("cannot read the record of `{name}`"))
}

/// An endpoint often shares its name with the job that trained its model. If `name` resolved to the
/// endpoint, prints how to select the job instead.
pub(super) async fn tell_hidden(client: &ClusterClient, verb: &str, name: &str, shown: &Spec) {
    if name.starts_with('@') || !matches!(shown, Spec::Replicas(_)) {
        return;
    }

    if let Ok(other) = named::find(client, &[KIND_JOB, KIND_COMMAND], name, |_| true).await {
        let id = other.envelope.id;
        eprintln!(
            "note: `{name}` means the endpoint; for the job with this name, run `cluster {verb} @{id}`"
        );
    }
}

/// Runs `cluster job NAME`.
pub async fn show(global: &Global, name: &str) -> Result<()> {
    let client = Reader::find(global).await?;
    let mut job = match find(&client, name, |_| true).await {
        Err(missing) if missing.class() == ExitClass::NotFound => match client.run(name).await {
            Ok(run) if run.workload.is_none() => return runs::show(global, &client, &run).await,
            // The workload's program has renamed its run to `name`.
            Ok(run) => find(&client, &format!("@{}", run.id), |_| true).await?,
            Err(ClientError::NotFound(_)) => return Err(missing),
            Err(error) => return Err(error.into()),
        },
        found => found?,
    };
    tell_hidden(&client, "job", name, &job.spec).await;
    count_waiting(&mut job.status, output::now_ms());

    let (kind, id) = (job.spec.kind(), job.id.as_str());
    let waits = match job.status.phase {
        Phase::Queued => client.waits().await.unwrap_or_default(),
        _ => Waits::default(),
    };
    let (status, algorithm) = (&job.status, library::algorithm(&job.spec));
    // Only ranks report their steps.
    let has_steps = matches!(job.spec, Spec::Job(_)) || status.goodput.steps > 0;

    if global.json {
        let mut document = json!({
            "id": job.id,
            "owner": job.owner,
            "tags": job.tags,
            "spec": job.spec,
            "status": status,
            "goodput_fraction": status.goodput.fraction().filter(|_| has_steps),
            "cost": cost::document(status),
        });
        if let Some(model) = status.model.as_ref().filter(|_| algorithm.is_some()) {
            results::add_results(global, &mut document, (&model.key, None)).await;
        }
        waits.add_to(&mut document, kind, id);
        output::json(&retired::workload(&document));
        return Ok(());
    }

    let runs = match &job.spec {
        Spec::Job(job) => ("algorithm", job.algorithm.clone()),
        Spec::Replicas(replicas) => ("serves", replicas.model.to_string()),
        Spec::Command(command) => match algorithm {
            Some(algorithm) => ("algorithm", algorithm),
            None => ("command", workload::program(command)),
        },
    };
    let mut facts = vec![
        ("name", job.name.to_string()),
        ("id", job.id.to_string()),
        runs,
        ("state", status.phase.to_string()),
        ("reason", waits.reason(kind, id, &status.reason)),
        ("generation", status.generation.0.to_string()),
        ("restarts", restarts(status)),
        ("submitted", output::ago(status.submitted_ms)),
    ];
    let known = [("user", job.owner.clone()), ("tags", super::tag::text(&job.tags))];
    facts.extend(known.into_iter().filter(|(_, text)| !text.is_empty()));
    if !status.tracking.is_empty() {
        facts.extend(runs::facts(&client, &client.run(&format!("@{}", job.id)).await?).await?);
    }

    if let (Some(begin), Some(end)) = (status.started_ms, status.ended_ms) {
        let took = Duration::from_millis(end.saturating_sub(begin));
        facts.push(("took", output::span(took)));
    }
    if !status.gang.is_empty() {
        let gang: Vec<String> =
            status.gang.iter().map(|p| format!("{} on {}", p.rank.0, p.worker)).collect();
        facts.push(("ranks", gang.join(", ")));
    }
    if let Some(checkpoint) = &status.checkpoint {
        let size = output::bytes(checkpoint.bytes);
        facts.push(("checkpoint", format!("step {} ({size})", checkpoint.step.0)));
    }

    if let outputs @ [_, ..] = job.spec.outputs() {
        facts.extend(outputs.iter().map(|output| ("output", output.uri.clone())));
        let published = match &status.published {
            Some(Published { error: Some(error), .. }) => format!("failed: {error}"),
            Some(published) => output::ago(published.time_ms),
            None if status.phase.is_terminal() => "not yet".into(),
            None => "when it has ended".into(),
        };
        facts.push(("published", published));
    }

    if let Some(failure) = &status.first_cause {
        let (generation, ago) = (failure.generation.0, output::ago(failure.time_ms));
        let text = format!("{}, {ago} in generation {generation}", first_failure(failure));
        facts.push(("first cause", text));
    }
    if let Some(fingerprint) = &status.fingerprint {
        facts.push(("fingerprint", fingerprint.clone()));
    }

    let mut metrics = workload::metrics(status);
    metrics.extend(status.tracking.metrics.iter().map(|(name, it)| (name.clone(), it.value.0)));
    for (metric, value) in &metrics {
        facts.push((metric, output::metric(*value)));
    }

    if let Some(repeated) = job.spec.origin().and_then(|origin| origin.repeats.as_ref()) {
        facts.push(("repeats", repeated.run.clone()));
        let changes = status.provenance.changes_since(repeated, &status.tracking.datasets);
        facts.extend(changes.into_iter().map(|it| ("warning", it)));
    }
    facts.extend(status.warning.clone().map(|warning| ("warning", warning)));
    facts.extend(
        status.rules.iter().map(|it| ("rule", format!("{} ({}): {}", it.rule, it.state, it.text))),
    );

    if let Some(model) = &status.model {
        let version = status.model_version.map(|version| format!("{}:{version}, ", job.name));
        facts.push(("model", format!("{}{}", version.unwrap_or_default(), model.key)));
        facts.push(("sha256", model.sha256.clone()));
        if let Some(samples) = &model.samples {
            let text = format!(
                "every sample exactly once in each of {}, and {} of the next epoch",
                output::count(samples.epochs_verified, "epoch"),
                output::count(samples.count, "sample")
            );
            facts.push(("trained on", text));
        }
    }

    runs::print_pairs(facts);
    if let Spec::Job(spec) = &job.spec {
        output::line("");
        for (key, value) in &spec.hyperparameters {
            output::line(&format!("{key:<20} {value}"));
        }
    }
    runs::print_parameters(&status.tracking.parameters);
    if !status.data.is_empty() {
        output::line("");
        status.data.iter().for_each(|report| output::line(&report.to_string()));
    }

    let waiting = Goodput { queued_ms: status.goodput.queued_ms, ..Goodput::default() };
    show_goodput(if has_steps { &status.goodput } else { &waiting });
    cost::show(status);
    show_history(&status.history);
    Ok(())
}

/// Formats the restart count, such as "3, 2 of them without restarting the surviving ranks".
pub fn restarts(status: &JobStatus) -> String {
    match (status.restarts, status.regroups) {
        (restarts, 0) => restarts.to_string(),
        (restarts, kept) => {
            format!("{restarts}, {kept} of them without restarting the surviving ranks")
        }
    }
}

/// Adds the waiting time until now, because the leader does not update the record of a queued job.
fn count_waiting(status: &mut JobStatus, now_ms: u64) {
    if let (Phase::Queued, Some(then)) = (status.phase, status.accounted_ms) {
        status.goodput.queued_ms += now_ms.saturating_sub(then);
        status.accounted_ms = Some(now_ms.max(then));
    }
}

/// Prints how the ranks have used their time, up to the last update of the record.
pub fn show_goodput(book: &Goodput) {
    let fraction = book.fraction();
    if fraction.is_none() && book.queued_ms == 0 {
        return;
    }

    output::line("");
    let queued = book.queued_ms as f64 / 1e3;
    let queued = format!("  {:<18} {queued:>10.1} s, without ranks", "in the queue");
    let Some(fraction) = fraction else { return output::line(&queued) };

    output::line(&format!(
        "goodput              {:.1} % of {} rank-seconds; {} steps, {} of them computed again",
        fraction * 100.0,
        book.total_ms() / 1000,
        book.steps,
        book.steps_redone
    ));
    for (what, milliseconds) in book.parts() {
        let share = milliseconds as f64 / book.total_ms() as f64 * 100.0;
        let seconds = milliseconds as f64 / 1e3;
        output::line(&format!("  {what:<18} {seconds:>10.1} s {share:>6.1} %"));
    }
    output::line(&queued);
}

fn show_history(history: &[Moment]) {
    if history.is_empty() {
        return;
    }

    output::line("");
    let rows = history.iter().map(|moment| {
        let generation = moment.generation.0.to_string();
        let phase = moment.phase.to_string();
        vec![output::ago(moment.time_ms), phase, generation, moment.text.clone()]
    });
    output::table(&["when", "state", "generation", "reason"], rows.collect(), "");
}

/// Runs `cluster follow NAME`.
pub async fn watch(global: &Global, name: &str) -> Result<()> {
    let client = connect(global).await?;
    if super::transform::find(&client, name).await?.is_some() {
        return super::transform::watch(global, &client, name).await;
    }
    if super::label::find(&client, name).await?.is_some() {
        return super::label::watch(global, &client, name).await;
    }
    if super::optimize::is_meant(&client, name).await? {
        return super::optimize::watch(global, &client, name).await;
    }

    // Prefer an unfinished job: the endpoint for its model can have the same name, and never ends.
    let will_end = |one: &Workload<Spec>| {
        !matches!(one.spec, Spec::Replicas(_)) && !one.status.phase.is_terminal()
    };
    let found =
        named::if_any(find(&client, name, will_end).await)?.map(|one| format!("@{}", one.id));
    let status = match follow(&client, found.as_deref().unwrap_or(name), global.json).await {
        Err(missing) if missing.class() == ExitClass::NotFound => {
            let other = named::other(&client, &Spec::KINDS, name).await?;
            let other = other.filter(|it| it.row.columns.contains_key("done")).ok_or(missing)?;
            let (kind, id) = (&other.kind, &other.envelope.id);
            if kind == coordinator_core::kinds::pipeline::KIND_PIPELINE_RUN {
                return super::pipeline::watch(global, &client, id).await;
            }
            if kind == "recommendation" {
                let target = crate::plot::Target::of(None)?;
                return super::recommend::watch(global, &client, id, &target).await;
            }

            let ended = crate::follow::record(&client, kind, id, global.json).await?;
            crate::follow::outcome_of(&ended)?;
            if !global.json {
                let row = &ended.row;
                output::line(&format!("{kind} `{id}` {}", sentence(row.phase, &row.reason)));
            }
            return Ok(());
        }
        status => status?,
    };

    outcome(name, &status)?;
    if !global.json {
        output::line(&format!("job `{name}` {}", sentence(status.phase, &status.reason)));
    }
    Ok(())
}

/// Runs `cluster status`.
pub async fn status(global: &Global) -> Result<()> {
    let status = connect(global).await?.status().await?;
    if global.json {
        let mut document = json!(status);
        document["has_majority"] = status.has_majority().into();
        // These fields keep the output compatible with release ffd6ef9. `node` is a coordinator
        // that responded.
        let up = status.coordinators.iter().find(|one| one.state != CoordinatorState::Down);
        document["node"] = json!(status.leader.or(up.map(|one| one.node)));
        document["members"] = document["coordinators"].clone();
        document["summary"] = status.to_string().into();
        output::json(&document);
        return Ok(());
    }

    let row = |one: &CoordinatorView| {
        vec![one.node.to_string(), one.address.clone(), one.state.to_string()]
    };
    let rows = status.coordinators.iter().map(row).collect();
    output::table(&["coordinator", "address", "state"], rows, "no coordinators");
    output::line(&status.to_string());
    Ok(())
}
