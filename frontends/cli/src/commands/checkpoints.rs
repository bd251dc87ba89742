//! Commands that list, verify, compare, export and clean up a job's checkpoints:
//! `cluster checkpoints` and `cluster checkpoint verify|diff|export|gc`.

use std::path::Path;

use api::config::StoreSection;
use api::protocol::command::{Command, RecordWithVersion};
use api::records::{CheckpointRecord, JobStatus, KIND_JOB, WorkerView, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use api::{ExitClass, Generation, Name, Step};
use checkpoint::{Difference, VerifyReport};
use client::ClusterClient;
use coordinator_core::ownership::StoreOwnership;
use serde_json::json;
use store::{Store, StoreError};

use super::export::check_output_folder;
use super::record_lookup;
use crate::args::{CheckpointCommand, GlobalArgs};
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;
use crate::reader::RecordReader;

/// Runs `cluster checkpoints JOB`.
pub async fn list(global: &GlobalArgs, job: &str) -> Result<()> {
    let client = RecordReader::find(global).await?;
    let (_, records) = fetch_records(&client, job).await?;

    let format_row = |record: &CheckpointRecord| {
        vec![
            record.fact.step.0.to_string(),
            record.fact.generation.0.to_string(),
            output::format_bytes(record.fact.bytes),
            output::format_ago(record.committed_ms),
            if record.damage_reason.is_some() { "damaged" } else { "ok" }.to_owned(),
            record.fact.manifest_key.clone(),
        ]
    };
    let header = ["step", "generation", "size", "written", "state", "manifest"];
    output::print_list(global, &records, &header, format_row, "no checkpoints");

    if records.is_empty() && !global.json {
        print_plain_files_hint(&client, job).await;
    }
    Ok(())
}

/// Points out that checkpoint files are not listed if `job` is a command (a user's own program).
/// Most programs save plain files, which the leader has no records of.
async fn print_plain_files_hint(client: &ClusterClient, job: &str) {
    if find_workload(client, job)
        .await
        .is_ok_and(|workload| matches!(workload.spec, WorkloadSpec::Command(_)))
    {
        eprintln!(
            "files in CLUSTER_CHECKPOINT_DIR, including those written by --recover, are not \
             listed here; `cluster download {job}` fetches them"
        );
    }
}

/// Runs a `cluster checkpoint` subcommand.
pub async fn run(global: &GlobalArgs, command: CheckpointCommand) -> Result<()> {
    match command {
        CheckpointCommand::Verify { job, step } => verify(global, &job, step).await,
        CheckpointCommand::Gc { job, delete } => collect_garbage(global, &job, delete).await,
        CheckpointCommand::Diff { job, from, to } => diff(global, &job, from, to).await,
        CheckpointCommand::Export { job, output, step } => {
            export(global, &job, &output, step).await
        }
    }
}

async fn export(
    global: &GlobalArgs,
    job: &str,
    output_path: &Path,
    step: Option<u64>,
) -> Result<()> {
    if output_path.is_dir() {
        let example = output_path.join("weights.safetensors");
        let message = format!("--output `{}` is a folder, expected a file", output_path.display());
        return Err(CliError::usage(message).with_hint(format!("write to `{}`", example.display())));
    }
    check_output_folder(output_path)?;

    let JobCheckpoints { records, store, .. } = JobCheckpoints::open(global, job).await?;
    let record = select_checkpoint(job, &records, step)?;
    let report = checkpoint::export_weights(&store, &record.fact, output_path).await?;

    let message = format!(
        "wrote the weights of step {} to `{}` ({}), sha256 {}",
        record.fact.step.0,
        output_path.display(),
        output::format_bytes(report.bytes),
        report.sha256
    );
    output::print_result(global, &report, &message);
    Ok(())
}

/// The result of verifying one checkpoint.
enum VerifyOutcome {
    /// The checkpoint was read, or one of its files is missing.
    Report(VerifyReport),
    /// The leader deleted the checkpoint after it was listed.
    Deleted,
    /// This host lacks permission to read the checkpoint, so its condition is unknown.
    Unreadable(CliError),
}

async fn verify(global: &GlobalArgs, job: &str, step: Option<u64>) -> Result<()> {
    let checkpoints = JobCheckpoints::open(global, job).await?;
    let selected_records: Vec<&CheckpointRecord> = match step {
        Some(_) => vec![select_checkpoint(job, &checkpoints.records, step)?],
        None => checkpoints.records.iter().collect(),
    };
    if selected_records.is_empty() && !global.json {
        output::print_line("no checkpoints");
        print_plain_files_hint(&checkpoints.client, job).await;
    }

    let mut damaged_count = 0;
    let mut first_read_error = None;
    for record in selected_records {
        let step = record.fact.step;
        let (document, verdict) = match checkpoints.verify(record).await? {
            VerifyOutcome::Report(report) => {
                damaged_count += usize::from(!report.ok);
                (json!({ "step": step, "report": report }), format_verdict(&report))
            }
            VerifyOutcome::Deleted => {
                let document = json!({ "step": step, "deleted": true });
                (document, "deleted by the cluster in the meantime".to_owned())
            }
            VerifyOutcome::Unreadable(error) => {
                let document = json!({ "step": step, "unread": error.message() });
                let verdict = format!("NOT READ: {}", error.message());
                first_read_error.get_or_insert(error);
                (document, verdict)
            }
        };
        output::print_result(global, &document, &format!("step {}: {verdict}", step.0));
    }

    if damaged_count > 0 {
        let message = format!(
            "job `{job}` has {}",
            output::format_count(damaged_count, "damaged checkpoint")
        );
        return Err(CliError::new(ExitClass::Corrupt, message).with_hint(
            "jobs resume from the latest intact checkpoint; `cluster checkpoint export --step N` \
             writes its weights to a file",
        ));
    }
    first_read_error.map_or(Ok(()), Err)
}

fn format_verdict(report: &VerifyReport) -> String {
    let problems: String =
        report.problems.iter().map(|problem_text| format!("\n  {problem_text}")).collect();
    format!(
        "{} ({}, {}, {}){problems}",
        if report.ok { "ok" } else { "DAMAGED" },
        output::format_count(report.shards, "shard"),
        output::format_count(report.tensors, "tensor"),
        output::format_bytes(report.bytes)
    )
}

/// Lists the files that no manifest refers to. With `delete`, also deletes them, but only if the
/// job has ended and none of its ranks can still be running.
///
/// The leader does not coordinate the deletion. This is safe, because only files of ended
/// generations (launches of the job's ranks) are deleted, and no rank writes these files any more.
/// A job that is resumed in the meantime writes files of a newer generation, and uses only the
/// older files of the checkpoint that it restored. A disconnected rank might still complete a
/// checkpoint that includes a deleted file, but the leader ignores such a checkpoint.
async fn collect_garbage(global: &GlobalArgs, job: &str, delete: bool) -> Result<()> {
    let (access, store_config) = ClusterAccess::find(global)?;
    let client = RecordReader::open(global, &access).await?;
    let Workload { id: name, status, .. } = find_workload(&client, job).await?;
    let phase = status.phase;

    if delete && !phase.is_terminal() {
        let message = format!(
            "job `{job}` is {phase}: its unused files can be deleted after it has finished"
        );
        return Err(CliError::new(ExitClass::Conflict, message).with_hint(
            "the cluster deletes unused files automatically after each checkpoint; without \
             --delete they are only listed",
        ));
    }
    if delete
        && let Some(active_rank) = describe_active_rank(&name, &status, &client.workers().await?)
    {
        let message = format!("job `{job}` is {phase}, but {active_rank} and may still write");
        return Err(CliError::new(ExitClass::Conflict, message)
            .with_hint("try again when `cluster workers` shows that its ranks have exited"));
    }

    let store = open_store(&store_config)?;
    // A running job may still use files of its current generation.
    let last_finished_generation = match phase.is_terminal() {
        true => status.generation,
        false => Generation(status.generation.0.saturating_sub(1)),
    };

    // The job's own model and the models registered from it do not count as unused.
    let models = client.models(None).await?;
    let models = models.iter().map(coordinator_core::kinds::model::to_flat_record);
    let registered_keys = models.filter(|model| model.job == name).map(|model| model.fact.key);
    let model_keys =
        status.model.into_iter().map(|model| model.key).chain(registered_keys).collect();
    let orphans =
        checkpoint::find_orphans(&store, &name, last_finished_generation, &model_keys).await?;
    if !orphans.is_empty() && is_folder_contested(&client, &store, &name).await? {
        eprintln!(
            "warning: no file in `jobs/{name}` counts as unused, because an earlier release wrote that folder and \
             another cluster may use it: `cluster store clusters` lists the others"
        );
        return Ok(());
    }

    if delete {
        checkpoint::delete_orphans(&store, &orphans).await?;
    }

    if global.json {
        for orphan in &orphans {
            output::print_json(&json!({
                "key": orphan.key, "bytes": orphan.bytes, "deleted": delete
            }));
        }
        return Ok(());
    }

    let format_row =
        |orphan: &store::ObjectInfo| vec![orphan.key.clone(), output::format_bytes(orphan.bytes)];
    output::print_table(
        &["file", "size"],
        orphans.iter().map(format_row).collect(),
        "no unused files",
    );
    if !orphans.is_empty() {
        let action = if delete { "deleted" } else { "--delete would delete" };
        let bytes = output::format_bytes(orphans.iter().map(|orphan| orphan.bytes).sum());
        output::print_line(&format!(
            "{action} {} ({bytes})",
            output::format_count(orphans.len(), "file")
        ));
    }
    Ok(())
}

/// Returns whether another cluster may also use the job's folder in the store.
async fn is_folder_contested(client: &ClusterClient, store: &Store, job: &Name) -> Result<bool> {
    let list = Command::List { kind: StoreOwnership::KIND.to_owned(), id_prefix: String::new() };
    let records: Vec<RecordWithVersion<StoreOwnership>> = client.execute(&list).await?;
    let ownership = records.first().map(|recorded| &recorded.record);
    Ok(coordinator::is_contested(store, ownership, job.as_str()).await?)
}

/// Describes a rank of an ended job that may still run, because it is being killed or because its
/// worker is not connected.
fn describe_active_rank(job: &Name, status: &JobStatus, workers: &[WorkerView]) -> Option<String> {
    let task_prefix = format!("{job}/");
    workers.iter().find_map(|worker| {
        let name = &worker.name;
        if let Some(task) = worker.tasks.iter().find(|task| task.starts_with(&task_prefix)) {
            return Some(format!("its task {task} has not ended on worker `{name}`"));
        }
        let has_hosted_rank = status.gang.iter().any(|placement| placement.worker == *name);
        (has_hosted_rank && !worker.is_connected)
            .then(|| format!("worker `{name}`, which ran one of its ranks, is not connected"))
    })
}

async fn diff(global: &GlobalArgs, job: &str, from: Option<u64>, to: Option<u64>) -> Result<()> {
    let JobCheckpoints { records, store, .. } = JobCheckpoints::open(global, job).await?;
    let second = select_checkpoint(job, &records, to)?;
    let first = match from {
        Some(_) => select_checkpoint(job, &records, from)?,
        None => {
            let previous_record =
                records.iter().rfind(|record| record.fact.step < second.fact.step);
            previous_record.ok_or_else(|| {
                let step = second.fact.step.0;
                let message =
                    format!("job `{job}` has no checkpoint before step {step} to compare with");
                CliError::new(ExitClass::NotFound, message)
            })?
        }
    };

    let report = checkpoint::diff(&store, &first.fact, &second.fact).await?;
    let from = first.fact.step;
    let to = second.fact.step;
    if global.json {
        output::print_json(&json!({ "from": from, "to": to, "report": report }));
        return Ok(());
    }

    let rows = report.differing.iter().map(|tensor| diff_row(&tensor.name, &tensor.difference));
    let header = ["tensor", "difference", "largest difference"];
    output::print_table(&header, rows.collect(), "no tensor differs");
    output::print_line(&format!(
        "steps {} and {}: {} tensors differ, {} are equal",
        from.0,
        to.0,
        report.differing.len(),
        report.identical_tensors
    ));
    Ok(())
}

fn diff_row(name: &str, difference: &Difference) -> Vec<String> {
    let (description, largest) = match difference {
        Difference::OnlyFirst => ("only in the first".to_owned(), String::new()),
        Difference::OnlySecond => ("only in the second".to_owned(), String::new()),
        Difference::Kind { first, second } => {
            (format!("{first} in the first, {second} in the second"), String::new())
        }
        Difference::Values { elements, differing, max_difference: largest } => (
            format!("{differing} of {elements} elements"),
            largest.map_or("NaN".to_owned(), |largest| format!("{largest:.3e}")),
        ),
    };
    vec![name.to_owned(), description, largest]
}

/// A job's checkpoints, with the cluster that recorded them and the store that has them.
struct JobCheckpoints {
    client: RecordReader,
    name: Name,
    /// The checkpoint records, in step order.
    records: Vec<CheckpointRecord>,
    store: Store,
}

impl JobCheckpoints {
    async fn open(global: &GlobalArgs, job: &str) -> Result<Self> {
        let (access, store_config) = ClusterAccess::find(global)?;
        let client = RecordReader::open(global, &access).await?;
        let (name, records) = fetch_records(&client, job).await?;
        Ok(Self { client, name, records, store: open_store(&store_config)? })
    }

    /// Reads one checkpoint completely. An error means that the store does not work, so the next
    /// checkpoint could not be read either.
    async fn verify(&self, record: &CheckpointRecord) -> Result<VerifyOutcome> {
        let fact = &record.fact;
        let digest = Some(fact.manifest_digest.as_str());
        let report = match checkpoint::verify(&self.store, &fact.manifest_key, digest).await {
            Ok(report) => report,
            // The cluster has a record of this checkpoint, so a missing file counts as damage.
            Err(error @ StoreError::NotFound { .. }) => {
                VerifyReport { problems: vec![error.to_string()], ..VerifyReport::default() }
            }
            Err(error @ StoreError::Denied { .. }) => {
                return Ok(VerifyOutcome::Unreadable(error.into()));
            }
            Err(error) => return Err(error.into()),
        };

        // Fetch the records again: a checkpoint that was deleted during the read only looks
        // damaged.
        let is_same_checkpoint =
            |other: &CheckpointRecord| other.fact.manifest_key == fact.manifest_key;
        if !report.ok
            && !fetch_records(&self.client, self.name.as_str())
                .await?
                .1
                .iter()
                .any(is_same_checkpoint)
        {
            return Ok(VerifyOutcome::Deleted);
        }
        Ok(VerifyOutcome::Report(report))
    }
}

/// Looks up a job or a command by name or id.
async fn find_workload(client: &ClusterClient, name: &str) -> Result<Workload<WorkloadSpec>> {
    let workload =
        record_lookup::find_record(client, &[KIND_JOB, KIND_COMMAND], name, |_| true).await?;
    workload.record().or_internal(format!("cannot read the record of `{name}`"))
}

/// Returns a job's id and its recorded checkpoints, in step order.
async fn fetch_records(client: &ClusterClient, job: &str) -> Result<(Name, Vec<CheckpointRecord>)> {
    let id = find_workload(client, job).await?.id;
    let checkpoints = client.checkpoints(&id).await?;
    Ok((id, checkpoints.into_iter().map(|(_, record)| record).collect()))
}

/// Opens the store, but fails if its folder does not exist. Creating an empty folder would make all
/// checkpoints appear to be missing.
fn open_store(store_config: &StoreSection) -> Result<Store> {
    let folder = store_config.uri.strip_prefix("file://").map(Path::new);
    if let Some(folder) = folder.filter(|folder| folder.is_absolute() && !folder.exists()) {
        let message = format!("the store folder `{}` does not exist", folder.display());
        let hint = "it must be mounted on this host at the same path as on the cluster's hosts";
        return Err(CliError::new(ExitClass::NotFound, message).with_hint(hint));
    }
    Ok(Store::open(store_config, &store_config.uri)?)
}

/// Returns the checkpoint at `step`, or else the newest one.
fn select_checkpoint<'a>(
    job: &str,
    records: &'a [CheckpointRecord],
    step: Option<u64>,
) -> Result<&'a CheckpointRecord> {
    let selected = match step {
        Some(step) => records.iter().find(|record| record.fact.step == Step(step)),
        None => records.last(),
    };
    selected.ok_or_else(|| {
        let steps: Vec<String> =
            records.iter().map(|record| record.fact.step.0.to_string()).collect();
        let message = match step.filter(|_| !steps.is_empty()) {
            Some(step) => {
                format!(
                    "job `{job}` has no checkpoint at step {step}, only at {}",
                    steps.join(", ")
                )
            }
            None => format!("job `{job}` has no checkpoint"),
        };
        CliError::new(ExitClass::NotFound, message)
    })
}

