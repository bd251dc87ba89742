//! Commands that list, verify, compare, export and clean up a job's checkpoints:
//! `cluster checkpoints` and `cluster checkpoint verify|diff|export|gc`.

use std::path::Path;

use api::config::StoreSection;
use api::protocol::command::{Command, Recorded};
use api::records::{CheckpointRecord, JobStatus, KIND_JOB, WorkerView, Workload};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use api::{ExitClass, Generation, Name, Step};
use checkpoint::{Difference, VerifyReport};
use client::ClusterClient;
use coordinator_core::ownership::Ownership;
use serde_json::json;
use store::{Store, StoreError};

use super::export::check_folder;
use super::named;
use crate::args::{CheckpointCommand, Global};
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::reader::Reader;

/// Runs `cluster checkpoints JOB`.
pub async fn list(global: &Global, job: &str) -> Result<()> {
    let client = Reader::find(global).await?;
    let (_, records) = records(&client, job).await?;

    let row = |record: &CheckpointRecord| {
        vec![
            record.fact.step.0.to_string(),
            record.fact.generation.0.to_string(),
            output::bytes(record.fact.bytes),
            output::ago(record.committed_ms),
            if record.damaged.is_some() { "damaged" } else { "ok" }.to_owned(),
            record.fact.manifest_key.clone(),
        ]
    };
    let header = ["step", "generation", "size", "written", "state", "manifest"];
    output::list(global, &records, &header, row, "no checkpoints");

    if records.is_empty() && !global.json {
        mention_files(&client, job).await;
    }
    Ok(())
}

/// Points out that the checkpoint files of a command are not listed. Most programs save plain
/// files, which the leader has no records of.
async fn mention_files(client: &ClusterClient, job: &str) {
    if find(client, job).await.is_ok_and(|found| matches!(found.spec, Spec::Command(_))) {
        eprintln!(
            "files in CLUSTER_CHECKPOINT_DIR, including those of --recover, are not listed here; \
             `cluster download {job}` fetches them"
        );
    }
}

/// Runs a `cluster checkpoint` subcommand.
pub async fn run(global: &Global, command: CheckpointCommand) -> Result<()> {
    match command {
        CheckpointCommand::Verify { job, step } => verify(global, &job, step).await,
        CheckpointCommand::Gc { job, delete } => gc(global, &job, delete).await,
        CheckpointCommand::Diff { job, from, to } => diff(global, &job, from, to).await,
        CheckpointCommand::Export { job, output, step } => {
            export(global, &job, &output, step).await
        }
    }
}

async fn export(global: &Global, job: &str, to: &Path, step: Option<u64>) -> Result<()> {
    if to.is_dir() {
        let example = to.join("weights.safetensors");
        let text = format!("--output `{}` is a folder, expected a file", to.display());
        return Err(CliError::usage(text).with_hint(format!("write to `{}`", example.display())));
    }
    check_folder(to)?;

    let Opened { records, store, .. } = Opened::find(global, job).await?;
    let record = pick(job, &records, step)?;
    let report = checkpoint::export(&store, &record.fact, to).await?;

    let text = format!(
        "wrote the weights of step {} to `{}` ({}), sha256 {}",
        record.fact.step.0,
        to.display(),
        output::bytes(report.bytes),
        report.sha256
    );
    output::result(global, &report, &text);
    Ok(())
}

/// The result of verifying one checkpoint.
enum Verified {
    /// The checkpoint was read, or one of its files is missing.
    Report(VerifyReport),
    /// The leader deleted the checkpoint after it was listed.
    Deleted,
    /// This host may not read the checkpoint, so its condition is unknown.
    Unread(CliError),
}

