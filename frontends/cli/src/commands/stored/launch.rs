//! Starts a job or command. With `--resume`, an earlier run with the same name is continued, or
//! left alone if it succeeded. That run may belong to this cluster, or be a *stored run* that
//! another cluster left in the store.

use std::time::Duration;

use api::protocol::events::ModelArtifact;
use api::protocol::stored::{AdoptRequest, RunFilter, StoredRun};
use api::records::{Phase, Workload};
use api::tracking::Dataset;
use api::{ExitClass, Generation, JobSpec, Name, WorkloadSpec};
use client::{ClientError, ClusterClient};
use coordinator_core::stored_run;
use serde_json::json;
use store::DataChanges;
use store::model_files::weights_name;

use super::adopt::{LaunchedRun, adopt_run};
use super::{data, lookup};
use crate::args::GlobalArgs;
use crate::commands::check::requirements;
use crate::commands::models::kept_base::{has_registered_base, keep_base_model};
use crate::commands::plan::hosts::find_resources;
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::output;
use crate::signals::Signals;
use crate::waiting::announce_if_slow;

/// How long a submission may search for an unfinished run of the same name, to suggest `--resume`.
const HINT_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection to the cluster on which runs are started.
pub struct Launcher<'a> {
    pub global: &'a GlobalArgs,
    pub access: &'a ClusterAccess,
    pub client: &'a ClusterClient,
    /// Whether the planner chose the job's `[parallel]` settings.
    pub has_auto_plan: bool,
}