#[cfg(test)]
mod tests {
    use api::records::Placement;

    use super::*;

    fn worker(name: &str, attached: bool, tasks: &[&str]) -> WorkerView {
        let view = serde_json::json!({
            "name": name, "host": name, "slots": 2, "used": tasks.len(), "attached": attached,
            "lease_ms": 0, "tasks": tasks,
        });
        serde_json::from_value(view).expect("a worker")
    }

    #[test]
    fn nothing_is_deleted_while_a_rank_may_still_write() {
        let job: Name = "digits".parse().expect("a name");
        let placement =
            |worker: &str| Placement::new(api::Rank(0), worker.parse().expect("a name"), 0);
        let status =
            JobStatus { gang: vec![placement("w1"), placement("w2")], ..JobStatus::default() };
        let active_rank = |workers: &[WorkerView]| describe_active_rank(&job, &status, workers);

        // Task names have the form JOB/gGENERATION/rRANK.
        let other_job_tasks = ["digits-2/g1/r0"];
        assert_eq!(
            active_rank(&[worker("w1", true, &other_job_tasks), worker("w2", true, &[])]),
            None
        );

        // `w2` is unknown to the leader. `w3` is disconnected, but never ran a rank of this job.
        assert_eq!(active_rank(&[worker("w1", true, &[]), worker("w3", false, &[])]), None);

        let exiting_task = active_rank(&[worker("w1", true, &["digits/g1/r0"])]).expect("it runs");
        assert_eq!(exiting_task, "its task digits/g1/r0 has not ended on worker `w1`");

        let disconnected_worker =
            active_rank(&[worker("w2", false, &[])]).expect("it is out of sight");
        assert_eq!(
            disconnected_worker,
            "worker `w2`, which ran one of its ranks, is not connected"
        );
    }
}