async fn verify(global: &Global, job: &str, step: Option<u64>) -> Result<()> {
    let opened = Opened::find(global, job).await?;
    let chosen: Vec<&CheckpointRecord> = match step {
        Some(_) => vec![pick(job, &opened.records, step)?],
        None => opened.records.iter().collect(),
    };
    if chosen.is_empty() && !global.json {
        output::line("no checkpoints");
        mention_files(&opened.client, job).await;
    }

    let (mut damaged, mut unread) = (0, None);
    for record in chosen {
        let step = record.fact.step;
        let (document, verdict) = match opened.verify(record).await? {
            Verified::Report(report) => {
                damaged += usize::from(!report.ok);
                (json!({ "step": step, "report": report }), verdict(&report))
            }
            Verified::Deleted => {
                let document = json!({ "step": step, "deleted": true });
                (document, "deleted by the cluster in the meantime".to_owned())
            }
            Verified::Unread(error) => {
                let document = json!({ "step": step, "unread": error.message() });
                let verdict = format!("NOT READ: {}", error.message());
                unread.get_or_insert(error);
                (document, verdict)
            }
        };
        output::result(global, &document, &format!("step {}: {verdict}", step.0));
    }

    if damaged > 0 {
        let text = format!("job `{job}` has {}", output::count(damaged, "damaged checkpoint"));
        return Err(CliError::new(ExitClass::Corrupt, text).with_hint(
            "jobs continue from the newest intact checkpoint; `cluster checkpoint export \
             --step N` writes its weights to a file",
        ));
    }
    unread.map_or(Ok(()), Err)
}

fn verdict(report: &VerifyReport) -> String {
    let problems: String = report.problems.iter().map(|problem| format!("\n  {problem}")).collect();
    format!(
        "{} ({}, {}, {}){problems}",
        if report.ok { "ok" } else { "DAMAGED" },
        output::count(report.shards, "shard"),
        output::count(report.tensors, "tensor"),
        output::bytes(report.bytes)
    )
}

/// Lists the files that no manifest refers to. With `delete`, it deletes them, but only if the job
/// has ended and none of its ranks can still be running.
///
/// The files are deleted without the leader. This is safe, because only files of ended generations
/// are deleted, and no rank writes these any more. If the job is resumed in the meantime, it writes
/// files of a newer generation. It uses older files only if they belong to the checkpoint that it
/// restored. If a rank without a connection to the leader still completes a checkpoint with a
/// deleted file, the leader ignores this checkpoint.
async fn gc(global: &Global, job: &str, delete: bool) -> Result<()> {
    let (access, section) = Access::find(global)?;
    let client = Reader::open(global, &access).await?;
    let Workload { id: name, status, .. } = find(&client, job).await?;
    let phase = status.phase;

    if delete && !phase.is_terminal() {
        let text =
            format!("job `{job}` is {phase}: its unused files can be deleted after it has ended");
        return Err(CliError::new(ExitClass::Conflict, text).with_hint(
            "the cluster deletes unused files itself after each checkpoint; without \
             --delete they are listed",
        ));
    }
    if delete && let Some(found) = may_still_write(&name, &status, &client.workers().await?) {
        let text = format!("job `{job}` is {phase}, but {found} and may still write");
        return Err(CliError::new(ExitClass::Conflict, text)
            .with_hint("try again when `cluster workers` shows that its ranks have ended"));
    }

    let store = open_store(&section)?;
    // A running job may still use files of its current generation.
    let ended = match phase.is_terminal() {
        true => status.generation,
        false => Generation(status.generation.0.saturating_sub(1)),
    };

    let models = client.models(None).await?;
    let models = models.iter().map(coordinator_core::kinds::model::flat);
    let own = models.filter(|model| model.job == name).map(|model| model.fact.key);
    let models = status.model.into_iter().map(|model| model.key).chain(own).collect();
    let orphans = checkpoint::find_orphans(&store, &name, ended, &models).await?;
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
            output::json(&json!({
                "key": orphan.key, "bytes": orphan.bytes, "deleted": delete
            }));
        }
        return Ok(());
    }

    let row = |orphan: &store::ObjectInfo| vec![orphan.key.clone(), output::bytes(orphan.bytes)];
    output::table(&["file", "size"], orphans.iter().map(row).collect(), "no unused files");
    if !orphans.is_empty() {
        let what = if delete { "deleted" } else { "--delete would delete" };
        let bytes = output::bytes(orphans.iter().map(|orphan| orphan.bytes).sum());
        output::line(&format!("{what} {} ({bytes})", output::count(orphans.len(), "file")));
    }
    Ok(())
}