impl Launcher<'_> {
    /// Submits or continues a run. If the run has already succeeded, prints its result and returns
    /// `None`.
    ///
    /// A caller that has installed signal handlers passes them as `signals`. Ctrl-C then still
    /// exits the process during a resume's long waits.
    pub async fn launch(
        &self,
        spec: WorkloadSpec,
        resume: bool,
        signals: Option<&mut Signals>,
    ) -> Result<Option<LaunchedRun>> {
        if !resume {
            let hint = tokio::time::timeout(HINT_TIMEOUT, self.unfinished_run_hint(&spec)).await;
            let launched_run = self.submit(&spec).await?;
            if let Ok(Ok(Some(hint))) = hint {
                eprintln!("{hint}");
            }
            return Ok(Some(launched_run));
        }

        let resume_future = Box::pin(self.resume(spec));
        match signals {
            Some(signals) => signals.or_exit(resume_future).await,
            None => resume_future.await,
        }
    }

    async fn resume(&self, spec: WorkloadSpec) -> Result<Option<LaunchedRun>> {
        if let Some(record) = self.find_run_in_this_cluster(&spec).await? {
            if let Some(run) = self.find_continuation(&record).await? {
                return self.continue_stored(&run, spec).await;
            }
            return self.continue_in_this_cluster(record, spec).await;
        }

        match self.find_stored_run(&spec).await? {
            Some(run) => self.continue_stored(&run, spec).await,
            None => self.submit(&spec).await.map(Some),
        }
    }

    /// Submits a new run without resuming any earlier run of the same name.
    pub async fn submit(&self, spec: &WorkloadSpec) -> Result<LaunchedRun> {
        let mut spec = spec.clone();
        if let WorkloadSpec::Job(job) = &mut spec {
            Box::pin(keep_base_model(self.global, job)).await?;
        }

        let record = match self.client.submit(&spec).await {
            Err(error @ ClientError::Exists(_)) => {
                return Err(CliError::from(error)
                    .with_hint("--resume continues an unfinished run with this name"));
            }
            result => result?,
        };
        Ok(LaunchedRun { record, last_old_generation: Generation(0), is_resumed: false })
    }

    async fn unfinished_run_hint(&self, spec: &WorkloadSpec) -> Result<Option<String>> {
        let name = spec.name();
        let unfinished_run = match self.find_run_in_this_cluster(spec).await? {
            Some(record) => {
                let phase = record.status.phase;
                (phase != Phase::Succeeded).then(|| format!("@{} ({phase})", record.id))
            }
            None => {
                let runs =
                    lookup::find_candidates(self.client, RunFilter::Name(name.clone())).await?;
                let run = runs.iter().find(|run| run.state != Phase::Succeeded);
                run.map(|run| {
                    format!("@{} in the store ({})", run.id, lookup::format_progress(run))
                })
            }
        };

        Ok(unfinished_run.map(|run| {
            format!("note: this starts `{name}` from the beginning; with --resume, it would continue the run {run}")
        }))
    }

    /// Returns the newest run with this name in the caller's project.
    async fn find_run_in_this_cluster(
        &self,
        spec: &WorkloadSpec,
    ) -> Result<Option<Workload<WorkloadSpec>>> {
        let record =
            match self.client.for_name_check().workload(spec.kind(), spec.name().as_str()).await {
                Err(ClientError::NotFound(_) | ClientError::Denied(_)) => return Ok(None),
                result => result?,
            };

        // The name may also be the id of a run with another name.
        let has_name = coordinator_core::full_name::is_same_name(&record.name, spec.name());
        let is_match = has_name && record.project() == self.client.project().await?;
        Ok(is_match.then_some(record))
    }

    /// Finds the stored run in which another cluster has come further than `record`, if `record`
    /// ended here without success.
    async fn find_continuation(
        &self,
        record: &Workload<WorkloadSpec>,
    ) -> Result<Option<StoredRun>> {
        if record.status.phase == Phase::Succeeded {
            return Ok(None);
        }

        match lookup::find_further_copy(self.client, record).await? {
            Some(run) if !record.status.phase.is_terminal() => {
                eprintln!(
                    "warning: another cluster has continued `{}` as @{} ({}); to continue from there, stop it here and repeat this command",
                    run.name,
                    run.id,
                    lookup::format_progress(&run)
                );
                Ok(None)
            }
            continuation => Ok(continuation),
        }
    }

    async fn find_stored_run(&self, spec: &WorkloadSpec) -> Result<Option<StoredRun>> {
        let mut runs =
            lookup::find_candidates(self.client, RunFilter::Name(spec.name().clone())).await?;
        let project = self.client.project().await?;
        for other in runs.extract_if(.., |run| run.project != project) {
            let other_project = output::sanitize(&other.project);
            eprintln!(
                "note: --resume ignores the stored run @{} of project `{other_project}`",
                other.id
            );
        }

        let has_same_settings = |run: &StoredRun| {
            let mut spec = spec.clone();
            if let (WorkloadSpec::Job(job), WorkloadSpec::Job(old_job)) = (&mut spec, &run.spec) {
                job.restore_unset_settings(old_job);
            }
            stored_run::changed_settings(&run.spec, &spec).is_empty()
        };
        if runs.iter().any(has_same_settings) {
            runs.retain(has_same_settings);
        }
        if runs.iter().all(|run| run.state == Phase::Succeeded) {
            runs.truncate(1);
        }
        lookup::require_unique(runs)
    }

    async fn continue_stored(
        &self,
        run: &StoredRun,
        spec: WorkloadSpec,
    ) -> Result<Option<LaunchedRun>> {
        let spec = self.keep_recorded_choices(spec, &run.spec).await?;
        let comparison = self.check_unchanged(&run.spec, &run.datasets, &spec).await?;
        if run.state == Phase::Succeeded {
            self.print_earlier_result(&spec, &run.id, run.model.as_ref()).await?;
            return Ok(None);
        }
        let request = AdoptRequest {
            allow_changed_data: skips_leader_check(&spec, &comparison),
            ..AdoptRequest::new(store::nonce(), run, spec)
        };
        adopt_run(self.client, run, request).await.map(Some)
    }

    async fn continue_in_this_cluster(
        &self,
        mut record: Workload<WorkloadSpec>,
        spec: WorkloadSpec,
    ) -> Result<Option<LaunchedRun>> {
        let spec = self.keep_recorded_choices(spec, &record.spec).await?;
        let comparison =
            self.check_unchanged(&record.spec, &record.status.tracking.datasets, &spec).await?;
        let id = format!("@{}", record.id);
        let phase = record.status.phase;

        // A requeued batch script may have been given different hosts. The run would wait forever
        // for its old resources, so restart it with the new ones.
        let must_restart = !phase.is_terminal() && !has_same_resources(&record.spec, &spec);
        if must_restart {
            eprintln!("stopping `{}` to continue it with the new resources", spec.name());
            self.client.stop::<WorkloadSpec>(spec.kind(), &id).await?;
        }
        if must_restart || phase == Phase::Stopping {
            let has_finished = |record: &Workload<WorkloadSpec>| record.status.phase.is_terminal();
            let wait_for_stop =
                self.client.wait_until(spec.kind(), record.id.as_str(), has_finished);
            announce_if_slow("the run to stop", wait_for_stop).await?;
            record = self.client.workload(spec.kind(), &id).await?;
        }

        // A generation is one launch of the ranks. A generation that is still running is not old.
        let generation = record.status.generation;
        let last_old_generation = match record.status.phase {
            Phase::Succeeded => {
                self.print_earlier_result(&spec, &record.id, record.status.model.as_ref()).await?;
                return Ok(None);
            }
            Phase::Stopped | Phase::Failed => {
                let changed_spec = (!is_same_job(&record.spec, &spec)).then(|| spec.clone());
                let allow_changed_data = skips_leader_check(&spec, &comparison);
                self.client.resume_with_data_choice(&id, changed_spec, allow_changed_data).await?;
                record = self.client.workload(spec.kind(), &id).await?;
                generation
            }
            _ => Generation(generation.0.saturating_sub(1)),
        };
        Ok(Some(LaunchedRun { record, last_old_generation, is_resumed: true }))
    }

    /// Gives a job the device, precision, lanes, microbatch and `tensor` size of the run that it
    /// continues, if its file leaves them to Cohort. They all affect the result.
    async fn keep_recorded_choices(
        &self,
        mut spec: WorkloadSpec,
        old_spec: &WorkloadSpec,
    ) -> Result<WorkloadSpec> {
        let (WorkloadSpec::Job(job), WorkloadSpec::Job(old_job)) = (&mut spec, old_spec) else {
            return Ok(spec);
        };

        // A job that began on the folder itself continues on it.
        if has_registered_base(old_job) {
            Box::pin(keep_base_model(self.global, job)).await?;
        }

        let chosen_device = job.resources.device;
        let restored = job.restore_unset_settings(old_job);
        if !restored.is_empty() {
            eprintln!("note: a resumed job keeps its {}", restored.join(", "));
        }
        if self.global.is_local && job.resources.device != chosen_device {
            Box::pin(requirements::check_gpu_requirements(&*job)).await?;
        }

        let old_tensor = old_job.parallel.tensor;
        let new_tensor = job.parallel.tensor;
        if self.has_auto_plan && (!restored.is_empty() || new_tensor != old_tensor) {
            let hosts = Box::pin(find_resources(self.global)).await;
            if let Ok(plan_note) = planner::replan_with_tensor(job, &hosts, old_tensor) {
                eprintln!("note: a resumed job keeps its parallel.tensor = {old_tensor}");
                if let Some(note) = plan_note {
                    eprintln!("note: {}", output::sanitize(&note));
                }
            } else if new_tensor != old_tensor {
                eprintln!(
                    "warning: `{}` ran with parallel.tensor = {old_tensor}, which does not fit these \
                     ranks; it continues with {new_tensor}, which rounds differently",
                    job.name
                );
            }
        }

        job.validate()?;
        Ok(spec)
    }

    /// Fails if the settings or the data have changed. The result lists the unreadable channels.
    async fn check_unchanged(
        &self,
        old_spec: &WorkloadSpec,
        datasets: &[Dataset],
        new_spec: &WorkloadSpec,
    ) -> Result<DataChanges> {
        let mut changes = stored_run::changed_settings(old_spec, new_spec);
        let has_same_settings = changes.is_empty();
        let store_config = self.access.store_config()?;
        let comparison = data::find_changes(old_spec, datasets, new_spec, &store_config).await;
        changes.extend_from_slice(&comparison.changed);
        if changes.is_empty() {
            return Ok(comparison);
        }

        let message = format!(
            "cannot resume `{}`: {}; undo the change, or omit --resume to start from the beginning",
            new_spec.name(),
            output::sanitize(&changes.join("; "))
        );
        let error = CliError::new(ExitClass::Conflict, message);
        Err(match (old_spec, new_spec) {
            (WorkloadSpec::Job(old_spec), WorkloadSpec::Job(new_spec))
                if old_spec.stop != new_spec.stop =>
            {
                error.with_hint(format!(
                    "`cluster resume {} --set stop.max_steps=N` resumes it with a different step limit",
                    new_spec.name
                ))
            }
            (_, WorkloadSpec::Command(command)) if has_same_settings => error.with_hint(format!(
                "`cluster resume {} --allow-changed-data` resumes it with these data",
                command.name
            )),
            _ => error,
        })
    }

    async fn print_earlier_result(
        &self,
        spec: &WorkloadSpec,
        id: &Name,
        model: Option<&ModelArtifact>,
    ) -> Result<()> {
        let store_uri = self.client.whoami().await?.store_uri;
        let store_root =
            store_uri.strip_prefix("file://").unwrap_or(&store_uri).trim_end_matches('/');
        let model_uri = model.map(|model| match spec {
            WorkloadSpec::Job(_) => {
                format!("{store_root}/{}/{}", model.key, weights_name(model.sharded))
            }
            _ => format!("{store_root}/{}", model.key),
        });

        let name = spec.name();
        let document = json!({
            "job": name,
            "id": id,
            "state": Phase::Succeeded,
            "model": model_uri,
            "sha256": model.map(|model| &model.sha256),
            "steps": model.map(|model| model.step),
            "metrics": model.map(|model| &model.metrics),
        });

        let mut message = format!("`{name}` has already succeeded: nothing to do");
        if let Some(model_uri) = model_uri {
            message.push_str(&format!("\nmodel: {}", output::sanitize(&model_uri)));
        }
        output::print_result(self.global, &document, &message);
        if matches!(spec, WorkloadSpec::Command(_)) {
            eprintln!("note: --resume does not compare code; omit it to run an edited program");
        }
        Ok(())
    }
}

fn has_same_resources(old_spec: &WorkloadSpec, new_spec: &WorkloadSpec) -> bool {
    match (old_spec, new_spec) {
        (WorkloadSpec::Job(old_spec), WorkloadSpec::Job(new_spec)) => {
            old_spec.resources == new_spec.resources && old_spec.parallel == new_spec.parallel
        }
        (WorkloadSpec::Command(old_spec), WorkloadSpec::Command(new_spec)) => {
            old_spec.ranks == new_spec.ranks && old_spec.resources == new_spec.resources
        }
        _ => false,
    }
}

/// Returns whether the job file matches the recorded job. An unchanged spec is not resent, because
/// the leader rejects a new spec for a job at its last step.
fn is_same_job(old_spec: &WorkloadSpec, new_spec: &WorkloadSpec) -> bool {
    let (WorkloadSpec::Job(old_spec), WorkloadSpec::Job(new_spec)) = (old_spec, new_spec) else {
        return false;
    };
    *old_spec == JobSpec { experiment: None, origin: old_spec.origin.clone(), ..new_spec.clone() }
}

/// Returns whether the leader would only repeat `comparison`. It compares the data of commands, and
/// refuses those that it cannot read either. A job's ranks compare their data with the checkpoint.
fn skips_leader_check(spec: &WorkloadSpec, comparison: &DataChanges) -> bool {
    comparison.unchecked.is_empty()
        && matches!(spec, WorkloadSpec::Command(command) if !command.channels.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_compares_the_data_that_this_machine_cannot_read() {
        let channels = json!({ "train": "s3://bucket/rows" });
        let command = json!({ "name": "a", "argv": ["x"], "ranks": 1, "channels": channels });
        let spec: WorkloadSpec = api::json::convert(&command).expect("a command");
        assert!(skips_leader_check(&spec, &DataChanges::default()));

        let unreadable = DataChanges { unchecked: vec!["denied".into()], changed: Vec::new() };
        assert!(!skips_leader_check(&spec, &unreadable));
    }
}