async fn is_folder_contested(client: &ClusterClient, store: &Store, job: &Name) -> Result<bool> {
    let list = Command::List { kind: Ownership::KIND.to_owned(), id_prefix: String::new() };
    let records: Vec<Recorded<Ownership>> = client.execute(&list).await?;
    let ownership = records.first().map(|recorded| &recorded.record);
    Ok(coordinator::is_contested(store, ownership, job.as_str()).await?)
}

/// Describes a rank of an ended job that may still run, because it is being killed or because its
/// worker is not connected.
fn may_still_write(job: &Name, status: &JobStatus, workers: &[WorkerView]) -> Option<String> {
    let own = format!("{job}/");
    workers.iter().find_map(|worker| {
        let name = &worker.name;
        if let Some(task) = worker.tasks.iter().find(|task| task.starts_with(&own)) {
            return Some(format!("its task {task} has not ended on worker `{name}`"));
        }
        let was_on = status.gang.iter().any(|place| place.worker == *name);
        (was_on && !worker.attached)
            .then(|| format!("worker `{name}`, which ran one of its ranks, is not connected"))
    })
}

async fn diff(global: &Global, job: &str, from: Option<u64>, to: Option<u64>) -> Result<()> {
    let Opened { records, store, .. } = Opened::find(global, job).await?;
    let second = pick(job, &records, to)?;
    let first = match from {
        Some(_) => pick(job, &records, from)?,
        None => {
            let older = records.iter().rfind(|record| record.fact.step < second.fact.step);
            older.ok_or_else(|| {
                let step = second.fact.step.0;
                let text =
                    format!("job `{job}` has no checkpoint before step {step} to compare with");
                CliError::new(ExitClass::NotFound, text)
            })?
        }
    };

    let report = checkpoint::diff(&store, &first.fact, &second.fact).await?;
    let (from, to) = (first.fact.step, second.fact.step);
    if global.json {
        output::json(&json!({ "from": from, "to": to, "report": report }));
        return Ok(());
    }

    let rows = report.differing.iter().map(|tensor| diff_row(&tensor.name, &tensor.difference));
    let header = ["tensor", "difference", "largest difference"];
    output::table(&header, rows.collect(), "no tensor differs");
    output::line(&format!(
        "steps {} and {}: {} tensors differ, {} are equal",
        from.0,
        to.0,
        report.differing.len(),
        report.same
    ));
    Ok(())
}

fn diff_row(name: &str, difference: &Difference) -> Vec<String> {
    let (what, largest) = match difference {
        Difference::OnlyFirst => ("only in the first".to_owned(), String::new()),
        Difference::OnlySecond => ("only in the second".to_owned(), String::new()),
        Difference::Kind { first, second } => {
            (format!("{first} in the first, {second} in the second"), String::new())
        }
        Difference::Values { elements, differing, largest } => (
            format!("{differing} of {elements} elements"),
            largest.map_or("NaN".to_owned(), |largest| format!("{largest:.3e}")),
        ),
    };
    vec![name.to_owned(), what, largest]
}

/// A job's checkpoints, with the cluster that recorded them and the store that has them.
struct Opened {
    client: Reader,
    name: Name,
    /// The checkpoint records, in step order.
    records: Vec<CheckpointRecord>,
    store: Store,
}

impl Opened {
    async fn find(global: &Global, job: &str) -> Result<Self> {
        let (access, section) = Access::find(global)?;
        let client = Reader::open(global, &access).await?;
        let (name, records) = records(&client, job).await?;
        Ok(Self { client, name, records, store: open_store(&section)? })
    }

    /// Reads one checkpoint completely. An error means that the store does not work, so the next
    /// checkpoint could not be read either.
    async fn verify(&self, record: &CheckpointRecord) -> Result<Verified> {
        let fact = &record.fact;
        let digest = Some(fact.manifest_digest.as_str());
        let report = match checkpoint::verify(&self.store, &fact.manifest_key, digest).await {
            Ok(report) => report,
            // The cluster has a record of this checkpoint, so a missing file counts as damage.
            Err(error @ StoreError::NotFound { .. }) => {
                VerifyReport { problems: vec![error.to_string()], ..VerifyReport::default() }
            }
            Err(error @ StoreError::Denied { .. }) => return Ok(Verified::Unread(error.into())),
            Err(error) => return Err(error.into()),
        };

        let is_it = |other: &CheckpointRecord| other.fact.manifest_key == fact.manifest_key;
        if !report.ok && !records(&self.client, self.name.as_str()).await?.1.iter().any(is_it) {
            return Ok(Verified::Deleted);
        }
        Ok(Verified::Report(report))
    }
}

/// Looks up a job or a command by name or id.
async fn find(client: &ClusterClient, name: &str) -> Result<Workload<Spec>> {
    let found = named::find(client, &[KIND_JOB, KIND_COMMAND], name, |_| true).await?;
    found.record().or_internal(format!("cannot read the record of `{name}`"))
}

/// Returns a job's id and its recorded checkpoints, in step order.
async fn records(client: &ClusterClient, job: &str) -> Result<(Name, Vec<CheckpointRecord>)> {
    let id = find(client, job).await?.id;
    let found = client.checkpoints(&id).await?;
    Ok((id, found.into_iter().map(|(_, record)| record).collect()))
}

/// Opens the store, but fails if its folder does not exist. Creating an empty folder would make all
/// checkpoints appear to be missing.
fn open_store(section: &StoreSection) -> Result<Store> {
    let folder = section.uri.strip_prefix("file://").map(Path::new);
    if let Some(folder) = folder.filter(|folder| folder.is_absolute() && !folder.exists()) {
        let text = format!("the store's folder `{}` does not exist", folder.display());
        let hint = "it must be mounted on this host at the same path as on the cluster's hosts";
        return Err(CliError::new(ExitClass::NotFound, text).with_hint(hint));
    }
    Ok(Store::open(section, &section.uri)?)
}

/// Returns the checkpoint at `step`, or else the newest one.
fn pick<'a>(
    job: &str,
    records: &'a [CheckpointRecord],
    step: Option<u64>,
) -> Result<&'a CheckpointRecord> {
    let found = match step {
        Some(step) => records.iter().find(|record| record.fact.step == Step(step)),
        None => records.last(),
    };
    found.ok_or_else(|| {
        let steps: Vec<String> = records.iter().map(|r| r.fact.step.0.to_string()).collect();
        let text = match step.filter(|_| !steps.is_empty()) {
            Some(step) => {
                format!(
                    "job `{job}` has no checkpoint at step {step}, only at {}",
                    steps.join(", ")
                )
            }
            None => format!("job `{job}` has no checkpoint"),
        };
        CliError::new(ExitClass::NotFound, text)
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
        let place = |worker: &str| Placement::new(api::Rank(0), worker.parse().expect("a name"), 0);
        let status = JobStatus { gang: vec![place("w1"), place("w2")], ..JobStatus::default() };
        let found = |workers: &[WorkerView]| may_still_write(&job, &status, workers);

        let others = ["digits-2/g1/r0"];
        assert_eq!(found(&[worker("w1", true, &others), worker("w2", true, &[])]), None);

        // One worker is unknown to the leader, another one never had a rank of this job.
        assert_eq!(found(&[worker("w1", true, &[]), worker("w3", false, &[])]), None);

        let dying = found(&[worker("w1", true, &["digits/g1/r0"])]).expect("it runs");
        assert_eq!(dying, "its task digits/g1/r0 has not ended on worker `w1`");

        let away = found(&[worker("w2", false, &[])]).expect("it is out of sight");
        assert_eq!(away, "worker `w2`, which ran one of its ranks, is not connected");
    }
}
